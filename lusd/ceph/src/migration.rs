//! The data of an image goes to another one, in another pool perhaps, while that is used already.
//!
//! ```text
//! prepare: the source goes into the trash, the destination reads from it what it does not have ─► execute: copies the rest ─► commit: removes the source
//! ```
//!
//! The headers of both images say how far it is, and name the other one.

use std::{
    ffi::{c_char, c_int, c_void},
    ptr,
};

use lusd_ceph_sys as sys;

use crate::{
    CreateOptions, Error, Image, Pool, ReadOp, Result,
    admin::{RawOptions, on_progress},
    error::{check, name_cstring},
    turns::blocking_in,
};

/// Where a header object keeps it (`cls_rbd`, `MigrationSpec`).
const KEY: &str = "migration";
/// Version, lowest version and length, before the fields.
const VERSION_BYTES: usize = 6;
/// Bytes of the ids of a snapshot in both images.
const SNAPSHOT_BYTES: usize = 16;

/// How far a migration is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationState {
    /// It was about to begin: nobody can use the destination yet.
    Preparing,
    /// The destination can be used.
    Prepared,
    /// The rest is being copied, or that was interrupted.
    Executing,
    /// All is copied.
    Executed,
    /// It is being aborted, or failed.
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

/// What the header of an image says of its migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// The data comes to this image; else it goes from here.
    pub is_destination: bool,
    /// The number of the other image's pool.
    pub pool_id: i64,
    /// The namespace there; empty for the default one.
    pub namespace: String,
    /// The name that the other image had then.
    pub name: String,
    /// Its id.
    pub id: String,
    /// The bytes that the destination may read from the source.
    pub overlap: u64,
    /// How far it is.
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

/// A text as Ceph stores it: its length in 4 bytes, then itself.
fn text(rest: &mut &[u8]) -> Option<String> {
    let len = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
    String::from_utf8(rest.split_off(..usize::try_from(len).ok()?)?.to_vec()).ok()
}

/// A step of a migration, by librbd.
type Step =
    unsafe extern "C" fn(sys::rados_ioctx_t, *const c_char, sys::librbd_progress_fn_t, *mut c_void) -> c_int;

impl Pool {
    /// What the header of the image with this id says of its migration; none: there is none.
    ///
    /// # Errors
    /// ENOENT for a missing image; [`Error::Malformed`] for a value in no known form.
    pub async fn migration(&self, image_id: &str) -> Result<Option<Migration>> {
        let header = Image::header_object_of(image_id);
        let mut found = self.read(&header, ReadOp::new().omap_vals_by_keys([KEY])).await?;
        let Some(raw) = found.omap.remove(KEY) else { return Ok(None) };
        Migration::decode(&raw).map(Some).ok_or(Error::Malformed { object: header, what: "migration" })
    }

    /// Begins to have an image's data go to a new image: `name` in `to`, with its blocks in `data_pool` if there is one. The image itself goes into the
    /// trash. Takes longer where it has many snapshots.
    ///
    /// # Errors
    /// ENOENT; EEXIST if there is an image of that name; EBUSY while somebody has the image open for writing, or if it has snapshots that cannot go
    /// with it.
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
            options.set(sys::RBD_IMAGE_OPTION_CLONE_FORMAT, crate::snapshot::CLONE_FORMAT)?;
            // SAFETY: live ioctxs and options, terminated names.
            let rc = unsafe {
                sys::rbd_migration_prepare(from.raw(), c_image.as_ptr(), to.raw(), c_name.as_ptr(), options.0)
            };
            check("rbd_migration_prepare", &c_image.to_string_lossy(), rc).map(drop)
        })
        .await
    }

    /// Copies what is missing to an image that is a destination. Whoever has its lock does that, and goes on if this call is interrupted. `progress`
    /// gets (done, total) now and then, on a thread that must not block.
    ///
    /// # Errors
    /// EINVAL unless it is [`Prepared`](MigrationState::Prepared), or [`Executing`](MigrationState::Executing) until somebody was interrupted.
    pub async fn execute_migration(
        &self,
        image: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let step = sys::rbd_migration_execute_with_progress;
        self.migrate("rbd_migration_execute_with_progress", step, image, progress).await
    }

    /// Removes the source of a migration, which is named by either of its images.
    ///
    /// # Errors
    /// EINVAL unless it is [`Executed`](MigrationState::Executed).
    pub async fn commit_migration(
        &self,
        image: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let step = sys::rbd_migration_commit_with_progress;
        self.migrate("rbd_migration_commit_with_progress", step, image, progress).await
    }

    /// Makes an image an ordinary one again that a migration goes to, or comes from. The other one, and where the data is, stay as they are.
    ///
    /// # Errors
    /// ENOENT for a missing image; EINVAL if there is no migration.
    pub async fn clear_migration(&self, image_id: &str) -> Result<()> {
        let (inner, object) =
            (self.inner.clone(), name_cstring("image id", &Image::header_object_of(image_id))?);
        blocking_in(self.id(), "migration_remove", move || {
            // SAFETY: live ioctx, terminated names, nothing goes in or comes out.
            let rc = unsafe {
                let (class, method) = (c"rbd".as_ptr(), c"migration_remove".as_ptr());
                sys::rados_exec(
                    inner.raw(),
                    object.as_ptr(),
                    class,
                    method,
                    ptr::null(),
                    0,
                    ptr::null_mut(),
                    0,
                )
            };
            check("migration_remove", &object.to_string_lossy(), rc).map(drop)
        })
        .await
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
            // SAFETY: live ioctx, terminated name, a callback that takes its argument for what it is, which lives during the call.
            let rc = unsafe { step(inner.raw(), c_image.as_ptr(), callback, arg) };
            check(op, &c_image.to_string_lossy(), rc).map(drop)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of an image with two snapshots, as Ceph 16.2 writes it.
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
    fn both_ends_know_the_other_one() {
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
