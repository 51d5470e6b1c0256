//! Reads and writes the [notes of begun mappings](lus_map::begun_luns) in the images' pools.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::begun_luns::BeginNote;
use lus_map::ended_luns::EndNote;
use lus_map::{Backend, ImageSpec, LunMapping, LusMap};
use lusd_ceph::{Cluster, Errno, Pool, WriteOp};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::caps::PoolNames;
use super::ended_luns;
use super::session::Session;
use crate::cli::error::{Failure, Result};

/// How long a command waits for one pool.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a command waits for the pools that only get the list of pools.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// The prefix of the key that says when a pool last had disks. The pool's ID follows.
const POOL_PREFIX: &str = "pool/";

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
    if !pools.is_empty() {
        list_pools(session, map, pools_of(map)).await;
    }
    Ok(())
}

/// Opens the default namespace of a pool, which outlives the RBD namespaces.
async fn open(cluster: &Cluster, id: Option<u64>, name: &str) -> Result<Pool> {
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
    match ended_luns::update(&pool, &object, &keys, BeginNote::parse, later).await {
        Err(failure) if failure.errno == Errno::ENOENT => {
            pool.write(&object, WriteOp::new().create(false)).await?;
            ended_luns::update(&pool, &object, &keys, BeginNote::parse, later).await
        }
        done => done,
    }
}

/// The names of the pools of the disks, by ID.
fn pools_of(map: &LusMap) -> BTreeMap<u64, &str> {
    BTreeMap::from_iter(map.lus().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((lu.pool_id?, image.pool())),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }))
}

/// Lists the pools of both maps in each of them, if they differ. A restore then notices a pool that was removed with its notes.
pub(crate) async fn note_changed_pools(session: &Session, before: &LusMap, after: &LusMap) {
    let (mut pools, new) = (pools_of(before), pools_of(after));
    if after.meta().is_enabled() && !pools.keys().eq(new.keys()) {
        pools.extend(new);
        list_pools(session, after, pools).await;
    }
}

/// Tells each of `pools` about the others. A pool that fails gets the list with the next mapping.
async fn list_pools(session: &Session, map: &LusMap, pools: BTreeMap<u64, &str>) {
    if pools.len() < 2 {
        return;
    }
    let entry = |(id, name)| (format!("{POOL_PREFIX}{id}"), format!("{}\n{name}", EndNote::of(map)));
    let (list, mut tasks) = (Vec::from_iter(pools.iter().map(entry)), JoinSet::new());
    for id in pools.into_keys() {
        let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
        let write = WriteOp::new().create(false).omap_set(list.clone());
        tasks.spawn(async move {
            Ok::<_, Failure>(open(&cluster, Some(id), "").await?.write(&object, write).await?)
        });
    }
    let _ = timeout(LIST_TIMEOUT, tasks.join_all()).await;
}

/// Reads the notes that may be newer than `backup`. Also names each pool whose notes are missing, with the reason.
///
/// # Errors
/// The monitors do not list the pools.
pub(crate) async fn read(session: &Session, backup: &LusMap) -> Result<(Vec<BeginNote>, BTreeSet<String>)> {
    let (pools, mut tasks) = (PoolNames::read(session).await?, JoinSet::new());
    for id in pools.ids().filter(|id| pools.name(*id) != Some(session.lus_pool())) {
        let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
        let read = async move { Ok(cluster.pool_by_id(id, None).await?.snapshot(&object, "").await?.omap) };
        tasks.spawn(async move { (id, in_time(read).await) });
    }
    let as_removed = |name: &str| format!("{name} (it was removed)");
    let removed = |key: &str, raw: &[u8]| {
        let id = key.strip_prefix(POOL_PREFIX)?.parse().ok()?;
        let (since, name) = str::from_utf8(raw).ok()?.split_once('\n')?;
        let is_missed =
            pools.name(id).is_none() && EndNote::parse(since.as_bytes())?.may_be_newer_than(backup);
        is_missed.then(|| as_removed(name))
    };
    let is_gone = |id: &u64| i64::try_from(*id).is_ok_and(|id| pools.name(id).is_none());
    let gone = pools_of(backup).into_iter().filter(|(id, _)| is_gone(id)).map(|(_, name)| as_removed(name));
    let (mut notes, mut unread) = (Vec::new(), BTreeSet::from_iter(gone));
    for (id, found) in tasks.join_all().await {
        match found {
            Ok(found) => {
                notes.extend(found.values().filter_map(|raw| BeginNote::parse(raw)));
                unread.extend(found.iter().filter_map(|(key, raw)| removed(key, raw)));
            }
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => {
                unread.insert(format!("{} ({})", pools.name(id).unwrap_or_default(), failure.message));
            }
        }
    }
    notes.retain(|note| note.since.may_be_newer_than(backup));
    Ok((notes, unread))
}
