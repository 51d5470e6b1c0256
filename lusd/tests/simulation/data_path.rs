//! The world of the [`crate::iscsi`] and [`crate::nvme`] hosts. They exchange only bytes with its daemons.
//!
//! ```text
//!   hosts ══ network ══► cluster: front ends, task layer, forwarder, shards (production) ─► disk
//!     │                                                                                      │
//!     └─ commands, statuses and barriers ─► log ─► oracle, history ◄──────── steps ──────────┘
//! ```

pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod oracle;
mod thread;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::sim::Sim;

/// The shortest timeout of an iSCSI host that the manual allows.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// No run takes this much simulated time.
const RUN_TIMEOUT: Duration = Duration::from_secs(1000);

/// The protocol of the hosts of a run. A disk cannot be mapped by both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Iscsi,
    Nvme,
    /// Each host has [its own disks](cluster::OwnDisks), with the extents of NVMe hosts.
    Both,
}

/// Runs `world` on a simulated clock. Returns its result and the trace.
pub(crate) fn simulate<T>(
    seed: u64,
    traced: bool,
    world: impl AsyncFnOnce(Arc<Sim>) -> T,
) -> (T, Vec<String>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _context = runtime.enter();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let sim = Sim::new(seed, &[], traced);
        let result = timeout(RUN_TIMEOUT, world(sim.clone())).await;
        let Ok(result) = result else {
            panic!("seed {seed} hangs, violation: {:?}\n{}", sim.violation(), sim.trace().join("\n"))
        };
        (result, sim.trace())
    })
}
