//! Charges buffer memory to tasks, as [`lusd_block::admission`] decides.

use std::sync::Arc;

use lusd_block::admission::{Disk, Need, SMALL_BYTES, Verdict};
use lusd_block::memory::{Charge, Share};
use lusd_sam::Transport;
use lusd_scsi::Lun;
use smallvec::SmallVec;

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{Halt, Intake, State, Task, Wait};
use crate::refusal::Refusal;

/// The most bytes that one write counts as requested, and later as arrived: the default length of an R2T.
const BURST_BYTES: usize = 1 << 20;

impl Task {
    /// Returns the bytes of Data-Out that may arrive while the task waits for its buffer.
    #[inline]
    pub(super) fn unsolicited_bytes(&self) -> usize {
        self.write_len.min(self.unsolicited_len) as usize
    }

    /// Returns the bytes that the task counts towards the [limit](super::request_limit) once it has its buffer.
    #[inline]
    pub(super) fn request_bytes(&self) -> usize {
        let is_exempt = self.intake == Intake::Complete || self.write_len as usize <= SMALL_BYTES;
        if is_exempt { 0 } else { (self.write_len as usize - self.unsolicited_bytes()).min(BURST_BYTES) }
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
        // A task that waits anyway needs no buffer yet, and its data is not requested ahead of older writes.
        let is_deferred = task.missing > task.unsolicited_bytes()
            && (task.stamp.is_throttled
                || task.request_bytes() > 0
                    && (self.table.lacks_memory
                        || self.requested_bytes() >= self.request_limit.bytes(cx.now)));
        let buffer = if is_deferred { None } else { self.try_charge_buffer(task, &share, cx) };
        let charge = match buffer {
            Some(charge) => charge,
            None => self.charge_backlog(task, &share, cx)?,
        };
        task.add_charge(charge);
        Ok(())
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
        let share = cx.memory.of(task.unit.data_pool());
        if self.is_delayed_copy_read(task, &share) {
            return Err(Wait::Memory);
        }
        let charge = self.try_charge_buffer(task, &share, cx);
        task.add_charge(charge.ok_or(Wait::Memory)?);
        Ok(())
    }

    /// Returns true for a step of an NVMe Copy on the host's own connection, whose queue keeps the data between the steps.
    #[inline]
    fn is_queued_copy(&self, task: &Task) -> bool {
        task.is_copy_step && self.nexus.faces_host()
    }

    #[inline]
    fn is_delayed_copy_read(&self, task: &Task, share: &Share) -> bool {
        self.is_queued_copy(task) && task.write_len == 0 && share.usage().delays_copy_read(task.missing)
    }

    /// Reserves all memory that a task lacks.
    #[inline(always)]
    fn try_charge_buffer(
        &self,
        task: &Task,
        share: &Arc<Share>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Charge> {
        if task.is_local_and_ready() {
            share.try_charge(task.missing)
        } else {
            self.try_charge_slow(task, share, cx)
        }
    }

    #[inline(never)]
    fn try_charge_slow(
        &self,
        task: &Task,
        share: &Arc<Share>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Charge> {
        // Reservation commands and the like do not wait for the disk's data.
        if task.cost().is_none() && task.missing <= SMALL_BYTES {
            return share.try_charge(task.missing);
        }
        let (disk, queue) = self.classify(task, cx);
        // The buffer of a task that runs here belongs to its operation.
        let held = if task.hangs_here() { share.usage().connection_buffers } else { queue.held };
        share.charge(Need::Buffer { bytes: task.missing, held }, disk).ok()
    }

    /// Reserves memory for the unsolicited data of a write that waits for its buffer.
    #[cold]
    fn charge_backlog(
        &mut self,
        task: &Task,
        share: &Arc<Share>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<Charge, Halt> {
        self.window.record_use(task.lun);
        let (bytes, (disk, _)) = (task.unsolicited_bytes(), self.classify(task, cx));
        // The copies' reads may hold all memory, and only this write can free some.
        if self.is_queued_copy(task)
            && matches!(disk, Disk::Ready | Disk::Unserved)
            && share.usage().is_small_for_copy(bytes)
        {
            return Ok(share.take_over_backlog(bytes));
        }
        let need = |may_pause| Need::Backlog { bytes, may_pause };
        match share.charge(need(false), disk).or_else(|_| share.charge(need(self.may_pause(task, cx)), disk))
        {
            Ok(charge) => Ok(charge),
            Err(Verdict::Wait) => {
                self.paused_since.get_or_insert(cx.now);
                Err(Wait::Input.into())
            }
            Err(_) => Err(self.memory_refusal(task).into()),
        }
    }

    /// Returns true if the connection may stop reading until a task gets memory. Other tasks may free theirs only after
    /// further input, and a forwarder cannot tell how long the owner will take.
    fn may_pause(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        let is_receiving = |(task, state): &(Task, State)| {
            task.intake == Intake::Receiving && matches!(state, State::Waiting(..))
        };
        task.plan.is_some()
            && !cx.memory.uses_several_pools()
            && !self.table.iter().any(is_receiving)
            && !self.nexus.membership().is_some_and(|membership| membership.session.has_fence())
    }

    /// Returns the refusal for a lack of memory. TASK SET FULL tells an iSCSI host to wait for one of the disk's other
    /// commands. Forwarders and NVMe queues back off after it.
    pub(super) fn memory_refusal(&self, task: &Task) -> Refusal {
        if self.nexus.returns_commands()
            || !self.nexus.profile().has_task_set_full
            || self.has_other_command(task)
        {
            Refusal::MemoryBacklog
        } else {
            Refusal::Memory
        }
    }

    /// Refuses the newest waiting writes for stalled disks, as far as other disks need their backlog. A disk is known to
    /// be stalled only some seconds after its hosts have filled their queues.
    #[cold]
    pub(super) fn reclaim_backlog(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let must_yield = |task: &Task| task.charge.as_ref().is_some_and(Charge::yields_if_stalled);
        let tags = self.table.select(|task, state| matches!(state, State::Waiting(..)) && must_yield(task));
        // If a task's disk is not stalled, it is not for the older tasks with that LUN and opcode either.
        let mut spared: SmallVec<[(Lun, u8); 4]> = SmallVec::new();
        for tag in tags.into_iter().rev() {
            let Some((task, _)) = self.table.get(tag) else { continue };
            if spared.contains(&(task.lun, task.cdb[0])) || !must_yield(task) {
                continue;
            }
            if self.classify(task, cx).0 == Disk::Stalled {
                let (task, _) = self.table.take(tag).expect("found above");
                let refusal = self.memory_refusal(&task);
                self.end(task, refusal.into(), cx);
            } else {
                spared.push((task.lun, task.cdb[0]));
            }
        }
    }

    /// Sets aside the buffers of tasks that hang at their owner, or behind I/O that hangs here, so that the connection's
    /// and the pool's other disks get memory. The shard does the same for operations in flight.
    #[cold]
    pub(super) fn set_aside_hung_buffers(&mut self, cx: &TaskContext<'_, impl Transport>) {
        for (task, state) in self.table.iter_mut() {
            let hangs = match state {
                State::Forwarded => task.attempt.as_ref().is_some_and(|attempt| cx.is_overdue(attempt.sent)),
                State::Waiting(Wait::Gate(_) | Wait::Behind(_) | Wait::Order, _) => task.hangs_here(),
                State::Waiting(Wait::Room, _) => true,
                State::Waiting(Wait::Retry(_), _) => cx.is_overdue(task.stamp.accepted),
                _ => false,
            };
            if let Some(charge) = task.charge.as_mut().filter(|_| hangs) {
                charge.set_aside();
            }
        }
    }

    fn requested_bytes(&self) -> usize {
        let receiving =
            self.table.iter().filter(|(_, state)| matches!(state, State::Waiting(Wait::DataOut, _)));
        receiving.map(|(task, _)| task.request_bytes()).sum()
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
        // The LUN, opcode and size of tasks that got no memory. Newer ones that are no smaller would get none either, and
        // each attempt may scan the table.
        let mut denied: SmallVec<[(Lun, u8, usize); 4]> = SmallVec::new();
        let (mut requested, requested_max) = (self.requested_bytes(), self.request_limit.bytes(cx.now));
        for tag in self.table.select(|_, state| matches!(state, State::Waiting(Wait::Memory, _))) {
            let Some((task, _)) = self.table.get(tag) else { continue };
            let is_like = |&(lun, opcode, bytes): &(Lun, u8, usize)| {
                lun == task.lun && opcode == task.cdb[0] && bytes <= task.missing
            };
            if task.request_bytes() > 0 && requested >= requested_max || denied.iter().any(is_like) {
                self.table.lacks_memory = true;
                continue;
            }
            // The LU's pool may have become known since the first charge, which must be joined with this one.
            let share = match &task.charge {
                Some(charge) => charge.share().clone(),
                None => cx.memory.of(task.unit.data_pool()).clone(),
            };
            if self.is_delayed_copy_read(task, &share) {
                self.table.lacks_memory = true;
                continue;
            }
            let more = self.try_charge_buffer(task, &share, cx).or_else(|| {
                if self.may_use_reserve(task, cx) { share.try_reserve(task.missing) } else { None }
            });
            let Some(more) = more else {
                denied.push((task.lun, task.cdb[0], task.missing));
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

    /// Returns true if a task may take its pool's reserve. It must not then wait for an older task that lacks memory
    /// itself. A forwarded task may keep the reserve for long, and so takes it only if its disk responds and has no other buffer.
    fn may_use_reserve(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        let is_ahead = |(other, state): &(Task, State)| {
            other.is_for(&task.unit)
                && other.is_older_than(task)
                && other.missing > 0
                && matches!(state, State::Waiting(..))
        };
        !task.hangs_here()
            && !self.table.iter().any(is_ahead)
            && (task.plan.is_some()
                || !task.unit.forward_progress.is_stalled(cx.now)
                    && self.examine_queue(task, Disk::Ready, cx).1.held == 0)
    }
}
