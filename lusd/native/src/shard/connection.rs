//! The state of one shard's connection to one OSD, and its reads in flight. [`socket`](super::socket) does the I/O.
//!
//! ```text
//!   closed ──a read needs it, and the backoff has passed──► handshake ──► established
//!     ▲                                                         │             │
//!     └───────────── error, silence or fence; reads in flight go to librbd ───┘
//! ```

use std::cell::RefCell;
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
use lusd_rados::encoding::DecodeError;
use lusd_rados::msgr::Mode;
use lusd_rados::osd::{self, Event, Session};
use lusd_rados::osdmap::OsdMap;
use lusd_rados::pg::{OsdId, PgId};
use tokio::task::AbortHandle;
use tracing::debug;

use super::in_flight::{InFlight, Lost, PendingRead};
use super::suspensions::{SUSPENSION, Suspensions};
use super::{Driver, socket};
use crate::counters::Reason;
use crate::proof::Release;
use crate::service::{Client, ClusterView, ObjectRead, Request, Service, random};

/// Reads from this length on are sparse. It is the default of librbd's `rbd_sparse_read_threshold_bytes`.
const SPARSE_MIN_BYTES: u32 = 64 << 10;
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

struct SentRead {
    request: Request,
    /// The offset in the object.
    offset: u64,
}

/// The parts of a connection that exist only while its socket does.
struct Open {
    session: Session,
    modes: Vec<Mode>,
    /// The release of the OSD, from the first read after the handshake on.
    release: Option<Arc<Release>>,
    since: Instant,
    task: AbortHandle,
}

pub(super) struct Connection {
    client: Weak<Client>,
    osd: OsdId,
    address: EntityAddress,
    open: Option<Open>,
    in_flight: InFlight<SentRead>,
    suspensions: Suspensions,
    /// Wakes the socket's task when there is output.
    pub(super) waker: Option<Waker>,
    /// When a read last needed this connection.
    last_used: Instant,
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
            in_flight: InFlight::new(now),
            suspensions: Suspensions::default(),
            waker: None,
            last_used: now,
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
        connection.open = Some(Open { session, modes, release: None, since: clock::now(), task });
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
        self.client.strong_count() == 0
            || (self.in_flight.count() == 0 && now - self.last_used > IDLE_TIMEOUT)
    }

    /// Queues a read. The socket's task runs after the submitting task, so one write carries all reads of a batch.
    pub(super) fn send(
        &mut self,
        service: &Service,
        read: &ObjectRead<'_>,
        op: &osd::Read<'_>,
        request: Request,
    ) -> Result<(), Reason> {
        self.last_used = clock::now();
        let Some(Open { session, release, .. }) = self.open.as_mut().filter(|open| open.session.is_ready())
        else {
            return Err(if self.backoff == RECONNECT {
                Reason::NotConnected
            } else {
                Reason::OsdUnreachable
            });
        };
        // Ceph does not promise that a fence covers these connections, so each release needs a proof.
        let release = match release {
            Some(release) => release,
            None => release.insert(service.proofs.release(self.osd, self.address, read)?),
        };
        release.admit(read, self.last_used)?;
        self.suspensions.admit(op.pg, self.last_used)?;
        // An erasure-coded pool sends the holes in any case.
        let is_sparse = op.len >= SPARSE_MIN_BYTES && op.shard.is_none();
        let send = if is_sparse { Session::send_sparse_read } else { Session::send_read };
        if self.in_flight.count() >= READS_MAX
            || session.output().len() >= OUTPUT_MAX_BYTES
            || !send(session, op)
        {
            return Err(Reason::Limit);
        }
        let request = SentRead { request, offset: op.offset };
        self.in_flight.push(PendingRead { tid: op.tid, pg: op.pg, sent: self.last_used, request });
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        Ok(())
    }

    /// Handles the events of one batch of input. Appends the token and the data of each successful read to `done`.
    pub(super) fn handle(&mut self, driver: &Driver, events: &mut Vec<Event>, done: &mut Vec<(u64, Bytes)>) {
        self.in_flight.last_input = clock::now();
        for event in events.drain(..) {
            match event {
                // An earlier event of this batch has closed the connection.
                _ if self.open.is_none() => {}
                Event::Reply { tid, result, epoch, data } => {
                    driver.note_osd_epoch(epoch);
                    done.extend(self.reply(driver, tid, result, |_| Ok(data)));
                }
                Event::SparseReply { tid, epoch, data } => {
                    driver.note_osd_epoch(epoch);
                    done.extend(
                        self.reply(driver, tid, 0, |read| data.expand(read.offset, read.request.len)),
                    );
                }
                Event::Backoff { pg, blocked: true, id } => {
                    // The OSD drops the reads that a backoff covers, and expects the client to send them again.
                    self.fall_back_pgs(driver, |it| it == pg, Reason::Backoff);
                    if !self.suspensions.begin_backoff(pg, id) {
                        self.fail(driver, &"too many backoffs");
                    }
                }
                Event::Backoff { pg, blocked: false, id } => self.suspensions.end_backoff(pg, id),
                Event::Map { newest: Some(epoch) } => driver.note_osd_epoch(epoch),
                Event::Map { newest: None } | Event::Ready => {}
            }
        }
    }

    fn reply(
        &mut self,
        driver: &Driver,
        tid: u64,
        result: i32,
        data: impl FnOnce(&SentRead) -> Result<Bytes, DecodeError>,
    ) -> Option<(u64, Bytes)> {
        let PendingRead { pg, sent, request: read, .. } = self.in_flight.answer(tid)?;
        let request = &read.request;
        let reason = match data(&read) {
            Ok(data) if result >= 0 && data.len() <= request.len => {
                self.note_success(pg, sent);
                if data.len() == request.len {
                    return Some((request.token, data));
                }
                // Padding with zeros would be wrong if a shrink has just truncated the object.
                request.requester.note_end(request.offset + data.len() as u64);
                Reason::ObjectShort
            }
            _ if result == -Errno::ENOENT.raw() => {
                self.note_success(pg, sent);
                Reason::ObjectNotFound
            }
            _ if result == -Errno::ESHUTDOWN.raw() => {
                self.fail(driver, &"the data client is blocklisted");
                Reason::Fenced
            }
            _ => {
                let error: &dyn Display =
                    if result < 0 { &Errno::from_raw(result) } else { &"invalid reply" };
                self.suspend(driver, pg, error);
                Reason::OsdError
            }
        };
        driver.fall_back(request, reason);
        None
    }

    fn note_success(&mut self, pg: PgId, sent: Instant) {
        self.backoff = RECONNECT;
        self.suspensions.note_success(pg, sent);
    }

    fn suspend(&mut self, driver: &Driver, pg: PgId, error: &dyn Display) {
        self.note_error(driver, &format_args!("PG {pg}: {error}"));
        self.suspensions.note_failure(pg, clock::now());
    }

    fn note_error(&self, driver: &Driver, error: &dyn Display) {
        debug!(osd = self.osd, %error, "native reads failed; using librbd");
        // A shard never waits for a lock. An error that persists is recorded the next time.
        if let Some(mut diagnostics) = driver.service.diagnostics.try_lock() {
            diagnostics.last_osd_error = Some(format!("osd.{}: {error}", self.osd));
        }
    }

    /// Hands the reads to librbd that the OSD drops because of a new map.
    pub(super) fn follow_map(&mut self, driver: &Driver, old: &OsdMap, new: &OsdMap) {
        let has_changed = |pg| old.drops_requests(new, pg);
        self.fall_back_pgs(driver, has_changed, Reason::PgChanged);
        self.suspensions.forget_failures(has_changed);
        // The primary ends its backoffs itself, and may have sent them under the new map already.
        // To the OSD, another shard is another PG.
        let role = |map: &OsdMap, pg| {
            map.mapping(pg).ok().filter(|it| it.acting_primary == Some(self.osd)).map(|it| it.primary_shard)
        };
        self.suspensions.forget_backoffs(|pg| {
            role(new, pg).is_none_or(|shard| role(old, pg).is_some_and(|before| before != shard))
        });
    }

    /// Hands the reads in flight to librbd whose PG is selected by `which`.
    fn fall_back_pgs(&mut self, driver: &Driver, which: impl Fn(PgId) -> bool, reason: Reason) {
        self.in_flight.remove_pgs(which, |read| driver.fall_back(&read.request, reason));
    }

    /// Looks for lost reads, and for a handshake that takes too long.
    pub(super) fn check_timeouts(&mut self, driver: &Driver, now: Instant) {
        const NO_REPLY: &str = "no reply, although librbd gets one";
        if let Some(Lost { pg, is_silent }) = self.in_flight.take_lost(now) {
            self.suspend(driver, pg, &NO_REPLY);
            self.fall_back_pgs(driver, |it| it == pg, Reason::PgSuspended);
            if is_silent {
                // Each such failure stalls the hosts for seconds, so it must not be repeated soon.
                self.backoff = std::cmp::max_by_key(self.backoff, SUSPENSION, Backoff::delay);
                self.fail(driver, &NO_REPLY);
            }
        }
        if let Some((SentRead { request, .. }, is_complete)) = self.in_flight.take_overdue(now) {
            driver.counters().count_librbd(Reason::Timeout);
            request.requester.duplicate(&driver.shard.queue, &request, is_complete);
        }
        if !self.is_established()
            && self.open.as_ref().is_some_and(|open| now - open.since > HANDSHAKE_TIMEOUT)
        {
            self.fail(driver, &"the handshake timed out");
        }
        self.in_flight.shrink_if_idle(now);
    }

    /// Closes the connection after an error. A later read opens it again.
    pub(super) fn fail(&mut self, driver: &Driver, error: &dyn Display) {
        self.note_error(driver, error);
        self.retry_at = clock::now() + self.backoff.step();
        self.close(driver, Reason::ConnectionLost);
    }

    /// Closes the socket, and hands all reads in flight to librbd.
    pub(super) fn close(&mut self, driver: &Driver, reason: Reason) {
        if let Some(open) = self.open.take() {
            open.task.abort();
        }
        self.waker = None;
        self.suspensions.forget_backoffs(|_| true);
        self.fall_back_pgs(driver, |_| true, reason);
    }
}
