//! The leader follows the map's history to archive events, and to delete the records of removed LUs.
//!
//! Both steps are idempotent, so each new leader starts at the oldest increment. The LUs that a restore drops appear in
//! no increment. Their records stay, as evidence that their identities were in use.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{Epoch, INCREMENTS_KEPT, LuId, LusMap};
use lus_map_store::{MapStore, RecordStore, RecordWrite, StoreError};
use tokio::sync::watch;
use tracing::debug;

/// The time between two rounds. It also keeps a new leader's first round out of the failover.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of increments that are in memory at once. Each can have 8 MiB.
const PAGE: u64 = 16;
/// Trimming reads the whole archive, so it runs once for this many archived increments.
const TRIM_EVERY: usize = 100;
/// The number of rounds that an owner gets to release a removed LU. After that, the record stays.
const RELEASE_ROUNDS: u32 = 120;

/// Runs until the future is dropped.
pub(crate) async fn run(
    store: MapStore,
    maps: watch::Receiver<Arc<LusMap>>,
    mut leads: watch::Receiver<Option<u64>>,
) {
    let mut housekeeper = Housekeeper::new(store);
    while leads.wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(INTERVAL).await;
        let newest = maps.borrow().epoch();
        if let Err(error) = housekeeper.round(newest).await {
            debug!(%error, "cannot archive events or delete the records of removed LUs");
        }
    }
}

struct Housekeeper {
    store: MapStore,
    /// The newest increment that has been handled.
    handled: Epoch,
    /// The number of increments that were archived since the last trim.
    untrimmed: usize,
    /// The removed LUs that may still have a record, each with its remaining rounds.
    removed: Vec<(LuId, u32)>,
}

impl Housekeeper {
    fn new(store: MapStore) -> Self {
        Self { store, handled: Epoch(0), untrimmed: TRIM_EVERY, removed: Vec::new() }
    }

    async fn round(&mut self, newest: Epoch) -> Result<(), StoreError> {
        self.handled = self.handled.max(Epoch(newest.0.saturating_sub(INCREMENTS_KEPT)));
        while self.handled < newest {
            let to = newest.min(Epoch(self.handled.0 + PAGE));
            for increment in self.store.increments(self.handled, to).await? {
                self.untrimmed += usize::from(self.store.archive(&increment).await?);
                self.removed.extend(increment.removed_lus().map(|lu| (lu.id, RELEASE_ROUNDS)));
                self.handled = increment.epoch;
            }
            self.handled = to;
        }
        for (lu, rounds) in std::mem::take(&mut self.removed) {
            let deleted =
                self.delete_record(&lu).await.inspect_err(|error| debug!(%error, %lu, "record not deleted"));
            if !deleted.unwrap_or(false) && rounds > 0 {
                self.removed.push((lu, rounds - 1));
            }
        }
        if self.untrimmed >= TRIM_EVERY {
            self.store.trim_archive().await?;
            self.untrimmed = 0;
        }
        Ok(())
    }

    /// Deletes the record of a removed LU, unless the LU would need it if it were added again. Returns false if another
    /// attempt is necessary.
    async fn delete_record(&self, lu: &LuId) -> Result<bool, StoreError> {
        let records = RecordStore::new(self.store.objects());
        let Some(record) = records.read(lu).await? else { return Ok(true) };
        // The map is read after the record. If the LU returns later, its owner's claim and the removal compare the same
        // version of the record, so only one of them succeeds.
        let map = self.store.latest().await?;
        if map.lu(lu).is_some() || !record.reservations.registrations.is_empty() {
            return Ok(true);
        }
        if record.state.holder().is_some_and(|holder| map.fenced_at(&holder.addr).is_none()) {
            return Ok(false);
        }
        Ok(records.remove(&record).await? == RecordWrite::Written)
    }
}

#[cfg(test)]
mod tests {
    use lus_map::change::flags;
    use lus_map::change::lu::{self, AddLu};
    use lus_map::{Backend, EventKind, Flag, Holder, Increment};
    use lus_map_store::ARCHIVED_MAX;
    use lus_map_store::memory::Memory;

    use super::*;

    async fn start() -> (MapStore, Housekeeper) {
        let fsid = "19870b3c-8b62-466d-9486-786ae60cd7f7";
        let store = MapStore::with_objects(Arc::new(Memory::default()), "client.test", fsid);
        store.create().await.unwrap();
        (store.clone(), Housekeeper::new(store))
    }

    #[tokio::test(start_paused = true)]
    async fn record_is_deleted_only_if_its_lu_is_removed_and_released() {
        let (store, mut housekeeper) = start().await;
        let (records, id) = (RecordStore::new(store.objects()), LuId(uuid::Uuid::from_u128(1)));
        let new = AddLu::new(id, Backend::Null { name: "a".parse().unwrap(), size_bytes: 4096 });
        let add = async || store.update(|map, origin| lu::add(map, origin, &new)).await.unwrap();
        let remove = async || {
            store.update(|map, origin| lu::remove(map, origin, &new.backend.name(), true)).await.unwrap()
        };
        let mut survives = async || {
            housekeeper.round(store.epoch().await.unwrap()).await.unwrap();
            records.read(&id).await.unwrap().is_some()
        };
        records.read_or_create(&id).await.unwrap();
        assert!(survives().await, "the map may have lost this LU");
        add().await;
        remove().await;
        add().await;
        assert!(survives().await, "the LU is back");
        let holder = Holder {
            daemon: "a".parse().unwrap(),
            up_from: Epoch(1),
            addr: "127.0.0.1:0/1".parse().unwrap(),
        };
        records.transition(&id, |record| record.claim(&holder)).await.unwrap();
        remove().await;
        assert!(survives().await, "the holder may have writes in flight");
        records.transition(&id, |record| record.release(&holder)).await.unwrap();
        assert!(!survives().await);
    }

    #[tokio::test(start_paused = true)]
    async fn archive_is_bounded_and_routine_events_do_not_displace_a_failure() {
        let (store, mut housekeeper) = start().await;
        let why = "fence 127.0.0.1:0/1: a test".to_owned();
        let fence = Increment { epoch: Epoch(2), why, origin: store.origin(), changes: Vec::new() };
        store.commit(&store.latest().await.unwrap(), &fence).await.unwrap();
        for _ in 0..ARCHIVED_MAX {
            store.update(|map, origin| flags::set(map, origin, Flag::NoMove)).await.unwrap();
            let updated = store.update(|map, origin| flags::unset(map, origin, Flag::NoMove)).await.unwrap();
            housekeeper.round(updated.map.epoch()).await.unwrap();
        }
        let events = store.archived_events(housekeeper.handled).await.unwrap();
        assert_eq!((events[0].kind, events.last().unwrap().epoch), (EventKind::Fence, housekeeper.handled));
        assert!((ARCHIVED_MAX..=ARCHIVED_MAX + TRIM_EVERY).contains(&events.len()), "{}", events.len());
    }
}
