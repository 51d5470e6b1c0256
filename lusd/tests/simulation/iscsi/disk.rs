//! A disk that executes the operations in flight in any order. Each extent is filled with one number.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes};
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted};
use lusd_block::shard::ShardContext;
use tokio::time::sleep;

use crate::sim::{Sim, lock};

pub(super) const BLOCK_BYTES: usize = 512;
pub(super) const EXTENT_BYTES: usize = 4096;
pub(super) const EXTENTS: usize = 3;

#[derive(Default)]
pub(super) struct Disk {
    /// The LU epoch of the owner. Earlier owners are fenced.
    pub(super) epoch: u64,
    /// The duration of the next write, if that write is to be slow.
    pub(super) next_delay: Option<Duration>,
    numbers: [u64; EXTENTS],
}

/// One owner's access to the disk.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) sim: Arc<Sim>,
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
        let (Self { sim, disk, epoch }, shard) = (self.clone(), shard.clone());
        let delay = lock(&disk).next_delay.take_if(|_| written.is_some()).unwrap_or_else(|| sim.ms(1..=8));
        // This task is not the shard's, because the disk goes on while a shard is stalled.
        let executed = tokio::spawn(async move {
            sleep(delay).await;
            let mut disk = lock(&disk);
            let Some(number) = written else {
                let data = disk.numbers[extents].iter().map(|it| it.to_be_bytes().repeat(EXTENT_BYTES / 8));
                return data.collect::<Vec<_>>().concat().into();
            };
            // A fenced owner's gate is revoked, so the result reaches no host.
            if disk.epoch == epoch {
                sim.note(|| format!("disk: #{number} lands after {delay:?}"));
                disk.numbers[extents].fill(number);
            }
            Bytes::new()
        });
        tokio::task::spawn_local(async move {
            shard.complete_reads(vec![(token, executed.await.unwrap())].drain(..));
        });
        Submitted::Pending
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("no host sends GET LBA STATUS")
    }
}
