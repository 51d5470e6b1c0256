use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu::AddLu;
use lus_map::change::{disk_group, lu, schedule};
use lus_map::request::{MemberOutcome, Request, Response, SnapshotStep};
use lus_map::{Backend, Epoch, InstanceKey, LuId, LuName, LusMap};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::*;
use crate::memory::{Memory, WriteFault};
use crate::watch::{MapWatch, WatchOptions};

/// A fake LU owner. Given a snapshot step and a disk's index, it returns the replying daemon's start epoch (`up_from`)
/// and the step's outcome, or `None` to leave the disk out of the reply.
type Owner = fn(SnapshotStep, usize) -> Option<(u64, MemberOutcome)>;

struct Site {
    memory: Memory,
    store: MapStore,
    map: Arc<LusMap>,
    steps: Arc<Mutex<Vec<SnapshotStep>>>,
    _watch: MapWatch,
}

fn scope() -> SnapshotScope {
    "group:db".parse().unwrap()
}

impl Site {
    /// Creates the group `db` of two disks, and a fake daemon whose replies come from `owner`.
    async fn start(owner: Owner) -> Self {
        let memory = Memory::default();
        let store =
            MapStore::with_objects(Arc::new(memory.clone()), "client.test", uuid::Uuid::nil().to_string());
        store.create().await.unwrap();
        for n in 0..2 {
            let name @ LuName::Rbd(image) = &format!("rbd/d{n}").parse().unwrap() else { unreachable!() };
            let add = AddLu::new(
                LuId(uuid::Uuid::from_u128(n + 1)),
                Backend::Rbd { image: image.clone(), image_id: n.to_string() },
            );
            store.update(|map, origin| lu::add(map, origin, &add)).await.unwrap();
            let (group, lus) = ("db".parse().unwrap(), [name.clone()]);
            store.update(|map, origin| disk_group::add(map, origin, &group, &lus)).await.unwrap();
        }
        let (sender, mut requests) = mpsc::channel(8);
        let options = WatchOptions { requests: Some(sender), ..WatchOptions::default() };
        let (watch, steps) =
            (MapWatch::start(store.clone(), options).await.unwrap(), Arc::<Mutex<Vec<_>>>::default());
        let seen = steps.clone();
        tokio::spawn(async move {
            while let Some(incoming) = requests.recv().await {
                let mut response =
                    Response::new(&InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(1) }, Vec::new());
                if let Request::Snapshot(request) = &incoming.request {
                    seen.lock().push(request.step);
                    for (lu, (up_from, outcome)) in request
                        .lus
                        .iter()
                        .enumerate()
                        .filter_map(|(n, lu)| Some((lu, owner(request.step, n)?)))
                    {
                        response.up_from = up_from;
                        response.members.insert(lu.clone(), outcome);
                    }
                }
                incoming.respond(&response);
            }
        });
        Self { memory, map: store.latest().await.unwrap(), store, steps, _watch: watch }
    }

    async fn take(&self, name: &str) -> Result<TakenSet, SnapshotError> {
        let new =
            NewSet { scope: scope(), name: name.to_owned(), schedule: None, cleanup_timeout: Duration::ZERO };
        self.store.take_snapshot(&self.map, new).await
    }

    /// Counts the complete and the pending snapshot sets.
    async fn counts(&self) -> (usize, usize) {
        let catalog = self.store.snapshots();
        (catalog.complete(&scope()).await.unwrap().len(), catalog.pending().await.unwrap().len())
    }
}

const ALWAYS_SUCCEEDS: Owner = |_, _| Some((1, MemberOutcome::Done));

#[tokio::test(start_paused = true)]
async fn snapshot_sets_are_listed_in_the_order_in_which_they_were_taken() {
    let site = Site::start(ALWAYS_SUCCEEDS).await;
    site.memory.limit_page_size(2);
    for name in ["c", "a", "b"] {
        site.take(name).await.unwrap();
    }
    assert!(matches!(site.take("a").await, Err(SnapshotError::Superseded)));
    let sets = site.store.snapshots().complete(&scope()).await.unwrap();
    assert_eq!(sets.iter().map(|set| set.name.as_str()).collect::<Vec<_>>(), ["c", "a", "b"]);
    site.store.expire_snapshot(&site.map, &sets[0]).await.unwrap();
    assert_eq!(site.counts().await, (2, 0));
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_requested_unless_io_is_paused_on_every_disk_of_the_group() {
    let site =
        Site::start(|step, n| (step != SnapshotStep::Hold || n == 0).then_some((1, MemberOutcome::Done)))
            .await;
    let error = site.take("s").await.unwrap_err();
    assert!(matches!(error, SnapshotError::Aborted(_)) && error.to_string().starts_with("rbd/d1: "));
    assert_eq!(*site.steps.lock(), [SnapshotStep::Check, SnapshotStep::Hold, SnapshotStep::Release]);
    assert_eq!(site.counts().await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn group_snapshot_fails_if_the_owner_changes_after_io_was_paused() {
    let site =
        Site::start(|step, _| Some((if step == SnapshotStep::Hold { 1 } else { 2 }, MemberOutcome::Done)))
            .await;
    assert!(site.take("s").await.unwrap_err().to_string().contains("its owner has changed"));
    assert_eq!(site.steps.lock().last(), Some(&SnapshotStep::Remove));
    assert_eq!(site.counts().await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn failed_snapshot_set_stays_pending_until_the_owners_confirm_its_removal() {
    let site = Site::start(|step, _| {
        matches!(step, SnapshotStep::Check | SnapshotStep::Hold).then_some((1, MemberOutcome::Done))
    })
    .await;
    assert!(matches!(site.take("s").await, Err(SnapshotError::NotCleanedUp(_))));
    let pending = site.store.snapshots().pending().await.unwrap();
    assert!(
        !site.store.snapshots().commit(&site.map, &pending[0]).await.unwrap(),
        "an aborted attempt cannot be committed"
    );
    assert_eq!(site.counts().await, (0, 1));
}

#[tokio::test(start_paused = true)]
async fn snapshot_set_is_kept_if_its_commit_timed_out_but_was_applied() {
    let site = Site::start(ALWAYS_SUCCEEDS).await;
    let set = site.take("s").await.unwrap().set;
    let again = SnapshotSet { name: "t".to_owned(), id: 7, state: SetState::Creating, ..set };
    site.store.snapshots().begin(&again).await.unwrap();
    site.memory.fail_writes([WriteFault::AppliedTimeout]);
    assert!(site.store.snapshots().commit(&site.map, &again).await.is_err());
    assert!(!site.store.discard_snapshot(&site.map, &again, Duration::ZERO).await.unwrap());
    assert_eq!(site.counts().await, (2, 0));
    assert!(!site.steps.lock().contains(&SnapshotStep::Remove));
}

#[tokio::test(start_paused = true)]
async fn snapshot_set_does_not_expire_while_one_of_its_snapshots_has_a_clone() {
    let site = Site::start(|step, n| {
        Some((
            1,
            if (step, n) == (SnapshotStep::CheckRemove, 1) {
                MemberOutcome::InUse
            } else {
                MemberOutcome::Done
            },
        ))
    })
    .await;
    let set = site.take("s").await.unwrap().set;
    assert!(matches!(site.store.expire_snapshot(&site.map, &set).await, Err(SnapshotError::InUse(_))));
    assert_eq!(site.counts().await, (1, 0));
}

fn hold_on(set: &SnapshotSet) -> [SnapshotHold; 1] {
    let key = format!("hold.{}/{}/tape", set.image_snapshot(), set.members[1]);
    [SnapshotHold::decode(&key, &[]).unwrap()]
}

#[tokio::test(start_paused = true)]
async fn held_snapshot_set_cannot_be_removed_and_one_being_removed_cannot_be_held() {
    let site = Site::start(ALWAYS_SUCCEEDS).await;
    let (set, catalog) = (site.take("s").await.unwrap().set, site.store.snapshots());
    assert_eq!(catalog.hold(&hold_on(&set)).await.unwrap(), None);
    assert!(matches!(catalog.retire(&site.map, &set).await, Err(SnapshotError::Held(_))));
    assert_eq!(site.counts().await, (1, 0));
    catalog.release(&hold_on(&set)[0]).await.unwrap();
    assert!(catalog.retire(&site.map, &set).await.unwrap());
    assert_eq!(catalog.hold(&hold_on(&set)).await.unwrap(), Some(SetState::Removing));
    assert_eq!(catalog.holds(None).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn retrying_the_removal_of_an_expired_snapshot_set_fails_while_a_client_reads_the_snapshot() {
    let site = Site::start(|step, _| match step {
        SnapshotStep::CheckRemove => {
            Some((1, MemberOutcome::Failed(lus_map::request::BEING_READ.to_owned())))
        }
        _ => Some((1, MemberOutcome::Done)),
    })
    .await;
    let mut set = site.take("s").await.unwrap().set;
    (set.state, set.schedule) = (SetState::Removing, Some(("1h".parse().unwrap(), set.created)));
    site.store.snapshots().retire(&site.map, &set).await.unwrap();
    let discarded = site.store.discard_snapshot(&site.map, &set, Duration::ZERO).await;
    assert!(matches!(discarded, Err(SnapshotError::BeingRead { .. })));
    assert!(!site.steps.lock().contains(&SnapshotStep::Remove));
}

#[tokio::test(start_paused = true)]
async fn group_snapshot_does_not_pause_io_while_a_map_watcher_is_unresponsive() {
    let site = Site::start(ALWAYS_SUCCEEDS).await;
    let silent = site.store.objects().watch(lus_map::MAP_OBJECT, Duration::from_secs(30)).await.unwrap();
    assert!(matches!(site.take("s").await, Err(SnapshotError::SlowWatcher)));
    let (taken, ()) = tokio::join!(site.take("s"), async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(!site.steps.lock().contains(&SnapshotStep::Hold));
        drop(silent);
    });
    taken.unwrap();
}

#[tokio::test(start_paused = true)]
async fn recreated_disk_group_does_not_inherit_the_old_groups_snapshots() {
    let mut site = Site::start(ALWAYS_SUCCEEDS).await;
    let (old, catalog) = (site.take("s").await.unwrap().set, site.store.snapshots());
    let of_0_3 = SnapshotSet { name: "t".to_owned(), id: 7, group_created: None, ..old };
    catalog.begin(&of_0_3).await.unwrap();
    catalog.commit(&site.map, &of_0_3).await.unwrap();
    assert_eq!(site.counts().await, (2, 0));
    let (group, lus) = ("db".parse().unwrap(), ["rbd/d0".parse().unwrap()]);
    site.store.update(|map, origin| disk_group::remove(map, origin, &group, false)).await.unwrap();
    site.map = site.store.update(|map, origin| disk_group::add(map, origin, &group, &lus)).await.unwrap().map;
    assert_eq!(site.counts().await, (0, 0));
    let new = site.take("s").await.unwrap().set;
    assert_eq!(catalog.complete(&scope()).await.unwrap(), [new]);
}

#[tokio::test(start_paused = true)]
async fn catalog_predicts_how_many_snapshots_a_change_of_schedule_or_retention_would_delete() {
    let (site, every) = (Site::start(ALWAYS_SUCCEEDS).await, "1h".parse().unwrap());
    let keeping = async |keep| {
        site.store.update(|map, origin| schedule::add(map, origin, &scope(), every, keep)).await.unwrap().map
    };
    let (nine, four, one) = (keeping(9).await, keeping(4).await, keeping(1).await);
    let schedule = one.schedules().next().map(|it| (every, it.created));
    for n in 0..5 {
        let new = NewSet { scope: scope(), name: n.to_string(), schedule, cleanup_timeout: Duration::ZERO };
        site.store.take_snapshot(&one, new).await.unwrap();
    }
    site.take("manual").await.unwrap();
    let none =
        site.store.update(|map, origin| schedule::remove(map, origin, &scope(), None)).await.unwrap().map;
    let (added_again, catalog) = (keeping(1).await, site.store.snapshots());
    for (before, after, deleted) in [
        (&nine, &one, 4),
        (&four, &one, 3),
        (&one, &four, 0),
        (&nine, &none, 0),
        (&none, &added_again, 0),
        (&none, &nine, 5),
        (&added_again, &nine, 5),
    ] {
        assert_eq!(catalog.deleted_by(Some(before), after).await.unwrap(), deleted);
    }
    assert_eq!(catalog.deleted_by(None, &four).await.unwrap(), 1);
}
