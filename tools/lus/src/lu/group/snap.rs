//! `lus lu group snap ...`: crash-consistent snapshots of a disk group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clap::Subcommand;
use lus_map::change::disk_group;
use lus_map::snapshot_set::{SET_NAME_BYTES_MAX, SetState, SnapshotSet, is_set_name};
use lus_map::{DiskGroup, GroupName, LuId, LusMap, Refusal, SnapshotScope, command};
use lus_map_store::{NewSet, SnapshotError, TakenSet};
use lusd_ceph::{Errno, SnapshotRefusal};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cli::error::{Failure, Kind, Result};
use crate::cli::existing::{EXISTED, IfExists};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count, print_stderr};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;
use crate::lu::disk::Disk;
use crate::lu::hold::{HOLD_EXAMPLES, Tag};
use crate::lu::snap::patience::Patience;
use crate::lu::snap::{IgnoreMirror, PurgeConfirmation, SnapCommand};
use crate::lu::{LuCommand, resync, rollback};

/// How long a failed attempt waits for the members' owners to remove its snapshots. A failover takes a few seconds.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the command looks for a full pool after a snapshot has failed.
const FULL_POOL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the command looks for a silent watcher before an attempt. Finding one takes 5 s.
const WATCHERS_TIMEOUT: Duration = Duration::from_secs(8);

const CREATE_EXAMPLES: &str = "Examples:\
 \n    lus lu group snap create db monday\
 \n    lus lu group snap create db@monday\
 \n\nIf the snapshot exists, the command fails with EEXIST.\
 \n\nThe daemons hold I/O on all members for about a second, and for 2.6 s at most. The snapshots contain what the disks \
 would after a power failure of the host. Every member must be served. If an owner changes or the hold runs out, the \
 command retries for two minutes. It then fails with EAGAIN, leaves no snapshot, and can be repeated.\
 \n\nIf Ceph does not answer, writes to a member whose snapshot has begun stay blocked until it does, and a move or release \
 of that member waits for up to 60 s.";

const ROLLBACK_EXAMPLES: &str = "Examples:\
 \n    lus lu group snap rollback db monday                            only list the affected hosts\
 \n    lus lu group snap rollback db monday --yes-i-really-mean-it\
 \n\nUnmount the disks on all hosts first. The command is refused while a host writes, or a member is released. All members report NOT READY, and NVMe hosts wait, until every one is rolled back. That takes minutes for large disks, even empty ones. If the command \
 is interrupted, they stay not ready until you repeat it.";

/// The subcommands of `lus lu group snap`.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupSnapCommand {
    /// Snapshot all members of a disk group at one point in time
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Name of the new snapshot
        #[arg(value_name = "NAME", value_parser = set_name)]
        snapshot: String,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List the snapshots of a disk group
    Ls {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
    },
    /// Remove a snapshot of a disk group, unless it has clones
    Rm {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Snapshot to remove
        #[arg(value_name = "NAME", value_parser = set_name)]
        snapshot: String,
        #[command(flatten)]
        force: IgnoreMirror,
    },
    /// Remove all snapshots of a disk group, unless any of them has clones
    Purge {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        #[command(flatten)]
        purge: PurgeConfirmation,
    },
    /// Keep a snapshot of a disk group from being removed, as during a backup
    #[command(after_long_help = HOLD_EXAMPLES)]
    Hold {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Snapshot to hold
        #[arg(value_name = "NAME", value_parser = set_name)]
        snapshot: String,
        #[command(flatten)]
        tag: Tag,
    },
    /// Release a hold on a snapshot of a disk group
    Release {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Snapshot to release
        #[arg(value_name = "NAME", value_parser = set_name)]
        snapshot: String,
        #[command(flatten)]
        tag: Tag,
    },
    /// Roll all members of a disk group back to a snapshot
    #[command(after_long_help = ROLLBACK_EXAMPLES)]
    Rollback {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Snapshot to roll back to
        #[arg(value_name = "NAME", value_parser = set_name)]
        snapshot: String,
        #[command(flatten)]
        really: Really,
    },
}

impl GroupSnapCommand {
    /// Runs the subcommand.
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { group, snapshot, if_exists } => {
                if_exists.check(create(session, group, snapshot).await?, async { Ok(false) }).await
            }
            Self::Ls { group } => {
                let (map, _) = find_group(session, group).await?;
                Ok(list(&map, &all_sets(session, group).await?))
            }
            Self::Rm { group, snapshot, force } => remove(session, group, Some(snapshot), *force, true).await,
            Self::Purge { group, purge } => remove(session, group, None, purge.force, purge.is_given()).await,
            Self::Hold { group, snapshot, tag } => tag.hold_group(session, group, snapshot).await,
            Self::Release { group, snapshot, tag } => tag.release_group(session, group, snapshot).await,
            Self::Rollback { group, snapshot, really } => {
                rollback::group(session, group, snapshot, really.yes).await
            }
        }
    }
}

/// Validates the name of a group snapshot.
pub(super) fn set_name(text: &str) -> std::result::Result<String, String> {
    let why = || {
        format!("a snapshot name has 1 to {SET_NAME_BYTES_MAX} bytes, and no '/', '@' or control characters")
    };
    is_set_name(text).then(|| text.to_owned()).ok_or_else(why)
}

/// Reads the map and looks up a disk group.
pub(in crate::lu) async fn find_group(
    session: &Session,
    name: &GroupName,
) -> Result<(Arc<LusMap>, DiskGroup)> {
    let map = session.map_if_any().await?.ok_or_else(|| Refusal::NoSuchDiskGroup(name.clone()))?;
    let group = disk_group::find(&map, name)?.clone();
    Ok((map, group))
}

fn no_such_snapshot(group: &GroupName, name: &str) -> Failure {
    let why = format!(
        "no such snapshot {group}@{name}; to see them: {}",
        command!("lus lu group snap ls {}", group)
    );
    Failure::not_found(why).with_kind(Kind::Absent)
}

/// Looks up a complete snapshot of a group.
pub(in crate::lu) async fn find_set(session: &Session, group: &GroupName, name: &str) -> Result<SnapshotSet> {
    let sets = session.store().snapshots().complete(&SnapshotScope::Group(group.clone())).await?;
    sets.into_iter().find(|set| set.name == name).ok_or_else(|| no_such_snapshot(group, name))
}

/// The group's complete sets, followed by those that are being created or removed.
pub(in crate::lu) async fn all_sets(session: &Session, group: &GroupName) -> Result<Vec<SnapshotSet>> {
    let (catalog, scope) = (session.store().snapshots(), SnapshotScope::Group(group.clone()));
    let mut sets = catalog.complete(&scope).await?;
    sets.extend(catalog.pending().await?.into_iter().filter(|set| set.scope == scope));
    Ok(sets)
}

/// The names of `members`, sorted.
pub(in crate::lu) fn member_names(map: &LusMap, members: &[LuId]) -> Vec<String> {
    let mut names: Vec<String> = members.iter().map(|id| map.lu_name(id)).collect();
    names.sort();
    names
}

/// Opens the members of a set, and checks that each still has its snapshot.
pub(in crate::lu) async fn member_disks(session: &Session, set: &SnapshotSet) -> Result<Vec<Disk>> {
    let mut disks = Vec::new();
    for id in &set.members {
        let found = async {
            let disk = Disk::of_id(session, id).await?;
            disk.snapshot(&set.image_snapshot()).await.map(|_| disk)
        };
        disks.push(found.await.map_err(|failure| {
            Failure::new(
                failure.errno,
                format!("group snapshot '{}' cannot be used: {}", set.name, failure.message),
            )
        })?);
    }
    Ok(disks)
}

/// Checks that the running command is recorded on every member. The group may have gained one since the command began.
pub(in crate::lu) fn require_claimed(session: &Session, map: &LusMap, group: &DiskGroup) -> Result<()> {
    let addr = &session.claimed()?.addr;
    let is_claimed = |id| map.lu(id).is_some_and(|lu| addr.as_ref().is_some_and(|addr| lu.has_command(addr)));
    if map.records_operations() && !group.members.iter().all(is_claimed) {
        let why =
            format!("the command is not recorded on every member of disk group {}: repeat it", group.name);
        return Err(Failure::new(Errno::EAGAIN, why));
    }
    Ok(())
}

async fn create(session: &Session, name: &GroupName, snapshot: &str) -> Result<Reply> {
    let (map, group) = find_group(session, name).await?;
    let done = |set: &SnapshotSet, pause: Option<Duration>, message| {
        let mut json = entry(&map, set);
        json["pause_s"] = json!(pause.map(|pause| pause.as_secs_f64()));
        json[EXISTED] = json!(pause.is_none() && !session.has_made(set.created));
        Reply::data("", json).note(message)
    };
    match find_set(session, name, snapshot).await {
        Ok(set) => {
            return Ok(done(
                &set,
                None,
                format!("snapshot '{name}@{snapshot}' already exists, made {}", set.created),
            ));
        }
        Err(failure) if failure.kind == Kind::Absent => lus_map::check_new_name("snapshot name", snapshot)?,
        Err(failure) => return Err(failure),
    }
    if group.members.is_empty() {
        let add = command!("lus lu group add {} LU...", name);
        return Err(Failure::invalid(format!("disk group {name} has no members; first: {add}")));
    }
    require_claimed(session, &map, &group)?;
    let scope = SnapshotScope::Group(name.clone());
    let new = NewSet { scope, name: snapshot.to_owned(), schedule: None, cleanup_timeout: CLEANUP_TIMEOUT };
    match take_patiently(session, &map, &group, new).await {
        Ok(taken) => {
            let (disks, pause) = (count(taken.set.members.len(), "logical unit"), taken.pause.as_secs_f64());
            Ok(done(
                &taken.set,
                Some(taken.pause),
                format!("snapshot '{name}@{snapshot}' of {disks} created in {pause:.2} s"),
            ))
        }
        Err(SnapshotError::Store(error)) => Err(error.into()),
        Err(error) => {
            let (errno, why) = match timeout(FULL_POOL_TIMEOUT, full_pool(session, &group)).await {
                Ok(Some(full)) => (Errno::ENOSPC, full.to_string()),
                _ => (Errno::EAGAIN, error.to_string()),
            };
            Err(Failure::new(errno, format!("snapshot {name}@{snapshot} was not created: {why}")))
        }
    }
}

/// Takes the snapshot, and repeats an attempt that has failed for a cause that can pass.
async fn take_patiently(
    session: &Session,
    map: &LusMap,
    group: &DiskGroup,
    new: NewSet,
) -> std::result::Result<TakenSet, SnapshotError> {
    let mut patience = Patience::new();
    loop {
        // An owner waits for a silent watcher, which would use up the hold of all members.
        let error = match timeout(WATCHERS_TIMEOUT, silent_watcher(session, group)).await {
            Ok(Some(error)) => error,
            _ => match session.store().take_snapshot(map, new.clone()).await {
                Err(error @ SnapshotError::Aborted(_)) => error,
                result => return result,
            },
        };
        let is_full = matches!(timeout(FULL_POOL_TIMEOUT, full_pool(session, group)).await, Ok(Some(_)));
        if is_full || !patience.wait(&error).await {
            return Err(error);
        }
    }
}

/// Returns the error for a member that has a watcher which does not answer.
async fn silent_watcher(session: &Session, group: &DiskGroup) -> Option<SnapshotError> {
    for id in &group.members {
        if let Ok(disk) = Disk::of_id(session, id).await
            && let Ok(Some(client)) = disk.pool.silent_watcher(&disk.image_id).await
        {
            let why = SnapshotRefusal::SilentWatcher(client).to_string();
            return Some(SnapshotError::Member { lu: disk.lu.name().to_string(), why });
        }
    }
    None
}

/// Returns the error for a member's pool that is full. The owners refuse snapshots there.
async fn full_pool(session: &Session, group: &DiskGroup) -> Option<lusd_ceph::Error> {
    let mut probed = BTreeSet::new();
    for id in &group.members {
        if let Ok(disk) = Disk::of_id(session, id).await
            && probed.insert(disk.pool.id())
            && let Err(full @ lusd_ceph::Error::PoolFull(_)) = disk.pool.require_room().await
        {
            return Some(full);
        }
    }
    None
}

/// Removes the group's snapshots with this name, or all of them, including those whose removal was interrupted. Needs
/// no daemon.
async fn remove(
    session: &Session,
    name: &GroupName,
    wanted: Option<&str>,
    force: IgnoreMirror,
    is_confirmed: bool,
) -> Result<Reply> {
    let (map, group) = find_group(session, name).await?;
    disk_group::check_no_rollback(&group)?;
    let mut sets = all_sets(session, name).await?;
    sets.retain(|set| set.state != SetState::Creating && wanted.is_none_or(|wanted| set.name == wanted));
    let reply = match wanted {
        Some(snapshot) if sets.is_empty() => return Err(no_such_snapshot(name, snapshot)),
        Some(snapshot) => Reply::done(format!("snapshot '{name}@{snapshot}' removed")),
        None => Reply::done(format!("{} of disk group '{name}' removed", count(sets.len(), "snapshot"))),
    };
    if !is_confirmed {
        PurgeConfirmation::refuse(&format!("disk group {name}"), sets.iter().map(|set| &set.name))?;
    }
    // Each disk gets one new copy, however many of its snapshots rbd-mirror needs.
    let lus = BTreeSet::from_iter(sets.iter().flat_map(|set| &set.members).copied().filter(|_| force.yes));
    let done = remove_sets(session, &map, sets, force).await.map(|()| reply);
    resync::start_copies(session, &Vec::from_iter(lus), done).await
}

async fn remove_sets(
    session: &Session,
    map: &LusMap,
    mut sets: Vec<SnapshotSet>,
    force: IgnoreMirror,
) -> Result<()> {
    let members = |set: &SnapshotSet| set.members.iter().filter_map(|id| map.lu(id)).collect::<Vec<_>>();
    for set in &sets {
        for lu in members(set) {
            let disk = Disk::of_id(session, &lu.id).await?;
            match disk.snapshot(&set.image_snapshot()).await {
                Ok(found) => disk.check_unused(session, &found).await?,
                Err(failure) if failure.errno == Errno::ENOENT => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    // On a mirrored disk, an older snapshot can keep a newer one from being removed.
    sets.sort_by_key(|set| (set.sequence, set.created));
    if !force.yes {
        let names = BTreeSet::from_iter(sets.iter().map(SnapshotSet::image_snapshot));
        for id in BTreeSet::from_iter(sets.iter().flat_map(members).map(|lu| lu.id)) {
            let disk = Disk::of_id(session, &id).await?;
            // The removal reports an image that cannot be read.
            let Ok(mut entries) = disk.pool.snapshot_entries(&disk.image_id).await else { continue };
            entries.retain(|entry| names.contains(&entry.name));
            disk.check_mirror_runs(&entries).await?;
            disk.until_unread(session, &entries).await?;
        }
    }
    let catalog = session.store().snapshots();
    for (number, set) in sets.iter().enumerate() {
        if sets.len() > 1 {
            print_stderr(format_args!("removing snapshot {} of {}: {}", number + 1, sets.len(), set.name));
        }
        catalog.retire(map, set).await.map_err(|error| match error {
            SnapshotError::Store(error) => error.into(),
            error => Failure::new(Errno::EBUSY, error.to_string()),
        })?;
        for lu in members(set) {
            let remove =
                LuCommand::Snap(SnapCommand::Rm { lu: lu.name(), snapshot: set.image_snapshot(), force });
            match Box::pin(remove.run_as_step(session)).await {
                Err(failure) if failure.errno != Errno::ENOENT => return Err(failure),
                _ => {}
            }
        }
        catalog.forget(set).await?;
    }
    Ok(())
}

const COLUMNS: [Column; 5] = [
    ("NAME", Align::Left),
    ("CREATED", Align::Left),
    ("STATE", Align::Left),
    ("SCHEDULE", Align::Left),
    ("MEMBERS", Align::Left),
];

fn entry(map: &LusMap, set: &SnapshotSet) -> Value {
    json!({
        "name": set.name,
        "created": set.created,
        "state": set.state,
        "schedule": set.schedule.map(|(every, _)| every),
        "members": member_names(map, &set.members),
        "image_snapshot": set.image_snapshot(),
    })
}

fn list(map: &LusMap, sets: &[SnapshotSet]) -> Reply {
    let rows = sets.iter().map(|set| {
        let state = match set.state {
            SetState::Creating => "creating",
            SetState::Complete => "complete",
            SetState::Removing => "removing",
        };
        let schedule = set.schedule.map_or("-".to_owned(), |(every, _)| every.to_string());
        vec![
            set.name.clone(),
            set.created.to_string(),
            state.to_owned(),
            schedule,
            member_names(map, &set.members).join(" "),
        ]
    });
    Reply::data(table(&COLUMNS, rows), sets.iter().map(|set| entry(map, set)).collect::<Vec<Value>>())
}
