//! The fence proof: a test of whether an OSD's blocklist covers native connections, which Ceph does not promise.
//!
//! ```text
//!   shard ──a read for an OSD with unknown features──► Release ◄──verdict── proof task ──► probe
//!                                                                               └──► stored verdicts of all daemons
//! ```
//!
//! No read is native before the stored verdict has been read. No read waits for that or for a proof, and the proof has its
//! own task and connections.

mod probe;
mod release;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lusd_common::clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tracing::debug;

pub use self::release::Proof;
pub(crate) use self::release::{Obstacle, Release};
use crate::service::{Client, ObjectRead, Service};

/// Interval at which the stored verdicts are read again, because another daemon may have changed them.
const REFRESH: Duration = Duration::from_secs(60);
/// Time limit for reading or writing a stored verdict.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of feature sets. A cluster has one for each release of its OSDs.
const RELEASES_MAX: usize = 32;

/// The result of a conclusive proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the OSD refused the native reads of a blocklisted client.
    pub has_passed: bool,
    /// The observation, for the administrator.
    pub detail: String,
}

/// The object that a proof reads. It is taken from a host's read, so the daemon's caps cover it.
#[derive(Clone, Debug)]
pub struct Target {
    /// The pool's ID.
    pub pool: i64,
    /// The object's namespace.
    pub namespace: Vec<u8>,
    /// The object's name.
    pub name: Vec<u8>,
}

impl Target {
    fn of(read: &ObjectRead<'_>) -> Self {
        Self { pool: read.pool, namespace: read.namespace.to_vec(), name: read.name.to_vec() }
    }
}

/// The parts of a proof that need librados. Errors are texts for the administrator.
pub trait ProofBackend: Send + Sync {
    /// The throwaway client.
    type Client: TrialClient;

    /// Connects a librados client that nothing else uses.
    fn connect(&self) -> impl Future<Output = Result<Self::Client, String>> + Send;

    /// Reads the verdict that any daemon has stored for these feature bits. A failure takes precedence over a pass.
    fn load(&self, features: u64) -> impl Future<Output = Result<Option<Verdict>, String>> + Send;

    /// Stores a verdict. Only with `replaces` does it remove the opposite one.
    fn store(
        &self,
        features: u64,
        verdict: &Verdict,
        replaces: bool,
    ) -> impl Future<Output = Result<(), String>> + Send;
}

/// The throwaway client of one proof. A proof has no way to blocklist any other address.
pub trait TrialClient: Send + Sync {
    /// Returns the client's identity, made in the same way as that of a data client.
    fn identity(&self) -> Arc<Client>;

    /// Reads `target` through librados, which then has its own connection to the OSD. The object may be absent.
    fn read(&self, target: &Target) -> impl Future<Output = Result<(), String>> + Send;

    /// Blocklists this client in the same way as a fence does, but only for `expire`.
    fn blocklist(&self, expire: Duration) -> impl Future<Output = Result<(), String>> + Send;

    /// Asks the monitors whether this client is on the blocklist.
    fn is_blocklisted(&self) -> impl Future<Output = Result<bool, String>> + Send;
}

/// The proofs of one daemon.
#[derive(Default)]
pub(crate) struct Proofs {
    releases: Mutex<BTreeMap<u64, Arc<Release>>>,
    /// The calls of [`Service::prove`] that wait for the next round.
    requests: Mutex<Vec<oneshot::Sender<Vec<Proof>>>>,
    /// Starts a round of the proof task.
    wake: Arc<Notify>,
}

impl Proofs {
    /// Returns the release of the OSD to which `read` is the first read of a connection. Returns `None` instead of waiting
    /// for a lock, and for too many releases.
    pub(crate) fn release(&self, features: u64, read: &ObjectRead<'_>) -> Option<Arc<Release>> {
        let mut releases = self.releases.try_lock()?;
        if let Some(release) = releases.get(&features) {
            release.offer_target(read);
            return Some(release.clone());
        }
        if releases.len() >= RELEASES_MAX {
            return None;
        }
        let release = Arc::new(Release::new(features, Target::of(read), self.wake.clone()));
        releases.insert(features, release.clone());
        self.wake.notify_one();
        Some(release)
    }

    fn all(&self) -> Vec<Arc<Release>> {
        self.releases.lock().values().cloned().collect()
    }
}

impl Service {
    /// Repeats the proof for each set of feature bits that reads have met, also for those of known releases. A conclusive
    /// result replaces the stored one.
    pub async fn prove(&self) -> Vec<Proof> {
        let (sender, results) = oneshot::channel();
        {
            let mut requests = self.proofs.requests.lock();
            requests.retain(|request| !request.is_closed());
            requests.push(sender);
        }
        self.proofs.wake.notify_one();
        results.await.unwrap_or_default()
    }

    /// Returns the state of the proof for each set of feature bits that reads have met.
    pub(crate) fn proof_states(&self) -> Vec<Proof> {
        self.proofs.all().iter().map(|release| release.proof(self.paths())).collect()
    }

    /// Returns the reason why recent reads were not sent to some OSDs, if it still applies. A fault comes first.
    pub(crate) fn proof_obstacle(&self) -> Option<Obstacle> {
        let (paths, now) = (self.paths(), clock::now());
        self.proofs.all().iter().filter_map(|it| it.obstacle(paths, now)).max_by_key(|it| it.is_fault)
    }

    /// Runs the proofs that reads or the administrator ask for, one at a time. Never returns.
    pub(crate) async fn run_proofs(&self, backend: impl ProofBackend) {
        loop {
            tokio::select! {
                () = self.proofs.wake.notified() => {}
                () = tokio::time::sleep(REFRESH) => {}
            }
            let mut requests = std::mem::take(&mut *self.proofs.requests.lock());
            requests.retain(|request| !request.is_closed());
            let (is_requested, mut results) = (!requests.is_empty(), Vec::new());
            for release in self.proofs.all() {
                let loaded = synchronize(&backend, &release).await;
                if !is_requested && !release.is_due(self.paths()) {
                    continue;
                }
                let outcome = match loaded {
                    Ok(()) => probe::run(self, &backend, release.features, &release.target()).await,
                    Err(error) => Err(probe::Inconclusive { error, has_blocklisted: false }),
                };
                results.push(release.finish(outcome, is_requested, clock::now()));
                // After an error, the next round stores the verdict.
                let _ = synchronize(&backend, &release).await;
            }
            for request in requests {
                let _ = request.send(results.clone());
            }
        }
    }
}

/// Stores this daemon's verdict if it is new, and adopts the stored one.
async fn synchronize(backend: &impl ProofBackend, release: &Release) -> Result<(), String> {
    let exchange = async {
        if let Some((verdict, replaces)) = release.unstored() {
            backend.store(release.features, &verdict, replaces).await?;
        }
        backend.load(release.features).await
    };
    match timeout(STORE_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("timed out".to_owned())) {
        Ok(stored) => {
            release.adopt(stored);
            Ok(())
        }
        Err(error) => {
            debug!(%error, "cannot access the stored fence proofs");
            Err(format!("cannot access the stored proofs: {error}"))
        }
    }
}

#[cfg(test)]
mod tests;
