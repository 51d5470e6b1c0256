//! The copies of a lost map that running daemons store, so that a restore can compare a backup with them.
//!
//! Each copy is a pair of objects with the contents of a backup's two files. The secrets are in their own namespace, and
//! are written first.

use std::sync::Arc;

use bytes::Bytes;
use lus_map::backup::{BACKUP_BYTES_MAX, Backup};
use lus_map::secrets::SECRETS_NAMESPACE;
use lus_map::{DaemonId, LusMap, Secrets};
use lusd_ceph::{Cluster, Error};

use crate::objects::{Objects, Read, Write};
use crate::rados::RadosObjects;

/// The objects' names are this prefix and the daemon's ID.
const PREFIX: &str = "lus_map.copy.";
/// The xattr with the size of the data.
const SIZE_XATTR: &str = "size";
/// The xattr that tells the copy of one map from that of another.
const STAMP_XATTR: &str = "stamp";
/// Maximum number of copies that are read. A cluster has at most this many daemons.
const COPIES_MAX: usize = 256;

/// One daemon's copy of the map.
#[derive(Debug)]
pub struct MapCopy {
    /// The daemon that has stored it.
    pub daemon: DaemonId,
    /// The map.
    pub backup: Backup,
}

/// Reads and writes the copies.
pub struct CopyStore {
    maps: Arc<dyn Objects>,
    secrets: Arc<dyn Objects>,
}

impl CopyStore {
    /// Opens the pool by its name, because a daemon's own handle may refer to a deleted one.
    ///
    /// # Errors
    /// ENOENT while the pool does not exist.
    pub async fn open(cluster: &Cluster, pool: &str) -> Result<Self, Error> {
        let maps = Arc::new(RadosObjects::new(cluster.pool(pool, None).await?));
        let secrets = Arc::new(RadosObjects::new(cluster.pool(pool, Some(SECRETS_NAMESPACE)).await?));
        Ok(Self { maps, secrets })
    }

    /// Whether `daemon` has stored a copy of `map`.
    pub async fn has(&self, daemon: &DaemonId, map: &LusMap) -> bool {
        let stored = self.maps.read(&object(daemon), Read { xattrs: true, ..Read::default() }).await;
        stored.is_ok_and(|stored| stored.xattrs.get(STAMP_XATTR) == Some(&stamp(map)))
    }

    /// Stores the `map` and the `secrets` of `daemon`, in place of its earlier copy.
    ///
    /// # Errors
    /// Any error of RADOS.
    pub async fn store(&self, daemon: &DaemonId, map: &LusMap, secrets: &Secrets) -> Result<(), Error> {
        let (name, backup) = (object(daemon), Backup::with_subjects(map.clone(), secrets));
        for (objects, text) in
            [(&self.secrets, backup.secrets_to_text(secrets)), (&self.maps, backup.to_text())]
        {
            let set_xattrs = vec![(SIZE_XATTR, text.len().to_string().into()), (STAMP_XATTR, stamp(map))];
            let write = Write { set_xattrs, data: Some(text.into()), ..Write::default() };
            match objects.write(&name, write.clone()).await {
                Err(error) if error.is_not_found() => {
                    objects.write(&name, Write { create: true, ..write }).await?
                }
                written => written?,
            }
        }
        Ok(())
    }

    /// Reads every copy that is intact.
    ///
    /// # Errors
    /// Any error of RADOS.
    pub async fn all(&self) -> Result<Vec<MapCopy>, Error> {
        let mut copies = Vec::new();
        for name in self.maps.list_names(PREFIX, COPIES_MAX).await? {
            let backup = read(&*self.maps, &name).await?.and_then(|raw| Backup::from_bytes(&raw).ok());
            let daemon = name[PREFIX.len()..].parse().ok();
            copies.extend(daemon.zip(backup).map(|(daemon, backup)| MapCopy { daemon, backup }));
        }
        Ok(copies)
    }

    /// Reads the secrets of `copy`. Returns `None` if they are missing or damaged.
    ///
    /// # Errors
    /// Any error of RADOS.
    pub async fn secrets(&self, copy: &MapCopy) -> Result<Option<Secrets>, Error> {
        let raw = read(&*self.secrets, &object(&copy.daemon)).await?;
        Ok(raw.and_then(|raw| copy.backup.secrets_from_bytes(&raw).ok()))
    }

    /// Removes all copies.
    ///
    /// # Errors
    /// Any error of RADOS. The maps are removed first, so they also go for a user who may not use the secrets.
    pub async fn remove_all(&self) -> Result<(), Error> {
        for objects in [&self.maps, &self.secrets] {
            for name in objects.list_names(PREFIX, COPIES_MAX).await? {
                objects.write(&name, Write { remove: true, ..Write::default() }).await?;
            }
        }
        Ok(())
    }
}

fn object(daemon: &DaemonId) -> String {
    format!("{PREFIX}{daemon}")
}

fn stamp(map: &LusMap) -> Bytes {
    format!("{} {}", map.epoch(), map.modified()).into()
}

/// Returns `None` if the object is missing or has no valid size.
async fn read(objects: &dyn Objects, name: &str) -> Result<Option<Bytes>, Error> {
    let read = async {
        let xattrs = objects.read(name, Read { xattrs: true, ..Read::default() }).await?.xattrs;
        let size = xattrs.get(SIZE_XATTR).and_then(|raw| std::str::from_utf8(raw).ok()?.parse().ok());
        let Some(size) = size.filter(|size| *size <= BACKUP_BYTES_MAX) else { return Ok(None) };
        objects.read(name, Read { data: Some(size), ..Read::default() }).await.map(|reply| Some(reply.data))
    };
    read.await.or_else(|error: Error| if error.is_not_found() { Ok(None) } else { Err(error) })
}
