//! A host's iSCSI driver. It logs in, sends queued requests as the command window permits, and resets LUs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use lus_load::iscsi::task::Command;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::depth::QueueDepths;
use crate::data_path::disk::BLOCK_BYTES;
use crate::data_path::log::End;
use crate::iscsi::pauses::{BUSY, INITIATOR, TASK_SET_FULL};
use crate::iscsi::session::{Initiator, Session, Submitted};
use crate::iscsi::terms::Terms;
use crate::pauses::Io;
use crate::site::{Kind, Machine, lba, payload};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
const READ_16: u8 = 0x88;
const WRITE_16: u8 = 0x8a;

/// Returns what an initiator offers by default.
fn offer(kind: Kind) -> Terms {
    let (first_burst, max_burst, receive_segment) = match kind {
        Kind::Qemu => (256 << 10, 256 << 10, 256 << 10),
        Kind::Windows => (64 << 10, 256 << 10, 64 << 10),
        _ => (256 << 10, 16_776_192, 256 << 10),
    };
    Terms {
        immediate_data: true,
        initial_r2t: false,
        first_burst,
        max_burst,
        send_segment: max_burst,
        receive_segment,
    }
}

struct Queued {
    /// `None` for a ping.
    io: Option<Io>,
    sent: oneshot::Sender<(Rc<Session>, Submitted)>,
}

/// The commands of one LUN in the current session.
#[derive(Default)]
struct Lun {
    in_flight: BTreeSet<u32>,
    /// The commands in flight that have timed out and wait for a reset.
    timed_out: BTreeSet<u32>,
    /// After a refusal, no command is sent until another one has ended.
    is_blocked: bool,
}

pub(super) struct Driver {
    machine: Rc<Machine>,
    session: RefCell<Option<Rc<Session>>>,
    /// By ticket.
    queue: RefCell<BTreeMap<u64, Queued>>,
    last_ticket: Cell<u64>,
    luns: Vec<RefCell<Lun>>,
    depths: RefCell<QueueDepths>,
    window_at_login: Cell<u32>,
    changed: Notify,
}

impl Driver {
    pub(super) fn new(machine: Rc<Machine>) -> Self {
        let (session, queue, last_ticket, window_at_login, changed) = Default::default();
        let luns = machine.plan.lus.clone().map(|_| RefCell::default()).collect();
        let depths = QueueDepths::new(machine.plan.kind, machine.plan.lus.len()).into();
        Self { machine, session, queue, last_ticket, luns, depths, window_at_login, changed }
    }

    pub(super) fn session(&self) -> Option<Rc<Session>> {
        self.session.borrow().clone().filter(|session| !session.has_ended())
    }

    pub(super) fn lun(&self, io: Io) -> usize {
        io.lu - self.machine.plan.lus.start
    }

    /// Returns a place at the end of the queue. A command keeps its place across logins.
    pub(super) fn ticket(&self) -> u64 {
        self.last_ticket.replace(self.last_ticket.get() + 1)
    }

    /// Waits until a command or a ping has been sent. Returns `None` for a ping whose session has ended.
    pub(super) async fn send(&self, ticket: u64, io: Option<Io>) -> Option<(Rc<Session>, Submitted)> {
        let (sent, receiver) = oneshot::channel();
        self.queue.borrow_mut().insert(ticket, Queued { io, sent });
        self.changed.notify_one();
        receiver.await.ok()
    }

    /// Records the end of a command.
    pub(super) fn finish(&self, io: Io, tag: u32, end: &End) {
        let mut lun = self.luns[self.lun(io)].borrow_mut();
        lun.in_flight.remove(&tag);
        lun.timed_out.remove(&tag);
        let is_refused = matches!(end, End::Failed(BUSY | TASK_SET_FULL, _));
        lun.is_blocked = is_refused && self.machine.plan.kind != Kind::Qemu && !lun.in_flight.is_empty();
        let (mut depths, now) = (self.depths.borrow_mut(), self.machine.site.now());
        match end {
            End::Good(_) => depths.note_success(self.lun(io), now),
            End::Failed(TASK_SET_FULL, _) => {
                depths.note_task_set_full(self.lun(io), lun.in_flight.len(), now)
            }
            _ => {}
        }
        self.changed.notify_one();
    }

    pub(super) fn has_commands_for(&self, io: Io) -> bool {
        !self.luns[self.lun(io)].borrow().in_flight.is_empty()
    }

    /// Describes the limit that keeps an idle host from sending as many commands as after its first login.
    pub(super) fn slowdown(&self) -> Option<String> {
        let (window, before) =
            (self.session().map_or(0, |it| it.numbering.window()), self.window_at_login.get());
        let reduced = (window < before).then(|| format!("a command window of {window} of {before}"));
        self.depths.borrow().slowdown().or(reduced)
    }

    /// Asks for a reset of a command's LU, which ends all commands of that LU.
    pub(super) fn request_reset(&self, io: Io, tag: u32) {
        self.luns[self.lun(io)].borrow_mut().timed_out.insert(tag);
        self.changed.notify_one();
    }

    pub(super) async fn run(self: Rc<Self>) {
        for login in (0..).take_while(|_| !self.machine.site.has_ended.get()) {
            let Some(session) = self.log_in(login).await else {
                sleep(LOGIN_RETRY_DELAY).await;
                continue;
            };
            self.session.replace(Some(session.clone()));
            self.serve(&session).await;
            self.queue.borrow_mut().retain(|_, queued| queued.io.is_some());
        }
    }

    async fn log_in(&self, login: u32) -> Option<Rc<Session>> {
        let (plan, cluster) = (&self.machine.plan, &self.machine.site.cluster);
        let is_qemu = plan.kind == Kind::Qemu;
        let socket = cluster.connect(cluster.portal(plan.daemon), Default::default(), None);
        let initiator = Initiator { acknowledges_early: is_qemu, ..INITIATOR };
        let session = Session::start(plan.index as u64, cluster.sim.clone(), initiator, socket);
        session.terms.set(offer(plan.kind));
        // libiscsi draws a new ISID for each login.
        let isid = if is_qemu { login } else { 0 };
        if timeout(LOGIN_TIMEOUT, session.log_in(plan.index, isid, 1)).await != Ok(true) {
            self.machine.count("failed logins");
            session.close();
            return None;
        }
        self.machine.count("logins");
        self.window_at_login.update(|before| before.max(session.numbering.window()));
        self.machine.observe("window at login", session.numbering.window() as usize);
        self.machine.observe("first burst", session.terms.get().first_burst);
        Some(session)
    }

    async fn serve(&self, session: &Rc<Session>) {
        while !session.has_ended() {
            let failed = self.luns.iter().position(|lun| !lun.borrow().timed_out.is_empty());
            // Before a reset, Linux stops the whole session until each command has ended or timed out.
            let is_active = |lun: &RefCell<Lun>| lun.borrow().in_flight.len() > lun.borrow().timed_out.len();
            let is_stopped = failed.is_some()
                && self.machine.plan.kind != Kind::Windows
                && self.luns.iter().any(is_active);
            self.machine.set_stopped(is_stopped);
            match failed {
                Some(_) if is_stopped => {}
                Some(lun) => {
                    self.reset(session, lun).await;
                    continue;
                }
                None => self.dispatch(session),
            }
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = session.unblocked.notified() => {}
            }
        }
    }

    async fn reset(&self, session: &Session, lun: usize) {
        self.machine.count("resets");
        if timeout(RESET_TIMEOUT, session.reset(Some(lun))).await != Ok(true) {
            self.machine.count("failed resets");
            session.close();
        }
        self.luns[lun].take().in_flight.into_iter().for_each(|tag| session.forget(tag));
    }

    fn dispatch(&self, session: &Rc<Session>) {
        let mut queue = self.queue.borrow_mut();
        let may_go = |_: &u64, queued: &mut Queued| {
            queued.io.is_none_or(|io| {
                let lun = self.luns[self.lun(io)].borrow();
                !lun.is_blocked && lun.in_flight.len() < self.depths.borrow().of(self.lun(io))
            })
        };
        for (_, Queued { io, sent }) in queue.extract_if(.., may_go).take(session.numbering.window() as usize)
        {
            let submitted = io.map_or_else(|| session.submit_ping(), |io| self.submit(session, io));
            let _ = sent.send((session.clone(), submitted));
        }
    }

    fn submit(&self, session: &Session, io: Io) -> Submitted {
        let (opcode, data, read_bytes) = match io.number {
            Some(number) => (WRITE_16, payload(number, io.bytes), 0),
            None => (READ_16, Bytes::new(), io.bytes),
        };
        let cdb = Command::transfer(opcode, lba(io), (io.bytes / BLOCK_BYTES) as u32).cdb;
        let submitted = session.submit(self.lun(io), &cdb, false, data, read_bytes);
        self.luns[self.lun(io)].borrow_mut().in_flight.insert(submitted.tag);
        submitted
    }
}
