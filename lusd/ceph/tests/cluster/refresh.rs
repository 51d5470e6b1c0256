//! Tests that a writable handle sees what another client changes while it is being opened.

use std::cell::Cell;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lusd_ceph::{Image, OpenMode, Pool};
use smallvec::smallvec;

use crate::support::{Waiter, data, image, pool, remove, unique};

const MIB: u64 = 1 << 20;
const BLOCK: usize = 512;
/// Enough that opening them takes longer than from a snapshot's entry in the header to its announcement.
const ANCESTORS: usize = 5;
/// Bounds the number of handles if a change is slow.
const HANDLES_MAX: usize = 150;

/// A clone that one client changes while another opens it. librbd opens the ancestors between reading the clone's header
/// and watching it, so a clone has the longest time in which a change goes unannounced.
struct Race {
    pool: Pool,
    other_pool: Pool,
    ancestors: Vec<Image>,
    clone: Image,
}

impl Race {
    async fn new() -> Race {
        let (pool, other_pool) = (pool().await, pool().await);
        let (mut clone, mut ancestors) = (image(&pool, "refresh", MIB).await, Vec::new());
        for _ in 0..ANCESTORS {
            let name = unique("refresh");
            clone.create_snapshot("base").await.unwrap();
            pool.clone_image(clone.name(), "base", &pool, &name, None).await.unwrap();
            let child = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
            ancestors.push(std::mem::replace(&mut clone, child));
        }
        Race { pool, other_pool, ancestors, clone }
    }

    async fn open_as_daemon(&self) -> Image {
        let (pool, id) = (&self.other_pool, self.clone.id());
        let version = pool.image_header(id, &[]).await.unwrap().version;
        Image::open_with_pool_options(pool, id, version, pool.image_options()).await.unwrap()
    }

    async fn open_as_command(&self) -> Image {
        Image::open_by_id(&self.other_pool, self.clone.id(), OpenMode::ReadWrite).await.unwrap()
    }

    async fn end(self) {
        remove(&self.pool, self.clone).await;
        for ancestor in self.ancestors.into_iter().rev() {
            ancestor.remove_snapshot("base").await.unwrap();
            remove(&self.pool, ancestor).await;
        }
    }
}

/// Opens one handle after another until `change` has ended, so that it falls into one of the opens. Returns all handles.
async fn opened_during(open: impl AsyncFn() -> Image, change: impl Future<Output = ()>) -> Vec<Image> {
    let has_ended = Cell::new(false);
    let opens = async {
        let mut handles = Vec::new();
        while !has_ended.get() && handles.len() < HANDLES_MAX {
            handles.push(open().await);
        }
        handles
    };
    let change = async {
        change.await;
        has_ended.set(true);
    };
    tokio::join!(biased; opens, change).0
}

async fn fill_first_block(waiter: &Waiter, image: &Image, byte: u8) {
    image.lock_acquire().await.unwrap();
    image.write(&waiter.queue, 1, 0, smallvec![Bytes::from(vec![byte; BLOCK])]).unwrap();
    waiter.one().await.result.unwrap();
}

#[tokio::test]
async fn resize_during_an_open_is_seen() {
    let race = Race::new().await;
    race.clone.lock_acquire().await.unwrap();
    for round in 0..8 {
        let size = (round + 2) * MIB;
        let resize = async {
            tokio::time::sleep(Duration::from_millis(10 * round)).await;
            race.clone.resize(size, false).await.unwrap();
        };
        for opened in opened_during(async || race.open_as_daemon().await, resize).await {
            let mut updates = opened.watch_update();
            let seen = async {
                while opened.size() != size {
                    updates.next().await.unwrap();
                }
            };
            let seen = tokio::time::timeout(Duration::from_secs(30), seen).await;
            assert!(seen.is_ok(), "in round {round} the size stays {} instead of {size}", opened.size());
            opened.close().await.unwrap();
        }
    }
    race.end().await;
}

#[tokio::test]
async fn snapshot_during_an_open_does_not_get_later_writes() {
    let (race, waiter) = (Race::new().await, Waiter::new());
    for round in 0..5 {
        fill_first_block(&waiter, &race.clone, 1).await;
        let snapshot = async { race.clone.create_snapshot("kept").await.unwrap() };
        let open =
            async || if round % 2 == 0 { race.open_as_daemon().await } else { race.open_as_command().await };
        let mut handles = opened_during(open, snapshot).await;
        // A handle that has missed the snapshot writes, if there is one.
        let mut writer = handles.pop().unwrap();
        for mut handle in handles {
            if handle.snapshots().await.unwrap().is_empty() {
                std::mem::swap(&mut handle, &mut writer);
            }
            handle.close().await.unwrap();
        }
        race.clone.lock_release().await.unwrap();
        fill_first_block(&waiter, &writer, 2).await;
        writer.close().await.unwrap();

        let name = unique("refresh");
        race.pool.clone_image(race.clone.name(), "kept", &race.pool, &name, None).await.unwrap();
        let kept = Image::open(&race.pool, &name, OpenMode::ReadOnly).await.unwrap();
        kept.read(&waiter.queue, 2, 0, BytesMut::with_capacity(BLOCK), BLOCK).unwrap();
        assert!(data(&waiter.one().await) == [1; BLOCK], "the snapshot of round {round} has changed");
        remove(&race.pool, kept).await;
        race.clone.remove_snapshot("kept").await.unwrap();
    }
    race.end().await;
}

#[tokio::test]
async fn change_without_a_notification_is_found_by_its_fingerprint_which_the_lock_does_not_change() {
    let race = Race::new().await;
    let fingerprint = race.pool.image_header(race.clone.id(), &[]).await.unwrap().fingerprint;
    let opened = race.open_as_daemon().await;
    opened.lock_acquire().await.unwrap();
    assert_eq!(opened.refresh_if_changed(fingerprint).await.unwrap(), fingerprint);

    let size = opened.size() / 2;
    let resize = lusd_ceph::WriteOp::new().exec(c"rbd", c"set_size", size.to_le_bytes().to_vec());
    race.pool.write(&opened.header_object(), resize).await.unwrap();
    assert_ne!(opened.size(), size);
    assert_ne!(opened.refresh_if_changed(fingerprint).await.unwrap(), fingerprint);
    assert_eq!(opened.size(), size);
    opened.close().await.unwrap();
    race.end().await;
}
