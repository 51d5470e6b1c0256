//! SANITIZE and FORMAT UNIT. The erase belongs to the LU and continues even if the session that started it ends (SBC-3
//! 4.11, 4.34).
//!
//! ```text
//!   begin_operation (no other command is admitted) ─► range-lock in-flight I/O ─► set marker on the image
//!     ─► erase chunk by chunk through the gate, with progress ─► flush ─► clear marker ─► Operation::None
//! ```
//!
//! The marker is stored in the image metadata, so the next owner finds it if a crash or handover interrupts the erase.
//! The LU then reports SANITIZE (or FORMAT) COMMAND FAILED until the command is repeated, or until EXIT FAILURE MODE if
//! that was allowed. A partly erased LU therefore never appears erased, and an erase is never resumed automatically.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use lusd_common::clock;
use lusd_scsi::{CheckCondition, EraseKind, Erasure, Operation, Range};
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use crate::backend::{BackendError, Primitive};
use crate::gate::stall::StallDetector;
use crate::gate::{EnterError, LuEpoch, Permit};
use crate::job::{Failure, Steps, leave};
use crate::lu::Unit;

/// Bytes erased per step. Only a few objects at a time, so that other clients of the same OSDs are not starved.
const CHUNK_BYTES: u64 = 16 << 20;

/// Maximum overwrite rate in bytes per second, to leave bandwidth for the pool's other users. Deallocation writes
/// nothing and is not limited.
const OVERWRITE_RATE: u64 = 128 << 20;

/// Retry interval while the erase's next step is blocked, for example by a range lock or because the LU is quiesced.
const HELD_RETRY: Duration = Duration::from_millis(20);

/// The progress of an erase, as published to the waiting command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The erase has not yet written its in-progress marker to the image metadata.
    Beginning,
    /// The in-progress marker is in the image metadata and the erase is running, so the LU's next owner would detect an
    /// interruption.
    Marked,
    /// The erase has ended. `Err` if it failed or this daemon no longer serves the LU.
    Ended(Result<(), Failure>),
}

fn marker_value(kind: EraseKind) -> &'static str {
    match kind {
        EraseKind::Sanitize { may_exit: true } => "sanitize ause",
        EraseKind::Format => "format",
        EraseKind::Sanitize { may_exit: false } | EraseKind::ExitFailureMode => "sanitize",
    }
}

/// Interprets the erase-in-progress marker that was read from the image metadata. Returns the failure state left by an
/// interrupted SANITIZE or FORMAT UNIT, if any.
pub fn interrupted_erase(image: &str, mark: Result<Option<String>, impl std::fmt::Display>) -> Operation {
    match mark {
        Ok(None) => Operation::None,
        Ok(Some(mark)) => {
            warn!(image, %mark, "an erase of this image was interrupted; reporting it to initiators as failed");
            match mark.as_str() {
                "format" => Operation::FormatFailed,
                mark => Operation::SanitizeFailed { may_exit: mark == "sanitize ause" },
            }
        }
        Err(error) => {
            error!(image, %error, "cannot read the erase marker; treating the image as partly erased");
            Operation::SanitizeFailed { may_exit: false }
        }
    }
}

fn in_progress(kind: EraseKind, done: u16) -> Operation {
    if kind == EraseKind::Format { Operation::Formatting(done) } else { Operation::Sanitizing(done) }
}

fn failed(kind: EraseKind) -> Operation {
    match kind {
        EraseKind::Sanitize { may_exit } => Operation::SanitizeFailed { may_exit },
        EraseKind::ExitFailureMode => Operation::SanitizeFailed { may_exit: true },
        EraseKind::Format => Operation::FormatFailed,
    }
}

/// Puts the LU into the sanitizing or formatting state and returns the previous state, or `None` if there is nothing to
/// do. The caller must be inside the LU's gate (counted as in-flight I/O), so that a concurrent erase cannot run to
/// completion meanwhile.
///
/// # Errors
/// The sense data for the command, if another erase is in progress or EXIT FAILURE MODE is not allowed.
pub fn begin(unit: &Unit, kind: EraseKind) -> Result<Option<Operation>, CheckCondition> {
    const SERVICE_ACTION_AT: (u16, Option<u8>) = (1, Some(4));
    let before = unit.scsi.operation();
    let operation = match (kind, before) {
        (EraseKind::ExitFailureMode, Operation::None | Operation::FormatFailed) => return Ok(None),
        (EraseKind::ExitFailureMode, Operation::SanitizeFailed { may_exit: false }) => {
            let (byte, bit) = SERVICE_ACTION_AT;
            return Err(CheckCondition::invalid_field(byte, bit));
        }
        // EXIT FAILURE MODE also needs the LU exclusively. Otherwise it could clear the in-progress marker that another
        // erase has just set on the image.
        (EraseKind::ExitFailureMode | EraseKind::Sanitize { .. }, _) => Operation::Sanitizing(0),
        (EraseKind::Format, _) => Operation::Formatting(0),
    };
    unit.scsi.begin_operation(operation)?;
    unit.erases.fetch_add(1, SeqCst);
    Ok(Some(before))
}

/// Shows whether the LU stays free of erases, as a snapshot requires. A short erase can begin and end within a snapshot.
pub struct EraseWatch<'a> {
    unit: &'a Unit,
    erases: u64,
}

impl<'a> EraseWatch<'a> {
    /// Returns `None` if an erase is running or has failed.
    pub fn start(unit: &'a Unit) -> Option<Self> {
        Some(Self { unit, erases: unit.erases.load(SeqCst) }).filter(Self::is_undisturbed)
    }

    /// Returns whether no erase has begun since the start.
    pub fn is_undisturbed(&self) -> bool {
        self.unit.scsi.operation() == Operation::None && self.unit.erases.load(SeqCst) == self.erases
    }
}

/// Returns the LU's state after an erase of `kind` has ended, or `None` if the LU's next owner determines the state. If
/// the in-progress marker was never written to the image (`marked` is false), nothing was erased and the state reverts
/// to `before`.
fn final_state(
    result: Result<(), Failure>,
    kind: EraseKind,
    marked: bool,
    before: Operation,
) -> Option<Operation> {
    match result {
        Ok(()) => Some(Operation::None),
        // This daemon no longer serves the LU. The next owner detects the interrupted erase by the in-progress marker
        // in the image metadata.
        Err(Failure::Revoked | Failure::Aborted) => None,
        Err(_) if marked => Some(failed(kind)),
        Err(_) => Some(before),
    }
}

/// A running SANITIZE or FORMAT UNIT operation.
pub struct EraseJob<'a> {
    /// Submits the erase's operations to the backend, and tracks them until they complete.
    pub steps: &'a Steps,
    /// Index of the shard that runs the erase.
    pub shard: usize,
    /// The LU being erased.
    pub unit: &'a Arc<Unit>,
    /// The LU's ownership epoch when the erase began. The erase is aborted if the epoch changes.
    pub epoch: LuEpoch,
    /// The LU's sanitize or format state before this erase, as returned by [`begin`].
    pub before: Operation,
    /// Detects stalled shards.
    pub stall_detector: &'a StallDetector,
}

impl EraseJob<'_> {
    /// Runs the erase and publishes its progress to `stage`. The caller must have called [`begin`].
    ///
    /// `lock_in_flight_ranges` waits until every operation in flight on the LU has completed or locked its blocks.
    pub async fn run(
        &self,
        erasure: &Erasure,
        stage: &watch::Sender<Stage>,
        lock_in_flight_ranges: impl AsyncFnOnce(),
    ) {
        let kind = erasure.kind;
        info!(lu = %self.unit.name, ?kind, "erase started");
        let result = self.execute(erasure, stage, lock_in_flight_ranges).await;
        let marked = *stage.borrow() != Stage::Beginning;
        if let Some(operation) = final_state(result, kind, marked, self.before) {
            self.unit.scsi.set_operation(operation);
        }
        info!(lu = %self.unit.name, ?kind, ?result, "erase finished");
        stage.send_replace(Stage::Ended(result));
    }

    async fn execute(
        &self,
        erasure: &Erasure,
        stage: &watch::Sender<Stage>,
        lock_in_flight_ranges: impl AsyncFnOnce(),
    ) -> Result<(), Failure> {
        // Lock the block ranges of I/O that was admitted earlier, so that the erase waits for that I/O before it
        // touches those blocks. Later commands are rejected.
        lock_in_flight_ranges().await;
        if erasure.kind != EraseKind::ExitFailureMode {
            self.set_marker(Some(marker_value(erasure.kind))).await?;
            stage.send_replace(Stage::Marked);
            self.erase(erasure).await?;
            self.step(&[], Primitive::Flush).await?;
        }
        self.set_marker(None).await
    }

    async fn erase(&self, erasure: &Erasure) -> Result<(), Failure> {
        let capacity = self.unit.scsi.capacity_bytes();
        let passes = u64::from(erasure.overwrite.as_ref().map_or(1, |overwrite| overwrite.count));
        let mut done = 0;
        for pass in 0..passes {
            let pattern = erasure.overwrite.as_ref().map(|overwrite| {
                let inverted = overwrite.invert && pass % 2 == 1;
                overwrite.block.iter().map(|byte| if inverted { !byte } else { *byte }).collect::<Bytes>()
            });
            for offset in (0..capacity).step_by(CHUNK_BYTES as usize) {
                let range = Range { offset, len: CHUNK_BYTES.min(capacity - offset) };
                let begun = clock::now();
                self.step(&[range], chunk_op(range, pattern.as_ref(), self.unit.scsi.is_thin())).await?;
                done += range.len;
                let progress = u128::from(done) * 65_536 / (u128::from(capacity) * u128::from(passes));
                let progress = u16::try_from(progress).unwrap_or(u16::MAX);
                self.unit.scsi.set_operation(in_progress(erasure.kind, progress));
                let least = Duration::from_millis(range.len * 1000 / OVERWRITE_RATE);
                match pattern {
                    Some(_) => tokio::time::sleep(least.saturating_sub(clock::since(begun))).await,
                    None => tokio::task::yield_now().await,
                }
            }
        }
        Ok(())
    }

    async fn enter(&self, ranges: &[Range]) -> Result<Permit, Failure> {
        let waker = Arc::<Notify>::default();
        loop {
            match self.unit.gate.enter_on(self.shard, ranges, &waker, self.stall_detector) {
                Ok(permit) if permit.epoch() == self.epoch => return Ok(permit),
                Ok(permit) => {
                    leave(self.unit, permit, None)?;
                    return Err(Failure::Aborted);
                }
                Err(EnterError::Shut) => return Err(Failure::Aborted),
                Err(EnterError::Held) => {}
            }
            // Retry after a wakeup or the timeout, whichever comes first.
            let _ = tokio::time::timeout(HELD_RETRY, waker.notified()).await;
        }
    }

    /// Executes one backend operation of the erase, after passing the LU's ownership check and with `ranges` locked.
    async fn step(&self, ranges: &[Range], op: Primitive) -> Result<(), Failure> {
        let mut permit = self.enter(ranges).await?;
        self.unit.gate.lock_ranges(&mut permit, ranges);
        let result = self.steps.perform(self.unit, permit.epoch(), op).await;
        leave(self.unit, permit, result.as_ref().err().copied())?;
        Ok(result.map(drop)?)
    }

    /// Sets or clears the image metadata key that marks an erase in progress. A `ram:` or `null:` LU needs no marker,
    /// since its data does not outlive the daemon.
    async fn set_marker(&self, mark: Option<&'static str>) -> Result<(), Failure> {
        let permit = self.enter(&[]).await?;
        let write = self.unit.backend().as_ref().map(|backend| backend.set_erase_marker(mark));
        let noted = match write {
            Some(write) => write.await,
            None => Ok(()),
        };
        let error = noted.err().map(|error| {
            error!(lu = %self.unit.name, %error, "cannot update the erase marker in the image metadata");
            BackendError::from_errno(error)
        });
        leave(self.unit, permit, error)?;
        error.map_or(Ok(()), |error| Err(Failure::Backend(error)))
    }
}

/// Returns the operation that erases one chunk. An all-zero overwrite pattern must not deallocate, since the initiator
/// asked for an overwrite.
fn chunk_op(range: Range, pattern: Option<&Bytes>, thin: bool) -> Primitive {
    let Range { offset, len } = range;
    match pattern {
        None => Primitive::WriteZeroes { offset, len, may_unmap: thin },
        Some(pattern) if pattern.iter().all(|byte| *byte == 0) => {
            Primitive::WriteZeroes { offset, len, may_unmap: false }
        }
        Some(pattern) => Primitive::WriteSame { offset, len, pattern: pattern.clone() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SANITIZE: EraseKind = EraseKind::Sanitize { may_exit: false };

    #[test]
    fn sanitize_or_format_error_puts_the_lu_in_a_failed_state_only_if_erasing_had_started() {
        let full = || Err(Failure::Backend(BackendError::NoSpace));
        let failed = Operation::SanitizeFailed { may_exit: true };
        for before in [Operation::None, failed, Operation::FormatFailed] {
            assert_eq!(final_state(full(), SANITIZE, false, before), Some(before));
            let after = Operation::SanitizeFailed { may_exit: false };
            assert_eq!(final_state(full(), SANITIZE, true, before), Some(after));
            assert_eq!(final_state(full(), EraseKind::Format, true, before), Some(Operation::FormatFailed));
            assert_eq!(final_state(Ok(()), SANITIZE, true, before), Some(Operation::None));
            for failure in [Failure::Revoked, Failure::Aborted] {
                assert_eq!(final_state(Err(failure), SANITIZE, true, before), None);
            }
        }
        assert_eq!(final_state(full(), EraseKind::ExitFailureMode, false, failed), Some(failed));
    }
}
