//! The daemon's entry in Ceph's service map: `ceph -s` shows `lus: N daemons active`, and `ceph service status` shows
//! the status. The entry is for display only, because it outlives its daemon by a minute.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use lus_map::health::code::{
    CLOCK_KEY, EPOCH_KEY, ID_KEY, IO_KEY, IoRates, NOT_NATIVE_KEY, POOL_KEY, STATUS_KEY,
};
use lus_map::health::overview::OVERVIEW_KEY;
use lus_map::liveness::connectivity::{LINKS_KEY, Links};
use lus_map::{Code, DaemonId, Epoch, HealthSubject, LusMap, command};
use lusd_block::stats::io::{Kind, Sums};
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use lusd_control::map::reconcile::Counts;
use lusd_peer::LinkSnapshot;
use lusd_tasks::lost_registrations::LostRegistration;
use tokio::sync::watch;
use tracing::warn;

use crate::config::Config;
use crate::config::options::bytes_text;
use crate::data_path::DataPath;

/// How often the status is refreshed. librados sends it with its beacon, every 5 s.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The I/O rates are averages over this long.
const IO_INTERVAL: Duration = Duration::from_secs(5);

/// Registers the daemon in the service map. A failure is logged, and is not fatal.
pub async fn register(cluster: &Cluster, config: &Config) {
    let portals: Vec<String> = config.portals.iter().map(ToString::to_string).collect();
    let metadata = [
        ("lusd_version", env!("CARGO_PKG_VERSION")),
        ("hostname", &config.hostname),
        ("portals", &portals.join(",")),
        ("pid", &std::process::id().to_string()),
    ];
    let (kind, id) = &config.service;
    if let Err(error) = cluster.service_register(kind, id, &metadata).await {
        warn!(%error, "cannot register in the service map: ceph -s does not show this daemon");
    }
}

/// Updates the health checks that have no task of their own: buffer shortage, rejected logins, duplicate IQNs and I/O
/// on non-optimized paths.
fn update_health_checks(service: &DataPath) {
    // Use `|` instead of `||`, so that both buffer pools (for initiators and for forwarded commands) are always polled,
    // once a second.
    if service.tasks.memory.is_short() | service.tasks.peer_memory.is_short() {
        let max = bytes_text(service.tasks.buffers.total as u64);
        let text = format!(
            "commands wait for data memory: lus_data_memory is {max}; raise it and restart the daemon, unless lus \
             health shows an unresponsive pool"
        );
        service.block.health_checks.raise_full("data memory", text);
    }
    let refused = [service.iscsi.refused_logins(Instant::now()), service.nvme.refused_logins(Instant::now())];
    let refused = refused.into_iter().flatten().map(|failure| {
        let text = format!("{}: {}", failure.attempt, failure.cause);
        (
            HealthSubject::Host {
                initiator: failure.initiator,
                target: failure.target,
                key: failure.attempt,
            },
            text,
        )
    });
    service.block.health_checks.replace(Code::HostRefused, refused);
    let twins = service.tasks.sessions.duplicate_names().into_iter().map(|(initiator, [one, other])| {
        let hosts =
            if one == other { format!("two hosts behind {one}") } else { format!("{one} and {other}") };
        let text = format!("{hosts} both log in as {initiator}, and end each other's sessions");
        (HealthSubject::Host { initiator, target: None, key: String::new() }, text)
    });
    let nvme_twins =
        service.nvme.controllers.duplicate_names().into_iter().map(|(initiator, [one, other])| {
            let text = format!("{initiator} is connected with two host IDs, from {one} and from {other}");
            (HealthSubject::Host { initiator, target: None, key: String::new() }, text)
        });
    service.block.health_checks.replace(Code::HostTwice, twins.chain(nvme_twins));
    let detours = service.tasks.sessions.non_optimized_hosts().into_iter().map(|initiator| {
        let text = format!(
            "{initiator} is logged in here, but also sends I/O for this daemon's disks through other daemons"
        );
        (HealthSubject::Host { initiator, target: None, key: String::new() }, text)
    });
    service.block.health_checks.replace(Code::HostDetour, detours);
    let lost = service.tasks.lost_registrations.list(lusd_common::clock::now()).into_iter().map(|lost| {
        let LostRegistration { host, target, lu } = lost;
        let remedy = command!("lus host register-by-name {} {} on", target, host);
        let text = format!("{host} got a reservation conflict on {lu}, because it registered under another ISID; if it is a virtual machine, stop its cluster, remove the keys with lus lu unreserve, and for a listed host run: {remedy}");
        (HealthSubject::Host { initiator: host, target: Some(target), key: lu }, text)
    });
    service.block.health_checks.replace(Code::HostRegistration, lost);
}

/// Returns, as JSON, the reachability of each peer daemon, and the daemon that Raft has elected as the next leader.
fn links(snapshot: &LinkSnapshot) -> String {
    let reach = snapshot.connectivity.own.iter().map(|(key, seen)| (key.id.to_string(), seen.reach));
    let links = Links { elected: snapshot.elected.map(|elected| elected.0), reach: reach.collect() };
    serde_json::to_string(&links).unwrap_or_default()
}

/// Returns the wall-clock time in microseconds since the Unix epoch.
fn now() -> u128 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros()
}

/// Converts the I/O of an `interval` into rates.
fn io_rates(io: &Sums, interval: Duration) -> IoRates {
    let per_second = |number: u64| (number as f64 / interval.as_secs_f64()).round() as u64;
    let (reads, writes) = (io.of(Kind::Read), io.of(Kind::Write));
    IoRates {
        read_bytes_sec: per_second(reads.bytes),
        write_bytes_sec: per_second(writes.bytes),
        read_op_per_sec: per_second(reads.count()),
        write_op_per_sec: per_second(writes.count()),
    }
}

/// Publishes the health checks of a daemon that is still starting.
pub fn publish_health(cluster: &Cluster, id: &DaemonId, health_checks: &HealthChecks) {
    let report = serde_json::to_string(&health_checks.report()).unwrap_or_default();
    if let Err(error) = cluster.service_update_status(&[(ID_KEY, id.as_str()), (STATUS_KEY, &report)]) {
        warn!(%error, "cannot update the status in the service map");
    }
}

/// The daemon state from which its status in Ceph's service map is built.
pub struct Sources {
    /// The daemon ID.
    pub id: DaemonId,
    /// The pool that holds the LUS map.
    pub pool: String,
    /// The state shared by the daemon's connections.
    pub service: DataPath,
    /// The latest LUS map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The latest epoch of the LUS map that this daemon has applied.
    pub epoch: watch::Receiver<Epoch>,
    /// Number of LUs that the LUS map assigns to this daemon, by state.
    pub counts: watch::Receiver<Counts>,
    /// The term number while this daemon is the leader of the LUS daemons, otherwise `None`.
    pub leads: watch::Receiver<Option<u64>>,
    /// The cluster health overview as JSON. Empty unless this daemon is the leader of the LUS daemons.
    pub overview: watch::Receiver<String>,
    /// The state of native reads.
    pub native: Arc<lusd_native::Service>,
    /// The state of the links to other LUS daemons, or `None` if the daemon has no links.
    pub connectivity: Option<watch::Receiver<LinkSnapshot>>,
}

/// Keeps the daemon's status in the service map up to date.
pub async fn report(cluster: Cluster, sources: Sources) {
    let Sources { id, pool, service, maps, epoch, counts, leads, overview, native, connectivity } = sources;
    let mut last = Vec::new();
    let (mut rates, mut sampled, mut total) =
        (IoRates::default(), Instant::now(), service.block.stats.total());
    loop {
        if sampled.elapsed() >= IO_INTERVAL {
            let before = std::mem::replace(&mut total, service.block.stats.total());
            (rates, sampled) = (io_rates(&(total - &before), sampled.elapsed()), Instant::now());
        }
        update_health_checks(&service);
        service.block.op_tracker.expire(Instant::now());
        let Counts { serving, waiting } = *counts.borrow();
        let (logins_failed, logins_rejected) = service.authentication_failures();
        let health_checks = service.block.health_checks.report().with_names(&maps.borrow());
        let status = [
            (ID_KEY, id.to_string()),
            (EPOCH_KEY, epoch.borrow().to_string()),
            (POOL_KEY, pool.clone()),
            ("units_serving", serving.to_string()),
            ("units_waiting", waiting.to_string()),
            ("leader", if leads.borrow().is_some() { "true" } else { "false" }.to_owned()),
            ("connections", service.tasks.sessions.connections().to_string()),
            ("data_memory_used", service.tasks.memory.used().to_string()),
            ("logins_failed", logins_failed.to_string()),
            ("logins_turned_away", logins_rejected.to_string()),
            (
                LINKS_KEY,
                connectivity.as_ref().map(|connectivity| links(&connectivity.borrow())).unwrap_or_default(),
            ),
            (NOT_NATIVE_KEY, serde_json::to_string(&native.lasting_reasons()).unwrap_or_default()),
            (IO_KEY, serde_json::to_string(&rates).unwrap_or_default()),
            (CLOCK_KEY, now().to_string()),
            (STATUS_KEY, serde_json::to_string(&health_checks).unwrap_or_default()),
            (OVERVIEW_KEY, overview.borrow().clone()),
        ];
        let status: Vec<(&str, String)> = status.into();
        if status != last {
            let pairs: Vec<(&str, &str)> =
                status.iter().map(|(name, value)| (*name, value.as_str())).collect();
            if let Err(error) = cluster.service_update_status(&pairs) {
                warn!(%error, "cannot update the status in the service map");
            }
            last = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use lusd_block::memory::ConnectionMemory;

    use super::*;
    use crate::data_path::Limits;

    #[test]
    fn data_buffer_shortage_raises_a_health_check_after_five_consecutive_polling_intervals() {
        let service = DataPath::new(Limits::default().with(|limits| limits.buffers.total = 16 << 20), 1);
        let connection = ConnectionMemory::new(service.tasks.memory.clone(), 8 << 20);
        let reported = || {
            service.block.health_checks.report().troubles.into_iter().map(|one| one.text).collect::<Vec<_>>()
        };
        let _held = connection.of(None).try_charge(4 << 20).unwrap();
        let is_refused = || assert!(connection.of(None).try_charge(4 << 20).is_none());
        for _ in 0..3 {
            is_refused();
            update_health_checks(&service);
        }
        update_health_checks(&service);
        for _ in 0..4 {
            is_refused();
            update_health_checks(&service);
        }
        assert_eq!(reported(), [""; 0], "a short burst is not reported");
        is_refused();
        update_health_checks(&service);
        assert_eq!(
            reported(),
            [
                "commands wait for data memory: lus_data_memory is 16M; raise it and restart the daemon, unless lus health shows an unresponsive pool"
            ]
        );
    }
}
