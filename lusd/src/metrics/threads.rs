//! The CPU time of the threads that can limit a gateway: the shards, and the two kinds of thread of librados.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use lus_map::activity::ThreadLoad;

use super::{Group, Kind, Metric, Value, row};

const THREAD: &[Metric] = &[row(
    "cpu_seconds_total",
    Kind::Counter,
    "",
    "CPU time of a shard, or of a messenger or callback thread of librados",
)];
/// The beginning of a thread's name, and its kind.
const KINDS: [(&str, &str); 3] =
    [("lus-shard-", "shard"), ("msgr-worker-", "messenger"), ("io_context_pool", "callback")];
/// Several `lus top` commands may ask at once, and a shorter sample would be noisy.
const SAMPLE_MIN: Duration = Duration::from_millis(500);

/// The CPU time in nanoseconds by kind and thread. A shard is numbered by its index, and any other thread by its ID.
type CpuTimes = BTreeMap<(&'static str, u32), u64>;

/// Reads the kernel's counters. The result is empty on a kernel without `CONFIG_SCHED_INFO`.
fn read() -> CpuTimes {
    let time = |thread: fs::DirEntry| {
        let name = fs::read_to_string(thread.path().join("comm")).ok()?;
        let (rest, kind) =
            KINDS.iter().find_map(|(prefix, kind)| Some((name.strip_prefix(prefix)?, *kind)))?;
        let number = if kind == "shard" { rest.trim().parse() } else { thread.file_name().to_str()?.parse() };
        let schedstat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some(((kind, number.ok()?), schedstat.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(time).collect()
}

pub(super) fn group() -> Group {
    let rows = read().into_iter().map(|((kind, number), nanos)| {
        (vec![("kind", kind.to_owned()), ("thread", number.to_string())], vec![Value::Nanos(nanos)])
    });
    Group { name: "lus_thread", metrics: THREAD, rows: rows.collect() }
}

/// The previous sample of `lus top`.
#[derive(Default)]
pub(super) struct Sampler {
    last: Option<(Instant, CpuTimes)>,
    loads: Vec<ThreadLoad>,
}

impl Sampler {
    /// Returns the busiest thread of each kind since the previous sample.
    pub(super) fn sample(&mut self, now: Instant) -> Vec<ThreadLoad> {
        if self.last.as_ref().is_none_or(|(time, _)| now >= *time + SAMPLE_MIN) {
            let times = read();
            self.loads = self
                .last
                .take()
                .map(|(time, before)| busiest(&before, &times, now - time))
                .unwrap_or_default();
            self.last = Some((now, times));
        }
        self.loads.clone()
    }
}

fn busiest(before: &CpuTimes, after: &CpuTimes, elapsed: Duration) -> Vec<ThreadLoad> {
    let of_kind = |(_, kind): (&str, &str)| {
        let threads = after.iter().filter(|(thread, _)| thread.0 == kind);
        let nanos = threads.filter_map(|(thread, nanos)| nanos.checked_sub(*before.get(thread)?)).max()?;
        Some(ThreadLoad {
            kind: kind.to_owned(),
            percent: (u128::from(nanos) * 100 / elapsed.as_nanos()).min(100) as u8,
        })
    };
    KINDS.into_iter().filter_map(of_kind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_thread_of_each_kind_must_be_in_both_samples() {
        let before = CpuTimes::from([(("shard", 0), 900), (("shard", 1), 0), (("callback", 7), 0)]);
        let after = CpuTimes::from([(("shard", 0), 1000), (("shard", 1), 950), (("callback", 8), 990)]);
        let expected = ThreadLoad { kind: "shard".to_owned(), percent: 95 };
        assert_eq!(busiest(&before, &after, Duration::from_nanos(1000)), [expected]);
    }

    #[test]
    fn shard_is_found_by_the_name_of_its_thread() {
        let times =
            std::thread::Builder::new().name("lus-shard-63".to_owned()).spawn(read).unwrap().join().unwrap();
        assert_eq!(times.contains_key(&("shard", 63)), fs::exists("/proc/self/schedstat").unwrap());
    }
}
