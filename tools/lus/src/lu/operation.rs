//! Runs a command that changes an image as an [operation](lus_map::operation): the command is checked against the table
//! of conflicting operations, is recorded in the map, and uses a separate RADOS client that can be fenced.
//!
//! ```text
//! check for conflicts ─► dry run ─► record in the map ─► real run, on a separate RADOS client ─► remove the record
//!                        │                               └─ fenced by a daemon: wait for the owner, record again
//!                        └─ refused, or nothing to do
//! ```
//!
//! The command runs twice. It calls [`Session::claimed`] before its first change, and that call ends the dry run. So a
//! rejected command leaves no trace in the map, and a command that proceeds repeats all its checks while its record
//! blocks conflicting commands.
//!
//! If nobody holds the image's exclusive lock, as during a handover, librbd acquires the lock and does the work in the
//! command's own client. The LU's next owner then fences that client. The command restarts, and librbd forwards the
//! work to the new owner.
//!
//! librbd evicts a holder whose watch has expired, with a fence of only an hour. A command that finds a holder outside LUS
//! therefore uses a client that cannot evict.

use lus_map::change::together;
use lus_map::{Change, LusMap, Origin};
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::operation::{Begin, begin, end};
use lus_map::operation::{Conflict, Operation, RunningOperation, State, check};
use lus_map::record::record_object;
use lus_map::{Backend, ClientAddr, Lu, LuId, LuName, Refusal, command};
use lus_map_store::StoreError;
use lusd_ceph::{Errno, Pool, Watch, WatchEvent};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::disk::Disk;
use super::observe::observe;
use super::{LuCommand, flatten, takeover};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::output::{Reply, print_stderr};
use crate::cluster::image;
use crate::cluster::session::{Claimed, Session};
use crate::cluster::state::Lock;

/// Maximum number of attempts for a command whose RADOS client is repeatedly blocklisted. A daemon that takes over the
/// LU does that if the client holds the image's lock.
const ATTEMPTS: u32 = 20;
/// How long a command waits for another command's short, conflicting operation on the image to finish.
const SHORT_WAIT: Duration = Duration::from_secs(30);
/// Delay before the user is told that the command is waiting for another operation.
const WAIT_NOTICE: Duration = Duration::from_secs(2);
/// How long a command whose RADOS client was blocklisted waits for the LU's daemon to acquire the image's lock, before
/// the command retries.
const OWNER_WAIT: Duration = Duration::from_secs(20);
/// Polling interval while waiting for a conflicting operation to finish, or for the LU's owner to acquire the image's
/// lock.
const POLL: Duration = Duration::from_millis(100);
/// Timeout of the RADOS watch through which other `lus` commands check that this one is still running. The OSD drops
/// the watch if the client is unresponsive for this long.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a command waits for the list of an image's lock holders. Some commands work while its pool hangs.
const LOCKERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to re-establish a broken watch.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// Describes a command that changes an image, so that it can be checked for conflicts with other running commands and
/// listed in the LUS map while it runs.
pub(super) struct Plan {
    /// The LUs that the command changes: one, or the members of a disk group.
    pub(super) lus: Vec<LuName>,
    /// The kind of operation, which determines the operations that it conflicts with.
    pub(super) operation: Operation,
    /// The command line that resumes the operation after an interruption.
    pub(super) command: String,
}

/// The image-changing command to execute while it is listed in the LUS map as a running operation.
#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    /// A subcommand of `lus lu`.
    Command(&'a LuCommand),
    /// A REST API request to remove an LU. Fails if the LU is mapped to a LUN.
    RemoveUnmapped(&'a LuName),
    /// The start of a new copy at another site, which follows a command's change.
    StartCopy(&'a LuName),
}

impl Work<'_> {
    async fn execute(self, session: &Session) -> Result<Reply> {
        match self {
            Self::Command(command) => Box::pin(command.execute(session)).await,
            Self::RemoveUnmapped(name) => Box::pin(super::rm::remove_if_unmapped(session, name)).await,
            Self::StartCopy(name) => Box::pin(super::resync::start(session, name)).await,
        }
    }
}

/// Runs `work` as the operation that `plan` describes.
///
/// # Errors
/// EBUSY if the operation conflicts with another operation or with the LU's state; the command's own errors.
pub(super) async fn run(session: &Session, work: Work<'_>, plan: Plan) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let lus = map.as_ref().map_or_else(Vec::new, |map| with_images(map, &plan.lus));
    // Run the command directly, without listing it in the map as a running operation, in two cases: the LU is missing,
    // which the command reports; or the LU has no image, so it changes in one atomic map update.
    let Some(map) = map.as_ref().filter(|_| !lus.is_empty()) else { return work.execute(session).await };
    let ids: Vec<LuId> = lus.iter().map(|lu| lu.id).collect();
    if lus.iter().all(|lu| lu.operations.is_empty()) {
        match check_all(session, map, &ids, plan.operation).await? {
            Err(conflict) if conflict.running.is_some() || conflict.state == Some(State::Switching) => {}
            Err(conflict) => return Err(Refusal::Conflict(conflict).into()),
            Ok(()) => match work.execute(session).await {
                Err(failure) if failure.kind == Kind::Unclaimed => {}
                done => return done,
            },
        }
    }
    let mut claimed = Claimed {
        addr: None,
        operation: plan.operation,
        since: session.now(),
        is_repeated: false,
        is_resumed: false,
    };
    for _ in 0..ATTEMPTS {
        let may_evict = foreign_lock(session, &ids).await?.is_none();
        let claim = Claim::take(session, &ids, &plan, claimed, may_evict).await?;
        let done = tokio::select! {
            done = claim.execute(work) => done,
            () = claim.until_fenced(session) => Err(Failure::new(Errno::ESHUTDOWN, "the command was fenced")),
        };
        if done.is_ok() || !claim.is_fenced(session).await {
            return match claim.end(session, done).await {
                Err(failure) if !may_evict => Err(with_takeover(session, &ids, failure).await),
                done => done,
            };
        }
        claimed = Claimed { is_repeated: true, ..claim.session.claimed()?.clone() };
        let addr = claim.addr.clone();
        claim.close().await;
        let map = session.map().await?;
        if !ids.iter().all(|id| map.lu(id).is_some_and(|lu| lu.has_command(&addr))) {
            let why =
                "this command was presumed dead, and another command has taken over or cleared its operation";
            return Err(Failure::new(Errno::ECANCELED, why));
        }
        print_stderr("another daemon has taken the disk over: retrying");
    }
    Err(Failure::new(Errno::EBUSY, format!("the disk's owner keeps changing; to go on: {}", plan.command)))
}

/// Returns the first of `lus` that a client outside LUS has locked, with that lock. A client that is fenced for good does
/// not count.
async fn foreign_lock(session: &Session, lus: &[LuId]) -> Result<Option<(Disk, Lock)>> {
    for lu in lus {
        // The command reports a missing image or pool itself.
        let Ok(disk) = Disk::of_id(session, lu).await else { continue };
        let lockers = timeout(LOCKERS_TIMEOUT, image::lockers(&disk.pool, &disk.image_id));
        let Ok(Ok(lockers)) = lockers.await else { continue };
        // A daemon's client is in the map before it opens an image, so the map must be read after the locks.
        let map = session.map().await?;
        let locks = lockers.iter().map(|locker| Lock::of(locker, &map, None)).collect();
        if let Some(lock) = takeover::blocking_lock(session, locks).await {
            return Ok(Some((disk, lock)));
        }
    }
    Ok(None)
}

/// Explains the `failure` of a command that may have needed the lock of a dead or frozen client.
async fn with_takeover(session: &Session, lus: &[LuId], mut failure: Failure) -> Failure {
    if let Ok(Some((disk, lock))) = foreign_lock(session, lus).await
        && !failure.message.contains("lus lu takeover")
    {
        let takeover = command!("lus lu takeover {}", disk.lu.name());
        failure.message +=
            &format!("\n{} is locked by {lock}; if it is dead or frozen, first: {takeover}", disk.spec);
    }
    failure
}

/// Looks up the LUs that exist and have an image.
fn with_images<'a>(map: &'a LusMap, names: &[LuName]) -> Vec<&'a Lu> {
    let found = names.iter().filter_map(|name| map.lu_named(name));
    found.filter(|lu| matches!(lu.backend, Backend::Rbd { .. })).collect()
}

/// Checks `operation` on each LU against the table, and returns the first conflict.
async fn check_all(
    session: &Session,
    map: &LusMap,
    ids: &[LuId],
    operation: Operation,
) -> Result<std::result::Result<(), Box<Conflict>>> {
    for id in ids {
        let lu = map.lu(id).ok_or(Refusal::NoSuchLuId(*id))?;
        if let Err(conflict) = check(map, lu, operation, &observe(session, map, lu, operation).await?) {
            return Ok(Err(conflict));
        }
    }
    Ok(Ok(()))
}

/// Applies `change` to each item in one map change. The history shows the text of the first change.
fn for_each<T>(
    map: &LusMap,
    origin: &Origin,
    items: &[T],
    change: impl Fn(&LusMap, &Origin, &T) -> std::result::Result<Change, Refusal>,
) -> std::result::Result<Change, Refusal> {
    let first = change(map, origin, &items[0])?;
    if items.len() == 1 {
        return Ok(first);
    }
    let changes = items.iter().map(|item| |map: &LusMap, origin: &Origin| change(map, origin, item));
    together(map, origin, first.message(), first.message(), changes)
}

/// The resources of a running command that changes an image: its separate RADOS client, and the task that confirms to
/// other `lus` commands that it is still running.
struct Claim {
    /// The session on the operation's own RADOS client, through which the image is changed.
    session: Session,
    addr: ClientAddr,
    /// The LUs that the command changes. Never empty.
    lus: Vec<LuId>,
    /// The task that acknowledges liveness probes from other commands.
    responder: JoinSet<()>,
    /// Notified when the watch for liveness probes cannot be re-established because this client is fenced.
    broken: Arc<Notify>,
}

/// Returns true if the map cannot be written because its pool is full or this user has read-only caps. The command may
/// then still run, without being listed in the map as a running operation.
fn cannot_record(failure: &Failure) -> bool {
    matches!(failure.errno, Errno::ENOSPC | Errno::EDQUOT | Errno::EPERM | Errno::EACCES)
}

impl Claim {
    async fn take(
        outer: &Session,
        lus: &[LuId],
        plan: &Plan,
        previous: Claimed,
        may_evict: bool,
    ) -> Result<Self> {
        let replaces = previous.addr.iter().cloned().collect();
        let (session, addr) = outer.for_operation(previous, may_evict).await?;
        let mut claim =
            Self { session, addr, lus: lus.to_vec(), responder: JoinSet::new(), broken: Arc::default() };
        let recorded = match claim.start_responders().await {
            Ok(()) => claim.record(plan, replaces).await,
            Err(failure) if cannot_record(&failure) => claim.check_only(plan).await.map(|()| false),
            Err(failure) => Err(failure),
        };
        match recorded {
            Ok(is_resumed) => {
                if is_resumed {
                    claim.session.mark_resumed();
                }
                Ok(claim)
            }
            Err(failure) => {
                claim.close().await;
                Err(failure)
            }
        }
    }

    async fn start_responders(&mut self) -> Result<()> {
        for lu in self.lus.clone() {
            self.start_responder(&lu).await?;
        }
        Ok(())
    }

    /// Watches the LU's ownership record object, and acknowledges the notifies with which other commands check that
    /// this one is alive.
    async fn start_responder(&mut self, lu: &LuId) -> Result<()> {
        self.session.records().read_or_create(lu).await?;
        let (pool, object) =
            (self.session.cluster.pool(self.session.lus_pool(), None).await?, record_object(lu));
        let mut watch = pool.watch(&object, WATCH_TIMEOUT).await?;
        let (addr, broken) = (self.addr.clone(), self.broken.clone());
        self.responder.spawn(async move {
            loop {
                match watch.next().await {
                    WatchEvent::Notify(asked) => drop(asked.ack(addr.as_str().as_bytes())),
                    WatchEvent::Lost(_) => {}
                    WatchEvent::Error(_) => watch = watch_again(&pool, &object, &broken).await,
                }
            }
        });
        Ok(())
    }

    async fn check_only(&self, plan: &Plan) -> Result<()> {
        let map = self.session.map().await?;
        Ok(check_all(&self.session, &map, &self.lus, plan.operation).await?.map_err(Refusal::Conflict)?)
    }

    /// Records the operation in the map. Replaces the entries left there by `lus` commands that have died, and waits
    /// for short conflicting operations to finish. Returns whether a replaced entry had the same command line.
    async fn record(&self, plan: &Plan, mut replaces: Vec<ClientAddr>) -> Result<bool> {
        let (session, start) = (&self.session, Instant::now());
        let (mut has_reported, mut is_resumed) = (false, false);
        loop {
            let map = session.map().await?;
            let mut requests = Vec::new();
            for (id, name) in self.lus.iter().zip(&plan.lus) {
                let lu = map.lu(id).ok_or_else(|| super::disk::no_such_lu(name))?;
                let may_go = |running: &RunningOperation| {
                    !replaces.contains(&running.by)
                        && running
                            .kind()
                            .is_some_and(|kind| kind == plan.operation || !kind.outlives_its_command())
                };
                for dead in dead_records(session, lu, may_go).await? {
                    takeover::fence_command(session, &dead.by).await?;
                    // This precedes the new record, because the owner fences each recorded flatten when it reopens.
                    // The owner may also still run a shrink, which must not reach a new copy.
                    let is_shrink =
                        dead.kind() == Some(Operation::Shrink) && plan.operation == Operation::Resync;
                    if dead.kind() == Some(Operation::Flatten) || is_shrink {
                        flatten::cancel_in_owner(session, &Disk::of_id(session, id).await?).await?;
                    }
                    is_resumed |= dead.command == plan.command;
                    replaces.push(dead.by);
                }
                let observed = observe(session, &map, lu, plan.operation).await?;
                requests.push(Begin {
                    lu: *id,
                    operation: plan.operation,
                    command: plan.command.clone(),
                    by: self.addr.clone(),
                    observed,
                    replaces: replaces.clone(),
                });
            }
            let conflict =
                match session.store().update(|map, origin| for_each(map, origin, &requests, begin)).await {
                    Ok(_) => return Ok(is_resumed),
                    Err(StoreError::Refused(Refusal::Conflict(conflict))) => conflict,
                    Err(error @ StoreError::Ceph(_)) => {
                        let failure = Failure::from(error);
                        return if cannot_record(&failure) { Ok(is_resumed) } else { Err(failure) };
                    }
                    Err(error) => return Err(error.into()),
                };
            if !self.should_wait(&conflict).await? || start.elapsed() >= SHORT_WAIT {
                return Err(Refusal::Conflict(conflict).into());
            }
            if start.elapsed() >= WAIT_NOTICE && !std::mem::replace(&mut has_reported, true) {
                print_stderr(format_args!("waiting: {conflict}"));
            }
            sleep(POLL).await;
        }
    }

    /// Returns true if whatever blocks this command is temporary and worth waiting for. If it is the operation of a
    /// `lus` command that has died, removes that operation from the map where that is safe.
    ///
    /// # Errors
    /// EBUSY for an interrupted operation that an administrator must resume or clear.
    async fn should_wait(&self, conflict: &Conflict) -> Result<bool> {
        let Some((id, running)) = &conflict.running else {
            return Ok(conflict.state == Some(State::Switching));
        };
        let map = self.session.map().await?;
        let Some(lu) = map.lu(id).filter(|lu| lu.operations.contains(running)) else { return Ok(true) };
        if dead_records(&self.session, lu, |other| other == running).await?.is_empty() {
            return Ok(running.kind().is_some_and(|kind| !kind.is_long()));
        }
        if running.kind().is_some_and(|kind| !kind.outlives_its_command()) {
            clear(&self.session, id, running).await?;
            return Ok(true);
        }
        let give_up = command!("lus lu op clear {}", lu.name());
        let why = format!(
            "{conflict}, which was interrupted; to give it up: {give_up}; to finish it first: {}",
            running.command
        );
        Err(Failure::new(Errno::EBUSY, why))
    }

    async fn execute(&self, work: Work<'_>) -> Result<Reply> {
        if self.session.claimed()?.is_repeated {
            for lu in &self.lus {
                until_served(&self.session, lu).await?;
            }
        }
        work.execute(&self.session).await
    }

    async fn is_fenced(&self, outer: &Session) -> bool {
        takeover::blocklist_entry(&outer.cluster, &self.addr).await.is_ok_and(|entry| entry.is_some())
    }

    /// Completes when this command's RADOS client is fenced (blocklisted). A librbd call on a fenced client may
    /// otherwise block for half a minute before it fails.
    async fn until_fenced(&self, outer: &Session) {
        loop {
            self.broken.notified().await;
            if self.is_fenced(outer).await {
                return;
            }
        }
    }

    /// Removes the operation's record from the map, and returns the command's result.
    async fn end(self, outer: &Session, done: Result<Reply>) -> Result<Reply> {
        let outcome = if done.is_ok() { "done" } else { "failed" };
        let end_one = |map: &LusMap, origin: &Origin, lu: &LuId| end(map, origin, lu, &self.addr, outcome);
        let ended = outer.change(|map, origin| for_each(map, origin, &self.lus, end_one)).await;
        self.close().await;
        match (done, ended) {
            (Ok(reply), Err(failure)) => {
                Ok(reply.note(format!("its record stays in the map: {}", failure.message)))
            }
            (done, _) => done,
        }
    }

    async fn close(mut self) {
        self.responder.shutdown().await;
        self.session.close().await;
    }
}

/// Waits until the LU's daemon holds the image's lock. Otherwise librbd would acquire the lock for this command's
/// RADOS client, and the daemon would blocklist that client again.
pub(super) async fn until_served(session: &Session, lu: &LuId) -> Result<()> {
    let deadline = Instant::now() + OWNER_WAIT;
    while Instant::now() < deadline {
        let disk = Disk::of_id(session, lu).await?;
        let locks = image::locks(&disk.pool, &disk.image_id, &disk.map, None).await?;
        let owner = disk.map.placement(lu).map(|placement| &placement.owner);
        if disk.lu.released
            || disk.map.is_suspension_enforced(lu)
            || locks.iter().any(|lock| lock.daemon.is_some() && lock.daemon.as_ref() == owner)
        {
            break;
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Watches an object again after the watch broke.
async fn watch_again(pool: &Pool, object: &str, broken: &Notify) -> Watch {
    loop {
        match pool.watch(object, WATCH_TIMEOUT).await {
            Ok(watch) => return watch,
            Err(error) if error.is_fenced() => broken.notify_one(),
            Err(_) => {}
        }
        sleep(WATCH_PAUSE).await;
    }
}

/// Returns the operations that the map lists as running on `lu`, that match `wanted`, and whose `lus` commands do not
/// respond to a liveness probe.
pub(super) async fn dead_records(
    session: &Session,
    lu: &Lu,
    wanted: impl Fn(&RunningOperation) -> bool,
) -> Result<Vec<RunningOperation>> {
    let clients =
        lu.operations.iter().filter(|running| wanted(running)).map(|running| running.by.clone()).collect();
    let silent = session.records().unresponsive_commands(lu, clients).await?;
    if silent.is_empty() {
        return Ok(Vec::new());
    }
    // Re-read the map to tell dead commands from finished ones: a command that finishes normally removes its operation
    // from the map before it stops responding.
    let map = session.map().await?;
    let left = map.lu(&lu.id).into_iter().flat_map(|lu| &lu.operations);
    Ok(left.filter(|running| silent.contains(&running.by)).cloned().collect())
}

/// Blocklists the RADOS client of a `lus` command that has died, and removes its operation from the map.
pub(super) async fn clear(session: &Session, lu: &LuId, running: &RunningOperation) -> Result<()> {
    takeover::fence_command(session, &running.by).await?;
    session.change(|map, origin| end(map, origin, lu, &running.by, "cleared")).await.map(drop)
}
