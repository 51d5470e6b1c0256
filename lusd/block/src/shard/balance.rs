//! Chooses the shard for a new connection. A session never leaves its shard, so taking turns would not do: hosts that run a
//! discovery before each login would use only every second shard.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Incoming, Shard};

/// The number of open connections of one kind on each shard.
#[derive(Clone, Debug)]
pub struct ShardBalance(Arc<Mutex<Box<[usize]>>>);

/// Counts one connection on a shard until it is dropped.
#[derive(Debug)]
pub struct ShardClaim {
    balance: ShardBalance,
    /// The shard's index.
    pub shard: usize,
}

impl ShardBalance {
    /// Creates the counters of `shards` shards, which must be at least one.
    pub fn new(shards: usize) -> Self {
        Self(Arc::new(Mutex::new(vec![0; shards].into())))
    }

    /// Counts a connection on the first shard that has the fewest.
    pub fn claim(&self) -> ShardClaim {
        let mut counts = self.0.lock();
        let shard = (0..counts.len()).min_by_key(|shard| counts[*shard]).unwrap_or(0);
        counts[shard] += 1;
        ShardClaim { balance: self.clone(), shard }
    }
}

impl Drop for ShardClaim {
    fn drop(&mut self) {
        self.balance.0.lock()[self.shard] -= 1;
    }
}

impl ShardClaim {
    /// Returns the shard's index, and a connection that keeps this claim for as long as it is served.
    pub fn attach(self, connection: Box<dyn Incoming>) -> (usize, Box<dyn Incoming>) {
        (self.shard, Box::new(Claimed { claim: self, connection }))
    }
}

struct Claimed {
    claim: ShardClaim,
    connection: Box<dyn Incoming>,
}

impl Incoming for Claimed {
    fn serve(self: Box<Self>, shard: Rc<Shard>) -> Pin<Box<dyn Future<Output = ()>>> {
        let Self { claim, connection } = *self;
        let served = connection.serve(shard);
        Box::pin(async move {
            served.await;
            drop(claim);
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_spread_evenly_whenever_their_discoveries_end() {
        for ends_before_login in [false, true] {
            let balance = ShardBalance::new(4);
            let log_in = |_| {
                let discovery = Some(balance.claim()).filter(|_| !ends_before_login);
                (balance.claim(), discovery).0
            };
            let mut sessions = Vec::from_iter((0..8).map(log_in));
            assert_eq!(**balance.0.lock(), [2; 4]);
            let freed = sessions.remove(5).shard;
            assert_eq!(balance.claim().shard, freed);
        }
    }
}
