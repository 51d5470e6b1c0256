use super::*;

fn opened(epoch: u64) -> Gate {
    let gate = Gate::new(2);
    gate.open(LuEpoch(epoch));
    gate
}

#[test]
fn gate_refuses_entry_until_opened() {
    let gate = Gate::new(1);
    assert_eq!(gate.enter(0).unwrap_err(), EnterError::Shut);
    gate.open(LuEpoch(3));
    let permit = gate.enter(0).unwrap();
    assert_eq!(permit.epoch(), LuEpoch(3));
    assert_eq!(gate.leave(permit), Disposition::Answer);
    assert_eq!(gate.in_flight(), 0);
}

#[test]
fn in_flight_operation_is_still_answered_after_the_gate_shuts_without_revocation() {
    let gate = opened(1);
    let permit = gate.enter(1).unwrap();
    gate.shut();
    assert_eq!(gate.enter(0).unwrap_err(), EnterError::Shut);
    assert_eq!(gate.leave(permit), Disposition::Answer);
}

#[test]
fn in_flight_operation_of_a_revoked_epoch_is_not_answered() {
    let gate = opened(1);
    let permit = gate.enter(0).unwrap();
    gate.revoke();
    gate.shut();
    assert_eq!(gate.leave(permit), Disposition::Revoked);
    let gate = opened(1);
    let permit = gate.enter(0).unwrap();
    gate.shut();
    gate.open(LuEpoch(2));
    assert_eq!(gate.leave(permit), Disposition::Revoked);
}

#[test]
#[should_panic(expected = "never goes back")]
fn reopening_with_the_same_epoch_panics() {
    let gate = opened(5);
    gate.shut();
    gate.open(LuEpoch(5));
}

#[test]
#[should_panic(expected = "without leaving")]
fn dropping_a_permit_without_leaving_panics() {
    let gate = opened(1);
    drop(gate.enter(0).unwrap());
}

#[tokio::test]
async fn gate_is_drained_only_when_the_operations_of_all_shards_have_left() {
    let gate = opened(1);
    let (a, b) = (gate.enter(0).unwrap(), gate.enter(1).unwrap());
    gate.shut();
    let mut drained = poll_manually(gate.drained());
    assert!(!drained.ready());
    gate.leave(a);
    assert!(!drained.ready());
    gate.leave(b);
    assert!(drained.ready());
}

#[tokio::test]
async fn quiesce_blocks_new_operations_until_dropped() {
    let gate = opened(1);
    let inside = gate.enter(0).unwrap();
    let mut waiting = poll_manually(gate.quiesce());
    assert!(!waiting.ready());
    assert_eq!(gate.enter(0).unwrap_err(), EnterError::Held);
    assert_eq!(gate.leave(inside), Disposition::Answer);
    let quiesced = waiting.take().expect("the LU is quiesced after the last operation").expect("still open");
    assert_eq!(gate.enter(1).unwrap_err(), EnterError::Held);
    drop(quiesced);
    let permit = gate.enter(1).unwrap();
    gate.leave(permit);
}

#[tokio::test]
async fn cancelling_a_pending_quiesce_lets_operations_enter_the_gate_again() {
    let gate = opened(1);
    let inside = gate.enter(0).unwrap();
    let mut waiting = poll_manually(gate.quiesce());
    assert!(!waiting.ready());
    drop(waiting);
    let again = gate.enter(0).unwrap();
    gate.leave(again);
    gate.leave(inside);
}

/// The daemon loses the LU and regains it under a new epoch, all before the waiting `quiesce` is polled again.
#[tokio::test]
async fn pending_quiesce_fails_when_the_epoch_changes() {
    let gate = opened(1);
    let inside = gate.enter(0).unwrap();
    let mut waiting = poll_manually(gate.quiesce());
    assert!(!waiting.ready());
    gate.revoke();
    gate.open(LuEpoch(2));
    let busy = gate.enter(1).unwrap();
    assert!(waiting.take().expect("ends").is_none());
    drop(waiting);
    gate.leave(inside);
    gate.leave(busy);
    assert!(poll_manually(gate.quiesce()).take().expect("nothing is in flight").is_some());
}

#[tokio::test]
async fn pending_quiesce_fails_when_the_gate_is_revoked() {
    let gate = opened(1);
    let inside = gate.enter(0).unwrap();
    let mut waiting = poll_manually(gate.quiesce());
    assert!(!waiting.ready());
    gate.revoke();
    gate.leave(inside);
    assert!(waiting.take().expect("ends").is_none());
    assert_eq!(gate.enter(0).unwrap_err(), EnterError::Shut);
}

/// Models every interleaving of an entering thread (increment the count, read the state) with a closing thread
/// (change the state, read the count). The first must never enter while the second sees a drained gate.
#[test]
fn thread_never_enters_a_gate_that_a_concurrent_closing_thread_sees_as_drained() {
    for order in 0u32..16 {
        // Each thread has two steps. The bits of `order` schedule them: 1 runs the entering thread, 0 the closing
        // one.
        let (mut count, mut open) = (0i32, true);
        let (mut entrant, mut closer) = (0, 0);
        let (mut entered, mut saw_empty) = (false, false);
        for step in 0..4 {
            let entrant_moves = order >> step & 1 == 1;
            if (entrant_moves && entrant < 2) || closer == 2 {
                match entrant {
                    0 => count += 1,
                    _ => entered = open,
                }
                entrant += 1;
            } else {
                match closer {
                    0 => open = false,
                    _ => saw_empty = count == 0,
                }
                closer += 1;
            }
        }
        assert!(!(entered && saw_empty), "order {order:04b}");
    }
}

#[test]
fn gate_quiesce_and_drain_complete_while_other_threads_keep_entering_the_gate() {
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    let gate = Arc::new(opened(1));
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..2)
        .map(|shard| {
            let (gate, stop, done) = (gate.clone(), stop.clone(), done.clone());
            std::thread::spawn(move || {
                while !stop.load(SeqCst) {
                    if let Ok(permit) = gate.enter(shard) {
                        assert!(gate.in_flight() > 0);
                        gate.leave(permit);
                        done.fetch_add(1, SeqCst);
                    }
                }
            })
        })
        .collect();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for epoch in 2..200 {
        // Wait until an operation has passed the gate in this epoch.
        let before = done.load(SeqCst);
        while done.load(SeqCst) == before {
            std::thread::yield_now();
        }
        runtime.block_on(async {
            let quiesced = gate.quiesce().await.unwrap();
            // Check the gate by trying to enter. The in-flight count need not be zero, because it briefly
            // includes each thread that the gate refuses.
            assert!(gate.enter(0).is_err());
            drop(quiesced);
            gate.shut();
            gate.drained().await;
            gate.open(LuEpoch(epoch));
        });
    }
    stop.store(true, SeqCst);
    for worker in workers {
        worker.join().unwrap();
    }
}

/// A future that is polled by hand.
struct Polled<F: Future>(Option<std::pin::Pin<Box<F>>>, Option<F::Output>);

fn poll_manually<F: Future>(future: F) -> Polled<F> {
    Polled(Some(Box::pin(future)), None)
}

impl<F: Future> Polled<F> {
    fn ready(&mut self) -> bool {
        let Some(future) = self.0.as_mut() else { return true };
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        match future.as_mut().poll(&mut cx) {
            std::task::Poll::Ready(out) => {
                self.1 = Some(out);
                self.0 = None;
                true
            }
            std::task::Poll::Pending => false,
        }
    }

    fn take(&mut self) -> Option<F::Output> {
        self.ready();
        self.1.take()
    }
}
