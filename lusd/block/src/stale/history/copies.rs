//! Tells whether a host has written to the destination of its own EXTENDED COPY, which it may have timed out.
//!
//! The history always has the time of each host's last write to the LU. A slow copy has its destinations watched, so
//! that writes to other blocks do not count. A missing watch can only make a copy fail.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use lusd_scsi::Range;

use super::{State, USE_DURATION, UseHistory, UsedBy, User, timestamp};

/// How long a destination stays watched after the last request.
const WATCH_DURATION: Duration = Duration::from_secs(10);

/// Blocks that a copy of `host` writes to.
pub(super) struct Destination {
    host: Box<str>,
    blocks: Range,
    /// The host has not written to the blocks after this time.
    last_write: u64,
    expires: Instant,
}

impl State {
    /// Returns a time after which `host` has not written to `blocks` on this daemon.
    fn last_write(&self, host: &str, blocks: Range) -> u64 {
        let sessions = self.entries.iter().filter(|entry| *entry.host == *host);
        let anywhere = sessions.map(|entry| entry.last_write.load(SeqCst)).fold(self.unknown_until, u64::max);
        let end = |range: Range| range.offset.saturating_add(range.len);
        self.destinations
            .iter()
            .filter(|it| {
                *it.host == *host && it.blocks.offset <= blocks.offset && end(blocks) <= end(it.blocks)
            })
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
            self.touch_destinations(user.host(), blocks, time);
        }
    }

    #[cold]
    fn touch_destinations(&self, host: &str, blocks: &[Range], time: Instant) {
        let mut state = self.state.lock();
        state.destinations.retain(|it| it.expires > time);
        self.has_destinations.store(!state.destinations.is_empty(), SeqCst);
        for it in &mut state.destinations {
            if blocks.iter().any(|written| written.overlaps(&it.blocks)) && *it.host == *host {
                it.last_write = timestamp(self.origin, time).max(it.last_write);
            }
        }
    }

    /// Starts or continues to watch `blocks` for writes by the host of `user`.
    pub fn watch_destination(&self, user: &User, blocks: Range, now: Instant) {
        let (mut state, host) = (self.state.lock(), user.host());
        self.has_destinations.store(true, SeqCst);
        let last_write = state.last_write(host, blocks);
        state.destinations.retain(|it| it.expires > now && (it.blocks != blocks || *it.host != *host));
        state.destinations.push(Destination {
            host: host.into(),
            blocks,
            last_write,
            expires: now + WATCH_DURATION,
        });
    }

    /// Returns whether the host of `user` may have written to `blocks` after `time`, through any session: here
    /// ([`UsedBy::OwnHost`]) or at an earlier owner ([`UsedBy::OtherOwner`]). The caller has locked the blocks.
    pub fn written_since(&self, user: &User, blocks: &[Range], time: Instant) -> UsedBy {
        let (state, since) = (self.state.lock(), timestamp(self.origin, time));
        if state.served_since >= since {
            UsedBy::OtherOwner
        } else if blocks.iter().any(|range| state.last_write(user.host(), *range) >= since) {
            UsedBy::OwnHost
        } else {
            UsedBy::Nobody
        }
    }
}
