//! Forwards commands to the daemon that serves their LU.

mod lookup;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lus_map::{InstanceKey, LuId};
use lusd_block::barrier::{Arrival, BarrierReport};
use lusd_block::cancel::{CancelToken, FinishGuard};
use lusd_block::lu::Unit;
use lusd_block::shard::inbox::ForwardOutcome;
use lusd_block::stale::limits::{
    LEASE_RENEWAL_INTERVAL, PEER_RELEASE_TIMEOUT, STALL_BOUND, usable_age, wait_max,
};
use lusd_block::stale::{Proof, is_older};
use lusd_block::waiters::Urgency;
use lusd_common::clock;
use lusd_sam::{Cdb, Command, CommandResult, TaskAttribute, TmfFunction};
use lusd_scsi::{AccessState, Range, SenseData, SenseKey, Status, opcode};
use tokio::sync::oneshot;

use self::lookup::OwnerCache;
use super::lease::Lease;
use super::peer_session::{OpenPeerSession, PeerLogin, PeerSession, Reply};
use super::router::SharedRouter;
use super::wire::{
    ForwardHeader, NOT_HERE, NOT_WRITER, UNCONFIRMED, is_attention, is_copy_isid, is_returned, take_report,
    watch_cdb,
};
use crate::controller::Controller;
use crate::registry::PortEpoch;

/// Minimum delay before probing a daemon again after it answered that it does not serve the LU.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout for the INQUIRY that probes whether a peer serves an LU.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// If no owner is found within this time, path checks report that the LU is in transition. Other commands go on waiting.
/// A host that fails a path check stops using the path, and for longer than a failover takes.
pub const OWNER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long commands wait for an owner that is alive but partitioned from this daemon, or that cannot serve the LU without
/// an administrator. The start of a failover looks like a partition.
pub const PARTITION_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for a partition from the owner.
const PARTITION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// INQUIRY CDB for the 36 bytes of standard data that every LU returns.
const INQUIRY: [u8; 6] = [0x12, 0, 0, 0, INQUIRY_BYTES, 0];
const INQUIRY_BYTES: u8 = 36;

/// A command to forward to the daemon that serves its LU.
pub struct ForwardedCommand {
    /// The LU that the command addresses.
    pub unit: Arc<Unit>,
    /// The host's command, including all of its Data-Out.
    pub command: Command,
    /// True if the command can safely be executed twice.
    pub is_repeatable: bool,
    /// True for a read or write of an EXTENDED COPY or an NVMe Copy.
    pub is_copy_step: bool,
    /// See [`ForwardHeader::is_write_protected`].
    pub is_write_protected: bool,
    /// The lease of a copy's write to another LU than the one that the copy was sent to.
    pub lease: Option<Lease>,
    /// The evidence that the host had not given the command up. An NVMe controller's newest proof replaces it.
    pub proof: Proof,
    /// The state of the LU's barriers when the command arrived.
    pub arrival: Arrival,
    /// When to stop waiting for an owner.
    pub deadline: Option<Instant>,
    /// For an iSCSI change, the time from which later commands on its blocks no longer wait for it. It is not sent after that.
    pub ordered_until: Option<Instant>,
    /// Token that cancels the command.
    pub cancel: Rc<CancelToken>,
}

/// Forwards the commands of one host session, using one peer session per daemon.
pub struct Forwarder {
    router: SharedRouter,
    open_session: OpenPeerSession,
    login: PeerLogin,
    /// The controller, if the host's session is an NVMe queue.
    controller: Option<Arc<Controller>>,
    sessions: RefCell<BTreeMap<InstanceKey, Rc<dyn PeerSession>>>,
    owners: RefCell<HashMap<LuId, Rc<OwnerCache>>>,
    /// Every running EXTENDED COPY holds a clone of this `Rc`, so the reference count shows whether any copy is
    /// running.
    copies: Rc<()>,
}

impl Forwarder {
    /// Creates a forwarder for the session between `initiator` and `target`. `floating` is the floating portal that
    /// the host has connected to, if any.
    pub fn new(
        router: SharedRouter,
        open_session: OpenPeerSession,
        initiator: String,
        isid: [u8; 6],
        target: String,
        floating: Option<PortEpoch>,
    ) -> Rc<Self> {
        Self::with_login(router, open_session, PeerLogin::new(initiator, isid, target, floating), None)
    }

    /// Creates a forwarder that logs in as `login`, for a queue of `controller` if there is one.
    pub(crate) fn with_login(
        router: SharedRouter,
        open_session: OpenPeerSession,
        mut login: PeerLogin,
        controller: Option<&Arc<Controller>>,
    ) -> Rc<Self> {
        login.controller = controller.map(|controller| controller.key());
        let (sessions, owners, copies) = Default::default();
        Rc::new(Self {
            router,
            open_session,
            login,
            controller: controller.cloned(),
            sessions,
            owners,
            copies,
        })
    }

    /// Returns true if the LU's owner is not known.
    pub fn is_owner_unknown(&self, unit: &LuId) -> bool {
        self.owners.borrow().get(unit).is_none_or(|cache| cache.owner.borrow().is_none())
    }

    /// Returns true if the LU's last known owner may never respond to a command that a reset has aborted.
    pub(super) fn owner_aborts_silently(&self, unit: &LuId) -> bool {
        self.owner_cache(unit)
            .last_found
            .borrow()
            .as_ref()
            .is_some_and(|owner| self.router.aborts_silently(owner))
    }

    /// Returns true once after the LU has got a new owner, whose POWER ON then only means that the nexus is new there.
    pub(crate) fn take_owner_changed(&self, unit: &LuId) -> bool {
        self.owner_cache(unit).owner_changed.take()
    }

    /// Returns a guard that keeps the peer sessions open while an EXTENDED COPY runs.
    pub(super) fn session_guard(&self) -> Rc<()> {
        self.copies.clone()
    }

    /// Returns true if the session with `daemon` is still needed, because `daemon` is the cached owner of some LU.
    /// Sessions for EXTENDED COPY I/O hold no state at the peer, so they are needed only while a copy runs.
    fn needs(&self, daemon: &InstanceKey) -> bool {
        (!is_copy_isid(self.login.isid) || Rc::strong_count(&self.copies) > 1)
            && self.owners.borrow().values().any(|cache| cache.owner.borrow().as_ref() == Some(daemon))
    }

    fn session(self: &Rc<Self>, with: &InstanceKey) -> Rc<dyn PeerSession> {
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(|_, session| !session.is_closed());
        let begin = || {
            let (forwarder, to) = (Rc::downgrade(self), with.clone());
            let is_needed = move || forwarder.upgrade().is_some_and(|forwarder| forwarder.needs(&to));
            (self.open_session)(self.router.clone(), with.clone(), self.login.clone(), Box::new(is_needed))
        };
        sessions.entry(with.clone()).or_insert_with(begin).clone()
    }

    /// Forwards a command to the LU's owner and returns its outcome.
    pub async fn forward(self: Rc<Self>, forwarded: ForwardedCommand) -> ForwardOutcome {
        let ForwardedCommand {
            ref unit, ref command, is_repeatable, proof, ordered_until, ref cancel, ..
        } = forwarded;
        let _finish = FinishGuard(cancel.clone());
        if let Some(controller) = self.controller.as_ref().filter(|_| !is_repeatable) {
            return Box::pin(self.forward_as_writer(controller, &forwarded))
                .await
                .unwrap_or_else(|outcome| outcome);
        }
        loop {
            let found = match self.await_owner(&forwarded).await {
                Ok(found) => found,
                Err(outcome) => return outcome,
            };
            if ordered_until.is_some_and(|until| clock::now() > until) {
                return ForwardOutcome::Overtaken;
            }
            let Some(owner) = found else { return ForwardOutcome::ExecuteLocally };
            let mut leased_from = None;
            if let Some(lease) = &forwarded.lease {
                leased_from = tokio::select! {
                    biased;
                    () = cancel.wait_cancelled() => return ForwardOutcome::Cancelled,
                    from = Box::pin(lease.confirm(self.router.clock(&owner))) => from,
                };
                if leased_from.is_none() {
                    self.forget(unit, &owner);
                    return ForwardOutcome::NoOwner;
                }
            }
            // The owner may have started after the announcement of a reset that its predecessor could not store.
            if !is_repeatable && unit.barriers.has_reset_since(forwarded.arrival) {
                return ForwardOutcome::Cancelled;
            }
            if !is_repeatable && let Some(outcome) = self.hold_late_copy(&owner, &forwarded) {
                return outcome;
            }
            // An owner before 0.6 would not let a read with an old proof wait at its gate.
            let proof = if is_repeatable { Proof::acknowledged(clock::now()) } else { proof };
            if proof.is_confirmation && self.router.ignores_confirmed_flag(&owner) {
                // The owner would execute the write even if its host has written newer data since the R2T.
                return ForwardOutcome::NoOwner;
            }
            let Some(mut header) = self.command_header(&owner, &forwarded, proof) else {
                self.forget(unit, &owner);
                continue;
            };
            if let Some((lease, from)) = forwarded.lease.as_ref().zip(leased_from) {
                (header.lease, header.clock, header.may_start_late) =
                    (Some(lease.number), header.clock.min(from), false);
            }
            let session = self.session(&owner);
            let sent = session.submit(Command { note: Some(note(header)), ..command.clone() });
            let reply = reply_or_abort(&*session, sent, command.lun, cancel);
            let reply = match &forwarded.lease {
                None => reply.await,
                Some(lease) => tokio::select! {
                    biased;
                    reply = reply => reply,
                    never = Box::pin(self.renew(lease, &owner, header, command.lun)) => match never {},
                },
            };
            let Some(reply) = reply else { return ForwardOutcome::Cancelled };
            match reply {
                Reply::Response(answer) if answer.status != NOT_HERE => {
                    return ForwardOutcome::Response(Box::new(answer));
                }
                Reply::Response(_) => {
                    self.owner_cache(&unit.id).last_found.borrow_mut().take_if(|last| *last == owner);
                    self.forget(unit, &owner);
                }
                Reply::Unsent => self.forget(unit, &owner),
                Reply::Lost if is_repeatable => self.forget(unit, &owner),
                Reply::Lost => return ForwardOutcome::Lost,
            }
        }
    }

    /// Keeps renewing the lease of the write that was sent with the header `write`.
    async fn renew(
        self: &Rc<Self>,
        lease: &Lease,
        owner: &InstanceKey,
        write: ForwardHeader,
        lun: u64,
    ) -> Infallible {
        loop {
            tokio::time::sleep(LEASE_RENEWAL_INTERVAL).await;
            if let Some(clock) = lease.confirm(self.router.clock(owner)).await {
                let header =
                    ForwardHeader { clock, may_start_late: true, arrival: None, renews_lease: true, ..write };
                self.inquire(owner, header, lun, TaskAttribute::Simple).await;
            }
        }
    }

    /// Returns the outcome of a late copy's write, unless `owner` is known to check it against newer writes.
    fn hold_late_copy(
        self: &Rc<Self>,
        owner: &InstanceKey,
        write: &ForwardedCommand,
    ) -> Option<ForwardOutcome> {
        let ForwardedCommand { unit, command, arrival, .. } = write;
        if !write.is_copy_step || !is_older(arrival.time, STALL_BOUND, clock::now()) {
            return None;
        }
        let failure = ForwardOutcome::NotReady(AccessState::Unavailable);
        // The owner's clock cannot express an arrival before its start.
        if self.router.aborts_silently(owner) || self.owner_time(owner, arrival.time) == Some(None) {
            return Some(failure);
        }
        if let Some((daemon, checks)) = &*self.owner_cache(&unit.id).checks_copies.borrow()
            && daemon == owner
        {
            return (!checks).then_some(failure);
        }
        // An EXTENDED COPY repeats its write, and then finds the response to this request.
        tokio::task::spawn_local(self.clone().watch_destination(
            unit.clone(),
            command.lun,
            Range { offset: 0, len: 0 },
        ));
        Some(ForwardOutcome::NoOwner)
    }

    /// Makes one attempt to have the LU's owner watch the destination of a copy.
    pub(crate) async fn watch_destination(self: Rc<Self>, unit: Arc<Unit>, lun: u64, blocks: Range) {
        let Ok(Some(owner)) = tokio::time::timeout(PROBE_TIMEOUT, self.owner_of(&unit, lun)).await else {
            return;
        };
        // An owner before 0.7 could respond with the unit attention that must end the copy.
        let header = self.header(&owner, &unit, Proof::acknowledged(clock::now()));
        let Some(header) = header.filter(|_| !self.router.aborts_silently(&owner)) else { return };
        let (_, replied) = self.session(&owner).submit(Command {
            lun,
            cdb: Cdb::new(&watch_cdb(blocks)).expect("a short CDB"),
            attribute: TaskAttribute::Simple,
            reads: 0,
            write_data: Bytes::new(),
            note: Some(note(header)),
        });
        // The session's command window may be full, and these requests must not pile up.
        let Ok(reply) = tokio::time::timeout(PEER_RELEASE_TIMEOUT, replied).await else { return };
        match reply {
            Ok(Reply::Response(answer)) if answer.status != NOT_HERE => {
                let checks = answer.status == Status::Good as u8;
                if checks
                    || SenseData::new(&answer.sense).is_some_and(|it| it.has_key(SenseKey::IllegalRequest))
                {
                    self.owner_cache(&unit.id).checks_copies.replace(Some((owner, checks)));
                }
            }
            _ => self.forget(&unit, &owner),
        }
    }

    /// Forwards a modifying command of an NVMe controller, and acquires the writer role if the owner asks for that. An
    /// error is the outcome of a command that was cancelled, has no owner, or whose host does not answer.
    async fn forward_as_writer(
        self: &Rc<Self>,
        controller: &Controller,
        forwarded: &ForwardedCommand,
    ) -> Result<ForwardOutcome, ForwardOutcome> {
        let ForwardedCommand { unit, command, cancel, .. } = forwarded;
        let (cache, lun) = (self.owner_cache(&unit.id), command.lun);
        loop {
            let found = self.await_owner(forwarded).await?;
            let Some(owner) = found else { return Ok(ForwardOutcome::ExecuteLocally) };
            if controller.has_ended() || self.hold_late_copy(&owner, forwarded).is_some() {
                return Err(ForwardOutcome::NoOwner);
            }
            let proven = controller.proven(clock::now());
            let Some(note) = self.command_header(&owner, forwarded, Proof::acknowledged(proven)).map(note)
            else {
                self.forget(unit, &owner);
                continue;
            };
            let (session, attempts, role_note) = (self.session(&owner), cache.role.completed(), *note);
            let sent = session.submit(Command { note: Some(note), ..command.clone() });
            let reply = reply_or_abort(&*session, sent, lun, cancel).await;
            if reply.as_ref().map_or_else(|| session.is_closed(), |reply| matches!(reply, Reply::Lost)) {
                // The controller stays the writer, so the role does not stop the lost copy. After the timeout, the owner
                // refuses that copy, or has locked its blocks if it did start.
                self.forget(unit, &owner);
                let _ =
                    tokio::time::timeout(PEER_RELEASE_TIMEOUT, Box::pin(self.reach_owner(unit, lun))).await;
            }
            match reply.ok_or(ForwardOutcome::Cancelled)? {
                Reply::Response(answer) if answer.status == NOT_WRITER => {
                    let acquire = cache.role.acquire(attempts, controller, &*session, lun, role_note);
                    ask_host(cancel, Box::pin(acquire)).await?;
                }
                // An owner before 0.6 gives no reason when it refuses an old proof.
                Reply::Response(answer)
                    if is_returned(&answer, UNCONFIRMED)
                        || answer.status == Status::Busy as u8
                            && is_older(proven, usable_age(STALL_BOUND), clock::now())
                            && answer.sense.is_empty() =>
                {
                    ask_host(cancel, controller.proof_after(proven)).await?;
                }
                Reply::Response(answer) if answer.status != NOT_HERE => {
                    return Ok(ForwardOutcome::Response(Box::new(answer)));
                }
                Reply::Response(_) | Reply::Unsent => self.forget(unit, &owner),
                Reply::Lost if opcode::is_read_or_write(&command.cdb) => {}
                // A second execution may have another result, so the host decides.
                Reply::Lost => return Err(ForwardOutcome::NoOwner),
            }
        }
    }

    /// Waits until this daemon serves the LU, or its owner answers a new probe. The commands of a lost session can then no
    /// longer overtake later ones: either the LU has a new owner, or the probe's login has ended that session.
    async fn reach_owner(self: &Rc<Self>, unit: &Arc<Unit>, lun: u64) {
        while !unit.gate.is_serving() {
            match self.owner_of(unit, lun).await {
                Some(owner) if self.serves(&owner, unit, lun).await => return,
                Some(owner) => self.forget(unit, &owner),
                None => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Like [`Forwarder::owner_of`], for a command. The command waits for as long as an owner may come.
    async fn await_owner(
        self: &Rc<Self>,
        forwarded: &ForwardedCommand,
    ) -> Result<Option<InstanceKey>, ForwardOutcome> {
        let &ForwardedCommand { ref unit, ref command, deadline, ref cancel, .. } = forwarded;
        let is_past_deadline = || deadline.is_some_and(|deadline| clock::now() >= deadline);
        if is_past_deadline() {
            return Err(ForwardOutcome::Expired);
        }
        let give_up = async {
            let (cache, urgency, begun) =
                (self.owner_cache(&unit.id), urgency_of(&command.cdb), clock::now());
            loop {
                unit.waiters.report(urgency);
                let next = clock::now() + PARTITION_POLL_INTERVAL;
                tokio::time::sleep_until(deadline.map_or(next, |deadline| deadline.min(next)).into()).await;
                unit.forward_progress.note_wait(clock::now());
                if is_past_deadline() {
                    return ForwardOutcome::Expired;
                }
                if let Some(state) = self.obstacle(&unit.id, &cache) {
                    return ForwardOutcome::NotReady(state);
                }
                // Each path check waits for one probe, or the owner would never be found.
                if urgency == Urgency::PathCheck
                    && cache.unknown_for().is_some_and(|time| time > OWNER_LOOKUP_TIMEOUT)
                    && clock::since(begun) >= PROBE_TIMEOUT
                {
                    return ForwardOutcome::NotReady(AccessState::Transitioning);
                }
            }
        };
        tokio::select! {
            biased;
            () = cancel.wait_cancelled() => Err(ForwardOutcome::Cancelled),
            found = self.owner_of(unit, command.lun) => Ok(found),
            outcome = give_up => Err(outcome),
        }
    }

    /// Converts a local time to one in the clock of `owner` that is not later. The outer `None` means that the owner has
    /// not reported its clock yet, and the inner one that `time` precedes the owner's start.
    fn owner_time(&self, owner: &InstanceKey, time: Instant) -> Option<Option<Duration>> {
        let (reported, report_age) = (self.router.clock(owner)?, self.router.clock_age(owner));
        Some((reported + report_age).checked_sub(clock::since(time)))
    }

    /// Builds the header for a probe or a report. Returns `None` until the owner has reported its clock.
    fn header(&self, owner: &InstanceKey, unit: &Unit, proof: Proof) -> Option<ForwardHeader> {
        let clock = self.owner_time(owner, proof.time)?;
        Some(ForwardHeader {
            unit: unit.id,
            // The owner's clock may have stopped since its report.
            clock: clock.unwrap_or_default().min(self.router.clock(owner)?),
            // A proof from before the owner's start would look younger than it is.
            is_confirmed: proof.is_confirmation || clock.is_none(),
            may_start_late: true,
            is_answer: false,
            arrival: None,
            announces_reset: false,
            is_copy_step: false,
            is_write_protected: false,
            lease: None,
            renews_lease: false,
        })
    }

    /// Like [`Forwarder::header`], for a host's command.
    fn command_header(
        &self,
        owner: &InstanceKey,
        command: &ForwardedCommand,
        proof: Proof,
    ) -> Option<ForwardHeader> {
        Some(ForwardHeader {
            arrival: Some((
                command.arrival.barriers,
                self.owner_time(owner, command.arrival.time)?.unwrap_or_default(),
            )),
            is_copy_step: command.is_copy_step,
            is_write_protected: command.is_write_protected,
            ..self.header(owner, &command.unit, proof)?
        })
    }

    /// Tells the LU's owner that the host has acknowledged something that was sent at `answered`. The owner then need not
    /// return the host's waiting changes for a ping.
    pub(crate) async fn report_answer(self: Rc<Self>, unit: Arc<Unit>, lun: u64, answered: Instant) {
        let Some(owner) = self.owner_cache(&unit.id).owner.borrow().clone() else { return };
        let header = self.header(&owner, &unit, Proof::acknowledged(answered));
        if let Some(header) = header.filter(|header| !header.is_confirmed) {
            self.inquire(&owner, ForwardHeader { is_answer: true, ..header }, lun, TaskAttribute::Simple)
                .await;
        }
    }

    /// Returns the other daemons that are up.
    pub(super) fn peers(&self, unit: &Unit) -> Vec<InstanceKey> {
        self.router.candidates(&unit.id)
    }

    /// Tells `daemon` about the reset `number` of an LU that this daemon serves. Returns that daemon's barriers, unless it
    /// is older than 0.7 or serves the LU itself.
    pub(super) async fn announce(
        self: &Rc<Self>,
        daemon: &InstanceKey,
        unit: &Unit,
        lun: u64,
        number: u64,
    ) -> Option<BarrierReport> {
        let header = self.header(daemon, unit, Proof::acknowledged(clock::now()))?;
        let header = ForwardHeader { arrival: Some((number, header.clock)), announces_reset: true, ..header };
        let answer = self.inquire(daemon, header, lun, TaskAttribute::Simple).await;
        take_report(&mut answer.filter(|answer| answer.status == NOT_HERE)?)
    }

    async fn inquire(
        self: &Rc<Self>,
        daemon: &InstanceKey,
        header: ForwardHeader,
        lun: u64,
        attribute: TaskAttribute,
    ) -> Option<CommandResult> {
        let command = Command {
            lun,
            cdb: Cdb::new(&INQUIRY).expect("a short CDB"),
            attribute,
            reads: INQUIRY_BYTES.into(),
            write_data: Bytes::new(),
            note: Some(note(header)),
        };
        let (_, replied) = self.session(daemon).submit(command);
        match tokio::time::timeout(PROBE_TIMEOUT, replied).await {
            Ok(Ok(Reply::Response(answer))) => Some(answer),
            _ => None,
        }
    }

    /// Has the LU's owner reset it. Returns false if no owner does so in time. The reset may be executed twice, which is
    /// harmless.
    pub(crate) async fn forward_reset(self: Rc<Self>, unit: Arc<Unit>, lun: u64) -> bool {
        let mut end = tokio::time::Instant::now() + PEER_RELEASE_TIMEOUT;
        let latest_end = end + PEER_RELEASE_TIMEOUT;
        // If this daemon has become the owner, fail the function so that the host retries it.
        while let Ok(Some(owner)) = tokio::time::timeout_at(end, self.owner_of(&unit, lun)).await {
            let (session, sent) = (self.session(&owner), tokio::time::Instant::now());
            if session.send_tmf(TmfFunction::LogicalUnitReset, lun).await {
                return true;
            }
            // A new owner delays its response, which must not use up the time for finding its successor. The limit keeps
            // a reset from starting after the host has given it up.
            end = latest_end.min(end + sent.elapsed());
            // An owner that rejects a reset may have executed it, and each repetition would abort other hosts' commands.
            if !session.is_closed() && self.serves(&owner, &unit, lun).await {
                return false;
            }
            self.forget(&unit, &owner);
            tokio::time::sleep(RETRY_DELAY).await;
        }
        false
    }

    /// Has the LU's owner execute an I_T NEXUS RESET. Returns false if no owner does so in time.
    pub(crate) async fn forward_nexus_reset(self: Rc<Self>, unit: Arc<Unit>, lun: u64) -> bool {
        let end = tokio::time::Instant::now() + PEER_RELEASE_TIMEOUT;
        while let Ok(Some(owner)) = tokio::time::timeout_at(end, self.owner_of(&unit, lun)).await {
            // The function names no LU, so a daemon also completes it before and after it serves this one.
            if self.serves(&owner, &unit, lun).await
                && self.session(&owner).send_tmf(TmfFunction::ItNexusReset, 0).await
                && self.serves(&owner, &unit, lun).await
            {
                return true;
            }
            self.forget(&unit, &owner);
            tokio::time::sleep(RETRY_DELAY).await;
        }
        false
    }
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Forwarder").field("initiator", &self.login.initiator).finish_non_exhaustive()
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        for session in self.sessions.get_mut().values() {
            session.close();
        }
    }
}

fn note(header: ForwardHeader) -> Box<lusd_sam::Note> {
    Box::new(header.to_note())
}

/// Waits for the reply to a submitted command. If the command is cancelled first, aborts it and returns `None`, unless
/// the owner has responded with a unit attention, which must not get lost.
async fn reply_or_abort(
    session: &dyn PeerSession,
    (id, mut replied): (u64, oneshot::Receiver<Reply>),
    lun: u64,
    cancel: &CancelToken,
) -> Option<Reply> {
    tokio::select! {
        biased;
        reply = &mut replied => Some(reply.unwrap_or(Reply::Lost)),
        () = cancel.wait_cancelled() => {
            session.abort(id, lun).await;
            replied.try_recv().ok().filter(|reply| {
                // REQUEST SENSE has the attention in its data.
                matches!(reply, Reply::Response(answer) if is_attention(&answer.sense) || is_attention(&answer.data))
            })
        }
    }
}

/// Runs a step that needs the host's answer to a ping, unless the command is cancelled or the host stays silent.
async fn ask_host<T>(cancel: &CancelToken, step: impl Future<Output = T>) -> Result<T, ForwardOutcome> {
    tokio::select! {
        biased;
        () = cancel.wait_cancelled() => Err(ForwardOutcome::Cancelled),
        result = tokio::time::timeout(wait_max(STALL_BOUND), step) => result.map_err(|_| ForwardOutcome::NoOwner),
    }
}

fn urgency_of(cdb: &[u8]) -> Urgency {
    if opcode::is_test_unit_ready(cdb) { Urgency::PathCheck } else { Urgency::Io }
}

/// Returns true if another daemon serves the LU or is about to.
pub(crate) fn is_remote(unit: &Unit) -> bool {
    matches!(unit.scsi.access(), AccessState::Standby | AccessState::Transitioning)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::router::{Connecting, PeerRouter};
    use crate::forward::wire::new_copy_isid;

    const FIRST_REMOVED_LU: u128 = 100;

    struct NoPeers;

    impl PeerRouter for NoPeers {
        fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
            Vec::new()
        }

        fn is_up(&self, _: &InstanceKey) -> bool {
            false
        }

        fn is_partitioned(&self, _: &LuId) -> bool {
            false
        }

        fn is_removed(&self, unit: &LuId) -> bool {
            unit.0.as_u128() >= FIRST_REMOVED_LU
        }

        fn connect(&self, _: &InstanceKey) -> Connecting {
            Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) })
        }

        fn clock(&self, _: &InstanceKey) -> Option<Duration> {
            None
        }

        fn now(&self) -> Duration {
            Duration::ZERO
        }
    }

    #[test]
    fn forwarder_forgets_the_owners_of_removed_lus_that_no_command_uses() {
        let open: OpenPeerSession = |_, _, _, _| unreachable!("there is no other daemon");
        let forwarder = Forwarder::new(Arc::new(NoPeers), open, String::new(), [0; 6], String::new(), None);
        let lu = |number| LuId(uuid::Uuid::from_u128(number));
        let owner = InstanceKey { id: "a".parse().unwrap(), up_from: lus_map::Epoch(1) };
        let in_use = forwarder.owner_cache(&lu(FIRST_REMOVED_LU));
        for number in FIRST_REMOVED_LU - 1..10_000 {
            forwarder.owner_cache(&lu(number)).owner.replace(Some(owner.clone()));
        }
        assert!(forwarder.owners.borrow().len() < 10);
        assert!(!forwarder.is_owner_unknown(&lu(FIRST_REMOVED_LU - 1)));
        assert!(Rc::ptr_eq(&in_use, &forwarder.owner_cache(&lu(FIRST_REMOVED_LU))));
    }

    #[test]
    fn forwarder_for_a_host_keeps_its_session_to_the_owner_but_one_for_copies_only_while_copying() {
        let owner = InstanceKey { id: "a".parse().unwrap(), up_from: lus_map::Epoch(1) };
        for (isid, expected) in [([0x80, 0, 0, 0, 0, 1], true), (new_copy_isid(), false)] {
            let forwarder = Forwarder::new(
                Arc::new(NoPeers),
                |_, _, _, _| unreachable!("there is no other daemon"),
                String::new(),
                isid,
                String::new(),
                None,
            );
            assert!(!forwarder.needs(&owner));
            *forwarder.owner_cache(&LuId(uuid::Uuid::from_u128(7))).owner.borrow_mut() = Some(owner.clone());
            assert_eq!(forwarder.needs(&owner), expected);
            let copy = forwarder.session_guard();
            assert!(forwarder.needs(&owner), "a copy is in progress");
            drop(copy);
            assert_eq!(forwarder.needs(&owner), expected);
        }
    }
}
