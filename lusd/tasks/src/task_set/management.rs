//! Tracks the task management functions and logouts that are waiting to complete, and sends their responses.
//! [`tmf`](super::tmf) executes the functions.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_block::lu::Unit;
use lusd_common::clock;
use lusd_sam::{Serial, TaskTag, TmfFunction, TmfRequest, TmfResponse, Transport};
use lusd_scsi::Lun;
use tokio::sync::Notify;
use tracing::debug;

use super::luns::LunTable;
use super::table::TaskTable;
use crate::registry::ConnectionHandle;
use crate::session::response_order::Ticket;
use crate::session::{CompletionGuard, Membership};

/// How long a task management function or a response fence waits for outstanding Data-Out.
pub(super) const DATA_OUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Task management functions and logouts that are waiting for Data-Out, other connections or other shards.
#[derive(Default)]
pub(super) struct Management {
    pending: Vec<Pending>,
    /// Set while a logout is pending. The response is sent once this connection has no tasks left and the listed
    /// connections have closed.
    logout: Option<Vec<Arc<ConnectionHandle>>>,
    /// Set when a TARGET COLD RESET has completed and all sessions of the target must be closed.
    cold_reset: bool,
    resets: Vec<PendingReset>,
    /// True while a response fence is waiting for the initiator to acknowledge statuses on this connection.
    fenced: bool,
    /// The daemon-wide count of events that abort other sessions' tasks, such as LU resets, as of this connection's
    /// last check for aborted tasks.
    resets_seen: u64,
}

/// A reset of this session that has not completed yet.
struct PendingReset {
    /// The LU, or `None` for a target reset.
    unit: Option<Arc<Unit>>,
    /// The reset's [`Waits::left`].
    left: Rc<Cell<usize>>,
}

/// A task management function or logout that has not completed yet.
struct Pending {
    requester: Requester,
    /// Affected tasks on this connection that have not ended yet.
    tasks: Vec<TaskTag>,
    /// Number of replies that the task management function still waits for: from the session's other connections, from
    /// requests to all shards (I/O threads), and from daemons that own the LUs.
    left: Rc<Cell<usize>>,
}

/// The work that a task management function waits for, apart from this connection's tasks.
#[derive(Default)]
pub(super) struct Waits {
    /// Number of outstanding replies: from the session's other connections, from requests to all shards (I/O threads),
    /// and from daemons that own the LUs.
    pub(super) left: Rc<Cell<usize>>,
    /// Set if a reset has failed, because the LU's owner was not found in time or could not store it.
    refused: Rc<Cell<bool>>,
}

impl Waits {
    /// Runs and waits for `reset`, which returns true if it has succeeded. Then wakes the `connection`.
    pub(super) fn spawn(&self, reset: impl Future<Output = bool> + 'static, connection: Arc<Notify>) {
        let (left, refused) = (self.left.clone(), self.refused.clone());
        left.update(|left| left + 1);
        tokio::task::spawn_local(async move {
            if !reset.await {
                refused.set(true);
            }
            left.update(|left| left - 1);
            connection.notify_one();
        });
    }
}

/// A search for a task on the session's other connections.
pub(super) struct Lookup {
    /// Number of connections that have not searched yet.
    pub(super) left: Rc<Cell<usize>>,
    pub(super) found: Rc<Cell<bool>>,
    if_found: TmfResponse,
    if_not_found: TmfResponse,
}

impl Lookup {
    pub(super) fn new(if_found: TmfResponse, if_not_found: TmfResponse) -> Self {
        Self { left: Rc::default(), found: Rc::default(), if_found, if_not_found }
    }
}

/// The party to notify when a pending task management function or logout completes.
enum Requester {
    /// The initiator, waiting for a task management response. The response is "function rejected" if `refused` is set,
    /// which means that an LU's owner did not execute the forwarded function.
    Initiator { request: TmfRequest, refused: Rc<Cell<bool>>, ticket: Option<Ticket> },
    /// The initiator, waiting for a task lookup across the session's connections.
    Lookup(u32, Lookup),
    /// The initiator, waiting for the response to a logout of the connections in `others`.
    Logout { command_id: u32, others: Vec<Arc<ConnectionHandle>> },
    /// Another connection of the session, waiting for `_guard` to be dropped. The guard is held until the affected
    /// tasks have ended and the initiator has acknowledged all statuses before StatSN `fence`.
    Sibling { _guard: CompletionGuard, fence: Option<Serial> },
    /// The responses behind a fenced response. `_ticket` holds them until the initiator has acknowledged that response.
    LaterResponses { _ticket: Ticket, since: Instant, fence: Option<Serial> },
}

impl Pending {
    fn fence(ticket: Ticket) -> Self {
        let requester = Requester::LaterResponses { _ticket: ticket, since: clock::now(), fence: None };
        Self { requester, tasks: vec![], left: Rc::default() }
    }
}

impl Management {
    /// Creates the task management state of a connection. `resets` is the current value of the daemon-wide counter of
    /// LU resets and other aborts across sessions.
    pub(super) fn new(resets: u64) -> Self {
        Self { resets_seen: resets, ..Self::default() }
    }

    /// Returns true if no task management function or logout is pending.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.logout.is_none() && !self.cold_reset && self.resets.is_empty()
    }

    /// Notes the session's reset of `unit`, or of all LUs, which is pending until `left` is zero.
    pub(super) fn note_reset(&mut self, unit: Option<Arc<Unit>>, left: &Rc<Cell<usize>>) {
        self.resets.push(PendingReset { unit, left: left.clone() });
    }

    /// Returns true while a reset of `unit` may not have reached its owner. Later commands must not get there first.
    pub(super) fn is_resetting(&self, unit: &Arc<Unit>) -> bool {
        self.resets.iter().any(|reset| reset.unit.as_ref().is_none_or(|reset| Arc::ptr_eq(reset, unit)))
    }

    /// Returns true while a logout of this connection is pending.
    pub(super) fn is_logging_out(&self) -> bool {
        self.logout.is_some()
    }

    /// Returns true while a response fence is waiting for the initiator to acknowledge earlier statuses.
    #[inline]
    pub(super) fn awaits_acknowledgement(&self) -> bool {
        self.fenced
    }

    /// Returns true if the daemon-wide counter of LU resets and other aborts across sessions has changed since the last
    /// call.
    #[inline]
    pub(super) fn observe_resets(&mut self, resets: u64) -> bool {
        let changed = self.resets_seen != resets;
        if changed {
            self.resets_seen = resets;
        }
        changed
    }

    /// Returns true if a TARGET COLD RESET has completed since the last call.
    #[inline]
    pub(super) fn take_cold_reset(&mut self) -> bool {
        std::mem::take(&mut self.cold_reset)
    }

    /// Defers the response to a task management function until `tasks` have ended and everything in `waits` has
    /// finished.
    pub(super) fn await_function(&mut self, request: &TmfRequest, tasks: Vec<TaskTag>, waits: Waits) {
        let Waits { left, refused } = waits;
        debug!(waits_for = tasks.len(), left = left.get(), "task management function pending");
        let requester = Requester::Initiator { request: *request, refused, ticket: None };
        self.pending.push(Pending { requester, tasks, left });
    }

    /// Defers the response to a task management function until the session's other connections have searched for the
    /// task that it refers to.
    pub(super) fn await_lookup(&mut self, command_id: u32, lookup: Lookup) {
        let (left, requester) = (lookup.left.clone(), Requester::Lookup(command_id, lookup));
        self.pending.push(Pending { requester, tasks: vec![], left });
    }

    /// Keeps another connection of the session waiting, by holding its `guard`, until `tasks` have ended and the
    /// initiator has acknowledged all earlier statuses on this connection.
    pub(super) fn await_acknowledgement(&mut self, tasks: Vec<TaskTag>, guard: CompletionGuard) {
        let requester = Requester::Sibling { _guard: guard, fence: None };
        self.pending.push(Pending { requester, tasks, left: Rc::default() });
    }

    /// Keeps the ticket of a fenced response that was just sent, until the initiator has acknowledged the response.
    pub(super) fn keep_fence(&mut self, ticket: Ticket) {
        self.pending.push(Pending::fence(ticket));
        self.fenced = true;
    }

    /// Drops a closed connection's task management functions and fences, which may hold other connections' responses.
    pub(super) fn drop_tickets(&mut self) {
        self.pending.retain(|it| {
            !matches!(it.requester, Requester::Initiator { .. } | Requester::LaterResponses { .. })
        });
    }

    /// Queues the response to a logout of this connection until its tasks have ended and `others` have closed.
    pub(super) fn await_logout(&mut self, others: Vec<Arc<ConnectionHandle>>) {
        self.logout = Some(others);
    }

    /// Defers the response to a logout of other connections until those connections have closed. An empty `others`
    /// means that the connection to log out was not found.
    pub(super) fn await_logout_of_others(&mut self, command_id: u32, others: Vec<Arc<ConnectionHandle>>) {
        let requester = Requester::Logout { command_id, others };
        self.pending.push(Pending { requester, tasks: vec![], left: Rc::default() });
    }

    /// Sends the responses to pending task management functions and logouts that have nothing left to wait for.
    pub(super) fn complete(
        &mut self,
        table: &mut TaskTable,
        luns: &mut LunTable,
        membership: Option<&Membership>,
        proto: &mut impl Transport,
    ) {
        table.progress += self.resets.extract_if(.., |reset| reset.left.get() == 0).count() as u64;
        let Self { pending, cold_reset, fenced, .. } = self;
        *fenced = false;
        pending.retain_mut(|pending| {
            pending.tasks.retain(|tag| table.has(*tag));
            if !pending.tasks.is_empty() || pending.left.get() > 0 {
                return true;
            }
            match &mut pending.requester {
                Requester::Initiator { request, refused, ticket } => {
                    if let Some(sender) = membership {
                        *ticket = ticket.take().or_else(|| ticket_for(request, sender));
                        // The other connections got their acknowledgements when they aborted their tasks.
                        if ticket.as_ref().is_some_and(|ticket| !ticket.is_next()) {
                            return true;
                        }
                    }
                    let response = match refused.get() {
                        true => TmfResponse::FunctionRejected,
                        false => TmfResponse::FunctionComplete,
                    };
                    proto.tmf_response(request.command_id, response);
                    *cold_reset |= request.function == TmfFunction::TargetColdReset && !refused.get();
                    if let Some((ticket, sender)) = ticket.take().zip(membership) {
                        // The next round asks for the acknowledgement.
                        sender.handle().notify.notify_one();
                        (*pending, *fenced) = (Pending::fence(ticket), true);
                        return true;
                    }
                }
                Requester::Lookup(command_id, Lookup { found, if_found, if_not_found, .. }) => {
                    proto.tmf_response(*command_id, if found.get() { *if_found } else { *if_not_found });
                }
                Requester::Logout { command_id, others } => {
                    if !are_gone(others) {
                        return true;
                    }
                    proto.logout_other_complete(*command_id, !others.is_empty());
                }
                // A deferred response has no StatSN yet. After the timeout, the fence opens without that response.
                Requester::LaterResponses { since, fence: None, .. }
                    if proto.has_deferred_responses() && clock::now() < *since + DATA_OUT_TIMEOUT =>
                {
                    *fenced = true;
                    return true;
                }
                Requester::Sibling { fence, .. } | Requester::LaterResponses { fence, .. } => {
                    if !proto.is_acknowledged(*fence.get_or_insert(proto.next_status_sn())) {
                        // The reply to an older ping may not acknowledge enough, so this can take a second one.
                        proto.ping();
                        *fenced = true;
                        return true;
                    }
                }
            }
            false
        });
        if self.logout.as_deref().is_some_and(are_gone) && table.iter().next().is_none() {
            self.logout = None;
            // Drop the nexuses first, so that their RESERVE reservations are released before the response is sent.
            luns.clear();
            proto.logout_complete();
        }
    }
}

/// Returns a ticket if the response to a function needs a fence.
fn ticket_for(request: &TmfRequest, sender: &Membership) -> Option<Ticket> {
    let lun = match request.function {
        TmfFunction::AbortTask => return None,
        TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset | TmfFunction::ItNexusReset => None,
        _ => Lun::from_wire(request.lun.to_be_bytes()),
    };
    sender.session.needs_ticket(true).then(|| sender.session.ticket(lun, true))
}

fn are_gone(connections: &[Arc<ConnectionHandle>]) -> bool {
    connections.iter().all(|connection| connection.is_gone())
}
