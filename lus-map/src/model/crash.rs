//! Crashes of daemons, and the LUs that may have caused them (decision 20). A hang counts as a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::key::InstanceKey;
use crate::value::id::{DaemonId, LuId};
use crate::value::time::Timestamp;

/// How long a crash counts. It covers two runs of an hourly job.
pub(crate) const CRASH_LIFETIME: Duration = Duration::from_secs(2 * 3600);
/// A search ends after this long without a crash.
pub(crate) const SEARCH_LIFETIME: Duration = Duration::from_secs(300);
/// The first suspension of an LU. Each further one is twice as long.
const SUSPENSION_MIN: Duration = Duration::from_secs(600);
/// The longest suspension. As much time in service resets the doubling.
pub(crate) const SUSPENSION_MAX: Duration = Duration::from_secs(86_400);

/// Maximum number of recent crashes in the map. This and the next three limits keep the entry below its maximum size.
pub(crate) const CRASHES_MAX: usize = 32;
/// Maximum number of blamed LUs.
pub(crate) const BLAMED_MAX: usize = 64;
/// Maximum number of crashes, and of versions, for each blamed LU.
pub(crate) const EVIDENCE_MAX: usize = 4;
/// Maximum number of candidates, and of deferred LUs.
pub(crate) const CANDIDATES_MAX: usize = 4096;

/// No further LU is blamed while this many are suspended, because the fault is then probably in code that all LUs use.
pub(crate) const SUSPENDED_MAX: usize = 8;
/// Searches pause while they have suspended this many LUs, because the cause is then probably no LU.
pub(crate) const FOUND_MAX: usize = 4;
/// After this many crashes, a search assumes that the crash comes late, or from an idle LU. After twice as many, it
/// stops delaying LUs.
pub(crate) const FAST_ROUNDS: u32 = 15;

/// The state of an LU when its daemon crashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// The LU was waiting for its batch, and was not open.
    Waiting,
    /// The LU was open.
    Idle,
    /// The LU was being opened, or had I/O in flight or just before.
    Busy,
}

/// The report of a crashing daemon. IDs are plain numbers, so that a signal handler can serialize it without allocating.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// The Ceph cluster.
    pub fsid: u128,
    /// The epoch in which the crashed instance registered.
    pub up_from: u64,
    /// The versions of `lusd` and librbd.
    pub version: String,
    /// The time of the crash, as a [`Timestamp`].
    pub when: u64,
    /// The UUID in the ID of the crash report.
    pub report: Option<u128>,
    /// The LU that the crashed thread was working for.
    pub lu: Option<u128>,
    /// The host whose connection the crashed thread was serving.
    pub host: Option<IpAddr>,
    /// True for a panic on one of LUS's own threads, where librbd is not the cause.
    pub is_own_panic: bool,
    /// True if a thread has hung instead of crashing. Version 0.8 does not save this field.
    #[serde(default)]
    pub is_hang: bool,
    /// The RBD-backed LUs that were open or waiting.
    pub lus: Vec<(u128, Activity)>,
    /// The batch of LUs that the daemon had just opened, if any.
    pub batch: Vec<u128>,
    /// See [`Batch::is_trial`].
    pub is_trial: bool,
}

/// Candidates that a daemon opens together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The LUs.
    pub lus: Vec<LuId>,
    /// The wait before the batch, in addition to the interval between all batches.
    pub delay: Duration,
    /// Whether a crash right after this batch counts against its only LU.
    pub is_trial: bool,
}

/// A recorded crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Crash {
    pub(crate) daemon: InstanceKey,
    pub(crate) when: Timestamp,
    pub(crate) report: Option<Uuid>,
    pub(crate) host: Option<IpAddr>,
    pub(crate) is_hang: bool,
    /// Whether the crash is a round of a search.
    pub(crate) is_searched: bool,
    /// Whether the crash has led to a suspension.
    pub(crate) is_explained: bool,
}

/// An LU that crashes count against.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Blame {
    pub(crate) image_id: String,
    pub(crate) crashes: Vec<Crash>,
    pub(crate) versions: Vec<String>,
    pub(crate) suspensions: u32,
    pub(crate) is_suspended: bool,
    /// The time of the last crash, or of the end of the suspension.
    pub(crate) changed: Timestamp,
}

impl Blame {
    /// The length of the current suspension.
    pub(crate) fn suspension(&self) -> Duration {
        SUSPENSION_MIN
            .saturating_mul(2u32.saturating_pow(self.suspensions.saturating_sub(1)))
            .min(SUSPENSION_MAX)
    }

    /// Whether `changed` is known to come from the clock of `daemon`. Any daemon may have ended a suspension.
    pub(crate) fn was_changed_by(&self, daemon: &DaemonId) -> bool {
        (self.is_suspended || self.suspensions == 0)
            && self.crashes.last().is_some_and(|crash| crash.daemon.id == *daemon)
    }

    /// Whether the latest evidence comes from a search.
    pub(crate) fn is_searched(&self) -> bool {
        self.crashes.last().is_some_and(|crash| crash.is_searched)
    }
}

/// The map's entry `suspensions`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CrashState {
    pub(crate) min_writer: u32,
    /// Oldest first.
    pub(crate) crashes: Vec<Crash>,
    pub(crate) blamed: BTreeMap<LuId, Blame>,
    /// The number of crashes in the running search.
    pub(crate) rounds: u32,
    pub(crate) candidates: BTreeSet<LuId>,
    /// Former candidates that may hide a second cause. They are opened last.
    pub(crate) deferred: BTreeSet<LuId>,
}

impl CrashState {
    /// The crashes of the running search, newest first.
    pub(crate) fn searched(&self) -> impl Iterator<Item = &Crash> {
        self.crashes.iter().rev().filter(|crash| crash.is_searched).take(self.rounds as usize)
    }

    /// Whether searches may delay and suspend further LUs.
    pub(crate) fn may_search(&self) -> bool {
        let found = self.blamed.values().filter(|blame| blame.is_suspended && blame.is_searched());
        self.rounds <= 2 * FAST_ROUNDS && found.count() < FOUND_MAX
    }

    /// Whether the LU has failed a trial, so that the next one decides.
    pub(crate) fn awaits_confirmation(&self, lu: &LuId) -> bool {
        self.blamed.get(lu).is_some_and(|blame| !blame.is_suspended && blame.is_searched())
    }
}
