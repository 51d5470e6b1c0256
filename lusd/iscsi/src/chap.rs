//! CHAP primitives for iSCSI (RFC 1994; RFC 7143 9.2.1, 12.1.3): secrets, challenges and hash algorithms. The login
//! exchange is in `login::chap`.
//!
//! This module generates no randomness: challenges are derived from nonces that the daemon supplies. Secrets are
//! compared in constant time and are never printed, not even by `Debug`.

use std::sync::Arc;

use constant_time_eq::constant_time_eq;
use sha3::Digest;
use smallvec::SmallVec;

use crate::text;

/// Minimum secret length in bytes. RFC 7143 9.2.1 allows fewer than 96 bits only with IPsec.
pub const SECRET_LEN_MIN: usize = 12;
/// Maximum secret length in bytes.
pub const SECRET_LEN_MAX: usize = 255;
/// Maximum CHAP_N length in bytes: the limit for a text value (RFC 7143 6.1).
pub const NAME_LEN_MAX: usize = 255;
/// Maximum accepted CHAP_C length in bytes (RFC 7143 12.1.3).
pub const CHALLENGE_LEN_MAX: usize = 1024;
/// Nonce length in bytes, large enough that random nonces never repeat.
pub const NONCE_LEN: usize = 16;
/// Length in bytes of a challenge that the target sends: a nonce followed by its MAC.
pub const CHALLENGE_LEN: usize = 2 * NONCE_LEN;
/// Length of a [`ChallengeKey`], bytes.
pub const KEY_LEN: usize = 32;

/// A secret that is too short or too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a CHAP secret of {0} bytes, not of {SECRET_LEN_MIN} to {SECRET_LEN_MAX}")]
pub struct SecretLength(pub usize);

/// A CHAP secret of 12 to 255 arbitrary bytes.
#[derive(Clone)]
pub struct Secret(Arc<[u8]>);

impl Secret {
    /// Creates a secret from raw bytes.
    ///
    /// # Errors
    /// Fails if `bytes` is shorter than 12 or longer than 255 bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, SecretLength> {
        if (SECRET_LEN_MIN..=SECRET_LEN_MAX).contains(&bytes.len()) {
            Ok(Self(bytes.into()))
        } else {
            Err(SecretLength(bytes.len()))
        }
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        constant_time_eq(&self.0, &other.0)
    }
}

impl Eq for Secret {}

/// A name (CHAP_N) and the secret that goes with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The name, at most 255 bytes.
    pub name: String,
    /// The secret.
    pub secret: Secret,
}

/// Credentials and challenge material for one CHAP exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChapGrant {
    /// The credentials that the initiator must authenticate with.
    pub initiator: Credentials,
    /// The target's credentials for mutual CHAP. If `None`, an initiator that requests mutual CHAP is rejected.
    pub target: Option<Credentials>,
    /// CHAP_I of the target's challenge. Any value is valid.
    pub identifier: u8,
    /// Nonce for the target's challenge. Must be unpredictable and never reused.
    pub nonce: [u8; NONCE_LEN],
    /// Key that generates the target's challenges and detects reflected ones.
    pub key: ChallengeKey,
}

/// Key for generating challenges that the target can recognize on any connection without storing them: the second half
/// of a challenge is a MAC of the first. This prevents reflection attacks, in which an initiator makes the target
/// answer its own challenge (RFC 7143 9.2.1).
#[derive(Clone, PartialEq, Eq)]
pub struct ChallengeKey([u8; KEY_LEN]);

impl ChallengeKey {
    /// Creates a key from secret random bytes.
    #[must_use]
    pub const fn new(bytes: [u8; KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Builds the challenge for `nonce`.
    #[must_use]
    pub fn challenge(&self, nonce: &[u8; NONCE_LEN]) -> [u8; CHALLENGE_LEN] {
        let mut challenge = [0; CHALLENGE_LEN];
        challenge[..NONCE_LEN].copy_from_slice(nonce);
        challenge[NONCE_LEN..].copy_from_slice(&self.mac(nonce));
        challenge
    }

    /// True if `challenge` was generated with this key, which means that an initiator is reflecting the target's own
    /// challenge.
    #[must_use]
    pub fn is_own(&self, challenge: &[u8]) -> bool {
        match challenge.split_at_checked(NONCE_LEN) {
            Some((nonce, mac)) => constant_time_eq(mac, &self.mac(nonce)),
            None => false,
        }
    }

    /// Computes the MAC of `nonce`. Prefixing the key is enough because SHA-3, unlike SHA-2, is not subject to length
    /// extension.
    fn mac(&self, nonce: &[u8]) -> [u8; NONCE_LEN] {
        let hash = sha3::Sha3_256::new().chain_update(b"lus challenge").chain_update(self.0);
        let hash = hash.chain_update(nonce).finalize();
        let mut mac = [0; NONCE_LEN];
        mac.copy_from_slice(&hash[..NONCE_LEN]);
        mac
    }
}

impl std::fmt::Debug for ChallengeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChallengeKey(..)")
    }
}

/// A CHAP response (CHAP_R). Its length is the algorithm's digest size.
pub(crate) type Response = SmallVec<[u8; 32]>;

/// CHAP hash algorithm. The discriminant is the CHAP_A value (IANA, PPP authentication algorithms).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Algorithm {
    Md5 = 5,
    Sha1 = 6,
    Sha256 = 7,
    Sha3_256 = 8,
}

impl Algorithm {
    const ALL: [Self; 4] = [Self::Md5, Self::Sha1, Self::Sha256, Self::Sha3_256];

    /// Picks the first supported algorithm from the initiator's CHAP_A list.
    pub(crate) fn choose(list: &str) -> Option<Self> {
        let known = |n: u32| Self::ALL.into_iter().find(|algorithm| *algorithm as u32 == n);
        list.split(',').find_map(|value| text::number(value).and_then(known))
    }

    /// Computes the response: the hash of identifier, secret and challenge, in that order (RFC 1994 4.1).
    pub(crate) fn response(self, identifier: u8, secret: &Secret, challenge: &[u8]) -> Response {
        fn hash<D: Digest>(identifier: u8, secret: &Secret, challenge: &[u8]) -> Response {
            let hash = D::new().chain_update([identifier]).chain_update(&secret.0).chain_update(challenge);
            SmallVec::from_slice(&hash.finalize())
        }
        let hash = match self {
            Self::Md5 => hash::<md5::Md5>,
            Self::Sha1 => hash::<sha1::Sha1>,
            Self::Sha256 => hash::<sha2::Sha256>,
            Self::Sha3_256 => hash::<sha3::Sha3_256>,
        };
        hash(identifier, secret, challenge)
    }
}

/// Compares two byte strings in constant time.
pub(crate) fn ct_eq(a: &[u8], b: &[u8]) -> bool {
    constant_time_eq(a, b)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::new(text.as_bytes()).unwrap()
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    /// The expected responses come from Python's hashlib: `new(name, bytes([0x2a]) + b"correct horse battery" +
    /// bytes(range(16)))`.
    #[test]
    fn chap_responses_match_reference_values_for_each_hash_algorithm() {
        let challenge: Vec<u8> = (0..16).collect();
        let secret = secret("correct horse battery");
        for (algorithm, expected) in [
            (Algorithm::Md5, "7efffe0f324cdaeb9442b9216e36d904"),
            (Algorithm::Sha1, "f960d1db12d99fa70d7120fdb7368a2226f7ca0b"),
            (Algorithm::Sha256, "27750b3c27f8f918a878a6e96ac6ba3778f21ad55a7cd93fbd1424ab63cbe87b"),
            (Algorithm::Sha3_256, "983c8a268420313515d40186ac94b8c2146173a611c48d1fa21af77a5fe8f0cd"),
        ] {
            assert_eq!(hex(&algorithm.response(0x2a, &secret, &challenge)), expected, "{algorithm:?}");
        }
    }

    #[test]
    fn first_supported_algorithm_in_the_offer_is_chosen() {
        for (list, chosen) in [
            ("5", Some(Algorithm::Md5)),
            ("7,5", Some(Algorithm::Sha256)),
            ("8,7,6,5", Some(Algorithm::Sha3_256)),
            ("6,8", Some(Algorithm::Sha1)),
            ("0x7,5", Some(Algorithm::Sha256)),
            ("9,128,MD5,,5", Some(Algorithm::Md5)),
            ("261,4,9", None),
            ("", None),
        ] {
            assert_eq!(Algorithm::choose(list), chosen, "{list}");
        }
    }

    #[test]
    fn secrets_are_length_checked_and_hidden_from_debug_output() {
        for (len, good) in [(0, false), (11, false), (12, true), (255, true), (256, false)] {
            assert_eq!(Secret::new(&vec![b'x'; len]).is_ok(), good, "{len}");
        }
        let credentials = Credentials { name: "host".into(), secret: secret("not for your eyes") };
        let key = ChallengeKey::new([7; KEY_LEN]);
        let grant = ChapGrant {
            initiator: credentials.clone(),
            target: Some(credentials),
            identifier: 1,
            nonce: [0; 16],
            key,
        };
        let shown = format!("{grant:?}");
        assert!(shown.contains("host") && !shown.contains("eyes") && !shown.contains("7, 7"), "{shown}");
        assert_eq!(secret("not for your eyes"), grant.initiator.secret);
        assert_ne!(secret("not for your ears"), grant.initiator.secret);
    }

    #[test]
    fn chap_challenge_is_recognized_as_our_own_only_if_unmodified_and_generated_with_our_key() {
        let (ours, other) = (ChallengeKey::new([1; KEY_LEN]), ChallengeKey::new([2; KEY_LEN]));
        let challenge = ours.challenge(&[9; NONCE_LEN]);
        assert!(ours.is_own(&challenge) && !other.is_own(&challenge));
        assert_ne!(challenge, ours.challenge(&[8; NONCE_LEN]));
        for i in 0..CHALLENGE_LEN {
            let mut changed = challenge;
            changed[i] ^= 1;
            assert!(!ours.is_own(&changed), "{i}");
        }
        assert!(!ours.is_own(&challenge[..CHALLENGE_LEN - 1]) && !ours.is_own(&[]));
    }
}
