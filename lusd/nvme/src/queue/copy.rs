//! Executes Copy as a series of reads and writes, which [`crate::copy`] plans.
//!
//! Each step is a task of its own, dated with the arrival of the Copy. It is forwarded, throttled, and checked against
//! reservations, barriers and the writer role like any other command. The write of a slow copy also fails if its blocks
//! have newer data. A copy has one step in flight, and is in [`Stage::Gathering`] between two steps.
//!
//! The queue keeps the buffer of a read, with its charge, until the write has a buffer of its own. The write's data counts
//! as unsolicited, so it gets memory that no read may take.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;

use super::table::{Entry, Slot, Stage, Transfer};
use super::{Namespaces, Queue};
use crate::copy::{BOUNDARY_BYTES, Chunk, CopyCommand, Route, Step};
use crate::{Status, translate};

/// The most bytes of a chunk: as much as one read or write can carry. The objects of a chunk share their round trips.
const CHUNK_BYTES_MAX: usize = 8 << 20;

/// The limits that follow from a connection's buffer memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyLimits {
    chunk_bytes_max: u32,
    /// The most bytes in the chunks with the same [`Route`]. Chunks that wait for a further read or for QoS quota then leave
    /// memory for other commands, and a namespace that hangs does not delay the copies between others.
    route_bytes_max: usize,
}

impl CopyLimits {
    pub(super) fn new(memory_bytes: usize) -> Self {
        let unit = BOUNDARY_BYTES as usize;
        let chunk_bytes_max = (memory_bytes / 4 / unit * unit).clamp(unit, CHUNK_BYTES_MAX);
        Self {
            chunk_bytes_max: chunk_bytes_max as u32,
            route_bytes_max: chunk_bytes_max.max(memory_bytes / 2),
        }
    }
}

impl Entry {
    fn copy_mut(&mut self) -> &mut CopyCommand {
        self.copy.as_mut().expect("the command is a Copy")
    }
}

impl Queue {
    /// Selects whether new Copy commands are accepted. Their chunks are sized for `memory_bytes` of task buffers.
    pub fn allow_copy(&mut self, allows: bool, memory_bytes: usize) {
        (self.allows_copy, self.copy_limits) = (allows, CopyLimits::new(memory_bytes));
    }

    /// Records that `nsid` now means another disk. No Copy may read it until the queue has had a command for that namespace.
    ///
    /// A host ends its commands for a namespace before it takes the ID for another disk, but not a Copy that only reads
    /// from it. Such a Copy may still be in the network. A queue's commands arrive in order, so a Copy behind a command for
    /// the new disk is meant for the new disk too.
    pub fn note_reused_namespace(&mut self, nsid: u32) {
        self.reused_namespaces.insert(nsid);
        for copy in self.commands.iter_mut().filter_map(|(_, entry)| entry.copy.as_mut()) {
            copy.forbid_source(nsid);
        }
    }

    /// Returns the LUN and the bytes of the destination of each Copy that has been outstanding since `time`.
    pub fn copy_destinations(&self, time: Instant) -> Vec<(u64, Range<u64>)> {
        let destination = |(_, entry): (Slot, &Entry)| {
            let copy = entry.copy.as_ref().filter(|_| entry.received <= time)?;
            Some((translate::lun(entry.sqe.nsid()), copy.destination_bytes()?))
        };
        self.commands.iter().filter_map(destination).collect()
    }

    /// Continues a copy whose step has succeeded.
    #[cold]
    pub(super) fn continue_copy(&mut self, slot: Slot, data: Bytes) {
        match self.commands[slot].copy_mut().finish_step(data) {
            Ok(true) => self.end(slot, Status::SUCCESS),
            Ok(false) => self.await_step(slot),
            Err(status) => self.end(slot, status),
        }
    }

    /// Offers the next step of the oldest copy that can take one, or ends that copy. Returns false if there is none.
    #[cold]
    pub(super) fn offer_copy_step(&mut self, namespaces: Namespaces<'_>) -> bool {
        let is_due = |(_, entry): &(Slot, &Entry)| {
            entry.copy.is_some() && entry.stage == Stage::Gathering && entry.transfer == Transfer::Complete
        };
        let mut due =
            Vec::from_iter(self.commands.iter().filter(is_due).map(|(slot, it)| (it.received, slot)));
        due.sort_unstable();
        // The routes for which an older copy waits.
        let mut exhausted = Vec::new();
        for (_, slot) in due {
            match self.next_copy_step(slot, &mut exhausted, namespaces) {
                Ok(None) => continue,
                Ok(Some(step)) => self.offer_step(slot, step),
                Err(status) => self.end(slot, status),
            }
            return true;
        }
        false
    }

    /// Returns the next step of a copy, unless it must wait for the chunks of other copies.
    fn next_copy_step(
        &mut self,
        slot: Slot,
        exhausted: &mut Vec<Route>,
        namespaces: Namespaces<'_>,
    ) -> Result<Option<Step>, Status> {
        let CopyLimits { chunk_bytes_max, route_bytes_max } = self.copy_limits;
        let chunks =
            Vec::from_iter(self.commands.iter().filter_map(|(_, entry)| entry.copy.as_ref()?.chunk()));
        let entry = &mut self.commands[slot];
        let list = std::mem::take(&mut entry.buf);
        let copy = entry.copy_mut();
        copy.recheck(&mut *namespaces);
        copy.failure().map_or(Ok(()), Err)?;
        if !copy.is_parsed() {
            copy.parse(&list, chunk_bytes_max, namespaces)?;
        }
        let has_memory = |Chunk { route, bytes }| {
            let held: usize = chunks.iter().filter(|it| it.route == route).map(|it| it.bytes as usize).sum();
            if held + bytes as usize > route_bytes_max {
                exhausted.push(route);
            }
            !exhausted.contains(&route)
        };
        if copy.step().is_none() {
            copy.begin_chunk(chunk_bytes_max, has_memory);
        }
        Ok(copy.step())
    }

    fn offer_step(&mut self, slot: Slot, step: Step) {
        let cdb = match step {
            Step::Probe { end, .. } => translate::read((end, 0)),
            Step::Read { extent, .. } => translate::read(extent),
            Step::Write(extent) => translate::write(extent),
            Step::Zero(extent) => translate::write_zeroes(extent),
        };
        let (len, writes) = (self.commands[slot].copy_mut().transfer_bytes(), matches!(step, Step::Write(_)));
        self.offer(slot, &cdb, writes, len, if writes { len } else { 0 });
    }
}
