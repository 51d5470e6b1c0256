//! Without optimization, 200 hosts take minutes for a long outage. So the quick tests shorten the outage or the list of hosts.

use std::time::Duration;

use super::plan::Case;
use crate::tests::env_number;

const LONG_OUTAGE: Duration = Duration::from_secs(600);

/// Prints the summary of a run, and returns it if the run has passed.
fn run(seed: u64, case: Case) -> Option<String> {
    let result = super::run(seed, case);
    let (Ok(summary) | Err(summary)) = &result;
    eprintln!("{summary}");
    result.ok()
}

/// The outage lasts until each guest with a full window has logged in again.
#[test]
fn crowd_of_busy_guests_only_pauses_in_a_short_outage() {
    run(1, Case::new(1, Duration::from_secs(35))).expect("no violation");
}

#[test]
fn small_site_only_pauses_in_a_long_outage() {
    let summary = run(0, Case::new(0, LONG_OUTAGE).with_hosts(12)).expect("no violation");
    for event in ["aborts", "resets", "inevitable timeouts", "lost with a session"] {
        assert!(
            summary.contains(event),
            "the summary lacks '{event}', so the run misses a part of the hosts' recovery"
        );
    }
}

#[test]
fn hosts_with_full_windows_are_as_fast_as_before_a_minute_after_an_outage_with_restarts() {
    let case = Case::new(1, Duration::from_secs(55)).with_large_targets().with_hosts(16);
    let results = [0, 1, 2].map(|seed| run(seed, case));
    assert!(
        results.iter().all(|summary| summary.as_ref().is_some_and(|it| it.contains("lost with a session")))
    );
}

mod exhaustive {
    use super::*;

    /// Runs `LUS_SIM_SITE_SEEDS` seeds one after the other, because each fills gigabytes of buffers. The default ones have
    /// each layout with one hung pool, and two layouts with all.
    #[test]
    fn large_site_only_pauses_in_a_long_outage() {
        let first = env_number("LUS_SIM_SEED").unwrap_or(0);
        let seeds = first..first + env_number("LUS_SIM_SITE_SEEDS").unwrap_or(6);
        let length = env_number("LUS_SIM_SITE_SECONDS").map_or(LONG_OUTAGE, Duration::from_secs);
        let failed = Vec::from_iter(seeds.filter(|seed| run(*seed, Case::new(*seed, length)).is_none()));
        assert!(
            failed.is_empty(),
            "the seeds {failed:?} have failed; qa/simulate --site --seed SEED repeats one"
        );
    }
}
