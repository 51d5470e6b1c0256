//! The state of the other daemons, as learned from the peer links. The module reads no clock and does no I/O: callers
//! pass in the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::liveness::connectivity::{Connectivity, PeerReport, PeerStatus, Reach};
use lus_map::liveness::limits::{HEARTBEAT_GRACE, HEARTBEAT_INTERVAL};
use lus_map::{InstanceKey, LusMap};

/// A connection that receives nothing for this long is closed and reopened, because a different machine may have the
/// address by now.
pub const QUIET_MAX: Duration = Duration::from_secs(1);
/// If a periodic poll of the links is overdue by more than this, this daemon itself was stalled, and cannot tell which
/// peers were unresponsive in the meantime.
const LATE_MAX: Duration = Duration::from_millis(500);
/// If the local clock falls behind a peer's clock by more than this, this daemon is considered to have been paused.
/// After a shorter, undetected pause, a command can be older than it appears by this much plus one
/// `HEARTBEAT_INTERVAL`. Added to the longest time that a write may wait before submission (the stall bound), that is
/// still below the shortest initiator timeout (`INITIATOR_TIMEOUT_MIN` in `lusd-block`).
const MISSED_MAX: Duration = Duration::from_secs(1);
/// Tolerated clock drift, as a divisor: a peer's clock may run faster than the local one by up to 1/`DRIFT_PART`.
/// chrony slews a clock by at most 1/12.
const DRIFT_PART: u32 = 8;

/// The latest clock value received from a peer.
#[derive(Debug, Clone, Default)]
pub struct PeerClock(Arc<AtomicU64>);

impl PeerClock {
    /// Returns the value without locking, or `None` if no heartbeat has been received yet.
    pub fn newest(&self) -> Option<Duration> {
        Some(self.0.load(Relaxed)).filter(|us| *us != 0).map(Duration::from_micros)
    }

    fn heard(&self, clock: Duration) {
        self.0.fetch_max(u64::try_from(clock.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }
}

/// Two clock values from a peer's heartbeat. `clock` is the peer's own; `echo` is the latest value of this daemon's
/// clock that the peer had received. The peer therefore read `clock` no earlier than local time `echo`.
#[derive(Debug, Clone, Copy)]
struct Reading {
    clock: Duration,
    echo: Duration,
}

impl Reading {
    /// Returns how long the local clock has stood still (in a suspended VM, for example) since this reading. That is
    /// how far the peer's `clock`, received at local time `now`, has advanced, minus the local time that has passed,
    /// allowing for drift. Network delay can only reduce the result.
    fn missed(self, now: Duration, clock: Duration) -> Duration {
        let passed = now.saturating_sub(self.echo);
        clock.saturating_sub(self.clock).saturating_sub(passed + passed / DRIFT_PART)
    }
}

/// The state of the links with one other daemon, in both directions.
#[derive(Debug, Default)]
struct Link {
    clock: PeerClock,
    /// The peer's clock value against which later ones are compared, to detect that the local clock was paused.
    /// Heartbeats echo the local clock; this value comes from the first one that carried the newest echo.
    reading: Option<Reading>,
    /// True if an outgoing connection to the peer has ever succeeded.
    reached: bool,
    /// Number of open connections.
    open: usize,
    /// The time since which the peer's address has been refusing connections, with no connection open.
    refused: Option<Duration>,
    /// Set once the peer has closed a connection in order: the latest local time that it had echoed by then.
    echo_at_close: Option<Duration>,
    heard: Option<Duration>,
    reported: Option<(Duration, BTreeMap<InstanceKey, Reach>)>,
    /// The time since which the peer has been reporting that it is cut off from RADOS.
    cut: Option<Duration>,
}

impl Link {
    fn seen(&self, now: Duration, awake: Duration) -> PeerStatus {
        let (reach, since) = self.reach(now, awake);
        // The peer's report that it is cut off from RADOS is valid only while its heartbeats are arriving.
        let cut = self.cut.filter(|_| reach == Reach::Connected).map(|cut| now.saturating_sub(cut));
        // A running peer also closes a connection in order, but only `QUIET_MAX` after it last heard this daemon.
        let has_closed = (self.echo_at_close.zip(self.refused))
            .is_some_and(|(echo, refused)| refused < echo + QUIET_MAX - QUIET_MAX / DRIFT_PART);
        PeerStatus { reach, since, cut, has_closed }
    }

    fn reach(&self, now: Duration, awake: Duration) -> (Reach, Duration) {
        let Some(heard) = self.heard else { return (Reach::Unknown, now) };
        if let (Some(refused), true) = (self.refused, self.reached) {
            return (Reach::Refused, now.saturating_sub(refused));
        }
        let quiet = now.saturating_sub(heard.max(awake));
        match self.open {
            _ if quiet >= HEARTBEAT_GRACE => (Reach::Silent, quiet - HEARTBEAT_GRACE),
            0 => (Reach::Broken, quiet),
            _ => (Reach::Connected, quiet),
        }
    }
}

/// The link state of all peers.
#[derive(Debug, Default)]
pub struct Table {
    links: BTreeMap<InstanceKey, Link>,
    /// `last_poll` is the time of the last periodic check of the links. `awake` is the time since which these checks
    /// have run on time, that is, since this daemon last stalled.
    last_poll: Duration,
    awake: Duration,
    /// `pauses` counts how often this daemon was found to have been paused together with its clock, as in a suspended
    /// VM. `acknowledged` counts the pauses after which the host sessions have been reset.
    pauses: u64,
    acknowledged: u64,
}

impl Table {
    fn link(&mut self, key: &InstanceKey) -> &mut Link {
        if !self.links.contains_key(key) {
            self.links.insert(key.clone(), Link::default());
        }
        self.links.get_mut(key).expect("it was put there")
    }

    /// Drops the link state of daemon instances that are no longer in the map.
    pub fn follow(&mut self, map: &LusMap) {
        self.links.retain(|key, link| {
            // A peer may connect before the map that lists it arrives, so keep it while it has an open connection.
            link.open > 0 || map.instance(&key.id, key.up_from).is_some()
        });
    }

    /// Returns a handle to the latest clock value received from the daemon instance `key`. The caller can keep it.
    pub fn clock(&mut self, key: &InstanceKey) -> PeerClock {
        self.link(key).clock.clone()
    }

    /// Returns when the last heartbeat of `key` arrived.
    pub fn heard(&self, key: &InstanceKey) -> Option<Duration> {
        self.links.get(key)?.heard
    }

    /// Returns the number of open connections with `key`.
    pub fn open(&self, key: &InstanceKey) -> usize {
        self.links.get(key).map_or(0, |link| link.open)
    }

    /// Records a new connection with `key`. `reached` is true for an outgoing connection.
    pub fn opened(&mut self, key: &InstanceKey, reached: bool) {
        let link = self.link(key);
        link.open += 1;
        link.reached |= reached;
        (link.refused, link.echo_at_close) = (None, None);
    }

    /// Records that `key` has closed a connection in order, as opposed to a reset or a timeout. Call this before
    /// [`Table::closed`].
    pub fn closed_by_peer(&mut self, key: &InstanceKey) {
        let link = self.link(key);
        link.echo_at_close = link.reading.map(|reading| reading.echo);
    }

    /// Records that a connection with `key` has closed.
    pub fn closed(&mut self, key: &InstanceKey) {
        let link = self.link(key);
        link.open = link.open.saturating_sub(1);
    }

    /// Records that the address of the peer `key` refused a connection or is now used by a different daemon instance.
    /// Ignored while a connection to the peer is open: only a refusal after the last connection has closed shows that
    /// the peer is gone.
    pub fn refused(&mut self, key: &InstanceKey, now: Duration) {
        let link = self.link(key);
        if link.open == 0 {
            link.refused.get_or_insert(now);
        }
    }

    /// Detects a pause of the local clock by comparing it with the `clock` value in a peer's heartbeat. `echo` is the
    /// latest local clock value that the peer had received. After a pause, returns its minimum length, and the recorded
    /// peer clock values stay frozen until [`Table::acknowledge_pauses`]. Call this before [`Table::record_heartbeat`].
    pub fn compare(
        &mut self,
        key: &InstanceKey,
        now: Duration,
        clock: Duration,
        echo: Option<Duration>,
    ) -> Option<Duration> {
        let before = self.link(key).reading;
        let missed = before.map(|before| before.missed(now, clock)).filter(|missed| *missed > MISSED_MAX);
        if let Some(missed) = missed {
            self.pauses += 1;
            // Add the length of this daemon's pause to the stored clock reading of every link, so that the other links
            // do not report the same pause again.
            for reading in self.links.values_mut().filter_map(|link| link.reading.as_mut()) {
                reading.clock = reading.clock.saturating_add(missed);
            }
        }
        if let Some(echo) = echo.filter(|echo| *echo <= now && before.is_none_or(|was| *echo > was.echo)) {
            self.link(key).reading = Some(Reading { clock, echo });
        }
        missed
    }

    /// Returns how often this daemon was found to have been paused together with its clock, as in a suspended VM.
    pub fn pauses(&self) -> u64 {
        self.pauses
    }

    /// Resumes tracking the peers' clocks, which stops when this daemon detects that it was paused (in a suspended VM,
    /// for example). The caller must have dropped all SCSI commands received before the pause. `pauses` is the number
    /// of pauses that the caller has handled.
    pub fn acknowledge_pauses(&mut self, pauses: u64) {
        self.acknowledged = pauses;
    }

    /// Records a heartbeat from `key`. `cut` is true if the peer is cut off from RADOS. Returns whether that flag or
    /// the peer's reported reachability has changed.
    pub fn record_heartbeat(
        &mut self,
        key: &InstanceKey,
        now: Duration,
        clock: Duration,
        reported: BTreeMap<InstanceKey, Reach>,
        cut: bool,
    ) -> bool {
        let is_settled = self.acknowledged == self.pauses;
        let link = self.link(key);
        if is_settled {
            link.clock.heard(clock);
        }
        link.heard = Some(now);
        let changed =
            link.reported.as_ref().is_none_or(|(_, before)| *before != reported) || cut != link.cut.is_some();
        link.cut = cut.then(|| link.cut.unwrap_or(now));
        link.reported = Some((now, reported));
        changed
    }

    /// Returns the current connectivity of all links. Call this once per [`HEARTBEAT_INTERVAL`].
    pub fn poll(&mut self, now: Duration) -> Connectivity {
        if now.saturating_sub(self.last_poll) > HEARTBEAT_INTERVAL + LATE_MAX {
            self.awake = now;
        }
        self.last_poll = now;
        let own = self.links.iter().map(|(key, link)| (key.clone(), link.seen(now, self.awake)));
        let reported = self.links.iter().filter_map(|(key, link)| {
            let (at, reach) = link.reported.as_ref()?;
            Some((key.clone(), PeerReport { age: now.saturating_sub(*at), reach: reach.clone() }))
        });
        Connectivity { own: own.collect(), reports: reported.collect() }
    }
}

#[cfg(test)]
mod tests {
    use lus_map::Epoch;

    use super::*;

    const STEP: Duration = HEARTBEAT_INTERVAL;

    fn key() -> InstanceKey {
        InstanceKey { id: "b".parse().unwrap(), up_from: Epoch(1) }
    }

    fn receive_heartbeat(table: &mut Table, now: Duration) {
        table.record_heartbeat(&key(), now, now, BTreeMap::new(), false);
    }

    #[test]
    fn peer_status_distinguishes_working_closed_refused_and_silent_links() {
        let mut table = Table::default();
        let mut now = Duration::from_secs(9);
        let reach = |table: &mut Table, now| table.poll(now).reach(&key());
        table.refused(&key(), now);
        assert_eq!(reach(&mut table, now), Reach::Unknown, "a link that was never up proves nothing");
        table.opened(&key(), true);
        receive_heartbeat(&mut table, now);
        assert_eq!(reach(&mut table, now), Reach::Connected);
        assert_eq!(table.clock(&key()).newest(), Some(now));
        table.closed(&key());
        assert_eq!(reach(&mut table, now), Reach::Broken);
        table.refused(&key(), now);
        assert_eq!(reach(&mut table, now), Reach::Refused);
        // An incoming connection proves that the peer is alive.
        table.opened(&key(), false);
        table.refused(&key(), now);
        assert_eq!(reach(&mut table, now), Reach::Connected);
        table.closed(&key());
        assert_eq!(reach(&mut table, now), Reach::Broken, "the refusal predates the close");
        table.opened(&key(), true);
        for _ in 0..7 {
            now += STEP;
            assert_eq!(reach(&mut table, now), Reach::Connected);
        }
        assert_eq!(reach(&mut table, now + STEP), Reach::Silent);
    }

    #[test]
    fn heartbeats_missed_during_the_daemons_own_stall_do_not_mark_a_peer_as_silent() {
        let mut table = Table::default();
        let now = Duration::from_secs(9);
        table.poll(now);
        table.opened(&key(), true);
        receive_heartbeat(&mut table, now);
        let late = now + HEARTBEAT_GRACE * 3;
        assert_eq!(table.poll(late).reach(&key()), Reach::Connected);
        assert_eq!(table.poll(late + STEP).reach(&key()), Reach::Connected);
    }

    /// Records a heartbeat from daemon `id` that arrives at local time `now`, carries the sender's `clock`, and echoes
    /// the local time `echo` (all in ms). Returns true if it reveals that the local machine was paused.
    fn beat(table: &mut Table, id: &str, now: u64, clock: u64, echo: u64) -> bool {
        let key = InstanceKey { id: id.parse().unwrap(), up_from: Epoch(1) };
        let [now, clock, echo] = [now, clock, echo].map(Duration::from_millis);
        let missed = table.compare(&key, now, clock, Some(echo));
        table.record_heartbeat(&key, now, clock, BTreeMap::new(), false);
        missed.is_some()
    }

    #[test]
    fn close_shows_an_exit_only_if_the_refusal_precedes_the_peers_own_timeout() {
        for (case, is_orderly, echo, refused, expected) in [
            ("an exit", true, 4750, 5250, true),
            ("a reset", false, 4750, 5250, false),
            ("the peer no longer heard this daemon", true, 4000, 5001, false),
            ("a refusal long after the close", true, 4750, 9000, false),
        ] {
            let (mut table, now) = (Table::default(), Duration::from_millis(refused));
            table.opened(&key(), true);
            beat(&mut table, "b", 5000, 70_000, echo);
            if is_orderly {
                table.closed_by_peer(&key());
            }
            table.closed(&key());
            table.refused(&key(), now);
            assert_eq!(table.poll(now).own[&key()].has_closed, expected, "{case}");
        }
    }

    #[test]
    fn local_machine_pause_is_reported_once_and_peer_clocks_are_ignored_until_it_is_acknowledged() {
        let mut table = Table::default();
        let newest = |table: &mut Table| table.clock(&key()).newest().unwrap().as_millis();
        assert!(!beat(&mut table, "b", 1000, 50_000, 900) && !beat(&mut table, "c", 1000, 7000, 900));
        // The local machine and its clock stop for ten seconds. The first heartbeat to arrive was sent before the
        // pause, so only the second reveals it.
        assert!(!beat(&mut table, "b", 1010, 50_250, 1000));
        assert!(beat(&mut table, "c", 1020, 17_020, 1000));
        assert!(!beat(&mut table, "b", 1030, 60_030, 1000) && !beat(&mut table, "c", 1270, 17_270, 1250));
        assert_eq!((table.pauses(), newest(&mut table)), (1, 50_250));
        // A second pause occurs before the first is acknowledged.
        assert!(beat(&mut table, "c", 1520, 19_520, 1500));
        table.acknowledge_pauses(1);
        assert!(!beat(&mut table, "b", 1530, 62_530, 1500));
        assert_eq!(newest(&mut table), 50_250);
        table.acknowledge_pauses(2);
        assert!(!beat(&mut table, "b", 1780, 62_780, 1750));
        assert_eq!(newest(&mut table), 62_780);
    }

    #[test]
    fn local_machine_pause_is_detected_when_heartbeats_sent_over_a_second_apart_arrive_together() {
        let mut table = Table::default();
        let found = (0..8).position(|n| beat(&mut table, "b", 1000, 50_000 + n * 250, 900));
        assert_eq!(found, Some(5));
    }

    #[test]
    fn late_heartbeats_and_reconnects_are_not_mistaken_for_a_pause_of_the_local_machine() {
        // Each triple is one heartbeat: the local arrival time, the peer's clock, and the local time that the peer
        // echoes.
        let cases: [(&str, &[[u64; 3]]); 7] = [
            ("a late heartbeat", &[[1000, 1000, 900], [6000, 1250, 1150], [6001, 6000, 1400]]),
            ("a late first one", &[[6000, 1000, 900], [6001, 6000, 5900]]),
            ("two connections", &[[6000, 6000, 5900], [6001, 1000, 900], [6250, 6250, 6150]]),
            ("a link that comes back", &[[1000, 1000, 900], [3_601_000, 3_901_000, 900]]),
            ("a stall that the local clock shows", &[[1000, 1000, 900], [61_000, 61_000, 900]]),
            ("a pause of the peer", &[[1000, 1000, 900], [9000, 1250, 900], [9250, 1500, 9100]]),
            ("an echo of a value never sent", &[[1000, 1000, 90_000], [9000, 9000, 8900]]),
        ];
        for (case, beats) in cases {
            let mut table = Table::default();
            for [now, clock, echo] in beats {
                assert!(!beat(&mut table, "b", *now, *clock, *echo), "{case}");
            }
        }
    }

    #[test]
    fn longest_undetected_machine_pause_plus_stall_bound_is_below_the_shortest_initiator_timeout() {
        use lusd_block::stale::limits::{INITIATOR_TIMEOUT_MIN, STALL_BOUND};
        assert!(STALL_BOUND + MISSED_MAX + 2 * HEARTBEAT_INTERVAL < INITIATOR_TIMEOUT_MIN);
    }

    #[test]
    fn connection_refusal_is_ignored_if_no_outgoing_connection_to_that_peer_ever_succeeded() {
        let mut table = Table::default();
        let now = Duration::from_secs(9);
        table.opened(&key(), false);
        receive_heartbeat(&mut table, now);
        table.closed(&key());
        table.refused(&key(), now);
        assert_eq!(table.poll(now).reach(&key()), Reach::Broken);
    }
}
