//! Two hosts with one iSCSI name behind one address are detected, and a single host is not mistaken for them.

use std::net::Shutdown;

use lusd_block::stale::limits::INITIATOR_TIMEOUT_MIN;

use crate::clock;
use crate::gateway::{Gateway, HOST, TARGET, limits};
use crate::initiator::Initiator;

const LOGINS: usize = 8;

/// Logs in `LOGINS` times with one ISID, and returns the initiator names that the daemon reports as duplicates. Calls
/// `before_next` on each session before the next login replaces that session.
fn names_found_after_logins(before_next: impl Fn(&mut Initiator)) -> Vec<String> {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let mut old = gateway.session();
    for _ in 0..LOGINS {
        before_next(&mut old);
        let mut new = gateway.connect();
        new.isid = old.isid;
        new.login(HOST, TARGET, "").unwrap();
        old = new;
    }
    gateway.service.tasks.sessions.duplicate_names().into_iter().map(|(name, _)| name).collect()
}

#[test]
fn logins_that_keep_replacing_an_active_session_are_reported_as_a_duplicate_host_name() {
    let _paused = clock::pause();
    assert_eq!(names_found_after_logins(Initiator::ping), [HOST]);
}

#[test]
fn logins_that_replace_a_closed_session_are_not_reported_as_a_duplicate_host_name() {
    assert!(names_found_after_logins(|old| old.stream.shutdown(Shutdown::Write).unwrap()).is_empty());
}

#[test]
fn logins_that_replace_a_long_silent_session_are_not_reported_as_a_duplicate_host_name() {
    assert!(names_found_after_logins(|_| clock::pass(INITIATOR_TIMEOUT_MIN)).is_empty());
}

#[test]
fn sessions_with_different_isids_are_not_reported_as_a_duplicate_host_name() {
    let (gateway, _) = Gateway::with_ram(limits(), 2);
    let mut sessions: Vec<_> = (0..LOGINS).map(|_| gateway.session()).collect();
    gateway.service.tasks.sessions.reset_all();
    for session in &mut sessions {
        session.end();
    }
    assert!(gateway.service.tasks.sessions.duplicate_names().is_empty());
}
