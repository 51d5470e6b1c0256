//! Runs the production data path against NVMe hosts that may give up a controller at any moment, and repeat its commands at once.
//!
//! | workload | promise |
//! |---|---|
//! | [`scenarios`], [`random`] | No change lands after a later one. See doc/internals/stale-writes.md |
//! | [`barriers`] | A command that a barrier has ended does not start, and no later command or snapshot misses it |
//! | [`equivalence`] | A forwarder gives the same results as the owner |
//!
//! After every run, no command, buffer or range lock may be left.

mod barriers;
mod command;
mod equivalence;
mod fabric;
mod host;
pub(crate) mod pauses;
mod queue;
mod random;
mod scenarios;
pub(crate) mod site;
mod world;

use std::time::Duration;

use crate::data_path::network::{Impairment, Link};
use crate::tests::env_number;

const DISKS: usize = 2;

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Delays everything that is sent on `link` in the next `ms` milliseconds until the end of that time.
fn hold(link: &Link, ms: u64) {
    let duration = Duration::from_millis(ms);
    link.impair(Impairment { duration, silence: duration, ..Impairment::default() });
}

/// Returns the seeds of a test, from `LUS_SIM_SEED` on. A test runs `of_50` seeds for every 50 of `LUS_SIM_SEEDS`.
fn seeds(of_50: u64) -> Vec<u64> {
    let first = env_number("LUS_SIM_SEED").unwrap_or(0);
    (first..first + (env_number("LUS_SIM_SEEDS").unwrap_or(50) * of_50).div_ceil(50)).collect()
}
