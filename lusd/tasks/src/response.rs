//! Converts operation outcomes and errors into SCSI responses.

use bytes::Bytes;
use lusd_block::backend::BackendError;
use lusd_block::lu::Unit;
use lusd_block::reserve;
use lusd_block::shard::inbox::Outcome;
use lusd_block::stats::io::Kind;
use lusd_sam::{Response, TaskTag, Transport};
use lusd_scsi::{CheckCondition, Lun, Refusal, SenseCode, SenseFormat, SenseKey, Status, UnitAttention};
use tracing::{debug, warn};

use crate::forward::{MOVED, NOT_WRITER, UNCONFIRMED};

/// The sense data of every failure other than CHECK CONDITION. VirtualBox ignores the status of reads and writes, and takes
/// a response without sense data for success. SAM-5 allows sense data with any status.
pub(crate) const NOT_EXECUTED: SenseCode = SenseCode { key: SenseKey::AbortedCommand, asc: 0, ascq: 0 };

/// The information about a task that is needed to build its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseInfo {
    pub(crate) lun: Lun,
    /// Byte offset of the first block accessed, for the INFORMATION field of sense data.
    pub(crate) offset: u64,
    pub(crate) writes: bool,
    /// True if the command is executed by the async task that manages the LU's reservations.
    pub(crate) reserves: bool,
    /// Category under which the command is counted in I/O statistics.
    pub(crate) kind: Kind,
    /// Number of bytes that the CDB asks to transfer, for the residual count.
    pub(crate) transfer_length: u64,
    /// True if aborting this task always sends TASK ABORTED status, whatever the TAS bit of the Control mode page says.
    pub(crate) reports_abort: bool,
}

pub(crate) fn good(proto: &mut impl Transport, tag: TaskTag, data_in: Bytes, transfer_length: u64) {
    proto.respond(tag, Response { status: Status::Good as u8, sense: &[], data_in, transfer_length });
}

/// Fails a task with BUSY, TASK SET FULL, RESERVATION CONFLICT or TASK ABORTED.
pub(crate) fn send_status(proto: &mut impl Transport, tag: TaskTag, status: Status, transfer_length: u64) {
    send_refusal(proto, tag, status as u8, NOT_EXECUTED, transfer_length);
}

#[cold]
pub(crate) fn send_refusal(
    proto: &mut impl Transport,
    tag: TaskTag,
    status: u8,
    code: SenseCode,
    transfer_length: u64,
) {
    let sense = CheckCondition::new(code).sense(SenseFormat::Fixed);
    proto.respond(tag, Response { status, sense: &sense, data_in: Bytes::new(), transfer_length });
}

/// Returns a change to its forwarder, with the `reason` why it was not started.
pub(crate) fn send_hold(proto: &mut impl Transport, tag: TaskTag, reason: &Outcome, transfer_length: u64) {
    match reason {
        Outcome::NotWriter => proto.respond(tag, Response { status: NOT_WRITER, ..Response::default() }),
        Outcome::Unconfirmed => send_refusal(proto, tag, Status::Busy as u8, UNCONFIRMED, transfer_length),
        Outcome::Moved => send_refusal(proto, tag, Status::Busy as u8, MOVED, transfer_length),
        _ => send_status(proto, tag, Status::Busy, transfer_length),
    }
}

/// Has the host send a command again that cannot follow its LU to another owner. Even a host that retries no error
/// repeats a command after a unit attention.
pub(crate) fn send_moved(proto: &mut impl Transport, tag: TaskTag, unit: &Unit) {
    let check = CheckCondition::new(UnitAttention::AsymmetricAccessStateChanged.code());
    check_condition(proto, tag, &check, Some(unit), 0);
}

/// Ends a task that another I_T nexus aborted: with TASK ABORTED if the TAS bit is set, otherwise without a response
/// (SAM-5 5.6). `reports_abort` forces TASK ABORTED. It is set for EXTENDED COPY I/O from a peer daemon and for NVMe
/// commands, whose senders would not otherwise learn of the abort.
pub(crate) fn end_aborted(
    proto: &mut impl Transport,
    tag: TaskTag,
    unit: &Unit,
    reports_abort: bool,
    transfer_length: u64,
) {
    if reports_abort || unit.reports_task_aborted() {
        send_status(proto, tag, Status::TaskAborted, transfer_length);
    } else {
        proto.abandon(tag);
    }
}

pub(crate) fn check_condition(
    proto: &mut impl Transport,
    tag: TaskTag,
    check: &CheckCondition,
    unit: Option<&Unit>,
    transfer_length: u64,
) {
    let format = unit.map_or(SenseFormat::Fixed, |unit| unit.scsi.sense_format());
    if let Some(unit) = unit {
        unit.errors.record(check.code.key);
    }
    let sense = check.sense(format);
    let status = Status::CheckCondition as u8;
    proto.respond(tag, Response { status, sense: &sense, data_in: Bytes::new(), transfer_length });
}

/// Rejects a bidirectional command. No supported command transfers data in both directions.
#[cold]
pub fn reject_bidirectional(proto: &mut impl Transport, tag: TaskTag) {
    let check = CheckCondition::from(lusd_scsi::Fault::InvalidFieldInInformationUnit);
    check_condition(proto, tag, &check, None, 0);
}

/// Fails a command whose LUN was unmapped while the command was in progress.
pub(crate) fn reject_unmapped(proto: &mut impl Transport, tag: TaskTag, unit: &Unit, transfer_length: u64) {
    let gone = CheckCondition::from(lusd_scsi::Fault::LogicalUnitNotSupported);
    check_condition(proto, tag, &gone, Some(unit), transfer_length);
}

/// Sends the SCSI response that corresponds to an operation's outcome.
pub(crate) fn send_outcome(
    proto: &mut impl Transport,
    tag: TaskTag,
    unit: &Unit,
    reply: ResponseInfo,
    outcome: Outcome,
) {
    let error = match outcome {
        Outcome::Done(Ok(data)) => return good(proto, tag, data, reply.transfer_length),
        Outcome::Aborted => return end_aborted(proto, tag, unit, reply.reports_abort, reply.transfer_length),
        Outcome::Late => {
            debug!(lu = %unit.name, "command delayed too long; returning BUSY");
            return send_status(proto, tag, Status::Busy, reply.transfer_length);
        }
        Outcome::Revoked => unreachable!("a revoked outcome resets the session"),
        Outcome::Data(data) => {
            let len = data.len() as u64;
            return good(proto, tag, data, len);
        }
        Outcome::Check(check) => {
            debug!(lu = %unit.name, ?check, "command failed");
            return check_condition(proto, tag, &check, Some(unit), reply.transfer_length);
        }
        Outcome::NotWriter => return send_hold(proto, tag, &outcome, reply.transfer_length),
        Outcome::Unconfirmed | Outcome::Moved | Outcome::BehindLateChange => unreachable!("the task is held"),
        Outcome::Conflict => {
            return send_status(proto, tag, Status::ReservationConflict, reply.transfer_length);
        }
        Outcome::Forwarded(_) | Outcome::ExecuteLocally | Outcome::Cancelled => {
            unreachable!("outcome of a forwarded command for a local task")
        }
        Outcome::Reserved(reserved) => return send_reservation_outcome(proto, tag, unit, reply, reserved),
        Outcome::Miscompare(byte) => lusd_scsi::BackendError::Miscompare(byte),
        Outcome::Done(Err(error)) => {
            warn!(lu = %unit.name, lun = %reply.lun, ?error, writes = reply.writes, "a command failed in the backend");
            scsi_error(error, reply.writes)
        }
    };
    let (status, check) = error.to_status(unit.scsi.block_size(), reply.offset);
    debug!(lu = %unit.name, ?status, ?check, "command failed");
    match check {
        Some(check) => check_condition(proto, tag, &check, Some(unit), reply.transfer_length),
        None => send_status(proto, tag, status, reply.transfer_length),
    }
}

/// Sends the response to a reservation request.
fn send_reservation_outcome(
    proto: &mut impl Transport,
    tag: TaskTag,
    unit: &Unit,
    reply: ResponseInfo,
    reserved: reserve::Reply,
) {
    let length = reply.transfer_length;
    match reserved {
        reserve::Reply::Answer(Ok(())) => good(proto, tag, Bytes::new(), length),
        reserve::Reply::Report(data) => send_outcome(proto, tag, unit, reply, Outcome::Data(data)),
        reserve::Reply::Answer(Err(Refusal::Conflict)) => {
            send_status(proto, tag, Status::ReservationConflict, length);
        }
        reserve::Reply::Answer(Err(Refusal::Check(check))) => {
            check_condition(proto, tag, &check, Some(unit), length)
        }
        reserve::Reply::Busy => send_status(proto, tag, Status::Busy, length),
        reserve::Reply::Displaced => unreachable!("the caller handles a displaced reservation request"),
        reserve::Reply::Aborted => end_aborted(proto, tag, unit, reply.reports_abort, length),
    }
}

fn scsi_error(error: BackendError, writes: bool) -> lusd_scsi::BackendError {
    match (error, writes) {
        (BackendError::NoSpace, _) => lusd_scsi::BackendError::NoSpace,
        (BackendError::Busy, _) => lusd_scsi::BackendError::Busy,
        (BackendError::OutOfRange, _) => lusd_scsi::BackendError::OutOfRange,
        (BackendError::Medium, true) => lusd_scsi::BackendError::MediumWrite,
        (BackendError::Medium, false) => lusd_scsi::BackendError::MediumRead,
        (BackendError::Refused, _) => lusd_scsi::BackendError::Internal,
        (BackendError::Lost | BackendError::Unknown, _) => {
            unreachable!("a lost logical unit revokes its operations")
        }
    }
}

#[cfg(test)]
mod tests {
    use lusd_block::backend::errno;
    use lusd_scsi::{BlockSize, Fault};

    use super::*;

    /// Checks the SCSI status and sense code for each back end errno in `errno::ROWS`, except for the errnos that cause
    /// a session reset instead of a status.
    #[test]
    fn each_errno_maps_to_the_expected_scsi_status() {
        let check = |fault: Fault| (Status::CheckCondition, Some(fault.code()));
        for row in &errno::ROWS {
            for writes in [false, true] {
                let expected = match row.meaning {
                    BackendError::Lost | BackendError::Unknown => None,
                    BackendError::NoSpace => Some(check(Fault::SpaceAllocationFailed)),
                    BackendError::Busy => Some((Status::Busy, None)),
                    BackendError::OutOfRange => Some(check(Fault::LbaOutOfRange)),
                    BackendError::Refused => Some(check(Fault::InternalTargetFailure)),
                    BackendError::Medium if writes => Some(check(Fault::Write)),
                    BackendError::Medium => Some(check(Fault::UnrecoveredRead)),
                };
                let Some(expected) = expected else { continue };
                let (status, sense) = scsi_error(row.meaning, writes).to_status(BlockSize::B512, 0);
                assert_eq!((status, sense.map(|check| check.code)), expected, "{:?}", row.errno);
            }
        }
    }
}
