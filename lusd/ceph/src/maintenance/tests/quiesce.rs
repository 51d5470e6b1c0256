//! What a snapshot waits for, and how long it holds new writes. A quiesce runs on a thread, so each of its timeouts is
//! either zero or never reached.

use tokio::runtime::{Builder, Runtime};

use super::*;

const ZERO: Duration = Duration::ZERO;
const NEVER: Duration = Duration::from_secs(600);
const PATIENT: Timeouts = Timeouts {
    flush: NEVER,
    hold: NEVER,
    unquiesce: NEVER,
    announcement: NEVER,
    notice: NEVER,
    sequence: NEVER,
};
/// The calls of a successful quiesce.
const QUIESCED: [&str; 3] = ["read sequence", "flush", "answer 0"];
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
        fixture.watch.quiesces.enable_flush();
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
    ceph.request(UNQUIESCE, CLIENT);
    let mut state = ceph.state();
    ceph.0.logged.wait_while_for(&mut state, |state| state.log.len() < 2, LONG);
    // Two threads log these.
    state.log.sort();
    assert_eq!(std::mem::take(&mut state.log), ["ack", "write"]);
}

#[test]
fn handle_without_the_lock_does_not_flush() {
    let Fixture { ceph, watch, .. } = &Fixture::without_lock(PATIENT);
    watch.quiesces.refused.send_replace(true);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["ack"]);
    assert!(!*watch.quiesces.refused.borrow());
}

#[test]
fn writes_are_held_from_before_the_flush_until_the_snapshot_ends() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    write_at_flush(watch);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&QUIESCED);
    assert!(ceph.state().is_taking_snapshot && !*watch.quiesces.refused.borrow());
    ceph.request(UNQUIESCE, OTHER_CLIENT);
    ceph.expect(&["ack"]);
    assert!(ceph.state().is_taking_snapshot && watch.hold.is_active());
    end_and_expect_write(ceph);
    assert!(!ceph.state().is_taking_snapshot);
}

#[test]
fn snapshot_is_refused_while_an_earlier_write_is_in_preparation_in_flight_or_unchecked() {
    for state in ["in preparation", "in flight", "unchecked", "complete"] {
        let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { flush: ZERO, ..PATIENT });
        let _prepared = (state == "in preparation").then(|| ceph.0.unsubmitted.writes.begin());
        ceph.state().flushes = (state == "in flight").then(Vec::new);
        let _unchecked = (state == "unchecked").then(|| watch.rebuilds.prepare_check());
        ceph.request(QUIESCE, CLIENT);
        ceph.expect(match state {
            "in preparation" => &["read sequence", BUSY],
            "complete" => &QUIESCED,
            _ => &["read sequence", "flush", BUSY],
        });
        assert_eq!(*watch.quiesces.refused.borrow(), state != "complete");
    }
}

#[test]
fn snapshot_fails_if_its_flush_cannot_be_submitted() {
    let Fixture { ceph, .. } = &Fixture::new(PATIENT);
    ceph.fail("flush", Errno::EINVAL);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush", "answer -22"]);
}

#[test]
fn repeated_quiesce_is_acknowledged_only_with_its_result() {
    let Fixture { ceph, .. } = &Fixture::new(PATIENT);
    ceph.state().flushes = Some(Vec::new());
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush"]);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&[]);
    ceph.state().flushes.take().unwrap()[0].send(()).unwrap();
    ceph.expect(&["answer 0"]);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["answer 0"]);

    let Fixture { ceph, .. } = &Fixture::new(Timeouts { flush: ZERO, ..PATIENT });
    let _prepared = ceph.0.unsubmitted.writes.begin();
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", BUSY]);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&[BUSY]);
}

#[test]
fn slow_flush_releases_new_writes_and_still_delays_the_snapshot() {
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: ZERO, ..PATIENT });
    ceph.state().flushes = Some(Vec::new());
    write_at_flush(watch);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush", "write"]);
    ceph.state().flushes.take().unwrap()[0].send(()).unwrap();
    ceph.expect(&["answer 0"]);
}

#[test]
fn slow_snapshot_holds_writes_only_while_a_refresh_may_overlap_its_entry() {
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: ZERO, ..PATIENT });
    write_at_flush(watch);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush", "answer 0", "write"]);
    watch.hold.note_announcement();
    write(watch);
    ceph.expect(&[]);
    watch.clone().note_refresh(1);
    ceph.expect(&["read sequence", "write"]);
}

#[test]
fn no_refresh_counts_as_harmless_if_the_header_has_no_snapshot_sequence() {
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: ZERO, announcement: ZERO, ..PATIENT });
    ceph.state().snapshots = vec![u64::MAX];
    write_at_flush(watch);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush", "answer 0", "write"]);
    watch.hold.note_announcement();
    watch.hold.note_refresh(1, u64::MAX);
    assert!(watch.hold.is_active());
}

#[test]
fn writes_wait_for_a_new_announcement_if_a_refresh_may_have_overlapped_the_snapshot() {
    // Without an end, the requester has died.
    let Fixture { ceph, watch, .. } = &Fixture::new(Timeouts { hold: ZERO, unquiesce: ZERO, ..PATIENT });
    let owner = watch.clone();
    ceph.state().on_flush = Some(Box::new(move || {
        owner.hold.note_announcement();
        write(&owner);
    }));
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush", "answer 0", "announce"]);
    watch.hold.note_announcement();
    ceph.expect(&["write"]);
    // The old answer does not cover that write.
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&QUIESCED);
}

#[test]
fn lost_watch_and_close_release_the_held_writes() {
    for is_closed in [false, true] {
        let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
        write_at_flush(watch);
        ceph.request(QUIESCE, CLIENT);
        ceph.expect(&QUIESCED);
        if is_closed {
            watch.close();
            ceph.expect(&["unwatch", "write"]);
        } else {
            let _no_renewal = ceph.0.stall.blocking_lock();
            ceph.lose_watch();
            ceph.expect(&["write"]);
        }
    }
}

#[test]
fn second_snapshot_flushes_after_the_writes_that_the_first_has_held() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    write_at_flush(watch);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&QUIESCED);
    ceph.request(QUIESCE, OTHER_CLIENT);
    ceph.expect_silence();
    let stall = ceph.0.stall.blocking_lock();
    end_and_expect_write(ceph);
    drop(stall);
    ceph.expect(&QUIESCED);
    assert!(ceph.state().is_taking_snapshot && watch.hold.is_active());
}

#[test]
fn snapshot_waits_until_its_notice_is_dropped() {
    let Fixture { ceph, watch, .. } = &Fixture::new(PATIENT);
    let (sender, mut notices) = tokio::sync::mpsc::channel(1);
    *watch.quiesces.notices.lock() = Some(sender);
    ceph.request(QUIESCE, CLIENT);
    ceph.expect(&["read sequence", "flush"]);
    ceph.expect_silence();
    drop(notices.try_recv().unwrap());
    ceph.expect(&["answer 0"]);
}
