//! `lus lu snap ...`: snapshots of an LU's image.

mod list;
pub(super) mod patience;
mod readers;

use lus_map::SnapshotScope;
use lus_map::snapshot_set::SnapshotSet;

use clap::{Args, Subcommand};
use lus_map::advice::printable;
use lus_map::{LuName, Timestamp, command};
use lusd_ceph::{Errno, ImageSnapshot, MigrationState, OpenMode, SnapshotEntry, SnapshotRefusal};

use self::patience::Patience;
use super::disk::Disk;
use super::hold::{self, HOLD_EXAMPLES, Tag};
use super::resync::Cause;
use super::{family, marks};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::existing::{IfExists, creation};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count, first_few};
use crate::cluster::daemons;
use crate::cluster::session::Session;

const CREATE_EXAMPLES: &str = "Examples:\
 \n    lus lu snap create rbd/web1 monday\
 \n    lus lu snap create rbd/web1@monday\
 \n\nIf the snapshot exists, the command fails with EEXIST.\
 \n\nHosts can keep using the disk. The snapshot contains all completed writes, but no data that is still in the \
 hosts' caches. For a clean file system, freeze it first (fsfreeze).\
 \n\nIf the owner refuses the snapshot, as behind slow writes, the command retries for two minutes, and then fails with EBUSY.";

const RM_EXAMPLES: &str = "Examples:\
 \n    lus lu snap rm rbd/web1 monday\
 \n    lus lu snap rm rbd/web1@monday\
 \n\nA snapshot that has clones cannot be removed. Flatten the clones first with `lus lu flatten`.\
 \n\nThe command waits up to 200 s while another Ceph client has the image open, or has read it in the last three minutes. \
 --yes-i-really-mean-it skips that wait.\
 \n\nIf the other site of a mirrored disk lacks the snapshot, the command takes a mirror snapshot and waits up to two minutes \
 for its transfer.";

const PURGE_EXAMPLES: &str = "Examples:\
 \n    lus lu snap purge rbd/web1                          only list the snapshots\
 \n    lus lu snap purge rbd/web1 --confirm data-loss\
 \n\nIf any snapshot has clones, is held or is protected, the command fails and removes no snapshots.";

const ROLLBACK_EXAMPLES: &str = "Examples:\
 \n    lus lu snap rollback rbd/web1 monday                            only list the affected hosts\
 \n    lus lu snap rollback rbd/web1 monday --yes-i-really-mean-it\
 \n\nUnmount the disk on all hosts first: a mounted file system does not notice the rollback and corrupts the \
 data. The command watches the disk for 6 s, and fails with EBUSY if a host writes. It cannot see an idle mount. The disk reports NOT READY, and NVMe hosts wait, until the rollback is complete. That takes minutes for a large disk, even an empty one; a clone (lus lu clone) is ready at once. If the command is interrupted, the \
 disk stays not ready until you repeat the command.";

/// The flag that removes a snapshot which rbd-mirror still needs.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct IgnoreMirror {
    /// Do not wait for readers; if rbd-mirror still needs the snapshot after its running transfer, replace the copy of the mirrored disk with a new one
    #[arg(long = "yes-i-really-mean-it")]
    pub(super) yes: bool,
}

/// The confirmation of a purge.
#[derive(Debug, Clone, Args)]
pub(crate) struct PurgeConfirmation {
    /// Delete the snapshots, which the command only lists without this option or --yes-i-really-mean-it
    #[arg(long, value_name = "RISK", value_parser = ["data-loss"])]
    confirm: Option<String>,
    #[command(flatten)]
    pub(super) force: IgnoreMirror,
}

impl PurgeConfirmation {
    pub(super) fn is_given(&self) -> bool {
        self.confirm.is_some() || self.force.yes
    }

    /// Fails with EPERM and the `names` of the snapshots of `owner`, if it has any.
    pub(super) fn refuse<'a>(owner: &str, names: impl ExactSizeIterator<Item = &'a String>) -> Result<()> {
        if names.len() == 0 {
            return Ok(());
        }
        let why = format!(
            "this will *PERMANENTLY DELETE* {} of {owner}: {}; to proceed, pass --confirm data-loss",
            count(names.len(), "snapshot"),
            first_few(names.map(|name| printable(name).to_string()))
        );
        Err(Failure::new(Errno::EPERM, why))
    }
}

/// The subcommands of `lus lu snap`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapCommand {
    /// Create a snapshot
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// Logical unit to snapshot
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Name of the new snapshot
        #[arg(value_name = "NAME", value_parser = snapshot_name)]
        snapshot: String,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List the snapshots of a logical unit, or of all
    Ls {
        /// Logical unit whose snapshots to list [default: all, with a column LU]
        #[arg(value_name = "LU")]
        lu: Option<LuName>,
    },
    /// Remove a snapshot
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Logical unit that has the snapshot
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Snapshot to remove
        #[arg(value_name = "NAME", value_parser = snapshot_name)]
        snapshot: String,
        #[command(flatten)]
        force: IgnoreMirror,
    },
    /// Remove all snapshots of a logical unit
    #[command(after_long_help = PURGE_EXAMPLES)]
    Purge {
        /// Logical unit whose snapshots to remove
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        purge: PurgeConfirmation,
    },
    /// Keep a snapshot from being removed, as during a backup
    #[command(after_long_help = HOLD_EXAMPLES)]
    Hold {
        /// Logical unit that has the snapshot
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Snapshot to hold
        #[arg(value_name = "NAME", value_parser = snapshot_name)]
        snapshot: String,
        #[command(flatten)]
        tag: Tag,
    },
    /// Release a hold on a snapshot
    Release {
        /// Logical unit that has the snapshot
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Snapshot to release
        #[arg(value_name = "NAME", value_parser = snapshot_name)]
        snapshot: String,
        #[command(flatten)]
        tag: Tag,
    },
    /// List the holds on snapshots
    Holds {
        /// Logical unit whose holds to list [default: all]
        #[arg(value_name = "LU")]
        lu: Option<LuName>,
    },
    /// Roll a logical unit back to a snapshot
    #[command(after_long_help = ROLLBACK_EXAMPLES)]
    Rollback {
        /// Logical unit to roll back
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Snapshot to roll back to
        #[arg(value_name = "NAME", value_parser = snapshot_name)]
        snapshot: String,
        #[command(flatten)]
        really: Really,
    },
}

impl SnapCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { lu, snapshot, if_exists } => {
                let reply = Disk::find(session, lu).await?.create(session, snapshot).await?;
                if_exists.check(reply, async { Ok(false) }).await
            }
            Self::Ls { lu: Some(lu) } => list::of_disk(session, lu).await,
            Self::Ls { lu: None } => list::of_all(session).await,
            Self::Rm { lu, snapshot, force } => {
                Disk::find(session, lu).await?.remove(session, snapshot, force.yes).await
            }
            Self::Purge { lu, purge } => Disk::find(session, lu).await?.purge(session, purge).await,
            Self::Hold { lu, snapshot, tag } => tag.hold(session, lu, snapshot).await,
            Self::Release { lu, snapshot, tag } => tag.release(session, lu, snapshot).await,
            Self::Holds { lu } => hold::list(session, lu.as_ref()).await,
            Self::Rollback { lu, snapshot, really } => {
                super::rollback::single(session, lu, snapshot, really.yes).await
            }
        }
    }
}

/// Validates a snapshot name: not empty, and without `/`, `@` or control characters.
///
/// # Errors
/// A message for the user if the name is invalid.
pub(super) fn snapshot_name(text: &str) -> std::result::Result<String, String> {
    match text.is_empty() || text.contains(['/', '@']) || text.chars().any(char::is_control) {
        true => Err(format!(
            "invalid snapshot name '{text}': it must not be empty, or contain '/', '@' or control characters"
        )),
        false => Ok(text.to_owned()),
    }
}

impl Disk {
    async fn snapshots(&self) -> Result<Vec<ImageSnapshot>> {
        self.with(OpenMode::ReadOnly, async |image| Ok(image.snapshots().await?)).await
    }

    /// Looks up a user snapshot by name.
    ///
    /// # Errors
    /// ENOENT.
    pub(super) async fn snapshot(&self, name: &str) -> Result<ImageSnapshot> {
        let found = self.snapshots().await?.into_iter().find(|snapshot| snapshot.name == name);
        let spec = &self.spec;
        found.ok_or_else(|| {
            let why = format!(
                "no such snapshot {spec}@{name}; to see them: {}",
                command!("lus lu snap ls {}", spec)
            );
            Failure::not_found(why).with_kind(Kind::Absent)
        })
    }

    /// Creates a snapshot of the LU's image.
    ///
    /// # Errors
    /// EROFS if the holder of the image's lock rejects the request; EBUSY if the image is half rolled back or half
    /// erased, if it has grown during an unfinished migration, or if the owner keeps refusing the snapshot.
    pub(super) async fn create(&self, session: &Session, name: &str) -> Result<Reply> {
        let spec = &self.spec;
        let created = || creation(false, format!("snapshot '{spec}@{name}' created"));
        let found = async || {
            let made = Timestamp(self.snapshot(name).await?.created_us);
            Ok(match session.has_made(made) {
                true => created(),
                false => creation(true, format!("snapshot '{spec}@{name}' already exists, made {made}")),
            })
        };
        // This check precedes the first attempt, so a snapshot that only a repeated attempt finds is this command's.
        if self.snapshots().await?.iter().any(|snapshot| snapshot.name == name) {
            return found().await;
        }
        lus_map::check_new_name("snapshot name", name)?;
        if let Some(why) = marks::unfinished_rollback(&self.pool, spec, &self.image_id).await? {
            return Err(Failure::new(Errno::EBUSY, why));
        }
        marks::check_not_erasing(self).await?;
        session.claimed()?;
        self.check_not_grown_in_migration().await?;
        // In a full pool, librbd would take the snapshot and mark its object map as invalid.
        self.pool.require_room().await?;
        self.pool.rewind_access_time(&self.image_id).await?;
        let mut patience = Patience::new();
        loop {
            match self.with(OpenMode::ReadWrite, async |image| Ok(image.create_snapshot(name).await)).await? {
                Ok(()) => return Ok(created()),
                Err(error) if error.is_exists() => return found().await,
                Err(error) if error.errno() != Errno::EBUSY => return Err(self.refused(error)),
                Err(_) => {}
            }
            // librbd passes on only the errno, so the cause is looked for again. An erase can last for hours.
            marks::check_not_erasing(self).await?;
            let silent = self.pool.silent_watcher(&self.image_id).await?;
            let cause = silent.map_or(SnapshotRefusal::SlowWrites, SnapshotRefusal::SilentWatcher);
            let why = format!("the owner of {spec} refused the snapshot, probably because {cause}");
            if !patience.wait(&why).await {
                return Err(Failure::new(Errno::EBUSY, why));
            }
        }
    }

    /// Fails if the image has grown during an unfinished migration. A snapshot would then be unreadable: librbd reads
    /// all of it from the migration's source image, and fails with EINVAL beyond the end of that image.
    async fn check_not_grown_in_migration(&self) -> Result<()> {
        let Some(migration) = &self.lu.migration else { return Ok(()) };
        let header = self.pool.image_header(&self.image_id, &[]).await?;
        let is_grown = |found: &lusd_ceph::Migration| {
            found.is_destination && found.state != MigrationState::Executed && header.size > found.overlap
        };
        if !header.migration.as_ref().is_some_and(is_grown) {
            return Ok(());
        }
        let (spec, finish) = (&self.spec, migration.command(&self.lu.name()));
        let why = format!(
            "image {spec} has grown during its migration, so a snapshot would be unreadable until that ends; first: {finish}"
        );
        Err(Failure::new(Errno::EBUSY, why))
    }

    /// Removes a snapshot.
    ///
    /// # Errors
    /// ENOENT; EBUSY if it has clones or is protected, or, without `force`, if rbd-mirror or a reader still needs it.
    pub(super) async fn remove(&self, session: &Session, name: &str, force: bool) -> Result<Reply> {
        match self.snapshot(name).await {
            Ok(found) => self.remove_all(session, &[found], |_| false, force).await?,
            Err(failure) if failure.kind == Kind::Absent && session.is_repeated() => {}
            Err(failure) => return Err(failure),
        }
        Ok(Reply::done(format!("snapshot '{}@{name}' removed", self.spec)))
    }

    async fn purge(&self, session: &Session, purge: &PurgeConfirmation) -> Result<Reply> {
        let snapshots = self.snapshots().await?;
        if !purge.is_given() {
            self.check_removable(session, &snapshots).await?;
            PurgeConfirmation::refuse(&self.spec.to_string(), snapshots.iter().map(|it| &it.name))?;
        }
        self.remove_all(session, &snapshots, SnapshotEntry::is_half_removed, purge.force.yes).await?;
        Ok(Reply::done(format!("{} of '{}' removed", count(snapshots.len(), "snapshot"), self.spec)))
    }

    /// Removes the given snapshots, and those that `also` selects. If any of them has clones or is protected, none is
    /// removed.
    async fn remove_all(
        &self,
        session: &Session,
        snapshots: &[ImageSnapshot],
        also: fn(&SnapshotEntry) -> bool,
        force: bool,
    ) -> Result<()> {
        let scheduled = self.check_removable(session, snapshots).await?;
        let mut entries = self.pool.snapshot_entries(&self.image_id).await?;
        entries.retain(|entry| also(entry) || snapshots.iter().any(|it| entry.is_named(&it.name)));
        if entries.is_empty() {
            return Ok(());
        }
        let mut has_waited = false;
        if !force {
            self.check_mirror_runs(&entries).await?;
            has_waited = self.until_unread(session, &entries).await?;
        }
        session.claimed()?;
        has_waited |= match force {
            true => self.mirror_needs(&entries).await? && self.until_transfer_ends().await?,
            false => self.until_mirrored(&entries).await?,
        };
        if has_waited {
            // A snapshot may have gained a hold or a clone during the wait, or be gone, as rbd-mirror's sync point is.
            let current = self.pool.snapshot_entries(&self.image_id).await?;
            entries.retain(|entry| current.iter().any(|it| it.id == entry.id && it.name == entry.name));
            for snapshot in snapshots {
                if entries.iter().any(|entry| entry.is_named(&snapshot.name)) {
                    self.check_unused(session, snapshot).await?;
                }
            }
        }
        if force && self.mirror_needs(&entries).await? {
            self.drop_copy(session, Cause::Removal).await?;
        }
        // Reopen the clones first: a daemon that opened a clone before its parent was flattened may still read from
        // this snapshot.
        daemons::reopen_clones(session, &self.image_id).await?;
        let removed = self.with(OpenMode::ReadWrite, async |image| {
            for entry in &entries {
                let kept = lusd_safeguards::remove_unless_mirror_needs(image, &self.pool, entry, force).await;
                if let Some(wait) = kept.map_err(|error| self.refused(error))? {
                    return Err(self.needed_by_mirror(wait));
                }
            }
            Ok(())
        });
        removed.await?;
        for set in &scheduled {
            // A stale entry is harmless: its schedule drops it when it expires.
            let _ = session.store().snapshots().forget(set).await;
        }
        Ok(())
    }

    /// Fails with EBUSY unless each of `snapshots` can be removed. Returns the catalog entries of the scheduled ones.
    async fn check_removable(
        &self,
        session: &Session,
        snapshots: &[ImageSnapshot],
    ) -> Result<Vec<SnapshotSet>> {
        for snapshot in snapshots {
            self.check_unused(session, snapshot).await?;
        }
        self.sets_of(session, snapshots).await
    }

    /// Fails with EBUSY if the snapshot is held, has clones or is protected.
    pub(super) async fn check_unused(&self, session: &Session, snapshot: &ImageSnapshot) -> Result<()> {
        self.check_not_held(session, &snapshot.name).await?;
        let name = format!("{}@{}", self.spec, snapshot.name);
        // Check for clones here, because librbd would only move such a snapshot to its trash and keep the data.
        let clones = family::clones(session, &self.pool, &self.image_id, Some(&snapshot.name)).await?;
        let why = match () {
            () if !clones.is_empty() => {
                format!("has {}", family::describe_clones(&self.map, &clones).await?)
            }
            () if snapshot.protected => {
                format!("is protected; to unprotect it: {}", command!("rbd snap unprotect {}", name))
            }
            () => return Ok(()),
        };
        Err(Failure::new(Errno::EBUSY, format!("snapshot {} {why}", printable(&name))))
    }

    /// The LU itself, and each disk group whose name begins a snapshot's name. The LU may have left that group since.
    fn scopes_named_in(&self, snapshots: &[ImageSnapshot]) -> Vec<SnapshotScope> {
        let names = self.map.disk_groups().map(|group| &group.name);
        let named =
            names.filter(|name| snapshots.iter().any(|snapshot| snapshot.name.starts_with(name.as_str())));
        named.cloned().map(SnapshotScope::Group).chain([SnapshotScope::Lu(self.lu.id)]).collect()
    }

    /// Returns the catalog entries of the scheduled ones among `snapshots`. Fails with EBUSY for a part of a group
    /// snapshot, which would be useless without it.
    async fn sets_of(&self, session: &Session, snapshots: &[ImageSnapshot]) -> Result<Vec<SnapshotSet>> {
        let mut found = Vec::new();
        for scope in self.scopes_named_in(snapshots) {
            let mut sets = session.store().snapshots().complete(&scope).await?;
            sets.retain(|set| {
                set.members.contains(&self.lu.id)
                    && snapshots.iter().any(|snapshot| snapshot.name == set.image_snapshot())
            });
            if let (SnapshotScope::Group(group), Some(set)) = (&scope, sets.first()) {
                let remove = match sets.len() {
                    1 => command!("lus lu group snap rm {} {}", group, set.name),
                    _ => command!("lus lu group snap purge {} --confirm data-loss", group),
                };
                let why = format!(
                    "snapshot {}@{} belongs to disk group {group}; first: {remove}",
                    self.spec,
                    set.image_snapshot()
                );
                return Err(Failure::new(Errno::EBUSY, why));
            }
            found.extend(sets);
        }
        Ok(found)
    }
}
