use super::super::scratch::{Disk, Subject};
use super::super::script::Paths;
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
    Evidence {
        disk: Disk {
            subject: Subject { target, host },
            name: "rbd/x".parse().unwrap(),
            id: lu_id(1),
            lun: 1,
        },
        paths: Paths { daemons: [id("a"), id("b")].into(), is_redundant: true, ..Paths::default() },
        moves: vec![followed("b"), followed("a")],
        longest_pause_ms: Some(400),
        restarted: None,
        commands: [(kind(WRITE, 0, 0), 500), (kind(0xa3, 0x0a, 0), 4)].into(),
        omitted_commands: 0,
        checksums_match: None,
    }
}

fn judge(seen: &Evidence) -> Verdicts {
    let verdicts = Verdicts::of(seen, &[], Duration::from_secs(30));
    for Verdict { finding, .. } in &verdicts.0 {
        assert_eq!(
            finding.remedy.is_some(),
            matches!(finding.verdict, Grade::Fail | Grade::NotSeen),
            "{finding:?}"
        );
    }
    assert!(verdicts.plain().lines().all(|line| line.len() <= 80), "{}", verdicts.plain());
    verdicts
}

fn items(seen: &Evidence, grade: Grade) -> Vec<Item> {
    judge(seen).0.iter().filter(|it| it.finding.verdict == grade).map(|it| it.item).collect()
}

#[test]
fn unused_features_are_not_seen_and_fail_the_command_only_if_required() {
    let seen = good_host();
    assert_eq!(
        items(&seen, Grade::NotSeen),
        [Item::Ats, Item::Unmap, Item::Xcopy, Item::Reservations, Item::Data]
    );
    assert!(judge(&seen).plain().ends_with("result: pass (5 items not seen)\n"));
    let failure = Verdicts::of(&seen, &[Item::Unmap], Duration::from_secs(30)).failure().unwrap();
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
        (check(0x93, 0, [0x5, 0x24, 0]), &[refused]),
        (check(0x89, 0, [0x5, 0x24, 0]), &[Item::Ats, refused]),
        (check(0x42, 0, [0x5, 0x26, 0]), &[Item::Unmap, refused]),
        (check(0x83, 0, [0xa, 0x0d, 0x02]), &[Item::Xcopy, refused]),
        (kind(WRITE, 0, 0x18), &[Item::Reservations]),
    ] {
        let mut seen = good_host();
        seen.commands.insert(command, 1);
        assert_eq!(items(&seen, Grade::Fail), failed, "{command:?}");
        assert_eq!(items(&seen, Grade::Pass).iter().find(|it| it.to_possible_value().is_some()), None);
    }
}
