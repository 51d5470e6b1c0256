//! The daemon's health checks, shown by `lus health`. Every fault that is logged is also raised here until it clears.
//!
//! The checks are published in the daemon's entry in Ceph's service map, so `lus health` sees them even if the daemon
//! cannot access the pool that holds the LUS configuration.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use lus_map::health::code::{REPORTED_MAX, Report, ReportedCheck};
use lus_map::{Code, HealthSubject, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long the health check for an exhausted resource stays raised after a host was last rejected for it. Rejected
/// hosts retry within seconds, so a minute without rejections means that the shortage is over.
const FULL_EXPIRY: Duration = Duration::from_secs(60);
/// A health check is raised for a retried operation once its attempts have been failing for this long.
const FAILING_AFTER: Duration = Duration::from_secs(10);
/// The health check for a failing operation expires this long after the last failure, if no further attempt is made.
const FAILING_EXPIRY: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct RaisedCheck {
    since: Timestamp,
    text: String,
    /// When the check expires unless it is raised again. `None` if it stays until it is cleared.
    until: Option<Instant>,
    /// The time of a retried operation's first failure. Set until the failures have lasted long enough to be reported.
    first_failure: Option<Instant>,
}

/// The health checks that this daemon has raised, keyed by code and subject.
#[derive(Debug, Default)]
pub struct HealthChecks(Mutex<BTreeMap<(Code, HealthSubject), RaisedCheck>>);

impl HealthChecks {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(Code, HealthSubject), RaisedCheck>> {
        let mut all = self.0.lock();
        let now = Instant::now();
        all.retain(|_, trouble| trouble.until.is_none_or(|until| now < until));
        all
    }

    /// Raises a health check until it is cleared. `text` gives the cause, and the remedy if that differs from the
    /// code's standard one. Raising a check again keeps its start time. Returns true if the check is new or its text
    /// has changed.
    pub fn raise(&self, code: Code, about: HealthSubject, text: impl Into<String>) -> bool {
        self.upsert(code, about, text.into(), None)
    }

    /// Raises a health check that expires after `lasts`, unless it is raised again. Returns true if the check is new or
    /// its text has changed.
    pub fn raise_for(
        &self,
        lasts: Duration,
        code: Code,
        about: HealthSubject,
        text: impl Into<String>,
    ) -> bool {
        self.upsert(code, about, text.into(), Some(Instant::now() + lasts))
    }

    /// Reports that hosts are being rejected at `portal` because a resource is exhausted. `text` names the resource.
    pub fn raise_full(&self, portal: &str, text: impl Into<String>) {
        self.raise_for(FULL_EXPIRY, Code::DaemonFull, HealthSubject::Named(portal.to_owned()), text);
    }

    /// Records one attempt of an operation that is retried. `failure` is the error text, or `None` on success, which
    /// clears the health check. The check is only reported if the failures persist.
    pub fn record_attempt(&self, code: Code, operation: &str, failure: Option<String>) {
        let (mut all, key) = (self.all(), (code, HealthSubject::Named(operation.to_owned())));
        let Some(text) = failure else {
            all.remove(&key);
            return;
        };
        let at = Instant::now();
        let first = RaisedCheck { since: now(), text: String::new(), until: None, first_failure: Some(at) };
        let trouble = all.entry(key).or_insert(first);
        (trouble.text, trouble.until) = (text, Some(at + FAILING_EXPIRY));
        trouble.first_failure.take_if(|first| at - *first >= FAILING_AFTER);
    }

    fn upsert(&self, code: Code, about: HealthSubject, text: String, until: Option<Instant>) -> bool {
        let mut all = self.all();
        match all.get_mut(&(code, about.clone())) {
            Some(trouble) => {
                trouble.until = until;
                std::mem::replace(&mut trouble.text, text) != trouble.text
            }
            None => {
                all.insert((code, about), RaisedCheck { since: now(), text, until, first_failure: None });
                true
            }
        }
    }

    /// Whether any check with this code is raised.
    pub fn is_raised(&self, code: Code) -> bool {
        self.all().keys().any(|(of, _)| *of == code)
    }

    /// Clears a health check. Returns true if it was raised.
    pub fn clear(&self, code: Code, about: &HealthSubject) -> bool {
        self.all().remove(&(code, about.clone())).is_some()
    }

    /// Clears all checks with this code, except those whose subject satisfies `lasts`.
    pub fn clear_except(&self, code: Code, lasts: impl Fn(&HealthSubject) -> bool) {
        self.all().retain(|(of, about), _| *of != code || lasts(about));
    }

    /// Replaces all checks with this code by those in `now`.
    pub fn replace(&self, code: Code, now: impl IntoIterator<Item = (HealthSubject, String)>) {
        let now: Vec<(HealthSubject, String)> = now.into_iter().collect();
        self.clear_except(code, |about| now.iter().any(|(other, _)| other == about));
        for (about, text) in now {
            self.raise(code, about, text);
        }
    }

    /// Clears all health checks about a subject, such as an LU, that no longer exists.
    pub fn forget(&self, about: &HealthSubject) {
        self.all().retain(|(_, of), _| of != about);
    }

    /// Returns the raised checks, errors first.
    pub fn report(&self) -> Report {
        let all = self.all();
        let mut health_checks: Vec<ReportedCheck> = all
            .iter()
            .filter(|(_, trouble)| trouble.first_failure.is_none())
            // The diagnosis of a hang replaces the assumption that the LU waits for RADOS.
            .filter(|((code, about), _)| {
                *code != Code::LuSilent || !all.contains_key(&(Code::LuHung, about.clone()))
            })
            .map(|((code, about), trouble)| ReportedCheck::new(*code, about, trouble.since, &trouble.text))
            .collect();
        health_checks.sort_by_key(|reported| !reported.error);
        let more = health_checks.len().saturating_sub(REPORTED_MAX);
        health_checks.truncate(REPORTED_MAX);
        Report { troubles: health_checks, more }
    }
}

fn now() -> Timestamp {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_1970.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_stay_raised_until_cleared() {
        let health_checks = HealthChecks::default();
        let pool = HealthSubject::Named("slow".into());
        assert!(health_checks.raise(Code::DaemonLog, HealthSubject::Daemon, "its disk is full"));
        assert!(
            !health_checks.raise(Code::DaemonLog, HealthSubject::Daemon, "its disk is full"),
            "unchanged"
        );
        assert!(health_checks.raise(Code::LuSilent, pool.clone(), "since a while"));
        let since = health_checks.report().troubles[1].since;
        assert!(health_checks.raise(Code::DaemonLog, HealthSubject::Daemon, "its folder is gone"));
        let report = health_checks.report();
        assert_eq!(
            report.troubles.iter().map(|one| one.text.as_str()).collect::<Vec<_>>(),
            ["since a while", "its folder is gone"]
        );
        assert_eq!(report.troubles[1].since, since, "a new text keeps the start time");
        assert!(
            health_checks.clear(Code::DaemonLog, &HealthSubject::Daemon)
                && !health_checks.clear(Code::DaemonLog, &HealthSubject::Daemon)
        );
        let named = |name: &str| HealthSubject::Named(name.into());
        health_checks
            .replace(Code::PoolFull, [(named("x"), "full".to_owned()), (named("y"), "full".to_owned())]);
        health_checks.replace(Code::PoolFull, [(named("y"), "fuller".to_owned())]);
        let left: Vec<String> = health_checks.report().troubles.into_iter().map(|one| one.text).collect();
        assert_eq!(left, ["since a while", "fuller"]);
        health_checks.clear(Code::PoolFull, &named("y"));
        health_checks.forget(&pool);
        assert_eq!(health_checks.report(), Report::default());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_limit_health_check_expires_unless_raised_again_but_ordinary_checks_stay() {
        let health_checks = HealthChecks::default();
        let reported = || health_checks.report().troubles.len();
        let full = || health_checks.raise_full("192.0.2.1:3260", "too many open files");
        full();
        tokio::time::advance(FULL_EXPIRY / 2).await;
        full();
        tokio::time::advance(FULL_EXPIRY - Duration::from_secs(1)).await;
        assert_eq!(reported(), 1, "raising it again extends the expiry");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(reported(), 0);
        health_checks.raise(Code::DaemonLog, HealthSubject::Daemon, "its disk is full");
        tokio::time::advance(FULL_EXPIRY * 2).await;
        assert_eq!(reported(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn retried_operation_raises_a_health_check_only_while_its_attempts_keep_failing() {
        let health_checks = HealthChecks::default();
        let reported = || health_checks.report().troubles.len();
        let attempt =
            |fails: bool| health_checks.record_attempt(Code::NoLeader, "lease", fails.then(String::new));
        attempt(true);
        tokio::time::advance(FAILING_AFTER).await;
        assert_eq!(reported(), 0, "a single failure");
        attempt(true);
        assert_eq!(reported(), 1);
        attempt(false);
        attempt(true);
        assert_eq!(reported(), 0, "a success starts the count again");
        tokio::time::advance(FAILING_AFTER).await;
        attempt(true);
        tokio::time::advance(FAILING_EXPIRY).await;
        assert_eq!(reported(), 0, "no longer retried");
    }

    #[test]
    fn health_report_lists_a_limited_number_of_checks_and_counts_the_rest() {
        let health_checks = HealthChecks::default();
        for n in 0..REPORTED_MAX + 7 {
            health_checks.raise(Code::PoolFull, HealthSubject::Named(n.to_string()), "full");
        }
        let report = health_checks.report();
        assert_eq!((report.troubles.len(), report.more), (REPORTED_MAX, 7));
    }
}
