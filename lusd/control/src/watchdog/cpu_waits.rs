//! Measures CPU starvation. A thread that waits for a CPU is slow, but not stuck.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// The total time that each thread of the process has been runnable without a CPU, by thread ID.
#[derive(Debug, Default)]
pub struct CpuWaits(BTreeMap<u32, Duration>);

impl CpuWaits {
    /// Reads the kernel's counters. The result is empty on a kernel without `CONFIG_SCHED_INFO`.
    pub fn read() -> Self {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let wait = |thread: fs::DirEntry| {
            let id = thread.file_name().to_str()?.parse().ok()?;
            Some((id, parse(&fs::read_to_string(thread.path().join("schedstat")).ok()?)?))
        };
        threads.filter_map(wait).collect()
    }

    /// The longest time that one thread has waited since `earlier`.
    pub(super) fn longest_since(&self, earlier: &Self) -> Duration {
        let waits = self.0.iter().filter_map(|(id, total)| total.checked_sub(*earlier.0.get(id)?));
        waits.max().unwrap_or_default()
    }
}

impl FromIterator<(u32, Duration)> for CpuWaits {
    fn from_iter<T: IntoIterator<Item = (u32, Duration)>>(waits: T) -> Self {
        Self(waits.into_iter().collect())
    }
}

/// Parses a thread's `schedstat`: nanoseconds on a CPU, nanoseconds in a run queue, and the number of time slices.
fn parse(schedstat: &str) -> Option<Duration> {
    schedstat.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_wait_ignores_threads_that_started_or_ended_meanwhile() {
        let waits = |threads: [(u32, &str); 3]| {
            threads.into_iter().map(|(id, text)| (id, parse(text).unwrap())).collect::<CpuWaits>()
        };
        let earlier = waits([(1, "5 900 1\n"), (2, "5 10 1\n"), (3, "5 0 1\n")]);
        let later = waits([(1, "999 920 2\n"), (2, "6 80 2\n"), (4, "5 5000 1\n")]);
        assert_eq!(later.longest_since(&earlier), Duration::from_nanos(70));
        assert_eq!(CpuWaits::default().longest_since(&earlier), Duration::ZERO);
        assert_eq!(parse("5"), None);
    }

    #[test]
    fn counters_are_read_if_the_kernel_has_them() {
        let has_counters = fs::exists("/proc/self/schedstat").unwrap();
        assert_eq!(CpuWaits::read().0.contains_key(&std::process::id()), has_counters);
    }
}
