//! The evidence that access was narrowed or a secret was changed, which outlives the map.
//!
//! The image of a disk notes [each mapping that ends](super::ended_luns), but not a removed host, a narrower rule or a new
//! secret. Before such a change, a pool with disks therefore notes which map or secrets will be the first to have
//! it. A restore after a loss asks for a confirmation if a note is newer than everything that it could compare with.
//!
//! If no pool accepts the note, the [`monitors`] keep it. A note whose change has not committed only causes a needless
//! question.

pub(super) mod monitors;

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use lus_map::access::narrowed_lus;
use lus_map::begun_luns::BeginNote;
use lus_map::ended_luns::EndNote;
use lus_map::{Backend, LusMap};
use lusd_ceph::Errno;
use tokio::task::JoinSet;

use super::begun_luns;
use super::caps::PoolNames;
use super::session::Session;
use crate::cli::error::{Failure, Result};

/// Access must be revocable while a pool hangs, so a change waits only this long for the pools.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The next pool is tried if the earlier ones have not answered within this time.
const NEXT_POOL_AFTER: Duration = Duration::from_millis(100);
/// The omap keys of the notes, in the object that also has the [`BeginNote`]s.
const MAP_KEY: &str = "revoked/map";
const SECRETS_KEY: &str = "revoked/secrets";

/// The latest revocation of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    /// The first map with the change, or the map at the time of a change of the secrets.
    map: EndNote,
    /// The first version of the secrets with the change, or 0 for a change of the map.
    secrets: u64,
}

/// The maps and the versions of the secrets that a restore can compare with a note.
pub(crate) struct Known<'a> {
    /// The backup's map, and the later ones that have survived.
    pub(crate) maps: Vec<&'a LusMap>,
    /// The version of the backup's secrets, or 0.
    pub(crate) saved_secrets: u64,
    /// The version of the secrets that the pool or a daemon still has, or 0.
    pub(crate) surviving_secrets: u64,
}

impl Note {
    /// The note for a change that leads to `map`.
    fn of_map(map: &LusMap) -> Self {
        Self { map: EndNote::of(map), secrets: 0 }
    }

    /// The note for a change that leads to `version` of the secrets, while `map` is current.
    pub(crate) fn of_secrets(map: &LusMap, version: u64) -> Self {
        Self { map: EndNote::of(map), secrets: version }
    }

    /// Returns the notes among the entries of a pool's object.
    pub(super) fn find<'a>(value: impl Fn(&str) -> Option<&'a [u8]>) -> impl Iterator<Item = Self> {
        [MAP_KEY, SECRETS_KEY].into_iter().filter_map(move |key| Self::parse(value(key)?))
    }

    fn parse(raw: &[u8]) -> Option<Self> {
        let secrets = str::from_utf8(raw).ok()?.split(' ').nth(2)?.parse().ok()?;
        Some(Self { map: EndNote::parse(raw)?, secrets })
    }

    /// Whether `old` is needless beside this note.
    fn replaces(self, old: Self) -> bool {
        self != old && (self.secrets == 0) == (old.secrets == 0) && !old.follows(self)
    }

    fn follows(self, other: Self) -> bool {
        self.map.follows(other.map) || (self.map == other.map && self.secrets > other.secrets)
    }

    /// Whether a restore cannot see this change.
    pub(crate) fn is_lost(self, known: &Known<'_>) -> bool {
        let lacks = |map: &LusMap| {
            self.map.may_be_newer_than(map) || self.follows(Self::of_secrets(map, known.saved_secrets))
        };
        match self.secrets {
            0 => known.maps.iter().all(|map| lacks(map)),
            version => version > known.surviving_secrets && known.maps.first().is_none_or(|map| lacks(map)),
        }
    }

    /// Stores the note in a pool that has a disk of `map`. One pool is enough, because a restore reads all of them, or else
    /// asks.
    async fn write_in_pools(self, session: &Session, map: &LusMap) -> Result<()> {
        let pools = HashMap::<_, _>::from_iter(pools_of(map));
        let (key, mut tasks) = (if self.secrets == 0 { MAP_KEY } else { SECRETS_KEY }, JoinSet::new());
        for (turn, (name, id)) in (0..).zip(pools) {
            let name = name.to_owned();
            let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
            let later =
                move |_: &str, found: Option<Self>| found.filter(|it| !self.replaces(*it)).or(Some(self));
            let write = async move {
                if turn > 0 {
                    tokio::time::sleep(NEXT_POOL_AFTER * turn).await;
                }
                let pool = begun_luns::open(&cluster, id, &name).await?;
                begun_luns::update(&pool, &object, &[key.to_owned()], Self::parse, later).await
            };
            tasks.spawn(tokio::time::timeout(TIMEOUT, write));
        }
        let mut result = Ok(());
        while let Some(done) = tasks.join_next().await {
            let done = done.expect("a write does not panic");
            match done.unwrap_or_else(|_| Err(Failure::new(Errno::ETIMEDOUT, "it does not answer"))) {
                Ok(()) => return Ok(()),
                // No host can use the disks of a pool that is gone.
                Err(gone) if gone.errno == Errno::ENOENT => {}
                failed => result = failed,
            }
        }
        result
    }

    /// Stores the note with the monitors, for the first pool that has a disk of `map` and still exists.
    async fn write_to_monitors(self, session: &Session, map: &LusMap) -> Result<()> {
        let names = PoolNames::read(session).await?;
        let current = pools_of(map).find_map(|(name, id)| match id {
            Some(id) => names.name(i64::try_from(id).ok()?),
            None => names.ids().any(|id| names.name(id) == Some(name)).then_some(name),
        });
        match current {
            Some(pool) => monitors::write(session, pool, self).await,
            None => Ok(()),
        }
    }
}

/// Writes the notes for the attempts at one change.
#[derive(Default)]
pub(crate) struct Recorder {
    /// Why no pool has accepted a note. Later attempts do not wait for the pools, or a busy map would keep the change from
    /// committing.
    pools_failure: Option<Failure>,
}

impl Recorder {
    /// Stores `note` for a pool that has a disk of `map`.
    ///
    /// # Errors
    /// Neither a pool nor the monitors accept it, so the change must not be made.
    pub(crate) async fn write(&mut self, session: &Session, map: &LusMap, note: Note) -> Result<()> {
        if self.pools_failure.is_none() {
            self.pools_failure = note.write_in_pools(session, map).await.err();
        }
        let Some(pools) = &self.pools_failure else { return Ok(()) };
        note.write_to_monitors(session, map).await.map_err(|monitors| {
            let why = format!(
                "the change was not made, because a restore could undo it without asking: neither a pool with disks ({}) \
                 nor the monitors ({}) can record it; repeat it when a pool accepts writes, or with lus as client.admin",
                pools.message, monitors.message
            );
            Failure::new(pools.errno, why)
        })
    }

    /// Notes a change that has ended a mapping whose image lacks [its own note](super::ended_luns).
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(crate) async fn note_unmap(
        &mut self,
        session: &Session,
        before: &LusMap,
        after: &LusMap,
    ) -> Result<()> {
        self.write(session, before, Note::of_map(after)).await
    }

    /// Writes the note that the change from `before` to `after` needs, if any.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(crate) async fn note_change(
        &mut self,
        session: &Session,
        before: &LusMap,
        after: &LusMap,
    ) -> Result<()> {
        // After the last disk has gone, later revocations have no pool for their notes.
        let is_needed =
            narrowed_lus(before, after, &before.diff(after)).is_some() || pools_of(after).next().is_none();
        if is_needed { self.write(session, before, Note::of_map(after)).await } else { Ok(()) }
    }
}

/// The name and the ID of each disk's pool. A map that is not enabled names the pools of another cluster.
fn pools_of(map: &LusMap) -> impl Iterator<Item = (&str, Option<u64>)> {
    map.lus().filter(|_| map.meta().is_enabled()).filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((image.pool(), lu.pool_id)),
        _ => None,
    })
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.map, self.secrets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, with_lu};

    #[test]
    fn note_is_lost_unless_the_backup_or_a_survivor_has_its_change() {
        let (older, backup) = (empty(), with_lu(&empty(), 1));
        let newer = with_lu(&backup, 2);
        let is_lost = |note: Note, maps: &[&LusMap], surviving_secrets| {
            assert_eq!(Note::parse(note.to_string().as_bytes()), Some(note));
            note.is_lost(&Known { maps: maps.to_vec(), saved_secrets: 5, surviving_secrets })
        };
        assert!(!is_lost(Note::of_map(&backup), &[&backup], 0));
        assert!(is_lost(Note::of_map(&newer), &[&backup], 9));
        assert!(!is_lost(Note::of_map(&newer), &[&backup, &newer], 0));
        assert!(!is_lost(Note::of_secrets(&older, 9), &[&backup], 0));
        assert!(!is_lost(Note::of_secrets(&backup, 5), &[&backup], 0));
        assert!(is_lost(Note::of_secrets(&backup, 6), &[&backup, &newer], 5));
        assert!(!is_lost(Note::of_secrets(&backup, 6), &[&backup], 6));
        // The versions start again after `lus init --reset-secrets`.
        assert!(is_lost(Note::of_secrets(&newer, 3), &[&backup], 0));
    }
}
