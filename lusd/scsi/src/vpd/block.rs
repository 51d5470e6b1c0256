//! Block Limits, Block Device Characteristics, Logical Block Provisioning (SBC-3).

use crate::lu::{THRESHOLD_RANGE_TENTHS, threshold_exponent};
use crate::{LogicalUnit, TargetPort};

/// PAGE LENGTH of the Block Limits (B0h) and Block Device Characteristics (B1h) VPD pages.
const PAGE_BYTES: usize = 0x3c;

/// Block Limits page (B0h). Offsets in the standard include the 4-byte header, hence the `- 4`.
pub(super) fn limits(lu: &LogicalUnit, _: &TargetPort) -> Vec<u8> {
    const WSNZ: u8 = 0x01;
    const UGAVALID: u32 = 1 << 31;
    let limits = lu.limits();
    let shift = lu.block_size().shift();
    let blocks = |bytes: u64| (bytes >> shift) as u32;
    let mut body = vec![0; PAGE_BYTES];
    body[0] = WSNZ;
    body[5 - 4] = blocks(limits.compare_and_write_bytes_max()) as u8;
    let granularity = blocks(limits.optimal_granularity_bytes) as u16;
    body[6 - 4..8 - 4].copy_from_slice(&granularity.to_be_bytes());
    put(&mut body, 8, blocks(limits.transfer_bytes_max));
    put(&mut body, 12, blocks(limits.object_bytes.min(limits.transfer_bytes_max)));
    // MAXIMUM PREFETCH LENGTH stays 0: no limit is reported.
    if lu.is_thin() {
        put(&mut body, 20, blocks(limits.unmap_bytes_max));
        put(&mut body, 24, limits.unmap_descriptors_max);
        put(&mut body, 28, blocks(limits.object_bytes));
        put(&mut body, 32, UGAVALID); // UNMAP GRANULARITY ALIGNMENT 0: objects begin at LBA 0
    }
    let write_same = limits.write_same_bytes_max >> shift;
    body[36 - 4..44 - 4].copy_from_slice(&write_same.to_be_bytes());
    // MAXIMUM ATOMIC TRANSFER LENGTH, ATOMIC ALIGNMENT and ATOMIC TRANSFER LENGTH GRANULARITY. Atomic boundaries are
    // not supported, so their fields stay 0.
    for at in [44, 48, 52] {
        put(&mut body, at, blocks(limits.atomic_unit_bytes(lu.block_size())));
    }
    body
}

fn put(body: &mut [u8], at: usize, value: u32) {
    body[at - 4..at].copy_from_slice(&value.to_be_bytes());
}

/// Block Device Characteristics page (B1h).
pub(super) fn characteristics(_: &LogicalUnit, _: &TargetPort) -> Vec<u8> {
    /// MEDIUM ROTATION RATE for a non-rotating medium. Many disks serve one image in parallel, so hosts should not sort
    /// requests by LBA.
    const NON_ROTATING: u16 = 0x0001;
    /// WABEREQ 01b: after SANITIZE BLOCK ERASE, reads succeed without a prior write.
    const READ_AFTER_BLOCK_ERASE: u8 = 0x40;
    let mut body = vec![0; PAGE_BYTES];
    body[..2].copy_from_slice(&NON_ROTATING.to_be_bytes());
    body[7 - 4] = READ_AFTER_BLOCK_ERASE;
    body
}

/// Logical Block Provisioning page (B2h).
pub(super) fn provisioning(lu: &LogicalUnit, _: &TargetPort) -> Vec<u8> {
    const LBPU: u8 = 0x80;
    const LBPWS: u8 = 0x40;
    const LBPWS10: u8 = 0x20;
    const LBPRZ: u8 = 0x04;
    const FULLY_PROVISIONED: u8 = 0;
    const THIN: u8 = 2;
    if !lu.is_thin() {
        return vec![0, 0, FULLY_PROVISIONED, 0];
    }
    // Zero in both fields means that thresholds are not supported.
    let (exponent, range) = match lu.soft_threshold_percent() {
        Some(_) => (threshold_exponent(lu.block_size().shift()), THRESHOLD_RANGE_TENTHS),
        None => (0, 0),
    };
    // ANC_SUP and DP stay 0: there is no anchoring and no provisioning group descriptor.
    vec![exponent, LBPU | LBPWS | LBPWS10 | LBPRZ, THIN, range]
}
