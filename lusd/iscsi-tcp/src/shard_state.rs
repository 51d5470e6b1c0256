//! The state that the iSCSI front end keeps on each shard.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Instant;

use lusd_block::shard::FrontEndState;
use lusd_iscsi::SessionHandle;
use lusd_tasks::session::Session;

/// The iSCSI sessions of one shard.
#[derive(Default)]
pub(crate) struct ShardState {
    /// The protocol state and the SCSI state of each session, by TSIH.
    sessions: RefCell<HashMap<u16, (SessionHandle, Rc<Session>)>>,
}

impl FrontEndState for ShardState {
    fn tick(&self, _now: Instant) {}
}

impl ShardState {
    /// Returns the session with this TSIH, if it is on this shard.
    pub(crate) fn session(&self, tsih: u16) -> Option<(SessionHandle, Rc<Session>)> {
        self.sessions.borrow().get(&tsih).cloned()
    }

    /// Registers a session that has just logged in.
    pub(crate) fn add_session(&self, protocol: SessionHandle, session: &Rc<Session>) {
        self.sessions.borrow_mut().insert(session.id, (protocol, session.clone()));
    }

    /// Unregisters a session after its last connection has closed.
    pub(crate) fn remove_session(&self, session: &Rc<Session>) {
        let mut sessions = self.sessions.borrow_mut();
        if sessions.get(&session.id).is_some_and(|(_, held)| Rc::ptr_eq(held, session)) {
            sessions.remove(&session.id);
        }
    }
}
