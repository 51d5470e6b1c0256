//! Chooses the shard for a new connection. A session never leaves its shard, so taking turns would not do: hosts that run a
//! discovery before each login would use only every second shard.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Incoming, Shard};

type Counts = Arc<Mutex<Box<[usize]>>>;

fn counts(shards: usize) -> Counts {
    Arc::new(Mutex::new(vec![0; shards].into()))
}

/// The number of open connections of one kind on each shard.
#[derive(Clone, Debug)]
pub struct ShardBalance {
    own: Counts,
    /// The connections of this kind and of its siblings. Its lock is taken after that of `own`.
    all: Counts,
}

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
        Self { own: counts(shards), all: counts(shards) }
    }

    /// Creates the counters of another kind of connection. Each kind spreads evenly by itself, and prefers the shards that
    /// its siblings use least.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self { own: counts(self.all.lock().len()), all: self.all.clone() }
    }

    /// Counts a connection on a shard that has the fewest.
    pub fn claim(&self) -> ShardClaim {
        let mut own = self.own.lock();
        let mut all = self.all.lock();
        let shard = (0..own.len()).min_by_key(|shard| (own[*shard], all[*shard])).unwrap_or(0);
        own[shard] += 1;
        all[shard] += 1;
        ShardClaim { balance: self.clone(), shard }
    }
}

impl Drop for ShardClaim {
    fn drop(&mut self) {
        self.balance.own.lock()[self.shard] -= 1;
        self.balance.all.lock()[self.shard] -= 1;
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
            assert_eq!(**balance.own.lock(), [2; 4]);
            let freed = sessions.remove(5).shard;
            assert_eq!(balance.claim().shard, freed);
        }
    }

    #[test]
    fn few_sessions_of_each_kind_get_shards_of_their_own() {
        let first = ShardBalance::new(6);
        let kinds = [first.sibling(), first.sibling(), first];
        let mut sessions = Vec::from_iter(kinds.iter().flat_map(|kind| [kind.claim(), kind.claim()]));
        assert_eq!(Vec::from_iter(sessions.iter().map(|claim| claim.shard)), [0, 1, 2, 3, 4, 5]);
        sessions.remove(3);
        assert_eq!(kinds[0].claim().shard, 3);
    }
}
