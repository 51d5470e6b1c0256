//! A host's end of an iSCSI session, or of one of its connections. The protocol is that of `lus-load`, which checks
//! the target's PDUs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::{Bytes, BytesMut};
use lus_load::iscsi::pdu::{NO_TAG, Pdu, field, op, wire_lun};
use lus_load::iscsi::request::{self, TO_FULL_FEATURE_PHASE, tmf};
use lus_load::iscsi::task::{Command, ORDERED, READ, SIMPLE, Task, requested};
use lusd_tcp::stream::SimulatedStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use super::cluster::{TARGET, host_name};
use super::network::Socket;
use super::numbering::Numbering;
use super::terms::Terms;
use crate::data_path::log::End;
use crate::sim::{Sim, report};

/// The most data that a host sends in one PDU, unless it makes its own offer.
const SEGMENT_BYTES: usize = 2048;
/// The FirstBurstLength and MaxBurstLength that such a host offers.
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
struct Pending {
    task: Task,
    sent_bytes: usize,
    /// When the last unsolicited byte reaches the target.
    unsolicited_end: Instant,
    response: oneshot::Sender<Response>,
}

/// The PDU that ends a task, and the task's Data-In.
pub(super) type Response = (Pdu, Bytes);

pub(super) fn decode((status, data): Response) -> End {
    const UNIT_ATTENTION: u8 = 6;
    // The sense data has the fixed format, and follows its length.
    let sense = [4, 14, 15].map(|at| status.data.get(at).copied().unwrap_or(0));
    match (status.header[3], sense) {
        (0, _) => End::Good(data),
        (2, [UNIT_ATTENTION, asc, ascq]) => End::UnitAttention(asc, ascq),
        (0x18, _) => End::Conflict,
        (0x40, _) => End::TaskAborted,
        (status, sense) => End::Failed(status, sense),
    }
}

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
    /// The host's offer, and after the login the result of the negotiation.
    pub(super) terms: Cell<Terms>,
    /// Signals that a closed command window has opened, or that the session has ended.
    pub(super) unblocked: Notify,
    socket: Socket,
    pub(super) numbering: Rc<Numbering>,
    /// The StatSN of the next status. `exp_stat_sn` is ahead of it after an early acknowledgement.
    next_stat_sn: Cell<Option<u32>>,
    exp_stat_sn: Cell<u32>,
    /// When the target sent the newest status that the host has read.
    pub(super) last_status: Cell<Duration>,
    tasks: RefCell<BTreeMap<u32, Pending>>,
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
        let added = Self::start_with(id, self.sim.clone(), self.initiator, socket, self.numbering.clone());
        added.terms.set(self.terms.get());
        added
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
            terms: Cell::new(Terms {
                immediate_data: initiator.immediate_data,
                initial_r2t: initiator.initial_r2t,
                first_burst: BURST_BYTES,
                max_burst: BURST_BYTES,
                send_segment: SEGMENT_BYTES,
                receive_segment: 8192,
            }),
            unblocked: Notify::new(),
            socket,
            numbering,
            next_stat_sn: Cell::new(None),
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
        let mut keys =
            format!("InitiatorName={}\0TargetName={TARGET}\0SessionType=Normal\0", host_name(host));
        let tsih = self.numbering.tsih.get();
        if tsih == 0 {
            keys += &format!("{}MaxConnections={connections}\0", self.terms.get().keys());
        }
        let [a, b, c, d] = isid.to_be_bytes();
        let request =
            request::login(TO_FULL_FEATURE_PHASE, [a, b, c, d, 0, 0], tsih, (tsih != 0).into(), &keys);
        let Some(response) = self.request(request).await else { return false };
        self.terms.update(|offer| offer.negotiate(&response));
        self.numbering.tsih.set(response.tsih());
        response.u32_at(field::LOGIN_STATUS) == 0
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
        let (tag, terms) = (self.numbering.cmd_sn.get(), self.terms.get());
        let burst = data.len().min(terms.first_burst);
        let immediate = if terms.immediate_data { burst.min(terms.send_segment) } else { 0 };
        let unsolicited = if terms.initial_r2t { immediate } else { burst };
        let flags = if is_ordered { ORDERED } else { SIMPLE } | if data.is_empty() { READ } else { 0 };
        let (lun, read_len) = (wire_lun(lun as u16), read_bytes as u32);
        let command = Command { lun, read_len, write_data: data, keeps_data: true, ..Command::new(cdb) };
        let (task, arrival) = (Task::new(tag, command), self.socket.next_arrival());
        let end = self.send(task.request(flags, &(immediate..unsolicited)));
        self.numbering.cmd_sn.set(tag + 1);
        let end = self.send_data(&task, NO_TAG, immediate..unsolicited).unwrap_or(end);
        Submitted { tag, arrival, response: self.expect(tag, task, unsolicited, end) }
    }

    /// Sends ABORT TASK. Returns true if the target says that the task is gone.
    pub(super) async fn abort(&self, lun: usize, task: u32) -> bool {
        const COMPLETE_OR_NO_SUCH_TASK: [u8; 2] = [0, 1];
        let response =
            self.request(request::task_management(task | 1 << 30, tmf::ABORT_TASK, lun as u16, task, task));
        response.await.is_some_and(|pdu| COMPLETE_OR_NO_SUCH_TASK.contains(&pdu.header[2]))
    }

    /// Sends LOGICAL UNIT RESET, or TARGET WARM RESET if there is no `lun`. Returns true if the function completes.
    pub(super) async fn reset(&self, lun: Option<usize>) -> bool {
        let function = if lun.is_some() { tmf::LOGICAL_UNIT_RESET } else { tmf::TARGET_WARM_RESET };
        let tag = self.numbering.immediate_tag();
        let request = request::task_management(tag, function, lun.unwrap_or(0) as u16, NO_TAG, 0);
        self.request(request).await.is_some_and(|pdu| pdu.header[2] == 0)
    }

    /// Waits for the answer to a NOP-Out, which shows the target's ExpCmdSN and MaxCmdSN.
    pub(super) async fn ping(&self) {
        if !self.has_ended() {
            self.request(request::ping(self.numbering.immediate_tag())).await;
        }
    }

    /// Sends a NOP-Out that takes a place in the command window, as libiscsi does.
    pub(super) fn submit_ping(&self) -> Submitted {
        const NOP_OUT_NOT_IMMEDIATE: u8 = 0;
        let tag = self.numbering.cmd_sn.get();
        let arrival = self.send(request::ping(tag).put(0, &[NOP_OUT_NOT_IMMEDIATE]));
        self.numbering.cmd_sn.set(tag + 1);
        Submitted { tag, arrival, response: self.expect(tag, Task::new(tag, Command::new(&[])), 0, arrival) }
    }

    /// Sends a PDU that is not a command. Returns its response, unless the session ends.
    async fn request(&self, request: Pdu) -> Option<Pdu> {
        let (tag, arrival) = (request.tag(), self.send(request));
        let task = Task::new(tag, Command::new(&[]));
        self.expect(tag, task, 0, arrival).await.ok().map(|(response, _)| response)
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
        self.unblocked.notify_one();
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
        task: Task,
        sent_bytes: usize,
        unsolicited_end: Instant,
    ) -> oneshot::Receiver<Response> {
        let (response, receiver) = oneshot::channel();
        self.tasks.borrow_mut().insert(tag, Pending { task, sent_bytes, unsolicited_end, response });
        self.changed.notify_one();
        receiver
    }

    /// Sends a PDU with the current sequence numbers, and returns when it will have arrived.
    fn send(&self, pdu: Pdu) -> Instant {
        assert!(!self.has_ended(), "a host must not use a session that it has given up");
        let pdu = pdu.numbered(self.numbering.cmd_sn.get(), self.exp_stat_sn.get());
        let arrival = if pdu.data.len() > SEGMENT_BYTES {
            // Large data is not copied. It consists of blocks, and so needs no padding.
            const DATA_SEGMENT_LENGTH: usize = 4;
            let header = pdu.clone().put_u32(DATA_SEGMENT_LENGTH, pdu.data.len() as u32).header;
            self.socket.send(Bytes::copy_from_slice(&header));
            self.socket.send(pdu.data.clone())
        } else {
            self.socket.send(pdu.encode().into())
        };
        self.note("sends", &pdu, arrival - Instant::now());
        arrival
    }

    fn note(&self, verb: &str, pdu: &Pdu, transit: Duration) {
        let (id, start, tag) = (self.id, &pdu.header[..4], pdu.tag());
        self.sim
            .note(|| format!("    session {id} {verb} {start:02x?}, tag {tag:x}, {transit:?} in transit"));
    }

    /// Sends one sequence of Data-Out PDUs, and returns when it will have arrived.
    fn send_data(&self, task: &Task, transfer_tag: u32, range: Range<usize>) -> Option<Instant> {
        task.data_out(transfer_tag, range, self.terms.get().send_segment).map(|pdu| self.send(pdu)).last()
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
                self.report(self.handle(pdu, sent));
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

    fn report(&self, checked: anyhow::Result<()>) {
        if let Err(violation) = checked {
            report!(self.sim, Protocol, "session {}: {violation}", self.id);
        }
    }

    /// Handles a PDU that the target sent at `sent`.
    fn handle(self: &Rc<Self>, pdu: Pdu, sent: Instant) -> anyhow::Result<()> {
        self.note("gets", &pdu, sent.elapsed());
        let was_closed = self.numbering.window() == 0;
        self.numbering.update(&pdu, self.sim.now() - sent.elapsed());
        if was_closed && self.numbering.window() > 0 {
            self.unblocked.notify_one();
        }
        match pdu.header[0] {
            op::NOP_IN if pdu.is_ping() && self.initiator.answers_pings => {
                self.send(request::ping_reply(&pdu));
            }
            op::R2T if self.withholds_until.get() > Instant::now() => {
                let (session, r2t) = (self.clone(), pdu.clone());
                tokio::task::spawn_local(async move {
                    sleep_until(session.withholds_until.get()).await;
                    session.report(session.answer_r2t(&r2t));
                });
            }
            op::R2T => self.answer_r2t(&pdu)?,
            op::DATA_IN => {
                if let Some(pending) = self.tasks.borrow_mut().get_mut(&pdu.tag()) {
                    pending.task.handle_data_in(&pdu)?;
                }
            }
            op::NOP_IN
            | op::SCSI_RESPONSE
            | op::TASK_MANAGEMENT_RESPONSE
            | op::LOGIN_RESPONSE
            | op::ASYNC_MESSAGE => {}
            _ => bail!("unexpected PDU {:02x?}", pdu.header),
        }
        if pdu.has_status() { self.complete(pdu, sent) } else { Ok(()) }
    }

    fn answer_r2t(&self, r2t: &Pdu) -> anyhow::Result<()> {
        let mut tasks = self.tasks.borrow_mut();
        let Some(Pending { task, sent_bytes, .. }) = tasks.get_mut(&r2t.tag()) else { return Ok(()) };
        if self.initiator.acknowledges_early {
            self.exp_stat_sn.set(r2t.u32_at(field::STAT_SN).wrapping_add(1));
        }
        task.handle_r2t(r2t, self.terms.get().max_burst as u32)?;
        let range = requested(r2t);
        ensure!(range.start == *sent_bytes, "R2T for offset {} after {sent_bytes} bytes", range.start);
        *sent_bytes = range.end;
        self.send_data(task, r2t.u32_at(field::TRANSFER_TAG), range);
        Ok(())
    }

    fn complete(&self, pdu: Pdu, sent: Instant) -> anyhow::Result<()> {
        self.last_status.set(self.sim.now() - sent.elapsed());
        let next = pdu.next_stat_sn(self.next_stat_sn.get())?;
        self.next_stat_sn.set(Some(next));
        self.exp_stat_sn.set(next);
        let Some(pending) = self.tasks.borrow_mut().remove(&pdu.tag()) else { return Ok(()) };
        let _ = pending.response.send((pdu, pending.task.data.into()));
        ensure!(sent >= pending.unsolicited_end, "response before the end of the unsolicited data");
        Ok(())
    }
}
