//! The writer role: of a host's NVMe controllers, only one at a time may modify an LU. The LU's owner keeps the role in
//! memory. See doc/internals/decisions/0017-nvme-stale-writes.md.
//!
//! ```text
//!   held by A ── B vacates ──► vacant, in a new term ── B pings its host, then claims the term ──► held by B
//!                              (writes in flight lock their blocks)
//! ```

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lus_map::LuId;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::reserve::{PrRequest, Reply};
use lusd_block::service::BlockService;
use lusd_block::shard::inbox::Outcome;
use lusd_block::stale::limits::wait_max;
use lusd_block::stale::{Check, UsedBy, User};
use lusd_common::clock;
use lusd_sam::Cdb;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::debug;
use uuid::Uuid;

use crate::controller::Controller;

// These three periods let competing controllers take turns. Safety does not depend on them.
/// How long a new writer keeps the role while its first write has not arrived.
const FIRST_WRITE_PERIOD: Duration = Duration::from_millis(200);
/// How long a new writer keeps the role after its first write, so that its other waiting writes are submitted too.
const BATCH_PERIOD: Duration = Duration::from_millis(2);
/// How long only the controller that vacated the role may claim it, so that a faster path does not always win.
const HEAD_START: Duration = Duration::from_millis(50);
/// The interval at which a request checks whether one of those periods has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The vendor-specific operation code of a forwarded [`RoleRequest`].
const ROLE_OPCODE: u8 = 0xc1;

/// The number of a vacancy and of the tenure that follows it. Unique within one run of a daemon, and never 0.
pub(crate) type Term = u64;

/// A controller's request to the owner of an LU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoleRequest {
    /// Make the role vacant and return its term. There is no term if the controller is the writer, or
    /// becomes the writer at once because no other session has used the LU since its proven time.
    Vacate,
    /// Take the role, if it is still vacant in this term.
    Claim(Term),
}

impl RoleRequest {
    pub(crate) fn to_cdb(self) -> Cdb {
        let mut cdb = [0; 16];
        cdb[0] = ROLE_OPCODE;
        if let Self::Claim(term) = self {
            cdb[2..10].copy_from_slice(&term.to_be_bytes());
        }
        Cdb::from_parts(&cdb, None)
    }

    pub(crate) fn from_cdb(cdb: &[u8]) -> Option<Self> {
        let term = Term::from_be_bytes(*cdb.strip_prefix(&[ROLE_OPCODE, 0])?.first_chunk()?);
        Some(if term == 0 { Self::Vacate } else { Self::Claim(term) })
    }
}

/// Makes one attempt to get the role for `controller`. `ask` passes a request to the LU's owner. The caller sets a
/// timeout, and learns the result by retrying its write.
pub(crate) async fn acquire<F>(controller: &Controller, ask: impl Fn(RoleRequest) -> F)
where
    F: Future<Output = Option<Term>>,
{
    // An abandoned controller stops here from its second attempt on, so it interrupts the live one only once.
    controller.earlier_pings_answered().await;
    if let Some(term) = ask(RoleRequest::Vacate).await {
        controller.ping().await;
        ask(RoleRequest::Claim(term)).await;
    }
}

#[derive(Debug, Default)]
struct Counters {
    terms: AtomicU64,
    vacancies: AtomicU64,
}

/// The writer roles of one daemon, by LU and host name. A role exists while a session refers to it.
#[derive(Default)]
pub struct Writers {
    roles: Mutex<HashMap<(LuId, String), Weak<Role>>>,
    counters: Arc<Counters>,
}

impl Writers {
    /// Returns how often a controller has displaced another as the writer of an LU.
    pub fn vacancies(&self) -> u64 {
        self.counters.vacancies.load(Relaxed)
    }

    /// Returns a handle to the role of `host` on `unit`, for one queue of `controller`.
    pub(crate) fn handle(&self, unit: &Arc<Unit>, host: &str, controller: Uuid, user: User) -> RoleHandle {
        let mut roles = self.roles.lock();
        if roles.len() == roles.capacity() {
            roles.retain(|_, role| role.strong_count() > 0);
        }
        let entry = roles.entry((unit.id, host.to_owned())).or_default();
        let role = entry.upgrade().filter(|role| Arc::ptr_eq(&role.unit, unit)).unwrap_or_else(|| {
            let (unit, counters) = (unit.clone(), self.counters.clone());
            let role = Arc::new(Role { unit, counters, term: AtomicU64::new(0), state: Mutex::default() });
            *entry = Arc::downgrade(&role);
            role
        });
        RoleHandle { role, controller, user, held: Cell::default(), is_acquiring: Cell::default() }
    }
}

struct Role {
    unit: Arc<Unit>,
    counters: Arc<Counters>,
    /// The current term. Changes only while `state` is locked.
    term: AtomicU64,
    /// The state, with the LU epoch in which the term began.
    state: Mutex<Option<(LuEpoch, State)>>,
}

enum State {
    Vacant { challenger: Uuid, since: Instant },
    Held { writer: Uuid, protected_until: Instant },
}

/// Returns the state if it dates from `epoch`. In between two epochs, the host may have written through another owner.
fn in_epoch(state: &mut Option<(LuEpoch, State)>, epoch: LuEpoch) -> Option<&mut State> {
    state.as_mut().filter(|(began, _)| *began == epoch).map(|(_, state)| state)
}

/// A request must be repeated, because it is another controller's turn.
struct NotYet;

/// One queue's access to a writer role.
pub(crate) struct RoleHandle {
    role: Arc<Role>,
    controller: Uuid,
    user: User,
    /// The LU epoch and the term in which the controller was last found to be the writer.
    held: Cell<Option<(LuEpoch, Term)>>,
    /// True while an async task acquires the role or a proof for the queue's parked writes.
    is_acquiring: Cell<bool>,
}

impl RoleHandle {
    /// Returns true if the controller is the writer. Takes no lock while the term lasts. A write must check inside the
    /// LU's gate, so that it either sees a new term or has its blocks locked before that term can be claimed.
    pub(crate) fn is_held(&self) -> bool {
        self.held.get() == Some((self.role.unit.gate.epoch(), self.role.term.load(SeqCst)))
            || self.while_held(|| ()).is_some()
    }

    /// Runs `action` if the controller is the writer. The role does not change meanwhile.
    pub(crate) fn while_held<T>(&self, action: impl FnOnce() -> T) -> Option<T> {
        let mut state = self.role.state.lock();
        let epoch = self.role.unit.gate.epoch();
        match in_epoch(&mut state, epoch)? {
            State::Held { writer, protected_until } if *writer == self.controller => {
                *protected_until = (clock::now() + BATCH_PERIOD).min(*protected_until);
                self.held.set(Some((epoch, self.role.term.load(SeqCst))));
                Some(action())
            }
            State::Held { .. } | State::Vacant { .. } => None,
        }
    }

    /// Executes a request of a controller with the proven time `proven`. A term can be claimed only after all earlier
    /// writes have completed or locked their blocks.
    pub(crate) async fn execute(
        &self,
        request: RoleRequest,
        proven: Instant,
        block: &BlockService,
    ) -> Option<Term> {
        loop {
            let result = match request {
                RoleRequest::Vacate => self.vacate(),
                RoleRequest::Claim(term) => self.claim(term).map(|()| None),
            };
            match result {
                Ok(Some(term)) => {
                    let unit = &self.role.unit;
                    block.lock_in_flight_ranges(unit).await;
                    let is_alone =
                        unit.uses.used_since(&self.user, proven) == UsedBy::Nobody || !Check::Role.is_on();
                    return if is_alone && self.claim(term).is_ok() { None } else { Some(term) };
                }
                Ok(None) => return None,
                Err(NotYet) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn vacate(&self) -> Result<Option<Term>, NotYet> {
        let Role { unit, counters, term, state } = &*self.role;
        let mut state = state.lock();
        let (epoch, now) = (unit.gate.epoch(), clock::now());
        match in_epoch(&mut state, epoch) {
            Some(State::Vacant { .. }) => return Ok(Some(term.load(SeqCst))),
            Some(State::Held { writer, .. }) if *writer == self.controller => return Ok(None),
            Some(State::Held { protected_until, .. }) if now < *protected_until => return Err(NotYet),
            Some(State::Held { writer, .. }) => {
                debug!(lu = %unit.name, %writer, challenger = %self.controller, "a host writes through another controller");
                counters.vacancies.fetch_add(1, Relaxed);
            }
            None => {}
        }
        let next = counters.terms.fetch_add(1, Relaxed) + 1;
        term.store(next, SeqCst);
        *state = Some((epoch, State::Vacant { challenger: self.controller, since: now }));
        Ok(Some(next))
    }

    fn claim(&self, term: Term) -> Result<(), NotYet> {
        let mut state = self.role.state.lock();
        if let Some(state) = in_epoch(&mut state, self.role.unit.gate.epoch())
            && let State::Vacant { challenger, since } = *state
            && term == self.role.term.load(SeqCst)
        {
            if challenger != self.controller && clock::since(since) < HEAD_START {
                return Err(NotYet);
            }
            *state =
                State::Held { writer: self.controller, protected_until: clock::now() + FIRST_WRITE_PERIOD };
        }
        Ok(())
    }
}

/// The state that an async task needs to act on one queue's writer role.
pub(crate) struct Candidate {
    pub(crate) role: Rc<RoleHandle>,
    /// `None` for a peer's controller.
    pub(crate) controller: Option<Arc<Controller>>,
    pub(crate) block: Arc<BlockService>,
}

impl Candidate {
    /// Waits until `controller` is the writer. Never completes once the controller has ended.
    async fn acquire(&self, controller: &Controller) {
        while !self.role.is_held() || controller.has_ended() {
            let proven = controller.proven(clock::now());
            acquire(controller, |request| self.role.execute(request, proven, &self.block)).await;
        }
    }

    /// Gets what a change lacks, the role or else a proof after `proven`, and then wakes its connection.
    pub(crate) fn wake_when_ready(self, lacks_role: bool, proven: Instant, connection: Arc<Notify>) {
        let Some(controller) = self.controller.clone().filter(|_| !self.role.is_acquiring.replace(true))
        else {
            return;
        };
        tokio::task::spawn_local(async move {
            let ready = async {
                if lacks_role {
                    self.acquire(&controller).await
                } else {
                    controller.proof_after(proven).await
                }
            };
            // After a timeout, the wakeup makes the waiting changes try again or expire.
            let _ = tokio::time::timeout(self.block.stall_bound, ready).await;
            self.role.is_acquiring.set(false);
            connection.notify_one();
        });
    }

    /// Queues a reservation change while the controller is the writer. The LU executes changes in order, so this one
    /// cannot follow a change by a later writer.
    pub(crate) async fn queue(&self, unit: &Unit, request: PrRequest) -> Result<(), Outcome> {
        let until = (clock::now() + wait_max(self.block.stall_bound)).into();
        let mut request = Some(request);
        loop {
            if let Some(controller) = &self.controller {
                tokio::time::timeout_at(until, self.acquire(controller)).await.map_err(|_| Outcome::Late)?;
                if let Some(PrRequest { change: Some(change), .. }) = &request {
                    change.set_proven(controller.proven(clock::now()));
                }
            }
            // The request queue opens just before the gate, which still has the previous epoch then.
            if !unit.gate.is_serving() {
                return Err(Outcome::Reserved(Reply::Displaced));
            }
            let push = || {
                if let Some(request) = request.take() {
                    request.submit(unit);
                }
            };
            match self.role.while_held(push) {
                Some(()) => return Ok(()),
                None if self.controller.is_none() => return Err(Outcome::NotWriter),
                None => {}
            }
        }
    }
}
