//! Tests of the commands on NVMe subsystems that need more than the map.

use lus_map::record::{Registration, Reservations};
use lus_map::{Epoch, Holder, LuId};

use crate::support::{CommandOutput, Fixture, IMAGES, unique};

const EBUSY: i32 = 16;
const EEXIST: i32 = 17;
const SUBSYSTEM: &str = "nqn.2026-11.com.example:Fast";
const UUID: &str = "8ec8f1b2-9e43-4a5f-8b61-6d0c6d2cbd5a";

fn apply(f: &Fixture, spec: &str) -> CommandOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{spec}\n")).unwrap();
    f.lus(&format!("apply -i {}", file.path().display()))
}

#[test]
fn disk_with_an_iscsi_reservation_key_becomes_a_namespace_only_after_unreserve() {
    let f = Fixture::new();
    f.lus(&format!("target create {SUBSYSTEM}")).message();
    f.lus("lu create null:a 1M").data();
    let id: LuId = f.lus("lu info null:a -f json").json()["id"].as_str().unwrap().parse().unwrap();
    let holder =
        Holder { daemon: "a".parse().unwrap(), up_from: Epoch(1), addr: "127.0.0.1:0/1".parse().unwrap() };
    let initiator = "iqn.2026-11.com.example:web".to_owned();
    let registrations =
        vec![Registration { initiator, isid: [0; 6], target_port: None, key: 1, holder: false }];
    let left = Reservations { registrations, ..Reservations::default() };
    f.runtime.block_on(f.records().transition(&id, |record| record.claim(&holder))).unwrap();
    f.runtime.block_on(f.records().transition(&id, |record| record.reserve(&holder, left.clone()))).unwrap();

    let map = format!("lun map {SUBSYSTEM} null:a");
    assert!(f.lus(&map).failure(EBUSY).contains("lus lu unreserve"));
    apply(&f, &format!("targets: [{{name: '{SUBSYSTEM}', luns: ['null:a']}}]")).failure(EBUSY);
    f.lus("lu unreserve null:a --yes-i-really-mean-it").data();
    assert!(f.lus(&map).message().contains("as LUN 1"));
}

#[test]
fn namespace_uuid_of_a_removed_disk_returns_only_with_its_image() {
    let f = Fixture::new();
    let [disk, other] = ["disk", "other"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    let declare = |name: &str| apply(&f, &format!("disks: [{{name: {name}, size: 4M, uuid: {UUID}}}]"));
    let info = |key: &str| f.lus(&format!("lu info {disk} -f json")).json()[key].as_str().unwrap().to_owned();
    declare(&disk).data();
    let wwn = info("wwn");
    f.lus(&format!("lu rm {disk} --keep-image")).data();
    assert!(declare(&other).failure(EEXIST).contains(&format!("has its data in {disk}")));
    f.lus(&format!("lu add {disk} --wwn {wwn}")).data();
    assert_eq!(info("uuid"), UUID);
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
}

#[test]
fn setting_the_serial_of_a_subsystem_keeps_its_model() {
    let f = Fixture::new();
    f.lus(&format!("target create {SUBSYSTEM} --model Lab")).message();
    assert!(
        f.lus(&format!("target create {SUBSYSTEM} --serial S1")).message().contains("'S1' and model 'Lab'")
    );
}
