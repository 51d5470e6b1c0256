//! Tests of which removals by `lus apply` need confirmation because a host is using the disk.

use lus_map::{Epoch, Login, Logins, LusMap};

use super::{STORE, apply, empty, exported, origin, plan_of};
use crate::{END_LINE, lost_at_end, parse, removals_in_use};

const OWN: &str = "hosts: {name: HOST, luns: a/a}";
const COMMON: &str = "hosts: HOST, luns: a/a";
const GROUP: &str = "hosts: HOST, groups: {name: g, hosts: HOST, luns: a/a}";

fn spec(target: &str) -> String {
    format!("disks: a/a\ntargets: {{name: {STORE}, {target}}}").replace("HOST", &format!("{STORE}-host"))
}

/// Plans applying the spec `new` with `--prune` to a target with the settings `old`, while `host` is logged in. Returns
/// the kinds of object, such as "disk", whose removal needs confirmation.
fn risky(old: &str, new: &str, host: &str) -> Vec<&'static str> {
    risky_on(&apply(&empty(), &spec(old), false).unwrap(), new, host)
}

fn risky_on(before: &LusMap, new: &str, host: &str) -> Vec<&'static str> {
    let mut logins = Logins::default();
    let (target, daemon) = (STORE.parse().unwrap(), "a".parse().unwrap());
    logins.insert(Login {
        target,
        initiator: format!("{STORE}-{host}"),
        daemon,
        since: Epoch(1),
        when: origin().when,
    });
    let plan = plan_of(before, new, true).unwrap();
    let (_, after) = crate::check(&plan, before, &origin(), &logins).unwrap();
    let at_end = lost_at_end(&parse(new).unwrap(), before, &after, &logins).map(|_| "end");
    removals_in_use(&plan, before, &after, &logins)
        .iter()
        .map(|(removal, _)| removal.kind)
        .chain(at_end)
        .collect()
}

#[test]
fn pruning_an_object_needs_confirmation_only_if_a_logged_in_host_loses_a_disk() {
    for (old, new, expected) in [
        (OWN, "{}".to_owned(), &["host", "target", "disk"][..]),
        (OWN, spec(""), &["host"]),
        (COMMON, spec("luns: a/a"), &["host"]),
        (GROUP, spec("hosts: HOST"), &["host group"]),
        (COMMON, spec("hosts: HOST").replace("disks: a/a", ""), &["disk"]),
        (GROUP, spec(OWN), &[]),
        (OWN, spec("open: true, luns: a/a"), &[]),
        (OWN, spec("hosts: HOST"), &[]),
        ("hosts: HOST", "{}".to_owned(), &[]),
    ] {
        assert_eq!(risky(old, &new, "host"), expected, "{old} -> {new}");
        assert_eq!(risky(old, &new, "stranger"), [""; 0], "{old} -> {new}");
    }
    assert_eq!(risky("open: true, luns: a/a", "{}", "stranger"), ["target", "disk"]);
}

#[test]
fn truncated_export_without_an_end_marker_needs_confirmation_to_unmap_a_disk_in_use() {
    for target in [OWN, GROUP, "open: true, luns: a/a"] {
        let before = apply(&empty(), &spec(target).replace("a/a", "[a/a, a/b]"), false).unwrap();
        let export = exported(&before);
        let lines: Vec<&str> = export.trim_end().lines().filter(|line| !line.contains("image_id")).collect();
        let cuts = (1..lines.len()).map(|length| lines[..length].join("\n"));
        for cut in cuts.filter(|cut| parse(cut).is_ok()) {
            assert!(!risky_on(&before, &cut, "host").is_empty(), "{cut}");
        }
        // The export ends with two LUNs of two lines each. Split them off, to build files that lack one of them.
        let (head, luns) = lines.split_at(lines.len() - 4);
        let [without_last, without_first] =
            [&luns[..2], &luns[2..]].map(|lun| [head, lun].concat().join("\n"));
        assert_eq!(risky_on(&before, &without_last, "host"), ["end"]);
        for edited in [without_first, format!("{without_last}\n{END_LINE}")] {
            assert!(risky_on(&before, &edited, "host").is_empty(), "{edited}");
        }
    }
}
