//! Zero detection, NVMe Copy, and limits for reads and writes.

use super::{apply, assert_error, differences, empty, exported};

const PLAIN: &str = "version: 1\ndisks: [a/a]\ntargets: [{name: nqn.s, hosts: [nqn.h]}]";
const TUNED: &str = "\
disks: [{name: a/a, detect_zeroes: true, limits: {iops: 900, read_iops: 800, write_bandwidth: 50M}}]
targets: [{name: nqn.s, copy: true, hosts: [{name: nqn.h, limits: {write_iops: 70, read_bandwidth: 1G, burst: 5}}]}]";

#[test]
fn settings_apply_to_new_and_existing_objects_and_survive_an_export() {
    let plain = apply(&empty(), PLAIN, false).unwrap();
    assert_eq!(
        differences(&plain, TUNED, false),
        [
            "~ disk a/a: limits none -> 900 IOPS, read 800 IOPS, write 50 MiB/s",
            "~ disk a/a: detect_zeroes false -> true",
            "~ target nqn.s: copy false -> true",
            "~ host nqn.h of nqn.s: limits none -> read 1 GiB/s, write 70 IOPS, burst 5 s",
        ]
    );
    for before in [empty(), plain] {
        let map = apply(&before, TUNED, false).unwrap();
        let rebuilt = apply(&empty(), &exported(&map), false).unwrap();
        for map in [map, rebuilt] {
            assert_eq!(differences(&map, TUNED, true), [""; 0]);
        }
    }
}

#[test]
fn file_without_the_keys_keeps_the_settings_unless_it_prunes() {
    let map = apply(&empty(), TUNED, false).unwrap();
    assert_eq!(differences(&map, PLAIN, false), [""; 0]);
    assert_eq!(differences(&map, PLAIN, true).len(), 4);
    let pruned = apply(&map, PLAIN, true).unwrap();
    assert_eq!(Vec::from_iter(&pruned.meta().required_features), ["nvme"]);
    // Versions before 0.7 reject the keys, so an export has them only while they are in use.
    let export = exported(&pruned);
    assert!(["detect_zeroes", "copy", "read_", "write_"].iter().all(|key| !export.contains(key)), "{export}");
}

#[test]
fn invalid_setting_is_reported_with_its_line() {
    assert_error("\ntargets: [{name: iqn.t, copy: true}]", "line 2: invalid target for NVMe Copy");
    assert_error("disks: [{name: 'null:a', size: 1M, detect_zeroes: true}]", "line 1: invalid disk for zero");
    assert_error("disks: [{name: a/a, limits: {write_iops: 9}}]", "line 1: invalid write IOPS");
    assert_error("disks: [{name: a/a, limits: {read_bandwidth: 1M}}]", "line 1: invalid read bandwidth");
}
