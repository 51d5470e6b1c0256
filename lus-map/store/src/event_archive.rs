//! Keeps the increments that describe failures, moves, restores and changes of access for longer than the map does. A busy
//! cloud replaces the map's history within hours, and a restore at once. The keys of the object `lus_events` are
//! `CLASS.EPOCH`, so writing one twice is harmless.

use bytes::Bytes;
use lus_map::events::{access_summary, events};
use lus_map::{Epoch, Event, EventKind, INCREMENTS_KEPT, Increment, Key};

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, Write, write_or_create};
use crate::store::MapStore;

const OBJECT: &str = "lus_events";
/// Number of increments of each class that trimming keeps.
pub const ARCHIVED_MAX: usize = 1000;
/// Key prefix of verdicts, failovers and fences. They have their own quota, because a rebalancing takes many epochs.
const FAILURES: &str = "failure.";
/// Key prefix of restores.
const RESTORES: &str = "restore.";
/// Key prefix of the changes of LUNs, which a cloud makes all the time.
const LUNS: &str = "lun.";
/// Key prefix of the other changes of access.
const ACCESS: &str = "access.";
/// Key prefix of all other events, except configuration changes.
const ROUTINE: &str = "routine.";
/// Number of archived increments per read.
const PAGE: u64 = 64;
/// The number of the map's increments that are in memory at once. Each can have 8 MiB.
const HISTORY_PAGE: u64 = 16;

/// Returns the key and the value under which `increment` is archived, if it is.
fn entry_of(increment: &Increment) -> Option<(String, Bytes)> {
    let kinds: Vec<EventKind> = events([increment]).ok()?.iter().map(|event| event.kind).collect();
    let is_failure =
        |kind: &EventKind| matches!(kind, EventKind::Verdict | EventKind::Failover | EventKind::Fence);
    let (class, value) = if kinds.iter().any(is_failure) {
        (FAILURES, increment.encode())
    } else if kinds.contains(&EventKind::Restore) {
        (RESTORES, increment.encode())
    } else if kinds.iter().any(|kind| *kind != EventKind::Config) {
        (ROUTINE, increment.encode())
    } else {
        let summary = access_summary(increment).ok()??;
        let is_of_lun = summary.changes.iter().any(|change| matches!(change.key, Key::Lun(_)));
        (if is_of_lun { LUNS } else { ACCESS }, summary.encode())
    };
    Some((format!("{class}{:020}", increment.epoch.0), value.into()))
}

impl MapStore {
    /// Archives `increment` if it belongs to a class. Returns whether it was archived.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn archive(&self, increment: &Increment) -> Result<bool, StoreError> {
        let Some(entry) = entry_of(increment) else { return Ok(false) };
        self.write_archive(vec![entry]).await?;
        Ok(true)
    }

    /// Archives the map's history up to epoch `newest`, which the leader may not have done yet.
    ///
    /// # Errors
    /// The history cannot be read; [`StoreError::Ceph`]. Safe to retry.
    pub async fn archive_history(&self, newest: Epoch) -> Result<(), StoreError> {
        let mut after = Epoch(newest.0.saturating_sub(INCREMENTS_KEPT));
        while after < newest {
            let to = newest.min(Epoch(after.0 + HISTORY_PAGE));
            let entries = Vec::from_iter(self.increments(after, to).await?.iter().filter_map(entry_of));
            if !entries.is_empty() {
                self.write_archive(entries).await?;
            }
            after = to;
        }
        Ok(())
    }

    async fn write_archive(&self, set_omap: Vec<(String, Bytes)>) -> Result<(), StoreError> {
        Ok(write_or_create(&*self.inner.objects, OBJECT, Write { set_omap, ..Write::default() }).await?)
    }

    /// Removes all but the newest [`ARCHIVED_MAX`] increments of each class.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn trim_archive(&self) -> Result<(), StoreError> {
        for class in [FAILURES, RESTORES, LUNS, ACCESS, ROUTINE] {
            let mut keys = Vec::new();
            self.visit_archive(class, |key, _| keys.push(key.to_owned())).await?;
            keys.truncate(keys.len().saturating_sub(ARCHIVED_MAX));
            if !keys.is_empty() {
                self.inner.objects.write(OBJECT, Write { remove_omap: keys, ..Write::default() }).await?;
            }
        }
        Ok(())
    }

    /// Returns the archived events up to epoch `to`, oldest first. Skips entries that this version cannot decode.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn archived_events(&self, to: Epoch) -> Result<Vec<Event>, StoreError> {
        let decode = |key: &str, raw: &[u8]| {
            let epoch = key.split_once('.')?.1.parse().ok().map(Epoch).filter(|epoch| *epoch <= to)?;
            events([&Increment::decode(epoch, raw).ok()?]).ok()
        };
        let mut found = Vec::new();
        self.visit_archive("", |key, raw| found.extend(decode(key, raw).into_iter().flatten())).await?;
        found.sort_by_key(|event| event.epoch);
        Ok(found)
    }

    async fn visit_archive(&self, prefix: &str, mut each: impl FnMut(&str, &[u8])) -> Result<(), StoreError> {
        let mut range = OmapRange { start_after: String::new(), prefix: prefix.to_owned(), max: PAGE };
        loop {
            let read = Read { omap: Some(range.clone()), ..Read::default() };
            let page = match self.inner.objects.read(OBJECT, read).await {
                Err(error) if error.is_not_found() => return Ok(()),
                page => page?,
            };
            page.omap.iter().for_each(|(key, raw)| each(key, raw));
            match page.omap.last_key_value() {
                Some((last, _)) if page.more => range.start_after.clone_from(last),
                _ => return Ok(()),
            }
        }
    }
}
