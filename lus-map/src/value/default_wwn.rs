//! The NAA 6 world wide name of a new LU, which is derived from the LU's ID.
//!
//! An LU without a stored WWN has an NAA 3 name, which Linux ranks below the T10 designator while `scsi_id` prefers it.
//! Hosts remember that name, so such LUs keep it. A new LU's WWN is stored, and daemons of every version report it.
//!
//! A spec may name an LU by its ID alone. The ID therefore tells which default the LU had: the last 32 bits of an ID
//! from [`LuId::from_random`] are a checksum of the others. Neither the checksum nor the derivation may ever change.

use uuid::Uuid;

use crate::value::id::{LuId, Wwn};

/// NAA 6, the company ID 02-4C-55, and one digit that is reserved for other derivations. The company ID is in the
/// administratively assigned quadrant of IEEE 802c, from which the IEEE assigns nothing to anybody.
const PREFIX: &str = "6024c550";
/// Keeps IDs that people write by hand, such as all zeroes, from having a valid checksum.
const CHECKSUM_SEED: u32 = u32::from_be_bytes(*b"LUS6");

/// Returns the ID whose first 96 bits are `leading`, with their checksum.
fn with_checksum(leading: u128) -> LuId {
    let checksum = CHECKSUM_SEED ^ (leading >> 64) as u32 ^ (leading >> 32) as u32 ^ leading as u32;
    LuId(Uuid::from_u128(leading << 32 | u128::from(checksum)))
}

impl LuId {
    /// Makes the ID of a new LU from a random UUID, whose version and variant it keeps.
    pub fn from_random(random: Uuid) -> Self {
        with_checksum(random.as_u128() >> 32)
    }

    /// The WWN that an LU with this ID gets unless another is given. `None` for an ID that is not from
    /// [`from_random`](Self::from_random): its LU has the NAA 3 name that the daemons derive.
    pub fn default_wwn(&self) -> Option<Wwn> {
        let leading = self.0.as_u128() >> 32;
        (with_checksum(leading) == *self).then(|| format!("{PREFIX}{leading:024x}").parse().ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANDOM: Uuid = Uuid::from_u128(0x6ba7b810_9dad_41d1_80b4_00c04fd430c8);

    #[test]
    fn new_id_and_its_wwn_match_fixed_values() {
        let id = LuId::from_random(RANDOM);
        assert_eq!(
            (id.to_string().as_str(), id.0.get_version_num()),
            ("6ba7b810-9dad-41d1-80b4-00c03aebaa37", 4)
        );
        assert_eq!(id.default_wwn().unwrap().as_str(), "6024c5506ba7b8109dad41d180b400c0");
    }

    #[test]
    fn other_ids_have_no_default_wwn() {
        for id in [RANDOM, Uuid::nil(), Uuid::max(), Uuid::from_u128(1)] {
            assert_eq!(LuId(id).default_wwn(), None);
        }
    }
}
