//! Image mirroring status, as reported by the rbd-mirror daemons of peer sites.

use std::ffi::{CStr, CString, c_char};
use std::ptr;

use lusd_ceph_sys as sys;

use crate::{Image, Pool, Result, error::check, pool_limit::blocking_in};

/// Number of image statuses requested from librbd at a time.
const PAGE: usize = 256;
/// The status description that rbd-mirror reports for an image that is primary at its own site.
const PRIMARY: &str = "local image is primary";
/// The field that rbd-mirror adds to its status description once the copy has a complete mirror snapshot.
const HAS_COPY: &str = "\"local_snapshot_timestamp\"";
/// The field that the description has whenever rbd-mirror is replaying snapshots, but not while it starts or stops.
const IS_REPLAYING: &str = "\"remote_snapshot_timestamp\"";

const NO_STATUS: sys::rbd_mirror_image_global_status_t = sys::rbd_mirror_image_global_status_t {
    name: ptr::null_mut(),
    info: sys::rbd_mirror_image_info_t { global_id: ptr::null_mut(), state: 0, primary: false },
    site_statuses_count: 0,
    site_statuses: ptr::null_mut(),
};

impl Image {
    /// Takes a mirror snapshot, which makes the peers copy the image's current state.
    ///
    /// # Errors
    /// EINVAL unless the image is the primary of snapshot-based mirroring.
    pub async fn create_mirror_snapshot(&self) -> Result<()> {
        self.call("rbd_mirror_image_create_snapshot", |inner| {
            let mut id = 0;
            // SAFETY: the handle is live and `id` is a valid out pointer.
            let rc = unsafe { sys::rbd_mirror_image_create_snapshot(inner.raw(), &mut id) };
            check("rbd_mirror_image_create_snapshot", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Whether the last reports of `peers` other sites show a complete copy, of any age, and no running site lacks one.
    pub async fn has_complete_copies(&self, peers: usize) -> Result<bool> {
        let sites = self.peer_reports().await?;
        Ok(sites.iter().filter(|(report, _)| report.contains(HAS_COPY)).count() >= peers
            && sites.iter().all(|(report, is_up)| report.contains(HAS_COPY) || !is_up))
    }

    /// Whether a running site reports that it is making its first copy, or a resync, with snapshot-based mirroring.
    pub async fn is_in_full_copy(&self) -> Result<bool> {
        let sites = self.peer_reports().await?;
        Ok(sites
            .iter()
            .any(|(report, is_up)| *is_up && report.contains(IS_REPLAYING) && !report.contains(HAS_COPY)))
    }

    /// The last status description of each other site, and whether its rbd-mirror is running.
    async fn peer_reports(&self) -> Result<Vec<(String, bool)>> {
        self.call("rbd_mirror_image_get_global_status", |inner| {
            let mut status = NO_STATUS;
            // SAFETY: the handle is live, and the size passed is that of `status`.
            let rc = unsafe {
                sys::rbd_mirror_image_get_global_status(inner.raw(), &mut status, size_of_val(&status))
            };
            check("rbd_mirror_image_get_global_status", inner.name(), rc)?;
            let sites = Vec::from_iter(remote_sites(&status).map(|site| (text(site.description), site.up)));
            // SAFETY: librbd filled `status`, and it is freed once.
            unsafe { sys::rbd_mirror_image_global_status_cleanup(&mut status) };
            Ok(sites)
        })
        .await
    }
}

impl Pool {
    /// Returns the ids of the images that a running rbd-mirror daemon at another site reports as primary there. Cheap
    /// if the pool is not mirrored.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn images_primary_elsewhere(&self) -> Result<Vec<String>> {
        let (inner, pool) = (self.inner.clone(), self.name().to_owned());
        blocking_in(inner.id(), "rbd_mirror_image_global_status_list", move || {
            let mut mode = sys::RBD_MIRROR_MODE_DISABLED;
            // SAFETY: the ioctx is live and `mode` is a valid out pointer.
            check("rbd_mirror_mode_get", &pool, unsafe { sys::rbd_mirror_mode_get(inner.raw(), &mut mode) })?;
            let (mut found, mut last) =
                (Vec::new(), (mode != sys::RBD_MIRROR_MODE_DISABLED).then(CString::default));
            while let Some(before) = last {
                last = page(inner.raw(), &pool, &before, &mut found)?;
            }
            Ok(found)
        })
        .await
    }
}

/// Scans one page of image statuses after the id `last`, and adds the images that are primary at another site to
/// `found`. Returns the id to continue from, or `None` after the last page.
fn page(io: sys::rados_ioctx_t, pool: &str, last: &CStr, found: &mut Vec<String>) -> Result<Option<CString>> {
    let mut ids = [ptr::null_mut::<c_char>(); PAGE];
    let (mut images, mut count) = (vec![NO_STATUS; PAGE], PAGE);
    // SAFETY: the ioctx is live, the id is NUL-terminated, and both arrays hold `PAGE` entries.
    let rc = unsafe {
        sys::rbd_mirror_image_global_status_list(
            io,
            last.as_ptr(),
            PAGE,
            ids.as_mut_ptr(),
            images.as_mut_ptr(),
            &mut count,
        )
    };
    check("rbd_mirror_image_global_status_list", pool, rc)?;
    let count = count.min(PAGE);
    for (id, image) in ids.iter().zip(&images).take(count) {
        if remote_sites(image).any(|site| site.up && text(site.description) == PRIMARY) {
            found.push(text(*id));
        }
    }
    let next = (count == PAGE).then(|| CString::new(text(ids[PAGE - 1])).unwrap_or_default());
    // SAFETY: librbd filled these entries, and they are freed once.
    unsafe { sys::rbd_mirror_image_global_status_list_cleanup(ids.as_mut_ptr(), images.as_mut_ptr(), count) };
    Ok(next)
}

/// The other sites' reports in a status that librbd has filled, and that has not been cleaned up.
fn remote_sites(
    status: &sys::rbd_mirror_image_global_status_t,
) -> impl Iterator<Item = &sys::rbd_mirror_image_site_status_t> {
    let sites = match status.site_statuses_count {
        0 => &[],
        // SAFETY: librbd allocated this many site statuses, which are valid until the cleanup.
        sites => unsafe { std::slice::from_raw_parts(status.site_statuses, sites as usize) },
    };
    // The local site has an empty mirror UUID.
    sites.iter().filter(|site| !text(site.mirror_uuid).is_empty())
}

fn text(raw: *const c_char) -> String {
    if raw.is_null() {
        return String::new();
    }
    // SAFETY: a NUL-terminated string from librbd, valid until its list is cleaned up.
    unsafe { CStr::from_ptr(raw) }.to_string_lossy().into_owned()
}
