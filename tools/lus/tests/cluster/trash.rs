//! Disks in RBD's trash, on a real cluster, without any daemon.

use std::process::Command;

use lusd_ceph::{ReadOp, WriteOp};

use crate::support::{Fixture, IMAGES, rbd, run, unique};

#[test]
fn name_of_a_trashed_lu_cannot_be_reused() {
    let f = Fixture::new();
    let [kept, other] = ["kept", "other"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    f.lus(&format!("lu create {kept} 64M")).message();
    f.lus(&format!("lu create {other} 64M")).message();
    f.lus(&format!("lu snap create {other} one")).message();
    let id = |name: &str| f.lus(&format!("lu info {name} -f json")).json()["id"].clone();
    let (kept_id, other_id) = (id(&kept), id(&other));
    f.lus(&format!("lu trash {kept}")).message();

    let advice = format!("lus lu restore {kept}; to remove it permanently: lus lu rm {kept}");
    let refused = |line: String| {
        let output = f.lus(&line);
        assert!(output.failure(17).contains(&advice), "{output:?}");
    };
    refused(format!("lu rename {other} {kept}"));
    refused(format!("lu create {kept} 64M"));
    refused(format!("lu create {kept} 65M"));
    assert_eq!(run(Command::new("rbd").args(["info", &kept])).code, 2, "no image has this name");
    rbd(&format!("create {kept} --size 64M"));
    refused(format!("lu add {kept}"));
    rbd(&format!("rm {kept} --no-progress"));
    assert_eq!((id(&kept), id(&other)), (kept_id.clone(), other_id), "nothing has changed");

    f.lus(&format!("lu restore {kept}")).message();
    assert_eq!(id(&kept), kept_id);
    // Repeating a clone command fails if the clone is in the trash.
    let clone = format!("{IMAGES}/{}", unique("clone"));
    f.lus(&format!("lu clone {other}@one {clone}")).message();
    f.lus(&format!("lu trash {clone}")).message();
    let output = f.lus(&format!("lu clone {other}@one {clone}"));
    assert!(output.failure(17).contains(&format!("lus lu restore {clone}")), "{output:?}");
    f.lus(&format!("lu rm {clone} --yes-i-really-mean-it")).message();
    f.lus(&format!("lu snap rm {other} one")).message();
    // After permanent removal, the name can be reused.
    f.lus(&format!("lu rm {kept} --yes-i-really-mean-it")).message();
    f.lus(&format!("lu rename {other} {kept}")).message();
    f.lus(&format!("lu rm {kept} --yes-i-really-mean-it")).message();
}

/// Sets who moved image `image_id` to the RBD trash. `source` is 0 for a user, 1 for mirroring, or 2 for a migration.
fn set_trash_source(f: &Fixture, image_id: &str, source: u8) {
    const TRASH: &str = "rbd_trash";
    let (pool, key) = (f.images(), format!("id_{image_id}"));
    f.runtime.block_on(async {
        let read = pool.read(TRASH, ReadOp::new().omap_vals_by_keys([&key])).await.unwrap();
        let mut entry = read.omap[&key].to_vec();
        // The source field is byte 6 of the entry, after two version bytes and a four-byte length.
        entry[6] = source;
        pool.write(TRASH, WriteOp::new().omap_set([(key, entry)])).await.unwrap();
    });
}

#[test]
fn image_trashed_by_mirroring_can_be_restored() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("mirrored"));
    f.lus(&format!("lu create {image} 64M")).message();
    let before = f.lus(&format!("lu info {image} -f json")).json();
    let image_id = before["backend"]["image_id"].as_str().unwrap().to_owned();
    f.lus(&format!("lu release {image}")).message();
    rbd(&format!("trash mv {image}"));
    set_trash_source(&f, &image_id, 1);
    assert!(f.lus(&format!("lu reacquire {image}")).failure(2).contains(&format!("lus lu restore {image}")));
    assert!(f.lus(&format!("lu trash {image}")).message().contains("is in the trash"));
    set_trash_source(&f, &image_id, 2);
    let migrated = f.lus(&format!("lu trash {image}"));
    assert!(migrated.failure(2).contains("--image POOL/IMAGE"), "{migrated:?}");
    set_trash_source(&f, &image_id, 1);
    rbd(&format!("create {image} --size 64M"));
    let taken = f.lus(&format!("lu restore {image}"));
    assert!(taken.failure(17).contains(&format!("rbd trash restore {image_id} --image NEW --pool {IMAGES}")));
    rbd(&format!("rm {image} --no-progress"));
    f.lus(&format!("lu restore {image}")).message();
    let after = f.lus(&format!("lu info {image} -f json")).json();
    assert_eq!((&after["id"], &after["backend"]), (&before["id"], &before["backend"]));
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).message();
}
