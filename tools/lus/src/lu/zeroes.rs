//! `lus lu detect-zeroes`: turns zero detection on or off.

use lus_map::{LuName, change};
use lusd_ceph::Features;

use super::disk::Disk;
use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::pool_timeout;
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "Examples:\
 \n    lus lu detect-zeroes rbd/win1 on\
 \n    lus lu detect-zeroes rbd/win1 off\
 \n\nWith zero detection, a write of at least 64 KiB of zeroes to an unallocated part of the image sends no data to \
 the OSDs. Full formats, fixed VHDX files and restores are then faster, and leave the disk thin. Leave it off if \
 hosts write zeroes in order to allocate space.\
 \n\nThe change takes effect immediately. The setting has no effect on a clone until it is flattened, during a \
 migration, or on an image with striping or journaling.";

/// Changes the setting, and says if the image keeps it from having an effect.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; EBUSY during an upgrade.
pub(super) async fn set(session: &Session, name: &LuName, is_on: bool) -> Result<Reply> {
    let changed =
        session.change(|map, origin| change::lu::set_detect_zeroes(map, origin, name, is_on)).await?;
    let reply = changed.into_reply();
    if !is_on {
        return Ok(reply);
    }
    // The setting is stored, so a pool that does not answer only costs the note.
    let obstacle = tokio::time::timeout(pool_timeout::INITIAL_TIMEOUT, obstacle(session, name)).await;
    Ok(obstacle.ok().flatten().into_iter().fold(reply, Reply::note))
}

async fn obstacle(session: &Session, name: &LuName) -> Option<&'static str> {
    let disk = Disk::find(session, name).await.ok()?;
    let header = disk.pool.image_header(&disk.image_id, &[]).await.ok()?;
    if header.head_parent().is_some() {
        return Some("the disk is a clone, so the setting has no effect until lus lu flatten");
    }
    (header.layout.stripe_count > 1 || header.features.contains(Features::JOURNALING))
        .then_some("the image uses striping or journaling, so the setting has no effect")
}
