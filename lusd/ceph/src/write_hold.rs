//! Keeps new writes out of librbd while it may lose a new snapshot from its snapshot context.
//!
//! Each announcement of a changed header makes librbd read the header again. If that refresh reads before a snapshot's
//! entry and ends after the snapshot, it restores the old context (`RefreshRequest::apply`), and a write that has waited
//! for the refresh changes the snapshot. A write that is submitted after a later announcement waits for a new refresh.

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
    /// While a snapshot is being taken, the value of `announcements` at its start.
    at_start: Option<u64>,
}

impl State {
    fn may_be_refreshing(&self) -> bool {
        self.at_start.is_some_and(|count| count != self.announcements)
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
    pub(crate) fn begin(&self) {
        let mut state = self.state.lock();
        state.at_start = Some(state.announcements);
        self.is_active.store(true, Ordering::Release);
    }

    /// Lets writes pass during a slow snapshot, unless or until a change of the header is announced.
    pub(crate) fn relax(&self) {
        let state = self.state.lock();
        if !state.may_be_refreshing() {
            self.release(state);
        }
    }

    pub(crate) fn note_announcement(&self) {
        let mut state = self.state.lock();
        state.announcements += 1;
        self.is_active.store(state.at_start.is_some(), Ordering::Release);
        self.announced.notify_all();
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
        state.at_start = None;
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
        hold.begin();
        let held = write(&hold);
        assert!(held.try_recv().is_err());
        hold.end(|| panic!("no refresh has overlapped the snapshot"), LONG);
        assert!(held.try_recv().is_ok());
    }

    #[test]
    fn slow_snapshot_holds_writes_only_from_an_announcement_until_the_first_one_after_its_end() {
        let hold = WriteHold::default();
        hold.begin();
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
