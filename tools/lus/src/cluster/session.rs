//! The CLI's connection to the cluster: one RADOS client, and access to the objects in the LUS pool.

mod logins;
mod records;
mod secrets;

use std::sync::Arc;
use std::time::Duration;

use lus_map::access::{REMEMBERED_OBJECT, Remembered, revoked_lus};
use lus_map::ok_to_stop::UnresponsiveDaemons;
use lus_map::operation::Operation;
use lus_map::{Change, ClientAddr, Epoch, Increment, Lease, LusMap, Origin, Refusal, Timestamp};
use lus_map_store::{MapStore, NotifyOutcome, RecordStore, StoreError};
use lusd_ceph::{Cluster, ClusterOptions, Errno, KeySource};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Kind, Result};
use crate::cli::options::Global;
use crate::cli::output::{Reply, print_stderr};
use crate::cluster::commit::{OnEnd, commit};
use crate::cluster::unconfirmed::Unconfirmed;

/// Interval between "still waiting" messages while the cluster does not respond.
pub(crate) const WAIT_NOTICE: Duration = Duration::from_secs(10);

/// Timeout for best-effort monitor and manager commands, whose result the caller can do without.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a repeated command line counts as the retry of one that has died. A later one may be a script's next run.
const RETRY_AGE_MAX: Duration = Duration::from_secs(600);

const RESTORE_ADVICE: &str = "restore a backup with: lus map restore FILE";

/// Timeout for shutting down the RADOS client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to the cluster, with access to the LUS map and the per-LU state in RADOS (LU records).
pub(crate) struct Session {
    /// The RADOS client, configured so that it can safely open images.
    pub(crate) cluster: Cluster,
    store: MapStore,
    records: RecordStore,
    /// Name of the pool that holds the LUS map.
    pool: String,
    /// The options that the client was created with.
    options: ClusterOptions,
    /// The LU operation, such as a migration, that this session was opened for. `None` for an ordinary session.
    claimed: Option<Claimed>,
    /// Shared with the sessions of the command's operations.
    unconfirmed: Arc<Mutex<Unconfirmed>>,
    on_end: OnEnd,
    /// The requests of the REST API commit one at a time, because they would only make each other retry.
    commit_turn: Arc<tokio::sync::Semaphore>,
}

/// An admin operation on an LU, such as a migration, that may proceed because it conflicts with none of the running
/// operations listed in the LUS map.
#[derive(Debug, Clone)]
pub(crate) struct Claimed {
    /// The address of the operation's RADOS client, once connected.
    pub(crate) addr: Option<ClientAddr>,
    /// The kind of operation.
    pub(crate) operation: Operation,
    /// Start time of the operation's first attempt.
    pub(crate) since: Timestamp,
    /// True if an earlier attempt at this operation was interrupted and its RADOS client blocklisted. That attempt may
    /// already have done the work.
    pub(crate) is_repeated: bool,
    /// True if the operation has replaced the record of the same command line, whose process has died.
    pub(crate) is_resumed: bool,
}

/// The result of loading the LUS map.
#[derive(Debug)]
pub(crate) enum LoadedMap {
    /// The map exists.
    Map(Arc<LusMap>),
    /// No map has been created yet.
    NotCreated,
    /// The LUS map is missing from RADOS, although other objects in the pool show that it once existed.
    Lost(StoreError),
}

/// The result of [`Session::change`].
#[derive(Debug)]
pub(crate) struct ChangeOutcome {
    /// The map after the change.
    pub(crate) map: Arc<LusMap>,
    /// The message for the user.
    pub(crate) message: String,
    /// False if the map was already in the requested state.
    pub(crate) modified: bool,
    /// How many daemons acknowledged the notify that announced the new map epoch.
    pub(crate) acks: NotifyAcks,
}

/// How many daemons acknowledged a notify on the map object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NotifyAcks {
    /// Number of daemons that acknowledged.
    pub(crate) acked: usize,
    /// Number of daemons that did not acknowledge in time. A daemon that has been dead for some seconds has lost its
    /// watch and is not counted.
    pub(crate) missing: usize,
}

impl From<NotifyOutcome> for NotifyAcks {
    fn from(outcome: NotifyOutcome) -> Self {
        Self { acked: outcome.acked.len(), missing: outcome.missing }
    }
}

impl ChangeOutcome {
    /// For a command that makes several map changes: puts the result messages of the earlier changes before this one's.
    pub(crate) fn with_earlier_messages(mut self, mut message: Vec<String>) -> Self {
        message.push(self.message);
        self.message = message.join("; ");
        self
    }

    /// The command output for a map change.
    pub(crate) fn into_reply(self) -> Reply {
        Reply::done(self.message)
    }
}

impl Session {
    /// Connects to the cluster and opens the LUS pool.
    ///
    /// # Errors
    /// Connection errors. ENOENT, with the command to run, if the pool does not exist.
    pub(crate) async fn open(global: &Global) -> Result<Self> {
        let cluster = connect(global).await?;
        match cluster.pool(&global.lus_pool, None).await {
            Ok(pool) => {
                let store = MapStore::open(&pool);
                let records = RecordStore::new(store.objects());
                Ok(Self {
                    records,
                    store,
                    cluster,
                    pool: global.lus_pool.clone(),
                    options: options(global),
                    claimed: None,
                    unconfirmed: Arc::default(),
                    on_end: OnEnd::Reinstate,
                    commit_turn: Arc::new(tokio::sync::Semaphore::new(1)),
                })
            }
            Err(error) => {
                // Wait for the shutdown, as in `close`: the process must not exit while librados is stopping its
                // threads.
                cluster.shutdown().await;
                match error.is_not_found() {
                    true => Err(no_pool(&global.lus_pool)),
                    false => Err(error.into()),
                }
            }
        }
    }

    /// Opens a second session with its own RADOS client for one LU operation, so that this client alone can be
    /// blocklisted if the operation is interrupted. Returns the session and its client's address. Unless `may_evict`,
    /// librbd fails instead of fencing the dead holder of a lock.
    ///
    /// # Errors
    /// Connection errors.
    pub(crate) async fn for_operation(
        &self,
        claimed: Claimed,
        may_evict: bool,
    ) -> Result<(Self, ClientAddr)> {
        let options = self.options.clone().without_timeouts();
        let options = if may_evict { options } else { options.without_eviction() };
        let cluster = waiting("the cluster's monitors", Cluster::connect(options)).await?;
        let addr: ClientAddr = cluster
            .address()
            .to_string()
            .parse()
            .map_err(|error| Failure::new(Errno::EIO, format!("own address: {error}")))?;
        let store = MapStore::open(&cluster.pool(&self.pool, None).await?).seeded_from(&self.store);
        let records = RecordStore::new(store.objects());
        let claimed = Some(Claimed { addr: Some(addr.clone()), ..claimed });
        let (pool, options, unconfirmed) =
            (self.pool.clone(), self.options.clone(), self.unconfirmed.clone());
        Ok((
            Self {
                cluster,
                store,
                records,
                pool,
                options,
                claimed,
                unconfirmed,
                on_end: self.on_end,
                commit_turn: self.commit_turn.clone(),
            },
            addr,
        ))
    }

    /// Returns a session for one API request. It shares the RADOS client, and has its own
    /// [warning](Self::unconfirmed_warning).
    pub(crate) fn for_request(&self, on_end: OnEnd) -> Self {
        Self {
            cluster: self.cluster.clone(),
            store: self.store.clone(),
            records: self.records.clone(),
            pool: self.pool.clone(),
            options: self.options.clone(),
            claimed: None,
            unconfirmed: Arc::default(),
            on_end,
            commit_turn: self.commit_turn.clone(),
        }
    }

    /// The LU operation that this session was opened for. A command calls this before it first modifies an existing
    /// image, to make sure that the LUS map lists the command as a running operation.
    ///
    /// # Errors
    /// [`Kind::Unclaimed`] if the session has no operation. The command is then recorded in the map and run again.
    pub(crate) fn claimed(&self) -> Result<&Claimed> {
        let unclaimed =
            || Failure::new(Errno::EAGAIN, "the disk was changed concurrently; repeat the command");
        self.claimed.as_ref().ok_or_else(|| unclaimed().with_kind(Kind::Unclaimed))
    }

    /// Whether this command has made an earlier attempt, which was fenced and may have done the work.
    pub(crate) fn is_repeated(&self) -> bool {
        self.claimed.as_ref().is_some_and(|claimed| claimed.is_repeated)
    }

    /// Notes that this command resumes one that has died.
    pub(crate) fn mark_resumed(&mut self) {
        self.claimed.iter_mut().for_each(|claimed| claimed.is_resumed = true);
    }

    /// Whether a snapshot or clone from the time `created` counts as this command's own.
    pub(crate) fn has_made(&self, created: Timestamp) -> bool {
        let is_recent = created.distance(self.now()) < RETRY_AGE_MAX;
        self.claimed.as_ref().is_some_and(|claimed| claimed.is_repeated || (claimed.is_resumed && is_recent))
    }

    /// The options that the client was created with.
    pub(crate) fn options(&self) -> &ClusterOptions {
        &self.options
    }

    /// Name of the pool that holds the LUS map.
    pub(crate) fn lus_pool(&self) -> &str {
        &self.pool
    }

    /// Loads the current map.
    ///
    /// # Errors
    /// ENOENT if the map has not been created yet. Also fails if the map cannot be read.
    pub(crate) async fn map(&self) -> Result<Arc<LusMap>> {
        let found = self.map_if_any().await?;
        found.ok_or_else(|| {
            Failure::not_found("there is no LUS map yet: the first change, or the first daemon, creates it")
        })
    }

    /// Loads the current map, or returns `None` if it has not been created yet.
    ///
    /// # Errors
    /// ENOENT if the map is lost. Also fails if the map cannot be read.
    pub(crate) async fn map_if_any(&self) -> Result<Option<Arc<LusMap>>> {
        match self.find_map().await? {
            LoadedMap::Map(map) => Ok(Some(map)),
            LoadedMap::NotCreated => Ok(None),
            LoadedMap::Lost(error) => Err(error.into()),
        }
    }

    /// Loads the current map, distinguishing a map that was never created from one that has disappeared from RADOS.
    ///
    /// # Errors
    /// The map or the LU records cannot be read.
    pub(crate) async fn find_map(&self) -> Result<LoadedMap> {
        match waiting("the LUS map", self.store.latest()).await {
            Ok(map) => Ok(LoadedMap::Map(map)),
            Err(StoreError::NoMap) => {
                match waiting("the records of logical units", self.store.detect_loss()).await {
                    Ok(None) => Ok(LoadedMap::NotCreated),
                    Ok(Some(lost)) => Ok(LoadedMap::Lost(lost)),
                    // Another `lus` command or a daemon created the map since the first read.
                    Err(StoreError::MapExists) => Ok(LoadedMap::Map(self.store.latest().await?)),
                    Err(error) => Err(error.into()),
                }
            }
            Err(error) => Err(unreadable_map(error)),
        }
    }

    /// Drops the cached map if `lus map restore` has replaced the stored one. A long-lived session, as in `lus api`,
    /// calls this before each request.
    pub(crate) async fn follow_restore(&self) {
        if let Err(StoreError::Replaced { .. }) = self.store.latest().await {
            self.store.clear_cache();
        }
    }

    /// The store that holds the LUS map.
    pub(crate) fn store(&self) -> &MapStore {
        &self.store
    }

    /// Loads the current map, creating it if it does not exist yet.
    ///
    /// # Errors
    /// The map cannot be read or created.
    pub(crate) async fn load_or_create_map(&self) -> Result<Arc<LusMap>> {
        match waiting("the LUS map", self.store.latest()).await {
            Err(StoreError::NoMap) => {}
            latest => return latest.map_err(unreadable_map),
        }
        // Secrets that have outlived a map apply to the hosts of the next one.
        let secrets = self.stored_secrets().await.map_err(|failure| {
            Failure::new(
                failure.errno,
                format!("cannot create the LUS map, as lus init does: {}", failure.message),
            )
        })?;
        let map = waiting("the LUS map", self.store.latest_or_create()).await.map_err(unreadable_map)?;
        if secrets.is_some() {
            waiting("the LUS map", self.store.expect_secrets()).await?;
        }
        Ok(map)
    }

    /// Loads the map as of `epoch`.
    ///
    /// # Errors
    /// ENOENT if the epoch has been trimmed or does not exist yet.
    pub(crate) async fn map_at(&self, epoch: Epoch) -> Result<Arc<LusMap>> {
        Ok(waiting("the LUS map", self.store.at_epoch(epoch)).await?)
    }

    /// Loads the stored map increments (per-epoch changes) for the epochs from `after` (exclusive) to `to` (inclusive),
    /// oldest first.
    ///
    /// # Errors
    /// The increments cannot be read.
    pub(crate) async fn increments(&self, after: Epoch, to: Epoch) -> Result<Vec<Increment>> {
        Ok(waiting("the LUS map", self.store.increments(after, to)).await?)
    }

    /// The current time on the local clock.
    pub(crate) fn now(&self) -> Timestamp {
        self.store.origin().when
    }

    /// Changes the map. Calls `intent` to compute the change from the latest map, and repeats this until the change
    /// commits. The message names each protection that the change has ended. If the change ends access, this waits
    /// for the daemons to confirm it.
    ///
    /// # Errors
    /// The error with which `intent` rejects the change, or ETIMEDOUT if the outcome of the commit is unknown.
    pub(crate) async fn change(
        &self,
        intent: impl Fn(&LusMap, &Origin) -> std::result::Result<Change, Refusal>,
    ) -> Result<ChangeOutcome> {
        self.change_with(self.on_end, intent).await
    }

    /// Like [`change`](Self::change), with `on_end` in place of the session's setting.
    pub(crate) async fn change_with(
        &self,
        on_end: OnEnd,
        intent: impl Fn(&LusMap, &Origin) -> std::result::Result<Change, Refusal>,
    ) -> Result<ChangeOutcome> {
        self.load_or_create_map().await?;
        let update = async {
            let _turn = self.commit_turn.acquire().await;
            commit(self, on_end, intent).await
        };
        let (before, updated) = waiting("the LUS map", update).await?;
        let (map, message, modified) = (updated.map.clone(), updated.message.clone(), updated.changed());
        // Wait until the daemons have been notified of the new epoch. If the process exited first, they would see the
        // change only on their next poll.
        let confirmed = async {
            // No daemon serves a disabled map.
            if before.meta().is_enabled() && revoked_lus(&before, &map, &before.diff(&map)).is_some() {
                self.confirm(map.epoch(), &map).await;
            }
        };
        let (acks, ()) = tokio::join!(updated.wait_for_watchers(), confirmed);
        Ok(ChangeOutcome { map, message, modified, acks: acks.into() })
    }

    /// Waits for the daemons as [`MapStore::confirm`] does, and notes those that have not confirmed. A command
    /// waits in vain for a daemon only once.
    pub(crate) async fn confirm(&self, first: Epoch, map: &LusMap) {
        let given_up = self.unconfirmed.lock().given_up(map);
        let daemons = waiting("the daemons", self.store.confirm(first, map, &given_up)).await;
        self.unconfirmed.lock().record_map(daemons);
    }

    /// Has the daemons confirm the whole map, unless this session has asked them already. A command that finds the
    /// access already revoked must not claim more than the command that revoked it.
    pub(crate) async fn confirm_earlier_changes(&self) {
        if !self.unconfirmed.lock().has_asked()
            && let Ok(Some(map)) = self.map_if_any().await
            && map.meta().is_enabled()
        {
            self.confirm(Epoch(0), &map).await;
        }
    }

    /// Has the daemons confirm the whole map, and the secrets if this client may use them.
    ///
    /// # Errors
    /// The map or the secrets cannot be read.
    pub(crate) async fn confirm_everything(&self) -> Result<()> {
        self.follow_restore().await;
        let Some(map) = self.map_if_any().await? else { return Ok(()) };
        *self.unconfirmed.lock() = Unconfirmed::default();
        self.confirm(Epoch(0), &map).await;
        if self.secrets_if_permitted().await?.is_some() {
            self.record_confirmations(self.secret_store().await?.notify().await).await;
        }
        Ok(())
    }

    /// Reads the restrictions of the removed targets, hosts, mappings and disks.
    ///
    /// # Errors
    /// Any read error. The error for a damaged object has the command that discards it.
    pub(crate) async fn remembered(&self) -> Result<Remembered> {
        self.store.remembered().await.map_err(|error| match error {
            StoreError::Record { .. } => {
                let remove = lus_map::command!("rados -p {} rm {}", self.pool, REMEMBERED_OBJECT);
                Failure::new(Errno::EIO, format!("{error}; to forget the remembered restrictions: {remove}"))
            }
            error => error.into(),
        })
    }

    /// Creates the object of the remembered restrictions, which a full pool would refuse later. Reports a failure.
    pub(crate) async fn create_remembered(&self) {
        if let Err(error) = self.store.create_remembered().await {
            print_stderr(format_args!("restrictions may not be remembered: {error}"));
        }
    }

    /// Names the daemons that have not confirmed this session's changes, if there are any.
    pub(crate) fn unconfirmed_warning(&self) -> Option<String> {
        self.unconfirmed.lock().warning()
    }

    /// The failure of a command or request whose changes a daemon has not confirmed.
    pub(crate) fn unconfirmed_failure(&self) -> Option<Failure> {
        let advice = "; the change is stored. If all daemons have crashed, start one. To ask again: lus status --require-ack";
        Some(Failure::new(Errno::EAGAIN, self.unconfirmed_warning()? + advice))
    }

    /// Probes the daemons with a notify on the map, for at most a second. Returns the number of acknowledgements and
    /// the global ids of the responding clients, or `None` if the notify fails, for example for lack of caps.
    pub(crate) async fn probe_daemons(&self, map: &LusMap) -> Option<(usize, Vec<u64>)> {
        let outcome = self.store.notify(map.epoch()).finished().await.ok()?;
        Some((outcome.acked.len(), outcome.clients))
    }

    /// Finds the daemons that are up in `map` but do not respond to a notify within a second. The result is empty if
    /// this client lacks the caps to notify.
    ///
    /// # Errors
    /// The notify fails for another reason.
    pub(crate) async fn unresponsive_daemons(&self, map: &LusMap) -> Result<UnresponsiveDaemons> {
        match waiting("the daemons", self.store.probe_daemons()).await {
            Ok(roll) => Ok(UnresponsiveDaemons::new(map, &roll)),
            Err(StoreError::Ceph(error)) if error.is_permission_denied() => {
                Ok(UnresponsiveDaemons::default())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the lease in RADOS that names the leader daemon. Returns `None` if there has never been a leader.
    ///
    /// # Errors
    /// The lease cannot be read.
    pub(crate) async fn lease(&self) -> Result<Option<Lease>> {
        Ok(waiting("the leader's lease", self.store.read_lease()).await?)
    }

    /// Runs a Ceph manager command and returns its JSON output. Returns `None` if no manager responds or the client
    /// lacks the caps.
    pub(crate) async fn mgr_command(&self, prefix: &str) -> Option<Value> {
        let asked = self.cluster.mgr_command(json!({"prefix": prefix, "format": "json"}).to_string());
        let (answer, _) = tokio::time::timeout(MANAGER_TIMEOUT, asked).await.ok()?.ok()?;
        serde_json::from_slice(&answer).ok()
    }

    /// Runs a best-effort monitor command. Returns `None` on timeout.
    pub(crate) async fn try_mon_command(
        &self,
        command: &Value,
    ) -> Option<std::result::Result<Vec<u8>, lusd_ceph::Error>> {
        let asked =
            tokio::time::timeout(MANAGER_TIMEOUT, self.cluster.mon_command(command.to_string())).await;
        Some(asked.ok()?.map(|(answer, _)| answer))
    }

    /// Shuts down the RADOS client. Gives up after a timeout, because a request to an unresponsive pool blocks the
    /// shutdown.
    pub(crate) async fn close(self) {
        drop(self.store);
        drop(self.records);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.cluster.shutdown()).await;
    }
}

/// Connects to the cluster without opening the LUS pool.
///
/// # Errors
/// Connection errors, with a hint about the likely cause.
pub(crate) async fn connect(global: &Global) -> Result<Cluster> {
    let options = options(global);
    match waiting("the cluster's monitors", Cluster::connect(options.clone())).await {
        Ok(cluster) => Ok(cluster),
        Err(error) => Err(cannot_connect(&error, &options).await),
    }
}

/// Builds the client options from `CEPH_ARGS`, overridden by the command line.
fn options(global: &Global) -> ClusterOptions {
    let mut options = ClusterOptions::from_env().for_images();
    if let Some(cluster) = &global.cluster {
        options.cluster.clone_from(cluster);
    }
    if let Some(conf) = &global.conf {
        options.conf = Some(conf.clone());
    }
    match (&global.name, &global.id) {
        (Some(name), _) => options.name.clone_from(name),
        (None, Some(id)) => options.name = format!("client.{id}"),
        (None, None) => {}
    }
    if let Some(keyring) = &global.keyring {
        options.keyring = Some(keyring.clone());
    }
    match global.connect_timeout {
        Some(seconds) => options.option("client_mount_timeout", seconds.to_string()),
        None => options,
    }
}

async fn cannot_connect(error: &lusd_ceph::Error, options: &ClusterOptions) -> Failure {
    let name = &options.name;
    let key = KeySource::of(options).await.ok();
    let hint = match (key.as_ref().and_then(|key| key.explain(name, error)), error.errno()) {
        (Some(problem), _) if matches!(key, Some(KeySource::Keyring(_))) => {
            format!(
                "; {problem}; check the configuration file (-c FILE), the keyring (-k FILE) and the name (-n NAME)"
            )
        }
        (Some(problem), _) => format!("; {problem}"),
        (None, Errno::ENOENT) => "; check the configuration file (-c FILE) and its mon_host".to_owned(),
        (None, Errno::ETIMEDOUT) => "; no monitor answered".to_owned(),
        (None, _) => String::new(),
    };
    Failure::new(error.errno(), format!("cannot connect to the cluster as {name}: {error}{hint}"))
}

/// Converts an error from reading the map. That of a damaged map gets the remedy.
fn unreadable_map(error: StoreError) -> Failure {
    match error {
        StoreError::Load(lus_map::LoadError::Corrupt(_)) | StoreError::Apply(_) => {
            Failure::new(Errno::from_raw(error.errno()), format!("{error}; {RESTORE_ADVICE}"))
        }
        error => error.into(),
    }
}

/// The error for a missing LUS pool, with the command that creates it.
fn no_pool(pool: &str) -> Failure {
    let command = lus_map::caps::init_command(pool);
    Failure::not_found(format!(
        "the pool of the LUS map, '{pool}', does not exist; create it with: {command}\nif it was lost, then {RESTORE_ADVICE}"
    ))
}

/// Awaits `work`, printing "still waiting for `what`" to stderr every `WAIT_NOTICE`.
pub(crate) async fn waiting<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(WAIT_NOTICE, work.as_mut()).await {
            Ok(done) => return done,
            Err(_) => print_stderr(format_args!("still waiting for {what} ...")),
        }
    }
}
