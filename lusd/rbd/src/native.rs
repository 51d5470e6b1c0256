//! Decides which reads of an image go directly to the OSDs, and maps them to objects.
//!
//! An object that exists holds all its data, also in a clone, so a read needs one object.
//! librbd serves the read if the object map does not list it, or if the object is missing or ends early: only librbd knows
//! whether a shrink is under way.
//!
//! The first read after the takeover, and after each header change, starts a check of the image in the background.
//! librbd serves all reads until the check has finished.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use lusd_block::backend::Primitive;
use lusd_block::shard::ShardContext;
use lusd_ceph::{Cluster, Features, Image, ImageHeader, ImageOptions, Pool};
use lusd_completion::CompletionQueue;
use lusd_native::{Client, ObjectRead, Reason, Request, Requester, Service, SettingsSource};
use lusd_rados::pg::OsdId;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tracing::{Instrument, debug, info};

use crate::data_objects::{DataObjects, is_plain, object_name};
use crate::large_writes::LargeWrites;
use crate::listed_objects::ListedObjects;
use crate::object_ends::ObjectEnds;
use crate::read;
use crate::settings::LibradosSettings;
use crate::stored_image::StoredImage;
use crate::write_tracker::{Change, WriteTracker};

/// Delay before a failed check is repeated.
const CHECK_RETRY: Duration = Duration::from_secs(5);

/// The native reads of one RADOS data client.
#[derive(Clone)]
pub struct NativeClient {
    service: Arc<Service>,
    identity: Arc<Client>,
    /// The daemon's limit on large writes, which needs the OSD map of native reads.
    pub(crate) large_writes: Arc<LargeWrites>,
}

impl NativeClient {
    /// Creates the native counterpart of the data client `cluster`.
    pub fn new(service: Arc<Service>, large_writes: Arc<LargeWrites>, cluster: &Cluster) -> Self {
        Self { service, large_writes, identity: identity(cluster) }
    }
}

/// Returns the identity under which native connections belong to the librados client `cluster`.
pub(crate) fn identity(cluster: &Cluster) -> Arc<Client> {
    let (address, settings) = (cluster.address(), LibradosSettings(cluster.clone()).settings());
    Client::new(SocketAddr::new(address.ip(), address.port()), address.nonce(), settings.ok())
}

/// The native reads of one served image.
pub struct NativeReads {
    shared: Arc<Shared>,
    checker: AbortHandle,
}

struct Shared {
    client: NativeClient,
    image: Image,
    stored: Arc<StoredImage>,
    checked: ArcSwapOption<CheckedImage>,
    /// True from the request for a check until its result is stored.
    is_checking: AtomicBool,
    check_wanted: Arc<Notify>,
    has_check_failed: AtomicBool,
    writes: Arc<WriteTracker>,
}

/// The result of a check. It is valid until the header changes.
struct CheckedImage {
    image: Image,
    stored: Arc<StoredImage>,
    /// The value of [`Image::header_changes`] before the header was read.
    header_changes: u64,
    /// The reason why no read of this image is native, if there is one.
    obstacle: Option<Reason>,
    /// An OSD map epoch that contains the fence of the previous owner. An OSD catches up with the epoch of a request
    /// before it replies, so no write of that owner can follow a native read.
    min_epoch: u32,
    objects: DataObjects,
    /// `None` if the image has no object map.
    listed: Option<Arc<ListedObjects>>,
    ends: ObjectEnds,
}

impl NativeReads {
    /// Prepares native reads of `image`, which is in `pool`. The caller must hold the exclusive lock, and must have
    /// fenced the previous owner. The checks run on the caller's runtime.
    pub(crate) fn new(client: NativeClient, pool: Pool, image: Image, stored: Arc<StoredImage>) -> Self {
        let check_wanted = Arc::<Notify>::default();
        let shared = Arc::new(Shared {
            writes: WriteTracker::new(client.service.clone()),
            has_check_failed: AtomicBool::new(false),
            client,
            image,
            stored,
            checked: ArcSwapOption::empty(),
            is_checking: AtomicBool::new(false),
            check_wanted: check_wanted.clone(),
        });
        let checker =
            crate::spawn_for_lu(run_checks(Arc::downgrade(&shared), pool, check_wanted).in_current_span());
        Self { shared, checker: checker.abort_handle() }
    }

    /// Sends a read natively.
    ///
    /// # Errors
    /// The reason why the caller must submit it to librbd.
    pub(crate) fn submit(
        &self,
        shard: &ShardContext,
        token: u64,
        offset: u64,
        len: usize,
    ) -> Result<(), Reason> {
        let sent = self.read(shard, token, offset, len);
        sent.inspect_err(|reason| self.shared.client.service.count_librbd(shard, *reason))
    }

    /// [Tracks](Self::track_change) `op` if it fills a range with a pattern or with zeroes.
    pub(crate) fn track_fill(&self, op: &Primitive) -> Option<impl FnOnce(bool) + Send + use<>> {
        let (offset, len, change) = match *op {
            Primitive::Read { .. }
            | Primitive::Write { .. }
            | Primitive::Flush
            | Primitive::Mapped { .. }
            | Primitive::Hole { .. } => {
                return None;
            }
            Primitive::WriteSame { offset, len, ref pattern } if pattern.iter().any(|byte| *byte != 0) => {
                (offset, len, Change::Data)
            }
            Primitive::WriteZeroes { offset, len, may_unmap: true } => (offset, len, Change::Discard),
            Primitive::WriteSame { offset, len, .. } | Primitive::WriteZeroes { offset, len, .. } => {
                (offset, len, Change::Zeros)
            }
        };
        Some(self.track_change(change, offset, len))
    }

    /// Returns the observer that must learn the result of a change before that completes.
    pub(crate) fn track_change(
        &self,
        change: Change,
        offset: u64,
        len: u64,
    ) -> impl FnOnce(bool) + Send + use<> {
        if let Some(checked) = &*self.shared.checked.load() {
            let last = offset + len.saturating_sub(1);
            if change == Change::Discard {
                checked.ends.note_discard(offset, last)
            } else {
                checked.ends.note_write(offset, last)
            }
        }
        self.shared.writes.begin(change, offset, len)
    }

    /// Returns the primary OSD of the object at `offset`, if the image allows native reads. The writes of other images can be
    /// slow for other reasons than that OSD, such as librbd's throttle or journal.
    pub(crate) fn primary_of(&self, offset: u64) -> Option<OsdId> {
        if !self.shared.client.service.has_map() {
            return None;
        }
        let checked = self.shared.checked.load();
        let objects = &self.shared.current(&checked).filter(|checked| checked.obstacle.is_none())?.objects;
        let name = object_name(&objects.prefix, offset / objects.object_size);
        self.shared.client.service.primary_of(objects.pool, objects.namespace.as_bytes(), &name)
    }

    /// Returns the objects that the object map is known to list.
    pub(crate) fn listed(&self) -> Option<Arc<ListedObjects>> {
        self.shared.writes.listed.load_full()
    }

    fn read(&self, shard: &ShardContext, token: u64, offset: u64, len: usize) -> Result<(), Reason> {
        let Shared { client, checked, has_check_failed, writes, .. } = &*self.shared;
        if !client.service.is_enabled() {
            return Err(Reason::Disabled);
        }
        let checked = checked.load();
        let Some(checked) = self.shared.current(&checked) else {
            let reason = if has_check_failed.load(Relaxed) { Reason::ImageError } else { Reason::ImageCheck };
            return Err(if client.service.has_map() { reason } else { Reason::NoMap });
        };
        checked.obstacle.map_or(Ok(()), Err)?;
        // This comes first, so that the tables show every write that is no longer recent.
        let write_epoch = writes.min_epoch(offset, len as u64);
        let objects = checked.locate(offset, len as u64)?;
        let Some(write_epoch) = write_epoch else {
            return Err(if client.service.has_map() { Reason::RecentWrite } else { Reason::NoMap });
        };
        let read = ObjectRead {
            client: &client.identity,
            min_epoch: checked.min_epoch.max(write_epoch),
            pool: objects.pool,
            namespace: objects.namespace.as_bytes(),
            name: &object_name(&objects.prefix, offset / objects.object_size),
            offset: offset % objects.object_size,
            len: len as u32,
        };
        client.service.read(shard, &read, Request { requester: checked.clone(), token, offset, len })
    }
}

impl Shared {
    /// Returns the result of the last check if it is still valid, and otherwise asks for a new check.
    #[inline]
    fn current<'a>(&self, checked: &'a Option<Arc<CheckedImage>>) -> Option<&'a Arc<CheckedImage>> {
        let current = checked.as_ref().filter(|checked| checked.is_current());
        if current.is_none() && !self.is_checking.swap(true, Acquire) {
            self.check_wanted.notify_one();
        }
        current
    }
}

impl Drop for NativeReads {
    fn drop(&mut self) {
        self.checker.abort();
    }
}

impl CheckedImage {
    fn is_current(&self) -> bool {
        self.header_changes == self.image.header_changes()
    }

    /// Returns the image's objects if the whole range lies in one that exists.
    fn locate(&self, offset: u64, len: u64) -> Result<&DataObjects, Reason> {
        let object = self.objects.object_of(offset, len).ok_or(Reason::NotInOneObject)?;
        if self.ends.is_missing(offset + len - 1) {
            Err(Reason::ObjectAbsent)
        } else if self.listed.as_ref().is_none_or(|listed| listed.contains(object)) {
            Ok(&self.objects)
        } else {
            Err(Reason::ObjectAbsent)
        }
    }

    /// `guard` is dropped when librbd has finished or refused the read.
    fn read_with_librbd(
        &self,
        queue: &Arc<CompletionQueue>,
        request: &Request,
        expects_hole: bool,
        guard: impl Send + 'static,
    ) {
        let &Request { token, offset, len, .. } = request;
        if let Err(refused) =
            read::submit(&self.image, &self.stored, queue, token, (offset, len), expects_hole, guard)
        {
            queue.complete(token, Err(refused.errno));
        }
    }
}

/// Whether a read that is not native for this reason will probably find a hole.
pub(crate) fn suggests_hole(reason: Reason) -> bool {
    matches!(reason, Reason::ObjectAbsent | Reason::ObjectNotFound | Reason::ObjectShort)
}

/// Sets its flag when it is dropped.
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

impl Requester for CheckedImage {
    fn fall_back(&self, queue: &Arc<CompletionQueue>, request: &Request, reason: Reason) {
        if reason == Reason::ObjectNotFound {
            self.ends.note_not_found(request.offset);
        }
        self.read_with_librbd(queue, request, suggests_hole(reason), ());
    }

    fn duplicate(&self, queue: &Arc<CompletionQueue>, request: &Request, is_complete: Arc<AtomicBool>) {
        self.read_with_librbd(queue, request, false, SetOnDrop(is_complete));
    }

    fn note_end(&self, offset: u64) {
        self.ends.note_end(offset);
    }
}

/// Returns the reason why no read of an image can be native, if there is one.
fn obstacle(header: &ImageHeader, options: &ImageOptions) -> Option<Reason> {
    if !is_plain(header) || options.check().is_err() {
        Some(Reason::ImageUnsupported)
    } else {
        options.has_qos_limit().then_some(Reason::ImageQos)
    }
}

/// Reads the header and the options of an image, and its object map if it has one.
///
/// The flag that marks a map as invalid is ignored. librbd then reads every object, so any subset is safe.
async fn read_image(
    pool: &Pool,
    image_id: &str,
    writes: &WriteTracker,
) -> lusd_ceph::Result<(ImageHeader, ImageOptions, Option<Arc<ListedObjects>>)> {
    let (header, options) = tokio::join!(pool.image_header(image_id, &[]), pool.image_options());
    let header = header?;
    let options = options?.with_overrides(&header);
    let (size, object_size) = (header.size, header.layout.object_size);
    let has_map = header.features.contains(Features::OBJECT_MAP);
    let listed = has_map.then(|| Arc::new(ListedObjects::new(size, object_size)));
    // A write that completes from here on is entered in the new tables, and an earlier one is in the stored map.
    writes.listed.store(listed.clone());
    if let Some(listed) = &listed {
        pool.scan_object_map(image_id, size.div_ceil(object_size), |object| listed.insert(object)).await?;
    }
    Ok((header, options, listed))
}

/// Checks the image whenever a read asks for it. The task holds no reference to the image while it waits for
/// its reads or a monitor, so those cannot delay a handover.
async fn run_checks(shared: Weak<Shared>, pool: Pool, wanted: Arc<Notify>) {
    let mut last_obstacle = None;
    loop {
        wanted.notified().await;
        let before = |it: Arc<Shared>| {
            // Writes are about to be entered in new tables, so the old result must never be used again.
            it.checked.store(None);
            (
                it.client.service.clone(),
                it.writes.clone(),
                it.image.id().to_owned(),
                it.image.header_changes(),
            )
        };
        let Some((service, writes, image_id, header_changes)) = shared.upgrade().map(before) else { return };
        let read = read_image(&pool, &image_id, &writes).await;
        let min_epoch = service.newest_epoch().await;
        shared.upgrade().inspect(|shared| shared.has_check_failed.store(read.is_err(), Relaxed));
        let (header, options, listed) = match read {
            Ok(read) => read,
            Err(error) => {
                debug!(%error, "cannot check the image for native reads");
                service.note_image_error(error.to_string());
                tokio::time::sleep(CHECK_RETRY).await;
                shared.upgrade().inspect(|shared| shared.is_checking.store(false, Release));
                continue;
            }
        };
        let obstacle = obstacle(&header, &options);
        if std::mem::replace(&mut last_obstacle, obstacle) != obstacle
            && let Some(reason) = obstacle
        {
            let features: Vec<_> = header.features.names().collect();
            let (stripe_count, unsafe_option) =
                (header.layout.stripe_count, options.check().err().map(|it| it.to_string()));
            info!(
                reason = reason.name(),
                ?features,
                stripe_count,
                unsafe_option,
                "native reads do not support this image; using librbd"
            );
        }
        let Some(shared) = shared.upgrade() else { return };
        shared.checked.store(Some(Arc::new(CheckedImage {
            image: shared.image.clone(),
            stored: shared.stored.clone(),
            header_changes,
            obstacle,
            min_epoch,
            objects: DataObjects::of(&pool, &header),
            listed,
            ends: ObjectEnds::new(header.size, header.layout.object_size),
        })));
        shared.is_checking.store(false, Release);
    }
}

#[cfg(test)]
mod tests {
    use lusd_ceph::Layout;

    use super::*;
    use crate::data_objects::SUPPORTED;

    #[test]
    fn native_reads_are_disabled_by_unsupported_features_by_striping_by_replica_reads_and_by_qos() {
        let of = |change: &dyn Fn(&mut ImageHeader)| {
            let mut header = ImageHeader {
                version: 1,
                fingerprint: 0,
                size: 1 << 30,
                layout: Layout { object_size: 4 << 20, stripe_unit: 4 << 20, stripe_count: 1 },
                features: SUPPORTED,
                object_prefix: String::new(),
                data_pool_id: None,
                parent: None,
                overlap: 0,
                migration: None,
                metadata: Default::default(),
            };
            change(&mut header);
            obstacle(&header, &ImageOptions::default().with_overrides(&header))
        };
        let with = |name: &str, value: &str| {
            of(&|header| drop(header.metadata.insert(format!("conf_{name}"), value.into())))
        };
        assert_eq!(of(&|_| ()), None);
        for feature in [Features::JOURNALING, Features::MIGRATING, Features::DIRTY_CACHE, Features(1 << 40)] {
            assert_eq!(of(&|header| header.features.0 |= feature.0), Some(Reason::ImageUnsupported));
        }
        assert_eq!(of(&|header| header.layout.stripe_count = 2), Some(Reason::ImageUnsupported));
        assert_eq!(with("rbd_read_from_replica_policy", "balance"), Some(Reason::ImageUnsupported));
        assert_eq!(with("rbd_qos_read_iops_limit", "100"), Some(Reason::ImageQos));
        assert_eq!(with("rbd_qos_read_iops_limit", "0"), None);
    }
}
