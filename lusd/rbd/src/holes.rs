//! Answers [`Primitive::Hole`](lusd_block::backend::Primitive::Hole), for zero detection.
//!
//! librbd's object map is no proof of a hole, for the reasons in [`crate::deallocation`]. Each query therefore asks the OSDs
//! whether the objects exist, and no reply is cached. If none exists, the range held zeroes while the write was in flight.
//! Any other reply means that the range is no hole.

use std::sync::Arc;

use bytes::BytesMut;
use lusd_completion::{CompletionQueue, Mapped, Op, OpBuffers};
use tokio::task::JoinSet;
use tracing::debug;

use crate::stored_image::StoredImage;

/// The most objects that are queried for one write. The longest write has nine of 1 MiB.
const OBJECTS_MAX: u64 = 32;

/// Starts a query, which completes on `queue`. Call it inside a tokio runtime.
pub(crate) fn query(
    image: &Arc<StoredImage>,
    queue: &Arc<CompletionQueue>,
    token: u64,
    (offset, len): (u64, u64),
    header_changes: u64,
) {
    let (image, mut op) = (image.clone(), Op::new(queue, token, None, OpBuffers::None, 0));
    tokio::spawn(async move {
        if is_hole(&image, offset, len, header_changes).await {
            op.set_buffers(OpBuffers::Read(BytesMut::from(Mapped::write([(offset, len)]))));
        }
        op.end(0);
    });
}

/// Returns true if the OSDs reply that no object of the range exists.
async fn is_hole(image: &StoredImage, offset: u64, len: u64, header_changes: u64) -> bool {
    let described = image.describe(header_changes).await;
    let Ok(description) = described.inspect_err(|error| debug!(%error, "cannot check the image for holes"))
    else {
        return false;
    };
    let size = description.objects.object_size;
    let objects = offset / size..(offset + len).div_ceil(size);
    if !description.has_holes
        || offset + len > description.objects.end
        || objects.end - objects.start > OBJECTS_MAX
    {
        return false;
    }
    let mut queries = JoinSet::from_iter(objects.map(|object| description.clone().size_of(object)));
    while let Some(reply) = queries.join_next().await {
        if !matches!(reply, Ok(Ok(None))) {
            return false;
        }
    }
    true
}
