use uuid::Uuid;

use super::*;
use crate::backup::{Backup, RestoreDestination, RestoreError};
use crate::change::lu::{self, AddLu};
use crate::change::operation::{Begin, begin, end, suspect};
use crate::change::{Refusal, upgrade};
use crate::map::wire::Entity;
use crate::model::{Abort, BASE_WRITER, Migration};
use crate::testing::{START, map_of, origin, then};

const GOLD: u128 = 1;
const TEMPLATE: u128 = 2;
const VM: u128 = 3;
const OTHER: u128 = 4;

fn id(number: u128) -> LuId {
    LuId(Uuid::from_u128(number))
}

fn client(number: u32) -> ClientAddr {
    format!("192.0.2.9:0/{number}").parse().unwrap()
}

/// Four disks. `VM` is a clone of `TEMPLATE`, which is a clone of `GOLD`.
fn disks() -> LusMap {
    (GOLD..=OTHER).fold(map_of(&["a"]), |map, number| {
        let image = crate::ImageSpec::new("rbd", "", &format!("d{number}")).unwrap();
        let begin_request = AddLu::new(id(number), Backend::Rbd { image, image_id: format!("i{number}") });
        then(&map, 0, |map, origin| lu::add(map, origin, &begin_request))
    })
}

fn begin_request(disk: u128, operation: Operation, by: u32) -> Begin {
    let ancestors = (GOLD..disk).filter(|_| disk != OTHER).map(id).collect();
    let observed = Observed { ancestors, ..Observed::default() };
    Begin {
        lu: id(disk),
        operation,
        command: "lus lu x".to_owned(),
        by: client(by),
        observed,
        replaces: Vec::new(),
    }
}

fn started(map: &LusMap, disk: u128, operation: Operation) -> LusMap {
    then(map, 0, |map, origin| begin(map, origin, &begin_request(disk, operation, 1)))
}

fn refusal(map: &LusMap, begin_request: &Begin) -> Option<Refusal> {
    begin(map, &origin(map.epoch().next(), START), begin_request).err()
}

fn allows(map: &LusMap, disk: u128, operation: Operation) -> bool {
    refusal(map, &begin_request(disk, operation, 2)).is_none()
}

fn migration() -> Migration {
    Migration {
        to: crate::ImageSpec::new("ssd", "", "new").unwrap(),
        data_pool: None,
        held: None,
        from: crate::ImageSpec::new("rbd", "", "old").unwrap(),
        from_id: "old".to_owned(),
        from_pool_id: None,
        by: client(1),
        abort: None,
    }
}

fn aborting() -> Migration {
    Migration { abort: Some(Abort { pool_id: 5, image_id: "new".to_owned() }), ..migration() }
}

fn migrating(map: &LusMap, disk: u128, hold: bool) -> LusMap {
    let seen = map.lu(&id(disk)).unwrap();
    then(map, 0, |map, origin| lu::migrate(map, origin, seen, &migration(), hold))
}

/// The map from `disks`, with a daemon that is too old to know about recorded operations.
fn with_old_daemon() -> LusMap {
    then(&disks(), 0, |map, origin| {
        let mut draft = crate::change::Draft::new(map, origin);
        let daemon = map.daemons().next().unwrap().clone();
        draft.put(&crate::DaemonInstance { writer: OPERATION_WRITER - 1, ..daemon });
        draft.finish(String::new(), String::new())
    })
}

/// Encodes `lu` in place of its entry in `map`, decodes the whole map, and returns the decoded LU.
fn reloaded(map: &LusMap, lu: &Lu) -> Result<Lu, crate::map::wire::LoadError> {
    let entries = map.raw_entries().map(|(key, raw)| {
        (key.to_string(), if key == crate::Key::Lu(lu.id) { lu.to_bytes() } else { raw.to_vec() })
    });
    let entries: Vec<_> = entries.collect();
    let map = LusMap::decode(map.epoch(), START, entries.iter().map(|(key, raw)| (key.as_str(), &raw[..])))?;
    Ok(map.lu(&lu.id).unwrap().clone())
}

fn restored(backup: &LusMap, over: &LusMap) -> Result<LusMap, RestoreError> {
    let there = RestoreDestination { fsid: over.fsid(), map: Some(over), epoch: over.epoch() };
    Ok(Backup::new(backup.clone(), 0).restored(&there, &origin(over.epoch().next(), START))?.0)
}

#[test]
fn conflicting_operations_exclude_each_other_in_both_orders() {
    use Operation::{Clone, Flatten, Migrate, RemoveSnapshot, Rollback, Shrink};
    let pairs = [
        ((TEMPLATE, Migrate), (TEMPLATE, Clone)),
        ((TEMPLATE, Migrate), (TEMPLATE, Flatten)),
        ((TEMPLATE, Migrate), (TEMPLATE, Shrink)),
        ((TEMPLATE, Flatten), (TEMPLATE, Clone)),
        ((TEMPLATE, Flatten), (TEMPLATE, Flatten)),
        ((TEMPLATE, Flatten), (VM, Flatten)),
        ((TEMPLATE, Flatten), (VM, Migrate)),
        ((GOLD, Clone), (GOLD, RemoveSnapshot)),
        ((GOLD, Rollback), (GOLD, RemoveSnapshot)),
    ];
    for (one, other) in pairs {
        for (first, second) in [(one, other), (other, one)] {
            let map = started(&disks(), first.0, first.1);
            assert!(!allows(&map, second.0, second.1), "{second:?} during {first:?}");
            assert!(allows(&map, OTHER, second.1), "{second:?} on an unrelated disk during {first:?}");
        }
    }
}

#[test]
fn disk_that_is_being_cloned_permits_another_clone_or_a_snapshot() {
    let map = started(&disks(), GOLD, Operation::Clone);
    assert!(allows(&map, GOLD, Operation::Clone) && allows(&map, GOLD, Operation::Snapshot));
}

#[test]
fn migrating_disk_can_only_gain_or_lose_snapshots_grow_be_renamed_or_resume_or_abort_migrating() {
    let map = migrating(&disks(), TEMPLATE, false);
    let allowed: Vec<&str> = Operation::ALL
        .iter()
        .filter(|operation| allows(&map, TEMPLATE, **operation))
        .map(|it| it.name())
        .collect();
    assert_eq!(allowed, ["snap create", "snap rm", "resize (grow)", "migrate", "migrate --abort", "rename"]);
    assert!(
        !allows(&migrating(&disks(), TEMPLATE, true), TEMPLATE, Operation::Snapshot),
        "hosts are waiting"
    );
    assert_eq!(
        refusal(&map, &begin_request(VM, Operation::Flatten, 2)).unwrap().to_string(),
        "'flatten' is not possible now: rbd/d3 reads from rbd/d2, which is migrating; first: lus lu migrate rbd/d2 ssd/new"
    );
}

#[test]
fn image_cannot_be_flattened_while_its_clone_migrates_or_be_cloned_while_being_flattened() {
    let mut flatten = begin_request(TEMPLATE, Operation::Flatten, 2);
    flatten.observed.states.push((Relation::Descendant, "rbd/a b".to_owned(), State::RbdMigration));
    let message = refusal(&disks(), &flatten).unwrap().to_string();
    assert!(
        message.ends_with("rbd migration execute 'rbd/a b' && rbd migration commit 'rbd/a b'"),
        "{message}"
    );
    let mut clone = begin_request(TEMPLATE, Operation::Clone, 2);
    clone.observed.states.push((Relation::Itself, "rbd/d2".to_owned(), State::Busy(Operation::Flatten)));
    assert!(refusal(&disks(), &clone).is_some());
    let repeated = Begin { operation: Operation::Flatten, ..clone };
    assert!(refusal(&disks(), &repeated).is_none());
}

#[test]
fn running_disk_operation_can_be_taken_over_by_another_client_and_is_removed_when_done() {
    let before = disks();
    let map = started(&before, VM, Operation::Rollback);
    assert_eq!(map.lu(&id(VM)).unwrap().min_writer, OPERATION_WRITER);
    let again = Begin { replaces: vec![client(1)], ..begin_request(VM, Operation::Rollback, 2) };
    let map = then(&map, 0, |map, origin| begin(map, origin, &again));
    assert_eq!(map.lu(&id(VM)).unwrap().operations.iter().map(|it| &it.by).collect::<Vec<_>>(), [&client(2)]);
    let map = then(&map, 0, |map, origin| end(map, origin, &id(VM), &client(2), "done"));
    assert_eq!(map.lu(&id(VM)), before.lu(&id(VM)));
    assert_eq!(map.lu(&id(VM)).unwrap().min_writer, BASE_WRITER);
}

#[test]
fn operations_are_not_recorded_in_the_map_while_an_older_daemon_runs() {
    let map = with_old_daemon();
    for map in [then(&map, 0, upgrade::start), map] {
        let change =
            begin(&map, &origin(map.epoch().next(), START), &begin_request(VM, Operation::Flatten, 1));
        assert!(matches!(change, Ok(crate::Change::Already { .. })), "{change:?}");
        assert!(!allows(&migrating(&map, VM, false), VM, Operation::Flatten), "the table still applies");
    }
}

#[test]
fn disk_operations_are_not_recorded_and_migration_abort_is_refused_until_the_upgrade_finishes() {
    let map = then(&with_old_daemon(), 0, upgrade::start);
    let map = crate::testing::registered(&map, "a", client(9));
    assert_eq!(
        (map.upgrade_writer_limit(), map.daemons_know_operations()),
        (Some(OPERATION_WRITER - 1), true)
    );
    let now = origin(map.epoch().next(), START);
    let change = begin(&map, &now, &begin_request(VM, Operation::Flatten, 1));
    assert!(matches!(change, Ok(crate::Change::Already { .. })), "{change:?}");
    let abort =
        |map: &LusMap, origin: &_| lu::migrate(map, origin, map.lu(&id(VM)).unwrap(), &aborting(), true);
    assert_eq!(abort(&map, &now), Err(Refusal::Upgrading));
    // An LU must be markable as suspect even during an upgrade, so the `suspect` flag needs no new writer level.
    let marked = then(&map, 0, |map, origin| suspect(map, origin, &[id(VM)], true));
    assert_eq!(marked.lu(&id(VM)).map(|lu| (lu.suspect, lu.min_writer)), Some((true, BASE_WRITER)));

    let map = then(&map, 0, |map, origin| upgrade::finish(map, origin, "1", false));
    for map in [then(&map, 0, abort), started(&map, VM, Operation::Flatten)] {
        assert_eq!(map.lu(&id(VM)).unwrap().min_writer, OPERATION_WRITER);
    }
}

#[test]
fn lu_with_running_operations_round_trips_unless_a_field_is_overlong_or_unprintable() {
    let map = started(&disks(), VM, Operation::Flatten);
    let lu = map.lu(&id(VM)).unwrap().edited(|lu| {
        let newer =
            RunningOperation { operation: "encrypt".to_owned(), by: client(2), ..lu.operations[0].clone() };
        lu.operations.push(newer);
        (lu.suspect, lu.migration) = (true, Some(aborting()));
    });
    assert_eq!(lu.operations[0].ancestors, [id(GOLD), id(TEMPLATE)]);
    assert_eq!(reloaded(&map, &lu).unwrap(), lu);

    let damages: [fn(&mut Lu); 5] = [
        |lu| lu.operations[0].command = "x".repeat(COMMAND_BYTES_MAX + 1),
        |lu| lu.operations[0].command.push('\x1b'),
        |lu| lu.operations[0].operation.push('\n'),
        |lu| lu.operations[0].ancestors = vec![id(GOLD); ANCESTORS_MAX + 1],
        |lu| lu.migration.as_mut().unwrap().abort.as_mut().unwrap().image_id.push('\n'),
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        assert!(reloaded(&map, &lu.edited(damage)).is_err(), "damage {index}");
    }
}

#[test]
fn map_restore_is_refused_if_it_would_drop_a_disk_with_a_running_operation() {
    let (backup, lu) = (map_of(&["a"]), disks().lu(&id(VM)).unwrap().name());
    for (map, command) in [
        (started(&disks(), VM, Operation::Flatten), "lus lu x"),
        (migrating(&disks(), VM, false), "lus lu migrate rbd/d3 ssd/new"),
    ] {
        let busy = RestoreError::Busy { lu: lu.clone(), command: command.to_owned() };
        assert_eq!(restored(&backup, &map).err(), Some(busy));
    }
    assert_eq!(restored(&backup, &disks()).unwrap().lus().count(), 0);
}

#[test]
fn map_restore_keeps_each_disks_current_operations_migration_and_suspect_flag() {
    let idle = disks();
    let marked = then(&idle, 0, |map, origin| suspect(map, origin, &[id(VM)], true));
    for busy in [started(&idle, VM, Operation::Flatten), migrating(&idle, VM, true), marked] {
        for (backup, now) in [(&idle, &busy), (&busy, &idle)] {
            assert_eq!(restored(backup, now).unwrap().lu(&id(VM)), now.lu(&id(VM)));
        }
    }
    let stale = restored(&started(&idle, VM, Operation::Flatten), &map_of(&["a"])).unwrap();
    assert_eq!(stale.lu(&id(VM)), idle.lu(&id(VM)), "the records of a backup are dropped");
}
