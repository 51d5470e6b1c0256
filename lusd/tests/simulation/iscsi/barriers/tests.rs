//! The tests: barriers under random waits, and scripts on both paths.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::{paths, workload};
use crate::data_path::cluster::Cluster;
use crate::data_path::log::Log;
use crate::data_path::{Protocol, oracle, simulate};
use crate::iscsi::tests::{assert_same_traces, check_seeds};
use crate::oracle::{Kind, Violation};
use crate::sim::{Sim, lock};
use crate::tests::{check_in_parallel, env_number};

const SEEDS: u64 = 80;
const STREAM_SEEDS: u64 = 40;
const SCRIPTS: u64 = 10;
const FENCED_OWNERS: u64 = 30;

/// Checks a run that has ended. Returns its violations, those on the disks first.
async fn judge(cluster: &Cluster, log: &Log) -> Vec<Violation> {
    cluster.check_leftovers(cluster.sim.now(), || None).await;
    let disks = cluster.shut_down().await;
    oracle::check(Protocol::Iscsi, log, &disks).into_iter().chain(cluster.sim.violation()).collect()
}

fn run(seed: u64, traced: bool) -> (Option<Violation>, Vec<String>) {
    let (violations, trace) = simulate(seed, traced, async |sim: Arc<Sim>| {
        let log = Rc::<Log>::default();
        let cluster = workload::run(sim, log.clone(), seed % 4 == 2, false).await;
        judge(&cluster, &log).await
    });
    (violations.into_iter().next(), trace)
}

pub(crate) fn violation(seed: u64) -> Option<Violation> {
    run(seed, false).0
}

pub(crate) fn violation_with_fenced_owner(seed: u64) -> Option<Violation> {
    let (violations, _) = simulate(seed, false, async |sim: Arc<Sim>| {
        let log = Rc::<Log>::default();
        let cluster = workload::run_with_fenced_owner(sim, log.clone()).await;
        judge(&cluster, &log).await
    });
    violations.into_iter().next()
}

fn compare_paths(seed: u64, traced: bool) -> (Option<Violation>, Vec<String>) {
    let [((direct, found), mut trace), ((forwarded, more), second_trace)] = [paths::OWNER, paths::FORWARDER]
        .map(|daemon| {
            simulate(seed, traced, async |sim: Arc<Sim>| {
                let log = Rc::<Log>::default();
                let (cluster, seen) = paths::run(seed, daemon, sim, log.clone()).await;
                (seen, judge(&cluster, &log).await)
            })
        });
    trace.extend(second_trace);
    let difference = paths::first_difference(&direct, &forwarded).map(|at| (at, &direct[at], &forwarded[at]));
    let difference = difference.map(|(index, (step, direct), (_, forwarded))| Violation {
        kind: Kind::PathsDiffer,
        at: Duration::ZERO,
        detail: format!(
            "step {index}, {step:?}: {direct:?} at the owner, but {forwarded:?} through a forwarder"
        ),
    });
    (found.into_iter().chain(more).chain(difference).next(), trace)
}

/// Returns `LUS_SIM_BARRIER_SEEDS`, or else `default`, or more if `LUS_SIM_ISCSI_SEEDS` asks for a long run.
fn count(default: u64) -> u64 {
    /// The value of `LUS_SIM_ISCSI_SEEDS` from which the counts grow with it.
    const SCALE: u64 = 200;
    let scaled = env_number("LUS_SIM_ISCSI_SEEDS").map_or(0, |seeds| default * seeds / SCALE);
    env_number("LUS_SIM_BARRIER_SEEDS").unwrap_or(scaled.max(default))
}

#[test]
fn barriers_hold_under_seeded_random_waits() {
    check_seeds("--barriers", count(SEEDS), run);
}

#[test]
fn barriers_hold_for_the_members_of_merged_requests() {
    let merged = AtomicUsize::new(0);
    let check = |&seed: &u64| {
        let (violations, _) = simulate(seed, false, async |sim: Arc<Sim>| {
            let log = Rc::<Log>::default();
            let cluster = workload::run(sim, log.clone(), seed % 4 == 2, true).await;
            merged.fetch_add(cluster.lus.iter().filter_map(|lu| lock(&lu.disk).merged_writes).sum(), Relaxed);
            judge(&cluster, &log).await
        });
        Some(format!("seed {seed}: {}", violations.first()?))
    };
    let seeds = count(STREAM_SEEDS);
    let errors = check_in_parallel(&Vec::from_iter(0..seeds), check);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(merged.load(Relaxed) as u64 >= seeds, "only {merged:?} writes were merged");
}

#[test]
fn hosts_get_the_same_results_on_both_paths() {
    check_seeds("--paths", count(SCRIPTS), compare_paths);
}

#[test]
fn barriers_end_the_copies_of_a_fenced_owner_that_stays_up() {
    let check = |&seed: &u64| Some(format!("seed {seed}: {}", violation_with_fenced_owner(seed)?));
    let errors = check_in_parallel(&Vec::from_iter(0..count(FENCED_OWNERS)), check);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// In these scripts, an LU twice visits a daemon at which a host has an idle forwarded session.
#[test]
fn moves_repeat_no_unit_attention() {
    let (resets, preemptions) = ([155, 320, 456, 526, 533, 546, 598, 687], [572, 612, 628]);
    let check = |seed| Some(format!("qa/simulate --paths --seed {seed}: {}", compare_paths(seed, false).0?));
    let errors: Vec<_> = resets.into_iter().chain(preemptions).filter_map(check).collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// In this run, a host that was once preempted loses and regains a LUN while its copies run.
#[test]
fn mapping_a_lun_again_does_not_repeat_an_old_preemption() {
    assert_passes(428_788_381);
}

/// In this run, the next owner resets an LU while the former one still runs its copies.
#[test]
fn reset_at_another_owner_does_not_use_an_old_tas_bit() {
    assert_passes(428_789_615);
}

#[test]
fn copy_gets_a_status_after_a_reset_of_its_destination() {
    assert_passes(428_792_172);
}

/// In this run, a write gets RESERVATION CONFLICT while its last unsolicited PDU trickles in.
#[test]
fn response_waits_for_the_end_of_discarded_data() {
    assert_passes(428_788_868);
}

fn assert_passes(seed: u64) {
    assert_eq!(run(seed, false).0.map(|violation| violation.to_string()), None);
}

#[test]
fn same_seed_produces_the_same_trace() {
    assert_same_traces(run);
}
