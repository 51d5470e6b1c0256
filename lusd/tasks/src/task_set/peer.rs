//! Admits the commands that another daemon forwards to this one.

use std::time::Duration;

use bytes::Bytes;
use lusd_block::barrier::{Arrival, BarrierReport, may_start};
use lusd_block::shard::inbox::Outcome;
use lusd_block::stale::{Check, Proof};
use lusd_block::waiters::Urgency;
use lusd_sam::{DataOut, ScsiCommand, TaskAttribute, Transport};
use lusd_scsi::{AccessState, BlockOp, Plan, ReserveRequest, Step, opcode};

use super::context::TaskContext;
use super::local::running_job;
use super::state::Tasks;
use super::task::{End, Halt, Intake, State, Task};
use crate::forward::wire::{ForwardHeader, is_copy_isid, watched_blocks};
use crate::refusal::Refusal;
use crate::writer::RoleRequest;

/// Forwarded reads and writes are counted, to detect hosts that use non-optimized paths. The count is reported in batches
/// of this size.
const FORWARDED_IO_BATCH: u32 = 64;

impl Tasks {
    /// Dates and plans a peer's command. Returns the state of a request that starts at once, as for the writer role.
    #[cold]
    pub(super) fn admit_from_peer(
        &mut self,
        task: &mut Task,
        command: &ScsiCommand,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<Option<State>, Halt> {
        let header = command.note.as_deref().map(ForwardHeader::from_note);
        let header = header.filter(|header| header.unit == task.unit.id).ok_or(End::NotHere)?;
        if let Some((number, _)) = header.arrival.filter(|_| header.announces_reset && !task.is_served()) {
            self.nexus.peer.iter_mut().for_each(|peer| peer.takes_reports = true);
            if task.unit.learn_barriers(BarrierReport {
                last: number,
                last_reset: number,
                reset_age: Duration::ZERO,
            }) {
                cx.shard.service.note_reset();
            }
        }
        if !task.is_served() {
            // Only the next owner counts a probe. Two forwarders would keep renewing each other's reports.
            if task.unit.scsi.access() == AccessState::Transitioning {
                let is_urgent = task.attribute == TaskAttribute::HeadOfQueue;
                task.unit.waiters.report(if is_urgent { Urgency::Io } else { Urgency::PathCheck });
            }
            return Err(End::NotHere.into());
        }
        apply_header(task, header, cx);
        self.note_header(task, header, cx);
        if header.renews_lease {
            let leases = self.table.iter_mut().filter_map(|(write, _)| write.lease.as_deref_mut());
            for (_, from) in leases.filter(|(number, _)| Some(*number) == header.lease) {
                *from = task.stamp.proof.time.max(*from);
            }
            return Err(End::Data(Bytes::new()).into());
        }
        task.lease = header.lease.map(|number| Box::new((number, task.stamp.proof.time)));
        if let Some(request) = RoleRequest::from_cdb(&task.cdb)
            && let Some(candidate) = self.candidate(self.slot(task)?, cx.service)
        {
            return Ok(Some(self.start_role_request(task, candidate, request, cx)));
        }
        let carries_copies = is_copy_isid(self.nexus.initiator().isid);
        task.is_copy_step = carries_copies || header.is_copy_step;
        // A SCSI host could have sent the same CDB itself.
        if let Some(blocks) = watched_blocks(&task.cdb)
            && (carries_copies || self.nexus.origin().key().is_some())
        {
            task.unit.uses.watch_destination(blocks, cx.now);
            return Err(End::Data(Bytes::new()).into());
        }
        self.check_order_from(cx.late_from(task.stamp.proof));
        self.plan_arrival(task, cx)?;
        task.is_write_protected = header.is_write_protected;
        // This daemon has seen the return of write access first. A copy fails at its first write instead.
        if task.is_write_protected
            && !task.is_copy()
            && !matches!(task.plan, Some(Plan { step: Step::Reserve(ReserveRequest::Refused), .. }))
        {
            return Err(Refusal::Remapped.into());
        }
        // The task's own stamp covers the barriers from here on. A step of a copy is also ended by one on its source.
        if let Some((barriers, _)) = header.arrival.filter(|_| Check::ForwardedArrival.is_on())
            && (task.may_change() || carries_copies)
        {
            let arrival = Arrival { barriers, ..task.stamp.arrival };
            may_start(&task.unit, self.slot(task)?.nexus.as_handle(), arrival, None)
                .map_err(|_| Refusal::Aborted)?;
        }
        let is_question = carries_copies && matches!(task.block_op(), Some(BlockOp::Flush));
        Ok(is_question.then(|| self.confirm_ownership(task, cx)))
    }

    /// Answers the flush by which another daemon's copy asks for the barriers of the LU that it was sent to. This daemon
    /// knows them all only if it has not been replaced.
    fn confirm_ownership(&mut self, task: &mut Task, cx: &mut TaskContext<'_, impl Transport>) -> State {
        cx.proto.accept(task.tag, DataOut::None);
        task.intake = Intake::Complete;
        let (unit, epoch) = (task.unit.clone(), task.unit.gate.epoch());
        self.jobs.spawn(task.tag, cx.inbox, async move {
            if unit.confirm_ownership(epoch).await { Outcome::Done(Ok(Bytes::new())) } else { Outcome::Late }
        });
        running_job(false, cx)
    }

    /// Records what a command tells about the peer and its host.
    fn note_header(&mut self, task: &Task, header: ForwardHeader, cx: &TaskContext<'_, impl Transport>) {
        let Some(peer) = &mut self.nexus.peer else { return };
        peer.takes_reports |= header.arrival.is_some();
        if header.is_answer {
            peer.host_answered = Some(task.stamp.proof.time);
        }
        peer.forwarded_io += u32::from(opcode::is_read_or_write(&task.cdb));
        if peer.forwarded_io == FORWARDED_IO_BATCH {
            peer.forwarded_io = 0;
            cx.service.sessions.record_forwarded_io(&self.nexus.initiator().name, FORWARDED_IO_BATCH);
        }
    }
}

/// Dates a peer's command by its header.
fn apply_header(task: &mut Task, header: ForwardHeader, cx: &TaskContext<'_, impl Transport>) {
    // While forwarding is off here, the header's clock cannot be read, and the command counts as expired.
    let own = cx.service.peer_router().map(|router| router.now());
    let local =
        |time| ForwardHeader::local_time(time, own.unwrap_or(header.clock + 2 * cx.stall_bound()), cx.now);
    if let Some((_, received)) = header.arrival {
        task.stamp.arrival.time = local(received);
    }
    if !Check::ForwardedProof.is_on() {
        return;
    }
    let stamp = &mut task.stamp;
    stamp.proof = Proof { time: local(header.clock), is_confirmation: header.is_confirmed };
    if !header.may_start_late && header.lease.is_none() || own.is_none() {
        (stamp.timeout_start, stamp.may_wait) = (stamp.timeout_start.min(stamp.proof.time), false);
    }
}
