//! The seeds run one after the other, because the daemons of each one fill gigabytes of buffers.

use std::ops::Range;
use std::time::Duration;

use super::plan::CASES;
use crate::tests::env_number;

fn check(seeds: Range<u64>) {
    let length = Duration::from_secs(env_number("LUS_SIM_SITE_SECONDS").unwrap_or(600));
    let fails = |seed: &u64| {
        let result = super::run(*seed, length);
        let (Ok(summary) | Err(summary)) = &result;
        eprintln!("{summary}");
        result.is_err()
    };
    let failed = Vec::from_iter(seeds.filter(fails));
    assert!(failed.is_empty(), "the seeds {failed:?} have failed");
}

/// Runs `LUS_SIM_SITE_SEEDS` seeds from `LUS_SIM_SEED` on.
#[test]
fn large_site_only_pauses_in_a_long_outage() {
    let first = env_number("LUS_SIM_SEED").unwrap_or(0);
    check(first..first + env_number("LUS_SIM_SITE_SEEDS").unwrap_or(1));
}

mod exhaustive {
    use super::*;

    #[test]
    fn every_large_site_only_pauses_in_a_long_outage() {
        check(1..CASES);
    }
}
