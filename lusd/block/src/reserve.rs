//! Reservation requests of an LU. Changes are serialized, and are persisted before they take effect and before their
//! status is sent.
//!
//! ```text
//!   sessions ─ request ─► queue ─► decide ─► write to the store ─► publish ─► range-lock in-flight I/O ─► reply
//!                                     └─ no change: confirm with the store ─────────────────────────────► reply
//! ```
//!
//! PERSISTENT RESERVE IN and commands that hit a reservation conflict change nothing, and only need a confirmation that
//! the in-memory state still matches the stored one. One confirmation covers all requests that were queued when it
//! began. While the store hangs, all requests wait without a limit, because a cluster drops a disk or reboots a node
//! that cannot read or renew its reservation.
//!
//! A change never waits for in-flight I/O, which might never complete. If it reduces a nexus's access, the in-flight
//! I/O has its ranges locked instead, so later commands on those blocks wait for it. Later and queued commands are
//! checked against the new reservation. The control plane's task for the LU processes the queue and persists changes in
//! the LU's record (a RADOS object); [`serve_volatile`] does so without persistence. MODE SELECT settings take effect
//! immediately, and are persisted in the same way before the status is sent.
//!
//! Invariants:
//! * A request gets exactly one reply, or its session is reset.
//! * A request is not started if it was aborted, nor a change if its host [may have given it up](QueuedChange).
//! * A change takes effect only after it is written, and gets its reply only after every shard enforces it.
//! * No reply is based on a state that the LU's next owner may have changed.

mod change;
pub(crate) mod queue;

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use lus_map::record::Barriers;
use lusd_scsi::{Decision, Nexus, NexusHandle, Reservations, ReserveRequest};
use tracing::{info, warn};

pub use self::change::QueuedChange;
pub use self::queue::{PrRequest, PrRequestQueue, Reply};
use crate::barrier::may_start;
use crate::lu::Unit;
use crate::service::BlockService;

/// Interval at which queued reservation requests are checked, and removed if aborted, while an earlier
/// request is blocking the queue. Also the delay before a failed confirmation is repeated.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

/// A reset waits this many stall bounds for the LU's record: 9 s, well within the hosts' timeouts for a reset.
const RESET_STALL_BOUNDS: u32 = 3;
/// A reset is announced to the other daemons after the stall bound divided by this: 1 s.
const ANNOUNCE_AFTER_DIVISOR: u32 = 3;

/// Returns whether `request` only needs the current state: PERSISTENT RESERVE IN, or a command that met a conflict.
pub fn is_query(request: &ReserveRequest) -> bool {
    matches!(request, ReserveRequest::Report(_) | ReserveRequest::Refused)
}

impl PrRequestQueue {
    /// Checks with `store` that the in-memory reservations are still current. Skips the check if one has succeeded
    /// since the current request was queued.
    async fn confirm(&self, store: &mut dyn ReservationStore) -> StoreOutcome {
        if std::mem::take(&mut self.state().is_confirmed) {
            return StoreOutcome::Done;
        }
        let next_seq = self.state().next_seq;
        let written = store.confirm().await;
        if written == StoreOutcome::Done {
            self.state().confirmed = next_seq;
        }
        written
    }

    /// Runs `work`, which blocks the request queue of `unit`. Meanwhile, replies to queued requests that are aborted.
    pub async fn run_with_expiry<T>(&self, unit: &Unit, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = tokio::time::timeout(EXPIRY_INTERVAL, &mut work).await {
                return done;
            }
            let waiting = &mut self.state().waiting;
            for (number, ask) in std::mem::take(waiting) {
                if ask.is_aborted(unit) {
                    ask.reply(Reply::Aborted);
                } else {
                    waiting.push_back((number, ask));
                }
            }
        }
    }
}

impl PrRequest {
    /// Adds the request to the queue of `unit`.
    pub fn submit(self, unit: &Unit) {
        let change = self.change.clone();
        unit.pr_requests.push(self);
        if let Some(change) = change {
            change.note_queued(&unit.uses);
        }
    }

    /// Returns whether the command was aborted or its session has ended.
    fn is_aborted(&self, unit: &Unit) -> bool {
        self.answer.is_closed()
            || self.arrival.is_some_and(|arrival| may_start(unit, &self.nexus, arrival, None).is_err())
    }

    /// Returns whether `decision` would store a change that its host may have given up.
    fn is_stale(&self, unit: &Unit, decision: &Decision) -> bool {
        let is_repetition = match decision {
            Decision::Answer(_) | Decision::Report(_) => return false,
            Decision::ReserveSpc2 | Decision::ReleaseSpc2 => false,
            // A repeated REGISTER only increments the generation.
            Decision::Persist(change) => {
                let current = unit.scsi.reservations();
                change.abort.is_empty()
                    && *current == Reservations { generation: current.generation, ..change.next.clone() }
            }
        };
        self.change.as_ref().is_some_and(|change| !change.may_start(&unit.uses, is_repetition))
    }
}

/// The outcome of storing an LU's reservations, or of checking that the stored ones match those in memory.
#[derive(Debug, PartialEq, Eq)]
pub enum StoreOutcome {
    /// The state is stored.
    Done,
    /// Nothing was written, because another writer has changed the stored reservations. Contains the reservations that
    /// were found.
    Other(Reservations),
    /// The operation failed with an error that may be transient. Nothing was written.
    NotDone,
    /// This daemon no longer owns the LU.
    Lost,
}

/// A boxed future. Reservation requests are rare, so the allocation does not matter.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Persistent storage for an LU's reservations. Each method returns only once the outcome is known.
pub trait ReservationStore: Send {
    /// Checks that the in-memory reservations match the stored ones. Needed because this daemon may not know yet that
    /// another has taken over the LU.
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome>;
    /// Stores new persistent reservations together with the LU's barriers.
    fn write<'a>(&'a mut self, next: &'a Reservations, barriers: Barriers) -> Boxed<'a, StoreOutcome>;
    /// Stores the nexus that holds the SPC-2 reservation (RESERVE command), or `None` after a release.
    fn write_holder<'a>(&'a mut self, holder: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome>;
    /// Stores the state other than persistent reservations, if it has changed: the barriers, the mode parameters, and
    /// the holder of the SPC-2 reservation (RESERVE), which the end of a session may have cleared.
    fn sync<'a>(&'a mut self, unit: &'a Unit) -> Boxed<'a, StoreOutcome>;
}

/// A reservation store that persists nothing.
#[derive(Debug)]
pub struct Volatile;

impl ReservationStore for Volatile {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        Box::pin(std::future::ready(StoreOutcome::Done))
    }

    fn write<'a>(&'a mut self, _: &'a Reservations, _: Barriers) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(StoreOutcome::Done))
    }

    fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(StoreOutcome::Done))
    }

    fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(StoreOutcome::Done))
    }
}

/// Executes reservation requests without persisting them, for as long as the future is polled. Used for an LU that the
/// control plane, which normally executes these requests, does not manage.
pub async fn serve_volatile(unit: Arc<Unit>, service: Arc<BlockService>) {
    loop {
        let ask = unit.pr_requests.next().await;
        execute(&unit, &service, ask, &mut Volatile).await;
    }
}

/// Completes a [reset](Unit::reset): waits until every shard has locked the ranges of its operations in flight, and until
/// the next owner will know of the reset. Returns false if it might not.
///
/// The reset is stored in the LU's record. If that is slow, `announcement` runs too, which resolves once all other daemons
/// know.
pub async fn store_reset(
    unit: Arc<Unit>,
    service: Arc<BlockService>,
    nexus: NexusHandle,
    announcement: impl Future<Output = ()>,
) -> bool {
    let (answer, answered) = tokio::sync::oneshot::channel();
    let timeout = RESET_STALL_BOUNDS * service.stall_bound;
    PrRequest { request: None, nexus, arrival: None, change: None, by_name: Arc::default(), answer }
        .submit(&unit);
    service.lock_in_flight_ranges(&unit).await;
    let announced = async {
        tokio::time::sleep(service.stall_bound / ANNOUNCE_AFTER_DIVISOR).await;
        announcement.await;
    };
    let is_known = tokio::select! {
        biased;
        reply = tokio::time::timeout(timeout, answered) => match reply {
            Ok(Ok(Reply::Answer(Ok(())))) => return true,
            _ => false,
        },
        () = announced => true,
    };
    if !is_known {
        warn!(lu = %unit.name, "cannot store a reset in the LU's record or tell all daemons; rejecting it");
    }
    // The record gets the reset when Ceph answers again.
    unit.pr_requests.reset.notify_one();
    is_known
}

/// Executes one reservation request. The caller must not run two at once for the same LU.
pub async fn execute(
    unit: &Arc<Unit>,
    service: &BlockService,
    ask: PrRequest,
    store: &mut dyn ReservationStore,
) {
    let mut is_changed = false;
    let reply = loop {
        if ask.is_aborted(unit) {
            break Reply::Aborted;
        }
        let decision =
            ask.request.as_ref().map(|request| unit.scsi.decide(&ask.nexus, request, &ask.by_name));
        if decision.as_ref().is_some_and(|decision| ask.is_stale(unit, decision)) {
            break Reply::Late;
        }
        let only_reads = matches!(decision, Some(Decision::Answer(_) | Decision::Report(_)));
        let outcome = apply(unit, service, &ask, decision, store).await;
        is_changed |= matches!(outcome, ApplyOutcome::Applied | ApplyOutcome::Conflict);
        match outcome {
            ApplyOutcome::Applied => break Reply::Answer(Ok(())),
            ApplyOutcome::Unchanged(Reply::Busy) if only_reads => {
                if is_changed {
                    service.connections.wake_all();
                }
                tokio::time::sleep(EXPIRY_INTERVAL).await;
                // Return to the queue, so that the caller can hand the LU over or release it meanwhile.
                unit.pr_requests.put_back(ask);
                return;
            }
            ApplyOutcome::Unchanged(reply) => break reply,
            ApplyOutcome::Conflict if unit.gate.is_serving() => {}
            ApplyOutcome::Conflict => break Reply::Displaced,
            // Dropping the request without a reply resets its session.
            ApplyOutcome::Lost => return,
        }
    };
    ask.reply(reply);
    if is_changed {
        // Wake all connections, so that they recheck commands that were waiting for the LU or have been aborted.
        service.connections.wake_all();
    }
}

enum ApplyOutcome {
    Applied,
    /// Another writer changed the stored reservations, so the request must be evaluated again.
    Conflict,
    Unchanged(Reply),
    Lost,
}

async fn apply(
    unit: &Arc<Unit>,
    service: &BlockService,
    ask: &PrRequest,
    decision: Option<Decision>,
    store: &mut dyn ReservationStore,
) -> ApplyOutcome {
    let written = match &decision {
        None => store.sync(unit).await,
        Some(Decision::Answer(_) | Decision::Report(_)) => unit.pr_requests.confirm(store).await,
        Some(Decision::Persist(change)) => {
            store.write(&change.next, unit.barriers.stored_with(unit.gate.epoch(), &change.abort)).await
        }
        Some(Decision::ReserveSpc2) => store.write_holder(Some(ask.nexus.nexus())).await,
        Some(Decision::ReleaseSpc2) => store.write_holder(None).await,
    };
    match written {
        StoreOutcome::Done => match decision {
            Some(decision) => take_effect(unit, service, ask, decision).await,
            None => ApplyOutcome::Applied,
        },
        StoreOutcome::Other(found) => {
            adopt(unit, service, found).await;
            ApplyOutcome::Conflict
        }
        StoreOutcome::NotDone => ApplyOutcome::Unchanged(Reply::Busy),
        StoreOutcome::Lost => {
            unit.lost(unit.gate.epoch(), false);
            ApplyOutcome::Lost
        }
    }
}

/// Applies the result of a reservation command to the in-memory state, after it has been persisted or checked against
/// the stored state.
async fn take_effect(
    unit: &Arc<Unit>,
    service: &BlockService,
    ask: &PrRequest,
    decision: Decision,
) -> ApplyOutcome {
    let narrows = match decision {
        Decision::Answer(answer) => return ApplyOutcome::Unchanged(Reply::Answer(answer)),
        Decision::Report(data) => return ApplyOutcome::Unchanged(Reply::Report(data)),
        Decision::ReleaseSpc2 => {
            unit.scsi.release_spc2(&ask.nexus);
            false
        }
        Decision::ReserveSpc2
            if !unit.scsi.reserve_spc2(&ask.nexus, ask.arrival.map_or(0, |it| it.aborts)) =>
        {
            return ApplyOutcome::Unchanged(Reply::Aborted);
        }
        // A reset while the reservation was being stored has released it.
        Decision::ReserveSpc2
            if ask.arrival.is_some_and(|arrival| unit.barriers.find(arrival, None).is_some()) =>
        {
            unit.scsi.release_spc2(&ask.nexus);
            return ApplyOutcome::Unchanged(Reply::Aborted);
        }
        Decision::ReserveSpc2 => true,
        Decision::Persist(change) => {
            info!(lu = %unit.name, generation = change.next.generation, kind = ?change.next.kind,
                registrations = change.next.registrations.len(), "reservations changed");
            let (narrows, aborts) = (change.narrows, !change.abort.is_empty());
            if aborts {
                unit.latch_tas();
                unit.barriers.preempt(unit.gate.epoch(), &change.abort);
            }
            unit.scsi.publish(change);
            if aborts {
                service.note_reset();
            }
            narrows
        }
    };
    if narrows {
        service.lock_in_flight_ranges(unit).await;
    }
    ApplyOutcome::Applied
}

/// Replaces the in-memory reservations with those that another writer has stored.
pub async fn adopt(unit: &Arc<Unit>, service: &BlockService, found: Reservations) {
    info!(lu = %unit.name, registrations = found.registrations.len(), "reservations were changed externally");
    unit.scsi.adopt(found);
    service.lock_in_flight_ranges(unit).await;
}

#[cfg(test)]
mod tests;
