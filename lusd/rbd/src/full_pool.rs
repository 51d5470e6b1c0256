//! Deallocates a range of an image without snapshots or a parent, in a way that takes no space.
//!
//! librbd removes the objects that a range covers entirely. The two ends of the range need care:
//! * A part that reaches the end of its object becomes a truncation. That raises the size of a shorter object, so a full
//!   pool refuses it.
//! * An erasure-coded pool zeroes any other part by writing zeroes, also into holes.
//!
//! So the ends are read, and only their pages with data are zeroed.

use std::ops::Range;

use lusd_ceph::Errno;
use lusd_sam::is_zero;

use crate::ceph::Librbd;

/// The length of one read. It also limits the requests that follow the read, to 128.
const READ_BYTES: u64 = 1 << 20;

/// Deallocates `range`. The caller checks the fence.
pub(crate) async fn deallocate(image: &impl Librbd, range: Range<u64>) -> Result<(), Errno> {
    let set_bytes = image.layout().object_size * image.layout().stripe_count;
    let whole = range.start.next_multiple_of(set_bytes)..range.end / set_bytes * set_bytes;
    if whole.is_empty() {
        return zero_data(image, range).await;
    }
    image.zero(whole.start, whole.end - whole.start, false).await?;
    zero_data(image, range.start..whole.start).await?;
    zero_data(image, whole.end..range.end).await
}

/// Goes backwards, because an OSD truncates an object whose last bytes are zeroed. That frees space in any pool.
async fn zero_data<L: Librbd>(image: &L, mut range: Range<u64>) -> Result<(), Errno> {
    while !range.is_empty() {
        let start = range.start.max((range.end - 1) / READ_BYTES * READ_BYTES);
        let data = image.read(start, (range.end - start) as usize).await?;
        image.zero_all(extents_with_data(start, &data, L::PAGE_BYTES), false).await?;
        range.end = start;
    }
    Ok(())
}

/// Returns the runs of pages that are not zero, as offset and length. `data` was read at `offset`.
fn extents_with_data(mut offset: u64, data: &[u8], page_bytes: u64) -> Vec<(u64, u64)> {
    let (first, rest) = data.split_at(data.len().min((page_bytes - offset % page_bytes) as usize));
    let mut extents = Vec::<(u64, u64)>::new();
    for page in [first].into_iter().chain(rest.chunks(page_bytes as usize)) {
        match extents.last_mut() {
            _ if is_zero(page) => {}
            Some((start, len)) if *start + *len == offset => *len += page.len() as u64,
            _ => extents.push((offset, page.len() as u64)),
        }
        offset += page.len() as u64;
    }
    extents
}
