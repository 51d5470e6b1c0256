//! The reads in flight on one connection, and the test that tells a lost read from a slow one.
//!
//! An OSD keeps a request until it can answer, even after the connection has closed. So a read has no timeout: giving
//! it to librbd would double the load of an OSD that is already in trouble. But an OSD drops a misdirected request
//! without a word, and a connection can die without one. To find out, a single overdue read is *duplicated* through
//! librbd. Only if librbd gets a reply and the original gets none, the original counts as lost.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lusd_common::backoff::Backoff;
use lusd_rados::pg::PgId;

/// The age at which a read is overdue, and the pause between two duplicates. It doubles with each duplicate.
const OVERDUE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(16));
/// [`OVERDUE`] starts again after this time without a duplicate.
const CALM: Duration = Duration::from_secs(60);
/// How much later than its duplicate the original may be answered.
const GRACE: Duration = Duration::from_secs(1);
/// Maximum number of duplicates in flight for one pool. With two, a PG that hangs does not hide a lost read of another.
const DUPLICATES_MAX: usize = 2;

pub(super) struct PendingRead<R> {
    pub(super) tid: u64,
    pub(super) pg: PgId,
    pub(super) sent: Instant,
    pub(super) request: R,
}

struct Duplicate {
    tid: u64,
    pg: PgId,
    sent: Instant,
    is_complete: Arc<AtomicBool>,
    completed: Option<Instant>,
}

/// A read that librbd has completed, and whose original has no reply.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Lost {
    pub(super) pg: PgId,
    /// Whether the connection had no input at all in the meantime.
    pub(super) is_silent: bool,
}

pub(super) struct InFlight<R> {
    /// In ascending order of their transaction IDs.
    reads: VecDeque<PendingRead<R>>,
    duplicates: Vec<Duplicate>,
    overdue: Backoff,
    last_duplicate: Option<Instant>,
    pub(super) last_input: Instant,
    /// When the newest read that has a reply was sent.
    newest_answered: Instant,
}

impl<R> InFlight<R> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            reads: VecDeque::new(),
            duplicates: Vec::new(),
            overdue: OVERDUE,
            last_duplicate: None,
            last_input: now,
            newest_answered: now,
        }
    }

    /// Returns the number of requests that the OSD has yet to answer.
    pub(super) fn count(&self) -> usize {
        self.reads.len() + self.duplicates.len()
    }

    pub(super) fn push(&mut self, read: PendingRead<R>) {
        self.reads.push_back(read);
    }

    /// Records a reply. Returns its read, unless librbd has taken that over.
    pub(super) fn answer(&mut self, tid: u64) -> Option<PendingRead<R>> {
        let Ok(at) = self.reads.binary_search_by_key(&tid, |read| read.tid) else {
            self.duplicates.retain(|duplicate| duplicate.tid != tid);
            return None;
        };
        self.reads.remove(at).inspect(|read| self.newest_answered = self.newest_answered.max(read.sent))
    }

    /// Removes the reads of the selected PGs, and passes each to `removed`.
    pub(super) fn remove_pgs(&mut self, which: impl Fn(PgId) -> bool, mut removed: impl FnMut(&R)) {
        self.duplicates.retain(|duplicate| !which(duplicate.pg));
        self.reads.retain(|read| {
            let is_selected = which(read.pg);
            if is_selected {
                removed(&read.request);
            }
            !is_selected
        });
    }

    /// Returns a read to duplicate, if one is due, and the flag to set when librbd has completed it.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Option<(R, Arc<AtomicBool>)> {
        if self.last_duplicate.take_if(|last| now - *last >= CALM).is_some() {
            self.overdue = OVERDUE;
        }
        let limit = self.overdue.delay();
        if self.last_duplicate.is_some_and(|last| now - last < limit) {
            return None;
        }
        let at = self.reads.iter().position(|read| self.may_duplicate(read.pg))?;
        // While replies arrive roughly in order, the read is only waiting for its turn.
        let sent = self.reads[at].sent;
        if now - sent.max(self.last_input) < limit && self.newest_answered < sent + limit {
            return None;
        }
        let PendingRead { tid, pg, request, .. } = self.reads.remove(at)?;
        let is_complete = Arc::<AtomicBool>::default();
        self.duplicates.push(Duplicate {
            tid,
            pg,
            sent: now,
            is_complete: is_complete.clone(),
            completed: None,
        });
        self.last_duplicate = Some(now);
        self.overdue.step();
        Some((request, is_complete))
    }

    fn may_duplicate(&self, pg: PgId) -> bool {
        self.duplicates.iter().all(|it| it.pg != pg)
            && self.duplicates.iter().filter(|it| it.pg.pool == pg.pool).count() < DUPLICATES_MAX
    }

    /// Returns a lost read, once.
    pub(super) fn take_lost(&mut self, now: Instant) -> Option<Lost> {
        let is_lost = |it: &mut Duplicate| {
            it.is_complete.load(Relaxed) && now - *it.completed.get_or_insert(now) >= GRACE
        };
        let at = self.duplicates.iter_mut().position(is_lost)?;
        let Duplicate { pg, sent, .. } = self.duplicates.remove(at);
        (self.overdue, self.last_duplicate) = (OVERDUE, None);
        Some(Lost { pg, is_silent: self.last_input < sent })
    }

    /// Frees the memory of a past burst.
    pub(super) fn shrink_if_idle(&mut self, now: Instant) {
        if self.reads.is_empty() && now - self.last_input > OVERDUE.delay() {
            self.reads.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        reads: InFlight<u64>,
        now: Instant,
        duplicates: Vec<(u64, Arc<AtomicBool>)>,
        lost: Vec<(u32, bool)>,
    }

    impl Fixture {
        fn with_reads(count: u64) -> Self {
            let now = Instant::now();
            let mut fixture =
                Self { reads: InFlight::new(now), now, duplicates: Vec::new(), lost: Vec::new() };
            (0..count).for_each(|tid| fixture.send(tid));
            fixture
        }

        /// Records read number `tid` as sent now. Reads 0 and 1 go to PG 0, reads 2 and 3 to PG 1, and so on.
        fn send(&mut self, tid: u64) {
            let pg = PgId { pool: 1, seed: tid as u32 / 2 };
            self.reads.push(PendingRead { tid, pg, sent: self.now, request: tid });
        }

        fn answer(&mut self, tid: u64) -> bool {
            self.reads.last_input = self.now;
            self.reads.answer(tid).is_some()
        }

        fn wait(&mut self, seconds: u32) {
            for _ in 0..4 * seconds {
                self.now += Duration::from_millis(250);
                self.lost.extend(self.reads.take_lost(self.now).map(|it| (it.pg.seed, it.is_silent)));
                self.duplicates.extend(self.reads.take_overdue(self.now));
            }
        }
    }

    #[test]
    fn only_two_reads_of_a_pool_are_retried_through_librbd_while_the_osd_and_both_retries_hang() {
        let mut fixture = Fixture::with_reads(64);
        fixture.wait(3600);
        assert_eq!(fixture.duplicates.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 2]);
        fixture.duplicates.iter().for_each(|it| it.1.store(true, Relaxed));
        fixture.wait(1);
        assert_eq!((0..64).filter(|tid| fixture.answer(*tid)).count(), 62);
        fixture.wait(60);
        assert_eq!((fixture.lost.len(), fixture.reads.count()), (0, 0));
    }

    #[test]
    fn no_read_is_retried_through_librbd_while_the_osd_keeps_answering_a_long_queue() {
        let mut fixture = Fixture::with_reads(64);
        for tid in 0..500 {
            fixture.wait(1);
            assert!(fixture.answer(tid ^ 1));
            fixture.send(tid + 64);
        }
        assert!(fixture.duplicates.is_empty());
    }

    #[test]
    fn at_most_10_of_200_reads_are_retried_through_librbd_if_the_osd_always_takes_3_seconds() {
        let mut fixture = Fixture::with_reads(0);
        for tid in 0..200 {
            fixture.send(tid);
            fixture.wait(3);
            fixture.answer(tid);
        }
        assert!((1..=10).contains(&fixture.duplicates.len()));
    }

    #[test]
    fn osd_connection_without_input_is_reported_silent_once_one_of_two_librbd_retries_completes() {
        let mut fixture = Fixture::with_reads(4);
        fixture.wait(6);
        fixture.duplicates[1].1.store(true, Relaxed);
        fixture.wait(2);
        assert_eq!(fixture.lost, [(1, true)]);
    }

    #[test]
    fn overdue_read_is_retried_through_librbd_although_retries_in_another_pool_still_hang() {
        let mut fixture = Fixture::with_reads(64);
        fixture.wait(600);
        let read = PendingRead { tid: 64, pg: PgId { pool: 2, seed: 99 }, sent: fixture.now, request: 64 };
        fixture.reads.push(read);
        fixture.wait(3);
        assert_eq!(fixture.duplicates.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 2, 64]);
    }

    #[test]
    fn read_is_declared_lost_if_the_osd_answers_only_other_reads_and_its_librbd_retry_completes() {
        let mut fixture = Fixture::with_reads(1);
        for tid in 2..7 {
            fixture.send(tid);
            fixture.answer(tid);
            fixture.wait(1);
            fixture.duplicates.iter().for_each(|it| it.1.store(true, Relaxed));
        }
        assert_eq!(fixture.lost, [(0, false)]);
    }
}
