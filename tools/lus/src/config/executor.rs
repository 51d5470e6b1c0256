//! Stores the secrets and commits the checked batches of `lus apply` and `lus import`.
//!
//! Invariant: all new secrets are stored before the first batch, so the map never admits a host without its secret.

use std::collections::BTreeSet;
use std::path::Path;

use lus_map::access::{Ended, with_limits};
use lus_map::secrets::TlsChange;
use lus_map::{Chap, HostKey, Iqn, LuName, Subject};
use lus_spec::{Action, Batch, Op};

use super::login_reports::change_when_reported;
use super::progress::Progress;
use crate::access::auth;
use crate::cli::error::Result;
use crate::cli::output::first_few;
use crate::cluster::session::Session;

/// The command that asks for the changes, with its file.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Apply(&'a Path),
    /// An import prints no progress.
    Import(&'a Path),
}

/// The changes that go with the batches of one command.
pub(super) struct Executor<'a> {
    pub(super) source: Source<'a>,
    pub(super) chap: &'a [(Subject, Option<Chap>)],
    /// The result of [`uses_stored_chap`](crate::cluster::stored_chap::uses_stored_chap).
    pub(super) uses_stored_chap: bool,
    pub(super) tls_keys: &'a [(HostKey, TlsChange)],
    /// The subjects whose secrets the caller removes afterwards. Their events are recorded with the others.
    pub(super) removed_later: Vec<Subject>,
    /// The remembered limits that return with their hosts and disks.
    pub(super) limits: &'a [Ended],
}

/// The result of [`Executor::run`].
pub(super) struct Executed {
    /// Whether a secret or the map has changed.
    pub(super) modified: bool,
    /// The RBD disks that the caller must remove. Each removal is an operation that saves the disk's identity in its image.
    pub(super) to_detach: Vec<LuName>,
}

impl Executor<'_> {
    /// Stores the secrets, records their events, and commits the batches.
    pub(super) async fn run(self, session: &Session, batches: Vec<Batch>) -> Result<Executed> {
        let (verb, command, shows_progress) = match self.source {
            Source::Apply(file) => ("apply", format!("apply -i {}", file.display()), true),
            Source::Import(file) => ("import", format!("import {}", file.display()), false),
        };
        if !self.chap.is_empty() {
            session.change_secrets(|secrets| secrets.with_changes(self.chap).map(Some)).await?;
        }
        store_tls_keys(session, self.tls_keys).await?;
        let of_tls =
            self.tls_keys.iter().map(|(it, _)| Subject::Host(it.target.clone(), it.initiator.clone()));
        let subjects = Vec::from_iter(self.chap.iter().map(|(it, _)| it.clone()).chain(of_tls));
        let mut done = Executed { modified: !subjects.is_empty(), to_detach: Vec::new() };
        // An interrupted command would not see these changes again.
        auth::record_events(session, subjects.into_iter().chain(self.removed_later), verb).await;
        if self.uses_stored_chap || !self.chap.is_empty() {
            session.await_secrets_on_daemons().await?;
        }
        let mut progress = Progress::new("changing the map", batches.iter().map(|it| it.steps.len()).sum());
        for mut batch in batches {
            let (steps, why) = (batch.steps.len(), format!("{command}{}", access_changes(&batch)));
            batch.steps.retain(|step| {
                let Op::RemoveDisk(name @ LuName::Rbd(_)) = &step.op else { return true };
                done.to_detach.push(name.clone());
                false
            });
            let targets = targets_with_new_luns(&batch);
            let changed = change_when_reported(session, &targets, |map, origin, logins| {
                with_limits(map, batch.change(map, origin, logins, &why)?, self.limits)
            });
            done.modified |= changed.await?.modified;
            if shows_progress {
                progress.advance(steps);
            }
        }
        Ok(done)
    }
}

/// Stores changes of TLS keys. A daemon that lacks a key refuses its host, so this does not wait for the daemons.
pub(super) async fn store_tls_keys(session: &Session, changes: &[(HostKey, TlsChange)]) -> Result<()> {
    if !changes.is_empty() {
        session.change_secrets(|secrets| secrets.with_tls(changes, session.now())).await?;
    }
    Ok(())
}

/// Names the targets and hosts that a batch changes, for `lus events`. Removals come first, because the list is cut.
fn access_changes(batch: &Batch) -> String {
    let differences = batch.steps.iter().filter_map(|step| step.difference.as_ref());
    let mut found = Vec::from_iter(differences.filter(|it| ["target", "host"].contains(&it.kind)));
    found.sort_by_key(|it| it.action != Action::Remove);
    match found.is_empty() {
        true => String::new(),
        false => format!(": {}", first_few(found.iter().map(ToString::to_string))),
    }
}

/// The targets whose logins decide whether the batch may reuse a LUN number.
fn targets_with_new_luns(batch: &Batch) -> Vec<Iqn> {
    let targets = batch.steps.iter().filter_map(|step| match &step.op {
        Op::Map { target, .. } | Op::Join(target, ..) => Some(target.clone()),
        _ => None,
    });
    targets.collect::<BTreeSet<_>>().into_iter().collect()
}
