//! The queue as the task layer sees it.

use std::time::Instant;

use bytes::BytesMut;
use lusd_sam::{DataOut, Response, TaskInfo, TaskTag, TmfResponse, Transport};

use super::Queue;
use super::table::{Slot, Stage, Transfer};
use crate::command::io;
use crate::output::Payload;
use crate::{Event, Status, translate};

impl Queue {
    /// Returns the slot of a task, and resumes input if it was waiting for that task.
    fn answer(&mut self, tag: TaskTag) -> Slot {
        assert!(self.commands.task(tag).is_some(), "{tag:?} has ended");
        self.offered.take_if(|offered| *offered == tag.slot());
        tag.slot()
    }

    #[cold]
    fn fail_task(&mut self, slot: Slot, response: &Response<'_>) {
        let mut status = translate::failure(response.status, response.sense);
        if let Some(copy) = &self.commands[slot].copy {
            status = copy.status_for(copy.nsid(), status);
        }
        self.report(self.commands[slot].info(slot).lun, response.sense);
        if response.status == translate::TASK_SET_FULL {
            let due = self.back_off(slot);
            self.end_at(slot, status, due);
        } else {
            self.end(slot, status);
        }
    }
}

impl Transport for Queue {
    fn accept(&mut self, tag: TaskTag, data_out: DataOut) {
        let slot = self.answer(tag);
        let held = matches!(data_out, DataOut::Hold { .. });
        let (DataOut::Receive { len, buf } | DataOut::Hold { len, buf }) = data_out else { return };
        let entry = &mut self.commands[slot];
        entry.stage = Stage::Receiving { wanted: len, held };
        if entry.transfer != Transfer::Complete {
            entry.buf = buf;
            if entry.transfer != Transfer::NotStarted {
                lusd_sam::buffer::grow(&mut entry.buf, entry.sqe.data_len() as usize);
            }
        } else if let Some(copy) = &mut entry.copy {
            entry.buf = buf;
            copy.take_data(&mut entry.buf);
        }
        if !held {
            self.request_data(slot);
        }
    }

    fn accept_whole(&mut self, tag: TaskTag, len: u32) -> Option<&[u8]> {
        let is_in_capsule = self.commands.task(tag)?.transfer == Transfer::Active(len);
        if !is_in_capsule || self.receiving != Some(tag.slot()) || !self.framer.has_whole_data() {
            return None;
        }
        self.commands[tag.slot()].transfer = Transfer::Complete;
        (self.offered, self.receiving) = (None, None);
        Some(self.framer.take_data())
    }

    fn solicit(&mut self, tag: TaskTag) {
        let slot = self.answer(tag);
        if let Stage::Receiving { held, .. } = &mut self.commands[slot].stage {
            *held = false;
            self.request_data(slot);
        }
    }

    /// Returns false, because the queue itself holds the completion back until the transfer has ended.
    fn cancel_data_out(&mut self, tag: TaskTag) -> bool {
        let slot = self.answer(tag);
        let entry = &mut self.commands[slot];
        (entry.stage, entry.buf) = (Stage::Task, BytesMut::new());
        false
    }

    fn respond(&mut self, tag: TaskTag, response: Response<'_>) {
        let slot = self.answer(tag);
        self.tasks_len -= 1;
        if !self.backoffs.is_empty()
            && response.status == translate::GOOD
            && self.commands[slot].sqe.opcode() == io::WRITE
        {
            self.end_backoff(self.commands[slot].nsid());
        }
        let sqe = &self.commands[slot].sqe;
        if response.status != translate::GOOD {
            self.fail_task(slot, &response);
        } else if sqe.opcode() == io::READ && response.data_in.len() != sqe.data_len() as usize {
            // Padding would pass for the contents of the disk.
            self.end(slot, Status::INTERNAL);
        } else if self.commands[slot].remainder.is_some() {
            self.await_step(slot);
        } else if self.commands[slot].copy.is_some() {
            self.continue_copy(slot, response.data_in);
        } else {
            self.succeed(slot, Payload::Shared(response.data_in));
        }
    }

    /// Sends an error status, because every NVMe command needs a completion.
    fn abandon(&mut self, tag: TaskTag) {
        let slot = self.answer(tag);
        self.tasks_len -= 1;
        if self.commands[slot].is_abort_requested {
            self.end_aborted(slot);
        } else {
            self.end(slot, Status::PATH_ERROR);
        }
    }

    fn task(&self, tag: TaskTag) -> Option<TaskInfo> {
        self.commands.task(tag).map(|entry| entry.info(tag.slot()))
    }

    fn tasks(&self) -> impl Iterator<Item = TaskInfo> {
        self.commands.iter().filter(|(_, entry)| entry.is_task()).map(|(slot, entry)| entry.info(slot))
    }

    fn held_since(&self, tag: TaskTag) -> Option<Instant> {
        let entry = &self.commands[tag.slot()];
        (entry.received < self.now || entry.copy.is_some()).then_some(entry.received)
    }

    fn is_copy_step(&self, tag: TaskTag) -> bool {
        self.commands[tag.slot()].copy.is_some()
    }

    fn tasks_len(&self) -> usize {
        self.tasks_len
    }

    fn command_window(&self) -> u32 {
        self.entries.into()
    }

    fn report(&mut self, lun: u64, sense: &[u8]) {
        if let Some((translate::UNIT_ATTENTION, asc, ascq)) = translate::sense_code(sense)
            && !self.is_closed()
        {
            self.events.push_back(Event::Attention { nsid: translate::nsid(lun), asc, ascq });
        }
    }

    fn tmf_response_with(&mut self, command_id: u32, _: TmfResponse, _: [u8; 3]) {
        let cid = command_id as u16;
        let aborted = self.aborted.extract_if(.., |other| *other == cid).count() > 0;
        if let Some(slot) = self.commands.find(cid) {
            self.commands[slot].is_abort_requested = false;
        }
        if !self.is_closed() {
            self.events.push_back(Event::AbortDone { cid, aborted });
        }
    }
}
