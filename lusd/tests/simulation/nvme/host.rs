//! One path of an NVMe host: a controller with its admin queue, and one I/O queue for each shard.
//!
//! Like Linux, the host keeps this contract:
//! * It gives up only whole controllers, and answers no event on a controller that it has given up.
//! * It sends a disk's commands under the namespace ID at which this controller's latest scan found the disk's UUID.
//! * After a scan has removed a namespace, it waits for that namespace's commands before it scans again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use lus_load::nvme::connection::{ANY_CONTROLLER, Parameters};
use lus_load::nvme::field;
use lus_load::nvme::queue::Response;
use lus_load::nvme::request::{Request, op};
use lus_load::wire::Digests;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::command::{Command, Op, status};
use super::fabric::Fabric;
use super::queue::{DEPTH, Queue};
use super::{DISKS, sleep_ms};
use crate::data_path::cluster::{Cluster, DAEMONS, SHARDS, SUBSYSTEM, host_nqn, lu_id};
use crate::sim::{lock, report};

/// Longer than a run, so that the host need not send Keep Alive.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3600);
const CHANGED_NAMESPACES_LOG: u8 = 0x04;

pub(super) struct Path {
    cluster: Rc<Fabric>,
    pub(super) host: usize,
    pub(super) daemon: usize,
    id: u16,
    pub(super) admin: Rc<Queue>,
    pub(super) queues: Vec<Rc<Queue>>,
    pub(super) answers_pings: Cell<bool>,
    /// The disk under each namespace ID.
    namespaces: RefCell<BTreeMap<u32, usize>>,
    needs_scan: Notify,
}

impl Path {
    /// Returns `None` if the daemon refuses the host, or closes a connection.
    pub(super) async fn connect(cluster: &Rc<Fabric>, host: usize, daemon: usize) -> Option<Rc<Self>> {
        let admin = Queue::open(cluster, daemon, cluster.sim.index(SHARDS)).await?;
        let mut queues = Vec::new();
        let Some(id) = connect_queues(cluster, host, daemon, &admin, &mut queues).await else {
            queues.iter().chain([&admin]).for_each(|queue| queue.close());
            return None;
        };
        let path = Rc::new(Self {
            cluster: cluster.clone(),
            host,
            daemon,
            id,
            admin,
            queues,
            answers_pings: Cell::new(true),
            namespaces: RefCell::default(),
            needs_scan: Notify::new(),
        });
        cluster.paths.borrow_mut().push(path.clone());
        spawn_local(path.clone().answer_events());
        path.scan().await?;
        cluster.sim.note(|| format!("{path} is connected"));
        let scanning = path.clone();
        spawn_local(async move {
            loop {
                scanning.needs_scan.notified().await;
                scanning.scan().await;
            }
        });
        Some(path)
    }

    /// Answers each event with a new request for events, until the admin queue ends.
    async fn answer_events(self: Rc<Self>) {
        while let Some(event) = self.admin.execute(Request::new(op::ASYNC_EVENT_REQUEST, 0)).await {
            if !self.answers_pings.get() {
                return;
            } else if (event.result >> 16) as u8 == CHANGED_NAMESPACES_LOG {
                self.needs_scan.notify_one();
            }
        }
        self.give_up();
    }

    async fn scan(&self) -> Option<()> {
        const ACTIVE_NAMESPACES: u8 = 2;
        const DESCRIPTORS: u8 = 3;
        self.admin.execute(Request::get_log(CHANGED_NAMESPACES_LOG, 4096)).await?;
        let list = self.admin.execute(Request::identify(ACTIVE_NAMESPACES, 0)).await?.data;
        let mut found = BTreeMap::new();
        for nsid in list.chunks(4).map(|id| field(id, 0, 4) as u32).take_while(|id| *id != 0) {
            // A namespace may have been removed since the list. The scan fails only if the controller has ended.
            let Response { status, data, .. } =
                self.admin.submit(Request::identify(DESCRIPTORS, nsid)).await.ok()?;
            if status == status::SUCCESS {
                found.insert(nsid, (0..DISKS).find(|disk| lu_id(*disk).0.as_bytes() == &data[4..20])?);
            }
        }
        let before = self.namespaces.replace(found.clone());
        if before != found {
            self.cluster.sim.note(|| format!("{self} has the namespaces {found:?}"));
        }
        while self.queues.iter().any(|queue| {
            queue.is_waiting(|nsid| before.get(&nsid) != found.get(&nsid) && before.contains_key(&nsid))
        }) {
            sleep_ms(10).await;
        }
        Some(())
    }

    /// Returns the namespace ID of a disk, unless the latest scan has not found it.
    pub(super) fn nsid(&self, disk: usize) -> Option<u32> {
        self.namespaces.borrow().iter().find(|(_, found)| **found == disk).map(|(nsid, _)| *nsid)
    }

    /// Sends a command at once. The future returns the response, unless the controller ends first.
    pub(super) fn submit(
        &self,
        queue: usize,
        command: Command,
    ) -> impl Future<Output = Option<Response>> + use<> {
        let (cluster, nsid) = (self.cluster.clone(), self.nsid(command.disk).expect("the host has the disk"));
        let Command { op, disk, extent, number } = command;
        drop(command.compare(nsid).map(|compare| self.queues[queue].submit(compare)));
        let responded = self.queues[queue].submit(command.request(nsid));
        let arrival = self.queues[queue].last_arrival.get();
        cluster.sim.note(|| {
            format!("{self}, queue {queue}: #{number} is {op:?} of disk {disk}, extent {extent}; arrives at {arrival:?}")
        });
        async move {
            let response = responded.await.ok();
            let status = response.as_ref().map(|response| response.status);
            cluster.sim.note(|| format!("#{number} gets {status:03x?}"));
            let has_landed =
                || lock(&cluster.lus[disk].disk).changes(command.place()).rev().any(|it| it.number == number);
            if status == Some(status::SUCCESS) && op != Op::Read && !has_landed() {
                report!(cluster.sim, LostWrite, "{command:?} succeeded, but is not on the disk");
            }
            response
        }
    }

    /// Like [`Path::submit`], but the future returns whether the command succeeded.
    pub(super) fn send(&self, queue: usize, command: Command) -> impl Future<Output = bool> + use<> {
        let responded = self.submit(queue, command);
        async { responded.await.is_some_and(|response| response.status == status::SUCCESS) }
    }

    /// Executes commands in turn, each of which must succeed.
    pub(super) async fn execute(&self, commands: &[Command]) {
        for command in commands {
            assert!(self.send(0, *command).await, "{command:?} failed");
        }
    }

    /// Abandons all commands of the controller. The daemon learns nothing.
    pub(super) fn give_up(&self) {
        self.cluster.sim.note(|| format!("{self} is given up"));
        self.answers_pings.set(false);
        self.queues.iter().for_each(|queue| queue.give_up());
    }

    /// Returns true if the host has given the controller up, or has seen one of its connections close.
    pub(super) fn is_given_up(&self) -> bool {
        self.queues.iter().chain([&self.admin]).any(|queue| queue.has_ended())
    }

    /// Closes all connections. The daemon learns of each close after the data that preceded it.
    pub(super) fn close(&self) {
        self.queues.iter().chain([&self.admin]).for_each(|queue| queue.close());
    }

    /// Returns true if an I/O command is outstanding.
    pub(super) fn is_waiting(&self) -> bool {
        self.queues.iter().any(|queue| queue.is_waiting(|_| true))
    }

    /// Returns when the newest I/O command reaches the daemon.
    pub(super) fn last_arrival(&self) -> Duration {
        self.queues.iter().map(|queue| queue.last_arrival.get()).max().unwrap_or_default()
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {} at daemon {} (controller {})", self.host, self.daemon, self.id)
    }
}

/// Creates and enables a controller, adds its I/O queues to `queues`, and returns its ID.
pub(super) async fn connect_queues(
    cluster: &Cluster,
    host: usize,
    daemon: usize,
    admin: &Queue,
    queues: &mut Vec<Rc<Queue>>,
) -> Option<u16> {
    const ENABLE: (u32, u32) = (0x14, 0x0046_0001);
    const NUMBER_OF_QUEUES: u8 = 0x07;
    const ASYNC_EVENT_CONFIGURATION: u8 = 0x0b;
    const NAMESPACE_AND_ANA_NOTICES: u32 = 1 << 8 | 1 << 11;
    let parameters = Parameters {
        host: host_nqn(host),
        subsystem: SUBSYSTEM.to_owned(),
        digests: Digests::default(),
        kato: KEEP_ALIVE_TIMEOUT,
    };
    let id = admin.execute(parameters.connect(ANY_CONTROLLER, 0, 31)).await?.result as u16;
    admin.execute(Request::set_property(ENABLE.0, ENABLE.1)).await?;
    admin.execute(Request::set_feature(NUMBER_OF_QUEUES, (SHARDS as u32 - 1) * 0x1_0001)).await?;
    admin.execute(Request::set_feature(ASYNC_EVENT_CONFIGURATION, NAMESPACE_AND_ANA_NOTICES)).await?;
    for queue_id in 1..=SHARDS as u16 {
        // The daemon would spread the queues over its shards, but only a real socket can move.
        let queue = Queue::open(cluster, daemon, usize::from(id + queue_id) % SHARDS).await?;
        queues.push(queue.clone());
        queue.execute(parameters.connect(id, queue_id, DEPTH)).await?;
    }
    Some(id)
}

/// A host with several paths, each of which it connects when it needs the path.
pub(super) struct Multipath {
    cluster: Rc<Fabric>,
    pub(super) host: usize,
    /// The path with the index `n` leads to the daemon `n % DAEMONS`.
    paths: [tokio::sync::Mutex<Option<Rc<Path>>>; PATHS],
}

/// One daemon has two paths.
pub(super) const PATHS: usize = DAEMONS + 1;

impl Multipath {
    pub(super) fn new(cluster: &Rc<Fabric>, host: usize) -> Self {
        Self { cluster: cluster.clone(), host, paths: Default::default() }
    }

    /// Returns a live controller on a path, unless connecting one fails.
    pub(super) async fn path(&self, index: usize) -> Option<Rc<Path>> {
        let mut path = self.paths[index].lock().await;
        if path.as_ref().is_none_or(|path| path.is_given_up()) {
            path.iter().filter(|path| path.answers_pings.get()).for_each(|path| path.give_up());
            *path = Some(Path::connect(&self.cluster, self.host, index % DAEMONS).await?);
        }
        path.clone()
    }

    /// Returns the newest controller on a path, unless the path is unused or is being connected.
    pub(super) fn current(&self, index: usize) -> Option<Rc<Path>> {
        self.paths[index].try_lock().ok()?.clone()
    }
}
