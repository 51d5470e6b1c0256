//! The last steps of an instance whose map was replaced by a restore. The restart drops the daemon's copy of the old map,
//! which may be the last one, so it waits for these steps.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use lus_map::{Code, Login, LusMap, MAP_OBJECT};
use lus_map_store::MapStore;
use lusd_ceph::Cluster;
use lusd_control::map::restored::{self, Protection, Survivor};
use lusd_control::rados::fencer::Fencer;
use lusd_control::rados::librbd;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use super::Running;
use super::retry::StartupReporter;

/// The pause between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long these steps may delay the daemon's exit after a termination signal.
const STOP_GRACE: Duration = Duration::from_secs(3);
/// How long the control client may leave a request for the map unanswered before a new client is tried. It is short,
/// because the other daemons may already serve the restored map.
const OWN_CLIENT_WAIT: Duration = Duration::from_secs(1);
/// The timeout of each request of that new client.
const NEW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const WAITING: &str = "cannot unmap or reserve LUNs in the restored map (do not restart this daemon: it may have the last \
                       copy of the old map)";
const UNCHECKED: &str = "this daemon has not reserved the LUNs that are newer than the backup. Unless another one has, \
                         give those disks their old numbers, or log their hosts out first";

impl Running {
    /// Protects the LUN numbers that hosts know, and fences the clients that the new map lacks.
    ///
    /// # Errors
    /// The output of `stop`, if it resolves before the check has ended.
    pub(super) async fn prepare_restored_map(
        &self,
        connected: Vec<Login>,
        stop: impl Future<Output = anyhow::Error>,
    ) -> anyhow::Result<()> {
        let before = self.plane.map_watch().map();
        let records = self.plane.held_records();
        let survivor = Survivor { me: self.config.id.clone(), before: before.clone(), connected, records };
        let mut protect = pin!(self.protect_luns(&survivor));
        tokio::select! {
            () = &mut protect => {}
            signal = stop => {
                let fence = timeout(STOP_GRACE, self.fence_unlisted(&before));
                if let (Err(_), _) = tokio::join!(timeout(STOP_GRACE, protect), fence) {
                    error!("{UNCHECKED}");
                }
                return Err(signal);
            }
        }
        // Fence last, because another restore may have changed the list of clients during a long wait.
        self.fence_unlisted(&before).await
    }

    async fn protect_luns(&self, survivor: &Survivor) {
        let health_checks = &self.service.block.health_checks;
        // These checks are about the old map, and some advise another restore.
        for code in [Code::MapLost, Code::MapRefused, Code::DaemonSecrets] {
            health_checks.replace(code, None);
        }
        let mut reporter = StartupReporter::new(&self.config, health_checks.clone());
        loop {
            match self.try_to_protect(survivor).await.unwrap_or_else(Protection::Retry) {
                Protection::Done => return reporter.clear(),
                Protection::Abandoned(error) => return error!(error = format!("{error:#}"), "{UNCHECKED}"),
                Protection::Retry(error) => reporter.report(&error.context(WAITING), None).await,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_to_protect(&self, survivor: &Survivor) -> anyhow::Result<Protection> {
        let (client, own) = (self.client_for_map().await, self.control.address());
        // A new client must not bypass the daemon's fence: the hosts' LUNs may have changed since.
        if client.address() != own
            && client.blocklist().await?.iter().any(|entry| entry.addr.parse().is_ok_and(|addr| own == addr))
        {
            return Ok(Protection::Abandoned(anyhow!("the monitors have {own} on the blocklist")));
        }
        Ok(survivor.protect(&self.open_new_map(&client).await?).await)
    }

    async fn fence_unlisted(&self, before: &LusMap) -> anyhow::Result<()> {
        let client = self.client_for_map().await;
        let Ok(store) = self.open_new_map(&client).await else { return Ok(()) };
        let fencer = Fencer::new(librbd::client(client)?, self.config.blocklist_expire);
        restored::fence_unlisted(store, &Arc::new(fencer), before).await;
        Ok(())
    }

    /// Returns the control client, unless its request for the map hangs while a new client gets an answer.
    async fn client_for_map(&self) -> Cluster {
        let ping =
            async |client: &Cluster| client.pool(&self.config.pool, None).await?.ping(MAP_OBJECT).await;
        let new_client = async {
            sleep(OWN_CLIENT_WAIT).await;
            let options = self.config.cluster_options().with_timeouts(NEW_CLIENT_TIMEOUT);
            let client = Cluster::connect(options).await.ok()?;
            ping(&client).await.ok()?;
            warn!("the control client gets no answer for the map: using a new RADOS client");
            Some(client)
        };
        let replacement = tokio::select! {
            biased;
            _ = ping(&self.control) => None,
            client = new_client => client,
        };
        replacement.unwrap_or_else(|| self.control.clone())
    }

    /// Opens the pool by its name, because the daemon's own handle may refer to a deleted one.
    async fn open_new_map(&self, client: &Cluster) -> anyhow::Result<MapStore> {
        Ok(MapStore::open(&client.pool(&self.config.pool, None).await?))
    }
}
