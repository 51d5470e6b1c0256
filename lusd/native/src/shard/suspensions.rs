//! The PGs of one OSD that get no native reads, because of the OSD's backoffs or after failures. Both outlast OSD maps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lusd_common::backoff::Backoff;
use lusd_rados::pg::PgId;

use crate::counters::Reason;

/// The pause before each new attempt, after a read was lost or failed.
pub(super) const SUSPENSION: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
/// Maximum number of backoffs on one connection. An OSD has a few hundred PGs.
const BACKOFFS_MAX: usize = 4096;

struct Failure {
    since: Instant,
    next_probe: Instant,
    pause: Backoff,
}

#[derive(Default)]
pub(super) struct Suspensions {
    /// The PG and the ID of each backoff.
    backoffs: BTreeSet<(PgId, u64)>,
    failures: BTreeMap<PgId, Failure>,
}

impl Suspensions {
    /// Decides whether a read may be sent. A failed PG gets single reads as probes, at growing intervals.
    pub(super) fn admit(&mut self, pg: PgId, now: Instant) -> Result<(), Reason> {
        if self.backoffs.range((pg, 0)..=(pg, u64::MAX)).next().is_some() {
            return Err(Reason::Backoff);
        }
        match self.failures.get_mut(&pg) {
            Some(failure) if now < failure.next_probe => return Err(Reason::PgSuspended),
            Some(failure) => failure.next_probe = now + failure.pause.step(),
            None => {}
        }
        Ok(())
    }

    pub(super) fn note_failure(&mut self, pg: PgId, now: Instant) {
        let mut pause = SUSPENSION;
        self.failures.entry(pg).or_insert(Failure { since: now, next_probe: now + pause.step(), pause });
    }

    /// Resumes a failed PG if the successful read, which was sent at `sent`, was a probe.
    pub(super) fn note_success(&mut self, pg: PgId, sent: Instant) {
        if self.failures.get(&pg).is_some_and(|failure| failure.since < sent) {
            self.failures.remove(&pg);
        }
    }

    /// Returns false if the OSD has sent too many backoffs.
    pub(super) fn begin_backoff(&mut self, pg: PgId, id: u64) -> bool {
        self.backoffs.insert((pg, id));
        self.backoffs.len() <= BACKOFFS_MAX
    }

    pub(super) fn end_backoff(&mut self, pg: PgId, id: u64) {
        self.backoffs.remove(&(pg, id));
    }

    pub(super) fn forget_backoffs(&mut self, which: impl Fn(PgId) -> bool) {
        self.backoffs.retain(|(pg, _)| !which(*pg));
    }

    pub(super) fn forget_failures(&mut self, which: impl Fn(PgId) -> bool) {
        self.failures.retain(|pg, _| !which(*pg));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PG: PgId = PgId { pool: 1, seed: 1 };

    #[test]
    fn native_reads_of_a_pg_are_refused_until_the_osd_ends_all_its_backoffs() {
        let (mut pgs, now) = (Suspensions::default(), Instant::now());
        assert!(pgs.begin_backoff(PG, 1) && pgs.begin_backoff(PG, 2));
        pgs.end_backoff(PG, 1);
        assert_eq!(pgs.admit(PG, now + Duration::from_secs(3600)), Err(Reason::Backoff));
        assert_eq!(pgs.admit(PgId { seed: 2, ..PG }, now), Ok(()));
        pgs.end_backoff(PG, 2);
        assert_eq!(pgs.admit(PG, now), Ok(()));
        assert_eq!((0..).take_while(|id| pgs.begin_backoff(PG, *id)).count(), BACKOFFS_MAX);
    }

    #[test]
    fn a_failed_pg_is_probed_at_growing_intervals_until_a_probe_succeeds() {
        let (mut pgs, start) = (Suspensions::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        pgs.note_failure(PG, start);
        pgs.note_success(PG, start);
        let probes = (0..200)
            .filter(|&second| pgs.admit(PG, at(second)).map(|()| pgs.note_failure(PG, at(second))).is_ok());
        assert_eq!(probes.collect::<Vec<_>>(), [10, 30, 70, 150]);
        pgs.note_success(PG, at(150));
        assert_eq!(pgs.admit(PG, at(200)), Ok(()));
    }
}
