use super::*;
use crate::watchdog::TICK;

fn data() -> Component {
    Component::Data("10.0.0.1:0/1".parse().unwrap())
}

/// Runs the watchdog for `seconds`, and returns the findings of each check (four per second). Each component is
/// pinged every second, and responds at once if `answers` returns true.
fn run_watchdog(seconds: u64, answers: impl Fn(&Component, u64) -> bool) -> Vec<Findings> {
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    let all = [Component::Shard(0), data(), Component::Control, Component::Monitors];
    let mut found = Vec::new();
    for quarter in 0..=seconds * 4 {
        let now = begun + TICK * u32::try_from(quarter).unwrap();
        if quarter % 4 == 0 {
            for component in &all {
                tracker.start_ping(component, now);
                if answers(component, quarter / 4) {
                    tracker.answered(component, now + Duration::from_millis(1));
                }
            }
        }
        let findings = tracker.check(now, 0);
        let isolation = (tracker.rados_silence(now) >= PING_TIMEOUT).then_some(Isolation::RadosSilent);
        found.push(Findings { isolation, ..findings });
    }
    found
}

#[test]
fn client_for_large_images_is_reported_as_stuck_only_after_its_own_timeout() {
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    tracker.set_timeout(&data(), LARGE_CLIENT_TIMEOUT);
    tracker.start_ping(&data(), begun);
    for waited in (1..20).map(Duration::from_secs) {
        let now = begun + waited;
        tracker.start_ping(&Component::Control, now);
        tracker.answered(&Component::Control, now);
        assert_eq!(tracker.check(now, 0).stuck.is_some(), waited >= LARGE_CLIENT_TIMEOUT);
    }
}

#[test]
fn watchdog_reports_nothing_while_all_components_respond() {
    assert!(run_watchdog(60, |_, _| true).iter().all(|found| *found == Findings::default()));
}

#[test]
fn shard_that_answers_no_ping_for_3_s_is_reported_as_stuck_until_it_answers() {
    let found =
        run_watchdog(12, |component, second| *component != Component::Shard(0) || !(2..8).contains(&second));
    let stuck = |second: usize| found[second * 4].stuck.clone();
    assert_eq!((stuck(4), stuck(5), stuck(7)), (None, Some(Component::Shard(0)), Some(Component::Shard(0))));
    assert_eq!(stuck(9), None);
    assert!(found.iter().all(|found| found.isolation.is_none()));
}

#[test]
fn unresponsive_rados_data_client_is_reported_as_stuck_only_if_the_control_client_responds() {
    let alone = run_watchdog(8, |component, second| *component != data() || second < 2);
    assert_eq!(alone[5 * 4].stuck, Some(data()));
    // During `ceph osd pause` the monitors answer but no OSD does. Both clients hang, so neither counts as stuck.
    let paused = run_watchdog(70, |component, second| {
        *component == Component::Monitors || *component == Component::Shard(0) || second < 2
    });
    assert!(paused.iter().all(|found| *found == Findings::default()));
    // No client counts as stuck if the OSDs pause between the pings of the control client and the data client.
    let between = run_watchdog(70, |component, second| {
        *component == Component::Monitors
            || *component == Component::Shard(0)
            || second < 2
            || second == 2 && *component == Component::Control
    });
    assert!(between.iter().all(|found| *found == Findings::default()));
    // No client counts as stuck if, after an OSD pause, the data client recovers 2 s later than the control client.
    let ends = run_watchdog(30, |component, second| match component {
        Component::Monitors | Component::Shard(_) => true,
        Component::Control => !(2..20).contains(&second),
        Component::Data(_) => !(2..22).contains(&second),
    });
    assert!(ends.iter().all(|found| *found == Findings::default()));
    // A data client that never responds counts as stuck even if the control client responds only slowly.
    let begun = Instant::now();
    let (mut tracker, mut found) = (PingTracker::new(begun), false);
    for second in (0..20).step_by(2) {
        let now = begun + Duration::from_secs(second);
        let all = [data(), Component::Control];
        for component in &all {
            tracker.start_ping(component, now);
        }
        tracker.check(now + PING_INTERVAL, 0);
        tracker.answered(&Component::Control, now + CUT_THRESHOLD);
        found |= tracker.check(now + CUT_THRESHOLD, 0).stuck == Some(data());
    }
    assert!(found);
}

#[test]
fn watchdog_reports_isolation_while_no_rados_ping_is_answered_and_no_host_io_completes() {
    let cut =
        run_watchdog(10, |component, second| *component == Component::Shard(0) || !(2..7).contains(&second));
    assert!(
        cut[3 * 4].isolation.is_none()
            && cut[5 * 4].isolation.is_some()
            && cut[6 * 4].isolation.is_some()
            && cut[8 * 4].isolation.is_none()
    );
    assert!(cut.iter().all(|found| found.stuck.is_none()));
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    for n in 0u32..40 {
        assert!(!tracker.check(begun + TICK * n, n.into()).cut, "host I/O still completes");
    }
}

#[test]
fn osd_silence_ignores_the_monitors_and_a_slow_response_ends_a_prompt_series() {
    let begun = Instant::now();
    let (mut tracker, at) = (PingTracker::new(begun), |second| begun + Duration::from_secs(second));
    let ping = |tracker: &mut PingTracker, asked, answered| {
        tracker.start_ping(&Component::Control, at(asked));
        tracker.answered(&Component::Control, at(answered));
        tracker.prompt.clone()
    };
    ping(&mut tracker, 0, 0);
    assert_eq!(ping(&mut tracker, 1, 1), Some(at(0)..=at(1)));
    ping(&mut tracker, 2, 4);
    assert_eq!(ping(&mut tracker, 5, 5), Some(at(5)..=at(5)));
    tracker.start_ping(&Component::Control, at(6));
    tracker.answered(&Component::Monitors, at(8));
    assert_eq!([8, 9].map(|second| tracker.osd_silence(at(second))), [None, Some(at(6)..=at(9))]);
    tracker.answered(&data(), at(9));
    assert_eq!(tracker.osd_silence(at(10)), None);
}

#[test]
fn watchdog_restarts_its_ping_timeouts_if_it_has_not_run_for_15_s() {
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    tracker.start_ping(&Component::Shard(0), begun);
    let later = begun + Duration::from_secs(15);
    assert_eq!(tracker.check(later, 0), Findings::default());
    assert_eq!(tracker.check(later + TICK, 0), Findings::default());
    for n in 2..12u32 {
        tracker.check(later + TICK * n, 0);
    }
    let found = tracker.check(later + PING_TIMEOUT, 0);
    assert!(
        tracker.rados_silence(later + PING_TIMEOUT) == PING_TIMEOUT
            && found.stuck == Some(Component::Shard(0))
    );
}

/// Leaves a ping to `who` unanswered while the control client responds. Calls `meanwhile` before each second's check,
/// and returns the second in which `who` is found stuck.
fn stuck_after(who: &Component, meanwhile: impl Fn(&mut PingTracker, u64, Instant) -> u64) -> Option<u64> {
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    tracker.start_ping(who, begun);
    (1..100).find(|second| {
        let now = begun + Duration::from_secs(*second);
        tracker.start_ping(&Component::Control, now);
        tracker.answered(&Component::Control, now);
        let completions = meanwhile(&mut tracker, *second, now);
        tracker.check(now, completions).stuck.as_ref() == Some(who)
    })
}

#[test]
fn data_client_with_a_late_ping_gets_more_time_the_more_progress_it_shows() {
    // The last second of callbacks, of replies and of host I/O, and the second in which the client is stuck.
    for (case, callbacks, replies, host_io, stuck) in [
        ("hung thread", 0, 0, 0, 3),
        ("hung thread beside native reads", 0, 0, 99, 3),
        ("dead connections", 99, 0, 0, 15),
        ("backlog", 0, 99, 0, 60),
        ("backlog of host I/O", 99, 0, 99, 60),
        ("hang during a backlog", 20, 20, 0, 23),
    ] {
        let found = stuck_after(&data(), |tracker, second, now| {
            if tracker.start_callback_ping(&data()) && second <= callbacks {
                tracker.callback_ran(&data(), now);
            }
            tracker.record_replies(&data(), second.min(replies), now);
            second.min(host_io)
        });
        assert_eq!(found, Some(stuck), "{case}");
    }
}

#[test]
fn time_without_a_cpu_counts_only_toward_the_backlog_timeout() {
    for who in [Component::Shard(0), data()] {
        for (wait_ms, stuck) in [(0, 3), (500, 6), (990, 60), (5000, 60)] {
            let found = stuck_after(&who, |tracker, _, now| {
                tracker.record_cpu_wait(Duration::from_millis(wait_ms), now);
                0
            });
            assert_eq!(found, Some(stuck), "{who}, {wait_ms} ms in each second");
        }
    }
}

#[test]
fn daemon_whose_pings_are_all_backlogged_is_not_cut_off_while_other_operations_complete() {
    let begun = Instant::now();
    let mut tracker = PingTracker::new(begun);
    tracker.start_ping(&Component::Control, begun);
    for second in 1..=13 {
        let now = begun + Duration::from_secs(second);
        tracker.record_replies(&Component::Control, second.min(10), now);
        tracker.check(now, 0);
        assert_eq!(tracker.rados_silence(now) >= PING_TIMEOUT, second == 13);
        assert_eq!(tracker.osd_silence(now).is_some(), second == 13);
    }
}

#[test]
fn stuck_client_stays_stuck_through_an_overload_until_its_callbacks_run() {
    let begun = Instant::now();
    let at = |seconds| begun + Duration::from_secs(seconds);
    let mut tracker = PingTracker::new(begun);
    tracker.start_ping(&data(), begun);
    tracker.start_ping(&Component::Shard(0), begun);
    for second in 1..=3 {
        tracker.start_ping(&Component::Control, at(second));
        tracker.answered(&Component::Control, at(second));
        assert_eq!(tracker.check(at(second), 0).stuck.is_some(), second == 3);
    }
    tracker.answered(&Component::Shard(0), at(4));
    tracker.record_cpu_wait(Duration::from_secs(2), at(4));
    assert_eq!(tracker.check(at(4), 0).stuck, Some(data()), "after a wait for a CPU");
    tracker.start_ping(&Component::Control, at(4));
    assert_eq!(tracker.check(at(6), 0).stuck, Some(data()), "after a stall of the watchdog");
    tracker.answered(&Component::Control, at(7));
    assert_eq!(tracker.check(at(7), 0).stuck, Some(data()), "after a stall of RADOS");
    tracker.callback_ran(&data(), at(8));
    assert_eq!(tracker.check(at(8), 0).stuck, None);
}
