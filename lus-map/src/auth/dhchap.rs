//! Keys for NVMe's DH-HMAC-CHAP, in the text form of `nvme gen-dhchap-key`: `DHHC-1:HH:BASE64:`.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::secrets::{Chap, Credentials, Fingerprint, SECRET_BYTES_MAX, Secret, Secrets, SecretsChangeError};

/// The lengths of SHA-256, SHA-384 and SHA-512 digests in bytes, which are the valid lengths of a key.
const KEY_BYTES: [usize; 3] = [32, 48, 64];

/// A DH-HMAC-CHAP key. `Debug` does not reveal it.
#[derive(Clone, PartialEq, Eq)]
pub struct DhchapKey {
    hash_id: u8,
    bytes: Vec<u8>,
}

impl DhchapKey {
    /// Encodes `random` as a key that is used without transformation.
    pub fn encode(random: &[u8; 32]) -> Secret {
        let checked = [&random[..], &crc32fast::hash(random).to_le_bytes()].concat();
        Secret::new(format!("DHHC-1:00:{}:", BASE64.encode(checked)).as_bytes())
            .expect("59 printable characters")
    }

    /// The hash that transforms the key before use: 0 for none, and 1 to 3 for SHA-256, SHA-384 and SHA-512.
    pub fn hash_id(&self) -> u8 {
        self.hash_id
    }

    /// Identifies the key.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.bytes)
    }

    /// The key's bytes, without the checksum.
    pub fn expose(&self) -> &[u8] {
        &self.bytes
    }
}

impl FromStr for DhchapKey {
    type Err = SecretsChangeError;

    fn from_str(text: &str) -> Result<Self, SecretsChangeError> {
        let bad = SecretsChangeError::Dhchap;
        let fields = text.strip_prefix("DHHC-1:").filter(|_| text.len() <= SECRET_BYTES_MAX);
        let fields = fields.and_then(|rest| rest.strip_suffix(':')?.split_once(':'));
        let (hash, encoded) = fields.ok_or(bad("the form is DHHC-1:00:BASE64:"))?;
        let hash_id = (0..=3).find(|id| format!("0{id}") == hash).ok_or(bad("the hash must be 00 to 03"))?;
        let decoded = BASE64.decode(encoded).map_err(|_| bad("the key is not base64"))?;
        let parts = decoded.split_last_chunk::<4>().filter(|(key, _)| KEY_BYTES.contains(&key.len()));
        let (key, checksum) = parts.ok_or(bad("the key must have 32, 48 or 64 bytes"))?;
        if crc32fast::hash(key) != u32::from_le_bytes(*checksum) {
            return Err(bad("the checksum is wrong"));
        }
        Ok(Self { hash_id, bytes: key.to_vec() })
    }
}

impl fmt::Debug for DhchapKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DhchapKey(..)")
    }
}

/// The keys for one host of one subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapKeys {
    /// The key that the host must prove.
    pub host: DhchapKey,
    /// The key that the controller proves if the host asks for it.
    pub controller: Option<DhchapKey>,
}

impl DhchapKeys {
    pub(super) fn parse(chap: &Chap) -> Result<Self, SecretsChangeError> {
        let key = |it: &Credentials| String::from_utf8_lossy(it.secret().expose()).parse::<DhchapKey>();
        Ok(Self { host: key(&chap.initiator)?, controller: chap.target.as_ref().map(key).transpose()? })
    }
}

impl Secrets {
    /// The keys that apply to a connection: the host's, or else the subsystem's. `None` means no authentication.
    pub fn dhchap(&self, subsystem: &str, host: &str) -> Option<DhchapKeys> {
        let subsystem = subsystem.parse().ok().filter(crate::Iqn::is_nqn)?;
        let chap = self.at_login(Some(&subsystem), host.parse().ok().as_ref())?;
        Some(DhchapKeys::parse(chap).expect("keys are validated when they are set or loaded"))
    }
}
