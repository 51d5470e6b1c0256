//! Builders for SCSI commands, including how their write data is transferred.

use std::ops::Range;

use lus_load::iscsi::pdu::wire_lun;
use lus_load::iscsi::task::{self, Task};

/// A SCSI command to send.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub lun: u16,
    pub cdb: [u8; 16],
    /// Bytes that the initiator expects to read.
    pub reads: u32,
    /// The data to write.
    pub data: Vec<u8>,
    /// Bytes of `data` to send as immediate data.
    pub immediate: usize,
    /// Bytes of `data` to send as unsolicited Data-Out, after the immediate data.
    pub unsolicited: usize,
    /// The SCSI task attribute (RFC 7143 11.3.1): 1 is SIMPLE, 2 is ORDERED, and 3 is HEAD OF QUEUE.
    pub attribute: u8,
}

fn cdb(bytes: &[u8]) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[..bytes.len()].copy_from_slice(bytes);
    cdb
}

/// A 10-byte CDB with a logical block address and a length.
fn cdb_10(opcode: u8, lba: u32, blocks: u16) -> [u8; 16] {
    let mut cdb = cdb(&[opcode]);
    cdb[2..6].copy_from_slice(&lba.to_be_bytes());
    cdb[7..9].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

impl Command {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self {
            lun: 0,
            cdb: cdb(bytes),
            reads: 0,
            data: Vec::new(),
            immediate: 0,
            unsolicited: 0,
            attribute: 1,
        }
    }

    pub(crate) fn test_unit_ready() -> Self {
        Self::new(&[0x00])
    }

    /// READ (10) of blocks of 512 bytes.
    pub(crate) fn read(lba: u32, blocks: u16) -> Self {
        Self { cdb: cdb_10(0x28, lba, blocks), reads: u32::from(blocks) * 512, ..Self::new(&[]) }
    }

    /// Builds a WRITE (10) for 512-byte blocks. The data is sent only when the target requests it with an R2T.
    pub(crate) fn write(lba: u32, data: &[u8]) -> Self {
        assert!(data.len().is_multiple_of(512));
        Self { cdb: cdb_10(0x2a, lba, (data.len() / 512) as u16), data: data.to_vec(), ..Self::new(&[]) }
    }

    /// A WRITE (10) CDB, for commands whose data length differs from the CDB's.
    pub(crate) fn write_cdb(lba: u32, blocks: u16) -> [u8; 16] {
        cdb_10(0x2a, lba, blocks)
    }

    /// Builds a WRITE SAME (10) that fills `blocks` blocks from `lba` with copies of `block`.
    pub(crate) fn write_same(lba: u32, blocks: u16, block: &[u8]) -> Self {
        Self { cdb: cdb_10(0x41, lba, blocks), data: block.to_vec(), ..Self::new(&[]) }.all_immediate()
    }

    pub(crate) fn on(self, lun: u16) -> Self {
        Self { lun, ..self }
    }

    pub(crate) fn ordered(self) -> Self {
        Self { attribute: 2, ..self }
    }

    pub(crate) fn head_of_queue(self) -> Self {
        Self { attribute: 3, ..self }
    }

    pub(crate) fn immediate(self, immediate: usize) -> Self {
        Self { immediate, ..self }
    }

    pub(crate) fn all_immediate(self) -> Self {
        let len = self.data.len();
        self.immediate(len)
    }

    pub(super) fn unsolicited_range(&self) -> Range<usize> {
        self.immediate..self.immediate + self.unsolicited
    }

    pub(super) fn task(&self, tag: u32) -> Task {
        let (lun, read_len, write_data) = (wire_lun(self.lun), self.reads, self.data.clone().into());
        Task::new(
            tag,
            task::Command { cdb: self.cdb, read_len, write_data, keeps_data: true, offset: 0, lun },
        )
    }
}
