//! The state that the iSCSI front end keeps on each shard.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use lusd_common::clock;
use lusd_iscsi::SessionHandle;
use lusd_tasks::session::Session;

/// Idle connections wake at multiples of this many milliseconds, so that one wakeup of the shard's thread serves many
/// of them.
const WAKE_INTERVAL_MS: u64 = 50;

/// The iSCSI sessions of one shard.
#[derive(Default)]
pub(crate) struct ShardState {
    /// The protocol state and the SCSI state of each session, by TSIH.
    sessions: RefCell<HashMap<u16, (SessionHandle, Rc<Session>)>>,
    /// The time from which the shared wakeups are counted.
    origin: OnceCell<Instant>,
}

impl ShardState {
    /// Rounds the deadline `at` up to the next wakeup time shared by the shard's connections.
    pub(crate) fn align_wakeup(&self, at: Instant) -> Instant {
        let origin = *self.origin.get_or_init(clock::now);
        let since = at.saturating_duration_since(origin);
        let ms = since.as_secs() * 1000 + u64::from(since.subsec_millis());
        origin + Duration::from_millis((ms + 1).next_multiple_of(WAKE_INTERVAL_MS))
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_wakeup_times_of_idle_connections_round_up_to_the_same_instant() {
        let (state, now) = (ShardState::default(), Instant::now());
        state.origin.set(now).unwrap();
        let at = |ms: u64| state.align_wakeup(now + Duration::from_millis(ms));
        assert_eq!(at(1001), at(1049));
        assert!(at(1049) < at(1050) && at(1050) > now + Duration::from_millis(1050));
    }
}
