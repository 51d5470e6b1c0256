//! Tests the repair of the object map after an interrupted rollback.

use bytes::Bytes;
use lusd_ceph::{Image, OpenMode, ReadOp, WriteOp};
use smallvec::smallvec;
use tokio::sync::Notify;

use crate::support::{Waiter, owned_image, pool, remove};

const OBJECT_BYTES: u64 = 4 << 20;
/// More than the repair examines in one step.
const OBJECTS: u64 = 4200;

#[tokio::test]
async fn interrupted_repair_is_completed_by_the_next_one() {
    let (pool, waiter) = (pool().await, Waiter::new());
    let image = owned_image(&pool, "rollback", OBJECTS * OBJECT_BYTES).await;
    let (id, name) = (image.id().to_owned(), image.name().to_owned());
    image.create_snapshot("empty").await.unwrap();
    for number in [0, OBJECTS - 1] {
        image.write(&waiter.queue, 1, number * OBJECT_BYTES, smallvec![Bytes::from(vec![1; 512])]).unwrap();
        waiter.one().await.result.unwrap();
    }
    image.close().await.unwrap();

    // The first step of a rollback.
    let map = format!("rbd_object_map.{id}");
    let of_snapshot = format!("{map}.{:016x}", pool.snapshot_entries(&id).await.unwrap()[0].id);
    let states = pool.read(&of_snapshot, ReadOp::new().read(0, 1 << 16)).await.unwrap().data;
    pool.write(&map, WriteOp::new().write_full(states)).await.unwrap();

    let stepped = Notify::new();
    tokio::select! {
        biased;
        () = stepped.notified() => {}
        ended = pool.repair_rolled_back_map(&id, |_, _| stepped.notify_one()) => panic!("it has ended: {ended:?}"),
    }
    assert_eq!(pool.repair_rolled_back_map(&id, |_, _| ()).await.unwrap(), 1);
    pool.repair_rolled_back_map(&id, |_, _| panic!("a finished repair is repeated")).await.unwrap();
    let mut listed = Vec::new();
    pool.scan_object_map(&id, OBJECTS, |number| listed.push(number)).await.unwrap();
    assert_eq!(listed, [0, OBJECTS - 1]);

    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    image.remove_snapshot("empty").await.unwrap();
    remove(&pool, image).await;
}
