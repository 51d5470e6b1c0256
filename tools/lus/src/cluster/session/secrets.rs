//! Reads and changes the stored secrets, and tells the daemons about a change.

use std::time::{Duration, Instant};

use lus_map::secrets::{CHALLENGE_KEY_BYTES, SECRETS_NAMESPACE};
use lus_map::upgrade::is_older;
use lus_map::{LusMap, Secrets, SecretsChangeError};
use lus_map_store::{NotifyReply, SecretStore, SecretsError, StoreError};
use lusd_ceph::Errno;

use super::{Session, waiting};
use crate::access::auth::ACK_TIMEOUT;
use crate::cli::error::{Failure, Result};
use crate::cli::output::count;
use crate::cluster::revocations::{Note, Recorder, SecretsVersion};

/// From this version on, a daemon reads the secrets before it admits a new host.
const READS_SECRETS_FIRST: &str = "0.9";

/// How often a change of the secrets may lose to other writers.
const ATTEMPTS: u32 = 64;

fn challenge_key() -> Result<[u8; CHALLENGE_KEY_BYTES]> {
    let mut key = [0; CHALLENGE_KEY_BYTES];
    getrandom::fill(&mut key)
        .map_err(|error| Failure::new(Errno::EIO, format!("cannot generate random numbers: {error}")))?;
    Ok(key)
}

impl Session {
    /// Reads the CHAP secrets. Returns `None` if none have been stored yet.
    ///
    /// # Errors
    /// As [`require_secrets`](Self::require_secrets).
    pub(crate) async fn secrets(&self) -> Result<Option<Secrets>> {
        if let stored @ Some(_) = self.stored_secrets().await? {
            return Ok(stored);
        }
        self.require_secrets().await.map(|()| None)
    }

    /// Like [`secrets`](Self::secrets), but also returns `None` if they are lost.
    ///
    /// # Errors
    /// The secrets cannot be read. A permission error names the required caps.
    pub(crate) async fn stored_secrets(&self) -> Result<Option<Secrets>> {
        let read = self.secret_store().await?.read().await;
        read.map_err(|error| self.secrets_failure(error.into()))
    }

    /// Like [`stored_secrets`](Self::stored_secrets), but also returns `None` if this client lacks the caps.
    ///
    /// # Errors
    /// The secrets cannot be read for another reason.
    pub(crate) async fn secrets_if_permitted(&self) -> Result<Option<Secrets>> {
        match self.stored_secrets().await {
            Err(failure) if matches!(failure.errno, Errno::EPERM | Errno::EACCES) => Ok(None),
            read => read,
        }
    }

    /// Whether the pool has lost the secrets, but not the map.
    ///
    /// # Errors
    /// As [`stored_secrets`](Self::stored_secrets).
    pub(crate) async fn has_lost_secrets(&self) -> Result<bool> {
        // The map is read first, because the secrets are created before it expects them.
        let map = match waiting("the LUS map", self.store.latest()).await {
            Ok(map) => map,
            Err(StoreError::Ceph(error)) => return Err(error.into()),
            Err(_) => return Ok(false),
        };
        Ok(waiting("the LUS map", self.store.expects_secrets(&map)).await?
            && self.stored_secrets().await?.is_none())
    }

    /// Fails if the secrets are lost. Only they say which hosts must authenticate, so they must not count as empty.
    ///
    /// # Errors
    /// EIO with the remedies, or as [`stored_secrets`](Self::stored_secrets).
    async fn require_secrets(&self) -> Result<()> {
        if !self.has_lost_secrets().await? {
            return Ok(());
        }
        Err(Failure::new(
            Errno::EIO,
            "the CHAP secrets and NVMe keys are gone; to restore a backup: lus map restore FILE --confirm replace-map\n\
             without a backup, lock all hosts out until you have set or removed their secrets: lus init --reset-secrets",
        ))
    }

    /// Updates the CHAP secrets, and records those that go as withdrawn. Returns the number of watchers that did not acknowledge the update in time.
    ///
    /// # Errors
    /// `step` rejects the update, it cannot be recorded, or the secrets cannot be read or written.
    pub(crate) async fn change_secrets(
        &self,
        mut step: impl FnMut(&Secrets) -> std::result::Result<Option<Secrets>, SecretsChangeError>,
    ) -> Result<usize> {
        let mut recorder = Recorder::default();
        for _ in 0..ATTEMPTS {
            let stored = self.secrets().await?;
            let empty = Secrets::new(Default::default());
            let Some(next) = step(stored.as_ref().unwrap_or(&empty))? else { return Ok(0) };
            let map = self.load_or_create_map().await?;
            let Some(stored) = stored else {
                self.create_secrets().await?;
                continue;
            };
            let (note, mut is_outdated) = (Note::of_secrets(&map, &next), false);
            let (expected, is_late) = tokio::join!(
                waiting("the LUS map", self.store.expect_secrets()),
                recorder.write(self, &map, note)
            );
            expected?;
            if is_late? {
                continue;
            }
            // The note covers only the version that follows `stored`.
            let commit = |now: &Secrets| {
                is_outdated = SecretsVersion::of(now) != SecretsVersion::of(&stored);
                Ok((!is_outdated).then(|| next.clone()))
            };
            let missing = self.restore_secrets(commit).await?;
            if !is_outdated {
                return Ok(missing);
            }
        }
        Err(StoreError::Contended(ATTEMPTS).into())
    }

    /// Creates empty secrets, unless there are any.
    ///
    /// # Errors
    /// As [`stored_secrets`](Self::stored_secrets).
    pub(crate) async fn create_secrets(&self) -> Result<()> {
        let store = self.secret_store().await?;
        let created = waiting("the CHAP secrets", store.read_or_create(challenge_key()?)).await;
        created.map(drop).map_err(|error| self.secrets_failure(error.into()))
    }

    /// Like [`change_secrets`](Self::change_secrets), but lost secrets count as empty.
    ///
    /// # Errors
    /// As [`change_secrets`](Self::change_secrets).
    pub(crate) async fn restore_secrets(
        &self,
        mut step: impl FnMut(&Secrets) -> std::result::Result<Option<Secrets>, SecretsChangeError>,
    ) -> Result<usize> {
        let challenge_key = challenge_key()?;
        let store = self.secret_store().await?;
        let now = self.now();
        let step = |stored: &Secrets| Ok(step(stored)?.map(|next| next.recording_withdrawals(stored, now)));
        let updated = waiting("the CHAP secrets", store.update(challenge_key, step)).await;
        let Some(reply) = updated.map_err(|error| self.secrets_failure(error))? else { return Ok(0) };
        let missing = unacknowledged(&reply);
        self.record_confirmations(reply).await;
        Ok(missing)
    }

    /// Waits until the daemons have the secrets, if any of them would not read those before it admits a new host.
    ///
    /// # Errors
    /// As [`await_secrets_on_daemons`](Self::await_secrets_on_daemons).
    pub(crate) async fn await_secrets_on_old_daemons(&self, map: &LusMap) -> Result<()> {
        if map.daemons().any(|daemon| daemon.state.is_up() && is_older(&daemon.version, READS_SECRETS_FIRST))
        {
            self.await_secrets_on_daemons().await?;
        }
        Ok(())
    }

    /// Waits for the daemons that watch the secrets. One of version 0.8 or older would admit a new host without CHAP
    /// until it has them.
    ///
    /// # Errors
    /// EAGAIN after [`ACK_TIMEOUT`].
    pub(crate) async fn await_secrets_on_daemons(&self) -> Result<()> {
        let start = Instant::now();
        while let missing @ 1.. = self.notify_secrets().await? {
            if start.elapsed() >= ACK_TIMEOUT {
                let why = format!("{} did not acknowledge the new CHAP secrets", count(missing, "daemon"));
                return Err(Failure::new(Errno::EAGAIN, why));
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        Ok(())
    }

    /// Asks the daemons to read the stored secrets. Returns the number of watchers that did not acknowledge in time.
    ///
    /// # Errors
    /// The notify cannot be sent.
    async fn notify_secrets(&self) -> Result<usize> {
        let reply = waiting("the daemons", self.secret_store().await?.try_notify()).await;
        let reply = reply.map_err(|error| self.secrets_failure(error.into()))?;
        let missing = unacknowledged(&reply);
        // A daemon may have caught up with a change by this command.
        if self.unconfirmed_warning().is_some() {
            self.record_confirmations(reply).await;
        }
        Ok(missing)
    }

    /// Waits until the daemons have the secrets whose notify has got `reply`, and notes those that have not.
    pub(super) async fn record_confirmations(&self, reply: NotifyReply) {
        // The secrets are stored, so a map that is missing or unreadable must not fail the command.
        if let Ok(map) = waiting("the LUS map", self.store.latest()).await
            && let Ok(secrets) = self.secret_store().await
        {
            let given_up = self.unconfirmed.lock().given_up(&map);
            let confirmed = self.store.confirm_secrets(&map, &secrets, reply, &given_up);
            let daemons = waiting("the daemons", confirmed).await;
            self.unconfirmed.lock().record_secrets(daemons);
        }
    }

    pub(super) async fn secret_store(&self) -> Result<SecretStore> {
        Ok(SecretStore::open(&self.cluster.pool(&self.pool, Some(SECRETS_NAMESPACE)).await?))
    }

    /// Converts a secrets error into a failure, naming the required caps if permission was denied.
    fn secrets_failure(&self, error: SecretsError) -> Failure {
        let pool = &self.pool;
        match &error {
            SecretsError::Store(StoreError::Ceph(denied)) if denied.is_permission_denied() => Failure::new(
                denied.errno(),
                format!(
                    "this client may not use the CHAP secrets: osd 'allow rwx pool={pool} namespace={SECRETS_NAMESPACE}' \
                     is needed"
                ),
            ),
            _ => error.into(),
        }
    }
}

/// Counts the watchers that did not answer, or could not read the secrets.
fn unacknowledged(reply: &NotifyReply) -> usize {
    reply.missing + reply.acks.iter().filter(|version| version.is_empty()).count()
}
