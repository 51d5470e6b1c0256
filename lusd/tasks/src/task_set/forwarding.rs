//! State for forwarding commands to the daemon that serves their LU, and for receiving such commands from a peer.
//! [`remote`](super::remote) takes a forwarded command through its steps.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lusd_block::cancel::CancelToken;
use lusd_block::copy::RemoteAccess;
use lusd_block::copy::abort::CopyAbort;
use lusd_block::job::TaskStamp;
use lusd_block::lu::Unit;
use lusd_block::memory::{Charge, ConnectionMemory, Share, deferrable_limit};
use lusd_block::stale::limits::copy_ping_age;
use lusd_block::stale::{ALL_BLOCKS, Check, LU_STATE, Proof, is_older};
use lusd_sam::{
    Command, CommandResult, Residual, Response, ScsiCommand, TaskAttribute, TaskTag, TmfFunction, Transport,
};
use lusd_scsi::{InitiatorPort, Lun, MAX_TRANSFER_BYTES, Range, Status, opcode};
use smallvec::{SmallVec, smallvec};

use super::luns::LunTable;
use super::management::Waits;
use super::nexus::ItNexus;
use super::table::TaskTable;
use super::task::{TaskContext, TaskState};
use crate::controller::Origin;
use crate::forward::{
    ForwardHeader, ForwardedCommand, Forwarder, ForwardingPeer, NOT_HERE, OWNER_LOOKUP_TIMEOUT, RemoteLu,
    SharedRouter, is_copy_isid, is_remote, new_copy_isid,
};
use crate::response::{NOT_EXECUTED, send_refusal};

/// Reads and writes that a peer forwards are counted, to detect hosts that use non-optimized paths. The count is
/// reported in batches of this size.
const FORWARDED_IO_BATCH: u32 = 64;

/// Commands that may wait long for one LU get further buffers only while they hold less than the connection's memory limit
/// divided by this number.
const SLOW_LU_MEMORY_DIVISOR: usize = 4;
/// A buffer up to this size is exempt from that rule, so that a heartbeat does not wait behind large commands.
const SMALL_BUFFER_BYTES: usize = 64 << 10;

/// The forwarding state of one connection.
pub(super) struct Forwarding {
    /// The peer daemon, if this connection carries commands that the peer forwards.
    via: Option<ForwardingPeer>,
    /// See [`Forwarding::reports_abort`].
    reports_abort: bool,
    /// Number of reads and writes that the peer has forwarded here and that are not yet added to the statistics of I/O
    /// on non-optimized paths.
    forwarded_io: u32,
    /// True once this connection has had an ORDERED command to forward.
    has_ordered: bool,
    /// On a peer's connection, the time of the host's newest acknowledgement that the peer has reported.
    pub(super) host_answered: Option<Instant>,
    /// On a host's connection, when the next such report is due. `None` while no change is at a peer.
    pub(super) next_report: Option<Instant>,
    /// Cancel tokens of aborted EXTENDED COPY reads and writes that a peer daemon may still be executing.
    cancelled_steps: Vec<Rc<CancelToken>>,
}

impl Forwarding {
    pub(super) fn new(via: Option<ForwardingPeer>, initiator: &InitiatorPort, origin: &Origin) -> Self {
        let is_copy = via.is_some() && is_copy_isid(initiator.isid);
        Self {
            via,
            reports_abort: is_copy || origin.profile().reports_aborts,
            forwarded_io: 0,
            has_ordered: false,
            host_answered: None,
            next_report: None,
            cancelled_steps: Vec::new(),
        }
    }

    pub(super) fn peer(&self) -> Option<&ForwardingPeer> {
        self.via.as_ref()
    }

    /// Returns true if the connection's initiator is a peer daemon rather than a host.
    #[inline]
    pub(super) fn is_from_peer(&self) -> bool {
        self.via.is_some()
    }

    /// Returns true if a task that another nexus aborts always gets a status: for a peer's EXTENDED COPY I/O, and for NVMe.
    #[inline]
    pub(super) fn reports_abort(&self) -> bool {
        self.reports_abort
    }

    /// Returns the session's forwarder if commands for `unit` should be forwarded.
    pub(super) fn forwarder(
        &self,
        unit: &Unit,
        nexus: &ItNexus,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Rc<Forwarder>> {
        // A command is forwarded at most one hop.
        let router: SharedRouter =
            cx.service.peer_router().filter(|_| is_remote(unit) && self.via.is_none())?;
        let membership = nexus.membership()?;
        Some(membership.session.forwarder(|| {
            let (name, isid) = (nexus.initiator().name.clone(), nexus.initiator().isid);
            Forwarder::new(
                router,
                cx.service.open_peer_session,
                name,
                isid,
                nexus.port().target_name.clone(),
                nexus.floating(),
            )
            .with_controller(nexus.origin().controller())
        }))
    }

    /// Forwards a task management function to the LU's owner, and keeps it counted as outstanding in `waits` until it
    /// completes or fails. Returns false, and does nothing, if this connection does not forward commands for the LU.
    pub(super) fn forward_tmf(
        &self,
        unit: &Arc<Unit>,
        function: TmfFunction,
        waits: &Waits,
        luns: &LunTable,
        nexus: &ItNexus,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        let Some(forwarder) = self.forwarder(unit, nexus, cx) else { return false };
        let found = luns.iter().find(|(_, slot)| Arc::ptr_eq(&slot.unit, unit));
        let Some(lun) = found.map(|(lun, _)| u64::from_be_bytes(lun.to_wire())) else { return false };
        waits.left.set(waits.left.get() + 1);
        let (unit, left, refused) = (unit.clone(), waits.left.clone(), waits.refused.clone());
        let notify = cx.inbox.notify.clone();
        tokio::task::spawn_local(async move {
            if !forwarder.forward_tmf(unit, function, lun).await {
                refused.set(true);
            }
            left.set(left.get() - 1);
            notify.notify_one();
        });
        true
    }

    /// Keeps the cancel tokens of EXTENDED COPY I/O that was just cancelled at peer daemons, so that
    /// [`Forwarding::cancel_all`] can wait for them. Returns true if `cancelled` is not empty.
    pub(super) fn track_cancelled_steps(&mut self, cancelled: Vec<Rc<CancelToken>>) -> bool {
        let has_remote_step = !cancelled.is_empty();
        self.cancelled_steps.retain(|token| !token.is_finished());
        self.cancelled_steps.extend(cancelled);
        has_remote_step
    }

    /// Cancels all commands and EXTENDED COPY I/O that this connection has forwarded to peer daemons. Once the future
    /// resolves, no peer starts any of that work.
    pub(super) fn cancel_all(&mut self, table: &TaskTable) -> impl Future<Output = ()> + use<> {
        let cancel = |(_, task): (TaskTag, &TaskState)| match task {
            TaskState::Forwarded(forwarded) if forwarded.is_sent() => Some(forwarded.cancel.clone()),
            _ => None,
        };
        let mut tokens: Vec<_> = table.iter().filter_map(cancel).collect();
        tokens.append(&mut self.cancelled_steps);
        tokens.iter().for_each(|cancel| cancel.cancel());
        async move {
            for cancel in tokens {
                cancel.wait_finished().await;
            }
        }
    }

    pub(super) fn has_ordered(&self) -> bool {
        self.has_ordered
    }

    /// Notes a command that is going to be forwarded.
    pub(super) fn register(&mut self, task: &ForwardedTask) {
        self.has_ordered |= task.is_ordered();
    }

    /// Returns true if `task` must wait for an older command that is not sent yet, because one of the two is ORDERED. The
    /// owner can order only the commands that it has.
    pub(super) fn awaits_older(&self, task: &ForwardedTask, table: &TaskTable) -> bool {
        let must_precede = |(_, state): (TaskTag, &TaskState)| match state {
            TaskState::Forwarded(other) | TaskState::HeldForwarded(other) => {
                !state.is_executing()
                    && (task.is_ordered() || other.is_ordered())
                    && Arc::ptr_eq(&task.unit, &other.unit)
                    && other.command.command_sn.is_before(task.command.command_sn)
            }
            _ => false,
        };
        self.has_ordered
            && task.command.attribute != TaskAttribute::HeadOfQueue
            && table.iter().any(must_precede)
    }

    /// Counts a read or write that the peer has forwarded.
    #[cold]
    pub(super) fn count(&mut self, command: &ScsiCommand, host: &str, cx: &TaskContext<'_, impl Transport>) {
        if opcode::is_read_or_write(&command.cdb) {
            self.forwarded_io += 1;
            if self.forwarded_io == FORWARDED_IO_BATCH {
                cx.service.sessions.record_forwarded_io(host, FORWARDED_IO_BATCH);
                self.forwarded_io = 0;
            }
        }
    }
}

/// Dates a command from a peer daemon by its header.
#[cold]
pub(super) fn apply_header(
    stamp: &mut TaskStamp,
    command: &ScsiCommand,
    cx: &TaskContext<'_, impl Transport>,
) {
    if let Some(header) = command.note.as_deref().map(ForwardHeader::from_note)
        && Check::ForwardedProof.is_on()
    {
        // While forwarding is off here, the header's clock cannot be read, and the command counts as expired.
        let own = cx.service.peer_router().map(|router| router.now());
        let time = header.proven_time(own.unwrap_or(header.clock + 2 * cx.stall_bound()), cx.now);
        stamp.proof = Proof { time, is_confirmation: header.is_confirmed };
        if !header.may_start_late || own.is_none() {
            (stamp.arrived, stamp.may_wait) = (stamp.arrived.min(time), false);
        } else if let Some(arrived) = stamp.arrived.checked_sub(Duration::from_secs(header.waited_s.into())) {
            stamp.arrived = arrived;
        }
    }
}

/// A task whose command is being forwarded to another daemon.
pub(super) struct ForwardedTask {
    /// The LU that the command addresses.
    unit: Arc<Unit>,
    command: ScsiCommand,
    /// The complete Data-Out, or `None` while it is still being received. Empty if the command has none.
    data: Option<Bytes>,
    charge: Option<Charge>,
    /// Bytes of buffer memory that the task has yet to reserve. Until this is zero, no further Data-Out is solicited
    /// and the command is not forwarded.
    missing: usize,
    /// True from the owner's request for a ping until the command is sent again.
    pub(super) is_asked: bool,
    /// True once the command has been handed to the forwarder.
    pub(super) was_sent: bool,
    /// True if a later command on the same blocks has not waited for this change, which must therefore not be sent again.
    pub(super) is_overtaken: Cell<bool>,
    /// When the command was last handed to the forwarder.
    pub(super) sent: Instant,
    pub(super) stamp: TaskStamp,
    cancel: Rc<CancelToken>,
    /// Set if this is an EXTENDED COPY that was cancelled because its host stopped responding. The command then fails
    /// with CHECK CONDITION, in case the host comes back.
    host_timed_out: Cell<bool>,
}

/// The parts of a forwarded task that are needed to execute it locally after all.
pub(super) struct LocalParts {
    pub(super) unit: Arc<Unit>,
    pub(super) command: ScsiCommand,
    pub(super) data: Bytes,
    pub(super) charge: Option<Charge>,
    pub(super) stamp: TaskStamp,
}

impl ForwardedTask {
    /// Creates the task and charges memory for it. Returns `None` if there is not enough memory to accept the command.
    /// `is_slow` is true if commands for the LU may wait long.
    pub(super) fn new(
        command: &ScsiCommand,
        unit: &Arc<Unit>,
        stamp: TaskStamp,
        is_slow: bool,
        table: &TaskTable,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Box<Self>> {
        let bytes = buffer_len(command) as usize;
        let is_write = command.write && bytes > 0;
        // Only unsolicited data needs memory immediately.
        let at_once = if is_write { bytes.min(command.unsolicited_length as usize) } else { 0 };
        let memory = cx.memory.of(unit.data_pool());
        let must_wait =
            stamp.is_throttled || is_slow && has_memory_share(unit, bytes, stamp.begun, table, cx);
        let whole = if must_wait { None } else { memory.try_charge_deferrable(bytes) };
        let charge = whole.or_else(|| memory.try_charge(at_once))?;
        let missing = bytes - charge.bytes();
        // Commands that have only a part of their buffer must leave enough for one of them to finish.
        let limit = cx.service.buffers.connection;
        let partial_max = deferrable_limit(limit).saturating_sub(MAX_TRANSFER_BYTES as usize).max(limit / 4);
        if missing > 0 && partially_charged_bytes(&memory, table) + at_once > partial_max {
            return None;
        }
        let parts = LocalParts {
            unit: unit.clone(),
            command: command.clone(),
            data: Bytes::new(),
            charge: Some(charge),
            stamp,
        };
        let mut task = Self::displaced(parts, cx.now);
        (task.data, task.missing) = ((!is_write).then(Bytes::new), missing);
        Some(task)
    }

    /// Creates the task for a command that has all of its Data-Out.
    pub(super) fn displaced(
        LocalParts { unit, command, data, charge, stamp }: LocalParts,
        now: Instant,
    ) -> Box<Self> {
        let reads = if command.read { buffer_len(&command) as usize } else { 0 };
        Box::new(Self {
            unit,
            command,
            data: Some(data),
            missing: reads.saturating_sub(charge.as_ref().map_or(0, Charge::bytes)),
            charge,
            is_asked: false,
            was_sent: false,
            is_overtaken: Cell::default(),
            sent: now,
            stamp,
            cancel: Rc::default(),
            host_timed_out: Cell::default(),
        })
    }

    pub(super) fn unit(&self) -> &Arc<Unit> {
        &self.unit
    }

    pub(super) fn command(&self) -> &ScsiCommand {
        &self.command
    }

    pub(super) fn data(&self) -> Option<&Bytes> {
        self.data.as_ref()
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.command.attribute == TaskAttribute::Ordered
    }

    pub(super) fn may_change(&self) -> bool {
        !lusd_scsi::is_repeatable(&self.command.cdb)
    }

    /// Returns the blocks on which the command must keep its order, as far as they are known without planning it.
    pub(super) fn blocks(&self) -> SmallVec<[Range; 1]> {
        let size = 1 << self.unit.scsi.block_size().shift();
        let range = |(lba, count): (u64, u64)| {
            lba.checked_add(count)?.checked_mul(size).map(|_| Range { offset: lba * size, len: count * size })
        };
        let known = opcode::extents(&self.command.cdb, self.data.as_deref().unwrap_or_default())
            .filter(|_| !self.is_ordered());
        if self.is_path_check() || opcode::is_flush(&self.command.cdb) && !self.is_ordered() {
            smallvec![]
        } else if opcode::reports_state(&self.command.cdb) {
            smallvec![LU_STATE]
        } else {
            known
                .and_then(|extents| extents.into_iter().map(range).collect())
                .unwrap_or_else(|| smallvec![ALL_BLOCKS])
        }
    }

    /// Returns the blocks on which older changes must go first. A write checks the reservations when it starts, so a
    /// reservation change need not wait for it.
    pub(super) fn awaited_blocks(&self) -> SmallVec<[Range; 1]> {
        if opcode::changes_reservation(&self.command.cdb) && !self.is_ordered() {
            smallvec![LU_STATE]
        } else {
            self.blocks()
        }
    }

    /// Prepares the task to be sent again. The token of an earlier attempt has finished, so nobody could wait for it.
    pub(super) fn renew_cancel_token(&mut self) {
        self.cancel = Rc::default();
    }

    /// Returns the bytes of memory that the task is still waiting for.
    pub(super) fn missing(&self) -> usize {
        self.missing
    }

    /// Returns true while the initiator is still sending Data-Out.
    pub(super) fn is_collecting(&self) -> bool {
        self.data.is_none()
    }

    /// Returns true if the command may have reached the peer.
    pub(super) fn is_sent(&self) -> bool {
        self.data.is_some() && self.missing == 0 && !self.stamp.is_throttled
    }

    /// Returns true for TEST UNIT READY, which hosts use to check paths. It needs special handling: once the check
    /// fails, the host stops using the path, and for longer than an LU's failover takes.
    pub(super) fn is_path_check(&self) -> bool {
        opcode::is_test_unit_ready(&self.command.cdb)
    }

    /// Cancels the command at the peer daemon. The connection receives the command's outcome once the peer has
    /// completed or aborted it.
    pub(super) fn cancel(&self) {
        self.host_timed_out.set(false);
        self.cancel.cancel();
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancel.is_cancelled()
    }

    /// Returns true if [`expire_copies`] cancelled this EXTENDED COPY because its host stopped responding.
    pub(super) fn has_host_timed_out(&self) -> bool {
        self.host_timed_out.get()
    }

    /// Returns the expected Data-In length, capped at the maximum transfer size.
    fn reads(&self) -> u32 {
        if self.command.read { buffer_len(&self.command) } else { 0 }
    }

    /// Reserves the buffer memory that the task still lacks, if that much is available.
    pub(super) fn try_charge(&mut self, memory: &ConnectionMemory) {
        // Buffer memory is accounted per Ceph pool. Charge the rest to the same account as the task's first
        // reservation. A new lookup could return another account, because the LU's pool may have become known since
        // then.
        let more = match &self.charge {
            Some(charge) => charge.share().try_charge_deferrable(self.missing),
            None => memory.of(self.unit.data_pool()).try_charge_deferrable(self.missing),
        };
        if let Some(more) = more {
            self.missing = 0;
            self.charge = Some(match self.charge.take() {
                Some(charge) => charge.join(more),
                None => more,
            });
        }
    }

    /// Stores the complete Data-Out.
    pub(super) fn set_data(&mut self, data: Bytes, cx: &TaskContext<'_, impl Transport>) {
        cx.note_data_out(&mut self.stamp, data.len() > self.command.unsolicited_length as usize);
        self.data = Some(data);
    }

    /// Sends the command to the LU's owner. The outcome is delivered to the connection's inbox.
    pub(super) fn send(
        &mut self,
        tag: TaskTag,
        forwarder: Rc<Forwarder>,
        cx: &TaskContext<'_, impl Transport>,
    ) {
        let command = Command {
            lun: self.command.lun,
            cdb: self.command.cdb.clone(),
            attribute: match self.command.attribute {
                // Send untagged commands as SIMPLE: the initiator expects no particular order among them.
                TaskAttribute::Untagged => TaskAttribute::Simple,
                other => other,
            },
            reads: self.reads(),
            write_data: self.data.clone().unwrap_or_default(),
            note: None,
        };
        let request = ForwardedCommand {
            unit: self.unit.clone(),
            command,
            is_repeatable: !self.may_change(),
            proof: self.stamp.proof,
            arrived: self.stamp.arrived,
            timeout: if self.is_path_check() { OWNER_LOOKUP_TIMEOUT } else { cx.wait_max(&self.stamp) },
            ordered_until: self.may_change().then(|| cx.now + cx.stall_bound()),
            cancel: self.cancel.clone(),
        };
        (self.was_sent, self.sent) = (true, cx.now);
        cx.shard.service.stats.record_forwarded(cx.shard.index);
        cx.inbox.spawn_outcome(tag, forwarder.forward(request));
    }

    /// Sends the owner's response to the host.
    pub(super) fn relay_response(&self, tag: TaskTag, answer: CommandResult, proto: &mut impl Transport) {
        let expected = u64::from(self.reads()).max(self.data.as_ref().map_or(0, |data| data.len() as u64));
        let transfer_length = match answer.residual {
            Residual::None => expected,
            Residual::Underflow(n) => expected.saturating_sub(n.into()),
            Residual::Overflow(n) => expected + u64::from(n),
        };
        if answer.sense.is_empty()
            && ![Status::Good as u8, Status::ConditionMet as u8].contains(&answer.status)
        {
            // An owner before 0.6 refuses without sense data.
            return send_refusal(proto, tag, answer.status, NOT_EXECUTED, transfer_length);
        }
        let response =
            Response { status: answer.status, sense: &answer.sense, data_in: answer.data, transfer_length };
        proto.respond(tag, response);
    }

    pub(super) fn into_local_parts(self) -> LocalParts {
        let Self { unit, command, data, charge, stamp, .. } = self;
        LocalParts { unit, command, data: data.unwrap_or_default(), charge, stamp }
    }
}

/// Returns the buffer size for a forwarded command: its expected transfer length, capped at the maximum transfer size.
pub(super) fn buffer_len(command: &ScsiCommand) -> u32 {
    command.expected_data_transfer_length.min(MAX_TRANSFER_BYTES as u32)
}

/// Returns the tags of the forwarded tasks that are waiting for memory, oldest first.
pub(super) fn waiting_for_memory(table: &TaskTable) -> impl Iterator<Item = TaskTag> + use<> {
    let waits = |(tag, task): (TaskTag, &TaskState)| match task {
        TaskState::Forwarded(forwarded) if forwarded.missing > 0 && !forwarded.stamp.is_throttled => {
            Some((forwarded.stamp.begun, tag))
        }
        _ => None,
    };
    let mut waiting: Vec<_> = table.iter().filter_map(waits).collect();
    waiting.sort_by_key(|(begun, _)| *begun);
    waiting.into_iter().map(|(_, tag)| tag)
}

/// Returns the tasks that are being forwarded.
pub(super) fn forwarded_tasks(table: &TaskTable) -> impl Iterator<Item = &ForwardedTask> {
    table.iter().filter_map(|(_, task)| match task {
        TaskState::Forwarded(forwarded) | TaskState::HeldForwarded(forwarded) => Some(&**forwarded),
        _ => None,
    })
}

/// Returns true if a command for a slow LU must wait for `bytes` of memory, to leave some for other LUs and for
/// unsolicited data.
pub(super) fn has_memory_share(
    unit: &Arc<Unit>,
    bytes: usize,
    begun: Instant,
    table: &TaskTable,
    cx: &TaskContext<'_, impl Transport>,
) -> bool {
    // Newer tasks do not count, because they could starve the command. Held tasks may be waiting for it.
    let held = |(_, task): (TaskTag, &TaskState)| match task {
        TaskState::Forwarded(task)
            if task.missing == 0 && task.stamp.begun <= begun && Arc::ptr_eq(&task.unit, unit) =>
        {
            buffer_len(&task.command) as usize
        }
        _ => 0,
    };
    bytes > SMALL_BUFFER_BYTES
        && table.iter().map(held).sum::<usize>() >= cx.service.buffers.connection / SLOW_LU_MEMORY_DIVISOR
}

/// Returns how many bytes of `share` (the connection's buffer account for one Ceph pool) are held by forwarded commands
/// that are still waiting for more memory.
fn partially_charged_bytes(share: &Arc<Share>, table: &TaskTable) -> usize {
    let held = |task: &TaskState| match task {
        TaskState::Forwarded(forwarded) if forwarded.missing > 0 => forwarded
            .charge
            .as_ref()
            .filter(|charge| Arc::ptr_eq(charge.share(), share))
            .map_or(0, Charge::bytes),
        _ => 0,
    };
    table.iter().map(|(_, task)| held(task)).sum()
}

/// Cancels forwarded EXTENDED COPY commands if the host has acknowledged nothing for the stall bound,
/// since the host may have timed them out. The LU's owner cannot detect the silence, because it hears only from
/// this daemon.
#[inline]
pub(super) fn expire_copies(table: &TaskTable, cx: &mut TaskContext<'_, impl Transport>) {
    if !is_older(cx.since, copy_ping_age(cx.stall_bound()), cx.now) {
        return;
    }
    for (_, task) in table.iter() {
        let TaskState::Forwarded(forwarded) = task else { continue };
        if !opcode::is_extended_copy(&forwarded.command.cdb)
            || !forwarded.is_sent()
            || forwarded.cancel.is_cancelled()
        {
            continue;
        }
        cx.proto.ping();
        if cx.is_overdue(cx.since) {
            forwarded.cancel();
            forwarded.host_timed_out.set(true);
        }
    }
}

/// Returns the interface through which an EXTENDED COPY accesses an LU that another daemon serves.
pub(super) fn remote_lu(
    lun: Lun,
    abort: &Rc<CopyAbort>,
    nexus: &ItNexus,
    cx: &TaskContext<'_, impl Transport>,
) -> Option<Rc<dyn RemoteAccess>> {
    let (router, membership) = (cx.service.peer_router()?, nexus.membership()?);
    let forwarder = membership.session.copy_forwarder(|| {
        Forwarder::new(
            router,
            cx.service.open_peer_session,
            nexus.initiator().name.clone(),
            new_copy_isid(),
            nexus.port().target_name.clone(),
            nexus.floating(),
        )
        .copying_for(nexus.copy_requester())
    });
    let lun = u64::from_be_bytes(lun.to_wire());
    Some(Rc::new(RemoteLu::new(forwarder, lun, cx.shard.service.stall_bound, abort)))
}

/// Responds to a forwarded command with `NOT_HERE`, which tells the peer that the command was not started.
pub(super) fn not_here(proto: &mut impl Transport, tag: TaskTag) {
    proto.respond(tag, Response { status: NOT_HERE, sense: &[], data_in: Bytes::new(), transfer_length: 0 });
}
