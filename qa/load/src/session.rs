//! The load generator's iSCSI session in the full feature phase. Performs no I/O and reads no clock.
//!
//! Every response is validated: StatSN, DataSN, offsets, lengths, residual and status. Any violation is a fatal error.

use std::ops::Range;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use lusd_iscsi::Serial;
use lusd_iscsi::bhs::Bhs;
use lusd_iscsi::pdu::TargetSns;

use crate::iscsi::pdu::{self, NO_TAG, Pdu, field};
use crate::iscsi::request;
use crate::iscsi::task::{self, Command, Residual, SIMPLE, Task};
use crate::login::Negotiated;
use crate::wire::{Input, Output, Piece};

/// Maximum commands in flight. A task tag holds the slot index in its low bits and a counter in its high bits.
pub const TASKS_MAX: u32 = 512;
const SLOT_BITS: u32 = 10;
const _: () = assert!(TASKS_MAX < (1 << SLOT_BITS) - 1, "no tag may be the reserved one");

/// Maximum length of a SCSI Response's data segment (sense data), in bytes.
const SENSE_BYTES_MAX: usize = 8192;

/// SCSI status GOOD.
pub const GOOD: u8 = 0;

/// The result of a completed command.
#[derive(Clone, Debug)]
pub struct Completion {
    /// The original command, with its write payload released.
    pub command: Command,
    /// When the command was submitted.
    pub submitted: Instant,
    /// SCSI status.
    pub status: u8,
    /// Sense data, without the two-byte SenseLength prefix.
    pub sense: Vec<u8>,
    /// The data read, if the command set `keeps_data`.
    pub data: Vec<u8>,
}

impl Completion {
    /// Checks that the command completed with GOOD status.
    ///
    /// # Errors
    /// Any other status. The error includes the sense key, ASC and ASCQ if present.
    pub fn ensure_good(&self) -> anyhow::Result<()> {
        if self.status == GOOD {
            return Ok(());
        }
        let what = format!(
            "command {:02x} at byte {}: status {:02x}h",
            self.command.cdb[0], self.command.offset, self.status
        );
        match self.sense_code() {
            Some((key, asc, ascq)) => bail!("{what}, sense {key:x}/{asc:02x}/{ascq:02x}"),
            None => bail!("{what}"),
        }
    }

    /// Sense key, additional sense code and qualifier of fixed or descriptor format sense data (SPC-4 4.5).
    #[must_use]
    pub fn sense_code(&self) -> Option<(u8, u8, u8)> {
        let at = |i: usize| self.sense.get(i).copied();
        match at(0)? & 0x7f {
            0x70 | 0x71 => Some((at(2)? & 0x0f, at(12)?, at(13)?)),
            0x72 | 0x73 => Some((at(1)? & 0x0f, at(2)?, at(3)?)),
            _ => None,
        }
    }
}

/// The PDU whose data segment is being received.
#[derive(Debug)]
enum CurrentPdu {
    /// A PDU whose data segment is discarded.
    Ignored,
    /// A Data-In PDU, with the task's status if the PDU carries one.
    DataIn {
        slot: usize,
        status: Option<u8>,
    },
    /// A SCSI Response, whose data segment holds the sense data.
    Response {
        slot: usize,
        status: u8,
    },
    Reject,
}

/// The state of one logged-in session: sequence numbers, tasks in flight and queued output.
#[derive(Debug)]
pub struct Session {
    negotiated: Negotiated,
    cmd_sn: Serial,
    max_cmd_sn: Serial,
    exp_stat_sn: u32,
    /// The tasks in flight with their submission times, by slot.
    tasks: Vec<Option<(Task, Instant)>>,
    free: Vec<usize>,
    count: u32,
    current: CurrentPdu,
    sense_buf: Vec<u8>,
    logged_out: bool,
    /// PDUs queued for sending.
    pub output: Output,
    /// Completed commands, in completion order.
    pub completions: Vec<Completion>,
}

impl Session {
    /// Creates a session after login. `sns` holds the sequence numbers of the final Login Response.
    #[must_use]
    pub fn new(negotiated: Negotiated, depth: u32, cmd_sn: Serial, sns: TargetSns, output: Output) -> Self {
        let depth = depth.min(TASKS_MAX) as usize;
        Self {
            negotiated,
            cmd_sn,
            max_cmd_sn: sns.max_cmd_sn,
            exp_stat_sn: sns.stat_sn.next().0,
            tasks: (0..depth).map(|_| None).collect(),
            free: (0..depth).rev().collect(),
            count: 0,
            current: CurrentPdu::Ignored,
            sense_buf: Vec::new(),
            logged_out: false,
            output,
            completions: Vec::new(),
        }
    }

    /// Returns the negotiated session parameters.
    #[must_use]
    pub fn negotiated(&self) -> &Negotiated {
        &self.negotiated
    }

    /// Returns the number of commands in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.tasks.len() - self.free.len()
    }

    /// Returns true if both the queue depth and the target's command window allow another command.
    #[must_use]
    pub fn can_submit(&self) -> bool {
        !self.free.is_empty() && !self.cmd_sn.is_after(self.max_cmd_sn)
    }

    /// Returns true once the Logout Response has arrived.
    #[must_use]
    pub fn is_logged_out(&self) -> bool {
        self.logged_out
    }

    /// Queues a command.
    ///
    /// # Panics
    /// If [`can_submit`](Self::can_submit) returns false.
    pub fn submit(&mut self, command: Command, now: Instant) {
        assert!(self.can_submit(), "the queue depth or the command window is exhausted");
        let slot = self.free.pop().expect("a slot is free");
        let tag = self.count << SLOT_BITS | slot as u32;
        self.count = self.count.wrapping_add(1);
        let (immediate, follows) = self.negotiated.unsolicited(command.write_data.len() as u32);
        let unsolicited = immediate as usize..(immediate + follows) as usize;
        let (task, _) = self.tasks[slot].insert((Task::new(tag, command), now));
        let request = task.request(SIMPLE, &unsolicited);
        self.send(request);
        self.cmd_sn = self.cmd_sn.next();
        if follows > 0 {
            self.send_data(slot, NO_TAG, unsolicited);
        }
    }

    #[inline]
    fn send(&mut self, pdu: Pdu) {
        let pdu = pdu.numbered(self.cmd_sn.0, self.exp_stat_sn);
        self.output.push(Bhs(pdu.header), &pdu.data);
    }

    /// Queues one sequence of Data-Out PDUs.
    fn send_data(&mut self, slot: usize, transfer_tag: u32, range: Range<usize>) {
        let (task, _) = self.tasks[slot].as_ref().expect("the task is in flight");
        for pdu in task.data_out(transfer_tag, range, self.negotiated.max_send_data_segment_length as usize) {
            let pdu = pdu.numbered(self.cmd_sn.0, self.exp_stat_sn);
            self.output.push(Bhs(pdu.header), &pdu.data);
        }
    }

    /// Queues a Logout Request that closes the session.
    pub fn log_out(&mut self) {
        self.send(request::logout(self.count << SLOT_BITS | TASKS_MAX));
    }

    /// Processes all buffered `input`. Appends completed commands to `completions`, and queues replies to R2Ts and pings in
    /// `output`.
    ///
    /// # Errors
    /// Fails on a protocol violation by the target, a Reject or an Asynchronous Message.
    pub fn handle_input(&mut self, input: &mut Input) -> anyhow::Result<()> {
        while let Some(piece) = input.next_piece()? {
            match piece {
                Piece::Header(bhs) => {
                    let pdu = Pdu { header: bhs.0, data: Bytes::new() };
                    self.handle_header(&pdu).with_context(|| format!("{:?}", Bhs(pdu.header)))?;
                    if pdu.opcode() == pdu::op::R2T {
                        self.handle_r2t(&pdu)?;
                    }
                }
                Piece::Data(data) => self.handle_data(data)?,
                Piece::End => self.end_pdu()?,
            }
        }
        Ok(())
    }

    fn handle_header(&mut self, pdu: &Pdu) -> anyhow::Result<()> {
        self.sense_buf.clear();
        self.update_window(pdu);
        self.current = match pdu.opcode() {
            pdu::op::DATA_IN => {
                let slot = self.slot(pdu.tag())?;
                self.task(slot).handle_data_in(pdu)?;
                let status = if pdu.has_status() { Some(self.handle_status(slot, pdu)?) } else { None };
                CurrentPdu::DataIn { slot, status }
            }
            pdu::op::SCSI_RESPONSE => {
                let slot = self.slot(pdu.tag())?;
                CurrentPdu::Response { slot, status: self.handle_status(slot, pdu)? }
            }
            pdu::op::R2T => CurrentPdu::Ignored,
            pdu::op::NOP_IN => {
                if pdu.is_ping() {
                    self.send(request::ping_reply(pdu));
                }
                CurrentPdu::Ignored
            }
            pdu::op::LOGOUT_RESPONSE => {
                self.logged_out = true;
                CurrentPdu::Ignored
            }
            pdu::op::REJECT => CurrentPdu::Reject,
            pdu::op::ASYNC_MESSAGE => {
                bail!("unexpected Asynchronous Message from the target (event {})", pdu.header[36])
            }
            _ => bail!("unexpected PDU"),
        };
        Ok(())
    }

    /// Updates MaxCmdSN, which is at the same offset in every target PDU. Lower values are stale and are ignored (RFC
    /// 7143 4.2.2.1).
    fn update_window(&mut self, pdu: &Pdu) {
        let max_cmd_sn = Serial(pdu.u32_at(field::MAX_CMD_SN));
        if max_cmd_sn.is_after(self.max_cmd_sn) {
            self.max_cmd_sn = max_cmd_sn;
        }
    }

    fn slot(&self, tag: u32) -> anyhow::Result<usize> {
        let slot = (tag & ((1 << SLOT_BITS) - 1)) as usize;
        match self.tasks.get(slot) {
            Some(Some((task, _))) if task.tag == tag => Ok(slot),
            _ => bail!("task tag {tag:#x} is not in use"),
        }
    }

    fn task(&mut self, slot: usize) -> &mut Task {
        &mut self.tasks[slot].as_mut().expect("looked up by its tag").0
    }

    /// Checks the last PDU of a task, and returns its SCSI status.
    fn handle_status(&mut self, slot: usize, pdu: &Pdu) -> anyhow::Result<u8> {
        let (status, residual) = task::status(pdu)?;
        if status == GOOD || pdu.opcode() == pdu::op::DATA_IN {
            check_residual(residual, self.task(slot))?;
        }
        self.exp_stat_sn = pdu.next_stat_sn(Some(self.exp_stat_sn))?;
        Ok(status)
    }

    fn handle_data(&mut self, data: &[u8]) -> anyhow::Result<()> {
        match self.current {
            CurrentPdu::DataIn { slot, .. } => self.task(slot).handle_data(data),
            CurrentPdu::Response { .. } => {
                ensure!(
                    self.sense_buf.len() + data.len() <= SENSE_BYTES_MAX,
                    "more than {SENSE_BYTES_MAX} bytes of sense data"
                );
                self.sense_buf.extend_from_slice(data);
            }
            _ => {}
        }
        Ok(())
    }

    fn end_pdu(&mut self) -> anyhow::Result<()> {
        match std::mem::replace(&mut self.current, CurrentPdu::Ignored) {
            CurrentPdu::DataIn { slot, status: Some(status) } => self.complete_task(slot, status),
            CurrentPdu::Response { slot, status } => self.complete_task(slot, status),
            CurrentPdu::Reject => bail!("the target rejected a PDU"),
            CurrentPdu::DataIn { status: None, .. } | CurrentPdu::Ignored => Ok(()),
        }
    }

    fn handle_r2t(&mut self, r2t: &Pdu) -> anyhow::Result<()> {
        let (slot, max_burst) = (self.slot(r2t.tag())?, self.negotiated.max_burst_length);
        self.task(slot).handle_r2t(r2t, max_burst)?;
        self.send_data(slot, r2t.u32_at(field::TRANSFER_TAG), task::requested(r2t));
        Ok(())
    }

    fn complete_task(&mut self, slot: usize, status: u8) -> anyhow::Result<()> {
        let (task, submitted) = self.tasks[slot].take().expect("looked up by its tag");
        self.free.push(slot);
        let Task { mut command, received, data, .. } = task;
        if status == GOOD {
            ensure!(
                received == command.read_len,
                "GOOD status after only {received} of {} bytes",
                command.read_len
            );
        }
        command.write_data = Bytes::new();
        let sense = pdu::sense(&self.sense_buf).unwrap_or_else(|| &self.sense_buf[2..]).to_vec();
        self.sense_buf.clear();
        self.completions.push(Completion { command, submitted, status, sense, data });
        Ok(())
    }
}

/// Rejects a residual on READ (16) or WRITE (16), whose expected transfer length always matches the CDB.
fn check_residual(residual: Residual, task: &Task) -> anyhow::Result<()> {
    let is_read_or_write = matches!(task.command.cdb[0], op::READ_16 | op::WRITE_16);
    ensure!(residual == Residual::None || !is_read_or_write, "unexpected residual: {residual:?}");
    Ok(())
}

/// Operation codes (SBC-3 table 36).
#[expect(missing_docs, reason = "the names are the standard's")]
pub mod op {
    pub const TEST_UNIT_READY: u8 = 0x00;
    pub const READ_16: u8 = 0x88;
    pub const WRITE_16: u8 = 0x8a;
    pub const SERVICE_ACTION_IN_16: u8 = 0x9e;
}

#[cfg(test)]
mod tests;
