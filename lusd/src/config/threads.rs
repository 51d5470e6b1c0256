//! Derives the numbers of threads and RADOS clients from the number of cores. doc/sizing.md gives the reasons.

/// Up to this number of cores, each one gets a shard.
const SMALL_GATEWAY_CORES: usize = 8;
const CORES_PER_SHARD: usize = 2;
const SHARDS_MAX: usize = 32;
/// More clients cost less CPU time than more threads in one client, which contend for its locks.
const CORES_PER_CLIENT: usize = 8;
/// Each client adds an entry to Ceph's blocklist when the daemon crashes.
const CLIENTS_MAX: usize = 8;
/// A write costs about the same in a shard, a messenger thread and a callback thread.
const CORES_PER_CLIENT_THREAD: usize = 4;
const CLIENT_THREADS_MAX: usize = 4;

/// Returns the numbers of shards, of data clients, and of the threads of each client. The second argument has the options for
/// these, each 0 unless it is set.
pub(super) fn for_cores(cores: usize, [shards, clients, threads]: [usize; 3]) -> [usize; 3] {
    let or = |set: usize, default: usize| if set == 0 { default.max(1) } else { set };
    let shards = or(shards, cores.min(SMALL_GATEWAY_CORES).max(cores / CORES_PER_SHARD).min(SHARDS_MAX));
    // An administrator who has set only the threads has chosen their total.
    let clients = or(clients, if threads == 0 { (cores / CORES_PER_CLIENT).min(CLIENTS_MAX) } else { 1 });
    [shards, clients, or(threads, (cores / CORES_PER_CLIENT_THREAD / clients).min(CLIENT_THREADS_MAX))]
}
