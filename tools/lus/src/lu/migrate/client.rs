//! The migration steps that modify images, and the fencing of an earlier migrate command.
//!
//! These steps use the RADOS client of the command's operation, whose address is in the map's migration record.

use lus_map::{ClientAddr, Lu, Migration, command};
use lusd_ceph::{Cluster, Errno, ImageLocation, MigrationState, Pool, TrashSource};

use super::action::{ImageState, may_undo};
use crate::cli::error::{Failure, Result};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::progress::progress;
use crate::lu::takeover;

/// The RADOS client through which a migrate command modifies images.
pub(super) struct MigrationClient {
    /// The cluster connection.
    pub(super) cluster: Cluster,
    /// The client's address, by which the command can be fenced.
    pub(super) addr: ClientAddr,
}

impl MigrationClient {
    /// Returns the separate RADOS client that was connected for the running migrate command.
    ///
    /// # Errors
    /// As [`Session::claimed`].
    pub(super) fn of(session: &Session) -> Result<Self> {
        let addr = session
            .claimed()?
            .addr
            .clone()
            .ok_or_else(|| Failure::new(Errno::EIO, "the operation has no client"))?;
        Ok(Self { cluster: session.cluster.clone(), addr })
    }

    /// Undoes a migration whose new image was never opened: removes the remains of the new image and restores the old
    /// image from the trash.
    ///
    /// # Errors
    /// EEXIST if another image has taken the old name; EBUSY, before anything is changed, if hosts may have written to
    /// the new image.
    pub(super) async fn undo(&self, pool: &Pool, image_id: &str) -> Result<()> {
        if let Some(found) = pool.migration(image_id).await? {
            let to = destination(&self.cluster, &found).await?;
            let new = match &to {
                Some(to) => destination_state(to, &found.id, image_id).await?,
                None => ImageState::Gone,
            };
            if !may_undo(found.state, new) {
                let why =
                    format!("image {} (id {}) may have newer data and was not removed", found.name, found.id);
                return Err(Failure::new(Errno::EBUSY, why));
            }
            if let Some(to) = to {
                if matches!(new, ImageState::Migrating(_)) {
                    to.clear_migration(&found.id).await?;
                }
                // librbd creates the image before it adds the `rbd_directory` entry, so remove the image even if that
                // entry is missing.
                if to.image_id(&found.name).await?.is_none_or(|id| id == found.id) {
                    ignore_missing(to.remove_image(&found.name, |_, _| {}).await)?;
                }
            }
            pool.clear_migration(image_id).await?;
        }
        Ok(pool.restore_migrated(image_id).await?)
    }

    /// Removes the source image of a finished migration, resuming an interrupted removal. `image_id` is the
    /// destination, which holds all data.
    ///
    /// # Errors
    /// EBUSY if the source's trash entry or header does not confirm that the migration to `image_id` has finished.
    pub(super) async fn remove(&self, migration: &Migration, image_id: &str) -> Result<()> {
        let (from, id) = (&migration.from, &migration.from_id);
        let pool = match image::pool_by_id_or_name(&self.cluster, migration.from_pool_id, from).await {
            Err(failure) if failure.errno == Errno::ENOENT => return Ok(()),
            pool => pool?,
        };
        match pool.find_images(std::slice::from_ref(id)).await?.pop() {
            Some(ImageLocation::Trash { by: TrashSource::Migration | TrashSource::Removal, .. }) => {}
            Some(ImageLocation::Gone) | None => return Ok(()),
            Some(ImageLocation::Named(_) | ImageLocation::Trash { .. }) => return Err(unknown(migration)),
        }
        match pool.migration(id).await {
            Ok(None) => {}
            Ok(Some(found)) if found.state == MigrationState::Executed && found.id == image_id => {
                // Mark the trash entry as being removed before clearing the migration record. Otherwise an interruption
                // would leave an image that looks as if it had never been migrated.
                pool.mark_source_removing(id).await?;
                pool.clear_migration(id).await?;
            }
            Ok(Some(_)) => return Err(unknown(migration)),
            Err(error) => ignore_missing(Err(error))?,
        }
        Ok(ignore_missing(pool.remove_trashed(id, progress("Removing the old image")).await)?)
    }
}

fn unknown(migration: &Migration) -> Failure {
    let Migration { from, from_id, .. } = migration;
    let why = format!("the old image {from} (id {from_id}) was changed outside of LUS and was not removed");
    Failure::new(Errno::EBUSY, format!("{why}; see: {}", command!("rbd trash ls --all {}", from.pool())))
}

pub(super) fn ignore_missing(done: lusd_ceph::Result<()>) -> lusd_ceph::Result<()> {
    done.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// Opens the pool of the other image in a migration record. Returns `None` if that pool was deleted.
///
/// # Errors
/// Any other error from opening the pool.
pub(super) async fn destination(cluster: &Cluster, found: &lusd_ceph::Migration) -> Result<Option<Pool>> {
    match cluster.pool_by_id(found.pool_id, Some(&found.namespace)).await {
        Err(error) if error.is_not_found() => Ok(None),
        pool => Ok(Some(pool?)),
    }
}

/// Returns an image's state and the migration record in its header.
///
/// # Errors
/// Read errors.
pub(super) async fn image_state(
    pool: &Pool,
    image_id: &str,
) -> Result<(ImageState, Option<lusd_ceph::Migration>)> {
    let found = match pool.migration(image_id).await {
        Err(error) if error.is_not_found() => return Ok((ImageState::Gone, None)),
        found => found?,
    };
    let state = found.as_ref().map(|found| found.state);
    let end = match pool.find_images(&[image_id.to_owned()]).await?.pop() {
        Some(ImageLocation::Trash { by: TrashSource::Removal, .. }) => ImageState::Gone,
        _ => state.map_or(ImageState::Standalone, ImageState::Migrating),
    };
    Ok((end, found))
}

/// Returns the state of image `image_id`, which is expected to be the migration destination of image `from`.
///
/// # Errors
/// Errors from reading its header.
pub(super) async fn destination_state(pool: &Pool, image_id: &str, from: &str) -> Result<ImageState> {
    match pool.migration(image_id).await {
        Err(error) if error.is_not_found() => Ok(ImageState::Gone),
        found => Ok(match found? {
            None => ImageState::Standalone,
            Some(found) if found.is_destination && found.id == from => ImageState::Migrating(found.state),
            Some(_) => ImageState::Migrating(MigrationState::Other),
        }),
    }
}

/// Blocklists the RADOS client of an earlier, interrupted migrate command for `lu`, if there is one.
///
/// # Errors
/// EBUSY if the earlier command is still running.
pub(super) async fn fence_previous_command(session: &Session, lu: &Lu) -> Result<()> {
    let own = MigrationClient::of(session)?.addr;
    let Some(migration) = lu.migration.as_ref().filter(|migration| migration.by != own) else {
        return Ok(());
    };
    if session.records().unresponsive_commands(lu, vec![migration.by.clone()]).await?.is_empty() {
        let why =
            format!("another command migrates {}, through the RADOS client {}", lu.name(), migration.by);
        return Err(Failure::new(Errno::EBUSY, why));
    }
    takeover::fence_command(session, &migration.by).await
}
