//! The response fence of a session with several connections (RFC 7143 4.2.2.3.3).
//!
//! A fenced response is sent once the initiator has acknowledged the earlier ones. Later responses for its LUN are held
//! until the initiator has acknowledged the fenced one. A connection that closes drops its held responses, and the host
//! repeats those commands.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use lusd_scsi::Lun;

use super::{Membership, Session, SiblingMessage};

/// The LUN of each [`Ticket`], by number. `None` stands for all LUNs.
type Tickets = BTreeMap<u64, Option<Lun>>;

/// The outstanding tickets of a session.
#[derive(Debug, Default)]
pub(super) struct ResponseOrder {
    last: u64,
    all: Tickets,
    fenced: Tickets,
}

/// A response's position in the order. The ticket lasts until the response is sent, or until a fenced response is
/// acknowledged.
pub(crate) struct Ticket {
    session: Rc<Session>,
    number: u64,
    lun: Option<Lun>,
    /// Counts the other connections with unacknowledged statuses, once all earlier responses are sent.
    unacknowledged: OnceCell<Rc<Cell<usize>>>,
}

impl Session {
    /// Returns true while responses can overtake each other on different connections.
    pub(crate) fn has_several_connections(&self) -> bool {
        self.members.borrow().len() > 1
    }

    /// Returns true while a fenced response is unsent or unacknowledged.
    pub(crate) fn has_fence(&self) -> bool {
        !self.responses.borrow().fenced.is_empty()
    }

    /// Returns true if a new response may have to wait.
    pub(crate) fn needs_ticket(&self, is_fenced: bool) -> bool {
        self.has_fence()
            || is_fenced && (self.has_several_connections() || !self.responses.borrow().all.is_empty())
    }

    /// Appends a response for `lun`, or for all LUNs, to the order.
    pub(crate) fn ticket(self: &Rc<Self>, lun: Option<Lun>, is_fenced: bool) -> Ticket {
        let mut order = self.responses.borrow_mut();
        order.last += 1;
        let number = order.last;
        order.all.insert(number, lun);
        if is_fenced {
            order.fenced.insert(number, lun);
        }
        Ticket { session: self.clone(), number, lun, unacknowledged: OnceCell::new() }
    }
}

impl Ticket {
    pub(crate) fn is_fenced(&self) -> bool {
        self.session.responses.borrow().fenced.contains_key(&self.number)
    }

    /// Returns true if no earlier ticket holds the response back.
    pub(crate) fn is_next(&self) -> bool {
        let order = self.session.responses.borrow();
        let awaited = if self.is_fenced() { &order.all } else { &order.fenced };
        !awaited.range(..self.number).any(|(_, lun)| lun.zip(self.lun).is_none_or(|(a, b)| a == b))
    }

    /// Returns true if the response may be sent. Asks the other connections for acknowledgements when only those are
    /// missing.
    pub(crate) fn poll(&self, sender: &Membership) -> bool {
        let ask = || {
            let left = Rc::default();
            sender.broadcast(&left, SiblingMessage::Acknowledge);
            left
        };
        self.is_next() && (!self.is_fenced() || self.unacknowledged.get_or_init(ask).get() == 0)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut order = self.session.responses.borrow_mut();
        order.all.remove(&self.number);
        if order.fenced.remove(&self.number).is_some() || !order.fenced.is_empty() {
            self.session.members.borrow().iter().for_each(|member| member.handle.notify.notify_one());
        }
    }
}
