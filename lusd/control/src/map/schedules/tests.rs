use lus_map::change::lu::AddLu;
use lus_map::change::{lu, schedule};
use lus_map::snapshot_hold::SnapshotHold;
use lus_map::snapshot_set::SetState;
use lus_map::{Backend, ImageSpec};
use lus_map_store::memory::Memory;

use super::*;

fn run_of(scope: &SnapshotScope) -> Run {
    let (scope, every) = (scope.clone(), "1h".parse().unwrap());
    let schedule = Schedule { min_writer: 7, scope, every, keep: 1, created: Timestamp(0) };
    Run::new(schedule, None)
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_scheduled_snapshot_run_affects_neither_other_nor_later_runs() {
    let [db, mail] = ["group:db", "group:mail"].map(|scope| scope.parse::<SnapshotScope>().unwrap());
    let succeed = |run| async {
        sleep(TICK).await;
        run
    };
    let mut running = Running::default();
    running.start(db.clone(), run_of(&db), |_| async { panic!("a bug") });
    running.start(db.clone(), run_of(&db), succeed);
    running.start(mail.clone(), run_of(&mail), succeed);
    let failed = running.next().await.unwrap();
    assert!(failed.schedule.scope == db && failed.error.unwrap().contains("a bug"));
    assert_eq!(running.next().await.map(|run| (run.schedule.scope, run.error)), Some((mail, None)));
    assert!(running.next().await.is_none(), "a busy lane started a second run");
    running.start(db.clone(), run_of(&db), succeed);
    assert_eq!(running.next().await.map(|run| (run.schedule.scope, run.error)), Some((db, None)));
}

const HOUR_US: u64 = 3_600_000_000;

#[tokio::test]
async fn overdue_schedule_waits_for_others_only_if_they_run_and_it_does_not() {
    let [db, mail] = ["group:db", "group:mail"].map(|scope| run_of(&scope.parse().unwrap()));
    let mut running = Running::default();
    assert!(running.cause_of_delay(&db.schedule).starts_with("its run has not finished"));
    running.start(db.schedule.scope.clone(), db.clone(), |_| std::future::pending());
    assert!(running.cause_of_delay(&db.schedule).starts_with("its run has not finished"));
    assert!(running.cause_of_delay(&mail.schedule).starts_with("it waits for other schedules"));
}

fn store() -> MapStore {
    MapStore::with_objects(Arc::new(Memory::default()), "client.test", uuid::Uuid::nil().to_string())
}

#[tokio::test]
async fn scheduler_of_a_leader_ends_with_the_election() {
    let store = store();
    store.create().await.unwrap();
    let (_follower, maps) = watch::channel(store.latest().await.unwrap());
    let (election, leads) = watch::channel(Some(1));
    let scheduler = tokio::spawn(Scheduler { store, maps, leads, health_checks: Arc::default() }.run());
    tokio::task::yield_now().await;
    assert!(!scheduler.is_finished());
    drop(election);
    tokio::time::timeout(Duration::from_secs(10), scheduler).await.expect("the scheduler ends").unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_the_schedule_that_repeatedly_crashes_the_leader_is_suspended() {
    let [bad, good] = ["group:bad", "group:good"].map(|scope| run_of(&scope.parse().unwrap()).schedule);
    let (store, mut crashes) = (store(), 0);
    let guard = loop {
        let (guard, bad, good) = (CrashGuard::new(store.snapshots()), bad.clone(), good.clone());
        // The task models the leader's process: a panic in the bad schedule also aborts the run of the good one.
        let leader = tokio::spawn(async move {
            let crash = async {
                sleep(TICK).await;
                panic!("a bug")
            };
            let (bad, good) =
                tokio::join!(guard.run::<()>(&bad, crash), guard.run(&good, async { sleep(2 * TICK).await }));
            (guard, bad, good)
        });
        if let Ok((guard, bad, good)) = leader.await {
            assert!(bad.unwrap_err().contains("suspended for 10 minutes") && good.is_ok());
            break guard;
        }
        crashes += 1;
        assert!(crashes <= 3);
    };
    sleep(Duration::from_secs(600)).await;
    assert_eq!(guard.run(&bad, async {}).await, Ok(()));
    assert_eq!(store.snapshots().unfinished_runs(&bad).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn schedule_delays_its_next_snapshot_after_failed_creations_but_not_after_failed_removals() {
    let run = Run { last: Some(Timestamp(0)), has_snapshot: true, ..run_of(&"group:db".parse().unwrap()) };
    let (schedule, mut status) = (run.schedule.clone(), Status { run, failures: 20, ended: Instant::now() });
    assert!(
        !status.is_due(&schedule, Timestamp(HOUR_US - 1)) && status.is_due(&schedule, Timestamp(HOUR_US))
    );
    status.run.has_snapshot = false;
    assert!(!status.is_due(&schedule, Timestamp(HOUR_US)), "a failing snapshot backs off");
}

#[tokio::test(start_paused = true)]
async fn hold_that_delays_the_removal_of_an_expired_snapshot_is_reported_after_two_days() {
    let (store, id, every) = (store(), LuId(uuid::Uuid::from_u128(1)), "1h".parse().unwrap());
    let backend = Backend::Rbd { image: ImageSpec::new("rbd", "", "a").unwrap(), image_id: "1".to_owned() };
    let (add, scope) = (AddLu::new(id, backend), SnapshotScope::Lu(id));
    store.create().await.unwrap();
    store.update(|map, origin| lu::add(map, origin, &add)).await.unwrap();
    let map = store.update(|map, origin| schedule::add(map, origin, &scope, every, 1)).await.unwrap().map;
    let schedule = map.schedules().next().unwrap();
    let sets = [0, 1].map(|n| SnapshotSet {
        scope: scope.clone(),
        name: n.to_string(),
        id: n,
        state: SetState::Complete,
        members: vec![id],
        created: Timestamp(n * HOUR_US),
        sequence: n,
        schedule: Some((every, schedule.created)),
        group_created: None,
    });
    let hold = SnapshotHold::decode(&format!("hold.{}/{id}/tape", sets[0].image_snapshot()), &[]).unwrap();
    store.snapshots().hold(&[hold]).await.unwrap();
    assert_eq!(expiry::expire(&store, schedule, &sets, Timestamp(48 * HOUR_US)).await, Ok(false));
    let why = expiry::expire(&store, schedule, &sets, Timestamp(49 * HOUR_US)).await.unwrap_err();
    assert!(why.ends_with("lus lu snap release rbd/a 0.000000000000 --tag tape"), "{why}");
}
