//! Tracks hosts whose logins keep failing, for health reporting. Typical causes are a wrong CHAP secret, an initiator
//! that is not allowed, or an unknown target.
//!
//! Anyone can attempt a login, so the table is bounded per address and in total. At the per-address limit, a new entry
//! replaces the oldest entry of the same address. At the total limit, a new entry replaces the oldest entry that is
//! still below the reporting threshold.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use lusd_tasks::view::{AddressRefused, View};
use parking_lot::{Mutex, MutexGuard};

use crate::failure_limiter::host_prefix;

/// Number of failed logins after which a host is reported in a health check.
const REPORT_THRESHOLD: u32 = 3;
/// A host's entry in the table of failed logins expires after this long without another attempt: the host has logged in
/// elsewhere or stopped trying.
const EXPIRE_AFTER: Duration = Duration::from_secs(300);
/// Maximum number of (initiator, target) pairs whose failed logins are tracked per IP address. An IPv6 /64 counts as
/// one address.
const PER_ADDRESS_MAX: usize = 4;
/// Maximum total number of entries in the table of failed logins.
const HOSTS_MAX: usize = 32;

/// Bounded table of hosts whose logins were rejected recently.
#[derive(Debug, Default)]
pub struct LoginFailures(Mutex<Vec<Host>>);

/// Identifies the source and target of a login attempt.
#[derive(Clone, Copy, Debug)]
pub struct LoginAttempt<'a> {
    /// IP address of the initiator.
    pub address: IpAddr,
    /// The host's name.
    pub initiator: &'a str,
    /// Target name, or `None` for a discovery login.
    pub target: Option<&'a str>,
}

impl fmt::Display for LoginAttempt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from {} cannot ", self.initiator, self.address)?;
        match self.target {
            Some(target) => write!(f, "log in to {target}"),
            None => f.write_str("discover targets"),
        }
    }
}

/// A login that keeps failing.
#[derive(Debug)]
pub struct RecurringFailure {
    /// The host's name.
    pub initiator: String,
    /// The target's name, or `None` for a discovery login.
    pub target: Option<String>,
    /// Describes the host, its address and the target.
    pub attempt: String,
    /// The cause and the remedy.
    pub cause: String,
}

#[derive(Debug)]
struct Host {
    address: IpAddr,
    initiator: String,
    target: Option<String>,
    times: u32,
    last: Instant,
    why: String,
    /// True if an address rule refused the latest attempt.
    is_by_rule: bool,
}

impl Host {
    fn attempt(&self) -> LoginAttempt<'_> {
        LoginAttempt { address: self.address, initiator: &self.initiator, target: self.target.as_deref() }
    }

    fn is(&self, attempt: LoginAttempt<'_>) -> bool {
        self.is_at(attempt.address)
            && (self.initiator.as_str(), self.target.as_deref()) == (attempt.initiator, attempt.target)
    }

    fn is_at(&self, address: IpAddr) -> bool {
        host_prefix(self.address) == host_prefix(address)
    }
}

/// Removes and returns the least recently seen entry among those that match the predicate.
fn take_oldest(hosts: &mut Vec<Host>, evictable: impl Fn(&Host) -> bool) -> Option<Host> {
    let candidates = hosts.iter().enumerate().filter(|(_, host)| evictable(host));
    let (at, _) = candidates.min_by_key(|(_, host)| host.last)?;
    Some(hosts.remove(at))
}

impl LoginFailures {
    /// Locks the table and removes expired entries.
    fn hosts(&self, now: Instant) -> MutexGuard<'_, Vec<Host>> {
        let mut hosts = self.0.lock();
        hosts.retain(|host| now.saturating_duration_since(host.last) < EXPIRE_AFTER);
        hosts
    }

    /// Records a rejected login. `why` gives the cause and the remedy.
    pub fn record(&self, attempt: LoginAttempt<'_>, why: String, now: Instant) {
        self.count(attempt, why, false, now);
    }

    /// Records a rejected login that the host will not repeat, and reports the host at once.
    pub fn record_final(&self, attempt: LoginAttempt<'_>, why: &str, now: Instant) {
        (0..REPORT_THRESHOLD).for_each(|_| self.record(attempt, why.to_owned(), now));
    }

    fn count(&self, attempt: LoginAttempt<'_>, why: String, is_by_rule: bool, now: Instant) {
        let mut hosts = self.hosts(now);
        if let Some(host) = hosts.iter_mut().find(|host| host.is(attempt)) {
            (host.times, host.last, host.why) = (host.times.saturating_add(1), now, why);
            (host.address, host.is_by_rule) = (attempt.address, is_by_rule);
            return;
        }
        let mut times: u32 = 1;
        if hosts.iter().filter(|host| host.is_at(attempt.address)).count() >= PER_ADDRESS_MAX {
            // The new entry inherits the evicted entry's failure count. Otherwise a host that cycles through many
            // targets would never reach the reporting threshold.
            let oldest = take_oldest(&mut hosts, |host| host.is_at(attempt.address));
            times = times.saturating_add(oldest.map_or(0, |host| host.times));
        } else if hosts.len() >= HOSTS_MAX
            && take_oldest(&mut hosts, |host| host.times < REPORT_THRESHOLD).is_none()
        {
            return;
        }
        let (initiator, target) = (attempt.initiator.to_owned(), attempt.target.map(str::to_owned));
        hosts.push(Host { address: attempt.address, initiator, target, times, last: now, why, is_by_rule });
    }

    /// Records a login that an address rule has refused. The host is reported after its first attempt, because such a
    /// host usually does not retry.
    pub fn record_address(&self, attempt: LoginAttempt<'_>, refused: AddressRefused, now: Instant) {
        (0..REPORT_THRESHOLD).for_each(|_| self.count(attempt, refused.to_string(), true, now));
    }

    /// Checks the hosts that an address rule has refused against the rules in `view`, and clears the entries of those
    /// that no rule refuses any more.
    pub fn recheck_addresses(&self, view: &View) {
        self.0.lock().retain_mut(|host| {
            if !host.is_by_rule {
                return true;
            }
            let target = host.target.as_deref().and_then(|name| view.targets.get(name));
            let refused = target.and_then(|target| target.check_source(&host.initiator, host.address).err());
            refused.inspect(|refused| host.why = refused.to_string()).is_some()
        });
    }

    /// Clears the entry for a host that has logged in successfully.
    pub fn forget(&self, attempt: LoginAttempt<'_>, now: Instant) {
        self.hosts(now).retain(|host| !host.is(attempt));
    }

    /// Returns the logins that keep failing.
    pub fn recurring(&self, now: Instant) -> Vec<RecurringFailure> {
        let hosts = self.hosts(now);
        let found = hosts.iter().filter(|host| host.times >= REPORT_THRESHOLD);
        found
            .map(|host| RecurringFailure {
                initiator: host.initiator.clone(),
                target: host.target.clone(),
                attempt: host.attempt().to_string(),
                cause: host.why.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Option<&str> = Some("iqn.a:disks");

    fn login_from(last: u8, initiator: &str) -> LoginAttempt<'_> {
        LoginAttempt { address: [192, 0, 2, last].into(), initiator, target: TARGET }
    }

    #[test]
    fn three_failed_logins_are_reported_until_a_login_succeeds_or_five_minutes_pass() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let refused = LoginFailures::default();
        for n in 0..3 {
            assert!(refused.recurring(at(n)).is_empty(), "{n} failures are below the threshold");
            refused.record(login_from(1, "iqn.a:web"), format!("reason {n}"), at(n));
            refused.record(
                LoginAttempt { target: None, ..login_from(1, "iqn.a:web") },
                "x".to_owned(),
                at(n),
            );
        }
        let reported = refused.recurring(at(3));
        let RecurringFailure { attempt: description, cause: reason, .. } = &reported[0];
        assert_eq!(
            (description.as_str(), reason.as_str()),
            ("iqn.a:web from 192.0.2.1 cannot log in to iqn.a:disks", "reason 2")
        );
        assert_eq!(reported[1].attempt, "iqn.a:web from 192.0.2.1 cannot discover targets");
        refused.forget(login_from(1, "iqn.a:web"), at(4));
        assert_eq!(refused.recurring(at(4)).len(), 1);
        assert_eq!(refused.recurring(at(301)).len(), 1);
        assert!(refused.recurring(at(302)).is_empty() && refused.0.lock().is_empty());
    }

    #[test]
    fn many_names_from_one_address_do_not_push_other_hosts_out_of_the_failure_report() {
        let now = Instant::now();
        let refused = LoginFailures::default();
        let note = |attempt: LoginAttempt<'_>| {
            (0..REPORT_THRESHOLD).for_each(|_| refused.record(attempt, "no".to_owned(), now))
        };
        note(login_from(1, "iqn.a:web"));
        (0..1000).for_each(|n| note(login_from(2, &format!("iqn.a:{n}"))));
        let found = refused.recurring(now);
        assert_eq!(found.len(), 1 + PER_ADDRESS_MAX);
        assert!(found[0].attempt.starts_with("iqn.a:web "), "{found:?}");
        (3..=255).for_each(|address| note(login_from(address, "iqn.a:x")));
        assert_eq!(refused.recurring(now).len(), HOSTS_MAX);
    }

    #[test]
    fn login_failures_of_one_host_on_many_targets_are_reported_up_to_the_per_address_limit() {
        let now = Instant::now();
        let refused = LoginFailures::default();
        let targets: Vec<String> = (0..PER_ADDRESS_MAX + 1).map(|n| format!("iqn.a:{n}")).collect();
        for _ in 0..REPORT_THRESHOLD {
            for target in &targets {
                let attempt = LoginAttempt { target: Some(target), ..login_from(1, "iqn.a:web") };
                refused.record(attempt, "no".to_owned(), now);
            }
        }
        assert_eq!(refused.recurring(now).len(), PER_ADDRESS_MAX);
    }

    #[test]
    fn login_failures_from_addresses_in_one_ipv6_network_are_counted_and_cleared_together() {
        let now = Instant::now();
        let refused = LoginFailures::default();
        for n in 1..=100 {
            let address = format!("2001:db8::{n}").parse().unwrap();
            refused.record(LoginAttempt { address, ..login_from(1, "iqn.a:web") }, "no".to_owned(), now);
        }
        assert_eq!(refused.recurring(now).len(), 1);
        let address = "2001:db8::ffff".parse().unwrap();
        refused.forget(LoginAttempt { address, ..login_from(1, "iqn.a:web") }, now);
        assert!(refused.recurring(now).is_empty());
    }

    #[test]
    fn one_off_login_failures_do_not_push_recurring_ones_out_of_the_report() {
        let begun = Instant::now();
        let refused = LoginFailures::default();
        for n in 0..=255 {
            refused.record(login_from(n, "iqn.a:x"), "a slip".to_owned(), begun);
        }
        let later = begun + Duration::from_secs(1);
        (0..REPORT_THRESHOLD)
            .for_each(|_| refused.record(login_from(1, "iqn.a:web"), "no".to_owned(), later));
        assert_eq!(refused.recurring(later).len(), 1);
        assert_eq!(refused.0.lock().len(), HOSTS_MAX);
    }
}
