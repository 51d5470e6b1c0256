//! Detects hosts that send I/O over non-optimized paths although they are logged in to the LU's owner. Such hosts treat
//! all paths as equal. That works, but each forwarded command loads two daemons.
//!
//! After a failover, every host uses a non-optimized path for a few seconds, until it has rechecked its paths.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Length of the window over which a host's forwarded commands are counted.
const WINDOW: Duration = Duration::from_secs(60);
/// Number of forwarded commands per window at which a host is reported for using non-optimized paths.
const REPORT_THRESHOLD: u32 = 1000;
/// A host is no longer reported for using non-optimized paths once its count of forwarded commands has not grown for
/// this long. The count is updated in batches, which arrive every 4 s at the rate of [`REPORT_THRESHOLD`] per window.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of tracked initiators. Further ones are ignored.
const NAMES_MAX: usize = 1024;

/// Counts, per initiator, the reads and writes that other daemons forwarded here.
#[derive(Debug, Default)]
pub(crate) struct NonOptimizedPathStats(HashMap<String, Count>);

#[derive(Debug)]
struct Count {
    window_start: Instant,
    updated: Instant,
    current: u32,
    previous: u32,
}

impl Count {
    /// Starts a new window if the current one has elapsed. Returns false if both the current and the previous window
    /// are empty.
    fn rotate(&mut self, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.window_start);
        if age >= WINDOW {
            self.previous = if age < 2 * WINDOW { self.current } else { 0 };
            (self.window_start, self.current) = (now, 0);
        }
        self.previous > 0 || self.current > 0
    }
}

impl NonOptimizedPathStats {
    /// Counts `commands` forwarded commands for `initiator`.
    pub(crate) fn record(&mut self, initiator: &str, commands: u32, now: Instant) {
        if !self.0.contains_key(initiator) {
            self.0.retain(|_, count| count.rotate(now));
            if self.0.len() >= NAMES_MAX {
                return;
            }
        }
        let first = Count { window_start: now, updated: now, current: 0, previous: 0 };
        let count = self.0.entry(initiator.to_owned()).or_insert(first);
        count.rotate(now);
        count.updated = now;
        count.current = count.current.saturating_add(commands);
    }

    /// Returns the initiators whose forwarded commands reached `REPORT_THRESHOLD` in the last full window and that are
    /// still sending such commands.
    pub(crate) fn offenders(&mut self, now: Instant) -> Vec<String> {
        self.0.retain(|_, count| count.rotate(now));
        let is_active = |count: &Count| now.saturating_duration_since(count.updated) < IDLE_TIMEOUT;
        let found = self.0.iter().filter(|(_, count)| count.previous >= REPORT_THRESHOLD && is_active(count));
        found.map(|(initiator, _)| initiator.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_use_of_non_optimized_paths_is_reported() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut stats = NonOptimizedPathStats::default();
        // Three hosts use a non-optimized path: briefly after a failover, constantly, and occasionally.
        stats.record("iqn.a:short", 5000, at(0));
        for second in 0..200 {
            stats.record("iqn.a:long", 64, at(second));
            if second % 30 == 0 {
                stats.record("iqn.a:rare", 64, at(second));
            }
            let found = stats.offenders(at(second));
            assert!(found.is_empty() || second >= 60, "{found:?} after {second} s");
            assert_eq!(found.contains(&"iqn.a:long".to_owned()), second >= 60, "after {second} s");
            assert!(!found.contains(&"iqn.a:rare".to_owned()));
            assert!(!found.contains(&"iqn.a:short".to_owned()), "after {second} s");
        }
        assert!(stats.offenders(at(400)).is_empty());
    }
}
