//! Commands that change the access of connected hosts. The tests write the records of the sessions themselves.

use lus_map::sessions::{LiveHost, completeness_entry};
use lus_map::{InstanceKey, Timestamp};
use lus_map_store::LoginStore;

use crate::support::Fixture;

const EBUSY: i32 = 16;
const EEXIST: i32 = 17;
const EINVAL: i32 = 22;
const YES: &str = "--yes-i-really-mean-it";

/// A target with the disk `null:a` for all hosts, of which `{target}-1` and `{target}-2` are connected.
fn site(target: &str) -> Fixture {
    let f = Fixture::new();
    f.lus(&format!("target create {target}")).data();
    f.lus("lu create null:a 1M").data();
    f.lus(&format!("lun map {target} null:a --lun 5")).data();
    let (id, up_from) = f.register("a", "127.0.0.1:0/1", &[]);
    f.confirm_as(&(id.clone(), up_from));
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

/// Runs a command in which `T` stands for the target, and compares the losses that it reports. A command that has the
/// confirmation must be refused without it.
#[track_caller]
fn assert_losses(f: &Fixture, target: &str, line: &str, expected: &[&str]) {
    let line = line.replace(" T", &format!(" {target}"));
    if line.contains(YES) {
        f.lus(&line.replace(YES, "")).failure(EBUSY);
    }
    let done = f.lus(&line);
    done.data();
    let said = done.stderr.replace(target, "T").replace(" of target T", "");
    assert_eq!(Vec::from_iter(said.lines().filter_map(|it| it.strip_prefix("connected host "))), expected);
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
        ("--host T-1 --replace --yes-i-really-mean-it", 1, &["T-2 loses null:a (LUN 5)"]),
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
    assert!(f.lus(&format!("host rm nqn.s nqn.s-1 {YES}")).stderr.contains("its keys do not return"));
}

#[test]
fn commands_name_only_the_connected_hosts_that_they_cut_off() {
    let target = "iqn.2026-11.io.lus:t";
    let f = site(target);
    let check = |line: &str, losses: &[&str]| assert_losses(&f, target, line, losses);
    check("host add T T-3", &[]);
    check("target allow T 127.0.0.0/24", &[]);
    check(&format!("target allow T 127.0.0.1 {YES}"), &["T-2 loses any path from 127.0.0.2"]);
    check("target allow T --off", &[]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("targets: [{{name: {target}, allow: [127.0.0.1]}}]\n")).unwrap();
    let refused = f.lus(&format!("apply -i {}", file.path().display()));
    assert!(
        refused.failure(EBUSY).contains("-2 is connected") && !refused.stderr.contains("-1 is connected")
    );
    check("host portals T T-1 192.0.2.1", &["T-1 loses any path to 127.0.1.1"]);
    check("lun unmap T null:a", &["T-1 loses null:a (LUN 5)", "T-2 loses null:a (LUN 5)"]);
    check("lun map T null:a --host T-1", &[]);
    check("lun map T null:a --host T-3 --lun 6", &[]);
    assert!(f.lus(&format!("lun map {target} null:a --replace")).failure(EINVAL).contains("--lun"));
    check("host rm T T-2", &["T-2 loses its access"]);
    std::fs::write(&file, "disks: [{name: 'null:a'}]\n").unwrap();
    check(&format!("apply -i {} --prune --dry-run", file.path().display()), &["T-1 loses its access"]);
    check("lu access null:a read-only", &["T-1 can no longer write to null:a (LUN 5)"]);
    check("lu rm null:a --yes-i-really-mean-it", &["T-1 loses null:a (LUN 5)"]);
    check("target rm T --yes-i-really-mean-it", &["T-1 loses its access"]);
}

#[test]
fn connected_host_is_not_forgotten() {
    let f = site("nqn.s");
    for host in ["nqn.s-1", "*"] {
        assert!(f.lus(&format!("host forget nqn.s {host} {YES}")).failure(EBUSY).contains("nqn.s-1"));
    }
    f.lus(&format!("host forget nqn.s nqn.s-3 {YES}")).data();
}

#[test]
fn apply_asks_before_it_prunes_the_lun_of_a_connected_host() {
    let f = site("nqn.s");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "disks: ['null:a']\ntargets: [{name: nqn.s, hosts: [nqn.s-1, nqn.s-2]}]\n")
        .unwrap();
    let line = format!("apply -i {} --prune", file.path().display());
    assert!(f.lus(&line).failure(EBUSY).contains("would lose null:a (LUN 5)"));
    f.lus(&format!("{line} --confirm disruption")).data();
}
