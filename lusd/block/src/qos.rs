//! QoS: IOPS and bandwidth limits per LU (across all its paths) and per host (on this daemon).
//!
//! Each limit has a bucket, which stores the time up to which its quota is reserved. A connection spends quota from an
//! [`Account`], and refills it in turns of at most [`TURN`], one reservation at a time. Busy hosts therefore alternate,
//! whatever their queue depths and command sizes, and a host that was idle waits for one turn of each.
//!
//! A command starts as soon as its account has any credit. The rest of its cost delays only its own connection.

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
    /// For operations and for bytes.
    buckets: [Option<Bucket>; 2],
    /// Each account holds a clone of its host's name, so the reference count tells how many share the host's turn.
    hosts: Mutex<Vec<Arc<str>>>,
}

impl Throttle {
    /// Creates a throttle, or returns `None` if `limits` sets no limit.
    pub fn new(limits: Limits) -> Option<Self> {
        let burst = Duration::from_secs(limits.burst_s.into()).max(SLACK).as_nanos() as u64;
        let buckets = [limits.iops, limits.bandwidth]
            .map(|rate| Some(Bucket { rate: rate?.get(), burst, reserved_until: AtomicU64::new(0) }));
        (!limits.is_none()).then(|| Self { limits, origin: clock::now(), buckets, hosts: Mutex::default() })
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Opens an account for a connection or a copy of `host`. Drop it when it is idle, because it takes a part of the
    /// host's turn.
    pub fn account(self: &Arc<Self>, host: &str) -> Account {
        let mut hosts = self.hosts.lock();
        hosts.retain(|name| Arc::strong_count(name) > 1);
        let at = hosts.iter().position(|name| **name == *host).unwrap_or_else(|| {
            hosts.push(host.into());
            hosts.len() - 1
        });
        Account { throttle: self.clone(), host: hosts[at].clone(), balances: Default::default() }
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
    host: Arc<str>,
    balances: [Balance; 2],
}

impl Account {
    /// Returns true if the account belongs to `throttle`.
    pub fn is_of(&self, throttle: &Arc<Throttle>) -> bool {
        Arc::ptr_eq(&self.throttle, throttle)
    }

    /// Returns `None` if an operation of `bytes` may start, and otherwise the time to ask again.
    pub fn delay(&mut self, bytes: u64, now: Instant) -> Option<Instant> {
        self.refill([Some(1), (bytes > 0).then_some(bytes)], now)
    }

    /// Charges an operation of `bytes`.
    pub fn spend(&mut self, bytes: u64) {
        for ((balance, bucket), amount) in
            self.balances.iter_mut().zip(&self.throttle.buckets).zip([1, bytes])
        {
            balance.spent =
                balance.spent.saturating_add(bucket.as_ref().map_or(0, |bucket| bucket.price(amount)));
        }
    }

    /// Pays for earlier operations. Returns the time of the next payment while a debt remains.
    pub fn repay(&mut self, now: Instant) -> Option<Instant> {
        self.refill([Some(0); 2], now)
    }

    fn refill(&mut self, amounts: [Option<u64>; 2], now: Instant) -> Option<Instant> {
        let Self { throttle, host, balances } = self;
        let (turn, now) =
            ((TURN.as_nanos() as u64).div_ceil(Arc::strong_count(host) as u64 - 1), throttle.time(now));
        let waits = balances.iter_mut().zip(&throttle.buckets).zip(amounts).filter_map(
            |((balance, bucket), amount)| {
                let bucket = bucket.as_ref()?;
                balance.refill(bucket, bucket.price(amount?), turn, now)
            },
        );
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

/// Returns the bytes that an operation is charged for, or `None` if it is exempt from QoS. Unmapping and zeroing count
/// as 0 bytes.
pub fn bytes_of(op: &BlockOp) -> Option<u64> {
    match op {
        BlockOp::Read(range)
        | BlockOp::Write { range, .. }
        | BlockOp::WriteVerify { range, .. }
        | BlockOp::WriteSame(range)
        | BlockOp::VerifyMedium(range)
        | BlockOp::Compare { range, .. }
        | BlockOp::CompareAndWrite(range)
        | BlockOp::OrWrite(range)
        | BlockOp::WriteAtomic(range) => Some(range.len),
        BlockOp::Unmap(_) | BlockOp::WriteZeroes { .. } => Some(0),
        BlockOp::Flush | BlockOp::LbaStatus { .. } | BlockOp::Erase(_) => None,
    }
}

/// Returns the bytes that QoS charges for a command that is forwarded to another daemon, or `None` if it is exempt.
/// Unlike [`bytes_of`], decides by opcode alone, so every WRITE SAME counts as 0 bytes.
pub fn bytes_of_command(cdb: &[u8], data_len: u32) -> Option<u64> {
    match cdb.first()? {
        // READ, WRITE, WRITE AND VERIFY and VERIFY of all lengths; COMPARE AND WRITE, ORWRITE, WRITE ATOMIC.
        0x08
        | 0x0a
        | 0x28
        | 0x2a
        | 0x2e
        | 0x2f
        | 0x88..=0x8b
        | 0x8e
        | 0x8f
        | 0x9c
        | 0xa8
        | 0xaa
        | 0xae
        | 0xaf => Some(data_len.into()),
        // WRITE SAME, UNMAP.
        0x41 | 0x42 | 0x93 => Some(0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MIB: u64 = 1 << 20;

    fn throttle(iops: u64, bandwidth: u64, burst_s: u32) -> Arc<Throttle> {
        let limits = Limits {
            iops: NonZeroU64::new(iops),
            bandwidth: NonZeroU64::new(bandwidth),
            burst_s,
            ..Limits::default()
        };
        Arc::new(Throttle::new(limits).unwrap())
    }

    /// Runs connections that always have a command, each given by its host and command size, with timers that fire
    /// `late`. Returns the account of each and the number of commands that it has started.
    fn saturate(
        throttle: &Arc<Throttle>,
        loads: &[(&str, u64)],
        time: Duration,
        late: Duration,
    ) -> Vec<(Account, u64)> {
        let mut connections: Vec<_> = loads.iter().map(|(host, _)| (throttle.account(host), 0)).collect();
        let mut wakeups = vec![throttle.origin; loads.len()];
        loop {
            let (at, &now) = wakeups.iter().enumerate().min_by_key(|(_, time)| **time).unwrap();
            if now >= throttle.origin + time {
                return connections;
            }
            let ((account, started), bytes) = (&mut connections[at], loads[at].1);
            if let Some(due) = account.delay(bytes, now) {
                wakeups[at] = due + late;
            } else {
                account.spend(bytes);
                *started += 1;
            }
        }
    }

    #[test]
    fn throughput_matches_the_limit_even_if_timers_fire_20_ms_late() {
        for (rate, late) in [(10, 0), (100, 1), (1000, 20), (20_000, 20)] {
            let started =
                saturate(&throttle(rate, 1000 * MIB, 0), &[("a", 4096)], 10_000 * MS, late * MS)[0].1;
            assert!(started.abs_diff(10 * rate) <= rate / 10, "{started} at {rate} per second");
        }
    }

    #[test]
    fn hosts_get_equal_bandwidth_whatever_their_command_sizes_and_connections() {
        let loads = [("a", 4096), ("b", MIB), ("c", 65536), ("c", 65536), ("c", 65536)];
        let started = saturate(&throttle(0, 30 * MIB, 0), &loads, 10_000 * MS, MS);
        for (at, share) in [100, 100, 33, 33, 33].into_iter().enumerate() {
            let mib = started[at].1 * loads[at].1 / MIB;
            assert!(mib.abs_diff(share) <= 3, "connection {at}: {mib} MiB");
        }
    }

    #[test]
    fn quiet_host_waits_one_turn_for_each_host_that_sends_the_largest_commands() {
        let (throttle, time) = (throttle(0, 8 * MIB, 0), 5000 * MS);
        let _busy = saturate(&throttle, &["a", "b", "c", "d"].map(|host| (host, 8 * MIB)), time, MS);
        let (mut quiet, now) = (throttle.account("quiet"), throttle.origin + time);
        let due = quiet.delay(512, now).unwrap();
        assert!(due <= now + 5 * TURN && quiet.delay(512, due).is_none());
    }

    #[test]
    fn idle_time_earns_burst_credit_up_to_the_limit() {
        let throttle = throttle(100, 0, 3);
        let mut account = throttle.account("a");
        let at_once = [10_000, 11_000, 100_000].map(|ms| {
            let now = throttle.origin + ms * MS;
            std::iter::from_fn(|| account.delay(0, now).is_none().then(|| account.spend(0))).count()
        });
        // The last burst also has the turn that was reserved at the end of the one before.
        assert_eq!(at_once, [301, 100, 302]);
    }

    #[test]
    fn closing_a_connection_does_not_cancel_its_debt() {
        let throttle = throttle(0, 8 * MIB, 0);
        throttle.account("a").spend(8 * MIB);
        assert!(throttle.account("a").delay(1, throttle.origin).unwrap() > throttle.origin + 900 * MS);
        assert_eq!(throttle.hosts.lock().len(), 1);
    }

    proptest! {
        /// Apart from the last command of each connection.
        #[test]
        fn rate_and_burst_are_never_exceeded(
            rate in 8 * MIB..32 * MIB,
            burst_s in 0u32..3,
            ms in 1u32..3000,
            loads in proptest::collection::vec((prop_oneof![Just("a"), Just("b")], 65536..8 * MIB), 1..6),
        ) {
            let started = saturate(&throttle(0, rate, burst_s), &loads, ms * MS, MS);
            let bytes: u64 = started.iter().zip(&loads).map(|((_, n), (_, size))| n.saturating_sub(1) * size).sum();
            let time = (ms + 1000 * burst_s) * MS + SLACK + TURN;
            prop_assert!(u128::from(bytes) <= u128::from(rate) * time.as_nanos() / SECOND);
        }
    }
}
