//! The owner's side of a snapshot set: holds the LU's I/O, and creates and removes snapshots through the open image
//! (doc/internals/decisions/0015-group-snapshots.md).
//!
//! Invariants:
//! - A snapshot is created only between a `Hold` and its deadline, and is confirmed only if the hold lasted until the
//!   snapshot's content was fixed.
//! - A snapshot that overlaps a running or failed erase is not confirmed. It would be served without the erase's mark.
//! - One LU's steps run one at a time, in the order of arrival, and none is running when the LU is handed over,
//!   unless its RADOS client is fenced. So once the current owner has confirmed `Remove`, the snapshot cannot appear
//!   later.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::request::{
    BEING_ERASED, BEING_MIRRORED, BEING_READ, MemberOutcome, SnapshotRequest, SnapshotStep,
};
use lus_map::{Code, HealthSubject, LuId, LusMap};
use lusd_block::erase::EraseWatch;
use lusd_block::gate::{LuEpoch, Quiesced};
use lusd_block::lu::Unit;
use lusd_block::service::BlockService;
use lusd_ceph::{Errno, SnapshotRefusal};
use lusd_safeguards::MirrorWait;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, info, warn};

use crate::rados::ImageSnapshots;

/// The hold ends this long before the stall bound, so that the commands that waited are still submitted and do not
/// get BUSY.
const STALL_MARGIN: Duration = Duration::from_millis(400);
/// How long a single disk waits for `Create`. Its I/O is not held, because RBD's snapshot is consistent by itself.
const UNHELD_TIMEOUT: Duration = Duration::from_secs(10);
/// A step that has run for this long no longer delays a handover or release. Giving up on the step fences the RADOS
/// client, which interrupts the client's other LUs, so the timeout outlasts a monitor election and a dead watcher.
const HUNG_AFTER: Duration = Duration::from_secs(60);
/// A snapshot normally takes at most one commit of the monitors. After that time, the image's header is polled for it.
const LISTED_POLL_AFTER: Duration = Duration::from_millis(1250);
const LISTED_POLL: Duration = Duration::from_millis(100);
/// A large image is polled from the start, at this interval. Soon after the entry appears, the OSDs walk the members'
/// object maps, and a header in the same placement group as one of them cannot be read for seconds.
const LISTED_POLL_LARGE: Duration = Duration::from_millis(20);
/// How long a group's snapshot waits for its record in the image's header. The snapshot is valid without that.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of queued steps per LU.
const QUEUE: usize = 8;
/// How long health reports a refused snapshot if no other snapshot follows.
const REFUSAL_REPORTED: Duration = Duration::from_secs(24 * 3600);

/// Tells whether a RADOS client's address belongs to a daemon.
type ClientFilter = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// Matches the clients of all daemons in the latest map.
pub(super) fn daemon_clients(maps: watch::Receiver<Arc<LusMap>>) -> ClientFilter {
    Box::new(move |addr| {
        maps.borrow().daemons().any(|daemon| daemon.unfenced().any(|it| it.as_str() == addr))
    })
}

/// One step for one LU.
struct Job {
    step: SnapshotStep,
    snapshot: String,
    /// True if the set has other members, so that I/O must be held.
    is_group: bool,
    reply: oneshot::Sender<MemberOutcome>,
}

impl Job {
    fn finish(self, result: Result<MemberOutcome, String>) {
        // The coordinator may have stopped waiting.
        let _ = self.reply.send(result.unwrap_or_else(MemberOutcome::Failed));
    }
}

/// The queues of the RBD images that this daemon serves, by LU.
#[derive(Default)]
pub struct SnapshotQueues(Mutex<HashMap<LuId, mpsc::Sender<Job>>>);

/// The outcomes of one request that are still to come, by LU ID.
pub struct PendingOutcomes(Vec<(String, oneshot::Receiver<MemberOutcome>)>);

impl SnapshotQueues {
    /// Queues the step for each listed LU that this daemon serves. Does not wait, so that steps keep their order.
    pub fn submit(&self, request: &SnapshotRequest) -> PendingOutcomes {
        let (queues, is_group) = (self.0.lock(), request.lus.len() > 1);
        let queued = request.lus.iter().filter_map(|id| {
            let (reply, outcome) = oneshot::channel();
            let job = Job { step: request.step, snapshot: request.snapshot.clone(), is_group, reply };
            if let Err(mpsc::error::TrySendError::Full(job)) = queues.get(&id.parse().ok()?)?.try_send(job) {
                job.finish(Err("an earlier snapshot operation has not completed".to_owned()));
            }
            Some((id.clone(), outcome))
        });
        PendingOutcomes(queued.collect())
    }
}

impl PendingOutcomes {
    /// Waits for the outcomes until `deadline`. An LU that is no longer served has none.
    pub async fn collect(self, deadline: Instant) -> BTreeMap<String, MemberOutcome> {
        let mut outcomes = BTreeMap::new();
        for (id, outcome) in self.0 {
            let timed_out = || MemberOutcome::Failed("RADOS did not answer in time".to_owned());
            outcomes.extend(
                timeout_at(deadline, outcome)
                    .await
                    .map_or_else(|_| Some(timed_out()), Result::ok)
                    .map(|it| (id, it)),
            );
        }
        outcomes
    }
}

/// A step did not complete within [`HUNG_AFTER`]. Its librbd call cannot be cancelled, and may still take effect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot operation did not complete within {HUNG_AFTER:?}")]
pub(super) struct SnapshotHung;

/// Mutual exclusion between the steps and [`SnapshotWorker::stop`].
struct StepLock {
    /// Has one permit, which the running step holds. Closed when the worker stops.
    permit: Semaphore,
    /// When the running step began.
    running_since: Mutex<Option<Instant>>,
}

/// The task that executes one served LU's steps. Dropping it cancels the task, which is safe only if the worker has
/// stopped or the LU's RADOS client gets fenced.
pub(super) struct SnapshotWorker {
    queues: Arc<SnapshotQueues>,
    service: Arc<BlockService>,
    lu: LuId,
    lock: Arc<StepLock>,
    _task: JoinSet<()>,
}

impl SnapshotWorker {
    pub(super) fn start(
        queues: &Arc<SnapshotQueues>,
        service: &Arc<BlockService>,
        unit: &Arc<Unit>,
        image: Box<dyn ImageSnapshots>,
        is_daemon: ClientFilter,
    ) -> Self {
        let (sender, jobs) = mpsc::channel(QUEUE);
        queues.0.lock().insert(unit.id, sender);
        let steps = Steps {
            unit: unit.clone(),
            epoch: unit.gate.epoch(),
            service: service.clone(),
            image,
            is_daemon,
            jobs,
        };
        let mut task = JoinSet::new();
        let lock = Arc::new(StepLock { permit: Semaphore::new(1), running_since: Mutex::new(None) });
        if let Some(refusals) = steps.image.refusals() {
            task.spawn(report_refusals(service.clone(), unit.id, refusals));
        }
        if let Some(watch) = steps.image.watch_mirror(Box::new(report_journal(service.clone(), unit.id))) {
            task.spawn(lusd_common::crash_context::inherit(watch.in_current_span()));
        }
        task.spawn(lusd_common::crash_context::inherit(steps.run(lock.clone()).in_current_span()));
        Self { queues: queues.clone(), service: service.clone(), lu: unit.id, lock, _task: task }
    }

    /// Returns a future that waits for the running step, and then stops the worker. Queued steps get no outcome. If the
    /// future is dropped before that, the worker continues.
    pub(super) fn stop(&self) -> impl Future<Output = Result<(), SnapshotHung>> + use<> {
        let lock = self.lock.clone();
        async move {
            let since = lock.running_since.lock().unwrap_or_else(Instant::now);
            let _permit =
                timeout_at(since + HUNG_AFTER, lock.permit.acquire()).await.or(Err(SnapshotHung))?;
            lock.permit.close();
            Ok(())
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.lock.permit.is_closed()
    }
}

impl Drop for SnapshotWorker {
    fn drop(&mut self) {
        self.queues.0.lock().remove(&self.lu);
        self.service.health_checks.clear(Code::SnapshotRefused, &HealthSubject::Lu(self.lu));
        self.service.health_checks.clear(Code::ImageOption, &journal_of(self.lu));
    }
}

/// Reports the snapshots that the owner refuses. Ceph's schedule of mirror snapshots only logs its failures.
async fn report_refusals(
    service: Arc<BlockService>,
    lu: LuId,
    mut refusals: watch::Receiver<Option<SnapshotRefusal>>,
) {
    while refusals.changed().await.is_ok() {
        let (checks, about) = (&service.health_checks, HealthSubject::Lu(lu));
        match *refusals.borrow_and_update() {
            // LUS_MIRROR_BEHIND reports the cause of a backlog.
            None | Some(SnapshotRefusal::Backlog) => drop(checks.clear(Code::SnapshotRefused, &about)),
            Some(refusal) => {
                let text = format!("its last snapshot was refused, because {refusal}");
                checks.raise_for(REFUSAL_REPORTED, Code::SnapshotRefused, about, text);
            }
        }
    }
}

/// The subject of the check of an LU's journal. The image's other options have the LU itself as their subject.
fn journal_of(lu: LuId) -> HealthSubject {
    HealthSubject::Named(format!("journal of {lu}"))
}

/// Returns a callback that reports a journal that can tear a sector.
fn report_journal(service: Arc<BlockService>, lu: LuId) -> impl FnOnce(String) {
    move |text| {
        warn!("{text}");
        service.health_checks.raise(Code::ImageOption, journal_of(lu), text);
    }
}

/// Fails with the reason if a snapshot must stay for rbd-mirror.
fn check_mirror(snapshot: &str, wait: Result<Option<MirrorWait>, lusd_ceph::Error>) -> Result<(), String> {
    let Some(wait) = wait.map_err(|error| error.to_string())? else { return Ok(()) };
    Err(format!("{BEING_MIRRORED}, and keeps {snapshot}: {wait}; see doc/site.md"))
}

/// Holds an LU's I/O until it is dropped, also while the commands in flight are still being drained.
struct Hold<'a> {
    quiesced: Option<Quiesced<'a>>,
    service: &'a BlockService,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.quiesced = None;
        self.service.connections.wake_all();
    }
}

struct Steps {
    unit: Arc<Unit>,
    epoch: LuEpoch,
    service: Arc<BlockService>,
    image: Box<dyn ImageSnapshots>,
    is_daemon: ClientFilter,
    jobs: mpsc::Receiver<Job>,
}

impl Steps {
    async fn run(mut self, lock: Arc<StepLock>) {
        while let Some(job) = self.jobs.recv().await {
            let Ok(_permit) = lock.permit.acquire().await else { return };
            *lock.running_since.lock() = Some(Instant::now());
            match job.step {
                SnapshotStep::Hold => self.hold(job).await,
                _ => self.execute(job).await,
            }
            *lock.running_since.lock() = None;
        }
    }

    /// Executes a step outside a hold.
    async fn execute(&self, job: Job) {
        let result = match job.step {
            SnapshotStep::Check if EraseWatch::start(&self.unit).is_none() => Err(BEING_ERASED.to_owned()),
            SnapshotStep::Check | SnapshotStep::Release => Ok(MemberOutcome::Done),
            SnapshotStep::Hold | SnapshotStep::Create => {
                Err("the hold ended before the snapshot began".to_owned())
            }
            SnapshotStep::CheckRemove => self.remove(&job.snapshot, true).await,
            SnapshotStep::Remove => self.remove(&job.snapshot, false).await,
        };
        job.finish(result);
    }

    /// Holds I/O, and creates the snapshot if `Create` arrives in time.
    async fn hold(&mut self, job: Job) {
        let (unit, service) = (self.unit.clone(), self.service.clone());
        let bound =
            if job.is_group { service.stall_bound.saturating_sub(STALL_MARGIN) } else { UNHELD_TIMEOUT };
        let (deadline, snapshot) = (Instant::now() + bound, job.snapshot.clone());
        let mut hold = job.is_group.then(|| Hold { quiesced: None, service: &service });
        if let Some(hold) = &mut hold {
            hold.quiesced = timeout_at(deadline, unit.gate.quiesce()).await.ok().flatten();
            if hold.quiesced.is_none() {
                return job.finish(Err(format!("the commands in flight did not complete within {bound:?}")));
            }
        }
        job.finish(Ok(MemberOutcome::Done));
        let job = loop {
            let Ok(Some(job)) = timeout_at(deadline, self.jobs.recv()).await else { return };
            if job.snapshot == snapshot {
                break job;
            }
            job.finish(Err("another snapshot is in progress".to_owned()));
        };
        if job.step != SnapshotStep::Create || Instant::now() >= deadline {
            drop(hold);
            return self.execute(job).await;
        }
        let Some(erases) = EraseWatch::start(&unit) else { return job.finish(Err(BEING_ERASED.to_owned())) };
        unit.uses.record_snapshot(Instant::now().into_std());
        let mut create = pin!(self.create(&snapshot));
        let may_end_early = job.is_group && self.image.is_fixed_once_listed();
        let fixed = async {
            tokio::select! {
                biased;
                created = &mut create => Some(created),
                () = self.until_listed(&snapshot), if may_end_early => None,
            }
        };
        let in_time = timeout_at(deadline, fixed).await;
        drop(hold);
        let result = match in_time {
            Ok(Some(created)) => created,
            Ok(None) => create.await,
            Err(_) => match create.await {
                Ok(()) if job.is_group => {
                    Err(format!("Ceph did not complete the snapshot within the hold of {bound:?}"))
                }
                created => created,
            },
        };
        let result = async {
            result?;
            if !erases.is_undisturbed() {
                return Err("a host began to erase the disk meanwhile".to_owned());
            }
            self.confirm().await
        }
        .await;
        if job.is_group && result.is_ok() {
            let recorded =
                timeout_at(Instant::now() + RECORD_TIMEOUT, self.image.record_held(&snapshot)).await;
            if !matches!(recorded, Ok(Ok(()))) {
                warn!(snapshot, ?recorded, "cannot record the snapshot for a second site");
            }
        }
        match &result {
            Ok(_) => info!(snapshot, "snapshot created"),
            Err(why) => warn!(snapshot, "snapshot failed: {why}"),
        }
        job.finish(result);
    }

    /// Creates the snapshot. librbd passes a refusal on as EBUSY, so its reason is looked up.
    async fn create(&self, snapshot: &str) -> Result<(), String> {
        self.image.create(snapshot).await.map_err(|error| {
            let refusal = self.image.refusals().and_then(|refusals| *refusals.borrow());
            match refusal.filter(|_| error.errno() == Errno::EBUSY) {
                Some(SnapshotRefusal::Erase) => BEING_ERASED.to_owned(),
                Some(refusal) => format!("the owner refused the snapshot, because {refusal}"),
                None => error.to_string(),
            }
        })
    }

    /// Waits until the header lists a snapshot that is being created. Its content is then fixed: librbd blocks writes
    /// before it adds the entry, and until they carry the new snapshot context. Copying a large object map takes longer.
    async fn until_listed(&self, snapshot: &str) {
        let (delay, interval) = match super::has_many_objects(&self.unit) {
            true => (LISTED_POLL_LARGE, LISTED_POLL_LARGE),
            false => (LISTED_POLL_AFTER, LISTED_POLL),
        };
        tokio::time::sleep(delay).await;
        while !matches!(self.image.is_listed(snapshot).await, Ok(true)) {
            tokio::time::sleep(interval).await;
        }
    }

    /// Removes the snapshot, if it exists. With `dry_run`, only checks that no clone, reader or mirror needs it.
    async fn remove(&self, snapshot: &str, dry_run: bool) -> Result<MemberOutcome, String> {
        let is_in_use = self.image.is_in_use(snapshot).await.map_err(|error| error.to_string())?;
        if is_in_use == Some(true) {
            return Ok(MemberOutcome::InUse);
        }
        if dry_run {
            self.check_no_readers(snapshot).await?;
            check_mirror(snapshot, self.image.mirror_wait(snapshot).await)?;
        } else {
            check_mirror(snapshot, self.image.remove(snapshot).await)?;
            info!(snapshot, existed = is_in_use.is_some(), "snapshot removed");
        }
        self.confirm().await
    }

    async fn check_no_readers(&self, snapshot: &str) -> Result<(), String> {
        let (watchers, was_read) = self.image.readers(snapshot).await.map_err(|error| error.to_string())?;
        match watchers.iter().find(|watcher| !(self.is_daemon)(watcher)) {
            Some(client) => Err(format!("{BEING_READ}client {client} has the image or a snapshot open")),
            None if was_read => Err(format!(
                "{BEING_READ}a client outside LUS has read the image, a snapshot or a clone in the last minutes; if that \
                 is rbd-mirror or a clone's user, set rbd_atime_update_interval to 0 for its Ceph user, and restart it"
            )),
            None => Ok(()),
        }
    }

    /// Confirms a step if this daemon still owns the LU. A former owner cannot know what its successor has done.
    async fn confirm(&self) -> Result<MemberOutcome, String> {
        match self.image.is_lock_owner().await {
            Ok(true) if !self.unit.gate.is_revoked(self.epoch) => Ok(MemberOutcome::Done),
            Ok(_) => Err("the daemon no longer owns the disk".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
