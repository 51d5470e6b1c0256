//! The images and pools that an image depends on: its parents, the source of its migration, and their data pools.
//!
//! librbd reads the header and the object map of a parent once, when it opens the clone. If the chain changes later, the open clone is stale.

use crate::{
    Cluster, Error, Features, ImageHeader, ImageLocation, MigrationState, ParentLink, Pool, Result,
    SnapshotKind,
};

/// Longest chain of parents that is followed. Longer chains, and loops in corrupt headers, are errors.
const DEPTH_MAX: usize = 256;

/// A parent, grandparent and so on of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// The image and snapshot.
    pub link: ParentLink,
    /// The state of the ancestor's live migration, if it is a migration destination.
    pub migration: Option<MigrationState>,
}

/// A pool and namespace that an image reads from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UsedPool {
    /// The pool's id.
    pub id: i64,
    /// The namespace.
    pub namespace: String,
    /// Whether the image also writes to this pool.
    pub writable: bool,
}

/// A dependency of an image that no longer exists.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    /// The image's own data pool.
    #[error("its data pool (id {0}) was deleted")]
    DataPool(i64),
    /// A pool of a parent or of a migration's source.
    #[error("it reads from another image, whose pool (id {0}) was deleted")]
    Pool(i64),
    /// A parent, a parent's snapshot or a migration's source.
    #[error("it reads from another image (id {0}), which was deleted or has lost the snapshot")]
    Image(String),
}

/// A state in which librbd cannot serve an image safely, and does not refuse it either.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// The data of `rbd migration prepare --import-only` is not copied yet. `rbd_diff_iterate2` then crashes (Ceph tracker
    /// 53786), and a source file that hangs blocks all images of the client.
    Import {
        /// The pool and name of the ancestor that is being imported, or `None` for the image itself.
        ancestor: Option<String>,
    },
    /// The image is a migration's destination that is still being prepared. `rbd_open` polls until that ends, which an
    /// interrupted preparation never does.
    Unprepared,
    /// Another client's persistent write log may hold acknowledged writes. librbd ignores that without its plugin, and a
    /// later flush of the log would overwrite newer data.
    DirtyCache,
}

impl Hazard {
    fn of(header: &ImageHeader) -> Option<Self> {
        match &header.migration {
            Some(it) if it.is_destination && it.state == MigrationState::Preparing => Some(Self::Unprepared),
            _ if is_importing(header) => Some(Self::Import { ancestor: None }),
            _ => header.features.contains(Features::DIRTY_CACHE).then_some(Self::DirtyCache),
        }
    }
}

fn is_importing(header: &ImageHeader) -> bool {
    header
        .migration
        .as_ref()
        .is_some_and(|it| it.is_destination && it.pool_id < 0 && it.state != MigrationState::Executed)
}

/// An image's name with its pool and namespace. The ID stands for a name that cannot be read.
async fn full_name(pool: &Pool, image_id: &str) -> String {
    let found = pool.find_images(&[image_id.to_owned()]).await.unwrap_or_default();
    let name = match found.first() {
        Some(ImageLocation::Named(name) | ImageLocation::Trash { name, .. }) => name,
        _ => image_id,
    };
    Vec::from_iter([pool.name(), pool.namespace(), name].into_iter().filter(|part| !part.is_empty()))
        .join("/")
}

/// An image with everything that it depends on.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The image's own header.
    pub header: ImageHeader,
    /// The image's ancestors, the parent first.
    pub ancestors: Vec<Ancestor>,
    /// True if the parent snapshot was removed, and librbd keeps it in the trash only because it still has clones.
    pub parent_is_trashed: bool,
    /// All pools that the image uses, starting with its own.
    pub pools: Vec<UsedPool>,
    /// The first dependency that was found missing. If set, the other fields are incomplete.
    pub missing: Option<Missing>,
    /// Why the image must not be served, although it is complete.
    pub hazard: Option<Hazard>,
}

/// The reason why the walk through an image's parents stopped early.
enum Stop {
    Missing(Missing),
    Failed(Error),
}

impl Stop {
    fn of(error: Error, missing: Missing) -> Self {
        if error.is_not_found() { Self::Missing(missing) } else { Self::Failed(error) }
    }
}

impl Chain {
    /// Opens a pool and records that the image uses it.
    async fn use_pool(&mut self, cluster: &Cluster, used: UsedPool) -> std::result::Result<Pool, Stop> {
        let missing = if used.writable { Missing::DataPool(used.id) } else { Missing::Pool(used.id) };
        let pool = cluster.pool_by_id(used.id, Some(&used.namespace)).await;
        let pool = pool.map_err(|error| Stop::of(error, missing))?;
        if !self.pools.iter().any(|other| other.id == used.id && other.namespace == used.namespace) {
            self.pools.push(used);
        }
        Ok(pool)
    }

    async fn follow(&mut self, pool: &Pool) -> std::result::Result<(), Stop> {
        let cluster = pool.cluster();
        let (mut header, mut namespace) = (self.header.clone(), pool.namespace().to_owned());
        let mut parent = header.head_parent().cloned();
        for depth in 0..DEPTH_MAX {
            if let Some(id) = header.data_pool_id {
                self.use_pool(cluster, UsedPool { id, namespace, writable: depth == 0 }).await?;
            }
            // Stop following the migration source if it is outside the cluster (an import), or if all data has been
            // copied: librbd then no longer opens the source.
            let source = header.migration.filter(|migration| {
                migration.is_destination
                    && migration.pool_id >= 0
                    && migration.state != MigrationState::Executed
            });
            let (id, image_id, link) = match (source, parent) {
                // Continue with the migration's source image. Its parent is the one that the destination had when the
                // migration began.
                (Some(source), _) => {
                    namespace = source.namespace;
                    (source.pool_id, source.id, None)
                }
                (None, Some(link)) => {
                    namespace = link.namespace.clone();
                    (link.pool_id, link.image_id.clone(), Some(link))
                }
                (None, None) => return Ok(()),
            };
            let used = UsedPool { id, namespace: namespace.clone(), writable: false };
            let pool = self.use_pool(cluster, used).await?;
            let read = pool.read_header(&image_id, &[], link.as_ref().map(|link| link.snapshot_id)).await;
            let (next, snapshot) = read.map_err(|error| Stop::of(error, Missing::Image(image_id.clone())))?;
            if self.hazard.is_none() && is_importing(&next) {
                self.hazard = Some(Hazard::Import { ancestor: Some(full_name(&pool, &image_id).await) });
            }
            parent = match (link, snapshot) {
                (None, _) => next.head_parent().cloned(),
                (Some(_), None) => return Err(Stop::Missing(Missing::Image(image_id))),
                (Some(link), Some(snapshot)) => {
                    self.parent_is_trashed |=
                        self.ancestors.is_empty() && snapshot.kind == SnapshotKind::Trashed;
                    let migration = next.migration.as_ref().filter(|migration| migration.is_destination);
                    self.ancestors
                        .push(Ancestor { link, migration: migration.map(|migration| migration.state) });
                    next.parent.clone().filter(|_| snapshot.uses_parent)
                }
            };
            header = next;
        }
        Err(Stop::Failed(Error::Malformed {
            object: self.header.object_prefix.clone(),
            what: "chain of parents",
        }))
    }
}

impl Pool {
    /// Reads the header of an image, with the given metadata keys, and the headers of all images that it reads from.
    ///
    /// # Errors
    /// ENOENT if the image itself is missing; any other error of a read.
    pub async fn image_chain(&self, image_id: &str, metadata: &[&str]) -> Result<Chain> {
        let chain = self.read_chain(image_id, metadata).await?;
        // Retry once if a dependency is missing: a flatten or a migration commit may have removed it between two reads.
        if chain.missing.is_some() { self.read_chain(image_id, metadata).await } else { Ok(chain) }
    }

    async fn read_chain(&self, image_id: &str, metadata: &[&str]) -> Result<Chain> {
        let header = self.image_header(image_id, metadata).await?;
        let mut chain = Chain {
            hazard: Hazard::of(&header),
            header,
            ancestors: Vec::new(),
            parent_is_trashed: false,
            pools: vec![UsedPool { id: self.id(), namespace: self.namespace().to_owned(), writable: true }],
            missing: None,
        };
        match chain.follow(self).await {
            Ok(()) => {}
            Err(Stop::Missing(missing)) => chain.missing = Some(missing),
            Err(Stop::Failed(error)) => return Err(error),
        }
        Ok(chain)
    }
}
