//! Snapshot holds: named claims that keep a snapshot from being removed. They are stored beside the
//! [snapshot sets](crate::snapshot_set).

use prost::Message;

use crate::command;
use crate::map::LusMap;
use crate::map::wire::{message, pb};
use crate::value::id::LuId;
use crate::value::time::Timestamp;

/// Prefix of the keys of all holds.
pub const HOLD_PREFIX: &str = "hold.";

/// One hold on one RBD snapshot. A hold on a group snapshot consists of one for each member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHold {
    /// The name of the RBD snapshot.
    pub snapshot: String,
    /// The LU that has the snapshot.
    pub lu: LuId,
    /// Distinguishes the holds of different jobs.
    pub tag: String,
    /// When the hold was placed.
    pub created: Timestamp,
    /// `GROUP@NAME`, if the hold was placed on a group snapshot.
    pub group_snapshot: Option<String>,
    /// True if the snapshot was protected before its first hold, and so stays protected after the last.
    pub was_protected: bool,
}

/// The prefix of the keys of the holds on RBD snapshots with this name.
pub fn hold_prefix(snapshot: &str) -> String {
    format!("{HOLD_PREFIX}{snapshot}/")
}

impl SnapshotHold {
    /// The hold's omap key.
    pub fn key(&self) -> String {
        format!("{}{}/{}", hold_prefix(&self.snapshot), self.lu, self.tag)
    }

    /// Describes the hold in a message, with the command that releases it.
    pub fn describe(&self, map: &LusMap) -> String {
        let (lu, snapshot, tag) = (map.lu_name(&self.lu), &self.snapshot, &self.tag);
        let release = match self.group_snapshot.as_ref().and_then(|label| label.split_once('@')) {
            Some((group, name)) => command!("lus lu group snap release {} {} --tag {}", group, name, tag),
            None => command!("lus lu snap release {} {} --tag {}", lu, snapshot, tag),
        };
        format!("snapshot {lu}@{snapshot} is held by '{tag}'; to release it: {release}")
    }

    /// Serializes the fields that are not in the key.
    pub fn encode(&self) -> Vec<u8> {
        let (group_snapshot, was_protected) = (self.group_snapshot.clone(), self.was_protected);
        pb::SnapshotHold { created_us: self.created.0, group_snapshot, was_protected }.encode_to_vec()
    }

    /// Decodes the hold stored under `key`. The key alone makes a hold, so a damaged value does not end it.
    pub fn decode(key: &str, raw: &[u8]) -> Option<Self> {
        let mut parts = key.strip_prefix(HOLD_PREFIX)?.splitn(3, '/');
        let stored: pb::SnapshotHold = message(raw).unwrap_or_default();
        Some(Self {
            snapshot: parts.next()?.to_owned(),
            lu: parts.next()?.parse().ok()?,
            tag: parts.next()?.to_owned(),
            created: Timestamp(stored.created_us),
            group_snapshot: stored.group_snapshot,
            was_protected: stored.was_protected,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #![proptest_config(crate::testing::seeded(256))]

        #[test]
        fn snapshot_hold_is_decoded_from_its_key_even_if_its_value_is_corrupt(snapshot in "[^/]+", tag in "[^/]+", raw: Vec<u8>) {
            let key = format!("hold.{snapshot}/{}/{tag}", LuId(uuid::Uuid::from_u128(1)));
            let hold = SnapshotHold::decode(&key, &raw).unwrap();
            assert_eq!(hold.key(), key);
            assert_eq!(SnapshotHold::decode(&key, &hold.encode()), Some(hold));
        }
    }
}
