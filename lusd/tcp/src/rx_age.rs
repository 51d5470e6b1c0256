//! Tracks an upper bound on the age of a connection's unprocessed input.
//!
//! The kernel does not report when bytes arrived. The connection therefore periodically records a mark: the current
//! time and the stream offset of the last byte queued in the socket. Bytes up to that offset arrived before that time,
//! and later bytes arrived afterwards.
//!
//! ```text
//!   ── processed ──┤ read, not processed ├── in the socket ──┤
//!                  ▲ since: no later byte arrived before it  ▲ the next mark
//! ```
//!
//! Input that has waited longer than the stall bound (3 s) may have been timed out by the initiator and retried on
//! another path. Such input is neither read nor processed, and the connection is reset. A stream that keeps moving
//! never becomes stale, even if its socket is never empty, and neither does an idle one.
//!
//! Input that arrives after a gap longer than the stall bound may have waited in the initiator's TCP send queue during
//! a network outage. It is treated as sent at the start of the gap, and so is all later input until
//! [`RxAgeTracker::clear_gap`] is called.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Minimum interval between samples (marks) of how much input the socket has received. The samples date the input, so
/// its age may be overestimated by this much while the connection is running.
const MARK_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks how old a connection's unprocessed input can be. The caller supplies the time and the socket's queue length.
#[derive(Debug)]
pub struct RxAgeTracker {
    /// Total bytes read from the socket. `processed` counts how many of these bytes have been processed.
    read: u64,
    processed: u64,
    /// All unprocessed input arrived after this time.
    since: Instant,
    /// All unprocessed input was sent after this time. Earlier than `since`, to allow for delay in the network.
    sent_after: Instant,
    /// Samples (marks) of how many bytes had arrived by a given time. Only those beyond the processed input are kept,
    /// oldest first, with increasing offsets.
    marks: VecDeque<Mark>,
    last_mark: Instant,
    /// Time at which bytes last arrived. `end` is the stream offset at that time.
    last_heard: Instant,
    end: u64,
    /// Start of the receive gap (a silence longer than `bound`) that preceded the current input. Cleared when the
    /// initiator answers a ping sent after the gap.
    gap_start: Option<Instant>,
    /// The longest silence that input has ended since the last call of `take_silence`.
    ended: Option<Silence>,
    /// Length from which a silence is reported.
    silence_min: Duration,
    /// The stall bound: the maximum age of input. Input that stays unprocessed for longer is stale, and a longer
    /// silence on the connection counts as a receive gap.
    bound: Duration,
}

/// A time without input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Silence {
    /// Over three quarters of the stall bound. The input after it is not late, but has little time left.
    Short,
    /// Longer than the stall bound: a receive gap.
    Gap,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    at: Instant,
    /// Arrival time of the last byte that had been received when this sample of the input stream was taken.
    last_heard: Instant,
    end: u64,
}

impl RxAgeTracker {
    /// Creates a tracker for a connection that starts at `now`. Input older than `bound` is stale.
    pub fn new(now: Instant, bound: Duration) -> Self {
        Self {
            read: 0,
            processed: 0,
            since: now,
            sent_after: now,
            marks: VecDeque::new(),
            last_mark: now,
            last_heard: now,
            end: 0,
            gap_start: None,
            ended: None,
            silence_min: bound / 4 * 3,
            bound,
        }
    }

    /// Records that `n` bytes were read from the socket.
    #[inline]
    pub fn received(&mut self, now: Instant, n: usize) {
        self.read += n as u64;
        self.advance_to(now, self.read);
    }

    /// Records that input has arrived up to stream offset `end`. If the silence before it was longer than `bound`,
    /// notes a receive gap: the input may have been held up in the network.
    #[inline]
    fn advance_to(&mut self, now: Instant, end: u64) {
        if end > self.end {
            if now.saturating_duration_since(self.last_heard) > self.silence_min {
                self.end_silence(now);
            }
            (self.end, self.last_heard) = (end, now);
        }
    }

    #[cold]
    fn end_silence(&mut self, now: Instant) {
        let is_gap = now.saturating_duration_since(self.last_heard) > self.bound;
        if is_gap {
            self.gap_start.get_or_insert(self.last_heard);
        }
        self.ended = self.ended.max(Some(if is_gap { Silence::Gap } else { Silence::Short }));
    }

    /// Returns the silence that input has ended since the last call, if any.
    #[inline]
    pub fn take_silence(&mut self) -> Option<Silence> {
        self.ended.take()
    }

    /// Returns the last time at which the initiator was known to be alive. Input after a long silence (a receive gap)
    /// does not count until [`RxAgeTracker::clear_gap`] is called.
    #[inline]
    pub fn last_heard(&self) -> Instant {
        self.gap_start.unwrap_or(self.last_heard)
    }

    /// Returns true from the end of a receive gap until [`RxAgeTracker::clear_gap`].
    #[inline]
    pub fn is_in_gap(&self) -> bool {
        self.gap_start.is_some()
    }

    /// Stops treating input as possibly delayed by a long silence (a receive gap). Called when the initiator has
    /// answered a request of the time `asked`, which proves that further input was sent after that time.
    pub fn clear_gap(&mut self, asked: Instant) {
        (self.gap_start, self.sent_after) = (None, self.sent_after.max(asked));
    }

    /// Restarts the detection of receive gaps (long silences) when the initiator is first allowed to send commands.
    /// Time that the initiator spent waiting for the login response is not a gap.
    pub fn restart_gap_detection(&mut self, now: Instant) {
        (self.gap_start, self.ended) = (None, None);
        (self.sent_after, self.last_heard) = (self.since, now);
    }

    /// Records that all input read so far has been processed.
    #[inline]
    pub fn caught_up(&mut self) {
        self.processed = self.read;
        self.pop_processed_marks();
    }

    /// Returns the earliest time at which unprocessed input may have been sent. This is the arrival time of the
    /// preceding byte, since the network may have been down from then on.
    #[inline]
    pub fn since(&self) -> Instant {
        self.gap_start.unwrap_or(self.sent_after)
    }

    /// Records the current end of the input stream (a mark), at most once per `MARK_INTERVAL`. `queued` returns the
    /// number of bytes queued in the socket.
    ///
    /// # Errors
    /// Returns any error from `queued`.
    pub fn mark_if_due<E>(&mut self, now: Instant, queued: impl FnOnce() -> Result<u64, E>) -> Result<(), E> {
        if now.saturating_duration_since(self.last_mark) >= MARK_INTERVAL {
            self.mark(now, queued()?);
        }
        Ok(())
    }

    /// Returns true if unprocessed input may be older than the stall bound, so that the initiator may have timed it
    /// out. Call this before reading.
    ///
    /// # Errors
    /// Returns any error from `queued`, which reports the number of bytes queued in the socket and is called only if
    /// the input might be stale.
    pub fn is_stale<E>(&mut self, now: Instant, queued: impl FnOnce() -> Result<u64, E>) -> Result<bool, E> {
        if now.saturating_duration_since(self.since) <= self.bound {
            return Ok(false);
        }
        self.mark(now, queued()?);
        Ok(now.saturating_duration_since(self.since) > self.bound)
    }

    fn mark(&mut self, now: Instant, queued: u64) {
        self.last_mark = now;
        self.advance_to(now, self.read + queued);
        let mark = Mark { at: now, last_heard: self.last_heard, end: self.read + queued };
        match self.marks.back_mut() {
            // No bytes have arrived since the last sample of the stream offset, so replace that sample instead of
            // adding one.
            Some(last) if last.end == mark.end => *last = mark,
            _ => self.marks.push_back(mark),
        }
        self.pop_processed_marks();
    }

    #[inline]
    fn pop_processed_marks(&mut self) {
        while let Some(mark) = self.marks.pop_front_if(|mark| mark.end <= self.processed) {
            (self.since, self.sent_after) = (mark.at, mark.last_heard);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const BOUND: Duration = Duration::from_secs(3);

    /// A simulated connection with a manual clock.
    struct FakeConnection {
        begun: Instant,
        arrivals: RxAgeTracker,
        socket: u64,
    }

    impl FakeConnection {
        fn new() -> Self {
            let begun = Instant::now();
            Self { begun, arrivals: RxAgeTracker::new(begun, BOUND), socket: 0 }
        }

        /// Runs one iteration of the I/O loop at time `ms`, which reads and parses up to `bytes`. Returns whether the input is stale.
        fn round(&mut self, ms: u64, bytes: u64) -> bool {
            let (now, socket) = (self.begun + Duration::from_millis(ms), self.socket);
            let queued = || Ok::<_, Infallible>(socket);
            let Ok(stale) = self.arrivals.is_stale(now, queued);
            let Ok(()) = self.arrivals.mark_if_due(now, queued);
            let n = bytes.min(self.socket);
            self.socket -= n;
            self.arrivals.received(now, usize::try_from(n).unwrap());
            if bytes > 0 {
                self.arrivals.caught_up();
            }
            stale
        }

        fn since(&self) -> u128 {
            self.arrivals.since().duration_since(self.begun).as_millis()
        }
    }

    #[test]
    fn promptly_read_input_is_never_stale() {
        let mut connection = FakeConnection::new();
        for ms in (0..60_000).step_by(250) {
            connection.socket = 100;
            assert!(!connection.round(ms, u64::MAX));
        }
        assert!(connection.arrivals.marks.len() <= 1);
        assert!(connection.since() >= 59_500, "{}", connection.since());
    }

    #[test]
    fn idle_connection_never_reports_input_as_older_than_the_stall_bound() {
        let mut connection = FakeConnection::new();
        for ms in (0..60_000).step_by(250) {
            assert!(!connection.round(ms, u64::MAX));
        }
        // The task did not run for 30 s, but the socket is empty, so nothing is stale. Later input is fresh.
        assert!(!connection.round(90_000, u64::MAX));
        connection.socket = 48;
        assert!(!connection.round(92_900, u64::MAX));
    }

    #[test]
    fn age_of_input_after_a_silence_counts_from_the_start_of_the_silence() {
        let mut connection = FakeConnection::new();
        let comes_at = |connection: &mut FakeConnection, from: u64, ms: u64| {
            (from..ms).step_by(250).for_each(|idle| assert!(!connection.round(idle, u64::MAX)));
            connection.socket = 48;
            assert!(!connection.round(ms, u64::MAX), "what is read at once is not stale");
            connection.arrivals.take_silence() == Some(Silence::Gap)
        };
        assert!(!comes_at(&mut connection, 0, 3_000));
        // A pause shorter than the stall bound is not reported as `Silence::Gap`, but still adds to the age of the next
        // input.
        connection.socket = 48;
        assert!(!connection.round(5_900, 0));
        assert_eq!(connection.since(), 3_000);
        assert!(!comes_at(&mut connection, 6_000, 6_000));
        assert!(comes_at(&mut connection, 6_250, 9_001));
        assert!(!comes_at(&mut connection, 9_100, 9_250));
        assert_eq!(connection.since(), 5_900);
        assert_eq!(connection.arrivals.last_heard(), connection.begun + Duration::from_millis(5_900));
        // A second silence longer than the stall bound is reported too, because the host may have been cut off again.
        assert!(comes_at(&mut connection, 9_500, 12_500));
        assert_eq!(connection.since(), 5_900);
        connection.arrivals.clear_gap(connection.begun + Duration::from_millis(12_500));
        assert!(connection.since() >= 12_000);
        assert_eq!(connection.arrivals.last_heard(), connection.begun + Duration::from_millis(12_500));
        // Time that the initiator spent waiting for the login response does not count as silence.
        connection.arrivals.restart_gap_detection(connection.begun + Duration::from_secs(20));
        assert!(!comes_at(&mut connection, 12_750, 22_000));
        // Input seen in the socket ends the silence, even if it is read later.
        connection.socket = 48;
        assert!(!connection.round(23_000, 0) && !connection.round(24_500, u64::MAX));
        assert!(!comes_at(&mut connection, 24_750, 25_500));
    }

    #[test]
    fn socket_input_that_always_waits_2_s_to_be_read_never_becomes_stale() {
        let mut connection = FakeConnection::new();
        for ms in (0..60_000).step_by(10) {
            // The socket holds a backlog of about 2 s.
            connection.socket = connection.socket.max(1000) + 5;
            assert!(!connection.round(ms, 5), "at {ms} ms");
        }
        assert!((57_500..58_100).contains(&connection.since()), "{}", connection.since());
        assert!(connection.arrivals.marks.len() < 20);
    }

    #[test]
    fn socket_input_left_unread_for_longer_than_the_stall_bound_is_stale() {
        let mut connection = FakeConnection::new();
        assert!(!connection.round(10_000, u64::MAX));
        connection.socket = 48;
        let old: Vec<u64> = (10_000..16_000).step_by(250).filter(|ms| connection.round(*ms, 0)).collect();
        assert_eq!(old.first(), Some(&13_250), "3 s are allowed");
        // Newer input does not make the backlog fresh again.
        connection.socket += 48;
        assert!(connection.round(16_000, u64::MAX));
    }

    #[test]
    fn input_read_but_not_parsed_also_goes_stale() {
        let mut connection = FakeConnection::new();
        connection.arrivals.received(connection.begun, 48);
        assert!(!connection.round(2_900, 0));
        assert!(connection.round(3_100, 0));
        connection.arrivals.caught_up();
        assert!(!connection.round(3_200, 0));
    }

    #[test]
    fn input_is_stale_if_the_socket_was_not_polled_for_longer_than_the_stall_bound() {
        let mut connection = FakeConnection::new();
        assert!(!connection.round(250, u64::MAX));
        connection.socket = 48;
        assert!(connection.round(3_500, u64::MAX), "the input may have arrived right after the last poll");
    }

    #[test]
    fn input_read_at_half_its_arrival_rate_becomes_stale_after_about_6_s() {
        let mut connection = FakeConnection::new();
        // The backlog grows, so each byte waits longer than the previous one.
        let old = (0..60_000).step_by(10).find(|ms| {
            connection.socket += 10;
            connection.round(*ms, 5)
        });
        // Input is read at half its arrival rate, so its wait reaches the 3 s bound after about 6 s.
        assert!(old.is_some_and(|ms| (5_500..6_100).contains(&ms)), "{old:?}");
    }
}
