//! Queries about the locations of daemons, and the disks, pools and floating portals that prefer them.

use std::collections::BTreeMap;

use crate::map::LusMap;
use crate::model::portal::FloatingPortal;
use crate::model::{DaemonInstance, Lu};
use crate::value::location::Location;

/// The daemons at one location, and the objects that prefer it.
#[derive(Debug, Default)]
pub struct LocationMembers<'a> {
    /// The daemons, whether or not they are up.
    pub daemons: Vec<&'a DaemonInstance>,
    /// The pools.
    pub pools: Vec<&'a str>,
    /// The LUs, including those that have the preference from their pool.
    pub lus: Vec<&'a Lu>,
    /// The floating portals.
    pub portals: Vec<&'a FloatingPortal>,
}

impl LusMap {
    /// The location that `lu` prefers: its own, or else that of its image's pool.
    pub fn location_of<'a>(&'a self, lu: &'a Lu) -> Option<&'a Location> {
        lu.location.as_ref().or_else(|| self.meta().pool_locations.get(lu.backend.pool()?))
    }

    /// Every location that a daemon has or that is preferred.
    pub fn locations(&self) -> BTreeMap<&Location, LocationMembers<'_>> {
        let mut all: BTreeMap<_, LocationMembers<'_>> = BTreeMap::new();
        for daemon in self.daemons() {
            daemon
                .locations
                .iter()
                .for_each(|location| all.entry(location).or_default().daemons.push(daemon));
        }
        for (pool, location) in &self.meta().pool_locations {
            all.entry(location).or_default().pools.push(pool);
        }
        for (lu, location) in self.lus().filter_map(|lu| Some((lu, self.location_of(lu)?))) {
            all.entry(location).or_default().lus.push(lu);
        }
        for (portal, location) in self.floating_portals().filter_map(|it| Some((it, it.location.as_ref()?))) {
            all.entry(location).or_default().portals.push(portal);
        }
        all
    }
}
