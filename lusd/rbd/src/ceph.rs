//! The calls to Ceph that this crate's operations of several steps make. The simulation implements them with a model.

use std::sync::Arc;

use lusd_ceph::{Errno, Error, Features, Image, Layout, Pool, ReadOp, SnapshotKind};

use crate::data_objects::{DataObjects, is_plain, object_name};
use crate::object_parts::Part;
use crate::space::{ImageSpace, Room};

/// An image that is open in librbd, with the exclusive lock. The methods are those of [`Image`].
pub(crate) trait Librbd: Clone + Send + Sync + 'static {
    type Osds: Osds;
    /// BlueStore's unit of allocation, which is also the largest block size.
    const PAGE_BYTES: u64 = 4096;

    fn layout(&self) -> Layout;
    fn size(&self) -> u64;
    fn header_changes(&self) -> u64;
    fn is_taking_snapshot(&self) -> bool;
    fn end_of_hold(&self) -> Option<impl Future<Output = ()> + Send>;
    fn room(&self) -> Room;
    /// Like [`Self::room`], for a write of this many bytes that needs no copy-up.
    fn room_for_write(&self, _len: u64) -> Room {
        self.room()
    }
    fn prepare_write(&self) -> impl Send + 'static + use<Self>;
    /// Submits the request before it returns.
    fn zero(
        &self,
        offset: u64,
        len: u64,
        is_thick: bool,
    ) -> impl Future<Output = Result<(), Errno>> + Send + 'static + use<Self>;
    /// Copies the objects of `parts` up from the parent. An error does not end the wait for the others.
    fn copy_up(&self, parts: &[Part]) -> impl Future<Output = Result<(), Errno>> + Send;
    /// Whether [`Self::copy_up`] bypasses librbd, which then reads the parent's object again for the first change.
    fn repeats_copy_ups(&self) -> bool {
        false
    }
    fn read(&self, offset: u64, len: usize) -> impl Future<Output = Result<Vec<u8>, Errno>> + Send;
    fn extents_or_all(&self, offset: u64, len: u64) -> impl Future<Output = Vec<(u64, u64)>> + Send;

    /// Zeroes all extents at once. An error does not end the wait, since librbd could still change the others.
    fn zero_all(
        &self,
        extents: Vec<(u64, u64)>,
        is_thick: bool,
    ) -> impl Future<Output = Result<(), Errno>> + Send {
        let requests =
            Vec::from_iter(extents.into_iter().map(|(offset, len)| self.zero(offset, len, is_thick)));
        async {
            let mut result = Ok(());
            for request in requests {
                result = result.and(request.await);
            }
            result
        }
    }
}

/// The objects of an image, past librbd and its object map, through the RADOS client that holds the lock.
pub(crate) trait Osds: Send + Sync + 'static {
    /// The location of the data objects.
    type Data: Send + Sync + 'static;

    fn read_header(&self) -> impl Future<Output = Result<(Header, Self::Data), Error>> + Send;
    fn stat_header(&self) -> impl Future<Output = Result<(), Errno>> + Send;
    /// Reads the ID of the newest snapshot that the image has ever had.
    fn snapshot_sequence(&self) -> impl Future<Output = Result<u64, Errno>> + Send;
    /// Returns `None` if the object does not exist.
    fn object_size(data: &Self::Data, object: u64)
    -> impl Future<Output = Result<Option<u64>, Errno>> + Send;
}

/// The properties of an image that follow from its header.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub(crate) size: u64,
    pub(crate) object_size: u64,
    /// Whether a missing data object is a hole. In a clone or a migrating image, it stands for the parent's data.
    pub(crate) has_holes: bool,
    pub(crate) has_object_map: bool,
    /// Whether objects may exist that the object map denies. Only a rollback leaves them, so the image must have had a
    /// snapshot.
    pub(crate) may_have_unlisted: bool,
    /// Whether the image is a clone or is migrating.
    pub(crate) has_parent: bool,
    /// An object that begins at or after this offset has no data of the parent.
    pub(crate) overlap: u64,
    /// Whether librbd copies an object up after it has read from the parent.
    pub(crate) copies_on_read: bool,
    pub(crate) has_snapshots: bool,
    /// Whether the image has a snapshot of snapshot-based mirroring.
    pub(crate) is_mirrored: bool,
}

/// The real [`Librbd`].
#[derive(Clone)]
pub(crate) struct OpenImage {
    pub(crate) image: Image,
    pub(crate) space: Arc<ImageSpace>,
}

impl Librbd for OpenImage {
    type Osds = RadosImage;

    fn layout(&self) -> Layout {
        self.image.layout()
    }

    fn size(&self) -> u64 {
        self.image.size()
    }

    fn end_of_hold(&self) -> Option<impl Future<Output = ()> + Send> {
        self.image.end_of_hold()
    }

    fn repeats_copy_ups(&self) -> bool {
        self.space.is_journaled()
    }

    fn header_changes(&self) -> u64 {
        self.image.header_changes()
    }

    fn is_taking_snapshot(&self) -> bool {
        self.image.is_taking_snapshot()
    }

    fn room(&self) -> Room {
        self.space.room()
    }

    #[inline]
    fn room_for_write(&self, len: u64) -> Room {
        self.space.room_for_write(len)
    }

    fn prepare_write(&self) -> impl Send + 'static + use<> {
        self.image.prepare_write()
    }

    fn zero(
        &self,
        offset: u64,
        len: u64,
        is_thick: bool,
    ) -> impl Future<Output = Result<(), Errno>> + Send + 'static + use<> {
        let (request, open) = (self.image.zero(offset, len, is_thick), self.clone());
        async move {
            let result = request?.await;
            open.space.note_change(&open.image, (offset, len), result);
            result
        }
    }

    async fn copy_up(&self, parts: &[Part]) -> Result<(), Errno> {
        if self.space.is_journaled() {
            let numbers = Vec::from_iter(parts.iter().map(|part| part.object));
            return Box::pin(lusd_safeguards::copy_up_directly(&self.image, numbers))
                .await
                .map_err(|error| error.errno());
        }
        let requests = Vec::from_iter(parts.iter().map(|part| self.image.copy_up(part.offset)));
        let mut result = Ok(());
        for request in requests {
            let copied = async { request?.await }.await;
            self.space.note_result(copied);
            result = result.and(copied);
        }
        result
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        self.image.read_at(offset, len).await.map_err(|error| error.errno())
    }

    async fn extents_or_all(&self, offset: u64, len: u64) -> Vec<(u64, u64)> {
        self.image.extents_or_all(offset, len).await
    }
}

/// The real [`Osds`]. It holds no reference to the open image, so it cannot delay a close.
pub(crate) struct RadosImage {
    /// The pool of the image's header.
    pub(crate) pool: Pool,
    pub(crate) id: String,
}

impl RadosImage {
    /// Returns the kinds of the image's snapshots. A list that cannot be decoded counts as having a mirror snapshot, since
    /// the deallocation for mirrored images is safe on any image.
    async fn snapshot_kinds(&self) -> Result<Vec<SnapshotKind>, Error> {
        match self.pool.snapshot_entries(&self.id).await {
            Err(Error::Malformed { .. }) => Ok(vec![SnapshotKind::Mirror]),
            entries => Ok(entries?.into_iter().map(|snapshot| snapshot.kind).collect()),
        }
    }
}

impl Osds for RadosImage {
    /// The data pool, and the prefix of the objects' names.
    type Data = (Pool, String);

    async fn read_header(&self) -> Result<(Header, Self::Data), Error> {
        let (header, sequence) =
            tokio::try_join!(self.pool.image_header(&self.id, &[]), self.pool.snapshot_sequence(&self.id))?;
        let snapshots = if sequence == 0 { Vec::new() } else { self.snapshot_kinds().await? };
        let objects = DataObjects::of(&self.pool, &header);
        let data_pool = match header.data_pool_id {
            Some(id) => self.pool.cluster().pool_by_id(id, Some(&objects.namespace)).await?,
            None => self.pool.clone(),
        };
        let has_parent = header.head_parent().is_some() || header.features.contains(Features::MIGRATING);
        let copies_on_read =
            has_parent && self.pool.image_options().await?.with_overrides(&header).copies_on_read();
        let has_object_map = header.features.contains(Features::OBJECT_MAP);
        let header = Header {
            size: objects.end,
            object_size: objects.object_size,
            has_holes: is_plain(&header) && header.head_parent().is_none(),
            has_object_map,
            may_have_unlisted: sequence != 0 && has_object_map,
            has_parent,
            overlap: if header.migration.is_some() { u64::MAX } else { header.overlap },
            copies_on_read,
            has_snapshots: !snapshots.is_empty(),
            is_mirrored: snapshots.contains(&SnapshotKind::Mirror),
        };
        Ok((header, (data_pool, objects.prefix)))
    }

    async fn stat_header(&self) -> Result<(), Errno> {
        let header = Image::header_object_of(&self.id);
        self.pool.read(&header, ReadOp::new().stat()).await.map(drop).map_err(|error| error.errno())
    }

    async fn snapshot_sequence(&self) -> Result<u64, Errno> {
        self.pool.snapshot_sequence(&self.id).await.map_err(|error| error.errno())
    }

    async fn object_size((pool, prefix): &Self::Data, object: u64) -> Result<Option<u64>, Errno> {
        let name = String::from_utf8_lossy(&object_name(prefix, object)).into_owned();
        match pool.read(&name, ReadOp::new().stat()).await {
            Ok(reply) => Ok(Some(reply.stat.map_or(u64::MAX, |stat| stat.size))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.errno()),
        }
    }
}
