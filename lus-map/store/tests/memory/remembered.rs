//! Tests of how the remembered restrictions are stored.

use std::sync::Arc;

use lus_map::access::Access;
use lus_map::{Iqn, Timestamp, change};
use lus_map_store::MapStore;
use lus_map_store::memory::{Memory, WriteFault};
use lusd_ceph::Errno;

#[tokio::test(start_paused = true)]
async fn removal_is_remembered_in_a_full_pool_and_can_be_forgotten_afterwards() {
    for errno in [Errno::ENOSPC, Errno::EDQUOT] {
        let (memory, fsid) = (Memory::default(), "19870b3c-8b62-466d-9486-786ae60cd7f7");
        let store = MapStore::with_objects(Arc::new(memory.clone()), "client.test", fsid);
        store.create().await.unwrap();
        store.create_remembered().await.unwrap();
        let (target, rule): (Iqn, _) = ("nqn.s".parse().unwrap(), ["10.0.0.0/8".parse().unwrap()]);
        let without = store.latest().await.unwrap();
        store.update(|map, origin| change::target::create(map, origin, &target, false)).await.unwrap();
        store.update(|map, origin| change::allow::target(map, origin, &target, &rule)).await.unwrap();
        let with = store.latest().await.unwrap();
        let (before, after) = (Access::new(&with, None), Access::new(&without, None));
        memory.fail_writes([WriteFault::Fails(errno)]);
        store
            .edit_remembered(|all| assert_eq!(all.add_removals(&before, &after, Timestamp(1)), 0))
            .await
            .unwrap();
        assert_eq!(store.remembered().await.unwrap().iter().count(), 1);
        store.edit_remembered(|all| all.retain(|_, _| false)).await.unwrap();
        assert_eq!(store.remembered().await.unwrap().iter().count(), 0);
    }
}
