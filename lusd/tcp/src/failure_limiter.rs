//! Rate-limits failed authentication attempts.
//!
//! After too many failures, attempts are rejected for a while before any cryptographic computation. Failures are counted
//! per initiator name and address, and also per address alone.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Failures allowed for one initiator name at one address before rate limiting starts.
const BURST_INITIATOR: u32 = 8;
/// Failures allowed for one address before rate limiting starts. Higher, because many hosts may share an address.
const BURST_ADDRESS: u32 = 64;
/// The failure count of an initiator name drops by one each time this interval passes. This limits an attacker to 360
/// guesses an hour against a 96-bit secret.
const DECAY_INITIATOR: Duration = Duration::from_secs(10);
/// The failure count of an IP address drops by one each time this interval passes.
const DECAY_ADDRESS: Duration = Duration::from_secs(1);
/// Maximum number of tracked initiators and addresses, at about 300 bytes each. The oldest entry is evicted first.
const TRACKED_MAX: usize = 4096;

/// Rate-limits failed authentication attempts.
#[derive(Debug, Default)]
pub struct FailureLimiter {
    failures: Mutex<Failures>,
    failed: AtomicU64,
    rate_limited: AtomicU64,
}

/// Counters of failed and rate-limited logins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Logins that presented wrong credentials or none.
    pub failed: u64,
    /// Logins that were rejected without checking their credentials, because of too many earlier failures.
    pub rejected: u64,
}

impl FailureLimiter {
    /// Returns true if the initiator may attempt to authenticate, that is, it is not rate-limited.
    pub fn admits(&self, address: IpAddr, initiator: &str, now: Instant) -> bool {
        let mut failures = self.failures();
        let admits = Key::both(address, initiator).iter().all(|key| failures.level(key, now) < key.burst());
        if !admits {
            self.rate_limited.fetch_add(1, Relaxed);
        }
        admits
    }

    /// Records an authentication failure. Returns true if this failure triggers rate limiting.
    pub fn record_failure(&self, address: IpAddr, initiator: &str, now: Instant) -> bool {
        self.failed.fetch_add(1, Relaxed);
        let mut failures = self.failures();
        Key::both(address, initiator).map(|key| failures.add(key, now)).contains(&true)
    }

    /// Records a successful authentication, which clears the initiator's failure count.
    pub fn record_success(&self, address: IpAddr, initiator: &str) {
        let [own, _] = Key::both(address, initiator);
        self.failures().levels.remove(&own);
    }

    /// Returns the counters of failed and rate-limited logins.
    pub fn counters(&self) -> Counters {
        Counters { failed: self.failed.load(Relaxed), rejected: self.rate_limited.load(Relaxed) }
    }

    fn failures(&self) -> parking_lot::MutexGuard<'_, Failures> {
        self.failures.lock()
    }
}

/// Maps an address to the key that identifies its host: the IPv4 address or the IPv6 /64 prefix.
pub fn host_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        // An IPv6 host can choose any address in its /64.
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() >> 64 << 64).into()),
        v4 => v4,
    }
}

/// Key under which authentication failures are counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    address: IpAddr,
    /// Initiator name, or `None` for the count that covers the whole address.
    initiator: Option<Box<str>>,
}

impl Key {
    fn both(address: IpAddr, initiator: &str) -> [Self; 2] {
        let address = host_prefix(address);
        [Some(initiator.into()), None].map(|initiator| Self { address, initiator })
    }

    fn burst(&self) -> u32 {
        if self.initiator.is_some() { BURST_INITIATOR } else { BURST_ADDRESS }
    }

    fn decay_interval(&self) -> Duration {
        if self.initiator.is_some() { DECAY_INITIATOR } else { DECAY_ADDRESS }
    }
}

/// A count of authentication failures that decays over time. The decay has been applied up to `at`.
#[derive(Clone, Copy, Debug)]
struct Level {
    failures: u32,
    at: Instant,
}

#[derive(Debug, Default)]
struct Failures {
    levels: HashMap<Key, Level>,
}

impl Failures {
    /// Applies the decay and returns the current failure count for `key`.
    fn level(&mut self, key: &Key, now: Instant) -> u32 {
        let Some(level) = self.levels.get_mut(key) else { return 0 };
        let forgotten =
            now.saturating_duration_since(level.at).as_micros() / key.decay_interval().as_micros();
        let forgotten = u32::try_from(forgotten).unwrap_or(u32::MAX);
        level.failures = level.failures.saturating_sub(forgotten);
        level.at += key.decay_interval().saturating_mul(forgotten);
        if level.failures == 0 {
            self.levels.remove(key);
            return 0;
        }
        level.failures
    }

    /// Counts a failure. Returns true if the count has just reached the limit.
    fn add(&mut self, key: Key, now: Instant) -> bool {
        let burst = key.burst();
        let failures = self.level(&key, now) + 1;
        if failures == 1 && self.levels.len() >= TRACKED_MAX {
            let oldest = self.levels.iter().min_by_key(|(_, level)| level.at).map(|(key, _)| key.clone());
            oldest.map(|key| self.levels.remove(&key));
        }
        let level = self.levels.entry(key).or_insert(Level { failures, at: now });
        level.failures = failures.min(burst);
        failures == burst
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "iqn.2026-11.io.lus:host";

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn repeated_chap_failures_are_rate_limited() {
        let limiter = FailureLimiter::default();
        let (here, there, now) = (address("192.0.2.1"), address("192.0.2.2"), Instant::now());
        for n in 1..=BURST_INITIATOR {
            assert!(limiter.admits(here, HOST, now), "{n}");
            assert_eq!(limiter.record_failure(here, HOST, now), n == BURST_INITIATOR, "{n}");
        }
        assert!(!limiter.admits(here, HOST, now));
        assert!(!limiter.admits(address("::ffff:192.0.2.1"), HOST, now), "the same address");
        assert!(limiter.admits(here, "iqn.x", now) && limiter.admits(there, HOST, now));
        let later = now + DECAY_INITIATOR;
        assert!(limiter.admits(here, HOST, later), "one more attempt is allowed");
        assert!(limiter.record_failure(here, HOST, later));
        assert!(!limiter.admits(here, HOST, later));
        limiter.record_success(here, HOST);
        assert!(limiter.admits(here, HOST, later));
        let failed = u64::from(BURST_INITIATOR) + 1;
        assert_eq!(limiter.counters(), Counters { failed, rejected: 3 });
    }

    #[test]
    fn changing_the_initiator_name_does_not_evade_the_address_rate_limit() {
        let limiter = FailureLimiter::default();
        let now = Instant::now();
        for n in 0..BURST_ADDRESS {
            // A host can choose any address in its IPv6 /64, so the rate limit treats the whole /64 as one address.
            let address = address(&format!("2001:db8::{n:x}"));
            assert!(limiter.admits(address, &format!("iqn.{n}"), now));
            limiter.record_failure(address, &format!("iqn.{n}"), now);
        }
        assert!(!limiter.admits(address("2001:db8::ffff"), "iqn.new", now));
        assert!(limiter.admits(address("2001:db8:0:1::1"), "iqn.new", now));
        assert!(limiter.admits(address("2001:db8::1"), "iqn.new", now + DECAY_ADDRESS));
    }

    #[test]
    fn chap_failure_table_drops_its_oldest_entries_when_full() {
        let limiter = FailureLimiter::default();
        let now = Instant::now();
        // Each failure adds two entries: one for the address and one for the initiator.
        let last = u32::try_from(TRACKED_MAX).unwrap() / 2 + 128;
        for n in 0..last {
            let at = now + Duration::from_micros(n.into());
            limiter.record_failure(IpAddr::V4(n.into()), HOST, at);
        }
        let failures = limiter.failures();
        assert_eq!(failures.levels.len(), TRACKED_MAX);
        let remembered = |n: u32| failures.levels.contains_key(&Key::both(IpAddr::V4(n.into()), HOST)[0]);
        assert!(remembered(last - 1) && !remembered(0), "the oldest is forgotten first");
    }
}
