//! Forwards commands for LUs that another daemon serves. A command is sent only after all of its Data-Out has arrived.
//! The owner's response is delivered to the connection's inbox, like the outcome of a local operation.
//!
//! This daemon answers REPORT TARGET PORT GROUPS, so it alone reports that the ALUA states have changed. The owner reports
//! the same move again, as 2A/06 or as the POWER ON of a nexus that is new there. The command is then sent once more.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::LuId;
use lusd_block::lu::Unit;
use lusd_block::shard::inbox::Outcome;
use lusd_block::stale::is_older;
use lusd_block::stale::limits::ANSWER_REPORT_INTERVAL;
use lusd_block::waiters::Urgency;
use lusd_block::work::{TaskStamp, Work};
use lusd_block::{buffer, qos};
use lusd_sam::{CommandResult, DataOut, ScsiCommand, TaskAttribute, TaskTag, Transport};
use lusd_scsi::{AccessState, Context, Fault, Lun, SenseData, SenseKey, Status, Step, UnitAttention, opcode};
use tracing::debug;

use super::Tasks;
use super::forwarding::{self, ForwardedTask, LocalParts, not_here};
use super::luns::Slot;
use super::qos::Demand;
use super::task::{Flow, Lost, ScsiTask, TaskContext, TaskState};
use super::window::share_of_slow_lus;
use crate::forward::{ForwardHeader, Forwarder, MOVED, UNCONFIRMED, is_remote, is_returned};
use crate::response::{check_condition, good, send_moved, send_status};
use crate::writer::RoleRequest;

/// A command that has been at a limited LU's owner for this long is taken to be throttled.
const THROTTLED_AFTER: Duration = Duration::from_millis(250);

fn is_attention(answer: &CommandResult) -> bool {
    SenseData::new(&answer.sense).is_some_and(|sense| sense.has_key(SenseKey::UnitAttention))
}

/// Returns true if commands for `unit` may wait long: for QoS at the owner, or for an owner.
fn is_slow(unit: &Unit, forwarder: &Forwarder) -> bool {
    unit.is_limited() || forwarder.is_owner_unknown(&unit.id)
}

impl Tasks {
    /// Forwards a command for an LU that this daemon does not serve. If the command came from a peer daemon, rejects it
    /// instead, because a command is forwarded only once. Returns `None` if the command should be handled locally.
    #[cold]
    pub(super) fn forward(
        &mut self,
        command: &ScsiCommand,
        since: Instant,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Option<Flow> {
        let lun = Lun::from_wire(command.lun.to_be_bytes());
        let slot = lun.and_then(|lun| self.luns.get(lun));
        if self.forwarding.is_from_peer() {
            let wanted: Option<LuId> =
                command.note.as_deref().map(|note| ForwardHeader::from_note(note).unit);
            let serves =
                |slot: &Slot| Some(slot.unit.id) == wanted && slot.unit.scsi.access() == AccessState::Serving;
            if let Some(slot) = slot.filter(|slot| serves(slot)) {
                let request = RoleRequest::from_cdb(&command.cdb)?;
                let candidate = self.candidate(slot, cx.service)?;
                let (unit, mut stamp) = (slot.unit.clone(), slot.stamp(since, cx.now));
                forwarding::apply_header(&mut stamp, command, cx);
                self.start_role_request(
                    ScsiTask { tag: command.tag, lun: lun?, unit, stamp },
                    candidate,
                    request,
                    cx,
                );
                return Some(Flow::Taken);
            }
            // Only the next owner counts a probe. Two forwarders would keep renewing each other's reports.
            if let Some(Slot { unit, .. }) = slot.filter(|slot| Some(slot.unit.id) == wanted)
                && unit.scsi.access() == AccessState::Transitioning
            {
                let is_urgent = command.attribute == TaskAttribute::HeadOfQueue;
                unit.waiters.report(if is_urgent { Urgency::Io } else { Urgency::PathCheck });
            }
            not_here(cx.proto, command.tag);
            return Some(Flow::Taken);
        }
        let slot = slot?;
        let forwarder = self.forwarding.forwarder(&slot.unit, &self.nexus, cx)?;
        // Answer discovery commands such as INQUIRY locally: every daemon gives the same response, and some hosts send
        // them while an LU has no owner.
        if opcode::is_discovery(&command.cdb)
            || forwarder.is_owner_lost(&slot.unit, command.lun, &command.cdb)
        {
            return None;
        }
        if self.has_path_attention(slot) {
            // The local device server reports the unit attention.
            return None;
        }
        if let Some(membership) = self.nexus.membership().filter(|_| opcode::is_read_or_write(&command.cdb)) {
            membership.handle().count_forwarded_io();
        }
        let (unit, tag) = (slot.unit.clone(), command.tag);
        let mut stamp = slot.stamp(since, cx.now);
        if let Some(lun) = lun {
            self.qos.record_use(lun);
        }
        let len = forwarding::buffer_len(command);
        let cost = qos::bytes_of_command(&command.cdb, len);
        // Path checks, reservation commands and heartbeats are few, and must get through.
        if cost.is_some()
            && !opcode::is_lock_update(&command.cdb)
            && !self.fits_window(&unit, &forwarder, &mut stamp, cx)
        {
            send_status(cx.proto, tag, Status::TaskSetFull, 0);
            return Some(Flow::Taken);
        }
        if self.qos.is_limited(&unit)
            && let Some(bytes) = cost
        {
            stamp.is_throttled = self.throttle(Demand::of(command, &unit, bytes), cx.now);
        }
        let Some(forwarded) =
            ForwardedTask::new(command, &unit, stamp, is_slow(&unit, &forwarder), &self.table, cx)
        else {
            self.reject_no_memory(tag, &unit, len as usize, cx);
            return Some(Flow::Taken);
        };
        self.forwarding.register(&forwarded);
        let missing = forwarded.missing();
        self.buffers.note_missing(missing);
        if forwarded.is_collecting() {
            self.table.set(tag, TaskState::Forwarded(forwarded));
            let buf = buffer::with_capacity(len as usize);
            let hold = missing > 0;
            cx.proto
                .accept(tag, if hold { DataOut::Hold { len, buf } } else { DataOut::Receive { len, buf } });
        } else {
            cx.proto.accept(tag, DataOut::None);
            self.advance_forwarded(tag, forwarded, cx);
        }
        Some(Flow::Taken)
    }

    /// Keeps a part of the command window for the session's other LUs. A command beyond the share of `unit` may wait only
    /// briefly, and is refused (false) if the LU is already known to be slow.
    fn fits_window(
        &self,
        unit: &Arc<Unit>,
        forwarder: &Forwarder,
        stamp: &mut TaskStamp,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        let share = share_of_slow_lus(cx.proto);
        if !self.qos.uses_several_luns() || cx.proto.tasks_len() <= share {
            return true;
        }
        // All LUs without an owner have one share together, and so have all LUs with limits.
        let lacks_owner = forwarder.is_owner_unknown(&unit.id);
        let others = || {
            forwarding::forwarded_tasks(&self.table).filter(|task| {
                Arc::ptr_eq(task.unit(), unit)
                    || unit.is_limited() && task.unit().is_limited()
                    || lacks_owner && forwarder.is_owner_unknown(&task.unit().id)
            })
        };
        if others().count() < share {
            true
        } else if self.qos.is_limited(unit) {
            let is_throttled = |task: &ForwardedTask| {
                Arc::ptr_eq(task.unit(), unit) && is_older(task.stamp.begun, THROTTLED_AFTER, cx.now)
            };
            !(unit.is_limited() && self.nexus.profile().has_task_set_full && others().any(is_throttled))
        } else {
            stamp.may_wait = false;
            !others().any(|task| cx.is_overdue(task.stamp.arrived))
        }
    }

    /// Returns true if this daemon must answer the next command for another daemon's LU with a unit attention.
    fn has_path_attention(&self, slot: &Slot) -> bool {
        slot.nexus.keep_path_attentions(&slot.unit.scsi) && self.nexus.profile().has_unit_attentions
    }

    /// Returns BUSY for a command that cannot get `bytes` of buffer memory.
    fn reject_no_memory(
        &mut self,
        tag: TaskTag,
        unit: &Unit,
        bytes: usize,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        debug!(lu = %unit.name, bytes, "no buffer memory for a forwarded command");
        send_status(cx.proto, tag, Status::Busy, 0);
        self.qos.shrink_window(unit, cx);
    }

    /// Sends a forwarded task, unless it still waits for QoS quota, memory or Data-Out.
    pub(super) fn advance_forwarded(
        &mut self,
        tag: TaskTag,
        forwarded: Box<ForwardedTask>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if forwarded.is_sent() {
            return self.send_forwarded(tag, forwarded, cx);
        }
        self.buffers.note_missing(forwarded.missing());
        self.table.set(tag, TaskState::Forwarded(forwarded));
    }

    /// Reserves buffer memory for waiting forwarded tasks, oldest first. They never use the buffer pool's emergency
    /// reserve, because their LU may be unresponsive.
    pub(super) fn charge_forwarded(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        for tag in forwarding::waiting_for_memory(&self.table) {
            let Some(TaskState::Forwarded(mut forwarded)) = self.table.take(tag) else {
                unreachable!("the task is being forwarded")
            };
            if cx.has_expired(&forwarded.stamp) {
                self.reject_no_memory(tag, forwarded.unit(), forwarded.missing(), cx);
                continue;
            }
            let unit = forwarded.unit();
            let forwarder = self.forwarding.forwarder(unit, &self.nexus, cx);
            if !forwarder.is_some_and(|forwarder| is_slow(unit, &forwarder))
                || !forwarding::has_memory_share(
                    unit,
                    forwarded.missing(),
                    forwarded.stamp.begun,
                    &self.table,
                    cx,
                )
            {
                forwarded.try_charge(cx.memory);
            }
            if forwarded.missing() == 0 && forwarded.is_collecting() {
                cx.proto.solicit(tag);
            }
            self.advance_forwarded(tag, forwarded, cx);
        }
    }

    /// Sends a task that has all of its memory and Data-Out, or executes it locally if the LU has moved to this daemon.
    fn send_forwarded(
        &mut self,
        tag: TaskTag,
        forwarded: Box<ForwardedTask>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let Some(forwarder) = self.forwarding.forwarder(forwarded.unit(), &self.nexus, cx) else {
            return self.execute_locally(tag, *forwarded, cx);
        };
        let Some(mut forwarded) = self.clear_for_sending(tag, forwarded, cx) else { return };
        if self.forwarding.next_report.is_none() && forwarded.may_change() {
            self.forwarding.next_report = Some(cx.now + ANSWER_REPORT_INTERVAL);
        }
        forwarded.send(tag, forwarder, cx);
        self.table.set(tag, TaskState::Forwarded(forwarded));
    }

    /// Handles the outcome of a forwarded command. An error means that the session must be reset.
    pub(super) fn complete_forwarded(
        &mut self,
        tag: TaskTag,
        mut forwarded: Box<ForwardedTask>,
        outcome: Outcome,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), Lost> {
        match outcome {
            _ if forwarded.has_host_timed_out() => {
                check_condition(cx.proto, tag, &Fault::CopyAborted.into(), Some(forwarded.unit()), 0);
            }
            // The command was aborted, and the peer has finished or dropped it, or is dead. The task can end even if
            // its result is unknown.
            _ if forwarded.is_cancelled() => cx.proto.abandon(tag),
            Outcome::Revoked => return Err(Lost),
            Outcome::Forwarded(answer)
                if !self.nexus.profile().has_unit_attentions && is_attention(&answer) =>
            {
                cx.proto.report(forwarded.command().lun, &answer.sense);
                self.restart_forwarded(tag, forwarded, cx);
            }
            Outcome::Forwarded(answer) if self.is_duplicate_attention(&forwarded, &answer, cx) => {
                self.repeat_forwarded(tag, forwarded, cx);
            }
            Outcome::Forwarded(answer) if is_returned(&answer, MOVED) => {
                send_moved(cx.proto, tag, forwarded.unit())
            }
            Outcome::Forwarded(answer)
                if is_returned(&answer, UNCONFIRMED) && self.may_resend(&forwarded) =>
            {
                forwarded.is_asked = true;
                self.restart_forwarded(tag, forwarded, cx);
            }
            Outcome::Forwarded(answer) => {
                let is_busy = [Status::TaskSetFull as u8, Status::Busy as u8].contains(&answer.status);
                forwarded.relay_response(tag, *answer, cx.proto);
                if is_busy {
                    self.qos.shrink_window(forwarded.unit(), cx);
                }
            }
            // The LU's owner was not reached in time. Answer TEST UNIT READY locally, so that its sense data reports
            // the path state.
            Outcome::Late if forwarded.is_path_check() => self.execute_locally(tag, *forwarded, cx),
            Outcome::Late => send_status(cx.proto, tag, Status::Busy, 0),
            Outcome::ExecuteLocally if !forwarded.is_overtaken.get() => {
                self.execute_locally(tag, *forwarded, cx)
            }
            Outcome::ExecuteLocally | Outcome::Moved => send_moved(cx.proto, tag, forwarded.unit()),
            _ => unreachable!("outcome of a local operation for a forwarded task"),
        }
        self.complete_management(cx.proto);
        Ok(())
    }

    fn slot_of(&self, forwarded: &ForwardedTask) -> Option<&Slot> {
        self.luns.get_mapped(Lun::from_wire(forwarded.command().lun.to_be_bytes())?, forwarded.unit())
    }

    /// Returns true if the owner's response is a unit attention that the host gets, or has had, from elsewhere. Also
    /// records when the host is past the POWER ON of its nexus.
    fn is_duplicate_attention(
        &self,
        forwarded: &ForwardedTask,
        answer: &CommandResult,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        let Some(slot) = self.slot_of(forwarded) else { return false };
        let is_good = answer.status == Status::Good as u8;
        let is_in_data = is_good && opcode::is_request_sense(&forwarded.command().cdb);
        let attention = SenseData::new(if is_in_data { &answer.data } else { &answer.sense })
            .filter(|sense| sense.has_key(SenseKey::UnitAttention));
        let is_first = (is_good || attention.is_some()) && slot.nexus.take_power_on(&slot.unit.scsi);
        let Some(sense) = attention else { return false };
        let is_power_on = sense.has_code(UnitAttention::PowerOn.code());
        if !is_power_on && !sense.has_code(UnitAttention::AsymmetricAccessStateChanged.code()) {
            return false;
        }
        // Without a move, POWER ON stands for a cold reset, or for the events that a lost peer session has missed.
        let forwarder = self.forwarding.forwarder(forwarded.unit(), &self.nexus, cx);
        let has_moved = forwarder.is_none_or(|forwarder| forwarder.take_owner_changed(&forwarded.unit().id));
        !is_power_on || has_moved && !is_first
    }

    /// Returns false for an overtaken change, and beside an ORDERED command. Later commands may already be at the owner, and only the host can restore
    /// the order.
    fn may_resend(&self, forwarded: &ForwardedTask) -> bool {
        let overtakes = |(_, other): (TaskTag, &TaskState)| match other {
            TaskState::Forwarded(other) => other.is_ordered() || forwarded.is_ordered(),
            _ => false,
        };
        !forwarded.is_overtaken.get() && !self.table.iter().any(overtakes)
    }

    /// Repeats a command that the owner has refused with a duplicate unit attention.
    #[cold]
    fn repeat_forwarded(
        &mut self,
        tag: TaskTag,
        forwarded: Box<ForwardedTask>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if !self.may_resend(&forwarded) {
            return send_moved(cx.proto, tag, forwarded.unit());
        }
        self.restart_forwarded(tag, forwarded, cx);
    }

    /// Starts a task that no daemon has started, unless this daemon now has a unit attention for it. The task keeps its
    /// age, and is charged to the host's QoS limits only once.
    pub(super) fn restart_forwarded(
        &mut self,
        tag: TaskTag,
        mut forwarded: Box<ForwardedTask>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if is_remote(forwarded.unit())
            && self.slot_of(&forwarded).is_some_and(|slot| !self.has_path_attention(slot))
        {
            forwarded.renew_cancel_token();
            self.send_forwarded(tag, forwarded, cx);
        } else {
            self.execute_locally(tag, *forwarded, cx);
        }
    }

    /// Executes a command locally that was originally going to be forwarded.
    fn execute_locally(
        &mut self,
        tag: TaskTag,
        forwarded: ForwardedTask,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let LocalParts { unit, command, mut data, charge, stamp } = forwarded.into_local_parts();
        let lun = Lun::from_wire(command.lun.to_be_bytes());
        let slot = lun.and_then(|lun| self.luns.get_mapped(lun, &unit));
        let context = Context { lun, port: self.nexus.port(), session: &self.luns };
        let mut plan = loop {
            match lusd_scsi::plan(command.cdb.as_slice(), &context, slot.map(Slot::scsi)) {
                Ok(plan) => break plan,
                Err(check) if self.divert_attention(command.lun, &check, cx.proto) => {}
                Err(check) => return check_condition(cx.proto, tag, &check, Some(&unit), 0),
            }
        };
        if plan.transfer_out > 0 || plan.exact_at.is_some() {
            match plan.limit_data_out(&unit.scsi, data.len() as u64) {
                Ok(wanted) => data.truncate(wanted as usize),
                Err(check) => return check_condition(cx.proto, tag, &check, Some(&unit), plan.transfer_out),
            }
        }
        let edtl = u64::from(command.expected_data_transfer_length);
        plan.limit_data_in(&unit.scsi, if command.read { edtl } else { 0 });
        let Some(lun) = lun.filter(|_| slot.is_some()) else {
            return match plan.step {
                Step::Reply(data) => good(cx.proto, tag, data, plan.transfer_in),
                _ => unreachable!("the device server planned a medium access without a logical unit"),
            };
        };
        let missing = match &plan.step {
            Step::Block(op) if unit.reads_into_buffers() => Work::read_bytes_of(op),
            _ => 0,
        };
        // The memory already reserved covers either the write data or the read buffer. A compare command needs both.
        let missing = if data.is_empty() { missing.saturating_sub(edtl as usize) } else { missing };
        self.order.register(&command, &unit, self.nexus.membership());
        self.originals.save(&command);
        let mut task = ScsiTask { tag, lun, unit, stamp };
        if task.unit.is_limited() {
            self.apply_limits(&command, &mut task, &plan, cx.now);
        }
        if missing > 0 {
            self.buffers.note_missing(missing);
            return self.table.set(tag, TaskState::WaitBuffer { task, plan, data, charge, missing });
        }
        self.execute(task, plan, data, charge, cx);
    }
}
