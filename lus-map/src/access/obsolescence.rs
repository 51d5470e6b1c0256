//! Which changes make it unsafe to keep serving under an older map.
//!
//! A daemon that cannot read the map learns from heartbeats that there is a newer one. It must reset its sessions if that
//! map may have replaced it, moved a disk or a portal, or ended some access. Other changes, such as a snapshot or a new
//! disk, can wait until it has reconnected.

use std::sync::Arc;

use crate::access::revoked_lus;
use crate::map::LusMap;
use crate::value::id::Epoch;

/// Follows a daemon's maps, and finds the oldest epoch under which another daemon may still serve.
#[derive(Debug, Default)]
pub struct Obsolescence(Option<(Arc<LusMap>, Epoch)>);

impl Obsolescence {
    /// Advances to `map`, and returns that epoch. It is too high if `map` has skipped epochs, and never too low.
    pub fn required_epoch(&mut self, map: &Arc<LusMap>) -> Epoch {
        let required = match &self.0 {
            Some((last, required)) if Arc::ptr_eq(last, map) || can_wait(last, map) => *required,
            _ => map.epoch(),
        };
        self.0 = Some((map.clone(), required));
        required
    }
}

fn can_wait(old: &LusMap, new: &LusMap) -> bool {
    let diff = old.diff(new);
    let (before, after) = (old.meta(), new.meta());
    (before.created, &before.required_features) == (after.created, &after.required_features)
        && !diff.crashes
        && diff.daemons.is_empty()
        && diff.portals.is_empty()
        && diff.placements.removed.is_empty()
        && diff
            .placements
            .changed
            .iter()
            .all(|(_, old, new)| (&old.owner, old.since) == (&new.owner, new.since))
        && diff.lus.removed.is_empty()
        && diff.lus.changed.iter().all(|(_, old, new)| old.released == new.released)
        && revoked_lus(old, new, &diff).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{flags, host, lu, target};
    use crate::testing::{id, led_by, map_of, then, with_units, without};
    use crate::{Flag, Iqn};

    #[test]
    fn only_changes_of_daemons_owners_or_access_make_older_maps_obsolete() {
        let [iqn, initiator]: [Iqn; 2] =
            ["iqn.2026-11.io.lus:t", "iqn.2026-11.io.lus:h"].map(|name| name.parse().unwrap());
        let first = Arc::new(led_by(&map_of(&["a", "b"]), "a"));
        let map = then(&with_units(&first, 1), 0, |map, origin| flags::set(map, origin, Flag::NoOut));
        let map = then(&map, 0, |map, origin| target::create(map, origin, &iqn, false));
        let map = Arc::new(then(&map, 0, |map, origin| host::add(map, origin, &iqn, &initiator)));
        let disk = map.lus().next().unwrap();
        let other = id(if map.placement(&disk.id).unwrap().owner == id("a") { "b" } else { "a" });
        for next in [
            without(&map, "b"),
            then(&map, 0, |map, origin| lu::move_to(map, origin, &disk.name(), &other)),
            then(&map, 0, |map, origin| lu::remove(map, origin, &disk.name(), true)),
            then(&map, 0, |map, origin| host::remove(map, origin, &iqn, &initiator, true)),
        ] {
            let (mut tracker, next) = (Obsolescence::default(), Arc::new(next));
            let required = [&first, &map, &next, &next].map(|map| tracker.required_epoch(map));
            assert_eq!(required, [first.epoch(), first.epoch(), next.epoch(), next.epoch()]);
        }
    }
}
