//! Tests that a command which is asked for new data never succeeds with older data.

use crate::protections::run;
use crate::support::{Fixture, IMAGES, rbd, unique};

const EEXIST: i32 = 17;

fn write(image: &str) {
    rbd(&format!("bench --io-type write --io-size 4K --io-total 4K {image}"));
}

#[track_caller]
fn assert_refused(f: &Fixture, line: &str) {
    assert!(f.lus(line).failure(EEXIST).contains("its data is older"), "{line}");
    assert_eq!(f.lus(&format!("{line} --if-not-exists -f json")).json()["existed"], true, "{line}");
}

#[test]
fn repeated_creation_succeeds_only_while_the_object_is_like_a_new_one() {
    let f = Fixture::new();
    let [disk, empty, clone, image] =
        ["disk", "empty", "clone", "image"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    rbd(&format!("create {image} --size 8M"));
    run(&f, &format!("lu create {disk} 8M"));
    write(&disk);
    run(&f, &format!("lu snap create {disk} monday"));
    let (create, cloning) = (format!("lu create {empty} 8M"), format!("lu clone {disk}@monday {clone}"));
    for line in [
        "target create iqn.2026-11.com.example:store",
        "target create nqn.2026-11.com.example:fast --serial 1",
        "lu create null:x 8M",
        &format!("lu add {image}"),
        &create,
        &cloning,
    ] {
        assert_eq!(f.lus(&format!("{line} --fail-if-exists -f json")).json()["existed"], false, "{line}");
        assert_eq!(f.lus(&format!("{line} -f json")).json()["existed"], true, "{line}");
        assert!(
            f.lus(&format!("{line} --fail-if-exists")).failure(EEXIST).contains("already exists"),
            "{line}"
        );
    }
    assert_refused(&f, &format!("lu snap create {disk} monday"));
    // The clone has no data of its own, but reads that of its parent.
    assert_refused(&f, &format!("lu create {clone} 8M"));
    for (name, line) in [(&empty, &create), (&clone, &cloning)] {
        write(name);
        assert_refused(&f, line);
    }
    run(&f, &format!("lu rm {clone} --yes-i-really-mean-it; lu clone {disk} {clone}"));
    assert_refused(&f, &format!("lu clone {disk} {clone}"));
    run(&f, &format!("lu rm {clone} --yes-i-really-mean-it"));

    // An interrupted clone has left its image.
    rbd(&format!("clone --rbd-default-clone-format 2 {disk}@monday {clone}"));
    f.lus(&format!("{cloning} --fail-if-exists")).failure(EEXIST);
    f.lus(&format!("lu info {clone}")).failure(2);
    assert_eq!(f.lus(&format!("{cloning} -f json")).json()["existed"], true);

    for name in [clone, image, empty, disk] {
        run(&f, &format!("lu snap purge {name} --confirm data-loss; lu rm {name} --yes-i-really-mean-it"));
    }
}

#[test]
fn snapshot_of_a_command_that_has_died_counts_for_its_retry() {
    use lus_map::change::operation::{Begin, begin};
    use lus_map::operation::Operation;

    let (f, disk) = (Fixture::new(), format!("{IMAGES}/{}", unique("disk")));
    let line = format!("lu snap create {disk} monday");
    run(&f, &format!("lu create {disk} 8M; {line}"));
    let store = f.store();
    let request = Begin {
        lu: f.runtime.block_on(store.latest()).unwrap().lus().next().unwrap().id,
        operation: Operation::Snapshot,
        command: format!("lus {line}"),
        by: "127.0.0.1:0/77".parse().unwrap(),
        observed: Default::default(),
        replaces: Vec::new(),
    };
    f.runtime.block_on(store.update(|map, origin| begin(map, origin, &request))).unwrap();
    assert_eq!(f.lus(&format!("{line} -f json")).json()["existed"], false);
    f.lus(&line).failure(EEXIST);
    run(&f, &format!("lu snap rm {disk} monday; lu rm {disk} --yes-i-really-mean-it"));
}
