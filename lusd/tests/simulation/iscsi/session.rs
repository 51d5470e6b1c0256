//! A host's end of an iSCSI session, or of one of its connections. It also checks the target's PDUs against RFC 7143.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lusd_tcp::stream::SimulatedStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use super::cluster::{TARGET, host_name};
use super::network::Socket;
use super::numbering::Numbering;
use super::pdu::{FINAL, NO_TAG, Pdu, field, opcode};
use crate::sim::{Sim, report};

/// The most data that a host sends in one PDU.
const SEGMENT_BYTES: usize = 2048;
/// FirstBurstLength and MaxBurstLength.
const BURST_BYTES: usize = 4096;

/// The behaviour of a host's initiator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Initiator {
    /// Reads its socket only while it waits for a response.
    pub(super) is_synchronous: bool,
    pub(super) answers_pings: bool,
    /// Acknowledges the StatSN of an R2T, although that status has not been sent yet. libiscsi does so.
    pub(super) acknowledges_early: bool,
    pub(super) immediate_data: bool,
    pub(super) initial_r2t: bool,
}

/// A request that waits for its response.
struct Task {
    data: Bytes,
    sent_bytes: usize,
    /// When the last unsolicited byte reaches the target.
    unsolicited_end: Instant,
    received: BytesMut,
    response: oneshot::Sender<Response>,
}

/// The PDU that ends a task, and the task's Data-In.
pub(super) type Response = (Pdu, Bytes);

/// A command that has been sent.
pub(super) struct Submitted {
    pub(super) tag: u32,
    /// When its header reaches the target.
    pub(super) arrival: Instant,
    /// Fails if the session ends, or the host forgets the command.
    pub(super) response: oneshot::Receiver<Response>,
}

pub(super) struct Session {
    pub(super) id: u64,
    sim: Arc<Sim>,
    initiator: Initiator,
    socket: Socket,
    pub(super) numbering: Rc<Numbering>,
    exp_stat_sn: Cell<u32>,
    /// When the target sent the newest status that the host has read.
    pub(super) last_status: Cell<Duration>,
    tasks: RefCell<BTreeMap<u32, Task>>,
    paused_until: Cell<Instant>,
    withholds_until: Cell<Instant>,
    has_ended: Cell<bool>,
    changed: Notify,
}

impl Session {
    pub(super) fn start(id: u64, sim: Arc<Sim>, initiator: Initiator, socket: Socket) -> Rc<Self> {
        Self::start_with(id, sim, initiator, socket, Rc::default())
    }

    /// Starts a second connection of this session.
    pub(super) fn add_connection(&self, id: u64, socket: Socket) -> Rc<Self> {
        Self::start_with(id, self.sim.clone(), self.initiator, socket, self.numbering.clone())
    }

    fn start_with(
        id: u64,
        sim: Arc<Sim>,
        initiator: Initiator,
        socket: Socket,
        numbering: Rc<Numbering>,
    ) -> Rc<Self> {
        let session = Rc::new(Self {
            id,
            sim,
            initiator,
            socket,
            numbering,
            exp_stat_sn: Cell::new(0),
            last_status: Cell::default(),
            tasks: RefCell::default(),
            paused_until: Instant::now().into(),
            withholds_until: Instant::now().into(),
            has_ended: Cell::new(false),
            changed: Notify::new(),
        });
        tokio::task::spawn_local(session.clone().read());
        session
    }

    /// Returns true if the login succeeds. The session may then have that many `connections`.
    pub(super) async fn log_in(&self, host: usize, isid: u32, connections: usize) -> bool {
        const TO_FULL_FEATURE_PHASE: u8 = 0x87;
        let word = |value| if value { "Yes" } else { "No" };
        let mut keys =
            format!("InitiatorName={}\0TargetName={TARGET}\0SessionType=Normal\0", host_name(host));
        let tsih = self.numbering.tsih.get();
        if tsih == 0 {
            keys += &format!(
                "ImmediateData={}\0InitialR2T={}\0FirstBurstLength={BURST_BYTES}\0MaxBurstLength={BURST_BYTES}\0\
                 MaxConnections={connections}\0",
                word(self.initiator.immediate_data),
                word(self.initiator.initial_r2t),
            );
        }
        let request = Pdu::new(opcode::LOGIN, TO_FULL_FEATURE_PHASE, 0, keys.into()).with(field::ISID, isid);
        let request = request.with(field::TSIH, tsih).with(field::CID, u32::from(tsih != 0) << 16);
        let Some(response) = self.request(request).await else { return false };
        self.numbering.tsih.set(response.get(field::TSIH));
        response.get(field::LOGIN_STATUS) == 0
    }

    /// Sends a command with its unsolicited data.
    pub(super) fn submit(
        &self,
        lun: usize,
        cdb: &[u8],
        is_ordered: bool,
        data: Bytes,
        read_bytes: usize,
    ) -> Submitted {
        const READ: u8 = 0x40;
        const WRITE: u8 = 0x20;
        const SIMPLE: u8 = 1;
        const ORDERED: u8 = 2;
        let tag = self.numbering.cmd_sn.get();
        let immediate = if self.initiator.immediate_data { data.len().min(SEGMENT_BYTES) } else { 0 };
        let unsolicited = if self.initiator.initial_r2t { immediate } else { data.len().min(BURST_BYTES) };
        let direction = if data.is_empty() { READ } else { WRITE };
        let attribute = if is_ordered { ORDERED } else { SIMPLE };
        let flags = direction | attribute | if unsolicited == immediate { FINAL } else { 0 };
        let mut command = Pdu::new(opcode::COMMAND, flags, tag, data.slice(..immediate)).with_lun(lun);
        command.header[field::CDB..][..cdb.len()].copy_from_slice(cdb);
        let arrival = self.socket.next_arrival();
        let end = self.send(command.with(field::TRANSFER_LENGTH, (data.len() + read_bytes) as u32));
        self.numbering.cmd_sn.set(tag + 1);
        let end = self.send_data(tag, NO_TAG, &data, immediate..unsolicited).unwrap_or(end);
        Submitted { tag, arrival, response: self.expect(tag, data, unsolicited, end) }
    }

    /// Sends ABORT TASK. Returns true if the target says that the task is gone.
    pub(super) async fn abort(&self, task: u32) -> bool {
        const ABORT_TASK: u8 = 1;
        const COMPLETE_OR_NO_SUCH_TASK: [u8; 2] = [0, 1];
        let tag = task | 1 << 30;
        let request = Pdu::new(opcode::TASK_MANAGEMENT, FINAL | ABORT_TASK, tag, Bytes::new());
        let response = self.request(request.with(field::REFERENCED_TAG, task).with(field::REF_CMD_SN, task));
        response.await.is_some_and(|pdu| COMPLETE_OR_NO_SUCH_TASK.contains(&pdu.header[2]))
    }

    /// Sends LOGICAL UNIT RESET, or TARGET WARM RESET if there is no `lun`. Returns true if the function completes.
    pub(super) async fn reset(&self, lun: Option<usize>) -> bool {
        const LOGICAL_UNIT_RESET: u8 = 5;
        const TARGET_WARM_RESET: u8 = 6;
        let function = if lun.is_some() { LOGICAL_UNIT_RESET } else { TARGET_WARM_RESET };
        let request =
            Pdu::new(opcode::TASK_MANAGEMENT, FINAL | function, self.numbering.immediate_tag(), Bytes::new());
        let request = request.with_lun(lun.unwrap_or(0)).with(field::REFERENCED_TAG, NO_TAG);
        self.request(request).await.is_some_and(|pdu| pdu.header[2] == 0)
    }

    /// Waits for the answer to a NOP-Out, which shows the target's ExpCmdSN and MaxCmdSN.
    pub(super) async fn ping(&self) {
        if !self.has_ended() {
            let ping = Pdu::new(opcode::NOP_OUT, FINAL, self.numbering.immediate_tag(), Bytes::new());
            self.request(ping.with(field::TRANSFER_TAG, NO_TAG)).await;
        }
    }

    /// Sends a PDU that is not a command. Returns its response, unless the session ends.
    async fn request(&self, request: Pdu) -> Option<Pdu> {
        let (tag, arrival) = (request.get(field::TASK_TAG), self.send(request));
        self.expect(tag, Bytes::new(), 0, arrival).await.ok().map(|(response, _)| response)
    }

    /// Ignores all further PDUs for a task.
    pub(super) fn forget(&self, task: u32) {
        self.tasks.borrow_mut().remove(&task);
    }

    /// Stops waiting for all responses.
    pub(super) fn forget_all(&self) {
        self.tasks.take();
    }

    /// Answers no R2T for a while.
    pub(super) fn withhold_data(&self, time: Duration) {
        self.sim.note(|| format!("session {} withholds Data-Out for {time:?}", self.id));
        self.withholds_until.set(Instant::now() + time);
    }

    /// Reads nothing for a while.
    pub(super) fn pause(&self, time: Duration) {
        self.sim.note(|| format!("session {} pauses for {time:?}", self.id));
        self.paused_until.set(Instant::now() + time);
    }

    /// Ends the session without telling the target. The bytes that were sent still arrive.
    pub(super) fn die(&self) {
        self.sim.note(|| format!("session {} ends", self.id));
        self.has_ended.set(true);
        self.tasks.take();
    }

    pub(super) fn close(&self) {
        self.socket.shutdown_write();
        self.die();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    fn expect(
        &self,
        tag: u32,
        data: Bytes,
        sent_bytes: usize,
        unsolicited_end: Instant,
    ) -> oneshot::Receiver<Response> {
        let (response, receiver) = oneshot::channel();
        let task = Task { data, sent_bytes, unsolicited_end, received: BytesMut::new(), response };
        self.tasks.borrow_mut().insert(tag, task);
        self.changed.notify_one();
        receiver
    }

    /// Sends a PDU with the current sequence numbers, and returns when it will have arrived.
    fn send(&self, pdu: Pdu) -> Instant {
        assert!(!self.has_ended(), "a host must not use a session that it has given up");
        let cmd_sn = if pdu.header[0] == opcode::DATA_OUT { 0 } else { self.numbering.cmd_sn.get() };
        let pdu = pdu.with(field::CMD_SN, cmd_sn).with(field::EXP_STAT_SN, self.exp_stat_sn.get());
        let arrival = self.socket.send(pdu.encode());
        self.note("sends", &pdu, arrival - Instant::now());
        arrival
    }

    fn note(&self, verb: &str, pdu: &Pdu, transit: Duration) {
        let (id, start, tag) = (self.id, &pdu.header[..4], pdu.get(field::TASK_TAG));
        self.sim
            .note(|| format!("    session {id} {verb} {start:02x?}, tag {tag:x}, {transit:?} in transit"));
    }

    fn send_data(&self, tag: u32, transfer_tag: u32, data: &Bytes, range: Range<usize>) -> Option<Instant> {
        let mut arrival = None;
        for (data_sn, start) in (0..).zip(range.clone().step_by(SEGMENT_BYTES)) {
            let end = range.end.min(start + SEGMENT_BYTES);
            let pdu = Pdu::new(
                opcode::DATA_OUT,
                if end == range.end { FINAL } else { 0 },
                tag,
                data.slice(start..end),
            );
            let pdu = pdu.with(field::TRANSFER_TAG, transfer_tag).with(field::DATA_SN, data_sn);
            arrival = Some(self.send(pdu.with(field::BUFFER_OFFSET, start as u32)));
        }
        arrival
    }

    /// Handles the target's PDUs. Never returns, because dropping a dead host's socket would send a FIN.
    async fn read(self: Rc<Self>) {
        let (mut input, mut sent) = (BytesMut::new(), Instant::now());
        loop {
            if self.has_ended() || self.initiator.is_synchronous && self.tasks.borrow().is_empty() {
                self.changed.notified().await;
            } else if self.paused_until.get() > Instant::now() {
                sleep_until(self.paused_until.get()).await;
            } else if let Some(pdu) = Pdu::decode(&mut input) {
                self.handle(pdu, sent);
            } else if let Some((bytes, at)) = self.socket.receive(usize::MAX) {
                input.extend_from_slice(&bytes);
                sent = at;
                if bytes.is_empty() {
                    self.sim.note(|| format!("session {} is closed by the target", self.id));
                    self.close();
                }
            } else {
                poll_fn(|cx| self.socket.poll_readable(cx)).await;
            }
        }
    }

    /// Handles a PDU that the target sent at `sent`.
    fn handle(self: &Rc<Self>, pdu: Pdu, sent: Instant) {
        const HAS_STATUS: u8 = 1;
        self.note("gets", &pdu, sent.elapsed());
        let transfer_tag = pdu.get(field::TRANSFER_TAG);
        self.numbering.update(&pdu, self.sim.now() - sent.elapsed());
        match pdu.header[0] {
            opcode::NOP_IN if pdu.get(field::TASK_TAG) != NO_TAG => self.complete(pdu, sent),
            opcode::NOP_IN if transfer_tag == NO_TAG || !self.initiator.answers_pings => {}
            opcode::NOP_IN => {
                let reply = Pdu::new(opcode::NOP_OUT, FINAL, NO_TAG, Bytes::new());
                self.send(reply.with(field::TRANSFER_TAG, transfer_tag));
            }
            opcode::R2T if self.withholds_until.get() > Instant::now() => {
                let session = self.clone();
                tokio::task::spawn_local(async move {
                    sleep_until(session.withholds_until.get()).await;
                    session.answer_r2t(&pdu);
                });
            }
            opcode::R2T => self.answer_r2t(&pdu),
            opcode::DATA_IN => {
                if let Some(task) = self.tasks.borrow_mut().get_mut(&pdu.get(field::TASK_TAG)) {
                    task.received.extend_from_slice(&pdu.data);
                }
                if pdu.header[1] & HAS_STATUS != 0 {
                    self.complete(pdu, sent);
                }
            }
            opcode::RESPONSE
            | opcode::TASK_MANAGEMENT_RESPONSE
            | opcode::LOGIN_RESPONSE
            | opcode::ASYNC_MESSAGE => self.complete(pdu, sent),
            _ => report!(self.sim, Protocol, "session {}: unexpected PDU {:02x?}", self.id, pdu.header),
        }
    }

    fn answer_r2t(&self, r2t: &Pdu) {
        let (tag, mut tasks) = (r2t.get(field::TASK_TAG), self.tasks.borrow_mut());
        let Some(task) = tasks.get_mut(&tag) else { return };
        if self.initiator.acknowledges_early {
            self.exp_stat_sn.set(r2t.get(field::STAT_SN).wrapping_add(1));
        }
        let start = r2t.get(field::BUFFER_OFFSET) as usize;
        if start != task.sent_bytes {
            report!(
                self.sim,
                Protocol,
                "session {}: R2T for offset {start} after {} bytes",
                self.id,
                task.sent_bytes
            );
        }
        task.sent_bytes = start + r2t.get(field::DESIRED_LENGTH) as usize;
        self.send_data(tag, r2t.get(field::TRANSFER_TAG), &task.data, start..task.sent_bytes);
    }

    fn complete(&self, pdu: Pdu, sent: Instant) {
        self.last_status.set(self.sim.now() - sent.elapsed());
        self.exp_stat_sn.set(pdu.get(field::STAT_SN).wrapping_add(1));
        let Some(task) = self.tasks.borrow_mut().remove(&pdu.get(field::TASK_TAG)) else { return };
        if sent < task.unsolicited_end {
            report!(
                self.sim,
                Protocol,
                "session {}: response before the end of the unsolicited data",
                self.id
            );
        }
        let _ = task.response.send((pdu, task.received.freeze()));
    }
}
