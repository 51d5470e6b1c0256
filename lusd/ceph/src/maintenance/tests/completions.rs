//! The completions that the owner repeats for a requester that has missed them.

use tokio::time::sleep;

use super::*;
use crate::maintenance::completions::REQUESTS_MAX;

/// Delivers a request of `client`, and returns whether the owner sends its completion.
async fn is_completed_again(ceph: &Fake, client: u64) -> bool {
    ceph.settle().await;
    ceph.request(RENAME, client);
    ceph.settle().await.contains(&format!("complete {client} with 0"))
}

async fn succeed(ceph: &Fake, op: u32, client: u64) {
    ceph.request(op, client);
    ceph.report(COMPLETE, client);
    ceph.settle().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_success_of_this_handle_is_repeated() {
    let (ceph, watch) = start(Timeouts::default()).await;
    ceph.request(RENAME, CLIENT);
    watch.note_lock_request();
    ceph.report(COMPLETE, CLIENT);
    assert!(!is_completed_again(&ceph, CLIENT).await, "an earlier handle has run it");
    for (notifier, result) in [(OTHER_CLIENT, 0), (OWNER, -libc::ERESTART), (OWNER, -libc::EIO)] {
        ceph.send_with(notifier, COMPLETE, CLIENT, result);
        assert!(!is_completed_again(&ceph, CLIENT).await, "{notifier} {result}");
    }
    ceph.report(COMPLETE, CLIENT);
    assert!(!is_completed_again(&ceph, OTHER_CLIENT).await);
    assert!(is_completed_again(&ceph, CLIENT).await);
}

#[tokio::test(start_paused = true)]
async fn repeated_request_begins_no_checks() {
    let (ceph, watch) = start_owner().await;
    succeed(&ceph, REBUILD, CLIENT).await;
    ceph.request(REBUILD, OTHER_CLIENT);
    ceph.settle().await;
    ceph.request(REBUILD, CLIENT);
    assert_eq!(ceph.settle().await, ["ack", "complete 2 with 0", "ack", "flush"]);
    assert!(watch.rebuilds.may_be_running());
    ceph.report(COMPLETE, OTHER_CLIENT);
    ceph.settle().await;
    assert!(!watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn success_is_forgotten_five_minutes_after_its_last_completion() {
    let (ceph, watch) = start_owner().await;
    succeed(&ceph, REBUILD, CLIENT).await;
    for _ in 0..2 {
        sleep(Duration::from_secs(299)).await;
        ceph.request(REBUILD, CLIENT);
        assert_eq!(ceph.settle().await, ["ack", "complete 2 with 0", "ack"]);
    }
    sleep(Duration::from_secs(301)).await;
    ceph.request(REBUILD, CLIENT);
    assert_eq!(ceph.settle().await, ["read sequence", "ack"]);
    assert!(watch.rebuilds.may_be_running(), "librbd may run it again");
}

#[tokio::test(start_paused = true)]
async fn oldest_request_is_forgotten_at_the_limit_and_repetitions_do_not_count() {
    let (ceph, _watch) = start_owner().await;
    for client in (CLIENT..).take(REQUESTS_MAX + 1) {
        succeed(&ceph, RENAME, client).await;
    }
    for client in [CLIENT + 2, CLIENT + 2, CLIENT + 1] {
        assert!(is_completed_again(&ceph, client).await);
    }
    assert!(!is_completed_again(&ceph, CLIENT).await);
}
