//! An LU together with its RBD image.

use std::sync::Arc;

use lus_map::{Backend, ImageSpec, Lu, LuId, LuName, LusMap, Refusal, command};
use lusd_ceph::{Chain, Errno, Image, OpenMode, Pool};

use crate::cli::error::{Failure, Result};
use crate::cluster::image;
use crate::cluster::session::Session;

/// An RBD-backed LU, with the map it was read from and the pool, name and id of its image.
pub(super) struct Disk {
    pub(super) map: Arc<LusMap>,
    pub(super) lu: Lu,
    pub(super) pool: Pool,
    pub(super) spec: ImageSpec,
    pub(super) image_id: String,
}

impl Disk {
    /// Looks up an LU by name and opens the pool of its image.
    ///
    /// # Errors
    /// ENOENT; EINVAL for an LU without an image.
    pub(super) async fn find(session: &Session, name: &LuName) -> Result<Self> {
        let map = session.map_if_any().await?.ok_or_else(|| no_such_lu(name))?;
        let lu = map.lu_named(name).ok_or_else(|| no_such_lu(name))?.clone();
        Self::of(session, map, lu).await
    }

    /// Looks up an LU by id, regardless of its current name.
    ///
    /// # Errors
    /// As [`find`](Self::find).
    pub(super) async fn of_id(session: &Session, id: &LuId) -> Result<Self> {
        let map = session.map().await?;
        let lu = map.lu(id).ok_or_else(|| Failure::not_found(format!("no such logical unit {id}")))?.clone();
        Self::of(session, map, lu).await
    }

    /// Opens the pool of an LU of `map`.
    ///
    /// # Errors
    /// As [`find`](Self::find).
    pub(super) async fn of(session: &Session, map: Arc<LusMap>, lu: Lu) -> Result<Self> {
        let Backend::Rbd { image: spec, image_id } = lu.backend.clone() else {
            return Err(Failure::invalid(format!(
                "logical unit {} has no image, and so no snapshots",
                lu.name()
            )));
        };
        let pool = image::pool_of(&session.cluster, &lu, &spec).await?;
        Ok(Self { map, lu, pool, spec, image_id })
    }

    /// Reads the image's header and those of the images that it depends on.
    ///
    /// # Errors
    /// ENOENT if the image, or a pool or parent that it needs, is gone.
    pub(super) async fn chain(&self) -> Result<Chain> {
        image::chain(&self.pool, &self.spec, &self.image_id).await
    }

    /// Opens the image, runs `work` on it, and closes it.
    pub(super) async fn with<T>(
        &self,
        mode: OpenMode,
        work: impl AsyncFnOnce(&Image) -> Result<T>,
    ) -> Result<T> {
        let image = image::open_by_id(&self.pool, &self.spec, &self.image_id, mode).await?;
        let done = work(&image).await;
        let closed = image.close().await;
        let done = done?;
        closed?;
        Ok(done)
    }

    /// Converts the error of a request that librbd forwarded to the holder of the image's exclusive lock. EROFS means
    /// that the lock holder rejected the request.
    pub(super) fn refused(&self, error: lusd_ceph::Error) -> Failure {
        let (spec, info) = (&self.spec, command!("lus lu info {}", self.spec));
        match error.errno() {
            Errno::EROFS => Failure::new(
                Errno::EROFS,
                format!("the lock holder of image {spec} rejected the request: {error}; see: {info}"),
            ),
            _ => error.into(),
        }
    }
}

/// Returns the error for an LU that does not exist.
pub(super) fn no_such_lu(lu: &LuName) -> Failure {
    Refusal::NoSuchLu(lu.clone()).into()
}
