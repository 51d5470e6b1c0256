//! The cluster summary that the leader publishes in its status in Ceph's service map.
//!
//! The Ceph manager cannot read the LUS map. Its `lus` module (tools/mgr/lus) relies on this summary and on each
//! daemon's own [health report](crate::health::code).

use std::collections::HashMap;

use serde::Serialize;

use crate::health::assemble::superseded_by;
use crate::health::code::shortened;
use crate::health::{HealthCheck, Severity};
use crate::map::LusMap;
use crate::model::{DaemonInstance, InstanceState};
use crate::value::id::DaemonId;

/// Key of the JSON-encoded [`Overview`] in the leader's status in Ceph's service map.
pub const OVERVIEW_KEY: &str = "overview";
/// Maximum number of detail lines per health check in the overview. The Ceph manager keeps the lines in memory and
/// sends them to the monitors with every report.
pub const LINES_MAX: usize = 50;

/// A summary of the map and its health checks, for the Ceph manager. The size is bounded, because daemons, checks and
/// detail lines are all limited in number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Overview {
    /// The leader's term. If two daemons publish an overview, the higher term wins.
    pub term: u64,
    /// The map's epoch.
    pub epoch: u64,
    /// The pool that holds the map.
    pub pool: String,
    /// The cluster flags that are set.
    pub flags: Vec<String>,
    /// All daemons in the map.
    pub daemons: Vec<DaemonSummary>,
    /// Number of targets.
    pub num_targets: usize,
    /// Number of hosts across all targets.
    pub num_hosts: usize,
    /// Number of LUN mappings.
    pub num_luns: usize,
    /// Number of LUs.
    pub num_lus: usize,
    /// The raised health checks.
    pub checks: Vec<CheckSummary>,
}

/// One daemon's entry in the [`Overview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DaemonSummary {
    /// The daemon's ID.
    pub id: String,
    /// `up`, `down`, or `retired` after a clean shutdown.
    pub state: &'static str,
    /// The epoch at which the instance registered. A report with an older epoch is from an earlier instance.
    pub up_from: u64,
    /// The `lusd` version.
    pub version: String,
    /// The hostname of the daemon's node.
    pub hostname: String,
    /// Number of LUs assigned to the daemon.
    pub lus: usize,
}

/// A health check truncated to at most [`LINES_MAX`] detail lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckSummary {
    /// The health code.
    pub code: String,
    /// The check's severity.
    pub severity: Severity,
    /// One-line summary.
    pub summary: String,
    /// Number of detail lines before truncation.
    pub count: usize,
    /// The first detail lines.
    pub detail: Vec<String>,
    /// For each line in `detail`, the ID of the LU that the line is about, or `None`. The Ceph manager drops the line
    /// if a daemon itself reports a problem with that LU. Leaders of version 0.2 do not send this field.
    pub superseded_by: Vec<Option<String>>,
}

impl Overview {
    /// Summarizes `map`, which is stored in `pool`, together with the raised health checks `found`.
    pub fn new(map: &LusMap, pool: &str, found: &[HealthCheck]) -> Self {
        let mut owned: HashMap<&DaemonId, usize> = HashMap::new();
        for placement in map.placements() {
            *owned.entry(&placement.owner).or_default() += 1;
        }
        let member = |daemon: &DaemonInstance| DaemonSummary {
            id: daemon.id.to_string(),
            state: match daemon.state {
                InstanceState::Up => "up",
                InstanceState::Down { .. } => "down",
                InstanceState::Retired { .. } => "retired",
            },
            up_from: daemon.up_from.0,
            version: daemon.version.clone(),
            hostname: daemon.hostname.clone(),
            lus: owned.get(&daemon.id).copied().unwrap_or(0),
        };
        Self {
            term: map.meta().leader_term,
            epoch: map.epoch().0,
            pool: pool.to_owned(),
            flags: map.meta().flags.iter().cloned().collect(),
            daemons: map.daemons().map(member).collect(),
            num_targets: map.targets().count(),
            num_hosts: map.all_hosts().count(),
            num_luns: map.all_luns().count(),
            num_lus: map.lus().count(),
            checks: found.iter().map(|check| CheckSummary::of(map, check)).collect(),
        }
    }
}

impl CheckSummary {
    fn of(map: &LusMap, check: &HealthCheck) -> Self {
        let lines = || check.detail.iter().take(LINES_MAX);
        Self {
            code: check.code.to_string(),
            severity: check.severity,
            summary: shortened(&check.summary).to_owned(),
            count: check.detail.len(),
            detail: lines().map(|line| shortened(&line.text).to_owned()).collect(),
            superseded_by: lines()
                .map(|line| superseded_by(map, check, line).map(|lu| lu.to_string()))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::code::{Code, TEXT_BYTES_MAX};
    use crate::health::{Detail, Subject, health};
    use crate::testing::{START, led_by, map_of, with_units, without};
    use crate::value::time::Timestamp;

    #[test]
    fn overview_json_lists_the_daemons_entity_counts_and_health_checks() {
        let map = without(&led_by(&with_units(&map_of(&["a", "b"]), 2), "a"), "b");
        let found = health(&map, [], Timestamp(START.0 + 3_600_000_000));
        let json = serde_json::to_value(Overview::new(&map, ".lus", &found)).unwrap();
        assert_eq!(
            json,
            serde_json::json!({
                "term": 1, "epoch": 7, "pool": ".lus", "flags": [],
                "daemons": [
                    {"id": "a", "state": "up", "up_from": 2, "version": "1", "hostname": "host", "lus": 2},
                    {"id": "b", "state": "down", "up_from": 3, "version": "1", "hostname": "host", "lus": 0},
                ],
                "num_targets": 0, "num_hosts": 0, "num_luns": 0, "num_lus": 2,
                "checks": [{
                    "code": "LUS_DAEMON_DOWN", "severity": "HEALTH_WARN", "summary": "1 daemon is down",
                    "count": 1, "detail": ["lus.b is down since epoch 7; start it, or remove it permanently: lus daemon rm b"],
                    "superseded_by": [null],
                }],
            })
        );
    }

    #[test]
    fn overview_limits_the_number_and_length_of_detail_lines() {
        let lines = vec![Detail::new(Subject::Cluster, "é".repeat(TEXT_BYTES_MAX)); LINES_MAX + 3];
        let check = HealthCheck::from_details(Code::LuNoOwner, lines).unwrap();
        let overview = Overview::new(&map_of(&["a"]), ".lus", &[check]);
        let brief = &overview.checks[0];
        assert_eq!((brief.count, brief.detail.len()), (LINES_MAX + 3, LINES_MAX));
        assert!(brief.detail.iter().all(|line| line.len() <= TEXT_BYTES_MAX));
    }
}
