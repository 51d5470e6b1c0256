//! The additions to SCSI that a forwarder and an owner exchange: a header on each command, statuses and sense codes for
//! commands that return to their forwarder, and reports of barriers.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use lus_map::LuId;
use lusd_block::barrier::BarrierReport;
use lusd_sam::{CommandResult, NOTE_LEN, Note};
use lusd_scsi::{Fault, Range, SenseCode, SenseData, SenseKey, Status};
use uuid::Uuid;

/// SCSI status that a daemon returns for a forwarded command whose LU it does not serve. The command was not started.
/// The code is obsolete (COMMAND TERMINATED), so no LU returns it, and it never reaches a host.
pub const NOT_HERE: u8 = 0x22;

/// SCSI status for a forwarded command whose NVMe controller lacks the [writer role](crate::writer). The command was not
/// started. The code is obsolete too (INTERMEDIATE).
pub const NOT_WRITER: u8 = 0x10;

/// Sense data of a BUSY for a forwarded change whose host must first answer a ping (INITIATOR RESPONSE TIMEOUT). The change
/// was not started. A forwarder before 0.6 passes the BUSY on.
pub(crate) const UNCONFIRMED: SenseCode = SenseCode { key: SenseKey::AbortedCommand, asc: 0x4b, ascq: 0x06 };

/// Sense data of a BUSY for a late forwarded change whose LU has had another owner. A unit attention would be taken for a
/// duplicate, so the forwarder makes one of this.
pub(crate) const MOVED: SenseCode = SenseCode { key: SenseKey::AbortedCommand, asc: 0x2a, ascq: 0x06 };

/// Sense data of a TASK ABORTED for which the host must get no status, because the TAS bit is clear (COMMANDS CLEARED BY
/// ANOTHER INITIATOR). A forwarder before 0.7 passes the status on.
pub(crate) const CLEARED: SenseCode = SenseCode { key: SenseKey::AbortedCommand, asc: 0x2f, ascq: 0 };

/// Returns true if the owner has returned a change for the reason `code`.
pub(crate) fn is_returned(answer: &CommandResult, code: SenseCode) -> bool {
    answer.status == Status::Busy as u8
        && SenseData::new(&answer.sense).is_some_and(|sense| sense.has_code(code))
}

/// The owner's response to a copy's write if some host has written to the same blocks since the copy became late.
pub(crate) const COPY_OVERTAKEN: Fault = Fault::CopyAborted;
/// Like [`COPY_OVERTAKEN`], if the owner cannot tell because it is new.
pub(crate) const COPY_MOVED: Fault = Fault::CopyTargetNotReachable;

/// The vendor-specific operation code that asks an owner to watch the destination of a copy.
const WATCH_OPCODE: u8 = 0xc2;

/// Returns the CDB that asks an owner to watch `blocks`, the destination of one segment.
pub(crate) fn watch_cdb(blocks: Range) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[0] = WATCH_OPCODE;
    cdb[2..10].copy_from_slice(&blocks.offset.to_be_bytes());
    cdb[10..14].copy_from_slice(&(blocks.len as u32).to_be_bytes());
    cdb
}

/// Decodes the result of [`watch_cdb`].
pub(crate) fn watched_blocks(cdb: &[u8]) -> Option<Range> {
    let (offset, rest) = cdb.strip_prefix(&[WATCH_OPCODE, 0])?.split_first_chunk()?;
    let (offset, len) = (u64::from_be_bytes(*offset), u64::from(u32::from_be_bytes(*rest.first_chunk()?)));
    offset.checked_add(len).map(|_| Range { offset, len })
}

/// The reserved ISID type (RFC 7143 11.12.5), which no host uses.
const RESERVED_TYPE: u8 = 0xc0;

/// Allocates a unique ISID for a session that carries EXTENDED COPY I/O to a peer daemon. The ISID cannot collide with
/// a host's.
pub(crate) fn new_copy_isid() -> [u8; 6] {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let mut isid = [0; 6];
    isid.copy_from_slice(&LAST.fetch_add(1, Ordering::Relaxed).to_be_bytes()[2..]);
    isid[0] = RESERVED_TYPE;
    isid
}

/// Returns true if `isid` belongs to a session that carries EXTENDED COPY I/O between daemons.
pub(crate) fn is_copy_isid(isid: [u8; 6]) -> bool {
    isid[0] == RESERVED_TYPE
}

/// Returns true if `sense` reports a unit attention.
pub(crate) fn is_attention(sense: &[u8]) -> bool {
    SenseData::new(sense).is_some_and(|sense| sense.has_key(SenseKey::UnitAttention))
}

/// Metadata sent with each forwarded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardHeader {
    /// ID of the LU that the command addresses.
    pub unit: LuId,
    /// The command's proven time. It is given in the clock of the LU's owner, which the
    /// forwarding daemon knows from the owner's last report.
    pub clock: Duration,
    /// True if the command is late whatever its age. Daemons before 0.5 send false, and ignore the flag.
    pub is_confirmed: bool,
    /// False from daemons before 0.6, which rely on the owner to refuse every change that is older than the stall bound.
    pub may_start_late: bool,
    /// True for an INQUIRY that only reports that the host has acknowledged something from the time `clock`.
    pub is_answer: bool,
    /// The last barrier that the forwarder knew when the command arrived there, and that time in the owner's clock. `None`
    /// from daemons before 0.7.
    pub arrival: Option<(u64, Duration)>,
    /// True for an INQUIRY from the LU's owner that announces the reset with the number in `arrival`.
    pub announces_reset: bool,
    /// True for a step of a copy. Daemons before 0.10 send false, and ignore the flag.
    pub is_copy_step: bool,
    /// True if the forwarder forbids the command's writes, whatever the owner's map says. Also new in 0.10.
    pub is_write_protected: bool,
    /// The number of the lease of a copy's write, which lasts for the stall bound after `clock`. A daemon before
    /// 1.0.0-rc.2 ignores it, but applies the same limit because `may_start_late` is false.
    pub lease: Option<NonZeroU64>,
    /// True for an INQUIRY that renews `lease` from the time `clock`.
    pub renews_lease: bool,
}

// The flags in the first byte. Daemons from 0.6 to 0.8 use its other bits for the seconds that a command has waited.
const CONFIRMED: u8 = 1;
const MAY_START_LATE: u8 = 2;
const ANSWER: u8 = 4;
// The flags in the byte that follows the header of 0.6.
const HAS_ARRIVAL: u8 = 1;
const ANNOUNCES_RESET: u8 = 2;
const COPY_STEP: u8 = 4;
const WRITE_PROTECTED: u8 = 8;

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl ForwardHeader {
    /// Encodes the header.
    pub fn to_note(self) -> Note {
        let mut note = [0; NOTE_LEN];
        let (mut out, (barriers, received)) = (&mut note[..], self.arrival.unwrap_or_default());
        out.put_u8(
            u8::from(self.is_confirmed) * CONFIRMED
                + u8::from(self.may_start_late) * MAY_START_LATE
                + u8::from(self.is_answer) * ANSWER,
        );
        out.put_u128(self.unit.0.as_u128());
        out.put_u64(micros(self.clock));
        out.put_u8(
            u8::from(self.arrival.is_some()) * HAS_ARRIVAL
                + u8::from(self.announces_reset) * ANNOUNCES_RESET
                + u8::from(self.is_copy_step) * COPY_STEP
                + u8::from(self.is_write_protected) * WRITE_PROTECTED,
        );
        out.put_u64(barriers);
        out.put_u64(micros(received));
        out.put_u64(self.lease.map_or(0, NonZeroU64::get));
        out.put_u8(self.renews_lease.into());
        note
    }

    /// Decodes a header.
    pub fn from_note(note: &Note) -> Self {
        let mut bytes = &note[..];
        let (flags, unit, clock, more) = (bytes.get_u8(), bytes.get_u128(), bytes.get_u64(), bytes.get_u8());
        let arrival = (bytes.get_u64(), Duration::from_micros(bytes.get_u64()));
        Self {
            unit: LuId(Uuid::from_u128(unit)),
            clock: Duration::from_micros(clock),
            announces_reset: more & ANNOUNCES_RESET != 0,
            is_copy_step: more & COPY_STEP != 0,
            is_write_protected: more & WRITE_PROTECTED != 0,
            is_confirmed: flags & CONFIRMED != 0,
            may_start_late: flags & MAY_START_LATE != 0,
            is_answer: flags & ANSWER != 0,
            arrival: (more & HAS_ARRIVAL != 0).then_some(arrival),
            lease: NonZeroU64::new(bytes.get_u64()),
            renews_lease: bytes.get_u8() & 1 != 0,
        }
    }

    /// Converts a `time` of a header to a local one. `own` is the clock that this daemon reports to its peers, at `now`.
    pub fn local_time(time: Duration, own: Duration, now: Instant) -> Instant {
        now.checked_sub(own.saturating_sub(time)).unwrap_or(now)
    }
}

/// Ends a report of barriers, which follows the sense data of a response.
const REPORT_MARK: &[u8] = b"LUSb";
const REPORT_LEN: usize = 24 + REPORT_MARK.len();

pub(crate) fn append_report(
    sense: &mut Vec<u8>,
    BarrierReport { last, last_reset, reset_age }: BarrierReport,
) {
    [last, last_reset, micros(reset_age)].into_iter().for_each(|number| sense.put_u64(number));
    sense.put_slice(REPORT_MARK);
}

/// Removes the report of barriers from the owner's response, if it has one.
pub(crate) fn take_report(answer: &mut CommandResult) -> Option<BarrierReport> {
    let at = answer.sense.len().checked_sub(REPORT_LEN).filter(|_| answer.sense.ends_with(REPORT_MARK))?;
    let mut bytes = answer.sense.split_off(at);
    Some(BarrierReport {
        last: bytes.get_u64(),
        last_reset: bytes.get_u64(),
        reset_age: Duration::from_micros(bytes.get_u64()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_begins_with_the_25_bytes_of_older_daemons() {
        let header = ForwardHeader {
            unit: LuId(Uuid::from_u128(7)),
            clock: Duration::from_micros(0x1234),
            is_confirmed: true,
            may_start_late: false,
            is_answer: true,
            arrival: Some((5, Duration::from_micros(99))),
            announces_reset: true,
            is_copy_step: true,
            is_write_protected: true,
            lease: NonZeroU64::new(3),
            renews_lease: true,
        };
        let mut old = [0; NOTE_LEN];
        (old[0], old[16], old[23], old[24]) = (5, 7, 0x12, 0x34);
        assert_eq!(
            (ForwardHeader::from_note(&header.to_note()), &header.to_note()[..25]),
            (header, &old[..25])
        );
        assert_eq!(
            ForwardHeader::from_note(&old),
            ForwardHeader {
                arrival: None,
                announces_reset: false,
                is_copy_step: false,
                is_write_protected: false,
                lease: None,
                renews_lease: false,
                ..header
            }
        );
        let now = Instant::now();
        let age = |own| now - ForwardHeader::local_time(header.clock, Duration::from_micros(own), now);
        assert_eq!([age(0x1234), age(0x1234 + 100), age(1)], [0, 100, 0].map(Duration::from_micros));
    }

    #[test]
    fn isids_for_extended_copy_sessions_between_daemons_are_unique_and_recognizable() {
        let (a, b) = (new_copy_isid(), new_copy_isid());
        assert_ne!(a, b);
        assert!(is_copy_isid(a) && is_copy_isid(b) && !is_copy_isid([0x80, 0, 0, 0, 0, 1]));
    }
}
