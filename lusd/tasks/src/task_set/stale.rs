//! Applies the [rule against stale writes](lusd_block::stale) to a connection's commands. The LU's owner gives the
//! verdict. The daemon that the host is connected to holds a change and pings the host.
//!
//! The history does not count a session against itself, although a host may time a write out and send newer data on the
//! same connection. So no command may overtake a late change of its connection on the same blocks.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lusd_block::lu::Unit;
use lusd_block::shard::inbox::Outcome;
use lusd_block::stale::limits::{ANSWER_REPORT_INTERVAL, RECORD_DELAY, usable_age};
use lusd_block::stale::{ALL_BLOCKS, Change, Check, LU_STATE, Proof, UsedBy, Verdict, blocks_of, is_older};
use lusd_block::work::TaskStamp;
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::{AccessState, Lun, Plan, Range, Status, Step, opcode};
use smallvec::{SmallVec, smallvec};

use super::Tasks;
use super::forwarding::ForwardedTask;
use super::luns::Slot;
use super::task::{ScsiTask, TaskContext, TaskState};
use crate::response::{send_hold, send_moved, send_status};

type Blocks = SmallVec<[Range; 1]>;

fn is_copy(plan: &Plan) -> bool {
    matches!(&plan.step, Step::Parameters(list) if list.is_copy())
}

impl Tasks {
    /// Keeps the owners of long-waiting forwarded changes informed that the host still answers.
    #[inline]
    pub(super) fn report_answers(&mut self, cx: &TaskContext<'_, impl Transport>) {
        if self.forwarding.next_report.take_if(|due| *due <= cx.now).is_some() {
            self.send_reports(cx);
        }
    }

    #[cold]
    fn send_reports(&mut self, cx: &TaskContext<'_, impl Transport>) {
        let controller = self.nexus.origin().controller();
        if self.has_had_siblings() || controller.is_some_and(|controller| controller.has_ended()) {
            return;
        }
        let mut reported = Vec::new();
        for (_, state) in self.table.iter() {
            let TaskState::Forwarded(task) = state else { continue };
            self.forwarding.next_report = Some(cx.now + ANSWER_REPORT_INTERVAL);
            let lun = task.command().lun;
            if task.is_sent()
                && is_older(task.sent, ANSWER_REPORT_INTERVAL, cx.now)
                && task.may_change()
                && !reported.contains(&lun)
                && let Some(forwarder) = self.forwarding.forwarder(task.unit(), &self.nexus, cx)
            {
                reported.push(lun);
                let answered = controller.map_or(cx.since, |controller| controller.proven(cx.now));
                tokio::task::spawn_local(forwarder.report_answer(task.unit().clone(), lun, answered));
            }
        }
    }

    /// Returns true if the session has had other connections, which an owner cannot tell from this one.
    fn has_had_siblings(&self) -> bool {
        self.nexus.membership().is_some_and(|member| member.session.has_had_siblings.get())
    }

    /// Gives a change of this daemon's NVMe controller the controller's newest proof.
    #[inline]
    pub(super) fn renew_proof(&self, stamp: &mut TaskStamp, now: Instant) {
        if let Some(controller) = self.nexus.origin().controller() {
            stamp.proof = Proof::acknowledged(controller.proven(now));
        }
    }

    /// Returns the facts for the verdict. The acknowledgements of a peer daemon say nothing about its host.
    pub(super) fn change(&self, slot: &Slot, proof: Proof, cx: &TaskContext<'_, impl Transport>) -> Change {
        let has_acknowledgements =
            !self.forwarding.is_from_peer() && !self.nexus.profile().abandons_whole_paths;
        let answered =
            if has_acknowledgements { cx.since } else { self.forwarding.host_answered.unwrap_or(proof.time) };
        Change { user: slot.user(&self.nexus).clone(), proof, answered }
    }

    /// Returns the reason why a change may not start at the time `at`, if there is one.
    #[inline(never)]
    pub(super) fn judge(
        &self,
        tag: TaskTag,
        slot: &Slot,
        proof: Proof,
        at: Instant,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Outcome> {
        match self.change(slot, proof, cx).watched_verdict(
            &slot.unit.uses,
            self.watches.of(tag),
            at,
            cx.stall_bound(),
        ) {
            Verdict::Start => None,
            _ if self.nexus.profile().abandons_whole_paths => Some(Outcome::Unconfirmed),
            Verdict::Ask => Some(Outcome::Unconfirmed),
            Verdict::Refuse => Some(Outcome::Late),
            Verdict::Moved => Some(Outcome::Moved),
        }
    }

    /// Returns true if the forwarder of a change may have reported it as ended, because their link was silent.
    #[inline]
    pub(super) fn is_released(&self, stamp: &TaskStamp, cx: &TaskContext<'_, impl Transport>) -> bool {
        self.forwarding.is_from_peer()
            && cx.is_overdue(if stamp.may_wait { cx.since } else { stamp.arrived.min(cx.since) })
            && Check::PeerLink.is_on()
    }

    /// Returns true if a change must lock its blocks from the start: it is late, or its forwarder may soon give it up.
    #[inline]
    pub(super) fn needs_verdict(&self, stamp: &TaskStamp, cx: &TaskContext<'_, impl Transport>) -> bool {
        cx.is_late(stamp)
            || self.forwarding.is_from_peer() && is_older(cx.since, usable_age(cx.stall_bound()), cx.now)
    }

    /// Judges a command that takes effect outside the gate, such as a reservation change or MODE SELECT. If it may start,
    /// records its use.
    #[cold]
    pub(super) fn judge_plan(
        &self,
        task: &mut ScsiTask,
        plan: &Plan,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Outcome> {
        let slot = self
            .luns
            .get_mapped(task.lun, &task.unit)
            .filter(|_| task.unit.scsi.access() == AccessState::Serving)?;
        if matches!(&plan.step, Step::Parameters(list) if list.names_blocks()) {
            // It is judged as a block operation.
            return None;
        }
        if plan.step.may_change() {
            self.renew_proof(&mut task.stamp, cx.now);
            // The command is judged again when its turn comes, so ask now if its proof would not last.
            let soon = cx.now + (cx.stall_bound() - usable_age(cx.stall_bound()));
            let hold = match self.judge(task.tag, slot, task.stamp.proof, soon, cx) {
                _ if self.is_released(&task.stamp, cx) => Some(Outcome::Late),
                Some(Outcome::Late | Outcome::Moved) => {
                    self.judge(task.tag, slot, task.stamp.proof, cx.now, cx)
                }
                hold => hold,
            };
            if hold.is_some() {
                return hold;
            }
        }
        // A write checks the reservations and the write protection when it starts, so those changes need not wait for it.
        let blocks = if is_copy(plan) { ALL_BLOCKS } else { LU_STATE };
        if self.would_overtake(task.tag, &task.unit, &task.stamp, || smallvec![blocks], cx) {
            return Some(Outcome::BehindLateChange);
        }
        // A copy or a reservation change records its blocks when it starts.
        slot.record_use(&self.nexus, || &[LU_STATE], cx.now);
        None
    }

    /// Returns true if a reset that arrives now is late, and could abort newer commands of other sessions on an LU.
    pub(super) fn is_stale_reset(&self, slot: &Slot, cx: &TaskContext<'_, impl Transport>) -> bool {
        let is_alone = || slot.unit.uses.used_since(slot.user(&self.nexus), cx.since) == UsedBy::Nobody;
        cx.is_overdue(cx.since) && !(slot.unit.gate.is_serving() && is_alone())
    }

    /// Lets a task wait for the `reason` that kept it from starting. Refuses the task instead if waiting cannot help or
    /// has taken too long. A forwarded change that needs its host returns to its forwarder.
    #[cold]
    pub(super) fn hold(
        &mut self,
        tag: TaskTag,
        task: TaskState,
        reason: &Outcome,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let (lun, unit, stamp, transfer_length) = match &task {
            TaskState::Parked { unit, request, reply } => {
                (reply.lun, unit, request.entry, reply.transfer_length)
            }
            TaskState::Held { task, plan, .. } => {
                (task.lun, &task.unit, task.stamp, plan.transfer_in.max(plan.transfer_out))
            }
            _ => unreachable!("the task is not ready to start"),
        };
        if self.forwarding.is_from_peer() && !matches!(reason, Outcome::BehindLateChange) {
            return send_hold(cx.proto, tag, reason, transfer_length);
        }
        if let Outcome::Moved = reason {
            return send_moved(cx.proto, tag, unit);
        }
        let needs_host = matches!(reason, Outcome::NotWriter | Outcome::Unconfirmed);
        // An iSCSI host that ignores pings can only prove itself by acknowledging a refusal.
        let ignores_pings =
            needs_host && !self.nexus.profile().abandons_whole_paths && cx.is_overdue(stamp.arrived);
        if matches!(reason, Outcome::Late) || ignores_pings || cx.has_expired(&stamp) {
            tracing::debug!(%lun, ?reason, "the host may have given up a command; returning BUSY");
            return send_status(cx.proto, tag, Status::Busy, transfer_length);
        }
        if needs_host {
            self.ask_host(lun, reason, stamp.proof, cx);
        }
        self.table.hold(tag, task);
    }

    fn ask_host(&self, lun: Lun, reason: &Outcome, proof: Proof, cx: &mut TaskContext<'_, impl Transport>) {
        match self.luns.get(lun).and_then(|slot| self.candidate(slot, cx.service)) {
            Some(candidate) => candidate.wake_when_ready(reason, proof.time, cx.inbox.notify.clone()),
            None => cx.proto.ping(),
        }
    }

    /// Returns a forwarded task if it may be sent now. Otherwise holds or refuses it.
    pub(super) fn clear_for_sending(
        &mut self,
        tag: TaskTag,
        mut task: Box<ForwardedTask>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Option<Box<ForwardedTask>> {
        if self.forwarding.awaits_older(&task, &self.table) {
            // As at the owner, the wait for an ORDERED command has no timeout.
            if !task.was_sent {
                task.stamp.arrived = cx.now;
            }
            self.table.hold(tag, TaskState::HeldForwarded(task));
            return None;
        }
        let lacks_answer = task.is_asked
            && (cx.since <= task.stamp.proof.time
                || is_older(cx.since, usable_age(cx.stall_bound()), cx.now));
        let must_wait =
            lacks_answer || self.would_overtake(tag, task.unit(), &task.stamp, || task.awaited_blocks(), cx);
        // The owner sees one session, and cannot order a late change with the commands of the other connections.
        if must_wait && cx.has_expired(&task.stamp)
            || lacks_answer && cx.is_overdue(task.stamp.arrived.max(cx.since))
            || cx.is_late(&task.stamp)
                && task.may_change()
                && (opcode::is_extended_copy(&task.command().cdb) || self.has_had_siblings())
        {
            send_status(cx.proto, tag, Status::Busy, task.data().map_or(0, Bytes::len) as u64);
        } else if must_wait {
            if lacks_answer {
                cx.proto.ping();
            }
            self.check_order_from(cx.now);
            self.table.hold(tag, TaskState::HeldForwarded(task));
        } else {
            if std::mem::take(&mut task.is_asked) {
                // The owner found no use by this host up to the last attempt, except on a shard that was about to
                // record one. The margin covers such a shard.
                let checked = task.sent.checked_sub(RECORD_DELAY).unwrap_or(task.stamp.proof.time);
                task.stamp.proof = Proof::confirmed(checked.min(cx.since).max(task.stamp.proof.time));
            }
            return Some(task);
        }
        None
    }

    /// Notes that a waiting change may be late from `time` on.
    pub(super) fn check_order_from(&self, time: Instant) {
        self.first_late.set(self.first_late.get().min(time));
    }

    /// Returns true if the task `tag`, which is not in the table, must wait for an older change on its `blocks`.
    #[inline]
    pub(super) fn would_overtake(
        &self,
        tag: TaskTag,
        unit: &Arc<Unit>,
        stamp: &TaskStamp,
        blocks: impl FnOnce() -> Blocks,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        cx.now >= self.first_late.get() && self.find_late_change(tag, unit, stamp, &blocks(), cx)
    }

    /// Searches the table for [`Tasks::would_overtake`], and works out when the next search is due.
    #[cold]
    fn find_late_change(
        &self,
        tag: TaskTag,
        unit: &Arc<Unit>,
        stamp: &TaskStamp,
        blocks: &[Range],
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        // Commands that have yet to arrive have at least the connection's present proof.
        self.first_late.set(cx.since + cx.stall_bound());
        if self.nexus.profile().abandons_whole_paths || !Check::Order.is_on() {
            return false;
        }
        self.check_order_from(cx.late_from(stamp.proof));
        let command_sn = |tag| cx.proto.task(tag).map(|task| task.command_sn);
        let mut is_found = false;
        for (other, task) in self.table.iter() {
            let Some((late_from, changed)) = self.pending_change(task, cx) else { continue };
            self.check_order_from(late_from);
            let must_precede = late_from <= cx.now
                && task.unit().is_some_and(|other| Arc::ptr_eq(other, unit))
                && changed.iter().any(|range| blocks.iter().any(|own| own.overlaps(range)))
                && command_sn(other).zip(command_sn(tag)).is_some_and(|(other, own)| other.is_before(own));
            match task {
                // The change may run at the owner for long, and the owner keeps the order. It must only not be sent again.
                TaskState::Forwarded(task) if task.is_sent() && cx.is_overdue(task.sent) => {
                    task.is_overtaken.set(task.is_overtaken.get() || must_precede);
                }
                _ => is_found |= must_precede,
            }
        }
        is_found
    }

    /// For a change that may yet be started or sent, returns when it becomes late and which blocks must wait for it. None
    /// must while the host has data to send, because it sends none for a command that it has given up.
    fn pending_change(
        &self,
        task: &TaskState,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<(Instant, Blocks)> {
        let (proof, blocks) = match task {
            // A copy that has become late is refused.
            TaskState::Held { plan, .. } if is_copy(plan) => return None,
            TaskState::HeldForwarded(task)
                if opcode::is_extended_copy(&task.command().cdb) && !task.is_ordered() =>
            {
                return None;
            }
            TaskState::WaitDataOut { task, .. } if !self.forwarding.is_from_peer() => {
                (task.stamp.proof, smallvec![])
            }
            TaskState::WaitDataOut { task, plan, .. }
            | TaskState::WaitBuffer { task, plan, .. }
            | TaskState::Held { task, plan, .. }
                if plan.step.may_change() =>
            {
                let blocks = if let Step::Block(op) = &plan.step { blocks_of(op) } else { &[ALL_BLOCKS] };
                (task.stamp.proof, blocks.into())
            }
            TaskState::Parked { request, reply, .. } if reply.writes => {
                (request.entry.proof, blocks_of(&request.work.op).into())
            }
            TaskState::HeldForwarded(task) => return Some((cx.now, task.blocks())),
            TaskState::Forwarded(task) if task.is_collecting() => (task.stamp.proof, smallvec![]),
            // The owner may return the change, which is then sent again.
            TaskState::Forwarded(task) if task.may_change() => (task.stamp.proof, task.blocks()),
            _ => return None,
        };
        Some((cx.late_from(proof), blocks))
    }
}
