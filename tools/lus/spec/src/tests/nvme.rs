//! Specs with NVMe subsystems.

use super::{apply, assert_error, differences, empty, exported};

const DISKS: &str = "disks: [a/a, a/b, {name: a/c, uuid: 8ec8f1b2-9e43-4a5f-8b61-6d0c6d2cbd5a}]\ntargets:\n";

#[test]
fn namespace_ids_start_at_1_are_common_to_all_hosts_and_survive_an_export() {
    let text = format!(
        "{DISKS}- name: nqn.S\n  serial: Ceph1\n  groups: [{{name: g, luns: [a/c]}}]\n  \
         hosts: [{{name: nqn.x, luns: [a/a]}}, {{name: nqn.y, luns: [a/b, a/a]}}]"
    );
    let map = apply(&empty(), &text, false).unwrap();
    let luns: Vec<_> =
        map.all_luns().map(|it| format!("{} {}", it.lun, map.lu(&it.lu).unwrap().name())).collect();
    assert_eq!(luns, ["2 a/a", "2 a/a", "3 a/b"]);
    assert_eq!(differences(&map, &text, true), [""; 0]);
    let export = exported(&map);
    assert!(export.contains("Ceph1") && export.contains("8ec8f1b2"), "{export}");
    assert_eq!(exported(&apply(&empty(), &export, false).unwrap()), export);
    assert!(apply(&map, &text.replace("Ceph1", "Ceph2"), false).is_err());
    assert!(apply(&map, &text.replace("8ec8", "9ec8"), false).is_err());
}

#[test]
fn conflict_between_hosts_or_targets_is_reported_with_its_line() {
    let hosts = |x: &str, y: &str| {
        format!(
            "{DISKS}- name: nqn.s\n  hosts:\n  - {{name: nqn.x, luns: [{x}]}}\n  - {{name: nqn.y, luns: [{y}]}}"
        )
    };
    assert_error(&hosts("{disk: a/a, lun: 1}", "{disk: a/b, lun: 1}"), "line 6: LUN 1 of subsystem");
    assert_error(
        &hosts("{disk: a/a, lun: 1}", "{disk: a/a, lun: 2}"),
        "line 6: logical unit a/a cannot be both",
    );
    assert_error(&hosts("{disk: a/a, lun: 0}", "a/b"), "line 5: subsystem nqn.s cannot have LUN 0");
    assert_error(
        &(hosts("a/a", "a/b") + "\n- {name: iqn.t, luns: [a/a]}"),
        "line 7: logical unit a/a cannot be mapped",
    );
}

#[test]
fn only_prune_moves_a_disk_to_the_other_protocol() {
    let spec = |target: &str| format!("{DISKS}- {{name: {target}, luns: [a/a]}}");
    let map = apply(&empty(), &spec("iqn.t"), false).unwrap();
    assert!(apply(&map, &spec("nqn.s"), false).is_err());
    let map = apply(&map, &spec("nqn.s"), true).unwrap();
    assert!(map.has_subsystems() && !apply(&map, &spec("iqn.t"), true).unwrap().has_subsystems());
}

#[test]
fn tls_survives_an_export_and_ends_only_on_request() {
    let spec = |keys: &str| {
        format!("targets: [{{name: nqn.s, hosts: [{{name: nqn.x, {keys}}}, {{name: nqn.y, tls: true}}]}}]")
    };
    let map = apply(&empty(), &spec("tls_key_file: x.key"), false).unwrap();
    assert!(apply(&empty(), &exported(&map), false).unwrap().all_hosts().all(|host| host.tls));
    assert_eq!(differences(&map, &spec("luns: []"), true), [""; 0]);
    let map = apply(&map, &spec("tls: false"), false).unwrap();
    assert_eq!(Vec::from_iter(map.all_hosts().map(|host| host.tls)), [false, true]);
    assert!(map.meta().required_features.contains("nvme-tls"));
    assert_error("NVMeTLSkey-1:01:x:\n", "line 1: a spec holds no NVMe keys");
    assert_error(&spec("tls: null"), "line 1: 'tls' has no value");
    assert_error(&spec("tls_key_file: 'NVMeTLSkey-1:01:x:'"), "line 1: tls_key_file: a spec holds no keys");
}
