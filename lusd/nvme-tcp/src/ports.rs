//! Keeps the NVMe/TCP ports open while a subsystem exists. A port that cannot be bound raises a health check and is
//! retried; the daemon and its other ports keep working.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, Epoch, HealthSubject};
use lusd_tcp::listener::Bound;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::service::NvmeService;

/// Interval between attempts to bind a port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The task that opens and closes the ports.
pub struct Ports {
    /// The front end that serves the connections.
    pub service: Arc<NvmeService>,
    /// The addresses for I/O controllers.
    pub portals: Vec<SocketAddr>,
    /// Further addresses, which the discovery log does not list.
    pub discovery: Vec<SocketAddr>,
    /// Receives the members of `portals` that are open.
    pub listening: watch::Sender<Vec<SocketAddr>>,
    /// The map epoch that the daemon has applied.
    pub applied: watch::Receiver<Epoch>,
    /// Becomes true when the daemon stops accepting connections.
    pub stop: watch::Receiver<bool>,
}

impl Ports {
    /// Runs until the daemon stops accepting connections.
    pub async fn run(mut self) {
        // Dropping an entry closes its port.
        let mut open = BTreeMap::<SocketAddr, JoinSet<()>>::new();
        while !*self.stop.borrow() {
            if self.service.tasks.view().has_subsystems() {
                for address in self.portals.iter().chain(&self.discovery) {
                    if !open.contains_key(address) {
                        open.extend(self.listen(*address).map(|accepting| (*address, accepting)));
                    }
                }
            } else {
                open.clear();
                self.service.tasks.block.health_checks.clear_except(Code::NvmePortal, |_| false);
            }
            let portals: Vec<_> =
                self.portals.iter().copied().filter(|portal| open.contains_key(portal)).collect();
            if *self.listening.borrow() != portals {
                self.listening.send_replace(portals);
            }
            tokio::select! {
                _ = self.stop.wait_for(|stop| *stop) => return,
                Ok(()) = self.applied.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    fn listen(&self, address: SocketAddr) -> Option<JoinSet<()>> {
        let health_checks = &self.service.tasks.block.health_checks;
        let about = HealthSubject::Named(address.to_string());
        match Bound::bind(&[address]).and_then(Bound::listen) {
            Ok(listeners) => {
                info!(%address, "NVMe/TCP port opened");
                health_checks.clear(Code::NvmePortal, &about);
                Some(listeners.spawn(self.service.clone(), &self.stop))
            }
            Err(error) => {
                let option = if self.portals.contains(&address) {
                    "lus_nvme_portals"
                } else {
                    "lus_nvme_discovery_port"
                };
                let text = format!("{error:#}; free the port, or change {option} and restart the daemon");
                if health_checks.raise(Code::NvmePortal, about, &text) {
                    warn!("{text}");
                }
                None
            }
        }
    }
}
