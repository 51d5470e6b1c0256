//! Commands of unknown age, which arrive after a silence of their connection. One rule applies before a command is either
//! executed or forwarded:
//!
//! | command | after a pause of the host | after any other silence |
//! |---|---|---|
//! | has Data-Out | the transport holds the data until the host confirms the command | BUSY |
//! | changes nothing | executed | executed |
//! | changes the LU's state | held until the host answers the ping | BUSY |
//! | changes the medium without Data-Out | BUSY, because the host cannot confirm it | BUSY |

use lusd_sam::{DataOut, ScsiCommand, TaskTag, Transport};
use lusd_scsi::{LateEffect, Lun, Status};

use super::Tasks;
use super::forwarding::ForwardedTask;
use super::task::{Flow, TaskContext, TaskState};
use crate::response::send_status;

impl Tasks {
    #[cold]
    pub(super) fn command_after_silence(
        &mut self,
        command: &ScsiCommand,
        cx: &mut TaskContext<'_, impl Transport>,
    ) -> Flow {
        let has_data = command.write && command.expected_data_transfer_length > 0;
        let is_pause = cx.proto.confirms_data_out();
        match (!has_data).then(|| lusd_scsi::late_effect(&command.cdb)) {
            // The command keeps its age, so it cannot be submitted unless its Data-Out is confirmed.
            None if is_pause => self.dispatch(command, cx.since, cx),
            Some(LateEffect::Nothing) => self.dispatch(command, cx.now, cx),
            Some(LateEffect::State) if is_pause => self.hold(command, cx),
            // With its age, the command is rejected here or is too late to be forwarded.
            Some(LateEffect::Unknown) => self.dispatch(command, cx.since, cx),
            _ if cx.is_late(cx.since) => refuse(command, cx.proto),
            _ => self.dispatch(command, cx.since, cx),
        }
    }

    /// Holds a command without Data-Out. It waits as a forwarded task, which can still be executed on either daemon.
    fn hold(&mut self, command: &ScsiCommand, cx: &mut TaskContext<'_, impl Transport>) -> Flow {
        let Some(slot) = Lun::from_wire(command.lun.to_be_bytes()).and_then(|lun| self.luns.get(lun)) else {
            return self.dispatch(command, cx.since, cx);
        };
        let task =
            ForwardedTask::new(command, &slot.unit, slot.stamp(cx.now, cx.now), false, &self.table, cx);
        let Some(mut task) = task.filter(|task| task.missing() == 0) else {
            return refuse(command, cx.proto);
        };
        task.set_held(true);
        cx.proto.accept(command.tag, DataOut::None);
        self.table.set(command.tag, TaskState::Forwarded(task));
        Flow::Taken
    }

    fn held(&self) -> impl Iterator<Item = (TaskTag, &ForwardedTask)> {
        self.table.iter().filter_map(|(tag, task)| match task {
            TaskState::Forwarded(task) if task.is_held() => Some((tag, &**task)),
            _ => None,
        })
    }

    /// Starts the held commands in the order of their arrival.
    #[cold]
    pub(super) fn release_held(&mut self, cx: &mut TaskContext<'_, impl Transport>) {
        let mut held: Vec<_> = self.held().map(|(tag, task)| (task.command().command_sn, tag)).collect();
        // CmdSN wraps, but all outstanding values lie within half of its range.
        let Some(start) = held.first().map(|(first, _)| first.sub(1 << 30)) else { return };
        held.sort_by_key(|(command_sn, _)| command_sn.since(start));
        for (_, tag) in held {
            let Some(TaskState::Forwarded(mut task)) = self.table.take(tag) else {
                unreachable!("the task is held")
            };
            task.set_held(false);
            if cx.is_late(task.last_heard()) {
                refuse(task.command(), cx.proto);
            } else {
                self.restart_forwarded(tag, task, cx);
            }
        }
    }

    /// Returns BUSY for the `unconfirmed` tasks, and for those that have been held for the stall bound.
    #[cold]
    pub(super) fn expire_held(
        &mut self,
        mut unconfirmed: Vec<TaskTag>,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        unconfirmed.extend(self.held().filter(|(_, task)| cx.is_late(task.last_heard())).map(|(tag, _)| tag));
        for tag in unconfirmed {
            let transfer_length = match self.table.take(tag) {
                Some(TaskState::WaitDataOut { plan, .. }) => plan.transfer_out,
                Some(TaskState::Forwarded(task)) => task.command().expected_data_transfer_length.into(),
                _ => unreachable!("the task waits for its host"),
            };
            send_status(cx.proto, tag, Status::Busy, transfer_length);
        }
    }
}

fn refuse(command: &ScsiCommand, proto: &mut impl Transport) -> Flow {
    let transfer_length = if command.write { command.expected_data_transfer_length.into() } else { 0 };
    send_status(proto, command.tag, Status::Busy, transfer_length);
    Flow::Taken
}
