//! Current I/O load per host and LU, as reported by a daemon to `lus top`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// Maximum number of host/LU rows in one daemon's load report (about 25 KiB). The remaining rows are summed.
pub const ROWS_MAX: usize = 100;

/// The I/O that one daemon served during the last [`ms`](Self::ms) milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    /// The daemon's id.
    pub daemon: String,
    /// Length of the sampling interval in milliseconds. 0 means that the daemon had no earlier sample to compare with,
    /// so only the next report will have data.
    pub ms: u64,
    /// The busiest host/LU pairs.
    #[serde(default)]
    pub rows: Vec<Row>,
    /// Number of host/LU pairs omitted from `rows`.
    #[serde(default)]
    pub more: usize,
    /// Combined load of the omitted pairs.
    #[serde(default)]
    pub rest: Load,
    /// The IDs of the LUs to which the omitted pairs have written.
    #[serde(default)]
    pub more_written: BTreeSet<String>,
    /// A host for the ID of each LU on which a change has been waiting, or was refused.
    #[serde(default)]
    pub unfinished_changes: BTreeMap<String, String>,
    /// The busiest thread of each kind.
    #[serde(default)]
    pub threads: Vec<ThreadLoad>,
}

/// The CPU use of one thread.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadLoad {
    /// `shard`, `messenger` or `callback`.
    pub kind: String,
    /// The share of the time in which the thread ran.
    pub percent: u8,
}

/// The load that one host puts on one LU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The initiator's name.
    pub host: String,
    /// The LU's name at the time the daemon looked it up.
    pub lu: String,
    /// The LU's ID, by which `lus top` looks up the LU's current name.
    #[serde(default)]
    pub id: String,
    /// I/O counters for this host and LU.
    pub load: Load,
}

/// Counts and total latency of completed commands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Number of reads.
    pub reads: u64,
    /// Number of writes.
    pub writes: u64,
    /// Number of discards, flushes and all other commands.
    pub others: u64,
    /// Number of failed commands. These are not included in the other counts.
    pub failed: u64,
    /// Number of commands in any of these counts that change blocks. Version 1.0.0-rc.1 omits it.
    pub changes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Total latency of reads, in microseconds.
    pub read_us: u64,
    /// Total latency of writes, in microseconds.
    pub write_us: u64,
    /// Total latency of other commands, in microseconds.
    pub other_us: u64,
    /// The part of the total latency that was spent in RADOS, in microseconds.
    pub rados_us: u64,
}

impl Load {
    /// Total number of commands, including failed ones.
    pub fn commands(&self) -> u64 {
        self.reads.saturating_add(self.writes).saturating_add(self.others).saturating_add(self.failed)
    }

    /// Total latency of all commands, in microseconds.
    pub fn us(&self) -> u64 {
        self.read_us.saturating_add(self.write_us).saturating_add(self.other_us)
    }

    /// Whether a command has changed blocks, or has tried to.
    pub fn has_changes(&self) -> bool {
        self.writes > 0 || self.changes > 0
    }

    /// Whether no command completed.
    pub fn is_idle(&self) -> bool {
        self.commands() == 0
    }
}

impl AddAssign<&Self> for Load {
    fn add_assign(&mut self, other: &Self) {
        for (sum, n) in [
            (&mut self.reads, other.reads),
            (&mut self.writes, other.writes),
            (&mut self.others, other.others),
            (&mut self.failed, other.failed),
            (&mut self.changes, other.changes),
            (&mut self.read_bytes, other.read_bytes),
            (&mut self.written_bytes, other.written_bytes),
            (&mut self.read_us, other.read_us),
            (&mut self.write_us, other.write_us),
            (&mut self.other_us, other.other_us),
            (&mut self.rados_us, other.rados_us),
        ] {
            *sum = sum.saturating_add(n);
        }
    }
}

impl LoadReport {
    /// Serializes the report as JSON.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Parses a serialized report. Returns `None` if it is malformed.
    pub fn decode(sent: &[u8]) -> Option<Self> {
        serde_json::from_slice(sent).ok()
    }

    /// Stores the `max` busiest of `rows` and sums the rest. Rows are ranked by total latency, then by command count.
    pub fn set_busiest(&mut self, mut rows: Vec<Row>, max: usize) {
        rows.sort_by_key(|row| std::cmp::Reverse((row.load.us(), row.load.commands())));
        let rest = rows.split_off(max.min(rows.len()));
        (self.rows, self.more, self.rest) = (rows, rest.len(), Load::default());
        rest.iter().for_each(|row| self.rest += &row.load);
        self.more_written = rest.into_iter().filter(|row| row.load.has_changes()).map(|row| row.id).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_report_lists_the_busiest_host_and_lu_pairs_and_sums_the_load_of_the_rest() {
        let row = |reads, read_us| Row { load: Load { reads, read_us, ..Load::default() }, ..Row::default() };
        let mut busy = LoadReport::default();
        busy.set_busiest(vec![row(9, 0), row(1, 700), row(8, 0), row(2, 0)], 2);
        assert_eq!(busy.rows.iter().map(|row| row.load.reads).collect::<Vec<_>>(), [1, 9]);
        assert_eq!((busy.more, busy.rest.reads), (2, 10));
        busy.set_busiest(vec![row(1, 1)], 2);
        assert_eq!((busy.rows.len(), busy.more, busy.rest), (1, 0, Load::default()));
    }

    #[test]
    fn load_report_with_unknown_fields_is_decoded() {
        let later =
            br#"{"daemon":"a","ms":7,"colour":"red","rows":[{"host":"h","lu":"l","load":{"reads":1}}]}"#;
        let busy = LoadReport::decode(later).unwrap();
        assert_eq!((busy.rows[0].load.reads, busy.more), (1, 0));
        assert_eq!(LoadReport::decode(&busy.encode()), Some(busy));
        // Older daemons do not support the request and send these replies, which must not decode as a load report.
        assert_eq!([&b"17"[..], b"", b"a 17"].map(LoadReport::decode), [None, None, None]);
    }
}
