//! The statistics registry. It tracks all live I/O counters and aggregates them per LU, per host, and per host and LU.
//!
//! ```text
//!   connection ── first command to a LUN ──► register ──► I/O statistics ◄── updated by its shard only
//!   LU, when first served or used ─────────► register ──► error counters ◄── updated by all shards
//!   metrics, perf dump, lus top ──► read ──► live counters + totals of closed connections and removed LUs
//! ```
//!
//! The first [`NAMED_MAX`] hosts and LUs each get their own label. The rest are summed under [`OTHERS`], so that an
//! open target with any number of hosts produces a bounded number of labels.
//!
//! A counter never decreases while it is listed. A host or LU that gets a freed label starts at zero, and its earlier
//! I/O stays under [`OTHERS`].

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lus_map::LuId;
use lus_map::activity::{Load, LoadReport, ROWS_MAX, Row};
use parking_lot::{Mutex, MutexGuard};

use super::errors::Errors;
use super::io::{IoStats, Kind, SENSE_KEYS, Sums};
use super::scratch::ScratchDisks;
use super::unfinished::UnfinishedChanges;
use crate::lu::Unit;

/// Maximum number of hosts, and of LUs, that get their own label in the metrics.
pub const NAMED_MAX: usize = 500;
/// The metrics label under which all hosts or LUs beyond the first [`NAMED_MAX`] are summed.
pub const OTHERS: &str = "(others)";

/// Registering a counter first prunes those of closed connections and removed LUs if many are registered. This is the
/// lowest count that triggers the pruning.
const PRUNE_THRESHOLD_MIN: usize = 256;
/// A `lus top` query within this time of the previous sample gets the cached response.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(900);
/// A previous sample older than this is not used to compute rates.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);

/// Per-shard counters, aligned to avoid false sharing.
#[repr(align(128))]
#[derive(Debug, Default)]
struct ShardCounters {
    forwarded: AtomicU64,
}

/// Registry of the I/O statistics of all connections and LUs.
#[derive(Debug)]
pub struct StatsRegistry {
    /// The commands for the scratch disks of `lus host test`.
    pub scratch_disks: ScratchDisks,
    /// The changes that a rollback must know of, although they have not completed.
    pub unfinished_changes: UnfinishedChanges,
    state: Mutex<RegistryState>,
    shards: Box<[ShardCounters]>,
    moves: AtomicU64,
}

#[derive(Debug, Default)]
struct RegistryState {
    open: Vec<LiveCounter>,
    /// The length of `open` at which the counters of closed connections and removed LUs are next pruned.
    prune_at: usize,
    /// The accumulated totals of closed connections and removed LUs.
    past: StatsSnapshot,
    /// The previous sample taken for `lus top`.
    last_sample: Option<TopSample>,
}

/// The counters of an existing connection or LU, with the LU and host that they belong to.
#[derive(Debug)]
struct LiveCounter {
    count: Count,
    id: LuId,
    unit: Weak<Unit>,
    /// `None` for an LU's error counters, which cover all hosts.
    host: Option<Arc<str>>,
}

/// The registry's reference to a set of counters. When it is the only reference left, the connection or LU is gone and
/// the counters are final.
#[derive(Debug)]
enum Count {
    Tally(Arc<IoStats>),
    Errors(Arc<[AtomicU64; SENSE_KEYS]>),
}

impl Count {
    fn is_done(&self) -> bool {
        let owners = match self {
            Self::Tally(tally) => Arc::strong_count(tally),
            Self::Errors(errors) => Arc::strong_count(errors),
        };
        owners == 1
    }

    fn sums(&self) -> Sums {
        match self {
            Self::Tally(tally) => tally.sums(),
            Self::Errors(errors) => Sums::of_errors(errors.each_ref().map(|n| n.load(Relaxed))),
        }
    }
}

#[derive(Debug)]
struct TopSample {
    at: Instant,
    pairs: Vec<Pair>,
    response: LoadReport,
}

/// The I/O totals of one host on one LU.
#[derive(Debug)]
struct Pair {
    host: Arc<str>,
    id: LuId,
    lu: String,
    sums: Sums,
}

impl Pair {
    fn key(&self) -> (&str, LuId) {
        (&self.host, self.id)
    }
}

/// A snapshot of all I/O statistics.
#[derive(Clone, Debug, Default)]
pub struct StatsSnapshot {
    /// Totals per LU. Keyed by LU ID, because hung commands can keep an old [`Unit`] object alive beside the LU's
    /// current one.
    pub units: LabeledSums<LuId>,
    /// Totals per initiator name.
    pub hosts: LabeledSums<Arc<str>>,
    /// Totals across all hosts, including hosts that are no longer listed individually in `hosts`.
    pub all: Sums,
}

impl StatsSnapshot {
    fn add(&mut self, open: &LiveCounter) {
        let sums = open.count.sums();
        self.all += &sums;
        *self.units.of(&open.id) += &sums;
        if let Some(host) = &open.host {
            *self.hosts.of(host) += &sums;
        }
    }
}

/// I/O totals for each key (a host or an LU) that has its own metrics label, plus one total for all other keys.
#[derive(Clone, Debug)]
pub struct LabeledSums<K> {
    /// Totals per key, at most [`NAMED_MAX`] entries.
    pub named: BTreeMap<K, Sums>,
    others: Sums,
}

impl<K> Default for LabeledSums<K> {
    fn default() -> Self {
        Self { named: BTreeMap::new(), others: Sums::default() }
    }
}

impl<K: Clone + Hash + Ord> LabeledSums<K> {
    /// Returns the combined total of the hosts or LUs that got none of the `NAMED_MAX` metrics labels. Returns `None`
    /// if that total is zero and labels are still available.
    pub fn others(&self) -> Option<&Sums> {
        (self.named.len() >= NAMED_MAX || self.others != Sums::default()).then_some(&self.others)
    }

    /// Returns the total in which the host or LU `key` is counted: its own, or the shared one if it has no metrics
    /// label.
    fn of(&mut self, key: &K) -> &mut Sums {
        self.named.get_mut(key).unwrap_or(&mut self.others)
    }

    /// Gives the host or LU `key` its own metrics label, unless the limit of `NAMED_MAX` labels is reached. Below the
    /// limit every existing key has a label, so a key without one has no earlier I/O to account for. Returns the stored
    /// key, so that callers share one allocation.
    fn assign_label(&mut self, key: K) -> K {
        if let Some((known, _)) = self.named.get_key_value(&key) {
            return known.clone();
        }
        if self.named.len() < NAMED_MAX {
            self.named.insert(key.clone(), Sums::default());
        }
        key
    }

    /// Metrics labels are limited to `NAMED_MAX`. If an existing host or LU (one listed in `here`) has none, takes the
    /// labels from keys that no longer exist and gives them to those that do.
    fn reassign_labels<'a>(&mut self, here: impl Iterator<Item = (&'a K, &'a Count)> + Clone)
    where
        K: 'a,
    {
        if self.named.len() < NAMED_MAX || here.clone().all(|(key, _)| self.named.contains_key(key)) {
            return;
        }
        let keys: HashSet<&K> = here.clone().map(|(key, _)| key).collect();
        self.named.retain(|key, _| keys.contains(key));
        let mut new: BTreeMap<&K, Sums> = BTreeMap::new();
        for (key, count) in here.filter(|(key, _)| !self.named.contains_key(*key)) {
            if new.contains_key(key) || self.named.len() + new.len() < NAMED_MAX {
                *new.entry(key).or_default() += &count.sums();
            }
        }
        for (key, before) in new {
            self.others += &before;
            // The key's current counters are added to this value on every read. Store their negative, so that the total
            // under the new metrics label starts at zero.
            self.named.insert(key.clone(), before.negative());
        }
    }
}

impl StatsRegistry {
    /// Creates a registry for a daemon with `shards` shards.
    pub fn new(shards: usize) -> Self {
        let shards = (0..shards).map(|_| ShardCounters::default()).collect();
        Self {
            scratch_disks: ScratchDisks::default(),
            unfinished_changes: UnfinishedChanges::default(),
            state: Mutex::default(),
            shards,
            moves: AtomicU64::new(0),
        }
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock()
    }

    /// Registers and returns the I/O statistics for a connection of `host`, on its first use of `unit`.
    #[cold]
    pub fn open(&self, unit: &Arc<Unit>, host: &str) -> Arc<IoStats> {
        let mut state = self.state();
        if state.open.len() >= state.prune_at {
            state.prune_finished();
        }
        state.register_lu(unit);
        let host = state.past.hosts.assign_label(host.into());
        let tally = Arc::<IoStats>::default();
        state.begin(Count::Tally(tally.clone()), unit, Some(host));
        tally
    }

    /// Returns a snapshot of all statistics. The LUs in `served` are listed even if no host has used them yet.
    pub fn read(&self, served: &[Arc<Unit>]) -> StatsSnapshot {
        let mut state = self.state();
        served.iter().for_each(|unit| state.register_lu(unit));
        state.prune_finished();
        state.reassign_labels();
        let mut reading = state.past.clone();
        state.open.iter().for_each(|open| reading.add(open));
        reading
    }

    /// Returns [`StatsSnapshot::all`] without the cost of a snapshot.
    pub fn total(&self) -> Sums {
        let state = self.state();
        let mut all = state.past.all;
        state.open.iter().for_each(|open| all += &open.count.sums());
        all
    }

    /// Returns the I/O load since the previous call, for `lus top`. The first call only takes a baseline, so `lus top`
    /// has to query again.
    pub fn sample_load(&self, daemon: &str, now: Instant) -> LoadReport {
        let mut state = self.state();
        let age = state.last_sample.as_ref().map(|sample| now.saturating_duration_since(sample.at));
        if let Some(sample) = &state.last_sample
            && age.is_some_and(|age| age < SAMPLE_INTERVAL)
        {
            return sample.response.clone();
        }
        let pairs = state.pairs();
        let before = state.last_sample.take().filter(|_| age.is_some_and(|age| age <= SAMPLE_AGE_MAX));
        let mut response = LoadReport { daemon: daemon.to_owned(), ..LoadReport::default() };
        response.unfinished_changes = self.unfinished_changes.take();
        if let (Some(before), Some(age)) = (before, age) {
            response.ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let rows = pairs.iter().filter_map(|pair| {
                let old = before.pairs.binary_search_by_key(&pair.key(), Pair::key);
                let load = load(&old.map_or(pair.sums, |at| pair.sums - &before.pairs[at].sums));
                (!load.is_idle()).then(|| Row {
                    host: pair.host.to_string(),
                    lu: pair.lu.clone(),
                    id: pair.id.to_string(),
                    load,
                })
            });
            response.set_busiest(rows.collect(), ROWS_MAX);
        }
        state.last_sample = Some(TopSample { at: now, pairs, response: response.clone() });
        response
    }

    /// Counts a command that was forwarded to another daemon.
    #[inline]
    pub fn record_forwarded(&self, shard: usize) {
        let forwarded = &self.shards[shard].forwarded;
        // Only this shard writes the counter, so no atomic read-modify-write is needed.
        forwarded.store(forwarded.load(Relaxed).wrapping_add(1), Relaxed);
    }

    /// Returns the number of commands forwarded to other daemons.
    pub fn forwarded(&self) -> u64 {
        self.shards.iter().map(|shard| shard.forwarded.load(Relaxed)).fold(0, u64::wrapping_add)
    }

    /// Counts the handover of an LU to another daemon.
    pub fn record_handover(&self) {
        self.moves.fetch_add(1, Relaxed);
    }

    /// Returns the number of LUs handed over to other daemons.
    pub fn moves(&self) -> u64 {
        self.moves.load(Relaxed)
    }
}

impl RegistryState {
    /// Starts tracking the error counters of an LU that is served or used. Also gives the LU its own metrics label,
    /// unless the limit of `NAMED_MAX` labels is reached.
    fn register_lu(&mut self, unit: &Arc<Unit>) {
        self.past.units.assign_label(unit.id);
        let Errors(errors) = &unit.errors;
        // The LU holds one reference to its error counters. A second one means that the registry already tracks them.
        if Arc::strong_count(errors) == 1 {
            self.begin(Count::Errors(errors.clone()), unit, None);
        }
    }

    fn begin(&mut self, count: Count, unit: &Arc<Unit>, host: Option<Arc<str>>) {
        self.open.push(LiveCounter { count, id: unit.id, unit: Arc::downgrade(unit), host });
    }

    /// Adds the counters of closed connections and removed LUs to the totals, and drops them.
    fn prune_finished(&mut self) {
        for open in self.open.extract_if(.., |open| open.count.is_done()) {
            self.past.add(&open);
        }
        self.prune_at = (2 * self.open.len()).max(PRUNE_THRESHOLD_MIN);
    }

    /// Metrics labels are limited, so this moves those of departed hosts and LUs to existing ones that have none. It
    /// scans all live counters, so it runs only when statistics are read, never on an I/O thread.
    fn reassign_labels(&mut self) {
        self.past.units.reassign_labels(self.open.iter().map(|open| (&open.id, &open.count)));
        let hosts = self.open.iter().filter_map(|open| Some((open.host.as_ref()?, &open.count)));
        self.past.hosts.reassign_labels(hosts);
    }

    /// Returns the I/O totals of the current connections, for each pair of host and LU.
    fn pairs(&self) -> Vec<Pair> {
        let mut pairs: Vec<Pair> = self
            .open
            .iter()
            .filter_map(|LiveCounter { count, id, unit, host }| {
                let (host, unit) = (host.clone()?, unit.upgrade()?);
                Some(Pair { host, id: *id, lu: unit.name.clone(), sums: count.sums() })
            })
            .collect();
        pairs.sort_by(|a, b| a.key().cmp(&b.key()));
        pairs.dedup_by(|next, kept| {
            let same = next.key() == kept.key();
            if same {
                kept.sums += &next.sums;
            }
            same
        });
        pairs
    }
}

fn load(sums: &Sums) -> Load {
    let [read, write, other] = [Kind::Read, Kind::Write, Kind::Other].map(|kind| *sums.of(kind));
    Load {
        reads: read.count(),
        writes: write.count(),
        others: other.count(),
        failed: sums.failed,
        changes: sums.changes,
        read_bytes: read.bytes,
        written_bytes: write.bytes,
        read_us: read.nanos / 1000,
        write_us: write.nanos / 1000,
        other_us: other.nanos / 1000,
        rados_us: [read, write, other].iter().map(|side| side.rados_nanos / 1000).sum(),
    }
}

#[cfg(test)]
mod tests {
    use lusd_scsi::SenseKey;
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;
    use crate::stats::io::Times;

    fn unit(n: u128) -> Arc<Unit> {
        let config = LogicalUnitConfig::new(Identity::new([n as u8; 16]), 1 << 20);
        let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
        Unit::new(lus_map::LuId(uuid::Uuid::from_u128(n)), format!("ram:{n}"), scsi, 1)
    }

    fn read(stats: &IoStats, bytes: u64) {
        let now = Instant::now();
        let times = Times { begun: now, for_data: Duration::ZERO, submitted: now, ended: now };
        stats.record_success(Kind::Read, bytes, times);
    }

    fn reads(sums: &Sums) -> (u64, u64) {
        (sums.of(Kind::Read).count(), sums.of(Kind::Read).bytes)
    }

    #[test]
    fn io_counters_of_lus_and_hosts_are_kept_after_connections_close() {
        let (registry, unit) = (StatsRegistry::new(1), unit(1));
        let [one, two] = ["iqn.a:x", "iqn.a:y"].map(|host| registry.open(&unit, host));
        read(&one, 1);
        read(&two, 2);
        let again = registry.open(&unit, "iqn.a:x");
        read(&again, 4);
        let before = registry.read(&[]);
        drop((one, two));
        let after = registry.read(&[]);
        assert_eq!(registry.state().open.len(), 2, "one connection, and the errors of the unit");
        for snapshot in [before, after] {
            assert_eq!(snapshot.units.named.values().map(reads).collect::<Vec<_>>(), [(3, 7)]);
            let hosts: Vec<_> =
                snapshot.hosts.named.iter().map(|(name, sums)| (&**name, reads(sums))).collect();
            assert_eq!(hosts, [("iqn.a:x", (2, 5)), ("iqn.a:y", (1, 2))]);
            assert_eq!(
                (reads(&snapshot.all), snapshot.units.others(), snapshot.hosts.others()),
                ((3, 7), None, None)
            );
        }
    }

    #[test]
    fn lu_recreated_with_the_same_id_keeps_its_io_and_error_counters() {
        let registry = StatsRegistry::new(1);
        let [old_lu, new_lu] = [unit(1), unit(1)];
        let before = registry.open(&old_lu, "iqn.a:x");
        read(&before, 1);
        old_lu.errors.record(SenseKey::MediumError);
        let counters = |snapshot: StatsSnapshot| {
            let [(id, sums)] = snapshot.units.named.iter().collect::<Vec<_>>()[..] else {
                panic!("{snapshot:?}")
            };
            assert_eq!(*id, new_lu.id);
            (reads(sums), sums.errors[SenseKey::MediumError as usize])
        };
        assert_eq!(counters(registry.read(std::slice::from_ref(&new_lu))), ((1, 1), 1));
        read(&registry.open(&new_lu, "iqn.a:x"), 2);
        new_lu.errors.record(SenseKey::MediumError);
        assert_eq!(counters(registry.read(std::slice::from_ref(&new_lu))), ((2, 3), 2));
        drop((old_lu, before));
        assert_eq!(counters(registry.read(&[])), ((2, 3), 2), "the old LU's counts are kept");
    }

    #[test]
    fn hosts_beyond_the_limit_of_per_host_counters_are_summed_as_others() {
        let (registry, unit) = (StatsRegistry::new(1), unit(1));
        let staying = registry.open(&unit, "iqn.a:staying");
        read(&staying, 1);
        for n in 0..2 * NAMED_MAX {
            read(&registry.open(&unit, &format!("iqn.a:{n}")), 1);
        }
        let snapshot = registry.read(&[]);
        assert!(
            snapshot.hosts.named.len() <= NAMED_MAX && snapshot.hosts.named.contains_key("iqn.a:staying")
        );
        let mut all = *snapshot.hosts.others().unwrap();
        snapshot.hosts.named.values().for_each(|sums| all += sums);
        assert_eq!(
            (reads(&all).0, reads(&snapshot.all).0),
            (2 * NAMED_MAX as u64 + 1, 2 * NAMED_MAX as u64 + 1)
        );
        assert!(registry.state().open.len() < 2 * PRUNE_THRESHOLD_MIN, "{}", registry.state().open.len());
        let units: Vec<_> = (0..NAMED_MAX as u128 + 9).map(self::unit).collect();
        assert_eq!(registry.read(&units).units.named.len(), NAMED_MAX);
    }

    #[test]
    fn counters_never_decrease_when_a_host_or_lu_moves_from_others_to_its_own_entry() {
        let registry = StatsRegistry::new(1);
        let mut live: Vec<_> = (0..NAMED_MAX as u128 + 2)
            .map(|n| {
                let unit = unit(n);
                let stats = registry.open(&unit, &format!("iqn.a:{n}"));
                read(&stats, 1);
                unit.errors.record(SenseKey::HardwareError);
                (unit, stats)
            })
            .collect();
        let others = |snapshot: &StatsSnapshot| {
            let (units, hosts) = (snapshot.units.others().unwrap(), snapshot.hosts.others().unwrap());
            assert_eq!(reads(units), reads(hosts));
            (reads(units).0, units.errors[SenseKey::HardwareError as usize], reads(&snapshot.all).0)
        };
        assert_eq!(others(&registry.read(&[])), (2, 2, 502));
        // Remove one LU and one host that have their own entries. An LU and a host from "others" take their places.
        live.remove(0);
        let (unit, stats) = &live[NAMED_MAX - 1];
        let host = format!("iqn.a:{NAMED_MAX}");
        let named = |snapshot: &StatsSnapshot| {
            let (of_unit, of_host) = (&snapshot.units.named[&unit.id], &snapshot.hosts.named[host.as_str()]);
            assert_eq!(reads(of_unit), reads(of_host));
            (reads(of_unit).0, of_unit.errors[SenseKey::HardwareError as usize])
        };
        let snapshot = registry.read(&[]);
        assert_eq!(
            (named(&snapshot), others(&snapshot)),
            ((0, 0), (2, 2, 502)),
            "the named counters start at zero"
        );
        read(stats, 1);
        unit.errors.record(SenseKey::HardwareError);
        let snapshot = registry.read(&[]);
        assert_eq!((named(&snapshot), others(&snapshot)), ((1, 1), (2, 2, 503)));
        live.clear();
        let snapshot = registry.read(&[]);
        assert_eq!(
            (snapshot.units.named.len(), others(&snapshot)),
            (NAMED_MAX, (2, 2, 503)),
            "slots are kept until they are needed"
        );
    }

    #[test]
    fn new_host_beyond_the_per_host_counter_limit_triggers_no_scan_for_closed_connections() {
        let (registry, unit) = (StatsRegistry::new(1), unit(1));
        let _staying: Vec<_> = (0..NAMED_MAX).map(|n| registry.open(&unit, &format!("iqn.a:{n}"))).collect();
        let before = registry.state().open.len();
        for n in 0..5 {
            registry.open(&unit, &format!("iqn.b:{n}"));
        }
        assert_eq!(registry.state().open.len(), before + 5, "closed entries are not pruned yet");
    }

    #[test]
    fn io_load_report_counts_only_the_io_since_the_previous_report() {
        let (registry, unit, begun) = (StatsRegistry::new(1), unit(1), Instant::now());
        let stats = registry.open(&unit, "iqn.a:x");
        read(&stats, 100);
        let at = |ms| registry.sample_load("a", begun + Duration::from_millis(ms));
        assert_eq!((at(0).ms, at(0).rows.len()), (0, 0), "nothing to compare with");
        read(&stats, 7);
        let other = registry.open(&unit, "iqn.a:x");
        read(&other, 2);
        let busy = at(2000);
        assert_eq!((busy.ms, busy.rows.len()), (2000, 1));
        assert_eq!((busy.rows[0].load.reads, busy.rows[0].load.read_bytes), (2, 9));
        assert_eq!(at(2100), busy, "closely spaced callers share a sample");
        assert_eq!(at(4000).rows, []);
        assert_eq!(at(600_000).ms, 0);
    }
}
