//! The queue in which an LU's reservation requests wait.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use lusd_scsi::{NexusHandle, Refusal, ReserveRequest};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::QueuedChange;
use crate::barrier::Arrival;

/// Maximum number of queued requests per LU. Further requests get BUSY.
pub(super) const WAITING_MAX: usize = 1024;

/// A session's request to read or change an LU's reservations.
#[derive(Debug)]
pub struct PrRequest {
    /// The reservation command, or `None` to persist a reset or the settings of a MODE SELECT.
    pub request: Option<ReserveRequest>,
    /// The I_T nexus that sent the command.
    pub nexus: NexusHandle,
    /// The state of the barriers when the command arrived. `None` for a request to store a reset, which nothing aborts.
    pub arrival: Option<Arrival>,
    /// The facts for the rule against stale writes, unless the request changes nothing.
    pub change: Option<Arc<QueuedChange>>,
    /// The hosts of the sender's target that register by name.
    pub by_name: Arc<lusd_scsi::HostsByName>,
    /// The reply channel. If it is dropped without a reply, the outcome is unknown.
    pub answer: oneshot::Sender<Reply>,
}

/// The reply to a reservation request.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// The request was decided by the SCSI reservation rules, with this result.
    Answer(Result<(), Refusal>),
    /// GOOD, with this data-in.
    Report(Bytes),
    /// The request was not executed, because the queue is full or the store has failed. The initiator should retry.
    Busy,
    /// The change was not executed, because its host may have given it up.
    Late,
    /// The request was not executed, because this daemon does not serve the LU.
    Displaced,
    /// The request was not executed, because the command was aborted.
    Aborted,
}

/// The queue of reservation requests of one LU.
#[derive(Debug, Default)]
pub struct PrRequestQueue {
    state: Mutex<QueueState>,
    queued: Notify,
    /// Notified after a SCSI reset, so that the control plane promptly persists any LU state that the reset changed.
    pub reset: Notify,
}

#[derive(Debug, Default)]
pub(super) struct QueueState {
    open: bool,
    /// The queued requests, each with its sequence number.
    pub(super) waiting: VecDeque<(u64, PrRequest)>,
    pub(super) next_seq: u64,
    /// Before replying, the daemon checks in RADOS that it still owns the LU. Requests with a sequence number below
    /// this value were queued before the last such check, and need no further one.
    pub(super) confirmed: u64,
    /// True if the request being executed was queued before the daemon last checked in RADOS that it still owns the LU,
    /// so that no further check is needed.
    pub(super) is_confirmed: bool,
}

impl QueueState {
    fn take(&mut self) -> Option<PrRequest> {
        let (number, ask) = self.waiting.pop_front()?;
        self.is_confirmed = number < self.confirmed;
        Some(ask)
    }
}

impl PrRequestQueue {
    pub(super) fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    /// Queues a request, or rejects it immediately if the queue is closed or full.
    pub(super) fn push(&self, ask: PrRequest) {
        self.insert(ask, VecDeque::push_back);
    }

    /// Returns a request to the head of the queue, so that no newer one overtakes it.
    pub(super) fn put_back(&self, ask: PrRequest) {
        self.insert(ask, VecDeque::push_front);
    }

    fn insert(&self, ask: PrRequest, add: impl FnOnce(&mut VecDeque<(u64, PrRequest)>, (u64, PrRequest))) {
        let mut state = self.state();
        let refusal = match () {
            () if !state.open => Reply::Displaced,
            () if state.waiting.len() >= WAITING_MAX => Reply::Busy,
            () => {
                let number = state.next_seq;
                state.next_seq += 1;
                add(&mut state.waiting, (number, ask));
                return self.queued.notify_one();
            }
        };
        drop(state);
        ask.reply(refusal);
    }

    /// Waits for the next request. Cancel-safe.
    pub async fn next(&self) -> PrRequest {
        loop {
            if let Some(ask) = self.state().take() {
                return ask;
            }
            self.queued.notified().await;
        }
    }

    /// Starts accepting requests, when this daemon begins to serve the LU.
    pub fn open(&self) {
        self.state().open = true;
    }

    /// Stops accepting requests, and fails all queued ones with [`Reply::Displaced`].
    pub fn shut(&self) {
        let waiting = {
            let mut state = self.state();
            state.open = false;
            std::mem::take(&mut state.waiting)
        };
        for (_, ask) in waiting {
            ask.reply(Reply::Displaced);
        }
    }
}

impl PrRequest {
    pub(super) fn reply(self, reply: Reply) {
        // The send fails if the connection is gone.
        let _ = self.answer.send(reply);
    }
}
