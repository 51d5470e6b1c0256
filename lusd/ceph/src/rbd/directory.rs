//! Looking up images by id, which survives a rename or a move to the trash; renaming and trash operations.

use std::collections::BTreeMap;
use std::ffi::{c_char, c_int};

use bytes::Bytes;

use crate::{
    Cluster, Errno, Error, Pool, ReadOp, Result, WriteOp,
    error::{check, name_cstring},
    rados::pool_limit::{Service, blocking, blocking_in},
};
use lusd_ceph_sys as sys;

/// The object that maps image names to ids and back, in each namespace of a pool.
const DIRECTORY: &str = "rbd_directory";
/// The object that lists the images in the trash.
const TRASH: &str = "rbd_trash";
/// The object that lists a pool's namespaces.
const NAMESPACES: &str = "rbd_namespace";
/// The object that lists the mirrored images.
pub const MIRRORING: &str = "rbd_mirroring";
/// Number of ids looked up per operation. An OSD returns at most 1024 omap values at a time.
const LOOKUP_BATCH: usize = 512;
/// Buffer size for a pool name, including the NUL.
const POOL_NAME_MAX_BYTES: usize = 1024;
/// Size of the header of Ceph's versioned encoding: version, compat version and length.
const VERSION_BYTES: usize = 6;

/// The reason an image was moved to the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrashSource {
    /// A user moved the image there and may restore it.
    User,
    /// The image is the source of a live migration.
    Migration,
    /// The image is being removed, and some of its data may be gone.
    Removal,
    /// Any other source, such as mirroring.
    Other,
}

/// The result of looking up an image id in a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageLocation {
    /// The image exists under this name.
    Named(String),
    /// The image is in the trash.
    Trash {
        /// The image's name before it was moved to the trash.
        name: String,
        /// The reason it was moved to the trash.
        by: TrashSource,
    },
    /// The image does not exist.
    Gone,
}

impl Pool {
    /// Looks up images by id and returns the results in the same order. Reads only the directory and trash objects.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an entry that cannot be decoded.
    pub async fn find_images(&self, ids: &[String]) -> Result<Vec<ImageLocation>> {
        let mut found = Vec::with_capacity(ids.len());
        for ids in ids.chunks(LOOKUP_BATCH) {
            let keys: Vec<String> = ids.iter().map(|id| format!("id_{id}")).collect();
            let names = self.values(DIRECTORY, &keys).await?;
            let lost: Vec<String> = keys.iter().filter(|key| !names.contains_key(*key)).cloned().collect();
            let trash = if lost.is_empty() { BTreeMap::new() } else { self.values(TRASH, &lost).await? };
            for key in &keys {
                found.push(match (names.get(key), trash.get(key)) {
                    (Some(raw), _) => ImageLocation::Named(text(raw).ok_or_else(|| malformed(DIRECTORY))?),
                    (None, Some(raw)) => decode_trash_entry(raw).ok_or_else(|| malformed(TRASH))?,
                    (None, None) => ImageLocation::Gone,
                });
            }
        }
        Ok(found)
    }

    /// Returns the id of the image named `name`, or `None` if there is no such image.
    ///
    /// # Errors
    /// As [`find_images`](Self::find_images).
    pub async fn image_id(&self, name: &str) -> Result<Option<String>> {
        let key = format!("name_{name}");
        let found = self.values(DIRECTORY, std::slice::from_ref(&key)).await?;
        found.get(&key).map(|raw| text(raw).ok_or_else(|| malformed(DIRECTORY))).transpose()
    }

    /// Returns the subset of `ids` that have mirroring enabled.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn mirrored_images(&self, ids: &[String]) -> Result<Vec<String>> {
        let mut mirrored = Vec::new();
        for ids in ids.chunks(LOOKUP_BATCH) {
            let keys: Vec<String> = ids.iter().map(|id| format!("image_{id}")).collect();
            let found = self.values(MIRRORING, &keys).await?;
            mirrored.extend(found.keys().filter_map(|key| key.strip_prefix("image_")).map(str::to_owned));
        }
        Ok(mirrored)
    }

    /// Returns the global ID of an image, or `None` if it is not mirrored.
    ///
    /// # Errors
    /// As [`find_images`](Self::find_images).
    pub async fn mirror_id(&self, image_id: &str) -> Result<Option<String>> {
        let found = self.values(MIRRORING, &[format!("image_{image_id}")]).await?;
        let decode =
            |raw: &Bytes| raw.get(VERSION_BYTES..).and_then(text).ok_or_else(|| malformed(MIRRORING));
        found.values().next().map(decode).transpose()
    }

    /// Lists the RBD namespaces of the pool. `self` must be in the default namespace.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn namespaces(&self) -> Result<Vec<String>> {
        const PREFIX: &str = "name_";
        let keys = match self.snapshot(NAMESPACES, PREFIX).await {
            Err(error) if error.is_not_found() => return Ok(Vec::new()),
            read => read?.omap.into_keys(),
        };
        Ok(keys.filter_map(|key| Some(key.strip_prefix(PREFIX)?.to_owned())).collect())
    }

    /// Returns the global IDs of the mirrored images by image ID. An image has the same global ID at every site.
    ///
    /// # Errors
    /// Any error from RADOS.
    pub async fn mirror_ids(&self) -> Result<BTreeMap<String, String>> {
        let (mut ids, mut after) = (BTreeMap::new(), String::new());
        loop {
            let page = match self
                .read(MIRRORING, ReadOp::new().omap_vals(after, "global_", LOOKUP_BATCH as u64))
                .await
            {
                Err(error) if error.is_not_found() => return Ok(ids),
                page => page?,
            };
            ids.extend(page.omap.iter().filter_map(|(key, raw)| {
                // The value is the image ID, after its 32-bit length.
                Some((
                    str::from_utf8(raw.get(4..)?).ok()?.to_owned(),
                    key.strip_prefix("global_")?.to_owned(),
                ))
            }));
            match page.omap.into_keys().next_back().filter(|_| page.more) {
                Some(last) => after = last,
                None => return Ok(ids),
            }
        }
    }

    async fn values(&self, object: &str, keys: &[String]) -> Result<BTreeMap<String, Bytes>> {
        match self.read(object, ReadOp::new().omap_vals_by_keys(keys)).await {
            Ok(reply) => Ok(reply.omap),
            Err(error) if error.is_not_found() => Ok(BTreeMap::new()),
            Err(error) => Err(error),
        }
    }

    /// Renames an image. Clients that have it open are not affected.
    ///
    /// # Errors
    /// ENOENT; EEXIST if another image has that name.
    pub async fn rename_image(&self, from: &str, to: &str) -> Result<()> {
        let (inner, c_to) = (self.inner.clone(), name_cstring("image name", to)?);
        self.call_with_image("rbd_rename", from, move |from| {
            // SAFETY: the ioctx is live and the names are NUL-terminated.
            unsafe { sys::rbd_rename(inner.raw(), from, c_to.as_ptr()) }
        })
        .await
    }

    /// Moves an image to the trash, from where it can be restored until the trash is purged.
    ///
    /// # Errors
    /// ENOENT; EBUSY while a client has the image open for writing.
    pub async fn trash_image(&self, name: &str) -> Result<()> {
        let inner = self.inner.clone();
        // SAFETY: the ioctx is live and the name is NUL-terminated.
        self.call_with_image("rbd_trash_move", name, move |name| unsafe {
            sys::rbd_trash_move(inner.raw(), name, 0)
        })
        .await
    }

    /// Restores an image from the trash under the name `name`.
    ///
    /// # Errors
    /// ENOENT; EEXIST if another image has that name.
    pub async fn restore_image(&self, image_id: &str, name: &str) -> Result<()> {
        let (inner, c_name) = (self.inner.clone(), name_cstring("image name", name)?);
        self.call_with_image("rbd_trash_restore", image_id, move |id| {
            // SAFETY: the ioctx is live, and the id and name are NUL-terminated.
            unsafe { sys::rbd_trash_restore(inner.raw(), id, c_name.as_ptr()) }
        })
        .await
    }

    /// Restores a migration's source image from the trash under its original name. Does nothing if the image is not in
    /// the trash.
    ///
    /// # Errors
    /// EEXIST if another image has that name; [`Error::Malformed`] for an entry that cannot be decoded.
    pub async fn restore_migrated(&self, image_id: &str) -> Result<()> {
        let key = format!("id_{image_id}");
        let Some(raw) = self.values(TRASH, std::slice::from_ref(&key)).await?.remove(&key) else {
            return Ok(());
        };
        let Some(ImageLocation::Trash { name, by }) = decode_trash_entry(&raw) else {
            return Err(malformed(TRASH));
        };
        if by == TrashSource::Migration {
            // librbd only restores images that a user has moved to the trash, so rewrite the entry to look like a
            // completed `rbd trash mv`.
            self.replace_trash_entry(&key, &raw, with_user_source(&raw)).await?;
        }
        self.restore_image(image_id, &name).await
    }

    /// Marks a migration's source image in the trash as being removed, so that it can no longer be
    /// [restored](Self::restore_migrated). Does nothing if the image is not in the trash.
    ///
    /// # Errors
    /// [`Error::Malformed`] for an entry that cannot be decoded.
    pub async fn mark_source_removing(&self, image_id: &str) -> Result<()> {
        let key = format!("id_{image_id}");
        let Some(raw) = self.values(TRASH, std::slice::from_ref(&key)).await?.remove(&key) else {
            return Ok(());
        };
        match decode_trash_entry(&raw).ok_or_else(|| malformed(TRASH))? {
            ImageLocation::Trash { by: TrashSource::Migration, .. } => {
                self.replace_trash_entry(&key, &raw, with_removing_source(&raw)).await
            }
            _ => Ok(()),
        }
    }

    /// Replaces a trash entry with `new`, provided that it still equals `raw`.
    async fn replace_trash_entry(&self, key: &str, raw: &Bytes, new: Vec<u8>) -> Result<()> {
        let entry = WriteOp::new().omap_cmp_eq(key, raw.clone());
        self.write(TRASH, entry.omap_set([(key, new)])).await.map(drop)
    }

    /// Runs a blocking librbd call that takes an image name or id.
    async fn call_with_image(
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

    /// Removes an image from the trash together with its data, resuming an interrupted removal. `progress` is called
    /// periodically with (done, total) and must not block.
    ///
    /// # Errors
    /// ENOENT; EBUSY while a client has the image open for writing; ENOTEMPTY if it has snapshots.
    pub async fn remove_trashed(
        &self,
        image_id: &str,
        progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<()> {
        let inner = self.inner.clone();
        let c_id = name_cstring("image id", image_id)?;
        blocking_in(self.id(), "rbd_trash_remove_with_progress", move || {
            let mut progress = progress;
            let (callback, arg) = crate::rbd::admin::on_progress(&mut progress);
            // SAFETY: the ioctx is live and the id is NUL-terminated. `arg` has the type that the callback expects and
            // outlives the call.
            let rc = unsafe {
                sys::rbd_trash_remove_with_progress(inner.raw(), c_id.as_ptr(), true, callback, arg)
            };
            check("rbd_trash_remove_with_progress", &c_id.to_string_lossy(), rc).map(drop)
        })
        .await
    }
}

impl Cluster {
    /// Opens a pool by its [id](Pool::id), regardless of its current name.
    ///
    /// # Errors
    /// ENOENT if the pool no longer exists.
    pub async fn pool_by_id(&self, id: i64, namespace: Option<&str>) -> Result<Pool> {
        let inner = self.inner.clone();
        let name = blocking(
            Service::Lookup(self.instance_id(), id.to_string()),
            "rados_pool_reverse_lookup",
            move || {
                let mut buf = [0u8; POOL_NAME_MAX_BYTES];
                // SAFETY: the handle is live and connected, and `buf` is writable for the length passed.
                let rc = unsafe {
                    sys::rados_pool_reverse_lookup(inner.raw(), id, buf.as_mut_ptr().cast(), buf.len())
                };
                check("rados_pool_reverse_lookup", &id.to_string(), rc)?;
                crate::rados::cluster::text(&buf)
                    .ok_or_else(|| Error::Malformed { object: id.to_string(), what: "pool name" })
            },
        )
        .await?;
        let pool = self.pool(&name, namespace).await?;
        // Another pool may have taken the name between the two calls.
        if pool.id() == id { Ok(pool) } else { Err(no_such_pool(id)) }
    }
}

fn no_such_pool(id: i64) -> Error {
    Error::Os { op: "rados_pool_reverse_lookup", object: id.to_string(), errno: Errno::ENOENT }
}

fn malformed(object: &str) -> Error {
    Error::Malformed { object: object.into(), what: "entry of an image" }
}

/// Decodes a string in Ceph's encoding: a 4-byte length followed by the bytes.
fn text(raw: &[u8]) -> Option<String> {
    let (len, rest) = raw.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    String::from_utf8(rest.get(..len)?.to_vec()).ok()
}

/// Decodes the first two fields of a `TrashImageSpec`: the source (one byte) and the image name.
fn decode_trash_entry(raw: &[u8]) -> Option<ImageLocation> {
    let (by, rest) = raw.get(VERSION_BYTES..)?.split_first()?;
    let by = match by {
        0 => TrashSource::User,
        2 => TrashSource::Migration,
        3 => TrashSource::Removal,
        _ => TrashSource::Other,
    };
    Some(ImageLocation::Trash { name: text(rest)?, by })
}

/// Returns a copy of an encoded trash entry with its `source` field (the first) set to USER and its `state` field (the
/// last) set to NORMAL.
fn with_user_source(raw: &[u8]) -> Vec<u8> {
    let mut entry = raw.to_vec();
    if let [_, _, _, _, _, _, by, .., state] = &mut entry[..] {
        (*by, *state) = (0, 0);
    }
    entry
}

/// Returns a copy of an encoded trash entry with its `source` field (the reason for trashing) set to REMOVING.
fn with_removing_source(raw: &[u8]) -> Vec<u8> {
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
    fn trash_entry_is_decoded_unless_truncated() {
        let raw = b"\x02\x01\x1c\0\0\0\x03\x02\0\0\0a1rest";
        assert_eq!(
            decode_trash_entry(raw),
            Some(ImageLocation::Trash { name: "a1".into(), by: TrashSource::Removal })
        );
        assert_eq!(text(b"\x02\0\0\0a1"), Some("a1".into()));
        for len in 0..13 {
            assert_eq!(decode_trash_entry(&raw[..len]), None, "{len}");
        }
        assert_eq!(text(b"\xff\xff\xff\xffa1"), None);
        assert_eq!(text(b"\x01\0\0\0\xff"), None, "no text");
    }
}
