//! Restore, apply and import name the access that they add as a side effect, and need a confirmation for it.

use std::fs;

use lus_map::secrets::{SECRETS_NAMESPACE, SECRETS_OBJECT};
use lus_map::tls::TlsKey;
use lus_map::{DhchapKey, MAP_OBJECT};
use lus_map_store::SecretStore;
use lusd_ceph::WriteOp;
use serde_json::json;

use crate::protections::run;
use crate::support::{Fixture, OTHER_POOLS, rbd};

const YES: &str = "--yes-i-really-mean-it";
const ENDS_TLS: &str = "ends the TLS requirement of host 'nqn.h' of target 'nqn.s'";

pub(crate) fn lose_map(f: &Fixture) {
    let pool = f.runtime.block_on(f.cluster().pool(&f.map_pool, None)).unwrap();
    f.runtime.block_on(pool.write(MAP_OBJECT, WriteOp::new().remove())).unwrap();
}

#[test]
fn restore_names_each_host_that_it_admits_again() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [file, spec] = ["map", "spec"].map(|name| dir.path().join(name).display().to_string());
    let hosts = Vec::from_iter((0..12).map(|number| format!("nqn.h{number}")));
    let targets = json!([{"name": "nqn.s", "hosts": hosts, "luns": ["ram:a"]}]);
    fs::write(&spec, json!({"disks": [{"name": "ram:a", "size": "4M"}], "targets": targets}).to_string())
        .unwrap();
    run(&f, &format!("apply -i {spec}; map backup {file}"));
    assert!(!f.lus(&format!("map restore {file}")).failure(1).contains("widens"));

    // The map is empty then, but not lost.
    run(&f, &format!("target rm nqn.s {YES}; lu rm ram:a {YES}"));
    let refusal = f.lus(&format!("map restore {file}")).failure(1).to_owned();
    for said in [refusal, run(&f, &format!("map restore {file} {YES}"))] {
        for host in &hosts {
            assert!(said.contains(&format!("admits host '{host}' of target 'nqn.s' to ram:a")), "{said}");
        }
    }
}

#[test]
fn stored_keys_stand_in_for_a_lost_map() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [old, new, spec] = ["old", "new", "spec"].map(|name| dir.path().join(name).display().to_string());
    run(
        &f,
        "target create nqn.s; host add nqn.s nqn.h; host add nqn.s nqn.retired; host auth set nqn.s nqn.retired",
    );
    run(&f, &format!("map backup {old}; host tls set nqn.s nqn.h"));
    assert!(run(&f, &format!("host rm nqn.s nqn.retired {YES}")).contains("keys are removed"));
    run(&f, &format!("map backup {new}"));
    lose_map(&f);

    let refusal = f.lus(&format!("map restore {old}")).failure(1).to_owned();
    assert!(refusal.contains(ENDS_TLS) && refusal.contains("admits host 'nqn.retired'"), "{refusal}");
    fs::write(&spec, "targets: [{name: nqn.s, hosts: [nqn.h]}]\n").unwrap();
    assert!(f.lus(&format!("apply -i {spec}")).failure(1).contains(ENDS_TLS));
    let said = run(&f, &format!("map restore {new} {OTHER_POOLS}"));
    assert!(
        said.contains("revoke it again") && !said.contains(ENDS_TLS) && !said.contains("admits"),
        "{said}"
    );
    assert!(
        run(&f, &format!("host rm nqn.s nqn.h {YES}; host add nqn.s nqn.h"))
            .contains("keeps the TLS requirement")
    );
}

#[test]
fn apply_lifts_a_restriction_without_confirmation_only_if_the_file_says_so() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let apply = |[disk, target, host, portals, lun]: [&str; 5], options: &str| {
        let spec = dir.path().join("spec");
        let host = format!("{{name: iqn.2026-11.io.lus:h{host}{portals}, luns: [{{disk: 'ram:a'{lun}}}]}}");
        let text = format!(
            "disks: [{{name: 'ram:a', size: 4M{disk}}}]\ntargets: [{{name: iqn.2026-11.io.lus:t{target}, hosts: [{host}]}}]\n"
        );
        fs::write(&spec, text).unwrap();
        f.lus(&format!("apply -i {} --prune {options}", spec.display()))
    };
    let (read_only, allow) = (", read_only: true", ", allow: [10.0.0.0/8]");
    let strict = [read_only, allow, allow, ", portals: [10.0.0.0/8]", read_only];
    let lifted = [
        (", read_only: false", "read-only mode"),
        (", allow: []", "address rule 10.0.0.0/8 of target"),
        (", allow: []", "address rule 10.0.0.0/8 of host"),
        (", portals: []", "portal restriction"),
        (", read_only: false", "read-only mapping"),
    ];
    for (index, (value, name)) in lifted.into_iter().enumerate() {
        // The other restrictions would have the same effect.
        let mut keys = lifted.map(|(value, _)| value);
        keys[index] = strict[index];
        apply(keys, "").data();
        keys[index] = "";
        assert!(apply(keys, "").failure(1).contains(name), "{name}");
        assert_eq!(apply(keys, "--dry-run -f json").json()["needs_confirmation"], true);
        keys[index] = value;
        let asked = apply(keys, "");
        assert!(asked.code == 0 && asked.stderr.contains(name), "{asked:?}");
    }
    apply(strict, "").data();
    apply([""; 5], YES).data();
    for moved in [["", "", allow, "", ""], ["", allow, "", "", ""], ["", "", allow, "", ""]] {
        apply(moved, "").data();
    }
}

#[test]
fn restore_after_the_loss_of_the_pool_needs_no_confirmation_although_a_daemon_has_started() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("map").display().to_string();
    run(
        &f,
        &format!("target create nqn.s; host add nqn.s nqn.h; host auth set nqn.s nqn.h; map backup {file}"),
    );
    lose_map(&f);
    let pool = f.runtime.block_on(f.cluster().pool(&f.map_pool, Some(SECRETS_NAMESPACE))).unwrap();
    f.runtime.block_on(pool.write(SECRETS_OBJECT, WriteOp::new().remove())).unwrap();
    f.runtime.block_on(SecretStore::open(&pool).read_or_create([1; 32])).unwrap();
    assert!(!run(&f, &format!("map restore {file} {OTHER_POOLS}")).contains("widens"));
}

#[test]
fn apply_needs_a_confirmation_if_the_file_omits_the_portals_of_a_group() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let apply = |portals: &str| {
        let (spec, host) = (dir.path().join("spec"), "iqn.2026-11.io.lus:h");
        let entries = format!(
            "hosts: [{{name: '{host}', portals: []}}], groups: [{{name: g, hosts: ['{host}']{portals}}}]"
        );
        fs::write(&spec, format!("targets: [{{name: 'iqn.2026-11.io.lus:t', {entries}}}]\n")).unwrap();
        f.lus(&format!("apply -i {} --prune", spec.display()))
    };
    apply(", portals: [10.0.0.0/8]").data();
    assert!(apply("").failure(1).contains("portal restriction"));
    apply(", portals: []").data();
}

#[test]
fn import_needs_a_confirmation_to_end_a_restriction() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (target, host) = ("iqn.2026-11.io.lus:t", "iqn.2026-11.io.lus:h");
    let (file, disk) = (dir.path().join("gateway.json"), format!("{}/a", f.map_pool));
    rbd(&format!("create {disk} --size 4M"));
    let luns = json!({&disk: {"lun_id": 0}});
    let entry = json!({
        "disks": luns,
        "clients": {host: {"luns": luns, "group_name": "new"}},
        "groups": {"new": {"members": [host], "disks": luns}},
    });
    fs::write(
        &file,
        json!({"version": 11, "disks": {&disk: {"wwn": "a"}}, "targets": {target: entry}}).to_string(),
    )
    .unwrap();
    // A host that has left a group keeps the group's portals until it joins another.
    run(&f, &format!("target create {target}; host add {target} {host}; host group add {target} old {host}"));
    run(&f, &format!("host group portals {target} old 10.0.0.0/8; host group rm {target} old {host}"));

    let import = format!("import ceph-iscsi {}", file.display());
    assert!(run(&f, &format!("{import} --dry-run")).contains(YES));
    assert!(f.lus(&import).failure(1).contains("ends the portal restriction 10.0.0.0/8"));
    assert_eq!(f.lus("lu ls -f json").json(), json!([]));
    assert!(run(&f, &format!("{import} {YES}")).contains("ends the portal restriction"));
    assert!(run(&f, &import).contains("already imported"));
}

#[test]
fn errors_and_printed_commands_neither_reveal_nor_destroy_a_key() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [file, spec] = ["key", "spec"].map(|name| dir.path().join(name).display().to_string());
    let (tls, dhchap) = (TlsKey::new([7; 32]).expose(), DhchapKey::encode(&[7; 32]));
    let dhchap = String::from_utf8(dhchap.expose().to_vec()).unwrap();
    run(&f, "target create nqn.s; host add nqn.s nqn.h");
    for (verb, key) in [("tls", &tls), ("auth", &dhchap)] {
        fs::write(&spec, json!({"targets": [{"name": "nqn.s", "chap": {"secret_file": key}}]}).to_string())
            .unwrap();
        let set = format!("host {verb} set nqn.s nqn.h");
        for command in [format!("{set} {key}"), format!("{set} -i {key}"), format!("apply -i {spec}")] {
            let output = f.lus(&command);
            assert!(output.stderr.contains("<a key") && !output.stderr.contains(&key[20..40]), "{output:?}");
        }
        fs::write(&file, format!("{key}\u{a0}\n")).unwrap();
        assert!(f.lus(&format!("{set} -i {file}")).failure(22).contains("no-break space"));
    }
    fs::write(&file, &tls).unwrap();
    let commands = &f.lus(&format!("host tls set nqn.s nqn.h -i {file} -f json")).json()["commands"];
    assert_eq!(
        *commands,
        json!([
            "chmod 600 /etc/nvme/nqn.s.tls",
            "systemctl enable tlshd lus-nvme-connect && systemctl restart tlshd && systemctl start lus-nvme-connect"
        ])
    );
}
