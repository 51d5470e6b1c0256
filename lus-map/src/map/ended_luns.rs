//! The evidence that a LUN mapping has ended, which outlives the map.
//!
//! A backup can have a mapping whose number has led to another disk since. So the end of a mapping is noted in the header of
//! its image before the map loses it, and a restore after a loss withholds each mapping whose note is newer than the backup.
//! If the note cannot be written, the number is [held](crate::Unmapped::held), and its reuse writes the note first.
//!
//! A note that is wrong, as after a change that has not committed, only makes a restore withhold too much.

use std::fmt;

use crate::increment::{Increment, KeyChange};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
use crate::model::{Backend, LunMapping};
use crate::value::id::{Epoch, Iqn, LuId, Lun};
use crate::value::time::Timestamp;

/// The prefix of the notes' omap keys in an image's header. librbd copies none of them to a clone, a copy or a mirror.
pub const NOTE_PREFIX: &str = "lus_unmapped/";

/// The value of a note: the first map without the mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndNote {
    /// When that map was created or restored. The epochs of a map that is created from scratch start again.
    created: Timestamp,
    epoch: Epoch,
}

impl EndNote {
    /// The omap key of the note for `mapping`.
    pub fn key(mapping: &LunMapping) -> String {
        let host = mapping.host.as_ref().map_or("", |host| host.as_str());
        format!("{NOTE_PREFIX}{}/{}/{host}", mapping.target, mapping.lun)
    }

    /// The note for the mappings that `map` is the first to lack.
    pub fn of(map: &LusMap) -> Self {
        Self { created: map.meta().created, epoch: map.epoch() }
    }

    /// Parses a note.
    pub fn parse(raw: &[u8]) -> Option<Self> {
        let mut numbers = str::from_utf8(raw).ok()?.split(' ').map(|word| word.parse().ok());
        Some(Self { created: Timestamp(numbers.next()??), epoch: Epoch(numbers.next()??) })
    }

    /// Whether this note is from a later epoch of the same map than `other`, so that `other` must not replace it.
    pub fn follows(self, other: Self) -> bool {
        self.created == other.created && self.epoch > other.epoch
    }

    /// Whether the mapping may have ended after the map `backup` was current.
    pub fn may_be_newer_than(self, backup: &LusMap) -> bool {
        self.epoch > backup.epoch() || self.created > backup.meta().created
    }

    /// Whether the note is newer than the last loss that `map` has followed.
    pub fn is_from_after_loss_of(self, map: &LusMap) -> bool {
        self.created >= map.meta().lost_before
    }
}

impl fmt::Display for EndNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.created.0, self.epoch.0)
    }
}

/// The notes that change when one map follows another.
#[derive(Debug, Default)]
pub struct NoteChanges {
    /// The mappings and held numbers of the old map whose images need a note.
    pub ended: Vec<LunMapping>,
    /// The mappings of the new map that make a note obsolete.
    pub begun: Vec<LunMapping>,
    /// The mappings of the new map whose disks have got another image.
    pub moved: Vec<LunMapping>,
}

impl NoteChanges {
    /// Compares two maps. A map that is not enabled has the image IDs of another cluster, so none of its images is named.
    pub fn between(before: &LusMap, after: &LusMap) -> Self {
        let (diff, mut changes) = (before.diff(after), Self::default());
        for key in diff.luns.keys() {
            let live = |map: &LusMap| {
                map.luns.get(key).filter(|it| it.gone.is_none()).map(|it| LunMapping::clone(it))
            };
            let (old, new) = (live(before), live(after));
            if old.as_ref().map(|it| it.lu) != new.as_ref().map(|it| it.lu) {
                changes.ended.extend(old);
                changes.begun.extend(new);
            }
        }
        // Earlier backups name the image that an LU leaves, which will not get the notes of later changes.
        for (lu, ..) in diff.lus.changed.iter().filter(|(lu, ..)| image_id(before, lu) != image_id(after, lu))
        {
            changes.ended.extend(before.all_luns().filter(|it| it.lu == *lu).cloned());
            changes
                .moved
                .extend(after.all_luns().filter(|it| it.lu == *lu && after.meta().is_enabled()).cloned());
        }
        if !changes.begun.is_empty() || !diff.lus.removed.is_empty() {
            // A held number needs its note when it is first reused, and before the map forgets its entry or its image.
            let is_due = |it: &&LunMapping| {
                after.lu(&it.lu).is_none()
                    || after.luns.get(&it.key()).is_none()
                    || (after.reuses_number_of(it) && !before.reuses_number_of(it))
            };
            changes
                .ended
                .extend(before.all_quarantined_luns().filter(|it| it.is_held()).filter(is_due).cloned());
        }
        changes.ended.retain(|it| before.meta().is_enabled() && image_id(before, &it.lu).is_some());
        changes.begun.retain(|it| after.meta().is_enabled() && image_id(after, &it.lu).is_some());
        changes
    }

    /// The mappings that need a [note of their beginning](crate::begun_luns). The former pool of a disk may be removed.
    pub fn begun_or_moved(&self) -> Vec<&LunMapping> {
        self.begun.iter().chain(&self.moved).collect()
    }
}

fn image_id<'a>(map: &'a LusMap, lu: &LuId) -> Option<&'a str> {
    match &map.lu(lu)?.backend {
        Backend::Rbd { image_id, .. } => Some(image_id),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }
}

impl LusMap {
    /// The mappings that give the number of `old`, an entry of any map, to at least one of its hosts.
    pub fn overlapping_luns<'a>(&'a self, old: &'a LunMapping) -> impl Iterator<Item = &'a LunMapping> {
        self.luns_under(&old.target, old.lun, old.host.as_ref())
    }

    /// The mappings that give a number to `host`, or to any host if that is `None`.
    pub(crate) fn luns_under<'a>(
        &'a self,
        target: &'a Iqn,
        lun: Lun,
        host: Option<&'a Iqn>,
    ) -> impl Iterator<Item = &'a LunMapping> {
        self.luns
            .iter_from(move |key| (&key.target, key.lun) < (target, lun))
            .take_while(move |(key, _)| (&key.target, key.lun) == (target, lun))
            .map(|(_, mapping)| &***mapping)
            .filter(move |it| it.gone.is_none() && it.overlaps(host))
    }

    /// Whether a host of `old`, an entry of an earlier map, has another disk under its number.
    pub fn reuses_number_of(&self, old: &LunMapping) -> bool {
        self.overlapping_luns(old).any(|new| new.lu != old.lu)
    }
}

impl Increment {
    /// Holds the number of `mapping`, if this change of `before` ends that mapping.
    pub fn hold_number(&mut self, before: &LusMap, mapping: &LunMapping) {
        let is_unmapped = |raw: &Vec<u8>| LunMapping::from_bytes(raw).is_ok_and(|it| it.gone.is_some());
        let key = Key::Lun(mapping.key());
        if let Some(KeyChange { new, .. }) = self.changes.iter_mut().find(|change| change.key == key)
            && new.as_ref().is_none_or(is_unmapped)
        {
            // Unlike in a quarantine, the entry of a reused number keeps its LU, whose image still needs the note.
            *new = Some(LunMapping { lu: mapping.lu, ..mapping.to_held(before) }.to_bytes());
        }
    }
}
