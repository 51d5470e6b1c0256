//! The daemon's copies of the LU records that have reservations. A backup lacks reservations, so after a loss of the map's
//! pool only these copies keep a fenced host away from its disk.

use std::collections::BTreeMap;

use lus_map::{LuId, LuRecord};
use parking_lot::Mutex;

/// The newest record of each LU that is placed on this daemon, has been served here, and has reservations.
#[derive(Default)]
pub struct ReservedRecords(Mutex<BTreeMap<LuId, LuRecord>>);

impl ReservedRecords {
    /// Notes the record of an LU that this daemon holds.
    pub(super) fn update(&self, record: &LuRecord) {
        if has_reservations(record) {
            self.0.lock().insert(record.lu, record.clone());
        } else {
            self.forget(&record.lu);
        }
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
