//! Tests that removing a missing object fails with ENOENT, but succeeds with `--if-exists`.

use crate::support::{Fixture, IMAGES, unique};

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EBUSY: i32 = 16;
const TARGET: &str = "iqn.2026-11.com.example:store";
const HOST: &str = "iqn.2026-11.com.example:web";

#[test]
fn if_exists_makes_removing_a_missing_object_succeed_but_does_not_hide_other_errors() {
    let f = Fixture::new();
    let disk = format!("{IMAGES}/{}", unique("disk"));
    for line in [
        format!("target create {TARGET}"),
        format!("host add {TARGET} {HOST}"),
        format!("host group add {TARGET} esx"),
        format!("lu create {disk} 16M"),
        format!("lu snap create {disk} monday"),
        format!("lun map {TARGET} {disk}"),
    ] {
        f.lus(&line).message();
    }
    f.lus(&format!("target rm {TARGET} --if-exists")).failure(EBUSY);

    let removes = |line: String| {
        let first = f.lus(&format!("{line} --if-exists"));
        assert!(!first.message().contains("nothing to do"), "{line}: {first:?}");
        f.lus(&line).failure(ENOENT);
        let again = f.lus(&format!("{line} --if-exists"));
        assert!(again.message().ends_with("nothing to do"), "{line}: {again:?}");
    };
    removes(format!("lun unmap {TARGET} {disk}"));
    removes(format!("lu snap rm {disk} monday"));
    f.lus(&format!("lu rm {disk} --if-exists")).failure(EPERM);
    removes(format!("lu rm {disk} --yes-i-really-mean-it"));
    removes(format!("host group rm {TARGET} esx"));
    removes(format!("host rm {TARGET} {HOST}"));
    removes(format!("target rm {TARGET}"));

    for line in [
        "daemon rm nosuch".to_owned(),
        "discovery auth rm".to_owned(),
        format!("target auth rm {TARGET}"),
        format!("host auth rm {TARGET} {HOST}"),
        format!("lu snap rm {disk} monday"),
    ] {
        f.lus(&line).failure(ENOENT);
        f.lus(&format!("{line} --if-exists")).message();
    }
}

#[test]
fn missing_map_pool_is_an_error_even_with_if_exists() {
    Fixture::without_pool().lus(&format!("target rm {TARGET} --if-exists")).failure(ENOENT);
}
