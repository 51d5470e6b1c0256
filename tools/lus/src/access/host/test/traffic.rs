//! Combines the daemons' records of the scratch disk. Times are milliseconds since the start of the test.

use std::collections::BTreeMap;

use lus_map::host_test::{CommandKind, HostIo, Observations};
use serde::Serialize;

use super::commands;

/// The share of each path is judged over at least this long, and at least [`WINDOW_COMMANDS`] reads and writes.
const WINDOW_MS: u64 = 5000;
const WINDOW_COMMANDS: u64 = 10;

/// Everything that the daemons have reported.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// By daemon ID and start epoch. A daemon that restarts counts from zero.
    instances: BTreeMap<(String, u64), Instance>,
}

#[derive(Debug, Default)]
struct Instance {
    /// Converts the instance's times to the test's. A report is made after its request was sent, so each request gives a
    /// lower bound, and the fastest one gives the best.
    offset_ms: Option<i64>,
    latest: Observations,
    /// The end of each busy period, by its start.
    busy_ms: BTreeMap<u64, u64>,
}

/// The number of the tested host's successful reads and writes through each daemon, up to a time.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub(super) at_ms: u64,
    pub(super) by_daemon: BTreeMap<String, u64>,
}

/// Reads and writes by the path that they took.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Split {
    /// Sent to the disk's owner.
    pub(super) direct: u64,
    /// Sent to another daemon.
    pub(super) forwarded: u64,
}

impl Instance {
    /// The I/O of `host`, or that of all hosts if the daemon is too old to tell them apart.
    fn io_of(&self, host: &str) -> HostIo {
        if let Some(hosts) = &self.latest.hosts {
            return hosts.get(host).copied().unwrap_or_default();
        }
        let number = |is_wanted: fn(CommandKind) -> bool| {
            self.latest.commands.iter().filter(|(kind, _)| is_wanted(*kind)).map(|(_, count)| count).sum()
        };
        HostIo { total: number(commands::is_good_io), writes: number(commands::is_good_write) }
    }
}

impl Traffic {
    /// Adds the report of a daemon instance, which was requested at `sent_ms`.
    pub(super) fn add(&mut self, daemon: String, up_from: u64, sent_ms: u64, report: Observations) {
        let instance = self.instances.entry((daemon, up_from)).or_default();
        instance.offset_ms = instance.offset_ms.max(sent_ms.checked_signed_diff(report.now_ms));
        instance.busy_ms.extend(report.busy_ms.iter().copied());
        instance.latest = report;
    }

    /// The number of commands of each kind, through all daemons.
    pub(super) fn commands(&self) -> BTreeMap<CommandKind, u64> {
        let mut all = BTreeMap::<_, u64>::new();
        for (kind, count) in self.instances.values().flat_map(|it| &it.latest.commands) {
            *all.entry(*kind).or_default() += count;
        }
        all
    }

    /// The number of commands that the daemons had no room to describe.
    pub(super) fn omitted(&self) -> u64 {
        self.instances.values().map(|it| it.latest.omitted).sum()
    }

    /// The number of successful writes of `host`, through all daemons.
    pub(super) fn writes_of(&self, host: &str) -> u64 {
        self.instances.values().map(|it| it.io_of(host).writes).sum()
    }

    pub(super) fn sample(&self, host: &str, at_ms: u64) -> Sample {
        let mut by_daemon = BTreeMap::<_, u64>::new();
        for ((daemon, _), instance) in &self.instances {
            *by_daemon.entry(daemon.clone()).or_default() += instance.io_of(host).total;
        }
        Sample { at_ms, by_daemon }
    }

    /// The longest time between `from_ms` and `to_ms` in which no daemon completed a read or write.
    pub(super) fn longest_pause_ms(&self, from_ms: u64, to_ms: u64) -> u64 {
        let periods = self.instances.values().flat_map(|instance| {
            let local = move |ms: &u64| ms.saturating_add_signed(instance.offset_ms.unwrap_or_default());
            instance.busy_ms.iter().map(move |(start, end)| (local(start), local(end)))
        });
        let mut periods: Vec<_> = periods.chain([(to_ms, to_ms)]).collect();
        periods.sort_unstable();
        let (mut longest, mut busy_until) = (0, from_ms);
        for (start, end) in periods {
            longest = longest.max(start.min(to_ms).saturating_sub(busy_until));
            busy_until = busy_until.max(end);
        }
        longest
    }
}

impl Sample {
    pub(super) fn total(&self) -> u64 {
        self.by_daemon.values().sum()
    }

    fn through(&self, daemon: &str) -> u64 {
        self.by_daemon.get(daemon).copied().unwrap_or_default()
    }
}

impl Split {
    /// Splits the I/O of the shortest window at the end of `samples` that is long enough to be judged.
    pub(super) fn latest(samples: &[Sample], owner: &str) -> Option<Self> {
        let last = samples.last()?;
        let since = |first: &Sample| last.total().saturating_sub(first.total());
        let first = samples
            .iter()
            .rfind(|first| last.at_ms - first.at_ms >= WINDOW_MS && since(first) >= WINDOW_COMMANDS)?;
        let direct = last.through(owner).saturating_sub(first.through(owner));
        Some(Self { direct, forwarded: since(first).saturating_sub(direct) })
    }

    /// Returns true if nine tenths went to the owner. Some hosts check their other paths with reads.
    pub(super) fn is_optimized(self) -> bool {
        self.direct >= 9 * self.forwarded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(now_ms: u64, busy_ms: &[(u64, u64)]) -> Observations {
        Observations { now_ms, busy_ms: busy_ms.to_vec(), ..Observations::default() }
    }

    #[test]
    fn pause_is_the_longest_gap_across_daemons_with_different_clocks() {
        let mut traffic = Traffic::default();
        // The clock of lus.a is 50 s ahead of the test's, and its second report is made 900 ms late.
        traffic.add("a".into(), 1, 1000, busy(51_000, &[(50_000, 51_000)]));
        traffic.add("a".into(), 1, 9000, busy(59_900, &[(50_000, 53_000)]));
        traffic.add("b".into(), 2, 9000, busy(7000, &[(0, 500), (5000, 7000)]));
        assert_eq!(traffic.longest_pause_ms(0, 9000), 4000);
        assert_eq!(traffic.longest_pause_ms(6000, 9000), 1000, "a gap counts from the first move");
        assert_eq!(traffic.longest_pause_ms(0, 5000), 2000, "and up to the last one");
        assert_eq!(traffic.longest_pause_ms(0, 20_000), 11_000, "I/O that never resumes");
    }

    #[test]
    fn commands_of_a_restarted_daemon_are_added_to_those_of_its_earlier_instance() {
        let write = CommandKind { opcode: 0x2a, action: 0, status: Some(0), sense: None };
        let report = |count| Observations { commands: vec![(write, count)], ..Observations::default() };
        let mut traffic = Traffic::default();
        for (up_from, count) in [(1, 5), (1, 7), (9, 2)] {
            traffic.add("a".into(), up_from, 0, report(count));
        }
        assert_eq!((traffic.commands()[&write], traffic.sample("web", 0).through("a")), (9, 9));
    }

    #[test]
    fn io_of_other_hosts_is_no_load() {
        let write = CommandKind { opcode: 0x2a, action: 0, status: Some(0), sense: None };
        let mut traffic = Traffic::default();
        for (daemon, host, writes) in [("a", "web", 3), ("b", "other", 50)] {
            let hosts = Some([(host.to_owned(), HostIo { total: writes + 1, writes })].into());
            let report = Observations { commands: vec![(write, writes)], hosts, ..Observations::default() };
            traffic.add(daemon.into(), 1, 0, report);
        }
        assert_eq!((traffic.writes_of("web"), traffic.sample("web", 0).total()), (3, 4));
    }

    #[test]
    fn split_needs_a_long_enough_window_and_ignores_the_time_before_it() {
        let samples = |counts: &[(u64, u64)]| -> Vec<Sample> {
            let sample = |(second, (a, b)): (u64, &(u64, u64))| Sample {
                at_ms: second * 1000,
                by_daemon: [("a".to_owned(), *a), ("b".to_owned(), *b)].into(),
            };
            (0..).zip(counts).map(sample).collect()
        };
        let follows = samples(&[(0, 0), (90, 0), (90, 50), (90, 60), (90, 70), (90, 80), (90, 90)]);
        assert_eq!(Split::latest(&follows[..5], "b"), None);
        assert!(!Split::latest(&follows[..6], "b").unwrap().is_optimized());
        assert_eq!(Split::latest(&follows, "b"), Some(Split { direct: 90, forwarded: 0 }));
        let slow: Vec<_> = (0..11).map(|count| (0, count)).collect();
        assert_eq!(Split::latest(&samples(&slow[..10]), "b"), None);
        assert!(Split::latest(&samples(&slow), "b").unwrap().is_optimized());
    }
}
