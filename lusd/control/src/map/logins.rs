//! Maintains this daemon's part of the login record, a RADOS object that lists the hosts that may have LUN numbers
//! cached. The number of an unmapped LUN stays quarantined (not reused) while a host may have it cached; the leader
//! then releases it.
//!
//! ```text
//!   connections ─► login tracker ─► logins and logouts ──────────┐
//!   reconciler ──► applied map epoch ─► "list is complete" ──────┴─► lus_logins ─► leader: release numbers ─► lus_map
//! ```
//!
//! Invariants:
//! * A host is recorded before it sees a LUN. If that write is late, the daemon does not mark its list of hosts as
//!   complete until the write succeeds, and no LUN number is released in the meantime.
//! * A LUN number is assigned to another LU only by a map change that has consulted the login record. This module only
//!   cleans up.

use lus_map::logins::portal_id;
use lusd_common::backoff::Backoff;
use std::collections::HashSet;
use std::convert::identity;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lus_map::change::known;
use lus_map::{
    Change, Code, DaemonId, Epoch, InstanceKey, Iqn, Login, LoginWatermark, Logins, LunMapping, LusMap,
    Timestamp,
};
use lus_map_store::{LoginStore, MapStore, StoreError};
use lusd_common::health::HealthChecks;
use lusd_tasks::login_tracker::{LoginTracker, Names, RecordChanges};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::errors::is_map_lost;

/// Delay before a failed operation is retried.
const RETRY: Duration = Duration::from_secs(1);
/// The number of logouts that are written at the same time.
const LOGOUTS_IN_FLIGHT: usize = 32;
/// Interval at which the leader checks whether the numbers of unmapped LUNs can be released for reuse. It doubles up to
/// `RELEASE_INTERVAL_MAX`.
const RELEASE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), RELEASE_INTERVAL_MAX);
const RELEASE_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// After an upgrade from an LUS version that did not record logins, hosts get this long to log in again before this
/// daemon's list of logged-in hosts counts as complete.
const RELOGIN_GRACE: Duration = Duration::from_secs(60);

/// The task that records in RADOS which hosts are logged in. On the leader, it also releases the numbers of unmapped
/// LUNs for reuse, once no host has them cached.
pub struct LoginRecorder {
    me: InstanceKey,
    login_tracker: Arc<LoginTracker>,
    logins: LoginStore,
    store: MapStore,
    maps: watch::Receiver<Arc<LusMap>>,
    /// The newest epoch of the LUS map that this daemon has applied.
    epoch: watch::Receiver<Epoch>,
    leads: watch::Receiver<Option<u64>>,
    /// The map epoch up to which this daemon has marked its list of logged-in hosts as complete.
    listed: Epoch,
    /// The map as of the last scan for removed hosts and LUNs.
    seen: Arc<LusMap>,
    release_at: Instant,
    release_interval: Backoff,
    health_checks: Arc<HealthChecks>,
}

fn to_login(
    (target, initiator, portal): &Names,
    me: &DaemonId,
    since: Epoch,
    when: Timestamp,
) -> Option<Login> {
    let daemon = portal.map_or_else(|| me.clone(), portal_id);
    Some(Login { target: target.parse().ok()?, initiator: initiator.clone(), daemon, since, when })
}

/// The entries of the login record for the hosts that are connected to the daemon `me`.
pub fn connected(tracker: &LoginTracker, me: &DaemonId, when: Timestamp) -> Vec<Login> {
    let hosts = tracker.to_write(true).enter;
    hosts.iter().filter_map(|(names, since)| to_login(names, me, *since, when)).collect()
}

impl LoginRecorder {
    /// Creates the task for the instance `me`. From this point on, a host's login waits until it has been recorded in
    /// RADOS.
    pub fn new(
        me: InstanceKey,
        login_tracker: Arc<LoginTracker>,
        store: MapStore,
        maps: watch::Receiver<Arc<LusMap>>,
        epoch: watch::Receiver<Epoch>,
        leads: watch::Receiver<Option<u64>>,
    ) -> Self {
        login_tracker.set_applied_epoch(*epoch.borrow());
        login_tracker.enable_recording();
        let seen = maps.borrow().clone();
        let logins = LoginStore::new(store.objects());
        let (listed, release_at, release_interval) = (Epoch(0), Instant::now(), RELEASE_BACKOFF);
        Self {
            me,
            login_tracker,
            logins,
            store,
            maps,
            epoch,
            leads,
            listed,
            seen,
            release_at,
            release_interval,
            health_checks: Arc::default(),
        }
    }

    /// Makes the task raise a health check in `health_checks` if it keeps failing to read or write the list of
    /// logged-in hosts in RADOS.
    pub fn with_health_checks(self, health_checks: Arc<HealthChecks>) -> Self {
        Self { health_checks, ..self }
    }

    fn record_attempt(&self, error: Option<&StoreError>) {
        let failure = error.filter(|error| !is_map_lost(error)).map(|error| {
            format!("the daemon cannot use the record of logged-in hosts, so no LUN number is freed: {error}")
        });
        self.health_checks.record_attempt(Code::MapRefused, "record of hosts", failure);
    }

    /// Runs until the future is dropped. `was_here` is true if this daemon has run before, possibly as an LUS version
    /// that did not record logins.
    pub async fn run(mut self, was_here: bool) {
        let complete_from = self.complete_from(was_here).await;
        loop {
            let epoch = *self.epoch.borrow_and_update();
            self.login_tracker.set_applied_epoch(epoch);
            let worked = self.work(epoch, complete_from).await;
            self.record_attempt(worked.as_ref().err());
            let wait = match worked {
                Ok(()) if self.is_behind(epoch) => complete_from.max(Instant::now() + RETRY),
                Ok(()) if self.should_release() => self.release_at.max(Instant::now() + RETRY),
                Ok(()) => Instant::now() + RELEASE_INTERVAL_MAX,
                Err(error) => {
                    warn!(%error, "cannot update the record of hosts: no LUN number is freed until this succeeds");
                    Instant::now() + RETRY
                }
            };
            tokio::select! {
                biased;
                () = self.login_tracker.due() => {}
                changed = self.epoch.changed() => if changed.is_err() { return },
                changed = self.leads.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(wait) => {}
            }
        }
    }

    /// Returns the earliest time at which this daemon may mark its list of logged-in hosts as complete. This is now,
    /// unless the previous daemon instance ran a version that recorded no logins.
    async fn complete_from(&self, was_here: bool) -> Instant {
        if !was_here {
            return Instant::now();
        }
        loop {
            match self.logins.read(&[]).await {
                Ok(logins) if logins.has_watermark(&self.me.id) => return Instant::now(),
                Ok(_) => return Instant::now() + RELOGIN_GRACE,
                Err(error) => {
                    warn!(%error, "cannot read the record of hosts");
                    self.record_attempt(Some(&error));
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Returns whether this daemon has to mark its list of logged-in hosts as complete again, so that a LUN number can
    /// be reused. This is so if a LUN was unmapped after the last mark, in map epoch `epoch` or earlier.
    fn is_behind(&self, epoch: Epoch) -> bool {
        let newest = self
            .maps
            .borrow()
            .all_quarantined_luns()
            .filter_map(|known| Some(known.gone.as_ref()?.since))
            .max();
        newest.is_some_and(|newest| newest > self.listed && newest <= epoch)
    }

    /// Returns whether this daemon is the leader, and some numbers of unmapped LUNs are still blocked from reuse
    /// (quarantined).
    fn should_release(&self) -> bool {
        self.leads.borrow().is_some() && self.maps.borrow().all_quarantined_luns().any(|it| !it.is_held())
    }

    async fn work(&mut self, epoch: Epoch, complete_from: Instant) -> Result<(), StoreError> {
        let lists = self.is_behind(epoch) && Instant::now() >= complete_from;
        let due = self.login_tracker.to_write(lists);
        if due != RecordChanges::default() {
            debug!(entered = due.enter.len(), left = due.leave.len(), "updating the login record");
            self.write(due).await?;
            self.release_interval = RELEASE_BACKOFF;
            self.release_at = Instant::now();
        }
        if lists {
            // Mark the list of logged-in hosts as complete. A host that is not in it logged in later, and has only seen
            // this map epoch or a newer one.
            self.logins.mark_complete(&LoginWatermark { daemon: self.me.clone(), epoch }).await?;
            self.listed = epoch;
            self.release_interval = RELEASE_BACKOFF;
            self.release_at = Instant::now();
        }
        if self.leads.borrow().is_some() {
            self.handle_removals().await?;
        }
        if self.should_release() && Instant::now() >= self.release_at {
            self.release_numbers().await?;
        }
        Ok(())
    }

    /// Writes the logins, and then the logouts. Meanwhile, new logins of other hosts do not wait for those logouts.
    async fn write(&self, due: RecordChanges) -> Result<(), StoreError> {
        self.write_logins(due.enter).await?;
        let due = RecordChanges { enter: Vec::new(), leave: due.leave };
        let leaving = HashSet::<_>::from_iter(due.leave.iter().map(|(target, host, _)| (target, host)));
        let (mut logouts, mut has_more) = (pin!(self.write_logouts(&due)), false);
        let written = loop {
            tokio::select! {
                biased;
                written = &mut logouts => break written,
                () = self.login_tracker.due() => has_more = true,
            }
            let mut enter = self.login_tracker.to_write(false).enter;
            enter.retain(|((target, host, _), _)| !leaving.contains(&(target, host)));
            if let Err(error) = self.write_logins(enter).await {
                break logouts.await.and(Err(error));
            }
        };
        if has_more && written.is_ok() {
            self.login_tracker.wake_writer();
        }
        written
    }

    async fn write_logins(&self, enter: Vec<(Names, Epoch)>) -> Result<(), StoreError> {
        let when = self.store.origin().when;
        let entered = enter.iter().filter_map(|(names, since)| to_login(names, &self.me.id, *since, when));
        self.logins.add_logins(&Vec::from_iter(entered)).await?;
        self.login_tracker.mark_written(&RecordChanges { enter, leave: Vec::new() });
        Ok(())
    }

    /// Returns only when no removal is in flight, because one could otherwise overtake its host's next login.
    async fn write_logouts(&self, due: &RecordChanges) -> Result<(), StoreError> {
        let (map, when) = (self.maps.borrow().clone(), self.store.origin().when);
        for hosts in due.leave.chunks(LOGOUTS_IN_FLIGHT) {
            let left = hosts.iter().filter_map(|names| to_login(names, &self.me.id, map.epoch(), when));
            join_all(left.map(|left| self.write_logout(&map, left)))
                .await
                .into_iter()
                .try_for_each(identity)?;
        }
        self.login_tracker.mark_written(due);
        Ok(())
    }

    async fn write_logout(&self, map: &LusMap, left: Login) -> Result<(), StoreError> {
        // When a host logs out from this daemon, also record it as logged out from the daemons that are not up. The
        // host cannot log out from those itself.
        let down = map.daemons().filter(|daemon| !daemon.state.is_up() && left.floating_portal().is_none());
        let mut daemons = Vec::from_iter(down.map(|daemon| &daemon.id).chain([&left.daemon]));
        // Nor can it log out from a daemon or floating portal that has been removed. An entry from a later epoch
        // than this map may belong to a new one.
        let mut removed = self.logins.read_host(&left.target, &left.initiator).await?;
        removed.retain(|login| {
            let has_portal = login.floating_portal().is_some_and(|ip| map.floating_portal(ip).is_some());
            login.since <= map.epoch() && !has_portal && map.daemon(&login.daemon).is_none()
        });
        daemons.extend(removed.iter().map(|login| &login.daemon));
        // An open target accepts any initiator name, so remember logouts only for hosts that are configured in the map.
        if left.initiator.parse().is_ok_and(|host| map.host(&left.target, &host).is_some()) {
            self.logins.record_logout(&left, daemons).await
        } else {
            self.logins.remove_login(&left.target, &left.initiator, daemons).await
        }
    }

    /// Handles the hosts and LUNs that were removed from the map since the last call. Deletes the hosts' recorded
    /// logout times. If an older LUS version unmapped a LUN and left its number free, blocks the reuse of that number.
    async fn handle_removals(&mut self) -> Result<(), StoreError> {
        let map = self.maps.borrow().clone();
        if map.epoch() <= self.seen.epoch() {
            return Ok(());
        }
        let diff = self.seen.diff(&map);
        let hosts = diff.hosts.removed.iter().map(|(_, host)| (&host.target, host.initiator.as_str()));
        self.logins.remove_logouts(hosts).await?;
        let taken: Vec<LunMapping> = diff
            .luns
            .removed
            .iter()
            .map(|(_, mapping)| (***mapping).clone())
            .filter(|mapping| mapping.gone.is_none())
            .collect();
        if !taken.is_empty() {
            let kept = self.store.update(|map, origin| known::keep(map, origin, &taken)).await?;
            info!(epoch = kept.map.epoch().0, "{}", kept.message);
        }
        self.seen = map;
        Ok(())
    }

    /// Releases the numbers of unmapped LUNs for reuse, if no host can have them cached any more.
    async fn release_numbers(&mut self) -> Result<(), StoreError> {
        self.release_at = Instant::now() + self.release_interval.step();
        let map = self.maps.borrow().clone();
        let mut targets: Vec<Iqn> = map.all_quarantined_luns().map(|known| known.target.clone()).collect();
        targets.dedup();
        let logins: Logins = self.logins.read(&targets).await?;
        let gives_back = |map: &LusMap| known::release(map, &self.store.origin(), &logins);
        if matches!(gives_back(&map), Ok(Change::Make { .. })) {
            let given = self.store.update(|map, origin| known::release(map, origin, &logins)).await?;
            info!(epoch = given.map.epoch().0, "{}", given.message);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
