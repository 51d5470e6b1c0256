//! Block commands: ranges, limits, flags and parameter lists.

use lusd_scsi::*;

use crate::fixture::*;

const LAST: u64 = BLOCKS - 1;

fn range(lba: u64, blocks: u64) -> Range {
    Range { offset: lba * 512, len: blocks * 512 }
}

type Build = fn(u64, u64) -> [u8; 16];

/// Columns: name, CDB builder (LBA, blocks), largest block count that fits the CDB, whether the command writes.
const TRANSFERS: [(&str, Build, u64, bool); 14] = [
    ("READ (10)", |lba, n| cdb10(0x28, 0, lba as u32, n as u16), 0xffff, false),
    ("READ (12)", |lba, n| cdb12(0xa8, 0, lba as u32, n as u32), 0xffff_ffff, false),
    ("READ (16)", |lba, n| cdb16(0x88, 0, lba, n as u32), 0xffff_ffff, false),
    ("WRITE (10)", |lba, n| cdb10(0x2a, 0, lba as u32, n as u16), 0xffff, true),
    ("WRITE (12)", |lba, n| cdb12(0xaa, 0, lba as u32, n as u32), 0xffff_ffff, true),
    ("WRITE (16)", |lba, n| cdb16(0x8a, 0, lba, n as u32), 0xffff_ffff, true),
    ("WRITE AND VERIFY (10)", |lba, n| cdb10(0x2e, 0, lba as u32, n as u16), 0xffff, true),
    ("WRITE AND VERIFY (12)", |lba, n| cdb12(0xae, 0, lba as u32, n as u32), 0xffff_ffff, true),
    ("WRITE AND VERIFY (16)", |lba, n| cdb16(0x8e, 0, lba, n as u32), 0xffff_ffff, true),
    ("VERIFY (10)", |lba, n| cdb10(0x2f, 0, lba as u32, n as u16), 0xffff, false),
    ("VERIFY (12)", |lba, n| cdb12(0xaf, 0, lba as u32, n as u32), 0xffff_ffff, false),
    ("VERIFY (16)", |lba, n| cdb16(0x8f, 0, lba, n as u32), 0xffff_ffff, false),
    ("READ (6)", |lba, n| cdb6(0x08, lba as u32, n as u8), 0xff, false),
    ("WRITE (6)", |lba, n| cdb6(0x0a, lba as u32, n as u8), 0xff, true),
];

fn length_at(name: &str) -> u16 {
    match name {
        name if name.ends_with("(6)") => 4,
        name if name.ends_with("(10)") => 7,
        name if name.ends_with("(12)") => 6,
        _ => 10,
    }
}

#[test]
fn read_write_and_verify_past_the_last_block_get_lba_out_of_range() {
    for (fixture, bytes) in [(Fixture::new(), 512), (Fixture::with_4k_blocks(), 4096)] {
        let end = fixture.lu.blocks();
        for (name, cdb, _, writes) in TRANSFERS {
            for (lba, blocks) in [(0, 1), (1, 8), (end - 1, 1), (end - 2, 2)] {
                let (op, transfer_out, transfer_in) = fixture.op(&cdb(lba, blocks));
                assert_eq!(op.ranges(), [Range { offset: lba * bytes, len: blocks * bytes }], "{name}");
                assert_eq!(op.modifies(), writes, "{name}");
                let moved = if name.starts_with("VERIFY") { 0 } else { blocks * bytes };
                assert_eq!(transfer_out, if writes { moved } else { 0 }, "{name}");
                assert_eq!(transfer_in, if writes { 0 } else { moved }, "{name}");
            }
            // The sense data reports the first LBA that is out of range.
            assert_eq!(fixture.error(&cdb(end, 1)), CheckCondition::lba_out_of_range(end), "{name}");
            assert_eq!(fixture.error(&cdb(end - 1, 2)), CheckCondition::lba_out_of_range(end), "{name}");
            assert_eq!(fixture.error(&cdb(end + 9, 1)), CheckCondition::lba_out_of_range(end + 9), "{name}");
        }
    }
}

#[test]
fn zero_length_transfer_fails_only_beyond_the_capacity() {
    let fixture = Fixture::new();
    for (name, cdb, _, _) in TRANSFERS.iter().filter(|case| !case.0.ends_with("(6)")) {
        for lba in [0, LAST, BLOCKS] {
            assert_eq!(data(fixture.plan(&cdb(lba, 0)).unwrap()), [], "{name}");
        }
        for lba in [BLOCKS + 1, 0x8000_0000, 0xffff_ffff] {
            assert_eq!(fixture.error(&cdb(lba, 0)), CheckCondition::lba_out_of_range(lba), "{name}");
        }
    }
    assert_eq!(fixture.op(&cdb6(0x08, 5, 0)), (BlockOp::Read(range(5, 256)), 0, 256 * 512));
    assert_eq!(fixture.op(&cdb6(0x0a, 5, 0)).1, 256 * 512);
}

#[test]
fn largest_lba_of_each_cdb_size_is_decoded() {
    let fixture = Fixture::with(LogicalUnitConfig { capacity_bytes: u64::MAX, ..config() });
    let blocks = fixture.lu.blocks();
    assert_eq!(blocks, (1 << 55) - 1, "a partial last block is not counted");
    assert_eq!(fixture.op(&cdb6(0x08, 0x1f_ffff, 1)).0, BlockOp::Read(range(0x1f_ffff, 1)));
    assert_eq!(fixture.op(&cdb10(0x28, 0, u32::MAX, 1)).0, BlockOp::Read(range(u32::MAX.into(), 1)));
    assert_eq!(fixture.op(&cdb12(0xa8, 0, u32::MAX, 1)).0, BlockOp::Read(range(u32::MAX.into(), 1)));
    assert_eq!(fixture.op(&cdb16(0x88, 0, blocks - 1, 1)).0, BlockOp::Read(range(blocks - 1, 1)));
    assert_eq!(
        fixture.error(&cdb16(0x88, 0, u64::MAX, u32::MAX)),
        CheckCondition::lba_out_of_range(u64::MAX)
    );
    assert_eq!(fixture.error(&cdb16(0x88, 0, blocks, 1)), CheckCondition::lba_out_of_range(blocks));
}

#[test]
fn transfers_beyond_the_announced_maximum_are_refused() {
    for (fixture, bytes) in [(Fixture::new(), 512), (Fixture::with_4k_blocks(), 4096)] {
        let blocks_max = MAX_TRANSFER_BYTES / bytes;
        for (name, cdb, cdb_blocks_max, _) in TRANSFERS {
            if blocks_max < cdb_blocks_max {
                assert!(fixture.plan(&cdb(0, blocks_max)).is_ok(), "{name}");
                assert_eq!(
                    fixture.error(&cdb(0, blocks_max + 1)),
                    invalid_cdb_field(length_at(name), None),
                    "{name}"
                );
            }
        }
    }
}

#[test]
fn lu_with_4096_byte_blocks_converts_lbas_and_lengths_to_bytes_with_that_block_size() {
    let fixture = Fixture::with_4k_blocks();
    assert_eq!(fixture.lu.blocks(), BLOCKS / 8);
    let expected = Range { offset: 3 << 12, len: 2 << 12 };
    assert_eq!(fixture.op(&cdb10(0x28, 0, 3, 2)), (BlockOp::Read(expected), 0, 2 << 12));
    let end = BLOCKS / 8;
    assert_eq!(fixture.error(&cdb10(0x28, 0, end as u32, 1)), CheckCondition::lba_out_of_range(end));
    assert_eq!(fixture.plan(&cdb16(0x93, 0, 0, 1)).unwrap().transfer_out, 4096);
    let zeroes = fixture.finish(&cdb16(0x93, 0, 5, 3), &[0; 4096]);
    let range = Range { offset: 5 << 12, len: 3 << 12 };
    assert_eq!(zeroes, Ok(NextStep::Block(BlockOp::WriteZeroes { range, may_unmap: true })));
    assert_eq!(
        fixture.finish(&cdb16(0x93, 0, 5, 3), &[1; 4096]),
        Ok(NextStep::Block(BlockOp::WriteSame(range)))
    );
    let unmapped = send_unmap(&fixture, &unmap_list(&[(5, 3)]));
    assert_eq!(unmapped, Ok(NextStep::Block(BlockOp::Unmap([range].into_iter().collect()))));
    let (compare, moved, _) = fixture.op(&cdb10(0x2f, 0b110, 5, 3));
    assert_eq!((compare.ranges(), moved), (&[range][..], 4096));
    // Short write data is rounded down to a multiple of 4096 bytes, not of 512.
    for (available, wanted) in [(4096 + 512, 4096), (4096, 4096), (512, 0)] {
        let mut plan = fixture.plan(&cdb10(0x2a, 0, 0, 2)).unwrap();
        assert_eq!(plan.limit_data_out(&fixture.lu, available), Ok(wanted));
        let written = match &plan.step {
            Step::Block(BlockOp::Write { range, .. }) => range.len,
            Step::Reply(data) if data.is_empty() => 0,
            other => panic!("{other:?}"),
        };
        assert_eq!((written, plan.transfer_out), (wanted, 2 << 12));
    }
}

#[test]
fn fua_and_dpo_are_accepted_and_protection_bits_are_refused() {
    let fixture = Fixture::new();
    let write = |cdb: [u8; 16]| match fixture.op(&cdb).0 {
        BlockOp::Write { fua, .. } => fua,
        op => panic!("{op:?}"),
    };
    for (flags, fua) in [(0x00, false), (0x08, true), (0x10, false), (0x18, true)] {
        assert_eq!(write(cdb10(0x2a, flags, 0, 1)), fua);
        assert_eq!(write(cdb12(0xaa, flags, 0, 1)), fua);
        assert_eq!(write(cdb16(0x8a, flags, 0, 1)), fua);
        assert!(fixture.plan(&cdb10(0x28, flags, 0, 1)).is_ok());
    }
    for protect in 1..8u8 {
        let high_bit = 7 - (protect << 5).leading_zeros() as u8;
        for opcode in [0x28, 0x2a, 0x2e, 0x2f, 0x41] {
            assert_eq!(
                fixture.error(&cdb10(opcode, protect << 5, 0, 1)),
                invalid_cdb_field(1, high_bit),
                "{opcode:02x}"
            );
        }
    }
    // GROUP NUMBER is accepted and ignored.
    let mut cdb = cdb10(0x28, 0, 0, 1);
    cdb[6] = 0x1f;
    assert!(fixture.plan(&cdb).is_ok());
}

#[test]
fn bytchk_field_selects_whether_verify_compares_nothing_all_blocks_or_one_repeated_block() {
    let fixture = Fixture::new();
    for verify in
        [|flags| cdb10(0x2f, flags, 4, 3), |flags| cdb12(0xaf, flags, 4, 3), |flags| cdb16(0x8f, flags, 4, 3)]
            as [fn(u8) -> [u8; 16]; 3]
    {
        let range = range(4, 3);
        assert_eq!(fixture.op(&verify(0)), (BlockOp::VerifyMedium(range), 0, 0));
        let blocks = BlockOp::Compare { range, comparand: Comparand::Blocks };
        assert_eq!(fixture.op(&verify(0b010)), (blocks, 3 * 512, 0));
        assert_eq!(fixture.error(&verify(0b100)), invalid_cdb_field(1, 2));
        let one = BlockOp::Compare { range, comparand: Comparand::OneBlock };
        assert_eq!(fixture.op(&verify(0b110)), (one, 512, 0));
    }
    for write_and_verify in
        [|flags| cdb10(0x2e, flags, 4, 3), |flags| cdb12(0xae, flags, 4, 3), |flags| cdb16(0x8e, flags, 4, 3)]
            as [fn(u8) -> [u8; 16]; 3]
    {
        for (flags, compare) in [(0, false), (0b010, true), (0x10, false)] {
            let op = BlockOp::WriteVerify { range: range(4, 3), compare };
            assert_eq!(fixture.op(&write_and_verify(flags)), (op, 3 * 512, 0));
        }
        assert_eq!(fixture.error(&write_and_verify(0b100)), invalid_cdb_field(1, 2));
        assert_eq!(fixture.error(&write_and_verify(0b110)), invalid_cdb_field(1, 2));
    }
}

#[test]
fn synchronize_cache_and_stop_flush_but_prefetch_and_start_do_not() {
    let fixture = Fixture::new();
    for (ten, sixteen, flushes) in [(0x35, 0x91, true), (0x34, 0x90, false)] {
        for (lba, blocks) in [(0, 0), (5, 7), (LAST, 1), (BLOCKS, 0)] {
            for plan in [
                fixture.plan(&cdb10(ten, 0x02, lba as u32, blocks)),
                fixture.plan(&cdb16(sixteen, 0x02, lba, blocks.into())),
            ] {
                let step = plan.unwrap().step;
                assert_eq!(step == Step::Block(BlockOp::Flush), flushes);
                assert_eq!(step == Step::Reply(bytes::Bytes::new()), !flushes);
            }
        }
        let beyond = CheckCondition::lba_out_of_range(BLOCKS);
        assert_eq!(fixture.error(&cdb10(ten, 0, LAST as u32, 2)), beyond);
        assert_eq!(fixture.error(&cdb16(sixteen, 0, LAST, 2)), beyond);
    }
    // SYNCHRONIZE CACHE accepts the SYNC_NV bit.
    assert_eq!(fixture.op(&cdb10(0x35, 0x04, 0, 0)).0, BlockOp::Flush);
    let start_stop = |immed: u8, byte_4| cdb6(0x1b, u32::from(immed) << 16, byte_4);
    assert_eq!(fixture.op(&start_stop(0, 0)).0, BlockOp::Flush, "stop");
    assert_eq!(fixture.op(&start_stop(1, 0)).0, BlockOp::Flush, "stop, IMMED");
    assert_eq!(fixture.data(&start_stop(0, 0x01)), [], "start");
    assert_eq!(fixture.data(&start_stop(0, 0x04)), [], "stop, NO_FLUSH");
    assert_eq!(fixture.error(&start_stop(0, 0x02)), invalid_cdb_field(4, 1), "eject");
    assert_eq!(fixture.error(&start_stop(0, 0x03)), invalid_cdb_field(4, 1), "load");
    for power_condition in 1..16u8 {
        let high_bit = 7 - (power_condition << 4).leading_zeros() as u8;
        assert_eq!(fixture.error(&start_stop(0, power_condition << 4)), invalid_cdb_field(4, high_bit));
    }
    assert!(fixture.plan(&cdb6(0x00, 0, 0)).is_ok(), "a stopped unit stays ready");
}

#[test]
fn write_same_of_a_zero_block_becomes_write_zeroes() {
    let fixture = Fixture::new();
    let zeroes = |may_unmap| NextStep::Block(BlockOp::WriteZeroes { range: range(8, 16), may_unmap });
    let mut pattern = [0; 512];
    for unmap in [0, 0x08] {
        for cdb in [cdb10(0x41, unmap, 8, 16), cdb16(0x93, unmap, 8, 16)] {
            pattern[511] = 0;
            assert_eq!(fixture.finish(&cdb, &pattern), Ok(zeroes(true)));
            pattern[511] = 1;
            let same = NextStep::Block(BlockOp::WriteSame(range(8, 16)));
            assert_eq!(fixture.finish(&cdb, &pattern), Ok(same));
        }
    }
    for unmap in [0, 0x08] {
        let op = BlockOp::WriteZeroes { range: range(8, 16), may_unmap: true };
        assert_eq!(fixture.op(&cdb16(0x93, unmap | 0x01, 8, 16)), (op, 0, 0), "NDOB");
    }
    let thick = Fixture::thick();
    assert_eq!(thick.finish(&cdb16(0x93, 0, 8, 16), &[0; 512]), Ok(zeroes(false)));
    assert_eq!(thick.error(&cdb16(0x93, 0x08, 8, 16)), invalid_cdb_field(1, 3));
    assert_eq!(thick.error(&cdb10(0x41, 0x08, 8, 16)), invalid_cdb_field(1, 3));
    assert_eq!(fixture.error(&cdb16(0x93, 0x10, 8, 16)), invalid_cdb_field(1, 4), "ANCHOR");
    assert_eq!(fixture.error(&cdb10(0x41, 0x01, 8, 16)), invalid_cdb_field(1, 0), "no NDOB in 10 bytes");
}

#[test]
fn write_same_refuses_a_zero_or_excessive_length_an_out_of_range_lba_and_a_partial_block() {
    let fixture = Fixture::new();
    let max = fixture.lu.limits().write_same_bytes_max / 512;
    let big = Fixture::with(LogicalUnitConfig { capacity_bytes: 1 << 40, ..config() });
    assert!(big.plan(&cdb16(0x93, 0, 0, max as u32)).is_ok());
    assert_eq!(big.error(&cdb16(0x93, 0, 0, max as u32 + 1)), invalid_cdb_field(10, None));
    assert_eq!(big.plan(&cdb10(0x41, 0, 0, max as u16)).unwrap().transfer_out, 512);
    // The LU advertises WSNZ (write same non-zero), so it refuses a length of zero. If the LBA is also out of range,
    // that error is reported instead.
    assert_eq!(fixture.error(&cdb10(0x41, 0, 0, 0)), invalid_cdb_field(7, None));
    assert_eq!(fixture.error(&cdb16(0x93, 0, 0, 0)), invalid_cdb_field(10, None));
    for lba in [BLOCKS as u32 + 1, 0x8000_0000, u32::MAX] {
        assert_eq!(fixture.error(&cdb10(0x41, 0, lba, 0)), CheckCondition::lba_out_of_range(lba.into()));
    }
    assert_eq!(fixture.error(&cdb10(0x41, 0, LAST as u32, 2)), CheckCondition::lba_out_of_range(BLOCKS));
    // Data-Out that is not exactly one block is refused.
    let Step::Parameters(parameters) = fixture.plan(&cdb10(0x41, 0, 0, 1)).unwrap().step else { panic!() };
    let wrong = fault(Fault::InvalidFieldInInformationUnit);
    assert_eq!(parameters.finish(fixture.unit(), &[0; 511]), Err(wrong));
}

fn unmap(len: u16) -> [u8; 16] {
    cdb10(0x42, 0, 0, len)
}

fn unmap_list(descriptors: &[(u64, u32)]) -> Vec<u8> {
    let bytes = 16 * descriptors.len() as u16;
    let mut list = [&(bytes + 6).to_be_bytes()[..], &bytes.to_be_bytes(), &[0; 4]].concat();
    for (lba, blocks) in descriptors {
        list.extend(lba.to_be_bytes());
        list.extend(blocks.to_be_bytes());
        list.extend([0; 4]);
    }
    list
}

fn send_unmap(fixture: &Fixture, list: &[u8]) -> Result<NextStep, CheckCondition> {
    fixture.finish(&unmap(list.len() as u16), list)
}

#[test]
fn one_invalid_descriptor_fails_the_whole_unmap() {
    let fixture = Fixture::new();
    let ranges = |ranges: &[Range]| Ok(NextStep::Block(BlockOp::Unmap(ranges.iter().copied().collect())));
    assert_eq!(send_unmap(&fixture, &unmap_list(&[(4, 2)])), ranges(&[range(4, 2)]));
    assert_eq!(
        send_unmap(&fixture, &unmap_list(&[(4, 2), (9, 0), (LAST, 1)])),
        ranges(&[range(4, 2), range(LAST, 1)])
    );
    assert_eq!(send_unmap(&fixture, &unmap_list(&[(0, 0), (BLOCKS, 0)])), Ok(NextStep::Done));
    assert_eq!(send_unmap(&fixture, &unmap_list(&[])), Ok(NextStep::Done));
    assert_eq!(send_unmap(&fixture, &[]), Ok(NextStep::Done), "no parameter list");
    let beyond = CheckCondition::lba_out_of_range(BLOCKS);
    assert_eq!(send_unmap(&fixture, &unmap_list(&[(0, 1), (LAST, 2)])), Err(beyond));
    assert_eq!(
        send_unmap(&fixture, &unmap_list(&[(u64::MAX, u32::MAX)])),
        Err(CheckCondition::lba_out_of_range(u64::MAX))
    );
    // UNMAP accepts at most 256 descriptors.
    let many = vec![(1, 1); 257];
    assert!(send_unmap(&fixture, &unmap_list(&many[1..])).is_ok());
    assert_eq!(send_unmap(&fixture, &unmap_list(&many)), Err(invalid_list_field(2, None)));
}

#[test]
fn unmap_is_refused_if_its_descriptors_together_exceed_the_maximum_block_count() {
    let fixture = Fixture::with(LogicalUnitConfig { capacity_bytes: 1 << 40, ..config() });
    let max = (fixture.lu.limits().unmap_bytes_max / 512) as u32;
    assert!(send_unmap(&fixture, &unmap_list(&[(0, max)])).is_ok());
    assert_eq!(send_unmap(&fixture, &unmap_list(&[(0, max + 1)])), Err(invalid_list_field(16, None)));
    assert_eq!(
        send_unmap(&fixture, &unmap_list(&[(0, max), (max.into(), 1)])),
        Err(invalid_list_field(32, None))
    );
}

#[test]
fn unmap_lists_with_inconsistent_lengths_are_refused() {
    let fixture = Fixture::new();
    let short = Err(fault(Fault::ParameterListLength));
    for len in 1..8 {
        assert_eq!(fixture.error(&unmap(len)), fault(Fault::ParameterListLength));
    }
    // Truncate the list at every offset, with a matching length in the CDB.
    let list = unmap_list(&[(4, 2), (9, 1)]);
    for len in 8..list.len() {
        assert_eq!(send_unmap(&fixture, &list[..len]), short, "{len}");
    }
    // The list is refused if the transport delivers fewer bytes than the CDB specifies.
    for len in 0..list.len() {
        let Step::Parameters(parameters) = fixture.plan(&unmap(list.len() as u16)).unwrap().step else {
            panic!()
        };
        assert_eq!(parameters.finish(fixture.unit(), &list[..len]), short, "{len}");
    }
    // Bytes beyond the list's own length are ignored.
    let mut long = list.clone();
    long.extend([0xff; 16]);
    assert!(
        matches!(send_unmap(&fixture, &long), Ok(NextStep::Block(BlockOp::Unmap(ranges))) if ranges.len() == 2)
    );
    // An incomplete last descriptor is ignored.
    let mut partial = list.clone();
    partial[3] -= 8;
    assert!(
        matches!(send_unmap(&fixture, &partial), Ok(NextStep::Block(BlockOp::Unmap(ranges))) if ranges.len() == 1)
    );
    // The list is refused if its UNMAP DATA LENGTH is too small for its descriptors.
    let mut inconsistent = list;
    inconsistent[1] -= 1;
    assert_eq!(send_unmap(&fixture, &inconsistent), Err(invalid_list_field(0, None)));
}

#[test]
fn thick_lu_refuses_unmap() {
    let fixture = Fixture::thick();
    assert_eq!(fixture.error(&unmap(24)), fault(Fault::InvalidOperationCode));
    let mut anchor = unmap(24);
    anchor[1] = 1;
    assert_eq!(Fixture::new().error(&anchor), invalid_cdb_field(1, 0));
}

#[test]
fn read_only_lu_refuses_all_write_commands_until_it_is_made_writable() {
    let fixture = Fixture::with(LogicalUnitConfig { read_only: true, ..config() });
    for row in commands() {
        let result = fixture.plan(&crate::table::minimal_cdb(row));
        if row.flags.has(Flags::WRITES) {
            assert_eq!(result, Err(fault(Fault::WriteProtected)), "{}", row.name);
        } else {
            assert!(result.is_ok(), "{}: {result:?}", row.name);
        }
    }
    fixture.lu.set_read_only(false);
    assert_eq!(fixture.error(&cdb10(0x2a, 0, 0, 1)).code, UnitAttention::ModeParametersChanged.code());
    assert!(fixture.plan(&cdb10(0x2a, 0, 0, 1)).is_ok());
}

#[test]
fn command_table_flags_exactly_the_modifying_commands_as_writes() {
    let fixture = Fixture::new();
    for row in commands() {
        let mut cdb = crate::table::minimal_cdb(row);
        // Set a nonzero length, so that the command produces a block operation.
        match (row.name, row.usage.len()) {
            ("UNMAP", _) => cdb[8] = 24,
            ("WRITE ATOMIC (16)", _) => cdb[13] = 32,
            ("SANITIZE, OVERWRITE" | "SANITIZE, BLOCK ERASE", _) => {}
            (_, 10) if row.flags.has(Flags::READS) || row.flags.has(Flags::WRITES) => cdb[8] = 1,
            (_, 12) if row.flags.has(Flags::READS) || row.flags.has(Flags::WRITES) => cdb[9] = 1,
            (_, 16) if row.flags.has(Flags::READS) || row.flags.has(Flags::WRITES) => cdb[13] = 1,
            _ => {}
        }
        let plan = fixture.plan(&cdb).unwrap();
        let op = match plan.step {
            Step::Block(op) => Some(op),
            Step::Reply(_) | Step::Reserve(_) => None,
            Step::Parameters(parameters) => {
                let mut list = vec![0; plan.transfer_out as usize];
                if row.name == "UNMAP" {
                    list = unmap_list(&[(0, 1)]);
                }
                if row.name == "SANITIZE, OVERWRITE" {
                    list = vec![1, 0, 0, 1, 0];
                }
                match parameters.finish(fixture.unit(), &list) {
                    Ok(NextStep::Block(op)) => Some(op),
                    Ok(NextStep::Done | NextStep::Copy(_) | NextStep::Reserve(_) | NextStep::Conflict)
                    | Err(_) => None,
                }
            }
        };
        assert_eq!(op.is_some_and(|op| op.modifies()), row.flags.has(Flags::WRITES), "{}", row.name);
    }
}

#[test]
fn planned_io_is_refused_if_a_later_shrink_write_protection_or_standby_state_forbids_it() {
    let fixture = Fixture::new();
    let write = fixture.op(&cdb10(0x2a, 0, LAST as u32, 1)).0;
    let read = fixture.op(&cdb10(0x28, 0, LAST as u32, 1)).0;
    let flush = fixture.op(&cdb10(0x35, 0, 0, 0)).0;
    assert_eq!(fixture.lu.admit(&write), Ok(()));
    fixture.lu.set_capacity_bytes(LAST * 512 + 511);
    assert_eq!(fixture.lu.admit(&write), Err(CheckCondition::lba_out_of_range(LAST)));
    assert_eq!(fixture.lu.admit(&read), Err(CheckCondition::lba_out_of_range(LAST)));
    assert_eq!(fixture.lu.admit(&flush), Ok(()));
    fixture.lu.set_capacity_bytes(BLOCKS * 512);
    fixture.lu.set_read_only(true);
    assert_eq!(fixture.lu.admit(&write), Err(fault(Fault::WriteProtected)));
    assert_eq!(fixture.lu.admit(&read), Ok(()));
    fixture.lu.set_access(AccessState::Standby);
    for op in [&write, &read, &flush] {
        assert_eq!(fixture.lu.admit(op).unwrap_err().code, AccessState::Standby.code().unwrap());
    }
}

#[test]
fn unmap_gets_an_alua_unit_attention_if_the_lu_enters_standby_before_its_parameters_arrive() {
    let fixture = Fixture::new();
    let Step::Parameters(parameters) = fixture.plan(&unmap(24)).unwrap().step else { panic!() };
    fixture.lu.set_access(AccessState::Standby);
    let result = parameters.finish(fixture.unit(), &unmap_list(&[(0, 1)]));
    assert_eq!(result.unwrap_err().code, UnitAttention::AsymmetricAccessStateChanged.code());
}

#[test]
fn short_data_out_truncates_a_write_to_whole_blocks_but_fails_a_write_same() {
    let fixture = Fixture::new();
    let limited = |cdb: [u8; 16], available| {
        let mut plan = fixture.plan(&cdb).unwrap();
        plan.limit_data_out(&fixture.lu, available).map(|wanted| (plan, wanted))
    };
    let refused = Err(fault(Fault::InvalidFieldInInformationUnit));
    let two = cdb10(0x2a, 0, 8, 2);
    for available in [1024, 1025, 10_000] {
        assert_eq!(limited(two, available), Ok((fixture.plan(&two).unwrap(), 1024)));
    }
    let cut = |step| Plan { transfer_out: 1024, transfer_in: 0, step, exact_at: None };
    for available in [512, 513, 1023] {
        let one = cut(Step::Block(BlockOp::Write { range: range(8, 1), fua: false }));
        assert_eq!(limited(two, available), Ok((one, 512)));
    }
    for available in [0, 1, 200, 511] {
        let none = cut(Step::Reply(bytes::Bytes::new()));
        assert_eq!(limited(two, available), Ok((none, 0)), "no whole block");
    }
    // WRITE SAME and VERIFY with BYTCHK 11b need exactly one block.
    for cdb in [cdb10(0x41, 0, 0, 4), cdb16(0x93, 0, 0, 4), cdb10(0x2f, 0x06, 0, 4)] {
        assert!(limited(cdb, 512).is_ok());
        for available in [0, 256, 511, 513, 1024] {
            assert_eq!(limited(cdb, available), refused);
        }
    }
    // VERIFY compares only the complete blocks that arrive.
    let (plan, wanted) = limited(cdb10(0x2f, 0x02, 0, 4), 1024 + 500).unwrap();
    let op = BlockOp::Compare { range: range(0, 2), comparand: Comparand::Blocks };
    assert_eq!((plan.step, wanted), (Step::Block(op), 1024));
    // Commands that take no block data keep their plan when the initiator sends no Data-Out.
    for cdb in
        [cdb10(0x28, 0, 0, 1), cdb10(0x35, 0, 0, 0), cdb10(0x2f, 0, 0, 1), cdb16(0x93, 1, 0, 1), unmap(24)]
    {
        assert_eq!(limited(cdb, 0), Ok((fixture.plan(&cdb).unwrap(), 0)));
    }
}

#[test]
fn read_is_shortened_to_the_initiators_expected_length_rounded_up_to_whole_blocks() {
    let fixture = Fixture::new();
    let limited = |available| {
        let mut plan = fixture.plan(&cdb10(0x28, 0, 8, 4)).unwrap();
        plan.limit_data_in(&fixture.lu, available);
        assert_eq!(plan.transfer_in, 2048, "the residual is counted from the CDB");
        match plan.step {
            Step::Block(BlockOp::Read(range)) => range.len,
            Step::Reply(data) => data.len() as u64,
            other => panic!("{other:?}"),
        }
    };
    for (available, len) in
        [(0, 0), (1, 512), (512, 512), (513, 1024), (2047, 2048), (2048, 2048), (9999, 2048)]
    {
        assert_eq!(limited(available), len);
    }
    // `limit_data_in` does not shorten a reply such as INQUIRY data, because the transport truncates it later.
    let mut plan = fixture.plan(&cdb_inquiry(0, 0, 96)).unwrap();
    plan.limit_data_in(&fixture.lu, 5);
    assert_eq!(plan.transfer_in, 96);
}

#[test]
fn backend_errors_map_to_status_and_sense() {
    use BackendError::*;
    let size = BlockSize::B512;
    let at = 512 * 7;
    let check = |check: CheckCondition| (Status::CheckCondition, Some(check));
    let not_ready = |state: AccessState| check(CheckCondition::new(state.code().unwrap()));
    for (error, answer) in [
        (Busy, (Status::Busy, None)),
        (TaskSetFull, (Status::TaskSetFull, None)),
        (MediumRead, check(fault(Fault::UnrecoveredRead).with_information(7))),
        (MediumWrite, check(fault(Fault::Write).with_information(7))),
        (NoSpace, check(fault(Fault::SpaceAllocationFailed))),
        (WriteProtected, check(fault(Fault::WriteProtected))),
        (NotOwner, not_ready(AccessState::Standby)),
        (Transitioning, not_ready(AccessState::Transitioning)),
        (Miscompare(513), check(fault(Fault::Miscompare).with_information(513))),
        (OutOfRange, check(CheckCondition::lba_out_of_range(7))),
        (Aborted, check(fault(Fault::Aborted))),
        (Internal, check(fault(Fault::InternalTargetFailure))),
    ] {
        assert_eq!(error.to_status(size, at), answer);
    }
    let sense = Fault::SpaceAllocationFailed.code();
    assert_eq!((sense.key as u8, sense.asc, sense.ascq), (0x07, 0x27, 0x07));
}

#[test]
fn get_lba_status_reports_a_thick_lu_as_fully_mapped() {
    let fixture = Fixture::thick();
    for lba in [0, 7, LAST] {
        let mut expected = vec![0, 0, 0, 20, 0, 0, 0, 0];
        expected.extend(lba.to_be_bytes());
        expected.extend(((BLOCKS - lba) as u32).to_be_bytes());
        expected.extend([0; 4]);
        assert_eq!(fixture.data(&cdb16(0x9e, 0x12, lba, 24)), expected);
        assert_eq!(fixture.data(&cdb16(0x9e, 0x12, lba, 12)), expected[..12]);
    }
    assert_eq!(fixture.error(&cdb16(0x9e, 0x12, BLOCKS, 24)), CheckCondition::lba_out_of_range(BLOCKS));
}

#[test]
fn get_lba_status_of_a_thin_lu_queries_the_backend() {
    let fixture = Fixture::new();
    for lba in [0, 7, LAST] {
        let op = BlockOp::LbaStatus { range: range(lba, BLOCKS - lba), allocation_length: 99 };
        assert!(!op.modifies());
        assert_eq!(fixture.op(&cdb16(0x9e, 0x12, lba, 99)), (op, 0, 0));
    }
    assert_eq!(fixture.error(&cdb16(0x9e, 0x12, BLOCKS, 24)), CheckCondition::lba_out_of_range(BLOCKS));
    // One GET LBA STATUS covers at most 256 RADOS objects (1 GiB).
    let large = Fixture::with(LogicalUnitConfig { capacity_bytes: 1 << 40, ..config() });
    let op = large.op(&cdb16(0x9e, 0x12, 1, 24)).0;
    assert_eq!(op.ranges(), [Range { offset: 512, len: 1 << 30 }]);
}

#[test]
fn lba_status_descriptors_are_ordered_and_contiguous() {
    let descriptors = |range, mapped: &[Range]| {
        let data = lba_status(BlockSize::B512, range, mapped, u32::MAX);
        assert_eq!(data[..4], (data.len() as u32 - 4).to_be_bytes());
        let of = |entry: &[u8]| {
            let lba = u64::from_be_bytes(entry[..8].try_into().unwrap());
            (lba, u32::from_be_bytes(entry[8..12].try_into().unwrap()), entry[12])
        };
        data[8..].chunks(16).map(of).collect::<Vec<_>>()
    };
    const DEALLOCATED: u8 = 1;
    assert_eq!(descriptors(range(5, 10), &[]), [(5, 10, DEALLOCATED)]);
    assert_eq!(descriptors(range(5, 10), &[range(0, 100)]), [(5, 10, 0)]);
    assert_eq!(
        descriptors(range(5, 10), &[range(2, 4), range(8, 2), range(14, 9)]),
        [(5, 1, 0), (6, 2, DEALLOCATED), (8, 2, 0), (10, 4, DEALLOCATED), (14, 1, 0)]
    );
    // A partly allocated block counts as mapped.
    let part = Range { offset: 7 * 512 + 100, len: 10 };
    assert_eq!(descriptors(range(5, 10), &[part])[1], (7, 1, 0));
    let whole = lba_status(BlockSize::B512, range(5, 10), &[part], u32::MAX);
    for len in 0..=whole.len() + 1 {
        let expected = &whole[..len.min(whole.len())];
        assert_eq!(lba_status(BlockSize::B512, range(5, 10), &[part], len as u32), expected);
    }
}
