//! Promotes the copy of a mirrored image, so that its data is from one known moment.
//!
//! rbd-mirror takes a transfer's snapshots first, and writes the data afterwards. So the mirror snapshot of a copy has the
//! data of the snapshot that was transferred *before* it. librbd's forced promotion has these faults:
//!
//! * It marks the image with a complete *orphan* snapshot before it rolls back an unfinished transfer. If it is interrupted,
//!   the next attempt sees that orphan and skips the rollback.
//! * Ceph 16 crashes if the unfinished transfer has a user snapshot.
//! * After a first copy or a resync, the rollback leaves an empty disk.
//! * The rollback first restores the snapshot's object map, which can lack objects: those of the last complete transfer if
//!   that had a user snapshot, and after an interruption those that the rollback has yet to remove.
//!
//! LUS edits the image's snapshots so that librbd makes the right rollback, and then lets librbd promote. librbd finally
//! removes the snapshots from which one could tell what has happened, so LUS records the result in the image's header.

mod plan;

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use lusd_ceph::{
    Errno, Error, Features, HistoryEdit, Image, ImageHeader, ImageLocation, MirrorHistory, MirrorState,
    OpenMode, Pool, Result, SnapshotEntry, SnapshotKind, WriteOp,
};
use tokio::time::{Instant, sleep, timeout};

use self::plan::Plan;
use crate::confirmed::{CONFIRMED_KEY, is_confirmed};
use crate::mirror_guard::sync_point;
use crate::resumed::{WATCHED_KEY, forget_replayers, has_unwatched_restart};
use crate::resync::{RESYNC_KEY, mark_for_resync, resync_mark};
use crate::stamp::{STAMP_KEY, Stamp, is_awaited, stamp};

/// The header's attribute with the [`Record`]. Unlike metadata, it does not reach copies and clones.
const RECORD_XATTR: &str = "lus.promotion";
/// The header's attribute that is 1 if another tool may have promoted the image by force, and 0 after a new copy.
const FOREIGN_XATTR: &str = "lus.foreign_promotion";
/// The metadata key of an image that is served although LUS cannot tell how it was promoted. The value is the image's ID,
/// so that the mark does not apply to copies and clones.
pub const UNVERIFIED_KEY: &str = "lus_unverified";
/// A copy's first transfer begins within this time after its creation.
const FIRST_TRANSFER_US: u64 = 3_600_000_000;

/// The OSDs drop the watch of a killed client after 30 s.
const WATCH_TIMEOUT: Duration = Duration::from_secs(45);
const WATCH_POLL: Duration = Duration::from_millis(500);
/// How often a running promotion is checked for its result.
const RECORD_POLL: Duration = Duration::from_millis(100);

/// The known state of the data of a copy. Times are in microseconds since the Unix epoch, and `None` if unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataState {
    /// The other site has demoted its image, and every write has arrived.
    Complete,
    /// As `Complete`, unless rbd-mirror was killed during one of its last transfers.
    LikelyComplete,
    /// The data is from one moment, which is not earlier than this time.
    Consistent(Option<u64>),
    /// As `Consistent`, unless rbd-mirror was killed during one of its last transfers.
    Likely(Option<u64>),
    /// The data is partly from an unfinished transfer, and no earlier state exists.
    Mixed,
    /// The image was demoted here, and no transfer has been completed since.
    Outdated,
    /// Another tool has promoted the image, perhaps without the rollback. Or a journal's full copy may not have begun.
    Unknown,
}

impl DataState {
    /// The name in output and in the record.
    pub fn name(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::LikelyComplete => "likely-complete",
            Self::Consistent(_) => "consistent",
            Self::Likely(_) => "likely-consistent",
            Self::Mixed => "mixed",
            Self::Outdated => "outdated",
            Self::Unknown => "unknown",
        }
    }

    /// The time up to which the copy has every write.
    pub fn time_us(self) -> Option<u64> {
        match self {
            Self::Consistent(time_us) | Self::Likely(time_us) => time_us,
            Self::Complete | Self::LikelyComplete | Self::Mixed | Self::Outdated | Self::Unknown => None,
        }
    }

    /// Whether the other site's demotion has arrived, so that no rollback would gain anything.
    pub fn ends_at_demotion(self) -> bool {
        matches!(self, Self::Complete | Self::LikelyComplete)
    }

    /// Whether the data is certainly from one moment.
    pub fn is_certain(self) -> bool {
        matches!(self, Self::Complete | Self::Consistent(_))
    }
}

/// The state of a mirrored image at this site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The first copy or a resync has not ended, so the image cannot be promoted.
    Incomplete,
    /// The image is non-primary.
    Copy {
        /// The data that a promotion would leave.
        data: DataState,
        /// False if the other site's demotion is known to have arrived.
        may_need_force: bool,
    },
    /// The image is primary.
    Primary {
        /// The data at the time of the promotion.
        data: DataState,
        /// Whether LUS has promoted the image, and so has shown `data` to the administrator before.
        is_by_lus: bool,
    },
}

/// A promotion by LUS. Its text is `PHASE SNAPSHOT_ID STATE TIME STAMP_TIME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    is_done: bool,
    /// The newest complete transfer, and once the promotion is done, the snapshot that it has taken.
    snapshot_id: u64,
    data: DataState,
    /// The time in the other site's last stamp, or 0. Any later transfer replaces that stamp.
    stamp_us: u64,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = if self.is_done { "done" } else { "begun" };
        let Self { snapshot_id, data, stamp_us, .. } = self;
        write!(f, "{phase} {snapshot_id} {} {} {stamp_us}", data.name(), data.time_us().unwrap_or(0))
    }
}

impl Record {
    fn parse(text: &str) -> Option<Self> {
        let [phase, snapshot_id, name, time_us, stamp_us] =
            Vec::from_iter(text.split(' ')).try_into().ok()?;
        let time_us = Some(time_us.parse().ok()?).filter(|time_us| *time_us != 0);
        let states = [
            DataState::Complete,
            DataState::LikelyComplete,
            DataState::Consistent(time_us),
            DataState::Likely(time_us),
            DataState::Mixed,
            DataState::Outdated,
        ];
        let data = states.into_iter().find(|state| state.name() == name)?;
        Some(Self {
            is_done: phase == "done",
            snapshot_id: snapshot_id.parse().ok()?,
            data,
            stamp_us: stamp_us.parse().ok()?,
        })
    }
}

/// [Accepts](MirroredImage::accept) a primary that still has the stamp of another site, without a confirmation. Returns
/// whether the image has [`UNVERIFIED_KEY`].
///
/// # Errors
/// Any error from librbd or RADOS.
pub async fn record_arrival(pool: &Pool, image_id: &str) -> Result<bool> {
    let header = pool.image_header(image_id, &[STAMP_KEY, UNVERIFIED_KEY]).await?;
    let Some(stamp) = Stamp::of(&header).filter(|stamp| stamp.image_id != image_id) else {
        return Ok(header.metadata.get(UNVERIFIED_KEY).is_some_and(|id| id == image_id));
    };
    // A clone or a local copy inherits the stamp of its source.
    if pool.find_images(&[stamp.image_id]).await? != [ImageLocation::Gone] {
        return Ok(false);
    }
    let Some(image) = MirroredImage::read(pool, image_id).await? else {
        // The stamp must not count if mirroring is enabled later.
        return pool.set_image_metadata(image_id, STAMP_KEY, None).await.map(|()| false);
    };
    image.accept(false).await?;
    Ok(image.is_unverified())
}

/// Forgets how an image was promoted, before it gets a new global ID. Other sites copy that one without a resync.
pub(crate) async fn forget_promotion(pool: &Pool, image_id: &str) -> Result<()> {
    let op = WriteOp::new().assert_exists().setxattr(RECORD_XATTR, "none").setxattr(FOREIGN_XATTR, "0");
    pool.write(&Image::header_object_of(image_id), op).await.map(drop)
}

/// A mirrored image, as read at one moment.
pub struct MirroredImage {
    pool: Pool,
    id: String,
    global_id: String,
    header: ImageHeader,
    history: MirrorHistory,
    /// Set for a copy of snapshot-based mirroring that can be promoted.
    plan: Option<Plan>,
    state: CopyState,
}

impl MirroredImage {
    /// Reads an image of `pool`. Returns `None` if it is not mirrored.
    ///
    /// # Errors
    /// Any error from librbd or RADOS.
    pub async fn read(pool: &Pool, id: &str) -> Result<Option<Self>> {
        let Some(global_id) = pool.mirror_id(id).await? else { return Ok(None) };
        // The stamp comes last, so that it is at least as new as the snapshots.
        let (history, header) = (
            pool.mirror_history(id).await?,
            pool.image_header(id, &[STAMP_KEY, RESYNC_KEY, UNVERIFIED_KEY, CONFIRMED_KEY, WATCHED_KEY])
                .await?,
        );
        let mut image = Self {
            pool: pool.clone(),
            id: id.to_owned(),
            global_id,
            header,
            history,
            plan: None,
            state: CopyState::Incomplete,
        };
        image.state = match image.history.entries.iter().rev().find_map(|entry| entry.mirror) {
            Some(newest) if newest.is_primary && !newest.is_demotion => image.primary_state(),
            Some(_) => {
                let Some(mut plan) = image.make_plan().await? else { return Ok(Some(image)) };
                plan.data = image.doubt_after_restart(plan.data).await?;
                let data = image.plan.insert(plan).data;
                CopyState::Copy { data, may_need_force: !data.ends_at_demotion() }
            }
            None => image.journal_state().await?,
        };
        Ok(Some(image))
    }

    /// The image's state when it was read.
    pub fn state(&self) -> CopyState {
        self.state
    }

    /// Why the data that came from the other site may be wrong whatever [`Self::state`] says, as health reports it there.
    pub fn defect(&self) -> Option<String> {
        let mark = resync_mark(&self.header, &self.global_id);
        // A primary with its own mark is the good image, and so is a clone that was made here.
        let (mark, is_copied) = match self.state {
            CopyState::Incomplete => return None,
            CopyState::Copy { .. } => (mark, true),
            CopyState::Primary { data, is_by_lus } => (
                mark.filter(|mark| mark.image_id != self.id),
                is_by_lus || (data.is_certain() && !self.has_journal()),
            ),
        };
        let is_clone = is_copied && self.header.head_parent().is_some();
        mark.map(|mark| format!("it was copied after {} without a resync", mark.cause)).or_else(|| {
            is_clone.then(|| "it is the copy of a clone, and can lack its parent's data".to_owned())
        })
    }

    /// The snapshots of disk groups that the owner has taken while it held the image's I/O, and that have the data of their
    /// originals, also after a promotion. Oldest first.
    pub fn confirmed_snapshots(&self) -> Vec<&SnapshotEntry> {
        let (CopyState::Copy { data, .. } | CopyState::Primary { data, .. }) = self.state else {
            return Vec::new();
        };
        if matches!(data, DataState::Outdated | DataState::Unknown) || self.defect().is_some() {
            return Vec::new();
        }
        // A confirmation arrives after its snapshot's data, so it also holds if the copy is only likely to be consistent.
        let mut snapshots = plan::transferred_snapshots(&self.history.entries);
        snapshots.retain(|entry| is_confirmed(&self.header, &entry.name));
        snapshots
    }

    /// Whether another tool has promoted the image, so that it may mix the data of two points in time.
    pub fn is_unverified(&self) -> bool {
        self.state == CopyState::Primary { data: DataState::Unknown, is_by_lus: false }
    }

    /// Whether a promotion here may have been forced, and no other site has finished a transfer after a full copy since.
    pub(crate) fn may_await_resync(&self) -> bool {
        let is_marked = self.header.metadata.get(UNVERIFIED_KEY) == Some(&self.id);
        let may_be_forced = self.record().is_some_and(|record| !record.data.ends_at_demotion())
            || self.history.xattrs.get(FOREIGN_XATTR).map_or(is_marked, |value| value[..] == *b"1");
        let oldest = self.history.entries.iter().find(|entry| is_awaited(entry));
        let stamp = Stamp::of(&self.header).filter(|stamp| stamp.image_id == self.id);
        may_be_forced && stamp.zip(oldest).is_none_or(|(stamp, oldest)| oldest.id <= stamp.full_copy_id)
    }

    /// Takes over a primary that has come from another site, by replacing that site's stamp. librbd will remove the
    /// snapshots that show how it was promoted, so an unverified image gets [`UNVERIFIED_KEY`]. A confirmation removes that.
    ///
    /// # Errors
    /// Any error from librbd or RADOS.
    pub async fn accept(&self, is_confirmed: bool) -> Result<()> {
        if !matches!(self.state, CopyState::Primary { .. }) {
            return Ok(());
        }
        let has_arrived = self.foreign_stamp().is_some();
        if has_arrived {
            forget_replayers(&self.pool, &self.id).await?;
        }
        if is_confirmed && self.header.metadata.contains_key(UNVERIFIED_KEY) {
            self.pool.set_image_metadata(&self.id, UNVERIFIED_KEY, None).await?;
        } else if !is_confirmed && has_arrived && self.is_unverified() {
            tracing::warn!("the image was promoted without lus map promote, and may have half of a transfer");
            self.pool.set_image_metadata(&self.id, UNVERIFIED_KEY, Some(&self.id)).await?;
        }
        match self.state {
            _ if !has_arrived => Ok(()),
            CopyState::Primary { data, is_by_lus: false } if data != DataState::Complete => {
                let op = WriteOp::new().assert_exists().setxattr(FOREIGN_XATTR, "1");
                self.pool.write(&Image::header_object_of(&self.id), op).await?;
                Stamp::before_full_copy(&self.id).store(&self.pool).await
            }
            _ => stamp(&self.pool, &self.id).await,
        }
    }

    /// Whether a daemon of another site has served the image, or the one from which it was cloned, during a snapshot.
    pub fn was_served_elsewhere(&self) -> bool {
        self.foreign_stamp().is_some()
    }

    /// Whether the image has journal-based mirroring.
    pub fn has_journal(&self) -> bool {
        self.header.features.contains(Features::JOURNALING)
            && self.history.entries.iter().all(|entry| entry.mirror.is_none())
    }

    fn record(&self) -> Option<Record> {
        Record::parse(str::from_utf8(self.history.xattrs.get(RECORD_XATTR)?).ok()?)
    }

    /// The stamp, unless it is left from a time when this image was the primary.
    fn foreign_stamp(&self) -> Option<Stamp> {
        Stamp::of(&self.header).filter(|stamp| stamp.image_id != self.id)
    }

    fn stamp_us(&self) -> u64 {
        self.foreign_stamp().map_or(0, |stamp| stamp.time_us)
    }

    fn primary_state(&self) -> CopyState {
        let entries = &self.history.entries;
        let foreign = |data| CopyState::Primary { data, is_by_lus: false };
        if let Some(record) = self.record() {
            let has_snapshot = entries.iter().any(|entry| entry.id == record.snapshot_id);
            let mut since =
                entries.iter().filter(|entry| entry.id > record.snapshot_id).filter_map(|entry| entry.mirror);
            // The record is from an earlier promotion if the image has been a copy since.
            let is_current = (has_snapshot || (record.stamp_us != 0 && record.stamp_us == self.stamp_us()))
                && since.all(|mirror| mirror.is_primary && !mirror.is_demotion);
            if record.is_done && is_current {
                return CopyState::Primary { data: record.data, is_by_lus: true };
            }
            if !record.is_done && has_snapshot {
                return foreign(DataState::Unknown);
            }
        }
        foreign(plan::after_foreign_promotion(entries, self.foreign_stamp().as_ref()))
    }

    /// Journal-based mirroring replays the writes in their order, so a copy is consistent once its full copy has ended.
    async fn journal_state(&self) -> Result<CopyState> {
        if !self.has_journal() {
            return Ok(CopyState::Incomplete);
        }
        let image = Image::open_by_id(&self.pool, &self.id, OpenMode::ReadOnly).await?;
        let state = image.mirror_state().await;
        image.close().await?;
        let is_copying = sync_point(&self.history.entries).is_some();
        // rbd-mirror creates the image long before its full copy gets a turn, and a sync point.
        let mut has_data = !self.header.features.contains(Features::OBJECT_MAP);
        self.pool.scan_object_map(&self.id, u64::MAX, |_| has_data = true).await?;
        let data = if has_data && !is_copying { DataState::Consistent(None) } else { DataState::Unknown };
        Ok(match state? {
            MirrorState::Primary => CopyState::Primary { data, is_by_lus: false },
            _ if is_copying => CopyState::Incomplete,
            _ => CopyState::Copy { data, may_need_force: true },
        })
    }

    async fn make_plan(&self) -> Result<Option<Plan>> {
        let entries = &self.history.entries;
        if let Some(plan) = plan::after_pruning(entries, self.foreign_stamp().as_ref()) {
            // The orphans may also be those of an interrupted attempt, which knew more.
            let begun = self.record().filter(|record| !record.is_done && record.stamp_us == self.stamp_us());
            return Ok(Some(Plan { data: begun.map_or(plan.data, |record| record.data), ..plan }));
        }
        let Some(at) = plan::base(entries) else { return Ok(None) };
        // An interrupted attempt has made its edits, so its result can no longer be derived from the snapshots.
        let begun = self.record().filter(|record| !record.is_done && record.snapshot_id == entries[at].id);
        let is_edited =
            entries[at + 1..].iter().all(|entry| entry.mirror.is_some_and(|it| it.source_id.is_none()));
        let begun = begun.filter(|_| is_edited);
        let is_full_copy =
            begun.is_none() && plan::is_unfinished(&entries[at + 1..]) && self.may_be_full_copy(at).await?;
        let mut plan = plan::plan(entries, at, self.foreign_stamp().as_ref(), is_full_copy);
        // A restarted rbd-mirror removes the snapshot of a transfer that shows no progress, but may have written objects.
        // rbd-mirror then takes that transfer's user snapshots again, before the mirror snapshot.
        let newest = entries.iter().rfind(|entry| entry.mirror.is_some()).map_or(0, |entry| entry.id);
        // The mark of a first copy that a snapshot has spoiled arrives only with a later stamp.
        let is_unchecked = entries[..at].iter().any(|entry| entry.kind == SnapshotKind::User)
            && self.foreign_stamp().is_none_or(|stamp| !stamp.follows_first_copy());
        if let DataState::Consistent(time_us) = plan.data
            && (is_unchecked || self.pool.snapshot_sequence(&self.id).await? > newest)
        {
            plan.data = DataState::Likely(time_us);
        }
        Ok(Some(Plan { data: begun.map_or(plan.data, |record| record.data), ..plan }))
    }

    /// Lowers the verdict on a disk's copy if rbd-mirror may have [resumed](crate::resumed) a transfer unseen.
    async fn doubt_after_restart(&self, data: DataState) -> Result<DataState> {
        let is_doubtful = data.is_certain()
            && self.was_served_elsewhere()
            && has_unwatched_restart(&self.pool, &self.id, &self.global_id, &self.header).await?;
        Ok(match data {
            DataState::Complete if is_doubtful => DataState::LikelyComplete,
            DataState::Consistent(time_us) if is_doubtful => DataState::Likely(time_us),
            _ => data,
        })
    }

    async fn may_be_full_copy(&self, at: usize) -> Result<bool> {
        let base = &self.history.entries[at];
        let created_us = self.pool.image_created_us(&self.id).await?;
        if created_us.is_some_and(|created_us| base.created_us > created_us + FIRST_TRANSFER_US) {
            return Ok(false);
        }
        Ok(!self.pool.snapshot_lists_objects(&self.id, base.id).await?)
    }

    /// Promotes a [`CopyState::Copy`], or finishes an interrupted promotion of a primary.
    ///
    /// # Errors
    /// EBUSY without `force`, unless the other site's demotion has arrived; with it, if another client keeps the image open.
    /// Any other error from librbd or RADOS.
    pub async fn promote(self, force: bool) -> Result<()> {
        if let CopyState::Primary { .. } = self.state {
            if self.header.features.contains(Features::NON_PRIMARY) {
                self.pool.clear_non_primary_feature(&self.id).await?;
            }
            return Ok(());
        }
        let plan = self.plan.as_ref();
        let force = force && plan.is_none_or(|plan| !plan.data.ends_at_demotion());
        let image = Image::open_by_id(&self.pool, &self.id, OpenMode::ReadWrite).await?;
        let promoted = async {
            let Some(plan) = plan else { return image.promote(force).await };
            if force {
                self.until_sole_client().await?;
                self.edit(plan).await?;
            }
            // librbd spends seconds on removing old snapshots after the decisive step, and the command may be interrupted then.
            let (mut promoting, mut is_recorded) = (pin!(image.promote(force)), false);
            loop {
                let ended = timeout(RECORD_POLL, &mut promoting).await;
                is_recorded = is_recorded || self.record_result(plan.data, force).await?;
                if let Ok(promoted) = ended {
                    return promoted;
                }
            }
        };
        let promoted = promoted.await;
        promoted.and(image.close().await)
    }

    /// Waits until the caller's handle has the only watch on the image. Two forced promotions at once would undo each other.
    async fn until_sole_client(&self) -> Result<()> {
        let (object, deadline) = (Image::header_object_of(&self.id), Instant::now() + WATCH_TIMEOUT);
        while self.pool.list_watchers(&object).await?.len() > 1 {
            if Instant::now() >= deadline {
                return Err(Error::Os { op: "promote", object, errno: Errno::EBUSY });
            }
            sleep(WATCH_POLL).await;
        }
        Ok(())
    }

    async fn edit(&self, plan: &Plan) -> Result<()> {
        if plan.rolls_back {
            // An attempt of another tool may have replaced the image's map by the snapshot's already.
            let is_orphan = |entry: &SnapshotEntry| {
                entry.mirror.is_some_and(|it| !it.is_primary && it.source_id.is_none())
            };
            let is_own =
                self.record().is_some_and(|record| !record.is_done && record.snapshot_id == plan.base_id);
            let was_attempted =
                !is_own && self.history.entries.iter().any(|it| it.id > plan.base_id && is_orphan(it));
            self.pool.extend_snapshot_map(&self.id, plan.base_id, was_attempted).await?;
        }
        let mut edits = plan.edits.clone();
        if plan.adds_orphan {
            let data_pool = self.header.data_pool_id.unwrap_or(self.pool.id());
            let data_pool = self.pool.cluster().pool_by_id(data_pool, Some(self.pool.namespace())).await?;
            edits.push(HistoryEdit::AddOrphan(data_pool.allocate_snapshot_id().await?));
        }
        let record =
            Record { is_done: false, snapshot_id: plan.base_id, data: plan.data, stamp_us: self.stamp_us() };
        self.pool.edit_mirror_history(&self.history, &edits, (RECORD_XATTR, record.to_string())).await?;
        // librbd stores the image's state with each transfer, and does not look for that object when it removes an orphan.
        for edit in edits {
            if let HistoryEdit::Orphan { id, .. } = edit {
                let _ = self
                    .pool
                    .write(&format!("rbd_mirror_snapshot.{}.{id}.0", self.id), WriteOp::new().remove())
                    .await;
            }
        }
        Ok(())
    }

    /// Records the promotion if librbd has taken its primary snapshot, which follows the rollback. Returns whether it has.
    async fn record_result(&self, data: DataState, was_forced: bool) -> Result<bool> {
        let entries = self.pool.snapshot_entries(&self.id).await?;
        let newest_before = self.history.entries.last().map_or(0, |entry| entry.id);
        let is_new_primary =
            |entry: &&SnapshotEntry| entry.id > newest_before && entry.mirror.is_some_and(|it| it.is_primary);
        let Some(taken) = entries.iter().find(is_new_primary) else { return Ok(false) };
        forget_replayers(&self.pool, &self.id).await?;
        // The other site keeps its image without a resync, so a skipped object would stay different there.
        if data == DataState::LikelyComplete {
            mark_for_resync(&self.pool, &self.id, "a switchover with a restart of rbd-mirror").await?;
        }
        let record = Record { is_done: true, snapshot_id: taken.id, data, stamp_us: self.stamp_us() };
        let op = WriteOp::new().assert_exists().setxattr(RECORD_XATTR, record.to_string());
        self.pool.write(&Image::header_object_of(&self.id), op).await?;
        if was_forced {
            Stamp::before_full_copy(&self.id).store(&self.pool).await?;
        }
        Ok(true)
    }
}

#[cfg(test)]
pub(crate) mod tests;
