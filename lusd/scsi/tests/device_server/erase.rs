//! SANITIZE, FORMAT UNIT, other commands during these operations, and READ DEFECT DATA.

use bytes::Bytes;
use lusd_scsi::*;

use crate::fixture::*;

const OVERWRITE: u8 = 0x01;
const BLOCK_ERASE: u8 = 0x02;
const EXIT_FAILURE_MODE: u8 = 0x1f;

fn sanitize(byte_1: u8, len: u16) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (0x48, byte_1);
    cdb[7..9].copy_from_slice(&len.to_be_bytes());
    cdb
}

fn erasure(kind: EraseKind, immediate: bool, overwrite: Option<Overwrite>) -> BlockOp {
    BlockOp::Erase(Box::new(Erasure { kind, immediate, overwrite }))
}

fn overwrite(fixture: &Fixture, byte_1: u8, list: &[u8]) -> Result<NextStep, CheckCondition> {
    fixture.finish(&sanitize(byte_1 | OVERWRITE, list.len() as u16), list)
}

#[test]
fn sanitize_overwrite_pattern_is_repeated_to_fill_a_block() {
    for (fixture, block) in [(Fixture::new(), 512), (Fixture::with_4k_blocks(), 4096)] {
        let list = [&[0x83, 0, 0, 3][..], b"abc"].concat();
        let pattern: Bytes = b"abc".iter().copied().cycle().take(block).collect();
        let expected = Overwrite { block: pattern, count: 3, invert: true };
        for (byte_1, immediate, may_exit) in [(0, false, false), (0x80, true, false), (0xa0, true, true)] {
            let op = erasure(EraseKind::Sanitize { may_exit }, immediate, Some(expected.clone()));
            assert!(op.modifies() && op.ranges().is_empty());
            assert_eq!(overwrite(&fixture, byte_1, &list), Ok(NextStep::Block(op)));
        }
        let [high, low] = (block as u16).to_be_bytes();
        let whole = [&[0x1f, 0, high, low][..], &vec![7; block]].concat();
        assert!(overwrite(&fixture, 0, &whole).is_ok());
        // Extra bytes after the pattern are accepted.
        assert!(overwrite(&fixture, 0, &[1, 0, 0, 1, 9, 9, 9]).is_ok());
    }
}

#[test]
fn invalid_sanitize_parameters_are_refused() {
    let fixture = Fixture::new();
    for len in [0, 1, 4, 517, 0xffff] {
        assert_eq!(fixture.error(&sanitize(OVERWRITE, len)), invalid_cdb_field(7, None), "{len}");
    }
    for (list, expected) in [
        ([0, 0, 0, 1, 9], invalid_list_field(0, 4)),
        ([0x81, 0, 0, 0, 9], invalid_list_field(2, None)),
        ([1, 0, 0, 2, 9], invalid_list_field(2, None)),
        ([1, 0, 2, 1, 9], invalid_list_field(2, None)),
        ([0x21, 0, 0, 1, 9], invalid_list_field(0, 6)),
        ([0x41, 0, 0, 1, 9], invalid_list_field(0, 6)),
    ] {
        assert_eq!(overwrite(&fixture, 0, &list), Err(expected), "{list:02x?}");
    }
    assert_eq!(fixture.error(&sanitize(BLOCK_ERASE, 1)), invalid_cdb_field(8, 0), "no list");
    assert_eq!(fixture.error(&sanitize(0x03, 0)), invalid_cdb_field(1, 4), "CRYPTOGRAPHIC ERASE");
    assert_eq!(fixture.error(&sanitize(0x40 | BLOCK_ERASE, 0)), invalid_cdb_field(1, 6), "ZNR");
}

#[test]
fn block_erase_and_format_unit_plan_an_erase_without_a_pattern() {
    let fixture = Fixture::new();
    let op = fixture.op(&sanitize(0xa0 | BLOCK_ERASE, 0));
    assert_eq!(op, (erasure(EraseKind::Sanitize { may_exit: true }, true, None), 0, 0));
    let format = |immediate| erasure(EraseKind::Format, immediate, None);
    assert_eq!(fixture.op(&[4, 0, 0, 0, 0, 0]), (format(false), 0, 0));
    let short = |list: [u8; 4]| fixture.finish(&[4, 0x10, 0, 0, 0, 0], &list);
    assert_eq!(short([0; 4]), Ok(NextStep::Block(format(false))));
    assert_eq!(short([0, 0x02, 0, 0]), Ok(NextStep::Block(format(true))));
    assert_eq!(short([0, 0xf2, 0, 0]), Ok(NextStep::Block(format(true))), "FOV");
    assert_eq!(short([0, 0x40, 0, 0]), Err(invalid_list_field(1, 6)), "DPRY without FOV");
    assert_eq!(short([0, 0x88, 0, 0]), Err(invalid_list_field(1, 3)), "IP");
    assert_eq!(short([1, 0, 0, 0]), Err(invalid_list_field(0, 2)), "protection information");
    assert_eq!(short([0, 0, 0, 8]), Err(invalid_list_field(2, None)), "a defect list");
    let long = |list: [u8; 8]| fixture.finish(&[4, 0x38, 0, 0, 0, 0], &list);
    assert_eq!(long([0, 0x02, 0, 0, 0, 0, 0, 0]), Ok(NextStep::Block(format(true))));
    assert_eq!(long([0, 0, 0, 1, 0, 0, 0, 0]), Err(invalid_list_field(3, None)));
    assert_eq!(long([0, 0, 0, 0, 0, 0, 0, 8]), Err(invalid_list_field(4, None)));
    // A truncated header is refused, even a long header that is truncated to the short header's length.
    for (flags, lengths) in [(0x10, 0..4), (0x30, 0..8)] {
        for len in lengths {
            let Step::Parameters(parameters) = fixture.plan(&[4, flags, 0, 0, 0, 0]).unwrap().step else {
                panic!()
            };
            let refused = parameters.finish(fixture.unit(), &[0; 8][..len]);
            assert_eq!(refused, Err(fault(Fault::ParameterListLength)), "{flags:02x}, {len} bytes");
        }
    }
}

/// Sense key, ASC, ASCQ and progress of REQUEST SENSE.
fn request_sense(fixture: &Fixture) -> (u8, u8, u8, [u8; 3]) {
    let sense = fixture.data(&[3, 0, 0, 0, 252, 0]);
    (sense[2], sense[12], sense[13], sense[15..18].try_into().unwrap())
}

#[test]
fn during_sanitize_or_format_all_but_informational_commands_get_not_ready_with_progress() {
    for (operation, ascq, kind) in [
        (Operation::Sanitizing as fn(u16) -> Operation, 0x1b, EraseKind::Sanitize { may_exit: false }),
        (Operation::Formatting, 0x04, EraseKind::Format),
    ] {
        let fixture = Fixture::new();
        let (read, admitted) = (fixture.op(&cdb10(0x28, 0, 0, 1)).0, erasure(kind, false, None));
        fixture.lu.begin_operation(operation(0)).unwrap();
        fixture.lu.set_operation(operation(0x8000));
        for row in commands() {
            let result = fixture.plan(&crate::table::minimal_cdb(row));
            if row.flags.has(Flags::NOT_SERVING) {
                assert!(result.is_ok(), "{}", row.name);
            } else {
                let check = result.unwrap_err();
                assert_eq!((check.code.key, check.code.asc, check.code.ascq), (SenseKey::NotReady, 4, ascq));
                assert_eq!(check.specific, Some(KeySpecific::Progress(0x8000)), "{}", row.name);
            }
        }
        let malformed = [0x1b, 1, 0, 0, 0x13, 0];
        assert_eq!(fixture.error(&malformed).code.ascq, ascq, "NOT READY precedes CDB validation");
        fixture.lu.raise(UnitAttention::DeviceReset, None);
        assert_eq!(
            fixture.error(&malformed).code,
            UnitAttention::DeviceReset.code(),
            "the unit attention comes first"
        );
        assert_eq!(fixture.error(&malformed).code.ascq, ascq);
        assert_eq!(request_sense(&fixture), (2, 4, ascq, [0x80, 0x80, 0]));
        for op in [&read, &admitted] {
            assert_eq!(fixture.lu.admit(op).unwrap_err().code.ascq, ascq, "planned before the erase began");
        }
        assert!(fixture.lu.begin_operation(Operation::Sanitizing(0)).is_err(), "one at a time");
        fixture.lu.set_operation(Operation::None);
        assert_eq!(request_sense(&fixture), (0, 0, 0, [0; 3]));
        assert_eq!((fixture.lu.admit(&read), fixture.lu.admit(&admitted)), (Ok(()), Ok(())));
    }
}

/// `scsi_check_sense` of Linux repeats every MEDIUM ERROR except for these three codes.
#[test]
fn linux_does_not_repeat_a_failed_read_write_or_erase() {
    let erases = [Operation::SanitizeFailed { may_exit: true }, Operation::FormatFailed];
    let erases = erases.map(|failed| failed.check().unwrap().code);
    for code in [Fault::UnrecoveredRead.code(), Fault::Write.code()].into_iter().chain(erases) {
        assert!(matches!((code.key as u8, code.asc), (3, 0x11 | 0x13 | 0x14) | (4, _)), "{code}");
    }
}

#[test]
fn after_a_failed_sanitize_or_format_reads_fail_but_a_new_sanitize_is_accepted() {
    let fixture = Fixture::new();
    let read = cdb10(0x28, 0, 0, 1);
    let code = |cdb: &[u8]| fixture.error(cdb).code;
    let (sanitize_failed, format_failed) = ((4, 0x31, 3), (4, 0x31, 1));
    let sense_code = |cdb: &[u8]| (code(cdb).key as u8, code(cdb).asc, code(cdb).ascq);
    let (erase, format) = (sanitize(BLOCK_ERASE, 0), [4, 0, 0, 0, 0, 0]);
    for may_exit in [false, true] {
        fixture.lu.set_operation(Operation::SanitizeFailed { may_exit });
        assert_eq!(sense_code(&read), sanitize_failed);
        assert_eq!(sense_code(&[0; 6]), sanitize_failed, "TEST UNIT READY");
        assert_eq!(sense_code(&format), sanitize_failed);
        assert_eq!(request_sense(&fixture), (4, 0x31, 3, [0; 3]));
        fixture.lu.admit(&fixture.op(&erase).0).unwrap();
        if may_exit {
            let exit = erasure(EraseKind::ExitFailureMode, false, None);
            assert_eq!(fixture.op(&sanitize(EXIT_FAILURE_MODE, 0)).0, exit);
            assert_eq!(fixture.lu.admit(&exit), Ok(()));
        } else {
            assert_eq!(fixture.error(&sanitize(EXIT_FAILURE_MODE, 0)), invalid_cdb_field(1, 4));
        }
    }
    fixture.lu.set_operation(Operation::FormatFailed);
    assert_eq!(sense_code(&read), format_failed);
    fixture.lu.admit(&fixture.op(&erase).0).unwrap();
    fixture.lu.admit(&fixture.op(&format).0).unwrap();
    fixture.lu.set_operation(Operation::None);
    assert_eq!(fixture.data(&sanitize(EXIT_FAILURE_MODE, 0)), [], "nothing has failed");
    // A write-protected LU refuses even the SANITIZE commands that would recover from a failed erase.
    fixture.lu.set_operation(Operation::SanitizeFailed { may_exit: true });
    fixture.lu.set_read_only(true);
    while code(&[0; 6]).key == SenseKey::UnitAttention {}
    for service in [BLOCK_ERASE, EXIT_FAILURE_MODE] {
        assert_eq!(sense_code(&sanitize(service, 0)), (7, 0x27, 0));
    }
}

#[test]
fn read_defect_data_returns_an_empty_list() {
    let fixture = Fixture::new();
    for format in [0, 0x0d, 0x1f] {
        let ten = [0x37, 0, format, 0, 0, 0, 0, 0, 255, 0];
        assert_eq!(fixture.data(&ten), [0, format, 0, 0]);
        let twelve = [0xb7, format, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0];
        assert_eq!(fixture.data(&twelve), [0, format, 0, 0, 0, 0, 0, 0]);
    }
}
