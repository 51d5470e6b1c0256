//! The figures that a run prints.

use std::collections::BTreeMap;
use std::time::Duration;

use lusd_tasks::refusal::Refusal;

use super::Kind;
use crate::data_path::cluster::{Cluster, DAEMONS};

#[derive(Default)]
struct Hosts {
    counts: BTreeMap<&'static str, u64>,
    /// The lowest and the highest value.
    ranges: BTreeMap<&'static str, (usize, usize)>,
    /// The first violation of each sort.
    violations: BTreeMap<&'static str, String>,
}

#[derive(Default)]
pub(super) struct Summary {
    hosts: BTreeMap<Kind, Hosts>,
    /// The most bytes that each daemon has held for hosts, and for other daemons.
    pub(super) peaks: [[usize; 2]; DAEMONS],
}

impl Summary {
    pub(super) fn count(&mut self, kind: Kind, event: &'static str) {
        *self.hosts.entry(kind).or_default().counts.entry(event).or_default() += 1;
    }

    pub(super) fn observe(&mut self, kind: Kind, name: &'static str, value: usize) {
        let range = self.hosts.entry(kind).or_default().ranges.entry(name).or_insert((value, value));
        *range = (range.0.min(value), range.1.max(value));
    }

    pub(super) fn violate(&mut self, kind: Kind, sort: &'static str, at: Duration, text: &str) {
        self.count(kind, sort);
        self.hosts
            .entry(kind)
            .or_default()
            .violations
            .entry(sort)
            .or_insert_with(|| format!("at {at:?}: {text}"));
    }

    pub(super) fn render(&self, cluster: &Cluster) -> String {
        let mut lines = Vec::new();
        for (kind, hosts) in &self.hosts {
            let counts = hosts.counts.iter().map(|(event, count)| format!("{event} {count}"));
            lines.push(format!("  {kind:?}: {}", Vec::from_iter(counts).join(", ")));
            let ranges = hosts.ranges.iter().map(|(name, (low, high))| format!("{name} {low} to {high}"));
            lines.push(format!("    {}", Vec::from_iter(ranges).join(", ")));
            lines.extend(hosts.violations.values().map(|text| format!("    {text}")));
        }
        for (index, daemon) in cluster.daemons.iter().enumerate() {
            let [hosts, peers] = self.peaks[index].map(|bytes| bytes >> 20);
            let counts =
                Refusal::ALL.iter().map(|reason| (reason.row().0, daemon.tasks.refusals.count(*reason)));
            let refusals = BTreeMap::from_iter(counts.filter(|(_, count)| *count > 0));
            lines.push(format!(
                "  daemon {index}: peak {hosts} MiB for hosts, {peers} MiB for peers; refusals {refusals:?}"
            ));
        }
        lines.join("\n")
    }
}
