//! Frees the images that an interrupted promotion has left locked.
//!
//! librbd makes an image primary before it releases the lock. If `lus` or `rbd` is killed in between, the daemons would
//! take its lock for that of another user of the image, and never serve the disk.

use std::time::Duration;

use lus_map::{ClientAddr, LusMap};
use lusd_ceph::Image;
use lusd_safeguards::CopyState;
use tokio::time::{Instant, sleep};

use super::copies::MirroredDisk;
use crate::cli::error::Result;
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::takeover;

/// The OSDs drop the watch of a killed client after 30 s.
const WATCH_TIMEOUT: Duration = Duration::from_secs(45);
const WATCH_POLL: Duration = Duration::from_secs(1);

/// Fences the dead holders of the primaries' locks, so that the daemons break them. Returns notes on the locks.
pub(super) async fn fence_dead_holders(
    session: &Session,
    map: &LusMap,
    disks: &[MirroredDisk],
) -> Result<Vec<String>> {
    let (mut notes, deadline) = (Vec::new(), Instant::now() + WATCH_TIMEOUT);
    for disk in disks.iter().filter(|disk| matches!(disk.image.state(), CopyState::Primary { .. })) {
        let mut has_waited = false;
        while let Some(holder) = unfenced_holder(session, map, disk).await? {
            if !is_watching(disk, &holder).await? {
                takeover::fence(&session.cluster, &holder).await?;
                notes.push(format!(
                    "fenced {holder}, which had ended without releasing the lock of {}",
                    disk.name
                ));
                break;
            }
            if Instant::now() >= deadline {
                notes.push(format!(
                    "{holder} has the lock of {}, which is not served until that client ends",
                    disk.name
                ));
                break;
            }
            if !std::mem::replace(&mut has_waited, true) {
                print_stderr(format_args!(
                    "waiting until Ceph shows whether the holder of the lock of {} has ended",
                    disk.name
                ));
            }
            sleep(WATCH_POLL).await;
        }
    }
    Ok(notes)
}

async fn unfenced_holder(session: &Session, map: &LusMap, disk: &MirroredDisk) -> Result<Option<ClientAddr>> {
    for lock in image::locks(&disk.pool, &disk.image_id, map, None).await? {
        if lock.is_foreign() && !takeover::is_fenced(session, &lock).await {
            return Ok(lock.addr);
        }
    }
    Ok(None)
}

async fn is_watching(disk: &MirroredDisk, client: &ClientAddr) -> Result<bool> {
    let watchers = disk.pool.list_watchers(&Image::header_object_of(&disk.image_id)).await?;
    // An address that cannot be parsed may be the holder's.
    Ok(watchers.iter().any(|watcher| watcher.parse::<ClientAddr>().ok().is_none_or(|addr| addr == *client)))
}
