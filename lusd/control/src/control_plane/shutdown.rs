//! The two ways in which a daemon instance finishes: a clean shutdown, and an abrupt end that precedes a restart.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use lus_map::change::daemon;
use lus_map::crash::Evidence;
use lus_map::{InstanceKey, LusMap};
use lus_map_store::{LoginStore, MapStore};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::{ControlPlane, FrontEnd, SHUTDOWN_TIMEOUT, TaskKind, path_drain};
use crate::map::reconcile::Counts;
use crate::map::register::{self, EndReason};

/// A daemon instance that has released its LUs and shut down its data clients, but is still marked as up in the map.
#[must_use = "an instance that does not retire is declared down and fenced"]
pub struct Stopped {
    store: MapStore,
    key: InstanceKey,
}

impl Stopped {
    /// Records the clean shutdown in the map.
    pub async fn retire(self) {
        register::retire(&self.store, &self.key).await;
    }
}

impl<F: FrontEnd> ControlPlane<F> {
    /// Ends this run of the daemon by resetting all sessions, so that no further command is answered.
    ///
    /// # Errors [`EndReason::Superseded`] if a newer process has registered under this daemon's ID. This process must
    /// then not restart.
    pub async fn end(&self, reason: &EndReason) -> Result<(), EndReason> {
        error!(%reason, "daemon instance ended: resetting sessions");
        // Stop the watchdog first. Otherwise it could clear the isolated flag, which is set below to reset the
        // sessions.
        self.tasks.abort(&[
            TaskKind::Watchdog,
            TaskKind::Announcer,
            TaskKind::PortalAgent,
            TaskKind::SelfIsolation,
            TaskKind::AccessMonitor,
        ]);
        if reason.is_restore() {
            // The daemon may wait long before it restarts, and these tasks would keep failing on the old map.
            self.tasks.abort(&[TaskKind::MapWriter]);
        }
        self.shared.service.set_isolated(true);
        self.front_end.abort().await;
        match reason {
            EndReason::Superseded { .. } => Err(reason.clone()),
            _ => Ok(()),
        }
    }

    /// After [`end`](Self::end), waits until a stuck thread has run again or is known to hang, and returns the evidence of
    /// a hang. The caller adds the instance and the time. Returns at once if no thread is stuck.
    pub async fn await_hang(&self) -> Option<Evidence> {
        self.condition.await_hang().await
    }

    /// Hands over all LUs and floating portals, waits until hosts have moved their I/O to other paths, and asks them to
    /// log out. In this order the hosts keep a working path throughout.
    pub async fn leave(&mut self) {
        self.tasks.stop(&[TaskKind::SelfIsolation]).await;
        let (counts, timeout) = (self.reconciler.counts.clone(), self.shared.drain_timeout);
        match while_progressing(counts, timeout, self.on_drain_progress, self.hand_over_all()).await {
            Some(Ok(true)) => info!("all logical units handed over"),
            Some(Ok(false)) => return info!("no other daemon can take over the logical units"),
            Some(Err(error)) => return warn!(%error, "cannot hand logical units over"),
            None => return warn!("not all logical units could be handed over: the handover stalled"),
        }
        let (shared, map) = (&self.shared, self.shared.maps.borrow().clone());
        (self.on_drain_progress)(timeout);
        path_drain::wait(&shared.me, &map, &shared.sessions, LoginStore::new(shared.store.objects())).await;
        // Close the listeners first, because a host that is logged out reconnects at once.
        self.front_end.stop_accepting().await;
        self.front_end.log_out_hosts().await;
    }

    /// Marks this daemon in the map as about to stop, and waits until other daemons have taken over its LUs. Returns
    /// false if no other daemon is eligible (up and in).
    async fn hand_over_all(&self) -> anyhow::Result<bool> {
        let key = &self.shared.me;
        let map = loop {
            let left =
                self.shared.store.update(|map, origin| daemon::leave(map, origin, (&key.id, key.up_from)));
            let left = left.await?;
            if !left.changed() {
                break left.map;
            }
            info!(epoch = left.map.epoch().0, "{}", left.message);
        };
        let others = |map: &LusMap| map.daemons().any(|other| other.id != key.id && other.is_eligible());
        if !others(&map) || map.placements().any(|placement| placement.owner == key.id) {
            return Ok(false);
        }
        let (mut epoch, mut counts) = (self.reconciler.epoch.clone(), self.reconciler.counts.clone());
        epoch.wait_for(|epoch| *epoch >= map.epoch()).await?;
        // Stop waiting if no eligible daemon is left: when all daemons stop at the same time, none takes over the LUs.
        let mut maps = self.shared.maps.clone();
        tokio::select! {
            biased;
            done = counts.wait_for(|counts| counts.serving + counts.waiting == 0) => done.map(|_| true).map_err(Into::into),
            alone = maps.wait_for(|map| !others(map)) => alone.map(|_| false).map_err(Into::into),
        }
    }

    /// Shuts down cleanly, except for the last step: the caller records the shutdown in the map with `Stopped::retire`.
    pub async fn stop(mut self) -> anyhow::Result<Stopped> {
        self.leave().await;
        let Self { shared, follow, reconciler, mut front_end, mut tasks, on_drain_progress, .. } = self;
        let timeout = shared.drain_timeout;
        front_end.stop_accepting().await;
        tasks.abort(&[TaskKind::Reporter, TaskKind::Announcer]);
        // Close the sessions before releasing the LUs. A host whose connection closes reconnects and retries its
        // outstanding commands, whereas a host that is told that the LU is no longer served fails its I/O.
        let closed = front_end.close(timeout).await?;
        tasks.stop(&[TaskKind::PortalAgent]).await;
        let counts = reconciler.counts.clone();
        if while_progressing(counts, timeout, on_drain_progress, reconciler.stop()).await.is_none() {
            bail!("unclean shutdown: logical units cannot be released, RADOS is not responding");
        }
        info!("all logical units released");
        if !closed {
            bail!("unclean shutdown: connections did not close within {} s", timeout.as_secs());
        }
        let stopped = Stopped { store: shared.store.clone(), key: shared.me.clone() };
        tasks.stop(&[TaskKind::Monitor, TaskKind::AccessMonitor, TaskKind::Watchdog]).await;
        let Some(shared) = Arc::into_inner(shared) else { bail!("an LU task is still running") };
        let clients = shared.clients.clone();
        // Drop all the shared state now: it holds references to the control client.
        drop(shared);
        let Some(clients) = Arc::into_inner(clients) else { bail!("a RADOS data client is still in use") };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, clients.shutdown()).await.is_err() {
            bail!("unclean shutdown: timed out shutting down a RADOS data client");
        }
        // Keep the map watch until the last moment: without it, the failure detector would declare this daemon down.
        tasks.stop(&[TaskKind::MapWriter]).await;
        drop(follow);
        Ok(stopped)
    }
}

/// Awaits `task` for as long as the number of LUs that this daemon serves or waits to serve keeps changing, and calls
/// `on_progress` at each change. Returns `None` if the counts stay unchanged for the whole `timeout`.
async fn while_progressing<T>(
    mut counts: watch::Receiver<Counts>,
    timeout: Duration,
    on_progress: fn(Duration),
    task: impl Future<Output = T>,
) -> Option<T> {
    let mut task = pin!(task);
    loop {
        tokio::select! {
            biased;
            done = &mut task => return Some(done),
            changed = tokio::time::timeout(timeout, counts.changed()) => match changed {
                Ok(Ok(())) => on_progress(timeout),
                Ok(Err(_)) => return tokio::time::timeout(timeout, task).await.ok(),
                Err(_) => return None,
            }
        }
    }
}
