//! The state of the iSCSI front end that all connections share.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use lusd_block::service::BlockService;
use lusd_block::shard::Incoming;
use lusd_block::shard::balance::ShardBalance;
use lusd_block::stale::limits::PING_INTERVAL;
use lusd_tasks::service::TaskService;
use lusd_tcp::failure_limiter::FailureLimiter;
use lusd_tcp::listener::Acceptor;
use lusd_tcp::login_failures::{LoginFailures, RecurringFailure};

use crate::authentication::Authenticator;
use crate::connection::Accepted;
use crate::host_history::HostHistory;
pub use crate::peer_session::{open_peer_session, open_peer_session_on};

/// Limits and timeouts of the iSCSI front end. `lusd --help` lists their options.
#[derive(Clone, Debug)]
pub struct IscsiLimits {
    /// Maximum number of connections; further ones are closed on accept. Once 75 % of the limit is in use, new
    /// connections from an address that already holds half of the limit are closed too.
    pub connections: usize,
    /// Maximum number of discovery sessions and connections still logging in, per portal. Beyond this limit, the oldest
    /// such connection is closed.
    pub logins: usize,
    /// Maximum number of normal sessions. Further logins are rejected with status 0x0302, although logins already in
    /// progress may exceed the limit. Besides data buffers, a session needs about 400 KiB per connection (64 KiB
    /// receive buffer, 256 KiB send queue, task table) and about 200 bytes per LUN.
    pub sessions: usize,
    /// If set, logins of normal sessions are redirected to this portal (RFC 7143 11.13.5, status 0x0101 or 0x0102).
    pub redirect: Option<Redirect>,
    /// A connection is reset if its peer accepts no pending output for this long.
    pub send_timeout: Duration,
    /// Extra delay before pinging an initiator that has no commands in flight. `IDLE_PING_DELAY` unless the ping
    /// interval is configured explicitly.
    pub idle_ping_delay: Duration,
    /// iSCSI negotiation parameters and protocol limits.
    pub protocol: Arc<lusd_iscsi::Config>,
}

/// The destination of a login redirection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The address of the portal to redirect to.
    pub address: SocketAddr,
    /// True for a permanent redirection, after which initiators stop using the original address.
    pub permanently: bool,
}

impl Default for IscsiLimits {
    fn default() -> Self {
        Self {
            connections: 4096,
            logins: 512,
            sessions: 3584,
            redirect: None,
            send_timeout: Duration::from_secs(30),
            idle_ping_delay: Duration::ZERO,
            protocol: Arc::default(),
        }
    }
}

/// Keeps a connection's socket open beyond a crash of the daemon, until the returned value is dropped.
pub type KeepSocket = Box<dyn Fn(BorrowedFd<'_>) -> Box<dyn Send> + Send + Sync>;

/// The state of the iSCSI front end that all connections share.
pub struct IscsiService {
    /// The SCSI task layer, which executes the commands that this front end receives.
    pub tasks: Arc<TaskService>,
    /// Limits and timeouts.
    pub limits: IscsiLimits,
    /// Decides which initiators must authenticate, and holds their CHAP secrets.
    pub authenticator: Authenticator,
    /// Rate-limits failed CHAP attempts.
    pub failure_limiter: FailureLimiter,
    /// Recently rejected logins.
    pub login_failures: LoginFailures,
    /// Each host's connections, failed logins and failed commands.
    pub host_history: HostHistory,
    /// Called for each connection at a floating portal, once it is set.
    pub keep_floating: OnceLock<KeepSocket>,
    /// The connections of hosts on each shard.
    balance: ShardBalance,
    /// Protocol settings for connections from forwarding daemons. Such a connection is closed after two seconds without
    /// a response. It must be gone within four seconds, when the forwarding daemon assumes that its commands were
    /// dropped.
    pub(crate) peer_protocol: Arc<lusd_iscsi::Config>,
}

impl IscsiService {
    /// Creates the iSCSI front end on top of the SCSI task layer `tasks`.
    pub fn new(tasks: Arc<TaskService>, limits: IscsiLimits) -> Arc<Self> {
        let peer_protocol = lusd_iscsi::Config {
            nop_interval: PING_INTERVAL,
            nop_timeout: PING_INTERVAL,
            data_out_ping_delay: Duration::ZERO,
            ..(*limits.protocol).clone()
        };
        Arc::new(Self {
            balance: tasks.block.balance.sibling(),
            tasks,
            limits,
            authenticator: Authenticator::default(),
            failure_limiter: FailureLimiter::default(),
            login_failures: LoginFailures::default(),
            host_history: HostHistory::default(),
            keep_floating: OnceLock::new(),
            peer_protocol: Arc::new(peer_protocol),
        })
    }

    /// Returns the logins that keep failing, without those whose address rule has been lifted since.
    pub fn refused_logins(&self, now: Instant) -> Vec<RecurringFailure> {
        self.login_failures.recheck_addresses(&self.tasks.view());
        self.login_failures.recurring(now)
    }

    /// The block layer.
    pub(crate) fn block(&self) -> &BlockService {
        &self.tasks.block
    }
}

impl Acceptor for IscsiService {
    fn tasks(&self) -> &TaskService {
        &self.tasks
    }

    fn connections_max(&self) -> usize {
        self.limits.connections
    }

    fn user_timeout(&self) -> Duration {
        self.limits.protocol.nop_interval + self.limits.protocol.nop_timeout
    }

    fn balance(&self) -> &ShardBalance {
        &self.balance
    }

    fn incoming(self: Arc<Self>, stream: TcpStream) -> Box<dyn Incoming> {
        Box::new(Accepted { service: self, stream, cipher: None, replay: None, via: None })
    }
}
