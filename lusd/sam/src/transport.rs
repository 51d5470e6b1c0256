//! The services that a SCSI transport protocol provides to the SCSI layer (SAM-5 5.4 and 7.12).

use std::time::Instant;

use crate::{DataOut, Response, Serial, TaskInfo, TaskTag, TmfResponse};

/// One connection of a session. Each task must be ended exactly once, by `respond` or `abandon`.
///
/// The provided methods concern logouts, command windows and sessions with several connections. Their defaults suit a
/// protocol that has none of these.
pub trait Transport {
    /// Accepts a command and specifies how to handle its Data-Out. If data is requested, the transport later delivers
    /// all of it or reports a failure.
    fn accept(&mut self, tag: TaskTag, data_out: DataOut);

    /// Fast path of `accept`. If all `len` bytes of Data-Out arrived with the command, accepts the command and returns
    /// the data; no Data-Out event follows. Otherwise returns `None` and changes nothing.
    fn accept_whole(&mut self, tag: TaskTag, len: u32) -> Option<&[u8]>;

    /// Requests the remaining data of a task accepted with [`DataOut::Hold`], once memory is available for it.
    fn solicit(&mut self, tag: TaskTag);

    /// Stops receiving a task's Data-Out. Returns true if the initiator is still sending data that was already
    /// requested; a Data-Out failure is reported when that transfer ends.
    fn cancel_data_out(&mut self, tag: TaskTag) -> bool;

    /// Completes a task by sending its status.
    fn respond(&mut self, tag: TaskTag, response: Response<'_>);

    /// Ends a task without sending a response.
    fn abandon(&mut self, tag: TaskTag);

    /// Looks up an outstanding task. Returns `None` if the task has ended.
    fn task(&self, tag: TaskTag) -> Option<TaskInfo>;

    /// Returns when the host's command arrived, if the transport has held it before offering it as this task.
    #[inline]
    fn held_since(&self, _tag: TaskTag) -> Option<Instant> {
        None
    }

    /// Returns true if the task is a step of a copy. Such a task always has a time from [`Transport::held_since`].
    #[inline]
    fn is_copy_step(&self, _tag: TaskTag) -> bool {
        false
    }

    /// Returns the outstanding tasks in arbitrary order.
    fn tasks(&self) -> impl Iterator<Item = TaskInfo>;

    /// Returns the number of outstanding tasks.
    fn tasks_len(&self) -> usize;

    /// Returns the maximum number of outstanding commands per session.
    fn command_window(&self) -> u32;

    /// Limits the command window to a number of commands. The initiator queues further commands until earlier ones complete.
    fn allow_commands(&mut self, _commands: u32) {}

    /// Sends sense data for an LU as an asynchronous event. A SCSI initiator also gets a unit attention.
    fn report(&mut self, lun: u64, sense: &[u8]);

    /// Returns true if multi-task aborts need not wait for outstanding Data-Out (FastAbort). The initiator then learns
    /// of the aborted tasks through [`Transport::report_termination`] (RFC 7143 4.2.3.4).
    fn uses_fast_abort(&self) -> bool {
        false
    }

    /// Notifies the initiator that all of the session's tasks on an LU were terminated.
    fn report_termination(&mut self, _lun: u64) {}

    /// Sends the response to a task management function.
    fn tmf_response(&mut self, command_id: u32, response: TmfResponse) {
        self.tmf_response_with(command_id, response, [0; 3]);
    }

    /// Sends a task management response with the additional response information of QUERY ASYNCHRONOUS EVENT (SAM-5
    /// 7.9).
    fn tmf_response_with(&mut self, command_id: u32, response: TmfResponse, additional: [u8; 3]);

    /// Sends the Logout Response once the connection's tasks have ended.
    fn logout_complete(&mut self) {}

    /// Responds to a logout of another connection of the session, once that connection has closed or was not found.
    fn logout_other_complete(&mut self, _command_id: u32, _found: bool) {}

    /// Returns true if this connection has received input that another connection of the session is waiting for, so
    /// that the other connection should be woken.
    fn wakes_others(&self) -> bool {
        false
    }

    /// Returns true if a task's response would now have to wait for its unsolicited data.
    fn would_defer_response(&self, _tag: TaskTag) -> bool {
        false
    }

    /// Drops the responses that wait for unsolicited data, for the commands that another connection has aborted.
    fn abort_deferred_responses(&mut self, _is_aborted: impl Fn(TaskInfo) -> bool) {}

    /// Removes and returns the LUN and the sense data of a response that was dropped while it waited for unsolicited data.
    fn take_dropped_sense(&mut self) -> Option<(u64, Box<[u8]>)> {
        None
    }

    /// Returns true while a response waits for its command's unsolicited data.
    fn has_deferred_responses(&self) -> bool {
        false
    }

    /// Returns the sequence number of the next status on this connection.
    fn next_status_sn(&self) -> Serial {
        Serial(0)
    }

    /// Returns true if the initiator has acknowledged every status before the given sequence number.
    fn is_acknowledged(&self, _status_sn: Serial) -> bool {
        true
    }

    /// Pings the initiator so that it acknowledges the statuses it has received.
    fn ping(&mut self) {}
}
