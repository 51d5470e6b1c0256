//! `lus map enable`: starts serving a map that was restored from another cluster.

use clap::Args;
use lus_map::{LusMap, change, command};
use lusd_ceph::Errno;

use super::copies::{Candidate, MirroredDisk};
use super::images::{Images, resolve_images};
use super::{arrival, copies, host_steps, leftover_locks};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, first_few};
use crate::cluster::session::Session;
use crate::cluster::{caps, image};
use crate::lu::takeover;

const ENABLE_EXAMPLES: &str = "\
Examples:
    lus map enable

First make sure that no host can still see the disks of the original cluster, \
because the restored disks have the same WWNs and UUIDs. Hosts must also drop the writes that they have queued: iSCSI hosts \
remove their multipath maps or delete their devices, and log out, and NVMe hosts run nvme disconnect. See doc/site.md.

Each disk is served from the image with the same name in this cluster, \
unless its mirror ID shows that it is another image than in the backup. That ID also finds a renamed image.

The command shows the time of each mirrored disk's data. It asks for a confirmation if rbd has promoted an image, unless \
its snapshots show that this was safe. Such an image may contain half of a transfer; use lus map promote instead. The \
disks start without reservations, and their schedules take over the snapshots of the other site.";

/// After a restore on another cluster, `lus map enable` stores each LU's new RBD image id. This is the number of LUs
/// updated per map change.
const IMAGES_PER_CHANGE: usize = 1000;

/// Arguments of `lus map enable`.
#[derive(Debug, Args)]
#[command(after_long_help = ENABLE_EXAMPLES)]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    really: Really,
}

impl EnableArgs {
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        let map = session.map().await?;
        if map.meta().is_enabled() {
            return Ok(Reply::done("the map is enabled"));
        }
        let images = resolve_images(session, &map).await?;
        let candidates = Vec::from_iter(images.found.iter().map(Candidate::from));
        let (disks, unreadable) = copies::inspect(session, &candidates).await;
        Failure::all(unreadable, "")?;
        let forced =
            Vec::from_iter(disks.iter().filter(|disk| disk.image.is_unverified()).map(|disk| &disk.name));
        let doubt = (!forced.is_empty()).then(|| {
            let unverified = Vec::from_iter(forced.iter().map(ToString::to_string)).join(", ");
            format!(
                "these images were not promoted by a completed lus map promote, so they may mix the data of two \
                 points in time: {unverified}; if their promotion was forced, \
                 check their data before you rely on it"
            )
        });
        if !self.really.yes {
            let mut obstacles = images.obstacles();
            let advice = match obstacles.is_empty() {
                true => "; to serve them, pass --yes-i-really-mean-it",
                false => "; or pass --yes-i-really-mean-it to serve the others",
            };
            obstacles.extend(doubt.clone().map(|doubt| Failure::new(Errno::EPERM, doubt)));
            Failure::all(obstacles, advice)?;
        }
        for some in images.found.chunks(IMAGES_PER_CHANGE) {
            session.change(|map, origin| change::enable::identify(map, origin, some)).await?;
        }
        let mut notes = arrival::prepare(session, &map, &images.found).await?;
        for disk in &disks {
            disk.image.accept(disk.image.is_unverified()).await?;
            notes.extend(warning(disk));
        }
        leftover_locks::extend_fences_of_daemons(session, &map).await?;
        let locked = foreign_locks(session, &map, &images).await?;
        let lacking = caps::lacking_users(session, &map).await?;
        let mut enabled = session.change(change::enable::enable).await?.into_reply();
        if !locked.is_empty() || !lacking.is_empty() || !images.obstacles().is_empty() {
            enabled = Reply::done("the map is enabled, but some of its logical units cannot be served yet");
        }
        notes.extend(locked.into_iter().chain(lacking).chain(images.renamed.clone()).chain(doubt));
        notes.extend(host_steps(&map));
        if !images.unmirrored.is_empty() {
            notes.push(format!(
                "these images are no longer mirrored, so LUS cannot tell whether they have half of a transfer: {}",
                first_few(images.unmirrored.iter().cloned())
            ));
        }
        if !images.replaced.is_empty() {
            let advice =
                "; they are not served until you name their images: lus lu reacquire LU --image POOL/IMAGE";
            notes.push(images.describe_replaced() + advice);
        }
        let reply = if disks.is_empty() {
            enabled
        } else {
            copies::listing(&map, &disks, true).note(enabled.joined_notes())
        };
        Ok(notes.into_iter().fold(reply, Reply::note))
    }
}

/// Describes the doubt about a disk that is served without a confirmation.
fn warning(disk: &MirroredDisk) -> Option<String> {
    let name = &disk.name;
    disk.image.defect().map(|why| {
        format!("{name} may have wrong data, because {why}; save the other site's image before you resync or delete it")
    })
}

/// Names the images whose lock keeps the daemons from serving them.
async fn foreign_locks(session: &Session, map: &LusMap, images: &Images) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    // rbd-mirror has the locks of the copies.
    for found in images.found.iter().filter(|found| !images.copies.contains(&found.image.to_string())) {
        let pool = image::pool_by_id_or_name(&session.cluster, Some(found.pool_id), &found.image).await?;
        let locks = image::locks(&pool, &found.image_id, map, None).await?;
        if let Some(lock) = takeover::blocking_lock(session, locks).await {
            let name = map.lu_name(&found.lu);
            let remedy = command!("lus lu takeover {}", name);
            notes.push(format!(
                "{name} is not served until {lock} releases its lock; if that client has died: {remedy}"
            ));
        }
    }
    Ok(notes)
}
