//! Per-command limits, which are advertised in the Block Limits VPD page and enforced (SBC-3).

use super::BlockSize;

/// Transfer limits and I/O geometry of a logical unit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Contiguous image bytes per RADOS object. An object is the unit of deallocation (OPTIMAL UNMAP GRANULARITY), the
    /// largest transfer served by one OSD (OPTIMAL TRANSFER LENGTH), and the largest atomic write.
    pub object_bytes: u64,
    /// The data in one entry of the image's RBD journal, if it has one. librbd splits a longer write at multiples of this
    /// length from the write's start, and the next owner may replay only the first entries.
    pub journal_entry_bytes: Option<u64>,
    /// OPTIMAL TRANSFER LENGTH GRANULARITY. The default of 64 KiB is the largest allocation unit that deployed
    /// BlueStore OSDs use, and the minimum I/O size that the kernel's rbd client announces.
    pub optimal_granularity_bytes: u64,
    /// MAXIMUM TRANSFER LENGTH of READ, WRITE, VERIFY and similar commands. Bounds the memory that one command needs.
    pub transfer_bytes_max: u64,
    /// MAXIMUM WRITE SAME LENGTH. Limits how long one WRITE SAME command can take.
    pub write_same_bytes_max: u64,
    /// MAXIMUM UNMAP LBA COUNT: the limit for the total size of all descriptors in one UNMAP command. Limits how long
    /// the command can take.
    pub unmap_bytes_max: u64,
    /// MAXIMUM UNMAP BLOCK DESCRIPTOR COUNT: bounds the parameter list and the number of backend operations.
    pub unmap_descriptors_max: u32,
}

/// Upper bound and default of [`Limits::transfer_bytes_max`]. Hosts split larger requests, and the daemon keeps each
/// command's data in one contiguous buffer.
pub const MAX_TRANSFER_BYTES: u64 = 8 << 20;
/// Default object size of RBD.
const OBJECT_BYTES_DEFAULT: u64 = 4 << 20;
/// The data in a journal entry with the daemon's settings, and the limit of COMPARE AND WRITE. Such a journal therefore changes
/// no advertised limit. 128 blocks fit the 8-bit field.
const JOURNAL_ENTRY_BYTES: u64 = 64 << 10;
/// Upper bound of the atomic unit: InnoDB's page size, which is also the cluster size of file systems tuned for it.
const PAGE_BYTES: u64 = 16 << 10;
/// Largest block count that the 32-bit fields of the Block Limits page can hold.
const BLOCK_COUNT_FIELD_MAX: u64 = u32::MAX as u64;

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            object_bytes: OBJECT_BYTES_DEFAULT,
            journal_entry_bytes: None,
            optimal_granularity_bytes: 64 << 10,
            transfer_bytes_max: MAX_TRANSFER_BYTES,
            write_same_bytes_max: 16 << 20,
            // 2^20 blocks of 512 bytes: 128 objects of the default size.
            unmap_bytes_max: 512 << 20,
            unmap_descriptors_max: 256,
        }
    }
}

/// Bytes of the UNMAP parameter list header (SBC-3).
pub(crate) const UNMAP_HEADER_BYTES: usize = 8;
/// Bytes of an UNMAP block descriptor.
pub(crate) const UNMAP_DESCRIPTOR_BYTES: usize = 16;
/// Maximum number of descriptors that the parameter list's 16-bit length fields can describe.
const UNMAP_DESCRIPTORS_ON_WIRE: u32 =
    ((u16::MAX as usize - UNMAP_HEADER_BYTES) / UNMAP_DESCRIPTOR_BYTES) as u32;

impl Limits {
    /// The journal's entry length, if the journal can split a write.
    fn journal_split(&self) -> Option<u64> {
        self.journal_entry_bytes.filter(|bytes| *bytes < self.transfer_bytes_max)
    }

    /// Returns these limits without the differences that no host can see.
    pub(crate) fn advertised(self) -> Limits {
        let is_visible = |bytes: &u64| *bytes == 0 || !bytes.is_multiple_of(JOURNAL_ENTRY_BYTES);
        Limits { journal_entry_bytes: self.journal_split().filter(is_visible), ..self }
    }

    /// The longest write that fits one RADOS object, one journal entry and one transfer, in bytes.
    pub fn unsplit_bytes_max(&self) -> u64 {
        self.object_bytes.min(self.journal_split().unwrap_or(self.transfer_bytes_max))
    }

    /// MAXIMUM COMPARE AND WRITE LENGTH in bytes. The command transfers twice as much.
    pub(crate) fn compare_and_write_bytes_max(&self) -> u64 {
        self.unsplit_bytes_max().min(JOURNAL_ENTRY_BYTES).min(self.transfer_bytes_max / 2)
    }

    /// The longest WRITE ATOMIC in bytes, whose TRANSFER LENGTH field has 16 bits. It exceeds the advertised length, because
    /// libiscsi's conformance tests write 256 blocks, whatever is advertised.
    pub(crate) fn atomic_bytes_max(&self, block_size: BlockSize) -> u64 {
        self.unsplit_bytes_max().min(u64::from(u16::MAX) << block_size.shift())
    }

    /// The atomic unit in bytes. If any write begins at a multiple of it, a crash leaves each whole unit of that write old or
    /// new. It is 0 if a crash can tear a block.
    ///
    /// It is advertised as MAXIMUM ATOMIC TRANSFER LENGTH, ATOMIC ALIGNMENT and ATOMIC TRANSFER LENGTH GRANULARITY. Linux 6.11
    /// and later merges adjacent atomic writes up to the maximum, regardless of where the result starts. Advertising one
    /// length prevents merging, so no WRITE ATOMIC crosses an object boundary.
    pub fn atomic_unit_bytes(&self, block_size: BlockSize) -> u64 {
        // The lowest set bit is the largest power of two that divides every length at which a write is split.
        let splits = PAGE_BYTES | self.object_bytes | self.journal_split().unwrap_or(0);
        let unit = (1u64 << splits.trailing_zeros()).min(1 << self.unsplit_bytes_max().max(1).ilog2());
        if unit < block_size.bytes() { 0 } else { unit }
    }

    /// True if every size limit is a nonzero multiple of the block size, and every limit fits its field in the Block
    /// Limits VPD page.
    pub(crate) fn fits(&self, block_bytes: u64) -> bool {
        let in_blocks = [
            self.object_bytes,
            self.optimal_granularity_bytes,
            self.transfer_bytes_max,
            self.write_same_bytes_max,
            self.unmap_bytes_max,
        ];
        in_blocks.iter().all(|bytes| {
            *bytes > 0 && bytes.is_multiple_of(block_bytes) && bytes / block_bytes <= BLOCK_COUNT_FIELD_MAX
        }) && self.transfer_bytes_max <= MAX_TRANSFER_BYTES
            && self.optimal_granularity_bytes / block_bytes <= u64::from(u16::MAX)
            && (1..=UNMAP_DESCRIPTORS_ON_WIRE).contains(&self.unmap_descriptors_max)
    }
}
