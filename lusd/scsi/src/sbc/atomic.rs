//! COMPARE AND WRITE, ORWRITE (16) and WRITE ATOMIC (16), which need exclusive access to their blocks (SBC-3 5.2, 5.8;
//! SBC-4 5.47). FUA and DPO are handled as in [`super::rw`]. These commands cannot be executed in part, so data-out
//! must have exactly the length that the CDB specifies.

use super::Extent;
use crate::block::{BlockOp, Range};
use crate::cdb::Cdb;
use crate::plan::{Plan, Unit};
use crate::sense::CheckCondition;

/// CDB offset of NUMBER OF LOGICAL BLOCKS in COMPARE AND WRITE.
const CAW_LENGTH_AT: u16 = 13;
/// CDB offset of LOGICAL BLOCK ADDRESS.
const LBA_AT: u16 = 2;

/// Fails if `range` crosses the boundary of an object or a stripe unit. RADOS writes are atomic only within one object.
fn within_one_object(range: Range, unit: Unit<'_>) -> Result<Range, CheckCondition> {
    let object = unit.lu.limits().object_bytes;
    if range.offset / object == (range.end() - 1) / object {
        Ok(range)
    } else {
        Err(CheckCondition::invalid_field(LBA_AT, None))
    }
}

/// Plans COMPARE AND WRITE. Data-out holds the blocks to compare, then the blocks to write. A length of zero is valid
/// (SBC-3 5.2), but only without data-out. The Block Limits VPD page has no field for the alignment that keeps a range
/// within one object.
pub(crate) fn compare_and_write(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    let blocks = u64::from(cdb.u8(usize::from(CAW_LENGTH_AT)));
    let extent = Extent { lba: cdb.u64(usize::from(LBA_AT)), blocks, length_at: CAW_LENGTH_AT };
    let plan = match extent.within(unit.lu, unit.lu.limits().compare_and_write_bytes_max())? {
        Some(range) => {
            Plan::block(BlockOp::CompareAndWrite(within_one_object(range, unit)?), 2 * range.len, 0)
        }
        None => Plan::done(),
    };
    Ok(plan.exactly(CAW_LENGTH_AT))
}

pub(crate) fn orwrite_16(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    let extent = Extent::of_16(cdb);
    Ok(match extent.within(unit.lu, unit.lu.transfer_bytes_max())? {
        Some(range) => Plan::block(BlockOp::OrWrite(range), range.len, 0).exactly(extent.length_at),
        None => Plan::done(),
    })
}

/// Plans WRITE ATOMIC (16). A host that respects the advertised limits never crosses an object boundary
/// ([`Limits::atomic_unit_bytes`](crate::Limits::atomic_unit_bytes)). The command table treats ATOMIC
/// BOUNDARY as reserved (MAXIMUM ATOMIC BOUNDARY SIZE is 0).
pub(crate) fn write_atomic_16(cdb: &Cdb, unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    const LENGTH_AT: u16 = 12;
    let blocks = u64::from(cdb.u16(usize::from(LENGTH_AT)));
    let extent = Extent { lba: cdb.u64(usize::from(LBA_AT)), blocks, length_at: LENGTH_AT };
    let (limits, block_size) = (unit.lu.limits(), unit.lu.block_size());
    let Some(range) = extent.within(unit.lu, limits.atomic_bytes_max(block_size))? else {
        return Ok(Plan::done());
    };
    // The Block Limits VPD page advertises this length as both ATOMIC ALIGNMENT and ATOMIC TRANSFER LENGTH GRANULARITY.
    // There, 0 means no requirement.
    let atomic_unit = limits.atomic_unit_bytes(block_size).max(1);
    if !range.offset.is_multiple_of(atomic_unit) {
        return Err(CheckCondition::invalid_field(LBA_AT, None));
    }
    if !range.len.is_multiple_of(atomic_unit) {
        return Err(CheckCondition::invalid_field(LENGTH_AT, None));
    }
    Ok(Plan::block(BlockOp::WriteAtomic(within_one_object(range, unit)?), range.len, 0).exactly(LENGTH_AT))
}
