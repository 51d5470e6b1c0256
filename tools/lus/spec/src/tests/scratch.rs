//! The scratch disk of `lus host test` is no configuration.

use super::{STORE, apply, differences, empty, exported};

const SCRATCH: &str = "rbd/lus-host-test-0123456789ab";
const HOST: &str = "iqn.2026-11.com.example:web";

/// A target with a host in a group. `disk` is LUN 1 of `audience`.
fn spec(disk: Option<&str>, audience: &str) -> String {
    let disks = disk.map(|name| format!("{{name: {name}, size: 1G}}")).unwrap_or_default();
    let [all, host, group] = ["all", "host", "group"].map(|it| {
        disk.filter(|_| it == audience).map(|name| format!("{{lun: 1, disk: {name}}}")).unwrap_or_default()
    });
    format!(
        "version: 1\ndisks: [{disks}]\ntargets:\n- name: {STORE}\n  luns: [{all}]\n  hosts: [{{name: '{HOST}', luns: [{host}]}}]\n  \
         groups: [{{name: farm, hosts: ['{HOST}'], luns: [{group}]}}]\n"
    )
}

#[test]
fn scratch_disk_is_neither_saved_nor_pruned() {
    let before = apply(&empty(), &spec(None, ""), false).unwrap();
    for audience in ["host", "group"] {
        let during = apply(&before, &spec(Some(SCRATCH), audience), false).unwrap();
        let saved = during.without_scratch_disks();
        assert_eq!(
            (saved.check(), saved.epoch(), exported(&saved)),
            (Ok(()), during.epoch(), exported(&before))
        );
        assert_eq!(differences(&during, &spec(None, ""), true), [""; 0]);
        let reuse = differences(&during, &spec(Some("rbd/web"), audience), true);
        assert!(reuse.iter().any(|it| it.contains(SCRATCH)), "the spec needs the number: {reuse:?}");
        let without_target = apply(&during, "version: 1\n", true).unwrap();
        assert_eq!((without_target.targets().count(), without_target.lus().count()), (0, 1));
    }
}

#[test]
fn disk_with_a_similar_name_or_another_use_is_configuration() {
    for (name, audience) in [("rbd/lus-host-test-results", "host"), (SCRATCH, "all")] {
        let map = apply(&empty(), &spec(Some(name), audience), false).unwrap();
        assert_eq!(exported(&map.without_scratch_disks()), exported(&map));
        assert_eq!(apply(&map, &spec(None, ""), true).unwrap().lus().count(), 0);
    }
}
