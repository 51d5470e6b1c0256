//! `lus lu snap rollback` and `lus lu group snap rollback`.
//!
//! Invariant: an LU is served again only after its image, and that of every other member of a group's rollback, is
//! completely rolled back. If a rollback fails or is interrupted, the LUs stay offline (released) and the command can be
//! repeated.

use std::collections::BTreeSet;
use std::sync::Arc;

use lus_map::change::disk_group;
use lus_map::snapshot_set::SnapshotSet;
use lus_map::{DiskGroup, GroupName, Iqn, Logins, LuId, LuName, LusMap, Timestamp, command};
use lusd_ceph::{Counted, Errno, Image, ImageSnapshot, Mark, OpenMode};
use tokio::sync::Mutex;

use super::disk::Disk;
use super::free_space::{self, Demand};
use super::group::snap::{all_sets, find_group, find_set, member_disks, member_names, require_claimed};
use super::progress::progress;
use super::resync::Cause;
use super::{release, writers};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few, print_stderr};
use crate::cli::signal::exit_on_signal;
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::cluster::{daemons, image};

/// librbd visits every object of an image, whether or not it exists.
const DURATION: &str = "Hosts cannot use a disk until its rollback is complete, which takes minutes for a large disk, even an empty one";

/// Stops serving an LU, rolls its image back to a snapshot, and serves it again.
///
/// # Errors
/// ENOENT; EPERM without `really`, naming the affected hosts; EBUSY while a host writes; errors from the release, rollback or reacquire step,
/// which include the command line to resume with.
pub(super) async fn single(session: &Session, name: &LuName, snapshot: &str, really: bool) -> Result<Reply> {
    let disk = Disk::find(session, name).await?;
    let found = find_snapshot(&disk, snapshot).await?;
    let hosts = logged_in_hosts(session, &disk.map, &[disk.lu.id]).await?;
    disk.check_copy(session, Cause::Rollback, really).await?;
    if !really {
        return Err(confirmation_required(
            &name.to_string(),
            (snapshot, Timestamp(found.created_us)),
            &hosts,
        ));
    }
    preflight(session, &disk).await?;
    require_room(session, std::slice::from_ref(&disk), snapshot).await?;
    if !hosts.is_empty() && disk.lu.released && !has_begun(session, &disk).await? {
        let why = format!(
            "logical unit {name} is released, so these hosts may have queued writes: {}; nothing was changed. Log them out, \
             or unmap the disk",
            format_hosts(&hosts)
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    let quiet = writers::require_none(session, &disk.map, &[disk.lu.id], &hosts).await;
    quiet.map_err(|failure| still_unfinished(failure, disk.lu.released))?;
    disk.drop_copy(session, Cause::Rollback).await?;
    let again = command!("lus lu snap rollback {} {} --yes-i-really-mean-it", name, snapshot);
    let stays = |errno, why: &str| {
        Failure::new(
            errno,
            format!(
                "{why}.  Logical unit {name} stays released, and its image may be half rolled back: go on with: {again}"
            ),
        )
    };
    let interrupts = exit_on_signal(&Arc::new(Mutex::new(stays(Errno::EINTR, "interrupted"))));
    print_stderr(DURATION);
    release::release(session, name).await?;
    let rolled_back = disk.with(OpenMode::ReadWrite, async |image| {
        mark(image, snapshot).await?;
        roll_back(&disk, image, snapshot).await?;
        Ok(image.set_mark(Mark::Rollback, None).await?)
    });
    rolled_back.await.map_err(|failure| stays(failure.errno, &failure.message))?;
    release::reacquire(session, name, None, false).await.map_err(|failure| {
        let why = &failure.message;
        let told = format!(
            "logical unit {name} is rolled back and stays released: {why}; then: {}",
            command!("lus lu reacquire {}", name)
        );
        Failure::new(failure.errno, told)
    })?;
    drop(interrupts);
    let service = super::service::clause(session, &[disk.lu.id]).await;
    Ok(done(format!("logical unit '{name}' is rolled back to '{snapshot}'{service}"), &hosts))
}

/// Stops serving all members of a group, rolls them back to a group snapshot, and serves them again.
///
/// # Errors
/// As [`single`]; EINVAL if the group's members differ from the snapshot's; EBUSY if one is released.
pub(super) async fn group(
    session: &Session,
    name: &GroupName,
    snapshot: &str,
    really: bool,
) -> Result<Reply> {
    let (map, group) = find_group(session, name).await?;
    let is_resumed = group.rollback.as_deref() == Some(snapshot);
    // A schedule may have marked the snapshot for removal just as the rollback began. Its owners cannot remove it
    // while the members are released.
    let set = match find_set(session, name, snapshot).await {
        Err(failure) if is_resumed => {
            let sets = all_sets(session, name).await?;
            sets.into_iter().find(|set| set.name == snapshot && set.schedule.is_some()).ok_or(failure)?
        }
        found => found?,
    };
    check_members(&map, &group, &set)?;
    let (disks, image_snapshot) = (member_disks(session, &set).await?, set.image_snapshot());
    if let Some(disk) = disks.iter().find(|disk| disk.lu.released && group.rollback.is_none()) {
        let why = format!(
            "logical unit {} is released, and the rollback would serve it again; first: {}",
            disk.spec,
            command!("lus lu reacquire {}", disk.spec)
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    let hosts = logged_in_hosts(session, &map, &set.members).await?;
    for disk in &disks {
        disk.check_copy(session, Cause::Rollback, really).await?;
    }
    if !really {
        return Err(confirmation_required(
            &member_names(&map, &set.members).join(", "),
            (snapshot, set.created),
            &hosts,
        ));
    }
    for disk in &disks {
        find_snapshot(disk, &image_snapshot).await?;
        preflight(session, disk).await?;
    }
    // Members that an interrupted run has rolled back still count as changed, but need no more room. A refusal based
    // on the sum would keep the group offline for no reason.
    for together in disks.chunks(if is_resumed { 1 } else { disks.len().max(1) }) {
        require_room(session, together, &image_snapshot).await?;
    }
    require_claimed(session, &map, &group)?;
    let quiet = writers::require_none(session, &map, &set.members, &hosts).await;
    quiet.map_err(|failure| still_unfinished(failure, group.rollback.is_some()))?;
    // A refusal should come before any member has lost its copy.
    for disk in &disks {
        disk.until_transfer_ends().await?;
    }
    for disk in &disks {
        disk.drop_copy(session, Cause::Rollback).await?;
    }
    let again = command!("lus lu group snap rollback {} {} --yes-i-really-mean-it", name, snapshot);
    let stays = |errno, why: &str| {
        Failure::new(
            errno,
            format!("{why}.  No member of disk group {name} is served until you repeat: {again}"),
        )
    };
    let interrupts = exit_on_signal(&Arc::new(Mutex::new(stays(Errno::EINTR, "interrupted"))));
    print_stderr(DURATION);
    let finish = || session.change(|map, origin| disk_group::finish_rollback(map, origin, name, snapshot));
    let released = session
        .change(|map, origin| disk_group::begin_rollback(map, origin, name, snapshot, &set.members))
        .await?;
    let failed = |failure: Failure| stays(failure.errno, &failure.message);
    for disk in &disks {
        release::until_free(&disk.pool, &disk.image_id, &released.map, &disk.lu.name())
            .await
            .map_err(failed)?;
    }
    // The owners could remove snapshots until now. If one is gone and no image has been touched, nothing is lost.
    match member_disks(session, &set).await {
        Err(failure) if group.rollback.is_none() => return finish().await.map_err(failed).and(Err(failure)),
        checked => checked.map_err(failed)?,
    };
    roll_back_all(&disks, &image_snapshot).await.map_err(failed)?;
    finish().await.map_err(failed)?;
    drop(interrupts);
    let service = super::service::clause(session, &set.members).await;
    Ok(done(format!("disk group '{name}' is rolled back to '{snapshot}'{service}"), &hosts))
}

/// Adds the state of the disks to the refusal of a rollback that `is_resumed`.
fn still_unfinished(mut failure: Failure, is_resumed: bool) -> Failure {
    if is_resumed {
        failure.message +=
            ". The earlier rollback is unfinished, so nothing is served until you repeat the command";
    }
    failure
}

/// Checks that the group has exactly the snapshot's members. Otherwise the result would not be consistent.
fn check_members(map: &LusMap, group: &DiskGroup, set: &SnapshotSet) -> Result<()> {
    let added = group.members.iter().find(|id| !set.members.contains(id));
    let left = set.members.iter().find(|id| !group.members.contains(id));
    let why = match (left, added) {
        (Some(id), _) if map.lu(id).is_none() => {
            "one of its logical units was removed; roll the others back with lus lu snap rollback".to_owned()
        }
        (Some(id), _) => {
            let lu = map.lu_name(id);
            format!(
                "{lu} has left the group since; first: {}",
                command!("lus lu group add {} {}", group.name, lu)
            )
        }
        (None, Some(id)) => {
            let lu = map.lu_name(id);
            format!(
                "{lu} joined the group later; first: {}",
                command!("lus lu group rm {} {}", group.name, lu)
            )
        }
        (None, None) => return Ok(()),
    };
    Err(Failure::invalid(format!("cannot roll back to {}@{}: {why}", group.name, set.name)))
}

/// Rolls back released images. All are marked before the first one changes, and stay marked until the last one is done,
/// so that no daemon serves any of them even if the map is lost meanwhile.
async fn roll_back_all(disks: &[Disk], snapshot: &str) -> Result<()> {
    for disk in disks {
        disk.with(OpenMode::ReadWrite, async |image| mark(image, snapshot).await).await?;
    }
    for (number, disk) in disks.iter().enumerate() {
        print_stderr(format_args!("{} ({} of {})", disk.spec, number + 1, disks.len()));
        let rolled_back = disk.with(OpenMode::ReadWrite, async |image| {
            image.lock_acquire().await?;
            roll_back(disk, image, snapshot).await
        });
        rolled_back.await?;
    }
    for disk in disks {
        release::remove_rollback_mark(&disk.pool, &disk.image_id).await?;
    }
    Ok(())
}

/// Whether an earlier rollback has taken the disk out of service.
async fn has_begun(session: &Session, disk: &Disk) -> Result<bool> {
    Ok(session.claimed()?.is_resumed
        || super::marks::unfinished_rollback(&disk.pool, &disk.spec, &disk.image_id).await?.is_some())
}

/// Looks up a snapshot, and checks that the disk has no half erased one, and that its size is a whole number of the LU's blocks.
async fn find_snapshot(disk: &Disk, snapshot: &str) -> Result<ImageSnapshot> {
    let found = disk.snapshot(snapshot).await?;
    disk.pool.require_no_half_erased_snapshots(&disk.image_id).await?;
    Size(found.size)
        .in_blocks(disk.lu.block_size)
        .map_err(|why| Failure::invalid(format!("snapshot {}@{snapshot}: {why}", disk.lu.name())))?;
    Ok(found)
}

/// Checks that the data pools have room for the rollback of all `disks`.
async fn require_room(session: &Session, disks: &[Disk], snapshot: &str) -> Result<()> {
    let mut demands = Vec::new();
    for disk in disks {
        let newest = disk.with(OpenMode::ReadOnly, async |image| Ok(image.snapshots().await?.pop())).await?;
        demands.push(Demand {
            disk,
            pool: image::data_pool(&disk.pool, &disk.chain().await?.header).await?,
            bytes: (Counted::ChangedSince(snapshot.to_owned()), None),
            // The OSDs clone each object that the image still shares with its newest snapshot, even an unchanged one.
            objects: (Counted::Own, newest.map(|it| Counted::ChangedSince(it.name))),
        });
    }
    free_space::require_all(session, "the rollback", &demands).await
}

/// Checks that the image is free for the rollback, and that the LU can be served again afterwards.
async fn preflight(session: &Session, disk: &Disk) -> Result<()> {
    let record = session.record(&disk.lu.id).await?;
    let locks = image::locks(&disk.pool, &disk.image_id, &disk.map, record.as_ref()).await?;
    let key = Mark::Rollback.key();
    let is_marked = disk.pool.image_header(&disk.image_id, &[key]).await?.metadata.contains_key(key);
    let is_offline = disk.lu.released || is_marked;
    // Fail if a non-LUS client holds the image's lock, unless the LU is already offline. In that case the lock may be
    // left over from an interrupted rollback. Acquiring the lock later waits until RADOS expires the dead client.
    if let Some(lock) = locks.iter().find(|lock| lock.is_foreign() && !is_offline) {
        return Err(Failure::new(
            Errno::EBUSY,
            format!("image {} is in use by {lock}; stop that client first", disk.spec),
        ));
    }
    session.claimed()?;
    disk.with(OpenMode::ReadOnly, async |image| {
        image.require_room_in_journal().await?;
        image::check_servable(&disk.pool, image, &disk.spec).await
    })
    .await?;
    if !is_offline {
        daemons::require_reopenable(session, &[disk.lu.id]).await?;
    }
    Ok(())
}

/// Takes the image's lock and marks the image as being rolled back.
async fn mark(image: &Image, snapshot: &str) -> Result<()> {
    image.lock_acquire().await?;
    Ok(image.set_mark(Mark::Rollback, Some(snapshot)).await?)
}

/// Rolls back an image that is locked and marked.
///
/// An interrupted rollback leaves objects that the object map lists as absent, and librbd would skip them. Nothing
/// shows whether that happened to an `rbd snap rollback`, so the object map is always rebuilt first. The rebuild exposes
/// the stale objects, so the mark must already keep daemons from serving the image.
async fn roll_back(disk: &Disk, image: &Image, snapshot: &str) -> Result<()> {
    image.rebuild_object_map(progress("Rebuilding the object map")).await?;
    image.roll_back(snapshot, progress("Rolling back to snapshot")).await?;
    // librbd has copied the snapshot's object map, even an invalid one, and now trusts it.
    let entries = disk.pool.snapshot_entries(&disk.image_id).await?;
    if !entries.iter().any(|entry| entry.is_named(snapshot) && entry.has_valid_object_map) {
        image.rebuild_object_map(progress("Rebuilding the object map again")).await?;
    }
    // The half erased data is gone.
    image.set_mark(Mark::Erase, None).await?;
    // That map's marks for unchanged objects refer to an older snapshot, so the next incremental backup would skip them.
    Ok(disk.pool.mark_objects_changed(&disk.image_id).await?)
}

fn done(message: String, hosts: &BTreeSet<String>) -> Reply {
    match hosts.is_empty() {
        true => Reply::done(message),
        false => Reply::done(message)
            .note(format!("these hosts have access to it and must remount it: {}", format_hosts(hosts))),
    }
}

/// Returns the logged-in hosts that see any of `lus`.
async fn logged_in_hosts(session: &Session, map: &LusMap, lus: &[LuId]) -> Result<BTreeSet<String>> {
    let luns = map.all_luns().filter(|mapping| lus.contains(&mapping.lu));
    let targets: BTreeSet<Iqn> = luns.map(|mapping| mapping.target.clone()).collect();
    let logins = session.logins(&Vec::from_iter(targets)).await?;
    Ok(lus.iter().flat_map(|lu| hosts(map, *lu, &logins)).collect())
}

/// Returns the names of the logged-in hosts to which the LU is mapped. Only a limited number of logged-in hosts is
/// tracked by name; an empty name in the set stands for the others.
fn hosts(map: &LusMap, lu: LuId, logins: &Logins) -> BTreeSet<String> {
    let luns = map.all_luns().filter(|mapping| mapping.lu == lu);
    let knowing = luns.flat_map(|mapping| {
        let sees = |initiator: &str| mapping.host.as_ref().is_none_or(|host| host.as_str() == initiator);
        logins
            .for_target(&mapping.target)
            .filter(move |login| login.initiator.is_empty() || sees(&login.initiator))
    });
    knowing.map(|login| login.initiator.clone()).collect()
}

fn format_hosts(hosts: &BTreeSet<String>) -> String {
    first_few(hosts.iter().map(|host| if host.is_empty() { "others".to_owned() } else { host.clone() }))
}

fn confirmation_required(
    name: &str,
    (snapshot, created): (&str, Timestamp),
    hosts: &BTreeSet<String>,
) -> Failure {
    let know = match hosts.is_empty() {
        true => "No host that is logged in knows the disk.".to_owned(),
        false => format!(
            "These hosts are logged in and know the disk: {}. Unmount it there first: a mounted file system does not notice the \
             rollback, and destroys the data.",
            format_hosts(hosts)
        ),
    };
    Failure::new(
        Errno::EPERM,
        format!(
            "WARNING: this will *PERMANENTLY DESTROY* what was written to {name} since {created}, when snapshot '{snapshot}' was made.  {know}  {DURATION}.  If \
             you are *ABSOLUTELY CERTAIN* that is what you want, pass --yes-i-really-mean-it."
        ),
    )
}

#[cfg(test)]
mod tests {
    use lus_map::change::lun::MapLun;
    use lus_map::{Login, change};

    use super::*;
    use crate::testing::{empty, lu_id, origin, then, with_lu};

    const HOST: &str = "iqn.1994-05.com.redhat:web";

    /// A map in which LU 1 is mapped to one host and LU 2 to all hosts.
    fn map() -> LusMap {
        let target: Iqn = "iqn.2026-11.x:t".parse().unwrap();
        let host = format!("{HOST}1").parse().unwrap();
        let map = with_lu(&with_lu(&empty(), 1), 2);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &host));
        let lun = |map: &LusMap, lu: &str, host| {
            let request = MapLun {
                target: target.clone(),
                lu: lu.parse().unwrap(),
                lun: None,
                host,
                deleted: false,
                read_only: false,
            };
            then(map, |map, origin| change::lun::map(map, origin, &request, &Logins::default()))
        };
        lun(&lun(&map, "rbd/1", Some(host.clone())), "rbd/2", None)
    }

    #[test]
    fn rollback_lists_as_users_of_a_disk_only_the_logged_in_hosts_that_see_it() {
        let (map, mut logins) = (map(), Logins::default());
        let login = |target: &str, initiator: String| Login {
            target: target.parse().unwrap(),
            initiator,
            daemon: "a".parse().unwrap(),
            since: map.epoch(),
            when: origin().when,
        };
        for n in 1..=2 {
            logins.insert(login("iqn.2026-11.x:t", format!("{HOST}{n}")));
        }
        logins.insert(login("iqn.2026-11.x:other", format!("{HOST}3")));
        assert_eq!(format_hosts(&hosts(&map, lu_id(1), &logins)), format!("{HOST}1"));
        assert_eq!(format_hosts(&hosts(&map, lu_id(2), &logins)), format!("{HOST}1, {HOST}2"));
        logins.insert(login("iqn.2026-11.x:t", String::new()));
        assert_eq!(format_hosts(&hosts(&map, lu_id(1), &logins)), format!("others, {HOST}1"));
    }
}
