//! Tests of `MapWatch`, with a paused clock.

use std::sync::Arc;
use std::time::Duration;

use lus_map::activity::LoadReport;
use lus_map::change::target;
use lus_map::{Epoch, INCREMENTS_KEPT, InstanceKey, Iqn, LusMap, MAP_OBJECT};
use lus_map_store::memory::Memory;
use lus_map_store::{
    AckWhen, ActivityReplies, ActivityReporter, MapStore, MapWatch, NotifyOutcome, StoreError, WatchOptions,
};
use tokio::time::{Instant, sleep, timeout};

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

fn iqn(n: u64) -> Iqn {
    format!("iqn.2026-11.io.lus:t{n}").parse().unwrap()
}

/// Creates target `n`, or removes it if it exists, and waits for the watchers to acknowledge the change.
async fn change(store: &MapStore, n: u64) -> (Arc<LusMap>, NotifyOutcome) {
    let updated = store
        .update(|map, o| match map.target(&iqn(n)) {
            Some(_) => target::remove(map, o, &iqn(n), false),
            None => target::create(map, o, &iqn(n), false),
        })
        .await
        .unwrap();
    (Arc::clone(&updated.map), updated.wait_for_watchers().await)
}

async fn start(options: WatchOptions) -> (Memory, MapStore, MapWatch) {
    let memory = Memory::default();
    let writer = store(&memory);
    assert!(matches!(MapWatch::start(store(&memory), options.clone()).await, Err(StoreError::NoMap)));
    writer.create().await.unwrap();
    let watch = MapWatch::start(store(&memory), options).await.unwrap();
    assert_eq!(watch.map().epoch(), Epoch(1));
    (memory, writer, watch)
}

/// Waits until `watch` has reached `epoch`, and returns the elapsed time.
async fn wait_for_epoch(watch: &MapWatch, epoch: Epoch) -> Duration {
    let begun = Instant::now();
    let mut maps = watch.maps();
    let reached = timeout(Duration::from_secs(60), maps.wait_for(|map| map.epoch() >= epoch)).await;
    reached.expect("the watch reaches the epoch").expect("the watch task is running");
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn notify_delivers_the_new_map_immediately() {
    let (_, writer, watch) = start(WatchOptions::default()).await;
    for n in 0..20 {
        let (map, outcome) = change(&writer, n).await;
        // After `wait_for_watchers`, every watcher has the new map.
        assert_eq!(outcome, NotifyOutcome { acked: vec![map.epoch()], ..NotifyOutcome::default() });
        assert_eq!(*watch.map(), *map);
    }
    let health = watch.health().borrow().clone();
    assert!(health.watching && health.error.is_none());
}

#[tokio::test(start_paused = true)]
async fn map_arrives_by_polling_after_a_lost_notify() {
    let (memory, writer, watch) = start(WatchOptions::default()).await;
    memory.lose_notifies(true);
    let (map, _) = change(&writer, 1).await;
    assert_eq!(watch.map().epoch(), Epoch(1));
    let waited = wait_for_epoch(&watch, map.epoch()).await;
    assert!(waited <= Duration::from_secs(11), "{waited:?}");
    assert_eq!(*watch.map(), *map);
}

#[tokio::test(start_paused = true)]
async fn watcher_catches_up_after_increments_were_trimmed() {
    let (memory, writer, watch) =
        start(WatchOptions { poll: Duration::from_secs(3600), ..Default::default() }).await;
    memory.lose_notifies(true);
    for n in 0..INCREMENTS_KEPT + 100 {
        change(&writer, n % 5).await;
    }
    assert_eq!(watch.map().epoch(), Epoch(1));
    memory.lose_notifies(false);
    let (map, _) = change(&writer, 9).await;
    wait_for_epoch(&watch, map.epoch()).await;
    assert_eq!(*watch.map(), *map);
}

#[tokio::test(start_paused = true)]
async fn broken_watch_is_reestablished() {
    let (memory, writer, watch) = start(WatchOptions::default()).await;
    for n in 0..5 {
        memory.break_watches();
        // A change made while the watch is broken arrives as soon as the watch is re-established.
        let (map, _) = change(&writer, n).await;
        let waited = wait_for_epoch(&watch, map.epoch()).await;
        assert!(waited <= Duration::from_secs(2), "{waited:?}");
        let (map, outcome) = change(&writer, n + 100).await;
        assert_eq!(outcome.acked, [map.epoch()], "it is watched again");
    }
}

#[tokio::test(start_paused = true)]
async fn watcher_reports_a_corrupt_map_and_recovers_after_repair() {
    let (memory, writer, watch) = start(WatchOptions::default()).await;
    let (map, _) = change(&writer, 1).await;
    let object = memory.object(MAP_OBJECT).unwrap();
    memory.edit(MAP_OBJECT, |object| drop(object.xattrs.remove("epoch")));
    let mut health = watch.health();
    timeout(Duration::from_secs(20), health.wait_for(|health| health.error.is_some()))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(*watch.map(), *map, "the last good map stays");
    memory.edit(MAP_OBJECT, |broken| *broken = object);
    timeout(Duration::from_secs(20), health.wait_for(|health| health.error.is_none()))
        .await
        .unwrap()
        .unwrap();
    let (map, _) = change(&writer, 2).await;
    assert_eq!(*watch.map(), *map);
}

#[tokio::test(start_paused = true)]
async fn watcher_can_defer_acknowledging_a_notify_until_it_has_applied_the_new_map() {
    let (_, writer, watch) = start(WatchOptions { ack: AckWhen::Applied, ..WatchOptions::default() }).await;
    let mut maps = watch.maps();
    let (_, outcome) = change(&writer, 1).await;
    assert_eq!(outcome, NotifyOutcome { missing: 1, ..NotifyOutcome::default() }, "the map was not applied");
    let applier = tokio::spawn(async move {
        while maps.changed().await.is_ok() {
            let epoch = maps.borrow_and_update().epoch();
            tokio::time::sleep(Duration::from_millis(300)).await;
            watch.applied(epoch);
            watch.applied(Epoch(1));
        }
    });
    let begun = Instant::now();
    let (map, outcome) = change(&writer, 2).await;
    assert_eq!(outcome, NotifyOutcome { acked: vec![map.epoch()], ..NotifyOutcome::default() });
    assert!(begun.elapsed() >= Duration::from_millis(300));
    applier.abort();
}

#[tokio::test(start_paused = true)]
async fn dropping_the_handle_ends_the_watch() {
    let (_, writer, watch) = start(WatchOptions::default()).await;
    let maps = watch.maps();
    drop(watch);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(maps.has_changed().is_err());
    let (_, outcome) = change(&writer, 1).await;
    assert_eq!(outcome, NotifyOutcome::default(), "no watcher is left");
}

#[tokio::test(start_paused = true)]
async fn disabled_map_watch_leaves_the_rados_watcher_list_and_returns_when_enabled() {
    let (memory, writer, watch) = start(WatchOptions::default()).await;
    let listed = || async { writer.watchers().await.unwrap().len() };
    assert_eq!(listed().await, 1);
    watch.set_watch_enabled(false);
    let mut health = watch.health();
    health.wait_for(|health| !health.watching).await.unwrap();
    assert_eq!(listed().await, 0);
    // While the watch is disabled, new maps still arrive by polling.
    let (map, outcome) = change(&writer, 1).await;
    assert_eq!(outcome, NotifyOutcome::default());
    assert!(wait_for_epoch(&watch, map.epoch()).await <= Duration::from_secs(2));
    assert!(health.borrow().error.is_none() && !health.borrow().watching);
    watch.set_watch_enabled(true);
    health.wait_for(|health| health.watching).await.unwrap();
    assert_eq!(listed().await, 1);
    let (map, outcome) = change(&writer, 2).await;
    assert_eq!(outcome.acked, [map.epoch()]);
    // A watch that is disabled, broken and at once enabled again must be re-established and deliver the next map.
    watch.set_watch_enabled(false);
    memory.break_watches();
    watch.set_watch_enabled(true);
    let (map, _) = change(&writer, 3).await;
    assert!(wait_for_epoch(&watch, map.epoch()).await <= Duration::from_secs(11));
    assert_eq!(listed().await, 1);
}

#[tokio::test(start_paused = true)]
async fn activity_query_collects_the_daemons_load_reports() {
    let busy = |id: &str| LoadReport { daemon: id.to_owned(), ms: 7, ..LoadReport::default() };
    let reporting = |id: &str| {
        let report = busy(id);
        WatchOptions {
            activity: Some(ActivityReporter(Arc::new(move || report.clone()))),
            ..WatchOptions::default()
        }
    };
    let (memory, writer, _b) = start(reporting("b")).await;
    let _a = MapWatch::start(store(&memory), reporting("a")).await.unwrap();
    let _silent = MapWatch::start(store(&memory), WatchOptions::default()).await.unwrap();
    let all = ActivityReplies { daemons: vec![busy("a"), busy("b")], ..ActivityReplies::default() };
    assert_eq!(writer.query_activity().await.unwrap(), all);
}

#[tokio::test(start_paused = true)]
async fn a_change_does_not_wait_for_a_watcher_that_is_slow_to_acknowledge() {
    let (_, writer, _watch) = start(WatchOptions { ack: AckWhen::Applied, ..Default::default() }).await;
    let begun = Instant::now();
    let updated = writer.update(|map, origin| target::create(map, origin, &iqn(1), false)).await.unwrap();
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(updated.wait_for_watchers().await.missing, 1);
    assert_eq!(begun.elapsed(), Duration::from_secs(1));
}

/// Starts the watch of a daemon whose first poll has just begun, and takes `delay`.
async fn start_with_slow_poll(delay: Duration) -> (Memory, MapStore, MapWatch) {
    let name = Some(InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(1) });
    let options = WatchOptions { name, ..WatchOptions::default() };
    let poll = options.poll;
    let (memory, writer, watch) = start(options).await;
    memory.delay_reads(delay);
    sleep(poll + Duration::from_millis(1)).await;
    memory.delay_reads(Duration::ZERO);
    (memory, writer, watch)
}

async fn answers_probe(store: &MapStore) -> bool {
    !store.probe_daemons().await.unwrap().present.is_empty()
}

#[tokio::test(start_paused = true)]
async fn probe_overtakes_a_slow_read_and_the_notify_that_waits_for_it() {
    let (_memory, writer, watch) = start_with_slow_poll(Duration::from_secs(4)).await;
    let begun = Instant::now();
    let probe = async {
        sleep(Duration::from_millis(100)).await;
        (answers_probe(&writer).await, watch.map().epoch())
    };
    let ((map, _), probed) = tokio::join!(change(&writer, 1), probe);
    assert_eq!(probed, (true, Epoch(1)));
    wait_for_epoch(&watch, map.epoch()).await;
    assert!(begun.elapsed() < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn daemon_whose_read_hangs_stops_answering_probes() {
    let (_memory, writer, _watch) = start_with_slow_poll(Duration::from_secs(3600)).await;
    assert!(answers_probe(&writer).await);
    sleep(WatchOptions::default().timeout).await;
    assert!(!answers_probe(&writer).await);
}

#[tokio::test(start_paused = true)]
async fn disabled_watch_answers_no_probe_during_a_slow_read() {
    let (_memory, writer, watch) = start_with_slow_poll(Duration::from_secs(4)).await;
    watch.set_watch_enabled(false);
    assert!(!answers_probe(&writer).await);
}

#[tokio::test(start_paused = true)]
async fn watch_that_breaks_during_a_slow_read_is_established_again() {
    let (memory, writer, _watch) = start_with_slow_poll(Duration::from_secs(2)).await;
    memory.break_watches();
    sleep(Duration::from_secs(3)).await;
    assert!(answers_probe(&writer).await);
}
