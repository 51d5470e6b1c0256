//! Holds a task's response until the session's [response order](crate::session::response_order) lets it go.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use lusd_block::shard::inbox::ForwardOutcome;
use lusd_sam::{CommandResult, DataOut, Transport};
use lusd_scsi::{SenseKey, Status, opcode};

use super::context::TaskContext;
use super::state::Tasks;
use super::task::{End, Intake, State, Task};
use crate::forward::wire::is_attention;
use crate::session::Session;
use crate::session::response_order::Ticket;

/// Returns true for every unit attention and every change of a reservation. RFC 7143 4.2.2.3.4 requires a fence for those
/// that report aborted tasks.
fn needs_fence(cdb: &[u8], end: &End) -> bool {
    match end {
        End::Check(check) => check.code.key == SenseKey::UnitAttention,
        End::Good(data) => success_needs_fence(cdb, data),
        End::Relayed(answer) => relay_needs_fence(cdb, answer),
        _ => false,
    }
}

fn success_needs_fence(cdb: &[u8], data: &[u8]) -> bool {
    opcode::changes_reservation(cdb) || opcode::is_request_sense(cdb) && is_attention(data)
}

fn relay_needs_fence(cdb: &[u8], answer: &CommandResult) -> bool {
    is_attention(&answer.sense)
        || answer.status == Status::Good as u8 && success_needs_fence(cdb, &answer.data)
}

impl Task {
    /// Gives the owner's response a ticket as soon as it arrives. The connections take their outcomes in any order.
    pub(super) fn keep_owners_order<F: Future<Output = ForwardOutcome>>(
        &mut self,
        session: Rc<Session>,
        outcome: F,
    ) -> impl Future<Output = ForwardOutcome> + use<F> {
        let (slot, lun, cdb) = (Rc::new(Cell::new(None)), self.lun, self.cdb.clone());
        self.attempt.as_mut().expect("the task is being forwarded").ticket = Some(slot.clone());
        async move {
            let outcome = outcome.await;
            if let ForwardOutcome::Response(answer) = &outcome
                && session.has_several_connections()
            {
                slot.set(Some(session.ticket(Some(lun), relay_needs_fence(&cdb, answer))));
            }
            outcome
        }
    }

    /// Removes the ticket of the owner's response.
    pub(super) fn take_ticket(&self) -> Option<Ticket> {
        self.attempt.as_ref()?.ticket.as_ref()?.take()
    }
}

impl Tasks {
    /// Ends a task of a session that allows several connections. An aborted task ends at once.
    #[inline(never)]
    pub(super) fn end_in_order(
        &mut self,
        mut task: Task,
        end: End,
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        let Some(membership) = self.nexus.membership().filter(|_| !matches!(end, End::Silent | End::Cleared))
        else {
            return self.finish(&task, end, cx);
        };
        let (session, is_fenced) = (&membership.session, needs_fence(&task.cdb, &end));
        let ticket = match task.take_ticket().filter(|ticket| ticket.is_fenced() == is_fenced) {
            Some(ticket) => ticket,
            None if session.needs_ticket(is_fenced) => session.ticket(Some(task.lun), is_fenced),
            None => return self.finish(&task, end, cx),
        };
        if ticket.poll(membership) {
            return self.release(&task, (ticket, end), cx);
        }
        if task.intake == Intake::Complete && task.write_len > 0 {
            (task.data, task.charge) = (Bytes::new(), None);
        }
        if std::mem::replace(&mut task.intake, Intake::Complete) == Intake::Undecided {
            cx.proto.accept(task.tag, DataOut::None);
        }
        self.table.put(task, State::Held(Box::new((ticket, end))));
    }

    /// Sends a response that has a ticket.
    pub(super) fn release(
        &mut self,
        task: &Task,
        (ticket, end): (Ticket, End),
        cx: &mut TaskContext<'_, impl Transport>,
    ) {
        self.finish(task, end, cx);
        if ticket.is_fenced() {
            self.management.keep_fence(ticket);
        }
    }
}
