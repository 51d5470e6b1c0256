use uuid::Uuid;

use super::*;
use crate::backup::{Backup, RestoreDestination, RestoreError};
use crate::change::lu::AddLu;
use crate::change::{lu, schedule};
use crate::operation::{Observed, Operation, check};
use crate::testing::{START, map_of, origin, then, with_units};

fn db() -> GroupName {
    "db".parse().unwrap()
}

fn disk(n: u128) -> LuName {
    format!("rbd/d{n}").parse().unwrap()
}

fn disk_id(n: u128) -> LuId {
    LuId(Uuid::from_u128(100 + n))
}

/// A map with the LU `null:u0` and the images `rbd/d0` to `rbd/d2`. The first two images form the disk group `db`.
fn grouped() -> LusMap {
    let map = (0..3).fold(with_units(&map_of(&["a"]), 1), |map, n| {
        let LuName::Rbd(image) = disk(n) else { unreachable!() };
        let request = AddLu::new(disk_id(n), Backend::Rbd { image, image_id: format!("id{n}") });
        then(&map, 0, |map, origin| lu::add(map, origin, &request))
    });
    then(&map, 0, |map, origin| add(map, origin, &db(), &[disk(1), disk(0), disk(1)]))
}

fn rolling_back(map: &LusMap) -> LusMap {
    then(map, 0, |map, origin| begin_rollback(map, origin, &db(), "s", &[disk_id(0), disk_id(1)]))
}

fn refusal(map: &LusMap, change: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>) -> String {
    change(map, &origin(map.epoch().next(), START)).unwrap_err().to_string()
}

fn released(map: &LusMap) -> Vec<bool> {
    (0..3).map(|n| map.lu(&disk_id(n)).unwrap().released).collect()
}

#[test]
fn disk_group_refuses_a_disk_that_has_no_image_or_is_in_another_group() {
    let (map, other) = (grouped(), "other".parse().unwrap());
    assert_eq!(map.disk_group(&db()).unwrap().members, [disk_id(0), disk_id(1)]);
    assert!(
        refusal(&map, |map, origin| add(map, origin, &other, &[disk(0)]))
            .contains("lus lu group rm db rbd/d0")
    );
    let null = ["null:u0".parse().unwrap()];
    assert!(refusal(&map, |map, origin| add(map, origin, &db(), &null)).contains("has no image"));
}

#[test]
fn disk_cannot_be_removed_until_it_leaves_its_disk_group() {
    let map = grouped();
    for change in [lu::remove, lu::retire, lu::trash] {
        assert!(refusal(&map, |map, origin| change(map, origin, &disk(0), true)).contains("disk group db"));
    }
    let map = then(&map, 0, |map, origin| leave(map, origin, &db(), &[disk(0)]));
    assert!(then(&map, 0, |map, origin| lu::remove(map, origin, &disk(0), true)).lu(&disk_id(0)).is_none());
}

#[test]
fn removing_a_disk_or_group_drops_its_schedules_and_unneeded_map_features() {
    let scopes = [SnapshotScope::Group(db()), SnapshotScope::Lu(disk_id(2))];
    let map = scopes.iter().fold(grouped(), |map, scope| {
        then(&map, 0, |map, origin| schedule::add(map, origin, scope, "1h".parse().unwrap(), 24))
    });
    let map = then(&map, 9, |map, origin| schedule::add(map, origin, &scopes[0], "60m".parse().unwrap(), 3));
    let kept: Vec<_> = map.schedules().map(|schedule| (schedule.keep, schedule.created)).collect();
    assert_eq!(kept, [(3, START), (24, START)], "a new retention keeps the schedule's identity");
    assert_eq!(map.meta().required_features.len(), 2);
    let map = then(&map, 0, |map, origin| remove(map, origin, &db(), false));
    let map = then(&map, 0, |map, origin| lu::remove(map, origin, &disk(2), false));
    assert_eq!((map.schedules().count(), map.meta().required_features.len()), (0, 0));
}

#[test]
fn disks_of_a_group_are_not_served_or_changed_until_its_rollback_is_finished() {
    let map = rolling_back(&grouped());
    assert_eq!(released(&map), [true, true, false]);
    let again = "lus lu group snap rollback db s --yes-i-really-mean-it";
    assert!(refusal(&map, |map, origin| lu::reacquire(map, origin, &disk(0), None)).contains(again));
    assert!(refusal(&map, |map, origin| leave(map, origin, &db(), &[disk(0)])).contains(again));
    assert!(refusal(&map, |map, origin| add(map, origin, &db(), &[disk(2)])).contains(again));
    assert!(refusal(&map, |map, origin| remove(map, origin, &db(), false)).contains(again));
    assert!(refusal(&map, |map, origin| finish_rollback(map, origin, &db(), "other")).contains(again));
    for operation in Operation::ALL {
        let checked = check(&map, map.lu(&disk_id(0)).unwrap(), *operation, &Observed::default());
        assert_eq!(checked.is_ok(), *operation == Operation::GroupRollback, "{operation}");
    }
    assert_eq!(released(&then(&map, 0, |map, origin| finish_rollback(map, origin, &db(), "s"))), [false; 3]);
    assert_eq!(released(&then(&map, 0, |map, origin| remove(map, origin, &db(), true))), [true, true, false]);
}

#[test]
fn map_restore_neither_cancels_a_running_group_rollback_nor_revives_a_finished_one() {
    let (before, during) = (grouped(), rolling_back(&grouped()));
    let restore = |backup: &LusMap, current: Option<&LusMap>| {
        let destination = RestoreDestination { fsid: backup.fsid(), map: current, epoch: backup.epoch() };
        let backup = Backup::new(backup.clone(), 0);
        backup.restored(&destination, &origin(during.epoch().next(), START)).map(|(map, _)| map)
    };
    assert!(matches!(
        restore(&before, Some(&during)),
        Err(RestoreError::Refused(Refusal::GroupRollback { .. }))
    ));
    let restored = restore(&during, Some(&before)).unwrap();
    assert_eq!(
        (restored.disk_group(&db()).unwrap().rollback.as_deref(), released(&restored)),
        (None, vec![false; 3])
    );
    let restored = restore(&during, None).unwrap();
    assert_eq!(restored.disk_group(&db()).unwrap().rollback.as_deref(), Some("s"));
}
