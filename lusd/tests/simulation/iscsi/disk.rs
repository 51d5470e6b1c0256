//! A disk that executes the operations in flight in any order. Each extent is filled with one number.
//!
//! Hosts write the first [`EXTENTS`] extents. Every later extent holds its own index, so a copy that reads there writes
//! a number of its own, like any other write.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes};
use lusd_block::backend::{Backend, BackendFuture, Preparation, Primitive, Submitted};
use lusd_block::shard::ShardContext;
use tokio::task;
use tokio::time::sleep;

use crate::sim::{Sim, lock};

pub(super) const BLOCK_BYTES: usize = 512;
pub(super) const EXTENT_BYTES: usize = 4096;
pub(super) const EXTENTS: usize = 3;

/// A write that has landed, or a read of a copy.
#[derive(Clone, Debug)]
pub(super) struct Step {
    /// The number of the command.
    pub(super) number: u64,
    /// Empty for a read.
    pub(super) written: Range<usize>,
    /// When the write was announced with [`Backend::prepare_write`], or else when it started.
    pub(super) prepared: Duration,
    pub(super) started: Duration,
    pub(super) landed: Duration,
}

#[derive(Default)]
pub(super) struct Disk {
    /// The LU epoch of the owner. Earlier owners are fenced.
    pub(super) epoch: u64,
    /// The duration of the next write, if that write is to be slow.
    pub(super) next_delay: Option<Duration>,
    /// When all writes that are in flight will have landed.
    pub(super) busy_until: Duration,
    pub(super) numbers: [u64; EXTENTS],
    pub(super) steps: Vec<Step>,
    /// When each task has announced its write.
    pub(super) preparations: HashMap<task::Id, Duration>,
}

struct PreparedWrite(Arc<Mutex<Disk>>, task::Id);

impl Drop for PreparedWrite {
    fn drop(&mut self) {
        lock(&self.0).preparations.remove(&self.1);
    }
}

/// One owner's access to the disk.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) sim: Arc<Sim>,
    pub(super) lu: usize,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) epoch: u64,
}

impl Backend for Image {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let (offset, length, written) = match op {
            Primitive::Read { offset, len } => (offset, len, None),
            Primitive::Write { offset, mut data } => (offset, data.len(), Some(data.get_u64())),
            Primitive::WriteSame { offset, len, mut pattern } => {
                (offset, len as usize, Some(pattern.get_u64()))
            }
            Primitive::Flush => (0, 0, None),
            other => unreachable!("no host causes {other:?}"),
        };
        let extents = offset as usize / EXTENT_BYTES..(offset as usize + length) / EXTENT_BYTES;
        let (Self { sim, lu, disk, epoch }, shard, started) = (self.clone(), shard.clone(), self.sim.now());
        let prepared = lock(&disk).preparations.get(&task::id()).copied().unwrap_or(started);
        let delay = lock(&disk).next_delay.take_if(|_| written.is_some()).unwrap_or_else(|| sim.ms(1..=8));
        if written.is_some() {
            let mut disk = lock(&disk);
            disk.busy_until = disk.busy_until.max(started + delay);
        }
        // This task is not the shard's, because the disk goes on while a shard is stalled.
        let executed = tokio::spawn(async move {
            sleep(delay).await;
            let (mut disk, landed) = (lock(&disk), sim.now());
            let Some(number) = written else {
                if extents.start >= EXTENTS {
                    sim.note(|| format!("disk {lu}: #{} has read for {delay:?}", extents.start));
                    disk.steps.push(Step {
                        number: extents.start as u64,
                        written: 0..0,
                        prepared,
                        started,
                        landed,
                    });
                }
                let numbers = extents.map(|at| disk.numbers.get(at).copied().unwrap_or(at as u64));
                let data = numbers.map(|it| it.to_be_bytes().repeat(EXTENT_BYTES / 8));
                return data.collect::<Vec<_>>().concat().into();
            };
            // A fenced owner's gate is revoked, so the result reaches no host.
            if disk.epoch == epoch {
                sim.note(|| format!("disk {lu}: #{number} lands after {delay:?}"));
                disk.numbers[extents.clone()].fill(number);
                disk.steps.push(Step { number, written: extents, prepared, started, landed });
            }
            Bytes::new()
        });
        tokio::task::spawn_local(async move {
            shard.complete_reads(vec![(token, executed.await.unwrap())].drain(..));
        });
        Submitted::Pending
    }

    fn prepare_write(&self) -> Option<Preparation> {
        lock(&self.disk).preparations.insert(task::id(), self.sim.now());
        Some(Box::new(PreparedWrite(self.disk.clone(), task::id())))
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("no host sends GET LBA STATUS")
    }
}
