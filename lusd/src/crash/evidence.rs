//! Gets the evidence of a crash or a hang into the map, where it may suspend an LU (decision 20).
//!
//! ```text
//!   crashed thread ── collect ── save to a file ─┬─ crash report ── wait ──► exit
//!   thread lus-crash-map                         └─ commit ──────────┘
//!   next instance ── commit the file, if the map lacks the crash ── register
//! ```
//!
//! The crashed thread may hold the allocator's lock, so it uses only buffers that were allocated at startup.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, thread};

use lus_map::change::crash;
use lus_map::crash::Evidence;
use lus_map::{DaemonId, InstanceKey};
use lus_map_store::{MapStore, StoreError, Updated};
use lusd_common::crash_context;
use lusd_control::crashes::CrashTracker;
use parking_lot::Mutex;
use tracing::warn;
use uuid::Uuid;

use crate::config::Config;

/// How long a crashed process waits for the map. The control client may be the part that has crashed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
const COMMIT_POLL: Duration = Duration::from_millis(2);
/// The number of open LUs whose evidence needs no allocation.
const LUS_RESERVED: usize = 4096;
/// An upper bound for the JSON of one LU.
const LU_BYTES: usize = 100;
/// Maximum size of the file, which suffices for all LUs of a map.
const FILE_BYTES_MAX: u64 = 8 << 20;

struct Prepared {
    tracker: Arc<CrashTracker>,
    evidence: Evidence,
    json: Vec<u8>,
    file: PathBuf,
    commit: SyncSender<Evidence>,
}

static PREPARED: Mutex<Option<Prepared>> = Mutex::new(None);
static CRASHED: OnceLock<Instant> = OnceLock::new();
static IS_COMMITTED: AtomicBool = AtomicBool::new(false);

/// Crashes are recorded in the map until this is dropped.
pub(crate) struct Recorder {
    pub(crate) tracker: Arc<CrashTracker>,
}

impl Recorder {
    /// Prepares for a crash of the instance `me`.
    pub(crate) fn start(config: &Config, store: &MapStore, fsid: Uuid, me: &InstanceKey) -> io::Result<Self> {
        if !config.suspends_disks {
            return Ok(Self { tracker: CrashTracker::new(None) });
        }
        let version = format!("{} {}", env!("CARGO_PKG_VERSION"), lusd_ceph::release().unwrap_or_default());
        let tracker = CrashTracker::new(Some(version.clone()));
        let (commit, crashed) = sync_channel(1);
        let (store, id) = (store.clone(), me.id.clone());
        // A thread of the control plane's runtime may be the one that crashes.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        thread::Builder::new().name("lus-crash-map".to_owned()).spawn(move || {
            let Ok(evidence) = crashed.recv() else { return };
            let updated = runtime.block_on(record(&store, &id, &evidence));
            IS_COMMITTED.store(true, SeqCst);
            if let Some(updated) = updated.ok().filter(Updated::changed) {
                runtime.block_on(updated.wait_for_watchers());
            }
        })?;
        let evidence = Evidence {
            fsid: fsid.as_u128(),
            up_from: me.up_from.0,
            version,
            lus: Vec::with_capacity(LUS_RESERVED),
            batch: Vec::with_capacity(LUS_RESERVED),
            ..Evidence::default()
        };
        let (json, file) = (Vec::with_capacity(LUS_RESERVED * LU_BYTES), config.run.evidence_file.clone());
        *PREPARED.lock() = Some(Prepared { tracker: tracker.clone(), evidence, json, file, commit });
        Ok(Self { tracker })
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        PREPARED.lock().take();
    }
}

/// Collects and saves the evidence on the crashed thread, and starts its commit.
pub(super) fn collect(when: jiff::Timestamp, report: Option<Uuid>, is_own_panic: bool) {
    submit(when, |evidence, tracker| {
        evidence.report = report.map(|id| id.as_u128());
        evidence.lu = crash_context::lu().map(|lu| lu.0.as_u128());
        (evidence.host, evidence.is_own_panic) = (crash_context::host(), is_own_panic);
        tracker.crashed(evidence);
    });
}

/// Saves the evidence of a hang, and tries to commit it. That fails if the instance is already fenced.
pub(crate) async fn report_hang(hang: Evidence) {
    let report = tokio::task::spawn_blocking(move || {
        submit(jiff::Timestamp::now(), |evidence, _| {
            let Evidence { fsid, up_from, version, when, .. } = std::mem::take(evidence);
            *evidence = Evidence { fsid, up_from, version, when, ..hang };
        });
        await_commit();
    });
    // The run directory may be on a disk that hangs.
    let _ = tokio::time::timeout(2 * COMMIT_TIMEOUT, report).await;
}

/// Lets `describe` complete the evidence, saves it, and starts its commit. Only an instance's first evidence counts.
fn submit(when: jiff::Timestamp, describe: impl FnOnce(&mut Evidence, &CrashTracker)) {
    let Some(mut prepared) = PREPARED.try_lock() else { return };
    let Some(Prepared { tracker, evidence, json, file, commit }) = &mut *prepared else { return };
    if CRASHED.set(Instant::now()).is_err() {
        return;
    }
    evidence.when = when.as_microsecond().unsigned_abs();
    describe(evidence, tracker);
    // Either of the two ways suffices, and nothing can be done about an error.
    let _ = serde_json::to_writer(&mut *json, evidence);
    let _ = commit.try_send(std::mem::take(evidence));
    let _ = fs::write(file, json);
}

/// Waits until the map has the evidence, so that the next owners know of it.
pub(super) fn await_commit() {
    while CRASHED.get().is_some_and(|at| at.elapsed() < COMMIT_TIMEOUT) && !IS_COMMITTED.load(SeqCst) {
        thread::park_timeout(COMMIT_POLL);
    }
}

/// Commits the evidence that the previous instance has saved, if any. Call this before registering.
///
/// # Errors
/// If a retry may succeed. The file stays, and the daemon must not register, because that voids the evidence. Evidence
/// needs no commit once it is five minutes old, so it cannot block the start for longer.
pub(crate) async fn commit_saved(config: &Config, store: &MapStore) -> Result<(), StoreError> {
    let file = &config.run.evidence_file;
    match read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => warn!(%error, file = %file.display(), "cannot read the evidence of the last crash"),
        Ok(evidence) if config.suspends_disks => match record(store, &config.id, &evidence).await {
            Err(error) if error.is_transient() => return Err(error),
            Err(_) => return Ok(()),
            Ok(_) => {}
        },
        Ok(_) => {}
    }
    // The map ignores a file that stays.
    let _ = fs::remove_file(file);
    Ok(())
}

fn read(file: &Path) -> io::Result<Evidence> {
    Ok(serde_json::from_reader(io::BufReader::new(fs::File::open(file)?.take(FILE_BYTES_MAX)))?)
}

async fn record(store: &MapStore, id: &DaemonId, evidence: &Evidence) -> Result<Updated, StoreError> {
    let updated = store.update(|map, origin| crash::record(map, origin, id, evidence)).await;
    let updated = updated.inspect_err(|error| {
        // A daemon that hangs is usually fenced first. Its next instance commits the file.
        if !error.is_fenced() {
            warn!(%error, "cannot record the crash or hang in the map");
        }
    })?;
    if updated.changed() {
        warn!("{}", updated.message);
    }
    Ok(updated)
}
