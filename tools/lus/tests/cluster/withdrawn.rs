//! No file brings back a withdrawn key without a confirmation, and the history outlasts a restore.

use std::fs;

use lus_map::DhchapKey;
use lus_map::tls::TlsKey;
use serde_json::json;

use crate::protections::run;
use crate::support::{Fixture, rbd};
use crate::widening::lose_map;

const YES: &str = "--yes-i-really-mean-it";
const TARGET: &str = "iqn.2026-11.io.lus:t";
const HOST: &str = "iqn.2026-11.io.lus:h";

#[test]
fn each_kind_of_withdrawn_key_needs_a_confirmation_in_a_key_file_a_spec_and_a_backup() {
    let dhchap = String::from_utf8(DhchapKey::encode(&[1; 32]).expose().to_vec()).unwrap();
    let kinds = [
        ("CHAP secret", TARGET, HOST, "auth", "leaked-secret".to_owned(), "/0/key_id"),
        ("DH-HMAC-CHAP key", "nqn.s", "nqn.h", "auth", dhchap, "/0/key_id"),
        ("TLS key", "nqn.s", "nqn.h", "tls", TlsKey::new([1; 32]).expose(), "/0/key_ids/0"),
    ];
    for (kind, target, host, noun, key, id_field) in kinds {
        let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
        let [file, spec, backup] =
            ["key", "spec", "map"].map(|name| dir.path().join(name).display().to_string());
        fs::write(&file, &key).unwrap();
        let entry = match noun {
            "tls" => json!({"name": host, "tls": true, "tls_key_file": file}),
            _ => json!({"name": host, "chap": {"secret_file": file}}),
        };
        fs::write(&spec, json!({"targets": [{"name": target, "hosts": [entry]}]}).to_string()).unwrap();
        run(&f, &format!("apply -i {spec}; map backup {backup}"));
        let id = || f.lus(&format!("host {noun} ls {target} -f json")).json().pointer(id_field).cloned();
        let leaked = id().unwrap();
        let named = format!(
            "{kind} {} for host '{host}' of target '{target}', withdrawn on",
            leaked.as_str().unwrap()
        );

        let set = format!("host {noun} set {target} {host} -i {file}");
        run(&f, &format!("host {noun} set {target} {host}"));
        if noun == "tls" {
            run(&f, &format!("host tls drop-old {target} {host}"));
        }
        assert!(f.lus(&set).failure(1).contains(&named));
        assert_ne!(id().as_ref(), Some(&leaked));
        assert!(run(&f, &format!("{set} {YES}")).contains(&named));
        // A refusal would leave this host without any key.
        assert!(run(&f, &format!("host {noun} rm {target} {host}; {set}")).contains(&named));

        for command in [format!("apply -i {spec}"), format!("map restore {backup}")] {
            run(&f, &format!("host {noun} rm {target} {host}"));
            if command.starts_with("map") {
                lose_map(&f);
            }
            let refusal = f.lus(&command).failure(1).to_owned();
            assert!(refusal.contains(&named) && !refusal.contains(&key), "{refusal}");
            assert!(command.starts_with("map") || id().is_none(), "{command} has stored the key");
            let said = run(&f, &format!("{command} {YES}"));
            assert!(said.contains(&named), "{said}");
            assert_eq!(id().as_ref(), Some(&leaked));
        }
        assert!(!run(&f, &format!("apply -i {spec}")).contains("withdrawn"), "the key is valid again");
    }
}

#[test]
fn import_needs_a_confirmation_for_a_withdrawn_secret() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (file, disk) = (dir.path().join("gateway.json"), format!("{}/a", f.map_pool));
    rbd(&format!("create {disk} --size 4M"));
    let luns = json!({&disk: {"lun_id": 0}});
    let client = json!({"luns": luns, "auth": {"username": "web-host-1", "password": "leaked-secret"}});
    let targets = json!({TARGET: {"disks": luns, "clients": {HOST: client}}});
    fs::write(&file, json!({"version": 11, "disks": {&disk: {"wwn": "a"}}, "targets": targets}).to_string())
        .unwrap();
    let import = format!("import ceph-iscsi {}", file.display());
    run(&f, &format!("{import}; host rm {TARGET} {HOST} {YES}"));
    assert!(f.lus(&import).failure(1).contains("brings back withdrawn keys"));
    run(&f, &format!("{import} {YES}"));
    assert!(f.lus("events 100").data().contains(&format!("auth import {TARGET} {HOST}")));
}

#[test]
fn events_keep_restores_and_changes_of_access_across_restores() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let backup = dir.path().join("map").display().to_string();
    run(
        &f,
        &format!("lu create ram:a 4M; target create {TARGET}; host add {TARGET} {HOST}; map backup {backup}"),
    );
    run(
        &f,
        &format!("host auth set {TARGET} {HOST}; lu access ram:a read-only; host rm {TARGET} {HOST} {YES}"),
    );
    run(&f, &format!("map restore {backup} {YES}; map restore {backup} {YES}"));
    let events = f.lus("events 100 -f json").json();
    let events = events.as_array().unwrap();
    let wanted = ["target create", "host add", "auth set", "lu access", "host rm", "restore", "restore"];
    assert_eq!(events.len(), wanted.len(), "{events:?}");
    for (event, words) in events.iter().zip(wanted) {
        assert!(event["reason"].as_str().unwrap().starts_with(words), "{event}");
        assert!(event["who"].as_str().unwrap().starts_with("client.admin "), "{event}");
    }
    assert_eq!(f.lus("events --kind restore").data().lines().count(), 2);

    let spec = dir.path().join("spec");
    fs::write(&spec, json!({"targets": [{"name": TARGET}]}).to_string()).unwrap();
    run(&f, &format!("apply -i {} --prune {YES}; map restore {backup} {YES}", spec.display()));
    let events = f.lus("events 100").data().to_owned();
    assert!(events.lines().any(|line| line.contains("apply -i") && line.contains(HOST)), "{events}");
}

#[test]
fn disk_that_is_added_again_has_its_schedules_and_location() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (spec, disk) = (dir.path().join("spec"), format!("{}/a", f.map_pool));
    run(
        &f,
        &format!(
            "lu create {disk} 4M; lu schedule add {disk} --every 1h --keep 24; location set rack=r1 --lu {disk}"
        ),
    );
    let wwn = f.lus(&format!("lu info {disk} -f json")).json()["wwn"].as_str().unwrap().to_owned();
    let has_settings = || {
        let text = f.lus("export").data().to_owned();
        [text.contains("keep: 24"), text.contains("rack=r1")]
    };
    fs::write(&spec, json!({"disks": [{"name": disk, "wwn": wwn}]}).to_string()).unwrap();
    let add = format!("lu add {disk} --wwn {wwn}");
    for command in [&add, &format!("apply -i {}", spec.display())] {
        let said = run(&f, &format!("lu rm {disk} --keep-image; {command}"));
        assert!(said.contains("snapshotted every 1h (keep 24), as before"), "{said}");
        assert_eq!(has_settings(), [true, true], "{command}");
    }
}
