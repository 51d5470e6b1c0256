//! The task table of a connection, indexed by slot and by initiator task tag.
//!
//! Every command and Data-Out PDU needs a tag lookup, so the index is a preallocated linear-probing hash table that is
//! at most half full.

use std::time::Instant;

use bytes::BytesMut;
use lusd_sam::{DataOutFailure, Serial, TaskInfo, TaskTag};
use slab::Slab;
use smallvec::SmallVec;

/// An R2T whose data has not been received in full.
#[derive(Debug)]
pub(crate) struct OutstandingR2t {
    pub target_transfer_tag: u32,
    pub buffer_offset: u32,
    pub length: u32,
    /// Bytes received so far for this R2T.
    pub received: u32,
    pub exp_data_sn: Serial,
}

/// State of a task's Data-Out transfer.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub buf: BytesMut,
    /// Bytes to receive: the length that the command needs, capped at the initiator's expected transfer length.
    pub want: u32,
    /// Expected buffer offset of the next data. Exceeds `want` while surplus unsolicited data is being discarded.
    pub next_offset: u32,
    /// DataSN expected in the next unsolicited Data-Out PDU, or `None` if no more unsolicited PDUs may arrive.
    pub unsolicited: Option<Serial>,
    /// Outstanding R2Ts, oldest first: data comes in their order (DataSequenceInOrder=Yes).
    pub r2ts: SmallVec<[OutstandingR2t; 2]>,
    /// If true, no R2T is sent until the daemon calls `Connection::solicit`.
    pub held: bool,
    /// Buffer offset of the first byte that has not been requested by an R2T yet.
    pub r2t_offset: u32,
    /// The first failure of this transfer. Once set, outstanding data is still awaited but discarded (RFC 7143 7.8).
    pub failed: Option<DataOutFailure>,
    /// Time at which the transfer last made progress. The Data-Out timeout counts from this time.
    pub progress: Instant,
}

impl Transfer {
    /// True while unsolicited or R2T-solicited data is still outstanding.
    pub(crate) fn has_outstanding_data(&self) -> bool {
        self.unsolicited.is_some() || !self.r2ts.is_empty()
    }

    pub(crate) fn fail(&mut self, condition: DataOutFailure) {
        self.failed.get_or_insert(condition);
    }
}

#[derive(Debug)]
pub(crate) enum TaskState {
    /// The command has been reported to the daemon, which has not accepted it yet.
    Offered,
    /// Receiving Data-Out. Boxed because a transfer is several times the size of a task, and reads need none.
    Receiving(Box<Transfer>),
    /// The daemon is executing the task.
    Running,
}

#[derive(Debug)]
pub(crate) struct Task {
    pub initiator_task_tag: u32,
    generation: u32,
    pub lun: u64,
    /// The bytes of the CDB that name the command and its page, in case it fails.
    pub cdb_start: [u8; 4],
    pub cmd_sn: Serial,
    pub immediate: bool,
    pub read: bool,
    pub write: bool,
    /// "F" was set: no unsolicited Data-Out PDU follows.
    pub is_final: bool,
    /// True until the last unsolicited Data-Out PDU begins to arrive.
    pub awaits_unsolicited: bool,
    pub expected_data_transfer_length: u32,
    pub bidi_read_length: Option<u32>,
    /// Number of the next R2T.
    pub r2t_sn: Serial,
    pub state: TaskState,
}

impl Task {
    pub(crate) fn new(pdu: &crate::pdu::ScsiCommand, bidi_read_length: Option<u32>) -> Self {
        Self {
            initiator_task_tag: pdu.initiator_task_tag,
            generation: 0,
            lun: pdu.lun,
            cdb_start: [pdu.cdb[0], pdu.cdb[1], pdu.cdb[2], pdu.cdb[3]],
            cmd_sn: pdu.cmd_sn,
            immediate: pdu.immediate,
            read: pdu.read,
            write: pdu.write,
            is_final: pdu.is_final,
            awaits_unsolicited: false,
            expected_data_transfer_length: pdu.expected_data_transfer_length,
            bidi_read_length,
            r2t_sn: Serial(0),
            state: TaskState::Offered,
        }
    }
}

#[derive(Debug)]
pub(crate) struct TaskTable {
    tasks: Slab<Task>,
    index: TagIndex,
    max: usize,
    next_generation: u32,
    immediate: u32,
    /// Boxes of finished Data-Out transfers, kept for reuse to avoid allocations. Bounded by the peak number of
    /// concurrent tasks.
    #[expect(clippy::vec_box, reason = "the boxes are what is kept")]
    spare: Vec<Box<Transfer>>,
}

impl TaskTable {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            tasks: Slab::new(),
            index: TagIndex::new(max),
            max,
            next_generation: 0,
            immediate: 0,
            spare: Vec::new(),
        }
    }

    /// Number of immediate commands in progress.
    pub(crate) fn immediate(&self) -> u32 {
        self.immediate
    }

    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Adds a task; its initiator task tag must not be in the table.
    pub(crate) fn insert(&mut self, mut task: Task) -> TaskTag {
        assert!(self.tasks.len() < self.max, "more tasks than the windows admit");
        let generation = self.next_generation;
        self.next_generation = generation.wrapping_add(1);
        task.generation = generation;
        self.immediate += u32::from(task.immediate);
        let initiator_task_tag = task.initiator_task_tag;
        let slot = self.tasks.insert(task) as u32;
        self.index.insert(initiator_task_tag, slot);
        TaskTag::new(slot, generation)
    }

    /// Ends a task.
    ///
    /// # Panics
    /// If it has ended before: each task is ended exactly once.
    pub(crate) fn remove(&mut self, tag: TaskTag) -> Task {
        self.expect(tag);
        let mut task = self.tasks.remove(tag.slot());
        if matches!(task.state, TaskState::Receiving(_)) {
            self.recycle(std::mem::replace(&mut task.state, TaskState::Running));
        }
        self.index.remove(task.initiator_task_tag);
        self.immediate -= u32::from(task.immediate);
        task
    }

    /// Puts a task into the `Receiving` state.
    pub(crate) fn receive(&mut self, tag: TaskTag, transfer: Transfer) {
        let transfer = match self.spare.pop() {
            Some(mut spare) => {
                *spare = transfer;
                spare
            }
            None => Box::new(transfer),
        };
        self.expect(tag).state = TaskState::Receiving(transfer);
    }

    /// Ends a task's Data-Out transfer and puts the task into the `Running` state.
    pub(crate) fn received(&mut self, tag: TaskTag) {
        let state = std::mem::replace(&mut self.expect(tag).state, TaskState::Running);
        self.recycle(state);
    }

    fn recycle(&mut self, state: TaskState) {
        if let TaskState::Receiving(mut transfer) = state {
            transfer.buf = BytesMut::new();
            self.spare.push(transfer);
        }
    }

    /// # Panics
    /// If the task has ended.
    pub(crate) fn expect(&mut self, tag: TaskTag) -> &mut Task {
        match self.tasks.get_mut(tag.slot()) {
            Some(task) if task.generation == tag.generation() => task,
            _ => panic!("{tag:?} has ended already"),
        }
    }

    pub(crate) fn get(&self, tag: TaskTag) -> Option<&Task> {
        self.tasks.get(tag.slot()).filter(|task| task.generation == tag.generation())
    }

    /// Whether a task with this initiator task tag exists.
    #[inline]
    pub(crate) fn has(&self, initiator_task_tag: u32) -> bool {
        self.index.find(initiator_task_tag).is_some()
    }

    pub(crate) fn find(&self, initiator_task_tag: u32) -> Option<TaskTag> {
        let slot = self.index.find(initiator_task_tag)?;
        Some(TaskTag::new(slot, self.tasks[slot as usize].generation))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = TaskInfo> + '_ {
        self.tasks.iter().map(|(slot, task)| info(TaskTag::new(slot as u32, task.generation), task))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Task> {
        self.tasks.iter_mut().map(|(_, task)| task)
    }
}

pub(crate) fn info(tag: TaskTag, task: &Task) -> TaskInfo {
    TaskInfo {
        tag,
        command_id: task.initiator_task_tag,
        lun: task.lun,
        command_sn: task.cmd_sn,
        immediate: task.immediate,
        receiving: matches!(task.state, TaskState::Receiving(_)),
    }
}

/// Hash table from initiator task tag to the task's slot in the task table. Uses linear probing and backward-shift
/// deletion.
#[derive(Debug)]
struct TagIndex {
    /// Pairs of initiator task tag and slot. Unused entries have the slot [`EMPTY`].
    entries: Box<[(u32, u32)]>,
    shift: u32,
}

const EMPTY: u32 = u32::MAX;

impl TagIndex {
    fn new(max: usize) -> Self {
        let len = (max * 2).next_power_of_two().max(2);
        Self { entries: vec![(0, EMPTY); len].into(), shift: 32 - len.trailing_zeros() }
    }

    /// Returns the bucket at which probing for `tag` starts. Initiators put a counter in all or some of a tag's bits,
    /// and Fibonacci hashing spreads such values well.
    fn home(&self, tag: u32) -> usize {
        (tag.wrapping_mul(0x9e37_79b9) >> self.shift) as usize
    }

    fn mask(&self) -> usize {
        self.entries.len() - 1
    }

    /// Returns the bucket that holds `tag`, or the empty bucket where it would be inserted.
    fn probe(&self, tag: u32) -> usize {
        let mut at = self.home(tag);
        while self.entries[at].1 != EMPTY && self.entries[at].0 != tag {
            at = (at + 1) & self.mask();
        }
        at
    }

    #[inline]
    fn find(&self, tag: u32) -> Option<u32> {
        let slot = self.entries[self.probe(tag)].1;
        (slot != EMPTY).then_some(slot)
    }

    fn insert(&mut self, tag: u32, slot: u32) {
        let at = self.probe(tag);
        assert_eq!(self.entries[at].1, EMPTY, "initiator task tag {tag:#x} is in use");
        self.entries[at] = (tag, slot);
    }

    fn remove(&mut self, tag: u32) {
        let mut hole = self.probe(tag);
        assert_ne!(self.entries[hole].1, EMPTY, "initiator task tag {tag:#x} is not in use");
        let mut at = hole;
        loop {
            at = (at + 1) & self.mask();
            let (tag, slot) = self.entries[at];
            if slot == EMPTY {
                break;
            }
            // Shift the entry into the hole, unless its home bucket comes after the hole.
            let distance = at.wrapping_sub(self.home(tag)) & self.mask();
            if distance >= at.wrapping_sub(hole) & self.mask() {
                self.entries[hole] = (tag, slot);
                hole = at;
            }
        }
        self.entries[hole].1 = EMPTY;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    fn task(initiator_task_tag: u32) -> Task {
        Task {
            cdb_start: [0; 4],
            initiator_task_tag,
            generation: 0,
            lun: 0,
            cmd_sn: Serial(0),
            immediate: false,
            read: false,
            write: false,
            is_final: true,
            awaits_unsolicited: false,
            expected_data_transfer_length: 0,
            bidi_read_length: None,
            r2t_sn: Serial(0),
            state: TaskState::Running,
        }
    }

    #[test]
    #[should_panic(expected = "has ended already")]
    fn removing_a_task_twice_panics() {
        let mut table = TaskTable::new(4);
        let tag = table.insert(task(1));
        table.remove(tag);
        let again = table.insert(task(1));
        assert_eq!(again.slot(), tag.slot());
        table.remove(tag);
    }

    proptest! {
        /// Task tags come from a small range to force collisions.
        #[test]
        fn task_table_insert_find_and_remove_by_initiator_tag_match_a_hash_map(max in 1..40usize, steps in proptest::collection::vec((0..64u32, any::<u32>()), 0..400)) {
            let mut table = TaskTable::new(max);
            let mut model = HashMap::new();
            for (small, salt) in steps {
                let tag = if salt & 1 == 0 { small } else { small.wrapping_mul(0x0100_0000) };
                prop_assert_eq!(table.find(tag), model.get(&tag).copied());
                if let Some(task) = model.remove(&tag) {
                    prop_assert_eq!(table.remove(task).initiator_task_tag, tag);
                } else if model.len() < max {
                    model.insert(tag, table.insert(task(tag)));
                }
                prop_assert_eq!(table.len(), model.len());
            }
            for (tag, task) in model {
                prop_assert_eq!(table.find(tag), Some(task));
                prop_assert!(task.slot() < max);
            }
        }
    }
}
