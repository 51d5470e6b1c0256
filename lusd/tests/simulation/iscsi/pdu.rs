//! The PDUs that a host needs (RFC 7143 section 11), encoded without the daemon's code.

use bytes::{Buf, Bytes, BytesMut};

const HEADER_BYTES: usize = 48;
pub(super) const NO_TAG: u32 = u32::MAX;
pub(super) const FINAL: u8 = 0x80;

/// Opcodes, with the immediate bit where the host sets it.
pub(super) mod opcode {
    pub(crate) const NOP_OUT: u8 = 0x40;
    pub(crate) const COMMAND: u8 = 0x01;
    pub(crate) const TASK_MANAGEMENT: u8 = 0x42;
    pub(crate) const LOGIN: u8 = 0x43;
    pub(crate) const DATA_OUT: u8 = 0x05;
    pub(crate) const NOP_IN: u8 = 0x20;
    pub(crate) const RESPONSE: u8 = 0x21;
    pub(crate) const TASK_MANAGEMENT_RESPONSE: u8 = 0x22;
    pub(crate) const LOGIN_RESPONSE: u8 = 0x23;
    pub(crate) const DATA_IN: u8 = 0x25;
    pub(crate) const R2T: u8 = 0x31;
    pub(crate) const ASYNC_MESSAGE: u8 = 0x32;
}

/// Offsets of header fields.
pub(super) mod field {
    pub(crate) const DATA_LENGTH: usize = 4;
    pub(crate) const ISID: usize = 8;
    pub(crate) const LUN: usize = 8;
    /// The last two bytes of the ISID, and the TSIH.
    pub(crate) const TSIH: usize = 12;
    pub(crate) const TASK_TAG: usize = 16;
    pub(crate) const TRANSFER_TAG: usize = 20;
    pub(crate) const TRANSFER_LENGTH: usize = 20;
    pub(crate) const REFERENCED_TAG: usize = 20;
    pub(crate) const CID: usize = 20;
    pub(crate) const CMD_SN: usize = 24;
    pub(crate) const STAT_SN: usize = 24;
    pub(crate) const EXP_STAT_SN: usize = 28;
    pub(crate) const EXP_CMD_SN: usize = 28;
    pub(crate) const MAX_CMD_SN: usize = 32;
    pub(crate) const CDB: usize = 32;
    pub(crate) const REF_CMD_SN: usize = 32;
    pub(crate) const DATA_SN: usize = 36;
    pub(crate) const LOGIN_STATUS: usize = 36;
    pub(crate) const BUFFER_OFFSET: usize = 40;
    pub(crate) const DESIRED_LENGTH: usize = 44;
}

pub(super) struct Pdu {
    pub(super) header: [u8; HEADER_BYTES],
    pub(super) data: Bytes,
}

impl Pdu {
    pub(super) fn new(opcode: u8, flags: u8, task_tag: u32, data: Bytes) -> Self {
        let (mut header, length) = ([0; HEADER_BYTES], data.len() as u32);
        header[..2].copy_from_slice(&[opcode, flags]);
        Self { header, data }.with(field::DATA_LENGTH, length).with(field::TASK_TAG, task_tag)
    }

    pub(super) fn with(mut self, field: usize, value: u32) -> Self {
        self.header[field..field + 4].copy_from_slice(&value.to_be_bytes());
        self
    }

    pub(super) fn with_lun(self, lun: usize) -> Self {
        self.with(field::LUN, (lun as u32) << 16)
    }

    pub(super) fn get(&self, field: usize) -> u32 {
        (&self.header[field..]).get_u32()
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = [&self.header[..], &self.data].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes.into()
    }

    /// Removes the first PDU from `input`, if it is complete.
    pub(super) fn decode(input: &mut BytesMut) -> Option<Self> {
        let mut pdu = Self { header: *input.first_chunk()?, data: Bytes::new() };
        let end = HEADER_BYTES + pdu.get(field::DATA_LENGTH) as usize;
        (input.len() >= end.next_multiple_of(4)).then(|| {
            pdu.data = input.split_to(end.next_multiple_of(4)).freeze().slice(HEADER_BYTES..end);
            pdu
        })
    }
}
