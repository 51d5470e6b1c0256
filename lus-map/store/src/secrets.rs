//! Stores the CHAP secrets in a RADOS object, which is updated by compare-and-set and watched by the daemons.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_map::secrets::{CHALLENGE_KEY_BYTES, SECRETS_BYTES_MAX, SECRETS_OBJECT, SECRETS_VERSION_XATTR};
use lus_map::{Corrupt, LusMap, MAP_OBJECT, Secrets, SecretsChangeError, Timestamp};
use lusd_ceph::{Error, Pool};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::error::StoreError;
use crate::objects::{NotifyReply, ObjectEvent, ObjectWatch, Objects, Read, Write};
use crate::rados::RadosObjects;
use crate::store::MapStore;

/// Maximum attempts to write the secrets, when the outcome is unknown or another writer came first.
const ATTEMPTS: u32 = 16;
/// How long a notify waits for the daemons.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the OSD keeps the watch of an unresponsive daemon.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling the version of the secrets, in case a notify was missed.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay between attempts to re-establish a broken watch, or to make a read that was requested.
const REWATCH_DELAY: Duration = Duration::from_secs(1);

/// The xattr of the map's object which says that the secrets have been created.
const CREATED_XATTR: &str = "secrets";

impl MapStore {
    /// Records with the map that the secrets exist, so that nobody takes lost ones for empty ones.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn expect_secrets(&self) -> Result<(), StoreError> {
        let write = Write { set_xattrs: vec![(CREATED_XATTR, Bytes::from_static(b"1"))], ..Write::default() };
        Ok(self.inner.objects.write(MAP_OBJECT, write).await?)
    }

    /// Whether the secrets are lost if they are missing after this call. `map` is the current one.
    ///
    /// # Errors
    /// [`StoreError::NoMap`], [`StoreError::Ceph`].
    pub async fn expects_secrets(&self, map: &LusMap) -> Result<bool, StoreError> {
        let xattrs = Read { xattrs: true, ..Read::default() };
        Ok(map.has_run_daemon() || self.read(xattrs).await?.xattrs.contains_key(CREATED_XATTR))
    }
}

/// Access to a cluster's CHAP secrets. Cheap to clone.
#[derive(Clone)]
pub struct SecretStore {
    objects: Arc<dyn Objects>,
    /// The store and the creation time of the map that a watcher serves.
    served_map: Option<(MapStore, Timestamp)>,
}

/// An error from [`SecretStore::update`].
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// The requested change to the secrets was rejected.
    #[error(transparent)]
    Refused(#[from] SecretsChangeError),
    /// The secrets could not be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl SecretStore {
    /// Opens the secrets in `pool`, which must be the map's pool with the namespace
    /// [`SECRETS_NAMESPACE`](lus_map::secrets::SECRETS_NAMESPACE).
    pub fn open(pool: &Pool) -> Self {
        Self::with_objects(Arc::new(RadosObjects::new(pool.clone())))
    }

    /// Creates a secret store on any [`Objects`] implementation.
    pub fn with_objects(objects: Arc<dyn Objects>) -> Self {
        Self { objects, served_map: None }
    }

    /// Lets a watch accept the secrets that replace lost ones, for as long as `store` has `map` or a later version of it.
    /// `store` must have no other user, because its cache would hide a replaced map from that one.
    #[must_use]
    pub fn for_map(self, store: MapStore, map: &LusMap) -> Self {
        Self { served_map: Some((store, map.meta().created)), ..self }
    }

    /// Whether `secrets`, which have replaced lost ones, are meant for the served map. Those of another map, and the empty
    /// first version, would admit its hosts without authentication.
    async fn may_replace(&self, secrets: &Secrets) -> Result<bool, StoreError> {
        let Some((store, created)) = &self.served_map else { return Ok(false) };
        Ok(secrets.version() > 1 && store.load().await?.meta().created == *created)
    }

    /// Reads the secrets. Returns `None` if they have not been created.
    ///
    /// # Errors
    /// [`StoreError::Record`] if the object is corrupt, [`StoreError::Ceph`].
    pub async fn read(&self) -> Result<Option<Secrets>, StoreError> {
        let read = Read { xattrs: true, data: Some(SECRETS_BYTES_MAX + 1), ..Read::default() };
        let reply = match self.objects.read(SECRETS_OBJECT, read).await {
            Err(error) if error.is_not_found() => return Ok(None),
            reply => reply?,
        };
        let corrupt = |source| StoreError::Record { object: SECRETS_OBJECT.to_owned(), source };
        let secrets = Secrets::decode(&reply.data).map_err(corrupt)?;
        if reply.xattrs.get(SECRETS_VERSION_XATTR) != Some(&version_of(&secrets)) {
            let why = format!("xattr '{SECRETS_VERSION_XATTR}' is missing or does not agree with the data");
            return Err(corrupt(Corrupt::Undecodable { key: SECRETS_OBJECT.to_owned(), why }));
        }
        Ok(Some(secrets))
    }

    /// Reads the secrets, creating them with `challenge_key` if they do not exist. The key must be random.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_or_create(
        &self,
        challenge_key: [u8; CHALLENGE_KEY_BYTES],
    ) -> Result<Secrets, StoreError> {
        for _ in 0..ATTEMPTS {
            if let Some(secrets) = self.read().await? {
                return Ok(secrets);
            }
            let secrets = Secrets::new(challenge_key);
            match self.objects.write(SECRETS_OBJECT, Write { create: true, ..write_of(&secrets) }).await {
                Ok(()) => return Ok(secrets),
                Err(error) if error.is_exists() || error.is_unknown_outcome() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Unstable { object: SECRETS_OBJECT.to_owned(), attempts: ATTEMPTS })
    }

    /// Updates the secrets. Calls `step` on the current secrets and writes the result, retrying on conflict, then
    /// notifies the daemons. If `step` returns `None`, nothing is changed and no notify is sent. Missing secrets count as
    /// empty ones with `challenge_key`, which are never stored: after an interruption they would stand for lost ones.
    ///
    /// # Errors
    /// [`SecretsError::Refused`] if `step` rejects the change; [`SecretsError::Store`].
    pub async fn update<F>(
        &self,
        challenge_key: [u8; CHALLENGE_KEY_BYTES],
        mut step: F,
    ) -> Result<Option<NotifyReply>, SecretsError>
    where
        F: FnMut(&Secrets) -> Result<Option<Secrets>, SecretsChangeError>,
    {
        let (mut current, empty) = (self.read().await?, Secrets::new(challenge_key));
        for _ in 0..ATTEMPTS {
            let Some(next) = step(current.as_ref().unwrap_or(&empty))? else { return Ok(None) };
            let compare = Vec::from_iter(current.iter().map(|it| (SECRETS_VERSION_XATTR, version_of(it))));
            let write = Write { create: current.is_none(), compare, ..write_of(&next) };
            match self.objects.write(SECRETS_OBJECT, write).await {
                Ok(()) => return Ok(Some(self.notify().await)),
                // The secrets have changed. Either another writer changed them, or an earlier attempt of ours timed out
                // but was applied.
                Err(error) if error.is_compare_mismatch() || error.is_not_found() || error.is_exists() => {}
                Err(error) if !error.is_unknown_outcome() => return Err(StoreError::Ceph(error).into()),
                Err(error) => {
                    tracing::warn!(%error, "no response to a CHAP secrets update; checking whether it was applied")
                }
            }
            current = self.read().await?;
            if current.as_ref() == Some(&next) {
                return Ok(Some(self.notify().await));
            }
        }
        Err(StoreError::Unstable { object: SECRETS_OBJECT.to_owned(), attempts: ATTEMPTS }.into())
    }

    /// Notifies the daemons of a change. A daemon that misses the notify sees the change at its next poll.
    pub async fn notify(&self) -> NotifyReply {
        self.try_notify().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot notify the daemons of the new secrets; they will see them when they poll");
            NotifyReply::default()
        })
    }

    /// Like [`notify`](Self::notify), for a caller that relies on the acknowledgements. Needs only read access.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn try_notify(&self) -> Result<NotifyReply, StoreError> {
        Ok(self.objects.notify(SECRETS_OBJECT, Bytes::new(), NOTIFY_TIMEOUT).await?)
    }

    /// Reads the secrets if their stored version differs from `version`.
    async fn read_if_changed(&self, version: u64) -> Result<Option<Secrets>, StoreError> {
        let reply = self.objects.read(SECRETS_OBJECT, Read { xattrs: true, ..Read::default() }).await?;
        match reply.xattrs.get(SECRETS_VERSION_XATTR) {
            Some(found) if found.as_ref() == version.to_string().as_bytes() => Ok(None),
            _ => self.read().await,
        }
    }
}

fn version_of(secrets: &Secrets) -> Bytes {
    Bytes::from(secrets.version().to_string())
}

fn write_of(secrets: &Secrets) -> Write {
    Write {
        set_xattrs: vec![(SECRETS_VERSION_XATTR, version_of(secrets))],
        data: Some(Bytes::from(secrets.encode())),
        ..Write::default()
    }
}

/// A background task that watches the CHAP secrets for changes. Dropping this handle stops the task.
#[derive(Debug)]
pub struct SecretWatch {
    task: JoinHandle<()>,
    refresher: SecretRefresher,
}

/// Makes a [`SecretWatch`] read the secrets now.
#[derive(Debug, Clone)]
pub struct SecretRefresher {
    /// The number of the latest request.
    requested: watch::Sender<u64>,
    /// The number of the latest request that preceded a successful read.
    served: watch::Receiver<u64>,
    unread: watch::Receiver<Option<Unread>>,
}

/// The attempts to read the secrets since the last successful one.
#[derive(Debug, Clone)]
struct Unread {
    since: Instant,
    reason: SecretsFailure,
}

/// Why a [`SecretWatch`] cannot read the secrets. This is shown to readers of health, so it never quotes the object.
#[derive(Debug, Clone)]
pub enum SecretsFailure {
    /// The read is still in flight.
    NoAnswer,
    /// The object does not exist.
    Missing,
    /// The object cannot be decoded.
    Damaged,
    /// Any other error from RADOS.
    Ceph(String),
}

impl From<&StoreError> for SecretsFailure {
    fn from(error: &StoreError) -> Self {
        match error {
            StoreError::NoMap => Self::Missing,
            StoreError::Ceph(error) if error.is_not_found() => Self::Missing,
            StoreError::Ceph(error) => Self::Ceph(error.to_string()),
            _ => Self::Damaged,
        }
    }
}

impl SecretRefresher {
    /// Returns the reason if the attempts to read the secrets have failed or hung for at least `time`.
    pub fn failure(&self, time: Duration) -> Option<SecretsFailure> {
        self.unread.borrow().as_ref().filter(|it| it.since.elapsed() >= time).map(|it| it.reason.clone())
    }

    /// Completes when the watch has applied all secrets that were stored before this call. It never completes while
    /// they cannot be read, or after the watch has stopped.
    pub fn refresh(&self) -> impl Future<Output = ()> + use<> {
        let mut number = 0;
        self.requested.send_modify(|latest| {
            *latest += 1;
            number = *latest;
        });
        let mut served = self.served.clone();
        async move {
            if served.wait_for(|served| *served >= number).await.is_err() {
                std::future::pending().await
            }
        }
    }
}

impl Drop for SecretWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SecretWatch {
    /// Reads the secrets, creating them with `challenge_key` if necessary, and passes each version to `apply`. The
    /// first version is applied before this function returns. Later versions are applied before their notify is
    /// acknowledged.
    ///
    /// # Errors
    /// As [`SecretStore::read_or_create`], and any error from establishing the watch.
    pub async fn start(
        store: SecretStore,
        challenge_key: [u8; CHALLENGE_KEY_BYTES],
        apply: impl Fn(Secrets) + Send + 'static,
    ) -> Result<Self, StoreError> {
        store.read_or_create(challenge_key).await?;
        // Establish the watch before the final read, so that no later change is missed.
        let watch = store.objects.watch(SECRETS_OBJECT, WATCH_TIMEOUT).await?;
        let secrets = store.read_or_create(challenge_key).await?;
        let (version, challenge_key) = (secrets.version(), *secrets.challenge_key());
        apply(secrets);
        let (requests, requested) = watch::channel(0);
        let served = watch::Sender::new(0);
        let unread = watch::Sender::new(None);
        let refresher =
            SecretRefresher { requested: requests, served: served.subscribe(), unread: unread.subscribe() };
        let follower =
            Follower { store, version, challenge_key, watch: Some(watch), requested, served, unread, apply };
        Ok(Self { task: tokio::spawn(follower.run()), refresher })
    }

    /// Returns a handle that makes this watch read the secrets.
    pub fn refresher(&self) -> SecretRefresher {
        self.refresher.clone()
    }
}

struct Follower<F> {
    store: SecretStore,
    version: u64,
    /// Tells the object that was applied last from one that has replaced it.
    challenge_key: [u8; CHALLENGE_KEY_BYTES],
    watch: Option<Box<dyn ObjectWatch>>,
    requested: watch::Receiver<u64>,
    served: watch::Sender<u64>,
    unread: watch::Sender<Option<Unread>>,
    apply: F,
}

impl<F: Fn(Secrets) + Send> Follower<F> {
    async fn run(mut self) {
        let mut poll = tokio::time::interval_at(tokio::time::Instant::now() + POLL_INTERVAL, POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let retry = self.watch.is_none() || *self.served.borrow() < *self.requested.borrow();
            let event = tokio::select! {
                _ = poll.tick() => None,
                () = tokio::time::sleep(REWATCH_DELAY), if retry => None,
                Ok(()) = self.requested.changed() => None,
                event = next(&mut self.watch) => Some(event),
            };
            let acknowledge = match event {
                Some(ObjectEvent::Notify(_, acknowledge)) => Some(acknowledge),
                Some(ObjectEvent::Broken(error)) => {
                    self.on_watch_error(&error);
                    None
                }
                Some(ObjectEvent::Lost) => None,
                None => {
                    if let Some(error) = self.watch.as_ref().and_then(|watch| watch.check().err()) {
                        self.on_watch_error(&error);
                    }
                    None
                }
            };
            let request = *self.requested.borrow_and_update();
            let earlier = self.unread.borrow().clone();
            let since = earlier.as_ref().map_or_else(Instant::now, |it| it.since);
            self.unread.send_replace(earlier.or(Some(Unread { since, reason: SecretsFailure::NoAnswer })));
            let refreshed = self.refresh().await;
            self.unread
                .send_replace(refreshed.as_ref().err().map(|error| Unread { since, reason: error.into() }));
            match refreshed {
                // Leave the secrets' version out of the acknowledgement, so that the sender of the notify can tell that
                // this daemon still has the old secrets.
                Err(error) => {
                    tracing::warn!(%error, "cannot refresh the CHAP secrets; using the last version read")
                }
                Ok(()) => {
                    self.served.send_replace(request);
                    if let Some(acknowledge) = acknowledge {
                        acknowledge(self.version.to_string().as_bytes());
                    }
                }
            }
        }
    }

    fn on_watch_error(&mut self, error: &Error) {
        tracing::warn!(%error, "the watch on the CHAP secrets failed; re-establishing it");
        self.watch = None;
        // The object may have been lost and created again, so that its version has other secrets.
        self.version = 0;
    }

    /// Re-establishes the watch if necessary, then applies the secrets if they have changed.
    async fn refresh(&mut self) -> Result<(), StoreError> {
        if self.watch.is_none() {
            self.watch = Some(self.store.objects.watch(SECRETS_OBJECT, WATCH_TIMEOUT).await?);
        }
        if let Some(secrets) = self.store.read_if_changed(self.version).await? {
            if *secrets.challenge_key() != self.challenge_key && !self.store.may_replace(&secrets).await? {
                return Err(StoreError::NoMap);
            }
            (self.version, self.challenge_key) = (secrets.version(), *secrets.challenge_key());
            (self.apply)(secrets);
        }
        Ok(())
    }
}

/// Waits for the next watch event. Never completes if there is no watch.
async fn next(watch: &mut Option<Box<dyn ObjectWatch>>) -> ObjectEvent {
    match watch {
        Some(watch) => watch.next().await,
        None => std::future::pending().await,
    }
}
