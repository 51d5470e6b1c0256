//! The submission queue entry (NVMe 1.4, 4.2) and its opcodes.

use crate::wire::{u16_at, u32_at, u64_at};
use crate::{Status, TRANSFER_BYTES_MAX};

/// Opcodes of the admin command set.
pub(crate) mod admin {
    pub(crate) const GET_LOG_PAGE: u8 = 0x02;
    pub(crate) const IDENTIFY: u8 = 0x06;
    pub(crate) const ABORT: u8 = 0x08;
    pub(crate) const SET_FEATURES: u8 = 0x09;
    pub(crate) const GET_FEATURES: u8 = 0x0a;
    pub(crate) const ASYNC_EVENT: u8 = 0x0c;
    pub(crate) const KEEP_ALIVE: u8 = 0x18;
}

/// Opcodes of the NVM command set.
pub(crate) mod io {
    pub(crate) const FLUSH: u8 = 0x00;
    pub(crate) const WRITE: u8 = 0x01;
    pub(crate) const READ: u8 = 0x02;
    pub(crate) const COMPARE: u8 = 0x05;
    pub(crate) const WRITE_ZEROES: u8 = 0x08;
    pub(crate) const DATASET_MANAGEMENT: u8 = 0x09;
    pub(crate) const COPY: u8 = 0x19;
}

/// The opcode and the types of Fabrics commands.
pub(crate) mod fabrics {
    pub(crate) const OPCODE: u8 = 0x7f;
    pub(crate) const PROPERTY_SET: u8 = 0x00;
    pub(crate) const CONNECT: u8 = 0x01;
    pub(crate) const PROPERTY_GET: u8 = 0x04;
    pub(crate) const AUTHENTICATION_SEND: u8 = 0x05;
    pub(crate) const AUTHENTICATION_RECEIVE: u8 = 0x06;
}

/// SGL identifier of data inside the capsule: a data block with an offset.
const SGL_IN_CAPSULE: u8 = 0x01;
/// SGL identifier of data in separate PDUs: a transport data block.
const SGL_TRANSPORT: u8 = 0x5a;

/// A submission queue entry.
#[derive(Clone, Debug)]
pub(crate) struct Sqe(pub [u8; 64]);

impl Sqe {
    pub(crate) fn opcode(&self) -> u8 {
        self.0[0]
    }

    /// The FUSE field, which is 0 for a normal command.
    pub(crate) fn fuse(&self) -> u8 {
        self.0[1] & 3
    }

    pub(crate) fn cid(&self) -> u16 {
        u16_at(&self.0, 2)
    }

    pub(crate) fn nsid(&self) -> u32 {
        self.dword(1)
    }

    pub(crate) fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == fabrics::OPCODE).then_some(self.0[4])
    }

    pub(crate) fn dword(&self, index: usize) -> u32 {
        u32_at(&self.0, 4 * index)
    }

    /// The 64-bit field that begins at dword `index`.
    pub(crate) fn qword(&self, index: usize) -> u64 {
        u64_at(&self.0, 4 * index)
    }

    /// Length of the host's buffer in bytes.
    pub(crate) fn data_len(&self) -> u32 {
        self.dword(8)
    }

    /// True if the opcode's direction bits say that data goes to the controller.
    pub(crate) fn sends_data(&self) -> bool {
        self.fabrics_type().unwrap_or(self.opcode()) & 1 != 0
    }

    /// Checks the SGL descriptor against the `in_capsule` bytes that follow the entry.
    pub(crate) fn check_sgl(&self, in_capsule: u32) -> Result<(), Status> {
        match (self.0[39], self.data_len()) {
            (_, 0) if in_capsule == 0 => Ok(()),
            (_, len) if len > TRANSFER_BYTES_MAX => Err(Status::INVALID_FIELD),
            (SGL_TRANSPORT, _) if in_capsule == 0 => Ok(()),
            (SGL_IN_CAPSULE, _) if self.qword(6) != 0 => Err(Status::SGL_OFFSET_INVALID),
            (SGL_IN_CAPSULE, len) if len != in_capsule => Err(Status::SGL_LENGTH_INVALID),
            (SGL_IN_CAPSULE, _) if self.sends_data() => Ok(()),
            _ => Err(Status::SGL_TYPE_INVALID),
        }
    }
}
