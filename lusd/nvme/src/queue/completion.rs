//! Ends commands: completions, their delays, and Abort.

use std::time::Instant;

use bytes::BytesMut;
use lusd_sam::{Referenced, TaskInfo, TaskTag, TmfFunction, TmfRequest};

use super::Queue;
use super::table::{Slot, Stage};
use crate::output::Payload;
use crate::reservation::{ACQUIRE, REGISTER, RELEASE, REPORT};
use crate::{Abort, Event, Status};

impl Queue {
    /// Completes a [`crate::Request`] with a result or an error.
    ///
    /// # Panics
    /// If no such request is outstanding.
    pub fn complete(&mut self, cid: u16, result: Result<u64, Status>) {
        let slot = self.request(cid);
        self.send_completion(slot, result.err().unwrap_or(Status::SUCCESS), result.unwrap_or(0));
    }

    /// Completes a [`crate::Request`] with data, which is cut or zero-padded to the length of the host's buffer.
    ///
    /// # Panics
    /// If no such request is outstanding.
    pub fn complete_with_data(&mut self, cid: u16, data: Vec<u8>) {
        self.succeed(self.request(cid), Payload::Copied(&data));
    }

    fn request(&self, cid: u16) -> Slot {
        // A property command may share its identifier with an event request, and completes first.
        let requests =
            self.commands.iter().filter(|(_, entry)| entry.stage == Stage::Request && entry.sqe.cid() == cid);
        let slot = requests.max_by_key(|(_, entry)| entry.sqe.fabrics_type()).map(|(slot, _)| slot);
        slot.expect("the request is outstanding")
    }

    /// Drops the outstanding admin commands without a completion, as a controller reset does. Fabrics commands remain.
    pub fn forget_admin_commands(&mut self) {
        let requests = self
            .commands
            .iter()
            .filter(|(_, entry)| entry.stage == Stage::Request && entry.sqe.fabrics_type().is_none());
        for slot in requests.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.commands.remove(slot);
        }
    }

    /// Selects whether [`Event::PathErrorWithheld`] replaces each completion with a path error.
    pub fn withhold_path_errors(&mut self, withholds: bool) {
        self.withholds_path_errors = withholds;
    }

    /// Aborts a command. A [`crate::Request`] belongs to the caller, and is not aborted.
    pub fn abort(&mut self, cid: u16) -> Abort {
        let Some(slot) = self.commands.find(cid) else { return Abort::NotFound };
        let entry = &mut self.commands[slot];
        if entry.stage == Stage::Gathering {
            self.end(slot, Status::ABORT_REQUESTED);
            return Abort::Aborted;
        }
        if !entry.is_task() || std::mem::replace(&mut entry.is_abort_requested, true) {
            return Abort::NotFound;
        }
        let TaskInfo { tag, command_id, lun, command_sn, .. } = entry.info(slot);
        Abort::Task(TmfRequest {
            command_id,
            function: TmfFunction::AbortTask,
            lun,
            referenced: Referenced::Task(tag),
            referenced_command_id: command_id,
            referenced_command_sn: command_sn,
            command_sn: command_sn.next(),
            immediate: true,
        })
    }

    /// Returns true if a host repeats the task's command after a path error. Linux passes the error of a Copy or a
    /// reservation command on to the program.
    #[must_use]
    pub fn is_repeated_by_host(&self, tag: TaskTag) -> bool {
        self.commands.task(tag).is_some_and(|entry| {
            entry.copy.is_none() && !matches!(entry.sqe.opcode(), ACQUIRE | REGISTER | RELEASE | REPORT)
        })
    }

    /// When [`Queue::handle_timeout`] must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Instant> {
        self.next_timeout
    }

    /// Sends the delayed path errors that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        if self.next_timeout.take_if(|due| *due <= now).is_none() {
            return;
        }
        let mut ended: Vec<_> = self
            .commands
            .iter()
            .filter_map(|(slot, entry)| match entry.stage {
                Stage::Ended { status, due } => Some((slot, status, due)),
                _ => None,
            })
            .collect();
        // A fused Compare completes before its Write.
        ended.sort_by_key(|(slot, ..)| self.commands[*slot].sqe.fuse());
        for (slot, status, due) in ended {
            self.complete_when(slot, status, due);
        }
    }

    /// Ends a command successfully, with data if the host expects any.
    #[inline]
    pub(super) fn succeed(&mut self, slot: Slot, payload: Payload<'_>) {
        let sqe = &self.commands[slot].sqe;
        if sqe.sends_data() || sqe.data_len() == 0 || self.is_closed() {
            return self.end(slot, Status::SUCCESS);
        }
        // The data may replace the completion only if the host needs no submission queue head.
        let completes = self.head.is_none();
        self.out.data(sqe.cid(), payload, sqe.data_len() as usize, completes);
        if completes {
            self.commands.remove(slot);
        } else {
            self.send_completion(slot, Status::SUCCESS, 0);
        }
    }

    /// Ends a command without data for the host.
    pub(super) fn end(&mut self, slot: Slot, status: Status) {
        let due = if status.is_path_error() {
            self.commands[slot].arrived + self.config.path_error_delay
        } else {
            self.now
        };
        self.end_at(slot, status, due);
    }

    /// Ends a task's command because of the host's Abort.
    pub(super) fn end_aborted(&mut self, slot: Slot) {
        self.aborted.push(self.commands[slot].sqe.cid());
        self.end(slot, Status::ABORT_REQUESTED);
    }

    pub(super) fn end_at(&mut self, slot: Slot, status: Status, due: Instant) {
        if self.commands[slot].sqe.fuse() == 0 {
            self.complete_when(slot, status, due);
        } else {
            self.end_fused(slot, status, due);
        }
    }

    /// Sends a completion once it is due and the command's data has arrived. Linux frees a request at its completion,
    /// even if it is still sending from the request's pages.
    pub(super) fn complete_when(&mut self, slot: Slot, status: Status, due: Instant) {
        let entry = &mut self.commands[slot];
        // Another copy may wait for the memory of this one.
        self.may_have_step |= entry.copy.is_some();
        let result = entry.copy.as_mut().map_or(0, |copy| copy.stop());
        if due > self.now {
            self.next_timeout = Some(self.next_timeout.map_or(due, |next| next.min(due)));
        } else if !entry.is_host_sending() {
            return self.send_completion(slot, status, result);
        }
        entry.stage = Stage::Ended { status, due };
        entry.buf = BytesMut::new();
    }

    pub(super) fn send_completion(&mut self, slot: Slot, status: Status, result: u64) {
        let cid = self.commands.remove(slot);
        if self.is_closed() {
            return;
        }
        if status == Status::PATH_ERROR && self.withholds_path_errors {
            self.events.push_back(Event::PathErrorWithheld);
        } else {
            self.out.completion(result, self.head.unwrap_or(u16::MAX), self.queue_id, cid, status);
        }
    }
}
