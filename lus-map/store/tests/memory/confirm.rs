//! Tests of `MapStore::confirm`, with a paused clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::daemon::{self, Register};
use lus_map::{Epoch, InstanceKey};
use lus_map_store::memory::Memory;
use lus_map_store::{MapStore, MapWatch, WatchOptions};
use tokio::time::{Instant, sleep};

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", "19870b3c-8b62-466d-9486-786ae60cd7f7")
}

fn registration(nonce: u32) -> Register {
    Register {
        id: "a".parse().unwrap(),
        portals: vec!["192.0.2.1:3260".parse().unwrap()],
        hostname: "gw1".into(),
        version: "0.1.0".into(),
        control_addr: format!("192.0.2.1:0/{nonce}").parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    }
}

/// Registers daemon `a`, which watches the map but has applied nothing.
async fn start() -> (MapStore, InstanceKey, MapWatch) {
    let memory = Memory::default();
    let admin = store(&memory);
    admin.create().await.unwrap();
    let request = registration(1);
    let map = admin.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap().map;
    let key = map.daemon(&request.id).unwrap().key();
    let options = WatchOptions { name: Some(key.clone()), ..WatchOptions::default() };
    (admin, key, MapWatch::start(store(&memory), options).await.unwrap())
}

/// Returns the number of daemons that do not confirm the epochs from `first` on, and the whole seconds that it took.
async fn confirm(admin: &MapStore, first: Epoch) -> (usize, u64) {
    let start = Instant::now();
    let unconfirmed = admin.confirm(first, &admin.latest().await.unwrap(), &BTreeSet::new()).await;
    (unconfirmed.len(), start.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn daemon_confirms_an_epoch_only_when_it_is_applied_and_no_longer_deferred() {
    let (admin, key, watch) = start().await;
    let epoch = key.up_from;
    assert_eq!(confirm(&admin, epoch).await, (1, 60), "the epoch is not applied");
    let deferred = watch.defer_confirmation(epoch..=epoch);
    watch.applied(epoch);
    assert_eq!(confirm(&admin, epoch).await, (1, 60));
    let drained = async {
        sleep(Duration::from_secs(3)).await;
        deferred.confirm();
    };
    assert_eq!(tokio::join!(confirm(&admin, epoch), drained).0, (0, 3));
}

#[tokio::test(start_paused = true)]
async fn deferred_epoch_does_not_delay_the_confirmation_of_a_later_one() {
    let (admin, key, watch) = start().await;
    drop(watch.defer_confirmation(Epoch(1)..=Epoch(1)));
    watch.applied(key.up_from);
    assert_eq!(confirm(&admin, key.up_from).await, (0, 0));
    assert_eq!(confirm(&admin, Epoch(0)).await, (1, 60));
}

#[tokio::test(start_paused = true)]
async fn daemon_without_a_watch_is_awaited_for_10_s_unless_it_was_given_up_or_has_stopped() {
    let (admin, key, watch) = start().await;
    watch.applied(key.up_from);
    watch.set_watch_enabled(false);
    watch.health().wait_for(|health| !health.watching).await.unwrap();
    assert_eq!(confirm(&admin, key.up_from).await, (1, 10));
    let (start, given_up) = (Instant::now(), BTreeSet::from([key.id.clone()]));
    assert_eq!(admin.confirm(key.up_from, &admin.latest().await.unwrap(), &given_up).await, given_up);
    assert_eq!(start.elapsed().as_secs(), 0);
    let stop = async {
        sleep(Duration::from_secs(3)).await;
        admin.update(|map, origin| daemon::retire(map, origin, (&key.id, key.up_from))).await.unwrap();
    };
    assert_eq!(tokio::join!(confirm(&admin, key.up_from), stop).0, (0, 3));
}

#[tokio::test(start_paused = true)]
async fn replaced_instance_stays_unconfirmed_until_it_is_fenced() {
    let (admin, key, _watch) = start().await;
    let restart = async {
        sleep(Duration::from_secs(1)).await;
        admin.update(|map, origin| daemon::register(map, origin, &registration(2))).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let old = [registration(1).control_addr];
        admin.update(|map, origin| daemon::fenced(map, origin, &old, 7)).await.unwrap();
    };
    assert_eq!(tokio::join!(confirm(&admin, key.up_from), restart).0, (0, 3));
}
