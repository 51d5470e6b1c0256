//! Where images are: by their ids, which they keep when they are renamed or put into the trash.

use std::collections::BTreeMap;
use std::ffi::{c_char, c_int};

use bytes::Bytes;

use crate::{
    Cluster, Errno, Error, Pool, ReadOp, Result, WriteOp,
    error::{blocking, check, name_cstring},
    turns::blocking_in,
};
use lusd_ceph_sys as sys;

/// Maps names of images to ids and back, in each namespace of a pool.
const DIRECTORY: &str = "rbd_directory";
/// Lists what is in the trash.
const TRASH: &str = "rbd_trash";
/// Lists the mirrored images.
const MIRRORING: &str = "rbd_mirroring";
/// Ids that are looked for in one operation; an OSD gives no more than 1024 values at once.
const IDS_AT_ONCE: usize = 512;
/// Room for the name of a pool, with its end.
const POOL_NAME_MAX_BYTES: usize = 1024;
/// Version, lowest version and length, before the fields of what is stored with a version.
const VERSION_BYTES: usize = 6;

/// Who put an image into the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrashedBy {
    /// Somebody, who may restore it.
    User,
    /// A migration: its data moves to another image.
    Migration,
    /// Its removal has begun: some of its data may be gone.
    Removal,
    /// Something else.
    Other,
}

/// What a pool knows of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// It has this name.
    Named(String),
    /// It is in the trash, and had this name.
    Trash {
        /// The name.
        name: String,
        /// Who put it there.
        by: TrashedBy,
    },
    /// It is not there.
    Gone,
}

impl Pool {
    /// Where the images of these ids are, in the same order. Reads two objects, however many ids there are.
    ///
    /// # Errors
    /// What the cluster says; [`Error::Malformed`] for values in no known form.
    pub async fn find_images(&self, ids: &[String]) -> Result<Vec<Whereabouts>> {
        let mut found = Vec::with_capacity(ids.len());
        for ids in ids.chunks(IDS_AT_ONCE) {
            let keys: Vec<String> = ids.iter().map(|id| format!("id_{id}")).collect();
            let names = self.values(DIRECTORY, &keys).await?;
            let lost: Vec<String> = keys.iter().filter(|key| !names.contains_key(*key)).cloned().collect();
            let trash = if lost.is_empty() { BTreeMap::new() } else { self.values(TRASH, &lost).await? };
            for key in &keys {
                found.push(match (names.get(key), trash.get(key)) {
                    (Some(raw), _) => Whereabouts::Named(text(raw).ok_or_else(|| malformed(DIRECTORY))?),
                    (None, Some(raw)) => trashed(raw).ok_or_else(|| malformed(TRASH))?,
                    (None, None) => Whereabouts::Gone,
                });
            }
        }
        Ok(found)
    }

    /// The id of the image that has this name; none if there is no such image.
    ///
    /// # Errors
    /// As [`find_images`](Self::find_images).
    pub async fn image_id(&self, name: &str) -> Result<Option<String>> {
        let key = format!("name_{name}");
        let found = self.values(DIRECTORY, std::slice::from_ref(&key)).await?;
        found.get(&key).map(|raw| text(raw).ok_or_else(|| malformed(DIRECTORY))).transpose()
    }

    /// Returns those of the images that have mirroring enabled.
    ///
    /// # Errors
    /// The errors of RADOS.
    pub async fn mirrored_images(&self, ids: &[String]) -> Result<Vec<String>> {
        let mut mirrored = Vec::new();
        for ids in ids.chunks(IDS_AT_ONCE) {
            let keys: Vec<String> = ids.iter().map(|id| format!("image_{id}")).collect();
            let found = self.values(MIRRORING, &keys).await?;
            mirrored.extend(found.keys().filter_map(|key| key.strip_prefix("image_")).map(str::to_owned));
        }
        Ok(mirrored)
    }

    async fn values(&self, object: &str, keys: &[String]) -> Result<BTreeMap<String, Bytes>> {
        match self.read(object, ReadOp::new().omap_vals_by_keys(keys)).await {
            Ok(reply) => Ok(reply.omap),
            Err(error) if error.is_not_found() => Ok(BTreeMap::new()),
            Err(error) => Err(error),
        }
    }

    /// Gives an image another name. Whoever has it open goes on.
    ///
    /// # Errors
    /// ENOENT; EEXIST if another image has that name.
    pub async fn rename_image(&self, from: &str, to: &str) -> Result<()> {
        let (inner, c_to) = (self.inner.clone(), name_cstring("image name", to)?);
        self.named("rbd_rename", from, move |from| {
            // SAFETY: live ioctx, terminated names.
            unsafe { sys::rbd_rename(inner.raw(), from, c_to.as_ptr()) }
        })
        .await
    }

    /// Puts an image into the trash, from where it can be restored until somebody purges that.
    ///
    /// # Errors
    /// ENOENT; EBUSY while somebody has it open for writing.
    pub async fn trash_image(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        // SAFETY: live ioctx, terminated name.
        self.named("rbd_trash_move", name, move |name| unsafe { sys::rbd_trash_move(inner.raw(), name, 0) })
            .await
    }

    /// Takes an image out of the trash, under `name`.
    ///
    /// # Errors
    /// ENOENT; EEXIST if another image has that name.
    pub async fn restore_image(&self, image_id: &str, name: &str) -> Result<()> {
        let (inner, c_name) = (self.inner.clone(), name_cstring("image name", name)?);
        self.named("rbd_trash_restore", image_id, move |id| {
            // SAFETY: live ioctx, terminated id and name.
            unsafe { sys::rbd_trash_restore(inner.raw(), id, c_name.as_ptr()) }
        })
        .await
    }

    /// Takes an image out of the trash that a migration was putting there, under the name that it had. Does nothing for one that is not there.
    ///
    /// # Errors
    /// EEXIST if another image has that name; [`Error::Malformed`] for an entry in no known form.
    pub async fn restore_migrated(&self, image_id: &str) -> Result<()> {
        let key = format!("id_{image_id}");
        let Some(raw) = self.values(TRASH, std::slice::from_ref(&key)).await?.remove(&key) else {
            return Ok(());
        };
        let Some(Whereabouts::Trash { name, by }) = trashed(&raw) else { return Err(malformed(TRASH)) };
        if by == TrashedBy::Migration {
            // librbd restores only what a user has put there, to the end.
            self.change_trashed(&key, &raw, of_user(&raw)).await?;
        }
        self.restore_image(image_id, &name).await
    }

    /// Notes that an image which a migration put into the trash is being removed: from now on it does not [come back](Self::restore_migrated). Does
    /// nothing for one that is not there.
    ///
    /// # Errors
    /// [`Error::Malformed`] for an entry in no known form.
    pub async fn doom_migrated(&self, image_id: &str) -> Result<()> {
        let key = format!("id_{image_id}");
        let Some(raw) = self.values(TRASH, std::slice::from_ref(&key)).await?.remove(&key) else {
            return Ok(());
        };
        match trashed(&raw).ok_or_else(|| malformed(TRASH))? {
            Whereabouts::Trash { by: TrashedBy::Migration, .. } => {
                self.change_trashed(&key, &raw, of_removal(&raw)).await
            }
            _ => Ok(()),
        }
    }

    /// Changes an entry of the trash, if it is still as it was read.
    async fn change_trashed(&self, key: &str, raw: &Bytes, new: Vec<u8>) -> Result<()> {
        let entry = WriteOp::new().omap_cmp_eq(key, raw.clone());
        self.write(TRASH, entry.omap_set([(key, new)])).await.map(drop)
    }

    /// A call about the image of this name or id.
    async fn named(
        &self,
        op: &'static str,
        image: &str,
        call: impl FnOnce(*const c_char) -> c_int + Send + 'static,
    ) -> Result<()> {
        let c_image = name_cstring("image", image)?;
        blocking_in(self.id(), op, move || {
            check(op, &c_image.to_string_lossy(), call(c_image.as_ptr())).map(drop)
        })
        .await
    }

    /// Removes an image that is in the trash, with its data, however far an earlier removal came. `progress` gets (done, total) now and then, on a
    /// thread that must not block.
    ///
    /// # Errors
    /// ENOENT; EBUSY while somebody has it open for writing; ENOTEMPTY if it has snapshots.
    pub async fn remove_trashed(
        &self,
        image_id: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let inner = self.inner.clone();
        let c_id = name_cstring("image id", image_id)?;
        blocking_in(self.id(), "rbd_trash_remove_with_progress", move || {
            let mut progress = progress;
            let (callback, arg) = crate::admin::on_progress(&mut progress);
            // SAFETY: live ioctx, terminated id, a callback that takes its argument for what it is, which lives during the call.
            let rc = unsafe {
                sys::rbd_trash_remove_with_progress(inner.raw(), c_id.as_ptr(), true, callback, arg)
            };
            check("rbd_trash_remove_with_progress", &c_id.to_string_lossy(), rc).map(drop)
        })
        .await
    }
}

impl Cluster {
    /// Opens a pool by its [number](Pool::id), whatever it is called now.
    ///
    /// # Errors
    /// ENOENT if there is no such pool any more.
    pub async fn pool_by_id(&self, id: i64, namespace: Option<&str>) -> Result<Pool> {
        let inner = self.inner.clone();
        let name = blocking("rados_pool_reverse_lookup", move || {
            let mut buf = [0u8; POOL_NAME_MAX_BYTES];
            // SAFETY: live, connected handle, `buf` has that many writable bytes.
            let rc = unsafe {
                sys::rados_pool_reverse_lookup(inner.raw(), id, buf.as_mut_ptr().cast(), buf.len())
            };
            check("rados_pool_reverse_lookup", &id.to_string(), rc)?;
            crate::cluster::text(&buf)
                .ok_or_else(|| Error::Malformed { object: id.to_string(), what: "pool name" })
        })
        .await?;
        let pool = self.pool(&name, namespace).await?;
        // The name may have gone to another pool in between.
        if pool.id() == id { Ok(pool) } else { Err(no_such_pool(id)) }
    }
}

fn no_such_pool(id: i64) -> Error {
    Error::Os { op: "rados_pool_reverse_lookup", object: id.to_string(), errno: Errno::ENOENT }
}

fn malformed(object: &str) -> Error {
    Error::Malformed { object: object.into(), what: "entry of an image" }
}

/// A text as Ceph stores it: its length in 4 bytes, then itself.
fn text(raw: &[u8]) -> Option<String> {
    let (len, rest) = raw.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    String::from_utf8(rest.get(..len)?.to_vec()).ok()
}

/// `TrashImageSpec`: who put it there, in a byte, then its name. What follows is not wanted.
fn trashed(raw: &[u8]) -> Option<Whereabouts> {
    let (by, rest) = raw.get(VERSION_BYTES..)?.split_first()?;
    let by = match by {
        0 => TrashedBy::User,
        2 => TrashedBy::Migration,
        3 => TrashedBy::Removal,
        _ => TrashedBy::Other,
    };
    Some(Whereabouts::Trash { name: text(rest)?, by })
}

/// The same entry, as a user makes it: who put it there is the first field, and how far that is the last one.
fn of_user(raw: &[u8]) -> Vec<u8> {
    let mut entry = raw.to_vec();
    if let [_, _, _, _, _, _, by, .., state] = &mut entry[..] {
        (*by, *state) = (0, 0);
    }
    entry
}

/// The same entry, as a removal makes it.
fn of_removal(raw: &[u8]) -> Vec<u8> {
    let mut entry = raw.to_vec();
    if let Some(by) = entry.get_mut(VERSION_BYTES) {
        *by = 3;
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_every_length() {
        let raw = b"\x02\x01\x1c\0\0\0\x03\x02\0\0\0a1rest";
        assert_eq!(trashed(raw), Some(Whereabouts::Trash { name: "a1".into(), by: TrashedBy::Removal }));
        assert_eq!(text(b"\x02\0\0\0a1"), Some("a1".into()));
        for len in 0..13 {
            assert_eq!(trashed(&raw[..len]), None, "{len}");
        }
        assert_eq!(text(b"\xff\xff\xff\xffa1"), None);
        assert_eq!(text(b"\x01\0\0\0\xff"), None, "no text");
    }
}
