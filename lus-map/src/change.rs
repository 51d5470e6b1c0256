//! Turns requests from administrators and daemons into increments, the atomic changes from one map epoch to the next.
//!
//! Every function here is pure: it takes a map and a request (an "intent") and returns a [`Change`] or a [`Refusal`].
//! The store commits the increment by compare-and-set. If another change commits first, the store evaluates the same
//! request again on the newer map.

pub mod allow;
pub mod attach;
pub mod auth;
pub mod crash;
pub mod daemon;
pub mod disk_group;
pub mod enable;
pub(crate) mod features;
pub mod fence;
pub mod flags;
pub mod floating;
pub mod group;
pub mod host;
pub mod known;
pub mod leader;
mod levels;
pub mod location;
pub mod lu;
pub mod lun;
pub(crate) mod names;
pub mod nvme;
pub mod operation;
pub mod placement;
pub mod portals;
mod refusal;
pub mod remap;
pub mod restore;
pub mod schedule;
pub mod staged;
pub mod target;
mod together;
pub mod upgrade;

use std::collections::BTreeMap;

pub use refusal::Refusal;
pub use together::together;
use uuid::Uuid;

use crate::increment::{CHANGES_MAX, Increment, KeyChange, ORIGIN_TEXT_BYTES_MAX, Origin};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::key::LunKey;
use crate::model::{BASE_WRITER, Meta, WRITER};
use crate::value::id::Epoch;
use crate::value::time::Timestamp;

/// The result of evaluating a request against a map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The request changes the map, so an increment (the delta to the next map epoch) must be committed.
    Make {
        /// The map delta to commit.
        increment: Increment,
        /// Message to show the user after the commit, such as `target 'iqn...' created`.
        message: String,
    },
    /// The map is already in the requested state. This is not an error.
    Already {
        /// Message to show the user, such as `target 'iqn...' already exists`.
        message: String,
    },
}

impl Change {
    /// The message to show the user.
    pub fn message(&self) -> &str {
        match self {
            Self::Make { message, .. } | Self::Already { message } => message,
        }
    }
}

/// Builds the first map change (increment), which creates a new map at epoch 1.
pub fn create(fsid: Uuid, origin: &Origin) -> Increment {
    let meta = Meta {
        min_writer: BASE_WRITER,
        fsid,
        created: origin.when,
        required_features: Default::default(),
        leader_term: 0,
        raft_incarnation: 0,
        flags: Default::default(),
        pool_locations: Default::default(),
        lost_before: Timestamp(0),
    };
    let change = KeyChange { key: Key::Meta, old: None, new: Some(meta.to_bytes()) };
    Increment { epoch: Epoch(1), why: "create".to_owned(), origin: origin.clone(), changes: vec![change] }
}

/// Builder for a change to one map.
pub(crate) struct Draft<'a> {
    map: &'a LusMap,
    origin: &'a Origin,
    changes: BTreeMap<Key, Option<Vec<u8>>>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(map: &'a LusMap, origin: &'a Origin) -> Self {
        Self { map, origin, changes: BTreeMap::new() }
    }

    /// The epoch that the map will have after this change.
    pub(crate) fn epoch(&self) -> Epoch {
        self.map.epoch().next()
    }

    /// The timestamp of this change.
    pub(crate) fn when(&self) -> Timestamp {
        self.origin.when
    }

    pub(crate) fn put<T: Entity>(&mut self, entity: &T) {
        self.changes.insert(entity.omap_key(), Some(entity.to_bytes()));
    }

    /// Removes the map entry under `key`. A removed LUN mapping is replaced by a quarantine entry, which reserves the
    /// LUN number because hosts may still have it cached.
    pub(crate) fn remove(&mut self, key: Key) {
        let known = match &key {
            Key::Lun(lun) => self.map.luns.get(lun).and_then(|mapping| mapping.to_quarantined(self.map)),
            _ => None,
        };
        self.changes.insert(key, known.map(|mapping| mapping.to_bytes()));
    }

    /// Removes a LUN without reserving (quarantining) its number. Use this only if no host has the number cached, or
    /// the hosts have deleted the disk.
    pub(crate) fn purge_lun(&mut self, lun: LunKey) {
        self.changes.insert(Key::Lun(lun), None);
    }

    /// Number of map entries that this draft has changed so far.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Builds the change. `why` goes into the map history and `message` is shown to the user. Keys whose value is
    /// unchanged are omitted.
    pub(crate) fn finish(mut self, why: String, message: String) -> Result<Change, Refusal> {
        self.check_subsystems()?;
        self.end_reused_names();
        self.update_lu_writer_levels();
        self.require_portals();
        self.require_extended_names()?;
        self.require_derived_features()?;
        let mut changes = Vec::with_capacity(self.changes.len());
        for (key, new) in self.changes {
            let old = self.map.raw(&key).map(<[u8]>::to_vec);
            if old == new {
                continue;
            }
            changes.push(KeyChange { key, old, new });
        }
        if changes.is_empty() {
            return Ok(Change::Already { message });
        }
        if changes.len() > CHANGES_MAX {
            return Err(Refusal::TooMany { what: "changes in one step", limit: CHANGES_MAX });
        }
        let mut why = why;
        truncate(&mut why);
        let mut origin = self.origin.clone();
        truncate(&mut origin.who);
        let increment = Increment { epoch: self.map.epoch().next(), why, origin, changes };
        writable(self.map, &increment)?;
        upgrade::check_downgradable(self.map, &increment.changes)?;
        Ok(Change::Make { increment, message })
    }
}

/// Formats a count: `1 logical unit`, `2 logical units`.
fn units(count: usize) -> String {
    if count == 1 { "1 logical unit".to_owned() } else { format!("{count} logical units") }
}

/// Truncates `text` to at most `ORIGIN_TEXT_BYTES_MAX` bytes, at a character boundary.
fn truncate(text: &mut String) {
    let mut end = text.len().min(ORIGIN_TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
}

/// Checks that this version of LUS is new enough to modify every map entry that `increment` touches. Each entry's
/// `min_writer` is the lowest map format version that may modify it.
///
/// # Errors
/// [`Refusal::TooOld`], naming the key.
pub fn writable(map: &LusMap, increment: &Increment) -> Result<(), Refusal> {
    for change in &increment.changes {
        let min_writer = map.min_writer(&change.key);
        if min_writer > WRITER {
            let key = if map.meta().min_writer > WRITER { Key::Meta } else { change.key.clone() };
            return Err(Refusal::TooOld { key, min_writer });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    mod settings;

    use super::*;

    #[test]
    fn log_text_is_truncated_at_a_character_boundary() {
        let mut text = format!("a{}", "\u{e9}".repeat(ORIGIN_TEXT_BYTES_MAX));
        truncate(&mut text);
        assert_eq!(text.len(), ORIGIN_TEXT_BYTES_MAX - 1);
    }
}
