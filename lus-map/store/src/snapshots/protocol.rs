//! The coordinator's side of a snapshot set. `lus` and the leader's scheduler both run it; the owners of the members do
//! the work (doc/internals/decisions/0015-group-snapshots.md).
//!
//! ```text
//!   check ─► record the attempt ─► hold ─► create ─► commit
//!                                    └────────┴────────┴─ failure ─► abort ─► remove ─► forget
//! ```
//!
//! Invariant: `Create` is sent only after every member's owner has confirmed its hold, and the attempt is committed
//! only if each of these same daemon instances then confirms a snapshot within that hold.

use std::collections::BTreeMap;
use std::time::Duration;

use lus_map::request::{BEING_ERASED, BEING_READ, MemberOutcome, Request, SnapshotRequest, SnapshotStep};
use lus_map::snapshot_hold::SnapshotHold;
use lus_map::snapshot_set::{SET_ID_MASK, SetState, SnapshotSet};
use lus_map::{Backend, Interval, LuId, LusMap, SnapshotScope, Timestamp, command};
use tokio::time::{Instant, sleep};

use crate::error::StoreError;
use crate::store::MapStore;

/// How long an attempt waits for every member to have an owner that is ready, as after a handover.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the steps that involve no RADOS operation of the owner. RADOS takes whole seconds.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the steps that change or read an image. A daemon gives up on a request after 10 s.
const SLOW_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the owner of a single disk may take to create its snapshot. The snapshot first waits up to 30 s for the
/// writes that RBD's QoS limits delay, while the disk's I/O goes on.
pub const SINGLE_CREATE_TIMEOUT: Duration = Duration::from_secs(35);
/// Delay before a step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A request to take a snapshot of a disk or group.
#[derive(Debug, Clone)]
pub struct NewSet {
    /// The disk or group.
    pub scope: SnapshotScope,
    /// The set's name.
    pub name: String,
    /// The interval and creation time of the schedule that asks, if one does.
    pub schedule: Option<(Interval, Timestamp)>,
    /// How long a failed attempt keeps trying to remove its snapshots. The leader takes over after that.
    pub cleanup_timeout: Duration,
}

/// A snapshot set that was taken.
#[derive(Debug, Clone)]
pub struct TakenSet {
    /// The complete set.
    pub set: SnapshotSet,
    /// The time from the request to hold until the last confirmation. No host waited longer.
    pub pause: Duration,
}

/// Why a snapshot set was not taken or removed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The map or the catalog cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A member's owner failed or did not answer.
    #[error("{lu}: {why}")]
    Member {
        /// The member's name.
        lu: String,
        /// The cause.
        why: String,
    },
    /// A client that watches the map did not answer in time.
    #[error("a daemon or another client that watches the map does not answer; see lus health detail")]
    SlowWatcher,
    /// A member's snapshot has clones or is protected.
    #[error("the snapshot of {0} has clones or is protected")]
    InUse(String),
    /// A member's snapshot has a hold, which the text describes.
    #[error("{0}")]
    Held(String),
    /// A client outside LUS may be reading a member's snapshot.
    #[error("{lu}: {why}")]
    BeingRead {
        /// The member's name.
        lu: String,
        /// The evidence.
        why: String,
    },
    /// The disk or group is missing or has no members.
    #[error("there is no logical unit to snapshot")]
    NoMembers,
    /// Another attempt took the name, or the leader aborted this one because it took too long.
    #[error("the attempt took too long, or another one has taken its name")]
    Superseded,
    /// Every member was ready, but the attempt failed, as when its hold has run out. It has left nothing, and another may
    /// succeed.
    #[error("{0}")]
    Aborted(Box<SnapshotError>),
    /// The attempt failed, and some of its snapshots may still exist.
    #[error(
        "{0}; the leader removes the attempt's snapshots when their disks are served, and no mirror needs them"
    )]
    NotCleanedUp(Box<SnapshotError>),
}

impl SnapshotError {
    /// Marks the failure of a member in an attempt that has begun.
    fn aborted(self) -> Self {
        if matches!(self, Self::Member { .. }) { Self::Aborted(Box::new(self)) } else { self }
    }
}

/// The daemon instance that confirmed a step, by member.
type Confirmed = BTreeMap<LuId, (String, u64)>;

impl MapStore {
    /// Takes a crash-consistent snapshot of the members of `new.scope`. The caller has checked for conflicting
    /// operations in `map`.
    ///
    /// # Errors
    /// [`SnapshotError`]. No snapshot is left, unless the error is [`SnapshotError::NotCleanedUp`].
    pub async fn take_snapshot(&self, map: &LusMap, new: NewSet) -> Result<TakenSet, SnapshotError> {
        let catalog = self.snapshots();
        let members = map.members_of(&new.scope).filter(|members| !members.is_empty());
        let newest = catalog.complete(&new.scope).await?.pop();
        let mut set = SnapshotSet {
            members: members.ok_or(SnapshotError::NoMembers)?,
            group_created: match &new.scope {
                SnapshotScope::Group(name) => map.disk_group(name).map(|group| group.created),
                SnapshotScope::Lu(_) => None,
            },
            scope: new.scope,
            name: new.name,
            id: self.origin().id.as_u64_pair().1 & SET_ID_MASK,
            state: SetState::Creating,
            created: Timestamp(0),
            sequence: newest.map_or(0, |set| set.sequence.saturating_add(1)),
            schedule: new.schedule,
        };
        self.repeat_step(map, &set, SnapshotStep::Check, READY_TIMEOUT).await?;
        set.created = self.origin().when;
        catalog.begin(&set).await?;
        let start = Instant::now();
        let holders = match self.step(map, &set, SnapshotStep::Hold, None).await {
            Ok(holders) => holders,
            Err(error) => {
                // No snapshot was requested, so nothing needs confirmation. This step only ends the other holds early.
                let _ = self.step(map, &set, SnapshotStep::Release, None).await;
                let _ = catalog.forget(&set).await;
                return Err(error.aborted());
            }
        };
        let created = self.step(map, &set, SnapshotStep::Create, Some(&holders)).await;
        let taken = TakenSet {
            set: SnapshotSet { state: SetState::Complete, ..set.clone() },
            pause: start.elapsed(),
        };
        let error = match created {
            Err(error) => error,
            Ok(_) => match catalog.commit(map, &set).await {
                Ok(true) => return Ok(taken),
                Ok(false) => SnapshotError::Superseded,
                Err(error) => error.into(),
            },
        };
        match self.discard_snapshot(map, &set, new.cleanup_timeout).await {
            Ok(true) => Err(error.aborted()),
            // The commit had an unknown outcome, and was applied.
            Ok(false) => Ok(taken),
            Err(_) => Err(SnapshotError::NotCleanedUp(Box::new(error))),
        }
    }

    /// Aborts a pending set, and has the owners remove its snapshots, retrying for up to `timeout`. Returns false, and
    /// changes nothing, if the set has become complete.
    ///
    /// # Errors
    /// [`SnapshotError`]. The set then stays pending.
    pub async fn discard_snapshot(
        &self,
        map: &LusMap,
        set: &SnapshotSet,
        timeout: Duration,
    ) -> Result<bool, SnapshotError> {
        if !self.snapshots().abort(set).await? {
            return Ok(false);
        }
        let remaining = existing_members(map, set);
        if set.state == SetState::Removing {
            self.reopen_clones(map, &remaining).await?;
            if set.schedule.is_some() {
                // A reader may have started since the set expired.
                self.repeat_step(map, &remaining, SnapshotStep::CheckRemove, timeout).await?;
            }
        }
        self.repeat_step(map, &remaining, SnapshotStep::Remove, timeout).await?;
        self.snapshots().forget(set).await?;
        Ok(true)
    }

    /// Removes a complete set through the owners of its members.
    ///
    /// # Errors
    /// [`SnapshotError::InUse`], [`SnapshotError::Held`] or [`SnapshotError::BeingRead`] if the set is still needed.
    /// After an error the set may be pending.
    pub async fn expire_snapshot(&self, map: &LusMap, set: &SnapshotSet) -> Result<(), SnapshotError> {
        check_not_held(map, &self.snapshots().holds(Some(&set.image_snapshot())).await?)?;
        self.step(map, &existing_members(map, set), SnapshotStep::CheckRemove, None).await?;
        if self.snapshots().retire(map, set).await? {
            let retired = SnapshotSet { state: SetState::Removing, ..set.clone() };
            self.discard_snapshot(map, &retired, READY_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Makes every daemon reopen the clones that have a stale view of the members. A clone that was opened before its
    /// parent was flattened may still read from a snapshot that has no clones any more.
    async fn reopen_clones(&self, map: &LusMap, set: &SnapshotSet) -> Result<(), SnapshotError> {
        for lu in set.members.iter().filter_map(|id| map.lu(id)) {
            let Backend::Rbd { image_id, .. } = &lu.backend else { continue };
            let responses =
                self.request(&Request::ReopenClones { image_id: image_id.clone() }, SLOW_TIMEOUT).await?;
            let latest = self.latest().await?;
            let failed = latest.daemons().filter(|daemon| daemon.state.is_up()).find(|daemon| {
                !responses
                    .iter()
                    .any(|response| response.is_from(&daemon.key()) && response.problems.is_empty())
            });
            if let Some(daemon) = failed {
                let why = format!("lus.{} cannot confirm that it has reopened the disk's clones", daemon.id);
                return Err(SnapshotError::Member { lu: lu.name().to_string(), why });
            }
        }
        Ok(())
    }

    async fn repeat_step(
        &self,
        map: &LusMap,
        set: &SnapshotSet,
        step: SnapshotStep,
        timeout: Duration,
    ) -> Result<(), SnapshotError> {
        // A suspension lasts for minutes, and the retries would keep other disks' schedules waiting.
        let may_succeed = !set.members.iter().any(|id| map.is_suspension_enforced(id));
        let deadline = Instant::now() + timeout;
        loop {
            match self.step(map, set, step, None).await {
                // An erase can last for hours, and a failed one until a host repeats it.
                Err(SnapshotError::Member { lu, why }) if why.ends_with(BEING_ERASED) => {
                    return Err(SnapshotError::Member { lu, why });
                }
                Err(SnapshotError::Member { .. } | SnapshotError::SlowWatcher)
                    if may_succeed && Instant::now() < deadline =>
                {
                    sleep(RETRY_DELAY).await
                }
                done => return done.map(drop),
            }
        }
    }

    /// Sends one step to all daemons, and checks that it is confirmed for every member. With `holders`, only the
    /// confirmation of the given daemon instance counts: a later owner may have accepted writes after the hold.
    async fn step(
        &self,
        map: &LusMap,
        set: &SnapshotSet,
        step: SnapshotStep,
        holders: Option<&Confirmed>,
    ) -> Result<Confirmed, SnapshotError> {
        let lus = set.members.iter().map(LuId::to_string).collect();
        let request = Request::Snapshot(SnapshotRequest { step, snapshot: set.image_snapshot(), lus });
        let timeout = match step {
            SnapshotStep::Check | SnapshotStep::Hold | SnapshotStep::Release => QUICK_TIMEOUT,
            SnapshotStep::Create if set.members.len() == 1 => SINGLE_CREATE_TIMEOUT + QUICK_TIMEOUT,
            _ => SLOW_TIMEOUT,
        };
        let start = Instant::now();
        let responses = self.request(&request, timeout).await?;
        let mut confirmed = Confirmed::new();
        for id in &set.members {
            let mut error = None;
            for response in &responses {
                let daemon = (response.daemon.clone(), response.up_from);
                match response.members.get(&id.to_string()) {
                    Some(_) if holders.is_some_and(|holders| holders.get(id) != Some(&daemon)) => {}
                    Some(MemberOutcome::Done) => drop(confirmed.insert(*id, daemon)),
                    Some(MemberOutcome::InUse) => return Err(SnapshotError::InUse(map.lu_name(id))),
                    Some(MemberOutcome::Failed(why)) if why.starts_with(BEING_READ) => {
                        return Err(SnapshotError::BeingRead { lu: map.lu_name(id), why: why.clone() });
                    }
                    Some(MemberOutcome::Failed(why)) => error = Some(format!("lus.{}: {why}", daemon.0)),
                    None => {}
                }
            }
            if !confirmed.contains_key(id) {
                let silent = match holders {
                    Some(_) => "its owner has changed or does not answer".to_owned(),
                    None if map.is_suspension_enforced(id) => format!(
                        "it is suspended, because it has crashed daemons; first: {}",
                        command!("lus lu resume {}", map.lu_name(id))
                    ),
                    None => "no daemon that answers serves it".to_owned(),
                };
                return Err(SnapshotError::Member { lu: map.lu_name(id), why: error.unwrap_or(silent) });
            }
        }
        // A notify waits for every watcher. One that does not answer would use up the hold, so wait until it is gone.
        if step == SnapshotStep::Check && set.members.len() > 1 && start.elapsed() >= QUICK_TIMEOUT {
            return Err(SnapshotError::SlowWatcher);
        }
        Ok(confirmed)
    }
}

/// Fails if one of `holds` is on a disk in the map. LUS removes no snapshots of other images.
pub(super) fn check_not_held(map: &LusMap, holds: &[SnapshotHold]) -> Result<(), SnapshotError> {
    let hold = holds.iter().find(|hold| map.lu(&hold.lu).is_some());
    hold.map_or(Ok(()), |hold| Err(SnapshotError::Held(hold.describe(map))))
}

/// Returns `set` without the members that have been removed from the map, whose images LUS no longer manages.
fn existing_members(map: &LusMap, set: &SnapshotSet) -> SnapshotSet {
    let members = set.members.iter().copied().filter(|id| map.lu(id).is_some()).collect();
    SnapshotSet { members, ..set.clone() }
}
