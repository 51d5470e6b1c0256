//! The TLS keys of `lus apply`.

use std::path::Path;

use lus_map::secrets::TlsChange;
use lus_map::{HostKey, LusMap, Secrets, Subject};
use lus_spec::model::Spec;
use lus_spec::{Action, Difference};
use lusd_ceph::Errno;

use super::ApplyArgs;
use super::confirm::Risks;
use crate::access::{auth, tls};
use crate::cli::confirm::Risk;
use crate::cli::error::{Failure, Result};
use crate::cli::text;
use crate::cluster::session::Session;
use crate::config::executor::store_tls_keys;

/// The changes to the stored keys.
#[derive(Default)]
pub(super) struct KeyChanges {
    pub(super) added: Vec<(HostKey, TlsChange)>,
    removed: Vec<(HostKey, TlsChange)>,
    pub(super) differences: Vec<Difference>,
}

fn subject(host: &HostKey) -> Subject {
    Subject::Host(host.target.clone(), host.initiator.clone())
}

impl KeyChanges {
    /// Compares the spec with the stored keys. The apply turns the map `before` into `after`.
    pub(super) async fn plan(
        session: &Session,
        args: &ApplyArgs,
        spec: &Spec,
        before: &LusMap,
        after: &LusMap,
        risks: &mut Risks<'_>,
    ) -> Result<Self> {
        let hosts =
            spec.targets.iter().flat_map(|target| target.hosts.iter().map(move |host| (target, host)));
        let hosts = Vec::from_iter(hosts.filter(|(_, host)| host.tls.is_some()));
        let (mut changes, mut lines) = (Self::default(), Vec::new());
        if hosts.is_empty() && !args.prune {
            return Ok(changes);
        }
        let stored = session.secrets().await?.unwrap_or_else(|| Secrets::new(Default::default()));
        for (target, entry) in hosts {
            let host = HostKey { target: target.name.clone(), initiator: entry.name.clone() };
            let newest = stored.tls_keys(&host).first();
            if let Some(file) = &entry.tls_key_file {
                let path = args.input.parent().unwrap_or(Path::new("")).join(file);
                let key = text::read_file(&path, auth::FILE_BYTES_MAX)
                    .and_then(|raw| tls::parse_key_file(&path, &raw));
                let key = key.map_err(|it| args.at(entry.line, it))?;
                let (action, details) = match newest {
                    Some(newest) if *newest == key => continue,
                    Some(_) => (Action::Change, "old keys stay valid until lus host tls drop-old"),
                    None => (Action::Add, ""),
                };
                if stored.tls_keys(&host).contains(&key) {
                    let why = format!(
                        "{file} has an old TLS key of {}; lus host tls drop-old would then keep that key, and drop \
                         its replacement",
                        subject(&host)
                    );
                    risks.add(Risk::WithdrawnKeys, entry.line, Errno::EPERM, why);
                }
                changes.differences.push(action.on("tls key", subject(&host), details));
                changes.added.push((host, TlsChange::Add(key)));
                lines.push((entry.line, changes.added.len()));
            } else if entry.tls == Some(false) {
                changes.removed.extend(newest.map(|_| (host, TlsChange::Remove)));
            } else if newest.is_none() && !before.host(&target.name, &entry.name).is_some_and(|it| it.tls) {
                let why =
                    format!("{} has no stored TLS key; name a file with 'tls_key_file'", subject(&host));
                return Err(args.at(entry.line, Failure::not_found(why)));
            }
        }
        let unused = stored
            .tls_hosts()
            .filter(|(it, _)| args.prune && after.host(&it.target, &it.initiator).is_none());
        changes.removed.extend(unused.map(|(host, _)| (host.clone(), TlsChange::Remove)));
        changes
            .differences
            .extend(changes.removed.iter().map(|(it, _)| Action::Remove.on("tls key", subject(it), "")));
        // Bisect for the first key that the secrets refuse.
        let refusal = |count: usize| stored.with_tls(&changes.added[..count], session.now()).err();
        let first = lines.get(lines.partition_point(|(_, count)| refusal(*count).is_none()));
        if let Some((line, error)) = first.and_then(|(line, count)| Some((*line, refusal(*count)?))) {
            return Err(args.at(line, error.into()));
        }
        if let Ok(Some(next)) = stored.with_tls(&changes.added, session.now()) {
            risks.add_withdrawn(&stored, &next);
        }
        Ok(changes)
    }

    /// The hosts whose keys are removed.
    pub(super) fn removed_subjects(&self) -> impl Iterator<Item = Subject> {
        self.removed.iter().map(|(host, _)| subject(host))
    }

    /// Removes the keys that the final map does not require.
    pub(super) async fn remove(&self, session: &Session) -> Result<()> {
        store_tls_keys(session, &self.removed).await
    }
}
