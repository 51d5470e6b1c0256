//! Keeps new writes out of librbd from before a snapshot until its end. librbd can put such a write into the snapshot:
//!
//! * Each announcement of a changed header makes librbd read the header again. If that refresh reads before a snapshot's
//!   entry and ends after the snapshot, it restores the old snapshot context (`RefreshRequest::apply`). Only a write that
//!   is submitted after a later announcement waits for a new refresh.
//! * Old releases take a write's snapshot context when it is submitted (<https://tracker.ceph.com/issues/61616>).

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A submission takes microseconds, unless its thread is preempted.
const SUBMISSION_POLL: Duration = Duration::from_micros(200);

/// Passes one write to librbd.
type Submission = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    /// Bounded by the callers' buffers, like librbd's own queue.
    held: Vec<Submission>,
    /// The number of announcements that librbd has reported.
    announcements: u64,
    /// That number at the beginning of the hold. The refreshes for these cannot overlap the snapshot.
    harmless: u64,
    /// Whether a snapshot has the hold.
    has_snapshot: bool,
    /// The number of lost watches after which a snapshot may still be running unnoticed.
    gaps: usize,
}

/// The held writes of one image. One known snapshot at a time may use it.
#[derive(Default)]
pub(crate) struct WriteHold {
    /// Changes only while `state` is locked.
    is_active: AtomicBool,
    /// The number of [`Admission`]s.
    submitting: AtomicUsize,
    state: Mutex<State>,
    announced: Condvar,
}

/// The right to pass a write to librbd. A hold begins only after this value is dropped.
pub(crate) struct Admission<'a>(&'a WriteHold);

impl Drop for Admission<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.submitting.fetch_sub(1, SeqCst);
    }
}

impl WriteHold {
    /// Returns `None` if the write must be [deferred](Self::defer).
    #[inline]
    pub(crate) fn admit(&self) -> Option<Admission<'_>> {
        self.submitting.fetch_add(1, SeqCst);
        Some(Admission(self)).filter(|_| !self.is_active.load(SeqCst))
    }

    /// Runs `submission` when the hold has ended.
    pub(crate) fn defer(&self, submission: Submission) {
        let mut state = self.state.lock();
        let Some(_admission) = self.admit() else { return state.held.push(submission) };
        drop(state);
        submission();
    }

    /// Holds new writes, and blocks until librbd has the admitted ones. Returns false if that takes longer than `timeout`.
    /// A flush must follow, which waits for a refresh that has begun earlier.
    pub(crate) fn begin(&self, timeout: Duration) -> bool {
        let (begun, mut state) = (Instant::now(), self.state.lock());
        (state.harmless, state.has_snapshot) = (state.announcements, true);
        self.is_active.store(true, SeqCst);
        drop(state);
        while self.submitting.load(SeqCst) != 0 {
            if begun.elapsed() >= timeout {
                return false;
            }
            std::thread::park_timeout(SUBMISSION_POLL);
        }
        true
    }

    /// Holds new writes until [`end_gap`](Self::end_gap), because a snapshot could begin without the owner's consent.
    pub(crate) fn begin_gap(&self) {
        let mut state = self.state.lock();
        state.gaps += 1;
        self.is_active.store(true, SeqCst);
    }

    pub(crate) fn end_gap(&self) {
        self.submit_after(|state| state.gaps -= 1);
    }

    pub(crate) fn note_announcement(&self) {
        self.state.lock().announcements += 1;
        self.announced.notify_all();
    }

    /// Ends the hold after the snapshot. If a refresh may have overlapped it, calls `announce` first, and blocks for up to
    /// `timeout` until librbd reports another announcement.
    pub(crate) fn end(&self, announce: impl FnOnce(), timeout: Duration) {
        let mut state = self.state.lock();
        let seen = state.announcements;
        if seen != state.harmless {
            MutexGuard::unlocked(&mut state, announce);
            self.announced.wait_while_for(&mut state, |state| state.announcements == seen, timeout);
        }
        drop(state);
        self.release();
    }

    /// Ends a hold during which no snapshot was allowed.
    pub(crate) fn release(&self) {
        self.submit_after(|state| state.has_snapshot = false);
    }

    /// Submits the held writes, unless a reason to hold them remains after `change`.
    fn submit_after(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.has_snapshot || state.gaps > 0 {
            return;
        }
        self.is_active.store(false, SeqCst);
        let held = std::mem::take(&mut state.held);
        drop(state);
        held.into_iter().for_each(|submission| submission());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn write(hold: &WriteHold) -> Receiver<()> {
        let (sender, submitted) = sync_channel(1);
        hold.defer(Box::new(move || sender.send(()).unwrap()));
        submitted
    }

    #[test]
    fn snapshot_without_an_announcement_holds_writes_until_its_end() {
        let hold = WriteHold::default();
        hold.note_announcement();
        assert!(write(&hold).try_recv().is_ok());
        assert!(hold.begin(LONG));
        let held = write(&hold);
        assert!(held.try_recv().is_err());
        hold.end(|| panic!("no refresh has overlapped the snapshot"), LONG);
        assert!(held.try_recv().is_ok());
    }

    #[test]
    fn hold_begins_only_after_the_admitted_writes_are_submitted() {
        let hold = WriteHold::default();
        let admitted = hold.admit().unwrap();
        assert!(!hold.begin(Duration::from_millis(1)) && hold.admit().is_none());
        drop(admitted);
        assert!(hold.begin(Duration::ZERO));
    }

    #[test]
    fn announcement_during_a_snapshot_holds_writes_until_the_first_one_after_its_end() {
        let hold = WriteHold::default();
        assert!(hold.begin(LONG));
        hold.note_announcement();
        let held = write(&hold);
        let announce = || {
            assert!(held.try_recv().is_err());
            hold.note_announcement();
        };
        hold.end(announce, LONG);
        assert!(held.try_recv().is_ok() && hold.admit().is_some());
    }
}
