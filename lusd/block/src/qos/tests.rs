//! Rates, bursts and fair shares, on a virtual clock.

use std::num::NonZeroU64;

use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);
const MIB: u64 = 1 << 20;

fn throttle(iops: u64, bandwidth: u64, burst_s: u32) -> Arc<Throttle> {
    let limits = Limits {
        iops: NonZeroU64::new(iops),
        bandwidth: NonZeroU64::new(bandwidth),
        burst_s,
        ..Limits::default()
    };
    Arc::new(Throttle::new(limits).unwrap())
}

/// Runs connections that always have a command, each given by its host and the cost of a command, with timers that fire
/// `late`. Returns the account of each and the number of commands that it has started.
fn saturate(
    throttle: &Arc<Throttle>,
    loads: &[(&str, Cost)],
    time: Duration,
    late: Duration,
) -> Vec<(Account, u64)> {
    let mut connections: Vec<_> = loads.iter().map(|(host, _)| (throttle.account(host), 0)).collect();
    let mut wakeups = vec![throttle.origin; loads.len()];
    loop {
        let (at, &now) = wakeups.iter().enumerate().min_by_key(|(_, time)| **time).unwrap();
        if now >= throttle.origin + time {
            return connections;
        }
        let ((account, started), cost) = (&mut connections[at], loads[at].1);
        if let Some(due) = account.delay(cost, now) {
            wakeups[at] = due + late;
        } else {
            account.spend(cost);
            *started += 1;
        }
    }
}

#[test]
fn throughput_matches_the_limit_even_if_timers_fire_20_ms_late() {
    for (rate, late) in [(10, 0), (100, 1), (1000, 20), (20_000, 20)] {
        let started =
            saturate(&throttle(rate, 1000 * MIB, 0), &[("a", Cost::read(4096))], 10_000 * MS, late * MS)[0].1;
        assert!(started.abs_diff(10 * rate) <= rate / 10, "{started} at {rate} per second");
    }
}

#[test]
fn hosts_get_equal_bandwidth_whatever_their_command_sizes_and_connections() {
    let loads = [("a", 4096), ("b", MIB), ("c", 65536), ("c", 65536), ("c", 65536)];
    let loads = loads.map(|(host, bytes)| (host, Cost::write(bytes)));
    let started = saturate(&throttle(0, 30 * MIB, 0), &loads, 10_000 * MS, MS);
    for (at, share) in [100, 100, 33, 33, 33].into_iter().enumerate() {
        let mib = started[at].1 * loads[at].1.bytes / MIB;
        assert!(mib.abs_diff(share) <= 3, "connection {at}: {mib} MiB");
    }
}

#[test]
fn quiet_host_waits_one_turn_for_each_host_that_sends_the_largest_commands() {
    let (throttle, time) = (throttle(0, 8 * MIB, 0), 5000 * MS);
    let _busy = saturate(&throttle, &["a", "b", "c", "d"].map(|host| (host, Cost::read(8 * MIB))), time, MS);
    let (mut quiet, now) = (throttle.account("quiet"), throttle.origin + time);
    let due = quiet.delay(Cost::read(512), now).unwrap();
    assert!(due <= now + 5 * TURN && quiet.delay(Cost::read(512), due).is_none());
}

#[test]
fn idle_time_earns_burst_credit_up_to_the_limit() {
    let throttle = throttle(100, 0, 3);
    let mut account = throttle.account("a");
    let at_once = [10_000, 11_000, 100_000].map(|ms| {
        let now = throttle.origin + ms * MS;
        std::iter::from_fn(|| {
            account.delay(Cost::read(0), now).is_none().then(|| account.spend(Cost::read(0)))
        })
        .count()
    });
    // The last burst also has the turn that was reserved at the end of the one before.
    assert_eq!(at_once, [301, 100, 302]);
}

#[test]
fn closing_a_connection_does_not_cancel_its_debt() {
    let throttle = throttle(0, 8 * MIB, 0);
    throttle.account("a").spend(Cost::write(8 * MIB));
    assert!(
        throttle.account("a").delay(Cost::read(1), throttle.origin).unwrap() > throttle.origin + 900 * MS
    );
    assert_eq!(throttle.hosts.lock().len(), 1);
}

#[test]
fn each_direction_keeps_to_its_own_limit_and_both_to_the_total() {
    let loads = [("a", Cost::read(MIB)), ("b", Cost::write(MIB))];
    let (rate, bytes) = (NonZeroU64::new, |mib: u64| NonZeroU64::new(mib * MIB));
    let none = Limits::default();
    for (limits, expected) in [
        (Limits { read_iops: rate(300), write_iops: rate(100), ..none }, [300, 100]),
        (Limits { read_bandwidth: bytes(100), write_bandwidth: bytes(200), ..none }, [100, 200]),
        (Limits { iops: rate(500), write_iops: rate(100), ..none }, [400, 100]),
        (Limits { bandwidth: bytes(500), read_iops: rate(100), ..none }, [100, 400]),
        (Limits { iops: rate(200), read_iops: rate(1000), write_iops: rate(1000), ..none }, [100, 100]),
    ] {
        let started = saturate(&Arc::new(Throttle::new(limits).unwrap()), &loads, 10_000 * MS, MS);
        for ((_, started), expected) in started.iter().zip(expected) {
            assert!(started.abs_diff(10 * expected) <= expected / 4, "{limits}: {started} in 10 s");
        }
    }
}

#[test]
fn connections_that_only_read_do_not_reduce_their_hosts_share_of_the_write_limit() {
    let rate = NonZeroU64::new(1000);
    let throttle =
        Arc::new(Throttle::new(Limits { read_iops: rate, write_iops: rate, ..Limits::default() }).unwrap());
    let (read, write) = (Cost::read(4096), Cost::write(4096));
    let started =
        saturate(&throttle, &[("a", write), ("b", write), ("a", read), ("a", read)], 10_000 * MS, MS);
    assert!(started[0].1.abs_diff(started[1].1) <= 100, "{} and {}", started[0].1, started[1].1);
}

proptest! {
    /// Apart from the last command of each connection.
    #[test]
    fn rate_and_burst_are_never_exceeded(
        rate in 8 * MIB..32 * MIB,
        burst_s in 0u32..3,
        ms in 1u32..3000,
        loads in proptest::collection::vec((prop_oneof![Just("a"), Just("b")], (65536..8 * MIB).prop_map(Cost::write)), 1..6),
    ) {
        let started = saturate(&throttle(0, rate, burst_s), &loads, ms * MS, MS);
        let bytes: u64 = started.iter().zip(&loads).map(|((_, n), (_, cost))| n.saturating_sub(1) * cost.bytes).sum();
        let time = (ms + 1000 * burst_s) * MS + SLACK + TURN;
        prop_assert!(u128::from(bytes) <= u128::from(rate) * time.as_nanos() / SECOND);
    }
}
