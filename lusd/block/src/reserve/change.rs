//! The [rule against stale writes](crate::stale) for a reservation change in its LU's queue.
//!
//! The queue keeps its order, so it does for reservations what a range lock does for blocks. If a change could start
//! once it was queued, every newer reservation command is behind it. Reads and writes do not wait for it, though. If other
//! sessions have used the LU, its host must therefore still answer pings when its turn comes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_common::clock;
use parking_lot::Mutex;

use crate::stale::{Change, Ruling, UseHistory, is_older};

/// The facts on which a queued change is judged. Its connection keeps them up to date.
#[derive(Debug)]
pub struct QueuedChange {
    stall_bound: Duration,
    facts: Mutex<Facts>,
}

#[derive(Debug)]
struct Facts {
    change: Change,
    link: Option<Instant>,
    /// True if no newer command is ahead of the change in the queue.
    is_in_order: bool,
}

impl QueuedChange {
    /// For a forwarded change, `link` is the proven time of the link to its forwarder.
    pub fn new(change: Change, link: Option<Instant>, stall_bound: Duration) -> Arc<Self> {
        Arc::new(Self { stall_bound, facts: Mutex::new(Facts { change, link, is_in_order: false }) })
    }

    /// Records the newest acknowledgements of the host and of the forwarder.
    pub fn renew(&self, answered: Option<Instant>, link: Option<Instant>) {
        let facts = &mut *self.facts.lock();
        facts.change.answered = answered.unwrap_or(facts.change.answered);
        facts.link = facts.link.max(link);
    }

    /// Gives the change a newer proven time of its NVMe controller.
    pub fn set_proven(&self, time: Instant) {
        self.facts.lock().change.proof.time = time;
    }

    /// Judges a change that has just been queued. The commands ahead of it have recorded their uses by then.
    pub(super) fn note_queued(&self, uses: &UseHistory) {
        let facts = &mut *self.facts.lock();
        facts.is_in_order = facts.change.ruling(uses, clock::now(), self.stall_bound) == Ruling::Start;
    }

    /// Returns true if the change may be stored now. One that `is_repetition` cannot affect reads and writes.
    pub(super) fn may_start(&self, uses: &UseHistory, is_repetition: bool) -> bool {
        let Facts { change, link, is_in_order } = &*self.facts.lock();
        let now = clock::now();
        let is_recent = |time| !is_older(time, self.stall_bound, now);
        link.is_none_or(is_recent)
            && (*is_in_order && (is_repetition || is_recent(change.answered))
                || change.ruling(uses, now, self.stall_bound) == Ruling::Start)
    }
}
