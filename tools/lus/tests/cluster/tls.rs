//! TLS keys in `lus host tls`, in backups and in specs.

use std::fs;

use lus_map::tls::TlsKey;

use crate::protections::run;
use crate::support::Fixture;

const YES: &str = "--yes-i-really-mean-it";

/// For each listed host, whether it must use TLS, and its number of keys.
fn listed(f: &Fixture) -> Vec<(bool, u64)> {
    let rows = f.lus("host tls ls nqn.s -f json").json();
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| (row["required"] == true, row["keys"].as_u64().unwrap()))
        .collect()
}

#[test]
fn keys_are_set_replaced_restored_and_removed() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [file, whole, alone] =
        ["key", "whole", "alone"].map(|name| dir.path().join(name).display().to_string());
    run(&f, &format!("target create nqn.s --open; host add nqn.s nqn.h; map backup {whole}"));
    f.lus("host tls set nqn.s nqn.unlisted").failure(2);
    let key = f.lus("host tls set nqn.s nqn.h -f json").json()["key"].as_str().unwrap().to_owned();
    assert_eq!(f.lus("host ls nqn.s -f json").json()[0]["tls"], true);
    assert!(f.lus(&format!("map restore {whole}")).failure(1).contains("ends the TLS requirement"));

    let set = format!("host tls set nqn.s nqn.h -i {file}");
    fs::write(&file, &key[..50]).unwrap();
    assert!(f.lus(&set).failure(22).contains("nvme gen-tls-key"));
    fs::write(&file, format!("\u{feff}{key} \r\n")).unwrap();
    for command in [&set, "export", "events", "host tls ls nqn.s"] {
        assert!(!f.lus(command).data().contains(&key[16..40]), "{command}");
    }
    assert!(run(&f, "host tls set nqn.s nqn.h").contains("drop-old"));
    assert_eq!(listed(&f), [(true, 2)]);
    run(&f, &format!("host tls drop-old nqn.s nqn.h; map backup {whole}"));

    assert!(run(&f, &format!("host rm nqn.s nqn.h {YES}")).contains("ends the TLS requirement"));
    assert_eq!(listed(&f), []);
    fs::copy(&whole, &alone).unwrap();
    assert!(run(&f, &format!("map restore {alone} {YES}")).contains("locks out host 'nqn.h'"));
    assert_eq!(listed(&f), [(true, 0)]);
    assert!(!run(&f, &format!("map restore {whole} {YES}")).contains("locks out"));
    assert_eq!(listed(&f), [(true, 1)]);

    assert!(run(&f, "host tls rm nqn.s nqn.h").contains("ends the TLS requirement"));
    f.lus("host tls rm nqn.s nqn.h").failure(2);
    run(&f, "host tls rm nqn.s nqn.h --if-exists");
    run(&f, &format!("{set}; target rm nqn.s {YES}; target create nqn.s"));
    assert_eq!(listed(&f), []);
}

#[test]
fn apply_needs_a_key_and_keeps_old_ones() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let apply = |hosts: &str| {
        let spec = dir.path().join("spec");
        fs::write(&spec, format!("targets: [{{name: nqn.s, hosts: [{hosts}]}}]\n")).unwrap();
        f.lus(&format!("apply -i {} --prune {YES}", spec.display()))
    };
    for byte in [1, 2] {
        fs::write(dir.path().join(format!("key{byte}")), TlsKey::new([byte; 32]).expose()).unwrap();
    }
    assert!(apply("{name: nqn.h, tls: true}").failure(2).contains("tls_key_file"));
    let long = format!("{{name: nqn.{}, tls_key_file: key1}}", "a".repeat(200));
    assert!(apply(&long).failure(22).contains("line 1: the NQNs"));
    for (hosts, expected) in [
        ("{name: nqn.h, tls_key_file: key1}", Some((true, 1))),
        ("{name: nqn.h, tls_key_file: key2}", Some((true, 2))),
        ("{name: nqn.h, tls: true}", Some((true, 2))),
        ("nqn.h", Some((true, 2))),
        ("{name: nqn.h, tls: false}", None),
        ("{name: nqn.h, tls_key_file: key1}", Some((true, 1))),
        ("", None),
    ] {
        apply(hosts).data();
        assert_eq!(listed(&f), expected.as_slice(), "{hosts}");
    }
}

#[test]
fn outdated_spec_needs_confirmation_to_revert_a_key_or_to_end_tls() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let apply = |open: bool, hosts: &str| {
        let spec = dir.path().join("spec");
        fs::write(&spec, format!("targets: [{{name: nqn.s, open: {open}, hosts: [{hosts}]}}]\n")).unwrap();
        f.lus(&format!("apply -i {} --prune", spec.display()))
    };
    fs::write(dir.path().join("key"), TlsKey::new([1; 32]).expose()).unwrap();
    let host = "{name: nqn.h, tls_key_file: key}";
    apply(true, host).data();
    run(&f, "host tls set nqn.s nqn.h");
    assert!(apply(true, host).failure(1).contains("has an old TLS key"));
    assert!(apply(true, "").failure(1).contains("ends the TLS requirement"));
    assert_eq!(listed(&f), [(true, 2)]);
    assert!(apply(false, "").failure(1).contains("deletes the secrets"));
    f.lus(&format!("apply -i {} --prune --confirm data-loss", dir.path().join("spec").display())).data();
    assert_eq!(listed(&f), []);
}
