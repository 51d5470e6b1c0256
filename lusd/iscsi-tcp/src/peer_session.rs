//! An internal iSCSI session with a peer daemon, driven by a task on the same shard as the host's session.

use lus_map::Epoch;
use lusd_tasks::registry::PortEpoch;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::time::Duration;
use uuid::Uuid;

use bytes::BufMut;
use lus_map::InstanceKey;
use lusd_block::stale::limits::PEER_RELEASE_TIMEOUT;
use lusd_iscsi::initiator::{Command, Initiator, InitiatorConfig, InitiatorEvent};
use lusd_iscsi::{Isid, TmfFunction, TmfResponse};
use lusd_scsi::TaskManagementFunctions;
use lusd_tasks::controller::ControllerKey;
use lusd_tasks::forward::{CopyRequester, IsNeeded, PeerFuture, PeerLogin, PeerSession, Reply, SharedRouter};
use lusd_tcp::stream::Stream;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info};

/// Size of the receive buffer in bytes.
const STAGING_BYTES: usize = 64 << 10;
/// MaxRecvDataSegmentLength of peer sessions, in bytes.
const RECV_BYTES: u32 = 256 << 10;
/// Maximum number of slices per vectored write.
const IO_SLICES: usize = 128;
/// An idle session with a peer daemon is closed after this time, unless the peer serves one of the host's LUs. Such a
/// session must stay open, because the host's RESERVE reservations and pending unit attentions are tied to it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of task management functions in flight. The peer rejects more than 32 immediate requests.
const FUNCTIONS_MAX: usize = 16;
/// From this length on, the queue drops the probes that have timed out while the peer's command window was full.
const QUEUE_PRUNE_LEN: usize = 256;
/// Interval between checks that the peer is still up.
const TICK: Duration = Duration::from_millis(250);
/// A session without commands for this long stops polling until the next one.
const DORMANT_AFTER: Duration = Duration::from_millis(500);

struct QueuedCommand {
    id: u64,
    command: Command,
    reply: oneshot::Sender<Reply>,
}

struct QueuedTmf {
    function: TmfFunction,
    lun: u64,
    /// ID of the command to abort, for ABORT TASK.
    command_id: Option<u64>,
    done: oneshot::Sender<bool>,
}

/// Builds the InitiatorAlias of a peer session: `SESSION`, or `SESSION,TAG,EPOCH` for a host at a floating portal. Daemons
/// that know only the first form cannot run while a floating portal exists. For an NVMe queue, `;CONTROLLER,HOST_ID` follows.
/// For EXTENDED COPY I/O the form is `SESSION,[TAG],[EPOCH],ISID,PORT`. Daemons before 0.6 ignore the last two fields.
fn encode_alias(&PeerLogin { session, floating, controller, copies_for, .. }: &PeerLogin) -> String {
    let alias = floating.map_or(session.to_string(), |port| format!("{session},{},{}", port.tag, port.epoch));
    if let Some(CopyRequester { isid, target_port }) = copies_for {
        let isid = isid.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        return format!("{alias}{},{isid:x},{target_port}", if floating.is_some() { "" } else { ",," });
    }
    match controller {
        Some(key) => format!("{alias};{},{}", key.instance, Uuid::from_bytes(key.host_id)),
        None => alias,
    }
}

/// Returns the NVMe controller that the result of [`encode_alias`] names.
pub(crate) fn decode_controller(alias: &str) -> Option<ControllerKey> {
    let (instance, host_id) = alias.split_once(';')?.1.split_once(',')?;
    Some(ControllerKey {
        instance: instance.parse().ok()?,
        host_id: host_id.parse::<Uuid>().ok()?.into_bytes(),
    })
}

/// Returns the sender of EXTENDED COPY commands that the result of [`encode_alias`] names.
pub(crate) fn decode_copy_requester(alias: &str) -> Option<CopyRequester> {
    let mut fields = alias.split(';').next()?.split(',').skip(3);
    let [0, 0, isid @ ..] = u64::from_str_radix(fields.next()?, 16).ok()?.to_be_bytes() else { return None };
    Some(CopyRequester { isid, target_port: fields.next()?.parse().ok()? })
}

/// Parses the result of [`encode_alias`].
pub(crate) fn decode_alias(alias: &str) -> (Option<Uuid>, Option<PortEpoch>) {
    let mut fields = alias.split(';').next().unwrap_or_default().split(',');
    let session = fields.next().and_then(|session| session.parse().ok());
    let port = fields.next().zip(fields.next()).and_then(|(tag, epoch)| {
        Some(PortEpoch { tag: tag.parse().ok()?, epoch: Epoch(epoch.parse().ok()?), is_floating: true })
    });
    (session, port)
}

/// Opens an iSCSI session with the daemon `to`, for forwarded commands.
pub fn open_peer_session(
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    is_needed: IsNeeded,
) -> Rc<dyn PeerSession> {
    let (connector, peer) = (router.clone(), to.clone());
    let stream = Box::pin(async move { Stream::from_peer(connector.connect(&peer).await?) });
    open_peer_session_on(stream, router, to, login, is_needed)
}

/// Resolves to a stream that is connected to a peer daemon.
type PeerStream = PeerFuture<'static, io::Result<Stream>>;

/// Like [`open_peer_session`], on a stream that the caller connects.
pub fn open_peer_session_on(
    stream: PeerStream,
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    is_needed: IsNeeded,
) -> Rc<dyn PeerSession> {
    let ask = InitiatorConfig {
        alias: encode_alias(&login),
        initiator: login.initiator,
        isid: Isid(login.isid),
        target: login.target,
        max_recv_data_segment_length: RECV_BYTES,
        digests: true,
        protocol_level: if login.task_management == TaskManagementFunctions::RFC_7143 { 1 } else { 2 },
    };
    IscsiPeerSession::start(stream, router, to, ask, is_needed)
}

/// The queues between the code that forwards a host's commands and the task that drives the iSCSI session with the
/// other daemon.
struct IscsiPeerSession {
    commands: RefCell<VecDeque<QueuedCommand>>,
    functions: RefCell<VecDeque<QueuedTmf>>,
    next_id: Cell<u64>,
    /// Set when this peer session should log out, because the host's own session has ended or no longer needs the peer.
    closing: Cell<bool>,
    /// Set when the peer has requested a logout and accepts no new commands.
    peer_leaving: Cell<bool>,
    closed: Cell<bool>,
    wake: Notify,
}

impl IscsiPeerSession {
    /// Starts a session with the peer `to`. The session runs until it is closed, fails or is no longer needed.
    fn start(
        stream: PeerStream,
        router: SharedRouter,
        to: InstanceKey,
        ask: InitiatorConfig,
        is_needed: IsNeeded,
    ) -> Rc<Self> {
        let handle = Rc::new(Self {
            commands: RefCell::default(),
            functions: RefCell::default(),
            next_id: Cell::new(0),
            closing: Cell::new(false),
            peer_leaving: Cell::new(false),
            closed: Cell::new(false),
            wake: Notify::new(),
        });
        let held = handle.clone();
        tokio::task::spawn_local(async move {
            let mut session = Driver::new(ask);
            match session.run(stream, &held, &router, &to, &is_needed).await {
                Ok(()) => debug!(%to, "forwarding session closed"),
                // The search for an owner tries again many times a second. No command has been sent.
                Err(error) if !session.logged_in => debug!(%to, %error, "cannot open a forwarding session"),
                Err(error) => {
                    info!(%to, %error, "forwarding session lost");
                    session.wait_for_peer_release(&router, &to, &error).await;
                }
            }
            held.closed.set(true);
            for order in held.commands.take() {
                // The submitter may have dropped its receiver.
                let _ = order.reply.send(Reply::Unsent);
            }
            held.functions.take();
        });
        handle
    }

    /// Returns true if a command, a task management function or the logout is queued.
    fn has_work(&self) -> bool {
        !self.commands.borrow().is_empty() || !self.functions.borrow().is_empty() || self.closing.get()
    }

    /// Sends a task management function to the peer. Returns true if it completed, and false if the peer rejected it or
    /// the session ended.
    async fn send_function(&self, function: TmfFunction, lun: u64, command_id: Option<u64>) -> bool {
        if self.closed.get() {
            return false;
        }
        let (done, is_done) = oneshot::channel();
        self.functions.borrow_mut().push_back(QueuedTmf { function, lun, command_id, done });
        self.wake.notify_one();
        // A receive error means that the session has ended.
        is_done.await.unwrap_or(false)
    }
}

impl PeerSession for IscsiPeerSession {
    fn is_closed(&self) -> bool {
        self.closed.get() || self.closing.get() || self.peer_leaving.get()
    }

    fn submit(&self, command: Command) -> (u64, oneshot::Receiver<Reply>) {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let (reply, replied) = oneshot::channel();
        if self.is_closed() {
            let _ = reply.send(Reply::Unsent);
        } else {
            let mut commands = self.commands.borrow_mut();
            if commands.len() >= QUEUE_PRUNE_LEN {
                commands.retain(|queued| !queued.reply.is_closed());
            }
            commands.push_back(QueuedCommand { id, command, reply });
            self.wake.notify_one();
        }
        (id, replied)
    }

    fn abort(&self, id: u64, lun: u64) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            // A command that is still queued locally can simply be dropped.
            let waiting = self.commands.borrow().len();
            self.commands.borrow_mut().retain(|order| order.id != id);
            if self.commands.borrow().len() < waiting {
                return;
            }
            self.send_function(TmfFunction::AbortTask, lun, Some(id)).await;
        })
    }

    fn send_tmf(&self, function: TmfFunction, lun: u64) -> PeerFuture<'_, bool> {
        Box::pin(self.send_function(function, lun, None))
    }

    fn close(&self) {
        self.closing.set(true);
        self.wake.notify_one();
    }
}

/// State of the task that drives a peer session.
struct Driver {
    initiator: Initiator,
    /// Outstanding commands by task tag, each with its command ID and reply channel.
    commands: BTreeMap<u32, (u64, oneshot::Sender<Reply>)>,
    /// Outstanding task management functions by task tag. Each value holds the tag of the command to abort, if any, and
    /// the reply channel.
    functions: BTreeMap<u32, (Option<u32>, oneshot::Sender<bool>)>,
    logged_in: bool,
    logout_requested: bool,
    logout_sent: bool,
    /// Time of the last data received from the peer.
    last_heard: Instant,
}

impl Driver {
    fn new(ask: InitiatorConfig) -> Self {
        Self {
            initiator: Initiator::new(ask, STAGING_BYTES),
            commands: BTreeMap::new(),
            functions: BTreeMap::new(),
            logged_in: false,
            logout_requested: false,
            logout_sent: false,
            last_heard: Instant::now(),
        }
    }

    async fn run(
        &mut self,
        stream: PeerStream,
        handle: &IscsiPeerSession,
        router: &SharedRouter,
        to: &InstanceKey,
        is_needed: &IsNeeded,
    ) -> io::Result<()> {
        let stream = tokio::time::timeout(PEER_RELEASE_TIMEOUT / 4, stream).await??;
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut busy, mut is_dormant) = (Instant::now(), false);
        loop {
            if is_dormant && handle.has_work() {
                if !router.is_up(to) {
                    return Err(io::Error::other(NOT_UP));
                }
                is_dormant = false;
                tick.reset();
            }
            self.submit_queued(handle);
            self.write(&stream)?;
            if self.read(&stream)? {
                return Ok(());
            }
            // The peer pings once a second, so a long silence means that it is unreachable. Without this timeout, a
            // network partition would block forwarded commands and their aborts forever.
            if self.last_heard.elapsed() > PEER_RELEASE_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            // The input may have completed the login or opened the command window.
            self.submit_queued(handle);
            self.write(&stream)?;
            if !self.commands.is_empty() || !self.functions.is_empty() {
                busy = Instant::now();
            }
            let has_output = self.initiator.output_len() > 0;
            tokio::select! {
                biased;
                () = handle.wake.notified() => {}
                ready = stream.readable() => ready?,
                ready = stream.writable(), if has_output => ready?,
                _ = tick.tick() => {
                    if !router.is_up(to) {
                        return Err(io::Error::other(NOT_UP));
                    }
                    if busy.elapsed() > IDLE_TIMEOUT && !is_needed() {
                        handle.closing.set(true);
                    }
                    is_dormant = busy.elapsed() > DORMANT_AFTER
                        && self.commands.is_empty()
                        && self.functions.is_empty()
                        && !handle.has_work();
                    if is_dormant {
                        tick.reset_at(self.last_heard + PEER_RELEASE_TIMEOUT + Duration::from_millis(1));
                    }
                }
            }
        }
    }

    /// Submits queued commands as far as the command window allows, then queued task management functions and any
    /// logout.
    fn submit_queued(&mut self, handle: &IscsiPeerSession) {
        if !self.logged_in {
            return;
        }
        while self.initiator.window_available() > 0 {
            let Some(QueuedCommand { id, command, reply }) = handle.commands.borrow_mut().pop_front() else {
                break;
            };
            // Skip commands whose submitter no longer waits.
            if !reply.is_closed() {
                self.commands.insert(self.initiator.submit(command), (id, reply));
            }
        }
        while self.functions.len() < FUNCTIONS_MAX {
            let Some(QueuedTmf { function, lun, command_id, done }) =
                handle.functions.borrow_mut().pop_front()
            else {
                break;
            };
            let named = command_id.map(|id| self.commands.iter().find(|(_, (held, _))| *held == id));
            match named {
                // The command to abort has already completed, or was never sent.
                Some(None) => drop(done.send(true)),
                _ => {
                    let task = named.flatten().map(|(tag, _)| *tag);
                    self.functions.insert(self.initiator.submit_tmf(function, lun, task), (task, done));
                }
            }
        }
        if self.logout_requested {
            handle.peer_leaving.set(true);
            for command_id in handle.commands.take() {
                let _ = command_id.reply.send(Reply::Unsent);
            }
        }
        let is_done = self.logout_requested && self.commands.is_empty() && self.functions.is_empty();
        if (handle.closing.get() || is_done) && !std::mem::replace(&mut self.logout_sent, true) {
            self.initiator.log_out();
        }
    }

    fn write(&mut self, stream: &Stream) -> io::Result<()> {
        while self.initiator.output_len() > 0 {
            let mut slices = [IoSlice::new(&[]); IO_SLICES];
            let n = self.initiator.fill_io_slices(&mut slices);
            match stream.try_write_vectored(&slices[..n]) {
                Ok(n) => self.initiator.sent(n),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads and processes all available input. Returns true once the session has logged out.
    fn read(&mut self, stream: &Stream) -> io::Result<bool> {
        loop {
            while let Some(event) = self.initiator.poll().map_err(io::Error::other)? {
                if self.handle_event(event) {
                    return Ok(true);
                }
            }
            let target = self.initiator.read_target();
            match stream.try_read_buf(&mut (&mut *target.buf).limit(target.limit)) {
                Ok(0) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(n) => {
                    self.initiator.received(n);
                    self.last_heard = Instant::now();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Handles one event from the initiator state machine. Returns true once the session has logged out.
    fn handle_event(&mut self, event: InitiatorEvent) -> bool {
        match event {
            InitiatorEvent::LoggedIn => self.logged_in = true,
            InitiatorEvent::Completed(tag, answer) => {
                if let Some((_, reply)) = self.commands.remove(&tag) {
                    let _ = reply.send(Reply::Response(answer));
                }
            }
            InitiatorEvent::TmfCompleted(tag, response) => {
                if let Some((task, done)) = self.functions.remove(&tag) {
                    if let Some(task) = task {
                        self.initiator.forget(task);
                        self.commands.remove(&task);
                    }
                    let _ = done.send(response == TmfResponse::FunctionComplete);
                }
            }
            // Ignore asynchronous SCSI events: the host gets the same information from unit attentions.
            InitiatorEvent::Scsi(..) => {}
            // The peer is shutting down, but still responds to outstanding commands.
            InitiatorEvent::Closing => self.logout_requested = true,
            InitiatorEvent::LoggedOut => return true,
        }
        false
    }

    /// After a connection failure, waits until the peer can no longer start the commands forwarded to it, so that the
    /// commands can safely be reported as lost. The wait ends once the peer has closed the connection, has been
    /// declared dead, or has been unreachable for `PEER_RELEASE_TIMEOUT`.
    async fn wait_for_peer_release(&mut self, router: &SharedRouter, to: &InstanceKey, error: &io::Error) {
        let is_closed = matches!(
            error.kind(),
            io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused | io::ErrorKind::BrokenPipe
        );
        if is_closed || self.commands.is_empty() && self.functions.is_empty() {
            return;
        }
        while router.is_up(to) && self.last_heard.elapsed() < PEER_RELEASE_TIMEOUT {
            tokio::time::sleep(TICK).await;
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        for (_, (_, reply)) in std::mem::take(&mut self.commands) {
            let _ = reply.send(Reply::Lost);
        }
    }
}

const NOT_UP: &str = "the daemon is no longer up in the map";
