//! Decides whether a client outside LUS may be asked for an image's lock.
//!
//! Only a client that took the lock between two owners is asked. Any other may be a running VM, or a rollback that must
//! not be interrupted. The LU record proves nothing here: the daemon that it names may have died long ago, or may only
//! have waited for the lock.

use std::time::Duration;

use tokio::time::Instant;

use super::steps::LockHolder;

/// The longest time without an owner that still counts as a change of owner.
const GAP_MAX: Duration = Duration::from_secs(20);
/// While a handover is pending, the next owner checks this often that the current one still has the lock.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The history of the exclusive lock, as this daemon has seen it since the LU was placed here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Succession {
    /// No client may be asked.
    Unknown,
    /// The LU's owner had the lock at this time.
    OwnedAt(Instant),
    /// This client took the lock right after an owner.
    Interposed(LockHolder),
}

impl Succession {
    /// Records that `locker`, a client outside LUS, has the lock. Returns whether it may be asked for it.
    pub(super) fn note_foreign(&mut self, locker: &LockHolder) -> bool {
        let may_ask = match self {
            Self::Unknown => false,
            Self::OwnedAt(time) => time.elapsed() <= GAP_MAX,
            Self::Interposed(first) => first == locker,
        };
        *self = if may_ask { Self::Interposed(locker.clone()) } else { Self::Unknown };
        may_ask
    }
}
