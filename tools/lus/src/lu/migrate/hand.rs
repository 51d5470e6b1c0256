//! The steps of a migration that change images, and the fence of an earlier command.
//!
//! They run in the RADOS client of the command's [operation], which the migration's record in the map names.

use lus_map::{ClientAddr, Lu, Migration, command};
use lusd_ceph::{Cluster, Errno, MigrationState, Pool, TrashedBy, Whereabouts};

use super::way::{End, may_undo};
use crate::error::{Failure, Result};
use crate::lu::progress::progress;
use crate::lu::{image, operation};
use crate::session::Session;

/// The RADOS client of the command.
pub(super) struct Hand {
    /// The client.
    pub(super) cluster: Cluster,
    /// Its address.
    pub(super) addr: ClientAddr,
}

impl Hand {
    /// The client of a session's operation.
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

    /// Gives an image its name back whose migration did not come so far that anybody could open the new one, and removes what there is of that.
    ///
    /// # Errors
    /// EEXIST if another image has its name by now; EBUSY, before anything is changed, if hosts may have written to the new one.
    pub(super) async fn undo(&self, pool: &Pool, image_id: &str) -> Result<()> {
        if let Some(found) = pool.migration(image_id).await? {
            let to = destination(&self.cluster, &found).await?;
            let new = match &to {
                Some(to) => new_end(to, &found.id, image_id).await?,
                None => End::Gone,
            };
            if !may_undo(found.state, new) {
                let why = format!("image {}, of id {}, may have newer data, and stays", found.name, found.id);
                return Err(Failure::new(Errno::EBUSY, why));
            }
            if let Some(to) = to {
                if matches!(new, End::Part(_)) {
                    to.clear_migration(&found.id).await?;
                }
                // It is made under its name first, and in the directory then.
                if to.image_id(&found.name).await?.is_none_or(|id| id == found.id) {
                    ignore_missing(to.remove_image(&found.name, |_, _| {}).await)?;
                }
            }
            pool.clear_migration(image_id).await?;
        }
        Ok(pool.restore_migrated(image_id).await?)
    }

    /// Removes the image that a unit's data came from, however far that is. All data is in `image_id`.
    ///
    /// # Errors
    /// EBUSY for an image that does not say so.
    pub(super) async fn remove(&self, migration: &Migration, image_id: &str) -> Result<()> {
        let (from, id) = (&migration.from, &migration.from_id);
        let pool = match image::pool_numbered(&self.cluster, migration.from_pool_id, from).await {
            Err(failure) if failure.errno == Errno::ENOENT => return Ok(()),
            pool => pool?,
        };
        match pool.find_images(std::slice::from_ref(id)).await?.pop() {
            Some(Whereabouts::Trash { by: TrashedBy::Migration | TrashedBy::Removal, .. }) => {}
            Some(Whereabouts::Gone) | None => return Ok(()),
            Some(Whereabouts::Named(_) | Whereabouts::Trash { .. }) => return Err(unknown(migration)),
        }
        match pool.migration(id).await {
            Ok(None) => {}
            Ok(Some(found)) if found.state == MigrationState::Executed && found.id == image_id => {
                // Without a header it would look like one that never went anywhere.
                pool.doom_migrated(id).await?;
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
    let why = format!("somebody changed the old image {from}, of id {from_id}, and it stays");
    Failure::new(Errno::EBUSY, format!("{why}; see: {}", command!("rbd trash ls --all {}", from.pool())))
}

pub(super) fn ignore_missing(done: lusd_ceph::Result<()>) -> lusd_ceph::Result<()> {
    done.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// The pool that an image's data goes to; none: it is gone.
///
/// # Errors
/// What opening it gives.
pub(super) async fn destination(cluster: &Cluster, found: &lusd_ceph::Migration) -> Result<Option<Pool>> {
    match cluster.pool_by_id(found.pool_id, Some(&found.namespace)).await {
        Err(error) if error.is_not_found() => Ok(None),
        pool => Ok(Some(pool?)),
    }
}

/// What there is of an image, and what its header says of a migration.
///
/// # Errors
/// What reading gives.
pub(super) async fn end(pool: &Pool, image_id: &str) -> Result<(End, Option<lusd_ceph::Migration>)> {
    let found = match pool.migration(image_id).await {
        Err(error) if error.is_not_found() => return Ok((End::Gone, None)),
        found => found?,
    };
    let state = found.as_ref().map(|found| found.state);
    let end = match pool.find_images(&[image_id.to_owned()]).await?.pop() {
        Some(Whereabouts::Trash { by: TrashedBy::Removal, .. }) => End::Gone,
        _ => state.map_or(End::Whole, End::Part),
    };
    Ok((end, found))
}

/// What there is of the image that the data of the image `from` goes to.
///
/// # Errors
/// What reading its header gives.
pub(super) async fn new_end(pool: &Pool, image_id: &str, from: &str) -> Result<End> {
    match pool.migration(image_id).await {
        Err(error) if error.is_not_found() => Ok(End::Gone),
        found => Ok(match found? {
            None => End::Whole,
            Some(found) if found.is_destination && found.id == from => End::Part(found.state),
            Some(_) => End::Part(MigrationState::Other),
        }),
    }
}

/// Fences an earlier command that migrated `lu`.
///
/// # Errors
/// EBUSY while that command is running.
pub(super) async fn end_others(session: &Session, lu: &Lu) -> Result<()> {
    let own = Hand::of(session)?.addr;
    let Some(migration) = lu.migration.as_ref().filter(|migration| migration.by != own) else {
        return Ok(());
    };
    if session.records().silent_commands(lu, vec![migration.by.clone()]).await?.is_empty() {
        let why =
            format!("another command migrates {}, through the RADOS client {}", lu.name(), migration.by);
        return Err(Failure::new(Errno::EBUSY, why));
    }
    operation::fence(session, &migration.by).await
}
