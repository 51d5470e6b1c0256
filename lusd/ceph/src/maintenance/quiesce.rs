//! Makes a snapshot contain every write that was submitted before it began.
//!
//! librbd blocks writes for a snapshot below its QoS throttle (`rbd_qos_*`), and waits only for those that have passed
//! the throttle. The others land after the snapshot, even if their host was fenced before it. A flush does wait for
//! them. Before each snapshot, whichever client requests it, librbd asks the header's watchers to quiesce. This module
//! waits for the writes that are [in preparation](crate::maintenance::preparations),
//! [holds](crate::maintenance::write_hold) new ones, and answers after a flush. A snapshot with `--skip-quiesce` does
//! not wait.
//!
//! The [header watch](crate::maintenance::header_watch) delivers the notifications. With `rbd_quiesce_watch`, librbd
//! would abort the process at the end of a quiesce that began between the open and that call
//! (`QuiesceWatchers::notify`).

use std::collections::HashMap;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::ceph::{Ceph, Notify, OpenImage};
use super::header_watch::HeaderWatch;
use super::notification::{RequestId, response};
use crate::{Image, reaper};

/// The limits of the waits in a quiesce.
pub(super) struct Timeouts {
    /// How long a snapshot waits for earlier writes before it fails with EBUSY. Hosts time their commands out after
    /// the same time. librbd itself gives up after 50 s.
    pub(super) flush: Duration,
    /// How long new writes are held unless the header changes. A throttle or another client's dead watch can delay a
    /// snapshot for much longer, while librbd accepts writes.
    pub(super) hold: Duration,
    /// How long after the quiesce its end may come. A requester that has died sends none.
    pub(super) unquiesce: Duration,
    /// How long held writes wait for the announcement after a snapshot. It is librbd's timeout for notifications.
    pub(super) announcement: Duration,
    /// How long a snapshot waits for the receiver of its [`SnapshotNotice`].
    pub(super) notice: Duration,
    /// How long a snapshot waits for the header's snapshot sequence. Without it, an announcement holds writes until the end.
    pub(super) sequence: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            flush: Duration::from_secs(30),
            hold: Duration::from_millis(2500),
            unquiesce: Duration::from_secs(30),
            announcement: Duration::from_secs(5),
            notice: Duration::from_secs(2),
            sequence: Duration::from_millis(500),
        }
    }
}

/// Announces a snapshot that is about to be taken. The snapshot waits briefly until this value is dropped.
pub struct SnapshotNotice {
    _until_dropped: mpsc::SyncSender<()>,
}

/// The state of one quiesce. Its requester repeats the notification every 5 s until all watchers have answered.
enum Quiesce<N> {
    /// Has the latest notification.
    Unanswered(N),
    Answered(c_int),
}

/// The quiesces of one image.
pub(crate) struct Quiesces<N> {
    timeouts: Timeouts,
    /// True once the image has taken the exclusive lock. It has no writes before that, and a flush would request the lock.
    has_lock: AtomicBool,
    running: Mutex<HashMap<RequestId, Quiesce<N>>>,
    ended: Condvar,
    /// Held by the quiesce that uses the write hold.
    turn: Mutex<()>,
    /// Whether the last quiesce has failed.
    pub(super) refused: tokio::sync::watch::Sender<bool>,
    pub(super) notices: Mutex<Option<tokio::sync::mpsc::Sender<SnapshotNotice>>>,
}

impl<N: Notify> Quiesces<N> {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        let (has_lock, running, ended, turn, refused, notices) = Default::default();
        Self { timeouts, has_lock, running, ended, turn, refused, notices }
    }

    /// Makes later snapshots wait for the writes of the image, which has taken the exclusive lock explicitly.
    pub(crate) fn enable_flush(&self) {
        self.has_lock.store(true, Ordering::Release);
    }

    /// Stops waiting for the ends of the quiesces, because the watch would not see them.
    pub(crate) fn abandon_all(&self) {
        self.running.lock().clear();
        self.ended.notify_all();
    }

    /// Sends a notice. The returned channel closes when the notice has been dropped, or at once if nobody takes it.
    fn announce(&self) -> mpsc::Receiver<()> {
        let (sender, dropped) = mpsc::sync_channel(1);
        if let Some(notices) = &*self.notices.lock() {
            let _ = notices.try_send(SnapshotNotice { _until_dropped: sender });
        }
        dropped
    }

    fn answer(&self, id: RequestId, result: c_int) {
        self.refused.send_replace(result != 0);
        let known =
            self.running.lock().get_mut(&id).map(|it| std::mem::replace(it, Quiesce::Answered(result)));
        if let Some(Quiesce::Unanswered(notify)) = known {
            notify.ack(&response(result));
        }
    }

    /// Blocks until a quiesce has ended. Returns false if that takes longer than `timeout`.
    fn wait_for_end(&self, id: RequestId, timeout: Duration) -> bool {
        let mut running = self.running.lock();
        self.ended.wait_while_for(&mut running, |running| running.contains_key(&id), timeout);
        !running.contains_key(&id)
    }
}

impl Image {
    /// Tells after each snapshot, whichever client has requested it, whether this handle has refused it. `None` unless it comes
    /// from [`Image::open_with_pool_options`].
    pub fn snapshot_refusals(&self) -> Option<tokio::sync::watch::Receiver<bool>> {
        Some(self.inner.header_watch.get()?.quiesces.refused.subscribe())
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
    pub(crate) fn quiesce(self: Arc<Self>, id: RequestId, notify: C::Notify) {
        // Each operation in flight holds the image, so one that is being closed has none.
        let Some(image) = self.ceph.image().filter(|_| self.quiesces.has_lock.load(Ordering::Acquire)) else {
            self.quiesces.refused.send_replace(false);
            return;
        };
        let mut running = self.quiesces.running.lock();
        if let Some(Quiesce::Answered(result)) = running.get(&id) {
            return notify.ack(&response(*result));
        }
        if let Some(Quiesce::Unanswered(earlier)) = running.insert(id, Quiesce::Unanswered(notify)) {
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
        self.quiesces.ended.notify_all();
    }

    /// Answers a quiesce, and blocks until the snapshot has ended.
    fn run_quiesce(&self, id: RequestId, image: C::Image) {
        let (quiesces, timeouts) = (&self.quiesces, &self.quiesces.timeouts);
        let _turn = quiesces.turn.lock();
        let (begun, notice) = (Instant::now(), quiesces.announce());
        let sequence = self.read_sequence();
        let is_prepared = image.unsubmitted().wait(timeouts.flush);
        let held = Instant::now();
        let result = if is_prepared { self.hold_and_flush(&image, begun, sequence) } else { refuse(&image) };
        drop(image);
        let _ = notice.recv_timeout(timeouts.notice.saturating_sub(begun.elapsed()));
        quiesces.answer(id, result);
        if !quiesces.wait_for_end(id, timeouts.hold.saturating_sub(held.elapsed())) {
            self.hold.relax();
            quiesces.wait_for_end(id, timeouts.unquiesce);
            quiesces.running.lock().remove(&id);
        }
        // librbd announces a snapshot only after its end, and only if it has succeeded.
        let announce = || {
            let ceph = self.ceph.clone();
            self.runtime.spawn(async move { ceph.announce().await });
        };
        self.hold.end(announce, timeouts.announcement);
    }

    /// Reads the header's snapshot sequence. Blocks for up to [`Timeouts::sequence`].
    fn read_sequence(&self) -> Option<u64> {
        let (ceph, (sender, read)) = (self.ceph.clone(), mpsc::sync_channel(1));
        self.runtime.spawn(async move { sender.try_send(ceph.snapshot_sequence().await).is_ok() });
        read.recv_timeout(self.quiesces.timeouts.sequence).ok()?.ok().filter(|sequence| *sequence != u64::MAX)
    }

    /// Tells the write hold that librbd has ended its refreshes for the first `announcements`.
    pub(crate) fn note_refresh(self: Arc<Self>, announcements: u64) {
        self.runtime.clone().spawn(async move {
            if let Ok(sequence) = self.ceph.snapshot_sequence().await {
                // The release submits the held writes, which may block.
                reaper::run(move || self.hold.note_refresh(announcements, sequence));
            }
        });
    }

    /// Waits for the writes that have been submitted, and returns the result of the quiesce.
    fn hold_and_flush(&self, image: &C::Image, begun: Instant, sequence: Option<u64>) -> c_int {
        let timeouts = &self.quiesces.timeouts;
        let remaining = || timeouts.flush.saturating_sub(begun.elapsed());
        self.hold.begin(sequence);
        let flushed = match image.start_flush() {
            Ok(flushed) => flushed,
            Err(rc) => return rc,
        };
        let is_flushed = flushed.recv_timeout(timeouts.hold.min(remaining())).is_ok() || {
            self.hold.relax();
            flushed.recv_timeout(remaining()).is_ok()
        };
        if is_flushed && self.rebuilds.wait_for_checks(remaining()) { 0 } else { refuse(image) }
    }
}

fn refuse(image: &impl OpenImage) -> c_int {
    tracing::warn!(image = image.name(), "snapshot refused: earlier writes have not completed");
    // Another client would take ETIMEDOUT for a lost request, repeat it, and get the stored result again for ever.
    -libc::EBUSY
}
