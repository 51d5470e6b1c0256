//! Lets an isolated daemon learn promptly that it was declared down.
//!
//! After a long partition, TCP's backoff keeps the daemon's connections silent for up to two minutes more. A new RADOS
//! client has new connections, and reads the map as soon as the network is back.
//!
//! The other daemons are told if new clients time out too. That tells a daemon that is cut off from one that only waits for
//! its backoff after an outage.

use std::sync::atomic::Ordering::Relaxed;

use lus_map::{InstanceKey, LusMap, Timestamp};
use lus_map_store::StoreError;
use lusd_ceph::Errno;
use tokio::time::{Instant, sleep};

use super::Reconnector;
use super::causes::DECLARED_DOWN;
use crate::map::register::{self, EndReason};

impl Reconnector {
    /// Resolves when a new client finds that this instance has ended.
    pub(super) async fn until_declared_down(&self) -> EndReason {
        let map_created = self.follow.map().meta().created;
        let probe = || async {
            self.condition.unreachable_since.lock().get_or_insert_with(Instant::now);
            let read = self.try_new_client(&DECLARED_DOWN).await;
            if !matches!(&read, Err(StoreError::Ceph(error)) if error.errno() == Errno::ETIMEDOUT) {
                *self.condition.unreachable_since.lock() = None;
            }
            end_reason(&*read.ok()?, map_created, &self.turn.me)
        };
        let own_read = || async {
            let _ = self.turn.store.latest().await;
            *self.condition.unreachable_since.lock() = None;
        };
        let is_silent = || self.is_out_of_service() || self.condition.lags_behind_peers.load(Relaxed);
        probe_while_silent(is_silent, own_read, probe).await
    }
}

/// Leaves a replaced map to the map watch. The daemon may have the last copy of the old map, and a restart from here
/// would drop it before [`protect`](crate::map::restored::Survivor::protect) has run.
fn end_reason(map: &LusMap, map_created: Timestamp, me: &InstanceKey) -> Option<EndReason> {
    register::end_reason(map, me).filter(|_| map.meta().created == map_created)
}

/// Repeats `probe` until it has a result, but only while the daemon is isolated and `own_read` hangs.
async fn probe_while_silent<T, R: Future, P: Future<Output = Option<T>>>(
    is_isolated: impl Fn() -> bool,
    own_read: impl Fn() -> R,
    probe: impl Fn() -> P,
) -> T {
    loop {
        sleep(DECLARED_DOWN.interval).await;
        if !is_isolated() {
            continue;
        }
        let probes = async {
            loop {
                sleep(DECLARED_DOWN.interval).await;
                if let Some(result) = probe().await {
                    return result;
                }
            }
        };
        tokio::select! {
            biased;
            _ = own_read() => {}
            result = probes => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lus_map::{Epoch, Origin, change};
    use tokio::time::{sleep_until, timeout};
    use uuid::Uuid;

    use super::*;

    const NEVER: u64 = 100_000;

    /// The second at which the instance ends. Its own client is answered from the second `answered` on, and new clients
    /// find it down from the second `down` on.
    async fn end_at(is_isolated: bool, answered: u64, down: u64) -> Option<u64> {
        let start = Instant::now();
        let watch = probe_while_silent(
            || is_isolated,
            || sleep_until(start + Duration::from_secs(answered)),
            || async { Some(start.elapsed().as_secs()).filter(|second| *second >= down) },
        );
        timeout(Duration::from_secs(600), watch).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn isolated_instance_ends_once_a_new_client_finds_it_down() {
        assert_eq!(end_at(true, NEVER, 60).await, Some(60));
        assert_eq!(end_at(true, NEVER, NEVER).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn new_clients_are_used_only_while_the_daemon_is_isolated_and_its_own_client_hangs() {
        assert_eq!(end_at(false, NEVER, 0).await, None);
        assert_eq!(end_at(true, 0, 0).await, None, "a self-isolated daemon still reaches RADOS");
        assert_eq!(end_at(true, 30, 60).await, None);
    }

    #[test]
    fn replaced_map_does_not_end_the_instance() {
        let origin = Origin::new(Uuid::from_u128(1), Timestamp(2), "client.test");
        let map = LusMap::create(&change::create(Uuid::from_u128(1), &origin)).unwrap();
        let me = InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(1) };
        assert!(matches!(end_reason(&map, Timestamp(2), &me), Some(EndReason::Down { .. })));
        assert!(end_reason(&map, Timestamp(1), &me).is_none());
    }
}
