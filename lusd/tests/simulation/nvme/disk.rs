//! A disk that executes the operations in flight in any order, and logs each change. Each place holds one number.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes};
use lus_map::record::Barriers;
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted, fully_mapped};
use lusd_block::lu::Unit;
use lusd_block::reserve::{Boxed, ReservationStore, StoreOutcome};
use lusd_block::shard::ShardContext;
use lusd_scsi::{Nexus, Reservations};

use super::sleep_ms;
use crate::sim::{Sim, lock, report};

pub(super) const DISKS: usize = 2;
pub(super) const BLOCK_BYTES: u64 = 512;
/// Every command begins at the start of an extent.
pub(super) const EXTENT_BYTES: u64 = 4 << 20;
/// Zeroing has no data, so its number is the count of its blocks beyond these. This much takes two steps: a query, then the discard.
pub(super) const ZEROED_BLOCKS_MIN: u64 = 128;
/// In this extent, a write that follows a read is the second step of a Compare and Write.
pub(super) const FUSED_EXTENT: u64 = 3;

/// The blocks from here on are only read. They hold the numbers of the Copy commands.
const SOURCE_LBA: u64 = 1 << 20;

/// Returns a block that holds `number` on `disk`, and that no Copy may read on another disk.
pub(super) fn source_lba(disk: usize, number: u64) -> u64 {
    SOURCE_LBA + number * DISKS as u64 + disk as u64
}

/// Returns the data of an extent of `disk` that holds `number`.
pub(super) fn pattern(disk: usize, number: u64, bytes: usize) -> Bytes {
    [disk as u64, number].map(u64::to_be_bytes).concat().repeat(bytes / 16).into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Extent(u64),
    ReservationKey,
}

/// A change that has reached the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Landing {
    pub(super) place: Place,
    pub(super) number: u64,
    /// When the owner submitted the first step.
    pub(super) started: Duration,
    pub(super) landed: Duration,
}

#[derive(Default)]
pub(super) struct Disk {
    /// The LU epoch of the owner. Earlier owners are fenced.
    pub(super) epoch: u64,
    /// The duration of the next operation in milliseconds, if that operation is to be slow.
    pub(super) next_delay: Option<u64>,
    /// An operation that starts before the first time ends around the second.
    pub(super) slow: (Duration, Duration),
    pub(super) reservations: Reservations,
    pub(super) barriers: Barriers,
    pub(super) log: Vec<Landing>,
    pub(super) snapshots: Vec<Duration>,
    /// When each zeroing without a discard so far has submitted its query.
    queried: BTreeMap<(Place, u64), Duration>,
    /// When the last read of [`FUSED_EXTENT`] was submitted.
    compared: Option<Duration>,
}

impl Disk {
    pub(super) fn number_in(&self, place: Place) -> u64 {
        self.log.iter().rfind(|it| it.place == place).map_or(0, |it| it.number)
    }

    /// Returns the changes that landed after one with a higher number.
    pub(super) fn stale(&self) -> Vec<Landing> {
        let mut highest = BTreeMap::new();
        let is_stale = |landing: &Landing| {
            let highest = highest.entry(landing.place).or_insert(0);
            *highest = landing.number.max(*highest);
            landing.number < *highest
        };
        self.log.iter().copied().filter(is_stale).collect()
    }
}

/// One owner's access to a disk.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) sim: Arc<Sim>,
    pub(super) index: usize,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) epoch: u64,
}

impl Image {
    fn delay(&self) -> u64 {
        let (mut disk, now) = (lock(&self.disk), self.sim.now());
        let slow_ms = if now < disk.slow.0 { (disk.slow.1 - now).as_millis() as u64 } else { 0 };
        disk.next_delay.take().unwrap_or_else(|| slow_ms + self.sim.number(1..=8))
    }

    fn is_fenced(&self) -> bool {
        lock(&self.disk).epoch != self.epoch
    }

    fn land(&self, place: Place, number: u64, started: Duration) {
        let landed = self.sim.now();
        self.sim
            .note(|| format!("disk {}: #{number} lands in {place:?}, started at {started:?}", self.index));
        lock(&self.disk).log.push(Landing { place, number, started, landed });
    }
}

impl Backend for Image {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let (image, shard, delay, now) = (self.clone(), shard.clone(), self.delay(), self.sim.now());
        let place = |offset: u64| Place::Extent(offset / EXTENT_BYTES);
        let zeroing = |offset, len| (place(offset), len / BLOCK_BYTES - ZEROED_BLOCKS_MIN);
        let change = match &op {
            Primitive::Write { offset, data } => {
                let compared = lock(&self.disk).compared.filter(|_| *offset == FUSED_EXTENT * EXTENT_BYTES);
                Some(((place(*offset), data.slice(8..).get_u64()), compared.unwrap_or(now)))
            }
            Primitive::Read { offset, .. } if *offset == FUSED_EXTENT * EXTENT_BYTES => {
                lock(&self.disk).compared = Some(now);
                None
            }
            Primitive::WriteZeroes { offset, len, .. } => {
                let change = zeroing(*offset, *len);
                Some((change, lock(&self.disk).queried.remove(&change).unwrap_or(now)))
            }
            Primitive::Mapped { offset, len } => {
                lock(&self.disk).queried.insert(zeroing(*offset, *len), now);
                None
            }
            Primitive::Read { .. } | Primitive::Hole { .. } | Primitive::Flush => None,
            Primitive::WriteSame { .. } => unreachable!("NVMe has no WRITE SAME"),
        };
        tokio::task::spawn_local(async move {
            sleep_ms(delay).await;
            // A fenced owner's gate is revoked, so the result reaches no host.
            if let Some(((place, number), started)) = change.filter(|_| !image.is_fenced()) {
                image.land(place, number, started);
            }
            let result = match op {
                Primitive::Read { offset, len } if offset >= SOURCE_LBA * BLOCK_BYTES => {
                    let number = (offset / BLOCK_BYTES - SOURCE_LBA) / DISKS as u64;
                    if offset != source_lba(image.index, number) * BLOCK_BYTES {
                        report!(image.sim, Protocol, "#{number} has read the wrong disk {}", image.index);
                    }
                    pattern(image.index, number, len)
                }
                Primitive::Read { offset, len } => {
                    pattern(image.index, lock(&image.disk).number_in(place(offset)), len)
                }
                Primitive::Mapped { offset, len } => fully_mapped(offset, len),
                _ => Bytes::new(),
            };
            shard.complete_reads(vec![(token, result)].drain(..));
        });
        Submitted::Pending
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("NVMe has no GET LBA STATUS")
    }
}

impl ReservationStore for Image {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        Box::pin(async { if self.is_fenced() { StoreOutcome::Lost } else { StoreOutcome::Done } })
    }

    fn write<'a>(&'a mut self, next: &'a Reservations, barriers: Barriers) -> Boxed<'a, StoreOutcome> {
        Box::pin(async move {
            if self.is_fenced() {
                return StoreOutcome::Lost;
            }
            let before = std::mem::replace(&mut lock(&self.disk).reservations, next.clone());
            lock(&self.disk).barriers = barriers;
            let keys: Vec<_> = before.registrations.iter().map(|old| old.key).collect();
            for new in next.registrations.iter().filter(|new| !keys.contains(&new.key)) {
                self.land(Place::ReservationKey, new.key, self.sim.now());
            }
            let delay = lock(&self.disk).next_delay.take().unwrap_or_else(|| self.sim.number(1..=8));
            sleep_ms(delay).await;
            StoreOutcome::Done
        })
    }

    fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        unreachable!("NVMe has no RESERVE (6)")
    }

    fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
        unreachable!("NVMe has no MODE SELECT")
    }
}
