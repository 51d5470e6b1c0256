//! Detects slow RADOS operations on a shard. A scan once a second keeps this work off the I/O path.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::{Code, HealthSubject};
use lusd_common::health::HealthChecks;
use tracing::{info, warn};

use super::Shard;
use crate::slow_ops::{SlowOpScan, SlowOpState};

/// Interval between scans for slow operations.
pub const SLOW_OP_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// How long an LU must be unresponsive before a health check is raised. Long enough to ride out an OSD restart.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The LUs that one shard has marked as unresponsive, because their RADOS operations are overdue.
#[derive(Debug, Default)]
pub struct UnresponsiveLus(Vec<Arc<SlowOpState>>);

impl UnresponsiveLus {
    /// Applies a completed scan of `shard`: marks LUs as unresponsive or recovered, and raises or clears their health
    /// checks.
    fn update(&mut self, shard: usize, late: SlowOpScan, now: Instant, health: &HealthChecks) {
        for answers in self.0.drain(..) {
            if !late.0.contains_key(&answers.lu)
                && answers.record_scan(shard, None).is_none()
                && health.clear(Code::LuSilent, &HealthSubject::Lu(answers.lu))
            {
                info!(lu = %answers.name, "RADOS is responding again");
            }
        }
        for (answers, since) in late.0.into_values() {
            let since = answers.record_scan(shard, Some(since)).unwrap_or(since);
            if now.saturating_duration_since(since) >= REPORT_AFTER {
                let text = format!("{}: RADOS is not responding to an I/O operation", answers.name);
                if health.raise(Code::LuSilent, HealthSubject::Lu(answers.lu), text) {
                    warn!(lu = %answers.name, for_s = REPORT_AFTER.as_secs(), "RADOS is not responding to an I/O operation");
                }
            }
            self.0.push(answers);
        }
    }
}

impl Shard {
    /// Scans all in-flight operations for slow ones. The buffers of a slow operation stop counting against its Ceph
    /// pool's memory limit, so that other commands are not starved.
    pub(super) fn scan_slow_ops(&self, unresponsive: &mut UnresponsiveLus, now: Instant) {
        let mut late = SlowOpScan::default();
        // Skip operations on an LU that this daemon no longer owns (`permit` is `None`), since nothing waits for them.
        for (_, op) in self.ops.borrow_mut().iter_mut().filter(|(_, op)| op.permit.is_some()) {
            if late.check(&op.unit.slow_ops, &mut op.first_seen, now)
                && let Some(charge) = &mut op.charge
            {
                charge.set_aside();
            }
        }
        self.steps.scan_slow_ops(&mut late, now);
        unresponsive.update(self.index, late, now, &self.service.health_checks);
    }
}

#[cfg(test)]
mod tests {
    use lus_map::LuId;

    use super::*;

    #[test]
    fn lu_counts_as_unresponsive_while_any_operation_has_been_in_flight_for_3_s() {
        let slow_ops = Arc::new(SlowOpState::new(LuId(uuid::Uuid::from_u128(7)), "rbd/a".to_owned(), 1));
        let (begun, mut unresponsive, health) =
            (Instant::now(), UnresponsiveLus::default(), HealthChecks::default());
        let mut scan = |second: u64, in_flight: &mut [Option<Instant>]| {
            let mut late = SlowOpScan::default();
            let now = begun + Duration::from_secs(second);
            for seen in in_flight {
                late.check(&slow_ops, seen, now);
            }
            unresponsive.update(0, late, now, &health);
            slow_ops.unresponsive_since().map(|since| (since - begun).as_secs())
        };
        let mut ops = [None, None];
        assert_eq!((scan(0, &mut ops[..1]), scan(1, &mut ops[..1])), (None, None));
        assert_eq!((scan(2, &mut ops), scan(3, &mut ops), scan(4, &mut ops)), (None, Some(0), Some(0)));
        assert_eq!(scan(5, &mut ops[1..]), Some(2), "the second one is late, too");
        assert_eq!(scan(11, &mut ops[1..]), Some(2));
        assert!(health.report().troubles.is_empty());
        assert_eq!(scan(12, &mut ops[1..]), Some(2));
        assert_eq!(health.report().troubles[0].lu(), Some(slow_ops.lu));
        assert_eq!(scan(13, &mut [None]), None, "a new operation is not overdue");
        assert!(health.report().troubles.is_empty());
    }
}
