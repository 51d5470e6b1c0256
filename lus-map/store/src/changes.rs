//! Tells a reader of other objects whether the map has changed meanwhile.
//!
//! An LU's record, its image and its lock mean something only together with the map of the same moment. A reader has
//! that map if no increment has touched the LU between a read of the map before, and one afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;

use lus_map::{Key, LuId, LusMap};

use crate::error::StoreError;
use crate::store::MapStore;

/// The latest map, and the entries that have changed since an earlier one, even if they have changed back.
#[derive(Debug)]
pub struct MapChanges {
    /// The latest map.
    pub map: Arc<LusMap>,
    /// True if a daemon or the map as a whole has changed, which can concern any LU.
    pub affects_all: bool,
    lus: BTreeSet<LuId>,
}

impl MapChanges {
    /// Whether an observation of `lu` may contradict the earlier map or the latest one.
    pub fn affects(&self, lu: &LuId) -> bool {
        self.affects_all || self.lus.contains(lu)
    }
}

impl MapStore {
    /// Reads the latest map, and the history since `earlier`.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub async fn changes_since(&self, earlier: &LusMap) -> Result<MapChanges, StoreError> {
        let map = match self.latest().await {
            Err(StoreError::Replaced { .. }) => {
                self.clear_cache();
                self.load().await?
            }
            map => map?,
        };
        let history = self.increments(earlier.epoch(), map.epoch()).await.unwrap_or_default();
        let is_complete = map.meta().created == earlier.meta().created
            && map.epoch().0.checked_sub(earlier.epoch().0) == Some(history.len() as u64);
        let mut changes = MapChanges { map, affects_all: !is_complete, lus: BTreeSet::new() };
        for change in history.iter().flat_map(|increment| &increment.changes) {
            match change.key {
                Key::Lu(id) | Key::Placement(id) => drop(changes.lus.insert(id)),
                Key::Daemon(_) | Key::Meta | Key::Suspensions => changes.affects_all = true,
                _ => {}
            }
        }
        Ok(changes)
    }
}
