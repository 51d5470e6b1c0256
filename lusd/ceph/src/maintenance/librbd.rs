//! Implements [the header watch's calls](super::ceph) with librados and librbd.

use std::collections::BTreeSet;
use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use lusd_ceph_sys as sys;

use super::ceph::{self, Ceph, OpenImage};
use super::data_objects::DataObjects;
use super::preparations::Unsubmitted;
use super::{flatten, mirror_snapshots};
use crate::rbd::image::Inner;
use crate::rbd::object_map::map_name;
use crate::{Image, Mark, Notify, OwnerNote, Pool, Result, SnapshotRefusal, Watch, WatchEvent};

/// Ceph's default, which librbd's watch has too.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// An image in a real cluster.
#[derive(Clone)]
pub(crate) struct Librbd {
    /// Holds the header.
    pool: Pool,
    image_id: String,
    image: Weak<Inner>,
}

impl Librbd {
    pub(crate) fn of(image: &Image) -> Result<Self> {
        let (pool, image_id) = (image.header_pool()?.clone(), image.id().to_owned());
        Ok(Self { pool, image_id, image: Arc::downgrade(&image.inner) })
    }
}

impl Ceph for Librbd {
    type Image = Arc<Inner>;
    type Notify = Notify;
    type Watch = Watch;

    fn image_id(&self) -> &str {
        &self.image_id
    }

    fn instance_id(&self) -> u64 {
        self.pool.cluster().instance_id()
    }

    fn image(&self) -> Option<Arc<Inner>> {
        self.image.upgrade()
    }

    async fn watch(&self, handler: impl Fn(Option<Notify>) + Send + Sync + 'static) -> Result<Watch> {
        let handler = move |event| match event {
            WatchEvent::Notify(notify) => handler(Some(notify)),
            WatchEvent::Error(_) | WatchEvent::Lost(_) => handler(None),
        };
        let header = Image::header_object_of(&self.image_id);
        self.pool.watch_with(&header, WATCH_TIMEOUT, Some(Box::new(handler))).await
    }

    fn close(watch: Watch) {
        watch.close_blocking();
    }

    async fn announce(&self) -> Result<()> {
        self.notify(Vec::new()).await
    }

    async fn notify(&self, message: Vec<u8>) -> Result<()> {
        let header = Image::header_object_of(&self.image_id);
        self.pool.notify(&header, message, Duration::ZERO).await.map(drop)
    }

    async fn silent_watcher(&self) -> Result<Option<u64>> {
        self.pool.silent_watcher(&self.image_id).await
    }

    async fn is_erasing(&self) -> Result<bool> {
        let key = Mark::Erase.key();
        Ok(self.pool.image_header(&self.image_id, &[key]).await?.metadata.contains_key(key))
    }

    async fn mirror_refusal(&self) -> Result<Option<SnapshotRefusal>> {
        let Some(inner) = self.image.upgrade() else { return Ok(Some(SnapshotRefusal::Unchecked)) };
        mirror_snapshots::refusal(&Image { inner }).await
    }

    async fn confirm_first_copy(&self) -> Result<()> {
        self.pool.confirm_first_copy(&self.image_id).await
    }

    async fn snapshot_sequence(&self) -> Result<u64> {
        self.pool.snapshot_sequence(&self.image_id).await
    }

    async fn snapshot_ids(&self) -> Result<Vec<u64>> {
        Ok(self.pool.snapshot_entries(&self.image_id).await?.iter().map(|snapshot| snapshot.id).collect())
    }

    async fn set_note(&self, note: OwnerNote, client: u64) -> Result<()> {
        self.pool.set_owner_note(&self.image_id, note, &client.to_string()).await
    }

    async fn remove_note(&self, note: OwnerNote, client: u64) -> Result<()> {
        self.pool.remove_owner_note(&self.image_id, note, &client.to_string()).await
    }

    async fn unchanged_objects(&self, objects: Range<u64>) -> Result<Vec<(u64, u8)>> {
        self.pool.unchanged_objects(&map_name(&self.image_id, None), objects).await
    }

    async fn mark_existing(&self, objects: Vec<(u64, u8)>) -> Result<()> {
        DataObjects::of(&self.pool, &self.image_id).await?.mark_existing(objects).await.map(drop)
    }

    async fn list_existing_objects(&self) -> Result<()> {
        self.pool.list_existing_objects(&self.image_id, false, |_, _| ()).await.map(drop)
    }

    async fn mark_clean_objects_changed(
        &self,
        snapshot_id: Option<u64>,
        objects: &BTreeSet<u64>,
    ) -> Result<()> {
        self.pool.mark_clean_objects_changed(&map_name(&self.image_id, snapshot_id), objects).await
    }

    fn flatten_skips_listed_objects(&self) -> bool {
        crate::flatten_skips_listed_objects()
    }

    async fn finish_copy_ups(&self, is_running: impl Fn() -> bool + Send + Sync) -> Result<usize> {
        flatten::finish_copy_ups(&self.pool, &self.image_id, &self.image, is_running).await
    }
}

impl ceph::Notify for Notify {
    fn notifier(&self) -> u64 {
        Notify::notifier(self)
    }

    fn payload(&self) -> &[u8] {
        Notify::payload(self)
    }

    fn ack(self, payload: &[u8]) {
        let _ = Notify::ack(self, payload);
    }

    fn ignore(self) {
        Notify::ignore(self);
    }
}

impl OpenImage for Arc<Inner> {
    fn name(&self) -> &str {
        Inner::name(self)
    }

    fn unsubmitted(&self) -> &Unsubmitted {
        &self.unsubmitted
    }

    fn note_snapshot(&self, is_taking: bool) {
        Inner::note_snapshot(self, is_taking);
    }

    fn start_flush(&self) -> std::result::Result<mpsc::Receiver<()>, c_int> {
        let (sender, flushed) = mpsc::sync_channel(1);
        let arg = Box::into_raw(Box::<Flush>::new((sender, self.clone())));
        let mut completion: sys::rbd_completion_t = std::ptr::null_mut();
        // SAFETY: the handle is live. The callback runs once and takes ownership of `arg` and of the completion, unless
        // librbd rejects a call.
        unsafe {
            let mut rc = sys::rbd_aio_create_completion(arg.cast(), Some(on_flushed), &mut completion);
            if rc == 0 {
                rc = sys::rbd_aio_flush(self.raw(), completion);
                if rc != 0 {
                    sys::rbd_aio_release(completion);
                }
            }
            if rc != 0 {
                drop(Box::from_raw(arg));
                return Err(rc);
            }
        }
        Ok(flushed)
    }

    async fn flush(self) {
        let flushed = Image { inner: self }.flush_awaited();
        if let Ok(flushed) = flushed {
            let _ = flushed.await;
        }
    }
}

/// The argument of [`on_flushed`]. It keeps the image open while the flush is in flight.
type Flush = (mpsc::SyncSender<()>, Arc<Inner>);

/// The result is ignored: a flush fails if the lock is lost, and then no earlier write can land any more.
extern "C" fn on_flushed(completion: sys::rbd_completion_t, arg: *mut c_void) {
    // SAFETY: `completion` is live during its callback and is released once, here. `arg` is the box that `start_flush` leaked.
    let flush = unsafe {
        sys::rbd_aio_release(completion);
        Box::from_raw(arg.cast::<Flush>())
    };
    // The quiesce may have timed out.
    let _ = flush.0.try_send(());
}
