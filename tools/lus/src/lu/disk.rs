//! A logical unit together with its image.

use std::sync::Arc;

use lus_map::{Backend, ImageSpec, Lu, LuId, LuName, LusMap, command};
use lusd_ceph::{Chain, Errno, Image, OpenMode, Pool};

use super::{image, no_such_lu};
use crate::error::{Failure, Result};
use crate::session::Session;

/// See the module's text.
pub(super) struct Disk {
    pub(super) map: Arc<LusMap>,
    pub(super) lu: Lu,
    pub(super) pool: Pool,
    pub(super) spec: ImageSpec,
    pub(super) image_id: String,
}

impl Disk {
    /// Finds the image of a unit.
    ///
    /// # Errors
    /// ENOENT; EINVAL for a unit without an image.
    pub(super) async fn find(session: &Session, name: &LuName) -> Result<Self> {
        let map = session.map_if_any().await?.ok_or_else(|| no_such_lu(name))?;
        let lu = map.lu_named(name).ok_or_else(|| no_such_lu(name))?.clone();
        Self::of(session, map, lu).await
    }

    /// The same by the unit's id, whatever it is called by now.
    ///
    /// # Errors
    /// As [`find`](Self::find).
    pub(super) async fn of_id(session: &Session, id: &LuId) -> Result<Self> {
        let map = session.map().await?;
        let lu = map.lu(id).ok_or_else(|| Failure::not_found(format!("no such logical unit {id}")))?.clone();
        Self::of(session, map, lu).await
    }

    async fn of(session: &Session, map: Arc<LusMap>, lu: Lu) -> Result<Self> {
        let Backend::Rbd { image: spec, image_id } = lu.backend.clone() else {
            return Err(Failure::invalid(format!(
                "logical unit {} has no image, and so no snapshots",
                lu.name()
            )));
        };
        let pool = image::pool_of(&session.cluster, &lu, &spec).await?;
        Ok(Self { map, lu, pool, spec, image_id })
    }

    /// The image's header and all that it depends on.
    ///
    /// # Errors
    /// ENOENT if the image, or a pool or parent that it needs, is gone.
    pub(super) async fn chain(&self) -> Result<Chain> {
        image::chain(&self.pool, &self.spec, &self.image_id).await
    }

    /// Opens the image, and closes it when `work` is done.
    pub(super) async fn with<T>(
        &self,
        mode: OpenMode,
        work: impl AsyncFnOnce(&Image) -> Result<T>,
    ) -> Result<T> {
        let image = image::open_at(&self.pool, &self.spec, &self.image_id, mode).await?;
        let done = work(&image).await;
        let closed = image.close().await;
        let done = done?;
        closed?;
        Ok(done)
    }

    /// The failure of what the lock's holder was asked to do.
    pub(super) fn refused(&self, error: lusd_ceph::Error) -> Failure {
        let (spec, info) = (&self.spec, command!("lus lu info {}", self.spec));
        match error.errno() {
            Errno::EROFS => Failure::new(
                Errno::EROFS,
                format!("the holder of the lock of image {spec} refuses: {error}; see: {info}"),
            ),
            _ => error.into(),
        }
    }
}
