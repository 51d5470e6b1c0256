//! Snapshot schedules: when a snapshot is due, and when a schedule has fallen behind.
//!
//! Time is divided into slots of the schedule's interval, counted from the Unix epoch, so an hourly schedule runs on
//! the hour and a daily one at midnight UTC. Each slot gets one snapshot. Missed slots are not made up.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::Serialize;

use crate::value::id::{GroupName, InvalidName, LuId};
use crate::value::interval::Interval;
use crate::value::time::Timestamp;

/// Maximum number of snapshots that one schedule keeps. The kernel's RBD client cannot map an image with more than 510.
pub const KEEP_MAX: u32 = 500;
/// A snapshot may be late by the schedule's interval, within these limits, before the schedule counts as behind.
const GRACE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(600));

/// The disk or disk group that a snapshot or a schedule covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotScope {
    /// All members of a disk group.
    Group(GroupName),
    /// A single LU.
    Lu(LuId),
}

/// The stored form: `group:NAME` or `lu:ID`.
impl fmt::Display for SnapshotScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(name) => write!(f, "group:{name}"),
            Self::Lu(id) => write!(f, "lu:{id}"),
        }
    }
}

impl FromStr for SnapshotScope {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match text.split_once(':') {
            Some(("group", name)) => name.parse().map(Self::Group),
            Some(("lu", id)) => id.parse().map(Self::Lu),
            _ => Err(InvalidName::new("snapshot scope", text, "the form is group:NAME or lu:ID")),
        }
    }
}

/// Identifies a schedule. A disk or group has at most one schedule for each interval.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScheduleKey {
    /// The disk or group.
    pub scope: SnapshotScope,
    /// The interval.
    pub every: Interval,
}

/// A schedule that takes a snapshot in each interval, and keeps the newest ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Schedule {
    /// The lowest writer level (map format version) that may modify this entry.
    #[serde(skip)]
    pub min_writer: u32,
    /// The disk or group.
    #[serde(flatten)]
    pub scope: SnapshotScope,
    /// The interval.
    pub every: Interval,
    /// The number of snapshots to keep, 1 to [`KEEP_MAX`].
    pub keep: u32,
    /// When the schedule was added. Its snapshots carry this time, so that a later schedule with the same key does not
    /// remove them.
    pub created: Timestamp,
}

impl Schedule {
    /// The schedule's key in the map.
    pub fn key(&self) -> ScheduleKey {
        ScheduleKey { scope: self.scope.clone(), every: self.every }
    }

    /// When the next snapshot is due, given the time of the `last` one. A snapshot that is dated after the next slot
    /// was taken by a daemon with a wrong clock, and does not delay the schedule.
    pub fn due(&self, last: Option<Timestamp>, now: Timestamp) -> Timestamp {
        let every = u64::from(self.every.seconds()) * 1_000_000;
        let slot = |time: Timestamp| time.0 / every;
        match last {
            None => self.created.min(now),
            Some(last) if slot(last) > slot(now) + 1 => Timestamp(slot(now) * every),
            Some(last) => Timestamp((slot(last) + 1).saturating_mul(every)),
        }
    }

    /// Whether the snapshot after the `last` one is overdue by more than the grace period.
    pub fn is_behind(&self, last: Option<Timestamp>, now: Timestamp) -> bool {
        let due = self.due(last, now);
        now > due && now.distance(due) > self.every.duration().clamp(GRACE.0, GRACE.1)
    }

    /// The name of the snapshot taken at `now`, such as `auto-1h-20261121T030000Z`.
    pub fn snapshot_name(&self, now: Timestamp) -> String {
        format!("auto-{}-{}", self.every, now.compact())
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "schedule {} every {} keep {}", self.scope, self.every, self.keep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-11-21T03:00:00Z plus the given number of minutes.
    fn at(minutes: u64) -> Timestamp {
        Timestamp(crate::testing::START.0 + minutes * 60_000_000)
    }

    fn hourly() -> Schedule {
        let scope = "group:db".parse().unwrap();
        Schedule { min_writer: 7, scope, every: "1h".parse().unwrap(), keep: 24, created: at(20) }
    }

    #[test]
    fn the_first_snapshot_is_due_at_once_and_later_ones_on_the_hour() {
        assert_eq!(hourly().due(None, at(21)), at(20));
        assert_eq!(hourly().due(Some(at(21)), at(22)), at(60));
        assert_eq!(hourly().due(Some(at(60)), at(61)), at(120));
        assert_eq!(hourly().snapshot_name(at(61)), "auto-1h-20261121T040100Z");
    }

    #[test]
    fn schedule_is_behind_once_a_snapshot_is_ten_minutes_overdue() {
        let behind = |last: Option<u64>, now| hourly().is_behind(last.map(at), at(now));
        assert!(!behind(None, 30) && behind(None, 31));
        assert!(!behind(Some(21), 70) && behind(Some(21), 71) && behind(Some(21), 600));
    }

    #[test]
    fn a_snapshot_from_the_future_does_not_stop_the_schedule() {
        assert_eq!(hourly().due(Some(at(100_000)), at(61)), at(60));
        assert_eq!(hourly().due(Some(at(60)), at(59)), at(120), "a small skew causes no second snapshot");
    }
}
