//! What each daemon can reach apart from the other daemons, as told in its heartbeats. A daemon that gets no response
//! needs this to tell an outage from being cut off itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map::liveness::limits::REPORT_AGE_MAX;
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
}

/// This daemon's observations, and the latest report of each other daemon with its time of arrival.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    osds: Option<RangeInclusive<Instant>>,
    silent_portals: Vec<IpAddr>,
    received: BTreeMap<InstanceKey, (Instant, Report)>,
}

impl Evidence {
    pub(crate) fn report(&self, now: Instant) -> Report {
        Report {
            osds: self.osds.as_ref().map(|period| (now - *period.start(), now - *period.end())),
            silent_portals: self.silent_portals.clone(),
        }
    }

    pub(crate) fn receive(&mut self, from: &InstanceKey, report: Report, now: Instant) {
        self.received.retain(|_, (at, _)| now - *at <= REPORT_AGE_MAX);
        self.received.insert(from.clone(), (now, report));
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
