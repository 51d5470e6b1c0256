//! Tests a snapshot's quiesce notifications around a change of the lock's owner.

use std::time::Duration;

use lusd_ceph::{Image, Pool};

use crate::support::{image, pool};

const NOTIFY_OP_QUIESCE: u32 = 18;
const NOTIFY_OP_UNQUIESCE: u32 = 19;

/// Sends one of librbd's notifications, always with the same request ID.
async fn notify(pool: &Pool, image: &Image, op: u32) {
    let message = [&[7, 1, 28, 0, 0, 0][..], &op.to_le_bytes(), &[1; 24]].concat();
    let message = bytes::Bytes::from(message);
    let reply = pool.notify(&image.header_object(), message, Duration::from_secs(60)).await.unwrap();
    assert_eq!(reply.acks.len(), 2);
}

#[tokio::test]
async fn quiesce_that_begins_before_the_lock_is_acquired_and_ends_after_it_does_not_abort() {
    let pool = pool().await;
    let created = image(&pool, "quiesce", 1 << 20).await;
    let (id, name) = (created.id().to_owned(), created.name().to_owned());
    created.close().await.unwrap();

    let version = pool.image_header(&id, &[]).await.unwrap().version;
    let next = Image::open_with_pool_options(&pool, &id, version, pool.image_options()).await.unwrap();
    notify(&pool, &next, NOTIFY_OP_QUIESCE).await;
    assert!(next.lock_owners().await.unwrap().is_empty(), "the quiesce takes no lock");
    next.lock_acquire().await.unwrap();
    notify(&pool, &next, NOTIFY_OP_UNQUIESCE).await;
    let refusals = next.snapshot_refusals().unwrap();
    next.create_snapshot("later").await.unwrap();
    assert!(refusals.has_changed().unwrap() && refusals.borrow().is_none(), "the quiesce is answered");
    next.remove_snapshot("later").await.unwrap();
    next.close().await.unwrap();
    pool.remove_image(&name, |_, _| {}).await.unwrap();
}
