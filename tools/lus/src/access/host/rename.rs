//! `lus host rename`.
//!
//! ```text
//!   copy the keys to the new name ─► change the map ─► remove the keys of the old name
//! ```
//!
//! Neither name is ever admitted without its keys, and an interrupted command can be repeated.

use std::collections::BTreeSet;

use clap::Args;
use lus_map::change::group::QuarantineContext;
use lus_map::secrets::TlsChange;
use lus_map::tls::TlsKey;
use lus_map::{
    Chap, Credentials, HostKey, Iqn, LusMap, Origin, Secrets, SecretsChangeError, Subject, Timestamp, change,
    command,
};
use lusd_ceph::Errno;

use crate::access::auth::{purge_and_advise, purge_credentials};
use crate::access::impact;
use crate::access::lun::quarantine_logins;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few};
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus host rename iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 iqn.1994-05.com.redhat:4f2a9c1e

The new name gets the host's CHAP secret or NVMe keys, its address and portal rules, its settings, its group and its LUNs. The old \
name loses its access as with lus host rm. Rename the host in each target that has it.";

/// The arguments of `lus host rename` that follow the old name.
#[derive(Debug, Args)]
pub(crate) struct NewName {
    /// The host's new IQN or NQN
    #[arg(id = "new_name", value_name = "NEW_IQN")]
    name: Iqn,
    /// Also change the host's CHAP user name [default: it stays]
    #[arg(long, value_name = "NAME")]
    chap_name: Option<String>,
    /// Cut off the old name if it is connected, and confirm that the host has no device for a disk that the new name had under one of these LUNs
    #[arg(long = "yes-i-really-mean-it")]
    deleted: bool,
}

/// The keys that one host has for itself.
#[derive(Default)]
struct Keys {
    chap: Option<Chap>,
    tls: Vec<TlsKey>,
}

impl Keys {
    fn of(secrets: Option<&Secrets>, target: &Iqn, host: &Iqn) -> Self {
        let key = HostKey { target: target.clone(), initiator: host.clone() };
        secrets.map_or_else(Self::default, |secrets| Self {
            chap: secrets.chap(&Subject::Host(target.clone(), host.clone())).cloned(),
            tls: secrets.tls_keys(&key).to_vec(),
        })
    }

    fn is_empty(&self) -> bool {
        self.chap.is_none() && self.tls.is_empty()
    }

    /// Ignores the CHAP names and the times, which a rename changes.
    fn is_copy_of(&self, other: &Self) -> bool {
        let secrets = |keys: &Self| keys.chap.clone().map(|it| (it.initiator.secret().clone(), it.target));
        !self.is_empty() && secrets(self) == secrets(other) && self.tls == other.tls
    }
}

impl NewName {
    /// Renames the host `old` of `target`.
    pub(super) async fn give(&self, session: &Session, target: &Iqn, old: &Iqn) -> Result<Reply> {
        let new = &self.name;
        let [old_subject, new_subject] = [old, new].map(|host| Subject::Host(target.clone(), host.clone()));
        let logins = &quarantine_logins(session, target).await?;
        let quarantine = QuarantineContext { logins, deleted: self.deleted };
        let rename =
            |map: &LusMap, origin: &Origin| change::host::rename(map, origin, target, (old, new), quarantine);
        // A user who may not read the secrets is refused, because the new name would log in without one.
        let (map, secrets) = (session.map().await?, session.secrets().await?);
        let [keys, present] = [old, new].map(|host| Keys::of(secrets.as_ref(), target, host));
        if map.host(target, old).is_none() && map.host(target, new).is_some() && present.is_copy_of(&keys) {
            let reply = Reply::done(format!("host '{old}' of target '{target}' is already called '{new}'"));
            return Ok(purge_and_advise(session, &old_subject, reply, None).await);
        }
        rename(&map, &session.store().origin())?;
        self.check_keys(target, &keys, &present)?;
        impact::check_disruption(session, self.deleted, rename).await?;
        if !keys.is_empty() {
            session.change_secrets(|stored| self.copy_keys(stored, target, old, session.now())).await?;
            session.await_secrets_on_old_daemons(&map).await?;
        }
        let mut evicted = 0;
        let copied =
            session.store().edit_remembered(|all| evicted = all.copy_mappings(target, (old, new))).await;
        let changed = match session.change(rename).await {
            Ok(changed) => changed,
            Err(failure) => {
                if present.is_empty() {
                    purge_credentials(session, &new_subject, Reply::default()).await;
                }
                return Err(failure);
            }
        };
        // Another command may have given the old name a key just before the map changed.
        let latest = Keys::of(session.secrets().await?.as_ref(), target, old);
        if !latest.is_empty() && !latest.is_copy_of(&keys) {
            session.change_secrets(|stored| self.copy_keys(stored, target, old, session.now())).await?;
        }
        let mut notes = self.advice(&changed.map, target, old, &latest);
        notes.extend(crate::cluster::commit::eviction_warning(evicted));
        notes.extend(copied.err().map(|error| {
            format!("the read-only modes of the host's unmapped disks may stay with the old name: {error}")
        }));
        notes.extend(self.registrations(session, &changed.map, target, old).await);
        let reply = notes.into_iter().fold(changed.into_reply(), Reply::note);
        Ok(purge_and_advise(session, &old_subject, reply, None).await)
    }

    /// Refuses `--chap-name` without a CHAP secret, and a new name that has other keys than the host.
    fn check_keys(&self, target: &Iqn, keys: &Keys, present: &Keys) -> Result<()> {
        if self.chap_name.is_some() && (keys.chap.is_none() || target.is_nqn()) {
            return Err(Failure::invalid("--chap-name needs an iSCSI host that has a secret of its own"));
        }
        if present.is_empty() || present.is_copy_of(keys) {
            return Ok(());
        }
        let remedy = match present.chap {
            Some(_) => command!("lus host auth rm {} {}", target, self.name),
            None => command!("lus host tls rm {} {}", target, self.name),
        };
        let why = format!("the name '{}' has a secret or key of its own; first: {remedy}", self.name);
        Err(Failure::new(Errno::EEXIST, why))
    }

    /// Returns the secrets in which the new name has exactly the keys of `old`.
    fn copy_keys(
        &self,
        stored: &Secrets,
        target: &Iqn,
        old: &Iqn,
        now: Timestamp,
    ) -> std::result::Result<Option<Secrets>, SecretsChangeError> {
        let Keys { mut chap, tls } = Keys::of(Some(stored), target, old);
        if let Some(chap) = chap.as_mut().filter(|chap| !chap.is_lock()) {
            // The copy must be newer than an earlier withdrawal from the new name, or a restore would remove it.
            chap.changed = now;
            // DH-HMAC-CHAP uses no name, but listings show the stored one.
            if let Some(name) = self.chap_name.as_deref().or(target.is_nqn().then_some(self.name.as_str())) {
                chap.initiator = Credentials::new(name, chap.initiator.secret().clone())?;
            }
        }
        let host = HostKey { target: target.clone(), initiator: self.name.clone() };
        let tls = [TlsChange::Remove].into_iter().chain(tls.into_iter().rev().map(TlsChange::Add));
        stored.with_host_keys(&host, chap, tls, now).map(Some)
    }

    /// The steps that the rename leaves to the administrator.
    fn advice(&self, map: &LusMap, target: &Iqn, old: &Iqn, keys: &Keys) -> Vec<String> {
        let (new, mut notes) = (&self.name, Vec::new());
        if let Some(chap) = keys.chap.as_ref().filter(|it| !target.is_nqn() && !it.is_lock()) {
            let name = self.chap_name.as_deref().unwrap_or(chap.initiator.name());
            notes.push(format!("the host logs in with its secret and the CHAP name {name}"));
        }
        if !keys.tls.is_empty() {
            notes.push(
                "import the TLS key on the host again, because its identity contains the NQN".to_owned(),
            );
        }
        if map.admits(target, old) {
            let note = "the target is open, so the old name can still log in and use the disks that are mapped for all hosts";
            notes.push(note.to_owned());
        }
        let others = map.all_hosts().filter(|host| host.initiator == *old);
        let others =
            Vec::from_iter(others.map(|host| command!("lus host rename {} {} {}", host.target, old, new)));
        if !others.is_empty() {
            let commands = first_few(others.iter().map(ToString::to_string));
            notes.push(format!("other targets still have the old name; to rename it there: {commands}"));
        }
        notes
    }

    /// Names the disks at which `old` is registered. Only a host can move a registration, so they stay.
    async fn registrations(
        &self,
        session: &Session,
        map: &LusMap,
        target: &Iqn,
        old: &Iqn,
    ) -> Option<String> {
        let seen = map.luns(target).filter(|it| it.host.as_ref().is_none_or(|host| *host == self.name));
        let mut names = Vec::new();
        for lu in BTreeSet::from_iter(seen.map(|it| it.lu)) {
            if let Ok(Some(record)) = session.record(&lu).await
                && record.reservations.registrations.iter().any(|it| it.initiator == old.as_str())
            {
                names.push(map.lu_name(&lu).to_string());
            }
        }
        (!names.is_empty()).then(|| {
            format!(
                "the old name keeps its reservation keys on {}; the host must register again, and preempt the old key",
                first_few(names.into_iter())
            )
        })
    }
}
