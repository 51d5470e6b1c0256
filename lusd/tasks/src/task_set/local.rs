//! Takes a command from its arrival to its response, for an LU that this daemon serves. The
//! [parent module](super) has a diagram of the steps.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use lusd_block::job::TaskStamp;
use lusd_block::lu::Unit;
use lusd_block::memory::Charge;
use lusd_block::shard::inbox::Outcome;
use lusd_block::shard::operations::Started;
use lusd_block::stale::limits::input_pause_max;
use lusd_block::stale::{ALL_BLOCKS, Check, blocks_of, is_older};
use lusd_block::stats::io::Kind;
use lusd_block::work::{Request, Work};
use lusd_block::{buffer, qos, reserve};
use lusd_sam::{DataOut, DataOutFailure, ScsiCommand, TaskAttribute, TaskTag, Transport};
use lusd_scsi::{
    AccessState, BlockOp, CheckCondition, Context, ExtendedCopy, Fault, Lun, NextStep, Plan, ReserveRequest,
    SenseCode, SenseKey, Status, Step, opcode,
};
use tracing::{debug, warn};

use super::Tasks;
use super::buffers::{charge_read, charge_write};
use super::capacity::CapacityWait;
use super::forwarding::apply_header;
use super::luns::Slot;
use super::qos::Demand;
use super::response_fence::{Fenced, FencedStatus};
use super::task::{Flow, Lost, ScsiTask, TaskContext, TaskState};
use crate::forward::ForwardHeader;
use crate::response::{
    ResponseInfo, check_condition, end_aborted, good, reject_unmapped, send_moved, send_outcome, send_status,
};

/// Sense code for an invalid task attribute (SAM-5 8.6.2).
const INVALID_MESSAGE_ERROR: SenseCode = SenseCode { key: SenseKey::IllegalRequest, asc: 0x49, ascq: 0 };

impl Tasks {
    /// Handles a command that has just arrived.
    pub(super) fn command(
        &mut self,
        command: &ScsiCommand,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Flow {
        if self.forwarding.is_from_peer() {
            self.forwarding.count(command, &self.nexus.initiator().name, cx);
        }
        self.dispatch(command, if Check::Acknowledgement.is_on() { cx.since } else { cx.now }, cx)
    }

    /// Decodes a command into an execution plan, and carries out as much of the plan as is possible without waiting.
    pub(super) fn dispatch(
        &mut self,
        command: &ScsiCommand,
        since: Instant,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Flow {
        let tag = command.tag;
        let lun = Lun::from_wire(command.lun.to_be_bytes());
        let mut slot = lun.and_then(|lun| self.luns.get(lun));
        let is_served = |slot: &Slot| slot.unit.scsi.access() == AccessState::Serving;
        let was_served = slot.is_some_and(is_served);
        if !was_served || self.forwarding.is_from_peer() {
            if let Some(flow) = self.forward(command, since, cx) {
                return flow;
            }
            slot = lun.and_then(|lun| self.luns.get(lun));
        }
        let context = Context { lun, port: self.nexus.port(), session: &self.luns };
        let mut plan = match lusd_scsi::plan(command.cdb.as_slice(), &context, slot.map(Slot::scsi)) {
            Ok(plan) => plan,
            Err(check) if self.divert_attention(command.lun, &check, cx.proto) => {
                return self.dispatch(command, since, cx);
            }
            Err(check) => {
                match slot {
                    // The unit attention may report aborted tasks, so it needs a response fence (RFC 7143 4.2.2.3.4).
                    Some(Slot { unit, .. }) if check.code.key == SenseKey::UnitAttention => {
                        let unit = unit.clone();
                        cx.proto.accept(tag, DataOut::None);
                        self.respond_fenced(tag, &unit, FencedStatus::Check(check), 0, cx.proto);
                    }
                    // The LU has left this daemon since the check above.
                    Some(slot) if check.code.key == SenseKey::NotReady && was_served && !is_served(slot) => {
                        return self.dispatch(command, since, cx);
                    }
                    Some(slot) => check_condition(cx.proto, tag, &check, Some(&*slot.unit), 0),
                    None => {
                        self.luns.note_rejected(lun, &command.cdb);
                        check_condition(cx.proto, tag, &check, None, 0);
                    }
                }
                return Flow::Taken;
            }
        };
        let (Some(lun), Some(slot)) = (lun, slot) else {
            // Only commands that need no LU get here: INQUIRY, REPORT LUNS and REQUEST SENSE.
            if let Some(scan) = self.luns.as_scan(lun, &command.cdb, &self.nexus) {
                // Linux repeats the INQUIRY, and finds the LU once the map has the scan.
                cx.service.scans.push(scan);
                send_status(cx.proto, tag, Status::Busy, 0);
                return Flow::Taken;
            }
            match plan.step {
                Step::Reply(data) => good(cx.proto, tag, data, plan.transfer_in),
                _ => unreachable!("the device server planned a medium access without a logical unit"),
            }
            return Flow::Taken;
        };
        let unit = slot.unit.clone();
        if command.attribute == TaskAttribute::Aca {
            // ACA is not supported, so the ACA task attribute is invalid (SAM-5 8.6.2).
            let check = CheckCondition::new(INVALID_MESSAGE_ERROR);
            check_condition(cx.proto, tag, &check, Some(&unit), 0);
            return Flow::Taken;
        }
        let mut task = ScsiTask { tag, lun, unit, stamp: slot.stamp(since, cx.now) };
        if self.forwarding.is_from_peer() {
            apply_header(&mut task.stamp, command, cx);
            if command.note.as_deref().is_some_and(|note| ForwardHeader::from_note(note).is_answer) {
                self.forwarding.host_answered = Some(task.stamp.proof.time);
            }
            self.check_order_from(cx.late_from(task.stamp.proof));
        }
        let unit = &task.unit;
        self.order.register(command, unit, self.nexus.membership());
        if opcode::is_read_capacity(&command.cdb)
            && let Some(wait) = CapacityWait::begin(command, &task, cx.now)
        {
            cx.proto.accept(tag, DataOut::None);
            self.table.wait_for_capacity(tag, wait);
            return Flow::Taken;
        }
        let edtl = u64::from(command.expected_data_transfer_length);
        let available = if command.write { edtl } else { 0 };
        let mut wanted = plan.transfer_out;
        if available != wanted && (wanted > 0 || plan.exact_at.is_some()) {
            match plan.limit_data_out(&unit.scsi, available) {
                Ok(bytes) => wanted = bytes,
                Err(check) => {
                    check_condition(cx.proto, tag, &check, Some(unit), plan.transfer_out);
                    return Flow::Taken;
                }
            }
        }
        plan.limit_data_in(&unit.scsi, if command.read { edtl } else { 0 });
        let read_bytes = match &plan.step {
            Step::Block(op) if unit.reads_into_buffers() => Work::read_bytes_of(op),
            _ => 0,
        };
        if unit.slow_ops.is_unresponsive()
            && matches!(plan.step, Step::Block(_))
            && self.too_many_stuck_tasks(cx)
        {
            send_status(cx.proto, tag, Status::TaskSetFull, plan.transfer_out);
            return Flow::Taken;
        }
        self.originals.save(command);
        if self.qos.is_limited(unit) {
            self.apply_limits(command, &mut task, &plan, cx.now);
            if task.stamp.is_throttled
                && !opcode::is_lock_update(&command.cdb)
                && self.too_many_throttled_tasks(&task, cx.proto)
            {
                send_status(cx.proto, tag, Status::TaskSetFull, plan.transfer_out);
                return Flow::Taken;
            }
        }
        if wanted > 0 {
            return self.accept_data_out(command, task, plan, wanted as usize, read_bytes, cx);
        }
        cx.proto.accept(tag, DataOut::None);
        let charge = match read_bytes {
            0 => None,
            missing => {
                match if task.stamp.is_throttled { None } else { charge_read(&task.unit, missing, cx) } {
                    Some(charge) => Some(charge),
                    None => {
                        let (data, charge) = (Bytes::new(), None);
                        self.table.set(tag, TaskState::WaitBuffer { task, plan, data, charge, missing });
                        self.buffers.note_missing(missing);
                        return Flow::Taken;
                    }
                }
            }
        };
        self.execute(task, plan, Bytes::new(), charge, cx);
        Flow::Taken
    }

    /// Returns true if tasks for unresponsive LUs (those with overdue I/O) already fill half of the command window. The
    /// other half is kept for healthy LUs.
    #[cold]
    fn too_many_stuck_tasks(&self, cx: &TaskContext<'_, impl Transport>) -> bool {
        let stuck = self.table.iter().filter(|(_, task)| task.is_stuck()).count();
        stuck >= cx.proto.command_window() as usize / 2
    }

    /// Accepts a command with Data-Out. If there is no buffer memory, the command is rejected or waits. Waiting pauses
    /// reading from the connection, so the command gets BUSY before the unread input behind it becomes late. A
    /// command never waits if its LU is unresponsive or the connection also uses LUs in another Ceph pool.
    fn accept_data_out(
        &mut self,
        command: &ScsiCommand,
        task: ScsiTask,
        plan: Plan,
        wanted: usize,
        read_bytes: usize,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Flow {
        let tag = command.tag;
        let (all, at_once) = (wanted + read_bytes, wanted.min(command.unsolicited_length as usize));
        let unresponsive = task.unit.slow_ops.is_unresponsive();
        let Some((charge, missing)) = charge_write(&task, all, at_once, unresponsive, cx) else {
            // Waiting for memory pauses reading from the socket. That must not happen while other tasks are waiting for
            // their Data-Out.
            let is_receiving =
                self.table.iter().any(|(_, task)| matches!(task, TaskState::WaitDataOut { .. }));
            let since = if self.forwarding.is_from_peer() { cx.since } else { task.stamp.proof.time };
            let status = if is_receiving {
                Status::TaskSetFull
            } else if unresponsive
                || cx.memory.uses_several_pools()
                || is_older(
                    since.max(self.buffers.pause_input(cx.now)),
                    input_pause_max(cx.stall_bound()),
                    cx.now,
                )
            {
                Status::Busy
            } else {
                self.buffers.hold_command(command, since);
                return Flow::NoMemory;
            };
            debug!(lu = %task.unit.name, bytes = at_once, ?status, "no buffer memory");
            send_status(cx.proto, tag, status, plan.transfer_out);
            self.qos.record_use(task.lun);
            self.qos.shrink_window(&task.unit, cx);
            return Flow::Taken;
        };
        if missing == 0
            && let Some(data) = cx.proto.accept_whole(tag, wanted as u32).map(buffer::copied)
        {
            self.execute(task, plan, data, Some(charge), cx);
            return Flow::Taken;
        }
        let (len, buf) = (wanted as u32, buffer::with_capacity(wanted));
        self.table
            .set(tag, TaskState::WaitDataOut { task, plan, charge, missing, is_solicited: at_once < wanted });
        self.buffers.note_missing(missing);
        cx.proto.accept(
            tag,
            if missing > 0 { DataOut::Hold { len, buf } } else { DataOut::Receive { len, buf } },
        );
        Flow::Taken
    }

    /// Handles the arrival of a task's complete Data-Out.
    pub(super) fn data_out(
        &mut self,
        tag: TaskTag,
        data: BytesMut,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        match self.table.take(tag) {
            Some(TaskState::Forwarded(mut forwarded)) => {
                forwarded.set_data(data.freeze(), cx);
                self.advance_forwarded(tag, forwarded, cx);
            }
            Some(TaskState::WaitDataOut { task, plan, .. }) if task.is_aborted() => {
                end_aborted(cx.proto, tag, &task.unit, self.forwarding.reports_abort(), plan.transfer_out);
            }
            Some(TaskState::WaitDataOut { mut task, plan, charge, missing, is_solicited }) => {
                // A forwarder has the data whether or not its host still waits.
                if !self.forwarding.is_from_peer() {
                    cx.note_data_out(&mut task.stamp, is_solicited);
                }
                let for_data = cx.now.saturating_duration_since(task.stamp.begun);
                task.stamp.for_data_us = u32::try_from(for_data.as_micros()).unwrap_or(u32::MAX);
                let (data, charge) = (data.freeze(), Some(charge));
                if missing == 0 {
                    return self.execute(task, plan, data, charge, cx);
                }
                // A compare command whose data all arrived unsolicited: it still needs memory for the read buffer to
                // compare the data with.
                self.table.set(tag, TaskState::WaitBuffer { task, plan, data, charge, missing });
                self.buffers.note_missing(missing);
            }
            _ => unreachable!("data-out for a task that does not wait for it"),
        }
    }

    /// Ends a task whose Data-Out could not be received.
    pub(super) fn data_out_failed(
        &mut self,
        tag: TaskTag,
        condition: &DataOutFailure,
        proto: &mut impl Transport,
    ) {
        let (unit, transfer_length) = match self.table.take(tag) {
            Some(TaskState::DrainDataOut { .. }) => {
                proto.abandon(tag);
                return self.complete_management(proto);
            }
            Some(TaskState::Forwarded(forwarded)) => (forwarded.unit().clone(), 0),
            Some(TaskState::WaitDataOut { task, plan, .. }) => (task.unit, plan.transfer_out),
            _ => unreachable!("data-out for a task that does not wait for it"),
        };
        warn!(lu = %unit.name, ?condition, "failed to receive write data");
        let (_, asc, ascq) = condition.sense();
        let check = CheckCondition::new(SenseCode { key: SenseKey::AbortedCommand, asc, ascq });
        check_condition(proto, tag, &check, Some(&unit), transfer_length);
    }

    /// Reserves buffer memory for the tasks that are waiting for it, and resumes them.
    pub(super) fn charge_waiting(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if !self.buffers.has_waiting_tasks() {
            return;
        }
        for (tag, more) in self.buffers.charge_tasks(&self.table, cx.memory) {
            match self.table.take(tag) {
                Some(TaskState::WaitDataOut { task, plan, charge, is_solicited, .. }) => {
                    let charge = charge.join(more);
                    self.table
                        .set(tag, TaskState::WaitDataOut { task, plan, charge, missing: 0, is_solicited });
                    cx.proto.solicit(tag);
                }
                Some(TaskState::WaitBuffer { task, plan, .. }) if task.is_aborted() => {
                    let transfer_length = plan.transfer_in.max(plan.transfer_out);
                    end_aborted(cx.proto, tag, &task.unit, self.forwarding.reports_abort(), transfer_length);
                }
                Some(TaskState::WaitBuffer { task, plan, data, charge, .. }) => {
                    let charge = match charge {
                        Some(charge) => charge.join(more),
                        None => more,
                    };
                    self.execute(task, plan, data, Some(charge), cx);
                }
                _ => unreachable!("memory was charged to a task that does not wait for it"),
            }
        }
        self.charge_forwarded(cx);
    }

    /// Executes a task that has all of its memory and Data-Out.
    pub(super) fn execute(
        &mut self,
        mut task: ScsiTask,
        plan: Plan,
        data: Bytes,
        charge: Option<Charge>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if task.stamp.is_throttled {
            return self.table.set(task.tag, TaskState::WaitBuffer { task, plan, data, charge, missing: 0 });
        }
        if matches!(plan.step, Step::Reserve(_) | Step::Parameters(_))
            && let Some(reason) = self.judge_plan(&mut task, &plan, cx)
        {
            return self.hold(task.tag, TaskState::Held { task, plan, data, charge }, &reason, cx);
        }
        let ScsiTask { tag, lun, ref unit, .. } = task;
        let transfer_length = plan.transfer_in.max(plan.transfer_out);
        let op = match plan.step {
            Step::Reply(reply) => return good(cx.proto, tag, reply, transfer_length),
            Step::Block(op) => op,
            Step::Reserve(request) => {
                return self.start_reservation(task, Some(request), data, transfer_length, cx);
            }
            Step::Parameters(parameters) => {
                let Some(slot) = self.luns.get_mapped(lun, unit) else {
                    return reject_unmapped(cx.proto, tag, unit, transfer_length);
                };
                if slot.nexus.aborts() != task.stamp.aborts {
                    return end_aborted(
                        cx.proto,
                        tag,
                        unit,
                        self.forwarding.reports_abort(),
                        transfer_length,
                    );
                }
                let sets_mode = parameters.sets_mode();
                match parameters.finish(slot.scsi(), &data) {
                    Ok(NextStep::Done) if sets_mode => {
                        return self.start_reservation(task, None, data, transfer_length, cx);
                    }
                    Ok(NextStep::Done) => return good(cx.proto, tag, Bytes::new(), transfer_length),
                    Ok(NextStep::Block(op)) => {
                        if let Some(bytes) = qos::bytes_of(&op).filter(|_| self.qos.is_limited(unit)) {
                            let demand = Demand::new(tag, unit, bytes, self.order.is_head(tag));
                            task.stamp.is_throttled = self.throttle(demand, cx.now);
                        }
                        return self.execute(task, Plan { step: Step::Block(op), ..plan }, data, charge, cx);
                    }
                    Ok(NextStep::Copy(copy)) => {
                        return self.start_copy(task, copy, transfer_length, cx);
                    }
                    Ok(NextStep::Status(status)) => {
                        return send_status(cx.proto, tag, status, transfer_length);
                    }
                    Ok(NextStep::Reserve(request)) => {
                        return self.start_reservation(task, Some(request), data, transfer_length, cx);
                    }
                    Err(check)
                        if unit.scsi.access() != AccessState::Serving
                            && (check.code.key == SenseKey::NotReady
                                || self.divert_attention(
                                    u64::from_be_bytes(lun.to_wire()),
                                    &check,
                                    cx.proto,
                                )) =>
                    {
                        return self.follow_lu(task, data, charge, cx);
                    }
                    Err(check) => {
                        return check_condition(cx.proto, tag, &check, Some(unit), transfer_length);
                    }
                }
            }
        };
        let offset = op.ranges().first().map_or(0, |range| range.offset);
        let (kind, writes) = (Kind::of(&op), op.modifies());
        let reports_abort = self.forwarding.reports_abort();
        let reply =
            ResponseInfo { lun, offset, writes, reserves: false, kind, transfer_length, reports_abort };
        let request = Request { work: Work { op, data }, charge, entry: task.stamp };
        self.qos.record_use(lun);
        self.submit(tag, task.unit, request, reply, cx);
    }

    /// Starts a reservation command or, without a `request`, persists the settings changed by MODE SELECT.
    fn start_reservation(
        &mut self,
        mut task: ScsiTask,
        request: Option<ReserveRequest>,
        data: Bytes,
        transfer_length: u64,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let Some(slot) = self.luns.get_mapped(task.lun, &task.unit) else {
            return reject_unmapped(cx.proto, task.tag, &task.unit, transfer_length);
        };
        let changes_nothing = matches!(request, Some(ReserveRequest::Report(_) | ReserveRequest::Refused));
        let candidate = if changes_nothing { None } else { self.candidate(slot, cx.service) };
        self.originals.save_parameters(task.tag, data, &self.table);
        if task.stamp.may_wait && !cx.has_expired(&task.stamp) {
            // The time in the LU's queue of requests has its own limit.
            task.stamp.arrived = cx.now;
        }
        if self.forwarding.is_from_peer() && !changes_nothing {
            // The queue cannot watch the link, so the request must start before the forwarder may give it up.
            task.stamp.arrived = task.stamp.arrived.min(cx.since);
        }
        if !changes_nothing {
            slot.record_use(&self.nexus, || &[ALL_BLOCKS], cx.now);
        }
        // MODE SELECT has already taken effect.
        let change = (!changes_nothing && request.is_some()).then(|| self.change(slot, task.stamp.proof, cx));
        self.jobs.start_reservation(&task, slot, request, change, candidate, cx);
        self.set_job_running(task, true, transfer_length, cx.now);
    }

    fn start_copy(
        &mut self,
        task: ScsiTask,
        copy: Box<ExtendedCopy>,
        transfer_length: u64,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if !self.jobs.start_copy(&task, copy, &self.luns, &self.nexus, cx) {
            return send_status(cx.proto, task.tag, Status::Busy, transfer_length);
        }
        self.set_job_running(task, false, transfer_length, cx.now);
    }

    /// Records in the task table that a reservation command or an EXTENDED COPY is now running. `reserves` is true if
    /// the async task that manages the LU's reservations executes the command.
    pub(super) fn set_job_running(
        &mut self,
        task: ScsiTask,
        reserves: bool,
        transfer_length: u64,
        now: Instant,
    ) {
        let ScsiTask { tag, lun, unit, stamp } = task;
        let reply = ResponseInfo {
            lun,
            offset: 0,
            writes: true,
            reserves,
            kind: Kind::Other,
            transfer_length,
            reports_abort: self.forwarding.reports_abort(),
        };
        self.table.set(tag, TaskState::Running { unit, reply, stamp, submitted: now });
    }

    /// Retries the parked and the held tasks, in CmdSN order.
    pub(super) fn unpark(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let Some(mut tags) = self.table.take_parked_tags() else { return };
        if let Some(first) = tags.first().and_then(|tag| cx.proto.task(*tag)).map(|task| task.command_sn) {
            // CmdSN wraps, but all outstanding values lie within half of its range.
            let start = first.sub(1 << 30);
            tags.sort_by_cached_key(|tag| cx.proto.task(*tag).map_or(0, |task| task.command_sn.since(start)));
        }
        for tag in tags {
            match self.table.take(tag) {
                Some(TaskState::Parked { unit, request, reply }) if request.entry.is_aborted(&unit) => {
                    end_aborted(cx.proto, tag, &unit, reply.reports_abort, reply.transfer_length);
                }
                Some(TaskState::Parked { unit, request, reply }) => {
                    self.submit(tag, unit, request, reply, cx)
                }
                Some(TaskState::Held { task, plan, data, charge }) => {
                    self.execute(task, plan, data, charge, cx)
                }
                Some(TaskState::HeldForwarded(task)) => self.restart_forwarded(tag, task, cx),
                _ => unreachable!("the task is parked"),
            }
        }
    }

    /// Starts the held-back tasks that no longer have to wait under the ORDERED and HEAD OF QUEUE rules.
    pub(super) fn advance_order(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if self.order.is_idle() {
            return;
        }
        self.order.prune(&self.table, &self.buffers, cx.proto);
        self.unpark(cx);
        self.order.prune(&self.table, &self.buffers, cx.proto);
        // Retry tasks that were blocked by one that ended during the first pass.
        if self.order.is_idle() {
            self.unpark(cx);
        }
    }

    /// Submits a task that has passed QoS admission.
    fn submit(
        &mut self,
        tag: TaskTag,
        unit: Arc<Unit>,
        mut request: Request,
        reply: ResponseInfo,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if let Err(check) = unit.scsi.admit(&request.work.op) {
            if unit.scsi.access() != AccessState::Serving {
                return self.redirect(tag, unit, request, reply, cx);
            }
            return check_condition(cx.proto, tag, &check, Some(&unit), reply.transfer_length);
        }
        if !self.order.may_start(tag, &unit, &self.table, &self.buffers, cx.proto) {
            return self.table.park(tag, unit, request, reply);
        }
        let slot = self.luns.get_mapped(reply.lun, &unit);
        if reply.writes {
            self.renew_proof(&mut request.entry, cx.now);
        }
        let stamp = request.entry;
        let is_late = reply.writes && self.needs_verdict(&stamp, cx);
        let judge = |slot: &Slot| {
            if reply.writes && self.lacks_role(slot, cx) {
                Some(Outcome::NotWriter)
            } else if is_late {
                self.judge(tag, slot, stamp.proof, cx.now, cx)
            } else {
                None
            }
        };
        // Only the verdict inside the gate is final. This one keeps a stale change from locking blocks and counting as a use.
        let hold = if reply.writes && self.is_released(&stamp, cx) {
            Some(Outcome::Late)
        } else if self.would_overtake(tag, &unit, &stamp, || blocks_of(&request.work.op).into(), cx) {
            Some(Outcome::BehindLateChange)
        } else {
            slot.filter(|_| is_late).and_then(judge)
        };
        if let Some(reason) = hold {
            return self.hold(tag, TaskState::Parked { unit, request, reply }, &reason, cx);
        }
        if let Some(slot) = slot.filter(|_| reply.writes || Check::Reads.is_on()) {
            slot.record_use(&self.nexus, || blocks_of(&request.work.op), cx.now);
        }
        let recheck = |op: &BlockOp| {
            let Some(slot @ Slot { nexus, .. }) = slot else {
                // The LUN has been unmapped, and the LU may belong to another host by now.
                return Some(Outcome::Check(Fault::LogicalUnitNotSupported.into()));
            };
            if nexus.aborts() != stamp.aborts {
                Some(Outcome::Aborted)
            } else if !nexus.is_allowed(op) {
                Some(Outcome::Conflict)
            } else if nexus.is_read_only() && op.modifies() {
                Some(Outcome::Check(Fault::WriteProtected.into()))
            } else {
                judge(slot)
            }
        };
        match cx.shard.start(&unit, &mut request, cx.inbox, tag, is_late, recheck) {
            Started::Pending => {
                self.table.set(tag, TaskState::Running { unit, reply, stamp, submitted: cx.now })
            }
            Started::Stoppable(stop) => {
                self.jobs.register(tag, stop);
                self.table.set(tag, TaskState::Running { unit, reply, stamp, submitted: cx.now });
            }
            Started::Done(Outcome::Revoked) => {
                // This daemon lost ownership of the LU during the operation, so the result must not be reported. The
                // session is reset when the connection next checks for completed operations.
                self.table.set(tag, TaskState::Running { unit, reply, stamp, submitted: cx.now });
                cx.inbox.revoke();
            }
            Started::Done(reason @ (Outcome::NotWriter | Outcome::Unconfirmed | Outcome::Moved)) => {
                self.hold(tag, TaskState::Parked { unit, request, reply }, &reason, cx);
            }
            Started::Done(outcome) => {
                if let Some(slot) = slot {
                    // Fast path: a command that needed no RADOS I/O and completed as soon as it arrived has no latency
                    // to record.
                    if matches!(outcome, Outcome::Done(Ok(_))) && cx.now == stamp.begun {
                        let stats = slot.stats(cx.service, &self.nexus.initiator().name);
                        stats.record_immediate(reply.kind, reply.transfer_length);
                    } else {
                        self.count(&reply, &outcome, &stamp, cx.now, cx);
                    }
                }
                send_outcome(cx.proto, tag, &unit, reply, outcome);
            }
            Started::Held
                if cx.has_expired(&stamp)
                    || cx.is_overdue(stamp.arrived) && unit.slow_ops.is_unresponsive() =>
            {
                // BUSY makes the host retry. Without a response the host would abort the command, and its whole session
                // would be blocked during the abort.
                debug!(lu = %unit.name, "command blocked for too long; returning BUSY");
                send_status(cx.proto, tag, Status::Busy, reply.transfer_length);
            }
            Started::Held => self.table.park(tag, unit, request, reply),
            Started::Shut => self.redirect(tag, unit, request, reply, cx),
        }
    }

    /// Handles an operation that could not be submitted because this daemon does not serve its LU.
    #[cold]
    fn redirect(
        &mut self,
        tag: TaskTag,
        unit: Arc<Unit>,
        request: Request,
        reply: ResponseInfo,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if unit.scsi.access() != AccessState::Serving {
            let task = ScsiTask { tag, lun: reply.lun, unit, stamp: request.entry };
            self.follow_lu(task, request.work.data, request.charge, cx);
        } else if cx.has_expired(&request.entry) {
            send_status(cx.proto, tag, Status::Busy, reply.transfer_length);
        } else {
            // The gate and the access state change one after the other.
            self.table.park(tag, unit, request, reply);
        }
    }

    /// Handles the outcome of a task's operation.
    pub(super) fn outcome(
        &mut self,
        tag: TaskTag,
        outcome: Outcome,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), Lost> {
        if !self.table.has(tag) {
            return Ok(()); // the task was aborted in the meantime
        }
        self.jobs.remove(tag);
        let task = self.table.take(tag);
        if let Some(TaskState::Running { unit, reply, stamp, submitted }) = &task
            && self.luns.get_mapped(reply.lun, unit).is_some()
            && !matches!(outcome, Outcome::NotWriter)
        {
            self.count(reply, &outcome, stamp, *submitted, cx);
        }
        let proto = &mut *cx.proto;
        match (task, outcome) {
            (Some(TaskState::Forwarded(forwarded)), outcome) => {
                self.complete_forwarded(tag, forwarded, outcome, cx)
            }
            // The peer daemon has finished or dropped the aborted copy's I/O, or is dead. The task can end even if the
            // result of that I/O is unknown.
            (Some(TaskState::Cancelling { unit, ended }), _) => {
                match ended {
                    Some(transfer_length) => {
                        end_aborted(proto, tag, &unit, self.forwarding.reports_abort(), transfer_length)
                    }
                    None => proto.abandon(tag),
                }
                self.complete_management(proto);
                Ok(())
            }
            (_, Outcome::Revoked) => Err(Lost),
            // The response fence is required for PREEMPT AND ABORT (RFC 7143 4.2.2.3.4) and allowed for other
            // reservation commands.
            (
                Some(TaskState::Running { unit, reply, .. }),
                Outcome::Reserved(reserve::Reply::Answer(Ok(()))),
            ) => {
                self.respond_fenced(tag, &unit, FencedStatus::Good, reply.transfer_length, proto);
                self.complete_management(proto);
                Ok(())
            }
            (
                Some(TaskState::Running { unit, reply, stamp, .. }),
                Outcome::Reserved(reserve::Reply::Displaced),
            ) => {
                // Later commands have not waited for this one.
                if !self.forwarding.is_from_peer()
                    && (cx.is_late(&stamp) || unit.scsi.access() == AccessState::Serving)
                {
                    send_moved(cx.proto, tag, &unit);
                } else {
                    let data = self.originals.parameters(tag);
                    self.follow_lu(ScsiTask { tag, lun: reply.lun, unit, stamp }, data, None, cx);
                }
                self.complete_management(cx.proto);
                Ok(())
            }
            (Some(TaskState::Running { unit, reply, .. }), outcome) => {
                send_outcome(proto, tag, &unit, reply, outcome);
                self.complete_management(proto);
                Ok(())
            }
            _ => unreachable!("outcome for a task that is not running"),
        }
    }

    /// Records a completed command in the I/O statistics.
    fn count(
        &mut self,
        reply: &ResponseInfo,
        outcome: &Outcome,
        stamp: &TaskStamp,
        submitted: Instant,
        cx: &TaskContext<'_, impl Transport>,
    ) {
        let Some(slot) = self.luns.get(reply.lun) else { return };
        let stats = slot.stats(cx.service, &self.nexus.initiator().name);
        self.unsent.record(stats, reply, outcome, stamp, submitted, cx.now);
    }

    /// Responds to an accepted task once the initiator has acknowledged all earlier statuses on the session's other
    /// connections.
    fn respond_fenced(
        &mut self,
        tag: TaskTag,
        unit: &Arc<Unit>,
        status: FencedStatus,
        transfer_length: u64,
        proto: &mut impl Transport,
    ) {
        let fenced = Fenced::new(unit, status, transfer_length, self.nexus.membership());
        if fenced.may_respond() {
            fenced.respond(tag, proto);
        } else {
            self.table.hold_fenced(tag, fenced);
        }
    }

    /// Responds to the deferred READ CAPACITY commands whose size refresh has completed or timed out.
    pub(super) fn complete_read_capacity(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        self.table.release_capacity_waits(cx.now, |tag, wait| {
            if wait.is_aborted() {
                end_aborted(cx.proto, tag, wait.unit(), self.forwarding.reports_abort(), 0);
            } else {
                wait.respond(&self.luns, self.nexus.port(), cx.proto);
            }
        });
    }
}
