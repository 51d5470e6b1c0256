//! A daemon's check of a restored map in which LUN 0 leads to another disk, with an in-memory store.

use lus_map::change::daemon::{self, Register};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun};
use lus_map::change::target;
use lus_map::logins::{LISTED_PREFIX, LOGINS_OBJECT};
use lus_map::{Backend, LuId};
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

async fn fixture(lost_logins: Option<Vec<Login>>) -> (Survivor, Memory, MapStore) {
    let before = store_with(&Memory::default(), "known", 1).await.latest().await.unwrap();
    let memory = Memory::default();
    let store = store_with(&memory, "restored", 2).await;
    // A restored map has a later epoch.
    let other = format!("{TARGET}2").parse().unwrap();
    store.update(|map, origin| target::create(map, origin, &other, true)).await.unwrap();
    (Survivor { me: "a".parse().unwrap(), before, lost_logins }, memory, store)
}

async fn is_mapped(store: &MapStore) -> bool {
    store.latest().await.unwrap().all_luns().next().is_some()
}

#[tokio::test]
async fn lun_stays_mapped_only_if_the_login_record_shows_that_no_host_knows_it() {
    let (survivor, memory, store) = fixture(None).await;
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(is_mapped(&store).await);
    memory.edit(LOGINS_OBJECT, |record| {
        drop(record.omap.insert(format!("{LISTED_PREFIX}z"), "corrupt".into()))
    });
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn lun_is_unmapped_although_a_full_pool_refuses_a_new_login_record() {
    let (target, daemon) = (TARGET.parse().unwrap(), "a".parse().unwrap());
    let login =
        Login { target, initiator: "host".to_owned(), daemon, since: Epoch(1), when: lus_map::Timestamp(1) };
    let (survivor, memory, store) = fixture(Some(vec![login])).await;
    memory.fail_writes([WriteFault::Fails(Errno::EDQUOT)]);
    assert!(matches!(survivor.protect(&store).await, Protection::Done));
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn failed_attempt_is_repeated_until_the_daemon_is_fenced_or_another_one_has_registered() {
    let (survivor, memory, store) = fixture(Some(Vec::new())).await;
    let fail = async |errno| {
        memory.fail_writes([WriteFault::Fails(errno)]);
        survivor.protect(&store).await
    };
    assert!(matches!(fail(Errno::EPERM).await, Protection::Retry(_)));
    assert!(matches!(fail(Errno::ESHUTDOWN).await, Protection::Abandoned(_)));
    let other = Register {
        id: "b".parse().unwrap(),
        portals: Vec::new(),
        hostname: String::new(),
        version: String::new(),
        control_addr: "127.0.0.1:0/2".parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    };
    store.update(|map, origin| daemon::register(map, origin, &other)).await.unwrap();
    assert!(matches!(fail(Errno::EPERM).await, Protection::Abandoned(_)));
    assert!(matches!(survivor.protect(&store).await, Protection::Done), "it still makes each attempt");
    assert!(!is_mapped(&store).await);
}

#[tokio::test]
async fn empty_map_is_left_unchanged_until_the_next_restore() {
    let (survivor, ..) = fixture(Some(Vec::new())).await;
    let store = MapStore::with_objects(Arc::new(Memory::default()), "client.test", Uuid::nil().to_string());
    let empty = store.create().await.unwrap();
    assert!(matches!(survivor.protect(&store).await, Protection::Retry(_)));
    assert_eq!(store.latest().await.unwrap().epoch(), empty.epoch());
}
