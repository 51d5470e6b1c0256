//! Ceph's binary encoding: little-endian integers, length-prefixed strings and lists, and versioned structures.
//!
//! No decoder allocates more than a fixed multiple of its input, because every count is checked against the bytes that
//! remain.

use bytes::BufMut;

/// The reason why bytes from a Ceph daemon could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input ended early, or a length or count exceeds it.
    #[error("truncated data")]
    Truncated,
    /// A structure has an encoding version that this decoder does not know.
    #[error("unsupported version {version} of {name}")]
    Version {
        /// The structure.
        name: &'static str,
        /// The version that was found.
        version: u8,
    },
    /// The named field has a value that is not allowed, or that exceeds its limit.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// A cursor over encoded bytes.
#[derive(Clone, Debug)]
pub struct Decoder<'a>(&'a [u8]);

macro_rules! integers {
    ($($name:ident),*) => {$(
        #[doc = concat!("Reads a little-endian `", stringify!($name), "`.")]
        #[inline]
        pub fn $name(&mut self) -> Result<$name, DecodeError> {
            self.array().map($name::from_le_bytes)
        }
    )*};
}

impl<'a> Decoder<'a> {
    /// Starts at the first byte of `input`.
    pub fn new(input: &'a [u8]) -> Self {
        Self(input)
    }

    /// Returns the bytes that have not been read.
    pub fn remaining(&self) -> &'a [u8] {
        self.0
    }

    /// Reads `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.0.split_off(..len).ok_or(DecodeError::Truncated)
    }

    /// Reads `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (first, rest) = self.0.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(*first)
    }

    integers!(u8, u16, u32, u64, i8, i32, i64);

    /// Reads a boolean of one byte.
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.u8()? != 0)
    }

    /// Reads a string or buffer that is prefixed with its 32-bit length.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.u32()?;
        self.take(len as usize)
    }

    /// Reads the 32-bit count of a list or map whose items take at least one byte each.
    pub fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.u32()? as usize;
        if count > self.0.len() { Err(DecodeError::Truncated) } else { Ok(count) }
    }

    /// Reads a counted list or map, calling `item` for each entry.
    pub fn list<T, C: FromIterator<T>>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<C, DecodeError> {
        (0..self.count()?).map(|_| item(self)).collect()
    }

    /// Reads a versioned structure, and returns its version and its body. Newer versions only append fields, unless
    /// they raise the oldest compatible version; that one must not exceed `newest_known`.
    pub fn versioned(&mut self, name: &'static str, newest_known: u8) -> Result<(u8, Self), DecodeError> {
        let (version, oldest_compatible) = (self.u8()?, self.u8()?);
        if oldest_compatible > newest_known {
            return Err(DecodeError::Version { name, version });
        }
        Ok((version, Self(self.bytes()?)))
    }
}

/// Appends a string or buffer with its 32-bit length.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Appends a versioned structure whose fields `body` writes.
#[inline]
pub fn put_versioned(out: &mut Vec<u8>, version: u8, oldest_compatible: u8, body: impl FnOnce(&mut Vec<u8>)) {
    out.put_slice(&[version, oldest_compatible, 0, 0, 0, 0]);
    let start = out.len();
    body(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(input: &[u8]) -> Result<(u8, Vec<Vec<u8>>), DecodeError> {
        let (version, mut body) = Decoder::new(input).versioned("test", 2)?;
        Ok((version, body.list(|item| item.bytes().map(<[u8]>::to_vec))?))
    }

    proptest! {
        #[test]
        fn versioned_struct_round_trips_and_fails_to_decode_if_truncated(items: Vec<Vec<u8>>, cut: prop::sample::Index) {
            let mut out = Vec::new();
            put_versioned(&mut out, 3, 2, |out| {
                out.put_u32_le(items.len() as u32);
                items.iter().for_each(|item| put_bytes(out, item));
            });
            prop_assert_eq!(decode(&out), Ok((3, items)));
            prop_assert_eq!(decode(&out[..cut.index(out.len())]), Err(DecodeError::Truncated));
        }
    }

    #[test]
    fn struct_that_requires_a_newer_decoder_version_is_refused() {
        assert_eq!(
            decode(&[4, 3, 4, 0, 0, 0, 0, 0, 0, 0]),
            Err(DecodeError::Version { name: "test", version: 4 })
        );
    }

    #[test]
    fn list_count_larger_than_the_remaining_input_is_reported_as_truncation() {
        assert_eq!(Decoder::new(&[0xff, 0xff, 0xff, 0xff, 1]).count(), Err(DecodeError::Truncated));
    }
}
