//! A shard's cache of placements for one OSD map, so that CRUSH runs once for each PG and epoch.

use std::collections::HashMap;
use std::sync::Arc;

use lusd_rados::osdmap::{Location, Unsupported};
use lusd_rados::pg::{OsdId, PgId};

use crate::counters::Reason;
use crate::service::{ClusterView, ObjectRead, Service};

/// The acting primary of a PG, and its shard if the pool is erasure-coded.
type Primary = (OsdId, Option<i8>);

pub(super) struct Routes {
    pub(super) view: Arc<ClusterView>,
    primaries: HashMap<PgId, Option<Primary>>,
    /// The pools that were reported as unsupported. Reporting takes a lock, so it is not repeated for every read.
    reported: Vec<i64>,
}

impl Routes {
    pub(super) fn new(view: Arc<ClusterView>) -> Self {
        Self { view, primaries: HashMap::new(), reported: Vec::new() }
    }

    pub(super) fn epoch(&self) -> u32 {
        self.view.map.epoch()
    }

    /// Returns an object's PG and its acting primary, if the object may be read natively.
    pub(super) fn locate(
        &mut self,
        read: &ObjectRead<'_>,
        service: &Service,
    ) -> Result<(Location, Primary), Reason> {
        let map = &self.view.map;
        if map.reads_paused() {
            return Err(Reason::Paused);
        }
        let pool = match service.pool(map, read.pool) {
            Ok(pool) => pool,
            Err(reason) => return Err(self.report(read.pool, reason, service)),
        };
        self.reported.retain(|id| *id != read.pool);
        let location = pool.locate(read.namespace, read.name);
        let primary = self.primaries.entry(location.pg).or_insert_with(|| {
            let mapping = map.mapping(location.pg).ok()?;
            let shard = if pool.is_erasure() { Some(mapping.primary_shard?) } else { None };
            Some((mapping.acting_primary?, shard))
        });
        Ok((location, primary.ok_or(Reason::NoPrimary)?))
    }

    fn report(&mut self, pool: i64, reason: Unsupported, service: &Service) -> Reason {
        if !self.reported.contains(&pool) {
            self.reported.push(pool);
            service.note_unsupported(pool, reason);
        }
        Reason::PoolUnsupported
    }
}
