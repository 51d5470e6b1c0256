//! SCSI commands, their data and their responses (SAM-5 5).

use bytes::{Bytes, BytesMut};

use crate::Serial;

/// Identifies a task on a connection, from the arrival of its command until it ends. Assigned by the transport.
///
/// [`TaskTag::slot`] is a dense index: it is below the connection's task limit and is reused after the task ends. The
/// generation detects use of a stale tag.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TaskTag {
    slot: u32,
    generation: u32,
}

impl TaskTag {
    /// Creates a tag from a slot index and a generation.
    #[inline]
    #[must_use]
    pub const fn new(slot: u32, generation: u32) -> Self {
        Self { slot, generation }
    }

    /// Index into per-connection task tables.
    #[inline]
    #[must_use]
    pub const fn slot(self) -> usize {
        self.slot as usize
    }

    /// Returns the generation, which distinguishes successive tasks that reuse the same slot of the task table.
    #[inline]
    #[must_use]
    pub const fn generation(self) -> u32 {
        self.generation
    }
}

impl std::fmt::Debug for TaskTag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TaskTag({}.{})", self.slot, self.generation)
    }
}

/// Number of bytes that a [`Cdb`] stores without allocating. Most CDBs fit.
pub const CDB_LEN_INLINE: usize = 16;
/// Maximum CDB length in bytes (SPC-4 4.2.4: a variable length CDB has at most 260).
pub const CDB_LEN_MAX: usize = 260;

/// An opaque SCSI command descriptor block of 16 to 260 bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Cdb {
    inline: [u8; CDB_LEN_INLINE],
    /// The whole CDB, if it does not fit in `inline`.
    extended: Option<Box<[u8]>>,
}

impl Cdb {
    /// Creates a CDB, zero-padded to 16 bytes. Returns `None` if `bytes` is longer than 260.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let mut inline = [0; CDB_LEN_INLINE];
        let n = bytes.len().min(CDB_LEN_INLINE);
        inline[..n].copy_from_slice(&bytes[..n]);
        let extended = (bytes.len() > CDB_LEN_INLINE).then(|| bytes.into());
        (bytes.len() <= CDB_LEN_MAX).then_some(Self { inline, extended })
    }

    /// Creates a CDB from its first 16 bytes and an optional extension. The total must not exceed 260 bytes.
    #[inline]
    #[must_use]
    pub fn from_parts(inline: &[u8; CDB_LEN_INLINE], rest: Option<&[u8]>) -> Self {
        let extended = rest.map(|rest| [inline, rest].concat().into());
        Self { inline: *inline, extended }
    }

    /// Returns the bytes after the first 16, if there are any.
    #[must_use]
    pub fn rest(&self) -> Option<&[u8]> {
        self.extended.as_deref().map(|cdb| &cdb[CDB_LEN_INLINE..])
    }

    /// Returns the whole CDB: 16 to 260 bytes.
    #[inline]
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        self.extended.as_deref().unwrap_or(&self.inline)
    }
}

impl std::ops::Deref for Cdb {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl std::fmt::Debug for Cdb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_slice().iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

/// Task attribute (SAM-5 8.6). The numbers are those of RFC 7143 11.3.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
#[expect(missing_docs, reason = "the names are SAM-5's")]
pub enum TaskAttribute {
    Untagged = 0,
    Simple = 1,
    Ordered = 2,
    HeadOfQueue = 3,
    Aca = 4,
}

/// Length of a [`Note`] in bytes.
pub const NOTE_LEN: usize = 51;

/// Opaque metadata that one daemon attaches to a command it forwards to another. Ordinary initiators never send it.
pub type Note = [u8; NOTE_LEN];

/// A SCSI command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiCommand {
    /// Identifies the task in later calls to the transport.
    pub tag: TaskTag,
    /// The command identifier, which the initiator assigned (iSCSI's Initiator Task Tag).
    pub command_id: u32,
    /// Logical unit number in its 8-byte wire format, big endian.
    pub lun: u64,
    /// Command descriptor block.
    pub cdb: Cdb,
    /// Task attribute.
    pub attribute: TaskAttribute,
    /// The initiator expects data from the target.
    pub read: bool,
    /// The initiator has data for the target.
    pub write: bool,
    /// Number of bytes that the initiator expects to transfer. For a bidirectional command, the write length.
    pub expected_data_transfer_length: u32,
    /// Number of Data-Out bytes that the initiator may send without being asked for them.
    pub unsolicited_length: u32,
    /// Expected read length in bytes, if the command is bidirectional.
    pub bidi_read_length: Option<u32>,
    /// True for immediate delivery, which bypasses ordering by sequence number.
    pub immediate: bool,
    /// Command sequence number, shared by all connections of the session (iSCSI's CmdSN).
    pub command_sn: Serial,
    /// Metadata attached by a forwarding daemon, if any.
    pub note: Option<Box<Note>>,
}

/// Tells the transport how to handle a command's Data-Out.
#[derive(Debug)]
pub enum DataOut {
    /// The command needs no data. Any data that arrives is discarded.
    None,
    /// Receive all of the data, soliciting it as needed.
    Receive {
        /// Number of bytes that the command needs. Fewer arrive if the expected data transfer length is smaller.
        len: u32,
        /// Receive buffer. Must be empty, with capacity for `len` bytes.
        buf: BytesMut,
    },
    /// Receive only unsolicited data until `Transport::solicit` is called. Used when memory for the whole transfer is
    /// not available yet.
    Hold {
        /// Number of bytes that the command needs, as for `Receive`.
        len: u32,
        /// Empty buffer for the unsolicited data. The transport enlarges it when it solicits the rest.
        buf: BytesMut,
    },
}

/// Reason why a command's Data-Out could not be received. Reported in the task's sense data (RFC 7143 11.4.7.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataOutFailure {
    /// The initiator sent unsolicited data that the negotiated parameters do not allow.
    UnexpectedUnsolicitedData,
    /// A Data-Out sequence was shorter or longer than expected.
    IncorrectAmountOfData,
    /// A data digest was wrong, or a data PDU is missing.
    ProtocolServiceCrcError,
    /// Data arrived out of order.
    DataOffsetError,
}

impl DataOutFailure {
    /// Sense key, additional sense code and qualifier. The sense key is always ABORTED COMMAND.
    #[must_use]
    pub const fn sense(self) -> (u8, u8, u8) {
        match self {
            Self::UnexpectedUnsolicitedData => (0x0b, 0x0c, 0x0c),
            Self::IncorrectAmountOfData => (0x0b, 0x0c, 0x0d),
            Self::ProtocolServiceCrcError => (0x0b, 0x47, 0x05),
            Self::DataOffsetError => (0x0b, 0x4b, 0x05),
        }
    }
}

/// Status, sense data and Data-In of a completed command.
#[derive(Clone, Debug, Default)]
pub struct Response<'a> {
    /// SCSI status.
    pub status: u8,
    /// Sense data, fixed or descriptor format; empty for none. At most 252 bytes (SPC-4 4.5.1).
    pub sense: &'a [u8],
    /// Data for the initiator. Truncated to the length that the initiator expects.
    pub data_in: Bytes,
    /// Number of bytes that the CDB asks to transfer, from which the residual is computed. For a bidirectional command
    /// this is the write length; the read residual is computed from `data_in`.
    pub transfer_length: u64,
}

/// The transport's view of an outstanding task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskInfo {
    /// Identifies the task on its connection.
    pub tag: TaskTag,
    /// The command identifier, which the initiator assigned (iSCSI's Initiator Task Tag).
    pub command_id: u32,
    /// Logical unit number in wire format.
    pub lun: u64,
    /// Command sequence number.
    pub command_sn: Serial,
    /// True for immediate delivery, which bypasses ordering by sequence number.
    pub immediate: bool,
    /// True while the task's Data-Out is still being received.
    pub receiving: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_cdb_is_padded_to_16_bytes_and_long_cdb_is_preserved() {
        let long: Vec<u8> = (0..40).collect();
        for (bytes, len) in [(&long[..6], 16), (&long[..16], 16), (&long, 40)] {
            let cdb = Cdb::new(bytes).unwrap();
            assert!(cdb.len() == len && cdb.starts_with(bytes));
            let inline = cdb[..CDB_LEN_INLINE].try_into().unwrap();
            assert_eq!(Cdb::from_parts(inline, cdb.rest()), cdb);
        }
        assert_eq!(Cdb::new(&[0; CDB_LEN_MAX + 1]), None);
    }
}
