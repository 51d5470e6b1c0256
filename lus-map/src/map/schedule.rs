//! The map's snapshot schedules: queries and the stored form.

use prost::Message;

use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::{Entity, message, name, pb};
use crate::model::schedule::{KEEP_MAX, Schedule, ScheduleKey, SnapshotScope};
use crate::value::id::LuId;
use crate::value::interval::Interval;
use crate::value::time::Timestamp;

impl LusMap {
    /// All schedules: first those of groups, and for each disk or group by interval.
    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        self.schedules.iter().map(|(_, schedule)| &***schedule)
    }

    /// Looks up a schedule.
    pub fn schedule(&self, key: &ScheduleKey) -> Option<&Schedule> {
        self.schedules.get(key).map(|schedule| &***schedule)
    }

    /// The schedules of one disk or group.
    pub fn schedules_of<'a, 'k>(
        &'a self,
        scope: &'k SnapshotScope,
    ) -> impl Iterator<Item = &'a Schedule> + use<'a, 'k> {
        self.schedules
            .iter_from(move |key| key.scope < *scope)
            .take_while(move |(key, _)| key.scope == *scope)
            .map(|(_, schedule)| &***schedule)
    }

    /// Whether `schedule` has nothing to snapshot: its group is empty, or its disk is in the trash.
    pub fn is_paused(&self, schedule: &Schedule) -> bool {
        let members = self.members_of(&schedule.scope).unwrap_or_default();
        members.iter().filter_map(|id| self.lu(id)).all(|lu| lu.trashed.is_some())
    }

    /// The scopes whose snapshots include `lu`: the LU itself, and its disk group.
    pub fn scopes_of(&self, lu: &LuId) -> Vec<SnapshotScope> {
        let group = self.disk_group_of(lu).map(|group| SnapshotScope::Group(group.name.clone()));
        std::iter::once(SnapshotScope::Lu(*lu)).chain(group).collect()
    }

    /// The LUs that a snapshot of `scope` would include now, or `None` if the disk or group does not exist.
    pub fn members_of(&self, scope: &SnapshotScope) -> Option<Vec<LuId>> {
        match scope {
            SnapshotScope::Group(name) => Some(self.disk_group(name)?.members.clone()),
            SnapshotScope::Lu(id) => Some(vec![self.lu(id)?.id]),
        }
    }

    /// Describes `scope` in a message: `disk group db` or `logical unit rbd/web1`.
    pub fn describe_scope(&self, scope: &SnapshotScope) -> String {
        match scope {
            SnapshotScope::Group(name) => format!("disk group {name}"),
            SnapshotScope::Lu(id) => format!("logical unit {}", self.lu_name(id)),
        }
    }

    /// Names a schedule, as at the start of a health report.
    pub fn describe_schedule(&self, schedule: &Schedule) -> String {
        format!("the schedule of {} (every {})", self.describe_scope(&schedule.scope), schedule.every)
    }

    /// The arguments that select `scope` in a `lus lu schedule` command, quoted for a shell.
    pub fn scope_arguments(&self, scope: &SnapshotScope) -> String {
        match scope {
            SnapshotScope::Group(name) => crate::command!("--group {}", name),
            SnapshotScope::Lu(id) => crate::command!("{}", self.lu_name(id)),
        }
    }

    /// The name of an LU for a message, or its ID if the LU is not in the map.
    pub fn lu_name(&self, id: &LuId) -> String {
        self.lu(id).map_or_else(|| id.to_string(), |lu| lu.name().to_string())
    }
}

impl Entity for Schedule {
    fn omap_key(&self) -> Key {
        Key::Schedule(self.key())
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::Schedule {
            min_writer: self.min_writer,
            scope: self.scope.to_string(),
            every_s: self.every.seconds(),
            keep: self.keep,
            created_us: self.created.0,
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let schedule: pb::Schedule = message(raw)?;
        if !(1..=KEEP_MAX).contains(&schedule.keep) {
            return Err("the number of snapshots to keep is out of range".to_owned());
        }
        Ok(Self {
            min_writer: schedule.min_writer,
            scope: name(&schedule.scope)?,
            every: Interval::from_seconds(schedule.every_s).ok_or("the interval is out of range")?,
            keep: schedule.keep,
            created: Timestamp(schedule.created_us),
        })
    }
}
