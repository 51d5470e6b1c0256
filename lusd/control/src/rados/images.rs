//! Monitors the images of the LUs placed on this daemon. `rbd` can rename, remove or recreate an image without asking
//! the clients that have it open.
//!
//! ```text
//!   map ──► LUs by pool and namespace ──► librbd's directory, one read for all ──► names and pool ids, into the map
//!                                                                           └────► health checks, while the LU is still served
//! ```
//!
//! Invariant: an image is identified by its id. A new image with the old name is a different disk.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::change::lu::{FoundImage, record_names};
use lus_map::operation::Operation;
use lus_map::{Backend, Code, DaemonId, HealthSubject, ImageSpec, Lu, LuId, LuName, LusMap, advice, command};
use lusd_ceph::{Cluster, Error, ImageLocation, Pool, TrashSource};
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

use super::probe::option_reason;
use crate::owner::Shared;

/// Interval between scans of each RBD directory.
const INTERVAL: Duration = Duration::from_secs(10);
/// How long the health check for a renamed image stays raised.
const RENAME_NOTICE_TIME: Duration = Duration::from_secs(600);
/// Maximum number of LUs whose image names are recorded in one map update: half as many as a single map change may
/// contain.
const BATCH_MAX: usize = 2048;

/// The reason why an image cannot be served even though its pool responds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageUnavailable {
    /// No image with this id exists any more.
    #[error("its image {} is gone; if its data is in another image now: {}; otherwise remove the logical unit: {}", .0, take_other(.0), remove(.0))]
    Gone(ImageSpec),
    /// The image was removed, and a different image now has its name.
    #[error("its image {} was removed and recreated, so it is a different disk; to serve the new image: {}", .0, add_again(.0))]
    Remade(ImageSpec),
    /// Removal of the image has started.
    #[error("the removal of its image {} has begun, and some of its data may be gone; to finish it: {}", .0, remove(.0))]
    Removing(ImageSpec),
    /// The image was migrated to another image.
    #[error("its image {} was migrated; to serve the new one: {}", .0, take_new(.0))]
    Migrated(ImageSpec),
    /// Opening the image would hang librbd or serve wrong data.
    #[error("{0}")]
    Quarantined(String),
    /// The image or its pool overrides a librbd option that LUS relies on for data safety.
    #[error("{0}")]
    UnsafeOption(String),
}

fn remove(image: &ImageSpec) -> String {
    command!("lus lu rm {} --yes-i-really-mean-it", image)
}

fn add_again(image: &ImageSpec) -> String {
    command!("lus lu rm {} --keep-image --yes-i-really-mean-it && lus lu add {}", image, image)
}

fn take_other(image: &ImageSpec) -> String {
    command!("lus lu reacquire {} --image POOL/IMAGE", image)
}

fn take_new(image: &ImageSpec) -> String {
    command!("lus lu release {} && lus lu reacquire {} --image POOL/IMAGE", image, image)
}

/// Opens the pool of an LU's image. Uses the pool id if the map has it, so that a renamed pool is still found.
///
/// # Errors
/// ENOENT if the pool does not exist.
pub async fn pool_of(cluster: &Cluster, lu: &Lu, image: &ImageSpec) -> lusd_ceph::Result<Pool> {
    let namespace = Some(image.namespace());
    match lu.pool_id.and_then(|id| i64::try_from(id).ok()) {
        Some(id) => cluster.pool_by_id(id, namespace).await,
        None => cluster.pool(image.pool(), namespace).await,
    }
}

/// Returns the reason why the image with this id must not be opened, or `None` if it can be.
///
/// # Errors
/// Any error from reading the RBD directory.
pub async fn check_image(
    pool: &Pool,
    image: &ImageSpec,
    image_id: &str,
) -> lusd_ceph::Result<Option<ImageUnavailable>> {
    let found = pool.find_images(&[image_id.to_owned()]).await?;
    unavailable_reason(pool, image, found.first()).await
}

async fn unavailable_reason(
    pool: &Pool,
    image: &ImageSpec,
    found: Option<&ImageLocation>,
) -> lusd_ceph::Result<Option<ImageUnavailable>> {
    let image = image.clone();
    Ok(match found {
        Some(
            ImageLocation::Named(_) | ImageLocation::Trash { by: TrashSource::User | TrashSource::Other, .. },
        ) => None,
        Some(ImageLocation::Trash { by: TrashSource::Migration, .. }) => {
            Some(ImageUnavailable::Migrated(image))
        }
        Some(ImageLocation::Trash { by: TrashSource::Removal, .. }) => {
            Some(ImageUnavailable::Removing(image))
        }
        Some(ImageLocation::Gone) | None => match pool.image_id(image.image()).await? {
            Some(_) => Some(ImageUnavailable::Remade(image)),
            None => Some(ImageUnavailable::Gone(image)),
        },
    })
}

/// A pool and namespace, whose images are looked up together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct PoolNamespace {
    pool_id: Option<u64>,
    pool: String,
    namespace: String,
}

/// An LU whose image is to be looked up.
#[derive(Clone, Debug)]
struct LuImage {
    lu: Arc<Lu>,
    image: ImageSpec,
    image_id: String,
    /// True if the LU is assigned to this daemon, and has not been taken out of service (released).
    here: bool,
}

/// The result of scanning one pool namespace.
struct ScanResult {
    /// Each image, with the name that its LU had before the scan.
    found: Vec<(LuName, FoundImage)>,
    /// True if the map has an outdated image name, or lacks the pool ID, for one of this daemon's LUs.
    map_outdated: bool,
    /// Each LU placed on this daemon as it was before the scan, with the problem of its image, if any.
    problems: Vec<(Arc<Lu>, Option<String>)>,
    /// The description of an unsafe pool option, from [`unsafe_pool_option`].
    unsafe_option: Option<String>,
}

/// Groups LUs by pool and namespace, for each namespace in which the daemon `me` has an LU. Other daemons' LUs are
/// included because one of their images may have swapped names with one of this daemon's.
fn group_by_namespace(map: &LusMap, me: &DaemonId) -> BTreeMap<PoolNamespace, Vec<LuImage>> {
    let mut locations: BTreeMap<PoolNamespace, Vec<LuImage>> = BTreeMap::new();
    for lu in map.lus() {
        let Backend::Rbd { image, image_id } = &lu.backend else { continue };
        let location = PoolNamespace {
            pool_id: lu.pool_id,
            pool: image.pool().to_owned(),
            namespace: image.namespace().to_owned(),
        };
        let here = is_here(map, lu, me);
        let unit =
            LuImage { lu: Arc::new(lu.clone()), image: image.clone(), image_id: image_id.clone(), here };
        locations.entry(location).or_default().push(unit);
    }
    locations.retain(|_, units| units.iter().any(|unit| unit.here));
    locations
}

fn is_here(map: &LusMap, lu: &Lu, me: &DaemonId) -> bool {
    !lu.released && map.placement(&lu.id).is_some_and(|placement| placement.owner == *me)
}

async fn scan_namespace(cluster: Cluster, units: Vec<LuImage>) -> lusd_ceph::Result<ScanResult> {
    let mut scan =
        ScanResult { found: Vec::new(), map_outdated: false, problems: Vec::new(), unsafe_option: None };
    let Some(first) = units.first() else { return Ok(scan) };
    let pool = pool_of(&cluster, &first.lu, &first.image).await?;
    let ids: Vec<String> = units.iter().map(|unit| unit.image_id.clone()).collect();
    let whereabouts = pool.find_images(&ids).await?;
    let pool_id = u64::try_from(pool.id()).unwrap_or_default();
    scan.unsafe_option = unsafe_pool_option(&pool, &units).await?;
    for (unit, at) in units.into_iter().zip(whereabouts) {
        if let ImageLocation::Named(name) = &at
            && let Ok(image) = ImageSpec::new(pool.name(), pool.namespace(), name)
        {
            scan.map_outdated |= unit.here && (image != unit.image || unit.lu.pool_id.is_none());
            let found = FoundImage { lu: unit.lu.id, image_id: unit.image_id.clone(), image, pool_id };
            scan.found.push((unit.lu.name(), found));
        }
        if !unit.here {
            continue;
        }
        let in_trash = |command: &str| format!("its image is in the trash; to restore it: {command}");
        // An interrupted migration may have moved the image to the trash.
        let left = unit.lu.migration.as_ref().filter(|migration| migration.from_id == unit.image_id);
        let seen = match (unavailable_reason(&pool, &unit.image, Some(&at)).await?, left) {
            (Some(ImageUnavailable::Migrated(_)), Some(migration)) => {
                Some(in_trash(&migration.command(&unit.lu.name())))
            }
            (Some(absent), _) => Some(absent.to_string()),
            (None, left) if matches!(at, ImageLocation::Trash { .. }) => Some(match left {
                Some(migration) => in_trash(&migration.command(&unit.lu.name())),
                None => {
                    let options = advice::pool_options(pool.name(), pool.namespace());
                    in_trash(&[&command!("rbd trash restore {}", unit.image_id), options.as_str()].join(" "))
                }
            }),
            (None, _) => None,
        };
        scan.problems.push((unit.lu, seen));
    }
    Ok(scan)
}

/// Returns a description of an unsafe librbd option, set on the pool, that would prevent one of this daemon's LUs from
/// being reopened. Returns `None` if there is none.
async fn unsafe_pool_option(pool: &Pool, units: &[LuImage]) -> lusd_ceph::Result<Option<String>> {
    // The control client has Ceph's defaults. The clients that open images have the safe values instead.
    let options = pool.image_options().await?.without_client_level();
    if options.check().is_ok() {
        return Ok(None);
    }
    for unit in units.iter().filter(|unit| unit.here) {
        // An image may override its pool's options. Unsafe options set on the image itself are reported by the LU's
        // ownership task.
        let Ok(header) = pool.image_header(&unit.image_id, &[]).await else { continue };
        if let Err(error @ Error::UnsafeOption { level: "pool", .. }) =
            options.clone().with_overrides(&header).check()
        {
            return Ok(option_reason(&unit.image, &error));
        }
    }
    Ok(None)
}

/// Scans the images periodically for as long as the daemon serves. A pool that does not respond has at most one scan in
/// flight.
pub async fn follow(shared: Arc<Shared>, control: Cluster) {
    let mut tick = tokio::time::interval(INTERVAL);
    let mut scans = JoinSet::new();
    let mut in_progress: HashSet<PoolNamespace> = HashSet::new();
    let mut reporter = ChangeReporter::default();
    loop {
        tokio::select! {
            _ = tick.tick() => {
                let map = shared.maps.borrow().clone();
                reporter.prune(&shared, &map);
                for (location, units) in group_by_namespace(&map, &shared.me.id) {
                    if in_progress.insert(location.clone()) {
                        let cluster = control.clone();
                        scans.spawn(async move { (location, scan_namespace(cluster, units).await) });
                    }
                }
            }
            Some(ended) = scans.join_next() => match ended {
                Ok((location, result)) => {
                    in_progress.remove(&location);
                    match result {
                        Ok(mut scan) => {
                            report_unsafe_option(&shared, &location, scan.unsafe_option.take());
                            reporter.report(&shared, scan).await;
                        }
                        Err(error) => debug!(pool = location.pool, %error, "cannot list the images of the pool"),
                    }
                }
                Err(error) => warn!(%error, "image scan task failed"),
            }
        }
    }
}

/// Raises or clears the health check for an unsafe librbd option that is set on a pool. The check expires by itself
/// once this daemon has no LUs in the pool.
fn report_unsafe_option(shared: &Shared, location: &PoolNamespace, reason: Option<String>) {
    let about = HealthSubject::Named(format!("{}/{}", location.pool, location.namespace));
    let Some(reason) = reason else {
        shared.service.health_checks.clear(Code::ImageOption, &about);
        return;
    };
    if shared.service.health_checks.raise_for(3 * INTERVAL, Code::ImageOption, about, &reason) {
        warn!("reopening images of this pool would fail: {reason}");
    }
}

/// Reports image changes as health checks, and remembers which ones are raised.
#[derive(Default)]
struct ChangeReporter {
    /// Recently renamed LUs, with the time of the rename and the old name.
    renamed: HashMap<LuId, (Instant, LuName)>,
    raised: HashSet<LuId>,
}

impl ChangeReporter {
    /// Forgets renames that have been reported for long enough. Also clears the health checks of LUs that are no longer
    /// placed on this daemon, because their new owner raises those.
    fn prune(&mut self, shared: &Shared, map: &LusMap) {
        self.renamed.retain(|_, (since, _)| since.elapsed() < RENAME_NOTICE_TIME);
        self.raised.retain(|lu| {
            let stays = map.lu(lu).is_some_and(|lu| is_here(map, lu, &shared.me.id));
            if !stays {
                shared.service.health_checks.clear(Code::ImageChanged, &HealthSubject::Lu(*lu));
            }
            stays
        });
    }

    async fn report(&mut self, shared: &Shared, scan: ScanResult) {
        if scan.map_outdated {
            self.rename(shared, &scan.found).await;
        }
        // A `lus` command may have trashed, migrated or removed an image during the scan.
        let has_problems = scan.problems.iter().any(|(_, seen)| seen.is_some());
        let latest = if has_problems { shared.store.latest().await.ok() } else { None };
        for (scanned, seen) in scan.problems {
            let lu = scanned.id;
            if seen.is_some() && latest.as_ref().is_none_or(|map| !is_change_external(&scanned, map)) {
                continue;
            }
            let renamed = || {
                let (_, old) = self.renamed.get(&lu)?;
                Some(format!(
                    "the image of {old} was renamed, and the logical unit with it; use the new name"
                ))
            };
            let about = HealthSubject::Lu(lu);
            match seen.or_else(renamed) {
                Some(why) => {
                    if shared.service.health_checks.raise(Code::ImageChanged, about, &why) {
                        warn!(%lu, why, "image was changed outside of LUS");
                    }
                    self.raised.insert(lu);
                }
                None => {
                    if self.raised.remove(&lu) {
                        shared.service.health_checks.clear(Code::ImageChanged, &about);
                    }
                }
            }
        }
    }

    /// Records the current image names in the map.
    async fn rename(&mut self, shared: &Shared, all: &[(LuName, FoundImage)]) {
        for step in all.chunks(BATCH_MAX) {
            let mut external = Vec::new();
            let update = shared.store.update(|map, origin| {
                let current = still_current(step, map);
                let lus = current.iter().filter_map(|it| map.lu(&it.lu));
                external = lus.filter(|lu| !is_being_renamed(lu)).map(|lu| (lu.id, lu.name())).collect();
                record_names(map, origin, &current)
            });
            let updated = match update.await {
                Ok(updated) => updated,
                Err(error) => return warn!(%error, "cannot update image names in the map"),
            };
            for (id, old) in external {
                if let Some(new) = updated.map.lu(&id).map(Lu::name).filter(|new| *new != old) {
                    info!(%old, %new, "renamed");
                    self.renamed.insert(id, (Instant::now(), old));
                }
            }
        }
    }
}

fn is_being_renamed(lu: &Lu) -> bool {
    lu.operations.iter().any(|running| running.operation == Operation::Rename.name())
}

/// Whether no `lus` command explains a problem with the image of `scanned`. `latest` was read after the scan.
fn is_change_external(scanned: &Lu, latest: &LusMap) -> bool {
    latest.lu(&scanned.id).is_some_and(|lu| {
        (&lu.backend, lu.released, &lu.migration) == (&scanned.backend, scanned.released, &scanned.migration)
    })
}

/// Leaves out the LUs that were renamed since the scan began, because the scan may have seen their previous names.
fn still_current(found: &[(LuName, FoundImage)], map: &LusMap) -> Vec<FoundImage> {
    let current = found.iter().filter(|(name, it)| map.lu(&it.lu).is_some_and(|lu| lu.name() == *name));
    current.map(|(_, it)| it.clone()).collect()
}
