//! Decides whether an image may take more space, and when its journal needs a new start.
//!
//! An entry of librbd's journal inherits the error of the entry before it (`journal::FutureImpl`). After one refused
//! entry, every change fails until the image is reopened. Requests of other clients, such as the removal of a snapshot,
//! add entries that this daemon does not see. So each full period ends with a reopen of the images with journaling.
//!
//! That reopen, or the next owner, replays the refused changes, even if their hosts have aborted them. Until then their
//! blocks have no final content, so nothing may report it.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lus_map::{Code, HealthSubject};
use lusd_block::full_pool::FullPoolWait;
use lusd_ceph::{
    Errno, Error, Features, Image, ImageHeader, Pool, PoolSpace, Preparation, ProbeMark, Result,
};
use lusd_common::health::HealthChecks;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;
use tracing::{info, warn};

/// How long the health check of a full pool outlasts its last probe, as when the pool's last disk has moved away.
const HEALTH_EXPIRY: Duration = Duration::from_secs(10);
/// A replay of the journal is reported at this interval while a pool is full.
const REPLAY_REPORT: Duration = Duration::from_secs(3);

/// Returns true for the errors of a pool that is full or at its quota.
pub(crate) fn is_no_space(errno: Errno) -> bool {
    matches!(errno, Errno::ENOSPC | Errno::EDQUOT)
}

/// The probed pools of one RADOS client, by ID. A pool is probed while an image in it is open.
#[derive(Default)]
pub struct PoolSpaces {
    pools: Mutex<HashMap<i64, Weak<PoolSpace>>>,
    health_checks: Arc<HealthChecks>,
    wait: FullPoolWait,
}

impl PoolSpaces {
    /// Creates a table that reports full pools to `health_checks`, and says whether their writes still `wait`.
    pub fn new(health_checks: Arc<HealthChecks>, wait: FullPoolWait) -> Self {
        Self { pools: Mutex::default(), health_checks, wait }
    }

    /// Follows the pools of the image with this header, which is in `pool`.
    ///
    /// # Errors
    /// ENOENT if a pool is gone.
    pub async fn of_image(&self, name: String, pool: &Pool, header: &ImageHeader) -> Result<Arc<ImageSpace>> {
        let header_pool = self.of_pool(pool).await?;
        let data_pool = match header.data_pool_id {
            Some(id) => self.of_pool(&pool.cluster().pool_by_id(id, Some(pool.namespace())).await?).await?,
            None => header_pool.clone(),
        };
        tokio::join!(header_pool.settle(), data_pool.settle());
        Ok(Arc::new(ImageSpace {
            name,
            health_checks: self.health_checks.clone(),
            opened: header_pool.mark(),
            header_pool,
            data_pool,
            is_journaled: AtomicBool::new(header.features.contains(Features::JOURNALING)),
            is_journal_stopped: AtomicBool::new(false),
            refused: Default::default(),
            journal_stopped: Notify::new(),
            needs_reopen: AtomicBool::new(false),
        }))
    }

    async fn of_pool(&self, pool: &Pool) -> Result<Arc<PoolSpace>> {
        if let Some(space) = self.pools.lock().await.get(&pool.id()).and_then(Weak::upgrade) {
            return Ok(space);
        }
        let new = Arc::new(PoolSpace::watch(pool, self.reporter(pool.name().to_owned())).await?);
        let mut pools = self.pools.lock().await;
        pools.retain(|_, space| space.strong_count() > 0);
        Ok(pools.entry(pool.id()).or_insert_with(|| Arc::downgrade(&new)).upgrade().unwrap_or(new))
    }

    fn reporter(&self, pool: String) -> impl FnMut(Option<bool>) + Send + use<> {
        let (health_checks, wait) = (self.health_checks.clone(), self.wait.clone());
        let about = HealthSubject::Named(format!("pool '{pool}'"));
        let mut full_since = None::<Instant>;
        let mut was_silent = false;
        let mut logged = String::new();
        move |result: Option<bool>| {
            let Some(is_full) = result else {
                let effect = match full_since {
                    Some(since) => format!("it still counts as full, and {}", effect(&wait, since.elapsed())),
                    None => "writes would not stop if it filled up".to_owned(),
                };
                let text = format!("pool '{pool}' does not answer, so {effect}; see: ceph health detail");
                if health_checks.raise_for(HEALTH_EXPIRY, Code::PoolSilent, about.clone(), text) {
                    let was_full = full_since.is_some();
                    warn!(pool, was_full, "probes for a full pool hang; keeping their last result");
                }
                was_silent = true;
                return;
            };
            if std::mem::take(&mut was_silent) {
                health_checks.clear(Code::PoolSilent, &about);
            }
            if is_full {
                let effect = effect(&wait, full_since.get_or_insert_with(Instant::now).elapsed());
                let text = format!(
                    "pool '{pool}' is full, so {effect}; add OSDs, raise its quota or remove data; for the OSD or the quota, see: ceph health detail"
                );
                health_checks.raise_for(HEALTH_EXPIRY, Code::PoolFull, about.clone(), text);
                if effect != logged {
                    warn!(pool, "pool is full; {effect}");
                    logged = effect;
                }
            } else if full_since.take().is_some() {
                logged.clear();
                if health_checks.clear(Code::PoolFull, &about) {
                    info!(pool, "pool has room again; accepting writes");
                }
            }
        }
    }
}

/// Describes what happens to writes in a pool that has been full for this long.
fn effect(wait: &FullPoolWait, full_for: Duration) -> String {
    match wait.limit() {
        _ if wait.is_over(full_for) => "writes to its disks fail".to_owned(),
        Some(limit) => format!(
            "writes to its disks wait, and fail once it has been full for {} s (lus_full_pool_wait)",
            limit.as_secs_f64()
        ),
        None => "writes to its disks wait until it has room".to_owned(),
    }
}

/// The changes that an image accepts at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// All changes.
    Available,
    /// Only deallocations that take no space.
    DataPoolFull,
    /// No change, since each one adds an entry to the journal. So does a flush.
    JournalStopped,
}

/// The pools of one open image.
pub struct ImageSpace {
    name: String,
    health_checks: Arc<HealthChecks>,
    /// The pool of the header, the object map and the journal.
    header_pool: Arc<PoolSpace>,
    data_pool: Arc<PoolSpace>,
    /// The probe of the header's pool at which the image was opened.
    opened: ProbeMark,
    is_journaled: AtomicBool,
    /// True once the journal may have failed. It stays true.
    is_journal_stopped: AtomicBool,
    /// The offset and length of each refused change, and its claim on the next snapshot. A stopped journal gets no new
    /// changes, so they were all in flight at once.
    refused: parking_lot::Mutex<Vec<((u64, u64), Preparation)>>,
    journal_stopped: Notify,
    needs_reopen: AtomicBool,
}

impl ImageSpace {
    /// Acquires the image's exclusive lock. With journaling, librbd then repeats the last owner's incomplete writes until
    /// the pool accepts them. `pool` holds the header.
    ///
    /// # Errors
    /// As [`Image::lock_acquire`].
    pub async fn lock_acquire(&self, image: &Image, pool: &Pool) -> Result<()> {
        let mut acquire = pin!(image.lock_acquire());
        while tokio::time::timeout(REPLAY_REPORT, &mut acquire).await.ok().transpose()?.is_none() {
            if self.is_journaled() && self.room() != Room::Available {
                let name = &self.name;
                let text = format!(
                    "the journal of {name} has writes that need space, so the disk is not served until its pool has room"
                );
                self.health_checks.raise_for(
                    HEALTH_EXPIRY,
                    Code::PoolFull,
                    HealthSubject::Named(name.clone()),
                    text,
                );
            }
        }
        if self.is_journaled() && self.room() != Room::JournalStopped {
            // Any error but a lack of space shows again in the hosts' I/O.
            self.note_result(image.renew_journal_positions(pool).await.map_err(|error| error.errno()));
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn room(&self) -> Room {
        self.room_if(PoolSpace::is_full)
    }

    /// Like [`Self::room`], for a write of `len` bytes that needs no copy-up.
    #[inline]
    pub(crate) fn room_for_write(&self, len: u64) -> Room {
        // A journal repeats a write that the data pool has refused, so few must be sent.
        self.room_if(|pool| if self.is_journaled() { pool.is_full() } else { pool.is_full_for_write(len) })
    }

    #[inline]
    fn room_if(&self, is_full: impl FnOnce(&PoolSpace) -> bool) -> Room {
        if self.is_journal_stopped.load(Relaxed) || (self.is_journaled() && self.header_pool.is_full()) {
            Room::JournalStopped
        } else if is_full(&self.data_pool) {
            Room::DataPoolFull
        } else {
            Room::Available
        }
    }

    /// Returns how long the image has lacked room, if it does. The time is zero if it only waits for its reopen.
    pub(crate) fn full_for(&self) -> Option<Duration> {
        (self.room() != Room::Available).then(|| {
            let journal = if self.is_journaled() { self.header_pool.full_for() } else { Duration::ZERO };
            journal.max(self.data_pool.full_for())
        })
    }

    /// Whether the image has a journal.
    #[inline]
    pub fn is_journaled(&self) -> bool {
        self.is_journaled.load(Relaxed)
    }

    /// Records the result of a request to librbd. A change that the journal has and the data pool has refused stops the
    /// journal too: librbd trims nothing behind it until it is replayed.
    pub(crate) fn note_result(&self, result: std::result::Result<(), Errno>) {
        if result.is_err_and(is_no_space) && self.is_journaled() {
            self.is_journal_stopped.store(true, Relaxed);
            self.journal_stopped.notify_one();
        }
    }

    /// Like [`Self::note_result`], for a change of the range with this offset and length.
    pub(crate) fn note_change(
        &self,
        image: &Image,
        range: (u64, u64),
        result: std::result::Result<(), Errno>,
    ) {
        if result.is_err_and(is_no_space) && self.is_journaled() {
            self.refused.lock().push((range, image.prepare_write()));
        }
        self.note_result(result);
    }

    /// Whether the replay of the journal may still change a part of this range.
    #[inline]
    pub(crate) fn awaits_replay(&self, offset: u64, len: u64) -> bool {
        self.is_journal_stopped.load(Relaxed)
            && self.refused.lock().iter().any(|((at, bytes), _)| offset < at + bytes && *at < offset + len)
    }

    /// Records the image's current header. Journaling can be enabled while the image is open.
    pub fn note_header(&self, header: &ImageHeader) {
        if header.features.contains(Features::JOURNALING) {
            self.note_journal();
        }
    }

    /// Records that the image has a journal.
    pub fn note_journal(&self) {
        if !self.is_journaled.swap(true, Relaxed) {
            self.journal_stopped.notify_one();
        }
    }

    /// Checks that there is room for a snapshot's object map. librbd would take the snapshot and mark its map as invalid.
    /// A snapshot would also wait in vain for the changes that await their replay.
    ///
    /// # Errors
    /// ENOSPC, or EAGAIN while the image waits only for its reopen.
    pub fn require_room_for_snapshot(&self) -> Result<()> {
        if self.awaits_replay(0, u64::MAX) {
            self.data_pool.require_room()?;
            self.header_pool.require_room()?;
            return Err(Error::Os { op: "rbd_snap_create", object: self.name.clone(), errno: Errno::EAGAIN });
        }
        self.header_pool.require_room()
    }

    /// Whether [`Self::until_reopen_needed`] has completed.
    pub fn needs_reopen(&self) -> bool {
        self.needs_reopen.load(Relaxed)
    }

    /// Waits until the journal has stopped and the pools have room again. Completes only once. Cancel-safe.
    pub async fn until_reopen_needed(&self) {
        if self.needs_reopen() {
            return std::future::pending().await;
        }
        while !self.is_journal_stopped.load(Relaxed) {
            tokio::select! {
                () = self.journal_stopped.notified() => {}
                () = self.header_pool.until_full_since(self.opened), if self.is_journaled() => {
                    self.is_journal_stopped.store(true, Relaxed);
                }
            }
        }
        loop {
            tokio::join!(self.header_pool.until_room(), self.data_pool.until_room());
            if !self.header_pool.is_full() && !self.data_pool.is_full() {
                return self.needs_reopen.store(true, Relaxed);
            }
        }
    }
}
