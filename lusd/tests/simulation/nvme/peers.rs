//! The daemons' sockets, and how a daemon finds and reaches the others.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BufMut;
use lus_map::liveness::limits::HEARTBEAT_INTERVAL;
use lus_map::{Epoch, InstanceKey, LuId};
use lusd_iscsi_tcp::connection::serve_stream;
use lusd_iscsi_tcp::service::open_peer_session_on;
use lusd_tasks::forward::{
    Connecting, ForwardingPeer, IsNeeded, PeerLogin, PeerRouter, PeerSession, SharedRouter,
};
use lusd_tcp::stream::{SimulatedStream, Stream};

use super::cluster::{DAEMONS, SHARDS, group_tag, lu_id, running};
use crate::iscsi::network::{self, LATENCY, Socket};

#[derive(Debug)]
struct Shared {
    socket: Socket,
    is_broken: Cell<bool>,
    reader: RefCell<Option<Waker>>,
}

/// A set of a daemon's sockets.
#[derive(Default)]
pub(super) struct Sockets {
    open: RefCell<Vec<Weak<Shared>>>,
    /// Dropping a socket would send a FIN.
    broken: RefCell<Vec<Rc<Shared>>>,
}

impl Sockets {
    pub(super) fn add(&self, socket: Socket) -> Stream {
        let shared = Rc::new(Shared { socket, is_broken: Cell::new(false), reader: RefCell::default() });
        self.open.borrow_mut().push(Rc::downgrade(&shared));
        Stream::Simulated(Box::new(Breakable(shared)))
    }

    /// Fails all further reads and writes of the daemon. The bytes in transit still arrive, and then a FIN if `sends_fin` is set.
    pub(super) fn break_all(&self, sends_fin: bool) {
        for shared in self.open.take().iter().filter_map(Weak::upgrade) {
            shared.is_broken.set(true);
            shared.reader.take().into_iter().for_each(Waker::wake);
            if sends_fin {
                shared.socket.shutdown_write();
            }
            self.broken.borrow_mut().push(shared);
        }
    }
}

#[derive(Debug)]
struct Breakable(Rc<Shared>);

impl Breakable {
    fn socket(&self) -> io::Result<&Socket> {
        if self.0.is_broken.get() { Err(ErrorKind::ConnectionReset.into()) } else { Ok(&self.0.socket) }
    }
}

impl SimulatedStream for Breakable {
    fn local_addr(&self) -> SocketAddr {
        self.0.socket.local_addr()
    }

    fn peer_addr(&self) -> SocketAddr {
        self.0.socket.peer_addr()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.reader.replace(Some(cx.waker().clone()));
        self.socket().map_or(Poll::Ready(()), |socket| socket.poll_readable(cx))
    }

    fn try_read_buf(&self, buf: &mut dyn BufMut) -> io::Result<usize> {
        self.socket()?.try_read_buf(buf)
    }

    fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.socket()?.try_write_vectored(slices)
    }

    fn shutdown_write(&self) {
        if let Ok(socket) = self.socket() {
            socket.shutdown_write();
        }
    }

    fn has_acknowledged_all(&self) -> bool {
        self.socket().is_ok_and(Socket::has_acknowledged_all)
    }

    fn is_established(&self) -> bool {
        self.socket().is_ok_and(Socket::is_established)
    }
}

const NAMES: [&str; DAEMONS] = ["a", "b", "c"];

pub(super) fn key(index: usize) -> InstanceKey {
    InstanceKey { id: NAMES[index].parse().unwrap(), up_from: Epoch(1) }
}

fn index(key: &InstanceKey) -> usize {
    NAMES.iter().position(|name| *name == key.id.as_str()).unwrap()
}

pub(super) fn open_peer_session(
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    is_needed: IsNeeded,
) -> Rc<dyn PeerSession> {
    let peers = router.candidates(&lu_id(0));
    let from = (0..DAEMONS).find(|index| !peers.contains(&key(*index))).unwrap();
    let stream = connect(from, index(&to)).ok_or(ErrorKind::ConnectionRefused.into());
    open_peer_session_on(Box::pin(async { stream }), router, to, login, is_needed)
}

fn connect(from: usize, to: usize) -> Option<Stream> {
    let cluster = running();
    let (forwarder, owner) = (&cluster.daemons[from], &cluster.daemons[to]);
    if forwarder.is_dead() || owner.is_dead() {
        return None;
    }
    let [near, far] = network::connect([cluster.links[from][to].clone(), cluster.links[to][from].clone()]);
    let via =
        ForwardingPeer { daemon: key(from), group_tag: group_tag(from), session: None, copies_for: None };
    let (shard, service) = (owner.shards[cluster.sim.index(SHARDS)].clone(), owner.iscsi.clone());
    let stream = owner.accepted.add(far);
    tokio::task::spawn_local(async move { serve_stream(&shard, service, stream, None, Some(via)).await });
    Some(forwarder.forwarding.add(near))
}

/// Returns what the clock of a daemon shows at `time`. No two daemons agree.
fn clock(daemon: usize, time: Duration) -> Duration {
    time + Duration::from_secs(1000 << daemon)
}

/// The router of the daemon with this index. Heartbeats pass even a slow link, so the forwarder gets no warning.
pub(super) struct Router(pub(super) usize);

impl PeerRouter for Router {
    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.0).map(key).collect()
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        let (cluster, index) = (running(), index(daemon));
        !cluster.daemons[index].is_dead() || cluster.owners.get().contains(&index)
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        false
    }

    fn connect(&self, _: &InstanceKey) -> Connecting {
        unreachable!("simulated sessions have no socket")
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        Some(clock(index(of), running().sim.now() - self.clock_age(of)) - LATENCY)
    }

    fn clock_age(&self, _: &InstanceKey) -> Duration {
        Duration::from_millis((running().sim.now().as_millis() % HEARTBEAT_INTERVAL.as_millis()) as u64)
    }

    fn now(&self) -> Duration {
        clock(self.0, running().sim.now())
    }
}
