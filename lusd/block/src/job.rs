//! Multi-step block operations. A job is a future on the shard that submits one backend step at a time.
//!
//! ```text
//!   Shard::start ─ gate ─ spawn_local ─► job ─ Steps::perform ─► backend ─► librbd
//!                                         ▲                                   │
//!                                         └── Steps::complete ◄── completion queue
//! ```
//!
//! Plain reads and writes are on the hot path and do not use jobs; they run as the state machine in `work`.
//!
//! Invariants
//! * A job stays inside the LU's gate (counted as in-flight I/O) for as long as it needs exclusive access. Otherwise it
//!   re-enters the gate for each part.
//! * A job locks the blocks that a step modifies until the step completes, so aborting a job requires no knowledge of
//!   its ranges.
//! * Before modifying data, a job checks ([`Job::check`]) that its task has not been aborted and has not waited for
//!   longer than `STALL_BOUND` (3 s).
//! * A step ends when this daemon loses ownership of the LU, whether or not RADOS has responded.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use lusd_common::clock;
use lusd_completion::Errno;
use lusd_scsi::{BlockOp, CheckCondition, Fault, Range};
use slab::Slab;
use tokio::sync::oneshot;

use crate::backend::context::ShardContext;
use crate::backend::{BackendError, Primitive, Submitted};
use crate::gate::{Disposition, LuEpoch, Permit};
use crate::lu::Unit;
use crate::slow_ops::{SlowOpScan, SlowOpState};
pub use crate::work::TaskStamp;
use crate::work::{Work, difference};

/// How often a waiting multi-step operation checks whether it was aborted, or is so old that its initiator may have
/// timed it out.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Bit that marks a completion token as belonging to one step of a multi-step operation (a job). The tokens of other
/// operations are slot indices and never have this bit set.
const STEP_TOKEN_BIT: u64 = 1 << 63;

/// Submits the backend I/O of one shard's multi-step operations (jobs), and tracks that I/O while it is in flight.
pub struct Steps {
    shard: ShardContext,
    waiting: RefCell<Slab<Step>>,
}

struct Step {
    /// Number of bytes that a read must return.
    read_len: usize,
    slow_ops: Arc<SlowOpState>,
    /// When the slow-operation scan first saw this step in flight.
    seen: Option<Instant>,
    ended: oneshot::Sender<Result<Bytes, BackendError>>,
}

impl Steps {
    /// Creates an empty set of steps that complete on `shard`.
    pub fn new(shard: ShardContext) -> Self {
        Self { shard, waiting: RefCell::new(Slab::new()) }
    }

    /// Returns whether a completion token belongs to one step of a multi-step operation (a job).
    #[inline]
    pub fn is_step(token: u64) -> bool {
        token & STEP_TOKEN_BIT != 0
    }

    /// Submits one backend operation and waits for it to complete. The caller must have passed the ownership check
    /// (gate) of `unit` under `epoch`, and not have left the gate since.
    ///
    /// # Errors
    /// The backend's error; [`BackendError::OutOfRange`] for a short read after the image shrank;
    /// [`BackendError::Lost`] if the epoch is revoked.
    pub async fn perform(&self, unit: &Unit, epoch: LuEpoch, op: Primitive) -> Result<Bytes, BackendError> {
        let end = {
            let backend = unit.backend();
            let Some(backend) = backend.as_ref() else { return Err(BackendError::Lost) };
            let (ended, end) = oneshot::channel();
            let slot = self.waiting.borrow_mut().insert(Step {
                read_len: op.read_len(),
                slow_ops: unit.slow_ops.clone(),
                seen: None,
                ended,
            });
            match backend.submit(&self.shard, op, STEP_TOKEN_BIT | slot as u64) {
                Submitted::Pending => end,
                Submitted::Done(result) => {
                    self.waiting.borrow_mut().remove(slot);
                    return result;
                }
            }
        };
        tokio::select! {
            biased;
            // The sender is only dropped if the shard has exited and no longer drains its queue.
            ended = end => ended.unwrap_or(Err(BackendError::Unknown)),
            () = unit.gate.revoked(epoch) => Err(BackendError::Lost),
        }
    }

    /// Adds each in-flight step to the slow-operation scan `late`.
    pub fn scan_slow_ops(&self, late: &mut SlowOpScan, now: Instant) {
        for (_, step) in self.waiting.borrow_mut().iter_mut() {
            late.check(&step.slow_ops, &mut step.seen, now);
        }
    }

    /// Delivers the result of a completed step to its job.
    pub fn complete(&self, token: u64, result: Result<Bytes, Errno>) {
        let step = self.waiting.borrow_mut().remove((token & !STEP_TOKEN_BIT) as usize);
        if let Some(since) = step.seen {
            step.slow_ops.record_slow_completion(since, clock::now());
        }
        let result = match result {
            Err(errno) => Err(BackendError::from_errno(errno)),
            Ok(data) if data.len() < step.read_len => Err(BackendError::OutOfRange),
            Ok(data) => Ok(data),
        };
        // The job may have stopped waiting, which is fine.
        let _ = step.ended.send(result);
    }
}

/// The reason why a job did not succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// A backend step failed.
    Backend(BackendError),
    /// The pool is full, and the job has submitted no change.
    NoRoom,
    /// A comparison failed. Contains the offset of the first differing byte.
    Miscompare(u64),
    /// The task became too old to submit (see `STALL_BOUND`), so the initiator may have timed it out. No data was or
    /// will be modified.
    Late,
    /// A task management function aborted the task, or this daemon stopped serving the LU before the job started.
    Aborted,
    /// This daemon lost ownership of the LU while the job ran, so no status may be sent.
    Revoked,
    /// A copy cannot continue here, because the LU that it was sent to has moved. Its host can repeat it.
    Moved,
    /// The command fails with this CHECK CONDITION.
    Check(CheckCondition),
}

impl From<BackendError> for Failure {
    fn from(error: BackendError) -> Self {
        Self::Backend(error)
    }
}

/// Rechecks the LU's ownership after an operation has completed, with `error` if it failed, and stops counting the
/// operation as in flight. If the error means that ownership is gone or that the outcome is unknown, also marks the LU
/// as no longer owned by this daemon.
///
/// # Errors
/// [`Failure::Revoked`] if no status may be sent.
#[inline(always)]
pub fn leave(unit: &Unit, permit: Permit, error: Option<BackendError>) -> Result<(), Failure> {
    let lost = matches!(error, Some(BackendError::Lost | BackendError::Unknown));
    if lost {
        // Mark the LU's ownership as lost first, so that no other in-flight operation is sent a status either.
        unit.lost(permit.epoch(), error == Some(BackendError::Unknown));
    }
    match unit.gate.leave(permit) {
        Disposition::Answer if !lost => Ok(()),
        Disposition::Answer | Disposition::Revoked => Err(Failure::Revoked),
    }
}

/// Returns the allocated extents of `range`, in order. The caller must hold a `Permit` (a passed ownership check) for
/// `unit`.
///
/// # Errors
/// The backend's error.
pub async fn mapped(unit: &Unit, range: Range) -> Result<Vec<Range>, BackendError> {
    let Range { offset, len } = range;
    let query = unit.backend().as_ref().ok_or(BackendError::Lost)?.extents(offset, len);
    let extents = query.await.map_err(BackendError::from_errno)?;
    Ok(extents.into_iter().map(|(offset, len)| Range { offset, len }).collect())
}

/// Converts the error of a job's read at `lba`. A medium error is reported as a read error, since nothing was written.
fn read_failure(error: BackendError, lba: u64) -> Failure {
    match error {
        BackendError::Medium => {
            Failure::Check(CheckCondition::from(Fault::UnrecoveredRead).with_information(lba))
        }
        error => Failure::Backend(error),
    }
}

/// A multi-step operation on one LU, such as COMPARE AND WRITE.
pub struct Job<'a> {
    /// Submits the job's operations to the backend, and tracks them until they complete.
    pub steps: &'a Steps,
    /// The LU on which the job operates.
    pub unit: &'a Unit,
    /// The LU's ownership epoch when the job was admitted.
    pub epoch: LuEpoch,
    /// The task's timestamps, and the counter values from its arrival that reveal a later reset or abort.
    pub entry: TaskStamp,
    /// How long after its arrival a task that [may not wait](TaskStamp::may_wait) may still begin to modify data.
    pub stall_bound: Duration,
    /// Set when the job's task is aborted.
    pub stop: &'a Cell<bool>,
}

impl Job<'_> {
    /// Checks that the job may still start a step that modifies data.
    ///
    /// # Errors
    /// [`Failure::Aborted`], [`Failure::Late`].
    pub fn check(&self) -> Result<(), Failure> {
        if self.stop.get() || self.entry.is_aborted(self.unit) {
            return Err(Failure::Aborted);
        }
        // The job's blocks are locked, so a late step cannot overwrite newer data. Only an old forwarder sets a limit.
        if !self.entry.may_wait && clock::since(self.entry.timeout_start) > self.stall_bound {
            return Err(Failure::Late);
        }
        Ok(())
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, Failure> {
        let read = self.steps.perform(self.unit, self.epoch, Primitive::Read { offset, len }).await;
        read.map_err(|error| read_failure(error, offset >> self.unit.scsi.block_size().shift()))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Bytes, Failure> {
        self.check()?;
        if self.unit.full_for().is_some() {
            return Err(Failure::NoRoom);
        }
        Ok(self.steps.perform(self.unit, self.epoch, Primitive::Write { offset, data }).await?)
    }

    /// Waits for exclusive access to the range of `permit`. Fails if meanwhile the task is aborted.
    ///
    /// # Errors
    /// See [`Job::check`].
    pub async fn wait_exclusive(&self, permit: &Permit) -> Result<(), Failure> {
        let mut alone = pin!(self.unit.gate.wait_exclusive(permit));
        while tokio::time::timeout(CHECK_INTERVAL, &mut alone).await.is_err() {
            self.check()?;
        }
        self.check()
    }

    /// Executes COMPARE AND WRITE, ORWRITE or WRITE ATOMIC. The caller must have exclusive access to the range (see
    /// [`BlockOp::exclusive_range`]).
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn run_exclusive(&self, work: Work) -> Result<Bytes, Failure> {
        let Work { op, mut data } = work;
        match op {
            BlockOp::CompareAndWrite(range) => {
                let fresh = data.split_off(data.len() / 2);
                let found = self.read(range.offset, range.len as usize).await?;
                if let Some(at) = difference(&data, &found) {
                    return Err(Failure::Miscompare(at));
                }
                drop((found, data));
                self.write(range.offset, fresh).await
            }
            BlockOp::OrWrite(range) => {
                let found = self.read(range.offset, range.len as usize).await?;
                // The read buffer is normally unshared and is reused. It is copied only if the backend returned shared
                // or static data.
                let mut merged = found.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
                merged.iter_mut().zip(&data).for_each(|(old, new)| *old |= new);
                drop(data);
                self.write(range.offset, merged.freeze()).await
            }
            BlockOp::WriteAtomic(range) => self.write(range.offset, data).await,
            _ => unreachable!("not to be done alone: {op:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;
    use crate::backend;
    use crate::backend::ram::RamStore;
    use crate::barrier::Arrival;
    use crate::gate::LuEpoch;

    const CAPACITY: u64 = 1 << 20;

    fn unit() -> Arc<Unit> {
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), CAPACITY);
        let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
        let unit = Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1);
        unit.serve(LuEpoch(1), backend::shared(RamStore::new(CAPACITY)));
        unit
    }

    fn run(unit: &Unit, entry: TaskStamp, op: BlockOp, data: &[u8]) -> Result<Bytes, Failure> {
        let (steps, stop) = (
            Steps::new(ShardContext::detached(lusd_completion::CompletionQueue::new().unwrap())),
            Cell::new(false),
        );
        let (epoch, stall_bound) = (unit.gate.epoch(), Duration::from_secs(3));
        let job = Job { steps: &steps, unit, epoch, entry, stall_bound, stop: &stop };
        let work = Work { op, data: Bytes::copy_from_slice(data) };
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(job.run_exclusive(work))
    }

    fn now() -> TaskStamp {
        let now = Instant::now();
        TaskStamp::new(Arrival { barriers: 0, aborts: 0, time: now }, crate::stale::Proof::acknowledged(now))
    }

    fn medium(unit: &Unit) -> Bytes {
        let steps = Steps::new(ShardContext::detached(lusd_completion::CompletionQueue::new().unwrap()));
        let read = steps.perform(unit, unit.gate.epoch(), Primitive::Read { offset: 0, len: 4 });
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(read).unwrap()
    }

    const AT: Range = Range { offset: 0, len: 4 };

    #[test]
    fn compare_and_write_writes_nothing_on_miscompare() {
        let unit = unit();
        let caw = || BlockOp::CompareAndWrite(AT);
        assert_eq!(run(&unit, now(), caw(), b"\0\0\0\0abcd"), Ok(Bytes::new()));
        assert_eq!(run(&unit, now(), caw(), b"abxdefgh"), Err(Failure::Miscompare(2)));
        assert_eq!(&medium(&unit)[..], b"abcd");
        assert_eq!(run(&unit, now(), caw(), b"abcdefgh"), Ok(Bytes::new()));
        assert_eq!(&medium(&unit)[..], b"efgh");
    }

    #[test]
    fn orwrite_sets_bits_and_clears_none() {
        let unit = unit();
        assert_eq!(run(&unit, now(), BlockOp::WriteAtomic(AT), &[1, 2, 4, 8]), Ok(Bytes::new()));
        assert_eq!(run(&unit, now(), BlockOp::OrWrite(AT), &[0x10, 2, 0, 7]), Ok(Bytes::new()));
        assert_eq!(medium(&unit)[..], [0x11, 2, 4, 15]);
    }

    #[test]
    fn multi_step_write_changes_nothing_after_an_lu_reset_or_the_time_limit_of_an_old_forwarder() {
        let unit = unit();
        let ended = now();
        unit.reset(lusd_scsi::UnitAttention::DeviceReset);
        let timeout_start = Instant::now() - Duration::from_secs(4);
        let arrival = Arrival { barriers: unit.barriers.last(), ..now().arrival };
        let late = TaskStamp { timeout_start, arrival, may_wait: false, ..now() };
        for (entry, failure) in [(late, Failure::Late), (ended, Failure::Aborted)] {
            for op in [BlockOp::CompareAndWrite(AT), BlockOp::OrWrite(AT), BlockOp::WriteAtomic(AT)] {
                let data: &[u8] =
                    if let BlockOp::CompareAndWrite(_) = op { b"\0\0\0\0abcd" } else { b"abcd" };
                assert_eq!(run(&unit, entry, op, data), Err(failure));
            }
        }
        assert_eq!(medium(&unit)[..], [0; 4]);
    }

    #[test]
    fn medium_error_in_a_jobs_read_is_reported_as_unrecovered_read_error() {
        match read_failure(BackendError::Medium, 7) {
            Failure::Check(check) => {
                assert_eq!((check.code, check.information), (Fault::UnrecoveredRead.code(), Some(7)));
            }
            other => panic!("{other:?}"),
        }
        // `read_failure` must pass these errors on unchanged. If they became UNRECOVERED READ ERROR, the daemon would
        // not notice that it has lost ownership of the LU.
        for error in [BackendError::Lost, BackendError::Unknown, BackendError::Busy] {
            assert_eq!(read_failure(error, 7), Failure::Backend(error));
        }
    }

    #[test]
    fn compare_and_write_fails_with_a_lost_lu_error_after_the_back_end_is_removed() {
        let unit = unit();
        drop(unit.retire_backend());
        let lost = Err(Failure::Backend(BackendError::Lost));
        assert_eq!(run(&unit, now(), BlockOp::CompareAndWrite(AT), b"\0\0\0\0abcd"), lost);
    }
}
