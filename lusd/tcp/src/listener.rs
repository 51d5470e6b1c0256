//! Accepts TCP connections and spreads them over the shards.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lusd_block::shard::balance::ShardBalance;
use lusd_block::shard::{Incoming, ShardHandle};
use lusd_common::health::HealthChecks;
use lusd_tasks::service::TaskService;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{error, info, warn};

/// Listen backlog. Sized for a whole rack of hosts reconnecting at once after a restart.
const BACKLOG: i32 = 1024;
/// Delay after `accept` fails for lack of file descriptors or memory. Avoids a busy loop; pending connections stay in
/// the backlog.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about refused or failed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Idle time before the first TCP keepalive probe. This matters mainly during login, since established sessions are
/// checked earlier by their protocol.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of unanswered TCP keepalive probes before the connection is dropped.
const KEEPALIVE_RETRIES: u32 = 3;

/// A front end, as its listeners see it.
pub trait Acceptor: Send + Sync {
    /// The task layer, whose registry counts the connections of all front ends.
    fn tasks(&self) -> &TaskService;

    /// Maximum number of connections; further ones are closed on accept.
    fn connections_max(&self) -> usize;

    /// How long sent data may stay unacknowledged (TCP_USER_TIMEOUT).
    fn user_timeout(&self) -> Duration;

    /// The open connections of this front end on each shard.
    fn balance(&self) -> &ShardBalance;

    /// Wraps an accepted socket for the shard that will serve it.
    fn incoming(self: Arc<Self>, stream: TcpStream) -> Box<dyn Incoming>;
}

/// Portal sockets that are bound but not yet listening.
pub struct Bound {
    sockets: Vec<(SocketAddr, Socket)>,
}

impl Bound {
    /// Binds every portal.
    ///
    /// # Errors
    /// Fails on the first portal that cannot be bound.
    pub fn bind(portals: &[SocketAddr]) -> anyhow::Result<Self> {
        Self::with_inherited(portals, Vec::new())
    }

    /// Like [`bind`](Self::bind), but reuses the listeners that a service manager has kept from a crashed daemon, with
    /// the connections in their backlog. Inherited listeners for other addresses are shut down.
    ///
    /// # Errors
    /// Fails on the first portal that cannot be bound.
    pub fn with_inherited(
        portals: &[SocketAddr],
        inherited: Vec<std::net::TcpListener>,
    ) -> anyhow::Result<Self> {
        let mut kept = HashMap::new();
        for listener in inherited {
            match listener.local_addr().ok().filter(|address| portals.contains(address)) {
                Some(address) if listener.set_nonblocking(true).is_ok() => {
                    drop(kept.insert(address, listener))
                }
                _ => stop_listening(&listener),
            }
        }
        let bind = |portal: &SocketAddr| match kept.remove(portal) {
            Some(listener) => Ok((*portal, listener.into())),
            None => Ok((*portal, bind(portal, false)?)),
        };
        Ok(Self { sockets: portals.iter().map(bind).collect::<anyhow::Result<_>>()? })
    }

    /// Starts listening on all portals. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if another process started listening on a portal first.
    pub fn listen(self) -> anyhow::Result<Listeners> {
        let listen = |(portal, socket)| listen(portal, socket);
        Ok(Listeners { listeners: self.sockets.into_iter().map(listen).collect::<anyhow::Result<_>>()? })
    }
}

/// The listening sockets of all portals.
pub struct Listeners {
    listeners: Vec<TcpListener>,
}

impl Listeners {
    /// Returns the local addresses, with the ports that were actually bound.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect()
    }

    /// Returns the listening sockets.
    pub fn sockets(&self) -> Vec<BorrowedFd<'_>> {
        self.listeners.iter().map(AsFd::as_fd).collect()
    }

    /// Like [`run`](Self::run), for listeners that may outlive the shards. Dropping the result closes them.
    pub fn spawn(self, service: Arc<dyn Acceptor>, stop: &watch::Receiver<bool>) -> tokio::task::JoinSet<()> {
        let serve = |listener| accept(listener, service.clone(), None, stop.clone());
        self.listeners.into_iter().map(serve).collect()
    }

    /// Accepts connections until `stop` becomes true or its sender is dropped.
    pub async fn run(
        self,
        service: Arc<dyn Acceptor>,
        shards: Arc<Vec<ShardHandle>>,
        stop: watch::Receiver<bool>,
    ) {
        let mut tasks = tokio::task::JoinSet::new();
        for listener in self.listeners {
            tasks.spawn(accept(listener, service.clone(), Some(shards.clone()), stop.clone()));
        }
        while tasks.join_next().await.is_some() {}
    }
}

/// Listens on a floating portal, whose address need not be configured yet. The returned future accepts connections until
/// `stop` becomes true or the future is dropped.
///
/// # Errors
/// Fails if the port is in use.
pub fn listen_on_floating(
    portal: SocketAddr,
    service: Arc<dyn Acceptor>,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let listener = listen(portal, bind(&portal, true)?)?;
    Ok(accept(listener, service, None, stop))
}

fn listen(portal: SocketAddr, socket: Socket) -> anyhow::Result<TcpListener> {
    let listening = socket.listen(BACKLOG).and_then(|()| TcpListener::from_std(socket.into()));
    listening.with_context(|| format!("cannot listen on {portal}"))
}

/// Makes a listener refuse connections at once. Closing it is not enough while a service manager holds a copy.
fn stop_listening(listener: &impl AsFd) {
    let _ = SockRef::from(listener).shutdown(Shutdown::Read);
}

/// Creates a socket for `portal`. With `is_floating`, the address need not exist on this node.
fn bind(portal: &SocketAddr, is_floating: bool) -> anyhow::Result<Socket> {
    let context = || format!("cannot listen on {portal}");
    let socket =
        Socket::new(Domain::for_address(*portal), Type::STREAM, Some(Protocol::TCP)).with_context(context)?;
    // A restart must not wait for the old connections' TIME_WAIT.
    socket.set_reuse_address(true).with_context(context)?;
    if portal.is_ipv6() {
        socket.set_only_v6(true).with_context(context)?;
    }
    if is_floating {
        let set = if portal.is_ipv4() { socket.set_freebind_v4(true) } else { socket.set_freebind_v6(true) };
        set.with_context(context)?;
    }
    socket.set_nonblocking(true).with_context(context)?;
    socket.bind(&(*portal).into()).with_context(context)?;
    Ok(socket)
}

/// Reports that a portal is rejecting connections: raises a health check and rate-limits log messages.
struct RejectionReporter<'a> {
    health: &'a HealthChecks,
    portal: String,
    logged: Option<Instant>,
}

impl RejectionReporter<'_> {
    /// Records a rejected connection. Returns true if the caller may log it now.
    fn note(&mut self, why: &str) -> bool {
        self.health.raise_full(&self.portal, format!("hosts cannot connect to {}: {why}", self.portal));
        self.may_log(Instant::now())
    }

    fn may_log(&mut self, now: Instant) -> bool {
        let may = self.logged.is_none_or(|logged| now >= logged + LOG_INTERVAL);
        if may {
            self.logged = Some(now);
        }
        may
    }
}

/// Accepts connections and spreads them over the shards. With `shards`, waits when a shard's queue is full. A listener
/// that may outlive the shards passes `None`, and then closes such a connection.
async fn accept(
    listener: TcpListener,
    service: Arc<dyn Acceptor>,
    shards: Option<Arc<Vec<ShardHandle>>>,
    mut stop: watch::Receiver<bool>,
) {
    let portal = listener.local_addr().map_or_else(|_| "?".to_owned(), |address| address.to_string());
    let mut rejections =
        RejectionReporter { health: &service.tasks().block.health_checks, portal, logged: None };
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.wait_for(|stop| *stop) => return stop_listening(&listener),
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            // These errors affect only one connection. EMFILE, ENFILE, ENOBUFS and ENOMEM persist, and are handled
            // below.
            Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {
                continue;
            }
            Err(error) => {
                if rejections.note(&error.to_string()) {
                    error!(%error, "cannot accept a connection");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let max = service.connections_max();
        if service.tasks().sessions.refuses(peer.ip().to_canonical(), max) {
            if rejections.note(&format!(
                "lus_connections_max ({max}) is reached, or is 75% used and the peer holds half of it"
            )) {
                warn!(%peer, max, "too many connections; connection refused");
            }
            continue;
        }
        let user_timeout = service.user_timeout();
        match stream.into_std().and_then(|stream| configure_socket(&stream, user_timeout).map(|()| stream)) {
            Ok(stream) => {
                let (shard, accepted) = service.balance().claim().attach(service.clone().incoming(stream));
                match &shards {
                    Some(shards) => shards[shard].accept(accepted).await,
                    None => service.tasks().block.send_to_shard(shard, accepted),
                }
            }
            // The peer has probably disconnected already.
            Err(error) if rejections.may_log(Instant::now()) => {
                info!(%peer, %error, "cannot set socket options; connection closed")
            }
            Err(_) => {}
        }
    }
}

/// Disables Nagle's algorithm and enables dead peer detection: TCP_USER_TIMEOUT for data that stays unacknowledged for
/// the given time, and keepalive probes for idle connections.
fn configure_socket(stream: &TcpStream, user_timeout: Duration) -> std::io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    crate::send_limit::impose(stream)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_RETRIES))?;
    socket.set_tcp_user_timeout(Some(user_timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_error_names_the_address_in_use() {
        let first = Bound::bind(&["127.0.0.1:0".parse().unwrap()]).unwrap().listen().unwrap();
        let address = first.addresses()[0];
        let error = Bound::bind(&[address]).err().expect("the port is taken");
        assert_eq!(error.to_string(), format!("cannot listen on {address}"));
        let stream = TcpStream::connect(address).unwrap();
        configure_socket(&stream, Duration::from_secs(3)).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap());
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn listener_raises_a_health_check_when_it_cannot_accept_connections() {
        let health_checks = HealthChecks::default();
        let mut rejections =
            RejectionReporter { health: &health_checks, portal: "192.0.2.1:3260".to_owned(), logged: None };
        assert!(rejections.note("too many open files") && !rejections.note("too many open files"));
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(rejections.note("too many open files"), "the rejection is logged again after the interval");
        let report = health_checks.report();
        assert_eq!(report.troubles[0].text, "hosts cannot connect to 192.0.2.1:3260: too many open files");
    }
}
