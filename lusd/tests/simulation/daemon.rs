//! One instance of a daemon. The production [`ControlPlane`] starts, runs and stops it. This module supplies what
//! `lusd::app` gets from the operating system and librados: clients, options, a front end and SIGTERM.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use lus_map::change::{crash, daemon as change};
use lus_map::crash::Evidence;
use lus_map::liveness::watchers::Rules;
use lus_map::{InstanceKey, LusMap};
use lus_map_store::MapStore;
use lusd::process::RestartState;
use lusd_block::lu::Unit;
use lusd_block::service::BlockService;
use lusd_block::shard::Pinger;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_control::control_plane::{
    ControlPlane, DisabledRules, FrontEnd, MapFollower, Settings, Setup, TaskKind,
};
use lusd_control::crashes::CrashTracker;
use lusd_control::map::register::{self, EndReason, Identity};
use lusd_control::map::view::LocalDaemon;
use lusd_control::rados::clients::DataClient;
use lusd_scsi::Lun;
use lusd_tasks::service::{BufferLimits, TaskService};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::ceph::SimRados;
use crate::links::{self, Links};
use crate::objects::SimObjects;
use crate::oracle::Oracle;
use crate::process::Process;
use crate::rados::{Client, Rados};
use crate::rules::{Rule, heartbeat_rules, watch_detector_rules};
use crate::sim::{Sim, lock};
use crate::target::{ServedImage, Sessions, Shard};
use crate::world::{FSID, Node, TARGET, World};
use crate::{detector, peer_session, portals};

const SHARDS: usize = 2;
const DATA_CLIENTS: usize = 2;
const SETTINGS: Settings = Settings {
    blocklist_expire: Duration::from_secs(3650 * 86_400),
    // Allow fewer parallel image opens than the largest runs have LUs, so that some opens must queue.
    open_parallel: 2,
    soft_threshold_percent: 0,
    pool_usage_interval: Duration::MAX,
    drain_timeout: Duration::from_secs(30),
};

/// How an instance ended.
#[derive(Debug)]
#[expect(dead_code, reason = "the reason is for the trace")]
pub(crate) enum Ended {
    /// The instance shut down cleanly.
    Stopped,
    /// The daemon restarts itself, and passes this state to its next instance.
    Restart(RestartState),
    /// The instance exited because a newer one has registered with the same daemon id.
    Superseded,
    /// The instance exited with an error, and its supervisor restarts it.
    Failed(String),
}

/// The state of a running daemon instance. Shared with the simulated hosts, the other daemons, the fault injector and
/// the invariant checks (`Oracle`).
pub(crate) struct Daemon {
    pub(crate) sim: Arc<Sim>,
    pub(crate) rados: Arc<Rados>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) world: Weak<World>,
    pub(crate) node: Arc<Node>,
    pub(crate) process: Arc<Process>,
    pub(crate) me: InstanceKey,
    pub(crate) store: MapStore,
    pub(crate) maps: watch::Receiver<Arc<LusMap>>,
    /// The task layer's shared state, in which the control plane publishes the targets and LUNs that hosts see, and the
    /// router for forwarded commands.
    pub(crate) service: Arc<TaskService>,
    pub(crate) shards: Vec<Arc<Shard>>,
    pub(crate) served_images: Vec<ServedImage>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) listening: AtomicBool,
    pub(crate) links: Arc<Links>,
    pub(crate) crashes: Arc<CrashTracker>,
    /// Notified to simulate a SIGTERM to this instance.
    pub(crate) terminate: Notify,
    /// The daemon's term while it is the leader, otherwise `None`. Initialized when the control plane starts.
    leads: OnceLock<watch::Receiver<Option<u64>>>,
}

impl Daemon {
    pub(crate) fn is_up(&self, map: &LusMap) -> bool {
        register::end_reason(map, &self.me).is_none()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leads.get().is_some_and(|leads| leads.borrow().is_some())
    }

    /// Returns the `Unit` of the LU with index `lu`, or `None` if the daemon does not export that LU yet.
    pub(crate) fn unit(&self, lu: usize) -> Option<Arc<Unit>> {
        self.service.view().targets.get(TARGET)?.luns.get(&Lun::new(lu as u16)?).cloned()
    }

    pub(crate) fn serves(&self, lu: usize) -> bool {
        !self.process.is_dead() && self.unit(lu).is_some_and(|unit| unit.gate.is_serving())
    }
}

/// The simulated listener and shards. Simulated hosts cannot log out, so every way of ending a session resets it.
struct SimFrontEnd {
    daemon: Arc<Daemon>,
    pingers: Vec<Pinger>,
}

impl SimFrontEnd {
    fn start(daemon: &Arc<Daemon>) -> Self {
        let pingers = daemon.shards.iter().map(|shard| shard.start(daemon)).collect();
        daemon.listening.store(true, SeqCst);
        Self { daemon: daemon.clone(), pingers }
    }
}

impl FrontEnd for SimFrontEnd {
    fn pingers(&self) -> Vec<Pinger> {
        self.pingers.clone()
    }

    async fn log_out_hosts(&self) {
        self.daemon.reset_sessions();
    }

    async fn stop_accepting(&mut self) {
        self.daemon.listening.store(false, SeqCst);
    }

    async fn close(self, _: Duration) -> anyhow::Result<bool> {
        self.daemon.reset_sessions();
        Ok(true)
    }

    async fn abort(&self) {
        self.daemon.listening.store(false, SeqCst);
    }
}

pub(crate) fn store_of(world: &World, client: &Client, node: Option<Arc<Node>>) -> MapStore {
    let objects = SimObjects { client: client.clone(), oracle: world.oracle.clone(), node };
    let sim = world.sim.clone();
    let stamps = Arc::new(move || (sim.uuid(), sim.timestamp()));
    MapStore::simulated(Arc::new(objects), &*client.addr, FSID, stamps, world.sim.is_disabled(Rule::Term))
}

/// Runs one instance, from the start of its process to the end.
pub(crate) async fn run_instance(
    world: Arc<World>,
    node: Arc<Node>,
    process: Arc<Process>,
    earlier: Option<RestartState>,
) -> Ended {
    if let Some(earlier) = earlier {
        sleep(earlier.backoff()).await;
    }
    run(&world, &node, &process, earlier).await.unwrap_or_else(|error| match error.downcast_ref() {
        Some(EndReason::Superseded { .. }) => Ended::Superseded,
        _ => Ended::Failed(format!("{error:#}")),
    })
}

async fn run(
    world: &Arc<World>,
    node: &Arc<Node>,
    process: &Arc<Process>,
    earlier: Option<RestartState>,
) -> anyhow::Result<Ended> {
    let begun = Instant::now();
    let (daemon, setup) = register(world, node, process, earlier).await?;
    let control = setup.control.clone();
    let mut plane = ControlPlane::start(setup, || Ok(SimFrontEnd::start(&daemon))).await?;
    daemon.leads.get_or_init(|| plane.leads());
    if let Some(portal) = world.portals.first() {
        plane.spawn(TaskKind::PortalAgent, portals::report_subnet(daemon.clone(), portal.clone()));
    }
    for portal in &world.portals {
        let applied = plane.reconciler().epoch.clone();
        plane.spawn(TaskKind::PortalAgent, portals::run_agent(daemon.clone(), portal.clone(), applied));
    }
    if let Some(rules) = watch_detector_rules(world.sim.disabled) {
        process.spawn(detector::run(daemon.clone(), rules));
    }
    let reason = tokio::select! {
        biased;
        reason = plane.wait_for_end() => Some(reason),
        () = daemon.terminate.notified() => None,
    };
    let Some(reason) = reason else {
        world.sim.note(|| format!("{} SIGTERM", daemon.me));
        let stopped = plane.stop().await?;
        // `retire` removes the control client's address from the map, which the oracle allows only after that client
        // has shut down. So shut it down first; a simulated client can still write the map afterwards.
        control.shutdown().await;
        stopped.retire().await;
        return Ok(Ended::Stopped);
    };
    let up_from = match plane.end(&reason).await {
        Ok(()) => daemon.me.up_from,
        Err(EndReason::Superseded { newest, .. }) if world.sim.is_disabled(Rule::SupersededEnds) => newest,
        Err(reason) => return Err(reason.into()),
    };
    let hang = plane.await_hang().await;
    let earlier = earlier.filter(|_| hang.is_none());
    *lock(&node.saved_evidence) = hang.map(|hang| {
        let Evidence { fsid, up_from, version, when, .. } = crate::crashes::evidence(world, &daemon);
        Evidence { fsid, up_from, version, when, ..hang }
    });
    Ok(Ended::Restart(RestartState::next(earlier, begun.elapsed(), up_from)))
}

/// Connects the RADOS clients, registers the instance in the map, and starts its peer links.
async fn register(
    world: &Arc<World>,
    node: &Arc<Node>,
    process: &Arc<Process>,
    earlier: Option<RestartState>,
) -> anyhow::Result<(Arc<Daemon>, Setup)> {
    let sim = &world.sim;
    let raw = world.rados.client(process, &node.ip);
    sleep(sim.ms(10..=60)).await;
    let store = store_of(world, &raw, Some(node.clone()));
    let oracle = world.oracle.clone();
    let rados = SimRados { rados: world.rados.clone(), oracle, node: node.clone(), process: process.clone() };
    let control = rados.client(raw);
    let map = store.latest_or_create().await?;
    if let Some(earlier) = earlier {
        register::check_not_superseded(&map, &node.id, earlier.up_from)?;
    }
    let saved = lock(&node.saved_evidence).clone();
    if let Some(evidence) = saved {
        store.update(|map, origin| crash::record(map, origin, &node.id, &evidence)).await?;
        lock(&node.saved_evidence).take();
    }
    let client = |_| rados.client(world.rados.client(process, &node.ip));
    let clients: Vec<DataClient> = (0..DATA_CLIENTS).map(client).collect();
    if sim.is_disabled(Rule::InheritUnfenced) {
        let older: Vec<_> = map.instances(&node.id).flat_map(|older| older.unfenced()).cloned().collect();
        store.update(|map, origin| change::fenced(map, origin, &older, 1)).await?;
    }
    let identity =
        Identity { id: node.id.clone(), hostname: format!("host{}", node.index), pool: String::new() };
    let recorded = if sim.is_disabled(Rule::RecordBeforeOpen) { &[] } else { &clients[..] };
    let peer = format!("{}:6800", node.ip).parse()?;
    let registration = register::register(&store, &identity, vec![], Some(peer), &control, recorded).await?;
    let follower = MapFollower::start(&store, &registration.key, None).await?;
    let sessions = Arc::<Sessions>::default();
    let block = BlockService::new(SHARDS, STALL_BOUND, Arc::default(), sessions.clone());
    let daemon = Arc::new(Daemon {
        sim: sim.clone(),
        rados: world.rados.clone(),
        oracle: world.oracle.clone(),
        world: Arc::downgrade(world),
        node: node.clone(),
        process: process.clone(),
        me: registration.key.clone(),
        store: store.clone(),
        maps: follower.maps(),
        // The module `target` simulates the hosts' sessions, and registers a session with this `TaskService` only if
        // the session uses a floating portal.
        service: TaskService::new(block, Arc::default(), BufferLimits::default(), peer_session::open),
        shards: (0..SHARDS).map(|index| Shard::new(index, process)).collect(),
        served_images: (0..world.lus).map(|_| ServedImage::default()).collect(),
        sessions,
        listening: AtomicBool::new(false),
        links: Links::new(),
        crashes: CrashTracker::new(Some(crate::crashes::VERSION.to_owned())),
        terminate: Notify::new(),
        leads: OnceLock::new(),
    });
    node.set_daemon(&daemon);
    world.network.add(&daemon);
    process.spawn(links::run(world.clone(), daemon.clone()));
    let (group_tag, up_from) = (registration.group_tag, registration.key.up_from);
    let setup = Setup {
        identity,
        registration,
        had_earlier_instance: map.daemon(&node.id).is_some(),
        local: LocalDaemon {
            id: node.id.clone(),
            up_from,
            group_tag,
            portals: vec![],
            announced: vec![],
            ceph: None,
        },
        settings: SETTINGS,
        rados: Arc::new(rados),
        control,
        clients,
        store,
        follower,
        links: Some(daemon.links.clone()),
        service: daemon.service.clone(),
        crashes: daemon.crashes.clone(),
        on_drain_progress: |_| {},
        secrets: None,
        disabled_rules: DisabledRules {
            await_holder: sim.is_disabled(Rule::HolderAwaited),
            restore_fences: sim.is_disabled(Rule::FencesKept),
            portal_map_read: sim.is_disabled(Rule::PortalMapRead),
            detectors: Some((
                watch_detector_rules(sim.disabled).unwrap_or(Rules::ALL),
                heartbeat_rules(sim.disabled),
            )),
        },
    };
    Ok((daemon, setup))
}
