//! Waits until a map that ends access is in force on every shard, so that the daemon can confirm it to `lus`.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use lus_map::LuId;
use lusd_block::service::BlockService;
use lusd_block::shard::in_flight::InFlight;
use lusd_common::backoff::Backoff;
use lusd_tasks::service::TaskService;

/// How long one request waits for the shards.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the operations in flight are polled.
const POLL: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));

/// Resolves when no command can start under a view older than the published one, and the operations on `lus` that
/// have started under such a view have completed. Until then their blocks are range-locked. Other I/O is not delayed.
///
/// Never resolves while a shard is stalled, because it may be about to submit a write that it has already admitted.
pub(super) async fn drain(service: &TaskService, lus: &BTreeSet<LuId>) {
    service.until_view_enforced().await;
    let block = &service.block;
    let mut older = in_flight(block, lus).await;
    let mut locked = HashSet::new();
    for op in older.iter().filter(|op| locked.insert(Arc::as_ptr(&op.unit).addr())) {
        block.lock_in_flight_ranges(&op.unit).await;
    }
    let identity = |op: &InFlight| (op.shard, op.unit.id, op.since, op.range.map(|range| range.offset));
    let mut poll = POLL;
    while !older.is_empty() {
        poll.sleep().await;
        let running: HashSet<_> = in_flight(block, lus).await.iter().map(identity).collect();
        older.retain(|op| running.contains(&identity(op)));
    }
}

/// Lists the operations on blocks of `lus`, once all shards answer. An erase is listed until it ends. A whole copy has no
/// range and is left out, but its running writes are listed.
async fn in_flight(block: &BlockService, lus: &BTreeSet<LuId>) -> Vec<InFlight> {
    loop {
        let (mut operations, unresponsive) = block.broadcast.in_flight(SHARD_TIMEOUT).await;
        if unresponsive.is_empty() {
            operations.retain(|op| op.range.is_some() && lus.contains(&op.unit.id));
            return operations;
        }
    }
}
