//! The TLS keys among the secrets. A host keeps its old keys until they are dropped, so it can change at its own pace.

use super::{Chap, Secrets, SecretsChangeError, Subject};
use crate::map::wire::{name, pb};
use crate::model::key::HostKey;
use crate::tls::{KEYS_MAX, NAMES_BYTES_MAX, TlsKey};
use crate::value::time::Timestamp;

/// The keys of one host of a subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsKeys {
    /// At least one key, newest first.
    pub keys: Vec<TlsKey>,
    /// When the list last changed.
    pub changed: Timestamp,
}

/// A change to one host's keys.
#[derive(Debug, Clone)]
pub enum TlsChange {
    /// Makes this key the newest.
    Add(TlsKey),
    /// Keeps only the newest key.
    DropOld,
    /// Removes all keys.
    Remove,
}

impl Secrets {
    /// The hosts that have TLS keys.
    pub fn tls_hosts(&self) -> impl Iterator<Item = (&HostKey, &TlsKeys)> {
        self.tls.iter()
    }

    /// The TLS keys of `host`, newest first.
    pub fn tls_keys(&self, host: &HostKey) -> &[TlsKey] {
        self.tls.get(host).map_or(&[], |entry| &entry.keys)
    }

    /// Returns the next version of the secrets, in which `host` has `chap` and its TLS keys have changed by `tls`.
    ///
    /// # Errors
    /// As [`with_changes`](Self::with_changes) and [`with_tls`](Self::with_tls).
    pub fn with_host_keys(
        &self,
        host: &HostKey,
        chap: Option<Chap>,
        tls: impl Iterator<Item = TlsChange>,
        now: Timestamp,
    ) -> Result<Self, SecretsChangeError> {
        let next =
            self.with_changes(&[(Subject::Host(host.target.clone(), host.initiator.clone()), chap)])?;
        let with_tls = next.with_tls(&Vec::from_iter(tls.map(|change| (host.clone(), change))), now)?;
        Ok(Self { version: next.version, ..with_tls.unwrap_or(next) })
    }

    /// Returns the next version of the secrets, or `None` if `changes` have no effect.
    ///
    /// # Errors
    /// [`SecretsChangeError::TlsNames`], [`SecretsChangeError::TlsKeys`], [`SecretsChangeError::TooMany`],
    /// [`SecretsChangeError::TooOld`].
    pub fn with_tls(
        &self,
        changes: &[(HostKey, TlsChange)],
        now: Timestamp,
    ) -> Result<Option<Self>, SecretsChangeError> {
        let mut next = self.next()?;
        for (host, change) in changes {
            let old = next.tls_keys(host);
            let keys: Vec<TlsKey> = match change {
                TlsChange::Add(key) => {
                    [key].into_iter().chain(old.iter().filter(|it| *it != key)).cloned().collect()
                }
                TlsChange::DropOld => old.iter().take(1).cloned().collect(),
                TlsChange::Remove => Vec::new(),
            };
            let names = host.target.as_str().len() + host.initiator.as_str().len();
            if keys.is_empty() {
                next.tls.remove(host);
            } else if names > NAMES_BYTES_MAX {
                return Err(SecretsChangeError::TlsNames(names));
            } else if keys.len() > KEYS_MAX {
                let drop_old = crate::command!("lus host tls drop-old {} {}", host.target, host.initiator);
                return Err(SecretsChangeError::TlsKeys(drop_old));
            } else if keys != old {
                // A restore keeps the later list, so a slow clock must not bring a dropped key back.
                let earliest = next.tls.get(host).map_or(0, |it| it.changed.0.saturating_add(1));
                next.tls.insert(host.clone(), TlsKeys { keys, changed: Timestamp(now.0.max(earliest)) });
            }
        }
        next.check_size()?;
        Ok((next.tls != self.tls).then_some(next))
    }
}

pub(super) fn encode((host, entry): (&HostKey, &TlsKeys)) -> pb::TlsKeys {
    pb::TlsKeys {
        target: host.target.to_string(),
        initiator: host.initiator.to_string(),
        keys: entry.keys.iter().map(TlsKey::expose).collect(),
        changed_us: entry.changed.0,
    }
}

pub(super) fn decode(stored: &pb::TlsKeys) -> Result<(HostKey, TlsKeys), String> {
    let host = HostKey { target: name(&stored.target)?, initiator: name(&stored.initiator)? };
    if !(1..=KEYS_MAX).contains(&stored.keys.len()) {
        return Err(format!("host '{}' has {} TLS keys", host.initiator, stored.keys.len()));
    }
    let keys: Result<_, _> = stored.keys.iter().map(|text| text.parse::<TlsKey>()).collect();
    let keys = keys.map_err(|bad| format!("host '{}': {bad}", host.initiator))?;
    Ok((host, TlsKeys { keys, changed: Timestamp(stored.changed_us) }))
}
