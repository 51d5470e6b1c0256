//! Three daemons with the production data path, which serve one LU without a control plane.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::liveness::connectivity::HEARTBEAT_INTERVAL;
use lus_map::{Epoch, InstanceKey, LuId};
use lusd_block::backend;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::service::BlockService;
use lusd_block::shard::Shard;
use lusd_block::stale::limits::{IDLE_PING_DELAY, STALL_BOUND};
use lusd_completion::CompletionQueue;
use lusd_iscsi_tcp::connection::serve_stream;
use lusd_iscsi_tcp::service::{IscsiLimits, IscsiService, open_peer_session_on};
use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig, Lun, PortGroup, PortGroups};
use lusd_tasks::forward::{
    Connecting, ForwardingPeer, IsNeeded, PeerLogin, PeerRouter, PeerSession, SharedRouter,
};
use lusd_tasks::registry::Sessions;
use lusd_tasks::service::{BufferLimits, TaskService};
use lusd_tasks::view::{TargetView, View};
use lusd_tcp::stream::Stream;
use tokio::time::sleep;
use uuid::Uuid;

use super::disk::{Disk, Image};
use super::network::{self, LATENCY, Link, Socket};
use super::thread::Thread;
use crate::sim::{Sim, lock};

pub(super) const TARGET: &str = "iqn.2026-11.io.lus:simulation";
pub(super) const DAEMONS: usize = 3;
const SHARDS: usize = 2;
const LU: LuId = LuId(Uuid::from_u128(7));

thread_local! {
    /// The running cluster, for the callbacks that the task layer takes as plain functions or shares between threads.
    static CLUSTER: RefCell<Weak<Cluster>> = const { RefCell::new(Weak::new()) };
}

fn running() -> Rc<Cluster> {
    CLUSTER.with_borrow(Weak::upgrade).expect("a cluster is running")
}

struct Daemon {
    service: Arc<IscsiService>,
    shards: [(Rc<Shard>, Rc<Thread>); SHARDS],
    unit: Arc<Unit>,
    is_up: Cell<bool>,
}

impl Daemon {
    fn start(index: usize) -> Self {
        let sessions = Arc::<Sessions>::default();
        let block = BlockService::new(SHARDS, STALL_BOUND, Arc::default(), sessions.clone());
        let tasks = TaskService::new(block.clone(), sessions, BufferLimits::default(), open_peer_session);
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 30);
        let unit =
            Unit::new(LU, "disk".into(), LogicalUnit::new(config, AccessState::Standby).unwrap(), SHARDS);
        let target =
            TargetView { open: true, luns: [(Lun::ZERO, unit.clone())].into(), ..TargetView::default() };
        let targets = [(TARGET.into(), target)].into();
        tasks.publish(View {
            targets,
            group_tag: group_tag(index),
            up_from: key(index).up_from,
            ..View::default()
        });
        tasks.set_peer_router(Some(Arc::new(Router { own: index })));
        let shards = std::array::from_fn(|index| {
            let shard = Shard::new(index, block.clone(), CompletionQueue::new().unwrap());
            let (thread, started) = (Thread::start(), shard.clone());
            thread.spawn(async move { drop(started.spawn_background()) });
            (shard, thread)
        });
        let limits = IscsiLimits { idle_ping_delay: IDLE_PING_DELAY, ..IscsiLimits::default() };
        Self { service: IscsiService::new(tasks, limits), shards, unit, is_up: Cell::new(true) }
    }
}

pub(super) struct Cluster {
    pub(super) sim: Arc<Sim>,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) owner: Cell<usize>,
    /// The time of the last change of owner.
    pub(super) moved: Cell<Duration>,
    daemons: [Daemon; DAEMONS],
    links: [[Rc<Link>; DAEMONS]; DAEMONS],
    /// Held during a change of owner.
    placement: tokio::sync::Mutex<()>,
}

impl Cluster {
    /// Starts a cluster whose daemon 0 owns the LU.
    pub(super) fn start(sim: Arc<Sim>) -> Rc<Self> {
        let cluster = Rc::new(Self {
            sim,
            disk: Arc::default(),
            owner: Cell::new(0),
            moved: Cell::default(),
            daemons: std::array::from_fn(Daemon::start),
            links: Default::default(),
            placement: Default::default(),
        });
        CLUSTER.set(Rc::downgrade(&cluster));
        cluster.take_over(0);
        cluster
    }

    /// Connects to a random shard of the daemon `to`. The first link leads there, and the second back.
    pub(super) fn connect(&self, to: usize, links: [Rc<Link>; 2], via: Option<ForwardingPeer>) -> Socket {
        let [near, far] = network::connect(links);
        let (shard, thread) = self.daemons[to].shards[self.sim.index(SHARDS)].clone();
        let (service, stream) = (self.daemons[to].service.clone(), Stream::Simulated(Box::new(far)));
        thread.spawn(async move { serve_stream(&shard, service, stream, None, via).await });
        near
    }

    /// Returns the link from one daemon to another, and the link back.
    pub(super) fn links(&self, from: usize, to: usize) -> [Rc<Link>; 2] {
        [self.links[from][to].clone(), self.links[to][from].clone()]
    }

    /// Fences the previous owner, and lets the daemon `index` serve the LU.
    fn take_over(&self, index: usize) {
        self.sim.note(|| format!("daemon {index} owns the LU"));
        let epoch = lock(&self.disk).epoch + 1;
        lock(&self.disk).epoch = epoch;
        let image = Image { sim: self.sim.clone(), disk: self.disk.clone(), epoch };
        self.daemons[index].unit.serve(LuEpoch(epoch), backend::shared(image));
        self.owner.set(index);
        self.moved.set(self.sim.now());
        for (own, Daemon { service, unit, .. }) in self.daemons.iter().enumerate() {
            let groups = (0..DAEMONS).map(|daemon| PortGroup::of_daemon(group_tag(daemon), true)).collect();
            unit.scsi.set_port_groups(
                PortGroups::new(groups, group_tag(own), Some(group_tag(index))).forwarding(),
            );
            service.tasks.block.note_change();
        }
    }

    /// Limits the LU to `bytes` per second. Handovers may then take seconds too.
    pub(super) fn limit(&self, bytes: u64) {
        let limits = lus_map::Limits { bandwidth: bytes.try_into().ok(), ..Default::default() };
        self.daemons.iter().for_each(|daemon| daemon.unit.set_limits(limits));
    }

    fn successor(&self) -> usize {
        (self.owner.get() + 1 + self.sim.index(DAEMONS - 1)) % DAEMONS
    }

    /// Moves the LU to the daemon `to`, by default to any other.
    pub(super) async fn hand_over(&self, to: Option<usize>) {
        let _placement = self.placement.lock().await;
        self.sim.note(|| "handover".into());
        let old = &self.daemons[self.owner.get()];
        old.unit.stop(AccessState::Standby).await;
        old.service.tasks.block.note_change();
        sleep(self.sim.ms(1..=if old.unit.is_limited() { 8000 } else { 100 })).await;
        self.take_over(to.unwrap_or_else(|| self.successor()));
    }

    /// Crashes or stops the owner, and lets another daemon take over. The old owner returns as a forwarder.
    pub(super) async fn fail_over(&self) {
        let _placement = self.placement.lock().await;
        let (old, crashes) = (&self.daemons[self.owner.get()], self.sim.chance(500));
        let (detection, absence) = (self.sim.ms(100..=1500), self.sim.ms(100..=3000));
        self.sim.note(|| format!("the owner {}", if crashes { "crashes" } else { "stops" }));
        if !crashes {
            old.shards.iter().for_each(|(_, thread)| thread.stall(detection + absence));
        }
        old.service.tasks.block.set_isolated(true);
        old.unit.lost(old.unit.gate.epoch(), false);
        sleep(detection).await;
        old.is_up.set(false);
        self.take_over(self.successor());
        sleep(absence).await;
        old.unit.stop(AccessState::Standby).await;
        old.service.tasks.block.set_isolated(false);
        old.is_up.set(true);
    }

    /// Stalls one shard of a daemon.
    pub(super) fn stall(&self, daemon: usize, time: Duration) {
        let shard = self.sim.index(SHARDS);
        self.sim.note(|| format!("daemon {daemon}: shard {shard} stalls for {time:?}"));
        self.daemons[daemon].shards[shard].1.stall(time);
    }

    /// Ends all connections, and waits for the I/O in flight.
    pub(super) async fn shut_down(&self) {
        self.daemons.iter().for_each(|daemon| daemon.service.tasks.block.set_isolated(true));
        for daemon in &self.daemons {
            daemon.unit.stop(AccessState::Standby).await;
            daemon.service.tasks.sessions.all_sockets_closed().await;
        }
    }
}

const NAMES: [&str; DAEMONS] = ["a", "b", "c"];

fn key(index: usize) -> InstanceKey {
    InstanceKey { id: NAMES[index].parse().unwrap(), up_from: Epoch(1) }
}

fn index(key: &InstanceKey) -> usize {
    NAMES.iter().position(|name| *name == key.id.as_str()).unwrap()
}

fn group_tag(index: usize) -> u16 {
    index as u16 + 1
}

fn open_peer_session(
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    is_needed: IsNeeded,
) -> Rc<dyn PeerSession> {
    let (cluster, peers) = (running(), router.candidates(&LU));
    let from = (0..DAEMONS).find(|index| !peers.contains(&key(*index))).unwrap();
    let via =
        ForwardingPeer { daemon: key(from), group_tag: group_tag(from), session: None, copies_for: None };
    let socket = cluster.connect(index(&to), cluster.links(from, index(&to)), Some(via));
    let stream = Box::pin(async { Ok(Stream::Simulated(Box::new(socket))) });
    open_peer_session_on(stream, router, to, login, is_needed)
}

/// Returns what the clock of a daemon shows at `time`. No two daemons agree.
fn clock(daemon: usize, time: Duration) -> Duration {
    time + Duration::from_secs(1000 << daemon)
}

/// Heartbeats pass even an impaired link, so the forwarder gets no warning.
struct Router {
    own: usize,
}

impl PeerRouter for Router {
    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.own).map(key).collect()
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        running().daemons[index(daemon)].is_up.get()
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        false
    }

    fn connect(&self, _: &InstanceKey) -> Connecting {
        unreachable!("simulated sessions have no socket")
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        Some(clock(index(of), running().sim.now() - self.clock_age(of)) - LATENCY)
    }

    fn clock_age(&self, _: &InstanceKey) -> Duration {
        Duration::from_millis((running().sim.now().as_millis() % HEARTBEAT_INTERVAL.as_millis()) as u64)
    }

    fn now(&self) -> Duration {
        clock(self.own, running().sim.now())
    }
}
