//! Two multipath hosts that record their commands in a history.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_local};

use super::cluster::{Cluster, SHARDS};
use super::command::{Command, Op, reserve, status};
use super::history::{Attempt, History};
use super::host::{Multipath, PATHS, Path};
use super::sleep_ms;
use crate::sim::report;

pub(super) struct World {
    pub(super) cluster: Rc<Cluster>,
    pub(super) hosts: [Multipath; 2],
    pub(super) history: RefCell<History>,
    /// The path that each host uses until a command fails there.
    pub(super) preferred: [Cell<usize>; 2],
    /// Whether a namespace ID has passed to another disk.
    pub(super) has_remapped: Cell<bool>,
}

impl World {
    /// Sends a command at once, unless the path lacks the disk. The task returns the status.
    pub(super) fn issue(
        self: &Rc<Self>,
        path: &Path,
        op: Op,
        disk: usize,
        extent: u64,
    ) -> Option<(u64, JoinHandle<Option<u16>>)> {
        let (nsid, sim) = (path.nsid(disk).filter(|_| !path.is_given_up())?, &self.cluster.sim);
        let (index, queue) = (self.history.borrow().attempts.len(), sim.index(SHARDS));
        let command = Command { op, disk, extent, number: index as u64 + 1 };
        let responded = path.submit(queue, command);
        let (sent, arrived) = (sim.now(), path.queues[queue].last_arrival.get());
        let attempt = Attempt { host: path.host, nsid, command, sent, arrived, response: None };
        self.history.borrow_mut().attempts.push(attempt);
        let world = self.clone();
        let task = spawn_local(async move {
            let response = responded.await?;
            let status = response.status;
            world.history.borrow_mut().attempts[index].response = Some((world.cluster.sim.now(), response));
            Some(status)
        });
        Some((command.number, task))
    }

    pub(super) fn change_path(&self, host: usize) {
        self.preferred[host].set(self.cluster.sim.index(PATHS));
    }

    /// Waits for a path on which `host` has found the present namespace ID of `disk`.
    pub(super) async fn path(&self, host: usize, disk: usize) -> Rc<Path> {
        loop {
            let path = self.hosts[host].path(self.preferred[host].get()).await;
            match path.filter(|path| path.nsid(disk) == Some(self.cluster.access().nsids[disk])) {
                Some(path) => return path,
                None => sleep_ms(20).await,
            }
            self.change_path(host);
        }
    }

    /// Repeats a command of a host that has access until it succeeds. Returns the number of the last attempt.
    pub(super) async fn execute(self: &Rc<Self>, host: usize, op: Op, disk: usize, extent: u64) -> u64 {
        loop {
            let path = self.path(host, disk).await;
            let Some((number, task)) = self.issue(&path, op, disk, extent) else { continue };
            match task.await.unwrap().filter(|status| !status::is_path_error(*status)) {
                Some(status::SUCCESS) => return number,
                Some(status) => {
                    report!(self.cluster.sim, NeedlessRefusal, "#{number} got the status {status:03x}h");
                    return number;
                }
                None => self.change_path(host),
            }
        }
    }

    /// Repeats a reservation command until it gets a final status. Returns when it was last sent, if it succeeded.
    pub(super) async fn reserve(
        &self,
        host: usize,
        disk: usize,
        (opcode, fields): (u8, u32),
        keys: [u64; 2],
    ) -> Option<Duration> {
        let sim = &self.cluster.sim;
        loop {
            let path = self.path(host, disk).await;
            let (sent, request) = (sim.now(), reserve(opcode, path.nsid(disk)?, fields, keys));
            sim.note(|| format!("{path}: reservation command {opcode:02x}h, {fields:x}h, keys {keys:?}"));
            let status = path.queues[sim.index(SHARDS)].submit(request).await.map(|response| response.status);
            sim.note(|| format!("the reservation command gets {status:03x?}"));
            match status {
                Ok(status) if !status::is_path_error(status) => {
                    return (status == status::SUCCESS).then_some(sent);
                }
                _ => sleep_ms(1).await,
            }
            self.change_path(host);
        }
    }
}
