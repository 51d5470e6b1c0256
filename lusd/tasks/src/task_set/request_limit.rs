//! Limits the write data that a connection has requested and not yet received.
//!
//! Acknowledgements and answers to pings queue behind that data, so on a slow link too much of it makes every write late.
//! A fast link with latency needs more. The limit is therefore what the link has just delivered within two periods.

use std::time::{Duration, Instant};

/// The limit of a slow or idle connection.
const BYTES_MIN: usize = 4 << 20;
/// Longer than a round trip, so that the limit grows, and far shorter than the time after which a write is late.
const PERIOD: Duration = Duration::from_millis(250);

/// The requested bytes that have arrived in the current period and in the one before.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestLimit {
    period_end: Option<Instant>,
    current: usize,
    previous: usize,
}

impl RequestLimit {
    fn at(self, now: Instant) -> Self {
        match self.period_end {
            Some(end) if now < end => self,
            Some(end) if now < end + PERIOD => {
                Self { period_end: Some(end + PERIOD), current: 0, previous: self.current }
            }
            _ => Self { period_end: Some(now + PERIOD), current: 0, previous: 0 },
        }
    }

    pub(super) fn note_arrival(&mut self, bytes: usize, now: Instant) {
        *self = self.at(now);
        self.current += bytes;
    }

    pub(super) fn bytes(self, now: Instant) -> usize {
        let Self { current, previous, .. } = self.at(now);
        BYTES_MIN.max(current + previous)
    }
}
