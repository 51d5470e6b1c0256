//! Tests that the requests which another client's librbd sends to the owner end.

use std::cell::Cell;
use std::io::Write;
use std::time::Duration;

use lusd_ceph::{CreateOptions, Features, Image, OpenMode, Pool};

use crate::support::{image, pool, remove, unique};

const MIB: u64 = 1 << 20;
const ROUNDS: u64 = 3;
/// Only guards against a hang. librbd itself repeats a request every 30 s.
const PATIENCE: Duration = Duration::from_secs(120);

/// librbd's `AcquiredLockPayload`. A requester restarts its request whenever the holder's ID is new to it.
fn announcement(holder: u64) -> Vec<u8> {
    [&[7, 1, 20, 0, 0, 0, 0, 0, 0, 0][..], &holder.to_le_bytes(), &1u64.to_le_bytes()].concat()
}

/// Opens and locks an image as a daemon does.
async fn own(pool: &Pool, id: &str) -> Image {
    let version = pool.image_header(id, &[]).await.unwrap().version;
    let owner = Image::open_with_pool_options(pool, id, version, pool.image_options()).await.unwrap();
    owner.lock_acquire().await.unwrap();
    owner
}

#[tokio::test]
async fn owner_with_the_fewest_callback_threads_unprotects_snapshots_of_several_journaled_images_at_once() {
    let (pool, owners_pool) = (pool().await, pool().await);
    let features = Some(Features::LAYERING | Features::EXCLUSIVE_LOCK | Features::JOURNALING);
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let (pool, owners_pool, name) = (pool.clone(), owners_pool.clone(), unique("unprotect"));
        requests.spawn(async move {
            pool.create_image(&name, MIB, CreateOptions { features, ..CreateOptions::default() })
                .await
                .unwrap();
            let requester = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
            let owner = own(&owners_pool, requester.id()).await;
            requester.create_snapshot("held").await.unwrap();
            for is_protected in [true, false].repeat(3) {
                requester.protect_snapshot("held", is_protected).await.unwrap();
            }
            requester.remove_snapshot("held").await.unwrap();
            assert!(owner.is_lock_owner().await.unwrap());
            owner.close().await.unwrap();
            remove(&pool, requester).await;
        });
    }
    // A panic would wait for the calls that hang.
    if tokio::time::timeout(PATIENCE, requests.join_all()).await.is_err() {
        writeln!(std::io::stderr(), "snap unprotect has hung the owner").unwrap();
        lusd_ceph::exit_immediately(1);
    }
}

#[tokio::test]
async fn request_ends_although_the_announcement_of_the_lock_restarts_it() {
    let (pool, owners_pool) = (pool().await, pool().await);
    let requester = image(&pool, "requests", MIB).await;
    let id = requester.id().to_owned();
    let owner = own(&owners_pool, &id).await;

    let has_ended = Cell::new(false);
    let announcements = async {
        for holder in (1..).take_while(|_| !has_ended.get()) {
            owners_pool.notify(&owner.header_object(), announcement(holder), PATIENCE).await.unwrap();
            // The pauses grow, so that a request gets through on a machine of any speed.
            tokio::time::sleep(Duration::from_millis(holder / 50)).await;
        }
    };
    let requests = async {
        for round in 0..ROUNDS {
            let round_of_requests = async {
                requester.set_metadata("round", Some(&round.to_string())).await.unwrap();
                requester.create_snapshot("one").await.unwrap();
                requester.resize((round + 2) * MIB, false).await.unwrap();
                requester.remove_snapshot("one").await.unwrap();
                requester.set_metadata("round", None).await.unwrap();
            };
            tokio::time::timeout(PATIENCE, round_of_requests).await.expect("the requests end");
        }
        has_ended.set(true);
    };
    tokio::join!(announcements, requests);

    assert!(owner.is_lock_owner().await.unwrap());
    assert_eq!(pool.image_header(&id, &[]).await.unwrap().size, (ROUNDS + 1) * MIB);
    owner.close().await.unwrap();
    remove(&pool, requester).await;
}
