//! The evidence that access was narrowed or a secret was changed, which outlives the map.
//!
//! The image of a disk notes [each mapping that ends](super::ended_luns), but not a removed host, a narrower rule or a new
//! secret. Before such a change, one of the [`pools`] therefore notes which map or secrets will be the first to have
//! it. A restore after a loss asks for a confirmation if a note is newer than everything that it could compare with.
//!
//! If no pool accepts the note, the [`monitors`] keep it. A note whose change has not committed only causes a needless
//! question.

pub(super) mod monitors;
pub(crate) mod pools;

use std::fmt;
use std::time::Duration;

use lus_map::access::narrowed_lus;
use lus_map::begun_luns::BeginNote;
use lus_map::{LusMap, Timestamp};
use lusd_ceph::Errno;
use tokio::task::JoinSet;

use self::pools::Pools;
use super::begun_luns;
use super::caps::PoolNames;
use super::session::Session;
use crate::cli::error::{Failure, Result};

/// Access must be revocable while a pool hangs, so a change waits only this long for the pools.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The next pool is tried if the earlier ones have not answered within this time.
const NEXT_POOL_AFTER: Duration = Duration::from_millis(100);
/// A [`Recorder`]'s second note is this far ahead. A backup from these epochs needs a confirmation.
const EPOCHS_AHEAD: u64 = 16;
/// The omap keys of the notes, in the object that also has the [`BeginNote`]s.
const MAP_KEY: &str = "revoked/map";
const SECRETS_KEY: &str = "revoked/secrets";

/// The latest revocation of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    /// When the map was created or restored.
    created: Timestamp,
    /// The first epoch with the change, or the epoch at the time of a change of the secrets.
    epoch: u64,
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

impl Known<'_> {
    /// Whether no secrets have survived. A daemon replaces lost ones with an empty first version.
    pub(crate) fn lacks_secrets(&self) -> bool {
        self.surviving_secrets <= 1
    }
}

impl Note {
    /// The note for a change that leads to `map`.
    fn of_map(map: &LusMap) -> Self {
        Self::of_secrets(map, 0)
    }

    /// The note for a change that leads to `version` of the secrets, while `map` is current.
    pub(crate) fn of_secrets(map: &LusMap, version: u64) -> Self {
        Self { created: map.meta().created, epoch: map.epoch().0, secrets: version }
    }

    /// The note for a change at the time `now` that leads to `version` of the secrets, while there is no map.
    pub(crate) fn without_map(now: Timestamp, version: u64) -> Self {
        Self { created: now, epoch: 0, secrets: version }
    }

    /// Returns the notes among the entries of a pool's object.
    pub(super) fn find<'a>(value: impl Fn(&str) -> Option<&'a [u8]>) -> impl Iterator<Item = Self> {
        [MAP_KEY, SECRETS_KEY].into_iter().filter_map(move |key| Self::parse(value(key)?))
    }

    fn parse(raw: &[u8]) -> Option<Self> {
        let mut numbers = str::from_utf8(raw).ok()?.split(' ').map(|word| word.parse().ok());
        Some(Self {
            created: Timestamp(numbers.next()??),
            epoch: numbers.next()??,
            secrets: numbers.next()??,
        })
    }

    /// The note for the same change, if it is made up to `epochs` later.
    fn ahead(self, epochs: u64) -> Self {
        Self { epoch: self.epoch.saturating_add(epochs), ..self }
    }

    /// Whether `old` is needless beside this note.
    fn replaces(self, old: Self) -> bool {
        self != old && (self.secrets == 0) == (old.secrets == 0) && !old.follows(self)
    }

    fn follows(self, other: Self) -> bool {
        self.created == other.created && (self.epoch, self.secrets) > (other.epoch, other.secrets)
    }

    /// Whether a restore cannot see this change.
    pub(crate) fn is_lost(self, known: &Known<'_>) -> bool {
        let lacks = |map: &LusMap| {
            let saved = Self::of_secrets(map, known.saved_secrets);
            self.epoch > saved.epoch || self.created > saved.created || self.follows(saved)
        };
        match self.secrets {
            0 => known.maps.iter().all(|map| lacks(map)),
            version => {
                // The secrets of a map that has replaced a lost one may have started again, and so may their notes.
                let is_of_unknown_map = known.maps.iter().all(|map| self.created > map.meta().created);
                is_of_unknown_map
                    || (version > known.surviving_secrets && known.maps.first().is_none_or(|map| lacks(map)))
            }
        }
    }

    /// Stores the note in a pool that has a disk of `map`, or in another RBD pool if there is none. One pool is enough,
    /// because a restore reads all of them, or else asks.
    async fn write_in_pools(self, session: &Session, map: Option<&LusMap>) -> Result<()> {
        if !self.write_in_any(session, pools::of_disks(map)).await? {
            self.write_in_any(session, pools::for_rbd(session).await?).await?;
        }
        Ok(())
    }

    /// Returns false if none of `pools` exists.
    async fn write_in_any(self, session: &Session, pools: Pools) -> Result<bool> {
        let (key, mut tasks) = (if self.secrets == 0 { MAP_KEY } else { SECRETS_KEY }, JoinSet::new());
        for (turn, (id, name)) in (0..).zip(pools) {
            let opened = name.clone();
            let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
            let later =
                move |_: &str, found: Option<Self>| found.filter(|it| !self.replaces(*it)).or(Some(self));
            let write = async move {
                if turn > 0 {
                    tokio::time::sleep(NEXT_POOL_AFTER * turn).await;
                }
                let pool = begun_luns::open(&cluster, id, &opened).await?;
                begun_luns::update(&pool, &object, &[key.to_owned()], Self::parse, later).await
            };
            tasks.spawn(async move { (name, tokio::time::timeout(TIMEOUT, write).await) });
        }
        let mut result = Ok(false);
        while let Some(done) = tasks.join_next().await {
            let (name, done) = done.expect("a write does not panic");
            match done.unwrap_or_else(|_| Err(Failure::new(Errno::ETIMEDOUT, "it does not answer"))) {
                Ok(()) => return Ok(true),
                Err(gone) if gone.errno == Errno::ENOENT => {}
                Err(it) => result = Err(Failure::new(it.errno, format!("{name}: {}", it.message))),
            }
        }
        result
    }

    /// Stores the note with the monitors, for the first of those pools that still exists.
    async fn write_to_monitors(self, session: &Session, map: Option<&LusMap>) -> Result<()> {
        let (names, others) = tokio::try_join!(PoolNames::read(session), pools::for_rbd(session))?;
        let current = pools::of_disks(map).into_iter().chain(others).find_map(|(id, name)| match id {
            Some(id) => names.name(i64::try_from(id).ok()?),
            None => names.ids().filter_map(|id| names.name(id)).find(|it| *it == name),
        });
        match current {
            Some(pool) => monitors::write(session, pool, self).await,
            None => Ok(()),
        }
    }
}

/// Writes the notes for the attempts at one change.
///
/// A busy map changes faster than a failing pool or the monitors answer. So later attempts do not wait for pools that have
/// failed, and note a map that is some epochs ahead.
#[derive(Default)]
pub(crate) struct Recorder {
    /// Why no pool has accepted a note.
    pools_failure: Option<Failure>,
    written: Option<Note>,
    epochs_ahead: u64,
}

impl Recorder {
    /// Stores `note` for a change to the current `map` or its secrets, unless an earlier note covers it. Returns whether that has needed
    /// the monitors, so that the map may have changed meanwhile.
    ///
    /// # Errors
    /// Neither a pool nor the monitors accept it, so the change must not be made.
    pub(crate) async fn write(
        &mut self,
        session: &Session,
        map: Option<&LusMap>,
        note: Note,
    ) -> Result<bool> {
        if self.written.is_some_and(|it| it == note || (it.follows(note) && it.secrets >= note.secrets)) {
            return Ok(false);
        }
        if self.pools_failure.is_none() {
            self.pools_failure = note.write_in_pools(session, map).await.err();
        }
        let Some(pools) = &self.pools_failure else {
            self.written = Some(note);
            return Ok(false);
        };
        let note = note.ahead(self.epochs_ahead);
        note.write_to_monitors(session, map).await.map_err(|monitors| {
            let (cause, user) = match monitors.errno {
                Errno::EACCES => ("this user may not change pools", ", or with lus as client.admin"),
                _ => (monitors.message.as_str(), ""),
            };
            let why = format!(
                "the change is refused, because a restore could undo it without asking: neither an RBD pool ({}) \
                 nor the monitors ({cause}) can record it; repeat it when that pool accepts writes{user}",
                pools.message
            );
            Failure::new(pools.errno, why)
        })?;
        (self.written, self.epochs_ahead) = (Some(note), EPOCHS_AHEAD.max(self.epochs_ahead * 2));
        Ok(true)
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
        self.write(session, Some(before), Note::of_map(after)).await.map(drop)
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
        if narrowed_lus(before, after, &before.diff(after)).is_some() {
            self.write(session, Some(before), Note::of_map(after)).await?;
        }
        Ok(())
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.created.0, self.epoch, self.secrets)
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
        let created = backup.meta().created;
        assert!(!is_lost(Note::without_map(Timestamp(created.0 - 1), 2), &[&backup], 0));
        assert!(is_lost(Note::without_map(Timestamp(created.0 + 1), 2), &[&backup], 2));
    }
}
