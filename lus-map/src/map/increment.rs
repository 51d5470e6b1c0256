//! Map increments: the byte-exact difference between two consecutive epochs.
//!
//! An increment stores the old and the new value of each changed key. It can therefore be applied, reverted, and read
//! as an audit log.

use prost::Message;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use uuid::Uuid;

use crate::map::key::{Key, increment_key};
use crate::map::wire::{Corrupt, Entity, pb};
use crate::model::Lu;
use crate::value::id::Epoch;
use crate::value::time::Timestamp;

/// Number of increments (map changes) kept as history in the map object. Each commit deletes the increments that fall
/// out of this window.
pub const INCREMENTS_KEPT: u64 = 500;
/// Maximum number of changed keys in one increment (map change). With typical map entries this is about 1 MiB, far
/// below the OSD's limit for one operation (90 MB).
pub const CHANGES_MAX: usize = 4096;
/// Maximum size of a stored increment (map change) in bytes.
pub const INCREMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum length in bytes of the author (`who`) and of the description (`why`) of a map change.
pub const ORIGIN_TEXT_BYTES_MAX: usize = 1024;

/// The author and time of a map change. Supplied by the caller, because this crate has no clock or random source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// A fresh random ID (RFC 9562, version 4). If the write of this map change times out, its author looks for the ID
    /// in the map's history to learn whether the write was applied.
    pub id: Uuid,
    /// The current time by the caller's clock.
    pub when: Timestamp,
    /// The author: the cephx entity, plus the daemon instance or RADOS client if known. Examples: `client.admin`,
    /// `lus.a up_from 7`.
    pub who: String,
    /// The election term in which the author of the change is the cluster's leader, or `None` if the author is not
    /// acting as leader.
    pub leader_term: Option<u64>,
    /// The incarnation (reset count) of the Raft group, as known to the leader that made the change.
    pub raft_incarnation: Option<u64>,
}

impl Origin {
    /// Creates the `Origin` of a map change whose author is not acting as leader.
    pub fn new(id: Uuid, when: Timestamp, who: impl Into<String>) -> Self {
        Self { id, when, who: who.into(), leader_term: None, raft_incarnation: None }
    }

    /// Marks the author of the map change as the cluster's leader in election term `term`.
    pub fn with_leader_term(self, term: u64) -> Self {
        Self { leader_term: Some(term), ..self }
    }
}

/// The old and new value of one map key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Key,
    /// The stored bytes before the change, or `None` if the key did not exist.
    pub old: Option<Vec<u8>>,
    /// The stored bytes after the change, or `None` if the key is removed.
    pub new: Option<Vec<u8>>,
}

/// The change from `epoch - 1` to `epoch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Increment {
    /// The epoch that the increment produces.
    pub epoch: Epoch,
    /// Description for the map history, such as `target create iqn...`.
    pub why: String,
    /// The author and time of the change.
    pub origin: Origin,
    /// The changed keys, sorted and without duplicates.
    pub changes: Vec<KeyChange>,
}

impl Increment {
    /// The LUs that this increment removes, in their last state. Skips a value that cannot be decoded.
    pub fn removed_lus(&self) -> impl Iterator<Item = Lu> {
        let removals = self.changes.iter().filter(|it| matches!(it.key, Key::Lu(_)) && it.new.is_none());
        removals.filter_map(|change| Lu::from_bytes(change.old.as_ref()?).ok())
    }

    /// The omap key under which the increment is stored.
    pub fn omap_key(&self) -> String {
        increment_key(self.epoch)
    }

    /// Serializes the increment for storage.
    pub fn encode(&self) -> Vec<u8> {
        let change = |change: &KeyChange| pb::increment::Change {
            key: change.key.to_string(),
            old: change.old.clone(),
            new: change.new.clone(),
        };
        let mut changes: Vec<&KeyChange> = self.changes.iter().collect();
        changes.sort_by_cached_key(|&change| change.key.stored_order());
        pb::Increment {
            epoch: self.epoch.0,
            id: self.origin.id.as_bytes().to_vec(),
            when_us: self.origin.when.0,
            who: self.origin.who.clone(),
            why: self.why.clone(),
            changes: changes.into_iter().map(change).collect(),
            leader_term: self.origin.leader_term,
            raft_incarnation: self.origin.raft_incarnation,
        }
        .encode_to_vec()
    }

    /// Decodes the stored increment of `epoch`.
    ///
    /// # Errors
    /// [`Corrupt`], naming the key, if the value is too large or malformed, belongs to another epoch, or has unsorted
    /// keys.
    pub fn decode(epoch: Epoch, raw: &[u8]) -> Result<Self, Corrupt> {
        let key = increment_key(epoch);
        let undecodable = |why: String| Corrupt::Undecodable { key: key.clone(), why };
        if raw.len() > INCREMENT_BYTES_MAX {
            return Err(undecodable(format!(
                "{} bytes exceed the limit of {INCREMENT_BYTES_MAX}",
                raw.len()
            )));
        }
        let stored: pb::Increment = crate::map::wire::message(raw).map_err(undecodable)?;
        if stored.epoch != epoch.0 {
            return Err(Corrupt::WrongKey { key, holds: increment_key(Epoch(stored.epoch)) });
        }
        let mut changes: Vec<KeyChange> = Vec::with_capacity(stored.changes.len());
        for change in stored.changes {
            let changed: Key = change.key.parse().map_err(|error| undecodable(format!("{error}")))?;
            if changes.last().is_some_and(|last| last.key.stored_order() >= changed.stored_order()) {
                return Err(undecodable(format!("key '{changed}' is out of order")));
            }
            changes.push(KeyChange { key: changed, old: change.old, new: change.new });
        }
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        let origin = Origin {
            id: crate::map::wire::uuid(&stored.id).map_err(undecodable)?,
            when: Timestamp(stored.when_us),
            who: stored.who,
            leader_term: stored.leader_term,
            raft_incarnation: stored.raft_incarnation,
        };
        Ok(Self { epoch, why: stored.why, origin, changes })
    }
}

/// JSON output for `-f json`: author, description and changed keys.
impl Serialize for Increment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut view = serializer.serialize_struct("Increment", 5)?;
        view.serialize_field("epoch", &self.epoch)?;
        view.serialize_field("when", &self.origin.when)?;
        view.serialize_field("who", &self.origin.who)?;
        view.serialize_field("why", &self.why)?;
        let keys: Vec<String> = self.changes.iter().map(|change| change.key.to_string()).collect();
        view.serialize_field("keys", &keys)?;
        view.end()
    }
}
