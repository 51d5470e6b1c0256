//! The settings of a disk: its properties that an administrator can change at any time, unlike its identity.
//!
//! Code that stores, copies or compares the settings names every field, without `..`. A new field of [`Lu`] or of
//! [`DiskSettings`] therefore does not compile until each of those places handles it.

use crate::change::location::{self, LocationScope};
use crate::change::{Change, Refusal, schedule, together};
use crate::increment::Origin;
use crate::limits::Limits;
use crate::map::LusMap;
use crate::model::Lu;
use crate::model::schedule::SnapshotScope;
use crate::value::id::{DaemonId, LuId, LuName};
use crate::value::interval::Interval;
use crate::value::location::Location;

type Intent<'a> = dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal> + 'a;

/// The settings of a disk. The default is that of a new disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskSettings {
    /// Whether the LU rejects writes.
    pub read_only: bool,
    /// The QoS limits.
    pub limits: Limits,
    /// Whether writes of zeroes leave unallocated ranges unallocated.
    pub detect_zeroes: bool,
    /// The interval of each snapshot schedule, and the number of snapshots that it keeps.
    pub schedules: Vec<(Interval, u32)>,
    /// The preferred location.
    pub location: Option<Location>,
    /// The daemon that the LU is pinned to.
    pub pin: Option<DaemonId>,
}

impl DiskSettings {
    /// The present settings of `lu`.
    pub fn of(map: &LusMap, lu: &Lu) -> Self {
        #[rustfmt::skip]
        let Lu {
            id, read_only, limits, detect_zeroes, ref location,
            min_writer: _, backend: _, block_size: _, physical_block_size: _, wwn: _, designators: _, uuid: _,
            serial: _, vendor: _, product: _, created: _, pool_id: _, former_names: _, released: _, trashed: _,
            migration: _, operations: _, suspect: _,
        } = *lu;
        let schedules = map.schedules_of(&SnapshotScope::Lu(id)).map(|it| (it.every, it.keep)).collect();
        let pin = map.placement(&id).and_then(|at| at.pin.clone());
        Self { read_only, limits, detect_zeroes, schedules, location: location.clone(), pin }
    }

    /// The settings that a clone inherits, as does an image that is created with `--like`.
    #[must_use]
    pub fn inherited(&self) -> Self {
        let Self { detect_zeroes, read_only: _, limits: _, schedules: _, location: _, pin: _ } = *self;
        Self { detect_zeroes, ..Self::default() }
    }

    /// Names the first setting in which the existing `lu` contradicts a request to add it with these settings.
    pub(super) fn differs(&self, lu: &Lu) -> Option<&'static str> {
        let Self { read_only, detect_zeroes, limits: _, schedules: _, location: _, pin: _ } = *self;
        if detect_zeroes && !lu.detect_zeroes {
            return Some("zero detection setting");
        }
        (read_only != lu.read_only).then_some("access")
    }

    /// Joins the change `add`, which adds the LU, with those for its schedules, location and pin. A pin to a daemon that
    /// has been removed is left out. The schedules count as new, so an outdated one cannot delete earlier snapshots.
    pub(super) fn applied_after(
        &self,
        map: &LusMap,
        origin: &Origin,
        name: &LuName,
        id: LuId,
        add: &Intent<'_>,
    ) -> Result<Change, Refusal> {
        let mut intents: Vec<Box<Intent<'_>>> = vec![Box::new(add)];
        for &(every, keep) in &self.schedules {
            intents.push(Box::new(move |map, origin| {
                schedule::add(map, origin, &SnapshotScope::Lu(id), every, keep)
            }));
        }
        if let Some(at) = &self.location {
            let scope = LocationScope::Lu(name.clone());
            intents.push(Box::new(move |map, origin| location::prefer(map, origin, &scope, Some(at))));
        }
        if let Some(daemon) = self.pin.as_ref().filter(|id| map.daemon(id).is_some()) {
            intents.push(Box::new(move |map, origin| super::pin(map, origin, name, Some(daemon))));
        }
        let added = add(map, origin)?;
        let (Change::Make { increment, message }, true) = (&added, intents.len() > 1) else {
            return Ok(added);
        };
        together(map, origin, &increment.why, message, intents)
    }
}
