//! Pre-shared keys for NVMe/TCP with TLS 1.3: the text form of `nvme gen-tls-key`, and the derivation of a PSK.
//!
//! ```text
//!   configured key ── host NQN ──► retained key ── both NQNs ──► identity and PSK
//! ```

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;

use super::secrets::Fingerprint;

/// Length of a key and of a PSK in bytes. OpenSSL's PSK callback supports only SHA-256.
pub const KEY_BYTES: usize = 32;
/// Maximum length of a key's text in bytes. A valid key has 65.
pub const TEXT_BYTES_MAX: usize = 128;
/// Maximum length of an identity in bytes. OpenSSL ignores longer ones.
pub const IDENTITY_BYTES_MAX: usize = 256;
/// Maximum length of a host's and its subsystem's NQN together, in bytes. The rest of an identity takes 55.
pub const NAMES_BYTES_MAX: usize = IDENTITY_BYTES_MAX - 55;
/// Maximum number of keys of one host. A handshake may have to try each.
pub const KEYS_MAX: usize = 4;

/// Why a text is not a usable key. The message never quotes the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid TLS key: {0}; make one with nvme gen-tls-key --hmac 1")]
pub struct InvalidTlsKey(&'static str);

/// The encoding of HKDF-Expand-Label's input, on which hosts disagree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Derivation {
    /// RFC 8446 7.1, as in SPDK and in libnvme from 1.16.
    Rfc8446,
    /// libnvme 1.10 to 1.15: the length is little-endian, and the label and the context have no length bytes.
    Legacy,
}

/// The form of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityVersion {
    /// `NVMe0R01 HOST SUBSYSTEM`
    V0,
    /// `NVMe1R01 HOST SUBSYSTEM DIGEST`, where the digest identifies the retained key.
    V1,
}

/// The input of a TLS handshake.
#[derive(Clone)]
pub struct Psk {
    /// The name under which the host offers the key.
    pub identity: String,
    /// The key.
    pub secret: [u8; KEY_BYTES],
}

/// A configured key. `Debug` does not reveal it.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsKey {
    /// True for a `:00:` key, which is used as the retained key.
    is_retained: bool,
    bytes: [u8; KEY_BYTES],
}

fn mac(key: &[u8], parts: &[&[u8]]) -> [u8; KEY_BYTES] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &parts.concat());
    tag.as_ref().try_into().expect("the length of SHA-256")
}

impl Derivation {
    /// HKDF-Extract without salt, then HKDF-Expand-Label for one block.
    fn expand(self, key: &[u8], label: &str, context: &str) -> [u8; KEY_BYTES] {
        let extracted = mac(&[0; KEY_BYTES], &[key]);
        let (label, context, length) =
            ([b"tls13 ", label.as_bytes()].concat(), context.as_bytes(), KEY_BYTES as u8);
        match self {
            Self::Rfc8446 => mac(
                &extracted,
                &[&[0, length, label.len() as u8], &label, &[context.len() as u8], context, &[1]],
            ),
            Self::Legacy => mac(&extracted, &[&[length, 0], &label, context, &[1]]),
        }
    }
}

impl TlsKey {
    /// Makes a `:01:` key of random bytes.
    pub fn new(random: [u8; KEY_BYTES]) -> Self {
        Self { is_retained: false, bytes: random }
    }

    /// Identifies the key.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.bytes)
    }

    /// The text form, which contains the secret.
    pub fn expose(&self) -> String {
        let checked = [&self.bytes[..], &crc32fast::hash(&self.bytes).to_le_bytes()].concat();
        format!("NVMeTLSkey-1:0{}:{}:", u8::from(!self.is_retained), BASE64.encode(checked))
    }

    /// Derives the PSK of `host` for `subsystem`. The names must not exceed [`NAMES_BYTES_MAX`].
    pub fn derive(
        &self,
        derivation: Derivation,
        version: IdentityVersion,
        host: &str,
        subsystem: &str,
    ) -> Psk {
        let retained =
            if self.is_retained { self.bytes } else { derivation.expand(&self.bytes, "HostNQN", host) };
        let names = format!("{host} {subsystem}");
        let (identity, context) = match version {
            IdentityVersion::V0 => (format!("NVMe0R01 {names}"), None),
            IdentityVersion::V1 => {
                let digest = BASE64.encode(mac(&retained, &[names.as_bytes(), b" NVMe-over-Fabrics"]));
                (format!("NVMe1R01 {names} {digest}"), Some(format!("01 {digest}")))
            }
        };
        Psk {
            secret: derivation.expand(&retained, "nvme-tls-psk", context.as_ref().unwrap_or(&identity)),
            identity,
        }
    }
}

impl FromStr for TlsKey {
    type Err = InvalidTlsKey;

    fn from_str(text: &str) -> Result<Self, InvalidTlsKey> {
        let fields = text.strip_prefix("NVMeTLSkey-1:").filter(|_| text.len() <= TEXT_BYTES_MAX);
        let fields = fields.and_then(|rest| rest.strip_suffix(':')?.split_once(':'));
        let (hash, encoded) = fields.ok_or(InvalidTlsKey("the form is NVMeTLSkey-1:01:BASE64:"))?;
        if !["00", "01"].contains(&hash) {
            return Err(InvalidTlsKey("the hash must be 00 or 01, because SHA-384 (02) is not supported"));
        }
        let decoded = BASE64.decode(encoded).map_err(|_| InvalidTlsKey("the key is not base64"))?;
        let parts = decoded.split_first_chunk::<KEY_BYTES>().filter(|(_, checksum)| checksum.len() == 4);
        let (bytes, checksum) = parts.ok_or(InvalidTlsKey("the key must have 32 bytes"))?;
        if crc32fast::hash(bytes).to_le_bytes() != checksum {
            return Err(InvalidTlsKey("the checksum is wrong"));
        }
        Ok(Self { is_retained: hash == "00", bytes: *bytes })
    }
}

impl fmt::Debug for TlsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsKey(..)")
    }
}

/// An identity that a host has offered.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    text: &'a str,
    version: IdentityVersion,
    /// The host's NQN.
    pub host: &'a str,
    /// The subsystem's NQN.
    pub subsystem: &'a str,
}

impl<'a> Identity<'a> {
    /// Parses the identity of a retained SHA-256 key.
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.len() > IDENTITY_BYTES_MAX || text.chars().any(char::is_control) {
            return None;
        }
        let (version, host, subsystem) = match Vec::from_iter(text.split(' '))[..] {
            ["NVMe0R01", host, subsystem] => (IdentityVersion::V0, host, subsystem),
            ["NVMe1R01", host, subsystem, _] => (IdentityVersion::V1, host, subsystem),
            _ => return None,
        };
        Some(Self { text, version, host, subsystem })
    }

    /// Returns the PSKs that have this identity. There can be several: version 0 names neither the key nor the derivation,
    /// and the digest of a `:00:` key does not depend on the derivation.
    pub fn candidates(&self, keys: &[TlsKey]) -> Vec<[u8; KEY_BYTES]> {
        let derived = keys.iter().flat_map(|key| {
            [Derivation::Rfc8446, Derivation::Legacy]
                .map(|it| key.derive(it, self.version, self.host, self.subsystem))
        });
        derived.filter(|psk| psk.identity == self.text).map(|psk| psk.secret).collect()
    }
}

#[cfg(test)]
mod tests;
