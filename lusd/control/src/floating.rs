//! Serves the floating portals that the map places on this daemon.
//!
//! ```text
//!   map ─► agent ─┬─► reports the subnets that this node is in ─► map ─► the leader places portals
//!                 └─► one task for each portal held here (`holder`) ─► `helper` ─► the node's addresses
//! ```
//!
//! A portal's task runs only while the daemon is healthy. Without it nothing renews the address, which then disappears.
//! doc/internals/decisions/0014-floating-portals.md has the design.

mod ceph_listeners;
mod cut_off;
pub mod helper;
mod holder;
pub(crate) mod hosts;
mod reachability;
mod settling;

use lusd_peer::Peers;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use lus_map::change::floating;
use lus_map::{Code, Epoch, FloatingPortal, HealthSubject, InstanceKey, LusMap, Network, Reach};
use lus_map_store::{LoginStore, MapStore};
use lusd_block::service::BlockService;
use lusd_portal_helper::interfaces::Interfaces;
use lusd_portal_helper::protocol::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tracing::{info, warn};

use self::helper::Helper;
use self::settling::SettlingLinks;

/// Interval between checks of the daemon's health and of the node's interfaces, while the map has floating portals.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a holder reads the map from RADOS, to confirm that it still holds its portals.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a read confirms the placements. With `CHECK_INTERVAL`, this must stay below the time for which the next
/// holder waits (`holder::HANDOVER_MAX`).
const CONFIRMATION_VALIDITY: Duration = Duration::from_secs(3);

/// Starts accepting iSCSI connections on a floating portal, whose address need not be configured yet. Accepting stops
/// when the returned value is dropped.
pub type Listen = Box<dyn Fn(SocketAddr) -> anyhow::Result<Box<dyn Send>> + Send + Sync>;

/// A map that was read from RADOS, with the time at which the read was issued.
type Confirmation = (Instant, Arc<LusMap>);

/// The state that the portal agent shares with the task of each floating portal.
pub struct PortalAgent {
    /// This daemon instance.
    pub me: InstanceKey,
    /// Access to the LUS map in RADOS.
    pub store: MapStore,
    /// The latest map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The map epoch that connections already see.
    pub applied: watch::Receiver<Epoch>,
    /// Tells whether the daemon is isolated from RADOS, and collects its health checks.
    pub service: Arc<BlockService>,
    /// The privileged process that configures the addresses.
    pub helper: Arc<Helper>,
    /// The links to the other daemons, if they could be set up.
    pub peers: Option<Peers>,
    /// Opens a portal's listener.
    pub listen: Listen,
    /// The subnets from which this node has been found to be cut off. Initially empty.
    pub cut_off: Mutex<BTreeSet<Network>>,
}

/// Returns the portal's address with its prefix length.
fn address_of(portal: &FloatingPortal) -> IpNet {
    IpNet::new(portal.ip(), portal.address.prefix()).expect("the map has validated the prefix length")
}

impl PortalAgent {
    /// Runs until the map watch ends or the future is dropped, which gives up all portals.
    pub async fn run(self) {
        let confirmed = watch::Sender::new((Instant::now(), self.maps.borrow().clone()));
        let agent = Arc::new(self);
        tokio::select! {
            () = agent.hold_portals(confirmed.subscribe()) => {}
            () = agent.confirm_placements(&confirmed) => {}
            () = agent.report_subnets() => {}
            () = reachability::watch(&agent) => {}
            () = cut_off::watch(&agent) => {}
            () = ceph_listeners::watch(&agent) => {}
        }
    }

    fn cut_subnets(&self) -> BTreeSet<Network> {
        self.cut_off.lock().clone()
    }

    /// Probes the hosts that have recently used `portal`, or another portal of its holder in that subnet. See
    /// [`hosts::any_answers`].
    async fn hosts_answer(&self, portal: &FloatingPortal) -> Option<bool> {
        let (map, mut hosts) = (self.maps.borrow().clone(), BTreeSet::new());
        for other in map.floating_portals() {
            if other.holder == portal.holder && other.address.subnet() == portal.address.subnet() {
                let entries =
                    LoginStore::new(self.store.objects()).read_connections(other.ip()).await.ok()?;
                hosts.extend(entries.iter().flat_map(|entry| &entry.peers).map(SocketAddr::ip));
            }
        }
        hosts::any_answers(&self.helper, hosts).await
    }

    /// Waits for the next map, or for the next periodic check if `map` has portals. Returns false if the watch has ended.
    async fn next_check(map: &LusMap, applied: &mut watch::Receiver<Epoch>) -> bool {
        tokio::select! {
            changed = applied.changed() => changed.is_ok(),
            () = tokio::time::sleep(CHECK_INTERVAL), if map.floating_portals().next().is_some() => true,
        }
    }

    /// Reads the map from RADOS again and again while portals are placed here. The map watch cannot confirm a placement,
    /// because it does not show whether a notification is missing.
    async fn confirm_placements(&self, confirmed: &watch::Sender<Confirmation>) {
        let mut maps = self.maps.clone();
        let is_holder =
            |map: &Arc<LusMap>| map.floating_portals().any(|it| it.holder.as_ref() == Some(&self.me));
        while maps.wait_for(is_holder).await.is_ok() {
            let asked = Instant::now();
            if let Ok(map) = self.store.latest().await {
                confirmed.send_replace((asked, map));
            }
            tokio::time::sleep_until(asked + CONFIRM_INTERVAL).await;
        }
    }

    /// Whether `map` is known to be current although RADOS has not confirmed it: every other daemon is heard on its link,
    /// and none has a map that makes it obsolete. So the addresses stay while the map's placement group is unavailable to everyone.
    fn peers_confirm(&self, map: &LusMap) -> bool {
        let mut others = map.daemons().filter(|daemon| daemon.state.is_up() && daemon.id != self.me.id);
        let Some(peers) = &self.peers else { return others.next().is_none() };
        let links = peers.connectivity().borrow().clone();
        peers.required_epoch() <= map.epoch()
            && others.all(|daemon| links.connectivity.reach(&daemon.key()) == Reach::Connected)
    }

    /// Keeps one task running for each placement on this daemon. Never waits for RADOS.
    async fn hold_portals(self: &Arc<Self>, confirmed: watch::Receiver<Confirmation>) {
        let (mut applied, mut tasks) = (self.applied.clone(), JoinSet::new());
        let (mut newest_placement, mut placed_at) = (Epoch(0), Instant::now());
        let mut held: BTreeMap<(IpAddr, Epoch), AbortHandle> = BTreeMap::new();
        loop {
            let (epoch, watched) = (*applied.borrow_and_update(), self.maps.borrow().clone());
            let (asked, read) = confirmed.borrow().clone();
            let map = std::cmp::max_by_key(watched, read, |map| map.epoch());
            // A placement that is new here has just been confirmed by the map watch.
            if map
                .floating_portals()
                .any(|it| it.holder.as_ref() == Some(&self.me) && it.since > newest_placement)
            {
                (newest_placement, placed_at) = (map.epoch(), Instant::now());
            }
            let is_current =
                asked.max(placed_at).elapsed() < CONFIRMATION_VALIDITY || self.peers_confirm(&map);
            let is_mine = |portal: &&FloatingPortal| {
                let is_holder = map.portal_holder(portal).is_some_and(|holder| holder.key() == self.me);
                is_holder
                    && is_current
                    && portal.since <= epoch
                    && map.meta().is_enabled()
                    && !self.service.is_isolated()
            };
            let wanted: BTreeMap<_, _> = map
                .floating_portals()
                .filter(is_mine)
                .map(|portal| ((portal.ip(), portal.since), portal))
                .collect();
            held.extract_if(.., |placement, _| !wanted.contains_key(placement))
                .for_each(|(_, task)| task.abort());
            // An ended placement must have removed its address before a new placement of the same portal adds it.
            while tasks.len() > held.len() {
                tasks.join_next().await;
            }
            for (placement, portal) in wanted {
                held.entry(placement)
                    .or_insert_with(|| tasks.spawn(holder::hold(self.clone(), portal.clone())));
            }
            if !Self::next_check(&map, &mut applied).await {
                return;
            }
        }
    }

    /// Keeps the map informed of the subnets in which this daemon can hold floating portals.
    async fn report_subnets(&self) {
        let (mut applied, mut links) = (self.applied.clone(), SettlingLinks::default());
        loop {
            let map = self.maps.borrow().clone();
            if let Some(me) = map.instance(&self.me.id, self.me.up_from).filter(|me| me.state.is_up())
                && let Some(subnets) = self.usable_subnets(&map)
                && let settling = links.update(
                    map.floating_portals().map(|portal| portal.address.subnet()),
                    &subnets,
                    Instant::now(),
                )
                && (&subnets, &settling) != (&me.portal_subnets, &me.settling_subnets)
            {
                let report = self.store.update(|map, origin| {
                    floating::report_subnets(map, origin, &self.me, &subnets, &settling)
                });
                let error = report.await.inspect(|done| info!("{}", done.message)).err();
                error.iter().for_each(|error| warn!(%error, "cannot report this node's subnets"));
                let failure = error.map(|error| format!("the daemon cannot report its subnets: {error}"));
                self.service.health_checks.record_attempt(Code::MapRefused, "report of subnets", failure);
            }
            if !Self::next_check(&map, &mut applied).await {
                return;
            }
        }
    }

    /// Returns the portals' subnets in which this node has a working interface, or none if the helper is not running.
    /// Returns `None` if the interfaces cannot be listed right now.
    fn usable_subnets(&self, map: &LusMap) -> Option<Vec<Network>> {
        let mut subnets = BTreeSet::new();
        if map.floating_portals().next().is_some() {
            let interfaces = Interfaces::scan().ok()?;
            let reached =
                map.floating_portals().filter(|portal| interfaces.in_subnet_of(address_of(portal)).is_some());
            subnets.extend(reached.map(|portal| portal.address.subnet()));
            subnets = &subnets - &self.cut_subnets();
        }
        let health_checks = &self.service.health_checks;
        let Some(why) = self.helper.failure().filter(|_| !subnets.is_empty()) else {
            health_checks.clear(Code::PortalDaemon, &HealthSubject::Daemon);
            return Some(Vec::from_iter(subnets));
        };
        let text = format!("the daemon cannot hold floating portals: {why}");
        if health_checks.raise(Code::PortalDaemon, HealthSubject::Daemon, &text) {
            warn!("{text}");
        }
        Some(Vec::new())
    }
}
