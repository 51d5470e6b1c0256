//! Detects hosts that share an IQN. Each login by one host reinstates the other's session, so neither makes progress.
//!
//! A single host that reconnects from another of its addresses causes one or two reinstatements. Two hosts cause them
//! repeatedly, in turn.
//!
//! Hosts behind one address (NAT, a hypervisor's user-mode network) cannot be distinguished by address. A reinstatement
//! then counts only if the old connection was still in use, because a host that reconnects has closed its old
//! connection or stopped sending on it.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Number of session reinstatements within [`WINDOW`] from which two hosts are assumed to share an IQN.
const REINSTATEMENTS_MIN: usize = 4;
/// How long a session reinstatement counts as evidence that two hosts share an IQN.
const WINDOW: Duration = Duration::from_secs(300);
/// A duplicate IQN is no longer reported after this long without a session reinstatement. Competing initiators would
/// retry their logins within seconds.
const QUIET: Duration = Duration::from_secs(60);
/// Maximum number of IQNs whose session reinstatements are counted. Further IQNs are ignored.
const NAMES_MAX: usize = 1024;

/// Detects IQNs used by more than one host, by counting session reinstatements.
#[derive(Debug, Default)]
pub(crate) struct DuplicateNameDetector(HashMap<String, Reinstatements>);

#[derive(Debug)]
struct Reinstatements {
    last: [IpAddr; 2],
    at: VecDeque<Instant>,
}

impl DuplicateNameDetector {
    /// Records that a login by `initiator` from address `newer` reinstated its session from address `older`.
    pub(crate) fn record(&mut self, initiator: &str, older: IpAddr, newer: IpAddr, now: Instant) {
        self.expire(now);
        if self.0.len() >= NAMES_MAX && !self.0.contains_key(initiator) {
            return;
        }
        let history = self
            .0
            .entry(initiator.to_owned())
            .or_insert(Reinstatements { last: [older, newer], at: VecDeque::new() });
        history.last = [older, newer];
        history.at.push_back(now);
        if history.at.len() > REINSTATEMENTS_MIN {
            history.at.pop_front();
        }
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, history| {
            while history.at.front().is_some_and(|at| now.saturating_duration_since(*at) > WINDOW) {
                history.at.pop_front();
            }
            !history.at.is_empty()
        });
    }

    /// Returns the IQNs that appear to be shared, each with the last two addresses that used it.
    pub(crate) fn duplicates(&mut self, now: Instant) -> Vec<(String, [IpAddr; 2])> {
        self.expire(now);
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) <= QUIET;
        let found = self.0.iter().filter(|(_, history)| {
            history.at.len() >= REINSTATEMENTS_MIN && history.at.back().is_some_and(is_recent)
        });
        found.map(|(initiator, history)| (initiator.clone(), history.last)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initiator_name_is_reported_as_duplicate_while_two_ips_keep_replacing_each_others_session() {
        let (a, b): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut detector = DuplicateNameDetector::default();
        detector.record("iqn.a:moved", a, b, at(0));
        assert!(detector.duplicates(at(9)).is_empty(), "one host that changed its address");
        for (n, [older, newer]) in [[a, b], [b, a], [a, b], [b, a]].into_iter().enumerate() {
            assert!(detector.duplicates(at(10)).is_empty());
            detector.record("iqn.a:twins", older, newer, at(10 + n as u64));
        }
        assert_eq!(detector.duplicates(at(20)), [("iqn.a:twins".to_owned(), [b, a])]);
        assert!(detector.duplicates(at(74)).is_empty(), "the hosts have stopped");
        detector.record("iqn.a:twins", a, b, at(312));
        assert!(detector.duplicates(at(312)).is_empty(), "one of the last four reinstatements is too old");
        assert!(detector.duplicates(at(999)).is_empty() && detector.0.is_empty());
    }
}
