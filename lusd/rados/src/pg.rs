//! Identifiers of OSDs and placement groups.

use std::fmt;

use bytes::BufMut;

use crate::encoding::{DecodeError, Decoder};

/// The number of an OSD.
pub type OsdId = i32;

/// A placement group (Ceph's `pg_t`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PgId {
    /// The pool's ID.
    pub pool: i64,
    /// The PG's number within the pool.
    pub seed: u32,
}

impl PgId {
    /// Reads a `pg_t`.
    pub fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let version = input.u8()?;
        if version != 1 {
            return Err(DecodeError::Version { name: "PG ID", version });
        }
        let (pool, seed, _preferred_osd) = (input.i64()?, input.u32()?, input.i32()?);
        Ok(Self { pool, seed })
    }

    /// Appends a `pg_t`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(1);
        out.put_i64_le(self.pool);
        out.put_u32_le(self.seed);
        out.put_i32_le(-1);
    }
}

impl fmt::Display for PgId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:x}", self.pool, self.seed)
    }
}
