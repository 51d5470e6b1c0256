//! Finds the daemon that serves an LU.
//!
//! Ownership changes are not pushed to forwarders. Instead, a daemon immediately rejects commands for an LU that it
//! does not serve. A forwarder tries the last known owner first, then the owner in the map and the remaining peers.
//! While the owner is unknown, one task probes with INQUIRY, which has no side effects and consumes no unit attention.
//! The other tasks wait for its result.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::{InstanceKey, LuId};
use lusd_block::lu::Unit;
use lusd_block::stale::{Proof, is_older};
use lusd_block::waiters::Urgency;
use lusd_common::clock;
use lusd_sam::TaskAttribute;
use lusd_scsi::{AccessState, SenseData, Status};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{Forwarder, PARTITION_POLL_INTERVAL, PARTITION_TIMEOUT, PROBE_TIMEOUT, RETRY_DELAY, is_remote};
use crate::forward::role::RoleAttempts;
use crate::forward::wire::NOT_HERE;

/// The delay between probes for an LU's owner is this value multiplied by the number of owner lookups running on the
/// shard, up to `RETRY_DELAY_MAX`. Frequent probes for many LUs would slow down the daemons that are taking those LUs
/// over.
const RETRY_DELAY_PER_LOOKUP: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);
/// How long a failed search for an LU's owner is remembered. Longer than the interval at which hosts check a path,
/// which is at most 20 s.
const LOOKUP_RESULT_TTL: Duration = Duration::from_secs(30);

/// Cached owner of one LU, as known to one session.
#[derive(Default)]
pub(super) struct OwnerCache {
    pub(super) owner: RefCell<Option<InstanceKey>>,
    /// The result of the last lookup, until that daemon says that the LU has left it. Unlike `owner`, it outlasts a lost session.
    pub(super) last_found: RefCell<Option<InstanceKey>>,
    /// See [`Forwarder::take_owner_changed`].
    pub(super) owner_changed: Cell<bool>,
    lookup_running: Cell<bool>,
    /// Time since which the LU's owner has been unknown. Each new lookup moves it forward, so that pauses between
    /// lookups do not count.
    unknown_since: Cell<Option<Instant>>,
    /// End time of the last lookup, or `None` while one is running.
    last_lookup: Cell<Option<Instant>>,
    /// When a daemon last answered a probe by saying that the LU needs an administrator.
    needs_intervention: Cell<Option<Instant>>,
    /// The first and the latest time at which a waiting command has found that no failover is under way.
    obstructed: Cell<Option<(Instant, Instant)>>,
    /// The last owner that was asked to watch the destination of a copy, and whether it can. One before 0.10 cannot.
    pub(super) checks_copies: RefCell<Option<(InstanceKey, bool)>>,
    found: Notify,
    pub(super) role: RoleAttempts,
}

impl OwnerCache {
    /// Returns how long lookups have failed to find an owner. Returns `None` if the last lookup ended too long ago,
    /// since an owner may have appeared in the meantime.
    pub(super) fn unknown_for(&self) -> Option<Duration> {
        let (lost, last_lookup) = (self.unknown_since.get()?, self.last_lookup.get());
        let counts = last_lookup.is_none_or(|last_lookup| clock::since(last_lookup) < LOOKUP_RESULT_TTL);
        counts.then(|| last_lookup.unwrap_or_else(clock::now).saturating_duration_since(lost))
    }
}

thread_local! {
    /// Number of owner lookups in progress on this shard.
    static SEARCHES: Cell<u32> = const { Cell::new(0) };
}

/// Returns the delay between two probes of an owner lookup.
fn retry_delay() -> Duration {
    (RETRY_DELAY_PER_LOOKUP * SEARCHES.get()).clamp(RETRY_DELAY, RETRY_DELAY_MAX)
}

/// Guard held by the one task that is looking up an LU's owner. Dropping it wakes the waiting tasks.
struct LookupGuard(Rc<OwnerCache>);

impl LookupGuard {
    fn begin(cache: &Rc<OwnerCache>) -> Self {
        cache.unknown_since.set(clock::now().checked_sub(cache.unknown_for().unwrap_or_default()));
        cache.last_lookup.set(None);
        SEARCHES.set(SEARCHES.get() + 1);
        Self(cache.clone())
    }
}

impl Drop for LookupGuard {
    fn drop(&mut self) {
        SEARCHES.set(SEARCHES.get() - 1);
        self.0.last_lookup.set(Some(clock::now()));
        self.0.lookup_running.set(false);
        self.0.found.notify_waiters();
    }
}

impl Forwarder {
    /// Returns the state that this path must report, because waiting for the LU's owner has been pointless for some time.
    pub(super) fn obstacle(&self, unit: &LuId, cache: &OwnerCache) -> Option<AccessState> {
        let now = clock::now();
        let state = if self.router.is_partitioned(unit) {
            Some(AccessState::Standby)
        } else {
            let is_recent =
                cache.needs_intervention.get().is_some_and(|time| !is_older(time, PROBE_TIMEOUT, now));
            is_recent.then_some(AccessState::ManualInterventionRequired)
        };
        let earlier = cache.obstructed.get().filter(|(_, latest)| !is_older(*latest, LOOKUP_RESULT_TTL, now));
        let first = earlier.map_or(now, |(first, _)| first);
        cache.obstructed.set(state.map(|_| (first, now)));
        state.filter(|_| now + PARTITION_POLL_INTERVAL >= first + PARTITION_TIMEOUT)
    }

    pub(super) fn owner_cache(&self, unit: &LuId) -> Rc<OwnerCache> {
        let mut owners = self.owners.borrow_mut();
        if let Some(cache) = owners.get(unit) {
            return cache.clone();
        }
        // A session can outlive any number of LUs, so prune the table before it grows.
        if owners.len() == owners.capacity() {
            owners.retain(|unit, cache| Rc::strong_count(cache) > 1 || !self.router.is_removed(unit));
        }
        owners.entry(*unit).or_default().clone()
    }

    pub(super) fn forget(&self, unit: &Unit, owner: &InstanceKey) {
        self.owner_cache(&unit.id).owner.borrow_mut().take_if(|held| held == owner);
    }

    /// Waits until the LU's owner is known and returns it. Returns `None` if this daemon serves the LU or no daemon
    /// can.
    pub(super) async fn owner_of(self: &Rc<Self>, unit: &Arc<Unit>, lun: u64) -> Option<InstanceKey> {
        let cache = self.owner_cache(&unit.id);
        loop {
            if !is_remote(unit) {
                return None;
            }
            if let Some(owner) = cache.owner.borrow().clone() {
                return Some(owner);
            }
            if cache.lookup_running.replace(true) {
                cache.found.notified().await;
                continue;
            }
            let _search = LookupGuard::begin(&cache);
            let found = self.probe_peers(unit, lun).await;
            cache.unknown_since.set(None);
            cache.obstructed.set(None);
            unit.forward_progress.end_stall();
            if cache.last_found.replace(found.clone()) != found {
                cache.owner_changed.set(true);
            }
            *cache.owner.borrow_mut() = found;
        }
    }

    /// Probes all peers concurrently until one of them, or this daemon, serves the LU. An unresponsive peer does not
    /// delay the lookup.
    async fn probe_peers(self: &Rc<Self>, unit: &Arc<Unit>, lun: u64) -> Option<InstanceKey> {
        let (mut probing, mut probes) = (BTreeSet::new(), JoinSet::new());
        while is_remote(unit) {
            for daemon in self.router.candidates(&unit.id) {
                if probing.insert(daemon.clone()) {
                    let (forwarder, unit) = (self.clone(), unit.clone());
                    probes.spawn_local(async move {
                        let serves = forwarder.serves(&daemon, &unit, lun).await;
                        if !serves {
                            tokio::time::sleep(retry_delay()).await;
                        }
                        (daemon, serves)
                    });
                }
            }
            tokio::select! {
                biased;
                Some(Ok((daemon, serves))) = probes.join_next() => {
                    if serves {
                        return Some(daemon);
                    }
                    probing.remove(&daemon);
                }
                () = tokio::time::sleep(retry_delay()) => {}
            }
        }
        None
    }

    /// Sends an INQUIRY to find out whether `daemon` serves the LU.
    pub(super) async fn serves(self: &Rc<Self>, daemon: &InstanceKey, unit: &Unit, lun: u64) -> bool {
        let Some(header) = self.header(daemon, unit, Proof::acknowledged(clock::now())) else { return false };
        // The attribute tells a daemon that has yet to open the LU that more than a path check is waiting.
        let is_urgent = unit.waiters.urgency() == Urgency::Io;
        let attribute = if is_urgent { TaskAttribute::HeadOfQueue } else { TaskAttribute::Simple };
        let Some(answer) = self.inquire(daemon, header, lun, attribute).await else { return false };
        let code = SenseData::new(&answer.sense).zip(AccessState::ManualInterventionRequired.code());
        if answer.status == NOT_HERE && code.is_some_and(|(sense, code)| sense.has_code(code)) {
            self.owner_cache(&unit.id).needs_intervention.set(Some(clock::now()));
        }
        answer.status == Status::Good as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_lookup_retry_delay_grows_from_20_to_200_ms_with_the_number_of_concurrent_lookups() {
        let mut lookups: Vec<LookupGuard> = (0..1000).map(|_| LookupGuard::begin(&Rc::default())).collect();
        for (count, expected_ms) in [(1000, 200), (100, 100), (1, 20)] {
            lookups.truncate(count);
            assert_eq!(retry_delay().as_millis(), expected_ms);
        }
    }
}
