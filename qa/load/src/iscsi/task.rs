//! One SCSI command: the PDUs that carry it, and the checks of the target's R2T, Data-In and status.

use std::ops::Range;

use anyhow::{bail, ensure};
use bytes::Bytes;

use super::pdu::{Pdu, field, op};
use super::request::{COMMAND, DATA_OUT, FINAL};

/// The task attribute SIMPLE (RFC 7143 11.3.1).
pub const SIMPLE: u8 = 1;
/// The task attribute ORDERED.
pub const ORDERED: u8 = 2;
/// The flag of a command that expects Data-In.
pub const READ: u8 = 0x40;
const WRITE: u8 = 0x20;

/// A SCSI command to submit.
#[derive(Clone, Debug)]
pub struct Command {
    /// The CDB, zero-padded to 16 bytes.
    pub cdb: [u8; 16],
    /// Expected Data-In length in bytes.
    pub read_len: u32,
    /// The Data-Out payload.
    pub write_data: Bytes,
    /// If true, the data read is collected in [`Task::data`] instead of being discarded.
    pub keeps_data: bool,
    /// Byte offset of the I/O on the LU. Used only for verification and error messages.
    pub offset: u64,
    /// The LUN in wire format.
    pub lun: u64,
}

impl Command {
    /// Creates a command for LUN 0 that transfers no data. `cdb` must be at most 16 bytes long.
    #[must_use]
    pub fn new(cdb: &[u8]) -> Self {
        let mut whole = [0; 16];
        whole[..cdb.len()].copy_from_slice(cdb);
        Self { cdb: whole, read_len: 0, write_data: Bytes::new(), keeps_data: false, offset: 0, lun: 0 }
    }

    /// Creates a READ (16) or WRITE (16) command.
    #[must_use]
    pub fn transfer(opcode: u8, lba: u64, blocks: u32) -> Self {
        let mut command = Self::new(&[opcode]);
        command.cdb[2..10].copy_from_slice(&lba.to_be_bytes());
        command.cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
        command
    }
}

/// A command in flight.
#[derive(Debug)]
pub struct Task {
    pub(crate) tag: u32,
    pub(crate) command: Command,
    /// Bytes of Data-In announced so far.
    pub(crate) received: u32,
    /// DataSN or R2TSN of the next Data-In or R2T.
    data_sn: u32,
    /// The data read so far.
    pub data: Vec<u8>,
}

impl Task {
    /// Creates the task with the initiator task tag `tag`.
    pub fn new(tag: u32, command: Command) -> Self {
        Self { tag, command, received: 0, data_sn: 0, data: Vec::new() }
    }

    /// Builds the SCSI Command. `flags` has the task attribute. `unsolicited` is the part of the data that follows
    /// as Data-Out without an R2T, and the bytes before it are immediate data.
    #[inline]
    pub fn request(&self, mut flags: u8, unsolicited: &Range<usize>) -> Pdu {
        let Command { cdb, read_len, write_data, .. } = &self.command;
        flags |= if unsolicited.is_empty() { FINAL } else { 0 };
        flags |= if *read_len > 0 { READ } else { 0 };
        flags |= if write_data.is_empty() { 0 } else { WRITE };
        let len = if write_data.is_empty() { *read_len } else { write_data.len() as u32 };
        self.pdu(COMMAND, flags, 0..unsolicited.start)
            .put_u32(field::TRANSFER_LENGTH, len)
            .put(field::CDB, cdb)
    }

    /// Builds the sequence of Data-Out PDUs for `range`, each with at most `step` bytes.
    #[inline]
    pub fn data_out(&self, transfer_tag: u32, range: Range<usize>, step: usize) -> impl Iterator<Item = Pdu> {
        range.clone().step_by(step).enumerate().map(move |(data_sn, start)| {
            let end = range.end.min(start + step);
            self.pdu(DATA_OUT, if end == range.end { FINAL } else { 0 }, start..end)
                .put_u32(field::TRANSFER_TAG, transfer_tag)
                .put_u32(field::DATA_SN, data_sn as u32)
                .put_u32(field::BUFFER_OFFSET, start as u32)
        })
    }

    #[inline]
    fn pdu(&self, opcode: u8, flags: u8, range: Range<usize>) -> Pdu {
        let pdu = Pdu { data: self.command.write_data.slice(range), ..Pdu::new(opcode, flags) };
        pdu.put(field::LUN, &self.command.lun.to_be_bytes()).put_u32(field::TASK_TAG, self.tag)
    }

    /// Counts an R2T. Fails if its R2TSN or its range is wrong.
    pub fn handle_r2t(&mut self, r2t: &Pdu, max_burst_length: u32) -> anyhow::Result<()> {
        let (r2t_sn, range) = (r2t.u32_at(field::DATA_SN), requested(r2t));
        ensure!(r2t_sn == self.data_sn, "received R2TSN {r2t_sn}, expected {}", self.data_sn);
        let (offset, len) = (range.start, range.len());
        ensure!(len > 0, "R2T has a zero transfer length");
        ensure!(
            len <= max_burst_length as usize && range.end <= self.command.write_data.len(),
            "invalid R2T for {len} bytes from byte {offset}"
        );
        self.data_sn += 1;
        Ok(())
    }

    /// Takes a Data-In, or only its header. Fails if its DataSN, offset or length is wrong.
    #[inline]
    pub fn handle_data_in(&mut self, pdu: &Pdu) -> anyhow::Result<()> {
        let (offset, read_len) = (self.received, self.command.read_len);
        ensure!(pdu.u32_at(field::DATA_SN) == self.data_sn, "expected DataSN {}", self.data_sn);
        ensure!(pdu.u32_at(field::BUFFER_OFFSET) == offset, "data is expected from byte {offset}");
        ensure!(pdu.data_len() <= read_len - offset, "more data than the {read_len} bytes asked for");
        self.data_sn += 1;
        self.received += pdu.data_len();
        self.handle_data(&pdu.data);
        Ok(())
    }

    /// Takes the next part of a Data-In's data segment.
    #[inline]
    pub(crate) fn handle_data(&mut self, data: &[u8]) {
        if self.command.keeps_data {
            self.data.extend_from_slice(data);
        }
    }
}

/// Returns the bytes that an R2T asks for.
pub fn requested(r2t: &Pdu) -> Range<usize> {
    let start = r2t.u32_at(field::BUFFER_OFFSET) as usize;
    start..start + r2t.u32_at(field::DESIRED_LENGTH) as usize
}

/// The difference between the expected and the actual transfer length, in bytes (RFC 7143 11.4.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are the standard's")]
pub enum Residual {
    None,
    Underflow(u32),
    Overflow(u32),
}

/// Returns the SCSI status and the residual of a command's last PDU. Fails if the PDU has no valid ones.
#[inline]
pub fn status(pdu: &Pdu) -> anyhow::Result<(u8, Residual)> {
    const UNDERFLOW: u8 = 0x02;
    const OVERFLOW: u8 = 0x04;
    const BIDI_RESIDUALS: u8 = 0x18;
    let [_, flags, response, status, ..] = pdu.header;
    if pdu.opcode() == op::SCSI_RESPONSE {
        ensure!(response <= 1, "service response {response:#x} is reserved");
        ensure!(response == 0, "the target failed");
        ensure!(flags & BIDI_RESIDUALS != BIDI_RESIDUALS, "both the overflow and underflow bits are set");
    }
    match flags & (UNDERFLOW | OVERFLOW) {
        0 => Ok((status, Residual::None)),
        UNDERFLOW => Ok((status, Residual::Underflow(pdu.u32_at(field::RESIDUAL)))),
        OVERFLOW => Ok((status, Residual::Overflow(pdu.u32_at(field::RESIDUAL)))),
        _ => bail!("both the overflow and underflow bits are set"),
    }
}
