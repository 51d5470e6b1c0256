//! QoS: IOPS and bandwidth limits per LU (across all its paths) and per host (on this daemon).
//!
//! ```text
//!   command ─ QoS ──┬─ now ──────────────► gate
//!                   ├─ within a second ──► parked until then ──► gate
//!                   └─ later ────────────► parked for a second ─► TASK SET FULL
//! ```
//!
//! Each limit has a [`Bucket`], which stores the time up to which earlier commands have used the quota. An arriving
//! command is charged immediately and is given its start time. Commands therefore start in arrival order across all
//! shards, and none has to retry.
//!
//! A command's cost delays only the commands after it, so even one that exceeds a second's quota can start.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lus_map::{Limits, limits};
use lusd_scsi::BlockOp;
use smallvec::SmallVec;
use tokio::sync::Semaphore;

/// Maximum QoS delay of a command; doubled for a host that recently had a command rejected. A command that would wait
/// longer gets TASK SET FULL, and the host retries it. A write must be submitted within `STALL_BOUND` (3 s), and this
/// is a third of that, to leave time for other waits.
pub const DELAY_MAX: Duration = Duration::from_secs(1);

/// Minimum burst allowance. Compensates for timer latency (1 ms granularity), which would otherwise waste quota on
/// every delayed command.
const SLACK: Duration = Duration::from_millis(50);

/// At the lowest bandwidth limit, the largest command must not use more than one second of quota. Otherwise the next
/// command would be rejected.
const _: () = assert!(limits::BANDWIDTH_MIN >= lusd_scsi::MAX_TRANSFER_BYTES);

/// Nanoseconds in a second.
const SECOND: u128 = 1_000_000_000;

/// A lock-free rate limiter for one quantity, shared by all shards. Times are in nanoseconds since an arbitrary origin.
#[derive(Debug)]
pub struct Bucket {
    /// Allowed amount per second.
    rate: u64,
    /// Burst allowance in nanoseconds. The quota is used up to the time `paid_until`, and a command may start this much
    /// earlier.
    burst: u64,
    paid_until: AtomicU64,
}

impl Bucket {
    /// Creates a bucket that allows `rate` (above 0) per second, and saves unused quota for up to `burst`.
    pub fn new(rate: u64, burst: Duration) -> Self {
        let burst = u64::try_from(burst.as_nanos()).unwrap_or(u64::MAX);
        Self { rate, burst, paid_until: AtomicU64::new(0) }
    }

    fn price(&self, amount: u64) -> u64 {
        u64::try_from(u128::from(amount) * SECOND / u128::from(self.rate.max(1))).unwrap_or(u64::MAX)
    }

    /// Charges `amount` and returns the operation's start time, which is not before `now`. Returns `None` and charges
    /// nothing if the delay would exceed `delay_max`.
    pub fn charge(&self, amount: u64, now: u64, delay_max: u64) -> Option<u64> {
        let price = self.price(amount);
        let start = |paid_until: u64| paid_until.saturating_sub(self.burst).max(now);
        let pay = |paid_until: u64| {
            (start(paid_until) - now <= delay_max).then(|| paid_until.max(now).saturating_add(price))
        };
        self.paid_until.fetch_update(Relaxed, Relaxed, pay).ok().map(start)
    }

    /// Refunds `amount` for an operation that will not start.
    pub fn refund(&self, amount: u64) {
        let price = self.price(amount);
        let _ = self.paid_until.fetch_update(Relaxed, Relaxed, |paid| Some(paid.saturating_sub(price)));
    }
}

/// The QoS decision for a command, with the time until which the command is delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The command starts at this time.
    Begins(Instant),
    /// The command is rejected with TASK SET FULL at this time.
    Full(Instant),
}

impl Admission {
    /// Returns the time until which QoS delays the command.
    pub fn at(self) -> Instant {
        match self {
            Self::Begins(at) | Self::Full(at) => at,
        }
    }
}

/// Enforces the QoS limits (IOPS and bandwidth) of one LU or one host.
#[derive(Debug)]
pub struct Throttle {
    limits: Limits,
    operations: Option<Bucket>,
    bytes: Option<Bucket>,
    /// Lets only one EXTENDED COPY at a time wait for QoS admission, so that all copies together delay other commands
    /// no more than a single command would.
    pub copies: Semaphore,
}

impl Throttle {
    /// Creates a throttle, or returns `None` if `limits` sets no limit.
    pub fn new(limits: Limits) -> Option<Self> {
        let burst = Duration::from_secs(limits.burst_s.into()).max(SLACK);
        let bucket = |rate: std::num::NonZeroU64| Bucket::new(rate.get(), burst);
        let (operations, bytes) = (limits.iops.map(bucket), limits.bandwidth.map(bucket));
        (!limits.is_none()).then(|| Self { limits, operations, bytes, copies: Semaphore::new(1) })
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the rate limiters (IOPS and bandwidth) that apply to an operation that transfers `bytes`, each with the
    /// amount to charge.
    fn buckets(&self, bytes: u64) -> impl Iterator<Item = (&Bucket, u64)> {
        let of_bytes = self.bytes.as_ref().filter(|_| bytes > 0);
        self.operations.iter().map(|bucket| (bucket, 1)).chain(of_bytes.map(|bucket| (bucket, bytes)))
    }
}

/// Charges all `throttles` for an operation that transfers `bytes`, and returns its start time. Returns
/// [`Admission::Full`] and charges nothing if the delay would exceed `delay_max`.
pub fn admit<'a>(
    throttles: impl IntoIterator<Item = &'a Throttle>,
    bytes: u64,
    now: Instant,
    delay_max: Duration,
) -> Admission {
    static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let clock = now.saturating_duration_since(*BEGUN).as_nanos() as u64;
    let delay_max_ns = delay_max.as_nanos() as u64;
    let (mut start, mut paid) = (clock, SmallVec::<[(&Bucket, u64); 4]>::new());
    for (bucket, amount) in throttles.into_iter().flat_map(|throttle| throttle.buckets(bytes)) {
        let Some(at) = bucket.charge(amount, clock, delay_max_ns) else {
            paid.into_iter().for_each(|(bucket, amount)| bucket.refund(amount));
            return Admission::Full(now + delay_max);
        };
        start = start.max(at);
        paid.push((bucket, amount));
    }
    Admission::Begins(now + Duration::from_nanos(start - clock))
}

/// Gives back the QoS quota that was charged for an admitted operation that will not start.
pub fn refund<'a>(throttles: impl IntoIterator<Item = &'a Throttle>, bytes: u64) {
    let buckets = throttles.into_iter().flat_map(|throttle| throttle.buckets(bytes));
    buckets.for_each(|(bucket, amount)| bucket.refund(amount));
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

    const MS: u64 = 1_000_000;
    const S: u64 = 1000 * MS;

    #[test]
    fn commands_are_spaced_at_the_configured_rate() {
        let bucket = Bucket::new(100, Duration::ZERO);
        let delays: Vec<_> = (0..4).map(|_| bucket.charge(1, 5 * S, S).unwrap() - 5 * S).collect();
        assert_eq!(delays, [0, 10 * MS, 20 * MS, 30 * MS]);
        // Without a burst allowance, idle time earns no credit.
        let delays: Vec<_> = (0..3).map(|_| bucket.charge(1, 60 * S, S).unwrap() - 60 * S).collect();
        assert_eq!(delays, [0, 10 * MS, 20 * MS]);
    }

    #[test]
    fn command_that_would_wait_too_long_is_refused_and_uses_no_quota() {
        let bucket = Bucket::new(10, Duration::ZERO);
        assert_eq!((0..100).filter(|_| bucket.charge(1, 0, S).is_some()).count(), 11, "now, and each 100 ms");
        assert_eq!(bucket.charge(1, 100 * MS, S), Some(1100 * MS));
        // Refunding the quota of a cancelled command makes room for a command that was just refused.
        assert_eq!(bucket.charge(1, 100 * MS, S), None);
        bucket.refund(1);
        assert_eq!(bucket.charge(1, 100 * MS, S), Some(1100 * MS));
    }

    #[test]
    fn command_larger_than_a_seconds_qos_quota_starts_at_once_and_delays_later_commands() {
        let bucket = Bucket::new(100, Duration::ZERO);
        assert_eq!(bucket.charge(250, 0, S), Some(0));
        assert_eq!(bucket.charge(1, 0, S), None);
        assert_eq!(bucket.charge(1, 1500 * MS, S), Some(2500 * MS));
    }

    #[test]
    fn idle_time_earns_burst_credit_up_to_the_limit() {
        let bucket = Bucket::new(100, Duration::from_secs(3));
        let at_once =
            |now| (0..).take_while(|_| bucket.charge(1, now, S).unwrap() == now).take(100_000).count();
        assert_eq!(at_once(10 * S), 301);
        // One second earns 100 commands, but the delayed command that ended the previous burst has used one of them.
        assert_eq!(at_once(11 * S), 99);
        assert_eq!(at_once(100 * S), 301);
    }

    #[test]
    fn command_refused_by_the_hosts_qos_limit_uses_none_of_the_lus_quota() {
        let limits = |iops, bandwidth| Limits {
            iops: NonZeroU64::new(iops),
            bandwidth: NonZeroU64::new(bandwidth),
            burst_s: 0,
        };
        let (unit, host) = (Throttle::new(limits(0, 1 << 20)), Throttle::new(limits(10, 0)));
        let both = || unit.iter().chain(&host);
        let now = Instant::now() + Duration::from_secs(1);
        let begun =
            (0..50).filter(|_| matches!(admit(both(), 4096, now, DELAY_MAX), Admission::Begins(_))).count();
        assert_eq!(begun, 11, "the slack is less than one operation");
        assert_eq!(admit(both(), 4096, now, DELAY_MAX), Admission::Full(now + DELAY_MAX));
        // Only the 11 admitted commands used the LU's bandwidth quota. They used less than the 50 ms burst that every
        // limit allows (`SLACK`), so the next command starts at once.
        assert_eq!(admit(&unit, 1, now, DELAY_MAX), Admission::Begins(now));
        assert!(Throttle::new(limits(0, 0)).is_none());
    }

    /// Returns how many commands of 0.1 ms start in 20 s at queue depth `depth`, if timers fire `late` nanoseconds
    /// late.
    fn commands_started_in_20_s(rate: u64, depth: usize, late: u64) -> u64 {
        let bucket = Bucket::new(rate, SLACK);
        let (mut free, mut begun) = (vec![S; depth], 0);
        loop {
            let next = free.iter_mut().min().unwrap();
            if *next >= 21 * S {
                return begun;
            }
            *next = match bucket.charge(1, *next, S) {
                None => *next + S,
                Some(at) => {
                    begun += u64::from(at < 21 * S);
                    let wait = if at > *next { at.next_multiple_of(MS) + late - *next } else { 0 };
                    *next + wait + MS / 10
                }
            };
        }
    }

    #[test]
    fn throughput_matches_the_qos_limit_even_if_timers_fire_20_ms_late() {
        for (rate, depth) in
            [(10, 32), (100, 1), (1000, 1), (1000, 32), (5000, 1), (20_000, 32), (100_000, 32)]
        {
            for late in [0, MS, 20 * MS] {
                let (begun, wanted) = (commands_started_in_20_s(rate, depth, late), 20 * rate);
                assert!(
                    begun.abs_diff(wanted) <= wanted / 50 + 1,
                    "{begun} of {wanted}: {depth} deep, {late} ns late"
                );
            }
        }
    }

    proptest! {
        /// For any arrival times and sizes, no interval admits more than the rate and burst allow, except for its last
        /// command. Commands start in arrival order.
        #[test]
        fn rate_and_burst_are_never_exceeded(
            rate in 10u64..5000,
            burst_ms in 0u64..3000,
            commands in proptest::collection::vec((0u64..50 * MS, 1u64..100), 1..300),
        ) {
            let bucket = Bucket::new(rate, Duration::from_millis(burst_ms));
            let (mut now, mut begun) = (10 * S, Vec::new());
            for (pause, amount) in commands {
                now += pause;
                if let Some(at) = bucket.charge(amount, now, S) {
                    prop_assert!(at >= now && at - now <= S);
                    prop_assert!(begun.last().is_none_or(|(last, _)| *last <= at));
                    begun.push((at, amount));
                }
            }
            for from in 0..begun.len() {
                let mut sum = 0;
                for (at, amount) in &begun[from..] {
                    // Check `sum` before adding this command, because a command's cost delays only the commands after
                    // it.
                    let allowed = u128::from(rate) * u128::from(at - begun[from].0 + burst_ms * MS) / SECOND;
                    prop_assert!(sum <= allowed + 1, "{sum} of {allowed}");
                    sum += u128::from(*amount);
                }
            }
        }
    }
}
