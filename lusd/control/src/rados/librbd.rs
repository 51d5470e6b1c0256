//! Implements the traits of [`rados`](crate::rados) with librados and librbd.

use super::ImageSnapshots;
use lusd_safeguards::{
    MirrorWait, copy_up_directly, mirror_wait, remove_unless_mirror_needs, stamp_snapshots,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Backend as MapBackend, ClientAddr, Lu, MAP_OBJECT};
use lus_map_store::Boxed;
use lusd_block::backend::Backend;
use lusd_ceph::{
    BlocklistEntry, Chain, Cluster, ClusterOptions, Error, Features, Image, ImageOptions, ImageUpdates,
    Locker, MirrorState, OpenMode, OwnerNote, OwnerNotes, Pool,
};
use lusd_common::health::HealthChecks;
use lusd_rbd::native::NativeClient;
use lusd_rbd::space::{ImageSpace, PoolSpaces};
use lusd_rbd::{CopyMemory, Parent, RbdBackend};
use lusd_scsi::Operation;
use parking_lot::Mutex;

use super::clients::{ClientError, DataClient};
use super::images::{ImageUnavailable, check_image, pool_of};
use super::lock;
use super::pool_access::PoolAccess;
use super::probe::{ROLLBACK, option_reason, quarantine_reason};
use super::single_flight::SingleFlight;
use super::{BlocklistExpiry, Header, Inspection, OpenImage, Opened, PingReply, Rados, RadosClient, Updates};
use crate::describe::Geometry;
use crate::owner::steps::{ImageFacts, LockHolder};

/// librbd's name of the exclusive lock on an image's header.
const RBD_LOCK: &str = "rbd_lock";

/// A real Ceph cluster.
pub struct Ceph {
    /// The options with which image clients connect.
    pub options: ClusterOptions,
    /// The daemon's native reads.
    pub native: Arc<lusd_native::Service>,
    /// The daemon's limit on large writes.
    pub large_writes: Arc<lusd_rbd::LargeWrites>,
    /// The daemon's limits on the memory of copy-ups.
    pub copy_memory: Arc<CopyMemory>,
    /// The daemon's health checks, which report full pools.
    pub health_checks: Arc<HealthChecks>,
    /// How long writes wait in a full pool, for those health checks.
    pub full_pool_wait: lusd_block::full_pool::FullPoolWait,
}

impl Rados for Ceph {
    fn connect(&self) -> Boxed<'_, Result<DataClient, ClientError>> {
        Box::pin(async {
            let cluster = Cluster::connect(self.options.clone()).await?;
            let native = NativeClient::new(self.native.clone(), self.large_writes.clone(), &cluster);
            let spaces = PoolSpaces::new(self.health_checks.clone(), self.full_pool_wait.clone());
            Ok(wrap(cluster, Some(native), spaces, self.copy_memory.clone())?)
        })
    }

    fn unaudited_osdmap_epoch(&self) -> Boxed<'static, Option<u64>> {
        let native = self.native.clone();
        Box::pin(async move { native.newest_epoch_if_connected().await.map(u64::from) })
    }
}

/// Coalesces the reads of each pool's librbd options, by pool ID. One read costs a quarter of the CPU time of an open.
#[derive(Default)]
struct PoolOptions(Mutex<HashMap<i64, Arc<SingleFlight<ImageOptions>>>>);

impl PoolOptions {
    async fn read(&self, pool: &Pool) -> Result<ImageOptions, Error> {
        let reads = self.0.lock().entry(pool.id()).or_default().clone();
        reads.get(pool.image_options()).await
    }
}

struct CephClient {
    cluster: Cluster,
    addr: ClientAddr,
    osdmap: SingleFlight<()>,
    pool_options: Arc<PoolOptions>,
    access: Arc<PoolAccess>,
    spaces: PoolSpaces,
    copy_memory: Arc<CopyMemory>,
    native: Option<NativeClient>,
}

/// Wraps a connected cluster handle as a [`DataClient`] without native reads, whose images copy one object up at a time.
///
/// # Errors
/// Fails if the client's address is not valid for the map.
pub fn client(cluster: Cluster) -> Result<DataClient, lus_map::InvalidName> {
    wrap(cluster, None, PoolSpaces::default(), CopyMemory::new(0))
}

fn wrap(
    cluster: Cluster,
    native: Option<NativeClient>,
    spaces: PoolSpaces,
    copy_memory: Arc<CopyMemory>,
) -> Result<DataClient, lus_map::InvalidName> {
    let addr = cluster.address().to_string().parse()?;
    Ok(Arc::new(CephClient {
        cluster,
        addr,
        osdmap: SingleFlight::default(),
        pool_options: Arc::default(),
        access: Arc::default(),
        spaces,
        copy_memory,
        native,
    }))
}

async fn read_geometry(
    cluster: Cluster,
    pool_options: Arc<PoolOptions>,
    lu: Arc<Lu>,
) -> Result<Geometry, Error> {
    let MapBackend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(Geometry::of_map(&lu)) };
    let pool = pool_of(&cluster, &lu, spec).await?;
    // Avoid `rbd_open`: every daemon reads every image's geometry, so an image that hangs librbd would stop them all at
    // once.
    let (chain, options) = tokio::join!(pool.image_chain(image_id, &[]), pool_options.read(&pool));
    let header = chain?.header;
    let options = options?.with_overrides(&header);
    let journal_entry_bytes = if header.features.contains(Features::JOURNALING) {
        pool.journal_entry_bytes(image_id, &options).await?
    } else {
        None
    };
    Ok(Geometry {
        size: header.size,
        object_size: header.layout.contiguous(),
        data_pool: Some(header.data_pool_id.unwrap_or(pool.id())),
        rate_limit: options.rate_limit(),
        journal_entry_bytes,
    })
}

impl RadosClient for CephClient {
    fn addr(&self) -> &ClientAddr {
        &self.addr
    }

    fn cluster(&self) -> Option<&Cluster> {
        Some(&self.cluster)
    }

    fn ping(&self, pool: &str) -> Boxed<'static, PingReply> {
        let (cluster, pool) = (self.cluster.clone(), pool.to_owned());
        Box::pin(async move {
            let stat = async { cluster.pool(&pool, None).await?.ping(MAP_OBJECT).await };
            if stat.await.is_err_and(|error| error.is_fenced()) {
                PingReply::Fenced
            } else {
                PingReply::Answered
            }
        })
    }

    fn ping_callbacks(&self, pool: &str) -> Boxed<'static, ()> {
        let (cluster, pool) = (self.cluster.clone(), pool.to_owned());
        Box::pin(async move {
            // A new handle has no writes in flight. As for `ping`, an error counts as a response.
            let _ = async { cluster.pool(&pool, None).await?.flush().await }.await;
        })
    }

    fn replies(&self) -> u64 {
        self.cluster.replies()
    }

    fn wait_for_latest_osdmap(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(self.osdmap.get(self.cluster.wait_for_latest_osdmap()))
    }

    fn osdmap_epoch(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(async { self.cluster.osdmap_epoch().await.map(u64::from) })
    }

    fn blocklist_add<'a>(
        &'a self,
        client: &'a lusd_ceph::ClientAddr,
        expire: Duration,
    ) -> Boxed<'a, Result<(), Error>> {
        Box::pin(self.cluster.blocklist_add(client, expire))
    }

    fn blocklist(&self) -> Boxed<'_, Result<HashMap<ClientAddr, BlocklistExpiry>, Error>> {
        Box::pin(async {
            let listed = |entry: BlocklistEntry| {
                let for_good = entry.is_permanent();
                Some((entry.addr.parse().ok()?, BlocklistExpiry { until: entry.until.to_string(), for_good }))
            };
            Ok(self.cluster.blocklist().await?.into_iter().filter_map(listed).collect())
        })
    }

    fn read_geometry(&self, lu: &Arc<Lu>) -> Boxed<'static, Result<Geometry, Error>> {
        Box::pin(read_geometry(self.cluster.clone(), self.pool_options.clone(), lu.clone()))
    }

    fn ping_destination<'a>(&'a self, migration: &'a lus_map::Migration) -> Boxed<'a, ()> {
        Box::pin(async { drop(super::probe::destination(&self.cluster, migration).await) })
    }

    fn lockers<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Vec<LockHolder>, Error>> {
        Box::pin(async move {
            let MapBackend::Rbd { image, image_id } = &lu.backend else { return Ok(Vec::new()) };
            let pool = pool_of(&self.cluster, lu, image).await?;
            list_lockers(&pool, &format!("rbd_header.{image_id}")).await
        })
    }

    fn open<'a>(&'a self, lu: &'a Lu) -> Boxed<'a, Result<Result<Opened, ImageUnavailable>, Error>> {
        Box::pin(async move {
            let MapBackend::Rbd { image: spec, image_id } = &lu.backend else {
                return Err(Error::InvalidArgument { what: "a unit without an image" });
            };
            let pool = pool_of(&self.cluster, lu, spec).await?;
            // Check the pool's RBD directory, because librbd would also open a partly removed image. Read the chain of
            // parents before librbd does, so that a change in between is detected later and causes a reopen.
            let (absent, chain) =
                tokio::join!(check_image(&pool, spec, image_id), pool.image_chain(image_id, &[ROLLBACK]));
            if let Some(absent) = absent? {
                return Ok(Err(absent));
            }
            let chain = chain?;
            if let Some(reason) = quarantine_reason(spec, &chain, lu.block_size) {
                return Ok(Err(ImageUnavailable::Quarantined(reason)));
            }
            self.access.check(&self.cluster, &chain).await?;
            let (version, pool_options) = (chain.header.version, self.pool_options.read(&pool));
            let image = match Image::open_with_pool_options(&pool, image_id, version, pool_options).await {
                Ok(image) => image,
                Err(error) => {
                    return option_reason(spec, &error)
                        .map(|why| Err(ImageUnavailable::UnsafeOption(why)))
                        .ok_or(error);
                }
            };
            let (features, mirror, space, versions) = tokio::join!(
                image.features(),
                image.mirror_state(),
                self.spaces.of_image(spec.to_string(), &pool, &chain.header),
                versions_copied(&pool, image_id, &chain)
            );
            let features = features?;
            let object_map =
                features.contains(Features::OBJECT_MAP).then(|| format!("rbd_object_map.{}", image.id()));
            let mirror = mirror?;
            let facts = ImageFacts {
                exclusive_lock: features.contains(Features::EXCLUSIVE_LOCK),
                non_primary: mirror == MirrorState::NonPrimary,
                same_image: image.id() == image_id,
            };
            Ok(Ok(Opened {
                image: Box::new(CephImage {
                    client: self.addr.clone(),
                    image,
                    pool,
                    object_map,
                    fingerprint: Mutex::new(chain.header.fingerprint),
                    journal_entry_bytes: Mutex::default(),
                    chain: Arc::new(chain),
                    space: space?,
                    copy_memory: self.copy_memory.clone(),
                    versions_copied: versions?,
                    access: self.access.clone(),
                    block_size: lu.block_size.bytes().into(),
                    native: self.native.clone(),
                }),
                facts,
            }))
        })
    }

    fn shutdown(self: Arc<Self>) -> Boxed<'static, ()> {
        let cluster = self.cluster.clone();
        drop(self);
        Box::pin(cluster.shutdown())
    }
}

/// The number of versions of an object that one copy-up can hold. A migration also copies those of the snapshots.
async fn versions_copied(pool: &Pool, image_id: &str, chain: &Chain) -> Result<u64, Error> {
    match chain.header.migration {
        Some(_) => Ok(1 + pool.snapshot_entries(image_id).await?.len() as u64),
        None => Ok(1),
    }
}

struct CephImage {
    client: ClientAddr,
    image: Image,
    pool: Pool,
    /// Name of the object map's RADOS object, if the feature is enabled.
    object_map: Option<String>,
    /// The image's header and its chain of parents, as read just before the image was opened.
    chain: Arc<Chain>,
    /// The fingerprint of a header that librbd's is not older than.
    fingerprint: Mutex<u64>,
    /// As of the last refresh, which follows the lock. librbd opens the journal with the lock, and nobody else can then enable it.
    journal_entry_bytes: Mutex<Option<u64>>,
    space: Arc<ImageSpace>,
    access: Arc<PoolAccess>,
    copy_memory: Arc<CopyMemory>,
    versions_copied: u64,
    block_size: u64,
    native: Option<NativeClient>,
}

impl OpenImage for CephImage {
    fn header(&self) -> Arc<dyn Header> {
        Arc::new(CephHeader {
            pool: self.pool.clone(),
            object: self.image.header_object(),
            object_map: self.object_map.clone(),
            image_id: self.image.id().to_owned(),
            chain: self.chain.clone(),
            space: self.space.clone(),
            access: self.access.clone(),
            lost_watch: self.image.lost_watch(),
        })
    }

    fn refresh(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(async {
            let known = *self.fingerprint.lock();
            let current = self.image.refresh_if_changed(known).await?;
            *self.fingerprint.lock() = current;
            let entry_bytes = self.image.journal_entry_bytes(&self.pool).await?;
            *self.journal_entry_bytes.lock() = entry_bytes;
            if entry_bytes.is_some() {
                self.space.note_journal();
            }
            Ok(())
        })
    }

    fn lock_acquire(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(async move {
            self.space.lock_acquire(&self.image, &self.pool).await?;
            match self.image.remove_backlog_snapshot().await {
                // A snapshot entry that only a newer Ceph can read must not keep the disk from its hosts.
                Err(error @ Error::Malformed { .. }) => {
                    tracing::warn!(%error, "cannot check the mirror snapshots")
                }
                removed => removed?,
            }
            Ok(())
        })
    }

    fn is_lock_owner(&self) -> Boxed<'static, Result<bool, Error>> {
        let image = self.image.clone();
        Box::pin(async move { image.is_lock_owner().await })
    }

    fn lock_release(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(self.image.lock_release())
    }

    fn close(self: Box<Self>) -> Boxed<'static, Result<(), Error>> {
        Box::pin(self.image.close())
    }

    fn geometry(&self) -> Geometry {
        Geometry::of_image(&self.image, *self.journal_entry_bytes.lock())
    }

    fn interrupted_erase(&self) -> Boxed<'_, Operation> {
        Box::pin(lusd_rbd::interrupted_erase(&self.image))
    }

    fn updates(&self) -> Box<dyn Updates> {
        let updates = self.image.watch_update();
        let has_unreported = self.image.header_changes() > 0;
        Box::new(CephUpdates { updates, has_unreported, space: self.space.clone() })
    }

    fn backend(&self) -> Box<dyn Backend> {
        let Chain { header, pools, .. } = &*self.chain;
        let parent = (header.parent.is_some() || header.migration.is_some()).then(|| {
            let object_bytes = header.layout.object_size * self.versions_copied;
            let memory = self.copy_memory.share(pools.iter().map(|pool| pool.id).collect(), object_bytes);
            Parent { is_clone: header.parent.is_some(), memory }
        });
        Box::new(RbdBackend::new(
            self.image.clone(),
            self.pool.clone(),
            self.space.clone(),
            self.block_size,
            parent,
            self.native.clone(),
        ))
    }

    fn snapshots(&self, control: &dyn RadosClient) -> Option<Box<dyn ImageSnapshots>> {
        let control = control.cluster().unwrap_or(self.pool.cluster()).clone();
        Some(Box::new(CephSnapshots {
            client: self.client.clone(),
            header: self.header(),
            image: self.image.clone(),
            pool: self.pool.clone(),
            space: self.space.clone(),
            control,
        }))
    }
}

struct CephSnapshots {
    client: ClientAddr,
    header: Arc<dyn Header>,
    control: Cluster,
    image: Image,
    pool: Pool,
    space: Arc<ImageSpace>,
}

impl ImageSnapshots for CephSnapshots {
    fn create<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            self.space.require_room_for_snapshot()?;
            self.pool.rewind_access_time(self.image.id()).await?;
            self.image.create_snapshot(name).await
        })
    }

    fn record_held<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(lusd_safeguards::confirm_group_snapshot(&self.pool, self.image.id(), name))
    }

    fn is_fixed_once_listed(&self) -> bool {
        // A journal's replay puts every write into a snapshot that precedes the journal's record of the snapshot's end.
        lusd_ceph::snapshots_exclude_blocked_writes() && !self.space.is_journaled()
    }

    fn is_listed<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<bool, Error>> {
        Box::pin(async move {
            let pool = self.control.pool_by_id(self.pool.id(), Some(self.pool.namespace())).await?;
            Ok(pool.snapshot_entries(self.image.id()).await?.iter().any(|entry| entry.name == name))
        })
    }

    fn readers<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(Vec<String>, bool), Error>> {
        Box::pin(async move {
            let (pool, image) = (&self.pool, self.image.id());
            match pool.snapshot_entries(image).await?.into_iter().find(|entry| entry.name == name) {
                Some(entry) => {
                    Ok((pool.image_watchers(image).await?, pool.has_recent_read(image, entry.id).await?))
                }
                None => Ok((Vec::new(), false)),
            }
        })
    }

    fn is_in_use<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<bool>, Error>> {
        Box::pin(async move {
            let entries = self.pool.snapshot_entries(self.image.id()).await?;
            let Some(entry) = entries.iter().find(|entry| entry.is_named(name)) else { return Ok(None) };
            self.pool.is_snapshot_needed(self.image.id(), entry).await.map(Some)
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<MirrorWait>, Error>> {
        Box::pin(async move {
            for entry in self.pool.snapshot_entries(self.image.id()).await? {
                if entry.is_named(name) || entry.is_half_removed() {
                    match remove_unless_mirror_needs(&self.image, &self.pool, &entry, false).await {
                        Ok(Some(wait)) if entry.is_named(name) => return Ok(Some(wait)),
                        Err(error) if !error.is_not_found() => return Err(error),
                        _ => {}
                    }
                }
            }
            Ok(None)
        })
    }

    fn mirror_wait<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<MirrorWait>, Error>> {
        Box::pin(async move {
            let entries = self.pool.snapshot_entries(self.image.id()).await?;
            let id = entries.iter().find(|entry| entry.is_named(name)).map(|entry| entry.id);
            mirror_wait(&self.image, &self.pool, id.as_slice()).await
        })
    }

    fn watch_mirror(&self, on_unsafe_journal: Box<dyn FnOnce(String) + Send>) -> Option<Boxed<'static, ()>> {
        let (image, pool) = (self.image.clone(), self.pool.clone());
        Some(Box::pin(async move {
            tokio::join!(
                stamp_snapshots(&image, &pool),
                super::journal::watch(&image, &pool, on_unsafe_journal)
            );
        }))
    }

    fn refusals(&self) -> Option<tokio::sync::watch::Receiver<Option<lusd_ceph::SnapshotRefusal>>> {
        self.image.snapshot_refusals()
    }

    fn is_lock_owner(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(async {
            Ok(self.image.is_lock_owner().await? || lock::is_listed(&*self.header, &self.client).await?)
        })
    }
}

struct CephUpdates {
    updates: ImageUpdates,
    /// True if `next` must report a change at once, because one may have happened before the subscription.
    has_unreported: bool,
    space: Arc<ImageSpace>,
}

impl Updates for CephUpdates {
    fn next(&mut self) -> Boxed<'_, Option<u64>> {
        Box::pin(async {
            if std::mem::take(&mut self.has_unreported) {
                return Some(self.updates.size());
            }
            tokio::select! {
                size = self.updates.next() => size,
                // An update starts an inspection, which then asks for the reopen.
                () = self.space.until_reopen_needed() => Some(self.updates.size()),
            }
        })
    }
}

async fn list_lockers(pool: &Pool, header: &str) -> Result<Vec<LockHolder>, Error> {
    let holder = |locker: Locker| LockHolder {
        client: locker.client,
        cookie: locker.cookie,
        addr: locker.addr.and_then(|addr| addr.to_string().parse().ok()),
    };
    Ok(pool.list_lockers(header, RBD_LOCK).await?.into_iter().map(holder).collect())
}

struct CephHeader {
    pool: Pool,
    object: String,
    object_map: Option<String>,
    image_id: String,
    chain: Arc<Chain>,
    space: Arc<ImageSpace>,
    access: Arc<PoolAccess>,
    lost_watch: Option<tokio::sync::watch::Receiver<bool>>,
}

impl Header for CephHeader {
    fn lockers(&self) -> Boxed<'_, Result<Vec<LockHolder>, Error>> {
        Box::pin(list_lockers(&self.pool, &self.object))
    }

    fn watchers(&self) -> Boxed<'_, Result<Vec<String>, Error>> {
        Box::pin(self.pool.list_watchers(&self.object))
    }

    fn request_lock(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(lock::request(&self.pool, &self.object))
    }

    fn break_lock<'a>(&'a self, locker: &'a LockHolder) -> Boxed<'a, Result<(), Error>> {
        // The holder of the exclusive lock also holds a lock on the object map, so break both. librbd would break the
        // second one itself, but with three more OSD round trips while hosts are waiting.
        let of_map = async {
            if let Some(object) = &self.object_map {
                let _ = self.pool.break_lock(object, RBD_LOCK, &locker.client, "").await;
            }
        };
        let of_header = self.pool.break_lock(&self.object, RBD_LOCK, &locker.client, &locker.cookie);
        Box::pin(async { tokio::join!(of_header, of_map).0 })
    }

    fn has_lock_feature(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(async {
            Ok(self.pool.image_header(&self.image_id, &[]).await?.features.contains(Features::EXCLUSIVE_LOCK))
        })
    }

    fn notes(&self) -> Boxed<'_, Result<OwnerNotes, Error>> {
        Box::pin(self.pool.owner_notes(&self.image_id))
    }

    fn set_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(self.pool.set_owner_note(&self.image_id, note, value))
    }

    fn remove_note<'a>(&'a self, note: OwnerNote, value: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(self.pool.remove_owner_note(&self.image_id, note, value))
    }

    fn repair_rollback(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(self.pool.repair_rolled_back_map(&self.image_id, |_, _| ()))
    }

    fn repair_flatten(&self) -> Boxed<'_, Result<u64, Error>> {
        Box::pin(self.pool.repair_flattened_map(&self.image_id))
    }

    fn finish_copy_ups(&self) -> Boxed<'_, Result<(), Error>> {
        Box::pin(async {
            // The writable handle of an image with a journal reads only with the lock.
            let image = Image::open_by_id(&self.pool, &self.image_id, OpenMode::ReadOnly).await?;
            let unfinished = image.unfinished_copyups().await?;
            copy_up_directly(&image, unfinished).await
        })
    }

    fn ancestors(&self) -> Vec<String> {
        self.chain.ancestors.iter().map(|ancestor| ancestor.link.image_id.clone()).collect()
    }

    fn lineage(&self) -> String {
        format!("{} {:?}", self.pool.id(), self.chain.ancestors)
    }

    fn inspect(&self, header_changed: bool) -> Option<Boxed<'static, Result<Inspection, Error>>> {
        let (space, needs_reopen) = (self.space.clone(), self.space.needs_reopen());
        let has_lost_watch = self.lost_watch.as_ref().is_some_and(|lost| *lost.borrow());
        let stands_alone = self.chain.ancestors.is_empty() && self.chain.pools.len() == 1;
        if !header_changed && !needs_reopen && !has_lost_watch && stands_alone {
            return None;
        }
        let (pool, image_id, opened) = (self.pool.clone(), self.image_id.clone(), self.chain.clone());
        let access = self.access.clone();
        Some(Box::pin(async move {
            let now = pool.image_chain(&image_id, &[]).await?;
            // An OSD applies reduced caps when the client reconnects. The next open then reports them.
            let is_denied =
                access.check(pool.cluster(), &now).await.is_err_and(|it| it.is_permission_denied());
            space.note_header(&now.header);
            let has_parent = !now.ancestors.is_empty();
            Ok(Inspection {
                // A flatten of this image itself needs no reopen, because librbd notices that on its own.
                is_stale: needs_reopen
                    || is_denied
                    || now.missing.is_some()
                    || now.hazard.is_some()
                    || !now.header.features.contains(Features::EXCLUSIVE_LOCK)
                    || (has_parent && now.ancestors != opened.ancestors),
                // An unsafe option would make the reopen fail.
                has_lost_watch: has_lost_watch
                    && pool
                        .image_options()
                        .await
                        .is_ok_and(|it| it.with_overrides(&now.header).check().is_ok()),
                has_parent,
                unsafe_option: ImageOptions::default().with_overrides(&now.header).check().err(),
            })
        }))
    }
}
