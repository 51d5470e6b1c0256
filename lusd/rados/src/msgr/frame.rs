//! The parts of the frame format that reading and writing share.

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::Error;
use crate::encoding::Decoder;

/// Frame tags.
pub(super) mod tag {
    pub(crate) const HELLO: u8 = 1;
    pub(crate) const AUTH_REQUEST: u8 = 2;
    pub(crate) const AUTH_BAD_METHOD: u8 = 3;
    pub(crate) const AUTH_REPLY_MORE: u8 = 4;
    pub(crate) const AUTH_REQUEST_MORE: u8 = 5;
    pub(crate) const AUTH_DONE: u8 = 6;
    pub(crate) const AUTH_SIGNATURE: u8 = 7;
    pub(crate) const CLIENT_IDENT: u8 = 8;
    pub(crate) const SERVER_IDENT: u8 = 9;
    pub(crate) const IDENT_MISSING_FEATURES: u8 = 10;
    pub(crate) const MESSAGE: u8 = 17;
    pub(crate) const KEEPALIVE: u8 = 18;
    pub(crate) const KEEPALIVE_ACK: u8 = 19;
    pub(crate) const ACK: u8 = 20;
}

pub(super) const PREAMBLE_BYTES: usize = 32;
pub(super) const CRC_BYTES: usize = 4;
/// The status byte and the CRCs of the last three segments.
pub(super) const CRC_EPILOGUE_BYTES: usize = 1 + 3 * CRC_BYTES;
/// In secure mode, this much of the first segment is encrypted together with the preamble.
pub(super) const INLINE_BYTES: usize = 48;
pub(super) const GCM_TAG_BYTES: usize = 16;
pub(super) const SECURE_PREAMBLE_BYTES: usize = PREAMBLE_BYTES + INLINE_BYTES + GCM_TAG_BYTES;
pub(super) const SECURE_EPILOGUE_BYTES: usize = 16;
/// The low four bits of the epilogue's status byte, unless the sender aborted the frame.
pub(super) const STATUS_COMPLETE: u8 = 0x0e;

/// Returns the length of a segment in secure mode, which pads to whole AES blocks.
pub(super) fn padded(len: usize) -> usize {
    len.next_multiple_of(16)
}

/// Ceph's CRC-32C of a segment starts with all bits set, and lacks the usual final inversion.
pub(super) fn segment_crc(bytes: &[u8]) -> [u8; CRC_BYTES] {
    (!crc32c::crc32c(bytes)).to_le_bytes()
}

/// The CRC of a preamble starts with zero.
fn preamble_crc(preamble: &[u8; PREAMBLE_BYTES]) -> [u8; CRC_BYTES] {
    (!crc32c::crc32c_append(!0, &preamble[..PREAMBLE_BYTES - CRC_BYTES])).to_le_bytes()
}

/// The start of each frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Preamble {
    pub(super) tag: u8,
    /// The number of segments in use, from 1 to 4.
    pub(super) count: usize,
    /// The segments' lengths. Those of a message are its header, front, middle and data.
    pub(super) lens: [usize; 4],
}

impl Preamble {
    pub(super) fn new(tag: u8, lens: [usize; 4]) -> Self {
        Self { tag, count: lens.iter().rposition(|&len| len > 0).map_or(1, |last| last + 1), lens }
    }

    pub(super) fn decode(input: &mut Decoder<'_>) -> Result<Self, Error> {
        let bytes: [u8; PREAMBLE_BYTES] = input.array()?;
        if !bytes.ends_with(&preamble_crc(&bytes)) {
            return Err(Error::Checksum);
        }
        let mut input = Decoder::new(&bytes);
        let (tag, count) = (input.u8()?, input.u8()?);
        let mut lens = [0; 4];
        for len in &mut lens {
            *len = input.u32()? as usize;
            let _alignment = input.u16()?;
        }
        let preamble = Self::new(tag, lens);
        if preamble.count != usize::from(count) {
            return Err(Error::Protocol("wrong number of segments"));
        }
        if input.u8()? != 0 {
            return Err(Error::Protocol("frame flags that were not negotiated"));
        }
        Ok(preamble)
    }

    pub(super) fn encode(&self) -> [u8; PREAMBLE_BYTES] {
        const ALIGNMENT: u8 = 8;
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..2].copy_from_slice(&[self.tag, self.count as u8]);
        for (field, &len) in bytes[2..].chunks_exact_mut(6).zip(&self.lens[..self.count]) {
            field[..4].copy_from_slice(&(len as u32).to_le_bytes());
            field[4] = ALIGNMENT;
        }
        let crc = preamble_crc(&bytes);
        bytes[PREAMBLE_BYTES - CRC_BYTES..].copy_from_slice(&crc);
        bytes
    }
}

/// AES-128-GCM for one direction of a connection.
pub(super) struct Cipher {
    key: LessSafeKey,
    fixed: [u8; 4],
    /// The rest of the nonce. It counts the encrypted blocks, and 2^64 of them are out of reach.
    counter: u64,
}

impl Cipher {
    /// Returns the ciphers for the daemon's frames and for the client's frames.
    pub(super) fn pair(connection_secret: &[u8]) -> Result<(Box<Self>, Box<Self>), Error> {
        let mut secret = Decoder::new(connection_secret);
        let key: [u8; 16] = secret.array()?;
        let mut next = || {
            let key = UnboundKey::new(&AES_128_GCM, &key).map_err(|_| Error::Decryption)?;
            Ok::<_, Error>(Box::new(Self {
                key: LessSafeKey::new(key),
                fixed: secret.array()?,
                counter: secret.u64()?,
            }))
        };
        Ok((next()?, next()?))
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.fixed);
        nonce[4..].copy_from_slice(&self.counter.to_le_bytes());
        self.skip();
        Nonce::assume_unique_for_key(nonce)
    }

    /// Passes over one encrypted block.
    pub(super) fn skip(&mut self) {
        self.counter = self.counter.wrapping_add(1);
    }

    /// Decrypts `buffer[start..]` in place, and removes its tag.
    pub(super) fn open(&mut self, buffer: &mut Vec<u8>, start: usize) -> Result<(), Error> {
        let nonce = self.next_nonce();
        let plain = self.key.open_in_place(nonce, Aad::empty(), &mut buffer[start..]);
        let len = plain.map_err(|_| Error::Decryption)?.len();
        buffer.truncate(start + len);
        Ok(())
    }

    /// Encrypts `buffer[start..]` in place, and appends its tag.
    pub(super) fn seal(&mut self, buffer: &mut Vec<u8>, start: usize) {
        let nonce = self.next_nonce();
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut buffer[start..]);
        buffer.extend_from_slice(tag.expect("GCM refuses only inputs of 64 GiB and more").as_ref());
    }
}
