//! Accounts for the memory of command data buffers, per connection and per daemon. [`admission`](crate::admission) has
//! the limits.
//!
//! Memory is charged before data is received or read, and released when its last byte has been written or sent. Usage is
//! counted per Ceph pool. Memory held by a slow operation is set aside: it still counts against the daemon, but no longer
//! against its connection and pool.
//!
//! If all of a pool's memory is held by commands that need more, or that wait for an older command, the pool's reserve
//! lets the oldest ones complete one at a time.

mod credit;

use std::cell::{Ref, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::credit::{ConnectionCredit, CreditMemory};
use crate::admission::credit::{Credit, credit_memory};
use crate::admission::{Disk, Need, Usage, Verdict, decide};

/// Size in bytes of the buffer reserve that is kept for each Ceph pool to prevent deadlock. Enough for the largest
/// command: its data plus an equal buffer for verification.
pub const RESERVE_BYTES: usize = 2 * lusd_scsi::MAX_TRANSFER_BYTES as usize;

/// A memory shortage is reported once this many consecutive checks, one per second, have found failed allocations.
/// Anything shorter is a burst, or a hung Ceph pool whose LUs are not yet marked unresponsive.
const SHORTAGE_CHECKS: u32 = 5;

/// The daemon's budget for data buffers. All sizes are in bytes.
#[derive(Debug)]
pub struct DataMemory {
    /// The budget without the memory for credit.
    limit: usize,
    used: AtomicUsize,
    credit: Arc<CreditMemory>,
    /// Set if the daemon's budget has refused an allocation since the last check.
    refused: AtomicBool,
    /// Number of consecutive calls of `is_short` that found a refused allocation.
    short: AtomicU32,
    /// Buffer usage per Ceph pool. Locked only when a connection first uses a pool.
    pools: Mutex<HashMap<PoolId, Arc<PoolMemory>>>,
}

/// ID of the Ceph pool that stores an LU's data, or `None` for a `ram:` or `null:` LU.
pub type PoolId = Option<i64>;

/// The bytes in use, indexed by [`Account`].
type Counters = [AtomicUsize; 3];

/// Buffer usage of all LUs in one Ceph pool.
#[derive(Debug, Default)]
struct PoolMemory {
    used: Counters,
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
        Self::divided(limit, 0)
    }

    /// Like [`DataMemory::new`], but keeps a part of the budget for the credit of iSCSI sessions.
    pub fn with_credit(limit: usize) -> Arc<Self> {
        Self::divided(limit, credit_memory(limit))
    }

    fn divided(total: usize, for_credit: usize) -> Arc<Self> {
        let (limit, credit) = (total - for_credit, CreditMemory::new(for_credit));
        let (used, refused, short) = Default::default();
        Arc::new(Self { limit, used, credit, refused, short, pools: Mutex::default() })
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
        self.used.load(SeqCst) + self.credit.used()
    }

    /// Returns the number of bytes that are kept for credit.
    pub fn reserved(&self) -> usize {
        self.credit.limit
    }

    fn pool(&self, pool: PoolId) -> Arc<PoolMemory> {
        let mut pools = self.pools.lock();
        pools.entry(pool).or_default().clone()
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
    credit: Arc<ConnectionCredit>,
    shares: RefCell<Vec<(PoolId, Arc<Share>)>>,
}

impl Drop for ConnectionMemory {
    /// Returns the credit at once, although orphans may keep the connection's shares for hours.
    fn drop(&mut self) {
        self.credit.set(0);
    }
}

impl ConnectionMemory {
    /// Creates the buffer accounting of one connection, which may take up to `limit` bytes per Ceph pool from the
    /// budget `daemon`.
    pub fn new(daemon: Arc<DataMemory>, limit: usize) -> Rc<Self> {
        let credit = ConnectionCredit::new(daemon.credit.clone());
        Rc::new(Self { daemon, limit, credit, shares: RefCell::default() })
    }

    /// Reserves credit for a login, and returns it. It may have a smaller first burst than `wanted`.
    pub fn offer_credit(&self, wanted: Credit) -> Credit {
        self.credit.offer(wanted)
    }

    /// Replaces the offered credit with the negotiated one.
    pub fn set_credit(&self, credit: Credit) {
        self.credit.set(credit.bytes());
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
        let (pool_memory, credit) = (daemon.pool(pool), self.credit.clone());
        let share = Share {
            daemon,
            pool: pool_memory,
            credit,
            limit,
            used: Counters::default(),
            refused: false.into(),
        };
        let mut shares = self.shares.borrow_mut();
        shares.push((pool, Arc::new(share)));
        shares.len() - 1
    }

    /// Returns true if the command window should be closed: in every Ceph pool that the connection uses, it has a deep
    /// queue of writes, and there is no memory left for their buffers.
    pub fn is_tight(&self) -> bool {
        let shares = self.shares.borrow();
        !shares.is_empty()
            && shares
                .iter()
                .map(|(_, share)| share.usage())
                .all(|usage| usage.has_deep_queue() && usage.is_tight())
    }

    /// Waits until buffer memory is released in a Ceph pool for which an allocation of this connection failed, or until
    /// a short timeout. The caller then retries the allocation.
    pub async fn freed(&self) {
        /// Maximum wait before retrying an allocation. No wakeup is sent for memory that another Ceph pool's commands
        /// release, or that was released before this call.
        const RETRY: std::time::Duration = std::time::Duration::from_millis(20);
        /// The retry interval for a pool with hung I/O, for which hundreds of connections may wait for hours.
        const HUNG_RETRY: std::time::Duration = std::time::Duration::from_millis(250);
        let retry_of = |share: &Share| if share.usage().is_exhausted_by_hang() { HUNG_RETRY } else { RETRY };
        let awaited = (self.shares.borrow().iter())
            .filter(|(_, share)| share.refused.swap(false, SeqCst))
            .map(|(_, share)| (retry_of(share), share.pool.clone()))
            .min_by_key(|(retry, _)| *retry);
        match awaited {
            Some((retry, pool)) => drop(tokio::time::timeout(retry, pool.freed()).await),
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
    credit: Arc<ConnectionCredit>,
    limit: usize,
    used: Counters,
    /// Set when a buffer allocation fails for this connection and Ceph pool.
    refused: AtomicBool,
}

impl Share {
    /// Returns the present usage. Other shards may change it at any time, so a pool can exceed a limit by one command for
    /// each shard.
    #[inline(always)]
    pub fn usage(&self) -> Usage {
        let load = |counters: &Counters, account: Account| counters[account as usize].load(SeqCst);
        let (buffers, backlog) =
            (load(&self.pool.used, Account::Buffer), load(&self.pool.used, Account::Backlog));
        Usage {
            connection_limit: self.limit,
            connection_buffers: load(&self.used, Account::Buffer),
            connection_backlog: load(&self.used, Account::Backlog),
            available: (self.daemon.limit + buffers + backlog).saturating_sub(self.daemon.used.load(SeqCst)),
            buffers,
            backlog,
            hung: load(&self.pool.used, Account::Aside),
        }
    }

    /// Reserves a buffer of `bytes` for a ready disk, if [`decide`] grants it.
    #[inline]
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.charge(Need::Buffer { bytes, held: 0 }, Disk::Ready).ok()
    }

    /// Reserves the memory for `need`, if the connection's credit covers it or [`decide`] grants it.
    ///
    /// # Errors
    /// Any other verdict.
    #[inline(always)]
    pub fn charge(self: &Arc<Self>, need: Need, disk: Disk) -> Result<Charge, Verdict> {
        let (account, bytes) = match need {
            Need::Buffer { bytes, .. } => (Account::Buffer, bytes),
            Need::Backlog { bytes, .. } if self.credit.take(bytes) => {
                return Ok(Charge { share: self.clone(), bytes, reserve: false, account: Account::Credit });
            }
            Need::Backlog { bytes, .. } => (Account::Backlog, bytes),
        };
        let usage = self.usage();
        let verdict = if bytes == 0 { Verdict::Grant } else { decide(need, disk, &usage) };
        if verdict != Verdict::Grant
            || bytes > 0 && !DataMemory::take(&self.daemon.used, self.daemon.limit, bytes)
        {
            return Err(self.deny(need, disk, usage));
        }
        self.count(account, bytes);
        Ok(Charge { share: self.clone(), bytes, reserve: false, account })
    }

    /// Records a request that got no memory, and returns its verdict.
    #[cold]
    fn deny(&self, need: Need, disk: Disk, usage: Usage) -> Verdict {
        self.refused.store(true, SeqCst);
        // Neither a connection's own limit nor the wait of a slow disk for a buffer is a shortage of the daemon.
        let counts = disk == Disk::Ready || matches!(need, Need::Backlog { .. });
        if counts
            && decide(need, Disk::Ready, &Usage { connection_limit: usize::MAX, ..usage }) != Verdict::Grant
        {
            self.daemon.refused.store(true, SeqCst);
        }
        // Another shard may have taken the last memory since the usage was read.
        decide(need, disk, &Usage { available: 0, ..usage })
    }

    #[inline(always)]
    fn count(&self, account: Account, bytes: usize) {
        self.used[account as usize].fetch_add(bytes, SeqCst);
        self.pool.used[account as usize].fetch_add(bytes, SeqCst);
    }

    #[inline(always)]
    fn uncount(&self, account: Account, bytes: usize) {
        self.used[account as usize].fetch_sub(bytes, SeqCst);
        self.pool.used[account as usize].fetch_sub(bytes, SeqCst);
    }

    /// Takes `bytes`, at most [`RESERVE_BYTES`], from the emergency buffer memory that is kept for each Ceph pool to
    /// prevent deadlock. It ignores all other limits. Only one command in the daemon can hold a pool's reserve at a
    /// time.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        assert!(bytes <= RESERVE_BYTES, "more than the reserve");
        if self.pool.reserve_taken.swap(true, SeqCst) {
            return None;
        }
        self.daemon.used.fetch_add(bytes, SeqCst);
        self.count(Account::Buffer, bytes);
        Some(Charge { share: self.clone(), bytes, reserve: true, account: Account::Buffer })
    }

    /// Takes backlog beyond all limits, for data that the caller moves out of a buffer with a charge of its own.
    pub fn take_over_backlog(self: &Arc<Self>, bytes: usize) -> Charge {
        self.daemon.used.fetch_add(bytes, SeqCst);
        self.count(Account::Backlog, bytes);
        Charge { share: self.clone(), bytes, reserve: false, account: Account::Backlog }
    }

    /// Returns a quarter of the connection's limit for this Ceph pool.
    pub fn ample_bytes(&self) -> usize {
        self.limit / 4
    }

    /// Returns true if the connection has used more than [`Self::ample_bytes`], or the pool is low on buffer memory.
    pub fn is_scarce(&self) -> bool {
        let usage = self.usage();
        usage.connection_buffers > self.ample_bytes() || usage.is_tight()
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
    /// Backlog in the memory for credit, which has its own counters.
    Credit,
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

    /// Returns true for the unsolicited data of a write that waits for its buffer.
    #[inline]
    pub fn is_backlog(&self) -> bool {
        matches!(self.account, Account::Backlog | Account::Credit)
    }

    /// Returns true for backlog that a stalled disk must leave to other disks.
    pub fn yields_if_stalled(&self) -> bool {
        let need = Need::Backlog { bytes: 0, may_pause: false };
        self.account == Account::Backlog
            && self.bytes > 0
            && decide(need, Disk::Stalled, &self.share.usage()) == Verdict::Refuse
    }

    /// Merges two reservations of buffer memory that were made for the same connection and Ceph pool.
    pub fn join(mut self, mut other: Self) -> Self {
        assert!(Arc::ptr_eq(&self.share, &other.share), "cannot merge charges of different shares");
        if self.account == Account::Aside {
            self.move_to(Account::Buffer);
        }
        assert!(self.account == other.account, "cannot merge charges of different accounts");
        self.bytes += std::mem::take(&mut other.bytes);
        self.reserve |= std::mem::take(&mut other.reserve);
        self
    }

    /// Stops counting this memory against its Ceph pool's limit, because the operation that holds it is slow. Does
    /// nothing unless [`Usage::may_set_aside`] allows it.
    pub fn set_aside(&mut self) {
        let share = &self.share;
        if self.account != Account::Buffer
            || !share.usage().may_set_aside(self.bytes, share.used[Account::Aside as usize].load(SeqCst))
        {
            return;
        }
        self.move_to(Account::Aside);
        let share = &self.share;
        if std::mem::take(&mut self.reserve) {
            share.pool.reserve_taken.store(false, SeqCst);
        }
        share.pool.note_freed();
    }

    fn move_to(&mut self, account: Account) {
        self.share.uncount(std::mem::replace(&mut self.account, account), self.bytes);
        self.share.count(account, self.bytes);
    }

    /// Ties this memory reservation to `data`, so that it is released when the last reference to the data is dropped.
    pub fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(Charged { data, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let share = &self.share;
        if self.account == Account::Credit {
            return share.credit.release(self.bytes);
        }
        share.uncount(self.account, self.bytes);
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

    fn assert_all_released(share: &Share) {
        let counters = share.used.iter().chain(&share.pool.used).chain([&share.daemon.used]);
        assert_eq!(Vec::from_iter(counters.map(|used| used.load(SeqCst))), [0; 7]);
    }

    #[test]
    fn buffer_memory_is_limited_per_connection_and_per_daemon_and_is_released_on_drop() {
        let daemon = DataMemory::new(160);
        let (a, b) = (share(&daemon, 100, POOL), share(&daemon, 100, POOL));
        let first = a.try_charge(90).unwrap();
        assert!(a.try_charge(11).is_none(), "the connection's bound");
        assert!(!daemon.refused.load(SeqCst));
        assert!(b.try_charge(51).is_none(), "the daemon's bound");
        assert!(daemon.refused.load(SeqCst));
        let second = b.try_charge(50).unwrap();
        assert!(a.usage().is_tight() && a.is_scarce());
        let data = first.attach(Bytes::from_static(b"abc"));
        let part = data.slice(1..2);
        drop(data);
        assert_eq!(daemon.used(), 140, "a slice still holds it");
        drop((part, second));
        assert_all_released(&a);
        assert_all_released(&b);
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
    /// One connection's buffers are found to hang before the next connection begins.
    #[test]
    fn hung_pools_leave_memory_for_other_pools() {
        const LIMIT: usize = 1 << 30;
        const PIECE: usize = 4096;
        let daemon = DataMemory::new(LIMIT);
        let mut held = Vec::new();
        for (pool, least) in [(1, LIMIT / 2), (2, LIMIT / 20), (3, LIMIT / 400)] {
            let before = daemon.used();
            for _ in 0..64 {
                let share = share(&daemon, LIMIT / 32, Some(pool));
                let mut charges = Vec::from_iter(std::iter::from_fn(|| share.try_charge(PIECE)));
                charges.iter_mut().for_each(Charge::set_aside);
                held.push(charges);
            }
            assert!(daemon.used() - before >= least, "pool {pool} has {}", daemon.used() - before);
        }
        assert!(share(&daemon, LIMIT / 32, Some(4)).try_charge(PIECE).is_some());
    }

    #[test]
    fn connection_that_exhausts_its_memory_for_one_rados_pool_can_still_allocate_for_another() {
        let daemon = DataMemory::new(1000);
        let host = ConnectionMemory::new(daemon, 100);
        assert!(!host.is_tight() && !host.uses_several_pools());
        let _hung = host.of(POOL).try_charge(100).unwrap();
        assert!(host.of(POOL).try_charge(1).is_none());
        let _other = host.of(OTHER).try_charge(75).unwrap();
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
        let mut second = share.try_charge(25).unwrap();
        second.set_aside();
        assert!(share.try_charge(76).is_none(), "at most one extra share is set aside");
        drop(share.try_reserve(1).expect("the reserve is back"));
        let usage = share.usage();
        assert_eq!((usage.hung, usage.buffers, usage.available), (100, 25, 900));
        drop((first, second));
        assert_all_released(&share);
    }

    #[test]
    fn backlog_has_its_own_account_and_reports_its_verdict() {
        let daemon = DataMemory::new(800);
        let share = share(&daemon, 400, POOL);
        let backlog = |bytes, may_pause| share.charge(Need::Backlog { bytes, may_pause }, Disk::Ready);
        let held = backlog(400, false).unwrap();
        assert_eq!(
            [true, false].map(|may_pause| backlog(1, may_pause).unwrap_err()),
            [Verdict::Wait, Verdict::Refuse]
        );
        drop((backlog(0, false).unwrap(), share.try_charge(100).unwrap(), held));
        assert_all_released(&share);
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
