//! The state of the block layer that all shards share.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lusd_common::health::HealthChecks;
use tokio::sync::mpsc::{Sender, WeakSender};
use tracing::warn;

use crate::full_pool::FullPoolWait;
use crate::gate::stall::StallDetector;
use crate::lu::Unit;
use crate::shard::Incoming;
use crate::shard::balance::ShardBalance;
use crate::shard::broadcast::ShardBroadcast;
use crate::stale::limits::STALL_BOUND;
use crate::stats::op_tracker::OpTracker;
use crate::stats::registry::StatsRegistry;

/// The connections of all front ends. The block layer and the control plane use this trait to reach them.
pub trait Connections: Send + Sync {
    /// Wakes every connection, so that it notices a change to an LU or to the targets and LUNs that its host sees.
    fn wake_all(&self);

    /// Resets every connection at once. New connections are still accepted.
    fn reset_all(&self);

    /// The number of connections, including those that have not logged in.
    fn count(&self) -> usize;
}

/// An empty set of connections, for a block layer that runs without a front end.
struct NoConnections;

impl Connections for NoConnections {
    fn wake_all(&self) {}

    fn reset_all(&self) {}

    fn count(&self) -> usize {
        0
    }
}

/// One shard's count of RADOS completions, on its own cache line.
#[repr(align(128))]
#[derive(Debug, Default)]
struct Completions(AtomicU64);

type IncomingQueue = WeakSender<Box<dyn Incoming>>;

/// The state of the block layer that all shards share.
pub struct BlockService {
    /// The number of shards (I/O threads).
    pub shards: usize,
    /// The common sibling of the counters that place busy connections: iSCSI sessions, NVMe I/O queues and forwarded streams.
    pub balance: ShardBalance,
    /// The age from which a change is late. Only tests use another value than [`STALL_BOUND`].
    pub stall_bound: Duration,
    /// How long changes wait while their pool is full.
    pub full_pool_wait: FullPoolWait,
    /// The connections that run on the shards.
    pub connections: Arc<dyn Connections>,
    /// The health warnings and errors that this daemon currently reports.
    pub health_checks: Arc<HealthChecks>,
    /// Detects stalled shard threads, and records whether the daemon is isolated (barred from submitting any I/O).
    pub stall_detector: StallDetector,
    /// Sends requests to all shards.
    pub broadcast: ShardBroadcast,
    /// I/O statistics by LU and by host.
    pub stats: StatsRegistry,
    /// The slowest recent commands.
    pub op_tracker: OpTracker,
    generation: AtomicU64,
    resets: AtomicU64,
    /// Each shard's queue of new connections. The senders are weak because a shard exits when its last sender is dropped.
    incoming: Box<[OnceLock<IncomingQueue>]>,
    completions: Box<[Completions]>,
}

impl BlockService {
    /// The shared state for `shards` shards, which are started separately.
    pub fn new(
        shards: usize,
        stall_bound: Duration,
        health_checks: Arc<HealthChecks>,
        connections: Arc<dyn Connections>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shards,
            balance: ShardBalance::new(shards),
            stall_bound,
            full_pool_wait: FullPoolWait::default(),
            connections,
            health_checks,
            stall_detector: StallDetector::new(shards),
            broadcast: ShardBroadcast::new(shards),
            stats: StatsRegistry::new(shards),
            op_tracker: OpTracker::default(),
            generation: AtomicU64::new(0),
            resets: AtomicU64::new(0),
            incoming: (0..shards).map(|_| OnceLock::new()).collect(),
            completions: (0..shards).map(|_| Completions::default()).collect(),
        })
    }

    /// A block layer without a front end, for tests.
    pub fn without_front_end(shards: usize) -> Arc<Self> {
        Self::new(shards, STALL_BOUND, Arc::default(), Arc::new(NoConnections))
    }

    /// Returns a counter that changes whenever sessions must refresh their view of the targets and LUNs. Costs one
    /// atomic load, and is checked on each iteration of a connection's loop. Read the counter before reading the view.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Returns whether the daemon is isolated: it submits no I/O, accepts no logins and sends no status for in-flight
    /// commands. This happens when RADOS is unresponsive or the current run of the daemon has ended.
    #[inline]
    pub fn is_isolated(&self) -> bool {
        self.stall_detector.is_isolated()
    }

    /// Sets or clears the isolated state, in which the daemon submits no I/O. Becoming isolated resets all connections.
    pub fn set_isolated(&self, isolated: bool) {
        self.stall_detector.set_isolated(isolated);
        if isolated {
            self.connections.reset_all();
        }
    }

    /// Registers the channel on which shard `index` receives connections.
    pub(crate) fn register_shard(&self, index: usize, sender: &Sender<Box<dyn Incoming>>) {
        assert!(self.incoming[index].set(sender.downgrade()).is_ok(), "shard {index} was started twice");
    }

    /// Sends a connection to shard `index`, which runs its session. Closes the connection if that shard has exited or
    /// its queue is full.
    pub fn send_to_shard(&self, index: usize, accepted: Box<dyn Incoming>) {
        let sender = self.incoming[index].get().and_then(WeakSender::upgrade);
        if sender.is_none_or(|sender| sender.try_send(accepted).is_err()) {
            warn!(shard = index, "cannot move a connection to the shard of its session; closing it");
        }
    }

    /// Returns a counter that changes whenever one session aborts tasks of other sessions, for example with LOGICAL
    /// UNIT RESET or PREEMPT AND ABORT.
    #[inline]
    pub fn resets(&self) -> u64 {
        self.resets.load(SeqCst)
    }

    /// Signals an abort that affects other sessions, and wakes all sessions to check their tasks.
    pub fn note_reset(&self) {
        self.resets.fetch_add(1, SeqCst);
        self.connections.wake_all();
    }

    /// Waits until every operation already in flight on `unit` has completed or locked its block ranges. Call this
    /// after changing LU state that operations check before submission, such as reservations. New I/O is not blocked.
    pub async fn lock_in_flight_ranges(&self, unit: &Arc<Unit>) {
        self.broadcast.lock_ranges(unit, &self.stall_detector).await;
    }

    /// Records that `shard` has received RADOS completions.
    #[inline]
    pub fn note_completions(&self, shard: usize) {
        self.completions[shard].0.fetch_add(1, Relaxed);
    }

    /// Returns a counter that changes whenever RADOS completes initiator I/O.
    pub fn completions(&self) -> u64 {
        self.completions.iter().map(|shard| shard.0.load(Relaxed)).fold(0, u64::wrapping_add)
    }

    /// Signals a change to the targets, LUNs or LU state that hosts see, and wakes all connections so that they refresh
    /// their view.
    pub fn note_change(&self) {
        self.generation.fetch_add(1, SeqCst);
        self.connections.wake_all();
    }
}
