//! Tests that a disk's former name never leads a command to the wrong disk.

use crate::support::{Fixture, IMAGES, rbd, unique};

const TARGET: &str = "iqn.2026-11.com.example:store";
const REALLY: &str = "--yes-i-really-mean-it";

/// Creates a disk with a snapshot and renames it. Returns its old and its new name.
fn renamed_disk(f: &Fixture) -> [String; 2] {
    let [old, new] = ["old", "new"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    f.lus(&format!("lu create {old} 8M")).message();
    f.lus(&format!("lu snap create {old} monday")).message();
    f.lus(&format!("lu rename {old} {new}")).message();
    [old, new]
}

fn remove(f: &Fixture, disk: &str) {
    assert!(
        f.lus(&format!("lu snap purge {disk} --confirm data-loss")).message().starts_with("1 snapshot of")
    );
    f.lus(&format!("lu rm {disk} {REALLY}")).message();
}

#[test]
fn former_name_only_shows_the_disk_or_ends_access_to_it() {
    let f = Fixture::new();
    let [old, new] = renamed_disk(&f);
    f.lus(&format!("target create {TARGET}")).message();
    let before = f.lus("export").data().to_owned();
    for line in [
        format!("lun map {TARGET} {old}"),
        format!("lu access {old} read-write"),
        format!("lu limit {old} --iops 50"),
        format!("lu resize {old} 16M"),
        format!("lu rename {old} {new}2"),
        format!("lu clone {old}@monday {new}2"),
        format!("lu snap create {old} tuesday"),
        format!("lu snap rm {old} monday --if-exists"),
        format!("lu snap purge {old} {REALLY}"),
        format!("lu snap rollback {old} monday {REALLY}"),
        format!("lu schedule add {old} --every 1h --keep 1"),
        format!("lu group add db {old}"),
    ] {
        assert!(f.lus(&line).failure(2).ends_with(&format!("that disk is now called {new}")), "{line}");
    }
    assert_eq!(f.lus("export").data(), before);
    for line in [format!("lu info {old}"), format!("lu snap ls {old}"), format!("lu limit {old}")] {
        f.lus(&line).data();
    }
    f.lus(&format!("lun map {TARGET} {new}")).message();
    for line in [
        format!("lun map {TARGET} {old} --replace --read-only"),
        format!("lun unmap {TARGET} {old}"),
        format!("lu access {old} read-only"),
        format!("lu rename {old} {new}"),
    ] {
        let output = f.lus(&line);
        let (note, reply) = output.message().split_once('\n').unwrap();
        assert_eq!(note, format!("logical unit '{old}' is now called '{new}'"));
        assert!(reply.contains(&new) && !reply.contains(&old), "{line}: {reply}");
    }
    remove(&f, &new);
}

#[test]
fn former_name_ends_for_good_when_an_image_takes_it() {
    let f = Fixture::new();
    let [old, new] = renamed_disk(&f);
    f.lus(&format!("target create {TARGET}")).message();
    rbd(&format!("create {old} --size 8M"));
    let refused = f.lus(&format!("lun unmap {TARGET} {old}"));
    assert!(refused.failure(2).contains(&format!("now called {new}")), "{refused:?}");
    rbd(&format!("rm --no-progress {old}"));
    f.lus(&format!("lu info {old}")).failure(2);
    remove(&f, &new);
}

#[test]
fn former_name_ends_for_good_when_another_disk_takes_it() {
    let f = Fixture::new();
    let [old, new] = renamed_disk(&f);
    f.lus(&format!("lu create {old} 8M")).message();
    f.lus(&format!("lu rm {old} {REALLY}")).message();
    f.lus(&format!("lu info {old}")).failure(2);
    remove(&f, &new);
}

/// No daemon runs, so only the command can notice the rename.
#[test]
fn name_that_rbd_has_given_to_another_image_never_means_the_renamed_disk() {
    let f = Fixture::new();
    f.lus(&format!("target create {TARGET}")).message();
    for command in [
        format!("lun map {TARGET} DISK"),
        format!("lun unmap {TARGET} DISK --if-exists"),
        format!("lu snap purge DISK {REALLY}"),
        format!("lu rm DISK {REALLY}"),
    ] {
        let [old, new] = ["old", "new"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
        f.lus(&format!("lu create {old} 8M")).message();
        f.lus(&format!("lu snap create {old} monday")).message();
        rbd(&format!("rename {old} {new}"));
        rbd(&format!("create {old} --size 8M"));
        let refused = f.lus(&command.replace("DISK", &old));
        assert!(refused.failure(2).contains(&new), "{command}: {refused:?}");
        rbd(&format!("rm --no-progress {old}"));
        remove(&f, &new);
    }
}

#[test]
fn removal_just_after_a_cutover_by_rbd_spares_the_promoted_image() {
    let f = Fixture::new();
    let [live, next, old] = ["live", "next", "old"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    f.lus(&format!("lu create {live} 8M")).message();
    f.lus(&format!("lu create {next} 8M")).message();
    rbd(&format!("rename {live} {old}"));
    rbd(&format!("rename {next} {live}"));
    let refused = f.lus(&format!("lu rm {next} {REALLY}"));
    assert!(refused.failure(2).contains(&live), "{refused:?}");
    rbd(&format!("info {live}"));
    for disk in [live, old] {
        f.lus(&format!("lu rm {disk} {REALLY}")).message();
    }
}
