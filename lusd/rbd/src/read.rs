//! Reads through librbd, so that a fenced owner cannot return old data.
//!
//! librbd returns zeroes for each object that its object map calls absent, without asking an OSD. The map of a fenced owner
//! lacks the objects that the next owner has created. A read that has only zeroes from some object therefore completes only
//! after a [check of the fence](StoredImage::check_fence). All other data comes from the OSD at which the next owner would
//! have changed it, and which therefore rejects a fenced client. That does not hold for a parent's data, so each read of a
//! clone has such a check beside it. So does a read that will probably find a hole, which saves a round trip.

use std::sync::Arc;

use lusd_block::buffer;
use lusd_ceph::{Errno, FinishedRead, Image, SubmitError};
use lusd_common::crash_context;
use lusd_completion::CompletionQueue;
use lusd_sam::is_zero;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::ceph::Osds;
use crate::spawn_for_lu;
use crate::stored_image::StoredImage;

/// Submits a read, which completes on `queue`. `expects_hole` is only a hint. `guard` is dropped when librbd is done with the read. Call the function inside
/// a tokio runtime.
pub(crate) fn submit(
    image: &Image,
    stored: &Arc<StoredImage>,
    queue: &Arc<CompletionQueue>,
    token: u64,
    (offset, len): (u64, usize),
    expects_hole: bool,
    guard: impl Send + 'static,
) -> Result<(), SubmitError> {
    let check =
        ReadCheck::begin(stored, image.header_changes(), (offset, image.layout().stripe_unit), expects_hole);
    let runtime = Handle::current();
    let lu = crash_context::lu();
    image.read_inspected(
        queue,
        token,
        (offset, len),
        buffer::with_capacity(len),
        move |read: FinishedRead| {
            drop(guard);
            crash_context::call_for(lu, || match check.fence_for(read.data()) {
                Some(fence) => {
                    runtime.spawn(crash_context::inherit(async move { read.complete(fence.await) }));
                }
                None => read.complete(Ok(())),
            });
        },
    )
}

/// Decides whether the data of one read needs a check of the fence.
pub(crate) struct ReadCheck<O: Osds> {
    stored: Arc<StoredImage<O>>,
    may_have_parent: bool,
    /// The check that runs beside the read.
    beside: Option<JoinHandle<Result<(), Errno>>>,
    offset: u64,
    stripe_unit: u64,
}

impl<O: Osds> ReadCheck<O> {
    /// Call this function inside a tokio runtime, before librbd gets the read.
    pub(crate) fn begin(
        stored: &Arc<StoredImage<O>>,
        header_changes: u64,
        (offset, stripe_unit): (u64, u64),
        expects_hole: bool,
    ) -> Self {
        let may_have_parent = stored.may_have_parent(header_changes);
        let beside = (may_have_parent || expects_hole).then(|| spawn_for_lu(stored.check_fence()));
        Self { stored: stored.clone(), may_have_parent, beside, offset, stripe_unit }
    }

    /// Returns the check that must succeed before the host gets `data`, if there is one.
    pub(crate) fn fence_for(self, data: &[u8]) -> Option<impl Future<Output = Result<(), Errno>> + use<O>> {
        (self.may_have_parent || may_have_hole(data, self.offset, self.stripe_unit)).then_some(async move {
            match self.beside {
                Some(fence) => fence.await.unwrap_or(Err(Errno::ECANCELED)),
                None => self.stored.check_fence().await,
            }
        })
    }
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
        for (data, offset, is_unverified) in [
            (&[0, 0][..], 1, true),
            (&[0, 1], 1, false),
            (&[0, 1], 3, true),
            (&[1, 0], 7, true),
            (&[1, 0, 0, 0, 0, 1], 3, true),
            (&[1, 0, 0, 0, 0, 1], 2, false),
        ] {
            assert_eq!(may_have_hole(data, offset, 4), is_unverified, "{data:?} at {offset}");
        }
    }
}
