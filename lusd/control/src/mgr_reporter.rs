//! The leader evaluates the cluster-wide health checks and reports them to Ceph's manager, whose `lus` module shows
//! them in `ceph -s`.
//!
//! ```text
//!   map, every 2 s ───────────┐
//!   records, hosts, every 30 s┴─► assemble ─► Overview ─► this daemon's status in the service map
//! ```
//!
//! Each daemon reports its local health checks separately: see [`lusd_common::health`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lus_map::health::overview::Overview;
use lus_map::health::{Detail, Observations, REOPEN_TIME, assemble, unserved};
use lus_map::{Iqn, LuId, LuRecord, LusMap, Timestamp};
use lus_map_store::{LoginStore, MapStore, RecordStore, StoreError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::debug;

/// How often the health checks are evaluated against the map. The result reaches the manager every 5 s.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the leader reads the LUs' ownership records from RADOS. There is one per LU, so 1000 LUs cost about 30
/// reads per second.
const READ_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of LU ownership records that the leader reads to find LUs that are not served. An LU beyond this
/// limit is still reported by its own daemon if it cannot be served.
const RECORDS_MAX: usize = 5000;
/// Number of LU ownership records that are read concurrently.
const READ_PARALLEL: usize = 16;
/// Timeout for reading the LUs' ownership records and the list of logged-in hosts. After a timeout, the health checks
/// use the map and the results of the previous read.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The task that computes the cluster health overview for Ceph's manager while this daemon is the leader.
pub struct MgrReporter {
    /// Storage of the LUS map.
    pub store: MapStore,
    /// Access to the LUs' ownership records in RADOS.
    pub records: RecordStore,
    /// The record of which hosts are logged in to which daemons.
    pub logins: LoginStore,
    /// The latest LUS map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The pool that holds the LUS map.
    pub pool: String,
    /// This daemon's election term as the leader, or `None` while it is not the leader.
    pub leads: watch::Receiver<Option<u64>>,
}

impl MgrReporter {
    /// Publishes the cluster health overview as JSON until all receivers are dropped. Publishes an empty string while
    /// this daemon is not the leader.
    pub async fn run(mut self, overview_tx: watch::Sender<String>) {
        let (mut seen, mut read_at) = (Observations::default(), Instant::now());
        // The map that was read after `seen`.
        let mut basis = self.maps.borrow().clone();
        while !overview_tx.is_closed() {
            if self.leads.borrow().is_none() {
                seen = Observations::default();
                overview_tx.send_replace(String::new());
                if self.leads.wait_for(Option::is_some).await.is_err() {
                    return;
                }
                read_at = Instant::now();
            }
            if read_at <= Instant::now() {
                read_at = Instant::now() + READ_INTERVAL;
                match tokio::time::timeout(READ_TIMEOUT, self.observe()).await {
                    Ok(Ok(new)) => (seen, basis) = new,
                    Ok(Err(error)) => debug!(%error, "cannot read the records for the manager"),
                    Err(_) => debug!("timed out reading the records for the manager"),
                }
            }
            let map = std::cmp::max_by_key(basis.clone(), self.maps.borrow().clone(), |map| map.epoch());
            let state =
                |map: &LusMap, id| (map.lu(&id).map(|lu| lu.released), map.placement(&id).map(|at| at.since));
            seen.unserved
                .retain(|line| line.inferred_lu().is_none_or(|id| state(&map, id) == state(&basis, id)));
            let overview = Overview::new(&map, &self.pool, &assemble(&map, &seen, now()));
            overview_tx.send_replace(serde_json::to_string(&overview).unwrap_or_default());
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the observations with a map that was read after them. They stay in Ceph's health for [`READ_INTERVAL`], so a
    /// finding counts only if a second read confirms it.
    async fn observe(&self) -> Result<(Observations, Arc<LusMap>), StoreError> {
        let ids = Vec::from_iter(self.maps.borrow().lus().map(|lu| lu.id).take(RECORDS_MAX));
        let (first, map) = self.read(&ids).await?;
        let time = now();
        if assemble(&map, &first, time) == assemble(&map, &Observations::default(), time) {
            return Ok((first, map));
        }
        tokio::time::sleep(REOPEN_TIME).await;
        let ids = Vec::from_iter(first.unserved.iter().filter_map(Detail::inferred_lu));
        let (mut second, map) = self.read(&ids).await?;
        second.silent_commands.retain(|client| first.silent_commands.contains(client));
        Ok((second, map))
    }

    async fn read(&self, ids: &[LuId]) -> Result<(Observations, Arc<LusMap>), StoreError> {
        let map = self.maps.borrow().clone();
        let mut records: Vec<(LuId, Option<LuRecord>)> = Vec::with_capacity(ids.len());
        for part in ids.chunks(READ_PARALLEL) {
            let mut reads = JoinSet::new();
            for id in part.iter().copied() {
                let store = self.records.clone();
                reads.spawn(async move { store.read(&id).await.map(|record| (id, record)) });
            }
            for read in reads.join_all().await {
                records.push(read?);
            }
        }
        let targets: Vec<Iqn> = map.targets().map(|target| target.iqn.clone()).collect();
        let logins = self.logins.read_with_sessions(&targets).await?;
        let silent_commands = self.records.interrupted(map.lus()).await?;
        let map = self.store.latest().await?;
        let unserved = unserved(&map, records, now());
        Ok((Observations { unserved, logins, silent_commands, ..Observations::default() }, map))
    }
}

fn now() -> Timestamp {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_1970.as_micros()).unwrap_or(u64::MAX))
}
