//! Tests that a request which another client's librbd sends to the owner ends, even if that client misses the completion.

use std::cell::Cell;
use std::time::Duration;

use lusd_ceph::Image;

use crate::support::{image, pool, remove};

const MIB: u64 = 1 << 20;
const ROUNDS: u64 = 3;
/// Only guards against a hang. librbd itself repeats a request every 30 s.
const PATIENCE: Duration = Duration::from_secs(120);

/// librbd's `AcquiredLockPayload`. A requester restarts its request whenever the holder's ID is new to it.
fn announcement(holder: u64) -> Vec<u8> {
    [&[7, 1, 20, 0, 0, 0, 0, 0, 0, 0][..], &holder.to_le_bytes(), &1u64.to_le_bytes()].concat()
}

#[tokio::test]
async fn request_ends_although_the_announcement_of_the_lock_restarts_it() {
    let (pool, owners_pool) = (pool().await, pool().await);
    let requester = image(&pool, "requests", MIB).await;
    let id = requester.id().to_owned();
    let version = pool.image_header(&id, &[]).await.unwrap().version;
    let options = owners_pool.image_options();
    let owner = Image::open_with_pool_options(&owners_pool, &id, version, options).await.unwrap();
    owner.lock_acquire().await.unwrap();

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
