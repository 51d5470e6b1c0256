//! EXTENDED COPY I/O to LUs that other daemons serve.
//!
//! A copy acts as a separate initiator, with an ISID that no host uses. It therefore neither consumes the host's unit
//! attentions nor reinstates the host's sessions. Its login names the host's nexus ([`super::CopyRequester`]), whose
//! reservations apply to it.
//!
//! A copy's writes follow the same rules as a host's: a write is resent only if the owner never started it or has
//! finished with it. If its outcome is unknown, the host's session is reset ([`Forwarder::forward`]).

use std::cell::Cell;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lusd_block::backend::Primitive;
use lusd_block::barrier::Arrival;
use lusd_block::copy::abort::CopyAbort;
use lusd_block::copy::{CHUNK_BYTES_MAX, RemoteAccess, StepFuture, StepOutcome};
use lusd_block::job::Failure;
use lusd_block::lu::Unit;
use lusd_block::shard::inbox::ForwardOutcome;
use lusd_block::stale::{Check, Proof};
use lusd_sam::{Cdb, Command, CommandResult, Residual, TaskAttribute};
use lusd_scsi::opcode::BlockCommand;
use lusd_scsi::{AccessState, Fault, Lun, Range, SenseData, SenseKey, Status, UnitAttention};

use super::forwarder::{ForwardedCommand, Forwarder, is_remote};
use super::lease::Lease;
use super::wire::{COPY_MOVED, COPY_OVERTAKEN, take_report};

/// WRITE SAME length that every LU accepts, however slow its backend is.
const SAME_BYTES_MIN: u64 = 64 << 10;
/// Timeout for one read or write at an owner before 0.7, which may never respond to a command that a reset has aborted.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Gives one EXTENDED COPY access to one LU that another daemon serves.
#[derive(Debug)]
pub(crate) struct RemoteLu {
    /// Forwarder for the peer sessions that carry EXTENDED COPY I/O. These are separate from the sessions that carry
    /// the host's own commands.
    forwarder: Rc<Forwarder>,
    /// The LUN under which the host sees the LU.
    lun: u64,
    /// How long to search for the LU's owner before returning to the caller, which then checks whether the copy should
    /// continue.
    lookup_timeout: Duration,
    abort: Rc<CopyAbort>,
    /// Maximum length of one WRITE SAME, in bytes. Lowered if the LU rejects it.
    same_bytes: Cell<u64>,
    /// The state of the LU's barriers when the copy arrived. Each step carries it.
    arrival: Arrival,
    /// Keeps the peer sessions that carry the copy's I/O open until the copy ends.
    _session_guard: Rc<()>,
}

impl RemoteLu {
    pub(crate) fn new(
        forwarder: Rc<Forwarder>,
        lun: Lun,
        arrival: Arrival,
        lookup_timeout: Duration,
        abort: &Rc<CopyAbort>,
    ) -> Self {
        let (abort, same_bytes) = (abort.clone(), Cell::new(CHUNK_BYTES_MAX as u64));
        let _session_guard = forwarder.session_guard();
        Self {
            forwarder,
            lun: u64::from_be_bytes(lun.to_wire()),
            lookup_timeout,
            abort,
            same_bytes,
            arrival,
            _session_guard,
        }
    }

    /// Executes one command at the LU's owner. On success, returns `Continue` with the data that was read.
    async fn execute(
        &self,
        unit: &Arc<Unit>,
        kind: BlockCommand,
        command: Command,
    ) -> Result<ControlFlow<StepOutcome, Bytes>, Failure> {
        let modifies = matches!(kind, BlockCommand::Write | BlockCommand::WriteZeroes);
        let Some(step) = self.abort.begin(modifies) else { return Err(Failure::Aborted) };
        let (wanted, addressed) = (command.reads as usize, self.abort.addressed());
        let needs_lease = modifies && !Arc::ptr_eq(unit, addressed) && Check::AddressedLu.is_on();
        let forwarded = ForwardedCommand {
            unit: unit.clone(),
            command,
            is_repeatable: !modifies,
            is_copy_step: true,
            is_write_protected: false,
            lease: needs_lease.then(|| Lease::new(addressed)),
            proof: Proof::acknowledged(self.abort.acknowledged()),
            arrival: self.arrival,
            deadline: Some(self.abort.acknowledged() + self.lookup_timeout),
            ordered_until: None,
            cancel: step.cancel.clone(),
        };
        let mut in_flight = pin!(self.forwarder.clone().forward(forwarded));
        let outcome = match tokio::time::timeout(STEP_TIMEOUT, &mut in_flight).await {
            Ok(outcome) => outcome,
            Err(_) if !self.forwarder.owner_aborts_silently(&unit.id) => in_flight.await,
            Err(_) => {
                step.cancel.cancel();
                match in_flight.await {
                    ForwardOutcome::Cancelled if !self.abort.is_aborted() => {
                        return Err(Failure::Check(Fault::CopyAborted.into()));
                    }
                    outcome => outcome,
                }
            }
        };
        let mut answer = match outcome {
            ForwardOutcome::Response(answer) => answer,
            ForwardOutcome::ExecuteLocally
            | ForwardOutcome::NoOwner
            | ForwardOutcome::Expired
            | ForwardOutcome::NotReady(AccessState::Standby)
            | ForwardOutcome::Overtaken => {
                return Ok(ControlFlow::Break(StepOutcome::NotServed));
            }
            // The LU needs an administrator, or its owner cannot check a late write.
            ForwardOutcome::NotReady(_) => return Err(Failure::Check(Fault::CopyTargetNotReachable.into())),
            ForwardOutcome::Cancelled => return Err(Failure::Aborted),
            ForwardOutcome::Lost => return Err(Failure::Revoked),
        };
        // An owner before 0.7 sends no report, and shows a reset only by its unit attention.
        let report = take_report(&mut answer).inspect(|report| _ = unit.learn_barriers(*report));
        let is_reset = report.is_none() && is_reset_attention(&answer.sense);
        let is = |fault: Fault| retryable_sense(&answer.sense).is_some_and(|it| it.has_code(fault.code()));
        match if is_reset { StepStatus::Failed } else { classify(&answer) } {
            StepStatus::Good if answer.data.len() == wanted && answer.residual == Residual::None => {
                Ok(ControlFlow::Continue(answer.data))
            }
            StepStatus::Retry => Ok(ControlFlow::Break(StepOutcome::Retry)),
            StepStatus::Illegal
                if kind == BlockCommand::WriteZeroes && self.same_bytes.get() > SAME_BYTES_MIN =>
            {
                self.same_bytes.set(SAME_BYTES_MIN);
                Ok(ControlFlow::Break(StepOutcome::Retry))
            }
            _ if is(COPY_MOVED) => Err(Failure::Moved),
            _ if is(COPY_OVERTAKEN) => Err(Failure::Check(Fault::CopyAborted.into())),
            _ => Err(Failure::Check(Fault::ThirdPartyDeviceFailure.into())),
        }
    }

    fn command(&self, unit: &Unit, kind: BlockCommand, offset: u64, len: u64) -> Command {
        let shift = unit.scsi.block_size().shift();
        let cdb = kind.cdb(offset >> shift, (len >> shift) as u32);
        Command {
            lun: self.lun,
            cdb: Cdb::new(&cdb).expect("a short CDB"),
            attribute: TaskAttribute::Simple,
            reads: if kind == BlockCommand::Read { len as u32 } else { 0 },
            write_data: Bytes::new(),
            note: None,
        }
    }

    async fn execute_step(&self, unit: &Arc<Unit>, step: Primitive) -> Result<StepOutcome, Failure> {
        let (kind, command) = match step {
            Primitive::Read { offset, len } => {
                (BlockCommand::Read, self.command(unit, BlockCommand::Read, offset, len as u64))
            }
            Primitive::Write { offset, data } => {
                let command = self.command(unit, BlockCommand::Write, offset, data.len() as u64);
                (BlockCommand::Write, Command { write_data: data, ..command })
            }
            Primitive::WriteZeroes { offset, len, .. } => {
                let mut done = 0;
                while done < len {
                    let part = (len - done).min(self.same_bytes.get());
                    let command = self.command(unit, BlockCommand::WriteZeroes, offset + done, part);
                    if let ControlFlow::Break(outcome) =
                        self.execute(unit, BlockCommand::WriteZeroes, command).await?
                    {
                        return Ok(outcome);
                    }
                    done += part;
                }
                return Ok(StepOutcome::Done(Bytes::new()));
            }
            Primitive::Flush => (BlockCommand::Flush, self.command(unit, BlockCommand::Flush, 0, 0)),
            _ => unreachable!("not a copy step: {step:?}"),
        };
        Ok(match self.execute(unit, kind, command).await? {
            ControlFlow::Continue(data) => StepOutcome::Done(data),
            ControlFlow::Break(outcome) => outcome,
        })
    }
}

impl RemoteAccess for RemoteLu {
    fn is_remote(&self, unit: &Unit) -> bool {
        is_remote(unit)
    }

    fn execute<'a>(&'a self, unit: &'a Arc<Unit>, step: Primitive) -> StepFuture<'a> {
        Box::pin(self.execute_step(unit, step))
    }

    fn watch_destination(&self, unit: &Arc<Unit>, blocks: Range) {
        tokio::task::spawn_local(self.forwarder.clone().watch_destination(unit.clone(), self.lun, blocks));
    }
}

/// Classification of the LU owner's response to a read or write issued by an EXTENDED COPY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepStatus {
    Good,
    /// The command was not executed, or is safe to repeat. Retry it for as long as the host waits for the copy.
    Retry,
    /// The LU rejected the command with ILLEGAL REQUEST.
    Illegal,
    Failed,
}

fn classify(answer: &CommandResult) -> StepStatus {
    const GOOD: u8 = Status::Good as u8;
    const BUSY: u8 = Status::Busy as u8;
    const TASK_SET_FULL: u8 = Status::TaskSetFull as u8;
    match answer.status {
        GOOD => StepStatus::Good,
        BUSY | TASK_SET_FULL => StepStatus::Retry,
        _ => match retryable_sense(&answer.sense) {
            Some(sense) if sense.has_key(SenseKey::UnitAttention) => StepStatus::Retry,
            Some(sense) if sense.has_key(SenseKey::IllegalRequest) => StepStatus::Illegal,
            _ => StepStatus::Failed,
        },
    }
}

/// Decodes sense data. Returns `None` if the VALID bit is set, because the error then concerns a specific block and is
/// never retried.
fn retryable_sense(sense: &[u8]) -> Option<SenseData<'_>> {
    SenseData::new(sense).filter(|sense| !sense.has_valid_bit())
}

/// Returns true if the sense data is a unit attention for an LU reset or a target reset.
fn is_reset_attention(sense: &[u8]) -> bool {
    let resets = [UnitAttention::DeviceReset, UnitAttention::BusReset];
    retryable_sense(sense).is_some_and(|sense| resets.iter().any(|reset| sense.has_code(reset.code())))
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{CheckCondition, SenseFormat};

    use super::*;

    #[test]
    fn forwarded_step_of_an_extended_copy_is_retried_only_if_its_status_shows_it_was_not_executed() {
        let answer = |status, sense: &[u8]| CommandResult {
            status,
            sense: Bytes::copy_from_slice(sense),
            data: Bytes::new(),
            residual: Residual::None,
        };
        for (status, expected) in [
            (Status::Good, StepStatus::Good),
            (Status::Busy, StepStatus::Retry),
            (Status::TaskSetFull, StepStatus::Retry),
            (Status::TaskAborted, StepStatus::Failed),
            (Status::ReservationConflict, StepStatus::Failed),
            (Status::CheckCondition, StepStatus::Failed),
        ] {
            assert_eq!(classify(&answer(status as u8, &[])), expected, "{status:?}");
        }
        for format in [SenseFormat::Fixed, SenseFormat::Descriptor] {
            for (attention, expected) in [
                (UnitAttention::PowerOn, false),
                (UnitAttention::BusReset, true),
                (UnitAttention::DeviceReset, true),
                (UnitAttention::AsymmetricAccessStateChanged, false),
            ] {
                let sense = CheckCondition::new(attention.code()).sense(format);
                assert_eq!(is_reset_attention(&sense), expected, "{attention:?}");
            }
            for (check, verdict) in [
                (CheckCondition::new(UnitAttention::PowerOn.code()), StepStatus::Retry),
                (Fault::LbaOutOfRange.into(), StepStatus::Illegal),
                (Fault::WriteProtected.into(), StepStatus::Failed),
            ] {
                let answer = answer(Status::CheckCondition as u8, &check.sense(format));
                assert_eq!(classify(&answer), verdict);
            }
        }
    }
}
