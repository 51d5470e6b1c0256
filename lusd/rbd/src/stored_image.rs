//! Asks the OSDs about an image's objects, past librbd and its object map.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use lusd_ceph::{Errno, Features, Image, Pool, ReadOp, Result};
use tokio::sync::{Mutex, OnceCell, Semaphore};

use crate::data_objects::{DataObjects, is_plain, object_name};

/// The most checks of the fence that an image has in flight. Further callers share the next one, so the load on the
/// header's OSD does not grow with the rate of reads.
const PROBES_MAX: usize = 2;

/// The properties of an image that follow from its header.
pub(crate) struct Description {
    /// The value of [`Image::header_changes`] before the header was read.
    header_changes: u64,
    pub(crate) objects: DataObjects,
    data_pool: Pool,
    /// Whether a missing data object is a hole. In a clone or a migrating image, it stands for the parent's data.
    pub(crate) has_holes: bool,
    /// Whether objects may exist that the object map denies. Only a rollback leaves them, so the image must have had a
    /// snapshot.
    pub(crate) may_have_unlisted: bool,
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

    /// Reads the header, unless it is unchanged since the last call.
    pub(crate) async fn describe(&self, header_changes: u64) -> Result<Arc<Description>> {
        let mut cached = self.description.lock().await;
        if let Some(description) = cached.as_ref().filter(|it| it.header_changes >= header_changes) {
            return Ok(description.clone());
        }
        let (header, has_had_snapshot) = tokio::try_join!(
            self.pool.image_header(&self.image_id, &[]),
            self.pool.has_had_snapshot(&self.image_id)
        )?;
        let objects = DataObjects::of(&self.pool, &header);
        let data_pool = match header.data_pool_id {
            Some(id) => self.pool.cluster().pool_by_id(id, Some(&objects.namespace)).await?,
            None => self.pool.clone(),
        };
        self.may_have_parent
            .store(header.head_parent().is_some() || header.features.contains(Features::MIGRATING), Relaxed);
        let description = Description {
            header_changes,
            objects,
            data_pool,
            has_holes: is_plain(&header) && header.head_parent().is_none(),
            may_have_unlisted: has_had_snapshot && header.features.contains(Features::OBJECT_MAP),
        };
        Ok(cached.insert(Arc::new(description)).clone())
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
