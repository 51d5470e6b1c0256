//! Ends tasks. Every response to a command, and every refusal, passes [`Tasks::respond`].

use bytes::Bytes;
use lus_map::host_test::is_scratch_name;
use lusd_sam::{CommandResult, Residual, Response, TaskTag, Transport};
use lusd_scsi::{
    AccessState, CheckCondition, Fault, SenseCode, SenseData, SenseFormat, SenseKey, Status, UnitAttention,
    opcode,
};
use tracing::debug;

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{End, Task, Wait};
use crate::forward::wire::{self, CLEARED, MOVED, NOT_HERE, NOT_WRITER, UNCONFIRMED};
use crate::refusal::Refusal;

/// The sense data of every failure other than CHECK CONDITION. VirtualBox ignores the status of reads and writes, and takes
/// a response without sense data for success. SAM-5 allows sense data with any status.
const NOT_EXECUTED: SenseCode = SenseCode { key: SenseKey::AbortedCommand, asc: 0, ascq: 0 };

/// Rejects a bidirectional command. No supported command transfers data in both directions.
#[cold]
pub fn reject_bidirectional(proto: &mut impl Transport, tag: TaskTag) {
    let sense = CheckCondition::from(Fault::InvalidFieldInInformationUnit).sense(SenseFormat::Fixed);
    proto.respond(
        tag,
        Response { status: Status::CheckCondition as u8, sense: &sense, ..Response::default() },
    );
}

impl Tasks {
    /// Ends a task that is not in the table.
    #[inline]
    pub(super) fn end(&mut self, task: Task, end: End, cx: &mut TaskContext<'_, impl Transport>) {
        if self.nexus.shares_session() {
            self.end_in_order(task, end, cx)
        } else {
            self.finish(&task, end, cx)
        }
    }

    /// Like [`Tasks::end`], without a response fence.
    #[inline(always)]
    pub(super) fn finish(&mut self, task: &Task, end: End, cx: &mut TaskContext<'_, impl Transport>) {
        self.table.progress += 1;
        if self.window.is_reduced() && end.is_good() && opcode::is_read_or_write(&task.cdb) {
            self.window.note_success();
        }
        match end {
            End::Good(data_in) if !self.nexus.takes_reports() || !opcode::is_request_sense(&task.cdb) => {
                let (status, transfer_length) = (Status::Good as u8, task.transfer_length());
                if self.luns.has_scratch_disk {
                    self.record_if_scratch(task, Some(status), &[], cx);
                }
                cx.proto.respond(task.tag, Response { status, sense: &[], data_in, transfer_length });
            }
            end => self.respond(task.tag, Some(task), end, cx),
        }
    }

    /// Sends the response to a command, and counts it if it is a refusal. There is no `task` if the LUN has no LU.
    #[inline(never)]
    pub(super) fn respond(
        &mut self,
        tag: TaskTag,
        task: Option<&Task>,
        end: End,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let unit = task.map(|task| &*task.unit);
        let observed = task.filter(|_| self.luns.has_scratch_disk);
        if let Some(task) = task.filter(|_| !end.is_good()) {
            self.record_unfinished(task, cx.service);
        }
        let reason = match end {
            End::Refused(Refusal::Moved) if self.nexus.returns_commands() => None,
            End::Refused(reason) => Some(reason),
            End::Cleared => Some(Refusal::Aborted),
            _ => None,
        };
        if let Some(reason) = reason {
            debug!(lu = unit.map(|unit| unit.name.as_str()), ?reason, "command refused");
            cx.service.refusals.record(reason);
            if let Some(task) = task.filter(|_| reason == Refusal::Conflict)
                && let Ok(slot) = self.slot(task)
            {
                let (nexus, target) = (slot.nexus.as_handle().registrant(), &self.nexus.port().target_name);
                cx.service.lost_registrations.note_conflict(&task.unit, nexus, target, &task.cdb, cx.now);
            }
            if matches!(reason, Refusal::Memory | Refusal::MemoryBacklog) {
                self.window.reduce(cx.now, cx.proto);
            }
        }
        let mut response =
            Response { transfer_length: task.map_or(0, Task::transfer_length), ..Response::default() };
        let reports_aborts =
            self.nexus.reports_aborts() || unit.is_some_and(|unit| unit.reports_task_aborted());
        let (status, check) = match end {
            End::Good(data) => {
                response.data_in = data;
                (Status::Good as u8, None)
            }
            End::Data(data) => {
                (response.transfer_length, response.data_in) = (data.len() as u64, data);
                (Status::Good as u8, None)
            }
            End::Check(check) => (Status::CheckCondition as u8, Some(check)),
            End::Refused(Refusal::Moved) if self.nexus.returns_commands() => {
                (Status::Busy as u8, Some(CheckCondition::new(MOVED)))
            }
            // Even a host that retries no error repeats a command after a unit attention.
            End::Refused(Refusal::Moved) => {
                // The move must not cost the command a second one of its retries.
                if let Some(slot) = task.and_then(|task| self.luns.get_mapped(task.lun, &task.unit)) {
                    slot.nexus.clear_state_change(&slot.unit.scsi);
                }
                let attention = UnitAttention::AsymmetricAccessStateChanged;
                (Status::CheckCondition as u8, Some(CheckCondition::new(attention.code())))
            }
            End::Refused(reason) => (reason.row().1 as u8, Some(CheckCondition::new(NOT_EXECUTED))),
            End::Cleared if reports_aborts => {
                (Status::TaskAborted as u8, Some(CheckCondition::new(NOT_EXECUTED)))
            }
            End::Cleared if !self.nexus.faces_host() => {
                (Status::TaskAborted as u8, Some(CheckCondition::new(CLEARED)))
            }
            End::Cleared | End::Silent => {
                let status = matches!(end, End::Cleared).then_some(Status::TaskAborted as u8);
                observed.inspect(|task| self.record_if_scratch(task, status, &[], cx));
                return cx.proto.abandon(tag);
            }
            End::Relayed(answer) => {
                observed.inspect(|task| self.record_if_scratch(task, Some(answer.status), &answer.sense, cx));
                return relay(task.expect("a forwarded command has an LU"), *answer, cx.proto);
            }
            End::NotHere => {
                // No daemon will serve such an LU soon, so the forwarder must not let its host wait.
                let state = unit.map(|unit| unit.scsi.access());
                let obstacle = state.filter(|state| *state == AccessState::ManualInterventionRequired);
                (NOT_HERE, obstacle.and_then(AccessState::code).map(CheckCondition::new))
            }
            End::Returned(Wait::Role) => (NOT_WRITER, None),
            End::Returned(_) => (Status::Busy as u8, Some(CheckCondition::new(UNCONFIRMED))),
        };
        let mut format = SenseFormat::Fixed;
        if let Some((unit, check)) = unit.zip(check).filter(|_| status == Status::CheckCondition as u8) {
            unit.errors.record(check.code.key);
            format = unit.scsi.sense_format();
        }
        let mut sense = check.map(|check| check.sense(format).to_vec()).unwrap_or_default();
        // Each response that may stem from a barrier tells the forwarder about the LU's barriers.
        if let Some(task) = task.filter(|_| self.nexus.takes_reports())
            && ([Status::TaskAborted as u8, NOT_HERE].contains(&status)
                || check.is_some_and(|check| check.code.key == SenseKey::UnitAttention)
                || status == Status::Good as u8 && opcode::is_request_sense(&task.cdb))
        {
            wire::append_report(&mut sense, task.unit.barriers.report());
        }
        observed.inspect(|task| self.record_if_scratch(task, Some(status), &sense, cx));
        cx.proto.respond(tag, Response { status, sense: &sense, ..response });
    }

    /// Records the end of a command for `lus host test`.
    #[cold]
    #[inline(never)]
    fn record_if_scratch<T>(&self, task: &Task, status: Option<u8>, sense: &[u8], cx: &TaskContext<'_, T>) {
        if !is_scratch_name(&task.unit.name) {
            return;
        }
        let host = &self.nexus.initiator().name;
        cx.service.block.stats.scratch_disks.record(task.unit.id, host, &task.cdb, status, sense, cx.now);
        if status == Some(Status::Good as u8)
            && opcode::is_read_or_write(&task.cdb)
            && lusd_scsi::writes_medium(&task.cdb)
            && let Some(membership) = self.nexus.membership()
        {
            cx.service.sessions.note_scratch_write(task.unit.id, host, membership.handle());
        }
    }
}

/// Sends the owner's response to the host.
fn relay(task: &Task, answer: CommandResult, proto: &mut impl Transport) {
    let CommandResult { status, mut sense, data: data_in, residual } = answer;
    if SenseData::new(&sense).is_some_and(|sense| sense.has_code(CLEARED)) {
        return proto.abandon(task.tag);
    }
    let expected = u64::from(task.forwarded_read_len()).max(task.write_len.into());
    let transfer_length = match residual {
        Residual::None => expected,
        Residual::Underflow(n) => expected.saturating_sub(n.into()),
        Residual::Overflow(n) => expected + u64::from(n),
    };
    if sense.is_empty() && ![Status::Good as u8, Status::ConditionMet as u8].contains(&status) {
        // An owner before 0.6 refuses without sense data.
        sense = Bytes::copy_from_slice(&CheckCondition::new(NOT_EXECUTED).sense(SenseFormat::Fixed));
    }
    proto.respond(task.tag, Response { status, sense: &sense, data_in, transfer_length });
}
