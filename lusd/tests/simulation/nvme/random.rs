//! A multipath host under faults that are drawn from a seed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use lusd_block::stale::Check;
use tokio::task::spawn_local;

use super::cluster::{Cluster, DAEMONS, SHARDS, simulate};
use super::disk::{Change, Place};
use super::host::Path;
use super::sleep_ms;
use crate::sim::lock;
use crate::tests::env_number;

const SEEDS: u64 = 5;
/// A run is slow in a debug build, so `LUS_SIM_SEEDS` is divided by this number.
const SEEDS_DIVISOR: u64 = 10;
const FAULTS: usize = 30;
/// The number of paths. One daemon has two.
const PATHS: usize = DAEMONS + 1;
const PLACES: [Place; 4] = [Place::Extent(0), Place::Extent(1), Place::Extent(2), Place::ReservationKey];
/// How long a standby host waits before it continues the work of a dead one, in milliseconds.
const HOST_FAILOVER_MS: u64 = 5000;

struct Host {
    cluster: Rc<Cluster>,
    /// The number of the active host, or `None` during a failover between hosts.
    active: Cell<Option<u8>>,
    paths: RefCell<[Option<Rc<Path>>; PATHS]>,
    /// The path for new commands, or `None` for a random one each time.
    preferred: Cell<Option<usize>>,
    /// Breaks the assumption of the rules: the host answers pings on controllers that it has given up.
    always_answers: bool,
    is_stopping: Cell<bool>,
}

impl Host {
    /// Changes one place again and again, and repeats each command until it succeeds.
    async fn work(self: Rc<Self>, place: Place) {
        let sim = &self.cluster.sim;
        for number in (1..).take_while(|_| !self.is_stopping.get()) {
            let deallocates = place != Place::ReservationKey && number % 4 == 0;
            while !self.attempt(Change(place, if deallocates { 0 } else { number })).await {
                sleep_ms(sim.number(0..=20)).await;
            }
            sleep_ms(sim.number(0..=60)).await;
        }
    }

    async fn attempt(&self, change: Change) -> bool {
        let Some(host) = self.active.get() else { return false };
        let index = self.preferred.get().unwrap_or_else(|| self.cluster.sim.index(PATHS));
        let connect = || Path::connect(&self.cluster, host, index % DAEMONS);
        let path = self.paths.borrow_mut()[index].get_or_insert_with(connect).clone();
        let is_good = path.send(self.cluster.sim.index(SHARDS), change).await;
        if self.paths.borrow()[index].as_ref().is_some_and(|path| path.is_broken()) {
            self.give_up(index);
        }
        is_good
    }

    fn give_up(&self, index: usize) {
        let Some(path) = self.paths.borrow_mut()[index].take() else { return };
        path.give_up();
        path.answers_pings.set(self.always_answers);
        self.preferred.set(self.preferred.get().map(|_| self.cluster.sim.index(PATHS)));
        let noticed_after = self.delay();
        spawn_local(async move {
            sleep_ms(noticed_after).await;
            path.end();
        });
    }

    /// Returns a delay in milliseconds, of a random order of magnitude.
    fn delay(&self) -> u64 {
        self.cluster.sim.number(1..=[30, 300, 1000, 7000][self.cluster.sim.index(4)])
    }

    /// Delays some of the traffic of a path, and of the sessions that its daemon has with others.
    fn disturb(&self, index: usize) {
        let Some(path) = self.paths.borrow()[index].clone() else { return };
        let sessions = self.cluster.peer_sessions_of(index % DAEMONS);
        let wires = path.queues.iter().chain(&sessions).flat_map(|it| [&it.to_target, &it.to_initiator]);
        for wire in wires.chain([&path.pings, &path.answers]).filter(|_| self.cluster.sim.chance(300)) {
            wire.hold(self.delay());
        }
    }

    async fn inject_fault(&self) {
        let (cluster, sim) = (&self.cluster, &self.cluster.sim);
        let index = self.preferred.get().unwrap_or_else(|| sim.index(PATHS));
        self.disturb(index);
        lock(&cluster.disk).next_delay = sim.chance(300).then(|| self.delay());
        sleep_ms(sim.number(0..=60)).await;
        match sim.index(16) {
            0..=6 => self.give_up(index),
            7 | 8 => self.preferred.set(sim.chance(700).then(|| sim.index(PATHS))),
            9 | 10 => cluster.peer_sessions_of(index % DAEMONS).iter().for_each(|session| session.abandon()),
            11 | 12 => cluster.hand_over(sim.index(DAEMONS)).await,
            13 | 14 => {
                let victim = sim.index(DAEMONS);
                cluster.kill(victim);
                sleep_ms(sim.number(50..=1000)).await;
                cluster.restart(victim);
                if cluster.owner.get() == victim {
                    cluster.take_over(sim.index(DAEMONS));
                }
            }
            _ => {
                let dead = self.active.take();
                (0..PATHS).for_each(|index| self.give_up(index));
                sleep_ms(HOST_FAILOVER_MS).await;
                self.active.set(dead.map(|host| host + 1));
            }
        }
    }
}

/// Returns the stale changes of one run.
fn run(seed: u64, always_answers: bool) -> Vec<Change> {
    eprintln!("seed {seed}");
    simulate(seed, async |cluster: Rc<Cluster>| {
        let host = Rc::new(Host {
            cluster,
            active: Cell::new(Some(1)),
            paths: RefCell::default(),
            preferred: Cell::new(Some(0)),
            always_answers,
            is_stopping: Cell::new(false),
        });
        let workers = PLACES.map(|place| spawn_local(host.clone().work(place)));
        for _ in 0..FAULTS {
            sleep_ms(host.cluster.sim.number(0..=400)).await;
            host.inject_fault().await;
        }
        host.is_stopping.set(true);
        for worker in workers {
            tokio::time::timeout(Duration::from_secs(30), worker)
                .await
                .expect("a command never succeeds")
                .unwrap();
        }
    })
}

#[test]
fn no_stale_change_reaches_the_disk_under_random_faults() {
    let first = env_number("LUS_SIM_SEED").unwrap_or(0);
    for seed in
        first..first + env_number("LUS_SIM_SEEDS").map_or(SEEDS, |seeds| seeds.div_ceil(SEEDS_DIVISOR))
    {
        let stale = run(seed, false);
        assert!(stale.is_empty(), "LUS_SIM_SEED={seed}: stale: {stale:?}");
    }
}

#[test]
fn oracle_detects_stale_changes_if_the_host_answers_pings_after_giving_up() {
    assert!((0..SEEDS).any(|seed| !run(seed, true).is_empty()));
}

#[test]
fn oracle_detects_stale_changes_without_the_check_of_the_writer_role() {
    Check::disable(Some(Check::Role));
    let is_detected = (0..SEEDS).any(|seed| !run(seed, false).is_empty());
    Check::disable(None);
    assert!(is_detected);
}
