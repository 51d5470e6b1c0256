//! Reads and writes the [notes of begun mappings](lus_map::begun_luns) in the images' pools.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::backup::{Backup, RemovedPools};
use lus_map::begun_luns::BeginNote;
use lus_map::{Backend, ImageSpec, LunMapping, LusMap};
use lusd_ceph::{Cluster, Errno, Pool, WriteOp};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::caps::PoolNames;
use super::session::Session;
use super::{ended_luns, revocations};
use crate::cli::error::{Failure, Result};
use crate::cli::output::count;

/// How long a command waits for one pool.
const TIMEOUT: Duration = Duration::from_secs(20);

type Notes = BTreeMap<String, BeginNote>;

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(TIMEOUT, work).await.unwrap_or_else(|_| Err(Failure::new(Errno::ETIMEDOUT, "it does not answer")))
}

/// Notes `mappings`, which `map` is the first to have.
///
/// # Errors
/// A pool does not accept its notes. One that is gone needs none, because no host can use its disks.
pub(crate) async fn write(session: &Session, map: &LusMap, mappings: Vec<&LunMapping>) -> Result<()> {
    let mut pools = BTreeMap::<_, (&ImageSpec, Notes)>::new();
    for (mapping, lu) in mappings.into_iter().filter_map(|it| Some((it, map.lu(&it.lu)?))) {
        let Backend::Rbd { image, .. } = &lu.backend else { continue };
        let note = BeginNote::of(map, mapping);
        pools
            .entry((lu.pool_id, image.pool()))
            .or_insert((image, Notes::new()))
            .1
            .insert(note.omap_key(), note);
    }
    for ((pool_id, name), (spec, notes)) in &pools {
        if let Err(failure) = in_time(write_in(session, *pool_id, name, notes)).await
            && failure.errno != Errno::ENOENT
        {
            let why = format!("pool {name} cannot record the LUN of {spec}: {}", failure.message);
            return Err(Failure::new(failure.errno, why));
        }
    }
    Ok(())
}

/// Opens the default namespace of a pool, which outlives the RBD namespaces.
pub(super) async fn open(cluster: &Cluster, id: Option<u64>, name: &str) -> Result<Pool> {
    Ok(match id.and_then(|id| i64::try_from(id).ok()) {
        Some(id) => cluster.pool_by_id(id, None).await?,
        None => cluster.pool(name, None).await?,
    })
}

async fn write_in(session: &Session, pool_id: Option<u64>, name: &str, notes: &Notes) -> Result<()> {
    let pool = open(&session.cluster, pool_id, name).await?;
    let (object, keys) = (BeginNote::object(session.lus_pool()), Vec::from_iter(notes.keys().cloned()));
    let later = |key: &str, found: Option<BeginNote>| {
        found.filter(|found| found.since.follows(notes[key].since)).or_else(|| Some(notes[key].clone()))
    };
    update(&pool, &object, &keys, BeginNote::parse, later).await
}

/// Like [`ended_luns::update`], but creates a missing object.
pub(super) async fn update<N: Clone + PartialEq + ToString>(
    pool: &Pool,
    object: &str,
    keys: &[String],
    parse: fn(&[u8]) -> Option<N>,
    change: impl Fn(&str, Option<N>) -> Option<N> + Copy,
) -> Result<()> {
    match ended_luns::update(pool, object, keys, parse, change).await {
        Err(failure) if failure.errno == Errno::ENOENT => {
            pool.write(object, WriteOp::new().create(false)).await?;
            ended_luns::update(pool, object, keys, parse, change).await
        }
        done => done,
    }
}

/// Counts the pools that the cluster has ever removed. A pool's ID is never reused.
///
/// # Errors
/// The monitors do not send the OSD map.
pub(crate) async fn removed_pools(session: &Session) -> Result<RemovedPools> {
    #[derive(Deserialize)]
    struct OsdMap {
        pool_max: u64,
        pools: Vec<IgnoredAny>,
    }
    let command = json!({"prefix": "osd dump", "format": "json"}).to_string();
    let (reply, _) = session.cluster.mon_command(command).await?;
    let map: OsdMap = serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("osd dump: {error}")))?;
    let map_pool = session.cluster.pool(session.lus_pool(), None).await?.id();
    Ok(RemovedPools { count: map.pool_max.saturating_sub(map.pools.len() as u64), map_pool })
}

/// The notes of all pools.
pub(crate) struct Found {
    /// The mappings that may be newer than the backup.
    pub(crate) begun: Vec<BeginNote>,
    pub(crate) revocations: Vec<revocations::Note>,
    /// Each pool whose notes are missing, with the reason.
    pub(crate) unread: BTreeSet<String>,
}

/// Reads the notes for a restore of `backup`.
///
/// # Errors
/// The monitors do not list the pools.
pub(crate) async fn read(session: &Session, backup: &Backup) -> Result<Found> {
    let (pools, mut tasks) = (PoolNames::read(session).await?, JoinSet::new());
    for id in pools.ids().filter(|id| pools.name(*id) != Some(session.lus_pool())) {
        let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
        let read = async move { Ok(cluster.pool_by_id(id, None).await?.snapshot(&object, "").await?.omap) };
        tasks.spawn(async move { (id, in_time(read).await) });
    }
    let (mut begun, mut revocations, mut unread) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (id, found) in tasks.join_all().await {
        match found {
            Ok(found) => {
                begun.extend(found.values().filter_map(|raw| BeginNote::parse(raw)));
                revocations
                    .extend(found.iter().filter_map(|(key, raw)| revocations::Note::in_entry(key, raw)));
            }
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => {
                unread.insert(format!("{} ({})", pools.name(id).unwrap_or_default(), failure.message));
            }
        }
    }
    revocations.extend(revocations::monitors::read(session).await?);
    // Nothing shows whether a removed pool has had disks, so each one counts.
    let removed = removed_pools(session).await?.since(backup.removed_pools(), |id| pools.name(id).is_some());
    unread.extend(
        (removed > 0).then(|| format!("{} that the cluster has removed", count(removed as usize, "pool"))),
    );
    begun.retain(|note| note.since.may_be_newer_than(backup.map()));
    Ok(Found { begun, revocations, unread })
}
