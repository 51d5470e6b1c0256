//! Decrypts the secrets that ceph-nvmeof stores as Fernet tokens (AES-128-CBC, then HMAC-SHA-256).

use aes::Aes128;
use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockModeDecrypt, KeyIvInit};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use ring::hmac;

/// Length of a token's version and timestamp, which precede the IV.
const HEADER_BYTES: usize = 9;

/// The gateways' `encryption_key`.
pub(super) struct Key {
    signing: hmac::Key,
    encryption: [u8; 16],
}

impl Key {
    /// Takes the first 32 bytes of a PEM private key, as the gateways do. cephadm may have joined its lines.
    pub(super) fn from_pem(text: &str) -> Option<Self> {
        let body = text.trim().strip_prefix("-----BEGIN PRIVATE KEY-----")?;
        let body: String = body.strip_suffix("-----END PRIVATE KEY-----")?.split_whitespace().collect();
        let bytes = STANDARD.decode(body).ok()?;
        let (signing, rest) = bytes.split_first_chunk::<16>()?;
        Some(Self { signing: hmac::Key::new(hmac::HMAC_SHA256, signing), encryption: *rest.first_chunk()? })
    }

    /// Returns `None` if `stored`, a token in a second layer of Base64, is damaged or was made with another key.
    pub(super) fn decrypt(&self, stored: &str) -> Option<String> {
        let token = URL_SAFE.decode(STANDARD.decode(stored).ok()?).ok()?;
        let (signed, tag) = token.split_last_chunk::<32>()?;
        hmac::verify(&self.signing, signed, tag).ok()?;
        let (iv, sealed) = signed.get(HEADER_BYTES..)?.split_first_chunk::<16>()?;
        let decryptor = cbc::Decryptor::<Aes128>::new((&self.encryption).into(), iv.into());
        String::from_utf8(decryptor.decrypt_padded::<Pkcs7>(&mut sealed.to_vec()).ok()?.to_vec()).ok()
    }
}
