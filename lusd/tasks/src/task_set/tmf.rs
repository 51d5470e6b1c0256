//! Task management functions (RFC 7143 11.5, SAM-5 7). A function completes once the affected tasks have ended. A task
//! in flight in RADOS cannot be cancelled. It is orphaned ([`Shard::orphan`]) and counts as ended at once: it sends no
//! response, and its blocks stay range-locked until RADOS completes it. To an initiator it is indistinguishable from a
//! task that finished earlier.
//!
//! [`Shard::orphan`]: lusd_block::shard::Shard::orphan
//!
//! Multi-task functions also wait for Data-Out that was already requested (RFC 7143 4.2.3.3), unless the session uses
//! FastAbort (4.2.3.4). Some initiators never send that data, so the wait has a timeout. This is safe because target
//! transfer tags are not reused and late data is discarded.
//!
//! A reset through a read-only LUN mapping affects only the requesting nexus. It still completes, because initiators
//! send it during error recovery.
//!
//! In a session with several connections, a function affects the tasks on all of them. The response to a multi-task
//! function waits until the initiator has acknowledged everything sent earlier on the other connections. Otherwise an
//! aborted task's response could arrive after the function's response (4.2.2.3.3).

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_sam::{Referenced, TaskInfo, TaskTag, TmfFunction, TmfRequest, TmfResponse, Transport};
use lusd_scsi::{AccessState, Lun, UnitAttention};
use tracing::info;

use super::Tasks;
use super::luns::Slot;
use super::management::{Lookup, Waits};
use super::task::{TaskContext, TaskState};
use crate::registry::ConnectionHandle;
use crate::response::end_aborted;
use crate::session::{Abort, AbortOne, Query, SiblingMessage};

/// How long a task management function waits for outstanding Data-Out.
const DATA_OUT_TIMEOUT: Duration = Duration::from_secs(1);

impl Tasks {
    /// Handles a task management function request.
    pub(super) fn task_management(&mut self, request: &TmfRequest, cx: &mut TaskContext<'_, impl Transport>) {
        let lun = Lun::from_wire(request.lun.to_be_bytes());
        let slot = lun.and_then(|lun| self.luns.get(lun));
        let unit = slot.map(|slot| slot.unit.clone());
        info!(function = ?request.function, ?lun, lu = unit.as_ref().map(|unit| unit.name.as_str()), "task management");
        let tag = request.command_id;
        let is_stale = |slot| self.is_stale_reset(slot, cx);
        match request.function {
            TmfFunction::LogicalUnitReset if slot.is_some_and(is_stale) => {
                cx.proto.tmf_response(tag, TmfResponse::FunctionRejected);
            }
            TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset if cx.is_overdue(cx.since) => {
                cx.proto.tmf_response(tag, TmfResponse::FunctionRejected);
            }
            TmfFunction::AbortTask => match request.referenced {
                Referenced::Task(task) => {
                    let tasks = if self.abort_task(task, None, cx) { vec![task] } else { vec![] };
                    self.await_function(request, tasks, Waits::default(), cx.proto);
                }
                // The command has not arrived and will never be executed, so it counts as aborted (RFC 7143 11.5.1 b).
                Referenced::NotReceived => cx.proto.tmf_response(tag, TmfResponse::FunctionComplete),
                Referenced::NotInTask | Referenced::Nothing => self.abort_on_siblings(request, cx.proto),
            },
            // Each nexus has its own task set (TST=001b), so CLEAR TASK SET is the same as ABORT TASK SET (SAM-5 7.5).
            TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet => {
                let Some(unit) = unit else {
                    return cx.proto.tmf_response(tag, TmfResponse::LunDoesNotExist);
                };
                self.abort_task_set(request, Some(&unit), Waits::default(), cx);
            }
            TmfFunction::LogicalUnitReset => {
                let (Some(slot), Some(unit)) = (slot, unit) else {
                    return cx.proto.tmf_response(tag, TmfResponse::LunDoesNotExist);
                };
                if self.forwarding.is_from_peer() && unit.scsi.access() != AccessState::Serving {
                    // This daemon no longer serves the LU. Reject the reset, so that the forwarding daemon looks up the
                    // LU's owner again.
                    return cx.proto.tmf_response(tag, TmfResponse::FunctionRejected);
                }
                let waits = Waits::default();
                if !self.forwarding.forward_tmf(&unit, request.function, &waits, &self.luns, &self.nexus, cx)
                {
                    reset_lun(slot, UnitAttention::DeviceReset, &waits, cx);
                }
                self.abort_task_set(request, Some(&unit), waits, cx);
            }
            // A cold reset drops the sessions of all hosts. RFC 7143 11.5.1 makes it subject to access controls.
            TmfFunction::TargetColdReset if !self.may_reset_cold() => {
                cx.proto.tmf_response(tag, TmfResponse::FunctionAuthorizationFailed);
            }
            TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset => {
                let attention = match request.function {
                    TmfFunction::TargetWarmReset => UnitAttention::BusReset,
                    _ => UnitAttention::PowerOn,
                };
                let waits = Waits::default();
                for slot in self.luns.slots() {
                    // For an LU served elsewhere, forward the target reset as a reset of that LU only.
                    let function = TmfFunction::LogicalUnitReset;
                    if !self.forwarding.forward_tmf(&slot.unit, function, &waits, &self.luns, &self.nexus, cx)
                    {
                        reset_lun(slot, attention, &waits, cx);
                    }
                }
                self.abort_task_set(request, None, waits, cx);
            }
            TmfFunction::ItNexusReset => {
                for slot in self.luns.slots() {
                    slot.nexus.reset();
                    slot.unit.pr_requests.reset.notify_one();
                }
                self.abort_task_set(request, None, Waits::default(), cx);
            }
            TmfFunction::QueryTask | TmfFunction::QueryTaskSet | TmfFunction::QueryAsynchronousEvent => {
                let Some(unit) = unit else {
                    return cx.proto.tmf_response(tag, TmfResponse::LunDoesNotExist);
                };
                self.query(request, &unit, cx.proto);
            }
            TmfFunction::TaskReassign => {
                cx.proto.tmf_response(tag, TmfResponse::TaskAllegianceReassignmentNotSupported)
            }
            // ACA is not supported: the Control mode page does not offer NACA (SPC-4 4.5.4).
            TmfFunction::ClearAca => cx.proto.tmf_response(tag, TmfResponse::FunctionNotSupported),
        }
    }

    /// Returns true if the host may request a TARGET COLD RESET: it has LUNs, and none of them is mapped read-only.
    fn may_reset_cold(&self) -> bool {
        self.luns.slots().next().is_some() && self.luns.slots().all(|slot| !slot.nexus.is_read_only())
    }

    /// Aborts the session's tasks on `unit`, or on all LUs, across all connections and without responses. The task
    /// management function completes once the tasks have ended and everything in `waits` has finished.
    fn abort_task_set(
        &mut self,
        request: &TmfRequest,
        unit: Option<&Arc<Unit>>,
        waits: Waits,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        // Deadline for Data-Out that was already requested. With FastAbort there is no wait.
        let until = (!cx.proto.uses_fast_abort()).then_some(cx.now + DATA_OUT_TIMEOUT);
        // A reset affects all tasks. ABORT TASK SET and CLEAR TASK SET affect only those with an earlier CmdSN.
        let is_abort = matches!(request.function, TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet);
        if let Some(membership) = self.nexus.membership() {
            membership.abort(unit, until, is_abort.then_some(request.command_sn), &waits.left);
        }
        let is_affected = |task: &Arc<Unit>, _| unit.is_none_or(|unit| Arc::ptr_eq(task, unit));
        let tasks = self.abort_tasks(is_affected, until, cx);
        self.await_function(request, tasks, waits, cx.proto);
    }

    /// Handles the query functions (RFC 7144 4.1). Function Succeeded means that the task or event exists.
    fn query(&mut self, request: &TmfRequest, unit: &Arc<Unit>, proto: &mut impl Transport) {
        let tag = request.command_id;
        if request.function == TmfFunction::QueryAsynchronousEvent {
            let slot = self.luns.slots().find(|slot| Arc::ptr_eq(&slot.unit, unit));
            return match slot.and_then(|slot| slot.nexus.pending(&unit.scsi)) {
                // SAM-5 7.9: the response holds the UADE DEPTH field, then the sense code. Depth 1 means that an event
                // is pending, without saying how many.
                Some(code) => {
                    let additional = [1 << 4 | code.key as u8, code.asc, code.ascq];
                    proto.tmf_response_with(tag, TmfResponse::FunctionSucceeded, additional);
                }
                None => proto.tmf_response(tag, TmfResponse::FunctionComplete),
            };
        }
        let task = (request.function == TmfFunction::QueryTask).then_some(request.referenced_command_id);
        let query = Query { lun: request.lun, task, found: Rc::default(), _guard: None };
        let left = Rc::default();
        if let (false, Some(membership)) = (query.search(proto), self.nexus.membership()) {
            membership.query(&query, &left);
        }
        let lookup = Lookup {
            left,
            found: query.found,
            if_found: TmfResponse::FunctionSucceeded,
            if_not_found: TmfResponse::FunctionComplete,
        };
        self.management.await_lookup(tag, lookup);
        self.complete_management(proto);
    }

    /// Handles ABORT TASK for a task that is not on this connection. The task may be outstanding on another connection
    /// of the session, possibly one that has failed (RFC 7143 11.5.1).
    fn abort_on_siblings(&mut self, request: &TmfRequest, proto: &mut impl Transport) {
        let (found, left) = (Rc::default(), Rc::default());
        if let Some(membership) = self.nexus.membership() {
            membership.abort_one(request.referenced_command_id, request.referenced_command_sn, &found, &left);
        }
        let lookup = Lookup {
            left,
            found,
            if_found: TmfResponse::FunctionComplete,
            if_not_found: TmfResponse::TaskDoesNotExist,
        };
        self.management.await_lookup(request.command_id, lookup);
        self.complete_management(proto);
    }

    /// Responds to a task management function once `tasks` have ended and everything in `waits` has finished, which may
    /// be at once.
    fn await_function(
        &mut self,
        request: &TmfRequest,
        tasks: Vec<TaskTag>,
        waits: Waits,
        proto: &mut impl Transport,
    ) {
        self.management.await_function(request, tasks, waits);
        self.complete_management(proto);
    }

    /// Sends the responses to pending task management functions and logouts that have nothing left to wait for.
    #[inline]
    pub(super) fn complete_management(&mut self, proto: &mut impl Transport) {
        self.management.complete(&self.table, &mut self.luns, proto);
    }

    /// Handles a logout request by aborting all outstanding tasks without responses. The Logout Response also waits for
    /// the connections in `others`, which were already asked to close.
    pub(super) fn logout(
        &mut self,
        others: Vec<Arc<ConnectionHandle>>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        self.management.await_logout(others);
        self.abort_tasks(|_, _| true, None, cx);
        self.complete_management(cx.proto);
    }

    /// Processes messages from the session's other connections.
    pub(super) fn process_messages(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let messages = self.nexus.membership().map(|membership| membership.mailbox.take());
        for message in messages.into_iter().flatten() {
            match message {
                SiblingMessage::Abort(abort) => self.abort_for_sibling(abort, cx),
                SiblingMessage::Ordering(sibling) => self.order.register_sibling(sibling),
                SiblingMessage::Query(query) => drop(query.search(cx.proto)),
                SiblingMessage::AbortOne(abort) => self.abort_one_for_sibling(abort, cx),
                SiblingMessage::Acknowledge(guard) => self.management.await_acknowledgement(vec![], guard),
            }
        }
        self.complete_management(cx.proto);
    }

    /// Aborts this connection's tasks for a task management function that another connection of the session received.
    /// Reports the termination to the initiator if FastAbort was negotiated (RFC 7143 4.2.3.4 c).
    fn abort_for_sibling(
        &mut self,
        Abort { unit, until, before, guard }: Abort,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        // An immediate command carries the CmdSN of the next non-immediate command.
        let is_before = |task: TaskInfo| {
            before.is_none_or(|before| {
                task.command_sn.is_before(before) || task.immediate && task.command_sn == before
            })
        };
        let is_affected = |task: &Arc<Unit>, info: Option<TaskInfo>| {
            unit.as_ref().is_none_or(|unit| Arc::ptr_eq(task, unit)) && info.is_none_or(is_before)
        };
        let tasks = self.table.iter().filter_map(|(tag, task)| {
            let unit = task.unit()?;
            Some((unit, cx.proto.task(tag)))
        });
        let waiting = self.buffers.command().and_then(|command| cx.proto.task(command.tag));
        let waiting = waiting.zip(self.waiting_lu()).map(|(info, unit)| (unit, Some(info)));
        let affected = tasks.chain(waiting).find(|(unit, info)| is_affected(unit, *info));
        let affected = affected.and_then(|(_, info)| info).map(|task| task.lun);
        if let (Some(lun), true) = (affected, cx.proto.uses_fast_abort()) {
            cx.proto.report_termination(lun);
        }
        let tasks = self.abort_tasks(is_affected, until, cx);
        self.management.await_acknowledgement(tasks, guard);
    }

    /// Handles an ABORT TASK received on another connection, if the referenced task is on this one.
    fn abort_one_for_sibling(&mut self, abort: AbortOne, cx: &mut TaskContext<'_, impl Transport>) {
        let AbortOne { command_id, command_sn, found, guard } = abort;
        let named = (command_id, command_sn);
        let task = cx.proto.tasks().find(|task| (task.command_id, task.command_sn) == named);
        let Some(TaskInfo { tag, .. }) = task else { return };
        found.set(true);
        let tasks = if self.abort_task(tag, None, cx) { vec![tag] } else { vec![] };
        self.management.await_acknowledgement(tasks, guard);
    }

    /// Returns the LU of the command that is waiting for a buffer, if there is one.
    pub(super) fn waiting_lu(&self) -> Option<&Arc<Unit>> {
        let command = self.buffers.command()?;
        let lun = Lun::from_wire(command.lun.to_be_bytes())?;
        self.luns.get(lun).map(|slot| &slot.unit)
    }

    /// Ends the tasks that other sessions have aborted. Must be called before responding to any task.
    #[inline]
    pub(super) fn check_resets(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if self.management.observe_resets(cx.shard.service.resets()) {
            self.end_externally_aborted(cx);
        }
    }

    /// Ends this connection's tasks that another session has aborted, and reports the termination if FastAbort was
    /// negotiated (RFC 7143 4.2.3.4 c).
    #[cold]
    fn end_externally_aborted(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let mut affected = Vec::new();
        for index in 0..self.table.slot_count() {
            let Some((tag, task)) = self.table.at(index) else { continue };
            let ends = match task {
                TaskState::WaitDataOut { task, .. }
                | TaskState::WaitBuffer { task, .. }
                | TaskState::Held { task, .. } => task.is_aborted(),
                TaskState::Parked { unit, request, .. } => request.entry.is_aborted(unit),
                TaskState::Running { unit, reply, stamp, .. } => {
                    // Do not treat a running reservation command as aborted by PREEMPT AND ABORT here. The async task
                    // that manages the LU's reservations reports whether such a command was aborted.
                    let preempted = |slot: &Slot| !reply.reserves && slot.nexus.aborts() != stamp.aborts;
                    stamp.is_aborted(unit) || self.luns.get(reply.lun).is_some_and(preempted)
                }
                TaskState::WaitCapacity(wait) => wait.is_aborted(),
                // A forwarded task is aborted by the LU's owner, not here.
                TaskState::Forwarded(_) | TaskState::HeldForwarded(_) => false,
                // These tasks have already completed or been aborted.
                TaskState::Fenced(_) | TaskState::Cancelling { .. } | TaskState::DrainDataOut { .. } => false,
            };
            if !ends {
                continue;
            }
            if let Some(task) = cx.proto.task(tag)
                && !affected.contains(&task.lun)
            {
                affected.push(task.lun);
            }
            self.report_aborted(tag, cx);
        }
        if cx.proto.uses_fast_abort() {
            affected.into_iter().for_each(|lun| cx.proto.report_termination(lun));
        }
    }

    /// Ends one task that another session has aborted, with TASK ABORTED if required.
    fn report_aborted(&mut self, tag: TaskTag, cx: &mut TaskContext<'_, impl Transport>) {
        let (unit, transfer_length) = match self.table.take(tag) {
            Some(TaskState::WaitDataOut { task, plan, .. }) => (task.unit, plan.transfer_out),
            Some(TaskState::WaitBuffer { task, plan, .. } | TaskState::Held { task, plan, .. }) => {
                (task.unit, plan.transfer_in.max(plan.transfer_out))
            }
            Some(TaskState::Parked { unit, reply, .. }) => (unit, reply.transfer_length),
            Some(TaskState::WaitCapacity(wait)) => (wait.unit().clone(), 0),
            Some(TaskState::Running { unit, reply, .. }) => {
                if self.orphan(tag, cx) {
                    let ended = Some(reply.transfer_length);
                    return self.table.set(tag, TaskState::Cancelling { unit, ended });
                }
                (unit, reply.transfer_length)
            }
            Some(
                TaskState::Forwarded(_)
                | TaskState::HeldForwarded(_)
                | TaskState::Fenced(_)
                | TaskState::Cancelling { .. }
                | TaskState::DrainDataOut { .. },
            )
            | None => {
                unreachable!("checked by the caller")
            }
        };
        end_aborted(cx.proto, tag, &unit, self.forwarding.reports_abort(), transfer_length);
    }

    /// Aborts the tasks selected by `is_affected`. Returns the tasks that the task management function must still wait
    /// for.
    fn abort_tasks(
        &mut self,
        is_affected: impl Fn(&Arc<Unit>, Option<TaskInfo>) -> bool,
        until: Option<Instant>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Vec<TaskTag> {
        let mut waited_for = Vec::new();
        let waiting = self.buffers.command().map(|command| command.tag);
        if let Some(tag) =
            waiting.filter(|tag| self.waiting_lu().is_some_and(|unit| is_affected(unit, cx.proto.task(*tag))))
        {
            self.abort_task(tag, until, cx);
        }
        for index in 0..self.table.slot_count() {
            let Some((tag, task)) = self.table.at(index) else { continue };
            // Include tasks whose LU is no longer known. Waiting for an unaffected task is harmless.
            let ends = task.unit().is_none_or(|unit| is_affected(unit, cx.proto.task(tag)));
            if ends && self.abort_task(tag, until, cx) {
                waited_for.push(tag);
            }
        }
        waited_for
    }

    /// Aborts a task without a response. Returns true if the task management function must still wait for the task: the
    /// task's response is already queued, a peer daemon may be executing it, or its Data-Out is still arriving (with
    /// the deadline `until`).
    fn abort_task(
        &mut self,
        tag: TaskTag,
        until: Option<Instant>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> bool {
        match (self.table.take(tag), until) {
            (Some(TaskState::WaitDataOut { .. }), Some(until)) if cx.proto.cancel_data_out(tag) => {
                self.management.drain_data_out(tag, until, &mut self.table);
                true
            }
            (Some(TaskState::Forwarded(forwarded)), Some(until))
                if forwarded.is_collecting() && cx.proto.cancel_data_out(tag) =>
            {
                self.management.drain_data_out(tag, until, &mut self.table);
                true
            }
            // The peer may be executing the command, so wait until it has completed or aborted it.
            (Some(TaskState::Forwarded(forwarded)), _) if forwarded.is_sent() => {
                forwarded.cancel();
                self.table.set(tag, TaskState::Forwarded(forwarded));
                true
            }
            (Some(TaskState::DrainDataOut { until }), Some(_)) => {
                self.table.set(tag, TaskState::DrainDataOut { until });
                true
            }
            // The task has already completed, so its response is sent before the task management response.
            (Some(task @ TaskState::Fenced(_)), _) => {
                self.table.set(tag, task);
                true
            }
            (Some(TaskState::Running { unit, .. }), _) => {
                let has_remote_step = self.orphan(tag, cx);
                if has_remote_step {
                    self.table.set(tag, TaskState::Cancelling { unit, ended: None });
                } else {
                    cx.proto.abandon(tag);
                }
                has_remote_step
            }
            (Some(TaskState::Cancelling { unit, .. }), _) => {
                self.table.set(tag, TaskState::Cancelling { unit, ended: None });
                true
            }
            (
                Some(
                    TaskState::WaitDataOut { .. }
                    | TaskState::WaitBuffer { .. }
                    | TaskState::Parked { .. }
                    | TaskState::Held { .. }
                    | TaskState::WaitCapacity(_)
                    | TaskState::Forwarded(_)
                    | TaskState::HeldForwarded(_)
                    | TaskState::DrainDataOut { .. },
                ),
                _,
            ) => {
                cx.proto.abandon(tag);
                false
            }
            (None, _) => {
                if self.buffers.holds_command(tag) {
                    self.buffers.take_command();
                    cx.proto.abandon(tag);
                }
                false
            }
        }
    }

    /// Leaves a task's in-flight operation to finish without a response (see `Shard::orphan`), and stops any further
    /// steps. Returns true if a peer daemon is executing I/O for the task. An outcome then follows once the peer has
    /// finished or dropped that I/O.
    fn orphan(&mut self, tag: TaskTag, cx: &TaskContext<'_, impl Transport>) -> bool {
        cx.shard.orphan(cx.inbox, Some(tag));
        self.forwarding.track_cancelled_steps(self.jobs.stop(Some(tag)))
    }
}

/// Resets the logical unit of a LUN. If the LUN is mapped read-only, resets only this session's nexus with the LU, so
/// that other hosts are not affected.
fn reset_lun(slot: &Slot, attention: UnitAttention, waits: &Waits, cx: &TaskContext<'_, impl Transport>) {
    if slot.nexus.is_read_only() {
        slot.nexus.reset_as(attention);
    } else {
        reset(&slot.unit, &waits.left, cx);
        slot.unit.scsi.reset(attention, None);
    }
    slot.unit.pr_requests.reset.notify_one();
}

/// Aborts the tasks of all sessions on `unit`. The counter `left` is raised by one until every shard (I/O thread) has
/// locked the block ranges of its in-flight operations on the LU, so that later I/O cannot overtake them.
fn reset(unit: &Arc<Unit>, left: &Rc<Cell<usize>>, cx: &TaskContext<'_, impl Transport>) {
    unit.raise_reset_generation();
    left.set(left.get() + 1);
    let (unit, left, notify) = (unit.clone(), left.clone(), cx.inbox.notify.clone());
    let service = cx.shard.service.clone();
    service.note_reset();
    tokio::task::spawn_local(async move {
        service.lock_in_flight_ranges(&unit).await;
        left.set(left.get() - 1);
        notify.notify_one();
    });
}
