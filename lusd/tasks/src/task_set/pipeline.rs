//! Takes a command from its arrival to the point where it starts, on this daemon or at the LU's owner. The
//! [parent module](super) has a diagram.

use bytes::BytesMut;
use lusd_block::barrier::{Denial, may_start};
use lusd_block::stale::Check;
use lusd_sam::{DataOut, DataOutFailure, ScsiCommand, TaskAttribute, TaskTag, Transport};
use lusd_scsi::{AccessState, CheckCondition, Context, Fault, Lun, SenseCode, SenseKey, Step, opcode};
use tracing::warn;

use super::context::TaskContext;
use super::event::Flow;
use super::luns::Slot;
use super::state::Tasks;
use super::task::{End, Halt, Intake, State, Task, Wait};
use crate::refusal::Refusal;

/// Sense code for an invalid task attribute (SAM-5 8.6.2).
const INVALID_MESSAGE_ERROR: SenseCode = SenseCode { key: SenseKey::IllegalRequest, asc: 0x49, ascq: 0 };

impl From<Denial> for End {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Aborted { is_certain: true } => Self::Cleared,
            Denial::Aborted { is_certain: false } => Refusal::Aborted.into(),
            Denial::Unmapped => Fault::LogicalUnitNotSupported.into(),
            Denial::Conflict => Refusal::Conflict.into(),
            Denial::Check(check) => check.into(),
        }
    }
}

impl Task {
    /// Returns true if this daemon serves the task's LU.
    #[inline]
    pub(super) fn is_served(&self) -> bool {
        self.unit.scsi.access() == AccessState::Serving
    }

    /// Lets a command that changes nothing count as newer than the barriers so far.
    fn renew_if_read_only(&mut self) {
        if !self.may_change() {
            self.stamp.arrival.barriers = self.unit.barriers.last();
        }
    }
}

impl Tasks {
    /// Handles a command that has just arrived.
    pub(super) fn command(
        &mut self,
        command: &ScsiCommand,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Flow {
        let lun = Lun::from_wire(command.lun.to_be_bytes());
        let Some((lun, slot)) = lun.and_then(|lun| Some((lun, self.luns.get(lun)?))) else {
            self.answer_without_lu(command, lun, cx);
            return Flow::Taken;
        };
        let since = if Check::Acknowledgement.is_on() { cx.since } else { cx.now };
        let mut task = Task::new(command, lun, slot.unit.clone(), slot.stamp(since, cx.now));
        match self.admit(&mut task, command, cx) {
            // `settle` would do the same, but passing the task by value copies it.
            Err(Halt::End(End::Good(data))) if !self.nexus.shares_session() => {
                self.finish(&task, End::Good(data), cx)
            }
            result => self.settle(task, result, cx),
        }
        if self.table.pausing.is_some() { Flow::NoMemory } else { Flow::Taken }
    }

    /// Answers a command for a LUN without an LU. Only INQUIRY, REPORT LUNS and REQUEST SENSE succeed.
    #[cold]
    fn answer_without_lu(
        &mut self,
        command: &ScsiCommand,
        lun: Option<Lun>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let context = Context { lun, port: self.nexus.port(), session: &self.luns };
        let end = match lusd_scsi::plan(&command.cdb, &context, None).map(|plan| plan.step) {
            _ if self.nexus.returns_commands() => End::NotHere,
            _ if lun.is_some_and(|lun| self.luns.is_unready(lun))
                && !opcode::is_report_luns(&command.cdb) =>
            {
                Refusal::NoOwner.into()
            }
            Err(check) => {
                self.luns.note_rejected(lun, &command.cdb);
                check.into()
            }
            Ok(_) if let Some(scan) = self.luns.as_scan(lun, &command.cdb, &self.nexus) => {
                // Linux repeats the INQUIRY, and finds the LU once the map has the scan.
                cx.service.scans.push(scan);
                Refusal::Unscanned.into()
            }
            Ok(Step::Reply(data)) => End::Data(data),
            Ok(_) => unreachable!("the device server planned a medium access without a logical unit"),
        };
        self.respond(command.tag, None, end, cx);
    }

    /// Makes the checks that a command passes only once, and then advances it.
    #[inline(always)]
    fn admit(
        &mut self,
        task: &mut Task,
        command: &ScsiCommand,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<State, Halt> {
        if !self.nexus.faces_host() {
            if let Some(state) = self.admit_from_peer(task, command, cx)? {
                return Ok(state);
            }
        } else if !task.is_served() && self.may_forward(task, cx) {
            task.clear_plan();
        } else {
            self.plan_arrival(task, cx)?;
        }
        // Commands for the LUN's previous disk may still be in the network, so a host's command counts from its proof.
        let mut sent = if self.nexus.faces_host() { task.stamp.proof.time } else { task.stamp.arrival.time };
        if let Some(received) = cx.proto.held_since(task.tag) {
            (sent, task.stamp.arrival.time, task.stamp.arrival.barriers) =
                (received, received, task.unit.barriers.last_before(received));
            task.is_copy_step = cx.proto.is_copy_step(task.tag);
            self.check_barriers(task)?;
            task.renew_if_read_only();
        }
        if self.luns.is_granted_after(task.lun, sent) && task.may_change() && Check::Mapping.is_on() {
            return Err(Refusal::Remapped.into());
        }
        self.order.register(task, self.nexus.membership());
        if task.plan.is_some()
            && task.block_op().is_none()
            && opcode::is_read_capacity(&task.cdb)
            && let Some(refresh) = task.unit.request_size_refresh(cx.now)
        {
            self.accept(task, cx)?;
            return Err(Wait::Capacity(refresh).into());
        }
        if task.plan.is_none() || self.qos.is_limited(&task.unit) {
            self.admit_to_slow_lu(task, cx)?;
        }
        self.advance(task, cx)
    }

    /// Plans a new command, unless its LU leaves this daemon at that moment.
    #[inline(always)]
    pub(super) fn plan_arrival(
        &self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        match self.plan(task, cx) {
            Err(End::Check(check)) if check.code.key == SenseKey::NotReady && !task.is_served() => {
                if self.nexus.returns_commands() {
                    return Err(End::NotHere.into());
                }
                if !self.may_forward(task, cx) {
                    return Err(check.into());
                }
                task.clear_plan();
                Ok(())
            }
            planned => Ok(planned?),
        }
    }

    /// Has the local device server decode a command. This reports a pending unit attention.
    #[inline(always)]
    pub(super) fn plan(&self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), End> {
        let slot = self.slot(task)?;
        let context = Context { lun: Some(task.lun), port: self.nexus.port(), session: &self.luns };
        let plan = loop {
            match lusd_scsi::plan(&task.cdb, &context, Some(slot.scsi())) {
                Ok(_) if task.attribute == TaskAttribute::Aca => {
                    return Err(CheckCondition::new(INVALID_MESSAGE_ERROR).into());
                }
                Ok(plan) => break task.plan.insert(plan),
                Err(check) if self.divert_attention(task, &check, cx.proto) => {}
                Err(check) => return Err(check.into()),
            }
        };
        let available = u64::from(task.write_len);
        if available != plan.transfer_out {
            let takes_data = plan.transfer_out > 0 || plan.exact_at.is_some();
            task.write_len =
                if takes_data { plan.limit_data_out(&task.unit.scsi, available)? as u32 } else { 0 };
            task.data.truncate(task.write_len as usize);
        }
        plan.limit_data_in(&task.unit.scsi, task.read_len.into());
        task.update_missing();
        Ok(())
    }

    /// Plans a command that was meant for another daemon. The LU's limits now apply here.
    #[cold]
    pub(super) fn plan_here(
        &mut self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), End> {
        self.plan(task, cx)?;
        task.renew_if_read_only();
        if task.unit.is_limited() {
            self.charge_quota(task, cx.now);
        }
        Ok(())
    }

    /// Takes a task as far as it can go: to the first thing that it must wait for, to its end, or to its start. The
    /// route is chosen last, so a task follows a move of its LU by advancing again.
    #[inline(always)]
    fn advance(&mut self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> Result<State, Halt> {
        loop {
            if task.intake == Intake::Undecided {
                self.accept(task, cx)?;
            }
            if task.stamp.is_throttled {
                return Err(Wait::Quota.into());
            }
            if task.missing > 0 {
                self.charge_read(task, cx)?;
            }
            if task.intake != Intake::Complete {
                return Err(Wait::DataOut.into());
            }
            // Each of these returns `None` after it has changed the plan.
            let started = if task.plan.is_some() { self.execute(task, cx)? } else { self.forward(task, cx)? };
            if let Some(state) = started {
                return Ok(state);
            }
        }
    }

    /// Advances a task that has waited, unless a barrier has ended it meanwhile.
    #[inline(never)]
    pub(super) fn resume(&mut self, mut task: Task, cx: &mut TaskContext<'_, impl Transport>) {
        let result = match self.check_barriers(&task) {
            Ok(()) => self.advance(&mut task, cx),
            Err(end) => Err(end.into()),
        };
        self.settle(task, result, cx);
    }

    /// Stores a task in its new state, or ends it.
    #[inline(always)]
    pub(super) fn settle(
        &mut self,
        task: Task,
        result: Result<State, Halt>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        match result {
            Ok(state) => self.table.put(task, state),
            Err(Halt::Wait(wait)) => self.wait(task, wait, cx),
            Err(Halt::End(end)) => self.end(task, end, cx),
        }
    }

    /// Returns the task's entry in the LUN table.
    #[inline]
    pub(super) fn slot(&self, task: &Task) -> Result<&Slot, End> {
        self.luns.get_mapped(task.lun, &task.unit).ok_or_else(|| self.end_without_slot(task))
    }

    /// Returns the end of a task whose `Unit` is no longer in the LUN table. If the LUN still leads to the same LU, the
    /// daemon has only replaced that LU's state, and the host must repeat the command.
    #[cold]
    pub(super) fn end_without_slot(&self, task: &Task) -> End {
        if self.is_mapped(task) { Refusal::Moved.into() } else { Denial::Unmapped.into() }
    }

    /// Returns true if the task's LUN still leads to its LU.
    pub(super) fn is_mapped(&self, task: &Task) -> bool {
        self.luns.get(task.lun).is_some_and(|slot| slot.unit.id == task.unit.id)
    }

    /// Fails if a barrier has ended a task that has not started. A command that changes nothing may count as newer than
    /// the barrier of another daemon.
    pub(super) fn check_barriers(&self, task: &Task) -> Result<(), End> {
        match may_start(&task.unit, self.slot(task)?.nexus.as_handle(), task.stamp.arrival, None) {
            Err(Denial::Aborted { is_certain: false }) if !task.may_change() => Ok(()),
            checked => Ok(checked?),
        }
    }

    /// Prepares a task for the next owner of its LU. A peer's task returns to that peer instead.
    #[cold]
    pub(super) fn follow_lu(&self, task: &mut Task, cx: &TaskContext<'_, impl Transport>) -> Result<(), End> {
        self.check_barriers(task)?;
        if self.nexus.returns_commands() {
            return Err(End::NotHere);
        }
        if !task.is_served() && self.forwarder(&task.unit, cx).is_none() {
            return Err(task.unit.scsi.not_serving_sense(Some(&self.slot(task)?.nexus)).into());
        }
        task.clear_plan();
        Ok(())
    }

    /// Tells the transport what to do with a task's Data-Out, once there is memory for the unsolicited part.
    #[inline(always)]
    fn accept(&mut self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), Halt> {
        if task.write_len > 0 {
            return self.accept_data(task, cx);
        }
        cx.proto.accept(task.tag, DataOut::None);
        task.intake = Intake::Complete;
        Ok(())
    }

    /// Like [`Tasks::accept`], for a task that has Data-Out.
    #[inline]
    fn accept_data(&mut self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), Halt> {
        let (tag, len) = (task.tag, task.write_len);
        self.charge_write(task, cx)?;
        if task.missing == 0
            && let Some(data) = cx.proto.accept_whole(tag, len)
        {
            (task.data, task.intake) = (lusd_block::buffer::copied(data), Intake::Complete);
            return Ok(());
        }
        let data_out = if task.missing > 0 {
            DataOut::Hold { len, buf: lusd_block::buffer::with_capacity(task.unsolicited_bytes()) }
        } else {
            DataOut::Receive { len, buf: lusd_block::buffer::with_capacity(len as usize) }
        };
        cx.proto.accept(tag, data_out);
        task.intake = Intake::Receiving;
        Ok(())
    }

    /// Handles the arrival of a task's complete Data-Out.
    pub(super) fn data_out(
        &mut self,
        tag: TaskTag,
        data: BytesMut,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if self.nexus.shares_session() && matches!(self.table.get(tag), Some((_, State::Held(_)))) {
            // The task has failed while its data was arriving.
            return;
        }
        let Some((mut task, State::Waiting(..))) = self.table.take(tag) else {
            unreachable!("data-out for a task that does not wait for it")
        };
        // A forwarder has the data whether or not its host still waits.
        if self.nexus.faces_host() {
            cx.note_data_out(&mut task.stamp, task.unsolicited_len < task.write_len);
        }
        let for_data = cx.now.saturating_duration_since(task.stamp.accepted);
        task.stamp.for_data_us = u32::try_from(for_data.as_micros()).unwrap_or(u32::MAX);
        self.request_limit.note_arrival(task.request_bytes(), cx.now);
        (task.data, task.intake) = (data.freeze(), Intake::Complete);
        self.resume(task, cx);
    }

    /// Ends a task whose Data-Out could not be received.
    pub(super) fn data_out_failed(
        &mut self,
        tag: TaskTag,
        condition: DataOutFailure,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        match self.table.take(tag) {
            Some((task, State::Draining(_, end))) => self.end(task, *end, cx),
            Some((task, state @ State::Held(_))) => self.table.put(task, state),
            Some((task, State::Waiting(..))) => {
                warn!(lu = %task.unit.name, ?condition, "failed to receive write data");
                let (_, asc, ascq) = condition.sense();
                self.end(
                    task,
                    CheckCondition::new(SenseCode { key: SenseKey::AbortedCommand, asc, ascq }).into(),
                    cx,
                );
            }
            _ => unreachable!("data-out for a task that does not wait for it"),
        }
        self.complete_management(cx.proto);
    }
}
