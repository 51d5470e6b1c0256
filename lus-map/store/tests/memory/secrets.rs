//! Tests of the CHAP secret store, on in-memory objects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_map::secrets::{SECRETS_OBJECT, SECRETS_VERSION_XATTR};
use lus_map::{Chap, Credentials, Iqn, MAP_OBJECT, Secret, Secrets, SecretsChangeError, Subject, Timestamp};
use lus_map_store::memory::{Memory, WriteFault};
use lus_map_store::{MapStore, Objects, SecretStore, SecretWatch, SecretsError, StoreError, Write};
use lusd_ceph::Errno;
use tokio::sync::mpsc;

const KEY: [u8; 32] = [1; 32];
const OTHER_KEY: [u8; 32] = [2; 32];

fn store() -> (Memory, SecretStore) {
    let memory = Memory::default();
    (memory.clone(), SecretStore::with_objects(Arc::new(memory)))
}

fn target(name: &str) -> Subject {
    Subject::Target(format!("iqn.2026-11.io.lus:{name}").parse::<Iqn>().unwrap())
}

fn chap(secret: &str) -> Chap {
    let secret = Secret::new(secret.as_bytes()).unwrap();
    Chap { initiator: Credentials::new("host", secret).unwrap(), target: None, changed: Timestamp(1) }
}

async fn set(store: &SecretStore, name: &str, secret: &str) -> usize {
    let step = |secrets: &Secrets| secrets.set(&target(name), chap(secret)).map(Some);
    store.update(KEY, step).await.unwrap().unwrap().acks.len()
}

#[tokio::test]
async fn secrets_are_created_once_and_updated_by_compare_and_set() {
    let (memory, store) = store();
    assert_eq!(store.read().await.unwrap(), None);
    let first = store.read_or_create(KEY).await.unwrap();
    assert_eq!((first.version(), first.challenge_key()), (1, &KEY));
    assert_eq!(store.read_or_create(OTHER_KEY).await.unwrap(), first, "the key stays");
    set(&store, "a", "a-secret-of-a").await;
    // The write of target b's secret times out, and another client adds target c's secret before the retry. Both
    // secrets must be stored.
    memory.before_read(1, move |memory| {
        let secrets = Secrets::decode(&memory.object(SECRETS_OBJECT).unwrap().data).unwrap();
        let secrets = secrets.set(&target("c"), chap("a-secret-of-c")).unwrap();
        memory.edit(SECRETS_OBJECT, |object| {
            object.data = Bytes::from(secrets.encode());
            let version = Bytes::from(secrets.version().to_string());
            object.xattrs.insert(SECRETS_VERSION_XATTR.to_owned(), version);
        });
    });
    memory.fail_writes([WriteFault::DroppedTimeout]);
    set(&store, "b", "a-secret-of-b").await;
    let secrets = store.read().await.unwrap().unwrap();
    let subjects: Vec<_> = secrets.iter().map(|(subject, _)| subject.clone()).collect();
    assert_eq!((secrets.version(), subjects), (4, vec![target("a"), target("b"), target("c")]));
}

#[tokio::test]
async fn timed_out_secret_update_is_applied_exactly_once() {
    let (memory, store) = store();
    memory.fail_writes([WriteFault::AppliedTimeout, WriteFault::AppliedTimeout]);
    set(&store, "a", "a-secret-of-a").await;
    assert_eq!(store.read().await.unwrap().unwrap().version(), 2, "applied once");
    memory.fail_writes([WriteFault::Late]);
    set(&store, "b", "a-secret-of-b").await;
    assert_eq!(store.read().await.unwrap().unwrap().version(), 3);
    memory.fail_writes([WriteFault::Fails(Errno::EPERM)]);
    let step = |secrets: &Secrets| secrets.remove(&target("a")).map(Some);
    let error = store.update(KEY, step).await.unwrap_err();
    assert!(matches!(error, SecretsError::Store(StoreError::Ceph(error)) if error.is_permission_denied()));
}

#[tokio::test]
async fn removing_an_unset_secret_is_refused_and_a_corrupt_secrets_object_fails_to_read() {
    let (memory, store) = store();
    let step = |secrets: &Secrets| secrets.remove(&target("a")).map(Some);
    let error = store.update(KEY, step).await.unwrap_err();
    assert!(matches!(error, SecretsError::Refused(SecretsChangeError::NotSet(_))), "{error}");
    assert!(store.update(KEY, |_| Ok(None)).await.unwrap().is_none());
    assert_eq!(store.read().await.unwrap(), None, "empty secrets would stand for lost ones");
    set(&store, "a", "a-secret-of-a").await;
    assert_eq!(store.read().await.unwrap().unwrap().version(), 2);
    memory.edit(SECRETS_OBJECT, |object| object.data = Bytes::from_static(b"\xff"));
    assert!(matches!(store.read().await, Err(StoreError::Record { .. })));
    let secrets = Secrets::new(KEY);
    memory.edit(SECRETS_OBJECT, |object| {
        object.data = Bytes::from(secrets.encode());
        object.xattrs.insert(SECRETS_VERSION_XATTR.to_owned(), Bytes::from_static(b"9"));
    });
    assert!(matches!(store.read().await, Err(StoreError::Record { .. })));
}

#[tokio::test(start_paused = true)]
async fn secret_watch_delivers_each_update() {
    let (memory, store) = store();
    let (sender, mut applied) = mpsc::channel(16);
    let apply = move |secrets: Secrets| sender.try_send(secrets.version()).unwrap();
    let watch = SecretWatch::start(store.clone(), KEY, apply).await.unwrap();
    assert_eq!(applied.try_recv(), Ok(1), "applied before `start` returns");
    assert_eq!(set(&store, "a", "a-secret-of-a").await, 1, "acknowledged");
    assert_eq!(applied.try_recv(), Ok(2), "applied before the update returns");
    // If a notify is lost, the new secrets arrive with the next poll. A broken watch is re-established within 2 s.
    memory.lose_notifies(true);
    assert_eq!(set(&store, "b", "a-secret-of-b").await, 0);
    assert_eq!(applied.recv().await, Some(3));
    memory.lose_notifies(false);
    memory.break_watches();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(applied.try_recv(), Ok(3), "the object may have been replaced by one of the same version");
    assert_eq!(set(&store, "c", "a-secret-of-c").await, 1, "watched again");
    assert_eq!(applied.try_recv(), Ok(4));
    drop(watch);
    tokio::task::yield_now().await;
    assert_eq!(set(&store, "d", "a-secret-of-d").await, 0);
}

#[tokio::test(start_paused = true)]
async fn secret_watch_accepts_a_replacement_only_with_contents_and_for_its_own_map() {
    for is_map_replaced in [false, true] {
        let (memory, store) = store();
        let maps = || {
            MapStore::with_objects(Arc::new(memory.clone()), "test", "00000000-0000-0000-0000-000000000001")
        };
        let remove = |object| memory.write(object, Write { remove: true, ..Write::default() });
        let (sender, mut applied) = mpsc::channel(16);
        let apply = move |secrets: Secrets| sender.try_send(*secrets.challenge_key()).unwrap();
        let watched = store.clone().for_map(maps(), &maps().create().await.unwrap());
        let _watch = SecretWatch::start(watched, KEY, apply).await.unwrap();
        assert_eq!(applied.try_recv(), Ok(KEY));
        remove(SECRETS_OBJECT).await.unwrap();
        if is_map_replaced {
            remove(MAP_OBJECT).await.unwrap();
            maps().create().await.unwrap();
        }
        store.read_or_create(OTHER_KEY).await.unwrap();
        memory.break_watches();
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert!(applied.try_recv().is_err(), "empty secrets admit every host");
        set(&store, "a", "a-secret-of-a").await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(applied.try_recv().ok(), (!is_map_replaced).then_some(OTHER_KEY));
    }
}
