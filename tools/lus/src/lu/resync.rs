//! `lus lu resync`, and the same steps around each change that rbd-mirror would copy wrongly.
//!
//! The command that makes the change drops the copy while it has its claim. The new copy starts in an operation of its own,
//! so that the wait for trimming keeps neither hosts nor other commands from the disk.

use std::sync::Arc;
use std::time::Duration;

use lus_map::advice::printable;
use lus_map::operation::Operation;
use lus_map::{LuId, LuName, command};
use lusd_ceph::{Errno, Features, MirrorState, OpenMode, SnapshotKind};
use lusd_safeguards::{NEW_COPY_KEY, Replacement, awaits_new_copy, doubt_copy, replacement, start_copy};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::operation::{self, Plan, Work, until_served};
use super::{family, marks};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, print_stderr};
use crate::cli::signal::exit_on_signal;
use crate::cluster::image;
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "Examples:\
 \n    lus lu resync rbd/web1 --yes-i-really-mean-it\
 \n    lus lu resync rbd/web1                            after an interrupted command\
 \n\nRun this at the primary site. The other site deletes its copy, and makes a new one. Hosts can keep using the disk. \
 The command disables mirroring, waits until the OSDs have trimmed the removed snapshots, and enables it again.\
 \n\nA rollback, a shrink, a flatten and the forced removal of a snapshot do this by themselves. If one of them was \
 interrupted, this command starts the new copy, and needs no confirmation.";

const TRIM_POLL: Duration = Duration::from_secs(2);
/// How long the command retries while the owner refuses the first mirror snapshot for another reason than trimming.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(120);

/// A change that needs a new copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Rollback,
    Shrink,
    Flatten,
    Removal,
    Request,
}

impl Cause {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rollback => "a rollback",
            Self::Shrink => "a shrink",
            Self::Flatten => "a flatten",
            Self::Removal => "the removal of a snapshot",
            Self::Request => "a resync",
        }
    }
}

impl Disk {
    /// Whether a command has dropped the disk's copy, and has not started the new one.
    pub(super) async fn awaits_new_copy(&self) -> Result<bool> {
        Ok(awaits_new_copy(&self.pool.image_header(&self.image_id, &[NEW_COPY_KEY]).await?, &self.image_id))
    }

    /// Returns how the copy would be replaced. Changes nothing.
    ///
    /// # Errors
    /// EROFS for a non-primary image; EBUSY if mirroring could not be disabled, or not be enabled again.
    async fn replacement(&self, session: &Session, cause: Cause) -> Result<Option<Replacement>> {
        if self.pool.mirror_id(&self.image_id).await?.is_none() {
            return Ok(None);
        }
        let how = self.with(OpenMode::ReadOnly, async |image| match image.mirror_state().await? {
            MirrorState::NonPrimary => Err(image::non_primary_error(&self.spec)),
            _ => Ok(replacement(image, &self.pool).await?),
        });
        let Some(how) = how.await? else { return Ok(None) };
        let mut obstacle = self.parent_obstacle(cause == Cause::Flatten).await?;
        if how == Replacement::NewCopy && obstacle.is_none() {
            obstacle = self.mirrored_clone(session).await?;
        }
        let Some(obstacle) = obstacle else { return Ok(Some(how)) };
        let why = format!("{} is mirrored, so {} needs a new copy, but {obstacle}", self.spec, cause.name());
        Err(Failure::new(Errno::EBUSY, why))
    }

    /// rbd-mirror copies an image wrongly while it or one of its snapshots has a parent.
    async fn parent_obstacle(&self, will_flatten: bool) -> Result<Option<String>> {
        let (spec, header) = (&self.spec, self.pool.image_header(&self.image_id, &[]).await?);
        if header.head_parent().is_some() && !will_flatten {
            let flatten = command!("lus lu flatten {} --yes-i-really-mean-it", spec);
            return Ok(Some(format!("it is a clone; first: {flatten}")));
        }
        let entries = self.pool.snapshot_entries(&self.image_id).await?;
        let keeps_parent = header.parent.is_some()
            && !header.features.contains(Features::DEEP_FLATTEN)
            && entries.iter().any(|entry| entry.kind != SnapshotKind::Mirror);
        Ok(keeps_parent.then(|| {
            let purge = command!("lus lu snap purge {} --confirm data-loss", spec);
            format!("it lacks the feature deep-flatten, so its snapshots keep their parent; first: {purge}")
        }))
    }

    /// librbd does not disable the mirroring of an image that has a mirrored clone.
    async fn mirrored_clone(&self, session: &Session) -> Result<Option<String>> {
        for clone in family::clones(session, &self.pool, &self.image_id, None).await? {
            if clone.pool.mirror_id(&clone.id).await?.is_some() {
                let remedy = match clone.lu(&self.map) {
                    Some(lu) => command!("lus lu flatten {} --yes-i-really-mean-it", lu.name()),
                    None => command!("rbd mirror image disable {}", clone.name),
                };
                return Ok(Some(format!(
                    "its clone {} is mirrored too; first: {remedy}",
                    printable(&clone.name)
                )));
            }
        }
        Ok(None)
    }

    fn warning(&self, cause: Cause) -> String {
        format!(
            "{} is mirrored, and {} needs a new copy: the other site deletes its copy, and has none until the new one \
             is complete. If this disk was promoted here with doubtful data, first save the other site's image",
            self.spec,
            cause.name()
        )
    }

    /// Checks that the copy can be replaced. Without a confirmation, warns and returns true if it would be deleted.
    pub(super) async fn check_copy(&self, session: &Session, cause: Cause, really: bool) -> Result<bool> {
        let warns = self.replacement(session, cause).await? == Some(Replacement::NewCopy) && !really;
        if warns {
            print_stderr(self.warning(cause));
        }
        Ok(warns)
    }

    /// As [`check_copy`](Self::check_copy), for a change that needs no confirmation otherwise.
    pub(super) async fn confirm_new_copy(&self, session: &Session, cause: Cause, really: bool) -> Result<()> {
        match self.check_copy(session, cause, really).await? {
            true => {
                Err(Failure::new(Errno::EPERM, "nothing was changed; to go on, pass --yes-i-really-mean-it"))
            }
            false => Ok(()),
        }
    }

    /// Keeps the change from reaching the present copy. The command must have its claim, and end with [`start_copies`].
    pub(super) async fn drop_copy(&self, session: &Session, cause: Cause) -> Result<()> {
        let Some(how) = self.replacement(session, cause).await? else { return Ok(()) };
        if how == Replacement::NewCopy {
            print_stderr(self.warning(cause));
            self.until_transfer_ends().await?;
        }
        doubt_copy(&self.pool, &self.image_id, cause.name()).await?;
        if how == Replacement::AwaitedResync {
            return Ok(());
        }
        // A mirror snapshot may have come just before the mark.
        self.until_transfer_ends().await?;
        self.with(OpenMode::ReadWrite, async |image| {
            image.disable_mirroring().await.map_err(|error| self.refused(error))
        })
        .await
    }
}

/// The first half of `lus lu resync`.
///
/// # Errors
/// EINVAL unless a peer copies the disk with snapshot-based mirroring; EPERM without `really`.
pub(super) async fn resync(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let disk = Disk::find(session, name).await?;
    if disk.awaits_new_copy().await? {
        return Ok(Reply::default());
    }
    if disk.replacement(session, Cause::Request).await?.is_none() {
        return Err(Failure::invalid(format!(
            "no other site copies {name} with snapshot-based mirroring; for journal-based mirroring, run at the other site: {}",
            command!("rbd mirror image resync {}", disk.spec)
        )));
    }
    disk.confirm_new_copy(session, Cause::Request, really).await?;
    session.claimed()?;
    disk.drop_copy(session, Cause::Request).await?;
    Ok(Reply::default())
}

/// Starts the new copy of those among `lus` that await one, if their command has succeeded. Otherwise adds advice to its
/// failure.
pub(super) async fn start_copies(session: &Session, lus: &[LuId], done: Result<Reply>) -> Result<Reply> {
    let mut waiting = Vec::new();
    for id in lus {
        let found = async {
            let disk = Disk::of_id(session, id).await?;
            Ok::<_, Failure>(disk.awaits_new_copy().await?.then_some(disk))
        };
        match found.await {
            Ok(disk) => waiting.extend(disk),
            // The disk has no image, or the command reports the same error.
            Err(failure) if done.is_err() || matches!(failure.errno, Errno::EINVAL | Errno::ENOENT) => {}
            Err(failure) => return done.map(|reply| reply.with_failure(failure)),
        }
    }
    if waiting.is_empty() {
        return done;
    }
    let mut reply = done.map_err(|mut failure| {
        failure.message += &format!("\n{}", advice(&waiting));
        failure
    })?;
    let interrupted =
        Failure::new(Errno::EINTR, format!("interrupted after the change; {}", advice(&waiting)));
    let interrupted = Arc::new(Mutex::new(interrupted));
    // Signals do not get their default action back, and the command may go on with another disk.
    exit_on_signal(&interrupted).detach_all();
    let mut failures = Vec::new();
    for disk in &waiting {
        match until_started(session, disk).await {
            Ok(started) => reply = reply.note(started.joined_notes()),
            Err(failure) => {
                let why = format!("{}\n{}", failure.message, advice(std::slice::from_ref(disk)));
                failures.push(Failure::new(failure.errno, why));
            }
        }
    }
    *interrupted.lock().await = Failure::new(Errno::EINTR, "interrupted");
    Ok(Failure::all(failures, "").err().into_iter().fold(reply, Reply::with_failure))
}

fn advice(disks: &[Disk]) -> String {
    let commands = Vec::from_iter(disks.iter().map(|disk| command!("lus lu resync {}", disk.lu.name())));
    format!("the other site gets no new copy until you run: {}", commands.join(" && "))
}

async fn until_started(session: &Session, disk: &Disk) -> Result<Reply> {
    let (mut deadline, mut has_waited) = (Instant::now() + REFUSAL_TIMEOUT, false);
    loop {
        let name = Disk::of_id(session, &disk.lu.id).await?.lu.name();
        let command = command!("lus lu resync {}", name);
        let plan = Plan { lus: vec![name.clone()], operation: Operation::Resync, command };
        match Box::pin(operation::run(session, Work::StartCopy(&name), plan)).await {
            Err(failure) if failure.errno == Errno::EAGAIN && Instant::now() < deadline => {
                sleep(TRIM_POLL).await
            }
            done => return done,
        }
        while disk.pool.has_untrimmed_snapshots(&disk.image_id).await? {
            if !std::mem::replace(&mut has_waited, true) {
                print_stderr(format_args!(
                    "hosts can use {name}; waiting until the OSDs have trimmed the removed snapshots, before its new copy begins"
                ));
            }
            sleep(TRIM_POLL).await;
            deadline = Instant::now() + REFUSAL_TIMEOUT;
        }
    }
}

/// Makes one attempt to start a new copy.
///
/// # Errors
/// EAGAIN if a later attempt may succeed; EBUSY if the change is unfinished.
pub(super) async fn start(session: &Session, name: &LuName) -> Result<Reply> {
    let disk = Disk::find(session, name).await?;
    if image::is_non_primary(&disk.pool, &disk.image_id).await? {
        return Err(image::non_primary_error(&disk.spec));
    }
    let rollback = marks::unfinished_rollback(&disk.pool, &disk.spec, &disk.image_id).await?;
    if let Some(why) = rollback.or(disk.parent_obstacle(false).await?) {
        return Err(Failure::new(Errno::EBUSY, format!("the new copy of {name} cannot begin: {why}")));
    }
    session.claimed()?;
    if disk.map.daemons().any(|daemon| daemon.state.is_up()) {
        until_served(session, &disk.lu.id).await?;
    }
    let again =
        |why: String| Failure::new(Errno::EAGAIN, format!("the new copy of {name} cannot begin: {why}"));
    match disk.with(OpenMode::ReadWrite, async |image| Ok(start_copy(image, &disk.pool).await)).await? {
        Ok(Some(Replacement::AwaitedResync)) => Ok(Reply::done(format!(
            "the other site gets this state of {name} with its resync; see doc/site.md"
        ))),
        Ok(Some(Replacement::NewCopy)) => Ok(Reply::done(format!(
            "a new copy of {name} has begun; lus health reports LUS_MIRROR_NO_COPY until the other site has it"
        ))),
        Ok(None) => Err(again("the OSDs have not trimmed its removed snapshots".to_owned())),
        Err(error) if error.errno() == Errno::EBUSY => Err(again(format!("{error}; see: lus health detail"))),
        Err(error) => Err(disk.refused(error)),
    }
}
