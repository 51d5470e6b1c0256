//! Commands that need exclusive access to their blocks: COMPARE AND WRITE, ORWRITE and WRITE ATOMIC.

use lusd_scsi::*;

use crate::fixture::*;

const LAST: u64 = BLOCKS - 1;
/// Blocks per RADOS object.
const OBJECT: u64 = (4 << 20) / 512;
/// The advertised atomic write granularity, in blocks.
const UNIT: u64 = (16 << 10) / 512;

fn range(lba: u64, blocks: u64) -> Range {
    Range { offset: lba * 512, len: blocks * 512 }
}

fn compare_and_write(flags: u8, lba: u64, blocks: u8) -> [u8; 16] {
    cdb16(0x89, flags, lba, blocks.into())
}

fn write_atomic(lba: u64, blocks: u16) -> [u8; 16] {
    cdb16(0x9c, 0, lba, blocks.into())
}

#[test]
fn compare_and_write_of_n_blocks_takes_2n_blocks_of_data_out() {
    let fixture = Fixture::new();
    for (lba, blocks) in [(0, 1), (7, 128), (LAST, 1), (BLOCKS - 128, 128)] {
        let op = BlockOp::CompareAndWrite(range(lba, blocks));
        assert!(op.modifies());
        assert_eq!(op.exclusive_range(), Some(range(lba, blocks)));
        for flags in [0, 0x08, 0x10, 0x18] {
            let cdb = compare_and_write(flags, lba, blocks as u8);
            assert_eq!(fixture.op(&cdb), (op.clone(), 2 * blocks * 512, 0), "DPO and FUA are accepted");
        }
    }
    assert_eq!(fixture.error(&compare_and_write(0, LAST, 2)), CheckCondition::lba_out_of_range(BLOCKS));
    assert_eq!(fixture.error(&compare_and_write(0, u64::MAX, 1)), CheckCondition::lba_out_of_range(u64::MAX));
    assert_eq!(
        fixture.error(&compare_and_write(0, BLOCKS + 1, 0)),
        CheckCondition::lba_out_of_range(BLOCKS + 1)
    );
    assert_eq!(fixture.data(&compare_and_write(0, BLOCKS, 0)), [], "no blocks");
}

#[test]
fn compare_and_write_orwrite_and_write_atomic_refuse_data_out_of_the_wrong_length() {
    let fixture = Fixture::new();
    let cases = [
        (compare_and_write(0, 0, 2), 13, 2048),
        (compare_and_write(0, 0, 0), 13, 0),
        (cdb16(0x8b, 0, 0, 4), 10, 2048),
        (write_atomic(0, UNIT as u16), 12, UNIT * 512),
    ];
    for (cdb, at, len) in cases {
        for available in [0, 512, 1024, 2047, 2048, 2049, 4096, UNIT * 512, UNIT * 512 + 1] {
            let mut plan = fixture.plan(&cdb).unwrap();
            let expected = if available == len { Ok(len) } else { Err(invalid_cdb_field(at, None)) };
            assert_eq!(plan.limit_data_out(&fixture.lu, available), expected, "{cdb:02x?} {available}");
        }
    }
}

#[test]
fn compare_and_write_refuses_more_blocks_than_the_block_limits_page_advertises() {
    let small = Limits { object_bytes: 16 << 10, ..Limits::default() };
    for (config, max) in [
        (config(), 128),
        (LogicalUnitConfig { limits: small, ..config() }, 32),
        (LogicalUnitConfig { block_size: BlockSize::B4096, physical_block_exponent: 0, ..config() }, 16),
    ] {
        let fixture = Fixture::with(config);
        assert_eq!(fixture.data(&vpd(0xb0))[5], max);
        assert!(fixture.plan(&compare_and_write(0, 0, max)).is_ok());
        assert_eq!(fixture.error(&compare_and_write(0, 0, max + 1)), invalid_cdb_field(13, None));
    }
}

#[test]
fn compare_and_write_across_two_objects_or_stripe_units_is_refused() {
    for object in [8, 192, OBJECT] {
        let limits = Limits { object_bytes: object * 512, ..Limits::default() };
        let fixture = Fixture::with(LogicalUnitConfig { limits, ..config() });
        for (lba, blocks) in [(object - 1, 1), (object - 8, 8), (object, 8)] {
            assert!(fixture.plan(&compare_and_write(0, lba, blocks)).is_ok());
        }
        for (lba, blocks) in [(object - 1, 2), (2 * object - 7, 8)] {
            assert_eq!(fixture.error(&compare_and_write(0, lba, blocks)), invalid_cdb_field(2, None));
        }
    }
}

#[test]
fn orwrite_has_the_same_length_limits_as_write() {
    let fixture = Fixture::new();
    let op = BlockOp::OrWrite(range(5, 9));
    assert_eq!((op.modifies(), op.exclusive_range()), (true, Some(range(5, 9))));
    assert_eq!(fixture.op(&cdb16(0x8b, 0x18, 5, 9)), (op, 9 * 512, 0));
    assert_eq!(fixture.data(&cdb16(0x8b, 0, BLOCKS, 0)), []);
    let max = (MAX_TRANSFER_BYTES / 512) as u32;
    assert!(fixture.plan(&cdb16(0x8b, 0, 0, max)).is_ok());
    assert_eq!(fixture.error(&cdb16(0x8b, 0, 0, max + 1)), invalid_cdb_field(10, None));
    assert_eq!(fixture.error(&cdb16(0x8b, 0, LAST, 2)), CheckCondition::lba_out_of_range(BLOCKS));
}

#[test]
fn write_atomic_that_crosses_a_rados_object_boundary_is_refused() {
    let fixture = Fixture::new();
    for (lba, blocks) in
        [(0, UNIT), (0, OBJECT), (OBJECT - UNIT, UNIT), (OBJECT, OBJECT), (BLOCKS - UNIT, UNIT)]
    {
        let op = BlockOp::WriteAtomic(range(lba, blocks));
        assert_eq!((op.modifies(), op.exclusive_range()), (true, Some(range(lba, blocks))));
        assert_eq!(fixture.op(&write_atomic(lba, blocks as u16)), (op, blocks * 512, 0));
    }
    assert_eq!(
        fixture.error(&write_atomic(OBJECT - UNIT, 2 * UNIT as u16)),
        invalid_cdb_field(2, None),
        "two objects"
    );
    assert_eq!(fixture.error(&write_atomic(UNIT, OBJECT as u16)), invalid_cdb_field(2, None), "two objects");
    assert_eq!(
        fixture.error(&write_atomic(0, OBJECT as u16 + 1)),
        invalid_cdb_field(12, None),
        "more than announced"
    );
    assert_eq!(fixture.error(&write_atomic(LAST, 2)), CheckCondition::lba_out_of_range(BLOCKS));
    assert_eq!(fixture.data(&write_atomic(3, 0)), []);
    let mut boundary = write_atomic(0, 8);
    boundary[11] = 8;
    assert_eq!(fixture.error(&boundary), invalid_cdb_field(11, 3), "ATOMIC BOUNDARY");
}

#[test]
fn atomic_write_enforces_the_advertised_alignment_and_granularity() {
    for block_size in [BlockSize::B512, BlockSize::B4096] {
        let fixture = Fixture::with(LogicalUnitConfig { block_size, physical_block_exponent: 0, ..config() });
        let page = fixture.data(&vpd(0xb0));
        let field = |at: usize| u32::from_be_bytes(page[at..at + 4].try_into().unwrap()) as u16;
        let (alignment, granularity) = (u64::from(field(48)), field(52));
        assert!(alignment > 1 && granularity > 1);
        assert!(fixture.plan(&write_atomic(alignment, granularity)).is_ok());
        for lba in [1, alignment - 1, alignment + 1] {
            assert_eq!(
                fixture.error(&write_atomic(lba, granularity)),
                invalid_cdb_field(2, None),
                "LBA {lba}"
            );
        }
        for blocks in [1, granularity - 1, granularity + 1] {
            assert_eq!(
                fixture.error(&write_atomic(0, blocks)),
                invalid_cdb_field(12, None),
                "{blocks} blocks"
            );
        }
    }
}

#[test]
fn atomic_unit_divides_every_length_at_which_a_write_is_split() {
    const KIB: u64 = 1 << 10;
    for (object_bytes, journal_entry_bytes, unit, unit_of_large_blocks) in [
        (4096 * KIB, None, 16 * KIB, 16 * KIB),
        (8 * KIB, None, 8 * KIB, 8 * KIB),
        (4096 * KIB, Some(64 * KIB), 16 * KIB, 16 * KIB),
        (4 * KIB, Some(64 * KIB), 4 * KIB, 4 * KIB),
        (4096 * KIB, Some(24 * KIB), 8 * KIB, 8 * KIB),
        (4096 * KIB, Some(2 * KIB), 2 * KIB, 0),
        (4096 * KIB, Some(16 * KIB - 44), 0, 0),
        (4096 * KIB, Some(0), 0, 0),
        (4096 * KIB, Some(2 * MAX_TRANSFER_BYTES - 77), 16 * KIB, 16 * KIB),
    ] {
        let limits = Limits { object_bytes, journal_entry_bytes, ..Limits::default() };
        assert_eq!(limits.atomic_unit_bytes(BlockSize::B4096), unit_of_large_blocks, "{limits:?}");
        let page = Fixture::with(LogicalUnitConfig { limits, ..config() }).data(&vpd(0xb0));
        assert_eq!(page[44..56], (unit as u32 / 512).to_be_bytes().repeat(3), "{limits:?}");
    }
}

#[test]
fn atomic_commands_take_at_most_one_journal_entry() {
    for (entry_bytes, blocks, refused) in [(8192, 16, 32), (16_340, 31, 32), (49_152, 96, 128)] {
        let limits = Limits { journal_entry_bytes: Some(entry_bytes), ..Limits::default() };
        let fixture = Fixture::with(LogicalUnitConfig { limits, ..config() });
        assert_eq!(fixture.data(&vpd(0xb0))[5], blocks, "MAXIMUM COMPARE AND WRITE LENGTH");
        assert!(fixture.plan(&compare_and_write(0, 0, blocks)).is_ok());
        assert_eq!(fixture.error(&compare_and_write(0, 0, blocks + 1)), invalid_cdb_field(13, None));
        assert!(fixture.plan(&write_atomic(0, blocks.into())).is_ok());
        assert_eq!(fixture.error(&write_atomic(0, refused)), invalid_cdb_field(12, None));
    }
}

#[test]
fn journal_raises_a_unit_attention_only_if_it_changes_an_advertised_limit() {
    let lu = LogicalUnit::new(config(), AccessState::Standby).unwrap();
    for (journal_entry_bytes, is_raised) in [(Some(64 << 10), false), (Some(8192), true), (None, true)] {
        assert_eq!(lu.set_limits(Limits { journal_entry_bytes, ..lu.limits() }), Ok(is_raised));
    }
}

/// Models Linux (drivers/scsi/sd.c, block/blk-merge.c): each write is naturally aligned, its length is a power of two
/// between the granularity and the maximum, and adjacent writes are merged up to the maximum.
#[test]
fn atomic_writes_that_linux_may_merge_within_the_advertised_limits_are_all_accepted() {
    for object_kib in [4, 8, 16, 64, 96, 4096] {
        let limits = Limits { object_bytes: object_kib << 10, ..Limits::default() };
        let fixture = Fixture::with(LogicalUnitConfig { limits, ..config() });
        let page = fixture.data(&vpd(0xb0));
        let blocks = |at: usize| u64::from(u32::from_be_bytes(page[at..at + 4].try_into().unwrap()));
        let (max, alignment, granularity) = (blocks(44), blocks(48), blocks(52));
        assert!(max.is_power_of_two() && max % alignment == 0 && max % granularity == 0, "{object_kib} KiB");
        let object = limits.object_bytes / 512;
        for end in [object, 2 * object] {
            let (mut write, mut tried) = (granularity, 0);
            while write <= max {
                // Try every request that Linux could merge from writes of `write` blocks, and that ends at or crosses
                // the RADOS object boundary `end`.
                for merged in (write..=max).step_by(write as usize) {
                    let first = (end - merged).next_multiple_of(write);
                    for lba in (first..end).step_by(write as usize) {
                        assert!(fixture.plan(&write_atomic(lba, merged as u16)).is_ok(), "{lba} {merged}");
                        tried += 1;
                    }
                }
                write *= 2;
            }
            assert!(tried > 0);
        }
    }
}

#[test]
fn two_byte_ranges_overlap_exactly_if_they_share_a_byte() {
    for (other, expected) in
        [((0, 8), false), ((0, 9), true), ((8, 1), true), ((15, 9), true), ((16, 1), false)]
    {
        assert_eq!(range(8, 8).overlaps(&range(other.0, other.1)), expected);
        assert_eq!(range(other.0, other.1).overlaps(&range(8, 8)), expected);
    }
}
