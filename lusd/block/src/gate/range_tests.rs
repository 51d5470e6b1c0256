//! Tests of exclusive access and range locks.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, Waker};

use super::*;
use crate::stale::limits::HEARTBEAT_TIMEOUT;

fn opened() -> Gate {
    let gate = Gate::new(2);
    gate.open(LuEpoch(1));
    gate
}

fn range(offset: u64, len: u64) -> Range {
    Range { offset, len }
}

fn waker() -> Arc<Notify> {
    Arc::default()
}

fn no_stalls() -> StallDetector {
    StallDetector::new(4)
}

/// Returns whether `waker` was notified since the last call.
fn woken(waker: &Notify) -> bool {
    let mut notified = std::pin::pin!(waker.notified());
    notified.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

fn is_ready(future: &mut std::pin::Pin<Box<impl Future<Output = ()>>>) -> bool {
    future.as_mut().poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
}

#[test]
fn io_that_overlaps_an_exclusive_operation_is_blocked_until_that_operation_ends() {
    let gate = opened();
    let (first, second) = (waker(), waker());
    let exclusive = gate.enter_exclusive(0, &[range(10, 10)], &first, &no_stalls()).unwrap();
    assert_eq!(
        gate.enter_on(1, &[range(0, 5), range(19, 1)], &second, &no_stalls()).unwrap_err(),
        EnterError::Held
    );
    assert_eq!(gate.enter_on(1, &[range(19, 1)], &second, &no_stalls()).unwrap_err(), EnterError::Held);
    assert_eq!(gate.enter_exclusive(1, &[range(5, 6)], &second, &no_stalls()).unwrap_err(), EnterError::Held);
    let disjoint = gate.enter_on(1, &[range(0, 10), range(20, 1)], &second, &no_stalls()).unwrap();
    let flush = gate.enter_on(1, &[], &second, &no_stalls()).unwrap();
    let other = gate.enter_exclusive(1, &[range(20, 5)], &second, &no_stalls()).unwrap();
    assert!(!woken(&second));
    assert_eq!(gate.leave(exclusive), Disposition::Answer);
    assert!(woken(&second) && !woken(&second), "once");
    assert!(!woken(&first));
    let again = gate.enter_on(1, &[range(19, 1)], &second, &no_stalls()).unwrap();
    for permit in [disjoint, flush, other, again] {
        gate.leave(permit);
    }
    assert_eq!(gate.in_flight(), 0);
}

#[test]
fn exclusive_operation_waits_only_for_io_that_entered_before_it() {
    let gate = opened();
    // The gate alternates between two in-flight counters (lanes). Run twice to test both.
    for _ in 0..2 {
        let before =
            [0, 1].map(|shard| gate.enter_on(shard, &[range(0, 1)], &waker(), &no_stalls()).unwrap());
        let permit = gate.enter_exclusive(0, &[range(100, 1)], &waker(), &no_stalls()).unwrap();
        let mut exclusive = Box::pin(gate.wait_exclusive(&permit));
        assert!(!is_ready(&mut exclusive));
        let after = gate.enter_on(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
        let [a, b] = before;
        gate.leave(a);
        assert!(!is_ready(&mut exclusive));
        gate.leave(b);
        assert!(is_ready(&mut exclusive), "later I/O is not awaited");
        drop(exclusive);
        gate.leave(permit);
        gate.leave(after);
    }
}

#[test]
fn all_waiting_exclusive_operations_proceed_once_earlier_io_ends() {
    let gate = opened();
    let before = gate.enter(0).unwrap();
    let permits =
        [0, 1, 2].map(|at| gate.enter_exclusive(0, &[range(at, 1)], &waker(), &no_stalls()).unwrap());
    let mut waits: Vec<_> = permits.iter().map(|permit| Box::pin(gate.wait_exclusive(permit))).collect();
    assert!(waits.iter_mut().all(|wait| !is_ready(wait)));
    gate.leave(before);
    assert!(waits.iter_mut().all(is_ready));
    drop(waits);
    for permit in permits {
        gate.leave(permit);
    }
}

#[test]
fn exclusive_operation_still_waits_for_earlier_io_after_another_cancels_its_wait() {
    let gate = opened();
    let before = gate.enter(0).unwrap();
    let first = gate.enter_exclusive(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
    let mut wait = Box::pin(gate.wait_exclusive(&first));
    assert!(!is_ready(&mut wait));
    drop(wait);
    gate.leave(first);
    let second = gate.enter_exclusive(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
    let mut wait = Box::pin(gate.wait_exclusive(&second));
    assert!(!is_ready(&mut wait));
    gate.leave(before);
    assert!(is_ready(&mut wait));
    drop(wait);
    gate.leave(second);
}

#[test]
fn quiesce_waits_for_exclusive_io_and_revoking_the_gate_suppresses_its_response() {
    let gate = opened();
    let permit = gate.enter_exclusive(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
    let mut quiesce = Box::pin(async { drop(gate.quiesce().await.expect("open")) });
    assert!(!is_ready(&mut quiesce));
    assert_eq!(
        gate.enter_exclusive(0, &[range(5, 1)], &waker(), &no_stalls()).unwrap_err(),
        EnterError::Held
    );
    assert_eq!(gate.leave(permit), Disposition::Answer);
    assert!(is_ready(&mut quiesce));
    drop(quiesce);
    let permit = gate.enter_exclusive(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
    gate.revoke();
    assert_eq!(
        gate.enter_exclusive(0, &[range(5, 1)], &waker(), &no_stalls()).unwrap_err(),
        EnterError::Shut
    );
    assert_eq!(gate.leave(permit), Disposition::Revoked);
    assert_eq!(gate.in_flight(), 0);
}

#[test]
fn range_lock_blocks_only_overlapping_io() {
    let gate = opened();
    let mut write = gate.enter_on(0, &[range(10, 10), range(50, 1)], &waker(), &no_stalls()).unwrap();
    let mut read = gate.enter_on(1, &[range(0, 100)], &waker(), &no_stalls()).unwrap();
    // One exclusive operation overlaps the write, and enters before the write's ranges are locked. A second one does
    // not overlap the write, and enters afterwards.
    let (first, second) = (waker(), waker());
    let overlapping = gate.enter_exclusive(0, &[range(15, 10)], &first, &no_stalls()).unwrap();
    let mut waits = Box::pin(gate.wait_exclusive(&overlapping));
    assert!(!is_ready(&mut waits));
    gate.lock_ranges(&mut write, &[range(10, 10), range(50, 1)]);
    gate.lock_ranges(&mut write, &[range(10, 10)]);
    assert!(!is_ready(&mut waits));
    gate.lock_ranges(&mut read, &[]);
    assert!(!is_ready(&mut waits), "it overlaps");
    for held in [range(10, 1), range(50, 5)] {
        assert_eq!(gate.enter_on(1, &[held], &second, &no_stalls()).unwrap_err(), EnterError::Held);
        assert_eq!(gate.enter_exclusive(1, &[held], &second, &no_stalls()).unwrap_err(), EnterError::Held);
    }
    let disjoint = gate.enter_exclusive(1, &[range(30, 1)], &second, &no_stalls()).unwrap();
    assert!(is_ready(&mut Box::pin(gate.wait_exclusive(&disjoint))), "locks on other ranges are not awaited");
    gate.leave(disjoint);
    assert_eq!(gate.leave(write), Disposition::Answer);
    assert!(woken(&second) && is_ready(&mut waits));
    drop(waits);
    gate.leave(overlapping);
    assert_eq!(gate.in_flight(), 1, "a drain must still wait for the read");
    gate.leave(read);
}

#[test]
fn range_lock_from_an_old_lu_epoch_does_not_block_io_in_the_new_epoch() {
    let gate = opened();
    let mut old = gate.enter(0).unwrap();
    gate.lock_ranges(&mut old, &[range(0, 1)]);
    let mut late = gate.enter(1).unwrap();
    gate.revoke();
    gate.open(LuEpoch(2));
    gate.lock_ranges(&mut late, &[range(0, 1)]);
    let new = gate.enter_on(0, &[range(0, 1)], &waker(), &no_stalls()).unwrap();
    assert_eq!(
        [old, late, new].map(|permit| gate.leave(permit)),
        [Disposition::Revoked, Disposition::Revoked, Disposition::Answer]
    );
}

/// Shard 1 stalls before or after its write enters the gate. That write must never run concurrently with newer
/// overlapping I/O from shard 0.
#[test]
fn write_of_a_stalled_shard_never_runs_concurrently_with_newer_overlapping_io() {
    let begun = std::time::Instant::now();
    let later = begun + 2 * HEARTBEAT_TIMEOUT;
    let write = [range(0, 1)];
    for inside in [false, true] {
        let (gate, stalls) = (opened(), StallDetector::new(2));
        stalls.heartbeat(0, begun);
        stalls.heartbeat(1, begun);
        stalls.scan(0, begun + HEARTBEAT_TIMEOUT / 2);
        let before = inside.then(|| gate.enter_on(1, &write, &waker(), &stalls).unwrap());
        stalls.heartbeat(0, later);
        stalls.scan(0, later);
        assert!(stalls.is_stalled(1) && !stalls.is_stalled(0));
        let newer = gate.enter_on(0, &write, &waker(), &stalls);
        assert_eq!(newer.is_err(), inside, "blocked only if the stalled shard has I/O in flight");
        newer.map(|permit| gate.leave(permit)).ok();
        assert_eq!(
            gate.enter_exclusive(0, &[write[0]], &waker(), &stalls).map(|p| gate.leave(p)).is_err(),
            inside
        );
        // Shard 1 runs again, but the gate refuses its I/O while the stall detector still marks it as stalled.
        assert_eq!(gate.enter_on(1, &write, &waker(), &stalls).unwrap_err(), EnterError::Held);
        assert!(stalls.has_stalled(1, later, later), "the flag counts even without a heartbeat gap");
        let before = before.map(|mut permit| {
            gate.lock_ranges(&mut permit, &write);
            permit
        });
        stalls.resume(1, later);
        assert_eq!(gate.enter_on(0, &write, &waker(), &stalls).map(|p| gate.leave(p)).is_err(), inside);
        before.map(|permit| gate.leave(permit));
        gate.enter_on(0, &write, &waker(), &stalls).map(|permit| gate.leave(permit)).unwrap();
    }
}

/// Models every interleaving of two shards, and checks that the gate never admits the writes of both. Shard A
/// increments its in-flight count, submits its write unless it is marked as stalled, locks the write's ranges, and
/// clears the mark. Shard B marks A as stalled, then checks A's in-flight count if the mark is still set, or the range
/// locks if it is not.
#[test]
fn no_interleaving_admits_both_a_stalled_and_a_newer_write() {
    const STEPS: [u32; 2] = [4, 3];
    let mut outcomes = std::collections::BTreeSet::new();
    for order in (0u32..1 << 7).filter(|order| order.count_ones() == STEPS[0]) {
        let (mut flag, mut inside, mut submitted, mut claimed) = (false, false, false, false);
        let (mut old, mut new, mut enters) = (0, 0, None);
        for step in 0..STEPS[0] + STEPS[1] {
            if order >> step & 1 == 1 {
                match old {
                    0 => inside = true,
                    1 => (inside, submitted) = (!flag, !flag),
                    2 => claimed = submitted,
                    _ => flag = false,
                }
                old += 1;
            } else {
                match new {
                    0 => flag = true,
                    1 => enters = flag.then_some(!inside),
                    _ => enters = enters.or(Some(!claimed)),
                }
                new += 1;
            }
        }
        assert!(!(submitted && enters == Some(true)), "order {order:07b}");
        outcomes.insert((submitted, enters));
    }
    assert!(outcomes.len() > 2, "either write can win: {outcomes:?}");
}

/// Two threads do ordinary I/O on a few blocks while two others take them exclusively. An exclusive operation must
/// never overlap another operation.
#[test]
fn exclusive_operation_never_runs_while_another_thread_does_io_on_the_same_block() {
    const BLOCKS: u64 = 4;
    /// Added to a block's counter while an exclusive operation holds the block.
    const EXCLUSIVE: u64 = 1 << 32;
    const ROUNDS: u64 = 2000;
    let (gate, stop) = (Gate::new(4), AtomicBool::new(false));
    gate.open(LuEpoch(1));
    let blocks: [AtomicU64; BLOCKS as usize] = Default::default();
    std::thread::scope(|scope| {
        let (gate, blocks, stop) = (&gate, &blocks, &stop);
        for shard in [0, 1] {
            scope.spawn(move || {
                let mut at = shard as u64;
                while !stop.load(SeqCst) {
                    at = (at * 5 + 1) % BLOCKS;
                    let Ok(permit) = gate.enter_on(shard, &[range(at, 1)], &waker(), &no_stalls()) else {
                        continue;
                    };
                    assert!(
                        blocks[at as usize].fetch_add(1, SeqCst) < EXCLUSIVE,
                        "overlaps an exclusive operation"
                    );
                    std::thread::yield_now();
                    blocks[at as usize].fetch_sub(1, SeqCst);
                    gate.leave(permit);
                }
            });
        }
        let exclusive = [2, 3].map(|shard| {
            scope.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
                let (mut done, mut at) = (0, shard as u64);
                while done < ROUNDS {
                    at = (at * 5 + 1) % BLOCKS;
                    let Ok(permit) = gate.enter_exclusive(shard, &[range(at, 1)], &waker(), &no_stalls())
                    else {
                        continue;
                    };
                    runtime.block_on(gate.wait_exclusive(&permit));
                    assert_eq!(
                        blocks[at as usize].fetch_add(EXCLUSIVE, SeqCst),
                        0,
                        "access is not exclusive"
                    );
                    std::thread::yield_now();
                    assert_eq!(
                        blocks[at as usize].fetch_sub(EXCLUSIVE, SeqCst),
                        EXCLUSIVE,
                        "access is not exclusive"
                    );
                    gate.leave(permit);
                    done += 1;
                }
            })
        });
        for thread in exclusive {
            thread.join().unwrap();
        }
        stop.store(true, SeqCst);
    });
    assert_eq!(gate.in_flight(), 0);
}
