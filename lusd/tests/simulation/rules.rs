//! The rules that can be broken on purpose, to see that an oracle notices.

use lus_map::liveness::heartbeats;
use lus_map::liveness::watchers::Rules;

macro_rules! rules {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// A rule that a run leaves out.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Rule { $($(#[doc = $doc])* $name,)* }
    };
}

rules! {
    /// 1: a client is on record before it opens an image.
    AddressesAhead,
    /// 1: it leaves the record fenced only.
    AddressesStay,
    /// 2: a new start inherits what the older one left unfenced.
    ToFenceInherited,
    /// 2: a start that is superseded ends.
    SupersededEnds,
    /// 3: a takeover fences although the lock is free.
    FenceThoughFree,
    /// 3: one that released and still holds the lock is fenced before it is broken.
    FenceTheLeaving,
    /// 3: a holder that lives is given time to let go.
    HolderAwaited,
    /// 3: the recorded holder is fenced, not whoever holds the lock now.
    FenceTheRecorded,
    /// 3: the lock of a client that is not of LUS is left alone.
    ForeignLeftAlone,
    /// 4: a takeover fences.
    Fence,
    /// 4: for years.
    LongExpiry,
    /// 4: a fence that is gone is put back.
    FencesKept,
    /// 4: the OSD map is awaited in the client that does the I/O.
    MapAwaited,
    /// 4: the LU epoch is raised.
    EpochRaised,
    /// 4: first the fence, then the lock is broken.
    FenceFirst,
    /// 4: an owner asks whether it holds the lock.
    OwnershipAsked,
    /// A record is written only over the one that was read.
    RecordCompared,
    /// Nothing is inside when an LU is released.
    Drained,
    /// Who stood still resets its sessions.
    StallBound,
    /// A write that arrives after a network outage gets BUSY, even if its host still answers an R2T.
    OutageRefused,
    /// A TCP acknowledgement does not confirm a write that arrived after a silence.
    TcpAckIsNoProof,
    /// Neither does the reply to a ping.
    PingIsNoProof,
    /// What another daemon sent is too old by the owner's clock.
    ForwardAge,
    /// An owner lets go of what a silent daemon sent.
    ForwardLetGo,
    /// A write whose end is not known is not sent again.
    ForwardOnce,
    /// A daemon ends and refuses the sessions of a floating portal's older placements.
    PortalEpoch,
    /// An LU's new owner reads the newest map and ends those sessions before it serves the LU.
    PortalMapRead,
    /// Who releases an LU leaves its reservations in the record.
    ReservationsLeft,
    /// A write is held against the reservations when it has passed the gate.
    ReservationsAsked,
    /// Nobody writes as the leader of a term that is over.
    Term,
    JudgeNotItself,
    JudgeOwnWatch,
    JudgeFailedLook,
    JudgeSlowLook,
    JudgeGap,
    JudgePatience,
    JudgeHeard,
    JudgeNoFailover,
    /// Who is silent for one daemon is asked for in RADOS.
    LinkRoll,
    /// Who is silent for one daemon, and not for most, lives.
    LinkMajority,
    /// Who is behind a cut link may answer late, or stand still for a moment.
    LinkPatience,
}

/// The judge's rules without those; none if none of them is the judge's.
pub(crate) fn of_judge(broken: &[Rule]) -> Option<Rules> {
    let mut rules = Rules::ALL;
    for rule in broken {
        *match rule {
            Rule::JudgeNotItself => &mut rules.skip_self,
            Rule::JudgeOwnWatch => &mut rules.own_watch,
            Rule::JudgeFailedLook => &mut rules.failed_poll,
            Rule::JudgeSlowLook => &mut rules.slow_poll,
            Rule::JudgeGap => &mut rules.gap,
            Rule::JudgePatience => &mut rules.grace,
            Rule::JudgeHeard => &mut rules.heard,
            Rule::JudgeNoFailover => &mut rules.nofailover,
            _ => continue,
        } = false;
    }
    (rules != Rules::ALL).then_some(rules)
}

/// The rules of evidence without those.
pub(crate) fn of_evidence(broken: &[Rule]) -> heartbeats::Rules {
    heartbeats::Rules {
        majority: !broken.contains(&Rule::LinkMajority),
        probe: !broken.contains(&Rule::LinkRoll),
        grace: !broken.contains(&Rule::LinkPatience),
    }
}
