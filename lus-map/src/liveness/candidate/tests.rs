//! Tests of when a daemon acquires, renews and resigns the leadership.

use super::*;
use crate::testing::{addr, id, led_by, map_of, registered, start, then, without};

struct TestDaemon {
    candidate: Candidate,
    detector: WatchDetector,
}

impl TestDaemon {
    fn of(map: &LusMap, name: &str) -> Self {
        let me = start(map, name);
        Self { candidate: Candidate::new(me.clone()), detector: WatchDetector::new(me) }
    }

    /// Records a poll at `ms` milliseconds that read `lease` and found the watches of the daemons in `watching` (one
    /// letter each). Returns what the daemon should do about the leadership.
    fn poll(&mut self, ms: u64, map: &LusMap, lease: Option<Lease>, watching: &str) -> Step {
        let now = Duration::from_millis(ms);
        let watchers: Vec<ClientAddr> = watching.chars().map(|name| addr(&name.to_string())).collect();
        self.detector.record_poll(now, Duration::ZERO, map, Ok::<_, ()>(&watchers[..]));
        self.candidate.record_poll(now, Duration::ZERO, map, Ok::<_, ()>((lease, &watchers[..])));
        self.candidate.step(now, map, &self.detector)
    }

    fn failed_poll(&mut self, ms: u64, map: &LusMap) -> Step {
        let now = Duration::from_millis(ms);
        self.detector.record_poll(now, Duration::ZERO, map, Err(()));
        self.candidate.record_poll(now, Duration::ZERO, map, Err(()));
        self.candidate.step(now, map, &self.detector)
    }

    /// Returns what the daemon should do about the leadership at `now`, based on its earlier polls.
    fn step(&mut self, now: Duration, map: &LusMap) -> Step {
        self.candidate.step(now, map, &self.detector)
    }
}

fn lease(term: u64, count: u64) -> Option<Lease> {
    Some(Lease { term, count })
}

#[test]
fn first_daemon_takes_the_vacant_leadership_once_its_watch_is_listed() {
    let map = map_of(&["a"]);
    let mut a = TestDaemon::of(&map, "a");
    assert_eq!(a.step(Duration::ZERO, &map), Step::Stay, "no poll yet");
    assert_eq!(a.poll(0, &map, None, ""), Step::Stay, "its own watch is not listed yet");
    assert_eq!(a.poll(1000, &map, None, "a"), Step::Take { term: 0, stale: None });
}

#[test]
fn each_candidate_for_a_vacant_leadership_waits_one_rank_delay_longer_than_the_previous_one() {
    let map = map_of(&["a", "b", "c"]);
    let mut delays = Vec::new();
    for name in ["a", "b", "c"] {
        let mut one = TestDaemon::of(&map, name);
        let step = one.poll(0, &map, None, "abc");
        let due = one.candidate.due(&map).unwrap();
        assert_eq!(step == Step::Stay, due > Duration::ZERO);
        if due > Duration::ZERO {
            assert_eq!(one.step(due - Duration::from_millis(1), &map), Step::Stay);
        }
        assert_eq!(one.step(due, &map), Step::Take { term: 0, stale: None });
        delays.push(due);
    }
    delays.sort();
    assert_eq!(delays, [Duration::ZERO, RANK_DELAY, RANK_DELAY * 2]);
    // After the leader has shut down, its successor takes over without delay.
    let led = led_by(&map, "a");
    let gone = map_of(&["a", "b"]);
    let gone = then(&led_by(&gone, "a"), 0, |map, origin| {
        crate::change::daemon::retire(map, origin, (&id("a"), start(map, "a").up_from))
    });
    assert_eq!(
        TestDaemon::of(&gone, "b").poll(0, &gone, lease(1, 7), "b"),
        Step::Take { term: 1, stale: lease(1, 7) }
    );
    assert_eq!(TestDaemon::of(&led, "b").poll(0, &led, lease(1, 7), "abc"), Step::Stay);
}

#[test]
fn leader_renews_its_lease_until_another_daemon_takes_it() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut a = TestDaemon::of(&map, "a");
    a.candidate.record_write(Duration::ZERO, Lease::first(1));
    assert_eq!(a.poll(0, &map, lease(1, 0), "ab"), Step::Renew(Lease::first(1)));
    a.candidate.record_write(Duration::from_millis(1), Lease::first(1).next());
    assert_eq!(a.poll(1000, &map, lease(1, 1), "ab"), Step::Renew(Lease { term: 1, count: 1 }));
    // After 59 s without a poll, the leader finds its lease unchanged and renews it.
    assert_eq!(a.poll(60_000, &map, lease(1, 1), "ab"), Step::Renew(Lease { term: 1, count: 1 }));
    assert_eq!(a.failed_poll(61_000, &map), Step::Stay, "RADOS does not answer");
    // Daemon b has taken the lease, so a stops renewing, although its map still names it as the leader.
    assert_eq!(a.poll(62_000, &map, lease(2, 0), "ab"), Step::Stay);
    let taken = led_by(&map, "b");
    assert_eq!(a.poll(63_000, &taken, lease(2, 1), "ab"), Step::Stay);
}

#[test]
fn leader_resigns_when_only_its_own_watch_is_missing() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut a = TestDaemon::of(&map, "a");
    let down = without(&led_by(&map, "b"), "a");
    assert_eq!(a.poll(0, &down, lease(2, 0), "ab"), Step::Stay, "it does not lead any more");
    // Leader a is up in the map, but only b's watch is listed, as after manual fencing. It therefore resigns.
    assert_eq!(a.poll(1000, &map, lease(1, 3), "b"), Step::Resign, "its watch was missing in two polls");
    let mut a = TestDaemon::of(&map, "a");
    assert!(matches!(a.poll(0, &map, lease(1, 3), "b"), Step::Renew(_)));
    assert_eq!(a.poll(1000, &map, lease(1, 4), "b"), Step::Resign);
    // If all watches are missing, RADOS is at fault and the leader stays.
    let mut a = TestDaemon::of(&map, "a");
    for second in 0..10 {
        assert!(matches!(a.poll(second * 1000, &map, lease(1, second), ""), Step::Renew(_)));
    }
    // After resigning, a does not retake the leadership while its watch is missing.
    let resigned = then(&map, 0, |map, origin| crate::change::leader::resign(map, origin, &start(map, "a")));
    assert_eq!(a.poll(11_000, &resigned, lease(1, 9), "b"), Step::Stay);
}

#[test]
fn unrenewed_lease_is_taken_after_it_expires() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut b = TestDaemon::of(&map, "b");
    for second in 0..20 {
        assert_eq!(b.poll(second * 1000, &map, lease(1, second), "ab"), Step::Stay, "it is renewed");
    }
    // Daemon b saw the last renewal at 19 s, so it waits until the lease expires at 24 s.
    for second in 20..24 {
        assert_eq!(b.poll(second * 1000, &map, lease(1, 19), "ab"), Step::Stay);
    }
    assert_eq!(b.poll(24_000, &map, lease(1, 19), "ab"), Step::Take { term: 1, stale: lease(1, 19) });
    // The leader renews its lease at the last moment, so b no longer tries to take it.
    assert_eq!(b.poll(25_000, &map, lease(1, 20), "ab"), Step::Stay);
    assert_eq!(b.candidate.due(&map), None);
}

#[test]
fn failed_missed_or_slow_polls_restart_a_candidates_wait_for_the_lease_to_expire() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let run = |fault: &dyn Fn(&mut TestDaemon)| {
        let mut b = TestDaemon::of(&map, "b");
        for second in 0..4 {
            b.poll(second * 1000, &map, lease(1, 1), "ab");
        }
        fault(&mut b);
        let taken = (8..20).find(|second| b.poll(second * 1000, &map, lease(1, 1), "ab") != Step::Stay);
        taken.unwrap()
    };
    // With a successful poll every second, daemon b tries to take the unrenewed lease from second 5 on.
    let none = |b: &mut TestDaemon| {
        for second in 4..8 {
            assert!((second < 5) == (b.poll(second * 1000, &map, lease(1, 1), "ab") == Step::Stay));
        }
    };
    assert_eq!(run(&none), 8);
    // If the polls of seconds 4 to 7 fail or are skipped, daemon b's 5 s wait for the lease restarts at second 8.
    let failed = |b: &mut TestDaemon| {
        for second in 4..8 {
            assert_eq!(b.failed_poll(second * 1000, &map), Step::Stay);
        }
    };
    assert_eq!(run(&failed), 13);
    assert_eq!(run(&|_| ()), 13);
    let slow = |b: &mut TestDaemon| {
        for second in 4..8 {
            let (now, took) = (Duration::from_secs(second), Duration::from_millis(1001));
            let watchers = [addr("a"), addr("b")];
            b.detector.record_poll(now, took, &map, Ok::<_, ()>(&watchers[..]));
            b.candidate.record_poll(now, took, &map, Ok::<_, ()>((lease(1, 1), &watchers[..])));
        }
    };
    // The last slow poll ends at 8.001 s and restarts b's 5 s wait. The poll at 13 s is therefore 1 ms too early, and b
    // tries to take the lease at 14 s.
    assert_eq!(run(&slow), 14);
}

#[test]
fn candidate_takes_the_leadership_after_two_polls_miss_the_leaders_watch() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut b = TestDaemon::of(&map, "b");
    for second in 0..10 {
        assert_eq!(b.poll(second * 1000, &map, lease(1, second), "ab"), Step::Stay);
    }
    assert_eq!(b.poll(10_000, &map, lease(1, 10), "b"), Step::Stay, "one poll is not enough");
    assert_eq!(b.poll(11_000, &map, lease(1, 10), "b"), Step::Take { term: 1, stale: lease(1, 10) });
    // A daemon whose own watch is missing does not replace the leader.
    let mut b = TestDaemon::of(&map, "b");
    for second in 0..30 {
        assert_eq!(b.poll(second * 1000, &map, lease(1, 0), ""), Step::Stay);
    }
}

#[test]
fn daemon_that_is_down_does_not_take_the_leadership() {
    let map = map_of(&["a", "b"]);
    let down = without(&led_by(&map, "a"), "b");
    let mut b = TestDaemon::of(&map, "b");
    for second in 0..20 {
        assert_eq!(b.poll(second * 1000, &down, lease(1, 0), "b"), Step::Stay);
    }
    // An instance that a restart has superseded does not take the leadership either.
    let again = registered(&map, "b", "10.0.0.98:0/2".parse().unwrap());
    let mut b = TestDaemon::of(&map, "b");
    assert_eq!(b.poll(0, &again, None, "b"), Step::Stay);
}

#[test]
fn candidate_with_an_outdated_map_does_not_take_the_leadership() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut b = TestDaemon::of(&map, "b");
    // The lease shows that another daemon has already started term 2.
    for second in 0..20 {
        assert_eq!(b.poll(second * 1000, &map, lease(2, 0), "b"), Step::Stay);
    }
}

/// Regression found by the simulation: a daemon that resumed from a pause deposed a live leader before polling again.
#[test]
fn paused_candidate_polls_again_before_replacing_the_leader() {
    let map = led_by(&map_of(&["a", "b"]), "a");
    let mut b = TestDaemon::of(&map, "b");
    for second in 0..4 {
        assert_eq!(b.poll(second * 1000, &map, lease(1, second), "ab"), Step::Stay);
    }
    let later = Duration::from_secs(12);
    assert_eq!(b.step(later, &map), Step::Stay, "b was paused, so its view of the lease is stale");
    assert_eq!(b.poll(12_100, &map, lease(1, 12), "ab"), Step::Stay);
    // Daemon b does not act on polls from before its pause, even if they showed the leader's watch as missing.
    assert_eq!(b.poll(13_100, &map, lease(1, 13), "b"), Step::Stay);
    b.poll(14_100, &map, lease(1, 14), "b");
    assert_eq!(b.step(later * 2, &map), Step::Stay, "the leader may be back by now");
}
