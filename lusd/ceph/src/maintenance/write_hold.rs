//! Keeps new writes out of librbd while it may lose a new snapshot from its snapshot context.
//!
//! Each announcement of a changed header makes librbd read the header again. If that refresh reads before a snapshot's
//! entry and ends after the snapshot, it restores the old context (`RefreshRequest::apply`), and a write that has waited
//! for the refresh changes the snapshot. A write that is submitted after a later announcement waits for a new refresh.
//!
//! A refresh that has ended before the snapshot's entry is harmless. The header's snapshot sequence shows that, because
//! the entry raises it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Passes one write to librbd.
type Submission = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    /// Bounded by the callers' buffers, like librbd's own queue.
    held: Vec<Submission>,
    /// The number of announcements that librbd has reported.
    announcements: u64,
    snapshot: Option<Snapshot>,
}

/// The snapshot that is being taken.
struct Snapshot {
    /// The number of announcements whose refreshes cannot overlap the snapshot's entry.
    harmless: u64,
    /// The header's snapshot sequence before the entry, if it is known.
    sequence: Option<u64>,
    /// True once writes are held only for a refresh.
    is_relaxed: bool,
}

impl State {
    fn may_be_refreshing(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.harmless != self.announcements)
    }
}

/// The held writes of one image. One snapshot at a time may use it.
#[derive(Default)]
pub(crate) struct WriteHold {
    /// Changes only while `state` is locked.
    is_active: AtomicBool,
    state: Mutex<State>,
    announced: Condvar,
}

impl WriteHold {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Runs `submission` when the hold has ended.
    pub(crate) fn defer(&self, submission: Submission) {
        let mut state = self.state.lock();
        if self.is_active() {
            return state.held.push(submission);
        }
        drop(state);
        submission();
    }

    /// Holds new writes for a snapshot. A flush must follow, which waits for a refresh that has begun earlier.
    /// `sequence` is the header's snapshot sequence.
    pub(crate) fn begin(&self, sequence: Option<u64>) {
        let mut state = self.state.lock();
        state.snapshot = Some(Snapshot { harmless: state.announcements, sequence, is_relaxed: false });
        self.is_active.store(true, Ordering::Release);
    }

    /// Lets writes pass during a slow snapshot, except while a refresh may overlap its entry.
    pub(crate) fn relax(&self) {
        let mut state = self.state.lock();
        state.snapshot.iter_mut().for_each(|snapshot| snapshot.is_relaxed = true);
        if !state.may_be_refreshing() {
            self.release(state);
        }
    }

    pub(crate) fn note_announcement(&self) {
        let mut state = self.state.lock();
        state.announcements += 1;
        self.is_active.store(state.snapshot.is_some(), Ordering::Release);
        self.announced.notify_all();
    }

    /// Returns the number of announcements so far, if their refresh may overlap a snapshot.
    pub(crate) fn endangering_announcements(&self) -> Option<u64> {
        let state = self.state.lock();
        state.may_be_refreshing().then_some(state.announcements)
    }

    /// Records that the header had the snapshot sequence `sequence` after the refreshes for the first `announcements`.
    pub(crate) fn note_refresh(&self, announcements: u64, sequence: u64) {
        let mut state = self.state.lock();
        let Some(snapshot) = state.snapshot.as_mut().filter(|it| it.sequence == Some(sequence)) else {
            return;
        };
        snapshot.harmless = snapshot.harmless.max(announcements);
        if snapshot.is_relaxed && !state.may_be_refreshing() {
            self.release(state);
        }
    }

    /// Ends the hold after the snapshot. If a refresh may have overlapped it, calls `announce` first, and blocks for up to
    /// `timeout` until librbd reports another announcement.
    pub(crate) fn end(&self, announce: impl FnOnce(), timeout: Duration) {
        let mut state = self.state.lock();
        if state.may_be_refreshing() {
            let seen = state.announcements;
            MutexGuard::unlocked(&mut state, announce);
            self.announced.wait_while_for(&mut state, |state| state.announcements == seen, timeout);
        }
        state.snapshot = None;
        self.release(state);
    }

    fn release(&self, mut state: MutexGuard<'_, State>) {
        self.is_active.store(false, Ordering::Release);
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
        hold.begin(None);
        let held = write(&hold);
        assert!(held.try_recv().is_err());
        hold.end(|| panic!("no refresh has overlapped the snapshot"), LONG);
        assert!(held.try_recv().is_ok());
    }

    #[test]
    fn slow_snapshot_releases_writes_once_every_refresh_has_ended_before_its_entry() {
        let hold = WriteHold::default();
        hold.begin(Some(7));
        hold.note_announcement();
        hold.note_refresh(1, 7);
        assert!(hold.is_active(), "the snapshot is not slow yet");
        hold.relax();
        assert!(!hold.is_active());
        (0..2).for_each(|_| hold.note_announcement());
        let held = write(&hold);
        hold.note_refresh(2, 7);
        assert_eq!(hold.endangering_announcements(), Some(3));
        assert!(held.try_recv().is_err(), "the refresh for the third announcement may be running");
        hold.note_refresh(3, 7);
        assert_eq!(hold.endangering_announcements(), None);
        assert!(held.try_recv().is_ok());
        hold.note_announcement();
        hold.note_refresh(4, 8);
        assert!(hold.is_active(), "the refresh may have overlapped the entry");
    }

    #[test]
    fn slow_snapshot_holds_writes_only_from_an_announcement_until_the_first_one_after_its_end() {
        let hold = WriteHold::default();
        hold.begin(None);
        let early = write(&hold);
        hold.relax();
        assert!(early.try_recv().is_ok() && write(&hold).try_recv().is_ok());
        hold.note_announcement();
        let held = write(&hold);
        hold.relax();
        let announce = || {
            assert!(held.try_recv().is_err());
            hold.note_announcement();
        };
        hold.end(announce, LONG);
        assert!(held.try_recv().is_ok() && !hold.is_active());
    }
}
