//! Tests of requests that Ceph drops, as when the placement groups of a destroyed OSD are created again.

use std::sync::Arc;
use std::time::Duration;

use lus_map::backup::{Backup, RestoreDestination};
use lus_map::{Epoch, Lease, LuId};
use lus_map_store::memory::Memory;
use lus_map_store::{MapStore, MapWatch, RecordStore, StoreError, WatchOptions};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";
const OUTAGE: Duration = Duration::from_secs(3600);
/// Longer than the delay between two probes.
const NOTICED_WITHIN: Duration = Duration::from_secs(310);

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

#[tokio::test(start_paused = true)]
async fn watch_reports_the_loss_and_the_restore_although_its_poll_was_dropped() {
    let memory = Memory::default();
    let backup = store(&memory).create().await.unwrap();
    let watch = MapWatch::start(store(&memory), WatchOptions::default()).await.unwrap();
    let mut health = watch.health();
    memory.lose_pool();
    sleep(OUTAGE).await;
    assert!(health.borrow().error.is_none(), "a stall is no error");

    memory.recreate_pool();
    let is_lost = health.wait_for(|it| matches!(it.error.as_deref(), Some(StoreError::NoMap)));
    assert!(timeout(NOTICED_WITHIN, is_lost).await.is_ok());

    let admin = store(&memory);
    let there = RestoreDestination { fsid: FSID.parse().unwrap(), map: None, epoch: Epoch(0) };
    let (map, increment) = Backup::new((*backup).clone(), 0).restored(&there, &admin.origin()).unwrap();
    admin.replace(None, map, &increment).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let health = health.borrow().clone();
    let is_replaced = matches!(health.error.as_deref(), Some(StoreError::Replaced { .. }));
    assert!(health.watching && is_replaced, "{health:?}");
}

#[tokio::test(start_paused = true)]
async fn dropped_writes_and_notifies_end_once_the_pool_answers() {
    let memory = Memory::default();
    let (store, records) = (store(&memory), RecordStore::new(Arc::new(memory.clone())));
    store.create().await.unwrap();
    memory.lose_pool();
    let lu = LuId(Uuid::from_u128(1));
    let mut requests = std::pin::pin!(async {
        tokio::join!(store.renew(Lease::first(1)), store.probe_daemons(), records.read_or_create(&lu))
    });
    assert!(timeout(OUTAGE, &mut requests).await.is_err());

    memory.recreate_pool();
    let (renewal, probe, record) = timeout(NOTICED_WITHIN, requests).await.unwrap();
    assert!(matches!(renewal, Err(StoreError::NoMap)), "{renewal:?}");
    assert!(matches!(probe, Err(StoreError::Ceph(error)) if error.is_unknown_outcome()));
    assert_eq!(records.read(&lu).await.unwrap(), Some(record.unwrap()));
}
