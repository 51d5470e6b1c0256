//! Failure detector based on the watchers of the map object. The caller polls the watchers and supplies the time.
//!
//! Each daemon holds a RADOS watch on the map object, and RADOS drops the watch of a client that is unresponsive for
//! [`WATCH_TIMEOUT`]. Every daemon lists (polls) the watchers once per [`LEASE_POLL_INTERVAL`](crate::liveness::limits::LEASE_POLL_INTERVAL) and runs its own
//! detector, so that a new leader already has a history. Only the leader marks daemons down in the map.
//!
//! An instance is declared dead when its watch is missing in two consecutive polls.
//!
//! If RADOS itself stalls, watches time out through no fault of their clients. A poll is therefore inconclusive if it
//! fails, is slow, follows a gap, or lacks this daemon's own watch. Such a poll resets all miss counts, and each
//! instance gets [`WATCH_TIMEOUT`] to reappear before misses count again. Watches also vanish briefly when an OSD goes
//! down, so an instance whose heartbeats still arrive gets the same grace period. If that instance also reports replies
//! from the OSDs, the request for its new watch may be queued behind other work, and it gets [`BACKLOG_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::liveness::limits::{
    BACKLOG_TIMEOUT, POLL_DURATION_MAX, POLL_GAP_MAX, POLL_SPACING_MIN, WATCH_TIMEOUT,
};
use crate::map::LusMap;
use crate::model::flag::Flag;
use crate::model::key::InstanceKey;
use crate::value::id::{ClientAddr, DaemonId, Epoch};

/// Number of consecutive polls in which a daemon's RADOS watch on the map must be missing before the daemon is declared
/// dead.
const MISSED_POLLS: u32 = 2;

/// A failure detector's conclusion that a daemon instance is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The daemon's ID.
    pub daemon: DaemonId,
    /// The map epoch at which the dead instance registered. Identifies this run of the daemon.
    pub up_from: Epoch,
    /// Human-readable reason why the daemon is considered dead.
    pub reason: String,
}

impl Verdict {
    /// Whether `self` and `other` declare the same daemon instance dead, regardless of the reason.
    pub fn is_same_instance(&self, other: &Self) -> bool {
        (&self.daemon, self.up_from) == (&other.daemon, other.up_from)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lus.{} up_from {}: {}", self.daemon, self.up_from, self.reason)
    }
}

/// Switches for the watch detector's safety rules. All are on in production; the simulation turns each off to show that
/// it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// A daemon is declared dead only after its RADOS watch was missing in two polls of the map's watchers, not one.
    pub two_polls: bool,
    /// Two polls of the watchers in quick succession count as one.
    pub spaced_polls: bool,
    /// A daemon never declares itself dead.
    pub skip_self: bool,
    /// The last daemon that is up is never declared dead.
    pub keep_last: bool,
    /// A daemon that is not itself up in the map declares no other daemon dead.
    pub only_while_up: bool,
    /// A poll of the map's watchers that lacks this daemon's own watch is not held against other daemons.
    pub own_watch: bool,
    /// A failed poll of the map's watchers is not held against any daemon.
    pub failed_poll: bool,
    /// A poll of the map's watchers that took longer than [`POLL_DURATION_MAX`] is not held against any daemon.
    pub slow_poll: bool,
    /// A gap of more than [`POLL_GAP_MAX`] between polls resets each daemon's count of polls with a missing watch.
    pub gap: bool,
    /// After an inconclusive poll of the watchers (a failed one, for example), each daemon's watch gets
    /// [`WATCH_TIMEOUT`] to reappear.
    pub grace: bool,
    /// A daemon whose heartbeats still arrive gets [`WATCH_TIMEOUT`] to restore its lost RADOS watch, or
    /// [`BACKLOG_TIMEOUT`] while it reports progress.
    pub heard: bool,
    /// A daemon instance is not declared dead within [`WATCH_TIMEOUT`] after the detector first sees it.
    pub skip_new: bool,
    /// No daemon is declared dead while the `nofailover` flag is set.
    pub nofailover: bool,
}

impl Rules {
    /// All rules enabled.
    pub const ALL: Self = Self {
        two_polls: true,
        spaced_polls: true,
        skip_self: true,
        keep_last: true,
        only_while_up: true,
        own_watch: true,
        failed_poll: true,
        slow_poll: true,
        gap: true,
        grace: true,
        heard: true,
        skip_new: true,
        nofailover: true,
    };
}

/// A series of consecutive polls of the map's watchers in which one daemon's watch was missing.
#[derive(Debug, Clone, Copy)]
struct Missing {
    /// Time of the first poll in which the watch was missing.
    since: Duration,
    /// Time of the last poll that counted the watch as missing. `polls` is the number of such polls.
    last: Duration,
    polls: u32,
}

/// The failure detector's state for one daemon instance that is up.
#[derive(Debug, Clone, Copy)]
struct Watched {
    /// Time of the first poll of the watchers at which this daemon instance was in the map.
    first: Duration,
    missing: Option<Missing>,
    /// True if the daemon's watch has not been seen since the last inconclusive (for example, failed) poll of the
    /// watchers. The watch then gets `WATCH_TIMEOUT` to reappear.
    in_grace: bool,
}

/// One daemon's watch-based failure detector.
#[derive(Debug, Clone)]
pub struct WatchDetector {
    me: InstanceKey,
    rules: Rules,
    watched: BTreeMap<InstanceKey, Watched>,
    /// Instances whose heartbeats arrive and which report that they can reach RADOS.
    heard: BTreeSet<InstanceKey>,
    /// Instances that report recent replies from the OSDs to their control client.
    progressing: BTreeSet<InstanceKey>,
    /// Start time of the last poll.
    last: Option<Duration>,
}

impl WatchDetector {
    /// Creates a detector for the daemon instance `me`.
    pub fn new(me: InstanceKey) -> Self {
        Self {
            me,
            rules: Rules::ALL,
            watched: BTreeMap::new(),
            heard: BTreeSet::new(),
            progressing: BTreeSet::new(),
            last: None,
        }
    }

    /// Creates a detector with some rules disabled, for tests and the simulation.
    #[cfg(any(test, feature = "simulation"))]
    pub fn with_rules(me: InstanceKey, rules: Rules) -> Self {
        Self { rules, ..Self::new(me) }
    }

    /// Sets the daemon instances whose heartbeats currently arrive (see
    /// [`Connectivity::heard`](crate::Connectivity::heard)). These instances get extra time to restore a missing watch.
    /// The set applies until the next call.
    pub fn set_heard(&mut self, instances: BTreeSet<InstanceKey>) {
        self.heard = instances;
    }

    /// Sets the daemon instances whose control client gets replies from the OSDs. Those that are also
    /// [heard](Self::set_heard) get [`BACKLOG_TIMEOUT`] to restore a missing watch. The set applies until the next call.
    pub fn set_progressing(&mut self, instances: BTreeSet<InstanceKey>) {
        self.progressing = instances;
    }

    /// Records a poll of the map object's watchers, and returns the daemon instances found dead, each with the reason.
    /// An instance is returned on every poll until the map marks it down.
    ///
    /// The poll started at `now` (monotonic time) and completed after `took`. `map` is the latest known map.
    pub fn record_poll<E>(
        &mut self,
        now: Duration,
        took: Duration,
        map: &LusMap,
        watchers: Result<&[ClientAddr], E>,
    ) -> Vec<Verdict> {
        let gap = self.last.is_some_and(|last| now.saturating_sub(last) > POLL_GAP_MAX);
        self.last = Some(now);
        self.sync_with_map(now, map);
        if (gap && self.rules.gap) || (took > POLL_DURATION_MAX && self.rules.slow_poll) {
            self.reset();
        }
        let watchers: BTreeSet<&ClientAddr> = match watchers {
            Ok(watchers) => watchers.iter().collect(),
            Err(_) if self.rules.failed_poll => {
                self.reset();
                return Vec::new();
            }
            Err(_) => BTreeSet::new(),
        };
        let present = |key: &InstanceKey| {
            let control = map.instance(&key.id, key.up_from).and_then(|daemon| daemon.control_addr.as_ref());
            control.is_some_and(|addr| watchers.contains(addr))
        };
        if self.rules.own_watch && !present(&self.me) {
            self.reset();
            return Vec::new();
        }
        // A slow poll still proves that the listed watches exist, but says nothing about missing ones.
        let counts_misses = took <= POLL_DURATION_MAX || !self.rules.slow_poll;
        for (key, watched) in &mut self.watched {
            if present(key) {
                (watched.missing, watched.in_grace) = (None, false);
            } else if counts_misses {
                watched.miss(now, self.heard.contains(key), self.progressing.contains(key), &self.rules);
            }
        }
        self.verdicts(now, map)
    }

    /// Number of consecutive polls of the map's watchers in which the watch of the daemon instance `key` was missing.
    /// Inconclusive polls, such as failed ones, do not count.
    pub fn missed_polls(&self, key: &InstanceKey) -> u32 {
        self.watched.get(key).and_then(|watched| watched.missing).map_or(0, |missing| missing.polls)
    }

    /// Starts tracking instances that are new in the map, and drops those that are no longer up.
    fn sync_with_map(&mut self, now: Duration, map: &LusMap) {
        self.watched.retain(|key, _| map.instance(&key.id, key.up_from).is_some_and(|d| d.state.is_up()));
        for daemon in map.daemons().filter(|daemon| daemon.state.is_up()) {
            self.watched.entry(daemon.key()).or_insert(Watched { first: now, missing: None, in_grace: true });
        }
    }

    /// Forgets which daemons' watches were missing, and gives each watch time to reappear. Called after an inconclusive
    /// poll of the watchers, such as a failed one.
    fn reset(&mut self) {
        for watched in self.watched.values_mut() {
            (watched.missing, watched.in_grace) = (None, true);
        }
    }

    fn verdicts(&self, now: Duration, map: &LusMap) -> Vec<Verdict> {
        let rules = &self.rules;
        let nobody = (rules.nofailover && map.is_set(Flag::NoFailover))
            || (rules.only_while_up && !self.watched.contains_key(&self.me));
        if nobody {
            return Vec::new();
        }
        let dead = self.watched.iter().filter(|(key, watched)| {
            let itself = rules.skip_self && **key == self.me;
            let new = rules.skip_new && now.saturating_sub(watched.first) < WATCH_TIMEOUT;
            !itself && !new && watched.missing.is_some_and(|missing| missing.is_enough(rules))
        });
        let verdicts: Vec<Verdict> = dead
            .map(|(key, watched)| {
                let since = watched.missing.map_or(now, |missing| missing.since);
                let seconds = now.saturating_sub(since).as_secs_f64();
                let reason = format!("its watch on the map has been missing for {seconds:.1} s");
                Verdict { daemon: key.id.clone(), up_from: key.up_from, reason }
            })
            .collect();
        let all = verdicts.len() == self.watched.len();
        if all && rules.keep_last { Vec::new() } else { verdicts }
    }
}

impl Watched {
    fn miss(&mut self, now: Duration, heard: bool, progresses: bool, rules: &Rules) {
        let missing = self.missing.get_or_insert(Missing { since: now, last: now, polls: 0 });
        let patience = (rules.grace && self.in_grace) || (rules.heard && heard);
        let timeout = if rules.heard && heard && progresses { BACKLOG_TIMEOUT } else { WATCH_TIMEOUT };
        let waits = patience && now.saturating_sub(missing.since) < timeout;
        let apart = now.saturating_sub(missing.last) >= POLL_SPACING_MIN || !rules.spaced_polls;
        if !waits && (missing.polls == 0 || apart) {
            (missing.polls, missing.last) = (missing.polls + 1, now);
        }
    }
}

impl Missing {
    fn is_enough(self, rules: &Rules) -> bool {
        self.polls >= if rules.two_polls { MISSED_POLLS } else { 1 }
    }
}

#[cfg(test)]
mod tests;
