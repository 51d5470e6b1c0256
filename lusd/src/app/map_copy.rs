//! Stores the daemon's copy of a map that the pool has lost. A restore compares its backup with that copy.

use std::time::Duration;

use lus_map::{Code, LusMap, Secrets};
use lus_map_store::{CopyStore, MapStore, StoreError};
use lusd_ceph::Cluster;
use lusd_control::control_plane::TaskKind;
use lusd_control::map::errors::health_check_for;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::Running;
use crate::config::Config;

/// How often the daemon checks that its copy is stored. The pool may be missing at first, or be lost again.
const INTERVAL: Duration = Duration::from_millis(500);

impl Running {
    /// Starts the task that stores the copy whenever the map is missing, damaged or older than the daemon's.
    pub(super) fn keep_map_copy(&mut self) {
        let (control, config, tasks) =
            (self.control.clone(), self.config.clone(), self.service.tasks.clone());
        let (maps, mut health) = (self.plane.map_watch().maps(), self.plane.map_watch().health());
        self.plane.spawn(TaskKind::Monitor, async move {
            let is_lost = |error: &StoreError| {
                matches!(
                    health_check_for(error, "", &config.pool),
                    Some((Code::MapLost | Code::MapRefused, _))
                )
            };
            while health.wait_for(|it| it.error.as_deref().is_some_and(is_lost)).await.is_ok() {
                let map = maps.borrow().clone();
                if let Some(secrets) = tasks.sessions.secrets()
                    && let Err(error) = store(&control, &config, &map, &secrets).await
                {
                    debug!(%error, "cannot store a copy of the lost map");
                }
                sleep(INTERVAL).await;
            }
        });
    }
}

async fn store(
    control: &Cluster,
    config: &Config,
    map: &LusMap,
    secrets: &Secrets,
) -> Result<(), lusd_ceph::Error> {
    let copies = CopyStore::open(control, &config.pool).await?;
    if copies.has(&config.id, map).await {
        return Ok(());
    }
    let stored = MapStore::open(&control.pool(&config.pool, None).await?).load().await;
    // A restored map has a later epoch, and its restore has removed the copies.
    if !stored.is_ok_and(|stored| stored.epoch() > map.epoch()) {
        copies.store(&config.id, map, secrets).await?;
        warn!(epoch = %map.epoch(), "stored a copy of the lost map, for lus map restore");
    }
    Ok(())
}
