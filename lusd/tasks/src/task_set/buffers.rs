//! Charges buffer memory to reads and writes, and tracks the commands that are waiting for it.

use std::sync::Arc;
use std::time::Instant;

use lusd_block::lu::Unit;
use lusd_block::memory::{Charge, ConnectionMemory, PoolId, Share};
use lusd_sam::{ScsiCommand, TaskTag, Transport};
use smallvec::SmallVec;

use super::table::TaskTable;
use super::task::{ScsiTask, TaskContext, TaskState};

/// The commands of a connection that are waiting for buffer memory.
#[derive(Default)]
pub(super) struct BufferWaits {
    /// A command that could not be accepted for lack of memory, with its connection's proven time. The command is
    /// not in the task table, and the connection reads no further input until the command has been accepted.
    command: Option<(ScsiCommand, Instant)>,
    /// When reading first paused for such a command, since the connection last caught up with its input.
    paused_since: Option<Instant>,
    /// True while a task in the task table is waiting for memory.
    has_waiting_tasks: bool,
}

impl BufferWaits {
    /// Returns true while any command or task is waiting for memory.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.command.is_some() || self.has_waiting_tasks
    }

    #[inline]
    pub(super) fn has_waiting_tasks(&self) -> bool {
        self.has_waiting_tasks
    }

    /// Returns the command that could not be accepted yet for lack of buffer memory, if any.
    #[inline]
    pub(super) fn command(&self) -> Option<&ScsiCommand> {
        self.command.as_ref().map(|(command, _)| command)
    }

    /// Returns true if `tag` is the command that could not be accepted yet for lack of buffer memory.
    pub(super) fn holds_command(&self, tag: TaskTag) -> bool {
        self.command().is_some_and(|command| command.tag == tag)
    }

    /// Returns since when a lack of memory has delayed the connection's input, which it does from `now` on at the latest.
    pub(super) fn pause_input(&mut self, now: Instant) -> Instant {
        *self.paused_since.get_or_insert(now)
    }

    /// Records the end of a round of reading.
    #[inline]
    pub(super) fn finish_round(&mut self) {
        self.paused_since.take_if(|_| self.command.is_none());
    }

    /// Holds a command for which there is no buffer memory yet, to dispatch it again on the next wakeup.
    pub(super) fn hold_command(&mut self, command: &ScsiCommand, since: Instant) {
        self.command = Some((command.clone(), since));
    }

    #[inline]
    pub(super) fn take_command(&mut self) -> Option<(ScsiCommand, Instant)> {
        self.command.take()
    }

    /// Records that a task in the task table still lacks `bytes` of memory, which may be zero.
    #[inline]
    pub(super) fn note_missing(&mut self, bytes: usize) {
        self.has_waiting_tasks |= bytes > 0;
    }

    /// Reserves buffer memory for the local tasks that are waiting for it, and returns the new reservations. The caller
    /// must resume those tasks, and then check the forwarded tasks.
    pub(super) fn charge_tasks(
        &mut self,
        table: &TaskTable,
        memory: &ConnectionMemory,
    ) -> Vec<(TaskTag, Charge)> {
        let take = |share: &Arc<Share>, unit: &Unit, bytes| {
            if unit.slow_ops.is_unresponsive() {
                return share.try_charge_unresponsive(bytes);
            }
            share.try_charge_deferrable(bytes).or_else(|| share.try_reserve(bytes))
        };
        self.has_waiting_tasks = false;
        let mut charged = Vec::new();
        // Tasks queue for memory in groups, keyed by (Ceph data pool, whether the LU is unresponsive). This lists the
        // groups in which a task has failed to get memory, so that later tasks of the group do not overtake it.
        let mut exhausted: SmallVec<[(PoolId, bool); 4]> = SmallVec::new();
        for (tag, state) in table.iter() {
            let (unit, missing, charge) = match state {
                TaskState::WaitDataOut { task, .. } | TaskState::WaitBuffer { task, .. }
                    if task.stamp.is_throttled =>
                {
                    continue;
                }
                TaskState::WaitDataOut { task, missing, charge, .. } if *missing > 0 => {
                    (&task.unit, *missing, Some(charge))
                }
                TaskState::WaitBuffer { task, missing, charge, .. } => {
                    (&task.unit, *missing, charge.as_ref())
                }
                _ => continue,
            };
            let key = (unit.data_pool(), unit.slow_ops.is_unresponsive());
            let more = match charge {
                _ if exhausted.contains(&key) => None,
                // Buffer memory is accounted per Ceph pool. Charge the rest to the same account as the task's first
                // reservation. A new lookup could return another account, because the LU's pool may have become known
                // since then.
                Some(charge) => take(charge.share(), unit, missing),
                None => take(&memory.of(key.0), unit, missing),
            };
            match more {
                Some(more) => charged.push((tag, more)),
                None => {
                    self.has_waiting_tasks = true;
                    exhausted.push(key);
                }
            }
        }
        charged
    }
}

/// Reserves memory for a read buffer. Returns `None` if none is available now.
#[inline]
pub(super) fn charge_read(unit: &Unit, bytes: usize, cx: &TaskContext<'_, impl Transport>) -> Option<Charge> {
    let memory = cx.memory.of(unit.data_pool());
    if unit.slow_ops.is_unresponsive() {
        memory.try_charge_unresponsive(bytes)
    } else {
        memory.try_charge_deferrable(bytes)
    }
}

/// Reserves buffer memory for a command with Data-Out: `all` bytes if possible, otherwise only the `at_once` bytes that
/// arrive unsolicited. Returns the reservation and the number of bytes still missing.
#[inline]
pub(super) fn charge_write(
    ScsiTask { unit, stamp, .. }: &ScsiTask,
    all: usize,
    at_once: usize,
    unresponsive: bool,
    cx: &TaskContext<'_, impl Transport>,
) -> Option<(Charge, usize)> {
    let memory = cx.memory.of(unit.data_pool());
    let take = |bytes| {
        if unresponsive { memory.try_charge_unresponsive(bytes) } else { memory.try_charge(bytes) }
    };
    let whole = if at_once < all && (stamp.is_throttled || memory.is_scarce()) { None } else { take(all) };
    match whole {
        Some(charge) => Some((charge, 0)),
        None => Some((take(at_once)?, all - at_once)),
    }
}
