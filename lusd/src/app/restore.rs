//! The last steps of an instance whose map was replaced by a restore. The restart drops the daemon's copy of the old map,
//! which may be the last one, so it waits for these steps.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, Login, LusMap};
use lus_map_store::MapStore;
use lusd_control::map::restored::{self, Protection, Survivor};
use lusd_control::rados::fencer::Fencer;
use lusd_control::rados::librbd;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::Running;
use super::retry::StartupReporter;

/// The pause between attempts. It is short, because a starting daemon registers as soon as the map can be written again,
/// and the check must come first.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long these steps may delay the daemon's exit after a termination signal.
const STOP_GRACE: Duration = Duration::from_secs(3);
const WAITING: &str = "cannot unmap or reserve LUNs in the restored map (do not restart this daemon: it may have the last \
                       copy of the old map)";
const UNCHECKED: &str = "this daemon has not checked the restored LUNs. Unless another one has, log out each host whose \
                         LUNs have changed since the backup";

impl Running {
    /// Protects the LUN numbers that hosts know, and fences the clients that the new map lacks. Returns whether this daemon
    /// has checked the LUNs.
    ///
    /// # Errors
    /// The output of `stop`, if it resolves before the check has ended.
    pub(super) async fn prepare_restored_map(
        &self,
        connected: Vec<Login>,
        stop: impl Future<Output = anyhow::Error>,
    ) -> anyhow::Result<bool> {
        let before = self.plane.map_watch().map();
        let records = self.plane.held_records();
        let survivor = Survivor { me: self.config.id.clone(), before: before.clone(), connected, records };
        let mut protect = pin!(self.protect_luns(&survivor));
        let has_checked = tokio::select! {
            has_checked = &mut protect => has_checked,
            signal = stop => {
                let fence = timeout(STOP_GRACE, self.fence_unlisted(&before));
                if let (Err(_), _) = tokio::join!(timeout(STOP_GRACE, protect), fence) {
                    error!("{UNCHECKED}");
                }
                return Err(signal);
            }
        };
        // Fence last, because another restore may have changed the list of clients during a long wait.
        self.fence_unlisted(&before).await?;
        // The daemon may have started with the empty map of `lus init`.
        Ok(has_checked && before.targets().next().is_some())
    }

    async fn protect_luns(&self, survivor: &Survivor) -> bool {
        let health_checks = &self.service.block.health_checks;
        // These checks are about the old map, and some advise another restore.
        for code in [Code::MapLost, Code::MapRefused, Code::DaemonSecrets] {
            health_checks.replace(code, None);
        }
        let mut reporter = StartupReporter::new(&self.config, health_checks.clone());
        loop {
            let protection = match self.open_new_map().await {
                Ok(store) => survivor.protect(&store).await,
                Err(error) => Protection::Retry(error),
            };
            match protection {
                Protection::Done => {
                    reporter.clear();
                    return true;
                }
                Protection::Abandoned(error) => {
                    error!(error = format!("{error:#}"), "{UNCHECKED}");
                    return false;
                }
                Protection::Retry(error) => reporter.report(&error.context(WAITING), None).await,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn fence_unlisted(&self, before: &LusMap) -> anyhow::Result<()> {
        let Ok(store) = self.open_new_map().await else { return Ok(()) };
        let fencer = Fencer::new(librbd::client(self.control.clone())?, self.config.blocklist_expire);
        restored::fence_unlisted(store, &Arc::new(fencer), before).await;
        Ok(())
    }

    /// Opens the pool by its name, because the daemon's own handle may refer to a deleted one.
    async fn open_new_map(&self) -> anyhow::Result<MapStore> {
        Ok(MapStore::open(&self.control.pool(&self.config.pool, None).await?))
    }
}
