//! Starts a command on this daemon.

use std::mem::{replace, take};

use bytes::Bytes;
use lusd_block::reserve::{QueuedChange, is_query};
use lusd_block::shard::inbox::Outcome;
use lusd_block::shard::operations::Started;
use lusd_block::stale::{ALL_BLOCKS, Check, blocks_of};
use lusd_block::stats::io::Kind;
use lusd_block::work::RequestRef;
use lusd_sam::Transport;
use lusd_scsi::{BlockOp, NextStep, Parameters, Plan, ReserveRequest, SenseKey, Step};

use super::context::TaskContext;
use super::stale::judge_copy_write;
use super::state::Tasks;
use super::task::{End, Halt, Operation, State, Task, Wait};
use crate::refusal::Refusal;

/// Returns the state of a reservation command or an EXTENDED COPY that has just started.
pub(super) fn running_job(reserves: bool, cx: &TaskContext<'_, impl Transport>) -> State {
    State::Running(Operation { submitted: cx.now, offset: 0, kind: Kind::Other, writes: true, reserves })
}

impl Task {
    /// Replaces the step of a planned task, and returns the previous one.
    pub(super) fn replace_step(&mut self, step: Step) -> Step {
        replace(&mut self.plan.as_mut().expect("the task is planned").step, step)
    }
}

/// Returns the block operation of a task's plan.
#[inline]
fn block_op_mut(plan: &mut Option<Plan>) -> &mut BlockOp {
    let Some(Plan { step: Step::Block(op), .. }) = plan else { unreachable!("not a block operation") };
    op
}

impl Tasks {
    /// Executes a planned task that has all of its memory and Data-Out. Returns `None` if the plan has changed instead.
    #[inline(always)]
    pub(super) fn execute(
        &mut self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        match task.plan.as_mut().map(|plan| &mut plan.step) {
            Some(Step::Block(_)) => self.submit(task, cx),
            Some(Step::Reply(data)) => Err(End::Good(take(data)).into()),
            _ => self.execute_outside_gate(task, cx),
        }
    }

    /// Executes a command that takes effect outside the gate, or whose block operation is in its parameter list.
    #[cold]
    fn execute_outside_gate(
        &mut self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        if task.is_served() {
            self.judge_plan(task, cx)?;
        } else if self.nexus.returns_commands() || self.forwarder(&task.unit, cx).is_some() {
            self.follow_lu(task, cx)?;
            return Ok(None);
        }
        match task.replace_step(Step::Reply(Bytes::new())) {
            Step::Reserve(request) => self.start_reservation(task, Some(request), cx).map(Some),
            Step::Parameters(parameters) => self.apply_parameters(task, parameters, cx),
            Step::Reply(_) | Step::Block(_) => unreachable!("handled by the caller"),
        }
    }

    fn apply_parameters(
        &mut self,
        task: &mut Task,
        parameters: Parameters,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        let sets_mode = parameters.sets_mode();
        match parameters.finish(self.slot(task)?.scsi(), &task.data) {
            Ok(NextStep::Done) if sets_mode => self.start_reservation(task, None, cx).map(Some),
            Ok(NextStep::Done) => Err(End::Good(Bytes::new()).into()),
            Ok(NextStep::Block(op)) => {
                task.replace_step(Step::Block(op));
                self.charge_quota(task, cx.now);
                Ok(None)
            }
            Ok(NextStep::Copy(copy)) => {
                let remote = |lun, arrival, abort: &_| self.remote_lu(lun, arrival, abort, cx);
                let job = super::jobs::start_copy(task, copy, &self.luns, &self.nexus, remote, cx)?;
                self.jobs.register_copy(task.tag, job);
                Ok(Some(running_job(false, cx)))
            }
            Ok(NextStep::Conflict) => Err(Refusal::Conflict.into()),
            Ok(NextStep::Reserve(request)) => self.start_reservation(task, Some(request), cx).map(Some),
            Err(check)
                if !task.is_served()
                    && (check.code.key == SenseKey::NotReady
                        || self.divert_attention(task, &check, cx.proto)) =>
            {
                task.plan = None;
                self.follow_lu(task, cx)?;
                Ok(None)
            }
            Err(check) => Err(check.into()),
        }
    }

    /// Starts a reservation command or, without a `request`, persists the settings changed by MODE SELECT.
    fn start_reservation(
        &mut self,
        task: &Task,
        request: Option<ReserveRequest>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<State, Halt> {
        if matches!(request, Some(ReserveRequest::Reserve)) {
            self.note_reserve(task);
        }
        let slot = self.luns.get_mapped(task.lun, &task.unit).ok_or_else(|| self.end_without_slot(task))?;
        let changes = !request.as_ref().is_some_and(is_query);
        if changes {
            slot.record_use(&self.nexus, || &[ALL_BLOCKS], cx.now);
        }
        let candidate = changes.then(|| self.candidate(slot, cx.service)).flatten();
        // MODE SELECT has already taken effect.
        let change = (changes && request.is_some()).then(|| {
            QueuedChange::new(
                self.change(slot, task.stamp.proof, cx),
                self.link_proof(&task.stamp, cx),
                cx.stall_bound(),
            )
        });
        self.jobs.start_reservation(
            task,
            (slot, &self.nexus.port().target_name),
            request,
            change,
            candidate,
            cx,
        );
        Ok(running_job(true, cx))
    }

    /// Submits a block operation.
    #[inline(always)]
    fn submit(
        &mut self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        if !task.is_served() {
            self.follow_lu(task, cx)?;
            return Ok(None);
        }
        self.window.record_use(task.lun);
        task.check_room(cx)?;
        self.order.check(task, &self.table)?;
        let slot = self.luns.get_mapped(task.lun, &task.unit).ok_or_else(|| self.end_without_slot(task))?;
        let op = block_op_mut(&mut task.plan);
        let (offset, kind, writes) =
            (op.ranges().first().map_or(0, |range| range.offset), Kind::of(op), op.modifies());
        if writes {
            self.renew_proof(&mut task.stamp, cx.now);
            self.check_link(task, cx)?;
        }
        self.check_late_changes(task, cx)?;
        let is_copy_write = writes && task.is_copy_step;
        let written = if is_copy_write { task.stamp.arrival.time } else { cx.now };
        let late_copy = (is_copy_write && cx.is_overdue(written)).then(|| task.blocks());
        let (tag, is_late) = (task.tag, late_copy.is_some() || writes && self.needs_ruling(&task.stamp, cx));
        let judge = || {
            if let Some(blocks) = &late_copy {
                judge_copy_write(slot, blocks, written + cx.stall_bound())?;
            }
            if writes && self.lacks_role(slot, cx) {
                return Err(Wait::Role.into());
            }
            if is_late { self.judge(tag, slot, task.stamp.proof, cx.now, cx) } else { Ok(()) }
        };
        // Only the ruling inside the gate is final. This one keeps a stale change from locking blocks and counting as a use.
        if is_late {
            judge()?;
        }
        let op = block_op_mut(&mut task.plan);
        if writes || Check::Reads.is_on() {
            slot.record_use(&self.nexus, || blocks_of(op), cx.now);
        }
        if writes {
            slot.unit.uses.record_write(slot.user(&self.nexus), blocks_of(op), written);
        }
        let request = RequestRef { op, data: &mut task.data, charge: &mut task.charge, entry: &task.stamp };
        let version = task.unit.gate.version();
        let operation = || Operation { submitted: cx.now, offset, kind, writes, reserves: false };
        match cx.shard.start((&task.unit, slot.nexus.as_handle()), request, cx.inbox, tag, is_late, judge) {
            Started::Pending => Ok(Some(State::Running(operation()))),
            Started::Stoppable(stop) => {
                self.jobs.register_flag(tag, stop);
                Ok(Some(State::Running(operation())))
            }
            Started::Done(Outcome::Revoked) => {
                // The result must not be reported. The session is reset when the connection next looks for outcomes.
                cx.inbox.revoke();
                task.charge = None;
                Ok(Some(State::Running(operation())))
            }
            // Fast path: a command that completed as soon as it arrived has no latency to record.
            Started::Done(Outcome::Done(Ok(data))) if cx.now == task.stamp.accepted => {
                slot.stats(cx.service, &self.nexus.initiator().name)
                    .record_immediate(kind, task.transfer_length());
                Err(End::Good(data).into())
            }
            Started::Done(Outcome::NoRoom(request)) => Err(self.take_back(task, *request, operation(), cx)),
            Started::Done(outcome) => Err(self.conclude(task, operation(), outcome, cx).into()),
            Started::Stopped(halt) => Err(halt),
            _ if !task.is_served() => Ok(self.follow_lu(task, cx).map(|()| None)?),
            Started::Denied(denial) => {
                slot.stats(cx.service, &self.nexus.initiator().name).record_failure();
                Err(denial.into())
            }
            // The gate and the access state change one after the other, so a shut gate is waited for too.
            Started::Held | Started::Shut => Err(Wait::Gate(version).into()),
        }
    }
}
