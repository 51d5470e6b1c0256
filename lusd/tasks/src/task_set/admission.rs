//! Gathers the facts about a task's disk for [`lusd_block::admission`], and applies its verdicts on the command window.

use std::time::{Duration, Instant};

use lusd_block::admission::{Disk, Need, Usage, Verdict, decide, slow_share};
use lusd_block::qos::{Cost, cost_of, cost_of_command};
use lusd_block::stale::is_older;
use lusd_sam::Transport;
use lusd_scsi::opcode;

use super::context::TaskContext;
use super::qos::Demand;
use super::state::Tasks;
use super::task::{Halt, State, Task, Wait};
use crate::refusal::Refusal;

/// A command that has been at a limited LU's owner for this long is taken to be throttled.
const THROTTLED_AFTER: Duration = Duration::from_millis(250);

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
                State::Waiting(Wait::DataOut | Wait::Slot, _) => None,
                _ => continue,
            };
            queue.held += other.charged();
            // A copy or a sanitize takes long without delaying other commands.
            queue.since = queue.since.into_iter().chain(since.filter(|_| other.is_brief())).min();
        }
        (if queue.since.is_some_and(|since| cx.is_overdue(since)) { Disk::Stalled } else { known }, queue)
    }

    /// Admits a new command that is forwarded, has limits, is for an unresponsive LU, or follows one that lacks memory.
    #[cold]
    pub(super) fn admit_to_slow_lu(
        &mut self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        self.window.record_use(task.lun);
        self.charge_quota(task, cx.now);
        match self.claim_slot(task, cx) {
            // The task must take its unsolicited data before it can wait.
            Err(Halt::Wait(_)) => Ok(()),
            claimed => claimed,
        }
    }

    /// Returns true if the task may have a place in the part of the command window that is kept for disks that are ready.
    /// An NVMe queue makes room by itself. Path checks, reservation commands and heartbeats are few, and must get through.
    pub(super) fn competes_for_slot(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        self.window.is_shared()
            && cx.proto.tasks_len() > slow_share(cx.proto.command_window() as usize)
            && self.nexus.profile().has_task_set_full
            && task.cost().is_some()
            && !opcode::is_lock_update(&task.cdb)
    }

    /// Fails if the session's other LUs need the task's place in the command window.
    pub(super) fn claim_slot(
        &self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        task.lacks_slot = false;
        if !self.competes_for_slot(task, cx) {
            return Ok(());
        }
        // A disk that gets no buffer has no I/O that could show that it hangs.
        let is_starved = |task: &Task| cx.memory.of(task.unit.data_pool()).usage().starves(task.missing);
        let has_buffer = |(other, _): &(Task, State)| other.is_for(&task.unit) && other.missing == 0;
        let disk = match self.known_state(task, cx) {
            Disk::Ready if is_starved(task) && !self.table.iter().any(has_buffer) => Disk::Stalled,
            known if task.plan.is_some() => known,
            // Only the age of its commands shows what happens to a disk at its owner.
            known => match self.examine_queue(task, known, cx) {
                (Disk::Throttled, queue)
                    if !queue.since.is_some_and(|since| is_older(since, THROTTLED_AFTER, cx.now)) =>
                {
                    Disk::Ready
                }
                // The first command for a disk searches for its owner.
                (Disk::Unserved, Queue { since: None, .. }) => Disk::Ready,
                (disk, _) => disk,
            },
        };
        if disk == Disk::Ready {
            return Ok(());
        }
        let is_slow = |other: &Task| {
            other.is_for(&task.unit) || self.known_state(other, cx) != Disk::Ready || is_starved(other)
        };
        let older = self.table.iter().filter(|(other, _)| !task.is_older_than(other) && is_slow(other));
        let window = cx.proto.command_window() as usize;
        match decide(Need::Slot { window, slow_commands: older.count() }, disk, &Usage::default()) {
            Verdict::Grant => Ok(()),
            Verdict::Wait => {
                task.lacks_slot = true;
                Err(Wait::Slot.into())
            }
            Verdict::Refuse => Err(Refusal::WindowShare.into()),
        }
    }
}
