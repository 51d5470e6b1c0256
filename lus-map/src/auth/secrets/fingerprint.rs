//! Identifies keys without revealing them, and judges the keys that a connection has proved. "Key" stands for a CHAP
//! secret, a DH-HMAC-CHAP key or a TLS key.

use std::fmt;

use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{Credentials, Secrets, Subject};
use crate::auth::dhchap::DhchapKey;
use crate::model::key::HostKey;

/// A 64-bit hash of a key. It would let its reader test guesses of a weak password, so it is kept as secret as the keys
/// themselves. Users see a [`KeyId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fingerprint(pub(super) u64);

fn hash(key: &[u8], message: &[u8]) -> u64 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    u64::from_be_bytes(*tag.as_ref().first_chunk().expect("the length of SHA-256"))
}

impl Fingerprint {
    /// Stored fingerprints depend on this function.
    pub(crate) fn of(key: &[u8]) -> Self {
        Self(hash(b"LUS key fingerprint", key))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fingerprint(..)")
    }
}

impl Credentials {
    /// The fingerprint of the secret. That of a DH-HMAC-CHAP key does not depend on the hash in its text form.
    pub fn fingerprint(&self) -> Fingerprint {
        let text = std::str::from_utf8(self.secret().expose()).ok();
        match text.and_then(|text| text.parse::<DhchapKey>().ok()) {
            Some(key) => key.fingerprint(),
            None => Fingerprint::of(self.secret().expose()),
        }
    }
}

/// The name of a key in listings: eight hex digits. It depends on a secret of the cluster, and so tells nothing about
/// the key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyId(String);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The keys that a connection has proved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProvenKeys {
    /// The CHAP secret or DH-HMAC-CHAP key.
    pub auth: Option<Fingerprint>,
    /// The TLS key.
    pub tls: Option<Fingerprint>,
}

/// How a connection's keys compare with the stored ones, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyState {
    /// The connection has the newest keys, or needs none.
    Current,
    /// The TLS key has a successor, but is still valid.
    Old,
    /// The connection has not authenticated, and a new login would have to.
    Missing,
    /// One of the keys is no longer valid for the host.
    Withdrawn,
}

impl KeyState {
    /// Whether the connection has valid keys, and all that it needs.
    pub fn is_valid(self) -> bool {
        self <= Self::Old
    }

    /// The name in listings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Old => "old",
            Self::Missing => "missing",
            Self::Withdrawn => "withdrawn",
        }
    }
}

impl Secrets {
    /// The name of the key with `fingerprint` in this cluster.
    pub fn key_id(&self, fingerprint: Fingerprint) -> KeyId {
        let message = [&b"LUS key ID"[..], &fingerprint.0.to_be_bytes()].concat();
        KeyId(format!("{:08x}", hash(&self.challenge_key, &message) >> 32))
    }

    /// Judges the keys that a connection of `host` to `target` has proved.
    pub fn key_state(&self, target: &str, host: &str, proven: ProvenKeys) -> KeyState {
        let Ok(target) = target.parse() else { return KeyState::Current };
        let host = host.parse().ok();
        let needed = self.at_login(Some(&target), host.as_ref()).map(|chap| chap.initiator.fingerprint());
        let of_auth = match proven.auth {
            key if key == needed => KeyState::Current,
            Some(_) => KeyState::Withdrawn,
            None => KeyState::Missing,
        };
        let Some(key) = proven.tls else { return of_auth };
        let valid = host.map_or(&[][..], |initiator| self.tls_keys(&HostKey { target, initiator }));
        of_auth.max(match valid.iter().position(|it| it.fingerprint() == key) {
            Some(0) => KeyState::Current,
            Some(_) => KeyState::Old,
            None => KeyState::Withdrawn,
        })
    }

    /// The keys that `self` has and `other` lacks for the same subject. A [lock](super::Chap::lock) is no key.
    pub(super) fn keys_not_in(&self, other: &Self) -> Vec<HeldKey> {
        let mut found = Vec::new();
        let changed =
            self.iter().filter(|(subject, chap)| !chap.is_lock() && other.chap(subject) != Some(chap));
        for (subject, chap) in changed {
            let theirs = other.chap(subject);
            let pairs = [
                (KeyKind::Host, Some(&chap.initiator), theirs.map(|it| &it.initiator)),
                (KeyKind::Mutual, chap.target.as_ref(), theirs.and_then(|it| it.target.as_ref())),
            ];
            for (kind, own, theirs) in pairs {
                let own = own
                    .map(Credentials::fingerprint)
                    .filter(|own| Some(*own) != theirs.map(Credentials::fingerprint));
                found.extend(own.map(|fingerprint| HeldKey { subject: subject.clone(), kind, fingerprint }));
            }
        }
        for (host, entry) in self.tls_hosts() {
            let new = entry.keys.iter().filter(|key| !other.tls_keys(host).contains(key));
            found.extend(new.map(|key| HeldKey {
                subject: Subject::Host(host.target.clone(), host.initiator.clone()),
                kind: KeyKind::Tls,
                fingerprint: key.fingerprint(),
            }));
        }
        found
    }
}

/// The purpose of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyKind {
    /// A host authenticates with it.
    Host,
    /// The target authenticates with it.
    Mutual,
    Tls,
}

/// One key of a subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HeldKey {
    pub(super) subject: Subject,
    pub(super) kind: KeyKind,
    pub(super) fingerprint: Fingerprint,
}
