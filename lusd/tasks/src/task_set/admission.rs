//! Gathers the facts about a task's disk for [`lusd_block::admission`], and limits the throttled disks' share of the
//! command window. A stalled disk has no such limit, because hosts remember TASK SET FULL long after the stall.

use std::time::{Duration, Instant};

use lusd_block::admission::Disk;
use lusd_block::qos::{Cost, cost_of, cost_of_command};
use lusd_block::stale::is_older;
use lusd_sam::Transport;
use lusd_scsi::opcode;

use super::context::TaskContext;
use super::qos::Demand;
use super::state::Tasks;
use super::task::{State, Task, Wait};
use crate::refusal::Refusal;

/// A command that has been at a limited LU's owner for this long is taken to be throttled.
const THROTTLED_AFTER: Duration = Duration::from_millis(250);

/// Returns the places in a shared command window that throttled commands may take.
fn throttled_share(window: u32) -> usize {
    (window as usize * 3).div_ceil(4)
}

/// The connection's older commands that queue together with a task.
#[derive(Default)]
pub(super) struct Queue {
    /// The bytes of their buffers. Blocked tasks do not count, because they may be waiting for the task.
    pub(super) held: usize,
    /// When the oldest one began to wait for quota or for the owner.
    since: Option<Instant>,
}

impl Task {
    /// Returns the charge against QoS limits, or `None` for a command that is exempt or not decoded yet.
    pub(super) fn cost(&self) -> Option<Cost> {
        match self.plan {
            Some(_) => cost_of(self.block_op()?),
            None => cost_of_command(&self.cdb, self.write_len.max(self.forwarded_read_len())),
        }
    }

    /// Returns true if the task is for an unresponsive LU of this daemon, or is a write that will wait for room.
    #[inline]
    pub(super) fn hangs_here(&self) -> bool {
        self.plan.is_some()
            && (self.unit.slow_ops.is_unresponsive()
                || self.unit.writes_wait_for_room() && self.takes_space())
    }

    /// Returns true if nothing delays the task's disk, as far as that is known without a look at other tasks.
    #[inline]
    pub(super) fn is_local_and_ready(&self) -> bool {
        self.plan.is_some() && !self.stamp.is_throttled && !self.hangs_here()
    }
}

impl Tasks {
    /// Charges a task to the QoS limits, or marks it as throttled.
    pub(super) fn charge_quota(&mut self, task: &mut Task, now: Instant) {
        if let Some(cost) = task.cost().filter(|_| self.qos.is_limited(&task.unit)) {
            let demand = Demand::of(task, cost, self.order.constrains(task, &self.table));
            task.stamp.is_throttled = self.qos.throttle(demand, &self.nexus.initiator().name, now);
        }
    }

    /// Returns the state of a task's disk, without regard to how long the connection's commands have waited.
    fn known_state(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> Disk {
        let unit = &task.unit;
        if task.hangs_here() {
            Disk::Stalled
        } else if task.plan.is_some() {
            if task.stamp.is_throttled && unit.is_limited() { Disk::Throttled } else { Disk::Ready }
        } else if unit.forward_progress.is_stalled(cx.now)
            || self.forwarder(unit, cx).is_some_and(|forwarder| forwarder.is_owner_unknown(&unit.id))
        {
            Disk::Unserved
        } else if unit.is_limited() {
            Disk::Throttled
        } else {
            Disk::Ready
        }
    }

    /// Returns the state of a task's disk and, unless the disk is ready, the task's queue.
    #[inline(never)]
    pub(super) fn classify(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> (Disk, Queue) {
        match self.known_state(task, cx) {
            Disk::Ready => (Disk::Ready, Queue::default()),
            known => self.examine_queue(task, known, cx),
        }
    }

    /// Returns the task's queue, and the disk's state: stalled if that queue is overdue, and otherwise `known`. Under
    /// separate limits for reads and writes, each direction has its own queue.
    pub(super) fn examine_queue(
        &self,
        task: &Task,
        known: Disk,
        cx: &TaskContext<'_, impl Transport>,
    ) -> (Disk, Queue) {
        let direction_of = |task: &Task| task.cost().map(|cost| cost.direction);
        let is_directional = task.unit.throttle().is_some_and(|throttle| throttle.limits().is_directional());
        let direction = direction_of(task).filter(|_| is_directional);
        // The owner's pool may be full, which stops only the writes.
        let passes_writes = task.unit.forward_progress.is_stalled(cx.now) && !task.takes_space();
        let mut queue = Queue::default();
        for (other, state) in self.table.iter() {
            if !other.is_for(&task.unit)
                || task.is_older_than(other)
                || other.tag == task.tag
                || direction.is_some() && direction_of(other) != direction
                || passes_writes && other.takes_space()
            {
                continue;
            }
            let since = match state {
                State::Forwarded => other.attempt.as_ref().map(|attempt| attempt.sent),
                State::Waiting(Wait::Quota | Wait::Retry(_), _) => Some(other.stamp.accepted),
                State::Waiting(Wait::DataOut, _) => None,
                _ => continue,
            };
            queue.held += other.charged();
            // A copy or a sanitize takes long without delaying other commands.
            queue.since = queue.since.into_iter().chain(since.filter(|_| other.is_brief())).min();
        }
        (if queue.since.is_some_and(|since| cx.is_overdue(since)) { Disk::Stalled } else { known }, queue)
    }

    /// Admits a new command that is forwarded or has limits.
    #[cold]
    pub(super) fn admit_to_slow_lu(
        &mut self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Refusal> {
        self.window.record_use(task.lun);
        self.charge_quota(task, cx.now);
        if self.exceeds_share(task, cx) { Err(Refusal::WindowShare) } else { Ok(()) }
    }

    /// Returns true if the connection has another command for the task's LUN. Only then is TASK SET FULL allowed (SAM-5
    /// 5.3.1): the host waits for that command, and would otherwise repeat the task at once.
    pub(super) fn has_other_command(&self, task: &Task) -> bool {
        self.table.iter().any(|(other, _)| other.lun == task.lun && other.tag != task.tag)
    }

    /// Returns true if a task for a limited LU may have a place in the part of the command window that is kept for other
    /// disks. An NVMe queue makes room by itself. Path checks, reservation commands and heartbeats are few, and must get
    /// through.
    pub(super) fn competes_for_slot(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        task.unit.is_limited()
            && self.window.is_shared()
            && cx.proto.tasks_len() > throttled_share(cx.proto.command_window())
            && self.nexus.profile().has_task_set_full
            && task.cost().is_some()
            && !opcode::is_lock_update(&task.cdb)
            && self.has_other_command(task)
    }

    /// Returns true if the task is throttled, and the session's other LUs need its place in the command window.
    fn exceeds_share(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        let is_throttled = |task: &Task| self.known_state(task, cx) == Disk::Throttled;
        if !self.competes_for_slot(task, cx) || !is_throttled(task) {
            return false;
        }
        // Only the age of its commands shows what happens to a disk at its owner.
        let waits_at_owner = || {
            let (_, queue) = self.examine_queue(task, Disk::Throttled, cx);
            queue.since.is_some_and(|since| is_older(since, THROTTLED_AFTER, cx.now))
        };
        let throttled =
            self.table.iter().filter(|(other, _)| other.is_for(&task.unit) || is_throttled(other));
        (task.plan.is_some() || waits_at_owner())
            && throttled.count() >= throttled_share(cx.proto.command_window())
    }
}
