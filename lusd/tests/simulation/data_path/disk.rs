//! A disk that executes the operations in flight in any order, and logs each change. Each extent holds one number: that
//! of the command that last changed it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes};
use lusd_block::backend::{
    Backend, BackendFuture, MergeLimits, Preparation, Primitive, Submitted, WriteParts, fully_mapped,
};
use lusd_block::shard::ShardContext;
use lusd_completion::Errno;
use tokio::task;
use tokio::time::sleep;

use super::Protocol;
use crate::sim::{Sim, lock, report};

pub(crate) const BLOCK_BYTES: usize = 512;
/// The size of an extent for iSCSI hosts, whose commands cover whole extents.
pub(crate) const EXTENT_BYTES: usize = 4096;
/// The size of an extent for NVMe hosts, whose commands cover the start of one extent.
pub(crate) const NVME_EXTENT_BYTES: usize = 4 << 20;
/// The number of extents for ordinary commands.
pub(crate) const EXTENTS: usize = 3;
/// In this extent, a write that follows a read is the second step of a Compare and Write.
pub(crate) const FUSED_EXTENT: usize = EXTENTS;
/// A new reservation key of an NVMe host is logged as a write to this extent.
pub(crate) const KEY_EXTENT: usize = EXTENTS + 1;
/// The extents of the sequential streams of iSCSI hosts. The history of reads and snapshots does not cover them.
pub(crate) const STREAM_EXTENTS: Range<usize> = KEY_EXTENT + 1..KEY_EXTENT + 17;
/// Zeroing has no data, so its number is the count of its blocks beyond these. This much takes two steps: a query, then the discard.
pub(crate) const ZEROED_BLOCKS_MIN: u64 = 128;
/// The blocks from this offset on hold the numbers of copies. A copy thus writes its own number, like any other write.
const SOURCES: u64 = 512 << 20;
/// The space for each such number: one extent for each of up to three LUs.
const SOURCE_BYTES: u64 = 3 * EXTENT_BYTES as u64;

/// The extents of the sequential streams of NVMe hosts. Each is a single block if the disk wants merged writes.
pub(crate) const NVME_STREAM_EXTENTS: Range<usize> = 126..142;
/// The offset of the first of them.
const NVME_STREAMS: usize = NVME_STREAM_EXTENTS.start * NVME_EXTENT_BYTES;

/// Returns the first block of an extent, for NVMe hosts.
pub(crate) fn nvme_lba(extent: usize) -> u64 {
    let whole = if NVME_STREAM_EXTENTS.contains(&extent) { NVME_STREAM_EXTENTS.start } else { extent };
    (whole * NVME_EXTENT_BYTES / BLOCK_BYTES + extent - whole) as u64
}

/// Returns the start of [`EXTENT_BYTES`] that hold `number` on `lu`, and that no copy may read on another LU.
pub(crate) fn source_lba(lu: usize, number: u64) -> u64 {
    (SOURCES + number * SOURCE_BYTES + (lu * EXTENT_BYTES) as u64) / BLOCK_BYTES as u64
}

/// Returns the data that is read from an extent of `lu` that holds `number`. A write needs to have only the number.
pub(crate) fn pattern(lu: usize, number: u64, bytes: usize) -> Bytes {
    (u128::from(number) << 64 | lu as u128).to_be_bytes().repeat(bytes / 16).into()
}

/// A change that has landed, or a read of an EXTENDED COPY.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// The number of the command.
    pub(crate) number: u64,
    /// Empty for a read.
    pub(crate) written: Range<usize>,
    /// When the write was announced with [`Backend::prepare_write`], or else when it started.
    pub(crate) prepared: Duration,
    /// When the owner submitted the operation, or the query or comparison before it.
    pub(crate) started: Duration,
    pub(crate) landed: Duration,
}

#[derive(Default)]
pub(crate) struct Disk {
    /// The duration of the next write, if that write is to be slow. With NVMe hosts, of the next operation of any kind.
    pub(crate) next_delay: Option<Duration>,
    /// An operation that starts before the first time ends around the second.
    pub(crate) slow: (Duration, Duration),
    pub(crate) steps: Vec<Step>,
    /// The LU epoch of the owner. Earlier owners are fenced.
    pub(super) epoch: u64,
    /// When all writes that are in flight will have landed.
    pub(super) busy_until: Duration,
    /// When each group snapshot had quiesced the LU.
    pub(super) quiesced: Vec<Duration>,
    /// The number of merged writes, if the disk wants them.
    pub(crate) merged_writes: Option<usize>,
    /// When each task has announced a write.
    pub(super) preparations: Vec<(task::Id, Duration)>,
    /// When each zeroing without a discard so far has submitted its query, by offset and length.
    queried: BTreeMap<(u64, u64), Duration>,
    /// When the last read of [`FUSED_EXTENT`] was submitted.
    compared: Option<Duration>,
}

impl Disk {
    pub(crate) fn changes(&self, extent: usize) -> impl DoubleEndedIterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.written.contains(&extent))
    }

    pub(crate) fn number_in(&self, extent: usize) -> u64 {
        self.changes(extent).next_back().map_or(0, |step| step.number)
    }

    pub(crate) fn contents(&self) -> [u64; EXTENTS] {
        std::array::from_fn(|extent| self.number_in(extent))
    }

    /// Returns the first change that landed on one with a higher number.
    pub(crate) fn stale(&self) -> Option<Step> {
        let mut numbers = BTreeMap::new();
        let is_stale =
            |step: &&Step| step.written.clone().any(|at| numbers.insert(at, step.number) > Some(step.number));
        self.steps.iter().find(is_stale).cloned()
    }
}

struct PreparedWrite(Arc<Mutex<Disk>>, (task::Id, Duration));

impl Drop for PreparedWrite {
    fn drop(&mut self) {
        let preparations = &mut lock(&self.0).preparations;
        preparations.remove(preparations.iter().position(|it| *it == self.1).unwrap());
    }
}

/// One owner's access to the disk.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) sim: Arc<Sim>,
    pub(super) protocol: Protocol,
    pub(super) lu: usize,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) epoch: u64,
}

impl Image {
    fn covered(&self, disk: &Disk, offset: u64, bytes: usize) -> Range<usize> {
        let (first, offset, size) = match (self.protocol, offset as usize) {
            (Protocol::Iscsi, offset) => (0, offset, EXTENT_BYTES),
            (_, offset @ NVME_STREAMS..) if disk.merged_writes.is_some() => {
                (NVME_STREAM_EXTENTS.start, offset - NVME_STREAMS, BLOCK_BYTES)
            }
            (_, offset) => (0, offset, NVME_EXTENT_BYTES),
        };
        first + offset / size..first + (offset + bytes).div_ceil(size)
    }

    /// Returns the step that `op` will be logged as, if any, and how long `op` takes.
    fn start(&self, op: &Primitive) -> (Option<Step>, Duration) {
        let (mut disk, now, is_nvme) = (lock(&self.disk), self.sim.now(), self.protocol == Protocol::Nvme);
        let step = match *op {
            Primitive::Write { offset, ref data } => {
                let written = self.covered(&disk, offset, data.len());
                let compared = disk.compared.filter(|_| written.start == FUSED_EXTENT);
                Some((data.chunk().get_u64(), written, compared))
            }
            Primitive::WriteSame { offset, len, ref pattern } => {
                Some((pattern.chunk().get_u64(), self.covered(&disk, offset, len as usize), None))
            }
            Primitive::WriteZeroes { offset, len, .. } => {
                let number = len / BLOCK_BYTES as u64 - ZEROED_BLOCKS_MIN;
                Some((number, self.covered(&disk, offset, len as usize), disk.queried.remove(&(offset, len))))
            }
            Primitive::Mapped { offset, len } => {
                disk.queried.insert((offset, len), now);
                None
            }
            // An NVMe Copy reads with plain commands, which need not end with it.
            Primitive::Read { offset: offset @ SOURCES.., .. } if !is_nvme => {
                Some(((offset - SOURCES) / SOURCE_BYTES, 0..0, None))
            }
            Primitive::Read { offset, len } if self.covered(&disk, offset, len).start == FUSED_EXTENT => {
                disk.compared = Some(now);
                None
            }
            Primitive::Read { .. } | Primitive::Flush => None,
            Primitive::Hole { .. } => unreachable!("no host sends zeroes as data"),
        };
        let is_write = step.as_ref().is_some_and(|(_, written, _)| !written.is_empty());
        let slow = if now < disk.slow.0 { disk.slow.1 - now } else { Duration::ZERO };
        let delay =
            disk.next_delay.take_if(|_| is_write || is_nvme).unwrap_or_else(|| slow + self.sim.ms(1..=8));
        if is_write {
            disk.busy_until = disk.busy_until.max(now + delay);
        }
        let step = step.map(|(number, written, started)| {
            let prepared =
                disk.preparations.iter().rfind(|(task, _)| *task == task::id()).map_or(now, |it| it.1);
            Step { number, written, prepared, started: started.unwrap_or(now), landed: now + delay }
        });
        (step, delay)
    }

    pub(super) fn land(&self, step: Step) {
        let mut disk = lock(&self.disk);
        // A fenced owner's gate is revoked, so the result reaches no host.
        if disk.epoch == self.epoch || step.written.is_empty() {
            self.sim.note(|| format!("disk {}: #{} ends {step:?}", self.lu, step.number));
            disk.steps.push(step);
        }
    }

    fn read(&self, offset: u64, bytes: usize) -> Bytes {
        if offset >= SOURCES {
            let number = (offset - SOURCES) / SOURCE_BYTES;
            if offset != source_lba(self.lu, number) * BLOCK_BYTES as u64 {
                report!(self.sim, Protocol, "#{number} has read the wrong disk {}", self.lu);
            }
            return pattern(self.lu, number, bytes);
        }
        let disk = lock(&self.disk);
        let extents = self.covered(&disk, offset, bytes);
        let data = extents.clone().map(|at| pattern(self.lu, disk.number_in(at), bytes / extents.len()));
        data.collect::<Vec<_>>().concat().into()
    }
}

impl Image {
    /// Lands `steps` after `delay`, and then completes `op`.
    fn execute(
        &self,
        shard: &ShardContext,
        op: Primitive,
        token: u64,
        steps: Vec<Step>,
        delay: Duration,
    ) -> Submitted {
        let (image, shard) = (self.clone(), shard.clone());
        // This task is not the shard's, because the disk goes on while a shard is stalled.
        let executed = tokio::spawn(async move {
            sleep(delay).await;
            steps.into_iter().for_each(|step| image.land(step));
            match op {
                Primitive::Read { offset, len } => image.read(offset, len),
                Primitive::Mapped { offset, len } => fully_mapped(offset, len),
                _ => Bytes::new(),
            }
        });
        task::spawn_local(async move {
            shard.complete_reads(vec![(token, executed.await.unwrap())].drain(..));
        });
        Submitted::Pending
    }
}

impl Backend for Image {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let (step, delay) = self.start(&op);
        self.execute(shard, op, token, Vec::from_iter(step), delay)
    }

    fn merge_limits(&self) -> Option<MergeLimits> {
        let boundary = (STREAM_EXTENTS.end * EXTENT_BYTES) as u64;
        lock(&self.disk).merged_writes.map(|_| MergeLimits {
            boundary,
            read_max: boundary / 2,
            write_max: boundary / 2,
        })
    }

    fn submit_merged_write(
        &self,
        shard: &ShardContext,
        offset: u64,
        parts: WriteParts,
        token: u64,
    ) -> Submitted {
        lock(&self.disk).merged_writes.iter_mut().for_each(|count| *count += 1);
        let op = Primitive::Write { offset, data: parts.concat().into() };
        let ((step, delay), mut end) = (self.start(&op), offset);
        let steps = parts.iter().map(|part| {
            end += part.len() as u64;
            let written = self.covered(&lock(&self.disk), end - part.len() as u64, part.len());
            Step { number: part.chunk().get_u64(), written, ..step.clone().unwrap() }
        });
        self.execute(shard, op, token, steps.collect(), delay)
    }

    fn prepare_write(&self) -> Option<Preparation> {
        let preparation = (task::id(), self.sim.now());
        lock(&self.disk).preparations.push(preparation);
        Some(Box::new(PreparedWrite(self.disk.clone(), preparation)))
    }

    fn check_fence(&self) -> BackendFuture<()> {
        let is_fenced = lock(&self.disk).epoch != self.epoch;
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            if is_fenced { Err(Errno::ESHUTDOWN) } else { Ok(()) }
        })
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("no host sends GET LBA STATUS")
    }
}
