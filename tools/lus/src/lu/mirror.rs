//! Protects the copy of a mirrored disk: delays the removal of snapshots, and reports the changes that rbd-mirror does not
//! copy correctly.

use std::fmt::Display;
use std::time::Duration;

use lus_map::advice::printable;
use lus_map::command;
use lusd_ceph::{Chain, Errno, Image, OpenMode, SnapshotEntry, SnapshotKind};
use lusd_safeguards::{MirrorWait, mark_for_resync, mirror_wait};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// How long the removal of a snapshot waits for a running rbd-mirror, which reports its status every 30 s.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
const TRANSFER_POLL: Duration = Duration::from_millis(500);

impl Disk {
    async fn mirror_wait(&self, snapshots: &[SnapshotEntry]) -> Result<Option<MirrorWait>> {
        if self.pool.mirrored_images(std::slice::from_ref(&self.image_id)).await?.is_empty() {
            return Ok(None);
        }
        let ids = Vec::from_iter(snapshots.iter().map(|it| it.id));
        self.with(OpenMode::ReadOnly, async |image| Ok(mirror_wait(image, &self.pool, &ids).await?)).await
    }

    /// Fails with EBUSY if `snapshots` must stay for a resync, or for an rbd-mirror that is not running. Changes nothing.
    pub(super) async fn check_mirror_runs(&self, snapshots: &[SnapshotEntry]) -> Result<()> {
        match self.mirror_wait(snapshots).await? {
            Some(wait) if wait.is_long() => Err(self.needed_by_mirror(wait)),
            _ => Ok(()),
        }
    }

    /// Waits until rbd-mirror no longer needs `snapshots`, and takes a mirror snapshot if that helps. The command must
    /// have claimed the disk. Returns whether it had to wait.
    pub(super) async fn until_mirrored(&self, snapshots: &[SnapshotEntry]) -> Result<bool> {
        let (deadline, mut has_waited) = (Instant::now() + TRANSFER_TIMEOUT, false);
        while let Some(wait) = self.mirror_wait(snapshots).await? {
            if wait.is_long() || Instant::now() >= deadline {
                return Err(self.needed_by_mirror(wait));
            }
            if !std::mem::replace(&mut has_waited, true) {
                print_stderr(format_args!(
                    "waiting up to {TRANSFER_TIMEOUT:?} for rbd-mirror to copy {}",
                    self.spec
                ));
            }
            if wait == MirrorWait::MirrorSnapshot {
                let failed =
                    |error: lusd_ceph::Error| self.needed_by_mirror(format!("{wait}, which failed: {error}"));
                self.pool.require_room().await.map_err(failed)?;
                let taken =
                    self.with(OpenMode::ReadWrite, async |image| Ok(image.create_mirror_snapshot().await));
                taken.await?.map_err(failed)?;
            }
            sleep(TRANSFER_POLL).await;
        }
        Ok(has_waited)
    }

    /// Warns if the forced removal of `snapshots` can corrupt the copy.
    pub(super) async fn warn_of_removal(&self, session: &Session, snapshots: &[SnapshotEntry]) -> Result<()> {
        if self.mirror_wait(snapshots).await?.is_some() {
            warn_of_resync(session, self, "this removal", true).await;
        }
        Ok(())
    }

    /// The refusal to remove a snapshot.
    pub(super) fn needed_by_mirror(&self, why: impl Display) -> Failure {
        let (spec, status) = (&self.spec, command!("rbd mirror image status {}", self.spec));
        let why = format!(
            "removing a snapshot of {spec} now could corrupt the disk's copy: {why}; see: {status}; repeat the command \
             later, or pass --yes-i-really-mean-it and resync the copy"
        );
        Failure::new(Errno::EBUSY, why)
    }

    /// Makes health ask for a resync, if snapshot-based mirroring has a peer. Call this before `change`.
    pub(super) async fn mark_for_resync(&self, change: &str) -> Result<()> {
        if self.pool.snapshot_entries(&self.image_id).await?.iter().any(|it| !it.mirror_peers.is_empty()) {
            mark_for_resync(&self.pool, &self.image_id, change).await?;
        }
        Ok(())
    }
}

/// Checks that a clone may be flattened or removed. If `rbd snap rm` has moved its parent's snapshot to the trash, librbd
/// then removes that snapshot, which the parent's mirror may need.
pub(super) async fn check_may_detach(session: &Session, chain: &Chain) -> Result<()> {
    let Some(link) =
        chain.header.head_parent().filter(|_| chain.parent_is_trashed && chain.missing.is_none())
    else {
        return Ok(());
    };
    let pool = session.cluster.pool_by_id(link.pool_id, Some(&link.namespace)).await?;
    let parent = Image::open_by_id(&pool, &link.image_id, OpenMode::ReadOnly).await?;
    let wait = mirror_wait(&parent, &pool, &[link.snapshot_id]).await;
    parent.close().await?;
    let Some(wait) = wait? else { return Ok(()) };
    let name = super::family::parent_name(session, &chain.header).await?.unwrap_or_default();
    let why = format!(
        "the removed snapshot {} would disappear with its last clone, and that could corrupt the parent's copy: {wait}; \
         repeat the command later, or disable mirroring of the parent",
        printable(&name)
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Warns if the disk has a copy at another site, which `change` can leave with wrong data.
pub(super) async fn warn_of_resync(session: &Session, disk: &Disk, change: &str, is_confirmed: bool) {
    // A confirmed command runs again once it has claimed the disk.
    if is_confirmed && session.claimed().is_err() {
        return;
    }
    let condition = match has_mirror_snapshots(disk).await {
        Ok(false) => return,
        Ok(true) => format!("{} is mirrored", disk.spec),
        Err(error) => format!("{} may be mirrored ({error})", disk.spec),
    };
    print_stderr(format_args!(
        "{condition}, and {change} can leave wrong data in its copy; {}",
        snapshot_resync_advice(disk)
    ));
}

async fn has_mirror_snapshots(disk: &Disk) -> lusd_ceph::Result<bool> {
    let snapshots = disk.pool.snapshot_entries(&disk.image_id).await?;
    Ok(snapshots.iter().any(|snapshot| snapshot.kind == SnapshotKind::Mirror))
}

/// How to repair the copy of a mirrored disk, with journal-based or snapshot-based mirroring.
pub(super) async fn resync_advice(disk: &Disk) -> String {
    match has_mirror_snapshots(disk).await {
        Ok(false) => format!("run there: {}", resync_command(disk)),
        Ok(true) | Err(_) => snapshot_resync_advice(disk),
    }
}

/// A resync starts from the last mirror snapshot that the other site has, so that must be newer than the change.
fn snapshot_resync_advice(disk: &Disk) -> String {
    format!(
        "afterwards, take a mirror snapshot and wait until it is copied and removed snapshots are trimmed \
         (see doc/site.md), then run at the other site: {}",
        resync_command(disk)
    )
}

fn resync_command(disk: &Disk) -> impl Display {
    command!("rbd mirror image resync {}", disk.spec)
}
