//! Keeps a schedule that crashes the daemon from crashing every later leader.
//!
//! A panic aborts the process, and the next leader repeats the same run at once. So each leader counts its first run of
//! a schedule in the catalog, and clears the count when the run returns.

use std::time::Duration;

use lus_map::Schedule;
use lus_map_store::SnapshotCatalog;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Number of consecutive unfinished runs that suspend a schedule. Ordinary failovers also leave runs unfinished.
const UNFINISHED_MAX: u8 = 3;
/// How long a new leader suspends such a schedule. Doubles with each further unfinished run.
const SUSPENSION: Duration = Duration::from_secs(600);

/// Guards the first runs of one term as the leader.
pub(super) struct CrashGuard {
    catalog: SnapshotCatalog,
    since: Instant,
    /// Schedules with unfinished runs take turns, so that a crash is not counted against the others again.
    retries: Mutex<()>,
}

impl CrashGuard {
    pub(super) fn new(catalog: SnapshotCatalog) -> Self {
        Self { catalog, since: Instant::now(), retries: Mutex::new(()) }
    }

    /// Runs `work`, or returns why the schedule may not run now.
    pub(super) async fn run<T>(
        &self,
        schedule: &Schedule,
        work: impl Future<Output = T>,
    ) -> Result<T, String> {
        let unfinished = self.catalog.unfinished_runs(schedule).await.map_err(|error| error.to_string())?;
        if let Some(excess) = unfinished.checked_sub(UNFINISHED_MAX) {
            let suspension = SUSPENSION * 2u32.saturating_pow(excess.into());
            if self.since.elapsed() < suspension {
                return Err(format!(
                    "{unfinished} leaders in a row stopped while they ran it, so it is suspended for {} minutes; see ceph crash ls",
                    suspension.as_secs() / 60
                ));
            }
        }
        let _turn = if unfinished > 0 { Some(self.retries.lock().await) } else { None };
        let store = |runs| self.catalog.set_unfinished_runs(schedule, runs);
        store(unfinished.saturating_add(1)).await.map_err(|error| error.to_string())?;
        let done = work.await;
        // If this fails, the next leader clears the count.
        let _ = store(0).await;
        Ok(done)
    }
}
