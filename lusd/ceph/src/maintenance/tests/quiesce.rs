//! What a snapshot waits for, and how long it holds new writes. A quiesce runs on a thread, so each of its timeouts is
//! either reached by a wait that cannot end, or never.

use tokio::runtime::{Builder, Runtime};

use super::*;

const ZERO: Duration = Duration::ZERO;
const NEVER: Duration = Duration::from_secs(600);
const PATIENT: Timeouts = Timeouts {
    watchers: NEVER,
    flush: NEVER,
    hold: NEVER,
    slack: NEVER,
    unquiesce: NEVER,
    lost_watch: NEVER,
    announcement: NEVER,
    notice: NEVER,
};
/// The calls of a successful quiesce.
const QUIESCED: [&str; 4] = ["probe", "flush", "read mark", "answer 0"];
const BUSY: &str = "answer -16";

/// An owner that has the lock.
struct Fixture {
    ceph: Fake,
    watch: Arc<HeaderWatch<Fake>>,
    _runtime: Runtime,
}

impl Fixture {
    fn without_lock(timeouts: Timeouts) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let (ceph, watch) = runtime.block_on(start(timeouts));
        Self { ceph, watch, _runtime: runtime }
    }

    fn new(timeouts: Timeouts) -> Self {
        let fixture = Self::without_lock(timeouts);
        fixture.watch.note_lock_request();
        fixture
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.watch.close();
    }
}

/// Submits a write as the data path does. The log shows when it reaches librbd.
fn write(watch: &HeaderWatch<Fake>) {
    let ceph = watch.ceph.clone();
    watch.hold.defer(Box::new(move || ceph.log("write")));
}

/// Submits a write at the moment of the next flush.
fn write_at_flush(watch: &Arc<HeaderWatch<Fake>>) {
    let owner = watch.clone();
    watch.ceph.state().on_flush = Some(Box::new(move || write(&owner)));
}

/// Sends the end of the snapshot, and expects that it releases one write.
#[track_caller]
fn end_and_expect_write(ceph: &Fake) {
    ceph.report(UNQUIESCE, CLIENT);
    let mut state = ceph.state();
    ceph.0.logged.wait_while_for(&mut state, |state| state.log.len() < 2, LONG);
    // Two threads log these.
    state.log.sort();
    assert_eq!(std::mem::take(&mut state.log), ["ack", "write"]);
}

/// Completes the newest flush that waits.
fn complete_flush(ceph: &Fake) {
    ceph.state().flushes.as_mut().unwrap().pop().unwrap().send(()).unwrap();
}

fn request_mirror_snapshot(ceph: &Fake) {
    let (name, namespace) = ([0; 4], [1, 1, 4, 0, 0, 0, 3, 0, 0, 0]);
    let id = [CLIENT, 0, 0].map(u64::to_le_bytes).concat();
    let body = [&CREATE_SNAPSHOT.to_le_bytes()[..], &name, &namespace, &id].concat();
    ceph.deliver(CLIENT, [&[7, 1][..], &(body.len() as u32).to_le_bytes(), &body].concat());
}

fn refusal(watch: &HeaderWatch<Fake>) -> Option<SnapshotRefusal> {
    *watch.quiesces.refusal.borrow()
}

#[test]
fn quiesce_is_only_acknowledged_without_the_lock_or_from_another_client() {
    let Fixture { ceph, watch, .. } = &Fixture::without_lock(PATIENT);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&["ack"]);
    watch.note_lock_request();
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["ack"]);
}

#[test]
fn writes_are_held_from_before_the_flush_until_the_snapshot_ends_however_long_it_takes() {
    let timeout = Duration::from_secs(2);
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: timeout, flush: timeout, ..PATIENT });
    write_at_flush(watch);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&QUIESCED);
    ceph.0.logged.wait_for(&mut ceph.state(), timeout);
    ceph.report(UNQUIESCE, OTHER_CLIENT);
    ceph.expect(&["ack"]);
    assert!(ceph.state().is_taking_snapshot && watch.hold.admit().is_none() && refusal(watch).is_none());
    end_and_expect_write(ceph);
    assert!(!ceph.state().is_taking_snapshot);
}

#[test]
fn snapshot_is_refused_while_an_earlier_write_is_in_preparation_in_flight_or_unchecked() {
    for state in ["in preparation", "in flight", "unchecked"] {
        let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { flush: ZERO, hold: ZERO, ..PATIENT });
        let _prepared = (state == "in preparation").then(|| ceph.0.unsubmitted.writes.begin());
        ceph.state().flushes = (state == "in flight").then(Vec::new);
        let _unchecked = (state == "unchecked").then(|| watch.rebuilds.prepare_check());
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(if state == "in preparation" {
            &["probe", BUSY]
        } else {
            &["probe", "flush", "flush", BUSY]
        });
        assert!(refusal(watch) == Some(SnapshotRefusal::SlowWrites) && watch.hold.admit().is_some());
    }
}

#[test]
fn snapshot_is_refused_during_an_erase_or_if_a_check_fails() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    ceph.state().is_erasing = true;
    write_at_flush(watch);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&["probe", "flush", "read mark", "write", BUSY]);
    assert_eq!(refusal(watch), Some(SnapshotRefusal::Erase));

    for (call, log) in [
        ("probe", &["probe", BUSY][..]),
        ("flush", &["probe", "flush", "flush", BUSY]),
        ("read mark", &["probe", "flush", "read mark", "flush", "read mark", BUSY]),
    ] {
        let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
        (0..2).for_each(|_| ceph.fail(call, Errno::EIO));
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(log);
        assert_eq!(refusal(watch), Some(SnapshotRefusal::Unchecked));
    }
}

#[test]
fn snapshot_waits_for_a_silent_watcher_before_it_holds_writes() {
    let Fixture { ceph, .. } = &Fixture::new(PATIENT);
    ceph.state().silent_probes = 2;
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&[&["probe"; 2][..], &QUIESCED].concat());
}

#[test]
fn mirror_is_checked_only_from_a_request_for_a_mirror_snapshot_until_its_completion() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    ceph.state().mirror_refusal = Some(SnapshotRefusal::Backlog);
    request_mirror_snapshot(ceph);
    ceph.report(QUIESCE, OWNER);
    ceph.expect(&["ack", "probe", "check mirror", BUSY]);
    assert_eq!(refusal(watch), Some(SnapshotRefusal::Backlog));
    ceph.report(UNQUIESCE, OWNER);
    ceph.send_with(OWNER, COMPLETE, CLIENT, -libc::EBUSY);
    ceph.expect(&["ack", "ack"]);
    ceph.report(QUIESCE, OTHER_CLIENT);
    ceph.expect(&QUIESCED);
}

#[test]
fn mirror_is_checked_again_after_a_slow_flush() {
    let Fixture { ceph, .. } = &Fixture::new(Timeouts { hold: ZERO, ..PATIENT });
    ceph.state().flushes = Some(Vec::new());
    request_mirror_snapshot(ceph);
    ceph.report(QUIESCE, OWNER);
    ceph.expect(&["ack", "probe", "check mirror", "flush", "flush"]);
    ceph.state().mirror_refusal = Some(SnapshotRefusal::Untrimmed);
    complete_flush(ceph);
    ceph.expect(&["read mark", "check mirror", BUSY]);
}

#[test]
fn repeated_quiesce_is_acknowledged_only_with_its_result() {
    for (is_erasing, answer) in [(false, "answer 0"), (true, BUSY)] {
        let Fixture { ceph, .. } = &Fixture::new(PATIENT);
        ceph.state().flushes = Some(Vec::new());
        ceph.state().is_erasing = is_erasing;
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(&["probe", "flush"]);
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(&[]);
        complete_flush(ceph);
        ceph.expect(&["read mark", answer]);
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(&[answer]);
    }
}

#[test]
fn slow_flush_releases_new_writes_and_the_snapshot_follows_a_second_hold() {
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: ZERO, ..PATIENT });
    ceph.state().flushes = Some(Vec::new());
    write_at_flush(watch);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&["probe", "flush", "write", "flush"]);
    write_at_flush(watch);
    complete_flush(ceph);
    ceph.expect(&["read mark", "flush"]);
    complete_flush(ceph);
    ceph.expect(&["read mark", "answer 0"]);
    end_and_expect_write(ceph);
}

#[test]
fn writes_wait_for_a_new_announcement_if_a_refresh_may_have_overlapped_the_snapshot() {
    // The end of the quiesce is lost.
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { unquiesce: ZERO, ..PATIENT });
    let owner = watch.clone();
    ceph.state().on_flush = Some(Box::new(move || {
        owner.hold.note_announcement();
        write(&owner);
    }));
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&[&QUIESCED[..], &["flush", "announce"]].concat());
    watch.hold.note_announcement();
    ceph.expect(&["write"]);
    // The old answer does not cover that write.
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&[&QUIESCED[..], &["flush"]].concat());
}

#[test]
fn held_writes_are_released_by_a_close_or_by_a_flush_after_a_lost_watch() {
    for is_closed in [false, true] {
        let lost_watch = if is_closed { NEVER } else { ZERO };
        let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { lost_watch, ..PATIENT });
        write_at_flush(watch);
        ceph.report(QUIESCE, CLIENT);
        ceph.expect(&QUIESCED);
        if is_closed {
            watch.close();
            ceph.expect(&["unwatch", "write"]);
        } else {
            let no_renewal = ceph.0.stall.blocking_lock();
            ceph.state().flushes = Some(Vec::new());
            ceph.lose_watch();
            ceph.expect(&["flush"]);
            ceph.expect_silence();
            complete_flush(ceph);
            ceph.expect_silence();
            drop(no_renewal);
            ceph.expect(&[&RENEWED[..4], &["write"], &RENEWED[4..]].concat());
        }
    }
}

#[test]
fn second_snapshot_flushes_after_the_writes_that_the_first_has_held() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    write_at_flush(watch);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&QUIESCED);
    ceph.report(QUIESCE, OTHER_CLIENT);
    ceph.expect_silence();
    let stall = ceph.0.stall.blocking_lock();
    end_and_expect_write(ceph);
    drop(stall);
    ceph.expect(&QUIESCED);
    assert!(ceph.state().is_taking_snapshot && watch.hold.admit().is_none());
}

#[test]
fn snapshot_waits_until_its_notice_is_dropped() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    let (sender, mut notices) = tokio::sync::mpsc::channel(1);
    *watch.quiesces.notices.lock() = Some(sender);
    ceph.report(QUIESCE, CLIENT);
    ceph.expect(&["probe"]);
    ceph.expect_silence();
    drop(notices.try_recv().unwrap());
    ceph.expect(&QUIESCED[1..]);
}
