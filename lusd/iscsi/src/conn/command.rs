//! SCSI command handling: receiving, accepting and completing commands.

use bytes::Bytes;
use lusd_sam::{Cdb, DataOut, Response, ScsiCommand, TaskTag};

use super::incidents::CommandEnd;
use super::{Connection, Current, Phase, Sink, Wait};
use crate::bhs::RESERVED_TAG;
use crate::error::ProtocolError;
use crate::event::Event;
use crate::framer::Head;
use crate::pdu;
use crate::session::tasks::{Task, TaskState};

/// A SCSI response that waits for the end of its command's unsolicited data (RFC 7143 11.4.2). The command keeps its place
/// in the command window. libiscsi (and so QEMU) would stop in the middle of a PDU when the response arrives.
#[derive(Debug)]
pub(super) struct DeferredResponse {
    pub(super) tag: TaskTag,
    pub(super) task: Task,
    /// The initiator task tag of a pending task management function that affects the task.
    pub(super) aborted_by: Option<u32>,
    status: u8,
    sense: Box<[u8]>,
    data_in: Bytes,
    transfer_length: u64,
}

impl Connection {
    pub(super) fn handle_command(&mut self, head: &Head) -> Result<(), ProtocolError> {
        let pdu = pdu::ScsiCommand::parse(&head.bhs)?;
        let (cdb, bidi_length, note) = match &head.ahs {
            None => (Cdb::from_parts(&pdu.cdb, None), None, None),
            Some(bytes) => {
                let ahs = pdu::parse_ahs(bytes)?;
                (ahs.cdb(&pdu.cdb), ahs.bidi_read_length, ahs.note)
            }
        };
        if pdu.initiator_task_tag == RESERVED_TAG {
            return Err(ProtocolError::ReservedTag);
        }
        self.check_tag(pdu.initiator_task_tag)?;
        if pdu.immediate {
            self.check_immediate()?;
        } else {
            self.session.window.task_started();
        }
        let bidi_read_length = (pdu.read && pdu.write).then(|| bidi_length.unwrap_or(0));
        let tag = self.session.tasks.insert(Task::new(&pdu, bidi_read_length));
        if !pdu.is_final && pdu.write && !self.params.initial_r2t {
            let first_burst = self.params.first_burst_length.min(pdu.expected_data_transfer_length);
            self.session.tasks.expect(tag).awaits_unsolicited = head.bhs.data_segment_length() < first_burst;
        }
        self.current = Current::Command(tag);
        self.wait = Wait::Command(tag);
        self.events.push_back(Event::Command(ScsiCommand {
            tag,
            command_id: pdu.initiator_task_tag,
            lun: pdu.lun,
            cdb,
            attribute: pdu.attribute,
            read: pdu.read,
            write: pdu.write,
            expected_data_transfer_length: pdu.expected_data_transfer_length,
            unsolicited_length: if !pdu.write {
                0
            } else if pdu.is_final {
                head.bhs.data_segment_length().min(pdu.expected_data_transfer_length)
            } else {
                self.params.first_burst_length.min(pdu.expected_data_transfer_length)
            },
            bidi_read_length,
            immediate: pdu.immediate,
            command_sn: pdu.cmd_sn,
            note,
        }));
        Ok(())
    }

    /// Fails if the initiator task tag is already in use.
    pub(super) fn check_tag(&self, initiator_task_tag: u32) -> Result<(), ProtocolError> {
        if self.session.tasks.has(initiator_task_tag) || self.pending_requests.contains(&initiator_task_tag) {
            return Err(ProtocolError::TaskTagInUse);
        }
        Ok(())
    }

    /// Enforces `Config::immediate_window`. Immediate requests bypass the command window, so they need their own limit.
    pub(super) fn check_immediate(&self) -> Result<(), ProtocolError> {
        let deferred = self.deferred.iter().filter(|response| response.task.immediate).count();
        if self.session.tasks.immediate() + (self.pending_requests.len() + deferred) as u32
            >= self.config.immediate_window
        {
            return Err(ProtocolError::TooManyImmediate);
        }
        Ok(())
    }

    /// Accepts a command and specifies the Data-Out to receive for it. Input processing resumes.
    ///
    /// With [`DataOut::Receive`], and with [`DataOut::Hold`] after [`Connection::solicit`], an [`Event::DataOut`] or
    /// [`Event::DataOutFailed`] follows.
    ///
    /// # Panics
    /// If the task has ended or was already accepted, if the buffer is non-empty or too small, or if the length exceeds
    /// [`crate::Config::task_data_bytes_max`].
    pub fn accept(&mut self, tag: TaskTag, data_out: DataOut) {
        let task = self.session.tasks.expect(tag);
        assert!(matches!(task.state, TaskState::Offered), "{tag:?} was accepted before");
        task.state = TaskState::Running;
        if self.phase == Phase::Closed {
            return;
        }
        self.wait = Wait::Nothing;
        let (held, is_wanted) =
            (matches!(data_out, DataOut::Hold { .. }), !matches!(data_out, DataOut::None));
        if let DataOut::Receive { len, buf } | DataOut::Hold { len, buf } = data_out {
            assert!(len <= self.config.task_data_bytes_max, "{len} bytes for one task");
            self.start_transfer(tag, len, buf, held);
        }
        if !self.framer.in_segment() {
            self.current = Current::Ignored;
            if is_wanted {
                self.end_immediate_data(tag, true);
            }
        }
    }

    /// Completes a task with a status. The task need not have been accepted; any outstanding Data-Out is discarded. The
    /// response is sent once the unsolicited data has ended.
    ///
    /// # Panics
    /// If the task has ended; if the sense data is longer than [`super::SENSE_LEN_MAX`].
    pub fn respond(&mut self, tag: TaskTag, response: Response<'_>) {
        let pdu_incomplete = self.is_current(tag) && self.framer.awaits_data();
        let task = self.end_task(tag);
        if (pdu_incomplete || task.awaits_unsolicited) && self.phase == Phase::FullFeature {
            let Response { status, sense, data_in, transfer_length } = response;
            return self.deferred.push(DeferredResponse {
                tag,
                aborted_by: None,
                task,
                status,
                sense: sense.into(),
                data_in,
                transfer_length,
            });
        }
        self.leave_window(&task);
        if matches!(self.phase, Phase::FullFeature | Phase::LoggingOut { .. }) {
            self.send_response(&task, response);
        }
    }

    /// Records that the current PDU has the last unsolicited data of a command.
    pub(super) fn end_unsolicited(&mut self, initiator_task_tag: u32) {
        let mut deferred = self.deferred.iter_mut().map(|response| &mut response.task);
        if let Some(task) = deferred.find(|task| task.initiator_task_tag == initiator_task_tag) {
            task.awaits_unsolicited = false;
        } else if let Some(tag) = self.session.tasks.find(initiator_task_tag) {
            self.session.tasks.expect(tag).awaits_unsolicited = false;
        }
    }

    /// Sends the deferred responses that are due at the end of a PDU.
    #[cold]
    pub(super) fn send_deferred_responses(&mut self) {
        while let Some(index) = self.deferred.iter().position(|response| !response.task.awaits_unsolicited) {
            let DeferredResponse { task, status, sense, data_in, transfer_length, .. } =
                self.deferred.remove(index);
            self.leave_window(&task);
            self.send_response(&task, Response { status, sense: &sense, data_in, transfer_length });
        }
    }

    /// Drops the deferred responses that `is_aborted` selects.
    pub(super) fn drop_deferred_responses(&mut self, is_aborted: impl Fn(&DeferredResponse) -> bool) {
        while let Some(index) = self.deferred.iter().position(&is_aborted) {
            let response = self.deferred.remove(index);
            self.leave_window(&response.task);
            if !response.sense.is_empty() {
                self.dropped_sense.push_back((response.task.lun, response.sense));
            }
        }
    }

    /// Ends an aborted task without sending a response. Outstanding Data-Out is discarded.
    ///
    /// # Panics
    /// If the task has ended.
    pub fn abandon(&mut self, tag: TaskTag) {
        let task = self.end_task(tag);
        self.leave_window(&task);
        if self.phase != Phase::Closed {
            self.diagnostics.command(&task, CommandEnd::Aborted, &[]);
        }
        self.announce_window();
    }

    #[inline]
    fn leave_window(&mut self, task: &Task) {
        if !task.immediate {
            self.session.window.task_ended();
        }
    }

    /// True if the PDU that is being received belongs to the task.
    #[inline]
    pub(super) fn is_current(&self, tag: TaskTag) -> bool {
        matches!(self.current, Current::Command(current) | Current::DataOut(current, _) | Current::Discarded(current) if current == tag)
    }

    #[inline]
    fn end_task(&mut self, tag: TaskTag) -> Task {
        if self.wait == Wait::Command(tag) {
            self.wait = Wait::Nothing;
        }
        if self.is_current(tag) {
            self.current = Current::Ignored;
            self.sink = Sink::Drop;
        }
        self.session.tasks.remove(tag)
    }
}
