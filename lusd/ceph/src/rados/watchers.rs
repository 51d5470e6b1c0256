//! Lists the watchers of an object.

use std::ffi::c_void;
use std::ptr;

use lusd_ceph_sys as sys;

use crate::error::{check, name_cstring};
use crate::rados::aio::{self, Request};
use crate::rados::cluster::nul_separated;
use crate::rados::dropped::Probing;
use crate::{Errno, Error, Pool, Result};

const OP: &str = "list_watchers";

/// The C++ list that librados fills, and the handle that it uses until then.
struct WatcherList {
    raw: *mut c_void,
    _pool: Pool,
}

// SAFETY: the list is plain memory, used by one thread at a time.
unsafe impl Send for WatcherList {}

impl Drop for WatcherList {
    fn drop(&mut self) {
        // SAFETY: the list came from `lus_watchers_create`, and its request has completed or was never started.
        unsafe { sys::lus_watchers_free(self.raw) }
    }
}

impl WatcherList {
    fn addresses(&self) -> Option<Vec<String>> {
        let (mut text, mut len) = (ptr::null(), 0);
        // SAFETY: the list is live, its request has completed, and both out pointers are valid. After a success `text`
        // points to `len` bytes, which live as long as the list.
        unsafe {
            (sys::lus_watchers_addresses(self.raw, &mut text, &mut len) == 0)
                .then(|| nul_separated(std::slice::from_raw_parts(text.cast::<u8>(), len)).collect())
        }
    }
}

impl Pool {
    /// Lists the addresses of the clients that watch an object, in librados's format. An unresponsive client is listed
    /// until its watch times out; a blocklisted client is removed immediately.
    ///
    /// # Errors
    /// ENOENT for a missing object; any other error from librados.
    pub async fn list_watchers(&self, oid: &str) -> Result<Vec<String>> {
        let done = self.read_until_answered(OP, oid, Probing::Backoff, || self.start_listing(oid)).await?;
        check(OP, oid, done.rc)?;
        done.state
            .addresses()
            .ok_or_else(|| Error::Malformed { object: oid.into(), what: "list of watchers" })
    }

    fn start_listing(&self, oid: &str) -> Result<Request<WatcherList>> {
        let failed = |rc| Error::Os { op: OP, object: oid.into(), errno: Errno::from_raw(rc) };
        let c_oid = name_cstring("object name", oid)?;
        // SAFETY: no preconditions.
        let raw = unsafe { sys::lus_watchers_create() };
        if raw.is_null() {
            return Err(failed(libc::ENOMEM));
        }
        aio::start(self, WatcherList { raw, _pool: self.clone() }, |completion| {
            // SAFETY: the state keeps the ioctx and the list alive until completion. librados copies the name.
            unsafe { sys::lus_aio_list_watchers(self.inner.raw(), c_oid.as_ptr(), completion, raw) }
        })
        .map_err(failed)
    }
}
