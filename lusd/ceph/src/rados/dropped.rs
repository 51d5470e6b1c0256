//! Detects requests that an OSD has dropped.
//!
//! An OSD discards a request whose map epoch is older than its placement group's current primary
//! (`PG::can_discard_op`), and expects the client to resend it. librados resends only if the group's mapping has
//! changed. `ceph osd force-create-pg` starts a new history with the same mapping, so the requests that waited for the
//! lost group are never answered.
//!
//! A timeout cannot tell that from a stall, but a *probe* can: an OSD answers the requests for one object in order. A
//! request has been dropped if later probes of its object are answered first. A stall delays the probes too, so the
//! request then keeps waiting.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// The delay before a request's first probe. It doubles with each further probe.
const FIRST_DELAY: Duration = Duration::from_secs(2);
/// The longest delay between probes. Each probe stays in the queue of an inactive placement group, where it counts
/// against `osd_client_message_cap`.
const DELAY_MAX: Duration = Duration::from_secs(300);
/// The longest delay between the probes of a ping. A dropped ping makes the process's other requests probe at once.
const STEADY_DELAY_MAX: Duration = Duration::from_secs(8);
/// The time between the two probes that must overtake a request. The first reply brings the OSD's map, with which
/// librados may resend the request itself.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long an OSD may keep the first attempt of a listing.
const FIRST_LISTING_TIME: Duration = Duration::from_secs(4);

/// When a request is probed.
#[derive(Clone, Copy, Debug, Default)]
pub enum Probing {
    /// At growing intervals.
    #[default]
    Backoff,
    /// At intervals that stay short. For pings, of which a client has only one in flight.
    Steady,
    /// Like `Backoff`, for a request that an OSD may keep this long without ordering probes behind it.
    After(Duration),
}

/// Watches requests for being dropped. One dropped request makes all the others probe again.
#[derive(Debug, Default)]
pub struct DropDetector {
    found: Notify,
}

/// The detector for all clients of this process.
pub(crate) static DETECTOR: DropDetector = DropDetector { found: Notify::const_new() };

impl DropDetector {
    /// Returns the result of `request`, or `None` if the request has been dropped.
    ///
    /// `probe` sends a request that is ordered behind `request`, and returns whether an OSD has executed it. Dropping
    /// a probe's future must cancel it.
    pub async fn unless_dropped<T, P: Future<Output = bool>>(
        &self,
        request: impl Future<Output = T>,
        probing: Probing,
        probe: impl Fn() -> P,
    ) -> Option<T> {
        let overtaken = async {
            let held = if let Probing::After(held) = probing { held } else { Duration::ZERO };
            sleep(held + FIRST_DELAY).await;
            // Few requests get this far, so the state of their probes is kept out of every caller's future.
            Box::pin(async {
                self.until_answered(probing, &probe).await;
                sleep(held + SETTLE_TIME).await;
                self.until_answered(probing, &probe).await;
            })
            .await;
        };
        tokio::select! {
            biased;
            result = request => Some(result),
            () = overtaken => {
                self.found.notify_waiters();
                None
            }
        }
    }

    /// Repeats `list` until it is answered. `probe` returns whether the pool's placement groups have answered.
    ///
    /// An abandoned listing keeps its thread, so a stall must not cause further attempts. Probes are not ordered behind a
    /// listing, so each attempt may take twice as long as the last, and a slow one still ends.
    pub(crate) async fn until_listed<F: Future, P: Future<Output = bool>>(
        &self,
        list: impl Fn() -> F,
        probe: impl Fn() -> P,
    ) -> F::Output {
        let mut time = FIRST_LISTING_TIME;
        loop {
            if let Some(result) = self.unless_dropped(list(), Probing::After(time), &probe).await {
                return result;
            }
            time *= 2;
        }
    }

    /// Sends probes, one at a time, until an OSD executes one. A probe can be dropped like any other request.
    async fn until_answered<P: Future<Output = bool>>(&self, probing: Probing, probe: impl Fn() -> P) {
        let mut delay = FIRST_DELAY;
        loop {
            let sent = Instant::now();
            let until_next = async {
                if timeout_at(sent + delay, self.found.notified()).await.is_ok() {
                    tokio::time::sleep_until(sent + FIRST_DELAY).await;
                    FIRST_DELAY
                } else if matches!(probing, Probing::Steady) {
                    STEADY_DELAY_MAX.min(2 * delay)
                } else {
                    DELAY_MAX.min(2 * delay)
                }
            };
            delay = tokio::select! {
                biased;
                true = probe() => return,
                next = until_next => next,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use tokio::time::{sleep_until, timeout};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// A probe of a placement group that drops all requests sent before `created`.
    async fn probe_of_group(created: Instant) -> bool {
        Instant::now() >= created || pending().await
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_keeps_waiting_and_sends_few_probes() {
        let (end, probes) = (Instant::now() + HOUR, Cell::new(0));
        let probe = || async {
            probes.set(probes.get() + 1);
            sleep_until(end).await;
            true
        };
        let result = DropDetector::default().unless_dropped(sleep_until(end), Probing::Backoff, probe).await;
        assert_eq!((result, probes.get()), (Some(()), 19));
    }

    #[tokio::test(start_paused = true)]
    async fn listing_is_repeated_once_soon_after_a_long_loss_and_ends_if_it_is_slow() {
        let (detector, created, attempts) =
            (DropDetector::default(), Instant::now() + 50 * HOUR, Cell::new(0));
        let list = || {
            attempts.set(attempts.get() + 1);
            probe_of_group(created)
        };
        assert!(detector.until_listed(list, || probe_of_group(created)).await);
        assert_eq!((attempts.get(), created.elapsed() < DELAY_MAX + 2 * FIRST_LISTING_TIME), (2, true));
        assert!(timeout(4 * HOUR, detector.until_listed(|| sleep(HOUR), || async { true })).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn refused_probes_prove_nothing() {
        let detector = DropDetector::default();
        assert!(detector.unless_dropped(sleep(HOUR), Probing::Backoff, || async { false }).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn notify_gets_its_whole_timeout_after_a_stall() {
        let (end, held) = (Instant::now() + HOUR, Duration::from_secs(30));
        let probe = || async {
            sleep_until(end).await;
            true
        };
        let detector = DropDetector::default();
        assert!(
            detector.unless_dropped(sleep_until(end + held), Probing::After(held), probe).await.is_some()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_ping_ends_the_backoff_of_other_requests() {
        let (detector, created) = (DropDetector::default(), Instant::now() + HOUR);
        let delay = async |probing, created| {
            let result = detector.unless_dropped(pending::<()>(), probing, || probe_of_group(created)).await;
            assert_eq!(result, None);
            created.elapsed().as_secs()
        };
        let later = created + Duration::from_secs(5);
        let delays = tokio::join!(
            delay(Probing::Steady, created),
            delay(Probing::Backoff, created),
            delay(Probing::Backoff, later)
        );
        assert!(delays.0 <= 8 && delays.1 <= 9 && delays.2 <= 12, "{delays:?}");
        assert!(delay(Probing::Backoff, Instant::now() + HOUR).await <= DELAY_MAX.as_secs());
    }
}
