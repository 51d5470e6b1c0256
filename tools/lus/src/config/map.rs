//! `lus map`: backs up and restores the LUS map.

mod access;
mod arrival;
mod copies;
mod daemon_copy;
mod enable;
mod file;
mod groups;
pub(crate) mod images;
mod leftover_locks;
mod losses;
pub(crate) mod lost;
mod mirror_ids;
mod other_images;
mod promote;
mod revoked;
mod secrets;
mod withheld;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use lus_map::backup::{Backup, RestoreDestination};
use lus_map::change::restore::conflicts;
use lus_map::ended_luns::NoteChanges;
use lus_map::{Epoch, Logins, Lu, LusMap, SnapshotScope};
use lus_map_store::StoreError;
use lusd_ceph::Errno;
use uuid::Uuid;

use self::daemon_copy::DaemonCopy;
use self::enable::EnableArgs;
use self::images::resolve_images;
use self::promote::PromoteArgs;
use self::secrets::SecretsRestore;
use crate::cli::confirm::{Confirmation, Findings, Risk};
use crate::cli::container;
use crate::cli::error::{Failure, Result};
use crate::cli::options::reject_dash;
use crate::cli::output::{Reply, count, first_few, print_stderr};
use crate::cluster::daemon_reports;
use crate::cluster::session::{Session, waiting};
use crate::cluster::{begun_luns, ended_luns, protection, revocations};

const BACKUP_EXAMPLES: &str = "\
Examples:
    lus map backup /var/backups/lus-map.json
    lus map backup /var/backups/lus --keep 30        write a new file each time and keep the last 30

The backup contains targets, hosts, logical units with their WWNs and serial numbers, and LUN mappings, but no disk data. CHAP \
secrets go into a second file, FILE.secrets, which only its owner can read. Existing files are replaced atomically.";

const RESTORE_EXAMPLES: &str = "\
Examples:
    lus map restore /var/backups/lus-map.json
    lus map restore /var/backups/lus-map.json --confirm replace-map

On the original cluster, daemons serve the logical units again within seconds, and fenced clients stay blocklisted. Configuration \
changes made after the backup are lost. A disk that exists in both the current map and the backup keeps its current image name, and stays released or trashed if it is.

The command lists the access that the backup adds, such as a host or a key that was removed since, and then needs --confirm wider-access. \
If the map is lost, it compares with the copy that a running daemon still has. Without one, it cannot list the changes, but still stops if there were any.

If FILE.secrets is missing, hosts whose secrets the cluster no longer has are locked out until they get new ones.

A LUN is left unmapped if a logged-in host has seen a different disk under that number. The command prints how to map it after the host has logged \
out. If the map is lost, that goes for each LUN that was unmapped since the backup, or whose image cannot be read, and the LUNs that are newer than the backup stay reserved. The restore is refused while an operation (see lus lu op ls) is running on a disk that is not in the backup.

On another cluster, nothing is served until you run lus map enable. A host that saw the disks \
of both clusters would treat them as two paths to one disk and corrupt their data.";

/// The reason why a backup cannot go through a standard stream.
const TWO_FILES: &str = "a backup consists of FILE and FILE.secrets";

/// Subcommands of `lus map`.
#[derive(Debug, Subcommand)]
pub(crate) enum MapCommand {
    /// Back up the LUS map to a file
    Backup(BackupArgs),
    /// Restore the LUS map from a backup
    Restore(RestoreArgs),
    /// Make the mirrored images of the disks primary at this site, and show the time of their data
    Promote(PromoteArgs),
    /// Start serving the disks of a LUS map that was restored from another cluster's backup
    Enable(EnableArgs),
}

/// Arguments of `lus map backup`.
#[derive(Debug, Args)]
#[command(after_long_help = BACKUP_EXAMPLES)]
pub(crate) struct BackupArgs {
    /// Output file; with --keep, the directory for the backups, which is created if needed
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Write a timestamped file into the directory and keep only the last N backups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// After a loss of the map, save the copy that a running daemon still has
    #[arg(long)]
    from_daemon: bool,
}

/// Arguments of `lus map restore`.
#[derive(Debug, Args)]
#[command(after_long_help = RESTORE_EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// Backup file written by `lus map backup`
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl MapCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// Errors from accessing the backup files, the map or the images.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Backup(args) => args.run(session).await,
            Self::Restore(args) => args.run(session).await,
            Self::Promote(args) => args.run(session).await,
            Self::Enable(args) => args.run(session).await,
        }
    }
}

/// Summarizes a map, such as `3 logical units, 1 target`.
fn summary(map: &LusMap) -> String {
    format!("{}, {}", count(map.lus().count(), "logical unit"), count(map.targets().count(), "target"))
}

/// Returns `map` without the disks of `lus host test`, and names each of them on stderr.
pub(super) fn omit_scratch_disks(map: &LusMap) -> LusMap {
    let rest = map.without_scratch_disks();
    for lu in map.lus().filter(|lu| rest.lu(&lu.id).is_none()) {
        print_stderr(format_args!(
            "{} is omitted as a scratch disk; to keep it, use lus lu rename",
            lu.name()
        ));
    }
    rest
}

impl BackupArgs {
    async fn run(&self, session: &Session) -> Result<Reply> {
        reject_dash(&self.file, TWO_FILES)?;
        container::require_persistent(&self.file)?;
        let (map, secrets) = match self.from_daemon {
            true => {
                DaemonCopy::for_backup(session).await.map(|(map, secrets)| (map.into(), Some(secrets)))?
            }
            false => secrets::read_with_map(session).await?,
        };
        let secrets = secrets.filter(|secrets| secrets.count() > 0 || secrets.has_withdrawals());
        let map = omit_scratch_disks(&map);
        let backup = match &secrets {
            Some(secrets) => Backup::with_subjects(map.clone(), secrets),
            None => Backup::new(map.clone(), 0),
        };
        let backup = backup.with_mirror_ids(mirror_ids::collect(session, &map).await?);
        let backup = backup.with_removed_pools(begun_luns::removed_pools(session).await?);
        let remembered = session.remembered().await.inspect_err(|failure| {
            print_stderr(format_args!("the backup lacks the remembered restrictions: {}", failure.message));
        });
        let backup = backup.with_remembered(remembered.unwrap_or_default());
        let path = match self.keep {
            Some(_) => file::timestamped_path(&self.file, session.now())?,
            None => self.file.clone(),
        };
        // Write the CHAP secrets first, so that a map backup never exists without its secrets file.
        if let Some(secrets) = &secrets {
            file::write(&file::secrets_path(&path), &backup.secrets_to_text(secrets), file::SECRET_MODE)?;
        }
        file::write(&path, &backup.to_text(), file::MODE)?;
        if let Some(keep) = self.keep {
            file::remove_old(&self.file, &path, keep.into())?;
        }
        let said = format!("backed up epoch {} with {} to {}", map.epoch(), summary(&map), path.display());
        let reply = Reply::done(said);
        Ok(match secrets {
            Some(_) => {
                reply.note(format!("the secrets and keys are in {}", file::secrets_path(&path).display()))
            }
            None => reply,
        })
    }
}

/// The current LUS map, which a restore would replace.
enum ExistingMap {
    /// The map object is missing or unreadable.
    Nothing,
    /// A valid map exists.
    Map(std::sync::Arc<LusMap>),
}

impl RestoreArgs {
    async fn run(&self, session: &Session) -> Result<Reply> {
        reject_dash(&self.file, TWO_FILES)?;
        let backup = Backup::from_bytes(&file::read(&self.file)?)
            .map_err(|bad| Failure::invalid(format!("{}: {bad}", self.file.display())))?;
        let fsid = Uuid::try_parse(session.cluster.fsid())
            .map_err(|error| Failure::new(Errno::EIO, format!("the cluster's fsid: {error}")))?;
        let store = session.store();
        let present = match store.load().await {
            Ok(map) => ExistingMap::Map(map),
            Err(StoreError::Ceph(error)) => return Err(error.into()),
            // The map is intact, and only a newer version can tell what a restore would do to its hosts.
            Err(error @ StoreError::Load(lus_map::LoadError::UnknownFeatures(_))) => return Err(error.into()),
            Err(_) => ExistingMap::Nothing,
        };
        let (over, epoch) = match &present {
            ExistingMap::Map(map) => (Some(map.epoch()), map.epoch()),
            ExistingMap::Nothing => {
                let left = store.epoch().await.unwrap_or(Epoch(0));
                (None, left.max(last_daemon_start(session, backup.map()).await))
            }
        };
        let there = match &present {
            ExistingMap::Map(map) => Some(&**map),
            ExistingMap::Nothing => None,
        };
        let configured = there.filter(|map| map.lus().next().is_some() || map.targets().next().is_some());
        // If the whole pool was lost, only the running daemons know their epoch.
        let reported = daemon_reports::newest_epoch_of_pool(session).await;
        let epoch = match configured {
            Some(_) => epoch.max(reported.unwrap_or(epoch)),
            None => epoch.max(daemon_reports::newest_epoch(session).await),
        };
        let secrets = SecretsRestore::plan(session, &self.file, &backup, there).await?;
        let baseline = access::baseline(there, &backup);
        let mut risks = Findings::new(&self.confirmation);
        let mut warnings = self.add_risks(session, configured, backup.map(), &secrets, &mut risks).await?;
        let is_outdated = baseline.is_some_and(|map| reported > Some(map.epoch()));
        let was_lost = (baseline.is_none() || is_outdated) && backup.is_from_cluster(fsid);
        let copy = if was_lost {
            DaemonCopy::for_restore(session, &backup, reported, &mut risks).await
        } else {
            None
        };
        let epoch = copy.iter().fold(epoch, |epoch, copy| epoch.max(copy.map.epoch()));
        let there = RestoreDestination { fsid, map: there, epoch };
        let origin = store.origin();
        let restored = backup.restored(&there, &origin);
        let (map, increment) = restored
            .map_err(|refusal| Failure::new(Errno::EPERM, format!("{}: {refusal}", self.file.display())))?;
        let has_gap = map.meta().lost_before > backup.map().meta().created;
        let known = access::known(session, &backup, &secrets, baseline, copy.as_ref()).await;
        let (map, mut kept) = if has_gap && map.meta().is_enabled() {
            let current = there.map.filter(|_| backup.is_continued_by(&there));
            withheld::withhold(session, map, &backup, current, &known, &mut risks).await?
        } else {
            if backup.is_from_cluster(fsid) && backup.secrets() > 0 && known.may_lack_secrets() {
                let found = begun_luns::read(session, &backup).await?;
                revoked::add_risks(session, &backup, &found, &known, &mut risks).await?;
            }
            (map, Vec::new())
        };
        let baselines = access::Baselines { stored: baseline, copy: copy.as_ref().map(|copy| (copy, &map)) };
        access::add_risks(session, fsid, baselines, &backup, &secrets, &mut risks).await?;
        risks.refusal("to restore it,").map_or(Ok(()), Err)?;
        warnings.extend(risks.messages());
        if was_lost {
            warnings.extend(losses::lost_state(session, backup.map()).await);
        }
        let has_compared = copy.as_ref().is_some_and(|copy| Some(copy.map.epoch()) >= reported);
        if was_lost && !has_compared && backup.map().targets().next().is_some() {
            warnings.push(format!(
                "there was no map to compare with: if you have revoked any access since {}, revoke it again",
                backup.map().modified()
            ));
        }
        let mut recorder = revocations::Recorder::default();
        if let Some(before) = there.map {
            recorder.note_change(session, before, &map).await?;
        }
        let begun = secrets.begin(session, there.map, backup.map()).await?;
        let missing = if backup.is_from_cluster(fsid) {
            Vec::new()
        } else {
            mirror_ids::store(session, &map, backup.mirror_ids()).await?;
            resolve_images(session, &map).await?.missing
        };
        let map = match there.map {
            Some(before) => unmap_conflicting_luns(session, map, before, backup.map(), &mut kept).await?,
            None => map,
        };
        let (epoch, said) = (map.epoch(), summary(&map));
        warnings.extend(crate::access::host::registrations::changed_by_restore(there.map, &map));
        warnings.extend(access::remember(session, there.map, copy.as_ref(), &backup, &map).await);
        let alive: BTreeSet<_> =
            store.probe_daemons().await.map(|probe| probe.present.into_iter().collect()).unwrap_or_default();
        let has_daemons = reported.is_some() || !alive.is_empty();
        if let Some(replaced) = over
            && let Err(error) = store.archive_history(replaced).await
        {
            warnings.push(format!("lus events may lack the last changes before the restore: {error}"));
        }
        let luns = there.map.map(|before| NoteChanges::between(before, &map)).unwrap_or_default();
        if let Some(before) = there.map {
            let (ended, noted, revocation) = tokio::join!(
                ended_luns::write(session, (before, &map), &luns.ended),
                begun_luns::write(session, &map, luns.begun_or_moved()),
                recorder.note_change(session, before, &map)
            );
            revocation?;
            if !ended.is_empty() || noted.is_err() {
                recorder.note_unmap(session, before, &map).await?;
                warnings.push(losses::UNNOTED.to_owned());
            }
        }
        let notified = store.replace(over, map.clone(), &increment).await?;
        let finished = begun.finish(session).await;
        // The leader archives it too, but the map could be lost or replaced before there is one.
        let _ = store.archive(&increment).await;
        // A daemon that misses the notify picks up the new map on its next poll.
        let _ = tokio::join!(
            notified.finished(),
            session.confirm(epoch, &map),
            ended_luns::remove(session, &map, &luns.begun)
        );
        if was_lost {
            kept.extend(losses::await_checked_luns(session, &map, has_daemons).await);
        }
        if copy.is_some() {
            DaemonCopy::remove_all(session).await;
        }
        let mut reply = Reply::done(format!(
            "restored {said} from epoch {}; the map is now at epoch {epoch}",
            backup.map().epoch()
        ));
        if let Err(failure) = begun.remove_interim_locks(session).await {
            let why = failure.message;
            warnings.push(format!("the hosts and open targets that the backup lacks stay locked: {why}"));
        }
        let locks = secrets.remaining_locks(session, backup.map()).await;
        reply = kept.into_iter().chain(warnings).chain(locks).fold(reply, Reply::note);
        if let Err(failure) = finished {
            let why =
                format!("the restore of the secrets is incomplete: {}; repeat the restore", failure.message);
            reply = reply.with_failure(Failure::new(failure.errno, why));
        } else if let Err(failure) = begun.remove_withdrawn(session).await {
            let why = format!(
                "keys that the backup has withdrawn still work: {}; repeat the restore",
                failure.message
            );
            reply = reply.with_failure(Failure::new(failure.errno, why));
        }
        if !backup.is_from_cluster(fsid) {
            reply = reply.note(format!(
                "the backup is from cluster {}: nothing is served until you run `lus map enable`, because a host \
                 must never see the disks of both clusters",
                backup.map().fsid()
            ));
            reply = host_steps(backup.map()).fold(reply, Reply::note);
            reply = losses::ON_ANOTHER_CLUSTER.into_iter().fold(reply, Reply::note);
        }
        Ok(missing.iter().fold(reply, |reply, name| reply.note(format!("there is no image {name} here"))))
    }

    /// Adds the risks that the restore replaces a configuration, deletes snapshots or lacks secrets. Returns further
    /// warnings for a confirmed restore.
    async fn add_risks(
        &self,
        session: &Session,
        current: Option<&LusMap>,
        backup: &LusMap,
        secrets: &SecretsRestore,
        risks: &mut Findings<'_>,
    ) -> Result<Vec<String>> {
        let catalog = session.store().snapshots();
        let deleted = catalog.deleted_by(current, backup).await?;
        let warning =
            format!("the backup's schedules will *PERMANENTLY DELETE* {}", count(deleted, "snapshot"));
        risks.add_if_any(Risk::DataLoss, (deleted > 0).then_some(warning));
        let errno = if current.is_some() { Errno::EPERM } else { Errno::ENOENT };
        for lockout in secrets.warning().into_iter().chain(secrets.tls_warning(session, backup).await?) {
            risks.add(Risk::Disruption, Failure::new(errno, lockout));
        }
        let Some(current) = current else { return Ok(Vec::new()) };
        let mut notes = Vec::from_iter(protection::warning(&[], current, backup));
        for group in Vec::from_iter(current.disk_groups()) {
            if backup.disk_group(&group.name).is_some_and(|old| old.created == group.created) {
                continue;
            }
            let (name, sets) =
                (&group.name, catalog.complete(&SnapshotScope::Group(group.name.clone())).await?);
            if !sets.is_empty() {
                let sets = count(sets.len(), "snapshot");
                notes.push(format!("disk group {name} is dropped, and the single disks keep its {sets}"));
            }
        }
        if !self.confirmation.accepts(Risk::ReplaceMap) {
            notes.insert(0, overwrite_error(current, backup).message);
            risks.add(Risk::ReplaceMap, Failure::new(Errno::EPERM, notes.join("; ")));
        }
        Ok(notes)
    }
}

/// Looks at the daemons that currently hold the backup's LUs, and returns the highest map epoch at which one started.
///
/// The restored map must not have a lower epoch, because running daemons ignore a map that is older than theirs. After
/// an earlier restore, their epoch can be far above the backup's.
async fn last_daemon_start(session: &Session, backup: &LusMap) -> Epoch {
    let mut last = Epoch(0);
    for lu in backup.lus() {
        // Skip an LU whose record (the RADOS object that names its owner) is unreadable: that must not prevent the
        // restore.
        if let Ok(Some(record)) = session.record(&lu.id).await
            && let Some(holder) = record.state.holder()
        {
            last = last.max(holder.up_from);
        }
    }
    last
}

/// Keeps a restore from swapping the disk behind a LUN that a host still uses. Unmaps a LUN of the restored `map` if a
/// logged-in host may have seen a different LU at that LUN in the replaced map, `before`. Returns the resulting map,
/// and adds messages on how it differs from the backup to `notes`.
async fn unmap_conflicting_luns(
    session: &Session,
    map: LusMap,
    before: &LusMap,
    backup: &LusMap,
    notes: &mut Vec<String>,
) -> Result<LusMap> {
    // In a failback, the login record is from the day on which this site stopped. Its hosts have used the other site since, and
    // must log out there before `lus map enable`.
    let is_failback = backup.fsid() != map.fsid()
        && session.store().probe_daemons().await.is_ok_and(|probe| probe.present.is_empty());
    let logins = match is_failback {
        true => Logins::default(),
        false => waiting("the login records", session.login_store().read_for_restore(before)).await?,
    };
    notes.extend(conflicts(&map, before, &logins).into_iter().map(|lun| losses::unmapped_lun(&map, lun)));
    notes.sort();
    notes.dedup();
    let state = |lu: &Lu| (lu.backend.clone(), lu.released, lu.trashed.is_some());
    let changed = map.lus().filter(|lu| backup.lu(&lu.id).is_some_and(|old| state(old) != state(lu)));
    notes.extend(changed.map(|lu| format!("{} keeps the name and state that its image has now", lu.name())));
    Ok(map.with_protected_luns(before, &logins, &session.store().origin())?)
}

/// The error for a restore that would overwrite a non-empty map. Lists the LUs and targets that would be lost.
fn overwrite_error(map: &LusMap, backup: &LusMap) -> Failure {
    let units = map.lus().filter(|lu| backup.lu(&lu.id).is_none()).map(|lu| lu.name().to_string());
    let targets = map.targets().filter(|target| backup.target(&target.iqn).is_none());
    let lost: Vec<String> = units.chain(targets.map(|target| target.iqn.to_string())).collect();
    let lost =
        if lost.is_empty() { String::new() } else { format!(", with {}", first_few(lost.into_iter())) };
    Failure::new(
        Errno::EPERM,
        format!(
            "a map already exists, at epoch {} with {}: changes made since the backup would be lost{lost}; the \
             backup has the map of epoch {} with {}",
            map.epoch(),
            summary(map),
            backup.epoch(),
            summary(backup),
        ),
    )
}

/// The steps that keep a host's queued writes for the original cluster away from this one's copies, for each protocol in use.
fn host_steps(map: &LusMap) -> impl Iterator<Item = String> {
    let steps = [
        (
            false,
            "iSCSI host must remove its multipath maps or delete its devices, unmount the disks and log out",
        ),
        (true, "NVMe host must run `nvme disconnect -n SUBSYSTEM` and unmount the disks"),
    ];
    let steps = steps.into_iter().filter(|(is_nvme, _)| map.targets().any(|it| it.iqn.is_nqn() == *is_nvme));
    steps.map(|(_, step)| {
        format!("before it can reach these daemons, each {step}, or its queued writes corrupt the copies; see doc/site.md")
    })
}

#[cfg(test)]
mod tests {
    use lus_map::change;

    use super::*;
    use crate::testing::{empty, then, with_lu};

    #[test]
    fn restore_over_an_existing_map_warns_which_disks_would_be_lost() {
        let backup = with_lu(&empty(), 1);
        assert!(
            overwrite_error(&backup, &backup).message.contains("since the backup would be lost; the backup")
        );
        let map = (2..=10).fold(backup.clone(), |map, n| with_lu(&map, n));
        let target = "iqn.2026-11.io.lus:t".parse().unwrap();
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let message = overwrite_error(&map, &backup).message;
        assert!(
            message.contains("would be lost, with rbd/2, ") && message.contains(" and 2 more; the backup"),
            "{message}"
        );
    }
}
