//! Connectivity between daemons: the state of this daemon's own peer links, and its peers' reports about their links.
//! The module reads no clock; the caller supplies the age of each observation.
//!
//! - An instance is *gone* (its process has exited) if it refuses connections from this daemon and from one other, and
//!   no peer still reaches it. If no third daemon is up, the orderly close of a working link replaces the other.
//! - An instance is *suspect* (possibly dead) if a majority of the daemons that are up get no heartbeats from it, it
//!   refuses connections while no peer reaches it, or it reports that it cannot reach RADOS. Half of the daemons
//!   count as a majority if no peer reaches the instance. A suspect is then probed through RADOS.
//! - No conclusion is drawn about an instance that was never reached, or that has lost its link to only one daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::liveness::limits::{HEARTBEAT_GRACE, PROBE_AFTER, REPORT_AGE_MAX};
use crate::map::LusMap;
use crate::model::key::InstanceKey;

/// Key of the JSON-encoded [`Links`] in a daemon's status in Ceph's service map.
pub const LINKS_KEY: &str = "links";

/// The state of a daemon's links to other daemons, as published in its status in Ceph's service map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Links {
    /// The winner of the Raft election for the next leader, as this daemon sees it. The winner is identified by the map
    /// epoch at which it registered (`up_from`).
    #[serde(default)]
    pub elected: Option<u64>,
    /// The state of the link to each other daemon that is up, by daemon ID.
    #[serde(default)]
    pub reach: BTreeMap<String, Reach>,
}

/// The state of the link to another daemon instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reach {
    /// The peer has never been heard from. It may be behind a firewall or run an older version.
    Unknown,
    /// The link is up and the peer responds.
    #[serde(rename = "stands")]
    Connected,
    /// The link broke recently.
    Broken,
    /// No heartbeat has arrived for [`HEARTBEAT_GRACE`].
    Silent,
    /// The peer was reachable before, and its address now refuses connections.
    Refused,
}

/// This daemon's own observation of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    /// The state of the link.
    pub reach: Reach,
    /// How long the link has been silent or refusing connections. In the other states, the time since the last
    /// heartbeat.
    pub since: Duration,
    /// How long the peer has been reporting that it cannot reach RADOS. `None` if it does not report that.
    pub cut: Option<Duration>,
    /// Whether the peer closed a working link in order, just before its address began to refuse connections. An exit
    /// does that. A firewall resets the link, or lets it time out.
    pub has_closed: bool,
}

/// A peer's report about its own links.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerReport {
    /// Time since the report arrived.
    pub age: Duration,
    /// The state of the peer's link to each other instance.
    pub reach: BTreeMap<InstanceKey, Reach>,
}

/// A snapshot of one daemon's view of the connectivity between daemons.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Connectivity {
    /// This daemon's own observations, by peer.
    pub own: BTreeMap<InstanceKey, PeerStatus>,
    /// The latest report from each peer.
    pub reports: BTreeMap<InstanceKey, PeerReport>,
}

impl Connectivity {
    /// The state of this daemon's link to the instance `key`.
    pub fn reach(&self, key: &InstanceKey) -> Reach {
        self.own.get(key).map_or(Reach::Unknown, |seen| seen.reach)
    }

    /// The daemon instances that are known to be alive: their heartbeats are recent, and they can reach RADOS.
    pub fn heard(&self) -> BTreeSet<InstanceKey> {
        let heard = self
            .own
            .iter()
            .filter(|(key, seen)| seen.reach == Reach::Connected && self.doubted_for(key).is_none());
        heard.map(|(key, _)| key.clone()).collect()
    }

    /// Whether the instance `key` is reachable by some peer, but not by this daemon.
    pub fn is_partitioned(&self, map: &LusMap, me: &InstanceKey, key: &InstanceKey) -> bool {
        self.reach(key) != Reach::Connected && self.peer_reports(map, me, key).contains(&Reach::Connected)
    }

    /// The daemon instances whose process has exited: they refuse connections from `me` and from another daemon, and no
    /// reachable peer still has a link to them.
    pub fn gone(&self, map: &LusMap, me: &InstanceKey) -> Vec<InstanceKey> {
        let refused = self.up(map, me).filter(|(_, seen)| seen.reach == Reach::Refused);
        let gone = refused.filter(|(key, _)| {
            let reported = self.peer_reports(map, me, key);
            reported.contains(&Reach::Refused) && !reported.contains(&Reach::Connected)
        });
        gone.map(|(key, _)| key).collect()
    }

    /// The only other daemon instance that is up, if it refuses connections. No third daemon can confirm its exit.
    pub(crate) fn refusing_partner(
        &self,
        map: &LusMap,
        me: &InstanceKey,
    ) -> Option<(InstanceKey, PeerStatus)> {
        let is_pair = map.daemons().filter(|daemon| daemon.state.is_up()).count() == 2;
        self.up(map, me).find(|(_, seen)| is_pair && seen.reach == Reach::Refused)
    }

    /// This snapshot `age` after it was taken: its failures have lasted that much longer.
    #[must_use]
    pub fn aged(&self, age: Duration) -> Self {
        let mut aged = self.clone();
        for seen in aged.own.values_mut() {
            seen.cut = seen.cut.map(|cut| cut + age);
            if matches!(seen.reach, Reach::Silent | Reach::Refused) {
                seen.since += age;
            }
        }
        aged
    }

    /// The daemon instances that may be dead: a majority of the daemons that are up get no heartbeats from them, they
    /// refuse connections and no peer reaches them, or they report that they cannot reach RADOS.
    ///
    /// Half of the daemons are enough if no peer reaches the instance, as when one of two equal sites is lost. If
    /// `majority` is false, this daemon's own observation of silence is enough.
    pub fn suspects(&self, map: &LusMap, me: &InstanceKey, majority: bool) -> Vec<InstanceKey> {
        let voters = map.daemons().filter(|daemon| daemon.state.is_up()).count();
        let silent = |reach: &Reach| matches!(reach, Reach::Silent | Reach::Refused);
        let suspects = self.up(map, me).filter(|(key, seen)| {
            let reported = self.peer_reports(map, me, key);
            let agree = reported.iter().filter(|reach| silent(reach)).count();
            let is_split = 2 * (1 + agree) == voters && !reported.contains(&Reach::Connected);
            match seen.reach {
                _ if seen.cut.is_some() => true,
                Reach::Refused => !reported.contains(&Reach::Connected),
                Reach::Silent => !majority || is_split || 2 * (1 + agree) > voters,
                _ => false,
            }
        });
        suspects.map(|(key, _)| key).collect()
    }

    /// How long the daemon instance `key` has shown signs of failure, or `None` if it shows none. The signs are that it
    /// refuses connections, has sent no heartbeat for [`PROBE_AFTER`], or reports that it cannot reach RADOS. Such an
    /// instance is probed with a RADOS notify.
    pub fn doubted_for(&self, key: &InstanceKey) -> Option<Duration> {
        let seen = self.own.get(key)?;
        match seen.reach {
            _ if seen.cut.is_some() => seen.cut,
            Reach::Unknown => None,
            Reach::Refused => Some(seen.since),
            Reach::Silent => Some(seen.since + HEARTBEAT_GRACE - PROBE_AFTER),
            Reach::Connected | Reach::Broken => seen.since.checked_sub(PROBE_AFTER),
        }
    }

    /// The state of each reachable peer's link to the instance `key`, as recently reported by that peer. A report that
    /// the link is up does not expire.
    fn peer_reports(&self, map: &LusMap, me: &InstanceKey, key: &InstanceKey) -> Vec<Reach> {
        let others = self.up(map, me).filter(|(other, seen)| other != key && seen.reach == Reach::Connected);
        let reported = others.filter_map(|(other, _)| {
            let report = self.reports.get(&other)?;
            let reach = *report.reach.get(key)?;
            (report.age <= REPORT_AGE_MAX || reach == Reach::Connected).then_some(reach)
        });
        reported.collect()
    }

    /// The state of this daemon's link to each other daemon instance that is up in the map.
    pub(crate) fn up<'a>(
        &'a self,
        map: &'a LusMap,
        me: &'a InstanceKey,
    ) -> impl Iterator<Item = (InstanceKey, PeerStatus)> + 'a {
        let up = map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| daemon.key());
        up.filter(move |key| key != me).filter_map(|key| self.own.get(&key).map(|seen| (key, *seen)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Reach::{Broken, Connected, Refused, Silent, Unknown};
    use super::*;
    use crate::testing::{led_by, map_of, start, without};

    /// How long each of `a`'s links has been in its current state.
    const SINCE: Duration = Duration::from_millis(100);
    const FRESH: Duration = Duration::from_millis(50);

    /// Daemon `a`'s view: its link to `b` has the given state, and its links to `others` are up. Each entry of `others`
    /// has a name, the age of that daemon's report, and the state of its link to `b`.
    fn view_of_a(map: &LusMap, b: Reach, others: &[(&str, Duration, Reach)]) -> Connectivity {
        let mut view_of_a = Connectivity::default();
        view_of_a
            .own
            .insert(start(map, "b"), PeerStatus { reach: b, since: SINCE, cut: None, has_closed: false });
        for (other, age, reported) in others {
            view_of_a.own.insert(
                start(map, other),
                PeerStatus { reach: Connected, since: SINCE, cut: None, has_closed: false },
            );
            let reach = BTreeMap::from([(start(map, "b"), *reported)]);
            view_of_a.reports.insert(start(map, other), PeerReport { age: *age, reach });
        }
        view_of_a
    }

    #[test]
    fn peer_counts_as_heard_only_if_its_last_heartbeat_is_recent_and_reports_no_loss_of_rados() {
        let map = map_of(&["a", "b"]);
        let heard = |reach, since, cut| {
            let mut view_of_a = view_of_a(&map, reach, &[]);
            view_of_a.own.insert(start(&map, "b"), PeerStatus { reach, since, cut, has_closed: false });
            !view_of_a.heard().is_empty()
        };
        assert!(heard(Connected, FRESH, None));
        assert!(!heard(Connected, PROBE_AFTER, None), "the last heartbeat is too old");
        assert!(!heard(Connected, FRESH, Some(FRESH)), "the peer reports losing RADOS");
        assert!(![Unknown, Broken, Silent, Refused].into_iter().any(|reach| heard(reach, FRESH, None)));
    }

    #[test]
    fn daemon_is_partitioned_from_a_peer_that_it_cannot_reach_but_a_third_daemon_can() {
        let map = map_of(&["a", "b", "c"]);
        let (a, b) = (start(&map, "a"), start(&map, "b"));
        let partitioned =
            |own, reported| view_of_a(&map, own, &[("c", FRESH, reported)]).is_partitioned(&map, &a, &b);
        assert!(
            partitioned(Silent, Connected)
                && partitioned(Broken, Connected)
                && partitioned(Unknown, Connected)
        );
        assert!(
            !partitioned(Connected, Connected)
                && !partitioned(Silent, Silent)
                && !partitioned(Silent, Unknown)
        );
    }

    #[test]
    fn peer_that_refuses_connections_from_several_daemons_is_gone() {
        let map = map_of(&["a", "b", "c", "d"]);
        let (a, b) = (start(&map, "a"), start(&map, "b"));
        let gone = |view_of_a: Connectivity| !view_of_a.gone(&map, &a).is_empty();
        let found = view_of_a(&map, Refused, &[("c", FRESH, Refused), ("d", FRESH, Broken)]);
        assert_eq!(found.gone(&map, &a), [b]);
        // Daemon b refuses a's connection. Daemon a concludes that b has exited only if a third daemon was also refused
        // recently and no daemon still reaches b.
        assert!(!gone(view_of_a(&map, Refused, &[("c", FRESH, Refused), ("d", FRESH, Connected)])));
        assert!(!gone(view_of_a(&map, Refused, &[])));
        assert!(!gone(view_of_a(&map, Refused, &[("c", FRESH, Broken)])));
        assert!(!gone(view_of_a(&map, Refused, &[("c", REPORT_AGE_MAX * 2, Refused)])));
        for other in [Unknown, Connected, Broken, Silent] {
            assert!(!gone(view_of_a(&map, other, &[("c", FRESH, Refused)])), "{other:?}");
        }
        let map = without(&led_by(&map, "a"), "b");
        assert!(view_of_a(&map, Refused, &[("c", FRESH, Refused)]).gone(&map, &a).is_empty());
    }

    #[test]
    fn peer_that_refuses_a_connection_is_suspected_dead_unless_another_daemon_reaches_the_peer() {
        let map = map_of(&["a", "b", "c"]);
        let suspects =
            |others: &[_]| view_of_a(&map, Refused, others).suspects(&map, &start(&map, "a"), true).len();
        assert_eq!(suspects(&[]), 1);
        assert_eq!(suspects(&[("c", FRESH, Broken)]), 1);
        assert_eq!(suspects(&[("c", FRESH, Connected)]), 0);
    }

    #[test]
    fn peer_that_reports_losing_rados_is_suspect() {
        let map = map_of(&["a", "b", "c"]);
        let b = start(&map, "b");
        let mut seen = view_of_a(&map, Connected, &[("c", FRESH, Connected)]);
        assert!(seen.suspects(&map, &start(&map, "a"), true).is_empty());
        seen.own.insert(
            b.clone(),
            PeerStatus { reach: Connected, since: SINCE, cut: Some(FRESH), has_closed: false },
        );
        assert!(seen.suspects(&map, &start(&map, "a"), true).contains(&b));
        assert_eq!(seen.doubted_for(&b), Some(FRESH));
        assert!(seen.gone(&map, &start(&map, "a")).is_empty());
    }

    #[test]
    fn peer_becomes_due_for_a_probe_before_the_heartbeat_grace_expires() {
        let map = map_of(&["a", "b"]);
        let b = start(&map, "b");
        let doubted = |reach, since| {
            let own =
                BTreeMap::from([(b.clone(), PeerStatus { reach, since, cut: None, has_closed: false })]);
            Connectivity { own, ..Connectivity::default() }.doubted_for(&b)
        };
        assert_eq!(doubted(Unknown, HEARTBEAT_GRACE * 9), None);
        assert_eq!(doubted(Connected, PROBE_AFTER - FRESH), None);
        assert_eq!(doubted(Broken, PROBE_AFTER + FRESH), Some(FRESH));
        assert_eq!(doubted(Silent, FRESH), Some(HEARTBEAT_GRACE - PROBE_AFTER + FRESH));
        assert_eq!(doubted(Refused, FRESH), Some(FRESH));
    }

    #[test]
    fn silent_peer_is_suspected_dead_only_if_a_majority_or_an_uncontradicted_half_finds_it_silent() {
        let suspects = |names: &[&str], reach, others: &[_]| {
            let map = map_of(names);
            !view_of_a(&map, reach, others).suspects(&map, &start(&map, "a"), true).is_empty()
        };
        assert!(suspects(&["a", "b"], Silent, &[]));
        assert!(!suspects(&["a", "b", "c"], Silent, &[]));
        assert!(suspects(&["a", "b", "c"], Silent, &[("c", FRESH, Silent)]));
        assert!(!suspects(&["a", "b", "c"], Silent, &[("c", FRESH, Connected)]));
        assert!(!suspects(&["a", "b", "c"], Silent, &[("c", REPORT_AGE_MAX * 2, Silent)]));
        assert!(!suspects(&["a", "b", "c", "d"], Silent, &[("c", FRESH, Silent), ("d", FRESH, Connected)]));
        assert!(suspects(&["a", "b", "c", "d"], Silent, &[("c", FRESH, Silent)]));
        assert!(!suspects(&["a", "b", "c", "d"], Silent, &[]));
        for other in [Unknown, Connected, Broken] {
            assert!(!suspects(&["a", "b"], other, &[]), "{other:?}");
        }
    }

    fn reach() -> impl Strategy<Value = Reach> {
        prop_oneof![Just(Unknown), Just(Connected), Just(Broken), Just(Silent), Just(Refused)]
    }

    proptest! {
        /// Daemon `a` never concludes that `b` has exited while a third daemon reports a working link to `b`. Nor does
        /// `a` suspect that `b` is dead if its own link to `b` is up or has never been established.
        #[test]
        fn single_cut_link_does_not_mark_a_peer_as_gone(
            mine in reach(),
            reported in proptest::collection::vec((0u64..3000, reach()), 3),
        ) {
            let map = map_of(&["a", "b", "c", "d", "e"]);
            let report: Vec<_> = ["c", "d", "e"].into_iter().zip(&reported)
                .map(|(id, (age, reach))| (id, Duration::from_millis(*age), *reach)).collect();
            let view_of_a = view_of_a(&map, mine, &report);
            let a = start(&map, "a");
            let (gone, suspects) = (!view_of_a.gone(&map, &a).is_empty(), !view_of_a.suspects(&map, &a, true).is_empty());
            let reached = reported.iter().filter(|(_, reach)| *reach == Connected).count();
            prop_assert!(!(gone && reached > 0));
            prop_assert!(!(suspects && (reached > 1 || mine == Refused && reached > 0)));
            prop_assert!(!(mine == Unknown || mine == Connected) || !(gone || suspects));
        }
    }
}
