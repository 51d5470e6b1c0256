//! Names with invisible characters: no command creates one, and those that exist stay usable.

use crate::support::{Fixture, IMAGES, rbd, unique};

const EINVAL: i32 = 22;
const MARK: char = '\u{feff}';

#[test]
fn no_command_creates_a_name_with_an_invisible_character() {
    const SUBSYSTEM: &str = "nqn.2026-11.io.lus:store";
    let (f, spec) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    let disk = format!("{IMAGES}/{}", unique("visible"));
    std::fs::write(&spec, format!("disks:\n- {{name: '{disk}-new ', size: 4M}}\n")).unwrap();
    for line in [
        format!("lu create {disk} 4M"),
        format!("lu snap create {disk} s"),
        format!("lu group create db {disk}"),
        format!("target create {SUBSYSTEM}"),
        format!("host add {SUBSYSTEM} {SUBSYSTEM}-web"),
    ] {
        f.lus(&line).data();
    }
    for line in [
        format!("lu create {disk}{MARK} 4M"),
        format!("lu clone {disk}@s {disk}{MARK}"),
        format!("lu rename {disk} {disk}{MARK}"),
        format!("lu snap create {disk} s{MARK}"),
        format!("lu snap hold {disk} s --tag tape{MARK}"),
        format!("lu group snap create db g{MARK}"),
        format!("target create {SUBSYSTEM}{MARK}"),
        format!("host add {SUBSYSTEM} {SUBSYSTEM}-web{MARK}"),
        format!("host rename {SUBSYSTEM} {SUBSYSTEM}-web {SUBSYSTEM}-web{MARK}"),
        format!("apply -i {} --dry-run", spec.path().display()),
    ] {
        assert!(f.lus(&line).failure(EINVAL).contains("invisible character"), "{line}");
    }
    f.lus("lu group rm db").data();
    f.lus(&format!("lu snap purge {disk} --yes-i-really-mean-it")).data();
    assert!(
        f.lus(&format!("lu migrate {disk} {disk}{MARK}")).failure(EINVAL).contains("invisible character")
    );
    f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
}

#[test]
fn existing_name_with_an_invisible_character_is_shown_renamed_and_removed() {
    let f = Fixture::new();
    let [renamed, removed] = ["renamed", "removed"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    for disk in [&renamed, &removed] {
        rbd(&format!("create --size 4M {disk}{MARK}"));
        f.lus(&format!("lu add {disk}{MARK}")).data();
        assert!(f.lus("lu ls").data().contains(&format!(r"{disk}\u{{feff}}")));
    }
    f.lus(&format!("lu rename {renamed}{MARK} {renamed}")).data();
    for disk in [renamed, format!("{removed}{MARK}")] {
        f.lus(&format!("lu rm {disk} --yes-i-really-mean-it")).data();
    }
}
