//! Passes hosts' scans of [reused LUNs](lus_map::change::attach) to the control plane, which records them in the map.

use std::collections::BTreeSet;

use lus_map::change::attach::Scan;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of queued scans. A host repeats its scan until the LUN appears, so further ones can be dropped.
const PENDING_MAX: usize = 4096;

/// The scans that are not recorded yet.
#[derive(Debug, Default)]
pub struct PendingScans {
    pending: Mutex<BTreeSet<Scan>>,
    added: Notify,
}

impl PendingScans {
    pub(crate) fn push(&self, scan: Scan) {
        let mut pending = self.pending.lock();
        if pending.len() < PENDING_MAX && pending.insert(scan) {
            self.added.notify_one();
        }
    }

    /// Waits until a scan has been queued since the last call.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// Removes and returns the queued scans.
    pub fn take(&self) -> BTreeSet<Scan> {
        std::mem::take(&mut self.pending.lock())
    }
}
