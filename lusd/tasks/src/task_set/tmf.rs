//! Task management functions (RFC 7143 11.5, SAM-5 7). A function completes once the affected tasks have
//! [ended](super::abort).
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
//! Later responses wait until the function's response is acknowledged.

use std::rc::Rc;
use std::sync::Arc;

use lusd_block::lu::Unit;
use lusd_block::reserve::store_reset;
use lusd_common::log::REPEATING;
use lusd_sam::{Referenced, TaskInfo, TmfFunction, TmfRequest, TmfResponse, Transport};
use lusd_scsi::{AccessState, Lun, UnitAttention};
use tracing::info;

use super::context::TaskContext;
use super::luns::Slot;
use super::management::{DATA_OUT_TIMEOUT, Lookup, Waits};
use super::state::Tasks;
use super::task::Task;
use crate::forward::announce::announce_reset;
use crate::session::{Abort, AbortOne, Query, SiblingMessage};

impl Tasks {
    /// Handles a task management function request.
    pub(super) fn task_management(&mut self, request: &TmfRequest, cx: &mut TaskContext<'_, impl Transport>) {
        let lun = Lun::from_wire(request.lun.to_be_bytes());
        let slot = lun.and_then(|lun| Some((lun, self.luns.get(lun)?)));
        let unit = slot.map(|(_, slot)| slot.unit.clone());
        let (function, lu) = (request.function, unit.as_ref().map(|unit| unit.name.as_str()));
        let initiator = self.nexus.initiator().name.as_str();
        // Aborts come in floods. A reset affects other hosts, so each one is logged.
        if function == TmfFunction::AbortTask {
            info!(name: REPEATING, ?function, ?lun, lu, initiator, "task management");
        } else {
            info!(?function, ?lun, lu, initiator, "task management");
        }
        let (tag, waits) = (request.command_id, Waits::default());
        let response = match (request.function, slot) {
            (TmfFunction::AbortTask, _) => match request.referenced {
                Referenced::Task(task) => {
                    let tasks = if self.abort_task(task, None, cx) { vec![task] } else { vec![] };
                    self.management.await_function(request, tasks, waits);
                    None
                }
                // The command has not arrived and will never be executed, so it counts as aborted (RFC 7143 11.5.1 b).
                Referenced::NotReceived => Some(TmfResponse::FunctionComplete),
                Referenced::NotInTask | Referenced::Nothing => self.abort_on_siblings(request),
            },
            (TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset, _) if cx.is_overdue(cx.since) => {
                Some(TmfResponse::FunctionRejected)
            }
            // A cold reset drops the sessions of all hosts. RFC 7143 11.5.1 makes it subject to access controls.
            (TmfFunction::TargetColdReset, _) if !self.may_reset_cold() => {
                Some(TmfResponse::FunctionAuthorizationFailed)
            }
            (TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset, _) => {
                let is_warm = request.function == TmfFunction::TargetWarmReset;
                let attention = if is_warm { UnitAttention::BusReset } else { UnitAttention::PowerOn };
                self.luns.iter().for_each(|(lun, slot)| self.reset(*lun, slot, attention, &waits, cx));
                self.abort_task_set(request, None, waits, cx)
            }
            (TmfFunction::ItNexusReset, _) => {
                self.luns.iter().for_each(|(lun, slot)| self.reset_nexus(*lun, slot, &waits, cx));
                self.abort_task_set(request, None, waits, cx)
            }
            (TmfFunction::TaskReassign, _) => Some(TmfResponse::TaskAllegianceReassignmentNotSupported),
            // ACA is not supported: the Control mode page does not offer NACA (SPC-4 4.5.4).
            (TmfFunction::ClearAca, _) => Some(TmfResponse::FunctionNotSupported),
            (_, None) => Some(TmfResponse::LunDoesNotExist),
            // Each nexus has its own task set (TST=001b), so CLEAR TASK SET is the same as ABORT TASK SET (SAM-5 7.5).
            (TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet, _) => {
                self.abort_task_set(request, unit, waits, cx)
            }
            // A forwarder looks up the LU's owner again after a rejection.
            (TmfFunction::LogicalUnitReset, Some((_, slot)))
                if self.is_stale_reset(slot, cx)
                    || self.nexus.returns_commands() && slot.unit.scsi.access() != AccessState::Serving =>
            {
                Some(TmfResponse::FunctionRejected)
            }
            (TmfFunction::LogicalUnitReset, Some((lun, slot))) => {
                self.reset(lun, slot, UnitAttention::DeviceReset, &waits, cx);
                if !self.nexus.faces_host() {
                    // The forwarder needs a status for each command that it has not aborted itself.
                    self.enforce_barriers(cx);
                }
                self.abort_task_set(request, unit, waits, cx)
            }
            // SAM-5 7.9: the response holds the UADE DEPTH field, then the sense code. Depth 1 means that an event is
            // pending, without saying how many.
            (TmfFunction::QueryAsynchronousEvent, Some((_, slot))) => {
                match slot.nexus.pending(&slot.unit.scsi) {
                    Some(code) => {
                        let additional = [1 << 4 | code.key as u8, code.asc, code.ascq];
                        return cx.proto.tmf_response_with(tag, TmfResponse::FunctionSucceeded, additional);
                    }
                    None => Some(TmfResponse::FunctionComplete),
                }
            }
            (TmfFunction::QueryTask | TmfFunction::QueryTaskSet, _) => self.query(request, cx.proto),
        };
        match response {
            Some(response) => cx.proto.tmf_response(tag, response),
            None => self.complete_management(cx.proto),
        }
    }

    /// Returns true if the host may request a TARGET COLD RESET: it has LUNs, and none of them is mapped read-only.
    fn may_reset_cold(&self) -> bool {
        self.luns.slots().next().is_some() && self.luns.slots().all(|slot| !slot.nexus.is_read_only())
    }

    /// Records that the session may hold a RESERVE on the task's LU from now on, at this or any later owner.
    #[cold]
    pub(super) fn note_reserve(&self, task: &Task) {
        if let Some(membership) = self.nexus.membership() {
            membership.session.reserved.borrow_mut().insert(task.unit.id);
        }
    }

    /// Resets the session's nexus with an LU. Only a RESERVE needs the LU's owner, so other LUs cannot delay the function.
    fn reset_nexus(&self, lun: Lun, slot: &Slot, waits: &Waits, cx: &TaskContext<'_, impl Transport>) {
        slot.nexus.reset();
        slot.unit.pr_requests.reset.notify_one();
        if self.nexus.membership().is_some_and(|it| it.session.reserved.borrow().contains(&slot.unit.id))
            && let Some(forwarder) = self.forwarder(&slot.unit, cx)
        {
            let reset = forwarder.forward_nexus_reset(slot.unit.clone(), u64::from_be_bytes(lun.to_wire()));
            waits.spawn(reset, cx.inbox.notify.clone());
        }
    }

    /// Resets the LU of a LUN at its owner. The reset is complete once every shard has locked the ranges of its operations
    /// in flight, and the LU's record has the reset for the next owner.
    fn reset(
        &self,
        lun: Lun,
        slot: &Slot,
        attention: UnitAttention,
        waits: &Waits,
        cx: &TaskContext<'_, impl Transport>,
    ) {
        let (unit, notify) = (slot.unit.clone(), cx.inbox.notify.clone());
        let (access, is_read_only) = (unit.scsi.access(), slot.nexus.is_read_only());
        let may_be_remote = matches!(access, AccessState::Standby | AccessState::Transitioning);
        if access == AccessState::Serving && !is_read_only {
            // Only the record can tell the next owner that a RESERVE is released.
            let announcer = self.announcer(cx).filter(|_| unit.scsi.spc2_holder().is_none());
            unit.reset(attention);
            cx.shard.service.note_reset();
            let announcement = announce_reset(announcer, unit.clone(), u64::from_be_bytes(lun.to_wire()));
            let stored =
                store_reset(unit.clone(), cx.shard.service.clone(), slot.nexus.handle(), announcement);
            let completion = async move {
                let is_stored = stored.await;
                if is_stored {
                    unit.barriers.outlast_former_copies().await;
                }
                is_stored
            };
            waits.spawn(completion, notify);
        } else if let Some(forwarder) = self.forwarder(&unit, cx) {
            if is_read_only && unit.barriers.report().last_reset > 0 {
                // This reset is no barrier, so the owner's unit attention would pass for that of the earlier one.
                slot.nexus.reset_as(attention);
            }
            waits.spawn(forwarder.forward_reset(unit, u64::from_be_bytes(lun.to_wire())), notify);
        } else if may_be_remote && !is_read_only {
            // The commands of other hosts at the LU's owner are out of reach.
            waits.spawn(std::future::ready(false), notify);
        } else {
            slot.nexus.reset_as(attention);
            unit.pr_requests.reset.notify_one();
        }
    }

    /// Aborts the session's tasks on `unit`, or on all LUs, across all connections and without responses. The function
    /// completes once the tasks have ended and everything in `waits` has finished.
    fn abort_task_set(
        &mut self,
        request: &TmfRequest,
        unit: Option<Arc<Unit>>,
        waits: Waits,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Option<TmfResponse> {
        // Deadline for Data-Out that was already requested. With FastAbort there is no wait.
        let until = (!cx.proto.uses_fast_abort()).then_some(cx.now + DATA_OUT_TIMEOUT);
        // A reset affects all tasks. ABORT TASK SET and CLEAR TASK SET affect only those with an earlier CmdSN.
        let is_abort = matches!(request.function, TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet);
        if let Some(membership) = self.nexus.membership() {
            let before = is_abort.then_some(request.command_sn);
            membership.broadcast(&waits.left, |guard| {
                SiblingMessage::Abort(Abort { unit: unit.clone(), until, before, guard })
            });
        }
        let tasks = self.abort_tasks(|task| unit.as_ref().is_none_or(|unit| task.is_for(unit)), until, cx);
        if !is_abort {
            self.management.note_reset(unit, &waits.left);
        }
        self.management.await_function(request, tasks, waits);
        None
    }

    /// Handles QUERY TASK and QUERY TASK SET (RFC 7144 4.1). Function Succeeded means that a task exists.
    fn query(&mut self, request: &TmfRequest, proto: &impl Transport) -> Option<TmfResponse> {
        let task = (request.function == TmfFunction::QueryTask).then_some(request.referenced_command_id);
        let (lookup, lun) =
            (Lookup::new(TmfResponse::FunctionSucceeded, TmfResponse::FunctionComplete), request.lun);
        let query = |_guard| Query { lun, task, found: lookup.found.clone(), _guard };
        if let (false, Some(membership)) = (query(None).search(proto), self.nexus.membership()) {
            membership.broadcast(&lookup.left, |guard| SiblingMessage::Query(query(Some(guard))));
        }
        self.management.await_lookup(request.command_id, lookup);
        None
    }

    /// Handles ABORT TASK for a task that is not on this connection. The task may be outstanding on another connection
    /// of the session, possibly one that has failed (RFC 7143 11.5.1).
    fn abort_on_siblings(&mut self, request: &TmfRequest) -> Option<TmfResponse> {
        let lookup = Lookup::new(TmfResponse::FunctionComplete, TmfResponse::TaskDoesNotExist);
        let (command_id, command_sn) = (request.referenced_command_id, request.referenced_command_sn);
        if let Some(membership) = self.nexus.membership() {
            membership.broadcast(&lookup.left, |guard| {
                SiblingMessage::AbortOne(AbortOne {
                    command_id,
                    command_sn,
                    found: Rc::clone(&lookup.found),
                    guard,
                })
            });
        }
        self.management.await_lookup(request.command_id, lookup);
        None
    }

    /// Sends the responses to pending task management functions and logouts that have nothing left to wait for.
    #[inline]
    pub(super) fn complete_management(&mut self, proto: &mut impl Transport) {
        if !self.management.is_idle() {
            self.management.complete(&mut self.table, &mut self.luns, self.nexus.membership(), proto);
            self.restore_dropped_attentions(proto);
        }
    }

    /// Processes messages from the session's other connections.
    pub(super) fn process_messages(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let messages = self.nexus.membership().map(|membership| membership.mailbox.take());
        for message in messages.into_iter().flatten() {
            match message {
                SiblingMessage::Abort(abort) => self.abort_for_sibling(abort, cx),
                SiblingMessage::Ordering(sibling) => self.order.register_sibling(sibling),
                SiblingMessage::Query(query) => drop(query.search(cx.proto)),
                SiblingMessage::AbortOne(AbortOne { command_id, command_sn, found, guard }) => {
                    let is_named =
                        |task: TaskInfo| (task.command_id, task.command_sn) == (command_id, command_sn);
                    cx.proto.abort_deferred_responses(is_named);
                    let task = cx.proto.tasks().find(|task| is_named(*task));
                    if let Some(named) = task {
                        found.set(true);
                        let tasks = self.abort_tasks(|task| task.tag == named.tag, None, cx);
                        self.management.await_acknowledgement(tasks, guard);
                    }
                }
                SiblingMessage::Acknowledge(guard) => self.management.await_acknowledgement(vec![], guard),
            }
        }
        self.complete_management(cx.proto);
        self.restore_dropped_attentions(cx.proto);
    }

    /// Aborts this connection's tasks for a task management function that another connection of the session received.
    /// Reports the termination to the initiator if FastAbort was negotiated (RFC 7143 4.2.3.4 c).
    fn abort_for_sibling(
        &mut self,
        Abort { unit, until, before, guard }: Abort,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        // An immediate command carries the CmdSN of the next non-immediate command.
        let is_earlier = |task: TaskInfo| {
            before.is_none_or(|before| {
                task.command_sn.is_before(before) || task.command_sn == before && task.immediate
            })
        };
        cx.proto.abort_deferred_responses(|task| {
            let slot = Lun::from_wire(task.lun.to_be_bytes()).and_then(|lun| self.luns.get(lun));
            is_earlier(task)
                && unit.as_ref().is_none_or(|unit| slot.is_some_and(|slot| Arc::ptr_eq(&slot.unit, unit)))
        });
        let mut tags = self.table.select(|task, _| {
            unit.as_ref().is_none_or(|unit| task.is_for(unit))
                && cx.proto.task(task.tag).is_none_or(is_earlier)
        });
        if let Some(task) =
            tags.first().and_then(|tag| cx.proto.task(*tag)).filter(|_| cx.proto.uses_fast_abort())
        {
            cx.proto.report_termination(task.lun);
        }
        tags.retain(|tag| self.abort_task(*tag, until, cx));
        if before.is_none() {
            self.management.note_reset(unit, &guard.left);
        }
        self.management.await_acknowledgement(tags, guard);
    }
}
