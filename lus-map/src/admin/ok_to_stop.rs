//! The rules behind `lus daemon ok-to-stop`: whether daemons can be stopped without hosts losing access to their disks.
//!
//! A daemon hands its LUs over before a clean shutdown, so the checks are that other daemons can take them and that
//! hosts still have a path.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::liveness::heartbeats::NotifyProbe;
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::placement::EligibleDaemons;
use crate::model::{Backend, DaemonInstance, Lu, Placement};
use crate::value::id::{DaemonId, LuName};
use crate::value::time::Timestamp;

/// Uptime after which hosts are assumed to have reconnected to a daemon. Hosts normally log in again within seconds.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// Maximum number of LUs listed in one message.
const NAMED_MAX: usize = 5;

/// Daemons that are up in the map but do not respond: they died while the `nofailover` flag kept them from being marked
/// down, or have not been marked down yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnresponsiveDaemons {
    /// The unresponsive daemons that could be identified.
    pub named: BTreeSet<DaemonId>,
    /// Number of unresponsive daemons that could not be identified.
    pub unnamed: usize,
}

impl UnresponsiveDaemons {
    /// Derives the unresponsive daemons from the replies to a RADOS notify. Daemons of older LUS versions reply without
    /// their name; if any did, the unresponsive daemons can be counted but not identified.
    pub fn new(map: &LusMap, probe: &NotifyProbe) -> Self {
        let up = map.daemons().filter(|daemon| daemon.state.is_up());
        let absent = up.filter(|daemon| !probe.present.contains(&daemon.key()));
        match probe.unidentified {
            0 => Self { named: absent.map(|daemon| daemon.id.clone()).collect(), unnamed: 0 },
            strangers => Self { named: BTreeSet::new(), unnamed: absent.count().saturating_sub(strangers) },
        }
    }
}

/// A reason why daemons cannot be stopped safely.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// None of the daemons that would keep running is eligible to own LUs.
    #[error("no other daemon is up and in")]
    NoOtherDaemon,
    /// None of the daemons that would keep running can serve these LUs: each lacks cephx caps or is too old.
    #[error("no other daemon can serve {}", few(.0))]
    NotServed(Vec<LuName>),
    /// This daemon could not serve these LUs before it restarted, and has not tried since.
    #[error(
        "lus.{daemon} could not serve {} before it restarted; to test whether it can now: {}",
        few(.lus), move_first(.lus, .daemon)
    )]
    Untried {
        /// The daemon that would take over the LUs.
        daemon: DaemonId,
        /// The affected LUs.
        lus: Vec<LuName>,
    },
    /// The daemons that would keep running were asked to open these LUs, and none could.
    #[error("no other daemon could open {}: {why}", few(.lus))]
    Unopenable {
        /// The affected LUs.
        lus: Vec<LuName>,
        /// The error for the first LU.
        why: String,
    },
    /// These LUs exist only in the memory of a daemon that would be stopped.
    #[error("the data of {} would be lost", few(.0))]
    Volatile(Vec<LuName>),
    /// A daemon that would be stopped is too old to know suspensions, and serves this suspended LU.
    #[error(
        "{} is suspended, so only daemons before 0.8 serve it; to let the others serve it: {}", .0, resume(.0)
    )]
    Suspended(LuName),
    /// These LUs already have no owner that is up.
    #[error("no owner is up for {}", few(.0))]
    Waiting(Vec<LuName>),
    /// This daemon would keep running, but started so recently that hosts may not have a path to it yet.
    #[error("lus.{0} has been up for less than 30 s, and hosts may not have reconnected to it; wait")]
    RecentlyStarted(DaemonId),
    /// A floating portal would move to this daemon, whose switch port may not forward yet.
    #[error("a floating portal would move to lus.{0}, whose link has been up for less than 60 s; wait")]
    LinkSettling(DaemonId),
    /// This daemon is up in the map but does not respond, and may be dead.
    #[error("lus.{0} does not answer")]
    Unresponsive(DaemonId),
    /// This many daemons do not respond. They cannot be identified because some daemons run an older version.
    #[error("{0} of the daemons that are up did not answer")]
    SomeUnresponsive(usize),
    /// This daemon would keep running, but has no links to other daemons, so it cannot forward commands for their LUs.
    #[error("lus.{0} has no peer links, so its hosts cannot reach the disks of other daemons")]
    Unlinked(DaemonId),
    /// Only the daemons that would be stopped accept NVMe connections.
    #[error("no other daemon has an open NVMe port; see: lus health detail")]
    NoNvmePortal,
}

/// Formats a truncated list of names: `a, b and 3 more`.
fn few(names: &[LuName]) -> String {
    let listed: Vec<String> = names.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match names.len().saturating_sub(NAMED_MAX) {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

fn move_first(names: &[LuName], daemon: &DaemonId) -> String {
    names.first().map(|name| crate::command!("lus lu move {} {}", name, daemon)).unwrap_or_default()
}

fn resume(name: &LuName) -> String {
    crate::command!("lus lu resume {}", name)
}

/// Whether `daemon` remains available to hosts while the daemons `ids` are stopped.
fn stays(daemon: &DaemonInstance, ids: &[DaemonId], silent: &UnresponsiveDaemons) -> bool {
    let goes = daemon.leaving || ids.contains(&daemon.id) || silent.named.contains(&daemon.id);
    daemon.state.is_up() && !goes
}

/// Returns the reasons why the daemons `ids` cannot be stopped together. Empty means that it is safe. IDs of daemons
/// that are not up are ignored.
pub fn obstacles(
    map: &LusMap,
    ids: &[DaemonId],
    silent: &UnresponsiveDaemons,
    now: Timestamp,
) -> Vec<Obstacle> {
    let ends = |id: &DaemonId| ids.contains(id);
    let left: Vec<&DaemonInstance> = map.daemons().filter(|daemon| stays(daemon, ids, silent)).collect();
    let stopped = || map.daemons().filter(|daemon| daemon.state.is_up() && ends(&daemon.id));
    if stopped().next().is_none() || map.lus().all(|lu| lu.released) {
        return Vec::new();
    }
    let takers = EligibleDaemons::excluding(map, |id| ends(id) || silent.named.contains(id));
    if takers.is_empty() {
        let others = silent.named.iter().filter(|id| !ends(id));
        return [Obstacle::NoOtherDaemon]
            .into_iter()
            .chain(others.cloned().map(Obstacle::Unresponsive))
            .collect();
    }
    let past = RefusalHistory::of(map);
    let mut found = Vec::new();
    let (mut not_served, mut volatile, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
    let (mut untried, mut mute) = (BTreeMap::<&DaemonId, Vec<LuName>>::new(), BTreeSet::new());
    for lu in map.lus().filter(|lu| !lu.released && !map.is_suspension_enforced(&lu.id)) {
        let placement = map.placement(&lu.id);
        let owner = placement.and_then(|placement| map.daemon(&placement.owner));
        match (placement, owner.filter(|owner| owner.state.is_up())) {
            // The owner has reported that it cannot serve this LU, so stopping the owner loses nothing.
            (Some(placement), Some(owner)) if ends(&owner.id) && placement.refused.contains(&owner.key()) => {
            }
            (Some(_), Some(owner)) if ends(&owner.id) && map.is_suspended(&lu.id) => {
                found.push(Obstacle::Suspended(lu.name()));
            }
            (Some(placement), Some(owner)) if ends(&owner.id) => match takers.preferred_capable(placement) {
                None => not_served.push(lu.name()),
                Some(_) if is_volatile(lu) => volatile.push(lu.name()),
                Some(other) => {
                    let able = |daemon: &DaemonInstance| !past.refused(lu, placement, daemon);
                    if takers.choose(placement, able).is_none() {
                        untried.entry(other).or_default().push(lu.name());
                    }
                }
            },
            (Some(_), Some(owner)) if silent.named.contains(&owner.id) => {
                mute.insert(owner.id.clone());
            }
            (Some(_), Some(_)) => {}
            _ => waiting.push(lu.name()),
        }
    }
    let of = |names: Vec<LuName>, obstacle: fn(Vec<LuName>) -> Obstacle| {
        Some(names).filter(|names| !names.is_empty()).map(obstacle)
    };
    found.extend(of(not_served, Obstacle::NotServed));
    found.extend(untried.into_iter().map(|(id, lus)| Obstacle::Untried { daemon: id.clone(), lus }));
    found.extend(of(volatile, Obstacle::Volatile));
    found.extend(of(waiting, Obstacle::Waiting));
    found.extend(mute.into_iter().map(Obstacle::Unresponsive));
    found.extend(Some(silent.unnamed).filter(|some| *some > 0).map(Obstacle::SomeUnresponsive));
    let is_settled = |daemon: &&&DaemonInstance| daemon.registered.distance(now) >= RECONNECT_GRACE;
    if left.iter().find(is_settled).is_none() {
        found.extend(left.first().map(|daemon| Obstacle::RecentlyStarted(daemon.id.clone())));
    }
    found.extend(settling_successor(map, ids, &left).map(Obstacle::LinkSettling));
    if map.subsystems().any(|subsystem| map.luns(&subsystem.iqn).next().is_some())
        && stopped().any(|daemon| !daemon.nvme_portals.is_empty())
        && left.iter().all(|daemon| daemon.nvme_portals.is_empty())
    {
        found.push(Obstacle::NoNvmePortal);
    }
    // A single remaining daemon owns all LUs and needs no peer links. If several remain, a daemon without peer links
    // cannot forward commands to the others.
    if left.len() > 1 && stopped().any(|daemon| daemon.peer.is_some()) {
        let unlinked = left.iter().filter(|daemon| daemon.peer.is_none());
        found.extend(unlinked.map(|daemon| Obstacle::Unlinked(daemon.id.clone())));
    }
    found
}

/// Returns a daemon of `left` that would get a floating portal from the daemons `ids` although its link is settling.
fn settling_successor(map: &LusMap, ids: &[DaemonId], left: &[&DaemonInstance]) -> Option<DaemonId> {
    map.floating_portals().find_map(|portal| {
        map.portal_holder(portal).filter(|holder| ids.contains(&holder.id))?;
        let successors = left.iter().filter(|daemon| portal.can_move_to(daemon));
        let best = successors.min_by_key(|daemon| portal.is_settling_on(daemon))?;
        portal.is_settling_on(best).then(|| best.id.clone())
    })
}

/// The pool and namespace of an LU's image, or `None` for a `ram:` or `null:` LU.
type Pool<'a> = Option<(&'a str, &'a str)>;

fn pool(lu: &Lu) -> Pool<'_> {
    match &lu.backend {
        Backend::Rbd { image, .. } => Some((image.pool(), image.namespace())),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }
}

/// The (daemon, pool) pairs for which the daemon's past failures to serve an LU are ignored. The daemon has since
/// restarted and owns an LU in that pool that it could not serve before, so the cause is assumed to be fixed.
struct RefusalHistory<'a>(BTreeSet<(&'a DaemonId, Pool<'a>)>);

impl<'a> RefusalHistory<'a> {
    fn of(map: &'a LusMap) -> Self {
        let back = map.placements().filter_map(|placement| {
            let owner = map.daemon(&placement.owner)?;
            let is_back = refused_before(placement, owner) && !placement.refused.contains(&owner.key());
            is_back.then_some((&owner.id, pool(map.lu(&placement.lu)?)))
        });
        Self(back.collect())
    }

    /// Whether `daemon` should be assumed unable to serve `lu`: either it has reported so since its last restart, or it
    /// reported so before the restart and the LU has not changed owner since the restart.
    fn refused(&self, lu: &Lu, placement: &Placement, daemon: &DaemonInstance) -> bool {
        placement.refused.contains(&daemon.key())
            || refused_before(placement, daemon)
                && placement.since < daemon.up_from
                && !self.0.contains(&(&daemon.id, pool(lu)))
    }
}

/// Whether `daemon` reported, before its last restart, that it could not serve this LU.
fn refused_before(placement: &Placement, daemon: &DaemonInstance) -> bool {
    placement.refused.iter().any(|start| start.id == daemon.id && start.up_from < daemon.up_from)
}

fn is_volatile(lu: &Lu) -> bool {
    matches!(lu.backend, Backend::Ram { .. })
}

/// The hosts that would have no path left if the daemons `ids` were stopped. Their I/O would stall until one of those
/// daemons returns.
pub fn hosts_losing_all_paths(
    map: &LusMap,
    logins: &Logins,
    ids: &[DaemonId],
    silent: &UnresponsiveDaemons,
) -> Vec<String> {
    let mut waiting = BTreeSet::new();
    for target in map.targets() {
        for (host, paths) in logins.paths(map, &target.iqn) {
            let is_affected = paths.all_daemons(map).into_iter().any(|id| ids.contains(id));
            if is_affected && !paths.survives(map, |daemon| stays(daemon, ids, silent)) {
                waiting.insert(host.to_owned());
            }
        }
    }
    waiting.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::change::lu::AddLu;
    use crate::change::{daemon, lu, placement, target};
    use crate::logins::Login;
    use crate::testing::{START, addr, id, led_by, map_of, start, then, with_units, without};
    use crate::value::id::{Epoch, LuId};

    fn later() -> Timestamp {
        Timestamp(START.0 + 3_600_000_000)
    }

    fn stop_obstacles(map: &LusMap, ids: &[&str]) -> Vec<String> {
        let ids: Vec<DaemonId> = ids.iter().map(|name| id(name)).collect();
        let found = obstacles(map, &ids, &UnresponsiveDaemons::default(), later());
        found.iter().map(ToString::to_string).collect()
    }

    /// Returns `map` with daemon `name` registered `seconds` after `START`.
    fn register(map: &LusMap, name: &str, seconds: u64, peer: Option<&str>) -> LusMap {
        let request = daemon::Register {
            id: id(name),
            portals: vec![],
            hostname: "host".to_owned(),
            version: "1".to_owned(),
            control_addr: addr(name),
            data_addrs: vec![],
            peer: peer.map(|peer| peer.parse().unwrap()),
        };
        then(map, seconds, |map, origin| daemon::register(map, origin, &request))
    }

    #[test]
    fn stopping_an_owner_requires_another_daemon_that_is_up_and_in() {
        let map = led_by(&with_units(&map_of(&["a", "b"]), 4), "a");
        assert!(stop_obstacles(&map, &["a"]).is_empty() && stop_obstacles(&map, &["b"]).is_empty());
        assert_eq!(stop_obstacles(&map, &["a", "b"]), ["no other daemon is up and in"]);
        let out = then(&map, 0, |map, origin| daemon::set_out(map, origin, &id("b")));
        assert_eq!(stop_obstacles(&out, &["a"]), ["no other daemon is up and in"]);
        assert!(stop_obstacles(&map_of(&["a"]), &["a"]).is_empty(), "there is nothing to serve");
        let down = without(&map, "b");
        assert_eq!(stop_obstacles(&down, &["a"]), ["no other daemon is up and in"]);
        assert!(stop_obstacles(&down, &["b"]).is_empty(), "b is already stopped");
    }

    #[test]
    fn daemon_is_not_ok_to_stop_if_no_other_daemon_can_serve_its_lu() {
        let map = led_by(&with_units(&map_of(&["a", "b"]), 1), "a");
        let unit = LuId(Uuid::from_u128(1));
        let owner = map.placement(&unit).unwrap().owner.clone();
        let other = if owner == id("a") { "b" } else { "a" };
        let key = start(&map, owner.as_str());
        let map =
            then(&map, 0, |map, origin| placement::refuse(map, origin, &key, &[(unit, None)], "no rights"));
        assert_eq!(stop_obstacles(&map, &[other]), ["no other daemon can serve null:u0"]);
        assert!(stop_obstacles(&map, &[owner.as_str()]).is_empty());
        // If the current owner cannot serve the LU either, stopping that owner is harmless.
        let key = start(&map, other);
        let map =
            then(&map, 0, |map, origin| placement::refuse(map, origin, &key, &[(unit, None)], "no rights"));
        assert_eq!(map.placement(&unit).unwrap().owner, id(other));
        assert!(stop_obstacles(&map, &[other]).is_empty());
    }

    #[test]
    fn restarted_daemon_is_no_standby_for_lus_it_failed_to_serve_until_one_is_moved_back_to_it() {
        let map = led_by(&with_units(&map_of(&["a", "b"]), 8), "a");
        let lus_of = |map: &LusMap, name: &str| -> Vec<LuId> {
            map.placements().filter(|at| at.owner == id(name)).map(|at| at.lu).collect()
        };
        let refused: Vec<_> = lus_of(&map, "b").into_iter().map(|lu| (lu, None)).collect();
        assert!(refused.len() > 1, "{refused:?}");
        let key = start(&map, "b");
        let map = then(&map, 0, |map, origin| placement::refuse(map, origin, &key, &refused, "no rights"));
        let again = crate::testing::registered(&map, "b", "10.0.0.99:0/1".parse().unwrap());
        let reasons = stop_obstacles(&again, &["a"]);
        let name = map.lu(&refused[0].0).unwrap().name();
        assert!(reasons[0].starts_with(&format!("lus.b could not serve {name}")), "{reasons:?}");
        assert!(reasons[0].ends_with(&format!("lus lu move {name} b")) && reasons.len() == 1, "{reasons:?}");
        // Move one of the LUs that daemon b could not serve back to b. Daemon b then counts as able to serve all of
        // them, so daemon a is ok to stop.
        let moved = then(&again, 0, |map, origin| lu::move_to(map, origin, &name, &id("b")));
        assert_eq!(stop_obstacles(&moved, &["a"]), [""; 0]);
        let back = then(&moved, 0, |map, origin| lu::move_to(map, origin, &name, &id("a")));
        let reasons = stop_obstacles(&back, &["a"]);
        assert!(!reasons[0].contains(&name.to_string()), "b has owned this LU: {reasons:?}");
    }

    #[test]
    fn daemon_is_not_ok_to_stop_if_it_owns_a_ram_disk_or_an_lu_has_no_live_owner() {
        let backend = Backend::Ram { name: "scratch".parse().unwrap(), size_bytes: 4096 };
        let request = AddLu::new(LuId(Uuid::from_u128(1)), backend);
        let map = then(&map_of(&["a", "b"]), 0, |map, origin| lu::add(map, origin, &request));
        let owner = map.placement(&request.id).unwrap().owner.clone();
        assert_eq!(stop_obstacles(&map, &[owner.as_str()]), ["the data of ram:scratch would be lost"]);
        let key = start(&map, owner.as_str());
        let map =
            then(&map, 0, |map, origin| daemon::mark_down(map, origin, (&key.id, key.up_from), "a test"));
        let third = crate::testing::registered(&map, "c", "10.0.0.99:0/1".parse().unwrap());
        assert_eq!(stop_obstacles(&third, &["c"]), ["no owner is up for ram:scratch"]);
    }

    #[test]
    fn daemon_is_not_ok_to_stop_if_the_only_remaining_daemon_has_just_started() {
        let map = with_units(&map_of(&["a", "b"]), 1);
        let at = |after: Duration| Timestamp(START.0 + u64::try_from(after.as_micros()).unwrap());
        let found = |after| obstacles(&map, &[id("a")], &UnresponsiveDaemons::default(), at(after));
        assert_eq!(found(Duration::from_secs(29)), [Obstacle::RecentlyStarted(id("b"))]);
        assert_eq!(found(RECONNECT_GRACE), []);
        // Daemon b started only 10 s ago, so hosts may not have reconnected to it. Daemon a is ok to stop while c is
        // running, but not once c begins to shut down and only b would remain.
        let map = register(&map_of(&["a", "c"]), "b", 3590, None);
        let map = with_units(&map, 1);
        assert_eq!(stop_obstacles(&map, &["a"]), [""; 0]);
        let c = start(&map, "c");
        let map = then(&map, 0, |map, origin| daemon::leave(map, origin, (&c.id, c.up_from)));
        assert_eq!(stop_obstacles(&map, &["a"]), [Obstacle::RecentlyStarted(id("b")).to_string()]);
    }

    #[test]
    fn unresponsive_daemon_blocks_stopping_another() {
        let map = with_units(&map_of(&["a", "b"]), 4);
        let silent = |map: &LusMap, present: &[&str], unidentified| {
            let present = present.iter().map(|name| start(map, name)).collect();
            UnresponsiveDaemons::new(map, &NotifyProbe { present, unidentified })
        };
        let found = |present: &[&str], unidentified| {
            obstacles(&map, &[id("a")], &silent(&map, present, unidentified), later())
        };
        assert_eq!(found(&["a", "b"], 0), []);
        assert_eq!(found(&["a"], 0), [Obstacle::NoOtherDaemon, Obstacle::Unresponsive(id("b"))]);
        assert_eq!(found(&["b"], 0), [], "the daemon being stopped need not respond");
        // Daemons of older versions reply to the RADOS notify probe anonymously. No daemon counts as unresponsive if
        // there is one anonymous reply for each daemon that did not reply by name.
        assert_eq!([found(&["a"], 1), found(&[], 2)], [[], []]);
        assert_eq!(found(&[], 1), [Obstacle::SomeUnresponsive(1)]);
        // Stopping a is refused even though b could take over, because the LUs of the unresponsive c are unavailable.
        let three = with_units(&map_of(&["a", "b", "c"]), 30);
        let silent = silent(&three, &["a", "b"], 0);
        assert_eq!(obstacles(&three, &[id("a")], &silent, later()), [Obstacle::Unresponsive(id("c"))]);
    }

    #[test]
    fn last_daemon_with_a_peer_address_is_not_ok_to_stop_if_several_without_one_would_remain() {
        let old = with_units(&map_of(&["b", "c"]), 1);
        let map = register(&old, "a", 0, Some("192.0.2.1:6800"));
        let unlinked = [Obstacle::Unlinked(id("b")), Obstacle::Unlinked(id("c"))];
        assert_eq!(stop_obstacles(&map, &["a"]), unlinked.map(|obstacle| obstacle.to_string()));
        assert_eq!(stop_obstacles(&map, &["a", "b"]), [""; 0], "the last daemon owns all LUs");
        // A daemon whose version predates peer links has no peer address. Such a daemon is ok to stop, so that it can
        // be upgraded.
        let old = with_units(&map_of(&["a", "b", "c"]), 1);
        for map in [&old, &map] {
            assert_eq!([stop_obstacles(map, &["b"]), stop_obstacles(map, &["c"])], [[""; 0]; 2]);
        }
        assert_eq!(stop_obstacles(&old, &["a"]), [""; 0]);
    }

    #[test]
    fn stop_check_lists_the_hosts_that_have_no_login_at_another_responsive_daemon() {
        let iqn: crate::value::id::Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let map = then(&map_of(&["a", "b"]), 0, |map, origin| target::create(map, origin, &iqn, true));
        let mut logins = Logins::default();
        for (initiator, daemon) in [("one", "a"), ("two", "a"), ("two", "b"), ("", "a")] {
            let (target, initiator, daemon) = (iqn.clone(), initiator.to_owned(), id(daemon));
            logins.insert(Login { target, initiator, daemon, since: Epoch(1), when: START });
        }
        let waiting =
            |name, silent: &UnresponsiveDaemons| hosts_losing_all_paths(&map, &logins, &[id(name)], silent);
        assert_eq!(waiting("a", &UnresponsiveDaemons::default()), ["one"]);
        assert_eq!(waiting("b", &UnresponsiveDaemons::default()), [""; 0]);
        let dead = |name| UnresponsiveDaemons { named: [id(name)].into(), unnamed: 0 };
        assert_eq!(waiting("a", &dead("b")), ["one", "two"]);
        assert_eq!(waiting("b", &dead("a")), ["two"], "host `one` has already lost its path");
    }
}
