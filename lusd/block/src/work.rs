//! Translates a SCSI block operation into backend primitives, and decides what follows when they complete.

mod deallocate;

use std::time::Instant;

use bytes::Bytes;
use lusd_sam::is_zero;
use lusd_scsi::{BlockOp, Comparand};
use smallvec::{SmallVec, smallvec};

use self::deallocate::Deallocation;
use crate::backend::{Backend, Primitive};
use crate::barrier::Arrival;
use crate::lu::Unit;
use crate::memory::Charge;
use crate::stale::Proof;

/// Bytes read per step of a VERIFY without data-out. The steps run one after another.
const VERIFY_STEP: u64 = 1 << 20;

/// Zero detection ignores a shorter write, because asking an OSD about its range costs about as much as writing it.
const DETECTED_ZEROES_MIN_BYTES: usize = 64 << 10;

/// A block operation together with the Data-Out of its SCSI command.
#[derive(Debug)]
pub struct Work {
    /// The block operation that the SCSI command requests.
    pub op: BlockOp,
    /// The data-out, with the length that the operation requires.
    pub data: Bytes,
}

/// Timestamps and abort counters recorded when a SCSI task arrives.
#[derive(Clone, Copy, Debug)]
pub struct TaskStamp {
    /// The command's arrival at its first daemon, which is compared with the LU's barriers.
    pub arrival: Arrival,
    /// The evidence that the host had not given the task up.
    pub proof: Proof,
    /// The start of the waits that have a limit, such as that for the host's answer to a ping. Other waits advance it.
    pub timeout_start: Instant,
    /// When this daemon created the task. Latencies count from then.
    pub accepted: Instant,
    /// Microseconds that the task spent waiting for Data-Out after it was accepted.
    pub for_data_us: u32,
    /// False if the task may wait only for the stall bound: its forwarder is older than 0.6, and gives it up after that.
    pub may_wait: bool,
    /// True while the task waits for QoS quota.
    pub is_throttled: bool,
}

impl TaskStamp {
    /// Stamps a command that arrives at this daemon.
    #[inline]
    pub fn new(arrival: Arrival, proof: Proof) -> Self {
        let now = arrival.time;
        Self {
            arrival,
            proof,
            timeout_start: now,
            accepted: now,
            for_data_us: 0,
            may_wait: true,
            is_throttled: false,
        }
    }

    /// Returns whether the LU has been reset since this task arrived.
    #[inline]
    pub fn is_aborted(&self, unit: &Unit) -> bool {
        unit.barriers.find(self.arrival, None).is_some()
    }
}

/// A task's block operation, together with its buffer reservation and the timestamps and abort counters recorded on its
/// arrival.
#[derive(Debug)]
pub struct Request {
    /// The operation and its data-out.
    pub work: Work,
    /// The buffer pool reservation for the operation's data.
    pub charge: Option<Charge>,
    /// The task's timestamps, and the counter values from its arrival that reveal a later reset or abort.
    pub entry: TaskStamp,
}

/// The parts of a [`Request`] while they are still in their task's record. They are moved out only if the operation starts.
#[derive(Debug)]
pub struct RequestRef<'a> {
    /// See [`Work::op`].
    pub op: &'a mut BlockOp,
    /// See [`Work::data`].
    pub data: &'a mut Bytes,
    /// See [`Request::charge`].
    pub charge: &'a mut Option<Charge>,
    /// See [`Request::entry`].
    pub entry: &'a TaskStamp,
}

impl RequestRef<'_> {
    /// Fast path for a plain read or write: returns its single backend operation. The data moves out of the task, unless
    /// the back end can fill. Returns `None` for other operations, and for a write in which `unit` detects zeroes.
    #[inline]
    pub(crate) fn take_single(&mut self, unit: &Unit, backend: &dyn Backend) -> Option<Primitive> {
        match *self.op {
            BlockOp::Read(range) => Some(read(range.offset, range.len)),
            BlockOp::Write { .. }
                if self.data.len() >= DETECTED_ZEROES_MIN_BYTES
                    && unit.detects_zeroes()
                    && is_zero(self.data) =>
            {
                None
            }
            BlockOp::Write { range, .. } => {
                let data = if backend.can_fill() { self.data.clone() } else { std::mem::take(self.data) };
                Some(Primitive::Write { offset: range.offset, data })
            }
            _ => None,
        }
    }

    /// Moves the request out of the task, which keeps a flush in place of its operation.
    #[inline]
    pub(crate) fn take(self) -> Request {
        let work = Work { op: std::mem::replace(self.op, BlockOp::Flush), data: std::mem::take(self.data) };
        Request { work, charge: self.charge.take(), entry: *self.entry }
    }
}

/// Backend operations that are submitted together.
pub type Parts = SmallVec<[Primitive; 1]>;

/// The next action of a block operation, taken once all its in-flight backend operations have succeeded.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants say what their fields are")]
pub enum Continuation {
    /// Send the status, and for a read the data.
    Answer,
    /// Compare the data read with `expected`, which is repeated if it is shorter.
    Compare { expected: Bytes },
    /// Read the range back, then compare it with `expected` if present.
    ReadBack { offset: u64, len: u64, expected: Option<Bytes> },
    /// Read the next part of a medium verification.
    Verify { offset: u64, end: u64 },
    /// Write `zeroes`, unless the query has found a hole. Allocated blocks stay allocated, since a deallocation would undo
    /// thick provisioning.
    Zero { offset: u64, zeroes: Bytes },
    /// Query the extents of further ranges, or discard the allocated ones.
    Deallocate(Box<Deallocation>),
}

/// The result of [`Continuation::next`].
pub enum Next {
    /// Submit these backend operations. Once they have succeeded, take the action given by the `Continuation`.
    Submit(Parts, Continuation),
    /// The operation is complete.
    Done,
    /// The comparison failed at this byte offset.
    Miscompare(u64),
}

impl Work {
    /// Returns the read buffer space in bytes that `op` needs in addition to its data-out.
    pub fn read_bytes_of(op: &BlockOp) -> usize {
        let bytes = match op {
            BlockOp::Read(range) | BlockOp::Compare { range, .. } | BlockOp::WriteVerify { range, .. } => {
                range.len
            }
            BlockOp::CompareAndWrite(range) | BlockOp::OrWrite(range) => range.len,
            BlockOp::VerifyMedium(range) => range.len.min(VERIFY_STEP),
            _ => 0,
        };
        bytes as usize
    }

    /// Starts an operation other than a plain read or write: returns the first backend operations to submit, and the
    /// action that follows them.
    pub fn first(&self) -> (Parts, Continuation) {
        let data = self.data.clone();
        match self.op {
            BlockOp::WriteVerify { range, compare } => {
                let expected = compare.then(|| data.clone());
                let then = Continuation::ReadBack { offset: range.offset, len: range.len, expected };
                (smallvec![Primitive::Write { offset: range.offset, data }], then)
            }
            BlockOp::Flush => (smallvec![Primitive::Flush], Continuation::Answer),
            BlockOp::Unmap(ref ranges) => Deallocation::new(ranges).next(),
            BlockOp::WriteZeroes { range, may_unmap: true } => Deallocation::new(&[range]).next(),
            BlockOp::WriteZeroes { range, may_unmap: false } => {
                let zero = Primitive::WriteZeroes { offset: range.offset, len: range.len, may_unmap: false };
                (smallvec![zero], Continuation::Answer)
            }
            BlockOp::WriteSame(range) => {
                let same = Primitive::WriteSame { offset: range.offset, len: range.len, pattern: data };
                (smallvec![same], Continuation::Answer)
            }
            BlockOp::VerifyMedium(range) => verify(range.offset, range.end()),
            BlockOp::Compare { range, comparand } => {
                debug_assert!(comparand == Comparand::OneBlock || data.len() as u64 == range.len);
                (smallvec![read(range.offset, range.len)], Continuation::Compare { expected: data })
            }
            BlockOp::Write { range, .. } => {
                debug_assert!(is_zero(&data), "any other write is one primitive");
                let then = Continuation::Zero { offset: range.offset, zeroes: data };
                (smallvec![Primitive::Hole { offset: range.offset, len: range.len }], then)
            }
            BlockOp::Read(_) => unreachable!("one primitive"),
            BlockOp::CompareAndWrite(_)
            | BlockOp::OrWrite(_)
            | BlockOp::WriteAtomic(_)
            | BlockOp::LbaStatus { .. }
            | BlockOp::Erase(_) => {
                unreachable!("done by a job")
            }
        }
    }
}

impl Continuation {
    /// Takes note of the result of one of the backend operations that were submitted together.
    #[inline]
    pub fn note_result(&mut self, data: &[u8]) {
        if let Self::Deallocate(deallocation) = self {
            deallocation.add_extents(data);
        }
    }

    /// Advances the block operation after its in-flight backend operations have succeeded. `read_back` is the data that
    /// the last backend operation returned.
    pub fn next(self, read_back: &Bytes) -> Next {
        match self {
            Self::Answer => Next::Done,
            Self::Compare { expected } => match difference(&expected, read_back) {
                Some(byte) => Next::Miscompare(byte),
                None => Next::Done,
            },
            Self::ReadBack { offset, len, expected } => {
                let then = expected.map_or(Self::Answer, |expected| Self::Compare { expected });
                Next::Submit(smallvec![read(offset, len)], then)
            }
            Self::Verify { offset, end } if offset < end => {
                let (parts, then) = verify(offset, end);
                Next::Submit(parts, then)
            }
            Self::Verify { .. } => Next::Done,
            Self::Zero { offset, zeroes } => {
                // `Done` would send the result of the query to the initiator as the command's data.
                let write = read_back.is_empty().then_some(Primitive::Write { offset, data: zeroes });
                Next::Submit(Parts::from_iter(write), Self::Answer)
            }
            Self::Deallocate(deallocation) => {
                // Return `Submit` even if there is nothing to deallocate: `Done` would send the result of the extent
                // query to the initiator as the command's data.
                let (parts, then) = deallocation.next();
                Next::Submit(parts, then)
            }
        }
    }
}

fn verify(offset: u64, end: u64) -> (Parts, Continuation) {
    let len = (end - offset).min(VERIFY_STEP);
    (smallvec![read(offset, len)], Continuation::Verify { offset: offset + len, end })
}

fn read(offset: u64, len: u64) -> Primitive {
    Primitive::Read { offset, len: len as usize }
}

/// Returns the offset of the first byte at which `found` differs from the repeating pattern `expected`.
pub(crate) fn difference(expected: &[u8], found: &[u8]) -> Option<u64> {
    if expected.is_empty() {
        return None;
    }
    found.chunks(expected.len()).enumerate().find(|(_, chunk)| **chunk != expected[..chunk.len()]).and_then(
        |(i, chunk)| {
            let at = chunk.iter().zip(expected).position(|(a, b)| a != b)?;
            Some((i * expected.len() + at) as u64)
        },
    )
}

#[cfg(test)]
mod tests {
    use lusd_scsi::Range;

    use super::*;

    fn steps(work: Work, read: &[u8]) -> (Vec<Primitive>, Option<u64>) {
        let (mut parts, mut then) = work.first();
        let mut all = Vec::new();
        loop {
            all.extend(parts);
            match then.next(&Bytes::copy_from_slice(read)) {
                Next::Submit(more, after) => (parts, then) = (more, after),
                Next::Done => return (all, None),
                Next::Miscompare(byte) => return (all, Some(byte)),
            }
        }
    }

    #[test]
    fn verify_without_comparison_data_reads_its_range_in_chunks() {
        let range = Range { offset: 4096, len: 2 * VERIFY_STEP + 512 };
        let (parts, difference) = steps(Work { op: BlockOp::VerifyMedium(range), data: Bytes::new() }, b"");
        assert_eq!((parts.len(), difference), (3, None));
        assert!(matches!(parts[2], Primitive::Read { offset, len: 512 } if offset == 4096 + 2 * VERIFY_STEP));
    }

    #[test]
    fn write_and_verify_reads_back_and_compares() {
        let range = Range { offset: 0, len: 4 };
        let work =
            |compare| Work { op: BlockOp::WriteVerify { range, compare }, data: Bytes::from_static(b"abcd") };
        assert_eq!(steps(work(true), b"abcd").1, None);
        assert_eq!(steps(work(true), b"abxd").1, Some(2));
        let (parts, difference) = steps(work(false), b"abxd");
        assert_eq!((parts.len(), difference), (2, None));
    }

    #[test]
    fn verify_with_one_block_of_data_compares_it_with_every_block_of_the_range() {
        let op = BlockOp::Compare { range: Range { offset: 0, len: 6 }, comparand: Comparand::OneBlock };
        let work = || Work { op: op.clone(), data: Bytes::from_static(b"ab") };
        assert_eq!(steps(work(), b"ababab").1, None);
        assert_eq!(steps(work(), b"abaxab").1, Some(3));
    }
}
