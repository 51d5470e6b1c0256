//! The last steps of an instance whose map was replaced by a restore. The restart drops the daemon's copy of the old map,
//! which may be the last one, so it waits for these steps.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Login;
use lus_map_store::MapStore;
use lusd_control::map::restored::{self, Protection, Survivor};
use lusd_control::rados::fencer::Fencer;
use lusd_control::rados::librbd;
use tracing::error;

use super::Running;
use super::retry::StartupReporter;

/// There is no backoff, because a starting daemon registers as soon as the map can be written again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const CANNOT_CHECK: &str = "cannot check the restored LUNs against those that hosts know";

impl Running {
    /// Protects the LUN numbers that hosts know, and fences the clients that the new map lacks. Returns whether this daemon
    /// has checked the LUNs.
    ///
    /// # Errors
    /// The output of `stop`, if it resolves after a failed attempt.
    pub(super) async fn prepare_restored_map(
        &self,
        lost_logins: Option<Vec<Login>>,
        stop: impl Future<Output = anyhow::Error>,
    ) -> anyhow::Result<bool> {
        let before = self.plane.map_watch().map();
        let survivor = Survivor { me: self.config.id.clone(), before: before.clone(), lost_logins };
        let has_checked = self.protect_luns(&survivor, stop).await;
        if let Ok(store) = self.open_new_map().await {
            let fencer = Fencer::new(librbd::client(self.control.clone())?, self.config.blocklist_expire);
            restored::fence_unlisted(store, &Arc::new(fencer), &before).await;
        }
        // The daemon may have started with the empty map of `lus init`.
        Ok(has_checked? && before.targets().next().is_some())
    }

    async fn protect_luns(
        &self,
        survivor: &Survivor,
        stop: impl Future<Output = anyhow::Error>,
    ) -> anyhow::Result<bool> {
        let mut stop = pin!(stop);
        let mut reporter = StartupReporter::new(&self.config, self.service.block.health_checks.clone());
        loop {
            let protection = match self.open_new_map().await {
                Ok(store) => survivor.protect(&store).await,
                Err(error) => Protection::Retry(error),
            };
            match protection {
                Protection::Done => {
                    reporter.clear();
                    return Ok(true);
                }
                Protection::Abandoned(error) => {
                    error!("{CANNOT_CHECK}: {error:#}");
                    return Ok(false);
                }
                Protection::Retry(error) => reporter.report(&error.context(CANNOT_CHECK), None).await,
            }
            tokio::select! {
                error = stop.as_mut() => {
                    error!("the restored LUNs are unchecked: log out each host whose LUNs have changed since the backup");
                    return Err(error);
                }
                () = tokio::time::sleep(RETRY_PAUSE) => {}
            }
        }
    }

    /// Opens the pool by its name, because the daemon's own handle may refer to a deleted one.
    async fn open_new_map(&self) -> anyhow::Result<MapStore> {
        Ok(MapStore::open(&self.control.pool(&self.config.pool, None).await?))
    }
}
