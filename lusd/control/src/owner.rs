//! The per-LU ownership task: publishes the LU to sessions, acquires it when the map places it on this daemon, serves
//! it, and releases it.
//!
//! ```text
//!   start ──► idle ──placed here──► attempt ──acquired──► serving ─┬─ placed elsewhere ─► handover ─► idle
//!                                    │   ▲                         ├─ LU removed, daemon stops ─► drain I/O, release record and lock
//!                                    └───┘                         └─ fenced, lock gone, outcome unknown ─► record the loss,
//!                              retry with backoff                     replace the RADOS client ─► attempt
//! ```
//!
//! [`steps`] defines the order of the steps in an attempt to acquire the LU. Nothing in this module is on the I/O path.

mod geometry;
mod handover;
pub mod handover_waiters;
pub mod held_records;
pub mod missing_caps;
pub mod open_failures;
mod pool_semaphore;
pub mod reservation_note;
pub mod reservations;

use lusd_common::backoff::Backoff;
use lusd_common::crash_context;
use lusd_tasks::registry::Sessions;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{
    Backend as MapBackend, ClientAddr, Code, DaemonId, Epoch, HealthSubject, Holder, ImageSpec, InstanceKey,
    Lu, LuId, LusMap, Timestamp,
};
use lus_map_store::{MapStore, RecordStore};
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::service::BlockService;
use lusd_scsi::AccessState;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{Instrument, debug, info, info_span, warn};

use self::handover_waiters::HandoverWaiters;
use self::held_records::HeldRecords;
use self::missing_caps::MissingCaps;
use self::open_failures::{OpenFailureState, OpenFailures};
use crate::crashes::{CrashTracker, Phase};
use crate::describe::Geometry;
use crate::rados::clients::{ClientWatch, DataClient, DataClients};
use crate::rados::fencer::Fencer;
use crate::rados::single_flight::SingleFlight;

mod attempt;
mod held;
mod inspect;
mod quarantine;
mod serving;
pub mod snapshots;
mod standby;
pub mod steps;

use attempt::{AcquireError, Held};
pub use inspect::ServedClones;
use standby::EarlyOpen;
pub use standby::SuspectedDaemons;

pub use self::pool_semaphore::PerPoolSemaphore;
use crate::rados::{OpenImage, Rados};

/// The backoff after a failed attempt to acquire the LU.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), RETRY_MAX);
/// Maximum backoff between attempts to acquire an LU. Also the retry interval for errors that an administrator has to
/// fix.
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long to wait for an image to close after this daemon has lost or given up its LU. After that, the close
/// continues in the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// An image with more objects than this (8 TiB with the default layout) is opened in a client for large images.
const LARGE_IMAGE_OBJECTS: u64 = 2 << 20;

/// State shared by the ownership tasks of all LUs.
pub struct Shared {
    /// The identity of this daemon instance.
    pub me: InstanceKey,
    /// Number of I/O threads (shards). Each LU's gate (its ownership check for I/O) is sized for this number.
    pub shards: usize,
    /// Spawns the LU tasks and connects RADOS clients.
    pub rados: Arc<dyn Rados>,
    /// The RADOS client for the map and the LUs' ownership records.
    pub control: DataClient,
    /// Access to the LUS map in RADOS.
    pub store: MapStore,
    /// Coalesces concurrent reads of the latest map.
    pub newest: SingleFlight<Arc<LusMap>>,
    /// Access to the LUs' ownership records in RADOS.
    pub records: RecordStore,
    /// Copies of this daemon's LU records, for a restore.
    pub held_records: HeldRecords,
    /// Blocklists the RADOS clients of previous owners.
    pub fencer: Arc<Fencer>,
    /// The RADOS clients through which images are opened.
    pub clients: Arc<DataClients>,
    /// Per-pool limit on concurrent image opens, closes and lock checks.
    pub pool_limit: PerPoolSemaphore,
    /// Tracks the LU tasks that are waiting for another daemon in a handover.
    pub handover_waiters: HandoverWaiters,
    /// Records in the map which LUs this daemon cannot serve.
    pub open_failures: OpenFailures,
    /// The LUs for whose images this daemon lacks cephx caps.
    pub missing_caps: Arc<MissingCaps>,
    /// Hosts of thin LUs get a soft threshold unit attention when the pool's free space drops to this percentage. 0
    /// disables the unit attention.
    pub soft_threshold_percent: u8,
    /// The RBD clones that this daemon serves, so that a request to reopen a clone can reach its LU's task.
    pub clones: Arc<ServedClones>,
    /// The queues through which the steps of a snapshot set reach the LUs that this daemon serves.
    pub snapshots: Arc<snapshots::SnapshotQueues>,
    /// How long the orderly release of an LU waits for its in-flight I/O to complete.
    pub drain_timeout: Duration,
    /// The latest map that this daemon has received.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The daemons that peer heartbeats suggest may be dead.
    pub suspects: Arc<SuspectedDaemons>,
    /// Tracks the open LUs, and delays those that may have crashed a daemon.
    pub crashes: Arc<CrashTracker>,
    /// The block layer's state, shared with the connections. Used to wake commands that were waiting for an LU to
    /// accept I/O.
    pub service: Arc<BlockService>,
    /// The daemon's sessions, direct and forwarded.
    pub sessions: Arc<Sessions>,
    /// Disables `end_superseded_sessions`, so that the simulation can show the resulting stale write.
    #[cfg(feature = "simulation")]
    pub skips_portal_map_read: bool,
}

impl Shared {
    /// Whether this daemon must not open the LU now, because it may have caused crashes.
    fn avoids(&self, lu: &LuId) -> bool {
        let map = self.maps.borrow();
        self.crashes.is_enabled() && (map.is_suspended(lu) || map.needs_batch(&self.me.id, lu))
    }

    /// Reads the current map from RADOS.
    async fn newest_map(&self) -> Result<Arc<LusMap>, lus_map_store::StoreError> {
        self.newest.get(self.store.latest()).await
    }

    /// Ends the sessions of floating portals that have moved, according to the current map in RADOS. An LU's new owner
    /// must do this before it serves the LU: the previous owner may have executed commands of a placement that this
    /// daemon has not heard of yet.
    async fn end_superseded_sessions(&self) -> Result<(), lus_map_store::StoreError> {
        #[cfg(feature = "simulation")]
        if self.skips_portal_map_read {
            return Ok(());
        }
        if self.maps.borrow().floating_portals().next().is_none() {
            return Ok(());
        }
        for portal in self.newest_map().await?.floating_portals() {
            self.sessions.ports.raise(portal.portal_group_tag.get(), portal.since).wait().await;
        }
        Ok(())
    }
}

/// Returns the access state that hosts see for an LU that this daemon does not serve. An LU that a `lus` command has
/// taken out of service reports that it needs manual intervention. In the pause of a migration, hosts instead wait for
/// it as during a handover.
fn idle_access(lu: &Lu) -> AccessState {
    if lu.released && held::paused_at(lu).is_none() {
        AccessState::ManualInterventionRequired
    } else {
        AccessState::Standby
    }
}

/// Returns the LU's RBD image, or `None` for a `ram:` or `null:` LU.
fn image_of(lu: &Lu) -> Option<&ImageSpec> {
    match &lu.backend {
        MapBackend::Rbd { image, .. } => Some(image),
        MapBackend::Ram { .. } | MapBackend::Null { .. } => None,
    }
}

fn has_many_objects(unit: &Unit) -> bool {
    unit.scsi.capacity_bytes() > unit.scsi.limits().object_bytes.saturating_mul(LARGE_IMAGE_OBJECTS)
}

/// Returns the pool name of the LU's image, or an empty string for a `ram:` or `null:` LU.
pub(crate) fn pool_of(lu: &Lu) -> String {
    image_of(lu).map_or("", ImageSpec::pool).to_owned()
}

/// The desired state of an LU on this daemon, derived from the map.
#[derive(Clone, Debug)]
pub struct DesiredState {
    /// The LU's entry in the map.
    pub lu: Arc<Lu>,
    /// True if the map assigns the LU to this daemon.
    pub here: bool,
    /// The daemon to which the map assigns the LU, if it is not this one.
    pub elsewhere: Option<DaemonId>,
    /// True if the LU was removed from the map or the daemon is stopping. The task then releases the LU and exits.
    pub gone: bool,
}

/// The ownership state of an LU on this daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The map does not assign the LU to this daemon.
    Idle,
    /// The LU is being acquired: fencing, opening the image or taking the lock.
    Opening,
    /// The LU is being served. The value is the LU epoch, which increases each time a daemon acquires the LU.
    Serving(LuEpoch),
    /// The LU cannot be served, for the given reason.
    Waiting(String),
}

/// An LU's newly created or recreated in-memory state (`Unit`). It is sent to the task that applies the map, which
/// makes it visible to hosts.
pub type NewUnit = (LuId, Arc<Unit>);

/// Handle to the task that acquires, serves and releases one LU.
pub struct Owner {
    wanted: watch::Sender<DesiredState>,
    state: watch::Receiver<State>,
    task: JoinHandle<()>,
}

impl Owner {
    /// Starts the ownership task of one LU. The task sends each `Unit` that it creates through the channel `made`, to
    /// be published to hosts.
    pub fn start(shared: Arc<Shared>, wanted: DesiredState, made: mpsc::Sender<NewUnit>) -> Self {
        let (id, span) = (wanted.lu.id, info_span!("lu", lu = %wanted.lu.name()));
        let (state_sender, state) = watch::channel(if wanted.here { State::Opening } else { State::Idle });
        let (wanted, wanted_receiver) = watch::channel(wanted);
        let task = Task {
            shared: shared.clone(),
            wanted: wanted_receiver,
            made,
            state: state_sender,
            dead: None,
            served: Epoch(0),
            stuck: false,
            raised_check: None,
            refused: OpenFailureState::default(),
            claimed: false,
            holder_absent_since: None,
            held: None,
            early: None,
        };
        let task = shared.rados.spawn(Box::pin(crash_context::with_lu(id, task.run().instrument(span))));
        Self { wanted, state, task }
    }

    /// Tells the LU's task what the map now requires, such as whether this daemon should own the LU.
    pub fn update_desired(&self, change: impl FnOnce(&mut DesiredState)) {
        self.wanted.send_modify(change);
    }

    /// Subscribes to the LU's ownership state.
    pub fn states(&self) -> watch::Receiver<State> {
        self.state.clone()
    }

    /// Returns the LU's current ownership state.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Waits for the task to exit, which it does once [`DesiredState::gone`] is set.
    pub async fn join(self) {
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

struct Task {
    shared: Arc<Shared>,
    wanted: watch::Receiver<DesiredState>,
    made: mpsc::Sender<NewUnit>,
    state: watch::Sender<State>,
    /// The address of a RADOS client that held this LU without releasing it cleanly. That client must never be used for
    /// this LU again.
    dead: Option<ClientAddr>,
    /// The LU epoch (ownership generation) under which this daemon last served the LU.
    served: Epoch,
    /// True if waiting for the LU's in-flight I/O timed out, so that operations are still outstanding.
    stuck: bool,
    /// The health check that is currently raised for this LU.
    raised_check: Option<Code>,
    /// Tracks this daemon's report in the map that it cannot serve the LU. The report asks for the LU to be placed on
    /// another daemon.
    refused: OpenFailureState,
    /// True after a failed attempt to acquire the LU. The LU's ownership record may then name this daemon as the owner
    /// although it does not serve the LU.
    claimed: bool,
    /// Set while the host that holds the LU's RESERVE reservation is not connected to this daemon: the time when that
    /// was first noticed.
    holder_absent_since: Option<Instant>,
    /// Set while a migration has temporarily taken the LU out of service: the timestamp of that event in the map, and
    /// the time at which this daemon takes the LU back.
    held: Option<(Timestamp, Instant)>,
    /// The image, opened in advance while the current owner is suspected to be dead.
    early: Option<EarlyOpen>,
}

impl Task {
    async fn run(mut self) {
        let lu = self.current().lu;
        let mut client = self.shared.clients.watch(&lu.id);
        let seen = self.read_geometry(&lu).await;
        // An image whose blocks span objects has no valid geometry. The attempt to open it reports that.
        let valid = seen.filter(|seen| seen.object_size.is_multiple_of(lu.block_size.bytes().into()));
        let geometry = valid.unwrap_or_else(|| Geometry::of_map(&lu));
        let access = if self.current().here { AccessState::Transitioning } else { AccessState::Standby };
        let Some(mut unit) = self.create_unit(&lu, geometry, access).await else { return };
        unit.record_size_refresh(Instant::now().into_std(), seen.is_some());
        let (mut backoff, mut has_attempted) = (RETRY, false);
        loop {
            // After an attempt the LU record may name the LU's client, which this daemon could not take over from.
            if !has_attempted && image_of(&lu).is_some() && has_many_objects(&unit) {
                match self.shared.clients.assign_large(&lu.id).await {
                    Ok(()) => client = self.shared.clients.watch(&lu.id),
                    Err(error) => warn!(%error, "cannot connect a RADOS client for large images"),
                }
            }
            let wanted = self.current();
            self.early.take_if(|early| !early.is_still_useful(&wanted));
            if wanted.gone || !wanted.here {
                if self.early.is_none() {
                    self.shared.crashes.forget(&lu.id);
                }
                self.clear_health_check();
                self.shared.held_records.forget(&lu.id);
                self.release_claim(&wanted.lu, &mut client).await;
            }
            if wanted.gone {
                return self.shared.missing_caps.remove(&wanted.lu.id);
            }
            if !wanted.here {
                self.set(State::Idle);
                unit.scsi.set_access(idle_access(&wanted.lu));
                let until = self.supervise_pause(&wanted.lu, &client.current()).await;
                self.idle(&unit, until).await;
                continue;
            }
            if image_of(&lu).is_some() && !self.await_batch(&unit).await {
                continue;
            }
            if matches!(*self.state.borrow(), State::Idle | State::Serving(_)) {
                self.set(State::Opening);
                unit.scsi.set_access(AccessState::Transitioning);
            }
            has_attempted = true;
            match self.try_acquire(&unit, &wanted.lu, &mut client).await {
                Ok(held) => {
                    backoff = RETRY;
                    self.clear_health_check();
                    self.accept(&unit, true);
                    self.sync_geometry(&unit, &wanted.lu, &held);
                    self.serve(&unit, &wanted.lu, held, &mut client).await;
                    unit = self.replace_if_stuck(unit, &wanted.lu).await;
                }
                Err(failure) => {
                    let wait = if failure.needs_intervention() { RETRY_MAX } else { backoff.delay() };
                    self.report(&unit, &failure);
                    if image_of(&lu).is_some() {
                        self.shared.crashes.track(&unit, Phase::Open);
                    }
                    // Do not raise a health check for a transient error.
                    if wait >= RETRY_MAX {
                        self.raise_health_check(&failure);
                    }
                    if failure.is_daemon_specific() {
                        self.refuse(&wanted.lu, &failure);
                    }
                    backoff.step();
                    let _ = tokio::time::timeout(wait, self.wanted.changed()).await;
                }
            }
        }
    }

    /// Waits until the LU's image may be opened, which is at once unless it may have caused crashes. Returns false if
    /// the desired state changes first.
    async fn await_batch(&mut self, unit: &Arc<Unit>) -> bool {
        let crashes = self.shared.crashes.clone();
        if crashes.phase(&unit.id).is_none() && self.shared.avoids(&unit.id) {
            crashes.track(unit, Phase::Waiting);
        }
        if crashes.phase(&unit.id) == Some(Phase::Waiting) {
            self.set(State::Waiting("it may have crashed a daemon, and opens after the others".to_owned()));
            unit.scsi.set_access(AccessState::Transitioning);
            tokio::select! {
                biased;
                _ = self.wanted.changed() => return false,
                () = crashes.until_admitted(&unit.id) => self.set(State::Opening),
            }
        }
        crashes.track(unit, Phase::Opening);
        true
    }

    fn current(&mut self) -> DesiredState {
        let orphaned = self.wanted.has_changed().is_err();
        let mut wanted = self.wanted.borrow_and_update().clone();
        wanted.gone |= orphaned;
        wanted
    }

    fn set(&self, state: State) {
        self.state.send_if_modified(|current| {
            let new = *current != state;
            *current = state;
            new
        });
    }

    /// After a failed attempt to acquire the LU, sets the access state that hosts see, and logs the reason if it has
    /// changed.
    fn report(&self, unit: &Unit, failure: &AcquireError) {
        let text = failure.describe(&self.wanted.borrow().lu);
        unit.scsi.set_access(if failure.needs_intervention() {
            AccessState::ManualInterventionRequired
        } else {
            AccessState::Transitioning
        });
        let state = State::Waiting(text.clone());
        if *self.state.borrow() != state {
            warn!(reason = %text, "not served");
            self.set(state);
        }
    }

    /// Raises the health check that explains why the LU is not served.
    fn raise_health_check(&mut self, failure: &AcquireError) {
        let (id, code) = (self.wanted.borrow().lu.id, failure.code());
        if self.raised_check != Some(code) {
            self.clear_health_check();
        }
        self.raised_check = Some(code);
        let text = failure.describe(&self.wanted.borrow().lu);
        self.shared.service.health_checks.raise(code, HealthSubject::Lu(id), text);
    }

    /// Clears the LU's health check, if one is raised.
    fn clear_health_check(&mut self) {
        if let Some(code) = self.raised_check.take() {
            let id = self.wanted.borrow().lu.id;
            self.shared.service.health_checks.clear(code, &HealthSubject::Lu(id));
        }
    }

    /// Reports that this daemon cannot serve the LU, so that it is placed elsewhere. Missing caps also raise a health
    /// check until they are granted.
    fn refuse(&mut self, lu: &Arc<Lu>, failure: &AcquireError) {
        self.shared.open_failures.report(&mut self.refused, lu.id, failure.to_string());
        if failure.is_forbidden() {
            self.shared.missing_caps.insert(lu, &failure.to_string());
        }
    }

    /// Withdraws this daemon's report that it cannot serve the LU. `served` is true if the LU is now served here, and
    /// false if only its image header has become readable.
    fn accept(&mut self, unit: &Unit, served: bool) {
        if self.shared.open_failures.withdraw(&mut self.refused, unit.id, served) {
            self.shared.missing_caps.remove(&unit.id);
        }
    }

    /// Makes one attempt to acquire the LU, and cancels it if the LU should no longer be served here. Replaces the LU's
    /// RADOS client if that is unusable.
    async fn try_acquire(
        &mut self,
        unit: &Unit,
        lu: &Lu,
        client_watch: &mut ClientWatch,
    ) -> Result<Held, AcquireError> {
        let client = &client_watch.current();
        let early = self.early.take().and_then(|early| early.into_opened(client));
        if self.dead.as_ref() == Some(client.addr()) {
            drop(early);
            self.shared.clients.replace(&lu.id, client.addr()).await?;
            return Err(AcquireError::ClientReplaced);
        }
        // If the image may have hung librbd before (`suspect`), open it in a dedicated RADOS client. But do not switch
        // after a failed attempt through the shared client: the LU's ownership record may name the shared client, and
        // taking over would require fencing it, which this daemon must not do.
        let held = if lu.suspect && (!self.claimed || self.shared.clients.has_dedicated(&lu.id)) {
            drop(early);
            self.try_in_dedicated_client(unit, lu, client_watch).await
        } else {
            attempt::run(&self.shared, (lu, &unit.waiters), client, &mut self.wanted, self.served, early)
                .await
        };
        self.claimed = held.is_err();
        if let Err(failure) = &held
            && failure.needs_new_client()
        {
            warn!(reason = %failure, client = %client_watch.seen(), "the RADOS client is no longer usable");
            self.shared.clients.replace(&lu.id, client_watch.seen()).await?;
        }
        held
    }

    /// A failed attempt to acquire the LU may have left this daemon as the owner in the LU's record. Removes that
    /// entry. No I/O was served in the meantime.
    async fn release_claim(&mut self, lu: &Lu, client: &mut ClientWatch) {
        if !std::mem::take(&mut self.claimed) {
            return;
        }
        let me = holder(&self.shared.me, &client.current());
        let claim = match self.shared.records.read(&lu.id).await {
            Ok(record) => record.filter(|record| record.state.holder() == Some(&me)),
            Err(error) => return warn!(%error, "cannot check whether the LU record names this daemon"),
        };
        if claim.is_none() {
            return;
        }
        match self.shared.records.transition(&lu.id, |record| record.release(&me)).await {
            Ok(_) => info!("released without having been served"),
            Err(error) => warn!(%error, "cannot record the release; the next owner will fence this client"),
        }
    }
}

/// Returns whether the LU still has the same image. After a migration it has a new one, which must be opened.
fn has_same_image(now: &Lu, before: &Lu) -> bool {
    match (&now.backend, &before.backend) {
        (MapBackend::Rbd { image_id: now, .. }, MapBackend::Rbd { image_id: before, .. }) => now == before,
        _ => true,
    }
}

/// Waits until `lu` should no longer be served here, or should be served from a different image.
async fn until_not_wanted(wanted: &mut watch::Receiver<DesiredState>, lu: &Lu) {
    // An error means that the task that applies the map has exited, which also ends the wait.
    let _ = wanted.wait_for(|wanted| !wants(wanted, lu)).await;
}

fn is_unwanted(wanted: &watch::Receiver<DesiredState>, lu: &Lu) -> bool {
    !wants(&wanted.borrow(), lu) || wanted.has_changed().is_err()
}

fn wants(wanted: &DesiredState, lu: &Lu) -> bool {
    !wanted.gone && wanted.here && has_same_image(&wanted.lu, lu)
}

async fn close(image: Box<dyn OpenImage>) {
    match tokio::time::timeout(CLOSE_TIMEOUT, image.close()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%error, "closing the image"),
        Err(_) => warn!("timed out waiting for the image to close"),
    }
}

/// Returns the identity under which an LU record names this daemon instance and its RADOS `client` as the LU's owner.
fn holder(me: &InstanceKey, client: &DataClient) -> Holder {
    Holder { daemon: me.id.clone(), up_from: me.up_from, addr: client.addr().clone() }
}
