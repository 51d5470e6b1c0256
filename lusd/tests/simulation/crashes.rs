//! LUs that crash or hang their owners, while the oracle checks the hosts' data, the reservations and the fences.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map::change::crash;
use lus_map::crash::Evidence;
use tokio::time::sleep;

use crate::daemon::Daemon;
use crate::rados::Client;
use crate::sim::lock;
use crate::tests::env_number;
use crate::world::{ProcessFault, World, lu_id, lu_index};
use crate::{fault, host, takeover};

pub(crate) const VERSION: &str = "simulated";
const SECOND: Duration = Duration::from_secs(1);
const NEVER: Duration = Duration::from_secs(86_400);
const LUS: usize = 8;
/// The clusters that suffer each bug: the number of daemons, and whether the first one that crashes stays down.
const SHAPES: [(usize, bool); 5] = [(2, false), (3, true), (1, false), (2, true), (3, false)];
/// A test runs one shape for this many of `LUS_SIM_SEEDS`, so the default of 50 runs them all.
const SEEDS_PER_SHAPE: u64 = 10;

/// A kind of librbd call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Open,
    Io,
}

/// A bug in librbd.
#[derive(Clone, Copy, Debug)]
struct Bug {
    lus: &'static [usize],
    call: Call,
    /// Whether one of librbd's threads crashes, instead of the caller.
    is_on_thread: bool,
    /// The only node that has the bug.
    node: Option<usize>,
    /// Whether the first daemon that crashes stays down.
    is_first_lost: bool,
    /// The threads that hang instead of crashing, if any.
    hangs: Option<Hang>,
}

/// The threads that a bug blocks.
#[derive(Clone, Copy, Debug)]
enum Hang {
    Callbacks,
    Shards,
}

const IN_CALL: Bug =
    Bug { lus: &[5], call: Call::Io, is_on_thread: false, node: None, is_first_lost: false, hangs: None };
const ON_THREAD: Bug = Bug { is_on_thread: true, ..IN_CALL };

/// The world's bug, and the instances that it has crashed.
#[derive(Default)]
pub(crate) struct Bugs {
    bug: Mutex<Option<Bug>>,
    crashed: Mutex<BTreeSet<InstanceKey>>,
}

/// The evidence of a failure of `daemon` at this time, without its cause.
pub(crate) fn evidence(world: &World, daemon: &Daemon) -> Evidence {
    Evidence {
        fsid: world.map().fsid().as_u128(),
        up_from: daemon.me.up_from.0,
        version: VERSION.to_owned(),
        when: world.sim.timestamp().0,
        ..Evidence::default()
    }
}

/// Returns unless the call crashes the daemon. As in `lusd::crash`, the other tasks run on until the map has the evidence.
pub(crate) async fn reach(daemon: &Arc<Daemon>, client: &Client, call: Call, lu: usize) {
    let Some(world) = daemon.world.upgrade() else { return };
    let applies = |bug: &Bug| {
        bug.call == call && bug.lus.contains(&lu) && bug.node.is_none_or(|node| node == daemon.node.index)
    };
    let Some(bug) = lock(&world.bugs.bug).filter(applies) else { return };
    let is_first = lock(&world.bugs.crashed).insert(daemon.me.clone());
    if let Some(hang) = bug.hangs {
        match hang {
            Hang::Callbacks => world.rados.state().callbacks(&client.addr).shut(),
            Hang::Shards => daemon.shards.iter().for_each(|shard| shard.thread.stop()),
        }
    } else if is_first {
        let mut evidence =
            Evidence { lu: (!bug.is_on_thread).then(|| lu_id(lu).0.as_u128()), ..evidence(&world, daemon) };
        daemon.crashes.crashed(&mut evidence);
        let (crashed, is_lost) = (daemon.clone(), bug.is_first_lost && crashes(&world) == 1);
        daemon.process.spawn(async move {
            let _ = crashed
                .store
                .update(|map, origin| crash::record(map, origin, &crashed.me.id, &evidence))
                .await;
            let restart = if is_lost { NEVER } else { world.sim.ms(100..=1500) };
            world.inject(&crashed.node, ProcessFault::Crash { restart });
        });
    }
    std::future::pending().await
}

fn crashes(world: &World) -> usize {
    lock(&world.bugs.crashed).len()
}

/// Runs `bug` for `seconds`, with a host on each LU.
async fn suffer(daemons: usize, bug: Bug, seconds: u32) -> Arc<World> {
    let world = takeover::start(daemons, LUS).await;
    for lu in 0..LUS {
        tokio::spawn(host::run(world.clone(), lu, 0, vec![0], None));
    }
    sleep(3 * SECOND).await;
    *lock(&world.bugs.bug) = Some(bug);
    if bug.call == Call::Open {
        world.nodes().iter().for_each(|node| world.inject(node, ProcessFault::Crash { restart: SECOND }));
    }
    sleep(seconds * SECOND).await;
    world
}

fn assert_suspended(world: &World, lus: &[usize]) {
    assert_eq!(world.sim.violation().map(|violation| violation.to_string()), None);
    assert_eq!(world.map().suspended().map(lu_index).collect::<Vec<_>>(), lus, "{} crashes", crashes(world));
    let is_served =
        |lu: &usize| world.nodes().iter().filter_map(|node| node.daemon()).any(|it| it.serves(*lu));
    assert_eq!((0..LUS).filter(|lu| !is_served(lu)).collect::<Vec<_>>(), lus);
}

/// Fixes the bug, and checks that all LUs return with their data and reservations.
async fn recover(world: &Arc<World>) {
    let bug = lock(&world.bugs.bug).take().expect("a bug");
    for &lu in bug.lus {
        world.administer(|map, origin| crash::resume(map, origin, &crate::world::lu_name(lu))).await;
    }
    fault::heal(world).await;
    world.wait_for_recovery(world.oracle.acked_writes()).await;
    world.oracle.check_final_state(&world.rados.state(), false);
    assert_suspended(world, &[]);
}

/// Gives each run a runtime of its own, which ends its tasks.
fn simulate(run: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_time()
        .start_paused(true)
        .build_local(Default::default())
        .expect("a runtime")
        .block_on(run);
}

fn assert_contained(bug: Bug, seconds: u32, expected: std::ops::RangeInclusive<usize>) {
    let count =
        env_number("LUS_SIM_SEEDS").map_or(SHAPES.len(), |seeds| seeds.div_ceil(SEEDS_PER_SHAPE) as usize);
    for (daemons, is_first_lost) in SHAPES.into_iter().take(count) {
        let bug = Bug { is_first_lost, ..bug };
        eprintln!("{daemons} daemons, {bug:?}");
        simulate(async {
            let world = suffer(daemons, bug, seconds).await;
            assert_suspended(&world, bug.lus);
            assert!(expected.contains(&crashes(&world)), "{} crashes", crashes(&world));
            recover(&world).await;
        });
    }
}

#[test]
fn two_crashes_within_calls_suspend_the_lu() {
    assert_contained(IN_CALL, 30, 2..=2);
    assert_contained(Bug { call: Call::Open, ..IN_CALL }, 30, 2..=2);
}

#[test]
fn search_finds_the_lu_that_crashes_a_thread_of_librbd() {
    assert_contained(ON_THREAD, 80, 4..=7);
    assert_contained(Bug { call: Call::Open, ..ON_THREAD }, 80, 4..=7);
}

#[test]
fn search_finds_two_lus() {
    assert_contained(Bug { lus: &[2, 5], ..ON_THREAD }, 150, 6..=15);
}

#[test]
fn search_finds_the_lu_that_hangs_its_owners() {
    for (daemons, hang) in [(1, Hang::Callbacks), (2, Hang::Callbacks), (3, Hang::Shards)] {
        simulate(async {
            let world = suffer(daemons, Bug { hangs: Some(hang), ..ON_THREAD }, 0).await;
            let begun = tokio::time::Instant::now();
            while world.map().suspended().next().is_none() && begun.elapsed() < 180 * SECOND {
                sleep(SECOND).await;
            }
            eprintln!("{daemons} daemons, {hang:?}: {} hangs in {:?}", crashes(&world), begun.elapsed());
            sleep(25 * SECOND).await;
            assert_suspended(&world, ON_THREAD.lus);
            assert!((4..=10).contains(&crashes(&world)), "{} hangs", crashes(&world));
            recover(&world).await;
        });
    }
}

#[test]
fn node_that_crashes_on_every_lu_gets_none_suspended() {
    for bug in [IN_CALL, ON_THREAD] {
        simulate(async {
            let world = suffer(2, Bug { lus: &[0, 1, 2, 3, 4, 5, 6, 7], node: Some(0), ..bug }, 240).await;
            assert!(crashes(&world) >= 2);
            assert_suspended(&world, &[]);
        });
    }
}

#[test]
fn suspended_lu_is_retried_after_ten_minutes_at_the_cost_of_one_crash() {
    simulate(async {
        let world = suffer(2, IN_CALL, 590).await;
        assert_eq!(crashes(&world), 2);
        sleep(60 * SECOND).await;
        assert_eq!(crashes(&world), 3);
        assert_suspended(&world, IN_CALL.lus);
    });
}
