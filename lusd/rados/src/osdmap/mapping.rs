//! The step from a PG to its OSDs: CRUSH, then the exceptions in the OSD map.

use super::{Osd, OsdMap, Unsupported};
use crate::crush::hash::hash2;
use crate::crush::{NO_OSD, OsdList};
use crate::pg::{OsdId, PgId};

/// The OSDs of a PG in one epoch. In an erasure-coded pool, the lists have [`NO_OSD`] for a shard without an OSD.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The running OSDs that should hold the PG.
    pub up: OsdList,
    /// The primary of the up set. In a replicated pool it is the first OSD.
    pub up_primary: Option<OsdId>,
    /// The OSDs that serve the PG. They differ from the up set while data is moved.
    pub acting: OsdList,
    /// The OSD that takes requests. A `primary_temp` entry can name one that is down or outside the acting set.
    pub acting_primary: Option<OsdId>,
    /// In an erasure-coded pool, the acting primary's position in the acting set. Requests must name it.
    pub primary_shard: Option<i8>,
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
        let retain = |osds: &mut OsdList, keep: &dyn Fn(OsdId) -> bool| {
            if pool.is_erasure() {
                osds.iter_mut().filter(|osd| !keep(**osd)).for_each(|osd| *osd = NO_OSD);
            } else {
                osds.retain(|osd| keep(*osd));
            }
        };
        let first = |osds: &OsdList| osds.iter().copied().find(|&osd| osd != NO_OSD);
        retain(&mut up, &|osd| self.osd(osd).is_some_and(|osd| osd.exists));
        self.apply_upmaps(pg, &mut up);
        retain(&mut up, &|osd| self.is_up(osd));
        let preferred = up.iter().position(|&osd| self.accepts_primary_role(osd, input));
        let up_primary = preferred.map(|index| up[index]).or(first(&up));
        if let Some(index) = preferred.filter(|_| !pool.is_erasure()) {
            up[..=index].rotate_right(1);
        }

        let mut temporary = self.pg_temp.get(&pg).cloned().unwrap_or_default();
        retain(&mut temporary, &|osd| self.is_up(osd));
        let (primary, mut acting, moved) = match pool.nonprimary_shards {
            _ if temporary.is_empty() => (up_primary, up.clone(), 0),
            Some(_) if temporary.len() != usize::from(pool.replicas) => return Err(Unsupported::PgTemp),
            moved => (first(&temporary), temporary, moved.unwrap_or(0).into()),
        };
        let acting_primary = self.primary_temp.get(&pg).copied().or(primary);
        // An OSD can hold several shards. Its primary one is the first in the order of `pg_temp`.
        let mut position = acting.iter().position(|&osd| Some(osd) == acting_primary);
        if moved > 0 {
            // `pg_temp` lists shard 0, the parity shards, and then the data shards that cannot be the primary.
            let others = &mut acting[1..];
            others.rotate_right(moved);
            position =
                position.map(|index| if index == 0 { 0 } else { 1 + (index - 1 + moved) % others.len() });
        }
        let primary_shard = position.filter(|_| pool.is_erasure()).and_then(|index| index.try_into().ok());
        Ok(Mapping { up, up_primary, acting, acting_primary, primary_shard })
    }

    /// Whether an OSD that has the map `newer` may drop a request for `pg` that was sent with this map.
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
