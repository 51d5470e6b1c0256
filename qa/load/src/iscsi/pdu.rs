//! Raw PDUs (RFC 7143 11). Any field can have any value.

use anyhow::ensure;
use bytes::{Bytes, BytesMut};

const HEADER_LEN: usize = 48;
/// The reserved value of a task tag or a transfer tag.
pub const NO_TAG: u32 = u32::MAX;

/// Opcodes of the PDUs that a target sends.
#[expect(missing_docs, reason = "the names are the standard's")]
pub mod op {
    pub const NOP_IN: u8 = 0x20;
    pub const SCSI_RESPONSE: u8 = 0x21;
    pub const TASK_MANAGEMENT_RESPONSE: u8 = 0x22;
    pub const LOGIN_RESPONSE: u8 = 0x23;
    pub const TEXT_RESPONSE: u8 = 0x24;
    pub const DATA_IN: u8 = 0x25;
    pub const LOGOUT_RESPONSE: u8 = 0x26;
    pub const R2T: u8 = 0x31;
    pub const ASYNC_MESSAGE: u8 = 0x32;
    pub const REJECT: u8 = 0x3f;
}

/// Offsets of header fields.
#[expect(missing_docs, reason = "the names are the standard's")]
pub mod field {
    pub const LUN: usize = 8;
    pub const ISID: usize = 8;
    pub const TSIH: usize = 14;
    pub const TASK_TAG: usize = 16;
    pub const TRANSFER_TAG: usize = 20;
    pub const TRANSFER_LENGTH: usize = 20;
    pub const REFERENCED_TAG: usize = 20;
    pub const CID: usize = 20;
    pub const CMD_SN: usize = 24;
    pub const STAT_SN: usize = 24;
    pub const EXP_STAT_SN: usize = 28;
    pub const EXP_CMD_SN: usize = 28;
    pub const MAX_CMD_SN: usize = 32;
    pub const CDB: usize = 32;
    pub const REF_CMD_SN: usize = 32;
    pub const DATA_SN: usize = 36;
    pub const LOGIN_STATUS: usize = 36;
    pub const BUFFER_OFFSET: usize = 40;
    pub const DESIRED_LENGTH: usize = 44;
    pub const RESIDUAL: usize = 44;
}

/// Converts a LUN below 256 to the wire format.
pub fn wire_lun(lun: u16) -> u64 {
    assert!(lun < 256, "the peripheral device form holds a byte");
    u64::from(lun) << 48
}

/// Returns the sense data in the data segment of a SCSI Response, or `None` if it is truncated.
pub fn sense(segment: &[u8]) -> Option<&[u8]> {
    let Some((len, sense)) = segment.split_first_chunk() else { return Some(&[]) };
    sense.get(..usize::from(u16::from_be_bytes(*len)))
}

/// A PDU without digests.
#[derive(Clone)]
pub struct Pdu {
    /// The basic header segment.
    pub header: [u8; HEADER_LEN],
    /// The data segment, without padding.
    pub data: Bytes,
}

impl std::fmt::Debug for Pdu {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pdu({:02x?}, {} bytes)", self.header, self.data.len())
    }
}

impl Pdu {
    /// Creates a PDU whose other fields are zero. `opcode` includes the immediate bit.
    #[inline]
    pub fn new(opcode: u8, flags: u8) -> Self {
        Self { header: [0; HEADER_LEN], data: Bytes::new() }.put(0, &[opcode, flags])
    }

    /// Overwrites a part of the header.
    #[inline]
    pub fn put(mut self, at: usize, bytes: &[u8]) -> Self {
        self.header[at..at + bytes.len()].copy_from_slice(bytes);
        self
    }

    /// Sets a 32-bit field.
    #[inline]
    pub fn put_u32(self, at: usize, value: u32) -> Self {
        self.put(at, &value.to_be_bytes())
    }

    /// Sets the LUN.
    pub fn lun(self, lun: u16) -> Self {
        self.put(field::LUN, &wire_lun(lun).to_be_bytes())
    }

    /// Sets the data segment.
    pub fn with(self, data: &[u8]) -> Self {
        Self { data: Bytes::copy_from_slice(data), ..self }
    }

    /// Reads a 32-bit field.
    #[inline]
    pub fn u32_at(&self, at: usize) -> u32 {
        u32::from_be_bytes(self.header[at..at + 4].try_into().expect("four bytes"))
    }

    /// The opcode, without the immediate bit.
    pub fn opcode(&self) -> u8 {
        self.header[0] & 0x3f
    }

    /// The initiator task tag.
    pub fn tag(&self) -> u32 {
        self.u32_at(field::TASK_TAG)
    }

    /// The session handle in a Login Response.
    pub fn tsih(&self) -> u16 {
        u16::from_be_bytes([self.header[field::TSIH], self.header[field::TSIH + 1]])
    }

    /// The DataSegmentLength of a received PDU.
    pub(super) fn data_len(&self) -> u32 {
        self.u32_at(4) & 0xff_ffff
    }

    /// Whether this is a NOP-In that asks for a reply.
    pub fn is_ping(&self) -> bool {
        self.opcode() == op::NOP_IN && self.u32_at(field::TRANSFER_TAG) != NO_TAG
    }

    /// Whether this PDU of the target uses up a StatSN (RFC 7143 4.2.2.2).
    pub fn has_status(&self) -> bool {
        match self.opcode() {
            op::R2T => false,
            op::DATA_IN => self.header[1] & 1 != 0,
            op::NOP_IN => self.tag() != NO_TAG,
            _ => true,
        }
    }

    /// Returns the StatSN that follows this status. Fails if its own is not the `expected` one.
    #[inline]
    pub fn next_stat_sn(&self, expected: Option<u32>) -> anyhow::Result<u32> {
        let stat_sn = self.u32_at(field::STAT_SN);
        let expected = expected.unwrap_or(stat_sn);
        ensure!(stat_sn == expected, "received StatSN {stat_sn}, expected {expected}");
        Ok(stat_sn.wrapping_add(1))
    }

    /// The `key=value` pairs in the data segment. Panics unless they are UTF-8.
    pub fn text(&self) -> Vec<String> {
        str::from_utf8(&self.data).unwrap().split('\0').filter(|it| !it.is_empty()).map(Into::into).collect()
    }

    /// Returns the bytes to send, with DataSegmentLength and padding.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = [&self.header[..], &self.data].concat();
        bytes[5..8].copy_from_slice(&(self.data.len() as u32).to_be_bytes()[1..]);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    /// Removes the first PDU from `input`, if it is complete. Panics if it has additional headers.
    pub fn decode(input: &mut BytesMut) -> Option<Self> {
        let mut pdu = Self { header: *input.first_chunk()?, data: Bytes::new() };
        assert_eq!(pdu.header[4], 0, "targets send no additional headers");
        let end = HEADER_LEN + pdu.data_len() as usize;
        (input.len() >= end.next_multiple_of(4)).then(|| {
            pdu.data = input.split_to(end.next_multiple_of(4)).freeze().slice(HEADER_LEN..end);
            pdu
        })
    }
}
