//! SCSI Command and SCSI Response (RFC 7143 11.3, 11.4).

use lusd_sam::Residual;
use lusd_sam::{CDB_LEN_INLINE, CDB_LEN_MAX, Cdb, NOTE_LEN, Note, Serial, TaskAttribute};
use smallvec::SmallVec;

use super::{TargetSns, cmd_sn, exp_stat_sn, flag, put_request};
use crate::bhs::{AHS_LEN_MAX, Bhs, FINAL, Opcode, field};
use crate::error::WireError;

const READ: u8 = 0x40;
const WRITE: u8 = 0x20;
const ATTRIBUTE: u8 = 0x07;
const BIDI_READ_OVERFLOW: u8 = 0x10;
const BIDI_READ_UNDERFLOW: u8 = 0x08;
const OVERFLOW: u8 = 0x04;
const UNDERFLOW: u8 = 0x02;

const EXPECTED_DATA_TRANSFER_LENGTH: usize = 20;
const CDB: usize = 32;

const AHS_EXTENDED_CDB: u8 = 1;
const AHS_BIDI_READ_LENGTH: u8 = 2;
/// The AHS types for the private metadata of a forwarded command, each with its part of the [`Note`]. They are the highest
/// reserved type codes. Daemons before 0.7 send and read only the first part, and those before 1.0.0-rc.2 only two. A missing
/// part reads as zeros.
const NOTE_SEGMENTS: [(u8, std::ops::Range<usize>); 3] = [(63, 0..25), (62, 25..42), (61, 42..NOTE_LEN)];
/// Size in bytes of the AHSLength and AHSType fields.
const AHS_PREFIX_LEN: usize = 3;

/// SCSI Command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiCommand {
    /// Deliver outside of CmdSN order.
    pub immediate: bool,
    /// "F": no unsolicited Data-Out PDU follows.
    pub is_final: bool,
    /// "R": data is expected to flow to the initiator.
    pub read: bool,
    /// "W": data is expected to flow to the target.
    pub write: bool,
    /// Task attribute.
    pub attribute: TaskAttribute,
    /// Logical unit number as on the wire.
    pub lun: u64,
    /// Initiator task tag.
    pub initiator_task_tag: u32,
    /// Expected transfer length in bytes. For a bidirectional command, the write length.
    pub expected_data_transfer_length: u32,
    /// CmdSN.
    pub cmd_sn: Serial,
    /// ExpStatSN.
    pub exp_stat_sn: Serial,
    /// The first 16 bytes of the CDB. Any further bytes are in an additional header segment.
    pub cdb: [u8; CDB_LEN_INLINE],
}

impl ScsiCommand {
    /// # Errors
    /// Fails if the task attribute is reserved.
    pub fn parse(bhs: &Bhs) -> Result<Self, WireError> {
        let attribute = match bhs.flags() & ATTRIBUTE {
            0 => TaskAttribute::Untagged,
            1 => TaskAttribute::Simple,
            2 => TaskAttribute::Ordered,
            3 => TaskAttribute::HeadOfQueue,
            4 => TaskAttribute::Aca,
            code => return Err(WireError::TaskAttribute(code)),
        };
        let mut cdb = [0; CDB_LEN_INLINE];
        cdb.copy_from_slice(&bhs.0[CDB..]);
        Ok(Self {
            immediate: bhs.immediate(),
            is_final: bhs.has_flag(FINAL),
            read: bhs.has_flag(READ),
            write: bhs.has_flag(WRITE),
            attribute,
            lun: bhs.lun(),
            initiator_task_tag: bhs.initiator_task_tag(),
            expected_data_transfer_length: bhs.u32_at(EXPECTED_DATA_TRANSFER_LENGTH),
            cmd_sn: cmd_sn(bhs),
            exp_stat_sn: exp_stat_sn(bhs),
            cdb,
        })
    }

    /// Encodes the PDU header. The caller must set the AHS and data segment lengths.
    #[must_use]
    pub fn to_bhs(&self) -> Bhs {
        let flags = flag(self.is_final, FINAL)
            | flag(self.read, READ)
            | flag(self.write, WRITE)
            | self.attribute as u8;
        let mut bhs = Bhs::new(Opcode::ScsiCommand, flags);
        bhs.set_lun(self.lun);
        bhs.put_u32(field::INITIATOR_TASK_TAG, self.initiator_task_tag);
        bhs.put_u32(EXPECTED_DATA_TRANSFER_LENGTH, self.expected_data_transfer_length);
        put_request(&mut bhs, self.immediate, self.cmd_sn, self.exp_stat_sn);
        bhs.0[CDB..].copy_from_slice(&self.cdb);
        bhs
    }
}

/// The contents of a SCSI command's additional header segments (RFC 7143 11.2.2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ahs {
    /// The CDB bytes beyond the first 16.
    pub extended_cdb: Option<SmallVec<[u8; 32]>>,
    /// Expected read length of a bidirectional command, in bytes.
    pub bidi_read_length: Option<u32>,
    /// Private metadata that a daemon attaches to a forwarded command.
    pub note: Option<Box<Note>>,
}

impl Ahs {
    /// Builds the additional header segments for a command: the CDB bytes beyond the first 16, and `note`, the private
    /// metadata of a forwarded command.
    #[must_use]
    pub fn of(cdb: &Cdb, note: Option<Box<Note>>) -> Self {
        let extended_cdb = cdb.rest().map(Into::into);
        Self { extended_cdb, bidi_read_length: None, note }
    }

    /// Assembles the full CDB from the 16 bytes in the BHS and the extended CDB, if any.
    #[must_use]
    pub fn cdb(&self, inline: &[u8; CDB_LEN_INLINE]) -> Cdb {
        Cdb::from_parts(inline, self.extended_cdb.as_deref())
    }

    /// Encodes the segments, each padded to a multiple of 4 bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some(rest) = &self.extended_cdb {
            out.extend_from_slice(&(rest.len() as u16 + 1).to_be_bytes());
            out.extend_from_slice(&[AHS_EXTENDED_CDB, 0]);
            out.extend_from_slice(rest);
            out.resize(out.len().next_multiple_of(4), 0);
        }
        if let Some(len) = self.bidi_read_length {
            out.extend_from_slice(&[0, 5, AHS_BIDI_READ_LENGTH, 0]);
            out.extend_from_slice(&len.to_be_bytes());
        }
        if let Some(note) = &self.note {
            for (kind, part) in NOTE_SEGMENTS {
                out.extend_from_slice(&[0, part.len() as u8, kind]);
                out.extend_from_slice(&note[part]);
            }
        }
        out
    }
}

/// Reads the additional header segments of a SCSI command; unknown types are skipped.
///
/// # Errors
/// Fails if a segment is truncated or duplicated, or if the full CDB exceeds 260 bytes.
pub fn parse_ahs(mut bytes: &[u8]) -> Result<Ahs, WireError> {
    debug_assert!(bytes.len() <= AHS_LEN_MAX && bytes.len().is_multiple_of(4));
    let mut ahs = Ahs::default();
    while let Some((&[hi, lo, kind], rest)) = bytes.split_first_chunk::<AHS_PREFIX_LEN>() {
        let len = usize::from(u16::from_be_bytes([hi, lo]));
        let specific = rest.get(..len).ok_or(WireError::AdditionalHeader)?;
        match (kind, specific) {
            (AHS_EXTENDED_CDB, [_, cdb @ ..]) if !cdb.is_empty() => {
                let fits = CDB_LEN_INLINE + cdb.len() <= CDB_LEN_MAX;
                if !fits || ahs.extended_cdb.replace(cdb.into()).is_some() {
                    return Err(WireError::AdditionalHeader);
                }
            }
            (AHS_BIDI_READ_LENGTH, &[_, a, b, c, d]) => {
                let earlier = ahs.bidi_read_length.replace(u32::from_be_bytes([a, b, c, d]));
                if earlier.is_some() {
                    return Err(WireError::AdditionalHeader);
                }
            }
            (AHS_EXTENDED_CDB | AHS_BIDI_READ_LENGTH, _) => return Err(WireError::AdditionalHeader),
            _ => {
                if let Some((_, part)) =
                    NOTE_SEGMENTS.into_iter().find(|it| it.0 == kind && it.1.len() == len)
                {
                    ahs.note.get_or_insert_with(|| Box::new([0; NOTE_LEN]))[part].copy_from_slice(specific);
                }
            }
        }
        let padded = (AHS_PREFIX_LEN + len).next_multiple_of(4) - AHS_PREFIX_LEN;
        bytes = rest.get(padded..).ok_or(WireError::AdditionalHeader)?;
    }
    if bytes.is_empty() { Ok(ahs) } else { Err(WireError::AdditionalHeader) }
}

/// Returns the header flag bits and the residual count that encode `residual`.
const fn encode_residual(residual: Residual, underflow: u8, overflow: u8) -> (u8, u32) {
    match residual {
        Residual::None => (0, 0),
        Residual::Underflow(n) => (underflow, n),
        Residual::Overflow(n) => (overflow, n),
    }
}

/// Decodes the underflow and overflow flags and the residual count at byte `at`. Always inlined, because a call would
/// cost as much as decoding the rest of a Data-In header.
#[inline(always)]
fn decode_residual(bhs: &Bhs, underflow: u8, overflow: u8, at: usize) -> Result<Residual, WireError> {
    match (bhs.has_flag(underflow), bhs.has_flag(overflow)) {
        (false, false) => Ok(Residual::None),
        (true, false) => Ok(Residual::Underflow(bhs.u32_at(at))),
        (false, true) => Ok(Residual::Overflow(bhs.u32_at(at))),
        (true, true) => Err(WireError::ResidualFlags),
    }
}

/// Encodes the U and O flags of byte 1 and the residual count, which SCSI Response and Data-In have in common.
pub(super) const fn encode_basic_residual(residual: Residual) -> (u8, u32) {
    encode_residual(residual, UNDERFLOW, OVERFLOW)
}

#[inline(always)]
pub(super) fn decode_basic_residual(bhs: &Bhs, at: usize) -> Result<Residual, WireError> {
    decode_residual(bhs, UNDERFLOW, OVERFLOW, at)
}

/// The iSCSI service response (RFC 7143 11.4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ServiceResponse {
    /// The command completed and the SCSI status is valid.
    Completed = 0,
    /// The target failed; there is no status.
    TargetFailure = 1,
}

const RESPONSE: usize = 2;
const STATUS: usize = 3;
const SNACK_TAG: usize = 20;
const EXP_DATA_SN: usize = 36;
const BIDI_READ_RESIDUAL: usize = 40;
const RESIDUAL: usize = 44;

/// SCSI Response; sense data travels in its data segment behind a two-byte length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScsiResponse {
    /// Service response.
    pub response: ServiceResponse,
    /// SCSI status (SAM-5 5.3.1).
    pub status: u8,
    /// Initiator task tag.
    pub initiator_task_tag: u32,
    /// StatSN, ExpCmdSN, MaxCmdSN.
    pub sns: TargetSns,
    /// Number of Data-In and R2T PDUs sent for the command.
    pub exp_data_sn: Serial,
    /// Residual of the command. For a bidirectional command, the write residual.
    pub residual: Residual,
    /// Residual of the read half of a bidirectional command.
    pub bidi_read_residual: Residual,
}

impl ScsiResponse {
    /// # Errors
    /// Fails if the service response is reserved, or if both the underflow and overflow bits are set.
    #[inline]
    pub fn parse(bhs: &Bhs) -> Result<Self, WireError> {
        let response = match bhs.0[RESPONSE] {
            0 => ServiceResponse::Completed,
            1 => ServiceResponse::TargetFailure,
            code => return Err(WireError::ServiceResponse(code)),
        };
        Ok(Self {
            response,
            status: bhs.0[STATUS],
            initiator_task_tag: bhs.initiator_task_tag(),
            sns: TargetSns::parse(bhs),
            exp_data_sn: Serial(bhs.u32_at(EXP_DATA_SN)),
            residual: decode_basic_residual(bhs, RESIDUAL)?,
            bidi_read_residual: decode_residual(
                bhs,
                BIDI_READ_UNDERFLOW,
                BIDI_READ_OVERFLOW,
                BIDI_READ_RESIDUAL,
            )?,
        })
    }

    /// Encodes the PDU header.
    #[must_use]
    pub fn to_bhs(&self) -> Bhs {
        let (flags, residual) = encode_basic_residual(self.residual);
        let (bidi_flags, bidi_residual) =
            encode_residual(self.bidi_read_residual, BIDI_READ_UNDERFLOW, BIDI_READ_OVERFLOW);
        let mut bhs = Bhs::new(Opcode::ScsiResponse, FINAL | flags | bidi_flags);
        bhs.0[RESPONSE] = self.response as u8;
        bhs.0[STATUS] = self.status;
        bhs.put_u32(field::INITIATOR_TASK_TAG, self.initiator_task_tag);
        bhs.put_u32(SNACK_TAG, 0);
        self.sns.put(&mut bhs);
        bhs.put_u32(EXP_DATA_SN, self.exp_data_sn.0);
        bhs.put_u32(BIDI_READ_RESIDUAL, bidi_residual);
        bhs.put_u32(RESIDUAL, residual);
        bhs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A READ(10) of one block of LUN 1, put together by hand from RFC 7143 11.3.
    const READ_10: [u8; 48] = [
        0x01, 0xc1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x2a, 0, 0, 2, 0, 0, 0, 0, 0x11, 0, 0,
        0, 0x22, 0x28, 0, 0, 0, 0, 9, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0,
    ];

    #[test]
    fn read_command_matches_the_wire_format() {
        let command = ScsiCommand::parse(&Bhs(READ_10)).unwrap();
        assert!(command.read && !command.write && command.is_final && !command.immediate);
        assert_eq!(command.lun, 1 << 48);
        assert_eq!(command.expected_data_transfer_length, 512);
        assert_eq!((command.cmd_sn, command.exp_stat_sn), (Serial(0x11), Serial(0x22)));
        assert_eq!(command.cdb[..10], [0x28, 0, 0, 0, 0, 9, 0, 0, 1, 0]);
        assert_eq!(command.to_bhs().0, READ_10);
    }

    #[test]
    fn reserved_task_attribute_codes_are_refused() {
        for code in 0..8 {
            let mut bytes = READ_10;
            bytes[1] = 0x80 | code;
            assert_eq!(ScsiCommand::parse(&Bhs(bytes)).is_ok(), code <= 4, "{code}");
        }
    }

    #[test]
    fn truncated_additional_headers_are_rejected() {
        let ahs = Ahs {
            extended_cdb: Some(SmallVec::from_slice(&[7; 16])),
            bidi_read_length: Some(0x0102_0304),
            note: Some(Box::new([3; NOTE_LEN])),
        };
        let bytes = ahs.to_bytes();
        assert_eq!(bytes.len(), 20 + 8 + 28 + 20 + 12);
        assert_eq!(parse_ahs(&bytes).unwrap(), ahs);
        for words in 0..bytes.len() / 4 {
            // Only truncation at a segment boundary leaves a valid list.
            assert_eq!(parse_ahs(&bytes[..words * 4]).is_ok(), [0, 5, 7, 14, 19].contains(&words), "{words}");
        }
        let of_older_daemon = parse_ahs(&bytes[..14 * 4]).unwrap().note.unwrap();
        assert_eq!((&of_older_daemon[..25], &of_older_daemon[25..]), (&[3; 25][..], &[0; NOTE_LEN - 25][..]));
    }

    #[test]
    fn malformed_additional_headers_are_rejected() {
        for bytes in [
            &[0, 1, 1, 0][..],                                 // empty extended CDB
            &[0, 4, 2, 0, 0, 0, 0, 0],                         // short bidirectional length
            &[0xff, 0xff, 1, 0],                               // length exceeds the input
            &[0, 5, 2, 0, 0, 0, 0, 0, 0, 5, 2, 0, 0, 0, 0, 0], // duplicate segment
        ] {
            assert_eq!(parse_ahs(bytes), Err(WireError::AdditionalHeader), "{bytes:x?}");
        }
        let unknown = [0, 1, 9, 0];
        assert_eq!(parse_ahs(&unknown), Ok(Ahs::default()));
        let longest = Ahs { extended_cdb: Some(SmallVec::from_elem(1, 244)), ..Ahs::default() };
        assert_eq!(parse_ahs(&longest.to_bytes()).unwrap().cdb(&[2; 16]).len(), CDB_LEN_MAX);
        let longer = Ahs { extended_cdb: Some(SmallVec::from_elem(1, 245)), ..Ahs::default() };
        assert_eq!(parse_ahs(&longer.to_bytes()), Err(WireError::AdditionalHeader));
    }

    #[test]
    fn residual_is_the_difference_between_the_actual_and_the_expected_transfer_length() {
        assert_eq!(Residual::of(10, 10), Residual::None);
        assert_eq!(Residual::of(4, 10), Residual::Underflow(6));
        assert_eq!(Residual::of(10, 4), Residual::Overflow(6));
        assert_eq!(Residual::of(u64::MAX, 4), Residual::Overflow(u32::MAX));
    }

    #[test]
    fn cdbs_are_padded_to_16_bytes_and_limited_in_length() {
        assert_eq!(Cdb::new(&[1, 2]).unwrap().as_slice(), [1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Cdb::new(&[3; 32]).unwrap().as_slice(), [3; 32]);
        assert_eq!(Cdb::new(&[3; 261]), None);
    }

    fn residual() -> impl Strategy<Value = Residual> {
        prop_oneof![
            Just(Residual::None),
            any::<u32>().prop_map(Residual::Underflow),
            any::<u32>().prop_map(Residual::Overflow)
        ]
    }

    proptest! {
        #[test]
        fn scsi_command_headers_round_trip(
            (flags, attribute) in (any::<[bool; 4]>(), 0..5u8),
            (lun, initiator_task_tag, expected_data_transfer_length) in any::<(u64, u32, u32)>(),
            (cmd_sn, exp_stat_sn, cdb) in any::<(u32, u32, [u8; 16])>(),
        ) {
            let [immediate, is_final, read, write] = flags;
            let attribute = [
                TaskAttribute::Untagged,
                TaskAttribute::Simple,
                TaskAttribute::Ordered,
                TaskAttribute::HeadOfQueue,
                TaskAttribute::Aca,
            ][usize::from(attribute)];
            let command = ScsiCommand {
                immediate, is_final, read, write, attribute, lun, initiator_task_tag, expected_data_transfer_length,
                cmd_sn: Serial(cmd_sn), exp_stat_sn: Serial(exp_stat_sn), cdb,
            };
            prop_assert_eq!(ScsiCommand::parse(&command.to_bhs()).unwrap(), command);
        }

        #[test]
        fn scsi_response_headers_round_trip(
            (status, initiator_task_tag, stat_sn, exp_cmd_sn, max_cmd_sn, exp_data_sn) in any::<(u8, u32, u32, u32, u32, u32)>(),
            failure in any::<bool>(),
            (residual, bidi_read_residual) in (residual(), residual()),
        ) {
            let response = ScsiResponse {
                response: if failure { ServiceResponse::TargetFailure } else { ServiceResponse::Completed },
                status, initiator_task_tag,
                sns: TargetSns { stat_sn: Serial(stat_sn), exp_cmd_sn: Serial(exp_cmd_sn), max_cmd_sn: Serial(max_cmd_sn) },
                exp_data_sn: Serial(exp_data_sn), residual, bidi_read_residual,
            };
            prop_assert_eq!(ScsiResponse::parse(&response.to_bhs()).unwrap(), response);
        }

        #[test]
        fn random_additional_headers_do_not_panic(words in proptest::collection::vec(any::<[u8; 4]>(), 0..64)) {
            let _ = parse_ahs(&words.concat());
        }
    }
}
