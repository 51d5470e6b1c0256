//! The disk, which is also the oracle, and the commands that change it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lusd_block::backend::{Backend, BackendFuture, Primitive, Submitted, fully_mapped};
use lusd_block::lu::Unit;
use lusd_block::reserve::{Boxed, ReservationStore, StoreOutcome};
use lusd_block::shard::ShardContext;
use lusd_sam::{Cdb, Command, TaskAttribute};
use lusd_scsi::{Nexus, Reservations};

use super::sleep_ms;
use crate::sim::{Sim, lock};

/// The size of an extent. Deallocating this much takes two steps: a query, then the discard.
const EXTENT_BYTES: u64 = 64 << 10;
const BLOCK_BYTES: u64 = 512;

/// A place that holds one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Extent(u64),
    ReservationKey,
}

/// A command that stores a number in a place. An extent is set to 0 by deallocating it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change(pub(super) Place, pub(super) u64);

impl Change {
    /// Returns the SCSI command that the NVMe front end would produce.
    pub(super) fn command(self) -> Command {
        const WRITE_16: [u8; 2] = [0x8a, 0];
        const WRITE_SAME_16_UNMAP_NDOB: [u8; 2] = [0x93, 0x09];
        const REPLACE_ANY_KEY: [u8; 10] = [0x5f, 0, 0x0a, 0, 0, 0, 0, 0, 16, 0];
        let block_cdb = |start: [u8; 2], extent: u64, bytes: u64| {
            let (lba, blocks) = (extent * EXTENT_BYTES / BLOCK_BYTES, (bytes / BLOCK_BYTES) as u32);
            [&start[..], &lba.to_be_bytes(), &blocks.to_be_bytes()].concat()
        };
        let (cdb, data_bytes) = match self {
            Self(Place::Extent(extent), 0) => (block_cdb(WRITE_SAME_16_UNMAP_NDOB, extent, EXTENT_BYTES), 0),
            Self(Place::Extent(extent), _) => {
                (block_cdb(WRITE_16, extent, BLOCK_BYTES), BLOCK_BYTES as usize)
            }
            Self(Place::ReservationKey, _) => (REPLACE_ANY_KEY.to_vec(), 16),
        };
        Command {
            lun: 0,
            cdb: Cdb::new(&cdb).unwrap(),
            attribute: TaskAttribute::Simple,
            reads: 0,
            write_data: self.1.to_le_bytes().repeat(data_bytes / 8).into(),
            note: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Disk {
    /// The LU epoch of the owner. Earlier owners are fenced.
    pub(super) epoch: u64,
    /// The duration of the next operation in milliseconds, if that operation is to be slow.
    pub(super) next_delay: Option<u64>,
    /// The numbers that may still land in each place, in the order of their commands: that of the last change there, and
    /// all that were sent later.
    allowed: BTreeMap<Place, Vec<u64>>,
    pub(super) stored: BTreeMap<Place, u64>,
    pub(super) stale: Vec<Change>,
}

impl Disk {
    /// Records a host's command. The previous one for its place has ended or was abandoned.
    pub(super) fn sent(&mut self, Change(place, number): Change) {
        self.allowed.entry(place).or_default().push(number);
    }

    fn apply(&mut self, change @ Change(place, number): Change) {
        self.stored.insert(place, number);
        let allowed = self.allowed.entry(place).or_default();
        match allowed.iter().position(|it| *it == number) {
            Some(position) => drop(allowed.drain(..position)),
            None => self.stale.push(change),
        }
    }
}

/// One owner's access to the disk.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) sim: Arc<Sim>,
    pub(super) disk: Arc<Mutex<Disk>>,
    pub(super) epoch: u64,
}

impl Image {
    fn delay(&self) -> u64 {
        lock(&self.disk).next_delay.take().unwrap_or_else(|| self.sim.number(1..=8))
    }

    /// Returns false if the owner is fenced.
    fn apply(&self, change: Option<Change>) -> bool {
        let mut disk = lock(&self.disk);
        let is_owner = disk.epoch == self.epoch;
        if let Some(change) = change.filter(|_| is_owner) {
            disk.apply(change);
        }
        is_owner
    }
}

impl Backend for Image {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        let change = |offset: u64, number| Some(Change(Place::Extent(offset / EXTENT_BYTES), number));
        let (change, result) = match op {
            Primitive::Write { offset, data } => {
                (change(offset, u64::from_le_bytes(*data.first_chunk().unwrap())), Bytes::new())
            }
            Primitive::WriteZeroes { offset, .. } => (change(offset, 0), Bytes::new()),
            Primitive::Mapped { offset, len } => (None, fully_mapped(offset, len)),
            other => unreachable!("the host sends no {other:?}"),
        };
        let (image, shard, delay) = (self.clone(), shard.clone(), self.delay());
        tokio::task::spawn_local(async move {
            sleep_ms(delay).await;
            // A fenced owner's gate is revoked, so the result reaches no host.
            image.apply(change);
            shard.complete_reads(vec![(token, result)].drain(..));
        });
        Submitted::Pending
    }

    fn extents(&self, _: u64, _: u64) -> BackendFuture<Vec<(u64, u64)>> {
        unreachable!("NVMe has no GET LBA STATUS")
    }
}

/// Stores the key that one reservation request changes.
pub(super) struct KeyStore {
    pub(super) image: Image,
    pub(super) before: Arc<Reservations>,
}

impl ReservationStore for KeyStore {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        Box::pin(async { StoreOutcome::Done })
    }

    fn write<'a>(&'a mut self, next: &'a Reservations) -> Boxed<'a, StoreOutcome> {
        Box::pin(async move {
            let changed = next.registrations.iter().find(|new| !self.before.registrations.contains(new));
            if !self.image.apply(changed.map(|new| Change(Place::ReservationKey, new.key))) {
                return StoreOutcome::Lost;
            }
            sleep_ms(self.image.delay()).await;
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
