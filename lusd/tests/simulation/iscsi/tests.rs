//! The tests: random seeds, fixed scenarios, and each of the daemon's checks disabled in turn.

use std::rc::Rc;

use lusd_block::stale::Check;

use super::host::Journal;
use super::scenarios::Scenario;
use super::{barriers, workload};
use crate::data_path::cluster::{Cluster, bandwidth};
use crate::data_path::{Protocol, history, simulate};
use crate::oracle::{Kind, Violation};
use crate::tests::{check_in_parallel, env_number, print_uncaptured};

const SEEDS: u64 = 100;
const SEEDS_PER_SCENARIO: u64 = 6;
/// Every seed that is a multiple of this number has a host that is alone on its disk.
const LONE_HOST_SEEDS: u64 = 4;
/// In one of this many seeds, commands wait for seconds under a QoS limit.
const THROTTLED_SEEDS: u64 = 5;
/// The maximum number of seeds tried until a disabled check causes a violation.
const CHECK_SEEDS: u64 = 3000;

/// A violation, and the trace.
type Report = (Option<Violation>, Vec<String>);

/// Runs `hosts` on a new cluster with one LU. Prefers a violation of the history to others.
fn simulate_hosts(seed: u64, traced: bool, hosts: impl AsyncFnOnce(Rc<Cluster>, Rc<Journal>)) -> Report {
    simulate(seed, traced, async |sim| {
        let (cluster, journal) =
            (Cluster::start(sim.clone(), Protocol::Iscsi, &[0], 1).await, Rc::<Journal>::default());
        hosts(cluster.clone(), journal.clone()).await;
        cluster.shut_down().await;
        let unexplained = history::check(&journal.entries.borrow()).err();
        let unexplained = unexplained.map(|detail| Violation { kind: Kind::History, at: sim.now(), detail });
        unexplained.or(sim.violation())
    })
}

fn run(seed: u64, traced: bool) -> Report {
    simulate_hosts(seed, traced, async |cluster, journal| {
        if seed.is_multiple_of(LONE_HOST_SEEDS) {
            return workload::lone_host(cluster, journal).await;
        }
        if seed.is_multiple_of(THROTTLED_SEEDS) {
            cluster.limit(0, bandwidth(1024 << cluster.sim.index(3)));
        }
        workload::abandoning_hosts(cluster, journal).await;
    })
}

/// A run, with its seed.
#[derive(Clone, Copy, Debug)]
enum Plan {
    Scenario(Scenario, u64),
    Faults(u64),
    Barriers(u64),
    FencedOwner(u64),
}

fn scenarios() -> impl Iterator<Item = Plan> {
    (0..SEEDS_PER_SCENARIO).flat_map(|seed| Scenario::ALL.map(|it| Plan::Scenario(it, seed)))
}

/// Returns the kind of violation that `check` prevents, and the runs that may show it.
fn search(check: Check, seeds: u64) -> (Kind, Vec<Plan>) {
    let faults = || scenarios().chain((0..seeds).map(Plan::Faults)).collect();
    match check {
        Check::Alone => (Kind::NeedlessRefusal, faults()),
        Check::ForwardedArrival | Check::StoredBarriers | Check::Mapping | Check::AddressedLu => {
            (Kind::Barrier, (0..seeds).map(Plan::Barriers).collect())
        }
        Check::FencedOwner => (Kind::Barrier, (0..seeds).map(Plan::FencedOwner).collect()),
        _ => (Kind::History, faults()),
    }
}

fn violation(plan: Plan) -> Option<Violation> {
    match plan {
        Plan::Scenario(scenario, seed) => {
            simulate_hosts(seed, false, |cluster, journal| scenario.run(seed as usize % 2, cluster, journal))
                .0
        }
        Plan::Faults(seed) => run(seed, false).0,
        Plan::Barriers(seed) => barriers::violation(seed),
        Plan::FencedOwner(seed) => barriers::violation_with_fenced_owner(seed),
    }
}

/// Runs `count` seeds, starting at `LUS_SIM_SEED`. A single seed prints its whole trace. `flag` selects the test in
/// `qa/simulate`.
pub(super) fn check_seeds(flag: &str, count: u64, run: fn(u64, bool) -> Report) {
    let first = env_number("LUS_SIM_SEED").unwrap_or(0);
    let errors = check_in_parallel(&Vec::from_iter(first..first + count), |&seed| {
        let (violation, trace) = run(seed, count == 1);
        trace.iter().for_each(|line| print_uncaptured(line));
        violation.map(|violation| format!("qa/simulate {flag} --seed {seed}: {violation}"))
    });
    assert!(errors.is_empty(), "{} of {count} runs:\n{}", errors.len(), errors.join("\n"));
}

pub(super) fn assert_same_traces(run: fn(u64, bool) -> Report) {
    for seed in 0..6 {
        let [first, second] = [(); 2].map(|()| run(seed, true).1);
        assert!(first.len() > 20 && first.len() == second.len(), "seed {seed}");
        assert_eq!(first.iter().zip(&second).find(|(a, b)| a != b), None, "seed {seed}");
    }
}

#[test]
fn hosts_see_a_valid_history_under_seeded_random_faults() {
    check_seeds("--iscsi", env_number("LUS_SIM_ISCSI_SEEDS").unwrap_or(SEEDS), run);
}

#[test]
fn same_seed_produces_the_same_trace() {
    assert_same_traces(run);
}

#[test]
fn hosts_see_a_valid_history_in_the_scenarios() {
    let errors: Vec<_> =
        scenarios().filter_map(|plan| Some(format!("{plan:?}: {}", violation(plan)?))).collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// These tests take minutes, so `tools/check --ci` leaves them to `--full`.
mod exhaustive {
    use super::*;

    /// Tries the scenarios and up to `LUS_SIM_SEARCH` seeds for each check. [`crate::nvme`] tests the writer role.
    #[test]
    fn every_disabled_check_causes_a_violation() {
        let seeds = env_number("LUS_SIM_SEARCH").unwrap_or(CHECK_SEEDS);
        let checks: Vec<_> = Check::ALL.iter().copied().filter(|check| *check != Check::Role).collect();
        let errors = check_in_parallel(&checks, |&check| {
            let (kind, plans) = search(check, seeds);
            for plan in plans {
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
}
