//! The time limits on which the protection against stale writes depends, and their relations.

use std::time::Duration;

use lus_map::liveness::limits::HEARTBEAT_INTERVAL as PEER_HEARTBEAT_INTERVAL;

/// The shortest time after which a supported host gives up a command without an abort.
pub const INITIATOR_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The age of its proof from which a change is late.
pub const STALL_BOUND: Duration = Duration::from_secs(3);
/// The age of its proof from which an operation in flight locks its blocks.
pub const RANGE_LOCK_AFTER: Duration = Duration::from_secs(1);
/// Interval at which a shard records its heartbeat and takes those locks, even when it is idle.
pub const SHARD_TICK: Duration = Duration::from_millis(500);
/// A shard without a heartbeat for this long counts as stalled, and blocks the LUs on which it has I/O in flight.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1250);
/// Interval at which a shard checks the heartbeats of the others.
pub const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// After this long without input from an owner, its forwarder may report the commands that it sent there as ended.
pub const PEER_RELEASE_TIMEOUT: Duration = Duration::from_secs(4);
/// The age of the last proof at which a peer daemon or a writing NVMe host is pinged. Also the default of
/// `lus_nop_interval`.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Added to the ping interval for an iSCSI host without commands, unless the interval is configured.
pub const IDLE_PING_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a forwarder reports its host's newest acknowledgement while a change waits at the owner.
pub const ANSWER_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the lease of a copy's write at another daemon is renewed. The lease lasts for [`STALL_BOUND`].
pub const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time allowed for a shard to record a use after it has read the clock.
pub const RECORD_DELAY: Duration = Duration::from_millis(300);

/// The limit of the few waits that have one: 24 s, shortly before the 30 s after which Linux and FreeBSD time a command out.
pub const fn wait_max(stall_bound: Duration) -> Duration {
    Duration::from_millis(ms(stall_bound) * 8)
}

/// The age up to which a proof still lasts for one more step, such as forwarding or the queue of reservation changes.
pub const fn usable_age(stall_bound: Duration) -> Duration {
    Duration::from_millis(ms(stall_bound) / 4 * 3)
}

/// The age of its proof at which an EXTENDED COPY or a queued reservation change has its host pinged.
pub const fn job_ping_age(stall_bound: Duration) -> Duration {
    Duration::from_millis(ms(stall_bound) / 2)
}

/// How long a command that lacks buffer memory may keep its connection from reading.
pub const fn input_pause_max(stall_bound: Duration) -> Duration {
    Duration::from_millis(ms(stall_bound) / 3 * 2)
}

const fn ms(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

const _: () = {
    // A change that started without a lock has one before its host, or its forwarder, can give it up.
    assert!(ms(RANGE_LOCK_AFTER) <= ms(STALL_BOUND));
    assert!(ms(STALL_BOUND) + ms(SHARD_TICK) < ms(INITIATOR_TIMEOUT_MIN));
    assert!(ms(usable_age(STALL_BOUND)) + ms(RANGE_LOCK_AFTER) + ms(SHARD_TICK) < ms(PEER_RELEASE_TIMEOUT));
    assert!(ms(STALL_BOUND) < ms(PEER_RELEASE_TIMEOUT));
    // If its thread stalls instead, the other shards notice in time. An idle shard does not look stalled.
    assert!(ms(STALL_BOUND) + ms(HEARTBEAT_TIMEOUT) + ms(STALL_CHECK_INTERVAL) < ms(INITIATOR_TIMEOUT_MIN));
    assert!(2 * ms(SHARD_TICK) < ms(HEARTBEAT_TIMEOUT));
    // The first write of an idle host that answers pings is not late, even through a forwarder.
    assert!(ms(PING_INTERVAL) + ms(IDLE_PING_DELAY) < ms(usable_age(STALL_BOUND)));
    assert!(ms(usable_age(STALL_BOUND)) + ms(PEER_HEARTBEAT_INTERVAL) < ms(STALL_BOUND));
    // A running copy, and the commands behind one that lacks memory, do not become late.
    assert!(ms(job_ping_age(STALL_BOUND)) < ms(usable_age(STALL_BOUND)));
    assert!(ms(input_pause_max(STALL_BOUND)) < ms(usable_age(STALL_BOUND)));
};
