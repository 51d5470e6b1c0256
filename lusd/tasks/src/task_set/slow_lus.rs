//! Admits commands that may wait long, for QoS quota, for an owner or for Ceph. They get only a share of the command
//! window, so that the session's other LUs keep working.

use std::time::{Duration, Instant};

use lusd_block::qos::{Cost, cost_of, cost_of_command};
use lusd_block::stale::is_older;
use lusd_sam::Transport;
use lusd_scsi::opcode;

use super::context::TaskContext;
use super::qos::Demand;
use super::state::Tasks;
use super::task::{State, Task};
use crate::refusal::Refusal;

/// A command that has been at a limited LU's owner for this long is taken to be throttled.
const THROTTLED_AFTER: Duration = Duration::from_millis(250);

/// Returns the charge against QoS limits, or `None` for a command that is exempt or not decoded yet.
fn cost(task: &Task) -> Option<Cost> {
    match task.plan {
        Some(_) => cost_of(task.block_op()?),
        None => cost_of_command(&task.cdb, task.write_len.max(task.forwarded_read_len())),
    }
}

/// Returns a test for the tasks that queue together with `task` at its LU's owner. Under separate limits for reads and
/// writes, those are the tasks of the same direction.
pub(super) fn queues_with(task: &Task) -> impl Fn(&Task) -> bool + use<> {
    let direction_of = |task: &Task| cost(task).map(|cost| cost.direction);
    let is_directional = task.unit.throttle().is_some_and(|throttle| throttle.limits().is_directional());
    let (unit, direction) = (task.unit.clone(), direction_of(task).filter(|_| is_directional));
    move |other| other.is_for(&unit) && (direction.is_none() || direction_of(other) == direction)
}

impl Tasks {
    /// Charges a task to the QoS limits, or marks it as throttled.
    pub(super) fn charge_quota(&mut self, task: &mut Task, now: Instant) {
        if let Some(cost) = cost(task).filter(|_| self.qos.is_limited(&task.unit)) {
            let demand = Demand::of(task, cost, self.order.constrains(task, &self.table));
            task.stamp.is_throttled = self.qos.throttle(demand, &self.nexus.initiator().name, now);
        }
    }

    /// Admits a new command that is forwarded, has limits, or is for an unresponsive LU.
    #[cold]
    pub(super) fn admit_to_slow_lu(
        &mut self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Refusal> {
        let window = cx.proto.command_window() as usize;
        let share = (window * 3).div_ceil(4);
        // Path checks, reservation commands and heartbeats are few, and must get through.
        let is_exempt = cost(task).is_none() || opcode::is_lock_update(&task.cdb);
        let is_stuck = |task: &Task| task.unit.slow_ops.is_unresponsive();
        if task.plan.is_none() {
            self.qos.record_use(task.lun);
            if !is_exempt && self.qos.uses_several_luns() && cx.proto.tasks_len() > share {
                self.check_forwarded_share(task, share, cx)?;
            }
        } else if is_stuck(task) && task.block_op().is_some() {
            let busy =
                self.table.iter().filter(|(_, state)| !matches!(state, State::Held(_) | State::Draining(..)));
            if busy.filter(|(task, _)| is_stuck(task)).count() >= window / 2 {
                return Err(Refusal::WindowShare);
            }
        }
        self.charge_quota(task, cx.now);
        let exceeds_share = task.stamp.is_throttled
            && task.plan.is_some()
            && !is_exempt
            && task.unit.is_limited()
            && self.qos.uses_several_luns()
            && self.nexus.profile().has_task_set_full
            && self.qos.throttled_by_lus(&self.table) >= share;
        if exceeds_share { Err(Refusal::WindowShare) } else { Ok(()) }
    }

    /// Lets a forwarded command beyond its LU's share wait only briefly, and refuses it if the LU is known to be slow.
    fn check_forwarded_share(
        &self,
        task: &mut Task,
        share: usize,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Refusal> {
        let unit = &task.unit;
        let Some(forwarder) = self.forwarder(unit, cx) else { return Ok(()) };
        // All LUs without an owner have one share together, and so have all LUs with limits.
        let lacks_owner = forwarder.is_owner_unknown(&unit.id);
        let others = || {
            self.table.iter().map(|(other, _)| other).filter(|other| {
                other.plan.is_none()
                    && (other.is_for(unit)
                        || unit.is_limited() && other.unit.is_limited()
                        || lacks_owner && forwarder.is_owner_unknown(&other.unit.id))
            })
        };
        let is_slow = if others().count() < share {
            false
        } else if self.qos.is_limited(unit) {
            let is_in_queue = queues_with(task);
            let is_throttled =
                |other: &Task| is_in_queue(other) && is_older(other.stamp.accepted, THROTTLED_AFTER, cx.now);
            unit.is_limited() && self.nexus.profile().has_task_set_full && others().any(is_throttled)
        } else {
            task.stamp.may_wait = false;
            others().any(|other| cx.is_overdue(other.stamp.timeout_start))
        };
        if is_slow { Err(Refusal::WindowShare) } else { Ok(()) }
    }
}
