//! Translates the reservation commands to PERSISTENT RESERVE OUT and IN.
//!
//! The data passes unchanged: for an NVMe host's nexus, `lusd-scsi` reads and writes NVMe's structures.

mod notification;

pub use self::notification::Notifications;
use crate::Status;

/// Opcode of Reservation Register.
pub const REGISTER: u8 = 0x0d;
/// Opcode of Reservation Report.
pub const REPORT: u8 = 0x0e;
/// Opcode of Reservation Acquire.
pub const ACQUIRE: u8 = 0x11;
/// Opcode of Reservation Release.
pub const RELEASE: u8 = 0x15;

/// Reservation capabilities of a namespace: persistence, all six types, and IEKEY as defined since NVMe 1.3.
pub const RESCAP: u8 = 0xff;

/// SCSI's TYPE for each RTYPE. The device server rejects 0 where the type matters.
const SCSI_TYPES: [u8; 7] = [0, 1, 3, 5, 6, 7, 8];
/// Ignore Existing Key, in dword 10. Only Reservation Register may set it.
const IEKEY: u8 = 0x08;

/// A reservation command as a SCSI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Translated {
    /// The CDB.
    pub cdb: [u8; 16],
    /// Bytes to transfer. The device server may return a shorter report.
    pub bytes: u32,
}

/// Translates one of the four reservation commands.
///
/// # Errors
/// Returns the status with which the command fails.
pub fn translate(opcode: u8, cdw10: u32, cdw11: u32) -> Result<Translated, Status> {
    let [low, rtype, _, high] = cdw10.to_le_bytes();
    let (action, kind) = (low & (IEKEY | 0x07), SCSI_TYPES.get(usize::from(rtype)).copied().unwrap_or(0));
    match (opcode, action) {
        (REPORT, _) => report(cdw10, cdw11),
        (REGISTER, _) => Ok(reserve_out(Service::Register, action | (high & 0xc0), 16)),
        (ACQUIRE, 0) => Ok(reserve_out(Service::Reserve, kind, 16)),
        (ACQUIRE, 1) => Ok(reserve_out(Service::Preempt, kind, 16)),
        (ACQUIRE, 2) => Ok(reserve_out(Service::PreemptAndAbort, kind, 16)),
        (RELEASE, 0) => Ok(reserve_out(Service::Release, kind, 8)),
        (RELEASE, 1) => Ok(reserve_out(Service::Clear, kind, 8)),
        (ACQUIRE | RELEASE, _) => Err(Status::INVALID_FIELD),
        _ => Err(Status::INVALID_OPCODE),
    }
}

/// SERVICE ACTION of PERSISTENT RESERVE OUT (SPC-4 6.16.2).
enum Service {
    Register = 0,
    Reserve = 1,
    Release = 2,
    Clear = 3,
    Preempt = 4,
    PreemptAndAbort = 5,
}

fn reserve_out(service: Service, fields: u8, data_out: u32) -> Translated {
    const PERSISTENT_RESERVE_OUT: u8 = 0x5f;
    let mut cdb = [0; 16];
    cdb[..3].copy_from_slice(&[PERSISTENT_RESERVE_OUT, service as u8, fields]);
    cdb[5..9].copy_from_slice(&data_out.to_be_bytes());
    Translated { cdb, bytes: data_out }
}

fn report(numd: u32, cdw11: u32) -> Result<Translated, Status> {
    const READ_FULL_STATUS: [u8; 2] = [0x5e, 0x03];
    const EXTENDED_DATA_STRUCTURE: u32 = 1;
    // Host identifiers have 128 bits on a fabric, and only the extended structure has room for them.
    if cdw11 & EXTENDED_DATA_STRUCTURE == 0 {
        return Err(Status::HOST_ID_INCONSISTENT);
    }
    let data_in = u32::try_from((u64::from(numd) + 1) * 4).map_err(|_| Status::INVALID_FIELD)?;
    let mut cdb = [0; 16];
    cdb[..2].copy_from_slice(&READ_FULL_STATUS);
    // The longest report, of 512 registrants, fits into the largest allocation length.
    cdb[7..9].copy_from_slice(&u16::try_from(data_in).unwrap_or(u16::MAX).to_be_bytes());
    Ok(Translated { cdb, bytes: data_in })
}
