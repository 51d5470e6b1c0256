//! Acknowledgements, the note of a flatten, its copy-ups, and the renewal of the watch.

use tokio::time::sleep;

use super::*;

#[tokio::test(start_paused = true)]
async fn only_an_empty_notification_is_acknowledged_with_a_payload() {
    let (ceph, _watch) = start_owner().await;
    ceph.deliver(CLIENT, Vec::new());
    assert_eq!(ceph.settle().await, ["ack lus"]);
    for op in [0, HEADER_UPDATE, PROGRESS, COMPLETE, UNQUIESCE] {
        ceph.report(op, CLIENT);
        assert_eq!(ceph.settle().await, ["ack"], "{op}");
    }
}

#[tokio::test(start_paused = true)]
async fn flatten_is_noted_from_before_the_acknowledgement_until_it_completes() {
    let (ceph, _watch) = start_owner().await;
    ceph.request(FLATTEN, CLIENT);
    assert_eq!(ceph.settle().await, ["set FlattenRequester 2", "ack"]);
    ceph.request(SPARSIFY, OTHER_CLIENT);
    ceph.report(COMPLETE, OTHER_CLIENT);
    assert_eq!(ceph.settle().await, ["ack", "ack"]);
    ceph.send_with(OWNER, COMPLETE, CLIENT, -libc::ERESTART);
    assert_eq!(ceph.settle().await, ["ack"], "the requester will ask the next holder");
    ceph.report(COMPLETE, CLIENT);
    assert_eq!(ceph.settle().await, ["remove FlattenRequester 2", "ack"]);
}

#[tokio::test(start_paused = true)]
async fn slow_removal_of_a_note_does_not_overtake_the_next_request() {
    let (ceph, _watch) = start_owner().await;
    ceph.request(FLATTEN, CLIENT);
    ceph.settle().await;
    let stall = ceph.0.stall.lock().await;
    ceph.report(COMPLETE, CLIENT);
    ceph.settle().await;
    ceph.request(FLATTEN, OTHER_CLIENT);
    ceph.settle().await;
    drop(stall);
    assert_eq!(ceph.settle().await, ["remove FlattenRequester 2", "ack", "set FlattenRequester 3", "ack"]);
}

#[tokio::test(start_paused = true)]
async fn copy_ups_are_finished_for_a_flatten_that_runs_here_and_would_skip_them() {
    for (op, has_lock, skips, expected) in [
        (FLATTEN, true, true, true),
        (FLATTEN, true, false, false),
        (FLATTEN, false, true, false),
        (SPARSIFY, true, true, false),
    ] {
        let (ceph, _watch) = if has_lock { start_owner().await } else { start(Timeouts::default()).await };
        ceph.state().flatten_skips = skips;
        ceph.request(op, CLIENT);
        assert_eq!(ceph.settle().await.contains(&"copy up".to_owned()), expected, "{op} {has_lock} {skips}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_ups_stop_when_the_flatten_completes_or_the_image_is_closed() {
    for is_closed in [false, true] {
        let (ceph, watch) = start_owner().await;
        ceph.state().flatten_skips = true;
        ceph.request(FLATTEN, CLIENT);
        if is_closed {
            watch.close()
        } else {
            ceph.report(COMPLETE, CLIENT)
        }
        assert!(ceph.settle().await.contains(&"copy nothing up".to_owned()), "{is_closed}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_watch_is_renewed_until_that_succeeds() {
    let (ceph, watch) = start_owner().await;
    (0..2).for_each(|_| ceph.fail("watch", Errno::ETIMEDOUT));
    ceph.lose_watch();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(ceph.settle().await, [&["watch", "watch"][..], &RENEWED].concat());
    ceph.deliver(CLIENT, Vec::new());
    watch.close();
    assert_eq!(ceph.settle().await, ["ack lus", "unwatch"]);
}

#[tokio::test(start_paused = true)]
async fn writes_are_held_from_the_loss_of_the_watch_until_an_unnoticed_snapshot_has_ended() {
    for is_fenced in [false, true] {
        let (ceph, watch) = start_owner().await;
        ceph.fail("watch", if is_fenced { Errno::ESHUTDOWN } else { Errno::ETIMEDOUT });
        ceph.lose_watch();
        let owner = ceph.clone();
        watch.hold.defer(Box::new(move || owner.log("write")));
        sleep(Duration::from_secs(10)).await;
        let (before, after) = if is_fenced { (&[][..], &[][..]) } else { RENEWED.split_at(4) };
        assert_eq!(ceph.settle().await, [&["watch"][..], before, &["write"], after].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn watch_is_not_renewed_after_a_fence_a_removal_or_the_close() {
    for errno in [Errno::ESHUTDOWN, Errno::ENOENT] {
        let (ceph, watch) = start_owner().await;
        ceph.fail("watch", errno);
        ceph.lose_watch();
        sleep(Duration::from_secs(600)).await;
        assert_eq!(ceph.settle().await, ["watch"]);
        assert!(watch.rebuilds.may_be_running(), "a request would go unnoticed");
    }
    let (ceph, watch) = start_owner().await;
    ceph.lose_watch();
    watch.close();
    assert_eq!(ceph.settle().await, ["unwatch"]);
}
