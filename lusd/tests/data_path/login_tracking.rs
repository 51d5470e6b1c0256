//! The record of hosts that may have cached LUN numbers. A host is added before it sees a LUN, and removed when it logs out voluntarily.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lusd_tasks::login_tracker::{LoginTracker, Names};

use crate::clock;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, op};

/// Starts a task that stores the login tracker's entries in a set instead of in RADOS, and returns that set.
fn record(gateway: &Gateway) -> Arc<Mutex<BTreeSet<Names>>> {
    let record: Arc<Mutex<BTreeSet<Names>>> = Arc::default();
    let (tracker, kept): (Arc<LoginTracker>, _) =
        (gateway.service.tasks.login_tracker.clone(), record.clone());
    tracker.enable_recording();
    gateway.runtime.spawn(async move {
        loop {
            tracker.due().await;
            let due = tracker.to_write(false);
            {
                let mut kept = kept.lock().unwrap();
                kept.extend(due.enter.iter().map(|(names, _)| names.clone()));
                for names in &due.leave {
                    kept.remove(names);
                }
            }
            tracker.mark_written(&due);
        }
    });
    record
}

#[test]
fn login_tracker_forgets_a_host_on_voluntary_logout_but_not_on_disconnect_or_requested_logout() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 2);
    let record = record(&gateway);
    let names = |host: &str| (TARGET.to_owned(), host.to_owned(), None);
    let is_recorded = |host| record.lock().unwrap().contains(&names(host));
    let only_the_other_is_left =
        || until("the connection is closed", || gateway.service.tasks.sessions.connections() == 1);

    let _other = gateway.session_of(OTHER_HOST, "");
    let mut host = gateway.session();
    assert!(is_recorded(HOST), "the host is recorded at login");
    host.logout();
    until("the host is removed from the record", || !is_recorded(HOST));
    assert!(is_recorded(OTHER_HOST));

    drop(gateway.session());
    only_the_other_is_left();
    assert!(is_recorded(HOST), "a lost connection keeps the entry");

    let mut host = gateway.session();
    gateway.service.tasks.sessions.ask_for_logout();
    host.expect_pdu(op::ASYNC_MESSAGE);
    host.logout();
    only_the_other_is_left();
    assert!(is_recorded(HOST), "a requested logout keeps the entry");
}

#[test]
fn login_is_delayed_but_succeeds_if_the_login_tracker_cannot_persist_the_hosts_entry() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    gateway.service.tasks.login_tracker.enable_recording();
    let begun = clock::now();
    gateway.session().run(&Command::test_unit_ready()).good();
    assert!(clock::since(begun) >= Duration::from_secs(1), "the login waits for the record first");
}
