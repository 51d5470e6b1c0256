//! Metric definitions and collection, for Prometheus ([`prometheus`], [`http`]) and for Ceph's tools through the admin
//! socket ([`perf`]).
//!
//! ```text
//!   I/O statistics, sessions, map, health checks ──collect──► groups ─┬─► Prometheus text ─► http
//!                                                                     └─► perf dump, counter dump
//! ```
//!
//! Names and labels match those of ceph-nvmeof except for the prefix: `nqn` is the target, `host_nqn` the initiator,
//! and `bdev_name` the logical unit. Its dashboards and alert rules therefore work after a search and replace.

pub mod http;
pub mod perf;
pub mod prometheus;
mod threads;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use lus_map::activity::LoadReport;
use lus_map::{InstanceKey, LusMap, Severity};
use lus_map_store::ActivityReporter;
use lusd_block::lu::Unit;
use lusd_block::stats::io::{BUCKETS, Kind as Command, KindSums, Sums};
use lusd_block::stats::registry::{NAMED_MAX, OTHERS, StatsSnapshot};
use lusd_control::map::reconcile::Counts;
use lusd_scsi::{AccessState, SenseKey};
use lusd_tasks::refusal::Refusal;
use lusd_tasks::view::View;

use crate::data_path::DataPath;
use crate::serving::DaemonState;

/// Maximum number of LUN mappings that are exported as metrics.
const LUNS_MAX: usize = 4 * NAMED_MAX;

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases during the life of the daemon.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of command latencies.
    Histogram,
}

/// The definition of one metric in a [`Group`].
#[derive(Debug)]
pub struct Metric {
    /// The metric's name, which is appended to the group's name.
    pub name: &'static str,
    /// The metric's type.
    pub kind: Kind,
    /// One-sentence description.
    pub help: &'static str,
    /// Column heading in `ceph daemonperf`, at most four letters. Empty if the metric has no column.
    pub nick: &'static str,
}

const fn row(name: &'static str, kind: Kind, nick: &'static str, help: &'static str) -> Metric {
    Metric { name, kind, help, nick }
}

/// The value of one metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value {
    /// A count or a number of bytes. Always 1 for an info metric, which only carries labels.
    Number(u64),
    /// A duration in nanoseconds, exported in seconds.
    Nanos(u64),
    /// A latency histogram: the count per bucket, and the total time in nanoseconds.
    Histogram([u64; BUCKETS], u64),
}

/// The label names and values that identify one time series of a metric.
pub type Labels = Vec<(&'static str, String)>;

/// A set of metrics, with one row of values per label set.
#[derive(Debug)]
pub struct Group {
    /// The common prefix of the metric names.
    pub name: &'static str,
    /// The definitions of the metrics.
    pub metrics: &'static [Metric],
    /// The rows, each with its labels and one value per metric, in the order of `metrics`.
    pub rows: Vec<(Labels, Vec<Value>)>,
}

const GATEWAY: &[Metric] = &[row("info", Kind::Gauge, "", "Information about this daemon")];

const DAEMON: &[Metric] = &[
    row("sessions", Kind::Gauge, "sess", "Sessions of hosts, and forwarding sessions of other daemons"),
    row("connections", Kind::Gauge, "conn", "Open connections, including those not logged in"),
    row(
        "logins_failed_total",
        Kind::Counter,
        "",
        "Logins that failed because of a wrong or missing CHAP secret",
    ),
    row(
        "logins_turned_away_total",
        Kind::Counter,
        "",
        "Logins rejected without authentication after too many failures",
    ),
    row("data_memory_bytes", Kind::Gauge, "mem", "I/O buffer memory in use"),
    row("data_memory_limit_bytes", Kind::Gauge, "", "Limit on I/O buffer memory (lus_data_memory)"),
    row(
        "data_memory_reserved_bytes",
        Kind::Gauge,
        "",
        "Part of lus_data_memory that is kept for the first bursts of iSCSI hosts",
    ),
    row("heap_bytes", Kind::Gauge, "", "Heap memory in use, including librbd's"),
    row(
        "large_writes_delayed_total",
        Kind::Counter,
        "",
        "Large writes that waited for lus_large_write_limit, in favor of another disk's small writes",
    ),
    row(
        "forwarded_commands_total",
        Kind::Counter,
        "fwd",
        "Commands forwarded to the daemon that owns the disk",
    ),
    row("moves_total", Kind::Counter, "", "Logical units handed over to another daemon"),
    row("fences_total", Kind::Counter, "", "RADOS clients blocklisted by this daemon"),
    row("units_serving", Kind::Gauge, "lus", "Logical units served by this daemon"),
    row("units_waiting", Kind::Gauge, "", "Logical units placed on this daemon but not served"),
    row("map_epoch", Kind::Gauge, "", "Epoch of the LUS map that the daemon has applied"),
    row("leader", Kind::Gauge, "", "1 if this daemon is the leader"),
];

const NVME: &[Metric] = &[
    row("controllers", Kind::Gauge, "", "NVMe I/O controllers"),
    row("io_queues", Kind::Gauge, "", "I/O queues of all NVMe controllers"),
    row(
        "writer_changes_total",
        Kind::Counter,
        "",
        "Times that an NVMe host moved its writes for a disk to another controller",
    ),
];

const NATIVE: &[Metric] = &[
    row("reads_total", Kind::Counter, "nrd", "Reads that went directly to an OSD"),
    row("connections", Kind::Gauge, "", "Connections to OSDs for native reads"),
];

const NATIVE_FALLBACK: &[Metric] = &[row(
    "reads_total",
    Kind::Counter,
    "",
    "Reads of RBD images that librbd served, by the reason why they were not native",
)];

const REFUSED: &[Metric] =
    &[row("commands_total", Kind::Counter, "", "Commands that this daemon refused or aborted, by reason")];

const FLOATING_PORTAL: &[Metric] = &[row(
    "active",
    Kind::Gauge,
    "",
    "1 if this daemon holds the floating portal and has configured its address",
)];

const HEALTH: &[Metric] =
    &[row("health_detail", Kind::Gauge, "", "Health checks raised by this daemon, by lus health code")];

/// I/O metrics, exported for the whole daemon, per LU and per host.
const IO: &[Metric] = &[
    row("reads_completed_total", Kind::Counter, "rd", "Reads completed successfully"),
    row("writes_completed_total", Kind::Counter, "wr", "Writes completed successfully"),
    row(
        "others_completed_total",
        Kind::Counter,
        "oth",
        "Discards, flushes and other commands completed successfully",
    ),
    row(
        "commands_failed_total",
        Kind::Counter,
        "fail",
        "Commands that failed in the backend or were rejected because the disk was not being served",
    ),
    row("read_bytes_total", Kind::Counter, "rdb", "Bytes read"),
    row("written_bytes_total", Kind::Counter, "wrb", "Bytes written, excluding discards and zeroing"),
    row("read_seconds_total", Kind::Counter, "", "Total latency of reads, from command to response"),
    row("write_seconds_total", Kind::Counter, "", "Total latency of writes, from command to response"),
    row(
        "other_seconds_total",
        Kind::Counter,
        "",
        "Total latency of other commands, from command to response",
    ),
    row("rados_seconds_total", Kind::Counter, "", "Total time that commands spent in RADOS"),
    row("read_latency_seconds", Kind::Histogram, "rlat", "Read latency, from command to response"),
    row("write_latency_seconds", Kind::Histogram, "wlat", "Write latency, from command to response"),
];

const BDEV_METADATA: &[Metric] = &[row("metadata", Kind::Gauge, "", "Logical units served by this daemon")];
const BDEV_CAPACITY: &[Metric] = &[row("capacity_bytes", Kind::Gauge, "", "Size of the logical unit")];
const BDEV_ERRORS: &[Metric] =
    &[row("errors_total", Kind::Counter, "", "Errors returned to hosts, by sense key")];

/// The SCSI sense keys whose error counts are exported as metrics, with their label values. Those marked true are
/// exported even at zero: Prometheus sees no increase in a series that starts at 1, so the `LUSDiskErrors` alert would
/// miss the first error.
const SENSE_NAMES: [(SenseKey, &str, bool); 9] = [
    (SenseKey::NotReady, "not_ready", false),
    (SenseKey::MediumError, "medium_error", true),
    (SenseKey::HardwareError, "hardware_error", true),
    (SenseKey::IllegalRequest, "illegal_request", false),
    (SenseKey::UnitAttention, "unit_attention", false),
    (SenseKey::DataProtect, "data_protect", true),
    (SenseKey::CopyAborted, "copy_aborted", false),
    (SenseKey::AbortedCommand, "aborted_command", false),
    (SenseKey::Miscompare, "miscompare", false),
];

const HOST_STATE: &[Metric] = &[row(
    "connection_state",
    Kind::Gauge,
    "",
    "1 if the host is logged in to this daemon, 0 if it is configured but not logged in",
)];

const HOST_FLOATING: &[Metric] = &[row(
    "floating_sessions",
    Kind::Gauge,
    "",
    "Sessions of the host through this daemon's floating portals",
)];

const TARGET_METADATA: &[Metric] = &[row("metadata", Kind::Gauge, "", "Targets")];
const TARGET: &[Metric] = &[
    row("listener_count", Kind::Gauge, "", "Portals of all daemons"),
    row("host_count", Kind::Gauge, "", "Hosts configured for the target"),
    row("namespace_count", Kind::Gauge, "", "LUNs of the target"),
];
const LUNS: &[Metric] =
    &[row("namespace_metadata", Kind::Gauge, "", "LUN mappings of targets; nsid is the LUN")];

fn is_served(unit: &Unit) -> bool {
    unit.scsi.access() == AccessState::Serving
}

/// Returns the mapped LUs that this daemon currently serves.
fn served(view: &View) -> Vec<Arc<Unit>> {
    let tables = view.targets.values().flat_map(|target| target.host_luns.values().chain([&target.luns]));
    let mut units: Vec<Arc<Unit>> = tables.flat_map(|table| table.values().cloned()).collect();
    units.retain(|unit| is_served(unit));
    units.sort_by(|a, b| a.name.cmp(&b.name).then(a.id.cmp(&b.id)));
    units.dedup_by_key(|unit| unit.id);
    units
}

fn io(sums: &Sums) -> Vec<Value> {
    let [read, write, other] = [Command::Read, Command::Write, Command::Other].map(|kind| sums.of(kind));
    let took = |side: &KindSums| Value::Histogram(side.took, side.nanos);
    vec![
        Value::Number(read.count()),
        Value::Number(write.count()),
        Value::Number(other.count()),
        Value::Number(sums.failed),
        Value::Number(read.bytes),
        Value::Number(write.bytes),
        Value::Nanos(read.nanos),
        Value::Nanos(write.nanos),
        Value::Nanos(other.nanos),
        Value::Nanos([read, write, other].iter().map(|side| side.rados_nanos).fold(0, u64::wrapping_add)),
        took(read),
        took(write),
    ]
}

fn errors(sums: &Sums) -> impl Iterator<Item = (&'static str, u64)> {
    let counted = SENSE_NAMES.map(|(key, name, always)| (name, sums.errors[key as usize], always));
    counted
        .into_iter()
        .filter(|(_, count, always)| *always || *count > 0)
        .map(|(name, count, _)| (name, count))
}

/// Returns the `bdev_name` label with the LU's current name. `unit.name` is the name at creation, which a rename does
/// not update.
fn bdev(map: &LusMap, unit: &Unit) -> (&'static str, String) {
    ("bdev_name", map.lu(&unit.id).map_or_else(|| unit.name.clone(), |lu| lu.name().to_string()))
}

fn native(counts: &lusd_native::Counts) -> Group {
    let values = [counts.native, counts.connections].map(Value::Number);
    Group { name: "lus_native", metrics: NATIVE, rows: vec![(Vec::new(), values.into())] }
}

fn native_fallbacks(counts: &lusd_native::Counts) -> Group {
    let rows = counts
        .librbd
        .iter()
        .map(|(reason, count)| (vec![("reason", reason.name().to_owned())], vec![Value::Number(*count)]));
    Group { name: "lus_native_fallback", metrics: NATIVE_FALLBACK, rows: rows.collect() }
}

const ONE: [Value; 1] = [Value::Number(1)];

impl DaemonState {
    /// Collects all metrics.
    pub fn metrics(&self) -> Vec<Group> {
        let view = self.service.tasks.view();
        let served = served(&view);
        let reading = self.service.block.stats.read(&served);
        let map = self.maps.borrow().clone();
        let mut groups = vec![self.gateway(), self.daemon(), self.health(), self.floating_portals(&map)];
        groups.push(all(&reading));
        let counts = self.native.counts();
        groups.extend([
            native(&counts),
            native_fallbacks(&counts),
            self.nvme(),
            self.refusals(),
            threads::group(),
        ]);
        groups.extend(of_units(&reading, &served, &map));
        groups.push(of_hosts(&reading));
        groups.extend([self.host_states(&view), self.floating_sessions()]);
        groups.extend(self.targets(&view, &map));
        groups
    }

    /// Collects only the daemon-wide metrics, which have no labels.
    pub fn own_metrics(&self) -> Vec<Group> {
        vec![
            self.daemon(),
            all(&self.service.block.stats.read(&[])),
            native(&self.native.counts()),
            self.nvme(),
        ]
    }

    fn gateway(&self) -> Group {
        let map = self.maps.borrow().clone();
        let portals = map.instance(&self.key.id, self.key.up_from).map(|daemon| daemon.portals.clone());
        let portal = portals.unwrap_or_default().into_iter().next();
        let portal = portal.or_else(|| self.config.portals.first().copied());
        let labels = vec![
            ("name", self.config.name.clone()),
            ("hostname", self.config.hostname.clone()),
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("addr", portal.map(|portal| portal.ip().to_string()).unwrap_or_default()),
            ("port", portal.map(|portal| portal.port().to_string()).unwrap_or_default()),
            ("group", self.config.pool.clone()),
        ];
        Group { name: "lus_gateway", metrics: GATEWAY, rows: vec![(labels, ONE.to_vec())] }
    }

    fn daemon(&self) -> Group {
        let (service, Counts { serving, waiting }) = (&self.service, *self.counts.borrow());
        let (logins_failed, logins_rejected) = service.authentication_failures();
        let values = [
            service.tasks.sessions.list().len() as u64,
            service.tasks.sessions.connections() as u64,
            logins_failed,
            logins_rejected,
            service.tasks.memory.used() as u64,
            service.tasks.buffers.total as u64,
            service.tasks.memory.reserved() as u64,
            lusd_ceph::heap_bytes().unwrap_or(0) as u64,
            self.large_writes.delayed(),
            service.block.stats.forwarded(),
            service.block.stats.moves(),
            self.fences.load(Relaxed),
            serving as u64,
            waiting as u64,
            self.epoch.borrow().0,
            u64::from(self.leads.borrow().is_some()),
        ];
        Group { name: "lus", metrics: DAEMON, rows: vec![(Vec::new(), values.map(Value::Number).into())] }
    }

    fn nvme(&self) -> Group {
        let (controllers, queues) = self.service.nvme.controllers.counts();
        let values = [controllers as u64, queues as u64, self.service.tasks.writers.vacancies()];
        Group { name: "lus_nvme", metrics: NVME, rows: vec![(Vec::new(), values.map(Value::Number).into())] }
    }

    fn refusals(&self) -> Group {
        let rows = Refusal::ALL.iter().map(|&reason| {
            (
                vec![("reason", reason.row().0.to_owned())],
                vec![Value::Number(self.service.tasks.refusals.count(reason))],
            )
        });
        Group { name: "lus_refused", metrics: REFUSED, rows: rows.collect() }
    }

    fn floating_portals(&self, map: &LusMap) -> Group {
        let rows = map.floating_portals().map(|portal| {
            let is_active = portal.holder.as_ref() == Some(&self.key) && map.is_portal_active(portal);
            (vec![("portal", portal.socket().to_string())], vec![Value::Number(is_active.into())])
        });
        Group { name: "lus_floating_portal", metrics: FLOATING_PORTAL, rows: rows.collect() }
    }

    fn health(&self) -> Group {
        let mut health_checks: BTreeMap<(String, bool), u64> = BTreeMap::new();
        for reported in self.service.block.health_checks.report().troubles {
            let error = reported.severity() == Severity::Err;
            *health_checks.entry((reported.code, error)).or_default() += 1;
        }
        let rows = health_checks.into_iter().map(|((code, error), count)| {
            let severity = if error { "HEALTH_ERR" } else { "HEALTH_WARN" };
            (vec![("name", code), ("severity", severity.to_owned())], vec![Value::Number(count)])
        });
        Group { name: "lus", metrics: HEALTH, rows: rows.collect() }
    }

    /// Returns the connection state of every host that is logged in or configured.
    fn host_states(&self, view: &View) -> Group {
        let mut hosts: BTreeMap<(String, String, String), u64> = BTreeMap::new();
        let sessions = self.service.tasks.sessions.list();
        for session in sessions.iter().filter(|session| session.nexus.via.is_none()) {
            let Some(target) = &session.nexus.target else { continue };
            let addresses = session.members.iter().map(|(_, handle)| handle.peer().to_string());
            hosts.extend(addresses.map(|at| ((target.clone(), session.nexus.initiator.clone(), at), 1)));
        }
        let is_here: HashSet<(String, String)> =
            hosts.keys().map(|(target, host, _)| (target.clone(), host.clone())).collect();
        let named = view
            .targets
            .iter()
            .flat_map(|(target, view)| view.hosts.iter().map(move |host| (target.clone(), host.clone())));
        let away: Vec<_> = named.filter(|pair| !is_here.contains(pair)).collect();
        // Logged-in hosts come first, so that they are kept if the list is truncated.
        let away = away.into_iter().map(|(target, host)| ((target, host, "<n/a>".to_owned()), 0));
        let listed = hosts.into_iter().chain(away).take(NAMED_MAX);
        let rows = listed.map(|((target, host, address), state)| {
            let labels = vec![
                ("gw_name", self.config.name.clone()),
                ("nqn", target),
                ("host_nqn", host),
                ("host_addr", address),
            ];
            (labels, vec![Value::Number(state)])
        });
        Group { name: "lus_host", metrics: HOST_STATE, rows: rows.collect() }
    }

    /// Counts the sessions through floating portals. A host that has one needs no second path.
    fn floating_sessions(&self) -> Group {
        let mut hosts: BTreeMap<(String, String), u64> = BTreeMap::new();
        for nexus in self.service.tasks.sessions.list().into_iter().map(|session| session.nexus) {
            if let (Some(target), Some(_), None) = (nexus.target, nexus.floating, nexus.via) {
                *hosts.entry((target, nexus.initiator)).or_default() += 1;
            }
        }
        let rows = hosts.into_iter().take(NAMED_MAX).map(|((target, host), sessions)| {
            let labels = vec![("gw_name", self.config.name.clone()), ("nqn", target), ("host_nqn", host)];
            (labels, vec![Value::Number(sessions)])
        });
        Group { name: "lus_host", metrics: HOST_FLOATING, rows: rows.collect() }
    }

    fn targets(&self, view: &View, map: &LusMap) -> [Group; 3] {
        let targets = || view.targets.iter().take(NAMED_MAX);
        let nqn = |target: &String| ("nqn", target.clone());
        let metadata = targets().map(|(target, view)| {
            let open = if view.open { "yes" } else { "no" };
            let group = self.config.pool.clone();
            (vec![nqn(target), ("allow_any_host", open.to_owned()), ("group", group)], ONE.to_vec())
        });
        let counts = targets().map(|(target, of)| {
            let luns = of.luns.len() + of.host_luns.values().map(BTreeMap::len).sum::<usize>();
            let values = [view.portals.len(), of.hosts.len(), luns].map(|n| Value::Number(n as u64));
            (vec![nqn(target)], values.to_vec())
        });
        let mut luns = BTreeMap::new();
        for (target, of) in targets() {
            for (lun, unit) in of.host_luns.values().chain([&of.luns]).flatten().take(LUNS_MAX) {
                // The LU is part of the key, because different initiators may see different LUs under the same LUN.
                luns.entry((target, *lun, bdev(map, unit))).or_insert(());
            }
        }
        let luns = luns
            .into_keys()
            .take(LUNS_MAX)
            .map(|(target, lun, unit)| (vec![nqn(target), ("nsid", lun.to_string()), unit], ONE.to_vec()));
        [
            Group { name: "lus_subsystem", metrics: TARGET_METADATA, rows: metadata.collect() },
            Group { name: "lus_subsystem", metrics: TARGET, rows: counts.collect() },
            Group { name: "lus_subsystem", metrics: LUNS, rows: luns.collect() },
        ]
    }
}

/// Returns the I/O totals across all hosts and LUs.
fn all(reading: &StatsSnapshot) -> Group {
    Group { name: "lus", metrics: IO, rows: vec![(Vec::new(), io(&reading.all))] }
}

fn of_units(reading: &StatsSnapshot, served: &[Arc<Unit>], map: &LusMap) -> [Group; 4] {
    let served = served.iter().filter(|unit| reading.units.named.contains_key(&unit.id));
    let metadata = served.clone().map(|unit| {
        let name = bdev(map, unit).1;
        let (pool, image) = name.rsplit_once('/').unwrap_or(("", &name));
        let (pool, namespace) = pool.split_once('/').unwrap_or((pool, ""));
        let labels = vec![
            bdev(map, unit),
            ("pool_name", pool.to_owned()),
            ("namespace", namespace.to_owned()),
            ("rbd_name", image.to_owned()),
            ("block_size", unit.scsi.block_size().bytes().to_string()),
        ];
        (labels, ONE.to_vec())
    });
    let capacity =
        served.map(|unit| (vec![bdev(map, unit)], vec![Value::Number(unit.scsi.capacity_bytes())]));
    // Omit LUs that were removed from the map: another LU may have taken the name.
    let named =
        reading.units.named.iter().filter_map(|(id, sums)| Some((map.lu(id)?.name().to_string(), sums)));
    let counted = named.chain(reading.units.others().map(|sums| (OTHERS.to_owned(), sums)));
    let counted: Vec<_> = counted.map(|(name, sums)| (("bdev_name", name), sums)).collect();
    let errors = counted.iter().flat_map(|(bdev, sums)| {
        let labels = move |key: &str| vec![bdev.clone(), ("sense", key.to_owned())];
        errors(sums).map(move |(key, count)| (labels(key), vec![Value::Number(count)]))
    });
    [
        Group { name: "lus_bdev", metrics: BDEV_METADATA, rows: metadata.collect() },
        Group { name: "lus_bdev", metrics: BDEV_CAPACITY, rows: capacity.collect() },
        Group {
            name: "lus_bdev",
            metrics: IO,
            rows: counted.iter().map(|(bdev, sums)| (vec![bdev.clone()], io(sums))).collect(),
        },
        Group { name: "lus_bdev", metrics: BDEV_ERRORS, rows: errors.collect() },
    ]
}

fn of_hosts(reading: &StatsSnapshot) -> Group {
    let named = reading.hosts.named.iter().map(|(host, sums)| (host.to_string(), sums));
    let counted = named.chain(reading.hosts.others().map(|sums| (OTHERS.to_owned(), sums)));
    let rows = counted.map(|(host, sums)| (vec![("host_nqn", host)], io(sums)));
    Group { name: "lus_host", metrics: IO, rows: rows.collect() }
}

/// Returns the callback that answers `lus top` queries.
pub fn top_responder(service: DataPath, me: &InstanceKey) -> ActivityReporter {
    let id = me.id.to_string();
    let sampler = parking_lot::Mutex::new(threads::Sampler::default());
    ActivityReporter(Arc::new(move || {
        let now = Instant::now();
        LoadReport { threads: sampler.lock().sample(now), ..service.block.stats.sample_load(&id, now) }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_counters_used_by_alerts_are_exported_at_zero() {
        let listed: Vec<_> = errors(&Sums::default()).collect();
        assert!(listed.iter().all(|(_, count)| *count == 0));
        let names: Vec<_> = listed.into_iter().map(|(name, _)| name).collect();
        let rule = format!("ceph_lus_bdev_errors_total{{sense=~\"{}\"}}", names.join("|"));
        assert!(include_str!("../../tools/monitoring/lus-alerts.yml").contains(&rule), "no rule has {rule}");
        let mut counts = [0; 16];
        (counts[SenseKey::MediumError as usize], counts[SenseKey::Miscompare as usize]) = (2, 1);
        let expected = [("medium_error", 2), ("hardware_error", 0), ("data_protect", 0), ("miscompare", 1)];
        assert_eq!(errors(&Sums::of_errors(counts)).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn metrics_have_unique_names_and_help_text_and_only_counters_end_in_total() {
        assert_eq!(io(&Sums::default()).len(), IO.len());
        for (group, tables) in [
            ("lus", [DAEMON, HEALTH, IO].as_slice()),
            ("lus_bdev", &[BDEV_METADATA, BDEV_CAPACITY, BDEV_ERRORS, IO]),
            ("lus_host", &[HOST_STATE, HOST_FLOATING, IO]),
            ("lus_subsystem", &[TARGET_METADATA, TARGET, LUNS]),
        ] {
            let names: Vec<&str> = tables.iter().copied().flatten().map(|metric| metric.name).collect();
            for (at, name) in names.iter().enumerate() {
                assert!(!names[..at].contains(name), "{group}_{name} is defined twice");
            }
        }
        for metric in [GATEWAY, DAEMON, HEALTH, IO, BDEV_ERRORS, TARGET].iter().copied().flatten() {
            assert!(metric.nick.len() <= 4 && !metric.help.is_empty(), "{metric:?}");
            assert_eq!(metric.kind == Kind::Counter, metric.name.ends_with("_total"), "{metric:?}");
        }
    }
}
