//! Live migration of an image, on a real cluster.

use bytes::{Bytes, BytesMut};
use lusd_ceph::{Image, ImageLocation, MigrationState, OpenMode, TrashSource};
use smallvec::smallvec;

use crate::support::{Waiter, data, owned_image, pool, remove, unique};

const MIB: u64 = 1 << 20;
const LEN: usize = 4096;

async fn write(w: &Waiter, image: &Image, offset: u64, byte: u8) {
    image.write(&w.queue, 1, offset, smallvec![Bytes::from(vec![byte; LEN])]).unwrap();
    w.one().await.result.unwrap();
}

async fn assert_data(w: &Waiter, image: &Image, offset: u64, byte: u8) {
    image.read(&w.queue, 2, offset, BytesMut::with_capacity(LEN), LEN).unwrap();
    let done = w.one().await;
    assert!(data(&done) == [byte; LEN], "at {offset}");
}

#[tokio::test]
async fn live_migration_keeps_data_written_before_and_during_it() {
    // One client runs the migration, and another one writes.
    let (pool, daemons, w) = (pool().await, pool().await, Waiter::new());
    let old = owned_image(&pool, "from", 16 * MIB).await;
    let (name, id, to) = (old.name().to_owned(), old.id().to_owned(), unique("to"));
    write(&w, &old, 0, 1).await;
    write(&w, &old, 8 * MIB, 2).await;
    old.set_metadata("lus_unit", Some("7")).await.unwrap();
    assert_eq!(pool.migration(&id).await.unwrap(), None);
    old.close().await.unwrap();

    pool.prepare_migration(&name, &pool, &to, None).await.unwrap();
    let in_trash = ImageLocation::Trash { name: name.clone(), by: TrashSource::Migration };
    assert_eq!(pool.find_images(std::slice::from_ref(&id)).await.unwrap(), [in_trash]);
    let new = Image::open(&daemons, &to, OpenMode::ReadWrite).await.unwrap();
    new.lock_acquire().await.unwrap();
    assert_eq!(new.metadata("lus_unit").await.unwrap().as_deref(), Some("7"));
    let state = async |id: &str| pool.migration(id).await.unwrap().expect("a migration header");
    let (from, at) = (state(&id).await, state(new.id()).await);
    assert_eq!([from.is_destination, at.is_destination], [false, true]);
    assert_eq!([&from.id, &from.name, &at.id], [new.id(), &to[..], &id]);
    assert_eq!([from.state, at.state, MigrationState::Prepared], [MigrationState::Prepared; 3]);
    assert_eq!((from.pool_id, &from.namespace[..]), (pool.id(), ""));
    write(&w, &new, 0, 3).await;

    pool.execute_migration(&to, |_, _| {}).await.unwrap();
    assert_eq!(state(new.id()).await.state, MigrationState::Executed);
    pool.commit_migration(&to, |_, _| {}).await.unwrap();

    assert_eq!(pool.find_images(std::slice::from_ref(&id)).await.unwrap(), [ImageLocation::Gone]);
    assert_eq!(pool.migration(new.id()).await.unwrap(), None);
    for (offset, byte) in [(0, 3), (4 * MIB, 0), (8 * MIB, 2)] {
        assert_data(&w, &new, offset, byte).await;
    }
    remove(&daemons, new).await;
}

#[tokio::test]
async fn prepared_migration_can_be_undone_and_the_source_image_regains_its_name() {
    let (pool, to) = (pool().await, unique("to"));
    let old = owned_image(&pool, "stays", 16 * MIB).await;
    let (name, id) = (old.name().to_owned(), old.id().to_owned());
    old.close().await.unwrap();
    pool.restore_migrated(&id).await.unwrap();
    assert_eq!(
        pool.find_images(std::slice::from_ref(&id)).await.unwrap(),
        [ImageLocation::Named(name.clone())]
    );

    pool.prepare_migration(&name, &pool, &to, None).await.unwrap();
    let new = pool.migration(&id).await.unwrap().expect("a migration header").id;
    for image in [&new, &id] {
        pool.clear_migration(image).await.unwrap();
        assert_eq!(pool.migration(image).await.unwrap(), None);
    }
    pool.remove_image(&to, |_, _| {}).await.unwrap();
    pool.restore_migrated(&id).await.unwrap();
    let old = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    assert_eq!(old.id(), id);
    remove(&pool, old).await;
}
