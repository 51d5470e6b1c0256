//! Tests that applying an outdated export never gives a disk's ID, WWN or serial to an image with different data.

use super::changed;
use super::site::{REALLY, Site, without};
use crate::support::run;

const SWAP: &str = "rbd mv POOL/a POOL/c; rbd mv POOL/b POOL/a; rbd mv POOL/c POOL/b";

/// Creates a [`Site`] with the disk `POOL/a`. Returns the site and two versions of its `lus export` output: in the
/// current format and in that of LUS 0.3.
fn exported() -> (Site, [String; 2]) {
    let site = Site::new();
    let export = site.run("lu create POOL/a 8M; export");
    let of_0_3 = without(&export, &["image_id", "object_size", "# lus export"]);
    (site, [export, of_0_3])
}

#[track_caller]
fn all_refused(site: &Site, files: &[String], message: &str) {
    for file in files {
        site.refuses(file, REALLY, 17, message);
    }
}

fn lose_map(site: &Site) {
    let rados =
        |words: &[&str]| run(std::process::Command::new("rados").args(["-p", &site.f.map_pool]).args(words));
    for object in rados(&["ls"]).data().lines().filter(|name| name.starts_with("lu")) {
        rados(&["rm", object]).data();
    }
}

#[test]
fn old_export_is_refused_with_the_images_new_name_if_it_was_renamed_or_trashed() {
    let (site, files) = exported();
    site.run("lu rename POOL/a POOL/b; lu release POOL/b");
    assert!(!changed(&site.apply(&files[0], "--prune")));
    site.apply("{}", "--prune").data();
    all_refused(&site, &files, "its data in POOL/b");
    all_refused(&site, &[without(&files[1], &["id"])], "its data in POOL/b");
    site.needs_confirmation("disks: {name: POOL/a, size: 8M}", "", 1, "its data in POOL/b");
    // Copy the image to its old name. The copy inherits the metadata with the disk's ID, but `lus apply` must refuse
    // it.
    site.run("rbd cp POOL/b POOL/a");
    all_refused(&site, &files, "its data in POOL/b");
    site.run("rbd rm POOL/a; rbd trash mv POOL/b");
    let output = site.apply(&files[1], "");
    site.run(output.failure(17).lines().next().unwrap().rsplit_once(": ").unwrap().1);
    let renamed = files[0].replace("/a\n", "/b\n");
    site.apply(&renamed, "").data();
    assert_eq!(site.run("export"), renamed);
}

#[test]
fn old_export_cannot_re_add_a_disk_whose_image_was_migrated_until_it_is_migrated_back() {
    let (site, files) = exported();
    site.run("rbd namespace create POOL/far; lu release POOL/a; rbd migration prepare POOL/a POOL/far/a");
    site.run("rbd migration execute POOL/far/a; rbd migration commit POOL/far/a");
    site.run("lu reacquire POOL/a --image POOL/far/a");
    assert!(!changed(&site.apply(&files[0], "--prune")));
    site.apply("{}", "--prune").data();
    all_refused(&site, &files, "its data in POOL/far/a");
    site.run(
        "rbd migration prepare POOL/far/a POOL/a; rbd migration execute POOL/a; rbd migration commit POOL/a",
    );
    assert!(changed(&site.apply(&files[0], "")));
}

#[test]
fn old_export_cannot_recreate_a_deleted_disk_as_an_empty_image_with_the_same_id() {
    let (site, files) = exported();
    site.run(&format!("lu rm POOL/a {REALLY}"));
    all_refused(&site, &files, "a new, empty POOL/a");
    site.apply(&without(&files[0], &["id", "wwn"]), "--dry-run").data();
    // A spec without the deleted disk's `id` may reuse its WWN, because its data is gone and no host still sees it.
    site.apply(&without(&files[1], &["id"]), "--dry-run").data();
    site.run("rbd create POOL/a --size 8M");
    all_refused(&site, &files, "the image POOL/a");
    let output = site.apply(&files[1], "");
    let advice = output.failure(17).rsplit('\'').nth(1).unwrap();
    assert!(changed(&site.apply(&format!("{}    {advice}\n", files[1]), "")));
}

#[test]
fn apply_refuses_an_export_made_before_two_images_swapped_names_even_if_the_map_is_lost() {
    let (site, files) = exported();
    lose_map(&site);
    site.run(&format!("rbd create POOL/b --size 8M; {SWAP}"));
    all_refused(&site, &files[..1], "its data in POOL/b");
    site.run(SWAP);
    assert!(changed(&site.apply(&files[1], "")));
    site.run(&format!("lu rm POOL/a --keep-image; {SWAP}"));
    lose_map(&site);
    all_refused(&site, &files, "its data in POOL/b");
}

#[test]
fn applying_an_export_made_before_two_disks_swapped_names_does_not_swap_their_luns() {
    let site = Site::new();
    let spec = "disks: [{name: POOL/a, size: 8M}, {name: POOL/b, size: 16M}]\ntargets: {name: STORE, luns: [POOL/a, POOL/b]}";
    site.apply(spec, "").data();
    let export = site.run("export");
    site.run("lu rename POOL/a POOL/c; lu rename POOL/b POOL/a; lu rename POOL/c POOL/b");
    assert!(!changed(&site.apply(&export, "--prune")));
    site.run("lun unmap STORE POOL/b");
    site.refuses(&export, "", 22, "is now POOL/b, and another disk has its name");
    site.apply("{}", "--prune").data();
    all_refused(&site, &[export], "its data in POOL/b");
}

#[test]
fn apply_just_after_rbd_rename_does_not_map_the_renamed_disk() {
    let site = Site::new();
    site.run("lu create POOL/a 8M; rbd mv POOL/a POOL/b; rbd create POOL/a --size 8M");
    let spec = "disks: POOL/a\ntargets: {name: STORE, luns: [POOL/a]}";
    for flags in ["--dry-run", ""] {
        let refused = site.apply(spec, flags);
        assert!(refused.failure(17).contains("both an image and a former name"), "{refused:?}");
    }
}

#[test]
fn apply_refuses_a_disks_former_name_that_another_image_now_has() {
    let (site, files) = exported();
    site.run("lu rename POOL/a POOL/b");
    assert!(!changed(&site.apply("disks: POOL/a", "--prune")));
    site.refuses("disks: {name: POOL/a, size: 64M}", "", 22, "POOL/a is a former name of POOL/b");
    site.run("rbd create POOL/a --size 8M");
    site.refuses("disks: POOL/a", "--prune", 17, "both an image and a former name of POOL/b");
    assert!(!changed(&site.apply(&files[0], "--prune")));
}

#[test]
fn removed_disks_wwn_or_serial_cannot_be_reused_while_a_host_that_saw_it_is_logged_in() {
    let site = Site::new();
    let disks = ["{name: POOL/a, size: 8M, wwn: '5001405000000001'}", "{name: 'ram:r', size: 8M, serial: r}"];
    let spec = format!(
        "disks: [{}]\ntargets: {{name: STORE, open: true, luns: [POOL/a, 'ram:r']}}",
        disks.join(", ")
    );
    site.apply(&spec, "").data();
    site.log_in();
    site.apply("{}", &format!("--prune {REALLY}")).data();
    site.run("rbd rm POOL/a");
    all_refused(&site, &disks.map(|disk| format!("disks: {disk}")), "a host that is logged in");
}
