//! The controller's side of DH-HMAC-CHAP, NVMe's in-band authentication.
//!
//! ```text
//!   host                                              controller
//!   Negotiate (hashes, groups)                   ─►
//!                                                ◄─   Challenge (hash, group, C1, g^x)
//!   Reply (R1, g^y; C2 if mutual)                ─►
//!                                                ◄─   Success1 (R2 if mutual), or Failure1
//!   Success2 if mutual, or Failure2              ─►
//! ```
//!
//! The controller computes R2 only for a host that has proved its own key.

mod group;
mod message;

use constant_time_eq::constant_time_eq;
use ring::{digest, hmac};

use self::group::{EXPONENT_BYTES, PrivateKey};
use self::message::{Challenge, Offer, Reply};

/// Maximum length of a message, and of the buffer that a host may offer for one. The longest Reply has 1,168 bytes.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// Group identifiers in order of preference: the cheapest first, since each queue authenticates. The NULL group (0) is
/// last, because it lets an eavesdropper test guesses of the key.
const GROUPS: [u8; 6] = [1, 2, 3, 4, 5, 0];

/// Whether dword 10 of Authentication Send or Receive (SECP, SPSP1, SPSP0) selects this protocol.
pub fn is_selected(cdw10: u32) -> bool {
    cdw10 >> 8 == 0xe9_01_01
}

/// The reason why an authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Failure {
    #[error("the host authenticates, but no DH-HMAC-CHAP secret is set for it")]
    NoHostKey,
    #[error("wrong DH-HMAC-CHAP secret")]
    WrongKey,
    #[error("the host requires the controller to authenticate, but no mutual secret is set")]
    NoControllerKey,
    #[error("the host rejected the controller, probably for a wrong mutual secret")]
    RejectedByHost,
    #[error("the host does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("the host asks for TLS, which is not supported")]
    SecureChannel,
    #[error("the host offers no supported hash function")]
    Hash,
    #[error("the host offers no supported Diffie-Hellman group")]
    Group,
    #[error("malformed authentication message")]
    Payload,
    #[error("authentication message out of sequence")]
    Sequence,
}

fn algorithm(hash: u8) -> Option<hmac::Algorithm> {
    match hash {
        1 => Some(hmac::HMAC_SHA256),
        2 => Some(hmac::HMAC_SHA384),
        3 => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}

fn output_bytes(algorithm: hmac::Algorithm) -> usize {
    algorithm.digest_algorithm().output_len()
}

fn sign(algorithm: hmac::Algorithm, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithm, key), &parts.concat()).as_ref().to_vec()
}

/// A host or a subsystem, with its key if it has one.
pub struct Party {
    nqn: String,
    key: Option<Vec<u8>>,
}

impl Party {
    /// `secret` holds the two fields of `DHHC-1:NN:...:`. Unless NN is 0, it names the hash that derives the key from
    /// the secret and the NQN.
    pub fn new(nqn: &str, secret: Option<(u8, &[u8])>) -> Self {
        let key = secret.map(|(hash, secret)| match algorithm(hash) {
            Some(algorithm) => sign(algorithm, secret, &[nqn.as_bytes(), b"NVMe-over-Fabrics"]),
            None => secret.to_vec(),
        });
        Self { nqn: nqn.to_owned(), key }
    }
}

/// The random values of one transaction.
pub struct Nonces {
    challenge: [u8; 64],
    sequence: [u8; 4],
    exponent: [u8; EXPONENT_BYTES],
}

impl Nonces {
    /// Draws the values with `fill`, which must be a cryptographic generator.
    ///
    /// # Errors
    /// Returns any error from `fill`.
    pub fn draw<E>(mut fill: impl FnMut(&mut [u8]) -> Result<(), E>) -> Result<Self, E> {
        let mut nonces = Self { challenge: [0; 64], sequence: [0; 4], exponent: [0; EXPONENT_BYTES] };
        fill(&mut nonces.challenge)?;
        fill(&mut nonces.sequence)?;
        fill(&mut nonces.exponent)?;
        Ok(nonces)
    }

    fn challenge(&self, algorithm: hmac::Algorithm) -> Challenge<'_> {
        // The sequence number 0 is reserved.
        let sequence = u32::from_le_bytes(self.sequence).max(1);
        Challenge { value: &self.challenge[..output_bytes(algorithm)], sequence }
    }
}

/// The message that the controller waits for.
enum Expected {
    Negotiate,
    Reply { algorithm: hmac::Algorithm, private: Option<PrivateKey> },
    Success,
    Nothing,
}

/// The controller's reaction to a message.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    /// The data for the host's next Authentication Receive.
    pub answer: Option<Vec<u8>>,
    /// The outcome, if the transaction has ended.
    pub verdict: Option<Result<(), Failure>>,
}

/// One authentication of one queue.
pub struct Transaction {
    host: Party,
    subsystem: Party,
    nonces: Nonces,
    id: u16,
    expected: Expected,
}

impl Transaction {
    /// Creates a transaction that waits for AUTH_Negotiate.
    pub fn new(host: Party, subsystem: Party, nonces: Nonces) -> Self {
        Self { host, subsystem, nonces, id: 0, expected: Expected::Negotiate }
    }

    /// Handles the data of an Authentication Send. May compute for tens of milliseconds.
    pub fn handle(&mut self, message: &[u8]) -> Step {
        self.advance(message).unwrap_or_else(|failure| Step {
            answer: (failure != Failure::RejectedByHost).then(|| message::failure(self.id, failure)),
            verdict: Some(Err(failure)),
        })
    }

    fn advance(&mut self, message: &[u8]) -> Result<Step, Failure> {
        let expected = std::mem::replace(&mut self.expected, Expected::Nothing);
        let (kind, id, body) = message::split(message)?;
        if matches!(expected, Expected::Negotiate) {
            self.id = id;
        }
        match (expected, kind) {
            (_, message::FAILURE_2) => Err(Failure::RejectedByHost),
            _ if id != self.id => Err(Failure::Payload),
            (Expected::Negotiate, message::NEGOTIATE) => self.challenge(&Offer::parse(body)?),
            (Expected::Reply { algorithm, private }, message::REPLY) => {
                let reply = Reply::parse(body, output_bytes(algorithm)).ok_or(Failure::Payload)?;
                self.verify(algorithm, private.as_ref(), &reply)
            }
            (Expected::Success, message::SUCCESS_2) => Ok(Step { answer: None, verdict: Some(Ok(())) }),
            _ => Err(Failure::Sequence),
        }
    }

    fn challenge(&mut self, offer: &Offer<'_>) -> Result<Step, Failure> {
        let key_bytes = self.host.key.as_ref().ok_or(Failure::NoHostKey)?.len();
        // Prefer the hash that is as strong as the key.
        let hashes = offer.hashes.iter().filter_map(|hash| Some((*hash, algorithm(*hash)?)));
        let nearest = hashes.min_by_key(|(_, algorithm)| output_bytes(*algorithm).abs_diff(key_bytes));
        let (hash, algorithm) = nearest.ok_or(Failure::Hash)?;
        let group = GROUPS.into_iter().find(|group| offer.groups.contains(group)).ok_or(Failure::Group)?;
        let private = PrivateKey::new(group, &self.nonces.exponent);
        let public = private.as_ref().map(PrivateKey::public_value).unwrap_or_default();
        self.expected = Expected::Reply { algorithm, private };
        let answer = self.nonces.challenge(algorithm).encode(self.id, hash, group, &public);
        Ok(Step { answer: Some(answer), verdict: None })
    }

    fn verify(
        &mut self,
        algorithm: hmac::Algorithm,
        private: Option<&PrivateKey>,
        reply: &Reply<'_>,
    ) -> Result<Step, Failure> {
        let shared =
            private.map(|key| key.shared_secret(reply.public).ok_or(Failure::Payload)).transpose()?;
        let session_key = shared.map(|shared| digest::digest(algorithm.digest_algorithm(), &shared));
        let id = self.id.to_le_bytes();
        let response = |challenge: Challenge<'_>, role: &[u8], prover: &Party, verifier: &Party| {
            const NO_SECURE_CHANNEL: &[u8] = &[0];
            let augmented = session_key.map(|key| sign(algorithm, key.as_ref(), &[challenge.value]));
            let (value, sequence) =
                (augmented.as_deref().unwrap_or(challenge.value), challenge.sequence.to_le_bytes());
            let names = format!("{}\0{}", prover.nqn, verifier.nqn);
            let key = prover.key.as_deref()?;
            Some(sign(algorithm, key, &[value, &sequence, &id, NO_SECURE_CHANNEL, role, names.as_bytes()]))
        };
        let ours = self.nonces.challenge(algorithm);
        let right = response(ours, b"HostHost", &self.host, &self.subsystem).ok_or(Failure::NoHostKey)?;
        if !constant_time_eq(&right, reply.response) {
            return Err(Failure::WrongKey);
        }
        let Some(theirs) = reply.challenge else {
            return Ok(Step {
                answer: Some(message::success(self.id, right.len(), &[])),
                verdict: Some(Ok(())),
            });
        };
        if theirs.value == ours.value {
            return Err(Failure::Payload);
        }
        // Fail if there is no key: some hosts accept a Success1 without a response, and would trust any controller.
        let proof =
            response(theirs, b"Controller", &self.subsystem, &self.host).ok_or(Failure::NoControllerKey)?;
        self.expected = Expected::Success;
        Ok(Step { answer: Some(message::success(self.id, proof.len(), &proof)), verdict: None })
    }
}
