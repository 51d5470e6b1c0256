//! Tracks the control calls that this process is waiting for, so that it can give up on a cluster that does not answer.
//!
//! librados's own timeouts would not do: an operation that has timed out may still take effect while its caller goes on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Pool, ReadOp};

/// Interval between the probes for a call that reports no progress.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Probes stand in for a call's progress for this long. The call may hang on a single object, which no probe finds.
const PROBE_TIME_MAX: Duration = Duration::from_secs(3600);

static CALLS: Mutex<Calls> = Mutex::new(Calls::new());

struct Calls {
    /// The start and the C function of each call, oldest first.
    waiting: BTreeMap<u64, (Instant, &'static str)>,
    started: u64,
    last_progress: Option<Instant>,
}

impl Calls {
    const fn new() -> Self {
        Self { waiting: BTreeMap::new(), started: 0, last_progress: None }
    }

    fn begin(&mut self, op: &'static str, now: Instant) -> u64 {
        self.started += 1;
        self.waiting.insert(self.started, (now, op));
        self.started
    }

    fn longest_wait(&self, now: Instant) -> Option<(&'static str, Duration)> {
        let &(start, op) = self.waiting.values().next()?;
        Some((op, now.saturating_duration_since(self.last_progress.map_or(start, |last| last.max(start)))))
    }
}

/// Marks a call as awaited until it is dropped. A call whose caller has given up on it thus no longer counts.
pub(crate) struct Pending(u64);

impl Pending {
    pub(crate) fn begin(op: &'static str) -> Self {
        Self(CALLS.lock().begin(op, Instant::now()))
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        CALLS.lock().waiting.remove(&self.0);
    }
}

/// Records that a long call, such as a flatten, has made progress.
pub(crate) fn note_progress() {
    CALLS.lock().last_progress = Some(Instant::now());
}

/// Counts answers from `pool`, and from the pool with the ID `data_pool`, as progress. Never completes.
///
/// Each probe asks for another missing object, so a placement group that is stuck soon stops the probes.
pub(crate) async fn probe(pool: &Pool, data_pool: i64) -> std::convert::Infallible {
    let (start, mut data) = (Instant::now(), None);
    for number in (0u64..).take_while(|_| start.elapsed() < PROBE_TIME_MAX) {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if data.is_none() && data_pool != pool.id() {
            data = pool.cluster().pool_by_id(data_pool, Some(pool.namespace())).await.ok();
        }
        for pool in std::iter::once(pool).chain(&data) {
            // An error is an answer too.
            let _ = pool.read(&format!("lus_probe.{number}"), ReadOp::new().stat()).await;
        }
        note_progress();
    }
    std::future::pending().await
}

/// Returns the oldest call that is still awaited, and the time since it began or since librbd last reported progress.
pub fn longest_wait() -> Option<(&'static str, Duration)> {
    CALLS.lock().longest_wait(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_restarts_the_wait_and_answers_to_other_calls_do_not() {
        let (mut calls, start) = (Calls::new(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let wait = |calls: &Calls, now| calls.longest_wait(at(now)).map(|(op, wait)| (op, wait.as_secs()));
        let hung = calls.begin("hung", at(0));
        let answered = calls.begin("answered", at(5));
        calls.waiting.remove(&answered);
        assert_eq!(wait(&calls, 9), Some(("hung", 9)));
        calls.last_progress = Some(at(8));
        assert_eq!(wait(&calls, 9), Some(("hung", 1)));
        calls.waiting.remove(&hung);
        assert_eq!(wait(&calls, 90), None);
        calls.begin("later", at(90));
        assert_eq!(wait(&calls, 92), Some(("later", 2)));
    }
}
