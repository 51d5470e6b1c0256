//! The table of a connection's outstanding tasks.

use lusd_sam::TaskTag;

use super::task::{State, Task, Wait};

/// Holds each outstanding task with its state. A task is taken out while it is being processed.
///
/// The flags avoid a scan of the table on every wakeup. A flag may stay set after the last task of its kind has ended.
#[derive(Default)]
pub(super) struct TaskTable {
    /// Indexed by [`TaskTag::slot`].
    slots: Vec<Option<(Task, State)>>,
    /// The task that waits for [`Wait::Input`].
    pub(super) pausing: Option<TaskTag>,
    /// True while a task waits for [`Wait::Memory`].
    pub(super) lacks_memory: bool,
    /// True while a task is [blocked](State::is_blocked).
    pub(super) has_blocked: bool,
    /// Counts the tasks that have started or ended.
    pub(super) progress: u64,
}

impl TaskTable {
    /// Stores a task that is not in the table.
    #[inline]
    pub(super) fn put(&mut self, task: Task, state: State) {
        match state {
            State::Running(_) | State::Forwarded => self.progress += 1,
            State::Waiting(Wait::Input, _) => self.pausing = Some(task.tag),
            State::Waiting(Wait::Memory, _) => self.lacks_memory = true,
            _ => self.has_blocked |= state.is_blocked(),
        }
        let slot = task.tag.slot();
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        let entry = &mut self.slots[slot];
        assert!(entry.is_none(), "a task tag was used twice");
        *entry = Some((task, state));
    }

    /// Removes a task from the table. Returns `None` if it has ended.
    #[inline]
    pub(super) fn take(&mut self, tag: TaskTag) -> Option<(Task, State)> {
        self.pausing.take_if(|pausing| *pausing == tag);
        self.slots.get_mut(tag.slot())?.take_if(|(task, _)| task.tag == tag)
    }

    pub(super) fn get_mut(&mut self, tag: TaskTag) -> Option<&mut (Task, State)> {
        self.slots.get_mut(tag.slot())?.as_mut().filter(|(task, _)| task.tag == tag)
    }

    pub(super) fn get(&self, tag: TaskTag) -> Option<&(Task, State)> {
        self.slots.get(tag.slot())?.as_ref().filter(|(task, _)| task.tag == tag)
    }

    pub(super) fn has(&self, tag: TaskTag) -> bool {
        self.get(tag).is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(Task, State)> {
        self.slots.iter().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut (Task, State)> {
        self.slots.iter_mut().flatten()
    }

    /// Returns the tags of the tasks that `wanted` selects, in CmdSN order.
    pub(super) fn select(&self, wanted: impl Fn(&Task, &State) -> bool) -> Vec<TaskTag> {
        let selected = self.iter().filter(|(task, state)| wanted(task, state));
        let mut tasks: Vec<_> = selected.map(|(task, _)| (task.command_sn, task.tag)).collect();
        if let Some((first, _)) = tasks.first() {
            // CmdSN wraps, but all outstanding values lie within half of its range.
            let start = first.sub(1 << 30);
            tasks.sort_by_key(|(command_sn, _)| command_sn.since(start));
        }
        tasks.into_iter().map(|(_, tag)| tag).collect()
    }
}
