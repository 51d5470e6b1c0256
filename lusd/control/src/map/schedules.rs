//! Runs the snapshot schedules, and cleans up interrupted snapshot sets. Only the leader does this.
//!
//! The scheduler keeps no state that matters: a new leader reads the time of each schedule's last snapshot from the
//! catalog. Two daemons that briefly both lead can at worst take one snapshot too many.

mod crash_guard;
mod expiry;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::operation::{Observed, Operation, check};
use lus_map::snapshot_set::{SetState, SnapshotSet};
use lus_map::{Code, HealthSubject, LuId, LusMap, Schedule, ScheduleKey, SnapshotScope, Timestamp};
use lus_map_store::{MapStore, NewSet, SINGLE_CREATE_TIMEOUT};
use lusd_common::health::HealthChecks;
use tokio::sync::watch;
use tokio::task::{self, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crash_guard::CrashGuard;

/// Interval at which the scheduler looks for schedules that are due.
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of schedules that run at the same time.
const PARALLEL: usize = 8;
/// Delay after a schedule's first failure. The delay grows with each further failure, up to [`RETRY_MAX`].
const RETRY: Duration = Duration::from_secs(3);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Interval at which a removal that waits for a reader is retried.
const READER_POLL: Duration = Duration::from_secs(15);
/// Interval at which the catalog is searched for pending sets.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// A set that has been pending for this long is treated as abandoned. An attempt that succeeds takes at most 15 s,
/// except that this leader's own snapshot of a single disk may take [`SINGLE_CREATE_TIMEOUT`] longer.
const ABANDONED_AFTER: Duration = Duration::from_secs(20);
/// Number of consecutive failures to remove a snapshot that raise a health check.
const FAILURES_REPORTED: u32 = 3;

/// The task that runs schedules while this daemon is the leader.
pub struct Scheduler {
    /// Storage of the LUS map and the catalog.
    pub store: MapStore,
    /// The latest map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The term in which this daemon leads, if it does.
    pub leads: watch::Receiver<Option<u64>>,
    /// The daemon's health checks.
    pub health_checks: Arc<HealthChecks>,
}

/// The result of a schedule's latest run.
#[derive(Clone)]
struct Run {
    /// The schedule as it was then. A changed schedule runs again at once.
    schedule: Schedule,
    /// The time of its newest snapshot.
    last: Option<Timestamp>,
    /// Why the run failed.
    error: Option<String>,
    /// True if the run got as far as removing expired snapshots, so that `error` concerns only those.
    has_snapshot: bool,
    /// True if an expired snapshot was kept for a reader, and that is not yet worth reporting.
    awaits_reader: bool,
    /// True if this leader has completed a run of the schedule, even a failed one.
    has_returned: bool,
}

impl Run {
    /// A run that is about to begin.
    fn new(schedule: Schedule, previous: Option<&Self>) -> Self {
        let (last, has_returned) = previous.map_or((None, false), |run| (run.last, run.has_returned));
        Self { schedule, last, error: None, has_snapshot: false, awaits_reader: false, has_returned }
    }
}

struct Status {
    run: Run,
    failures: u32,
    ended: Instant,
}

impl Status {
    fn is_due(&self, schedule: &Schedule, now: Timestamp) -> bool {
        match self.failures {
            _ if self.run.schedule != *schedule => true,
            _ if self.run.has_snapshot && schedule.due(self.run.last, now) <= now => true,
            0 if self.run.has_snapshot => self.run.awaits_reader && self.ended.elapsed() >= READER_POLL,
            failures => self.ended.elapsed() >= RETRY.saturating_mul(failures).min(RETRY_MAX),
        }
    }
}

/// The runs in progress.
#[derive(Default)]
struct Running {
    tasks: JoinSet<Run>,
    /// The lane of each task (see [`lane_of`]), and its run as it began.
    begun: HashMap<task::Id, (SnapshotScope, Run)>,
}

impl Running {
    /// Starts `work`, unless another run is using the lane.
    fn start<F>(&mut self, lane: SnapshotScope, run: Run, work: impl FnOnce(Run) -> F)
    where
        F: Future<Output = Run> + Send + 'static,
    {
        if self.begun.values().all(|(busy, _)| *busy != lane) {
            self.begun.insert(self.tasks.spawn(work(run.clone())).id(), (lane, run));
        }
    }

    /// Why a schedule whose last run had no error has no new snapshot.
    fn cause_of_delay(&self, schedule: &Schedule) -> &'static str {
        let is_waiting = self.begun.values().all(|(_, run)| run.schedule.key() != schedule.key());
        match is_waiting && !self.begun.is_empty() {
            true => "it waits for other schedules; use longer intervals",
            false => "its run has not finished; see ceph -s",
        }
    }

    /// Waits for a run to end. A task that has panicked or was cancelled counts as a failed run, and is retried.
    /// In `lusd` a panic aborts the process instead: see [`CrashGuard`].
    async fn next(&mut self) -> Option<Run> {
        match self.tasks.join_next_with_id().await? {
            Ok((id, run)) => self.begun.remove(&id).map(|_| run),
            Err(error) => {
                let (_, run) = self.begun.remove(&error.id())?;
                Some(Run { error: Some(format!("internal error: {error}")), ..run })
            }
        }
    }
}

impl Scheduler {
    /// Runs until the daemon or its leader election stops.
    pub async fn run(self) {
        let mut leads = self.leads.clone();
        // A closed channel keeps its last term.
        while leads.wait_for(Option::is_some).await.is_ok() && leads.has_changed().is_ok() {
            tokio::select! {
                _ = async { tokio::join!(self.run_schedules(), self.sweep()) } => return,
                () = async { drop(leads.wait_for(Option::is_none).await) } => {}
            }
            for code in [Code::ScheduleBehind, Code::ScheduleRetention, Code::SnapshotLeftover] {
                self.health_checks.replace(code, []);
            }
        }
    }

    async fn run_schedules(&self) {
        let (mut maps, mut statuses) = (self.maps.clone(), HashMap::<ScheduleKey, Status>::new());
        let (mut running, guard) = (Running::default(), Arc::new(CrashGuard::new(self.store.snapshots())));
        loop {
            let (map, now) = (maps.borrow_and_update().clone(), self.store.origin().when);
            statuses.retain(|key, _| map.schedule(key).is_some_and(|schedule| is_active(&map, schedule)));
            self.report(&map, &statuses, &running, now);
            let status = |schedule: &Schedule| statuses.get(&schedule.key());
            let is_due =
                |schedule: &&Schedule| status(schedule).is_none_or(|status| status.is_due(schedule, now));
            let mut due: Vec<&Schedule> =
                map.schedules().filter(is_due).filter(|it| is_active(&map, it)).collect();
            // Failing schedules go last, so that a hung pool does not keep other disks waiting.
            due.sort_by_key(|schedule| status(schedule).map(|status| (status.failures > 0, status.ended)));
            for schedule in due {
                if running.tasks.len() == PARALLEL {
                    break;
                }
                let run = Run::new(schedule.clone(), status(schedule).map(|status| &status.run));
                running.start(lane_of(&map, &schedule.scope), run, |run| {
                    run_guarded(self.store.clone(), guard.clone(), run)
                });
            }
            let is_idle = map.schedules().next().is_none();
            tokio::select! {
                Some(run) = running.next() => record(&map, &mut statuses, run),
                () = sleep(TICK), if !is_idle => {}
                changed = maps.changed(), if is_idle => if changed.is_err() {
                    return;
                },
            }
        }
    }

    fn report(
        &self,
        map: &LusMap,
        statuses: &HashMap<ScheduleKey, Status>,
        running: &Running,
        now: Timestamp,
    ) {
        let (mut behind, mut retention) = (Vec::new(), Vec::new());
        for Status { run: Run { schedule, last, error, has_snapshot, has_returned, .. }, failures, .. } in
            statuses.values()
        {
            let name = || map.describe_schedule(schedule);
            let cause = error.as_deref().unwrap_or_else(|| running.cause_of_delay(schedule));
            if !has_returned {
                let text = format!("{} does not run: {cause}", name());
                behind.extend((*failures >= FAILURES_REPORTED).then(|| (HealthSubject::Named(name()), text)));
            } else if schedule.is_behind(*last, now) {
                let since = last
                    .map_or("has no snapshot yet".to_owned(), |last| format!("has no snapshot since {last}"));
                behind.push((HealthSubject::Named(name()), format!("{} {since}: {cause}", name())));
            } else if *failures >= FAILURES_REPORTED && *has_snapshot {
                let text = format!("{} cannot remove old snapshots: {cause}", name());
                retention.push((HealthSubject::Named(name()), text));
            }
        }
        self.health_checks.replace(Code::ScheduleBehind, behind);
        self.health_checks.replace(Code::ScheduleRetention, retention);
    }

    /// Removes the sets whose coordinator has died or given up.
    async fn sweep(&self) {
        let (mut maps, mut seen) = (self.maps.clone(), HashMap::<u64, (Instant, u32)>::new());
        let elected = self.store.origin().when;
        loop {
            let listed = self.store.snapshots().pending().await;
            if let Ok(pending) = &listed {
                seen.retain(|id, _| pending.iter().any(|set| set.id == *id));
                let mut leftovers = Vec::new();
                for set in pending {
                    let (since, failures) = seen.entry(set.id).or_insert((Instant::now(), 0));
                    let is_own = set.schedule.is_some() && set.created >= elected;
                    let may_be_throttled =
                        is_own && set.state == SetState::Creating && set.members.len() == 1;
                    let extra = if may_be_throttled { SINGLE_CREATE_TIMEOUT } else { Duration::ZERO };
                    if since.elapsed() >= ABANDONED_AFTER + extra {
                        leftovers.extend(self.discard(set, failures).await);
                    }
                }
                self.health_checks.replace(Code::SnapshotLeftover, leftovers);
            }
            let is_used =
                |map: &Arc<LusMap>| map.schedules().next().is_some() || map.disk_groups().next().is_some();
            if listed.is_ok() && seen.is_empty() && maps.wait_for(is_used).await.is_err() {
                return;
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Removes an abandoned set. Returns the health check to raise if that keeps failing.
    async fn discard(&self, set: &SnapshotSet, failures: &mut u32) -> Option<(HealthSubject, String)> {
        let map = self.store.latest().await.ok().filter(|map| map.meta().is_enabled())?;
        let (snapshot, scope) = (set.image_snapshot(), map.describe_scope(&set.scope));
        let discarded = async {
            check_members(&self.store, &map, &set.members, Operation::RemoveSnapshot)?;
            self.store.discard_snapshot(&map, set, Duration::ZERO).await.map_err(|error| error.to_string())
        };
        let Err(why) = discarded.await else {
            info!(snapshot, "cleaned up an interrupted snapshot of {scope}");
            return None;
        };
        *failures = failures.saturating_add(1);
        let text = format!("the incomplete snapshot '{}' of {scope} cannot be removed: {why}", set.name);
        if *failures == FAILURES_REPORTED {
            warn!("{text}");
        }
        (*failures >= FAILURES_REPORTED).then_some((HealthSubject::Named(snapshot), text))
    }
}

/// Stores the result of a run, and logs a failure if its cause is new.
fn record(map: &LusMap, statuses: &mut HashMap<ScheduleKey, Status>, run: Run) {
    let before = statuses.remove(&run.schedule.key());
    if let Some(why) =
        run.error.as_ref().filter(|_| before.as_ref().is_none_or(|it| it.run.error != run.error))
    {
        warn!(every = %run.schedule.every, "the schedule of {} failed: {why}", map.describe_scope(&run.schedule.scope));
    }
    let failures = if run.error.is_some() { before.map_or(0, |it| it.failures).saturating_add(1) } else { 0 };
    statuses.insert(run.schedule.key(), Status { run, failures, ended: Instant::now() });
}

/// Whether a schedule has anything to do. Those of an empty group, a disk in the trash or a disabled map are paused.
fn is_active(map: &LusMap, schedule: &Schedule) -> bool {
    map.meta().is_enabled() && !map.is_paused(schedule)
}

/// Schedules that share a disk must not run at the same time. Returns a scope that is equal for all of them.
fn lane_of(map: &LusMap, scope: &SnapshotScope) -> SnapshotScope {
    match scope {
        SnapshotScope::Lu(id) => map.scopes_of(id).pop().unwrap_or_else(|| scope.clone()),
        SnapshotScope::Group(_) => scope.clone(),
    }
}

/// Checks `operation` on each member against the table of conflicting operations.
///
/// The record of a `lus lu group snap create` that was killed stays in the map until an administrator clears it, and
/// must not stop schedules or its own cleanup. An old record is ignored, which is safe even if its command still runs:
/// an owner executes one attempt at a time.
fn check_members(
    store: &MapStore,
    map: &LusMap,
    members: &[LuId],
    operation: Operation,
) -> Result<(), String> {
    let now = store.origin().when;
    for mut lu in members.iter().filter_map(|id| map.lu(id)).cloned() {
        lu.operations.retain(|it| {
            it.kind() != Some(Operation::GroupSnapshot) || now.distance(it.since) < ABANDONED_AFTER
        });
        check(map, &lu, operation, &Observed::default()).map_err(|conflict| conflict.to_string())?;
    }
    Ok(())
}

/// Reads the latest map, if it still has `schedule`. An administrator may have removed that or raised its retention.
async fn map_with(store: &MapStore, schedule: &Schedule) -> Result<Option<Arc<LusMap>>, String> {
    let map = store.latest().await.map_err(|error| error.to_string())?;
    Ok(Some(map).filter(|map| map.schedule(&schedule.key()) == Some(schedule)))
}

/// Runs a schedule, under the guard until one of its runs has returned.
async fn run_guarded(store: MapStore, guard: Arc<CrashGuard>, run: Run) -> Run {
    let work = run_once(&store, Run { has_returned: true, ..run.clone() });
    if run.has_returned {
        return work.await;
    }
    let guarded = guard.run(&run.schedule, work).await;
    guarded.unwrap_or_else(|why| Run { error: Some(why), ..run })
}

/// Takes the schedule's snapshot if one is due, and removes its expired ones.
async fn run_once(store: &MapStore, mut run: Run) -> Run {
    let (schedule, last, has_snapshot) = (&run.schedule, &mut run.last, &mut run.has_snapshot);
    let work = async {
        let mut sets =
            store.snapshots().complete(&schedule.scope).await.map_err(|error| error.to_string())?;
        *last = schedule.last(&sets);
        let now = store.origin().when;
        if schedule.due(*last, now) <= now {
            let Some(map) = map_with(store, schedule).await? else { return Ok(false) };
            check_members(
                store,
                &map,
                &map.members_of(&schedule.scope).unwrap_or_default(),
                Operation::ScheduledSnapshot,
            )?;
            let new = NewSet {
                scope: schedule.scope.clone(),
                name: schedule.snapshot_name(now),
                schedule: Some((schedule.every, schedule.created)),
                cleanup_timeout: Duration::ZERO,
            };
            let taken = store.take_snapshot(&map, new).await.map_err(|error| error.to_string())?;
            *last = Some(taken.set.created);
            sets.push(taken.set);
        }
        *has_snapshot = true;
        expiry::expire(store, schedule, &sets, now).await
    };
    let result = work.await;
    (run.awaits_reader, run.error) = (result == Ok(true), result.err());
    run
}

#[cfg(test)]
mod tests;
