//! The time that RADOS clients get to reconnect after an outage of Ceph.
//!
//! TCP and librados retry with exponential backoff, so clients return one by one, and the later the longer the outage
//! was. The first one to return must not take the others for failed.
//!
//! A backoff delays only existing clients. A daemon whose new clients fail too is cut off, and gets no such time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::InstanceKey;
use lus_map::liveness::limits::{BACKLOG_TIMEOUT, LEASE_POLL_INTERVAL, POLL_DURATION_MAX, WATCH_TIMEOUT};
use tokio::time::Instant;

/// How long a daemon's new clients must fail while Ceph answers this daemon promptly. That is the time of several attempts.
const CUT_OFF_AFTER: Duration = Duration::from_secs(15);

/// Returns how much later than another client a healthy one may return from an outage of this length. It can be in two
/// backoffs in a row, for a monitor and for an OSD. Beyond the limit, a failover is better for hosts than a longer wait.
pub(crate) fn reconnect_time(outage: Duration) -> Duration {
    (WATCH_TIMEOUT + 2 * outage).min(BACKLOG_TIMEOUT)
}

/// Tracks which other daemons may still be reconnecting after an outage that this daemon has seen too.
#[derive(Default)]
pub(crate) struct Recovery {
    /// The daemons that were healthy at the last prompt poll.
    healthy: BTreeSet<InstanceKey>,
    /// The start of the current series of slow or failed polls.
    failing_since: Option<Instant>,
    /// From this time on, a listed watch proves a recovery. An OSD lists the watches from before the outage until they
    /// time out.
    settled: Option<Instant>,
    /// The start of the current series of prompt polls during which the monitors have answered too.
    working_since: Option<Instant>,
    /// The end of the last poll.
    polled: Option<Instant>,
    budgets: BTreeMap<InstanceKey, Budget>,
}

/// A daemon's time to reconnect. It runs while Ceph answers promptly. Further outages do not restart it, so they cannot
/// postpone a failover forever.
#[derive(Default)]
struct Budget {
    allowed: Duration,
    used: Duration,
}

impl Recovery {
    /// Records a poll of the map's watchers that ran from `asked` until `now`. Unless it has failed, `healthy` has the
    /// daemons that hold a watch and report no problem.
    pub(crate) fn record_poll(
        &mut self,
        asked: Instant,
        now: Instant,
        healthy: Option<BTreeSet<InstanceKey>>,
    ) {
        let passed = now - self.polled.replace(now).unwrap_or(asked);
        if let Some(healthy) = healthy.filter(|_| now - asked <= POLL_DURATION_MAX) {
            let is_settled = self.settled.is_none_or(|settled| asked >= settled);
            self.budgets.retain(|key, budget| {
                budget.used += passed;
                budget.used < budget.allowed && !(is_settled && healthy.contains(key))
            });
            (self.healthy, self.failing_since) = (healthy, None);
            return;
        }
        let outage = now - *self.failing_since.get_or_insert(asked);
        if outage <= POLL_DURATION_MAX {
            return;
        }
        for key in &self.healthy {
            let budget = self.budgets.entry(key.clone()).or_default();
            *budget = Budget { allowed: budget.allowed.saturating_sub(budget.used), used: Duration::ZERO };
        }
        for budget in self.budgets.values_mut() {
            budget.allowed = budget.allowed.max(reconnect_time(outage));
        }
        self.settled = Some(now + WATCH_TIMEOUT + LEASE_POLL_INTERVAL);
    }

    /// Ends the time of the daemons that are cut off. Call this after each poll. `unreachable_since` tells since when each
    /// daemon's new clients have been failing.
    pub(crate) fn record_reachability(
        &mut self,
        now: Instant,
        has_monitors: bool,
        unreachable_since: &BTreeMap<InstanceKey, Instant>,
    ) {
        let is_working = has_monitors && self.failing_since.is_none();
        self.working_since = is_working.then(|| self.working_since.unwrap_or(now));
        let Some(working_since) = self.working_since else { return };
        self.budgets.retain(|key, _| {
            unreachable_since.get(key).is_none_or(|since| now < working_since.max(*since) + CUT_OFF_AFTER)
        });
    }

    /// Returns whether a daemon was healthy before an outage, has not recovered since, and still has time for that.
    pub(crate) fn is_pending(&self, key: &InstanceKey) -> bool {
        self.budgets.contains_key(key)
    }
}
