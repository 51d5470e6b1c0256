//! Tests of the store on a real cluster. Run `eval $(tools/vstart env)`, then `cargo test --features cluster-tests`.

#![expect(clippy::print_stdout, reason = "the times are of interest")]

use std::time::{Duration, Instant};

use lus_map::change::daemon::{self, Register};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::{Change, placement, target};
use lus_map::record::record_object;
use lus_map::{
    Backend, DaemonInstance, Epoch, Fenced, Holder, INCREMENTS_KEPT, Iqn, Lease, LuId, LuState, LusMap,
    MAP_OBJECT, increment_key,
};
use lus_map_store::{
    AckWhen, Acquisition, Commit, MapStore, MapWatch, RecordStore, RecordWrite, Renewal, StoreError,
    WatchOptions,
};
use lusd_ceph::{Cluster, ClusterOptions, Pool, WriteOp};
use tokio::time::timeout;
use uuid::Uuid;

/// A generous timeout that only guards against a hang.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The test pool: `.lus`, unless `LUS_TEST_POOL` is set.
fn pool_name() -> String {
    std::env::var("LUS_TEST_POOL").unwrap_or_else(|_| ".lus".into())
}

async fn connect() -> Cluster {
    assert!(
        std::env::var_os("CEPH_CONF").is_some(),
        "these tests need a cluster: tools/vstart up, then eval \"$(tools/vstart env)\""
    );
    Cluster::connect(ClusterOptions::from_env()).await.expect("connect to the cluster that CEPH_CONF names")
}

/// A private RADOS namespace for one test's map.
struct TestNamespace {
    namespace: String,
    pool: Pool,
}

impl TestNamespace {
    async fn new(test: &str) -> Self {
        let namespace = format!("lus-test-{test}-{}", Uuid::new_v4().simple());
        let pool = connect().await.pool(&pool_name(), Some(&namespace)).await.expect("open the pool");
        Self { namespace, pool }
    }

    fn store(&self) -> MapStore {
        MapStore::open(&self.pool)
    }

    /// Connects another RADOS client to the same namespace.
    async fn other_client(&self) -> Self {
        let pool = connect().await.pool(&pool_name(), Some(&self.namespace)).await.expect("open the pool");
        Self { namespace: self.namespace.clone(), pool }
    }

    async fn clear(self) {
        for object in self.pool.list_objects(1000).await.unwrap() {
            self.pool.write(&object, WriteOp::new().remove()).await.unwrap();
        }
    }
}

fn iqn(name: impl std::fmt::Display) -> Iqn {
    format!("iqn.2026-11.io.lus:{name}").parse().unwrap()
}

async fn add_target(store: &MapStore, name: impl std::fmt::Display) -> lus_map_store::Updated {
    store.update(|map, origin| target::create(map, origin, &iqn(&name), false)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_is_created_updated_and_read_at_past_epochs() {
    let ns = TestNamespace::new("change").await;
    let store = ns.store();
    assert!(matches!(store.latest().await, Err(StoreError::NoMap)));
    let first = store.create().await.unwrap();
    assert!(matches!(store.create().await, Err(StoreError::MapExists)));
    assert_eq!(first.fsid().to_string(), ns.pool.cluster().fsid());

    let begun = Instant::now();
    let mut maps = vec![(*first).clone()];
    for n in 0..50 {
        maps.push((*add_target(&store, n).await.map).clone());
    }
    println!("a change of the map: {:.2} ms", begun.elapsed().as_secs_f64() * 20.0);
    let other = ns.other_client().await;
    let whole = other.store().load().await.unwrap();
    assert_eq!(*whole, *maps.last().unwrap());
    for map in &maps {
        assert_eq!(*other.store().at_epoch(map.epoch()).await.unwrap(), *map);
    }
    assert!(matches!(other.store().at_epoch(Epoch(99)).await, Err(StoreError::NoEpoch(Epoch(99)))));

    // One client prepares an increment, but another changes the map first. The first client's commit returns `Lost`.
    let map = other.store().load().await.unwrap();
    let Change::Make { increment, .. } =
        target::create(&map, &other.store().origin(), &iqn("x"), false).unwrap()
    else {
        panic!()
    };
    add_target(&store, "faster").await;
    assert!(matches!(other.store().commit(&map, &increment).await.unwrap(), Commit::Lost));
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_lose_no_updates() {
    let ns = TestNamespace::new("writers").await;
    ns.store().create().await.unwrap();
    let mut writers = Vec::new();
    for writer in 0..4 {
        let ns = ns.other_client().await;
        writers.push(tokio::spawn(async move {
            for n in 0..25 {
                let updated = add_target(&ns.store(), format!("w{writer}n{n}")).await;
                assert!(updated.changed());
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let map = ns.store().load().await.unwrap();
    assert_eq!((map.epoch(), map.targets().count()), (Epoch(101), 100));
    assert_eq!(map.check(), Ok(()));
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_map_is_read_at_one_epoch_while_it_changes() {
    let ns = TestNamespace::new("large").await;
    let store = ns.store();
    store.create().await.unwrap();
    let request = Register {
        id: "a".parse().unwrap(),
        portals: vec![([127, 0, 0, 1], 3260).into()],
        hostname: "host".into(),
        version: "0.1.0".into(),
        control_addr: ns.pool.cluster().address().to_string().parse().unwrap(),
        data_addrs: vec![],
        peer: None,
    };
    // Add 2500 LUs, in large increments for speed.
    let mut map = store.latest().await.unwrap();
    for _ in 0..5 {
        let mut increment = None;
        let mut local = (*map).clone();
        for _ in 0..500 {
            let id = LuId(Uuid::new_v4());
            let backend =
                Backend::Null { name: format!("n{}", id.0.simple()).parse().unwrap(), size_bytes: 512 };
            let made = lu::add(&local, &store.origin(), &AddLu::new(id, backend)).unwrap();
            let Change::Make { increment: one, .. } = made else { panic!() };
            local = local.apply(&one).unwrap();
            let all = increment.get_or_insert_with(|| lus_map::Increment { changes: vec![], ..one.clone() });
            all.changes.extend(one.changes);
        }
        let mut increment = increment.unwrap();
        increment.epoch = map.epoch().next();
        increment.changes.sort_by(|a, b| a.key.cmp(&b.key));
        match store.commit(&map, &increment).await.unwrap() {
            Commit::Committed(committed) => map = committed.map,
            Commit::Lost => panic!("there is no concurrent writer"),
        }
    }
    store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap();
    // One map change places only a limited number of LUs, so a second change places the rest.
    let placed = store.update(placement::place_unplaced).await.unwrap();
    assert_eq!((placed.map.placements().count(), placed.map.unplaced().count()), (2500, 0));
    let writer = {
        let ns = ns.other_client().await;
        tokio::spawn(async move {
            for n in 0..100 {
                add_target(&ns.store(), n).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    };
    let reader = ns.other_client().await;
    let mut epochs = Vec::new();
    while !writer.is_finished() {
        let begun = Instant::now();
        let map = reader.store().load().await.unwrap();
        assert_eq!(map.lus().count(), 2500);
        assert_eq!(map.targets().count() as u64, map.epoch().0 - 8, "targets and epoch agree");
        epochs.push((map.epoch().0, begun.elapsed().as_millis()));
    }
    writer.await.unwrap();
    println!("epochs and times (ms) of reading {} entities: {epochs:?}", map.entities());
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_keeps_only_the_newest_increments_and_older_epochs_cannot_be_read() {
    let ns = TestNamespace::new("trim").await;
    let store = ns.store();
    let first = store.create().await.unwrap();
    for n in 0..INCREMENTS_KEPT + 5 {
        store
            .update(|map, o| match map.target(&iqn(n % 3)) {
                Some(_) => target::remove(map, o, &iqn(n % 3), false),
                None => target::create(map, o, &iqn(n % 3), false),
            })
            .await
            .unwrap();
    }
    let omap = ns.pool.snapshot(MAP_OBJECT, "inc.").await.unwrap().omap;
    assert_eq!(omap.len() as u64, INCREMENTS_KEPT);
    assert!(!omap.contains_key(&increment_key(Epoch(6))));
    assert!(omap.contains_key(&increment_key(Epoch(7))));
    let late = ns.other_client().await.store();
    let newest = late.refresh(&first).await.unwrap();
    assert_eq!(newest.epoch().0, INCREMENTS_KEPT + 6);
    assert_eq!(*late.at_epoch(Epoch(7)).await.unwrap(), *store.at_epoch(Epoch(7)).await.unwrap());
    assert!(matches!(late.at_epoch(Epoch(6)).await, Err(StoreError::NoEpoch(_))));
    ns.clear().await;
}

async fn wait_for_map(watch: &MapWatch, map: &LusMap) {
    let mut maps = watch.maps();
    let reached = timeout(TEST_TIMEOUT, maps.wait_for(|seen| seen.epoch() >= map.epoch())).await;
    reached.expect("the watch reaches the epoch").expect("the watch task is running");
    assert_eq!(*watch.map(), *map);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_have_the_new_map_once_they_acknowledge() {
    let ns = TestNamespace::new("watch").await;
    let store = ns.store();
    store.create().await.unwrap();
    let mut watches = Vec::new();
    for _ in 0..3 {
        let options = WatchOptions { poll: Duration::from_secs(3600), ..WatchOptions::default() };
        watches.push(MapWatch::start(ns.other_client().await.store(), options).await.unwrap());
    }
    let begun = Instant::now();
    // RADOS waits only a second for an acknowledgement, and a busy machine can take longer. Rounds with such a timeout
    // are therefore not counted.
    let mut acknowledged = 0;
    for n in 0..200 {
        let updated = add_target(&store, n).await;
        let map = updated.map.clone();
        let outcome = updated.wait_for_watchers().await;
        assert_eq!(outcome.acked.len() + outcome.missing, 3);
        if outcome.missing == 0 {
            watches.iter().for_each(|watch| assert_eq!(*watch.map(), *map));
            acknowledged += 1;
        }
        if acknowledged == 20 {
            break;
        }
    }
    assert_eq!(acknowledged, 20);
    println!("a change, seen by three watchers: {:.2} ms", begun.elapsed().as_secs_f64() * 50.0);

    // A watcher that never applies the map is reported as missing, and the others acknowledge.
    let options = WatchOptions { ack: AckWhen::Applied, ..WatchOptions::default() };
    let lazy = MapWatch::start(ns.other_client().await.store(), options).await.unwrap();
    let mut rounds = 0..20;
    let map = loop {
        let round = rounds.next().expect("a round in which the three others acknowledge");
        let updated = add_target(&store, format!("lazy{round}")).await;
        let map = updated.map.clone();
        let outcome = updated.wait_for_watchers().await;
        assert!(outcome.missing >= 1 && outcome.acked.len() + outcome.missing == 4, "{outcome:?}");
        if outcome.missing == 1 {
            break map;
        }
    };
    wait_for_map(&lazy, &map).await;
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_watch_finds_a_change_without_a_notify_and_reports_when_its_client_is_fenced() {
    let ns = TestNamespace::new("poll").await;
    let store = ns.store();
    let first = store.create().await.unwrap();
    let throwaway = ns.other_client().await;
    let options = WatchOptions {
        poll: Duration::from_secs(1),
        retry: Duration::from_millis(300),
        ..Default::default()
    };
    let watch = MapWatch::start(throwaway.store(), options).await.unwrap();

    // Write the object directly, so that no notify is sent.
    let Change::Make { increment, .. } =
        target::create(&first, &store.origin(), &iqn("quiet"), false).unwrap()
    else {
        panic!()
    };
    let mut pairs = vec![(increment.omap_key(), increment.encode())];
    pairs
        .extend(increment.changes.iter().map(|change| (change.key.to_string(), change.new.clone().unwrap())));
    let op = WriteOp::new().cmpxattr_eq("epoch", "1").setxattr("epoch", "2").omap_set(pairs);
    ns.pool.write(MAP_OBJECT, op).await.unwrap();
    let map = ns.store().load().await.unwrap();
    wait_for_map(&watch, &map).await;

    // Fencing the watcher's RADOS client breaks the watch, and `MapWatch::health` reports that the client is fenced.
    let mut health = watch.health();
    let addr = throwaway.pool.cluster().address();
    ns.pool.cluster().blocklist_add(&addr, Duration::from_secs(60)).await.unwrap();
    let fenced = timeout(
        TEST_TIMEOUT,
        health.wait_for(|health| health.error.as_ref().is_some_and(|error| error.is_fenced())),
    );
    fenced.await.expect("the watch detects the fence").expect("the watch task is running");
    let error =
        throwaway.store().update(|map, o| target::create(map, o, &iqn("no"), false)).await.unwrap_err();
    assert!(error.is_fenced(), "{error}");
    assert_eq!(*watch.map(), *map);
    drop(watch);
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lu_record_writes_use_compare_and_set() {
    let ns = TestNamespace::new("records").await;
    let records = RecordStore::new(ns.store().objects());
    let lu = LuId(Uuid::new_v4());
    assert_eq!(records.read(&lu).await.unwrap(), None);
    let new = records.read_or_create(&lu).await.unwrap();
    let holder = |daemon: &str, nonce: u32| Holder {
        daemon: daemon.parse().unwrap(),
        up_from: Epoch(2),
        addr: format!("127.0.0.1:0/{nonce}").parse().unwrap(),
    };
    let begun = Instant::now();
    let serving = records.transition(&lu, |record| record.claim(&holder("a", 1))).await.unwrap();
    println!("a claim: {:.2} ms", begun.elapsed().as_secs_f64() * 1e3);
    let other = RecordStore::new(ns.other_client().await.store().objects());
    assert_eq!(other.read(&lu).await.unwrap(), Some(serving.clone()));
    let claim = new.claim(&holder("b", 2)).unwrap();
    assert_eq!(other.write(&new, &claim).await.unwrap(), RecordWrite::Lost(Some(serving.clone())));
    let fenced = Fenced { addr: holder("a", 1).addr, osd_epoch: 5 };
    let taken = other.transition(&lu, |record| record.take_over(&holder("b", 2), &fenced)).await.unwrap();
    assert_eq!((taken.lu_epoch, &taken.state), (Epoch(2), &LuState::Serving { holder: holder("b", 2) }));
    let stale = serving.release(&holder("a", 1)).unwrap();
    assert_eq!(records.write(&serving, &stale).await.unwrap(), RecordWrite::Lost(Some(taken.clone())));
    assert_eq!(records.remove(&taken).await.unwrap(), RecordWrite::Written);
    assert!(!ns.pool.list_objects(10).await.unwrap().contains(&record_object(&lu)));
    assert_eq!(records.remove(&taken).await.unwrap(), RecordWrite::Written);
    ns.clear().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_renewed_and_taken_over_only_with_the_current_lease() {
    let ns = TestNamespace::new("lease").await;
    let (store, other_client) = (ns.store(), ns.other_client().await);
    let rival = other_client.store();
    store.create().await.unwrap();
    let mut instances = Vec::new();
    for (name, ns) in [("a", &ns), ("b", &other_client)] {
        let control_addr = ns.pool.cluster().address().to_string().parse().unwrap();
        let request = Register {
            id: name.parse().unwrap(),
            portals: vec![],
            hostname: "host".into(),
            version: "0.1.0".into(),
            control_addr,
            data_addrs: vec![],
            peer: None,
        };
        let map = store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap().map;
        instances.push(map.daemon(&request.id).unwrap().clone());
    }
    assert_eq!(store.read_lease().await.unwrap(), None);
    let first = store.acquire_leadership(&instances[0].key(), 0, None).await.unwrap();
    let Acquisition::Acquired { lease: mut held, .. } = first else { panic!("{first:?}") };
    let epoch = store.latest().await.unwrap().epoch();
    let begun = Instant::now();
    for _ in 0..50 {
        let Renewal::Renewed(next) = store.renew(held).await.unwrap() else { panic!() };
        held = next;
    }
    println!("a renewal: {:.2} ms", begun.elapsed().as_secs_f64() * 20.0);
    assert_eq!(rival.latest().await.unwrap().epoch(), epoch);
    // A takeover fails with the lease value from before the last renewal, and succeeds with the current one.
    let before = Lease { count: held.count - 1, ..held };
    assert!(matches!(
        rival.acquire_leadership(&instances[1].key(), 1, Some(before)).await.unwrap(),
        Acquisition::Lost
    ));
    let begun = Instant::now();
    let taken = rival.acquire_leadership(&instances[1].key(), 1, Some(held)).await.unwrap();
    println!("taking the leadership: {:.2} ms", begun.elapsed().as_secs_f64() * 1e3);
    assert!(matches!(taken, Acquisition::Acquired { lease: Lease { term: 2, count: 0 }, .. }), "{taken:?}");
    assert_eq!(store.renew(held).await.unwrap(), Renewal::Lost(Some(Lease { term: 2, count: 0 })));
    assert!(matches!(
        store.acquire_leadership(&instances[0].key(), 1, Some(held)).await.unwrap(),
        Acquisition::Lost
    ));

    // Both daemons watch the map. RADOS must stop listing a watch once it is disabled or its client is fenced. The
    // watch timeout is longer than the test, so expiry cannot be the cause.
    let options = WatchOptions { timeout: 10 * TEST_TIMEOUT, ..WatchOptions::default() };
    let mine = MapWatch::start(store.clone(), options.clone()).await.unwrap();
    let theirs = MapWatch::start(rival.clone(), options).await.unwrap();
    let listed = async |start: &DaemonInstance| {
        let watchers = store.lease_snapshot().await.unwrap().watchers;
        watchers.contains(start.control_addr.as_ref().unwrap())
    };
    let begun = Instant::now();
    assert!(listed(&instances[0]).await && listed(&instances[1]).await);
    println!("a lease snapshot: {:.2} ms", begun.elapsed().as_secs_f64() * 500.0);
    mine.set_watch_enabled(false);
    timeout(TEST_TIMEOUT, mine.health().wait_for(|health| !health.watching)).await.unwrap().unwrap();
    let gone = async {
        while listed(&instances[0]).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, gone).await.expect("the disabled watch is unlisted");
    let addr = other_client.pool.cluster().address();
    ns.pool.cluster().blocklist_add(&addr, Duration::from_secs(60)).await.unwrap();
    let begun = Instant::now();
    while listed(&instances[1]).await {
        assert!(begun.elapsed() < TEST_TIMEOUT, "the fenced client is still listed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    mine.set_watch_enabled(true);
    timeout(TEST_TIMEOUT, mine.health().wait_for(|health| health.watching)).await.unwrap().unwrap();
    assert!(listed(&instances[0]).await);
    drop((mine, theirs));
    ns.clear().await;
}
