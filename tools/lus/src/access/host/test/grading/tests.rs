use super::super::scratch::{Disk, Subject};
use super::super::script::{Failover, Paths, Untested};
use super::super::traffic::Split;
use super::*;
use crate::testing::lu_id;

const WRITE: u8 = 0x2a;
const CHECK_CONDITION: u8 = 0x02;

fn id(name: &str) -> DaemonId {
    name.parse().unwrap()
}

fn kind(opcode: u8, action: u8, status: u8) -> CommandKind {
    CommandKind { opcode, action, status: Some(status), sense: None }
}

fn check(opcode: u8, action: u8, sense: [u8; 3]) -> CommandKind {
    CommandKind { sense: Some(sense), ..kind(opcode, action, CHECK_CONDITION) }
}

/// An iSCSI host with ALUA and two paths, which only writes.
fn good_host() -> Evidence {
    let [target, host] =
        ["store", "web"].map(|name| format!("iqn.2026-11.com.example:{name}").parse().unwrap());
    let followed =
        |to| Move { to: id(to), has_path: true, io: Some(Split { direct: 99, forwarded: 1 }), seconds: 7 };
    let disk = Disk {
        subject: Subject { target, host },
        name: "rbd/x".parse().unwrap(),
        id: lu_id(1),
        lun: 1,
        wwn: "6024c550".into(),
        group: None,
    };
    Evidence {
        paths: Paths { daemons: [id("a"), id("b")].into(), is_redundant: true, ..Paths::default() },
        moves: vec![followed("b"), followed("a")],
        longest_pause_ms: Some(400),
        commands: [(kind(WRITE, 0, 0), 500), (kind(0xa3, 0x0a, 0), 4)].into(),
        failover: Err(Untested::OtherDisks),
        ..Evidence::new(disk)
    }
}

fn judge(seen: &Evidence) -> Grades {
    let grades = Grades::of(seen, &[], Duration::from_secs(30));
    for GradedItem { finding, .. } in &grades.items {
        assert_eq!(
            finding.remedy.is_some(),
            matches!(finding.grade, Grade::Fail | Grade::NotSeen),
            "{finding:?}"
        );
    }
    assert!(grades.plain().lines().all(|line| line.len() <= 80), "{}", grades.plain());
    grades
}

fn items(seen: &Evidence, grade: Grade) -> Vec<Item> {
    judge(seen).items.iter().filter(|it| it.finding.grade == grade).map(|it| it.item).collect()
}

#[test]
fn unused_features_are_not_seen_and_fail_the_command_only_if_required() {
    let seen = good_host();
    assert_eq!(
        items(&seen, Grade::NotSeen),
        [Item::Ats, Item::Unmap, Item::Xcopy, Item::Reservations, Item::Data, Item::Failover]
    );
    assert!(judge(&seen).plain().ends_with("result: pass (6 items not seen)\n"));
    let failure = Grades::of(&seen, &[Item::Unmap], Duration::from_secs(30)).failure().unwrap();
    assert_eq!(failure.to_string(), "Error ENODATA: the test is incomplete; not seen: UNMAP");
}

#[test]
fn idle_host_does_not_pass() {
    let idle = Evidence { moves: Vec::new(), longest_pause_ms: None, commands: [].into(), ..good_host() };
    assert_eq!((items(&idle, Grade::Pass), judge(&idle).result()), (vec![Item::Paths], "incomplete"));
    let mut stopped = good_host();
    stopped.moves[1].io = None;
    assert_eq!(items(&stopped, Grade::Pass), [Item::Paths, Item::RefusedCommands]);
}

#[test]
fn host_with_one_path_passes_only_if_that_path_can_move() {
    let mut seen = good_host();
    seen.paths = Paths { daemons: [id("a")].into(), unreached: [id("b")].into(), ..Paths::default() };
    (seen.moves[0].has_path, seen.moves[0].io) = (false, Some(Split { direct: 0, forwarded: 50 }));
    assert_eq!(items(&seen, Grade::Fail), [Item::Paths]);
    seen.paths.is_redundant = true;
    assert_eq!(
        (items(&seen, Grade::NotApplicable), judge(&seen).result()),
        (vec![Item::OptimizedPath], "pass")
    );
}

#[test]
fn multipath_without_alua_fails() {
    let mut spreads = good_host();
    spreads.moves[1].io = Some(Split { direct: 50, forwarded: 50 });
    let mut never_asks = good_host();
    never_asks.commands.retain(|kind, _| kind.opcode == WRITE);
    for seen in [&spreads, &never_asks] {
        assert_eq!(items(seen, Grade::Fail), [Item::OptimizedPath]);
    }
    never_asks.disk.subject.target = "nqn.2026-11.com.example:store".parse().unwrap();
    assert_eq!(items(&never_asks, Grade::Fail), [], "NVMe reads the path states from a log page");
}

#[test]
fn long_pause_and_different_checksums_fail() {
    let seen = Evidence { longest_pause_ms: Some(30_001), checksums_match: Some(false), ..good_host() };
    assert_eq!(items(&seen, Grade::Fail), [Item::LongestPause, Item::Data]);
    assert_eq!(judge(&seen).failure().unwrap().errno, Errno::EIO);
}

#[test]
fn errors_fail_their_items_and_regular_answers_do_not() {
    let refused = Item::RefusedCommands;
    for (command, failed) in [
        (check(WRITE, 0, [0x6, 0x2a, 0x06]), &[][..]),
        (kind(WRITE, 0, 0x08), &[]),
        (check(0x89, 0, [0xe, 0x1d, 0]), &[]),
        (check(0x12, 0, [0x5, 0x24, 0]), &[]),
        (check(0x85, 0, [0x5, 0x20, 0]), &[]),
        (check(0x83, 0x10, [0x5, 0x24, 0]), &[]),
        (kind(0x5f, 1, 0x18), &[]),
        (CommandKind { status: None, ..kind(0x00, 0, 0) }, &[]),
        (CommandKind { status: None, ..kind(WRITE, 0, 0) }, &[refused]),
        (check(WRITE, 0, [0x7, 0x27, 0x07]), &[refused]),
        (check(WRITE, 0, [0x5, 0x24, 0]), &[refused]),
        (check(0x93, 0, [0x5, 0x24, 0]), &[]),
        (check(0x89, 0, [0x5, 0x24, 0]), &[]),
        (check(0x42, 0, [0x5, 0x26, 0]), &[]),
        (check(0x83, 0, [0xa, 0x08, 0x04]), &[]),
        (check(0x83, 0, [0xa, 0x0d, 0x02]), &[]),
        (check(0x5f, 2, [0x5, 0x26, 0x04]), &[]),
        (check(0x89, 0, [0x3, 0x11, 0]), &[Item::Ats, refused]),
        (check(0x42, 0, [0x3, 0x0c, 0]), &[Item::Unmap, refused]),
        (check(0x83, 0, [0xa, 0x0d, 0x01]), &[Item::Xcopy, refused]),
        (kind(WRITE, 0, 0x18), &[Item::Reservations]),
    ] {
        let mut seen = good_host();
        seen.commands.insert(command, 1);
        assert_eq!(items(&seen, Grade::Fail), failed, "{command:?}");
        assert_eq!(items(&seen, Grade::Pass).iter().find(|it| it.to_possible_value().is_some()), None);
    }
}

#[test]
fn required_offload_fails_only_if_every_command_was_declined() {
    let mut seen = good_host();
    for (command, result) in [(check(0x83, 0, [0xa, 0x08, 0x04]), "fail"), (kind(0x83, 0, 0), "pass")] {
        seen.commands.insert(command, 1);
        assert_eq!(Grades::of(&seen, &[Item::Xcopy], Duration::from_secs(30)).result(), result);
    }
}

#[test]
fn failover_must_be_neither_late_nor_early() {
    for (target, resumed_ms, reinstated, grade) in [
        ("iqn", Some(10_000), false, Grade::Pass),
        ("iqn", Some(30_001), false, Grade::Fail),
        ("iqn", None, false, Grade::Fail),
        ("iqn", Some(4000), false, Grade::Fail),
        ("iqn", Some(2000), true, Grade::Pass),
        ("nqn", Some(2000), false, Grade::Pass),
    ] {
        let resumed_through = resumed_ms.map(|_| "b".to_owned());
        let failover = Failover {
            silenced: id("a"),
            limit_ms: 30_000,
            gave_up_ms: Some(1900),
            resumed_ms,
            resumed_through,
            reinstated,
            reconnected: true,
        };
        let mut seen = Evidence { failover: Ok(failover), ..good_host() };
        seen.disk.subject.target = format!("{target}.2026-11.com.example:store").parse().unwrap();
        assert!(items(&seen, grade).contains(&Item::Failover), "{target} {resumed_ms:?}");
    }
}

#[test]
fn group_may_provoke_conflicts_and_aborts_but_each_member_needs_paths() {
    let mut seen = good_host();
    seen.members.insert("other".into(), good_host().paths);
    seen.commands.extend([(kind(WRITE, 0, 0x18), 1), (CommandKind { status: None, ..kind(WRITE, 0, 0) }, 1)]);
    assert_eq!(items(&seen, Grade::Fail), []);
    seen.members.insert("third".into(), Paths::default());
    seen.has_aborted_under_load = true;
    assert_eq!(items(&seen, Grade::Fail), [Item::Paths, Item::RefusedCommands]);
}

#[test]
fn test_that_ends_early_neither_passes_nor_blames_the_host() {
    for seen in [good_host(), Evidence::new(good_host().disk)] {
        let seen = Evidence { ended_early: Some(Failure::new(Errno::EINTR, "interrupted")), ..seen };
        assert_eq!(judge(&seen).result(), "incomplete");
    }
}
