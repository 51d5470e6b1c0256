//! Answers [`Primitive::Hole`](lusd_block::backend::Primitive::Hole), for zero detection.
//!
//! Zeroes for a hole are submitted to librbd as a deallocation, which librbd skips for each object that its object map
//! calls absent. That map is no proof of a hole:
//! * An object can exist although the map denies it, as after an interrupted `rbd snap rollback`. Its old data would
//!   appear in place of the zeroes after the next write to the object.
//! * The map of a fenced owner lacks the objects that the next owner has created.
//!
//! Each query therefore asks the OSDs whether the objects exist, and no reply is cached. If none exists, the range held
//! zeroes while the write was in flight. Any other reply means that the range is no hole.

use std::sync::Arc;

use bytes::BytesMut;
use lusd_ceph::{ImageHeader, Pool, ReadOp};
use lusd_completion::{CompletionQueue, Mapped, Op, OpBuffers};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tracing::debug;

use crate::data_objects::{DataObjects, is_plain, object_name};

/// The most objects that are queried for one write. The longest write has nine of 1 MiB.
const OBJECTS_MAX: u64 = 32;

/// Whether a missing data object is a hole. In a clone or a migrating image, it stands for the parent's data.
fn has_holes(header: &ImageHeader) -> bool {
    is_plain(header) && header.parent.is_none()
}

/// The data objects of an image, and a handle to their pool.
struct Location {
    objects: DataObjects,
    pool: Pool,
}

/// The result of reading an image's header.
struct Described {
    /// The value of [`Image::header_changes`](lusd_ceph::Image::header_changes) before the header was read.
    header_changes: u64,
    /// `None` unless the image [has holes](has_holes).
    location: Option<Arc<Location>>,
}

/// Finds the holes of one image. It holds no reference to the open image, so it cannot delay a close.
pub(crate) struct Holes {
    /// The pool of the image's header, through the RADOS client that holds the lock.
    pool: Pool,
    image_id: String,
    described: Mutex<Option<Described>>,
}

impl Holes {
    pub(crate) fn new(pool: Pool, image_id: String) -> Arc<Self> {
        Arc::new(Self { pool, image_id, described: Mutex::default() })
    }

    /// Starts a query, which completes on `queue`. Call it inside a tokio runtime.
    pub(crate) fn query(
        self: &Arc<Self>,
        queue: &Arc<CompletionQueue>,
        token: u64,
        (offset, len): (u64, u64),
        header_changes: u64,
    ) {
        let (holes, mut op) = (self.clone(), Op::new(queue, token, None, OpBuffers::None, 0));
        tokio::spawn(async move {
            if holes.contain(offset, len, header_changes).await {
                op.set_buffers(OpBuffers::Read(BytesMut::from(Mapped::write([(offset, len)]))));
            }
            op.end(0);
        });
    }

    /// Returns true if the OSDs reply that no object of the range exists.
    async fn contain(&self, offset: u64, len: u64, header_changes: u64) -> bool {
        let located = self.locate(header_changes).await;
        let Ok(Some(location)) =
            located.inspect_err(|error| debug!(%error, "cannot check the image for holes"))
        else {
            return false;
        };
        let size = location.objects.object_size;
        let objects = offset / size..(offset + len).div_ceil(size);
        if objects.end - objects.start > OBJECTS_MAX {
            return false;
        }
        let mut queries = JoinSet::from_iter(objects.map(|object| is_missing(location.clone(), object)));
        while let Some(reply) = queries.join_next().await {
            if !reply.unwrap_or(false) {
                return false;
            }
        }
        true
    }

    /// Reads the header, unless it is unchanged since the last call.
    async fn locate(&self, header_changes: u64) -> lusd_ceph::Result<Option<Arc<Location>>> {
        let mut described = self.described.lock().await;
        if let Some(described) = described.as_ref().filter(|it| it.header_changes >= header_changes) {
            return Ok(described.location.clone());
        }
        let header = self.pool.image_header(&self.image_id, &[]).await?;
        let mut location = None;
        if has_holes(&header) {
            let objects = DataObjects::of(&self.pool, &header);
            let pool = self.pool.cluster().pool_by_id(objects.pool, Some(&objects.namespace)).await?;
            location = Some(Arc::new(Location { objects, pool }));
        }
        *described = Some(Described { header_changes, location: location.clone() });
        Ok(location)
    }
}

async fn is_missing(location: Arc<Location>, object: u64) -> bool {
    let name = String::from_utf8_lossy(&object_name(&location.objects.prefix, object)).into_owned();
    location.pool.read(&name, ReadOp::new().stat()).await.is_err_and(|error| error.is_not_found())
}
