//! What each daemon can reach apart from the other daemons, as told in its heartbeats. A daemon that gets no response
//! needs this to tell an outage from being cut off itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map::liveness::limits::{REPORT_AGE_MAX, WATCH_TIMEOUT};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Peers;

/// The part of a heartbeat that says what the sender reaches. Daemons before 0.6 send none.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// The latest period in which the OSDs answered every ping promptly: the ages of its start and of its end.
    osds: Option<(Duration, Duration)>,
    /// The floating portals that do not answer the sender, although their hosts do.
    silent_portals: Vec<IpAddr>,
    /// The age of the last reply from an OSD to the sender's control client. Daemons before 0.7 send none.
    progress: Option<Duration>,
    /// How long the sender's new RADOS clients have been timing out. Daemons before 0.10 send none.
    unreachable: Option<Duration>,
}

/// This daemon's observations, and the latest report of each other daemon with its time of arrival.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    osds: Option<RangeInclusive<Instant>>,
    silent_portals: Vec<IpAddr>,
    progress: Option<Instant>,
    unreachable_since: Option<Instant>,
    received: BTreeMap<InstanceKey, (Instant, Report)>,
}

impl Evidence {
    pub(crate) fn report(&self, now: Instant) -> Report {
        Report {
            osds: self.osds.as_ref().map(|period| (now - *period.start(), now - *period.end())),
            silent_portals: self.silent_portals.clone(),
            progress: self.progress.map(|at| now - at),
            unreachable: self.unreachable_since.map(|since| now - since),
        }
    }

    pub(crate) fn receive(&mut self, from: &InstanceKey, report: Report, now: Instant) {
        self.received.retain(|_, (at, _)| now - *at <= REPORT_AGE_MAX);
        self.received.insert(from.clone(), (now, report));
    }

    /// See [`LinkSnapshot::progressing`](crate::LinkSnapshot::progressing).
    pub(crate) fn progressing(&self, now: Instant) -> BTreeSet<InstanceKey> {
        let is_recent = |at: Instant, age: Duration| age.saturating_add(now - at) < WATCH_TIMEOUT;
        let reports = self.received.iter();
        let recent =
            reports.filter(|(_, (at, report))| report.progress.is_some_and(|age| is_recent(*at, age)));
        recent.map(|(key, _)| key.clone()).collect()
    }

    /// See [`LinkSnapshot::unreachable_since`](crate::LinkSnapshot::unreachable_since).
    pub(crate) fn unreachable_since(&self, now: Instant) -> BTreeMap<InstanceKey, Instant> {
        let recent = self.received.iter().filter(|(_, (at, _))| now - *at <= REPORT_AGE_MAX);
        recent
            .filter_map(|(key, (at, report))| Some((key.clone(), at.checked_sub(report.unreachable?)?)))
            .collect()
    }

    fn osds_answered(&self, period: &RangeInclusive<Instant>) -> bool {
        self.received.values().filter(|(at, _)| at >= period.end()).any(|(at, report)| {
            report
                .osds
                .is_some_and(|(start, end)| start >= *at - *period.start() && end <= *at - *period.end())
        })
    }
}

impl Peers {
    /// Sets the time of the last reply from an OSD to this daemon's control client.
    pub fn set_progress(&self, at: Instant) {
        self.0.evidence.lock().progress = Some(at);
    }

    /// Sets since when this daemon's new RADOS clients have been timing out, if they are.
    pub fn set_unreachable_since(&self, since: Option<Instant>) {
        self.0.evidence.lock().unreachable_since = since;
    }

    /// Sets the latest period in which the OSDs answered every ping of this daemon promptly.
    pub fn set_osds_answered(&self, period: RangeInclusive<Instant>) {
        self.0.evidence.lock().osds = Some(period);
    }

    /// Whether the OSDs answered some other daemon promptly throughout `period`.
    pub fn osds_answered_a_peer(&self, period: RangeInclusive<Instant>) -> bool {
        self.0.evidence.lock().osds_answered(&period)
    }

    /// Sets the floating portals that do not answer this node, although their hosts do.
    pub fn set_silent_portals(&self, portals: Vec<IpAddr>) {
        self.0.evidence.lock().silent_portals = portals;
    }

    /// Whether another daemon reaches the hosts of `portal`, but not the portal.
    pub fn is_silent_to_a_peer(&self, portal: IpAddr) -> bool {
        let evidence = self.0.evidence.lock();
        let mut reports = evidence.received.values();
        reports.any(|(at, report)| at.elapsed() <= REPORT_AGE_MAX && report.silent_portals.contains(&portal))
    }
}

#[cfg(test)]
mod tests {
    use lus_map::Epoch;

    use super::*;

    #[test]
    fn peer_is_progressing_until_its_last_reply_is_as_old_as_a_watch_timeout() {
        let (begun, peer) = (Instant::now(), InstanceKey { id: "b".parse().unwrap(), up_from: Epoch(1) });
        let at = |second| begun + Duration::from_secs(second);
        let mut receiver = Evidence::default();
        receiver.receive(
            &peer,
            Evidence { progress: Some(at(0)), ..Evidence::default() }.report(at(3)),
            at(3),
        );
        assert_eq!([4, 5].map(|second| receiver.progressing(at(second)).len()), [1, 0]);
        let older_version = serde_json::from_str(r#"{"osds":null,"silent_portals":[]}"#).unwrap();
        receiver.receive(&peer, older_version, at(4));
        assert!(receiver.progressing(at(4)).is_empty());
    }

    #[test]
    fn peer_counts_only_if_the_osds_answered_it_throughout_the_period() {
        let (begun, peer) = (Instant::now(), InstanceKey { id: "b".parse().unwrap(), up_from: Epoch(1) });
        let at = |second| begun + Duration::from_secs(second);
        for (case, answered, counts) in [
            ("healthy", Some((0, 19)), true),
            ("in the same outage", Some((0, 11)), false),
            ("recovered first", Some((12, 19)), false),
            ("older version", None, false),
        ] {
            let sender =
                Evidence { osds: answered.map(|(from, to)| at(from)..=at(to)), ..Evidence::default() };
            let mut receiver = Evidence::default();
            receiver.receive(&peer, sender.report(at(20)), at(20));
            assert_eq!(receiver.osds_answered(&(at(10)..=at(13))), counts, "{case}");
            assert!(!receiver.osds_answered(&(at(19)..=at(22))), "{case}: the period has not ended");
        }
    }
}
