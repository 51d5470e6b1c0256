//! Stores the [remembered restrictions](lus_map::access::Remembered) in their own object, which only `lus` uses.

use bytes::Bytes;
use lus_map::access::{REMEMBERED_BYTES_MAX, REMEMBERED_OBJECT, Remembered};
use lusd_ceph::Errno;

use crate::commit::{UPDATE_ATTEMPTS, backoff};
use crate::error::StoreError;
use crate::objects::{Read, Write};
use crate::store::MapStore;

/// The xattr that counts the object's writes, in decimal.
const VERSION_XATTR: &str = "version";
/// The omap key that replaces the object's data while the pool is full. An OSD then refuses more data, but not omap.
const OVERFLOW_KEY: &str = "overflow";

impl MapStore {
    /// Reads the remembered restrictions.
    ///
    /// # Errors
    /// [`StoreError::Record`] if the object is corrupt, [`StoreError::Ceph`].
    pub async fn remembered(&self) -> Result<Remembered, StoreError> {
        let read = Read {
            xattrs: true,
            keys: vec![OVERFLOW_KEY.to_owned()],
            data: Some(REMEMBERED_BYTES_MAX + 1),
            ..Read::default()
        };
        let reply = match self.inner.objects.read(REMEMBERED_OBJECT, read).await {
            Err(error) if error.is_not_found() => return Ok(Remembered::default()),
            reply => reply?,
        };
        let object = || REMEMBERED_OBJECT.to_owned();
        let version =
            reply.xattrs.get(VERSION_XATTR).and_then(|it| std::str::from_utf8(it).ok()?.parse().ok());
        version
            .ok_or_else(|| lus_map::Corrupt::Undecodable {
                key: object(),
                why: "it has no version".to_owned(),
            })
            .and_then(|version| {
                Remembered::decode(version, reply.omap.get(OVERFLOW_KEY).unwrap_or(&reply.data))
            })
            .map_err(|source| StoreError::Record { object: object(), source })
    }

    /// Stores `edited` as the next version. Returns false if the caller must read the object again, because it has
    /// changed since, or because the outcome is unknown.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn store_remembered(&self, edited: &mut Remembered) -> Result<bool, StoreError> {
        let xattr = |version: u64| (VERSION_XATTR, Bytes::from(version.to_string()));
        let write = Write {
            create: edited.version == 0,
            compare: Vec::from_iter((edited.version > 0).then(|| xattr(edited.version))),
            set_xattrs: vec![xattr(edited.version + 1)],
            ..Write::default()
        };
        let (objects, encoded) = (&self.inner.objects, Bytes::from(edited.encode()));
        let as_data = Write {
            data: Some(encoded.clone()),
            remove_omap: vec![OVERFLOW_KEY.to_owned()],
            ..write.clone()
        };
        let mut written = objects.write(REMEMBERED_OBJECT, as_data).await;
        if written.as_ref().is_err_and(|it| [Errno::ENOSPC, Errno::EDQUOT].contains(&it.errno())) {
            let as_omap = Write { set_omap: vec![(OVERFLOW_KEY.to_owned(), encoded)], ..write };
            written = objects.write(REMEMBERED_OBJECT, as_omap).await;
        }
        match written {
            Ok(()) => edited.version += 1,
            Err(it)
                if it.is_exists()
                    || it.is_not_found()
                    || it.is_compare_mismatch()
                    || it.is_unknown_outcome() =>
            {
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// Creates the object if it is missing. A full pool accepts changes of it, but not its creation.
    ///
    /// # Errors
    /// As [`remembered`](Self::remembered).
    pub async fn create_remembered(&self) -> Result<(), StoreError> {
        let mut stored = self.remembered().await?;
        if stored.version == 0 {
            self.store_remembered(&mut stored).await?;
        }
        Ok(())
    }

    /// Applies `edit` to the stored restrictions, and retries on conflict. Returns their version.
    ///
    /// # Errors
    /// As [`remembered`](Self::remembered); [`StoreError::Unstable`].
    pub async fn edit_remembered(&self, mut edit: impl FnMut(&mut Remembered)) -> Result<u64, StoreError> {
        for attempt in 0..UPDATE_ATTEMPTS {
            let stored = self.remembered().await?;
            let mut edited = stored.clone();
            edit(&mut edited);
            if edited == stored || self.store_remembered(&mut edited).await? {
                return Ok(edited.version);
            }
            backoff(attempt).await;
        }
        Err(StoreError::Unstable { object: REMEMBERED_OBJECT.to_owned(), attempts: UPDATE_ATTEMPTS })
    }
}
