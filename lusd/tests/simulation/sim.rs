//! The shared state of a run: the random number generator, the trace, the disabled rules and the first violation.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lus_map::Timestamp;
use tokio::time::Instant;
use uuid::Uuid;

use crate::oracle::{Kind, Violation};
use crate::rules::Rule;

/// The wall clock time at the start of every run.
const START: Timestamp = Timestamp(1_795_230_000_000_000);

/// RADOS fault rates, per thousand operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultRates {
    /// How many of a thousand RADOS messages are delayed by 20 to 900 ms.
    pub(crate) slow: u32,
    /// How many of a thousand RADOS messages are delayed by 1 to 6 s.
    pub(crate) very_slow: u32,
    /// How many of a thousand notifies never reach their watcher.
    pub(crate) lost_notifies: u32,
    /// How many of a thousand writes to the map or an LU record time out. Each takes effect at once, late or never.
    pub(crate) unanswered: u32,
}

/// Coverage counters. They prove that the runs reach the situations that the oracle checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Case {
    /// A new owner changes reservations that it inherited in a handover.
    ChangeAfterMove,
    /// A new owner changes reservations that it inherited in a failover.
    ChangeAfterFailover,
    /// A forwarded reservation change succeeds.
    ChangeForwarded,
    /// A reservation change gets no response.
    ChangeUnanswered,
    /// A write gets RESERVATION CONFLICT.
    WriteRefused,
    /// Heartbeats between two daemons arrive in only one direction.
    HeardOneWay,
    /// A daemon cannot connect to one that can connect to it.
    ConnectsOneWay,
    /// A single-path host repeats a write after it has reconnected.
    WriteRepeated,
    /// A daemon resets a session, or refuses its login, because the session's floating portal has moved.
    SessionSuperseded,
}

impl Case {
    pub(crate) const ALL: [Self; 9] = [
        Self::ChangeAfterMove,
        Self::ChangeAfterFailover,
        Self::ChangeForwarded,
        Self::ChangeUnanswered,
        Self::WriteRefused,
        Self::HeardOneWay,
        Self::ConnectsOneWay,
        Self::WriteRepeated,
        Self::SessionSuperseded,
    ];
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

#[derive(Default)]
struct Trace {
    lines: Option<Vec<String>>,
}

/// The shared state of a run.
pub(crate) struct Sim {
    /// The rules that are disabled in this run.
    pub(crate) disabled: &'static [Rule],
    rng: Mutex<fastrand::Rng>,
    begun: Instant,
    trace: Mutex<Trace>,
    fault_rates: Mutex<FaultRates>,
    violation: Mutex<Option<Violation>>,
    cases: Mutex<BTreeMap<Case, u64>>,
}

impl Sim {
    pub(crate) fn new(seed: u64, disabled: &'static [Rule], traced: bool) -> Arc<Self> {
        let trace = Trace { lines: traced.then(Vec::new) };
        Arc::new(Self {
            disabled,
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
            begun: Instant::now(),
            trace: Mutex::new(trace),
            fault_rates: Mutex::default(),
            violation: Mutex::default(),
            cases: Mutex::default(),
        })
    }

    pub(crate) fn is_disabled(&self, rule: Rule) -> bool {
        self.disabled.contains(&rule)
    }

    pub(crate) fn number(&self, range: RangeInclusive<u64>) -> u64 {
        lock(&self.rng).u64(range)
    }

    pub(crate) fn index(&self, len: usize) -> usize {
        lock(&self.rng).usize(..len)
    }

    pub(crate) fn ms(&self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.number(range))
    }

    /// True `per_mille` times out of a thousand.
    pub(crate) fn chance(&self, per_mille: u32) -> bool {
        per_mille > 0 && lock(&self.rng).u32(..1000) < per_mille
    }

    pub(crate) fn fault_rates(&self) -> FaultRates {
        *lock(&self.fault_rates)
    }

    pub(crate) fn set_fault_rates(&self, fault_rates: FaultRates) {
        *lock(&self.fault_rates) = fault_rates;
    }

    /// Returns a random one-way latency for a RADOS message.
    pub(crate) fn latency(&self) -> Duration {
        let fault_rates = self.fault_rates();
        if self.chance(fault_rates.very_slow) {
            self.ms(1000..=6000)
        } else if self.chance(fault_rates.slow) {
            self.ms(20..=900)
        } else {
            self.ms(0..=2)
        }
    }

    /// Time since the run began.
    pub(crate) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
        Timestamp(START.0 + u64::try_from(self.now().as_micros()).unwrap_or(u64::MAX))
    }

    pub(crate) fn uuid(&self) -> Uuid {
        Uuid::from_u128(lock(&self.rng).u128(..))
    }

    /// Appends a line to the trace, if tracing is enabled.
    pub(crate) fn note(&self, line: impl FnOnce() -> String) {
        if lock(&self.trace).lines.is_none() {
            return;
        }
        let line = format!("{:>9.3} {}", self.now().as_secs_f64(), line());
        if let Some(lines) = &mut lock(&self.trace).lines {
            lines.push(line);
        }
    }

    pub(crate) fn trace(&self) -> Vec<String> {
        lock(&self.trace).lines.take().unwrap_or_default()
    }

    pub(crate) fn count(&self, case: Case) {
        *lock(&self.cases).entry(case).or_default() += 1;
    }

    pub(crate) fn cases(&self) -> BTreeMap<Case, u64> {
        lock(&self.cases).clone()
    }

    /// Records a violation. Only the first one is kept.
    pub(crate) fn report(&self, kind: Kind, detail: fmt::Arguments<'_>) {
        let mut violation = lock(&self.violation);
        if violation.is_none() {
            let first = Violation { kind, at: self.now(), detail: detail.to_string() };
            self.note(|| format!("ORACLE {first}"));
            *violation = Some(first);
        }
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        lock(&self.violation).clone()
    }
}

/// Reports an invariant violation.
macro_rules! report {
    ($sim:expr, $kind:ident, $($text:tt)*) => {
        $sim.report($crate::oracle::Kind::$kind, format_args!($($text)*))
    };
}
pub(crate) use report;
