use uuid::Uuid;

use super::*;
use crate::change::lu::{self, AddLu};
use crate::change::operation::{Begin, begin, end};
use crate::change::{Refusal, upgrade};
use crate::model::{BASE_WRITER, Migration};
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
        let ask = AddLu::new(id(number), Backend::Rbd { image, image_id: format!("i{number}") });
        then(&map, 0, |map, origin| lu::add(map, origin, &ask))
    })
}

fn ask(disk: u128, operation: Operation, by: u32) -> Begin {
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
    then(map, 0, |map, origin| begin(map, origin, &ask(disk, operation, 1)))
}

fn refusal(map: &LusMap, ask: &Begin) -> Option<Refusal> {
    begin(map, &origin(map.epoch().next(), START), ask).err()
}

fn allows(map: &LusMap, disk: u128, operation: Operation) -> bool {
    refusal(map, &ask(disk, operation, 2)).is_none()
}

fn migrating(map: &LusMap, disk: u128, hold: bool) -> LusMap {
    let seen = map.lu(&id(disk)).unwrap();
    let migration = Migration {
        to: crate::ImageSpec::new("ssd", "", "new").unwrap(),
        data_pool: None,
        held: None,
        from: crate::ImageSpec::new("rbd", "", "old").unwrap(),
        from_id: "old".to_owned(),
        from_pool_id: None,
        by: client(1),
        abort: None,
    };
    then(map, 0, |map, origin| lu::migrate(map, origin, seen, &migration, hold))
}

#[test]
fn operations_that_lost_data_together_exclude_each_other_in_both_orders() {
    use Operation::{Clone, Flatten, Migrate, RemoveSnapshot, Rollback, Shrink};
    let pairs = [
        ((TEMPLATE, Migrate), (TEMPLATE, Clone)),
        ((TEMPLATE, Migrate), (TEMPLATE, Flatten)),
        ((TEMPLATE, Migrate), (TEMPLATE, Shrink)),
        ((TEMPLATE, Flatten), (TEMPLATE, Clone)),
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
fn clones_and_snapshots_can_be_made_in_parallel() {
    let map = started(&disks(), GOLD, Operation::Clone);
    assert!(allows(&map, GOLD, Operation::Clone) && allows(&map, GOLD, Operation::Snapshot));
}

#[test]
fn an_unfinished_migration_counts_without_a_running_command() {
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
        refusal(&map, &ask(VM, Operation::Flatten, 2)).unwrap().to_string(),
        "'flatten' is not possible now: rbd/d3 reads from rbd/d2, which is migrating; first: lus lu migrate rbd/d2 ssd/new"
    );
}

#[test]
fn states_that_only_the_images_show_count_too() {
    let mut flatten = ask(TEMPLATE, Operation::Flatten, 2);
    flatten.observed.states.push((Relation::Descendant, "rbd/a b".to_owned(), State::RbdMigration));
    let said = refusal(&disks(), &flatten).unwrap().to_string();
    assert!(said.ends_with("rbd migration execute 'rbd/a b' && rbd migration commit 'rbd/a b'"), "{said}");
    let mut clone = ask(TEMPLATE, Operation::Clone, 2);
    clone.observed.states.push((Relation::Itself, "rbd/d2".to_owned(), State::Busy(Operation::Flatten)));
    assert!(refusal(&disks(), &clone).is_some());
}

#[test]
fn a_record_is_replaced_and_removed_without_a_trace() {
    let before = disks();
    let map = started(&before, VM, Operation::Rollback);
    assert_eq!(map.lu(&id(VM)).unwrap().min_writer, OPERATION_WRITER);
    let again = Begin { replaces: vec![client(1)], ..ask(VM, Operation::Rollback, 2) };
    let map = then(&map, 0, |map, origin| begin(map, origin, &again));
    assert_eq!(map.lu(&id(VM)).unwrap().operations.iter().map(|it| &it.by).collect::<Vec<_>>(), [&client(2)]);
    let map = then(&map, 0, |map, origin| end(map, origin, &id(VM), &client(2), "done"));
    assert_eq!(map.lu(&id(VM)), before.lu(&id(VM)));
    assert_eq!(map.lu(&id(VM)).unwrap().min_writer, BASE_WRITER);
}

#[test]
fn nothing_is_recorded_during_an_upgrade_from_an_older_version() {
    let map = then(&disks(), 0, |map, origin| {
        let mut draft = crate::change::Draft::new(map, origin);
        let daemon = map.daemons().next().unwrap().clone();
        draft.put(&crate::DaemonInstance { writer: OPERATION_WRITER - 1, ..daemon });
        draft.finish(String::new(), String::new())
    });
    for map in [then(&map, 0, upgrade::start), map] {
        let change = begin(&map, &origin(map.epoch().next(), START), &ask(VM, Operation::Flatten, 1));
        assert!(matches!(change, Ok(crate::Change::Already { .. })), "{change:?}");
        assert!(!allows(&migrating(&map, VM, false), VM, Operation::Flatten), "the table still applies");
    }
}
