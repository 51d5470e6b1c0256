use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use lus_map::request::SnapshotStep::{Check, Create, Hold, Release, Remove};
use lus_map_store::Boxed;
use lusd_block::backend::{self, null::Null};
use lusd_ceph::Error;
use lusd_scsi::{AccessState, EraseKind, Identity, LogicalUnit, LogicalUnitConfig, Operation};
use tokio::time::sleep;

use super::*;

const LU: LuId = LuId(uuid::Uuid::from_u128(7));

/// A fake image that needs `delay` to create a snapshot.
#[derive(Clone, Default)]
struct Image {
    delay: Duration,
    /// The time that a creation still takes once the snapshot is listed.
    object_map_delay: Arc<Mutex<Duration>>,
    snapshots: Arc<Mutex<BTreeSet<String>>>,
    recorded: Arc<Mutex<Vec<String>>>,
    has_lost_lock: Arc<AtomicBool>,
    has_old_librbd: Arc<AtomicBool>,
}

impl ImageSnapshots for Image {
    fn create<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>> {
        Box::pin(async move {
            sleep(self.delay).await;
            self.snapshots.lock().insert(name.to_owned());
            let rest = *self.object_map_delay.lock();
            sleep(rest).await;
            Ok(())
        })
    }

    fn is_in_use<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<bool>, Error>> {
        Box::pin(async move { Ok(self.snapshots.lock().get(name).map(|_| false)) })
    }

    fn record_held<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<(), Error>> {
        self.recorded.lock().push(name.to_owned());
        Box::pin(async { Ok(()) })
    }

    fn is_fixed_once_listed(&self) -> bool {
        !self.has_old_librbd.load(SeqCst)
    }

    fn is_listed<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<bool, Error>> {
        Box::pin(async move { Ok(self.snapshots.lock().contains(name)) })
    }

    fn readers<'a>(&'a self, _: &'a str) -> Boxed<'a, Result<(Vec<String>, bool), Error>> {
        Box::pin(async { Ok((Vec::new(), false)) })
    }

    fn remove<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Option<MirrorWait>, Error>> {
        self.snapshots.lock().remove(name);
        Box::pin(async { Ok(None) })
    }

    fn mirror_wait<'a>(&'a self, _: &'a str) -> Boxed<'a, Result<Option<MirrorWait>, Error>> {
        Box::pin(async { Ok(None) })
    }

    fn refusals(&self) -> Option<watch::Receiver<Option<SnapshotRefusal>>> {
        None
    }

    fn is_lock_owner(&self) -> Boxed<'_, Result<bool, Error>> {
        Box::pin(async { Ok(!self.has_lost_lock.load(SeqCst)) })
    }
}

struct Owner {
    queues: Arc<SnapshotQueues>,
    unit: Arc<Unit>,
    image: Image,
}

impl Owner {
    fn start(delay_ms: u64) -> (Self, SnapshotWorker) {
        Self::with_size(delay_ms, 1 << 20)
    }

    fn with_size(delay_ms: u64, size: u64) -> (Self, SnapshotWorker) {
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), size);
        let unit =
            Unit::new(LU, "rbd/x".to_owned(), LogicalUnit::new(config, AccessState::Standby).unwrap(), 1);
        unit.serve(LuEpoch(1), backend::shared(Null));
        let (queues, image) =
            (Arc::default(), Image { delay: Duration::from_millis(delay_ms), ..Image::default() });
        let worker = SnapshotWorker::start(
            &queues,
            &BlockService::without_front_end(1),
            &unit,
            Box::new(image.clone()),
            Box::new(|_| true),
        );
        (Self { queues, unit, image }, worker)
    }

    fn send(&self, step: SnapshotStep, snapshot: &str) -> PendingOutcomes {
        let lus = vec![LU.to_string(), "the other member".to_owned()];
        self.queues.submit(&SnapshotRequest { step, snapshot: snapshot.to_owned(), lus })
    }

    fn is_held(&self) -> bool {
        self.unit.gate.enter(0).map(|permit| self.unit.gate.leave(permit)).is_err()
    }

    fn snapshots(&self) -> usize {
        self.image.snapshots.lock().len()
    }
}

async fn is_done(pending: PendingOutcomes) -> bool {
    pending.collect(Instant::now() + Duration::from_secs(60)).await.values().eq([&MemberOutcome::Done])
}

#[tokio::test(start_paused = true)]
async fn group_snapshot_pauses_an_lus_io_until_its_image_snapshot_is_created() {
    let (owner, _worker) = Owner::start(1000);
    assert!(is_done(owner.send(Hold, "s")).await && owner.is_held());
    assert!(!is_done(owner.send(Release, "other")).await && owner.is_held());
    let created = owner.send(Create, "s");
    sleep(Duration::from_millis(900)).await;
    assert!(owner.is_held());
    assert!(is_done(created).await && !owner.is_held() && owner.snapshots() == 1);
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_is_listed_during_the_io_pause_succeeds_when_its_object_map_is_complete() {
    let ((owner, _worker), start) = (Owner::start(2000), Instant::now());
    *owner.image.object_map_delay.lock() = Duration::from_secs(5);
    assert!(is_done(owner.send(Hold, "s")).await);
    let created = owner.send(Create, "s");
    sleep(Duration::from_millis(1900)).await;
    assert!(owner.is_held());
    sleep(Duration::from_millis(300)).await;
    assert!(!owner.is_held());
    assert!(is_done(created).await && start.elapsed() >= Duration::from_secs(7));
}

#[tokio::test(start_paused = true)]
async fn io_pause_of_a_large_image_ends_as_soon_as_its_snapshot_is_listed() {
    let (owner, _worker) = Owner::with_size(500, 64 << 40);
    *owner.image.object_map_delay.lock() = Duration::from_secs(5);
    assert!(is_done(owner.send(Hold, "s")).await);
    let created = owner.send(Create, "s");
    sleep(Duration::from_millis(490)).await;
    assert!(owner.is_held());
    sleep(Duration::from_millis(40)).await;
    assert!(!owner.is_held() && is_done(created).await);
}

#[tokio::test(start_paused = true)]
async fn snapshot_must_complete_during_the_io_pause_with_an_old_librbd() {
    let (owner, _worker) = Owner::start(1000);
    owner.image.has_old_librbd.store(true, SeqCst);
    *owner.image.object_map_delay.lock() = Duration::from_secs(5);
    assert!(is_done(owner.send(Hold, "s")).await);
    let created = owner.send(Create, "s");
    sleep(Duration::from_millis(2200)).await;
    assert!(owner.is_held());
    assert!(!is_done(created).await);
}

#[tokio::test(start_paused = true)]
async fn pausing_io_fails_within_the_stall_bound_if_a_command_stays_in_flight() {
    let (owner, _worker) = Owner::start(0);
    let (in_flight, start) = (owner.unit.gate.enter(0).unwrap(), Instant::now());
    assert!(!is_done(owner.send(Hold, "s")).await && !owner.is_held());
    assert!(start.elapsed() < lusd_block::stale::limits::STALL_BOUND);
    let _ = owner.unit.gate.leave(in_flight);
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_taken_after_the_io_pause_has_expired_or_been_released() {
    let (owner, _worker) = Owner::start(0);
    assert!(is_done(owner.send(Hold, "s")).await);
    sleep(Duration::from_millis(2700)).await;
    assert!(!owner.is_held() && !is_done(owner.send(Create, "s")).await);
    assert!(is_done(owner.send(Hold, "t")).await && is_done(owner.send(Release, "t")).await);
    assert!(!owner.is_held() && !is_done(owner.send(Create, "t")).await);
    assert_eq!(owner.snapshots(), 0);
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_outlasts_the_io_pause_fails_and_is_removed_once_it_completes() {
    let (owner, _worker) = Owner::start(5000);
    assert!(is_done(owner.send(Hold, "s")).await);
    let (created, removed) = (owner.send(Create, "s"), owner.send(Remove, "s"));
    sleep(Duration::from_millis(2700)).await;
    assert!(!owner.is_held());
    assert!(!is_done(created).await && is_done(removed).await);
    assert_eq!(owner.snapshots(), 0);
}

#[tokio::test(start_paused = true)]
async fn creating_or_removing_a_snapshot_fails_after_the_exclusive_lock_is_lost() {
    let (owner, _worker) = Owner::start(0);
    assert!(is_done(owner.send(Hold, "s")).await);
    owner.image.has_lost_lock.store(true, SeqCst);
    assert!(!is_done(owner.send(Create, "s")).await && !is_done(owner.send(Remove, "t")).await);
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_taken_while_an_erase_runs_or_after_it_has_failed() {
    let (owner, _worker) = Owner::start(0);
    for erase in
        [Operation::Sanitizing(0), Operation::SanitizeFailed { may_exit: true }, Operation::FormatFailed]
    {
        owner.unit.scsi.set_operation(Operation::None);
        assert!(is_done(owner.send(Check, "s")).await && is_done(owner.send(Hold, "s")).await);
        owner.unit.scsi.set_operation(erase);
        assert!(!is_done(owner.send(Create, "s")).await && !is_done(owner.send(Check, "t")).await);
        assert!(!owner.is_held() && owner.snapshots() == 0);
        assert!(is_done(owner.send(Remove, "older")).await);
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_fails_if_an_erase_begins_while_it_is_created() {
    for end in [Operation::Formatting(1), Operation::FormatFailed, Operation::None] {
        let (owner, _worker) = Owner::start(1000);
        let send = |step| {
            owner.queues.submit(&SnapshotRequest {
                step,
                snapshot: "s".to_owned(),
                lus: vec![LU.to_string()],
            })
        };
        assert!(is_done(send(Hold)).await);
        let created = send(Create);
        sleep(Duration::from_millis(500)).await;
        assert!(lusd_block::erase::begin(&owner.unit, EraseKind::Format).is_ok());
        owner.unit.scsi.set_operation(end);
        assert!(!is_done(created).await, "{end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_waits_for_a_snapshot_that_has_begun() {
    let (owner, worker) = Owner::start(5000);
    assert!(is_done(owner.send(Hold, "s")).await);
    let _created = owner.send(Create, "s");
    assert_eq!(worker.stop().await, Ok(()));
    assert_eq!(owner.snapshots(), 1);
    assert!(!is_done(owner.send(Remove, "s")).await, "only the next owner answers");
}

#[tokio::test(start_paused = true)]
async fn cancelled_handover_leaves_the_snapshot_worker_running() {
    let (owner, worker) = Owner::start(2000);
    assert!(is_done(owner.send(Hold, "s")).await);
    let created = owner.send(Create, "s");
    assert!(tokio::time::timeout(Duration::from_secs(1), worker.stop()).await.is_err());
    assert!(is_done(created).await && is_done(owner.send(Remove, "s")).await);
}

#[tokio::test(start_paused = true)]
async fn handover_stops_waiting_for_a_hung_snapshot_and_its_late_completion_is_not_reported_as_success() {
    let ((owner, worker), start) = (Owner::start(90_000), Instant::now());
    // A snapshot of a single disk does not pause I/O, so the time limit of the pause does not apply to it.
    let send = |step| {
        owner.queues.submit(&SnapshotRequest { step, snapshot: "s".to_owned(), lus: vec![LU.to_string()] })
    };
    assert!(is_done(send(Hold)).await);
    let created = send(Create);
    // Each new map epoch makes the owner cancel `stop` and call it again. That must not extend the deadline.
    assert!(tokio::time::timeout(HUNG_AFTER / 2, worker.stop()).await.is_err());
    assert_eq!((worker.stop().await, start.elapsed()), (Err(SnapshotHung), HUNG_AFTER));
    owner.unit.lost(LuEpoch(1), false);
    assert!(!is_done(created).await && owner.snapshots() == 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_snapshot_within_the_io_pause_is_recorded_for_a_second_site() {
    for (delay_ms, recorded) in [(1000, 1), (5000, 0)] {
        let (owner, _worker) = Owner::start(delay_ms);
        assert!(is_done(owner.send(Hold, "s")).await);
        is_done(owner.send(Create, "s")).await;
        assert_eq!((owner.snapshots(), owner.image.recorded.lock().len()), (1, recorded));
    }
}
