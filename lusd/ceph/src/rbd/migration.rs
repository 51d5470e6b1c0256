//! RBD live migration: moves an image's data to a new image, possibly in another pool, while the new image is in use.
//!
//! ```text
//! prepare: moves the source to the trash; the destination reads missing data from the source
//! execute: copies the remaining data to the destination
//! commit:  removes the source
//! ```
//!
//! The header of each image records the migration state and names the other image.

use std::ffi::{c_char, c_int, c_void};

use lusd_ceph_sys as sys;

use crate::{
    CreateOptions, Error, Image, Pool, ReadOp, Result, WriteOp,
    error::{check, name_cstring},
    rados::pool_limit::blocking_in,
    rbd::admin::{RawOptions, on_progress},
};

/// The omap key in an image's header object that holds the migration record (`MigrationSpec` in `cls_rbd`).
const KEY: &str = "migration";
/// Size of the header of Ceph's versioned encoding: version, compat version and length.
const VERSION_BYTES: usize = 6;
/// Size of one entry in a migration record's list of snapshots: the snapshot's id in the source and in the destination.
const SNAPSHOT_BYTES: usize = 16;

/// The state of a live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationState {
    /// The prepare step has not finished, so the destination is not usable yet.
    Preparing,
    /// The destination is usable.
    Prepared,
    /// The remaining data is being copied, or the copy was interrupted.
    Executing,
    /// All data has been copied.
    Executed,
    /// The migration is being aborted or has failed.
    Other,
}

impl MigrationState {
    fn decode(raw: u8) -> Self {
        match raw {
            1 => Self::Preparing,
            2 => Self::Prepared,
            3 => Self::Executing,
            4 => Self::Executed,
            _ => Self::Other,
        }
    }
}

/// The migration record in an image's header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// True if this image is the destination, false if it is the source.
    pub is_destination: bool,
    /// The pool id of the other image in the migration.
    pub pool_id: i64,
    /// The namespace of the other image in the migration; empty for the default one.
    pub namespace: String,
    /// The name that the other image in the migration had when the migration was prepared.
    pub name: String,
    /// The id of the other image in the migration.
    pub id: String,
    /// The number of bytes that the destination may read from the source.
    pub overlap: u64,
    /// The migration's current state.
    pub state: MigrationState,
}

impl Migration {
    pub(crate) fn decode(raw: &[u8]) -> Option<Self> {
        let mut rest = raw.get(VERSION_BYTES..)?;
        let is_destination = rest.split_off_first()? == &2;
        let pool_id = i64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?);
        let [namespace, name, id] = [text(&mut rest)?, text(&mut rest)?, text(&mut rest)?];
        let snapshots = usize::try_from(u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?)).ok()?;
        rest.split_off(..snapshots.checked_mul(SNAPSHOT_BYTES)?)?;
        let overlap = u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?);
        // Two flags come before the state.
        rest.split_off(..2)?;
        let state = MigrationState::decode(*rest.first()?);
        Some(Self { is_destination, pool_id, namespace, name, id, overlap, state })
    }
}

/// Decodes a string in Ceph's encoding: a 4-byte length followed by the bytes.
fn text(rest: &mut &[u8]) -> Option<String> {
    let len = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
    String::from_utf8(rest.split_off(..usize::try_from(len).ok()?)?.to_vec()).ok()
}

/// The signature of librbd's migration functions that report progress.
type Step =
    unsafe extern "C" fn(sys::rados_ioctx_t, *const c_char, sys::librbd_progress_fn_t, *mut c_void) -> c_int;

impl Pool {
    /// Reads the migration record from an image's header. Returns `None` if the image is not migrating.
    ///
    /// # Errors
    /// ENOENT for a missing image; [`Error::Malformed`] for a record that cannot be decoded.
    pub async fn migration(&self, image_id: &str) -> Result<Option<Migration>> {
        let header = Image::header_object_of(image_id);
        let mut found = self.read(&header, ReadOp::new().omap_vals_by_keys([KEY])).await?;
        let Some(raw) = found.omap.remove(KEY) else { return Ok(None) };
        Migration::decode(&raw).map(Some).ok_or(Error::Malformed { object: header, what: "migration" })
    }

    /// Prepares the migration of `image` to a new image `name` in pool `to`, with an optional `data_pool`. The source
    /// moves to the trash. The time this takes grows with the number of snapshots.
    ///
    /// # Errors
    /// ENOENT; EEXIST if the destination name is taken; EBUSY while a client has the image open for writing, or if it
    /// has snapshots that cannot be migrated.
    pub async fn prepare_migration(
        &self,
        image: &str,
        to: &Pool,
        name: &str,
        data_pool: Option<&str>,
    ) -> Result<()> {
        let (from, to) = (self.inner.clone(), to.inner.clone());
        let (c_image, c_name) = (name_cstring("image name", image)?, name_cstring("image name", name)?);
        let options = CreateOptions { data_pool: data_pool.map(str::to_owned), ..CreateOptions::default() };
        blocking_in(self.id(), "rbd_migration_prepare", move || {
            let options = RawOptions::new(&options)?;
            // The destination of a clone is a clone, too. By default librbd may choose format 1, which needs a protected snapshot.
            options.set(sys::RBD_IMAGE_OPTION_CLONE_FORMAT, crate::rbd::snapshot::CLONE_FORMAT)?;
            // SAFETY: both ioctxs and the options are live, and the names are NUL-terminated.
            let rc = unsafe {
                sys::rbd_migration_prepare(from.raw(), c_image.as_ptr(), to.raw(), c_name.as_ptr(), options.0)
            };
            check("rbd_migration_prepare", &c_image.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Copies the remaining data to a migration's destination image. The lock owner does the copy and continues if this
    /// call is interrupted. `progress` is called periodically with (done, total) and must not block.
    ///
    /// # Errors
    /// EINVAL unless the state is [`Prepared`](MigrationState::Prepared), or [`Executing`](MigrationState::Executing)
    /// after an interruption.
    pub async fn execute_migration(
        &self,
        image: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let step = sys::rbd_migration_execute_with_progress;
        self.migrate("rbd_migration_execute_with_progress", step, image, progress).await
    }

    /// Commits a migration, which removes its source. `image` may name the source or the destination.
    ///
    /// # Errors
    /// EINVAL unless the state is [`Executed`](MigrationState::Executed).
    pub async fn commit_migration(
        &self,
        image: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let step = sys::rbd_migration_commit_with_progress;
        self.migrate("rbd_migration_commit_with_progress", step, image, progress).await
    }

    /// Removes the migration record from the header of a source or destination image. The other image and all data are
    /// left unchanged.
    ///
    /// # Errors
    /// ENOENT for a missing image; EINVAL if there is no migration.
    pub async fn clear_migration(&self, image_id: &str) -> Result<()> {
        let remove = WriteOp::new().exec(c"rbd", c"migration_remove", Vec::new());
        self.write(&Image::header_object_of(image_id), remove).await.map(drop)
    }

    async fn migrate(
        &self,
        op: &'static str,
        step: Step,
        image: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let (inner, c_image) = (self.inner.clone(), name_cstring("image name", image)?);
        blocking_in(self.id(), op, move || {
            let mut progress = progress;
            let (callback, arg) = on_progress(&mut progress);
            // SAFETY: the ioctx is live and the name is NUL-terminated. `arg` has the type that the callback expects
            // and outlives the call.
            let rc = unsafe { step(inner.raw(), c_image.as_ptr(), callback, arg) };
            check(op, &c_image.to_string_lossy(), rc).map(drop)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes the migration header of an image with two snapshots, as Ceph 16.2 does. `kind` is 1 for the source image
    /// and 2 for the destination. `state` is librbd's number for the migration state.
    fn encoded(kind: u8, state: u8) -> Vec<u8> {
        let mut body = vec![kind];
        body.extend(7i64.to_le_bytes());
        for text in ["blue", "web1", "12ab"] {
            body.extend((text.len() as u32).to_le_bytes());
            body.extend(text.as_bytes());
        }
        body.extend(2u32.to_le_bytes());
        body.extend([9; 2 * SNAPSHOT_BYTES]);
        body.extend((1u64 << 30).to_le_bytes());
        body.extend([0, 1, state]);
        body.extend(0u32.to_le_bytes());
        let mut raw = vec![3, 1];
        raw.extend((body.len() as u32).to_le_bytes());
        raw.extend(body);
        raw
    }

    #[test]
    fn migration_header_is_decoded_for_source_and_destination() {
        for (kind, is_destination) in [(1, false), (2, true)] {
            let found = Migration::decode(&encoded(kind, 3)).unwrap();
            assert_eq!(
                (found.is_destination, found.pool_id, &found.namespace[..], &found.name[..], &found.id[..]),
                (is_destination, 7, "blue", "web1", "12ab")
            );
            assert_eq!((found.overlap, found.state), (1 << 30, MigrationState::Executing));
        }
        let raw = encoded(1, 4);
        for len in 0..raw.len() - 4 {
            assert_eq!(Migration::decode(&raw[..len]), None, "{len}");
        }
    }
}
