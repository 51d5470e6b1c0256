//! The owner's second watch on an image's header.
//!
//! librbd runs the maintenance that any client requests, and tells its user nothing about it. This watch gets the same
//! notifications. It answers the [quiesce](crate::maintenance::quiesce) of a snapshot, guards the writes during a
//! [rebuild](crate::maintenance::rebuild) of the object map, and leaves a [note](crate::OwnerNote) of each client that
//! waits for a long operation. It also repeats the [completion](super::completions) that a requester has missed.
//!
//! Invariant: apart from a quiesce, an empty notification is the only one whose acknowledgement has a payload. A
//! requester takes any payload for the response of the lock's holder, and fails if it gets two.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tracing::{debug, info, warn};

use super::ceph::{Ceph, Notify, OpenImage};
use super::completions::Completions;
use super::librbd::Librbd;
use super::notification::{self, Notification, RequestId};
use super::quiesce::{Quiesces, Timeouts};
use super::rebuild::Rebuilds;
use super::write_hold::WriteHold;
use crate::{Image, Layout, Maintenance, OwnerNote, Result};

/// The pause after a failed attempt to renew the watch.
const REWATCH_RETRY: Duration = Duration::from_secs(1);
/// The time after a loss of the watch within which a running rebuild shows itself. It reports its progress, and without
/// that its requester asks again after 30 s.
const GAP_AFTERMATH: Duration = Duration::from_secs(40);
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
    may_have_lock: AtomicBool,
    /// `None` once the image is closed, and `Some(None)` while the watch is being registered.
    watch: Mutex<Option<Option<C::Watch>>>,
    /// The last unfinished request of each kind.
    requests: Mutex<HashMap<Maintenance, RequestId>>,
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
            requests: Mutex::default(),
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
                self.rebuilds.begin_gap();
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
            Notification::Progress(id) if is_own && self.may_be_rebuild(id) => {
                self.rebuilds.note_progress(id)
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
                self.handle_completion(id, result == -libc::ERESTART, notify);
            }
            Notification::Progress(_) | Notification::HeaderUpdate => {}
        }
    }

    /// Waits for the changes in flight, whose updates of the object map a rebuild may have overwritten.
    async fn flush(&self) {
        // Without the lock there are none.
        if let Some(image) = self.ceph.image().filter(|_| self.may_have_lock.load(Ordering::Acquire)) {
            image.flush().await;
        }
    }

    fn kind_of(&self, id: RequestId) -> Option<Maintenance> {
        self.requests.lock().iter().find(|(_, known)| **known == id).map(|(kind, _)| *kind)
    }

    fn may_be_rebuild(&self, id: RequestId) -> bool {
        matches!(self.kind_of(id), None | Some(Maintenance::Rebuild | Maintenance::Interrupted))
    }

    fn handle_request(self: Arc<Self>, kind: Maintenance, id: RequestId, notify: C::Notify) {
        let may_run_here = self.may_have_lock.load(Ordering::Acquire);
        if kind == Maintenance::Rebuild && may_run_here {
            self.rebuilds.begin(id);
        }
        let mut requests = self.requests.lock();
        requests.retain(|_, known| *known != id);
        requests.insert(kind, id);
        if requests.contains_key(&Maintenance::Flatten) {
            self.rebuilds.note_flatten();
        }
        drop(requests);
        if kind == Maintenance::Flatten && may_run_here && self.ceph.flatten_skips_listed_objects() {
            self.runtime.spawn(self.clone().finish_copy_ups(id));
        }
        self.finish(notify, move |watch| async move {
            if kind == Maintenance::Rebuild {
                watch.rebuilds.note_snapshots().await?;
            }
            watch.store_note(kind, id).await
        });
    }

    fn handle_completion(self: Arc<Self>, id: RequestId, is_interrupted: bool, notify: C::Notify) {
        let kind = match (self.kind_of(id), is_interrupted) {
            (Some(kind), false) => {
                self.requests.lock().remove(&kind);
                kind
            }
            // The previous owner may be too old to leave notes.
            (None, true) => {
                self.requests.lock().insert(Maintenance::Interrupted, id);
                Maintenance::Interrupted
            }
            _ => return,
        };
        self.finish(notify, move |watch| async move { watch.store_note(kind, id).await });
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

    /// Sets or removes the note of a request, depending on whether the request is unfinished by then.
    async fn store_note(&self, kind: Maintenance, id: RequestId) -> Result<()> {
        let _turn = self.noting.lock().await;
        let note = OwnerNote::Requester(kind);
        let unfinished = self.requests.lock().get(&kind).copied();
        match unfinished {
            Some(id) => self.ceph.set_note(note, id.client).await,
            None => {
                self.ceph.remove_note(note, id.client).await?;
                let interrupted = OwnerNote::Requester(Maintenance::Interrupted);
                self.ceph.remove_note(interrupted, id.client).await
            }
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
        let is_running = || self.kind_of(id).is_some() && self.watch.lock().is_some();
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

    /// Replaces a watch that the OSD has dropped.
    fn renew(self: Arc<Self>) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            while self.watch.lock().is_some() {
                match self.register().await {
                    Ok(()) => break,
                    Err(error) if error.is_fenced() || error.is_not_found() => return,
                    Err(error) => {
                        debug!(%error, image = self.ceph.image_id(), "cannot watch the header again")
                    }
                }
                tokio::time::sleep(REWATCH_RETRY).await;
            }
            // The wait must not keep the RADOS client alive.
            let weak = Arc::downgrade(&self);
            drop(self);
            tokio::time::sleep(GAP_AFTERMATH).await;
            if let Some(watch) = weak.upgrade() {
                watch.flush().await;
                watch.rebuilds.end_gap();
            }
        })
    }
}
