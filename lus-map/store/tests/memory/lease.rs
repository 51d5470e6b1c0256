//! Tests of the leader's lease and of failover, on in-memory objects.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::daemon::{self, Register};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::{Refusal, flags, placement};
use lus_map::{
    Backend, Candidate, ClientAddr, Corrupt, DaemonId, Epoch, Flag, InstanceKey, LEASE_XATTR, Lease,
    LoadError, LuId, MAP_OBJECT, WatchDetector, liveness::candidate::Step,
};
use lus_map_store::memory::{Memory, WriteFault};
use lus_map_store::{Acquisition, LeaseSnapshot, MapStore, ObjectWatch, Objects, Renewal, StoreError};
use lusd_ceph::Errno;
use uuid::Uuid;

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

fn id(name: &str) -> DaemonId {
    name.parse().unwrap()
}

fn address(name: &str) -> ClientAddr {
    format!("10.0.0.{}:0/1", name.as_bytes()[0]).parse().unwrap()
}

async fn register(store: &MapStore, name: &str) -> InstanceKey {
    let request = Register {
        id: id(name),
        portals: vec![],
        hostname: "host".to_owned(),
        version: "1".to_owned(),
        control_addr: address(name),
        data_addrs: vec![],
        peer: None,
    };
    let updated = store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap();
    updated.map.daemon(&request.id).unwrap().key()
}

/// Creates a store whose map has the daemons a and b.
async fn two_daemons() -> (Memory, MapStore, InstanceKey, InstanceKey) {
    let memory = Memory::default();
    let store = store(&memory);
    store.create().await.unwrap();
    let (a, b) = (register(&store, "a").await, register(&store, "b").await);
    (memory, store, a, b)
}

async fn taken(store: &MapStore, me: &InstanceKey, term: u64, stale: Option<Lease>) -> Lease {
    match store.acquire_leadership(me, term, stale).await.unwrap() {
        Acquisition::Acquired { map, lease, .. } => {
            assert_eq!(
                map.leader().map(|leader| (leader.instance(), leader.term)),
                Some((me.clone(), lease.term))
            );
            lease
        }
        Acquisition::Lost => panic!("another daemon took the leadership"),
    }
}

fn lease(term: u64, count: u64) -> Lease {
    Lease { term, count }
}

#[tokio::test]
async fn leader_cannot_renew_or_change_the_map_after_another_daemon_takes_its_lease() {
    let (memory, store, a, b) = two_daemons().await;
    let other = self::store(&memory);
    assert_eq!(store.read_lease().await.unwrap(), None);
    let first = taken(&store, &a, 0, None).await;
    assert_eq!(first, lease(1, 0));
    let epoch = store.latest().await.unwrap().epoch();
    let mut held = first;
    for count in 1..=3 {
        held = match store.renew(held).await.unwrap() {
            Renewal::Renewed(held) => held,
            lost => panic!("{lost:?}"),
        };
        assert_eq!((held, other.read_lease().await.unwrap()), (lease(1, count), Some(held)));
    }
    assert_eq!(other.latest().await.unwrap().epoch(), epoch, "a renewal makes no epoch");
    // Daemon b presents the lease from before the last renewal, so its attempt to take the leadership fails.
    assert!(matches!(other.acquire_leadership(&b, 1, Some(lease(1, 2))).await.unwrap(), Acquisition::Lost));
    assert_eq!(other.latest().await.unwrap().epoch(), epoch);
    assert_eq!(taken(&other, &b, 1, Some(held)).await, lease(2, 0));
    // The old leader's renewal, reacquisition and map updates all fail.
    assert_eq!(store.renew(held).await.unwrap(), Renewal::Lost(Some(lease(2, 0))));
    assert!(matches!(store.acquire_leadership(&a, 1, Some(held)).await.unwrap(), Acquisition::Lost));
    let refused = store.update_as_leader(1, placement::failover).await.unwrap_err();
    let expected = Refusal::NotLeader { term: Some(1), current: 2 };
    assert!(matches!(&refused, StoreError::Refused(refusal) if *refusal == expected), "{refused}");
    assert_eq!(refused.errno(), Errno::ESTALE.raw());
    assert!(other.update_as_leader(2, placement::failover).await.is_ok());
}

#[tokio::test]
async fn exactly_one_of_two_concurrent_candidates_becomes_the_leader() {
    let (memory, store, a, b) = two_daemons().await;
    let other = self::store(&memory);
    let (first, second) =
        tokio::join!(store.acquire_leadership(&a, 0, None), other.acquire_leadership(&b, 0, None));
    let taken = [first.unwrap(), second.unwrap()]
        .iter()
        .filter(|t| matches!(t, Acquisition::Acquired { .. }))
        .count();
    assert_eq!(taken, 1);
    let map = store.latest().await.unwrap();
    assert_eq!((map.meta().leader_term, store.read_lease().await.unwrap()), (1, Some(lease(1, 0))));
    assert_eq!(map.check(), Ok(()));
}

#[tokio::test]
async fn taking_the_leadership_is_retried_after_an_unrelated_map_change() {
    let (memory, store, a, _) = two_daemons().await;
    store.latest().await.unwrap();
    let between = memory.clone();
    memory.before_read(1, move |_| {
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let set = self::store(&between);
            runtime.block_on(async { set.update(|map, o| flags::set(map, o, Flag::NoMove)).await.map(drop) })
        })
        .join()
        .unwrap()
        .unwrap();
    });
    // The write times out, so the store reads the map a second time to learn the outcome. The `before_read` hook
    // changes the map just before that read, which forces a retry.
    memory.fail_writes([WriteFault::DroppedTimeout]);
    assert_eq!(taken(&store, &a, 0, None).await, lease(1, 0));
    assert!(store.latest().await.unwrap().is_set(Flag::NoMove));
}

#[tokio::test]
async fn timed_out_lease_writes_are_resolved_by_rereading() {
    for fault in [WriteFault::AppliedTimeout, WriteFault::DroppedTimeout, WriteFault::Late] {
        let (memory, store, a, b) = two_daemons().await;
        memory.fail_writes([fault]);
        let first = taken(&store, &a, 0, None).await;
        memory.fail_writes([fault]);
        assert_eq!(store.renew(first).await.unwrap(), Renewal::Renewed(lease(1, 1)), "{fault:?}");
        memory.fail_writes([fault]);
        assert_eq!(taken(&store, &b, 1, Some(lease(1, 1))).await, lease(2, 0), "{fault:?}");
        assert_eq!(store.latest().await.unwrap().meta().leader_term, 2);
        // A delayed renewal that arrives after a takeover has no effect.
        memory.fail_writes([WriteFault::Late]);
        let renewal = store.renew(lease(1, 1)).await.unwrap();
        assert_eq!(renewal, Renewal::Lost(Some(lease(2, 0))));
    }
    let (memory, store, a, _) = two_daemons().await;
    let first = taken(&store, &a, 0, None).await;
    memory.fail_writes([WriteFault::DroppedTimeout; 3]);
    assert!(matches!(store.renew(first).await, Err(StoreError::Unknown { .. })));
    memory.fail_writes([WriteFault::Fails(Errno::ESHUTDOWN)]);
    assert!(store.renew(first).await.unwrap_err().is_fenced());
}

#[tokio::test]
async fn lease_operations_fail_on_a_corrupt_lease_an_unknown_daemon_instance_or_a_missing_map() {
    let (memory, store, a, _) = two_daemons().await;
    memory.edit(MAP_OBJECT, |object| drop(object.xattrs.insert(LEASE_XATTR.to_owned(), "1 -1".into())));
    let error = store.read_lease().await.unwrap_err();
    let undecodable = matches!(&error, StoreError::Load(LoadError::Corrupt(Corrupt::Undecodable { .. })));
    assert!(undecodable && error.to_string().contains("xattr leader"), "{error}");
    let unknown_instance = InstanceKey { up_from: Epoch(99), ..a };
    let error = store.acquire_leadership(&unknown_instance, 0, None).await.unwrap_err();
    assert!(matches!(error, StoreError::Refused(Refusal::Superseded { .. })), "{error}");
    let none = self::store(&Memory::default());
    assert!(matches!(none.read_lease().await, Err(StoreError::NoMap)));
    assert!(matches!(none.watchers().await, Err(StoreError::NoMap)));
    assert!(matches!(none.renew(lease(1, 1)).await, Err(StoreError::NoMap)));
}

/// A simulated daemon that polls, detects failures and competes for the leadership.
struct Daemon {
    name: &'static str,
    store: MapStore,
    detector: WatchDetector,
    candidate: Candidate,
    watch: Box<dyn ObjectWatch>,
    is_alive: bool,
}

impl Daemon {
    async fn start(memory: &Memory, name: &'static str) -> Self {
        let mine = memory.client(address(name).as_str());
        let store = store(&mine);
        let me = register(&store, name).await;
        let watch = mine.watch(MAP_OBJECT, Duration::from_secs(5)).await.unwrap();
        let (detector, candidate) = (WatchDetector::new(me.clone()), Candidate::new(me));
        Self { name, store, detector, candidate, watch, is_alive: true }
    }

    fn me(&self, map: &lus_map::LusMap) -> InstanceKey {
        map.daemon(&id(self.name)).unwrap().key()
    }

    /// Polls the lease and the watchers at `now`, and renews or takes the leadership if due. As the leader, declares
    /// daemons without a watch down and moves their LUs. Returns true if the daemon is the leader.
    async fn tick(&mut self, now: Duration) -> bool {
        assert!(self.watch.check().is_ok());
        let map = self.store.latest().await.unwrap();
        let LeaseSnapshot { lease, watchers } = self.store.lease_snapshot().await.unwrap();
        let verdicts = self.detector.record_poll(now, Duration::ZERO, &map, Ok::<_, ()>(&watchers[..]));
        self.candidate.record_poll(now, Duration::ZERO, &map, Ok::<_, ()>((lease, &watchers[..])));
        let mut term = map.meta().leader_term;
        match self.candidate.step(now, &map, &self.detector) {
            Step::Stay | Step::Resign => return false,
            Step::Renew(held) => match self.store.renew(held).await.unwrap() {
                Renewal::Renewed(held) => self.candidate.record_write(now, held),
                Renewal::Lost(_) => return false,
            },
            Step::Take { term: seen_term, stale } => {
                match self.store.acquire_leadership(&self.me(&map), seen_term, stale).await.unwrap() {
                    Acquisition::Acquired { lease, .. } => {
                        self.candidate.record_write(now, lease);
                        term = lease.term;
                    }
                    Acquisition::Lost => return false,
                }
            }
        }
        if !verdicts.is_empty() {
            let down = |map: &_, origin: &_| daemon::declare_down(map, origin, &verdicts);
            self.store.update_as_leader(term, down).await.unwrap();
        }
        self.store.update_as_leader(term, placement::failover).await.unwrap();
        true
    }
}

#[tokio::test]
async fn lus_fail_over_when_the_leader_dies() {
    let memory = Memory::default();
    store(&memory).create().await.unwrap();
    let mut daemons = Vec::new();
    for name in ["a", "b", "c"] {
        daemons.push(Daemon::start(&memory, name).await);
    }
    for n in 0..30u128 {
        let backend = Backend::Ram { name: format!("u{n}").parse().unwrap(), size_bytes: 4096 };
        let request = AddLu::new(LuId(Uuid::from_u128(n)), backend);
        daemons[0].store.update(|map, origin| lu::add(map, origin, &request)).await.unwrap();
    }
    let mut killed: Option<(Duration, String)> = None;
    let mut down_after = Vec::new();
    // Time advances in steps of 100 ms. Live daemons poll once a second, staggered. RADOS drops a dead daemon's watch
    // after 5 s.
    for step in 0..450u64 {
        let now = Duration::from_millis(step * 100);
        if step == 150 || step == 300 {
            let map = daemons[0].store.latest().await.unwrap();
            let leader = map.leader().unwrap().daemon.clone();
            let dead = daemons.iter_mut().find(|daemon| id(daemon.name) == leader).unwrap();
            dead.is_alive = false;
            killed = Some((now, dead.name.to_owned()));
        }
        if let Some((at, name)) = &killed
            && now == *at + Duration::from_secs(5)
        {
            memory.hide_watcher(address(name).as_str(), true);
        }
        let n = step as usize % 10;
        if n < 9 && n.is_multiple_of(3) && daemons[n / 3].is_alive {
            daemons[n / 3].tick(now).await;
        }
        let map = daemons[0].store.latest().await.unwrap();
        assert_eq!(map.check(), Ok(()));
        if let Some((at, name)) = &killed
            && !map.daemon(&id(name)).unwrap().state.is_up()
        {
            down_after.push(now - *at);
            assert!(
                map.placements().all(|placement| placement.owner != id(name)),
                "the dead daemon owns no LUs"
            );
            killed = None;
        }
    }
    // Both killed leaders were declared down, each after the 5 s watch timeout plus two polls.
    assert_eq!(down_after.len(), 2, "{down_after:?}");
    let expected = Duration::from_millis(5_800)..=Duration::from_millis(7_100);
    assert!(down_after.iter().all(|after| expected.contains(after)), "{down_after:?}");
    let map = daemons[0].store.latest().await.unwrap();
    let survivor = daemons.iter().find(|daemon| daemon.is_alive).unwrap();
    assert!(map.placements().all(|placement| placement.owner == id(survivor.name)));
    assert_eq!((map.placements().count(), map.meta().leader_term), (30, 3));
    assert!(map.epoch() < Epoch(50), "renewals make no epochs: {}", map.epoch());
}
