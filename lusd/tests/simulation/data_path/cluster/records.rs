//! The pool that holds the LUs' records.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_map::LuRecord;
use lus_map::record::Barriers;
use lus_map_store::memory::Memory;
use lus_map_store::{Boxed, NotifyReply, ObjectWatch, Objects, Read, ReadReply, RecordStore, Write};
use lusd_block::lu::Unit;
use lusd_block::reserve::{ReservationStore, StoreOutcome};
use lusd_ceph::Error;
use lusd_control::owner::reservations::RecordReservationStore;
use lusd_scsi::{Nexus, Reservations};
use tokio::time::sleep;

use super::lu_id;
use crate::data_path::disk::{Image, KEY_EXTENT, Step};
use crate::sim::lock;

#[derive(Default)]
pub(crate) struct Records {
    pool: Memory,
    /// How long an owner's reads and writes take.
    pub(crate) latency: Cell<Duration>,
}

impl Records {
    pub(crate) async fn read(&self, lu: usize) -> LuRecord {
        self.immediate().read(&lu_id(lu)).await.unwrap().expect("the LU has had an owner")
    }

    pub(super) fn immediate(&self) -> RecordStore {
        RecordStore::new(Arc::new(self.pool.clone()))
    }

    /// Returns a store whose operations take effect only after the latency, so that a crash can lose them.
    pub(super) fn delayed(&self) -> RecordStore {
        RecordStore::new(Arc::new(Delayed { pool: self.pool.clone(), latency: self.latency.get() }))
    }
}

struct Delayed {
    pool: Memory,
    latency: Duration,
}

impl Objects for Delayed {
    fn read<'a>(&'a self, object: &'a str, read: Read) -> Boxed<'a, Result<ReadReply, Error>> {
        Box::pin(async move {
            sleep(self.latency).await;
            self.pool.read(object, read).await
        })
    }

    fn write<'a>(&'a self, object: &'a str, write: Write) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            sleep(self.latency).await;
            self.pool.write(object, write).await
        })
    }

    fn list_names<'a>(&'a self, prefix: &'a str, max: usize) -> Boxed<'a, Result<Vec<String>, Error>> {
        self.pool.list_names(prefix, max)
    }

    fn watch<'a>(
        &'a self,
        object: &'a str,
        timeout: Duration,
    ) -> Boxed<'a, Result<Box<dyn ObjectWatch>, Error>> {
        self.pool.watch(object, timeout)
    }

    fn watchers<'a>(&'a self, object: &'a str) -> Boxed<'a, Result<Vec<String>, Error>> {
        self.pool.watchers(object)
    }

    fn notify<'a>(
        &'a self,
        object: &'a str,
        payload: Bytes,
        timeout: Duration,
    ) -> Boxed<'a, Result<NotifyReply, Error>> {
        self.pool.notify(object, payload, timeout)
    }
}

/// Logs each new reservation key as a change of the disk, and delays the reply as for a write. The key of an NVMe host is
/// the number of the command that registers it.
pub(super) struct KeyLog<'a>(pub(super) &'a mut RecordReservationStore, pub(super) &'a Image);

impl ReservationStore for KeyLog<'_> {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        self.0.confirm()
    }

    fn write<'a>(&'a mut self, next: &'a Reservations, barriers: Barriers) -> Boxed<'a, StoreOutcome> {
        Box::pin(async move {
            let Self(store, image) = self;
            let keys = |store: &RecordReservationStore| {
                Vec::from_iter(store.known.registrations.iter().map(|it| it.key))
            };
            let (before, started) = (keys(store), image.sim.now());
            let outcome = store.write(next, barriers).await;
            for number in keys(store).into_iter().filter(|key| !before.contains(key)) {
                let written = KEY_EXTENT..KEY_EXTENT + 1;
                image.land(Step { number, written, prepared: started, started, landed: image.sim.now() });
            }
            let delay = lock(&image.disk).next_delay.take().unwrap_or_else(|| image.sim.ms(1..=8));
            sleep(delay).await;
            outcome
        })
    }

    fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        unreachable!("NVMe has no RESERVE (6)")
    }

    fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
        unreachable!("NVMe has no MODE SELECT")
    }
}
