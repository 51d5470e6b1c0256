//! RBD snapshots and clones.

use std::{
    ffi::{CStr, c_char, c_int},
    ptr,
};

use lusd_ceph_sys as sys;

use crate::{
    CreateOptions, Image, Pool, Result,
    error::{check, name_cstring},
    rados::pool_limit::blocking_in,
    rbd::admin::{RawOptions, on_progress},
    rbd::image::Inner,
};

/// Maximum number of snapshots or clones listed per image.
const LISTED_MAX: usize = 1 << 16;
/// Clone format 2 does not need a protected snapshot. Ceph 13.2 and later support it.
pub(crate) const CLONE_FORMAT: u64 = 2;

/// A user snapshot of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSnapshot {
    /// The snapshot's name.
    pub name: String,
    /// The image's size in bytes when the snapshot was taken.
    pub size: u64,
    /// Creation time in microseconds since the Unix epoch.
    pub created_us: u64,
    /// Whether the snapshot is protected from removal (`rbd snap protect`).
    pub protected: bool,
}

/// An image that is the clone or the parent of another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkedImage {
    /// The name of the image's pool.
    pub pool: String,
    /// The namespace in the pool; empty for the default one.
    pub namespace: String,
    /// The image's name.
    pub name: String,
    /// The image's internal id.
    pub id: String,
    /// Whether the image is in the trash.
    pub trashed: bool,
}

impl Image {
    /// Lists the image's user snapshots, oldest first. Group, mirror and trashed snapshots are left out.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn snapshots(&self) -> Result<Vec<ImageSnapshot>> {
        self.call("rbd_snap_list", snapshots).await
    }

    /// Creates a snapshot. If another client holds the exclusive lock, that client creates it, so the snapshot includes
    /// all of its completed writes.
    ///
    /// # Errors
    /// EEXIST; EROFS if the lock owner rejects the request.
    pub async fn create_snapshot(&self, name: &str) -> Result<()> {
        let c_name = name_cstring("snapshot name", name)?;
        self.call("rbd_snap_create", move |inner| {
            // SAFETY: the handle is live and the name is NUL-terminated.
            let rc = unsafe { sys::rbd_snap_create(inner.raw(), c_name.as_ptr()) };
            check("rbd_snap_create", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Removes a snapshot. **This also succeeds for an unprotected snapshot that has clones**: librbd keeps it in the
    /// trash until the last clone is flattened. For an image that may be mirrored, use
    /// `lusd_safeguards::remove_unless_mirror_needs`.
    ///
    /// # Errors
    /// ENOENT; EBUSY if the snapshot is protected; EROFS if the lock owner rejects the request.
    pub async fn remove_snapshot(&self, name: &str) -> Result<()> {
        let c_name = name_cstring("snapshot name", name)?;
        self.require_room_in_journal().await?;
        self.call("rbd_snap_remove", move |inner| {
            // SAFETY: the handle is live and the name is NUL-terminated.
            let rc = unsafe { sys::rbd_snap_remove(inner.raw(), c_name.as_ptr()) };
            check("rbd_snap_remove", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Protects a snapshot from removal, or ends its protection. Succeeds if the snapshot is already in that state.
    ///
    /// # Errors
    /// ENOENT; ENOSYS without the feature layering; EBUSY if a clone of format 1 needs the protection.
    pub async fn protect_snapshot(&self, name: &str, protected: bool) -> Result<()> {
        let c_name = name_cstring("snapshot name", name)?;
        let op = if protected { "rbd_snap_protect" } else { "rbd_snap_unprotect" };
        self.call(op, move |inner| {
            // SAFETY: the handle is live and the name is NUL-terminated.
            let (rc, already) = unsafe {
                match protected {
                    true => (sys::rbd_snap_protect(inner.raw(), c_name.as_ptr()), -libc::EBUSY),
                    false => (sys::rbd_snap_unprotect(inner.raw(), c_name.as_ptr()), -libc::EINVAL),
                }
            };
            if rc == already { Ok(()) } else { check(op, inner.name(), rc).map(drop) }
        })
        .await
    }

    /// Removes a [half-removed](crate::SnapshotEntry::is_half_removed) snapshot or a mirror snapshot, if it still exists.
    pub async fn finish_snapshot_removal(&self, id: u64) -> Result<()> {
        self.call("rbd_snap_remove_by_id", move |inner| {
            // SAFETY: the handle is live.
            let rc = unsafe { sys::rbd_snap_remove_by_id(inner.raw(), id) };
            if rc == -libc::ENOENT {
                Ok(())
            } else {
                check("rbd_snap_remove_by_id", inner.name(), rc).map(drop)
            }
        })
        .await
    }

    /// Rolls the image's data and size back to a snapshot. `progress` is called periodically with (done, total) and
    /// must not block.
    ///
    /// # Errors
    /// ENOENT; EROFS while another client holds the lock; ENOSPC once the data pool is full.
    pub async fn roll_back(
        &self,
        snapshot: &str,
        mut progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let c_name = name_cstring("snapshot name", snapshot)?;
        self.require_room_in_journal().await?;
        let space = self.require_room().await?;
        // librbd reports no progress while it shrinks an image that has grown since the snapshot.
        self.call_with_probes("rbd_snap_rollback_with_progress", move |inner| {
            let mut report = |done, total| {
                progress(done, total);
                if space.is_full() { -libc::ENOSPC } else { 0 }
            };
            let (callback, arg) = crate::rbd::admin::on_progress_or_stop(&mut report);
            // SAFETY: the handle is live and the name is NUL-terminated. `arg` has the type that the callback expects
            // and outlives the call.
            let rc =
                unsafe { sys::rbd_snap_rollback_with_progress(inner.raw(), c_name.as_ptr(), callback, arg) };
            check("rbd_snap_rollback_with_progress", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Adds all existing objects to the object map, if the image has one. Needed after an interrupted
    /// [rollback](Self::roll_back), which leaves the snapshot's object map in place: objects created since the snapshot
    /// are then invisible to the owner of the exclusive lock, and the next rollback would skip them.
    ///
    /// # Errors
    /// EROFS while another client has the lock.
    pub async fn rebuild_object_map(&self, progress: impl FnMut(u64, u64) + Send + 'static) -> Result<()> {
        if !self.features().await?.contains(crate::Features::OBJECT_MAP) {
            return Ok(());
        }
        self.call("rbd_rebuild_object_map", move |inner| {
            let mut progress = progress;
            let (callback, arg) = on_progress(&mut progress);
            // SAFETY: live handle; `arg` has the type that the callback expects, and outlives the call.
            let rc = unsafe { sys::rbd_rebuild_object_map(inner.raw(), callback, arg) };
            check("rbd_rebuild_object_map", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Returns the parent image and the name of the parent snapshot, or `None` if this image has no parent.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn parent(&self) -> Result<Option<(LinkedImage, String)>> {
        self.call("rbd_get_parent", parent).await
    }
}

impl Pool {
    /// Clones a snapshot of image `parent` in this pool to a new image `name` in pool `into`, with the parent's
    /// features and metadata. `options` override the parent's layout. The parent's data pool is not inherited.
    ///
    /// # Errors
    /// EEXIST; ENOENT; EINVAL if the parent lacks the feature layering.
    pub async fn clone_image(
        &self,
        parent: &str,
        snapshot: &str,
        into: &Pool,
        name: &str,
        options: Option<CreateOptions>,
    ) -> Result<()> {
        let options = options.unwrap_or_default();
        let (from, to) = (self.inner.clone(), into.inner.clone());
        let c_parent = name_cstring("image name", parent)?;
        let c_snapshot = name_cstring("snapshot name", snapshot)?;
        let c_name = name_cstring("image name", name)?;
        blocking_in(into.id(), "rbd_clone3", move || {
            let options = RawOptions::new(&options)?;
            options.set(sys::RBD_IMAGE_OPTION_CLONE_FORMAT, CLONE_FORMAT)?;
            // SAFETY: both ioctxs and the options are live, and the names are NUL-terminated.
            let rc = unsafe {
                sys::rbd_clone3(
                    from.raw(),
                    c_parent.as_ptr(),
                    c_snapshot.as_ptr(),
                    to.raw(),
                    c_name.as_ptr(),
                    options.0,
                )
            };
            check("rbd_clone3", &c_name.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Lists the clones of one snapshot of an image, or of all its snapshots. Searches all pools.
    ///
    /// # Errors
    /// ENOENT for a missing image or snapshot; any other error from librbd.
    pub async fn clones(&self, image_id: &str, snapshot: Option<&str>) -> Result<Vec<LinkedImage>> {
        let inner = self.inner.clone();
        let c_id = name_cstring("image id", image_id)?;
        let c_snapshot = snapshot.map(|name| name_cstring("snapshot name", name)).transpose()?;
        blocking_in(self.id(), "rbd_list_children3", move || {
            let (mut raw, name) = (ptr::null_mut(), c_id.to_string_lossy());
            let snapshot = c_snapshot.as_ref().map_or(ptr::null(), |name| name.as_ptr());
            // SAFETY: the ioctx is live, the names are NUL-terminated, and `raw` is a valid out pointer.
            let rc = unsafe { sys::rbd_open_by_id_read_only(inner.raw(), c_id.as_ptr(), &mut raw, snapshot) };
            check("rbd_open_by_id_read_only", &name, rc)?;
            let clones = clones(raw, &name);
            // SAFETY: opened above, closed once.
            unsafe { sys::rbd_close(raw) };
            clones
        })
        .await
    }
}

fn snapshots(inner: &Inner) -> Result<Vec<ImageSnapshot>> {
    let mut capacity = 64;
    loop {
        let mut infos = vec![sys::rbd_snap_info_t { id: 0, size: 0, name: ptr::null() }; capacity];
        let mut count = c_int::try_from(capacity).unwrap_or(c_int::MAX);
        // SAFETY: the handle is live and `infos` holds `count` entries.
        let rc = unsafe { sys::rbd_snap_list(inner.raw(), infos.as_mut_ptr(), &mut count) };
        if rc == -libc::ERANGE && capacity < LISTED_MAX {
            capacity = usize::try_from(count).unwrap_or(0).clamp(capacity * 2, LISTED_MAX);
            continue;
        }
        check("rbd_snap_list", inner.name(), rc)?;
        let filled = infos.iter().take_while(|info| !info.name.is_null());
        let listed = filled.filter_map(|info| snapshot(inner, info).transpose()).collect();
        // SAFETY: librbd filled the entries up to the terminating one without a name, and they are freed once.
        unsafe { sys::rbd_snap_list_end(infos.as_mut_ptr()) };
        return listed;
    }
}

/// Reads the details of a snapshot. Returns `None` unless it is a user snapshot.
fn snapshot(inner: &Inner, info: &sys::rbd_snap_info_t) -> Result<Option<ImageSnapshot>> {
    let (mut kind, mut protected) = (0, 0);
    let mut created = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the handle is live and `kind` is a valid out pointer.
    let rc = unsafe { sys::rbd_snap_get_namespace_type(inner.raw(), info.id, &mut kind) };
    check("rbd_snap_get_namespace_type", inner.name(), rc)?;
    if kind != sys::RBD_SNAP_NAMESPACE_TYPE_USER {
        return Ok(None);
    }
    // SAFETY: the handle is live, the name is NUL-terminated, and the out pointers are valid.
    unsafe {
        let rc = sys::rbd_snap_get_timestamp(inner.raw(), info.id, &mut created);
        check("rbd_snap_get_timestamp", inner.name(), rc)?;
        let rc = sys::rbd_snap_is_protected(inner.raw(), info.name, &mut protected);
        check("rbd_snap_is_protected", inner.name(), rc)?;
    }
    let whole = |number| u64::try_from(number).unwrap_or(0);
    Ok(Some(ImageSnapshot {
        name: owned(info.name),
        size: info.size,
        created_us: whole(created.tv_sec).saturating_mul(1_000_000) + whole(created.tv_nsec) / 1000,
        protected: protected != 0,
    }))
}

const NO_IMAGE: sys::rbd_linked_image_spec_t = sys::rbd_linked_image_spec_t {
    pool_id: -1,
    pool_name: ptr::null_mut(),
    pool_namespace: ptr::null_mut(),
    image_id: ptr::null_mut(),
    image_name: ptr::null_mut(),
    trash: false,
};

fn clones(image: sys::rbd_image_t, name: &str) -> Result<Vec<LinkedImage>> {
    let mut capacity = 64;
    loop {
        let mut images = vec![NO_IMAGE; capacity];
        let mut count = capacity;
        // SAFETY: the handle is live and `images` holds `count` entries.
        let rc = unsafe { sys::rbd_list_children3(image, images.as_mut_ptr(), &mut count) };
        if rc == -libc::ERANGE && capacity < LISTED_MAX {
            capacity = count.clamp(capacity * 2, LISTED_MAX);
            continue;
        }
        check("rbd_list_children3", name, rc)?;
        let filled = count.min(capacity);
        // A clone in a deleted pool has no pool name. librbd detaches it when it removes the snapshot.
        let listed = images[..filled].iter().map(linked).filter(|clone| !clone.pool.is_empty()).collect();
        // SAFETY: librbd filled these entries, and they are freed once.
        unsafe { sys::rbd_linked_image_spec_list_cleanup(images.as_mut_ptr(), filled) };
        return Ok(listed);
    }
}

fn parent(inner: &Inner) -> Result<Option<(LinkedImage, String)>> {
    let mut image = NO_IMAGE;
    let mut snapshot = sys::rbd_snap_spec_t { id: 0, namespace_type: 0, name: ptr::null_mut() };
    // SAFETY: the handle is live and both out pointers are valid.
    let rc = unsafe { sys::rbd_get_parent(inner.raw(), &mut image, &mut snapshot) };
    if rc == -libc::ENOENT {
        return Ok(None);
    }
    check("rbd_get_parent", inner.name(), rc)?;
    let found = (linked(&image), owned(snapshot.name));
    // SAFETY: librbd filled both structs, and they are freed once.
    unsafe {
        sys::rbd_linked_image_spec_list_cleanup(&mut image, 1);
        sys::rbd_snap_spec_cleanup(&mut snapshot);
    }
    Ok(Some(found))
}

fn linked(image: &sys::rbd_linked_image_spec_t) -> LinkedImage {
    LinkedImage {
        pool: owned(image.pool_name),
        namespace: owned(image.pool_namespace),
        name: owned(image.image_name),
        id: owned(image.image_id),
        trashed: image.trash,
    }
}

/// Copies a librbd string that has not been cleaned up yet. Null becomes an empty string.
fn owned(raw: *const c_char) -> String {
    if raw.is_null() {
        return String::new();
    }
    // SAFETY: callers pass a NUL-terminated string from librbd that is still valid.
    unsafe { CStr::from_ptr(raw) }.to_string_lossy().into_owned()
}
