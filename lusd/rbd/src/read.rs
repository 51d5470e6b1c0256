//! Reads through librbd, so that a fenced owner cannot return old data.
//!
//! librbd returns zeroes for each object that its object map calls absent, without asking an OSD. The map of a fenced owner
//! lacks the objects that the next owner has created. A read that has only zeroes from some object therefore completes only
//! after a [check of the fence](StoredImage::check_fence). All other data comes from the OSD at which the next owner would
//! have changed it, and which therefore rejects a fenced client. That does not hold for a parent's data, so each read of a
//! clone has such a check beside it.

use std::sync::Arc;

use lusd_block::buffer;
use lusd_ceph::{Errno, FinishedRead, Image, SubmitError};
use lusd_completion::CompletionQueue;
use lusd_sam::is_zero;
use tokio::runtime::Handle;

use crate::stored_image::StoredImage;

/// Submits a read, which completes on `queue`. `guard` is dropped when librbd is done with the read. Call the function inside
/// a tokio runtime.
pub(crate) fn submit(
    image: &Image,
    stored: &Arc<StoredImage>,
    queue: &Arc<CompletionQueue>,
    token: u64,
    (offset, len): (u64, usize),
    guard: impl Send + 'static,
) -> Result<(), SubmitError> {
    let (stored, runtime, stripe_unit) = (stored.clone(), Handle::current(), image.layout().stripe_unit);
    let beside = stored.may_have_parent(image.header_changes()).then(|| runtime.spawn(stored.check_fence()));
    image.read_inspected(
        queue,
        token,
        (offset, len),
        buffer::with_capacity(len),
        move |read: FinishedRead| {
            drop(guard);
            if let Some(fence) = beside {
                runtime.spawn(async move { read.complete(fence.await.unwrap_or(Err(Errno::ECANCELED))) });
            } else if may_have_hole(read.data(), offset, stripe_unit) {
                let fence = stored.check_fence();
                runtime.spawn(async move { read.complete(fence.await) });
            } else {
                read.complete(Ok(()));
            }
        },
    )
}

/// Returns true if `data`, which was read at `offset`, has only zeroes in one of its stripe units.
fn may_have_hole(data: &[u8], offset: u64, stripe_unit: u64) -> bool {
    let (first, rest) = data.split_at(data.len().min((stripe_unit - offset % stripe_unit) as usize));
    is_zero(first) || rest.chunks(stripe_unit as usize).any(is_zero)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroes_count_only_if_they_are_all_that_was_read_from_a_stripe_unit() {
        for (data, offset, is_suspect) in [
            (&[0, 0][..], 1, true),
            (&[0, 1], 1, false),
            (&[0, 1], 3, true),
            (&[1, 0], 7, true),
            (&[1, 0, 0, 0, 0, 1], 3, true),
            (&[1, 0, 0, 0, 0, 1], 2, false),
        ] {
            assert_eq!(may_have_hole(data, offset, 4), is_suspect, "{data:?} at {offset}");
        }
    }
}
