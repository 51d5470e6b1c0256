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

use std::cmp::Ordering;
use std::fmt;
use std::time::Duration;

use lus_map::access::narrowed_lus;
use lus_map::backup::EPOCHS_SKIPPED;
use lus_map::begun_luns::BeginNote;
use lus_map::{LusMap, Secrets, Timestamp};
use lusd_ceph::Errno;
use ring::digest::{SHA256, digest};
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
/// Begins the omap keys of the notes, in the object that also has the [`BeginNote`]s.
const KEY_PREFIX: &str = "revoked/";

/// The latest revocation in the map, or the latest change to one object of secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    /// When the map was created or restored.
    created: Timestamp,
    /// The first epoch with the change, or the epoch at the time of a change of the secrets.
    epoch: u64,
    /// The first secrets with the change, or `None` for a change of the map.
    secrets: Option<SecretsVersion>,
}

/// Names one version of the secrets. The numbers start again when lost secrets are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SecretsVersion {
    /// Tells the object from its predecessors and successors.
    object: u64,
    number: u64,
}

impl SecretsVersion {
    /// The version of `secrets`.
    pub(crate) fn of(secrets: &Secrets) -> Self {
        let hash = digest(&SHA256, secrets.challenge_key());
        let object = u64::from_le_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
        Self { object, number: secrets.version() }
    }

    /// Whether these secrets are `other`, or a later version of them.
    fn includes(self, other: Self) -> bool {
        self.object == other.object && self.number >= other.number
    }
}

/// The maps and the secrets that a restore can compare with a note.
pub(crate) struct Known<'a> {
    /// The backup's map, and the later ones that have survived.
    pub(crate) maps: Vec<&'a LusMap>,
    /// The backup's secrets.
    pub(crate) saved_secrets: Option<SecretsVersion>,
    /// The secrets of the pool or of a daemon that the restore compares with.
    pub(crate) surviving_secrets: Option<SecretsVersion>,
}

impl Known<'_> {
    /// Whether the surviving secrets may lack a change that has followed the backup's.
    pub(crate) fn may_lack_secrets(&self) -> bool {
        self.surviving_secrets.is_none_or(|now| self.saved_secrets.is_some_and(|saved| !now.includes(saved)))
    }
}

impl Note {
    /// The note for a change that leads to `map`.
    fn of_map(map: &LusMap) -> Self {
        Self { created: map.meta().created, epoch: map.epoch().0, secrets: None }
    }

    /// The note for a change that leads to `secrets`, while `map` is current.
    pub(crate) fn of_secrets(map: &LusMap, secrets: &Secrets) -> Self {
        Self { secrets: Some(SecretsVersion::of(secrets)), ..Self::of_map(map) }
    }

    /// Returns the note that an entry of a pool's object has, if any.
    pub(super) fn in_entry(key: &str, value: &[u8]) -> Option<Self> {
        Self::parse(value).filter(|_| key.starts_with(KEY_PREFIX))
    }

    /// Each object of secrets has its own key, because its successor knows nothing of its changes.
    fn key(self) -> String {
        self.secrets
            .map_or_else(|| format!("{KEY_PREFIX}map"), |it| format!("{KEY_PREFIX}secrets/{}", it.object))
    }

    fn parse(raw: &[u8]) -> Option<Self> {
        let numbers = str::from_utf8(raw).ok()?.split(' ').map(|word| word.parse().ok());
        let (created, epoch, secrets) = match numbers.collect::<Option<Vec<u64>>>()?[..] {
            [created, epoch] => (created, epoch, None),
            [created, epoch, object, number] => (created, epoch, Some(SecretsVersion { object, number })),
            _ => return None,
        };
        Some(Self { created: Timestamp(created), epoch, secrets })
    }

    /// The note for the same change, if it is made up to `epochs` later.
    fn ahead(self, epochs: u64) -> Self {
        Self { epoch: self.epoch.saturating_add(epochs), ..self }
    }

    /// Whether this note makes `other` needless. The notes of two maps have no order.
    fn follows(self, other: Self) -> bool {
        match (self.secrets, other.secrets) {
            (None, None) => self.created == other.created && self.epoch > other.epoch,
            (Some(own), Some(its)) => {
                own.object == its.object && (own.number, self.epoch) > (its.number, other.epoch)
            }
            _ => false,
        }
    }

    /// Whether the change may be newer than `map`.
    fn may_follow(self, map: &LusMap) -> bool {
        // A change of the secrets leaves the epoch as it is.
        let (first, epoch) = (self.epoch.saturating_add(self.secrets.is_some().into()), map.epoch().0);
        match self.created.cmp(&map.meta().created) {
            Ordering::Greater => true,
            Ordering::Equal => first > epoch,
            // The machine that has restored the note's map may have had a slow clock.
            Ordering::Less => first.saturating_sub(epoch) >= EPOCHS_SKIPPED,
        }
    }

    /// Whether a restore cannot see this change.
    pub(crate) fn is_lost(self, known: &Known<'_>) -> bool {
        let Some(changed) = self.secrets else { return known.maps.iter().all(|map| self.may_follow(map)) };
        let follows_backup = match known.saved_secrets {
            Some(saved) if saved.object == changed.object => !saved.includes(changed),
            _ => known.maps.first().is_none_or(|map| self.may_follow(map)),
        };
        follows_backup && !known.surviving_secrets.is_some_and(|it| it.includes(changed))
    }

    /// Stores the note in a pool that has a disk of `map`, or in another RBD pool if there is none. One pool is enough,
    /// because a restore reads all of them, or else asks.
    async fn write_in_pools(self, session: &Session, map: &LusMap) -> Result<()> {
        if !self.write_in_any(session, pools::of_disks(map)).await? {
            self.write_in_any(session, pools::for_rbd(session).await?).await?;
        }
        Ok(())
    }

    /// Returns false if none of `pools` exists.
    async fn write_in_any(self, session: &Session, pools: Pools) -> Result<bool> {
        let mut tasks = JoinSet::new();
        for (turn, (id, name)) in (0..).zip(pools) {
            let opened = name.clone();
            let (cluster, object) = (session.cluster.clone(), BeginNote::object(session.lus_pool()));
            let later =
                move |_: &str, found: Option<Self>| found.filter(|it| it.follows(self)).or(Some(self));
            let write = async move {
                if turn > 0 {
                    tokio::time::sleep(NEXT_POOL_AFTER * turn).await;
                }
                let pool = begun_luns::open(&cluster, id, &opened).await?;
                begun_luns::update(&pool, &object, &[self.key()], Self::parse, later).await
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
    async fn write_to_monitors(self, session: &Session, map: &LusMap) -> Result<()> {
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
    pub(crate) async fn write(&mut self, session: &Session, map: &LusMap, note: Note) -> Result<bool> {
        if self.written.is_some_and(|it| it == note || it.follows(note)) {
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
                "the change is refused, because a restore could undo it without asking: neither a pool for images ({}) \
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
        self.write(session, before, Note::of_map(after)).await.map(drop)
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
            self.write(session, before, Note::of_map(after)).await?;
        }
        Ok(())
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.created.0, self.epoch)?;
        self.secrets.map_or(Ok(()), |it| write!(f, " {} {}", it.object, it.number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, with_lu};

    fn version(object: u64, number: u64) -> Option<SecretsVersion> {
        Some(SecretsVersion { object, number })
    }

    #[test]
    fn note_is_lost_unless_the_backup_or_a_survivor_has_its_change() {
        let (older, backup) = (empty(), with_lu(&empty(), 1));
        let newer = with_lu(&backup, 2);
        let is_lost = |map: &LusMap, secrets, maps: &[&LusMap], surviving_secrets| {
            let note = Note { secrets, ..Note::of_map(map) };
            assert_eq!(Note::in_entry(&note.key(), note.to_string().as_bytes()), Some(note));
            note.is_lost(&Known { maps: maps.to_vec(), saved_secrets: version(1, 5), surviving_secrets })
        };
        assert!(!is_lost(&backup, None, &[&backup], None));
        assert!(is_lost(&newer, None, &[&backup], version(1, 9)));
        assert!(!is_lost(&newer, None, &[&backup, &newer], None));
        assert!(!is_lost(&backup, version(1, 5), &[&backup], None));
        assert!(is_lost(&older, version(1, 6), &[&backup, &newer], version(1, 5)));
        assert!(!is_lost(&backup, version(1, 6), &[&backup], version(1, 6)));
        // Object 2 has replaced lost secrets.
        assert!(is_lost(&backup, version(1, 6), &[&backup], version(2, 9)));
        assert!(is_lost(&backup, version(2, 3), &[&backup], None));
        assert!(!is_lost(&backup, version(2, 3), &[&backup], version(2, 3)));
        assert!(!is_lost(&older, version(0, 9), &[&backup], None));
    }

    #[test]
    fn note_of_an_older_map_counts_only_if_a_restore_has_made_that_map() {
        let backup = empty();
        let (created, epoch) = (Timestamp(backup.meta().created.0 - 1), backup.epoch().0);
        let may_follow = |epoch| Note { created, epoch, secrets: None }.may_follow(&backup);
        assert!(!may_follow(epoch + 100) && may_follow(epoch + EPOCHS_SKIPPED));
    }
}
