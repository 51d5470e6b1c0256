//! Plans the preferred locations of pools, disks and floating portals.

use lus_map::change::location::LocationScope;
use lus_map::{Location, LuName};

use super::{Planner, changed};
use crate::Line;
use crate::model::Spec;
use crate::step::{Action, Op, Step};

impl Planner<'_> {
    /// The step that changes the location of `scope` from `current` to the one that the key `given` asks for, if any.
    pub(super) fn locate(
        &self,
        line: Line,
        scope: LocationScope,
        given: &Option<Option<Location>>,
        current: Option<&Location>,
    ) -> Option<Step> {
        let wanted =
            Some(self.wanted(given, &current.cloned())).filter(|wanted| wanted.as_ref() != current)?;
        let text = |location: Option<&Location>| location.map_or("none".to_owned(), Location::to_string);
        let details = changed("location", text(current), text(wanted.as_ref()));
        let difference = match &scope {
            LocationScope::Lu(name) => Action::Change.on("disk", name, details),
            LocationScope::Pool(name) => Action::Change.on("pool", name, details),
            LocationScope::Portal(ip) => Action::Change.on("portal", ip, details),
        };
        Some(Op::Locate(scope, wanted).at(line, difference))
    }

    /// Plans the pools. They precede the disks, so that a new disk starts at its pool's location.
    pub(super) fn pools(&mut self, spec: &Spec) {
        let (map, mut unit) = (self.map, Vec::new());
        let current = &map.meta().pool_locations;
        for (name, location) in
            current.iter().filter(|(name, _)| spec.pools.iter().all(|it| it.name != **name))
        {
            unit.extend(self.locate(0, LocationScope::Pool(name.clone()), &None, Some(location)));
        }
        for pool in &spec.pools {
            let (line, name) = (pool.line, pool.name.as_str());
            let scope = LocationScope::Pool(name.to_owned());
            let Some(step) = self.locate(line, scope, &pool.location, current.get(name)) else { continue };
            unit.push(step);
            let is_listed =
                spec.disks.iter().any(|it| matches!(&it.name, LuName::Rbd(image) if image.pool() == name));
            if !is_listed && map.lus().all(|lu| lu.backend.pool() != Some(name)) {
                self.plan.notes.push(format!("line {line}: no disk is in pool '{name}'"));
            }
        }
        self.plan.changes.extend(Some(unit).filter(|unit| !unit.is_empty()));
    }
}
