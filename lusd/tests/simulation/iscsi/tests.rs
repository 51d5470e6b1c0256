//! The tests: random seeds, fixed scenarios, and each of the daemon's checks disabled in turn.

use std::rc::Rc;
use std::time::Duration;

use lusd_block::stale::Check;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::host::Journal;
use super::scenarios::Scenario;
use super::{history, workload};
use crate::oracle::{Kind, Violation};
use crate::sim::Sim;
use crate::tests::{check_in_parallel, env_number, print_uncaptured};

const SEEDS: u64 = 100;
const SEEDS_PER_SCENARIO: u64 = 6;
/// Every seed that is a multiple of this number has a host that is alone on its disk.
const LONE_HOST_SEEDS: u64 = 4;
/// In one of this many seeds, commands wait for seconds under a QoS limit.
const THROTTLED_SEEDS: u64 = 5;
/// The maximum number of seeds tried until a disabled check causes a violation.
const CHECK_SEEDS: u64 = 3000;
/// No run takes this much simulated time.
const RUN_TIMEOUT: Duration = Duration::from_secs(1000);

/// Runs `hosts` on a new cluster. Returns a violation, preferably one of the history, and the trace.
fn simulate(
    seed: u64,
    traced: bool,
    hosts: impl AsyncFnOnce(Rc<Cluster>, Rc<Journal>),
) -> (Option<Violation>, Vec<String>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _context = runtime.enter();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let (sim, journal) = (Sim::new(seed, &[], traced), Rc::<Journal>::default());
        let cluster = Cluster::start(sim.clone());
        let run = async {
            hosts(cluster.clone(), journal.clone()).await;
            cluster.shut_down().await;
        };
        assert!(timeout(RUN_TIMEOUT, run).await.is_ok(), "seed {seed} hangs");
        let unexplained = history::check(&journal.entries.borrow()).err();
        let unexplained = unexplained.map(|detail| Violation { kind: Kind::History, at: sim.now(), detail });
        (unexplained.or(sim.violation()), sim.trace())
    })
}

fn run(seed: u64, traced: bool) -> (Option<Violation>, Vec<String>) {
    simulate(seed, traced, async |cluster, journal| {
        if seed.is_multiple_of(LONE_HOST_SEEDS) {
            return workload::lone_host(cluster, journal).await;
        }
        if seed.is_multiple_of(THROTTLED_SEEDS) {
            cluster.limit(1024 << cluster.sim.index(3));
        }
        workload::abandoning_hosts(cluster, journal).await;
    })
}

/// A scenario, or `None` for random faults, and a seed.
type Plan = (Option<Scenario>, u64);

/// Returns the runs of all scenarios, and then `seeds` random ones.
fn plans(seeds: u64) -> impl Iterator<Item = Plan> {
    let scenarios = (0..SEEDS_PER_SCENARIO).flat_map(|seed| Scenario::ALL.map(|it| (Some(it), seed)));
    scenarios.chain((0..seeds).map(|seed| (None, seed)))
}

fn violation((scenario, seed): Plan) -> Option<Violation> {
    let Some(scenario) = scenario else { return run(seed, false).0 };
    simulate(seed, false, |cluster, journal| scenario.run(seed as usize % 2, cluster, journal)).0
}

/// Runs `LUS_SIM_ISCSI_SEEDS` seeds, starting at `LUS_SIM_SEED`. A single seed prints its whole trace.
#[test]
fn hosts_see_a_valid_history_under_seeded_random_faults() {
    let (first, count) =
        (env_number("LUS_SIM_SEED").unwrap_or(0), env_number("LUS_SIM_ISCSI_SEEDS").unwrap_or(SEEDS));
    let errors = check_in_parallel(&Vec::from_iter(first..first + count), |&seed| {
        let (violation, trace) = run(seed, count == 1);
        trace.iter().for_each(|line| print_uncaptured(line));
        violation.map(|violation| format!("qa/simulate --iscsi --seed {seed}: {violation}"))
    });
    assert!(errors.is_empty(), "{} of {count} runs:\n{}", errors.len(), errors.join("\n"));
}

#[test]
fn same_seed_produces_the_same_trace() {
    for seed in 0..6 {
        let [first, second] = [(); 2].map(|()| run(seed, true).1);
        assert!(first.len() > 20 && first.len() == second.len(), "seed {seed}");
        assert_eq!(first.iter().zip(&second).find(|(a, b)| a != b), None, "seed {seed}");
    }
}

/// Tries the scenarios and up to `LUS_SIM_SEARCH` seeds for each check. [`crate::nvme`] tests the writer role.
#[test]
fn every_disabled_check_causes_a_violation() {
    let seeds = env_number("LUS_SIM_SEARCH").unwrap_or(CHECK_SEEDS);
    let checks: Vec<_> = Check::ALL.iter().copied().filter(|check| *check != Check::Role).collect();
    let errors = check_in_parallel(&checks, |&check| {
        let kind = if check == Check::Alone { Kind::NeedlessRefusal } else { Kind::History };
        for plan in plans(seeds) {
            Check::disable(Some(check));
            let found = violation(plan).filter(|violation| violation.kind == kind);
            Check::disable(None);
            if let Some(violation) = found.filter(|_| violation(plan).is_none()) {
                print_uncaptured(&format!("{check:?}, {plan:?}: {violation}"));
                return None;
            }
        }
        Some(format!("{check:?}: no violation in {seeds} seeds"))
    });
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn hosts_see_a_valid_history_in_the_scenarios() {
    let errors: Vec<_> =
        plans(0).filter_map(|plan| Some(format!("{plan:?}: {}", violation(plan)?))).collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
