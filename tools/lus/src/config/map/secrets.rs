//! The secrets of a backup. A restore that lacks a secret locks its host out with a random one.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lus_map::backup::{Backup, BackupError};
use lus_map::{Chap, Credentials, LusMap, Secrets, Subject};
use lusd_ceph::Errno;

use super::file;
use crate::access::auth;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{first_few, print_stderr};
use crate::cluster::session::Session;

/// Reads the map, and the secrets if there are any. These are read before and after the map, so that a host that is
/// added or removed meanwhile is not saved without its secret.
pub(super) async fn read_with_map(session: &Session) -> Result<(Arc<LusMap>, Option<Secrets>)> {
    let (before, map, after) = (session.secrets().await?, session.map().await?, session.secrets().await?);
    let merged = match (&before, &after) {
        (Some(before), Some(after)) => after.merged(before)?,
        _ => None,
    };
    Ok((map, merged.or(after)))
}

/// The change that a restore makes to the stored secrets.
pub(super) enum SecretsRestore {
    /// The backup needs no secret that the cluster lacks.
    Nothing,
    /// Merges the secrets file in. The more recently set secret of each subject wins.
    Merge(Secrets),
    /// The secrets file is missing.
    Lock { file: PathBuf, subjects: Vec<Subject>, is_exact: bool },
}

impl SecretsRestore {
    /// Reads the secrets file of the backup at `path`. `current` is the map that the restore replaces.
    pub(super) async fn plan(
        session: &Session,
        path: &Path,
        backup: &Backup,
        current: Option<&LusMap>,
    ) -> Result<Self> {
        let file = file::secrets_path(path);
        if backup.secrets() == 0 {
            // The file then has only withdrawn keys, or is left from another backup.
            let had_file = backup.subjects().is_some();
            let why = match file::read(&file).map(|bytes| backup.secrets_from_bytes(&bytes)) {
                Ok(Ok(saved)) => match session.stored_secrets().await {
                    Ok(_) => return Ok(Self::Merge(saved)),
                    Err(failure) => failure.message,
                },
                Ok(Err(BackupError::OtherBackup)) if !had_file => return Ok(Self::Nothing),
                Err(failure) if failure.errno == Errno::ENOENT && !had_file => return Ok(Self::Nothing),
                Ok(Err(bad)) => bad.to_string(),
                Err(failure) => failure.message,
            };
            print_stderr(format_args!(
                "the keys that {} has withdrawn are not removed: {why}",
                file.display()
            ));
            return Ok(Self::Nothing);
        }
        match file::read(&file) {
            Err(failure) if failure.errno == Errno::ENOENT => {}
            bytes => {
                let saved = backup.secrets_from_bytes(&bytes?);
                return saved
                    .map(Self::Merge)
                    .map_err(|bad| Failure::invalid(format!("{}: {bad}", file.display())));
            }
        }
        let stored = session.stored_secrets().await?.unwrap_or_else(|| Secrets::new(Default::default()));
        let is_missing = |subject: &&Subject| stored.chap(subject).is_none_or(Chap::is_lock);
        let predates = |chap: &Chap| !chap.is_lock() && chap.changed <= backup.map().modified();
        let is_intact = || {
            current.is_none_or(|map| backup.is_from_cluster(map.fsid()))
                && stored.iter().filter(|(_, chap)| predates(chap)).count() >= backup.secrets()
        };
        Ok(match backup.subjects().map(|all| Vec::from_iter(all.iter().filter(is_missing).cloned())) {
            Some(subjects) if subjects.is_empty() => Self::Nothing,
            Some(subjects) => Self::Lock { file, subjects, is_exact: true },
            None if is_intact() => Self::Nothing,
            None => {
                // The hosts of a map that has outlived its secrets may have had any.
                let current = if session.has_lost_secrets().await? { None } else { current };
                Self::Lock { file, subjects: newly_exposed(backup.map(), current, &stored), is_exact: false }
            }
        })
    }

    /// Describes the consequences of a missing secrets file.
    pub(super) fn warning(&self) -> Option<String> {
        let Self::Lock { file, subjects, is_exact } = self else { return None };
        let mut text = format!("the secrets file {} does not exist", file.display());
        if !is_exact {
            text += ", and this backup does not say which hosts and targets had secrets, or whether discovery had one";
        }
        if !subjects.is_empty() {
            text += &format!(
                ". The restore locks out {}. To admit them, restore with that file, or use 'auth set' or 'auth rm' of \
                 lus host, lus target or lus discovery",
                first_few(subjects.iter().map(ToString::to_string))
            );
        }
        Some(text)
    }

    /// Names the hosts of `restored` that must use TLS, and will have no key.
    pub(super) async fn tls_warning(&self, session: &Session, restored: &LusMap) -> Result<Option<String>> {
        let mut hosts = Vec::from_iter(restored.all_hosts().filter(|host| host.tls).map(|host| host.key()));
        if let Self::Merge(saved) = self {
            hosts.retain(|host| saved.tls_keys(host).is_empty());
        }
        if !hosts.is_empty()
            && let Some(stored) = session.stored_secrets().await?
        {
            hosts.retain(|host| stored.tls_keys(host).is_empty());
        }
        Ok((!hosts.is_empty()).then(|| {
            format!(
                "for lack of a TLS key, the restore locks out {}. To admit them, restore with the secrets file, or use \
                 lus host tls set",
                first_few(hosts.into_iter().map(|host| Subject::Host(host.target, host.initiator).to_string()))
            )
        }))
    }

    /// Names the subjects of `restored` that an earlier restore has locked out, and this one has no secret for. Their
    /// locks stay, because they may stand for secrets that are newer than this backup.
    pub(super) async fn remaining_locks(&self, session: &Session, restored: &LusMap) -> Option<String> {
        // The restore of a backup without secrets needs no access to them.
        let stored = session.stored_secrets().await.ok()??;
        let exists = |subject: &Subject| match subject {
            Subject::Discovery => true,
            Subject::Target(target) => restored.target(target).is_some(),
            Subject::Host(target, host) => restored.admits(target, host),
        };
        let named = if let Self::Lock { subjects, .. } = self {
            HashSet::from_iter(subjects)
        } else {
            HashSet::new()
        };
        let locked: Vec<String> = stored
            .iter()
            .filter(|&(subject, chap)| chap.is_lock() && exists(subject) && !named.contains(subject))
            .map(|(subject, _)| subject.to_string())
            .collect();
        (!locked.is_empty()).then(|| {
            format!(
                "still locked out by an earlier restore: {}. To admit them, use 'auth set' or 'auth rm' of lus host, \
                 lus target or lus discovery",
                first_few(locked.into_iter())
            )
        })
    }

    /// Changes the stored secrets, before `restored` replaces the `current` map. An interruption must leave no host without
    /// its secret. So if `current` has outlived its secrets, the same write locks out the hosts that only it admits.
    pub(super) async fn begin(
        &self,
        session: &Session,
        current: Option<&LusMap>,
        restored: &LusMap,
    ) -> Result<Begun<'_>> {
        let (lost, may_use) = match (session.has_lost_secrets().await, self) {
            (Ok(are_lost), _) => (current.filter(|_| are_lost), true),
            // The restore of a backup without secrets needs no access to them.
            (Err(_), Self::Nothing) => (None, false),
            (Err(failure), _) => return Err(failure),
        };
        let empty = Secrets::new(Default::default());
        let (saved, missing) = match self {
            Self::Nothing => (&empty, &[][..]),
            Self::Merge(saved) => (saved, &[][..]),
            Self::Lock { subjects, .. } => (&empty, &subjects[..]),
        };
        let mut interim = lost.map(|map| newly_exposed(map, Some(restored), saved)).unwrap_or_default();
        interim.retain(|subject| !missing.contains(subject) && saved.chap(subject).is_none());
        let mut locks = Vec::new();
        for subject in missing.iter().chain(&interim) {
            let random = Credentials::new(auth::default_names(subject).0, auth::generate_for(subject)?)?;
            locks.push((subject.clone(), Some(Chap::lock(random))));
        }
        let step = |stored: &Secrets| {
            let merged = stored.merged(saved)?;
            let now = merged.as_ref().unwrap_or(stored);
            let unset = Vec::from_iter(locks.iter().filter(|(it, _)| now.chap(it).is_none()).cloned());
            if unset.is_empty() { Ok(merged) } else { now.with_changes(&unset).map(Some) }
        };
        if !matches!(self, Self::Nothing) || !locks.is_empty() {
            session.restore_secrets(step).await?;
        }
        if lost.is_some() {
            session.create_secrets().await?;
        }
        let exist = may_use && session.create_secrets().await.is_ok();
        let are_expected = exist || current.is_some_and(LusMap::has_run_daemon);
        if are_expected && current.is_some() {
            // The restored map has run no daemon, and must not take lost secrets for empty ones.
            session.store().expect_secrets().await?;
        }
        Ok(Begun { plan: self, interim, must_expect: are_expected && current.is_none() })
    }
}

/// A restore of the secrets that waits for the replacement of the map.
pub(super) struct Begun<'a> {
    plan: &'a SecretsRestore,
    /// The subjects that are locked out only until the daemons have the restored map.
    interim: Vec<Subject>,
    /// Whether the map has yet to record that the secrets exist.
    must_expect: bool,
}

impl Begun<'_> {
    /// Does the part that directly follows the replacement of the map.
    pub(super) async fn finish(&self, session: &Session) -> Result<()> {
        if self.must_expect {
            session.store().expect_secrets().await?;
        }
        Ok(())
    }

    /// Removes the keys that the backup has withdrawn.
    pub(super) async fn remove_withdrawn(&self, session: &Session) -> Result<()> {
        let SecretsRestore::Merge(saved) = self.plan else { return Ok(()) };
        let step = |stored: &Secrets| stored.without_withdrawn(saved);
        if session.stored_secrets().await?.as_ref().map(step).transpose()?.flatten().is_some() {
            await_restored_map(session).await?;
            session.change_secrets(step).await?;
        }
        Ok(())
    }

    /// Removes the locks that only the replaced map has needed.
    pub(super) async fn remove_interim_locks(&self, session: &Session) -> Result<()> {
        if !self.interim.is_empty() {
            await_restored_map(session).await?;
            let step = |stored: &Secrets| {
                let locked = self.interim.iter().filter(|it| stored.chap(it).is_some_and(Chap::is_lock));
                let removals = Vec::from_iter(locked.map(|subject| (subject.clone(), None)));
                (!removals.is_empty()).then(|| stored.with_changes(&removals)).transpose()
            };
            session.restore_secrets(step).await?;
        }
        Ok(())
    }
}

/// Must precede each removal from the secrets, because the replaced map may admit those hosts.
async fn await_restored_map(session: &Session) -> Result<()> {
    if let Some(warning) = session.unconfirmed_warning()
        && session.map().await?.meta().is_enabled()
    {
        return Err(Failure::new(Errno::EAGAIN, warning));
    }
    auth::await_map_on_daemons(session).await
}

/// The hosts and open targets to which `restored` gives access without a secret, and `current` does not.
fn newly_exposed(restored: &LusMap, current: Option<&LusMap>, stored: &Secrets) -> Vec<Subject> {
    let targets = restored.targets().filter(|target| {
        let is_open_now = current
            .and_then(|map| map.target(&target.iqn))
            .is_some_and(|now| now.open && now.created == target.created);
        target.open && !is_open_now && stored.at_login(Some(&target.iqn), None).is_none_or(Chap::is_lock)
    });
    let hosts = restored.all_hosts().filter(|host| {
        // A host that was removed and added again has lost its secret on the way.
        let is_listed_now = current
            .and_then(|map| map.host(&host.target, &host.initiator))
            .is_some_and(|now| now.created == host.created);
        !is_listed_now && stored.at_login(Some(&host.target), Some(&host.initiator)).is_none_or(Chap::is_lock)
    });
    let hosts = hosts.map(|host| Subject::Host(host.target.clone(), host.initiator.clone()));
    targets.map(|target| Subject::Target(target.iqn.clone())).chain(hosts).collect()
}
