//! Lets librbd take only those snapshots that it gets right.
//!
//! Before each snapshot, whichever client requests it, the lock's holder asks the header's watchers to quiesce. An error
//! in an answer fails the snapshot. Only one with `--skip-quiesce` does not ask. The owner agrees after these steps:
//!
//! 1. Every watcher answers a probe. A dead client's watch would delay the snapshot for 30 s while writes are held.
//! 2. The writes that are [in preparation](super::preparations) have been submitted.
//! 3. A [mirror snapshot](super::mirror_snapshots) would not harm the copy.
//! 4. New writes are [held](super::write_hold), and a flush has completed. librbd itself does not wait for the writes in
//!    its QoS throttle (`rbd_qos_*`), which would land after the snapshot even if their host was fenced before it.
//! 5. The image has no mark of an erase. A later erase has to wait, as any write does.
//!
//! Invariant: the hold lasts from before that flush until the snapshot has ended. If the flush is slow, as behind one
//! hung object, the writes are released first and the step is repeated.
//!
//! The [header watch](crate::maintenance::header_watch) delivers the notifications. With `rbd_quiesce_watch`, librbd
//! would abort the process at the end of a quiesce that began between the open and that call
//! (`QuiesceWatchers::notify`).

use std::collections::HashMap;
use std::ffi::c_int;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::ceph::{Ceph, Notify, OpenImage};
use super::header_watch::HeaderWatch;
use super::mirror_snapshots::MirrorRequests;
use super::notification::{PROBE, RequestId, response};
use super::refusal::SnapshotRefusal::{self, Erase, SilentWatcher, SlowWrites, Unchecked};
use crate::{Image, Pool, Result, reaper};

/// How long a probe waits for the watchers. It is librbd's timeout for notifications.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits of the waits in a quiesce.
pub(super) struct Timeouts {
    /// How long a snapshot waits for a silent watcher. The OSD drops a dead client's watch after 30 s.
    pub(super) watchers: Duration,
    /// How long a snapshot waits for earlier writes before it fails with EBUSY. Hosts time their commands out after
    /// the same time. librbd itself gives up after 50 s.
    pub(super) flush: Duration,
    /// How long new writes are held for the first flush.
    pub(super) hold: Duration,
    /// How long they are held for the last flush, beyond twice the time of one without a hold.
    pub(super) slack: Duration,
    /// How long the owner waits for the end of a quiesce, before it uses a flush to find the snapshot's end.
    pub(super) unquiesce: Duration,
    /// How long the owner waits for the end of a quiesce after a loss of the watch, which may have missed that end.
    pub(super) lost_watch: Duration,
    /// How long held writes wait for the announcement after a snapshot.
    pub(super) announcement: Duration,
    /// How long a snapshot waits for the receiver of its [`SnapshotNotice`].
    pub(super) notice: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            watchers: Duration::from_secs(33),
            flush: Duration::from_secs(30),
            hold: Duration::from_millis(2500),
            slack: Duration::from_millis(2500),
            unquiesce: Duration::from_secs(300),
            lost_watch: Duration::from_secs(10),
            announcement: Duration::from_secs(30),
            notice: Duration::from_secs(2),
        }
    }
}

/// Announces a snapshot that is about to be taken. The snapshot waits briefly until this value is dropped.
pub struct SnapshotNotice {
    _until_dropped: mpsc::SyncSender<()>,
}

/// Whether the owner agrees to a snapshot.
type Verdict = std::result::Result<(), SnapshotRefusal>;

/// The state of one quiesce. Its requester repeats the notification every 5 s until all watchers have answered.
struct Quiesce<N> {
    answer: Answer<N>,
    /// When the wait for its end is given up.
    deadline: Instant,
}

enum Answer<N> {
    /// Has the latest notification.
    Pending(N),
    Given(c_int),
}

/// The quiesces of one image.
pub(crate) struct Quiesces<N> {
    timeouts: Timeouts,
    running: Mutex<HashMap<RequestId, Quiesce<N>>>,
    changed: Condvar,
    /// Held by the quiesce that uses the write hold.
    turn: Mutex<()>,
    pub(super) mirror_requests: MirrorRequests,
    /// Why the last quiesce has failed.
    pub(super) refusal: tokio::sync::watch::Sender<Option<SnapshotRefusal>>,
    pub(super) notices: Mutex<Option<tokio::sync::mpsc::Sender<SnapshotNotice>>>,
}

impl<N: Notify> Quiesces<N> {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        let (running, changed, turn, mirror_requests, refusal, notices) = Default::default();
        Self { timeouts, running, changed, turn, mirror_requests, refusal, notices }
    }

    /// Stops waiting for the ends of the quiesces, because the image is being closed.
    pub(crate) fn abandon_all(&self) {
        self.running.lock().clear();
        self.changed.notify_all();
    }

    /// Shortens the waits for the ends of the quiesces, because the watch may miss them.
    pub(crate) fn note_lost_watch(&self) {
        let deadline = Instant::now() + self.timeouts.lost_watch;
        self.running.lock().values_mut().for_each(|it| it.deadline = it.deadline.min(deadline));
        self.changed.notify_all();
    }

    /// Sends a notice. The returned channel closes when the notice has been dropped, or at once if nobody takes it.
    fn announce(&self) -> mpsc::Receiver<()> {
        let (sender, dropped) = mpsc::sync_channel(1);
        if let Some(notices) = &*self.notices.lock() {
            let _ = notices.try_send(SnapshotNotice { _until_dropped: sender });
        }
        dropped
    }

    fn answer(&self, id: RequestId, verdict: Verdict) {
        self.refusal.send_replace(verdict.err());
        // Another client would take ETIMEDOUT for a lost request, repeat it, and get the stored result again for ever.
        let result = if verdict.is_ok() { 0 } else { -libc::EBUSY };
        let given = Answer::Given(result);
        let known = self.running.lock().get_mut(&id).map(|it| std::mem::replace(&mut it.answer, given));
        if let Some(Answer::Pending(notify)) = known {
            notify.ack(&response(result));
        }
    }

    /// Blocks until a quiesce has ended. Returns false at its deadline.
    fn wait_for_end(&self, id: RequestId) -> bool {
        let mut running = self.running.lock();
        while let Some(deadline) = running.get(&id).map(|it| it.deadline).filter(|it| *it > Instant::now()) {
            self.changed.wait_until(&mut running, deadline);
        }
        running.remove(&id).is_none()
    }
}

impl Pool {
    /// Returns the global ID of a client that watches an image, and does not answer a notification within 5 s. It delays
    /// every snapshot.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn silent_watcher(&self, image_id: &str) -> Result<Option<u64>> {
        let reply = self.notify(&Image::header_object_of(image_id), PROBE, PROBE_TIMEOUT).await?;
        Ok(reply.timeouts.first().map(|watcher| watcher.client))
    }
}

impl Image {
    /// Tells after each snapshot, whichever client has requested it, why this handle has refused it. `None` unless the
    /// handle comes from [`Image::open_with_pool_options`].
    pub fn snapshot_refusals(&self) -> Option<tokio::sync::watch::Receiver<Option<SnapshotRefusal>>> {
        Some(self.inner.header_watch.get()?.quiesces.refusal.subscribe())
    }

    /// Announces each later snapshot, whichever client requests it, and closes the receiver of an earlier call. The channel
    /// is closed unless the handle comes from [`Image::open_with_pool_options`].
    pub fn snapshot_notices(&self) -> tokio::sync::mpsc::Receiver<SnapshotNotice> {
        let (sender, notices) = tokio::sync::mpsc::channel(1);
        if let Some(watch) = self.inner.header_watch.get() {
            *watch.quiesces.notices.lock() = Some(sender);
        }
        notices
    }
}

impl<C: Ceph> HeaderWatch<C> {
    /// Runs on a librados thread, so it must not block.
    pub(super) fn request_mirror_snapshot(&self, id: RequestId) {
        if !self.repeat_completion(id) && self.may_have_lock.load(Ordering::Acquire) {
            self.quiesces.mirror_requests.begin(id);
        }
    }

    /// Runs on a librados thread, so it must not block.
    pub(crate) fn quiesce(self: Arc<Self>, id: RequestId, notify: C::Notify) {
        // Another client's quiesce leads to a snapshot only if that client has the lock, or gets it.
        let is_own = notify.notifier() == self.ceph.instance_id();
        // Before the request for the lock, the image has no writes, and a flush would request the lock.
        let is_guarded = is_own && self.may_have_lock.load(Ordering::Acquire);
        // Each operation in flight holds the image, so one that is being closed has none.
        let Some(image) = self.ceph.image().filter(|_| is_guarded) else { return };
        let (mut running, deadline) =
            (self.quiesces.running.lock(), Instant::now() + self.quiesces.timeouts.unquiesce);
        if let Some(Quiesce { answer: Answer::Given(result), deadline: earlier }) = running.get_mut(&id) {
            *earlier = deadline;
            return notify.ack(&response(*result));
        }
        let quiesce = Quiesce { answer: Answer::Pending(notify), deadline };
        if let Some(Quiesce { answer: Answer::Pending(earlier), .. }) = running.insert(id, quiesce) {
            // After a reconnection the OSD delivers the same notification again, so an acknowledgement would count.
            return earlier.ignore();
        }
        drop(running);
        image.note_snapshot(true);
        reaper::run(move || self.run_quiesce(id, image));
    }

    /// Runs on a librados thread, so it must not block.
    pub(crate) fn unquiesce(&self, id: RequestId) {
        let mut running = self.quiesces.running.lock();
        running.remove(&id);
        if let Some(image) = self.ceph.image().filter(|_| running.is_empty()) {
            image.note_snapshot(false);
        }
        self.quiesces.changed.notify_all();
    }

    /// Answers a quiesce, and blocks until the snapshot has ended.
    fn run_quiesce(self: Arc<Self>, id: RequestId, image: C::Image) {
        let quiesces = &self.quiesces;
        let _turn = quiesces.turn.lock();
        let verdict = self.prepare_snapshot(&image);
        let is_for_mirror = quiesces.mirror_requests.any();
        if let Err(refusal) = verdict {
            self.hold.release();
            // A schedule of mirror snapshots asks again in each interval.
            if *quiesces.refusal.borrow() != Some(refusal) {
                tracing::warn!(image = image.name(), "snapshot refused: {refusal}");
            }
        }
        drop(image);
        quiesces.answer(id, verdict);
        if !quiesces.wait_for_end(id) && verdict.is_ok() {
            // librbd blocks a flush, as it does a write, until a running snapshot is fixed (`WriteBlockImageDispatch`).
            if let Some(flushed) = self.ceph.image().and_then(|image| image.start_flush().ok()) {
                let _ = flushed.recv();
            }
        }
        // librbd announces a snapshot only after its end, and only if it has succeeded.
        let announce = || {
            let watch = self.clone();
            self.runtime.spawn(async move {
                // The writes of a fenced client change nothing, so they need not wait.
                if watch.ceph.announce().await.is_err_and(|error| error.is_fenced()) {
                    watch.hold.note_announcement();
                }
            });
        };
        if verdict.is_ok() {
            self.hold.end(announce, quiesces.timeouts.announcement);
        }
        if verdict.is_ok() && is_for_mirror {
            // After a failure, the copy counts as unchecked.
            let _ = self.ask(quiesces.timeouts.flush, |ceph| async move { ceph.confirm_first_copy().await });
        }
    }

    /// Runs the steps that precede the answer. New writes are held afterwards, and may be so after a refusal.
    fn prepare_snapshot(&self, image: &C::Image) -> Verdict {
        let (begun, notice, timeouts) = (Instant::now(), self.quiesces.announce(), &self.quiesces.timeouts);
        let remaining = || timeouts.flush.saturating_sub(begun.elapsed()).max(timeouts.hold);
        self.wait_for_watchers(begun)?;
        // The completion of the previous request has arrived before the probe.
        let is_for_mirror = self.quiesces.mirror_requests.any();
        // A snapshot can be removed during a long wait, so this check directly precedes each hold.
        let check_mirror = || {
            if !is_for_mirror {
                return Ok(());
            }
            self.ask(remaining(), |ceph| async move { ceph.mirror_refusal().await })?.map_or(Ok(()), Err)
        };
        let _ = notice.recv_timeout(timeouts.notice.saturating_sub(begun.elapsed()));
        if !image.unsubmitted().wait(remaining()) {
            return Err(SlowWrites);
        }
        check_mirror()?;
        match self.hold_and_drain(image, timeouts.hold) {
            Err(SlowWrites | Unchecked) => self.hold.release(),
            verdict => return verdict,
        }
        // Where every write takes this long, the hold delays a new one little more than the queue would.
        let measured = Instant::now();
        self.drain(image, remaining())?;
        let timeout = 2 * measured.elapsed() + timeouts.slack;
        check_mirror()?;
        self.hold_and_drain(image, timeout.min(remaining()))
    }

    fn wait_for_watchers(&self, begun: Instant) -> Verdict {
        let remaining = || self.quiesces.timeouts.watchers.saturating_sub(begun.elapsed());
        let mut refusal = Unchecked;
        loop {
            match self.ask(remaining(), |ceph| async move { ceph.silent_watcher().await }) {
                Ok(None) => return Ok(()),
                Ok(Some(client)) => refusal = SilentWatcher(client),
                Err(_) => return Err(refusal),
            }
        }
    }

    fn hold_and_drain(&self, image: &C::Image, timeout: Duration) -> Verdict {
        let begun = Instant::now();
        if !self.hold.begin(timeout) {
            return Err(SlowWrites);
        }
        self.drain(image, timeout.saturating_sub(begun.elapsed()))
    }

    /// Waits for the writes that have been submitted, and then checks that none of them belongs to an unfinished erase.
    fn drain(&self, image: &C::Image, timeout: Duration) -> Verdict {
        let begun = Instant::now();
        let remaining = || timeout.saturating_sub(begun.elapsed());
        let flushed = image.start_flush().or(Err(Unchecked))?;
        if flushed.recv_timeout(timeout).is_err() || !self.rebuilds.wait_for_checks(remaining()) {
            return Err(SlowWrites);
        }
        if self.ask(remaining(), |ceph| async move { ceph.is_erasing().await })? {
            Err(Erase)
        } else {
            Ok(())
        }
    }

    /// Blocks for up to `timeout` until Ceph has answered a call.
    fn ask<T, F>(
        &self,
        timeout: Duration,
        call: impl FnOnce(C) -> F,
    ) -> std::result::Result<T, SnapshotRefusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (call, (sender, answered)) = (call(self.ceph.clone()), mpsc::sync_channel(1));
        let task = self.runtime.spawn(async move { sender.try_send(call.await).is_ok() });
        let answer = answered.recv_timeout(timeout);
        task.abort();
        answer.or(Err(Unchecked))?.map_err(|error| {
            tracing::info!(%error, image = self.ceph.image_id(), "cannot check a snapshot");
            Unchecked
        })
    }
}
