//! The encryption of a connection after its handshake.
//!
//! Two daemons use AES-256-GCM if both offer it, because servers compute it several times as fast as the handshake's
//! ChaCha20-Poly1305. Its keys are random, and travel in the handshake's reply, which has forward secrecy. Each direction has
//! its own key, and numbers its records.

use std::{fmt, io};

use lusd_common::peer_socket::{RecordCipher, TAG_BYTES};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use snow::StatelessTransportState;

/// Nonce of the first data record. Nonce 0 is used by the final handshake message.
const FIRST_NONCE: u64 = 1;

/// An AES key.
pub(super) type AesKey = [u8; 32];

enum Keys {
    /// For a daemon of version 1.0.0-rc.1. snow cannot work in place, so the vector gets a copy of each record.
    Noise(StatelessTransportState, Vec<u8>),
    Aes {
        outgoing: Box<LessSafeKey>,
        incoming: Box<LessSafeKey>,
    },
}

/// The keys and the record numbers of one end of a connection.
pub(super) struct Cipher {
    keys: Keys,
    nonce_in: u64,
    nonce_out: u64,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self.keys, Keys::Aes { .. }) { "Cipher(AES)" } else { "Cipher(Noise)" })
    }
}

impl Cipher {
    /// `aes` has the outgoing key and the incoming one, if the handshake has agreed on them.
    pub(super) fn new(noise: StatelessTransportState, aes: Option<[AesKey; 2]>) -> Self {
        let key = |bytes: AesKey| {
            Box::new(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &bytes).expect("the key has 256 bits")))
        };
        let keys = match aes.map(|keys| keys.map(key)) {
            Some([outgoing, incoming]) => Keys::Aes { outgoing, incoming },
            None => Keys::Noise(noise, Vec::new()),
        };
        Self { keys, nonce_in: FIRST_NONCE, nonce_out: FIRST_NONCE }
    }
}

fn aes_nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl RecordCipher for Cipher {
    fn seal(&mut self, record: &mut [u8]) -> io::Result<()> {
        let (number, len) = (self.nonce_out, record.len() - TAG_BYTES);
        self.nonce_out += 1;
        match &mut self.keys {
            Keys::Noise(keys, copy) => {
                record[..len].clone_into(copy);
                keys.write_message(number, copy, record).map_err(io::Error::other)?;
            }
            Keys::Aes { outgoing, .. } => {
                let tag =
                    outgoing.seal_in_place_separate_tag(aes_nonce(number), Aad::empty(), &mut record[..len]);
                record[len..].copy_from_slice(tag.map_err(|_| io::ErrorKind::InvalidInput)?.as_ref());
            }
        }
        Ok(())
    }

    fn open(&mut self, record: &mut [u8]) -> io::Result<()> {
        let number = self.nonce_in;
        self.nonce_in += 1;
        let is_authentic = match &mut self.keys {
            Keys::Noise(keys, copy) => {
                (*record).clone_into(copy);
                keys.read_message(number, copy, record).is_ok()
            }
            Keys::Aes { incoming, .. } => {
                incoming.open_in_place(aes_nonce(number), Aad::empty(), record).is_ok()
            }
        };
        is_authentic.then_some(()).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}
