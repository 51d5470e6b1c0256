use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

use super::*;
use crate::registry::Sessions;

fn unit() -> Arc<Unit> {
    let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
    let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
    Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1)
}

/// A closed connection with I/O still in RADOS no longer reads its mailbox, while another connection keeps posting to it.
#[test]
fn ordering_messages_of_finished_tasks_are_pruned_from_a_connections_unread_mailbox() {
    let (sessions, session, unit) = (Sessions::default(), Session::new(1, 4), unit());
    let handles = [(); 2].map(|()| sessions.register(Arc::default(), std::net::Ipv4Addr::LOCALHOST.into()));
    let (active, silent) = (session.enter(0, &handles[0]), session.enter(1, &handles[1]));
    let running = active.announce(Serial(0), &unit, Kind::Head);
    for i in 1..10_000 {
        let kind = if i % 2 == 0 { Kind::Head } else { Kind::Ordered };
        drop(active.announce(Serial(i), &unit, kind));
    }
    let messages = silent.mailbox.take();
    assert!(messages.len() <= PRUNE_THRESHOLD, "{} messages", messages.len());
    // Pruning keeps the announcement of the task that is still running.
    assert!(
        matches!(&messages[0], SiblingMessage::Ordering(foreign) if foreign.announcement.command_sn == Serial(0))
    );
    drop(running);
}
