//! Tracks writes that have been started, and that librbd does not have in full yet. A
//! [quiesce](crate::maintenance::quiesce) waits for them.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Default)]
struct Numbers {
    next: u64,
    open: BTreeSet<u64>,
}

/// The stalled threads and unsubmitted writes for which a snapshot of one image waits before its flush.
#[derive(Default)]
pub(crate) struct Unsubmitted {
    /// Stalled threads, which may begin a write when they resume.
    pub(crate) stalls: Arc<Preparations>,
    pub(crate) writes: Arc<Preparations>,
}

impl Unsubmitted {
    /// Blocks until the threads that are stalled now have resumed, and the writes that are open then have ended. Returns
    /// false if that takes longer than `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let begun = Instant::now();
        self.stalls.wait(timeout) && self.writes.wait(timeout.saturating_sub(begun.elapsed()))
    }
}

/// A set of open preparations.
#[derive(Default)]
pub(crate) struct Preparations {
    numbers: Mutex<Numbers>,
    ended: Condvar,
}

/// A write of several steps, or a stalled thread. Until this value is dropped, snapshots that begin after its creation wait.
pub struct Preparation {
    all: Arc<Preparations>,
    number: u64,
}

impl Preparations {
    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(self: &Arc<Self>) -> Preparation {
        let mut numbers = self.numbers();
        let number = numbers.next;
        numbers.next += 1;
        numbers.open.insert(number);
        Preparation { all: self.clone(), number }
    }

    /// Blocks until the preparations that are open now have ended. Returns false if that takes longer than `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let numbers = self.numbers();
        let first_later = numbers.next;
        let is_open = |numbers: &mut Numbers| numbers.open.first().is_some_and(|first| *first < first_later);
        let waited = self.ended.wait_timeout_while(numbers, timeout, is_open);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

impl Drop for Preparation {
    fn drop(&mut self) {
        self.all.numbers().open.remove(&self.number);
        self.all.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_with_the_last_open_preparation() {
        let all = Arc::<Preparations>::default();
        let (first, second) = (all.begin(), all.begin());
        drop(first);
        assert!(!all.wait(Duration::from_millis(1)));
        std::thread::scope(|scope| {
            scope.spawn(move || drop(second));
            assert!(all.wait(Duration::from_secs(60)));
        });
    }

    #[test]
    fn wait_ignores_later_preparations() {
        let all = Arc::<Preparations>::default();
        // On a busy machine the wait may begin after the pause. A longer one is tried then.
        let ends = |pause: Duration| {
            let earlier = all.begin();
            std::thread::scope(|scope| {
                let snapshot = scope.spawn(|| all.wait(4 * pause));
                std::thread::park_timeout(pause);
                let _later = all.begin();
                drop(earlier);
                snapshot.join().unwrap()
            })
        };
        assert!([50, 500, 5000].map(Duration::from_millis).into_iter().any(ends));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "blocks the test's thread, not a shard")]
    fn wait_includes_the_write_that_a_stalled_thread_begins_when_it_resumes() {
        let (unsubmitted, pause) = (Unsubmitted::default(), Duration::from_millis(100));
        let stall = unsubmitted.stalls.begin();
        std::thread::scope(|scope| {
            let snapshot = scope.spawn(|| unsubmitted.wait(Duration::from_secs(60)));
            std::thread::sleep(pause);
            let write = unsubmitted.writes.begin();
            drop(stall);
            std::thread::sleep(pause);
            assert!(!snapshot.is_finished());
            drop(write);
            assert!(snapshot.join().unwrap());
        });
    }
}
