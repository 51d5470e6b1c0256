//! The completions that the owner repeats for a requester that has missed them.

use tokio::time::sleep;

use super::*;
use crate::maintenance::completions::{COMPLETIONS_MAX, RETENTION};

async fn is_completed_again(ceph: &Fake, client: u64) -> bool {
    ceph.settle().await;
    ceph.request(RENAME, client);
    ceph.settle().await.contains(&format!("complete {client} with 0"))
}

#[tokio::test(start_paused = true)]
async fn only_a_success_of_this_owner_is_repeated() {
    let (ceph, watch) = start(Timeouts::default()).await;
    ceph.report(COMPLETE, CLIENT);
    watch.note_lock_request();
    assert!(!is_completed_again(&ceph, CLIENT).await, "an earlier handle has run it");
    for (notifier, result) in [(OTHER_CLIENT, 0), (OWNER, -libc::ERESTART), (OWNER, -libc::EIO)] {
        ceph.send_with(notifier, COMPLETE, CLIENT, result);
        assert!(!is_completed_again(&ceph, CLIENT).await, "{notifier} {result}");
    }
    ceph.report(COMPLETE, CLIENT);
    assert!(!is_completed_again(&ceph, OTHER_CLIENT).await);
    assert!(is_completed_again(&ceph, CLIENT).await);
    assert!(is_completed_again(&ceph, CLIENT).await, "the requester can miss it again");
}

#[tokio::test(start_paused = true)]
async fn repeated_completion_ends_the_checks_and_the_note_of_a_repeated_rebuild() {
    let (ceph, watch) = start_owner().await;
    ceph.request(REBUILD, CLIENT);
    ceph.report(COMPLETE, CLIENT);
    ceph.settle().await;
    ceph.request(REBUILD, CLIENT);
    let log = ceph.settle().await;
    assert!(log.contains(&"complete 2 with 0".to_owned()), "{log:?}");
    let last_note = log.iter().rfind(|entry| entry.contains("Requester(Rebuild)"));
    assert_eq!(last_note.unwrap(), "remove Requester(Rebuild) 2");
    assert!(!watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn rebuild_that_librbd_may_run_again_is_checked_and_not_completed() {
    let (ceph, watch) = start_owner().await;
    ceph.report(COMPLETE, CLIENT);
    sleep(RETENTION).await;
    ceph.settle().await;
    ceph.request(REBUILD, CLIENT);
    assert_eq!(ceph.settle().await, ["read sequence", "set Requester(Rebuild) 2", "ack"]);
    assert!(watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn oldest_completion_is_forgotten_at_the_limit() {
    let (ceph, _watch) = start_owner().await;
    for client in (CLIENT..).take(COMPLETIONS_MAX + 1) {
        ceph.report(COMPLETE, client);
    }
    assert!(!is_completed_again(&ceph, CLIENT).await);
    assert!(is_completed_again(&ceph, CLIENT + 1).await);
}
