//! The [`Connection`] state machine: its state, the PDU receive loop and the basic public methods. Each submodule
//! handles one part of the protocol.
//!
//! ```text
//! Login --final response--> FullFeature --logout answered--> Closed
//!   \______ error, timeout ________\________ error, timeout ____^
//! ```

mod acknowledged;
mod command;
mod data_in;
mod data_out;
pub(crate) mod incidents;
mod login;
mod logout;
mod nop;
pub(crate) mod output;
mod text;
mod timer;
mod tmf;
mod transport;

use std::collections::VecDeque;
use std::io::IoSlice;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use lusd_sam::{Serial, TaskInfo, TaskTag};
use smallvec::SmallVec;

use crate::bhs::{Bhs, IMMEDIATE, Opcode, field};
use crate::config::Config;
use crate::error::{CloseReason, ProtocolError};
use crate::event::{AsyncEvent, Event};
use crate::framer::{Framer, Head};
use crate::login::Login;
use crate::params::{Params, SessionType};
use crate::pdu::{self, AsyncCode, RejectReason, TargetSns};
use crate::session::shared::CmdSnPosition;
use crate::session::{Session, SessionHandle, tasks, window::Admission};
use acknowledged::Acknowledgements;
use output::Output;
use timer::Timers;

/// Maximum sense data length in bytes, for both fixed and descriptor format (SPC-4 4.5.1).
pub const SENSE_LEN_MAX: usize = 252;

/// The rest of a data segment is read from the socket directly into the task's buffer only if at least this many bytes
/// remain. For less data, the extra read call costs more than a copy from the staging buffer.
const DIRECT_BYTES_MIN: u32 = 8 * 1024;

/// The initial StatSN of a connection. Any value is valid.
pub type ConnectionSeed = u32;

/// Destination for the next socket read.
#[derive(Debug)]
pub struct ReadTarget<'a> {
    /// Buffer to append to, without exceeding its capacity.
    pub buf: &'a mut BytesMut,
    /// Maximum number of bytes to read. Zero means that reading is paused.
    pub limit: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Login,
    FullFeature,
    /// A logout is waiting for the daemon to complete it. Further input is discarded.
    LoggingOut {
        initiator_task_tag: u32,
    },
    Closed,
}

/// The reason why PDU processing is paused, usually an event that the daemon has not answered yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Nothing,
    Login,
    Command(TaskTag),
    SendTargets,
    /// Waiting for an earlier CmdSN to arrive on another connection of the session (RFC 7143 4.2.2.1).
    CmdSnOrder,
}

/// The PDU whose data segment is being received.
#[derive(Debug)]
enum Current {
    /// The data segment is discarded.
    Ignored,
    Command(TaskTag),
    DataOut(TaskTag, pdu::DataOut),
    /// Data-Out for a task that takes no data. The task's response still waits for the end of the PDU.
    Discarded(TaskTag),
    NopOut(pdu::NopOut),
    Text(pdu::TextRequest),
    Login(pdu::LoginRequest),
}

/// Destination of the current PDU's data segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sink {
    Drop,
    /// Append to `Connection::gathered`.
    Gather,
    /// Store the given number of further bytes in this task's buffer, and discard the rest of the segment.
    Task(TaskTag, u32),
}

/// An iSCSI connection of a target.
#[derive(Debug)]
pub struct Connection {
    config: Arc<Config>,
    now: Instant,
    phase: Phase,
    wait: Wait,
    framer: Framer,
    out: Output,
    events: VecDeque<Event>,
    current: Current,
    /// Header of the PDU being processed, kept because a Reject PDU must include it.
    current_bhs: Bhs,
    sink: Sink,
    gathered: BytesMut,
    /// True if the last [`ReadTarget`] pointed at a task's buffer rather than the staging buffer.
    direct: bool,
    /// True if the last socket read went directly into a task's buffer. Another large PDU probably follows, so the next
    /// read into the staging buffer is kept short to limit copying.
    follows_direct: bool,
    /// Holds back the final login response until the daemon has polled `Event::LoggedIn`.
    hold_output: bool,
    login: Option<Box<Login>>,
    session_type: SessionType,
    params: Params,
    /// The largest write whose data may all be immediate.
    whole_bytes_max: u32,
    /// The argument of [`Connection::limit_first_burst`].
    first_burst_limit: Option<u32>,
    /// See [`Connection::report_authentication`].
    reports_authentication: bool,
    cid: u16,
    session: Session,
    tsih: u16,
    /// The PDU that is waiting for earlier commands to arrive on other connections.
    parked: Option<Head>,
    stat_sn: Serial,
    /// The latest ExpStatSN from the initiator. All earlier statuses are acknowledged.
    exp_stat_sn: Serial,
    acknowledgements: Acknowledgements,
    next_target_transfer_tag: u32,
    /// Initiator task tags of task management functions, and of logouts of other connections, that the daemon has not
    /// completed yet.
    pending_requests: SmallVec<[u32; 4]>,
    deferred: Vec<command::DeferredResponse>,
    /// The LUN and the sense data of the deferred responses that were dropped, until the SCSI layer takes them.
    dropped_sense: VecDeque<(u64, Box<[u8]>)>,
    text: text::TextState,
    diagnostics: incidents::Diagnostics,
    timers: Timers,
}

impl Connection {
    /// Creates the state for a newly accepted TCP connection.
    ///
    /// # Panics
    /// If the configuration is not valid: see [`Config::validate`].
    #[must_use]
    pub fn new(config: Arc<Config>, now: Instant, seed: ConnectionSeed) -> Self {
        if let Err(error) = config.validate() {
            panic!("invalid configuration: {error}");
        }
        Self {
            now,
            phase: Phase::Login,
            wait: Wait::Nothing,
            framer: Framer::new(config.staging_bytes),
            out: Output::default(),
            events: VecDeque::new(),
            current: Current::Ignored,
            current_bhs: Bhs([0; crate::bhs::BHS_LEN]),
            sink: Sink::Drop,
            gathered: BytesMut::new(),
            direct: false,
            follows_direct: false,
            hold_output: false,
            login: Some(Box::new(Login::new(config.clone()))),
            session_type: SessionType::Normal,
            params: Params::default(),
            whole_bytes_max: 0,
            first_burst_limit: None,
            reports_authentication: false,
            cid: 0,
            session: Session::new(&config),
            tsih: 0,
            parked: None,
            stat_sn: Serial(seed),
            exp_stat_sn: Serial(seed),
            acknowledgements: Acknowledgements::new(now, Serial(seed)),
            next_target_transfer_tag: 0,
            pending_requests: SmallVec::new(),
            deferred: Vec::new(),
            dropped_sense: VecDeque::new(),
            diagnostics: incidents::Diagnostics::default(),
            text: text::TextState::default(),
            timers: Timers::new(now, now + config.login_timeout),
            config,
        }
    }

    /// Returns the buffer and size limit for the next socket read. After appending bytes, call [`Connection::received`]
    /// before any other method.
    pub fn read_target(&mut self) -> ReadTarget<'_> {
        if let Sink::Task(tag, store) = self.sink {
            let limit = store.min(self.framer.direct_remaining());
            if limit >= DIRECT_BYTES_MIN && self.wait == Wait::Nothing {
                self.direct = true;
                let transfer = data_out::transfer(&mut self.session, tag);
                return ReadTarget { buf: &mut transfer.buf, limit: limit as usize };
            }
        }
        self.direct = false;
        let (buf, room) = self.framer.staging();
        let limit = if self.follows_direct { room.min(DIRECT_BYTES_MIN as usize) } else { room };
        ReadTarget { buf, limit }
    }

    /// Records that `n` bytes were appended to the last [`ReadTarget`].
    pub fn received(&mut self, n: usize) {
        if n > 0 {
            self.timers.has_received = true;
        }
        self.follows_direct = self.direct;
        if std::mem::take(&mut self.direct) {
            let Sink::Task(tag, store) = &mut self.sink else {
                panic!("the task was ended between read_target and received");
            };
            let buf = &data_out::transfer(&mut self.session, *tag).buf;
            self.framer.received_direct(&buf[buf.len() - n..]);
            *store -= n as u32;
        } else if matches!(self.phase, Phase::LoggingOut { .. } | Phase::Closed) {
            self.framer.discard();
        }
    }

    /// Returns the next event. Returns `None` if more input is needed, an earlier event must be answered
    /// ([`Connection::is_waiting`]), or output must be sent first.
    pub fn poll(&mut self, now: Instant) -> Option<Event> {
        self.now = now;
        if std::mem::take(&mut self.timers.has_received) {
            self.timers.last_received = now;
        }
        loop {
            if let Some(event) = self.events.pop_front() {
                if matches!(event, Event::LoggedIn(_)) {
                    self.hold_output = false;
                }
                return Some(event);
            }
            if self.wait == Wait::CmdSnOrder {
                match self.resume_parked() {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(reason) => {
                        self.close_for(reason);
                        continue;
                    }
                }
            }
            let open = matches!(self.phase, Phase::Login | Phase::FullFeature);
            if !open || self.is_waiting() || self.is_output_full() {
                return None;
            }
            match self.step() {
                Ok(true) => {}
                Ok(false) => return None,
                Err(reason) => self.close_for(reason),
            }
        }
    }

    /// Processes the PDU that was held back for CmdSN ordering, if all earlier commands have now arrived. Returns true
    /// if the PDU was processed.
    fn resume_parked(&mut self) -> Result<bool, CloseReason> {
        let comes = |head: &mut Head| !self.session.window.must_wait(CmdSnPosition::of(&head.bhs));
        let Some(head) = self.parked.take_if(comes) else { return Ok(false) };
        self.session.window.unpark(CmdSnPosition::of(&head.bhs));
        self.wait = Wait::Nothing;
        self.handle_head(&head)?;
        Ok(true)
    }

    /// True if the session's other connections must be polled again: this connection has either delivered a command
    /// that was blocking them (CmdSN order) or closed.
    #[must_use]
    #[inline]
    pub fn wakes_others(&self) -> bool {
        self.session.window.wakes_others()
    }

    /// Returns a handle with which further connections can join the session. Returns `None` before login completes and
    /// in discovery sessions.
    #[must_use]
    pub fn session(&self) -> Option<SessionHandle> {
        let is_up = matches!(self.phase, Phase::FullFeature) && self.session_type == SessionType::Normal;
        is_up.then(|| SessionHandle {
            window: self.session.window.clone(),
            params: Rc::new(self.params.clone()),
            tsih: self.tsih,
        })
    }

    /// True if input processing is paused (back pressure) until the daemon answers an event, or until an earlier
    /// command arrives on another connection of the session.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.wait != Wait::Nothing
    }

    /// True if the output queue has reached its high-water mark, which pauses input processing. Send output, then poll
    /// again.
    #[must_use]
    pub fn is_output_full(&self) -> bool {
        self.out.overhead() >= self.config.output_bytes_high
    }

    /// True once [`Event::Closed`] was queued.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Fills `slices` with pending output for one vectored write. Returns the number of slices filled.
    pub fn fill_io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        if self.hold_output { 0 } else { self.out.fill(slices) }
    }

    /// Upper bound on the number of slices needed for all pending output.
    #[must_use]
    pub fn io_slices(&self) -> usize {
        self.out.slices()
    }

    /// Records that `n` bytes of the slices from [`Connection::fill_io_slices`] were written.
    ///
    /// # Panics
    /// If `n` exceeds the queued output.
    pub fn sent(&mut self, n: usize) {
        self.out.sent(n);
        self.timers.output_sent(n, self.now);
        self.acknowledgements.statuses_sent(self.stat_sn, self.now);
    }

    /// When the target sent the newest status or ping that the initiator has acknowledged so far. The initiator built
    /// the current PDU after that time.
    #[must_use]
    #[inline]
    pub fn acknowledged(&self) -> Instant {
        self.acknowledgements.newest
    }

    /// Number of bytes waiting to be written. Zero while the final login response is held back.
    #[must_use]
    pub fn output_len(&self) -> usize {
        if self.hold_output { 0 } else { self.out.queued() }
    }

    /// Number of statuses sent but not yet acknowledged by the initiator.
    #[must_use]
    pub fn statuses_unacknowledged(&self) -> u32 {
        self.stat_sn.since(self.exp_stat_sn)
    }

    /// The StatSN of the next status.
    #[must_use]
    pub fn next_stat_sn(&self) -> Serial {
        self.stat_sn
    }

    /// Whether the initiator has acknowledged all statuses before `stat_sn`.
    #[must_use]
    pub fn is_acknowledged(&self, stat_sn: Serial) -> bool {
        !self.exp_stat_sn.is_before(stat_sn)
    }

    /// The parameters negotiated so far.
    #[must_use]
    pub fn params(&self) -> &Params {
        &self.params
    }

    /// Returns information about the task with this tag, or `None` if the task has ended.
    #[must_use]
    pub fn task(&self, tag: TaskTag) -> Option<TaskInfo> {
        self.session.tasks.get(tag).map(|task| tasks::info(tag, task))
    }

    /// Iterates over the tasks in progress, in unspecified order.
    pub fn tasks(&self) -> impl Iterator<Item = TaskInfo> + '_ {
        self.session.tasks.iter()
    }

    /// Number of tasks in progress.
    #[must_use]
    pub fn tasks_len(&self) -> usize {
        self.session.tasks.len()
    }

    /// Closes or reopens the command window. While it is closed, MaxCmdSN does not advance, so the initiator can send
    /// only the commands already granted.
    pub fn set_window_closed(&mut self, closed: bool) {
        self.session.window.set_closed(closed);
        self.announce_window();
    }

    /// Throttles the command window to `commands` in flight, clamped between 1 and the configured window. Commands
    /// already granted by MaxCmdSN are still accepted.
    pub fn allow_commands(&mut self, commands: u32) {
        self.session.window.allow(commands);
        self.announce_window();
    }

    /// Closes the connection at the daemon's request, without notifying the initiator. To notify it, send an
    /// [`AsyncEvent`] first.
    pub fn close(&mut self) {
        self.close_for(CloseReason::Daemon);
    }

    /// Sends an Asynchronous Message PDU. Does nothing outside the full feature phase of a normal session.
    ///
    /// # Panics
    /// If the sense data is longer than [`SENSE_LEN_MAX`].
    pub fn send_async(&mut self, event: AsyncEvent<'_>) {
        if self.phase != Phase::FullFeature || self.session_type == SessionType::Discovery {
            return;
        }
        // At error recovery level 0 no task outlives its connection: there is nothing to retain.
        let (wait, retain) = (self.params.default_time_2_wait_s, 0);
        let (event, lun, parameters, sense) = match event {
            AsyncEvent::Scsi { lun, sense } => (AsyncCode::ScsiEvent, lun, [0; 3], sense),
            AsyncEvent::LogoutRequest { within_s } => {
                self.timers.expect_logout(self.now, within_s);
                (AsyncCode::LogoutRequest, 0, [0, 0, within_s], &[][..])
            }
            AsyncEvent::ConnectionDrop => (AsyncCode::ConnectionDrop, 0, [self.cid, wait, retain], &[][..]),
            AsyncEvent::SessionDrop => (AsyncCode::SessionDrop, 0, [0, wait, retain], &[][..]),
            AsyncEvent::NegotiationRequest { within_s } => {
                (AsyncCode::NegotiationRequest, 0, [0, 0, within_s], &[][..])
            }
            AsyncEvent::TaskTermination { lun } => (AsyncCode::TaskTermination, lun, [0; 3], &[][..]),
        };
        let sns = self.advance_sns();
        let bhs = pdu::AsyncMessage { event, vendor_code: 0, lun, sns, parameters }.to_bhs();
        self.out.push(bhs, &data_in::sense_segment(sense));
    }

    /// Parses the next header or continues the current data segment. Returns false if more input is needed.
    fn step(&mut self) -> Result<bool, CloseReason> {
        if self.framer.in_segment() {
            self.consume_data();
            match self.framer.end_segment() {
                Some(good) => self.end_data(good)?,
                None => return Ok(false),
            }
        } else {
            match self.framer.next_head() {
                Ok(Some(head)) => self.handle_head(&head)?,
                Ok(None) => return Ok(false),
                Err(_) => return Err(CloseReason::HeaderDigest),
            }
        }
        Ok(true)
    }

    /// Moves the buffered part of the current data segment to its destination, `self.sink`.
    fn consume_data(&mut self) {
        match &mut self.sink {
            Sink::Drop => {}
            Sink::Gather => self.gathered.extend_from_slice(self.framer.take_data(usize::MAX)),
            Sink::Task(tag, store) => {
                let bytes = self.framer.take_data(*store as usize);
                data_out::transfer(&mut self.session, *tag).buf.extend_from_slice(bytes);
                *store -= bytes.len() as u32;
                if *store == 0 {
                    self.sink = Sink::Drop;
                }
            }
        }
        if self.sink == Sink::Drop {
            self.framer.take_data(usize::MAX);
        }
    }

    fn handle_head(&mut self, head: &Head) -> Result<(), CloseReason> {
        let bhs = &head.bhs;
        tracing::trace!(?bhs, "PDU");
        self.current_bhs = *bhs;
        self.current = Current::Ignored;
        self.sink = Sink::Drop;
        if self.phase == Phase::Login {
            self.handle_login(bhs)?;
        } else {
            let data = bhs.data_segment_length();
            if data > self.config.max_recv_data_segment_length {
                self.reject(RejectReason::InvalidPduField);
                return Err(CloseReason::DataSegmentTooLong(data));
            }
            if let Err(error) = self.handle_request(head)? {
                tracing::debug!(?bhs, %error, "PDU rejected");
                self.reject((&error).into());
            }
        }
        if !self.framer.in_segment() && self.wait == Wait::Nothing {
            self.end_data(true)?;
        }
        Ok(())
    }

    /// Dispatches a PDU in the full feature phase. The inner error causes a Reject; the outer error closes the
    /// connection.
    fn handle_request(&mut self, head: &Head) -> Result<Result<(), ProtocolError>, CloseReason> {
        let bhs = &head.bhs;
        let Some(opcode) = bhs.opcode().filter(|opcode| (*opcode as u8) < Opcode::NopIn as u8) else {
            return Ok(Err(ProtocolError::Opcode(bhs.0[field::OPCODE] & !IMMEDIATE)));
        };
        self.note_exp_stat_sn(Serial(bhs.u32_at(field::EXP_STAT_SN)));
        match opcode {
            Opcode::DataOut => return Ok(self.handle_data_out(bhs)),
            Opcode::SnackRequest => return Ok(Err(ProtocolError::Snack)),
            Opcode::LoginRequest => return Ok(Err(ProtocolError::LoginInFullFeaturePhase)),
            _ => {}
        }
        // All remaining request types carry a CmdSN.
        if !bhs.immediate() {
            match self.session.window.admit(Serial(bhs.u32_at(field::CMD_SN))) {
                Admission::InOrder => {}
                Admission::Ignore => return Ok(Ok(())),
                Admission::Gap if self.session.window.has_others() => {
                    self.park(head);
                    return Ok(Ok(()));
                }
                Admission::Gap => {
                    self.reject(RejectReason::ProtocolError);
                    return Err(CloseReason::CmdSnGap);
                }
            }
        }
        if opcode == Opcode::TaskManagementRequest && self.waits_for_commands(bhs) {
            self.park(head);
            return Ok(Ok(()));
        }
        if self.session_type == SessionType::Discovery
            && !matches!(opcode, Opcode::TextRequest | Opcode::LogoutRequest)
        {
            return Ok(Err(ProtocolError::DiscoverySession));
        }
        Ok(match opcode {
            Opcode::ScsiCommand => self.handle_command(head),
            Opcode::TaskManagementRequest => self.handle_tmf(bhs),
            Opcode::NopOut => self.handle_nop_out(bhs),
            Opcode::TextRequest => self.handle_text(bhs),
            Opcode::LogoutRequest => self.handle_logout(bhs),
            _ => unreachable!("{opcode:?} was dealt with above"),
        })
    }

    /// Holds back a request until all commands with a lower CmdSN have arrived on the session's other connections.
    fn park(&mut self, head: &Head) {
        self.session.window.park(CmdSnPosition::of(&head.bhs));
        self.wait = Wait::CmdSnOrder;
        self.parked = Some(head.clone());
    }

    /// Records the initiator's ExpStatSN. Ignores a value that goes backwards or acknowledges a status that was never
    /// sent (RFC 7143 4.2.2.2).
    fn note_exp_stat_sn(&mut self, exp_stat_sn: Serial) {
        if exp_stat_sn.is_after(self.exp_stat_sn) {
            self.acknowledgements.statuses_acknowledged(exp_stat_sn);
            if !exp_stat_sn.is_after(self.stat_sn) {
                self.exp_stat_sn = exp_stat_sn;
            }
        }
    }

    /// Finishes the current PDU once its data segment, if any, has been received.
    fn end_data(&mut self, digest_is_good: bool) -> Result<(), CloseReason> {
        self.sink = Sink::Drop;
        if !digest_is_good {
            tracing::debug!(bhs = ?self.current_bhs, "data digest error");
            self.reject((&ProtocolError::DataDigest).into());
        }
        if !self.deferred.is_empty() {
            self.send_deferred_responses();
        }
        match std::mem::replace(&mut self.current, Current::Ignored) {
            Current::Ignored | Current::Discarded(_) => {}
            Current::Command(tag) => self.end_immediate_data(tag, digest_is_good),
            Current::DataOut(tag, pdu) => self.end_data_out(tag, &pdu, digest_is_good),
            Current::Login(pdu) => self.end_login(pdu)?,
            // A PDU with a data digest error counts as not received (RFC 7143 7.8).
            _ if !digest_is_good => self.gathered.clear(),
            Current::NopOut(pdu) => self.end_nop_out(&pdu),
            Current::Text(pdu) => self.end_text(&pdu),
        }
        Ok(())
    }

    /// Answers the current PDU with a Reject.
    fn reject(&mut self, reason: RejectReason) {
        let sns = self.advance_sns();
        let bhs = pdu::Reject { reason, sns, data_sn: Serial(0) }.to_bhs();
        let rejected = self.current_bhs.0;
        self.diagnostics.reject(rejected[field::OPCODE] & !IMMEDIATE, reason);
        self.out.push(bhs, &rejected);
    }

    /// Returns the sequence numbers for a PDU that consumes a StatSN, and advances StatSN.
    fn advance_sns(&mut self) -> TargetSns {
        let sns = self.current_sns();
        self.stat_sn = self.stat_sn.next();
        sns
    }

    /// Returns the sequence numbers for a PDU that reports the next StatSN without consuming it.
    fn current_sns(&mut self) -> TargetSns {
        let (exp_cmd_sn, max_cmd_sn) = self.session.window.stamp();
        TargetSns { stat_sn: self.stat_sn, exp_cmd_sn, max_cmd_sn }
    }

    fn next_target_transfer_tag(&mut self) -> u32 {
        let tag = self.next_target_transfer_tag;
        let next = tag.wrapping_add(1);
        self.next_target_transfer_tag = if next == crate::bhs::RESERVED_TAG { 0 } else { next };
        tag
    }

    /// Sends a NOP-In with the new MaxCmdSN if the initiator is blocked on a closed window that has since opened.
    fn announce_window(&mut self) {
        if self.phase == Phase::FullFeature && self.session.window.must_announce() {
            self.send_nop_in(crate::bhs::RESERVED_TAG);
        }
    }

    fn close_for(&mut self, reason: CloseReason) {
        if self.phase == Phase::Closed {
            return;
        }
        tracing::debug!(%reason, "closing connection");
        if reason.notifies_initiator() {
            self.send_async(AsyncEvent::ConnectionDrop);
        }
        self.phase = Phase::Closed;
        self.wait = Wait::Nothing;
        self.current = Current::Ignored;
        self.sink = Sink::Drop;
        self.login = None;
        self.gathered = BytesMut::new();
        self.text = text::TextState::default();
        self.pending_requests.clear();
        self.drop_deferred_responses(|_| true);
        self.record_unanswered();
        self.timers.stop();
        if let Some(head) = self.parked.take() {
            self.session.window.unpark(CmdSnPosition::of(&head.bhs));
        }
        self.session.leave();
        for task in self.session.tasks.iter_mut() {
            if matches!(task.state, tasks::TaskState::Receiving(_)) {
                task.state = tasks::TaskState::Running;
            }
        }
        self.events.push_back(Event::Closed(reason));
    }
}
