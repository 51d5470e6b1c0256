//! The commands of the hosts. Each one that changes a disk carries a number, by which the disk reports it.

use lus_load::nvme::request::{Request, op};

use crate::data_path::disk::{
    BLOCK_BYTES, KEY_EXTENT, NVME_EXTENT_BYTES, ZEROED_BLOCKS_MIN, nvme_lba, pattern, source_lba,
};

/// Statuses: the type in the high byte, the code in the low byte.
pub(super) mod status {
    pub(crate) const SUCCESS: u16 = 0;
    pub(crate) const INVALID_FIELD: u16 = 0x002;
    pub(crate) const FAILED_FUSED: u16 = 0x009;
    pub(crate) const INVALID_NAMESPACE: u16 = 0x00b;
    pub(crate) const WRITE_PROTECTED: u16 = 0x020;
    pub(crate) const RESERVATION_CONFLICT: u16 = 0x083;

    pub(crate) fn is_path_error(status: u16) -> bool {
        status >> 8 == 3
    }
}

/// The reservation commands: an opcode, and fields of dword 10.
pub(super) mod reservation {
    pub(crate) const REGISTER: u8 = 0x0d;
    pub(crate) const REPLACE_ANY_KEY: u32 = 0x0a;
    pub(crate) const ACQUIRE: u8 = 0x11;
    pub(crate) const PREEMPT: u32 = 1;
    pub(crate) const PREEMPT_AND_ABORT: u32 = 2;
    pub(crate) const WRITE_EXCLUSIVE_REGISTRANTS_ONLY: u32 = 3 << 8;
    pub(crate) const RELEASE: u8 = 0x15;
    pub(crate) const CLEAR: u32 = 1;
}

pub(super) fn reserve(opcode: u8, nsid: u32, fields: u32, keys: [u64; 2]) -> Request {
    Request::new(opcode, nsid).dword(10, fields).writing(keys.map(u64::to_le_bytes).concat())
}

fn fused(mut request: Request, half: u8) -> Request {
    request.entry[1] |= half;
    request
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Read,
    /// Writes this many blocks.
    Write(u32),
    WriteZeroes,
    Deallocate,
    /// A fused Compare and Write of one block, which expects this number.
    CompareAndWrite(u64),
    /// Copies two ranges of one block from this disk, which has this namespace ID.
    Copy {
        disk: usize,
        nsid: u32,
    },
    /// Makes the number the host's key.
    ReplaceKey,
    /// The same, but only if the host has no key.
    Register,
}

impl Op {
    /// A Copy from the second disk, for workloads that change no namespace ID.
    pub(super) const COPY: Self = Self::Copy { disk: 1, nsid: 2 };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Command {
    pub(super) op: Op,
    pub(super) disk: usize,
    pub(super) extent: usize,
    pub(super) number: u64,
}

impl Command {
    /// Returns the extent under which the disk logs the command.
    pub(super) fn place(self) -> usize {
        match self.op {
            Op::ReplaceKey | Op::Register => KEY_EXTENT,
            _ => self.extent,
        }
    }

    pub(super) fn lba(self) -> u64 {
        nvme_lba(self.extent)
    }

    /// Returns the first half of a fused command.
    pub(super) fn compare(self, nsid: u32) -> Option<Request> {
        let Op::CompareAndWrite(expected) = self.op else { return None };
        let data = pattern(self.disk, expected, BLOCK_BYTES);
        Some(fused(Request::blocks(op::COMPARE, nsid, self.lba(), 1).writing(data), 1))
    }

    /// Returns the command, or the second half of a fused one.
    pub(super) fn request(self, nsid: u32) -> Request {
        let (lba, zeroed) = (self.lba(), (ZEROED_BLOCKS_MIN + self.number) as u32);
        assert!(zeroed as usize * BLOCK_BYTES <= NVME_EXTENT_BYTES, "the number does not fit into a length");
        match self.op {
            Op::Read => Request::blocks(op::READ, nsid, lba, 1).reading(BLOCK_BYTES as u32),
            Op::Write(blocks) => {
                let data = pattern(self.disk, self.number, blocks as usize * BLOCK_BYTES);
                Request::blocks(op::WRITE, nsid, lba, blocks).writing(data)
            }
            Op::CompareAndWrite(_) => fused(Self { op: Op::Write(1), ..self }.request(nsid), 2),
            Op::WriteZeroes => Request::blocks(op::WRITE_ZEROES, nsid, lba, zeroed),
            Op::Deallocate => {
                const ATTRIBUTE_DEALLOCATE: u32 = 4;
                let range = [&[0; 4][..], &zeroed.to_le_bytes(), &lba.to_le_bytes()].concat();
                Request::new(op::DATASET_MANAGEMENT, nsid).dword(11, ATTRIBUTE_DEALLOCATE).writing(range)
            }
            Op::Copy { disk, nsid: source } => {
                Request::copy(nsid, lba, &[(source, source_lba(disk, self.number), 1); 2])
            }
            Op::ReplaceKey => {
                reserve(reservation::REGISTER, nsid, reservation::REPLACE_ANY_KEY, [0, self.number])
            }
            Op::Register => reserve(reservation::REGISTER, nsid, 0, [0, self.number]),
        }
    }
}
