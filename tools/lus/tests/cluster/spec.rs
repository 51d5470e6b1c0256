//! `lus export` and `lus apply` on a real cluster, without any daemon.

mod confirm;
mod copy;
mod old_files;
mod site;

use std::path::Path;

use lusd_ceph::Image;
use serde_json::{Value, json};

use crate::support::{CommandOutput, Fixture, IMAGES, rbd, run, unique};

const STORE: &str = "iqn.2026-11.com.example:store";
const WEB: &str = "iqn.1994-05.com.redhat:web";

fn apply(f: &Fixture, dir: &Path, spec: &str, options: &str) -> CommandOutput {
    let path = dir.join("spec.yaml");
    std::fs::write(&path, spec).unwrap();
    f.lus(&format!("apply -i {} -f json {options}", path.display()))
}

fn changed(output: &CommandOutput) -> bool {
    output.json()["changed"].as_bool().unwrap()
}

fn names<const N: usize>(kinds: [&str; N]) -> [String; N] {
    kinds.map(|kind| format!("{IMAGES}/{}", unique(kind)))
}

fn size(image: &str) -> Value {
    serde_json::from_str::<Value>(&rbd(&format!("info {image} --format json"))).unwrap()["size"].clone()
}

fn exists(image: &str) -> bool {
    run(std::process::Command::new("rbd").args(["info", image])).code == 0
}

#[test]
fn apply_creates_grows_and_prunes_disks_but_never_deletes_images() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [disk] = names(["spec"]);
    let spec = |size| {
        format!("disks:\n- {{name: {disk}, size: {size}}}\ntargets:\n- name: {STORE}\n  luns: [{disk}]\n")
    };
    assert!(changed(&apply(&f, dir.path(), &spec("8M"), "--dry-run")));
    let late_error = spec("8M") + "  chap: {secret: keep}\n";
    assert!(apply(&f, dir.path(), &late_error, "").failure(2).contains("line 6: target"));
    assert!(!exists(&disk) && f.lus("export -f json").json() == json!({"version": 1}));

    assert!(changed(&apply(&f, dir.path(), &spec("8M"), "")));
    assert!(!changed(&apply(&f, dir.path(), &spec("8M"), "--prune")));
    assert!(changed(&apply(&f, dir.path(), &spec("16M"), "")));
    assert!(apply(&f, dir.path(), &spec("8M"), "--prune").failure(22).contains("never shrinks"));
    assert!(!changed(&apply(&f, dir.path(), "version: 1", "")));
    assert!(changed(&apply(&f, dir.path(), "version: 1", "--prune")));
    assert_eq!((f.lus("export -f json").json(), size(&disk)), (json!({"version": 1}), (16 << 20).into()));
    rbd(&format!("rm {disk} --no-progress"));
}

#[test]
fn export_applied_to_an_empty_map_recreates_the_disks_with_the_same_ids_wwns_and_serials() {
    let (f, other, dir) = (Fixture::new(), Fixture::new(), tempfile::tempdir().unwrap());
    let [plain, released, trashed] = names(["plain", "released", "trashed"]);
    for line in [
        format!("lu create {plain} 8M --block-size 4096 --serial 0123 --vendor no --wwn 5001405000000001"),
        format!("lu create {released} 8M"),
        format!("lu create {trashed} 8M"),
        format!("lu release {released}"),
        format!("lu trash {trashed}"),
        format!("target create {STORE}"),
        format!("lun map {STORE} {plain} --lun 7 --read-only"),
    ] {
        f.lus(&line).message();
    }
    let spec = f.lus("export").data().to_owned();
    assert!(!changed(&apply(&f, dir.path(), &spec, "--prune")));
    assert!(changed(&apply(&other, dir.path(), &spec, "")));
    assert_eq!(other.lus("export").data(), spec);
    for key in ["id", "image_id", "wwn", "serial", "vendor", "block_size", "released"] {
        let values = |f: &Fixture| -> Vec<Value> {
            f.lus("dump -f json").json()["lus"].as_array().unwrap().iter().map(|lu| lu[key].clone()).collect()
        };
        assert_eq!(values(&other), values(&f), "{key}");
    }
    assert!(changed(&apply(&other, dir.path(), "version: 1", "--prune")));
    other.lus(&format!("lu restore {trashed}")).message();
    for image in [plain, released, trashed] {
        rbd(&format!("rm {image} --no-progress"));
    }
}

#[test]
fn apply_removes_a_chap_secret_only_if_the_spec_says_none() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("web.secret"), "\u{feff}first-secret-1\r\n").unwrap();
    std::fs::write(dir.path().join("own.secret"), "second-secret-2").unwrap();
    let spec = |hosts: &str| format!("targets: {{name: {STORE}, open: true, hosts: [{hosts}]}}");
    let chap = |chap: &str| spec(&format!("{{name: {WEB}, chap: {chap}}}"));
    let stored = || f.lus(&format!("host auth ls {STORE} -f json")).json();
    let reflected = chap("{secret_file: web.secret, mutual_secret_file: web.secret}");
    assert!(apply(&f, dir.path(), &reflected, "").failure(22).contains("same secret"));
    assert!(changed(&apply(
        &f,
        dir.path(),
        &chap("{secret_file: web.secret, mutual_secret_file: own.secret}"),
        ""
    )));
    let before = stored();
    assert_eq!(before[0]["mutual_name"], STORE);
    assert!(!changed(&apply(&f, dir.path(), &chap("{secret_file: web.secret}"), "--prune")));
    assert!(!changed(&apply(&f, dir.path(), &spec(WEB), "--prune")));
    // Pruning the host from the spec keeps its CHAP secret, because the host can still log in to the open target.
    assert!(changed(&apply(&f, dir.path(), &spec(""), "--prune")));
    assert_eq!(stored(), before);
    let export = f.lus("export").data().to_owned();
    assert!(export.contains("secret: keep") && !export.contains("-secret-"), "{export}");
    assert!(!changed(&apply(&f, dir.path(), &export, "--prune")));
    assert!(changed(&apply(&f, dir.path(), &chap("none"), "")));
    assert_eq!(stored(), json!([]));
}

#[test]
fn apply_succeeds_after_an_interrupted_image_creation() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [finished, begun] = names(["finished", "begun"]);
    rbd(&format!("create {finished} --size 8M"));
    // Simulate an interrupted creation by deleting the image's header, which librbd writes after registering the name.
    rbd(&format!("create {begun} --size 8M --image-feature exclusive-lock"));
    let id = f.runtime.block_on(f.images().image_id(begun.rsplit('/').next().unwrap())).unwrap().unwrap();
    let removed =
        run(std::process::Command::new("rados").args(["-p", IMAGES, "rm", &Image::header_object_of(&id)]));
    removed.data();
    let spec = format!("disks: [{{name: {finished}, size: 8M}}, {{name: {begun}, size: 8M}}]");
    assert!(changed(&apply(&f, dir.path(), &spec, "")));
    assert!(!changed(&apply(&f, dir.path(), &spec, "")));
    for image in [finished, begun] {
        f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).message();
    }
}
