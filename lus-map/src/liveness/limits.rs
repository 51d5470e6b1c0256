//! The time limits of failure detection, and their relations.

use std::time::Duration;

/// Interval between peer heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Time without heartbeats after which a peer counts as silent: eight heartbeat intervals.
pub const HEARTBEAT_GRACE: Duration = Duration::from_secs(2);
/// Time without heartbeats after which a peer is probed with a RADOS notify. Early enough for two probes to finish by
/// the time [`HEARTBEAT_GRACE`] expires.
pub const PROBE_AFTER: Duration = Duration::from_secs(1);
/// How long another daemon's report about its own links to other daemons remains valid.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(1);

/// How long the result of a liveness probe (a RADOS notify on the map object) remains valid.
pub const PROBE_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout of the RADOS notify that probes which daemons are alive. One second is the shortest that RADOS supports.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// If a liveness probe (a RADOS notify) takes longer than this, its result is too stale to be used.
pub(super) const PROBE_DURATION_MAX: Duration = Duration::from_millis(2500);
/// Time within which a liveness probe (a RADOS notify) normally completes if all daemons acknowledge it. Also the
/// minimum interval between probes.
pub(super) const PROBE_DURATION_TYPICAL: Duration = Duration::from_millis(100);

/// How long the leader's lease must go unrenewed before another daemon may take over leadership. That daemon measures
/// the time on its own clock.
pub const LEASE: Duration = Duration::from_secs(5);
/// Interval at which the leader renews its lease, and every daemon reads the lease and lists the map's watchers.
pub const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long RADOS keeps the watch of an unresponsive client.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// If a poll of the leader's lease and the map's watchers takes longer than this, its result is too stale to be used.
pub const POLL_DURATION_MAX: Duration = Duration::from_secs(1);
/// Maximum time between two polls of the leader's lease. A longer gap means that the polling daemon was stalled and may
/// have missed changes.
pub const POLL_GAP_MAX: Duration = Duration::from_millis(2500);

/// Minimum time between two polls of the map's watchers for a missing watch to count as two separate misses.
pub(super) const POLL_SPACING_MIN: Duration = Duration::from_millis(800);

/// When there is no leader, daemons try to take over one after another, so that they rarely race. This is the delay
/// between one daemon's attempt and the next one's.
pub const RANK_DELAY: Duration = Duration::from_millis(200);

/// How long an I/O thread (shard) or a RADOS client may leave the watchdog's ping unanswered.
pub const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long RADOS may be unresponsive before the other daemons are notified. They then probe this daemon through RADOS.
pub const CUT_THRESHOLD: Duration = Duration::from_millis(1500);
/// How long a daemon that shows progress may leave a watchdog ping unanswered, or lack its watch. Overload delays
/// both, and a failover would only add to the load.
pub const BACKLOG_TIMEOUT: Duration = Duration::from_secs(60);

const fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

const _: () = {
    // A single late heartbeat causes no probe, and a probe that nobody answers ends before the peer counts as silent.
    assert!(2 * ms(HEARTBEAT_INTERVAL) < ms(PROBE_AFTER));
    assert!(ms(PROBE_AFTER) + ms(PROBE_TIMEOUT) <= ms(HEARTBEAT_GRACE));
    // A probe that times out is still conclusive, and a peer's report outlasts a lost heartbeat.
    assert!(ms(PROBE_TIMEOUT) < ms(PROBE_DURATION_MAX));
    assert!(2 * ms(HEARTBEAT_INTERVAL) < ms(REPORT_AGE_MAX));
    // Each regular poll counts, and does not look like a stall of the polling daemon.
    assert!(ms(POLL_SPACING_MIN) < ms(LEASE_POLL_INTERVAL));
    assert!(2 * ms(LEASE_POLL_INTERVAL) < ms(POLL_GAP_MAX));
    // A leader keeps its lease through a gap between its polls.
    assert!(ms(POLL_GAP_MAX) + ms(POLL_DURATION_MAX) < ms(LEASE));
    // A daemon tells the others that RADOS is silent before it stops serving, and stops before RADOS drops its watch.
    assert!(ms(CUT_THRESHOLD) < ms(PING_TIMEOUT));
    assert!(ms(PING_TIMEOUT) < ms(WATCH_TIMEOUT));
};
