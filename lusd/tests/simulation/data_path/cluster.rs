//! Three daemons with the production data path. [`map`] and [`placement`] act on them as the control plane does.

mod map;
mod placement;
mod records;
mod router;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Limits, LuId};
use lusd::data_path::Limits as Options;
use lusd_block::admission::SMALL_BYTES;
use lusd_block::lu::Unit;
use lusd_block::memory::{Charge, ConnectionMemory};
use lusd_block::service::BlockService;
use lusd_block::shard::Shard;
use lusd_block::stale::ALL_BLOCKS;
use lusd_block::stale::limits::IDLE_PING_DELAY;
use lusd_completion::CompletionQueue;
use lusd_iscsi_tcp::connection::serve_stream;
use lusd_iscsi_tcp::service::{IscsiLimits, IscsiService};
use lusd_nvme_tcp::service::{self as nvme, NvmeService};
use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};
use lusd_tasks::forward::ForwardingPeer;
use lusd_tasks::registry::Sessions;
use lusd_tasks::service::{BufferLimits, TaskService};
use tokio::time::sleep;
use uuid::Uuid;

pub(crate) use self::map::{Map, OwnDisks, Revocation};
use self::placement::Lu;
use self::records::Records;
use self::router::{Router, open_peer_session};
use super::Protocol;
use super::disk::Disk;
use super::network::{self, Link, Socket, Sockets};
use super::thread::Thread;
use crate::sim::{Sim, lock, report};

pub(crate) const TARGET: &str = "iqn.2026-11.io.lus:simulation";
pub(crate) const SUBSYSTEM: &str = "nqn.2026-11.io.lus:simulation";
pub(crate) const DAEMONS: usize = 3;
pub(crate) const HOSTS: usize = 2;
pub(crate) const SHARDS: usize = 2;
/// The lowest limits that the options permit, so that the writes of one host can reach them.
pub(crate) const SMALLEST_BUFFERS: BufferLimits =
    BufferLimits { total: 8 << 20, connection: 8 << 20, reserves_credit: true };
/// Linux times a command out after this time. By then, a daemon has also dropped the commands of a host that has left
/// without closing its connection.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const OWN_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const FLOATING_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

thread_local! {
    /// The running cluster, for the callbacks that the task layer takes as plain functions or shares between threads.
    static CLUSTER: RefCell<Weak<Cluster>> = const { RefCell::new(Weak::new()) };
}

fn running() -> Rc<Cluster> {
    CLUSTER.with_borrow(Weak::upgrade).expect("a cluster is running")
}

pub(crate) fn host_name(host: usize) -> String {
    format!("iqn.2026-11.io.lus:host{host}")
}

pub(crate) fn host_nqn(host: usize) -> String {
    format!("nqn.2026-11.io.lus:host{host}")
}

pub(crate) fn lu_id(lu: usize) -> LuId {
    LuId(Uuid::from_u128(7 + lu as u128))
}

pub(crate) fn identity(lu: usize) -> Identity {
    Identity::new(lu_id(lu).0.into_bytes())
}

/// Returns a limit of `bytes` per second, or no limit for 0. The power of two selects the kind of limit, so that all
/// daemons agree on it: for all I/O, for writes alone, or for each direction.
pub(crate) fn bandwidth(bytes: u64) -> Limits {
    let (rate, none) = (bytes.try_into().ok(), Limits::default());
    match bytes.trailing_zeros() % 3 {
        1 => Limits { bandwidth: rate, ..none },
        2 => Limits { write_bandwidth: rate, ..none },
        _ => Limits { read_bandwidth: rate, write_bandwidth: rate, ..none },
    }
}

pub(crate) struct Daemon {
    pub(crate) tasks: Arc<TaskService>,
    /// Also serves the sessions of other daemons.
    iscsi: Arc<IscsiService>,
    nvme: Arc<NvmeService>,
    shards: [(Rc<Shard>, Rc<Thread>); SHARDS],
    pub(crate) units: Vec<Arc<Unit>>,
    accepted: Sockets,
    /// The sockets through which the daemon forwards commands.
    pub(crate) forwarding: Sockets,
    is_killed: Cell<bool>,
    is_up: Cell<bool>,
    /// The map that the daemon has applied.
    map: RefCell<Map>,
}

impl Daemon {
    fn start(index: usize, options: Options, lus: usize) -> Self {
        let sessions = Arc::<Sessions>::default();
        let block = BlockService::new(SHARDS, options.stall_bound, Arc::default(), sessions.clone());
        let tasks = TaskService::new(block.clone(), sessions, options.buffers, open_peer_session);
        let unit = |lu| {
            let scsi = LogicalUnit::new(LogicalUnitConfig::new(identity(lu), 1 << 30), AccessState::Standby);
            Unit::new(lu_id(lu), format!("disk{lu}"), scsi.unwrap(), SHARDS)
        };
        tasks.set_peer_router(Some(Arc::new(Router { own: index })));
        let shards = std::array::from_fn(|index| {
            let shard = Shard::new(index, block.clone(), CompletionQueue::new().unwrap());
            let (thread, started) = (Thread::start(), shard.clone());
            thread.spawn(async move { drop(started.spawn_background()) });
            (shard, thread)
        });
        Self {
            iscsi: IscsiService::new(tasks.clone(), options.iscsi),
            nvme: NvmeService::new(tasks.clone(), options.nvme),
            tasks,
            shards,
            units: (0..lus).map(unit).collect(),
            accepted: Sockets::default(),
            forwarding: Sockets::default(),
            is_killed: Cell::new(false),
            is_up: Cell::new(true),
            map: RefCell::default(),
        }
    }

    fn block(&self) -> &Arc<BlockService> {
        &self.tasks.block
    }
}

/// Where a connection ends. A simulated connection cannot move to the shard of its session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Portal {
    pub(crate) daemon: usize,
    shard: usize,
    ip: IpAddr,
}

pub(crate) struct Cluster {
    pub(crate) sim: Arc<Sim>,
    pub(crate) lus: Vec<Lu>,
    /// The newest map.
    pub(crate) map: RefCell<Map>,
    pub(crate) records: Records,
    protocol: Protocol,
    pub(crate) daemons: [Daemon; DAEMONS],
    links: [[Rc<Link>; DAEMONS]; DAEMONS],
    /// Held during a change of owner, and during a snapshot.
    placement: tokio::sync::Mutex<()>,
}

impl Cluster {
    /// Starts a cluster with one LU for each of `owners`. All hosts have the first `luns` LUs.
    pub(crate) async fn start(sim: Arc<Sim>, protocol: Protocol, owners: &[usize], luns: usize) -> Rc<Self> {
        let buffers = if protocol == Protocol::Nvme { SMALLEST_BUFFERS } else { BufferLimits::default() };
        Self::start_with(sim, protocol, owners, luns, buffers).await
    }

    pub(crate) async fn start_with(
        sim: Arc<Sim>,
        protocol: Protocol,
        owners: &[usize],
        luns: usize,
        buffers: BufferLimits,
    ) -> Rc<Self> {
        let config = Arc::new(lusd_iscsi::Config { max_connections: 2, ..Default::default() });
        let iscsi =
            IscsiLimits { idle_ping_delay: IDLE_PING_DELAY, protocol: config, ..IscsiLimits::default() };
        Self::start_with_options(
            sim,
            protocol,
            owners,
            luns,
            Options { buffers, iscsi, ..Options::default() },
        )
        .await
    }

    pub(crate) async fn start_with_options(
        sim: Arc<Sim>,
        protocol: Protocol,
        owners: &[usize],
        luns: usize,
        options: Options,
    ) -> Rc<Self> {
        let cluster = Rc::new(Self {
            sim,
            protocol,
            lus: owners.iter().map(|_| Lu::default()).collect(),
            map: Map::new(luns).into(),
            records: Records::default(),
            daemons: std::array::from_fn(|index| Daemon::start(index, options.clone(), owners.len())),
            links: Default::default(),
            placement: Default::default(),
        });
        CLUSTER.set(Rc::downgrade(&cluster));
        (0..DAEMONS).for_each(|daemon| cluster.apply_map(daemon));
        for (lu, owner) in owners.iter().enumerate() {
            cluster.take_over(lu, *owner).await;
        }
        cluster
    }

    /// Returns a daemon's own portal, on a random shard.
    pub(crate) fn portal(&self, daemon: usize) -> Portal {
        Portal { daemon, shard: self.sim.index(SHARDS), ip: OWN_IP }
    }

    pub(crate) fn floating_portal(&self) -> Portal {
        let (holder, _) = self.map.borrow().floating.expect("the map has a floating portal");
        Portal { ip: FLOATING_IP, ..self.portal(holder) }
    }

    /// Connects to an iSCSI portal. The first link leads there, and the second back.
    pub(crate) fn connect(&self, to: Portal, links: [Rc<Link>; 2], via: Option<ForwardingPeer>) -> Socket {
        let ([near, mut far], daemon) = (network::connect(links), &self.daemons[to.daemon]);
        far.local_ip = to.ip;
        let (shard, thread) = daemon.shards[to.shard].clone();
        let (service, stream) = (daemon.iscsi.clone(), daemon.accepted.add(far));
        thread.spawn(async move { serve_stream(&shard, service, stream, None, via).await });
        near
    }

    /// Connects to the NVMe port of a daemon, unless the daemon has been killed.
    pub(crate) fn connect_nvme(&self, daemon: usize, shard: usize, links: [Rc<Link>; 2]) -> Option<Socket> {
        let daemon = Some(&self.daemons[daemon]).filter(|daemon| !daemon.is_killed.get())?;
        let ([near, far], (shard, thread)) = (network::connect(links), daemon.shards[shard].clone());
        thread.spawn(nvme::serve_stream(shard, daemon.nvme.clone(), daemon.accepted.add(far), None));
        Some(near)
    }

    /// Returns the link from one daemon to another, and the link back.
    pub(crate) fn links(&self, from: usize, to: usize) -> [Rc<Link>; 2] {
        [self.links[from][to].clone(), self.links[to][from].clone()]
    }

    /// Sets the QoS limits of an LU. Under a limit, handovers may take seconds too.
    pub(crate) fn limit(&self, lu: usize, limits: Limits) {
        self.daemons.iter().for_each(|daemon| daemon.units[lu].set_limits(limits));
    }

    /// Makes each daemon learn that an LU's image has objects of another size.
    pub(crate) fn set_object_size(&self, lu: usize, object_bytes: u64) {
        for daemon in &self.daemons {
            let scsi = &daemon.units[lu].scsi;
            scsi.set_limits(lusd_scsi::Limits { object_bytes, ..scsi.limits() }).unwrap();
            daemon.block().note_change();
        }
    }

    /// Stalls one shard of a daemon.
    pub(crate) fn stall(&self, daemon: usize, time: Duration) {
        let shard = self.sim.index(SHARDS);
        self.sim.note(|| format!("daemon {daemon}: shard {shard} stalls for {time:?}"));
        self.daemons[daemon].shards[shard].1.stall(time);
    }

    /// Takes a daemon's buffer memory, as the commands of other hosts would. Unless `is_total`, memory for unsolicited
    /// data remains.
    pub(crate) fn exhaust_memory(&self, daemon: usize, is_total: bool) -> Vec<Charge> {
        let (tasks, mut charges) = (&self.daemons[daemon].tasks, Vec::new());
        for pool in [&tasks.memory, &tasks.peer_memory] {
            let share = || ConnectionMemory::new(pool.clone(), usize::MAX).of(None).clone();
            let take =
                |bytes| std::iter::repeat_n(bytes, 1 << 12).map_while(|bytes| share().try_charge(bytes));
            // Only small buffers get the last of the memory.
            let smallest = if is_total { 0 } else { SMALL_BYTES.ilog2() + 1 };
            charges.extend((smallest..30).rev().flat_map(|shift| take(1 << shift)));
            charges.extend(self.sim.chance(700).then(|| share().try_reserve(0)).flatten());
        }
        charges
    }

    /// Returns how often a writer role has been vacant.
    pub(crate) fn vacancies(&self) -> u64 {
        self.daemons.iter().map(|daemon| daemon.tasks.writers.vacancies()).sum()
    }

    /// Waits until neither the daemons nor the hosts have anything left of a workload that has `ended`.
    pub(crate) async fn check_leftovers(&self, ended: Duration, of_hosts: impl Fn() -> Option<String>) {
        while let Some(leftover) = of_hosts().or_else(|| self.leftover()) {
            if self.sim.now() >= ended + COMMAND_TIMEOUT {
                return report!(self.sim, Leftover, "after the run, {leftover}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Describes a buffer, operation or range lock that a daemon still has.
    fn leftover(&self) -> Option<String> {
        for (index, daemon) in self.daemons.iter().enumerate().filter(|(_, it)| !it.is_killed.get()) {
            let bytes = daemon.tasks.memory.used() + daemon.tasks.peer_memory.used();
            if bytes > 0 {
                return Some(format!("daemon {index} holds {bytes} bytes of buffers"));
            }
            for Unit { name, gate, .. } in daemon.units.iter().map(Arc::as_ref) {
                if gate.in_flight() > 0 {
                    return Some(format!("daemon {index} has operations on {name}: {gate:?}"));
                }
                match gate.enter_exclusive(0, &[ALL_BLOCKS], &Arc::default(), &daemon.block().stall_detector)
                {
                    Ok(permit) => drop(gate.leave(permit)),
                    Err(_) if !gate.is_serving() => {}
                    Err(_) => return Some(format!("daemon {index} keeps blocks of {name} locked")),
                }
            }
        }
        None
    }

    /// Ends all connections, waits for the I/O in flight, and returns the disks.
    pub(crate) async fn shut_down(&self) -> Vec<Disk> {
        self.daemons.iter().for_each(|daemon| daemon.block().set_isolated(true));
        for daemon in &self.daemons {
            for unit in &daemon.units {
                unit.stop(AccessState::Standby).await;
            }
            daemon.tasks.sessions.all_sockets_closed().await;
        }
        self.lus.iter().map(|lu| std::mem::take(&mut *lock(&lu.disk))).collect()
    }
}
