//! Inspects mirrored LUs for `lus health`: finds images that are primary at two sites, and copies that are missing,
//! old or may be wrong.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use lus_map::health::{CopyLag, MissingCopy, Resync};
use lus_map::{Backend, Lu, LuId, LusMap, Timestamp};
use lusd_ceph::{Cluster, Features, ImageHeader, PeerReports, SnapshotEntry};
use lusd_safeguards::{
    Lag, MAX_AGE_KEY, NEW_COPY_KEY, RESYNC_KEY, STAMP_KEY, UNVERIFIED_KEY, Unprotected, awaits_new_copy, lag,
    pool_has_mirroring, resync_mark, unprotected,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::image;
use crate::cluster::session::Session;

/// Timeout for checking one pool. Other health checks report unresponsive pools.
const POOL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of headers of one pool that are read at the same time.
const CONCURRENCY: usize = 64;

/// The mirrored LUs that need attention.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) primary_twice: Vec<LuId>,
    /// rbd-mirror may send only the newly written bytes of an object that was copied up from the parent (Ceph tracker
    /// 61891).
    pub(crate) mirrored_clones: Vec<LuId>,
    pub(crate) resyncs: Vec<Resync>,
    pub(crate) unprotected: Vec<(LuId, MissingCopy)>,
    pub(crate) behind: Vec<(LuId, CopyLag)>,
    pub(crate) unverified: Vec<LuId>,
}

/// Inspects the mirrored LUs. Pools that cannot be queried are skipped.
pub(crate) async fn inspect(session: &Session, map: &LusMap) -> Findings {
    let mut pools: BTreeMap<(&str, &str), Vec<Lu>> = BTreeMap::new();
    for lu in map.lus() {
        if let Backend::Rbd { image, .. } = &lu.backend {
            pools.entry((image.pool(), image.namespace())).or_default().push(lu.clone());
        }
    }
    let mut tasks = JoinSet::new();
    for units in pools.into_values() {
        let cluster = session.cluster.clone();
        tasks.spawn(async move {
            tokio::join!(peer_reports(&cluster, &units), mirrored_images(&cluster, &units))
        });
    }
    let mut found = Findings::default();
    let now_us = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    for (reports, images) in tasks.join_all().await {
        let has_reports = reports.is_some();
        let (mut reports, twice) = reports.unwrap_or_default();
        found.primary_twice.extend(twice);
        for MirroredImage { lu, image_id, global_id, header, entries } in images.unwrap_or_default() {
            if awaits_new_copy(&header, &image_id) {
                found.unprotected.push((lu, MissingCopy::Dropped));
                continue;
            }
            let Some(global_id) = global_id else { continue };
            let reports = reports.remove(&image_id).unwrap_or_default();
            let why = unprotected(&image_id, &header, &entries, &reports);
            let why = why.filter(|why| has_reports || *why != Unprotected::NoReport);
            found.unprotected.extend(why.map(|why| match why {
                Unprotected::NoPeer => (lu, MissingCopy::NoPeer),
                Unprotected::NoReport => (lu, MissingCopy::NoReport),
                Unprotected::FullCopy => (lu, MissingCopy::FullCopy),
                Unprotected::OneTransfer => (lu, MissingCopy::OneTransfer),
            }));
            let lag = lag(&header, &entries, &reports, now_us).filter(|_| why.is_none());
            found.behind.extend(lag.map(|lag| match lag {
                Lag::NoSnapshot(time_us) => (lu, CopyLag::NoSnapshot(Timestamp(time_us))),
                Lag::NoTransfer(time_us) => (lu, CopyLag::NoTransfer(Timestamp(time_us))),
                Lag::NoReplay => (lu, CopyLag::NoReplay),
            }));
            if header.metadata.get(UNVERIFIED_KEY) == Some(&image_id) {
                found.unverified.push(lu);
            }
            let is_primary = !header.features.contains(Features::NON_PRIMARY);
            if header.head_parent().is_some() && is_primary {
                found.mirrored_clones.push(lu);
            }
            if let Some(mark) = resync_mark(&header, &global_id) {
                found.resyncs.push(Resync {
                    lu,
                    cause: mark.cause.to_owned(),
                    is_copy: mark.image_id != image_id,
                    is_primary,
                    has_journal: entries.iter().all(|entry| entry.mirror.is_none()),
                });
            }
        }
    }
    found
}

struct MirroredImage {
    lu: LuId,
    image_id: String,
    /// `None` while the image is not mirrored.
    global_id: Option<String>,
    header: ImageHeader,
    entries: Vec<SnapshotEntry>,
}

/// Reads the headers of `units`, which must share one pool, if that has mirroring. The mirrored ones come first.
async fn mirrored_images(cluster: &Cluster, units: &[Lu]) -> Option<Vec<MirroredImage>> {
    let Backend::Rbd { image, .. } = &units.first()?.backend else { return None };
    let until = Instant::now() + POOL_TIMEOUT;
    let pool = timeout_at(until, image::pool_of(cluster, &units[0], image)).await.ok()?.ok()?;
    if !timeout_at(until, pool_has_mirroring(&pool)).await.ok()?.ok()? {
        return None;
    }
    let mut global_ids = timeout_at(until, pool.mirror_ids()).await.ok()?.ok()?;
    let (mut reads, mut found) = (JoinSet::<Option<MirroredImage>>::new(), Vec::new());
    let mut images = Vec::from_iter(units.iter().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image_id, .. } => Some((lu.id, image_id.clone(), global_ids.remove(image_id))),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }));
    images.sort_by_key(|(_, _, global_id)| global_id.is_none());
    for (lu, image_id, global_id) in images {
        let pool = pool.clone();
        if reads.len() >= CONCURRENCY {
            found.extend(reads.join_next().await?.ok().flatten());
        }
        if Instant::now() >= until {
            break;
        }
        reads.spawn(async move {
            let read = async {
                tokio::join!(
                    pool.image_header(
                        &image_id,
                        &[RESYNC_KEY, STAMP_KEY, MAX_AGE_KEY, UNVERIFIED_KEY, NEW_COPY_KEY]
                    ),
                    pool.snapshot_entries(&image_id)
                )
            };
            let (header, entries) = timeout_at(until, read).await.ok()?;
            Some(MirroredImage {
                lu,
                image_id,
                global_id,
                header: header.ok()?,
                entries: entries.unwrap_or_default(),
            })
        });
    }
    found.extend(reads.join_all().await.into_iter().flatten());
    Some(found)
}

/// Returns the other sites' reports by image ID, and the LUs in `units` whose image is also primary at another site. The LUs
/// must share one pool. The result may be incomplete after a timeout.
async fn peer_reports(cluster: &Cluster, units: &[Lu]) -> Option<(BTreeMap<String, PeerReports>, Vec<LuId>)> {
    let lu = units.first()?;
    let Backend::Rbd { image, .. } = &lu.backend else { return None };
    let until = Instant::now() + POOL_TIMEOUT;
    let pool = timeout_at(until, image::pool_of(cluster, lu, image)).await.ok()?.ok()?;
    let reports = timeout_at(until, pool.peer_reports()).await.ok()?.ok()?;
    let mut found = Vec::new();
    for lu in units {
        if let Backend::Rbd { image_id, .. } = &lu.backend
            && reports.get(image_id).is_some_and(PeerReports::show_primary)
            && let Ok(Ok(false)) = timeout_at(until, image::is_non_primary(&pool, image_id)).await
        {
            found.push(lu.id);
        }
    }
    Some((reports, found))
}
