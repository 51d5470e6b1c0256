//! Copies objects of a clone up from its parent with one RADOS request each, without librbd's write path.
//!
//! If the clone has snapshots, librbd's flatten sends the parent's data and an empty write as two requests
//! (`CopyupRequest::copyup`). If a full pool refuses only the first, an empty object hides the parent's data for ever. Both
//! requests are harmless once the object exists. librbd's flatten also skips an object whose copy-up was interrupted, and so
//! does the next owner that replays it from a journal. Every flatten therefore begins here, and may then get snapshots.
//!
//! A copy-up changes no content and only creates a missing object, so it needs no lock, and hosts may keep writing. The
//! object is first entered in the stored object maps. The lock's owner keeps its own map in memory, and so reads the
//! parent until it repeats the copy-up, which the OSD then ignores.

use std::sync::Arc;
use std::time::Duration;

use lusd_ceph::{
    Errno, Error, Features, Image, ImageHeader, MigrationState, Pool, ReadOp, Result, WriteOp, object_name,
};
use tokio::task::JoinSet;

/// The number of objects in flight. It is librbd's default for a flatten.
const COPY_UPS_MAX: usize = 10;
/// Pages of zeroes are not stored.
const PAGE_BYTES: usize = 4096;
/// The time that a new snapshot gets to store its object map. An interrupted snapshot never does.
const SNAPSHOT_MAP_WAIT: Duration = Duration::from_secs(3);
/// The input with which `assert_snapc_seq` returns ERANGE if the object exists, even if only in a snapshot.
const ASSERT_ABSENT: &[u8] = &[0; 9];

/// The policy of a copy-up for a snapshot that has no object map.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MissingMap {
    Defer,
    Ignore,
}

/// The data objects of one clone.
struct CloneObjects {
    image: Image,
    header: ImageHeader,
    data: Pool,
    overlap: u64,
}

impl CloneObjects {
    /// Returns `None` for an image without a parent, and for one that still reads from a migration's source. A migration
    /// copies each snapshot's version of an object, one request after the other.
    async fn of(image: &Image) -> Result<Option<Self>> {
        let pool = image.header_pool()?;
        let header = pool.image_header(image.id(), &[]).await?;
        let is_migrating = header.migration.as_ref().is_some_and(|it| it.state != MigrationState::Executed);
        if is_migrating || header.head_parent().is_none() {
            return Ok(None);
        }
        let data = match header.data_pool_id {
            Some(id) => pool.cluster().pool_by_id(id, Some(pool.namespace())).await?,
            None => pool.clone(),
        };
        Ok(Some(Self { image: image.clone(), header, data, overlap: image.overlap().await? }))
    }

    /// Returns false if the copy-up is deferred.
    async fn copy_up(&self, number: u64, missing_map: MissingMap) -> Result<bool> {
        let name = object_name(&self.header, number);
        match self.data.read(&name, ReadOp::new().stat()).await {
            Err(error) if error.is_not_found() => {}
            found => return found.map(|_| true),
        }
        // librbd needs no second request for a parent's zeroes.
        let Some(input) = encode_sparse(&self.image.read_object(&self.header, number, self.overlap).await?)
        else {
            return Ok(true);
        };
        if !self.image.still_has_parent().await? {
            return Ok(true);
        }
        if self.header.features.contains(Features::OBJECT_MAP)
            && !self.image.header_pool()?.list_in_all_maps(self.image.id(), number).await?
            && missing_map == MissingMap::Defer
        {
            return Ok(false);
        }
        // Without a snapshot context, the content also applies to all snapshots.
        let copy_up = WriteOp::new().exec(c"rbd", c"assert_snapc_seq", ASSERT_ABSENT).exec(
            c"rbd",
            c"sparse_copyup",
            input,
        );
        match self.data.write(&name, copy_up).await {
            Err(error) if error.errno() != Errno::ERANGE => Err(error),
            _ => Ok(true),
        }
    }

    /// Returns the deferred objects. After an error, it waits for the copy-ups in flight.
    async fn copy_up_each(
        self: &Arc<Self>,
        mut numbers: impl Iterator<Item = u64>,
        missing_map: MissingMap,
        on_copied: &mut impl FnMut(),
    ) -> Result<Vec<u64>> {
        let (mut tasks, mut deferred) = (JoinSet::new(), Vec::new());
        loop {
            for number in numbers.by_ref().take(COPY_UPS_MAX - tasks.len()) {
                let objects = self.clone();
                let copy_up = async move { (number, objects.copy_up(number, missing_map).await) };
                tasks.spawn(lusd_common::crash_context::inherit(copy_up));
            }
            let Some(ended) = tasks.join_next().await else { return Ok(deferred) };
            match ended.map_err(|_| Error::Shutdown { op: "sparse_copyup" })? {
                (_, Ok(true)) => on_copied(),
                (number, Ok(false)) => deferred.push(number),
                (_, Err(error)) => {
                    while tasks.join_next().await.is_some() {}
                    return Err(error);
                }
            }
        }
    }
}

/// Encodes the input of `sparse_copyup`: the offset and length of each extent, and then their data. Returns `None` if
/// `content` is all zeroes.
fn encode_sparse(content: &[u8]) -> Option<Vec<u8>> {
    let mut extents = Vec::<(usize, usize)>::new();
    for (offset, page) in (0..).step_by(PAGE_BYTES).zip(content.chunks(PAGE_BYTES)) {
        match extents.last_mut() {
            _ if [0; PAGE_BYTES].starts_with(page) => {}
            Some((start, len)) if *start + *len == offset => *len += page.len(),
            _ => extents.push((offset, page.len())),
        }
    }
    let mut input = (extents.len() as u32).to_le_bytes().to_vec();
    for &(offset, len) in &extents {
        input.extend((offset as u64).to_le_bytes());
        input.extend((len as u64).to_le_bytes());
    }
    input.extend(extents.iter().map(|&(_, len)| len as u32).sum::<u32>().to_le_bytes());
    for &(offset, len) in &extents {
        input.extend_from_slice(&content[offset..offset + len]);
    }
    (!extents.is_empty()).then_some(input)
}

/// Copies up each missing object for which the parent has data. `progress` gets the objects done and their total.
///
/// # Errors
/// ENOSPC or EDQUOT in a full pool; any RADOS or librbd error.
pub async fn copy_up_all(image: &Image, mut progress: impl FnMut(u64, u64)) -> Result<()> {
    let Some(objects) = CloneObjects::of(image).await?.map(Arc::new) else { return Ok(()) };
    let layout = objects.header.layout;
    let total = objects.overlap.div_ceil(layout.object_size * layout.stripe_count) * layout.stripe_count;
    let mut done = 0;
    let mut on_copied = || {
        done += 1;
        progress(done, total);
    };
    let deferred = objects.copy_up_each(0..total, MissingMap::Defer, &mut on_copied).await?;
    if !deferred.is_empty() {
        tokio::time::sleep(SNAPSHOT_MAP_WAIT).await;
        objects.copy_up_each(deferred.into_iter(), MissingMap::Ignore, &mut on_copied).await?;
    }
    Ok(())
}

/// Like [`Image::copy_up`] for the objects with these numbers, but without an entry in the journal. The caller holds
/// the lock, and changes the objects next.
///
/// # Errors
/// As [`copy_up_all`].
pub async fn copy_up_directly(image: &Image, numbers: Vec<u64>) -> Result<()> {
    let Some(objects) = CloneObjects::of(image).await?.map(Arc::new) else { return Ok(()) };
    objects.copy_up_each(numbers.into_iter(), MissingMap::Ignore, &mut || ()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_with_data_are_encoded() {
        assert_eq!(encode_sparse(&[0; 5000]), None);
        let content = [vec![0; 4096], vec![1; 8192], vec![0; 4096], vec![2; 3]].concat();
        let extents = [4096, 8192, 16384, 3].map(u64::to_le_bytes).concat();
        let expected = [vec![2, 0, 0, 0], extents, vec![3, 32, 0, 0], vec![1; 8192], vec![2; 3]].concat();
        assert_eq!(encode_sparse(&content), Some(expected));
    }
}
