//! The parts of a running daemon that the admin socket and the metrics read.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use lus_map::{Epoch, InstanceKey, LusMap};
use lusd_control::map::reconcile::{Counts, LuStatus};
use tokio::sync::{mpsc, oneshot, watch};

use crate::config::Config;
use crate::data_path::DataPath;

/// Handles to the state of a running daemon, used by the admin socket and the metrics endpoint.
pub struct DaemonState {
    /// The full configuration, including options from the monitors.
    pub config: Config,
    /// Identifies this daemon and its current run.
    pub key: InstanceKey,
    /// The data path, which holds the sessions and the I/O statistics.
    pub service: DataPath,
    /// The latest LUS map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// The latest epoch of the LUS map that this daemon has applied.
    pub epoch: watch::Receiver<Epoch>,
    /// Number of LUs that the LUS map assigns to this daemon, by state.
    pub counts: watch::Receiver<Counts>,
    /// The term number while this daemon is the leader of the LUS daemons, otherwise `None`.
    pub leads: watch::Receiver<Option<u64>>,
    /// Channel for requesting the status of this daemon's LUs from the task that applies map changes (the reconciler).
    pub units: mpsc::Sender<oneshot::Sender<Vec<LuStatus>>>,
    /// Number of RADOS clients that this daemon has fenced.
    pub fences: Arc<AtomicU64>,
    /// The state of native reads.
    pub native: Arc<lusd_native::Service>,
    /// The limit on large writes.
    pub large_writes: Arc<lusd_rbd::LargeWrites>,
}
