//! Checks that CDB validation, REPORT SUPPORTED OPERATION CODES, dispatch and COMMANDS.md agree with the command table.

use std::fmt::Write as _;

use lusd_scsi::*;

use crate::fixture::*;

/// Returns a minimal valid CDB for the row's command.
pub(crate) fn minimal_cdb(row: &Row) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[0] = row.opcode();
    cdb[1] = row.service_action_code();
    match row.name {
        "MODE SENSE (6)" | "MODE SENSE (10)" => cdb[2] = 0x3f,
        "REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS" => cdb[9] = 4,
        "WRITE SAME (10)" => cdb[8] = 1,
        "WRITE SAME (16)" => cdb[13] = 1,
        "READ (6)" | "WRITE (6)" => cdb[4] = 1,
        "SANITIZE, OVERWRITE" => cdb[8] = 5,
        name if name.starts_with("PERSISTENT RESERVE OUT") => (cdb[2], cdb[8]) = (1, 24),
        _ => {}
    }
    cdb
}

fn rows(fixture: &Fixture) -> impl Iterator<Item = &'static Row> {
    commands().iter().filter(|row| row.is_offered(&fixture.lu))
}

fn usage(row: &Row, thin: bool) -> Vec<u8> {
    let mut usage = row.usage.to_vec();
    if !thin {
        usage[1] &= !row.thin_bits;
    }
    usage
}

#[test]
fn command_table_is_sorted_and_unique_and_each_cdb_length_matches_its_opcode_group() {
    let keys: Vec<_> = commands().iter().map(|row| (row.opcode(), row.service_action_code())).collect();
    assert!(keys.is_sorted_by(|a, b| a < b));
    for row in commands() {
        let len = match row.opcode() >> 5 {
            0 => 6,
            1 | 2 => 10,
            4 => 16,
            5 => 12,
            group => panic!("group {group}"),
        };
        assert_eq!(row.usage.len(), len, "{}", row.name);
        assert_eq!(row.usage[len - 1], 0, "{}: NACA is not supported", row.name);
        assert!(row.thin_bits & !row.usage[1] == 0, "{}", row.name);
    }
}

#[test]
fn minimal_cdb_of_every_supported_command_is_accepted() {
    for fixture in [Fixture::new(), Fixture::thick(), Fixture::with_4k_blocks()] {
        for row in rows(&fixture) {
            let plan = fixture.plan(&minimal_cdb(row));
            assert!(plan.is_ok(), "{}: {plan:?}", row.name);
        }
    }
}

#[test]
fn each_reserved_bit_is_refused_with_a_field_pointer() {
    for (fixture, thin) in
        [(Fixture::new(), true), (Fixture::thick(), false), (Fixture::with_4k_blocks(), true)]
    {
        for row in rows(&fixture) {
            for (byte, usage) in usage(row, thin).into_iter().enumerate().skip(1) {
                let service_action = if byte == 1 && row.has_service_action { 0x1f } else { 0 };
                let allowed_bits = usage | service_action | row.ignored(byte);
                for bit in (0..8).filter(|bit| allowed_bits & 1 << bit == 0) {
                    let mut cdb = minimal_cdb(row);
                    cdb[byte] |= 1 << bit;
                    assert_eq!(
                        fixture.plan(&cdb),
                        Err(invalid_cdb_field(byte as u16, bit)),
                        "{} thin={thin} byte {byte} bit {bit}",
                        row.name
                    );
                }
            }
        }
    }
}

#[test]
fn ignored_cdb_bits_do_not_change_the_plan() {
    for fixture in [Fixture::new(), Fixture::thick()] {
        for row in rows(&fixture) {
            for byte in 1..row.usage.len() {
                let mut cdb = minimal_cdb(row);
                let plan = fixture.plan(&cdb);
                cdb[byte] |= row.ignored(byte);
                assert_eq!(fixture.plan(&cdb), plan, "{} byte {byte}", row.name);
            }
        }
    }
}

/// SCSI-2 put the LUN in byte 1. Linux still does so in the first INQUIRY when it scans a single LUN.
#[test]
fn scsi_2_lun_bits_are_ignored_unless_the_command_redefines_them() {
    let fixture = Fixture::new();
    for lun in 0..8 {
        let inquiry = [0x12, lun << 5, 0, 0, 36, 0];
        assert_eq!(fixture.data(&inquiry), fixture.data(&[0x12, 0, 0, 0, 36, 0]), "LUN {lun}");
        assert_eq!(
            fixture.data(&[0x12, lun << 5 | 1, 0x83, 0, 255, 0]),
            fixture.data(&vpd(0x83)),
            "LUN {lun}"
        );
        assert!(fixture.plan(&[0, lun << 5, 0, 0, 0, 0]).is_ok(), "TEST UNIT READY");
        assert_eq!(fixture.plan(&[8, lun << 5, 0, 1, 1, 0]), fixture.plan(&[8, 0, 0, 1, 1, 0]), "READ (6)");
    }
    let redefined_by: Vec<_> =
        commands().iter().filter(|row| row.ignored(1) & 0xe0 != 0xe0).map(|row| row.name).collect();
    assert_eq!(
        redefined_by,
        [
            "FORMAT UNIT",
            "SEND DIAGNOSTIC",
            "READ (10)",
            "WRITE (10)",
            "WRITE AND VERIFY (10)",
            "VERIFY (10)",
            "WRITE SAME (10)",
            "SANITIZE, OVERWRITE",
            "SANITIZE, BLOCK ERASE",
            "READ (16)",
            "COMPARE AND WRITE",
            "WRITE (16)",
            "ORWRITE (16)",
            "WRITE AND VERIFY (16)",
            "VERIFY (16)",
            "WRITE SAME (16)",
            "WRITE ATOMIC (16)",
            "REPORT TARGET PORT GROUPS",
            "READ (12)",
            "WRITE (12)",
            "WRITE AND VERIFY (12)",
            "VERIFY (12)",
        ]
    );
}

#[test]
fn cdb_padding_is_ignored_and_a_short_cdb_is_refused() {
    let fixture = Fixture::new();
    for row in commands() {
        let mut cdb = minimal_cdb(row);
        let len = row.usage.len();
        assert_eq!(fixture.plan(&cdb[..len]), fixture.plan(&cdb), "{}", row.name);
        cdb[len..].fill(0xff);
        assert!(fixture.plan(&cdb).is_ok(), "{}", row.name);
        for short in 2..len {
            assert_eq!(
                fixture.plan(&cdb[..short]),
                Err(invalid_cdb_field(short as u16, None)),
                "{}",
                row.name
            );
        }
        assert!(fixture.plan(&cdb[..1]).is_err());
    }
    assert_eq!(fixture.error(&[]), fault(Fault::InvalidOperationCode));
    let mut long = [0; 32];
    long[0] = 0x28;
    assert!(fixture.plan(&long).is_ok());
}

fn report(options: u8, opcode: u8, service_action: u16, allocation_length: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[..4].copy_from_slice(&[0xa3, 0x0c, options, opcode]);
    cdb[4..6].copy_from_slice(&service_action.to_be_bytes());
    cdb[6..10].copy_from_slice(&allocation_length.to_be_bytes());
    cdb
}

#[test]
fn exactly_the_reported_operation_codes_are_supported() {
    for fixture in [Fixture::new(), Fixture::thick(), Fixture::with_4k_blocks()] {
        let data = fixture.data(&report(0, 0, 0, 0xffff));
        assert_eq!(data[..4], ((data.len() - 4) as u32).to_be_bytes());
        let listed: Vec<_> = data[4..]
            .chunks(8)
            .map(|entry| {
                assert_eq!((entry[1], entry[2], entry[4]), (0, 0, 0));
                (entry[0], entry[3], entry[5], u16::from_be_bytes([entry[6], entry[7]]))
            })
            .collect();
        let expected: Vec<_> = rows(&fixture)
            .map(|row| {
                let flags = u8::from(row.has_service_action);
                (row.opcode(), row.service_action_code(), flags, row.usage.len() as u16)
            })
            .collect();
        assert_eq!(listed, expected);
        // Every unlisted operation code and service action is refused.
        for opcode in 0..=0xff {
            let known: Vec<_> = listed.iter().filter(|entry| entry.0 == opcode).collect();
            let mut cdb = [0; 16];
            cdb[0] = opcode;
            if known.is_empty() {
                assert_eq!(fixture.error(&cdb), fault(Fault::InvalidOperationCode), "{opcode:02x}");
            } else if known[0].2 != 0 {
                for action in (0..0x20).filter(|action| known.iter().all(|entry| entry.1 != *action)) {
                    cdb[1] = action;
                    assert_eq!(fixture.error(&cdb), invalid_cdb_field(1, 4), "{opcode:02x}/{action:02x}");
                }
            }
        }
    }
}

#[test]
fn report_supported_operation_codes_for_one_command_returns_its_cdb_usage_mask() {
    for (fixture, thin) in
        [(Fixture::new(), true), (Fixture::thick(), false), (Fixture::with_4k_blocks(), true)]
    {
        for row in rows(&fixture) {
            let (opcode, action) = (row.opcode(), u16::from(row.service_action_code()));
            let mut expected = vec![0, 3, 0, row.usage.len() as u8];
            expected.extend(usage(row, thin));
            let (right, wrong) = if row.has_service_action { (2, 1) } else { (1, 2) };
            assert_eq!(fixture.data(&report(right, opcode, action, 0xffff)), expected, "{}", row.name);
            assert_eq!(fixture.data(&report(3, opcode, action, 0xffff)), expected, "{}", row.name);
            let field = if row.has_service_action { 3 } else { 4 };
            assert_eq!(
                fixture.error(&report(wrong, opcode, action, 0xffff)),
                invalid_cdb_field(field, None),
                "{}",
                row.name
            );
            // With RCTD, the report sets CTDP and appends the timeouts descriptor.
            expected[1] = 0x83;
            expected.extend([0, 10, 0, 0, 0, 0, 0, 0]);
            expected.extend(row.timeout_s.to_be_bytes());
            assert_eq!(fixture.data(&report(0x80 | right, opcode, action, 0xffff)), expected, "{}", row.name);
        }
    }
}

#[test]
fn report_supported_operation_codes_marks_unknown_commands_as_unsupported() {
    let fixture = Fixture::new();
    let not_supported = [0, 1, 0, 0];
    // 0xa4 is SET TARGET PORT GROUPS.
    for opcode in [0xa4, 0xff] {
        for options in 1..=3 {
            assert_eq!(fixture.data(&report(options, opcode, 0, 0xffff)), not_supported, "{opcode:02x}");
        }
    }
    assert_eq!(fixture.data(&report(2, 0x9e, 0x11, 0xffff)), not_supported, "READ LONG (16)");
    assert_eq!(fixture.data(&report(2, 0xa3, 0x010c, 0xffff)), not_supported, "16 bit service action");
    assert_eq!(fixture.data(&report(3, 0x28, 1, 0xffff)), not_supported, "READ (10) has no service action");
    assert_eq!(Fixture::thick().data(&report(1, 0x42, 0, 0xffff)), not_supported, "UNMAP of a thick unit");
    assert_eq!(
        Fixture::thick().data(&report(2, 0xa3, 0x0a, 0xffff)),
        not_supported,
        "without target port groups"
    );
    for options in 4..8 {
        assert_eq!(fixture.error(&report(options, 0x28, 0, 0xffff)), invalid_cdb_field(2, 2));
    }
}

#[test]
fn supported_operation_codes_report_includes_each_timeout_on_request() {
    let fixture = Fixture::new();
    let data = fixture.data(&report(0x80, 0, 0, 0xffff));
    assert_eq!((data.len() - 4) % 20, 0);
    for (entry, row) in data[4..].chunks(20).zip(commands()) {
        assert_eq!(entry[0], row.opcode());
        assert_eq!(entry[5] & 0x02, 0x02);
        assert_eq!(entry[8..16], [0, 10, 0, 0, 0, 0, 0, 0]);
        assert_eq!(entry[16..], row.timeout_s.to_be_bytes());
    }
}

/// COMMANDS.md documents the command table. `LUS_BLESS=1 cargo test -p lusd-scsi` regenerates it.
#[test]
fn commands_md_is_up_to_date() {
    let mut text = String::from(
        "# SCSI commands\n\n\
         Generated from the table in src/table.rs by the test `commands_md_is_up_to_date` (`LUS_BLESS=1 cargo test -p lusd-scsi`).\n\n\
         CDB usage: a bit is one if it is evaluated; the operation code and the service action appear as their values. Ignored: bits that\n\
         may have any value, such as the LUN that SCSI-2 had in byte 1. Any other bit must be zero (INVALID FIELD IN CDB). Flags: *without unit*: answered where the LUN has no logical unit; *not\n\
         serving*: answered in every access state; *standby*: answered in standby too; *during attention*: not interrupted by a\n\
         unit attention; *reads*, *writes*: the medium; *thin*: offered by thin provisioned logical units only; *asymmetric*:\n\
         offered by logical units with target port groups only.\n\n\
         Reserved: the effect of another nexus's reservation. *always* is allowed, or has its own rules; *persistent* is allowed under\n\
         persistent reservations, and not under RESERVE; *write exclusive* is allowed under persistent reservations that permit reads;\n\
         *conflict* is never allowed.\n\n\
         | command | CDB usage | ignored | timeout, s | flags | reserved |\n|---|---|---|---|---|---|\n",
    );
    for row in commands() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
        let ignored: Vec<u8> = (0..row.usage.len()).map(|at| row.ignored(at)).collect();
        let mut reserved = row.reserved.to_string();
        if let Some((mask, value, other)) = row.reserved_if {
            write!(reserved, "; {other} where byte 4 & {mask:02x} is {value:02x}").unwrap();
        }
        let (usage, ignored) = (hex(row.usage), hex(&ignored));
        let (name, timeout, flags) = (row.name, row.timeout_s, row.flags);
        writeln!(text, "| {name} | `{usage}` | `{ignored}` | {timeout} | {flags} | {reserved} |").unwrap();
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/COMMANDS.md");
    if std::env::var_os("LUS_BLESS").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), text, "run with LUS_BLESS=1");
}
