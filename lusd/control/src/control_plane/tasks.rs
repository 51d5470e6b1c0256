//! The background tasks of the control plane, grouped by the step of the shutdown that stops them.

use std::future::Future;
use std::sync::Arc;

use tokio::task::JoinHandle;

use crate::rados::Rados;

/// The role of a background task, which determines when it is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// A task that keeps the daemon's portals up to date in the map. It stops when the daemon stops accepting
    /// connections, or the daemon instance ends.
    Announcer,
    /// The task that holds floating portals. It stops once the sessions are closed, or the daemon instance ends.
    PortalAgent,
    /// The task that isolates a partitioned daemon. It stops before a shutdown hands the LUs over, which it could undo.
    SelfIsolation,
    /// Reports status to Ceph. Stops when a clean shutdown stops accepting connections.
    Reporter,
    /// A task that follows the blocklist or the OSD map, or runs schedules. It stops once all LUs are released.
    Monitor,
    /// A task that follows the daemon's access to the map and the secrets. It stops once all LUs are released, or the
    /// instance ends.
    AccessMonitor,
    /// The watchdog. Stops once all LUs are released, or the instance ends.
    Watchdog,
    /// A task that writes to the map: leader election, or the recording of host logins. It stops just before the daemon
    /// records its clean shutdown, or when a restore ends the instance.
    MapWriter,
}

/// The running background tasks. Dropping this detaches them.
pub(super) struct BackgroundTasks {
    rados: Arc<dyn Rados>,
    running: Vec<(TaskKind, JoinHandle<()>)>,
}

impl BackgroundTasks {
    pub(super) fn new(rados: Arc<dyn Rados>) -> Self {
        Self { rados, running: Vec::new() }
    }

    pub(super) fn spawn(&mut self, kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) {
        self.running.push((kind, self.rados.spawn(Box::pin(task))));
    }

    /// Aborts the tasks of the given kinds, without waiting for them.
    pub(super) fn abort(&self, kinds: &[TaskKind]) {
        self.running.iter().filter(|(kind, _)| kinds.contains(kind)).for_each(|(_, task)| task.abort());
    }

    /// Aborts the tasks of the given kinds, and waits until they have dropped their state.
    pub(super) async fn stop(&mut self, kinds: &[TaskKind]) {
        self.abort(kinds);
        let aborted: Vec<_> = self.running.extract_if(.., |(kind, _)| kinds.contains(kind)).collect();
        for (_, task) in aborted {
            let _ = task.await;
        }
    }
}
