//! Flattens a clone safely, even if its object map wrongly lists objects that do not exist.
//!
//! librbd enters an object in the object map before it copies the object up from the parent. If the client dies or is
//! fenced in between, the object map lists an object that does not exist. Reads still find the parent's data, but a
//! flatten skips the object, so the data is lost once the parent is detached (Ceph tracker 68998).
//! `lusd_safeguards::copy_up_all` must therefore run before each attempt to flatten.
//!
//! No other flatten may run meanwhile. Once the parent is detached, a trim removes its object, and an OSD cannot tell
//! that object from one that a late copy-up has to create.

use std::sync::Weak;

use lusd_ceph_sys as sys;

use crate::error::check;
use crate::maintenance::data_objects::{DataObjects, SCAN_STEP, missing};
use crate::rbd::admin::on_progress_or_stop;
use crate::rbd::image::Inner;
use crate::rbd::object_map::{is_listed, map_name};
use crate::{Error, Features, Image, ImageHeader, Pool, Result};

/// Maximum size of one image read, in bytes.
const READ_CHUNK: u64 = 4 << 20;

/// The offsets in the image of an object's stripe units, in order.
fn stripe_units(header: &ImageHeader, number: u64) -> impl Iterator<Item = u64> + use<> {
    let (layout, unit) = (header.layout, header.layout.contiguous());
    let (set, column) = (number / layout.stripe_count, number % layout.stripe_count);
    let start = set * layout.object_size * layout.stripe_count + column * unit;
    (0..layout.object_size / unit).map(move |row| start + row * unit * layout.stripe_count)
}

/// Returns the objects that the map lists but that do not exist, among those that begin before `overlap`. The scan stops
/// early once `is_wanted` returns false.
async fn listed_but_missing(
    (pool, data): (&Pool, &Pool),
    (image_id, header): (&str, &ImageHeader),
    overlap: u64,
    is_wanted: impl Fn() -> bool,
) -> Result<Vec<u64>> {
    let (map, objects) = (map_name(image_id, None), header.layout.objects_of(0..overlap).end);
    let reads_parent = |number: &u64| stripe_units(header, *number).next().is_some_and(|at| at < overlap);
    let mut unfinished = Vec::new();
    for first in (0..objects).step_by(SCAN_STEP as usize) {
        if !is_wanted() {
            break;
        }
        let states = (first..).zip(pool.states(&map, first..objects.min(first + SCAN_STEP)).await?);
        let listed = states.filter(|(_, state)| is_listed(*state)).map(|(number, _)| number);
        unfinished.extend(missing(data, header, listed.filter(reads_parent).collect()).await?);
    }
    Ok(unfinished)
}

/// Completes the interrupted copy-ups of a served clone beside another client's flatten, and returns their number. They
/// pass through librbd, which orders them with the end of the flatten. Only a copy-up keeps `image` open.
pub(crate) async fn finish_copy_ups(
    pool: &Pool,
    image_id: &str,
    image: &Weak<Inner>,
    is_running: impl Fn() -> bool,
) -> Result<usize> {
    let DataObjects { header, data, .. } = DataObjects::of(pool, image_id).await?;
    let open = || image.upgrade().filter(|_| is_running()).map(|inner| Image { inner });
    // See `Image::copy_up` for journaling.
    let is_possible = header.head_parent().is_some() && !header.features.contains(Features::JOURNALING);
    let overlap = match open().filter(|_| is_possible) {
        Some(image) => image.overlap().await?,
        None => return Ok(0),
    };
    let unfinished = listed_but_missing((pool, &data), (image_id, &header), overlap, &is_running).await?;
    for offset in unfinished.iter().filter_map(|number| stripe_units(&header, *number).next()) {
        let Some(image) = open() else { break };
        let failed =
            |errno| Error::Os { op: "rbd_aio_compare_and_write", object: image_id.to_owned(), errno };
        image.copy_up(offset).map_err(failed)?.await.map_err(failed)?;
    }
    Ok(unfinished.len())
}

impl Image {
    /// Returns the objects that the object map lists but that do not exist, if they overlap the parent.
    ///
    /// # Errors
    /// Any RADOS or librbd error.
    pub async fn unfinished_copyups(&self) -> Result<Vec<u64>> {
        let pool = self.header_pool()?;
        let DataObjects { header, data, .. } = DataObjects::of(pool, self.id()).await?;
        listed_but_missing((pool, &data), (self.id(), &header), self.overlap().await?, || true).await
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
