//! The task that drives one iSCSI connection. It moves data between the socket, the protocol state machine
//! ([`lusd_iscsi::Connection`]) and the session's LUNs. All of its state stays on one shard.
//!
//! ```text
//!   readable ─► try_read_buf ─► proto.received ─► proto.poll ─► Event ─► Tasks (plan, gate, backend)
//!   inbox    ─► Outcome      ─► Tasks ─► proto.respond ─► fill_io_slices ─► try_write_vectored ─► writable
//! ```
//!
//! Each round processes all available work before writing, so that one system call sends many responses.

mod change_shard;
mod end;
mod endpoint;
mod history;
mod keepalive;
mod login;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::memory::ConnectionMemory;
use lusd_block::shard::inbox::Inbox;
use lusd_block::shard::{Incoming, Shard};
use lusd_common::clock;
use lusd_common::log::REPEATING;
use lusd_common::peer_socket::{PeerSocket, RecordCipher};
use lusd_iscsi::{AsyncEvent, CloseReason, Event as ProtocolEvent, LoginStatus, LogoutReason, SessionType};
use lusd_scsi::InitiatorPort;
use lusd_tasks::forward::ForwardingPeer;
use lusd_tasks::login_tracker::TrackedLogin;
use lusd_tasks::registry::{ConnectionHandle, Nexus, PortEpoch, Silenced, Stop};
use lusd_tasks::session::Session;
use lusd_tasks::task_set::{ConnectionInfo, Event, Flow, TaskContext, Tasks, reject_bidirectional};
use lusd_tcp::round;
use lusd_tcp::stream::Stream;
use tokio::sync::Notify;
use tracing::{Instrument, debug, info, info_span, warn};

use self::end::End;
use self::history::HistoryLink;
use crate::service::IscsiService;

/// Interval at which timers and blocked tasks are polled while the connection is busy.
const TICK: Duration = Duration::from_millis(250);

/// Time in seconds that a host is given to log out after a logout request.
pub const LOGOUT_WITHIN_S: u16 = 2;

/// The log's explanation for a connection that another task has reset.
const RESET_REQUESTED: &str =
    "the session was reinstated by a newer login, its portal has moved, or the daemon cannot serve I/O";

/// A connection being handed to a shard.
pub struct Accepted {
    /// The front end that accepted the connection.
    pub service: Arc<IscsiService>,
    /// The accepted socket.
    pub stream: std::net::TcpStream,
    /// The encryption of a socket from another daemon.
    pub cipher: Option<Box<dyn RecordCipher>>,
    /// Login traffic to replay, if the connection started on another shard.
    pub replay: Option<LoginReplay>,
    /// The peer daemon, if this connection carries forwarded commands.
    pub via: Option<ForwardingPeer>,
}

/// The traffic of a login that began on another shard. The protocol is deterministic, so replaying the received bytes
/// on the new shard restores the login state.
#[derive(Debug)]
pub struct LoginReplay {
    /// Initial StatSN.
    pub seed: u32,
    /// All bytes received from the initiator so far.
    pub received: Vec<u8>,
    /// Number of response bytes already sent.
    pub sent: usize,
}

impl Incoming for Accepted {
    fn serve(self: Box<Self>, shard: Rc<Shard>) -> Pin<Box<dyn Future<Output = ()>>> {
        let host = self.stream.peer_addr().ok().filter(|_| self.via.is_none()).map(|peer| peer.ip());
        Box::pin(lusd_common::crash_context::with_host(host, async move { serve(&shard, *self).await }))
    }
}

/// Builds a `TaskContext` from a connection's fields. A macro, so that the connection's `tasks` can be borrowed at the
/// same time.
macro_rules! task_context {
    ($connection:ident, $now:expr) => {
        TaskContext {
            shard: &$connection.shard,
            service: &$connection.service.tasks,
            inbox: &$connection.inbox,
            memory: &$connection.memory,
            since: $connection.proto.acknowledged(),
            proto: &mut $connection.proto,
            now: $now,
        }
    };
}

/// Serves an accepted connection until it closes.
async fn serve(shard: &Rc<Shard>, accepted: Accepted) {
    let Accepted { service, stream, cipher, replay, via } = accepted;
    let portal = stream.local_addr();
    match Stream::from_peer(PeerSocket { stream, cipher }) {
        Ok(stream) => serve_stream(shard, service, stream, replay, via).await,
        Err(err) => {
            let at = portal.map_or_else(|_| "a portal".to_owned(), |portal| portal.to_string());
            shard.service.health_checks.raise_full(&at, format!("hosts cannot connect to {at}: {err}"));
            warn!(%err, "cannot serve a connection");
        }
    }
}

/// Serves the connection on `stream` until it closes. The other arguments are the fields of [`Accepted`].
pub async fn serve_stream(
    shard: &Rc<Shard>,
    service: Arc<IscsiService>,
    stream: Stream,
    replay: Option<LoginReplay>,
    via: Option<ForwardingPeer>,
) {
    let peer = match stream.peer_addr() {
        Ok(peer) => peer,
        Err(err) => return debug!(%err, "connection closed before it could be served"),
    };
    let span = info_span!("connection", %peer);
    async {
        let mut connection = Connection::new(shard.clone(), service, stream, peer.ip(), replay, via);
        let end = connection.run().await;
        if let End::MoveToShard(shard) = end {
            return connection.change_shard(shard);
        }
        match &end {
            // Port checks connect as often as once a second, so log them at debug level only.
            End::Eof | End::Io(_) if connection.received_nothing() => {
                debug!(reason = %end, "connection ended")
            }
            End::Eof | End::CloseRequested | End::LoggedOut => info!(reason = %end, "connection ended"),
            // Thousands of connections may end this way, so log at debug level. Evictions of pending logins already
            // have a rate-limited warning.
            End::Evicted | End::MoveToShard(_) => debug!(reason = %end, "connection ended"),
            End::Protocol(CloseReason::Logout) => info!(reason = %end, "connection ended"),
            End::Protocol(CloseReason::Login(_)) => warn!(name: REPEATING, reason = %end, "connection ended"),
            _ => warn!(reason = %end, "connection ended"),
        }
        connection.end(&end).await;
    }
    .instrument(span)
    .await;
}

struct Connection {
    shard: Rc<Shard>,
    service: Arc<IscsiService>,
    stream: Stream,
    proto: lusd_iscsi::Connection,
    inbox: Rc<Inbox>,
    notify: Arc<Notify>,
    handle: Arc<ConnectionHandle>,
    memory: Rc<ConnectionMemory>,
    tasks: Option<Tasks>,
    /// Guard that keeps the host listed as logged in, so that the LUN numbers it has cached are not reused. Set at
    /// login.
    tracked_login: Option<TrackedLogin>,
    nexus: Option<Nexus>,
    history: HistoryLink,
    /// The target port that the host has connected to. `None` for a floating portal that this daemon does not hold.
    port: Option<PortEpoch>,
    /// Guard from [`IscsiService::keep_floating`].
    kept: Option<Box<dyn Send>>,
    /// The peer daemon, if this connection carries forwarded commands.
    via: Option<ForwardingPeer>,
    /// True if the initiator must authenticate with CHAP.
    authenticates: bool,
    /// IP address of the initiator.
    address: std::net::IpAddr,
    /// Initial StatSN.
    seed: u32,
    /// The bytes received and the number of bytes sent so far. If the login joins a session on another shard (thread),
    /// they are replayed there. Dropped once the connection's final shard is known.
    replay_log: Option<(Vec<u8>, usize)>,
    /// Login traffic to replay, if the connection was moved here from another shard.
    replay: Option<LoginReplay>,
    /// Shard to move to, if the connection's session is on another shard.
    move_to_shard: Option<usize>,
    /// The existing session that this connection is joining.
    joins: Option<Rc<Session>>,
    /// While the socket cannot take all queued output, the last time at which any of it was sent.
    output_since: Option<Instant>,
    /// True once the host has been asked to log out.
    logout_asked: bool,
    /// The number of times the shard's thread had stalled when this connection started. Used to detect later stalls.
    stalls: u64,
    /// True while the command window is closed for lack of memory.
    window_closed: bool,
}

impl Connection {
    fn new(
        shard: Rc<Shard>,
        service: Arc<IscsiService>,
        stream: Stream,
        peer: IpAddr,
        replay: Option<LoginReplay>,
        via: Option<ForwardingPeer>,
    ) -> Self {
        let notify = Arc::new(Notify::new());
        let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let portal = stream.local_addr().unwrap_or(unknown);
        let handle = service.tasks.sessions.register(notify.clone(), peer.to_canonical());
        let view = service.tasks.view();
        let port = via.as_ref().map_or_else(|| view.port_at(portal), |via| Some(via.own_port()));
        if via.is_none() {
            // Track the connection even if the portal has just moved away, so that its new holder resets it.
            if let (Some(_), Ok(peer)) = (view.floating_at(portal.ip()), stream.peer_addr()) {
                service.tasks.sessions.track_floating(&handle, portal.ip(), peer);
            }
            let max = service.limits.logins;
            if service.tasks.sessions.begin_login(&handle, portal, peer, max) {
                let at = portal.to_string();
                service.block().health_checks.raise_full(
                    &at,
                    format!("too many pending logins at {at}, closing the oldest: lus_logins_max is {max}"),
                );
            }
        }
        let keep = service.keep_floating.get().filter(|_| port.is_some_and(|port| port.is_floating));
        let kept = keep.zip(stream.tcp()).map(|(keep, socket)| keep(socket.as_fd()));
        let iscsi = if via.is_some() { &service.peer_protocol } else { &service.limits.protocol };
        let now = clock::now();
        let address = address_of(&stream);
        let seed = replay.as_ref().map_or(handle.id as u32, |replay| replay.seed);
        Self {
            proto: lusd_iscsi::Connection::new(iscsi.clone(), now, seed),
            inbox: Inbox::new(notify.clone()),
            memory: ConnectionMemory::new(
                service.tasks.memory_for(via.as_ref()),
                service.tasks.buffers.connection,
            ),
            tasks: None,
            tracked_login: None,
            nexus: None,
            history: HistoryLink::default(),
            port,
            kept,
            via,
            authenticates: false,
            address,
            seed,
            replay_log: Some((Vec::new(), 0)),
            replay,
            move_to_shard: None,
            joins: None,
            output_since: None,
            logout_asked: false,
            stalls: shard.heartbeat(now),
            window_closed: false,
            notify,
            handle,
            stream,
            service,
            shard,
        }
    }

    /// Returns true if the peer has never sent a byte.
    fn received_nothing(&self) -> bool {
        self.replay_log.as_ref().is_some_and(|(read, _)| read.is_empty()) && self.tasks.is_none()
    }

    async fn run(&mut self) -> End {
        if self.port.is_none() {
            return End::Reset("this daemon does not hold a floating portal at this address and port");
        }
        if let Some(begun) = self.replay.take()
            && let Err(end) = self.replay_login(&begun).await
        {
            return end;
        }
        let mut last_poll = clock::now();
        let mut timer = pin!(tokio::time::sleep(TICK));
        loop {
            match self.round().await {
                Ok(false) => {}
                Ok(true) => {
                    // The `select!` below would be ready at once, starving timers and other tasks on the shard, so
                    // yield explicitly.
                    tokio::task::yield_now().await;
                    self.poll_timers();
                    continue;
                }
                Err(end) => return end,
            }
            let wants_input = self.proto.read_target().limit > 0;
            let waits_for_memory = self.tasks.as_ref().is_some_and(Tasks::waits_for_memory);
            let next_admission = self.tasks.as_ref().and_then(Tasks::next_admission);
            let memory = self.memory.clone();
            // Reset the timer only if the deadline has moved earlier. A premature wakeup is cheaper than a reset in
            // every iteration of this loop.
            let next_poll = tokio::time::Instant::from(self.next_timer_poll(last_poll));
            if next_poll < timer.deadline() {
                timer.as_mut().reset(next_poll);
            }
            tokio::select! {
                biased;
                () = self.notify.notified() => {}
                ready = self.stream.writable(), if self.has_output() => {
                    if let Err(err) = ready { return err.into() }
                }
                ready = self.stream.readable(), if wants_input => {
                    if let Err(err) = ready { return err.into() }
                }
                () = memory.freed(), if waits_for_memory => {}
                () = until(next_admission), if next_admission.is_some() => {}
                () = &mut timer => {
                    self.poll_timers();
                    last_poll = clock::now();
                    timer.as_mut().reset(self.next_timer_poll(last_poll).into());
                }
            }
        }
    }

    /// Runs one iteration of the connection's loop: handles completed operations, reads input and writes output.
    /// Returns true if the socket may hold more input.
    async fn round(&mut self) -> Result<bool, End> {
        let now = clock::now();
        if self.shard.heartbeat(now) != self.stalls {
            return Err(End::Reset(
                "the daemon stalled; the initiator may have timed out its outstanding commands",
            ));
        }
        if self.inbox.take_ping_request() {
            self.proto.ping();
        }
        let has_more = round::receive(self, now).await?;
        loop {
            self.events().await?;
            self.dispatch(Event::AllRead, now)?;
            // A full output queue stops the processing of input that was already read. In that case, loop again after
            // the write.
            let held_up = self.proto.is_output_full();
            self.write()?;
            if !held_up || self.proto.is_output_full() {
                return Ok(has_more);
            }
        }
    }

    /// Handles stop requests, configuration changes and completed operations.
    #[inline]
    fn apply_changes(&mut self, now: Instant) -> Result<(), End> {
        match self.handle.stop() {
            Stop::No => {}
            Stop::Logout => self.ask_for_logout(),
            // This connection is handling its own logout and will close by itself.
            Stop::LoggedOut if self.tasks.as_ref().is_some_and(Tasks::is_logging_out) => {}
            Stop::LoggedOut => return Err(End::LoggedOut),
            Stop::Close => return Err(End::CloseRequested),
            Stop::Evict => return Err(End::Evicted),
            Stop::Reset => {
                return Err(self.requested_reset());
            }
        }
        if let Some(tasks) = &mut self.tasks {
            self.window_closed = self.memory.is_tight();
            self.proto.set_window_closed(self.window_closed);
            tasks.handle(Event::Woken, &mut task_context!(self, now))?;
        }
        Ok(())
    }

    #[cold]
    fn requested_reset(&self) -> End {
        End::Reset(if self.handle.silenced().is_some() { Silenced::REASON } else { RESET_REQUESTED })
    }

    /// Sends a logout request, at most once, and only after the login has completed.
    fn ask_for_logout(&mut self) {
        if self.tasks.is_some() && !self.logout_asked {
            self.logout_asked = true;
            self.proto.send_async(AsyncEvent::LogoutRequest { within_s: LOGOUT_WITHIN_S });
        }
    }

    fn has_output(&self) -> bool {
        self.proto.output_len() > 0
    }

    /// Passes an event to the SCSI layer. Does nothing before login or in a discovery session.
    fn dispatch(&mut self, event: Event, now: Instant) -> Result<Flow, End> {
        match &mut self.tasks {
            Some(tasks) => Ok(tasks.handle(event, &mut task_context!(self, now))?),
            None => Ok(Flow::Taken),
        }
    }

    /// Writes until the output queue is empty or the socket would block.
    fn write(&mut self) -> Result<(), End> {
        if self.proto.has_incidents() {
            self.count_incidents();
        }
        let waiting = self.proto.output_len();
        let mut timeout = self.service.limits.send_timeout;
        if self.output_since.is_some() {
            timeout = self.proto.limit_if_shared(timeout);
        }
        let written = round::write(self, timeout);
        if let Some(tasks) = self.tasks.as_mut().filter(|tasks| tasks.has_unsent()) {
            let left = self.proto.output_len();
            tasks.record_sent(&self.service.tasks, waiting - left, left);
        }
        written
    }

    async fn events(&mut self) -> Result<(), End> {
        let mut now = clock::now();
        while let Some(event) = self.proto.poll(now) {
            match event {
                ProtocolEvent::Login(request) => {
                    self.login(request);
                    if let Some(shard) = self.move_to_shard {
                        return Err(End::MoveToShard(shard));
                    }
                    self.replay_log = None;
                }
                ProtocolEvent::Authenticated => self.offer_credit(),
                ProtocolEvent::LoggedIn(info) => {
                    if info.request.session_type == SessionType::Normal {
                        self.service.tasks.sessions.end_login(&self.handle);
                    }
                    let membership = self.enter_session(&info).await?;

                    self.track_login().await;
                    // Refresh the time: commands pipelined behind the login request have aged during the waits above.
                    now = clock::now();
                    self.begin_history(&info);
                    let request = info.request;
                    info!(initiator = %request.initiator_name, session = ?request.session_type, tsih = info.tsih, chap = self.authenticates, "logged in");
                    self.record_login_success(now);
                    if let Some(nexus) = &self.nexus
                        && let Some(target) = nexus.target.clone()
                        && let Some(port) = self.port
                    {
                        let _ = self.inbox.host.set(nexus.initiator.as_str().into());
                        let initiator = InitiatorPort { name: nexus.initiator.clone(), isid: nexus.isid };
                        let connection = ConnectionInfo {
                            initiator,
                            target,
                            port,
                            task_management: login::task_management(info.params.protocol_level),
                            membership,
                            via: self.via.clone(),
                            local_address: self.local_ip(),
                            source_address: self.via.is_none().then_some(self.address),
                        };
                        self.tasks =
                            Some(Tasks::with_origin(&self.service.tasks, connection, self.origin(&request)));
                    }
                    // The connection may have been superseded during the waits above.
                    if self.handle.stop() == Stop::Reset {
                        return Err(self.requested_reset());
                    }
                    let sessions = &self.service.tasks.sessions;
                    if self
                        .nexus
                        .as_ref()
                        .is_some_and(|nexus| sessions.is_login_outdated(nexus, &self.handle))
                    {
                        return Err(End::Reset("the host's CHAP secret changed during the login"));
                    }
                }
                ProtocolEvent::SendTargets(request) => self.send_targets(&request),
                ProtocolEvent::Command(command) if command.bidi_read_length.is_some() => {
                    reject_bidirectional(&mut self.proto, command.tag);
                }
                ProtocolEvent::Command(command) => {
                    if self.tasks.is_none() {
                        return Err(End::Reset("SCSI command received in a discovery session"));
                    }
                    if self.dispatch(Event::Command(command), now)? == Flow::NoMemory {
                        return Ok(());
                    }
                }
                ProtocolEvent::DataOut { tag, data } => {
                    self.dispatch(Event::DataOut { tag, data }, now)?;
                }
                ProtocolEvent::DataOutFailed { tag, condition } => {
                    self.dispatch(Event::DataOutFailed { tag, condition }, now)?;
                }
                ProtocolEvent::TaskManagement(request) => {
                    self.dispatch(Event::TaskManagement(request), now)?;
                }
                ProtocolEvent::LogoutOther { initiator_task_tag, cid } => {
                    let others = self.close_others(Some(cid))?;
                    self.dispatch(Event::LogoutOther { command_id: initiator_task_tag, others }, now)?;
                }
                ProtocolEvent::LogoutRequested { reason } => {
                    let is_all = reason == LogoutReason::CloseSession;
                    let others = if is_all { self.close_others(None)? } else { Vec::new() };
                    if self.tasks.is_some() {
                        self.dispatch(Event::Logout(others), now)?;
                    } else {
                        self.proto.logout_complete();
                    }
                }
                ProtocolEvent::Closed(reason) => {
                    if reason == CloseReason::Login(LoginStatus::AuthenticationFailure) {
                        self.record_auth_failure(now);
                    }
                    self.abort_tasks().await;
                    self.flush().await;
                    return Err(End::Protocol(reason));
                }
            }
        }
        self.inbox.set_acknowledged(self.proto.acknowledged());
        Ok(())
    }
}

/// Sleeps until `time`, if set. Creating the future does not read the clock, because `time` is usually `None`.
async fn until(time: Option<Instant>) {
    if let Some(time) = time {
        tokio::time::sleep_until(time.into()).await;
    }
}

/// Returns the peer's IP address, or the unspecified address if the peer has disconnected.
fn address_of(stream: &Stream) -> std::net::IpAddr {
    stream.peer_addr().map_or(std::net::Ipv4Addr::UNSPECIFIED.into(), |peer| peer.ip())
}
