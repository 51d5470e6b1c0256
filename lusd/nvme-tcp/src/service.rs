//! The state of the NVMe/TCP front end that all connections share.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::shard::Incoming;
use lusd_block::shard::balance::ShardBalance;
use lusd_tasks::service::TaskService;
use lusd_tcp::listener::Acceptor;
use lusd_tcp::login_failures::{LoginFailures, RecurringFailure};

use crate::access::grace::GracePeriods;
use crate::authentication::Authenticator;
use crate::connection::Accepted;
pub use crate::connection::serve_stream;
use crate::controllers::Controllers;

/// Limits and timeouts of the NVMe/TCP front end.
#[derive(Clone, Debug)]
pub struct NvmeLimits {
    /// Maximum number of connections, together with those of iSCSI. Each queue is a connection.
    pub connections: usize,
    /// Maximum number of discovery controllers and unauthenticated queues, per portal. Beyond it, the oldest is closed.
    pub logins: usize,
    /// Maximum number of sessions, together with those of iSCSI. Each I/O controller is a session.
    pub sessions: usize,
    /// Time within which a new connection must complete Connect and authentication.
    pub connect_timeout: Duration,
    /// A controller is reset if its host accepts no pending output of a queue for this long.
    pub send_timeout: Duration,
    /// Maximum number of I/O queues of a controller, unless its host opens them on demand.
    pub io_queues: u16,
    /// Queue sizes and protocol limits.
    pub protocol: lusd_nvme::Config,
}

impl Default for NvmeLimits {
    fn default() -> Self {
        Self {
            connections: 4096,
            logins: 512,
            sessions: 3584,
            connect_timeout: Duration::from_secs(15),
            send_timeout: Duration::from_secs(30),
            io_queues: 8,
            protocol: lusd_nvme::Config::default(),
        }
    }
}

/// The state of the NVMe/TCP front end that all connections share.
pub struct NvmeService {
    /// The task layer, which executes the I/O commands.
    pub tasks: Arc<TaskService>,
    /// Limits and timeouts.
    pub limits: NvmeLimits,
    /// Decides which hosts must authenticate, and holds their keys.
    pub authenticator: Arc<Authenticator>,
    /// The I/O controllers of all subsystems.
    pub controllers: Controllers,
    balance: ShardBalance,
    /// The I/O queues on each shard. They are placed again after their Connect, because the other queues are idle.
    pub(crate) io_queues: ShardBalance,
    pub(crate) login_failures: LoginFailures,
    pub(crate) grace_periods: GracePeriods,
}

impl NvmeService {
    /// Creates the front end on top of the task layer `tasks`.
    pub fn new(tasks: Arc<TaskService>, limits: NvmeLimits) -> Arc<Self> {
        Arc::new(Self {
            balance: ShardBalance::new(tasks.block.shards),
            io_queues: tasks.block.balance.sibling(),
            tasks,
            limits,
            authenticator: Arc::default(),
            controllers: Controllers::default(),
            login_failures: LoginFailures::default(),
            grace_periods: GracePeriods::default(),
        })
    }

    /// Returns the Connect commands that keep failing, without those whose address rule has been lifted since.
    pub fn refused_logins(&self, now: Instant) -> Vec<RecurringFailure> {
        self.login_failures.recheck_addresses(&self.tasks.view());
        self.login_failures.recurring(now)
    }
}

impl Acceptor for NvmeService {
    fn tasks(&self) -> &TaskService {
        &self.tasks
    }

    fn connections_max(&self) -> usize {
        self.limits.connections
    }

    fn user_timeout(&self) -> Duration {
        self.limits.send_timeout
    }

    fn balance(&self) -> &ShardBalance {
        &self.balance
    }

    fn incoming(self: Arc<Self>, stream: TcpStream) -> Box<dyn Incoming> {
        Box::new(Accepted { service: self, stream, moved: None, tls: None })
    }
}
