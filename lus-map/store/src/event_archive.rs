//! Keeps the increments that describe failures and moves for longer than the map does, whose history a busy cloud
//! replaces within hours. The keys of the object `lus_events` are `CLASS.EPOCH`, so writing one twice is harmless.

use lus_map::events::events;
use lus_map::{Epoch, Event, EventKind, Increment};

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, Write, write_or_create};
use crate::store::MapStore;

const OBJECT: &str = "lus_events";
/// Number of increments of each class that trimming keeps.
pub const ARCHIVED_MAX: usize = 1000;
/// Key prefix of verdicts, failovers and fences. They have their own quota, because a rebalancing takes many epochs.
const FAILURES: &str = "failure.";
/// Key prefix of all other events, except configuration changes.
const ROUTINE: &str = "routine.";
/// Number of increments per read.
const PAGE: u64 = 64;

fn class_of(increment: &Increment) -> Option<&'static str> {
    let kinds: Vec<EventKind> = events([increment]).ok()?.iter().map(|event| event.kind).collect();
    if kinds.iter().any(|kind| matches!(kind, EventKind::Verdict | EventKind::Failover | EventKind::Fence)) {
        return Some(FAILURES);
    }
    kinds.iter().any(|kind| *kind != EventKind::Config).then_some(ROUTINE)
}

impl MapStore {
    /// Archives `increment`, unless it only changes the configuration. Returns whether it was archived.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn archive(&self, increment: &Increment) -> Result<bool, StoreError> {
        let Some(class) = class_of(increment) else { return Ok(false) };
        let set_omap = vec![(format!("{class}{:020}", increment.epoch.0), increment.encode().into())];
        write_or_create(&*self.inner.objects, OBJECT, Write { set_omap, ..Write::default() }).await?;
        Ok(true)
    }

    /// Removes all but the newest [`ARCHIVED_MAX`] increments of each class.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn trim_archive(&self) -> Result<(), StoreError> {
        for class in [FAILURES, ROUTINE] {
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
