//! Recognizes commands by their CDB without planning them, and builds the CDBs that a daemon sends as an initiator.

const TEST_UNIT_READY: u8 = 0x00;
const REQUEST_SENSE: u8 = 0x03;
const READ_6: u8 = 0x08;
const WRITE_6: u8 = 0x0a;
const INQUIRY: u8 = 0x12;
const RESERVE_6: u8 = 0x16;
const RELEASE_6: u8 = 0x17;
const MODE_SENSE_6: u8 = 0x1a;
const READ_CAPACITY_10: u8 = 0x25;
const READ_10: u8 = 0x28;
const WRITE_10: u8 = 0x2a;
const SYNCHRONIZE_CACHE_10: u8 = 0x35;
const WRITE_SAME_10: u8 = 0x41;
const UNMAP: u8 = 0x42;
const MODE_SENSE_10: u8 = 0x5a;
const RESERVE_10: u8 = 0x56;
const RELEASE_10: u8 = 0x57;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const PERSISTENT_RESERVE_OUT: u8 = 0x5f;
const EXTENDED_COPY: u8 = 0x83;
const READ_16: u8 = 0x88;
const COMPARE_AND_WRITE: u8 = 0x89;
const WRITE_16: u8 = 0x8a;
const SYNCHRONIZE_CACHE_16: u8 = 0x91;
const WRITE_SAME_16: u8 = 0x93;
const SERVICE_ACTION_IN_16: u8 = 0x9e;
const REPORT_LUNS: u8 = 0xa0;
const MAINTENANCE_IN: u8 = 0xa3;
const READ_12: u8 = 0xa8;
const WRITE_12: u8 = 0xaa;

/// Mask of the SERVICE ACTION field in byte 1.
const SERVICE_ACTION: u8 = 0x1f;
// Service action of SERVICE ACTION IN (16).
const READ_CAPACITY_16: u8 = 0x10;
// Service actions of MAINTENANCE IN.
const REPORT_TARGET_PORT_GROUPS: u8 = 0x0a;
const REPORT_SUPPORTED_OPCODES: u8 = 0x0c;
const REPORT_SUPPORTED_TMFS: u8 = 0x0d;

/// Returns true for TEST UNIT READY.
#[inline]
pub fn is_test_unit_ready(cdb: &[u8]) -> bool {
    matches!(cdb, [TEST_UNIT_READY, ..])
}

/// Returns true for REQUEST SENSE.
#[inline]
pub fn is_request_sense(cdb: &[u8]) -> bool {
    matches!(cdb, [REQUEST_SENSE, ..])
}

/// Returns true for the operation code of EXTENDED COPY, with any service action.
#[inline]
pub fn is_extended_copy(cdb: &[u8]) -> bool {
    matches!(cdb, [EXTENDED_COPY, ..])
}

/// Returns true for READ and WRITE (6), (10), (12) and (16).
#[inline]
pub fn is_read_or_write(cdb: &[u8]) -> bool {
    matches!(cdb, [READ_6 | READ_10 | READ_12 | READ_16 | WRITE_6 | WRITE_10 | WRITE_12 | WRITE_16, ..])
}

/// [`extents`] reads at most 256 UNMAP block descriptors.
const UNMAP_LIST_BYTES_MAX: usize = 4096;

/// Returns the LBA and the number of blocks of each extent that a common command with the data-out `data` may access.
/// Returns `None` for other commands.
pub fn extents(cdb: &[u8], data: &[u8]) -> Option<smallvec::SmallVec<[(u64, u64); 1]>> {
    if cdb.first() != Some(&UNMAP) {
        // A WRITE SAME of no blocks may reach to the end of the medium.
        return blocks(cdb).filter(|(_, count)| *count > 0).map(|extent| [extent].into());
    }
    let descriptors = data.get(8..).filter(|list| list.len() <= UNMAP_LIST_BYTES_MAX)?.as_chunks().0.iter();
    Some(
        descriptors
            .map(|bytes| u128::from_be_bytes(*bytes))
            .map(|it| ((it >> 64) as u64, it as u64 >> 32))
            .collect(),
    )
}

fn blocks(cdb: &[u8]) -> Option<(u64, u64)> {
    let (lba, count) = match *cdb.first()? {
        READ_10 | WRITE_10 | WRITE_SAME_10 => (2..6, 7..9),
        READ_12 | WRITE_12 => (2..6, 6..10),
        READ_16 | WRITE_16 | WRITE_SAME_16 => (2..10, 10..14),
        COMPARE_AND_WRITE => (2..10, 13..14),
        _ => return None,
    };
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Some((number(cdb.get(lba)?), number(cdb.get(count)?)))
}

/// Returns true for a COMPARE AND WRITE of one block, which cluster file systems use for locks and heartbeats.
pub fn is_lock_update(cdb: &[u8]) -> bool {
    cdb.first() == Some(&COMPARE_AND_WRITE) && matches!(blocks(cdb), Some((_, 1)))
}

/// Returns true for UNMAP, and for a WRITE SAME with the UNMAP bit.
pub fn is_trim(cdb: &[u8]) -> bool {
    match cdb {
        [WRITE_SAME_10 | WRITE_SAME_16, flags, ..] => flags & 0x08 != 0,
        _ => cdb.first() == Some(&UNMAP),
    }
}

/// Returns true for PERSISTENT RESERVE OUT.
pub fn is_reserve_out(cdb: &[u8]) -> bool {
    matches!(cdb, [PERSISTENT_RESERVE_OUT, ..])
}

/// Returns true for PERSISTENT RESERVE OUT, and for RESERVE and RELEASE (6) and (10).
pub fn changes_reservation(cdb: &[u8]) -> bool {
    matches!(cdb, [PERSISTENT_RESERVE_OUT | RESERVE_6 | RELEASE_6 | RESERVE_10 | RELEASE_10, ..])
}

/// Returns true for RESERVE (6) and (10).
pub fn is_reserve(cdb: &[u8]) -> bool {
    matches!(cdb, [RESERVE_6 | RESERVE_10, ..])
}

/// Returns true for REPORT LUNS.
pub fn is_report_luns(cdb: &[u8]) -> bool {
    cdb.first() == Some(&REPORT_LUNS)
}

/// Returns true for SYNCHRONIZE CACHE (10) and (16).
pub fn is_flush(cdb: &[u8]) -> bool {
    matches!(cdb, [SYNCHRONIZE_CACHE_10 | SYNCHRONIZE_CACHE_16, ..])
}

/// Returns true for the commands with which hosts poll the state of a logical unit, and which access no block.
pub fn reports_state(cdb: &[u8]) -> bool {
    matches!(cdb, [REQUEST_SENSE | MODE_SENSE_6 | MODE_SENSE_10 | PERSISTENT_RESERVE_IN, ..])
        || is_read_capacity(cdb)
}

/// Returns true for READ CAPACITY (10) and (16).
#[inline]
pub fn is_read_capacity(cdb: &[u8]) -> bool {
    match cdb {
        [READ_CAPACITY_10, ..] => true,
        [SERVICE_ACTION_IN_16, action, ..] => action & SERVICE_ACTION == READ_CAPACITY_16,
        _ => false,
    }
}

/// Returns true for the first command with which Linux probes a LUN that has no device: a standard INQUIRY for 36 bytes.
/// udev and multipathd, which query existing devices, ask for more. `smartctl` and `sg_inq` do not.
pub fn is_scan_inquiry(cdb: &[u8]) -> bool {
    // Until Linux has found a device on the target, it puts the SCSI-2 LUN field into bits 7 to 5 of byte 1.
    matches!(cdb, [INQUIRY, flags, 0, 0, 36, ..] if flags & 0x01 == 0)
}

/// Returns true for the commands with which a host discovers logical units, paths and capabilities: INQUIRY, REPORT
/// LUNS, REPORT TARGET PORT GROUPS, REPORT SUPPORTED OPERATION CODES and REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS.
pub fn is_discovery(cdb: &[u8]) -> bool {
    match cdb {
        [INQUIRY | REPORT_LUNS, ..] => true,
        [MAINTENANCE_IN, action, ..] => matches!(
            action & SERVICE_ACTION,
            REPORT_TARGET_PORT_GROUPS | REPORT_SUPPORTED_OPCODES | REPORT_SUPPORTED_TMFS
        ),
        _ => false,
    }
}

/// A command that accesses a range of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockCommand {
    /// READ (16).
    Read,
    /// WRITE (16).
    Write,
    /// WRITE SAME (16) with NDOB set, which zeroes the blocks without transferring data.
    WriteZeroes,
    /// SYNCHRONIZE CACHE (16).
    Flush,
}

impl BlockCommand {
    /// Builds the CDB for `blocks` blocks starting at `lba`.
    pub fn cdb(self, lba: u64, blocks: u32) -> [u8; 16] {
        const NDOB: u8 = 0x01;
        let mut cdb = [0; 16];
        (cdb[0], cdb[1]) = match self {
            Self::Read => (READ_16, 0),
            Self::Write => (WRITE_16, 0),
            Self::WriteZeroes => (WRITE_SAME_16, NDOB),
            Self::Flush => (SYNCHRONIZE_CACHE_16, 0),
        };
        cdb[2..10].copy_from_slice(&lba.to_be_bytes());
        cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
        cdb
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{commands, is_repeatable};

    /// Returns the sorted names of the rows of the command table that `is_match` accepts.
    fn names(is_match: fn(&[u8]) -> bool) -> Vec<&'static str> {
        assert!(!is_match(&[]));
        let mut names: Vec<_> =
            commands().iter().filter(|row| is_match(row.usage)).map(|row| row.name).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn cdb_classifiers_such_as_is_read_or_write_match_exactly_the_expected_commands() {
        assert_eq!(names(is_test_unit_ready), ["TEST UNIT READY"]);
        assert_eq!(names(is_extended_copy), ["EXTENDED COPY (LID1)"]);
        assert_eq!(names(is_read_capacity), ["READ CAPACITY (10)", "READ CAPACITY (16)"]);
        assert_eq!(
            names(is_read_or_write),
            [
                "READ (10)",
                "READ (12)",
                "READ (16)",
                "READ (6)",
                "WRITE (10)",
                "WRITE (12)",
                "WRITE (16)",
                "WRITE (6)"
            ]
        );
        assert_eq!(
            names(is_discovery),
            [
                "INQUIRY",
                "REPORT LUNS",
                "REPORT SUPPORTED OPERATION CODES",
                "REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS",
                "REPORT TARGET PORT GROUPS"
            ]
        );
    }

    #[test]
    fn opcode_predicates_ignore_the_upper_bits_of_the_service_action_byte() {
        assert!(is_discovery(&[0xa3, 0x2a]) && !is_discovery(&[0xa3]));
        assert!(is_read_capacity(&[0x9e, 0xf0]) && !is_read_capacity(&[0x9e]));
    }

    #[test]
    fn built_read_write_and_write_same_cdbs_contain_the_opcode_lba_and_block_count() {
        for (command, head) in [
            (BlockCommand::Read, [0x88, 0]),
            (BlockCommand::Write, [0x8a, 0]),
            (BlockCommand::WriteZeroes, [0x93, 1]),
        ] {
            let cdb = command.cdb(0x0102_0304_0506_0708, 0x090a_0b0c);
            assert_eq!(cdb[..2], head);
            assert_eq!(cdb[2..], [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0, 0]);
        }
    }

    #[test]
    fn reads_and_flushes_are_safe_to_repeat_but_writes_reservations_and_request_sense_are_not() {
        let repeatable = [0x00, 0x28, 0x88, 0x25, 0x1a, 0x4d, 0x35, 0x2f];
        let not = [0x2a, 0x8a, 0x89, 0x42, 0x41, 0x5f, 0x16, 0x15, 0x03, 0x83, 0x1b];
        for (opcodes, expected) in [(&repeatable[..], true), (&not[..], false)] {
            for opcode in opcodes {
                assert_eq!(is_repeatable(&[*opcode, 0, 0, 0, 0, 0, 0, 0, 0, 0]), expected, "{opcode:02x}");
            }
        }
    }
}
