//! Tests that removing a missing object fails with ENOENT, but succeeds with `--if-exists`.

use crate::protections::run;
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

#[test]
fn each_removal_can_be_repeated_while_similar_objects_stay() {
    let f = Fixture::new();
    let disk = format!("{}/a", f.map_pool);
    run(&f, "target create nqn.s; host add nqn.s nqn.a; host add nqn.s nqn.b; host tls set nqn.s nqn.a");
    run(
        &f,
        &format!("lu create {disk} 4M; lun map nqn.s {disk} --host nqn.a; lun map nqn.s {disk} --host nqn.b"),
    );
    run(&f, &format!("host group add nqn.s g nqn.a nqn.b; lu group add g {disk}"));
    for line in [
        &format!("lun unmap nqn.s {disk} --host nqn.a"),
        "host group rm nqn.s g nqn.a",
        "host tls rm nqn.s nqn.a",
        "host tls rm nqn.s nqn.absent",
        "host auth rm nqn.s nqn.absent",
        "portal rm 127.0.0.9",
        "lu group snap rm g absent",
        &format!("lu schedule rm {disk}"),
        &format!("lu group rm g {disk}"),
        "lu group rm g",
    ] {
        run(&f, &format!("{line} --if-exists; {line} --if-exists"));
    }
    // These hosts still see the disk.
    f.lus(&format!("lun unmap nqn.s {disk} --if-exists")).failure(ENOENT);
    run(&f, &format!("lun map nqn.s {disk} --replace"));
    f.lus(&format!("lun unmap nqn.s {disk} --host nqn.a --if-exists")).failure(ENOENT);
}
