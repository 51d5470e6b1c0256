//! The step from a PG to its OSDs: CRUSH, then the exceptions in the OSD map.

use super::{Osd, OsdMap, Unsupported};
use crate::crush::OsdList;
use crate::crush::hash::hash2;
use crate::pg::{OsdId, PgId};

/// The OSDs of a PG in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The running OSDs that should hold the PG.
    pub up: OsdList,
    /// The first OSD of the up set.
    pub up_primary: Option<OsdId>,
    /// The OSDs that serve the PG. They differ from the up set while data is moved.
    pub acting: OsdList,
    /// The OSD that takes requests. A `primary_temp` entry can name one that is down or outside the acting set.
    pub acting_primary: Option<OsdId>,
}

impl OsdMap {
    /// Computes the OSDs of a PG. This runs CRUSH, so callers should keep the result for the epoch.
    pub fn mapping(&self, pg: PgId) -> Result<Mapping, Unsupported> {
        let pool = self.pool(pg.pool)?;
        if pg.seed >= pool.pg_count() {
            return Err(Unsupported::NoSuchPg);
        }
        let input = pool.crush_input(pg.seed);
        let reweight = |osd| self.osd(osd).map_or(0, |osd| osd.reweight);
        let mut up = self.crush.place(pool.rule, pool.replicas, pg.pool, input, &reweight)?;
        up.retain(|osd| self.osd(*osd).is_some_and(|osd| osd.exists));
        self.apply_upmaps(pg, &mut up);
        up.retain(|osd| self.is_up(*osd));
        if let Some(primary) = up.iter().position(|&osd| self.accepts_primary_role(osd, input)) {
            up[..=primary].rotate_right(1);
        }

        let temporary = self.pg_temp.get(&pg).into_iter().flatten().copied();
        let mut acting: OsdList = temporary.filter(|&osd| self.is_up(osd)).collect();
        if acting.is_empty() {
            acting.clone_from(&up);
        }
        let acting_primary = self.primary_temp.get(&pg).or(acting.first()).copied();
        Ok(Mapping { up_primary: up.first().copied(), up, acting, acting_primary })
    }

    /// Whether an OSD that has the map `newer` drops a request for `pg` that was sent with this map.
    pub fn drops_requests(&self, newer: &Self, pg: PgId) -> bool {
        let (Ok(old), Ok(new)) = (self.pool(pg.pool), newer.pool(pg.pool)) else { return true };
        old.drops_requests(new, pg.seed) || self.mapping(pg) != newer.mapping(pg)
    }

    /// Applies `pg-upmap`, `pg-upmap-items` and `pg-upmap-primary`. An entry whose target is out has no effect.
    fn apply_upmaps(&self, pg: PgId, osds: &mut OsdList) {
        let is_out = |osd: OsdId| self.osd(osd).is_some_and(|osd| osd.reweight == 0);
        let position = |osds: &OsdList, wanted: OsdId| osds.iter().position(|&osd| osd == wanted);
        match self.upmap.get(&pg) {
            // Ceph then ignores the PG's entries of the other two kinds as well.
            Some(targets) if targets.iter().copied().any(is_out) => return,
            Some(targets) => osds.clone_from(targets),
            None => {}
        }
        for &(source, target) in self.upmap_items.get(&pg).into_iter().flatten() {
            if !is_out(target)
                && !osds.contains(&target)
                && let Some(index) = position(osds, source)
            {
                osds[index] = target;
            }
        }
        // The search skips the first entry, which matters if a rule has chosen the same OSD twice.
        if let Some(&primary) = self.upmap_primary.get(&pg)
            && self.osd(primary).is_some_and(|osd| osd.reweight != 0)
            && let Some(index) = osds.iter().skip(1).position(|&osd| osd == primary)
        {
            osds.swap(0, index + 1);
        }
    }

    /// An OSD accepts the primary role for the share of its PGs that its primary affinity gives.
    fn accepts_primary_role(&self, id: OsdId, input: u32) -> bool {
        self.osd(id).is_some_and(|osd| hash2(input, id as u32) >> 16 < osd.primary_affinity)
    }

    fn is_up(&self, osd: OsdId) -> bool {
        self.osd(osd).is_some_and(Osd::is_up)
    }
}
