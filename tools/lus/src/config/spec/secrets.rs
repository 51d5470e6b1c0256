//! The CHAP secrets of `lus apply`.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use lus_map::{
    Chap, Credentials, Host, Iqn, LusMap, PLACEHOLDER_IQN, Secret, Secrets, SecretsChangeError, Subject,
};
use lus_spec::model::{self, Auth, SecretSource, Spec};
use lus_spec::{Action, Difference};
use lusd_ceph::Errno;

use super::ApplyArgs;
use super::confirm::Risks;
use crate::access::auth;
use crate::access::host::authentication::KnownSecrets;
use crate::cli::confirm::Risk;
use crate::cli::error::{Failure, Result};
use crate::cli::output::count;
use crate::cli::text;
use crate::cluster::session::Session;
use crate::cluster::stored_chap::is_in_use;

/// The changes to the stored secrets.
#[derive(Default)]
pub(super) struct SecretChanges {
    pub(super) set: Vec<(Subject, Option<Chap>)>,
    removed: Vec<(Subject, Option<Chap>)>,
    pub(super) differences: Vec<Difference>,
}

impl SecretChanges {
    /// Compares the spec with the stored secrets. `after` is the map as it will be.
    pub(super) async fn plan(
        session: &Session,
        args: &ApplyArgs,
        spec: &Spec,
        after: &LusMap,
        risks: &mut Risks<'_>,
    ) -> Result<Self> {
        let mut changes = Self::default();
        if spec.auth.is_empty() && !args.prune {
            return Ok(changes);
        }
        let stored = session.secrets().await?.unwrap_or_else(|| Secrets::new(Default::default()));
        let mut lines = Vec::new();
        for Auth { line, subject, chap, is_doubtful } in &spec.auth {
            let before = stored.chap(subject);
            if *is_doubtful && before.is_some_and(|stored| chap.is_none() || stored.target.is_some()) {
                let why = format!(
                    "'None' removes a secret of {subject}, but may be a template's missing value; if you mean it, write 'none'"
                );
                risks.add(Risk::WiderAccess, *line, Errno::EPERM, why);
            }
            let Some(chap) = chap else {
                before.inspect(|_| changes.remove(subject));
                continue;
            };
            let warn = |why| risks.add(Risk::SuspectInput, *line, Errno::EPERM, why);
            let wanted = resolve(session, &args.input, subject, chap, before, warn)
                .map_err(|it| args.at(*line, it))?;
            if before.is_some_and(|it| (&it.initiator, &it.target) == (&wanted.initiator, &wanted.target)) {
                continue;
            }
            if let Subject::Host(target, host) = subject {
                auth::check_host(after, target, host).map_err(|it| args.at(*line, it))?;
            }
            let action = if before.is_some() { Action::Change } else { Action::Add };
            let mutual = match &wanted.target {
                Some(own) => format!(", mutual as {}", own.name()),
                None if auth::in_effect(&stored, subject).is_some_and(|it| it.target.is_some()) => {
                    ", no longer mutual".to_owned()
                }
                None => String::new(),
            };
            changes.differences.push(action.on(
                "chap",
                subject,
                format!("name {}{mutual}", wanted.initiator.name()),
            ));
            changes.set.push((subject.clone(), Some(wanted)));
            lines.push((subject, *line));
        }
        // --prune removes only the secrets that protect nothing: those of hosts and targets that admit no login.
        let listed: HashSet<&Subject> = spec.auth.iter().map(|auth| &auth.subject).collect();
        for (subject, _) in
            stored.iter().filter(|(it, _)| args.prune && !listed.contains(it) && !is_in_use(after, it))
        {
            changes.remove(subject);
        }
        if let (Some((_, first)), Err(error)) = (lines.first(), stored.with_changes(&changes.set)) {
            let culprit =
                lines.iter().find(|(it, _)| error == SecretsChangeError::BothDirections((*it).clone()));
            return Err(args.at(culprit.map_or(*first, |(_, line)| *line), error.into()));
        }
        if !changes.set.is_empty() {
            risks.add_withdrawn(&stored, &stored.with_changes(&changes.set)?);
        }
        Ok(changes)
    }

    /// Gives `subjects` random secrets, so that they cannot log in until they get real ones.
    pub(super) fn lock(&mut self, session: &Session, subjects: BTreeSet<Subject>) -> Result<()> {
        for subject in subjects {
            let chap = auth::random_chap(session, &subject)?;
            self.differences.push(Action::Add.on("chap", &subject, "random, until you set or remove it"));
            self.set.push((subject, Some(chap)));
        }
        Ok(())
    }

    /// Returns `stored` with all changes.
    pub(super) fn applied_to(&self, stored: Option<&Secrets>) -> Result<Secrets> {
        let stored = stored.cloned().unwrap_or_else(|| Secrets::new(Default::default()));
        let changes = [&self.set[..], &self.removed[..]].concat();
        Ok(if changes.is_empty() { stored } else { stored.with_changes(&changes)? })
    }

    /// Whether the secret of any of `subjects` is removed.
    pub(super) fn removes_any(&self, subjects: &BTreeSet<Subject>) -> bool {
        self.removed.iter().any(|(subject, _)| subjects.contains(subject))
    }

    /// The subjects whose secrets are removed.
    pub(super) fn removed_subjects(&self) -> impl Iterator<Item = Subject> {
        self.removed.iter().map(|(subject, _)| subject.clone())
    }

    fn remove(&mut self, subject: &Subject) {
        self.differences.push(Action::Remove.on("chap", subject, ""));
        self.removed.push((subject.clone(), None));
    }

    /// Removes secrets, once every daemon has the final map. A daemon with an older one would still admit a pruned host.
    pub(super) async fn remove_all(&self, session: &Session) -> Result<()> {
        if self.removed.is_empty() {
            return Ok(());
        }
        auth::await_map_on_daemons(session).await?;
        session.change_secrets(|secrets| secrets.with_changes(&self.removed).map(Some)).await.map(drop)
    }
}

/// Completes the credentials of the spec with the stored ones and the secret files. Calls `warn` for a file that
/// looks truncated.
fn resolve(
    session: &Session,
    spec: &Path,
    subject: &Subject,
    chap: &model::Chap,
    stored: Option<&Chap>,
    mut warn: impl FnMut(String),
) -> Result<Chap> {
    let (initiator_name, target_name) = auth::default_names(subject);
    let mut credentials = |key: &str,
                           name: &Option<String>,
                           source: &SecretSource,
                           stored: Option<&Credentials>,
                           default| {
        let secret = match (source, stored) {
            (SecretSource::File(path), _) => {
                let (secret, has_line_end) =
                    read_secret(&spec.parent().unwrap_or(Path::new("")).join(path), subject)?;
                let lost = stored.and_then(|it| it.secret().expose().strip_prefix(secret.expose()));
                if !has_line_end && lost.is_some_and(|lost| !lost.is_empty()) {
                    warn(format!(
                        "{path} looks truncated, which locks hosts out: it has only the start of the stored secret"
                    ));
                }
                secret
            }
            (SecretSource::Keep, Some(stored)) => stored.secret().clone(),
            (SecretSource::Keep, None) => {
                let why = format!("{subject} has no stored {key} to keep; name a file with '{key}_file'");
                return Err(Failure::not_found(why));
            }
        };
        if subject.is_nvme() {
            String::from_utf8_lossy(secret.expose()).parse::<lus_map::DhchapKey>()?;
        }
        Ok(Credentials::new(name.as_deref().or(stored.map(Credentials::name)).unwrap_or(default), secret)?)
    };
    let initiator =
        credentials("secret", &chap.name, &chap.secret, stored.map(|it| &it.initiator), initiator_name)?;
    let own = stored.and_then(|it| it.target.as_ref());
    let kept = (own.is_some() || chap.mutual_name.is_some()).then_some(SecretSource::Keep);
    let source = chap.mutual_secret.clone().unwrap_or(kept);
    let target =
        source.map(|source| credentials("mutual_secret", &chap.mutual_name, &source, own, target_name));
    Ok(Chap { initiator, target: target.transpose()?, changed: session.now() })
}

/// Also returns whether the file has a final line end.
fn read_secret(path: &Path, subject: &Subject) -> Result<(Secret, bool)> {
    let raw = text::read_file(path, auth::FILE_BYTES_MAX)?;
    match &auth::secret_lines(path, &raw, subject.is_nvme())?[..] {
        [line] => Ok((auth::parse_secret(line)?, matches!(text::decoded(&raw).last(), Some(b'\n' | b'\r')))),
        lines => Err(Failure::invalid(format!(
            "{} has {}; expected one line with the secret",
            path.display(),
            count(lines.len(), "line")
        ))),
    }
}

/// Returns a note for each target in which a host is added or joins a group without a secret, although other hosts have one.
/// `chap: none` says that this is intended.
pub(super) fn missing_secrets(
    spec: &Spec,
    (before, after): (&LusMap, &LusMap),
    secrets: &KnownSecrets,
) -> Vec<String> {
    let intended = spec.auth.iter().filter(|auth| auth.chap.is_none() && !auth.is_doubtful);
    let intended = BTreeSet::from_iter(intended.map(|auth| &auth.subject));
    let is_unexpected = |new: &&Host| {
        let old = before.host(&new.target, &new.initiator);
        old.is_none_or(|old| new.group.is_some() && new.group != old.group)
            && new.initiator.as_str() != PLACEHOLDER_IQN
            && !intended.contains(&Subject::Host(new.target.clone(), new.initiator.clone()))
    };
    let note = |target: &Iqn| {
        let hosts =
            Vec::from_iter(after.hosts(target).filter(is_unexpected).map(|host| host.initiator.clone()));
        secrets.note_missing(after, target, &hosts)
    };
    spec.targets.iter().filter_map(|target| note(&target.name)).collect()
}
