//! Creating, removing and listing the images of a pool; image features and mirroring state.

use std::{
    ffi::{CStr, CString, c_int, c_void},
    fmt, ptr,
};

use lusd_ceph_sys as sys;

use crate::{
    Errno, Error, Pool, ReadOp, Result, WriteOp,
    error::{check, name_cstring},
    rados::pool_limit::blocking_in,
};

/// The object in each pool and namespace in which librbd records an image before removing it.
const TRASH_OBJECT: &str = "rbd_trash";
/// Maximum number of images listed per pool.
const IMAGES_MAX: usize = 1 << 20;

/// The RBD feature bits of an image.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Features(pub u64);

#[allow(missing_docs)]
impl Features {
    pub const LAYERING: Features = Features(sys::RBD_FEATURE_LAYERING);
    pub const STRIPINGV2: Features = Features(sys::RBD_FEATURE_STRIPINGV2);
    pub const EXCLUSIVE_LOCK: Features = Features(sys::RBD_FEATURE_EXCLUSIVE_LOCK);
    pub const OBJECT_MAP: Features = Features(sys::RBD_FEATURE_OBJECT_MAP);
    pub const FAST_DIFF: Features = Features(sys::RBD_FEATURE_FAST_DIFF);
    pub const DEEP_FLATTEN: Features = Features(sys::RBD_FEATURE_DEEP_FLATTEN);
    pub const JOURNALING: Features = Features(sys::RBD_FEATURE_JOURNALING);
    pub const DATA_POOL: Features = Features(sys::RBD_FEATURE_DATA_POOL);
    pub const OPERATIONS: Features = Features(sys::RBD_FEATURE_OPERATIONS);
    pub const MIGRATING: Features = Features(sys::RBD_FEATURE_MIGRATING);
    pub const NON_PRIMARY: Features = Features(sys::RBD_FEATURE_NON_PRIMARY);
    pub const DIRTY_CACHE: Features = Features(sys::RBD_FEATURE_DIRTY_CACHE);
}

const NAMES: [(Features, &str); 12] = [
    (Features::LAYERING, "layering"),
    (Features::STRIPINGV2, "striping"),
    (Features::EXCLUSIVE_LOCK, "exclusive-lock"),
    (Features::OBJECT_MAP, "object-map"),
    (Features::FAST_DIFF, "fast-diff"),
    (Features::DEEP_FLATTEN, "deep-flatten"),
    (Features::JOURNALING, "journaling"),
    (Features::DATA_POOL, "data-pool"),
    (Features::OPERATIONS, "operations"),
    (Features::MIGRATING, "migrating"),
    (Features::NON_PRIMARY, "non-primary"),
    (Features::DIRTY_CACHE, "dirty-cache"),
];

impl Features {
    /// Returns true if all features in `other` are set.
    pub const fn contains(self, other: Features) -> bool {
        self.0 & other.0 == other.0
    }

    /// The feature names as `rbd info` shows them. Unknown bits are skipped.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES.into_iter().filter(move |(feature, _)| self.contains(*feature)).map(|(_, name)| name)
    }
}

impl std::ops::BitOr for Features {
    type Output = Features;

    fn bitor(self, other: Features) -> Features {
        Features(self.0 | other.0)
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, name) in self.names().enumerate() {
            if i > 0 {
                f.write_str(", ")?;
            }
            f.write_str(name)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Features({self}; {:#x})", self.0)
    }
}

/// The RBD mirroring state of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorState {
    /// Not mirrored.
    Disabled,
    /// Mirroring is being disabled.
    Disabling,
    /// Mirrored, and this copy is the writable primary.
    Primary,
    /// Mirrored, and this copy is a read-only replica that must not be exported.
    NonPrimary,
}

/// Options for creating an image. `None` selects the cluster's default (`rbd_default_*`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateOptions {
    /// Object size in bytes: a power of two from 4 KiB to 32 MiB.
    pub object_size: Option<u64>,
    /// The features to enable.
    pub features: Option<Features>,
    /// Stripe unit in bytes. Set it together with `stripe_count`.
    pub stripe_unit: Option<u64>,
    /// Number of objects in a stripe. Set it together with `stripe_unit`.
    pub stripe_count: Option<u64>,
    /// A separate pool for the data objects, for example an erasure-coded one.
    pub data_pool: Option<String>,
}

/// The name and id of an image in a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSpec {
    /// The image name.
    pub name: String,
    /// The image's internal id.
    pub id: String,
}

pub(crate) struct RawOptions(pub(crate) sys::rbd_image_options_t);

impl Drop for RawOptions {
    fn drop(&mut self) {
        // SAFETY: created once, destroyed once.
        unsafe { sys::rbd_image_options_destroy(self.0) }
    }
}

impl RawOptions {
    pub(crate) fn new(options: &CreateOptions) -> Result<RawOptions> {
        let mut raw = ptr::null_mut();
        // SAFETY: `raw` is a valid out pointer.
        unsafe { sys::rbd_image_options_create(&mut raw) };
        let raw = RawOptions(raw);
        let order = match options.object_size {
            Some(size) if size.is_power_of_two() => Some(u64::from(size.trailing_zeros())),
            Some(_) => return Err(Error::InvalidArgument { what: "object size" }),
            None => None,
        };
        let numbers = [
            (sys::RBD_IMAGE_OPTION_ORDER, order),
            (sys::RBD_IMAGE_OPTION_FEATURES, options.features.map(|f| f.0)),
            (sys::RBD_IMAGE_OPTION_STRIPE_UNIT, options.stripe_unit),
            (sys::RBD_IMAGE_OPTION_STRIPE_COUNT, options.stripe_count),
        ];
        for (name, value) in numbers {
            if let Some(value) = value {
                raw.set(name, value)?;
            }
        }
        if let Some(pool) = &options.data_pool {
            let c_pool = name_cstring("data pool", pool)?;
            // SAFETY: the options are live and the name is NUL-terminated.
            let rc = unsafe {
                sys::rbd_image_options_set_string(raw.0, sys::RBD_IMAGE_OPTION_DATA_POOL, c_pool.as_ptr())
            };
            check("rbd_image_options_set_string", pool, rc)?;
        }
        Ok(raw)
    }

    pub(crate) fn set(&self, name: c_int, value: u64) -> Result<()> {
        // SAFETY: live options.
        let rc = unsafe { sys::rbd_image_options_set_uint64(self.0, name, value) };
        check("rbd_image_options_set_uint64", "", rc).map(drop)
    }
}

impl Pool {
    /// Creates an image of `size` bytes.
    ///
    /// # Errors
    /// EEXIST; EINVAL for invalid or conflicting options; ENOENT for a missing data pool.
    pub async fn create_image(&self, name: &str, size: u64, options: CreateOptions) -> Result<()> {
        let inner = self.inner.clone();
        let c_name = name_cstring("image name", name)?;
        // Create the trash object now, so that the image can still be removed when the pool is full.
        self.write(TRASH_OBJECT, WriteOp::new().create(false)).await?;
        blocking_in(inner.id(), "rbd_create4", move || {
            let raw = RawOptions::new(&options)?;
            // SAFETY: the ioctx and options are live, and the name is NUL-terminated.
            let rc = unsafe { sys::rbd_create4(inner.raw(), c_name.as_ptr(), size, raw.0) };
            check("rbd_create4", &c_name.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Creates the `rbd_trash` object in the background, on a best-effort basis. librbd needs that object to remove an
    /// image, and cannot create it once the pool is full.
    pub(crate) fn ensure_trash_object(&self) {
        let pool = self.clone();
        tokio::spawn(async move {
            // Stat first: a failover opens many images at once, and a write costs the OSDs as much as many reads.
            if pool.read(TRASH_OBJECT, ReadOp::new().stat()).await.is_err()
                && let Err(error) = pool.write(TRASH_OBJECT, WriteOp::new().create(false)).await
            {
                tracing::debug!(%error, pool = pool.name(), "cannot create the rbd_trash object");
            }
        });
    }

    /// Removes an image and its data. `progress` is called periodically with (done, total) and must not block.
    ///
    /// # Errors
    /// ENOENT; EBUSY while a client has the image open for writing; ENOTEMPTY if it has snapshots; ENOSPC if the pool
    /// is full and has no `rbd_trash` object (no image was ever removed from it or opened for writing).
    pub async fn remove_image(
        &self,
        name: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let inner = self.inner.clone();
        let c_name = name_cstring("image name", name)?;
        let op = "rbd_remove_with_progress";
        let removed = blocking_in(inner.id(), op, move || remove(&inner, &c_name, progress)).await;
        if removed.as_ref().is_err_and(Error::is_not_found)
            && self.read(&format!("rbd_id.{name}"), ReadOp::new().stat()).await.is_ok()
        {
            // The image exists, so ENOENT refers to the trash object, which librbd could not create in the full pool.
            return Err(Error::Os { op, object: name.to_owned(), errno: Errno::ENOSPC });
        }
        removed
    }

    /// Lists the images in this pool and namespace, sorted by name.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn list_images(&self) -> Result<Vec<ImageSpec>> {
        let inner = self.inner.clone();
        let pool = self.name().to_owned();
        blocking_in(inner.id(), "rbd_list2", move || list(inner.raw(), &pool)).await
    }
}

/// Wraps `progress` as a librbd progress callback and its argument. Both are valid as long as `progress` is.
pub(crate) fn on_progress<F: FnMut(u64, u64)>(progress: &mut F) -> (sys::librbd_progress_fn_t, *mut c_void) {
    extern "C" fn call<F: FnMut(u64, u64)>(offset: u64, total: u64, arg: *mut c_void) -> c_int {
        crate::rados::pending::note_progress();
        // SAFETY: `arg` points to the `progress` closure. librbd calls it from one thread at a time, and never after
        // the operation has returned.
        unsafe { (*arg.cast::<F>())(offset, total) };
        0
    }
    (Some(call::<F>), (&raw mut *progress).cast())
}

/// Like [`on_progress`], but `progress` ends the operation by returning a negated errno.
pub(crate) fn on_progress_or_stop<F: FnMut(u64, u64) -> c_int>(
    progress: &mut F,
) -> (sys::librbd_progress_fn_t, *mut c_void) {
    extern "C" fn call<F: FnMut(u64, u64) -> c_int>(offset: u64, total: u64, arg: *mut c_void) -> c_int {
        crate::rados::pending::note_progress();
        // SAFETY: as in `on_progress`.
        unsafe { (*arg.cast::<F>())(offset, total) }
    }
    (Some(call::<F>), (&raw mut *progress).cast())
}

fn remove<F: FnMut(u64, u64)>(
    pool: &crate::rados::pool::Inner,
    name: &CString,
    mut progress: F,
) -> Result<()> {
    let (callback, arg) = on_progress(&mut progress);
    // SAFETY: the ioctx is live and the name is NUL-terminated. `arg` has the type that the callback expects and
    // outlives the call.
    let rc = unsafe { sys::rbd_remove_with_progress(pool.raw(), name.as_ptr(), callback, arg) };
    check("rbd_remove_with_progress", &name.to_string_lossy(), rc).map(drop)
}

fn list(io: sys::rados_ioctx_t, pool: &str) -> Result<Vec<ImageSpec>> {
    let mut capacity = 64;
    loop {
        let mut specs = vec![sys::rbd_image_spec_t { id: ptr::null_mut(), name: ptr::null_mut() }; capacity];
        let mut count = capacity;
        // SAFETY: the ioctx is live and `specs` holds `count` entries.
        let rc = unsafe { sys::rbd_list2(io, specs.as_mut_ptr(), &mut count) };
        if rc == -libc::ERANGE && capacity < IMAGES_MAX {
            capacity = count.clamp(capacity * 2, IMAGES_MAX);
            continue;
        }
        check("rbd_list2", pool, rc)?;
        let filled = count.min(capacity);
        let text = |raw: *const std::ffi::c_char| {
            if raw.is_null() {
                return String::new();
            }
            // SAFETY: a NUL-terminated string from librbd, valid until the cleanup below.
            unsafe { CStr::from_ptr(raw) }.to_string_lossy().into_owned()
        };
        let images =
            specs[..filled].iter().map(|s| ImageSpec { name: text(s.name), id: text(s.id) }).collect();
        // SAFETY: librbd filled these entries, and they are freed once.
        unsafe { sys::rbd_image_spec_list_cleanup(specs.as_mut_ptr(), filled) };
        return Ok(images);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rbd_image_features_are_displayed_by_name() {
        let features = Features::LAYERING | Features::EXCLUSIVE_LOCK;
        assert!(features.contains(Features::EXCLUSIVE_LOCK) && !features.contains(Features::JOURNALING));
        assert_eq!(features.to_string(), "layering, exclusive-lock");
        assert_eq!(format!("{features:?}"), "Features(layering, exclusive-lock; 0x5)");
        assert_eq!(Features(0).to_string(), "");
    }
}
