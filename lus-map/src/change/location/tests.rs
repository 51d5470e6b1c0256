use uuid::Uuid;

use super::*;
use crate::backup::{Backup, RestoreDestination};
use crate::change::lu::{self, AddLu, FoundImage};
use crate::change::{daemon, placement, upgrade};
use crate::health::{self, Observations};
use crate::map::wire::Entity;
use crate::testing::{START, addr, id, led_by, located, map_of, origin, registered, start, then, without};
use crate::{Backend, Epoch, LuId, Timestamp};

const EAST: &str = "datacenter=east";
const WEST: &str = "datacenter=west";
const DISKS: u128 = 24;

fn image(pool: &str, n: u128) -> ImageSpec {
    ImageSpec::new(pool, "", &format!("d{n}")).unwrap()
}

fn disk(n: u128) -> LuName {
    LuName::Rbd(image("rbd", n))
}

fn pool() -> LocationScope {
    LocationScope::Pool("rbd".to_owned())
}

fn with_disks(map: &LusMap) -> LusMap {
    (0..DISKS).fold(map.clone(), |map, n| {
        let backend = Backend::Rbd { image: image("rbd", n), image_id: n.to_string() };
        let request = AddLu { pool_id: Some(1), ..AddLu::new(LuId(Uuid::from_u128(n)), backend) };
        then(&map, 0, |map, origin| lu::add(map, origin, &request))
    })
}

/// Daemons a (the leader) and b are in the east, and c and d in the west.
fn sites() -> LusMap {
    let map = led_by(&map_of(&["a", "b", "c", "d"]), "a");
    let daemons = [("a", EAST), ("b", EAST), ("c", WEST), ("d", WEST)];
    daemons.iter().fold(map, |map, (name, at)| located(&map, name, &format!("root=default {at}")))
}

fn set(map: &LusMap, scope: &LocationScope, location: &str) -> LusMap {
    then(map, 0, |map, origin| prefer(map, origin, scope, location.parse().ok().as_ref()))
}

fn rebalanced(map: &LusMap) -> LusMap {
    (6..20).fold(map.clone(), |map, step| {
        let origin = origin(map.epoch().next(), Timestamp(START.0 + step * 11_000_000));
        match placement::rebalance(&map, &origin.with_leader_term(map.meta().leader_term)).unwrap() {
            Change::Make { increment, .. } => map.apply(&increment).unwrap(),
            Change::Already { .. } => map,
        }
    })
}

/// The owner of each disk, in order.
fn owners(map: &LusMap) -> String {
    map.placements().map(|at| at.owner.as_str()).collect()
}

fn distinct_owners(map: &LusMap) -> String {
    BTreeSet::from_iter(owners(map).chars()).into_iter().collect()
}

fn warning(map: &LusMap) -> String {
    let checks = health::assemble(map, &Observations::default(), START);
    checks
        .iter()
        .filter(|check| check.code == "LUS_LOCATION_EMPTY")
        .map(|check| check.lines().concat())
        .collect()
}

#[test]
fn without_preferences_the_plain_hash_chooses_every_owner() {
    let hashed = |map: &LusMap| -> String {
        let daemons = || map.daemons().filter(|it| it.is_eligible()).map(|it| (&it.id, it.weight));
        map.lus().map(|lu| crate::choose(&lu.id, daemons()).unwrap().as_str()).collect()
    };
    let map = with_disks(&sites());
    assert_eq!(rebalanced(&map).epoch(), map.epoch());
    let other_pool = set(&map, &LocationScope::Pool("other".to_owned()), WEST);
    let cleared = set(&rebalanced(&set(&map, &pool(), WEST)), &pool(), "");
    assert_eq!(cleared.meta(), map.meta());
    for map in [without(&map, "c"), rebalanced(&other_pool), rebalanced(&cleared), map] {
        assert_eq!(owners(&map), hashed(&map));
    }
}

#[test]
fn disks_fail_over_within_their_site_then_to_the_other_and_return() {
    let map = with_disks(&set(&sites(), &pool(), WEST));
    assert_eq!(distinct_owners(&map), "cd");
    let one_left = without(&map, "c");
    assert_eq!((distinct_owners(&one_left), warning(&one_left)), ("d".to_owned(), String::new()));
    let lost = without(&one_left, "d");
    assert_eq!(distinct_owners(&lost), "ab");
    assert!(warning(&lost).contains("lus.c, lus.d"), "{}", warning(&lost));
    let returned = registered(&registered(&lost, "c", addr("y")), "d", addr("z"));
    assert_eq!((owners(&rebalanced(&returned)), warning(&returned)), (owners(&map), String::new()));
}

#[test]
fn disks_leave_a_site_whose_daemons_are_out_or_cannot_serve_them() {
    let map = with_disks(&set(&sites(), &pool(), WEST));
    let map = then(&map, 0, |map, origin| daemon::drain(map, origin, &id("c")));
    let all: Vec<_> = map.lus().map(|lu| (lu.id, None)).collect();
    let map = then(&map, 0, |map, origin| placement::refuse(map, origin, &start(map, "d"), &all, "no caps"));
    assert_eq!(distinct_owners(&rebalanced(&map)), "ab");
}

#[test]
fn pin_manual_move_and_own_location_come_before_the_pools() {
    let map = then(&with_disks(&sites()), 0, |map, origin| lu::pin(map, origin, &disk(0), Some(&id("a"))));
    let map = then(&map, 0, |map, origin| lu::move_to(map, origin, &disk(1), &id("b")));
    let map = then(&map, 0, |map, origin| lu::move_to(map, origin, &disk(2), &id("c")));
    let preferring = set(&set(&map, &LocationScope::Lu(disk(2)), EAST), &pool(), WEST);
    assert_eq!(owners(&preferring), owners(&map), "only the rebalancer moves disks");
    let found = owners(&rebalanced(&preferring));
    assert!(matches!(&found[..3], "aba" | "abb") && !found[3..].contains(['a', 'b']), "{found}");
}

#[test]
fn location_that_no_daemon_has_is_reported_and_moves_nothing() {
    let map = set(&with_disks(&sites()), &LocationScope::Lu(disk(0)), "datacenter=West");
    assert_eq!(rebalanced(&map).epoch(), map.epoch());
    assert!(warning(&map).starts_with("datacenter=West is preferred by rbd/d0, but no daemon has it"));
}

#[test]
fn older_daemon_prevents_preferences_but_not_announcements() {
    let mut map = with_disks(&sites());
    let old = DaemonInstance { writer: 9, ..map.daemon(&id("b")).unwrap().clone() };
    map.set(&old.omap_key(), Some(&old.to_bytes())).unwrap();
    let upgrading = located(&then(&map, 0, upgrade::start), "a", "rack=1");
    assert!(upgrading.meta().required_features.is_empty());
    for scope in [pool(), LocationScope::Lu(disk(0))] {
        let attempt = |map| prefer(map, &origin(Epoch(1), START), &scope, Some(&WEST.parse().unwrap()));
        assert!(matches!(attempt(&map), Err(Refusal::FeatureNeedsUpgrade { .. })));
        assert_eq!(attempt(&upgrading), Err(Refusal::Upgrading));
    }
}

#[test]
fn preference_follows_a_renamed_pool() {
    let mut map = with_disks(&set(&sites(), &pool(), WEST));
    for n in 0..DISKS {
        let (lu, image_id) = (LuId(Uuid::from_u128(n)), n.to_string());
        let found = [FoundImage { lu, image_id, image: image("new", n), pool_id: 1 }];
        map = then(&map, 0, |map, origin| lu::record_names(map, origin, &found));
        assert!(map.lus().all(|lu| map.location_of(lu).is_some()));
    }
    assert_eq!(Vec::from_iter(map.meta().pool_locations.keys()), ["new"]);
}

#[test]
fn backup_brings_the_preferences_to_another_cluster() {
    let map = set(&set(&with_disks(&sites()), &pool(), WEST), &LocationScope::Lu(disk(0)), EAST);
    let backup = Backup::from_bytes(Backup::new(map.clone(), 0).to_text().as_bytes()).unwrap();
    let destination = RestoreDestination { fsid: Uuid::from_u128(2), map: Some(&sites()), epoch: Epoch(0) };
    let (restored, _) = backup.restored(&destination, &origin(Epoch(1), START)).unwrap();
    for placed in
        [then(&led_by(&restored, "a"), 0, placement::place_unplaced), registered(&restored, "c", addr("z"))]
    {
        assert_eq!(owners(&placed), owners(&rebalanced(&map)));
    }
}
