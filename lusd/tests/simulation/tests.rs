//! The tests: random seeds, a fault at every step, and each safety rule disabled in turn.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crate::fault::Profile;
use crate::many;
use crate::oracle::Kind;
use crate::rules::Rule;
use crate::run::{Outcome, Plan, Scenario, run};
use crate::sim::{Case, lock};
use crate::world::ProcessFault;

/// The default number of seeds. `tools/check --full` and `qa/simulate` run more.
const SEEDS: u64 = 50;
/// For this many seeds with few daemons, one with many daemons runs, unless `LUS_SIM_MANY_SEEDS` gives their number.
const SEEDS_PER_MANY_DAEMONS_SEED: u64 = 7;
/// The minimum number of runs for which the test checks that each [`Case`] occurred often enough.
const RUNS_FOR_CASES: usize = 200;
/// On average, each [`Case`] must occur at least once per this many seeds.
const SEEDS_PER_CASE: u64 = 20;
/// The maximum number of seeds tried until a disabled safety rule causes an invariant violation.
const RULE_SEEDS: u64 = 40;
/// The maximum number of seeds tried until a run reaches a given fault injection step.
const STEP_SEEDS: u64 = 40;
/// Interval between printed counts of finished and failed runs.
const PROGRESS: Duration = Duration::from_secs(10);
/// The number of trace lines shown for a failed run.
const TRACE_LINES: usize = 60;

/// The fault injection steps. Most come in pairs, before and after a RADOS call.
const STEPS: &[&str] = &[
    "create",
    "created",
    "fence",
    "fenced",
    "osdmap",
    "osdmap seen",
    "claim",
    "claimed",
    "open",
    "opened",
    "break",
    "broken",
    "acquire",
    "acquired",
    "owner?",
    "owner",
    "submit",
    "forward",
    "forwarded",
    "reserve",
    "reserved",
    "announce",
    "announced",
    "release",
    "released",
    "unlock",
    "unlocked",
    "close",
    "closed",
    "lose",
    "lost",
    "connect",
    "connected",
    "map:write",
    "map:written",
];

/// Reads a number from an environment variable.
pub(crate) fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// The number of parallel runs.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Prints to stderr, bypassing the test harness's output capture.
pub(crate) fn print_uncaptured(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// The combined results of several runs.
#[derive(Default)]
struct Totals {
    /// Descriptions of the failed runs, each with the end of its trace.
    failed: Vec<String>,
    acked_writes: u64,
    verdicts: u64,
    cases: BTreeMap<Case, u64>,
}

/// Runs all plans, on a few threads.
fn run_all(plans: &[Plan]) -> Totals {
    let (next, done) = (AtomicU64::new(0), AtomicU64::new(0));
    let totals = Mutex::new(Totals::default());
    let begun = Instant::now();
    let last_report = Mutex::new(begun);
    std::thread::scope(|scope| {
        for _ in 0..threads() {
            scope.spawn(|| {
                while let Some(plan) = plans.get(next.fetch_add(1, SeqCst) as usize) {
                    let outcome = run(*plan);
                    let failed = outcome.violation.is_some().then(|| describe(*plan));
                    let failed = {
                        let mut totals = lock(&totals);
                        totals.failed.extend(failed);
                        totals.acked_writes += outcome.acked_writes;
                        totals.verdicts += u64::from(outcome.verdicts);
                        for (case, count) in outcome.cases {
                            *totals.cases.entry(case).or_default() += count;
                        }
                        totals.failed.len()
                    };
                    let done = done.fetch_add(1, SeqCst) + 1;
                    let mut last_report = lock(&last_report);
                    if last_report.elapsed() >= PROGRESS {
                        *last_report = Instant::now();
                        let all = plans.len();
                        print_uncaptured(&format!(
                            "{done} of {all} runs in {} s, {failed} failed",
                            begun.elapsed().as_secs()
                        ));
                    }
                }
            });
        }
    });
    totals.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Repeats a failed run with tracing, and describes the failure.
fn describe(plan: Plan) -> String {
    let again = run(Plan { traced: true, ..plan });
    let from = again.trace.len().saturating_sub(TRACE_LINES);
    let found = again.violation.map(|violation| violation.to_string()).unwrap_or_default();
    format!("{plan:?}: {found}\n  {}", again.trace[from..].join("\n  "))
}

fn assert_all_pass(plans: &[Plan]) {
    let Totals { failed, acked_writes, verdicts, cases } = run_all(plans);
    let (runs, bad) = (plans.len(), failed.len());
    print_uncaptured(&format!(
        "{runs} runs, {bad} failed; {acked_writes} writes acknowledged, {verdicts} daemons declared down; {cases:?}"
    ));
    assert!(failed.is_empty(), "{bad} of {runs} runs:\n{}", failed.join("\n"));
    assert!(
        acked_writes > 0 && (verdicts > 0 || runs < 20),
        "the runs had no acknowledged write or no down verdict"
    );
    for case in Case::ALL {
        let count = cases.get(&case).copied().unwrap_or(0);
        assert!(
            count >= runs as u64 / SEEDS_PER_CASE || runs < RUNS_FOR_CASES,
            "{case:?}: {count} in {runs} runs"
        );
    }
}

/// Runs `count` seeds, starting at `LUS_SIM_SEED`. A single seed prints its whole trace.
fn assert_seeds_pass(count: u64, plan: fn(u64) -> Plan) {
    let from = env_number("LUS_SIM_SEED").unwrap_or(0);
    if count == 1 {
        let Outcome { violation, trace, .. } = run(Plan { traced: true, ..plan(from) });
        trace.iter().for_each(|line| print_uncaptured(line));
        assert!(violation.is_none(), "seed {from}: {}", violation.map(|f| f.to_string()).unwrap_or_default());
        return;
    }
    assert_all_pass(&(from..from + count).map(plan).collect::<Vec<_>>());
}

fn few_daemons(seed: u64) -> Plan {
    Plan { seed, ..Plan::default() }
}

#[test]
fn invariants_hold_under_seeded_random_faults() {
    assert_seeds_pass(env_number("LUS_SIM_SEEDS").unwrap_or(SEEDS), few_daemons);
}

#[test]
fn invariants_hold_with_many_daemons() {
    let share = env_number("LUS_SIM_SEEDS").unwrap_or(SEEDS).div_ceil(SEEDS_PER_MANY_DAEMONS_SEED);
    assert_seeds_pass(env_number("LUS_SIM_MANY_SEEDS").unwrap_or(share), many::plan);
}

#[test]
fn same_seed_produces_the_same_trace() {
    for plan in [2, 3, 4, 8, 9].map(few_daemons).into_iter().chain([many::plan(3)]) {
        let trace = || run(Plan { traced: true, ..plan }).trace;
        let (first, second) = (trace(), trace());
        assert!(first.len() > 20, "{plan:?}: the trace is too short: {first:?}");
        let differs = first.iter().zip(&second).position(|(a, b)| a != b);
        assert_eq!(differs.map(|at| (&first[at], &second[at])), None, "{plan:?}");
        assert_eq!(first.len(), second.len());
    }
}

/// Tries seeds until one reaches `step`. Returns an error message if a run fails or none reaches the step.
fn at_step(step: &'static str, process_fault: ProcessFault) -> Option<String> {
    for seed in 0..STEP_SEEDS {
        let scenario = Scenario::Step(step, process_fault);
        let plan = Plan { seed, profile: Some(Profile::Faults), scenario, ..Plan::default() };
        let outcome = run(plan);
        if outcome.violation.is_some() {
            return Some(describe(plan));
        }
        if outcome.reached {
            return None;
        }
    }
    Some(format!("no run reaches the step {step}"))
}

#[test]
fn invariants_hold_if_a_forwarder_is_cut_off_during_a_write() {
    assert_eq!(at_step("forward", ISOLATE), None);
}

/// A crash with a quick restart.
const CRASH: ProcessFault = ProcessFault::Crash { restart: Duration::from_millis(300) };
/// Pauses a daemon for 9 s, which is long enough to cause a failover.
const STOP: ProcessFault = ProcessFault::Stop { time: Duration::from_secs(9) };
const ISOLATE: ProcessFault = ProcessFault::Isolate { time: Duration::from_secs(12) };
/// The duration of a stall that slightly exceeds a host's command timeout.
const STUCK: Duration = Duration::from_millis(6300);

/// A rule to disable, or several redundant ones, and a scenario that must then violate an invariant.
struct RuleTest {
    disabled: &'static [Rule],
    profile: Profile,
    scenario: Scenario,
    /// The test passes if the first invariant violation is of one of these kinds.
    kinds: &'static [Kind],
}

const fn fault(disabled: &'static [Rule], scenario: Scenario, kinds: &'static [Kind]) -> RuleTest {
    RuleTest { disabled, profile: Profile::Faults, scenario, kinds }
}

const fn tolerable(disabled: &'static [Rule], scenario: Scenario) -> RuleTest {
    RuleTest {
        disabled,
        profile: Profile::Tolerable,
        scenario,
        kinds: &[Kind::InvalidVerdict, Kind::NeedlessVerdict],
    }
}

const IN_FLIGHT: Scenario = Scenario::Step("submit", STOP);
/// Pauses an owner for 9 s between releasing the LU's record and releasing its lock.
const UNLOCKING: Scenario = Scenario::Step("released", STOP);

/// One test for each safety rule. Five rules of the failure detector have no test here, because disabling them caused
/// no violation in any run tried: `keep_last`, `only_while_up`, `skip_new`, `two_polls` and `spaced_polls`.
/// `lus_map::liveness::watchers` describes and tests those five.
const RULE_TESTS: &[RuleTest] = &[
    fault(&[Rule::RecordBeforeOpen], Scenario::DuplicateDaemon, &[Kind::UnrecordedClient]),
    fault(&[Rule::FenceBeforeRemoval], Scenario::Unlock, &[Kind::RemovedUnfenced]),
    fault(&[Rule::InheritUnfenced], Scenario::DuplicateDaemon, &[Kind::RemovedUnfenced]),
    fault(&[Rule::SupersededEnds], Scenario::DuplicateDaemon, &[Kind::Liveness]),
    fault(
        &[Rule::FenceIfUnlocked],
        Scenario::Step("acquire", CRASH),
        &[Kind::RemovedUnfenced, Kind::TakenUnfenced],
    ),
    fault(&[Rule::FenceReleasingOwner], UNLOCKING, &[Kind::BrokenUnfenced]),
    RuleTest {
        disabled: &[Rule::HolderAwaited],
        profile: Profile::MovesOnly,
        scenario: Scenario::Slow,
        kinds: &[Kind::NeedlessFence],
    },
    fault(
        &[Rule::FenceRecordedHolder],
        Scenario::Foreign,
        &[Kind::RemovedUnfenced, Kind::TakenUnfenced, Kind::Foreign],
    ),
    fault(&[Rule::ForeignLeftAlone], Scenario::Foreign, &[Kind::Foreign]),
    fault(&[Rule::Fence], IN_FLIGHT, &[Kind::RemovedUnfenced, Kind::TakenUnfenced]),
    fault(&[Rule::LongExpiry], IN_FLIGHT, &[Kind::RemovedUnfenced, Kind::TakenUnfenced]),
    fault(
        &[Rule::FencesKept],
        Scenario::BlocklistCleared,
        &[Kind::LostWrite, Kind::EpochRegression, Kind::StaleRead],
    ),
    // The old owner resumes just after hosts have failed over, before every OSD knows of the fence.
    fault(
        &[Rule::MapAwaited],
        Scenario::InFlight(STUCK),
        &[Kind::LostWrite, Kind::EpochRegression, Kind::StaleRead],
    ),
    fault(&[Rule::EpochRaised], IN_FLIGHT, &[Kind::Record]),
    fault(&[Rule::FenceFirst], IN_FLIGHT, &[Kind::BrokenUnfenced]),
    fault(&[Rule::OwnershipChecked], Scenario::Unlock, &[Kind::Unlocked]),
    fault(&[Rule::RecordCompared], Scenario::Unanswered, &[Kind::Record]),
    fault(&[Rule::Drained], Scenario::Slow, &[Kind::ReleasedInFlight]),
    fault(&[Rule::ForwardOnce], Scenario::Step("forwarded", CRASH), &[Kind::DuplicateWrite]),
    fault(&[Rule::PortalEpoch], Scenario::PortalLeavesForwarder, &[Kind::LostWrite]),
    fault(&[Rule::PortalMapRead], Scenario::PortalLeavesNextOwner, &[Kind::LostWrite]),
    fault(&[Rule::ReservationsKept], Scenario::Slow, &[Kind::Reservations]),
    fault(&[Rule::ReservationsChecked], IN_FLIGHT, &[Kind::Reservations]),
    fault(&[Rule::Term], Scenario::Leader, &[Kind::Term]),
    fault(&[Rule::Term], Scenario::ReplacedLeader, &[Kind::Term]),
    tolerable(&[Rule::DetectorHeard], Scenario::HiddenWatches),
    fault(&[Rule::DetectorNoFailover], Scenario::NoFailover, &[Kind::InvalidVerdict]),
    tolerable(&[Rule::LinkMajority], Scenario::Partitioned),
    tolerable(&[Rule::LinkMajority, Rule::LinkProbe], Scenario::Partitioned),
    tolerable(&[Rule::LinkGrace], Scenario::Isolated),
    tolerable(&[Rule::LinkOrderlyClose], Scenario::Rejected),
    // Under `DetectorOwnWatch`, a daemon ignores a list of the map's watchers that lacks its own watch. That hides the
    // effect of disabling some other rules, so their tests disable `DetectorOwnWatch` too.
    tolerable(&[Rule::DetectorOwnWatch, Rule::DetectorFailedPoll], Scenario::Stall),
    tolerable(&[Rule::DetectorGap], Scenario::Pause),
    tolerable(&[Rule::DetectorGrace], Scenario::Pause),
    tolerable(&[Rule::DetectorOwnWatch, Rule::DetectorGap, Rule::DetectorSlowPoll], Scenario::Stall),
    fault(
        &[Rule::DetectorOwnWatch, Rule::DetectorSkipSelf],
        Scenario::ShardStall(STUCK),
        &[Kind::InvalidVerdict],
    ),
];

impl RuleTest {
    fn plan(&self, seed: u64) -> Plan {
        let Self { disabled, profile, scenario, .. } = *self;
        Plan { seed, disabled, profile: Some(profile), scenario, ..Plan::default() }
    }

    /// Tries up to `seeds` seeds. Returns an error message if none violates an invariant, or if the first violation is
    /// of an unexpected kind.
    fn check_detected(&self, seeds: u64, many_daemons: bool) -> Option<String> {
        for seed in 0..seeds {
            if let Some(violation) = run(Plan { many_daemons, ..self.plan(seed) }).violation {
                let message = format!("{:?}, seed {seed}: {violation}", self.disabled);
                print_uncaptured(&message);
                return (!self.kinds.contains(&violation.kind)).then_some(message);
            }
        }
        Some(format!("{:?}: no violation in {seeds} seeds", self.disabled))
    }
}

/// Checks all items in parallel, and returns the error messages.
pub(crate) fn check_in_parallel<T: Sync>(
    all: &[T],
    check: impl Fn(&T) -> Option<String> + Sync,
) -> Vec<String> {
    let next = AtomicU64::new(0);
    let errors = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads() {
            scope.spawn(|| {
                while let Some(one) = all.get(next.fetch_add(1, SeqCst) as usize) {
                    let found = check(one);
                    lock(&errors).extend(found);
                }
            });
        }
    });
    errors.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// These tests take minutes, so `tools/check --ci` leaves them to `--full`.
mod exhaustive {
    use super::*;

    /// Injects `process_fault` at each step in a separate run, and asserts that no invariant is violated.
    fn at_every_step(process_fault: ProcessFault) {
        let errors = check_in_parallel(STEPS, |step| at_step(step, process_fault));
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    #[test]
    fn invariants_hold_with_a_crash_at_every_step() {
        at_every_step(CRASH);
    }

    #[test]
    fn invariants_hold_with_a_daemon_paused_at_every_step() {
        at_every_step(STOP);
    }

    /// Returns the rule tests whose scenario has `LUS_SIM_SCENARIO` in its name, by default all.
    fn selected_rule_tests() -> Vec<&'static RuleTest> {
        let wanted = std::env::var("LUS_SIM_SCENARIO").unwrap_or_default();
        let selected: Vec<_> =
            RULE_TESTS.iter().filter(|test| format!("{:?}", test.scenario).contains(&wanted)).collect();
        assert!(!selected.is_empty(), "no scenario matches {wanted}");
        selected
    }

    /// Tries up to `LUS_SIM_SEARCH` seeds for each rule.
    fn assert_detected(rule_tests: &[&RuleTest], many_daemons: bool) {
        let seeds = env_number("LUS_SIM_SEARCH").unwrap_or(RULE_SEEDS);
        let errors = check_in_parallel(rule_tests, |rule_test| rule_test.check_detected(seeds, many_daemons));
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    #[test]
    fn every_disabled_rule_causes_an_invariant_violation() {
        assert_detected(&selected_rule_tests(), false);
    }

    #[test]
    fn every_disabled_rule_causes_an_invariant_violation_with_many_daemons() {
        let mut rule_tests = selected_rule_tests();
        // The rule of `Rejected` applies only to two daemons. In `Leader`, many daemons declare the leader down at once.
        rule_tests.retain(|rule_test| !matches!(rule_test.scenario, Scenario::Rejected | Scenario::Leader));
        assert_detected(&rule_tests, true);
    }

    /// Control test: the same scenarios pass when no rule is disabled. Rule tests that share a scenario share its run.
    fn assert_scenarios_pass(many_daemons: bool) {
        let plans = selected_rule_tests().into_iter().map(|test| Plan {
            disabled: &[],
            many_daemons,
            ..test.plan(0)
        });
        let plans: BTreeMap<String, Plan> = plans.map(|plan| (format!("{plan:?}"), plan)).collect();
        let errors = check_in_parallel(&Vec::from_iter(plans.into_values()), |plan| {
            run(*plan).violation.map(|_| describe(*plan))
        });
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    #[test]
    fn scenarios_pass_with_every_rule_enabled() {
        assert_scenarios_pass(false);
    }

    #[test]
    fn scenarios_pass_with_every_rule_enabled_and_many_daemons() {
        assert_scenarios_pass(true);
    }
}
