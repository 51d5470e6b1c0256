//! Planned handover of an LU, on the side of the current owner.
//!
//! ```text
//!   record Moving ─► new owner has the image open ─► gate held, I/O drained ─► record Released ─► lock released ─► image closed
//!        │  keep serving, however long it takes       │ commands wait           ─► new owner has the lock
//!        ├──────── placed here again: cancelled ◄─────┤                         ─► gate shut, waiting commands get status
//!        └──────── I/O does not drain: retry ◄────────┘
//! ```
//!
//! An LU's in-flight I/O may never complete. Its RADOS client is shared with other LUs, so it is not fenced for the
//! sake of a handover. The handover is postponed instead, and the LU record is updated periodically to show the new
//! owner that the current owner is alive.
//!
//! Commands waiting at the LU's gate (its ownership check) were never submitted, so they can safely wait through the
//! change of owner. They get a status that makes hosts re-read the target port groups and retry on the new owner. That
//! status is delayed until the new owner serves: a host that gets it earlier finds no path, and some hosts then wait
//! for seconds before retrying.

use lusd_common::backoff::Backoff;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use lus_map::{DaemonId, LuRecord, LuState, RecordError};
use lus_map_store::{RecordWrite, StoreError, TransitionError};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_scsi::AccessState;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use super::attempt::Held;
use super::reservations::handover_to_stored;
use super::snapshots::{SnapshotHung, SnapshotWorker};
use super::{Shared, Task, close};
use crate::rados::{Header, lock};

/// How long a handover may block new commands while it waits for in-flight I/O. After that, I/O resumes and the
/// handover is postponed. Shorter than initiators' command timeouts.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a handover waits for an unresponsive LU before it is postponed. The shards notice the end of a stall only with
/// their next scan, once a second.
const RESPONSIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial backoff before retrying a handover whose in-flight I/O did not complete in time. Doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
/// Maximum backoff between handover attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// How long the old owner waits for the new owner to serve the LU before it answers the commands that the handover has
/// blocked. Shorter than initiators' command timeouts.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial interval at which the old owner polls the new owner's progress in a handover.
const POLL: Duration = Duration::from_millis(10);
/// Maximum interval for polling the new owner's progress in a handover. A slow takeover usually means that many LUs are
/// moving at once.
const POLL_MAX: Duration = Duration::from_millis(80);
/// Maximum number of compare-and-set attempts for one update of the LU record.
const ATTEMPTS: usize = 4;

/// The outcome of a handover.
pub(super) enum HandoverOutcome {
    /// The LU was handed over.
    Gone,
    /// This daemon keeps serving the LU, because the LU was placed here again or its in-flight I/O did not complete in
    /// time.
    Stays,
    /// This daemon lost ownership of the LU during the handover.
    Lost,
}

/// The reason why a handover stops before the LU is released.
enum Stop {
    Cancelled,
    Undrained,
    Lost,
}

/// Backoff for a handover that was postponed because in-flight I/O did not complete: the time of the next attempt, and
/// the delay after that.
#[derive(Default)]
pub(super) struct HandoverBackoff(Option<(Instant, Backoff)>);

impl HandoverBackoff {
    /// Schedules the next attempt, doubling the delay.
    fn postpone(&mut self) {
        let mut backoff = self.0.map_or(Backoff::new(BACKOFF_MIN, BACKOFF_MAX), |(_, backoff)| backoff);
        self.0 = Some((Instant::now() + backoff.step(), backoff));
    }
}

/// A future that resolves when the LU can be handed over. It yields a permit from the per-pool limit on concurrent
/// opens and closes.
pub(super) type HandoverReady =
    Pin<Box<dyn Future<Output = Result<Option<OwnedSemaphorePermit>, SnapshotHung>> + Send>>;

impl Task {
    /// Notes in the LU record that the LU is being handed over to the daemon `to`, unless that is already noted.
    /// Returns false if this daemon no longer owns the LU.
    pub(super) async fn announce(&self, unit: &Unit, held: &mut Held, epoch: LuEpoch, to: &DaemonId) -> bool {
        if let LuState::Moving { to: before, .. } = &held.record.state {
            if before == to {
                return true;
            }
            if let HandoverOutcome::Lost = self.cancel_handover(held).await {
                unit.lost(epoch, false);
                return false;
            }
        }
        info!(%to, epoch = epoch.0, "moving");
        match self.update_record(held, |record| record.begin_move(to)).await {
            Ok(true) => {}
            Ok(false) => {
                warn!("the record names another holder");
                unit.lost(epoch, false);
                return false;
            }
            // Carry on: the handover also works if it is not announced in the LU record.
            Err(error) => warn!(%error, "cannot announce the move"),
        }
        true
    }

    /// Returns a future that resolves when the handover can begin: the backoff has passed, the daemon `to` has opened
    /// the image, the snapshot worker has stopped, and the per-pool concurrency limit has a free permit.
    pub(super) fn ready(
        &self,
        unit: &Unit,
        held: &Held,
        to: &DaemonId,
        backoff: &HandoverBackoff,
        snapshots: Option<&SnapshotWorker>,
    ) -> HandoverReady {
        let stop_snapshots = snapshots.map(SnapshotWorker::stop);
        let (shared, lu, to) = (self.shared.clone(), self.wanted.borrow().lu.clone(), to.clone());
        let (header, slow_ops) = (held.header.clone(), unit.slow_ops.clone());
        let backoff = backoff.0.map(|(at, _)| at);
        Box::pin(async move {
            if let Some(at) = backoff {
                tokio::time::sleep_until(at).await;
            }
            if let Some(header) = header {
                wait_for_open(&shared, &to, &*header).await;
            }
            if let Some(stop) = stop_snapshots {
                stop.await?;
            }
            let deadline = Instant::now() + RESPONSIVE_TIMEOUT;
            while slow_ops.is_unresponsive() && Instant::now() < deadline {
                tokio::time::sleep(POLL_MAX).await;
            }
            Ok(shared.pool_limit.acquire(&lu).await)
        })
    }

    /// Updates the LU record to show the next owner that the handover is still pending and this daemon is alive.
    /// Returns false if the record names another owner.
    pub(super) async fn extend_handover(&self, held: &mut Held) -> bool {
        match self.update_record(held, LuRecord::extend_move).await {
            Ok(here) => here,
            Err(error) => {
                debug!(%error, "cannot record that the handover is delayed");
                true
            }
        }
    }

    /// Hands the LU over to the daemon `to`, which must already have opened the image. The handover may still be
    /// cancelled or postponed.
    pub(super) async fn hand_over(
        &mut self,
        unit: &Arc<Unit>,
        held: &mut Held,
        epoch: LuEpoch,
        to: &DaemonId,
        backoff: &mut HandoverBackoff,
    ) -> HandoverOutcome {
        let shut = Instant::now();
        let outcome = self.drain_and_release(unit, held, epoch, to, backoff).await;
        // Wake the commands that were blocked during the handover.
        self.shared.service.connections.wake_all();
        if let HandoverOutcome::Gone = outcome {
            self.shared.service.stats.record_handover();
            let stalled_ms = shut.elapsed().as_millis() as u64;
            info!(%to, epoch = epoch.0, stalled_ms, "moved");
        }
        outcome
    }

    async fn drain_and_release(
        &mut self,
        unit: &Arc<Unit>,
        held: &mut Held,
        epoch: LuEpoch,
        to: &DaemonId,
        backoff: &mut HandoverBackoff,
    ) -> HandoverOutcome {
        if unit.slow_ops.is_unresponsive() {
            backoff.postpone();
            return HandoverOutcome::Stays;
        }
        // Quiescing makes the LU's new commands wait until this function returns, or until this daemon stops serving
        // the LU.
        let mut gate = pin!(unit.gate.quiesce());
        // `drained` owns the guard and keeps it until this function returns.
        let drained = timeout(HOLD_TIMEOUT, &mut gate).await;
        let stop = match drained {
            Ok(Some(_)) => self.may_release(unit, held, epoch).await.err(),
            Ok(None) => Some(Stop::Lost),
            Err(_) => Some(Stop::Undrained),
        };
        let me = held.holder.clone();
        match stop {
            None => {}
            Some(Stop::Lost) => {
                // Revoke ownership before dropping the guard, or the blocked commands would be submitted.
                unit.lost(epoch, false);
                return HandoverOutcome::Lost;
            }
            Some(Stop::Cancelled) => {
                let outcome = self.cancel_handover(held).await;
                if let HandoverOutcome::Lost = outcome {
                    unit.lost(epoch, false);
                }
                return outcome;
            }
            Some(Stop::Undrained) => {
                warn!(%to, gate = ?unit.gate, "timed out draining I/O; still serving, handover postponed");
                backoff.postpone();
                return HandoverOutcome::Stays;
            }
        }
        let unsettled = handover_to_stored(&unit.scsi.take_handover_state());
        match self.update_record(held, |record| record.release_with_state(&me, unsettled.clone())).await {
            Ok(true) => {}
            Ok(false) => {
                warn!("the record names another holder");
                unit.lost(epoch, false);
                return HandoverOutcome::Lost;
            }
            Err(error) => {
                warn!(%error, "cannot record the release");
                unit.lost(epoch, false);
                return HandoverOutcome::Lost;
            }
        }
        drop(unit.retire_backend());
        if let Some(image) = held.image.take() {
            if let Err(error) = image.lock_release().await {
                warn!(%error, "cannot release the lock");
            }
            tokio::spawn(lusd_common::crash_context::inherit(close(image)));
        }
        let mut wanted = self.wanted.clone();
        tokio::select! {
            biased;
            taken = timeout(TAKEOVER_TIMEOUT, self.wait_for_takeover(held)) => if taken.is_err() {
                warn!(%to, "the new owner is not serving yet");
            },
            // The LU was placed on this daemon again. It is too late to cancel the handover, so the LU will be acquired
            // anew.
            _ = wanted.wait_for(|wanted| wanted.here && !wanted.gone) => {}
        }
        drop(unit.stop(AccessState::Standby).await);
        HandoverOutcome::Gone
    }

    /// Checks, after the LU's in-flight I/O has completed, that this daemon still owns the LU and that the handover is
    /// still wanted.
    async fn may_release(&mut self, unit: &Unit, held: &Held, epoch: LuEpoch) -> Result<(), Stop> {
        let owns = match &held.image {
            Some(image) => matches!(lock::is_held(&**image, &held.holder.addr).await, Ok(true)),
            None => true,
        };
        if unit.was_lost(epoch) || !owns {
            return Err(Stop::Lost);
        }
        let wanted = self.current();
        if wanted.here && !wanted.gone { Err(Stop::Cancelled) } else { Ok(()) }
    }

    /// Withdraws the handover announcement from the LU record.
    pub(super) async fn cancel_handover(&self, held: &mut Held) -> HandoverOutcome {
        match self.update_record(held, LuRecord::cancel_move).await {
            Ok(true) => {
                info!("handover cancelled");
                HandoverOutcome::Stays
            }
            Ok(false) => HandoverOutcome::Lost,
            // Keep serving: the LU record names this daemon as the owner whether or not the write was applied. The
            // record's next update verifies the owner again.
            Err(error) => {
                warn!(%error, "cannot cancel the handover in the LU record");
                HandoverOutcome::Stays
            }
        }
    }

    /// Applies `step` to the LU record by compare-and-set. Returns false if the record now names another owner.
    async fn update_record(
        &self,
        held: &mut Held,
        step: impl Fn(&LuRecord) -> Result<LuRecord, RecordError>,
    ) -> Result<bool, TransitionError> {
        for _ in 0..ATTEMPTS {
            let next = step(&held.record)?;
            match self.shared.records.write_as_holder(&held.record, &next).await? {
                RecordWrite::Written => {
                    held.record = next;
                    return Ok(true);
                }
                // An earlier write of ours with an unknown outcome was applied. Retry on top of it.
                RecordWrite::Lost(Some(found)) if found.state.holder() == Some(&held.holder) => {
                    held.record = found;
                }
                RecordWrite::Lost(_) => return Ok(false),
            }
        }
        Err(StoreError::Unstable { object: "record".to_owned(), attempts: ATTEMPTS as u32 }.into())
    }

    /// Waits until the new owner holds the exclusive lock. It starts serving shortly afterwards.
    async fn wait_for_takeover(&self, held: &Held) {
        self.wait_for_claim(held).await;
        let Some(header) = &held.header else { return };
        let me = &held.holder.addr;
        let mut backoff = Backoff::new(POLL, POLL_MAX);
        loop {
            if let Ok(lockers) = header.lockers().await
                && lockers.iter().any(|locker| locker.addr.as_ref().is_some_and(|addr| addr != me))
            {
                return tokio::time::sleep(POLL).await;
            }
            backoff.sleep().await;
        }
    }

    /// Waits until the LU record names an owner again, which shows that the next daemon has claimed the LU.
    async fn wait_for_claim(&self, held: &Held) {
        let mut backoff = Backoff::new(POLL, POLL_MAX);
        loop {
            let record = self.shared.records.read(&held.record.lu).await;
            if matches!(record, Ok(Some(record)) if record.state.holder().is_some()) {
                return;
            }
            backoff.sleep().await;
        }
    }
}

/// Waits until daemon `to` has opened the image, that is, until one of its clients watches the image header.
async fn wait_for_open(shared: &Shared, to: &DaemonId, header: &dyn Header) {
    let waiter = shared.handover_waiters.join();
    loop {
        if let Ok(watchers) = header.watchers().await {
            let map = shared.maps.borrow();
            let clients = map.daemon(to).map_or(&[][..], |daemon| &daemon.data_addrs);
            if clients.iter().any(|client| watchers.iter().any(|watcher| watcher == client.as_str())) {
                return;
            }
        }
        waiter.pause(POLL).await;
    }
}
