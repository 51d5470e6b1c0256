//! A seed selects a combination and its timing. Consecutive seeds go through all combinations.

use super::{Case, Kind};
use crate::tests::{check_in_parallel, env_number};
use crate::{iscsi, nvme};

/// Without optimization, a short outage takes seconds, and a long one ten times as much.
const SAMPLE: u64 = 8;

fn check(cases: &[Case], seeds: &[u64]) {
    let errors = check_in_parallel(seeds, |&seed| {
        let case = cases[(seed % cases.len() as u64) as usize];
        let run = if case.host == Kind::LinuxOverNvme { nvme::pauses::run } else { iscsi::pauses::run };
        run(seed, case).map(|violation| format!("qa/simulate --outages --seed {seed}: {case:?}: {violation}"))
    });
    assert!(errors.is_empty(), "{} of {} runs:\n{}", errors.len(), seeds.len(), errors.join("\n"));
}

/// Runs `LUS_SIM_OUTAGE_SEEDS` seeds, but no combination twice. By default, the count grows with `LUS_SIM_SEEDS`.
#[test]
fn hosts_only_pause_in_a_sample_of_outages() {
    let (cases, first) = (Case::all(), env_number("LUS_SIM_SEED").unwrap_or(0));
    let scaled = (SAMPLE * env_number("LUS_SIM_SEEDS").unwrap_or(50)).div_ceil(50);
    let count = env_number("LUS_SIM_OUTAGE_SEEDS").unwrap_or(scaled).min(cases.len() as u64);
    check(&cases, &Vec::from_iter(first..first + count));
}

mod exhaustive {
    use super::*;

    #[test]
    fn every_host_only_pauses_in_a_long_outage() {
        let cases = Case::all();
        let last_of = |host| cases.iter().rposition(|case| case.host == host).unwrap() as u64;
        check(&cases, &Kind::ALL.map(last_of));
    }
}
