//! The commands that hosts sent and the results that they saw, and the check that some order explains them.
//!
//! Each write stores its own number, so a read names the write that it saw. In any valid order for an extent, a write
//! and its readers form one uninterrupted group. Such an order exists unless a read precedes its write, or the groups
//! precede each other in a cycle. An abandoned write that nobody read is taken not to have happened.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::disk::EXTENTS;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Written,
    /// The number in each extent.
    Read(Vec<u64>),
    /// The target said that it did not execute the command.
    Refused,
    Abandoned,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// Rises in the order of issue. The disk initially holds 0.
    pub(crate) number: u64,
    pub(crate) host: usize,
    pub(crate) session: u64,
    pub(crate) is_ordered: bool,
    pub(crate) extents: Range<usize>,
    pub(crate) outcome: Outcome,
    pub(crate) issued: Duration,
    /// The command precedes all that its host issues from this time on.
    pub(crate) ended: Duration,
    /// The same for other hosts.
    pub(crate) ended_for_others: Duration,
}

impl Entry {
    fn precedes(&self, other: &Self) -> bool {
        let ended = if self.host == other.host { self.ended } else { self.ended_for_others };
        let is_ordered = self.session == other.session && (self.is_ordered || other.is_ordered);
        self.number < other.number && (ended <= other.issued || is_ordered)
    }
}

/// Returns the reason why no order explains `history`, if so.
pub(crate) fn check(history: &[Entry]) -> Result<(), String> {
    (0..EXTENTS)
        .try_for_each(|extent| check_extent(history, extent).map_err(|why| format!("extent {extent}: {why}")))
}

fn check_extent(history: &[Entry], extent: usize) -> Result<(), String> {
    let entries = || history.iter().filter(|entry| entry.extents.contains(&extent));
    let mut groups = BTreeMap::<u64, Vec<&Entry>>::new();
    for entry in entries() {
        match &entry.outcome {
            Outcome::Written => drop(groups.entry(entry.number).or_default()),
            Outcome::Read(seen) => groups.entry(seen[extent - entry.extents.start]).or_default().push(entry),
            Outcome::Refused | Outcome::Abandoned => {}
        }
    }
    for (number, group) in groups.range_mut(1..) {
        let write = entries().find(|entry| entry.number == *number && entry.outcome != Outcome::Refused);
        let write = write.ok_or_else(|| format!("#{number} was read, but was refused or never sent"))?;
        if let Some(read) = group.iter().find(|read| read.precedes(write)) {
            return Err(format!("#{} read the later write #{number}", read.number));
        }
        group.push(write);
    }
    let precedes = |a: u64, b: u64| {
        a != b && (a == 0 || groups[&a].iter().any(|a| groups[&b].iter().any(|b| a.precedes(b))))
    };
    // Remove groups that can come first or last, until only cycles remain.
    let mut rest: Vec<u64> = groups.keys().copied().collect();
    while let Some(at) = rest
        .iter()
        .position(|a| !rest.iter().any(|b| precedes(*b, *a)) || !rest.iter().any(|b| precedes(*a, *b)))
    {
        rest.remove(at);
    }
    if rest.is_empty() { Ok(()) } else { Err(format!("no order of the writes {rest:?} explains the reads")) }
}

#[test]
fn abandoned_write_may_land_only_before_the_next_command() {
    use Outcome::{Abandoned, Refused, Written};
    let read = |number| Outcome::Read(vec![number]);
    let is_valid = |outcomes: &[Outcome]| {
        let entry = |(number, outcome): (u64, &Outcome)| Entry {
            number,
            host: 0,
            session: 0,
            is_ordered: false,
            extents: 0..1,
            outcome: outcome.clone(),
            issued: Duration::from_secs(number),
            ended: Duration::from_secs(number + 1),
            ended_for_others: Duration::MAX,
        };
        check(&(1..).zip(outcomes).map(entry).collect::<Vec<_>>()).is_ok()
    };
    assert!(is_valid(&[Abandoned, read(0), read(0)]));
    assert!(is_valid(&[Abandoned, read(1), Written, read(3)]));
    assert!(!is_valid(&[Abandoned, Written, read(1)]));
    assert!(!is_valid(&[Abandoned, read(0), read(1)]));
    assert!(!is_valid(&[Written, read(0)]));
    assert!(!is_valid(&[Refused, read(1)]));
    assert!(!is_valid(&[read(2), Written]));
}
