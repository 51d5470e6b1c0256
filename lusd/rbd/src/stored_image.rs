//! Asks the OSDs about an image's objects, past librbd and its object map.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use lusd_ceph::{Errno, Error, Features, Image, Pool, ReadOp, Result, SnapshotKind};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio::task::JoinSet;

use crate::data_objects::{DataObjects, is_plain, object_name};
use crate::object_parts::Part;

/// The most checks of the fence that an image has in flight. Further callers share the next one, so the load on the
/// header's OSD does not grow with the rate of reads.
const PROBES_MAX: usize = 2;
/// The most objects that one deallocation asks about at a time: those of the longest UNMAP, at the default object size.
const QUERIES_MAX: usize = 128;

/// The properties of an image that follow from its header.
pub(crate) struct Description {
    /// The value of [`Image::header_changes`] before the header was read.
    header_changes: u64,
    /// The number of descriptions whose reading had begun earlier.
    reading: u64,
    pub(crate) objects: DataObjects,
    data_pool: Pool,
    /// Whether a missing data object is a hole. In a clone or a migrating image, it stands for the parent's data.
    pub(crate) has_holes: bool,
    /// Whether objects may exist that the object map denies. Only a rollback leaves them, so the image must have had a
    /// snapshot.
    pub(crate) may_have_unlisted: bool,
    /// Whether the image is a clone or is migrating.
    pub(crate) has_parent: bool,
    /// Whether the image has a snapshot of snapshot-based mirroring.
    pub(crate) is_mirrored: bool,
}

impl Description {
    /// Asks the OSD for the size of a data object. Returns `None` if the object does not exist.
    pub(crate) async fn size_of(self: Arc<Self>, object: u64) -> Result<Option<u64>> {
        let name = String::from_utf8_lossy(&object_name(&self.objects.prefix, object)).into_owned();
        match self.data_pool.read(&name, ReadOp::new().stat()).await {
            Err(error) if error.is_not_found() => Ok(None),
            reply => reply.map(|reply| Some(reply.stat.map_or(u64::MAX, |stat| stat.size))),
        }
    }

    /// Returns each part with the [size](Self::size_of) of its object, in any order.
    pub(crate) async fn sizes_of(
        self: &Arc<Self>,
        parts: &[Part],
    ) -> std::result::Result<Vec<(Part, Option<u64>)>, Errno> {
        let mut sizes = Vec::with_capacity(parts.len());
        for batch in parts.chunks(QUERIES_MAX) {
            let query = |&part: &Part| {
                let size = self.clone().size_of(part.object);
                async move { (part, size.await) }
            };
            let mut queries = JoinSet::from_iter(batch.iter().map(query));
            while let Some(reply) = queries.join_next().await {
                let (part, size) = reply.map_err(|_| Errno::ECANCELED)?;
                sizes.push((part, size.map_err(|error| error.errno())?));
            }
        }
        Ok(sizes)
    }
}

/// A request to the header's OSD, which all callers share that have arrived before it was sent.
type Probe = OnceCell<std::result::Result<(), Errno>>;

/// One image in RADOS. It holds no reference to the open image, so it cannot delay a close.
pub(crate) struct StoredImage {
    /// The pool of the image's header, through the RADOS client that holds the lock.
    pool: Pool,
    image_id: String,
    description: Mutex<Option<Arc<Description>>>,
    next_probe: ArcSwap<Probe>,
    probes: Semaphore,
    /// False once a header has shown that the image has no parent. An open image never gains one.
    may_have_parent: AtomicBool,
    /// The value of [`Image::header_changes`] at which a read has last asked about the parent.
    asked_at: AtomicU64,
    /// The value of [`Image::header_changes`] for the last description, unless that is of a mirrored image.
    unmirrored_at: AtomicU64,
    /// The number of descriptions whose reading has begun.
    readings: AtomicU64,
}

impl StoredImage {
    pub(crate) fn new(pool: Pool, image_id: String) -> Arc<Self> {
        Arc::new(Self {
            pool,
            image_id,
            description: Mutex::default(),
            next_probe: ArcSwap::default(),
            probes: Semaphore::new(PROBES_MAX),
            may_have_parent: AtomicBool::new(true),
            asked_at: AtomicU64::new(u64::MAX),
            unmirrored_at: AtomicU64::new(u64::MAX),
            readings: AtomicU64::new(0),
        })
    }

    /// Returns true unless the image is known to have no parent. Until then, the header is read in the background, once
    /// for each of its changes. Call the function inside a tokio runtime.
    pub(crate) fn may_have_parent(self: &Arc<Self>, header_changes: u64) -> bool {
        let may_have_parent = self.may_have_parent.load(Relaxed);
        if may_have_parent && self.asked_at.swap(header_changes, Relaxed) != header_changes {
            let image = self.clone();
            tokio::spawn(async move { image.describe(header_changes).await.is_ok() });
        }
        may_have_parent
    }

    /// Returns true if the header has been read since its last change, and had no mirror snapshot.
    pub(crate) fn is_known_unmirrored(&self, header_changes: u64) -> bool {
        self.unmirrored_at.load(Relaxed) == header_changes
    }

    /// Reads the ID of the newest snapshot that the image has ever had. It fails as [`Self::check_fence`] does.
    pub(crate) async fn snapshot_sequence(&self) -> std::result::Result<u64, Errno> {
        self.pool.snapshot_sequence(&self.image_id).await.map_err(|error| error.errno())
    }

    /// Reads the header, unless it is unchanged since the last call.
    pub(crate) async fn describe(&self, header_changes: u64) -> Result<Arc<Description>> {
        self.describe_since(header_changes, 0).await
    }

    /// Returns a description that was read after this call. Concurrent callers share one.
    pub(crate) async fn describe_again(&self, header_changes: u64) -> Result<Arc<Description>> {
        self.describe_since(header_changes, self.readings.load(SeqCst)).await
    }

    async fn describe_since(&self, header_changes: u64, reading: u64) -> Result<Arc<Description>> {
        let mut cached = self.description.lock().await;
        if let Some(description) =
            cached.as_ref().filter(|it| it.header_changes >= header_changes && it.reading >= reading)
        {
            return Ok(description.clone());
        }
        let reading = self.readings.fetch_add(1, SeqCst);
        let (header, sequence) = tokio::try_join!(
            self.pool.image_header(&self.image_id, &[]),
            self.pool.snapshot_sequence(&self.image_id)
        )?;
        let is_mirrored = sequence != 0 && self.has_mirror_snapshot().await?;
        let objects = DataObjects::of(&self.pool, &header);
        let data_pool = match header.data_pool_id {
            Some(id) => self.pool.cluster().pool_by_id(id, Some(&objects.namespace)).await?,
            None => self.pool.clone(),
        };
        let has_parent = header.head_parent().is_some() || header.features.contains(Features::MIGRATING);
        self.may_have_parent.store(has_parent, Relaxed);
        self.unmirrored_at.store(if is_mirrored { u64::MAX } else { header_changes }, Relaxed);
        let description = Description {
            header_changes,
            reading,
            objects,
            data_pool,
            has_holes: is_plain(&header) && header.head_parent().is_none(),
            may_have_unlisted: sequence != 0 && header.features.contains(Features::OBJECT_MAP),
            has_parent,
            is_mirrored,
        };
        Ok(cached.insert(Arc::new(description)).clone())
    }

    /// A list that cannot be decoded counts as having one, since the deallocation for mirrored images is safe on any image.
    async fn has_mirror_snapshot(&self) -> Result<bool> {
        match self.pool.snapshot_entries(&self.image_id).await {
            Err(Error::Malformed { .. }) => Ok(true),
            entries => Ok(entries?.iter().any(|snapshot| snapshot.kind == SnapshotKind::Mirror)),
        }
    }

    /// Returns a future that fails if another owner had taken the image over when this function was called. That owner
    /// has locked the header with an OSD map that contains the fence, so the header's OSD rejects this client.
    pub(crate) fn check_fence(
        self: &Arc<Self>,
    ) -> impl Future<Output = std::result::Result<(), Errno>> + use<> {
        let (image, probe) = (self.clone(), self.next_probe.load_full());
        async move {
            let send = || async {
                let _permit = image.probes.acquire().await;
                image.next_probe.store(Arc::default());
                let header = Image::header_object_of(&image.image_id);
                image.pool.read(&header, ReadOp::new().stat()).await.map(drop).map_err(|error| error.errno())
            };
            *probe.get_or_init(send).await
        }
    }
}
