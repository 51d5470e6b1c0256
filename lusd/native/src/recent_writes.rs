//! Keeps native reads away from data that librados may have written under a newer OSD map than the shards have.
//!
//! A former primary that has not heard of its replacement still answers reads, and librados does not tell the epoch of
//! its own map. So a range is read through librbd from the submission of a write until the write is *confirmed*: a
//! monitor has named its newest epoch, in answer to a request that was made after the write completed. The write took
//! place in that epoch or an older one, so each primary from that epoch on has it.
//!
//! One request confirms a *round*: all writes of the daemon that completed since the previous request. Rounds are
//! frequent only while reads meet unconfirmed writes. Ranges share the slots of a table. A collision only sends a read
//! to librbd.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

/// The shortest pause between two rounds. It limits a daemon to 20 requests a second, which a monitor answers from memory.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The pause if no read meets an unconfirmed write.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Longer writes are entered in the coarse table, so that no write touches many slots.
const FINE_WRITE_MAX_BYTES: u64 = 256 << 10;
/// The low bits of a slot count its writes in flight. The others hold the round of the last completed one.
const COUNT_BITS: u32 = 24;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;

/// A range of bytes of an image.
#[derive(Clone, Copy, Debug)]
pub struct ImageRange {
    /// From [`RecentWrites::new_image`].
    pub image: u32,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: u64,
}

/// Slots that each stand for `UNIT` bytes. Their number is a power of two.
struct Table<const UNIT: u64>(Box<[AtomicU64]>);

impl<const UNIT: u64> Table<UNIT> {
    fn new(slots: usize) -> Self {
        Self((0..slots.next_power_of_two()).map(|_| AtomicU64::new(0)).collect())
    }

    fn slots(&self, range: ImageRange) -> impl Iterator<Item = &AtomicU64> {
        let units = range.offset / UNIT..range.offset.saturating_add(range.len).div_ceil(UNIT);
        let (bits, mask) = (self.0.len().trailing_zeros(), self.0.len() as u64 - 1);
        units.map(move |unit| {
            // Neighbours share a cache line. The hash separates images, and offsets that differ by the table's span.
            let start =
                ((unit >> bits) + (u64::from(range.image) << 20)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            &self.0[((start + unit) & mask) as usize]
        })
    }
}

/// The writes of all images of a daemon that are not confirmed yet.
pub struct RecentWrites {
    fine: Table<{ 8 << 10 }>,
    coarse: Table<{ 1 << 20 }>,
    images: AtomicU32,
    /// The round that a write joins when it completes.
    open_round: AtomicU64,
    /// The last round that has a write.
    wanted_round: AtomicU64,
    wanted: Notify,
    /// Whether a read has met an unconfirmed write since the last round began.
    is_needed: AtomicBool,
    needed: Notify,
    confirmed_round: AtomicU64,
    /// No write up to `confirmed_round` took place in a newer epoch.
    epoch: AtomicU32,
}

impl RecentWrites {
    /// The tables grow with the number of data clients, as the rate of writes does. One client fills about 1 % of its slots.
    pub(crate) fn new(clients: usize) -> Self {
        Self {
            fine: Table::new(clients << 17),
            coarse: Table::new(clients << 14),
            images: AtomicU32::new(0),
            open_round: AtomicU64::new(1),
            wanted_round: AtomicU64::new(0),
            wanted: Notify::new(),
            is_needed: AtomicBool::new(false),
            needed: Notify::new(),
            confirmed_round: AtomicU64::new(0),
            epoch: AtomicU32::new(0),
        }
    }

    /// Returns a number for an image that has been opened.
    pub fn new_image(&self) -> u32 {
        self.images.fetch_add(1, SeqCst)
    }

    /// Records a write or a discard, before it is submitted.
    pub fn begin(&self, range: ImageRange) {
        self.update(range, |slot| slot + 1);
    }

    /// Records the completion of a write, whatever its result. Must follow each [`begin`](Self::begin) once.
    pub fn end(&self, range: ImageRange) {
        let round = self.open_round.load(SeqCst);
        self.update(range, |slot| slot.max((round << COUNT_BITS) | (slot & COUNT_MASK)) - 1);
        if self.wanted_round.load(SeqCst) < round && self.wanted_round.fetch_max(round, SeqCst) < round {
            self.wanted.notify_one();
        }
    }

    fn update(&self, range: ImageRange, change: impl Fn(u64) -> u64) {
        let update = |slot: &AtomicU64| {
            slot.update(SeqCst, SeqCst, &change);
        };
        if range.len <= FINE_WRITE_MAX_BYTES {
            self.fine.slots(range).for_each(update);
        } else {
            self.coarse.slots(range).for_each(update);
        }
    }

    /// Returns the oldest epoch with which the range may be read, or `None` if it may have an unconfirmed write.
    pub fn min_epoch(&self, range: ImageRange) -> Option<u32> {
        let confirmed = self.confirmed_round.load(SeqCst);
        let mut slots = self.fine.slots(range).chain(self.coarse.slots(range)).map(|slot| slot.load(SeqCst));
        if slots.all(|slot| slot & COUNT_MASK == 0 && slot >> COUNT_BITS <= confirmed) {
            return Some(self.epoch.load(SeqCst));
        }
        if !self.is_needed.load(Relaxed) && !self.is_needed.swap(true, Relaxed) {
            self.needed.notify_one();
        }
        None
    }

    /// Confirms the writes as they complete. `newest_epoch` asks a monitor. Never returns.
    pub(crate) async fn confirm<F: Future<Output = u32>>(&self, newest_epoch: impl Fn() -> F) {
        loop {
            self.wanted.notified().await;
            self.is_needed.store(false, Relaxed);
            let round = self.open_round.fetch_add(1, SeqCst);
            self.epoch.fetch_max(newest_epoch().await, SeqCst);
            self.confirmed_round.store(round, SeqCst);
            let earliest = Instant::now() + ROUND_PAUSE_MIN;
            let _ = timeout(ROUND_PAUSE_MAX, self.needed.notified()).await;
            sleep_until(earliest).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn range(offset: u64, len: u64) -> ImageRange {
        ImageRange { image: 1, offset, len }
    }

    #[tokio::test(start_paused = true)]
    async fn native_read_of_a_written_range_needs_an_osd_map_epoch_queried_after_the_write_completed() {
        let writes = Arc::new(RecentWrites::new(1));
        let ((monitor, mut requests), confirmer) = (mpsc::channel(1), writes.clone());
        let ask = move || {
            let (request, answer) = oneshot::channel();
            monitor.try_send(request).unwrap();
            async { answer.await.unwrap() }
        };
        tokio::spawn(async move { confirmer.confirm(ask).await });
        let [early, late, twice] = [0, 1, 2].map(|mib| range(mib << 20, 512));
        let epochs = async || {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            [early, late, twice].map(|range| writes.min_epoch(range))
        };
        [early, late, twice, twice].into_iter().for_each(|range| writes.begin(range));
        writes.end(early);
        writes.end(twice);
        let request = requests.recv().await.unwrap();
        writes.end(late);
        assert_eq!(epochs().await, [None; 3]);
        request.send(7).unwrap();
        assert_eq!(epochs().await, [Some(7), None, None]);
        requests.recv().await.unwrap().send(8).unwrap();
        assert_eq!(epochs().await, [Some(8), Some(8), None]);
        assert!(requests.is_empty(), "no write has completed since the last request");
    }

    #[tokio::test(start_paused = true)]
    async fn monitor_is_asked_often_only_while_reads_meet_unconfirmed_writes() {
        let (writes, requests) = (Arc::new(RecentWrites::new(1)), Arc::new(AtomicU32::new(0)));
        let (confirmer, counter) = (writes.clone(), requests.clone());
        tokio::spawn(
            async move { confirmer.confirm(|| std::future::ready(counter.fetch_add(1, SeqCst))).await },
        );
        let written = range(0, 512);
        for (read, expected) in [(range(4 << 20, 512), 10..=11), (written, 160..=201)] {
            for _ in 0..1000 {
                writes.begin(written);
                writes.end(written);
                assert_eq!(writes.min_epoch(read).is_none(), read.offset == 0);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let count = requests.swap(0, SeqCst);
            assert!(expected.contains(&count), "{count} requests in 10 s");
        }
    }

    #[test]
    fn pending_write_disallows_native_reads_of_its_range_but_rarely_of_unrelated_ranges() {
        let start = (1 << 40) - 512;
        for len in [512, 1024, FINE_WRITE_MAX_BYTES, FINE_WRITE_MAX_BYTES + 512, 1 << 30] {
            let writes = RecentWrites::new(3);
            writes.begin(range(start, len));
            for read in [
                range(start - (4 << 20), (4 << 20) + 1),
                range(start + len / 2, 1),
                range(start + len - 1, 512),
            ] {
                assert_eq!(writes.min_epoch(read), None, "{len} {read:?}");
            }
            assert!(writes.min_epoch(range(start + len + (1 << 20), 512)).is_some());
            let others =
                (2..102).filter_map(|image| writes.min_epoch(ImageRange { image, ..range(start, 512) }));
            assert!(others.count() > 85);
        }
    }

    #[test]
    fn small_write_leaves_its_neighbours_and_other_images_to_native_reads() {
        let writes = RecentWrites::new(1);
        let [image, other] = [(); 2].map(|()| writes.new_image());
        let at = |image, offset| ImageRange { image, offset, len: 4096 };
        writes.begin(at(image, 0));
        let reads = [at(image, 0), at(image, 8 << 10), at(other, 0), at(image, 1 << 30)];
        assert_eq!(reads.map(|read| writes.min_epoch(read).is_some()), [false, true, true, true]);
    }
}
