//! Charges buffer memory to tasks. [`lusd_block::memory`] describes the limits.
//!
//! A forwarded command may hold its buffer for long without this daemon knowing why. It therefore never pauses the
//! connection's input, never takes the reserve, and leaves memory for other LUs if its own is slow.

use std::sync::Arc;
use std::time::Instant;

use lusd_block::memory::{Charge, PoolId, Share};
use lusd_sam::Transport;
use lusd_scsi::{Lun, Status};
use smallvec::SmallVec;

use super::context::TaskContext;
use super::slow_lus::queues_with;
use super::state::Tasks;
use super::task::{End, Halt, Intake, State, Task, Wait};
use crate::refusal::Refusal;

/// Forwarded commands for a slow LU get further buffers only while they hold less than the connection's memory limit
/// divided by this number. Under separate limits for reads and writes, each direction has such a share.
const SLOW_LU_MEMORY_DIVISOR: usize = 4;
/// A buffer up to this size is exempt from that rule, so that a heartbeat does not wait behind large commands.
const SMALL_BUFFER_BYTES: usize = 64 << 10;
/// The most bytes that one write counts as requested, and later as arrived: the default length of an R2T.
const BURST_BYTES: usize = 1 << 20;

impl Task {
    /// Returns the bytes of Data-Out that may arrive while the task waits for its buffer.
    #[inline]
    pub(super) fn unsolicited_bytes(&self) -> usize {
        self.write_len.min(self.unsolicited_len) as usize
    }

    /// Returns the bytes that the task counts towards the [limit](super::request_limit) once it has its buffer.
    pub(super) fn request_bytes(&self) -> usize {
        let is_exempt = self.intake == Intake::Complete || self.write_len as usize <= SMALL_BUFFER_BYTES;
        if is_exempt { 0 } else { (self.write_len as usize - self.unsolicited_bytes()).min(BURST_BYTES) }
    }

    /// Returns true if a wait would save no memory.
    #[inline]
    fn lacks_only_unsolicited(&self) -> bool {
        self.missing <= self.unsolicited_bytes()
    }

    /// Returns true if the task is for an unresponsive LU of this daemon.
    #[inline]
    fn hangs_here(&self) -> bool {
        self.plan.is_some() && self.unit.slow_ops.is_unresponsive()
    }

    /// Returns true if the task is to be forwarded, and its LU has no owner or hangs there.
    fn is_stalled(&self, now: Instant) -> bool {
        self.plan.is_none() && self.unit.forward_progress.is_stalled(now)
    }

    /// Returns true if the task waits for an unresponsive or stalled LU with memory that other LUs may need. An ordinary
    /// failover ends before a task is overdue.
    pub(super) fn withholds_memory(&self, cx: &TaskContext<'_, impl Transport>) -> bool {
        (self.hangs_here() || self.is_stalled(cx.now) && cx.is_overdue(self.stamp.timeout_start))
            && self.charge.as_ref().is_some_and(|it| it.bytes() > 0 && !it.share().leaves_headroom(0))
    }
}

/// Reserves all memory that a task lacks, within the limits for memory that cannot wait.
#[inline]
fn try_charge_now(task: &Task, share: &Arc<Share>) -> Option<Charge> {
    if task.hangs_here() {
        share.try_charge_unresponsive(task.missing)
    } else {
        share.try_charge(task.missing)
    }
}

impl Tasks {
    /// Reserves all memory for a command with Data-Out if possible, and otherwise that for its unsolicited data.
    #[inline]
    pub(super) fn charge_write(
        &mut self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        let share = cx.memory.of(task.unit.data_pool());
        let whole = if self.yields_to_other_lus(task, &share, cx) {
            None
        } else if task.lacks_only_unsolicited() {
            try_charge_now(task, &share)
        } else if task.stamp.is_throttled
            || task.request_bytes() > 0
                && (self.table.lacks_memory || self.requested_bytes() >= self.request_limit.bytes(cx.now))
        {
            None
        } else if task.plan.is_none() {
            self.try_charge_rest(task, &share, cx)
        } else if share.is_scarce() {
            None
        } else {
            try_charge_now(task, &share)
        };
        let charge = whole.or_else(|| self.try_charge_backlog(task, &share, cx));
        task.add_charge(charge.ok_or_else(|| self.lack_of_memory(task, cx))?);
        Ok(())
    }

    /// Reserves memory for the unsolicited data of a write that waits for its buffer. A stalled LU must leave headroom,
    /// but not during an ordinary failover, which ends before a command is overdue.
    #[cold]
    fn try_charge_backlog(
        &self,
        task: &Task,
        share: &Arc<Share>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Charge> {
        let bytes = task.unsolicited_bytes();
        let is_overdue = |other: &Task| other.is_for(&task.unit) && cx.is_overdue(other.stamp.timeout_start);
        if bytes > 0
            && task.is_stalled(cx.now)
            && !share.leaves_headroom(bytes)
            && self.table.iter().any(|(other, _)| is_overdue(other))
        {
            return None;
        }
        share.try_charge_backlog(bytes, task.hangs_here())
    }

    fn requested_bytes(&self) -> usize {
        let receiving =
            self.table.iter().filter(|(_, state)| matches!(state, State::Waiting(Wait::DataOut, _)));
        receiving.map(|(task, _)| task.request_bytes()).sum()
    }

    /// Decides whether a command without memory for its unsolicited data may pause the connection's input.
    #[cold]
    fn lack_of_memory(&mut self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> Halt {
        self.qos.record_use(task.lun);
        let is_receiving = |(task, state): &(Task, State)| {
            task.intake == Intake::Receiving && matches!(state, State::Waiting(..))
        };
        if task.plan.is_none() {
            Refusal::Memory.into()
        } else if self.table.iter().any(is_receiving)
            || self.nexus.membership().is_some_and(|it| it.session.has_fence())
        {
            // Other tasks free their memory only after further input.
            Refusal::MemoryBacklog.into()
        } else if task.unit.slow_ops.is_unresponsive() || cx.memory.uses_several_pools() {
            Refusal::Memory.into()
        } else {
            self.paused_since.get_or_insert(cx.now);
            Wait::Input.into()
        }
    }

    /// Reserves a read buffer. A write gets the rest of its memory only after the available input has been read.
    #[inline]
    pub(super) fn charge_read(
        &self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Wait> {
        if task.charge.is_some() {
            return Err(Wait::Memory);
        }
        let charge = self.try_charge_rest(task, &cx.memory.of(task.unit.data_pool()), cx);
        task.add_charge(charge.ok_or(Wait::Memory)?);
        Ok(())
    }

    /// Reserves all memory that a task lacks, within the limits for memory that can wait.
    #[inline]
    fn try_charge_rest(
        &self,
        task: &Task,
        share: &Arc<Share>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Charge> {
        match task.plan {
            Some(_) if task.unit.slow_ops.is_unresponsive() => share.try_charge_unresponsive(task.missing),
            None if self.yields_to_other_lus(task, share, cx) || self.exceeds_share_of_slow_lu(task, cx) => {
                None
            }
            _ => share.try_charge_deferrable(task.missing),
        }
    }

    /// Returns true if a forwarded command must wait for its buffer, because its LU would only hold on to it. The limits
    /// of a connection do not suffice, because many connections may use that LU.
    #[inline]
    fn yields_to_other_lus(&self, task: &Task, share: &Share, cx: &TaskContext<'_, impl Transport>) -> bool {
        task.plan.is_none()
            && if task.missing > SMALL_BUFFER_BYTES {
                !share.fits_beside_backlog(task.missing)
            } else {
                task.is_stalled(cx.now) && !share.leaves_headroom(task.missing)
            }
            && self.is_behind_stalled_command(task, cx)
    }

    /// Returns true if the task's LU is stalled or has no known owner, and an older command for it has a buffer. Each
    /// connection needs one such command, which searches for the owner and detects the end of the stall.
    #[cold]
    fn is_behind_stalled_command(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        let unit = &task.unit;
        (task.is_stalled(cx.now) || self.forwarder(unit, cx).is_some_and(|it| it.is_owner_unknown(&unit.id)))
            && self.table.iter().any(|(other, state)| {
                matches!(state, State::Forwarded | State::Waiting(Wait::DataOut, _))
                    && other.is_for(unit)
                    && other.charged() > 0
                    && other.stamp.accepted <= task.stamp.accepted
            })
    }

    /// Returns true if a forwarded command may wait long, for QoS or for an owner, and older ones hold its LU's share.
    fn exceeds_share_of_slow_lu(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        let unit = &task.unit;
        let has_share = task.missing > SMALL_BUFFER_BYTES
            && self.forwarder(unit, cx).is_some_and(|it| unit.is_limited() || it.is_owner_unknown(&unit.id));
        if !has_share {
            return false;
        }
        // Newer tasks do not count, because they could starve the command. Blocked tasks may be waiting for it.
        let is_in_queue = queues_with(task);
        let held = self.table.iter().filter(|(other, state)| {
            matches!(state, State::Forwarded | State::Waiting(Wait::Quota | Wait::DataOut, _))
                && other.missing == 0
                && other.stamp.accepted <= task.stamp.accepted
                && is_in_queue(other)
        });
        held.map(|(other, _)| other.charged()).sum::<usize>()
            >= cx.service.buffers.connection / SLOW_LU_MEMORY_DIVISOR
    }

    /// Restarts the timeouts of the tasks that wait for memory behind `ended`, if it has succeeded. A queue that advances
    /// is not stuck, however long it is. QoS limits keep their timeout, by which they shrink the command window.
    #[cold]
    pub(super) fn note_queue_progress(&mut self, ended: &Task, end: &End, now: Instant) {
        let has_succeeded = match end {
            End::Relayed(answer) => answer.status == Status::Good as u8,
            end => matches!(end, End::Good(_)),
        };
        if !has_succeeded || self.qos.is_limited(&ended.unit) {
            return;
        }
        for (task, state) in self.table.iter_mut() {
            if matches!(state, State::Waiting(Wait::Memory, _))
                && ended.command_sn.is_before(task.command_sn)
                && task.unit.data_pool() == ended.unit.data_pool()
                && (task.stamp.may_wait || self.nexus.faces_host())
            {
                task.stamp.timeout_start = now;
            }
        }
    }

    /// Reserves memory for the tasks that wait for it, oldest first, and resumes them.
    #[inline]
    pub(super) fn charge_waiting(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if std::mem::take(&mut self.table.lacks_memory) {
            self.charge_in_order(cx);
        }
    }

    #[cold]
    fn charge_in_order(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        // Local tasks queue by Ceph pool and by whether their LU is unresponsive. These queues have a task that must go first.
        let mut exhausted: SmallVec<[(PoolId, bool); 4]> = SmallVec::new();
        // The LUN, opcode and size of forwarded tasks that got no memory. Newer ones that are no smaller would get none
        // either, and each attempt may scan the table.
        let mut denied: SmallVec<[(Lun, u8, usize); 4]> = SmallVec::new();
        let (mut requested, requested_max) = (self.requested_bytes(), self.request_limit.bytes(cx.now));
        for tag in self.table.select(|_, state| matches!(state, State::Waiting(Wait::Memory, _))) {
            let Some((task, _)) = self.table.get(tag) else { continue };
            if task.request_bytes() > 0 && requested >= requested_max {
                self.table.lacks_memory = true;
                continue;
            }
            let queue =
                task.plan.is_some().then(|| (task.unit.data_pool(), task.unit.slow_ops.is_unresponsive()));
            // The LU's pool may have become known since the first charge, which must be joined with this one.
            let share = task
                .charge
                .as_ref()
                .map_or_else(|| cx.memory.of(task.unit.data_pool()).clone(), |it| it.share().clone());
            let is_denied = queue.is_none()
                && denied.iter().any(|&(lun, opcode, bytes)| {
                    lun == task.lun && opcode == task.cdb[0] && bytes <= task.missing
                });
            let more = match queue {
                // A new write would get this memory too.
                _ if task.lacks_only_unsolicited()
                    && !self.yields_to_other_lus(task, &share, cx)
                    && let Some(more) = try_charge_now(task, &share) =>
                {
                    Some(more)
                }
                Some(queue) if exhausted.contains(&queue) => None,
                None if is_denied => None,
                Some((_, false)) => {
                    self.try_charge_rest(task, &share, cx).or_else(|| share.try_reserve(task.missing))
                }
                _ => self.try_charge_rest(task, &share, cx),
            };
            let Some(more) = more else {
                exhausted.extend(queue.filter(|queue| !exhausted.contains(queue)));
                if queue.is_none() && !is_denied {
                    denied.push((task.lun, task.cdb[0], task.missing));
                }
                self.table.lacks_memory = true;
                continue;
            };
            let (mut task, _) = self.table.take(tag).expect("found above");
            task.add_charge(more);
            requested += task.request_bytes();
            if task.intake == Intake::Receiving {
                cx.proto.solicit(tag);
            }
            self.resume(task, cx);
        }
    }
}
