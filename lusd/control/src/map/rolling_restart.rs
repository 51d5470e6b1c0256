//! Rolling restart. Daemons that restart for the same reason, such as a key rotation, must not hand over their LUs at
//! the same time.
//!
//! The map serializes the restarts. A daemon marks itself as leaving, and no other daemon begins until that one has
//! restarted and its hosts have reconnected. Like `lus daemon ok-to-stop`, a daemon first checks that others can take
//! over its LUs.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::{Change, daemon};
use lus_map::ok_to_stop::{Obstacle, RECONNECT_GRACE, UnresponsiveDaemons, obstacles};
use lus_map::{Code, DaemonInstance, Flag, HealthSubject, InstanceKey, InstanceState, LusMap, Timestamp};
use lus_map_store::{MapStore, StoreError};
use lusd_common::health::HealthChecks;
use tokio::time::Instant;
use tracing::{debug, info};

/// How often a waiting daemon checks whether it may restart.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// If a daemon is declared down while it restarts, the other daemons postpone their own restarts for at least this
/// long. Covers the maximum restart backoff plus the startup time.
const RESTART_GRACE: Duration = Duration::from_secs(45);
/// How long a daemon may wait for its turn to restart before a health check is raised. Several other daemons may have
/// to restart first.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Coordinates this daemon's restart with those of the other daemons.
#[derive(Clone)]
pub struct RollingRestart {
    /// Storage of the LUS map, which serializes the restarts.
    pub store: MapStore,
    /// This daemon instance.
    pub me: InstanceKey,
    /// The daemon's health checks, used to report a long wait.
    pub health_checks: Arc<HealthChecks>,
}

impl RollingRestart {
    /// Waits until no other daemon is restarting, marks this daemon in the map as about to stop, and returns true. It
    /// also waits until other daemons can keep the LUs available during the restart, but for no longer than `patience`.
    ///
    /// `reason` explains the restart in the health check. `is_due` is called just before the daemon is marked; if it
    /// returns false, the restart is no longer needed and this function returns false too.
    pub async fn acquire<F>(&self, patience: Duration, reason: &str, is_due: impl Fn() -> F) -> bool
    where
        F: Future<Output = bool>,
    {
        let begun = Instant::now();
        let mut last_logged = String::new();
        let taken = loop {
            let waited = begun.elapsed();
            let patient = waited < patience;
            let blocker = |map: &LusMap, now| restart_blocker(map, &self.me, patient, now);
            let mut asked = self.try_acquire(blocker, false).await;
            if let Ok(None) = asked {
                if !is_due().await {
                    break false;
                }
                asked = self.try_acquire(blocker, true).await;
            }
            match asked {
                Ok(None) => break true,
                Ok(Some(why)) => {
                    if waited >= patience.max(WAIT_MAX) {
                        let text = format!("{reason}, and it waits for its turn to restart: {why}");
                        self.health_checks.raise(Code::DaemonTurn, HealthSubject::Daemon, text);
                    }
                    if why != last_logged {
                        info!("restart postponed: {why}");
                        last_logged = why;
                    }
                }
                // Just retry. If the error means that this run of the daemon has to end, the map watch detects that.
                Err(error) => debug!(%error, "cannot check the map for other restarts"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        self.health_checks.clear(Code::DaemonTurn, &HealthSubject::Daemon);
        taken
    }

    /// Like [`acquire`](Self::acquire), for a restart from which the daemon may not return. Does not wait, and succeeds
    /// only if there are other daemons and all of them are up, so that such restarts lose at most one daemon.
    pub async fn acquire_if_redundant(&self) -> bool {
        let blocker = |map: &LusMap, now| {
            let is_redundant = map.daemons().count() > 1 && map.daemons().all(|daemon| daemon.state.is_up());
            match is_redundant {
                true => restart_blocker(map, &self.me, true, now),
                false => Some("a daemon is down, or there is no other".to_owned()),
            }
        };
        matches!(self.try_acquire(blocker, true).await, Ok(None))
    }

    /// Returns the reason from `blocker` why this daemon cannot restart yet, if any. If there is none and `take` is set,
    /// marks the daemon in the map as about to stop.
    async fn try_acquire(
        &self,
        blocker: impl Fn(&LusMap, Timestamp) -> Option<String> + Sync,
        take: bool,
    ) -> Result<Option<String>, StoreError> {
        let me = &self.me;
        let mut why = None;
        let asked = self.store.update(|map, origin| {
            why = blocker(map, origin.when);
            match &why {
                Some(why) => Ok(Change::Already { message: why.clone() }),
                None if take => daemon::leave(map, origin, (&me.id, me.up_from)),
                None => Ok(Change::Already {
                    message: format!("no other daemon has to restart before lus.{}", me.id),
                }),
            }
        });
        asked.await?;
        Ok(why)
    }
}

fn restart_blocker(map: &LusMap, me: &InstanceKey, patient: bool, now: Timestamp) -> Option<String> {
    let others = || map.daemons().filter(|other| other.id != me.id);
    // A daemon that is slow to restart gets declared down, and may never come back.
    let went_lately =
        |other: &DaemonInstance| other.downs.last().is_some_and(|down| down.distance(now) < RESTART_GRACE);
    let is_forwarded = |other: &&DaemonInstance| match other.state {
        InstanceState::Up => other.leaving,
        InstanceState::Down { .. } => other.leaving && (patient || went_lately(other)),
        InstanceState::Retired { .. } => false,
    };
    if let Some(other) = others().find(is_forwarded) {
        // With the flag `nofailover` set, a daemon that died while stopping is never declared down, so it blocks other
        // restarts forever.
        let stays = other.state.is_up() && map.is_set(Flag::NoFailover);
        let way_out = if stays { "; if it is dead, start it, or run: lus unset nofailover" } else { "" };
        return Some(format!("lus.{} is about to stop or restart, or is cut off{way_out}", other.id));
    }
    // Wait for a recently started daemon, because a host may have paths only to that daemon and this one. Do not wait
    // forever for a daemon that keeps restarting.
    let is_new = |other: &&DaemonInstance| {
        let is_up = other.state.is_up() && (patient || !other.is_flapping(now));
        is_up && other.registered.distance(now) < RECONNECT_GRACE
    };
    if let Some(other) = others().find(is_new) {
        return Some(Obstacle::RecentlyStarted(other.id.clone()).to_string());
    }
    // If this is the only daemon, hosts are interrupted whenever it restarts, so waiting does not help.
    if !patient || !others().any(|other| other.state.is_up()) {
        return None;
    }
    let found = obstacles(map, std::slice::from_ref(&me.id), &UnresponsiveDaemons::default(), now);
    found.first().map(ToString::to_string)
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

    use lus_map::change::daemon::Register;
    use lus_map::change::flags;
    use lus_map::{DaemonId, Epoch};
    use lus_map_store::memory::Memory;

    use super::*;

    const SLOT_TIMEOUT: Duration = Duration::from_secs(60);

    pub(in crate::map) async fn register(store: &MapStore, name: &str, port: u16) -> InstanceKey {
        let id: DaemonId = name.parse().unwrap();
        let request = Register {
            id: id.clone(),
            portals: vec![],
            hostname: "host".to_owned(),
            version: "1".to_owned(),
            control_addr: format!("192.0.2.1:{port}/1").parse().unwrap(),
            data_addrs: vec![],
            peer: None,
        };
        let updated = store.update(|map, origin| daemon::register(map, origin, &request)).await.unwrap();
        updated.map.daemon(&id).unwrap().key()
    }

    fn restart_of(store: &MapStore, me: &InstanceKey) -> RollingRestart {
        RollingRestart { store: store.clone(), me: me.clone(), health_checks: Arc::default() }
    }

    async fn leave(store: &MapStore, key: &InstanceKey) -> Arc<LusMap> {
        let left = store.update(|map, origin| daemon::leave(map, origin, (&key.id, key.up_from)));
        left.await.unwrap().map
    }

    fn later(map: &LusMap, key: &InstanceKey, seconds: u64) -> Timestamp {
        Timestamp(map.daemon(&key.id).unwrap().registered.0 + seconds * 1_000_000)
    }

    /// Creates a map store whose timestamps follow tokio's clock.
    pub(in crate::map) async fn store() -> MapStore {
        let (begun, count) = (Instant::now(), AtomicU64::new(1));
        let stamps = move || {
            let micros = u64::try_from(begun.elapsed().as_micros()).unwrap();
            let id = uuid::Uuid::from_u128(count.fetch_add(1, Relaxed).into());
            (id, Timestamp(1_000_000_000_000 + micros))
        };
        let fsid = uuid::Uuid::from_u128(1);
        let store =
            MapStore::simulated(Arc::new(Memory::default()), "client.test", fsid, Arc::new(stamps), false);
        store.latest_or_create().await.unwrap();
        store
    }

    #[tokio::test(start_paused = true)]
    async fn single_daemon_restarts_immediately() {
        let store = store().await;
        let a = register(&store, "a", 1).await;
        let begun = Instant::now();
        assert!(restart_of(&store, &a).acquire(SLOT_TIMEOUT, "a test", || async { true }).await);
        assert_eq!(begun.elapsed(), Duration::ZERO);
        assert!(store.latest().await.unwrap().daemon(&a.id).unwrap().leaving);
    }

    #[tokio::test(start_paused = true)]
    async fn daemons_restart_one_at_a_time() {
        let store = store().await;
        let keys =
            [register(&store, "a", 1).await, register(&store, "b", 2).await, register(&store, "c", 3).await];
        let order = Arc::<Mutex<Vec<InstanceKey>>>::default();
        let mut restarts = tokio::task::JoinSet::new();
        for key in keys.clone() {
            let (store, order) = (store.clone(), order.clone());
            restarts.spawn(async move {
                restart_of(&store, &key).acquire(SLOT_TIMEOUT, "a test", || async { true }).await;
                order.lock().unwrap().push(key);
            });
        }
        for (n, port) in (1..=keys.len()).zip(10..) {
            // No other daemon begins its restart, however long this one takes.
            tokio::time::sleep(20 * SLOT_TIMEOUT).await;
            let leaving = store.latest().await.unwrap().daemons().filter(|daemon| daemon.leaving).count();
            let restarted = order.lock().unwrap().clone();
            assert_eq!((restarted.len(), leaving), (n, 1), "{restarted:?}");
            register(&store, restarted[n - 1].id.as_str(), port).await;
        }
        assert_eq!(restarts.join_all().await.len(), keys.len());
    }

    #[tokio::test(start_paused = true)]
    async fn restart_is_blocked_while_another_daemon_has_been_up_for_less_than_30_s() {
        let store = store().await;
        let (a, b) = (register(&store, "a", 1).await, register(&store, "b", 2).await);
        let request = lus_map::change::lu::AddLu::new(
            lus_map::LuId(uuid::Uuid::from_u128(1)),
            lus_map::Backend::Null { name: "n".parse().unwrap(), size_bytes: 4096 },
        );
        let map =
            store.update(|map, origin| lus_map::change::lu::add(map, origin, &request)).await.unwrap().map;
        let now = map.daemon(&a.id).unwrap().registered;
        let why = restart_blocker(&map, &a, true, now).unwrap();
        assert!(why.starts_with("lus.b has been up for less than 30 s"), "{why}");
        // A recently started peer blocks the restart even after the wait has timed out. When Ceph caps are restored,
        // all daemons time out together, and would otherwise restart together.
        assert_eq!(restart_blocker(&map, &a, false, now), Some(why));
        assert_eq!(restart_blocker(&map, &a, false, later(&map, &b, 40)), None);
        assert_eq!(restart_blocker(&map, &b, true, later(&map, &a, 60)), None);
        assert!(map.instance(&b.id, Epoch(b.up_from.0)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_declared_down_during_its_restart_still_delays_other_restarts() {
        let store = store().await;
        let (a, b) = (register(&store, "a", 1).await, register(&store, "b", 2).await);
        leave(&store, &a).await;
        let down = |map: &LusMap, origin: &_| daemon::mark_down(map, origin, (&a.id, a.up_from), "a test");
        let map = store.update(down).await.unwrap().map;
        let now = later(&map, &a, 60);
        assert!(restart_blocker(&map, &b, true, now).unwrap().starts_with("lus.a is about to"));
        assert_eq!(restart_blocker(&map, &b, false, now), None, "it may never return");
        let why = restart_blocker(&map, &b, false, later(&map, &a, 31));
        assert!(
            why.is_some_and(|why| why.starts_with("lus.a is about to")),
            "it may still be in its backoff"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_in_a_restart_loop_blocks_another_daemons_restart_only_until_the_wait_times_out() {
        let store = store().await;
        let b = register(&store, "b", 1).await;
        let mut a = register(&store, "a", 2).await;
        for port in 3..6 {
            a = register(&store, "a", port).await;
        }
        let map = store.latest().await.unwrap();
        assert!(restart_blocker(&map, &b, true, later(&map, &a, 1)).is_some());
        assert_eq!(restart_blocker(&map, &b, false, later(&map, &a, 1)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn long_wait_for_another_daemon_to_finish_restarting_raises_a_health_check() {
        let store = store().await;
        let (a, b) = (register(&store, "a", 1).await, register(&store, "b", 2).await);
        store.update(|map, origin| flags::set(map, origin, Flag::NoFailover)).await.unwrap();
        leave(&store, &a).await;
        let restart = restart_of(&store, &b);
        let reported =
            || restart.health_checks.report().troubles.into_iter().map(|one| (one.code, one.text)).next();
        let mut taken =
            std::pin::pin!(restart.acquire(SLOT_TIMEOUT, "its key was changed", || async { true }));
        assert!(tokio::time::timeout(WAIT_MAX - POLL_INTERVAL, taken.as_mut()).await.is_err());
        assert_eq!(reported(), None);
        assert!(tokio::time::timeout(3 * POLL_INTERVAL, taken.as_mut()).await.is_err());
        let (code, text) = reported().unwrap();
        assert_eq!(code, "LUS_DAEMON_TURN");
        assert!(
            text.starts_with("its key was changed, ") && text.ends_with(": lus unset nofailover"),
            "{text}"
        );
        let retired = store.update(|map, origin| daemon::retire(map, origin, (&a.id, a.up_from)));
        retired.await.unwrap();
        assert!(taken.await);
        assert_eq!(reported(), None);
    }
}
