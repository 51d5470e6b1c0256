//! Holds the tasks that cannot start, and retries them. See doc/internals/decisions/0021-one-rule-for-waiting.md.
//!
//! A task is retried when the thing that it waits for has changed, and by a periodic scan. The scan covers the changes
//! that nothing signals, such as the end of a shard's stall.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_block::stale::limits::input_pause_max;
use lusd_block::stale::{blocks_of, is_older};
use lusd_sam::{TaskTag, Transport};

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{End, State, Task, Wait};
use crate::refusal::Refusal;

/// The interval between two scans of the waiting tasks. A shorter wait costs no watch.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// How long READ CAPACITY waits for the image size before it returns the last known one.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

impl Tasks {
    /// Returns the refusal for a task whose wait endangers data. A wait for Ceph or for a resource has no limit.
    fn timeout(&self, task: &Task, wait: Wait, cx: &TaskContext<'_, impl Transport>) -> Option<Refusal> {
        let stamp = &task.stamp;
        match wait {
            // The unread input behind the command must not become late.
            Wait::Input => {
                let proven = if self.nexus.faces_host() { stamp.proof.time } else { cx.since };
                let since = proven.max(self.paused_since?);
                is_older(since, input_pause_max(cx.stall_bound()), cx.now).then(|| self.memory_refusal(task))
            }
            Wait::Role | Wait::Host if self.nexus.profile().abandons_whole_paths => {
                is_older(stamp.timeout_start, cx.wait_max(stamp), cx.now).then_some(Refusal::NoAnswer)
            }
            // An iSCSI host that ignores pings can only prove itself by acknowledging a refusal.
            Wait::Role | Wait::Host => {
                cx.is_overdue(stamp.timeout_start.max(cx.since)).then_some(Refusal::NoAnswer)
            }
            _ if stamp.may_wait || !cx.is_overdue(stamp.timeout_start) => None,
            // The command's forwarder relies on the stall bound.
            Wait::Quota => Some(Refusal::Qos),
            Wait::Memory => Some(Refusal::Memory),
            Wait::Behind(_) | Wait::Gate(_) | Wait::Room => Some(Refusal::Blocked),
            Wait::DataOut | Wait::Capacity(_) | Wait::Retry(_) | Wait::Order => None,
        }
    }

    /// Returns true if a blocked task may get further than at its last attempt. `is_scan` makes that true for most.
    fn is_due(&self, task: &Task, state: &State, is_scan: bool, now: Instant) -> bool {
        match *state {
            State::Waiting(wait, progress) => match wait {
                Wait::Input | Wait::Quota | Wait::Memory | Wait::DataOut => false,
                Wait::Capacity(refresh) => {
                    task.unit.is_size_refreshed(refresh) || now >= task.stamp.accepted + REFRESH_TIMEOUT
                }
                Wait::Order if self.nexus.shares_session() => true,
                Wait::Retry(time) => now >= time,
                Wait::Order => is_scan || progress != self.table.progress,
                Wait::Behind(older) => match self.table.get(older) {
                    // Reads and trims pass a change once its pool is full.
                    Some((_, State::Waiting(..))) => is_scan && task.unit.writes_wait_for_room(),
                    Some((_, State::Forwarded)) => is_scan,
                    _ => true,
                },
                Wait::Role | Wait::Host => true,
                Wait::Room => is_scan,
                Wait::Gate(version) => is_scan || version != task.unit.gate.version(),
            },
            State::Held(ref held) => self.nexus.membership().is_none_or(|sender| held.0.poll(sender)),
            State::Draining(until, _) => now >= until,
            State::Running(_) | State::Forwarded | State::Cancelling(_) => false,
        }
    }

    /// Lets a task wait, unless that endangers data.
    #[inline(never)]
    pub(super) fn wait(&mut self, task: Task, wait: Wait, cx: &mut TaskContext<'_, impl Transport>) {
        let needs_host = matches!(wait, Wait::Role | Wait::Host);
        if needs_host && self.nexus.returns_commands() {
            return self.end(task, End::Returned(wait), cx);
        }
        if let Some(reason) = self.timeout(&task, wait, cx) {
            return self.end(task, reason.into(), cx);
        }
        if needs_host {
            self.ask_host(&task, wait, cx);
        }
        // Of the tasks that need the same blocks, only the oldest watches the gate.
        let wait = if let Wait::Gate(_) = wait {
            self.find_predecessor(&task).map_or(wait, Wait::Behind)
        } else {
            wait
        };
        self.table.put(task, State::Waiting(wait, self.table.progress));
    }

    /// Finds the newest older task that waits at the gate for the same blocks as `task`.
    fn find_predecessor(&self, task: &Task) -> Option<TaskTag> {
        let blocks = task.block_op().map(blocks_of).filter(|blocks| !blocks.is_empty())?;
        let older = self.table.iter().filter(|(other, state)| {
            matches!(state, State::Waiting(Wait::Gate(_) | Wait::Behind(_), _))
                && other.command_sn.is_before(task.command_sn)
                && other.is_for(&task.unit)
                && other.block_op().is_some_and(|op| blocks_of(op) == blocks)
        });
        older.min_by_key(|(other, _)| task.command_sn.since(other.command_sn)).map(|(other, _)| other.tag)
    }

    /// Resumes the tasks that have got their quota or are no longer blocked, and scans the others if that is due.
    #[inline]
    pub(super) fn supervise_waits(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        if self.qos.is_idle()
            && self.watches.0.is_empty()
            && !self.table.has_blocked
            && !self.table.lacks_memory
        {
            return;
        }
        for tag in self.qos.take_admitted(&self.table, &self.nexus.initiator().name, cx.now) {
            match self.table.take(tag) {
                Some((mut task, State::Waiting(..))) => {
                    task.stamp.is_throttled = false;
                    self.resume(task, cx);
                }
                Some((task, state)) => self.table.put(task, state),
                None => {}
            }
        }
        let is_scan = cx.now >= self.next_scan;
        if is_scan {
            self.scan(cx);
        }
        self.retry_blocked(is_scan, cx);
    }

    /// Ends the tasks that may wait no longer, and watches the blocks of waiting changes.
    #[cold]
    fn scan(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        self.next_scan = cx.now + SCAN_INTERVAL;
        self.watches.0.retain(|(tag, _)| self.table.has(*tag));
        self.set_aside_hung_buffers(cx);
        self.reclaim_backlog(cx);
        for (task, state) in self.table.iter_mut() {
            // The time to answer a ping begins when the other waits are over.
            if task.stamp.may_wait && !matches!(state, State::Waiting(Wait::Role | Wait::Host, _)) {
                task.stamp.timeout_start = cx.now;
            }
        }
        for tag in self.table.select(|_, state| matches!(state, State::Waiting(..))) {
            let Some((task, State::Waiting(wait, _))) = self.table.get(tag) else { continue };
            let end = match wait {
                Wait::Input | Wait::DataOut => None,
                _ if let Some(reason) = self.timeout(task, *wait, cx) => Some(reason.into()),
                _ => self.watch_change(tag, cx),
            };
            if let Some(end) = end {
                let (task, _) = self.table.take(tag).expect("found above");
                self.end(task, end, cx);
            }
        }
    }

    /// Retries the blocked tasks that are due, in CmdSN order, until none starts or ends.
    #[inline]
    pub(super) fn retry_blocked(&mut self, mut is_scan: bool, cx: &mut TaskContext<'_, impl Transport>) {
        while self.table.has_blocked || !self.order.is_idle() {
            let progress = self.table.progress;
            self.order.prune(&self.table);
            self.retry_once(std::mem::take(&mut is_scan), cx);
            if self.table.progress == progress {
                break;
            }
        }
    }

    #[cold]
    fn retry_once(&mut self, is_scan: bool, cx: &mut TaskContext<'_, impl Transport>) {
        let has_blocked = self.table.iter().any(|(_, state)| state.is_blocked());
        self.table.has_blocked = has_blocked;
        let before = self.table.progress;
        // The LU of the last task that its order has blocked. Newer tasks for that LU need not try.
        let mut ordered: Option<Arc<Unit>> = None;
        for tag in self.table.select(|task, state| self.is_due(task, state, is_scan, cx.now)) {
            if let Some((task, State::Waiting(Wait::Order, progress))) = self.table.get_mut(tag)
                && ordered.as_ref().is_some_and(|unit| task.is_for(unit))
            {
                *progress = before;
                continue;
            }
            match self.table.take(tag) {
                Some((task, State::Held(held))) => self.release(&task, *held, cx),
                Some((task, State::Draining(_, end))) => self.end(task, *end, cx),
                Some((mut task, State::Waiting(Wait::Capacity(_), _))) => match self.plan(&mut task, cx) {
                    Ok(()) => self.resume(task, cx),
                    Err(end) => self.end(task, end, cx),
                },
                Some((task, _)) => self.resume(task, cx),
                None => {}
            }
            if let Some((task, State::Waiting(Wait::Order, _))) = self.table.get(tag) {
                ordered = Some(task.unit.clone());
            }
        }
    }
}
