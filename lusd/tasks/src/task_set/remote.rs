//! Starts a command at the daemon that serves its LU, and handles that daemon's response.
//!
//! This daemon answers INQUIRY and REPORT TARGET PORT GROUPS, and outlasts a failover. It therefore reports changes of
//! their data, and resets, itself. If the owner reports the same event, or the POWER ON of a nexus that is merely new
//! there, the command is sent once more.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lusd_block::barrier::Arrival;
use lusd_block::copy::RemoteAccess;
use lusd_block::copy::abort::CopyAbort;
use lusd_block::lu::Unit;
use lusd_block::shard::inbox::ForwardOutcome;
use lusd_block::stale::limits::{ANSWER_REPORT_INTERVAL, RECORD_DELAY, job_ping_age, usable_age};
use lusd_block::stale::{Proof, is_older};
use lusd_sam::{Command, CommandResult, TaskAttribute, Transport};
use lusd_scsi::{
    AccessState, CheckCondition, Fault, Lun, Plan, SenseData, SenseKey, Status, Step, UnitAttention, opcode,
};

use super::attention::sense_of;
use super::context::TaskContext;
use super::event::Lost;
use super::state::Tasks;
use super::task::{Attempt, End, Halt, State, Task, Wait};
use crate::forward::copy::RemoteLu;
use crate::forward::forwarder::{ForwardedCommand, Forwarder, is_remote};
use crate::forward::peer_session::PeerLogin;
use crate::forward::wire::{MOVED, UNCONFIRMED, is_attention, is_returned, new_copy_isid, take_report};
use crate::refusal::Refusal;

/// The delay before a command that the owner had no room for is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Tasks {
    /// Returns the session's forwarder if commands for `unit` should be forwarded. A command is forwarded at most once.
    pub(super) fn forwarder(
        &self,
        unit: &Unit,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Rc<Forwarder>> {
        let router =
            cx.service.peer_router().filter(|_| is_remote(unit) && !self.nexus.returns_commands())?;
        let make = || {
            Forwarder::with_login(
                router,
                cx.service.open_peer_session,
                self.nexus.peer_login(),
                self.nexus.origin().controller(),
            )
        };
        Some(self.nexus.membership()?.session.forwarder.get_or_init(make).clone())
    }

    /// Returns the interface through which an EXTENDED COPY accesses an LU that another daemon serves.
    pub(super) fn remote_lu(
        &self,
        lun: Lun,
        arrival: Arrival,
        abort: &Rc<CopyAbort>,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Rc<dyn RemoteAccess>> {
        let (router, membership) = (cx.service.peer_router()?, self.nexus.membership()?);
        let forwarder = membership.session.copy_forwarder.get_or_init(|| {
            let mut login = self.nexus.peer_login();
            (login.isid, login.copies_for) = (new_copy_isid(), Some(self.nexus.copy_requester()));
            Forwarder::with_login(router, cx.service.open_peer_session, login, None)
        });
        Some(Rc::new(RemoteLu::new(forwarder.clone(), lun, arrival, cx.stall_bound(), abort)))
    }

    /// Returns the forwarder that announces the session's resets to the other daemons.
    pub(super) fn announcer(&self, cx: &TaskContext<'_, impl Transport>) -> Option<Rc<Forwarder>> {
        let (router, membership) = (cx.service.peer_router()?, self.nexus.membership()?);
        let announcer = membership.session.announcer.get_or_init(|| {
            // The host's own ISID would replace its sessions between the daemons.
            let login = PeerLogin { isid: new_copy_isid(), floating: None, ..self.nexus.peer_login() };
            Forwarder::with_login(router, cx.service.open_peer_session, login, None)
        });
        Some(announcer.clone())
    }

    /// Returns true if a new command for an LU that this daemon does not serve is for the LU's owner.
    #[cold]
    pub(super) fn may_forward(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> bool {
        // Every daemon gives the same response to discovery commands, and some hosts send them while an LU has no owner.
        let is_for_owner = self.forwarder(&task.unit, cx).is_some()
            && !opcode::is_discovery(&task.cdb)
            && !self.has_path_attention(task);
        if let Some(membership) =
            self.nexus.membership().filter(|_| is_for_owner && opcode::is_read_or_write(&task.cdb))
        {
            membership.handle().count_forwarded_io();
        }
        is_for_owner
    }

    /// Returns true if this daemon must answer the next command for another daemon's LU with a unit attention.
    fn has_path_attention(&self, task: &Task) -> bool {
        self.slot(task).is_ok_and(|slot| slot.nexus.keep_path_attentions(&task.unit.scsi))
            && self.nexus.profile().has_unit_attentions
    }

    /// Sends a task that has all of its memory and Data-Out. Returns `None` if it was planned here instead.
    #[inline(never)]
    pub(super) fn forward(
        &mut self,
        task: &mut Task,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        let Some(forwarder) = self.forwarder(&task.unit, cx) else {
            self.plan_here(task, cx)?;
            return Ok(None);
        };
        let is_path_check = opcode::is_test_unit_ready(&task.cdb);
        if self.management.is_resetting(&task.unit) {
            return Err(Wait::Order.into());
        }
        if !is_path_check && !opcode::reports_state(&task.cdb) && !opcode::changes_reservation(&task.cdb) {
            self.order.check(task, &self.table)?;
        }
        self.confirm(task, cx)?;
        if opcode::is_reserve(&task.cdb) {
            self.note_reserve(task);
        }
        let (may_change, cancel) = (task.may_change(), Rc::default());
        let command = Command {
            lun: task.wire_lun(),
            cdb: task.cdb.clone(),
            attribute: if task.attribute == TaskAttribute::Untagged {
                TaskAttribute::Simple
            } else {
                task.attribute
            },
            reads: task.forwarded_read_len(),
            write_data: task.data.clone(),
            note: None,
        };
        let request = ForwardedCommand {
            unit: task.unit.clone(),
            command,
            is_repeatable: !may_change,
            is_copy_step: task.is_copy_step,
            is_write_protected: self.is_write_protected(task),
            lease: None,
            proof: task.stamp.proof,
            arrival: task.stamp.arrival,
            deadline: None,
            ordered_until: may_change.then(|| cx.now + cx.stall_bound()),
            cancel: Rc::clone(&cancel),
        };
        self.next_report.get_or_insert_with(|| cx.now + ANSWER_REPORT_INTERVAL);
        let (fault, is_overtaken) = Default::default();
        task.attempt = Some(Box::new(Attempt {
            sent: cx.now,
            cancel,
            fault,
            needs_answer: false,
            is_overtaken,
            ticket: None,
        }));
        cx.shard.service.stats.record_forwarded(cx.shard.index);
        if let Some(membership) = self.nexus.membership().filter(|_| self.nexus.shares_session()) {
            let outcome = task.keep_owners_order(membership.session.clone(), forwarder.forward(request));
            cx.inbox.spawn_outcome(task.tag, outcome);
        } else {
            cx.inbox.spawn_outcome(task.tag, forwarder.forward(request));
        }
        Ok(Some(State::Forwarded))
    }

    /// Returns true if this daemon knows that a write or a copy is forbidden. The command still goes to the owner, whose
    /// unit attentions and reservation conflicts take precedence, but which may see the return of write access first.
    fn is_write_protected(&self, task: &Task) -> bool {
        if task.is_copy() {
            return self.has_protected_destination(task);
        }
        // A disk that is only out of service lets its hosts wait.
        self.luns.is_protected(task.lun)
            && lusd_scsi::writes_medium(&task.cdb)
            && self.slot(task).is_ok_and(|slot| slot.nexus.is_read_only() || slot.unit.scsi.is_read_only())
    }

    /// Returns true unless the host could write to each destination of an EXTENDED COPY ever since its arrival.
    #[cold]
    fn has_protected_destination(&self, task: &Task) -> bool {
        let destinations = lusd_scsi::copy_destinations(&task.data);
        self.luns.iter().any(|(lun, slot)| {
            (self.luns.is_protected(*lun) || self.luns.is_granted_after(*lun, task.stamp.arrival.time))
                && destinations.iter().any(|target| target.matches(&slot.unit.scsi, self.nexus.port()))
        })
    }

    /// Applies the forwarder's part of the rule against stale writes.
    fn confirm(&self, task: &mut Task, cx: &TaskContext<'_, impl Transport>) -> Result<(), Halt> {
        // The owner sees one session, and cannot order a late change with the commands of the other connections.
        if cx.is_late(&task.stamp) && task.may_change() && (task.is_copy() || self.nexus.has_had_siblings()) {
            return Err(Refusal::Late.into());
        }
        let (asked, proven) =
            (task.attempt.as_ref().filter(|it| it.needs_answer).map(|it| it.sent), task.stamp.proof.time);
        if asked.is_some() {
            self.check_order_from(cx.now);
            if cx.since <= proven || is_older(cx.since, usable_age(cx.stall_bound()), cx.now) {
                return Err(Wait::Host.into());
            }
        }
        self.check_late_changes(task, cx)?;
        if let Some(sent) = asked {
            // The owner found no use by this host up to the last attempt, except on a shard that was about to record
            // one. The margin covers such a shard.
            let checked = sent.checked_sub(RECORD_DELAY).unwrap_or(proven);
            task.stamp.proof = Proof::confirmed(checked.min(cx.since).max(proven));
        }
        Ok(())
    }

    /// Handles the outcome of a forwarded command. An error means that the session must be reset.
    pub(super) fn complete_forwarded(
        &mut self,
        mut task: Task,
        mut outcome: ForwardOutcome,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), Lost> {
        let report =
            if let ForwardOutcome::Response(answer) = &mut outcome { take_report(answer) } else { None };
        if report.is_some_and(|report| task.unit.learn_barriers(report)) {
            cx.shard.service.note_reset();
        }
        let knows_reset = report.is_some_and(|report| {
            report.last_reset > 0 && report.last_reset == task.unit.barriers.report().last_reset
        });
        let attempt = task.attempt.as_ref().expect("the task was forwarded");
        // A cancelled command has been finished or dropped by the owner, or the owner is dead. Of its result, only a
        // unit attention matters.
        let cancelled = attempt.cancel.is_cancelled().then(|| match attempt.fault.get() {
            None => End::Silent,
            Some(Fault::LogicalUnitNotSupported) if self.is_mapped(&task) => Refusal::Moved.into(),
            // These errors would say that nothing has changed. The host gets them when it repeats the command.
            Some(Fault::LogicalUnitNotSupported | Fault::WriteProtected | Fault::OutOfService)
                if task.may_change() =>
            {
                Refusal::Aborted.into()
            }
            Some(fault) => fault.into(),
        });
        if cancelled.is_some() {
            self.confirm_view();
        }
        let next = match outcome {
            outcome if let Some(end) = cancelled => {
                if let ForwardOutcome::Response(answer) = outcome
                    && !self.is_duplicate_attention(&task, &answer, knows_reset, cx)
                {
                    self.restore_attention(&task, &End::Relayed(answer), cx.proto);
                }
                Err(end)
            }
            ForwardOutcome::Lost => return Err(Lost),
            ForwardOutcome::Response(answer)
                if !self.nexus.profile().has_unit_attentions && is_attention(&answer.sense) =>
            {
                cx.proto.report(task.wire_lun(), &answer.sense);
                Ok(())
            }
            ForwardOutcome::Response(answer)
                if self.is_duplicate_attention(&task, &answer, knows_reset, cx) =>
            {
                self.restart(&mut task, cx)
            }
            ForwardOutcome::Response(answer) if is_returned(&answer, MOVED) => Err(Refusal::Moved.into()),
            ForwardOutcome::Response(answer) if is_returned(&answer, UNCONFIRMED) && !task.is_overtaken() => {
                task.attempt.iter_mut().for_each(|attempt| attempt.needs_answer = true);
                self.restart(&mut task, cx)
            }
            // The host may not retry often enough, and no other disk needs the command's place in the window.
            ForwardOutcome::Response(answer)
                if answer.status == Status::TaskSetFull as u8 && !self.competes_for_slot(&task, cx) =>
            {
                if task.is_overtaken() {
                    self.end(task, Refusal::Moved.into(), cx);
                    return Ok(());
                }
                task.unit.forward_progress.note_wait(cx.now);
                drop(task.take_ticket());
                self.wait(task, Wait::Retry(cx.now + RETRY_DELAY), cx);
                return Ok(());
            }
            ForwardOutcome::Response(answer) => {
                if answer.status == Status::Good as u8
                    && task.write_len > 0
                    && opcode::is_read_or_write(&task.cdb)
                {
                    task.unit.forward_progress.note_write(cx.now);
                }
                Err(End::Relayed(answer))
            }
            ForwardOutcome::NotReady(state) => self.answer_without_owner(&mut task, state, cx),
            ForwardOutcome::NoOwner | ForwardOutcome::Expired => Err(Refusal::NoOwner.into()),
            ForwardOutcome::Cancelled => Err(Refusal::Aborted.into()),
            ForwardOutcome::ExecuteLocally if !task.is_overtaken() => Ok(()),
            ForwardOutcome::ExecuteLocally | ForwardOutcome::Overtaken => Err(Refusal::Moved.into()),
        };
        match next {
            Ok(()) => {
                drop(task.take_ticket());
                task.stamp.timeout_start = cx.now;
                self.resume(task, cx);
            }
            Err(end) => self.end(task, end, cx),
        }
        Ok(())
    }

    /// Plans a command that this daemon can answer itself, such as MODE SENSE. Any other gets the sense data of `state`.
    fn answer_without_owner(
        &self,
        task: &mut Task,
        state: AccessState,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), End> {
        match self.plan(task, cx) {
            Ok(()) if matches!(task.plan, Some(Plan { step: Step::Reply(_), .. })) => Ok(()),
            Err(End::Check(check)) if check.code.key != SenseKey::NotReady => Err(check.into()),
            _ => Err(state.code().map_or(Refusal::NoOwner.into(), |code| CheckCondition::new(code).into())),
        }
    }

    /// Prepares a task that the owner has not started for another attempt, unless this daemon has a unit attention for it.
    fn restart(&mut self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> Result<(), End> {
        if task.is_overtaken() {
            return Err(Refusal::Moved.into());
        }
        if is_remote(&task.unit) && self.has_path_attention(task) { self.plan_here(task, cx) } else { Ok(()) }
    }

    /// Returns true if the owner's response is a unit attention that the host gets, or has had, from this daemon. Also
    /// records when the host is past the POWER ON of its nexus.
    fn is_duplicate_attention(
        &self,
        task: &Task,
        answer: &CommandResult,
        knows_reset: bool,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        let Ok(slot) = self.slot(task) else { return false };
        let is_good = answer.status == Status::Good as u8;
        let attention = SenseData::new(sense_of(&task.cdb, answer))
            .filter(|sense| sense.has_key(SenseKey::UnitAttention));
        let is_first = (is_good || attention.is_some()) && slot.nexus.take_power_on(&task.unit.scsi);
        let is = |kind: UnitAttention| attention.is_some_and(|sense| sense.has_code(kind.code()));
        if is(UnitAttention::InquiryDataHasChanged) || is(UnitAttention::NexusLoss) {
            return true;
        }
        if !is(UnitAttention::PowerOn) && !is(UnitAttention::AsymmetricAccessStateChanged) {
            return knows_reset
                && !is_first
                && (is(UnitAttention::DeviceReset) || is(UnitAttention::BusReset));
        }
        // Without a move, POWER ON stands for a cold reset, or for the events that a lost peer session has missed.
        let has_moved = self.forwarder(&task.unit, cx).is_none_or(|it| it.take_owner_changed(&task.unit.id));
        !is(UnitAttention::PowerOn) || has_moved && !is_first
    }

    /// Returns the tasks that are at the forwarder or the owner, with their attempts.
    pub(super) fn attempts(&self) -> impl Iterator<Item = (&Task, &Attempt)> {
        let forwarded = self.table.iter().filter(|(_, state)| matches!(state, State::Forwarded));
        forwarded.filter_map(|(task, _)| Some((task, task.attempt.as_deref()?)))
    }

    /// Keeps the owners of long-waiting changes informed that the host still answers. If it does not, cancels its
    /// EXTENDED COPY commands, whose owners cannot detect the silence. Also reports overdue writes.
    #[cold]
    pub(super) fn supervise_forwarded(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let controller = self.nexus.origin().controller();
        let may_report =
            !self.nexus.has_had_siblings() && !controller.is_some_and(|controller| controller.has_ended());
        let mut reported = Vec::<&Arc<Unit>>::new();
        for (task, attempt) in self.attempts().filter(|(task, _)| task.may_change()) {
            if cx.is_overdue(attempt.sent) && opcode::is_read_or_write(&task.cdb) {
                task.unit.forward_progress.note_wait(cx.now);
            }
            if (task.is_copy() || opcode::changes_reservation(&task.cdb))
                && !attempt.cancel.is_cancelled()
                && is_older(cx.since, job_ping_age(cx.stall_bound()), cx.now)
            {
                cx.proto.ping();
                if task.is_copy() && cx.is_overdue(cx.since) {
                    attempt.cancel(Some(Fault::CopyAborted));
                }
            }
            if may_report
                && is_older(attempt.sent, ANSWER_REPORT_INTERVAL, cx.now)
                && !reported.iter().any(|unit| task.is_for(unit))
                && let Some(forwarder) = self.forwarder(&task.unit, cx)
            {
                reported.push(&task.unit);
                let answered = controller.map_or(cx.since, |controller| controller.proven(cx.now));
                tokio::task::spawn_local(forwarder.report_answer(
                    task.unit.clone(),
                    task.wire_lun(),
                    answered,
                ));
            }
        }
        let is_forwarding = self.attempts().next().is_some();
        self.next_report = is_forwarding.then(|| cx.now + ANSWER_REPORT_INTERVAL);
        self.set_aside_hung_buffers(cx);
    }
}
