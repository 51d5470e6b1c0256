//! Limits the memory used by command data buffers, per connection and per daemon.
//!
//! Memory is charged before data is received or read, and released when its last byte has been written or sent.
//! Immediate and unsolicited data must be charged as soon as the command arrives. Data solicited by R2T and read
//! buffers can wait, so they have a lower limit. The unsolicited data of writes that wait for their buffer is the
//! *backlog*. It has limits of its own, so that a deep queue takes nothing from the commands that can run.
//!
//! Usage is accounted per Ceph pool, because an unresponsive pool may hold on to its buffers for hours. The limits are:
//! - Each pool, across the daemon: `DEFERRABLE_RATIO` or `IMMEDIATE_RATIO` times the memory that remains free. However
//!   many pools hang, some memory is left for the next one.
//! - Each pool, per connection: `lus_connection_memory`. A hung pool takes nothing from the host's LUs in other pools.
//! - The backlog: `lus_connection_memory` again, and across the daemon `BACKLOG_EIGHTHS` of what its pool could get.
//! - Each unresponsive LU: half of the daemon's limit, a quarter of the connection's, and no access to the reserve.
//!   Other LUs in its pool keep working.
//! - An LU that is unresponsive or [stalled](crate::forward_progress) keeps backlog only while its pool stays an eighth
//!   below the limits for backlog and for buffers. The pool's other LUs thus find memory, and displace that backlog.
//!
//! Memory held by a slow operation is set aside: it still counts against the daemon, but no longer against its pool.
//!
//! Three rules prevent deadlock. A connection stops reading only if none of its commands is waiting for Data-Out and
//! all of its LUs are in one pool. If all of a pool's memory is held by commands that need more, the pool's reserve
//! lets them complete one at a time. A command that gets no memory within two thirds of `STALL_BOUND` (3 s) fails with
//! BUSY and its data is discarded, so that the commands behind it are read before they are too old to execute.

use std::cell::{Ref, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Size in bytes of the buffer reserve that is kept for each Ceph pool to prevent deadlock. Enough for the largest
/// command: its data plus an equal buffer for verification.
pub const RESERVE_BYTES: usize = 2 * lusd_scsi::MAX_TRANSFER_BYTES as usize;

/// For allocations that can wait (read buffers and R2T data), the LUs of one Ceph pool may use at most this multiple of
/// the buffer memory that remains free. A single pool thus gets three quarters of the daemon's budget.
const DEFERRABLE_RATIO: usize = 3;
/// A Ceph pool's limit for allocations that can wait, in eighths of the buffer memory that other pools leave.
const DEFERRABLE_EIGHTHS: usize = 8 * DEFERRABLE_RATIO / (DEFERRABLE_RATIO + 1);
/// For allocations that cannot wait (immediate and unsolicited data), the LUs of one Ceph pool may use at most this
/// multiple of the buffer memory that remains free. A single pool thus gets seven eighths of the daemon's budget.
const IMMEDIATE_RATIO: usize = 7;
/// A Ceph pool's backlog may take this many eighths of the memory that other pools leave. Buffers may take six, so the
/// backlog can always drain.
const BACKLOG_EIGHTHS: usize = 5;

/// A memory shortage is reported once this many consecutive checks, one per second, have found failed allocations.
/// Anything shorter is a burst, or a hung Ceph pool whose LUs are not yet marked unresponsive.
const SHORTAGE_CHECKS: u32 = 5;

/// Returns how much of a connection's memory `limit` may be used by allocations that can wait (read buffers and R2T
/// data).
const fn deferrable_limit(limit: usize) -> usize {
    limit / 4 * 3
}

/// The daemon's budget for data buffers. All sizes are in bytes.
#[derive(Debug)]
pub struct DataMemory {
    limit: usize,
    used: AtomicUsize,
    /// Set if the daemon's budget has refused an allocation since the last check.
    refused: AtomicBool,
    /// Number of consecutive calls of `is_short` that found a refused allocation.
    short: AtomicU32,
    /// Buffer usage per Ceph pool. Locked only when a connection first uses a pool.
    pools: Mutex<HashMap<PoolId, Arc<PoolMemory>>>,
}

/// ID of the Ceph pool that stores an LU's data, or `None` for a `ram:` or `null:` LU.
pub type PoolId = Option<i64>;

/// Buffer usage of all LUs in one Ceph pool.
#[derive(Debug, Default)]
struct PoolMemory {
    /// Bytes in use, excluding the buffers of slow operations, which count only against the daemon's budget.
    used: AtomicUsize,
    /// The part of `used` that is backlog.
    backlog: AtomicUsize,
    reserve_taken: AtomicBool,
    waiting: AtomicUsize,
    freed: Notify,
}

impl PoolMemory {
    #[inline]
    fn note_freed(&self) {
        if self.waiting.load(SeqCst) > 0 {
            self.freed.notify_waiters();
        }
    }

    /// Waits until a command on this Ceph pool releases buffer memory.
    async fn freed(&self) {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, SeqCst);
            }
        }
        self.waiting.fetch_add(1, SeqCst);
        let _waiting = Waiting(&self.waiting);
        self.freed.notified().await;
    }
}

impl DataMemory {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        let (used, refused, short) = Default::default();
        Arc::new(Self { limit, used, refused, short, pools: Mutex::default() })
    }

    /// Returns true if allocations have been failing for several seconds. Must be called once a second, by a single
    /// caller.
    pub fn is_short(&self) -> bool {
        let short =
            if self.refused.swap(false, SeqCst) { self.short.load(SeqCst).saturating_add(1) } else { 0 };
        self.short.store(short, SeqCst);
        short >= SHORTAGE_CHECKS
    }

    /// Returns the number of bytes currently held by commands.
    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    fn pool(&self, pool: PoolId) -> Arc<PoolMemory> {
        let mut pools = self.pools.lock();
        pools.entry(pool).or_default().clone()
    }

    /// Returns true if, after allocating `bytes`, the buffer usage of the Ceph pool `pool` would be at most `times`
    /// times the daemon's remaining free memory.
    #[inline]
    fn may_have(&self, pool: &PoolMemory, bytes: usize, times: usize) -> bool {
        let free = self.limit.saturating_sub(self.used()).saturating_sub(bytes);
        pool.used.load(SeqCst).saturating_add(bytes) <= free.saturating_mul(times)
    }

    fn take(counter: &AtomicUsize, limit: usize, bytes: usize) -> bool {
        // Use compare-and-swap rather than add-then-undo. A transient overshoot would make the allocations of other
        // connections fail, and close their command windows.
        counter
            .fetch_update(SeqCst, SeqCst, |used| used.checked_add(bytes).filter(|sum| *sum <= limit))
            .is_ok()
    }
}

/// Buffer usage of one connection, per Ceph pool.
#[derive(Debug)]
pub struct ConnectionMemory {
    daemon: Arc<DataMemory>,
    limit: usize,
    shares: RefCell<Vec<(PoolId, Arc<Share>)>>,
}

impl ConnectionMemory {
    /// Creates the buffer accounting of one connection, which may take up to `limit` bytes per Ceph pool from the
    /// budget `daemon`.
    pub fn new(daemon: Arc<DataMemory>, limit: usize) -> Rc<Self> {
        Rc::new(Self { daemon, limit, shares: RefCell::default() })
    }

    /// Returns the daemon-wide budget that this connection draws from.
    pub fn daemon(&self) -> &Arc<DataMemory> {
        &self.daemon
    }

    /// Returns the connection's buffer account for the LUs in the Ceph pool `pool`. Drop the result promptly: it holds
    /// a `RefCell` borrow.
    #[inline]
    pub fn of(&self, pool: PoolId) -> Ref<'_, Arc<Share>> {
        let at = self.shares.borrow().iter().position(|(id, _)| *id == pool);
        let at = at.unwrap_or_else(|| self.add(pool));
        Ref::map(self.shares.borrow(), |shares| &shares[at].1)
    }

    #[cold]
    fn add(&self, pool: PoolId) -> usize {
        let (daemon, limit) = (self.daemon.clone(), self.limit);
        let pool_memory = daemon.pool(pool);
        let share = Share {
            daemon,
            pool: pool_memory,
            limit,
            used: AtomicUsize::new(0),
            aside: AtomicUsize::new(0),
            backlog: AtomicUsize::new(0),
            refused: AtomicBool::new(false),
        };
        let mut shares = self.shares.borrow_mut();
        shares.push((pool, Arc::new(share)));
        shares.len() - 1
    }

    /// Returns true if the command window should be closed, because every Ceph pool that the connection uses is over
    /// its memory limit for allocations that can wait (read buffers and R2T data).
    pub fn is_tight(&self) -> bool {
        let shares = self.shares.borrow();
        !shares.is_empty() && shares.iter().all(|(_, share)| share.is_tight())
    }

    /// Waits until buffer memory is released in a Ceph pool for which an allocation of this connection failed, or until
    /// a short timeout. The caller then retries the allocation.
    pub async fn freed(&self) {
        /// Maximum wait before retrying an allocation. No wakeup is sent for memory that another Ceph pool's commands
        /// release, or that was released before this call.
        const RETRY: std::time::Duration = std::time::Duration::from_millis(20);
        let refused = |(_, share): &&(PoolId, Arc<Share>)| share.refused.swap(false, SeqCst);
        let pool = self.shares.borrow().iter().find(refused).map(|(_, share)| share.pool.clone());
        match pool {
            Some(pool) => drop(tokio::time::timeout(RETRY, pool.freed()).await),
            None => tokio::time::sleep(RETRY).await,
        }
    }

    /// Returns true if the connection has used LUs in more than one Ceph pool. Such a connection must keep reading its
    /// socket when a command gets no memory, so that LUs in other pools are not blocked.
    pub fn uses_several_pools(&self) -> bool {
        self.shares.borrow().len() > 1
    }
}

/// Buffer usage of one connection for the LUs of one Ceph pool.
#[derive(Debug)]
pub struct Share {
    daemon: Arc<DataMemory>,
    pool: Arc<PoolMemory>,
    limit: usize,
    used: AtomicUsize,
    /// Bytes held by slow operations. These are not included in `used`, and do not count against the Ceph pool's limit.
    aside: AtomicUsize,
    /// Bytes of backlog. These are not included in `used`.
    backlog: AtomicUsize,
    /// Set when a buffer allocation fails for this connection and Ceph pool.
    refused: AtomicBool,
}

impl Share {
    /// Reserves `bytes` of buffer memory for data that cannot wait (immediate or unsolicited data). Returns `None` if
    /// that would exceed a limit.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.try_charge_to(Account::Buffer, bytes, self.limit, IMMEDIATE_RATIO)
    }

    /// Reserves `bytes` of buffer memory for a read or R2T data, which can wait. Returns `None` if less than a quarter
    /// of the connection's limit, or of the memory available to the Ceph pool, would remain free.
    pub fn try_charge_deferrable(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.try_charge_to(Account::Buffer, bytes, deferrable_limit(self.limit), DEFERRABLE_RATIO)
    }

    /// Reserves `bytes` of buffer memory for an LU whose RADOS I/O hangs, under stricter limits that leave memory for
    /// other LUs.
    #[cold]
    pub fn try_charge_unresponsive(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.try_charge_to(Account::Buffer, bytes, self.unresponsive_limit(bytes)?, DEFERRABLE_RATIO)
    }

    /// Returns the connection's limit for an unresponsive LU, unless the daemon cannot spare `bytes` for one.
    fn unresponsive_limit(&self, bytes: usize) -> Option<usize> {
        if self.daemon.used().saturating_add(bytes) > self.daemon.limit / 2 {
            self.refused.store(true, SeqCst);
            return None;
        }
        Some(self.limit / 4)
    }

    /// Reserves `bytes` for the unsolicited data of a write that waits for its buffer. For an unresponsive LU, backlog
    /// and buffers share one limit.
    #[cold]
    pub fn try_charge_backlog(self: &Arc<Self>, bytes: usize, is_unresponsive: bool) -> Option<Charge> {
        if bytes == 0 {
            return Some(Charge { share: self.clone(), bytes, reserve: false, account: Account::Backlog });
        }
        let limit = if is_unresponsive {
            self.unresponsive_limit(bytes)?.saturating_sub(self.used.load(SeqCst))
        } else {
            self.limit
        };
        if self.pool.backlog.load(SeqCst).saturating_add(bytes) > self.available() / 8 * BACKLOG_EIGHTHS {
            self.refused.store(true, SeqCst);
            self.daemon.refused.store(true, SeqCst);
            return None;
        }
        let charge = self.try_charge_to(Account::Backlog, bytes, limit, IMMEDIATE_RATIO)?;
        self.pool.backlog.fetch_add(bytes, SeqCst);
        Some(charge)
    }

    /// Returns the memory that other Ceph pools leave.
    fn available(&self) -> usize {
        (self.daemon.limit + self.pool.used.load(SeqCst)).saturating_sub(self.daemon.used())
    }

    /// Returns true if, with `bytes` more backlog, the Ceph pool stays an eighth below its limits for backlog and for
    /// allocations that can wait.
    #[cold]
    pub fn leaves_headroom(&self, bytes: usize) -> bool {
        let eighth = self.available() / 8;
        self.pool.backlog.load(SeqCst).saturating_add(bytes) <= eighth * (BACKLOG_EIGHTHS - 1)
            && self.pool.used.load(SeqCst).saturating_add(bytes) <= eighth * (DEFERRABLE_EIGHTHS - 1)
    }

    /// Returns true if a buffer fits into the eighth that the backlog must leave. Other pools may have grown since the
    /// backlog was admitted, and it would then prevent its own drain.
    #[cold]
    pub fn fits_beside_backlog(&self, bytes: usize) -> bool {
        let buffers = self.pool.used.load(SeqCst).saturating_sub(self.pool.backlog.load(SeqCst));
        buffers.saturating_add(bytes) <= self.available() / 8
    }

    #[inline]
    fn counter(&self, account: Account) -> &AtomicUsize {
        match account {
            Account::Buffer => &self.used,
            Account::Backlog => &self.backlog,
            Account::Aside => &self.aside,
        }
    }

    #[inline]
    fn try_charge_to(
        self: &Arc<Self>,
        account: Account,
        bytes: usize,
        limit: usize,
        times: usize,
    ) -> Option<Charge> {
        if !DataMemory::take(self.counter(account), limit, bytes) {
            self.refused.store(true, SeqCst);
            return None;
        }
        let daemon = &self.daemon;
        let may_have = daemon.may_have(&self.pool, bytes, times)
            || account == Account::Buffer && self.fits_beside_backlog(bytes);
        if !may_have || !DataMemory::take(&daemon.used, daemon.limit, bytes) {
            self.counter(account).fetch_sub(bytes, SeqCst);
            self.refused.store(true, SeqCst);
            daemon.refused.store(true, SeqCst);
            return None;
        }
        self.pool.used.fetch_add(bytes, SeqCst);
        Some(Charge { share: self.clone(), bytes, reserve: false, account })
    }

    /// Takes `bytes`, at most [`RESERVE_BYTES`], from the emergency buffer memory that is kept for each Ceph pool to
    /// prevent deadlock. It ignores all other limits. Only one command in the daemon can hold a pool's reserve at a
    /// time.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        assert!(bytes <= RESERVE_BYTES, "more than the reserve");
        if self.pool.reserve_taken.swap(true, SeqCst) {
            return None;
        }
        for used in [&self.used, &self.pool.used, &self.daemon.used] {
            used.fetch_add(bytes, SeqCst);
        }
        Some(Charge { share: self.clone(), bytes, reserve: true, account: Account::Buffer })
    }

    /// Returns true if the Ceph pool is over the daemon's limit for allocations that can wait.
    pub fn is_tight(&self) -> bool {
        !self.daemon.may_have(&self.pool, 0, DEFERRABLE_RATIO)
    }

    /// Returns true if the connection has used over a quarter of its limit for this Ceph pool, or the pool is low on
    /// buffer memory. Allocations that can wait should then be deferred until all pending input has been read.
    pub fn is_scarce(&self) -> bool {
        self.used.load(SeqCst) > self.limit / 4 || self.is_tight()
    }
}

/// A reservation of buffer memory, released on drop.
#[derive(Debug)]
pub struct Charge {
    share: Arc<Share>,
    bytes: usize,
    reserve: bool,
    account: Account,
}

/// The counter of its [`Share`] that includes a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Account {
    Buffer,
    Backlog,
    Aside,
}

impl Charge {
    /// Returns the account (one connection, one Ceph pool) that the memory is charged to.
    pub fn share(&self) -> &Arc<Share> {
        &self.share
    }

    /// Returns the size of the charge in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true for the result of [`Share::try_charge_backlog`].
    #[inline]
    pub fn is_backlog(&self) -> bool {
        self.account == Account::Backlog
    }

    /// Merges two reservations of buffer memory that were made for the same connection and Ceph pool.
    pub fn join(mut self, mut other: Self) -> Self {
        assert!(Arc::ptr_eq(&self.share, &other.share), "cannot merge charges of different shares");
        assert!(self.account == other.account, "cannot merge charges of different accounts");
        self.bytes += std::mem::take(&mut other.bytes);
        self.reserve |= std::mem::take(&mut other.reserve);
        self
    }

    /// Stops counting this memory against its Ceph pool's limit, because the operation that holds it is slow. Does
    /// nothing if the total memory exempted in this way would exceed the connection's limit.
    pub fn set_aside(&mut self) {
        let share = &self.share;
        if self.account != Account::Buffer || !DataMemory::take(&share.aside, share.limit, self.bytes) {
            return;
        }
        self.account = Account::Aside;
        share.used.fetch_sub(self.bytes, SeqCst);
        share.pool.used.fetch_sub(self.bytes, SeqCst);
        if std::mem::take(&mut self.reserve) {
            share.pool.reserve_taken.store(false, SeqCst);
        }
        share.pool.note_freed();
    }

    /// Ties this memory reservation to `data`, so that it is released when the last reference to the data is dropped.
    pub fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(Charged { data, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let share = &self.share;
        share.counter(self.account).fetch_sub(self.bytes, SeqCst);
        if self.is_backlog() {
            share.pool.backlog.fetch_sub(self.bytes, SeqCst);
        }
        if self.account != Account::Aside {
            share.pool.used.fetch_sub(self.bytes, SeqCst);
        }
        share.daemon.used.fetch_sub(self.bytes, SeqCst);
        if self.reserve {
            share.pool.reserve_taken.store(false, SeqCst);
        }
        share.pool.note_freed();
    }
}

struct Charged {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    const POOL: PoolId = Some(1);
    const OTHER: PoolId = Some(2);

    fn share(daemon: &Arc<DataMemory>, limit: usize, pool: PoolId) -> Arc<Share> {
        ConnectionMemory::new(daemon.clone(), limit).of(pool).clone()
    }

    #[test]
    fn buffer_memory_is_limited_per_connection_and_per_daemon_and_is_released_on_drop() {
        let daemon = DataMemory::new(160);
        let (a, b) = (share(&daemon, 100, POOL), share(&daemon, 100, POOL));
        let first = a.try_charge(90).unwrap();
        assert!(a.try_charge(11).is_none(), "the connection's bound");
        assert!(b.try_charge(61).is_none(), "the daemon's bound");
        assert!(a.try_charge(usize::MAX).is_none(), "no overflow");
        assert!(b.try_charge_deferrable(31).is_none(), "deferrable charges leave a quarter free");
        let second = b.try_charge(50).unwrap();
        assert!(a.is_tight() && a.is_scarce());
        let data = first.attach(Bytes::from_static(b"abc"));
        let part = data.slice(1..2);
        drop(data);
        assert_eq!(daemon.used(), 140, "a slice still holds it");
        drop(part);
        drop(second);
        assert_eq!((daemon.used(), a.used.load(SeqCst), b.used.load(SeqCst)), (0, 0, 0));
        assert_eq!(a.pool.used.load(SeqCst), 0);
    }

    #[test]
    fn emergency_buffer_memory_of_a_rados_pool_is_granted_to_one_connection_at_a_time() {
        let daemon = DataMemory::new(200);
        let (a, b) = (share(&daemon, 100, POOL), share(&daemon, 100, POOL));
        let (held, _b) = (a.try_charge(75).unwrap(), b.try_charge(75).unwrap());
        let held = held.join(a.try_reserve(30).unwrap());
        assert!(b.try_reserve(30).is_none());
        let other = share(&daemon, 100, OTHER).try_reserve(30).unwrap();
        assert_eq!(daemon.used(), 210);
        drop((held, other));
        drop(b.try_reserve(30).unwrap());
        assert_eq!(daemon.used(), 75);
    }

    /// Simulates RADOS pools that hang: the I/O to each one takes all the buffer memory it can get, and never frees it.
    #[test]
    fn hung_pools_leave_memory_for_other_pools() {
        const LIMIT: usize = 1 << 30;
        const PIECE: usize = 4096;
        let daemon = DataMemory::new(LIMIT);
        let mut held = Vec::new();
        for (pool, least) in [(1, LIMIT / 2), (2, LIMIT / 20), (3, LIMIT / 200)] {
            let before = daemon.used();
            for _ in 0..64 {
                let share = share(&daemon, LIMIT / 32, Some(pool));
                held.extend(std::iter::from_fn(|| share.try_charge(PIECE)));
            }
            assert!(daemon.used() - before >= least, "pool {pool} has {}", daemon.used() - before);
        }
        assert!(share(&daemon, LIMIT / 32, Some(4)).try_charge_deferrable(PIECE).is_some());
    }

    #[test]
    fn connection_that_exhausts_its_memory_for_one_rados_pool_can_still_allocate_for_another() {
        let daemon = DataMemory::new(1000);
        let host = ConnectionMemory::new(daemon, 100);
        assert!(!host.is_tight() && !host.uses_several_pools());
        let _hung = host.of(POOL).try_charge(100).unwrap();
        assert!(host.of(POOL).try_charge_deferrable(1).is_none());
        let _other = host.of(OTHER).try_charge_deferrable(75).unwrap();
        assert!(host.uses_several_pools());
    }

    #[test]
    fn buffers_of_slow_io_may_exceed_a_connections_memory_limit_by_at_most_that_limit() {
        let daemon = DataMemory::new(1000);
        let share = share(&daemon, 100, POOL);
        let mut first = share.try_reserve(100).unwrap();
        assert!(share.try_charge(1).is_none());
        first.set_aside();
        first.set_aside();
        assert!(share.try_charge_unresponsive(26).is_none(), "a quarter");
        let mut second = share.try_charge_unresponsive(25).unwrap();
        second.set_aside();
        assert!(share.try_charge(76).is_none(), "at most one extra share is set aside");
        drop(share.try_reserve(1).expect("the reserve is back"));
        let many = (0..5).map(|_| self::share(&daemon, 100, POOL).try_charge(75).unwrap());
        let many: Vec<_> = many.collect();
        assert!(share.try_charge_unresponsive(1).is_none(), "half of the daemon's memory is in use");
        drop((first, second, many));
        let left = [&share.used, &share.aside, &share.pool.used, &daemon.used].map(|used| used.load(SeqCst));
        assert_eq!(left, [0; 4]);
    }

    #[test]
    fn backlog_is_bounded_and_leaves_room_for_buffers() {
        let daemon = DataMemory::new(800);
        let (a, b) = (share(&daemon, 400, POOL), share(&daemon, 400, POOL));
        assert!(a.try_charge_backlog(101, true).is_none(), "a quarter for an unresponsive LU");
        let first = a.try_charge_backlog(400, false).unwrap();
        assert!(a.try_charge_backlog(1, false).is_none(), "the connection's bound");
        let second = b.try_charge_backlog(100, false).unwrap();
        assert!(b.try_charge_backlog(1, false).is_none(), "the daemon's bound");
        drop(a.try_charge_deferrable(100).unwrap());
        let other = share(&daemon, 400, OTHER).try_charge(200).unwrap();
        assert!(a.try_charge_deferrable(76).is_none(), "an eighth of what the other pool leaves");
        drop((a.try_charge_deferrable(75).unwrap(), first, second, other));
        let left = [&a.backlog, &a.pool.backlog, &a.pool.used, &daemon.used].map(|used| used.load(SeqCst));
        assert_eq!(left, [0; 4]);
    }

    #[tokio::test]
    async fn freeing_memory_wakes_a_waiter() {
        let daemon = DataMemory::new(20);
        let host = ConnectionMemory::new(daemon.clone(), 10);
        let held = host.of(POOL).try_charge(10).unwrap();
        assert!(host.of(POOL).try_charge(10).is_none());
        let mut freed = std::pin::pin!(host.freed());
        let mut is_ready =
            async || std::future::poll_fn(|cx| Poll::Ready(freed.as_mut().poll(cx).is_ready())).await;
        assert!(!is_ready().await);
        assert_eq!(host.of(POOL).pool.waiting.load(SeqCst), 1);
        drop(held);
        assert!(is_ready().await);
        drop(host.of(POOL).try_charge(10).unwrap());
        assert_eq!((daemon.used(), host.of(POOL).pool.waiting.load(SeqCst)), (0, 0));
    }
}
