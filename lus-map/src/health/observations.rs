//! The inputs of the health checks that are not in the map.

use crate::caps::PoolNamespace;
use crate::health::{DaemonReports, Detail};
use crate::logins::Logins;
use crate::record::LuRecord;
use crate::value::id::{ClientAddr, DaemonId, Epoch, LuId};
use crate::value::time::Timestamp;

/// The state that a caller of [`assemble`](super::assemble()) has read from RADOS, the monitors and the daemons. A
/// field that is left at its default raises no health check, so each caller fills in only the fields that it can afford
/// to read.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    /// Detail lines for the LUs that are not served, from [`unserved`](super::unserved). The caller computes them as
    /// soon as it has read the LUs' ownership records, because comparing old records with a newer map would give false
    /// alarms.
    pub unserved: Vec<Detail>,
    /// Which hosts are logged in to which daemons.
    pub logins: Logins,
    /// The RADOS clients of `lus` commands that have an operation in the map and did not respond.
    pub silent_commands: Vec<ClientAddr>,
    /// The highest map epoch that a daemon has seen.
    pub newest_epoch: Option<Epoch>,
    /// The ownership records found in RADOS for LUs that are not in the map.
    pub unknown_records: Vec<LuRecord>,
    /// Pools that a daemon's cephx capabilities do not cover.
    pub missing_caps: Vec<MissingCaps>,
    /// LUs whose mirrored RBD image is primary both here and at another site.
    pub primary_twice: Vec<LuId>,
    /// LUs whose image is a mirrored clone.
    pub mirrored_clones: Vec<LuId>,
    /// LUs whose image may differ between the sites.
    pub resyncs: Vec<Resync>,
    /// Mirrored LUs that might not survive the loss of this site.
    pub unprotected: Vec<(LuId, MissingCopy)>,
    /// Mirrored LUs whose copy has stopped advancing.
    pub behind: Vec<(LuId, CopyLag)>,
    /// LUs whose image was promoted in a way that LUS cannot judge.
    pub unverified: Vec<LuId>,
    /// The status of each LU's image and lock.
    pub lus: Vec<LuStatus>,
    /// The daemons' own health reports, and the daemons that did not respond.
    pub daemons: DaemonReports,
}

/// A mirrored image with a change that rbd-mirror may have copied wrongly.
#[derive(Debug, Clone)]
pub struct Resync {
    /// The LU.
    pub lu: LuId,
    /// The change, such as "a rollback".
    pub cause: String,
    /// True if the change was made at another site, so that the image here is the copy.
    pub is_copy: bool,
    /// True if the image here is the primary.
    pub is_primary: bool,
    /// True for journal-based mirroring.
    pub has_journal: bool,
}

/// Why the copy of a mirrored image has stopped advancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyLag {
    /// No mirror snapshot has followed the one of this time.
    NoSnapshot(Timestamp),
    /// A site has not received the mirror snapshots that follow the one of this time.
    NoTransfer(Timestamp),
    /// No site replays the journal.
    NoReplay,
}

/// Why a mirrored image has no copy that would survive the loss of its site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingCopy {
    /// A command has dropped the copy, and has not started the new one.
    Dropped,
    /// No other site is set up to copy the image.
    NoPeer,
    /// No other site has reported on the image.
    NoReport,
    /// A first copy or a resync has not ended.
    FullCopy,
    /// The other site has at most a full copy, which an interrupted transfer can destroy.
    OneTransfer,
}

/// A pool that a daemon needs but that its cephx caps do not cover.
#[derive(Debug, Clone)]
pub struct MissingCaps {
    /// The daemon.
    pub daemon: DaemonId,
    /// The pool and namespace that the capabilities do not cover.
    pub pool: PoolNamespace,
    /// The command that grants the capabilities.
    pub remedy: String,
}

/// The status of one LU's image and lock.
#[derive(Debug, Clone)]
pub struct LuStatus {
    /// The LU.
    pub id: LuId,
    /// The owner's progress in opening the LU.
    pub startup: Startup,
    /// True if the image's size could be read.
    pub is_readable: bool,
    /// True if the image is a non-primary mirror copy, whose lock rbd-mirror holds.
    pub is_non_primary: bool,
    /// The image's lock, if a client outside LUS holds it.
    pub foreign_lock: Option<ForeignLock>,
    /// The name of the image's pool, if the pool did not respond.
    pub unresponsive_pool: Option<String>,
}

/// The progress of the owning daemon in opening an LU.
#[derive(Debug, Clone)]
pub enum Startup {
    /// The assigned daemon has not yet recorded itself as the LU's holder. The string is the LU's state, for display.
    Unclaimed(String),
    /// The owner has recorded itself as the LU's holder and is opening the image.
    Opening,
    /// No daemon is in the process of opening the LU.
    Inactive,
}

/// An image lock that a client outside of LUS holds.
#[derive(Debug, Clone)]
pub struct ForeignLock {
    /// The RADOS client's name, such as `client.4123`.
    pub client: String,
    /// A description of the client that holds the image lock, for display.
    pub description: String,
}
