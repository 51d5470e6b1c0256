//! Image mirroring status, as reported by the rbd-mirror daemons of peer sites.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::ptr;
use std::time::Duration;

use lusd_ceph_sys as sys;

use crate::{
    ClientAddr, Error, Image, MIRRORING, Pool, ReadOp, Result, error::check, rados::pool_limit::blocking_in,
    rbd::header::Decoder,
};

/// Number of image statuses requested from librbd at a time.
const PAGE: usize = 256;
/// The status description that rbd-mirror reports for an image that is primary at its own site.
const PRIMARY: &str = "local image is primary";
/// A word of the status description for an image that needs a resync.
const SPLIT_BRAIN: &str = "split-brain";
/// The field that the description has while rbd-mirror is replaying a journal.
const IS_REPLAYING_JOURNAL: &str = "entries_behind_primary";
/// The status description that librbd makes up for a site without a report.
const NOT_FOUND: &str = "status not found";
/// The field that rbd-mirror adds to its status description once the copy has a complete mirror snapshot.
const HAS_COPY: &str = "\"local_snapshot_timestamp\"";
/// The field that the description has whenever rbd-mirror is replaying snapshots, but not while it starts or stops.
const IS_REPLAYING: &str = "\"remote_snapshot_timestamp\"";

/// The status description after an error in a transfer.
const COPY_FAILED: &str = "failed to copy remote image";

/// `MIRROR_IMAGE_STATUS_STATE_ERROR`.
const ERROR: sys::rbd_mirror_image_status_state_t = 1;
/// `MIRROR_IMAGE_STATUS_STATE_STOPPED`.
const STOPPED: sys::rbd_mirror_image_status_state_t = 6;
/// The object in which this site's rbd-mirror daemons record who has each image.
const LEADER: &str = "rbd_mirror_leader";
/// The prefix of the peers' keys in [`MIRRORING`].
const PEER_PREFIX: &str = "mirror_peer_";

const NO_STATUS: sys::rbd_mirror_image_global_status_t = sys::rbd_mirror_image_global_status_t {
    name: ptr::null_mut(),
    info: sys::rbd_mirror_image_info_t { global_id: ptr::null_mut(), state: 0, primary: false },
    site_statuses_count: 0,
    site_statuses: ptr::null_mut(),
};

/// The last status description of each other site, and whether its rbd-mirror is running.
#[derive(Clone, Debug, Default)]
pub struct PeerReports {
    sites: Vec<(String, bool)>,
    /// Whether each site has last reported a stop or an error.
    are_idle: bool,
    /// The nonces of the clients that have reported a stop. Only [`Pool::last_peer_reports`] fills this.
    stopped: Vec<u32>,
}

impl PeerReports {
    fn of(status: &sys::rbd_mirror_image_global_status_t) -> Self {
        Self {
            sites: remote_sites(status).map(|site| (text(site.description), site.up)).collect(),
            are_idle: remote_sites(status).next().is_some()
                && remote_sites(status).all(|site| [ERROR, STOPPED].contains(&site.state)),
            stopped: Vec::new(),
        }
    }

    /// Whether there are reports, and each shows that its site has stopped copying the image.
    pub fn show_idle_sites(&self) -> bool {
        self.are_idle
    }

    /// Whether the rbd-mirror with this address has reported a stop without an error, which finishes a transfer.
    pub fn show_orderly_stop(&self, address: &str) -> bool {
        address.parse::<ClientAddr>().is_ok_and(|address| self.stopped.contains(&address.nonce()))
    }

    /// Whether a site has last reported an error in a transfer.
    pub fn show_failed_transfer(&self) -> bool {
        self.sites.iter().any(|(report, _)| report.contains(COPY_FAILED))
    }

    fn running(&self) -> impl Iterator<Item = &str> {
        self.sites.iter().filter(|(_, is_up)| *is_up).map(|(report, _)| report.as_str())
    }

    /// Whether `peers` sites show a complete copy, of any age, and no running site lacks one.
    pub fn show_complete_copies(&self, peers: usize) -> bool {
        self.sites.iter().filter(|(report, _)| report.contains(HAS_COPY)).count() >= peers
            && self.running().all(|report| report.contains(HAS_COPY))
    }

    /// Whether a running site is making its first copy, or a resync, with snapshot-based mirroring.
    pub fn show_full_copy(&self) -> bool {
        self.running().any(|report| report.contains(IS_REPLAYING) && !report.contains(HAS_COPY))
    }

    /// Whether no site has reported anything.
    pub fn are_missing(&self) -> bool {
        self.sites.iter().all(|(report, _)| report.is_empty() || report == NOT_FOUND)
    }

    /// Whether there are reports, and each shows that its site still has an image that it has written itself.
    pub fn show_diverged_sites(&self) -> bool {
        !self.sites.is_empty()
            && self.sites.iter().all(|(report, _)| report == PRIMARY || report.contains(SPLIT_BRAIN))
    }

    /// Whether another site has last reported that it copies snapshots from here.
    pub fn show_following(&self) -> bool {
        self.sites.iter().any(|(report, _)| report.contains(IS_REPLAYING))
    }

    /// Whether other sites have reported on an image with a journal, and none is replaying it or has the primary.
    pub fn show_stopped_journal(&self) -> bool {
        let is_primary = self.sites.iter().any(|(report, _)| report == PRIMARY);
        !self.are_missing() && !is_primary && !self.running().any(|it| it.contains(IS_REPLAYING_JOURNAL))
    }

    /// Whether the image is primary at a running site.
    pub fn show_primary(&self) -> bool {
        self.running().any(|report| report == PRIMARY)
    }
}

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

    /// Enables snapshot-based mirroring under a new global ID, and takes the first mirror snapshot.
    ///
    /// # Errors
    /// EINVAL unless the pool's mirroring has the mode `image`; EBUSY if the lock holder refuses the snapshot.
    pub async fn enable_mirroring(&self) -> Result<()> {
        self.call_with_probes("rbd_mirror_image_enable2", |inner| {
            // SAFETY: the handle is live.
            let rc =
                unsafe { sys::rbd_mirror_image_enable2(inner.raw(), sys::RBD_MIRROR_IMAGE_MODE_SNAPSHOT) };
            check("rbd_mirror_image_enable2", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Disables mirroring, and removes the mirror snapshots. The other sites then delete their copies.
    ///
    /// # Errors
    /// EINVAL for a non-primary image; EBUSY if one of its clones is mirrored.
    pub async fn disable_mirroring(&self) -> Result<()> {
        self.call_with_probes("rbd_mirror_image_disable", |inner| {
            // SAFETY: the handle is live.
            let rc = unsafe { sys::rbd_mirror_image_disable(inner.raw(), false) };
            check("rbd_mirror_image_disable", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Makes the image the primary. With `force`, this waits until no rbd-mirror has the image open, and may roll it back.
    ///
    /// # Errors
    /// EBUSY without `force`, unless the other site's demotion has arrived; EINVAL if the image is the primary.
    pub async fn promote(&self, force: bool) -> Result<()> {
        self.call_with_probes("rbd_mirror_image_promote", move |inner| {
            // SAFETY: the handle is live.
            let rc = unsafe { sys::rbd_mirror_image_promote(inner.raw(), force) };
            check("rbd_mirror_image_promote", inner.name(), rc).map(drop)
        })
        .await
    }

    /// Reads what the other sites have last reported about the image.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn peer_reports(&self) -> Result<PeerReports> {
        self.call("rbd_mirror_image_get_global_status", |inner| {
            let mut status = NO_STATUS;
            // SAFETY: the handle is live, and the size passed is that of `status`.
            let rc = unsafe {
                sys::rbd_mirror_image_get_global_status(inner.raw(), &mut status, size_of_val(&status))
            };
            check("rbd_mirror_image_get_global_status", inner.name(), rc)?;
            let sites = PeerReports::of(&status);
            // SAFETY: librbd filled `status`, and it is freed once.
            unsafe { sys::rbd_mirror_image_global_status_cleanup(&mut status) };
            Ok(sites)
        })
        .await
    }
}

impl Pool {
    /// Returns when an rbd-mirror of another site was last in contact with the pool, as the time since the Unix epoch. Each
    /// one updates that time every 30 s. librbd's C API omits it.
    ///
    /// # Errors
    /// Any RADOS error; EPERM for a user who is confined to a namespace.
    pub async fn peers_last_seen(&self) -> Result<Duration> {
        let pool = self.cluster().pool_by_id(self.id(), None).await?;
        let peers = pool.snapshot(MIRRORING, PEER_PREFIX).await?.omap;
        let seconds: Option<Vec<u32>> = peers.values().map(|raw| last_seen(raw)).collect();
        let seconds = seconds.ok_or(Error::Malformed { object: MIRRORING.to_owned(), what: "peer" })?;
        Ok(Duration::from_secs(seconds.into_iter().max().unwrap_or(0).into()))
    }

    /// Reads the other sites' reports about one image in a single request, and counts each site as running. Unlike
    /// [`Image::peer_reports`], this does not wait for the image while it takes a snapshot.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn last_peer_reports(&self, global_id: &str) -> Result<PeerReports> {
        let read = ReadOp::new().omap_vals("", format!("remote_status_global_{global_id}_"), PAGE as u64);
        let reports = self.read(MIRRORING, read).await?.omap;
        let reports: Option<Vec<_>> = reports.values().map(|raw| site_status(raw)).collect();
        let reports =
            reports.ok_or(Error::Malformed { object: MIRRORING.to_owned(), what: "site status" })?;
        Ok(PeerReports {
            are_idle: !reports.is_empty()
                && reports.iter().all(|(_, state, _)| [ERROR, STOPPED].contains(state)),
            stopped: reports
                .iter()
                .filter(|(_, state, _)| *state == STOPPED)
                .map(|(nonce, ..)| *nonce)
                .collect(),
            sites: reports.into_iter().map(|(.., description)| (description, true)).collect(),
        })
    }

    /// Returns when an image was assigned to the rbd-mirror process of this site that had it last, in microseconds since the
    /// Unix epoch.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn mirror_assigned_us(&self, global_id: &str) -> Result<Option<u64>> {
        let read = ReadOp::new().omap_vals_by_keys([format!("image_map_{global_id}")]);
        let found = match self.read(LEADER, read).await {
            Err(error) if error.is_not_found() => return Ok(None),
            reply => reply?.omap,
        };
        let malformed = || Error::Malformed { object: LEADER.to_owned(), what: "image map" };
        found.values().next().map(|raw| assigned_us(raw).ok_or_else(malformed)).transpose()
    }

    /// Returns the other sites' reports by image ID. Cheap if the pool is not mirrored.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn peer_reports(&self) -> Result<BTreeMap<String, PeerReports>> {
        let (inner, pool) = (self.inner.clone(), self.name().to_owned());
        blocking_in(inner.id(), "rbd_mirror_image_global_status_list", move || {
            let mut mode = sys::RBD_MIRROR_MODE_DISABLED;
            // SAFETY: the ioctx is live and `mode` is a valid out pointer.
            check("rbd_mirror_mode_get", &pool, unsafe { sys::rbd_mirror_mode_get(inner.raw(), &mut mode) })?;
            let (mut found, mut last) =
                (BTreeMap::new(), (mode != sys::RBD_MIRROR_MODE_DISABLED).then(CString::default));
            while let Some(before) = last {
                last = page(inner.raw(), &pool, &before, &mut found)?;
            }
            Ok(found)
        })
        .await
    }
}

/// Decodes the reporter's nonce, the state and the description from a `cls::rbd::MirrorImageSiteStatusOnDisk`.
fn site_status(raw: &[u8]) -> Option<(u32, sys::rbd_mirror_image_status_state_t, String)> {
    let mut decoder = Decoder(raw);
    let ((_, _, mut origin), (version, _, mut body)) = (decoder.versioned()?, decoder.versioned()?);
    // The legacy form of an address has three bytes of padding after its marker, and the other one a header and a type.
    let (_entity_name, marker) = (origin.bytes(9)?, origin.byte()?);
    origin.bytes(if marker == 0 { 3 } else { 10 })?;
    let nonce = u32::from_le_bytes(origin.array()?);
    if version >= 2 {
        let _mirror_uuid = body.sized()?;
    }
    Some((nonce, body.byte()?.into(), body.string()?))
}

/// Decodes the time from a `cls::rbd::MirrorImageMap`.
fn assigned_us(raw: &[u8]) -> Option<u64> {
    let (_, _, mut body) = Decoder(raw).versioned()?;
    let _instance = body.sized()?;
    body.time_us()
}

/// Decodes the time of the last contact from a `cls::rbd::MirrorPeer`. It is 0 for a peer that was never seen.
fn last_seen(raw: &[u8]) -> Option<u32> {
    let (version, _, mut body) = Decoder(raw).versioned()?;
    if version < 2 {
        return Some(0);
    }
    let (_uuid, _site, _client) = (body.sized()?, body.sized()?, body.sized()?);
    let (_pool, _direction, _mirror_uuid) = (body.u64()?, body.byte()?, body.sized()?);
    Some(u32::from_le_bytes(body.array()?))
}

/// Adds one page of image statuses after the id `last` to `found`. Returns the id to continue from, or `None` after the last page.
fn page(
    io: sys::rados_ioctx_t,
    pool: &str,
    last: &CStr,
    found: &mut BTreeMap<String, PeerReports>,
) -> Result<Option<CString>> {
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
    found.extend(ids.iter().zip(&images).take(count).map(|(id, image)| (text(*id), PeerReports::of(image))));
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
