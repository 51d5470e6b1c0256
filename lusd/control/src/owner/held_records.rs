//! The daemon's copies of its LUs' records, which it stores again after a loss of the map's pool. They have the state that
//! the images lack, such as a RESERVE and the mode pages. A daemon of version 1.0.0-rc.1 reads only the record.

use std::collections::BTreeMap;

use lus_map::{LuId, LuRecord};
use parking_lot::Mutex;

/// The newest record of each LU that is placed on this daemon, and has been served here.
#[derive(Default)]
pub struct HeldRecords(Mutex<BTreeMap<LuId, LuRecord>>);

impl HeldRecords {
    /// Notes the record of an LU that this daemon holds.
    pub(super) fn update(&self, record: &LuRecord) {
        self.0.lock().insert(record.lu, record.clone());
    }

    /// Drops the copy of an LU that another daemon may serve.
    pub(super) fn forget(&self, lu: &LuId) {
        self.0.lock().remove(lu);
    }

    /// Returns all copies.
    pub fn all(&self) -> Vec<LuRecord> {
        self.0.lock().values().cloned().collect()
    }
}

pub(super) fn has_reservations(record: &LuRecord) -> bool {
    !record.reservations.registrations.is_empty() || record.unsettled.reserved.is_some()
}
