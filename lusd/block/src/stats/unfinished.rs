//! The LUs for which a host has a change that waits or was refused. The I/O counters show only those that have run.

use std::collections::BTreeMap;

use lus_map::LuId;
use parking_lot::Mutex;

/// One host for each such LU, since the last load report.
#[derive(Debug, Default)]
pub struct UnfinishedChanges(Mutex<BTreeMap<LuId, String>>);

impl UnfinishedChanges {
    /// Notes that `host` tries to change blocks of `lu`.
    #[cold]
    pub fn record(&self, lu: LuId, host: &str) {
        self.0.lock().entry(lu).or_insert_with(|| host.to_owned());
    }

    /// Returns the hosts by LU ID, and forgets them.
    pub(super) fn take(&self) -> BTreeMap<String, String> {
        let all = std::mem::take(&mut *self.0.lock());
        all.into_iter().map(|(lu, host)| (lu.to_string(), host)).collect()
    }
}
