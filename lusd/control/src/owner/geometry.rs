//! Keeps the size and layout that hosts see for an LU in sync with its image.

use std::sync::Arc;
use std::time::Duration;

use lus_map::Lu;
use lusd_block::lu::Unit;
use lusd_scsi::AccessState;
use tracing::{error, info, warn};

use super::attempt::Held;
use super::{Task, image_of};
use crate::describe::{self, Geometry};

/// Timeout for reading an image's geometry. If the first read times out, the LU is shown to hosts without a size.
const GEOMETRY_TIMEOUT: Duration = Duration::from_secs(3);

impl Task {
    /// Reads the LU's geometry without opening its image. Returns `None` on error or timeout.
    pub(super) async fn read_geometry(&self, lu: &Arc<Lu>) -> Option<Geometry> {
        if image_of(lu).is_none() {
            return Some(Geometry::of_map(lu));
        }
        let read = async {
            let permit = self.shared.pool_limit.acquire(lu).await;
            // Use a separate task, so that a call that hangs keeps its semaphore permit. This bounds the number of
            // blocked threads per RADOS pool.
            let read = self.shared.control.read_geometry(lu);
            tokio::spawn(lusd_common::crash_context::inherit(async move {
                let _permit = permit;
                read.await
            }))
            .await
        };
        match tokio::time::timeout(GEOMETRY_TIMEOUT, read).await {
            Ok(Ok(Ok(geometry))) => Some(geometry),
            Ok(Ok(Err(error))) => {
                warn!(%error, "cannot read the image header");
                None
            }
            Ok(Err(error)) => {
                warn!(%error, "cannot read the image header");
                None
            }
            Err(_) => {
                warn!("timed out reading the image header; the image or its pool is slow");
                None
            }
        }
    }

    /// Creates the LU's in-memory state (`Unit`) and makes it visible to hosts. Logs an error and returns `None` if the
    /// map entry is invalid.
    pub(super) async fn create_unit(
        &self,
        lu: &Lu,
        geometry: Geometry,
        access: AccessState,
    ) -> Option<Arc<Unit>> {
        match describe::logical_unit(lu, geometry, self.shared.soft_threshold_percent, access) {
            Ok(scsi) => {
                let unit = Unit::new(lu.id, lu.name().to_string(), scsi, self.shared.shards);
                unit.set_data_pool(geometry.data_pool);
                // Ignore a send error: it only means that the task that applies the map has stopped.
                let _ = self.made.send((lu.id, unit.clone())).await;
                Some(unit)
            }
            Err(error) => {
                error!(%error, "cannot present the LU to hosts");
                None
            }
        }
    }

    /// Updates `unit` to the geometry of the acquired image.
    pub(super) fn sync_geometry(&self, unit: &Unit, lu: &Lu, held: &Held) {
        let geometry = held.image.as_ref().map_or_else(|| Geometry::of_map(lu), |image| image.geometry());
        self.reshape(unit, geometry);
    }

    /// Sets the LU's limits, data pool and size, and notifies hosts of changes.
    pub(super) fn reshape(&self, unit: &Unit, geometry: Geometry) {
        match unit.scsi.set_limits(geometry.limits()) {
            Ok(true) => self.shared.service.note_change(),
            Ok(false) => {}
            Err(error) => error!(%error, "cannot present the image's layout to hosts"),
        }
        unit.set_data_pool(geometry.data_pool);
        self.resize(unit, geometry.size);
    }

    /// Replaces `unit` with a new one if waiting for its in-flight I/O timed out. The stuck operations keep the old
    /// `Unit` and its gate (ownership check) alive until they complete.
    pub(super) async fn replace_if_stuck(&mut self, unit: Arc<Unit>, lu: &Lu) -> Arc<Unit> {
        if !std::mem::take(&mut self.stuck) {
            return unit;
        }
        warn!(gate = ?unit.gate, "I/O of the fenced client did not complete; abandoning it and serving the LU again");
        drop(unit.retire_backend());
        let geometry = Geometry {
            rate_limit: None,
            size: unit.scsi.capacity_bytes(),
            object_size: unit.scsi.limits().object_bytes,
            data_pool: unit.data_pool(),
            journal_entry_bytes: unit.scsi.limits().journal_entry_bytes,
        };
        let Some(new) = self.create_unit(lu, geometry, unit.scsi.access()).await else { return unit };
        // The LU's record may lack the newest barriers.
        new.adopt_barriers(&unit.barriers.stored());
        new
    }

    /// Sets the LU's capacity, and notifies hosts if it has changed.
    pub(super) fn resize(&self, unit: &Unit, size: u64) {
        if unit.scsi.set_capacity_bytes(size) {
            self.shared.service.note_change();
            // An NVMe host needs an event on each path, and only the owner watches the image.
            if unit.scsi.access() != AccessState::Standby && self.shared.maps.borrow().has_subsystems() {
                let (store, lu) = (self.shared.store.clone(), unit.id);
                tokio::spawn(async move {
                    if let Err(error) = store.announce_resize(lu).await {
                        warn!(%error, %lu, "cannot announce the new size; other daemons find it within five minutes");
                    }
                });
            }
        }
    }

    /// Resizes a `ram:` or `null:` LU to the size in the map. I/O is quiesced while the LU's memory is reallocated.
    pub(super) async fn resize_volatile(&self, unit: &Unit, now: &Lu) {
        let Some(size) = now.backend.size_bytes().filter(|size| *size != unit.scsi.capacity_bytes()) else {
            return;
        };
        let Some(_quiesced) = unit.gate.quiesce().await else { return };
        // Commands that are blocked during the resize check the capacity again before they are submitted.
        self.resize(unit, size);
        unit.resize_backend(size);
        info!(size, "resized");
    }
}
