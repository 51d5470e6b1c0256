//! The causes for which a daemon needs new RADOS clients, and how it treats each.

use std::time::Duration;

use crate::map::rolling_restart::RollingRestart;

/// One row of the table.
pub(super) struct Cause {
    /// Completes "the daemon restarts because".
    pub(super) reason: &'static str,
    /// How often a new client is tried while the cause is suspected.
    pub(super) interval: Duration,
    /// The timeout of each step of that client, if it is shorter than librados's own.
    pub(super) step_timeout: Option<Duration>,
    /// How long the restart may be postponed while it would disrupt hosts.
    pub(super) deferral_max: Duration,
}

const fn cause(
    reason: &'static str,
    interval_s: u64,
    step_timeout_s: Option<u64>,
    deferral_max_s: u64,
) -> Cause {
    let step_timeout = match step_timeout_s {
        Some(seconds) => Some(Duration::from_secs(seconds)),
        None => None,
    };
    let (interval, deferral_max) = (Duration::from_secs(interval_s), Duration::from_secs(deferral_max_s));
    Cause { reason, interval, step_timeout, deferral_max }
}

/// An OSD keeps the caps that a client had when it connected. The deferral is short, because hosts wait for the LUs that
/// lack the caps. A daemon that cannot read the map does not wait for a turn.
pub(super) const CAPS: Cause = cause("its caps were updated", 15, None, 30);
/// The monitors accept the old key for longer than the deferral.
pub(super) const KEY: Cause = cause("its key was changed", 10, None, 600);
/// The clients' tickets can expire at any time, and the manager gets no reports meanwhile. No new client is tried.
pub(super) const CLOCK: Cause = cause("its clock was set back", 0, None, 30);
/// librados stops looking for a monitor once all have refused a client.
pub(super) const MONITORS: Cause = cause("it has lost the monitors", 5, Some(10), 300);
/// After a partition, a longer step would itself wait for TCP's backoff. The instance has ended, so it has no turn.
pub(super) const DECLARED_DOWN: Cause = cause("it was declared down", 1, Some(3), 0);
/// The turns are in the map, which the daemon cannot reach.
pub(super) const HUNG_READS: Cause = cause("its reads of the map hang", 3, Some(5), 0);
/// The daemons have no common map, so they cannot take turns. The daemon's own client can open the new pool.
pub(super) const NEW_POOL: Cause = cause("the map's pool was replaced", 1, None, 0);

impl Cause {
    /// Waits for this daemon's turn to restart. Returns false if `is_due` then finds that a restart no longer helps.
    pub(super) async fn take_turn<F: Future<Output = bool>>(
        &self,
        turn: &RollingRestart,
        is_due: impl Fn() -> F,
    ) -> bool {
        turn.acquire(self.deferral_max, self.reason, is_due).await
    }
}
