//! Translates NVM commands to SCSI commands (SBC-3), and SCSI results to NVMe statuses.

use bytes::{BufMut, BytesMut};

use crate::command::{Sqe, io};
use crate::config::GATHER_BYTES_MAX;
use crate::wire::{put, u32_at, u64_at};
use crate::{Status, reservation};

const UNMAP: u8 = 0x42;
const READ_16: u8 = 0x88;
const COMPARE_AND_WRITE: u8 = 0x89;
const WRITE_16: u8 = 0x8a;
const VERIFY_16: u8 = 0x8f;
const SYNCHRONIZE_CACHE_16: u8 = 0x91;
const WRITE_SAME_16: u8 = 0x93;
// Flags in byte 1 of a CDB.
const NDOB: u8 = 0x01;
const BYTCHK: u8 = 0x02;

pub(crate) const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
const RESERVATION_CONFLICT: u8 = 0x18;
pub(crate) const TASK_SET_FULL: u8 = 0x28;

const NOT_READY: u8 = 0x2;
const MEDIUM_ERROR: u8 = 0x3;
const HARDWARE_ERROR: u8 = 0x4;
const ILLEGAL_REQUEST: u8 = 0x5;
pub(crate) const UNIT_ATTENTION: u8 = 0x6;
const DATA_PROTECT: u8 = 0x7;
const COPY_ABORTED: u8 = 0xa;
const ABORTED_COMMAND: u8 = 0xb;
const MISCOMPARE: u8 = 0xe;

/// Bytes of a Dataset Management range, and of an UNMAP block descriptor.
const RANGE_LEN: usize = 16;
/// The Deallocate bit in dword 11 of Dataset Management.
const ATTRIBUTE_DEALLOCATE: u32 = 1 << 2;

/// A first block and a number of blocks.
pub(crate) type Extent = (u64, u32);

/// How an I/O command is executed.
pub(crate) enum Translation {
    /// A SCSI command that transfers the host's buffer as it is.
    Scsi([u8; 16]),
    /// The ranges must be received and given to [`ranges`].
    Deallocate,
    /// The blocks must be given to [`write_zeroes`].
    WriteZeroes(Extent),
    /// The command is a [`crate::copy::CopyCommand`].
    Copy,
    /// The command is only a hint.
    Nothing,
}

/// Returns the first block and the number of blocks.
pub(crate) fn extent(sqe: &Sqe) -> Extent {
    (sqe.qword(10), (sqe.dword(12) & 0xffff) + 1)
}

fn cdb_16(opcode: u8, flags: u8, (lba, blocks): Extent) -> [u8; 16] {
    let mut cdb = [0; 16];
    put(&mut cdb, 0, [opcode, flags]);
    put(&mut cdb, 2, lba.to_be_bytes());
    put(&mut cdb, 10, blocks.to_be_bytes());
    cdb
}

fn ranges_len(sqe: &Sqe) -> usize {
    (usize::from(sqe.dword(10) as u8) + 1) * RANGE_LEN
}

/// Translates an I/O command. FUA is ignored, because there is no cache.
#[inline]
pub(crate) fn command(sqe: &Sqe, block_bytes: u32) -> Result<Translation, Status> {
    let extent = extent(sqe);
    let bytes = u64::from(extent.1) * u64::from(block_bytes);
    let (cdb, bytes) = match sqe.opcode() {
        io::READ => (read(extent), bytes),
        io::WRITE => (write(extent), bytes),
        io::COMPARE => (cdb_16(VERIFY_16, BYTCHK, extent), bytes),
        io::FLUSH => (cdb_16(SYNCHRONIZE_CACHE_16, 0, (0, 0)), 0),
        io::WRITE_ZEROES if sqe.data_len() != 0 => return Err(Status::SGL_LENGTH_INVALID),
        io::WRITE_ZEROES => return Ok(Translation::WriteZeroes(extent)),
        // Linux always sends a buffer for 256 ranges.
        io::DATASET_MANAGEMENT if (sqe.data_len() as usize) < ranges_len(sqe) => {
            return Err(Status::SGL_LENGTH_INVALID);
        }
        io::DATASET_MANAGEMENT if sqe.dword(11) & ATTRIBUTE_DEALLOCATE == 0 => {
            return Ok(Translation::Nothing);
        }
        io::DATASET_MANAGEMENT => return Ok(Translation::Deallocate),
        io::COPY => return Ok(Translation::Copy),
        opcode => {
            let command = reservation::translate(opcode, sqe.dword(10), sqe.dword(11))?;
            // Linux 6.1 sends 16 bytes for the 8 of Reservation Release. The excess is limited, because the queue
            // buffers it without a charge against the memory limits.
            (command.cdb, command.bytes.max(sqe.data_len().min(GATHER_BYTES_MAX)).into())
        }
    };
    // SCSI would transfer the shorter length and report a residual, which NVMe cannot express.
    if bytes == u64::from(sqe.data_len()) {
        Ok(Translation::Scsi(cdb))
    } else {
        Err(Status::SGL_LENGTH_INVALID)
    }
}

#[inline]
pub(crate) fn read(extent: Extent) -> [u8; 16] {
    cdb_16(READ_16, 0, extent)
}

#[inline]
pub(crate) fn write(extent: Extent) -> [u8; 16] {
    cdb_16(WRITE_16, 0, extent)
}

/// Returns the CDB that zeroes blocks. A thin LU deallocates even without the UNMAP bit, and other LUs reject that bit.
pub(crate) fn write_zeroes(extent: Extent) -> [u8; 16] {
    cdb_16(WRITE_SAME_16, NDOB, extent)
}

/// Parses the data of a [`Translation::Deallocate`].
pub(crate) fn ranges(sqe: &Sqe, data: &[u8]) -> Vec<Extent> {
    let (ranges, _) = data[..ranges_len(sqe)].as_chunks::<RANGE_LEN>();
    ranges.iter().map(|range| (u64_at(range, 8), u32_at(range, 4))).collect()
}

/// Returns the CDB and the parameter list that deallocate at most 256 extents.
pub(crate) fn unmap(extents: &[Extent]) -> ([u8; 16], BytesMut) {
    let len = extents.len() * RANGE_LEN;
    let mut list = BytesMut::with_capacity(8 + len);
    list.put_u16(6 + len as u16);
    list.put_u16(len as u16);
    list.put_u32(0);
    for &(lba, blocks) in extents {
        list.put_u64(lba);
        list.put_u32(blocks);
        list.put_u32(0);
    }
    let mut cdb = cdb_16(UNMAP, 0, (0, 0));
    put(&mut cdb, 7, (list.len() as u16).to_be_bytes());
    (cdb, list)
}

/// Returns the CDB for a fused Compare and Write of at most 255 blocks.
pub(crate) fn compare_and_write(sqe: &Sqe) -> [u8; 16] {
    cdb_16(COMPARE_AND_WRITE, 0, extent(sqe))
}

/// Returns a namespace's LUN in wire format: peripheral addressing up to 255, and flat space addressing above.
pub(crate) fn lun(nsid: u32) -> u64 {
    u64::from(if nsid > 0xff { nsid | 0x4000 } else { nsid }) << 48
}

/// The inverse of [`lun`].
pub(crate) fn nsid(lun: u64) -> u32 {
    (lun >> 48) as u32 & 0x3fff
}

/// Returns the sense key, ASC and ASCQ of sense data in either format.
pub(crate) fn sense_code(sense: &[u8]) -> Option<(u8, u8, u8)> {
    let [key, asc, ascq] = if sense.first()? & 0x7e == 0x72 { [1, 2, 3] } else { [2, 12, 13] };
    Some((sense.get(key)? & 0xf, *sense.get(asc)?, *sense.get(ascq)?))
}

/// Translates the result of a failed SCSI command. Every temporary condition is a path error, because Linux retries
/// other errors only five times.
pub(crate) fn failure(status: u8, sense: &[u8]) -> Status {
    match status {
        RESERVATION_CONFLICT => Status::RESERVATION_CONFLICT,
        CHECK_CONDITION => match sense_code(sense) {
            Some((ABORTED_COMMAND, 0x47, _)) => Status::TRANSIENT_TRANSPORT_ERROR,
            Some((NOT_READY | UNIT_ATTENTION | COPY_ABORTED | ABORTED_COMMAND, ..)) => Status::PATH_ERROR,
            Some((MEDIUM_ERROR, 0x11, _)) => Status::UNRECOVERED_READ,
            Some((MEDIUM_ERROR, ..) | (HARDWARE_ERROR, 0x0c | 0x31, _)) => Status::WRITE_FAULT,
            Some((ILLEGAL_REQUEST, 0x20, _)) => Status::INVALID_OPCODE,
            Some((ILLEGAL_REQUEST, 0x21, _)) => Status::LBA_OUT_OF_RANGE,
            Some((ILLEGAL_REQUEST, 0x25, _)) => Status::INVALID_NAMESPACE,
            Some((ILLEGAL_REQUEST, ..)) => Status::INVALID_FIELD,
            Some((DATA_PROTECT, 0x27, 0x07)) => Status::CAPACITY_EXCEEDED,
            Some((DATA_PROTECT, ..)) => Status::WRITE_PROTECTED,
            Some((MISCOMPARE, ..)) => Status::COMPARE_FAILURE,
            _ => Status::INTERNAL,
        },
        _ => Status::PATH_ERROR,
    }
}
