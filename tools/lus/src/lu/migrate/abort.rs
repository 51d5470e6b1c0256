//! `lus lu migrate --abort`: returns an LU to its old image, keeping everything that hosts have written since the
//! migration began.
//!
//! ```text
//! pause host I/O ─► copy the new image's changes into the old image ─► serve the old image ─► remove the new image
//! ```
//!
//! `rbd_migration_abort` is not used: it removes the new image even if copying its data back has failed.
//!
//! Invariants:
//! - Only data read from the new image is written to the old image, at the same offset. So the new image's content
//!   never changes, even where it reads through to the old image, and it can be served again after an interrupted copy.
//! - The old image is restored from the trash only when the copy is complete. This command never writes to it after
//!   that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu::FoundImage;
use lus_map::{Abort, ImageSpec, LuName, LusMap, Migration, Origin, change, command};
use lusd_ceph::{
    Errno, Image, ImageHeader, ImageLocation, MigrationState, OpenMode, Pool, ReadOp, TrashSource,
};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::action::NextAction;
use super::client::{MigrationClient, destination, fence_previous_command, ignore_missing};
use super::{Destination, interrupted, lost, require_pause_support, with_resume_hint};
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cli::signal::exit_on_signal;
use crate::cluster::ended_luns;
use crate::cluster::session::Session;
use crate::cluster::{daemons, image};
use crate::lu::disk::Disk;
use crate::lu::family;
use crate::lu::free_space::{self, Need};
use crate::lu::marks;
use crate::lu::progress::progress;
use crate::lu::release::found_in;

/// Host I/O stays paused only while this command keeps renewing the pause in the LUS map, which it does at this
/// interval. After 15 s without a renewal, the LU's daemon blocklists the command and serves the LU again.
const RENEWAL: Duration = Duration::from_secs(4);
/// Maximum number of concurrent object lookups.
const LOOKUPS: usize = 64;
/// Maximum number of ranges copied concurrently.
const COPIES: usize = 8;
/// Maximum size of one copied range, in bytes.
const CHUNK: u64 = 4 << 20;

/// Aborts an LU's migration, or resumes an interrupted abort.
///
/// # Errors
/// EPERM for a mapped LU without `really`; EBUSY if the migration is already being committed, or the LU has snapshots;
/// ENOSPC.
pub(in crate::lu) async fn abort(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let mut disk = Disk::find(session, name).await?;
    let Some(migration) = disk.lu.migration.clone() else {
        return Ok(Reply::done(format!(
            "logical unit '{name}' is not migrating: its data is in {}",
            disk.spec
        )));
    };
    let hand = MigrationClient::of(session)?;
    fence_previous_command(session, &disk.lu).await?;
    disk = Disk::of_id(session, &disk.lu.id).await?;
    if migration.abort.is_none() && !disk.has_moved() {
        match disk.next_migration_action(session).await? {
            // No host has written to the new image, so there is nothing to copy back.
            (NextAction::Prepare, _) => {
                super::migrate(session, name, &Destination::Image(disk.spec.clone()), None, really).await?;
                return Ok(done(&disk.spec));
            }
            (NextAction::Switch, Some(id)) => disk = take_new(session, &hand, &disk, &migration, id).await?,
            (NextAction::Lost, _) => return Err(lost(name, &migration, false)),
            _ => return Err(super::failed(&migration.to)),
        }
    }
    let from = image::pool_by_id_or_name(&session.cluster, migration.from_pool_id, &migration.from).await?;
    let pool_id = u64::try_from(disk.pool.id()).unwrap_or_default();
    let abort = migration.abort.clone().unwrap_or_else(|| Abort { pool_id, image_id: disk.image_id.clone() });
    let migration = Migration { by: hand.addr.clone(), abort: Some(abort.clone()), ..migration };
    let command = migration.command(&disk.lu.name());
    let step = Step { session, client: hand, from, migration };
    if disk.has_moved() {
        step.check(&disk, really).await?;
    }
    let _interrupts = exit_on_signal(&Arc::new(Mutex::new(interrupted(&command))));
    let finished = async {
        match disk.has_moved() {
            true => step.switch_back(&disk).await?,
            false => step.claim(disk.lu.released, &disk).await?,
        }
        step.finish(&disk, &abort).await
    };
    finished.await.map(|spec| done(&spec)).map_err(|failure| with_resume_hint(failure, &command))
}

fn done(spec: &ImageSpec) -> Reply {
    Reply::done(format!("migration aborted: logical unit '{spec}' has all its data in its old image"))
}

/// Switches the LU in the map to the migration's new image, which already exists and may hold host writes.
async fn take_new(
    session: &Session,
    client: &MigrationClient,
    disk: &Disk,
    migration: &Migration,
    id: String,
) -> Result<Disk> {
    let header = disk.pool.migration(&disk.image_id).await?.ok_or_else(|| super::failed(&migration.to))?;
    let pool = destination(&session.cluster, &header).await?.ok_or_else(|| super::failed(&migration.to))?;
    let found = found_in(&pool, &disk.lu, migration.to.clone(), id);
    let migration = Migration { by: client.addr.clone(), ..migration.clone() };
    session.change(|map, origin| change::lu::migrate(map, origin, &disk.lu, &migration, true)).await?;
    session
        .change(|map, origin| {
            change::lu::resume_during_migration(map, origin, &disk.lu.id, &client.addr, Some(&found))
        })
        .await?;
    Disk::of_id(session, &disk.lu.id).await
}

struct Step<'a> {
    session: &'a Session,
    client: MigrationClient,
    /// The pool of the old image.
    from: Pool,
    /// The migration entry that is stored in the map while the abort runs.
    migration: Migration,
}

impl Step<'_> {
    /// Returns the name under which the old image will be restored, and whether it is still in the trash as a migration
    /// source. `None` if it cannot be restored.
    async fn old_name(&self) -> Result<Option<(ImageSpec, bool)>> {
        let found = self.from.find_images(std::slice::from_ref(&self.migration.from_id)).await?.pop();
        let (name, is_source) = match found {
            Some(ImageLocation::Trash { name, by: TrashSource::Migration }) => (name, true),
            Some(ImageLocation::Named(name) | ImageLocation::Trash { name, by: TrashSource::User }) => {
                (name, false)
            }
            _ => return Ok(None),
        };
        let spec = ImageSpec::new(self.from.name(), self.from.namespace(), &name);
        Ok(Some((spec.map_err(|error| Failure::invalid(error.to_string()))?, is_source)))
    }

    /// Checks all preconditions of the abort. `disk` still points to the new image.
    async fn check(&self, disk: &Disk, really: bool) -> Result<()> {
        let (session, name) = (self.session, disk.lu.name());
        let new = disk.pool.image_header(&disk.image_id, &[]).await?;
        let is_linked =
            new.migration.as_ref().is_some_and(|it| it.is_destination && it.id == self.migration.from_id);
        let Some((old_name, _)) = self.old_name().await?.filter(|(_, is_source)| *is_source && is_linked)
        else {
            let finish = Migration { abort: None, ..self.migration.clone() }.command(&name);
            let why = format!(
                "all data of {name} has arrived, and its old image is being removed; to finish that: {finish}"
            );
            return Err(Failure::new(Errno::EBUSY, why));
        };
        if let Some(snapshots) = family::describe_snapshots(session, disk).await? {
            return Err(Failure::new(
                Errno::EBUSY,
                format!("the old image cannot take snapshots over, and {name} has {snapshots}"),
            ));
        }
        if self.from.image_id(old_name.image()).await?.is_some()
            || disk.map.lu_by_current_name(&LuName::Rbd(old_name.clone())).is_some()
        {
            return Err(Failure::new(
                Errno::EEXIST,
                format!("another image has the old name {old_name}; rename it first"),
            ));
        }
        require_pause_support(disk.map.daemons())?;
        if !disk.map.records_operations() {
            return Err(lus_map::Refusal::Upgrading.into());
        }
        let old = self.from.image_header(&self.migration.from_id, &[]).await?;
        image::check_options(&self.from, &old_name, Some(&old)).await?;
        if !really && disk.map.all_luns().any(|mapping| mapping.lu == disk.lu.id) {
            let why = format!(
                "hosts cannot use {name} while its changes are copied back. They wait, and may time out before the copy is \
                 complete. Unmount a large disk first, then pass --yes-i-really-mean-it"
            );
            return Err(Failure::new(Errno::EPERM, why));
        }
        let old_data = image::data_pool(&self.from, &old).await?;
        let changed =
            ChangedRanges::find((&image::data_pool(&disk.pool, &new).await?, &new), (&old_data, &old))
                .await?;
        free_space::require(session, "the abort", &[(&old_data, changed.growth)]).await?;
        daemons::require_write_access(session, &disk.lu, &[self.from.clone(), old_data]).await
    }

    /// Records in the map that this command is aborting the migration. With `hold`, host I/O is paused from now on.
    async fn claim(&self, hold: bool, disk: &Disk) -> Result<()> {
        let claim = |map: &LusMap, origin: &Origin| {
            // When the I/O pause is being renewed, the map already holds this command's migration entry, so start from
            // the LU as it is now.
            let own = map.lu(&disk.lu.id).filter(|lu| {
                lu.released && lu.migration.as_ref().is_some_and(|it| it.by == self.client.addr)
            });
            change::lu::migrate(map, origin, own.unwrap_or(&disk.lu), &self.migration, hold)
        };
        Ok(self.session.store().update(claim).await.map(drop)?)
    }

    /// Copies what hosts have written during the migration back to the old image, and points the LU's map entry to that
    /// image. If that fails, the new image is served again.
    async fn switch_back(&self, disk: &Disk) -> Result<()> {
        self.claim(true, disk).await?;
        let renew = async {
            loop {
                tokio::time::sleep(RENEWAL).await;
                if let Err(failure) = self.claim(true, disk).await {
                    return failure;
                }
            }
        };
        let copied = tokio::select! {
            copied = self.copy_back(disk) => copied,
            failure = renew => Err(failure),
        };
        let (id, by) = (&disk.lu.id, &self.client.addr);
        if let Err(failure) = copied {
            self.session
                .change(|map, origin| change::lu::resume_during_migration(map, origin, id, by, None))
                .await?;
            return Err(failure);
        }
        let (spec, _) = self.old_name().await?.ok_or_else(|| super::failed(&self.migration.from))?;
        let old: FoundImage = found_in(&self.from, &disk.lu, spec, self.migration.from_id.clone());
        Ok(self
            .session
            .store()
            .update(|map, origin| change::lu::revert_to_source(map, origin, by, &old))
            .await
            .map(drop)?)
    }

    async fn copy_back(&self, disk: &Disk) -> Result<()> {
        let old_id = &self.migration.from_id;
        disk.wait_until_closed().await?;
        if !disk.pool.snapshot_entries(&disk.image_id).await?.is_empty() {
            let purge = command!("rbd snap purge {}", disk.spec);
            return Err(Failure::new(
                Errno::EBUSY,
                format!("image {} has snapshots; remove them first: {purge}", disk.spec),
            ));
        }
        // A restore trusts the old image's notes as soon as it has no migration record.
        ended_luns::carry_over((&disk.pool, &disk.image_id), (&self.from, old_id)).await?;
        // librbd refuses to write to the source of a migration, so remove the migration record from the old image
        // first.
        if self.from.migration(old_id).await?.is_some() {
            self.from.clear_migration(old_id).await?;
        }
        let (new, old) =
            (disk.pool.image_header(&disk.image_id, &[]).await?, self.from.image_header(old_id, &[]).await?);
        let (new_data, old_data) =
            (image::data_pool(&disk.pool, &new).await?, image::data_pool(&self.from, &old).await?);
        let changed = ChangedRanges::find((&new_data, &new), (&old_data, &old)).await?;
        let to = Image::open_by_id(&self.from, old_id, OpenMode::ReadWrite).await?;
        let copied = disk.with(OpenMode::ReadOnly, async |from| {
            to.lock_acquire().await?;
            if to.size() != new.size {
                to.resize(new.size, true).await?;
            }
            changed.copy(from, &to).await
        });
        let copied = copied.await;
        to.close().await?;
        copied?;
        marks::drop_from_parent((&disk.pool, &disk.image_id), (&self.from, old_id)).await?;
        crate::lu::reservation::copy_note((&disk.pool, &disk.image_id), (&self.from, old_id)).await?;
        Ok(self.from.copy_image_metadata(old_id, &disk.pool, &disk.image_id).await?)
    }

    /// Completes the abort: resumes serving the LU from the migration's old image, and removes the new image.
    async fn finish(&self, disk: &Disk, new: &Abort) -> Result<ImageSpec> {
        let (session, id, by) = (self.session, &disk.lu.id, &self.client.addr);
        self.from.restore_migrated(&self.migration.from_id).await?;
        let disk = Disk::of_id(session, id).await?;
        if disk.lu.released {
            session
                .change(|map, origin| change::lu::resume_during_migration(map, origin, id, by, None))
                .await?;
        }
        match image::pool_by_id_or_name(&session.cluster, Some(new.pool_id), &self.migration.to).await {
            Ok(pool) => {
                ended_luns::carry_over((&pool, &new.image_id), (&self.from, &self.migration.from_id)).await?;
                remove(&pool, &new.image_id).await?;
            }
            Err(failure) if failure.errno == Errno::ENOENT => {}
            Err(failure) => return Err(failure),
        }
        session.change(|map, origin| change::lu::finish_migration(map, origin, id, by)).await?;
        Ok(disk.spec)
    }
}

/// Removes the new image, resuming an interrupted removal.
async fn remove(pool: &Pool, image_id: &str) -> Result<()> {
    if pool.migration(image_id).await.is_ok_and(|migration| migration.is_some()) {
        pool.clear_migration(image_id).await?;
    }
    let report = progress("Removing the new image");
    Ok(ignore_missing(match pool.find_images(&[image_id.to_owned()]).await?.pop() {
        Some(ImageLocation::Named(name)) => pool.remove_image(&name, report).await,
        Some(ImageLocation::Trash { .. }) => pool.remove_trashed(image_id, report).await,
        Some(ImageLocation::Gone) | None => Ok(()),
    })?)
}

/// The ranges of an LU in which its old and new images may differ.
struct ChangedRanges {
    /// The indexes of the changed object sets. An object set is `period` consecutive bytes of the LU, striped over
    /// `stripe_count` objects.
    sets: BTreeSet<u64>,
    period: u64,
    size: u64,
    /// The bytes and objects by which copying the changes back grows the old image.
    growth: Need,
}

/// The size of an object; `None` if it does not exist.
async fn object_size(pool: &Pool, prefix: &str, number: u64) -> Result<Option<u64>> {
    match pool.read(&format!("{prefix}.{number:016x}"), ReadOp::new().stat()).await {
        Ok(reply) => Ok(Some(reply.stat.map_or(0, |stat| stat.size))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl ChangedRanges {
    /// Finds the changed ranges by checking the objects of both images, each given with its data pool. Where the new
    /// image has no object, it reads from the old image. librbd's extent list is not used, because it omits the empty
    /// object that a discard leaves.
    async fn find(
        (new_pool, new): (&Pool, &ImageHeader),
        (old_pool, old): (&Pool, &ImageHeader),
    ) -> Result<Self> {
        // Once all data has been copied, the new image no longer reads from the old one. A missing object then means
        // zeroes, because a discard removes the object.
        let reading = new.migration.as_ref().filter(|migration| migration.state != MigrationState::Executed);
        let (count, overlap) = (new.layout.stripe_count, reading.map_or(0, |migration| migration.overlap));
        let period = new.layout.object_size * count;
        let mut changed = Self { sets: BTreeSet::new(), period, size: new.size, growth: Need::default() };
        let (objects, mut report) = (new.size.div_ceil(period) * count, progress("Looking for changes"));
        let (mut numbers, mut lookups) = (0..objects, JoinSet::new());
        loop {
            for number in numbers.by_ref().take(LOOKUPS - lookups.len()) {
                let sides = [(new_pool, new), (old_pool, old)]
                    .map(|(pool, header)| (pool.clone(), header.object_prefix.clone()));
                lookups.spawn(async move {
                    let [new, old] = sides.each_ref().map(|(pool, prefix)| object_size(pool, prefix, number));
                    tokio::try_join!(new, old).map(|sizes| (number / count, sizes))
                });
            }
            let Some(found) = lookups.join_next().await else { return Ok(changed) };
            let (set, (new, old)) = found.map_err(|error| Failure::new(Errno::EIO, error.to_string()))??;
            // Beyond the overlap (the part of the new image that reads through to the old one), a missing object of the
            // new image reads as zeroes. The old image may still have data there from an earlier abort attempt, so that
            // range counts as changed.
            if new.is_some() || (old.is_some() && (set + 1) * period > overlap) {
                changed.sets.insert(set);
            }
            changed.growth.objects += u64::from(new.is_some() && old.is_none());
            changed.growth.bytes += new.unwrap_or(0).saturating_sub(old.unwrap_or(0));
            report(numbers.start, objects);
        }
    }

    /// Makes `to` equal to `from` in the changed ranges.
    async fn copy(&self, from: &Image, to: &Image) -> Result<()> {
        let step = self.period.min(CHUNK);
        let chunks = |set: &u64| {
            let (start, end) = (set * self.period, ((set + 1) * self.period).min(self.size));
            (0..self.period.div_ceil(step))
                .map(move |at| start + at * step)
                .filter(move |at| *at < end)
                .map(move |at| (at, step.min(end - at)))
        };
        let (total, mut report) =
            (self.sets.iter().flat_map(chunks).count() as u64, progress("Copying back"));
        let (mut ranges, mut copies, mut done) = (self.sets.iter().flat_map(chunks), JoinSet::new(), 0);
        let space = to.require_room().await?;
        loop {
            space.require_room()?;
            for (offset, len) in ranges.by_ref().take(COPIES - copies.len()) {
                let (from, to, len) = (from.clone(), to.clone(), len as usize);
                copies.spawn(async move {
                    let (wanted, found) =
                        tokio::try_join!(from.read_at(offset, len), to.read_at(offset, len))?;
                    if wanted == found { Ok(()) } else { to.write_at(offset, wanted).await }
                });
            }
            let Some(copied) = copies.join_next().await else { return Ok(()) };
            copied.map_err(|error| Failure::new(Errno::EIO, error.to_string()))??;
            done += 1;
            report(done, total);
        }
    }
}
