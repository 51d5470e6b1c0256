//! What hosts and the administrator did and saw.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::request::Request;
use crate::iscsi::cluster::Revocation;
use crate::iscsi::disk::EXTENTS;
use crate::iscsi::host::Op;

/// How a command ended for its host.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum End {
    /// With the Data-In.
    Good(Bytes),
    /// With the ASC and ASCQ.
    UnitAttention(u8, u8),
    Conflict,
    TaskAborted,
    /// Any other status, with the sense key, ASC and ASCQ.
    Failed(u8, [u8; 3]),
    /// The session went on, but no status came.
    Silent,
    SessionLost,
}

impl End {
    pub(super) fn is_good(&self) -> bool {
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
            Self::Silent => f.write_str("no status"),
            Self::SessionLost => f.write_str("session lost"),
        }
    }
}

/// One attempt of a command.
#[derive(Clone, Debug)]
pub(super) struct Sent {
    /// Commands, sessions and barriers are numbered together, in the order in which they begin.
    pub(super) number: u64,
    pub(super) host: usize,
    pub(super) session: u64,
    /// The LU that the host meant.
    pub(super) lu: usize,
    pub(super) request: Request,
    pub(super) issued: Duration,
    /// When the command's header left the network.
    pub(super) arrived: Duration,
    /// When the daemon first acknowledged the command with its ExpCmdSN, or `Duration::MAX`.
    pub(super) accepted: Duration,
    pub(super) end: End,
    pub(super) ended: Duration,
}

impl Sent {
    /// Returns the LU and the extents that the command reads for its host, or writes.
    pub(super) fn blocks(&self) -> Option<(usize, Range<usize>)> {
        match &self.request {
            Request::Io(_, extents) => Some((self.lu, extents.clone())),
            Request::Copy { to, extents, .. } => Some((*to, extents.clone())),
            _ => None,
        }
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.request, Request::Io(Op::Read, _))
    }

    pub(super) fn is_copy(&self) -> bool {
        matches!(self.request, Request::Copy { .. })
    }

    /// Returns true if the command is sent to `lu`, or copies from or to it.
    pub(super) fn uses(&self, lu: usize) -> bool {
        self.lu == lu || matches!(self.request, Request::Copy { from, to, .. } if from == lu || to == lu)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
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
    /// The floating portal of this session has moved.
    PortalMove {
        session: u64,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Barrier {
    pub(super) number: u64,
    pub(super) event: Event,
    pub(super) lus: Vec<usize>,
    /// True if the TAS bit may have been clear.
    pub(super) is_silent: bool,
    pub(super) begun: Duration,
    /// When the barrier was reported complete, if it was.
    pub(super) completed: Option<Duration>,
    /// When the first step was taken to give access back.
    pub(super) lifted: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) number: u64,
    pub(super) lu: usize,
    pub(super) contents: [u64; EXTENTS],
    pub(super) issued: Duration,
    pub(super) ended: Duration,
}

#[derive(Default)]
pub(super) struct Log {
    last_number: Cell<u64>,
    /// In the order in which they ended.
    pub(super) commands: RefCell<Vec<Sent>>,
    pub(super) barriers: RefCell<Vec<Barrier>>,
    pub(super) snapshots: RefCell<Vec<Snapshot>>,
    /// True while the TAS bit of some LU may be clear.
    pub(super) is_tas_clear: Cell<bool>,
}

impl Log {
    /// Returns a new number. It is above [`EXTENTS`], so that a copy finds it on its source.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number.update(|number| number.max(EXTENTS as u64) + 1);
        self.last_number.get()
    }

    /// Records the beginning of a barrier, and returns its index.
    pub(super) fn begin(&self, event: Event, lus: Vec<usize>, now: Duration) -> usize {
        let (number, is_silent, mut all) =
            (self.next_number(), self.is_tas_clear.get(), self.barriers.borrow_mut());
        all.push(Barrier { number, event, lus, is_silent, begun: now, completed: None, lifted: now });
        all.len() - 1
    }

    pub(super) fn complete(&self, barrier: usize, now: Duration) {
        self.barriers.borrow_mut()[barrier].completed = Some(now);
    }

    pub(super) fn lift(&self, barrier: usize, now: Duration) {
        self.barriers.borrow_mut()[barrier].lifted = now;
    }
}
