//! Raises a health check while native reads keep failing, or their fence proof does.

use std::time::Duration;

use lus_map::{Code, HealthSubject};
use lusd_common::health::HealthChecks;

use crate::counters::{Counts, Reason};
use crate::service::Service;

/// The interval at which the counters are sampled.
const SAMPLE: Duration = Duration::from_secs(5);
/// The number of samples after which failures are reported, and after which they are forgotten if nothing is read. A
/// minute is longer than Ceph needs to mark a dead OSD down.
const LASTING_SAMPLES: u32 = 12;
/// A sample is bad if at least one of this many attempted reads failed.
const FAILED_ONE_IN: u64 = 20;
/// The reasons that are neither normal operation, nor a setting, nor a state in which librbd waits too.
const FAILURES: [Reason; 7] = [
    Reason::NoMap,
    Reason::OldMap,
    Reason::ImageError,
    Reason::OsdUnreachable,
    Reason::ConnectionLost,
    Reason::PgSuspended,
    Reason::OsdError,
];

/// The bad samples since the last good one.
#[derive(Default)]
struct Streak {
    /// The number of samples since the first bad one.
    age: u32,
    /// The age and the main reason of the last bad sample.
    last: Option<(u32, Reason)>,
}

impl Streak {
    /// Adds a sample. Returns the main reason if the failures have lasted long enough.
    fn add(&mut self, before: &Counts, now: &Counts) -> Option<Reason> {
        let failures = FAILURES.map(|it| (it, now.librbd[it as usize].1 - before.librbd[it as usize].1));
        let (native, failed) = (now.native - before.native, failures.iter().map(|it| it.1).sum::<u64>());
        self.age += 1;
        if failed > 0 && failed * FAILED_ONE_IN >= native + failed {
            self.last = failures.iter().max_by_key(|it| it.1).map(|it| (self.age, it.0));
        } else if native > 0 || self.last.is_none_or(|(age, _)| self.age - age >= LASTING_SAMPLES) {
            *self = Self::default();
        }
        self.last.filter(|(age, _)| *age > LASTING_SAMPLES).map(|(_, reason)| reason)
    }
}

/// Keeps the health check up to date. Never returns.
pub(crate) async fn report(service: &Service, health_checks: &HealthChecks) {
    let (mut streak, mut before) = (Streak::default(), service.counts());
    loop {
        tokio::time::sleep(SAMPLE).await;
        let unproven = service.proof_obstacle().filter(|obstacle| obstacle.is_fault && service.is_enabled());
        let (now, diagnostics) = (service.counts(), service.diagnostics.lock());
        if !service.is_enabled() || diagnostics.is_cluster_unsupported {
            streak = Streak::default();
        }
        let finding = streak.add(&before, &now).map(|reason| {
            let error = match reason {
                Reason::NoMap | Reason::OldMap => &diagnostics.monitor_error,
                Reason::ImageError => &diagnostics.last_image_error,
                _ => &diagnostics.last_osd_error,
            };
            let error = error.as_deref().unwrap_or("the OSD map is out of date");
            (HealthSubject::Daemon, format!("native reads keep failing ({}): {error}", reason.name()))
        });
        let unproven = unproven
            .map(|it| (HealthSubject::Daemon, format!("librbd serves the reads of some OSDs. {}", it.text)));
        health_checks.replace(Code::DaemonNative, finding.or(unproven));
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn health_check_is_raised_after_a_minute_of_native_read_failures_but_not_of_normal_librbd_use() {
        let (service, checks) = (Service::new(true, 1, 1, 100), Arc::<HealthChecks>::default());
        let shared = (service.clone(), checks.clone());
        tokio::spawn(async move { report(&shared.0, &shared.1).await });
        let is_raised_after = async |seconds, native, reason| {
            for _ in 0..seconds {
                service.counters[0].count_native(native);
                service.counters[0].count_librbd(reason);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            !checks.report().troubles.is_empty()
        };
        for reason in [Reason::PoolUnsupported, Reason::ImageQos, Reason::NotConnected, Reason::RecentWrite] {
            assert!(!is_raised_after(100, 0, reason).await, "{reason:?}");
        }
        assert!(!is_raised_after(50, 5, Reason::OsdUnreachable).await);
        assert!(is_raised_after(25, 5, Reason::OsdUnreachable).await);
        assert!(!is_raised_after(15, 100, Reason::OsdUnreachable).await, "few failures");
        assert!(is_raised_after(75, 0, Reason::NoMap).await);
        assert!(is_raised_after(30, 0, Reason::ObjectAbsent).await, "no attempt has succeeded");
        assert!(!is_raised_after(45, 0, Reason::ObjectAbsent).await);
        assert!(is_raised_after(75, 0, Reason::ImageError).await);
        service.set_enabled(false);
        assert!(!is_raised_after(10, 0, Reason::Disabled).await);
        service.set_enabled(true);
        service.diagnostics.lock().is_cluster_unsupported = true;
        assert!(!is_raised_after(100, 0, Reason::NoMap).await);
    }
}
