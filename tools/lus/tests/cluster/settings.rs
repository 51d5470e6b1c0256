//! Zero detection, NVMe Copy, and limits for reads and writes, through the commands that must keep them.

use serde_json::{Value, json};

use crate::support::{Fixture, IMAGES, rbd, unique};

const EEXIST: i32 = 17;
const EINVAL: i32 = 22;

fn info(f: &Fixture, lu: &str) -> Value {
    f.lus(&format!("lu info {lu} -f json")).json()
}

#[test]
fn zero_detection_is_inherited_by_a_clone_and_by_like_and_can_be_changed() {
    let f = Fixture::new();
    let [disk, clone, like] = ["disk", "clone", "like"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    f.lus(&format!("lu create {disk} 4M --detect-zeroes")).message();
    f.lus(&format!("lu clone {disk} {clone}")).message();
    f.lus(&format!("lu create {like} 4M --like {disk}")).message();
    f.lus(&format!("lu create null:a 4M --like {disk}")).message();
    let states = || {
        let listed = f.lus("lu ls -f json").json();
        listed.as_array().unwrap().iter().filter(|lu| lu["detect_zeroes"] == true).count()
    };
    assert_eq!(states(), 3);
    f.lus("lu detect-zeroes null:a on").failure(EINVAL);
    assert!(f.lus(&format!("lu detect-zeroes {clone} on")).message().contains("until lus lu flatten"));
    f.lus(&format!("lu detect-zeroes {disk} off")).message();
    assert_eq!((states(), &info(&f, &disk)["detect_zeroes"]), (2, &json!(false)));
    f.lus(&format!("lu create {disk} 4M --detect-zeroes")).failure(EEXIST);
    assert!(f.lus("events").data().contains(&format!("lu detect-zeroes {disk} off")));
    for lu in [clone, like, disk] {
        rbd(&format!("snap purge {lu} --no-progress"));
        f.lus(&format!("lu rm {lu} --yes-i-really-mean-it")).message();
    }
}

#[test]
fn disk_that_is_added_again_under_its_wwn_regains_zero_detection_and_its_limits() {
    let f = Fixture::new();
    let disk = format!("{IMAGES}/{}", unique("disk"));
    rbd(&format!("create {disk} --size 4M"));
    f.lus(&format!("lu add {disk} --detect-zeroes")).message();
    f.lus(&format!(
        "lu limit {disk} --read-iops 10 --write-iops 20 --read-bandwidth 8M --write-bandwidth 1G"
    ))
    .message();
    let before = info(&f, &disk);
    let limits = json!({
        "iops": null, "bytes_per_second": null, "burst_seconds": 0, "read_iops": 10, "write_iops": 20,
        "read_bytes_per_second": 8 << 20, "write_bytes_per_second": 1 << 30,
    });
    f.lus(&format!("lu rm {disk} --keep-image")).message();
    f.lus(&format!("lu add {disk} --wwn {}", before["wwn"].as_str().unwrap())).message();
    for found in [before, info(&f, &disk)] {
        assert_eq!((&found["limits"], &found["detect_zeroes"]), (&limits, &json!(true)));
    }
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).message();
}

#[test]
fn copy_is_a_setting_of_subsystems_only() {
    let f = Fixture::new();
    let copy = |target: &str| f.lus(&format!("target info {target} -f json")).json()["copy"].clone();
    let (nqn, iqn) = ("nqn.2026-11.com.example:fast", "iqn.2026-11.com.example:store");
    for target in [nqn, iqn] {
        f.lus(&format!("target create {target}")).message();
    }
    assert_eq!([copy(nqn), copy(iqn)], [json!(false), json!(null)]);
    f.lus(&format!("target copy {iqn} on")).failure(EINVAL);
    for (state, expected) in [("on", true), ("on", true), ("off", false)] {
        f.lus(&format!("target copy {nqn} {state}")).message();
        assert_eq!(copy(nqn), expected);
    }
}
