//! Applies the [rule against stale writes](lusd_block::stale) to a connection's commands. The LU's owner gives the
//! ruling. The daemon that the host is connected to holds a change and pings the host.
//!
//! The history does not count a session against itself, although a host may time a write out and send newer data on the
//! same connection. So no command may overtake a late change of its connection on the same blocks.

use std::sync::Weak;
use std::time::Instant;

use lusd_block::stale::limits::{job_ping_age, usable_age};
use lusd_block::stale::{Change, Check, LU_STATE, NewerData, Proof, Ruling, UsedBy, blocks_of, is_older};
use lusd_block::work::TaskStamp;
use lusd_common::clock;
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::{Lun, Plan, Range, Step};

use super::context::TaskContext;
use super::luns::Slot;
use super::state::Tasks;
use super::task::{End, Halt, State, Task, Wait};
use super::waiting::SCAN_INTERVAL;
use crate::forward::wire::{COPY_MOVED, COPY_OVERTAKEN, is_copy_isid};
use crate::refusal::Refusal;

/// Fails the write of a copy if some host may have written to `blocks` after `time`.
#[cold]
pub(super) fn judge_copy_write(slot: &Slot, blocks: &[Range], time: Instant) -> Result<(), End> {
    slot.unit.uses.check_unwritten(blocks, time).map_err(|reason| match reason {
        NewerData::OtherOwner => COPY_MOVED.into(),
        NewerData::Written => COPY_OVERTAKEN.into(),
    })
}

impl Tasks {
    /// Gives a change of this daemon's NVMe controller the controller's newest proof.
    #[inline]
    pub(super) fn renew_proof(&self, stamp: &mut TaskStamp, now: Instant) {
        if let Some(controller) = self.nexus.origin().controller() {
            stamp.proof = Proof::acknowledged(controller.proven(now));
        }
    }

    /// Returns the facts for the ruling. The acknowledgements of a peer daemon say nothing about its host.
    pub(super) fn change(&self, slot: &Slot, proof: Proof, cx: &TaskContext<'_, impl Transport>) -> Change {
        let answered = match &self.nexus.peer {
            Some(peer) => peer.host_answered.unwrap_or(proof.time),
            None if self.nexus.profile().abandons_whole_paths => proof.time,
            None => cx.since,
        };
        Change { user: slot.user(&self.nexus).clone(), proof, answered }
    }

    /// Fails if a change may not start at the time `at`.
    #[inline(never)]
    pub(super) fn judge(
        &self,
        tag: TaskTag,
        slot: &Slot,
        proof: Proof,
        at: Instant,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        match self.change(slot, proof, cx).watched_ruling(
            &slot.unit.uses,
            self.watches.of(tag),
            at,
            cx.stall_bound(),
        ) {
            Ruling::Start => Ok(()),
            _ if self.nexus.profile().abandons_whole_paths => Err(Wait::Host.into()),
            Ruling::Ask => Err(Wait::Host.into()),
            Ruling::Refuse => Err(Refusal::Late.into()),
            Ruling::Moved => Err(Refusal::Moved.into()),
        }
    }

    /// Has the LU's owner watch the destination of a slow copy that the transport executes in steps.
    #[cold]
    pub(super) fn watch_destination(&self, lun: u64, blocks: Range, cx: &TaskContext<'_, impl Transport>) {
        let Some(slot) = Lun::from_wire(lun.to_be_bytes()).and_then(|lun| self.luns.get(lun)) else { return };
        match self.forwarder(&slot.unit, cx) {
            Some(forwarder) => {
                tokio::task::spawn_local(forwarder.watch_destination(slot.unit.clone(), lun, blocks));
            }
            None => slot.unit.uses.watch_destination(blocks, cx.now),
        }
    }

    /// Passes the newest acknowledgements to the reservation changes in the LUs' queues, and pings the host in time.
    #[cold]
    pub(super) fn renew_queued_changes(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        self.jobs.queued_changes.retain(|change| change.strong_count() > 0);
        for change in self.jobs.queued_changes.iter().filter_map(Weak::upgrade) {
            let answered = match (&self.nexus.peer, self.nexus.origin().controller()) {
                (Some(peer), _) => peer.host_answered,
                (None, Some(controller)) => Some(controller.proven(cx.now)),
                (None, None) => Some(cx.since),
            };
            change.renew(answered, self.nexus.releases_on_silence().then_some(cx.since));
            if is_older(cx.since, job_ping_age(cx.stall_bound()), cx.now) {
                cx.proto.ping();
            }
        }
    }

    /// For a forwarded change, returns a time at which its forwarder had not given it up.
    #[inline]
    pub(super) fn link_proof(
        &self,
        stamp: &TaskStamp,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Option<Instant> {
        let time = || if stamp.may_wait { cx.since } else { stamp.timeout_start.min(cx.since) };
        self.nexus.releases_on_silence().then(time)
    }

    /// Fails if the forwarder of a change may have reported it as ended, because their link was silent. Also fails for
    /// the write of a copy whose lease has expired, or whose daemon is down.
    #[inline]
    pub(super) fn check_link(
        &self,
        task: &Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Refusal> {
        let is_released = self.link_proof(&task.stamp, cx).is_some_and(|time| {
            cx.is_overdue(time)
                || task.lease.as_deref().is_some_and(|(_, from)| cx.is_overdue(*from))
                || self.copies_for_down_daemon(cx)
        });
        if is_released && Check::PeerLink.is_on() { Err(Refusal::Late) } else { Ok(()) }
    }

    /// Returns true if the connection carries the copies of a daemon that is down. That daemon may not know yet that
    /// their LUs have other owners, with barriers of their own. Before 1.0.0-rc.2, its writes have no lease.
    fn copies_for_down_daemon(&self, cx: &TaskContext<'_, impl Transport>) -> bool {
        let peer = self.nexus.peer.as_ref().filter(|_| is_copy_isid(self.nexus.initiator().isid));
        peer.is_some_and(|peer| {
            cx.service.peer_router().is_some_and(|router| !router.is_up(&peer.via.daemon))
        })
    }

    /// Returns true if a change must lock its blocks from the start: it is late, or its forwarder may soon give it up.
    #[inline]
    pub(super) fn needs_ruling(&self, stamp: &TaskStamp, cx: &TaskContext<'_, impl Transport>) -> bool {
        cx.is_late(stamp)
            || self.nexus.releases_on_silence() && is_older(cx.since, usable_age(cx.stall_bound()), cx.now)
    }

    /// Judges a command that takes effect outside the gate, such as a reservation change or MODE SELECT. If it may start,
    /// records its use.
    pub(super) fn judge_plan(
        &self,
        task: &mut Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Halt> {
        if matches!(&task.plan, Some(Plan { step: Step::Parameters(list), .. }) if list.names_blocks()) {
            // It is judged as a block operation.
            return Ok(());
        }
        let slot = self.slot(task)?;
        if task.is_copy() {
            self.order.check(task, &self.table)?;
        }
        if task.may_change() {
            self.renew_proof(&mut task.stamp, cx.now);
            self.check_link(task, cx)?;
            // The command is judged again when it is queued, so ask now if its proof would not last.
            let soon = cx.now + (cx.stall_bound() - usable_age(cx.stall_bound()));
            match self.judge(task.tag, slot, task.stamp.proof, soon, cx) {
                Err(Halt::End(_)) => self.judge(task.tag, slot, task.stamp.proof, cx.now, cx)?,
                judged => judged?,
            }
        }
        self.check_late_changes(task, cx)?;
        // A copy or a reservation change records its blocks when it starts.
        slot.record_use(&self.nexus, || &[LU_STATE], cx.now);
        Ok(())
    }

    /// Returns true if a reset that arrives now is late, and could abort newer commands of other sessions on an LU.
    pub(super) fn is_stale_reset(&self, slot: &Slot, cx: &TaskContext<'_, impl Transport>) -> bool {
        let is_alone = || slot.unit.uses.used_since(slot.user(&self.nexus), cx.since) == UsedBy::Nobody;
        cx.is_overdue(cx.since) && !(slot.unit.gate.is_serving() && is_alone())
    }

    /// Gets what a change waits for: the writer role or a newer proof.
    pub(super) fn ask_host(&self, task: &Task, wait: Wait, cx: &mut TaskContext<'_, impl Transport>) {
        match self.slot(task).ok().and_then(|slot| self.candidate(slot, cx.service)) {
            Some(candidate) => {
                candidate.wake_when_ready(wait == Wait::Role, task.stamp.proof.time, cx.inbox.notify.clone())
            }
            None => cx.proto.ping(),
        }
    }

    /// Gives a watch to a waiting change if it could start now. If it could not and is a peer's, returns its end. Only the
    /// forwarder can get what the change lacks, and the change then joins the queue again.
    pub(super) fn watch_change(&mut self, tag: TaskTag, cx: &TaskContext<'_, impl Transport>) -> Option<End> {
        let (task, _) = self
            .table
            .get(tag)
            .filter(|_| self.nexus.returns_commands() || self.watches.of(tag).is_none())?;
        let (op, slot, mut stamp) = (task.block_op()?, self.slot(task).ok()?, task.stamp);
        if !op.modifies() || !is_older(stamp.accepted, SCAN_INTERVAL, cx.now) || !slot.unit.gate.is_serving()
        {
            return None;
        }
        self.renew_proof(&mut stamp, cx.now);
        // The watch begins before the ruling, so that every use reaches one of them.
        let watch = self
            .watches
            .of(tag)
            .is_none()
            .then(|| slot.unit.uses.watch(slot.user(&self.nexus), blocks_of(op)));
        let judged = if self.lacks_role(slot, cx) {
            Err(Wait::Role.into())
        } else {
            self.judge(tag, slot, stamp.proof, clock::now(), cx)
        };
        self.watches.0.extend(watch.filter(|_| judged.is_ok()).map(|watch| (tag, watch)));
        match judged.err().filter(|_| self.nexus.returns_commands())? {
            Halt::Wait(wait) => Some(End::Returned(wait)),
            Halt::End(end) => Some(end),
        }
    }

    /// Notes that a waiting change may be late from `time` on.
    pub(super) fn check_order_from(&self, time: Instant) {
        self.first_late.set(self.first_late.get().min(time));
    }

    /// Fails if a task that is not in the table must wait for an older late change on its blocks.
    #[inline]
    pub(super) fn check_late_changes(
        &self,
        task: &Task,
        cx: &TaskContext<'_, impl Transport>,
    ) -> Result<(), Wait> {
        if cx.now < self.first_late.get() {
            return Ok(());
        }
        self.find_late_change(task, cx).map_or(Ok(()), |tag| Err(Wait::Behind(tag)))
    }

    /// Finds the newest late change that `task` must wait for, and works out when the next search is due.
    #[cold]
    fn find_late_change(&self, task: &Task, cx: &TaskContext<'_, impl Transport>) -> Option<TaskTag> {
        // Commands that have yet to arrive have at least the connection's present proof.
        self.first_late.set(cx.since + cx.stall_bound());
        if self.nexus.profile().abandons_whole_paths || !Check::Order.is_on() {
            return None;
        }
        let late_from = |task: &Task| {
            let is_asked = task.attempt.as_ref().is_some_and(|attempt| attempt.needs_answer);
            if is_asked { cx.now } else { cx.late_from(task.stamp.proof) }
        };
        self.check_order_from(late_from(task));
        let (blocks, mut found) = (task.awaited_blocks(), None::<&Task>);
        for (other, state) in self.table.iter() {
            let is_pending = match state {
                // A copy that has become late is refused.
                State::Waiting(..) => !other.is_copy(),
                // The owner may return the change, which is then sent again.
                State::Forwarded => true,
                _ => false,
            };
            if !is_pending || !other.may_change() {
                continue;
            }
            let late_from = late_from(other);
            self.check_order_from(late_from);
            // A host sends no data for a command that it has given up.
            let must_precede = late_from <= cx.now
                && (other.may_have_data() || !self.nexus.faces_host())
                && other.is_for(&task.unit)
                && other.is_older_than(task)
                && other.blocks().iter().any(|range| blocks.iter().any(|own| own.overlaps(range)));
            match (state, &other.attempt) {
                // The change may run at the owner for long, and the owner keeps the order. It must only not be sent again.
                (State::Forwarded, Some(attempt)) if cx.is_overdue(attempt.sent) => {
                    attempt.is_overtaken.update(|is| is || must_precede)
                }
                _ if must_precede && task.try_to_pass(other) => {}
                _ if must_precede
                    && found.is_none_or(|found| found.command_sn.is_before(other.command_sn)) =>
                {
                    found = Some(other)
                }
                _ => {}
            }
        }
        found.map(|found| found.tag)
    }
}
