//! Tests of the watch detector's rules. Each test shows that without its rule, a daemon is wrongly declared down.

use super::*;
use crate::change::flags;
use crate::testing::{addr, first, id, led_by, map_of, registered, start, then, without};

/// When (in milliseconds) the detector first declared a daemon down, and which daemon, if any.
type FirstVerdict = Option<(u64, String)>;

/// One poll: its time and duration in milliseconds, and the daemons with a watch (`None` if the poll failed).
type Poll<'a> = (u64, u64, Option<&'a str>);

/// One successful poll for each second from `from` to `to`. Each finds the watches of the daemons in `names` (one
/// letter each).
fn each_second<'a>(from: u64, to: u64, names: &'a str) -> Vec<Poll<'a>> {
    (from..=to).map(|second| (second * 1000, 5, Some(names))).collect()
}

fn detector(map: &LusMap, rules: Rules) -> WatchDetector {
    WatchDetector::with_rules(start(map, "a"), rules)
}

/// Feeds `polls` to the detector. Returns the time in milliseconds and the daemon's name for each time that it declares
/// a daemon down.
fn run_polls(detector: &mut WatchDetector, map: &LusMap, polls: &[Poll<'_>]) -> Vec<(u64, String)> {
    let mut all = Vec::new();
    for (at, took, names) in polls {
        let (at, now) = (*at, Duration::from_millis(*at));
        let found = names.map(|names| names.chars().map(|name| addr(&name.to_string())).collect::<Vec<_>>());
        let found = found.as_deref().ok_or(());
        for verdict in detector.record_poll(now, Duration::from_millis(*took), map, found) {
            all.push((at, verdict.daemon.to_string()));
        }
    }
    all
}

/// Runs `polls` twice: with all detector rules, and without the rule that `leave_out` disables. Returns for each run
/// when and which daemon was first declared down.
fn with_and_without(
    map: &LusMap,
    leave_out: impl Fn(&mut Rules),
    polls: &[Poll<'_>],
) -> (FirstVerdict, FirstVerdict) {
    let mut rules = Rules::ALL;
    leave_out(&mut rules);
    assert_ne!(rules, Rules::ALL);
    let first = |rules| run_polls(&mut detector(map, rules), map, polls).into_iter().next();
    (first(Rules::ALL), first(rules))
}

fn b(at: u64) -> FirstVerdict {
    Some((at, "b".to_owned()))
}

#[test]
fn daemon_is_declared_down_only_after_two_consecutive_polls_miss_its_watch() {
    let map = map_of(&["a", "b", "c"]);
    let polls = [
        each_second(0, 9, "abc"),
        each_second(10, 10, "ac"),
        each_second(11, 14, "abc"),
        each_second(15, 20, "ac"),
    ]
    .concat();
    let found = with_and_without(&map, |rules| rules.two_polls = false, &polls);
    assert_eq!(found, (b(16_000), b(10_000)), "one missed poll is not enough");
    // The detector declares daemon b down again at every poll, until the map shows b as down.
    let mut detector = detector(&map, Rules::ALL);
    let all = run_polls(&mut detector, &map, &polls);
    assert_eq!(all.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [16_000, 17_000, 18_000, 19_000, 20_000]);
    let down = without(&led_by(&map, "a"), "b");
    assert_eq!(run_polls(&mut detector, &down, &[(21_000, 5, Some("ac"))]), []);
}

#[test]
fn two_polls_300_ms_apart_that_miss_a_watch_do_not_yet_declare_the_daemon_down() {
    let map = map_of(&["a", "b"]);
    let polls = [
        each_second(0, 9, "ab"),
        vec![(10_000, 5, Some("a")), (10_300, 5, Some("a"))],
        each_second(11, 12, "a"),
    ]
    .concat();
    let found = with_and_without(&map, |rules| rules.spaced_polls = false, &polls);
    assert_eq!(found, (b(11_000), b(10_300)));
}

#[test]
fn daemon_does_not_declare_itself_down() {
    let map = map_of(&["a", "b"]);
    let polls = [each_second(0, 9, "ab"), each_second(10, 20, "b")].concat();
    let without_watch = |rules: &mut Rules| rules.own_watch = false;
    let (mut with, mut without) = (Rules::ALL, Rules::ALL);
    without_watch(&mut with);
    without_watch(&mut without);
    without.skip_self = false;
    assert_eq!(run_polls(&mut detector(&map, with), &map, &polls), []);
    assert_eq!(run_polls(&mut detector(&map, without), &map, &polls)[0], (11_000, "a".to_owned()));
}

#[test]
fn last_daemon_is_not_declared_down() {
    let map = map_of(&["a"]);
    let polls = [each_second(0, 9, "a"), each_second(10, 20, "")].concat();
    let mut rules = Rules { own_watch: false, skip_self: false, ..Rules::ALL };
    assert_eq!(run_polls(&mut detector(&map, rules), &map, &polls), []);
    rules.keep_last = false;
    assert_eq!(run_polls(&mut detector(&map, rules), &map, &polls)[0], (11_000, "a".to_owned()));
}

#[test]
fn daemon_that_is_down_declares_no_other_daemon_down() {
    // Daemon a was declared down, but its watch is still listed.
    let map = map_of(&["a", "b", "c"]);
    let mut rules = Rules { own_watch: false, ..Rules::ALL };
    let down = without(&led_by(&map, "b"), "a");
    let polls = [each_second(0, 9, "abc"), each_second(10, 20, "ac")].concat();
    let me = start(&map, "a");
    assert_eq!(run_polls(&mut WatchDetector::with_rules(me.clone(), rules), &down, &polls), []);
    rules.only_while_up = false;
    assert_eq!(
        run_polls(&mut WatchDetector::with_rules(me, rules), &down, &polls)[0],
        (11_000, "b".to_owned())
    );
}

#[test]
fn daemon_that_lost_its_own_watch_waits_before_declaring_others_down() {
    // The OSD timed out all watches. The other daemons re-establish theirs a little later than a.
    let map = map_of(&["a", "b", "c"]);
    let polls = [
        each_second(0, 9, "abc"),
        each_second(10, 10, ""),
        each_second(11, 13, "a"),
        each_second(14, 20, "abc"),
    ]
    .concat();
    let found = with_and_without(&map, |rules| rules.own_watch = false, &polls);
    assert_eq!(found, (None, b(11_000)));
}

#[test]
fn failed_poll_does_not_count_as_a_missing_watch() {
    let map = map_of(&["a", "b"]);
    let stall = vec![(10_000, 5, None), (11_000, 5, None)];
    let polls =
        [each_second(0, 9, "ab"), stall, each_second(12, 15, "a"), each_second(16, 20, "ab")].concat();
    // Without the `failed_poll` rule, a failed poll looks like an empty watcher list, and b is declared down.
    let mut rules = Rules { own_watch: false, ..Rules::ALL };
    assert_eq!(run_polls(&mut detector(&map, rules), &map, &polls), []);
    rules.failed_poll = false;
    assert_eq!(run_polls(&mut detector(&map, rules), &map, &polls)[0], (11_000, "b".to_owned()));
}

#[test]
fn slow_poll_does_not_count_as_a_missing_watch() {
    let map = map_of(&["a", "b"]);
    let slow = vec![(10_000, 1001, Some("a")), (11_000, 1500, Some("a"))];
    let polls =
        [each_second(0, 9, "ab"), slow.clone(), each_second(12, 14, "a"), each_second(15, 20, "ab")].concat();
    let found = with_and_without(&map, |rules| rules.slow_poll = false, &polls);
    assert_eq!(found, (None, b(11_000)));
    // A poll that takes exactly the time limit is not slow, so a watch that it misses counts as missing.
    let polls =
        [each_second(0, 9, "ab"), vec![(10_000, 1000, Some("a")), (11_000, 1000, Some("a"))]].concat();
    assert_eq!(run_polls(&mut detector(&map, Rules::ALL), &map, &polls), [(11_000, "b".to_owned())]);
    // Slow polls that miss b's watch give b a grace period to restore it. A poll that lists the watch, even a slow one,
    // ends that period, so b is declared down when the next two polls miss the watch.
    let polls =
        [each_second(0, 9, "ab"), slow, vec![(12_000, 1500, Some("ab"))], each_second(13, 14, "a")].concat();
    assert_eq!(run_polls(&mut detector(&map, Rules::ALL), &map, &polls), [(14_000, "b".to_owned())]);
}

#[test]
fn long_gap_between_polls_resets_the_count_of_polls_that_missed_a_watch() {
    // A gap between polls means that the daemon, its node or RADOS was paused, so the detector discards earlier polls.
    let map = map_of(&["a", "b"]);
    let polls = [
        each_second(0, 9, "ab"),
        each_second(10, 10, "a"),
        each_second(13, 14, "a"),
        each_second(15, 20, "ab"),
    ]
    .concat();
    let found = with_and_without(&map, |rules| rules.gap = false, &polls);
    assert_eq!(found, (None, b(13_000)));
    // Two polls 2.5 s apart still count as consecutive, so daemon b is declared down when both miss its watch.
    let polls = [each_second(0, 9, "ab"), vec![(10_000, 5, Some("a")), (12_500, 5, Some("a"))]].concat();
    assert_eq!(run_polls(&mut detector(&map, Rules::ALL), &map, &polls), [(12_500, "b".to_owned())]);
}

#[test]
fn daemons_get_five_seconds_to_restore_their_watches_after_a_failed_poll() {
    // The poll at second 10 fails, and the watches of b and c vanish. Daemon b restores its watch by second 15, and c
    // never does.
    let map = map_of(&["a", "b", "c"]);
    let stall = vec![(10_000, 5, None)];
    let polls =
        [each_second(0, 9, "abc"), stall, each_second(11, 14, "a"), each_second(15, 30, "ab")].concat();
    let found = with_and_without(&map, |rules| rules.grace = false, &polls);
    // With the grace period, which lasts until second 16, c is declared down at second 17. Without it, b is wrongly
    // declared down at second 12.
    assert_eq!(found, (Some((17_000, "c".to_owned())), b(12_000)));
    let all = run_polls(&mut detector(&map, Rules::ALL), &map, &polls);
    assert!(all.iter().all(|(_, names)| names == "c"), "{all:?}");
    // The grace period ends for a daemon once its watch has been seen again.
    let polls = [each_second(11, 14, "abc"), each_second(15, 30, "ac")].concat();
    let polls = [each_second(0, 9, "abc"), vec![(10_000, 5, None)], polls].concat();
    assert_eq!(run_polls(&mut detector(&map, Rules::ALL), &map, &polls)[0], (16_000, "b".to_owned()));
}

#[test]
fn peer_with_heartbeats_gets_more_time_to_restore_its_watch() {
    // An OSD failure drops the watches of b and c. Only b's returns, after 3 s.
    let map = map_of(&["a", "b", "c"]);
    let polls = [each_second(0, 9, "abc"), each_second(10, 12, "a"), each_second(13, 20, "ab")].concat();
    let first = |rules, heard: &[&str]| {
        let mut detector = detector(&map, rules);
        detector.set_heard(heard.iter().map(|name| start(&map, name)).collect());
        run_polls(&mut detector, &map, &polls).into_iter().next()
    };
    let c = Some((16_000, "c".to_owned()));
    assert_eq!(first(Rules::ALL, &["b", "c"]), c, "heartbeats only delay the verdict");
    assert_eq!(first(Rules::ALL, &[]), b(11_000));
    assert_eq!(first(Rules { heard: false, ..Rules::ALL }, &["b", "c"]), b(11_000));
}

#[test]
fn peer_that_reports_progress_gets_a_minute_to_restore_its_watch_but_only_while_it_is_heard() {
    let map = map_of(&["a", "b"]);
    let polls = [each_second(0, 9, "ab"), each_second(10, 90, "a")].concat();
    let first = |heard: &[&str]| {
        let mut detector = detector(&map, Rules::ALL);
        detector.set_heard(heard.iter().map(|name| start(&map, name)).collect());
        detector.set_progressing([start(&map, "b")].into());
        run_polls(&mut detector, &map, &polls).into_iter().next()
    };
    assert_eq!(first(&["b"]), b(71_000));
    assert_eq!(first(&[]), b(11_000));
}

#[test]
fn new_instance_gets_time_to_establish_its_watch() {
    // b registers in the map and establishes its watch a little later.
    let (before, mut rules) = (map_of(&["a"]), Rules { grace: false, ..Rules::ALL });
    let map = registered(&before, "b", addr("b"));
    let run = |rules| {
        let mut detector = detector(&before, rules);
        run_polls(&mut detector, &before, &each_second(0, 9, "a"));
        run_polls(&mut detector, &map, &[each_second(10, 13, "a"), each_second(14, 20, "ab")].concat())
    };
    assert_eq!(run(rules), []);
    rules.skip_new = false;
    assert_eq!(run(rules)[0], (11_000, "b".to_owned()));
    // A restarted daemon is a new instance, and also gets time to establish its watch.
    let again = registered(&map, "b", "10.0.0.98:0/2".parse().unwrap());
    let mut detector = detector(&before, Rules::ALL);
    run_polls(&mut detector, &map, &[each_second(0, 9, "ab"), each_second(10, 10, "a")].concat());
    assert_eq!(run_polls(&mut detector, &again, &each_second(11, 15, "ab")), []);
}

#[test]
fn no_daemon_is_declared_down_while_nofailover_is_set() {
    let map = then(&map_of(&["a", "b"]), 0, |map, origin| flags::set(map, origin, Flag::NoFailover));
    let polls = [each_second(0, 9, "ab"), each_second(10, 20, "a")].concat();
    let found = with_and_without(&map, |rules| rules.nofailover = false, &polls);
    assert_eq!(found, (None, b(11_000)));
}

#[test]
fn new_watch_detector_waits_six_seconds_before_declaring_a_daemon_without_a_watch_down() {
    let map = map_of(&["a", "b", "c"]);
    let all = run_polls(&mut detector(&map, Rules::ALL), &map, &each_second(0, 10, "ac"));
    assert_eq!(all[0], (6_000, "b".to_owned()));
}

#[test]
fn two_daemons_that_lose_their_watches_together_are_declared_down_in_the_same_poll() {
    let map = map_of(&["a", "b", "c"]);
    let mut detector = detector(&map, Rules::ALL);
    run_polls(&mut detector, &map, &[each_second(0, 9, "abc"), each_second(10, 10, "a")].concat());
    assert_eq!(detector.missed_polls(&start(&map, "b")), 1);
    assert_eq!(detector.missed_polls(&start(&map, "a")), 0);
    let watchers = [addr("a")];
    let verdicts =
        detector.record_poll(Duration::from_secs(11), Duration::ZERO, &map, Ok::<_, ()>(&watchers[..]));
    assert_eq!(verdicts.len(), 2);
    assert_eq!(verdicts[0].to_string(), "lus.b up_from 3: its watch on the map has been missing for 1.0 s");
    assert_eq!(detector.missed_polls(&start(&map, "b")), 2);
}

#[test]
fn daemon_with_a_fenced_control_client_is_declared_down_although_its_watch_is_listed() {
    let map = map_of(&["a", "b"]);
    let fenced = then(&map, 0, |map, origin| crate::change::daemon::fenced(map, origin, &[addr("b")], 7));
    let polls = [each_second(0, 10, "ab")].concat();
    assert_eq!(run_polls(&mut detector(&map, Rules::ALL), &fenced, &polls)[0], (6_000, "b".to_owned()));
    assert!(first().daemon(&id("b")).is_none());
}
