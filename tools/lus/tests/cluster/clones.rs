//! `lus lu clone` and `lus lu flatten` refuse the cases in which librbd would lose a clone's data.

use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::support::{Fixture, IMAGES, rbd, run, unique};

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
    f.lus(&format!("lu rm {lu} --yes-i-really-mean-it")).sentence();
}

#[test]
fn a_disk_with_clones_is_flattened_after_them() {
    let f = Fixture::new();
    let [gold, template, vm] = names(["gold", "template", "vm"]);
    f.lus(&format!("lu create {gold} 16M")).sentence();
    f.lus(&format!("lu clone {gold} {template}")).sentence();
    f.lus(&format!("lu clone {template} {vm}")).sentence();
    assert!(f.lus(&format!("lu flatten {gold}")).sentence().contains("nothing to flatten"));

    let said = f.lus(&format!("lu flatten {template}"));
    assert!(said.failure(EBUSY).ends_with(&format!("lus lu flatten {vm}")), "{said:?}");
    assert!(has_parent(&template));

    for lu in [&vm, &template] {
        f.lus(&format!("lu flatten {lu}")).sentence();
        assert!(!has_parent(lu));
    }
    [vm, template, gold].iter().for_each(|lu| remove(&f, lu));
}

#[test]
fn a_migrating_disk_is_neither_cloned_nor_flattened() {
    let f = Fixture::new();
    let [parent, disk, moved, clone] = names(["parent", "disk", "moved", "clone"]);
    f.lus(&format!("lu create {parent} 16M")).sentence();
    f.lus(&format!("lu clone {parent} {disk}")).sentence();
    f.lus(&format!("lu release {disk}")).sentence();
    rbd(&format!("migration prepare --rbd-default-clone-format 2 {disk} {moved}"));
    f.lus(&format!("lu reacquire {disk} --image {moved}")).sentence();

    for line in [format!("lu clone {moved} {clone}"), format!("lu flatten {moved}")] {
        let said = f.lus(&line);
        assert!(said.failure(EBUSY).contains("migrates"), "{said:?}");
    }
    assert_eq!(rbd(&format!("snap ls {moved}")), "", "the refused clone left a snapshot");

    rbd(&format!("migration execute {moved} --no-progress"));
    rbd(&format!("migration commit {moved} --no-progress"));
    assert!(has_parent(&moved));
    f.lus(&format!("lu flatten {moved}")).sentence();
    f.lus(&format!("lu clone {moved} {clone}")).sentence();
    [clone, moved, parent].iter().for_each(|lu| remove(&f, lu));
}

fn signal(child: &Child, name: &str) {
    assert_eq!(run(Command::new("sh").args(["-c", &format!("kill -s {name} {}", child.id())])).code, 0);
}

/// Starts to flatten `lu`, and stops the command halfway. Returns `None` if it was faster than this test.
fn stopped_flatten(f: &Fixture, lu: &str) -> Option<Child> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lus"));
    let mut child =
        command.args(["--lus-pool", &f.map_pool, "lu", "flatten", lu]).stderr(Stdio::null()).spawn().unwrap();
    let is_marked = || rbd(&format!("image-meta list {lu}")).contains("lus_flattening");
    while child.try_wait().unwrap().is_none() {
        if is_marked() {
            signal(&child, "STOP");
            if is_marked() && has_parent(lu) {
                return Some(child);
            }
            signal(&child, "CONT");
        }
    }
    None
}

#[test]
fn a_disk_is_not_cloned_until_its_flatten_has_ended() {
    let f = Fixture::new();
    let [gold, vm] = names(["gold", "vm"]);
    // Many small objects, copied one at a time, stand in for a large disk.
    rbd(&format!(
        "create {gold} --size 2M --object-size 4K --image-feature layering,exclusive-lock,deep-flatten"
    ));
    rbd(&format!("config image set {gold} rbd_concurrent_management_ops 1"));
    f.lus(&format!("lu add {gold}")).sentence();
    let attempt = |_| {
        let [template] = names(["template"]);
        f.lus(&format!("lu clone {gold} {template}")).sentence();
        f.lus(&format!("lu snap create {template} base")).sentence();
        let flatten = stopped_flatten(&f, &template);
        if flatten.is_none() {
            remove(&f, &template);
        }
        Some((flatten?, template))
    };
    let (mut flatten, template) = (0..5).find_map(attempt).expect("a flatten that marks its image");

    let said = f.lus(&format!("lu clone {template}@base {vm}"));
    signal(&flatten, "CONT");
    assert!(said.failure(EBUSY).ends_with(&format!("lus lu flatten {template}")), "{said:?}");
    assert!(flatten.wait().unwrap().success());
    f.lus(&format!("lu clone {template}@base {vm}")).sentence();
    [vm, template, gold].iter().for_each(|lu| remove(&f, lu));
}
