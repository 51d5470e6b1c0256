//! One attempt to acquire an LU. Executes the steps that [`steps`](super::steps) decides on.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::fence;
use lus_map::liveness::limits::PING_TIMEOUT;
use lus_map::operation::Operation;
use lus_map::record::{HANDOVER_TIMEOUT, Reservations, handover};
use lus_map::{
    ClientAddr, Code, Epoch, Fenced, Handover, Holder, InstanceState, Lu, LuRecord, LuState, LusMap,
};
use lus_map_store::{RecordWrite, StoreError};
use lusd_block::waiters::OwnerWaiters;
use lusd_ceph::{Errno, OwnerNote, OwnerNotes};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::inspect::Inspector;
use super::pool_semaphore::Admission;
use super::reservation_note::ReservationNote;
use super::steps::{Facts, LockHolder, LockerStatus, MapCheck, Obstacle, Step};
use super::{DesiredState, Shared, close, holder, image_of, is_unwanted, pool_of, until_not_wanted};
use crate::rados::clients::{ClientError, ClientWatch, DataClient};
use crate::rados::fencer::FenceError;
use crate::rados::images::ImageUnavailable;
use crate::rados::{Header, OpenImage, Opened};

mod foreign;

/// Maximum number of steps in one attempt to acquire an LU. The longest path takes under 20. More steps mean that other
/// clients keep changing the LU record or the lock.
const STEPS_MAX: usize = 128;
/// How often an LU's next owner polls its ownership record once the current owner has announced the handover there. The
/// interval adds to the I/O stall that hosts see.
const MOVING_POLL: Duration = Duration::from_millis(20);
/// How often the next owner polls the LU record before the current owner has announced the handover.
const SERVING_POLL: Duration = Duration::from_millis(50);
/// How often the next owner polls the LU record if no handover has been announced within `SLOW_POLL_AFTER`.
const SLOW_POLL: Duration = Duration::from_millis(250);
/// How long the next owner waits for a handover to be announced before it polls only every `SLOW_POLL`.
const SLOW_POLL_AFTER: Duration = Duration::from_secs(3);
/// While a handover is pending, the next owner tests this often whether the image's pool answers.
const IMAGE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for the leader to fence a daemon that is down. The map is polled every `FENCE_POLL` meanwhile.
const LEADER_FENCE_TIMEOUT: Duration = Duration::from_millis(2500);
const FENCE_POLL: Duration = Duration::from_millis(10);
/// After fencing an LU's previous owner, a takeover waits for the pool's other busy LUs to open their images. The wait ends
/// at most this long after the takeover began. The monitors may need that long to commit the fence anyway.
const BATCH_WINDOW: Duration = Duration::from_secs(1);
/// A short `lus` command may keep the image's exclusive lock this long. It is then fenced.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the previous owner to release the exclusive lock.
const UNLOCK_POLL: Duration = Duration::from_millis(10);
/// Timeout for checking, before an RBD clone is served, that its chain of parents has not changed since it was opened.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether `addr` is a data client of a daemon that is up.
fn is_daemon_up(map: &lus_map::LusMap, addr: &ClientAddr) -> bool {
    map.daemons().any(|daemon| daemon.state.is_up() && daemon.data_addrs.contains(addr))
}

/// An LU that this daemon has acquired.
pub(super) struct Held {
    /// The LU's ownership record in RADOS, which names this daemon as the owner.
    pub(super) record: LuRecord,
    /// The identity under which the LU record names this daemon and its RADOS client.
    pub(super) holder: Holder,
    /// The open image, with the exclusive lock acquired and verified. `None` for a `ram:` or `null:` LU.
    pub(super) image: Option<Box<dyn OpenImage>>,
    /// The image's header object. `None` for a `ram:` or `null:` LU.
    pub(super) header: Option<Arc<dyn Header>>,
    /// Detects when the image has to be reopened, for example because its chain of parents has changed.
    pub(super) inspector: Option<Inspector>,
    /// The copy of the reservations in the image's header. `None` for a `ram:` or `null:` LU.
    pub(super) reservation_note: Option<ReservationNote>,
}

/// The reason why an attempt failed to acquire the LU.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcquireError {
    /// The LU cannot be served because of the state of its image, its exclusive lock or its ownership record.
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    /// A client outside LUS keeps the lock of an LU that is in service. Hosts wait for its release.
    #[error(transparent)]
    Contended(Obstacle),
    /// The LU's image is missing or must not be opened.
    #[error(transparent)]
    Absent(#[from] ImageUnavailable),
    /// Opening the image hangs librbd. The string is the text for the health check.
    #[error("{0}")]
    Quarantined(String),
    /// The LU's record is lost, and the copy of its reservations cannot be decoded.
    #[error("its reservations are lost ({why}); keep fenced hosts away, and run: {remedy}")]
    DamagedNote { why: String, remedy: String },
    /// The image's chain of parents changed while it was being opened.
    #[error("its chain of parents has changed, or cannot be read")]
    Stale,
    /// The latest map does not place the LU on this daemon.
    #[error("not placed here any more")]
    NotPlaced,
    /// The RADOS client was replaced, so the attempt to acquire the LU must be repeated.
    #[error("the RADOS client was replaced")]
    ClientReplaced,
    /// This daemon's RADOS client for image I/O is on the blocklist.
    #[error("client for images: {0}")]
    ClientFenced(lusd_ceph::Error),
    /// Another client acquired the exclusive lock first.
    #[error("the lock was taken by another client meanwhile")]
    LockTaken,
    /// librbd has loaded the object map before its repair.
    #[error("reopening the image after a repair of its object map")]
    MapRepaired,
    /// The attempt took more than `STEPS_MAX` steps because the LU record keeps changing, or a step's precondition was
    /// not met.
    #[error("gave up after {STEPS_MAX} steps")]
    Endless,
    /// An operation on the image or its pool failed.
    #[error(transparent)]
    Ceph(lusd_ceph::Error),
    /// Reading or writing the LU record or the map failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The previous owner, or another client that holds the exclusive lock, cannot be fenced.
    #[error("cannot fence: {0}")]
    Fence(#[from] FenceError),
    /// This daemon's unusable RADOS client cannot be replaced by a new one.
    #[error("cannot replace the RADOS client: {0}")]
    Client(#[from] ClientError),
}

impl From<lusd_ceph::Error> for AcquireError {
    fn from(error: lusd_ceph::Error) -> Self {
        if error.is_fenced() { Self::ClientFenced(error) } else { Self::Ceph(error) }
    }
}

impl AcquireError {
    /// Returns the error's text for an administrator, with the remedy for `lu`.
    pub(super) fn describe(&self, lu: &Lu) -> String {
        match self {
            Self::Obstacle(obstacle) if let Some(remedy) = obstacle.remedy(&lu.name()) => {
                format!("{self}; {remedy}")
            }
            _ => self.to_string(),
        }
    }

    /// Returns whether the RADOS client is fenced and must be replaced.
    pub(super) fn needs_new_client(&self) -> bool {
        matches!(
            self,
            Self::ClientFenced(_)
                | Self::Obstacle(Obstacle::Record(lus_map::RecordError::FencedClient { .. }))
        )
    }

    /// Returns whether the error persists until an administrator intervenes.
    pub(super) fn needs_intervention(&self) -> bool {
        match self {
            Self::Obstacle(obstacle) => obstacle.needs_intervention(),
            Self::Absent(_) | Self::Quarantined(_) => true,
            Self::Ceph(error) => error.is_not_found() || error.is_permission_denied(),
            _ => false,
        }
    }

    /// Returns the health check code for this error.
    pub(super) fn code(&self) -> Code {
        match self {
            Self::Obstacle(Obstacle::ForeignHolder(_)) | Self::Contended(_) => Code::ForeignHolder,
            Self::Obstacle(Obstacle::OtherImage | Obstacle::NonPrimary) => Code::ImageChanged,
            Self::Absent(ImageUnavailable::Quarantined(_) | ImageUnavailable::UnsafeOption(_))
            | Self::Quarantined(_) => Code::LuQuarantined,
            Self::Ceph(error) if error.is_not_found() => Code::ImageMissing,
            _ => Code::LuNotServed,
        }
    }

    /// Returns whether another daemon might be able to serve the LU. This is so if this daemon lacks caps or runs too
    /// old a version. It is also so if a librbd option of the image has become unsafe, because a daemon that still has
    /// the image open can keep serving it.
    pub(super) fn is_daemon_specific(&self) -> bool {
        match self {
            Self::Obstacle(Obstacle::Record(lus_map::RecordError::TooOld { .. }))
            | Self::Absent(ImageUnavailable::UnsafeOption(_)) => true,
            Self::Ceph(error) | Self::Fence(FenceError::Ceph(error)) => {
                error.is_permission_denied() || error.errno() == Errno::ENOSYS
            }
            _ => false,
        }
    }

    /// Returns whether this daemon's RADOS client lacks the cephx caps for the image.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Ceph(error) if error.is_permission_denied())
    }
}

/// The state of one attempt to acquire an LU.
struct Attempt<'a> {
    shared: &'a Shared,
    lu: &'a Lu,
    client: &'a DataClient,
    /// Set while this daemon has the image open and waits for a live owner to release the LU: the LU's ownership
    /// record, and when the wait on that version of the record began. The handover timeout counts from that time.
    waiting: Option<(LuRecord, Instant)>,
    facts: Facts,
    image: Option<Box<dyn OpenImage>>,
    /// Admission by the per-pool limit on concurrent image opens. It is given up while waiting for another daemon.
    admission: Admission,
    waiters: &'a OwnerWaiters,
    begun: Instant,
    reservation_note: Option<ReservationNote>,
    /// A takeover fences every running `lus lu flatten` of the LU, to make it restart. True if there is only one, and
    /// it was already fenced because it held the exclusive lock.
    has_fenced_flatten: bool,
}

/// Runs one attempt to acquire `lu` through `client`, and cancels the attempt if `wanted` no longer places the LU here.
/// `served` is the LU epoch under which this daemon last served the LU. `early` is the image, if it was opened in
/// advance. On failure the image is closed.
pub(super) async fn run(
    shared: &Arc<Shared>,
    (lu, waiters): (&Lu, &OwnerWaiters),
    client: &DataClient,
    wanted: &mut watch::Receiver<DesiredState>,
    served: Epoch,
    early: Option<Opened>,
) -> Result<Held, AcquireError> {
    let (begun, pool, mut replacement) = (Instant::now(), pool_of(lu), shared.clients.watch(&lu.id));
    // Another thread may have replaced the client since the caller chose it, which `replacement` would not report.
    if replacement.seen() != client.addr() {
        return Err(AcquireError::ClientReplaced);
    }
    let admission = tokio::select! {
        biased;
        // An image that is suspected of hanging librbd might hold its permit forever.
        () = std::future::ready(()), if lu.suspect => Admission::default(),
        admission = shared.pool_limit.admit(&pool, waiters) => admission,
        () = until_not_wanted(wanted, lu) => return Err(AcquireError::NotPlaced),
    };
    let facts = Facts::new(holder(&shared.me, client), image_of(lu).is_some(), served);
    let mut attempt = Attempt {
        shared,
        lu,
        client,
        waiting: None,
        facts,
        image: None,
        admission,
        waiters,
        begun,
        reservation_note: None,
        has_fenced_flatten: false,
    };
    if let Some(Opened { image, facts }) = early {
        (attempt.image, attempt.facts.image) = (Some(image), Some(facts));
    }
    let acquired = async {
        attempt.steps(wanted, &mut replacement).await?;
        Ok(shared.end_superseded_sessions().await?)
    }
    .await;
    match acquired {
        Ok(()) => inspected(shared, lu, attempt.held()?).await,
        Err(failure) => {
            // If the LU is no longer assigned to this daemon, there is time to close the image cleanly. The next owner
            // then finds no exclusive lock to break.
            if let (AcquireError::NotPlaced, Some(image)) = (&failure, attempt.image.take()) {
                close(image).await;
            }
            Err(failure)
        }
    }
}

/// Attaches an `Inspector`, which detects when the acquired image has to be reopened. Closes the image and fails if it
/// is a clone whose chain of parents has already changed.
async fn inspected(shared: &Arc<Shared>, lu: &Lu, mut held: Held) -> Result<Held, AcquireError> {
    let Some(header) = held.header.clone() else { return Ok(held) };
    let inspector = Inspector::new(shared, lu, header);
    if !matches!(tokio::time::timeout(INSPECT_TIMEOUT, inspector.is_stale_already()).await, Ok(Ok(false))) {
        if let Some(image) = held.image {
            close(image).await;
        }
        return Err(AcquireError::Stale);
    }
    held.inspector = Some(inspector);
    Ok(held)
}

/// Returns the RADOS client addresses of the `lus lu flatten` commands that the map lists as running on `lu`.
fn flattens(map: &LusMap, lu: &Lu) -> Vec<ClientAddr> {
    let operations = map.lu(&lu.id).into_iter().flat_map(|lu| &lu.operations);
    operations
        .filter(|running| running.kind() == Some(Operation::Flatten))
        .map(|running| running.by.clone())
        .collect()
}

impl Attempt<'_> {
    async fn steps(
        &mut self,
        wanted: &mut watch::Receiver<DesiredState>,
        replacement: &mut ClientWatch,
    ) -> Result<(), AcquireError> {
        let lu = self.lu;
        for _ in 0..STEPS_MAX {
            let step = self.facts.next();
            debug!(?step);
            if is_unwanted(wanted, lu) {
                return Err(AcquireError::NotPlaced);
            }
            if step == Step::Serve {
                return Ok(());
            }
            let (is_cancellable, writes_record) = (step.is_cancellable(), matches!(step, Step::Write(_)));
            let _opening =
                step.calls_librbd().then(|| self.shared.clients.opening(&lu.id, self.client.addr()));
            tokio::select! {
                biased;
                taken = self.take(step) => taken?,
                () = until_not_wanted(wanted, lu), if is_cancellable => return Err(AcquireError::NotPlaced),
                // Another LU has had the client replaced and fenced. A call of librbd in it may never return.
                () = replacement.changed(), if !writes_record => return Err(AcquireError::ClientReplaced),
            }
        }
        Err(AcquireError::Endless)
    }

    fn held(self) -> Result<Held, AcquireError> {
        let record = self.facts.record.flatten().ok_or(AcquireError::Endless)?;
        let header = self.image.as_ref().map(|image| image.header());
        Ok(Held {
            record,
            holder: self.facts.me,
            image: self.image,
            header,
            inspector: None,
            reservation_note: self.reservation_note,
        })
    }

    async fn take(&mut self, step: Step) -> Result<(), AcquireError> {
        let shared = self.shared;
        match step {
            Step::ReadRecord => self.facts.note_record(shared.records.read(&self.lu.id).await?),
            Step::CreateRecord => self.create_record().await?,
            Step::AskMap => self.ask_map().await?,
            Step::AwaitRelease => self.await_release().await?,
            Step::Fence(addr) => self.fence(&addr).await?,
            Step::SeeOsdMap => {
                self.client.wait_for_latest_osdmap().await?;
                self.facts.osdmap_seen = true;
            }
            Step::Write(next) => self.write(next).await?,
            Step::Open => self.open().await?,
            Step::ListLockers => self.list_lockers().await?,
            Step::LookUp(addr) => {
                let standing = self.classify_locker(&addr).await?;
                self.facts.note_standing(standing);
            }
            Step::AwaitUnlock(locker) => {
                if !self.await_leaving(&locker).await? {
                    warn!(client = %locker.client, "the exclusive lock was not released in time; fencing its holder");
                    self.facts.unlock_overdue = true;
                }
            }
            Step::RequestLock(locker) => self.request_lock(locker).await?,
            Step::Break(locker) => self.break_lock(&locker).await?,
            Step::Acquire => self.acquire().await?,
            Step::Confirm => self.confirm().await?,
            Step::CheckMap => self.check_map().await?,
            Step::Wait(obstacle @ Obstacle::ForeignHolder(_)) if self.is_in_service().await? => {
                return Err(AcquireError::Contended(obstacle));
            }
            Step::Wait(obstacle) => return Err(obstacle.into()),
            Step::Serve => {}
        }
        Ok(())
    }

    /// Creates the LU's record. If another daemon has the image's lock, the pool has lost the record, and that daemon gets
    /// time to store it again. Only the persistent reservations have a copy in the image.
    async fn create_record(&mut self) -> Result<(), AcquireError> {
        let shared = self.shared;
        // An error shows again when the image is opened.
        let lockers = self.client.lockers(self.lu).await.unwrap_or_default();
        let mut others =
            lockers.iter().filter_map(|it| it.addr.as_ref()).filter(|it| *it != self.client.addr());
        if let Some(holder) = others.find(|addr| is_daemon_up(&shared.maps.borrow(), addr)) {
            self.admission = Admission::default();
            let end = Instant::now() + HANDOVER_TIMEOUT;
            while shared.records.read(&self.lu.id).await?.is_none() {
                if Instant::now() >= end || !is_daemon_up(&shared.maps.borrow(), holder) {
                    warn!(%holder, "the LU record is lost");
                    break;
                }
                tokio::time::sleep(SERVING_POLL).await;
            }
        }
        self.facts.note_record(Some(shared.records.read_or_create(&self.lu.id).await?));
        Ok(())
    }

    async fn fence(&mut self, addr: &ClientAddr) -> Result<(), AcquireError> {
        let (shared, pool) = (self.shared, pool_of(self.lu));
        // Re-read the map: with a stale one we might fence the legitimate owner.
        let map = self.still_placed().await?;
        self.has_fenced_flatten = flattens(&map, self.lu) == [addr.clone()];
        if map.fenced_at(addr).is_none() {
            // Other LUs can open their images during the fence.
            self.admission.permit = None;
        }
        let fenced = match self.fenced_by_leader(map.clone(), addr).await {
            Some(fenced) => fenced,
            None => shared.fencer.fence(addr).await?,
        };
        self.facts.note_fenced(fenced.clone());
        self.record_fence(&map, fenced);
        if self.admission.permit.is_none() && !self.admission.is_for_io() && !self.lu.suspect {
            // Otherwise all idle LUs that have waited for the fence would compete with the busy ones now.
            self.admission = Admission::default();
            self.admission = shared.pool_limit.admit(&pool, self.waiters).await;
        }
        if self.admission.is_for_io() {
            // Wait for the other busy LUs to open their images. Otherwise host I/O on the LUs that are taken over first
            // would load the OSDs, and slow down the takeover of the others.
            self.admission.permit = None;
            shared.pool_limit.wait_idle(&pool, self.begun + BATCH_WINDOW).await;
        }
        Ok(())
    }

    fn image(&self) -> Result<&dyn OpenImage, AcquireError> {
        self.image.as_deref().ok_or(AcquireError::Endless)
    }

    async fn acquire(&mut self) -> Result<(), AcquireError> {
        self.fence_flattens().await?;
        // librbd loads the object map and replays the journal with the header that it knows.
        self.image()?.refresh().await?;
        match self.image()?.lock_acquire().await {
            Ok(()) => self.facts.acquired = true,
            Err(error) if error.errno() == Errno::EROFS => return Err(AcquireError::LockTaken),
            // librbd has tried to evict a holder that has stopped responding.
            Err(error) if error.errno() == Errno::EINVAL && self.is_locked_by_other().await? => {
                return Err(AcquireError::LockTaken);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn is_locked_by_other(&self) -> Result<bool, AcquireError> {
        let lockers = self.image()?.header().lockers().await?;
        Ok(lockers.iter().any(|locker| locker.addr.as_ref() != Some(self.client.addr())))
    }

    /// Checks that this daemon has the lock, and that librbd knows the header as the last holder has left it.
    async fn confirm(&mut self) -> Result<(), AcquireError> {
        let (image, header) = (self.image()?, self.image()?.header());
        let (is_owner, refreshed, notes) =
            tokio::join!(image.is_lock_owner(), image.refresh(), header.notes());
        if !is_owner? {
            return Err(AcquireError::LockTaken);
        }
        refreshed?;
        let notes = notes?;
        if self.facts.map_check == MapCheck::Needless && foreign::needs_map_check(&notes) {
            self.facts.map_check = MapCheck::Due;
            return Ok(());
        }
        self.note_service(&notes).await?;
        self.facts.confirmed = self.reconcile_reservations(&notes).await?;
        Ok(())
    }

    /// Gives a new record the reservations of the image's note, or else the note those of the record. Returns false if the
    /// record has changed.
    async fn reconcile_reservations(&mut self, notes: &OwnerNotes) -> Result<bool, AcquireError> {
        let record = self.record()?.clone();
        let noted = Reservations::from_note(self.lu.id, notes.get(OwnerNote::Reservations));
        if record.reservations.is_untouched() {
            let noted = noted.clone().map_err(|error| AcquireError::DamagedNote {
                why: error.to_string(),
                remedy: lus_map::command!("lus lu unreserve {} --yes-i-really-mean-it", self.lu.name()),
            })?;
            if !noted.is_untouched() {
                warn!(
                    registrations = noted.registrations.len(),
                    "the LU record was lost; taking the reservations from the image"
                );
                self.write(record.reserve(&self.facts.me, noted).map_err(Obstacle::Record)?).await?;
                return Ok(false);
            }
        }
        let mut note = ReservationNote::new(self.image()?.header(), self.lu.id, noted.ok());
        note.update(&record.reservations).await?;
        self.reservation_note = Some(note);
        Ok(true)
    }

    /// Fences each running `lus lu flatten` of the LU, which makes the command restart. Otherwise librbd would resend
    /// its flatten request to this daemon, and skip the objects that the previous owner entered in the object map but
    /// did not copy. The restarted command copies those objects first.
    async fn fence_flattens(&self) -> Result<(), AcquireError> {
        let is_clone = !self.image()?.header().ancestors().is_empty();
        if !is_clone || self.has_fenced_flatten {
            return Ok(());
        }
        let map = self.shared.newest_map().await?;
        for command in flattens(&map, self.lu).iter().filter(|command| map.fenced_at(command).is_none()) {
            let fenced = self.shared.fencer.fence(command).await?;
            self.record_fence(&map, fenced);
            self.client.wait_for_latest_osdmap().await?;
        }
        Ok(())
    }

    /// Returns the latest map, or an error if it no longer places the LU on this daemon instance.
    async fn still_placed(&self) -> Result<Arc<LusMap>, AcquireError> {
        let map = self.shared.newest_map().await?;
        let me = &self.shared.me;
        let here = map.placement(&self.lu.id).is_some_and(|placement| placement.owner == me.id);
        if here && map.instance(&me.id, me.up_from).is_some() {
            Ok(map)
        } else {
            Err(AcquireError::NotPlaced)
        }
    }

    /// If `addr` belongs to a daemon that is down or has restarted, waits until the map shows that it is fenced. The
    /// monitors commit blocklist changes at most once per second, so fencing it here as well would take a second
    /// longer. The leader's own LU tasks wait too, so that they do not delay its map update.
    async fn fenced_by_leader(&self, mut map: Arc<LusMap>, addr: &ClientAddr) -> Option<Fenced> {
        let end = Instant::now() + LEADER_FENCE_TIMEOUT;
        loop {
            if let Some(osd_epoch) = map.fenced_at(addr) {
                return Some(Fenced { addr: addr.clone(), osd_epoch });
            }
            let leads = map.leader().map(|leader| leader.instance());
            let leads = leads.and_then(|leader| map.instance(&leader.id, leader.up_from));
            let down = map.daemons().any(|daemon| {
                matches!(daemon.state, InstanceState::Down { .. })
                    && daemon.unfenced().any(|known| known == addr)
            });
            // A daemon that has restarted sees to the clients of its previous run as soon as it has registered.
            let is_inherited =
                map.daemons().any(|daemon| daemon.state.is_up() && daemon.to_fence.contains(addr));
            let is_being_fenced = is_inherited || down && leads.is_some_and(|leader| leader.state.is_up());
            if !is_being_fenced || Instant::now() >= end {
                return None;
            }
            tokio::time::sleep(FENCE_POLL).await;
            let followed = self.shared.maps.borrow().clone();
            if followed.epoch() > map.epoch() {
                map = followed;
            }
        }
    }

    /// Records a fence in the map, in the background. Skips fences that other code records: the leader records those of
    /// daemons that are down, and each daemon those of its own clients.
    fn record_fence(&self, map: &LusMap, fenced: Fenced) {
        let lu = self.lu.name();
        let addr = &fenced.addr;
        let holder = map.daemons().find(|daemon| daemon.unfenced().any(|known| known == addr));
        let reason = match holder {
            Some(daemon) if !daemon.state.is_up() || daemon.id == self.shared.me.id => return,
            Some(daemon) => format!("client of lus.{}, which is up but did not release {lu}", daemon.id),
            None if map.fenced_at(addr).is_some() => return,
            None if map.lu(&self.lu.id).is_some_and(|lu| lu.has_command(addr)) => {
                format!("client of a lus command that was working on {lu} during a handover")
            }
            None => format!("unknown client that held {lu}"),
        };
        let (store, me) = (self.shared.store.clone(), self.shared.me.clone());
        tokio::spawn(async move {
            let noted = store.update(|map, origin| fence::record(map, origin, &fenced, &me, &reason)).await;
            if let Err(error) = noted {
                debug!(%error, client = %fenced.addr, "cannot record the fence in the map");
            }
        });
    }

    fn record(&self) -> Result<&LuRecord, AcquireError> {
        self.facts.record.as_ref().and_then(Option::as_ref).ok_or(AcquireError::Endless)
    }

    /// Decides whether the owner named in the LU record is alive and must be waited for. Reads the latest map, since a
    /// stale one might not list that daemon yet.
    async fn ask_map(&mut self) -> Result<(), AcquireError> {
        let map = self.still_placed().await?;
        let record = self.record()?.clone();
        let Some(holder) = record.state.holder() else { return Err(AcquireError::Endless) };
        let waited = match &self.waiting {
            Some((of, since)) if *of == record => self.shared.handover_waiters.idle(holder, *since),
            _ => Duration::ZERO,
        };
        let handover = handover(&record, &map, &self.facts.me, waited);
        let lives = matches!(handover, Handover::WaitForRelease { .. });
        if lives {
            debug!(%holder, "waiting for the holder to release the LU");
        } else if map.fenced_at(&holder.addr).is_none() {
            // Avoid a needless fence: the previous owner may have released the LU just as the wait timed out.
            let found = self.shared.records.read(&self.lu.id).await?;
            if found.as_ref() != Some(&record) {
                self.facts.note_record(found);
                return Ok(());
            }
            let waited_ms = waited.as_millis() as u64;
            info!(%holder, waited_ms, "no longer waiting for the holder; fencing it");
        }
        self.facts.holder_lives = Some(lives);
        Ok(())
    }

    /// Waits for the current owner to release the LU, by polling the LU record until it changes. Also returns if that
    /// owner is down or has timed out, so that the map is consulted again.
    async fn await_release(&mut self) -> Result<(), AcquireError> {
        // Release the permit for concurrent image opens, so that this wait does not keep other LUs from opening theirs.
        self.admission = Admission::default();
        let known = self.record()?.clone();
        let Some(holder) = known.state.holder() else { return Err(AcquireError::Endless) };
        let mut since = match &self.waiting {
            Some((of, since)) if *of == known => *since,
            _ => self.waiting.insert((known.clone(), Instant::now())).1,
        };
        let moving = matches!(known.state, LuState::Moving { .. });
        let shared = self.shared;
        let queue = &shared.handover_waiters;
        let (waiter, mut probed) = (queue.join(), Instant::now());
        loop {
            let checked = Instant::now();
            if probed.elapsed() >= IMAGE_PROBE_INTERVAL {
                let _ = self.client.lockers(self.lu).await;
                probed = Instant::now();
            }
            let has_image_stalled = checked.elapsed() >= PING_TIMEOUT;
            waiter
                .pause(match () {
                    () if moving => MOVING_POLL,
                    () if since.elapsed() < SLOW_POLL_AFTER => SERVING_POLL,
                    () => SLOW_POLL,
                })
                .await;
            let asked = Instant::now();
            let found = shared.records.read(&self.lu.id).await;
            if has_image_stalled || asked.elapsed() >= PING_TIMEOUT {
                // Ceph has stalled, so the owner could not show any progress.
                since = self.waiting.insert((known.clone(), Instant::now())).1;
            }
            let found = found?;
            if found.as_ref() != Some(&known) {
                if found.as_ref().and_then(|found| found.state.holder()) != Some(holder) {
                    queue.note_progress(holder);
                }
                self.facts.note_record(found);
                return Ok(());
            }
            let up = {
                let map = shared.maps.borrow();
                map.instance(&holder.daemon, holder.up_from).is_some_and(|daemon| daemon.state.is_up())
            };
            if !up || queue.idle(holder, since) >= HANDOVER_TIMEOUT {
                self.facts.holder_lives = None;
                return Ok(());
            }
        }
    }

    /// Waits for a holder that is about to release the lock, and returns whether it has. A daemon that is up gets
    /// [`HANDOVER_TIMEOUT`]: under overload its unlock is slow, and a fence would end all LUs of its client.
    async fn await_leaving(&mut self, locker: &LockHolder) -> Result<bool, AcquireError> {
        let (mut waited, mut poll) = (Duration::ZERO, UNLOCK_POLL);
        while !self.await_unlock(locker, poll).await? {
            // A round takes longer if Ceph stalls, which is not the holder's fault.
            waited += UNLOCK_TIMEOUT;
            let is_up =
                locker.addr.as_ref().is_some_and(|addr| is_daemon_up(&self.shared.maps.borrow(), addr));
            if !is_up || waited >= HANDOVER_TIMEOUT {
                return Ok(false);
            }
            // The image may hang, so the pool's other LUs must not wait for it.
            (self.admission, poll) = (Admission::default(), SLOW_POLL);
        }
        Ok(true)
    }

    /// Waits up to [`UNLOCK_TIMEOUT`] for `locker` to release the lock. Returns whether it has.
    async fn await_unlock(&mut self, locker: &LockHolder, poll: Duration) -> Result<bool, AcquireError> {
        let end = Instant::now() + UNLOCK_TIMEOUT;
        while Instant::now() < end {
            tokio::time::sleep(poll).await;
            self.list_lockers().await?;
            if self.facts.lockers.as_ref().and_then(|lockers| lockers.first()) != Some(locker) {
                self.facts.note_unlocked();
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn write(&mut self, next: LuRecord) -> Result<(), AcquireError> {
        let Some(Some(current)) = &self.facts.record else { return Err(AcquireError::Endless) };
        match self.shared.records.write(current, &next).await? {
            RecordWrite::Written => self.facts.note_record(Some(next)),
            RecordWrite::Lost(found) => self.facts.note_record(found),
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<(), AcquireError> {
        let opened = self.client.open(self.lu).await??;
        self.facts.image = Some(opened.facts);
        // A repeated open only renews the facts. The first handle has the lock.
        self.image.get_or_insert(opened.image);
        Ok(())
    }

    async fn list_lockers(&mut self) -> Result<(), AcquireError> {
        self.facts.lockers = Some(self.image()?.header().lockers().await?);
        Ok(())
    }

    /// Determines from the map and the blocklist whether the lock holder `addr` is already fenced, may be fenced, is
    /// about to unlock, or is outside LUS.
    async fn classify_locker(&self, addr: &ClientAddr) -> Result<LockerStatus, AcquireError> {
        let map = self.shared.newest_map().await?;
        if map.fenced_at(addr).is_some() || self.shared.fencer.is_fenced_permanently(addr).await? {
            return Ok(LockerStatus::Fenced);
        }
        let abandoned = map.daemons().any(|daemon| {
            daemon.to_fence.contains(addr)
                || (!daemon.state.is_up() && daemon.unfenced().any(|known| known == addr))
        });
        // A `lus` command can hold the lock, because librbd takes a free lock to run an image operation itself. Wait
        // for a short command, but fence a long one: it then restarts, and leaves the work to the LU's owner.
        let lu = map.lu(&self.lu.id);
        let running = lu.and_then(|lu| lu.operations.iter().find(|running| running.by == *addr));
        let is_short = running.is_some_and(|running| running.kind().is_some_and(|kind| !kind.is_long()));
        let abandoned = abandoned || (!is_short && lu.is_some_and(|lu| lu.has_command(addr)));
        let leaving = is_short || is_daemon_up(&map, addr);
        Ok(match () {
            () if abandoned => LockerStatus::Abandoned,
            () if leaving => LockerStatus::Leaving,
            () if self.is_in_service().await? => LockerStatus::Intruding,
            () => LockerStatus::Foreign,
        })
    }

    async fn break_lock(&mut self, locker: &LockHolder) -> Result<(), AcquireError> {
        self.repair_after(locker).await?;
        match self.image()?.header().break_lock(locker).await {
            Ok(()) => {
                info!(client = %locker.client, "broke the exclusive lock of a fenced client");
                self.facts.note_broken();
            }
            Err(error) if error.is_not_found() => self.facts.note_unlocked(),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
