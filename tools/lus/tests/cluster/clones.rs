//! `lus lu clone` and `lus lu flatten` refuse the cases in which librbd would lose a clone's data.
//! `lus lu snap purge` keeps the snapshots that clones need.

use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::support::{Fixture, IMAGES, close_holder, lock_image, rbd, run, unique};

const EBUSY: i32 = 16;

fn names<const N: usize>(kinds: [&str; N]) -> [String; N] {
    kinds.map(|kind| format!("{IMAGES}/{}", unique(kind)))
}

fn has_parent(image: &str) -> bool {
    serde_json::from_str::<Value>(&rbd(&format!("info {image} --format json")))
        .unwrap()
        .get("parent")
        .is_some()
}

fn remove(f: &Fixture, lu: &str) {
    rbd(&format!("snap purge {lu} --no-progress"));
    f.lus(&format!("lu rm {lu} --yes-i-really-mean-it")).message();
}

#[test]
fn flatten_is_refused_while_a_non_lus_client_has_a_clone_of_the_disk_open() {
    let f = Fixture::new();
    let [gold, template, vm] = names(["gold", "template", "vm"]);
    f.lus(&format!("lu create {gold} 16M")).message();
    f.lus(&format!("lu clone {gold} {template}")).message();
    f.lus(&format!("lu clone {template} {vm}")).message();
    assert!(f.lus(&format!("lu flatten {gold}")).message().contains("nothing to flatten"));

    let foreign = lock_image(&f, &vm);
    let output = f.lus(&format!("lu flatten {template}"));
    close_holder(&f, foreign);
    assert!(output.failure(EBUSY).ends_with(&format!("lus lu flatten {vm}")), "{output:?}");
    assert!(has_parent(&template));

    f.lus(&format!("lu flatten {template}")).message();
    assert!(!has_parent(&template) && has_parent(&vm));
    [vm, template, gold].iter().for_each(|lu| remove(&f, lu));
}

#[test]
fn snap_purge_removes_nothing_while_any_snapshot_is_cloned_or_protected() {
    let f = Fixture::new();
    let [gold, vm] = names(["gold", "vm"]);
    f.lus(&format!("lu create {gold} 16M")).message();
    for snapshot in ["first", "cloned", "protected"] {
        f.lus(&format!("lu snap create {gold} {snapshot}")).message();
    }
    f.lus(&format!("lu clone {gold}@cloned {vm}")).message();
    rbd(&format!("snap protect {gold}@protected"));
    let purge = || f.lus(&format!("lu snap purge {gold} --confirm data-loss"));
    let count = || f.lus(&format!("lu snap ls {gold} -f json")).json().as_array().unwrap().len();

    assert!(purge().failure(EBUSY).ends_with(&format!("lus lu flatten {vm}")));
    f.lus(&format!("lu flatten {vm}")).message();
    assert!(purge().failure(EBUSY).ends_with(&format!("rbd snap unprotect {gold}@protected")));
    assert_eq!(count(), 3);

    rbd(&format!("snap unprotect {gold}@protected"));
    let unconfirmed = f.lus(&format!("lu snap purge {gold}"));
    assert!(unconfirmed.failure(1).contains("first, cloned, protected") && count() == 3);
    assert_eq!(purge().message(), format!("3 snapshots of '{gold}' removed"));
    assert_eq!(count(), 0);
    purge().message();
    [vm, gold].iter().for_each(|lu| remove(&f, lu));
}

#[test]
fn clone_and_flatten_fail_with_ebusy_until_the_disks_migration_is_committed() {
    let f = Fixture::new();
    let [parent, disk, moved, clone] = names(["parent", "disk", "moved", "clone"]);
    f.lus(&format!("lu create {parent} 16M")).message();
    f.lus(&format!("lu clone {parent} {disk}")).message();
    f.lus(&format!("lu release {disk}")).message();
    rbd(&format!("migration prepare --rbd-default-clone-format 2 {disk} {moved}"));
    f.lus(&format!("lu reacquire {disk} --image {moved}")).message();

    for line in [format!("lu clone {moved} {clone}"), format!("lu flatten {moved}")] {
        let output = f.lus(&line);
        assert!(output.failure(EBUSY).contains("being migrated"), "{output:?}");
    }
    assert_eq!(rbd(&format!("snap ls {moved}")), "", "the refused clone left a snapshot");

    rbd(&format!("migration execute {moved} --no-progress"));
    rbd(&format!("migration commit {moved} --no-progress"));
    assert!(has_parent(&moved));
    f.lus(&format!("lu flatten {moved}")).message();
    f.lus(&format!("lu clone {moved} {clone}")).message();
    [clone, moved, parent].iter().for_each(|lu| remove(&f, lu));
}

fn signal(child: &Child, name: &str) {
    assert_eq!(run(Command::new("sh").args(["-c", &format!("kill -s {name} {}", child.id())])).code, 0);
}

/// Starts `lus lu flatten` on `lu`, and pauses the process mid-flatten with SIGSTOP. Returns `None` if it finished
/// first.
fn stopped_flatten(f: &Fixture, lu: &str) -> Option<Child> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lus"));
    let mut child =
        command.args(["--lus-pool", &f.map_pool, "lu", "flatten", lu]).stderr(Stdio::null()).spawn().unwrap();
    let store = f.store();
    let is_recorded = || f.runtime.block_on(store.load()).unwrap().lus().any(|lu| !lu.operations.is_empty());
    while child.try_wait().unwrap().is_none() {
        if is_recorded() {
            signal(&child, "STOP");
            if is_recorded() && has_parent(lu) {
                return Some(child);
            }
            signal(&child, "CONT");
        }
    }
    None
}

#[test]
fn cloning_a_disk_fails_with_ebusy_while_it_is_being_flattened() {
    let f = Fixture::new();
    let [gold, vm] = names(["gold", "vm"]);
    // Copying many small objects one at a time makes the flatten slow enough to interrupt, without a large disk.
    rbd(&format!(
        "create {gold} --size 2M --object-size 4K --image-feature layering,exclusive-lock,deep-flatten"
    ));
    rbd(&format!("config image set {gold} rbd_concurrent_management_ops 1"));
    f.lus(&format!("lu add {gold}")).message();
    let attempt = |_| {
        let [template] = names(["template"]);
        f.lus(&format!("lu clone {gold} {template}")).message();
        f.lus(&format!("lu snap create {template} base")).message();
        let flatten = stopped_flatten(&f, &template);
        if flatten.is_none() {
            remove(&f, &template);
        }
        Some((flatten?, template))
    };
    let (mut flatten, template) = (0..5).find_map(attempt).expect("a flatten that is recorded in the map");

    let output = f.lus(&format!("lu clone {template}@base {vm}"));
    let listed = f.lus("lu op ls -f json");
    signal(&flatten, "CONT");
    let listed = listed.json();
    assert_eq!(
        [&listed[0]["lu"], &listed[0]["operation"], &listed[0]["state"]],
        [&template[..], "flatten", "interrupted"]
    );
    assert!(output.failure(EBUSY).ends_with(&format!("lus lu flatten {template}")), "{output:?}");
    assert!(flatten.wait().unwrap().success());
    assert_eq!(f.lus("lu op ls -f json").data().trim(), "[]");
    f.lus(&format!("lu clone {template}@base {vm}")).message();
    [vm, template, gold].iter().for_each(|lu| remove(&f, lu));
}

#[test]
fn disks_grow_by_a_relative_size_and_one_listing_has_all_their_snapshots() {
    let f = Fixture::new();
    let [one, two, bare] = names(["one", "two", "bare"]);
    f.lus(&format!("lu create {one} {two} {bare} null:x 4M")).message();
    for (lu, size) in [(one.as_str(), "+4M"), (two.as_str(), "--size +8"), ("null:x", "+1M")] {
        f.lus(&format!("lu resize {lu} {size}")).message();
    }
    assert_eq!(f.lus("lu info null:x -f json").json()["size_bytes"], 5 << 20);
    f.lus("lu resize null:x +9223372036854775807B").failure(22);
    for lu in [&one, &two] {
        f.lus(&format!("lu snap create {lu} s")).message();
    }
    let listed = f.lus("lu snap ls -f json").json();
    let rows = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|it| (it["lu"].as_str().unwrap(), it["size_bytes"].as_u64().unwrap()));
    let mut rows = Vec::from_iter(rows);
    rows.sort_unstable();
    assert_eq!(rows, [(one.as_str(), 8 << 20), (two.as_str(), 12 << 20)]);
    for lu in [&one, &two, &bare] {
        remove(&f, lu);
    }
}
