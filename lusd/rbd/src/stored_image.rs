//! Asks the OSDs about an image's objects, past librbd and its object map.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use lusd_ceph::{Errno, Error};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio::task::JoinSet;

use crate::ceph::{Header, Osds, RadosImage};
use crate::object_parts::Part;

/// The most checks of the fence that an image has in flight. Further callers share the next one, so the load on the
/// header's OSD does not grow with the rate of reads.
const PROBES_MAX: usize = 8;
/// The most objects that one deallocation asks about at a time: those of the longest UNMAP, at the default object size.
const QUERIES_MAX: usize = 128;

/// One reading of an image's header.
pub(crate) struct Description<O: Osds> {
    /// The value of [`lusd_ceph::Image::header_changes`] before the header was read.
    header_changes: u64,
    /// The number of descriptions whose reading had begun earlier.
    reading: u64,
    pub(crate) header: Header,
    data: O::Data,
}

impl<O: Osds> Description<O> {
    /// Asks the OSD for the size of a data object. Returns `None` if the object does not exist.
    pub(crate) async fn size_of(self: Arc<Self>, object: u64) -> Result<Option<u64>, Errno> {
        O::object_size(&self.data, object).await
    }

    /// Returns each part with the [size](Self::size_of) of its object, in any order.
    pub(crate) async fn sizes_of(
        self: &Arc<Self>,
        parts: &[Part],
    ) -> Result<Vec<(Part, Option<u64>)>, Errno> {
        let mut sizes = Vec::with_capacity(parts.len());
        for batch in parts.chunks(QUERIES_MAX) {
            let query = |&part: &Part| {
                let size = self.clone().size_of(part.object);
                async move { (part, size.await) }
            };
            let mut queries = JoinSet::from_iter(batch.iter().map(query));
            while let Some(reply) = queries.join_next().await {
                let (part, size) = reply.map_err(|_| Errno::ECANCELED)?;
                sizes.push((part, size?));
            }
        }
        Ok(sizes)
    }
}

/// A request to the header's OSD, which all callers share that have arrived before it was sent.
type Probe = OnceCell<Result<(), Errno>>;

/// One image in RADOS. It holds no reference to the open image, so it cannot delay a close.
pub(crate) struct StoredImage<O: Osds = RadosImage> {
    osds: O,
    description: Mutex<Option<Arc<Description<O>>>>,
    next_probe: ArcSwap<Probe>,
    probes: Semaphore,
    /// False once a header has shown that the image has no parent. An open image never gains one.
    may_have_parent: AtomicBool,
    /// False while the last description says that reads cause no copy-ups.
    may_copy_on_read: AtomicBool,
    /// The value of [`lusd_ceph::Image::header_changes`] at which a command has last asked about the parent.
    asked_at: AtomicU64,
    /// The value of [`lusd_ceph::Image::header_changes`] for the last description, unless that is of a mirrored image.
    unmirrored_at: AtomicU64,
    /// Like `unmirrored_at`, unless the description is of a clone with snapshots.
    atomic_copy_up_at: AtomicU64,
    /// The number of descriptions whose reading has begun.
    readings: AtomicU64,
}

impl<O: Osds> StoredImage<O> {
    pub(crate) fn new(osds: O) -> Arc<Self> {
        Arc::new(Self {
            osds,
            description: Mutex::default(),
            next_probe: ArcSwap::default(),
            probes: Semaphore::new(PROBES_MAX),
            may_have_parent: AtomicBool::new(true),
            may_copy_on_read: AtomicBool::new(true),
            asked_at: AtomicU64::new(u64::MAX),
            unmirrored_at: AtomicU64::new(u64::MAX),
            atomic_copy_up_at: AtomicU64::new(u64::MAX),
            readings: AtomicU64::new(0),
        })
    }

    /// Returns true unless the image is known to have no parent. Until then, the header is read in the background, once
    /// for each of its changes. Call the function inside a tokio runtime.
    pub(crate) fn may_have_parent(self: &Arc<Self>, header_changes: u64) -> bool {
        let may_have_parent = self.may_have_parent.load(Relaxed);
        if may_have_parent && self.asked_at.swap(header_changes, Relaxed) != header_changes {
            let image = self.clone();
            crate::spawn_for_lu(async move { image.describe(header_changes).await.is_ok() });
        }
        may_have_parent
    }

    pub(crate) fn may_copy_on_read(&self) -> bool {
        self.may_copy_on_read.load(Relaxed)
    }

    /// Returns true if the header has been read since its last change, and had no mirror snapshot.
    pub(crate) fn is_known_unmirrored(&self, header_changes: u64) -> bool {
        self.unmirrored_at.load(Relaxed) == header_changes
    }

    /// Returns true if the header has been read since its last change, and lacked a parent or snapshots.
    pub(crate) fn is_known_to_copy_up_atomically(&self, header_changes: u64) -> bool {
        self.atomic_copy_up_at.load(Relaxed) == header_changes
    }

    /// Reads the ID of the newest snapshot that the image has ever had. It fails as [`Self::check_fence`] does.
    pub(crate) async fn snapshot_sequence(&self) -> Result<u64, Errno> {
        self.osds.snapshot_sequence().await
    }

    /// Reads the header, unless it is unchanged since the last call.
    pub(crate) async fn describe(&self, header_changes: u64) -> Result<Arc<Description<O>>, Error> {
        self.describe_since(header_changes, 0).await
    }

    /// Returns a description that was read after this call. Concurrent callers share one.
    pub(crate) async fn describe_again(&self, header_changes: u64) -> Result<Arc<Description<O>>, Error> {
        self.describe_since(header_changes, self.readings.load(SeqCst)).await
    }

    async fn describe_since(&self, header_changes: u64, reading: u64) -> Result<Arc<Description<O>>, Error> {
        let mut cached = self.description.lock().await;
        if let Some(description) =
            cached.as_ref().filter(|it| it.header_changes >= header_changes && it.reading >= reading)
        {
            return Ok(description.clone());
        }
        let reading = self.readings.fetch_add(1, SeqCst);
        let (header, data) = self.osds.read_header().await?;
        self.may_have_parent.store(header.has_parent, Relaxed);
        self.may_copy_on_read.store(header.copies_on_read, Relaxed);
        self.unmirrored_at.store(if header.is_mirrored { u64::MAX } else { header_changes }, Relaxed);
        let is_atomic = !header.has_parent || !header.has_snapshots;
        self.atomic_copy_up_at.store(if is_atomic { header_changes } else { u64::MAX }, Relaxed);
        Ok(cached.insert(Arc::new(Description { header_changes, reading, header, data })).clone())
    }

    /// Returns a future that fails if another owner had taken the image over when this function was called. That owner
    /// has locked the header with an OSD map that contains the fence, so the header's OSD rejects this client.
    pub(crate) fn check_fence(self: &Arc<Self>) -> impl Future<Output = Result<(), Errno>> + use<O> {
        let (image, probe) = (self.clone(), self.next_probe.load_full());
        async move {
            let send = || async {
                let _permit = image.probes.acquire().await;
                image.next_probe.store(Arc::default());
                image.osds.stat_header().await
            };
            *probe.get_or_init(send).await
        }
    }
}
