//! Follows whether a pool is full.
//!
//! Every [`Pool`] has FULL_TRY, with which an OSD refuses only the writes that create an object or raise its size. Writes
//! into holes and over snapshots pass until the OSD crashes. Code that writes an image's data therefore asks a
//! [`PoolSpace`] first.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::rados::full_probe::FullProbe;
use crate::{Error, Pool, Result};

/// The interval between probes while the pool is busy or full.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The additional delay before a probe of a pool that is not busy.
const IDLE_DELAY: Duration = Duration::from_millis(900);
/// Plain writes make a pool busy once they add up to this much since the last probe. Less cannot fill an OSD's reserve.
const BUSY_BYTES: u64 = 1 << 20;
/// The least space that a write takes on an OSD.
const ALLOCATION_BYTES: u64 = 4096;
/// A probe without a result after this time no longer delays the next one, nor the opening of an image.
const SLOW_PROBE: Duration = Duration::from_millis(500);
/// How long a command waits for the first result.
const COMMAND_WAIT: Duration = Duration::from_secs(10);
/// The most probes in flight. Those for hung placement groups stay, because an OSD would keep cancelled ones too.
const PROBES_MAX: usize = 4;
/// How long all probes hang before that is reported.
const HANG_REPORT: Duration = Duration::from_secs(30);

/// The results of the probes so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Results {
    count: u64,
    /// The number of the last result that was "full", counted from 1.
    last_full: u64,
}

#[derive(Default)]
struct State {
    is_full: AtomicBool,
    /// Whether a writer has asked since the last probe.
    is_asked: AtomicBool,
    asked: Notify,
    /// The bytes of the plain writes since the last probe. They are not counted while `is_asked` is set.
    written: AtomicU64,
    results: watch::Sender<Results>,
    /// The time at which the pool was found full, while it is. Waiters for a full pool thus do not wake for each probe.
    transitions: watch::Sender<Option<Instant>>,
}

/// Probes one pool until it is dropped.
pub struct PoolSpace {
    pool: String,
    state: Arc<State>,
    begun: Instant,
    prober: AbortHandle,
}

/// A point in the sequence of a pool's probes.
#[derive(Clone, Copy, Debug)]
pub struct ProbeMark(u64);

impl PoolSpace {
    /// Starts probing `pool`. `on_result` is told after each probe whether the pool is full. While all probes
    /// hang, it gets `None` twice a second, and the last result stays in force.
    ///
    /// # Errors
    /// ENOENT if the pool is gone.
    pub async fn watch(pool: &Pool, on_result: impl FnMut(Option<bool>) + Send + 'static) -> Result<Self> {
        let probe = FullProbe::new(pool).await?;
        let probe = move |number| {
            let probe = probe.clone();
            async move { probe.is_full(number).await.ok() }
        };
        Ok(Self::with_probe(pool.name(), probe, on_result))
    }

    fn with_probe<F: Future<Output = Option<bool>> + Send + 'static>(
        pool: &str,
        probe: impl Fn(u64) -> F + Send + 'static,
        on_result: impl FnMut(Option<bool>) + Send + 'static,
    ) -> Self {
        let state = Arc::<State>::default();
        let prober = tokio::spawn(run(state.clone(), probe, on_result)).abort_handle();
        Self { pool: pool.to_owned(), state, begun: Instant::now(), prober }
    }

    /// Waits for the first result, unless the pool is slow.
    pub async fn settle(&self) {
        self.settle_within(SLOW_PROBE).await;
    }

    async fn settle_within(&self, limit: Duration) {
        let mut results = self.state.results.subscribe();
        let _ = timeout_at(self.begun + limit, results.wait_for(|it| it.count > 0)).await;
    }

    /// Returns the last result, and keeps the probes frequent.
    #[inline]
    pub fn is_full(&self) -> bool {
        let State { is_full, is_asked, asked, .. } = &*self.state;
        if !is_asked.load(Relaxed) && !is_asked.swap(true, Relaxed) {
            asked.notify_one();
        }
        is_full.load(Relaxed)
    }

    /// Like [`Self::is_full`], for a write that adds only its own `len` bytes. A trickle of them needs no frequent probes.
    #[inline]
    pub fn is_full_for_write(&self, len: u64) -> bool {
        let State { is_full, is_asked, written, .. } = &*self.state;
        let len = len.max(ALLOCATION_BYTES);
        if is_asked.load(Relaxed) || written.fetch_add(len, Relaxed).saturating_add(len) < BUSY_BYTES {
            return is_full.load(Relaxed);
        }
        self.is_full()
    }

    /// Returns how long the probes have found the pool full without a break. That is zero if it has room.
    pub fn full_for(&self) -> Duration {
        self.state.transitions.borrow().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Like [`Self::is_full`], for a command.
    ///
    /// # Errors
    /// ENOSPC.
    pub fn require_room(&self) -> Result<()> {
        match self.is_full() {
            true => Err(Error::PoolFull(self.pool.clone())),
            false => Ok(()),
        }
    }

    /// Marks the last result, for [`Self::until_full_since`].
    pub fn mark(&self) -> ProbeMark {
        ProbeMark(self.state.results.borrow().count.max(1))
    }

    /// Waits until the marked result, or a later one, is "full".
    pub async fn until_full_since(&self, mark: ProbeMark) {
        let mut transitions = self.state.transitions.subscribe();
        while self.state.results.borrow().last_full < mark.0 {
            // The wait cannot fail, because `self` holds the sender.
            let _ = transitions.changed().await;
        }
    }

    /// Waits until a probe that began after this call has found room.
    pub async fn until_room(&self) {
        let mut results = self.state.results.subscribe();
        let in_flight = results.borrow().count + 1;
        let _ = results.wait_for(|it| !self.is_full() && it.count > in_flight).await;
    }
}

impl Drop for PoolSpace {
    fn drop(&mut self) {
        self.prober.abort();
    }
}

impl Pool {
    /// Starts probing this pool for a command that writes to it.
    ///
    /// # Errors
    /// ENOSPC if the pool is full already.
    pub async fn require_room(&self) -> Result<PoolSpace> {
        let space = PoolSpace::watch(self, |_| ()).await?;
        space.settle_within(COMMAND_WAIT).await;
        space.require_room().map(|()| space)
    }
}

/// Probes one object after the other, and so in time each OSD. It stays with an object that is held back, since only
/// that OSD may be full, and with one that answers while others hang.
async fn run<F: Future<Output = Option<bool>> + Send + 'static>(
    state: Arc<State>,
    probe: impl Fn(u64) -> F,
    mut on_result: impl FnMut(Option<bool>),
) {
    let (mut probes, mut in_flight, mut object, mut next_object) = (JoinSet::new(), HashSet::new(), 0, 1);
    let (mut newest, mut last_sent) = (Instant::now(), Instant::now());
    loop {
        if in_flight.len() < PROBES_MAX {
            if in_flight.contains(&object) || (in_flight.is_empty() && !state.is_full.load(Relaxed)) {
                (object, next_object) = (next_object, next_object + 1);
            }
            in_flight.insert(object);
            let result = probe(object);
            let begun = Instant::now();
            last_sent = begun;
            probes.spawn(async move { (object, begun, result.await) });
        } else if last_sent.elapsed() >= HANG_REPORT {
            on_result(None);
        }
        let Ok(Some(first)) = timeout(SLOW_PROBE, probes.join_next()).await else { continue };
        let mut last = None;
        for (probed, begun, result) in
            [first].into_iter().chain(std::iter::from_fn(|| probes.try_join_next())).flatten()
        {
            in_flight.remove(&probed);
            // A slow probe must not overrule a later one.
            if begun >= newest {
                (object, newest, last) = (probed, begun, result.or(last));
            }
        }
        if let Some(is_full) = last {
            state.publish(is_full);
            on_result(Some(is_full));
        }
        state.written.store(0, Relaxed);
        state.is_asked.store(false, Relaxed);
        sleep(BUSY_INTERVAL).await;
        if !state.is_full.load(Relaxed) {
            let _ = timeout(IDLE_DELAY, state.asked.notified()).await;
        }
    }
}

impl State {
    fn publish(&self, is_full: bool) {
        let was_full = self.is_full.swap(is_full, Relaxed);
        self.results.send_modify(|results| {
            results.count += 1;
            if is_full {
                results.last_full = results.count;
            }
        });
        if was_full != is_full {
            self.transitions.send_replace(is_full.then(Instant::now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes a pool whose state `answer` gives by object and by second. `None` hangs. Also counts the probes.
    fn pool(answer: fn(u64, u64) -> Option<bool>) -> (PoolSpace, Arc<AtomicU64>) {
        let (start, probes) = (Instant::now(), Arc::<AtomicU64>::default());
        let counter = probes.clone();
        let probe = move |object| {
            counter.fetch_add(1, Relaxed);
            async move {
                match answer(object, start.elapsed().as_secs()) {
                    None => std::future::pending().await,
                    result => result,
                }
            }
        };
        (PoolSpace::with_probe("rbd", probe, |_| ()), probes)
    }

    /// Returns the hundredths of a second in which a busy writer is refused.
    async fn refusals(space: &PoolSpace, seconds: u64) -> Vec<u64> {
        let mut refused = Vec::new();
        for tick in 0..seconds * 100 {
            refused.extend(space.is_full().then_some(tick));
            sleep(Duration::from_millis(10)).await;
        }
        refused
    }

    #[tokio::test(start_paused = true)]
    async fn writer_follows_the_pool_within_one_interval_although_some_placement_groups_hang() {
        let (space, _) = pool(|object, second| (object % 8 < 6).then_some((20..22).contains(&second)));
        let refused = refusals(&space, 30).await;
        assert!((2000..=2011).contains(&refused[0]) && (189..=211).contains(&refused.len()), "{refused:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn little_data_reaches_a_full_pool_at_any_rate_of_writes_and_a_trickle_gets_few_probes() {
        for (len, probes_max) in [(4 << 10, 21), (32 << 10, 70), (4 << 20, 201)] {
            let (space, probes) = pool(|_, second| Some(second >= 20));
            let mut accepted = 0;
            while !space.is_full_for_write(len) {
                accepted += 1;
                sleep(Duration::from_millis(10)).await;
            }
            let late_bytes = (accepted - 2000) * len;
            assert!(late_bytes <= BUSY_BYTES.max(11 * len), "{len}: {late_bytes}");
            assert!(probes.load(Relaxed) <= probes_max, "{len}: {probes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_full_period_is_timed_from_its_start() {
        let (space, _) = pool(|_, second| Some(second != 10));
        let mut seconds = Vec::new();
        for millis in [9_500, 1_000, 10_000] {
            sleep(Duration::from_millis(millis)).await;
            seconds.push(space.full_for().as_secs());
        }
        assert_eq!(seconds, [9, 0, 9]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_full_osd_is_found_and_then_refuses_without_a_gap() {
        let (space, _) = pool(|object, _| Some(object % 20 == 0));
        let refused = refusals(&space, 10).await;
        assert_eq!(refused, Vec::from_iter(refused[0]..1000));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_pool_gets_few_probes_and_is_not_called_full() {
        let (space, probes) = pool(|_, _| None);
        space.settle().await;
        assert!(refusals(&space, 60).await.is_empty());
        assert_eq!(probes.load(Relaxed), PROBES_MAX as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_pool_gets_a_probe_a_second_and_its_full_period_is_remembered() {
        let (space, probes) = pool(|_, second| Some(second == 60));
        let before = space.mark();
        assert!(timeout(Duration::from_millis(59_500), space.until_full_since(before)).await.is_err());
        assert_eq!(probes.load(Relaxed), 60);
        sleep(Duration::from_secs(10)).await;
        assert!(timeout(SLOW_PROBE, space.until_full_since(before)).await.is_ok());
        assert!(timeout(SLOW_PROBE, space.until_full_since(space.mark())).await.is_err());
    }
}
