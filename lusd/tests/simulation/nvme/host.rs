//! One path of an NVMe host: a controller with its admin queue, and one I/O queue for each shard.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use lusd_scsi::{InitiatorPort, Status};
use lusd_tasks::controller::{Controller, Origin, queue_isid};
use lusd_tasks::forward::{PeerSession, Reply};
use lusd_tasks::registry::Stop;
use tokio::sync::Notify;

use super::cluster::{Cluster, SHARDS};
use super::connection::{Connection, Login};
use super::disk::Change;
use super::wire::Wire;
use crate::sim::lock;

pub(super) struct Path {
    cluster: Rc<Cluster>,
    pub(super) controller: Arc<Controller>,
    pub(super) queues: [Rc<Connection>; SHARDS],
    pub(super) pings: Wire,
    pub(super) answers: Wire,
    pub(super) answers_pings: Cell<bool>,
}

impl Path {
    /// Connects the host with the number `host` to a daemon.
    pub(super) fn connect(cluster: &Rc<Cluster>, host: u8, daemon: usize) -> Rc<Self> {
        let admin = Arc::<Notify>::default();
        let controller = Controller::new([host; 16], admin.clone());
        let id = cluster.controllers.replace(cluster.controllers.get() + 1);
        let queues = std::array::from_fn(|shard| {
            let name = format!("nqn.2026-11.io.lus:host{host}");
            let initiator = InitiatorPort { name, isid: queue_isid(id, shard as u16 + 1) };
            let login = Login { initiator, origin: Origin::Controller(controller.clone()), via: None, shard };
            Connection::open(&cluster.daemons[daemon], login)
        });
        let path = Rc::new(Self {
            cluster: cluster.clone(),
            controller,
            queues,
            pings: Wire::new(),
            answers: Wire::new(),
            answers_pings: Cell::new(true),
        });
        let pinged = path.clone();
        tokio::task::spawn_local(async move {
            loop {
                admin.notified().await;
                if pinged.controller.wants_ping(true) {
                    pinged.send_event();
                }
            }
        });
        path
    }

    /// Sends an asynchronous event, which the host answers with a new request for events.
    pub(super) fn send_event(self: &Rc<Self>) {
        self.controller.ping_sent();
        let path = self.clone();
        self.pings.send(move || {
            if path.answers_pings.get() {
                let controller = path.controller.clone();
                path.answers.send(move || controller.ping_answered());
            }
        });
    }

    /// Sends a command at once. The future returns whether the command succeeded.
    pub(super) fn send(&self, queue: usize, change: Change) -> impl Future<Output = bool> + use<> {
        let (disk, Change(place, number)) = (self.cluster.disk.clone(), change);
        lock(&disk).sent(change);
        let (_, replied) = self.queues[queue].submit(change.command());
        async move {
            let is_good =
                matches!(replied.await, Ok(Reply::Response(result)) if result.status == Status::Good as u8);
            let disk = lock(&disk);
            let is_stored = disk.stored.get(&place) == Some(&number) || !disk.stale.is_empty();
            assert!(is_stored || !is_good, "{change:?} succeeded, but is not on the disk");
            is_good
        }
    }

    /// Executes commands in turn, each of which must succeed.
    pub(super) async fn execute(&self, changes: &[Change]) {
        for change in changes {
            assert!(self.send(0, *change).await, "{change:?} failed");
        }
    }

    /// Abandons all commands of the controller. The daemon learns nothing.
    pub(super) fn give_up(&self) {
        self.answers_pings.set(false);
        self.queues.iter().for_each(|queue| queue.abandon());
    }

    /// Returns true if the host has seen any of the connections close.
    pub(super) fn is_broken(&self) -> bool {
        self.queues.iter().any(|queue| queue.is_closed())
    }

    /// Ends the controller at the daemon.
    pub(super) fn end(&self) {
        self.controller.end();
        self.queues.iter().for_each(|queue| queue.handle.request_stop(Stop::Reset));
    }
}
