//! Applies the LUS map to the daemon: runs one task per LU to acquire and release it, and builds the view of targets
//! and LUNs that initiators see. Only the entities that changed in the map are touched.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use lus_map::access::revoked_lus;
use lus_map::change::daemon;
use lus_map::{DaemonId, Epoch, Iqn, Lu, LuId, LusMap, MapDiff, WRITER};
use lus_map_store::{IncomingRequest, MapWatch, SecretRefresher};
use lusd_tasks::forward::SharedRouter;
use lusd_tasks::service::TaskService;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{debug, info, warn};

use super::admission::Admission;
use super::view::{self, LocalDaemon, Ports, Units, ViewBuilder};
use super::{enforce, fences};
use crate::describe;
use crate::medium_errors::MediumErrorMonitor;
use crate::owner::{DesiredState, NewUnit, Owner, Shared, State};
use crate::rados::images;
use crate::rados::pool_usage::PoolUsageMonitor;

/// Capacity of the queue through which the per-LU tasks send new LUs to be shown to hosts. A task blocks while the
/// queue is full.
const MADE_QUEUE: usize = 1024;
/// How often the LU states are counted, for `ceph service status` and to track the handover during shutdown.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// How often all LUs are scanned for medium errors.
const ERROR_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Capacity of the queue of requests for the status of all LUs. Further callers block.
const LIST_REQUEST_QUEUE: usize = 4;

/// Number of LUs placed on this daemon, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of LUs that this daemon owns and serves.
    pub serving: usize,
    /// LUs that are still opening or cannot be served at present.
    pub waiting: usize,
}

/// The status of a logical unit on this daemon.
#[derive(Clone, Debug)]
pub struct LuStatus {
    /// The LU's ID.
    pub id: LuId,
    /// The LU's name in the map.
    pub name: String,
    /// The daemon on which the map places the LU.
    pub owner: Option<DaemonId>,
    /// Whether this daemon serves the LU, is acquiring it, cannot serve it, or is not its owner.
    pub state: State,
    /// The LU's size, or `None` if its image header has not been read yet.
    pub size_bytes: Option<u64>,
}

/// Handle to the reconciler, the task that applies each new epoch of the LUS map to this daemon.
pub struct Reconciler {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    /// Helper tasks that monitor images and answer `lus` requests. They stop with the reconciler.
    images: JoinSet<()>,
    /// Becomes true once every LU that was in the map at startup is visible to hosts, and no LU placed on this daemon
    /// is still opening. A host that reconnected earlier would briefly get NOT READY, which some hosts do not tolerate.
    pub initial_scan_done: watch::Receiver<bool>,
    /// The newest epoch of the LUS map that this daemon has applied.
    pub epoch: watch::Receiver<Epoch>,
    /// Number of LUs placed on this daemon, by state.
    pub counts: watch::Receiver<Counts>,
    /// Channel for requesting the status of all LUs. The reply is sorted by LU name.
    pub list_requests: mpsc::Sender<oneshot::Sender<Vec<LuStatus>>>,
}

impl Reconciler {
    /// Starts the reconciler, which tracks the map through `follow` and pool usage through `rooms`.
    pub fn start(
        shared: Arc<Shared>,
        service: Arc<TaskService>,
        own: LocalDaemon,
        follow: Arc<MapWatch>,
        rooms: PoolUsageMonitor,
        router: Option<SharedRouter>,
        secrets: Option<SecretRefresher>,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let mut helpers = JoinSet::new();
        if let Some(control) = shared.control.cluster() {
            helpers.spawn(images::follow(shared.clone(), control.clone()));
        }
        let rados = shared.rados.clone();
        let (first_sender, initial_scan_done) = watch::channel(false);
        let (epoch_sender, epoch) = watch::channel(Epoch(0));
        let (counts_sender, counts) = watch::channel(Counts::default());
        let (made_sender, made) = mpsc::channel(MADE_QUEUE);
        let (list_requests, asked) = mpsc::channel(LIST_REQUEST_QUEUE);
        let state = ReconcilerState {
            shared,
            service,
            own,
            map: None,
            fences_seen: 0,
            owners: BTreeMap::new(),
            ending: JoinSet::new(),
            enforcing: JoinSet::new(),
            units: Units::new(),
            failing: MediumErrorMonitor::default(),
            rooms,
            viewer: ViewBuilder::default(),
            admission: Admission::new(secrets),
            ports: Ports::default(),
            router,
            made: made_sender,
            unseen: HashSet::new(),
            first: Some(first_sender),
            epoch: epoch_sender,
            counts: counts_sender,
        };
        let task = rados.spawn(Box::pin(state.run(follow, made, asked, stopped)));
        Self { stop, task, images: helpers, initial_scan_done, epoch, counts, list_requests }
    }

    /// Spawns a task that answers requests from the `lus` command until the reconciler stops.
    pub fn answer(&mut self, shared: Arc<Shared>, requests: mpsc::Receiver<IncomingRequest>) {
        self.images.spawn(super::requests::answer(shared, requests));
    }

    /// Gives up ownership of all LUs that this daemon serves, and waits until that is done.
    pub async fn stop(mut self) {
        // Stop the helper tasks first: they hold references to the state that the per-LU tasks share.
        self.images.shutdown().await;
        // The task may already have exited because the map watch ended.
        let _ = self.stop.send(());
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

struct ReconcilerState {
    shared: Arc<Shared>,
    service: Arc<TaskService>,
    own: LocalDaemon,
    map: Option<Arc<LusMap>>,
    /// After each fence, the RADOS clients for image I/O are asked to fetch the latest OSD map. This is the OSD epoch
    /// of the newest fence for which that was done.
    fences_seen: u64,
    owners: BTreeMap<LuId, Owner>,
    /// Owner tasks of removed LUs that are still shutting down.
    ending: JoinSet<()>,
    /// One task for each change that ends access, until the daemon can confirm it.
    enforcing: JoinSet<()>,
    units: Units,
    failing: MediumErrorMonitor,
    rooms: PoolUsageMonitor,
    viewer: ViewBuilder,
    admission: Admission,
    /// Target port groups of all daemons.
    ports: Ports,
    /// Routes forwarded commands to other daemons.
    router: Option<SharedRouter>,
    made: mpsc::Sender<NewUnit>,
    /// LUs that were in the map at startup and are not visible to hosts yet.
    unseen: HashSet<LuId>,
    first: Option<watch::Sender<bool>>,
    epoch: watch::Sender<Epoch>,
    counts: watch::Sender<Counts>,
}

impl ReconcilerState {
    async fn run(
        mut self,
        follow: Arc<MapWatch>,
        mut made: mpsc::Receiver<NewUnit>,
        mut asked: mpsc::Receiver<oneshot::Sender<Vec<LuStatus>>>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        let mut maps = follow.maps();
        let mut tick = tokio::time::interval(COUNT_INTERVAL);
        let mut error_scan = tokio::time::interval(ERROR_SCAN_INTERVAL);
        let map = maps.borrow_and_update().clone();
        self.unseen = map.lus().map(|lu| lu.id).collect();
        // The secrets were read before the daemon registered, which can take long.
        self.admission.prepare(&map.diff_from_empty()).await;
        self.apply(map, &follow);
        self.check_initial_scan();
        loop {
            // Poll in a fixed order so that simulations are reproducible. Map changes and list requests come last,
            // because only they can arrive in a steady stream.
            tokio::select! {
                biased;
                _ = &mut stopped => break,
                _ = tick.tick() => {
                    self.count();
                    self.shared.crashes.tick();
                }
                _ = error_scan.tick() => self.failing.scan(&self.units, &self.service.block.health_checks),
                Some(first) = made.recv() => {
                    let mut batch = vec![first];
                    while let Ok(more) = made.try_recv() {
                        batch.push(more);
                    }
                    self.publish_lus(batch);
                }
                () = self.rooms.changed() => self.rooms.update_units(&self.units, &self.service.block.health_checks),
                Some(ended) = self.ending.join_next() => if let Err(error) = ended { warn!(%error, "an LU task failed") },
                Some(ended) = self.enforcing.join_next() => if let Err(error) = ended { warn!(%error, "cannot enforce a map") },
                Some(()) = self.admission.released() => self.map.iter().for_each(|map| self.publish_view(map)),
                changed = maps.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let map = maps.borrow_and_update().clone();
                    if let Some(before) = &self.map {
                        self.admission.prepare(&before.diff(&map)).await;
                    }
                    self.apply(map, &follow);
                }
                // Ignore a send error: the requester has stopped waiting.
                Some(answer) = asked.recv() => drop(answer.send(self.list())),
            }
        }
        // Close the channels, so that a per-LU task that is sending a new LU to this task does not block.
        drop((made, asked));
        for owner in std::mem::take(&mut self.owners).into_values() {
            owner.update_desired(|wanted| wanted.gone = true);
            self.ending.spawn(owner.join());
        }
        while let Some(ended) = self.ending.join_next().await {
            if let Err(error) = ended {
                warn!(%error, "an LU task failed");
            }
            // Report how many LUs remain: the shutdown times out if this count stops changing.
            self.counts.send_replace(Counts { serving: self.ending.len(), waiting: 0 });
        }
    }

    fn apply(&mut self, map: Arc<LusMap>, follow: &MapWatch) {
        // The process is about to end, and must not start handovers in a librbd that has crashed.
        if self.shared.crashes.has_crashed() {
            return;
        }
        let diff = match &self.map {
            Some(before) => before.diff(&map),
            None => map.diff_from_empty(),
        };
        debug!(from = diff.from.0, to = diff.to.0, "map");
        if !diff.daemons.is_empty() {
            self.propagate_fences(&map);
            self.restore_writer_version(&map);
        }
        self.port_groups(&map, &diff);
        self.lus(&map, &diff);
        let mut targets = touched(&diff);
        targets.extend(subsystems_with_changed_lus(&map, &diff));
        for iqn in &targets {
            self.viewer.refresh(&map, iqn, &self.units);
        }
        if !targets.is_empty() || changes_ports(&diff) {
            self.publish_view(&map);
        }
        self.end_superseded_sessions(&map, &diff);
        self.enforce(&map, &diff, follow);
        let epoch = map.epoch();
        self.map = Some(map);
        self.count();
        self.epoch.send_replace(epoch);
        follow.applied(epoch);
    }

    fn publish_view(&self, map: &LusMap) {
        self.service.publish(self.admission.restrict(self.viewer.view(map, &self.own)));
    }

    /// If `map` ends access, defers its confirmation until the commands that began under the previous map are done.
    fn enforce(&mut self, map: &LusMap, diff: &MapDiff, follow: &MapWatch) {
        let Some(lus) = self.map.as_ref().and_then(|before| revoked_lus(before, map, diff)) else { return };
        let deferred = follow.defer_confirmation(Epoch(diff.from.0 + 1)..=diff.to);
        let service = self.service.clone();
        self.enforcing.spawn(async move {
            enforce::drain(&service, &lus).await;
            deferred.confirm();
        });
    }

    /// Resets the sessions, direct or forwarded, that came through a floating portal that has since moved or been removed.
    /// Nothing has to wait for them here: a session of the new placement does so when it logs in.
    fn end_superseded_sessions(&self, map: &LusMap, diff: &MapDiff) {
        let moved = diff.portals.changed.iter().filter(|(_, before, after)| before.since != after.since);
        moved.for_each(|(key, ..)| self.service.login_tracker.hand_over_portal(key.0));
        let removed = diff.portals.removed.iter().map(|(_, portal)| portal.portal_group_tag);
        let changed = diff.portals.changed.iter().map(|(_, before, _)| before.portal_group_tag);
        for tag in removed.chain(changed) {
            // A new portal may have taken over the tag of a removed one.
            let portal = map.floating_portals().find(|portal| portal.portal_group_tag == tag);
            drop(
                self.service
                    .sessions
                    .ports
                    .raise(tag.get(), portal.map_or(map.epoch(), |portal| portal.since)),
            );
        }
    }

    /// Makes this daemon's RADOS clients for image I/O fetch an OSD map that contains the newest fence. An OSD that
    /// receives an operation from one of them must then catch up to that map, and so rejects the fenced client.
    fn propagate_fences(&mut self, map: &LusMap) {
        let newest = fences::newest_fence(map);
        if newest <= self.fences_seen {
            return;
        }
        self.fences_seen = newest;
        for client in self.shared.clients.current() {
            self.shared.rados.spawn(Box::pin(async move {
                if let Err(error) = client.wait_for_latest_osdmap().await {
                    debug!(%error, client = %client.addr(), "cannot fetch the latest OSD map");
                }
            }));
        }
    }

    /// Restores this daemon's writer level (the version of the map format that it can write) if an older LUS program
    /// dropped it from the map. Otherwise other programs would treat this daemon as an old version.
    fn restore_writer_version(&self, map: &LusMap) {
        let me = self.shared.me.clone();
        let own = map.instance(&me.id, me.up_from);
        if own.is_none_or(|own| !own.state.is_up() || own.writer >= WRITER) {
            return;
        }
        let store = self.shared.store.clone();
        self.shared.rados.spawn(Box::pin(async move {
            let said = store
                .update(|map, origin| daemon::record_writer_level(map, origin, (&me.id, me.up_from)))
                .await;
            if let Err(error) = said {
                // The update is retried the next time that any daemon's entry in the map changes.
                debug!(%error, "cannot record the writer version in the map");
            }
        }));
    }

    /// Starts, updates and stops the per-LU ownership tasks to match the LUs in the map.
    fn lus(&mut self, map: &LusMap, diff: &MapDiff) {
        for (id, lu) in &diff.lus.removed {
            self.units.remove(id);
            self.unseen.remove(id);
            if let Some(owner) = self.owners.remove(id) {
                info!(lu = %lu.name(), "removed from the map");
                owner.update_desired(|wanted| wanted.gone = true);
                self.ending.spawn(owner.join());
            }
        }
        for (id, lu) in &diff.lus.added {
            let lu: Arc<Lu> = Arc::new((***lu).clone());
            let (here, elsewhere) = self.placement(map, id);
            let wanted = DesiredState { lu, here, elsewhere, gone: false };
            self.owners.insert(*id, Owner::start(self.shared.clone(), wanted, self.made.clone()));
        }
        for (id, _, lu) in &diff.lus.changed {
            let lu: Arc<Lu> = Arc::new((***lu).clone());
            self.describe(id, &lu);
            let (here, elsewhere) = self.placement(map, id);
            if let Some(owner) = self.owners.get(id) {
                owner.update_desired(|wanted| {
                    (wanted.lu, wanted.here, wanted.elsewhere) = (lu, here, elsewhere)
                });
            }
        }
        let suspended = self.map.iter().flat_map(|before| before.suspended()).chain(map.suspended());
        for id in diff.placements.keys().chain(suspended.filter(|_| diff.crashes)) {
            let (here, elsewhere) = self.placement(map, id);
            if let Some(owner) = self.owners.get(id) {
                owner.update_desired(|wanted| (wanted.here, wanted.elsewhere) = (here, elsewhere));
            }
        }
    }

    /// Updates the ALUA target port groups of the published LUs. This runs before the per-LU tasks act on the new map,
    /// so that hosts are notified of a change of owner first.
    fn port_groups(&mut self, map: &LusMap, diff: &MapDiff) {
        let ports = if changes_ports(diff) { view::ports(map) } else { self.ports.clone() };
        if ports != self.ports {
            // Enable the forwarding of commands to each LU's owner before hosts learn that paths through this daemon
            // are usable.
            self.service.set_peer_router(self.router.clone().filter(|_| ports.forwards));
            self.ports = ports;
            for (id, unit) in &self.units {
                unit.scsi.set_port_groups(view::port_groups_of(map, &self.ports, &self.own, id));
            }
            return;
        }
        for id in diff.placements.keys() {
            if let Some(unit) = self.units.get(id) {
                unit.scsi.set_port_groups(view::port_groups_of(map, &self.ports, &self.own, id));
            }
        }
    }

    /// Returns whether the LU is placed on this daemon, and otherwise the daemon on which it is placed. An LU that an
    /// administrator has taken out of service (`lus lu release`) is placed nowhere, and so is a suspended one.
    fn placement(&self, map: &LusMap, id: &LuId) -> (bool, Option<DaemonId>) {
        if map.lu(id).is_some_and(|lu| lu.released)
            || self.shared.crashes.is_enabled() && map.is_suspended(id)
        {
            return (false, None);
        }
        match map.placement(id).map(|placement| &placement.owner) {
            Some(owner) if *owner == self.own.id => (true, None),
            owner => (false, owner.cloned()),
        }
    }

    /// Updates the identity, write protection, QoS limits and zero detection of an existing LU.
    fn describe(&self, id: &LuId, lu: &Lu) {
        let Some(unit) = self.units.get(id) else { return };
        // A migration keeps the contents, and hosts wait for it.
        if unit.restrict(lu.read_only, lu.released && lu.migration.is_none()) {
            self.service.block.note_change();
        }
        unit.set_limits(lu.limits);
        unit.set_detect_zeroes(lu.detect_zeroes);
        match describe::identity(lu) {
            Ok(identity) => unit.scsi.set_identity(identity),
            Err(error) => warn!(lu = %lu.name(), %error, "cannot apply the LU's new identity"),
        }
    }

    /// Makes newly created LUs visible to hosts, in each target that has a LUN for them.
    fn publish_lus(&mut self, made: Vec<NewUnit>) {
        let mut ids = HashSet::new();
        for (id, unit) in made {
            // The LU may have been removed from the map in the meantime.
            if let Some(map) = &self.map
                && self.owners.contains_key(&id)
            {
                unit.scsi.set_port_groups(view::port_groups_of(map, &self.ports, &self.own, &id));
                self.units.insert(id, unit);
                // The LU's task built the unit from an entry that may be older than this map.
                map.lu(&id).into_iter().for_each(|lu| self.describe(&id, lu));
                ids.insert(id);
            }
            self.unseen.remove(&id);
        }
        self.rooms.update_units(
            self.units.iter().filter(|(id, _)| ids.contains(id)),
            &self.service.block.health_checks,
        );
        let Some(map) = self.map.clone() else { return };
        let mapped = map.all_luns().filter(|mapping| ids.contains(&mapping.lu));
        let targets: BTreeSet<Iqn> = mapped.map(|mapping| mapping.target.clone()).collect();
        for iqn in &targets {
            self.viewer.refresh(&map, iqn, &self.units);
        }
        if !targets.is_empty() {
            self.publish_view(&map);
        }
        self.check_initial_scan();
    }

    /// Once every LU that was in the map at startup is visible to hosts, spawns a task that sets `initial_scan_done`
    /// when no LU is opening any more.
    fn check_initial_scan(&mut self) {
        if !self.unseen.is_empty() {
            return;
        }
        let Some(first) = self.first.take() else { return };
        let mut states: Vec<_> = self.owners.values().map(Owner::states).collect();
        self.shared.rados.spawn(Box::pin(async move {
            for state in &mut states {
                // An error means that the owner task has exited.
                let _ = state.wait_for(|state| !matches!(state, State::Opening)).await;
            }
            first.send_replace(true);
        }));
    }

    fn list(&self) -> Vec<LuStatus> {
        let Some(map) = &self.map else { return Vec::new() };
        let here = |(id, owner): (&LuId, &Owner)| LuStatus {
            id: *id,
            name: map.lu(id).map(|lu| lu.name().to_string()).unwrap_or_default(),
            owner: map.placement(id).map(|placement| placement.owner.clone()),
            state: owner.state(),
            size_bytes: self.units.get(id).map(|unit| unit.scsi.capacity_bytes()),
        };
        let mut list: Vec<_> = self.owners.iter().map(here).collect();
        list.sort_by(|one, other| one.name.cmp(&other.name));
        list
    }

    fn count(&self) {
        let mut counts = Counts::default();
        for owner in self.owners.values() {
            match owner.state() {
                State::Idle => {}
                State::Serving(_) => counts.serving += 1,
                State::Opening | State::Waiting(_) => counts.waiting += 1,
            }
        }
        self.counts.send_if_modified(|before| std::mem::replace(before, counts) != counts);
    }
}

/// Returns whether `diff` may affect the target ports or their portals.
fn changes_ports(diff: &MapDiff) -> bool {
    !diff.daemons.is_empty() || !diff.portals.is_empty()
}

/// Returns the subsystems in which `diff` may change the ANA group or the UUID of a namespace.
fn subsystems_with_changed_lus(map: &LusMap, diff: &MapDiff) -> Vec<Iqn> {
    let changed: HashSet<&LuId> = diff.placements.keys().chain(diff.lus.keys()).collect();
    let names = map.subsystems().map(|subsystem| &subsystem.iqn);
    names
        .filter(|name| !changed.is_empty() && map.luns(name).any(|mapping| changed.contains(&mapping.lu)))
        .cloned()
        .collect()
}

/// Returns the targets whose settings, hosts, host groups or LUNs are changed by `diff`.
fn touched(diff: &MapDiff) -> BTreeSet<Iqn> {
    let hosts = diff.hosts.keys().map(|key| &key.target);
    let groups = diff.groups.keys().map(|key| &key.target);
    let luns = diff.luns.keys().map(|key| &key.target);
    diff.targets.keys().chain(hosts).chain(groups).chain(luns).cloned().collect()
}
