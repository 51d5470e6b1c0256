//! A daemon's check of a restored map in which LUN 0 leads to another disk, with an in-memory store.

use lus_map::change::daemon::{self, Register};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun};
use lus_map::change::target;
use lus_map::logins::{LISTED_PREFIX, LOGINS_OBJECT};
use lus_map::{Backend, Epoch, Holder, Iqn, LuId};
use lus_map_store::memory::{Memory, WriteFault};
use lusd_ceph::Errno;
use uuid::Uuid;

use super::*;

const TARGET: &str = "iqn.2026-11.io.lus:t";

/// A store whose map has the disk `name` as LUN 0.
async fn store_with(memory: &Memory, name: &str, id: u128) -> MapStore {
    let store = MapStore::with_objects(Arc::new(memory.clone()), "client.test", Uuid::nil().to_string());
    store.create().await.unwrap();
    let target: Iqn = TARGET.parse().unwrap();
    store.update(|map, origin| target::create(map, origin, &target, true)).await.unwrap();
    let backend = Backend::Null { name: name.parse().unwrap(), size_bytes: 4096 };
    let add = AddLu::new(LuId(Uuid::from_u128(id)), backend);
    store.update(|map, origin| lu::add(map, origin, &add)).await.unwrap();
    let lu = format!("null:{name}").parse().unwrap();
    let request = MapLun { target, lu, lun: None, host: None, deleted: false, read_only: false };
    store.update(|map, origin| lun::map(map, origin, &request, &Logins::default())).await.unwrap();
    store
}

fn registration(id: &str, nonce: u32) -> Register {
    Register {
        id: id.parse().unwrap(),
        portals: Vec::new(),
        hostname: String::new(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        control_addr: format!("127.0.0.1:0/{nonce}").parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    }
}

/// The daemons a and c are up in the old map. The pool of the restored one has no login record.
async fn fixture(connected: Vec<Login>) -> (Survivor, Memory, MapStore) {
    let old = store_with(&Memory::default(), "known", 1).await;
    let memory = Memory::default();
    let store = store_with(&memory, "restored", 2).await;
    for daemon in [registration("a", 1), registration("c", 3)] {
        old.update(|map, origin| daemon::register(map, origin, &daemon)).await.unwrap();
    }
    // A restored map has a later epoch.
    for number in 2..5 {
        let other = format!("{TARGET}{number}").parse().unwrap();
        store.update(|map, origin| target::create(map, origin, &other, true)).await.unwrap();
    }
    let before = old.latest().await.unwrap();
    (Survivor { me: "a".parse().unwrap(), before, connected, records: Vec::new() }, memory, store)
}

/// Marks the login record as the given daemons of the old map have done when they started.
async fn mark(store: &MapStore, daemons: &[&str]) {
    let map = store.latest().await.unwrap();
    for id in daemons {
        LoginStore::new(store.objects()).mark(&map, &id.parse().unwrap()).await.unwrap();
    }
}

async fn is_mapped(store: &MapStore) -> bool {
    store.latest().await.unwrap().all_luns().next().is_some()
}

#[tokio::test]
async fn lun_stays_mapped_only_if_the_login_record_shows_that_no_host_knows_it() {
    let (survivor, memory, store) = fixture(Vec::new()).await;
    mark(&store, &["a", "c"]).await;
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(is_mapped(&store).await);
    memory.edit(LOGINS_OBJECT, |record| {
        drop(record.omap.insert(format!("{LISTED_PREFIX}z"), "corrupt".into()))
    });
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn lun_is_unmapped_if_the_login_record_is_missing_or_younger_than_a_daemon() {
    for marked in [&[][..], &["a"], &["c"]] {
        let (survivor, _, store) = fixture(Vec::new()).await;
        mark(&store, marked).await;
        assert!(matches!(survivor.protect(&store).await, Protection::Done));
        assert!(!is_mapped(&store).await, "{marked:?}");
        let history = store.increments(Epoch(0), store.latest().await.unwrap().epoch()).await.unwrap();
        let remedy = format!("logged out: lus lun map {TARGET} null:restored --lun 0");
        assert!(history.iter().any(|increment| increment.why.ends_with(&remedy)));
    }
}

#[tokio::test]
async fn lost_login_record_stays_untrusted_when_the_daemons_stop_or_start_again() {
    let store = store_with(&Memory::default(), "known", 1).await;
    let (record, a) = (LoginStore::new(store.objects()), registration("a", 1));
    let is_trusted = async || {
        let logins = record.read_for_restore(&store.latest().await.unwrap()).await.unwrap();
        logins == Logins::default()
    };
    let unused = store.latest().await.unwrap();
    let map = store.update(|map, origin| daemon::register(map, origin, &a)).await.unwrap().map;
    let up_from = map.daemon(&a.id).unwrap().up_from;
    let map = store.update(|map, origin| daemon::retire(map, origin, (&a.id, up_from))).await.unwrap().map;
    assert!(!is_trusted().await);
    mark_logins(&store, &map, &a.id).await;
    assert!(!is_trusted().await);
    mark_logins(&store, &unused, &a.id).await;
    assert!(is_trusted().await, "the first start writes the mark");
}

#[tokio::test]
async fn lost_record_is_stored_again_unless_another_daemon_has_claimed_its_lu() {
    let (mut survivor, _, store) = fixture(Vec::new()).await;
    let holder = |daemon: &str| Holder {
        daemon: daemon.parse().unwrap(),
        up_from: Epoch(5),
        addr: "127.0.0.1:0/7".parse().unwrap(),
    };
    let [lost, blank, claimed] = [1, 2, 3].map(|id| LuId(Uuid::from_u128(id)));
    survivor.records =
        [lost, blank, claimed].map(|lu| LuRecord::new(lu).claim(&holder("a")).unwrap()).to_vec();
    let records = RecordStore::new(store.objects());
    records.read_or_create(&blank).await.unwrap();
    let other = records.transition(&claimed, |record| record.claim(&holder("c"))).await.unwrap();
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    for expected in [&survivor.records[0], &survivor.records[1], &other] {
        assert_eq!(records.read(&expected.lu).await.unwrap().as_ref(), Some(expected));
    }
}

#[tokio::test]
async fn lun_is_unmapped_although_a_full_pool_refuses_a_new_login_record() {
    let (target, daemon) = (TARGET.parse().unwrap(), "a".parse().unwrap());
    let login =
        Login { target, initiator: "host".to_owned(), daemon, since: Epoch(1), when: lus_map::Timestamp(1) };
    let (survivor, memory, store) = fixture(vec![login]).await;
    memory.fail_writes([WriteFault::Fails(Errno::EDQUOT)]);
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn failed_attempt_is_repeated_until_the_daemon_is_fenced_or_another_one_has_registered() {
    let (survivor, memory, store) = fixture(Vec::new()).await;
    let fail = async |errno| {
        memory.fail_writes([WriteFault::Fails(errno)]);
        survivor.protect(&store).await
    };
    assert!(matches!(fail(Errno::EPERM).await, Protection::Retry(_)));
    assert!(matches!(fail(Errno::ESHUTDOWN).await, Protection::Abandoned(_)));
    let other = registration("b", 2);
    store.update(|map, origin| daemon::register(map, origin, &other)).await.unwrap();
    assert!(matches!(fail(Errno::EPERM).await, Protection::Abandoned(_)));
    assert!(matches!(survivor.protect(&store).await, Protection::Done), "it still makes each attempt");
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn empty_map_is_left_unchanged_until_the_next_restore() {
    let (survivor, ..) = fixture(Vec::new()).await;
    let store = MapStore::with_objects(Arc::new(Memory::default()), "client.test", Uuid::nil().to_string());
    let empty = store.create().await.unwrap();
    assert!(matches!(survivor.protect(&store).await, Protection::Retry(_)));
    assert_eq!(store.latest().await.unwrap().epoch(), empty.epoch());
}
