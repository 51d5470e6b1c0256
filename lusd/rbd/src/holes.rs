//! Answers [`Primitive::Hole`](lusd_block::backend::Primitive::Hole), for zero detection.
//!
//! librbd's object map is no proof of a hole, for the reasons in [`crate::deallocation`]. Each query therefore asks the OSDs
//! whether the objects exist, and no reply is cached. If none exists, the range held zeroes while the write was in flight.
//! Any other reply means that the range is no hole.

use tokio::task::JoinSet;
use tracing::debug;

use crate::ceph::Osds;
use crate::stored_image::StoredImage;

/// The most objects that are queried for one write. The longest write has nine of 1 MiB.
const OBJECTS_MAX: u64 = 32;

/// Returns true if the OSDs reply that no object of the range exists.
pub(crate) async fn is_hole(
    image: &StoredImage<impl Osds>,
    offset: u64,
    len: u64,
    header_changes: u64,
) -> bool {
    let described = image.describe(header_changes).await;
    let Ok(description) = described.inspect_err(|error| debug!(%error, "cannot check the image for holes"))
    else {
        return false;
    };
    let size = description.header.object_size;
    let objects = offset / size..(offset + len).div_ceil(size);
    if !description.header.has_holes
        || offset + len > description.header.size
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
