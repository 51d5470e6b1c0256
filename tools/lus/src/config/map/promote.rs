//! `lus map promote`: makes the mirrored images of the disks' pools primary at this site.

use std::time::Duration;

use clap::Args;
use lus_map::{Backend, Lu, LuName, LusMap, Refusal, command};
use lusd_ceph::Errno;
use lusd_safeguards::{CopyState, DataState, MirroredImage};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::copies::{self, Candidate, MirroredDisk};
use super::images::resolve_selected;
use super::{leftover_locks, other_images};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count, first_few, print_stderr};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::config::progress::Progress;
use crate::lu::found_in;

const EXAMPLES: &str = "\
Examples:
    lus map promote --dry-run            show how old the copies are
    lus map promote                      after the other site has demoted its images
    lus map promote --force              after the loss of the other site

Run this after lus map restore, and before lus map enable. For --force, first kill this site's rbd-mirror. An unfinished \
transfer is then rolled back, so each disk is as it was at the time shown, as after a power failure. You can interrupt and \
repeat the command, unlike rbd mirror pool promote --force.

Without names, the command also lists the other mirrored images of the disks' pools, which do not affect the exit code. Until \
the map is enabled, it promotes those that the other site has demoted, and with --force those that LUS has served there, such as \
a disk that is newer than the backup. To force any other image, or to confirm a risk for one, pass its name. For each disk \
group, the command shows the newest snapshot that is complete on all members, and the rollback to it.

The column DATA says what the disk contains after the promotion:
    complete             every write, because the other site has demoted its image
    likely-complete      the same, unless rbd-mirror was killed during one of the last transfers
    consistent           the data of one moment
    likely-consistent    the same, unless rbd-mirror was killed during one of the last transfers, or the first copy was spoiled
    mixed                the data of two moments, because no earlier state exists, or a copy that health has called wrong
    outdated             this site's own old data, because no transfer was completed after its demotion
    none                 nothing usable, because the first copy or a resync has not ended
    unknown              any of these, because another tool has promoted the image, or the copy of a journal is empty

A copy that is neither complete nor consistent is promoted only with --yes-i-really-mean-it. See doc/site.md.";

/// How long the command waits for rbd-mirror to close an image. The OSDs drop the watch of a killed client after 30 s.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(45);
const MIRROR_POLL: Duration = Duration::from_secs(1);
/// The number of images that are promoted at a time. librbd rolls back ten objects of each at a time.
const CONCURRENCY: usize = 8;

/// Arguments of `lus map promote`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct PromoteArgs {
    /// Only these disks or images (default: all mirrored images of the disks' pools)
    #[arg(value_name = "LU")]
    lus: Vec<LuName>,
    /// Promote copies whose primary was not demoted, because its site is lost
    #[arg(long)]
    force: bool,
    /// Show what the disks would contain, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    really: Really,
}

impl PromoteArgs {
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        let map = session.map().await?;
        let mut failures = Vec::new();
        let (images, mut notes) = self.images(session, &map, &mut failures).await?;
        let may_lack_restore = self.lus.is_empty() && notes.is_empty();
        let mut others = Vec::new();
        if self.lus.is_empty() {
            let (found, left_out) = other_images::search(session, &map, &images).await?;
            others = found;
            notes.extend(left_out);
        }
        let (mut disks, mut unreadable) = copies::inspect(session, &images).await;
        if !self.dry_run {
            let is_recovery = !map.meta().is_enabled();
            if self.force {
                await_mirror_end(&disks).await?;
            }
            failures.append(&mut unreadable);
            // With an enabled map, the holder may be any user of a disk, and health names it.
            if is_recovery {
                let (fenced, failed) = leftover_locks::fence_dead_holders(session, &map, &disks).await;
                notes.extend(fenced);
                failures.extend(failed);
            }
            failures.extend(promote_all(disks, self.force, self.really.yes, is_recovery).await);
            // With an enabled map, this site is in use, and the other images may belong to a site that is too.
            if is_recovery {
                notes.extend(self.promote_others(copies::inspect(session, &others).await.0).await);
            }
            (disks, unreadable) = copies::inspect(session, &images).await;
        }
        let unmirrored = images.len() - disks.len() - unreadable.len();
        let (unnamed, unlisted) = copies::inspect(session, &others).await;
        notes.extend(unlisted.into_iter().map(|failure| failure.message));
        if !unnamed.is_empty() {
            notes.push(format!(
                "the map has no disk for these images: {}; to promote one that is still a copy, pass its name; if one is a \
                 disk that is newer than the backup, run lus lu add after lus map enable",
                first_few(unnamed.iter().map(|disk| disk.name.to_string()))
            ));
        }
        failures.extend(unreadable);
        if disks.is_empty() && failures.is_empty() {
            let advice =
                "; if this is the second site, first restore the other site's backup: lus map restore FILE";
            let advice = if may_lack_restore { advice } else { "" };
            failures
                .push(Failure::not_found(format!("no disk to promote has a mirrored image here{advice}")));
        }
        disks.extend(unnamed);
        failures.sort_by(|one, other| one.message.cmp(&other.message));
        failures.dedup_by(|one, other| one.message == other.message);
        let mut reply =
            notes.into_iter().fold(copies::listing(&map, &disks, self.lus.is_empty()), Reply::note);
        if unmirrored > 0 {
            reply = reply.note(format!("not mirrored: {}", count(unmirrored, "disk")));
        }
        Ok(match failures.first() {
            None => reply,
            Some(first) => {
                let lines = Vec::from_iter(failures.iter().map(|failure| failure.message.as_str()));
                reply.with_failure(Failure::new(first.errno, lines.join("\n")))
            }
        })
    }

    /// Returns the selected images, which by default are those of the disks. Also returns notes on the disks that have none here.
    async fn images(
        &self,
        session: &Session,
        map: &LusMap,
        failures: &mut Vec<Failure>,
    ) -> Result<(Vec<Candidate>, Vec<String>)> {
        let (mut selected, mut named) = (Vec::new(), Vec::new());
        for name in &self.lus {
            let lu = map.lu_by_current_name(name);
            let image = match name {
                LuName::Rbd(spec) if lu.is_none() || !map.meta().is_enabled() => {
                    other_images::named(session, spec).await.or_else(|failure| match failure.errno {
                        Errno::ENOENT => Ok(None),
                        _ => Err(failure),
                    })?
                }
                _ => None,
            };
            if lu.is_none() && image.is_none() {
                return Err(Failure::not_found(Refusal::NoSuchLu(name.clone()).to_string()));
            }
            selected.extend(lu.map(|lu| lu.id));
            named.extend(image);
        }
        let is_selected = |lu: &Lu| self.lus.is_empty() || selected.contains(&lu.id);
        let (mut found, mut notes) = (Vec::new(), Vec::new());
        if map.meta().is_enabled() {
            for lu in map.lus().filter(|lu| lu.trashed.is_none() && is_selected(lu)) {
                let Backend::Rbd { image: spec, image_id } = &lu.backend else { continue };
                match image::pool_of(&session.cluster, lu, spec).await {
                    Ok(pool) => found.push(found_in(&pool, lu, spec.clone(), image_id.clone())),
                    Err(failure) => failures.push(failure),
                }
            }
        } else {
            let images = resolve_selected(session, map, is_selected).await?;
            notes.extend(images.missing.iter().map(|name| format!("there is no image {name} here")));
            notes.extend((!images.replaced.is_empty()).then(|| images.describe_replaced()));
            notes.extend(images.renamed);
            failures.extend(images.unreadable);
            found = images.found;
        }
        let mut images = Vec::from_iter(found.iter().map(Candidate::from));
        for image in named {
            if !images.iter().any(|it| (it.pool_id, &it.image_id) == (image.pool_id, &image.image_id)) {
                images.push(image);
            }
        }
        Ok((images, notes))
    }

    /// Promotes the images that the map lacks, and returns notes. They may have other users, for whom the old site may still
    /// be the primary. So `--force` applies only to those that LUS has served, and the confirmation to none.
    async fn promote_others(&self, images: Vec<MirroredDisk>) -> Vec<String> {
        let (forced, mut planned): (Vec<_>, Vec<_>) =
            images.into_iter().partition(|other| self.force && other.image.was_served_elsewhere());
        planned.retain(|other| matches!(other.image.state(), CopyState::Copy { .. }));
        let mut failures = promote_all(planned, false, false, true).await;
        // The listing shows the images that were not demoted.
        failures.retain(|failure| failure.errno != Errno::EBUSY);
        match await_mirror_end(&forced).await {
            Ok(()) => failures.extend(promote_all(forced, true, false, true).await),
            Err(failure) => failures.push(failure),
        }
        failures.into_iter().map(|failure| failure.message).collect()
    }
}

/// Returns the failures. One disk does not keep the others from being promoted.
async fn promote_all(
    disks: Vec<MirroredDisk>,
    force: bool,
    is_confirmed: bool,
    is_recovery: bool,
) -> Vec<Failure> {
    let mut progress = Progress::new("promoting disks", disks.len());
    let (mut running, mut failures) = (JoinSet::new(), Vec::new());
    let mut waiting = disks.into_iter();
    loop {
        for disk in waiting.by_ref().take(CONCURRENCY - running.len()) {
            running.spawn(promote(disk, force, is_confirmed, is_recovery));
        }
        let Some(ended) = running.join_next().await else { break };
        failures.extend(ended.expect("a promotion does not panic").err());
        progress.advance(1);
    }
    failures
}

/// Waits until no rbd-mirror has one of the copies open that need a forced promotion.
async fn await_mirror_end(disks: &[MirroredDisk]) -> Result<()> {
    let needs_force =
        |disk: &&MirroredDisk| matches!(disk.image.state(), CopyState::Copy { may_need_force: true, .. });
    let mut watched = Vec::from_iter(disks.iter().filter(needs_force));
    let (deadline, mut has_waited) = (Instant::now() + MIRROR_TIMEOUT, false);
    while let Some(disk) = watched.last() {
        if !disk.pool.is_watched_by_mirror(&disk.image_id).await? {
            watched.pop();
            continue;
        }
        if Instant::now() >= deadline {
            let why = format!(
                "rbd-mirror still has these images open: {}; they were not promoted; kill each rbd-mirror of this site, and \
                 keep it stopped\n\
                 with packages: systemctl stop --no-block 'ceph-rbd-mirror@*'; systemctl kill --signal=KILL 'ceph-rbd-mirror@*'\n\
                 with cephadm: ceph orch stop rbd-mirror\n\
                 with Rook: kubectl -n rook-ceph scale --replicas=0 deploy/rook-ceph-operator; \
                 kubectl -n rook-ceph scale --replicas=0 deploy -l app=rook-ceph-rbd-mirror",
                first_few(watched.iter().map(|disk| disk.name.to_string()))
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        if !std::mem::replace(&mut has_waited, true) {
            print_stderr(format_args!(
                "waiting up to {MIRROR_TIMEOUT:?} until Ceph notices that rbd-mirror has ended"
            ));
        }
        sleep(MIRROR_POLL).await;
    }
    Ok(())
}

async fn promote(disk: MirroredDisk, force: bool, is_confirmed: bool, is_recovery: bool) -> Result<()> {
    let name = &disk.name;
    let refuse = |errno, why: &str| Err(Failure::new(errno, format!("{name}: {why}")));
    let failed =
        |error: lusd_ceph::Error| Failure::new(error.errno(), format!("{name}: {error}; repeat the command"));
    let not_demoted = "the other site's demotion has not arrived; repeat the command when it has, or pass --force if that site is lost";
    // A transfer may have ended since the disk was read.
    let Some(image) = MirroredImage::read(&disk.pool, &disk.image_id).await.map_err(failed)? else {
        return Ok(());
    };
    let again = command!("lus map promote {}", name) + if force { " --force" } else { "" };
    match image.state() {
        CopyState::Incomplete => return refuse(Errno::ENODATA, "its first copy or a resync has not ended"),
        // Only librbd can tell whether a journal has its demotion.
        CopyState::Copy { may_need_force: true, .. } if !force && !image.has_journal() => {
            return refuse(Errno::EBUSY, not_demoted);
        }
        CopyState::Copy { data, .. } if !is_confirmed && (!data.is_certain() || image.defect().is_some()) => {
            let doubt = match data {
                DataState::Likely(_) => {
                    "the disk is consistent only if rbd-mirror was not killed during its last transfers"
                }
                DataState::LikelyComplete => {
                    "rbd-mirror was restarted after the other site's daemons last saw it, and the disk can lack data if that \
                     cut off a transfer; the safe way is to cancel the switchover and repeat it (see doc/site.md)"
                }
                DataState::Mixed => {
                    "the site was lost in the transfer after a full copy, and the disk mixes two points in time"
                }
                DataState::Outdated => {
                    "it may have none of the writes that the other site has taken since this one was demoted"
                }
                DataState::Unknown => "the copy is empty, so its full copy may not have begun",
                DataState::Complete | DataState::Consistent(_) => "",
            };
            let defect = image.defect().map(|why| {
                format!(
                    "the copy may have wrong data, because {why}; only the other site has the right data, so promote \
                     the image there again if you can (see doc/site.md)"
                )
            });
            let doubts = [doubt, defect.as_deref().unwrap_or_default()];
            let doubt = Vec::from_iter(doubts.into_iter().filter(|doubt| !doubt.is_empty())).join("; ");
            return refuse(Errno::EPERM, &format!("{doubt}; to accept that: {again} --yes-i-really-mean-it"));
        }
        // During a recovery, `lus map enable` asks about a primary.
        CopyState::Primary { .. } if is_confirmed && !is_recovery => {
            image.accept(true).await.map_err(failed)?
        }
        CopyState::Copy { .. } | CopyState::Primary { .. } => {}
    }
    match image.promote(force).await {
        Err(error) if error.errno() == Errno::EBUSY && !force => refuse(Errno::EBUSY, not_demoted),
        Err(error) if error.errno() == Errno::EBUSY => refuse(
            Errno::EBUSY,
            &format!("another client has the image open; see: {}", command!("rbd status {}", name)),
        ),
        promoted => promoted.map_err(failed),
    }
}
