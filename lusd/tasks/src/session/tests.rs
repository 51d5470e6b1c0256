use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

use super::*;
use crate::registry::Sessions;

fn unit() -> Arc<Unit> {
    let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
    let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
    Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1)
}

/// A connection announces its ORDERED and HEAD OF QUEUE tasks in the mailboxes of the session's other connections. A
/// closed connection with I/O still in RADOS keeps receiving these announcements, but no longer reads them.
#[test]
fn announcements_of_finished_ordered_and_head_of_queue_tasks_do_not_pile_up_in_an_unread_mailbox() {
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
    // The announcement of the task that is still running stays in the mailbox.
    assert!(
        matches!(&messages[0], SiblingMessage::Ordering(foreign) if foreign.announcement.command_sn == Serial(0))
    );
    drop(running);
}
