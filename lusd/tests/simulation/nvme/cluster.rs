//! Three daemons that serve one LU, without a control plane.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::{Epoch, InstanceKey, LuId};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::service::{BlockService, Connections};
use lusd_block::shard::Shard;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_block::{backend, reserve};
use lusd_completion::CompletionQueue;
use lusd_scsi::{AccessState, Identity, InitiatorPort, LogicalUnit, LogicalUnitConfig, Lun};
use lusd_tasks::controller::Origin;
use lusd_tasks::forward::{
    Connecting, ForwardingPeer, IsNeeded, PeerLogin, PeerRouter, PeerSession, SharedRouter,
};
use lusd_tasks::registry::{ConnectionHandle, Stop};
use lusd_tasks::service::{BufferLimits, TaskService};
use lusd_tasks::view::{TargetView, View};
use uuid::Uuid;

use super::connection::{Connection, Login};
use super::disk::{Change, Disk, Image, KeyStore};
use super::sleep_ms;
use crate::sim::{Sim, lock};

pub(super) const SUBSYSTEM: &str = "nqn.2026-11.io.lus:simulation";
pub(super) const DAEMONS: usize = 3;
pub(super) const SHARDS: usize = 2;
const LU: LuId = LuId(Uuid::from_u128(7));
/// Longer than every delay and timeout of a run, in milliseconds.
const SETTLE_MS: u64 = 8000;

thread_local! {
    /// The running cluster, for [`open_peer_session`], which the task layer takes as a plain function.
    static CLUSTER: RefCell<Weak<Cluster>> = const { RefCell::new(Weak::new()) };
}

/// Runs `test` on a cluster whose daemon 0 owns the LU. Returns the stale changes that reached the disk.
pub(super) fn simulate(seed: u64, test: impl AsyncFnOnce(Rc<Cluster>)) -> Vec<Change> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let (sim, disk) = (Sim::new(seed, &[], false), Arc::default());
        let daemons = std::array::from_fn(|index| Daemon::start(index, &sim, &disk));
        let cluster = Rc::new(Cluster {
            sim,
            disk,
            daemons,
            owner: Cell::new(0),
            controllers: Cell::new(0),
            peer_sessions: RefCell::default(),
        });
        CLUSTER.set(Rc::downgrade(&cluster));
        cluster.take_over(0);
        test(cluster.clone()).await;
        sleep_ms(SETTLE_MS).await;
        cluster.daemons.iter().for_each(|daemon| daemon.connections.reset_all());
        sleep_ms(SETTLE_MS).await;
        std::mem::take(&mut lock(&cluster.disk).stale)
    })
}

/// A daemon's connections, in a fixed order so that a seed always gives the same run.
#[derive(Default)]
pub(super) struct Handles(Mutex<Vec<Arc<ConnectionHandle>>>);

impl Handles {
    pub(super) fn add(&self, handle: &Arc<ConnectionHandle>) {
        let mut handles = lock(&self.0);
        handles.retain(|handle| !handle.is_gone());
        handles.push(handle.clone());
    }
}

impl Connections for Handles {
    fn wake_all(&self) {
        lock(&self.0).iter().for_each(|handle| handle.notify.notify_one());
    }

    fn reset_all(&self) {
        lock(&self.0).iter().for_each(|handle| handle.request_stop(Stop::Reset));
    }

    fn count(&self) -> usize {
        lock(&self.0).len()
    }
}

pub(super) struct Daemon {
    pub(super) service: Arc<TaskService>,
    pub(super) shards: [Rc<Shard>; SHARDS],
    pub(super) connections: Arc<Handles>,
    pub(super) unit: Arc<Unit>,
}

impl Daemon {
    fn start(index: usize, sim: &Arc<Sim>, disk: &Arc<Mutex<Disk>>) -> Rc<Self> {
        let connections = Arc::<Handles>::default();
        let block = BlockService::new(SHARDS, STALL_BOUND, Arc::default(), connections.clone());
        let service =
            TaskService::new(block.clone(), Arc::default(), BufferLimits::default(), open_peer_session);
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 30);
        let unit =
            Unit::new(LU, "disk".into(), LogicalUnit::new(config, AccessState::Standby).unwrap(), SHARDS);
        let luns = [(Lun::new(0).unwrap(), unit.clone())].into();
        let target = TargetView { open: true, luns, ..TargetView::default() };
        service.publish(View { targets: [(SUBSYSTEM.into(), target)].into(), ..View::default() });
        service.set_peer_router(Some(Arc::new(Router { own: index, sim: sim.clone() })));
        let shards = std::array::from_fn(|index| {
            let shard = Shard::new(index, block.clone(), CompletionQueue::new().unwrap());
            shard.spawn_background();
            shard
        });
        let daemon = Rc::new(Self { service, shards, connections, unit: unit.clone() });
        let (sim, disk) = (sim.clone(), disk.clone());
        tokio::task::spawn_local(async move {
            loop {
                let request = unit.pr_requests.next().await;
                let image = Image { sim: sim.clone(), disk: disk.clone(), epoch: unit.gate.epoch().0 };
                let mut store = KeyStore { image, before: unit.scsi.reservations() };
                reserve::execute(&unit, &block, request, &mut store).await;
            }
        });
        daemon
    }
}

pub(super) struct Cluster {
    pub(super) sim: Arc<Sim>,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) daemons: [Rc<Daemon>; DAEMONS],
    pub(super) owner: Cell<usize>,
    /// The number of controllers so far.
    pub(super) controllers: Cell<u16>,
    /// The sessions between daemons, each with the index of its forwarder.
    peer_sessions: RefCell<Vec<(usize, Rc<Connection>)>>,
}

impl Cluster {
    /// Fences the previous owner, and lets the daemon `index` serve the LU.
    pub(super) fn take_over(&self, index: usize) {
        let epoch = lock(&self.disk).epoch + 1;
        lock(&self.disk).epoch = epoch;
        let image = Image { sim: self.sim.clone(), disk: self.disk.clone(), epoch };
        self.daemons[index].unit.serve(LuEpoch(epoch), backend::shared(image));
        self.daemons[index].service.block.note_change();
        self.owner.set(index);
    }

    pub(super) async fn hand_over(&self, to: usize) {
        self.daemons[self.owner.get()].unit.stop(AccessState::Standby).await;
        self.take_over(to);
    }

    /// Kills a daemon. The commands that it has forwarded or submitted continue.
    pub(super) fn kill(&self, index: usize) {
        self.peer_sessions_of(index).iter().for_each(|session| session.abandon());
        let Daemon { service, unit, .. } = &*self.daemons[index];
        service.block.set_isolated(true);
        unit.lost(unit.gate.epoch(), false);
    }

    pub(super) fn restart(&self, index: usize) {
        self.daemons[index].service.block.set_isolated(false);
    }

    /// Returns the open sessions through which the daemon `forwarder` forwards commands.
    pub(super) fn peer_sessions_of(&self, forwarder: usize) -> Vec<Rc<Connection>> {
        let mut sessions = self.peer_sessions.borrow_mut();
        sessions.retain(|(_, session)| !session.is_closed());
        sessions.iter().filter(|(from, _)| *from == forwarder).map(|(_, session)| session.clone()).collect()
    }

    pub(super) fn vacancies(&self) -> u64 {
        self.daemons.iter().map(|daemon| daemon.service.writers.vacancies()).sum()
    }
}

fn key(index: usize) -> InstanceKey {
    InstanceKey { id: ["a", "b", "c"][index].parse().unwrap(), up_from: Epoch(1) }
}

fn open_peer_session(
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    _: IsNeeded,
) -> Rc<dyn PeerSession> {
    let cluster = CLUSTER.with_borrow(Weak::upgrade).expect("a cluster is running");
    let peers = router.candidates(&LU);
    let from = (0..DAEMONS).find(|index| !peers.contains(&key(*index))).unwrap();
    let to = (0..DAEMONS).find(|index| key(*index) == to).unwrap();
    let login = Login {
        initiator: InitiatorPort { name: login.initiator, isid: login.isid },
        origin: Origin::PeerController(login.controller.expect("all hosts use NVMe")),
        via: Some(ForwardingPeer {
            daemon: key(from),
            group_tag: from as u16 + 1,
            session: Some(login.session),
            copies_for: None,
        }),
        shard: cluster.sim.index(SHARDS),
    };
    let session = Connection::open(&cluster.daemons[to], login);
    if cluster.daemons[from].service.block.is_isolated() {
        session.handle.request_stop(Stop::Reset);
    }
    cluster.peer_sessions.borrow_mut().push((from, session.clone()));
    session
}

struct Router {
    own: usize,
    sim: Arc<Sim>,
}

impl PeerRouter for Router {
    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.own).map(key).collect()
    }

    fn is_up(&self, _: &InstanceKey) -> bool {
        true
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        false
    }

    fn connect(&self, _: &InstanceKey) -> Connecting {
        unreachable!("simulated sessions have no socket")
    }

    fn clock(&self, _: &InstanceKey) -> Option<Duration> {
        Some(self.now())
    }

    fn now(&self) -> Duration {
        self.sim.now()
    }
}
