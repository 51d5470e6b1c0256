use super::*;

const CERTAIN: Option<Denial> = Some(Denial::Aborted { is_certain: true });
const UNCERTAIN: Option<Denial> = Some(Denial::Aborted { is_certain: false });

fn nexus(host: usize, target_port: u16) -> Nexus {
    Nexus { initiator: InitiatorPort { name: format!("iqn.a:{host}"), isid: [1; 6] }, target_port }
}

fn registration(host: usize, target_port: Option<u16>) -> [Registration; 1] {
    [Registration { initiator: nexus(host, 0).initiator, target_port, key: 1, holder: false }]
}

fn arrival(log: &BarrierLog) -> Arrival {
    Arrival { barriers: log.last(), aborts: 0, time: clock::now() }
}

#[test]
fn preemption_ends_only_the_older_commands_of_its_registrations() {
    let log = BarrierLog::default();
    let before = arrival(&log);
    log.preempt(LuEpoch(1), &registration(1, Some(7)));
    log.preempt(LuEpoch(1), &registration(2, None));
    let ends = |arrival| {
        [(1, 7), (1, 8), (2, 8), (3, 7)].map(|(host, port)| log.search(arrival, Some(&nexus(host, port))))
    };
    assert_eq!(ends(before), [CERTAIN, None, CERTAIN, None]);
    assert_eq!(ends(Arrival { barriers: log.last(), ..before }), [None; 4], "the stamp has both");
    let later = clock::now() + Duration::from_millis(1);
    assert_eq!(ends(Arrival { time: later, ..before }), [None; 4], "a forwarder that knows neither");
    assert_eq!(ends(Arrival { barriers: u64::MAX, ..before }), ends(before), "a number of a lost barrier");
}

#[test]
fn next_owner_ends_the_same_commands_and_knows_of_the_reset() {
    let (first, second) = (BarrierLog::default(), BarrierLog::default());
    let before = arrival(&first);
    first.reset(LuEpoch(1));
    let between = arrival(&first);
    let stored = first.stored_with(LuEpoch(1), &registration(1, None));
    first.preempt(LuEpoch(1), &registration(1, None));
    assert_eq!(first.stored(), stored);
    assert!(second.adopt(&stored) && !second.adopt(&stored) && second.stored() == stored);
    let ends = |arrival| [1, 2].map(|host| second.search(arrival, Some(&nexus(host, 1))));
    assert_eq!((ends(before), ends(between)), ([UNCERTAIN; 2], [UNCERTAIN, None]));
    first.reset(LuEpoch(1));
    second.reset(LuEpoch(2));
    assert!(second.last() > first.last());
}

#[test]
fn forwarder_ends_older_commands_once_it_learns_of_a_reset() {
    let (owner, forwarder) = (BarrierLog::default(), BarrierLog::default());
    let before = arrival(&forwarder);
    owner.preempt(LuEpoch(1), &registration(1, None));
    assert!(!forwarder.learn(owner.report()) && !forwarder.has_reset_since(before));
    owner.reset(LuEpoch(1));
    assert!(forwarder.learn(BarrierReport { reset_age: Duration::ZERO, ..owner.report() }));
    assert!(forwarder.has_reset_since(before) && !forwarder.has_reset_since(arrival(&forwarder)));
}

#[test]
fn expired_barriers_end_only_commands_of_their_age() {
    let (log, stored) = (BarrierLog::default(), Barriers { last_reset: 3, last_expired: 5, recent: vec![] });
    let now = arrival(&log);
    let Some(old) = now.time.checked_sub(RECENT) else { return };
    assert!(log.adopt(&stored));
    assert_eq!([now, Arrival { time: old, ..now }].map(|it| log.search(it, None)), [None, UNCERTAIN]);
    assert_eq!(log.stored(), stored);
}

#[test]
fn log_stays_bounded_and_forgets_no_preemption() {
    let log = BarrierLog::default();
    let before = arrival(&log);
    (0..3 * BARRIERS_MAX).for_each(|host| log.preempt(LuEpoch(1), &registration(host, None)));
    assert_eq!(log.stored().recent.len(), BARRIERS_MAX);
    assert!((0..3 * BARRIERS_MAX).all(|host| log.search(before, Some(&nexus(host, 1))).is_some()));
}

#[test]
fn stamp_for_an_earlier_time_has_no_barrier_that_came_later() {
    let log = BarrierLog::default();
    let earlier = clock::now().checked_sub(Duration::from_millis(1)).unwrap();
    log.reset(LuEpoch(1));
    let changed = log.state.lock().changed.unwrap();
    assert_eq!([earlier, changed].map(|time| log.last_before(time)), [0, log.last()]);
    for last in [log.last(), log.last() - 1] {
        log.state.lock().changed = Some(earlier);
        log.learn(BarrierReport { last, ..BarrierReport::default() });
        assert_eq!(log.last_before(earlier), log.last(), "a report without a new barrier changes nothing");
    }
}

#[test]
fn hash_of_an_initiator_port_is_fnv_1a() {
    assert_eq!(hash("", *b"foobar"), 0x8594_4171_f739_67e8);
}
