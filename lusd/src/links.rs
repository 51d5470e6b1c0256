//! Sets up the links to other daemons: reads the shared key, binds the address, and passes incoming streams to the iSCSI front end.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lus_map::peer::{PEER_KEY_BYTES, PEERS_OBJECT, PeerKey};
use lus_map::secrets::SECRETS_NAMESPACE;
use lus_map::{Code, HealthSubject, InstanceKey, LusMap, caps};
use lus_map_store::{Objects, RadosObjects, StoreError, peer_key};
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use lusd_control::portals;
use lusd_iscsi_tcp::connection;
use lusd_iscsi_tcp::service::IscsiService;
use lusd_peer::{Accepted, HeartbeatThread, Peers};
use lusd_tasks::forward::ForwardingPeer;
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

use crate::config::Config;
use crate::data_path::DataPath;

/// The port range of Ceph's daemons, used if `ms_bind_port_min` or `ms_bind_port_max` cannot be read.
const PORTS: RangeInclusive<u16> = 6800..=7300;
/// How often the connections to other daemons are checked for persistent faults.
const FAULT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The bound socket and the shared key for connections between daemons, prepared before this daemon registers itself in
/// the LUS map.
#[derive(Debug)]
pub struct PeerListener {
    listener: TcpListener,
    key: PeerKey,
    secure: bool,
}

impl PeerListener {
    /// Reads the key with which daemons authenticate each other, creating it if this is the first daemon, and binds the
    /// listening address.
    ///
    /// If caps are missing, the key is corrupt or the bind fails, this raises a health check and returns `None`. The
    /// daemon then serves without peer links.
    ///
    /// # Errors
    /// Transient errors, such as RADOS not responding.
    pub async fn open(
        control: &Cluster,
        config: &Config,
        health_checks: &HealthChecks,
    ) -> anyhow::Result<Option<Self>> {
        let why = match read_key(control, config).await? {
            Ok(key) => match Self::bind(control, config, key) {
                Ok(listener) => {
                    health_checks.clear(Code::DaemonLink, &HealthSubject::Daemon);
                    return Ok(Some(listener));
                }
                Err(error) => format!("{error:#}; see lus_peer_address"),
            },
            Err(why) => why,
        };
        warn!(why, "no links with other daemons");
        health_checks.raise(
            Code::DaemonLink,
            HealthSubject::Daemon,
            format!("no links with other daemons: {why}"),
        );
        Ok(None)
    }

    fn bind(control: &Cluster, config: &Config, key: PeerKey) -> anyhow::Result<Self> {
        let number = |name: &str, default: u16| {
            control.conf_get(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
        };
        let ports = number("ms_bind_port_min", *PORTS.start())..=number("ms_bind_port_max", *PORTS.end());
        let port = config.peer_address.map(|address| address.port()).filter(|port| *port != 0);
        Ok(Self {
            listener: lusd_peer::bind(local_ip(control, config), port, ports)?,
            key,
            secure: config.peer_secure,
        })
    }

    /// Returns the bound address, to be registered in the map.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listener.local_addr().ok()
    }

    /// Starts accepting peer connections and connecting to the other daemons. `service` executes the SCSI commands that
    /// they forward to this daemon, while `has_shards` is set.
    ///
    /// # Errors
    /// As [`Peers::start`].
    pub fn start(
        self,
        me: InstanceKey,
        maps: watch::Receiver<Arc<LusMap>>,
        service: &DataPath,
        has_shards: Arc<AtomicBool>,
    ) -> anyhow::Result<(Peers, HeartbeatThread)> {
        let (peers, heartbeats, streams) =
            Peers::start(me, self.key, self.secure, self.listener, maps.clone())?;
        let sessions = service.tasks.sessions.clone();
        tokio::spawn(lusd_peer::reset_after_pauses(peers.clone(), move || {
            let sessions = sessions.clone();
            async move { sessions.reset_all_and_wait().await }
        }));
        tokio::spawn(report_link_faults(peers.clone(), service.block.health_checks.clone()));
        // This task ends when the peer links shut down.
        tokio::spawn(receive(streams, service.iscsi.clone(), maps, has_shards));
        Ok((peers, heartbeats))
    }
}

/// The address at which other daemons reach this one: `lus_peer_address`, or else that of its Ceph client.
pub fn local_ip(control: &Cluster, config: &Config) -> IpAddr {
    let ceph = || portals::ip_of(&control.address().to_string().parse().ok()?);
    config.peer_address.map(|address| address.ip()).or_else(ceph).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Raises a health check for each link to another daemon that has a persistent fault. Commands for an LU are forwarded
/// to the daemon that owns it, so that LU cannot be served here without the link.
async fn report_link_faults(peers: Peers, health_checks: Arc<HealthChecks>) {
    loop {
        let faults = peers
            .link_faults()
            .into_iter()
            .map(|(peer, text)| (HealthSubject::Named(peer.to_string()), text));
        health_checks.replace(Code::DaemonLink, faults);
        tokio::time::sleep(FAULT_POLL_INTERVAL).await;
    }
}

/// Reads the key with which daemons authenticate each other. The inner `Err` describes a problem that an administrator
/// has to fix.
async fn read_key(control: &Cluster, config: &Config) -> anyhow::Result<Result<PeerKey, String>> {
    let pool = control.pool(&config.pool, Some(SECRETS_NAMESPACE)).await;
    let pool = pool.with_context(|| format!("cannot open pool '{}'", config.pool))?;
    let objects: Arc<dyn Objects> = Arc::new(RadosObjects::new(pool));
    let mut new = [0; PEER_KEY_BYTES];
    getrandom::fill(&mut new).map_err(|error| anyhow!("cannot get random bytes: {error}"))?;
    match peer_key(&objects, PeerKey::new(new)).await {
        Ok(key) => Ok(Ok(key)),
        Err(StoreError::Ceph(error)) if error.is_permission_denied() => Ok(Err(format!(
            "the daemon's caps do not let it read or create the peer key; run: {}, and restart it",
            caps::auth_command(&config.id, &config.pool, &[])
        ))),
        Err(error @ StoreError::Record { .. }) => Ok(Err(format!(
            "{error}; run: rados -p {} -N {SECRETS_NAMESPACE} rm {PEERS_OBJECT}, and restart all daemons",
            config.pool
        ))),
        Err(error) => Err(error).context("cannot read the peer key"),
    }
}

/// Distributes incoming streams of forwarded SCSI commands across the I/O threads (shards).
async fn receive(
    mut streams: mpsc::Receiver<Accepted>,
    service: Arc<IscsiService>,
    maps: watch::Receiver<Arc<LusMap>>,
    has_shards: Arc<AtomicBool>,
) {
    // These are counted apart from the hosts' connections. A multipath host adds one of each, and uses only one.
    let balance = service.tasks.block.balance.sibling();
    while let Some(accepted) = streams.recv().await {
        let daemon = accepted.peer().clone();
        if !has_shards.load(SeqCst) {
            // The links carry heartbeats from the registration on, but commands must wait until the LUs are published.
            debug!(%daemon, "dropping a stream, because this daemon is starting or stopping");
            continue;
        }
        let known = maps.borrow().instance(&daemon.id, daemon.up_from).map(|start| start.portal_group_tag);
        let Some(group_tag) = known else {
            // Drop the stream. The other daemon will retry, and by then this daemon should have a newer LUS map that
            // lists the sender.
            debug!(%daemon, "dropping a stream from a daemon that is not in the map yet");
            continue;
        };
        match accepted.open().and_then(lusd_peer::PeerStream::into_socket) {
            Ok(lusd_common::peer_socket::PeerSocket { stream, cipher }) => {
                let via = Some(ForwardingPeer {
                    daemon,
                    group_tag: group_tag.get(),
                    session: None,
                    copies_for: None,
                });
                let accepted =
                    connection::Accepted { service: service.clone(), stream, cipher, replay: None, via };
                let (shard, accepted) = balance.claim().attach(Box::new(accepted));
                service.tasks.block.send_to_shard(shard, accepted);
            }
            Err(error) => debug!(%daemon, %error, "a peer stream closed before it could be served"),
        }
    }
}
