//! The state of one shard's connection to one OSD, and its reads in flight. [`socket`](super::socket) does the I/O.
//!
//! ```text
//!   closed ──a read needs it, and the backoff has passed──► handshake ──► established
//!     ▲                                                         │             │
//!     └───────────── error, timeout or fence; reads in flight go to librbd ───┘
//! ```

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lusd_common::backoff::Backoff;
use lusd_common::clock;
use lusd_completion::Errno;
use lusd_rados::address::EntityAddress;
use lusd_rados::features;
use lusd_rados::msgr::Mode;
use lusd_rados::osd::{self, Event, Session};
use lusd_rados::pg::{OsdId, PgId};
use tokio::task::AbortHandle;
use tracing::debug;

use super::{Driver, socket};
use crate::counters::Reason;
use crate::service::{Client, ClusterView, Request, random};

/// A read without a reply goes to librbd after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for connecting and authenticating.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that no read has needed for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a failed connection is opened again.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// Maximum number of reads in flight on one connection.
const READS_MAX: usize = 1024;
/// No read is added while this many bytes wait to be sent.
const OUTPUT_MAX_BYTES: usize = 64 << 10;

struct PendingRead {
    tid: u64,
    pg: PgId,
    sent: Instant,
    request: Request,
}

/// The parts of a connection that exist only while its socket does.
struct Open {
    session: Session,
    modes: Vec<Mode>,
    since: Instant,
    task: AbortHandle,
}

pub(super) struct Connection {
    client: Weak<Client>,
    osd: OsdId,
    address: EntityAddress,
    open: Option<Open>,
    /// The reads in flight, in ascending order of their transaction IDs.
    pending: VecDeque<PendingRead>,
    /// Wakes the socket's task when there is output.
    pub(super) waker: Option<Waker>,
    /// When a read last needed this connection.
    last_used: Instant,
    last_input: Instant,
    backoff: Backoff,
    retry_at: Instant,
}

impl Connection {
    pub(super) fn new(client: &Arc<Client>, osd: OsdId, address: EntityAddress) -> Self {
        let now = clock::now();
        Self {
            client: Arc::downgrade(client),
            osd,
            address,
            open: None,
            pending: VecDeque::new(),
            waker: None,
            last_used: now,
            last_input: now,
            backoff: RECONNECT,
            retry_at: now,
        }
    }

    /// Starts to connect in the background, unless the connection is open or its backoff has not passed.
    pub(super) fn open_if_due(this: &Rc<RefCell<Self>>, driver: &Rc<Driver>, view: &ClusterView) {
        let mut connection = this.borrow_mut();
        if connection.open.is_some() || clock::now() < connection.retry_at {
            return;
        }
        let (Some(client), Some(peer)) = (connection.client.upgrade(), connection.address.socket) else {
            return;
        };
        let modes = client.modes(&view.settings);
        if modes.is_empty() {
            return connection
                .fail(driver, &"ms_client_mode or auth_client_required has changed; restart the daemon");
        }
        let random = match random() {
            Ok(random) => random,
            Err(error) => return connection.fail(driver, &error),
        };
        let session = Session::new(osd::Params {
            peer: connection.address,
            osd: connection.osd,
            own_addresses: client.addresses(driver.shard.index),
            global_seq: driver.service.next_global_seq(),
            modes: modes.clone(),
            tickets: view.tickets.clone(),
            random,
        });
        let task = tokio::task::spawn_local(socket::run(driver.clone(), this.clone(), peer)).abort_handle();
        connection.open = Some(Open { session, modes, since: clock::now(), task });
    }

    pub(super) fn session(&mut self) -> Option<&mut Session> {
        self.open.as_mut().map(|open| &mut open.session)
    }

    pub(super) fn is_established(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.session.is_ready())
    }

    /// Whether the OSD is still up at the same address, and the handshake offered the modes that are allowed now.
    pub(super) fn fits(&self, view: &ClusterView) -> bool {
        view.map.osd_address(self.osd) == Some(self.address)
            && self.open.as_ref().is_none_or(|open| {
                self.client.upgrade().is_some_and(|client| client.modes(&view.settings) == open.modes)
            })
    }

    /// Whether the connection is idle, or its data client is gone.
    pub(super) fn is_unused(&self, now: Instant) -> bool {
        self.client.strong_count() == 0 || (self.pending.is_empty() && now - self.last_used > IDLE_TIMEOUT)
    }

    /// Queues a read. The socket's task runs after the submitting task, so one write carries all reads of a batch.
    pub(super) fn send(&mut self, op: &osd::Read<'_>, request: Request) -> Result<(), Reason> {
        self.last_used = clock::now();
        let session = self.open.as_mut().map(|open| &mut open.session);
        let session = session.filter(|session| session.is_ready()).ok_or(Reason::NotConnected)?;
        // Ceph does not promise that a fence covers these connections, so a release that was not tested gets no reads.
        if session.peer_features().is_none_or(|offered| offered & !features::SUPPORTED != 0) {
            return Err(Reason::OsdUnsupported);
        }
        if self.pending.len() >= READS_MAX
            || session.output().len() >= OUTPUT_MAX_BYTES
            || !session.send_read(op)
        {
            return Err(Reason::Limit);
        }
        self.pending.push_back(PendingRead { tid: op.tid, pg: op.pg, sent: self.last_used, request });
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        Ok(())
    }

    /// Handles the events of one batch of input. Appends the token and the data of each successful read to `done`.
    pub(super) fn handle(&mut self, driver: &Driver, events: &mut Vec<Event>, done: &mut Vec<(u64, Bytes)>) {
        self.last_input = clock::now();
        for event in events.drain(..) {
            match event {
                Event::Reply { tid, result, data, .. } => done.extend(self.reply(driver, tid, result, data)),
                Event::Backoff { pg, blocked, .. } => {
                    // The OSD drops the reads that a backoff covers, and expects the client to send them again.
                    driver.set_suspended(pg, blocked);
                    self.fall_back_pgs(driver, |it| it == pg, Reason::Backoff);
                }
                _ => {}
            }
        }
    }

    fn reply(&mut self, driver: &Driver, tid: u64, result: i32, data: Vec<u8>) -> Option<(u64, Bytes)> {
        // A read that is no longer pending has been handed to librbd.
        let at = self.pending.binary_search_by_key(&tid, |read| read.tid).ok()?;
        let PendingRead { pg, request, .. } = self.pending.remove(at)?;
        let reason = if result >= 0 && data.len() <= request.len {
            self.backoff = RECONNECT;
            if data.len() == request.len {
                return Some((request.token, data.into()));
            }
            // Padding with zeros would be wrong if a shrink has just truncated the object.
            request.requester.note_end(request.offset + data.len() as u64);
            Reason::ObjectShort
        } else if result == -Errno::ENOENT.raw() {
            Reason::ObjectNotFound
        } else if result == -Errno::ESHUTDOWN.raw() {
            self.fail(driver, &"the data client is blocklisted");
            Reason::Fenced
        } else {
            debug!(osd = self.osd, %pg, result, "native read failed; using librbd");
            driver.set_suspended(pg, true);
            Reason::OsdError
        };
        driver.fall_back(&request, reason);
        None
    }

    /// Hands the reads in flight to librbd whose PG is selected by `which`.
    pub(super) fn fall_back_pgs(
        &mut self,
        driver: &Driver,
        mut which: impl FnMut(PgId) -> bool,
        reason: Reason,
    ) {
        self.pending.retain(|read| {
            let selected = which(read.pg);
            if selected {
                driver.fall_back(&read.request, reason);
            }
            !selected
        });
    }

    /// Hands overdue reads to librbd, and closes the connection if the OSD has fallen silent.
    pub(super) fn check_timeouts(&mut self, driver: &Driver, now: Instant) {
        let mut is_silent = false;
        while let Some(read) = self.pending.pop_front_if(|read| now - read.sent >= READ_TIMEOUT) {
            is_silent |= self.last_input < read.sent;
            driver.set_suspended(read.pg, true);
            driver.fall_back(&read.request, Reason::Timeout);
        }
        if is_silent {
            self.fail(driver, &"no reply");
        } else if !self.is_established()
            && self.open.as_ref().is_some_and(|open| now - open.since > HANDSHAKE_TIMEOUT)
        {
            self.fail(driver, &"the handshake timed out");
        }
        if self.pending.is_empty() && now - self.last_used > READ_TIMEOUT {
            self.pending.shrink_to_fit();
        }
    }

    /// Closes the connection after an error. A later read opens it again.
    pub(super) fn fail(&mut self, driver: &Driver, error: &dyn Display) {
        debug!(osd = self.osd, %error, "native connection failed");
        driver.service.diagnostics.lock().last_osd_error = Some(format!("osd.{}: {error}", self.osd));
        self.retry_at = clock::now() + self.backoff.step();
        self.close(driver, Reason::ConnectionLost);
    }

    /// Closes the socket, and hands all reads in flight to librbd.
    pub(super) fn close(&mut self, driver: &Driver, reason: Reason) {
        if let Some(open) = self.open.take() {
            open.task.abort();
        }
        self.waker = None;
        self.fall_back_pgs(driver, |_| true, reason);
    }
}
