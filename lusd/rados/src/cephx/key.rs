//! cephx keys, and encryption with them.

use std::fmt;

use aes::cipher::block_padding::{NoPadding, Pkcs7};
use aes::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use aes::{Aes128, Aes256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use constant_time_eq::constant_time_eq;
use cts::{CbcCs3, Decrypt, Encrypt};
use ring::hmac;

use crate::encoding::{DecodeError, Decoder};
use crate::msgr::Error;

/// The longest text of a key. Real ones have 40 or 60 characters.
const TEXT_BYTES_MAX: usize = 256;
const BLOCK_BYTES: usize = 16;
/// The initialization vector of all encryption with keys of type 1.
const AES_IV: [u8; BLOCK_BYTES] = *b"cephsageyudagreg";
/// The length of the truncated HMAC of RFC 8009, and of its key.
const MAC_BYTES: usize = 24;
/// The start of each plaintext: a version and a magic number.
const ENVELOPE: [u8; 9] = [1, 0x55, 0xaa, 0x26, 0x88, 0xad, 0x9c, 0x00, 0xff];

/// The purpose of a ciphertext. Keys of type 2 derive separate keys for each.
#[derive(Clone, Copy)]
pub(super) enum Usage {
    ConnectionSecret = 3,
    SessionKey = 4,
    Ticket = 5,
    Authorizer = 16,
    Challenge = 17,
    AuthorizerReply = 18,
}

/// The reason why a text is not a usable key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    /// The text is not base64, or its content is not a key.
    #[error("not a valid cephx key")]
    Malformed,
    /// The key has a type other than 1 (`aes`) and 2 (`aes256k`).
    #[error("unsupported cephx key type {0}")]
    Type(u16),
}

impl From<DecodeError> for KeyError {
    fn from(_: DecodeError) -> Self {
        Self::Malformed
    }
}

#[derive(Clone)]
enum Secret {
    /// Type 1: AES-128-CBC.
    Aes([u8; 16]),
    /// Type 2: AES256-CTS-HMAC-SHA384-192 of RFC 8009.
    Aes256k([u8; 32]),
}

/// The secret of a Ceph user, or a session key.
#[derive(Clone)]
pub struct Key(Secret);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Secret::Aes(_) => "Key(aes)",
            Secret::Aes256k(_) => "Key(aes256k)",
        })
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        constant_time_eq(self.bytes(), other.bytes())
    }
}

impl Eq for Key {}

impl Key {
    /// Parses a key as `ceph auth get-key` prints it. White space around it is ignored.
    pub fn from_base64(text: &str) -> Result<Self, KeyError> {
        let text = text.trim().trim_end_matches('=');
        if text.len() > TEXT_BYTES_MAX {
            return Err(KeyError::Malformed);
        }
        Self::decode(&mut Decoder::new(&STANDARD_NO_PAD.decode(text).map_err(|_| KeyError::Malformed)?))
    }

    pub(super) fn decode(input: &mut Decoder<'_>) -> Result<Self, KeyError> {
        let (kind, _created, len) = (input.u16()?, input.u64()?, input.u16()?);
        let secret = input.take(len.into())?;
        let secret = match kind {
            1 => secret.try_into().map(Secret::Aes),
            2 => secret.try_into().map(Secret::Aes256k),
            _ => return Err(KeyError::Type(kind)),
        };
        secret.map(Self).map_err(|_| KeyError::Malformed)
    }

    fn bytes(&self) -> &[u8] {
        match &self.0 {
            Secret::Aes(secret) => secret,
            Secret::Aes256k(secret) => secret,
        }
    }

    pub(crate) fn hmac_sha256(&self, bytes: &[u8]) -> [u8; 32] {
        hmac_sha256(self.bytes(), bytes)
    }

    /// Encrypts `content` in cephx's envelope. `confounder` must be random.
    pub(super) fn seal(&self, usage: Usage, confounder: [u8; BLOCK_BYTES], content: &[u8]) -> Vec<u8> {
        let plain = [&ENVELOPE, content].concat();
        match &self.0 {
            Secret::Aes(secret) => aes_encrypt(secret, plain),
            Secret::Aes256k(secret) => Rfc8009::new(secret, usage as u32).encrypt(confounder, &plain),
        }
    }

    /// Returns the content of an encrypted envelope. `name` describes it in the error.
    pub(super) fn open(&self, usage: Usage, sealed: &[u8], name: &'static str) -> Result<Vec<u8>, Error> {
        let plain = match &self.0 {
            Secret::Aes(secret) => aes_decrypt(secret, sealed),
            Secret::Aes256k(secret) => Rfc8009::new(secret, usage as u32).decrypt(sealed),
        };
        plain
            .and_then(|plain| plain.strip_prefix(&ENVELOPE).map(<[u8]>::to_vec))
            .ok_or(Error::Unauthentic(name))
    }

    /// Returns the value that proves knowledge of this key to a monitor.
    pub(super) fn proof(&self, server_challenge: [u8; 8], client_challenge: [u8; 8]) -> u64 {
        let challenges = [server_challenge, client_challenge].concat();
        let digest = match &self.0 {
            Secret::Aes(secret) => {
                let sealed = aes_encrypt(secret, [&ENVELOPE, &challenges[..]].concat());
                [&(sealed.len() as u32).to_le_bytes(), &sealed[..]].concat()
            }
            Secret::Aes256k(secret) => hmac_sha256(secret, &challenges).to_vec(),
        };
        digest.as_chunks().0.iter().fold(0, |folded, &word| folded ^ u64::from_le_bytes(word))
    }
}

/// Returns the first `N` bytes of the HMAC of the concatenated `parts`.
fn truncated_hmac<const N: usize>(algorithm: hmac::Algorithm, key: &[u8], parts: &[&[u8]]) -> [u8; N] {
    let mut context = hmac::Context::with_key(&hmac::Key::new(algorithm, key));
    parts.iter().for_each(|part| context.update(part));
    let tag = context.sign();
    std::array::from_fn(|index| tag.as_ref()[index])
}

pub(super) fn hmac_sha256(key: &[u8], bytes: &[u8]) -> [u8; 32] {
    truncated_hmac(hmac::HMAC_SHA256, key, &[bytes])
}

fn aes_encrypt(secret: &[u8; 16], mut buffer: Vec<u8>) -> Vec<u8> {
    let len = buffer.len();
    buffer.resize((len + 1).next_multiple_of(BLOCK_BYTES), 0);
    cbc::Encryptor::<Aes128>::new(secret.into(), &AES_IV.into())
        .encrypt_padded::<Pkcs7>(&mut buffer, len)
        .expect("the buffer has room for the padding");
    buffer
}

fn aes_decrypt(secret: &[u8; 16], sealed: &[u8]) -> Option<Vec<u8>> {
    let decryptor = cbc::Decryptor::<Aes128>::new(secret.into(), &AES_IV.into());
    decryptor.decrypt_padded::<Pkcs7>(&mut sealed.to_vec()).ok().map(<[u8]>::to_vec)
}

/// The keys Ke and Ki of one usage (RFC 8009, section 5).
struct Rfc8009 {
    encryption: [u8; 32],
    integrity: [u8; MAC_BYTES],
}

impl Rfc8009 {
    const IV: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

    fn new(secret: &[u8; 32], usage: u32) -> Self {
        Self { encryption: Self::derive(secret, usage, 0xaa), integrity: Self::derive(secret, usage, 0x55) }
    }

    /// The key derivation function of section 3.
    fn derive<const N: usize>(secret: &[u8; 32], usage: u32, purpose: u8) -> [u8; N] {
        let (counter, bits) = (1u32.to_be_bytes(), (8 * N as u32).to_be_bytes());
        truncated_hmac(hmac::HMAC_SHA384, secret, &[&counter, &usage.to_be_bytes(), &[purpose, 0], &bits])
    }

    fn mac(&self, ciphertext: &[u8]) -> [u8; MAC_BYTES] {
        truncated_hmac(hmac::HMAC_SHA384, &self.integrity, &[&Self::IV, ciphertext])
    }

    fn encrypt(&self, confounder: [u8; BLOCK_BYTES], plain: &[u8]) -> Vec<u8> {
        let (key, iv) = (&self.encryption.into(), &Self::IV.into());
        let mut buffer = [&confounder, plain].concat();
        // A single block is plain CBC (RFC 3962, section 5). cts 0.7 gets that case wrong.
        let encrypted = if plain.is_empty() {
            cbc::Encryptor::<Aes256>::new(key, iv)
                .encrypt_padded::<NoPadding>(&mut buffer, BLOCK_BYTES)
                .is_ok()
        } else {
            CbcCs3::<Aes256>::new(key, iv).encrypt(&mut buffer).is_ok()
        };
        assert!(encrypted, "the confounder fills the one block that is required");
        buffer.extend(self.mac(&buffer));
        buffer
    }

    fn decrypt(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (ciphertext, mac) = sealed.split_last_chunk::<MAC_BYTES>()?;
        if !constant_time_eq(mac, &self.mac(ciphertext)) {
            return None;
        }
        let mut buffer = ciphertext.to_vec();
        // A single block holds only the confounder, which is dropped.
        if buffer.len() != BLOCK_BYTES {
            CbcCs3::<Aes256>::new(&self.encryption.into(), &Self::IV.into()).decrypt(&mut buffer).ok()?;
        }
        Some(buffer.split_off(BLOCK_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex<T: TryFrom<Vec<u8>, Error: fmt::Debug>>(text: &str) -> T {
        let bytes = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap());
        bytes.collect::<Vec<u8>>().try_into().unwrap()
    }

    /// The vectors are those of RFC 8009, appendix A, for aes256-cts-hmac-sha384-192 with key usage number 2.
    #[test]
    fn encryption_matches_the_rfc_8009_test_vectors() {
        let keys = Rfc8009::new(&hex("6d404d37faf79f9df0d33568d320669800eb4836472ea8a026d16b7182460c52"), 2);
        let encryption: [u8; 32] = hex("56ab22bee63d82d7bc5227f6773f8ea7a5eb1c825160c38312980c442e5c7e49");
        let integrity: [u8; 24] = hex("69b16514e3cd8e56b82010d5c73012b622c4d00ffc23ed1f");
        assert_eq!((keys.encryption, keys.integrity), (encryption, integrity));
        for (len, confounder, ciphertext, mac) in [
            (
                0,
                "f764e9fa15c276478b2c7d0c4e5f58e4",
                "41f53fa5bfe7026d91faf9be959195a0",
                "58707273a96a40f0a01960621ac612748b9bbfbe7eb4ce3c",
            ),
            (
                6,
                "b80d3251c1f6471494256ffe712d0b9a",
                "4ed7b37c2bcac8f74f23c1cf07e62bc7b75fb3f637b9",
                "f559c7f664f69eab7b6092237526ea0d1f61cb20d69d10f2",
            ),
            (
                16,
                "53bf8a0d105265d4e276428624ce5e63",
                "bc47ffec7998eb91e8115cf8d19dac4bbbe2e163e87dd37f49beca92027764f6",
                "8cf51f14d798c2273f35df574d1f932e40c4ff255b36a266",
            ),
            (
                21,
                "763e65367e864f02f55153c7e3b58af1",
                "40013e2df58e8751957d2878bcd2d6fe101ccfd556cb1eae79db3c3ee86429f2b2a602ac86",
                "fef6ecb647d6295fae077a1feb517508d2c16b4192e01f62",
            ),
        ] {
            let plain: Vec<u8> = (0..len).collect();
            let sealed: Vec<u8> = hex(&[ciphertext, mac].concat());
            assert_eq!(keys.encrypt(hex(confounder), &plain), sealed);
            assert_eq!(keys.decrypt(&sealed), Some(plain));
            for at in 0..sealed.len() {
                let mut damaged = sealed.clone();
                damaged[at] ^= 1;
                assert_eq!((keys.decrypt(&damaged), keys.decrypt(&sealed[..at])), (None, None));
            }
        }
    }
}
