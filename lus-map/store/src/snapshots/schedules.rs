//! The catalog's queries and records for schedules.

use lus_map::snapshot_set::complete_prefix;
use lus_map::{LusMap, Schedule};

use super::SnapshotCatalog;
use crate::error::StoreError;
use crate::objects::{Read, Write};

fn runs_key(schedule: &Schedule) -> String {
    format!("runs.{}/{}/{}", schedule.scope, schedule.every, schedule.created.0)
}

impl SnapshotCatalog {
    /// Counts the existing snapshots that schedules will delete because the map changes from `before` to `after`. A
    /// group snapshot counts once. `before` is `None` if the map is lost.
    ///
    /// Held snapshots and those of a paused schedule count too, because nobody is asked when they are deleted later.
    /// So do all snapshots of a removed schedule that comes back.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn deleted_by(&self, before: Option<&LusMap>, after: &LusMap) -> Result<usize, StoreError> {
        let mut deleted = 0;
        for new in Vec::from_iter(after.schedules()) {
            let old =
                before.and_then(|map| map.schedule(&new.key())).filter(|old| old.created == new.created);
            if old.is_some_and(|old| old.keep <= new.keep) {
                continue;
            }
            let sets = self.list(complete_prefix(&new.scope)).await?;
            deleted += match old {
                Some(old) => new.expired(&sets).len() - old.expired(&sets).len(),
                None if before.is_some() => sets.iter().filter(|set| set.is_of(new)).count(),
                None => new.expired(&sets).len(),
            };
        }
        Ok(deleted)
    }

    /// The number of consecutive leaders that began a run of `schedule` and did not finish it.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn unfinished_runs(&self, schedule: &Schedule) -> Result<u8, StoreError> {
        let reply = self.read(Read { keys: vec![runs_key(schedule)], ..Read::default() }).await?;
        Ok(reply.and_then(|reply| reply.omap.values().next()?.first().copied()).unwrap_or(0))
    }

    /// Stores the number of [unfinished runs](Self::unfinished_runs).
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn set_unfinished_runs(&self, schedule: &Schedule, runs: u8) -> Result<(), StoreError> {
        let mut write = Write::default();
        match runs {
            0 => write.remove_omap.push(runs_key(schedule)),
            _ => write.set_omap.push((runs_key(schedule), vec![runs].into())),
        }
        self.transact(Read::default(), |_| Some(write.clone())).await.map(drop)
    }
}
