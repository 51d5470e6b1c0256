//! Models a command's path through a daemon: a session on a shard receives the command, which enters the LU's gate,
//! accesses the image and leaves the gate. Each read or write covers one block. Only the order of events is modelled.
//!
//! This model has no rule against stale writes. It asks the oracle whether the host has abandoned a write, and so
//! assumes the property that [`crate::iscsi`] checks. A write that has passed the gate, or that a portal's move has left
//! behind, is for the control plane to stop.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use lusd_block::gate::{Disposition, EnterError, LuEpoch, Permit};
use lusd_block::lu::Unit;
use lusd_block::service::Connections;
use lusd_block::shard::Pinger;
use lusd_ceph::Errno;
use lusd_control::links::PeerLinks;
use lusd_scsi::{AccessState, NexusLu, ReservationRule, ReserveRequest};
use lusd_tasks::forward::ForwardHeader;
use lusd_tasks::registry::{ConnectionHandle, PortEpoch, Stop};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::daemon::Daemon;
use crate::image::Image;
use crate::process::Process;
use crate::reservations::{NexusId, Out, PrState};
use crate::rules::Rule;
use crate::sim::{Case, lock};
use crate::world::lu_index;

/// The retry interval of a command that waits at the LU's gate.
const PARKED_POLL: Duration = Duration::from_millis(20);
/// How often a closing session checks whether its forwarded commands have ended and its shard has submitted all
/// commands that passed the gate.
const CLOSE_POLL: Duration = Duration::from_millis(5);
/// The capacity of a connection's queue in each direction.
const INBOX: usize = 64;

/// The image through which a daemon serves an LU.
#[derive(Default)]
pub(crate) struct ServedImage {
    image: Mutex<Option<Arc<Image>>>,
}

impl ServedImage {
    /// Sets the image that receives the LU's I/O.
    pub(crate) fn put(&self, image: Arc<Image>) {
        *lock(&self.image) = Some(image);
    }
}

/// A thread that serves connections.
pub(crate) struct Shard {
    pub(crate) index: usize,
    pub(crate) thread: Arc<Process>,
    /// The number of this shard's commands that have passed the gate but are not yet submitted to the image.
    pub(crate) unsubmitted: AtomicU64,
}

impl Shard {
    pub(crate) fn new(index: usize, process: &Process) -> Arc<Self> {
        let thread = Process::new(format!("{} shard {index}", process.name), process.machine.clone());
        Arc::new(Self { index, thread, unsubmitted: AtomicU64::new(0) })
    }

    /// Starts the shard's responses to the watchdog.
    pub(crate) fn start(self: &Arc<Self>, daemon: &Daemon) -> Pinger {
        let (pings, mut pinged) = mpsc::channel::<oneshot::Sender<()>>(1);
        daemon.process.spawn(self.thread.gate(async move {
            while let Some(response) = pinged.recv().await {
                let _ = response.send(());
            }
        }));
        Pinger::new(pings)
    }
}

/// A host's SCSI command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    /// REPORT TARGET PORT GROUPS.
    Access,
    Write {
        block: usize,
        number: u64,
        /// Tells the repetitions of a write apart.
        attempt: u64,
    },
    Read {
        block: usize,
    },
    /// PERSISTENT RESERVE IN.
    In,
    Out(Out),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Answer {
    Access(AccessState),
    Good,
    Data(u64),
    PrState(PrState),
    /// RESERVATION CONFLICT.
    Conflict,
    /// NOT READY or BUSY. The command was not executed.
    NotReady,
    /// Response to a forwarder: the command was not executed, because this daemon does not own the LU.
    NotHere,
    /// The connection was reset.
    Reset,
}

pub(crate) enum Message {
    Command {
        tag: u64,
        lu: usize,
        op: Op,
    },
    /// A command that another daemon forwards for its host.
    Forwarded {
        tag: u64,
        header: ForwardHeader,
        op: Op,
    },
    Close,
}

/// The host's end of a connection.
pub(crate) struct Connection {
    pub(crate) session: Arc<Session>,
    pub(crate) commands: mpsc::Sender<Message>,
    pub(crate) answers: mpsc::Receiver<(u64, Answer)>,
}

pub(crate) struct Session {
    id: u64,
    pub(crate) nexus_id: NexusId,
    /// The floating portal that the host has connected to, if any. Also set for a forwarded session.
    pub(crate) floating: Option<PortEpoch>,
    /// The session's entry in the production registry. Only sessions of floating portals have one.
    handle: OnceLock<Arc<ConnectionHandle>>,
    /// The number of commands that are in the forwarder.
    pub(crate) forwarding: AtomicU64,
    pub(crate) slot: Mutex<Option<(Arc<Unit>, Arc<NexusLu>)>>,
    pub(crate) shard: Arc<Shard>,
    has_ended: AtomicBool,
    on_end: Notify,
    answers: mpsc::Sender<(u64, Answer)>,
}

impl Session {
    /// Ends the session. No more of its commands are submitted or answered.
    pub(crate) fn end(&self) {
        lock(&self.slot).take();
        if !self.has_ended.swap(true, SeqCst) {
            let _ = self.answers.try_send((0, Answer::Reset));
            self.on_end.notify_waiters();
        }
    }

    /// Waits until the session has ended.
    pub(crate) async fn ended(&self) {
        if !self.has_ended.load(SeqCst) {
            self.on_end.notified().await;
        }
    }

    /// Returns true once the session of a floating portal can no longer start a command, here or at another daemon.
    pub(crate) fn is_closed(&self) -> bool {
        self.handle.get().is_some_and(|handle| handle.is_gone())
    }

    /// Ends the session if it was reset. Returns true if it is still alive.
    pub(crate) fn check_alive(&self) -> bool {
        let is_reset = self.handle.get().is_some_and(|handle| handle.stop() == Stop::Reset);
        if is_reset {
            self.end();
        }
        !self.has_ended.load(SeqCst)
    }

    pub(crate) fn answer(&self, tag: u64, answer: Answer) {
        let _ = self.answers.try_send((tag, answer));
    }
}

/// A command that has entered the LU's gate. Dropping the command, as when its process is killed, leaves the gate.
struct InFlight {
    unit: Arc<Unit>,
    image: Arc<Image>,
    epoch: LuEpoch,
    permit: Option<Permit>,
}

impl InFlight {
    fn new(unit: Arc<Unit>, image: Arc<Image>, permit: Permit) -> Self {
        image.admitted.fetch_add(1, SeqCst);
        Self { unit, image, epoch: permit.epoch(), permit: Some(permit) }
    }

    fn leave_gate(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.unit.gate.leave(permit);
        }
    }

    /// Leaves the gate. The disposition says whether the command may be answered.
    fn leave(mut self) -> Disposition {
        match self.permit.take() {
            Some(permit) => self.unit.gate.leave(permit),
            None if self.unit.gate.is_revoked(self.epoch) => Disposition::Revoked,
            None => Disposition::Answer,
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.leave_gate();
        self.image.admitted.fetch_sub(1, SeqCst);
    }
}

/// All sessions of a daemon.
#[derive(Default)]
pub(crate) struct Sessions {
    next: AtomicU64,
    all: Mutex<BTreeMap<u64, Arc<Session>>>,
}

impl Connections for Sessions {
    /// Does nothing: a simulated command that waits at the gate polls it.
    fn wake_all(&self) {}

    fn reset_all(&self) {
        let all = std::mem::take(&mut *lock(&self.all));
        all.values().for_each(|session| session.end());
    }

    fn count(&self) -> usize {
        lock(&self.all).len()
    }
}

impl Daemon {
    /// Handles a login. Returns `None` if it is refused.
    pub(crate) async fn login(
        self: &Arc<Self>,
        nexus_id: NexusId,
        floating: Option<PortEpoch>,
    ) -> Option<Connection> {
        if self.process.is_dead() || self.service.block.is_isolated() || !self.listening.load(SeqCst) {
            return None;
        }
        let (commands, inbox) = mpsc::channel(INBOX);
        let (answers, received) = mpsc::channel(INBOX);
        let id = self.sessions.next.fetch_add(1, SeqCst);
        let shard = self.shards[self.sim.index(self.shards.len())].clone();
        let (slot, has_ended) = (Mutex::default(), AtomicBool::new(false));
        let session = Arc::new(Session {
            id,
            nexus_id,
            floating,
            handle: OnceLock::new(),
            forwarding: AtomicU64::new(0),
            slot,
            shard,
            has_ended,
            on_end: Notify::new(),
            answers,
        });
        lock(&self.sessions.all).insert(id, session.clone());
        let (thread, (granted, grant)) = (session.shard.thread.clone(), oneshot::channel());
        self.process.spawn(thread.gate(self.clone().serve_session(session.clone(), inbox, granted)));
        grant.await.ok()?;
        Some(Connection { session, commands, answers: received })
    }

    /// Resets every session.
    pub(crate) fn reset_sessions(&self) {
        self.sessions.reset_all();
    }

    async fn serve_session(
        self: Arc<Self>,
        session: Arc<Session>,
        mut inbox: mpsc::Receiver<Message>,
        granted: oneshot::Sender<()>,
    ) {
        if !self.admit(&session).await {
            session.end();
            lock(&self.sessions.all).remove(&session.id);
            return;
        }
        let _ = granted.send(());
        let mut forwarder = None;
        let mut start = |command: (u64, usize, Op), sent: Instant| {
            if self.serves(command.1) {
                return self.execute(&session, command, sent, Answer::NotReady);
            }
            forwarder = forwarder.take().or_else(|| self.forwarder(&session));
            let forward = self.clone().forward(forwarder.clone(), session.clone(), command, sent);
            self.process.spawn(session.shard.thread.gate(forward));
        };
        while let Some(message) = inbox.recv().await {
            if !session.check_alive() {
                break;
            }
            match message {
                Message::Close => break,
                Message::Command { tag, lu, op: Op::Access } => {
                    let unit = self.unit(lu);
                    let access = unit.map_or(AccessState::Standby, |unit| unit.scsi.access());
                    session.answer(tag, Answer::Access(access));
                }
                Message::Command { tag, lu, op } => start((tag, lu, op), Instant::now()),
                Message::Forwarded { tag, header, op } => self.execute_forwarded(&session, tag, header, op),
            }
        }
        session.end();
        lock(&self.sessions.all).remove(&session.id);
    }

    /// Returns false for a login through a floating portal that has since moved. Otherwise waits until the sessions
    /// from before the portal's last move have closed. Models `enter_session` in `lusd_iscsi_tcp`.
    async fn admit(self: &Arc<Self>, session: &Arc<Session>) -> bool {
        let Some(port) = session.floating else { return true };
        let registry = &self.service.sessions;
        let handle =
            session.handle.get_or_init(|| registry.register(Arc::default(), Ipv4Addr::LOCALHOST.into()));
        let close = self.clone().close_when_ended(session.clone(), handle.clone());
        self.process.spawn(session.shard.thread.gate(close));
        if self.sim.is_disabled(Rule::PortalEpoch) {
            return true;
        }
        let Ok(closing) = registry.ports.admit(port, handle) else {
            self.sim.count(Case::SessionSuperseded);
            return false;
        };
        closing.wait().await;
        true
    }

    /// Ends `session` if the daemon's session registry asks for a reset. Removes the session from that registry once it
    /// has ended for any reason and can start no more commands.
    async fn close_when_ended(self: Arc<Self>, session: Arc<Session>, handle: Arc<ConnectionHandle>) {
        while session.check_alive() {
            tokio::select! {
                biased;
                () = session.ended() => {}
                () = handle.notify.notified() => {}
            }
        }
        if handle.stop() == Stop::Reset {
            self.sim.note(|| format!("{} resets a session of {:?}", self.me, session.floating));
            self.sim.count(Case::SessionSuperseded);
        }
        // Wait for unsubmitted and forwarded commands, because a real connection has none left when it closes.
        // Production also locks the blocks of orphaned writes. That is not modelled, because the simulated RADOS keeps
        // write order.
        while session.shard.unsubmitted.load(SeqCst) > 0 || session.forwarding.load(SeqCst) > 0 {
            sleep(CLOSE_POLL).await;
        }
        self.service.sessions.socket_closed();
        self.service.sessions.unregister(&handle, None);
    }

    fn execute_forwarded(self: &Arc<Self>, session: &Arc<Session>, tag: u64, header: ForwardHeader, op: Op) {
        let lu = lu_index(&header.unit);
        let sent_at = Instant::from_std(ForwardHeader::local_time(
            header.clock,
            self.links.now(),
            Instant::now().into_std(),
        ));
        match op {
            _ if !self.serves(lu) => session.answer(tag, Answer::NotHere),
            Op::Access => session.answer(tag, Answer::Good),
            _ => self.execute(session, (tag, lu, op), sent_at, Answer::NotHere),
        }
    }

    /// Starts a command that its host sent at `sent_at`, for an LU that this daemon serves. A read or write gets the
    /// answer `if_shut` if the LU's gate shuts before the command can enter it.
    pub(crate) fn execute(
        self: &Arc<Self>,
        session: &Arc<Session>,
        (tag, lu, op): (u64, usize, Op),
        sent_at: Instant,
        if_shut: Answer,
    ) {
        if let Op::In | Op::Out(_) = op {
            return self.reserve(session, tag, lu, op, sent_at);
        }
        // Enter the gate before the session reads its next command.
        let begun = self.begin(lu, session);
        let command = self.clone().command(session.clone(), begun, (tag, lu, op), sent_at, if_shut);
        self.process.spawn(session.shard.thread.gate(command));
    }

    /// Enters the LU's gate.
    fn begin(&self, lu: usize, session: &Session) -> Result<InFlight, EnterError> {
        if self.service.block.is_isolated() {
            return Err(EnterError::Held);
        }
        let unit = self.unit(lu).ok_or(EnterError::Shut)?;
        let permit = unit.gate.enter(session.shard.index)?;
        let image = lock(&self.served_images[lu].image).clone().expect("an open gate has an image behind it");
        let mut admitted = InFlight::new(unit, image, permit);
        if self.sim.is_disabled(Rule::Drained) {
            // Break the rule on purpose: leave the gate before the I/O, so that a handover does not wait for it.
            admitted.leave_gate();
        }
        session.shard.unsubmitted.fetch_add(1, SeqCst);
        Ok(admitted)
    }

    async fn command(
        self: Arc<Self>,
        session: Arc<Session>,
        mut begun: Result<InFlight, EnterError>,
        (tag, lu, op): (u64, usize, Op),
        sent_at: Instant,
        if_shut: Answer,
    ) {
        let admitted = loop {
            match begun {
                Ok(admitted) => break admitted,
                Err(EnterError::Held) => {}
                Err(EnterError::Shut) => return session.answer(tag, if_shut),
            }
            sleep(PARKED_POLL).await;
            if !session.check_alive() {
                return;
            }
            begun = self.begin(lu, &session);
        };
        let (unit, image, epoch) = (admitted.unit.clone(), admitted.image.clone(), admitted.epoch);
        let is_refused = matches!(op, Op::Write { .. })
            && !session.nexus(&unit).handle().is_allowed(ReservationRule::Conflict);
        if is_refused && !self.sim.is_disabled(Rule::ReservationsChecked) {
            session.shard.unsubmitted.fetch_sub(1, SeqCst);
            return self.queue_pr_request(&session, tag, &unit, ReserveRequest::Refused, sent_at);
        }
        if let Op::Write { block, attempt, .. } = op
            && self.oracle.is_abandoned(lu, block, attempt)
        {
            session.shard.unsubmitted.fetch_sub(1, SeqCst);
            return session.answer(tag, Answer::NotReady);
        }
        // Let an injected fault pause or crash the process between the command's gate entry and its submission.
        sleep(self.sim.ms(0..=1)).await;
        if self.node.reached("submit") {
            tokio::task::yield_now().await;
        }
        session.shard.unsubmitted.fetch_sub(1, SeqCst);
        crate::crashes::reach(&self, &image.client, crate::crashes::Call::Io, lu).await;
        let outcome = match op {
            _ if unit.backend().is_none() => Err(Errno::EROFS),
            Op::Write { block, number, .. } => {
                image.write(block, number, epoch.0).await.map(|()| Answer::Good)
            }
            Op::Read { block } => image.read(block).await.map(Answer::Data),
            Op::Access | Op::In | Op::Out(_) => Err(Errno::EINVAL),
        };
        if if_shut == Answer::NotHere && self.node.reached("forwarded") {
            tokio::task::yield_now().await;
        }
        if outcome.is_ok() {
            self.service.block.note_completions(session.shard.index);
        } else {
            unit.lost(epoch, false);
        }
        let (Ok(answer), Disposition::Answer) = (outcome, admitted.leave()) else { return session.end() };
        if session.check_alive() && !self.service.block.is_isolated() {
            let start = self.me.to_string();
            self.oracle.check_ownership(&self.rados.state(), lu, epoch.0, &start, &image.client.addr);
            session.answer(tag, answer);
        }
    }
}
