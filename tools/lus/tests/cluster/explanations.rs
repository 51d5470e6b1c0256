//! Messages that explain a probable mistake.

use crate::support::{Fixture, IMAGES, unique};

const EINVAL: i32 = 22;

#[test]
fn size_beyond_the_object_map_is_refused_with_the_object_size_that_suffices() {
    let (f, disk) = (Fixture::new(), format!("{IMAGES}/{}", unique("huge")));
    assert!(f.lus(&format!("lu create {disk} 1P")).failure(EINVAL).contains("--object-size 8M"));
    f.lus(&format!("lu create {disk} 4M")).data();
    assert!(f.lus(&format!("lu resize {disk} 1P")).failure(EINVAL).contains("--object-size 8M"));
    assert!(
        f.lus(&format!("lu resize {disk} 8P")).failure(EINVAL).contains("without the feature object-map")
    );
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
}

#[test]
fn release_with_another_tag_names_the_remaining_hold() {
    let (f, disk) = (Fixture::new(), format!("{IMAGES}/{}", unique("held")));
    f.lus(&format!("lu create {disk} 4M")).data();
    f.lus(&format!("lu snap create {disk} s")).data();
    f.lus(&format!("lu snap hold {disk} s --tag nightly")).data();
    let release = |tag: &str| f.lus(&format!("lu snap release {disk} s --tag {tag}"));
    assert!(release("weekly").message().contains("still held by 'nightly'"));
    assert!(!release("nightly").message().contains("still held"));
    f.lus(&format!("lu snap purge {disk} --confirm data-loss")).data();
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
}

#[test]
fn unfilled_template_in_the_name_of_a_new_image_gets_a_warning() {
    let (f, file) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    let names = [
        ("{{ vm }}", true),
        ("disk-${N}", true),
        ("$VM-root", true),
        ("<%= host %>", true),
        ("share$", false),
    ];
    let disks = names.map(|(name, _)| format!("- {{name: '{IMAGES}/{name}', size: 4M}}\n"));
    std::fs::write(&file, format!("disks:\n{}", disks.concat())).unwrap();
    let planned = f.lus(&format!("apply -i {} --dry-run", file.path().display()));
    planned.data();
    for (name, warns) in names {
        assert_eq!(planned.stderr.contains(&format!("{name}' looks like a template")), warns, "{planned:?}");
    }
}

#[test]
fn release_warns_if_the_disk_can_hide_others_of_an_iscsi_target() {
    const TARGET: &str = "iqn.2026-11.io.lus:pool";
    let (f, disk) = (Fixture::new(), format!("{IMAGES}/{}", unique("pooled")));
    f.lus(&format!("lu create {disk} 4M")).data();
    f.lus("lu create null:other 4M").data();
    f.lus(&format!("target create {TARGET}")).data();
    for (mapped, warns) in [(disk.as_str(), false), ("null:other", true)] {
        f.lus(&format!("lun map {TARGET} {mapped}")).data();
        let released = f.lus(&format!("lu release {disk}"));
        assert_eq!(released.message().contains("stops a libvirt pool"), warns, "{released:?}");
    }
    f.lus(&format!("target rm {TARGET} --yes-i-really-mean-it")).data();
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
}
