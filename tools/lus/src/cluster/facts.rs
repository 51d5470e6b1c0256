//! Collects the runtime status that the LUS map does not contain, for all LUs concurrently: ownership records (which
//! daemon has taken each LU), image sizes and image lock holders.

use std::collections::HashMap;
use std::sync::Arc;

use lus_map::{Backend, Lu, LuId, LuRecord, LusMap};
use lusd_ceph::{Errno, Pool};
use tokio::task::JoinSet;

use super::image;
use super::pool_timeout::PoolTimeout;
use super::state::{Lock, State};
use crate::cli::error::{Failure, Result};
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
    /// True if the LU's entries in the map changed during each inspection, so that the fields may contradict each other.
    pub(crate) is_changing: bool,
}

impl Facts {
    /// Returns the image lock holder that is not a LUS client, if there is one. Its lock prevents the LU from being
    /// served.
    pub(crate) fn foreign(&self) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.is_foreign())
    }
}

/// Collects the status of the LUs `ids` of `map`. A [`Survey`](super::survey::Survey) adds the daemons' reports, and
/// copes with a map that changes meanwhile.
///
/// # Errors
/// Errors from reading the LUs' ownership records. An unreadable image is no error; it shows in the returned status.
pub(super) async fn gather(
    session: &Session,
    map: &Arc<LusMap>,
    ids: &[LuId],
    timeouts: &mut PoolTimeouts,
) -> Result<Vec<(LuId, Facts)>> {
    let lus = Vec::from_iter(ids.iter().filter_map(|id| map.lu(id)));
    let pools = pools(session, &lus, timeouts).await;
    let (mut running, mut found) = (JoinSet::new(), Vec::new());
    for lu in lus {
        if running.len() >= CONCURRENCY {
            collect(&mut running, &mut found).await?;
        }
        let (map, lu, records) = (map.clone(), lu.clone(), session.records());
        let pool = pool_key(&lu).and_then(|key| pools.get(&key).cloned());
        running.spawn(async move {
            let record = records.read(&lu.id).await?;
            Ok::<_, Failure>((lu.id, facts(&map, &lu, pool, record).await))
        });
    }
    while !running.is_empty() {
        collect(&mut running, &mut found).await?;
    }
    Ok(found)
}

async fn collect(running: &mut JoinSet<Result<(LuId, Facts)>>, found: &mut Vec<(LuId, Facts)>) -> Result<()> {
    if let Some(done) = running.join_next().await {
        found.push(done.expect("inspecting an LU does not panic")?);
    }
    Ok(())
}

async fn facts(map: &LusMap, lu: &Lu, pool: Option<OpenedPool>, record: Option<LuRecord>) -> Facts {
    let state = State::of(map, lu, record.as_ref());
    let mut facts = Facts {
        size: lu.backend.size_bytes(),
        record,
        state,
        locks: Vec::new(),
        copy: false,
        unresponsive_pool: None,
        is_changing: false,
    };
    let (Backend::Rbd { image_id, .. }, Some(pool)) = (&lu.backend, pool) else { return facts };
    let (pool, timeout) = match pool {
        Ok(pool) => pool,
        Err(errno) => return Facts { state: state.with_image_error(lu, errno), ..facts },
    };
    let seen = timeout.wait(async {
        let size = image::size(&pool, image_id).await;
        let locks = image::locks(&pool, image_id, map, facts.record.as_ref()).await;
        let foreign = locks.as_ref().is_ok_and(|locks| locks.iter().any(Lock::is_foreign));
        // Check the mirror state only if a non-LUS client (possibly rbd-mirror) holds the lock, because opening every
        // image would be too slow.
        (size, locks, foreign && image::is_non_primary(&pool, image_id).await.unwrap_or(false))
    });
    match seen.await {
        Some((size, locks, copy)) => {
            facts.copy = copy;
            if let Ok(locks) = locks {
                facts.state = state.with_locks(facts.record.as_ref(), &locks).with_foreign_lock(lu, &locks);
                facts.locks = locks;
            }
            match size {
                Ok(size) => facts.size = Some(size),
                Err(failure) => facts.state = facts.state.with_image_error(lu, failure.errno),
            }
        }
        None => {
            facts.state = state.with_unresponsive_pool();
            facts.unresponsive_pool = Some(pool.name().to_owned());
        }
    }
    facts
}

/// The timeout state of each pool, which all its namespaces share.
pub(super) type PoolTimeouts = HashMap<i64, Arc<PoolTimeout>>;

/// A pool with its timeout state, or the reason why it cannot be opened.
type OpenedPool = std::result::Result<(Pool, Arc<PoolTimeout>), Errno>;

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

/// Opens the pools of the images of `lus`.
async fn pools(session: &Session, lus: &[&Lu], timeouts: &mut PoolTimeouts) -> HashMap<PoolKey, OpenedPool> {
    let mut pools = HashMap::new();
    for lu in lus {
        let (Some(key), Backend::Rbd { image, .. }) = (pool_key(lu), &lu.backend) else { continue };
        if pools.contains_key(&key) {
            continue;
        }
        let opened = image::pool_of(&session.cluster, lu, image).await.map_err(|failure| failure.errno);
        let with_timeout = |pool: Pool| {
            let timeout = timeouts.entry(pool.id()).or_default().clone();
            (pool, timeout)
        };
        pools.insert(key, opened.map(with_timeout));
    }
    pools
}
