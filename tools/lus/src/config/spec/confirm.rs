//! The changes of `lus apply` that need a confirmation.

use lus_map::access::Ended;
use lus_map::{Logins, LuName, LusMap, Secrets, Subject};
use lus_spec::model::Spec;
use lus_spec::plan::Plan;
use lus_spec::{Line, Op};
use lusd_ceph::Errno;

use super::ApplyArgs;
use crate::access::{auth, impact, withdrawn};
use crate::cli::confirm::{Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::count;
use crate::cluster::protection;
use crate::cluster::session::Session;
use crate::daemons::portal;
use crate::lu::create::declared;

/// Collects the risks of one apply.
pub(super) struct Risks<'a> {
    args: &'a ApplyArgs,
    found: Findings<'a>,
}

impl<'a> Risks<'a> {
    pub(super) fn new(args: &'a ApplyArgs) -> Self {
        Self { args, found: Findings::new(&args.confirmation) }
    }

    pub(super) fn add(&mut self, risk: Risk, line: Line, errno: Errno, why: String) {
        self.found.add(risk, self.args.at(line, Failure::new(errno, why)));
    }

    /// Adds the widenings of access that the file does not ask for.
    pub(super) fn add_widenings(&mut self, unasked: &[Ended]) {
        let heading = format!("{}: the file widens access by what it omits", self.args.input.display());
        self.found.add_if_any(Risk::WiderAccess, protection::list_ended(&heading, unasked));
    }

    /// Adds the withdrawn keys that the file brings back.
    pub(super) fn add_withdrawn(&mut self, stored: &Secrets, next: &Secrets) {
        let list = withdrawn::list(&format!("{}: the file", self.args.input.display()), stored, next);
        self.found.add_if_any(Risk::WithdrawnKeys, list);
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
        for step in plan.steps() {
            let risk = match step.op {
                Op::AddPortal(_) => Risk::SuspectInput,
                Op::RemovePortal(_) => Risk::Disruption,
                _ => Risk::DataLoss,
            };
            let checked = match &step.op {
                _ if self.args.confirmation.accepts(risk) => Ok(()),
                Op::AddPortal(new) => portal::require_outside_ceph(session, new.address.ip()).await,
                Op::RemovePortal(ip) => portal::require_unused(session, *ip).await,
                Op::Pin(name @ LuName::Ram(_), Some(to)) => declared::check_pin(before, name, to),
                Op::RemoveDisk(name @ LuName::Ram(_)) => {
                    Err(Failure::new(Errno::EPERM, format!("removing {name} destroys its data")))
                }
                Op::RemoveTarget(target) => {
                    auth::check_no_keys(session, &Subject::Target(target.clone())).await
                }
                Op::RemoveHost(target, host) if !after.admits(target, host) => {
                    auth::check_no_keys(session, &Subject::Host(target.clone(), host.clone())).await
                }
                _ => Ok(()),
            };
            match checked {
                Err(failure) if [Errno::EPERM, Errno::EBUSY].contains(&failure.errno) => {
                    self.found.add(risk, self.args.at(step.line, failure));
                }
                other => other?,
            }
        }
        for (removal, host) in lus_spec::removals_in_use(plan, before, after, logins) {
            let (kind, name) = (removal.kind, &removal.name);
            self.add(
                Risk::Disruption,
                0,
                Errno::EBUSY,
                format!("removing {kind} {name} takes a disk from {host}, which is logged in"),
            );
        }
        for why in impact::disruptions(session, before, after).await {
            self.add(Risk::Disruption, 0, Errno::EBUSY, why);
        }
        if let Some(disk) = lus_spec::lost_at_end(spec, before, after, logins) {
            let why = format!(
                "the file may be truncated: it ends before the LUN of {disk}, which a logged-in host uses; if it is \
                 complete, add the line '{}'",
                lus_spec::END_LINE
            );
            self.add(Risk::SuspectInput, 0, Errno::EBUSY, why);
        }
        let deleted = session.store().snapshots().deleted_by(Some(before), after).await?;
        if deleted > 0 {
            let why = format!("a lower 'keep' will *PERMANENTLY DELETE* {}", count(deleted, "snapshot"));
            self.found.add(
                Risk::DataLoss,
                Failure::new(Errno::EPERM, format!("{}: {why}", self.args.input.display())),
            );
        }
        Ok(())
    }

    /// Returns the risks, if they are confirmed or this is a dry run.
    ///
    /// # Errors
    /// All risks otherwise.
    pub(super) fn confirm(self) -> Result<Findings<'a>> {
        let refusal = self.found.refusal("see all changes with --dry-run, and correct the file, or");
        refusal.filter(|_| !self.args.dry_run).map_or(Ok(self.found), Err)
    }
}
