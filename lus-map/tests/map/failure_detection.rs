//! Simulates failure detection between two daemons at every heartbeat phase, and checks whether and how soon one is
//! declared down.

use std::time::Duration;

use lus_map::change::daemon::{self, Register};
use lus_map::change::{self, Change};
use lus_map::liveness::connectivity::{Connectivity, PeerStatus, Reach};
use lus_map::liveness::limits::PROBE_TIMEOUT;
use lus_map::liveness::limits::{HEARTBEAT_GRACE, HEARTBEAT_INTERVAL};
use lus_map::{HeartbeatDetector, InstanceKey, LusMap, NotifyProbe, Origin, Timestamp};
use uuid::Uuid;

const STEP: Duration = Duration::from_millis(5);
/// The step, in milliseconds, by which the tests vary the time of a fault and the offset of the heartbeats.
const STRIDE: usize = 50;
/// The earliest simulated time at which a test pauses daemon `b` or delays its reply to a probe.
const FAULT_START: Duration = Duration::from_secs(6);
const END: Duration = Duration::from_secs(15);
/// The delay of a late probe reply, and the length of a pause.
const LATE: Duration = Duration::from_millis(1100);

/// The faults injected into daemon `b`.
#[derive(Debug, Default, Clone, Copy)]
struct Faults {
    /// The time at which the peer link is cut.
    cut: Option<Duration>,
    /// The start and duration of a process pause.
    pause: Option<(Duration, Duration)>,
    /// The reply to the first probe after this time is late.
    late: Option<Duration>,
}

fn map_of(names: [&str; 2]) -> LusMap {
    let origin = |n: u128| Origin::new(Uuid::from_u128(n), Timestamp(1_795_230_000_000_000), "client.test");
    let first = LusMap::create(&change::create(Uuid::from_u128(1), &origin(1))).unwrap();
    names.into_iter().zip(2..).fold(first, |map, (name, n)| {
        let request = Register {
            id: name.parse().unwrap(),
            portals: vec![],
            hostname: "host".to_owned(),
            version: "1".to_owned(),
            control_addr: format!("10.0.0.{n}:0/1").parse().unwrap(),
            data_addrs: vec![],
            peer: None,
        };
        let Change::Make { increment, .. } = daemon::register(&map, &origin(n), &request).unwrap() else {
            panic!("{name} is already registered")
        };
        map.apply(&increment).unwrap()
    })
}

/// An in-flight probe sent by `a`.
struct PendingProbe {
    sent_at: Duration,
    /// How long the answer of `b` takes.
    reply_delay: Duration,
}

/// Returns the time at which `a` declares `b` down, if ever. `phase` is the offset of `b`'s heartbeats from `a`'s
/// checks.
fn verdict(map: &LusMap, faults: Faults, phase: Duration) -> Option<Duration> {
    let [a, b]: [InstanceKey; 2] = ["a", "b"].map(|id| map.daemon(&id.parse().unwrap()).unwrap().key());
    let (mut detector, mut view) = (HeartbeatDetector::new(a.clone()), Connectivity::default());
    let (mut heard, mut late, mut probe) = (Duration::ZERO, faults.late, None::<PendingProbe>);
    let is_time = |at: Duration| at.as_millis().is_multiple_of(HEARTBEAT_INTERVAL.as_millis());
    let mut now = HEARTBEAT_INTERVAL;
    while now < END {
        now += STEP;
        let runs = faults.pause.is_none_or(|(from, time)| now < from || now - from >= time);
        if runs && faults.cut.is_none_or(|cut| now < cut) && is_time(now - phase) {
            heard = now;
        }
        let mut has_update = is_time(now);
        if has_update {
            let quiet = now - heard;
            let (reach, since) = match quiet.checked_sub(HEARTBEAT_GRACE) {
                Some(since) => (Reach::Silent, since),
                None => (Reach::Connected, quiet),
            };
            view.own.insert(b.clone(), PeerStatus { reach, since, cut: None, has_closed: false });
        }
        if let Some(PendingProbe { sent_at, reply_delay }) = probe {
            let (took, answers) = (now - sent_at, runs && now - sent_at >= reply_delay);
            if answers || took >= PROBE_TIMEOUT {
                let present = [Some(a.clone()), answers.then(|| b.clone())].into_iter().flatten().collect();
                detector.probe_completed(
                    sent_at,
                    took,
                    map,
                    Ok::<_, ()>(&NotifyProbe { present, unidentified: 0 }),
                );
                (probe, has_update) = (None, true);
            }
        }
        if has_update && probe.is_none() && detector.needs_probe(now, map, &view) {
            detector.probe_started(now);
            let reply_delay = late.take_if(|late| now >= *late).map_or(STEP, |_| LATE);
            probe = Some(PendingProbe { sent_at: now, reply_delay });
        }
        if has_update && !detector.verdicts(now, map, &view).is_empty() {
            return Some(now);
        }
    }
    None
}

/// The times from `from` to `from + time`, `STRIDE` milliseconds apart.
fn moments(from: Duration, time: Duration) -> impl Iterator<Item = Duration> {
    (0..time.as_millis() as u64).step_by(STRIDE).map(move |ms| from + Duration::from_millis(ms))
}

/// The minimum and maximum time to detect that `b` has died.
fn detection_time_range(cut: Option<Duration>) -> (Duration, Duration) {
    let map = map_of(["a", "b"]);
    let deaths = moments(Duration::ZERO, HEARTBEAT_INTERVAL)
        .flat_map(|phase| moments(FAULT_START, PROBE_TIMEOUT).map(move |death| (phase, death)));
    let times = deaths.map(|(phase, death)| {
        let faults = Faults { cut, pause: Some((death, END)), late: None };
        verdict(&map, faults, phase).unwrap_or_else(|| panic!("{faults:?} at {phase:?}: not detected"))
            - death
    });
    let times: Vec<Duration> = times.collect();
    (*times.iter().min().unwrap(), *times.iter().max().unwrap())
}

#[test]
fn dead_daemon_is_declared_down_after_about_the_heartbeat_grace_even_behind_a_cut_link() {
    let (least, most) = detection_time_range(None);
    assert!(
        least >= HEARTBEAT_GRACE - HEARTBEAT_INTERVAL
            && most <= HEARTBEAT_GRACE + 2 * HEARTBEAT_INTERVAL + STEP,
        "{least:?} to {most:?}"
    );
    let (least, most) = detection_time_range(Some(HEARTBEAT_INTERVAL));
    assert!(
        least >= HEARTBEAT_GRACE && most <= HEARTBEAT_GRACE + PROBE_TIMEOUT,
        "behind a cut link: {least:?} to {most:?}"
    );
}

#[test]
fn daemon_behind_a_cut_link_is_not_declared_down_for_a_short_pause_or_late_reply() {
    let map = map_of(["a", "b"]);
    for phase in moments(Duration::ZERO, HEARTBEAT_INTERVAL) {
        for then in moments(FAULT_START, HEARTBEAT_GRACE * 3) {
            let cut = Some(FAULT_START);
            let pause = Faults { cut, pause: Some((then, LATE)), late: None };
            let late = Faults { cut, pause: None, late: Some(then) };
            for faults in [pause, late] {
                assert_eq!(verdict(&map, faults, phase), None, "{faults:?} at {phase:?}");
            }
        }
    }
}
