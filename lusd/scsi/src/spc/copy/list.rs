//! The parameter list of EXTENDED COPY (LID1).

use super::results::CopyRecord;
use super::{
    BLOCK_TO_BLOCK, DESCRIPTORS_BYTES_MAX, HEADER_BYTES, IDENTIFICATION, SEGMENT_BYTES, SEGMENT_LENGTH_MAX,
    SEGMENTS_MAX, TARGET_BYTES, TARGETS_MAX,
};
use crate::block::{BlockOp, Range};
use crate::cdb::Cdb;
use crate::plan::{NextStep, ParametersKind, Plan, Unit};
use crate::sense::{CheckCondition, Fault};
use crate::{AccessState, LogicalUnit, TargetPort, vpd};

/// An EXTENDED COPY command that is waiting for its parameter list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyList;

/// Plans EXTENDED COPY. An empty parameter list is valid and copies nothing (SPC-4 6.4.1).
pub(crate) fn extended_copy(cdb: &Cdb, _unit: Unit<'_>) -> Result<Plan, CheckCondition> {
    match u64::from(cdb.u32(10)) {
        0 => Ok(Plan::done()),
        len if len > HEADER_BYTES as u64 + u64::from(DESCRIPTORS_BYTES_MAX) => {
            Err(Fault::ParameterListLength.into())
        }
        len => Ok(Plan::parameters(ParametersKind::Copy(CopyList), len)),
    }
}

/// A parsed EXTENDED COPY command. Its segments run in order until one fails.
#[derive(Debug, PartialEq, Eq)]
pub struct ExtendedCopy {
    /// The copy sources and destinations. Segments refer to them by index.
    pub targets: Vec<Target>,
    segments: Vec<Segment>,
    /// The record in which the daemon reports progress and completion.
    pub record: CopyRecord,
}

/// A target (CSCD) descriptor of an EXTENDED COPY, which identifies a copy source or destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    code_set: u8,
    association_and_type: u8,
    designator: Vec<u8>,
    null: bool,
    device_type: u8,
    block_bytes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Segment {
    source: u16,
    destination: u16,
    /// The DC bit: if set, `blocks` is in the destination's block size rather than the source's.
    counts_destination: bool,
    blocks: u16,
    source_lba: u64,
    destination_lba: u64,
}

/// The byte ranges that one segment copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyStep {
    /// Index of the source in [`ExtendedCopy::targets`].
    pub source: usize,
    /// The range to read from the source.
    pub from: Range,
    /// Index of the destination in [`ExtendedCopy::targets`].
    pub destination: usize,
    /// The range to write on the destination. Has the same length as `from`.
    pub to: Range,
}

impl CopyList {
    /// Parses and validates the whole parameter list before anything is copied.
    pub(crate) fn finish(self, unit: Unit<'_>, data: &[u8]) -> Result<NextStep, CheckCondition> {
        let (list, targets, segments) = parse(data)?;
        let record = unit.nexus.copies().begin(list)?;
        Ok(NextStep::Copy(Box::new(ExtendedCopy { targets, segments, record })))
    }
}

/// Returns the destinations that the parameter list of an EXTENDED COPY names, or none if the list is invalid.
pub fn copy_destinations(data: &[u8]) -> Vec<Target> {
    let (_, targets, segments) = parse(data).unwrap_or_default();
    segments.iter().filter_map(|segment| targets.get(usize::from(segment.destination)).cloned()).collect()
}

/// The [`identifier`] and the descriptors of a parameter list.
type ParsedList = (Option<u8>, Vec<Target>, Vec<Segment>);

fn parse(data: &[u8]) -> Result<ParsedList, CheckCondition> {
    const LENGTH_ERROR: Fault = Fault::ParameterListLength;
    let Some((header, rest)) = data.split_first_chunk::<HEADER_BYTES>() else {
        return Err(LENGTH_ERROR.into());
    };
    let targets_len = usize::from(be16(header, 2));
    let [segments_len, inline_len] = [8, 12].map(|at| be32(header, at) as usize);
    if targets_len.saturating_add(segments_len) > DESCRIPTORS_BYTES_MAX as usize {
        return Err(LENGTH_ERROR.into());
    }
    if targets_len > usize::from(TARGETS_MAX) * TARGET_BYTES {
        return Err(Fault::TooManyTargetDescriptors.into());
    }
    if rest.len() < targets_len + segments_len || !targets_len.is_multiple_of(TARGET_BYTES) {
        return Err(LENGTH_ERROR.into());
    }
    if inline_len > 0 {
        return Err(Fault::InlineDataLengthExceeded.into());
    }
    let list = identifier(header)?;
    let (targets, segments) = rest[..targets_len + segments_len].split_at(targets_len);
    let (targets, _) = targets.as_chunks::<TARGET_BYTES>();
    let targets: Vec<_> = targets
        .iter()
        .enumerate()
        .map(|(i, descriptor)| target(descriptor, HEADER_BYTES + i * TARGET_BYTES))
        .collect::<Result<_, _>>()?;
    Ok((list, targets, self::segments(segments)?))
}

/// Returns the copy's LIST IDENTIFIER, with which RECEIVE COPY RESULTS can query it, or `None` if the host disabled
/// list identifiers for this copy.
fn identifier(header: &[u8; HEADER_BYTES]) -> Result<Option<u8>, CheckCondition> {
    const USAGE_BITS: u8 = 0x18;
    const USAGE_HIGH_BIT: u8 = 4;
    match (header[1] & USAGE_BITS) >> 3 {
        0b00 | 0b10 => Ok(Some(header[0])),
        0b11 if header[0] == 0 => Ok(None),
        0b11 => Err(CheckCondition::invalid_parameter(0, None)),
        _ => Err(CheckCondition::invalid_parameter(1, Some(USAGE_HIGH_BIT))),
    }
}

/// Parses the identification descriptor of a block device (SPC-4 6.4.5.2, 6.4.5.7). The obsolete LU ID TYPE is ignored.
/// `at` is the descriptor's offset in the parameter list.
fn target(descriptor: &[u8; TARGET_BYTES], at: usize) -> Result<Target, CheckCondition> {
    const NUL: u8 = 0x20;
    const DESIGNATOR: std::ops::Range<usize> = 8..28;
    if descriptor[0] != IDENTIFICATION {
        return Err(Fault::UnsupportedTargetDescriptor.into());
    }
    let len = usize::from(descriptor[7]);
    let designator = descriptor[DESIGNATOR].get(..len);
    let designator = designator.ok_or(CheckCondition::invalid_parameter(at as u16 + 7, None))?;
    Ok(Target {
        code_set: descriptor[4] & 0x0f,
        association_and_type: descriptor[5] & 0x3f,
        designator: designator.to_vec(),
        null: descriptor[1] & NUL != 0,
        device_type: descriptor[1] & 0x1f,
        block_bytes: be32(descriptor, 28) & 0x00ff_ffff,
    })
}

fn segments(mut list: &[u8]) -> Result<Vec<Segment>, CheckCondition> {
    const DC: u8 = 0x02;
    /// The expected DESCRIPTOR LENGTH, which excludes the first four bytes.
    const LENGTH: u16 = SEGMENT_BYTES as u16 - 4;
    let mut segments = Vec::new();
    while let Some(code) = list.first() {
        if *code != BLOCK_TO_BLOCK {
            return Err(Fault::UnsupportedSegmentDescriptor.into());
        }
        if segments.len() == usize::from(SEGMENTS_MAX) {
            return Err(Fault::TooManySegmentDescriptors.into());
        }
        let Some((descriptor, rest)) = list.split_first_chunk::<SEGMENT_BYTES>() else {
            return Err(Fault::ParameterListLength.into());
        };
        if be16(descriptor, 2) != LENGTH {
            return Err(Fault::ParameterListLength.into());
        }
        segments.push(Segment {
            source: be16(descriptor, 4),
            destination: be16(descriptor, 6),
            counts_destination: descriptor[1] & DC != 0,
            blocks: be16(descriptor, 10),
            source_lba: be64(descriptor, 12),
            destination_lba: be64(descriptor, 20),
        });
        list = rest;
    }
    Ok(segments)
}

impl Target {
    /// Whether this descriptor matches one of the Device Identification designators of `lu`, as reported through
    /// `port`.
    pub fn matches(&self, lu: &LogicalUnit, port: &TargetPort) -> bool {
        const PROTOCOL: u8 = 0xf0;
        const PIV: u8 = 0x80;
        let page = vpd::device_identification(lu, port);
        let mut rest = &page[..];
        while let [code_set, kind, _, len, after @ ..] = rest {
            let Some((designator, behind)) = after.split_at_checked(usize::from(*len)) else { return false };
            if code_set & !PROTOCOL == self.code_set
                && kind & !PIV == self.association_and_type
                && self.names_a_logical_unit()
                && designator == self.designator
            {
                return true;
            }
            rest = behind;
        }
        false
    }

    /// Whether ASSOCIATION is 00b (logical unit).
    fn names_a_logical_unit(&self) -> bool {
        self.association_and_type & 0x30 == 0
    }
}

impl ExtendedCopy {
    /// Number of segments.
    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Returns the destination of each segment.
    pub fn destinations(&self) -> impl Iterator<Item = &Target> {
        self.segments.iter().filter_map(|segment| self.targets.get(usize::from(segment.destination)))
    }

    /// Converts the segment with index `at` to source and destination byte ranges, or `None` if it is empty. `units`
    /// holds the LU for each target descriptor, or `None` for an unreachable one. Another daemon may own the source or
    /// the destination. The caller must then send that I/O to the owning daemon, which checks for write protection.
    ///
    /// # Errors
    /// Fails with COPY ABORTED if the segment is invalid for the current state of its LUs.
    pub fn segment(
        &self,
        at: usize,
        units: &[Option<&LogicalUnit>],
    ) -> Result<Option<CopyStep>, CheckCondition> {
        let segment = &self.segments[at];
        let (source, destination) = (usize::from(segment.source), usize::from(segment.destination));
        let (from, to) = (self.unit(source, units)?, self.unit(destination, units)?);
        // Read the access state only once, since it can change concurrently.
        if !matches!(to.access(), AccessState::Serving | AccessState::Standby | AccessState::Transitioning) {
            return Err(Fault::CopyTargetNotReachable.into());
        }
        let counted = if segment.counts_destination { to } else { from };
        let bytes = u64::from(segment.blocks) << counted.block_size().shift();
        if bytes > u64::from(SEGMENT_LENGTH_MAX) {
            return Err(Fault::CopyAborted.into());
        }
        if [from, to].iter().any(|lu| !bytes.is_multiple_of(lu.block_size().bytes())) {
            return Err(Fault::UnexpectedInexactSegment.into());
        }
        if bytes == 0 {
            return Ok(None);
        }
        let from = range(from, segment.source_lba, bytes)?;
        let to_range = range(to, segment.destination_lba, bytes)?;
        if !is_remote(to) && to.admit(&BlockOp::WriteAtomic(to_range)).is_err() {
            // The destination is write protected, or this daemon is about to stop serving it. The host gets COPY
            // ABORTED rather than the destination's sense data.
            return Err(Fault::ThirdPartyDeviceFailure.into());
        }
        Ok(Some(CopyStep { source, from, destination, to: to_range }))
    }

    fn unit<'a>(
        &self,
        at: usize,
        units: &[Option<&'a LogicalUnit>],
    ) -> Result<&'a LogicalUnit, CheckCondition> {
        let target = self.targets.get(at).ok_or(Fault::UnreachableCopyTarget)?;
        if target.null {
            return Err(Fault::CopyTargetNotReachable.into());
        }
        let unit = units[at].ok_or(Fault::CopyTargetNotReachable)?;
        let block_bytes = u64::from(target.block_bytes);
        if target.device_type != 0 || (block_bytes != 0 && block_bytes != unit.block_size().bytes()) {
            return Err(Fault::IncorrectCopyTarget.into());
        }
        Ok(unit)
    }
}

/// Converts a segment's LBA and length to a byte range. The capacity check is skipped if another daemon owns the LU,
/// because only the owner knows the current size.
fn range(lu: &LogicalUnit, lba: u64, bytes: u64) -> Result<Range, CheckCondition> {
    let end = if is_remote(lu) { u64::MAX } else { lu.capacity_bytes() };
    let offset = lba.checked_mul(lu.block_size().bytes());
    match offset {
        Some(offset) if offset.checked_add(bytes).is_some_and(|to| to <= end) => {
            Ok(Range { offset, len: bytes })
        }
        _ => Err(Fault::CopyAborted.into()),
    }
}

fn is_remote(lu: &LogicalUnit) -> bool {
    matches!(lu.access(), AccessState::Standby | AccessState::Transitioning)
}

fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    (u32::from(be16(bytes, at)) << 16) | u32::from(be16(bytes, at + 2))
}

fn be64(bytes: &[u8], at: usize) -> u64 {
    (u64::from(be32(bytes, at)) << 32) | u64::from(be32(bytes, at + 4))
}
