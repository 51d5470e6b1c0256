//! Delays the removal of the snapshots that rbd-mirror still needs, be they a user's or its own.

use std::fmt::Display;
use std::time::Duration;

use lus_map::advice::printable;
use lus_map::command;
use lusd_ceph::{Chain, Errno, Image, OpenMode, SnapshotEntry};
use lusd_safeguards::{MirrorWait, Replacement, may_be_in_transfer, mirror_wait, replacement};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::snap::patience::Patience;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// How long a command waits for a running rbd-mirror, which reports its status every 30 s.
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

    /// Fails with EBUSY if `snapshots` must stay for an rbd-mirror that is not running. Changes nothing.
    pub(super) async fn check_mirror_runs(&self, snapshots: &[SnapshotEntry]) -> Result<()> {
        match self.mirror_wait(snapshots).await? {
            Some(wait @ MirrorWait::Peer) => Err(self.needed_by_mirror(wait)),
            _ => Ok(()),
        }
    }

    /// Waits until rbd-mirror no longer needs `snapshots`, and takes a mirror snapshot if that helps. The command must
    /// have claimed the disk. Returns whether it had to wait.
    pub(super) async fn until_mirrored(&self, snapshots: &[SnapshotEntry]) -> Result<bool> {
        let (deadline, mut has_waited) = (Instant::now() + TRANSFER_TIMEOUT, false);
        let mut patience = Patience::new();
        while let Some(wait) = self.mirror_wait(snapshots).await? {
            if wait == MirrorWait::Peer || Instant::now() >= deadline {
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
                match taken.await? {
                    Ok(()) => {}
                    Err(error) if error.errno() == Errno::EBUSY && patience.wait(&error).await => {}
                    Err(error) => return Err(failed(error)),
                }
            }
            sleep(TRANSFER_POLL).await;
        }
        Ok(has_waited)
    }

    /// Waits until mirroring can be disabled without spoiling a transfer. Returns whether it had to wait.
    pub(super) async fn until_transfer_ends(&self) -> Result<bool> {
        let (spec, deadline, mut has_waited) = (&self.spec, Instant::now() + TRANSFER_TIMEOUT, false);
        self.with(OpenMode::ReadOnly, async |image| {
            let will_disable = replacement(image, &self.pool).await? == Some(Replacement::NewCopy);
            while will_disable && may_be_in_transfer(image, &self.pool).await? {
                if Instant::now() >= deadline {
                    let why = format!(
                        "the copy of {spec} cannot be replaced during a transfer, which would leave wrong data in it; \
                         see: {}; repeat the command when the transfer has ended; if it cannot end, see \"Resync a \
                         copy\" in doc/site.md",
                        command!("rbd mirror image status {}", spec)
                    );
                    return Err(Failure::new(Errno::EBUSY, why));
                }
                if !std::mem::replace(&mut has_waited, true) {
                    print_stderr(format_args!("waiting until rbd-mirror has finished its transfer of {spec}"));
                }
                sleep(TRANSFER_POLL).await;
            }
            Ok(has_waited)
        })
        .await
    }

    /// Whether the removal of `snapshots` could corrupt the copy now.
    pub(super) async fn mirror_needs(&self, snapshots: &[SnapshotEntry]) -> Result<bool> {
        Ok(self.mirror_wait(snapshots).await?.is_some())
    }

    /// The refusal to remove a snapshot.
    pub(super) fn needed_by_mirror(&self, why: impl Display) -> Failure {
        let (spec, status) = (&self.spec, command!("rbd mirror image status {}", self.spec));
        let why = format!(
            "removing a snapshot of {spec} now could corrupt the disk's copy: {why}; see: {status}; repeat the command \
             later, or pass --yes-i-really-mean-it to replace the copy with a new one"
        );
        Failure::new(Errno::EBUSY, why)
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
