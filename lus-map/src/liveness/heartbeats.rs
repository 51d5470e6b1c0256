//! Failure detector based on peer heartbeats. It detects a dead daemon seconds before RADOS expires its watch. The
//! caller supplies the time.
//!
//! A daemon instance is declared dead if its process has exited (see `Connectivity::gone`), or if its heartbeats have
//! stopped and it also fails to acknowledge a probe: a RADOS notify on the map object.
//!
//! The probe is an independent path to the same process. A daemon that acknowledges it is alive, however bad the peer
//! links are. If a probe is inconclusive (RADOS is slow, or this daemon misses its own notify), the decision is left to
//! the [`WatchDetector`](crate::WatchDetector).
//!
//! A single acknowledgement may be late, so an instance without heartbeats is dead only if its acknowledgement of the
//! next probe is overdue too. If the instance acknowledged a probe after its heartbeats stopped, only the peer link is
//! broken, and missing heartbeats prove nothing. The instance must then miss probes for [`HEARTBEAT_GRACE`], the same
//! timeout as for heartbeats.
//!
//! An instance that reports that it cannot serve is dead after one missed probe, unless RADOS has also failed this daemon
//! during that report or shortly before. After an outage of Ceph, the daemons get their watches back one by one, so the
//! instance must then miss probes for [`WATCH_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::liveness::connectivity::{Connectivity, PeerStatus, Reach};
use crate::liveness::limits::{
    HEARTBEAT_GRACE, HEARTBEAT_INTERVAL, PROBE_AGE_MAX, PROBE_DURATION_MAX, PROBE_DURATION_TYPICAL,
    WATCH_TIMEOUT,
};
use crate::liveness::watchers::Verdict;
use crate::map::LusMap;
use crate::model::flag::Flag;
use crate::model::key::InstanceKey;

/// The result of a liveness probe: the daemons that acknowledged a RADOS notify on the map object.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NotifyProbe {
    /// The daemon instances that acknowledged.
    pub present: BTreeSet<InstanceKey>,
    /// Number of acknowledgements that name no daemon. Daemons of older versions do not identify themselves.
    pub unidentified: usize,
}

/// Switches for the heartbeat detector's safety rules. All are on in production; the simulation turns each off to show
/// that it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// Before a daemon is declared dead, a majority of the daemons must agree that its heartbeats have stopped.
    pub majority: bool,
    /// Before a daemon without heartbeats is declared dead, it must also fail to acknowledge a RADOS notify.
    pub probe: bool,
    /// Tolerate one late acknowledgement of a probe (a RADOS notify). A daemon that still acknowledged probes after its
    /// heartbeats stopped must miss probes for the full `HEARTBEAT_GRACE` to be declared dead.
    pub grace: bool,
    /// One of two daemons is declared dead without a probe only if it has closed a working link in order.
    pub orderly_close: bool,
}

impl Rules {
    /// All rules enabled.
    pub const ALL: Self = Self { majority: true, probe: true, grace: true, orderly_close: true };
}

/// How one daemon instance responded to recent liveness probes. Probes are identified by their start time.
#[derive(Debug, Clone, Copy, Default)]
struct ProbeHistory {
    /// Start time of the last liveness probe that the daemon acknowledged.
    last: Option<Duration>,
    /// Start time of the first liveness probe that the daemon missed after `last`.
    missed: Option<Duration>,
}

/// Start and end time of a completed liveness probe (a RADOS notify).
#[derive(Debug, Clone, Copy)]
struct CompletedProbe {
    started: Duration,
    at: Duration,
}

/// One daemon's heartbeat-based failure detector.
#[derive(Debug, Clone)]
pub struct HeartbeatDetector {
    me: InstanceKey,
    rules: Rules,
    history: BTreeMap<InstanceKey, ProbeHistory>,
    /// The last completed liveness probe (a RADOS notify). `None` if it could not tell which daemons are alive.
    last_probe: Option<CompletedProbe>,
    /// Start time of the newest liveness probe, which may still be in flight.
    newest: Option<Duration>,
    /// End time of the last probe that failed, was slow, or lacked this daemon's own acknowledgement.
    last_failure: Option<Duration>,
}

impl HeartbeatDetector {
    /// Creates a detector for the daemon instance `me`.
    pub fn new(me: InstanceKey) -> Self {
        Self {
            me,
            rules: Rules::ALL,
            history: BTreeMap::new(),
            last_probe: None,
            newest: None,
            last_failure: None,
        }
    }

    /// Creates a detector with some rules disabled, for tests and the simulation.
    #[cfg(any(test, feature = "simulation"))]
    pub fn with_rules(me: InstanceKey, rules: Rules) -> Self {
        Self { rules, ..Self::new(me) }
    }

    /// Whether to start a liveness probe (a RADOS notify) now: some daemon may be dead, and there is no recent probe
    /// result. Call this on every connectivity update while no probe is in flight.
    pub fn needs_probe(&self, now: Duration, map: &LusMap, sight: &Connectivity) -> bool {
        if self.newest.is_some_and(|called| now.saturating_sub(called) < PROBE_DURATION_TYPICAL) {
            return false;
        }
        // If a daemon missed the last probe, probe again at once: its acknowledgement may just have been late.
        let misses = self.history.values().any(|answers| answers.missed.is_some());
        let fresh =
            !misses && self.last_probe.is_some_and(|ended| now.saturating_sub(ended.at) < PROBE_AGE_MAX / 2);
        // The leader monitors all daemons. The others only need to monitor the leader.
        let leader = map.leader().map(|leader| leader.instance());
        let concerns =
            |key: &InstanceKey| leader.as_ref().is_none_or(|leader| *leader == self.me || leader == key);
        !fresh
            && self.may_declare_down(map)
            && sight.up(map, &self.me).any(|(key, _)| concerns(&key) && sight.doubted_for(&key).is_some())
    }

    /// Records that a liveness probe (a RADOS notify) was started at `now`.
    pub fn probe_started(&mut self, now: Duration) {
        self.newest = Some(now);
    }

    /// Records the result of a liveness probe (a RADOS notify) that started at `started` and completed after `took`.
    pub fn probe_completed<E>(
        &mut self,
        started: Duration,
        took: Duration,
        map: &LusMap,
        probe: Result<&NotifyProbe, E>,
    ) {
        let probe = probe.ok();
        // The probe is inconclusive if this daemon's own acknowledgement is missing (RADOS is unhealthy), or if an
        // acknowledgement without a daemon name could have come from the suspected instance.
        let working = probe.filter(|probe| took <= PROBE_DURATION_MAX && probe.present.contains(&self.me));
        let conclusive = working.is_some_and(|probe| probe.unidentified == 0);
        if working.is_none() {
            self.last_failure = Some(started + took);
        }
        // A daemon's earlier missed probes still count only if this probe closely follows the previous one. Otherwise
        // they belong to an earlier outage.
        let consecutive =
            self.last_probe.is_some_and(|before| started.saturating_sub(before.at) < PROBE_AGE_MAX);
        self.last_probe = conclusive.then_some(CompletedProbe { started, at: started + took });
        let before = std::mem::take(&mut self.history);
        let up = map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| daemon.key());
        let answers = up.map(|key| {
            // An acknowledgement proves that the instance is alive, however late it arrives.
            if probe.is_some_and(|probe| probe.present.contains(&key)) {
                return (key, ProbeHistory { last: Some(started), missed: None });
            }
            let ProbeHistory { last, missed } = before.get(&key).copied().unwrap_or_default();
            (
                key,
                ProbeHistory {
                    last,
                    missed: conclusive.then(|| missed.filter(|_| consecutive).unwrap_or(started)),
                },
            )
        });
        self.history = answers.collect();
    }

    /// Returns a `Verdict` (daemon and reason) for each daemon instance that is found dead. Every call returns it again
    /// until the map marks the instance down.
    pub fn verdicts(&self, now: Duration, map: &LusMap, sight: &Connectivity) -> Vec<Verdict> {
        if !self.may_declare_down(map) {
            return Vec::new();
        }
        let verdict =
            |key: InstanceKey, reason: String| Verdict { daemon: key.id, up_from: key.up_from, reason };
        let mut gone = sight.gone(map, &self.me);
        let partner = sight.refusing_partner(map, &self.me);
        gone.extend(
            partner.filter(|(_, seen)| seen.has_closed || !self.rules.orderly_close).map(|(key, _)| key),
        );
        let suspects = sight.suspects(map, &self.me, self.rules.majority);
        let silent = suspects.into_iter().filter(|key| !gone.contains(key)).filter_map(|key| {
            let (seen, since) = (sight.own.get(&key)?, sight.suspect_for(&key)?);
            self.is_absent(now, &key, seen, since).then(|| {
                let seconds = since.as_secs_f64();
                let why = match seen.cut {
                    Some(_) => format!("it has reported for {seconds:.1} s that it cannot serve"),
                    None => format!("no heartbeat for {seconds:.1} s"),
                };
                verdict(key, format!("{why}, and it does not respond through RADOS"))
            })
        });
        let silent: Vec<Verdict> = silent.collect();
        let gone = gone.into_iter().map(|key| verdict(key, "its process has exited".to_owned()));
        gone.chain(silent).collect()
    }

    fn may_declare_down(&self, map: &LusMap) -> bool {
        let up = map.instance(&self.me.id, self.me.up_from).is_some_and(|daemon| daemon.state.is_up());
        up && !map.is_set(Flag::NoFailover)
    }

    /// Whether the daemon instance `key`, which has been suspected dead for the duration `since`, also missed a RADOS
    /// probe that started within that time.
    fn is_absent(&self, now: Duration, key: &InstanceKey, seen: &PeerStatus, since: Duration) -> bool {
        if !self.rules.probe {
            return true;
        }
        let (Some(ended), Some(answers)) = (self.last_probe, self.history.get(key)) else { return false };
        let Some(missed) = answers.missed else { return false };
        let age = |at: Duration| now.saturating_sub(at);
        if age(ended.at) >= PROBE_AGE_MAX || age(ended.started) > since {
            return false;
        }
        if !self.rules.grace {
            return true;
        }
        if seen.cut.is_some() {
            // One reply from Ceph ends a report, so a daemon that is still reconnecting may begin another one.
            let shared_outage = self.last_failure.is_some_and(|failure| age(failure) < since + WATCH_TIMEOUT);
            return !shared_outage || ended.at.saturating_sub(missed) >= WATCH_TIMEOUT;
        }
        let waits =
            self.newest.is_some_and(|called| called > ended.started && age(called) >= PROBE_DURATION_TYPICAL);
        let again = waits || ended.started > missed;
        let until = if waits { now } else { ended.at };
        // Check whether the daemon acknowledged a probe well after its heartbeats stopped, which means that only the
        // peer link broke. Allow some slack: a dying daemon may acknowledge shortly after its last heartbeat.
        let is_cut = answers.last.is_some_and(|last| age(last) + 2 * HEARTBEAT_INTERVAL < since);
        match seen.reach {
            _ if is_cut => again && until.saturating_sub(missed) >= HEARTBEAT_GRACE,
            // The daemon refuses connections, so its process is gone and no late acknowledgement can arrive.
            Reach::Refused => true,
            _ => again,
        }
    }
}

impl Connectivity {
    /// How long a daemon instance has been suspected dead, because its heartbeats stopped, it refuses connections, or
    /// it reported that it cannot reach RADOS.
    fn suspect_for(&self, key: &InstanceKey) -> Option<Duration> {
        let seen = self.own.get(key)?;
        match seen.reach {
            _ if seen.cut.is_some() => seen.cut,
            Reach::Silent => Some(seen.since + HEARTBEAT_GRACE),
            Reach::Refused => Some(seen.since),
            Reach::Unknown | Reach::Connected | Reach::Broken => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::flags;
    use crate::liveness::connectivity::{PeerReport, PeerStatus};
    use crate::liveness::limits::PROBE_TIMEOUT;
    use crate::testing::{led_by, map_of, start, then, without};

    const NOW: Duration = Duration::from_secs(100);
    const MOMENT: Duration = Duration::from_millis(20);

    fn view_of_a(map: &LusMap, b: Reach, c: Reach) -> Connectivity {
        let mut view_of_a = Connectivity::default();
        let since = Duration::from_secs(1);
        view_of_a.own.insert(start(map, "b"), PeerStatus { reach: b, since, cut: None, has_closed: false });
        if map.daemons().count() > 2 {
            view_of_a.own.insert(
                start(map, "c"),
                PeerStatus { reach: Reach::Connected, since: MOMENT, cut: None, has_closed: false },
            );
            let reach = [(start(map, "b"), c)].into();
            view_of_a.reports.insert(start(map, "c"), PeerReport { age: MOMENT, reach });
        }
        view_of_a
    }

    fn probe_result(map: &LusMap, present: &[&str]) -> NotifyProbe {
        NotifyProbe { present: present.iter().map(|name| start(map, name)).collect(), unidentified: 0 }
    }

    fn detector_after_probe(
        map: &LusMap,
        probe: Result<&NotifyProbe, ()>,
        took: Duration,
    ) -> HeartbeatDetector {
        let mut detector = HeartbeatDetector::new(start(map, "a"));
        detector.probe_completed(NOW, took, map, probe);
        detector.probe_started(NOW + took);
        detector
    }

    #[test]
    fn daemon_that_refuses_connections_from_both_peers_is_declared_down_without_a_probe() {
        let map = map_of(&["a", "b", "c"]);
        let detector = HeartbeatDetector::new(start(&map, "a"));
        let seen = view_of_a(&map, Reach::Refused, Reach::Refused);
        let [verdict] = &detector.verdicts(NOW, &map, &seen)[..] else { panic!("expected one verdict") };
        assert_eq!((verdict.daemon.as_str(), verdict.up_from), ("b", start(&map, "b").up_from));
        assert!(
            detector.verdicts(NOW, &without(&led_by(&map, "a"), "b"), &seen).is_empty(),
            "b is already down in the map"
        );
        let nofailover = then(&map, 0, |map, origin| flags::set(map, origin, Flag::NoFailover));
        assert!(detector.verdicts(NOW, &nofailover, &seen).is_empty());
        assert!(!detector.needs_probe(NOW, &nofailover, &seen));
        let down = without(&led_by(&map, "b"), "a");
        assert!(detector.verdicts(NOW, &down, &seen).is_empty(), "a down daemon gives no verdicts");
    }

    #[test]
    fn daemon_that_reports_a_shared_outage_has_time_to_get_its_watch_back() {
        let map = led_by(&map_of(&["a", "b", "c"]), "a");
        let reported = Duration::from_secs(13);
        // Returns how long b misses probes before its verdict, if a's own probes have failed until `failed_until`.
        let delay = |failed_until: Duration| {
            let mut detector = HeartbeatDetector::new(start(&map, "a"));
            detector.probe_completed(failed_until - reported, reported, &map, Err(()));
            let mut seen = view_of_a(&map, Reach::Connected, Reach::Connected);
            (0..1000).map(|probes| MOMENT * probes).find(|&waited| {
                let probe = probe_result(&map, &["a", "c"]);
                detector.probe_completed(NOW + waited, MOMENT, &map, Ok::<_, ()>(&probe));
                seen.own.get_mut(&start(&map, "b")).unwrap().cut = Some(reported + waited);
                !detector.verdicts(NOW + waited + MOMENT, &map, &seen).is_empty()
            })
        };
        assert_eq!(delay(NOW), Some(WATCH_TIMEOUT - MOMENT));
        assert_eq!(delay(NOW - reported - 100 * MOMENT), delay(NOW), "b's report began again");
        assert_eq!(delay(NOW - 2 * reported), Some(Duration::ZERO), "that outage ended before b's report");
    }

    #[test]
    fn orderly_close_replaces_the_probe_only_if_no_third_daemon_is_up() {
        let dead = |map: &LusMap, reach, has_closed| {
            let mut seen = view_of_a(map, reach, Reach::Broken);
            seen.own.get_mut(&start(map, "b")).unwrap().has_closed = has_closed;
            HeartbeatDetector::new(start(map, "a")).verdicts(NOW, map, &seen).len()
        };
        let (two, three) = (map_of(&["a", "b"]), led_by(&map_of(&["a", "b", "c"]), "a"));
        assert_eq!(dead(&two, Reach::Refused, true), 1);
        assert_eq!(dead(&two, Reach::Refused, false), 0);
        assert_eq!(dead(&two, Reach::Broken, true), 0);
        assert_eq!(dead(&three, Reach::Refused, true), 0);
        assert_eq!(dead(&without(&three, "c"), Reach::Refused, true), 1);
    }

    #[test]
    fn verdict_lasts_between_two_snapshots_of_the_links() {
        let map = map_of(&["a", "b"]);
        let detector = detector_after_probe(&map, Ok(&probe_result(&map, &["a"])), PROBE_TIMEOUT);
        let seen = view_of_a(&map, Reach::Refused, Reach::Unknown);
        for age in [Duration::ZERO, MOMENT, HEARTBEAT_INTERVAL] {
            assert_eq!(detector.verdicts(NOW + PROBE_TIMEOUT + age, &map, &seen.aged(age)).len(), 1);
        }
    }

    #[test]
    fn silent_peer_is_declared_down_only_if_it_also_misses_the_rados_probe() {
        let map = map_of(&["a", "b", "c"]);
        let silent = view_of_a(&map, Reach::Silent, Reach::Silent);
        let dead =
            |detector: &HeartbeatDetector, now, seen: &Connectivity| detector.verdicts(now, &map, seen).len();
        assert_eq!(dead(&HeartbeatDetector::new(start(&map, "a")), NOW, &silent), 0);
        let absent = detector_after_probe(&map, Ok(&probe_result(&map, &["a", "c"])), PROBE_TIMEOUT);
        let then = NOW + PROBE_TIMEOUT + PROBE_DURATION_TYPICAL;
        assert_eq!(dead(&absent, then, &silent), 1);
        assert_eq!(
            dead(&absent, then, &view_of_a(&map, Reach::Silent, Reach::Connected)),
            0,
            "c still reaches b"
        );
        assert_eq!(dead(&absent, then, &view_of_a(&map, Reach::Connected, Reach::Silent)), 0);
        assert_eq!(dead(&absent, then + PROBE_AGE_MAX, &silent), 0, "the probe is too old");
        let mut cut = view_of_a(&map, Reach::Connected, Reach::Connected);
        cut.own.get_mut(&start(&map, "b")).unwrap().cut = Some(PROBE_TIMEOUT * 2);
        assert_eq!(dead(&absent, then, &cut), 1, "b reports losing RADOS");
        let mut late = silent.clone();
        late.own.insert(
            start(&map, "b"),
            PeerStatus { reach: Reach::Refused, since: MOMENT, cut: None, has_closed: false },
        );
        late.reports.clear();
        assert_eq!(dead(&absent, then, &late), 0, "b was reachable after the probe started");
        let old = NotifyProbe { unidentified: 1, ..probe_result(&map, &["a", "c"]) };
        for (probe, took) in [
            (Ok(&probe_result(&map, &["a", "b", "c"])), MOMENT),
            (Ok(&probe_result(&map, &["c"])), PROBE_TIMEOUT),
            (Ok(&old), PROBE_TIMEOUT),
            (Ok(&probe_result(&map, &["a", "c"])), PROBE_DURATION_MAX + MOMENT),
            (Err(()), PROBE_TIMEOUT),
        ] {
            let then = NOW + took + PROBE_DURATION_TYPICAL;
            assert_eq!(
                dead(&detector_after_probe(&map, probe, took), then, &silent),
                0,
                "{probe:?} after {took:?}"
            );
        }
    }

    #[test]
    fn silent_peer_is_not_declared_down_for_one_late_probe_reply() {
        let map = map_of(&["a", "b"]);
        let alone = probe_result(&map, &["a"]);
        let dead = |detector: &HeartbeatDetector, now, reach| {
            detector.verdicts(now, &map, &view_of_a(&map, reach, Reach::Unknown)).len()
        };
        let mut detector = detector_after_probe(&map, Ok(&alone), PROBE_TIMEOUT);
        let next = NOW + PROBE_TIMEOUT;
        assert_eq!(dead(&detector, next, Reach::Silent), 0);
        assert_eq!(dead(&detector, next, Reach::Refused), 1, "b also refuses connections");
        assert_eq!(
            dead(&detector, next + PROBE_DURATION_TYPICAL, Reach::Silent),
            1,
            "the next probe is overdue too"
        );
        detector.probe_completed(next, MOMENT, &map, Ok::<_, ()>(&alone));
        assert_eq!(dead(&detector, next + MOMENT, Reach::Silent), 1, "b missed a second probe");
        detector.probe_completed(next, MOMENT, &map, Ok::<_, ()>(&probe_result(&map, &["a", "b"])));
        assert_eq!(dead(&detector, next + PROBE_DURATION_TYPICAL, Reach::Silent), 0);

        let later = NOW + PROBE_AGE_MAX * 10;
        let mut detector = detector_after_probe(&map, Ok(&alone), MOMENT);
        detector.probe_completed(later, PROBE_TIMEOUT, &map, Ok::<_, ()>(&alone));
        assert_eq!(
            dead(&detector, later + PROBE_TIMEOUT, Reach::Silent),
            0,
            "an old missed probe does not count"
        );

        let no_grace = Rules { grace: false, ..Rules::ALL };
        let mut detector = HeartbeatDetector::with_rules(start(&map, "a"), no_grace);
        detector.probe_completed(NOW, PROBE_TIMEOUT, &map, Ok::<_, ()>(&alone));
        assert_eq!(dead(&detector, next, Reach::Silent), 1);
    }

    #[test]
    fn peer_reachable_only_via_rados_is_not_declared_down_if_it_pauses_less_than_the_grace_period() {
        let map = map_of(&["a", "b"]);
        let (all, alone) = (probe_result(&map, &["a", "b"]), probe_result(&map, &["a"]));
        for reach in [Reach::Silent, Reach::Refused] {
            let mut seen = view_of_a(&map, reach, Reach::Unknown);
            seen.own.get_mut(&start(&map, "b")).unwrap().since = Duration::from_secs(30);
            let mut detector = HeartbeatDetector::new(start(&map, "a"));
            let mut dead = |asked: Duration, took: Duration, probe: &NotifyProbe| {
                detector.probe_started(asked);
                detector.probe_completed(asked, took, &map, Ok::<_, ()>(probe));
                detector.probe_started(asked + took);
                let at = |then: Duration| detector.verdicts(then, &map, &seen).len();
                (at(asked + took), at(asked + took + PROBE_DURATION_TYPICAL))
            };
            assert_eq!(
                dead(NOW, PROBE_DURATION_MAX + MOMENT, &all),
                (0, 0),
                "a late reply shows that b is alive"
            );
            let pause = NOW + HEARTBEAT_GRACE * 2;
            assert_eq!(dead(pause, PROBE_TIMEOUT, &alone), (0, 0));
            assert_eq!(dead(pause + PROBE_TIMEOUT, MOMENT, &all), (0, 0), "b has resumed");
            let death = pause + HEARTBEAT_GRACE;
            assert_eq!(dead(death, PROBE_DURATION_MAX, &alone), (0, 1), "one missed probe is not enough");
            assert_eq!(dead(death, MOMENT, &all), (0, 0));
            assert_eq!(dead(death, PROBE_TIMEOUT, &alone), (0, 0));
            assert_eq!(dead(death + PROBE_TIMEOUT, PROBE_TIMEOUT, &alone), (1, 1));
            assert_eq!(dead(death, PROBE_DURATION_MAX + MOMENT, &alone), (0, 0), "RADOS is slow");
            assert_eq!(
                dead(death + HEARTBEAT_GRACE * 2, PROBE_TIMEOUT, &alone),
                (0, 0),
                "earlier probes are discarded"
            );
        }
        // Daemon b answers a RADOS probe while its peer link still works, and then dies. That reply does not delay
        // declaring b down, as a reply sent after the link had failed would.
        let mut detector = HeartbeatDetector::new(start(&map, "a"));
        let silent = view_of_a(&map, Reach::Silent, Reach::Unknown);
        let heard = HEARTBEAT_GRACE + silent.own[&start(&map, "b")].since;
        detector.probe_completed(NOW - heard + HEARTBEAT_INTERVAL, MOMENT, &map, Ok::<_, ()>(&all));
        detector.probe_completed(NOW - PROBE_TIMEOUT, PROBE_TIMEOUT, &map, Ok::<_, ()>(&alone));
        detector.probe_started(NOW);
        assert_eq!(detector.verdicts(NOW + PROBE_DURATION_TYPICAL, &map, &silent).len(), 1);
    }

    #[test]
    fn daemon_rate_limits_rados_probes_of_a_silent_peer_and_sends_none_if_it_follows_a_live_leader() {
        let map = map_of(&["a", "b", "c"]);
        let wants = |map: &LusMap, seen: &Connectivity| {
            HeartbeatDetector::new(start(map, "a")).needs_probe(NOW, map, seen)
        };
        let silent = view_of_a(&map, Reach::Silent, Reach::Silent);
        assert!(wants(&map, &silent));
        assert!(wants(&led_by(&map, "a"), &silent) && wants(&led_by(&map, "b"), &silent));
        assert!(!wants(&led_by(&map, "c"), &silent), "the leader c sends the probe");
        let healthy = view_of_a(&map, Reach::Unknown, Reach::Connected);
        assert!(!wants(&map, &healthy));
        let wants = |present: &[&str], then| {
            detector_after_probe(&map, Ok(&probe_result(&map, present)), MOMENT).needs_probe(
                NOW + MOMENT + then,
                &map,
                &silent,
            )
        };
        assert!(!wants(&["a", "b", "c"], PROBE_AGE_MAX / 4));
        assert!(wants(&["a", "b", "c"], PROBE_AGE_MAX / 2));
        assert!(!wants(&["a", "c"], PROBE_DURATION_TYPICAL / 2), "probes are rate limited");
        assert!(wants(&["a", "c"], PROBE_DURATION_TYPICAL), "b may have been late");
    }
}
