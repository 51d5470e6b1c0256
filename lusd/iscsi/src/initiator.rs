//! A sans-I/O iSCSI initiator, used to forward commands to another target.
//!
//! ```text
//! submit, submit_tmf --> output --> socket --> read_target, received --> poll: InitiatorEvent
//! ```
//!
//! It is driven like a [`Connection`](crate::Connection), and supports one session with one connection at error
//! recovery level 0. All input from the target is validated, including sequence numbers and lengths. Any violation is a
//! fatal [`InitiatorError`].

mod login;

use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;

use bytes::{Bytes, BytesMut};
pub use lusd_sam::{Command, CommandResult};
use lusd_sam::{Serial, TmfFunction, TmfResponse};
use slab::Slab;

use crate::bhs::{Bhs, DATA_SEGMENT_LENGTH_MAX, Opcode, RESERVED_TAG, field};
use crate::conn::ReadTarget;
use crate::conn::output::Output;
use crate::error::{LoginStatus, TextError, WireError};
use crate::framer::Framer;
use crate::params::Params;
use crate::pdu::{
    self, Ahs, AsyncCode, AsyncMessage, DataIn, DataOut, Isid, LogoutReason, LogoutRequest, NopIn, NopOut,
    ReadyToTransfer, Residual, ScsiResponse, ServiceResponse, TargetSns, TaskManagementRequest,
    TaskManagementResponse,
};

/// Number of low bits of an initiator task tag that hold the task's index in the slot table. The high bits hold a
/// counter, so that a duplicate response is detected even if the slot has been reused.
const SLOT_BITS: u32 = 16;
/// Maximum number of commands and task management functions in flight.
const SLOTS_MAX: usize = (1 << SLOT_BITS) - 1;
/// Maximum length in bytes of a data segment other than Data-In, such as sense data or login text.
const GATHERED_MAX: usize = 64 << 10;
/// The rest of a Data-In segment is read from the socket directly into the task's buffer only if at least this many
/// bytes remain.
const DIRECT_BYTES_MIN: u32 = 8 * 1024;
/// SCSI status GOOD.
const GOOD: u8 = 0;
const TASK_SET_FULL: u8 = 0x28;

/// A fatal session error: the target violated the protocol or rejected the login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum InitiatorError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("login text: {0}")]
    Text(#[from] TextError),
    #[error("login rejected: {0}")]
    Refused(LoginStatus),
    #[error("digest mismatch")]
    Digest,
    #[error("{0}")]
    Protocol(&'static str),
}

/// Login parameters of an [`Initiator`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitiatorConfig {
    /// InitiatorName.
    pub initiator: String,
    /// The initiator's part of the session identifier.
    pub isid: Isid,
    /// TargetName.
    pub target: String,
    /// InitiatorAlias. Not sent if empty.
    pub alias: String,
    /// MaxRecvDataSegmentLength to declare, in bytes.
    pub max_recv_data_segment_length: u32,
    /// True to require CRC32C header and data digests.
    pub digests: bool,
    /// iSCSIProtocolLevel. Level 2 adds the task management functions of RFC 7144.
    pub protocol_level: u8,
}

/// An event from the target, yielded by [`Initiator::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitiatorEvent {
    /// Login has completed.
    LoggedIn,
    /// The command with this tag has completed.
    Completed(u32, CommandResult),
    /// The task management function with this tag has completed.
    TmfCompleted(u32, TmfResponse),
    /// An asynchronous SCSI event, with the LUN and sense data.
    Scsi(u64, Bytes),
    /// The target requested a logout or announced that it will drop the connection.
    Closing,
    /// Logout has completed.
    LoggedOut,
}

#[derive(Debug)]
struct Task {
    tag: u32,
    /// The command's LUN field, repeated in its Data-Out PDUs.
    lun: u64,
    cmd_sn: Serial,
    read_len: u32,
    write_data: Bytes,
    /// DataSN or R2TSN of the next Data-In or R2T.
    data_sn: Serial,
    data: BytesMut,
}

#[derive(Debug)]
enum Slot {
    Command(Task),
    Function(u32),
}

/// The PDU whose data segment is being received.
#[derive(Debug)]
enum Current {
    Login(pdu::LoginResponse),
    DataIn {
        slot: usize,
        status: Option<(u8, Residual)>,
    },
    Response {
        slot: usize,
        status: u8,
        residual: Residual,
    },
    R2t(ReadyToTransfer),
    ScsiEvent(u64),
    /// The data segment is discarded.
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Login { rounds: u32 },
    FullFeature,
    Closed,
}

/// The initiator side of a single-connection iSCSI session.
#[derive(Debug)]
pub struct Initiator {
    config: InitiatorConfig,
    phase: Phase,
    params: Params,
    framer: Framer,
    out: Output,
    events: VecDeque<InitiatorEvent>,
    cmd_sn: Serial,
    max_cmd_sn: Serial,
    exp_stat_sn: Serial,
    slots: Slab<Slot>,
    /// The LUNs whose last write has ended with TASK SET FULL. Their writes send no unsolicited data, so that they can
    /// wait at the target without memory.
    full_luns: BTreeSet<u64>,
    count: u32,
    current: Current,
    gathered: BytesMut,
    /// The slot index of the task whose buffer the last [`ReadTarget`] pointed at, or `None` if it was the staging
    /// buffer.
    direct: Option<usize>,
}

impl Initiator {
    /// Creates an initiator and queues its Login Request. `staging_bytes` is the size of the receive staging buffer.
    #[must_use]
    pub fn new(config: InitiatorConfig, staging_bytes: usize) -> Self {
        let mut initiator = Self {
            config,
            phase: Phase::Login { rounds: 0 },
            params: Params::default(),
            framer: Framer::new(staging_bytes),
            out: Output::default(),
            events: VecDeque::new(),
            cmd_sn: Serial(1),
            max_cmd_sn: Serial(0),
            exp_stat_sn: Serial(0),
            slots: Slab::new(),
            full_luns: BTreeSet::new(),
            count: 0,
            current: Current::Ignored,
            gathered: BytesMut::new(),
            direct: None,
        };
        initiator.begin_login();
        initiator
    }

    /// Returns the buffer and size limit for the next socket read. After appending bytes, call [`Initiator::received`]
    /// before any other method.
    pub fn read_target(&mut self) -> ReadTarget<'_> {
        self.direct = None;
        let limit = self.framer.direct_remaining();
        if let Current::DataIn { slot, .. } = self.current
            && limit >= DIRECT_BYTES_MIN
        {
            self.direct = Some(slot);
            return ReadTarget { buf: &mut self.task(slot).data, limit: limit as usize };
        }
        let (buf, limit) = self.framer.staging();
        ReadTarget { buf, limit }
    }

    /// Records that `n` bytes were appended to the last [`ReadTarget`].
    pub fn received(&mut self, n: usize) {
        if let Some(slot) = self.direct.take() {
            let Some(Slot::Command(task)) = self.slots.get(slot) else { unreachable!("its data comes in") };
            self.framer.received_direct(&task.data[task.data.len() - n..]);
        }
    }

    /// Returns the next event, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails on a protocol violation or a rejected login. The session is unusable afterwards.
    pub fn poll(&mut self) -> Result<Option<InitiatorEvent>, InitiatorError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            if self.phase == Phase::Closed || !self.step()? {
                return Ok(None);
            }
        }
    }

    /// Fills `slices` with pending output for one vectored write. Returns the number of slices filled.
    pub fn fill_io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.out.fill(slices)
    }

    /// Records that `n` bytes of the slices from [`Initiator::fill_io_slices`] were written.
    ///
    /// # Panics
    /// If `n` exceeds the queued output.
    pub fn sent(&mut self, n: usize) {
        self.out.sent(n);
    }

    /// Number of bytes waiting to be written to the socket.
    #[must_use]
    pub fn output_len(&self) -> usize {
        self.out.queued()
    }

    /// Number of further commands that the target's command window allows.
    #[must_use]
    pub fn window_available(&self) -> usize {
        let window = self.max_cmd_sn.next().since(self.cmd_sn);
        let is_open = self.phase == Phase::FullFeature && !self.cmd_sn.is_after(self.max_cmd_sn);
        if is_open { (SLOTS_MAX - self.slots.len()).min(window as usize) } else { 0 }
    }

    /// Queues a command. Returns its task tag, which identifies the completion event.
    ///
    /// # Panics
    /// If [`Initiator::window_available`] is zero.
    pub fn submit(&mut self, command: Command) -> u32 {
        assert!(self.window_available() > 0, "more commands than there is room for");
        let Command { lun, cdb, attribute, reads: read_len, write_data, note } = command;
        let entry = self.slots.vacant_entry();
        let tag = Self::tag(&mut self.count, entry.key());
        entry.insert(Slot::Command(Task {
            tag,
            lun,
            cmd_sn: self.cmd_sn,
            read_len,
            write_data: write_data.clone(),
            data_sn: Serial(0),
            data: BytesMut::new(),
        }));
        let len = write_data.len() as u32;
        let awaits_r2t = self.full_luns.contains(&lun)
            || len > SMALL_WRITE_BYTES && self.outstanding_write_bytes() > DEEP_QUEUE_BYTES + len as usize;
        let burst = if awaits_r2t { 0 } else { len.min(self.params.first_burst_length) };
        let most = if self.params.immediate_data { self.params.max_send_data_segment_length } else { 0 };
        let immediate = burst.min(most);
        let follows = if self.params.initial_r2t { 0 } else { burst - immediate };
        let inline = *cdb.first_chunk().expect("a CDB has 16 bytes at least");
        let request = pdu::ScsiCommand {
            immediate: false,
            is_final: follows == 0,
            read: read_len > 0,
            write: len > 0,
            attribute,
            lun,
            initiator_task_tag: tag,
            expected_data_transfer_length: read_len.max(len),
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
            cdb: inline,
        };
        self.cmd_sn = self.cmd_sn.next();
        let ahs = Ahs::of(&cdb, note).to_bytes();
        self.out.push_with_ahs(request.to_bhs(), &ahs, write_data.slice(..immediate as usize));
        if follows > 0 {
            self.send_data(lun, &write_data, tag, RESERVED_TAG, immediate, follows);
        }
        tag
    }

    fn outstanding_write_bytes(&self) -> usize {
        self.slots
            .iter()
            .map(|(_, slot)| if let Slot::Command(task) = slot { task.write_data.len() } else { 0 })
            .sum()
    }

    /// Queues a task management function. `task` is the tag of the referenced command. Returns the function's own tag,
    /// which identifies the completion event.
    ///
    /// # Panics
    /// If all task slots are in use.
    pub fn submit_tmf(&mut self, function: TmfFunction, lun: u64, task: Option<u32>) -> u32 {
        assert!(self.slots.len() < SLOTS_MAX, "more functions than there is room for");
        let entry = self.slots.vacant_entry();
        let tag = Self::tag(&mut self.count, entry.key());
        entry.insert(Slot::Function(tag));
        let named = task.and_then(|tag| match self.slots.get(slot_of(tag)) {
            Some(Slot::Command(task)) if task.tag == tag => Some(task.cmd_sn),
            _ => None,
        });
        let request = TaskManagementRequest {
            immediate: true,
            function: Some(function),
            lun,
            initiator_task_tag: tag,
            referenced_task_tag: task.unwrap_or(RESERVED_TAG),
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
            ref_cmd_sn: named.unwrap_or(self.cmd_sn),
            exp_data_sn: Serial(0),
        };
        self.out.push(request.to_bhs(), &[]);
        tag
    }

    /// Frees the slot of an aborted command, for which no response will arrive.
    pub fn forget(&mut self, tag: u32) {
        if matches!(self.slots.get(slot_of(tag)), Some(Slot::Command(task)) if task.tag == tag) {
            self.slots.remove(slot_of(tag));
        }
    }

    /// Queues a Logout Request that closes the session.
    pub fn log_out(&mut self) {
        let request = LogoutRequest {
            immediate: true,
            reason: LogoutReason::CloseSession,
            initiator_task_tag: Self::tag(&mut self.count, SLOTS_MAX - 1),
            cid: 0,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
        };
        self.out.push(request.to_bhs(), &[]);
    }

    fn tag(count: &mut u32, slot: usize) -> u32 {
        let tag = *count << SLOT_BITS | slot as u32;
        *count = count.wrapping_add(1);
        tag
    }

    /// Queues one sequence of Data-Out PDUs.
    fn send_data(
        &mut self,
        lun: u64,
        data: &Bytes,
        tag: u32,
        target_transfer_tag: u32,
        offset: u32,
        len: u32,
    ) {
        let end = offset + len;
        let (mut at, mut data_sn) = (offset, Serial(0));
        while at < end {
            let part = (end - at).min(self.params.max_send_data_segment_length);
            let pdu = DataOut {
                is_final: at + part == end,
                lun,
                initiator_task_tag: tag,
                target_transfer_tag,
                exp_stat_sn: self.exp_stat_sn,
                data_sn,
                buffer_offset: at,
            };
            self.out.push_data(pdu.to_bhs(), data.slice(at as usize..(at + part) as usize));
            at += part;
            data_sn = data_sn.next();
        }
    }

    /// Parses the next header or continues the current data segment. Returns false if more input is needed.
    fn step(&mut self) -> Result<bool, InitiatorError> {
        if !self.framer.in_segment() {
            let Some(head) = self.framer.next_head().map_err(|_| InitiatorError::Digest)? else {
                return Ok(false);
            };
            if head.ahs.is_some() {
                return Err(InitiatorError::Protocol("response has additional header segments"));
            }
            self.gathered.clear();
            self.handle_head(&head.bhs)?;
            if !self.framer.in_segment() {
                self.end_pdu()?;
            }
            return Ok(true);
        }
        match self.current {
            Current::DataIn { slot, .. } => {
                let Some(Slot::Command(task)) = self.slots.get_mut(slot) else { unreachable!("looked up") };
                task.data.extend_from_slice(self.framer.take_data(usize::MAX));
            }
            Current::Ignored | Current::R2t(_) => {
                self.framer.take_data(usize::MAX);
            }
            Current::Login(_) | Current::Response { .. } | Current::ScsiEvent(_) => {
                self.gathered.extend_from_slice(self.framer.take_data(usize::MAX));
            }
        }
        match self.framer.end_segment() {
            None => return Ok(false),
            Some(false) => return Err(InitiatorError::Digest),
            Some(true) => self.end_pdu()?,
        }
        Ok(true)
    }

    fn handle_head(&mut self, bhs: &Bhs) -> Result<(), InitiatorError> {
        let opcode = bhs.opcode().ok_or(InitiatorError::Protocol("unknown opcode"))?;
        let (len, is_login) = (bhs.data_segment_length(), matches!(self.phase, Phase::Login { .. }));
        if opcode != Opcode::DataIn && len as usize > GATHERED_MAX {
            return Err(InitiatorError::Protocol("text or sense data is too long"));
        }
        if is_login != (opcode == Opcode::LoginResponse) {
            return Err(InitiatorError::Protocol("PDU is not allowed in this phase"));
        }
        // MaxCmdSN never decreases, so a lower value is stale (RFC 7143 4.2.2.1).
        let max_cmd_sn = Serial(bhs.u32_at(field::MAX_CMD_SN));
        if max_cmd_sn.is_after(self.max_cmd_sn) {
            self.max_cmd_sn = max_cmd_sn;
        }
        self.current = match opcode {
            Opcode::LoginResponse => Current::Login(pdu::LoginResponse::parse(bhs)?),
            Opcode::DataIn => self.handle_data_in(DataIn::parse(bhs)?, len)?,
            Opcode::ScsiResponse => self.handle_response(&ScsiResponse::parse(bhs)?)?,
            Opcode::ReadyToTransfer => Current::R2t(ReadyToTransfer::parse(bhs)?),
            Opcode::TaskManagementResponse => {
                self.handle_tmf_response(&TaskManagementResponse::parse(bhs)?)?
            }
            Opcode::NopIn => self.handle_nop_in(&NopIn::parse(bhs))?,
            Opcode::AsyncMessage => self.handle_async(&AsyncMessage::parse(bhs)?)?,
            Opcode::LogoutResponse => {
                self.phase = Phase::Closed;
                self.events.push_back(InitiatorEvent::LoggedOut);
                Current::Ignored
            }
            Opcode::Reject => return Err(InitiatorError::Protocol("target rejected a PDU")),
            _ => return Err(InitiatorError::Protocol("unexpected PDU")),
        };
        Ok(())
    }

    fn check_stat_sn(&mut self, sns: TargetSns) -> Result<(), InitiatorError> {
        if sns.stat_sn != self.exp_stat_sn {
            return Err(InitiatorError::Protocol("StatSN is out of sequence"));
        }
        self.exp_stat_sn = sns.stat_sn.next();
        Ok(())
    }

    fn slot(&self, tag: u32) -> Result<usize, InitiatorError> {
        match self.slots.get(slot_of(tag)) {
            Some(Slot::Command(task)) if task.tag == tag => Ok(slot_of(tag)),
            _ => Err(InitiatorError::Protocol("task tag matches no command in flight")),
        }
    }

    fn task(&mut self, slot: usize) -> &mut Task {
        match self.slots.get_mut(slot) {
            Some(Slot::Command(task)) => task,
            _ => unreachable!("looked up by its tag"),
        }
    }

    fn handle_data_in(&mut self, pdu: DataIn, len: u32) -> Result<Current, InitiatorError> {
        let slot = self.slot(pdu.initiator_task_tag)?;
        let task = self.task(slot);
        let end = u64::from(pdu.buffer_offset) + u64::from(len);
        if pdu.data_sn != task.data_sn
            || pdu.buffer_offset as usize != task.data.len()
            || end > task.read_len.into()
        {
            return Err(InitiatorError::Protocol("Data-In is out of order or exceeds the expected length"));
        }
        task.data_sn = task.data_sn.next();
        if task.data.capacity() == 0 {
            task.data.reserve(task.read_len as usize);
        }
        let status = pdu.status.map(|status| (status.status, status.residual));
        if status.is_some() {
            self.check_stat_sn(pdu.sns)?;
        }
        Ok(Current::DataIn { slot, status })
    }

    fn handle_response(&mut self, pdu: &ScsiResponse) -> Result<Current, InitiatorError> {
        let slot = self.slot(pdu.initiator_task_tag)?;
        if pdu.response != ServiceResponse::Completed {
            return Err(InitiatorError::Protocol("the target failed"));
        }
        self.check_stat_sn(pdu.sns)?;
        Ok(Current::Response { slot, status: pdu.status, residual: pdu.residual })
    }

    fn handle_tmf_response(&mut self, pdu: &TaskManagementResponse) -> Result<Current, InitiatorError> {
        self.check_stat_sn(pdu.sns)?;
        let (tag, slot) = (pdu.initiator_task_tag, slot_of(pdu.initiator_task_tag));
        if !matches!(self.slots.get(slot), Some(Slot::Function(held)) if *held == tag) {
            return Err(InitiatorError::Protocol("unexpected task management response"));
        }
        self.slots.remove(slot);
        self.events.push_back(InitiatorEvent::TmfCompleted(tag, pdu.response));
        Ok(Current::Ignored)
    }

    /// Answers a ping (RFC 7143 11.18, 11.19).
    fn handle_nop_in(&mut self, pdu: &NopIn) -> Result<Current, InitiatorError> {
        if pdu.initiator_task_tag != RESERVED_TAG {
            return Err(InitiatorError::Protocol("unexpected ping reply"));
        }
        if pdu.target_transfer_tag != RESERVED_TAG {
            let answer = NopOut {
                immediate: true,
                lun: pdu.lun,
                initiator_task_tag: RESERVED_TAG,
                target_transfer_tag: pdu.target_transfer_tag,
                cmd_sn: self.cmd_sn,
                exp_stat_sn: self.exp_stat_sn,
            };
            self.out.push(answer.to_bhs(), &[]);
        }
        Ok(Current::Ignored)
    }

    fn handle_async(&mut self, pdu: &AsyncMessage) -> Result<Current, InitiatorError> {
        self.check_stat_sn(pdu.sns)?;
        match pdu.event {
            AsyncCode::ScsiEvent => return Ok(Current::ScsiEvent(pdu.lun)),
            AsyncCode::LogoutRequest | AsyncCode::ConnectionDrop | AsyncCode::SessionDrop => {
                self.events.push_back(InitiatorEvent::Closing);
            }
            AsyncCode::NegotiationRequest | AsyncCode::TaskTermination | AsyncCode::VendorSpecific => {}
        }
        Ok(Current::Ignored)
    }

    fn end_pdu(&mut self) -> Result<(), InitiatorError> {
        match std::mem::replace(&mut self.current, Current::Ignored) {
            Current::Login(pdu) => self.handle_login_response(&pdu),
            Current::DataIn { slot, status: Some((status, residual)) } => {
                self.end_task(slot, status, residual)
            }
            Current::Response { slot, status, residual } => self.end_task(slot, status, residual),
            Current::R2t(r2t) => self.answer_r2t(&r2t),
            Current::ScsiEvent(lun) => {
                let sense = self.take_sense();
                self.events.push_back(InitiatorEvent::Scsi(lun, sense));
                Ok(())
            }
            Current::DataIn { status: None, .. } | Current::Ignored => Ok(()),
        }
    }

    fn answer_r2t(&mut self, r2t: &ReadyToTransfer) -> Result<(), InitiatorError> {
        let slot = self.slot(r2t.initiator_task_tag)?;
        let (max_burst, task) = (self.params.max_burst_length, self.task(slot));
        let (offset, len) = (r2t.buffer_offset, r2t.desired_data_transfer_length);
        let end = u64::from(offset) + u64::from(len);
        if r2t.r2t_sn != task.data_sn || len > max_burst || end > task.write_data.len() as u64 {
            return Err(InitiatorError::Protocol("R2T is out of order or out of range"));
        }
        task.data_sn = task.data_sn.next();
        let (lun, data, tag) = (task.lun, task.write_data.clone(), task.tag);
        self.send_data(lun, &data, tag, r2t.target_transfer_tag, offset, len);
        Ok(())
    }

    fn end_task(&mut self, slot: usize, status: u8, residual: Residual) -> Result<(), InitiatorError> {
        let Slot::Command(task) = self.slots.remove(slot) else { unreachable!("looked up by its tag") };
        let expected = u64::from(task.read_len);
        let moved = match residual {
            Residual::Underflow(n) => expected.saturating_sub(n.into()),
            Residual::None | Residual::Overflow(_) => expected,
        };
        if status == GOOD && task.write_data.is_empty() && task.data.len() as u64 != moved {
            return Err(InitiatorError::Protocol("GOOD status with incomplete data"));
        }
        if !task.write_data.is_empty() {
            if status == TASK_SET_FULL {
                self.full_luns.insert(task.lun);
            } else if status == GOOD {
                self.full_luns.remove(&task.lun);
            }
        }
        let (sense, data) = (self.take_sense(), task.data.freeze());
        self.events
            .push_back(InitiatorEvent::Completed(task.tag, CommandResult { status, sense, data, residual }));
        Ok(())
    }

    /// Extracts the sense data, which follows a two-byte SenseLength field (RFC 7143 11.4.7).
    fn take_sense(&mut self) -> Bytes {
        let gathered = self.gathered.split().freeze();
        match gathered.first_chunk::<2>() {
            Some(len) => {
                let end = 2 + usize::from(u16::from_be_bytes(*len));
                gathered.slice(2..end.min(gathered.len()))
            }
            None => Bytes::new(),
        }
    }
}

fn slot_of(tag: u32) -> usize {
    (tag & ((1 << SLOT_BITS) - 1)) as usize
}

/// Burst length offered at login, in bytes. This is the protocol maximum, so the target's own limits apply.
const BURST_LENGTH: u32 = DATA_SEGMENT_LENGTH_MAX;
/// A write behind more than this many bytes of writes sends no unsolicited data, so it can wait at the target without
/// memory. The queue hides the round trip of its R2T.
const DEEP_QUEUE_BYTES: usize = 2 << 20;
/// A write of up to this many bytes is exempt from that rule.
const SMALL_WRITE_BYTES: u32 = 64 << 10;

#[cfg(test)]
mod tests;
