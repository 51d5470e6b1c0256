//! The removals that need confirmation.

use lus_map::{Epoch, Login, Logins};

use super::{STORE, apply, empty, origin, plan_of};
use crate::removals_in_use;

const OWN: &str = "hosts: {name: HOST, luns: a/a}";
const COMMON: &str = "hosts: HOST, luns: a/a";
const GROUP: &str = "hosts: HOST, groups: {name: g, hosts: HOST, luns: a/a}";

fn spec(target: &str) -> String {
    format!("disks: a/a\ntargets: {{name: {STORE}, {target}}}").replace("HOST", &format!("{STORE}-host"))
}

/// The kinds of object whose removal needs confirmation while `host` is logged in.
fn risky(old: &str, new: &str, host: &str) -> Vec<&'static str> {
    let (before, mut logins) = (apply(&empty(), &spec(old), false).unwrap(), Logins::default());
    let (target, daemon) = (STORE.parse().unwrap(), "a".parse().unwrap());
    logins.insert(Login {
        target,
        initiator: format!("{STORE}-{host}"),
        daemon,
        since: Epoch(1),
        when: origin().when,
    });
    let plan = plan_of(&before, new, true).unwrap();
    let (_, after) = crate::check(&plan, &before, &origin(), &logins).unwrap();
    removals_in_use(&plan, &before, &after, &logins).iter().map(|(removal, _)| removal.kind).collect()
}

#[test]
fn a_removal_needs_confirmation_only_if_a_host_loses_a_disk() {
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
