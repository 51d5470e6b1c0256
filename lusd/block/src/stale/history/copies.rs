//! Tells whether the destination of a slow copy has newer data. The copy's host may have timed it out without an abort.
//!
//! The history always has the time of the last write to the LU. A slow copy has its destinations watched, so
//! that writes to other blocks do not count. A missing watch can only make a copy fail.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use lusd_scsi::Range;

use super::{State, USE_DURATION, UseHistory, User, timestamp};

/// How long a destination stays watched after the last request.
const WATCH_DURATION: Duration = Duration::from_secs(10);

/// The reason why a slow copy must not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewerData {
    /// Some host may have written to the blocks.
    Written,
    /// The LU had another owner, whose writes are unknown.
    OtherOwner,
}

/// Blocks that a copy writes to.
pub(super) struct Destination {
    blocks: Range,
    /// No host has written to the blocks after this time.
    last_write: u64,
    expires: Instant,
}

impl State {
    /// Returns a time after which no host has written to `blocks` on this daemon.
    fn last_write(&self, blocks: Range) -> u64 {
        let anywhere =
            self.entries.iter().map(|entry| entry.last_write.load(SeqCst)).fold(self.unknown_until, u64::max);
        let end = |range: Range| range.offset.saturating_add(range.len);
        self.destinations
            .iter()
            .filter(|it| it.blocks.offset <= blocks.offset && end(blocks) <= end(it.blocks))
            .map(|it| it.last_write)
            .fold(anywhere, u64::min)
    }
}

impl UseHistory {
    /// Records a write, before it enters the gate. The `time` of a copy's write is the copy's arrival, so that it counts
    /// only against older copies.
    #[inline]
    pub fn record_write(&self, user: &User, blocks: &[Range], time: Instant) {
        if user.0.last_write.load(SeqCst) < timestamp(self.origin, time) {
            user.0.last_write.fetch_max(timestamp(self.origin, time + USE_DURATION), SeqCst);
        }
        // A new watch sets the flag before it reads the entries, so the write reaches it in one way or the other.
        if self.has_destinations.load(SeqCst) {
            self.touch_destinations(blocks, time);
        }
    }

    #[cold]
    fn touch_destinations(&self, blocks: &[Range], time: Instant) {
        let mut state = self.state.lock();
        state.destinations.retain(|it| it.expires > time);
        self.has_destinations.store(!state.destinations.is_empty(), SeqCst);
        for it in &mut state.destinations {
            if blocks.iter().any(|written| written.overlaps(&it.blocks)) {
                it.last_write = timestamp(self.origin, time).max(it.last_write);
            }
        }
    }

    /// Starts or continues to watch `blocks` for writes.
    pub fn watch_destination(&self, blocks: Range, now: Instant) {
        let mut state = self.state.lock();
        self.has_destinations.store(true, SeqCst);
        let last_write = state.last_write(blocks);
        state.destinations.retain(|it| it.expires > now && it.blocks != blocks);
        state.destinations.push(Destination { blocks, last_write, expires: now + WATCH_DURATION });
    }

    /// Checks that no host has written to `blocks` after `time`. The caller has locked the blocks.
    ///
    /// # Errors
    /// Fails also if the history cannot tell.
    pub fn check_unwritten(&self, blocks: &[Range], time: Instant) -> Result<(), NewerData> {
        let (state, since) = (self.state.lock(), timestamp(self.origin, time));
        if state.served_since >= since {
            Err(NewerData::OtherOwner)
        } else if blocks.iter().any(|range| state.last_write(*range) >= since) {
            Err(NewerData::Written)
        } else {
            Ok(())
        }
    }
}
