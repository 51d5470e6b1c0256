//! Gives a RADOS client spare callback threads before it owns an image with a journal.
//!
//! Only with a journal does the holder of the lock run another client's `snap unprotect`, or replay it. That operation
//! blocks a callback thread until another one has handled a reply of the monitors
//! (`SnapshotUnprotectRequest::send_scan_pool_children`), so a client with one thread would hang forever. The client's other
//! completions wait meanwhile, which also means that only one such operation blocks at a time. Other clients keep their
//! few threads, which cost less CPU time.

use lusd_ceph_sys as sys;
use tracing::{info, warn};

use super::image::Inner;
use crate::Features;

/// One thread waits, one handles the reply, and the others can wait for a lock that the first one holds.
const THREADS: u32 = 4;

impl Inner {
    /// Adds the threads if this is an owner's handle of an image with a journal. May block on the cluster.
    pub(super) fn add_threads_for_journal(&self) {
        let Some(pool) = self.pool.as_ref().filter(|_| self.header_watch.get().is_some()) else { return };
        let mut bits = 0;
        // SAFETY: the handle and the output pointer are valid.
        let rc = unsafe { sys::rbd_get_features(self.raw(), &mut bits) };
        if rc < 0 || !Features(bits).contains(Features::JOURNALING) {
            return;
        }
        match pool.cluster().raise_callback_threads(THREADS) {
            Ok(false) => {}
            Ok(true) => info!(image = self.name(), "added callback threads for a journal"),
            Err(error) => warn!(%error, image = self.name(), "cannot add callback threads for a journal"),
        }
    }
}
