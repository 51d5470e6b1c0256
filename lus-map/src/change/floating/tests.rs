use super::placement::{place, rebalance};
use super::*;
use crate::change::location::{LocationScope, prefer};
use crate::change::{daemon, flags, upgrade};
use crate::health::{self, Observations};
use crate::logins::{Login, Logins};
use crate::ok_to_stop::{Obstacle, UnresponsiveDaemons, hosts_losing_all_paths, obstacles};
use crate::sessions::{LiveHost, completeness_entry};
use crate::testing::{START, addr, id, led_by, located, map_of, origin, registered, start, then, without};
use crate::{Flag, Timestamp};

const TARGET: &str = "iqn.2026-12.x:t";

fn ip(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

fn request(last: u8, prefer: Option<&str>) -> AddPortal {
    let address = format!("{}/24", ip(last)).parse().unwrap();
    AddPortal { address, port: NonZeroU16::new(3260).unwrap(), prefer: prefer.map(id) }
}

fn in_subnet(map: &LusMap, name: &str) -> LusMap {
    let (me, subnets) = (start(map, name), ["192.0.2.0/24".parse().unwrap()]);
    then(map, 0, |map, origin| report_subnets(map, origin, &me, &subnets, &[]))
}

/// A map with one placed floating portal (192.0.2.1 and up) for each entry of `preferences`, which names the portal's
/// preferred daemon, if any. Daemons a (the leader), b and c are in the portals' subnet, and d is not.
fn cluster(preferences: &[Option<&str>]) -> LusMap {
    let mut map = led_by(&map_of(&["a", "b", "c", "d"]), "a");
    for (last, prefer) in (1..).zip(preferences) {
        map = then(&map, 0, |map, origin| add(map, origin, &request(last, *prefer)));
    }
    then(&["a", "b", "c"].iter().fold(map, |map, name| in_subnet(&map, name)), 1, place)
}

fn holders(map: &LusMap) -> String {
    let holder = |portal| map.portal_holder(portal).map_or("-", |daemon| daemon.id.as_str());
    map.floating_portals().map(holder).collect()
}

fn is_idle(map: &LusMap, seconds: u64, step: fn(&LusMap, &Origin) -> Result<Change, Refusal>) -> bool {
    let origin = origin(map.epoch().next(), Timestamp(START.0 + seconds * 1_000_000));
    matches!(step(map, &origin.with_leader_term(map.meta().leader_term)), Ok(Change::Already { .. }))
}

#[test]
fn portals_are_spread_over_the_daemons_in_their_subnet() {
    assert_eq!(holders(&cluster(&[None; 6])), "abcabc");
    assert_eq!(holders(&cluster(&[Some("c"), None, Some("d")])), "cab");
    assert!(is_idle(&cluster(&[None; 4]), 600, place) && is_idle(&cluster(&[None; 4]), 600, rebalance));
}

#[test]
fn new_portal_waits_up_to_a_second_for_all_daemons_to_report_subnets_before_it_is_placed() {
    let map =
        then(&led_by(&map_of(&["a", "b"]), "a"), 0, |map, origin| add(map, origin, &request(1, Some("b"))));
    let map = in_subnet(&map, "a");
    assert!(is_idle(&map, 0, place) && !is_idle(&map, 1, place));
    assert_eq!(holders(&then(&in_subnet(&map, "b"), 0, place)), "b");
}

#[test]
fn portal_gets_a_new_placement_epoch_but_keeps_its_portal_group_tag_after_its_holder_restarts() {
    let before = cluster(&[Some("b")]);
    let restarted = in_subnet(&registered(&before, "b", addr("z")), "b");
    let after = then(&restarted, 2, place);
    let (old, new) = (before.floating_portal(ip(1)).unwrap(), after.floating_portal(ip(1)).unwrap());
    assert_eq!((holders(&after), new.since), ("b".to_owned(), after.epoch()));
    assert_eq!(old.portal_group_tag, new.portal_group_tag);
    let late = report_activation(&after, &origin(after.epoch().next(), START), (ip(1), old.since), true);
    assert!(
        matches!(late, Ok(Change::Already { .. })),
        "the old holder cannot mark the new placement as active"
    );
}

#[test]
fn portal_moves_off_a_failed_stopping_or_drained_holder_and_then_stays_on_its_new_holder() {
    let map = cluster(&[None; 3]);
    let b = start(&map, "b");
    let failed = then(&without(&map, "b"), 2, place);
    let stopping = then(&map, 2, |map, origin| daemon::leave(map, origin, (&b.id, b.up_from)));
    let drained = then(&map, 2, |map, origin| daemon::drain(map, origin, &b.id));
    for moved in [failed, stopping, drained] {
        assert_eq!(holders(&moved), "aac");
        assert!(is_idle(&moved, 3, place) && is_idle(&moved, 600, rebalance));
    }
}

#[test]
fn portal_fails_back_only_a_minute_after_both_its_last_move_and_its_preferred_daemons_start() {
    let map = then(&without(&cluster(&[Some("b")]), "b"), 30, place);
    let map = in_subnet(&registered(&map, "b", addr("z")), "b");
    assert!(is_idle(&map, 59, rebalance), "b has just started");
    assert!(is_idle(&map, 89, rebalance), "the portal has just moved");
    assert_eq!(holders(&then(&map, 90, rebalance)), "b");
    assert!(is_idle(&then(&map, 0, |map, origin| flags::set(map, origin, Flag::NoMove)), 90, rebalance));
    assert!(is_idle(&then(&map, 0, |map, origin| move_to(map, origin, ip(1), &id("c"))), 600, rebalance));
}

#[test]
fn portals_stay_at_their_location_despite_the_load_and_leave_it_only_if_they_must() {
    let mut map = located(&located(&cluster(&[None, None, Some("c")]), "b", "dc=west"), "d", "dc=west");
    let west = "dc=west".parse().unwrap();
    for scope in [1, 2, 3].map(|last| LocationScope::Portal(ip(last))) {
        map = then(&map, 0, |map, origin| prefer(map, origin, &scope, Some(&west)));
    }
    let map = then(&map, 100, rebalance);
    assert_eq!(holders(&map), "bbc");
    assert!(is_idle(&map, 600, rebalance));
    assert_eq!(holders(&then(&without(&map, "c"), 101, place)), "bbb");
    assert_eq!(holders(&then(&without(&map, "b"), 101, place)), "aac", "d is not in the subnet");
}

fn unplugged(map: &LusMap, name: &str) -> LusMap {
    then(map, 2, |map, origin| report_subnets(map, origin, &start(map, name), &[], &[]))
}

#[test]
fn daemon_whose_nic_just_came_up_gets_a_portal_only_if_no_other_daemon_can_hold_the_portal() {
    let map = then(&unplugged(&cluster(&[Some("a")]), "a"), 2, place);
    let (a, b, subnets) = (start(&map, "a"), start(&map, "b"), ["192.0.2.0/24".parse().unwrap()]);
    let map = then(&map, 600, |map, origin| report_subnets(map, origin, &a, &subnets, &subnets));
    assert!(holders(&map) == "b" && is_idle(&map, 600, rebalance));
    assert_eq!(holders(&then(&in_subnet(&map, "a"), 600, rebalance)), "a");
    assert_eq!(holders(&then(&without(&map, "b"), 600, place)), "c");

    let map = unplugged(&map, "c");
    let drained = then(&map, 600, |map, origin| daemon::drain(map, origin, &b.id));
    assert!(holders(&drained) == "b" && is_idle(&drained, 600, place));
    assert_eq!(holders(&then(&in_subnet(&drained, "a"), 600, place)), "a");
    assert_eq!(holders(&then(&without(&map, "b"), 600, place)), "a");
    assert_eq!(holders(&then(&unplugged(&map, "b"), 600, place)), "a");
    assert_eq!(holders(&then(&map, 600, |map, origin| daemon::leave(map, origin, (&b.id, b.up_from)))), "a");
}

#[test]
fn health_warns_if_no_second_daemon_is_up_in_a_floating_portals_subnet() {
    let warns = |map: &LusMap, seconds: u64| {
        let checks = health::health(map, [], Timestamp(START.0 + seconds * 1_000_000));
        checks.iter().any(|check| check.code == "LUS_PORTAL_NO_STANDBY")
    };
    let map = unplugged(&cluster(&[None]), "c");
    let since = map.floating_portal(ip(1)).unwrap().since;
    let map = then(&map, 2, |map, origin| report_activation(map, origin, (ip(1), since), true));
    assert!(!warns(&map, 60) && warns(&unplugged(&map, "b"), 60) && warns(&without(&map, "b"), 60));
    assert!(!warns(&unplugged(&map, "b"), 5), "the daemons may not have reported yet");
    let out = then(&map, 2, |map, origin| daemon::set_out(map, origin, &id("b")));
    assert!(!warns(&out, 60), "a daemon that is out still takes an unserved portal");
    let alone = ["b", "c", "d"].iter().fold(map, |map, name| without(&map, name));
    assert!(warns(&alone, 60));
}

#[test]
fn portal_holder_is_not_ok_to_stop_if_the_only_standbys_interface_just_came_up() {
    let map = crate::testing::with_units(&cluster(&[Some("a")]), 1);
    let (b, subnets) = (start(&map, "b"), ["192.0.2.0/24".parse().unwrap()]);
    let map = then(&map, 2, |map, origin| report_subnets(map, origin, &b, &subnets, &subnets));
    let waits = |map: &LusMap, names: &[&str]| {
        let ids: Vec<_> = names.iter().map(|name| id(name)).collect();
        obstacles(map, &ids, &UnresponsiveDaemons::default(), START)
            .contains(&Obstacle::LinkSettling(id("b")))
    };
    assert!(waits(&map, &["a", "c"]));
    assert!(!waits(&map, &["a"]) && !waits(&map, &["c"]) && !waits(&in_subnet(&map, "b"), &["a", "c"]));
}

#[test]
fn rebalancing_moves_one_portal_at_a_time_until_they_are_evenly_spread() {
    let mut map = cluster(&[None; 6]);
    for name in ["b", "c"] {
        map = then(&map, 2, |map, origin| daemon::drain(map, origin, &id(name)));
    }
    for name in ["b", "c"] {
        map = then(&map, 2, |map, origin| daemon::set_in(map, origin, &id(name)));
    }
    for step in 0..4 {
        map = then(&map, 100 + step * 5, rebalance);
        assert!(is_idle(&map, 104 + step * 5, rebalance), "one step at a time");
    }
    assert_eq!(["a", "b", "c"].map(|name| holders(&map).matches(name).count()), [2, 2, 2]);
    assert!(is_idle(&map, 600, rebalance));
}

#[test]
fn with_nofailover_a_portal_stays_on_its_holder_while_the_holder_is_down_and_after_it_restarts() {
    let map = without(&cluster(&[Some("b")]), "b");
    let map = then(&map, 2, |map, origin| flags::set(map, origin, Flag::NoFailover));
    assert!(is_idle(&map, 3, place));
    assert_eq!(holders(&then(&in_subnet(&registered(&map, "b", addr("z")), "b"), 3, place)), "b");
}

#[test]
fn portal_that_no_daemon_could_activate_is_retried_after_30_s_on_the_daemon_that_failed_first() {
    let mut map = cluster(&[None]);
    for expected in ["a", "b", "c"] {
        assert_eq!(holders(&map), expected);
        let since = map.floating_portal(ip(1)).unwrap().since;
        map = then(&map, 2, |map, origin| report_activation(map, origin, (ip(1), since), false));
        if expected != "c" {
            map = then(&map, 2, place);
        }
    }
    assert!(is_idle(&map, 31, place));
    assert_eq!(holders(&then(&map, 32, place)), "a", "the oldest failure is tried again");
    let checks = health::health(&map, [], Timestamp(START.0 + 20_000_000));
    assert_eq!(checks[0].lines(), ["portal 192.0.2.1:3260 is placed on lus.c, which has not activated it"]);
    assert_eq!((&*checks[1].code, checks[1].detail.len()), ("LUS_PORTAL_DAEMON", 2));
    let a = start(&map, "a");
    let recovered = in_subnet(&then(&map, 4, |map, origin| report_subnets(map, origin, &a, &[], &[])), "a");
    assert_eq!(holders(&then(&recovered, 5, place)), "a", "an interface that comes back gets another try");
}

#[test]
fn invalid_portal_addresses_and_conflicting_portal_changes_are_refused() {
    for text in [
        "192.0.2.1",
        "192.0.2.1/32",
        "192.0.2.0/24",
        "192.0.2.255/24",
        "127.0.0.2/8",
        "fe80::1/64",
        "ff02::1/64",
    ] {
        assert!(text.parse::<PortalAddress>().is_err(), "{text}");
    }
    let map = cluster(&[None]);
    let at = origin(map.epoch().next(), START);
    let other_port = AddPortal { port: NonZeroU16::MIN, ..request(1, None) };
    assert!(matches!(add(&map, &at, &other_port), Err(Refusal::PortalDiffers { .. })));
    let of_daemon = AddPortal { address: "10.0.0.97/24".parse().unwrap(), ..request(1, None) };
    assert!(matches!(add(&map, &at, &of_daemon), Err(Refusal::AddressOfDaemon { .. })));
    assert!(matches!(move_to(&map, &at, ip(1), &id("d")), Err(Refusal::NotInSubnet { .. })));
    assert_eq!(rm(&map, &at, ip(2)), Err(Refusal::NoSuchPortal(ip(2))));
}

#[test]
fn adding_a_portal_requires_a_finished_upgrade() {
    let map = map_of(&["a"]);
    let old = then(&map, 0, |map, origin| {
        let mut draft = Draft::new(map, origin);
        draft.put(&DaemonInstance { writer: 6, ..map.daemon(&id("a")).unwrap().clone() });
        draft.finish(String::new(), String::new())
    });
    let try_add = |map: &LusMap| add(map, &origin(map.epoch().next(), START), &request(1, None));
    assert_eq!(try_add(&old), Err(Refusal::PortalNeedsUpgrade(vec![id("a")])));
    assert_eq!(try_add(&registered(&then(&old, 0, upgrade::start), "a", addr("z"))), Err(Refusal::Upgrading));
    let with = cluster(&[None]);
    assert!(with.meta().required_features.contains(FLOATING_PORTALS));
    assert!(then(&with, 2, |map, origin| rm(map, origin, ip(1))).meta().required_features.is_empty());
}

#[test]
fn stale_login_stops_counting_as_a_hosts_path_once_the_daemon_reports_its_open_sessions() {
    let target: crate::Iqn = TARGET.parse().unwrap();
    let map = then(&cluster(&[Some("b")]), 2, |map, origin| {
        crate::change::target::create(map, origin, &target, true)
    });
    let map = crate::testing::with_units(&map, 1);
    let mut logins = Logins::default();
    for (host, name, floating) in
        [("one", "b", false), ("two", "b", false), ("two", "c", false), ("floats", "b", true)]
    {
        let live = LiveHost {
            sources: Default::default(),
            target: target.clone(),
            initiator: host.to_owned(),
            daemon: start(&map, name),
            has_own_portal: !floating,
            floating: floating.then_some(ip(1)).into_iter().collect(),
            when: START,
        };
        logins.live.load_entry(&live.omap_key(), &live.encode());
    }
    // The host `one` once logged in to c as well, and lost that session without a logout.
    let (initiator, daemon) = ("one".to_owned(), id("c"));
    logins.insert(Login { target: target.clone(), initiator, daemon, since: Epoch(1), when: START });
    let losing = |logins: &Logins, names: &[&str]| {
        let ids: Vec<_> = names.iter().copied().map(id).collect();
        hosts_losing_all_paths(&map, logins, &ids, &UnresponsiveDaemons::default())
    };
    assert!(losing(&logins, &["b"]).is_empty(), "c has not reported its sessions, so its old login counts");
    let (key, value) = completeness_entry(&start(&map, "c"));
    logins.live.load_entry(&key, &value);
    assert_eq!(losing(&logins, &["b"]), ["one"]);
    assert_eq!(losing(&logins, &["b", "c"]), ["one", "two"]);
    assert_eq!(losing(&logins, &["a", "b", "c"]), ["floats", "one", "two"]);
    let checks = health::assemble(
        &map,
        &Observations { logins, ..Default::default() },
        Timestamp(START.0 + 61_000_000),
    );
    let paths = checks.iter().find(|check| check.code == "LUS_HOST_PATHS").unwrap();
    assert_eq!(paths.lines(), [format!("one has logged in to target {TARGET} at lus.b only")]);
}
