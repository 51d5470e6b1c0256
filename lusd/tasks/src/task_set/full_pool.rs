//! Lets a change wait while its pool is full, until `lus_full_pool_wait` has passed.
//!
//! The block layer returns the request of an operation that has found no room. Its task then waits before the gate like any
//! other: it locks no blocks, an abort or a barrier ends it at once, and it follows a move of its LU. Its next attempt passes
//! the [rule against stale writes](super::stale) again.

use std::cell::Cell;
use std::time::{Duration, Instant};

use lusd_block::backend::BackendError;
use lusd_block::shard::inbox::Outcome;
use lusd_block::work::Request;
use lusd_sam::Transport;
use lusd_scsi::{Step, opcode};

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{Halt, Operation, Task, Wait};
use crate::refusal::Refusal;

/// The effects of a full pool on a task.
#[derive(Default)]
pub(super) struct FullPoolState {
    /// When the task first found no room.
    refused: Option<Instant>,
    /// True if a newer command on the same blocks may have passed this late change, which must therefore not start.
    is_passed: Cell<bool>,
}

impl Task {
    /// Returns true for a write. A trim takes space only on some disks, which shows when it is refused.
    #[cold]
    pub(super) fn takes_space(&self) -> bool {
        lusd_scsi::writes_medium(&self.cdb) && !opcode::is_trim(&self.cdb)
    }

    /// Returns true if the task must fail for lack of room. Its own wait counts too, because Ceph may refuse it although
    /// the pool's probes find room.
    fn has_waited_for_room_too_long(&self, cx: &TaskContext<'_, impl Transport>) -> bool {
        let waited = self.full_pool.refused.map_or(Duration::ZERO, |since| cx.now.duration_since(since));
        cx.shard.service.full_pool_wait.is_over(waited.max(self.unit.full_for().unwrap_or_default()))
    }

    /// Fails if the task has to go on waiting for room, or was passed meanwhile.
    #[inline]
    pub(super) fn check_room(&self, cx: &TaskContext<'_, impl Transport>) -> Result<(), Halt> {
        if self.full_pool.refused.is_some() && self.lacks_room(cx) {
            return Err(Wait::Room.into());
        }
        if self.full_pool.is_passed.get() { Err(Refusal::Late.into()) } else { Ok(()) }
    }

    #[cold]
    fn lacks_room(&self, cx: &TaskContext<'_, impl Transport>) -> bool {
        // A journal refuses a flush only once.
        self.may_change() && self.unit.full_for().is_some() && !self.has_waited_for_room_too_long(cx)
    }

    /// Lets a read or a trim pass a `late` change of its connection on the same blocks, if the pool is full. The host may
    /// have given that change up, so it ends with BUSY when its wait is over.
    pub(super) fn try_to_pass(&self, late: &Task) -> bool {
        let passes = self.block_op().is_some_and(|op| !op.modifies() || opcode::is_trim(&self.cdb))
            && late.block_op().is_some()
            && self.unit.writes_wait_for_room()
            && self.unit.full_for().is_some();
        late.full_pool.is_passed.update(|is_passed| is_passed || passes);
        passes
    }
}

impl Tasks {
    /// Takes back a request that has found no room, and returns the wait or the end of its task.
    #[cold]
    pub(super) fn take_back(
        &mut self,
        task: &mut Task,
        Request { work, charge, .. }: Request,
        operation: Operation,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Halt {
        task.replace_step(Step::Block(work.op));
        (task.data, task.charge) = (work.data, charge);
        task.full_pool.refused.get_or_insert(cx.now);
        let fails = task.has_waited_for_room_too_long(cx);
        task.unit.note_lack_of_room(!fails);
        if fails {
            return self.conclude(task, operation, Outcome::Done(Err(BackendError::NoSpace)), cx).into();
        }
        self.check_order_from(cx.late_from(task.stamp.proof));
        Wait::Room.into()
    }

    /// Like [`Tasks::take_back`], for a request that has been in flight. The events that end a waiting change have spared it
    /// meanwhile, and newer commands have not waited for it since it unlocked its blocks.
    #[cold]
    pub(super) fn take_back_from_flight(
        &mut self,
        task: &mut Task,
        request: Request,
        operation: Operation,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Halt {
        match self.take_back(task, request, operation, cx) {
            Halt::End(end) => end.into(),
            _ if let Err(end) = self.check_barriers(task) => end.into(),
            // An error would say that nothing has changed. The host gets it when it repeats the command.
            _ if self.lost_access(task).is_some()
                || self.luns.is_granted_after(task.lun, task.stamp.arrival.time) && task.may_change() =>
            {
                Refusal::Remapped.into()
            }
            _ if cx.is_late(&task.stamp) && !self.nexus.profile().abandons_whole_paths => {
                Refusal::Late.into()
            }
            wait => wait,
        }
    }
}
