//! Tests of detecting a lost map and replacing it with a backup, on in-memory objects.

use std::sync::Arc;

use lus_map::backup::{Backup, RestoreDestination};
use lus_map::change::target;
use lus_map::{Epoch, Increment, LuId, LusMap, MAP_OBJECT};
use lus_map_store::memory::{Memory, WriteFault};
use lus_map_store::{MapStore, Objects, RecordStore, StoreError, Write};
use uuid::Uuid;

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

async fn create(store: &MapStore, name: &str) {
    let iqn = format!("iqn.2026-11.io.lus:{name}").parse().unwrap();
    store.update(|map, origin| target::create(map, origin, &iqn, false)).await.unwrap();
}

async fn remove_map(memory: &Memory) {
    memory.write(MAP_OBJECT, Write { remove: true, ..Write::default() }).await.unwrap();
}

fn restored(backup: &LusMap, there: Option<&LusMap>, store: &MapStore) -> (LusMap, Increment) {
    let there = RestoreDestination { fsid: FSID.parse().unwrap(), map: there, epoch: Epoch(0) };
    Backup::new(backup.clone(), 0).restored(&there, &store.origin()).unwrap()
}

#[tokio::test]
async fn missing_map_is_not_recreated_if_lu_records_exist_or_this_client_knew_an_earlier_map() {
    let memory = Memory::default();
    let records = RecordStore::new(Arc::new(memory.clone()));
    assert!(store(&memory).detect_loss().await.unwrap().is_none(), "an empty pool gets its map");
    let record = records.read_or_create(&LuId(Uuid::from_u128(1))).await.unwrap();
    for made in [store(&memory).create().await, store(&memory).latest_or_create().await] {
        let error = made.unwrap_err();
        assert!(matches!(error, StoreError::Lost { records: 1 }) && error.errno() == 2, "{error}");
    }
    records.remove(&record).await.unwrap();
    let store = store(&memory);
    store.latest_or_create().await.unwrap();
    remove_map(&memory).await;
    assert!(
        matches!(store.latest_or_create().await, Err(StoreError::Lost { records: 0 })),
        "this store has seen a map before"
    );
}

#[tokio::test]
async fn restored_map_replaces_an_existing_or_missing_map() {
    for faults in [vec![], vec![WriteFault::AppliedTimeout], vec![WriteFault::DroppedTimeout]] {
        let memory = Memory::default();
        let follower = store(&memory);
        follower.create().await.unwrap();
        create(&follower, "kept").await;
        let backup = follower.latest().await.unwrap();
        create(&follower, "newer").await;
        let there = follower.latest().await.unwrap();

        let admin = store(&memory);
        let (map, increment) = restored(&backup, Some(&there), &admin);
        let stale = admin.replace(Some(backup.epoch()), map.clone(), &increment).await;
        assert!(matches!(stale, Err(StoreError::Contended(_))), "the expected epoch is stale");
        memory.fail_writes(faults.clone());
        admin.replace(Some(there.epoch()), map.clone(), &increment).await.unwrap();
        assert_eq!(*store(&memory).load().await.unwrap(), map);
        assert_eq!(*admin.latest().await.unwrap(), map);
        let error = follower.latest().await.unwrap_err();
        assert!(error.is_superseded(), "a reader of the old map must restart: {error}");

        remove_map(&memory).await;
        memory.fail_writes(faults);
        let (map, increment) = restored(&backup, None, &admin);
        admin.replace(None, map.clone(), &increment).await.unwrap();
        assert_eq!(*store(&memory).load().await.unwrap(), map);
        create(&store(&memory), "goes-on").await;
    }
}
