//! The CHAP secrets and NVMe keys, stored in the object [`SECRETS_OBJECT`] in the namespace [`SECRETS_NAMESPACE`] of the map's pool.
//! They are kept out of the map so that users without access to them can still read the map, its dumps and its history.
//!
//! A login to a target uses the host's secret if it has one, or else the target's. Discovery has its own secret. If a
//! secret applies, authentication is mandatory.
//!
//! [`Secret`] is never printed or serialized; its bytes are only available through `expose`.

mod fingerprint;
mod tls_keys;
mod withdrawn;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prost::Message;
use serde::Serialize;

pub use self::fingerprint::{Fingerprint, KeyId, KeyState, ProvenKeys};
pub use self::tls_keys::{TlsChange, TlsKeys};
use self::withdrawn::Withdrawals;
pub use self::withdrawn::{ReturningKey, WITHDRAWN_MAX};
use super::dhchap::DhchapKeys;
use super::tls::{KEYS_MAX, NAMES_BYTES_MAX};
use crate::map::wire::{Corrupt, message, name, pb};
use crate::model::WRITER;
use crate::model::key::HostKey;
use crate::model::nvme::{NVME_WRITER, TLS_WRITER};
use crate::value::id::{Iqn, is_nqn};
use crate::value::time::Timestamp;

/// The RADOS namespace of the secrets. Having a separate one allows cephx caps that exclude it.
pub const SECRETS_NAMESPACE: &str = "secrets";
/// Name of the RADOS object that stores the secrets.
pub const SECRETS_OBJECT: &str = "lus_secrets";
/// The xattr that holds the secrets' version (their write count) in decimal.
pub const SECRETS_VERSION_XATTR: &str = "version";
/// Maximum size of the secrets object in bytes.
pub const SECRETS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of entries: one per target or host that has a secret, one per host with TLS keys, and one for discovery.
pub const SECRETS_MAX: usize = 16_384;
/// Minimum length of a CHAP secret in bytes (RFC 7143 9.2.1: 96 bits).
pub const SECRET_BYTES_MIN: usize = 12;
/// Maximum length of a CHAP secret in bytes.
pub const SECRET_BYTES_MAX: usize = 255;
/// Maximum length of a CHAP name (CHAP_N) in bytes.
pub const CHAP_NAME_BYTES_MAX: usize = 255;
/// Length in bytes of the key with which daemons mark their CHAP challenges, so that they can detect an initiator that
/// sends one of those challenges back (a reflection attack).
pub const CHALLENGE_KEY_BYTES: usize = 32;
/// The format version (writer level) that a LUS program must support to modify the secrets object.
const SECRETS_WRITER: u32 = 2;

/// A CHAP secret. `Debug` does not reveal it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Arc<[u8]>);

impl Secret {
    /// Validates and wraps a secret.
    ///
    /// # Errors
    /// [`SecretsChangeError::Length`]; [`SecretsChangeError::Control`] for control characters, which cannot be typed on
    /// an initiator.
    pub fn new(bytes: &[u8]) -> Result<Self, SecretsChangeError> {
        if !(SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&bytes.len()) {
            return Err(SecretsChangeError::Length(bytes.len()));
        }
        if bytes.iter().any(u8::is_ascii_control) {
            return Err(SecretsChangeError::Control);
        }
        Ok(Self(bytes.into()))
    }

    /// The raw secret, for computing CHAP responses and for storage.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A CHAP name (CHAP_N) and its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    name: Arc<str>,
    secret: Secret,
}

impl Credentials {
    /// Validates `name` and pairs it with `secret`.
    ///
    /// # Errors
    /// [`SecretsChangeError::Name`] if the name is empty, longer than 255 bytes, or contains control characters.
    pub fn new(name: &str, secret: Secret) -> Result<Self, SecretsChangeError> {
        if name.is_empty() || name.len() > CHAP_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return Err(SecretsChangeError::Name);
        }
        Ok(Self { name: name.into(), secret })
    }

    /// The CHAP name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The CHAP secret.
    pub fn secret(&self) -> &Secret {
        &self.secret
    }
}

/// The scope that a CHAP secret applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Subject {
    /// Discovery sessions.
    Discovery,
    /// All hosts of a target that have no secret of their own.
    Target(Iqn),
    /// One host, given as target name and initiator name.
    Host(Iqn, Iqn),
}

impl Subject {
    /// Whether the subject is an NVMe subsystem or one of its hosts, whose secrets are DH-HMAC-CHAP keys.
    pub fn is_nvme(&self) -> bool {
        matches!(self, Self::Target(target) | Self::Host(target, _) if target.is_nqn())
    }

    /// The stored form: `discovery`, `TARGET` or `TARGET HOST`.
    pub(crate) fn to_words(&self) -> String {
        match self {
            Self::Discovery => "discovery".to_owned(),
            Self::Target(target) => target.to_string(),
            Self::Host(target, host) => format!("{target} {host}"),
        }
    }

    pub(crate) fn from_words(words: &str) -> Option<Self> {
        Some(match words.split_once(' ') {
            None if words == "discovery" => Self::Discovery,
            None => Self::Target(name(words).ok()?),
            Some((target, host)) => Self::Host(name(target).ok()?, name(host).ok()?),
        })
    }

    fn validate(&self, chap: &Chap) -> Result<(), SecretsChangeError> {
        if self.is_nvme() { DhchapKeys::parse(chap).map(drop) } else { Ok(()) }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Discovery => f.write_str("discovery"),
            Self::Target(target) => write!(f, "target '{target}'"),
            Self::Host(target, initiator) => write!(f, "host '{initiator}' of target '{target}'"),
        }
    }
}

/// The CHAP settings of one [`Subject`]: discovery, a target or a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chap {
    /// The credentials that the initiator must present.
    pub initiator: Credentials,
    /// The credentials that the target presents for mutual CHAP. `None` if mutual CHAP is not configured.
    pub target: Option<Credentials>,
    /// When the credentials were last set.
    pub changed: Timestamp,
}

impl Chap {
    /// Stands in for credentials that a restore lacks. It is older than any real ones, so a later restore replaces it.
    pub fn lock(random: Credentials) -> Self {
        Self { initiator: random, target: None, changed: Timestamp(0) }
    }

    /// Whether these credentials are a [lock](Self::lock).
    pub fn is_lock(&self) -> bool {
        self.changed == Timestamp(0)
    }
}

/// Why a CHAP secret or a change to the secrets was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsChangeError {
    /// The secret is too short or too long.
    #[error(
        "the secret has {0} bytes; it must have {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} (RFC 7143 9.2.1)"
    )]
    Length(usize),
    /// The secret contains control characters.
    #[error("the secret contains control characters")]
    Control,
    /// The secret for a subsystem is not a DH-HMAC-CHAP key.
    #[error("an NVMe subsystem needs a key from nvme gen-dhchap-key: {0}")]
    Dhchap(&'static str),
    /// The NQNs do not fit into a TLS identity.
    #[error(
        "the NQNs of the host and the subsystem have {0} bytes together, and TLS allows {NAMES_BYTES_MAX}; use a shorter NQN"
    )]
    TlsNames(usize),
    /// The host has the maximum number of TLS keys. Holds the command that drops the old ones.
    #[error("the host has {KEYS_MAX} TLS keys already; once it uses the newest, run: {0}")]
    TlsKeys(String),
    /// The CHAP name is empty, too long, or contains control characters.
    #[error("a CHAP name must have 1 to {CHAP_NAME_BYTES_MAX} bytes and no control characters")]
    Name,
    /// An initiator and a target would share one secret, which allows a reflection attack.
    #[error(
        "the same secret must not be used by both an initiator and a target (RFC 7143 9.2.1): it is already used by {0}"
    )]
    BothDirections(Subject),
    /// No CHAP secret is set for this target or host, or for discovery.
    #[error("{0} has no authentication")]
    NotSet(Subject),
    /// The limit on the number or total size of secrets would be exceeded.
    #[error("too many secrets: the limit is {SECRETS_MAX} subjects and {SECRETS_BYTES_MAX} bytes in total")]
    TooMany,
    /// The secrets object requires a newer format version (writer level) than this version of LUS supports.
    #[error("object '{SECRETS_OBJECT}' requires writer level {0}, this version has {WRITER}")]
    TooOld(u32),
}

/// One version of all CHAP secrets of a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    min_writer: u32,
    version: u64,
    challenge_key: [u8; CHALLENGE_KEY_BYTES],
    chaps: BTreeMap<Subject, Chap>,
    tls: BTreeMap<HostKey, TlsKeys>,
    withdrawn: Withdrawals,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets")
            .field("version", &self.version)
            .field("subjects", &self.chaps.len())
            .finish()
    }
}

impl Secrets {
    /// Creates an empty set of secrets. `challenge_key` must be random, and never changes.
    pub fn new(challenge_key: [u8; CHALLENGE_KEY_BYTES]) -> Self {
        Self {
            min_writer: SECRETS_WRITER,
            version: 1,
            challenge_key,
            chaps: BTreeMap::new(),
            tls: BTreeMap::new(),
            withdrawn: Withdrawals::default(),
        }
    }

    /// The version of the secrets, which is incremented on each write.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The key with which daemons recognize CHAP challenges issued by this cluster, in order to detect reflection
    /// attacks.
    pub fn challenge_key(&self) -> &[u8; CHALLENGE_KEY_BYTES] {
        &self.challenge_key
    }

    /// The CHAP settings of discovery and of each target and host that has a secret, sorted by `Subject`.
    pub fn iter(&self) -> impl Iterator<Item = (&Subject, &Chap)> {
        self.chaps.iter()
    }

    /// The number of entries, which [`SECRETS_MAX`] limits.
    pub fn count(&self) -> usize {
        self.chaps.len() + self.tls.len()
    }

    /// The CHAP settings of exactly `subject`. For a host, this does not fall back to the target's settings.
    pub fn chap(&self, subject: &Subject) -> Option<&Chap> {
        self.chaps.get(subject)
    }

    /// The CHAP settings that apply to a login: the host's, or else the target's. A `target` of `None` means discovery.
    pub fn at_login(&self, target: Option<&Iqn>, initiator: Option<&Iqn>) -> Option<&Chap> {
        let Some(target) = target else { return self.chap(&Subject::Discovery) };
        let own =
            initiator.and_then(|initiator| self.chap(&Subject::Host(target.clone(), initiator.clone())));
        own.or_else(|| self.chap(&Subject::Target(target.clone())))
    }

    /// Returns the next version of the secrets, with `chap` set for `subject`.
    ///
    /// # Errors
    /// [`SecretsChangeError::BothDirections`], [`SecretsChangeError::TooMany`], [`SecretsChangeError::TooOld`].
    pub fn set(&self, subject: &Subject, chap: Chap) -> Result<Self, SecretsChangeError> {
        let mut next = self.next()?;
        subject.validate(&chap)?;
        next.chaps.insert(subject.clone(), chap.clone());
        if let Some(other) = next.in_both_directions(subject, &chap) {
            return Err(SecretsChangeError::BothDirections(other.clone()));
        }
        next.check_size()?;
        Ok(next)
    }

    /// Returns the next version of the secrets, with many entries set, or removed if they are `None`. Takes time linear
    /// in the number of secrets, and checks only the end result.
    ///
    /// # Errors
    /// As [`set`](Self::set).
    pub fn with_changes(&self, changes: &[(Subject, Option<Chap>)]) -> Result<Self, SecretsChangeError> {
        let mut next = self.next()?;
        for (subject, chap) in changes {
            match chap {
                Some(chap) => {
                    subject.validate(chap)?;
                    next.chaps.insert(subject.clone(), chap.clone())
                }
                None => next.chaps.remove(subject),
            };
        }
        let of_initiators: BTreeMap<&[u8], &Subject> =
            next.iter().map(|(subject, chap)| (chap.initiator.secret().expose(), subject)).collect();
        let mut of_targets = next.chaps.values().filter_map(|chap| chap.target.as_ref());
        if let Some(other) = of_targets.find_map(|own| of_initiators.get(own.secret().expose())) {
            return Err(SecretsChangeError::BothDirections((*other).clone()));
        }
        next.check_size()?;
        Ok(next)
    }

    /// Returns the next version of the secrets, with the entry for `subject` removed.
    ///
    /// # Errors
    /// [`SecretsChangeError::NotSet`], [`SecretsChangeError::TooOld`].
    pub fn remove(&self, subject: &Subject) -> Result<Self, SecretsChangeError> {
        let mut next = self.next()?;
        match next.chaps.remove(subject) {
            Some(_) => Ok(next),
            None => Err(SecretsChangeError::NotSet(subject.clone())),
        }
    }

    /// Returns the next version of the secrets, with the entries for `target` and its hosts removed. Returns `None` if
    /// there were no such entries.
    ///
    /// # Errors
    /// [`SecretsChangeError::TooOld`].
    pub fn remove_target(&self, target: &Iqn) -> Result<Option<Self>, SecretsChangeError> {
        let mut next = self.next()?;
        next.chaps.retain(|subject, _| match subject {
            Subject::Target(of) | Subject::Host(of, _) => of != target,
            Subject::Discovery => true,
        });
        next.tls.retain(|host, _| host.target != *target);
        Ok((next.count() < self.count()).then_some(next))
    }

    /// Like [`remove_target`](Self::remove_target), for the secret and the TLS keys of one host.
    ///
    /// # Errors
    /// [`SecretsChangeError::TooOld`].
    pub fn remove_host(&self, target: &Iqn, initiator: &Iqn) -> Result<Option<Self>, SecretsChangeError> {
        let mut next = self.next()?;
        next.chaps.remove(&Subject::Host(target.clone(), initiator.clone()));
        next.tls.remove(&HostKey { target: target.clone(), initiator: initiator.clone() });
        Ok((next.count() < self.count()).then_some(next))
    }

    /// Returns the next version of the secrets with `other` merged in, keeping the more recent settings for discovery
    /// and for each target and host, and the withdrawals of both. Returns `None` if nothing would change.
    ///
    /// # Errors
    /// As [`set`](Self::set).
    pub fn merged(&self, other: &Self) -> Result<Option<Self>, SecretsChangeError> {
        let newer = other
            .iter()
            .filter(|(subject, chap)| self.chap(subject).is_none_or(|own| own.changed < chap.changed));
        let newer = Vec::from_iter(newer.map(|(subject, chap)| (subject.clone(), Some(chap.clone()))));
        let mut merged = if newer.is_empty() { self.clone() } else { self.with_changes(&newer)? };
        let is_newer = |(host, keys): &(&HostKey, &TlsKeys)| {
            self.tls.get(*host).is_none_or(|own| own.changed < keys.changed)
        };
        merged
            .tls
            .extend(other.tls_hosts().filter(is_newer).map(|(host, keys)| (host.clone(), keys.clone())));
        merged.withdrawn.merge(&other.withdrawn);
        let has_more = merged.tls != self.tls || merged.withdrawn != self.withdrawn;
        if has_more {
            merged.next()?.check_size()?;
        }
        merged.version = self.version + 1;
        Ok((merged.chaps != self.chaps || has_more).then_some(merged))
    }

    fn check_size(&self) -> Result<(), SecretsChangeError> {
        if self.count() > SECRETS_MAX || self.to_pb().encoded_len() > SECRETS_BYTES_MAX {
            return Err(SecretsChangeError::TooMany);
        }
        Ok(())
    }

    fn next(&self) -> Result<Self, SecretsChangeError> {
        if self.min_writer > WRITER {
            return Err(SecretsChangeError::TooOld(self.min_writer));
        }
        Ok(Self { version: self.version + 1, ..self.clone() })
    }

    /// Finds a target, host or discovery entry that uses `chap`'s initiator secret as its target (mutual CHAP) secret,
    /// or vice versa. Returns `subject` itself if both of `chap`'s secrets are equal.
    fn in_both_directions<'a>(&'a self, subject: &'a Subject, chap: &Chap) -> Option<&'a Subject> {
        let of_target = |chap: &'a Chap| chap.target.as_ref().map(Credentials::secret);
        let collides = |other: &'a Chap| {
            of_target(other) == Some(chap.initiator.secret())
                || chap.target.as_ref().is_some_and(|own| own.secret() == other.initiator.secret())
        };
        let own = self.chaps.get(subject).is_some_and(collides).then_some(subject);
        own.or_else(|| self.chaps.iter().find(|(_, other)| collides(other)).map(|(subject, _)| subject))
    }

    /// Serializes the secrets for storage.
    pub fn encode(&self) -> Vec<u8> {
        self.to_pb().encode_to_vec()
    }

    fn to_pb(&self) -> pb::Secrets {
        let secrets = self.chaps.iter().map(|(subject, chap)| {
            let (target, initiator) = match subject {
                Subject::Discovery => (String::new(), String::new()),
                Subject::Target(target) => (target.to_string(), String::new()),
                Subject::Host(target, initiator) => (target.to_string(), initiator.to_string()),
            };
            let own = chap.target.as_ref();
            pb::Secret {
                target,
                initiator,
                name: chap.initiator.name().to_owned(),
                secret: chap.initiator.secret().expose().to_vec(),
                target_name: own.map_or_else(String::new, |own| own.name().to_owned()),
                target_secret: own.map_or_else(Vec::new, |own| own.secret().expose().to_vec()),
                changed_us: chap.changed.0,
            }
        });
        // Older versions could not parse an NQN in `secrets`.
        let (nvme_secrets, secrets): (Vec<_>, Vec<_>) = secrets.partition(|secret| is_nqn(&secret.target));
        pb::Secrets {
            tls_keys: self.tls_hosts().map(tls_keys::encode).collect(),
            min_writer: if !self.tls.is_empty() {
                self.min_writer.max(TLS_WRITER)
            } else if nvme_secrets.is_empty() {
                self.min_writer
            } else {
                self.min_writer.max(NVME_WRITER)
            },
            version: self.version,
            challenge_key: self.challenge_key.to_vec(),
            secrets,
            nvme_secrets,
            withdrawn: self.withdrawn.encode(),
        }
    }

    /// Decodes the stored secrets.
    ///
    /// # Errors
    /// [`Corrupt`], naming the object and the defect. The error never contains a secret.
    pub fn decode(raw: &[u8]) -> Result<Self, Corrupt> {
        let undecodable = |why| Corrupt::Undecodable { key: SECRETS_OBJECT.to_owned(), why };
        if raw.len() > SECRETS_BYTES_MAX {
            return Err(undecodable(format!("more than {SECRETS_BYTES_MAX} bytes")));
        }
        Self::from_bytes(raw).map_err(undecodable)
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let stored: pb::Secrets = message(raw)?;
        if stored.version == 0 {
            return Err("version 0".to_owned());
        }
        let challenge_key = stored.challenge_key.as_slice().try_into();
        let challenge_key = challenge_key.map_err(|_| "the challenge key has the wrong length".to_owned())?;
        if stored.secrets.len() + stored.nvme_secrets.len() + stored.tls_keys.len() > SECRETS_MAX {
            return Err(format!("more than {SECRETS_MAX} subjects"));
        }
        let mut chaps = BTreeMap::new();
        for secret in stored.secrets.into_iter().chain(stored.nvme_secrets) {
            let (subject, chap) = entry(secret)?;
            subject.validate(&chap).map_err(|error| format!("{subject}: {error}"))?;
            if let Some(twice) = chaps.insert(subject.clone(), chap) {
                return Err(format!("{subject} is listed twice, also as {}", twice.initiator.name()));
            }
        }
        let tls = stored.tls_keys.iter().map(tls_keys::decode).collect::<Result<_, _>>()?;
        // `to_pb` raises the level again while a subsystem has keys.
        let min_writer = if matches!(stored.min_writer, NVME_WRITER | TLS_WRITER) {
            SECRETS_WRITER
        } else {
            stored.min_writer
        };
        let withdrawn = Withdrawals::decode(&stored.withdrawn);
        Ok(Self { min_writer, version: stored.version, challenge_key, chaps, tls, withdrawn })
    }
}

fn entry(stored: pb::Secret) -> Result<(Subject, Chap), String> {
    let subject = match (&*stored.target, &*stored.initiator) {
        ("", "") => Subject::Discovery,
        ("", _) => return Err("a host without a target".to_owned()),
        (target, "") => Subject::Target(name(target)?),
        (target, initiator) => Subject::Host(name(target)?, name(initiator)?),
    };
    let credentials = |name: &str, secret: &[u8]| {
        let made = Secret::new(secret).and_then(|secret| Credentials::new(name, secret));
        made.map_err(|error| format!("{subject}: {error}"))
    };
    let initiator = credentials(&stored.name, &stored.secret)?;
    let target = match (&*stored.target_name, &*stored.target_secret) {
        ("", []) => None,
        (name, secret) => Some(credentials(name, secret)?),
    };
    Ok((subject, Chap { initiator, target, changed: Timestamp(stored.changed_us) }))
}

#[cfg(test)]
mod tests;
