//! Executes Deallocate and Write Zeroes in steps, because NVMe 1.4 does not limit their size.
//!
//! Each step is a task of its own, within the limits of its LU. It is forwarded, throttled and checked for staleness like
//! any other write. A command has one step in flight, and is in [`Stage::Gathering`] between two steps.

use super::table::{Slot, Stage};
use super::{Namespaces, Queue};
use crate::Status;
use crate::command::io;
use crate::translate::{self, Extent};

/// The part of a command that has not become a task yet.
#[derive(Debug)]
pub(super) struct Remainder {
    extents: Vec<Extent>,
    /// Set if the namespace has become inactive, since its ID may mean another LU by the next step.
    pub(super) failure: Option<Status>,
}

impl Remainder {
    /// Removes at most `blocks_max` blocks from the end. A command that exceeds the capacity therefore fails in its first
    /// step, and erases nothing. An extent is cut only at a multiple of `blocks_max`, so that whole objects are removed.
    fn take(&mut self, blocks_max: u32) -> Vec<Extent> {
        let (mut step, mut room) = (Vec::new(), blocks_max);
        while let Some(extent) = self.extents.pop_if(|(_, blocks)| *blocks <= room) {
            room -= extent.1;
            step.push(extent);
        }
        if step.is_empty()
            && let Some((lba, blocks)) = self.extents.last_mut()
        {
            let last = lba.saturating_add(u64::from(*blocks) - 1);
            let tail = (last % u64::from(blocks_max)) as u32 + 1;
            *blocks -= tail;
            step.push((lba.saturating_add((*blocks).into()), tail));
        }
        step.reverse();
        step
    }
}

impl Queue {
    /// Begins to erase `extents`, of which there is at least one.
    pub(super) fn begin_erase(&mut self, slot: Slot, mut extents: Vec<Extent>) {
        extents.sort_by_key(|(lba, blocks)| lba.saturating_add((*blocks).into()));
        self.commands[slot].remainder = Some(Box::new(Remainder { extents, failure: None }));
        self.may_have_step = true;
    }

    /// Continues a command whose step has succeeded, and which needs another.
    #[cold]
    pub(super) fn await_step(&mut self, slot: Slot) {
        if self.commands[slot].is_abort_requested {
            return self.end_aborted(slot);
        }
        self.commands.renew(slot, self.now);
        self.may_have_step = true;
    }

    /// Offers the next step of one command, or ends that command. Returns false if none has a step due.
    #[cold]
    pub(super) fn offer_erase_step(&mut self, namespaces: Namespaces<'_>) -> bool {
        let due = self
            .commands
            .iter_mut()
            .filter(|(_, entry)| entry.stage == Stage::Gathering)
            .find_map(|(slot, entry)| Some((slot, entry.remainder.take()?)));
        let Some((slot, mut remainder)) = due else { return false };
        let entry = &mut self.commands[slot];
        let cdb = match remainder.failure.map_or_else(|| namespaces(entry.sqe.nsid()), Err) {
            Err(status) => {
                self.end(slot, status);
                return true;
            }
            Ok(limits) if entry.sqe.opcode() == io::WRITE_ZEROES => {
                translate::write_zeroes(remainder.take(limits.write_zeroes_blocks_max)[0])
            }
            Ok(limits) => {
                let (cdb, list) = translate::unmap(&remainder.take(limits.deallocate_blocks_max));
                entry.buf = list;
                cdb
            }
        };
        entry.remainder = (!remainder.extents.is_empty()).then_some(remainder);
        self.offer_task(slot, &cdb);
        true
    }
}
