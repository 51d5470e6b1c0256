//! Forwards commands for LUs that another daemon owns, so that every path of a host can serve I/O. Commands travel over
//! internal iSCSI sessions, one per host session and peer daemon.
//!
//! ```text
//!   host ─► Tasks ────────► Forwarder: owner lookup ───► PeerSession ═══════ TCP ══► connection ─► Tasks of the owner ─► gate
//!                              ▲     NOT_HERE or no response: try next peer              │
//!                              └─────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants:
//! * A command is forwarded at most one hop: the receiver executes it or returns `NOT_HERE`. A forwarded EXTENDED COPY
//!   may still access LUs on other daemons, because its reads and writes are separate commands.
//! * A command is resent only if it was never started or does not modify anything. An NVMe write is also resent
//!   after the loss of its peer session, once the first copy cannot land after the second.
//! * A command identifies its LU by ID, because two daemons may be on different map epochs.
//! * A command carries its [proof](lusd_block::stale) on the owner's clock, so its time in transit counts.
//! * The host learns that a command has ended only after the owner has completed or aborted it.

mod copy;
mod forwarder;
mod peer_session;
mod role;

use crate::registry::PortEpoch;
use std::future::Future;
use std::io;
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::{InstanceKey, LuId};
use lusd_sam::{CommandResult, NOTE_LEN, Note};
use lusd_scsi::{SenseCode, SenseData, SenseKey, Status};
use uuid::Uuid;

pub use self::copy::CopyRequester;
pub(crate) use self::copy::{RemoteLu, is_copy_isid, new_copy_isid};
pub(crate) use self::forwarder::is_remote;
pub use self::forwarder::{ForwardedCommand, Forwarder, OWNER_LOOKUP_TIMEOUT, PARTITION_TIMEOUT};
pub use self::peer_session::{IsNeeded, OpenPeerSession, PeerFuture, PeerLogin, PeerSession, Reply};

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

/// Returns true if the owner has returned a change for the reason `code`.
pub(crate) fn is_returned(answer: &CommandResult, code: SenseCode) -> bool {
    answer.status == Status::Busy as u8
        && SenseData::new(&answer.sense).is_some_and(|sense| sense.has_code(code))
}

/// Identifies the peer daemon that forwards a host's commands to this daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingPeer {
    /// The forwarding daemon, and which run of its process this is.
    pub daemon: InstanceKey,
    /// The tag of the peer's own target portal group.
    pub group_tag: u16,
    /// ID of the host's session on the forwarding daemon, if that daemon sent one. The ID stays the same when the two
    /// daemons reconnect.
    pub session: Option<Uuid>,
    /// The host's nexus, if the session carries EXTENDED COPY I/O. Daemons before 0.6 do not send it.
    pub copies_for: Option<CopyRequester>,
}

impl ForwardingPeer {
    /// The peer's own target port, which a host has used unless the peer names a floating portal.
    pub fn own_port(&self) -> PortEpoch {
        PortEpoch { tag: self.group_tag, epoch: self.daemon.up_from, is_floating: false }
    }
}

/// Resolves to a connection to a peer daemon that is ready for an iSCSI login.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

/// Locates peer daemons and connects to them.
pub trait PeerRouter: Send + Sync {
    /// Returns the peers that are up, starting with the owner of `unit` according to the map.
    fn candidates(&self, unit: &LuId) -> Vec<InstanceKey>;
    /// Returns true if `daemon` has neither stopped nor been declared dead.
    fn is_up(&self, daemon: &InstanceKey) -> bool;
    /// Returns true if the owner of `unit` is alive and reachable by others, but not by this daemon.
    fn is_partitioned(&self, unit: &LuId) -> bool;
    /// Returns true if `daemon` is too old to know [`ForwardHeader::is_confirmed`].
    fn ignores_confirmed_flag(&self, _daemon: &InstanceKey) -> bool {
        false
    }
    /// Opens a connection to the peer `to`.
    fn connect(&self, to: &InstanceKey) -> Connecting;
    /// Returns the time that the peer `of` last reported on its own clock, or `None` if it has not reported one yet.
    /// Forwarded commands are timestamped in the receiver's clock.
    fn clock(&self, of: &InstanceKey) -> Option<Duration>;
    /// Returns how long ago, at least, that report arrived. Call it after [`PeerRouter::clock`].
    fn clock_age(&self, _of: &InstanceKey) -> Duration {
        Duration::ZERO
    }
    /// Returns this daemon's own clock, which it reports to its peers.
    fn now(&self) -> Duration;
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
    /// The seconds for which the command has already waited. At most 31 are encoded.
    pub waited_s: u8,
}

const CLOCK_OFFSET: usize = NOTE_LEN - 8;
// The flags in the first byte.
const CONFIRMED: u8 = 1;
const MAY_START_LATE: u8 = 2;
const ANSWER: u8 = 4;
const WAITED_SHIFT: u8 = 3;

impl ForwardHeader {
    /// Encodes the header.
    pub fn to_note(self) -> Note {
        let mut note = [0; NOTE_LEN];
        note[0] = u8::from(self.is_confirmed) * CONFIRMED
            + u8::from(self.may_start_late) * MAY_START_LATE
            + u8::from(self.is_answer) * ANSWER
            + (self.waited_s.min(u8::MAX >> WAITED_SHIFT) << WAITED_SHIFT);
        note[1..CLOCK_OFFSET].copy_from_slice(self.unit.0.as_bytes());
        let clock = u64::try_from(self.clock.as_micros()).unwrap_or(u64::MAX);
        note[CLOCK_OFFSET..].copy_from_slice(&clock.to_be_bytes());
        note
    }

    /// Decodes a header.
    pub fn from_note(note: &Note) -> Self {
        let (unit, clock) = note.split_at(CLOCK_OFFSET);
        let unit = LuId(Uuid::from_slice(&unit[1..]).expect("16 bytes"));
        let clock = u64::from_be_bytes(clock.try_into().expect("8 bytes"));
        Self {
            unit,
            clock: Duration::from_micros(clock),
            is_confirmed: note[0] & CONFIRMED != 0,
            may_start_late: note[0] & MAY_START_LATE != 0,
            is_answer: note[0] & ANSWER != 0,
            waited_s: note[0] >> WAITED_SHIFT,
        }
    }

    /// Returns the command's proven time as a local time. `own` is this daemon's clock at `now`: the
    /// clock that it reports to its peers, and that the header's timestamp uses.
    pub fn proven_time(self, own: Duration, now: Instant) -> Instant {
        now.checked_sub(own.saturating_sub(self.clock)).unwrap_or(now)
    }
}

/// Shared handle to the peer router.
pub type SharedRouter = Arc<dyn PeerRouter>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_command_header_round_trips_and_gives_the_proven_time() {
        let header = ForwardHeader {
            unit: LuId(Uuid::from_u128(7 << 64 | 9)),
            clock: Duration::from_micros(12_345),
            is_confirmed: true,
            may_start_late: false,
            is_answer: true,
            waited_s: 23,
        };
        assert_eq!(ForwardHeader::from_note(&header.to_note()), header);
        let now = Instant::now();
        let age = |own| now - header.proven_time(Duration::from_micros(own), now);
        assert_eq!([age(12_345), age(12_445), age(1)], [0, 100, 0].map(Duration::from_micros));
    }
}
