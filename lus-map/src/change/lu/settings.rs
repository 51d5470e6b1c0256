//! The settings that go with an LU when it is removed, and return when it is added again.

use crate::change::location::{self, LocationScope};
use crate::change::{Change, Refusal, schedule, together};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::Lu;
use crate::model::schedule::SnapshotScope;
use crate::value::id::{DaemonId, LuId, LuName};
use crate::value::interval::Interval;
use crate::value::location::Location;

type Intent<'a> = dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal> + 'a;

/// The settings of an LU that have commands of their own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The interval of each snapshot schedule, and the number of snapshots that it keeps.
    pub schedules: Vec<(Interval, u32)>,
    /// The preferred location.
    pub location: Option<Location>,
    /// The daemon that the LU is pinned to.
    pub pin: Option<DaemonId>,
}

impl Settings {
    /// The present settings of `lu`.
    pub fn of(map: &LusMap, lu: &Lu) -> Self {
        Self {
            schedules: map.schedules_of(&SnapshotScope::Lu(lu.id)).map(|it| (it.every, it.keep)).collect(),
            location: lu.location.clone(),
            pin: map.placement(&lu.id).and_then(|at| at.pin.clone()),
        }
    }

    /// Joins the change `add`, which adds the LU, with those that give it these settings. A pin to a daemon that has
    /// been removed is left out. The schedules count as new, so an outdated one cannot delete earlier snapshots.
    pub(super) fn applied_after(
        &self,
        map: &LusMap,
        origin: &Origin,
        name: &LuName,
        id: LuId,
        add: &Intent<'_>,
    ) -> Result<Change, Refusal> {
        let added = add(map, origin)?;
        let (Change::Make { increment, message }, true) = (&added, *self != Self::default()) else {
            return Ok(added);
        };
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
        together(map, origin, &increment.why, message, intents)
    }
}
