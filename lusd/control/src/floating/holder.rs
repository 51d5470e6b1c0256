//! The task that holds one floating portal for one placement.
//!
//! ```text
//!   listen ─► probe until nobody answers ─► confirm in the newest map ─► add the address ─┬─ renew the lease
//!                ▲                                                                        ├─ announce, tickle, defend
//!                └────────── the lease has expired, or the interface has changed ◄────────┴─ probe for conflicts
//! ```

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::floating;
use lus_map::{Code, Epoch, FloatingPortal, HealthSubject};
use lus_map_store::{LoginStore, StoreError};
use lusd_portal_helper::interfaces::Interfaces;
use lusd_portal_helper::protocol::{LEASE, PEERS_MAX, Reply, Request};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::{PortalAgent, address_of};

/// Interval between renewals of the address's lease.
const RENEW_INTERVAL: Duration = LEASE.checked_div(4).expect("the divisor is not 0");
/// How long a probe waits for an answer while hosts are waiting for the portal. The previous holder answers at once.
const QUICK_PROBE_MS: u16 = 60;
/// How long other probes wait. A switch or a router may be slow to answer.
pub(super) const THOROUGH_PROBE_MS: u16 = 450;
/// Delay between probes while the previous holder may still have the address.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The previous holder has lost the address after this time, even if it cannot read the map, or its helper was
/// killed. Whoever still answers then is not a gateway.
const HANDOVER_MAX: Duration = Duration::from_secs(5);
/// Interval between probes for an address conflict.
const CONFLICT_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between attempts while the node has no interface for the portal.
const INTERFACE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a failed step is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// The pause after each announcement, in milliseconds. Announcements are repeated because packets get lost, and because
/// the previous holder may record a last connection late.
const ANNOUNCEMENT_PAUSES_MS: [u64; 9] = [100, 500, 600, 1000, 2000, 4000, 8000, 16_000, 30_000];
/// Interval between announcements for as long as the portal is held. Boot firmware receives packets only during a disk
/// call, and iPXE never asks for a MAC address again.
const REANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between announcements that answer a foreign claim or a new MAC address.
const DEFENCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long health reports a foreign claim, although no probe finds the other machine any more.
const CLAIM_REPORTED: Duration = Duration::from_secs(15);

/// Holds `portal` until the task is aborted.
pub(super) async fn hold(agent: Arc<PortalAgent>, portal: FloatingPortal) {
    let mut holder = Holder {
        was_active: portal.activated != Epoch(0),
        agent,
        portal,
        must_announce: Notify::new(),
        claimed: Mutex::default(),
    };
    let _listener = loop {
        let error = match (holder.agent.listen)(holder.portal.socket()) {
            Ok(listener) => break listener,
            Err(error) => format!("{error:#}"),
        };
        holder.fail(&error).await;
    };
    loop {
        let had_interface = holder.has_interface();
        if let Err(error) = holder.activate().await {
            // Without an interface, the report of the node's subnets moves the portal. A brief outage is no failure.
            if had_interface && holder.has_interface() {
                holder.fail(&error).await;
            } else {
                sleep(INTERFACE_POLL_INTERVAL).await;
            }
            continue;
        }
        holder.was_active = true;
        holder.agent.service.health_checks.clear(Code::PortalDaemon, &holder.subject());
        info!(portal = %holder.portal.socket(), epoch = holder.portal.since.0, "floating portal activated");
        let duties = async {
            tokio::join!(
                holder.watch_for_conflicts(),
                holder.keep_announcing(),
                holder.announce(),
                holder.record_activation()
            )
        };
        tokio::select! {
            why = holder.renew() => warn!(portal = %holder.portal.socket(), why, "lost the address of a floating portal"),
            (never, ..) = duties => match never {},
        }
        holder.agent.helper.send(Request::Remove(holder.portal.ip()));
    }
}

/// One placement of a portal on this daemon. Dropping it removes the address.
struct Holder {
    agent: Arc<PortalAgent>,
    portal: FloatingPortal,
    /// Whether any daemon has ever configured the address.
    was_active: bool,
    /// Signals that hosts may have a wrong MAC address for the portal.
    must_announce: Notify,
    /// When another machine last claimed the active address.
    claimed: Mutex<Option<Instant>>,
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.agent.helper.send(Request::Remove(self.portal.ip()));
        if !self.may_have_successor() {
            self.agent.helper.send(Request::NoSuccessor(self.portal.ip()));
        }
        for code in [Code::PortalConflict, Code::PortalDaemon] {
            self.agent.service.health_checks.clear(code, &self.subject());
        }
        info!(portal = %self.portal.socket(), epoch = self.portal.since.0, "floating portal released");
    }
}

impl Holder {
    fn subject(&self) -> HealthSubject {
        HealthSubject::Named(format!("portal {}", self.portal.ip()))
    }

    /// Returns false if the portal was removed, or if no other daemon that is up is in its subnet.
    fn may_have_successor(&self) -> bool {
        let map = self.agent.maps.borrow().clone();
        let mut others = map.daemons().filter(|it| it.state.is_up() && it.id != self.agent.me.id);
        map.floating_portal(self.portal.ip()).is_some() && others.any(|it| self.portal.is_reachable_from(it))
    }

    /// Returns false if the node is known to have no working interface in the portal's subnet.
    fn has_interface(&self) -> bool {
        Interfaces::scan().ok().is_none_or(|all| all.in_subnet_of(address_of(&self.portal)).is_some())
    }

    async fn report(&self, succeeded: bool) -> Result<(), StoreError> {
        let placement = (self.portal.ip(), self.portal.since);
        let report = |map: &_, origin: &_| floating::report_activation(map, origin, placement, succeeded);
        self.agent.store.update(report).await.map(drop)
    }

    /// Reports that the portal cannot be activated here, so that the leader tries another daemon, and then pauses.
    async fn fail(&self, why: &str) {
        let text = format!("cannot activate portal {}: {why}", self.portal.socket());
        if self.agent.service.health_checks.raise(Code::PortalDaemon, self.subject(), &text) {
            warn!("{text}");
        }
        if let Err(error) = self.report(false).await {
            debug!(%error, "cannot record that a floating portal failed");
        }
        sleep(RETRY).await;
    }

    async fn probe(&self, wait_ms: u16) -> Result<Option<String>, String> {
        let reply =
            self.agent.helper.call(Request::Probe { address: address_of(&self.portal), wait_ms }).await?;
        Ok(if let Reply::InUse(user) = reply { Some(user) } else { None })
    }

    /// Raises or clears the health check for an address conflict. `user` is the machine that answered a probe.
    fn report_conflict(&self, user: Option<&str>) {
        let health_checks = &self.agent.service.health_checks;
        let Some(user) = user else {
            if self.claimed.lock().is_none_or(|claimed| claimed.elapsed() >= CLAIM_REPORTED) {
                health_checks.clear(Code::PortalConflict, &self.subject());
            }
            return;
        };
        let ip = self.portal.ip();
        let text = format!(
            "the address {ip} of a floating portal is also used by {user}; remove it there, or run: {}",
            lus_map::command!("lus portal rm {}", ip)
        );
        if health_checks.raise(Code::PortalConflict, self.subject(), &text) {
            warn!("{text}");
        }
    }

    /// Adds the address once no other machine answers for it.
    ///
    /// An address that was never active may be a typing error, and is never taken from another machine. One that hosts
    /// already use is taken after `HANDOVER_MAX`, because some switches answer from their own ARP cache.
    async fn activate(&self) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            let user = self.probe(if self.was_active { QUICK_PROBE_MS } else { THOROUGH_PROBE_MS }).await?;
            if user.is_some() && self.was_active && begun.elapsed() < HANDOVER_MAX {
                sleep(HANDOVER_POLL_INTERVAL).await;
                continue;
            }
            self.report_conflict(user.as_deref());
            if (user.is_none() || self.was_active) && self.is_still_placed_here().await {
                match self.agent.helper.call(Request::Add(address_of(&self.portal))).await? {
                    Reply::ProbeAgain => continue,
                    _ => return Ok(()),
                }
            }
            sleep(RETRY).await;
        }
    }

    /// Checks the placement in RADOS. After a stall, this daemon's own copy of the map may be out of date.
    async fn is_still_placed_here(&self) -> bool {
        self.agent.store.latest().await.is_ok_and(|map| {
            let portal = map.floating_portal(self.portal.ip());
            portal.is_some_and(|portal| {
                portal.since == self.portal.since && map.portal_holder(portal).is_some()
            })
        })
    }

    /// Renews the lease until that fails, and returns the reason.
    async fn renew(&self) -> String {
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.agent.helper.call(Request::Renew(self.portal.ip())).await {
                Ok(Reply::MacChanged) => {
                    info!(portal = %self.portal.socket(), "the interface has a new MAC address")
                }
                Ok(Reply::InUse(user)) => {
                    *self.claimed.lock() = Some(Instant::now());
                    self.report_conflict(Some(&user));
                }
                Ok(_) => continue,
                Err(why) => return why,
            }
            self.must_announce.notify_one();
        }
    }

    /// Announces the address periodically, and twice after each signal of `must_announce`.
    async fn keep_announcing(&self) -> Infallible {
        loop {
            let is_urgent = timeout(REANNOUNCE_INTERVAL, self.must_announce.notified()).await.is_ok();
            for _ in 0..=u8::from(is_urgent) {
                // The other machine may be the portal's new holder, whose connections this node would reset. If RADOS
                // does not answer, the agent ends this task in time unless the other daemons confirm the placement.
                let confirmed = async {
                    while !self.is_still_placed_here().await {
                        sleep(RETRY).await;
                    }
                };
                let _ = timeout(HANDOVER_MAX, confirmed).await;
                let _ = self.agent.helper.call(Request::Announce(self.portal.ip())).await;
                if is_urgent {
                    sleep(DEFENCE_INTERVAL).await;
                }
            }
        }
    }

    async fn record_activation(&self) {
        while let Err(error) = self.report(true).await {
            debug!(%error, "cannot record that a floating portal is active");
            sleep(RETRY).await;
        }
    }

    async fn watch_for_conflicts(&self) -> Infallible {
        let mut had_conflict = false;
        loop {
            sleep(CONFLICT_INTERVAL).await;
            if let Ok(user) = self.probe(THOROUGH_PROBE_MS).await {
                self.report_conflict(user.as_deref());
                // Hosts may have learned the other machine's hardware address.
                if std::mem::replace(&mut had_conflict, user.is_some()) || had_conflict {
                    self.must_announce.notify_one();
                }
            }
        }
    }

    /// Points the hosts' neighbour caches at this node, and makes the hosts drop their connections to earlier holders.
    async fn announce(&self) {
        let (logins, ip) = (LoginStore::new(self.agent.store.objects()), self.portal.ip());
        let mut entries = Vec::new();
        for pause_ms in ANNOUNCEMENT_PAUSES_MS {
            let (announced, read) =
                tokio::join!(self.agent.helper.call(Request::Announce(ip)), logins.read_connections(ip));
            if let Err(why) = announced {
                debug!(%ip, why, "cannot announce a floating portal");
            }
            entries = read.unwrap_or(entries);
            // This daemon's own entry counts too: it may have closed connections while it did not have the address.
            let peers: BTreeSet<SocketAddr> =
                entries.iter().flat_map(|entry| &entry.peers).copied().collect();
            for peers in Vec::from_iter(peers).chunks(PEERS_MAX) {
                let tickle = Request::Tickle { portal: self.portal.socket(), peers: peers.to_vec() };
                if let Err(why) = self.agent.helper.call(tickle).await {
                    debug!(%ip, why, "cannot reset the hosts' old connections");
                }
            }
            sleep(Duration::from_millis(pause_ms)).await;
        }
        // A daemon instance that is up removes its own entry.
        let map = self.agent.maps.borrow().clone();
        entries.retain(|entry| {
            !map.instance(&entry.daemon.id, entry.daemon.up_from).is_some_and(|daemon| daemon.state.is_up())
        });
        let removals: Vec<_> = entries.iter().map(|entry| (entry.omap_key(), None)).collect();
        if let Err(error) = logins.update_sessions(&removals).await {
            debug!(%error, "cannot remove the connections of a floating portal's earlier holders");
        }
    }
}
