//! Tells a thread that hangs from one that is only slow.
//!
//! The watchdog finds a component stuck within seconds, because a needless failover costs little. A restart and a
//! suspension cost more, so they need a thread that stays without a response while nothing else explains that. No ping
//! of this module involves Ceph's daemons, and time counts only while the process runs and has a CPU.

use std::sync::Arc;
use std::time::Duration;

use lus_map::crash::Evidence;
use lus_map_store::Boxed;
use lusd_block::shard::Pinger;
use tokio::time::{Instant, timeout};

use super::tracker::{Component, GAP, PING_INTERVAL};
use crate::rados::Rados;
use crate::rados::clients::{DataClient, DataClients};

/// The known state of the thread of a stuck component.
#[derive(Clone, Debug, Default)]
pub(super) enum ThreadState {
    /// No component is stuck, or its thread has responded.
    #[default]
    Responsive,
    /// The thread of this component has a ping to answer.
    Observed(Component),
    /// The thread hangs. There is no evidence if it works for no LU.
    Hung(Option<Evidence>),
}

/// The threads that the watchdog pings: the shards, and the callback threads of the RADOS clients.
#[derive(Clone)]
pub struct Threads {
    /// Handles for pinging the I/O threads (shards).
    pub pingers: Vec<Pinger>,
    /// The RADOS client for the map and the LUs' ownership records.
    pub control: DataClient,
    /// The RADOS clients for image I/O.
    pub clients: Arc<DataClients>,
    /// The pool that holds the LUS map.
    pub pool: String,
}

impl Threads {
    /// Returns a future that completes once the thread of `who` has run, or `None` if `who` has no thread.
    pub(super) fn ping(&self, who: &Component) -> Option<Boxed<'static, ()>> {
        match who {
            Component::Shard(index) => Some(Box::pin(self.pingers.get(*index)?.clone().ping())),
            Component::Data(addr) => {
                let client = self.clients.watched().into_iter().find(|client| client.addr() == addr)?;
                Some(client.ping_callbacks(&self.pool))
            }
            Component::Control => Some(self.control.ping_callbacks(&self.pool)),
            Component::Monitors => None,
        }
    }

    /// Waits until each thread that works for LUs has run.
    pub(crate) async fn until_responsive(&self) {
        for pinger in &self.pingers {
            pinger.clone().ping().await;
        }
        for client in self.clients.watched() {
            // A hung client may be replaced, and then never responds.
            let (who, mut ping) = (Component::Data(client.addr().clone()), client.ping_callbacks(&self.pool));
            while timeout(PING_INTERVAL, &mut ping).await.is_err() && self.exists(&who) {}
        }
    }

    /// Returns false if `who` is a data client that has been replaced.
    fn exists(&self, who: &Component) -> bool {
        let Component::Data(addr) = who else { return true };
        self.clients.watched().iter().any(|client| client.addr() == addr)
    }
}

/// Returns true if `ping` stays unanswered for `time`, not counting waits for a CPU. A pause of the process starts the
/// time again.
pub(super) async fn stays_unanswered(
    mut ping: Boxed<'static, ()>,
    time: Duration,
    rados: &dyn Rados,
) -> bool {
    let (mut left, mut earlier_waits) = (time, rados.cpu_waits());
    while !left.is_zero() {
        let begun = Instant::now();
        if timeout(PING_INTERVAL, &mut ping).await.is_ok() {
            return false;
        }
        let waits = rados.cpu_waits();
        left = match begun.elapsed() {
            elapsed if elapsed > GAP => time,
            elapsed => left.saturating_sub(elapsed.saturating_sub(waits.longest_since(&earlier_waits))),
        };
        earlier_waits = waits;
    }
    true
}
