//! The state that the queues of one controller share across shards. Reads and writes only load one atomic of it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use lus_map::LuId;
use lusd_common::clock;
use lusd_common::observed::Observed;
use lusd_nvme::reservation::Notifications;
use lusd_nvme::{Features, Notice};
use lusd_tasks::controller::queue_isid;
use lusd_tasks::registry::{ConnectionHandle, Nexus, Stop};
use parking_lot::Mutex;

use crate::access::{Path, Refusal};

/// How long a closing queue waits for the others to give up their writes. Cancelling a command at a dead owner takes 4 s.
/// A longer wait means a stalled shard, whose LUs accept no I/O anyway.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(6);

/// An Abort command on its way from the admin queue to an I/O queue.
#[derive(Clone, Copy)]
pub(crate) struct AbortRequest {
    /// The identifier of the Abort command itself.
    pub(crate) admin_cid: u16,
    pub(crate) queue_id: u16,
    pub(crate) cid: u16,
}

/// The event after which a host repeats a command, judged by the notices that it has enabled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The host follows ANA, like Linux and SPDK.
    AfterPathError,
    /// The host handles other notices only, like FreeBSD, which passes a path error to the application.
    AfterReconnect,
    /// The host handles no notices, and may not reconnect either.
    Unknown,
}

/// One association of a host with a subsystem. A controller that has ended never serves again.
pub(crate) struct Controller {
    pub(crate) id: u16,
    /// The path of the admin queue.
    pub(crate) path: Path,
    pub(crate) admin: Arc<ConnectionHandle>,
    /// The task layer's side of the controller: its pings, and its right to write.
    pub(crate) writes: Arc<lusd_tasks::controller::Controller>,
    /// The identifier in the session registry. Set once the admin queue is authenticated.
    pub(crate) session_id: OnceLock<u16>,
    /// True for the oldest of the host's controllers of this subsystem at this daemon.
    pub(crate) is_preferred: AtomicBool,
    /// Filled by the I/O queues, and read through the admin queue.
    pub(crate) reservation_notices: Mutex<Notifications>,
    /// Increases when the I/O queues must look for aborts and reload their namespaces and the features.
    version: AtomicU64,
    end_reason: OnceLock<String>,
    /// The number of I/O queues that may still have writes which are not orphans.
    active_queues: Observed<usize>,
    state: Mutex<State>,
}

struct State {
    queues_granted: u16,
    retry: Retry,
    queues: BTreeMap<u16, Arc<ConnectionHandle>>,
    kept_alive: Instant,
    /// The LU that the host may associate with each namespace ID.
    namespaces: BTreeMap<u32, LuId>,
    /// The last LU of each namespace ID that has been released.
    released: BTreeMap<u32, LuId>,
    /// How often each namespace ID has passed to another LU.
    reuses: BTreeMap<u32, u64>,
    /// The size of the admin queue bounds both lists of aborts.
    aborts: Vec<AbortRequest>,
    finished_aborts: Vec<(u16, bool)>,
}

impl Controller {
    pub(crate) fn new(id: u16, path: Path, admin: &Arc<ConnectionHandle>) -> Arc<Self> {
        Arc::new(Self {
            id,
            writes: lusd_tasks::controller::Controller::new(path.host_id, admin.notify.clone()),
            path,
            admin: admin.clone(),
            session_id: OnceLock::new(),
            is_preferred: AtomicBool::new(false),
            reservation_notices: Mutex::default(),
            version: AtomicU64::new(0),
            end_reason: OnceLock::new(),
            active_queues: Observed::default(),
            state: Mutex::new(State {
                queues_granted: 0,
                retry: Retry::Unknown,
                queues: BTreeMap::new(),
                kept_alive: clock::now(),
                namespaces: BTreeMap::new(),
                released: BTreeMap::new(),
                reuses: BTreeMap::new(),
                aborts: Vec::new(),
                finished_aborts: Vec::new(),
            }),
        })
    }

    /// Returns the instance that serves after a reset. The host keeps its ID, its admin queue and its namespaces.
    pub(crate) fn successor(&self) -> Arc<Self> {
        let successor = Self::new(self.id, self.path.clone(), &self.admin);
        if let Some(session_id) = self.session_id.get() {
            successor.session_id.get_or_init(|| *session_id);
        }
        successor.state.lock().namespaces.clone_from(&self.state.lock().namespaces);
        successor.state.lock().released.clone_from(&self.state.lock().released);
        successor
    }

    /// Returns the controller's key in the session registry, where its queues are the connections of one session.
    pub(crate) fn nexus(&self) -> Nexus {
        let (initiator, target) = (self.path.host.clone(), Some(self.path.subsystem.clone()));
        Nexus { initiator, isid: queue_isid(self.id, 0), target, via: None, floating: None }
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    /// Publishes the features that concern I/O queues.
    pub(crate) fn apply_features(&self, features: &Features) {
        let mut state = self.state.lock();
        state.queues_granted = features.io_queues;
        state.retry = if features.allows(Notice::AnaChange) {
            Retry::AfterPathError
        } else if features.allows(Notice::NamespaceChanged) {
            Retry::AfterReconnect
        } else {
            Retry::Unknown
        };
        self.version.fetch_add(1, SeqCst);
    }

    pub(crate) fn retry(&self) -> Retry {
        self.state.lock().retry
    }

    pub(crate) fn queue(&self, queue_id: u16) -> Option<Arc<ConnectionHandle>> {
        self.state.lock().queues.get(&queue_id).cloned()
    }

    pub(crate) fn queue_count(&self) -> usize {
        self.state.lock().queues.len()
    }

    /// Adds an authenticated I/O queue, which must call [`Controller::queue_quiesced`] when it ends.
    pub(crate) fn add_queue(&self, queue_id: u16, handle: &Arc<ConnectionHandle>) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        if self.end_reason().is_some() {
            return Err(Refusal::Unavailable);
        }
        if queue_id > state.queues_granted || state.queues.contains_key(&queue_id) {
            return Err(Refusal::QueueId);
        }
        state.queues.insert(queue_id, handle.clone());
        // Linux 6.1 sends its first Keep Alive only after it has connected all queues.
        state.kept_alive = clock::now();
        self.active_queues.update(|count| *count += 1);
        Ok(())
    }

    /// Frees the ID of an idle queue that its host has closed.
    pub(crate) fn remove_queue(&self, queue_id: u16) {
        self.state.lock().queues.remove(&queue_id);
        for request in self.take_aborts(queue_id) {
            self.finish_abort(request, false);
        }
    }

    /// Turns a unit attention about reservations into a notice. The admin queue finds other changes by comparing views.
    pub(crate) fn note_attention(&self, nsid: u32, asc: u8, ascq: u8) {
        self.reservation_notices.lock().record(nsid, asc, ascq);
        self.admin.notify.notify_one();
    }

    pub(crate) fn keep_alive(&self, now: Instant) {
        self.state.lock().kept_alive = now;
    }

    pub(crate) fn kept_alive(&self) -> Instant {
        self.state.lock().kept_alive
    }

    /// Associates `nsid` with `lu`. Returns false if the host may still take that ID for another LU.
    pub(crate) fn bind_namespace(&self, nsid: u32, lu: LuId) -> bool {
        let mut state = self.state.lock();
        if state.released.remove(&nsid).is_some_and(|former| former != lu) {
            *state.reuses.entry(nsid).or_default() += 1;
        }
        *state.namespaces.entry(nsid).or_insert(lu) == lu
    }

    /// Returns how often each namespace ID has passed to another LU.
    pub(crate) fn namespace_reuses(&self) -> BTreeMap<u32, u64> {
        self.state.lock().reuses.clone()
    }

    pub(crate) fn bound_namespaces(&self) -> Vec<u32> {
        self.state.lock().namespaces.keys().copied().collect()
    }

    /// Frees a namespace ID for another LU, because the host has removed its namespace.
    pub(crate) fn release_namespace(&self, nsid: u32) {
        let mut state = self.state.lock();
        if let Some(lu) = state.namespaces.remove(&nsid) {
            state.released.insert(nsid, lu);
        }
        self.version.fetch_add(1, SeqCst);
    }

    /// Passes an Abort to its I/O queue. Returns false if there is no such queue.
    pub(crate) fn request_abort(&self, request: AbortRequest) -> bool {
        let mut state = self.state.lock();
        let Some(queue) = state.queues.get(&request.queue_id).cloned() else { return false };
        state.aborts.push(request);
        self.version.fetch_add(1, SeqCst);
        queue.notify.notify_one();
        true
    }

    pub(crate) fn take_aborts(&self, queue_id: u16) -> Vec<AbortRequest> {
        self.state.lock().aborts.extract_if(.., |request| request.queue_id == queue_id).collect()
    }

    pub(crate) fn finish_abort(&self, request: AbortRequest, aborted: bool) {
        self.state.lock().finished_aborts.push((request.admin_cid, aborted));
        self.admin.notify.notify_one();
    }

    /// Returns the identifier of each finished Abort, and whether it has aborted its command.
    pub(crate) fn take_finished_aborts(&self) -> Vec<(u16, bool)> {
        std::mem::take(&mut self.state.lock().finished_aborts)
    }

    /// Ends the controller: no write starts any more, and all I/O queues are told to `stop`. Returns true for the first
    /// call, whose reason is kept.
    pub(crate) fn end(&self, reason: String, stop: Stop) -> bool {
        self.writes.end();
        let state = self.state.lock();
        let is_first = self.end_reason.set(reason).is_ok();
        state.queues.values().for_each(|queue| queue.request_stop(stop));
        self.admin.notify.notify_one();
        is_first
    }

    pub(crate) fn end_reason(&self) -> Option<&str> {
        self.end_reason.get().map(String::as_str)
    }

    /// Records that the remaining writes of an I/O queue are orphans at their owners.
    pub(crate) fn queue_quiesced(&self) {
        self.active_queues.update(|count| *count -= 1);
    }

    /// Waits until the remaining writes of all queues are orphans. The host must not learn of the controller's end
    /// earlier, because it repeats those writes on another path at once.
    pub(crate) async fn quiesced(&self) {
        let _ = tokio::time::timeout(QUIESCE_TIMEOUT, self.active_queues.wait_for(|count| count == 0)).await;
    }
}
