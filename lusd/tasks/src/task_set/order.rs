//! Enforces the ORDERED and HEAD OF QUEUE task attributes (SAM-5 8.6) among one session's tasks on an LU. Each I_T
//! nexus has its own task set (TST=001b in the Control mode page), so sessions do not block each other.
//!
//! * An ORDERED task starts once all older tasks and all HEAD OF QUEUE tasks on its LU have ended.
//! * A SIMPLE task starts once all older ORDERED tasks and all HEAD OF QUEUE tasks on its LU have ended.
//! * A HEAD OF QUEUE task starts immediately. While it waits for more than its data, it blocks only newer tasks.
//!
//! "Older" means a lower CmdSN. The daemon that the host is connected to enforces the order, also if it forwards, so a
//! move cannot break it. While all tasks are SIMPLE, the only cost is a check for an empty list. Commands that access no
//! blocks do not wait.
//!
//! A connection announces its non-SIMPLE tasks to the session's other connections. Each of those connections holds back
//! its own newer tasks, and reports when it has no older tasks left. When a task is announced, all commands with a
//! lower CmdSN have already arrived on some connection (RFC 7143 4.2.2.1).

use std::sync::Arc;

use lusd_block::lu::Unit;
use lusd_sam::{Serial, TaskAttribute, TaskTag};

use super::table::TaskTable;
use super::task::{State, Task, Wait};
use crate::session::{AnnouncementGuard, Kind, Membership, SiblingTask};

/// The session's ORDERED and HEAD OF QUEUE tasks. Ended tasks are removed lazily.
#[derive(Debug, Default)]
pub(super) struct TaskOrder {
    /// The tasks on this connection. Each is announced to the others if the session allows several.
    own: Vec<(TaskTag, Option<AnnouncementGuard>)>,
    siblings: Vec<SiblingTask>,
}

impl TaskOrder {
    /// Returns true if there are no ordering constraints to check.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.own.is_empty() && self.siblings.is_empty()
    }

    /// Registers a new command if it is ORDERED or HEAD OF QUEUE.
    #[inline]
    pub(super) fn register(&mut self, task: &Task, membership: Option<&Membership>) {
        match task.attribute {
            TaskAttribute::Ordered => self.add(task, Kind::Ordered, membership),
            TaskAttribute::HeadOfQueue => self.add(task, Kind::Head, membership),
            TaskAttribute::Untagged | TaskAttribute::Simple | TaskAttribute::Aca => {}
        }
    }

    #[cold]
    fn add(&mut self, task: &Task, kind: Kind, membership: Option<&Membership>) {
        self.own.push((
            task.tag,
            membership.and_then(|membership| membership.announce(task.command_sn, &task.unit, kind)),
        ));
    }

    /// Registers an ORDERED or HEAD OF QUEUE task of another connection of the session.
    pub(super) fn register_sibling(&mut self, sibling: SiblingTask) {
        self.siblings.push(sibling);
    }

    /// Returns true if `task` or another outstanding task of its LU is ORDERED or HEAD OF QUEUE.
    pub(super) fn constrains(&self, task: &Task, table: &TaskTable) -> bool {
        let is_of_lu = |tag: TaskTag| table.get(tag).is_some_and(|(other, _)| other.is_for(&task.unit));
        self.own.iter().any(|(tag, _)| *tag == task.tag || is_of_lu(*tag))
            || self.siblings.iter().any(|sibling| task.is_for(&sibling.announcement.unit))
    }

    /// Fails unless the ordering rules let a task start. The task must not be in the table.
    #[inline]
    pub(super) fn check(&self, task: &Task, table: &TaskTable) -> Result<(), Wait> {
        if self.is_idle() || self.allows(task, table) { Ok(()) } else { Err(Wait::Order) }
    }

    #[cold]
    fn allows(&self, task: &Task, table: &TaskTable) -> bool {
        let blocks = |unit: &Arc<Unit>, is_head: bool, command_sn: Serial| {
            task.is_for(unit) && (is_head || command_sn.is_before(task.command_sn))
        };
        let mut own = self.own.iter().filter_map(|(tag, _)| table.get(*tag));
        let mut others =
            self.siblings.iter().map(|sibling| &sibling.announcement).filter(|other| !other.has_ended());
        let is_next = || {
            let mut announced =
                self.own.iter().filter(|(tag, _)| *tag == task.tag).flat_map(|(_, guard)| guard);
            announced.all(AnnouncementGuard::is_next) && !has_older(task.command_sn, &task.unit, table)
        };
        task.attribute == TaskAttribute::HeadOfQueue
            || !own.any(|(other, state)| {
                // A HEAD OF QUEUE task that has not started may be waiting for the blocks or the memory of older ones.
                let is_head = other.attribute == TaskAttribute::HeadOfQueue
                    && !matches!(state, State::Waiting(wait, _) if *wait != Wait::DataOut);
                blocks(&other.unit, is_head, other.command_sn)
            }) && !others.any(|other| blocks(&other.unit, other.kind == Kind::Head, other.command_sn))
                && (task.attribute != TaskAttribute::Ordered || is_next())
    }

    /// Removes ended tasks. Also unblocks each ORDERED task of another connection once this connection has no older task
    /// on the same LU.
    pub(super) fn prune(&mut self, table: &TaskTable) {
        self.own.retain(|(tag, _)| table.has(*tag));
        self.siblings.retain_mut(|SiblingTask { announcement, guard }| {
            guard.take_if(|_| !has_older(announcement.command_sn, &announcement.unit, table));
            !announcement.has_ended()
        });
    }
}

/// Returns true if this connection has tasks on `unit` that are older than `command_sn`.
fn has_older(command_sn: Serial, unit: &Arc<Unit>, table: &TaskTable) -> bool {
    table.iter().any(|(task, _)| task.is_for(unit) && task.command_sn.is_before(command_sn))
}
