//! Standby behaviour while another daemon owns the LU: refreshes its size, and opens its image early when the owner is
//! suspected to be dead.
//!
//! Declaring a daemon down takes seconds, which would otherwise be idle time. The early open does not disturb the
//! owner: it takes no lock and changes no record.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lus_map::{ClientAddr, DaemonId, Lu};
use lusd_block::lu::Unit;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::info;

use super::{DesiredState, Shared, Task, has_same_image, image_of};
use crate::crashes::Phase;
use crate::rados::Opened;
use crate::rados::clients::DataClient;

/// Interval for refreshing the size of an LU that another daemon owns, unless a host asks for it sooner.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Interval for refreshing an LU's size while it is still unknown.
const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// How long an image that was opened ahead of a possible failover stays open. The time is limited because an open image
/// has a watch, which prevents its removal.
const EARLY_OPEN_LIFETIME: Duration = Duration::from_secs(5);

/// Delay between suspecting that a daemon is dead and opening its images in advance. If its process has exited, it is
/// declared down within this delay; opening images would compete for the CPU and slow that down.
const EARLY_OPEN_DELAY: Duration = Duration::from_millis(150);

/// The daemons that peer heartbeats suggest may be dead. Not a `watch` channel, because that wakes tasks in a random
/// order, which a simulation cannot reproduce.
#[derive(Debug, Default)]
pub struct SuspectedDaemons {
    ids: ArcSwap<BTreeSet<DaemonId>>,
    new: Notify,
}

impl SuspectedDaemons {
    /// Replaces the set of suspected daemons, and wakes the waiters if any daemon is new.
    pub fn set(&self, ids: BTreeSet<DaemonId>) {
        let ids = Arc::new(ids);
        if !ids.is_subset(&self.ids.swap(ids.clone())) {
            self.new.notify_waiters();
        }
    }
}

/// An image that this daemon opened ahead of a possible failover, while another daemon still owned the LU.
pub(super) struct EarlyOpen {
    lu: Arc<Lu>,
    client: ClientAddr,
    until: Instant,
    opened: Opened,
}

impl EarlyOpen {
    /// Returns whether the image that was opened in advance is within its lifetime, and may still be needed for a
    /// failover.
    pub(super) fn is_still_useful(&self, wanted: &DesiredState) -> bool {
        Instant::now() < self.until && may_need(wanted, &self.lu)
    }

    /// Returns the image that was opened in advance, or `None` if it was opened through a RADOS client other than
    /// `client`.
    pub(super) fn into_opened(self, client: &DataClient) -> Option<Opened> {
        (self.client == *client.addr()).then_some(self.opened)
    }
}

fn may_need(wanted: &DesiredState, lu: &Lu) -> bool {
    !wanted.gone && !wanted.lu.released && !wanted.lu.suspect && has_same_image(&wanted.lu, lu)
}

/// Resolves shortly after another daemon is suspected to be dead, if its failure would move the LU to this daemon.
async fn wait_until_successor(shared: &Shared, lu: &Lu) {
    while image_of(lu).is_some() && !lu.released && !lu.suspect {
        shared.suspects.new.notified().await;
        if shared.maps.borrow().failover_target(&lu.id, &shared.suspects.ids.load()) == Some(&shared.me.id) {
            return tokio::time::sleep(EARLY_OPEN_DELAY).await;
        }
    }
    std::future::pending().await
}

impl Task {
    /// Waits, while this daemon does not serve the LU, until the map changes for the LU or `until` passes. Refreshes
    /// the LU's size periodically and when a host asks for it.
    pub(super) async fn idle(&mut self, unit: &Arc<Unit>, until: Option<Instant>) {
        let unseen = unit.scsi.capacity_bytes() == 0;
        let interval = if unseen { REFRESH_RETRY } else { REFRESH_INTERVAL };
        let (lu, kept) = (self.wanted.borrow().lu.clone(), self.early.as_ref().map(|early| early.until));
        let until = until.into_iter().chain(kept).min();
        tokio::select! {
            biased;
            _ = self.wanted.changed() => return,
            () = tokio::time::sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => return,
            () = wait_until_successor(&self.shared, &lu), if kept.is_none() => {
                if !self.shared.avoids(&lu.id) {
                    self.shared.crashes.track(unit, Phase::Opening);
                    self.early = self.open_early(lu).await;
                    self.shared.crashes.track(unit, Phase::Open);
                }
                return;
            }
            () = unit.size_refresh_requested() => {}
            () = tokio::time::sleep(interval) => {}
        }
        let lu = self.current().lu;
        let mut wanted = self.wanted.clone();
        let seen = tokio::select! {
            biased;
            // Abandon the size refresh if the map changes for this LU, so that the refresh does not delay a takeover by
            // this daemon. The refresh is repeated afterwards.
            _ = wanted.changed() => { unit.invalidate_size(); None }
            seen = self.read_geometry(&lu) => seen,
        };
        if let Some(geometry) = seen {
            self.accept(unit, false);
            self.reshape(unit, geometry);
        }
        unit.record_size_refresh(Instant::now().into_std(), seen.is_some());
        self.shared.service.connections.wake_all();
    }

    /// Opens the image ahead of a possible failover. Errors are ignored; the attempt to acquire the LU finds and
    /// reports them.
    async fn open_early(&mut self, lu: Arc<Lu>) -> Option<EarlyOpen> {
        let (client, until) =
            (self.shared.clients.watch(&lu.id).current(), Instant::now() + EARLY_OPEN_LIFETIME);
        let open = async {
            let _permit = tokio::select! {
                biased;
                _ = self.wanted.changed() => return None,
                permit = self.shared.pool_limit.acquire(&lu) => permit,
            };
            let _opening = self.shared.clients.opening(&lu.id, client.addr());
            tokio::select! {
                biased;
                _ = self.wanted.wait_for(|wanted| !may_need(wanted, &lu)) => None,
                opened = client.open(&lu) => opened.ok()?.ok(),
            }
        };
        let opened = tokio::time::timeout_at(until, open).await.ok()??;
        info!("owner may be dead; opened the image in advance");
        Some(EarlyOpen { lu, client: client.addr().clone(), until, opened })
    }
}
