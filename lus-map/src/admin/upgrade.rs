//! The rules behind `lus upgrade status`: determines the next step of a rolling upgrade.

use crate::change::upgrade::{newest, outdated};
use crate::map::LusMap;
use crate::model::DaemonInstance;
use crate::ok_to_stop::{Obstacle, UnresponsiveDaemons, obstacles};
use crate::value::id::DaemonId;
use crate::value::time::Timestamp;
pub use crate::value::version::is_older;

/// The first version that keeps the reservations and the ended mappings in the images too.
pub const NOTES_SINCE: &str = "1.0.0-rc.2";

/// The next step of a rolling upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing to do: all daemons that are up run the newest version.
    Nothing,
    /// All daemons that are up run the newest version, but the map is limited to the old version's formats until
    /// `lus upgrade finish` is run.
    Finish,
    /// This daemon can be restarted now.
    Restart(DaemonId),
    /// This daemon is the next to restart, but restarting it now would disrupt hosts for the given reasons.
    Wait(DaemonId, Vec<Obstacle>),
}

/// The status of a rolling upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upgrade {
    /// The newest LUS version among the running daemons and the calling `lus` command.
    pub newest: String,
    /// The next step to take.
    pub next: Next,
}

impl Upgrade {
    /// Computes the upgrade status from `map`. `own` is the caller's version.
    pub fn new(map: &LusMap, own: &str, silent: &UnresponsiveDaemons, now: Timestamp) -> Self {
        let newest = newest(map, own).to_owned();
        let leads = |daemon: &DaemonInstance| map.leader().is_some_and(|leader| leader.daemon == daemon.id);
        let mut old: Vec<&DaemonInstance> =
            outdated(map, own).filter(|daemon| daemon.state.is_up()).collect();
        // Restart the leader last, so that leadership does not pass from one restarting daemon to the next.
        old.sort_by_key(|daemon| leads(daemon));
        let found = |daemon: &&DaemonInstance| obstacles(map, std::slice::from_ref(&daemon.id), silent, now);
        let next = match (old.iter().find(|daemon| found(daemon).is_empty()), old.first()) {
            (Some(daemon), _) => Next::Restart(daemon.id.clone()),
            (None, Some(daemon)) => Next::Wait(daemon.id.clone(), found(daemon)),
            (None, None) if map.upgrade_writer_limit().is_some() => Next::Finish,
            (None, None) => Next::Nothing,
        };
        Self { newest, next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::daemon::{Register, register};
    use crate::testing::{START, addr, first, id, led_by, then, with_units, without};

    fn later() -> Timestamp {
        Timestamp(START.0 + 3_600_000_000)
    }

    fn map_of(versions: &[(&str, &str)]) -> LusMap {
        let map = versions.iter().fold(first(), |map, (name, version)| {
            let request = Register {
                id: id(name),
                portals: vec![],
                hostname: "host".to_owned(),
                version: (*version).to_owned(),
                control_addr: addr(name),
                data_addrs: vec![],
                peer: "192.0.2.1:6800".parse().ok(),
            };
            then(&map, 0, |map, origin| register(map, origin, &request))
        });
        with_units(&map, 1)
    }

    fn next(map: &LusMap, own: &str) -> Next {
        Upgrade::new(map, own, &UnresponsiveDaemons::default(), later()).next
    }

    #[test]
    fn versions_are_compared_numerically() {
        assert!(is_older("0.9.2", "0.10.0") && is_older("0.1.0", "0.1.1") && is_older("0.1", "0.1.1"));
        assert!(!is_older("0.1.0", "0.1.0+git1") && !is_older("1.0", "0.9"));
    }

    #[test]
    fn release_candidates_sort_between_the_previous_release_and_their_own() {
        let versions =
            ["", "0.10.0", "1.0.0-rc.1", "1.0.0-rc.2+git1-a", "1.0.0-rc.10", "1.0.0", "1.0.1-rc.1"];
        for (i, one) in versions.iter().enumerate() {
            for (j, other) in versions.iter().enumerate() {
                assert_eq!(is_older(one, other), i < j, "{one} and {other}");
            }
        }
    }

    #[test]
    fn upgrade_restarts_the_daemons_of_a_release_candidate() {
        let map = led_by(&map_of(&[("a", "1.0.0-rc.1"), ("b", "1.0.0-rc.1")]), "a");
        assert_eq!(next(&map, "1.0.0-rc.1"), Next::Nothing);
        for own in ["1.0.0-rc.2", "1.0.0"] {
            assert_eq!(next(&map, own), Next::Restart(id("b")), "{own}");
        }
    }

    #[test]
    fn upgrade_restarts_one_daemon_at_a_time_and_the_leader_last() {
        let map = led_by(&map_of(&[("a", "0.1.0"), ("b", "0.1.0"), ("c", "0.1.0")]), "a");
        assert_eq!(next(&map, "0.1.0"), Next::Nothing);
        assert_eq!(next(&then(&map, 0, crate::change::upgrade::start), "0.1.0"), Next::Finish);
        assert_eq!(next(&map, "0.2.0"), Next::Restart(id("b")));
        let map = led_by(&map_of(&[("a", "0.1.0"), ("b", "0.2.0"), ("c", "0.2.0")]), "a");
        assert_eq!(next(&map, "0.1.0"), Next::Restart(id("a")), "a daemon is newer than the command");
        assert_eq!(Upgrade::new(&map, "0.1.0", &UnresponsiveDaemons::default(), later()).newest, "0.2.0");
        assert_eq!(next(&without(&map, "b"), "0.1.0"), Next::Restart(id("a")), "down daemons are ignored");
    }

    #[test]
    fn upgrade_waits_while_the_next_daemon_is_not_ok_to_stop() {
        let map = led_by(&map_of(&[("a", "0.1.0"), ("b", "0.1.0")]), "a");
        assert_eq!(next(&without(&map, "b"), "0.2.0"), Next::Wait(id("a"), vec![Obstacle::NoOtherDaemon]));
        let found = |silent: &UnresponsiveDaemons, now| Upgrade::new(&map, "0.2.0", silent, now).next;
        assert_eq!(
            found(&UnresponsiveDaemons::default(), START),
            Next::Wait(id("b"), vec![Obstacle::RecentlyStarted(id("a"))])
        );
        let dead = UnresponsiveDaemons { named: [id("b")].into(), unnamed: 0 };
        assert_eq!(found(&dead, later()), Next::Restart(id("b")), "an unresponsive daemon can be restarted");
    }
}
