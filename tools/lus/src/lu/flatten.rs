//! `lus lu flatten`: copies the data that a clone shares with its parent into the clone.
//!
//! Invariant: when the command succeeds, no daemon serves a descendant of the LU that still reads from the LU's former
//! parent.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::advice::printable;
use lus_map::request::Request;
use lus_map::{LuId, LuName, command};
use lusd_ceph::{Chain, Counted, Errno, Features, Image, ImageHeader, OpenMode, OwnerNote};
use lusd_safeguards::{copy_up_all, mark_for_resync};
use tokio::time::sleep;

use super::disk::Disk;
use super::family;
use super::free_space::{self, Demand};
use super::mirror::check_may_detach;
use super::observe::FLATTENING;
use super::operation::until_served;
use super::progress::progress;
use super::resync::Cause;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::session::Session;
use crate::cluster::state::is_lus_client;
use crate::cluster::{daemons, image};

/// Maximum number of times that one RADOS client starts librbd's flatten. The flatten is restarted when the LU moves to
/// another daemon.
const PASSES_MAX: u32 = 20;
/// A copy-up that is still unfinished after this time counts as interrupted.
const COPYUP_WAIT: Duration = Duration::from_secs(1);
/// The time in which a client that has requested a flatten must answer to count as alive.
const REQUESTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Flattens an LU's image.
///
/// # Errors
/// ENOENT; EBUSY if the LU has held snapshots, clones that cannot be reopened, or another flatten; ENOSPC; EROFS if the
/// lock holder rejects the request; EPERM without `really` if the flatten replaces a copy at another site.
pub(super) async fn flatten(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let disk = Disk::find(session, name).await?;
    let chain = disk.chain().await?;
    let Some(parent) = family::parent_name(session, &chain.header).await? else {
        // An interrupted run may have flattened the image without reopening its clones.
        daemons::reopen_clones(session, &disk.image_id).await?;
        return Ok(Reply::done(format!(
            "logical unit '{name}' reads from no other image: nothing to flatten"
        )));
    };
    let descendants = check_descendants(session, &disk, &chain).await?;
    disk.check_holds_allow_flatten(session).await?;
    check_may_detach(session, &chain).await?;
    disk.confirm_new_copy(session, Cause::Flatten, really).await?;
    session.claimed()?;
    check_no_other_flatten(&disk).await?;
    daemons::require_reopenable(session, &descendants).await?;
    let data_pool = image::data_pool(&disk.pool, &chain.header).await?;
    let inherited = Demand::copy(&disk, &data_pool, (Counted::WithParents, Some(Counted::Own)));
    free_space::require_all(session, "the flatten", &[inherited]).await?;
    let mark = async |value| disk.pool.set_image_metadata(&disk.image_id, FLATTENING, value).await;
    if !disk.map.records_operations() {
        // Mark the flatten in the image's metadata, because during a LUS upgrade the map does not list running
        // flattens. `lus lu clone` checks the marker after it has created the clone. So if a clone and a flatten race,
        // at least one of them notices the other.
        mark(Some(&disk.image_id)).await?;
        if let Err(failure) = check_descendants(session, &disk, &chain).await {
            mark(None).await?;
            return Err(failure);
        }
    }
    disk.drop_copy(session, Cause::Flatten).await?;
    // The flatten ends the warning about a mirrored clone, and may not repair the copy of a journal.
    let has_journal_copy = chain.header.features.contains(Features::JOURNALING)
        && disk.pool.mirror_id(&disk.image_id).await?.is_some();
    if has_journal_copy {
        mark_for_resync(&disk.pool, &disk.image_id, Cause::Flatten.name()).await?;
    }
    let flattened = copy_from_parent(session, &disk).await?;
    let header = disk.pool.image_header(&disk.image_id, &[FLATTENING]).await?;
    // Another client's flatten may have finished first.
    if header.head_parent().is_some() {
        flattened.map_err(|error| disk.refused(error))?;
    }
    daemons::reopen_clones(session, &disk.image_id).await?;
    if header.metadata.contains_key(FLATTENING) {
        mark(None).await?;
    }
    let mut reply = Reply::done(match header.parent {
        None => format!("logical unit '{name}' is flattened: it does not need {parent} any more"),
        Some(_) => format!(
            "logical unit '{name}' is flattened; it lacks the feature deep-flatten, so its snapshots still need {parent}"
        ),
    });
    if has_journal_copy {
        let advice = command!("rbd mirror image resync {}", disk.spec);
        reply =
            reply.note(format!("its copy at the other site may lack the parent's data; run there: {advice}"));
    }
    Ok(reply)
}

/// Copies every object up, then runs librbd's flatten and returns its result.
///
/// The flatten executes in the daemon that holds the image's lock. If the LU moves to another daemon, this function
/// must restart the flatten itself, so that it can first finish any copyups that the previous daemon left incomplete.
/// If librbd tries to restart the flatten instead, the new daemon blocklists this command's RADOS client.
async fn copy_from_parent(session: &Session, disk: &Disk) -> Result<lusd_ceph::Result<()>> {
    let mut passes = 0;
    loop {
        disk.with(OpenMode::ReadOnly, async |image| {
            // The owner may still run the flatten of a client that has died. An older owner leaves no note of it, but
            // unfinished copy-ups. The owner cancels it by reopening the image, which fences this client. A repeated
            // attempt follows such a change of owner, and needs no other.
            if !session.claimed()?.is_repeated
                && (passes == 0 && flatten_requester(disk).await?.is_some()
                    || has_interrupted_copyups(image).await?)
            {
                cancel_in_owner(session, disk).await?;
            }
            Ok(copy_up_all(image, progress("Copying from parent")).await?)
        })
        .await?;
        let pass = disk
            .with(OpenMode::ReadWrite, async |image| Ok(image.flatten(progress("Flattening image")).await));
        passes += 1;
        match pass.await? {
            Err(error) if error.errno() == Errno::ECANCELED && passes < PASSES_MAX => {}
            flattened => return Ok(flattened),
        }
    }
}

/// Returns the global ID of the client whose flatten an owner has begun and not completed.
async fn flatten_requester(disk: &Disk) -> Result<Option<u64>> {
    let notes = disk.pool.owner_notes(&disk.image_id).await?;
    Ok(notes.get(OwnerNote::FlattenRequester).and_then(|id| id.parse().ok()))
}

/// Refuses to copy up beside the flatten of a client that is still alive. That client would resume it after a cancellation.
async fn check_no_other_flatten(disk: &Disk) -> Result<()> {
    let Some(client) = flatten_requester(disk).await? else { return Ok(()) };
    // librbd takes an empty notification for a change of the header. A client that has died keeps its watch for 30 s.
    let reply =
        disk.pool.notify(&Image::header_object_of(&disk.image_id), Vec::new(), REQUESTER_TIMEOUT).await?;
    if !reply.acks.iter().any(|ack| ack.watcher.client == client) {
        return Ok(());
    }
    let why = format!(
        "logical unit {} is being flattened by client.{client}, which is outside LUS; wait until it has finished, or end it",
        disk.spec
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Returns true if a copy-up is unfinished in two scans. One scan would also find the copy-up of a host's write that is
/// in flight.
async fn has_interrupted_copyups(image: &Image) -> Result<bool> {
    let before = BTreeSet::from_iter(image.unfinished_copyups().await?);
    if before.is_empty() {
        return Ok(false);
    }
    sleep(COPYUP_WAIT).await;
    Ok(image.unfinished_copyups().await?.iter().any(|number| before.contains(number)))
}

/// Cancels a flatten that the owner may still run for an interrupted command. If that detached the parent, a host's trim
/// would remove its object, and a copy-up in flight would bring the parent's data back. librbd does not show such a
/// flatten, and cancels it only when the lock is released.
///
/// # Errors
/// EBUSY if the owner does not reopen the image.
pub(super) async fn cancel_in_owner(session: &Session, disk: &Disk) -> Result<()> {
    if disk.map.daemons_know_operations() {
        let record = session.record(&disk.lu.id).await?;
        reopen(session, disk).await?;
        if record.is_some_and(|record| record.state.holder().is_some()) {
            until_served(session, &disk.lu.id).await?;
        }
    }
    Ok(())
}

/// Makes the owner of a clone reopen it. Returns once the owner has closed the image.
async fn reopen(session: &Session, disk: &Disk) -> Result<()> {
    daemons::require_reopenable(session, &[disk.lu.id]).await?;
    daemons::reopen(session, Request::ReopenImage { image_id: disk.image_id.clone() }).await
}

/// Makes the owner of a clone reload its object map before a shrink, if a failed flatten may have created objects that
/// only the stored map lists. Without snapshots, the shrink would skip them, and a later grow expose their data.
///
/// # Errors
/// EBUSY if the owner does not reopen the image.
pub(super) async fn reload_object_map(session: &Session, disk: &Disk, header: &ImageHeader) -> Result<()> {
    if header.head_parent().is_some()
        && header.features.contains(Features::OBJECT_MAP)
        && disk.map.daemons_know_operations()
        && disk.pool.snapshot_entries(&disk.image_id).await?.is_empty()
    {
        reopen(session, disk).await?;
    }
    Ok(())
}

/// Checks that all open descendants of the LU can be reopened before its parent's snapshot is removed. Returns the
/// descendants that are LUs.
async fn check_descendants(session: &Session, disk: &Disk, chain: &Chain) -> Result<Vec<LuId>> {
    let descendants = family::descendants(session, &disk.pool, &disk.image_id).await?;
    if descendants.is_empty() {
        return Ok(Vec::new());
    }
    let mut why = None;
    if !disk.map.daemons_know_operations() {
        why = Some("daemons of an older version cannot reopen clones".to_owned());
    } else if chain.parent_is_trashed {
        why = Some(
            "the snapshot of its parent was removed, and disappears at the end of the flatten".to_owned(),
        );
    }
    for descendant in descendants.iter().filter(|_| why.is_none()).collect::<Vec<_>>() {
        let watchers =
            descendant.pool.list_watchers(&Image::header_object_of(&descendant.id)).await.unwrap_or_default();
        // Read the map after listing the watchers, so that no new LUS client is mistaken for a foreign one: a LUS
        // client is recorded in the map before it opens an image.
        let map = session.map().await?;
        if let Some(watcher) =
            watchers.iter().find(|watcher| !watcher.parse().is_ok_and(|addr| is_lus_client(&map, &addr)))
        {
            why = Some(format!(
                "{} is open in {watcher}, a client outside of LUS that would have to reopen it",
                printable(&descendant.name)
            ));
            break;
        }
    }
    let Some(why) = why else {
        return Ok(descendants.iter().filter_map(|descendant| Some(descendant.lu(&disk.map)?.id)).collect());
    };
    let clones = family::clones(session, &disk.pool, &disk.image_id, None).await?;
    let clones = family::describe_clones(&disk.map, &clones).await?;
    Err(Failure::new(
        Errno::EBUSY,
        format!("logical unit {} cannot be flattened safely, because {why}; it has {clones}", disk.spec),
    ))
}
