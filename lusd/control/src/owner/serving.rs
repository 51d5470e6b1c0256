//! The part of an LU's task that runs while this daemon owns the LU: admitting I/O, monitoring the lock and the image,
//! and ending ownership by release or by loss.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Backend as MapBackend, DaemonInstance, Lu, LuId, LuRecord, LuState, RecordError};
use lus_map_store::TransitionError;
use lusd_block::backend::null::Null;
use lusd_block::backend::ram::RamStore;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::reserve::{self, PrRequest, ReservationStore};
use lusd_ceph::OwnerNote;
use lusd_scsi::{AccessState, Operation};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use super::attempt::Held;
use super::handover::{HandoverBackoff, HandoverOutcome, HandoverReady};
use super::held::paused_at;
use super::held_records::has_reservations;
use super::inspect::Inspector;
use super::reservations::{
    RecordReservationStore, from_stored, handover_from_stored, handover_to_stored, to_stored,
};
use super::snapshots::{SnapshotHung, SnapshotWorker};
use super::{State, Task, close, has_same_image};
use crate::rados::clients::ClientWatch;
use crate::rados::{Header, Updates, lock};

/// Interval at which the owner verifies its exclusive lock with the OSD. Any event that suggests a lost lock triggers
/// an immediate check.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The owner of an LU without registrations reads its record once in this many checks, to replace it if the pool has lost it.
const CHECKS_PER_RECORD_READ: u32 = 6;
/// After an LU changes owner, how long the host that holds its RESERVE reservation has to send a command to the new
/// owner. The reservation is then released. Hosts check their paths more often than this.
const RESERVE_HOLDER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the in-flight I/O of a fenced client. I/O to an unresponsive placement group never completes.
const FENCED_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

impl Task {
    /// Serves the LU until this daemon loses ownership of it, gives it up, or hands it over to another daemon.
    pub(super) async fn serve(
        &mut self,
        unit: &Arc<Unit>,
        lu: &Lu,
        mut held: Held,
        client: &mut ClientWatch,
    ) {
        let epoch = LuEpoch(held.record.lu_epoch.0);
        self.served = held.record.lu_epoch;
        self.shared.held_records.update(&held.record);
        unit.scsi.set_operation(match &held.image {
            Some(image) => image.interrupted_erase().await,
            None => Operation::None,
        });
        let backend = match (&held.image, &lu.backend) {
            (Some(image), _) => self.shared.crashes.serve(unit, image.backend()),
            (None, MapBackend::Ram { size_bytes, .. }) => Box::new(RamStore::new(*size_bytes)),
            (None, _) => Box::new(Null),
        };
        // Load the reservations before the LU accepts I/O, so that hosts keep their registrations across owners.
        unit.scsi.adopt(from_stored(&held.record.reservations));
        unit.scsi.restore_handover_state(handover_from_stored(&held.record.unsettled));
        unit.adopt_barriers(&held.record.barriers);
        // A handover counts too, because the record does not show whether it follows right after a failover.
        if epoch.0 > 1 {
            unit.barriers.note_owner_change();
        }
        self.holder_absent_since = None;
        self.expire_absent_holder(unit);
        unit.serve(epoch, Arc::new(backend));
        self.set(State::Serving(epoch));
        info!(epoch = epoch.0, size = unit.scsi.capacity_bytes(), "serving");
        match self.serve_until_end(unit, lu, &mut held, epoch, client).await {
            End::HandedOver => {}
            End::Release(access) => self.release(unit, held, epoch, access).await,
            End::Lost => self.handle_loss(unit, held, epoch).await,
        }
    }

    /// Follows the map while the LU is served. Unless the LU is lost, no snapshot operation is running afterwards.
    async fn serve_until_end(
        &mut self,
        unit: &Arc<Unit>,
        lu: &Lu,
        held: &mut Held,
        epoch: LuEpoch,
        client: &mut ClientWatch,
    ) -> End {
        let (mut later, mut snapshots) = (HandoverBackoff::default(), None::<SnapshotWorker>);
        let access = loop {
            let wanted = self.current();
            let stays = has_same_image(&wanted.lu, lu);
            let to = wanted.elsewhere.filter(|_| stays && !wanted.gone && !wanted.here);
            if to.is_none() && (wanted.gone || !wanted.here || !stays) {
                break AccessState::Standby;
            }
            if let Some(to) = &to {
                if !self.announce(unit, held, epoch, to).await {
                    return End::Lost;
                }
            } else {
                later = HandoverBackoff::default();
                self.resize_volatile(unit, &wanted.lu).await;
                if matches!(held.record.state, LuState::Moving { .. })
                    && let HandoverOutcome::Lost = self.cancel_handover(held).await
                {
                    unit.lost(epoch, false);
                    return End::Lost;
                }
            }
            snapshots = snapshots.filter(|worker| !worker.is_stopped()).or_else(|| {
                let image = held.image.as_ref()?.snapshots(&*self.shared.control)?;
                let is_daemon = super::snapshots::daemon_clients(self.shared.maps.clone());
                Some(SnapshotWorker::start(
                    &self.shared.snapshots,
                    &self.shared.service,
                    unit,
                    image,
                    is_daemon,
                ))
            });
            let goal = to.as_ref().map(|to| self.ready(unit, held, to, &later, snapshots.as_ref()));
            let goal = goal.map_or(Goal::Stay, Goal::HandOver);
            match (self.monitor(unit, lu, held, epoch, client, goal).await, &to) {
                (MonitorEvent::Lost, _) => return End::Lost,
                (MonitorEvent::Stale, _) => {
                    info!("reopening the image");
                    break AccessState::Transitioning;
                }
                (MonitorEvent::Ready(_permit), Some(to)) => {
                    // The stopped worker would keep the image open.
                    snapshots = None;
                    match self.hand_over(unit, held, epoch, to, &mut later).await {
                        HandoverOutcome::Gone => return End::HandedOver,
                        HandoverOutcome::Stays => {}
                        HandoverOutcome::Lost => return End::Lost,
                    }
                }
                (MonitorEvent::Ready(_) | MonitorEvent::DesiredChanged, _) => {}
            }
        };
        let Some(stop) = snapshots.as_ref().map(SnapshotWorker::stop) else { return End::Release(access) };
        let goal = Goal::Release(Box::pin(async { stop.await.map(|()| None) }));
        match self.monitor(unit, lu, held, epoch, client, goal).await {
            MonitorEvent::Lost => End::Lost,
            _ => End::Release(access),
        }
    }

    /// Monitors a served LU until ownership is lost, the map changes what this daemon should do with it, its image has
    /// to be reopened, or the handover or release of `goal` can begin.
    async fn monitor(
        &mut self,
        unit: &Arc<Unit>,
        lu: &Lu,
        held: &mut Held,
        epoch: LuEpoch,
        client: &mut ClientWatch,
        mut goal: Goal,
    ) -> MonitorEvent {
        let (is_moving, is_releasing) = (matches!(goal, Goal::HandOver(_)), matches!(goal, Goal::Release(_)));
        let mut updates = held.image.as_ref().map(|image| image.updates());
        if let Some(image) = &held.image {
            // The image may have been resized before the subscription to its header changes began.
            self.resize(unit, image.geometry().size);
        }
        let (mut check, mut checks) = (None::<LockCheck>, 0_u32);
        let mut changing: Option<ReservationUpdate> = None;
        let mut tick =
            tokio::time::interval_at(tokio::time::Instant::now() + first_check(&unit.id), CHECK_INTERVAL);
        loop {
            let mut ask = false;
            // Poll in a fixed order, so that simulations are reproducible. Requests that hosts can send continuously
            // come last.
            tokio::select! {
                biased;
                () = unit.until_lost() => {
                    if unit.was_lost(epoch) {
                        return MonitorEvent::Lost;
                    }
                }
                // Finish writing a reservation change to the LU record before the LU changes state.
                stored = changed(&mut changing) => {
                    changing = None;
                    self.shared.held_records.update(&stored.record);
                    (held.record, held.reservation_note) = (stored.record, stored.note);
                }
                changed = self.wanted.changed(), if changing.is_none() && !is_releasing => {
                    let wanted = self.current();
                    let stays = wanted.here && has_same_image(&wanted.lu, lu);
                    if changed.is_err() || wanted.gone || !stays || is_moving {
                        return MonitorEvent::DesiredChanged;
                    }
                    self.resize_volatile(unit, &wanted.lu).await;
                }
                ready = goal.until_ready(), if changing.is_none() => match ready {
                    Ok(permit) => return MonitorEvent::Ready(permit),
                    Err(hung) => {
                        error!("{hung}; giving up the LU and fencing its RADOS client");
                        unit.lost(epoch, false);
                        return MonitorEvent::Lost;
                    }
                },
                updated = updated(&mut updates) => {
                    self.resize(unit, updated);
                    held.inspector.iter_mut().for_each(|inspector| inspector.schedule(true));
                    ask = true;
                }
                () = until_stale(&mut held.inspector), if changing.is_none() && !is_releasing => {
                    return MonitorEvent::Stale;
                }
                () = client.changed() => ask = true,
                _ = tick.tick() => {
                    ask = true;
                    held.inspector.iter_mut().for_each(|inspector| inspector.schedule(false));
                    self.expire_absent_holder(unit);
                    if is_moving && changing.is_none() && !self.extend_handover(held).await {
                        unit.lost(epoch, false);
                    }
                    // An administrator may have cleared the reservations.
                    checks = (checks + 1) % CHECKS_PER_RECORD_READ;
                    changing = changing.or_else(|| Some(self.update_reservations(unit, held, None, checks == 0)));
                }
                owner = lock_checked(&mut check) => {
                    check = None;
                    if !matches!(owner, Ok(true)) {
                        warn!(?owner, "no longer the owner of the exclusive lock");
                        unit.lost(epoch, false);
                    }
                }
                asked = unit.pr_requests.next(), if changing.is_none() => {
                    changing = Some(self.update_reservations(unit, held, Some(asked), false));
                }
                () = unit.pr_requests.reset.notified(), if changing.is_none() => {
                    changing = Some(self.update_reservations(unit, held, None, false));
                }
            }
            if ask
                && check.is_none()
                && let Some(image) = &held.image
            {
                let (shared, lu) = (self.shared.clone(), self.wanted.borrow().lu.clone());
                let owner = lock::is_held(&**image, &held.holder.addr);
                check = Some(Box::pin(async move {
                    let permit = shared.pool_limit.acquire(&lu).await;
                    // Use a separate task, so that a call that hangs in librbd keeps its semaphore permit. This bounds
                    // the number of blocked threads per RADOS pool.
                    let asked = tokio::spawn(lusd_common::crash_context::inherit(async move {
                        let _permit = permit;
                        owner.await
                    }));
                    asked.await.unwrap_or(Ok(false))
                }));
            }
        }
    }

    /// Releases a RESERVE reservation if its host has disconnected, or has not contacted this daemon since it became
    /// the LU's owner. The release happens once the daemon that had the host's session is down, or after
    /// `RESERVE_HOLDER_TIMEOUT`.
    fn expire_absent_holder(&mut self, unit: &Unit) {
        let Some(holder) = unit.scsi.absent_holder() else {
            self.holder_absent_since = None;
            return;
        };
        let since = *self.holder_absent_since.get_or_insert_with(Instant::now);
        let map = self.shared.maps.borrow().clone();
        let port = |daemon: &&DaemonInstance| daemon.portal_group_tag.get() == holder.target_port;
        let mut floating =
            map.floating_portals().filter(|portal| portal.portal_group_tag.get() == holder.target_port);
        let is_there = map.daemons().filter(port).any(|daemon| daemon.state.is_up())
            || floating.any(|portal| map.portal_holder(portal).is_some());
        if is_there && since.elapsed() < RESERVE_HOLDER_TIMEOUT {
            return;
        }
        self.holder_absent_since = None;
        if unit.scsi.release_absent_holder() {
            info!(
                initiator = holder.initiator.name,
                "RESERVE holder did not reconnect; reservation released"
            );
        }
    }

    /// Executes the reservation request `ask`. If `ask` is `None`, checks instead whether an administrator has changed
    /// the reservations in the LU record. `must_read` forces that read. The future yields the updated store.
    fn update_reservations(
        &self,
        unit: &Arc<Unit>,
        held: &Held,
        ask: Option<PrRequest>,
        must_read: bool,
    ) -> ReservationUpdate {
        let (unit, service) = (unit.clone(), self.shared.service.clone());
        let mut keeper = RecordReservationStore {
            records: self.shared.records.clone(),
            record: held.record.clone(),
            holder: held.holder.clone(),
            known: to_stored(&unit.scsi.reservations()),
            note: held.reservation_note.clone(),
        };
        Box::pin(async move {
            let work = async {
                match ask {
                    Some(ask) => reserve::execute(&unit, &service, ask, &mut keeper).await,
                    None => {
                        // An administrator can only remove registrations, so most LUs need no read.
                        if (must_read || !keeper.known.registrations.is_empty())
                            && let Some(other) = keeper.poll_external_change().await
                        {
                            reserve::adopt(&unit, &service, other).await;
                            service.connections.wake_all();
                        }
                        // On failure, the next periodic check retries.
                        let _ = keeper.sync(&unit).await;
                        keeper.repair_note().await;
                    }
                }
            };
            unit.pr_requests.run_with_expiry(&unit, work).await;
            keeper
        })
    }

    /// Gives up ownership of the LU after its in-flight I/O has completed. Hosts see the access state `access` from now
    /// on.
    async fn release(&mut self, unit: &Arc<Unit>, held: Held, epoch: LuEpoch, access: AccessState) {
        let Ok(backend) = tokio::time::timeout(self.shared.drain_timeout, unit.stop(access)).await else {
            error!(gate = ?unit.gate, "timed out draining I/O; not released, so the next owner will fence this client");
            (self.dead, self.stuck) = (Some(held.holder.addr), true);
            return;
        };
        drop(backend);
        let lu = self.current().lu;
        let _permit = self.shared.pool_limit.acquire(&lu).await;
        let owns = match &held.image {
            Some(image) => matches!(lock::is_held(&**image, &held.holder.addr).await, Ok(true)),
            None => true,
        };
        if unit.was_lost(epoch) || !owns {
            return self.handle_loss(unit, held, epoch).await;
        }
        let left = handover_to_stored(&unit.scsi.take_handover_state());
        let leave = |record: &LuRecord| record.release_with_state(&held.holder, left.clone());
        let released = self.end_hold(&held, leave).await;
        if let Err(error) = &released {
            warn!(%error, "cannot record the release; the next owner will fence this client");
            self.dead = Some(held.holder.addr.clone());
        }
        if let Some(image) = held.image {
            self.end_service(&*image.header(), &lu.id).await;
            if let Err(error) = image.lock_release().await {
                warn!(%error, "cannot release the lock");
            }
            close(image).await;
        }
        info!(epoch = epoch.0, "released");
    }

    /// Leaves the image to other clients if an administrator has released or removed the LU. No later owner then asks them
    /// for the lock.
    async fn end_service(&self, header: &dyn Header, id: &LuId) {
        let stays =
            self.shared.maps.borrow().lu(id).is_some_and(|lu| !lu.released || paused_at(lu).is_some());
        if !stays && let Err(error) = header.remove_note(OwnerNote::ServedAs, &id.to_string()).await {
            warn!(%error, "cannot note the end of the service in the image's header");
        }
    }

    /// Applies this holder's last step to the LU record. A lost record with reservations is stored again first.
    async fn end_hold(
        &self,
        held: &Held,
        step: impl FnMut(&LuRecord) -> Result<LuRecord, RecordError>,
    ) -> Result<LuRecord, TransitionError> {
        if has_reservations(&held.record) {
            self.shared.records.read_or_reinstate(&held.record).await?;
        }
        self.shared.records.transition(&held.record.lu, step).await
    }

    /// Cleans up after this daemon has lost ownership of the LU. Fences its RADOS client, which may still have I/O in
    /// flight, before the LU can be acquired again.
    async fn handle_loss(&mut self, unit: &Arc<Unit>, held: Held, epoch: LuEpoch) {
        self.set(State::Opening);
        let noted = self.end_hold(&held, |record| record.lose(&held.holder)).await;
        if let Err(error) = noted {
            debug!(%error, "cannot record the loss");
        }
        self.dead = Some(held.holder.addr.clone());
        match self.shared.clients.replace(&held.record.lu, &held.holder.addr).await {
            Ok(()) => {}
            Err(error) => warn!(%error, "cannot replace the RADOS client yet"),
        }
        // The client is fenced, so its in-flight I/O should now fail promptly.
        let ended =
            tokio::time::timeout(FENCED_DRAIN_TIMEOUT, unit.stop(AccessState::Transitioning)).await.is_ok();
        self.stuck |= !ended;
        // Drop the in-memory RESERVE state. The LU record already stores which host holds the reservation.
        unit.scsi.discard_handover_state();
        match held.image {
            Some(image) if ended => close(image).await,
            Some(image) => drop(tokio::spawn(lusd_common::crash_context::inherit(close(image)))),
            None => {}
        }
        warn!(epoch = epoch.0, "lost");
    }
}

/// The reason why monitoring of a served LU ended.
enum MonitorEvent {
    /// The map has changed what this daemon should do with the LU, or the daemon is stopping.
    DesiredChanged,
    /// The handover or release can begin. For a handover, carries the permit from the per-pool limit on concurrent
    /// opens and closes.
    Ready(Option<OwnedSemaphorePermit>),
    /// The LU's image has to be reopened.
    Stale,
    Lost,
}

/// The next step for a served LU, with the future that tells when the step can begin.
enum Goal {
    Stay,
    HandOver(HandoverReady),
    /// The release is decided, and waits only for a running snapshot operation.
    Release(HandoverReady),
}

impl Goal {
    async fn until_ready(&mut self) -> Result<Option<OwnedSemaphorePermit>, SnapshotHung> {
        match self {
            Self::HandOver(ready) | Self::Release(ready) => ready.await,
            Self::Stay => std::future::pending().await,
        }
    }
}

/// How this daemon's ownership of an LU ends.
enum End {
    HandedOver,
    /// The LU has to be released. Hosts then see the given access state.
    Release(AccessState),
    Lost,
}

async fn until_stale(inspector: &mut Option<Inspector>) {
    match inspector {
        Some(inspector) => inspector.until_stale().await,
        None => std::future::pending().await,
    }
}

type LockCheck = Pin<Box<dyn Future<Output = lusd_ceph::Result<bool>> + Send>>;

/// Waits for the pending check that this daemon still holds the exclusive lock. Never resolves if there is none.
async fn lock_checked(check: &mut Option<LockCheck>) -> lusd_ceph::Result<bool> {
    match check {
        Some(check) => check.await,
        None => std::future::pending().await,
    }
}

/// A reservation change in progress. Yields the updated LU record and note.
type ReservationUpdate = Pin<Box<dyn Future<Output = RecordReservationStore> + Send>>;

/// Waits for the pending reservation change. Never resolves if there is none.
async fn changed(changing: &mut Option<ReservationUpdate>) -> RecordReservationStore {
    match changing {
        Some(changing) => changing.await,
        None => std::future::pending().await,
    }
}

/// Waits for the next change of the image header, and returns the image size. Never resolves if `updates` is `None`,
/// which means that the LU has no open RBD image.
async fn updated(updates: &mut Option<Box<dyn Updates>>) -> u64 {
    if let Some(image) = updates
        && let Some(size) = image.next().await
    {
        return size;
    }
    *updates = None;
    std::future::pending().await
}

/// Returns the delay before the first periodic check of an LU's exclusive lock. The delay is derived from the LU's ID,
/// to spread the checks of many LUs over `CHECK_INTERVAL`.
fn first_check(lu: &LuId) -> Duration {
    const PARTS: u32 = 997;
    CHECK_INTERVAL / PARTS * (lu.0.as_u128() % u128::from(PARTS)) as u32
}
