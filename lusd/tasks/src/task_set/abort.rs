//! Ends tasks before their time: at their own session's request, or after a barrier. A task in flight in RADOS cannot be
//! cancelled. It is orphaned ([`Shard::orphan`]) and counts as ended at once, but its blocks stay locked until RADOS
//! completes it.
//!
//! [`Shard::orphan`]: lusd_block::shard::Shard::orphan

use std::time::Instant;

use lusd_block::barrier::{Denial, may_start};
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::Fault;

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{End, Intake, State, Task};
use crate::refusal::Refusal;

impl Tasks {
    /// Aborts the tasks that `is_affected` selects, without responses. Returns those that have not ended yet.
    pub(super) fn abort_tasks(
        &mut self,
        is_affected: impl Fn(&Task) -> bool,
        until: Option<Instant>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Vec<TaskTag> {
        let mut tags = self.table.select(|task, _| is_affected(task));
        tags.retain(|tag| self.abort_task(*tag, until, cx));
        tags
    }

    /// Aborts a task without a response. Returns true if the task has not ended yet: its response is fenced,
    /// another daemon may be executing it, or its Data-Out is still arriving (with the deadline `until`).
    pub(super) fn abort_task(
        &mut self,
        tag: TaskTag,
        until: Option<Instant>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> bool {
        let Some((task, state)) = self.table.take(tag) else { return false };
        match (state, until) {
            (State::Waiting(..), Some(until)) => self.end_after_data(task, End::Silent, until, cx),
            (State::Draining(earlier, _), Some(until)) => {
                self.table.put(task, State::Draining(earlier.min(until), Box::new(End::Silent)))
            }
            // A deferred response could follow that of the abort.
            (State::Held(held), _) if !held.0.is_fenced() || cx.proto.would_defer_response(tag) => {
                self.restore_attention(&task, &held.1, cx.proto);
                self.end(task, End::Silent, cx)
            }
            // A host acknowledges nothing after its logout request, so a fenced response is sent at once.
            (State::Held(held), _) if self.management.is_logging_out() => self.release(&task, *held, cx),
            (state @ State::Held(_), _) => self.table.put(task, state),
            (State::Forwarded, _) => {
                task.attempt.iter().for_each(|attempt| attempt.cancel(None));
                self.table.put(task, State::Forwarded);
            }
            (State::Running(_), _) => self.orphan(task, End::Silent, cx),
            (State::Cancelling(_), _) => self.table.put(task, State::Cancelling(Box::new(End::Silent))),
            (State::Waiting(..) | State::Draining(..), _) => self.end(task, End::Silent, cx),
        }
        self.table.has(tag)
    }

    /// Ends a waiting task once the Data-Out that was requested has arrived (RFC 7143 11.4.2), at the latest at `until`.
    fn end_after_data(
        &mut self,
        mut task: Task,
        end: End,
        until: Instant,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        if task.intake == Intake::Receiving && cx.proto.cancel_data_out(task.tag) {
            task.charge = None;
            self.table.put(task, State::Draining(until, Box::new(end)));
        } else {
            self.end(task, end, cx);
        }
    }

    /// Stops a running task. It ends at once, unless another daemon is executing a step for it.
    fn orphan(&mut self, task: Task, end: End, cx: &mut TaskContext<'_, impl Transport>) {
        cx.shard.orphan(cx.inbox, Some(task.tag));
        if self.jobs.stop(Some(task.tag)) {
            self.table.put(task, State::Cancelling(Box::new(end)));
        } else {
            self.end(task, end, cx);
        }
    }

    /// Ends the tasks that other sessions have aborted. Must be called before responding to any task.
    #[inline]
    pub(super) fn check_resets(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if self.management.observe_resets(cx.shard.service.resets()) {
            self.enforce_barriers(cx);
        }
    }

    /// Ends the tasks that a barrier has ended, so that none outlasts an access that is restored at once. Reports aborted
    /// tasks if FastAbort was negotiated (RFC 7143 4.2.3.4 c).
    #[cold]
    pub(super) fn enforce_barriers(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let mut aborted = Vec::new();
        for tag in self.table.select(|_, _| true) {
            let Some((task, state)) = self.table.get(tag) else { continue };
            let end = match state {
                State::Waiting(..) if let Err(end) = self.slot(task) => Some(end),
                State::Waiting(..) => self
                    .lost_access(task)
                    .map(End::from)
                    .or_else(|| self.predates_access(task).then(|| Refusal::Remapped.into()))
                    .or_else(|| self.check_barriers(task).err()),
                // The LU's owner enforces its own barriers.
                State::Forwarded => {
                    let earlier_fault = self.predates_access(task).then_some(Fault::WriteProtected);
                    if let Some(fault) = self.lost_access(task).or(earlier_fault)
                        && let Some(attempt) = &task.attempt
                        && !attempt.cancel.is_cancelled()
                    {
                        attempt.cancel(Some(fault));
                    }
                    None
                }
                // The LU's queue of reservation requests decides whether PREEMPT AND ABORT has ended one of them.
                State::Running(operation) => {
                    let nexus = self
                        .slot(task)
                        .ok()
                        .filter(|_| !operation.reserves)
                        .map(|slot| slot.nexus.as_handle());
                    let denial =
                        nexus.and_then(|nexus| may_start(&task.unit, nexus, task.stamp.arrival, None).err());
                    (task.stamp.is_aborted(&task.unit) || matches!(denial, Some(Denial::Aborted { .. })))
                        .then(|| self.end_of_aborted(task))
                        .or_else(|| self.lost_destination(tag).map(End::from))
                }
                State::Cancelling(_) | State::Held(_) | State::Draining(..) => None,
            };
            let Some(end) = end else { continue };
            if matches!(end, End::Cleared) && !aborted.contains(&task.wire_lun()) {
                aborted.push(task.wire_lun());
            }
            match self.table.take(tag).expect("found above") {
                (task, State::Running(_)) => self.orphan(task, end, cx),
                (task, _) if matches!(end, End::Cleared) => self.end(task, end, cx),
                (task, _) => {
                    let until = cx.now + cx.wait_max(&task.stamp);
                    self.end_after_data(task, end, until, cx);
                }
            }
        }
        if cx.proto.uses_fast_abort() {
            aborted.into_iter().for_each(|lun| cx.proto.report_termination(lun));
        }
    }

    /// Returns the end of a running task that was aborted. Only this daemon's barrier on the task's own LU may withhold the
    /// status: the latched TAS bit says nothing about a barrier of another daemon, or of a copy's other LUs.
    #[cold]
    pub(super) fn end_of_aborted(&self, task: &Task) -> End {
        match self.check_barriers(task) {
            Err(End::Cleared) => End::Cleared,
            _ => Refusal::Aborted.into(),
        }
    }

    /// Returns the error for a task whose LUN is no longer mapped, or no longer writable.
    pub(super) fn lost_access(&self, task: &Task) -> Option<Fault> {
        if self.slot(task).is_err() {
            return Some(Fault::LogicalUnitNotSupported);
        }
        if self.luns.is_protected(task.lun) && lusd_scsi::writes_medium(&task.cdb) {
            return Some(if task.unit.is_out_of_service() {
                Fault::OutOfService
            } else {
                Fault::WriteProtected
            });
        }
        // A copy's other LUs are known only where it runs.
        (task.is_copy() && self.luns.is_revoked_since(task.stamp.arrival.time)).then_some(Fault::CopyAborted)
    }

    /// Returns true if a write or a copy for another daemon's LU arrived before its LUN became writable. A forwarder does not
    /// check that on arrival. The host must be able to repeat the command, since it may have known of the change earlier.
    fn predates_access(&self, task: &Task) -> bool {
        task.plan.is_none()
            && self.luns.is_granted_after(task.lun, task.stamp.arrival.time)
            && (lusd_scsi::writes_medium(&task.cdb) || task.is_copy())
    }

    /// Returns the error for a running copy that may no longer write to one of its LUs. A step that is on its way to
    /// another daemon could arrive after access is back.
    fn lost_destination(&self, tag: TaskTag) -> Option<Fault> {
        self.jobs.destinations(tag).find_map(|(lun, unit)| match self.luns.get_mapped(*lun, unit) {
            None => Some(Fault::CopyTargetNotReachable),
            Some(_) => self.luns.is_protected(*lun).then_some(Fault::ThirdPartyDeviceFailure),
        })
    }
}
