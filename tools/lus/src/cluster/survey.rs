//! The status of LUs and daemons, together with a map that fits it. Health and every listing of an LU's state use this.
//!
//! The map, the records, the locks and the daemons cannot be read at one moment. So the map is read again afterwards,
//! and the LUs whose entries have changed meanwhile are inspected again.

use std::collections::BTreeMap;
use std::sync::Arc;

use lus_map::{Lu, LuId, LusMap};

use super::daemon_reports::{self, DaemonReports};
use super::facts::{self, Facts, PoolTimeouts};
use super::session::{Session, waiting};
use crate::cli::error::Result;

/// How often an LU is inspected again before it counts as [changing](Facts::is_changing).
const REPEATS_MAX: usize = 3;

/// The status of some or all LUs, and the daemons' reports.
pub(crate) struct Survey {
    /// Once the survey has settled, this map is no older than anything that was read before.
    pub(crate) map: Arc<LusMap>,
    pub(crate) reports: DaemonReports,
    /// The LUs of interest, or `None` for all.
    scope: Option<Vec<LuId>>,
    facts: BTreeMap<LuId, Facts>,
    timeouts: PoolTimeouts,
}

impl Survey {
    /// Inspects the LUs in `scope`, or all, and settles. An LU of `map` may be gone from the survey's map.
    ///
    /// # Errors
    /// The map or the LUs' records cannot be read.
    pub(crate) async fn take(session: &Session, map: &Arc<LusMap>, scope: Option<&[LuId]>) -> Result<Self> {
        let mut survey = Self::begin(session, map, scope).await?;
        survey.settle(session).await?;
        Ok(survey)
    }

    /// Like [`take`](Self::take), for a caller that reads more before it calls [`settle`](Self::settle).
    ///
    /// # Errors
    /// The LUs' records cannot be read.
    pub(crate) async fn begin(session: &Session, map: &Arc<LusMap>, scope: Option<&[LuId]>) -> Result<Self> {
        let mut survey = Self {
            map: map.clone(),
            reports: DaemonReports::default(),
            scope: scope.map(<[LuId]>::to_vec),
            facts: BTreeMap::new(),
            timeouts: PoolTimeouts::new(),
        };
        survey.inspect(session, &survey.ids(), true).await?;
        Ok(survey)
    }

    /// Inspects `ids` again, and the daemons too if `with_daemons` is set. The survey must then settle again.
    ///
    /// # Errors
    /// The LUs' records cannot be read.
    pub(crate) async fn inspect(
        &mut self,
        session: &Session,
        ids: &[LuId],
        with_daemons: bool,
    ) -> Result<()> {
        let reports = async {
            if with_daemons {
                self.reports = daemon_reports::fetch(session, &self.map).await;
            }
        };
        let (facts, ()) = tokio::join!(facts::gather(session, &self.map, ids, &mut self.timeouts), reports);
        self.facts.extend(facts?);
        Ok(())
    }

    /// Advances to the latest map, and repeats the observations that its changes have outdated.
    ///
    /// # Errors
    /// The map or the LUs' records cannot be read.
    pub(crate) async fn settle(&mut self, session: &Session) -> Result<()> {
        let mut changes = waiting("the LUS map", session.store().changes_since(&self.map)).await?;
        for _ in 0..REPEATS_MAX {
            self.map = changes.map.clone();
            let outdated = Vec::from_iter(self.ids().into_iter().filter(|id| changes.affects(id)));
            if outdated.is_empty() && !changes.affects_all {
                return Ok(());
            }
            self.inspect(session, &outdated, changes.affects_all).await?;
            changes = waiting("the LUS map", session.store().changes_since(&self.map)).await?;
        }
        for (id, facts) in &mut self.facts {
            facts.is_changing = changes.affects(id);
        }
        // The daemons may have reported a later epoch than that of the survey's map.
        self.reports.newest_epoch = None;
        if changes.affects_all {
            (self.reports.silent, self.reports.unnamed, self.reports.unreported) = Default::default();
        }
        Ok(())
    }

    /// Returns an LU with its status, unless it has been removed.
    pub(crate) fn lu(&self, id: &LuId) -> Option<(&Lu, Facts)> {
        let (lu, facts) = (self.map.lu(id)?, self.facts.get(id)?);
        let state = facts.state.with_reports(&self.map, lu, &self.reports);
        // Without access to the image, only its owner can tell that the record promises too much.
        let is_unverified = facts.size.is_none() && self.reports.is_unserved(lu.id);
        Some((
            lu,
            Facts { state: if is_unverified { state.with_locks(None, &[]) } else { state }, ..facts.clone() },
        ))
    }

    /// Returns the LUs of interest with their status. All LUs are in the order of the map.
    pub(crate) fn lus(&self) -> impl Iterator<Item = (&Lu, Facts)> {
        self.ids().into_iter().filter_map(|id| self.lu(&id))
    }

    fn ids(&self) -> Vec<LuId> {
        self.scope.clone().unwrap_or_else(|| self.map.lus().map(|lu| lu.id).collect())
    }
}
