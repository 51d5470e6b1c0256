//! The simulated cluster: RADOS, the machines and their daemons, and the final liveness check.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun};
use lus_map::change::{floating, target};
use lus_map::crash::Evidence;
use lus_map::{Backend, DaemonId, Iqn, Logins, LuId, Lun, LusMap};
use lusd::process::RestartState;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::crashes::Bugs;
use crate::daemon::{self, Daemon, Ended};
use crate::fault;
use crate::links::Network;
use crate::oracle::Oracle;
use crate::portals::Portal;
use crate::process::{Machine, Process};
use crate::rados::Rados;
use crate::sim::{Sim, lock};

pub(crate) const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";
/// The one target. Each LU is mapped in it with its index as the LUN.
pub(crate) const TARGET: &str = "iqn.2026-01.sim.lus:target";
/// The time allowed for recovery after the last fault. It covers the longest restart backoff and the wait for a lock
/// holder.
const RECOVERY_MAX: Duration = Duration::from_secs(240);
/// The time that [`World::reserve_fault_window`] keeps free after a fault, so that heartbeats resume before the next
/// one.
const FAULT_GAP: Duration = Duration::from_secs(1);

pub(crate) fn lu_id(lu: usize) -> LuId {
    LuId(Uuid::from_u128(lu as u128 + 1))
}

pub(crate) fn lu_index(lu: &LuId) -> usize {
    lu.0.as_u128() as usize - 1
}

pub(crate) fn lu_name(lu: usize) -> lus_map::LuName {
    format!("rbd/img{lu}").parse().expect("a name")
}

/// A fault that affects one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessFault {
    /// SIGKILL, and a restart after a delay.
    Crash { restart: Duration },
    /// Pauses the process for `time`, as SIGSTOP and SIGCONT do.
    Stop { time: Duration },
    /// A temporary partition from all other daemons.
    Isolate { time: Duration },
}

/// The point at which an armed fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The fault occurs after the daemon has passed this many more fault injection steps.
    Steps(u64),
    /// The fault occurs when the daemon reaches the fault injection step with this name.
    Step(&'static str),
}

#[derive(Default)]
struct SiteState {
    process: Option<Arc<Process>>,
    daemon: Option<Arc<Daemon>>,
    /// The number of times that the daemon has been started on this node.
    count: u64,
}

/// A machine on which a daemon is configured.
pub(crate) struct Node {
    pub(crate) id: DaemonId,
    pub(crate) index: usize,
    pub(crate) ip: String,
    pub(crate) machine: Arc<Machine>,
    /// The evidence of a hang, which the next instance commits.
    pub(crate) saved_evidence: Mutex<Option<Evidence>>,
    current: Mutex<SiteState>,
    armed: Mutex<Vec<(Trigger, ProcessFault)>>,
    world: std::sync::Weak<World>,
}

/// The simulated cluster.
pub(crate) struct World {
    pub(crate) sim: Arc<Sim>,
    pub(crate) rados: Arc<Rados>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) lus: usize,
    /// The floating portals. Most runs have none.
    pub(crate) portals: Vec<Arc<Portal>>,
    pub(crate) network: Network,
    pub(crate) bugs: Bugs,
    nodes: Mutex<Vec<Arc<Node>>>,
    /// The end of the window reserved by [`World::reserve_fault_window`].
    fault_window_end: Mutex<Option<Instant>>,
}

impl Node {
    pub(crate) fn set_daemon(&self, daemon: &Arc<Daemon>) {
        lock(&self.current).daemon = Some(daemon.clone());
    }

    pub(crate) fn daemon(&self) -> Option<Arc<Daemon>> {
        lock(&self.current).daemon.clone().filter(|daemon| !daemon.process.is_dead())
    }

    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        lock(&self.current).process.clone().filter(|process| !process.is_dead())
    }

    pub(crate) fn arm(&self, trigger: Trigger, process_fault: ProcessFault) {
        lock(&self.armed).push((trigger, process_fault));
    }

    /// Cancels all armed faults. Returns true if one was still armed for `step`.
    pub(crate) fn disarm(&self, step: &'static str) -> bool {
        let mut armed = lock(&self.armed);
        let any = armed.iter().any(|(trigger, _)| *trigger == Trigger::Step(step));
        armed.clear();
        any
    }

    /// Reports that the daemon has reached `step`. Returns true if that triggered a fault.
    pub(crate) fn reached(&self, step: &'static str) -> bool {
        let process_fault = {
            let mut armed = lock(&self.armed);
            let at = armed.iter_mut().position(|(trigger, _)| match trigger {
                Trigger::Steps(0) => true,
                Trigger::Steps(left) => {
                    *left -= 1;
                    false
                }
                Trigger::Step(name) => *name == step,
            });
            at.map(|at| armed.remove(at).1)
        };
        let (Some(process_fault), Some(world)) = (process_fault, self.world.upgrade()) else { return false };
        world.inject(self, process_fault);
        true
    }
}

impl World {
    pub(crate) async fn new(
        sim: Arc<Sim>,
        daemons: usize,
        lus: usize,
        portals: usize,
        forbids_verdicts: bool,
        visible_only: bool,
    ) -> Arc<Self> {
        let oracle = Oracle::new(sim.clone(), lus, forbids_verdicts, visible_only);
        let rados = Rados::new(sim.clone(), lus);
        let world = Arc::new(Self {
            sim,
            rados,
            oracle,
            lus,
            portals: (0..portals).map(|index| Arc::new(Portal::new(index))).collect(),
            network: Network::default(),
            bugs: Bugs::default(),
            nodes: Mutex::default(),
            fault_window_end: Mutex::default(),
        });
        let admin = Process::new("admin".to_owned(), Arc::default());
        let client = world.rados.client(&admin, "10.1.0.1");
        let store = daemon::store_of(&world, &client, None);
        store.create().await.expect("a map");
        let iqn: Iqn = TARGET.parse().expect("an IQN");
        store.update(|map, origin| target::create(map, origin, &iqn, true)).await.expect("a target");
        for lu in 0..lus {
            let lus_map::LuName::Rbd(image) = lu_name(lu) else { unreachable!("it is an image") };
            let request = AddLu::new(lu_id(lu), Backend::Rbd { image, image_id: format!("id{lu}") });
            store.update(|map, origin| lu::add(map, origin, &request)).await.expect("an LU");
            let (target, lun) = (iqn.clone(), Lun::new(lu as u16));
            let request =
                MapLun { target, lu: lu_name(lu), lun, host: None, deleted: false, read_only: false };
            store
                .update(|map, origin| lun::map(map, origin, &request, &Logins::default()))
                .await
                .expect("a LUN");
        }
        for portal in &world.portals {
            let request = portal.add_request();
            store.update(|map, origin| floating::add(map, origin, &request)).await.expect("a portal");
        }
        for name in ('a'..='z').take(daemons) {
            world.add_node(name.to_string().parse().expect("an id"));
        }
        world
    }

    /// Adds a machine for the daemon `id`.
    pub(crate) fn add_node(self: &Arc<Self>, id: DaemonId) -> Arc<Node> {
        let mut nodes = lock(&self.nodes);
        let index = nodes.len();
        let node = Arc::new(Node {
            id,
            index,
            ip: format!("10.0.0.{}", index + 1),
            machine: Arc::default(),
            saved_evidence: Mutex::default(),
            current: Mutex::default(),
            armed: Mutex::default(),
            world: Arc::downgrade(self),
        });
        nodes.push(node.clone());
        node
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        lock(&self.nodes).clone()
    }

    pub(crate) fn map(&self) -> LusMap {
        self.oracle.map().expect("a map")
    }

    /// Creates a client that belongs to no daemon and always reaches RADOS.
    pub(crate) fn external_client(&self) -> crate::rados::Client {
        let process = Process::new(crate::rados::EXTERNAL_PROCESS.to_owned(), Arc::default());
        self.rados.client(&process, "10.2.0.1")
    }

    /// Applies an administrator's change. Returns true if the map changed.
    pub(crate) async fn administer(
        &self,
        intent: impl FnMut(&LusMap, &lus_map::Origin) -> Result<lus_map::Change, lus_map::Refusal>,
    ) -> bool {
        let store = daemon::store_of(self, &self.external_client(), None);
        store.update(intent).await.is_ok_and(|updated| updated.changed())
    }

    /// Starts a daemon's process.
    pub(crate) fn launch(self: &Arc<Self>, node: &Arc<Node>, earlier: Option<RestartState>) {
        let process = {
            let mut current = lock(&node.current);
            if current.process.as_ref().is_some_and(|process| !process.is_dead()) {
                return;
            }
            current.count += 1;
            let name = format!("{}@{}#{}", node.id, node.index, current.count);
            let process = Process::new(name, node.machine.clone());
            (current.process, current.daemon) = (Some(process.clone()), None);
            process
        };
        self.sim.note(|| format!("{} starts", process.name));
        let (world, node) = (self.clone(), node.clone());
        let own = process.clone();
        process.spawn(async move {
            let ended = daemon::run_instance(world.clone(), node.clone(), own, earlier).await;
            world.ended(&node, ended);
        });
    }

    fn ended(self: &Arc<Self>, node: &Arc<Node>, ended: Ended) {
        self.sim.note(|| format!("{}@{} ended: {ended:?}", node.id, node.index));
        self.kill(node);
        let (after, earlier) = match ended {
            Ended::Stopped | Ended::Superseded => return,
            Ended::Restart(earlier) => (Duration::ZERO, Some(earlier)),
            Ended::Failed(_) => (self.sim.ms(1000..=3000), None),
        };
        self.launch_after(node, after, earlier);
    }

    fn launch_after(self: &Arc<Self>, node: &Arc<Node>, after: Duration, earlier: Option<RestartState>) {
        let (world, node) = (self.clone(), node.clone());
        tokio::spawn(async move {
            sleep(after).await;
            world.launch(&node, earlier);
        });
    }

    fn kill(&self, node: &Node) {
        let (process, daemon) = {
            let current = lock(&node.current);
            (current.process.clone(), current.daemon.clone())
        };
        if let Some(process) = process {
            process.kill();
        }
        // The kernel closes a dead process's connections.
        if let Some(daemon) = daemon {
            daemon.reset_sessions();
        }
    }

    /// Injects a fault into the process on `node`.
    pub(crate) fn inject(self: &Arc<Self>, node: &Node, process_fault: ProcessFault) {
        let Some(node) = self.nodes().into_iter().find(|other| other.index == node.index) else { return };
        let Some(process) = node.process() else { return };
        self.sim.note(|| format!("{process_fault:?} {}", process.name));
        match process_fault {
            ProcessFault::Crash { restart } => {
                self.kill(&node);
                self.launch_after(&node, restart, None);
            }
            ProcessFault::Isolate { time } => fault::isolate(self, &node, time),
            ProcessFault::Stop { time } => {
                process.stop();
                tokio::spawn(async move {
                    sleep(time).await;
                    process.resume();
                });
            }
        }
    }

    /// Reserves `time`, plus a gap, for a fault that hides a daemon from its peers or from RADOS. Such faults must not
    /// overlap, or the daemon would look dead. Returns false if another fault holds the window.
    pub(crate) fn reserve_fault_window(&self, time: Duration) -> bool {
        let (now, mut until) = (Instant::now(), lock(&self.fault_window_end));
        let free = until.is_none_or(|until| now >= until);
        if free {
            *until = Some(now + time + FAULT_GAP);
        }
        free
    }

    /// Returns true if a violation has been detected.
    pub(crate) fn has_violation(&self) -> bool {
        self.sim.violation().is_some()
    }

    /// Waits until the cluster is healthy, and reports a liveness violation if that takes too long.
    pub(crate) async fn wait_for_recovery(&self, acked_before: u64) {
        let end = Instant::now() + RECOVERY_MAX;
        let mut healthy_seconds = 0;
        loop {
            sleep(Duration::from_secs(1)).await;
            let problem = self.liveness_problem(acked_before);
            healthy_seconds = if problem.is_none() { healthy_seconds + 1 } else { 0 };
            // Require 12 healthy seconds in a row, to rule out a restart loop.
            if healthy_seconds >= 12 || self.has_violation() {
                return;
            }
            if let Some(problem) = problem
                && Instant::now() >= end
            {
                return self.oracle.report_liveness(&problem);
            }
            if Instant::now() >= end + Duration::from_secs(60) {
                return self.oracle.report_liveness("the cluster does not stay healthy");
            }
        }
    }

    /// Returns the first reason why the cluster is not healthy, if any.
    fn liveness_problem(&self, acked_before: u64) -> Option<String> {
        let map = self.map();
        let daemons: Vec<Arc<Daemon>> = self.nodes().iter().filter_map(|node| node.daemon()).collect();
        let up = |id: &DaemonId| map.daemon(id).is_some_and(|daemon| daemon.state.is_up());
        for node in self.nodes() {
            let is_running = daemons.iter().any(|daemon| daemon.me.id == node.id && daemon.is_up(&map));
            if !up(&node.id) || !is_running {
                return Some(format!("lus.{} is not up", node.id));
            }
            let of_id =
                self.nodes().iter().filter(|other| other.id == node.id && other.process().is_some()).count();
            if of_id != 1 {
                return Some(format!("{of_id} processes are lus.{}", node.id));
            }
        }
        let unanswered = self.oracle.acked_writes() <= acked_before;
        self.service_problem(&daemons).or_else(|| unanswered.then(|| "no host gets an answer".to_owned()))
    }

    /// Returns the first reason, if any, why `daemons` do not serve every LU and floating portal under one leader.
    pub(crate) fn service_problem(&self, daemons: &[Arc<Daemon>]) -> Option<String> {
        let map = self.map();
        for lu in 0..self.lus {
            let serving: Vec<&Arc<Daemon>> = daemons.iter().filter(|daemon| daemon.serves(lu)).collect();
            let owner = map.placement(&lu_id(lu)).map(|placement| &placement.owner);
            match serving[..] {
                [one] if Some(&one.me.id) == owner => {}
                _ => {
                    let names: Vec<String> = serving.iter().map(|daemon| daemon.me.to_string()).collect();
                    return Some(format!("lu{lu} is placed on {owner:?}, and served by {names:?}"));
                }
            }
        }
        if let Some(problem) = self.portals.iter().find_map(|portal| portal.liveness_problem(&map)) {
            return Some(problem);
        }
        let leaders = daemons.iter().filter(|daemon| daemon.is_leader()).count();
        (leaders != 1).then(|| format!("{leaders} daemons are leaders"))
    }
}
