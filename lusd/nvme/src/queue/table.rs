//! The outstanding commands of a queue.

use std::time::Instant;

use bytes::BytesMut;
use lusd_sam::{Serial, TaskInfo, TaskTag};
use slab::Slab;

use super::erase::Remainder;
use crate::command::Sqe;
use crate::copy::CopyCommand;
use crate::{Status, translate};

/// The index of a command in its table. R2Ts carry it as their transfer tag.
pub(super) type Slot = usize;

/// The entry of `Table::cids` for an unused slot. No 16-bit identifier equals it.
const VACANT: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The queue needs the command's data, or the other half of a fused operation, before it can report the command.
    /// An erase or a copy also waits here for its next step.
    Gathering,
    /// The controller has the command.
    Request,
    /// The task layer has the command, and wants no data at present.
    Task,
    /// The task layer has provided a buffer for `wanted` bytes. Data that is `held` is neither requested nor delivered.
    Receiving { wanted: u32, held: bool },
    /// The Write of a fused operation, whose Compare is the task.
    Fused,
    /// The completion is sent when it is `due` and the host has stopped sending data.
    Ended { status: Status, due: Instant },
}

/// Progress of a command's data from the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// The host has no data, or waits for an R2T.
    NotStarted,
    /// The host is sending. The headers so far cover this many bytes.
    Active(u32),
    Complete,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub sqe: Sqe,
    /// Position in the order of arrival, which is also the generation of the task tag.
    pub number: Serial,
    pub arrived: Instant,
    /// Like `arrived`, but not renewed for each step of an erase or a copy.
    pub received: Instant,
    pub stage: Stage,
    pub transfer: Transfer,
    pub buf: BytesMut,
    pub has_digest_error: bool,
    pub is_abort_requested: bool,
    /// The other half of a fused operation.
    pub partner: Option<Slot>,
    /// The further steps of a Deallocate or Write Zeroes.
    pub remainder: Option<Box<Remainder>>,
    pub copy: Option<Box<CopyCommand>>,
}

impl Entry {
    /// False if arriving data is discarded.
    pub(super) fn keeps_data(&self) -> bool {
        matches!(self.stage, Stage::Gathering | Stage::Receiving { .. })
    }

    pub(super) fn is_task(&self) -> bool {
        matches!(self.stage, Stage::Task | Stage::Receiving { .. })
    }

    pub(super) fn is_host_sending(&self) -> bool {
        matches!(self.transfer, Transfer::Active(_))
    }

    /// Returns the namespace of the command's task.
    pub(super) fn nsid(&self) -> u32 {
        self.copy.as_ref().map_or_else(|| self.sqe.nsid(), |copy| copy.nsid())
    }

    pub(super) fn info(&self, slot: Slot) -> TaskInfo {
        TaskInfo {
            tag: TaskTag::new(slot as u32, self.number.0),
            command_id: self.sqe.cid().into(),
            lun: translate::lun(self.nsid()),
            command_sn: self.number,
            immediate: false,
            receiving: matches!(self.stage, Stage::Receiving { .. }),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    entries: Slab<Entry>,
    /// The command identifier in each slot, as a dense array for a vectorized search.
    cids: Vec<u32>,
    next_number: Serial,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn contains(&self, cid: u16) -> bool {
        self.cids.contains(&cid.into())
    }

    pub(super) fn find(&self, cid: u16) -> Option<Slot> {
        self.cids.iter().position(|other| *other == u32::from(cid))
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut Entry> {
        self.entries.get_mut(slot)
    }

    /// Returns the command of a task that has not ended.
    pub(super) fn task(&self, tag: TaskTag) -> Option<&Entry> {
        self.entries.get(tag.slot()).filter(|entry| entry.number.0 == tag.generation() && entry.is_task())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Slot, &Entry)> {
        self.entries.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Slot, &mut Entry)> {
        self.entries.iter_mut()
    }

    /// Prepares a command whose task has ended for another task, with a new tag.
    pub(super) fn renew(&mut self, slot: Slot, now: Instant) {
        let entry = &mut self.entries[slot];
        (entry.number, entry.arrived, entry.stage) = (self.next_number, now, Stage::Gathering);
        self.next_number = self.next_number.next();
    }

    #[inline]
    pub(super) fn insert(&mut self, sqe: &Sqe, arrived: Instant) -> Slot {
        let slot = self.entries.insert(Entry {
            sqe: sqe.clone(),
            number: self.next_number,
            arrived,
            received: arrived,
            stage: Stage::Gathering,
            transfer: Transfer::NotStarted,
            buf: BytesMut::new(),
            has_digest_error: false,
            is_abort_requested: false,
            partner: None,
            remainder: None,
            copy: None,
        });
        self.next_number = self.next_number.next();
        if slot >= self.cids.len() {
            self.cids.resize(slot + 1, VACANT);
        }
        self.cids[slot] = sqe.cid().into();
        slot
    }

    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Removes a command, and returns its identifier.
    pub(super) fn remove(&mut self, slot: Slot) -> u16 {
        self.cids[slot] = VACANT;
        self.entries.remove(slot).sqe.cid()
    }
}

impl std::ops::Index<Slot> for Table {
    type Output = Entry;
    fn index(&self, slot: Slot) -> &Entry {
        &self.entries[slot]
    }
}

impl std::ops::IndexMut<Slot> for Table {
    fn index_mut(&mut self, slot: Slot) -> &mut Entry {
        &mut self.entries[slot]
    }
}
