//! Fences the dead clients that have left images locked, before the disks are served at this site.
//!
//! librbd makes an image primary before it releases the lock. If `lus` or `rbd` is killed in between, the daemons would
//! take its lock for that of another user of the image, and never serve the disk.

use std::time::Duration;

use lus_map::{ClientAddr, LusMap, command};
use lusd_ceph::Image;
use lusd_safeguards::CopyState;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::copies::MirroredDisk;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::cluster::state::Lock;
use crate::lu::takeover;

/// The OSDs drop the watch of a killed client after 30 s.
const WATCH_TIMEOUT: Duration = Duration::from_secs(45);
const WATCH_POLL: Duration = Duration::from_secs(1);

/// Fences the dead holders of the primaries' locks, so that the daemons break them. Returns notes on the locks, and
/// the failures.
///
/// The map must be disabled.
pub(super) async fn fence_dead_holders(
    session: &Session,
    map: &LusMap,
    disks: &[MirroredDisk],
) -> (Vec<String>, Vec<Failure>) {
    let (mut notes, mut failures, deadline) = (Vec::new(), Vec::new(), Instant::now() + WATCH_TIMEOUT);
    for disk in disks.iter().filter(|disk| matches!(disk.image.state(), CopyState::Primary { .. })) {
        match fence_dead_holder(session, map, disk, deadline).await {
            Ok(more) => notes.extend(more),
            Err(failure) => {
                failures.push(Failure::new(failure.errno, format!("{}: {}", disk.name, failure.message)));
            }
        }
    }
    (notes, failures)
}

async fn fence_dead_holder(
    session: &Session,
    map: &LusMap,
    disk: &MirroredDisk,
    deadline: Instant,
) -> Result<Vec<String>> {
    let (name, mut has_waited) = (&disk.name, false);
    while let Some(lock) = unfenced_lock(session, map, disk).await?
        && let Some(holder) = &lock.addr
    {
        // A live client releases its lock before its watch, so the lock must be read again after the watchers.
        if !is_watching(disk, holder).await?
            && unfenced_lock(session, map, disk).await?.as_ref() == Some(&lock)
        {
            remove_short_entry(session, holder).await?;
            let reason = format!("{} had ended without releasing the lock of {name}", lock.client);
            let repeat = command!("lus map promote {}", name);
            let mut notes =
                vec![format!("fenced {holder}, which had ended without releasing the lock of {name}")];
            notes.extend(takeover::fence_holder(session, &lock, holder, &reason, &repeat).await?);
            return Ok(notes);
        }
        if Instant::now() >= deadline {
            return Ok(vec![format!(
                "{holder} has the lock of {name}, which is not served until that client ends"
            )]);
        }
        if !std::mem::replace(&mut has_waited, true) {
            print_stderr(format_args!(
                "waiting until Ceph shows whether the holder of the lock of {name} has ended"
            ));
        }
        sleep(WATCH_POLL).await;
    }
    Ok(Vec::new())
}

/// When librbd breaks the holder's lock of another image, it blocklists the holder for an hour. Ceph does not extend that entry,
/// and the daemons do not accept it as a fence. No disk is served yet, so the moment without an entry endangers no host's write.
async fn remove_short_entry(session: &Session, holder: &ClientAddr) -> Result<()> {
    if takeover::blocklist_entry(&session.cluster, holder).await?.is_some_and(|entry| !entry.is_permanent()) {
        let remove = json!({"prefix": "osd blocklist", "blocklistop": "rm", "addr": holder.as_str()});
        session.cluster.mon_command(remove.to_string()).await?;
    }
    Ok(())
}

/// Makes the fences of this site's dead daemons permanent. The demotion of their images has broken their locks, so librbd has
/// blocklisted them for an hour, which health would report as a missing fence. The map must be disabled.
///
/// # Errors
/// Any monitor error.
pub(super) async fn extend_fences_of_daemons(session: &Session, map: &LusMap) -> Result<()> {
    let short = session.cluster.blocklist().await?.into_iter().filter(|entry| !entry.is_permanent());
    for client in short.filter_map(|entry| entry.addr.to_string().parse::<ClientAddr>().ok()) {
        if map.daemons().any(|daemon| daemon.unfenced().any(|known| *known == client)) {
            remove_short_entry(session, &client).await?;
            takeover::fence(&session.cluster, &client).await?;
        }
    }
    Ok(())
}

async fn unfenced_lock(session: &Session, map: &LusMap, disk: &MirroredDisk) -> Result<Option<Lock>> {
    let locks = image::locks(&disk.pool, &disk.image_id, map, None).await?;
    Ok(takeover::blocking_lock(session, locks).await)
}

async fn is_watching(disk: &MirroredDisk, client: &ClientAddr) -> Result<bool> {
    let watchers = disk.pool.list_watchers(&Image::header_object_of(&disk.image_id)).await?;
    // An address that cannot be parsed may be the holder's.
    Ok(watchers.iter().any(|watcher| watcher.parse::<ClientAddr>().ok().is_none_or(|addr| addr == *client)))
}
