//! Leader election and failure detection, with an in-memory store and a paused clock.

use std::sync::Mutex;

use lus_map::change::daemon::Register;
use lus_map::change::flags;
use lus_map::change::lu::{self, AddLu};
use lus_map::liveness::connectivity::{Connectivity, PeerReport, PeerStatus, Reach};
use lus_map::liveness::limits::{HEARTBEAT_GRACE, HEARTBEAT_INTERVAL};
use lus_map::{Backend, Flag, LuId};
use lus_map_store::memory::Memory;
use lus_map_store::{MapWatch, WatchOptions};
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::*;

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";
const UNITS: u128 = 12;
/// The duration of a long link outage.
const LONG_OUTAGE: Duration = Duration::from_secs(30);

/// The parts of a daemon that take part in leader election.
struct Node {
    key: InstanceKey,
    address: String,
    follow: MapWatch,
    leads: watch::Receiver<Option<u64>>,
    driver: JoinHandle<()>,
    links: watch::Sender<Links>,
}

struct Fixture {
    memory: Memory,
    store: MapStore,
    nodes: Vec<Node>,
    fenced: Arc<Mutex<Vec<ClientAddr>>>,
}

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

impl Fixture {
    async fn new(names: &[&str]) -> Self {
        let memory = Memory::default();
        let store = store(&memory);
        store.create().await.unwrap();
        let mut fixture = Self { memory, store, nodes: Vec::new(), fenced: Arc::default() };
        for (n, name) in names.iter().enumerate() {
            fixture.start(name, n + 1).await;
        }
        for n in 0..UNITS {
            let backend = Backend::Null { name: format!("u{n}").parse().unwrap(), size_bytes: 4096 };
            let request = AddLu::new(LuId(Uuid::from_u128(n + 1)), backend);
            fixture.store.update(|map, origin| lu::add(map, origin, &request)).await.unwrap();
        }
        fixture
    }

    async fn start(&mut self, name: &str, n: usize) {
        let address = format!("10.0.0.{n}:0/1");
        let store = store(&self.memory.client(&*address));
        let request = Register {
            id: name.parse().unwrap(),
            portals: vec![],
            hostname: "h".to_owned(),
            version: "1".to_owned(),
            control_addr: address.parse().unwrap(),
            data_addrs: vec![format!("10.0.0.{n}:0/2").parse().unwrap()],
            peer: None,
        };
        let updated = store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap();
        let key = updated.map.daemon(&request.id).unwrap().key();
        let options = WatchOptions { name: Some(key.clone()), ..WatchOptions::default() };
        let follow = MapWatch::start(store.clone(), options).await.unwrap();
        let (leads_sender, leads) = watch::channel(None);
        let fenced = self.fenced.clone();
        let fence: FenceAll = Arc::new(move |addrs| {
            fenced.lock().unwrap().extend(addrs.iter().cloned());
            Box::pin(async move { Ok(addrs.into_iter().map(|addr| Fenced { addr, osd_epoch: 5 }).collect()) })
        });
        let (links, seen) = watch::channel(Links::default());
        let driver = Driver::new(key.clone(), store, follow.maps(), fence, leads_sender)
            .with_links(seen, Arc::default());
        let driver = tokio::spawn(driver.run());
        self.nodes.push(Node { key, address, follow, leads, driver, links });
    }

    async fn map(&self) -> Arc<LusMap> {
        self.store.latest().await.unwrap()
    }

    /// Returns the daemons that consider themselves the leader.
    fn leaders(&self) -> Vec<usize> {
        let leads = |node: &Node| node.leads.borrow().is_some();
        (0..self.nodes.len()).filter(|n| leads(&self.nodes[*n])).collect()
    }

    /// Aborts the election task of daemon `n`. Its map watch stays listed until [`Self::expire_watch`] is called.
    fn kill(&self, n: usize) {
        self.nodes[n].driver.abort();
    }

    /// Makes all other daemons observe and report that their links to `n` have been in state `reach` for `since`.
    fn set_reach(&self, n: usize, reach: Reach, since: Duration) {
        let dead = &self.nodes[n].key;
        for node in self.nodes.iter().filter(|node| node.key != *dead) {
            let mut connectivity = Connectivity::default();
            for other in self.nodes.iter().filter(|other| other.key != node.key) {
                let own = if other.key == *dead { reach } else { Reach::Connected };
                connectivity.own.insert(
                    other.key.clone(),
                    PeerStatus { reach: own, since, cut: None, has_closed: false },
                );
                if other.key != *dead {
                    let reach = [(dead.clone(), reach)].into();
                    connectivity.reports.insert(other.key.clone(), PeerReport { age: Duration::ZERO, reach });
                }
            }
            node.links.send_replace(Links {
                at: Instant::now(),
                connectivity: Arc::new(connectivity),
                ..Links::default()
            });
        }
    }

    /// Makes the other daemons report that the last heartbeat from daemon `n` arrived `quiet` ago.
    fn set_silent(&self, n: usize, quiet: Duration) {
        match quiet.checked_sub(HEARTBEAT_GRACE) {
            Some(since) => self.set_reach(n, Reach::Silent, since),
            None => self.set_reach(n, Reach::Connected, quiet),
        }
    }

    /// Makes daemon `n` miss all heartbeats and RADOS probes, and returns the number of heartbeat intervals until it is
    /// declared down. `quiet` is the age of its last heartbeat at the start.
    async fn beats_until_down(&self, n: usize, quiet: Duration) -> u32 {
        self.memory.block_notifies(&self.nodes[n].address);
        for beats in 0..40 {
            if !self.map().await.daemon(&self.nodes[n].key.id).unwrap().state.is_up() {
                return beats;
            }
            self.set_silent(n, quiet + HEARTBEAT_INTERVAL * beats);
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        panic!("the daemon was never declared down");
    }

    fn expire_watch(&self, n: usize) {
        self.memory.hide_watcher(&self.nodes[n].address, true);
    }
}

async fn seconds(n: u64) {
    tokio::time::sleep(Duration::from_secs(n)).await;
}

#[tokio::test(start_paused = true)]
async fn leader_withdraws_its_term_when_the_election_stops() {
    let fixture = Fixture::new(&["a"]).await;
    seconds(8).await;
    assert_eq!(fixture.leaders(), [0]);
    fixture.kill(0);
    seconds(1).await;
    assert_eq!(*fixture.nodes[0].leads.borrow(), None);
}

#[tokio::test(start_paused = true)]
async fn new_leader_declares_the_dead_leader_down_and_fences_it() {
    let fixture = Fixture::new(&["a", "b", "c"]).await;
    seconds(8).await;
    let [first] = fixture.leaders()[..] else { panic!("expected one leader: {:?}", fixture.leaders()) };
    let map = fixture.map().await;
    assert_eq!(map.leader().unwrap().instance(), fixture.nodes[first].key);
    let term = map.leader().unwrap().term;
    seconds(30).await;
    assert_eq!(
        fixture.map().await.epoch(),
        map.epoch(),
        "a lease is renewed without an epoch, and no daemon is declared down"
    );
    assert!(map.placements().any(|p| p.owner == fixture.nodes[first].key.id), "it has units");

    fixture.kill(first);
    fixture.expire_watch(first);
    seconds(5).await;
    let map = fixture.map().await;
    let next = map.leader().unwrap();
    assert_ne!(next.instance(), fixture.nodes[first].key);
    assert_eq!(next.term, term + 1);
    let dead = map.daemon(&fixture.nodes[first].key.id).unwrap();
    assert!(matches!(dead.state, InstanceState::Down { .. }));
    assert!(map.placements().all(|p| p.owner != dead.id), "its units have other owners");
    let fenced = fixture.fenced.lock().unwrap().clone();
    assert_eq!(
        fenced.iter().map(|addr| addr.as_str().to_owned()).collect::<Vec<_>>(),
        [format!("10.0.0.{}:0/1", first + 1), format!("10.0.0.{}:0/2", first + 1)]
    );
    assert_eq!(dead.unfenced().count(), 0, "the fences are recorded");
}

#[tokio::test(start_paused = true)]
async fn link_failures_mark_a_daemon_down_before_its_watch_expires() {
    let fixture = Fixture::new(&["a", "b", "c"]).await;
    seconds(8).await;
    let [leader] = fixture.leaders()[..] else { panic!("expected one leader") };
    let is_up = async |n: usize| fixture.map().await.daemon(&fixture.nodes[n].key.id).unwrap().state.is_up();
    // The leader dies and refuses connections. It is declared down although its watch has not timed out yet.
    fixture.kill(leader);
    fixture.set_reach(leader, Reach::Refused, HEARTBEAT_INTERVAL);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!is_up(leader).await);
    let [next] = fixture.leaders()[..] else { panic!("expected one leader") };
    let last = 3 - leader - next;
    // The third daemon sends no heartbeats, but stays up as long as it answers probes through RADOS.
    for _ in 0..12 {
        fixture.set_silent(last, LONG_OUTAGE);
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
    assert!(is_up(last).await);
    let beats = fixture.beats_until_down(last, LONG_OUTAGE).await;
    assert!((8..=13).contains(&beats), "2 s of grace plus the wait for a probe: {beats}");
}

#[tokio::test(start_paused = true)]
async fn daemon_without_heartbeats_or_probe_replies_is_declared_down_after_the_grace_period() {
    let fixture = Fixture::new(&["a", "b"]).await;
    seconds(8).await;
    let [leader] = fixture.leaders()[..] else { panic!("expected one leader") };
    let beats = fixture.beats_until_down(1 - leader, Duration::ZERO).await;
    assert!((9..=10).contains(&beats), "{beats}");
}

#[tokio::test(start_paused = true)]
async fn follower_whose_map_watch_has_expired_is_declared_down_unless_nofailover_is_set() {
    let fixture = Fixture::new(&["a", "b", "c"]).await;
    seconds(8).await;
    let [leader] = fixture.leaders()[..] else { panic!("expected one leader") };
    let other = (leader + 1) % 3;
    fixture.store.update(|map, origin| flags::set(map, origin, Flag::NoFailover)).await.unwrap();
    fixture.kill(other);
    fixture.expire_watch(other);
    seconds(60).await;
    let state = |map: &LusMap| map.daemon(&fixture.nodes[other].key.id).unwrap().state;
    assert!(state(&*fixture.map().await).is_up());
    fixture.store.update(|map, origin| flags::unset(map, origin, Flag::NoFailover)).await.unwrap();
    seconds(3).await;
    assert!(!state(&*fixture.map().await).is_up());
    assert_eq!(fixture.leaders(), [leader]);
}

#[tokio::test(start_paused = true)]
async fn leader_that_loses_its_map_watch_is_replaced_and_declared_down_only_if_another_daemon_is_up() {
    let fixture = Fixture::new(&["a", "b"]).await;
    seconds(8).await;
    let [leader] = fixture.leaders()[..] else { panic!("expected one leader") };
    fixture.nodes[leader].follow.set_watch_enabled(false);
    seconds(12).await;
    let other = 1 - leader;
    assert_eq!(fixture.leaders(), [other]);
    let map = fixture.map().await;
    assert!(!map.daemon(&fixture.nodes[leader].key.id).unwrap().state.is_up());
    fixture.nodes[other].follow.set_watch_enabled(false);
    seconds(60).await;
    assert!(fixture.map().await.daemon(&fixture.nodes[other].key.id).unwrap().state.is_up());
}

#[tokio::test(start_paused = true)]
async fn rebalancing_lus_to_a_new_daemon_is_not_due_after_30_s_but_is_after_two_minutes() {
    let mut fixture = Fixture::new(&["a"]).await;
    seconds(8).await;
    fixture.start("b", 2).await;
    seconds(30).await;
    let at = |map: &LusMap, id: &str| map.placements().filter(|p| p.owner.as_str() == id).count();
    assert_eq!(at(&*fixture.map().await, "b"), 0, "not before it has been up for a while");
    // Placements use the wall clock, which tokio's paused clock does not advance. Pass a later timestamp instead.
    let map = fixture.map().await;
    let mut origin = fixture.store.origin().with_leader_term(map.leader().unwrap().term);
    origin.when.0 += 120 * 1_000_000;
    assert_eq!(next_work(&map, &origin, &[], true), Some(Work::Rebalance));
    assert_eq!(next_work(&map, &origin, &[], false), None);
}
