//! Assembles the data path: the block layer, the task layer and the front ends.

use std::sync::Arc;
use std::time::Duration;

use lusd_block::full_pool;
use lusd_block::service::BlockService;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_common::health::HealthChecks;
use lusd_iscsi_tcp::service::{IscsiLimits, IscsiService, open_peer_session};
use lusd_nvme_tcp::service::{NvmeLimits, NvmeService};
use lusd_tasks::registry::Sessions;
use lusd_tasks::service::{BufferLimits, TaskService};

/// The limits of all layers of the data path.
#[derive(Clone, Debug)]
pub struct Limits {
    /// A write is not submitted to storage if its initiator was last heard from longer ago than this, because the
    /// initiator may have retried it on another path. Only tests use another value than [`STALL_BOUND`].
    pub stall_bound: Duration,
    /// How long changes wait while their pool is full. [`Duration::MAX`] stands for no limit.
    pub full_pool_wait: Duration,
    /// Limits of the memory for command data.
    pub buffers: BufferLimits,
    /// Limits of the iSCSI front end.
    pub iscsi: IscsiLimits,
    /// Limits of the NVMe/TCP front end.
    pub nvme: NvmeLimits,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stall_bound: STALL_BOUND,
            full_pool_wait: full_pool::DEFAULT_WAIT,
            buffers: BufferLimits::default(),
            iscsi: IscsiLimits::default(),
            nvme: NvmeLimits::default(),
        }
    }
}

impl Limits {
    /// Returns these limits, modified by the closure `change`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}

/// The shared state of each layer of the data path.
#[derive(Clone)]
pub struct DataPath {
    /// The block layer.
    pub block: Arc<BlockService>,
    /// The SCSI task layer.
    pub tasks: Arc<TaskService>,
    /// The iSCSI front end.
    pub iscsi: Arc<IscsiService>,
    /// The NVMe/TCP front end.
    pub nvme: Arc<NvmeService>,
}

impl DataPath {
    /// Creates a data path that has no iSCSI targets yet. Its I/O threads (shards) are started separately.
    pub fn new(limits: Limits, shards: usize) -> Self {
        Self::with_health_checks(limits, shards, Arc::default())
    }

    /// Replaces the secrets. A login that gets the new ones is also compared with them.
    pub fn set_secrets(&self, secrets: lus_map::Secrets) {
        self.tasks.sessions.set_secrets(secrets.clone());
        self.nvme.authenticator.set(secrets.clone());
        self.iscsi.authenticator.set(secrets);
    }

    /// Returns the numbers of failed and of rate-limited authentications, over both front ends.
    pub fn authentication_failures(&self) -> (u64, u64) {
        let (iscsi, nvme) =
            (self.iscsi.failure_limiter.counters(), self.nvme.authenticator.limiter.counters());
        (iscsi.failed + nvme.failed, iscsi.rejected + nvme.rejected)
    }

    /// Like [`DataPath::new`], but raises its health checks in an existing set.
    pub fn with_health_checks(limits: Limits, shards: usize, health_checks: Arc<HealthChecks>) -> Self {
        let sessions = Arc::<Sessions>::default();
        let block = BlockService::new(shards, limits.stall_bound, health_checks, sessions.clone());
        block.full_pool_wait.set(limits.full_pool_wait);
        let tasks = TaskService::new(block.clone(), sessions, limits.buffers, open_peer_session);
        let iscsi = IscsiService::new(tasks.clone(), limits.iscsi);
        let nvme = NvmeService::new(tasks.clone(), limits.nvme);
        Self { block, tasks, iscsi, nvme }
    }
}
