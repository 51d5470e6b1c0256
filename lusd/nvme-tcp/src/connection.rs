//! The task that drives one queue. It moves data between the socket, the protocol state machine ([`Queue`]) and the
//! queue's role. Each round processes all available work before writing, so that one system call sends many responses.

mod connect;
mod end;
mod endpoint;
mod tls;

use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::shard::balance::ShardClaim;
use lusd_block::shard::{Incoming, Shard};
use lusd_common::clock;
use lusd_nvme::{Connect, Event as ProtocolEvent, Queue, Request, Status};
use lusd_tasks::registry::{ConnectionHandle, Silenced, Stop};
use lusd_tasks::task_set::{Event, Flow};
use lusd_tcp::round;
use lusd_tcp::stream::Stream;
use tracing::{Instrument, debug, info_span, warn};

use self::connect::Login;
pub(crate) use self::connect::track_login;
pub(crate) use self::end::End;
use crate::admin::AdminQueue;
use crate::authentication::Completion;
use crate::io_queue::IoQueue;
use crate::service::NvmeService;

/// Interval at which blocked tasks and unsent output are polled.
const TICK: Duration = Duration::from_millis(250);
/// Interval at which an idle I/O queue wakes up. The admin queue watches the host.
const IDLE_TICK: Duration = Duration::from_secs(3600);

/// The protocol state, the unanswered Connect and the place of an I/O queue that began on another shard.
pub(crate) type Moved = (Queue, Box<Connect>, ShardClaim);

/// A connection being handed to a shard.
pub(crate) struct Accepted {
    pub(crate) service: Arc<NvmeService>,
    pub(crate) stream: std::net::TcpStream,
    pub(crate) moved: Option<Moved>,
    /// The TLS session of a moved connection.
    pub(crate) tls: Option<lusd_tcp::tls::Session>,
}

impl Incoming for Accepted {
    fn serve(self: Box<Self>, shard: Rc<Shard>) -> Pin<Box<dyn Future<Output = ()>>> {
        let host = self.stream.peer_addr().ok().map(|peer| peer.ip());
        Box::pin(lusd_common::crash_context::with_host(host, serve(shard, self)))
    }
}

async fn serve(shard: Rc<Shard>, accepted: Box<Accepted>) {
    let Accepted { service, stream, moved, tls } = *accepted;
    let Ok(portal) = stream.local_addr() else {
        return debug!("connection closed before it could be served");
    };
    match Stream::from_std(stream) {
        Ok(mut stream) => {
            stream.replace_tls(tls);
            serve_stream(shard, service, stream, moved).await;
        }
        Err(error) => {
            let text = format!("hosts cannot connect to {portal}: {error}");
            service.tasks.block.health_checks.raise_full(&portal.to_string(), text);
            warn!(%portal, %error, "cannot serve a connection");
        }
    }
}

/// Serves the queue on `stream` until it closes.
pub async fn serve_stream(shard: Rc<Shard>, service: Arc<NvmeService>, stream: Stream, moved: Option<Moved>) {
    let (Ok(peer), Ok(portal)) = (stream.peer_addr(), stream.local_addr()) else {
        return debug!("connection closed before it could be served");
    };
    let health_checks = &service.tasks.block.health_checks;
    let (address, max, now) = (peer.ip().to_canonical(), service.limits.logins, clock::now());
    let handle = service.tasks.sessions.register(Arc::default(), address);
    if service.tasks.sessions.begin_login(&handle, portal, address, max) {
        let text =
            format!("too many pending logins at {portal}, closing the oldest: lus_logins_max is {max}");
        health_checks.raise_full(&portal.to_string(), text);
    }
    let (proto, connect, place) =
        moved.map_or((None, None, None), |(proto, connect, place)| (Some(proto), Some(connect), Some(place)));
    let mut connection = Connection {
        proto: proto.unwrap_or_else(|| Queue::new(service.limits.protocol, now)),
        role: Role::Connecting { until: now + service.limits.connect_timeout },
        login: None,
        place,
        output_since: None,
        stalls: shard.heartbeat(now),
        shard,
        service,
        stream,
        address,
        portal,
        handle,
    };
    let served = async {
        let Err(end) = connection.run(connect).await;
        connection.end(end).await;
    };
    served.instrument(info_span!("connection", %peer)).await;
}

/// The purpose that a connection has.
enum Role {
    /// Connect or authentication has not completed.
    Connecting {
        until: Instant,
    },
    /// The host has been told of its refusal, and is expected to close the connection.
    Refused {
        until: Instant,
    },
    Admin(Box<AdminQueue>),
    Io(Box<IoQueue>),
}

struct Connection {
    shard: Rc<Shard>,
    /// Counts an I/O queue on its shard.
    place: Option<ShardClaim>,
    service: Arc<NvmeService>,
    stream: Stream,
    address: IpAddr,
    portal: SocketAddr,
    handle: Arc<ConnectionHandle>,
    proto: Queue,
    role: Role,
    /// Set by a Connect that was accepted.
    login: Option<Box<Login>>,
    /// While the socket cannot take all queued output, the last time at which any of it was sent.
    output_since: Option<Instant>,
    /// The number of times that the shard had stalled when the connection started.
    stalls: u64,
}

impl Connection {
    async fn run(&mut self, connect: Option<Box<Connect>>) -> Result<std::convert::Infallible, End> {
        match connect {
            Some(connect) => self.connect(connect).await?,
            None => Box::pin(self.negotiate_tls()).await?,
        }
        let mut timer = pin!(tokio::time::sleep(TICK));
        loop {
            let now = clock::now();
            if self.round(now).await? {
                tokio::task::yield_now().await;
                continue;
            }
            // A premature wakeup is cheaper than moving the timer in every round.
            let wakeup = self.next_wakeup(now).into();
            if wakeup < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wakeup);
            }
            let wants_input = self.proto.read_target().limit > 0;
            tokio::select! {
                biased;
                () = self.handle.notify.notified() => {}
                ready = self.stream.writable(), if self.proto.output_len() > 0 => ready?,
                ready = self.stream.readable(), if wants_input => ready?,
                () = memory_freed(&self.role) => {}
                completion = authentication_step(&mut self.login) => self.authenticate(completion).await?,
                () = &mut timer => self.proto.shrink_if_idle(),
            }
        }
    }

    fn next_wakeup(&self, now: Instant) -> Instant {
        let of_role = match &self.role {
            Role::Connecting { until } | Role::Refused { until } => *until,
            Role::Admin(admin) => admin.next_wakeup(now),
            Role::Io(io) => {
                let tick = now + if io.tasks.is_idle(&self.proto) { IDLE_TICK } else { TICK };
                io.tasks.next_admission().map_or(tick, |admission| admission.min(tick))
            }
        };
        let send_check = self.output_since.map(|_| now + TICK);
        self.proto.next_timeout().into_iter().chain(send_check).fold(of_role, Instant::min)
    }

    /// Handles completions and timers, reads input and writes output. Returns true if the socket may hold more input.
    async fn round(&mut self, now: Instant) -> Result<bool, End> {
        let has_more = round::receive(self, now).await?;
        loop {
            match &mut self.role {
                Role::Io(io) => {
                    io.handle(Event::AllRead, &mut self.proto, clock::now())?;
                }
                Role::Admin(admin) => admin.finish_round(&mut self.proto, now)?,
                Role::Connecting { .. } | Role::Refused { .. } => {}
            }
            self.write()?;
            // Both steps can produce events: a finished abort, or input that a full output queue has held up.
            let unsent = self.proto.output_len();
            if !self.events(clock::now()).await? && self.proto.output_len() == unsent {
                return Ok(has_more);
            }
        }
    }

    /// Handles stop requests, timers, configuration changes and completed operations.
    fn apply_changes(&mut self, now: Instant) -> Result<(), End> {
        if self.shard.heartbeat(now) != self.stalls {
            return Err(End::Reset("the daemon stalled; the host may have timed out its commands"));
        }
        match self.handle.stop() {
            // The admin queue handles a logout request, and the I/O queues serve until it ends them.
            Stop::No | Stop::Logout => {}
            Stop::LoggedOut => return Err(End::WithController),
            Stop::Close => return Err(End::CloseRequested),
            Stop::Evict => return Err(End::Evicted),
            Stop::Reset if self.handle.silenced().is_some() => return Err(End::Reset(Silenced::REASON)),
            Stop::Reset => return Err(End::Reset("the daemon cannot serve I/O, or the session was killed")),
        }
        if self.proto.next_timeout().is_some_and(|timeout| timeout <= now) {
            self.proto.handle_timeout(now);
        }
        match &mut self.role {
            Role::Io(io) => io.begin_round(&mut self.proto, now)?,
            Role::Admin(admin) => admin.begin_round(now)?,
            Role::Connecting { until } if now >= *until => {
                return Err(End::Reset("Connect or authentication timed out"));
            }
            Role::Refused { until } if now >= *until => return Err(End::Refused),
            Role::Connecting { .. } | Role::Refused { .. } => {}
        }
        Ok(())
    }

    /// Handles the events of the input that has been read. Returns true if there were any.
    async fn events(&mut self, now: Instant) -> Result<bool, End> {
        let mut has_events = false;
        loop {
            let event = self.proto.poll(now, |nsid| match &self.role {
                Role::Io(io) => io.limits(nsid),
                _ => Err(Status::AUTHENTICATION_REQUIRED),
            });
            let Some(event) = event else { return Ok(has_events) };
            has_events = true;
            match (event, &mut self.role) {
                (ProtocolEvent::Command(command), Role::Io(io)) => {
                    let flow = io.handle(Event::Command(command), &mut self.proto, now)?;
                    if flow == Flow::NoMemory {
                        return Ok(true);
                    }
                }
                (ProtocolEvent::DataOut { tag, data }, Role::Io(io)) => {
                    io.handle(Event::DataOut { tag, data }, &mut self.proto, now)?;
                }
                (ProtocolEvent::DataOutFailed { tag, condition }, Role::Io(io)) => {
                    io.handle(Event::DataOutFailed { tag, condition }, &mut self.proto, now)?;
                }
                (ProtocolEvent::AbortDone { cid, aborted }, Role::Io(io)) => io.finish_aborts(cid, aborted),
                (ProtocolEvent::Connect(connect), _) => Box::pin(self.connect(connect)).await?,
                (ProtocolEvent::Request { cid, request }, _) => {
                    Box::pin(self.request(cid, request, now)).await?
                }
                (ProtocolEvent::Closed(reason), _) => return Err(End::Protocol(reason)),
                (ProtocolEvent::PathErrorWithheld, _) => {
                    return Err(End::Reset("a command must be repeated, and the host does not use ANA"));
                }
                (ProtocolEvent::Attention { nsid, asc, ascq }, _) => {
                    if let Some(login) = &self.login {
                        login.controller.note_attention(nsid, asc, ascq);
                    }
                }
                _ => {}
            }
        }
    }

    async fn request(&mut self, cid: u16, request: Request, now: Instant) -> Result<(), End> {
        match (request, &mut self.login, &mut self.role) {
            (_, _, Role::Refused { .. }) => self.proto.complete(cid, Err(Status::AUTHENTICATION_REQUIRED)),
            (Request::AuthenticationSend { cdw10, message }, Some(login), _) => {
                login.authentication.send(cid, cdw10, &message)
            }
            (Request::AuthenticationReceive { cdw10, length }, Some(login), _) => {
                login.authentication.receive(cid, cdw10, length)
            }
            (request, Some(login), Role::Admin(admin)) => {
                admin.execute(cid, request, &mut self.proto, now).await?;
                // A reset replaces the controller.
                login.controller.clone_from(admin.controller());
            }
            _ => self.proto.complete(cid, Err(Status::AUTHENTICATION_REQUIRED)),
        }
        Ok(())
    }

    /// Writes until the output queue is empty or the socket would block.
    fn write(&mut self) -> Result<(), End> {
        let waiting = self.proto.output_len();
        let timeout = self.service.limits.send_timeout;
        round::write(self, timeout)?;
        let left = self.proto.output_len();
        if let Role::Io(io) = &mut self.role
            && io.tasks.has_unsent()
        {
            io.tasks.record_sent(&self.service.tasks, waiting.saturating_sub(left), left);
        }
        Ok(())
    }
}

/// Resolves when buffer memory that a command waits for may be available.
async fn memory_freed(role: &Role) {
    match role {
        Role::Io(io) if io.tasks.waits_for_memory() => io.memory.freed().await,
        _ => std::future::pending().await,
    }
}

async fn authentication_step(login: &mut Option<Box<Login>>) -> Completion {
    match login {
        Some(login) => login.authentication.next().await,
        None => std::future::pending().await,
    }
}
