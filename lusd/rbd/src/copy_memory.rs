//! Limits the memory that librbd holds for [copy-ups](crate::copy_up).
//!
//! The images that use the same pools share one limit, so a pool that hangs, also a parent's, delays no other image. One
//! image gets only a part of that limit, so a throttled disk leaves room for the others. A request that exceeds a limit
//! takes all of it, and so runs alone.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The limit for a pool is `lus_data_memory` divided by this number.
const POOL_DIVISOR: u64 = 8;
/// The limit for an image is that of its pool divided by this number.
const IMAGE_DIVISOR: u64 = 4;
/// How long a turn counts as recent. It exceeds the interval of the search for hung I/O.
const RECENT: Duration = Duration::from_secs(15);

/// The limits of one daemon.
pub struct CopyMemory {
    pool_bytes: u32,
    pools: Mutex<HashMap<BTreeSet<i64>, Weak<Semaphore>>>,
}

impl CopyMemory {
    /// Derives the limits from the size of the daemon's buffers.
    pub fn new(data_memory: u64) -> Arc<Self> {
        let pool_bytes = (data_memory / POOL_DIVISOR).clamp(IMAGE_DIVISOR, u32::MAX.into()) as u32;
        Arc::new(Self { pool_bytes, pools: Mutex::default() })
    }

    /// Returns the limits for an image that uses `pools`, and in which one object's copy-up holds up to `object_bytes`.
    pub fn share(&self, pools: BTreeSet<i64>, object_bytes: u64) -> CopyShare {
        let mut all = self.pools.lock();
        all.retain(|_, free| free.strong_count() > 0);
        let entry = all.entry(pools).or_default();
        let free = entry.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(self.pool_bytes as usize)));
        *entry = Arc::downgrade(&free);
        let image_bytes = self.pool_bytes / IMAGE_DIVISOR as u32;
        CopyShare {
            image: Limit { bytes: image_bytes, free: Arc::new(Semaphore::new(image_bytes as usize)) },
            pool: Limit { bytes: self.pool_bytes, free },
            object_bytes,
            waiting: Arc::default(),
            last_turn: Mutex::default(),
        }
    }
}

struct Limit {
    bytes: u32,
    free: Arc<Semaphore>,
}

impl Limit {
    fn capped(&self, bytes: u64) -> u32 {
        bytes.min(self.bytes.into()) as u32
    }

    fn try_take(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(self.capped(bytes)).ok()
    }

    async fn take(&self, bytes: u64) -> OwnedSemaphorePermit {
        self.free.clone().acquire_many_owned(self.capped(bytes)).await.expect("the semaphore is never closed")
    }
}

/// The limits that apply to one image.
pub struct CopyShare {
    image: Limit,
    pool: Limit,
    object_bytes: u64,
    /// Each request that waits for the pool's limit has a clone.
    waiting: Arc<()>,
    /// When [`Self::take`] has last returned.
    last_turn: Mutex<Option<Instant>>,
}

/// Memory for copy-ups, which is free again when this value is dropped.
pub(crate) type Taken = [OwnedSemaphorePermit; 2];

impl CopyShare {
    /// The most objects that the image may copy at once.
    pub(crate) fn objects_max(&self) -> usize {
        (u64::from(self.image.bytes) / self.object_bytes).max(1) as usize
    }

    /// Takes the memory for this many objects, if it is free and nobody waits for it.
    pub(crate) fn try_take(&self, objects: usize) -> Option<Taken> {
        let bytes = objects as u64 * self.object_bytes;
        Some([self.image.try_take(bytes)?, self.pool.try_take(bytes)?])
    }

    /// Waits for the memory for this many objects. Requests are served in order.
    pub(crate) async fn take(&self, objects: usize) -> Taken {
        let bytes = objects as u64 * self.object_bytes;
        let of_image = self.image.take(bytes).await;
        let _waiting = self.waiting.clone();
        let of_pool = self.pool.take(bytes).await;
        *self.last_turn.lock() = Some(Instant::now());
        [of_image, of_pool]
    }

    /// Whether a request waits for the memory of other images, or has had its turn recently. A command with many objects needs
    /// many turns, and so can take minutes.
    pub(crate) fn is_taking_turns(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1 || self.last_turn.lock().is_some_and(|at| at.elapsed() < RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn take_all(share: &CopyShare) -> Vec<Taken> {
        Vec::from_iter(std::iter::from_fn(|| share.try_take(1)))
    }

    #[test]
    fn image_gets_a_quarter_of_its_pools_limit_and_images_with_another_parent_pool_have_their_own() {
        let memory = CopyMemory::new(1024 * MIB);
        let shares = [(); 5].map(|()| memory.share([1, 2].into(), 4 * MIB));
        let mut taken = Vec::from_iter(shares.iter().map(take_all));
        assert_eq!(Vec::from_iter(taken.iter().map(Vec::len)), [8, 8, 8, 8, 0]);
        assert_eq!(take_all(&memory.share([1, 3].into(), 4 * MIB)).len(), 8);
        taken[0].pop();
        assert_eq!(take_all(&shares[4]).len(), 1);
    }

    #[test]
    fn object_that_exceeds_the_limit_is_copied_alone() {
        let memory = CopyMemory::new(64 * MIB);
        let [one, other] = [(); 2].map(|()| memory.share([1].into(), 32 * MIB));
        let taken = take_all(&one);
        assert_eq!((one.objects_max(), taken.len(), take_all(&other).len()), (1, 1, 0));
    }
}
