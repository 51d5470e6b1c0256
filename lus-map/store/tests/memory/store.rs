//! Tests of the map store with injected faults, on in-memory objects.

use std::sync::Arc;

use lus_map::change::{Change, Refusal, host, target};
use lus_map::{
    Corrupt, EPOCH_XATTR, Epoch, INCREMENTS_KEPT, Increment, Iqn, LoadError, LusMap, MAP_OBJECT, Origin,
    Timestamp, increment_key,
};
use lus_map_store::memory::{Memory, WriteFault};
use lus_map_store::{Commit, MapStore, StoreError};
use lusd_ceph::Errno;

const FSID: &str = "19870b3c-8b62-466d-9486-786ae60cd7f7";

fn store(memory: &Memory) -> MapStore {
    MapStore::with_objects(Arc::new(memory.clone()), "client.test", FSID)
}

fn iqn(name: impl std::fmt::Display) -> Iqn {
    format!("iqn.2026-11.io.lus:{name}").parse().unwrap()
}

fn creates(name: impl std::fmt::Display) -> impl Fn(&LusMap, &Origin) -> Result<Change, Refusal> {
    let iqn = iqn(name);
    move |map, origin| target::create(map, origin, &iqn, false)
}

/// Creates a map with `count` targets, and a store that has not loaded it yet.
async fn with_targets(count: usize) -> (Memory, MapStore) {
    let memory = Memory::default();
    let writer = store(&memory);
    writer.create().await.unwrap();
    for n in 0..count {
        writer.update(creates(n)).await.unwrap();
    }
    (memory.clone(), store(&memory))
}

/// Creates a target through a separate store. Can be called from a synchronous hook.
fn change_now(memory: &Memory, name: impl std::fmt::Display + Send + 'static) {
    let memory = memory.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { store(&memory).update(creates(name)).await.map(drop) }).unwrap();
    })
    .join()
    .unwrap();
}

#[tokio::test]
async fn map_can_be_created_only_once() {
    let memory = Memory::default();
    let store = store(&memory);
    assert!(matches!(store.latest().await, Err(StoreError::NoMap)));
    assert!(matches!(store.update(creates("a")).await, Err(StoreError::NoMap)));
    let map = store.create().await.unwrap();
    assert_eq!((map.epoch(), map.fsid().to_string().as_str()), (Epoch(1), FSID));
    let error = store.create().await.unwrap_err();
    assert!(matches!(error, StoreError::MapExists));
    assert_eq!(error.errno(), 17);
    assert_eq!(store.latest_or_create().await.unwrap(), map);
    assert_eq!(memory.object(MAP_OBJECT).unwrap().xattrs[EPOCH_XATTR], "1");
}

#[tokio::test]
async fn map_creation_survives_write_timeouts() {
    for faults in [
        vec![WriteFault::AppliedTimeout],
        vec![WriteFault::DroppedTimeout, WriteFault::DroppedTimeout],
        vec![WriteFault::Late],
    ] {
        let memory = Memory::default();
        memory.fail_writes(faults);
        let map = store(&memory).create().await.unwrap();
        assert_eq!(*store(&memory).load().await.unwrap(), *map);
    }
}

#[tokio::test]
async fn map_change_creates_one_epoch_and_repeating_it_creates_none() {
    let (memory, store) = with_targets(0).await;
    let made = store.update(creates("a")).await.unwrap();
    assert!(made.changed());
    assert_eq!(
        (made.map.epoch(), made.message.as_str()),
        (Epoch(2), "target 'iqn.2026-11.io.lus:a' created")
    );
    let again = store.update(creates("a")).await.unwrap();
    assert!(!again.changed());
    assert_eq!(again.map.epoch(), Epoch(2));
    let refused = store.update(|map, o| target::remove(map, o, &iqn("x"), false)).await.unwrap_err();
    assert_eq!((refused.errno(), refused.to_string()), (2, "no such target iqn.2026-11.io.lus:x".to_owned()));
    let object = memory.object(MAP_OBJECT).unwrap();
    let keys: Vec<&str> = object.omap.keys().map(String::as_str).collect();
    let (first, second) = (increment_key(Epoch(1)), increment_key(Epoch(2)));
    assert_eq!(keys, [&first, &second, "meta", "target.iqn.2026-11.io.lus:a"]);
    // Removing the target deletes its omap key.
    store.update(|map, o| target::remove(map, o, &iqn("a"), false)).await.unwrap();
    assert!(!memory.object(MAP_OBJECT).unwrap().omap.contains_key("target.iqn.2026-11.io.lus:a"));
}

/// Builds `count` increments on top of `map` that add and remove targets and hosts. Their keys are spread over the
/// omap, before and after the increment keys.
fn changes_ahead(map: &LusMap, count: usize) -> Vec<Increment> {
    let mut map = map.clone();
    let mut increments = Vec::new();
    for n in 0..count {
        let name = |n: usize| iqn(format!("{}{}", (b'a' + (n * 7 % 26) as u8) as char, n % 5));
        let (t, h) = (iqn(n % 2), name(n));
        let origin = Origin::new(uuid::Uuid::from_u128(n as u128), Timestamp(n as u64), "client.other");
        let change = match (n.is_multiple_of(3), map.target(&h), map.host(&t, &h)) {
            (true, Some(_), _) => target::remove(&map, &origin, &h, true),
            (true, None, _) => target::create(&map, &origin, &h, false),
            (false, _, Some(_)) => host::remove(&map, &origin, &t, &h, true),
            (false, _, None) => host::add(&map, &origin, &t, &h),
        };
        let Ok(Change::Make { increment, .. }) = change else { panic!("{change:?}") };
        map = map.apply(&increment).unwrap();
        increments.push(increment);
    }
    increments
}

/// Writes `increment` atomically to the object, as another client would.
fn write_increment(memory: &Memory, increment: &Increment) {
    memory.edit(MAP_OBJECT, |object| {
        for change in &increment.changes {
            match &change.new {
                Some(raw) => drop(object.omap.insert(change.key.to_string(), raw.clone().into())),
                None => drop(object.omap.remove(&change.key.to_string())),
            }
        }
        object.omap.insert(increment.omap_key(), increment.encode().into());
        object.xattrs.insert(EPOCH_XATTR.into(), increment.epoch.to_string().into());
    });
}

/// Schedules each increment to be written just before a read, after `skip` undisturbed reads.
fn write_before_reads(memory: &Memory, increments: Vec<Increment>, skip: usize) {
    for increment in increments {
        memory.before_read(skip, move |memory| write_increment(memory, &increment));
    }
}

#[tokio::test]
async fn paged_load_is_consistent_under_concurrent_changes() {
    // While the map is being loaded, another client changes it once every `skip` undisturbed RADOS reads. Varying
    // `skip` makes the changes hit keys before, within and after the omap page being read.
    for skip in 1..12 {
        let (memory, reader) = with_targets(40).await;
        let first = self::store(&memory).load().await.unwrap();
        changes_ahead(&first, 70).iter().for_each(|increment| write_increment(&memory, increment));
        memory.limit_page_size(3);
        let before = self::store(&memory).load().await.unwrap();
        assert_eq!(before.epoch().0, first.epoch().0 + 70);
        assert_eq!(
            before.entities() + 111,
            memory.object(MAP_OBJECT).unwrap().omap.len(),
            "no page is left out"
        );
        assert!(before.all_hosts().count() > 10 && before.targets().count() > 10);
        let ahead = changes_ahead(&before, 60);
        write_before_reads(&memory, ahead.clone(), skip);
        let map = reader.load().await.unwrap();
        assert!(map.epoch() > before.epoch(), "it changed meanwhile");
        let made = ahead.iter().take_while(|increment| increment.epoch <= map.epoch());
        let replayed = made.fold((*before).clone(), |map, increment| map.apply(increment).unwrap());
        assert_eq!(*map, replayed, "skip {skip}");
    }
}

#[tokio::test]
async fn load_fails_as_unstable_if_the_map_keeps_changing() {
    let (memory, reader) = with_targets(2).await;
    let map = reader.load().await.unwrap();
    let reader = store(&memory);
    // A load reads the epoch, then alternates between reading an omap page and reading new increments. Changing the map
    // before each page read keeps the load from finishing.
    write_before_reads(&memory, changes_ahead(&map, 80), 1);
    let error = reader.load().await.unwrap_err();
    assert!(matches!(error, StoreError::Unstable { .. }), "{error}");
    assert!(error.is_transient());
    assert!(reader.load().await.is_ok());
}

#[tokio::test]
async fn refresh_reads_only_new_increments() {
    let (memory, reader) = with_targets(3).await;
    let known = reader.load().await.unwrap();
    let reads = memory.reads();
    let same = reader.refresh(&known).await.unwrap();
    assert!(Arc::ptr_eq(&same, &known));
    assert_eq!(memory.reads() - reads, 1, "an unchanged map costs one read");

    let writer = store(&memory);
    for n in 0..200 {
        writer.update(creates(format!("x{n}"))).await.unwrap();
    }
    let reads = memory.reads();
    let newest = reader.refresh(&known).await.unwrap();
    assert_eq!(*newest, *store(&memory).load().await.unwrap());
    assert_eq!(newest.targets().count(), 203);
    assert!(memory.reads() - reads < 10, "increments come in pages");
    assert!(Arc::ptr_eq(&reader.latest().await.unwrap(), &newest));
}

#[tokio::test]
async fn refresh_reloads_the_map_if_increments_were_trimmed() {
    let (memory, reader) = with_targets(1).await;
    let known = reader.load().await.unwrap();
    let writer = store(&memory);
    for n in 0..INCREMENTS_KEPT + 30 {
        let name = n % 7;
        writer
            .update(|map, o| match map.target(&iqn(format!("x{name}"))) {
                Some(_) => target::remove(map, o, &iqn(format!("x{name}")), false),
                None => target::create(map, o, &iqn(format!("x{name}")), false),
            })
            .await
            .unwrap();
    }
    let newest = reader.refresh(&known).await.unwrap();
    assert_eq!(newest.epoch().0, known.epoch().0 + INCREMENTS_KEPT + 30);
    assert_eq!(*newest, *store(&memory).load().await.unwrap());

    // Exactly `INCREMENTS_KEPT` increments remain, and they reproduce the past maps.
    let object = memory.object(MAP_OBJECT).unwrap();
    let kept = object.omap.keys().filter(|key| key.starts_with("inc.")).count();
    assert_eq!(kept as u64, INCREMENTS_KEPT);
    let oldest = Epoch(newest.epoch().0 - INCREMENTS_KEPT + 1);
    let mut past = (*reader.at_epoch(oldest).await.unwrap()).clone();
    for increment in reader.increments(oldest, newest.epoch()).await.unwrap() {
        past = past.apply(&increment).unwrap();
        if past.epoch().0.is_multiple_of(97) {
            assert_eq!(*reader.at_epoch(past.epoch()).await.unwrap(), past);
        }
    }
    assert_eq!(past, *newest);
    for gone in [Epoch(0), Epoch(oldest.0 - 1), newest.epoch().next()] {
        let error = reader.at_epoch(gone).await.unwrap_err();
        assert!(matches!(error, StoreError::NoEpoch(_)), "{error}");
        assert_eq!((error.errno(), error.to_string()), (2, format!("there is no map for epoch {gone}")));
    }
}

#[tokio::test]
async fn refresh_fails_if_the_map_object_was_replaced_by_one_with_another_history() {
    let (memory, reader) = with_targets(3).await;
    let known = reader.load().await.unwrap();
    let (other, _) = with_targets(3).await;
    let replace = |from: &Memory| {
        let object = from.object(MAP_OBJECT).unwrap();
        memory.edit(MAP_OBJECT, |old| *old = object);
    };
    // Replacing the object with a map of the same epoch but a different history is detected.
    replace(&other);
    let error = reader.refresh(&known).await.unwrap_err();
    assert!(matches!(error, StoreError::Replaced { had: Epoch(4), found: Epoch(4) }), "{error}");
    // Replacing the object with a map of a lower epoch is detected.
    replace(&with_targets(1).await.0);
    let error = reader.refresh(&known).await.unwrap_err();
    assert!(matches!(error, StoreError::Replaced { had: Epoch(4), found: Epoch(2) }), "{error}");
    assert!(!error.is_transient());
    // A store with another cluster's fsid refuses to load the map.
    let foreign =
        MapStore::with_objects(Arc::new(memory.clone()), "x", "00000000-0000-0000-0000-000000000001");
    assert!(matches!(foreign.load().await, Err(StoreError::OtherCluster { .. })));
}

#[tokio::test]
async fn corrupt_map_error_names_the_bad_epoch_missing_increment_or_undecodable_key() {
    let (memory, reader) = with_targets(5).await;
    let known = reader.load().await.unwrap();
    let good = memory.object(MAP_OBJECT).unwrap();
    let restore = || memory.edit(MAP_OBJECT, |object| *object = good.clone());
    let corrupt = |error: StoreError| match error {
        StoreError::Load(LoadError::Corrupt(corrupt)) => corrupt,
        error => panic!("{error}"),
    };

    memory.edit(MAP_OBJECT, |object| drop(object.xattrs.remove(EPOCH_XATTR)));
    assert_eq!(corrupt(reader.load().await.unwrap_err()), Corrupt::MissingEpoch);
    assert_eq!(corrupt(reader.refresh(&known).await.unwrap_err()), Corrupt::MissingEpoch);

    for text in ["", "0", "06", "six", "18446744073709551616"] {
        memory.edit(MAP_OBJECT, |object| drop(object.xattrs.insert(EPOCH_XATTR.into(), text.into())));
        assert_eq!(corrupt(reader.load().await.unwrap_err()), Corrupt::BadEpoch(text.to_owned()));
    }

    // An epoch attribute that is ahead of the newest increment is reported as a gap in the history.
    memory.edit(MAP_OBJECT, |object| drop(object.xattrs.insert(EPOCH_XATTR.into(), "7".into())));
    let gap = Corrupt::IncrementGap { key: increment_key(Epoch(7)), epoch: Epoch(7) };
    assert_eq!(corrupt(reader.load().await.unwrap_err()), gap);
    assert_eq!(corrupt(reader.refresh(&known).await.unwrap_err()), gap);

    // Without the increment of epoch 4, reading the history or an earlier map fails, but epoch 5 is still readable.
    restore();
    memory.edit(MAP_OBJECT, |object| drop(object.omap.remove(&increment_key(Epoch(4)))));
    let first = store(&memory);
    let gap = Corrupt::IncrementGap { key: increment_key(Epoch(4)), epoch: Epoch(6) };
    assert_eq!(corrupt(first.increments(Epoch(1), Epoch(6)).await.unwrap_err()), gap);
    assert_eq!(corrupt(first.at_epoch(Epoch(2)).await.unwrap_err()), gap);
    assert_eq!(first.at_epoch(Epoch(5)).await.unwrap().epoch(), Epoch(5));

    restore();
    memory.edit(MAP_OBJECT, |object| {
        object.omap.insert(increment_key(Epoch(6)), b"\xff".as_slice().into());
    });
    assert!(corrupt(reader.load().await.unwrap_err()).to_string().contains("'inc.00000000000000000006'"));

    restore();
    memory.edit(MAP_OBJECT, |object| {
        object.omap.insert("target.iqn.2026-11.io.lus:0".to_owned(), b"\xff".as_slice().into());
    });
    let error = reader.load().await.unwrap_err();
    assert_eq!(error.errno(), 5);
    let text = error.to_string();
    assert!(
        text.starts_with("object 'lus_map' is corrupt: key 'target.iqn.2026-11.io.lus:0' cannot be"),
        "{text}"
    );
    // A corrupt map cannot be updated.
    assert!(store(&memory).update(creates("new")).await.is_err());
}

#[tokio::test]
async fn when_another_client_changes_the_map_first_commit_returns_lost_whereas_update_retries() {
    let (memory, one) = with_targets(1).await;
    let map = one.latest().await.unwrap();
    let Change::Make { increment, .. } = creates("mine")(&map, &one.origin()).unwrap() else { panic!() };
    change_now(&memory, "theirs");
    assert!(matches!(one.commit(&map, &increment).await.unwrap(), Commit::Lost));
    let mut attempts = 0;
    let updated = one
        .update(|map, origin| {
            attempts += 1;
            if attempts <= 3 {
                change_now(&memory, format!("other{attempts}"));
            }
            creates("mine")(map, origin)
        })
        .await
        .unwrap();
    assert_eq!((attempts, updated.map.epoch()), (4, Epoch(7)));
    assert!(updated.map.target(&iqn("theirs")).is_some() && updated.map.target(&iqn("mine")).is_some());
}

#[tokio::test]
async fn timed_out_map_write_is_resolved_by_rereading() {
    use WriteFault::{AppliedTimeout, DroppedTimeout, Fails, Late};
    for faults in [
        vec![AppliedTimeout],
        vec![DroppedTimeout],
        vec![Late],
        vec![DroppedTimeout, AppliedTimeout],
        vec![Late, DroppedTimeout, AppliedTimeout],
        vec![Late, Late, Late],
    ] {
        let (memory, store) = with_targets(1).await;
        memory.fail_writes(faults.clone());
        let made = store.update(creates("mine")).await.unwrap();
        assert_eq!(made.map.epoch(), Epoch(3), "{faults:?}");
        // Timed-out writes of the previous update may arrive during this update, and must have no effect.
        let next = store.update(creates("next")).await.unwrap();
        assert_eq!(next.map.epoch(), Epoch(4), "{faults:?}");
        assert_eq!(*self::store(&memory).load().await.unwrap(), *next.map, "{faults:?}");
    }
    let (memory, store) = with_targets(1).await;
    memory.fail_writes([DroppedTimeout; 5]);
    let error = store.update(creates("mine")).await.unwrap_err();
    assert!(matches!(error, StoreError::Unknown { .. }), "{error}");
    assert_eq!(error.errno(), 110);
    for (errno, fenced) in [(Errno::EACCES, false), (Errno::ESHUTDOWN, true)] {
        memory.fail_writes([Fails(errno)]);
        let error = store.update(creates("mine")).await.unwrap_err();
        assert_eq!((error.errno(), error.is_fenced(), error.is_transient()), (errno.raw(), fenced, false));
    }
}

/// The write times out without being applied, and another client then commits that epoch.
#[tokio::test]
async fn timed_out_commit_loses_to_a_concurrent_change() {
    let (memory, store) = with_targets(1).await;
    let map = store.latest().await.unwrap();
    let Change::Make { increment, .. } = creates("mine")(&map, &store.origin()).unwrap() else { panic!() };
    memory.fail_writes([WriteFault::DroppedTimeout]);
    let inner = memory.clone();
    memory.before_read(0, move |_| change_now(&inner, "theirs"));
    assert!(matches!(store.commit(&map, &increment).await.unwrap(), Commit::Lost));
}

#[tokio::test]
async fn increment_that_violates_an_invariant_is_not_written() {
    let (_, store) = with_targets(1).await;
    let map = store.latest().await.unwrap();
    let Change::Make { mut increment, .. } = creates("x")(&map, &store.origin()).unwrap() else { panic!() };
    // Encode a host of a nonexistent target by hand, because no change function would produce one.
    let mut raw = vec![0x12, 21];
    raw.extend(b"iqn.2026-11.io.lus:no");
    raw.extend([0x1a, 21]);
    raw.extend(b"iqn.2026-11.io.lus:hh");
    increment.changes[0].key = "host.iqn.2026-11.io.lus:no/iqn.2026-11.io.lus:hh".parse().unwrap();
    increment.changes[0].new = Some(raw);
    let error = store.commit(&map, &increment).await.unwrap_err();
    assert!(matches!(error, StoreError::Broken(_)), "{error}");
    assert!(error.to_string().contains("host-has-target"), "{error}");
    assert_eq!(store.latest().await.unwrap().epoch(), map.epoch());
}

/// With concurrent writers and random write faults, each change reported as successful is committed exactly once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_are_committed_exactly_once_despite_faults() {
    for seed in 0..20u64 {
        let (memory, reader) = with_targets(0).await;
        let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut next = move |bound: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % bound
        };
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let store = store(&memory);
                tokio::spawn(async move {
                    let mut made = Vec::new();
                    for n in 0..15 {
                        let name = format!("w{writer}n{n}");
                        match store.update(creates(&name)).await {
                            Ok(updated) if updated.changed() => made.push(name),
                            Ok(_) => panic!("no other writer creates this target"),
                            Err(StoreError::Unknown { .. }) => {}
                            Err(error) => panic!("{error}"),
                        }
                    }
                    made
                })
            })
            .collect();
        for _ in 0..25 {
            let fault = match next(3) {
                0 => WriteFault::AppliedTimeout,
                1 => WriteFault::DroppedTimeout,
                _ => WriteFault::Late,
            };
            memory.fail_writes([fault]);
            tokio::time::sleep(std::time::Duration::from_micros(next(800))).await;
        }
        let mut made = Vec::new();
        for writer in writers {
            made.extend(writer.await.unwrap());
        }
        let map = reader.load().await.unwrap();
        let increments = reader.increments(Epoch(1), map.epoch()).await.unwrap();
        for name in &made {
            let why = format!("target create {}", iqn(name));
            assert_eq!(
                increments.iter().filter(|increment| increment.why == why).count(),
                1,
                "seed {seed}: {name}"
            );
        }
        assert_eq!(increments.len(), map.targets().count(), "seed {seed}");
        assert!(map.targets().count() >= made.len());
    }
}
