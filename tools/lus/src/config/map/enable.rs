//! `lus map enable`: starts serving a map that was restored from another cluster.

use clap::Args;
use lus_map::change;
use lusd_ceph::Errno;

use super::images::resolve_images;
use super::{arrival, copies, host_steps};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

const ENABLE_EXAMPLES: &str = "\
Examples:
    lus map enable

First make sure that no host can still see the disks of the original cluster, \
because the restored disks have the same WWNs and UUIDs. Hosts must also drop the writes that they have queued: iSCSI hosts \
remove their multipath maps and log out, and NVMe hosts run nvme disconnect. See doc/site.md.

Each disk is served from the image with the same name in this cluster, \
unless its mirror ID shows that it is another image than in the backup.

The command shows the time of each mirrored disk's data. It asks for a confirmation if rbd has promoted an image by force, \
because such an image may contain half of a transfer; use lus map promote instead. The disks start without reservations, and \
their schedules take over the snapshots of the other site.";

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
        let (disks, unreadable) = copies::inspect(session, &images.found).await;
        Failure::all(unreadable, "")?;
        let unverified = disks.iter().filter(|disk| disk.image.is_unverified());
        let unverified = Vec::from_iter(unverified.map(|disk| disk.name.to_string())).join(", ");
        let doubt = (!unverified.is_empty()).then(|| {
            format!(
                "these images were not promoted by a completed lus map promote, so they may mix the data of two \
                 points in time: {unverified}; that is the case if a forced promotion was interrupted and repeated, so \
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
            disk.image.accept().await?;
        }
        let enabled = session.change(change::enable::enable).await?.into_reply();
        notes.extend(doubt.into_iter().chain(host_steps(&map)));
        if !images.replaced.is_empty() {
            let advice =
                "; they are not served until you name their images: lus lu reacquire LU --image POOL/IMAGE";
            notes.push(images.describe_replaced() + advice);
        }
        let reply =
            if disks.is_empty() { enabled } else { copies::listing(&disks).note(enabled.joined_notes()) };
        Ok(notes.into_iter().fold(reply, Reply::note))
    }
}
