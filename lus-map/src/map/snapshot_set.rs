//! Snapshot sets: the snapshots of a disk group, and the scheduled snapshots of one disk.
//!
//! A set is one RBD snapshot of each member. Sets describe images and not configuration, so they are kept in their own
//! RADOS object, and a restore of the map does not change them.

use prost::Message;
use serde::Serialize;

use crate::map::LusMap;
use crate::map::disk_group::decode_members;
use crate::map::wire::{message, name, pb};
use crate::model::disk_group::SNAPSHOT_WRITER;
use crate::model::schedule::{Schedule, SnapshotScope};
use crate::value::id::LuId;
use crate::value::interval::Interval;
use crate::value::time::Timestamp;

/// Name of the RADOS object whose omap lists the snapshot sets.
pub const SNAPSHOTS_OBJECT: &str = "lus_snapshots";
/// Prefix of the keys of sets that are being created or removed.
pub const PENDING_PREFIX: &str = "pending.";
/// Maximum length of a set's name in bytes.
pub const SET_NAME_BYTES_MAX: usize = 128;
/// The bits of a set's ID.
pub const SET_ID_MASK: u64 = (1 << 48) - 1;

/// The lifecycle state of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SetState {
    /// The members' snapshots are being taken, and may be missing or inconsistent.
    Creating,
    /// Every member has its snapshot, and together they are crash-consistent.
    Complete,
    /// The attempt has failed, or the set is being removed. Some members may still have their snapshot.
    Removing,
}

/// One snapshot of a disk group, or one scheduled snapshot of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSet {
    /// The disk or group.
    pub scope: SnapshotScope,
    /// The name, unique among the complete sets of the scope.
    pub name: String,
    /// A random number within [`SET_ID_MASK`] that identifies the attempt.
    pub id: u64,
    /// The lifecycle state.
    pub state: SetState,
    /// The LUs that have a snapshot in this set, sorted by ID.
    pub members: Vec<LuId>,
    /// When the attempt began.
    pub created: Timestamp,
    /// Orders the sets of one scope, independently of clocks.
    pub sequence: u64,
    /// The interval and creation time of the schedule that took the snapshot. `None` if an administrator did.
    pub schedule: Option<(Interval, Timestamp)>,
    /// The creation time of the group, which tells it from other groups of that name. Version 0.3 did not record it.
    pub group_created: Option<Timestamp>,
}

/// Whether `text` can be the name of a set: 1 to [`SET_NAME_BYTES_MAX`] bytes without `/`, `@` or control characters.
pub fn is_set_name(text: &str) -> bool {
    (1..=SET_NAME_BYTES_MAX).contains(&text.len())
        && !text.contains(|c: char| c == '/' || c == '@' || c.is_control())
}

/// The prefix of the keys of the complete sets of `scope`.
pub fn complete_prefix(scope: &SnapshotScope) -> String {
    format!("set.{scope}/")
}

/// The [pending key](SnapshotSet::pending_key) of the set that an RBD snapshot with this name would belong to.
pub fn pending_key_of(image_snapshot: &str) -> Option<String> {
    image_snapshot.rsplit_once('.').map(|(_, id)| format!("{PENDING_PREFIX}{id}"))
}

impl SnapshotSet {
    /// The name of each member's RBD snapshot. The ID makes the name unique, so that removing a set or cleaning up a
    /// failed attempt cannot hit a snapshot that somebody else took.
    pub fn image_snapshot(&self) -> String {
        match &self.scope {
            SnapshotScope::Group(group) => format!("{group}.{}.{:012x}", self.name, self.id),
            SnapshotScope::Lu(_) => format!("{}.{:012x}", self.name, self.id),
        }
    }

    /// The omap key of the set in the state [`SetState::Complete`].
    pub fn complete_key(&self) -> String {
        complete_prefix(&self.scope) + &self.name
    }

    /// The omap key of the set in the other states.
    pub fn pending_key(&self) -> String {
        format!("{PENDING_PREFIX}{:012x}", self.id)
    }

    /// Whether the set's group is not in `map`, even if another group has its name. The members' snapshots then count
    /// as ordinary ones.
    pub fn is_orphaned(&self, map: &LusMap) -> bool {
        let SnapshotScope::Group(name) = &self.scope else { return false };
        map.disk_group(name).is_none_or(|group| match self.group_created {
            Some(created) => created != group.created,
            None => self.created < group.created && !map.schedules_of(&self.scope).any(|it| self.is_of(it)),
        })
    }

    /// Whether `schedule` took this snapshot.
    pub fn is_of(&self, schedule: &Schedule) -> bool {
        self.scope == schedule.scope && self.schedule == Some((schedule.every, schedule.created))
    }

    /// Serializes the set for storage.
    pub fn encode(&self) -> Vec<u8> {
        let state = match self.state {
            SetState::Creating => pb::snapshot_set::State::Creating,
            SetState::Complete => pb::snapshot_set::State::Complete,
            SetState::Removing => pb::snapshot_set::State::Removing,
        };
        pb::SnapshotSet {
            min_writer: SNAPSHOT_WRITER,
            scope: self.scope.to_string(),
            name: self.name.clone(),
            id: self.id,
            state: state.into(),
            members: self.members.iter().map(|id| id.0.as_bytes().to_vec()).collect(),
            created_us: self.created.0,
            sequence: self.sequence,
            schedule_every_s: self.schedule.map_or(0, |(every, _)| every.seconds()),
            schedule_created_us: self.schedule.map_or(0, |(_, created)| created.0),
            group_created_us: self.group_created.map(|created| created.0),
        }
        .encode_to_vec()
    }

    /// Decodes the set stored under `key`. Returns `None` for a value that is damaged or that only a newer version may
    /// change. Such a set is left alone, and so are its snapshots.
    pub fn decode(key: &str, raw: &[u8]) -> Option<Self> {
        let stored: pb::SnapshotSet = message(raw).ok()?;
        let state = match stored.state() {
            pb::snapshot_set::State::Creating => SetState::Creating,
            pb::snapshot_set::State::Complete => SetState::Complete,
            pb::snapshot_set::State::Removing => SetState::Removing,
            pb::snapshot_set::State::Unspecified => return None,
        };
        let set = Self {
            scope: name(&stored.scope).ok()?,
            name: Some(stored.name).filter(|name| is_set_name(name))?,
            id: stored.id,
            state,
            members: decode_members(&stored.members).ok()?,
            created: Timestamp(stored.created_us),
            sequence: stored.sequence,
            schedule: Interval::from_seconds(stored.schedule_every_s)
                .map(|every| (every, Timestamp(stored.schedule_created_us))),
            group_created: stored.group_created_us.map(Timestamp),
        };
        let own_key = if state == SetState::Complete { set.complete_key() } else { set.pending_key() };
        (stored.min_writer <= crate::WRITER && own_key == key).then_some(set)
    }
}

impl Schedule {
    /// The time of this schedule's newest snapshot among `sets`, which must be sorted oldest first.
    pub fn last(&self, sets: &[SnapshotSet]) -> Option<Timestamp> {
        sets.iter().rfind(|set| set.is_of(self)).map(|set| set.created)
    }

    /// Recognizes the name of an RBD snapshot that this schedule has taken, perhaps at another site. The set has no members
    /// and no sequence number yet.
    pub fn recognize(&self, map: &LusMap, image_snapshot: &str) -> Option<SnapshotSet> {
        let (rest, id) = image_snapshot.rsplit_once('.')?;
        let created = Timestamp::from_compact(rest.rsplit_once('-')?.1)?;
        let set = SnapshotSet {
            scope: self.scope.clone(),
            name: self.snapshot_name(created),
            id: u64::from_str_radix(id, 16).ok().filter(|id| *id <= SET_ID_MASK)?,
            state: SetState::Complete,
            members: Vec::new(),
            created,
            sequence: 0,
            schedule: Some((self.every, self.created)),
            group_created: match &self.scope {
                SnapshotScope::Group(name) => Some(map.disk_group(name)?.created),
                SnapshotScope::Lu(_) => None,
            },
        };
        // An earlier schedule with the same interval has left its snapshots to the administrator.
        let is_own = created.0 / 1_000_000 >= self.created.0 / 1_000_000;
        (is_own && set.image_snapshot() == image_snapshot).then_some(set)
    }

    /// This schedule's snapshots among `sets` that are older than the ones it keeps. `sets` must be sorted oldest first.
    pub fn expired<'a>(&self, sets: &'a [SnapshotSet]) -> Vec<&'a SnapshotSet> {
        let mut own: Vec<_> = sets.iter().filter(|set| set.is_of(self)).collect();
        own.truncate(own.len().saturating_sub(self.keep as usize));
        own
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn schedule(every: &str, created: u64) -> Schedule {
        let scope = "group:db".parse().unwrap();
        Schedule { min_writer: 7, scope, every: every.parse().unwrap(), keep: 2, created: Timestamp(created) }
    }

    #[test]
    fn schedule_recognizes_only_the_names_that_it_gives() {
        let origin = crate::Origin::new(Uuid::from_u128(1), Timestamp(1), "test");
        let map = LusMap::create(&crate::change::create(Uuid::from_u128(1), &origin)).unwrap();
        let scope = SnapshotScope::Lu(LuId(Uuid::from_u128(2)));
        let hourly = Schedule { scope, ..schedule("1h", 60_500_000) };
        let own = hourly.recognize(&map, "auto-1h-19700101T000100Z.00000000002a").unwrap();
        assert!(own.is_of(&hourly) && own.id == 42 && own.created == Timestamp(60_000_000));
        for name in [
            "auto-1h-19700101T000059Z.00000000002a",
            "auto-1d-19700101T000100Z.00000000002a",
            "db.auto-1h-19700101T000100Z.00000000002a",
            "auto-1h-19700101T000100Z.2a",
            "auto-1h-19700101T000100Z",
        ] {
            assert_eq!(hourly.recognize(&map, name), None, "{name}");
        }
    }

    fn set(sequence: u64, by: Option<&Schedule>) -> SnapshotSet {
        SnapshotSet {
            scope: "group:db".parse().unwrap(),
            name: format!("s{sequence}"),
            id: sequence,
            state: SetState::Complete,
            members: vec![LuId(Uuid::from_u128(1)), LuId(Uuid::from_u128(2))],
            created: Timestamp(sequence),
            sequence,
            schedule: by.map(|schedule| (schedule.every, schedule.created)),
            group_created: None,
        }
    }

    #[test]
    fn a_schedule_expires_only_its_own_snapshots() {
        let (own, daily, earlier) = (schedule("1h", 5), schedule("1d", 5), schedule("1h", 4));
        let takers =
            [None, Some(&earlier), Some(&daily), Some(&own), Some(&own), None, Some(&own), Some(&daily)];
        let sets: Vec<_> = (0..).zip(takers).map(|(sequence, by)| set(sequence, by)).collect();
        assert_eq!(own.expired(&sets), [&sets[3]]);
        assert_eq!(own.last(&sets), Some(Timestamp(6)));
        assert!(daily.expired(&sets).is_empty());
    }

    #[test]
    fn complete_snapshot_set_decodes_under_its_omap_key_but_not_under_the_key_for_a_pending_set() {
        let set = set(0xab, Some(&schedule("1h", 5)));
        assert_eq!(set.image_snapshot(), "db.s171.0000000000ab");
        assert_eq!(SnapshotSet::decode("set.group:db/s171", &set.encode()), Some(set.clone()));
        assert_eq!(SnapshotSet::decode(&set.pending_key(), &set.encode()), None);
    }

    proptest::proptest! {
        #![proptest_config(crate::testing::seeded(512))]

        #[test]
        fn damaged_snapshot_set_never_decodes_to_a_set_with_another_key(at: proptest::sample::Index, byte: u8) {
            let (key, mut raw) = (set(7, None).complete_key(), set(7, None).encode());
            *at.get_mut(&mut raw) = byte;
            assert!(SnapshotSet::decode(&key, &raw).is_none_or(|set| set.complete_key() == key));
        }
    }
}
