//! The daemon's part in finding an LU that crashes or hangs its owners (decision 20): it tracks the open LUs, opens candidates in
//! batches, and ends suspensions. [`lus_map::change::crash`] makes the decisions.

mod backend;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::sync::{Arc, Weak};
use std::time::Duration;

use lus_map::change::crash;
use lus_map::crash::{Activity, Batch, Evidence};
use lus_map::{Change, DaemonId, Key, LuId, LusMap};
use lus_map_store::MapStore;
use lusd_block::backend::Backend;
use lusd_block::lu::Unit;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::backend::Attributed;
use crate::watchdog::Threads;

/// How long a batch waits for the LUs before it to open. An image that hangs must not block the others.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_POLL: Duration = Duration::from_millis(50);
/// Interval between checks for suspensions that are due.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a crashed thread waits for the list of LUs, whose lock it may hold itself.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// The progress of an LU towards being served here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Waiting,
    Opening,
    Open,
}

struct Tracked {
    phase: Phase,
    unit: Weak<Unit>,
    /// The number of ticks for which the LU still counts as busy.
    recent_io: Arc<AtomicU8>,
    /// The last tick at which the LU was busy.
    last_busy: Option<Instant>,
}

impl Tracked {
    fn new(unit: &Arc<Unit>, phase: Phase, recent_io: Arc<AtomicU8>) -> Self {
        Self { phase, unit: Arc::downgrade(unit), recent_io, last_busy: None }
    }
}

#[derive(Default)]
struct State {
    lus: BTreeMap<LuId, Tracked>,
    /// The latest batch, and the time until which a crash points to it.
    batch: Option<(Batch, Instant)>,
}

/// The RBD-backed LUs that one daemon instance has open, or is about to open.
#[derive(Default)]
pub struct CrashTracker {
    /// The versions of `lusd` and librbd, or `None` if this daemon suspends no LUs.
    version: Option<String>,
    state: Mutex<State>,
    queued: Notify,
    admitted: Notify,
    has_crashed: AtomicBool,
}

impl CrashTracker {
    /// Creates the tracker of a daemon that runs `version`. Without one, the daemon ignores all crashes.
    pub fn new(version: Option<String>) -> Arc<Self> {
        Arc::new(Self { version, ..Self::default() })
    }

    /// Adds the LUs to `evidence`, and stops the daemon from following the map. Allocates only if a list is too small.
    pub fn crashed(&self, evidence: &mut Evidence) {
        self.has_crashed.store(true, Relaxed);
        self.describe(evidence, Instant::now());
    }

    /// Describes the LUs for a thread that has hung at `onset` or soon after. The caller adds the instance and the time.
    pub(crate) fn evidence_of_hang(&self, onset: Instant) -> Evidence {
        let mut evidence = Evidence { is_hang: true, ..Evidence::default() };
        self.describe(&mut evidence, onset);
        evidence
    }

    /// Adds the LUs to `evidence`. Those with any I/O since `onset` are busy.
    fn describe(&self, evidence: &mut Evidence, onset: Instant) {
        let Some(state) = self.state.try_lock_for(LOCK_TIMEOUT) else { return };
        for (id, lu) in &state.lus {
            let has_io = lu.recent_io.load(Relaxed) > 0
                || lu.last_busy >= Some(onset)
                || lu.unit.upgrade().is_some_and(|unit| unit.gate.in_flight() > 0);
            let activity = match lu.phase {
                Phase::Waiting => Activity::Waiting,
                Phase::Open if !has_io => Activity::Idle,
                Phase::Opening | Phase::Open => Activity::Busy,
            };
            evidence.lus.push((id.0.as_u128(), activity));
        }
        if let Some((batch, _)) = state.batch.as_ref().filter(|(_, until)| onset < *until) {
            evidence.batch.extend(batch.lus.iter().map(|lu| lu.0.as_u128()));
            evidence.is_trial = batch.is_trial;
        }
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.has_crashed.load(Relaxed)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.version.is_some()
    }

    pub(crate) fn phase(&self, lu: &LuId) -> Option<Phase> {
        self.state.lock().lus.get(lu).map(|lu| lu.phase)
    }

    pub(crate) fn track(&self, unit: &Arc<Unit>, phase: Phase) {
        self.state.lock().lus.insert(unit.id, Tracked::new(unit, phase, Arc::default()));
        if phase == Phase::Waiting {
            self.queued.notify_one();
        }
    }

    pub(crate) fn forget(&self, lu: &LuId) {
        self.state.lock().lus.remove(lu);
    }

    /// Tracks a served LU, and wraps its back end so that a crash within a call names the LU.
    pub(crate) fn serve(&self, unit: &Arc<Unit>, inner: Box<dyn Backend>) -> Box<dyn Backend> {
        let backend = Attributed::new(unit.id, inner);
        let tracked = Tracked::new(unit, Phase::Open, backend.recent_io.clone());
        self.state.lock().lus.insert(unit.id, tracked);
        Box::new(backend)
    }

    /// Ages the LUs' recent I/O. Call this four times a second.
    pub(crate) fn tick(&self) {
        for lu in self.state.lock().lus.values_mut().filter(|lu| lu.recent_io.load(Relaxed) > 0) {
            lu.last_busy = Some(Instant::now());
            lu.recent_io.fetch_sub(1, Relaxed);
        }
    }

    /// Waits until the batch of a waiting LU begins. Cancel-safe.
    pub(crate) async fn until_admitted(&self, lu: &LuId) {
        loop {
            let mut admitted = pin!(self.admitted.notified());
            admitted.as_mut().enable();
            if self.phase(lu) != Some(Phase::Waiting) {
                return;
            }
            admitted.await;
        }
    }

    fn in_phase(&self, phase: Phase) -> Vec<LuId> {
        self.state.lock().lus.iter().filter(|(_, lu)| lu.phase == phase).map(|(id, _)| *id).collect()
    }

    async fn until_opened(&self) {
        let end = Instant::now() + OPEN_TIMEOUT;
        loop {
            sleep(OPEN_POLL).await;
            if Instant::now() >= end || self.in_phase(Phase::Opening).is_empty() {
                return;
            }
        }
    }

    /// Admits the waiting LUs batch by batch, until the future is dropped.
    pub(crate) async fn run_batches(self: Arc<Self>, maps: watch::Receiver<Arc<LusMap>>, threads: Threads) {
        loop {
            while self.in_phase(Phase::Waiting).is_empty() {
                self.queued.notified().await;
            }
            self.until_opened().await;
            let map = maps.borrow().clone();
            let interval = map.batch_interval();
            for batch in map.batches(&self.in_phase(Phase::Waiting)) {
                sleep(interval + batch.delay).await;
                // A hang shows only after seconds, and must not be blamed on a batch that opened after it had begun.
                threads.until_responsive().await;
                info!(lus = batch.lus.len(), "opening logical units that may have caused crashes");
                self.admit(batch, Instant::now() + OPEN_TIMEOUT + 2 * interval);
                self.until_opened().await;
                if let Some((_, until)) = &mut self.state.lock().batch {
                    *until = Instant::now() + 2 * interval;
                }
            }
        }
    }

    fn admit(&self, mut batch: Batch, until: Instant) {
        let mut state = self.state.lock();
        batch.lus.retain(|id| {
            let waiting = state.lus.get_mut(id).filter(|lu| lu.phase == Phase::Waiting);
            waiting.map(|lu| lu.phase = Phase::Opening).is_some()
        });
        state.batch = Some((batch, until));
        self.admitted.notify_waiters();
    }

    /// Ends the suspensions of this daemon's LUs when they are due, until the future is dropped.
    pub(crate) async fn run_expiry(
        self: Arc<Self>,
        me: DaemonId,
        store: MapStore,
        maps: watch::Receiver<Arc<LusMap>>,
    ) {
        let (mut ages, mut checked) = (crash::Ages::default(), Instant::now());
        loop {
            let map = maps.borrow().clone();
            ages.advance(&map, checked.elapsed());
            checked = Instant::now();
            let expire = |map: &LusMap, origin: &lus_map::Origin| {
                crash::expire(map, origin, &me, self.version.as_deref(), &ages)
            };
            if map.raw(&Key::Suspensions).is_some()
                && matches!(expire(&map, &store.origin()), Ok(Change::Make { .. }))
            {
                match store.update(expire).await {
                    Ok(updated) => info!("{}", updated.message),
                    Err(error) => warn!(%error, "cannot update the record of crashes"),
                }
            }
            sleep(EXPIRY_INTERVAL).await;
        }
    }
}
