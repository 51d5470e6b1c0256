//! Links between the daemons of a cluster. They carry heartbeats with clock values, and byte streams for forwarded
//! commands.
//!
//! ```text
//!   connect(lus.b) ──► PeerStream ═══════════════════ Accepted ──► stream receiver, with the connecting instance's key
//!   thread lus-peers:  a heartbeat to each daemon that is up, every 250 ms ──► connectivity, peer clocks
//! ```
//!
//! Each daemon's address is in the map. Both ends authenticate with a shared key that is protected by cephx
//! ([`handshake`]). Traffic is then checksummed or encrypted ([`stream`]).
//!
//! Invariants:
//! * Heartbeats depend only on the network. They have their own thread, which never calls RADOS.
//! * A link is bound to one daemon instance. The handshake detects a different instance at the same address.
//! * If this daemon was paused together with its clock (a suspended VM, for example), its record of the peers' clocks
//!   is not updated until all host sessions have been reset.
//! * All input from peers is bounded. An unauthenticated client costs only one short handshake.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as StdTcpListener, TcpStream as StdTcpStream};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use lus_map::access::obsolescence::Obsolescence;
use lus_map::liveness::connectivity::{Connectivity, Reach};
use lus_map::liveness::limits::HEARTBEAT_INTERVAL;
use lus_map::peer::PeerKey;
use lus_map::{DaemonId, Epoch, InstanceKey, LusMap};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tracing::{debug, warn};

use crate::ballots::Ballots;
use crate::evidence::Evidence;
use crate::faults::LinkHistory;
use crate::handshake::{Identity, IncomingPeer, Keys, Purpose};
use crate::table::Table;

pub mod ballots;
mod cipher;
mod evidence;
mod faults;
pub mod handshake;
mod link;
pub mod stream;
pub mod table;

pub use handshake::HandshakeError;
pub use stream::PeerStream;
pub use table::PeerClock;

/// Timeout for connecting to a peer, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent incoming handshakes. Further connections wait in the listen backlog.
const HANDSHAKES_MAX: usize = 64;
/// Maximum number of heartbeat connections with one other daemon: one in each direction, plus dead connections that
/// have not been detected yet.
const LINKS_MAX: usize = 4;
/// Capacity of the queue of streams that other daemons have opened and this daemon has not yet picked up. Further
/// streams are closed.
const ACCEPTED_MAX: usize = 64;
/// Delay after a failed accept, which may be caused by a lack of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An error while connecting to another daemon.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The map does not list this run of the daemon as up.
    #[error("lus.{0} is not up")]
    NotUp(DaemonId),
    /// The daemon has no address for connections from other daemons, because its version of LUS does not support them
    /// or it could not listen.
    #[error("lus.{0} has no peer address")]
    NoAddress(DaemonId),
    /// The connection or the handshake timed out.
    #[error("timed out after {} s", CONNECT_TIMEOUT.as_secs())]
    Timeout,
    /// The connection or the handshake failed.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
}

/// Handle to this daemon's peer links. Cheap to clone, and usable from any runtime.
#[derive(Clone)]
pub struct Peers(Arc<Shared>);

/// State shared by all peer link tasks.
struct Shared {
    identity: Identity,
    begun: Instant,
    maps: watch::Receiver<Arc<LusMap>>,
    table: Mutex<Table>,
    /// Triggers a heartbeat on every link.
    beats: watch::Sender<()>,
    /// The reachability of each peer from this daemon, as sent in heartbeats.
    reach: watch::Sender<BTreeMap<InstanceKey, Reach>>,
    connectivity: watch::Sender<LinkSnapshot>,
    /// True while RADOS is not responding to this daemon.
    cut: AtomicBool,
    /// The highest required epoch in any heartbeat from another daemon.
    required_epoch: AtomicU64,
    obsolescence: Mutex<Obsolescence>,
    /// Notified when a peer's clock shows that this daemon was paused together with its own clock, as in a suspended
    /// VM.
    paused: Notify,
    ballots: Mutex<Ballots>,
    evidence: Mutex<Evidence>,
    /// The recent failures of the outgoing link to each daemon that is up.
    histories: Mutex<BTreeMap<InstanceKey, LinkHistory>>,
}

/// A timestamped snapshot of the peer link state.
#[derive(Debug, Clone)]
pub struct LinkSnapshot {
    /// When the snapshot was taken.
    pub at: Instant,
    /// The connectivity between the daemons.
    pub connectivity: Arc<Connectivity>,
    /// The daemon instance elected as the next leader, identified by the map epoch in which it registered.
    pub elected: Option<Epoch>,
    /// The daemon instances whose control client has had a reply from an OSD within
    /// [`WATCH_TIMEOUT`](lus_map::liveness::limits::WATCH_TIMEOUT).
    pub progressing: BTreeSet<InstanceKey>,
    /// The daemon instances that cannot reach Ceph even with new RADOS clients, each with the start of that.
    pub unreachable_since: BTreeMap<InstanceKey, Instant>,
}

impl Default for LinkSnapshot {
    fn default() -> Self {
        Self {
            at: Instant::now(),
            connectivity: Arc::default(),
            elected: None,
            progressing: BTreeSet::new(),
            unreachable_since: BTreeMap::new(),
        }
    }
}

/// An authenticated stream opened by another daemon.
#[derive(Debug)]
pub struct Accepted {
    from: InstanceKey,
    stream: StdTcpStream,
    keys: Keys,
}

impl Accepted {
    /// Returns the daemon instance that opened the stream.
    pub fn peer(&self) -> &InstanceKey {
        &self.from
    }

    /// Registers the stream with the current runtime and returns it.
    ///
    /// # Errors
    /// If the socket cannot be registered.
    pub fn open(self) -> io::Result<PeerStream> {
        Ok(PeerStream::new(TcpStream::from_std(self.stream)?, self.from, self.keys))
    }
}

/// Handle to the heartbeat thread, which stops when the handle is dropped.
#[derive(Debug)]
pub struct HeartbeatThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Binds the listener for connections from other daemons to `ip` and `port`. Without a port, uses the highest free one
/// in `ports`, because Ceph's daemons take the lowest ports of that range.
///
/// # Errors
/// If the address cannot be bound.
pub fn bind(ip: IpAddr, port: Option<u16>, ports: RangeInclusive<u16>) -> anyhow::Result<StdTcpListener> {
    let listener = match port {
        Some(port) => StdTcpListener::bind((ip, port)),
        // If the whole range is in use, fall back to an ephemeral port.
        None => ports
            .rev()
            .find_map(|port| StdTcpListener::bind((ip, port)).ok())
            .map_or_else(|| StdTcpListener::bind((ip, 0)), Ok),
    };
    let listener = listener.with_context(|| {
        format!("cannot listen for other daemons on {}", SocketAddr::new(ip, port.unwrap_or(0)))
    })?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

impl Peers {
    /// Starts the peer thread, which accepts connections and keeps a link to every daemon in the map. Incoming streams
    /// are delivered through the returned receiver, and are rejected once it is dropped.
    ///
    /// # Errors
    /// If the thread or its runtime cannot be created.
    pub fn start(
        me: InstanceKey,
        key: PeerKey,
        secure: bool,
        listener: StdTcpListener,
        maps: watch::Receiver<Arc<LusMap>>,
    ) -> anyhow::Result<(Self, HeartbeatThread, mpsc::Receiver<Accepted>)> {
        let ballots = Mutex::new(Ballots::new(&me));
        let shared = Arc::new(Shared {
            identity: Identity { me, key, secure },
            begun: Instant::now(),
            maps,
            table: Mutex::default(),
            beats: watch::Sender::default(),
            reach: watch::Sender::default(),
            connectivity: watch::Sender::default(),
            cut: AtomicBool::new(false),
            required_epoch: AtomicU64::new(0),
            obsolescence: Mutex::default(),
            paused: Notify::new(),
            ballots,
            evidence: Mutex::default(),
            histories: Mutex::default(),
        });
        let (accepted, streams) = mpsc::channel(ACCEPTED_MAX);
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let of_thread = shared.clone();
        let thread = std::thread::Builder::new().name("lus-peers".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = beat(&of_thread) => {}
                    () = follow(&of_thread) => {}
                    () = accept(&of_thread, listener, accepted) => {}
                }
            });
        })?;
        Ok((Self(shared), HeartbeatThread { stop: Some(stop), thread: Some(thread) }, streams))
    }

    /// Opens a stream to the daemon instance `to`. The stream belongs to the current runtime.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub async fn connect(&self, to: &InstanceKey) -> Result<PeerStream, ConnectError> {
        let start = self.0.maps.borrow().instance(&to.id, to.up_from).map(|start| (start.state, start.peer));
        match start {
            Some((state, Some(address))) if state.is_up() => {
                dial(&self.0.identity, to, address, Purpose::Stream).await
            }
            Some((state, None)) if state.is_up() => Err(ConnectError::NoAddress(to.id.clone())),
            _ => Err(ConnectError::NotUp(to.id.clone())),
        }
    }

    /// Returns a handle to the latest clock value that the daemon instance `of` has sent in its heartbeats. Callers
    /// should keep the handle, because reading through it takes no lock.
    pub fn clock(&self, of: &InstanceKey) -> PeerClock {
        self.0.table().clock(of)
    }

    /// Returns the time since the last heartbeat of the daemon instance `of`, or zero if it has sent none.
    pub fn clock_age(&self, of: &InstanceKey) -> Duration {
        let now = self.0.now();
        self.0.table().heard(of).map_or(Duration::ZERO, |heard| now.saturating_sub(heard))
    }

    /// Waits until a peer's clock shows that this daemon was paused together with its own clock (a suspended VM, for
    /// example), and returns the number of pauses so far. The recorded peer clock values stay frozen until that number
    /// is passed to [`Peers::acknowledge_pauses`]. Only one task may call this.
    pub async fn paused(&self) -> u64 {
        self.0.paused.notified().await;
        self.0.table().pauses()
    }

    /// Resumes tracking the peers' clocks, which stops when this daemon detects that it was paused (in a suspended VM,
    /// for example). The caller must have dropped all SCSI commands received before the pause. `pauses` is the count
    /// that `paused` returned.
    pub fn acknowledge_pauses(&self, pauses: u64) {
        self.0.table().acknowledge_pauses(pauses);
    }

    /// Returns the oldest map epoch under which this daemon may serve, according to the other daemons.
    pub fn required_epoch(&self) -> lus_map::Epoch {
        lus_map::Epoch(self.0.required_epoch.load(Relaxed))
    }

    /// Sets whether heartbeats report this daemon as cut off from RADOS. A change is sent immediately.
    pub fn set_cut(&self, cut: bool) {
        if self.0.cut.swap(cut, Relaxed) != cut {
            self.0.beats.send_replace(());
        }
    }

    /// Returns this daemon's clock value, as sent in heartbeats.
    pub fn now(&self) -> Duration {
        self.0.now()
    }

    /// Returns the daemons whose link has a persistent fault, each with a description for `lus health`.
    pub fn link_faults(&self) -> Vec<(DaemonId, String)> {
        let (histories, now) = (self.0.histories(), self.0.now());
        histories
            .iter()
            .filter_map(|(key, history)| Some((key.id.clone(), history.fault(&key.id, now)?)))
            .collect()
    }

    /// Subscribes to the connectivity between daemons, which is updated on every heartbeat tick and on every change.
    pub fn connectivity(&self) -> watch::Receiver<LinkSnapshot> {
        self.0.connectivity.subscribe()
    }
}

impl Shared {
    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    fn ballots(&self) -> MutexGuard<'_, Ballots> {
        self.ballots.lock()
    }

    fn histories(&self) -> MutexGuard<'_, BTreeMap<InstanceKey, LinkHistory>> {
        self.histories.lock()
    }

    /// Records an event of the outgoing link to `peer`.
    fn record(&self, peer: &InstanceKey, event: faults::Event) {
        if let Some(history) = self.histories().get_mut(peer) {
            history.record(event, self.now());
        }
    }

    /// Publishes the state of all links. If reachability has changed, sends a heartbeat immediately.
    fn publish(&self) {
        let connectivity = Arc::new(self.table().poll(self.now()));
        let reach: BTreeMap<_, _> =
            connectivity.own.iter().map(|(key, seen)| (key.clone(), seen.reach)).collect();
        let elected = self.ballots().elected();
        let at = Instant::now();
        let progressing = self.evidence.lock().progressing(at);
        let unreachable_since = self.evidence.lock().unreachable_since(at);
        self.connectivity.send_replace(LinkSnapshot {
            at,
            connectivity,
            elected,
            progressing,
            unreachable_since,
        });
        let changed = self.reach.send_if_modified(|sent| {
            let changed = *sent != reach;
            *sent = reach;
            changed
        });
        if changed {
            self.beats.send_replace(());
        }
    }
}

async fn dial(
    identity: &Identity,
    to: &InstanceKey,
    address: SocketAddr,
    purpose: Purpose,
) -> Result<PeerStream, ConnectError> {
    let dial = async {
        let mut stream = TcpStream::connect(address).await.map_err(HandshakeError::Io)?;
        stream.set_nodelay(true).map_err(HandshakeError::Io)?;
        let keys = handshake::initiate(&mut stream, identity, to, purpose).await?;
        Ok(PeerStream::new(stream, to.clone(), keys))
    };
    timeout(CONNECT_TIMEOUT, dial).await.unwrap_or(Err(ConnectError::Timeout))
}

/// Drives the heartbeat timer and the election ticks.
async fn beat(shared: &Shared) {
    let mut tick = tokio::time::interval(HEARTBEAT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let cut = shared.cut.load(Relaxed);
        shared.ballots().tick(cut);
        shared.publish();
        shared.beats.send_replace(());
    }
}

/// Maintains a link to every other daemon that is up in the map.
async fn follow(shared: &Arc<Shared>) {
    let mut maps = shared.maps.clone();
    let mut links: BTreeMap<InstanceKey, JoinSet<()>> = BTreeMap::new();
    loop {
        let map = maps.borrow_and_update().clone();
        let up =
            |key: &InstanceKey| map.instance(&key.id, key.up_from).is_some_and(|daemon| daemon.state.is_up());
        links.retain(|key, _| up(key));
        shared.histories().retain(|key, _| up(key));
        for daemon in map.daemons().filter(|daemon| daemon.state.is_up()) {
            let (key, Some(address)) = (daemon.key(), daemon.peer) else { continue };
            if key != shared.identity.me && !links.contains_key(&key) {
                shared.histories().insert(key.clone(), LinkHistory::new(address));
                let mut task = JoinSet::new();
                task.spawn(link::maintain(shared.clone(), key.clone(), address));
                links.insert(key, task);
            }
        }
        shared.table().follow(&map);
        shared.ballots().follow(&map);
        if maps.changed().await.is_err() {
            // This daemon is shutting down. Keep its links to the other daemons up until it exits.
            std::future::pending::<()>().await;
        }
    }
}

async fn accept(shared: &Arc<Shared>, listener: StdTcpListener, accepted: mpsc::Sender<Accepted>) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%error, "cannot listen for other daemons");
            return std::future::pending().await;
        }
    };
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok(permit) = handshakes.clone().acquire_owned().await else { return };
        let (mut stream, address) = match listener.accept().await {
            Ok(came) => came,
            Err(error) => {
                debug!(%error, "cannot accept another daemon");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let (shared, accepted) = (shared.clone(), accepted.clone());
        connections.spawn(async move {
            let refuse = |from: &InstanceKey, purpose| refuse(&shared, from, purpose, &accepted);
            let handshake_result =
                timeout(CONNECT_TIMEOUT, handshake::respond(&mut stream, &shared.identity, refuse)).await;
            drop(permit);
            match handshake_result {
                Ok(Ok(visitor)) => received(&shared, visitor, stream, &accepted).await,
                Ok(Err(error)) => debug!(%address, %error, "peer handshake failed"),
                Err(_) => debug!(%address, "peer handshake timed out"),
            }
        });
    }
}

/// Returns the reason to reject a connection from `from`, or `None` to accept it.
fn refuse(
    shared: &Shared,
    from: &InstanceKey,
    purpose: Purpose,
    accepted: &mpsc::Sender<Accepted>,
) -> Option<String> {
    let over = shared.maps.borrow().daemon(&from.id).is_some_and(|newest| {
        newest.up_from > from.up_from || (newest.up_from == from.up_from && !newest.state.is_up())
    });
    match purpose {
        _ if over => Some(format!("{from} is no longer up")),
        Purpose::Link if shared.table().open(from) >= LINKS_MAX => Some("too many links".to_owned()),
        Purpose::Stream if accepted.is_closed() => Some("not accepting streams".to_owned()),
        Purpose::Stream | Purpose::Link => None,
    }
}

async fn received(
    shared: &Shared,
    visitor: IncomingPeer,
    stream: TcpStream,
    accepted: &mpsc::Sender<Accepted>,
) {
    let IncomingPeer { from, purpose, keys } = visitor;
    if let Err(error) = stream.set_nodelay(true) {
        return debug!(peer = %from, %error, "cannot set up the peer connection");
    }
    match purpose {
        Purpose::Link => {
            let ended =
                link::exchange_heartbeats(shared, PeerStream::new(stream, from.clone(), keys), false).await;
            debug!(peer = %from, error = %ended, "incoming link closed");
        }
        Purpose::Stream => match stream.into_std() {
            Ok(stream) => {
                if accepted.try_send(Accepted { from, stream, keys }).is_err() {
                    warn!("the queue of peer streams is full or closed: dropping a stream");
                }
            }
            Err(error) => debug!(peer = %from, %error, "cannot accept the peer stream"),
        },
    }
}

/// Resets all iSCSI sessions whenever other daemons' clocks show that this daemon was paused together with its clock,
/// as can happen in a virtual machine. Commands received before the pause are older than they appear, and the hosts may
/// have abandoned them. Until the connections have closed, commands forwarded to other daemons carry timestamps from
/// before the pause, so that those daemons reject them as too old.
pub async fn reset_after_pauses<F: Future<Output = ()>>(peers: Peers, reset_connections: impl Fn() -> F) {
    loop {
        let pauses = peers.paused().await;
        reset_connections().await;
        peers.acknowledge_pauses(pauses);
    }
}

#[cfg(test)]
mod tests;
