//! When changes are checked in the stored object map, and what is corrected after a rebuild.

use tokio::time::sleep;

use super::*;

async fn start_rebuild() -> (Fake, Arc<HeaderWatch<Fake>>) {
    let (ceph, watch) = start_owner().await;
    ceph.state().snapshots = vec![4, 5];
    ceph.request(REBUILD, CLIENT);
    assert_eq!(ceph.settle().await, ["read sequence", "set Requester(Rebuild) 2", "ack"]);
    (ceph, watch)
}

/// Checks a write to one object.
async fn write(watch: &HeaderWatch<Fake>, object: u64) {
    watch.rebuilds.check(object * OBJECT_BYTES..object * OBJECT_BYTES + 512).await.unwrap();
}

/// Announces that librbd has saved its map, and returns the calls that follow.
async fn save_map(ceph: &Fake) -> Vec<String> {
    ceph.settle().await;
    ceph.report(HEADER_UPDATE, CLIENT);
    ceph.settle().await
}

#[tokio::test(start_paused = true)]
async fn checks_begin_at_once_with_a_request_that_may_run_here() {
    let (ceph, watch) = start(Timeouts::default()).await;
    ceph.request(REBUILD, CLIENT);
    assert!(!watch.rebuilds.may_be_running(), "another client has the lock");
    watch.note_lock_request();
    ceph.request(SPARSIFY, OTHER_CLIENT);
    assert!(!watch.rebuilds.may_be_running());
    ceph.request(REBUILD, CLIENT);
    assert!(watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn checks_end_only_after_the_changes_that_were_in_flight_at_the_completion() {
    let (ceph, watch) = start_rebuild().await;
    let stall = ceph.0.stall.lock().await;
    ceph.report(COMPLETE, CLIENT);
    ceph.settle().await;
    assert!(watch.rebuilds.may_be_running());
    drop(stall);
    assert!(ceph.settle().await.contains(&"flush".to_owned()));
    assert!(!watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn checks_go_on_until_the_owner_has_completed_every_rebuild() {
    let (ceph, watch) = start_rebuild().await;
    ceph.request(REBUILD, OTHER_CLIENT);
    ceph.report(COMPLETE, OTHER_CLIENT);
    // The previous holder of the lock reports the same request.
    ceph.send_with(OTHER_CLIENT, COMPLETE, CLIENT, -libc::ERESTART);
    ceph.settle().await;
    assert!(watch.rebuilds.may_be_running());
    ceph.report(COMPLETE, CLIENT);
    ceph.settle().await;
    assert!(!watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn check_enters_the_objects_of_a_change_that_the_stored_map_lacks() {
    let (ceph, watch) = start_rebuild().await;
    ceph.state().unlisted = [0, 2, 3].into();
    write(&watch, 1).await;
    assert_eq!(ceph.settle().await, ["read map 1..2"]);
    watch.rebuilds.check(2 * OBJECT_BYTES - 512..2 * OBJECT_BYTES + 512).await.unwrap();
    assert_eq!(ceph.settle().await, ["read map 1..3", "list [2]"]);
    for call in ["read map", "list"] {
        ceph.fail(call, Errno::ETIMEDOUT);
        assert!(watch.rebuilds.check(0..512).await.is_err(), "the change must fail with {call}");
    }
}

#[tokio::test(start_paused = true)]
async fn changed_objects_are_marked_in_the_head_and_in_newer_snapshots_before_the_rebuild_ends() {
    let (ceph, watch) = start_rebuild().await;
    write(&watch, 1).await;
    ceph.state().snapshots.push(6);
    // The requester repeats its request.
    ceph.request(REBUILD, CLIENT);
    write(&watch, 7).await;
    ceph.settle().await;
    ceph.request(HEADER_UPDATE, OTHER_CLIENT);
    assert_eq!(ceph.settle().await, ["ack"], "only the owner's librbd saves the map");
    assert_eq!(save_map(&ceph).await, ["mark {1, 7} in head", "mark {1, 7} in snapshot 6", "ack"]);

    ceph.report(COMPLETE, CLIENT);
    assert_eq!(save_map(&ceph).await, ["ack"]);
    ceph.request(REBUILD, OTHER_CLIENT);
    assert_eq!(save_map(&ceph).await, ["mark {} in head", "ack"], "the next rebuild starts afresh");
}

#[tokio::test(start_paused = true)]
async fn all_objects_are_looked_up_if_a_flatten_has_overlapped_the_rebuild() {
    let (flatten, flattened, rebuild) =
        ((FLATTEN, OTHER_CLIENT), (COMPLETE, OTHER_CLIENT), (REBUILD, CLIENT));
    for (notifications, overlaps) in [
        ([flatten, rebuild, flattened], true),
        ([rebuild, flatten, flattened], true),
        ([flatten, flattened, rebuild], false),
    ] {
        let (ceph, _watch) = start_owner().await;
        notifications.into_iter().for_each(|(op, client)| ceph.report(op, client));
        assert_eq!(save_map(&ceph).await[0] == "list all", overlaps, "{notifications:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_watch_counts_as_a_rebuild_until_one_would_have_shown_itself() {
    for (has_lock, flushes) in [(true, &["flush"][..]), (false, &[])] {
        let (ceph, watch) = if has_lock { start_owner().await } else { start(Timeouts::default()).await };
        let stall = ceph.0.stall.lock().await;
        ceph.lose_watch();
        assert!(watch.rebuilds.may_be_running());
        sleep(Duration::from_secs(600)).await;
        drop(stall);
        // A requester repeats its request after 30 s.
        sleep(Duration::from_secs(31)).await;
        assert_eq!(ceph.settle().await, ["watch"]);
        assert!(watch.rebuilds.may_be_running());
        sleep(Duration::from_secs(30)).await;
        assert_eq!(ceph.settle().await, flushes, "a flush would request the lock");
        assert!(!watch.rebuilds.may_be_running());
    }
}

#[tokio::test(start_paused = true)]
async fn each_loss_of_the_watch_has_its_own_aftermath() {
    let (ceph, watch) = start_owner().await;
    for _ in 0..2 {
        ceph.lose_watch();
        sleep(Duration::from_secs(30)).await;
        assert!(watch.rebuilds.may_be_running());
    }
    sleep(Duration::from_secs(30)).await;
    assert!(!watch.rebuilds.may_be_running());
}

/// librbd reports progress only when it starts an object, and an interrupted requester repeats nothing.
#[tokio::test(start_paused = true)]
async fn rebuild_that_stalls_after_a_lost_watch_is_checked_until_it_completes() {
    let (ceph, watch) = start_rebuild().await;
    ceph.lose_watch();
    sleep(Duration::from_secs(600)).await;
    assert!(watch.rebuilds.may_be_running());
    ceph.report(COMPLETE, CLIENT);
    ceph.settle().await;
    assert!(!watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn progress_of_an_unknown_operation_of_the_owner_counts_as_a_rebuild_after_a_lost_watch() {
    for (is_lost, notifier, is_known, expected) in [
        (true, OWNER, false, true),
        (false, OWNER, false, false),
        (true, OTHER_CLIENT, false, false),
        (true, OWNER, true, false),
    ] {
        let (ceph, watch) = start_owner().await;
        if is_known {
            ceph.request(SPARSIFY, CLIENT);
        }
        if is_lost {
            ceph.lose_watch();
        }
        ceph.settle().await;
        ceph.send_with(notifier, PROGRESS, CLIENT, 0);
        sleep(Duration::from_secs(600)).await;
        assert_eq!(watch.rebuilds.may_be_running(), expected, "{is_lost} {notifier} {is_known}");
        ceph.report(COMPLETE, CLIENT);
        ceph.settle().await;
        assert!(!watch.rebuilds.may_be_running());
    }
}

/// A requester does not repeat its request while it sees progress.
#[tokio::test(start_paused = true)]
async fn rebuild_that_was_requested_before_a_lost_watch_is_checked_until_it_completes() {
    for (op, result) in [(REBUILD, 0), (COMPLETE, -libc::ERESTART)] {
        let (ceph, watch) = start_owner().await;
        ceph.send_with(CLIENT, op, CLIENT, result);
        ceph.lose_watch();
        for _ in 0..10 {
            sleep(Duration::from_secs(9)).await;
            ceph.report(PROGRESS, CLIENT);
            assert!(watch.rebuilds.may_be_running(), "{op}");
        }
        ceph.report(COMPLETE, CLIENT);
        ceph.settle().await;
        assert!(!watch.rebuilds.may_be_running());
    }
}
