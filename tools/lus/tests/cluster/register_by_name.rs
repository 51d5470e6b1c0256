//! `lus host register-by-name`, and the setting in specs, backups and renames.

use lus_map::record::{ANY_ISID, Registration, Reservations};
use lus_map::{Epoch, Holder, LuId};
use serde_json::{Value, json};

use crate::protections::run;
use crate::remembered::apply;
use crate::support::Fixture;

const EBUSY: i32 = 16;
const SETUP: &str = "target create iqn.t; host add iqn.t iqn.h; lu create null:a 1M; lun map iqn.t null:a";

fn is_on(f: &Fixture) -> bool {
    f.lus("host ls iqn.t -f json").json()[0]["register_by_name"] == true
}

fn spec(host: Value) -> Value {
    json!({"disks": [{"name": "null:a", "size": "1M"}], "targets": [{"name": "iqn.t", "luns": ["null:a"], "hosts": [host]}]})
}

/// Stores a registration of the host, as the disk's owner would.
fn register(f: &Fixture, isid: [u8; 6]) {
    let id: LuId = f.lus("lu info null:a -f json").json()["id"].as_str().unwrap().parse().unwrap();
    let holder =
        Holder { daemon: "a".parse().unwrap(), up_from: Epoch(1), addr: "127.0.0.1:0/1".parse().unwrap() };
    let registration =
        Registration { initiator: "iqn.h".to_owned(), isid, target_port: None, key: 1, holder: false };
    let state = Reservations { registrations: vec![registration], ..Reservations::default() };
    f.runtime.block_on(f.records().transition(&id, |record| record.claim(&holder))).unwrap();
    f.runtime.block_on(f.records().transition(&id, |record| record.reserve(&holder, state.clone()))).unwrap();
}

#[test]
fn setting_passes_through_listings_exports_backups_and_renames() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [off, on] = ["off", "on"].map(|name| dir.path().join(name).display().to_string());
    run(&f, &format!("{SETUP}; map backup {off}"));
    assert!(!is_on(&f) && !f.lus("export").data().contains("register_by_name"));
    run(&f, &format!("host register-by-name iqn.t iqn.h on; map backup {on}"));
    assert!(is_on(&f) && f.lus("host info iqn.h").data().contains("by-name"));
    let export = f.lus("export -f json").json();
    for (file, undo) in [(&off, "on"), (&on, "off")] {
        let said = run(&f, &format!("map restore {file} --yes-i-really-mean-it"));
        assert!(said.contains(&format!("lus host register-by-name iqn.t iqn.h {undo}")), "{said}");
        assert_eq!(is_on(&f), undo == "off");
    }
    apply(&f, &spec(json!("iqn.h")), "");
    assert!(!is_on(&f), "--prune restores the default");
    apply(&f, &export, "");
    run(&f, "host rename iqn.t iqn.h iqn.new");
    assert!(is_on(&f));
    run(&f, "target create nqn.s; host add nqn.s nqn.h");
    f.lus("host register-by-name nqn.s nqn.h on").failure(22);
    f.lus("host register-by-name iqn.t iqn.absent on").failure(2);
}

#[test]
fn setting_does_not_change_while_the_host_has_registrations() {
    for (isid, old, new) in [([0x80, 0, 0, 0, 0, 1], "off", "on"), (ANY_ISID, "on", "off")] {
        let f = Fixture::new();
        run(&f, &format!("{SETUP}; host register-by-name iqn.t iqn.h {old}"));
        register(&f, isid);
        assert_eq!(f.lus("lu info null:a").data().contains("iqn.h with any ISID"), old == "on");
        run(&f, &format!("host register-by-name iqn.t iqn.h {old}"));
        let change = format!("host register-by-name iqn.t iqn.h {new}");
        assert!(f.lus(&change).failure(EBUSY).contains("lus lu unreserve null:a"));
        apply(&f, &spec(json!({"name": "iqn.h", "register_by_name": new == "on"})), "").failure(EBUSY);
        run(&f, &format!("lu unreserve null:a --yes-i-really-mean-it; {change}"));
        assert_eq!(is_on(&f), new == "on");
    }
}

#[test]
fn removed_host_gets_its_setting_back_from_a_spec_that_omits_it_and_from_host_add() {
    let (f, file) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, spec(json!("iqn.h")).to_string()).unwrap();
    run(
        &f,
        &format!(
            "{SETUP}; host register-by-name iqn.t iqn.h on; host limit iqn.t iqn.h --iops 100; host rm iqn.t iqn.h"
        ),
    );
    assert_eq!(f.lus("restriction ls --host iqn.h -f json").json()[0]["register_by_name"], true);
    run(&f, &format!("apply -i {}", file.path().display()));
    assert!(is_on(&f) && f.lus("host ls iqn.t").data().contains("100 IOPS"));
    let said = run(&f, "host rm iqn.t iqn.h; host add iqn.t iqn.h");
    assert!(is_on(&f) && said.contains("the registration by name"), "{said}");
}
