//! Parses the Copy command (NVM Command Set, 3.3.2), and divides it into reads and writes.
//!
//! ```text
//!   probe each namespace ─► read a chunk ─► write its data ─► zero the rest of it ─► done
//!                                ▲                                   │
//!                                └───────────────────────────────────┘
//! ```
//!
//! Invariants:
//! * Nothing is written before all ranges are known to be valid.
//! * Data is cut only at multiples of [`BOUNDARY_BYTES`] of the destination, so it is as atomic as one Write.
//! * No source overlaps the destination, so a host can repeat a copy that has ended halfway.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use lusd_sam::is_zero;

use crate::command::Sqe;
use crate::config::GATHER_BYTES_MAX;
use crate::translate::Extent;
use crate::wire::{u16_at, u32_at, u64_at};
use crate::{NSID_MAX, NamespaceLimits, Status};

/// Bytes of a source range entry in the formats 0 and 2.
const ENTRY_LEN: usize = 32;
/// The descriptor formats, as a bit for each. Format 2 names the namespace of each source range.
pub(crate) const FORMATS: u16 = 1 << 0 | 1 << FORMAT_WITH_NAMESPACES;
const FORMAT_WITH_NAMESPACES: u8 = 2;
/// The most source ranges of one command.
pub(crate) const RANGES_MAX: usize = GATHER_BYTES_MAX as usize / ENTRY_LEN;
/// The most bytes that one command copies. It limits the time of a command.
pub(crate) const BYTES_MAX: u32 = 16 << 20;
/// The destination is cut only at multiples of this many bytes. It is also the unit in which zeroes are detected.
pub(crate) const BOUNDARY_BYTES: u32 = 1 << 20;

/// One task of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A read of no blocks at the end of the blocks in use. Only the LU's owner knows its present capacity.
    Probe {
        nsid: u32,
        end: u64,
    },
    Read {
        nsid: u32,
        extent: Extent,
    },
    Write(Extent),
    Zero(Extent),
}

/// A range of blocks of a namespace.
#[derive(Clone, Copy, Debug)]
struct Blocks {
    nsid: u32,
    /// The disk that the namespace ID had when the range was parsed.
    disk: u128,
    lba: u64,
    count: u32,
}

impl Blocks {
    fn end(&self) -> Result<u64, Status> {
        self.lba.checked_add(self.count.into()).ok_or(Status::LBA_OUT_OF_RANGE)
    }
}

/// The source and the destination namespace of a chunk, or `None` if the chunk gathers several source ranges.
pub(crate) type Route = Option<(u32, u32)>;

/// The blocks that are in memory together, from their first read to the end of their write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) route: Route,
    pub(crate) bytes: u32,
}

/// A Copy command in progress.
#[derive(Debug)]
pub(crate) struct CopyCommand {
    destination: Blocks,
    limits: NamespaceLimits,
    format: u8,
    entries: usize,
    /// The namespace IDs that may have meant another disk when the host sent the command.
    forbidden: BTreeSet<u32>,
    /// Empty until the source range entries are parsed.
    sources: Vec<Blocks>,
    /// The blocks of the current chunk, counted from the start of the destination. Earlier blocks have been copied.
    blocks: Range<u32>,
    /// The current chunk, while it needs memory.
    chunk: Option<Chunk>,
    /// The steps that are planned. The first may be in flight.
    steps: VecDeque<Step>,
    data: Vec<Bytes>,
    /// Set if one of the namespaces has been inactive, or has had another disk.
    failure: Option<Status>,
}

impl CopyCommand {
    /// Checks the submission queue entry of a Copy to a namespace with these `limits`. The `forbidden` namespaces count as
    /// inactive.
    pub(crate) fn new(sqe: &Sqe, limits: NamespaceLimits, forbidden: BTreeSet<u32>) -> Result<Self, Status> {
        let (entries, format) = (usize::from(sqe.dword(12) as u8) + 1, (sqe.dword(12) >> 8) as u8 & 0xf);
        if FORMATS & 1 << format == 0 {
            return Err(Status::INVALID_FIELD);
        } else if entries > RANGES_MAX {
            return Err(Status::SIZE_LIMIT_EXCEEDED);
        } else if (sqe.data_len() as usize) < entries * ENTRY_LEN {
            return Err(Status::SGL_LENGTH_INVALID);
        }
        Ok(Self {
            destination: Blocks { nsid: sqe.nsid(), disk: limits.disk, lba: sqe.qword(10), count: 0 },
            limits,
            format,
            entries,
            forbidden,
            sources: Vec::new(),
            blocks: 0..0,
            chunk: None,
            steps: VecDeque::new(),
            data: Vec::new(),
            failure: None,
        })
    }

    /// Makes `nsid` count as inactive when the source ranges are parsed.
    pub(crate) fn forbid_source(&mut self, nsid: u32) {
        self.forbidden.insert(nsid);
    }

    pub(crate) fn is_parsed(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Parses and checks the source range entries. The option Fast Copy Only is accepted, because a copy is no slower
    /// than the host's own.
    pub(crate) fn parse(
        &mut self,
        data: &[u8],
        chunk_bytes_max: u32,
        mut namespaces: impl FnMut(u32) -> Result<NamespaceLimits, Status>,
    ) -> Result<(), Status> {
        for entry in &data.as_chunks::<ENTRY_LEN>().0[..self.entries] {
            let has_nsid = self.format == FORMAT_WITH_NAMESPACES;
            let nsid = if has_nsid { u32_at(entry, 0) } else { self.destination.nsid };
            if !(1..=NSID_MAX).contains(&nsid) {
                return Err(Status::INVALID_NAMESPACE);
            } else if self.forbidden.contains(&nsid) {
                return Err(self.status_for(nsid, Status::INVALID_NAMESPACE));
            }
            let limits = namespaces(nsid).map_err(|status| self.status_for(nsid, status))?;
            if limits.block_bytes != self.limits.block_bytes {
                return Err(Status::INCOMPATIBLE_NAMESPACE);
            }
            let count = u32::from(u16_at(entry, 16)) + 1;
            self.sources.push(Blocks { nsid, disk: limits.disk, lba: u64_at(entry, 8), count });
            self.destination.count += count;
        }
        if self.destination.count > BYTES_MAX / self.limits.block_bytes {
            return Err(Status::SIZE_LIMIT_EXCEEDED);
        }
        let written = self.destination.lba..self.destination.end()?;
        let mut ends = BTreeMap::from([(self.destination.nsid, written.end)]);
        for source in &self.sources {
            let end = source.end()?;
            if source.disk == self.destination.disk && source.lba < written.end && written.start < end {
                return Err(Status::OVERLAPPING_RANGE);
            }
            ends.entry(source.nsid).and_modify(|highest| *highest = end.max(*highest)).or_insert(end);
        }
        // A single chunk is read before it is written, but its zeroes are written separately.
        if self.plan_reads(chunk_bytes_max).0 == self.destination.count {
            ends.retain(|nsid, _| *nsid == self.destination.nsid);
        }
        self.steps.extend(ends.into_iter().map(|(nsid, end)| Step::Probe { nsid, end }));
        Ok(())
    }

    /// Returns the status of the command after an error of the namespace `nsid`. The host takes a namespace's status for
    /// that of the destination.
    pub(crate) fn status_for(&self, nsid: u32, status: Status) -> Status {
        match status {
            _ if nsid == self.destination.nsid => status,
            Status::INVALID_NAMESPACE => Status::INVALID_FIELD,
            Status::ANA_INACCESSIBLE => Status::PATH_ERROR,
            _ => status,
        }
    }

    /// Makes the copy fail before its next step unless each namespace ID still has its disk.
    pub(crate) fn recheck(&mut self, mut namespaces: impl FnMut(u32) -> Result<NamespaceLimits, Status>) {
        let check = |blocks: &Blocks| {
            let found = namespaces(blocks.nsid).map(|limits| limits.disk);
            let status = found.err().or((found != Ok(blocks.disk)).then_some(Status::INVALID_NAMESPACE))?;
            Some(self.status_for(blocks.nsid, status))
        };
        let failure = std::iter::once(&self.destination).chain(&self.sources).find_map(check);
        self.failure = self.failure.or(failure);
    }

    pub(crate) fn failure(&self) -> Option<Status> {
        self.failure
    }

    /// Returns the bytes that the copy writes, if they are known and can be valid.
    pub(crate) fn destination_bytes(&self) -> Option<Range<u64>> {
        let bytes = |lba: u64| lba.checked_mul(self.limits.block_bytes.into());
        Some(bytes(self.destination.lba)?..bytes(self.destination.end().ok()?)?).filter(|it| !it.is_empty())
    }

    /// Returns the step that is in flight or due. Without one, the next chunk must begin.
    pub(crate) fn step(&self) -> Option<Step> {
        self.steps.front().copied()
    }

    /// Returns the namespace of the step.
    pub(crate) fn nsid(&self) -> u32 {
        match self.step() {
            Some(Step::Probe { nsid, .. } | Step::Read { nsid, .. }) => nsid,
            _ => self.destination.nsid,
        }
    }

    /// Returns the number of bytes that the step reads or writes.
    pub(crate) fn transfer_bytes(&self) -> u32 {
        match self.step() {
            Some(Step::Read { extent, .. } | Step::Write(extent)) => extent.1 * self.limits.block_bytes,
            _ => 0,
        }
    }

    /// Returns the current chunk, while it needs memory.
    pub(crate) fn chunk(&self) -> Option<Chunk> {
        self.chunk
    }

    /// Returns the number of blocks from the block `at` of the destination to the next boundary.
    fn blocks_to_boundary(&self, at: u32) -> u32 {
        let unit = u64::from(BOUNDARY_BYTES / self.limits.block_bytes);
        (unit - (self.destination.lba + u64::from(at)) % unit) as u32
    }

    /// Returns the end and the reads of the next chunk. A chunk is as much of one source range as ends at a boundary. If
    /// the range ends before any, the chunk gathers the following ranges up to the first.
    fn plan_reads(&self, bytes_max: u32) -> (u32, Vec<Step>) {
        let (start, total) = (self.blocks.end, self.destination.count);
        let (unit, blocks_max) =
            (BOUNDARY_BYTES / self.limits.block_bytes, bytes_max / self.limits.block_bytes);
        let range_end = self.placed_sources().map(|(place, _)| place.end).find(|end| *end > start);
        let reach = range_end.unwrap_or(total).min(start + blocks_max);
        let first = start + self.blocks_to_boundary(start);
        let end = if reach == total {
            total
        } else {
            (first + reach.saturating_sub(first) / unit * unit).min(total)
        };
        let read = |(place, source): (Range<u32>, &Blocks)| {
            let (from, to) = (place.start.max(start), place.end.min(end));
            let extent = || (source.lba + u64::from(from - place.start), to - from);
            (from < to).then(|| Step::Read { nsid: source.nsid, extent: extent() })
        };
        (end, self.placed_sources().filter_map(read).collect())
    }

    /// Returns each source range with its blocks in the destination.
    fn placed_sources(&self) -> impl Iterator<Item = (Range<u32>, &Blocks)> {
        self.sources.iter().scan(0, |end, source| {
            *end += source.count;
            Some((*end - source.count..*end, source))
        })
    }

    /// Begins the next chunk if `has_memory` allows it.
    pub(crate) fn begin_chunk(&mut self, bytes_max: u32, has_memory: impl FnOnce(Chunk) -> bool) {
        let (end, reads) = self.plan_reads(bytes_max);
        let route = if let [Step::Read { nsid, .. }] = reads[..] {
            Some((nsid, self.destination.nsid))
        } else {
            None
        };
        let chunk = Chunk { route, bytes: (end - self.blocks.end) * self.limits.block_bytes };
        if has_memory(chunk) {
            (self.blocks.end, self.chunk, self.steps) = (end, Some(chunk), reads.into());
        }
    }

    /// Records the success of the step, which has returned `data`. Returns true if the copy is complete.
    pub(crate) fn finish_step(&mut self, data: Bytes) -> Result<bool, Status> {
        let expected = self.transfer_bytes() as usize;
        match self.steps.pop_front() {
            Some(Step::Read { .. }) if data.len() != expected => return Err(Status::INTERNAL),
            Some(Step::Read { .. }) => {
                self.data.push(data);
                if self.steps.is_empty() {
                    self.plan_writes();
                }
            }
            _ => (self.data, self.chunk) = (Vec::new(), None),
        }
        if self.steps.is_empty() {
            self.blocks.start = self.blocks.end;
        }
        Ok(self.blocks.start == self.destination.count)
    }

    /// Plans the writes of a chunk that has been read. Zeroes before and after its data become Write Zeroes, which keeps
    /// a thin destination thin. The data goes first, which frees its memory.
    fn plan_writes(&mut self) {
        let (block_bytes, mut written) = (self.limits.block_bytes as usize, self.blocks.clone());
        let to_boundary = self.blocks_to_boundary(written.start) as usize * block_bytes;
        if let [data] = &mut self.data[..] {
            let cuts = (to_boundary..data.len()).step_by(BOUNDARY_BYTES as usize);
            let parts = std::iter::once(0).chain(cuts.clone()).zip(cuts.chain([data.len()]));
            let used = parts.filter(|(from, to)| !is_zero(&data[*from..*to]));
            let (from, to) = used.reduce(|first, last| (first.0, last.1)).unwrap_or((0, 0));
            written = written.start + (from / block_bytes) as u32..written.start + (to / block_bytes) as u32;
            *data = data.slice(from..to);
        } else if self.data.iter().all(|part| is_zero(part)) {
            written.end = written.start;
        }
        let lba = |block: u32| self.destination.lba + u64::from(block);
        if written.is_empty() {
            (self.data, self.chunk) = (Vec::new(), None);
        } else {
            self.steps.push_back(Step::Write((lba(written.start), written.end - written.start)));
        }
        let blocks_max = u64::from(self.limits.write_zeroes_blocks_max);
        for zeroes in [self.blocks.start..written.start, written.end..self.blocks.end] {
            let (mut at, end) = (lba(zeroes.start), lba(zeroes.end));
            while at < end {
                let count = (blocks_max - at % blocks_max).min(end - at);
                self.steps.push_back(Step::Zero((at, count as u32)));
                at += count;
            }
        }
    }

    /// Moves the data of a [`Step::Write`] into the task's buffer, which has its own charge.
    pub(crate) fn take_data(&mut self, buf: &mut BytesMut) {
        std::mem::take(&mut self.data).iter().for_each(|part| buf.extend_from_slice(part));
    }

    /// Frees the memory of a copy that has ended. Returns the result for its completion: the number of the first source
    /// range that has not been copied, or 0 after a success.
    pub(crate) fn stop(&mut self) -> u64 {
        (self.data, self.chunk) = (Vec::new(), None);
        self.placed_sources().position(|(place, _)| place.end > self.blocks.start).unwrap_or(0) as u64
    }
}
