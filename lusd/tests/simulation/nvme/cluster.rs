//! Three daemons with the production data path. The cluster takes the place of their control plane.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::{Limits, LuId};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_block::service::BlockService;
use lusd_block::shard::Shard;
use lusd_block::stale::ALL_BLOCKS;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_block::{backend, reserve};
use lusd_common::clock;
use lusd_completion::CompletionQueue;
use lusd_iscsi_tcp::service::{IscsiLimits, IscsiService};
use lusd_nvme_tcp::service::{NvmeLimits, NvmeService};
use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig, PortGroup, PortGroups};
use lusd_tasks::registry::Sessions;
use lusd_tasks::service::{BufferLimits, TaskService};
use lusd_tasks::view::View;
use tokio::time::timeout;
use uuid::Uuid;

use super::access::{Access, SUBSYSTEM, host_name};
use super::disk::{DISKS, Disk, Image};
use super::host::Path;
use super::peers::{self, Router, Sockets};
use super::sleep_ms;
use crate::iscsi::network::Link;
use crate::sim::{Sim, lock, report};
use crate::tests::{env_number, print_uncaptured};

pub(super) const DAEMONS: usize = 3;
pub(super) const SHARDS: usize = 2;
/// The lowest limits that the options permit.
const BUFFERS: BufferLimits = BufferLimits { total: 8 << 20, connection: 8 << 20 };
/// No run takes this much simulated time.
const RUN_TIMEOUT: Duration = Duration::from_secs(1000);
/// Every command has a response by this time, at which Linux would time it out.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

thread_local! {
    /// The running cluster, for the callbacks that the task layer takes as plain functions or shares between threads.
    static CLUSTER: RefCell<Weak<Cluster>> = const { RefCell::new(Weak::new()) };
}

pub(super) fn running() -> Rc<Cluster> {
    CLUSTER.with_borrow(Weak::upgrade).expect("a cluster is running")
}

pub(super) fn lu_id(disk: usize) -> LuId {
    LuId(Uuid::from_u128(disk as u128 + 7))
}

pub(super) fn group_tag(daemon: usize) -> u16 {
    daemon as u16 + 1
}

/// Runs `test` on a cluster whose daemon 0 owns all disks. Returns the disks, or the first violation. With
/// `LUS_SIM_SEEDS=1`, prints the trace.
pub(super) fn simulate(seed: u64, test: impl AsyncFnOnce(Rc<Cluster>)) -> Result<[Disk; DISKS], String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _context = runtime.enter();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let sim = Sim::new(seed, &[], env_number("LUS_SIM_SEEDS") == Some(1));
        let cluster = Cluster::start(sim.clone());
        let run = async {
            test(cluster.clone()).await;
            cluster.finish().await;
        };
        if timeout(RUN_TIMEOUT, run).await.is_err() {
            report!(sim, Liveness, "the run hangs");
        }
        cluster.shut_down().await;
        sim.trace().iter().for_each(|line| print_uncaptured(line));
        match sim.violation() {
            Some(violation) => Err(format!("LUS_SIM_SEED={seed}: {violation}")),
            None => Ok(cluster.disks.each_ref().map(|disk| std::mem::take(&mut *lock(disk)))),
        }
    })
}

pub(super) struct Daemon {
    pub(super) tasks: Arc<TaskService>,
    pub(super) nvme: Arc<NvmeService>,
    /// Serves the sessions of other daemons.
    pub(super) iscsi: Arc<IscsiService>,
    pub(super) shards: [Rc<Shard>; SHARDS],
    pub(super) units: [Arc<Unit>; DISKS],
    pub(super) accepted: Sockets,
    /// The sockets through which the daemon forwards commands.
    pub(super) forwarding: Sockets,
    /// The configuration that the daemon has applied.
    access: RefCell<Access>,
    throttles: RefCell<HashMap<String, Arc<Throttle>>>,
    /// Held during a reservation change or a handover of the LU. In the daemon, one task does both.
    owner_tasks: [tokio::sync::Mutex<()>; DISKS],
}

impl Daemon {
    fn start(index: usize) -> Self {
        let sessions = Arc::<Sessions>::default();
        let block = BlockService::new(SHARDS, STALL_BOUND, Arc::default(), sessions.clone());
        let tasks = TaskService::new(block.clone(), sessions, BUFFERS, peers::open_peer_session);
        tasks.set_peer_router(Some(Arc::new(Router(index))));
        let units = std::array::from_fn(|disk| {
            let config = LogicalUnitConfig::new(Identity::new(*lu_id(disk).0.as_bytes()), 1 << 30);
            let scsi = LogicalUnit::new(config, AccessState::Standby).unwrap();
            Unit::new(lu_id(disk), format!("disk{disk}"), scsi, SHARDS)
        });
        let shards = std::array::from_fn(|index| {
            let shard = Shard::new(index, block.clone(), CompletionQueue::new().unwrap());
            shard.spawn_background();
            shard
        });
        Self {
            nvme: NvmeService::new(tasks.clone(), NvmeLimits::default()),
            iscsi: IscsiService::new(tasks.clone(), IscsiLimits::default()),
            tasks,
            shards,
            units,
            accepted: Sockets::default(),
            forwarding: Sockets::default(),
            access: Access::new(2).into(),
            throttles: RefCell::default(),
            owner_tasks: Default::default(),
        }
    }

    pub(super) fn is_dead(&self) -> bool {
        self.tasks.block.is_isolated()
    }

    /// Names a buffer, an operation or a lock that the daemon still has.
    fn leftover(&self) -> Option<String> {
        let bytes = [&self.tasks.memory, &self.tasks.peer_memory].map(|pool| pool.used());
        if bytes != [0, 0] {
            return Some(format!("{bytes:?} bytes of the pools for hosts and for peers"));
        }
        self.units.iter().find_map(|unit| {
            if unit.gate.in_flight() > 0 {
                return Some(format!("an operation in flight on {}", unit.name));
            }
            let stall_detector = &self.tasks.block.stall_detector;
            let entered = unit.gate.enter_exclusive(0, &[ALL_BLOCKS], &Arc::default(), stall_detector);
            let is_locked = entered.map(|permit| unit.gate.leave(permit)).is_err() && unit.gate.is_serving();
            is_locked.then(|| format!("a range lock on {}", unit.name))
        })
    }
}

pub(super) struct Cluster {
    pub(super) sim: Arc<Sim>,
    pub(super) disks: [Arc<Mutex<Disk>>; DISKS],
    pub(super) owners: Cell<[usize; DISKS]>,
    pub(super) daemons: [Daemon; DAEMONS],
    /// The link from each daemon to each other.
    pub(super) links: [[Rc<Link>; DAEMONS]; DAEMONS],
    /// Every path that a host has connected.
    pub(super) paths: RefCell<Vec<Rc<Path>>>,
    /// Held during a change of owner or a snapshot.
    placement: tokio::sync::Mutex<()>,
}

impl Cluster {
    fn start(sim: Arc<Sim>) -> Rc<Self> {
        let cluster = Rc::new(Self {
            sim,
            disks: Default::default(),
            owners: Cell::default(),
            daemons: std::array::from_fn(Daemon::start),
            links: Default::default(),
            paths: RefCell::default(),
            placement: Default::default(),
        });
        CLUSTER.set(Rc::downgrade(&cluster));
        for disk in 0..DISKS {
            cluster.take_over(disk, 0);
            for daemon in 0..DAEMONS {
                tokio::task::spawn_local(cluster.clone().serve_reservations(disk, daemon));
            }
        }
        cluster
    }

    fn image(&self, index: usize, epoch: u64) -> Image {
        Image { sim: self.sim.clone(), index, disk: self.disks[index].clone(), epoch }
    }

    async fn serve_reservations(self: Rc<Self>, disk: usize, daemon: usize) {
        let Daemon { tasks, units, owner_tasks, .. } = &self.daemons[daemon];
        loop {
            let request = units[disk].pr_requests.next().await;
            let _busy = owner_tasks[disk].try_lock();
            let mut image = self.image(disk, units[disk].gate.epoch().0);
            reserve::execute(&units[disk], &tasks.block, request, &mut image).await;
        }
    }

    fn publish(&self, index: usize) {
        let Daemon { tasks, units, access, throttles, .. } = &self.daemons[index];
        let target =
            access.borrow().target(units, self.owners.get().map(group_tag), throttles.borrow().clone());
        let (targets, up_from) = ([(SUBSYSTEM.into(), target)].into(), peers::key(index).up_from);
        tasks.publish(View { targets, group_tag: group_tag(index), up_from, ..View::default() });
    }

    pub(super) fn access(&self) -> Access {
        self.daemons[0].access.borrow().clone()
    }

    /// Applies `access` at each daemon after at most `lag_ms`. Returns when all have confirmed the change.
    pub(super) async fn configure(&self, access: &Access, lag_ms: u64) {
        let apply = async |index: usize| {
            if lag_ms > 0 {
                sleep_ms(self.sim.number(0..=lag_ms)).await;
            }
            self.sim.note(|| format!("daemon {index} applies {access:?}"));
            let daemon = &self.daemons[index];
            daemon.access.replace(access.clone());
            self.publish(index);
            daemon.tasks.until_view_enforced().await;
            for unit in &daemon.units {
                daemon.tasks.block.lock_in_flight_ranges(unit).await;
            }
        };
        let [a, b, c]: [_; DAEMONS] = std::array::from_fn(apply);
        tokio::join!(a, b, c);
    }

    pub(super) fn limit_disk(&self, disk: usize, limits: Limits) {
        self.daemons.iter().for_each(|daemon| daemon.units[disk].set_limits(limits));
    }

    /// Limits `host`, and no other.
    pub(super) fn limit_host(&self, host: usize, limits: Limits) {
        for (index, daemon) in self.daemons.iter().enumerate() {
            let throttle = Throttle::new(limits).map(|throttle| (host_name(host), Arc::new(throttle)));
            daemon.throttles.replace(throttle.into_iter().collect());
            self.publish(index);
        }
    }

    /// Fences the previous owner, and lets the daemon `owner` serve the disk.
    pub(super) fn take_over(&self, disk: usize, owner: usize) {
        self.sim.note(|| format!("daemon {owner} owns disk {disk}"));
        let (unit, epoch) = (&self.daemons[owner].units[disk], lock(&self.disks[disk]).epoch + 1);
        lock(&self.disks[disk]).epoch = epoch;
        unit.scsi.adopt(lock(&self.disks[disk]).reservations.clone());
        unit.adopt_barriers(&lock(&self.disks[disk]).barriers);
        unit.serve(LuEpoch(epoch), backend::shared(self.image(disk, epoch)));
        let mut owners = self.owners.get();
        owners[disk] = owner;
        self.owners.set(owners);
        for (own, daemon) in self.daemons.iter().enumerate() {
            let groups = (0..DAEMONS).map(|daemon| PortGroup::of_daemon(group_tag(daemon), true)).collect();
            let groups = PortGroups::new(groups, group_tag(own), Some(group_tag(owner)));
            daemon.units[disk].scsi.set_port_groups(groups.forwarding());
            self.publish(own);
        }
    }

    /// Moves a disk, which has no owner for `gap_ms`.
    pub(super) async fn hand_over(&self, disk: usize, to: usize, gap_ms: u64) {
        let _placement = self.placement.lock().await;
        self.sim.note(|| format!("handover of disk {disk}"));
        let old = &self.daemons[self.owners.get()[disk]];
        let _busy = old.owner_tasks[disk].lock().await;
        old.units[disk].stop(AccessState::Standby).await;
        old.tasks.block.note_change();
        sleep_ms(gap_ms).await;
        self.take_over(disk, to);
    }

    /// Kills a daemon. The commands that it has forwarded or submitted continue, and their owners learn nothing.
    pub(super) fn kill(&self, index: usize) {
        self.sim.note(|| format!("daemon {index} dies"));
        let Daemon { tasks, units, accepted, forwarding, .. } = &self.daemons[index];
        accepted.break_all(true);
        forwarding.break_all(false);
        tasks.block.set_isolated(true);
        units.iter().for_each(|unit| unit.lost(unit.gate.epoch(), false));
    }

    /// Kills a daemon. After `detection_ms`, others take its disks over and the daemon restarts.
    pub(super) async fn fail_over(&self, index: usize, detection_ms: u64) {
        let _placement = self.placement.lock().await;
        self.kill(index);
        sleep_ms(detection_ms).await;
        for disk in (0..DISKS).filter(|disk| self.owners.get()[*disk] == index) {
            self.take_over(disk, (index + 1 + self.sim.index(DAEMONS - 1)) % DAEMONS);
        }
        self.restart(index).await;
    }

    async fn restart(&self, index: usize) {
        let daemon = &self.daemons[index];
        for unit in &daemon.units {
            unit.stop(AccessState::Standby).await;
        }
        daemon.tasks.sessions.all_sockets_closed().await;
        self.sim.note(|| format!("daemon {index} restarts"));
        daemon.tasks.block.set_isolated(false);
    }

    /// Takes a group snapshot, which holds the disk's I/O for `hold_ms`.
    pub(super) async fn snapshot(&self, disk: usize, hold_ms: u64) {
        let _placement = self.placement.lock().await;
        let unit = &self.daemons[self.owners.get()[disk]].units[disk];
        if let Ok(Some(_held)) = timeout(STALL_BOUND, unit.gate.quiesce()).await {
            self.sim.note(|| format!("snapshot of disk {disk}"));
            unit.uses.record_snapshot(clock::now());
            lock(&self.disks[disk]).snapshots.push(self.sim.now());
            sleep_ms(hold_ms).await;
        }
    }

    pub(super) fn vacancies(&self) -> u64 {
        self.daemons.iter().map(|daemon| daemon.tasks.writers.vacancies()).sum()
    }

    /// Lets all delayed commands arrive, and checks that nothing is left over while the live controllers are still connected.
    async fn finish(&self) {
        let (paths, begun) = (self.paths.borrow().clone(), self.sim.now());
        // An abandoned command gets time to do harm before the daemon learns that its controller is gone.
        if let Some(arrived) = paths.iter().filter(|it| it.is_given_up()).map(|it| it.last_arrival()).max() {
            tokio::time::sleep((arrived + STALL_BOUND).saturating_sub(begun)).await;
        }
        paths.iter().filter(|path| path.is_given_up()).for_each(|path| path.close());
        loop {
            let of_host =
                paths.iter().find(|path| path.is_waiting()).map(|path| format!("{path} has a command"));
            let mut alive = self.daemons.iter().enumerate().filter(|(_, daemon)| !daemon.is_dead());
            let of_daemon =
                || alive.find_map(|(index, it)| Some(format!("daemon {index} has {}", it.leftover()?)));
            let Some(leftover) = of_host.or_else(of_daemon) else { return };
            if self.sim.now() > begun + COMMAND_TIMEOUT {
                return report!(self.sim, Leftover, "after the run, {leftover}");
            }
            sleep_ms(500).await;
        }
    }

    /// Ends all connections, and waits for the I/O in flight.
    async fn shut_down(&self) {
        self.daemons.iter().for_each(|daemon| daemon.tasks.block.set_isolated(true));
        for daemon in &self.daemons {
            for unit in &daemon.units {
                unit.stop(AccessState::Standby).await;
            }
            daemon.tasks.sessions.all_sockets_closed().await;
        }
        self.paths.take();
    }
}
