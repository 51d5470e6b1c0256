//! Makes an initiator prove that it still waits for a command with Data-Out.
//!
//! The reply to a ping proves only that the connection is in use: libiscsi times a command out without an abort, and goes
//! on answering pings. But an initiator answers an R2T only for a task that it still has. So a *confirmed* transfer
//! completes only after an R2T. If all data came unsolicited, that R2T asks for the last bytes again, which are discarded.

use std::time::Instant;

use lusd_sam::TaskTag;

use super::Connection;
use super::data_out::transfer;
use crate::session::tasks::TaskState;

/// The most bytes that are requested again. They are the last ones, because offsets must not decrease (RFC 7143 13.19),
/// and libiscsi cannot return to an earlier element of an I/O vector.
const REPEATED_BYTES: u32 = 4;

impl Connection {
    /// Sets whether the transfers that start from now on must be confirmed. Call it after [`Connection::probe`]: a
    /// confirmation also counts as the reply to that probe.
    pub fn require_confirmation(&mut self, required: bool) {
        self.confirms_probe = self.timers.probe.filter(|_| required);
        let has_fast_path = self.params.immediate_data && self.confirms_probe.is_none();
        self.whole_bytes_max = if has_fast_path { self.params.first_burst_length } else { 0 };
    }

    /// Returns the tasks whose transfer must be confirmed and has made no progress after `since`.
    #[must_use]
    pub fn unconfirmed(&self, since: Instant) -> Vec<TaskTag> {
        let is_stalled = |tag: &TaskTag| match self.session.tasks.get(*tag).map(|task| &task.state) {
            Some(TaskState::Receiving(transfer)) => {
                transfer.confirms_probe.is_some() && transfer.failed.is_none() && transfer.progress <= since
            }
            _ => false,
        };
        self.tasks().map(|task| task.tag).filter(is_stalled).collect()
    }

    /// Called when a transfer that must be confirmed has all of its data and no outstanding R2T. Sends an R2T if the
    /// task has had none; otherwise completes the transfer.
    #[cold]
    pub(super) fn confirm(&mut self, tag: TaskTag) {
        let has_answered_r2t = self.session.tasks.expect(tag).r2t_sn.0 > 0;
        let transfer = transfer(&mut self.session, tag);
        if has_answered_r2t || transfer.next_offset == 0 {
            let probe = transfer.confirms_probe.take();
            self.timers.probe.take_if(|current| has_answered_r2t && Some(*current) == probe);
            self.advance(tag);
        } else {
            let end = transfer.next_offset;
            let start = (end - 1) / REPEATED_BYTES * REPEATED_BYTES;
            self.send_r2t(tag, start, end - start);
        }
    }
}
