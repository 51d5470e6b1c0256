//! Tests with oversized files and nonstandard names.

use serde_json::json;

use crate::support::{Fixture, rbd, unique};

#[test]
fn ceph_conf_or_keyring_over_4_mib_is_refused() {
    const EFBIG: i32 = 27;
    let f = Fixture::new();
    let sparse = std::env::temp_dir().join(unique("large"));
    std::fs::File::create(&sparse).unwrap().set_len((4 << 20) + 1).unwrap();
    let files = ["/dev/zero", sparse.to_str().unwrap()];
    let output = ["-c", "-k"].map(|option| files.map(|file| f.lus(&format!("{option} {file} target ls"))));
    std::fs::remove_file(&sparse).unwrap();
    for output in output.iter().flatten() {
        assert!(output.failure(EFBIG).contains("at most 4 MiB"), "{output:?}");
    }
}

#[test]
fn lio_import_keeps_nonstandard_iqns_and_each_block_size_and_reports_a_changed_disk_size() {
    const TARGET: &str = "iqn.2022-00.com.example:store";
    const HOST: &str = "iqn.localhost.hostid.7f000001";
    let f = Fixture::new();
    let [user, kernel] = ["user", "kernel"].map(|kind| format!("rbd/{}", unique(kind)));
    for image in [&user, &kernel] {
        rbd(&format!("create --size 16M {image}"));
    }
    let config = json!({
        "storage_objects": [
            {"name": "u", "plugin": "user", "config": format!("rbd/{user}"), "control": "hw_block_size=4096", "size": 8 << 20, "wwn": "1"},
            {"name": "k", "plugin": "block", "dev": format!("/dev/rbd/{kernel}"), "wwn": "2"},
        ],
        "targets": [{"wwn": TARGET, "fabric": "iscsi", "tpgs": [{
            "luns": [{"index": 0, "storage_object": "/backstores/user/u"}],
            "node_acls": [{"node_wwn": HOST, "mapped_luns": [{"index": 3, "tpg_lun": 0}]}],
        }]}],
    });
    let file = std::env::temp_dir().join(unique("saveconfig"));
    std::fs::write(&file, config.to_string()).unwrap();
    let [first, again] = [(); 2].map(|()| f.lus(&format!("import lio {}", file.display())));
    std::fs::remove_file(&file).unwrap();
    assert!(first.message().contains(&format!("changes: size of disk {user}")), "{first:?}");
    assert!(again.message().contains("already imported"), "{again:?}");
    for (image, bytes) in [(&user, 4096), (&kernel, 512)] {
        let lu = f.lus(&format!("lu info {image} -f json")).json();
        assert_eq!(
            (&lu["block_size"], &lu["physical_block_size"]),
            (&json!(bytes), &json!(bytes)),
            "{image}"
        );
    }
    assert_eq!(f.lus(&format!("lun ls {TARGET} -f json")).json()[0]["host"], HOST);
    assert_eq!(f.lus("dump -f json").json()["required_features"], json!(["extended-names"]));
    for image in [&user, &kernel] {
        rbd(&format!("rm --no-progress {image}"));
    }
}

#[test]
fn import_asks_before_another_image_gets_the_wwn_of_a_deleted_disk() {
    let (f, file) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    let disk = format!("{}/{}", crate::support::IMAGES, unique("successor"));
    std::fs::write(&file, json!({"version": 11, "disks": {&disk: {"wwn": "5"}}}).to_string()).unwrap();
    let import = format!("import ceph-iscsi {}", file.path().display());
    for is_successor in [false, true] {
        rbd(&format!("create --size 4M {disk}"));
        if is_successor {
            assert!(f.lus(&import).failure(1).contains("a deleted disk"));
        }
        f.lus(&format!("{import} {}", if is_successor { "--confirm wider-access" } else { "" })).data();
        f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
    }
}
