//! Reads and writes the [notes of ended mappings](lus_map::ended_luns) in the images' headers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use lus_map::ended_luns::{EndNote, NOTE_PREFIX};
use lus_map::{Backend, LuId, LunMapping, LusMap};
use lusd_ceph::{Errno, Image, Pool, ReadOp, WriteOp};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::image;
use super::session::Session;
use crate::cli::error::{Failure, Result};

/// A change of the map waits this long for the next image to answer. It goes on without the others.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of images of one pool with a request in flight.
const IMAGES_PER_POOL: usize = 32;
/// Maximum number of notes in one request.
const PAGE_KEYS: usize = 512;
/// Maximum attempts to update notes that other commands keep changing.
const ATTEMPTS: u32 = 16;

/// Calls `work` with the pool, the image ID and the note keys of each disk that `mappings` of `map` lead to. A pool that hangs
/// delays no other pool, and its disks fail once no image has answered for `timeout`.
pub(crate) async fn for_each_image<'a, T, F>(
    session: &Session,
    map: &LusMap,
    mappings: impl IntoIterator<Item = &'a LunMapping>,
    timeout: Duration,
    work: impl Fn(Pool, String, Vec<String>) -> F + Copy + Send + 'static,
) -> HashMap<LuId, Result<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send,
{
    let mut keys = BTreeMap::<LuId, Vec<String>>::new();
    mappings.into_iter().for_each(|mapping| keys.entry(mapping.lu).or_default().push(EndNote::key(mapping)));
    let (mut tasks, mut limits, mut results) = (JoinSet::new(), HashMap::new(), HashMap::new());
    for (lu, keys) in keys.into_iter().filter_map(|(id, keys)| Some((map.lu(&id)?, keys))) {
        let Backend::Rbd { image: spec, image_id } = lu.backend.clone() else { continue };
        let limit =
            limits.entry(spec.pool().to_owned()).or_insert_with(|| Arc::new(Semaphore::new(IMAGES_PER_POOL)));
        let (cluster, limit, id, pool_id) = (session.cluster.clone(), Arc::clone(limit), lu.id, lu.pool_id);
        results
            .insert(id, Err(Failure::new(Errno::ETIMEDOUT, format!("pool {} does not answer", spec.pool()))));
        tasks.spawn(async move {
            let _permit = limit.acquire().await;
            match image::pool_by_id_or_name(&cluster, pool_id, &spec).await {
                Ok(pool) => (id, work(pool, image_id, keys).await),
                Err(failure) => (id, Err(failure)),
            }
        });
    }
    while let Ok(Some(done)) = tokio::time::timeout(timeout, tasks.join_next()).await {
        results.extend(done.ok());
    }
    results
}

/// Notes that `mappings` of `before` end with `after`. Returns the disks that may lack a note. A deleted image needs none,
/// because a restore withholds all its mappings.
pub(crate) async fn write<'a>(
    session: &Session,
    (before, after): (&LusMap, &LusMap),
    mappings: impl IntoIterator<Item = &'a LunMapping>,
) -> HashMap<LuId, Failure> {
    let note = EndNote::of(after);
    let work = move |pool: Pool, image_id: String, keys: Vec<String>| async move {
        update_image(&pool, &image_id, &keys, |_, found| Some(later(found, note))).await
    };
    let results = for_each_image(session, before, mappings, CHANGE_TIMEOUT, work).await.into_iter();
    results.filter_map(|(lu, it)| Some((lu, it.err().filter(|it| it.errno != Errno::ENOENT)?))).collect()
}

/// Removes the notes of `mappings`, which `map` has made again. One that stays only makes a restore withhold its mapping.
pub(crate) async fn remove(session: &Session, map: &LusMap, mappings: &[LunMapping]) {
    let now = EndNote::of(map);
    let work = move |pool: Pool, image_id: String, keys: Vec<String>| async move {
        update_image(&pool, &image_id, &keys, |_, found| found.filter(|found| found.follows(now))).await
    };
    // A restore would serve a reused LUN without its scan, while the host may still have the device of another disk.
    let mappings = mappings.iter().filter(|it| it.scanned.is_none());
    // The backup's mapping may be writable.
    let mappings = mappings.filter(|it| !it.read_only && map.lu(&it.lu).is_some_and(|lu| !lu.read_only));
    for_each_image(session, map, Vec::from_iter(mappings), CHANGE_TIMEOUT, work).await;
}

/// Adds the notes of the image `from`, which a migration is about to remove, to the image `to`.
///
/// # Errors
/// Any RADOS error, except for a missing `from`.
pub(crate) async fn carry_over(from: (&Pool, &str), to: (&Pool, &str)) -> Result<()> {
    let (header, mut after) = (Image::header_object_of(from.1), String::new());
    loop {
        let page =
            match from.0.read(&header, ReadOp::new().omap_vals(after, NOTE_PREFIX, PAGE_KEYS as u64)).await {
                Err(error) if error.is_not_found() => return Ok(()),
                page => page?.omap,
            };
        let keys = Vec::from_iter(page.keys().cloned());
        let Some(last) = keys.last() else { return Ok(()) };
        let merge = |key: &str, found| EndNote::parse(&page[key]).map(|note| later(found, note)).or(found);
        update_image(to.0, to.1, &keys, merge).await?;
        after = last.clone();
    }
}

fn later(found: Option<EndNote>, note: EndNote) -> EndNote {
    found.filter(|found| found.follows(note)).unwrap_or(note)
}

/// Reads the notes of an object under `keys`.
///
/// # Errors
/// ENOENT for a missing object.
pub(crate) async fn read(pool: &Pool, object: &str, keys: &[String]) -> Result<HashMap<String, Vec<u8>>> {
    let mut notes = HashMap::new();
    for page in keys.chunks(PAGE_KEYS) {
        let found = pool.read(object, ReadOp::new().omap_vals_by_keys(page)).await?.omap;
        notes.extend(found.into_iter().map(|(key, raw)| (key, raw.to_vec())));
    }
    Ok(notes)
}

async fn update_image(
    pool: &Pool,
    image_id: &str,
    keys: &[String],
    change: impl Fn(&str, Option<EndNote>) -> Option<EndNote>,
) -> Result<()> {
    update(pool, &Image::header_object_of(image_id), keys, EndNote::parse, change).await
}

/// Replaces the note under each of `keys` with the result of `change`, by compare-and-set.
///
/// # Errors
/// ENOENT for a missing object; EBUSY if other commands keep changing these notes.
pub(super) async fn update<N: Clone + PartialEq + ToString>(
    pool: &Pool,
    object: &str,
    keys: &[String],
    parse: fn(&[u8]) -> Option<N>,
    change: impl Fn(&str, Option<N>) -> Option<N>,
) -> Result<()> {
    'pages: for page in keys.chunks(PAGE_KEYS) {
        for _ in 0..ATTEMPTS {
            let stored = read(pool, object, page).await?;
            let (mut write, mut set, mut removed) = (WriteOp::new().assert_exists(), Vec::new(), Vec::new());
            for key in page {
                let raw = stored.get(key).cloned().unwrap_or_default();
                let found = parse(&raw);
                match change(key, found.clone()) {
                    next if next == found => continue,
                    Some(next) => set.push((key, next.to_string())),
                    None => removed.push(key),
                }
                write = write.omap_cmp_eq(key, raw);
            }
            if set.is_empty() && removed.is_empty() {
                continue 'pages;
            }
            match pool.write(object, write.omap_set(set).omap_rm_keys(removed)).await {
                Ok(_) => continue 'pages,
                Err(error) if error.errno() == Errno::ECANCELED => {}
                Err(error) => return Err(error.into()),
            }
        }
        return Err(Failure::new(Errno::EBUSY, "other commands keep changing its notes"));
    }
    Ok(())
}
