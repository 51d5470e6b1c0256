//! The owner's second watch on an image's header.
//!
//! librbd runs the maintenance that any client requests, and tells its user nothing about it. This watch gets the same
//! notifications. It answers the [quiesce](crate::maintenance::quiesce) of a snapshot, guards the writes during a
//! [rebuild](crate::maintenance::rebuild) of the object map, and leaves a [note](crate::OwnerNote) of a client that
//! waits for a flatten. It also repeats the [completion](super::completions) that a requester has missed.
//!
//! After a loss of the watch, any request may be running unnoticed. Only a release of the lock is sure to end it, so the
//! owner [reopens the image](Image::lost_watch). A snapshot needs no consent without the watch, so new writes are held
//! until each such snapshot has ended.
//!
//! Invariant: apart from a quiesce, an empty notification is the only one whose acknowledgement has a payload. A
//! requester takes any payload for the response of the lock's holder, and fails if it gets two.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tracing::{debug, info, warn};

use super::ceph::{Ceph, Notify, OpenImage};
use super::completions::Completions;
use super::librbd::Librbd;
use super::notification::{self, Maintenance, Notification, RequestId};
use super::quiesce::{Quiesces, Timeouts};
use super::rebuild::Rebuilds;
use super::write_hold::WriteHold;
use crate::{Image, Layout, OwnerNote, Result};

/// The pause after a failed attempt to renew the watch.
const REWATCH_RETRY: Duration = Duration::from_secs(1);
/// Tells this watch's acknowledgement of an empty notification from librbd's, which has a payload too.
pub(crate) const NOT_LIBRBD: &[u8] = b"lus";

/// The watch, and the state that follows from its notifications.
pub(crate) struct HeaderWatch<C: Ceph = Librbd> {
    pub(super) ceph: C,
    pub(crate) runtime: Handle,
    pub(crate) quiesces: Quiesces<C::Notify>,
    pub(crate) hold: WriteHold,
    pub(crate) rebuilds: Rebuilds<C>,
    /// True once the handle has begun to acquire the lock. librbd accepts no request before that.
    pub(super) may_have_lock: AtomicBool,
    /// `None` once the image is closed, and `Some(None)` while the watch is being registered.
    watch: Mutex<Option<Option<C::Watch>>>,
    /// The last unfinished request for a flatten.
    flatten: Mutex<Option<RequestId>>,
    /// False only if the image is known to have no parent.
    may_be_clone: AtomicBool,
    /// Becomes true once a lost watch is renewed and the image is ready for its reopen.
    pub(super) was_lost: tokio::sync::watch::Sender<bool>,
    completions: Completions,
    /// Orders the changes of the notes.
    noting: tokio::sync::Mutex<()>,
}

impl HeaderWatch {
    /// Starts the watch, which ends when `image` is closed.
    pub(crate) async fn start(image: &Image) -> Result<()> {
        let watch = Self::new(Librbd::of(image)?, image.layout(), Timeouts::default());
        image.inner.header_watch.get_or_init(|| watch).register().await
    }
}

impl Image {
    /// Tells whether a handle from [`open_with_pool_options`](Self::open_with_pool_options) has lost its watch on the
    /// header. The handle stays safe, but each change costs a read of the object map until the image is reopened. The value
    /// becomes true only when the image's pools answer again.
    pub fn lost_watch(&self) -> Option<tokio::sync::watch::Receiver<bool>> {
        self.inner.header_watch.get().map(|watch| watch.was_lost.subscribe())
    }
}

impl<C: Ceph> HeaderWatch<C> {
    pub(super) fn new(ceph: C, layout: Layout, timeouts: Timeouts) -> Arc<Self> {
        Arc::new(Self {
            rebuilds: Rebuilds::new(ceph.clone(), layout),
            ceph,
            runtime: Handle::current(),
            quiesces: Quiesces::new(timeouts),
            hold: WriteHold::default(),
            may_have_lock: AtomicBool::new(false),
            watch: Mutex::new(Some(None)),
            flatten: Mutex::default(),
            may_be_clone: AtomicBool::new(false),
            was_lost: tokio::sync::watch::Sender::new(false),
            completions: Completions::default(),
            noting: tokio::sync::Mutex::default(),
        })
    }

    pub(super) async fn register(self: &Arc<Self>) -> Result<()> {
        let weak = Arc::downgrade(self);
        let handler = move |event| {
            if let Some(watch) = weak.upgrade() {
                watch.handle(event);
            }
        };
        let watch = self.ceph.watch(handler).await?;
        if let Some(slot) = &mut *self.watch.lock() {
            *slot = Some(watch);
        }
        Ok(())
    }

    /// Ends the watch. Blocks until the OSD has replied.
    pub(crate) fn close(&self) {
        let watch = self.watch.lock().take();
        if let Some(Some(watch)) = watch {
            C::close(watch);
        }
        self.quiesces.abandon_all();
    }

    pub(crate) fn note_lock_request(&self) {
        self.may_have_lock.store(true, Ordering::Release);
    }

    pub(crate) fn note_parent(&self) {
        self.may_be_clone.store(true, Ordering::Release);
    }

    /// Runs on a librados thread, so it must not block.
    fn handle(self: Arc<Self>, event: Option<C::Notify>) {
        match event {
            Some(notify) if notify.payload().is_empty() => notify.ack(NOT_LIBRBD),
            Some(notify) => {
                if let Some(notification) = Notification::decode(notify.payload()) {
                    self.handle_notification(notification, notify);
                }
            }
            None => {
                self.hold.begin_gap();
                self.rebuilds.note_gap();
                self.quiesces.note_lost_watch();
                self.runtime.clone().spawn(self.renew());
            }
        }
    }

    fn handle_notification(self: Arc<Self>, notification: Notification, notify: C::Notify) {
        let is_own = notify.notifier() == self.ceph.instance_id();
        match notification {
            Notification::Quiesce(id) => self.quiesce(id, notify),
            Notification::Unquiesce(id) => self.unquiesce(id),
            Notification::Request(kind, id) => {
                if !self.repeat_completion(id) {
                    self.handle_request(kind, id, notify);
                }
            }
            Notification::MirrorSnapshotRequest(id) => self.request_mirror_snapshot(id),
            Notification::ShortRequest(id) => {
                self.repeat_completion(id);
            }
            // librbd reports the end of a rebuild only after this acknowledgement.
            Notification::HeaderUpdate if is_own && self.rebuilds.may_be_running() => {
                self.finish(notify, |watch| async move { watch.rebuilds.correct().await });
            }
            Notification::Complete { id, result } => {
                self.quiesces.mirror_requests.end(id);
                if is_own && result == 0 {
                    self.completions.note_success(id);
                }
                if is_own && self.rebuilds.may_be_running() {
                    let watch = self.clone();
                    self.runtime.spawn(async move {
                        watch.flush().await;
                        watch.rebuilds.end(id);
                    });
                }
                self.handle_completion(id, result, notify);
            }
            Notification::HeaderUpdate => {}
        }
    }

    /// Waits for the changes in flight, whose updates of the object map a rebuild may have overwritten.
    async fn flush(&self) {
        // Without the lock there are none.
        if let Some(image) = self.ceph.image().filter(|_| self.may_have_lock.load(Ordering::Acquire)) {
            image.flush().await;
        }
    }

    fn handle_request(self: Arc<Self>, kind: Maintenance, id: RequestId, notify: C::Notify) {
        let may_run_here = self.may_have_lock.load(Ordering::Acquire);
        if kind == Maintenance::Rebuild && may_run_here {
            self.rebuilds.begin(id);
        }
        if kind == Maintenance::Flatten {
            *self.flatten.lock() = Some(id);
        }
        if self.flatten.lock().is_some() {
            self.rebuilds.note_flatten();
        }
        if kind == Maintenance::Flatten && may_run_here && self.ceph.flatten_skips_listed_objects() {
            self.runtime.spawn(self.clone().finish_copy_ups(id));
        }
        match kind {
            Maintenance::Rebuild => {
                self.finish(notify, |watch| async move { watch.rebuilds.note_snapshots().await });
            }
            Maintenance::Flatten => {
                self.finish(notify, move |watch| async move { watch.store_note(id).await })
            }
            _ => {}
        }
    }

    fn handle_completion(self: Arc<Self>, id: RequestId, result: i32, notify: C::Notify) {
        // After an interruption, the requester asks the next holder.
        if result == -libc::ERESTART || self.flatten.lock().take_if(|known| *known == id).is_none() {
            return;
        }
        if result == 0 && !self.rebuilds.has_gap() {
            self.may_be_clone.store(false, Ordering::Release);
        }
        self.finish(notify, move |watch| async move { watch.store_note(id).await });
    }

    /// Sends the completion of a request again if that has succeeded already, and returns whether it has.
    pub(super) fn repeat_completion(&self, id: RequestId) -> bool {
        let has_succeeded = self.may_have_lock.load(Ordering::Acquire) && self.completions.note_request(id);
        if has_succeeded {
            let ceph = self.ceph.clone();
            self.runtime.spawn(async move {
                // After a failure, the requester asks again in 30 s.
                let result = ceph.notify(notification::success(id)).await;
                debug!(image = ceph.image_id(), client = id.client, ?result, "repeated a completion");
            });
        }
        has_succeeded
    }

    /// Sets or removes the note of a flatten, depending on whether one is unfinished by then.
    async fn store_note(&self, id: RequestId) -> Result<()> {
        let _turn = self.noting.lock().await;
        let unfinished = *self.flatten.lock();
        match unfinished {
            Some(id) => self.ceph.set_note(OwnerNote::FlattenRequester, id.client).await,
            None => self.ceph.remove_note(OwnerNote::FlattenRequester, id.client).await,
        }
    }

    /// Runs `work` in the background, and then acknowledges `notify`.
    fn finish<F>(self: Arc<Self>, notify: C::Notify, work: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let work = work(self.clone());
        self.runtime.clone().spawn(async move {
            if let Err(error) = work.await {
                warn!(%error, image = self.ceph.image_id(), "cannot follow another client's maintenance");
            }
            drop(notify);
        });
    }

    /// Completes the copy-ups that earlier crashes have interrupted, which the flatten `id` would skip.
    async fn finish_copy_ups(self: Arc<Self>, id: RequestId) {
        let is_running = || *self.flatten.lock() == Some(id) && self.watch.lock().is_some();
        match self.ceph.finish_copy_ups(is_running).await {
            Ok(0) => {}
            Ok(count) => {
                info!(image = self.ceph.image_id(), count, "completed copy-ups for another client's flatten")
            }
            Err(error) => {
                warn!(%error, image = self.ceph.image_id(), "cannot complete the interrupted copy-ups")
            }
        }
    }

    /// Replaces a watch that the OSD has dropped, and then asks for the reopen of the image.
    fn renew(self: Arc<Self>) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let is_renewed =
                self.retry(|| self.register()).await && self.retry(|| self.outlast_snapshots()).await;
            self.hold.end_gap();
            if is_renewed && self.retry(|| self.prepare_reopen()).await {
                self.was_lost.send_replace(true);
            }
        })
    }

    /// Waits for the end of each snapshot whose quiesce has missed the watch.
    async fn outlast_snapshots(&self) -> Result<()> {
        if !self.may_have_lock.load(Ordering::Acquire) {
            return Ok(());
        }
        // An earlier quiesce ends before this probe, or is repeated for all watchers.
        self.ceph.silent_watcher().await?;
        // librbd blocks a flush until a running snapshot is fixed.
        self.flush().await;
        // A refresh may have overlapped that snapshot: see the write hold.
        self.ceph.announce().await
    }

    async fn prepare_reopen(&self) -> Result<()> {
        if !self.may_have_lock.load(Ordering::Acquire) {
            return Ok(());
        }
        // An unnoticed rebuild may drop the objects of an unnoticed flatten from the map.
        if self.may_be_clone.load(Ordering::Acquire) {
            self.ceph.set_note(OwnerNote::UnwatchedClone, self.ceph.instance_id()).await?;
        }
        // An owner that cannot drain its I/O for the reopen gives up its RADOS client, with all its other images.
        self.flush().await;
        // The end of a rebuild may have been missed too.
        self.rebuilds.correct().await
    }

    /// Repeats `call` until it succeeds. Returns false if the image is closed or removed first, or the client is fenced.
    async fn retry<F: Future<Output = Result<()>>>(&self, call: impl Fn() -> F) -> bool {
        while self.watch.lock().is_some() {
            match call().await {
                Ok(()) => return true,
                Err(error) if error.is_fenced() || error.is_not_found() => break,
                Err(error) => {
                    debug!(%error, image = self.ceph.image_id(), "cannot recover from a lost watch yet")
                }
            }
            tokio::time::sleep(REWATCH_RETRY).await;
        }
        false
    }
}
