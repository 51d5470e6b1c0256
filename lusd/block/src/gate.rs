//! The LU gate checks that this daemon owns the LU, and counts in-flight I/O. Every block operation passes it twice,
//! before submission and before its status is sent.
//!
//! ```text
//!            open(epoch)                 shut()
//!   Shut ───────────────► Open ───────────────────► Shut(draining)  ──drained()──► nothing is in flight
//!                          │  ▲                        │
//!                 quiesce()│  │drop(Quiesced)          │ revoke(): in-flight operations get no status
//!                          ▼  │                        ▼
//!                         Held (new I/O waits)        Shut(revoked)
//! ```
//!
//! Invariants
//! * An operation enters under exactly one LU epoch and leaves once. Its status may be sent only if [`Gate::leave`]
//!   finds that epoch not revoked.
//! * After [`Gate::drained`] returns for a gate that is not open, no operation is between `enter` and `leave` on any
//!   shard.
//! * While an operation has exclusive access to a range ([`Gate::enter_exclusive`], then [`Gate::wait_exclusive`]), no overlapping
//!   operation is in flight.
//! * Ranges locked with [`Gate::lock_ranges`] stay locked until the operation leaves, and block later overlapping
//!   operations.
//! * While a shard is stalled with I/O in flight on this LU, no other shard can enter (see the `stall` module).
//! * Reads and writes take no lock: each pass costs one atomic update of a per-shard cache line and a few loads. The
//!   range lock table is only consulted while some range is locked.
//!
//! An entering operation increments its counter *before* reading the state, and closing changes the state *before*
//! reading the counters, all with sequential consistency. So either the operation sees the gate closed or the closer
//! sees the operation (Dekker's algorithm; the tests check all interleavings).

mod range_lock;
#[cfg(test)]
mod range_tests;
pub mod stall;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use lusd_scsi::Range;
use tokio::sync::Notify;

use self::range_lock::{RangeLockId, RangeLocks};
use self::stall::StallDetector;

/// The ownership epoch of an LU, incremented on every change of owner. See `lu.<id>` in doc/internals/map.md.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LuEpoch(pub u64);

/// Largest ownership epoch that fits in `Gate::state`, whose low two bits hold one of the `MODE_*` values.
const EPOCH_MAX: u64 = u64::MAX >> 2;

const MODE_SHUT: u64 = 0;
const MODE_OPEN: u64 = 1;
/// The LU is temporarily quiesced by `Gate::quiesce`. New operations wait until I/O resumes under the same ownership
/// epoch.
const MODE_HELD: u64 = 2;
/// This daemon has lost the LU. No new operation is admitted, and those admitted under this ownership epoch must not be
/// sent a status.
const MODE_REVOKED: u64 = 3;

/// Index of the in-flight counter ("lane") for operations that are tracked by range locks. Lanes 0 and 1 count all
/// other operations (see the `range_lock` module). Operations move here from those lanes, so this must be the last
/// lane: a sum taken in index order then cannot miss an operation that is moving.
const LANE_LOCKED: usize = 2;
const LANES: usize = 3;

/// One shard's counters of in-flight operations, on their own cache line. Each operation is counted in one of the
/// counters, called its lane.
#[repr(align(128))]
#[derive(Default)]
struct InFlight([AtomicU64; LANES]);

/// The reason why the LU's gate (its ownership and range lock check) does not admit an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EnterError {
    /// The LU is quiesced, the blocks are range-locked, or an I/O thread has stalled. Queue the command and retry when
    /// woken.
    Held,
    /// This daemon does not currently serve the LU.
    Shut,
}

/// The decision of [`Gate::leave`] on whether a completed operation's status may be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disposition {
    /// The ownership epoch under which the operation entered is still valid, so its status may be sent.
    Answer,
    /// The LU was lost while the operation was in flight. No status may be sent, and the session must be reset.
    Revoked,
}

/// Proof that the LU's gate (its ownership check) admitted one in-flight operation. Must be returned through
/// [`Gate::leave`]; dropping it panics.
#[must_use = "an operation that entered the gate must leave it"]
#[derive(Debug)]
pub struct Permit {
    epoch: LuEpoch,
    range_lock: Option<RangeLockId>,
    shard: u32,
    lane: u8,
    spent: bool,
}

impl Permit {
    /// Returns the LU's ownership epoch at the time the operation was admitted.
    pub fn epoch(&self) -> LuEpoch {
        self.epoch
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        assert!(self.spent || std::thread::panicking(), "a gate permit was dropped without leaving the gate");
    }
}

/// Admits block operations on one LU while this daemon owns it, and counts those in flight.
pub struct Gate {
    /// The LU's ownership epoch and one of the `MODE_*` values, packed as `epoch << 2 | mode`.
    state: AtomicU64,
    in_flight: Box<[InFlight]>,
    range_locks: RangeLocks,
    /// Counts the changes of `state`.
    transitions: AtomicU64,
    /// Notified on every mode change, and when an operation leaves while the gate is not open or a range is locked.
    changed: Notify,
    /// Ensures that only one task at a time quiesces the LU with `Gate::quiesce`.
    quiescing: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (epoch, mode) = split(self.state.load(SeqCst));
        let mode = ["shut", "open", "held", "revoked"][mode as usize];
        write!(f, "Gate({mode}, e{}, {} inside)", epoch.0, self.in_flight())
    }
}

fn join(epoch: LuEpoch, mode: u64) -> u64 {
    assert!(epoch.0 <= EPOCH_MAX, "LU epoch out of range");
    epoch.0 << 2 | mode
}

fn split(word: u64) -> (LuEpoch, u64) {
    (LuEpoch(word >> 2), word & 3)
}

impl Gate {
    /// Creates a gate that admits no I/O until it is opened, with in-flight counters for `shards` I/O threads.
    pub fn new(shards: usize) -> Self {
        assert!(shards > 0);
        Self {
            state: AtomicU64::new(join(LuEpoch(0), MODE_SHUT)),
            in_flight: (0..shards).map(|_| InFlight::default()).collect(),
            range_locks: RangeLocks::default(),
            transitions: AtomicU64::new(0),
            changed: Notify::new(),
            quiescing: tokio::sync::Mutex::new(()),
        }
    }

    /// Admits an operation that accesses no blocks, and counts it as in flight on `shard`.
    #[inline]
    pub fn enter(&self, shard: usize) -> Result<Permit, EnterError> {
        self.enter_lane(shard, self.range_locks.lane())
    }

    /// Admits an operation on `ranges` before its submission, and counts it as in flight on `shard`. If a range lock
    /// blocks the operation, `waker` is notified when a lock is released. There is no wakeup if a stalled shard (I/O
    /// thread) blocks it.
    #[inline(always)]
    pub fn enter_on(
        &self,
        shard: usize,
        ranges: &[Range],
        waker: &Arc<Notify>,
        stall_detector: &StallDetector,
    ) -> Result<Permit, EnterError> {
        let permit = self.enter(shard)?;
        if self.blocked_by_stall(shard, stall_detector)
            || self.range_locks.any() && self.range_locks.conflicts(ranges, waker)
        {
            self.leave(permit);
            return Err(EnterError::Held);
        }
        Ok(permit)
    }

    /// Admits an operation and locks `ranges` against later operations until it calls `leave`. To exclude earlier
    /// operations too, it must call [`Gate::wait_exclusive`].
    pub fn enter_exclusive(
        &self,
        shard: usize,
        ranges: &[Range],
        waker: &Arc<Notify>,
        stall_detector: &StallDetector,
    ) -> Result<Permit, EnterError> {
        let mut permit = self.enter_lane(shard, LANE_LOCKED)?;
        if !self.blocked_by_stall(shard, stall_detector) {
            permit.range_lock = self.range_locks.try_lock(ranges, waker);
        }
        if permit.range_lock.is_none() {
            self.leave(permit);
            return Err(EnterError::Held);
        }
        Ok(permit)
    }

    /// Returns whether `shard` must not start I/O, because a shard's thread has stalled or the whole daemon is barred
    /// from I/O. Must be checked before the range locks, because a resuming shard locks its ranges before it clears its
    /// stall flag.
    #[inline(always)]
    fn blocked_by_stall(&self, shard: usize, stall_detector: &StallDetector) -> bool {
        stall_detector.any() && stall_detector.blocks_entry(shard, |other| self.is_entered_by(other))
    }

    /// Locks `ranges` for the in-flight operation that holds `permit`, so that later overlapping operations are blocked
    /// until it leaves the gate. Exclusive operations on other ranges no longer wait for this operation, but drains and
    /// `quiesce` still do. If `ranges` is empty, no other I/O is blocked.
    pub fn lock_ranges(&self, permit: &mut Permit, ranges: &[Range]) {
        let (shard, lane) = (permit.shard as usize, usize::from(permit.lane));
        if lane == LANE_LOCKED {
            return;
        }
        // Lock the ranges before decrementing the in-flight counter that has counted this operation so far: a task that
        // waits for that counter to reach zero checks the range locks afterwards.
        if !ranges.is_empty() && !self.is_revoked(permit.epoch) {
            permit.range_lock = Some(self.range_locks.force_lock(ranges));
        }
        self.in_flight[shard].0[LANE_LOCKED].fetch_add(1, SeqCst);
        permit.lane = LANE_LOCKED as u8;
        self.leave_lane(shard, lane);
    }

    /// Waits until all earlier operations that may overlap the range locked by `permit` have completed. Other I/O on
    /// the LU continues.
    pub async fn wait_exclusive(&self, permit: &Permit) {
        let claim = permit.range_lock.expect("has a range for itself");
        self.range_locks.synchronize(|lane| self.wait_empty(move |inside| inside.0[lane].load(SeqCst))).await;
        self.wait_until(|| !self.range_locks.is_shared(claim)).await;
    }

    #[inline(always)]
    fn enter_lane(&self, shard: usize, lane: usize) -> Result<Permit, EnterError> {
        self.in_flight[shard].0[lane].fetch_add(1, SeqCst);
        let (epoch, mode) = split(self.state.load(SeqCst));
        if mode == MODE_OPEN {
            return Ok(Permit {
                epoch,
                range_lock: None,
                shard: shard as u32,
                lane: lane as u8,
                spent: false,
            });
        }
        self.leave_lane(shard, lane);
        Err(if mode == MODE_HELD { EnterError::Held } else { EnterError::Shut })
    }

    /// Stops counting a completed operation as in flight, and rechecks the LU's ownership before the operation's status
    /// is sent. May be called on any thread.
    #[inline(always)]
    pub fn leave(&self, mut permit: Permit) -> Disposition {
        permit.spent = true;
        let disposition =
            if self.is_revoked(permit.epoch) { Disposition::Revoked } else { Disposition::Answer };
        if let Some(claim) = permit.range_lock.take() {
            self.range_locks.unlock(claim);
        }
        self.leave_lane(permit.shard as usize, usize::from(permit.lane));
        disposition
    }

    /// Returns whether the LU's ownership under `epoch` was lost or superseded, so that operations admitted under it
    /// must not be sent a status.
    #[inline]
    pub fn is_revoked(&self, epoch: LuEpoch) -> bool {
        let (now, mode) = split(self.state.load(SeqCst));
        epoch != now || mode == MODE_REVOKED
    }

    /// Waits until the LU's ownership under `epoch` is lost, or superseded by a newer epoch.
    pub async fn revoked(&self, epoch: LuEpoch) {
        self.wait_until(|| self.is_revoked(epoch)).await;
    }

    #[inline]
    fn leave_lane(&self, shard: usize, lane: usize) {
        let before = self.in_flight[shard].0[lane].fetch_sub(1, SeqCst);
        assert!(before > 0, "more operations left the gate than entered it");
        if split(self.state.load(SeqCst)).1 != MODE_OPEN || self.range_locks.any() {
            self.changed.notify_waiters();
        }
    }

    /// Starts admitting I/O under the ownership epoch `epoch`. The caller must own the LU: the previous owner is
    /// fenced, and the exclusive lock is acquired and verified.
    ///
    /// # Panics
    /// Panics if the gate is not shut, or if `epoch` is not greater than the previous epoch.
    pub fn open(&self, epoch: LuEpoch) {
        let (old, mode) = split(self.state.load(SeqCst));
        assert!(mode == MODE_SHUT || mode == MODE_REVOKED, "opened a gate that is not shut");
        assert!(epoch > old, "an LU epoch never goes back: {} after {}", epoch.0, old.0);
        // Any remaining range locks belong to I/O of a blocklisted RADOS client, whose writes can no longer be applied.
        self.range_locks.clear();
        self.state.store(join(epoch, MODE_OPEN), SeqCst);
        self.note_transition();
    }

    /// Stops admitting I/O. In-flight operations may still complete and return status. Follow with [`Gate::drained`].
    pub fn shut(&self) {
        self.set_mode(MODE_SHUT);
    }

    /// Stops admitting I/O because this daemon lost ownership of the LU. In-flight operations must not be sent a
    /// status.
    pub fn revoke(&self) {
        self.set_mode(MODE_REVOKED);
    }

    fn set_mode(&self, mode: u64) {
        let _ = self.state.fetch_update(SeqCst, SeqCst, |word| {
            let (epoch, old) = split(word);
            // Once the LU's ownership under this epoch is lost (revoked), no mode change may undo that.
            Some(join(epoch, if old == MODE_REVOKED { MODE_REVOKED } else { mode }))
        });
        self.note_transition();
    }

    fn note_transition(&self) {
        self.transitions.fetch_add(1, SeqCst);
        self.changed.notify_waiters();
    }

    /// Returns a number that changes when the gate opens or shuts, or a range is unlocked. An operation that was held
    /// need not try again before, unless a stalled shard held it. Read the number before the attempt.
    #[inline]
    pub fn version(&self) -> u64 {
        self.transitions.load(SeqCst).wrapping_add(self.range_locks.releases())
    }

    /// Returns true if this daemon serves the LU: I/O is admitted, or is only temporarily quiesced.
    pub fn is_serving(&self) -> bool {
        matches!(split(self.state.load(SeqCst)).1, MODE_OPEN | MODE_HELD)
    }

    /// Returns true if this daemon serves the LU, and has not quiesced it.
    pub(crate) fn is_open(&self) -> bool {
        split(self.state.load(SeqCst)).1 == MODE_OPEN
    }

    /// Returns the ownership epoch under which this daemon last started serving the LU.
    pub fn epoch(&self) -> LuEpoch {
        split(self.state.load(SeqCst)).0
    }

    /// Returns whether `shard` has an operation in flight.
    #[inline]
    pub(crate) fn is_entered_by(&self, shard: usize) -> bool {
        self.in_flight[shard].total() > 0
    }

    /// Returns the number of operations in flight on all shards.
    pub fn in_flight(&self) -> u64 {
        self.in_flight.iter().map(InFlight::total).sum()
    }

    /// Waits until no operation is in flight on the LU. Only meaningful while new operations are not being admitted.
    pub async fn drained(&self) {
        // No new I/O is admitted, so a later operation only increments an in-flight counter briefly and then backs out.
        self.wait_empty(InFlight::total).await;
    }

    /// Waits until `count` is 0 for every shard.
    async fn wait_empty(&self, count: impl Fn(&InFlight) -> u64) {
        self.wait_until(|| self.in_flight.iter().all(|inside| count(inside) == 0)).await;
    }

    /// Waits until `condition` holds, rechecking it whenever `changed` is notified.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if condition() {
                return;
            }
            changed.await;
        }
    }

    /// Quiesces the LU: blocks new operations and waits for in-flight ones, until the returned guard is dropped. Used
    /// for rare events such as a handover. A hung operation blocks this call and with it all new I/O, so the caller
    /// should apply a timeout.
    ///
    /// Returns `None` if the gate is shut or gets shut during the wait, even if it has reopened since.
    pub async fn quiesce(&self) -> Option<Quiesced<'_>> {
        let guard = self.quiescing.lock().await;
        let open = self.state.fetch_update(SeqCst, SeqCst, |word| {
            let (epoch, mode) = split(word);
            (mode == MODE_OPEN).then(|| join(epoch, MODE_HELD))
        });
        let held = join(split(open.ok()?).0, MODE_HELD);
        // From here on, dropping the guard resumes I/O on the LU, even if this future is cancelled while it waits.
        let quiesced = Quiesced { gate: self, _guard: guard };
        let is_held = || self.state.load(SeqCst) == held;
        self.wait_until(|| !is_held() || self.in_flight() == 0).await;
        is_held().then_some(quiesced)
    }
}

impl InFlight {
    fn total(&self) -> u64 {
        self.0.iter().map(|lane| lane.load(SeqCst)).sum()
    }
}

/// Guard that keeps the LU quiesced: new operations wait until it is dropped. See [`Gate::quiesce`].
pub struct Quiesced<'a> {
    gate: &'a Gate,
    _guard: tokio::sync::MutexGuard<'a, ()>,
}

impl Drop for Quiesced<'_> {
    fn drop(&mut self) {
        let _ = self.gate.state.fetch_update(SeqCst, SeqCst, |word| {
            let (epoch, mode) = split(word);
            (mode == MODE_HELD).then(|| join(epoch, MODE_OPEN))
        });
        self.gate.note_transition();
    }
}

#[cfg(test)]
mod tests;
