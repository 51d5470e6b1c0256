//! Ends an instance whose reads of the map hang, although new RADOS clients can read it.
//!
//! The probes of `lusd-ceph` use the client that they watch. If Ceph withholds all of one client's requests for an
//! object, they see a stall, and the request keeps waiting. Only a new client can tell the difference.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{InstanceKey, LusMap, MAP_OBJECT};
use lus_map_store::StoreError;
use lusd_ceph::ReadOp;
use lusd_common::backoff::Backoff;
use tokio::time::{Instant, sleep};

use super::Reconnector;
use super::causes::HUNG_READS;
use crate::map::register::{self, EndReason};

/// How long a read may stay pending after a new client has read the map. After an outage, TCP's backoff can keep a
/// working connection silent for about this long.
const GRACE: Duration = Duration::from_secs(120);
/// The longest pause between new clients that get no answer. Their requests stay in the queue of an inactive placement
/// group, where they count against `osd_client_message_cap`.
const PAUSE_MAX: Duration = Duration::from_secs(60);

impl Reconnector {
    /// Resolves when the daemon's own read hangs, and a new client finds a reason to restart.
    pub(super) async fn until_map_reads_hang(&self) -> EndReason {
        let own_read = || async {
            self.control.pool(&self.pool, None).await?.read(MAP_OBJECT, ReadOp::new().stat()).await
        };
        let new_read =
            || async { self.open_with_new_client(&HUNG_READS).await?.refresh(&self.follow.map()).await };
        until_hung(&self.turn.me, own_read, new_read).await
    }
}

/// Repeats `new_read` while one call of `own_read` stays pending.
async fn until_hung<O: Future, N: Future<Output = Result<Arc<LusMap>, StoreError>>>(
    me: &InstanceKey,
    own_read: impl Fn() -> O,
    new_read: impl Fn() -> N,
) -> EndReason {
    loop {
        sleep(HUNG_READS.interval).await;
        tokio::select! {
            biased;
            _ = own_read() => {}
            reason = follow_with_new_clients(me, &new_read) => return reason,
        }
    }
}

async fn follow_with_new_clients<N: Future<Output = Result<Arc<LusMap>, StoreError>>>(
    me: &InstanceKey,
    read: impl Fn() -> N,
) -> EndReason {
    let first_pause = Backoff::new(HUNG_READS.interval, PAUSE_MAX);
    let (mut pause, mut readable_since) = (first_pause, None);
    loop {
        pause.sleep().await;
        match read().await {
            Ok(map) => {
                if let Some(reason) = register::end_reason(&map, me) {
                    return reason;
                }
                if readable_since.get_or_insert_with(Instant::now).elapsed() >= GRACE {
                    return EndReason::Hung("the RADOS control client".to_owned());
                }
                pause = first_pause;
            }
            Err(error) if error.is_superseded() => return EndReason::Replaced(error.to_string()),
            Err(StoreError::Ceph(_)) => readable_since = None,
            // The map is lost or damaged. A restart would drop what may be its last copy, so wait for the restore.
            Err(_) => (pause, readable_since) = (first_pause, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use lus_map::Epoch;
    use lusd_ceph::{Errno, Error};
    use tokio::time::{sleep_until, timeout};

    use super::*;
    use crate::map::rolling_restart::tests::{register, store};

    const NEVER: u64 = 100_000;

    type Read = Result<Arc<LusMap>, StoreError>;

    async fn map_with_daemon() -> (Arc<LusMap>, InstanceKey) {
        let store = store().await;
        let me = register(&store, "a", 1).await;
        (store.latest().await.unwrap(), me)
    }

    fn timed_out() -> Read {
        Err(Error::Os { op: "read", object: "lus_map".into(), errno: Errno::ETIMEDOUT }.into())
    }

    fn replaced(found: u64) -> Read {
        Err(StoreError::Replaced { had: Epoch(9), found: Epoch(found) })
    }

    /// The second at which `me` ends and the reason, if its own client is answered from the second `answered` on.
    async fn end(
        me: &InstanceKey,
        answered: u64,
        new_read: impl Fn(u64) -> Read,
    ) -> Option<(u64, EndReason)> {
        let start = Instant::now();
        let watch = until_hung(
            me,
            || sleep_until(start + Duration::from_secs(answered)),
            || async { new_read(start.elapsed().as_secs()) },
        );
        let reason = timeout(Duration::from_secs(3600), watch).await.ok()?;
        Some((start.elapsed().as_secs(), reason))
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_restarts_once_only_new_clients_read_the_map() {
        let (map, me) = map_with_daemon().await;
        assert!(matches!(end(&me, NEVER, |_| Ok(map.clone())).await, Some((126, EndReason::Hung(_)))));
        let gone = InstanceKey { id: "z".parse().unwrap(), ..me };
        assert!(matches!(end(&gone, NEVER, |_| Ok(map.clone())).await, Some((6, EndReason::Down { .. }))));
    }

    #[tokio::test(start_paused = true)]
    async fn stall_and_slow_recovery_cause_no_restart_and_few_new_clients() {
        let ((map, me), clients) = (map_with_daemon().await, Cell::new(0));
        assert_eq!(end(&me, 0, |_| panic!("a healthy daemon needs no new client")).await, None);
        let stalled = |_| {
            clients.set(clients.get() + 1);
            timed_out()
        };
        assert_eq!((end(&me, NEVER, stalled).await, clients.get()), (None, 63));
        let from_1000 = |second| if second >= 1000 { Ok(map.clone()) } else { timed_out() };
        assert_eq!(end(&me, 1115, from_1000).await, None);
        let flapping = |second| if second % 200 < 100 { Ok(map.clone()) } else { timed_out() };
        assert_eq!(end(&me, NEVER, flapping).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_keeps_a_lost_map_until_the_restore() {
        let (_, me) = map_with_daemon().await;
        let read = |second| match second {
            ..1000 => Err(StoreError::NoMap),
            // The empty map of `lus init`.
            1000..2000 => replaced(1),
            _ => replaced(1_000_000),
        };
        assert!(matches!(end(&me, NEVER, read).await, Some((2001, EndReason::Replaced(_)))));
    }
}
