//! The task layer's view of an NVMe controller: its identity, and the pings that show that its host still uses it.
//!
//! A host abandons all commands of a controller at once, and answers no ping on that controller afterwards. An answer
//! therefore proves that no command had been abandoned when the ping was sent. See
//! doc/internals/stale-writes.md.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use lusd_block::stale::is_older;
use lusd_block::stale::limits::PING_INTERVAL;
use lusd_common::clock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::profile::Profile;

/// First byte of the ISID of an I/O queue. RFC 7143 11.12.5 reserves this type, so no iSCSI host uses it.
const QUEUE_ISID_TYPE: u8 = 0xc1;

/// Returns the ISID under which an I/O queue is registered and forwarded.
pub fn queue_isid(controller_id: u16, queue_id: u16) -> [u8; 6] {
    let (controller, queue) = (controller_id.to_be_bytes(), queue_id.to_be_bytes());
    [QUEUE_ISID_TYPE, 0, controller[0], controller[1], queue[0], queue[1]]
}

/// Identifies a controller and its host to the owner of an LU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControllerKey {
    /// A random ID. Unlike the controller ID that the host sees, it is never reused.
    pub instance: Uuid,
    /// The Host Identifier, which is the registrant of reservations.
    pub host_id: [u8; 16],
}

/// The source of a connection's commands.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A SCSI initiator, connected to this daemon or to a peer.
    Scsi,
    /// An I/O queue of one of this daemon's NVMe controllers.
    Controller(Arc<Controller>),
    /// An I/O queue of a peer's NVMe controller.
    PeerController(ControllerKey),
}

impl Origin {
    #[inline]
    pub(crate) fn profile(&self) -> &'static Profile {
        if let Self::Scsi = self { &Profile::ISCSI } else { &Profile::NVME }
    }

    /// Returns the controller, if it belongs to this daemon.
    #[inline]
    pub(crate) fn controller(&self) -> Option<&Arc<Controller>> {
        if let Self::Controller(controller) = self { Some(controller) } else { None }
    }

    pub(crate) fn key(&self) -> Option<ControllerKey> {
        match self {
            Self::Scsi => None,
            Self::Controller(controller) => Some(controller.key),
            Self::PeerController(key) => Some(*key),
        }
    }
}

/// Pings are numbered from 1, and at most one is in flight.
#[derive(Debug, Default)]
struct Pings {
    wanted: u64,
    sent: u64,
    answered: u64,
    /// When the ping in flight was sent.
    sent_at: Option<Instant>,
    /// The start of the wait for the next wanted answer.
    waiting_since: Option<Instant>,
}

/// The state that the queues of one NVMe controller share with the task layer.
#[derive(Debug)]
pub struct Controller {
    key: ControllerKey,
    created: Instant,
    /// When the last answered ping was sent, in microseconds after `created`.
    confirmed: AtomicU64,
    /// True from a write with an aging proof until the next answer.
    is_aging: AtomicBool,
    has_ended: AtomicBool,
    pings: Mutex<Pings>,
    on_answer: Notify,
    admin: Arc<Notify>,
}

impl Controller {
    /// Creates a controller that notifies `admin` whenever it wants a ping.
    pub fn new(host_id: [u8; 16], admin: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self {
            key: ControllerKey { instance: Uuid::new_v4(), host_id },
            created: clock::now(),
            confirmed: AtomicU64::new(0),
            is_aging: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            pings: Mutex::default(),
            on_answer: Notify::new(),
            admin,
        })
    }

    /// Returns the controller's identity.
    pub fn key(&self) -> ControllerKey {
        self.key
    }

    /// Returns true if the front end should send a ping as soon as it can. Unless the host `accepts_pings`, it gets only
    /// those that a write waits for. The others merely keep its writes from becoming late.
    pub fn wants_ping(&self, accepts_pings: bool) -> bool {
        let pings = self.pings.lock();
        pings.sent_at.is_none() && (pings.wanted > pings.sent || accepts_pings && self.is_aging.load(SeqCst))
    }

    /// Records a ping, wanted or not. The call must precede the ping's transmission.
    pub fn ping_sent(&self) {
        let mut pings = self.pings.lock();
        if pings.sent_at.is_none() {
            pings.sent += 1;
            pings.sent_at = Some(clock::now());
        }
    }

    /// Records the answer to the ping in flight, if there is one.
    pub fn ping_answered(&self) {
        let mut pings = self.pings.lock();
        let Some(sent_at) = pings.sent_at.take() else { return };
        pings.answered = pings.sent;
        self.confirmed.store(sent_at.saturating_duration_since(self.created).as_micros() as u64, SeqCst);
        let wants_more = pings.wanted > pings.sent;
        pings.waiting_since = wants_more.then(clock::now);
        self.is_aging.store(false, SeqCst);
        drop(pings);
        if wants_more {
            self.admin.notify_one();
        }
        self.on_answer.notify_waiters();
    }

    /// Returns how long a wanted ping has been without an answer.
    pub fn unanswered_for(&self) -> Option<Duration> {
        self.pings.lock().waiting_since.map(clock::since)
    }

    /// Stops all queues from starting or forwarding further writes.
    pub fn end(&self) {
        self.has_ended.store(true, SeqCst);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(SeqCst)
    }

    /// Returns the proven time for a change: when the last answered ping was sent, or else the answer to Connect.
    pub(crate) fn proven(&self, now: Instant) -> Instant {
        let proven = self.created + Duration::from_micros(self.confirmed.load(SeqCst));
        if is_older(proven, PING_INTERVAL, now) && !self.is_aging.load(SeqCst) {
            self.is_aging.store(true, SeqCst);
            self.admin.notify_one();
        }
        proven
    }

    /// Waits for the next answer, unless the proven time is already later than `time`.
    pub(crate) async fn proof_after(&self, time: Instant) {
        self.answered(self.want(|pings| pings.answered + u64::from(self.proven(time) <= time))).await;
    }

    /// Waits for the answer to a ping that is sent after the start of this call.
    pub(crate) async fn ping(&self) {
        self.answered(self.want(|pings| pings.sent + 1)).await;
    }

    /// Waits for the answers to all pings that changes have waited for so far.
    pub(crate) async fn earlier_pings_answered(&self) {
        self.answered(self.want(|pings| pings.wanted)).await;
    }

    /// Asks for the ping whose number `select` returns, and returns that number.
    fn want(&self, select: impl FnOnce(&Pings) -> u64) -> u64 {
        let mut pings = self.pings.lock();
        let number = select(&pings);
        if number > pings.wanted.max(pings.answered) {
            pings.wanted = number;
            pings.waiting_since.get_or_insert_with(clock::now);
            self.admin.notify_one();
        }
        number
    }

    /// Waits for the answer to the ping `number`. Never completes once the controller has ended.
    async fn answered(&self, number: u64) {
        loop {
            let on_answer = self.on_answer.notified();
            if self.pings.lock().answered >= number && !self.has_ended.load(SeqCst) {
                return;
            }
            on_answer.await;
        }
    }
}
