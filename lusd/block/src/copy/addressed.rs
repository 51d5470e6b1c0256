//! Subjects a copy's writes to the barriers of the LU that it was sent to, the *addressed LU*.
//!
//! Only that LU's owner knows all of its barriers, and the LU can move while the copy runs. A write to the addressed LU
//! passes that owner anyway. For a write to another LU:
//!
//! | addressed LU | destination here | destination elsewhere |
//! |---|---|---|
//! | here | locks its blocks, then checks the fence and the barriers | stays inside the addressed LU's gate, so a handover waits |
//! | elsewhere | locks its blocks, then asks the owner | [`Failure::Moved`]: no barrier could reach the write |
//!
//! A failover waits for no write. A write at another daemon therefore has a lease: it starts only within the stall bound
//! of a [check of the fence](crate::lu::Unit::confirm_ownership), and the next owner's barriers
//! [wait](crate::barrier::BarrierLog::outlast_former_copies) for longer than that.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::{BACKOFF, CopyJob, HELD_RETRY, StepFuture, StepOutcome};
use crate::backend::Primitive;
use crate::gate::EnterError;
use crate::job::Failure;

/// How long a write at another daemon may delay a handover or a snapshot of the addressed LU, before it is cancelled.
const DRAIN_DELAY_MAX: Duration = Duration::from_millis(100);
/// How long a write keeps its blocks locked while it asks the owner or Ceph. A handover of the destination waits longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl CopyJob<'_> {
    /// Returns true while the addressed LU is quiesced. It may then already have another owner.
    pub(super) fn is_addressed_lu_held(&self) -> bool {
        self.unit.gate.is_serving() && !self.unit.gate.is_open()
    }

    /// Runs a `write` at another daemon as an operation of the addressed LU.
    pub(super) async fn write_remotely(&self, mut write: StepFuture<'_>) -> Result<StepOutcome, Failure> {
        let gate = &self.unit.gate;
        let mut permit = match gate.enter(self.shard) {
            Ok(permit) => permit,
            Err(EnterError::Held) => return Ok(StepOutcome::Retry),
            Err(EnterError::Shut) => return Err(Failure::Moved),
        };
        gate.lock_ranges(&mut permit, &[]);
        let mut is_cancelled = false;
        let result = loop {
            match timeout(DRAIN_DELAY_MAX, &mut write).await {
                Ok(Err(Failure::Aborted)) if is_cancelled => break Ok(StepOutcome::Retry),
                Ok(result) => break result,
                Err(_) if gate.is_open() && !gate.is_revoked(permit.epoch()) => {}
                Err(_) => is_cancelled |= self.abort.cancel_remote_step().is_some(),
            }
        };
        // The result is that of another LU, so it is valid even if this daemon has lost the addressed LU.
        let _ = gate.leave(permit);
        result
    }

    /// Fails if a barrier of the addressed LU has ended the copy. Returns false if the write must try again.
    ///
    /// The write must have locked its blocks. For a barrier that follows the owner's answer, it has then started.
    pub(super) async fn may_write_locally(&self) -> Result<bool, Failure> {
        let gate = &self.unit.gate;
        let is_confirmed = if gate.is_open() {
            timeout(ANSWER_TIMEOUT, self.unit.confirm_ownership(gate.epoch())).await.unwrap_or(false)
        } else {
            timeout(ANSWER_TIMEOUT, self.ask_owner()).await.unwrap_or(Err(Failure::Moved))?
        };
        self.check_not_aborted()?;
        Ok(is_confirmed && (self.is_heard)())
    }

    /// Waits until Ceph answers a check of the fence, so that a hung pool of the addressed LU keeps no other LU's blocks locked.
    pub(super) async fn wait_for_fence_check(&self) -> Result<(), Failure> {
        let mut check = pin!(self.unit.confirm_ownership(self.unit.gate.epoch()));
        while self.unit.gate.is_open() && timeout(HELD_RETRY, &mut check).await.is_err() {
            self.check_not_aborted()?;
        }
        Ok(())
    }

    /// Has the addressed LU's owner compare the copy with its barriers. Returns false if this daemon serves the LU.
    async fn ask_owner(&self) -> Result<bool, Failure> {
        let mut backoff = BACKOFF;
        while !self.unit.gate.is_serving() {
            // The owner checks its own fence for a copy's flush, which waits for no range lock and no QoS limit.
            match self.owner.ok_or(Failure::Moved)?.execute(self.unit, Primitive::Flush).await? {
                StepOutcome::Done(_) => return Ok(true),
                StepOutcome::Retry | StepOutcome::NoRoom | StepOutcome::NotServed => backoff.sleep().await,
            }
        }
        Ok(false)
    }
}
