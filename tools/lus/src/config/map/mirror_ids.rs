//! Recognizes a backup's images on another cluster by their global mirror IDs. An image's name is no proof: another image
//! may have taken it since the backup, and would get the disk's WWN.
//!
//! An image gets a new ID when its copy is replaced. The backup can be older or newer than the copy, so both list the former IDs.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use lus_map::backup::MirrorIds;
use lus_map::{Backend, ImageSpec, LuId, LusMap};
use lusd_ceph::{Errno, ImageLocation, Pool, WriteOp};
use lusd_safeguards::former_mirror_ids;
use tokio::time::timeout;

use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;

/// The object that carries the IDs from `lus map restore` to `lus map enable`.
const OBJECT: &str = "lus_mirror_ids";
/// How long a backup waits for one pool. The configuration must be saved even if a pool hangs.
const POOL_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the IDs of the map's mirrored images, for a backup.
pub(super) async fn collect(session: &Session, map: &LusMap) -> Result<MirrorIds> {
    if !map.meta().is_enabled() {
        return load(session, map).await;
    }
    let (mut ids, mut pools) = (MirrorIds::new(), HashMap::new());
    for lu in Vec::from_iter(map.lus()) {
        let Backend::Rbd { image: spec, image_id } = &lu.backend else { continue };
        let (mirrored, pool) = match pools.entry((spec.pool(), spec.namespace())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let read = async {
                    let pool = image::pool_of(&session.cluster, lu, spec).await?;
                    Ok::<_, Failure>((pool.mirror_ids().await?, Some(pool)))
                };
                entry.insert(timeout(POOL_TIMEOUT, read).await.ok().and_then(Result::ok).unwrap_or_else(
                    || {
                        print_stderr(format_args!(
                            "pool {} cannot be read, so another site would identify its images only by name",
                            spec.pool()
                        ));
                        (BTreeMap::new(), None)
                    },
                ))
            }
        };
        let Some(global) = mirrored.get(image_id) else { continue };
        ids.insert(key(&lu.id, 0), global.clone());
        let Some(readable) = pool else { continue };
        match timeout(POOL_TIMEOUT, former_mirror_ids(readable, image_id, global)).await {
            Ok(former) => {
                ids.extend((1..).zip(former.unwrap_or_default()).map(|(age, id)| (key(&lu.id, age), id)))
            }
            Err(_) => *pool = None,
        }
    }
    Ok(ids)
}

/// The key of a disk's present ID, or of its former ones, which earlier releases ignore.
fn key(lu: &LuId, age: usize) -> String {
    if age == 0 { lu.to_string() } else { format!("{lu}/{age}") }
}

/// The IDs that a backup has for a disk, newest first.
pub(super) fn of_disk<'a>(ids: &'a MirrorIds, lu: &LuId) -> Vec<&'a String> {
    (0..).map_while(|age| ids.get(&key(lu, age))).collect()
}

/// The prefix of the keys for one restored map. A restore by an older version leaves the previous keys behind.
fn prefix(map: &LusMap) -> String {
    format!("{}/", map.meta().created.0)
}

/// Stores a backup's IDs for the restored `map`.
pub(super) async fn store(session: &Session, map: &LusMap, ids: &MirrorIds) -> Result<()> {
    let entries = ids.iter().map(|(lu, global)| (prefix(map) + lu, global.clone()));
    let op = WriteOp::new().create(false).omap_clear().omap_set(entries);
    session.cluster.pool(session.lus_pool(), None).await?.write(OBJECT, op).await?;
    Ok(())
}

/// Reads the IDs that the restore of `map` has stored.
pub(super) async fn load(session: &Session, map: &LusMap) -> Result<MirrorIds> {
    let (pool, prefix) = (session.cluster.pool(session.lus_pool(), None).await?, prefix(map));
    let stored = match pool.snapshot(OBJECT, &prefix).await {
        Err(error) if error.errno() == Errno::ENOENT => return Ok(MirrorIds::new()),
        stored => stored?.omap,
    };
    let entries =
        stored.iter().filter_map(|(key, raw)| Some((key.strip_prefix(&prefix)?, str::from_utf8(raw).ok()?)));
    Ok(entries.map(|(lu, global)| (lu.to_owned(), global.to_owned())).collect())
}

/// The IDs of this cluster's mirrored images, read once for each pool and namespace.
#[derive(Default)]
pub(super) struct LocalIds {
    present: HashMap<(i64, String), BTreeMap<String, String>>,
    /// The former IDs of the images that were asked for, by their present one.
    former: HashMap<String, Vec<String>>,
}

impl LocalIds {
    async fn of(&mut self, pool: &Pool) -> Result<&BTreeMap<String, String>> {
        Ok(match self.present.entry((pool.id(), pool.namespace().to_owned())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(pool.mirror_ids().await?),
        })
    }

    /// Whether a mirrored image had one of the IDs `wanted` before its copy was replaced.
    async fn had(&mut self, pool: &Pool, image_id: &str, global: &str, wanted: &[&String]) -> Result<bool> {
        let former = match self.former.entry(global.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(match former_mirror_ids(pool, image_id, global).await {
                Err(error) if error.is_not_found() => Vec::new(),
                former => former?,
            }),
        };
        Ok(former.iter().any(|id| wanted.contains(&id)))
    }

    /// Whether the image is known not to be the one with the global IDs `wanted`. An image has no such ID if it was
    /// copied by other means, or if mirroring was disabled after its promotion.
    pub(super) async fn is_other_image(
        &mut self,
        pool: &Pool,
        image_id: &str,
        wanted: &[&String],
    ) -> Result<bool> {
        match self.of(pool).await?.get(image_id).cloned() {
            None => Ok(self.find(pool, wanted).await?.is_some()),
            Some(id) => Ok(!wanted.contains(&&id) && !self.had(pool, image_id, &id, wanted).await?),
        }
    }

    /// The ID of the image that has or had one of the global IDs `wanted`.
    async fn find(&mut self, pool: &Pool, wanted: &[&String]) -> Result<Option<String>> {
        let ids = self.of(pool).await?.clone();
        let mut found = ids.iter().find(|(_, id)| wanted.contains(id)).map(|(image_id, _)| image_id);
        for (image_id, id) in &ids {
            if found.is_none() && self.had(pool, image_id, id, wanted).await? {
                found = Some(image_id);
            }
        }
        Ok(found.cloned())
    }

    /// The present name of the image with the global IDs `wanted`.
    pub(super) async fn name_of(&mut self, pool: &Pool, wanted: &[&String]) -> Result<Option<ImageSpec>> {
        let Some(image_id) = self.find(pool, wanted).await? else { return Ok(None) };
        Ok(match pool.find_images(&[image_id]).await?.pop() {
            Some(ImageLocation::Named(name)) => ImageSpec::new(pool.name(), pool.namespace(), &name).ok(),
            _ => None,
        })
    }
}
