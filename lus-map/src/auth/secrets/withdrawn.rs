//! Remembers the fingerprints of the keys that were removed or replaced, so that an old file cannot bring one back
//! unnoticed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::fingerprint::{Fingerprint, HeldKey, KeyId, KeyKind};
use super::{SECRETS_BYTES_MAX, Secrets, SecretsChangeError, Subject};
use crate::map::wire::pb;
use crate::value::time::Timestamp;

/// Maximum number of withdrawals that are remembered. Each takes 30 bytes. The oldest are forgotten first.
pub const WITHDRAWN_MAX: usize = 10_000;

/// The time of each withdrawal, by key and by a hash of the subject that lost it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Withdrawals(Arc<BTreeMap<(Fingerprint, u64), Timestamp>>);

fn entry(key: &HeldKey) -> (Fingerprint, u64) {
    (key.fingerprint, xxh3_64(key.subject.to_words().as_bytes()))
}

impl Withdrawals {
    /// Adds the entries `new`, and forgets the oldest beyond the limit.
    fn extend(&mut self, new: impl IntoIterator<Item = ((Fingerprint, u64), Timestamp)>) {
        let all = Arc::make_mut(&mut self.0);
        for (entry, when) in new {
            let known = all.entry(entry).or_insert(when);
            *known = when.max(*known);
        }
        if let Some(excess @ 1..) = all.len().checked_sub(WITHDRAWN_MAX) {
            let by_age = BTreeSet::from_iter(all.iter().map(|(entry, when)| (*when, *entry)));
            for (_, entry) in by_age.iter().take(excess) {
                all.remove(entry);
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.extend(other.0.iter().map(|(entry, when)| (*entry, *when)));
    }

    /// The last time at which any subject lost `key`.
    fn latest(&self, key: Fingerprint) -> Option<Timestamp> {
        self.0.range((key, 0)..=(key, u64::MAX)).map(|(_, when)| *when).max()
    }

    pub(super) fn encode(&self) -> Vec<pb::WithdrawnKey> {
        let entries = self.0.iter();
        entries
            .map(|((key, subject), when)| pb::WithdrawnKey {
                fingerprint: key.0,
                subject: *subject,
                when_us: when.0,
            })
            .collect()
    }

    pub(super) fn decode(stored: &[pb::WithdrawnKey]) -> Self {
        let mut all = Self::default();
        all.extend(
            stored.iter().map(|it| ((Fingerprint(it.fingerprint), it.subject), Timestamp(it.when_us))),
        );
        all
    }
}

/// A withdrawn key that a change would make valid again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReturningKey {
    /// The subject that would get the key.
    pub subject: Subject,
    kind: KeyKind,
    id: KeyId,
    withdrawn: Timestamp,
}

impl fmt::Display for ReturningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match (self.kind, self.subject.is_nvme()) {
            (KeyKind::Host, false) => "CHAP secret",
            (KeyKind::Mutual, false) => "mutual CHAP secret",
            (KeyKind::Host, true) => "DH-HMAC-CHAP key",
            (KeyKind::Mutual, true) => "controller key",
            (KeyKind::Tls, _) => "TLS key",
        };
        write!(f, "{kind} {} for {}, withdrawn on {}", self.id, self.subject, self.withdrawn)
    }
}

impl Secrets {
    /// Records the keys that `previous` has and `self` lacks as withdrawn. Every change passes through here.
    #[must_use]
    pub fn recording_withdrawals(mut self, previous: &Self, now: Timestamp) -> Self {
        let gone = previous.keys_not_in(&self);
        if !gone.is_empty() {
            // A slow clock must not make the newest entries the first to be forgotten.
            let when = self.withdrawn.0.values().copied().fold(now, Timestamp::max);
            self.withdrawn.extend(gone.iter().map(|key| (entry(key), when)));
            if self.to_pb().encoded_len() > SECRETS_BYTES_MAX {
                self.withdrawn = previous.withdrawn.clone();
            }
        }
        self
    }

    /// Whether any key was withdrawn.
    pub fn has_withdrawals(&self) -> bool {
        !self.withdrawn.0.is_empty()
    }

    /// Returns the next version of the secrets, without the keys that the backup `saved` has withdrawn after they were
    /// set. Returns `None` if there are none. [`merged`](Self::merged) handles the keys that were replaced.
    ///
    /// # Errors
    /// [`SecretsChangeError::TooOld`].
    pub fn without_withdrawn(&self, saved: &Self) -> Result<Option<Self>, SecretsChangeError> {
        let is_withdrawn = |subject: Subject, kind, fingerprint, set: Timestamp| {
            saved
                .withdrawn
                .0
                .get(&entry(&HeldKey { subject, kind, fingerprint }))
                .is_some_and(|when| *when >= set)
        };
        let mut left = self.clone();
        left.chaps.retain(|subject, it| {
            saved.chap(subject).is_some()
                || !is_withdrawn(subject.clone(), KeyKind::Host, it.initiator.fingerprint(), it.changed)
        });
        left.tls.retain(|host, it| {
            let (subject, set) = (Subject::Host(host.target.clone(), host.initiator.clone()), it.changed);
            it.keys.retain(|key| {
                saved.tls_keys(host).contains(key)
                    || !is_withdrawn(subject.clone(), KeyKind::Tls, key.fingerprint(), set)
            });
            !it.keys.is_empty()
        });
        (left != *self).then(|| left.next()).transpose()
    }

    /// The withdrawn keys that `next` makes valid again. A key that several subjects shared, and that one of them still
    /// has, is withdrawn only for those that lost it.
    pub fn returning_in(&self, next: &Self) -> Vec<ReturningKey> {
        let mut new = next.keys_not_in(self);
        // Thousands of hosts can share one key, and each lookup visits all its entries.
        let distinct = BTreeSet::from_iter(new.iter().map(|key| key.fingerprint));
        let latest =
            BTreeMap::from_iter(distinct.into_iter().filter_map(|it| Some((it, self.withdrawn.latest(it)?))));
        new.retain(|key| latest.contains_key(&key.fingerprint));
        if new.is_empty() {
            return Vec::new();
        }
        let in_use = self.keys_not_in(&Self::new(self.challenge_key));
        let in_use = BTreeSet::from_iter(in_use.iter().map(|key| key.fingerprint));
        let returning = new.into_iter().filter_map(|key| {
            let of_others =
                latest.get(&key.fingerprint).copied().filter(|_| !in_use.contains(&key.fingerprint));
            let withdrawn = self.withdrawn.0.get(&entry(&key)).copied().or(of_others)?;
            Some(ReturningKey {
                id: self.key_id(key.fingerprint),
                subject: key.subject,
                kind: key.kind,
                withdrawn,
            })
        });
        returning.collect()
    }
}

#[cfg(test)]
mod tests;
