//! `lus lu migrate`: moves an LU to another pool while hosts use it.
//!
//! ```text
//! check ─► release, prepare, serve the new image ─► copy the rest ─► remove the old image
//!          │ I/O pauses for a few seconds           I/O continues
//!          └─ on failure ─► serve the old image again
//! ```
//!
//! Invariants:
//! - Only one command works on a migration at a time. The map holds the address of that command's RADOS client: see
//!   [`client`].
//! - The map and the headers of both images record the progress, so repeating the command resumes the migration after
//!   any interruption.
//! - Once a daemon may have written to the new image, only [`abort()`] may switch back to the old image, because it
//!   copies those writes back. A map that was restored from a backup may be older than the images, so the image headers
//!   take precedence. See [`action`].
//! - An image with snapshots is not migrated. librbd would copy each object in several writes, and an interruption
//!   between those writes would expose stale data to hosts.
//! - Only one data copy may run on an image at a time; a second one would make librbd abort the daemon. So the image is
//!   reopened first, which stops any copy that an earlier command left running in a daemon.

mod abort;
mod action;
mod client;

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use lus_map::caps::{PoolAccess, PoolNamespace};
use lus_map::change::lu::FoundImage;
use lus_map::{
    DaemonInstance, ImageSpec, Lu, LuName, LusMap, MIGRATION_WRITER, Migration, Origin, change, command,
};
use lusd_ceph::{Counted, Errno, Image, ImageLocation, MigrationState, MirrorState, OpenMode, Pool};
use tokio::sync::Mutex;
use tokio::time::Instant;

pub(super) use self::abort::abort;
use self::action::{ImageState, NextAction};
use self::client::{MigrationClient, destination, fence_previous_command, image_state};
use super::disk::{Disk, no_such_lu};
use super::progress::progress;
use super::release::{LU_ID_KEY, RELEASE_WAIT, found_in, set_metadata_locked};
use super::{family, free_space, marks};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, print_stderr};
use crate::cli::signal::exit_on_signal;
use crate::cluster::session::Session;
use crate::cluster::{begun_luns, caps, daemons, ended_luns, image};
use crate::daemons::init;

/// Timeout for the daemon that serves the LU to drain in-flight I/O and close the old image. On timeout the migration
/// fails and the LU stays on that image. Must be well below the 15 s for which host I/O can be paused.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);
/// Time after which RADOS has expired the watch of a killed client.
const WATCH_EXPIRY: Duration = Duration::from_secs(35);
/// Polling interval while host I/O is paused.
const POLL: Duration = Duration::from_millis(10);

/// The destination of a migration, as given on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// A pool. The image keeps its name and namespace.
    Pool(String),
    /// A full image name.
    Image(ImageSpec),
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let wrong =
            |why: &dyn Display| format!("{why}; the form is POOL, POOL/IMAGE or POOL/NAMESPACE/IMAGE");
        if !text.contains(['/', ':']) {
            let image = ImageSpec::new(text, "", "any").map_err(|error| wrong(&error))?;
            return Ok(Self::Pool(image.pool().to_owned()));
        }
        match text.parse() {
            Ok(LuName::Rbd(image)) => Ok(Self::Image(image)),
            Ok(other) => Err(wrong(&format_args!("{other} is not an image"))),
            Err(error) => Err(wrong(&error)),
        }
    }
}

impl Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pool(pool) => f.write_str(pool),
            Self::Image(image) => image.fmt(f),
        }
    }
}

impl Destination {
    /// Returns the name of the destination image for the source image `from`.
    pub(super) fn of(&self, from: &ImageSpec) -> Result<ImageSpec> {
        match self {
            Self::Image(image) => Ok(image.clone()),
            Self::Pool(pool) => ImageSpec::new(pool, from.namespace(), from.image())
                .map_err(|error| Failure::invalid(error.to_string())),
        }
    }
}

/// Migrates an LU to another pool, or resumes an interrupted migration.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; a failed precondition, before anything is changed; EINTR, with the
/// command that resumes the migration.
pub(super) async fn migrate(
    session: &Session,
    name: &LuName,
    to: &Destination,
    data_pool: Option<&str>,
    skip_space_check: bool,
) -> Result<Reply> {
    if !matches!(name, LuName::Rbd(_)) {
        return Err(Failure::invalid(format!(
            "logical unit {name} has no image that could go to another pool"
        )));
    }
    let mut disk = Disk::find(session, name).await?;
    let mut to = to.of(&disk.spec)?;
    if disk.lu.migration.is_some() {
        fence_previous_command(session, &disk.lu).await?;
        disk = Disk::of_id(session, &disk.lu.id).await?;
    }
    // This command is retrying because a daemon blocklisted its RADOS client, and the LU already uses the new image.
    // Use that image's current name, because it may have been renamed since the first attempt.
    if session.is_repeated() && disk.has_moved() {
        to = disk.spec.clone();
    }
    let begun = disk.lu.migration.as_ref().and_then(|migration| migration.data_pool.clone());
    let step = Step { session, disk, to, data_pool: data_pool.map(str::to_owned).or(begun) };
    if let Some(action) = step.next_action().await? {
        let client = MigrationClient::of(session)?;
        if action == Action::Prepare && step.to != step.disk.spec {
            step.preflight(skip_space_check).await?;
        }
        step.run(&client, action).await?;
    }
    step.done().await
}

/// The action with which a migration starts or resumes.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    /// Create the new image, after removing any remains of an earlier attempt.
    Prepare,
    /// Switch the LU to the destination image with this id, which an earlier attempt created. If the LUS map was
    /// restored from a backup, hosts may already have written to that image.
    Switch(String),
    /// The LU already uses the new image, but a daemon may still be copying data for an earlier command. Reopen the
    /// image to stop that copy, then start a new one.
    Reopen,
    /// The LU already uses the new image and no daemon is copying data. Start copying the remaining data.
    Continue,
}

/// The context shared by all steps of a migration.
struct Step<'a> {
    session: &'a Session,
    disk: Disk,
    to: ImageSpec,
    data_pool: Option<String>,
}

impl Step<'_> {
    /// Checks the preconditions and decides how to start or resume, without changing anything. Returns `None` if the LU
    /// is already at its destination.
    async fn next_action(&self) -> Result<Option<Action>> {
        let (disk, name) = (&self.disk, self.disk.lu.name());
        let Some(migration) = &disk.lu.migration else {
            if let Some(found) = disk.pool.migration(&disk.image_id).await? {
                return Err(self.unrecorded_migration_error(&found).await?);
            }
            if disk.spec == self.to {
                return self.check_data_pool().await.map(|()| None);
            }
            self.check_no_foreign_lock().await?;
            return self.check_migratable(None).await.map(|()| Some(Action::Prepare));
        };
        if migration.abort.is_some() {
            let why =
                format!("the migration of {name} is being aborted; first: {}", migration.command(&name));
            return Err(Failure::new(Errno::EBUSY, why));
        }
        let first = |to: &ImageSpec| {
            let (abort, command) =
                (command!("lus lu migrate {} --abort", name), command!("lus lu migrate {} {}", name, to));
            Err(Failure::new(
                Errno::EBUSY,
                format!(
                    "{name} is already migrating to {to}; to abort that: {abort}; or go on with: {command}"
                ),
            ))
        };
        let (ahead, new) = disk.next_migration_action(self.session).await?;
        match ahead {
            NextAction::Lost => Err(lost(&name, migration, disk.has_moved())),
            NextAction::Prepare => {
                if self.to != disk.spec {
                    self.check_migratable(new.as_deref()).await?;
                }
                Ok(Some(Action::Prepare))
            }
            NextAction::Reopen | NextAction::Continue if self.to != disk.spec => first(&disk.spec),
            NextAction::Switch if self.to != migration.to => first(&migration.to),
            NextAction::Failed => Err(failed(&migration.to)),
            NextAction::Reopen => Ok(Some(Action::Reopen)),
            NextAction::Continue => Ok(Some(Action::Continue)),
            NextAction::Switch => Ok(new.map(Action::Switch)),
        }
    }

    /// Builds the error for an image in a migration that the map does not record, for example because the map was
    /// restored from a backup.
    async fn unrecorded_migration_error(&self, found: &lusd_ceph::Migration) -> Result<Failure> {
        let (disk, name) = (&self.disk, self.disk.lu.name());
        let new = match found.is_destination {
            true => None,
            false => destination(&self.session.cluster, found).await?,
        };
        let new = new.and_then(|pool| ImageSpec::new(pool.name(), pool.namespace(), &found.name).ok());
        let Some(new) = new else { return Ok(image::migrating(&disk.spec)) };
        let first = format!(
            "to have it served from there: {}",
            command!("lus lu reacquire {} --image {}", name, new)
        );
        let then =
            format!("then: {}", command!("rbd migration execute {} && rbd migration commit {}", new, new));
        let why = format!("the data of {name} has moved to image {new}; {first}; {then}");
        Ok(Failure::new(Errno::EBUSY, why))
    }

    /// For an image that already has the destination name, checks that it also uses the requested data pool.
    async fn check_data_pool(&self) -> Result<()> {
        let Some(wanted) = &self.data_pool else { return Ok(()) };
        let (spec, wanted) = (&self.disk.spec, self.find_data_pool(wanted).await?);
        let has = self.disk.with(OpenMode::ReadOnly, async |image| Ok(image.data_pool_id())).await?;
        if has == Some(wanted.id()) {
            return Ok(());
        }
        let pool = wanted.name();
        Err(Failure::invalid(format!(
            "image {spec} has its data in another pool, and an image that goes to '{pool}' needs a new name: {}",
            command!("lus lu migrate {} {} --data-pool {}", spec, format!("{spec}-{pool}"), pool)
        )))
    }

    async fn find_data_pool(&self, pool: &str) -> Result<Pool> {
        image::named_data_pool(&self.session.cluster, pool, self.to.namespace()).await
    }

    /// Checks that no client outside of LUS holds the image's lock.
    async fn check_no_foreign_lock(&self) -> Result<()> {
        let disk = &self.disk;
        let record = self.session.record(&disk.lu.id).await?;
        let locks = image::locks(&disk.pool, &disk.image_id, &disk.map, record.as_ref()).await?;
        let Some(lock) = locks.iter().find(|lock| lock.is_foreign()) else { return Ok(()) };
        let why = format!("image {} is in use by {lock}; stop that client first", disk.spec);
        Err(Failure::new(Errno::EBUSY, why))
    }

    /// Checks that the image can migrate to the destination. If the destination image already exists, its id must equal
    /// `ours`, the id of the image that an earlier run of this migration created.
    async fn check_migratable(&self, ours: Option<&str>) -> Result<()> {
        let (session, disk, spec) = (self.session, &self.disk, &self.disk.spec);
        let pool = self.to.pool();
        let to = image::pool(&session.cluster, &self.to).await?;
        if !init::pool_allows(&session.cluster, pool, "rbd").await? {
            return Err(Failure::invalid(format!(
                "pool '{pool}' is not initialized for RBD; initialize it with: {}",
                command!("rbd pool init {}", pool)
            )));
        }
        if to.image_id(self.to.image()).await?.is_some_and(|id| Some(&id[..]) != ours) {
            let why = format!("image {} already exists: choose another name", self.to);
            return Err(Failure::new(Errno::EEXIST, why));
        }
        let mut places = vec![(PoolNamespace::new(pool, self.to.namespace()), PoolAccess::Images)];
        if let Some(pool) = &self.data_pool {
            self.find_data_pool(pool).await?;
            places.push((PoolNamespace::new(pool, self.to.namespace()), PoolAccess::Images));
        }
        caps::require(session, &disk.map, &places).await?;
        super::schedule::check_unscheduled(&disk.map, &disk.lu.id)?;
        self.check_no_snapshots().await?;
        let chain = disk.chain().await?;
        if chain.parent_is_trashed {
            let flatten = command!("lus lu flatten {}", spec);
            let why = format!(
                "image {spec} cannot migrate, because the snapshot that it reads from was removed; first: {flatten}"
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        image::check_inherited_options(&to, &self.to, (spec, &chain.header)).await?;
        if disk.awaits_new_copy().await? {
            let give_up = command!("rbd image-meta remove {} {}", spec, lusd_safeguards::NEW_COPY_KEY);
            let why = format!(
                "image {spec} is about to be mirrored again, and its copy would not follow; first: {give_up}"
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        disk.with(OpenMode::ReadOnly, async |image| {
            image::check_servable(&disk.pool, image, spec).await?;
            match image.mirror_state().await? {
                MirrorState::Disabled => Ok(()),
                _ => Err(Failure::new(
                    Errno::EBUSY,
                    format!(
                        "image {spec} is mirrored, and its copy would not follow; first: {}",
                        command!("rbd mirror image disable {}", spec)
                    ),
                )),
            }
        })
        .await
    }

    async fn check_no_snapshots(&self) -> Result<()> {
        let entries = self.disk.pool.snapshot_entries(&self.disk.image_id).await?;
        let purge = command!("lus lu snap purge {} --confirm data-loss", self.disk.spec);
        let half_removed = entries.iter().any(lusd_ceph::SnapshotEntry::is_half_removed);
        let half_removed =
            half_removed.then(|| format!("a snapshot whose removal was interrupted; first: {purge}"));
        let Some(snapshots) = family::describe_snapshots(self.session, &self.disk).await?.or(half_removed)
        else {
            return Ok(());
        };
        Err(Failure::new(
            Errno::EBUSY,
            format!("image {} cannot migrate, because it has {snapshots}", self.disk.spec),
        ))
    }

    /// Checks that the destination has enough free space and that the running daemons can write to it. Warns if the
    /// image will leave its data pool.
    async fn preflight(&self, skip_space_check: bool) -> Result<()> {
        let (session, disk) = (self.session, &self.disk);
        if self.to.image() != disk.spec.image() {
            lus_map::check_new_name("image name", self.to.image())?;
        }
        require_pause_support(disk.map.daemons())?;
        let mut pools = vec![image::pool(&session.cluster, &self.to).await?];
        if let Some(pool) = &self.data_pool {
            pools.push(self.find_data_pool(pool).await?);
        }
        let data_pool = &pools[pools.len() - 1];
        if !skip_space_check {
            let demands = [free_space::Demand::copy(disk, data_pool, (Counted::Own, None))];
            let has_space = free_space::require_all(session, "the migration", &demands);
            has_space.await.map_err(|failure| match failure.errno {
                Errno::ENOSPC => Failure::new(
                    failure.errno,
                    failure.message + ", or pass --yes-i-really-mean-it to start anyway",
                ),
                _ => failure,
            })?;
        }
        daemons::require_write_access(session, &disk.lu, &pools).await?;
        let before = image::data_pool(&disk.pool, &disk.chain().await?.header).await?;
        if before.id() != disk.pool.id() && before.id() != data_pool.id() && self.data_pool.is_none() {
            print_stderr(format_args!(
                "{} leaves its data pool '{}'; --data-pool sets one for the new image",
                disk.spec,
                before.name()
            ));
        }
        Ok(())
    }

    /// Runs the migration: pauses host I/O, switches to the new image, copies the data and removes the old image.
    async fn run(&self, client: &MigrationClient, action: Action) -> Result<()> {
        let lu = &self.disk.lu;
        let (from, from_id, from_pool_id) = match &lu.migration {
            Some(migration) => (migration.from.clone(), migration.from_id.clone(), migration.from_pool_id),
            None => {
                let pool_id = u64::try_from(self.disk.pool.id()).ok();
                (self.disk.spec.clone(), self.disk.image_id.clone(), pool_id)
            }
        };
        let (to, data_pool, by) = (self.to.clone(), self.data_pool.clone(), client.addr.clone());
        let migration = Migration { to, data_pool, held: None, from, from_id, from_pool_id, by, abort: None };
        let migration = &migration;
        // Write the LUS map to RADOS directly, without waiting for the daemons to acknowledge the change: any delay
        // here extends the pause of host I/O.
        let claim = |hold| {
            let claim =
                move |map: &LusMap, origin: &Origin| change::lu::migrate(map, origin, lu, migration, hold);
            self.session.store().update(claim)
        };
        let command = migration.command(&lu.name());
        let interruption = Arc::new(Mutex::new(interrupted(&command)));
        let _interrupts = exit_on_signal(&interruption);
        // The signal handler takes the `interruption` mutex before it exits. Hold the mutex while host I/O is paused,
        // so that a signal does not end the command until I/O resumes.
        let mut told = interruption.lock().await;
        if action == Action::Continue {
            claim(false).await?;
        } else {
            require_pause_support(self.disk.map.daemons())?;
            let has_new = matches!(action, Action::Switch(_));
            if has_new {
                // A map that was restored from a backup does not record the previous migrate command, so that command
                // cannot be fenced. In case it was killed, wait for its watch on the image to expire.
                wait_until_closed(&self.disk.pool, &self.disk.image_id, WATCH_EXPIRY).await?;
            }
            let since = Instant::now();
            claim(true).await?;
            let found = match self.switch_image(client, action).await {
                Ok(found) => found,
                // Do not roll back: hosts may have written to the new image.
                Err(failure) if has_new => return Err(with_resume_hint(failure, &command)),
                Err(failure) => return Err(self.revert(client, failure, &command).await),
            };
            let served = async { self.serve(client, found.as_ref()).await?.wait_until_served().await };
            served.await.map_err(|failure| with_resume_hint(failure, &command))?;
            print_stderr(format_args!("hosts waited for {:.1} s", since.elapsed().as_secs_f64()));
        }
        let disk = Disk::of_id(self.session, &lu.id).await?;
        let command = disk.lu.migration.as_ref().map_or(command, |now| now.command(&disk.lu.name()));
        *told = interrupted(&command);
        drop(told);
        self.finish(client, &disk).await.map_err(|failure| with_resume_hint(failure, &command))
    }

    /// Waits until the current image is closed, then creates the new image if needed. Returns the image to switch to,
    /// or `None` if the LU keeps its current one.
    async fn switch_image(&self, client: &MigrationClient, action: Action) -> Result<Option<FoundImage>> {
        let disk = &self.disk;
        disk.wait_until_closed().await?;
        let id = match action {
            Action::Reopen | Action::Continue => return Ok(None),
            Action::Switch(id) => {
                // Hosts may have used the new image, so its metadata must not be replaced as a whole.
                let to = image::pool(&client.cluster, &self.to).await?;
                marks::drop_from_parent((&to, &id), (&disk.pool, &disk.image_id)).await?;
                id
            }
            Action::Prepare => {
                if disk.lu.migration.is_some() {
                    client.undo(&disk.pool, &disk.image_id).await?;
                }
                if self.to == disk.spec {
                    return Ok(None);
                }
                self.prepare(client).await?
            }
        };
        let to = image::pool(&self.session.cluster, &self.to).await?;
        Ok(Some(found_in(&to, &disk.lu, self.to.clone(), id)))
    }

    /// Creates the new image with `rbd_migration_prepare` and returns its id.
    async fn prepare(&self, client: &MigrationClient) -> Result<String> {
        let disk = &self.disk;
        // Check again: a snapshot may have been created since the first check.
        self.check_no_snapshots().await?;
        let (from, to) = (&disk.pool, image::pool(&client.cluster, &self.to).await?);
        // Tag the image with the LU's id. The migration's new image inherits the tag, so it can be matched to the LU
        // even if the LUS map is restored from an older backup.
        set_metadata_locked(from, &disk.image_id, LU_ID_KEY, Some(&disk.lu.id.to_string())).await?;
        let name = current_name(disk).await?;
        from.prepare_migration(&name, &to, self.to.image(), self.data_pool.as_deref()).await?;
        let found = from.migration(&disk.image_id).await?.map(|found| found.id);
        let id = found.ok_or_else(|| failed(&self.to))?;
        // librbd also gives a clone's new image the parent's current metadata, such as the mark of a rollback.
        to.copy_image_metadata(&id, from, &disk.image_id).await?;
        super::reservation::copy_note((from, &disk.image_id), (&to, &id)).await?;
        Ok(id)
    }

    /// Resumes host I/O. If `found` is given, the LU first switches to that image. Returns the LU with the image that
    /// it now uses.
    async fn serve(&self, client: &MigrationClient, found: Option<&FoundImage>) -> Result<Disk> {
        let id = &self.disk.lu.id;
        let served = |map: &LusMap, origin: &Origin| {
            change::lu::resume_during_migration(map, origin, id, &client.addr, found)
        };
        self.session.store().update(served).await?;
        Disk::of_id(self.session, id).await
    }

    /// Serves the LU from its previous image after a failed switch, and adds the outcome to `failure`.
    async fn revert(&self, client: &MigrationClient, mut failure: Failure, command: &str) -> Failure {
        let (disk, name) = (&self.disk, self.disk.lu.name());
        let back = async {
            if disk.has_moved() {
                return self.serve(client, None).await.map(drop);
            }
            client.undo(&disk.pool, &disk.image_id).await?;
            self.serve(client, None).await?;
            self.mark_finished(client).await
        };
        match back.await {
            Ok(()) => failure.message += &format!("; logical unit {name} stays on its current image"),
            Err(other) => {
                failure.message += &format!("; {}", other.message);
                failure = with_resume_hint(failure, command);
            }
        }
        failure
    }

    /// Copies the remaining data to the new image and removes the old image.
    async fn finish(&self, client: &MigrationClient, disk: &Disk) -> Result<()> {
        if let Some(migration) = disk.lu.migration.as_ref().filter(|_| disk.has_moved()) {
            let pool = &disk.pool;
            if let Some(found) = pool.migration(&disk.image_id).await? {
                if found.state != MigrationState::Executed {
                    pool.execute_migration(&current_name(disk).await?, progress("Copying")).await?;
                }
                // A clone that somebody created with `rbd` during the migration still reads from the old image, so
                // reopen the clones.
                daemons::reopen_clones(self.session, &disk.image_id).await?;
                if let Some(old) = destination(&self.session.cluster, &found).await? {
                    ended_luns::carry_over((&old, &migration.from_id), (pool, &disk.image_id)).await?;
                    // The image may have been renamed meanwhile.
                    let name = current_name(disk).await?;
                    pool.commit_migration(&name, progress("Removing the old image")).await?;
                } else {
                    // The old image's pool was deleted after all data had been copied. librbd cannot commit without
                    // that pool, so only remove the migration record from the new image's header.
                    pool.clear_migration(&disk.image_id).await?;
                }
            }
            // The old pool may be removed afterwards, with its notes.
            let map = self.session.map().await?;
            let mappings = map.all_luns().filter(|it| it.lu == disk.lu.id).collect();
            begun_luns::write(self.session, &map, mappings).await?;
            client.remove(migration, &disk.image_id).await?;
        }
        self.mark_finished(client).await
    }

    /// Marks the migration as finished in the map.
    async fn mark_finished(&self, client: &MigrationClient) -> Result<()> {
        let id = &self.disk.lu.id;
        self.session
            .change(|map, origin| change::lu::finish_migration(map, origin, id, &client.addr))
            .await?;
        Ok(())
    }

    /// Builds the success reply, which names the pool that now holds the data.
    async fn done(&self) -> Result<Reply> {
        let disk = Disk::of_id(self.session, &self.disk.lu.id).await?;
        let (name, header) = (&disk.spec, disk.pool.image_header(&disk.image_id, &[]).await?);
        let pool = image::data_pool(&disk.pool, &header).await?.name().to_owned();
        Ok(Reply::done(match family::parent_name(self.session, &header).await? {
            None => format!("logical unit '{name}' has all its data in {pool}"),
            Some(parent) => format!(
                "logical unit '{name}' has its own data in {pool}, and still reads from its parent {parent}; to copy that too: {}",
                command!("lus lu flatten {}", name)
            ),
        }))
    }
}

impl Disk {
    /// Returns true if the LU is migrating and the map already points to the new image.
    fn has_moved(&self) -> bool {
        self.lu.migration.as_ref().is_some_and(|migration| migration.from_id != self.image_id)
    }

    /// Determines from the image headers how the LU's migration can continue. Also returns the new image's id if the
    /// map still points to the old image.
    async fn next_migration_action(&self, session: &Session) -> Result<(NextAction, Option<String>)> {
        let (own, header) = image_state(&self.pool, &self.image_id).await?;
        if self.has_moved() {
            // If the new image is itself the source of another migration, this migration cannot be finished.
            let own = match &header {
                Some(found) if !found.is_destination => ImageState::Migrating(MigrationState::Other),
                _ => own,
            };
            // Until all data has been copied, the new image cannot be read without the old one.
            if header.is_some() && self.pool.image_chain(&self.image_id, &[]).await?.missing.is_some() {
                return Ok((NextAction::Lost, None));
            }
            return Ok((action::from_new(own, self.lu.released), None));
        }
        let Some(found) = header else { return Ok((action::from_old(own, ImageState::Gone), None)) };
        let new = match destination(&session.cluster, &found).await? {
            Some(pool) => client::destination_state(&pool, &found.id, &self.image_id).await?,
            None => ImageState::Gone,
        };
        Ok((action::from_old(own, new), Some(found.id)))
    }

    /// Waits until the daemon that serves the LU has closed the image, after the LU's I/O was paused for a migration.
    /// Fails with EBUSY if any client keeps the image open.
    async fn wait_until_closed(&self) -> Result<()> {
        if wait_until_closed(&self.pool, &self.image_id, CLOSE_TIMEOUT).await? {
            return Ok(());
        }
        let status = command!("rbd status {}", self.spec);
        Err(Failure::new(Errno::EBUSY, format!("image {} is still open somewhere; see: {status}", self.spec)))
    }

    /// Waits until a daemon holds the image's lock.
    async fn wait_until_served(&self) -> Result<()> {
        let deadline = Instant::now() + RELEASE_WAIT;
        while image::lockers(&self.pool, &self.image_id).await?.is_empty() {
            if Instant::now() >= deadline {
                let why = format!("no daemon serves {} yet: 'lus health detail' says why", self.spec);
                return Err(Failure::new(Errno::EBUSY, why));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}

/// Looks up the current name of the LU's image. librbd needs a name, and the one in the map may now belong to another
/// image.
async fn current_name(disk: &Disk) -> Result<String> {
    match disk.pool.find_images(std::slice::from_ref(&disk.image_id)).await?.pop() {
        Some(ImageLocation::Named(name)) => Ok(name),
        _ => Err(Failure::not_found(format!("no such image {}", disk.spec))),
    }
}

/// Fails if a running daemon cannot pause host I/O while the LU switches to the new image, and would report NOT READY
/// instead.
fn require_pause_support<'a>(mut daemons: impl Iterator<Item = &'a DaemonInstance>) -> Result<()> {
    let holds = |daemon: &DaemonInstance| daemon.writer >= MIGRATION_WRITER && daemon.peer.is_some();
    let Some(other) = daemons.find(|daemon| daemon.state.is_up() && !holds(daemon)) else { return Ok(()) };
    let why = match other.peer {
        Some(_) => "has an older version: upgrade it",
        None => "has no address for other daemons: see lus_peer_address",
    };
    let why = format!("lus.{} would tell hosts that the disk is not ready, since it {why}", other.id);
    Err(Failure::new(Errno::ENOTSUP, why))
}

/// Waits up to `wait` until no client has the image open for writing. Returns false on timeout.
async fn wait_until_closed(pool: &Pool, image_id: &str, wait: Duration) -> Result<bool> {
    let (header, deadline) = (Image::header_object_of(image_id), Instant::now() + wait);
    while !pool.list_watchers(&header).await?.is_empty() {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(true)
}

fn failed(to: &ImageSpec) -> Failure {
    Failure::new(
        Errno::EIO,
        format!(
            "the migration to {to} has failed or is being aborted; see: {}",
            command!("rbd status {}", to)
        ),
    )
}

fn lost(name: &LuName, migration: &Migration, has_moved: bool) -> Failure {
    let Migration { from, to, .. } = migration;
    let why = format!("{name} was migrating from {from} to {to}, and one of these images is gone");
    // Of the migration's two images, the one that the LU uses is missing, so the error suggests using the other one.
    let left = if has_moved { from } else { to };
    let first = format!(
        "to have it served from the image that has its data: {}",
        command!("lus lu reacquire {} --image {}", name, left)
    );
    Failure::not_found(format!("{why}; {first}"))
}

/// Returns true if an LU's migration cannot continue because one of its images is missing.
///
/// # Errors
/// Errors from reading the images.
pub(super) async fn is_lost(session: &Session, lu: &Lu) -> Result<bool> {
    Ok(match Disk::of_id(session, &lu.id).await {
        Ok(disk) => disk.next_migration_action(session).await?.0 == NextAction::Lost,
        Err(failure) => failure.errno == Errno::ENOENT,
    })
}

/// Drops an LU's migration from the map if one of its images is missing, which leaves the LU offline, as after
/// `lus lu release`. Returns the updated LU, or the LU unchanged if it is not migrating.
///
/// # Errors
/// EBUSY if the migration can still continue, with the command that resumes it.
pub(super) async fn forget_lost(session: &Session, lu: &Lu) -> Result<Lu> {
    if lu.migration.is_none() {
        return Ok(lu.clone());
    }
    if !is_lost(session, lu).await? {
        change::lu::check_not_migrating(lu)?;
    }
    fence_previous_command(session, lu).await?;
    let changed = session.change(|map, origin| change::lu::abandon_migration(map, origin, lu)).await?;
    changed.map.lu(&lu.id).cloned().ok_or_else(|| no_such_lu(&lu.name()))
}

fn interrupted(command: &str) -> Failure {
    with_resume_hint(Failure::new(Errno::EINTR, "interrupted"), command)
}

fn with_resume_hint(mut failure: Failure, command: &str) -> Failure {
    failure.message += &format!("; to go on: {command}");
    failure
}

#[cfg(test)]
mod tests {
    use lus_map::{Epoch, InstanceState};

    use super::*;
    use crate::testing::{empty, with_daemon};

    #[test]
    fn migration_destination_parses_as_a_pool_or_a_full_image_name() {
        let from = ImageSpec::new("rbd", "team", "web1").unwrap();
        let of = |text: &str| text.parse::<Destination>().map(|to| to.of(&from).unwrap().to_string());
        assert_eq!(of("ssd").unwrap(), "ssd/team/web1");
        assert_eq!(of("ssd/web2").unwrap(), "ssd/web2");
        assert_eq!(of("ssd/blue/web2").unwrap(), "ssd/blue/web2");
        for text in ["", "ram:x", "ssd/", "a/b/c/d", "ssd@x"] {
            assert!(of(text).is_err(), "{text}");
        }
    }

    #[test]
    fn migration_is_refused_if_a_running_daemon_is_too_old_or_has_no_peer_address() {
        let map = with_daemon(&empty(), "a", 1);
        let unlinked = map.daemon(&"a".parse().unwrap()).unwrap();
        assert!(
            require_pause_support([unlinked].into_iter())
                .unwrap_err()
                .message
                .ends_with("see lus_peer_address")
        );
        let new = &DaemonInstance { peer: Some("192.0.2.1:4000".parse().unwrap()), ..unlinked.clone() };
        let old = DaemonInstance { id: "b".parse().unwrap(), writer: 0, ..new.clone() };
        assert_eq!(require_pause_support([new].into_iter()), Ok(()));
        let error = require_pause_support([new, &old].into_iter()).unwrap_err().message;
        assert!(
            error.starts_with("lus.b would") && error.ends_with("an older version: upgrade it"),
            "{error}"
        );
        let down = DaemonInstance { state: InstanceState::Down { down_at: Epoch(9) }, ..old };
        assert_eq!(require_pause_support([new, &down].into_iter()), Ok(()), "down daemons are ignored");
    }
}
