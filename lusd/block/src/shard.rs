//! A shard is a thread with its own single-threaded runtime. It runs a set of connections and their tasks, and drains
//! the completion queue that librbd's callbacks push to.
//!
//! ```text
//!   accept ──Incoming──► shard thread ──spawn_local──► connection task ◄──Outcome── reactor ◄──eventfd── CompletionQueue ◄── librbd
//! ```
//!
//! Shards share only the LUs (through atomics) and the session registry (rarely accessed).

pub mod balance;
pub mod broadcast;
pub mod in_flight;
pub mod inbox;
mod jobs;
mod merge;
pub mod operations;
pub mod slow_scan;
mod streams;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;
use std::vec::Drain;

use anyhow::Context;
use bytes::Bytes;
use lusd_common::clock;
use lusd_completion::{Completed, CompletionQueue, OpBuffers, QueueWaiter};
use slab::Slab;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::{error, warn};

use self::in_flight::JobInfo;
pub use self::jobs::CopyRequest;
use self::merge::Merger;
use self::operations::Op;
use self::slow_scan::{SLOW_OP_SCAN_INTERVAL, UnresponsiveLus};
pub use crate::backend::context::ShardContext;
use crate::backend::context::{BackendStates, CompleteReads};
use crate::copy::abort::CopyAbort;
use crate::job::Steps;
use crate::lu::Unit;
use crate::service::BlockService;
use crate::stale::limits::{SHARD_TICK, STALL_CHECK_INTERVAL};

/// Capacity of a shard's queue of new connections. The accept loop blocks when the queue is full.
const ACCEPT_QUEUE: usize = 256;

/// A newly accepted connection of any front end (transport), to be handed to the shard (I/O thread) that will serve it.
pub trait Incoming: Send {
    /// Serves the connection on `shard` until it is closed.
    fn serve(self: Box<Self>, shard: Rc<Shard>) -> Pin<Box<dyn Future<Output = ()>>>;
}

/// Handle through which the rest of the daemon controls a shard.
pub struct ShardHandle {
    accepted: mpsc::Sender<Box<dyn Incoming>>,
    pings: Pinger,
    thread: Option<JoinHandle<()>>,
}

impl ShardHandle {
    /// Starts shard `index`. The shard exits once the handle is dropped and its connections have closed.
    pub fn start(index: usize, service: Arc<BlockService>) -> anyhow::Result<Self> {
        Self::start_with(index, service, |_| {})
    }

    /// Like [`start`](Self::start), but first calls `prepare` on the shard's thread. Tests inject their clock there.
    pub fn start_with(
        index: usize,
        service: Arc<BlockService>,
        prepare: impl FnOnce(&Runtime) + Send + 'static,
    ) -> anyhow::Result<Self> {
        let queue = CompletionQueue::new().context("cannot create a completion queue (eventfd)")?;
        let (accepted, incoming) = mpsc::channel(ACCEPT_QUEUE);
        service.register_shard(index, &accepted);
        let (pings, pinged) = mpsc::channel(1);
        let thread = std::thread::Builder::new()
            .name(format!("lus-shard-{index}"))
            .spawn(move || run(index, service, queue, incoming, pinged, prepare))
            .context("cannot start a shard thread")?;
        Ok(Self { accepted, pings: Pinger(pings), thread: Some(thread) })
    }

    /// Hands a new connection to the shard.
    pub async fn accept(&self, connection: Box<dyn Incoming>) {
        if self.accepted.send(connection).await.is_err() {
            error!("a shard has exited; connection dropped");
        }
    }

    /// Returns a handle for checking that the shard is responsive.
    pub fn pinger(&self) -> Pinger {
        self.pings.clone()
    }

    /// Stops handing connections to the shard and blocks until its thread has exited, which happens after its last
    /// connection closes.
    pub fn join(mut self) {
        let thread = self.thread.take();
        drop(self);
        if thread.is_some_and(|thread| thread.join().is_err()) {
            error!("a shard thread panicked");
        }
    }
}

/// Checks that a shard is responsive. See [`ShardHandle::pinger`].
#[derive(Clone, Debug)]
pub struct Pinger(mpsc::Sender<oneshot::Sender<()>>);

impl Pinger {
    /// Creates a pinger for a thread that responds to each ping it receives from `pings`.
    pub fn new(pings: mpsc::Sender<oneshot::Sender<()>>) -> Self {
        Self(pings)
    }

    /// Resolves when the shard responds. Never resolves if the shard has exited.
    pub async fn ping(self) {
        let (answer, answered) = oneshot::channel();
        if self.0.send(answer).await.is_err() || answered.await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

fn run(
    index: usize,
    service: Arc<BlockService>,
    queue: Arc<CompletionQueue>,
    mut incoming: mpsc::Receiver<Box<dyn Incoming>>,
    mut pinged: mpsc::Receiver<oneshot::Sender<()>>,
    prepare: impl FnOnce(&Runtime),
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(err) => return error!(%err, "cannot start a shard's runtime"),
    };
    prepare(&runtime);
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async move {
        let shard = Shard::new(index, service, queue);
        let reactor = tokio::task::spawn_local(reactor(shard.clone()));
        let pings = tokio::task::spawn_local(async move {
            while let Some(answer) = pinged.recv().await {
                // The requester may have timed out.
                let _ = answer.send(());
            }
        });
        let [clock, broadcasts, batches] = shard.spawn_background();
        while let Some(accepted) = incoming.recv().await {
            shard.spawn(accepted.serve(shard.clone()));
            // Yield, so that during a login flood the connections that were evicted to make room can close as fast as
            // new ones arrive.
            tokio::task::yield_now().await;
        }
        // Wait for all connections and jobs, and for operations still in flight in RADOS.
        while shard.busy.get() > 0 || !shard.ops.borrow().is_empty() {
            let _ = tokio::time::timeout(SHARD_TICK, shard.idle.notified()).await;
        }
        for task in [reactor, pings, clock, broadcasts, batches] {
            task.abort();
        }
        shard.service.broadcast.close(index);
        shard.service.stall_detector.unregister(index);
    });
}

/// Periodic task that records the shard's heartbeat and checks for slow operations.
async fn clock(shard: Rc<Shard>) {
    let mut tick = tokio::time::interval(SHARD_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut slow_lus, mut last_scan) = (UnresponsiveLus::default(), clock::now());
    loop {
        tick.tick().await;
        let now = clock::now();
        shard.heartbeat(now);
        shard.check_in_flight(now);
        if now.saturating_duration_since(last_scan) >= SLOW_OP_SCAN_INTERVAL {
            last_scan = now;
            shard.scan_slow_ops(&mut slow_lus, now);
        }
    }
}

/// Handles requests that are sent to all shards: to range-lock this shard's in-flight I/O, or to list it.
async fn serve_broadcasts(shard: Rc<Shard>) {
    let run = |units: &[Arc<Unit>]| {
        shard.lock_ranges(|op| units.iter().any(|unit| Arc::ptr_eq(unit, &op.unit)));
        let cancelled = shard.cancel_remote_copy_steps(units);
        (!cancelled.is_empty()).then_some(async move {
            for token in cancelled {
                token.wait_finished().await;
            }
        })
    };
    shard.service.broadcast.serve(shard.index, run, || shard.in_flight()).await;
}

/// Sleeps on the queue's eventfd and hands completions to the connections that wait for them.
async fn reactor(shard: Rc<Shard>) {
    let waiter = match QueueWaiter::new(shard.context.queue.clone()) {
        Ok(waiter) => waiter,
        Err(err) => return error!(%err, "cannot watch a completion queue"),
    };
    loop {
        let complete = |Completed { token, result, buffers }| {
            let data = if let OpBuffers::Read(data) = buffers { data.freeze() } else { Bytes::new() };
            shard.complete(token, result.map(|_| data));
        };
        if shard.context.queue.drain(complete) > 0 {
            shard.service.note_completions(shard.index);
        }
        if let Err(err) = waiter.wait().await {
            return error!(%err, "cannot wait for a completion queue");
        }
    }
}

/// Per-thread state of a shard.
pub struct Shard {
    /// Zero-based index of this shard (I/O thread). Also indexes each LU's per-shard counters of in-flight I/O.
    pub index: usize,
    /// State shared by the whole daemon.
    pub service: Arc<BlockService>,
    me: Weak<Self>,
    context: ShardContext,
    ops: RefCell<Slab<Op>>,
    /// Multi-step jobs, listed by `dump_ops_in_flight`.
    jobs: RefCell<Slab<JobInfo>>,
    /// Abort handles of the EXTENDED COPY commands running on this shard.
    copies: RefCell<Vec<Rc<CopyAbort>>>,
    steps: Steps,
    merger: Merger,
    /// Number of running connections and jobs. The shard does not exit until it reaches zero.
    busy: Cell<usize>,
    front_ends: RefCell<Vec<Rc<dyn Any>>>,
    /// The state that back ends keep on this shard; see [`ShardContext::state`].
    _back_ends: Rc<BackendStates>,
    idle: Notify,
    /// Time of the shard's last heartbeat. `stalls` counts the gaps between heartbeats that exceeded `STALL_BOUND`
    /// (3 s).
    last_heartbeat: Cell<Instant>,
    stalls: Cell<u64>,
    /// Time of the last check for stalls of other shards.
    last_stall_check: Cell<Instant>,
}

impl Shard {
    /// Creates a shard's state. Operations complete on `queue`, which [`ShardHandle::start`] drains. A benchmark that
    /// drives sessions without a socket need not drain it.
    pub fn new(index: usize, service: Arc<BlockService>, queue: Arc<CompletionQueue>) -> Rc<Self> {
        let back_ends = Rc::<BackendStates>::default();
        let context = |shard: Weak<Self>| ShardContext {
            index,
            queue: queue.clone(),
            states: Rc::downgrade(&back_ends),
            shard: Some(shard),
        };
        Rc::new_cyclic(|me| Self {
            me: me.clone(),
            index,
            service,
            steps: Steps::new(context(me.clone())),
            merger: Merger::default(),
            context: context(me.clone()),
            ops: RefCell::new(Slab::new()),
            jobs: RefCell::default(),
            copies: RefCell::default(),
            busy: Cell::new(0),
            front_ends: RefCell::default(),
            _back_ends: back_ends.clone(),
            idle: Notify::new(),
            last_heartbeat: Cell::new(clock::now()),
            stalls: Cell::new(0),
            last_stall_check: Cell::new(clock::now()),
        })
    }

    /// Spawns the tasks that run the shard's timer, answer broadcasts and send batches. [`ShardHandle::start`] calls this,
    /// and so does a simulation that runs several shards on one thread.
    pub fn spawn_background(self: &Rc<Self>) -> [tokio::task::JoinHandle<()>; 3] {
        [
            tokio::task::spawn_local(clock(self.clone())),
            tokio::task::spawn_local(serve_broadcasts(self.clone())),
            tokio::task::spawn_local(merge::send_batches(self.clone())),
        ]
    }

    /// Spawns a task that keeps the shard running until the task finishes.
    fn spawn(&self, work: impl Future<Output = ()> + 'static) {
        let shard = self.me.upgrade().expect("the shard outlives its callers");
        self.busy.set(self.busy.get() + 1);
        tokio::task::spawn_local(async move {
            work.await;
            shard.busy.set(shard.busy.get() - 1);
            shard.idle.notify_one();
        });
    }

    /// Returns the state of type `F` that a transport keeps on this shard. It is created on first use.
    pub fn front_end<F: Any + Default>(&self) -> Rc<F> {
        let mut all = self.front_ends.borrow_mut();
        let found = all.iter().find_map(|state| state.clone().downcast().ok());
        found.unwrap_or_else(|| {
            let state = Rc::<F>::default();
            all.push(state.clone());
            state
        })
    }

    /// Records the shard's heartbeat, and returns how many times its thread has stalled for longer than `STALL_BOUND`
    /// (3 s). Connections that predate such a stall are reset before their next read, because their initiators may have
    /// timed out their commands and retried them on another path.
    #[inline]
    pub fn heartbeat(&self, now: Instant) -> u64 {
        let (before, stall_detector) = (self.last_heartbeat.replace(now), &self.service.stall_detector);
        if stall_detector.has_stalled(self.index, before, now) {
            self.resume_after_stall(before, now);
        } else {
            stall_detector.heartbeat(self.index, now);
        }
        if now.saturating_duration_since(self.last_stall_check.get()) > STALL_CHECK_INTERVAL {
            self.last_stall_check.set(now);
            stall_detector.scan(self.index, now);
        }
        self.stalls.get()
    }

    /// Recovers from any detected stall of this shard's thread. Locks the block ranges of all in-flight operations,
    /// because their initiators may have timed them out, and then lets other shards resume I/O on the affected LUs.
    #[cold]
    fn resume_after_stall(&self, before: Instant, now: Instant) {
        let (stalled_for, bound) = (now.saturating_duration_since(before), self.service.stall_bound);
        if stalled_for > bound {
            self.stalls.set(self.stalls.get() + 1);
            self.service.connections.wake_all();
            warn!(
                shard = self.index,
                bound_s = bound.as_secs(),
                "shard stalled for too long; resetting its connections"
            );
        }
        self.lock_ranges(|_| true);
        self.service.stall_detector.resume(self.index, now);
    }
}

impl CompleteReads for Shard {
    fn complete_reads(&self, reads: Drain<'_, (u64, Bytes)>) {
        if reads.map(|(token, data)| self.complete(token, Ok(data))).count() > 0 {
            self.service.note_completions(self.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn shard_counts_a_stall_when_its_heartbeats_are_further_apart_than_the_stall_bound() {
        let service = BlockService::without_front_end(1);
        let shard = Shard::new(0, service, CompletionQueue::new().unwrap());
        let begun = Instant::now();
        let mut stalls = Vec::new();
        for seconds in [0, 1, 3, 6, 9, 13, 14, 29] {
            stalls.push(shard.heartbeat(begun + Duration::from_secs(seconds)));
        }
        assert_eq!(stalls, [0, 0, 0, 0, 0, 1, 1, 2], "3 s are allowed, 4 are not");
    }
}
