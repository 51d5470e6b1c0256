//! Receives write data: immediate, unsolicited and solicited by R2T (RFC 7143 4.2.5, 11.7, 11.8, 7.7, 7.8).
//!
//! The target requires DataPDUInOrder and DataSequenceInOrder, so each transfer appends to a single buffer.
//! Invariant: while a transfer has not failed, `buf.len() == min(next_offset, want)` between PDUs.

use bytes::BytesMut;
use lusd_sam::{DataOutFailure, Serial, TaskTag};
use smallvec::SmallVec;

use super::{Connection, Current, Sink, Wait};
use crate::bhs::{Bhs, RESERVED_TAG};
use crate::error::ProtocolError;
use crate::event::Event;
use crate::pdu::{self, ReadyToTransfer};
use crate::session::Session;
use crate::session::tasks::{OutstandingR2t, TaskState, Transfer};

/// Returns a task's transfer state. Panics unless the task is receiving data.
pub(super) fn transfer(session: &mut Session, tag: TaskTag) -> &mut Transfer {
    match &mut session.tasks.expect(tag).state {
        TaskState::Receiving(transfer) => transfer,
        _ => panic!("{tag:?} receives no data"),
    }
}

impl Connection {
    /// Fast path for [`Connection::accept`]: if all `len` bytes of a write have arrived as immediate data, as they
    /// usually have, accepts the command and returns the data without a Data-Out event. Otherwise returns `None` and
    /// changes nothing.
    ///
    /// # Panics
    /// If the task has ended.
    pub fn accept_whole(&mut self, tag: TaskTag, len: u32) -> Option<&[u8]> {
        let task = self.session.tasks.expect(tag);
        let is_whole = self.wait == Wait::Command(tag)
            && len == self.current_bhs.data_segment_length()
            && len == task.expected_data_transfer_length
            && (task.write && task.is_final)
            && len <= self.whole_bytes_max;
        if !is_whole {
            return None;
        }
        let data = self.framer.take_segment()?;
        task.state = TaskState::Running;
        (self.wait, self.current) = (Wait::Nothing, Current::Ignored);
        Some(data)
    }

    /// Starts the Data-Out transfer for the command in the current PDU. `current` must still refer to that command.
    pub(super) fn start_transfer(&mut self, tag: TaskTag, len: u32, buf: BytesMut, held: bool) {
        assert!(
            buf.is_empty() && (held || buf.capacity() >= len as usize),
            "the buffer of {tag:?} does not fit"
        );
        let immediate = self.current_bhs.data_segment_length();
        let params = &self.params;
        let task = self.session.tasks.expect(tag);
        let expected = if task.write { task.expected_data_transfer_length } else { 0 };
        let mut transfer = Transfer {
            buf,
            want: len.min(expected),
            next_offset: 0,
            unsolicited: (!task.is_final).then_some(Serial(0)),
            r2ts: SmallVec::new(),
            held,
            r2t_offset: 0,
            failed: None,
            progress: self.now,
        };
        let unexpected_unsolicited =
            immediate > 0 && !params.immediate_data || !task.is_final && params.initial_r2t;
        let is_whole = task.is_final && immediate == expected && immediate <= self.whole_bytes_max;
        if unexpected_unsolicited {
            transfer.fail(DataOutFailure::UnexpectedUnsolicitedData);
        } else if immediate > expected.min(params.first_burst_length) && !is_whole {
            transfer.fail(DataOutFailure::IncorrectAmountOfData);
        } else if immediate > 0 {
            self.sink = Sink::Task(tag, immediate.min(transfer.want));
        }
        self.session.tasks.receive(tag, transfer);
        self.timers.expect_data(self.now, self.config.data_out_timeout);
    }

    /// Requests, by R2T, the remaining data of a command that was accepted with [`crate::DataOut::Hold`].
    ///
    /// # Panics
    /// If the task has ended or is no longer receiving data.
    pub fn solicit(&mut self, tag: TaskTag) {
        if self.is_closed() {
            return;
        }
        let now = self.now;
        let transfer = transfer(&mut self.session, tag);
        transfer.held = false;
        lusd_sam::buffer::grow(&mut transfer.buf, transfer.want as usize);
        transfer.progress = now;
        // If immediate data is still arriving, `end_immediate_data` sends the R2Ts later.
        if !matches!(self.current, Current::Command(current) if current == tag) {
            self.advance(tag);
        }
    }

    /// Aborts a task's Data-Out transfer and frees its buffer. If the initiator still has data to send, returns true:
    /// the connection receives and discards that data, then reports [`Event::DataOutFailed`] (RFC 7143 4.2.3.3 a).
    /// Otherwise returns false, and no event follows.
    ///
    /// # Panics
    /// If the task has ended or is no longer receiving data.
    pub fn cancel_data_out(&mut self, tag: TaskTag) -> bool {
        if self.is_closed() {
            return false;
        }
        let transfer = transfer(&mut self.session, tag);
        transfer.fail(DataOutFailure::IncorrectAmountOfData);
        transfer.buf = BytesMut::new();
        if matches!(self.sink, Sink::Task(current, _) if current == tag) {
            self.sink = Sink::Drop;
        }
        transfer.has_outstanding_data()
    }

    /// Advances the transfer once a command's immediate data has been received.
    pub(super) fn end_immediate_data(&mut self, tag: TaskTag, digest_is_good: bool) {
        let immediate = self.current_bhs.data_segment_length();
        let TaskState::Receiving(transfer) = &mut self.session.tasks.expect(tag).state else { return };
        transfer.next_offset = immediate;
        transfer.progress = self.now;
        if !digest_is_good {
            transfer.fail(DataOutFailure::ProtocolServiceCrcError);
        }
        self.advance(tag);
    }

    pub(super) fn handle_data_out(&mut self, bhs: &Bhs) -> Result<(), ProtocolError> {
        let pdu = pdu::DataOut::parse(bhs);
        let len = bhs.data_segment_length();
        let unsolicited_max = self.params.first_burst_length;
        if pdu.is_final && pdu.target_transfer_tag == RESERVED_TAG {
            self.end_unsolicited(pdu.initiator_task_tag);
        }
        // Discard data for a task that has ended or is not receiving.
        let Some(tag) = self.session.tasks.find(pdu.initiator_task_tag) else { return Ok(()) };
        let task = self.session.tasks.expect(tag);
        let unsolicited_max = unsolicited_max.min(task.expected_data_transfer_length);
        let TaskState::Receiving(transfer) = &mut task.state else {
            self.current = Current::Discarded(tag);
            return Ok(());
        };
        transfer.progress = self.now;
        let (exp_data_sn, offset, remaining) = if pdu.target_transfer_tag == RESERVED_TAG {
            match transfer.unsolicited {
                Some(exp_data_sn) => {
                    let remaining = unsolicited_max.saturating_sub(transfer.next_offset);
                    (exp_data_sn, transfer.next_offset, remaining)
                }
                None => {
                    transfer.fail(DataOutFailure::UnexpectedUnsolicitedData);
                    self.current = Current::DataOut(tag, pdu);
                    return Ok(());
                }
            }
        } else {
            let r2t = transfer.r2ts.iter().position(|r2t| r2t.target_transfer_tag == pdu.target_transfer_tag);
            match r2t {
                None => return Err(ProtocolError::TargetTransferTag),
                Some(i) => {
                    if i > 0 {
                        // The sequence for an earlier R2T is still incomplete.
                        transfer.fail(DataOutFailure::DataOffsetError);
                    }
                    let r2t = &transfer.r2ts[i];
                    (r2t.exp_data_sn, r2t.buffer_offset + r2t.received, r2t.length - r2t.received)
                }
            }
        };
        if pdu.data_sn.is_before(exp_data_sn) {
            // Duplicate PDU: ignore it (RFC 7143 7.7).
            return Ok(());
        }
        self.current = Current::DataOut(tag, pdu);
        if pdu.data_sn != exp_data_sn {
            // A DataSN gap implies a lost PDU and is treated as a digest error (RFC 7143 7.7, 7.8).
            transfer.fail(DataOutFailure::ProtocolServiceCrcError);
        } else if pdu.buffer_offset != offset {
            transfer.fail(DataOutFailure::DataOffsetError);
        } else if len > remaining {
            transfer.fail(DataOutFailure::IncorrectAmountOfData);
        }
        if transfer.failed.is_none() {
            self.sink = Sink::Task(tag, len.min(transfer.want.saturating_sub(transfer.next_offset)));
        }
        Ok(())
    }

    /// Advances the transfer once a Data-Out PDU has been received in full.
    pub(super) fn end_data_out(&mut self, tag: TaskTag, pdu: &pdu::DataOut, digest_is_good: bool) {
        let len = self.current_bhs.data_segment_length();
        let transfer = transfer(&mut self.session, tag);
        transfer.progress = self.now;
        if !digest_is_good {
            transfer.fail(DataOutFailure::ProtocolServiceCrcError);
        }
        if transfer.failed.is_none() {
            transfer.next_offset += len;
        }
        if pdu.target_transfer_tag == RESERVED_TAG {
            transfer.unsolicited = transfer.unsolicited.filter(|_| !pdu.is_final).map(|_| pdu.data_sn.next());
        } else if let Some(i) =
            transfer.r2ts.iter().position(|r2t| r2t.target_transfer_tag == pdu.target_transfer_tag)
        {
            let r2t = &mut transfer.r2ts[i];
            r2t.exp_data_sn = pdu.data_sn.next();
            // Clamping is safe: excess data has already failed the transfer.
            r2t.received = r2t.received.saturating_add(len).min(r2t.length);
            if pdu.is_final {
                if r2t.received < r2t.length {
                    transfer.fail(DataOutFailure::IncorrectAmountOfData);
                }
                transfer.r2ts.remove(i);
            }
        }
        self.advance(tag);
    }

    /// Sends further R2Ts or, once no data is outstanding, reports the transfer as complete or failed.
    fn advance(&mut self, tag: TaskTag) {
        loop {
            let transfer = transfer(&mut self.session, tag);
            if transfer.unsolicited.is_some() {
                return;
            }
            let idle = transfer.r2ts.is_empty();
            if let Some(condition) = transfer.failed {
                if idle {
                    self.session.tasks.received(tag);
                    self.events.push_back(Event::DataOutFailed { tag, condition });
                }
                return;
            }
            transfer.r2t_offset = transfer.r2t_offset.max(transfer.next_offset);
            if transfer.r2t_offset >= transfer.want {
                if idle {
                    let data = std::mem::take(&mut transfer.buf);
                    debug_assert_eq!(data.len(), transfer.want as usize);
                    self.session.tasks.received(tag);
                    self.events.push_back(Event::DataOut { tag, data });
                }
                return;
            }
            if transfer.held || transfer.r2ts.len() >= usize::from(self.params.max_outstanding_r2t) {
                return;
            }
            let buffer_offset = transfer.r2t_offset;
            let length = (transfer.want - buffer_offset).min(self.params.max_burst_length);
            transfer.r2t_offset += length;
            self.send_r2t(tag, buffer_offset, length);
        }
    }

    #[inline]
    fn send_r2t(&mut self, tag: TaskTag, buffer_offset: u32, length: u32) {
        let target_transfer_tag = self.next_target_transfer_tag();
        let sns = self.current_sns();
        // An R2T names the next StatSN, which libiscsi and iPXE then acknowledge without having seen its status.
        self.acknowledgements.statuses_sent(sns.stat_sn.next(), self.now);
        let task = self.session.tasks.expect(tag);
        let TaskState::Receiving(transfer) = &mut task.state else { return };
        transfer.r2ts.push(OutstandingR2t {
            target_transfer_tag,
            buffer_offset,
            length,
            received: 0,
            exp_data_sn: Serial(0),
        });
        let r2t = ReadyToTransfer {
            lun: task.lun,
            initiator_task_tag: task.initiator_task_tag,
            target_transfer_tag,
            sns,
            r2t_sn: task.r2t_sn,
            buffer_offset,
            desired_data_transfer_length: length,
        };
        task.r2t_sn = task.r2t_sn.next();
        self.out.push(r2t.to_bhs(), &[]);
    }
}
