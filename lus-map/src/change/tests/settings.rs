//! The writer levels and features of zero detection, NVMe Copy, limits for reads and writes, and registration by name.

use uuid::Uuid;

use crate::backup::{Backup, RestoreDestination};
use crate::change::group::{self, LunsOnLeave, QuarantineContext};
use crate::change::lu::AddLu;
use crate::change::{Change, Draft, Refusal, host, lu, nvme, target, upgrade};
use crate::limits::READ_WRITE_LIMITS;
use crate::testing::{START, id, map_of, origin, then};
use crate::{
    Backend, DaemonInstance, Epoch, ImageSpec, Iqn, Key, LimitsUpdate, Logins, LuId, LuName, LusMap, Origin,
};

type Intent = fn(&LusMap, &Origin, bool) -> Result<Change, Refusal>;

const LU_ID: LuId = LuId(Uuid::from_u128(1));

fn nqn(name: &str) -> Iqn {
    format!("nqn.{name}").parse().unwrap()
}

fn disk() -> LuName {
    "rbd/a".parse().unwrap()
}

/// A map with a daemon, a disk, and a subsystem with a host.
fn plain() -> LusMap {
    let backend =
        Backend::Rbd { image: ImageSpec::new("rbd", "", "a").unwrap(), image_id: "12ab".to_owned() };
    let map = then(&map_of(&["a"]), 0, |map, origin| lu::add(map, origin, &AddLu::new(LU_ID, backend)));
    let map = then(&map, 0, |map, origin| target::create(map, origin, &nqn("s"), false));
    then(&map, 0, |map, origin| host::add(map, origin, &nqn("s"), &nqn("h")))
}

fn write_limit(is_on: bool) -> LimitsUpdate {
    LimitsUpdate { write_iops: Some(is_on.then_some(100)), ..LimitsUpdate::default() }
}

/// The request for each setting, and the key that stores it. The first two are limits.
fn settings() -> [(Intent, Key); 4] {
    let host = plain().host(&nqn("s"), &nqn("h")).unwrap().key();
    [
        (|map, origin, is_on| lu::limit(map, origin, &disk(), &write_limit(is_on)), Key::Lu(LU_ID)),
        (
            |map, origin, is_on| host::limit(map, origin, &nqn("s"), &nqn("h"), &write_limit(is_on)),
            Key::Host(host),
        ),
        (|map, origin, is_on| nvme::set_copy(map, origin, &nqn("s"), is_on), Key::Target(nqn("s"))),
        (|map, origin, is_on| lu::set_detect_zeroes(map, origin, &disk(), is_on), Key::Lu(LU_ID)),
    ]
}

fn set(map: &LusMap, intent: Intent, is_on: bool) -> LusMap {
    then(map, 0, |map, origin| intent(map, origin, is_on))
}

fn join_group(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    let quarantine = QuarantineContext { logins: &Logins::default(), deleted: false };
    group::add(map, origin, &nqn("s"), &"g".parse().unwrap(), &[nqn("h")], quarantine)
}

#[test]
fn entry_needs_level_12_only_while_it_has_the_setting_and_only_limits_require_a_feature() {
    for before in [plain(), then(&plain(), 0, join_group)] {
        for (at, (intent, key)) in settings().into_iter().enumerate() {
            let on = set(&before, intent, true);
            let is_required = on.meta().required_features.contains(READ_WRITE_LIMITS);
            assert_eq!((on.min_writer(&key), is_required), (12, at < 2), "{key}");
            let off = set(&on, intent, false);
            assert_eq!((off.raw(&key), off.meta()), (before.raw(&key), before.meta()));
        }
    }
}

#[test]
fn other_changes_of_an_entry_keep_its_level() {
    for (intent, key) in settings() {
        let map = then(&set(&plain(), intent, true), 0, join_group);
        let map = then(&map, 0, |map, origin| {
            group::remove(map, origin, (&nqn("s"), &"g".parse().unwrap()), LunsOnLeave::Unmap, true)
        });
        let map = then(&map, 0, |map, origin| lu::release(map, origin, &disk()));
        let map = then(&map, 0, |map, origin| lu::reacquire(map, origin, &disk(), None));
        assert_eq!(map.min_writer(&key), 12, "{key}");
    }
}

#[test]
fn feature_stays_until_the_last_read_or_write_limit_is_gone() {
    let [(of_disk, _), (of_host, _), ..] = settings();
    let map = set(&set(&set(&plain(), of_disk, true), of_host, true), of_disk, false);
    assert!(map.meta().required_features.contains(READ_WRITE_LIMITS));
    let map = then(&map, 0, |map, origin| host::remove(map, origin, &nqn("s"), &nqn("h"), false));
    assert_eq!(map.meta(), plain().meta());
}

#[test]
fn older_daemon_excludes_all_but_zero_detection_and_an_unfinished_upgrade_excludes_that_too() {
    let old = then(&plain(), 0, |map, origin| {
        let mut draft = Draft::new(map, origin);
        draft.put(&DaemonInstance { writer: 11, ..map.daemon(&id("a")).unwrap().clone() });
        draft.finish(String::new(), String::new())
    });
    let upgrading = then(&old, 0, upgrade::start);
    for (at, (intent, key)) in settings().into_iter().enumerate() {
        let request = |map: &LusMap| intent(map, &origin(map.epoch().next(), START), true);
        assert_eq!(matches!(request(&old), Err(Refusal::FeatureNeedsUpgrade { .. })), at < 3, "{key}");
        assert_eq!(request(&upgrading), Err(Refusal::Upgrading), "{key}");
    }
}

#[test]
fn settings_survive_a_backup_and_a_restore_on_any_cluster() {
    let map = settings().into_iter().fold(plain(), |map, (intent, _)| set(&map, intent, true));
    let backup = Backup::from_bytes(Backup::new(map.clone(), 0).to_text().as_bytes()).unwrap();
    for fsid in [map.fsid(), Uuid::from_u128(2)] {
        let destination = RestoreDestination { fsid, map: None, epoch: Epoch(0) };
        let (restored, _) = backup.restored(&destination, &origin(Epoch(99), START)).unwrap();
        assert!(restored.meta().required_features.contains(READ_WRITE_LIMITS));
        for (_, key) in settings() {
            assert_eq!(restored.raw(&key), map.raw(&key), "{key}");
        }
    }
}

fn iqn(name: &str) -> Iqn {
    format!("iqn.{name}").parse().unwrap()
}

/// [`plain`] with an iSCSI host, and with a daemon of the level `writer`.
fn with_iscsi_host(writer: u32) -> LusMap {
    let map = then(&plain(), 0, |map, origin| target::create(map, origin, &iqn("t"), false));
    let map = then(&map, 0, |map, origin| host::add(map, origin, &iqn("t"), &iqn("h")));
    with_daemon_level(&map, writer)
}

fn with_daemon_level(map: &LusMap, writer: u32) -> LusMap {
    then(map, 0, |map, origin| {
        let mut draft = Draft::new(map, origin);
        draft.put(&DaemonInstance { writer, ..map.daemon(&id("a")).unwrap().clone() });
        draft.finish(String::new(), String::new())
    })
}

fn by_name(map: &LusMap, origin: &Origin, is_on: bool) -> Result<Change, Refusal> {
    host::register_by_name(map, origin, &iqn("t"), &iqn("h"), is_on)
}

#[test]
fn registration_by_name_needs_level_13_and_its_feature_only_while_it_is_on() {
    let before = with_daemon_level(&with_iscsi_host(12), 13);
    let key = Key::Host(before.host(&iqn("t"), &iqn("h")).unwrap().key());
    let on = set(&before, by_name, true);
    let limit: Intent =
        |map, origin, is_on| host::limit(map, origin, &iqn("t"), &iqn("h"), &write_limit(is_on));
    for map in [&on, &set(&set(&on, limit, true), limit, false)] {
        assert_eq!(map.min_writer(&key), 13);
        assert!(map.meta().required_features.contains("register-by-name"));
    }
    let off = set(&on, by_name, false);
    assert_eq!((off.raw(&key), off.meta()), (before.raw(&key), before.meta()));
    assert!(off.raw_entries().all(|(key, _)| off.min_writer(&key) <= 12));
}

#[test]
fn registration_by_name_waits_for_the_end_of_an_upgrade_even_after_a_restore() {
    let old = with_iscsi_host(12);
    let request = |map: &LusMap| by_name(map, &origin(map.epoch().next(), START), true);
    assert!(matches!(request(&old), Err(Refusal::FeatureNeedsUpgrade { .. })));
    let upgrading = with_daemon_level(&then(&old, 0, upgrade::start), 13);
    let restore = |saved: &LusMap, over: &LusMap| {
        let destination = RestoreDestination { fsid: over.fsid(), map: Some(over), epoch: over.epoch() };
        Backup::new(saved.clone(), 0).restored(&destination, &origin(Epoch(99), START)).map(|(map, _)| map)
    };
    assert_eq!(request(&upgrading), Err(Refusal::Upgrading));
    assert_eq!(request(&restore(&old, &upgrading).unwrap()), Err(Refusal::Upgrading));
    let on = set(&with_daemon_level(&old, 13), by_name, true);
    assert!(restore(&on, &upgrading).is_err());
    assert!(restore(&on, &on).unwrap().host(&iqn("t"), &iqn("h")).unwrap().register_by_name);
}
