//! Tests of the health checks that need only the map and the LU records.

use uuid::Uuid;

use super::*;
use crate::change::{daemon, flags, lu};
use crate::record::Holder;
use crate::testing::{START, id, led_by, map_of, registered, start, then, with_units, without};
use crate::value::id::{ClientAddr, Epoch};

/// One hour after `START`, when all grace periods have expired.
fn later() -> Timestamp {
    Timestamp(START.0 + 3_600_000_000)
}

fn codes(checks: &[HealthCheck]) -> Vec<&str> {
    checks.iter().map(|check| &*check.code).collect()
}

fn map_checks(map: &LusMap) -> Vec<HealthCheck> {
    health(map, [], later())
}

#[test]
fn healthy_map_raises_no_health_checks() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    assert_eq!(map_checks(&map), []);
    assert_eq!(status(&[]), "HEALTH_OK");
    assert_eq!(map_checks(&crate::testing::first()), [], "a new map is healthy");
}

#[test]
fn down_daemons_are_a_warning_and_an_error_if_none_is_up() {
    let map = without(&led_by(&map_of(&["a", "b", "c"]), "a"), "b");
    let checks = map_checks(&map);
    assert_eq!(codes(&checks), ["LUS_DAEMON_DOWN"]);
    assert_eq!(
        checks[0].to_string(),
        "[WRN] LUS_DAEMON_DOWN: 1 daemon is down\n    lus.b is down since epoch 6; start it, or remove it permanently: lus daemon rm b"
    );
    let map = then(&map, 0, |map, origin| daemon::retire(map, origin, (&id("c"), start(map, "c").up_from)));
    let checks = map_checks(&map);
    assert_eq!(checks[0].summary, "2 daemons are down");
    assert_eq!(
        checks[0].lines()[1],
        "lus.c shut down cleanly in epoch 7; start it, or remove it permanently: lus daemon rm c"
    );
    let map = then(&map, 0, |map, origin| daemon::retire(map, origin, (&id("a"), start(map, "a").up_from)));
    let checks = map_checks(&map);
    assert_eq!((codes(&checks), checks[0].severity), (vec!["LUS_DAEMON_DOWN"], Severity::Err));
    assert_eq!(status(&checks), "HEALTH_ERR");
}

#[test]
fn missing_leader_raises_a_warning() {
    let map = map_of(&["a", "b"]);
    assert_eq!(codes(&map_checks(&map)), ["LUS_NO_LEADER"]);
    let again = registered(&led_by(&map, "a"), "a", "10.0.0.97:0/2".parse().unwrap());
    let checks = map_checks(&again);
    assert_eq!(checks[0].lines(), ["the last leader, lus.a up_from 2, is not up"]);
    assert_eq!(status(&checks), "HEALTH_WARN");
}

#[test]
fn nofailover_nomove_and_noout_raise_one_health_check_that_explains_each() {
    let map = led_by(&map_of(&["a"]), "a");
    let map = Flag::ALL.into_iter().fold(map, |map, flag| then(&map, 0, |m, o| flags::set(m, o, flag)));
    let checks = map_checks(&map);
    assert_eq!(codes(&checks), ["LUS_FLAG_SET"]);
    assert_eq!(checks[0].summary, "nofailover,nomove,noout flag(s) set");
    assert!(checks[0].lines()[2].starts_with("noout: logical units move back"), "{:?}", checks[0].detail);
}

#[test]
fn flapping_warning_clears_after_ten_minutes() {
    // Daemon b restarts three times without a clean shutdown, which counts as flapping.
    let mut map = led_by(&map_of(&["a", "b"]), "a");
    for nonce in 2..5 {
        map = registered(&map, "b", format!("10.0.0.98:0/{nonce}").parse().unwrap());
    }
    let at = |seconds: u64| Timestamp(START.0 + seconds * 1_000_000);
    assert_eq!(codes(&health(&map, [], at(599))), ["LUS_DAEMON_FLAPPING"]);
    assert_eq!(codes(&health(&map, [], at(600))), [""; 0]);
    let checks = health(&map, [], at(1));
    assert_eq!(
        checks[0].to_string(),
        "[WRN] LUS_DAEMON_FLAPPING: 1 daemon is flapping\n    \
         lus.b went down repeatedly, last at 2026-11-21T03:00:00.000000+0000: held back for 10 minutes"
    );
    let map = then(&map, 0, |map, origin| flags::set(map, origin, Flag::NoOut));
    let checks = health(&map, [], at(1));
    assert!(checks[0].lines()[0].ends_with(": not held back, as noout is set"), "{:?}", checks[0].detail);
}

#[test]
fn lu_without_a_live_owner_is_an_error() {
    let map = with_units(&crate::testing::first(), 2);
    let checks = map_checks(&map);
    assert_eq!(codes(&checks), ["LUS_LU_NO_OWNER"]);
    assert_eq!(
        checks[0].to_string(),
        "[ERR] LUS_LU_NO_OWNER: 2 logical units have no owner that is up\n    \
         null:u0 has no owner\n    null:u1 has no owner"
    );
    let map = registered(&map, "a", "10.0.0.97:0/1".parse().unwrap());
    let map = then(&map, 0, |map, origin| daemon::retire(map, origin, (&id("a"), start(map, "a").up_from)));
    assert_eq!(map_checks(&map)[1].lines()[0], "null:u0 is placed on lus.a, which is not up");
}

#[test]
fn lu_not_served_by_its_owner_is_an_error_after_the_grace_period() {
    let map = with_units(&led_by(&map_of(&["a"]), "a"), 1);
    let lu = LuId(Uuid::from_u128(1));
    let client: ClientAddr = "10.0.1.1:0/1".parse().unwrap();
    let holder =
        |name: &str, up_from| Holder { daemon: id(name), up_from: Epoch(up_from), addr: client.clone() };
    let new = LuRecord::new(lu);
    let serving = new.claim(&holder("a", 2)).unwrap();
    let checks_for = |record: Option<&LuRecord>, now| health(&map, [(lu, record.cloned())], now);
    assert_eq!(checks_for(Some(&serving), later()), []);
    assert_eq!(checks_for(Some(&serving.begin_move(&id("b")).unwrap()), later()), []);
    let other = new.claim(&holder("b", 2)).unwrap();
    let older = new.claim(&holder("a", 1)).unwrap();
    let lost = serving.lose(&holder("a", 2)).unwrap();
    let released = serving.release(&holder("a", 2)).unwrap();
    let moving = other.begin_move(&id("a")).unwrap();
    for (record, why) in [
        (None, "no daemon has ever held it"),
        (Some(&new), "no daemon has ever held it"),
        (Some(&other), "lus.b up_from 2 (10.0.1.1:0/1) holds it"),
        (Some(&moving), "lus.b up_from 2 (10.0.1.1:0/1) holds it and is handing it over to lus.a"),
        (Some(&older), "lus.a up_from 1 (10.0.1.1:0/1) holds it"),
        (Some(&lost), "lus.a up_from 2 (10.0.1.1:0/1) lost it"),
        (Some(&released), "no daemon has held it since it was released"),
    ] {
        let checks = checks_for(record, later());
        assert_eq!(
            checks[0].to_string(),
            format!(
                "[ERR] LUS_LU_NOT_SERVED: 1 logical unit is not served by its owner\n    \
                 null:u0 is placed on lus.a, but {why}"
            )
        );
        assert_eq!(checks.len(), 1);
        // `LUS_LU_NOT_SERVED` is raised only once the LU has been placed for 35 s.
        assert_eq!(checks_for(record, Timestamp(START.0 + 34_000_000)), []);
        assert_eq!(codes(&checks_for(record, Timestamp(START.0 + 35_000_000))), ["LUS_LU_NOT_SERVED"]);
    }
    // The record of a removed LU is ignored.
    assert_eq!(health(&map, [(LuId(Uuid::from_u128(9)), Some(other))], later()), []);
}

#[test]
fn lu_released_by_the_admin_raises_the_lu_released_check_instead_of_lu_not_served() {
    let image = crate::ImageSpec::new("rbd", "", "web1").unwrap();
    let (lu_id, name) = (LuId(Uuid::from_u128(1)), crate::LuName::Rbd(image.clone()));
    let request = lu::AddLu::new(lu_id, crate::Backend::Rbd { image, image_id: "ac1".to_owned() });
    let map = led_by(&map_of(&["a", "b"]), "a");
    let map = then(&map, 0, |map, origin| lu::add(map, origin, &request));
    let map = then(&map, 0, |map, origin| lu::release(map, origin, &name));
    let checks = health(&map, [(lu_id, None)], later());
    assert_eq!(codes(&checks), ["LUS_LU_RELEASED"]);
    assert!(checks[0].lines()[0].ends_with(&format!("lus lu reacquire {name}")), "{checks:?}");

    let rollback = crate::change::operation::Begin {
        lu: lu_id,
        operation: Operation::Rollback,
        command: "lus lu snap rollback rbd/web1 monday".to_owned(),
        by: "10.0.0.9:0/9".parse().unwrap(),
        observed: crate::operation::Observed::default(),
        replaces: Vec::new(),
    };
    let map = then(&map, 0, |map, origin| crate::change::operation::begin(map, origin, &rollback));
    let checks = map_checks(&map);
    assert!(
        checks[0].lines()[0].ends_with(&format!("if no command is running: {}", rollback.command)),
        "{checks:?}"
    );
}
