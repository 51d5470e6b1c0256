//! Fused Compare and Write (NVMe 1.4, 4.12 and 6.2.1): two adjacent commands become one COMPARE AND WRITE task.

use std::time::Instant;

use super::Queue;
use super::table::{Slot, Stage, Transfer};
use crate::command::{Sqe, io};
use crate::{Status, translate};

// Values of the FUSE field.
const FIRST: u8 = 1;
const SECOND: u8 = 2;

/// The demand that the previous command makes on the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    Nothing,
    /// The second half for this command.
    SecondOf(Slot),
    /// The first half has failed already, so the second gets this status.
    SecondFails(Status),
}

impl Queue {
    /// Matches a new command with the previous one.
    #[inline]
    pub(super) fn pair_fused(&mut self, slot: Slot, sqe: &Sqe, is_io: bool) -> Result<(), Status> {
        let require = |is_valid: bool| if is_io && is_valid { Ok(()) } else { Err(Status::INVALID_FIELD) };
        let expected = std::mem::replace(&mut self.fused, Expected::Nothing);
        if let Expected::SecondOf(first) = expected
            && sqe.fuse() != SECOND
        {
            self.end(first, Status::FUSED_MISSING);
        }
        match (sqe.fuse(), expected) {
            (0, _) => Ok(()),
            (FIRST, _) => {
                self.fused = Expected::SecondOf(slot);
                require(sqe.opcode() == io::COMPARE)
            }
            (SECOND, Expected::SecondOf(first)) => {
                self.commands[first].partner = Some(slot);
                self.commands[slot].partner = Some(first);
                let blocks = |sqe: &Sqe| (sqe.nsid(), translate::extent(sqe), sqe.data_len());
                require(sqe.opcode() == io::WRITE && blocks(sqe) == blocks(&self.commands[first].sqe))
            }
            (SECOND, Expected::SecondFails(status)) => Err(status),
            (SECOND, Expected::Nothing) => Err(Status::FUSED_MISSING),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// Returns the Compare and the Write, given either of them.
    fn halves(&self, slot: Slot) -> Option<[Slot; 2]> {
        let entry = &self.commands[slot];
        entry.partner.map(|partner| if entry.sqe.fuse() == FIRST { [slot, partner] } else { [partner, slot] })
    }

    /// Starts the task if both halves have their data.
    pub(super) fn offer_fused(&mut self, slot: Slot) {
        let Some([compare, write]) = self.halves(slot) else { return };
        if [compare, write].iter().all(|half| self.commands[*half].transfer == Transfer::Complete) {
            self.commands[write].stage = Stage::Fused;
            let data = std::mem::take(&mut self.commands[write].buf);
            self.commands[compare].buf.extend_from_slice(&data);
            let cdb = translate::compare_and_write(&self.commands[compare].sqe);
            self.offer_task(compare, &cdb);
        }
    }

    /// Ends one half with `status`, and the other half accordingly.
    #[cold]
    pub(super) fn end_fused(&mut self, slot: Slot, status: Status, due: Instant) {
        let other =
            if status == Status::SUCCESS || status.is_path_error() { status } else { Status::FUSED_FAILED };
        if self.fused == Expected::SecondOf(slot) {
            self.fused = Expected::SecondFails(other);
        }
        let Some(halves) = self.halves(slot) else { return self.complete_when(slot, status, due) };
        for half in halves {
            self.commands[half].partner = None;
            self.complete_when(half, if half == slot { status } else { other }, due);
        }
    }
}
