//! A restriction outlives the removal of its host, target or disk, and a script confirms one kind of risk.

use std::fs;

use lus_map::access::REMEMBERED_OBJECT;
use serde_json::{Value, json};

use crate::protections::run;
use crate::support::{self, CommandOutput, Fixture, OTHER_POOLS, rbd};
use crate::widening::lose_map;

const TARGET: &str = "iqn.2026-11.io.lus:t";
const RENAMED: &str = "iqn.2026-11.io.lus:renamed";
const HOST: &str = "iqn.2026-11.io.lus:h";

pub(crate) fn apply(f: &Fixture, spec: &Value, options: &str) -> CommandOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, spec.to_string()).unwrap();
    f.lus(&format!("apply -i {} --prune {options}", file.path().display()))
}

fn rados(f: &Fixture, verb: &str, more: &[&str]) {
    support::run(
        std::process::Command::new("rados").args(["-p", &f.map_pool, verb, REMEMBERED_OBJECT]).args(more),
    )
    .data();
}

#[test]
fn host_with_a_secret_of_its_own_returns_locked_although_its_target_has_one() {
    let f = Fixture::new();
    run(&f, &format!("target create {TARGET}; target auth set {TARGET}; host add {TARGET} {HOST}"));
    run(&f, &format!("host auth set {TARGET} {HOST}; host rm {TARGET} {HOST} --yes-i-really-mean-it"));
    run(&f, &format!("host add {TARGET} {HOST}"));
    let listed = f.lus(&format!("host ls {TARGET}"));
    assert!(listed.data().contains("locked"), "{listed:?}");
}

#[test]
fn apply_names_the_restrictions_that_a_returning_host_lacks() {
    let f = Fixture::new();
    let site = |target, host: Value| json!({"disks": [{"name": "null:a", "size": "4M"}], "targets": [{"name": target, "hosts": [host]}]});
    let bare = json!({"name": HOST, "luns": ["null:a"]});
    let strict = json!({
        "name": HOST, "allow": ["10.0.0.0/8"], "portals": ["10.0.0.0/8"], "limits": {"iops": 100},
        "luns": [{"disk": "null:a", "read_only": true}],
    });
    let lifted = json!({
        "name": HOST, "allow": [], "portals": [], "limits": "none", "chap": "none",
        "luns": [{"disk": "null:a", "read_only": false}],
    });
    for (host, options) in [(&lifted, ""), (&bare, "--confirm wider-access")] {
        apply(&f, &site(TARGET, strict.clone()), "").data();
        run(&f, &format!("host auth set {TARGET} {HOST}"));
        apply(&f, &json!({"version": 1}), "--confirm data-loss").data();
        let refused = apply(&f, &site(TARGET, bare.clone()), "--confirm data-loss");
        for name in ["address rule", "portal restriction", "authentication", "read-only mapping"] {
            assert!(refused.failure(1).contains(name), "{name}: {refused:?}");
        }
        let planned = apply(&f, &site(TARGET, bare.clone()), "--dry-run -f json");
        assert_eq!(planned.json()["unconfirmed"], json!(["wider-access"]));
        apply(&f, &site(TARGET, host.clone()), options).data();
        assert_eq!(f.lus("restriction ls --lu null:a -f json").json(), json!([]));
        assert_eq!(f.lus(&format!("lun ls {TARGET} -f json")).json()[0]["read_only"], false);
        run(&f, "restriction rm --all --if-exists");
    }
}

#[test]
fn remembered_limits_need_no_confirmation_and_return_unless_the_file_ends_them() {
    let (f, file) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    let site = |host: Value| json!({"targets": [{"name": TARGET, "hosts": [host]}]});
    let (bare, lifted) = (json!({"name": HOST}), json!({"name": HOST, "limits": "none"}));
    for (host, options, verb) in [(&bare, "", "keeps"), (&bare, " --prune", "ends"), (&lifted, "", "ends")] {
        apply(&f, &site(json!({"name": HOST, "limits": {"iops": 100}})), "").data();
        let limited = f.lus("export -f json").json();
        run(&f, &format!("host rm {TARGET} {HOST}"));
        fs::write(&file, site(host.clone()).to_string()).unwrap();
        let said = run(&f, &format!("apply -i {}{options}", file.path().display()));
        assert!(said.contains(&format!("this {verb} the limits (100 IOPS)")), "{said}");
        assert_eq!(f.lus("export -f json").json()["targets"] == limited["targets"], verb == "keeps");
    }
}

/// Creates a target and a host with every kind of restriction that iSCSI has.
fn restricted_site(f: &Fixture) {
    let host = format!("{TARGET} {HOST}");
    run(
        f,
        &format!(
            "lu create null:a 4M; target create {TARGET}; target allow {TARGET} 10.0.0.0/8; host add {host}"
        ),
    );
    run(f, &format!("host allow {host} 10.1.0.0/16; host limit {host} --iops 100; host auth set {host}"));
    run(f, &format!("lun map {TARGET} null:a --host {HOST} --read-only"));
}

#[test]
fn commands_give_the_same_name_its_restrictions_back_and_another_name_none() {
    let f = Fixture::new();
    restricted_site(&f);
    let rules = |target: &str| {
        let [hosts, luns] = ["host", "lun"].map(|it| f.lus(&format!("{it} ls {target} -f json")).json());
        let host = &hosts[0];
        json!([host["allow"], host["limits"]["iops"], host["auth"]["method"], luns[0]["read_only"]])
    };
    let add = |target| {
        run(
            &f,
            &format!(
                "target create {target}; host add {target} {HOST}; lun map {target} null:a --host {HOST}"
            ),
        )
    };
    for removal in [format!("host rm {TARGET} {HOST}"), format!("target rm {TARGET}")] {
        run(&f, &format!("{removal} --yes-i-really-mean-it"));
        add(RENAMED);
        assert!(
            !rules(RENAMED).to_string().contains("10.1")
                && rules(RENAMED)[2] == "none"
                && rules(RENAMED)[3] == false
        );
        assert!(add(TARGET).contains("this keeps the read-only mapping"));
        assert_eq!(rules(TARGET), json!([["10.1.0.0/16"], 100, "locked", true]));
        assert!(f.lus(&format!("target info {TARGET}")).data().contains("10.0.0.0/8"));
    }
    run(&f, &format!("host auth set {TARGET} {HOST}; lun unmap {TARGET} null:a --host {HOST}"));
    run(&f, &format!("lun map {TARGET} null:a --host {HOST} --replace"));
    assert_eq!(rules(TARGET), json!([["10.1.0.0/16"], 100, "chap", false]));
}

#[test]
fn command_is_refused_if_a_restriction_cannot_return_until_that_is_forgotten() {
    let cases = [
        (format!("lun unmap {TARGET} null:a --host {HOST}"), format!("lun map {TARGET} null:a")),
        (format!("target rm {TARGET} --yes-i-really-mean-it"), format!("target create {TARGET} --open")),
    ];
    for (removal, addition) in cases {
        let f = Fixture::new();
        restricted_site(&f);
        run(&f, &removal);
        let (before, refused) = (f.lus("export -f json").json(), f.lus(&addition));
        let advice = refused.failure(1).lines().filter_map(|line| line.strip_prefix("    lus "));
        assert_eq!(f.lus("export -f json").json(), before);
        advice.for_each(|command| drop(run(&f, &format!("{command} --if-exists"))));
        run(&f, &addition);
    }
}

#[test]
fn init_and_the_end_of_an_upgrade_create_the_object_that_a_full_pool_would_refuse() {
    let f = Fixture::new();
    for command in ["init", "upgrade start; upgrade finish"] {
        run(&f, command);
        rados(&f, "rm", &[]);
    }
}

#[test]
fn import_names_a_remembered_restriction_until_it_is_dropped() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (file, disk) = (dir.path().join("gateway.json"), format!("{}/a", f.map_pool));
    rbd(&format!("create {disk} --size 4M"));
    let luns = json!({&disk: {"lun_id": 0}});
    let entry = json!({"disks": luns, "clients": {HOST: {"luns": luns}}});
    fs::write(
        &file,
        json!({"version": 11, "disks": {&disk: {"wwn": "a"}}, "targets": {TARGET: entry}}).to_string(),
    )
    .unwrap();
    let import = format!("import ceph-iscsi {}", file.display());
    run(
        &f,
        &format!(
            "{import}; host allow {TARGET} {HOST} 10.0.0.0/8; target rm {TARGET} --yes-i-really-mean-it"
        ),
    );
    assert!(f.lus(&import).failure(1).contains("ends the address rule 10.0.0.0/8"));
    f.lus("restriction rm").failure(22);
    f.lus(&format!("restriction rm --target {RENAMED}")).failure(2);
    run(&f, &format!("restriction rm --host {HOST}; restriction rm --all --if-exists; {import}"));
    run(
        &f,
        &format!(
            "host limit {TARGET} {HOST} --iops 100; target rm {TARGET} --yes-i-really-mean-it; {import}"
        ),
    );
    assert_eq!(f.lus(&format!("host ls {TARGET} -f json")).json()[0]["limits"]["iops"], 100);
    let entries = || f.lus(&format!("restriction ls --lu {disk} -f json")).json();
    run(&f, &format!("lun map {TARGET} {disk} --host {HOST} --read-only --replace"));
    run(&f, &format!("target rm {TARGET} --yes-i-really-mean-it"));
    assert_ne!(entries(), json!([]));
    run(&f, &format!("lu rm {disk} --yes-i-really-mean-it"));
    assert_eq!(entries(), json!([]));
}

#[test]
fn backup_has_the_remembered_restrictions_and_their_damage_stops_no_revocation() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (file, host) = (dir.path().join("map").display().to_string(), format!("{TARGET} {HOST}"));
    run(
        &f,
        &format!(
            "target create {TARGET}; host add {host}; host allow {host} 10.0.0.0/8; host rm {host}; map backup {file}"
        ),
    );
    lose_map(&f);
    rados(&f, "rm", &[]);
    run(&f, &format!("map restore {file} {OTHER_POOLS}"));
    assert_eq!(f.lus("restriction ls -f json").json()[0]["allow"], json!(["10.0.0.0/8"]));
    assert!(run(&f, &format!("host add {host}")).contains("this keeps the address rule 10.0.0.0/8"));
    rados(&f, "put", &[&file]);
    assert!(run(&f, &format!("host rm {host}")).contains(&format!("rm {REMEMBERED_OBJECT}")));
    assert!(run(&f, &format!("map backup {file}")).contains("lacks the remembered"));
    fs::write(&file, "version: 1\n").unwrap();
    assert!(run(&f, &format!("apply -i {file} --prune")).contains("may not be remembered"));
    apply(&f, &json!({"targets": [TARGET]}), "").failure(5);
}

#[test]
fn restore_stops_at_each_risk_that_is_not_confirmed() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (file, host) = (dir.path().join("map").display().to_string(), format!("{TARGET} {HOST}"));
    let restore = format!("map restore {file} --confirm replace-map");
    run(
        &f,
        &format!(
            "target create {TARGET}; host add {host}; host auth set {host}; map backup {file}; {restore}; host rm {host} --yes-i-really-mean-it"
        ),
    );
    for more in ["", ",wider-access", ",withdrawn-keys"] {
        let refused = f.lus(&format!("{restore}{more}"));
        assert!(
            refused.failure(1).ends_with("--confirm replace-map,wider-access,withdrawn-keys"),
            "{refused:?}"
        );
    }
    run(&f, &format!("{restore},wider-access,withdrawn-keys"));
}

#[test]
fn restore_removes_the_keys_that_its_backup_has_withdrawn_unless_they_were_set_again() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [old, new, key] = ["old", "new", "key"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&key, lus_map::DhchapKey::encode(&[7; 32]).expose()).unwrap();
    let (set, yes) = (format!("host auth set nqn.s nqn.h -i {key}"), "--yes-i-really-mean-it");
    let keys = || {
        ["auth", "tls"]
            .map(|it| f.lus(&format!("host {it} ls nqn.s -f json")).json().as_array().unwrap().len())
    };
    run(
        &f,
        &format!(
            "target create nqn.s; host add nqn.s nqn.h; {set}; host tls set nqn.s nqn.h; map backup {old}"
        ),
    );
    run(
        &f,
        &format!(
            "host auth rm nqn.s nqn.h; host tls rm nqn.s nqn.h; map backup {new}; map restore {old} {yes}"
        ),
    );
    assert_eq!(keys(), [1, 1]);
    assert!(run(&f, &format!("map restore {new} {yes}")).contains("ends the authentication"));
    assert_eq!(keys(), [0, 0]);
    run(&f, &format!("{set}; map restore {new} {yes}"));
    assert_eq!(keys(), [1, 0]);
    fs::remove_file(format!("{new}.secrets")).unwrap();
    assert!(run(&f, &format!("map restore {new} {yes}")).contains("has withdrawn are not removed"));
}

#[test]
fn pruned_disk_returns_with_all_of_its_identifiers() {
    let f = Fixture::new();
    let (name, wwn) = (format!("{}/a", f.map_pool), "60014050b7c2a5591f34f0ea6d43d1c5");
    let uuid = "5e0d9b13-27aa-4c8e-8b1f-70f2d4c6a831";
    let disk = json!({"name": name, "size": "4M", "wwn": wwn, "serial": "s", "vendor": "v", "product": "p", "uuid": uuid});
    apply(&f, &json!({"disks": [disk]}), "").data();
    let export = f.lus("export -f json").json();
    for wwn in [Some(wwn), None] {
        apply(&f, &json!({"version": 1}), "").data();
        apply(&f, &json!({"disks": [{"name": name, "id": export["disks"][0]["id"], "wwn": wwn}]}), "").data();
        assert_eq!(f.lus("export -f json").json(), export);
    }
}

#[test]
fn access_that_was_revoked_earlier_does_not_hide_a_read_only_mapping() {
    let (f, other) = (Fixture::new(), "iqn.2026-11.io.lus:other");
    let site = |targets: Value| json!({"disks": [{"name": "null:a", "size": "4M"}], "targets": targets});
    let shared = |name| json!({"name": name, "allow": ["10.0.0.0/8"], "hosts": [HOST], "luns": ["null:a"]});
    let own = |name, lun: Value| json!([{"name": name, "allow": ["10.0.0.0/8"], "hosts": [{"name": HOST, "luns": [lun]}]}]);
    apply(&f, &site(json!([shared(TARGET), shared(other)])), "").data();
    for targets in [own(TARGET, json!({"disk": "null:a", "read_only": true})), json!([])] {
        apply(&f, &site(targets), "").data();
        assert!(apply(&f, &site(own(TARGET, json!("null:a"))), "").failure(1).contains("read-only mapping"));
    }
}

#[test]
fn entry_that_a_restore_has_left_does_not_decide_for_a_renamed_disk() {
    for (first, last) in [("", " --read-only"), (" --read-only", "")] {
        let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
        let file = dir.path().join("map").display().to_string();
        let [old, new] = ["a", "b"].map(|it| format!("{}/{it}", f.map_pool));
        let [before, after] = [&old, &new].map(|disk| format!("{TARGET} {disk} --host {HOST}"));
        run(&f, &format!("target create {TARGET}; host add {TARGET} {HOST}; host auth set {TARGET} {HOST}"));
        run(
            &f,
            &format!("lu create {old} 4M; lun map {before}{first}; map backup {file}; lun unmap {before}"),
        );
        run(&f, &format!("map restore {file} --confirm replace-map,wider-access; lu rename {old} {new}"));
        run(&f, &format!("lun map {after} --replace{last}; lun unmap {after}"));
        assert_eq!(f.lus(&format!("restriction ls --lu {old} -f json")).json(), json!([]));
        assert_eq!(run(&f, &format!("lun map {after}")).contains("keeps the read-only"), first.is_empty());
    }
}

#[test]
fn rules_of_a_removed_host_can_be_changed() {
    let (f, host) = (Fixture::new(), format!("{TARGET} {HOST}"));
    run(&f, &format!("target create {TARGET}"));
    f.lus(&format!("host allow {host} 10.0.0.1")).failure(2);
    run(&f, &format!("host add {host}; host allow {host} 10.0.0.1; host rm {host}"));
    assert!(
        run(&f, &format!("host allow {host} 10.0.0.2; host portals {host} 10.1.0.0/16"))
            .contains("is removed at present")
    );
    let entry = &f.lus("restriction ls -f json").json()[0];
    assert_eq!([&entry["allow"], &entry["portals"]], [&json!(["10.0.0.2"]), &json!(["10.1.0.0/16"])]);
}

#[test]
fn script_that_sets_the_secrets_after_its_apply_can_be_repeated() {
    let (f, spec) = (Fixture::new(), json!({"targets": [{"name": TARGET, "hosts": [HOST]}]}));
    run(&f, &format!("target create {TARGET}"));
    let secrets = || f.lus(&format!("host auth ls {TARGET} -f json")).json().as_array().unwrap().len();
    for (options, is_locked) in [("", false), ("", true), ("--confirm wider-access", false)] {
        run(&f, &format!("target rm {TARGET} --if-exists --yes-i-really-mean-it"));
        let applied = apply(&f, &spec, options);
        assert_eq!(
            (applied.data().contains("random"), secrets()),
            (is_locked, usize::from(is_locked)),
            "{applied:?}"
        );
        run(&f, &format!("host auth set {TARGET} {HOST}"));
    }
}
