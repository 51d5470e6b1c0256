//! Sorts the commands that the daemons have recorded by their purpose and their result.

use lus_map::host_test::CommandKind;
use lusd_scsi::{SenseKey, Status, opcode};

const UNMAP: u8 = 0x42;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const EXTENDED_COPY: u8 = 0x83;
const COMPARE_AND_WRITE: u8 = 0x89;
/// RESERVE and RELEASE (6) and (10), and PERSISTENT RESERVE OUT.
const RESERVATION_CHANGES: [u8; 5] = [0x16, 0x17, 0x56, 0x57, 0x5f];
/// The operation code and service action of REPORT TARGET PORT GROUPS.
const REPORT_TARGET_PORT_GROUPS: (u8, u8) = (0xa3, 0x0a);
/// The sense of a copy that has met an I/O error: THIRD PARTY DEVICE FAILURE.
const COPY_IO_ERROR: [u8; 3] = [SenseKey::CopyAborted as u8, 0x0d, 0x01];

/// The purpose of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A read, a flush, or a change of blocks without a variant of its own.
    Io,
    Ats,
    Unmap,
    Xcopy,
    Reservation,
    /// A query or a setting. Hosts try many that a target need not have.
    Other,
}

/// The meaning of a command's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Good,
    /// A regular answer other than GOOD: a unit attention, or a miscompare.
    Answer,
    /// A temporary refusal, which hosts retry.
    Temporary,
    Conflict,
    /// An optional command or one of its fields is not supported, or a copy was declined. Hosts have a fallback.
    Unsupported,
    /// The host gave the command up.
    Aborted,
    Error,
}

pub(super) fn purpose(kind: CommandKind) -> Purpose {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (kind.opcode, kind.action);
    match kind.opcode {
        COMPARE_AND_WRITE => Purpose::Ats,
        UNMAP => Purpose::Unmap,
        // The other service actions are those of ODX, which LUS does not announce.
        EXTENDED_COPY if kind.action == 0 => Purpose::Xcopy,
        code if RESERVATION_CHANGES.contains(&code) => Purpose::Reservation,
        _ if opcode::is_read_or_write(&cdb) || opcode::is_flush(&cdb) || lusd_scsi::writes_medium(&cdb) => {
            Purpose::Io
        }
        _ => Purpose::Other,
    }
}

pub(super) fn outcome(kind: CommandKind) -> Outcome {
    let Some(status) = kind.status else { return Outcome::Aborted };
    let has_key =
        |keys: &[SenseKey]| kind.sense.is_some_and(|[key, ..]| keys.iter().any(|it| *it as u8 == key));
    let is_essential = opcode::is_read_or_write(&[kind.opcode]) || opcode::is_flush(&[kind.opcode]);
    match Status::from_code(status) {
        Some(Status::Good | Status::ConditionMet) => Outcome::Good,
        Some(Status::Busy | Status::TaskSetFull | Status::TaskAborted) => Outcome::Temporary,
        Some(Status::ReservationConflict) => Outcome::Conflict,
        _ if has_key(&[SenseKey::UnitAttention, SenseKey::Miscompare]) => Outcome::Answer,
        _ if has_key(&[SenseKey::NotReady, SenseKey::AbortedCommand]) => Outcome::Temporary,
        _ if has_key(&[SenseKey::IllegalRequest]) && !is_essential => Outcome::Unsupported,
        _ if has_key(&[SenseKey::CopyAborted]) && kind.sense != Some(COPY_IO_ERROR) => Outcome::Unsupported,
        _ => Outcome::Error,
    }
}

/// Returns true for a successful read or write.
pub(super) fn is_good_io(kind: CommandKind) -> bool {
    opcode::is_read_or_write(&[kind.opcode]) && outcome(kind) == Outcome::Good
}

/// Returns true for a successful write.
pub(super) fn is_good_write(kind: CommandKind) -> bool {
    let mut cdb = [0; 16];
    cdb[0] = kind.opcode;
    is_good_io(kind) && lusd_scsi::writes_medium(&cdb)
}

/// Returns true for a successful command that changes blocks, such as a write or a heartbeat of VMFS.
pub(super) fn is_good_change(kind: CommandKind) -> bool {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (kind.opcode, kind.action);
    outcome(kind) == Outcome::Good && (lusd_scsi::writes_medium(&cdb) || purpose(kind) == Purpose::Xcopy)
}

pub(super) fn is_aborted_io(kind: CommandKind) -> bool {
    purpose(kind) != Purpose::Other && outcome(kind) == Outcome::Aborted
}

/// Returns true if the host has asked which path is optimized.
pub(super) fn is_alua_query(kind: CommandKind) -> bool {
    (kind.opcode, kind.action) == REPORT_TARGET_PORT_GROUPS
}

pub(super) fn is_reservation_query(kind: CommandKind) -> bool {
    kind.opcode == PERSISTENT_RESERVE_IN
}

/// The command's name in the standards, or its numbers if LUS does not have it.
pub(super) fn name(kind: CommandKind) -> String {
    let row = lusd_scsi::commands().iter().find(|row| {
        row.opcode() == kind.opcode && (!row.has_service_action || row.service_action_code() == kind.action)
    });
    match (row, kind.action) {
        (Some(row), _) => row.name.to_owned(),
        (None, 0) => format!("opcode {:02X}h", kind.opcode),
        (None, action) => format!("opcode {:02X}h/{action:02X}h", kind.opcode),
    }
}

/// The command's status, or the sense key, ASC and ASCQ of its CHECK CONDITION.
pub(super) fn result(kind: CommandKind) -> String {
    let Some(status) = kind.status else { return "aborted by the host".to_owned() };
    match (Status::from_code(status), kind.sense) {
        (_, Some([key, asc, ascq])) => format!("sense {key:X}/{asc:02X}/{ascq:02X}"),
        (Some(Status::Good), _) => "GOOD".to_owned(),
        (Some(Status::Busy), _) => "BUSY".to_owned(),
        (Some(Status::ReservationConflict), _) => "RESERVATION CONFLICT".to_owned(),
        (Some(Status::TaskSetFull), _) => "TASK SET FULL".to_owned(),
        (Some(Status::TaskAborted), _) => "TASK ABORTED".to_owned(),
        _ => format!("status {status:02X}h"),
    }
}
