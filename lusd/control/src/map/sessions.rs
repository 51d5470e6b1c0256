//! Records this daemon's open sessions in RADOS, in the format of [`lus_map::sessions`]. Health checks and
//! `lus daemon ok-to-stop` count a host's paths by them, and the next holder of a floating portal finds the connections
//! to reset. No login waits for these writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::sessions::{LiveHost, PortalConnections, completeness_entry};
use lus_map::{Code, InstanceKey, Iqn, LusMap};
use lus_map_store::{LoginStore, MapStore, StoreError};
use lusd_tasks::service::TaskService;
use tokio::sync::watch;

use super::errors::is_map_lost;

/// Minimum interval between two writes, which bounds the load from many logins.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);
/// Interval at which closed connections are expired while no session changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The task that keeps the record of open sessions up to date.
pub struct SessionRecorder {
    me: InstanceKey,
    service: Arc<TaskService>,
    store: MapStore,
    maps: watch::Receiver<Arc<LusMap>>,
    hosts: BTreeMap<(Iqn, String), LiveHost>,
    /// The stored value of each key that this daemon is responsible for. An empty value means that it is unknown.
    /// `None` until the entries of earlier daemon instances have been read.
    stored: Option<BTreeMap<String, Vec<u8>>>,
}

impl SessionRecorder {
    /// Creates the task for the daemon instance `me`.
    pub fn new(
        me: InstanceKey,
        service: Arc<TaskService>,
        store: MapStore,
        maps: watch::Receiver<Arc<LusMap>>,
    ) -> Self {
        Self { me, service, store, maps, hosts: BTreeMap::new(), stored: None }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        loop {
            let error = self.write().await.err();
            let failure = error.as_ref().filter(|error| !is_map_lost(error));
            let failure = failure.map(|error| format!("the daemon cannot record its open sessions: {error}"));
            self.service.block.health_checks.record_attempt(Code::MapRefused, "record of sessions", failure);
            if error.is_some() {
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
            let _ = tokio::time::timeout(IDLE_INTERVAL, self.service.sessions.changed()).await;
        }
    }

    async fn write(&mut self) -> Result<(), StoreError> {
        let logins = LoginStore::new(self.store.objects());
        if self.stored.is_none() {
            // Take over the entries of this daemon's earlier instances and of removed daemons, so that they are deleted.
            let (live, map) = (logins.read_live().await?, self.maps.borrow().clone());
            let is_removed =
                |daemon: &InstanceKey| map.daemon(&daemon.id).is_none() && daemon.up_from < map.epoch();
            let left = live.all().filter(|host| host.daemon.id == self.me.id || is_removed(&host.daemon));
            self.stored = Some(left.map(|host| (host.omap_key(), Vec::new())).collect());
        }
        let wanted = self.entries();
        let stored = self.stored.get_or_insert_default();
        let removed = stored.keys().filter(|key| !wanted.contains_key(*key)).map(|key| (key.clone(), None));
        let set = wanted.iter().filter(|(key, value)| stored.get(*key) != Some(value));
        let changes: Vec<_> =
            removed.chain(set.map(|(key, value)| (key.clone(), Some(value.clone())))).collect();
        // A write that fails may still have taken effect.
        stored.extend(changes.iter().map(|(key, _)| (key.clone(), Vec::new())));
        logins.update_sessions(&changes).await?;
        *stored = wanted;
        Ok(())
    }

    /// Returns all entries that this daemon should have now.
    fn entries(&mut self) -> BTreeMap<String, Vec<u8>> {
        let (map, now) = (self.maps.borrow().clone(), self.store.origin().when);
        let before = std::mem::take(&mut self.hosts);
        for session in self.service.sessions.list() {
            let nexus = session.nexus;
            let Some(target) =
                nexus.target.filter(|_| nexus.via.is_none()).and_then(|name| name.parse().ok())
            else {
                continue;
            };
            let host = self.hosts.entry((target, nexus.initiator)).or_insert_with_key(|key| LiveHost {
                target: key.0.clone(),
                initiator: key.1.clone(),
                daemon: self.me.clone(),
                has_own_portal: false,
                floating: Default::default(),
                sources: Default::default(),
                when: before.get(key).map_or(now, |host| host.when),
            });
            host.sources.extend(session.members.iter().map(|(_, connection)| connection.peer()));
            host.has_own_portal |= nexus.floating.is_none();
            let used =
                map.floating_portals().find(|portal| Some(portal.portal_group_tag.get()) == nexus.floating);
            host.floating.extend(used.map(|portal| portal.ip()));
        }
        let connections = self.service.sessions.floating_connections().into_iter().map(|(portal, peers)| {
            let entry = PortalConnections { portal, daemon: self.me.clone(), peers };
            (entry.omap_key(), entry.encode())
        });
        let hosts = self.hosts.values().map(|host| (host.omap_key(), host.encode()));
        hosts.chain(connections).chain([completeness_entry(&self.me)]).collect()
    }
}
