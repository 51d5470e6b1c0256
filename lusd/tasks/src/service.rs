//! The state of the task layer that all connections share.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use lusd_block::memory::DataMemory;
use lusd_block::service::BlockService;
use lusd_common::backoff::Backoff;

use crate::forward::{ForwardingPeer, OpenPeerSession, SharedRouter};
use crate::login_tracker::LoginTracker;
use crate::lost_registrations::LostRegistrations;
use crate::refusal::Refusals;
use crate::registry::Sessions;
use crate::scans::PendingScans;
use crate::view::View;
use crate::writer::Writers;

/// The buffer pool for peer connections is the size of the hosts' pool divided by this number.
const PEER_POOL_DIVISOR: usize = 4;

/// Interval at which [`TaskService::until_view_enforced`] polls the connections.
const ENFORCEMENT_POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));

/// Limits of the memory for command data.
#[derive(Clone, Copy, Debug)]
pub struct BufferLimits {
    /// Maximum buffer memory for all host connections together, in bytes.
    pub total: usize,
    /// Maximum buffer memory for one connection, in bytes.
    pub connection: usize,
    /// True if a part of `total` is kept for the [credit](lusd_block::admission::credit) of iSCSI sessions.
    pub reserves_credit: bool,
}

impl Default for BufferLimits {
    fn default() -> Self {
        Self { total: 1 << 30, connection: 32 << 20, reserves_credit: true }
    }
}

/// The state of the task layer that all connections share.
pub struct TaskService {
    /// The block layer, to which the task layer submits I/O.
    pub block: Arc<BlockService>,
    /// Limits of the buffer pools.
    pub buffers: BufferLimits,
    /// The buffer pool for connections of hosts.
    pub memory: Arc<DataMemory>,
    /// The buffer pool for connections from other daemons. If hosts shared this pool, two daemons could deadlock, each
    /// with its pool full of writes to forward to the other.
    pub peer_memory: Arc<DataMemory>,
    /// All sessions and connections.
    pub sessions: Arc<Sessions>,
    /// Tracks which hosts may have cached LUN numbers.
    pub login_tracker: Arc<LoginTracker>,
    /// Hosts' scans of reused LUNs.
    pub scans: PendingScans,
    /// The NVMe controllers that may write to this daemon's LUs.
    pub writers: Writers,
    /// The commands that this daemon has refused.
    pub refusals: Refusals,
    /// The reservation conflicts that a new ISID has caused.
    pub lost_registrations: LostRegistrations,
    pub(crate) open_peer_session: OpenPeerSession,
    peer_router: ArcSwapOption<SharedRouter>,
    view: ArcSwap<View>,
}

impl TaskService {
    /// Creates the task layer, initially with no targets. `sessions` must be the same session registry that `block` was
    /// created with.
    pub fn new(
        block: Arc<BlockService>,
        sessions: Arc<Sessions>,
        buffers: BufferLimits,
        open_peer_session: OpenPeerSession,
    ) -> Arc<Self> {
        Arc::new(Self {
            block,
            buffers,
            memory: if buffers.reserves_credit {
                DataMemory::with_credit(buffers.total)
            } else {
                DataMemory::new(buffers.total)
            },
            peer_memory: DataMemory::new(buffers.total / PEER_POOL_DIVISOR),
            sessions,
            login_tracker: Arc::default(),
            scans: PendingScans::default(),
            writers: Writers::default(),
            refusals: Refusals::default(),
            lost_registrations: LostRegistrations::default(),
            open_peer_session,
            peer_router: ArcSwapOption::empty(),
            view: ArcSwap::from_pointee(View::default()),
        })
    }

    /// Returns the buffer pool for a connection: the peer pool if `via` is set, otherwise the hosts' pool.
    pub fn memory_for(&self, via: Option<&ForwardingPeer>) -> Arc<DataMemory> {
        if via.is_some() { self.peer_memory.clone() } else { self.memory.clone() }
    }

    /// Returns the router for forwarding commands to other daemons. Returns `None`, which disables forwarding, unless
    /// all other daemons accept forwarded commands.
    pub fn peer_router(&self) -> Option<SharedRouter> {
        self.peer_router.load().as_deref().cloned()
    }

    /// Enables forwarding with the given router, or disables it with `None`.
    pub fn set_peer_router(&self, router: Option<SharedRouter>) {
        self.peer_router.store(router.map(Arc::new));
    }

    /// Returns the current view: the targets and LUNs that hosts see.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Waits until every connection enforces the current view. No command that it has ended starts afterwards, here or at
    /// the daemon to which it was forwarded.
    pub async fn until_view_enforced(&self) {
        let (generation, mut poll) = (self.block.generation(), ENFORCEMENT_POLL);
        while !self.sessions.enforce(generation) {
            poll.sleep().await;
        }
    }

    /// Replaces the view (the targets and LUNs that hosts see) and wakes every connection to pick up the change.
    pub fn publish(&self, view: View) {
        self.view.store(Arc::new(view));
        self.block.note_change();
    }
}
