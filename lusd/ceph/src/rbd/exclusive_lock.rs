//! The exclusive lock of an open image.

use std::ffi::{CStr, c_char};
use std::ptr;

use lusd_ceph_sys as sys;

use super::image::Inner;
use crate::error::check;
use crate::{Image, Result};

/// Maximum number of lock owners to list. The exclusive lock has at most one.
const LOCK_OWNERS_MAX: usize = 16;

impl Image {
    /// Acquires the exclusive lock. A holder that acquired it explicitly keeps it, and the call fails with
    /// [`EROFS`](crate::Errno::EROFS). An *idle* holder that lets librbd manage the lock is asked to release it. librbd
    /// waits 30 s for a dead holder and then fences it, unless the client is
    /// [set not to](crate::ClusterOptions::without_eviction). To avoid the wait, fence the holder and [break the
    /// lock](crate::Pool::break_lock) first.
    ///
    /// From then on, a snapshot by any client first waits for the writes that this handle has submitted, if the handle
    /// comes from [`open_with_pool_options`](Self::open_with_pool_options).
    ///
    /// # Errors
    /// EROFS if another client holds the lock, EINVAL for a dead holder that is not to be fenced, EACCES without the caps
    /// to blocklist, ESHUTDOWN if this client is fenced.
    pub async fn lock_acquire(&self) -> Result<()> {
        if let Some(watch) = self.inner.header_watch.get() {
            // librbd runs other clients' requests even before the call returns.
            watch.note_lock_request();
        }
        self.call("rbd_lock_acquire", |inner| {
            // SAFETY: live handle.
            let rc = unsafe { sys::rbd_lock_acquire(inner.raw(), sys::RBD_LOCK_MODE_EXCLUSIVE) };
            check("rbd_lock_acquire", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Releases the exclusive lock after in-flight writes have completed.
    ///
    /// # Errors
    /// EINVAL if it is not held.
    pub async fn lock_release(&self) -> Result<()> {
        self.call("rbd_lock_release", |inner| {
            // SAFETY: live handle.
            let rc = unsafe { sys::rbd_lock_release(inner.raw()) };
            check("rbd_lock_release", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Checks with the cluster whether this handle holds the exclusive lock. Takes about half a millisecond.
    ///
    /// # Errors
    /// ESHUTDOWN if this client is fenced. On any result other than `Ok(true)` the caller must stop serving I/O.
    pub async fn is_lock_owner(&self) -> Result<bool> {
        self.call("rbd_is_exclusive_lock_owner", |inner| {
            let mut owner = 0;
            // SAFETY: the handle and the output pointer are valid.
            let rc = unsafe { sys::rbd_is_exclusive_lock_owner(inner.raw(), &mut owner) };
            check("rbd_is_exclusive_lock_owner", inner.name(), rc).map(|_| owner != 0)
        })
        .await
    }

    /// Returns the client addresses of the exclusive lock's owners as librbd formats them; empty if the lock is free.
    /// [`Pool::list_lockers`](crate::Pool::list_lockers) on the header object gives more detail.
    ///
    /// # Errors
    /// Any librbd error.
    pub async fn lock_owners(&self) -> Result<Vec<String>> {
        self.call("rbd_lock_get_owners", lock_owners).await
    }
}

fn lock_owners(inner: &Inner) -> Result<Vec<String>> {
    let mut mode = 0;
    let mut owners: [*mut c_char; LOCK_OWNERS_MAX] = [ptr::null_mut(); LOCK_OWNERS_MAX];
    let mut count = LOCK_OWNERS_MAX;
    // SAFETY: the handle is valid and `owners` holds `count` pointers.
    let rc = unsafe { sys::rbd_lock_get_owners(inner.raw(), &mut mode, owners.as_mut_ptr(), &mut count) };
    if rc == -libc::ENOENT {
        return Ok(Vec::new());
    }
    check("rbd_lock_get_owners", inner.name(), rc)?;
    let count = count.min(LOCK_OWNERS_MAX);
    let names = owners[..count]
        .iter()
        .filter(|owner| !owner.is_null())
        // SAFETY: terminated strings from librbd, alive until cleaned up.
        .map(|&owner| unsafe { CStr::from_ptr(owner) }.to_string_lossy().into_owned())
        .collect();
    // SAFETY: `owners` was filled by librbd and is freed once.
    unsafe { sys::rbd_lock_get_owners_cleanup(owners.as_mut_ptr(), count) };
    Ok(names)
}
