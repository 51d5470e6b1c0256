//! Gives a RADOS client more callback threads before it owns an image with a journal.
//!
//! Only with a journal does the holder of the lock run another client's `snap unprotect`, or replay it. That operation
//! blocks a callback thread until a reply of the monitors has been handled, which takes another callback thread
//! (`SnapshotUnprotectRequest::send_scan_pool_children`). Without a free one, the whole client hangs forever. Other clients
//! keep their few threads, which cost less CPU time.

use lusd_ceph_sys as sys;
use tracing::{info, warn};

use super::image::Inner;
use crate::Features;
use crate::error::check;

/// Each image can block one thread. This is also the highest value of `lus_data_client_threads`.
const THREADS: &std::ffi::CStr = c"16";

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
        // librados ends all its callback threads before it starts the new ones, so none may be blocked yet.
        let client = &pool.cluster().inner;
        client.spare_threads.call_once(|| {
            // SAFETY: the handle is live and the strings are NUL-terminated.
            let rc = unsafe {
                sys::rados_conf_set(client.raw(), c"librados_thread_count".as_ptr(), THREADS.as_ptr())
            };
            match check("rados_conf_set", "librados_thread_count", rc) {
                Ok(_) => {
                    info!(image = self.name(), "added callback threads to the RADOS client for a journal")
                }
                Err(error) => warn!(%error, image = self.name(), "cannot add callback threads for a journal"),
            }
        });
    }
}
