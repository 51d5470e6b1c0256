//! Commands that must not claim more than they do, or stop halfway.

use lus_map::PLACEHOLDER_IQN;
use serde_json::{Value, json};

use crate::protections::run;
use crate::remembered::apply;
use crate::support::Fixture;

const TARGET: &str = "iqn.2026-11.io.lus:t";
const HOST: &str = "iqn.2026-11.io.lus:h";

#[test]
fn unmap_for_a_group_fails_while_its_members_keep_the_disk() {
    let f = Fixture::new();
    run(
        &f,
        &format!(
            "target create {TARGET}; host add {TARGET} {HOST}; host group add {TARGET} g {HOST}; lu create null:a 4M"
        ),
    );
    let unmap = format!("lun unmap {TARGET} null:a --group g --if-exists");
    run(&f, &unmap);
    for audience in [String::new(), format!("--host {HOST}"), "--group g".to_owned()] {
        run(&f, &format!("lun map {TARGET} null:a --replace {audience}"));
        assert!(f.lus(&format!("{unmap} --lun 5")).failure(2).contains("it is LUN 0"));
    }
    run(&f, &format!("{unmap}; {unmap}"));
}

#[test]
fn removal_from_an_open_target_does_not_claim_to_lock_the_host_out() {
    let (f, host) = (Fixture::new(), format!("{TARGET} {HOST}"));
    run(&f, &format!("target create {TARGET} --open; host add {host}; lu create null:a 4M"));
    let fence = format!("host rm {host} --if-exists");
    run(&f, &format!("lun map {TARGET} null:a --host {HOST}; {fence} --yes-i-really-mean-it"));
    run(&f, &format!("host add {host}; lun map {TARGET} null:a"));
    for line in
        [fence.clone(), format!("{fence} --yes-i-really-mean-it"), format!("host rename {host} {HOST}2")]
    {
        assert!(f.lus(&line).failure(1).contains("is open"), "{line}");
    }
    assert!(run(&f, &format!("host rm {host} --keep-access")).contains("can still log in"));
    f.lus(&fence).failure(1);
}

#[test]
fn revocation_fails_until_the_daemon_has_confirmed_it_although_it_is_stored() {
    let f = Fixture::new();
    run(&f, &format!("target create {TARGET}; lu create null:a 4M"));
    let daemon = f.register("a", "10.0.0.1:0/1", &[]);
    run(&f, &format!("lun map {TARGET} null:a"));
    let unmap = format!("lun unmap {TARGET} null:a --if-exists");
    for _ in 0..2 {
        f.lus(&unmap).unconfirmed();
        assert_eq!(f.lus("lun ls -f json").json(), json!([]));
    }
    f.confirm_as(&daemon);
    run(&f, &unmap);
}

#[test]
fn removal_of_a_host_or_target_that_has_a_secret_needs_a_confirmation() {
    let (f, host) = (Fixture::new(), format!("{TARGET} {HOST}"));
    run(
        &f,
        &format!("target create {TARGET}; host add {host}; host auth set {host}; target auth set {TARGET}"),
    );
    for removal in [format!("host rm {host}"), format!("target rm {TARGET}")] {
        assert!(f.lus(&removal).failure(1).contains("deletes the secrets"), "{removal}");
        run(&f, &format!("{removal} --yes-i-really-mean-it"));
    }
}

#[test]
fn missing_value_of_a_template_removes_no_secret_without_a_confirmation() {
    let f = Fixture::new();
    let spec = |chap: Value| json!({"targets": [{"name": TARGET, "hosts": [{"name": HOST, "chap": chap}]}]});
    apply(&f, &spec(json!("None")), "").data();
    run(&f, &format!("host auth set {TARGET} {HOST} --mutual"));
    for chap in [json!("None"), json!({"secret": "keep", "mutual_secret": "None"})] {
        assert!(apply(&f, &spec(chap), "").failure(1).contains("write 'none'"));
    }
    apply(&f, &spec(json!("none")), "").data();
}

#[test]
fn placeholder_always_has_a_secret_which_no_spec_contains() {
    let f = Fixture::new();
    let placeholder = json!({"name": PLACEHOLDER_IQN, "chap": {"secret": "keep"}});
    apply(&f, &json!({"targets": [{"name": TARGET, "hosts": [placeholder]}]}), "").data();
    f.lus(&format!("host auth rm {TARGET} {PLACEHOLDER_IQN}")).failure(22);
    let export = f.lus("export -f json").json();
    assert!(!export.to_string().contains("chap"), "{export}");
    assert_eq!(apply(&f, &export, "-f json").json()["changed"], false);
    assert!(f.lus(&format!("host auth ls {TARGET}")).data().contains(PLACEHOLDER_IQN));
}

#[test]
fn swap_of_two_luns_changes_nothing_while_a_daemon_does_not_respond() {
    let f = Fixture::new();
    let spec = |names: [&str; 2]| {
        let luns = [0, 1].map(|lun| json!({"lun": lun, "disk": names[lun]}));
        json!({"disks": names.map(|name| json!({"name": name, "size": "4M"})), "targets": [{"name": TARGET, "luns": luns}]})
    };
    apply(&f, &spec(["null:a", "null:b"]), "").data();
    f.register("a", "10.0.0.1:0/1", &[]);
    let before = f.lus("export -f json").json();
    assert!(apply(&f, &spec(["null:b", "null:a"]), "").failure(11).contains("lus.a did not respond"));
    assert_eq!(f.lus("export -f json").json(), before);
}
