//! Commands that change the access of connected hosts. The tests write the records of the sessions themselves.

use lus_map::sessions::{LiveHost, completeness_entry};
use lus_map::{InstanceKey, Timestamp};
use lus_map_store::LoginStore;

use crate::support::Fixture;

const EEXIST: i32 = 17;
const EINVAL: i32 = 22;

/// A target with the disk `null:a` for all hosts, of which `{target}-1` and `{target}-2` are connected.
fn site(target: &str) -> Fixture {
    let f = Fixture::new();
    f.lus(&format!("target create {target}")).data();
    f.lus("lu create null:a 1M").data();
    f.lus(&format!("lun map {target} null:a --lun 5")).data();
    let (id, up_from) = f.register("a", "127.0.0.1:0/1", &[]);
    let daemon = InstanceKey { id, up_from };
    for n in 1..=2 {
        f.lus(&format!("host add {target} {target}-{n}")).data();
        let live = LiveHost {
            target: target.parse().unwrap(),
            initiator: format!("{target}-{n}"),
            daemon: daemon.clone(),
            has_own_portal: true,
            floating: [[127, 0, 1, n].into()].into(),
            sources: [[127, 0, 0, n].into()].into(),
            when: Timestamp(1),
        };
        let entries = [(live.omap_key(), live.encode()), completeness_entry(&daemon)]
            .map(|(key, raw)| (key, Some(raw)));
        f.runtime.block_on(LoginStore::new(f.store().objects()).update_sessions(&entries)).unwrap();
    }
    f
}

/// Runs a command in which `T` stands for the target, and compares the losses that it reports.
#[track_caller]
fn assert_losses(f: &Fixture, target: &str, line: &str, expected: &[&str]) {
    let done = f.lus(&line.replace(" T", &format!(" {target}")));
    done.data();
    let said = done.stderr.replace(target, "T").replace(" of target T", "");
    // The daemon exists only in the map, so it confirms nothing.
    let is_preview = line.contains("--dry-run");
    let when = if is_preview { "" } else { ", once all daemons have the change" };
    let expected = Vec::from_iter(expected.iter().map(|loss| format!("{loss}{when}")));
    assert_eq!(Vec::from_iter(said.lines().filter_map(|it| it.strip_prefix("connected host "))), expected);
    assert!(is_preview || expected.is_empty() || said.contains("lus.a did not acknowledge it yet"), "{said}");
}

#[test]
fn mapping_is_replaced_in_one_epoch_and_keeps_its_lun() {
    let f = site("nqn.s");
    let epoch = || f.runtime.block_on(f.store().latest()).unwrap().epoch().0;
    f.lus("host group add nqn.s both nqn.s-1 nqn.s-2").data();
    for options in ["--host nqn.s-1", "--read-only", "--group both --read-only"] {
        assert!(f.lus(&format!("lun map nqn.s null:a {options}")).failure(EEXIST).contains("--replace"));
    }
    for (options, epochs, losses) in [
        ("--group both", 1, &[][..]),
        ("--group both --replace", 0, &[]),
        ("--host T-1 --replace", 1, &["T-2 loses null:a (LUN 5)"]),
        ("--host T-2 --replace", 1, &[]),
        ("--host T-1 --replace --read-only", 1, &["T-1 can no longer write to null:a (LUN 5)"]),
        ("--replace", 1, &[]),
    ] {
        let before = epoch();
        assert_losses(&f, "nqn.s", &format!("lun map T null:a {options}"), losses);
        assert_eq!(epoch() - before, epochs, "{options}");
    }
    let expected = serde_json::json!([{"lun": 5, "lu": "null:a", "host": null, "read_only": false}]);
    assert_eq!(f.lus("lun ls nqn.s -f json").json(), expected);
    assert!(!f.lus("lun ls nqn.s").stderr.contains("kept free"));
    assert!(f.lus("lun map nqn.s null:a --host nqn.s-1").failure(EEXIST).contains("lose the disk"));
    assert!(f.lus("host rm nqn.s nqn.s-1").stderr.contains("keys and address rules do not return"));
}

#[test]
fn commands_name_only_the_connected_hosts_that_they_cut_off() {
    let target = "iqn.2026-11.io.lus:t";
    let f = site(target);
    let check = |line: &str, losses: &[&str]| assert_losses(&f, target, line, losses);
    check("host add T T-3", &[]);
    check("target allow T 127.0.0.0/24", &[]);
    check("target allow T 127.0.0.1", &["T-2 loses any path from 127.0.0.2"]);
    check("target allow T --off", &[]);
    check("host portals T T-1 192.0.2.1", &["T-1 loses any path to 127.0.1.1"]);
    check("lun unmap T null:a", &["T-1 loses null:a (LUN 5)", "T-2 loses null:a (LUN 5)"]);
    check("lun map T null:a --host T-1", &[]);
    check("lun map T null:a --host T-3 --lun 6", &[]);
    assert!(f.lus(&format!("lun map {target} null:a --replace")).failure(EINVAL).contains("--lun"));
    check("host rm T T-2", &["T-2 loses its access"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "disks: [{name: 'null:a'}]\n").unwrap();
    check(&format!("apply -i {} --prune --dry-run", file.path().display()), &["T-1 loses its access"]);
    check("lu access null:a read-only", &["T-1 can no longer write to null:a (LUN 5)"]);
    check("lu rm null:a --yes-i-really-mean-it", &["T-1 loses null:a (LUN 5)"]);
    check("target rm T --yes-i-really-mean-it", &["T-1 loses its access"]);
}
