//! The changes of `lus apply` that need `--yes-i-really-mean-it`.

use lus_map::{Logins, LuName, LusMap, Secrets};
use lus_spec::model::Spec;
use lus_spec::plan::Plan;
use lus_spec::{Line, Op};
use lusd_ceph::Errno;

use super::ApplyArgs;
use crate::access::widening::{self, Widening};
use crate::access::withdrawn;
use crate::cli::error::{Failure, Result};
use crate::cli::output::count;
use crate::cluster::session::Session;
use crate::daemons::portal;
use crate::lu::create::declared;

/// Collects the risks of one apply. One flag confirms them all, so the user must see them all at once.
pub(super) struct Risks<'a> {
    args: &'a ApplyArgs,
    found: Vec<Failure>,
    /// Whether a risk concerns a portal or a RAM disk. For compatibility with version 0.3, only those fail a dry run.
    fails_dry_run: bool,
}

impl<'a> Risks<'a> {
    pub(super) fn new(args: &'a ApplyArgs) -> Self {
        Self { args, found: Vec::new(), fails_dry_run: false }
    }

    pub(super) fn add(&mut self, line: Line, errno: Errno, why: String) {
        self.found.push(self.args.at(line, Failure::new(errno, why)));
    }

    /// Adds the widenings of access that the file does not ask for.
    pub(super) fn add_widenings(&mut self, unasked: &[Widening]) {
        let heading = format!("{}: the file widens access by what it omits", self.args.input.display());
        self.found.extend(widening::list(&heading, unasked).map(|why| Failure::new(Errno::EPERM, why)));
    }

    /// Adds the withdrawn keys that the file brings back.
    pub(super) fn add_withdrawn(&mut self, stored: &Secrets, next: &Secrets) {
        let list = withdrawn::list(&format!("{}: the file", self.args.input.display()), stored, next);
        self.found.extend(list.map(|why| Failure::new(Errno::EPERM, why)));
    }

    /// Adds the risks of `plan`, which turns the map `before` into `after`.
    pub(super) async fn add_plan(
        &mut self,
        session: &Session,
        spec: &Spec,
        plan: &Plan,
        (before, after): (&LusMap, &LusMap),
        logins: &Logins,
    ) -> Result<()> {
        for step in plan.steps().filter(|_| !self.args.really) {
            let checked = match &step.op {
                Op::AddPortal(new) => portal::require_outside_ceph(session, new.address.ip()).await,
                Op::RemovePortal(ip) => portal::require_unused(session, *ip).await,
                Op::Pin(name @ LuName::Ram(_), Some(to)) => declared::check_pin(before, name, to),
                Op::RemoveDisk(name @ LuName::Ram(_)) => {
                    Err(Failure::new(Errno::EPERM, format!("removing {name} destroys its data")))
                }
                _ => Ok(()),
            };
            match checked {
                Err(failure) if [Errno::EPERM, Errno::EBUSY].contains(&failure.errno) => {
                    self.found.push(self.args.at(step.line, failure));
                    self.fails_dry_run = true;
                }
                other => other?,
            }
        }
        for (removal, host) in lus_spec::removals_in_use(plan, before, after, logins) {
            let (kind, name) = (removal.kind, &removal.name);
            self.add(
                0,
                Errno::EBUSY,
                format!("removing {kind} {name} takes a disk from {host}, which is logged in"),
            );
        }
        if let Some(disk) = lus_spec::lost_at_end(spec, before, after, logins) {
            let why = format!(
                "the file may be truncated: it ends before the LUN of {disk}, which a logged-in host uses; if it is \
                 complete, add the line '{}'",
                lus_spec::END_LINE
            );
            self.add(0, Errno::EBUSY, why);
        }
        let deleted = session.store().snapshots().deleted_by(Some(before), after).await?;
        if deleted > 0 {
            let why = format!("a lower 'keep' will *PERMANENTLY DELETE* {}", count(deleted, "snapshot"));
            self.found.push(Failure::new(Errno::EPERM, format!("{}: {why}", self.args.input.display())));
        }
        Ok(())
    }

    /// Returns the risks as notes for the user, if they are confirmed or this is a dry run.
    ///
    /// # Errors
    /// All risks otherwise.
    pub(super) fn confirm(self) -> Result<Vec<String>> {
        let errno = self.found.first().map(|first| first.errno);
        let messages: Vec<String> = self.found.into_iter().map(|risk| risk.message).collect();
        let may_proceed = self.args.really || (self.args.dry_run && !self.fails_dry_run);
        let Some(errno) = errno.filter(|_| !may_proceed) else { return Ok(messages) };
        let advice = "nothing was changed; correct the file, or pass --yes-i-really-mean-it (with --dry-run to see \
                      all changes first)";
        Err(Failure::new(errno, format!("{}\n{advice}", messages.join("\n"))))
    }
}
