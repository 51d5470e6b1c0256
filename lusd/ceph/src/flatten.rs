//! Flattens a clone safely, even if its object map wrongly lists objects that do not exist.
//!
//! librbd enters an object in the object map before it copies the object up from the parent. If the client dies or is
//! fenced in between, the object map lists an object that does not exist. Reads still find the parent's data, but a
//! flatten skips the object, so the data is lost once the parent is detached (Ceph tracker 68998).
//! `lusd_safeguards::copy_up_all` must therefore run before each attempt to flatten.
//!
//! No other flatten may run meanwhile. Once the parent is detached, a trim removes its object, and an OSD cannot tell
//! that object from one that a late copy-up has to create.

use lusd_ceph_sys as sys;
use tokio::task::JoinSet;

use crate::admin::on_progress_or_stop;
use crate::error::check;
use crate::object_map::{MAP_CHUNK, MAP_HEADER_BYTES, STATES_PER_BYTE, listed};
use crate::{Error, Image, ImageHeader, Pool, ReadOp, Result};

/// Maximum number of concurrent object lookups.
const LOOKUPS: usize = 64;
/// Maximum size of one image read, in bytes.
const READ_CHUNK: u64 = 4 << 20;

/// The name of an image's data object `number`.
pub fn object_name(header: &ImageHeader, number: u64) -> String {
    format!("{}.{number:016x}", header.object_prefix)
}

/// The offsets in the image of an object's stripe units, in order.
fn stripe_units(header: &ImageHeader, number: u64) -> impl Iterator<Item = u64> + use<> {
    let (layout, unit) = (header.layout, header.layout.contiguous());
    let (set, column) = (number / layout.stripe_count, number % layout.stripe_count);
    let start = set * layout.object_size * layout.stripe_count + column * unit;
    (0..layout.object_size / unit).map(move |row| start + row * unit * layout.stripe_count)
}

/// Returns the object numbers in `numbers` whose objects do not exist.
async fn missing(data: &Pool, header: &ImageHeader, numbers: Vec<u64>) -> Result<Vec<u64>> {
    let (mut numbers, mut lookups, mut missing) = (numbers.into_iter(), JoinSet::new(), Vec::new());
    loop {
        for number in numbers.by_ref().take(LOOKUPS - lookups.len()) {
            let (data, name) = (data.clone(), object_name(header, number));
            lookups.spawn(async move { (number, data.read(&name, ReadOp::new().stat()).await) });
        }
        let Some(found) = lookups.join_next().await else { return Ok(missing) };
        match found.map_err(|_| Error::Shutdown { op: "stat" })? {
            (number, Err(error)) if error.is_not_found() => missing.push(number),
            (_, found) => drop(found?),
        }
    }
}

impl Image {
    /// Returns the objects that the object map lists but that do not exist, if they overlap the parent. `pool` holds the
    /// image's header and `data` its data objects.
    ///
    /// # Errors
    /// Any RADOS or librbd error.
    pub async fn unfinished_copyups(&self, pool: &Pool, data: &Pool) -> Result<Vec<u64>> {
        let (header, overlap) = (pool.image_header(self.id(), &[]).await?, self.overlap().await?);
        let count = header.layout.stripe_count;
        let objects = overlap.div_ceil(header.layout.object_size * count) * count;
        let (map, bytes) = (format!("rbd_object_map.{}", self.id()), objects.div_ceil(STATES_PER_BYTE));
        let reads_parent =
            |number: &u64| stripe_units(&header, *number).next().is_some_and(|at| at < overlap);
        let mut unfinished = Vec::new();
        for at in (0..bytes.div_ceil(MAP_CHUNK)).map(|chunk| chunk * MAP_CHUNK) {
            let read = ReadOp::new().read(MAP_HEADER_BYTES + at, MAP_CHUNK.min(bytes - at) as usize);
            let states = match pool.read(&map, read).await {
                Err(error) if error.is_not_found() => break,
                reply => reply?.data,
            };
            let numbers = listed(&states, at * STATES_PER_BYTE).filter(reads_parent).collect();
            unfinished.extend(missing(data, &header, numbers).await?);
        }
        Ok(unfinished)
    }

    /// Asks the header, because a read-only handle keeps reading the parent after another client's flatten has ended. A
    /// copy-up would then undo a host's trim, or store data that the parent got after its snapshot was removed. This
    /// only narrows the race with a flatten that the caller cannot exclude, such as that of `rbd`.
    pub async fn still_has_parent(&self) -> Result<bool> {
        Ok(self.header_pool()?.image_header(self.id(), &[]).await?.head_parent().is_some())
    }

    /// Reads the image data that maps to object `number`, up to image offset `end`.
    pub async fn read_object(&self, header: &ImageHeader, number: u64, end: u64) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        for start in stripe_units(header, number) {
            let end = end.min(start + header.layout.contiguous());
            for at in (start..end).step_by(READ_CHUNK as usize) {
                content.extend(self.read_at(at, READ_CHUNK.min(end - at) as usize).await?);
            }
        }
        Ok(content)
    }

    /// Returns the parent overlap: the number of leading bytes that the image may read from its parent.
    pub async fn overlap(&self) -> Result<u64> {
        self.call("rbd_get_overlap", |inner| {
            let mut overlap = 0;
            // SAFETY: the handle is live and `overlap` is a valid out pointer.
            let rc = unsafe { sys::rbd_get_overlap(inner.raw(), &raw mut overlap) };
            check("rbd_get_overlap", inner.name(), rc).map(|_| overlap)
        })
        .await
    }

    /// Copies the parent's data into the image and detaches it from the parent. If another client holds the exclusive
    /// lock, that client does the work. `progress` is as for [`roll_back`](Self::roll_back).
    ///
    /// If the owner of the exclusive lock disappears, librbd restarts the flatten automatically. If the restarted
    /// flatten runs in this client, it is cancelled, so that the caller can finish incomplete copyups first.
    ///
    /// # Errors
    /// ECANCELED for such a restart; EINVAL for an image without a parent; EROFS if the lock owner rejects the request.
    pub async fn flatten(&self, mut progress: impl FnMut(u64, u64) + Send + 'static) -> Result<()> {
        self.require_room_in_journal().await?;
        self.call("rbd_flatten_with_progress", move |inner| {
            let mut last = None;
            let mut report = |offset, total| {
                progress(offset, total);
                if last.replace(offset).is_some_and(|last| offset <= last) { -libc::ECANCELED } else { 0 }
            };
            let (callback, arg) = on_progress_or_stop(&mut report);
            // SAFETY: the handle is live. The argument has the type that the callback expects and outlives the call.
            let rc = unsafe { sys::rbd_flatten_with_progress(inner.raw(), callback, arg) };
            check("rbd_flatten_with_progress", inner.name(), rc).map(drop)
        })
        .await
    }
}
