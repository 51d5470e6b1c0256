//! Runs the production task layer, block layer and forwarder against an NVMe host that may give up a controller at any
//! moment and repeat its commands at once. See doc/internals/stale-writes.md.
//!
//! The network, the front ends, the disk and the changes of owner are simulated. The disk completes writes in any order,
//! and reports every change that lands after a later one.

mod cluster;
mod connection;
mod disk;
mod host;
mod random;
mod scenarios;
mod wire;

use std::time::Duration;

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}
