//! Broadcasts requests to all shards. On its own thread, each shard either range-locks its in-flight operations on an
//! LU or lists its in-flight operations.
//!
//! ```text
//!   LU state changes (reset, reservation, erase) ─► every shard range-locks its earlier operations ─► response
//! ```
//!
//! A shard's thread does not yield between passing the gate and adding the operation to its table. So once a shard has
//! handled the request, every operation that entered before the change has completed or holds a range lock. Later
//! operations see the change.
//!
//! An EXTENDED COPY that the change aborted may have a step in flight at another daemon. The response also waits for
//! that daemon to complete or abort the step.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lusd_common::observed::Observed;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::in_flight::InFlight;
use crate::backend::Preparation;
use crate::gate::stall::StallDetector;
use crate::lu::Unit;
use crate::stale::limits::PEER_RELEASE_TIMEOUT;

/// Interval between checks whether a shard that has not responded is stalled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Requests {
    /// True while the shard is running.
    is_open: bool,
    sequence: u64,
    /// LUs whose operations are to be range-locked, without duplicates.
    units: Vec<Arc<Unit>>,
    /// Delay snapshots until the shard resumes. See [`Mailbox::delay_snapshots`].
    stalls: Vec<Preparation>,
    /// One sender for each pending range lock request; dropping it wakes the requester. The senders are dropped once
    /// other daemons have finished or cancelled their in-flight I/O for any aborted EXTENDED COPY.
    completions: Vec<mpsc::Sender<()>>,
    /// Reply channels of pending requests for the list of in-flight operations.
    queries: Vec<oneshot::Sender<Vec<InFlight>>>,
}

#[derive(Default)]
struct Mailbox {
    requests: Mutex<Requests>,
    wakeup: Notify,
    /// Sequence number of the last request that the shard has handled.
    done: Observed<u64>,
    /// Number of EXTENDED COPY commands running on the shard.
    copies: AtomicUsize,
}

impl Mailbox {
    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock()
    }

    /// Asks the shard to range-lock its operations on `unit`. Returns `None` if the shard is not running. Otherwise
    /// returns the request's sequence number, and a channel that closes once other daemons have also finished the steps
    /// of any aborted EXTENDED COPY.
    fn request_lock(&self, unit: &Arc<Unit>) -> Option<(u64, mpsc::Receiver<()>)> {
        let mut requests = self.requests();
        if !requests.is_open {
            return None;
        }
        if !requests.units.iter().any(|other| Arc::ptr_eq(other, unit)) {
            requests.units.push(unit.clone());
        }
        let (completion, completed) = mpsc::channel(1);
        requests.completions.push(completion);
        requests.sequence += 1;
        self.wakeup.notify_one();
        Some((requests.sequence, completed))
    }

    /// Makes snapshots of `unit` wait until the shard resumes. The response to a fence does not wait for a stalled
    /// shard, although that may be about to submit a write of the fenced host.
    fn delay_snapshots(&self, unit: &Unit) {
        let mut requests = self.requests();
        if requests.is_open {
            requests.stalls.extend(unit.backend().as_ref().and_then(|backend| backend.announce_stall()));
            // The shard may have resumed already.
            self.wakeup.notify_one();
        }
    }

    /// Requests the shard's in-flight operations. Returns `None` if the shard is not running.
    fn request_in_flight(&self) -> Option<oneshot::Receiver<Vec<InFlight>>> {
        let mut requests = self.requests();
        if !requests.is_open {
            return None;
        }
        let (answer, answered) = oneshot::channel();
        // Drop abandoned queries, which would otherwise pile up on a hung shard.
        requests.queries.retain(|query| !query.is_closed());
        requests.queries.push(answer);
        self.wakeup.notify_one();
        Some(answered)
    }
}

/// Sends requests to every shard, through one mailbox per shard.
pub struct ShardBroadcast(Box<[Mailbox]>);

impl ShardBroadcast {
    /// Creates empty mailboxes for `shards` shards that have not started yet.
    pub fn new(shards: usize) -> Self {
        Self((0..shards).map(|_| Mailbox::default()).collect())
    }

    /// Makes every shard (I/O thread) range-lock its in-flight operations on `unit`. Stalled shards are not waited for:
    /// they take the locks before they resume, and new operations on the LU are blocked until then.
    pub async fn lock_ranges(&self, unit: &Arc<Unit>, stall_detector: &StallDetector) {
        let requests: Vec<_> = self.0.iter().map(|mailbox| mailbox.request_lock(unit)).collect();
        for (shard, (mailbox, requests)) in self.0.iter().zip(requests).enumerate() {
            let Some((sequence, mut completed)) = requests else { continue };
            let done = &mailbox.done;
            let mut is_stalled = false;
            while tokio::time::timeout(POLL_INTERVAL, done.wait_for(|done| done >= sequence)).await.is_err() {
                is_stalled = stall_detector.is_stalled(shard);
                if is_stalled {
                    break;
                }
            }
            if is_stalled && unit.gate.is_entered_by(shard) {
                mailbox.delay_snapshots(unit);
            }
            // Wait for any other daemon that is executing I/O for an aborted EXTENDED COPY. After this timeout, that
            // daemon has dropped the I/O by itself, or is dead.
            if !is_stalled || mailbox.copies.load(SeqCst) > 0 {
                let _ = tokio::time::timeout(PEER_RELEASE_TIMEOUT, completed.recv()).await;
            }
        }
    }

    /// Collects the in-flight operations of all shards. Also returns the shards that did not respond in time.
    pub async fn in_flight(&self, timeout: Duration) -> (Vec<InFlight>, Vec<usize>) {
        let requests: Vec<_> = self.0.iter().map(Mailbox::request_in_flight).collect();
        let until = Instant::now() + timeout;
        let (mut all, mut unresponsive) = (Vec::new(), Vec::new());
        for (shard, answered) in requests.into_iter().enumerate() {
            let Some(answered) = answered else { continue };
            match tokio::time::timeout_at(until, answered).await {
                Ok(Ok(mut operations)) => all.append(&mut operations),
                // The shard has exited.
                Ok(Err(_)) => {}
                Err(_) => unresponsive.push(shard),
            }
        }
        (all, unresponsive)
    }

    /// Records the number of EXTENDED COPY commands running on `shard`.
    pub fn set_copy_count(&self, shard: usize, copies: usize) {
        self.0[shard].copies.store(copies, SeqCst);
    }

    /// Handles broadcast requests for `shard` until the future is dropped. `run` range-locks the operations on the
    /// given LUs, and may return a future that resolves once other daemons have finished the steps of any aborted
    /// EXTENDED COPY. `list` returns the in-flight operations.
    pub async fn serve<W: Future<Output = ()> + 'static>(
        &self,
        shard: usize,
        run: impl Fn(&[Arc<Unit>]) -> Option<W>,
        list: impl Fn() -> Vec<InFlight>,
    ) {
        let mailbox = &self.0[shard];
        mailbox.requests().is_open = true;
        loop {
            let Requests { sequence, units, stalls, completions, queries, .. } = {
                let mut requests = mailbox.requests();
                let next = Requests { is_open: true, sequence: requests.sequence, ..Requests::default() };
                std::mem::replace(&mut *requests, next)
            };
            match (!units.is_empty()).then(|| run(&units)).flatten() {
                Some(others) => drop(tokio::task::spawn_local(async move {
                    others.await;
                    drop(completions);
                })),
                None => drop(completions),
            }
            drop(stalls);
            mailbox.done.update(|done| *done = sequence);
            for query in queries {
                // The requester may have timed out.
                let _ = query.send(list());
            }
            mailbox.wakeup.notified().await;
        }
    }

    /// Closes the mailbox of a shard that is exiting, and wakes all tasks that are waiting for the shard's response.
    pub fn close(&self, shard: usize) {
        let mailbox = &self.0[shard];
        {
            let mut requests = mailbox.requests();
            requests.is_open = false;
            requests.queries.clear();
            requests.completions.clear();
            requests.stalls.clear();
        }
        mailbox.done.update(|done| *done = u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;
    use crate::backend::context::ShardContext;
    use crate::backend::{self, Backend, BackendFuture, Primitive, Submitted};
    use crate::gate::LuEpoch;

    fn unit() -> Arc<Unit> {
        let scsi = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
        let scsi = LogicalUnit::new(scsi, AccessState::BecomingReady).unwrap();
        Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 2)
    }

    /// A back end without I/O. Each announcement of a stall holds its field.
    struct Stalls(Arc<()>);

    impl Backend for Stalls {
        fn submit(&self, _: &ShardContext, _: Primitive, _: u64) -> Submitted {
            unreachable!("the test sends no command")
        }

        fn announce_stall(&self) -> Option<Preparation> {
            Some(Box::new(self.0.clone()))
        }

        fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
            unreachable!("the test sends no command")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn snapshots_wait_after_a_fence_until_a_stalled_shard_resumes_or_exits() {
        for resumes in [true, false] {
            let (unit, stalls) = (unit(), Arc::new(()));
            unit.serve(LuEpoch(1), backend::shared(Stalls(stalls.clone())));
            let idle = Arc::strong_count(&stalls);
            let (broadcast, stall_detector) = (ShardBroadcast::new(2), StallDetector::new(2));
            broadcast.0[1].requests().is_open = true;
            let now = std::time::Instant::now();
            stall_detector.heartbeat(1, now);
            stall_detector.scan(0, now + Duration::from_secs(2));
            broadcast.lock_ranges(&unit, &stall_detector).await;
            assert_eq!(Arc::strong_count(&stalls), idle, "the shard has no I/O on the LU");
            let permit = unit.gate.enter(1).unwrap();
            broadcast.lock_ranges(&unit, &stall_detector).await;
            assert_eq!(Arc::strong_count(&stalls), idle + 1);
            let _ = unit.gate.leave(permit);
            if resumes {
                let serving = broadcast.serve(1, |_| None::<std::future::Ready<()>>, Vec::new);
                tokio::time::timeout(POLL_INTERVAL, serving).await.expect_err("serve never returns");
            } else {
                broadcast.close(1);
            }
            assert_eq!(Arc::strong_count(&stalls), idle);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listing_in_flight_operations_reports_the_running_shards_that_do_not_answer() {
        let unit = unit();
        let list = || {
            let (unit, since) = (unit.clone(), std::time::Instant::now());
            vec![InFlight {
                shard: 0,
                unit,
                host: None,
                operation: "read",
                range: None,
                more_ranges: Vec::new(),
                since,
                given_up: false,
            }]
        };
        // Shard 0 responds, shard 1 hangs, and shard 2 has not started.
        let broadcast = ShardBroadcast::new(3);
        broadcast.0[1].requests().is_open = true;
        for _ in 0..3 {
            let (operations, unresponsive) = tokio::select! {
                biased;
                () = broadcast.serve(0, |_| None::<std::future::Ready<()>>, list) => unreachable!("serve never returns"),
                operations = broadcast.in_flight(Duration::from_secs(2)) => operations,
            };
            assert_eq!((operations.len(), unresponsive), (1, vec![1]));
        }
        assert_eq!(broadcast.0[1].requests().queries.len(), 1, "abandoned queries are removed");
        broadcast.close(1);
        assert!(broadcast.in_flight(Duration::ZERO).await.1.iter().all(|shard| *shard != 1));
    }
}
