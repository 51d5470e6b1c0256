//! Disks in RBD's trash, on a real cluster, without any daemon.

use std::process::Command;

use lusd_ceph::{ReadOp, WriteOp};

use crate::protections::run as run_all;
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

#[test]
fn restore_brings_back_each_mapping_whose_host_or_group_remains() {
    let f = Fixture::new();
    let [disk, other] = ["disk", "other"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    run_all(
        &f,
        &format!(
            "lu create {disk} 4M; lu create {other} 4M; target create iqn.t; target create iqn.u; \
             host add iqn.t iqn.node iqn.backup iqn.other; host group add iqn.t nodes iqn.node; \
             lun map iqn.t {disk} --group nodes --lun 40; lun map iqn.t {disk} --host iqn.backup --lun 7 --read-only; \
             lun map iqn.u {disk} --lun 3"
        ),
    );
    let (trash, restore) = (format!("lu trash {disk} --yes-i-really-mean-it"), format!("lu restore {disk}"));
    let before = f.lus("export").data().to_owned();
    assert!(f.lus(&format!("lu trash {disk}")).failure(16).contains("read-only LUN 7 of host iqn.backup"));
    run_all(&f, &format!("{trash}; {trash}; {restore}; {restore}"));
    assert_eq!(f.lus("export").data(), before);

    // Another machine may have a name that was removed and added again.
    run_all(
        &f,
        &format!(
            "{trash}; host rm iqn.t iqn.backup; host add iqn.t iqn.backup; lun map iqn.u {other} --lun 3"
        ),
    );
    let restored = f.lus(&restore);
    assert!(restored.failure(17).contains("not mapped as LUN 3 of all hosts"), "{restored:?}");
    let luns = || {
        let all = f.lus("lun ls -f json").json();
        let own = all.as_array().unwrap().iter().filter(|it| it["lu"] == disk);
        Vec::from_iter(own.map(|it| it["lun"].as_u64().unwrap()))
    };
    assert_eq!(luns(), [40]);
    run_all(&f, &format!("{trash}; {restore} --unmapped; {restore}; {trash}; {restore}"));
    assert_eq!(luns(), [0; 0]);

    let folder = tempfile::tempdir().unwrap();
    let spec = folder.path().join("spec.yaml");
    run_all(&f, &format!("lun map iqn.u {disk} --lun 9"));
    for (options, left) in [("", &[9][..]), ("--prune --dry-run", &[9]), ("--prune", &[])] {
        run_all(&f, &trash);
        std::fs::write(&spec, f.lus("export").data()).unwrap();
        let said = f.lus(&format!("apply -i {} {options}", spec.display()));
        said.data();
        assert_eq!(said.stdout.contains("no longer maps it as LUN 9"), !options.is_empty(), "{said:?}");
        run_all(&f, &restore);
        assert_eq!(luns(), left, "{options}");
    }
    run_all(&f, &format!("lu rm {disk} {other} --yes-i-really-mean-it"));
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
