//! Collects the runtime status that the LUS map does not contain, for all LUs concurrently: ownership records (which
//! daemon has taken each LU), image sizes and image lock holders.

use std::collections::HashMap;
use std::sync::Arc;

use lus_map::{Backend, Lu, LuRecord, LusMap};
use lusd_ceph::Pool;
use tokio::task::JoinSet;

use super::image;
use super::pool_timeout::PoolTimeout;
use super::state::{Lock, State};
use crate::cli::error::{Failure, Result};
use crate::cluster::daemon_reports::{self, DaemonReports};
use crate::cluster::session::Session;

/// Number of LUs inspected concurrently. Each takes two or three small reads.
const CONCURRENCY: usize = 64;

/// The runtime status of one LU.
#[derive(Debug, Clone)]
pub(crate) struct Facts {
    /// Size in bytes. `None` if the image is missing or unreachable.
    pub(crate) size: Option<u64>,
    /// The RADOS object that records which daemon has taken the LU. `None` until a daemon has created it.
    pub(crate) record: Option<LuRecord>,
    /// The state that `lus lu ls` shows, derived from the map, the LU's ownership record and the image's lock.
    pub(crate) state: State,
    /// The holders of the image's exclusive lock. Empty if they could not be read.
    pub(crate) locks: Vec<Lock>,
    /// True if the image is a non-primary mirror, whose lock rbd-mirror holds.
    pub(crate) copy: bool,
    /// The name of the image's pool if it did not respond. The size and locks are then unknown.
    pub(crate) unresponsive_pool: Option<String>,
}

impl Facts {
    /// Returns the image lock holder that is not a LUS client, if there is one. Its lock prevents the LU from being
    /// served.
    pub(crate) fn foreign(&self) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.is_foreign())
    }
}

/// Collects the status of all LUs in `map`, in map order, and corrects each LU's state using the daemons' health
/// reports, for example when its I/O is stalled.
///
/// # Errors
/// As [`gather`].
pub(crate) async fn gather_with_reports(
    session: &Session,
    map: &Arc<LusMap>,
) -> Result<(Vec<Facts>, DaemonReports)> {
    let (facts, reports) = tokio::join!(gather(session, map), daemon_reports::fetch(session, map));
    let mut facts = facts?;
    for (lu, facts) in map.lus().zip(&mut facts) {
        facts.state = facts.state.with_reports(map, lu, &reports);
    }
    Ok((facts, reports))
}

/// Collects the status of all LUs in `map`, in map order.
///
/// # Errors
/// Errors from reading the LUs' ownership records. An unreadable image is no error; it shows in the returned status.
async fn gather(session: &Session, map: &Arc<LusMap>) -> Result<Vec<Facts>> {
    let pools = pools(session, map).await;
    let mut found: Vec<Option<Facts>> = vec![None; map.lus().count()];
    let mut running = JoinSet::new();
    for (index, lu) in map.lus().enumerate() {
        if running.len() >= CONCURRENCY {
            collect(&mut running, &mut found).await?;
        }
        let (map, lu, records) = (map.clone(), lu.clone(), session.records());
        let pool = pool_key(&lu).and_then(|key| pools.get(&key).cloned());
        running.spawn(async move {
            let record = records.read(&lu.id).await?;
            Ok::<_, Failure>((index, facts(&map, &lu, pool, record).await))
        });
    }
    while !running.is_empty() {
        collect(&mut running, &mut found).await?;
    }
    Ok(found.into_iter().map(|facts| facts.expect("each LU was inspected")).collect())
}

async fn collect(running: &mut JoinSet<Result<(usize, Facts)>>, found: &mut [Option<Facts>]) -> Result<()> {
    if let Some(done) = running.join_next().await {
        let (index, facts) = done.expect("inspecting an LU does not panic")?;
        found[index] = Some(facts);
    }
    Ok(())
}

async fn facts(map: &LusMap, lu: &Lu, pool: Option<TimedPool>, record: Option<LuRecord>) -> Facts {
    let state = State::of(map, lu, record.as_ref());
    let mut facts = Facts {
        size: lu.backend.size_bytes(),
        record,
        state,
        locks: Vec::new(),
        copy: false,
        unresponsive_pool: None,
    };
    let (Backend::Rbd { image_id, .. }, Some((pool, timeout))) = (&lu.backend, pool) else { return facts };
    let seen = timeout.wait(async {
        let size = image::size(&pool, image_id).await.ok();
        let locks = image::locks(&pool, image_id, map, facts.record.as_ref()).await;
        let foreign = locks.as_ref().is_ok_and(|locks| locks.iter().any(Lock::is_foreign));
        // Check the mirror state only if a non-LUS client (possibly rbd-mirror) holds the lock, because opening every
        // image would be too slow.
        (size, locks, foreign && image::is_non_primary(&pool, image_id).await.unwrap_or(false))
    });
    match seen.await {
        Some((size, locks, copy)) => {
            facts.size = size;
            facts.copy = copy;
            if let Ok(locks) = locks {
                facts.state = state.with_locks(facts.record.as_ref(), &locks).with_foreign_lock(lu, &locks);
                facts.locks = locks;
            }
        }
        None => {
            facts.state = state.with_unresponsive_pool();
            facts.unresponsive_pool = Some(pool.name().to_owned());
        }
    }
    facts
}

/// An open pool with its timeout state, which all namespaces of the pool share.
type TimedPool = (Pool, Arc<PoolTimeout>);

/// The id (if known), name and namespace of the pool of an LU's image.
type PoolKey = (Option<u64>, String, String);

fn pool_key(lu: &Lu) -> Option<PoolKey> {
    match &lu.backend {
        Backend::Rbd { image, .. } => {
            Some((lu.pool_id, image.pool().to_owned(), image.namespace().to_owned()))
        }
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }
}

/// Opens the pools of all images in the map. Pools that cannot be opened are skipped.
async fn pools(session: &Session, map: &LusMap) -> HashMap<PoolKey, TimedPool> {
    let mut pools = HashMap::new();
    let mut timeout: HashMap<i64, Arc<PoolTimeout>> = HashMap::new();
    for lu in map.lus() {
        let (Some(key), Backend::Rbd { image, .. }) = (pool_key(lu), &lu.backend) else { continue };
        if pools.contains_key(&key) {
            continue;
        }
        if let Ok(pool) = image::pool_of(&session.cluster, lu, image).await {
            let timeout = timeout.entry(pool.id()).or_default().clone();
            pools.insert(key, (pool, timeout));
        }
    }
    pools
}
