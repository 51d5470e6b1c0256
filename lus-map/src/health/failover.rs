//! Health check for LUs that the leader could not place anywhere if their owner failed.

use std::collections::BTreeMap;

use super::{Detail, HealthCheck, Subject};
use crate::health::code::Code;
use crate::map::LusMap;
use crate::model::{DaemonInstance, Lu};

/// Reports owners whose LUs no other running daemon would take. A lone daemon is not reported: either the cluster has
/// no other, or `LUS_DAEMON_DOWN` is raised.
pub(super) fn no_successor(map: &LusMap) -> Option<HealthCheck> {
    let running: Vec<&DaemonInstance> = map.daemons().filter(|it| it.state.is_up() && !it.leaving).collect();
    let mut stranded: BTreeMap<_, Vec<&Lu>> = BTreeMap::new();
    for lu in map.lus().filter(|lu| !lu.released) {
        let Some(placement) = map.placement(&lu.id) else { continue };
        let mut others = running.iter().filter(|it| it.id != placement.owner);
        if !others.any(|it| it.is_eligible() && !placement.refused.contains(&it.key())) {
            stranded.entry(&placement.owner).or_default().push(lu);
        }
    }
    let detail = running.iter().filter_map(|owner| {
        let (first, rest) = stranded.get(&owner.id)?.split_first()?;
        let other = running.iter().find(|it| it.id != owner.id)?;
        let why = match other {
            _ if other.out => format!("is out; run: {}", crate::command!("lus daemon in {}", other.id)),
            _ if !other.is_eligible() => "has the weight 0".to_owned(),
            _ => "could not open the image; its log says why".to_owned(),
        };
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        let text = format!(
            "no daemon would take {}{more} over from lus.{}: lus.{} {why}",
            first.name(),
            owner.id,
            other.id
        );
        Some(Detail::new(Subject::Daemon(owner.id.to_string()), text))
    });
    HealthCheck::from_details(Code::NoFailover, detail.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::wire::Entity;
    use crate::model::Placement;
    use crate::testing::{addr, id, map_of, registered, with_units};

    fn warning_with(map: &LusMap, entity: &impl Entity) -> String {
        let mut map = map.clone();
        map.set(&entity.omap_key(), Some(&entity.to_bytes())).unwrap();
        assert_eq!(no_successor(&registered(&map, "c", addr("c"))), None, "a third daemon can take over");
        no_successor(&map).unwrap().lines().concat()
    }

    #[test]
    fn only_standby_that_is_out_or_has_refused_a_disk_is_reported() {
        let alone = with_units(&map_of(&["a"]), 2);
        let map = registered(&alone, "b", addr("b"));
        assert_eq!((no_successor(&alone), no_successor(&map)), (None, None));
        let standby = map.daemon(&id("b")).unwrap();
        assert_eq!(
            warning_with(&map, &DaemonInstance { out: true, ..standby.clone() }),
            "no daemon would take null:u0 and 1 more over from lus.a: lus.b is out; run: lus daemon in b"
        );
        let refused = Placement { refused: vec![standby.key()], ..map.placements().next().unwrap().clone() };
        assert!(warning_with(&map, &refused).contains("null:u0 over from lus.a: lus.b could not open"));
    }
}
