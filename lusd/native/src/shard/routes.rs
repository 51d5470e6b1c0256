//! A shard's cache of placements for one OSD map, so that CRUSH runs once for each PG and epoch.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_common::clock;
use lusd_rados::osdmap::{Location, Mapping, Unsupported};
use lusd_rados::pg::{OsdId, PgId};

use crate::counters::Reason;
use crate::service::{ClusterView, ObjectRead, Service};

/// How long the reads of a PG stay with librbd after a timeout, a backoff or an error, unless the map changes. Without
/// this pause an overloaded OSD would get every read twice.
const SUSPENSION: Duration = Duration::from_secs(10);

pub(super) struct Routes {
    pub(super) view: Arc<ClusterView>,
    primaries: HashMap<PgId, Option<OsdId>>,
    /// The suspended PGs, each with the time at which it is resumed.
    suspended: HashMap<PgId, Instant>,
    /// The pools that were reported as unsupported. Reporting takes a lock, so it is not repeated for every read.
    reported: Vec<i64>,
}

impl Routes {
    pub(super) fn new(view: Arc<ClusterView>) -> Self {
        Self { view, primaries: HashMap::new(), suspended: HashMap::new(), reported: Vec::new() }
    }

    pub(super) fn epoch(&self) -> u32 {
        self.view.map.epoch()
    }

    /// Returns an object's PG and its acting primary, if the object may be read natively.
    pub(super) fn locate(
        &mut self,
        read: &ObjectRead<'_>,
        service: &Service,
    ) -> Result<(Location, OsdId), Reason> {
        let map = &self.view.map;
        if map.reads_paused() {
            return Err(Reason::Paused);
        }
        let location = match map.pool(read.pool) {
            Ok(pool) => pool.locate(read.namespace, read.name),
            Err(reason) => return Err(self.report(read.pool, reason, service)),
        };
        if self.suspended.contains_key(&location.pg) {
            return Err(Reason::PgSuspended);
        }
        let primary = self.primaries.entry(location.pg);
        let primary = primary.or_insert_with(|| map.mapping(location.pg).ok()?.acting_primary);
        Ok((location, primary.ok_or(Reason::NoPrimary)?))
    }

    fn report(&mut self, pool: i64, reason: Unsupported, service: &Service) -> Reason {
        if !self.reported.contains(&pool) {
            self.reported.push(pool);
            service.note_unsupported(pool, reason);
        }
        Reason::PoolUnsupported
    }

    /// Whether `pg` has the same OSDs and the same objects in both maps.
    pub(super) fn has_same_mapping(&self, other: &Self, pg: PgId) -> bool {
        let placement = |routes: &Self| -> Option<(u32, Mapping)> {
            let map = &routes.view.map;
            Some((map.pool(pg.pool).ok()?.pg_count(), map.mapping(pg).ok()?))
        };
        self.epoch() == other.epoch() || placement(self).is_some_and(|it| Some(it) == placement(other))
    }

    pub(super) fn set_suspended(&mut self, pg: PgId, suspended: bool) {
        if !suspended {
            self.suspended.remove(&pg);
        } else if self.view.map.pool(pg.pool).is_ok_and(|pool| pg.seed < pool.pg_count()) {
            self.suspended.insert(pg, clock::now() + SUSPENSION);
        }
    }

    pub(super) fn resume_due(&mut self, now: Instant) {
        self.suspended.retain(|_, until| *until > now);
    }
}
