//! Limits the bytes of large writes that are in flight to each OSD, while another disk has small writes.
//!
//! A small write waits behind everything that the daemon has sent to its OSD. The limit keeps that queue in the daemon instead,
//! where small writes pass it. Large writes wait in the order of their arrival. They count as in flight for the block layer, and
//! as prepared for snapshots, exactly like writes that librbd has queued.
//!
//! Two rules keep one slow disk from delaying the others. Each disk may always have one write in flight to an OSD. And once a
//! write has waited or run for [`STALL`], all writes that wait for its OSD start. So the limit never delays a drain, a snapshot
//! or the completion of a fence by much more than that time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lusd_rados::pg::OsdId;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The size up to which a write is small.
pub(crate) const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The limit applies for this long after a small write.
const RECENT: Duration = Duration::from_secs(1);
/// A disk reports its small writes at most this often, so that they rarely take the lock.
const REPORT_INTERVAL_MS: u64 = 250;
/// This is well below the time for which a group snapshot may hold a disk.
const STALL: Duration = Duration::from_millis(1500);
/// How often a waiting write looks for a stall.
const STALL_POLL: Duration = Duration::from_millis(250);

/// The limit of one daemon.
pub struct LargeWrites {
    /// In bytes for each OSD. 0 turns the limit off.
    limit: u64,
    created: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Numbers the disks and the writes.
    last_number: u64,
    /// The last two disks that have reported a small write, newest first, with the time.
    small_writers: [Option<(u64, Instant)>; 2],
    osds: HashMap<OsdId, OsdQueue>,
    delayed: u64,
}

/// A large write in the queue of its OSD.
struct Entry {
    disk: u64,
    len: u64,
    /// When the write began to wait, or started.
    since: Instant,
    /// Set while the write waits. It starts when this is dropped.
    turn: Option<oneshot::Sender<()>>,
}

/// The large writes for one OSD, by their numbers.
#[derive(Default)]
struct OsdQueue(BTreeMap<u64, Entry>);

impl OsdQueue {
    /// Starts the waiting writes that may start now.
    fn advance(&mut self, limit: u64, now: Instant) {
        if self.0.values().any(|entry| now >= entry.since + STALL) {
            return self.0.clear();
        }
        let started = || self.0.values().filter(|entry| entry.turn.is_none());
        let mut bytes: u64 = started().map(|entry| entry.len).sum();
        let mut disks = SmallVec::<[u64; 16]>::from_iter(started().map(|entry| entry.disk));
        let mut is_first = true;
        for entry in self.0.values_mut().filter(|entry| entry.turn.is_some()) {
            if (is_first && bytes + entry.len <= limit) || !disks.contains(&entry.disk) {
                (entry.turn, entry.since) = (None, now);
                bytes += entry.len;
                disks.push(entry.disk);
            } else {
                is_first = false;
            }
        }
    }
}

impl LargeWrites {
    /// Creates a limit of this many bytes for each OSD, or none with 0.
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, created: Instant::now(), state: Mutex::default() })
    }

    /// Returns the number of writes that have had to wait for their turn.
    pub fn delayed(&self) -> u64 {
        self.state.lock().delayed
    }

    /// Returns the handle of one disk, unless the limit is off.
    pub(crate) fn writer(self: &Arc<Self>) -> Option<Writer> {
        let mut state = self.state.lock();
        state.last_number += 1;
        (self.limit != 0).then(|| Writer {
            all: self.clone(),
            number: state.last_number,
            next_report_ms: AtomicU64::new(0),
        })
    }

    /// Applies `change` to the queue of an OSD, and starts the writes that may start then.
    fn update(&self, state: &mut State, osd: OsdId, change: impl FnOnce(&mut OsdQueue)) {
        let queue = state.osds.entry(osd).or_default();
        change(queue);
        queue.advance(self.limit, Instant::now());
        if queue.0.is_empty() {
            state.osds.remove(&osd);
        }
    }
}

/// One disk's handle to the limit.
pub(crate) struct Writer {
    all: Arc<LargeWrites>,
    number: u64,
    /// In milliseconds after the limit's creation.
    next_report_ms: AtomicU64,
}

impl Writer {
    /// Notes that the disk has a small write.
    #[inline]
    pub(crate) fn note_small(&self) {
        let now = Instant::now();
        let now_ms = now.saturating_duration_since(self.all.created).as_millis() as u64;
        if now_ms >= self.next_report_ms.load(Relaxed) {
            self.next_report_ms.store(now_ms + REPORT_INTERVAL_MS, Relaxed);
            let [newest, older] = &mut self.all.state.lock().small_writers;
            if let Some(other) = newest.replace((self.number, now)).filter(|(disk, _)| *disk != self.number) {
                *older = Some(other);
            }
        }
    }

    /// Enters a large write, if the limit applies now and `osd` knows its OSD. The write must keep the [`Place`] until it has
    /// completed. If a future is returned too, the write may start only after it.
    pub(crate) fn enter(
        &self,
        len: u64,
        osd: &dyn Fn() -> Option<OsdId>,
    ) -> Option<(Place, Option<impl Future<Output = ()> + Send + use<>>)> {
        let is_other = |(disk, time): &(u64, Instant)| *disk != self.number && time.elapsed() < RECENT;
        if !self.all.state.lock().small_writers.iter().flatten().any(is_other) {
            return None;
        }
        let (all, osd, (sender, mut started)) = (self.all.clone(), osd()?, oneshot::channel());
        let mut state = self.all.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        let entry = Entry { disk: self.number, len, since: Instant::now(), turn: Some(sender) };
        all.update(&mut state, osd, |queue| drop(queue.0.insert(number, entry)));
        let must_wait = state
            .osds
            .get(&osd)
            .and_then(|queue| queue.0.get(&number))
            .is_some_and(|entry| entry.turn.is_some());
        state.delayed += u64::from(must_wait);
        drop(state);
        let place = Place { all: all.clone(), osd, number };
        let turn = async move {
            while timeout(STALL_POLL, &mut started).await.is_err() {
                all.update(&mut all.state.lock(), osd, |_| ());
            }
        };
        Some((place, must_wait.then_some(turn)))
    }
}

/// A large write's place in the queue of its OSD.
pub(crate) struct Place {
    all: Arc<LargeWrites>,
    osd: OsdId,
    number: u64,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.all.update(&mut self.all.state.lock(), self.osd, |queue| drop(queue.0.remove(&self.number)));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a busy disk, and a quiet one that has just written.
    fn disks() -> (Writer, Writer) {
        let all = LargeWrites::new(4 * MIB);
        let (busy, quiet) = (all.writer().unwrap(), all.writer().unwrap());
        quiet.note_small();
        (busy, quiet)
    }

    /// Sends writes, each with an OSD, its MiB and its duration in milliseconds. Returns when each one has started.
    async fn starts(disk: &Writer, writes: &[(OsdId, u64, u64)]) -> Vec<u128> {
        let begun = Instant::now();
        let tasks = Vec::from_iter(writes.iter().map(|&(osd, mib, duration_ms)| {
            let (place, turn) = disk.enter(mib * MIB, &|| Some(osd)).unzip();
            tokio::spawn(async move {
                if let Some(turn) = turn.flatten() {
                    turn.await;
                }
                let start = begun.elapsed().as_millis();
                sleep(Duration::from_millis(duration_ms)).await;
                drop(place);
                start
            })
        }));
        let mut starts = Vec::new();
        for task in tasks {
            starts.push(task.await.unwrap());
        }
        assert!(disk.all.state.lock().osds.is_empty());
        starts
    }

    #[tokio::test(start_paused = true)]
    async fn each_osd_gets_its_writes_in_order_and_up_to_the_limit() {
        let writes = [(0, 2, 10), (0, 2, 20), (0, 8, 10), (0, 1, 10), (1, 4, 5), (1, 1, 5)];
        assert_eq!(starts(&disks().0, &writes).await, [0, 0, 20, 30, 0, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn limit_applies_only_beside_recent_small_writes_of_another_disk() {
        let ((busy, quiet), writes) = (disks(), [(0, 4, 10); 2]);
        assert_eq!(starts(&quiet, &writes).await, [0, 0]);
        busy.note_small();
        assert_eq!(starts(&busy, &writes).await, [0, 10]);
        sleep(RECENT).await;
        busy.note_small();
        assert_eq!(starts(&busy, &writes).await, [0, 0]);
        quiet.note_small();
        assert_eq!(starts(&busy, &writes).await, [0, 10]);
        assert!(busy.enter(MIB, &|| None).is_none() && LargeWrites::new(0).writer().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_writes_release_their_whole_queue() {
        let hung = (0, 4, 3_600_000);
        assert_eq!(starts(&disks().0, &[hung, hung, hung, (0, 1, 10)]).await, [0, 1500, 1500, 1500]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_waits_longer_than_a_stall() {
        assert_eq!(starts(&disks().0, &[(0, 4, 600); 5]).await, [0, 600, 1200, 1500, 1500]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_write_of_each_disk_passes_the_backlog_of_another() {
        let (busy, _quiet) = disks();
        let third = busy.all.writer().unwrap();
        let entered = [&busy, &busy, &third, &third].map(|disk| disk.enter(4 * MIB, &|| Some(0)).unwrap());
        assert_eq!(entered.each_ref().map(|(_, turn)| turn.is_some()), [false, true, false, true]);
        assert_eq!(busy.all.delayed(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn write_that_is_refused_while_it_waits_frees_its_place() {
        let (busy, _quiet) = disks();
        let [first, refused, last] = [3, 4, 1].map(|mib| busy.enter(mib * MIB, &|| Some(0)).unwrap());
        drop(refused);
        assert!(timeout(Duration::from_millis(1), last.1.unwrap()).await.is_ok() && first.1.is_none());
    }
}
