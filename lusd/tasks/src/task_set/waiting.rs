//! Supervises the commands that wait in this daemon: for QoS quota, for memory, at the gate or behind other commands. See
//! doc/internals/decisions/0009-late-commands.md.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::qos;
use lusd_block::shard::inbox::Outcome;
use lusd_block::stale::{Watch, blocks_of, is_older};
use lusd_block::work::TaskStamp;
use lusd_common::clock;
use lusd_sam::{ScsiCommand, TaskTag, Transport};
use lusd_scsi::{BlockOp, Lun, Plan, Status, Step};
use tracing::debug;

use super::Tasks;
use super::buffers::charge_read;
use super::qos::Demand;
use super::task::{ScsiTask, TaskContext, TaskState};
use super::window::share_of_slow_lus;
use crate::response::{send_hold, send_status};

/// The interval between two scans of the waiting tasks. A shorter wait costs no watch.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// The watches of a connection's waiting changes. Those of ended tasks are removed lazily.
#[derive(Default)]
pub(super) struct Watches {
    all: Vec<(TaskTag, Arc<Watch>)>,
    next_scan: Option<Instant>,
}

impl Watches {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn of(&self, tag: TaskTag) -> Option<&Watch> {
        self.all.iter().find(|(other, _)| *other == tag).map(|(_, watch)| &**watch)
    }
}

/// Returns the parts of a local block operation that waits for the daemon, and not just for its host.
fn waiting_operation(state: &TaskState) -> Option<(Lun, &TaskStamp, &BlockOp)> {
    match state {
        TaskState::WaitDataOut { task, plan: Plan { step: Step::Block(op), .. }, missing: 1.., .. }
        | TaskState::WaitBuffer { task, plan: Plan { step: Step::Block(op), .. }, .. } => {
            Some((task.lun, &task.stamp, op))
        }
        TaskState::Parked { request, reply, .. } => Some((reply.lun, &request.entry, &request.work.op)),
        _ => None,
    }
}

impl Tasks {
    /// Charges a planned command to the QoS limits, or marks it as throttled.
    #[cold]
    pub(super) fn apply_limits(
        &mut self,
        command: &ScsiCommand,
        task: &mut ScsiTask,
        plan: &Plan,
        now: Instant,
    ) {
        if let Step::Block(op) = &plan.step
            && let Some(bytes) = qos::bytes_of(op)
        {
            task.stamp.is_throttled = self.throttle(Demand::of(command, &task.unit, bytes), now);
        }
    }

    /// Returns true if a task must wait for QoS quota.
    pub(super) fn throttle(&mut self, demand: Demand, now: Instant) -> bool {
        self.qos.throttle(demand, &self.nexus.initiator().name, now)
    }

    /// Returns true if a throttled task must leave its place in the command window to the session's other LUs.
    #[cold]
    pub(super) fn too_many_throttled_tasks(&self, task: &ScsiTask, proto: &impl Transport) -> bool {
        task.unit.is_limited()
            && self.qos.uses_several_luns()
            && self.nexus.profile().has_task_set_full
            && self.qos.throttled_by_lus(&self.table) >= share_of_slow_lus(proto)
    }

    /// Resumes the tasks that have got their quota, and scans those that still wait.
    #[inline]
    pub(super) fn supervise_waits(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if self.qos.is_idle()
            && self.watches.is_empty()
            && !self.table.has_parked()
            && !self.buffers.has_waiting_tasks()
        {
            return;
        }
        for tag in self.qos.take_admitted(&self.table, &self.nexus.initiator().name, cx.now) {
            self.resume_admitted(tag, cx);
        }
        if self.watches.next_scan.is_none_or(|next| cx.now >= next) {
            self.scan_waits(cx);
        }
    }

    #[cold]
    fn resume_admitted(&mut self, tag: TaskTag, cx: &mut TaskContext<'_, impl Transport>) {
        let Some(mut state) = self.table.take(tag) else { return };
        if let TaskState::WaitDataOut { task, missing, .. } | TaskState::WaitBuffer { task, missing, .. } =
            &mut state
        {
            task.stamp.is_throttled = false;
            self.buffers.note_missing(*missing);
        }
        // Reads get their buffers here, so that they start in order.
        if let TaskState::WaitBuffer { task, charge: charge @ None, missing: missing @ 1.., .. } = &mut state
            && let Some(buffer) = charge_read(&task.unit, *missing, cx)
        {
            (*charge, *missing) = (Some(buffer), 0);
        }
        match state {
            TaskState::WaitBuffer { task, plan, data, charge, missing: 0 } => {
                self.execute(task, plan, data, charge, cx)
            }
            TaskState::Forwarded(mut forwarded) => {
                forwarded.stamp.is_throttled = false;
                self.advance_forwarded(tag, forwarded, cx);
            }
            state => self.table.set(tag, state),
        }
    }

    /// Ends the tasks that QoS has delayed too long, and watches the blocks of waiting changes.
    #[cold]
    fn scan_waits(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        self.watches.next_scan = Some(cx.now + SCAN_INTERVAL);
        self.watches.all.retain(|(tag, _)| self.table.has(*tag));
        for index in 0..self.table.slot_count() {
            let Some((tag, state)) = self.table.at(index) else { continue };
            let stamp = match state {
                TaskState::Forwarded(forwarded) => Some(&forwarded.stamp),
                state => waiting_operation(state).map(|(_, stamp, _)| stamp),
            };
            if stamp.is_some_and(|stamp| stamp.is_throttled && cx.has_expired(stamp))
                && let Some(unit) = state.unit().cloned()
            {
                debug!(lu = %unit.name, "QoS delay too long; returning TASK SET FULL");
                self.table.take(tag);
                send_status(cx.proto, tag, Status::TaskSetFull, 0);
                self.qos.shrink_window(&unit, cx);
            } else if let Some(reason) = self.watch_change(index, cx)
                && self.forwarding.is_from_peer()
            {
                // Only the forwarder can get what the change lacks, and the change then joins the queue again.
                self.table.take(tag);
                send_hold(cx.proto, tag, &reason, 0);
            }
        }
    }

    /// Gives a watch to the task at `index` if it is a waiting change that could start now. If it could not, returns why.
    fn watch_change(&mut self, index: usize, cx: &TaskContext<'_, impl Transport>) -> Option<Outcome> {
        let (tag, state) = self.table.at(index)?;
        let (lun, &(mut stamp), op) = waiting_operation(state)?;
        let slot = self.luns.get_mapped(lun, state.unit()?)?;
        if !op.modifies() || !is_older(stamp.begun, SCAN_INTERVAL, cx.now) || !slot.unit.gate.is_serving() {
            return None;
        }
        self.renew_proof(&mut stamp, cx.now);
        // The watch begins before the verdict, so that every use reaches one of them.
        let watch = self
            .watches
            .of(tag)
            .is_none()
            .then(|| slot.unit.uses.watch(slot.user(&self.nexus), blocks_of(op)));
        let reason = if self.lacks_role(slot, cx) {
            Some(Outcome::NotWriter)
        } else {
            self.judge(tag, slot, stamp.proof, clock::now(), cx)
        };
        self.watches.all.extend(watch.filter(|_| reason.is_none()).map(|watch| (tag, watch)));
        reason
    }
}
