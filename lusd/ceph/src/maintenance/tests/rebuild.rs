//! When changes are checked in the stored object map, and what is corrected after a rebuild.

use tokio::time::sleep;

use super::*;

async fn start_rebuild() -> (Fake, Arc<HeaderWatch<Fake>>) {
    let (ceph, watch) = start_owner().await;
    ceph.state().snapshots = vec![4, 5];
    ceph.request(REBUILD, CLIENT);
    assert_eq!(ceph.settle().await, ["read sequence", "ack"]);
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

/// A rebuild that waits for an OSD is silent, and an interrupted requester repeats nothing.
#[tokio::test(start_paused = true)]
async fn lost_watch_counts_as_a_rebuild_until_the_handle_is_closed() {
    let (ceph, watch) = start_rebuild().await;
    ceph.lose_watch();
    ceph.settle().await;
    ceph.report(COMPLETE, CLIENT);
    sleep(Duration::from_secs(3600)).await;
    assert!(watch.rebuilds.may_be_running());
}

#[tokio::test(start_paused = true)]
async fn reopen_is_due_only_after_the_renewal_and_the_changes_in_flight() {
    for (has_lock, calls) in [(true, &RENEWED[..]), (false, &["watch"])] {
        let (ceph, watch) = if has_lock { start_owner().await } else { start(Timeouts::default()).await };
        let stall = ceph.0.stall.lock().await;
        ceph.lose_watch();
        sleep(Duration::from_secs(600)).await;
        assert!(watch.rebuilds.may_be_running() && !*watch.was_lost.borrow());
        drop(stall);
        assert_eq!(ceph.settle().await, calls, "without the lock, a flush would request it");
        assert!(*watch.was_lost.borrow());
    }
}

#[tokio::test(start_paused = true)]
async fn clone_that_loses_its_watch_is_noted_before_the_reopen_unless_it_was_flattened_earlier() {
    for (result, is_noted) in [(0, false), (-libc::EIO, true), (-libc::ERESTART, true)] {
        let (ceph, watch) = start_owner().await;
        watch.note_parent();
        ceph.request(FLATTEN, CLIENT);
        ceph.send_with(OWNER, COMPLETE, CLIENT, result);
        ceph.settle().await;
        ceph.fail("set UnwatchedClone", Errno::ENOSPC);
        ceph.lose_watch();
        ceph.settle().await;
        assert_eq!(*watch.was_lost.borrow(), !is_noted, "{result}");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(ceph.settle().await.contains(&"set UnwatchedClone 1".to_owned()), is_noted, "{result}");
        assert!(*watch.was_lost.borrow());
    }
}
