//! Starts and stops the I/O threads (shards) and the iSCSI listeners on behalf of the control plane.

use crate::process;
use lusd_control::floating::Listen;
use lusd_iscsi_tcp::service::IscsiService;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::bail;
use lusd_block::shard::{Pinger, ShardHandle};
use lusd_control::control_plane::FrontEnd;
use lusd_iscsi_tcp::connection::LOGOUT_WITHIN_S;
use lusd_tasks::registry::Sessions;
use lusd_tcp::listener::{Bound, listen_on_floating};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tracing::{error, info, warn};

use crate::data_path::DataPath;

/// How long to wait for all sessions to be reset before the daemon re-executes.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);

/// The running I/O threads (shards) and the task that accepts connections for them.
pub(super) struct IscsiFrontEnd {
    sessions: Arc<Sessions>,
    shards: Arc<Vec<ShardHandle>>,
    /// Set while the shards accept connections, for the task that receives those of other daemons.
    has_shards: Arc<AtomicBool>,
    /// The addresses of the daemon's own listeners.
    addresses: Vec<SocketAddr>,
    /// The task that accepts connections, until it has stopped.
    accepting: Option<JoinHandle<()>>,
    stop_accepting: watch::Sender<bool>,
}

impl IscsiFrontEnd {
    /// Starts the I/O threads (shards), and listens on the bound portals.
    pub(super) fn start(
        service: &DataPath,
        bound: Bound,
        group_tag: u16,
        has_shards: Arc<AtomicBool>,
    ) -> anyhow::Result<Self> {
        let shards = (0..service.block.shards)
            .map(|index| ShardHandle::start(index, service.block.clone()))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let shards = Arc::new(shards);
        has_shards.store(true, SeqCst);
        let listeners = bound.listen()?;
        process::store_listeners(&listeners.sockets());
        let addresses = listeners.addresses();
        for address in &addresses {
            info!(%address, group_tag, "listening");
        }
        let (stop_accepting, stop) = watch::channel(false);
        let accepting = Some(tokio::spawn(listeners.run(service.iscsi.clone(), shards.clone(), stop)));
        Ok(Self {
            sessions: service.tasks.sessions.clone(),
            shards,
            has_shards,
            addresses,
            accepting,
            stop_accepting,
        })
    }

    /// Returns the signal that closes further listeners together with the daemon's own.
    pub(super) fn stop_signal(&self) -> watch::Receiver<bool> {
        self.stop_accepting.subscribe()
    }

    /// Returns the function with which the portal agent listens on floating portals.
    pub(super) fn floating_listener(&self, service: Arc<IscsiService>) -> Listen {
        let (own, stop) = (self.addresses.clone(), self.stop_accepting.subscribe());
        Box::new(move |portal| {
            let covers = |own: &SocketAddr| {
                own.ip().is_unspecified() && (own.is_ipv4(), own.port()) == (portal.is_ipv4(), portal.port())
            };
            let mut accepting = JoinSet::new();
            if !own.iter().any(covers) {
                accepting.spawn(listen_on_floating(portal, service.clone(), stop.clone())?);
            }
            Ok(Box::new(accepting))
        })
    }
}

impl FrontEnd for IscsiFrontEnd {
    fn pingers(&self) -> Vec<Pinger> {
        self.shards.iter().map(ShardHandle::pinger).collect()
    }

    async fn log_out_hosts(&self) {
        self.sessions.ask_for_logout();
        let within = Duration::from_secs(u64::from(LOGOUT_WITHIN_S));
        if tokio::time::timeout(within, self.sessions.all_sockets_closed()).await.is_err() {
            info!(connections = self.sessions.sockets(), "not all hosts have logged out");
        }
    }

    async fn stop_accepting(&mut self) {
        let _ = self.stop_accepting.send(true);
        if let Some(accepting) = self.accepting.take() {
            let _ = accepting.await;
            process::discard_stored_listeners();
        }
    }

    async fn close(self, timeout: Duration) -> anyhow::Result<bool> {
        self.has_shards.store(false, SeqCst);
        self.sessions.close_all();
        let Some(shards) = Arc::into_inner(self.shards) else { bail!("a shard is still in use") };
        let joined = tokio::task::spawn_blocking(|| shards.into_iter().for_each(ShardHandle::join));
        let closed = tokio::time::timeout(timeout, joined).await.is_ok();
        if !closed {
            error!(connections = self.sessions.connections(), "timed out waiting for connections to close");
        }
        Ok(closed)
    }

    async fn abort(&self) {
        let _ = self.stop_accepting.send(true);
        if tokio::time::timeout(RESET_TIMEOUT, self.sessions.all_sockets_closed()).await.is_err() {
            warn!(connections = self.sessions.sockets(), "not all connections could be reset");
        }
    }
}
