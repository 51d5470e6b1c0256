//! Decides when a daemon takes, renews or resigns leadership. The caller supplies the time.
//!
//! Every daemon polls the lease and the map's watchers once per
//! [`LEASE_POLL_INTERVAL`](crate::liveness::limits::LEASE_POLL_INTERVAL).
//! Leadership is vacant if:
//! - there is no leader, or the leader's instance is no longer up,
//! - the lease has not changed for [`LEASE`] on the candidate's own clock, with RADOS responding throughout,
//! - the candidate's [`WatchDetector`] has missed the leader's watch in two polls, or
//! - [`HeartbeatDetector`](crate::HeartbeatDetector) reports the leader dead, and the lease has been polled since.
//!
//! Daemons stagger their attempts to become leader. The daemon elected through `lusd/raft` goes at once. The others are
//! ordered (ranked) by a hash of term and name, and each waits longer than the one before, so the first normally
//! finishes before the next starts. If two race, the compare-and-set on the map decides. If one displaces a live
//! leader, terms and fencing keep that safe.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::liveness::lease::Lease;
use crate::liveness::limits::{LEASE, POLL_DURATION_MAX, POLL_GAP_MAX, RANK_DELAY};
use crate::liveness::watchers::WatchDetector;
use crate::map::LusMap;
use crate::model::key::InstanceKey;
use crate::value::id::{ClientAddr, DaemonId};

/// Before taking over as leader, a daemon waits `RANK_DELAY` for each daemon ahead of it in the takeover order. This
/// caps the number of daemons counted, and so the wait.
const RANKS_MAX: u32 = 8;
/// Number of consecutive polls in which the leader's RADOS watch on the map must be missing before another daemon may
/// take over.
const MISSED_POLLS: u32 = 2;

/// The action that a [`Candidate`] should take next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Do nothing.
    Stay,
    /// Remain leader, and renew this lease by replacing it with its [`next`](Lease::next) value.
    Renew(Lease),
    /// Become leader for the election term after `term`.
    Take {
        /// The map's election term when this decision was made.
        term: u64,
        /// The previous leader's lease as last observed, or `None` if there is no lease.
        stale: Option<Lease>,
    },
    /// Resign as leader: this daemon instance is no longer up, or its RADOS watch on the map is no longer visible to
    /// other daemons.
    Resign,
}

/// The leader's lease as last observed, and the time since which it has been unchanged.
#[derive(Debug, Clone, Copy)]
struct ObservedLease {
    lease: Option<Lease>,
    since: Duration,
}

/// One daemon's leader election state.
#[derive(Debug, Clone)]
pub struct Candidate {
    me: InstanceKey,
    observed: Option<ObservedLease>,
    /// Start time of the last poll of the leader's lease and the map's watchers.
    last: Option<Duration>,
    /// Whether the last poll saw this daemon's RADOS watch on the map (`own_watch`), and that of any other daemon
    /// (`other_watch`).
    own_watch: bool,
    other_watch: bool,
    own_missing: u32,
    /// The election term in which the leadership was found vacant, and the time when it was first found so.
    vacant: Option<(u64, Duration)>,
    /// The leader that the heartbeat detector reported dead, and when it was first reported.
    dead: Option<(InstanceKey, Duration)>,
    /// Whether Raft elected this daemon as the next leader. `None` if no daemon is elected.
    elected: Option<bool>,
}

impl Candidate {
    /// Creates a candidate for the daemon instance `me`, with no observations yet.
    pub fn new(me: InstanceKey) -> Self {
        Self {
            me,
            observed: None,
            last: None,
            own_watch: false,
            other_watch: false,
            own_missing: 0,
            vacant: None,
            dead: None,
            elected: None,
        }
    }

    /// Records the Raft election result: `Some(true)` if this daemon is to lead next, `Some(false)` if another daemon
    /// is, `None` if no daemon is elected.
    pub fn set_elected(&mut self, me: Option<bool>) {
        self.elected = me;
    }

    /// Records that the heartbeat detector considers `leader` dead, or clears that state with `None`. Returns true for
    /// a new report, in which case the caller should poll the lease immediately.
    pub fn set_dead_leader(&mut self, now: Duration, leader: Option<InstanceKey>) -> bool {
        let known = self.dead.as_ref().map(|(key, _)| key) == leader.as_ref();
        if !known {
            self.dead = leader.map(|key| (key, now));
        }
        !known && self.dead.is_some()
    }

    /// Records one poll of the leader's lease and the map's watchers, like [`WatchDetector::record_poll`]. A failed
    /// poll shows only that RADOS did not respond, and says nothing about the leader.
    pub fn record_poll<E>(
        &mut self,
        now: Duration,
        took: Duration,
        map: &LusMap,
        seen: Result<(Option<Lease>, &[ClientAddr]), E>,
    ) {
        let gap = self.last.is_some_and(|last| now.saturating_sub(last) > POLL_GAP_MAX);
        self.last = Some(now);
        if gap || took > POLL_DURATION_MAX {
            self.observed = None;
        }
        let Ok((lease, watchers)) = seen else {
            self.observed = None;
            return;
        };
        if self.observed.is_none_or(|observed| observed.lease != lease) {
            // The lease may have been renewed at any time during the poll.
            self.observed = Some(ObservedLease { lease, since: now + took });
        }
        let watches = |daemon: &crate::model::DaemonInstance| {
            daemon.state.is_up() && daemon.control_addr.as_ref().is_some_and(|addr| watchers.contains(addr))
        };
        self.own_watch = map.instance(&self.me.id, self.me.up_from).is_some_and(watches);
        self.own_missing = if self.own_watch { 0 } else { self.own_missing.saturating_add(1) };
        self.other_watch = map.daemons().any(|daemon| daemon.id != self.me.id && watches(daemon));
    }

    /// Records a lease that this daemon wrote when taking or renewing leadership.
    pub fn record_write(&mut self, now: Duration, lease: Lease) {
        self.observed = Some(ObservedLease { lease: Some(lease), since: now });
        self.vacant = None;
    }

    /// Returns the election action to take at `now`, given the latest map. `judge`, the failure detector based on RADOS
    /// watches, must have been given the same poll results as `self`. Call this after each poll, on each new map, and
    /// at [`due`](Self::due).
    pub fn step(&mut self, now: Duration, map: &LusMap, judge: &WatchDetector) -> Step {
        let up = map.instance(&self.me.id, self.me.up_from).is_some_and(|daemon| daemon.state.is_up());
        if map.leader().is_some_and(|leader| leader.instance() == self.me) {
            self.vacant = None;
            return self.lead(map, up);
        }
        if !up || !self.own_watch || !self.is_vacant(now, map, judge) {
            self.vacant = None;
            return Step::Stay;
        }
        let term = map.meta().leader_term;
        let since = match self.vacant {
            Some((of, since)) if of == term => since,
            _ => now,
        };
        self.vacant = Some((term, since));
        if now < since + self.delay(map) {
            return Step::Stay;
        }
        Step::Take { term, stale: self.observed.and_then(|observed| observed.lease) }
    }

    /// When to call `step` again if there is no leader and this daemon is waiting for its turn to take over.
    pub fn due(&self, map: &LusMap) -> Option<Duration> {
        self.vacant.map(|(_, since)| since + self.delay(map))
    }

    fn lead(&self, map: &LusMap, up: bool) -> Step {
        let unseen = self.own_missing >= MISSED_POLLS && self.other_watch;
        if !up || unseen {
            return Step::Resign;
        }
        match self.observed.and_then(|observed| observed.lease) {
            Some(lease) if lease.term == map.meta().leader_term => Step::Renew(lease),
            // Do not renew the lease now: RADOS is not responding, or a newer map has not arrived yet.
            _ => Step::Stay,
        }
    }

    fn is_vacant(&self, now: Duration, map: &LusMap, judge: &WatchDetector) -> bool {
        // A lease with a later term means that another daemon took over and this map is stale.
        let Some(observed) =
            self.observed.filter(|s| s.lease.is_none_or(|l| l.term <= map.meta().leader_term))
        else {
            return false;
        };
        let Some(leader) = map.leader() else { return true };
        let up = map.instance(&leader.daemon, leader.up_from).is_some_and(|daemon| daemon.state.is_up());
        // If this daemon was stalled, it must read the leader's lease and the map's watchers again before it takes
        // over, because its last reading predates the stall.
        let polled_recently = self.last.is_some_and(|last| now.saturating_sub(last) <= POLL_GAP_MAX);
        let stale = now.saturating_sub(observed.since) >= LEASE;
        let dead = self.dead.as_ref().is_some_and(|(key, since)| {
            *key == leader.instance() && self.last.is_some_and(|last| last >= *since)
        });
        !up || (polled_recently && (stale || dead || judge.missed_polls(&leader.instance()) >= MISSED_POLLS))
    }

    /// How long this daemon waits before taking over as leader. Daemons that are up take turns in an order given by a
    /// hash of term and name, so that they rarely race.
    fn delay(&self, map: &LusMap) -> Duration {
        let first = match self.elected {
            Some(true) => return Duration::ZERO,
            Some(false) => RANK_DELAY,
            None => Duration::ZERO,
        };
        let term = map.meta().leader_term;
        let leader = map.leader().map(|leader| &leader.daemon);
        let draw = |id: &DaemonId| (xxh3_64_with_seed(id.as_str().as_bytes(), term), id.clone());
        let mine = draw(&self.me.id);
        let rivals = map.daemons().filter(|d| d.state.is_up() && Some(&d.id) != leader && d.id != self.me.id);
        let before = rivals.filter(|daemon| draw(&daemon.id) < mine).count();
        first + RANK_DELAY * u32::try_from(before).unwrap_or(RANKS_MAX).min(RANKS_MAX)
    }
}

#[cfg(test)]
mod tests;
