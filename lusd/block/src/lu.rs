//! The runtime state of an LU on this daemon: its SCSI state, its gate (the ownership check for I/O), and its backend
//! while this daemon owns it.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwapOption, Guard};
use lus_map::record::Barriers;
use lus_map::{Limits, LuId};
use lusd_scsi::{AccessState, LogicalUnit, UnitAttention};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing::error;

use crate::backend::{Backend, BackendError, Preparation, SharedBackend};
use crate::barrier::{BarrierLog, BarrierReport};
use crate::forward_progress::ForwardProgress;
use crate::gate::{Gate, LuEpoch};
use crate::qos::Throttle;
use crate::reserve::queue::PrRequestQueue;
use crate::slow_ops::SlowOpState;
use crate::stale::{Check, UseHistory};
use crate::stats::errors::Errors;
use crate::waiters::OwnerWaiters;

/// A logical unit, shared by all shards. Reads and writes access it without locking.
pub struct Unit {
    /// The LU's permanent ID, from the LUS map (the cluster-wide configuration).
    pub id: LuId,
    /// The LU's name: `POOL/IMAGE`, `ram:NAME` or `null:NAME`.
    pub name: String,
    /// The LU's SCSI device server state.
    pub scsi: LogicalUnit,
    /// Admits block operations while this daemon owns the LU.
    pub gate: Gate,
    /// Tracks whether RADOS operations on the LU are slow or unresponsive.
    pub slow_ops: Arc<SlowOpState>,
    /// The queue of reservation requests.
    pub pr_requests: PrRequestQueue,
    /// Counters of the errors returned to hosts, whether caused by the LU or by the host.
    pub errors: Errors,
    /// The time of each session's last use of the LU.
    pub uses: UseHistory,
    /// The resets and preemptions that have ended commands.
    pub barriers: BarrierLog,
    /// Shows whether commands are waiting for the LU to get an owner.
    pub waiters: OwnerWaiters,
    /// Shows whether the commands that this daemon forwards for the LU stand still.
    pub forward_progress: ForwardProgress,
    backend: ArcSwapOption<Box<dyn Backend>>,
    /// Id of the data pool, or [`NO_POOL`] while it is unknown.
    data_pool: AtomicI64,
    /// Caches `Backend::read_needs_buffer` of the current backend.
    reads_into_buffers: AtomicBool,
    /// True if the LU has QoS limits, that is, if `throttle` is set. Lets LUs without limits skip QoS with a single
    /// atomic load.
    is_limited: AtomicBool,
    throttle: ArcSwapOption<Throttle>,
    /// See [`Unit::detects_zeroes`].
    detects_zeroes: AtomicBool,
    /// See [`Unit::writes_wait_for_room`].
    writes_wait_for_room: AtomicBool,
    /// See [`Unit::is_out_of_service`].
    is_out_of_service: AtomicBool,
    /// The TAS bit of the Control mode page at the time when tasks were last aborted.
    tas_at_abort: AtomicBool,
    /// The highest ownership epoch in which this daemon lost the LU or an operation had an unknown outcome. Recorded
    /// even if the LU had already stopped admitting I/O.
    lost_epoch: AtomicU64,
    lost: Notify,
    /// Number of erases that this daemon has begun.
    pub(crate) erases: AtomicU64,
    size_refresh: SizeRefresh,
}

/// Coordinates refreshes of the image size while another daemon serves the LU.
#[derive(Default)]
struct SizeRefresh {
    /// Number of completed refreshes, and the time of the last successful one.
    ended: Mutex<(u64, Option<Instant>)>,
    wanted: Notify,
}

/// Marks an unknown data pool. Real pool ids start at 1.
const NO_POOL: i64 = -1;
/// How long a refreshed image size stays valid. A host's capacity query within this time does not trigger another
/// refresh.
pub const SIZE_CACHE_TIME: Duration = Duration::from_secs(2);

impl Unit {
    /// Creates an LU that is not served yet, for use by `shards` I/O threads.
    pub fn new(id: LuId, name: String, scsi: LogicalUnit, shards: usize) -> Arc<Self> {
        Arc::new(Self {
            id,
            slow_ops: Arc::new(SlowOpState::new(id, name.clone(), shards)),
            name,
            scsi,
            gate: Gate::new(shards),
            pr_requests: PrRequestQueue::default(),
            errors: Errors::default(),
            uses: UseHistory::default(),
            waiters: OwnerWaiters::default(),
            forward_progress: ForwardProgress::new(lusd_common::clock::now()),
            backend: ArcSwapOption::empty(),
            data_pool: AtomicI64::new(NO_POOL),
            reads_into_buffers: AtomicBool::new(false),
            is_limited: AtomicBool::new(false),
            throttle: ArcSwapOption::empty(),
            detects_zeroes: AtomicBool::new(false),
            writes_wait_for_room: AtomicBool::new(false),
            barriers: BarrierLog::default(),
            is_out_of_service: AtomicBool::new(false),
            tas_at_abort: AtomicBool::new(true),
            lost_epoch: AtomicU64::new(0),
            erases: AtomicU64::new(0),
            lost: Notify::new(),
            size_refresh: SizeRefresh::default(),
        })
    }

    /// Starts serving under `epoch`. The caller must own the LU: the previous owner is fenced, and the exclusive lock
    /// is acquired and verified.
    pub fn serve(&self, epoch: LuEpoch, backend: SharedBackend) {
        self.reads_into_buffers.store(backend.read_needs_buffer(), SeqCst);
        self.backend.store(Some(backend));
        self.uses.restart(lusd_common::clock::now());
        self.scsi.set_access(AccessState::Serving);
        self.pr_requests.open();
        self.gate.open(epoch);
    }

    /// Stops serving in an orderly way: admits no new I/O, waits for in-flight I/O to complete, and returns the
    /// backend.
    pub async fn stop(&self, access: AccessState) -> Option<SharedBackend> {
        self.scsi.set_access(access);
        self.gate.shut();
        self.pr_requests.shut();
        self.gate.drained().await;
        self.backend.swap(None)
    }

    /// Removes and returns the backend. The caller must either have marked the LU's ownership as lost (`Gate::revoke`),
    /// or keep I/O quiesced (`Gate::quiesce`) until it calls `Gate::shut`.
    pub fn retire_backend(&self) -> Option<SharedBackend> {
        self.backend.swap(None)
    }

    /// Records that this daemon has lost the ownership of the LU that it held under `epoch`, so that in-flight
    /// operations are not sent a status. Idempotent; may be called from any thread.
    pub fn lost(&self, epoch: LuEpoch, unknown: bool) {
        if self.gate.epoch() != epoch {
            return;
        }
        // Record the loss of ownership even during an orderly stop, so that the LU is not reported as cleanly handed
        // over.
        self.lost_epoch.fetch_max(epoch.0, SeqCst);
        if !self.gate.is_serving() {
            return;
        }
        error!(lu = %self.name, epoch = epoch.0, unknown, "lost ownership; resetting sessions with commands in flight");
        self.scsi.set_access(AccessState::Transitioning);
        self.gate.revoke();
        self.pr_requests.shut();
        self.lost.notify_one();
    }

    /// Returns true if no other daemon had served the LU since `epoch` when this call began. An open gate does not show
    /// that, because a daemon learns late of its fence. The call waits for as long as Ceph stalls.
    pub async fn confirm_ownership(&self, epoch: LuEpoch) -> bool {
        let Some(check) = self.backend().as_ref().map(|backend| backend.check_fence()) else { return false };
        let checked = tokio::select! {
            biased;
            () = self.gate.revoked(epoch) => return false,
            checked = check => checked.map_err(BackendError::from_errno),
        };
        if checked == Err(BackendError::Lost) && Check::FencedOwner.is_on() {
            self.lost(epoch, false);
        }
        // A handover fences nobody, but keeps the gate from opening again under this epoch.
        (checked.is_ok() || !Check::FencedOwner.is_on())
            && self.gate.is_open()
            && !self.gate.is_revoked(epoch)
    }

    /// Returns whether this daemon lost ownership of the LU, or an operation had an unknown outcome, under `epoch`.
    pub fn was_lost(&self, epoch: LuEpoch) -> bool {
        self.lost_epoch.load(SeqCst) == epoch.0
    }

    /// Waits until this daemon loses ownership of the LU, as reported through [`Unit::lost`].
    pub async fn until_lost(&self) {
        self.lost.notified().await;
    }

    /// The backend, while this daemon serves the LU.
    #[inline]
    pub fn backend(&self) -> Guard<Option<SharedBackend>> {
        self.backend.load()
    }

    /// Returns how long the LU's pool has been full, if it is and this daemon serves the LU.
    pub fn full_for(&self) -> Option<Duration> {
        self.backend().as_ref()?.full_for()
    }

    /// Records that a change has found no room, and whether it `waits` or fails.
    pub fn note_lack_of_room(&self, waits: bool) {
        self.writes_wait_for_room.store(waits, SeqCst);
    }

    /// Returns true if the pool is full, and the last change that found no room has begun to wait. Costs one atomic load
    /// otherwise.
    #[inline]
    pub fn writes_wait_for_room(&self) -> bool {
        self.writes_wait_for_room.load(SeqCst) && self.is_still_full()
    }

    #[cold]
    fn is_still_full(&self) -> bool {
        let is_full = self.full_for().is_some();
        if !is_full {
            self.writes_wait_for_room.store(false, SeqCst);
        }
        is_full
    }

    /// Makes snapshots wait for a change that the back end does not have yet, until the result is dropped.
    pub(crate) fn prepare_write(&self) -> Option<Preparation> {
        self.backend().as_ref().and_then(|backend| backend.prepare_write())
    }

    /// Replaces the back end if resizing it to `capacity` bytes needs a new one. The caller must have quiesced the LU
    /// with `Gate::quiesce`.
    pub fn resize_backend(&self, capacity: u64) {
        if let Some(other) = self.backend.load().as_ref().and_then(|backend| backend.resize(capacity)) {
            self.reads_into_buffers.store(other.read_needs_buffer(), SeqCst);
            self.backend.store(Some(Arc::new(other)));
        }
    }

    /// Returns whether reads allocate a buffer, which the caller must reserve from the buffer pool first.
    #[inline]
    pub fn reads_into_buffers(&self) -> bool {
        self.reads_into_buffers.load(SeqCst)
    }

    /// Returns whether a large write of zeroes to an unallocated range leaves that range unallocated.
    #[inline]
    pub fn detects_zeroes(&self) -> bool {
        self.detects_zeroes.load(SeqCst)
    }

    /// Turns zero detection on or off for new writes.
    pub fn set_detect_zeroes(&self, detects: bool) {
        self.detects_zeroes.store(detects, SeqCst);
    }

    /// Returns true while the LU is out of service and its contents may be replaced, as by a rollback.
    pub fn is_out_of_service(&self) -> bool {
        self.is_out_of_service.load(SeqCst)
    }

    /// Sets the configured write protection and [`Unit::is_out_of_service`]. Returns true if either has changed, and the caller
    /// must then have the connections end their waiting writes.
    pub fn restrict(&self, read_only: bool, is_out_of_service: bool) -> bool {
        let before = (self.scsi.is_read_only(), self.is_out_of_service.swap(is_out_of_service, SeqCst));
        self.scsi.set_read_only(read_only);
        before != (read_only, is_out_of_service)
    }

    /// Returns whether the LU has QoS limits.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.is_limited.load(SeqCst)
    }

    /// Returns the LU's QoS throttle, if it has limits.
    pub fn throttle(&self) -> Option<Arc<Throttle>> {
        self.throttle.load_full()
    }

    /// Sets the QoS limits for new commands. Commands that QoS has already delayed keep their scheduled start time.
    pub fn set_limits(&self, limits: Limits) {
        if self.throttle().map_or(Limits::default(), |throttle| throttle.limits()) != limits {
            self.throttle.store(Throttle::new(limits).map(Arc::new));
            self.is_limited.store(!limits.is_none(), SeqCst);
        }
    }

    /// Returns the id of the data pool, if known.
    pub fn data_pool(&self) -> Option<i64> {
        Some(self.data_pool.load(SeqCst)).filter(|pool| *pool != NO_POOL)
    }

    /// Sets the id of the data pool. `None` is ignored, because an image's data pool never changes.
    pub fn set_data_pool(&self, pool: Option<i64>) {
        if let Some(pool) = pool {
            self.data_pool.store(pool, SeqCst);
        }
    }

    /// Requests that the image size be read again for a host's capacity query, if another daemon serves the LU and the
    /// cached size is not recent. Wakes [`Unit::size_refresh_requested`] and returns the sequence number of the refresh
    /// to wait for.
    pub fn request_size_refresh(&self, now: Instant) -> Option<u64> {
        if self.scsi.access() != AccessState::Standby {
            return None;
        }
        let (ended, last) = *self.refresh_state();
        if last.is_some_and(|last| now.saturating_duration_since(last) < SIZE_CACHE_TIME) {
            return None;
        }
        self.size_refresh.wanted.notify_one();
        Some(ended + 1)
    }

    /// Has the image size read again, however recent the cached size is, unless this daemon serves the LU.
    pub fn invalidate_size(&self) {
        if self.scsi.access() != AccessState::Serving {
            self.refresh_state().1 = None;
            self.size_refresh.wanted.notify_one();
        }
    }

    /// Returns whether the re-read of the image size with sequence number `refresh` has completed.
    pub fn is_size_refreshed(&self, refresh: u64) -> bool {
        self.refresh_state().0 >= refresh
    }

    /// Waits until a host's capacity query requires the image size to be read again.
    pub async fn size_refresh_requested(&self) {
        self.size_refresh.wanted.notified().await;
    }

    /// Records that a re-read of the image size has completed. `seen` is true if it succeeded.
    pub fn record_size_refresh(&self, now: Instant, seen: bool) {
        let mut state = self.refresh_state();
        state.0 += 1;
        if seen {
            state.1 = Some(now);
        }
    }

    fn refresh_state(&self) -> MutexGuard<'_, (u64, Option<Instant>)> {
        self.size_refresh.ended.lock()
    }

    /// Resets an LU that this daemon serves: aborts all tasks, and raises `attention` for every nexus.
    pub fn reset(&self, attention: UnitAttention) {
        self.latch_tas();
        self.barriers.reset(self.gate.epoch());
        self.scsi.reset(attention, None);
    }

    /// Loads the barriers from the LU's record, before [`Unit::serve`]. Hosts get a unit attention for a reset that this
    /// daemon did not know.
    pub fn adopt_barriers(&self, stored: &Barriers) {
        if self.barriers.adopt(stored) {
            self.scsi.raise(UnitAttention::DeviceReset, None);
        }
    }

    /// Like [`Unit::adopt_barriers`], for a report of the LU's owner. Returns true if it tells of a new reset.
    pub fn learn_barriers(&self, report: BarrierReport) -> bool {
        let is_reset = self.barriers.learn(report);
        if is_reset {
            self.scsi.raise(UnitAttention::DeviceReset, None);
        }
        is_reset
    }

    /// Latches the TAS bit of the Control mode page. Call this before one nexus aborts the tasks of others: TAS decides
    /// whether those tasks get TASK ABORTED status.
    pub fn latch_tas(&self) {
        self.tas_at_abort.store(self.scsi.task_aborted_status(), SeqCst);
    }

    /// Returns whether a task that was aborted by another nexus completes with TASK ABORTED status.
    pub fn reports_task_aborted(&self) -> bool {
        self.tas_at_abort.load(SeqCst)
    }
}

impl std::fmt::Debug for Unit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unit")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("gate", &self.gate)
            .finish()
    }
}
