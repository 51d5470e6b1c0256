//! Turns the outcome of a started task into its end.

use bytes::Bytes;
use lusd_block::backend::BackendError;
use lusd_block::reserve::Reply;
use lusd_block::shard::inbox::{Completion, Outcome};
use lusd_common::log::REPEATING;
use lusd_sam::{TaskTag, Transport};
use tracing::warn;

use super::context::TaskContext;
use super::event::Lost;
use super::state::Tasks;
use super::task::{End, Operation, State, Task, Wait};
use crate::refusal::Refusal;

impl Tasks {
    /// Handles the outcome of a task's operation, unless the task was aborted in the meantime.
    pub(super) fn outcome(
        &mut self,
        tag: TaskTag,
        completion: Completion,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Result<(), Lost> {
        let Some((mut task, state)) = self.table.take(tag) else { return Ok(()) };
        self.jobs.remove(tag);
        match (state, completion) {
            (State::Forwarded, Completion::Forwarded(outcome)) => {
                self.complete_forwarded(task, outcome, cx)?
            }
            // The other daemon has finished or dropped the copy's step, or is dead. The result does not matter.
            (State::Cancelling(end), _) => {
                self.confirm_view();
                self.end(task, *end, cx);
            }
            // The task was ended after this outcome had been queued.
            (state @ State::Held(_), _) => self.table.put(task, state),
            (_, Completion::Local(Outcome::Revoked)) => return Err(Lost),
            (
                State::Running(_),
                Completion::Local(Outcome::Reserved(reply @ (Reply::Displaced | Reply::Late))),
            ) => {
                // Later commands have not waited for this one. Only an NVMe host's answer to a ping makes up for that.
                let is_repeatable =
                    self.nexus.profile().abandons_whole_paths || lusd_scsi::is_repeatable(&task.cdb);
                let refusal = match reply {
                    Reply::Late => (!is_repeatable).then_some(Refusal::Late),
                    _ if self.nexus.returns_commands() => None,
                    _ => (task.is_served() || cx.is_late(&task.stamp) && !is_repeatable)
                        .then_some(Refusal::Moved),
                };
                task.stamp.timeout_start = cx.now;
                match refusal.map_or_else(|| self.follow_lu(&mut task, cx), |refusal| Err(refusal.into())) {
                    Ok(()) => self.resume(task, cx),
                    Err(end) => self.end(task, end, cx),
                }
            }
            (State::Running(operation), Completion::Local(Outcome::NoRoom(request))) => {
                let halt = self.take_back_from_flight(&mut task, *request, operation, cx);
                self.settle(task, Err(halt), cx);
            }
            (State::Running(operation), Completion::Local(outcome)) => {
                let end = self.conclude(&task, operation, outcome, cx);
                self.end(task, end, cx);
            }
            _ => unreachable!("outcome for a task that is not running"),
        }
        self.complete_management(cx.proto);
        Ok(())
    }

    /// Records a completed operation in the I/O statistics, and returns the end of its task.
    #[inline]
    pub(super) fn conclude(
        &mut self,
        task: &Task,
        operation: Operation,
        outcome: Outcome,
        cx: &TaskContext<'_, impl Transport>,
    ) -> End {
        let end = match outcome {
            Outcome::Done(Ok(data)) => End::Good(data),
            Outcome::Reserved(Reply::Aborted) => {
                self.check_barriers(task).err().unwrap_or(Refusal::Aborted.into())
            }
            Outcome::Aborted => self.end_of_aborted(task),
            Outcome::NotWriter => return End::Returned(Wait::Role),
            outcome => end_of(task, operation, outcome),
        };
        if let Some(slot) = self.luns.get_mapped(task.lun, &task.unit) {
            let stats = slot.stats(cx.service, &self.nexus.initiator().name);
            self.unsent.record(stats, task, operation, matches!(end, End::Good(_) | End::Data(_)), cx.now);
        }
        end
    }
}

#[cold]
fn end_of(task: &Task, Operation { offset, writes, .. }: Operation, outcome: Outcome) -> End {
    let error = match outcome {
        Outcome::Reserved(Reply::Answer(Ok(()))) => return End::Good(Bytes::new()),
        Outcome::Data(data) | Outcome::Reserved(Reply::Report(data)) => return End::Data(data),
        Outcome::Moved => return Refusal::Moved.into(),
        Outcome::Late => return Refusal::Late.into(),
        Outcome::Reserved(Reply::Busy) => return Refusal::ReservationQueue.into(),
        Outcome::Reserved(Reply::Answer(Err(lusd_scsi::Refusal::Conflict))) => {
            return Refusal::Conflict.into();
        }
        Outcome::Check(check) | Outcome::Reserved(Reply::Answer(Err(lusd_scsi::Refusal::Check(check)))) => {
            return check.into();
        }
        Outcome::Miscompare(byte) => lusd_scsi::BackendError::Miscompare(byte),
        // A full pool refuses every write, and the back end logs that once.
        Outcome::Done(Err(BackendError::NoSpace)) => lusd_scsi::BackendError::NoSpace,
        Outcome::Done(Err(error)) => {
            warn!(name: REPEATING, lu = %task.unit.name, lun = %task.lun, ?error, writes, "a command failed in the backend");
            scsi_error(error, writes)
        }
        outcome => unreachable!("{outcome:?} does not end a local operation"),
    };
    error.to_status(task.unit.scsi.block_size(), offset).1.map_or(Refusal::Backend.into(), End::Check)
}

fn scsi_error(error: BackendError, writes: bool) -> lusd_scsi::BackendError {
    match (error, writes) {
        (BackendError::NoSpace, _) => lusd_scsi::BackendError::NoSpace,
        (BackendError::Busy, _) => lusd_scsi::BackendError::Busy,
        (BackendError::OutOfRange, _) => lusd_scsi::BackendError::OutOfRange,
        (BackendError::Medium, true) => lusd_scsi::BackendError::MediumWrite,
        (BackendError::Medium, false) => lusd_scsi::BackendError::MediumRead,
        (BackendError::Refused, _) => lusd_scsi::BackendError::Internal,
        (BackendError::Lost | BackendError::Unknown, _) => {
            unreachable!("a lost logical unit revokes its operations")
        }
    }
}

#[cfg(test)]
mod tests {
    use lusd_block::backend::errno;
    use lusd_scsi::{BlockSize, Fault, Status};

    use super::*;

    /// Checks the SCSI status and sense code for each back end errno in `errno::ROWS`, except for the errnos that cause
    /// a session reset instead of a status.
    #[test]
    fn each_errno_maps_to_the_expected_scsi_status() {
        let check = |fault: Fault| (Status::CheckCondition, Some(fault.code()));
        for row in &errno::ROWS {
            for writes in [false, true] {
                let expected = match row.meaning {
                    BackendError::Lost | BackendError::Unknown => None,
                    BackendError::NoSpace => Some(check(Fault::SpaceAllocationFailed)),
                    BackendError::Busy => Some((Status::Busy, None)),
                    BackendError::OutOfRange => Some(check(Fault::LbaOutOfRange)),
                    BackendError::Refused => Some(check(Fault::InternalTargetFailure)),
                    BackendError::Medium if writes => Some(check(Fault::Write)),
                    BackendError::Medium => Some(check(Fault::UnrecoveredRead)),
                };
                let Some(expected) = expected else { continue };
                let (status, sense) = scsi_error(row.meaning, writes).to_status(BlockSize::B512, 0);
                assert_eq!((status, sense.map(|check| check.code)), expected, "{:?}", row.errno);
            }
        }
    }
}
