//! Outcomes of operations, and the per-connection queue that delivers them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lusd_common::clock;
use lusd_sam::{CommandResult, TaskTag};
use lusd_scsi::CheckCondition;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::merge::Batch;
use super::streams::Streams;
use crate::backend::BackendError;
use crate::job::Failure;
use crate::reserve::queue::Reply;
use crate::work::Request;

/// The result of an operation on this daemon.
#[derive(Debug)]
pub enum Outcome {
    /// The backend completed the operation. A successful read carries its data.
    Done(Result<Bytes, BackendError>),
    /// The pool had no room for the operation, of which nothing is in flight any more. The request is returned, and
    /// repeating it is safe, although a part may have been stored.
    NoRoom(Box<Request>),
    /// A comparison failed. Holds the offset of the first differing byte.
    Miscompare(u64),
    /// This daemon lost ownership of the LU while the operation was in flight. No response may be sent, and the session
    /// must be reset.
    Revoked,
    /// A task management function from another nexus aborted the task. The initiator gets TASK ABORTED or no response.
    Aborted,
    /// The command changed nothing and has waited so long that the initiator may have timed it out. The initiator gets
    /// BUSY.
    Late,
    /// The command cannot follow its LU to another daemon. The initiator gets a unit attention, and sends it again.
    Moved,
    /// The command failed with CHECK CONDITION.
    Check(CheckCondition),
    /// The command succeeded and returns data whose length was not known in advance.
    Data(Bytes),
    /// The command was not started, because its NVMe controller must first become its host's writer of the LU.
    NotWriter,
    /// The result of a reservation request.
    Reserved(Reply),
}

/// The result of an attempt to have the LU's owner execute a command.
#[derive(Debug)]
pub enum ForwardOutcome {
    /// The owner's response.
    Response(Box<CommandResult>),
    /// The command was not sent after all, so this daemon must handle it.
    ExecuteLocally,
    /// The command was cancelled: by its initiator, by a reset, or because its session ended.
    Cancelled,
    /// No owner has taken the command. The initiator may send it again.
    NoOwner,
    /// No owner was found before the command's deadline.
    Expired,
    /// The command was not sent, and this path reports the given state instead of waiting for an owner.
    NotReady(lusd_scsi::AccessState),
    /// The owner was found so late that newer commands may have overtaken the change, which was not sent.
    Overtaken,
    /// The session with the owner was lost, and the result is unknown. The initiator's session must be reset.
    Lost,
}

/// An entry of an [`Inbox`].
#[derive(Debug)]
pub enum Completion {
    /// This daemon has executed the task.
    Local(Outcome),
    /// This daemon has forwarded the task.
    Forwarded(ForwardOutcome),
}

impl From<Outcome> for Completion {
    #[inline]
    fn from(outcome: Outcome) -> Self {
        Self::Local(outcome)
    }
}

impl From<ForwardOutcome> for Completion {
    fn from(outcome: ForwardOutcome) -> Self {
        Self::Forwarded(outcome)
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Backend(error) => Self::Done(Err(error)),
            Failure::NoRoom => Self::Done(Err(BackendError::NoSpace)),
            Failure::Miscompare(byte) => Self::Miscompare(byte),
            Failure::Late => Self::Late,
            Failure::Aborted => Self::Aborted,
            Failure::Moved => Self::Moved,
            Failure::Revoked => Self::Revoked,
            Failure::Check(check) => Self::Check(check),
        }
    }
}

/// Queue of operation outcomes for one connection. It outlives the connection while operations are in flight.
pub struct Inbox {
    outcomes: RefCell<VecDeque<(TaskTag, Completion)>>,
    /// Wakes the connection's task, for new outcomes and any other event.
    pub notify: Arc<Notify>,
    /// iSCSI name of the logged-in initiator, for diagnostics.
    pub host: OnceCell<Arc<str>>,
    acknowledged: Cell<Instant>,
    ping_requested: Cell<bool>,
    closed: Cell<bool>,
    revoked: Cell<bool>,
    pub(super) streams: RefCell<Streams<Batch>>,
    /// Whether the shard looks for batches in `streams`.
    pub(super) is_holding: Cell<bool>,
}

impl Inbox {
    /// Creates an inbox for a connection whose task waits on `notify`.
    pub fn new(notify: Arc<Notify>) -> Rc<Self> {
        Rc::new(Self {
            outcomes: RefCell::new(VecDeque::new()),
            notify,
            host: OnceCell::new(),
            acknowledged: Cell::new(clock::now()),
            ping_requested: Cell::new(false),
            closed: Cell::new(false),
            revoked: Cell::new(false),
            streams: RefCell::default(),
            is_holding: Cell::new(false),
        })
    }

    /// Removes the next outcome and returns it with its task's tag.
    pub fn pop(&self) -> Option<(TaskTag, Completion)> {
        self.outcomes.borrow_mut().pop_front()
    }

    /// Returns when the daemon sent the newest PDU that the initiator has acknowledged.
    pub fn acknowledged(&self) -> Instant {
        self.acknowledged.get()
    }

    /// Records when the daemon sent the newest PDU that the initiator has acknowledged.
    #[inline]
    pub fn set_acknowledged(&self, at: Instant) {
        self.acknowledged.set(at);
    }

    /// Asks the connection to ping the initiator. Used by jobs that cannot continue without recent proof that the
    /// initiator is alive.
    pub fn request_ping(&self) {
        if !self.ping_requested.replace(true) {
            self.notify.notify_one();
        }
    }

    /// Returns true if a ping was requested, and clears the request.
    #[inline]
    pub fn take_ping_request(&self) -> bool {
        self.ping_requested.get() && self.ping_requested.replace(false)
    }

    /// Requests a session reset, because this daemon lost ownership of the LU during an operation. Used when the
    /// operation completed synchronously, so that no queued `Outcome::Revoked` triggers the reset.
    pub fn revoke(&self) {
        self.revoked.set(true);
        self.notify.notify_one();
    }

    /// Returns true if [`Inbox::revoke`] has requested a session reset.
    pub fn is_revoked(&self) -> bool {
        self.revoked.get()
    }

    /// Discards all queued and future outcomes.
    pub fn close(&self) {
        self.closed.set(true);
        self.outcomes.borrow_mut().clear();
    }

    /// Spawns the future `outcome` and queues its result for the task `tag`. Used for SCSI tasks that do not run in the
    /// backend. The returned handle aborts the future.
    pub fn spawn_outcome(
        self: &Rc<Self>,
        tag: TaskTag,
        outcome: impl Future<Output = impl Into<Completion>> + 'static,
    ) -> AbortHandle {
        let inbox = self.clone();
        tokio::task::spawn_local(async move { inbox.push(tag, outcome.await) }).abort_handle()
    }

    pub(super) fn push(&self, tag: TaskTag, outcome: impl Into<Completion>) {
        if self.closed.get() {
            return;
        }
        self.outcomes.borrow_mut().push_back((tag, outcome.into()));
        self.notify.notify_one();
    }
}
