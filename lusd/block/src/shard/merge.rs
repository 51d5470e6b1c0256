//! Sends the adjacent reads or writes of a session's [streams](super::streams) to the back end as one request.
//!
//! A command joins a batch after it has entered the gate, and is in the table of [operations](super::operations) from then on.
//! For every other rule it is therefore in flight, like one that librbd has queued. Nothing is cached or acknowledged early.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::Shard;
use super::inbox::Inbox;
use super::streams::{Entered, Kind, StreamId};
use crate::backend::{BackendError, MergeLimits, Preparation, Primitive, SharedBackend, Submitted};

/// Marks the completion token of a merged request.
const TOKEN_BIT: u64 = 1 << 62;
/// How long a batch may wait for more commands. Tokio rounds this up to its next millisecond.
const WAIT_MAX: Duration = Duration::from_micros(500);

/// The commands of one request.
pub(super) struct Batch {
    backend: SharedBackend,
    /// The token of each command's operation, in the order of their offsets.
    members: Vec<(usize, Primitive)>,
    /// Keeps snapshots waiting for writes until they can no longer be repeated.
    _preparation: Option<Preparation>,
    deadline: Instant,
}

/// An operation's place in a stream.
#[derive(Clone, Copy)]
pub(super) struct Membership {
    id: StreamId,
    /// True for one operation of each request.
    ends_request: bool,
}

/// The result of [`Shard::enter_stream`].
pub(super) enum Place {
    /// The caller submits the operation now.
    Alone(Option<Membership>),
    /// The caller tracks the operation, and passes it to [`Shard::hold`].
    Held(Membership, MergeLimits),
}

/// A shard's batches.
#[derive(Default)]
pub(super) struct Merger {
    /// The sessions that may have a batch.
    holding: RefCell<Vec<Rc<Inbox>>>,
    /// Wakes [`send_batches`], which runs when the connection's turn has ended.
    changed: Notify,
    in_flight: RefCell<Slab<Batch>>,
}

/// Returns whether a completion token belongs to a merged request.
#[inline]
pub(super) fn is_merged(token: u64) -> bool {
    token & TOKEN_BIT != 0
}

/// Returns the range of a plain read or write.
#[inline]
fn range_of(primitive: &Primitive) -> std::ops::Range<u64> {
    match primitive {
        Primitive::Read { offset, len } => *offset..offset + *len as u64,
        Primitive::Write { offset, data } => *offset..offset + data.len() as u64,
        _ => unreachable!("only plain reads and writes are merged"),
    }
}

/// Sends each batch when it is due.
pub(super) async fn send_batches(shard: Rc<Shard>) {
    loop {
        let (now, changed) = (Instant::now(), &shard.merger.changed);
        match shard.send_due(|batch| batch.deadline <= now) {
            Some(deadline) => drop(timeout_at(deadline, changed.notified()).await),
            None => changed.notified().await,
        }
    }
}

impl Shard {
    /// Decides whether a plain read or write, which has entered the gate, waits for its neighbours.
    #[inline]
    pub(super) fn enter_stream(backend: &SharedBackend, inbox: &Inbox, primitive: &Primitive) -> Place {
        let Some(limits) = backend.merge_limits() else { return Place::Alone(None) };
        let is_write = matches!(primitive, Primitive::Write { .. });
        let (kind, range) = (Kind { backend: Arc::as_ptr(backend).addr(), is_write }, range_of(primitive));
        if range.is_empty() {
            return Place::Alone(None);
        }
        match inbox.streams.borrow_mut().enter(kind, range, limits) {
            None => Place::Alone(None),
            Some(Entered::Alone(id)) => Place::Alone(Some(Membership { id, ends_request: true })),
            Some(Entered::Held(id)) => Place::Held(Membership { id, ends_request: false }, limits),
        }
    }

    /// Adds the operation `token` to the batch of its stream.
    pub(super) fn hold(
        &self,
        backend: &SharedBackend,
        inbox: &Rc<Inbox>,
        (token, primitive): (usize, Primitive),
        (membership, limits): (Membership, MergeLimits),
    ) {
        let range = range_of(&primitive);
        let extend = |batch: Option<Batch>| {
            let mut batch = batch.unwrap_or_else(|| Batch {
                backend: backend.clone(),
                members: Vec::new(),
                _preparation: primitive.modified_range().and_then(|_| backend.prepare_write()),
                deadline: Instant::now() + WAIT_MAX,
            });
            batch.members.push((token, primitive));
            batch
        };
        let [earlier, complete] = inbox.streams.borrow_mut().add(membership.id, range, limits, extend);
        if complete.is_none() {
            if !inbox.is_holding.replace(true) {
                self.merger.holding.borrow_mut().push(inbox.clone());
            }
            self.merger.changed.notify_one();
        }
        earlier.into_iter().chain(complete).for_each(|batch| self.send(batch));
    }

    /// Counts an operation of a stream as completed.
    #[inline]
    pub(super) fn leave_stream(&self, inbox: &Inbox, membership: Option<Membership>) {
        if membership.is_some_and(|it| inbox.streams.borrow_mut().leave(it.id, it.ends_request)) {
            self.merger.changed.notify_one();
        }
    }

    /// Sends all batches, so that no command starts after the response to an abort, a reset or a preemption.
    pub(super) fn send_held(&self) {
        self.send_due(|_| true);
    }

    /// Sends the batches that are due or late, and returns the first deadline of the others.
    fn send_due(&self, is_late: impl Fn(&Batch) -> bool) -> Option<Instant> {
        let (mut due, mut next) = (Vec::new(), None);
        self.merger.holding.borrow_mut().retain(|inbox| {
            let mut streams = inbox.streams.borrow_mut();
            streams.take_due(&is_late, &mut due);
            let deadline = streams.held().map(|batch| batch.deadline).min();
            next = next.into_iter().chain(deadline).min();
            inbox.is_holding.set(deadline.is_some());
            deadline.is_some()
        });
        due.into_iter().for_each(|batch| self.send(batch));
        next
    }

    fn send(&self, batch: Batch) {
        let ((first_token, first), (_, last)) = (&batch.members[0], &batch.members[batch.members.len() - 1]);
        if let Some(membership) = &mut self.ops.borrow_mut()[*first_token].membership {
            membership.ends_request = true;
        }
        if batch.members.len() == 1 {
            return self.send_singly(batch, None);
        }
        let (offset, end) = (range_of(first).start, range_of(last).end);
        let token = TOKEN_BIT | self.merger.in_flight.borrow().vacant_key() as u64;
        let submitted = if let Primitive::Read { .. } = first {
            batch.backend.submit(
                &self.context,
                Primitive::Read { offset, len: (end - offset) as usize },
                token,
            )
        } else {
            let parts = batch.members.iter().filter_map(|(_, member)| match member {
                Primitive::Write { data, .. } => Some(data.clone()),
                _ => None,
            });
            batch.backend.submit_merged_write(&self.context, offset, parts.collect(), token)
        };
        match submitted {
            Submitted::Pending => drop(self.merger.in_flight.borrow_mut().insert(batch)),
            Submitted::Done(result) => self.end_batch(batch, result),
        }
    }

    /// Submits each member by itself. After a `failure` of their request, those that nobody waits for end with that instead.
    fn send_singly(&self, batch: Batch, failure: Option<BackendError>) {
        for (token, primitive) in batch.members {
            let submitted = match failure {
                Some(error) if !self.ops.borrow()[token].may_continue() => Submitted::Done(Err(error)),
                _ => batch.backend.submit(&self.context, primitive, token as u64),
            };
            if let Submitted::Done(result) = submitted {
                self.complete_op(token, result);
            }
        }
    }

    /// Handles the completion of a merged request.
    pub(super) fn complete_merged(&self, token: u64, result: Result<Bytes, BackendError>) {
        let batch = self.merger.in_flight.borrow_mut().remove((token & !TOKEN_BIT) as usize);
        self.end_batch(batch, result);
    }

    fn end_batch(&self, batch: Batch, result: Result<Bytes, BackendError>) {
        let read_len: usize = batch.members.iter().map(|(_, member)| member.read_len()).sum();
        match result {
            Ok(data) if data.len() < read_len => self.send_singly(batch, Some(BackendError::OutOfRange)),
            Ok(mut data) => {
                for (token, member) in batch.members {
                    self.complete_op(token, Ok(data.split_to(member.read_len())));
                }
            }
            // The request may still land, or no other can succeed. Writes without room wait outside the gate.
            Err(error)
                if matches!(error, BackendError::Unknown | BackendError::Lost)
                    || (error == BackendError::NoSpace && read_len == 0) =>
            {
                batch.members.into_iter().for_each(|(token, _)| self.complete_op(token, Err(error)));
            }
            // One member's error must not become another's.
            Err(error) => self.send_singly(batch, Some(error)),
        }
    }
}
