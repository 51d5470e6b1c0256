//! What hosts and the administrator did and saw.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::cluster::Revocation;
use super::disk::EXTENTS;

/// How a command ended for its host.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// With the Data-In.
    Good(Bytes),
    /// With the ASC and ASCQ.
    UnitAttention(u8, u8),
    Conflict,
    TaskAborted,
    /// Any other SCSI status, with the sense key, ASC and ASCQ.
    Failed(u8, [u8; 3]),
    /// An NVMe status other than success. The command may have been executed.
    NvmeError(u16),
    /// The session went on, but no status came.
    Silent,
    SessionLost,
}

impl End {
    pub(crate) fn is_good(&self) -> bool {
        matches!(self, Self::Good(_))
    }
}

impl fmt::Debug for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Good(data) => write!(f, "GOOD {:x}", data.slice(..data.len().min(32))),
            Self::UnitAttention(asc, ascq) => write!(f, "UNIT ATTENTION {asc:02x}/{ascq:02x}"),
            Self::Conflict => f.write_str("RESERVATION CONFLICT"),
            Self::TaskAborted => f.write_str("TASK ABORTED"),
            Self::Failed(status, sense) => write!(f, "status {status:02x}, sense {sense:02x?}"),
            Self::NvmeError(status) => write!(f, "status {status:03x}h"),
            Self::Silent => f.write_str("no status"),
            Self::SessionLost => f.write_str("session lost"),
        }
    }
}

/// The operation of a command, and its extents.
#[derive(Clone, Debug)]
pub(crate) enum Io {
    None,
    Read(Range<usize>),
    Write(Range<usize>),
    Copy { from: usize, to: usize, extents: Range<usize> },
}

/// One attempt of a command.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    /// Commands, sessions and barriers are numbered together, in the order in which they begin.
    pub(crate) number: u64,
    pub(crate) host: usize,
    /// For NVMe the host, because all its controllers share a registration.
    pub(crate) session: u64,
    pub(crate) lun: usize,
    /// The LU that the host meant.
    pub(crate) lu: usize,
    pub(crate) io: Io,
    pub(crate) issued: Duration,
    /// When the command's header left the network.
    pub(crate) arrived: Duration,
    /// When the daemon first acknowledged the command with its ExpCmdSN, or `Duration::MAX`. For NVMe, its arrival.
    pub(crate) accepted: Duration,
    pub(crate) end: End,
    pub(crate) ended: Duration,
}

impl Sent {
    /// Returns the LU and the extents that the command reads for its host, or writes.
    pub(crate) fn blocks(&self) -> Option<(usize, Range<usize>)> {
        match &self.io {
            Io::Read(extents) | Io::Write(extents) => Some((self.lu, extents.clone())),
            Io::Copy { to, extents, .. } => Some((*to, extents.clone())),
            Io::None => None,
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.io, Io::Read(_))
    }

    pub(crate) fn is_copy(&self) -> bool {
        matches!(self.io, Io::Copy { .. })
    }

    /// Returns true if the command is sent to `lu`, or copies from or to it.
    pub(crate) fn uses(&self, lu: usize) -> bool {
        self.lu == lu || matches!(self.io, Io::Copy { from, to, .. } if from == lu || to == lu)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// An LU or target reset that the session `by` has sent. On the LU `read_only`, it affects only that session.
    Reset {
        by: u64,
        has_several_connections: bool,
        read_only: Option<usize>,
    },
    /// Of the sessions that were known to have the preempted key.
    PreemptAndAbort {
        host: usize,
        sessions: Vec<u64>,
    },
    /// A reservation that excludes the host's writes.
    Reservation {
        host: usize,
    },
    Revocation {
        host: usize,
        how: Revocation,
    },
    /// The LU's LUN gets another disk.
    Remap,
    /// The LU leaves the namespace ID of this LUN for another one.
    Renumbering {
        lun: usize,
    },
    /// The floating portal of this session has moved.
    PortalMove {
        session: u64,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Barrier {
    pub(crate) number: u64,
    pub(crate) event: Event,
    pub(crate) lus: Vec<usize>,
    /// True if the TAS bit may have been clear.
    pub(crate) is_silent: bool,
    pub(crate) begun: Duration,
    /// When the barrier was reported complete, if it was.
    pub(crate) completed: Option<Duration>,
    /// When the first step was taken to give access back.
    pub(crate) lifted: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) number: u64,
    pub(crate) lu: usize,
    pub(crate) contents: [u64; EXTENTS],
    pub(crate) issued: Duration,
    pub(crate) ended: Duration,
}

#[derive(Default)]
pub(crate) struct Log {
    last_number: Cell<u64>,
    /// In the order in which they ended.
    pub(crate) commands: RefCell<Vec<Sent>>,
    pub(crate) barriers: RefCell<Vec<Barrier>>,
    pub(crate) snapshots: RefCell<Vec<Snapshot>>,
    /// True while the TAS bit of some LU may be clear.
    pub(crate) is_tas_clear: Cell<bool>,
}

impl Log {
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    /// Records the beginning of a barrier, and returns its index.
    pub(crate) fn begin(&self, event: Event, lus: Vec<usize>, now: Duration) -> usize {
        let (number, is_silent, mut all) =
            (self.next_number(), self.is_tas_clear.get(), self.barriers.borrow_mut());
        all.push(Barrier { number, event, lus, is_silent, begun: now, completed: None, lifted: now });
        all.len() - 1
    }

    pub(crate) fn complete(&self, barrier: usize, now: Duration) {
        self.barriers.borrow_mut()[barrier].completed = Some(now);
    }

    /// Records a barrier that has just been reported complete, and returns its index.
    pub(crate) fn completed(&self, event: Event, lus: Vec<usize>, now: Duration) -> usize {
        let barrier = self.begin(event, lus, now);
        self.complete(barrier, now);
        barrier
    }

    pub(crate) fn lift(&self, barrier: usize, now: Duration) {
        self.barriers.borrow_mut()[barrier].lifted = now;
    }
}
