//! Tests that a script can tell an object that it has created from an older one.

use crate::support::{Fixture, IMAGES, rbd, unique};

#[test]
fn repeated_creation_succeeds_says_so_and_fails_with_the_flag() {
    let f = Fixture::new();
    let [disk, clone, image] = ["disk", "clone", "image"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    rbd(&format!("create {image} --size 8M"));
    for line in [
        "target create iqn.2026-11.com.example:store".to_owned(),
        "target create nqn.2026-11.com.example:fast --serial 1".to_owned(),
        "lu create ram:x 8M".to_owned(),
        format!("lu create {disk} 8M"),
        format!("lu add {image}"),
        format!("lu snap create {disk} monday"),
        format!("lu clone {disk}@monday {clone}"),
    ] {
        assert_eq!(f.lus(&format!("{line} --fail-if-exists -f json")).json()["existed"], false, "{line}");
        assert_eq!(f.lus(&format!("{line} -f json")).json()["existed"], true, "{line}");
        assert_eq!(f.lus(&line).message().contains("its data is older"), line.starts_with("lu"), "{line}");
        assert!(f.lus(&format!("{line} --fail-if-exists")).failure(17).contains("already exists"), "{line}");
    }
    f.lus(&format!("lu rm {clone} --yes-i-really-mean-it")).message();

    // An interrupted clone has left its image, which has the data of that time.
    rbd(&format!("clone --rbd-default-clone-format 2 {disk}@monday {clone}"));
    f.lus(&format!("lu clone {disk}@monday {clone} --fail-if-exists")).failure(17);
    f.lus(&format!("lu info {clone}")).failure(2);
    assert_eq!(f.lus(&format!("lu clone {disk}@monday {clone} -f json")).json()["existed"], true);

    for name in [clone, image, disk] {
        f.lus(&format!("lu snap purge {name}")).message();
        f.lus(&format!("lu rm {name} --yes-i-really-mean-it")).message();
    }
}
