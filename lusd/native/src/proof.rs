//! The fence proof: a test of whether an OSD's blocklist covers native connections, which Ceph does not promise.
//!
//! ```text
//!   the daemon's start, or a shard's first read for an OSD process ──► lookup of its version ──► Release
//!   Release ──no verdict, a day old, or an OSD has restarted──► proof task ──► probe
//! ```
//!
//! Nothing is stored, so each daemon trusts only its own proofs. No read waits for a lookup or a proof, and the proof has
//! its own client and connections.

mod probe;
mod release;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lusd_common::clock;
use lusd_rados::address::EntityAddress;
use lusd_rados::pg::OsdId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

pub use self::release::Proof;
pub(crate) use self::release::{Obstacle, Release};
use crate::counters::Reason;
use crate::hooks;
use crate::service::{Client, ObjectRead, Service};

/// Delay after a failed lookup.
const LOOKUP_RETRY: Duration = Duration::from_secs(5);

/// The result of a conclusive proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the OSD refused the native reads of a blocklisted client.
    pub has_passed: bool,
    /// The observation, for the administrator.
    pub detail: String,
}

/// The object that a proof reads. It is the map's object or that of a host's read, so the daemon's caps cover it.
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

    /// Returns the object for the proof at the daemon's start.
    fn first_target(&self) -> impl Future<Output = Result<Target, String>> + Send;

    /// Asks the monitors for the version that an OSD has reported at its last start.
    fn version(&self, osd: OsdId) -> impl Future<Output = Result<String, String>> + Send;
}

/// The throwaway client of one proof. A proof has no way to blocklist any other address.
pub trait TrialClient: Send + Sync {
    /// Returns the client's identity, made in the same way as that of a data client.
    fn identity(&self) -> Arc<Client>;

    /// Like [`ProofBackend::version`]. A call that hangs then delays nothing but this client.
    fn version(&self, osd: OsdId) -> impl Future<Output = Result<String, String>> + Send;

    /// Reads `target` through librados, which then has its own connection to the OSD. The object may be absent.
    fn read(&self, target: &Target) -> impl Future<Output = Result<(), String>> + Send;

    /// Blocklists this client in the same way as a fence does, but only for `expire`.
    fn blocklist(&self, expire: Duration) -> impl Future<Output = Result<(), String>> + Send;

    /// Asks the monitors whether this client is on the blocklist.
    fn is_blocklisted(&self) -> impl Future<Output = Result<bool, String>> + Send;
}

/// The newest process of one OSD that this daemon has met.
struct Osd {
    /// Changes with each start of the OSD.
    address: EntityAddress,
    /// An object on the OSD, until its version is known.
    unidentified: Option<Target>,
    has_lookup_failed: bool,
    /// While the process is unidentified, the release of its predecessor.
    release: Option<Arc<Release>>,
}

/// The proofs of one daemon.
#[derive(Default)]
pub(crate) struct Proofs {
    osds: Mutex<BTreeMap<OsdId, Osd>>,
    /// The calls of [`Service::prove`] that wait for the next round.
    requests: Mutex<Vec<oneshot::Sender<Vec<Proof>>>>,
    wake_lookups: Notify,
    wake_proofs: Arc<Notify>,
}

impl Proofs {
    /// Returns the release of the OSD to which `read` is the first read of a connection. Never waits for a lock.
    pub(crate) fn release(
        &self,
        id: OsdId,
        address: EntityAddress,
        read: &ObjectRead<'_>,
    ) -> Result<Arc<Release>, Reason> {
        let mut osds = self.osds.try_lock().ok_or(Reason::NotConnected)?;
        match self.meet(&mut osds, id, address, || Target::of(read)) {
            Osd { unidentified: None, release: Some(release), .. } => {
                release.offer_target(read);
                Ok(release.clone())
            }
            Osd { has_lookup_failed: true, .. } => Err(Reason::OsdUnreachable),
            _ => Err(Reason::NotConnected),
        }
    }

    /// Returns the entry of an OSD process, and has a new one looked up.
    fn meet<'a>(
        &self,
        osds: &'a mut BTreeMap<OsdId, Osd>,
        id: OsdId,
        address: EntityAddress,
        target: impl FnOnce() -> Target,
    ) -> &'a Osd {
        if osds.get(&id).is_none_or(|osd| osd.address != address) {
            let release = osds.remove(&id).and_then(|former| former.release);
            osds.insert(id, Osd { address, unidentified: Some(target()), has_lookup_failed: false, release });
            self.wake_lookups.notify_one();
        }
        &osds[&id]
    }

    /// Records the version of an OSD process, or with `None` that its lookup has failed.
    fn identify(&self, id: OsdId, address: EntityAddress, version: Option<String>) {
        let mut osds = self.osds.lock();
        let mut releases = osds.values().filter_map(|osd| osd.release.as_ref());
        let known = releases.find(|release| Some(&release.version) == version.as_ref()).cloned();
        let Some(osd) = osds.get_mut(&id).filter(|osd| osd.address == address) else { return };
        osd.has_lookup_failed = version.is_none();
        let Some(version) = version else { return };
        let Some(target) = osd.unidentified.take() else { return };
        let release = known.inspect(|release| {
            if osd.release.is_some() {
                release.note_restart();
            }
        });
        osd.release =
            Some(release.unwrap_or_else(|| Release::new(version, target, self.wake_proofs.clone())));
    }
}

impl Service {
    /// Repeats the proof for each version of the OSDs that this daemon has met.
    pub async fn prove(&self) -> Vec<Proof> {
        let (sender, results) = oneshot::channel();
        {
            let mut requests = self.proofs.requests.lock();
            requests.retain(|request| !request.is_closed());
            requests.push(sender);
        }
        self.proofs.wake_proofs.notify_one();
        results.await.unwrap_or_default()
    }

    /// Returns the releases of the OSDs that this daemon has met, without those that are known to have stopped.
    fn releases(&self) -> Vec<Arc<Release>> {
        let (view, osds) = (self.view.borrow().clone(), self.proofs.osds.lock());
        let running = osds.iter().filter(|(id, osd)| {
            view.as_ref().is_none_or(|view| view.map.osd_address(**id) == Some(osd.address))
        });
        let releases = running.filter_map(|(_, osd)| osd.release.as_ref());
        BTreeMap::from_iter(releases.map(|it| (&it.version, it))).into_values().cloned().collect()
    }

    /// Returns the state of the proof for each version of the OSDs that this daemon has met.
    pub(crate) fn proof_states(&self) -> Vec<Proof> {
        self.releases().iter().map(|release| release.proof()).collect()
    }

    /// Returns the reason why some OSDs get no native reads. A fault comes first.
    pub(crate) fn proof_obstacle(&self) -> Option<Obstacle> {
        self.releases().iter().filter_map(|it| it.obstacle(clock::now())).max_by_key(|it| it.is_fault)
    }

    /// Looks up OSDs and runs proofs. Never returns.
    pub(crate) async fn run_proofs(&self, backend: impl ProofBackend) {
        tokio::join!(self.meet_first_osd(&backend), self.look_up(&backend), self.prove_when_due(&backend));
    }

    /// Starts the first proof without a host's read, which would often be the first after a failover. If that fails, reads
    /// start the proof.
    async fn meet_first_osd(&self, backend: &impl ProofBackend) -> Option<()> {
        let view = self.view.subscribe().wait_for(Option::is_some).await.ok()?.clone()?;
        let target = backend.first_target().await.ok()?;
        let id = self.primary_of(target.pool, &target.namespace, &target.name)?;
        self.proofs.meet(&mut self.proofs.osds.lock(), id, view.map.osd_address(id)?, || target);
        Some(())
    }

    /// Asks for the versions of new OSD processes. A lookup has no timeout, so at most one waits for the monitors.
    async fn look_up(&self, backend: &impl ProofBackend) {
        loop {
            let new = Vec::from_iter(
                self.proofs
                    .osds
                    .lock()
                    .iter()
                    .filter(|(_, it)| it.unidentified.is_some())
                    .map(|(id, it)| (*id, it.address)),
            );
            let mut has_failed = false;
            for (id, address) in new {
                let version =
                    backend.version(id).await.map(|it| hooks::version(id, it)).inspect_err(|error| {
                        self.diagnostics.lock().last_osd_error =
                            Some(format!("osd.{id}: cannot look up its version: {error}"));
                    });
                has_failed |= version.is_err();
                self.proofs.identify(id, address, version.ok());
            }
            tokio::select! {
                () = self.proofs.wake_lookups.notified() => {}
                () = tokio::time::sleep(LOOKUP_RETRY), if has_failed => {}
            }
        }
    }

    /// Runs the proofs that are due or that the administrator asks for, one at a time.
    async fn prove_when_due(&self, backend: &impl ProofBackend) {
        loop {
            self.proofs.wake_proofs.notified().await;
            let mut requests = std::mem::take(&mut *self.proofs.requests.lock());
            requests.retain(|request| !request.is_closed());
            let mut results = Vec::new();
            for release in self.releases() {
                if let Some(target) = release.begin(!requests.is_empty()) {
                    results.push(
                        release.finish(probe::run(self, backend, &release, &target).await, clock::now()),
                    );
                }
            }
            for request in requests {
                let _ = request.send(results.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
