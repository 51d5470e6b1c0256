//! Safety rules that a run can disable, to prove that the oracle detects the resulting violation.

use lus_map::liveness::heartbeats;
use lus_map::liveness::watchers::Rules;

macro_rules! rules {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// A safety rule that a run can disable.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Rule { $($(#[doc = $doc])* $name,)* }
    };
}

rules! {
    /// A client's address is recorded in the map before the client opens an image.
    RecordBeforeOpen,
    /// A client that can still write is fenced before its address is removed from the map.
    FenceBeforeRemoval,
    /// When a daemon restarts, the RADOS addresses of its previous instance stay in the map until they are fenced.
    InheritUnfenced,
    /// An instance exits once a newer one has registered with the same daemon id.
    SupersededEnds,
    /// A takeover fences the previous holder even if the lock is free.
    FenceIfUnlocked,
    /// A daemon that released an LU but still holds its lock is fenced before the lock is broken.
    FenceReleasingOwner,
    /// A new owner gives a live holder time to release the LU before fencing that holder.
    HolderAwaited,
    /// A takeover fences the recorded holder, not the current holder of the lock.
    FenceRecordedHolder,
    /// The lock of a non-LUS client is never broken.
    ForeignLeftAlone,
    /// A takeover fences the previous holder.
    Fence,
    /// A fence lasts for years.
    LongExpiry,
    /// A fenced client is blocklisted again if its blocklist entry disappears.
    FencesKept,
    /// After fencing the previous holder, a new owner waits until its RADOS client for the LU has the latest OSD map.
    MapAwaited,
    /// A takeover increments the LU epoch in the LU's record.
    EpochRaised,
    /// A holder is fenced before its lock is broken.
    FenceFirst,
    /// An owner periodically verifies that it still holds the image's exclusive lock.
    OwnershipChecked,
    /// LU records are written with compare-and-set.
    RecordCompared,
    /// No command is in flight when an LU is released.
    Drained,
    /// A forwarded write with an unknown outcome is not resent.
    ForwardOnce,
    /// After a floating portal moves, a daemon resets and refuses the sessions that began before the move.
    PortalEpoch,
    /// Before it serves an LU, a new owner reads the newest map and ends the sessions of floating portals that have
    /// since moved.
    PortalMapRead,
    /// Releasing an LU preserves the reservations in its record.
    ReservationsKept,
    /// A write is checked against the reservations after it has entered the gate.
    ReservationsChecked,
    /// A leader cannot write the map after its term has ended.
    Term,
    DetectorSkipSelf,
    DetectorOwnWatch,
    DetectorFailedPoll,
    DetectorSlowPoll,
    DetectorGap,
    DetectorGrace,
    DetectorHeard,
    DetectorNoFailover,
    /// A daemon whose heartbeats are missing is probed through RADOS.
    LinkProbe,
    /// A daemon is not declared down while most of its peers receive its heartbeats.
    LinkMajority,
    /// A daemon that is cut off from the others is declared down only after missing RADOS probes for a grace period.
    LinkGrace,
    /// A refused connection proves the exit of one of two daemons only after the orderly close of a working link.
    LinkOrderlyClose,
}

/// Returns the rules of the failure detector that polls the map's watchers, with those in `disabled` turned off.
/// Returns `None` if `disabled` has no rule of that detector.
pub(crate) fn watch_detector_rules(disabled: &[Rule]) -> Option<Rules> {
    let mut rules = Rules::ALL;
    for rule in disabled {
        *match rule {
            Rule::DetectorSkipSelf => &mut rules.skip_self,
            Rule::DetectorOwnWatch => &mut rules.own_watch,
            Rule::DetectorFailedPoll => &mut rules.failed_poll,
            Rule::DetectorSlowPoll => &mut rules.slow_poll,
            Rule::DetectorGap => &mut rules.gap,
            Rule::DetectorGrace => &mut rules.grace,
            Rule::DetectorHeard => &mut rules.heard,
            Rule::DetectorNoFailover => &mut rules.nofailover,
            _ => continue,
        } = false;
    }
    (rules != Rules::ALL).then_some(rules)
}

/// Returns the heartbeat detector's rules without the disabled ones.
pub(crate) fn heartbeat_rules(disabled: &[Rule]) -> heartbeats::Rules {
    heartbeats::Rules {
        majority: !disabled.contains(&Rule::LinkMajority),
        probe: !disabled.contains(&Rule::LinkProbe),
        grace: !disabled.contains(&Rule::LinkGrace),
        orderly_close: !disabled.contains(&Rule::LinkOrderlyClose),
    }
}
