//! Reads and writes the [notes of begun mappings](lus_map::begun_luns) in the images' pools.

use std::collections::BTreeMap;
use std::time::Duration;

use lus_map::begun_luns::BeginNote;
use lus_map::{Backend, ImageSpec, LunMapping, LusMap};
use lusd_ceph::{Cluster, Errno, WriteOp};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::caps::PoolNames;
use super::session::Session;
use super::{ended_luns, image};
use crate::cli::error::{Failure, Result};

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
    let mut places = BTreeMap::<_, (&ImageSpec, Notes)>::new();
    for (mapping, lu) in mappings.into_iter().filter_map(|it| Some((it, map.lu(&it.lu)?))) {
        let Backend::Rbd { image, .. } = &lu.backend else { continue };
        let (note, place) = (BeginNote::of(map, mapping), (lu.pool_id, image.pool(), image.namespace()));
        places.entry(place).or_insert((image, Notes::new())).1.insert(note.omap_key(), note);
    }
    for ((pool_id, ..), (spec, notes)) in places {
        if let Err(failure) = in_time(write_in(session, pool_id, spec, &notes)).await
            && failure.errno != Errno::ENOENT
        {
            let why = format!("pool {} cannot record the LUN of {spec}: {}", spec.pool(), failure.message);
            return Err(Failure::new(failure.errno, why));
        }
    }
    Ok(())
}

async fn write_in(session: &Session, pool_id: Option<u64>, spec: &ImageSpec, notes: &Notes) -> Result<()> {
    let pool = image::pool_by_id_or_name(&session.cluster, pool_id, spec).await?;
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

/// Reads the notes of all pools. Also names each pool that has failed, with the reason.
///
/// # Errors
/// The monitors do not list the pools.
pub(crate) async fn read(session: &Session) -> Result<(Vec<BeginNote>, Vec<String>)> {
    let (pools, mut tasks) = (PoolNames::read(session).await?, JoinSet::new());
    for id in pools.ids() {
        let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
        tasks.spawn(async move { (id, in_time(read_in(&cluster, id, &object)).await) });
    }
    let (mut notes, mut unread) = (Vec::new(), Vec::new());
    for (id, found) in tasks.join_all().await {
        match found {
            Ok(found) => notes.extend(found),
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => {
                unread.push(format!("{} ({})", pools.name(id).unwrap_or_default(), failure.message))
            }
        }
    }
    Ok((notes, unread))
}

async fn read_in(cluster: &Cluster, pool_id: i64, object: &str) -> Result<Vec<BeginNote>> {
    let (namespaces, mut notes) = (cluster.pool_by_id(pool_id, None).await?.namespaces().await?, Vec::new());
    for namespace in namespaces.iter().map(String::as_str).chain([""]) {
        match cluster.pool_by_id(pool_id, Some(namespace)).await?.snapshot(object, "").await {
            Err(error) if error.is_not_found() => {}
            found => notes.extend(found?.omap.values().filter_map(|raw| BeginNote::parse(raw))),
        }
    }
    Ok(notes)
}
