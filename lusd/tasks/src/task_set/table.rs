//! The table of a connection's outstanding tasks.

use std::sync::Arc;
use std::time::Instant;

use lusd_block::lu::Unit;
use lusd_block::work::Request;
use lusd_sam::{TaskTag, Transport};

use super::capacity::CapacityWait;
use super::response_fence::Fenced;
use super::task::TaskState;
use crate::response::ResponseInfo;

/// Holds the state of each outstanding task. A task is taken out while it is being processed.
///
/// The `has_*` flags avoid a scan of the table on every wakeup. A flag may stay set after the last task of its kind was
/// aborted.
#[derive(Default)]
pub(super) struct TaskTable {
    /// Indexed by [`TaskTag::slot`].
    slots: Vec<Option<(TaskTag, TaskState)>>,
    /// True while a task is blocked by its LU's gate (its ownership check) or by task ordering.
    has_parked: bool,
    /// True while one of those tasks is held by the rule against stale writes, so that any input may release it.
    has_held: bool,
    /// True while a READ CAPACITY is waiting for the image size.
    has_capacity_waits: bool,
    /// True while a response is held back by a response fence.
    has_fenced: bool,
}

impl TaskTable {
    /// Stores a task that is not in the table.
    pub(super) fn set(&mut self, tag: TaskTag, task: TaskState) {
        let slot = tag.slot();
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        let entry = &mut self.slots[slot];
        assert!(entry.is_none(), "a task tag was used twice");
        *entry = Some((tag, task));
    }

    /// Removes a task from the table and returns it.
    pub(super) fn take(&mut self, tag: TaskTag) -> Option<TaskState> {
        let (held, task) = self.slots.get_mut(tag.slot())?.take()?;
        assert!(held == tag, "a task tag was used after its end");
        Some(task)
    }

    /// Returns true if the task is in the table.
    pub(super) fn has(&self, tag: TaskTag) -> bool {
        matches!(self.slots.get(tag.slot()), Some(Some((held, _))) if *held == tag)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.iter().all(Option::is_none)
    }

    pub(super) fn clear(&mut self) {
        self.slots.clear();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (TaskTag, &TaskState)> {
        self.slots.iter().flatten().map(|(tag, task)| (*tag, task))
    }

    /// Returns the number of slots, which is the exclusive upper bound of the index for [`TaskTable::at`].
    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the task in a slot. For loops that modify the table while they scan it.
    pub(super) fn at(&self, slot: usize) -> Option<(TaskTag, &TaskState)> {
        self.slots[slot].as_ref().map(|(tag, task)| (*tag, task))
    }

    /// Stores a task that is blocked by its LU's gate (its ownership check) or by task ordering.
    #[inline]
    pub(super) fn park(&mut self, tag: TaskTag, unit: Arc<Unit>, request: Request, reply: ResponseInfo) {
        self.has_parked = true;
        self.set(tag, TaskState::Parked { unit, request, reply });
    }

    /// Stores a task that the rule against stale writes holds. It is retried with the parked tasks.
    pub(super) fn hold(&mut self, tag: TaskTag, task: TaskState) {
        (self.has_parked, self.has_held) = (true, true);
        self.set(tag, task);
    }

    /// Returns true if a task may be parked or held.
    #[inline]
    pub(super) fn has_parked(&self) -> bool {
        self.has_parked
    }

    /// Returns true if a task was held since the last call.
    #[inline]
    pub(super) fn take_has_held(&mut self) -> bool {
        std::mem::take(&mut self.has_held)
    }

    /// Returns the tags of the tasks that are blocked by their LU's gate (its ownership check) or by task ordering, or
    /// `None` if no task was blocked since the last call. The caller must retry each task.
    #[inline]
    pub(super) fn take_parked_tags(&mut self) -> Option<Vec<TaskTag>> {
        let is_parked = |(_, task): &(TaskTag, &TaskState)| {
            matches!(task, TaskState::Parked { .. } | TaskState::Held { .. } | TaskState::HeldForwarded(_))
        };
        std::mem::take(&mut self.has_parked)
            .then(|| self.iter().filter(is_parked).map(|(tag, _)| tag).collect())
    }

    /// Stores a READ CAPACITY that waits for the image size.
    pub(super) fn wait_for_capacity(&mut self, tag: TaskTag, wait: CapacityWait) {
        self.set(tag, TaskState::WaitCapacity(wait));
        self.has_capacity_waits = true;
    }

    /// Removes each READ CAPACITY whose size refresh has completed or timed out, and passes it to `respond`.
    #[inline]
    pub(super) fn release_capacity_waits(
        &mut self,
        now: Instant,
        mut respond: impl FnMut(TaskTag, CapacityWait),
    ) {
        if !std::mem::take(&mut self.has_capacity_waits) {
            return;
        }
        for index in 0..self.slots.len() {
            let Some((tag, TaskState::WaitCapacity(wait))) = self.at(index) else { continue };
            if !wait.is_over(now) {
                self.has_capacity_waits = true;
                continue;
            }
            let Some(TaskState::WaitCapacity(wait)) = self.take(tag) else { unreachable!("checked above") };
            respond(tag, wait);
        }
    }

    /// Stores a response that is held back by the response fence.
    pub(super) fn hold_fenced(&mut self, tag: TaskTag, fenced: Fenced) {
        self.set(tag, TaskState::Fenced(fenced));
        self.has_fenced = true;
    }

    /// Sends the responses held back by a response fence for which the initiator has now acknowledged all earlier
    /// statuses.
    #[inline]
    pub(super) fn release_fenced(&mut self, proto: &mut impl Transport) {
        if !std::mem::take(&mut self.has_fenced) {
            return;
        }
        for index in 0..self.slots.len() {
            let Some((tag, TaskState::Fenced(fenced))) = self.at(index) else { continue };
            if !fenced.may_respond() {
                self.has_fenced = true;
                continue;
            }
            let Some(TaskState::Fenced(fenced)) = self.take(tag) else { unreachable!("checked above") };
            fenced.respond(tag, proto);
        }
    }
}
