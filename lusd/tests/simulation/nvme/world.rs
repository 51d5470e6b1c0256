//! Two multipath hosts that record their commands in a log.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_local};

use super::command::{Command, Op, reserve, status};
use super::fabric::Fabric;
use super::host::{Multipath, PATHS, Path};
use super::sleep_ms;
use crate::data_path::cluster::SHARDS;
use crate::data_path::disk::NVME_STREAM_EXTENTS;
use crate::data_path::log::{End, Io, Log, Sent};
use crate::sim::report;

pub(super) struct World {
    pub(super) cluster: Rc<Fabric>,
    pub(super) hosts: [Multipath; 2],
    pub(super) log: Rc<Log>,
    /// The path that each host uses until a command fails there.
    pub(super) preferred: [Cell<usize>; 2],
    /// Whether a namespace ID has passed to another disk.
    pub(super) has_remapped: Cell<bool>,
    /// Whether the hosts also send sequential commands, which the disks merge.
    pub(super) has_streams: bool,
}

impl World {
    /// Sends a command at once, unless the path lacks the disk. Streams use one queue. The task returns the status.
    pub(super) fn issue(
        self: &Rc<Self>,
        path: &Path,
        op: Op,
        disk: usize,
        extent: usize,
    ) -> Option<(u64, JoinHandle<Option<u16>>)> {
        let (nsid, sim) = (path.nsid(disk).filter(|_| !path.is_given_up())?, &self.cluster.sim);
        let (number, queue) = (
            self.log.next_number(),
            if NVME_STREAM_EXTENTS.contains(&extent) { 0 } else { sim.index(SHARDS) },
        );
        let command = Command { op, disk, extent, number };
        let responded = path.submit(queue, command);
        let (issued, arrived) = (sim.now(), path.queues[queue].last_arrival.get());
        let (world, host, extents) = (self.clone(), path.host, command.place()..command.place() + 1);
        let task = spawn_local(async move {
            let response = responded.await;
            let status = response.as_ref().map(|response| response.status);
            let end = response.map_or(End::SessionLost, |response| match response.status {
                status::SUCCESS => End::Good(response.data.into()),
                status => End::NvmeError(status),
            });
            let io = if op == Op::Read { Io::Read(extents) } else { Io::Write(extents) };
            let (session, lun, ended) = (host as u64, nsid as usize - 1, world.cluster.sim.now());
            let sent = Sent {
                number,
                host,
                session,
                lun,
                lu: disk,
                io,
                issued,
                arrived,
                accepted: arrived,
                end,
                ended,
            };
            world.log.commands.borrow_mut().push(sent);
            status
        });
        Some((number, task))
    }

    pub(super) fn change_path(&self, host: usize) {
        self.preferred[host].set(self.cluster.sim.index(PATHS));
    }

    /// Waits for a path on which `host` has found the present namespace ID of `disk`.
    pub(super) async fn path(&self, host: usize, disk: usize) -> Rc<Path> {
        loop {
            let path = self.hosts[host].path(self.preferred[host].get()).await;
            match path.filter(|path| path.nsid(disk) == Some(self.cluster.nsid(disk))) {
                Some(path) => return path,
                None => sleep_ms(20).await,
            }
            self.change_path(host);
        }
    }

    /// Repeats a command of a host that has access until it succeeds. Returns the number of the last attempt.
    pub(super) async fn execute(self: &Rc<Self>, host: usize, op: Op, disk: usize, extent: usize) -> u64 {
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
