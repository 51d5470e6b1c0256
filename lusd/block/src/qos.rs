//! QoS: IOPS and bandwidth limits per LU (across all its paths) and per host (on this daemon).
//!
//! Each limit has a bucket, which stores the time up to which its quota is reserved. A connection spends quota from an
//! [`Account`], and refills it in turns of at most [`TURN`], one reservation at a time. Busy hosts therefore alternate,
//! whatever their queue depths and command sizes, and a host that was idle waits for one turn of each.
//!
//! A command starts as soon as its account has any credit. The rest of its cost delays only its own connection. A
//! command needs credit in the buckets of the totals and in those of its [`Direction`].

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lus_map::Limits;
use lusd_common::clock;
use lusd_scsi::BlockOp;
use parking_lot::Mutex;

/// The quota that the accounts of one host reserve together, as the time in which the limit earns it.
pub const TURN: Duration = Duration::from_millis(10);

/// Minimum burst allowance. Compensates for timer latency, which would otherwise waste quota on every delayed command.
const SLACK: Duration = Duration::from_millis(50);

/// Nanoseconds in a second.
const SECOND: u128 = 1_000_000_000;

/// Whether a command counts against the read limits or the write limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The command leaves the medium unchanged.
    Read,
    /// The command may change the medium.
    Write,
}

/// The charge for one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// The limits that apply in addition to the totals.
    pub direction: Direction,
    /// The bytes that count against the bandwidth.
    pub bytes: u64,
}

impl Cost {
    /// The cost of reading `bytes`.
    pub fn read(bytes: u64) -> Self {
        Self { direction: Direction::Read, bytes }
    }

    /// The cost of writing `bytes`.
    pub fn write(bytes: u64) -> Self {
        Self { direction: Direction::Write, bytes }
    }

    /// The amount for each of a throttle's buckets, or `None` where the operation needs no credit.
    fn amounts(self) -> [Option<u64>; BUCKETS] {
        let bytes = (self.bytes > 0).then_some(self.bytes);
        match self.direction {
            Direction::Read => [Some(1), bytes, Some(1), bytes, None, None],
            Direction::Write => [Some(1), bytes, None, None, Some(1), bytes],
        }
    }
}

/// A throttle has a pair of buckets, for operations and for bytes, for each of: the totals, reads, writes.
const BUCKETS: usize = 6;

/// A lock-free rate limiter for one quantity, shared by all shards. Times and quota are in nanoseconds.
#[derive(Debug)]
struct Bucket {
    /// Allowed amount per second.
    rate: u64,
    /// How long before its time a reservation may be used.
    burst: u64,
    reserved_until: AtomicU64,
}

impl Bucket {
    fn price(&self, amount: u64) -> u64 {
        u64::try_from(u128::from(amount) * SECOND / u128::from(self.rate)).unwrap_or(u64::MAX)
    }

    /// Reserves `quota`, and returns when it may be used.
    fn reserve(&self, quota: u64, now: u64) -> u64 {
        let extend = |until: u64| Some(until.max(now).saturating_add(quota));
        let (Ok(before) | Err(before)) = self.reserved_until.fetch_update(Relaxed, Relaxed, extend);
        before.saturating_sub(self.burst)
    }

    fn refund(&self, quota: u64) {
        let _ = self.reserved_until.fetch_update(Relaxed, Relaxed, |until| Some(until.saturating_sub(quota)));
    }
}

/// Enforces the QoS limits (IOPS and bandwidth) of one LU or one host.
#[derive(Debug)]
pub struct Throttle {
    limits: Limits,
    origin: Instant,
    buckets: [Option<Bucket>; BUCKETS],
    hosts: Mutex<Vec<Arc<HostTurn>>>,
}

/// Each account of a host holds a clone, so the reference count tells how many share the host's turn.
#[derive(Debug)]
struct HostTurn {
    name: Box<str>,
    /// The count for each direction's limits. An account that only reads takes no part of the turn for writes.
    directions: [Arc<()>; 2],
}

impl Throttle {
    /// Creates a throttle, or returns `None` if `limits` sets no limit.
    pub fn new(limits: Limits) -> Option<Self> {
        let burst = Duration::from_secs(limits.burst_s.into()).max(SLACK).as_nanos() as u64;
        let Limits { iops, bandwidth, read_iops, read_bandwidth, write_iops, write_bandwidth, .. } = limits;
        let buckets = [iops, bandwidth, read_iops, read_bandwidth, write_iops, write_bandwidth]
            .map(|rate| Some(Bucket { rate: rate?.get(), burst, reserved_until: AtomicU64::new(0) }));
        (!limits.is_none()).then(|| Self { limits, origin: clock::now(), buckets, hosts: Mutex::default() })
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns true if an operation of this cost counts against any limit.
    pub fn applies_to(&self, cost: Cost) -> bool {
        self.buckets.iter().zip(cost.amounts()).any(|(bucket, amount)| bucket.is_some() && amount.is_some())
    }

    /// Opens an account for a connection or a copy of `host`. Drop it when it is idle, because it takes a part of the
    /// host's turn.
    pub fn account(self: &Arc<Self>, host: &str) -> Account {
        let mut hosts = self.hosts.lock();
        hosts.retain(|turn| Arc::strong_count(turn) > 1);
        let at = hosts.iter().position(|turn| *turn.name == *host).unwrap_or_else(|| {
            hosts.push(Arc::new(HostTurn { name: host.into(), directions: Default::default() }));
            hosts.len() - 1
        });
        Account {
            throttle: self.clone(),
            host: hosts[at].clone(),
            directions: Default::default(),
            balances: Default::default(),
        }
    }

    fn time(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_nanos() as u64
    }
}

/// An account's quota of one bucket.
#[derive(Debug, Default)]
struct Balance {
    earned: u64,
    spent: u64,
    /// The time and the quota of a reservation that is not due yet.
    reserved: Option<(u64, u64)>,
}

impl Balance {
    /// Reserves quota until the debt is paid and, unless `price` is zero, some credit is left. Returns the time of the
    /// next attempt if that is not possible yet.
    fn refill(&mut self, bucket: &Bucket, price: u64, turn: u64, now: u64) -> Option<u64> {
        while self.earned < self.spent.saturating_add(price.min(1)) {
            // A new account takes little more than it needs, so that many quiet hosts do not hoard the quota.
            let quota = self.spent.max(price).min(turn);
            let (due, quota) = *self.reserved.get_or_insert_with(|| (bucket.reserve(quota, now), quota));
            if due > now {
                return Some(due);
            }
            (self.earned, self.reserved) = (self.earned + quota, None);
        }
        None
    }
}

/// One connection's share of a [`Throttle`]. Dropping it settles its credit or debt.
#[derive(Debug)]
pub struct Account {
    throttle: Arc<Throttle>,
    host: Arc<HostTurn>,
    /// Clones of [`HostTurn::directions`], for the directions that the account has been used for.
    directions: [Option<Arc<()>>; 2],
    balances: [Balance; BUCKETS],
}

impl Account {
    /// Returns true if the account belongs to `throttle`.
    pub fn is_of(&self, throttle: &Arc<Throttle>) -> bool {
        Arc::ptr_eq(&self.throttle, throttle)
    }

    /// Returns `None` if an operation may start, and otherwise the time to ask again.
    pub fn delay(&mut self, cost: Cost, now: Instant) -> Option<Instant> {
        self.join(cost.direction);
        self.refill(cost.amounts(), now)
    }

    /// Charges an operation.
    pub fn spend(&mut self, cost: Cost) {
        self.join(cost.direction);
        for ((balance, bucket), amount) in
            self.balances.iter_mut().zip(&self.throttle.buckets).zip(cost.amounts())
        {
            if let (Some(bucket), Some(amount)) = (bucket, amount) {
                balance.spent = balance.spent.saturating_add(bucket.price(amount));
            }
        }
    }

    /// Pays for earlier operations. Returns the time of the next payment while a debt remains.
    pub fn repay(&mut self, now: Instant) -> Option<Instant> {
        self.refill([Some(0); BUCKETS], now)
    }

    /// Takes a part of the host's turn for `direction`.
    fn join(&mut self, direction: Direction) {
        let at = direction as usize;
        self.directions[at].get_or_insert_with(|| self.host.directions[at].clone());
    }

    fn refill(&mut self, amounts: [Option<u64>; BUCKETS], now: Instant) -> Option<Instant> {
        let Self { throttle, host, balances, .. } = self;
        let [readers, writers] = host.directions.each_ref().map(Arc::strong_count);
        let (references, now) = ([Arc::strong_count(host), readers, writers], throttle.time(now));
        let waits =
            balances.iter_mut().zip(&throttle.buckets).enumerate().filter_map(|(at, (balance, bucket))| {
                let (bucket, amount) = (bucket.as_ref()?, amounts[at]?);
                let accounts = (references[at / 2] as u64 - 1).max(1);
                balance.refill(bucket, bucket.price(amount), (TURN.as_nanos() as u64).div_ceil(accounts), now)
            });
        waits.min().map(|due| throttle.origin + Duration::from_nanos(due))
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        for (balance, bucket) in self.balances.iter().zip(&self.throttle.buckets) {
            let Some(bucket) = bucket else { continue };
            let paid = balance.earned + balance.reserved.map_or(0, |(_, quota)| quota);
            if paid < balance.spent {
                bucket.reserve(balance.spent - paid, self.throttle.time(clock::now()));
            } else {
                bucket.refund(paid - balance.spent);
            }
        }
    }
}

/// Returns the cost of an operation, or `None` if it is exempt from QoS. Unmapping and zeroing count as writes of 0
/// bytes.
pub fn cost_of(op: &BlockOp) -> Option<Cost> {
    match op {
        BlockOp::Read(range) | BlockOp::VerifyMedium(range) | BlockOp::Compare { range, .. } => {
            Some(Cost::read(range.len))
        }
        BlockOp::Write { range, .. }
        | BlockOp::WriteVerify { range, .. }
        | BlockOp::WriteSame(range)
        | BlockOp::CompareAndWrite(range)
        | BlockOp::OrWrite(range)
        | BlockOp::WriteAtomic(range) => Some(Cost::write(range.len)),
        BlockOp::Unmap(_) | BlockOp::WriteZeroes { .. } => Some(Cost::write(0)),
        BlockOp::Flush | BlockOp::LbaStatus { .. } | BlockOp::Erase(_) => None,
    }
}

/// Returns the cost of a command that is forwarded to another daemon, or `None` if it is exempt. Unlike [`cost_of`],
/// decides by opcode alone, so every WRITE SAME counts as 0 bytes. The direction is the same.
pub fn cost_of_command(cdb: &[u8], data_len: u32) -> Option<Cost> {
    match cdb.first()? {
        // READ and VERIFY of all lengths.
        0x08 | 0x28 | 0x88 | 0xa8 | 0x2f | 0x8f | 0xaf => Some(Cost::read(data_len.into())),
        // WRITE and WRITE AND VERIFY of all lengths; COMPARE AND WRITE, ORWRITE, WRITE ATOMIC.
        0x0a | 0x2a | 0x8a | 0xaa | 0x2e | 0x8e | 0xae | 0x89 | 0x8b | 0x9c => {
            Some(Cost::write(data_len.into()))
        }
        // WRITE SAME, UNMAP.
        0x41 | 0x42 | 0x93 => Some(Cost::write(0)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
