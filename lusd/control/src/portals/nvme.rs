//! Records this daemon's NVMe portals in the map, so that every daemon's discovery log lists them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::daemon;
use lus_map::{InstanceKey, LusMap};
use lus_map_store::MapStore;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{PortalFinder, SCAN_INTERVAL};

/// How long the portals of a daemon's previous run stay listed while this run has opened none.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

impl PortalFinder {
    /// Derives the finder for the NVMe sockets `listening` from the one for iSCSI. `lus_portal_announce` replaces the
    /// address, but not the port, of a socket that shares its address with iSCSI.
    fn for_nvme(&self, listening: &[SocketAddr]) -> Self {
        let announced = |socket: &SocketAddr| {
            let is_shared = self.listens.iter().any(|iscsi| iscsi.ip() == socket.ip());
            match is_shared && !self.configured.is_empty() {
                true => self.configured.iter().map(|it| SocketAddr::new(it.ip(), socket.port())).collect(),
                false => vec![*socket],
            }
        };
        Self {
            listens: listening.iter().flat_map(announced).collect(),
            configured: Vec::new(),
            ..self.clone()
        }
    }
}

/// Keeps this daemon's NVMe portals in the map up to date. `finder` is the one for iSCSI, and `listening` has the
/// addresses of the I/O ports.
pub async fn follow_nvme(
    finder: PortalFinder,
    store: MapStore,
    me: InstanceKey,
    mut maps: watch::Receiver<Arc<LusMap>>,
    mut listening: watch::Receiver<Vec<SocketAddr>>,
) {
    let mut map = maps.borrow().clone();
    let started = Instant::now();
    loop {
        // The address of a floating portal that was just removed may still be on the interface.
        let before = std::mem::replace(&mut map, maps.borrow().clone());
        let (sockets, has_subsystems) = (listening.borrow_and_update().clone(), map.has_subsystems());
        let portals = if has_subsystems && !sockets.is_empty() {
            finder.for_nvme(&sockets).scan(&[&before, &map]).portals
        } else {
            Vec::new()
        };
        // The portals of a daemon that is starting or stopping stay listed, because hosts may drop unlisted paths.
        let is_starting = has_subsystems && sockets.is_empty() && started.elapsed() < STARTUP_GRACE;
        let own = map.instance(&me.id, me.up_from).filter(|own| own.state.is_up());
        if !is_starting && own.is_some_and(|own| own.nvme_portals != portals) {
            let key = (&me.id, me.up_from);
            match store.update(|map, origin| daemon::announce_nvme(map, origin, key, &portals)).await {
                Ok(updated) => info!("{}", updated.message),
                Err(error) => warn!(%error, "cannot update this daemon's NVMe portals in the map"),
            }
        }
        tokio::select! {
            biased;
            Ok(()) = listening.changed() => {}
            true = async { maps.wait_for(|map| map.has_subsystems() != has_subsystems).await.is_ok() } => {}
            () = tokio::time::sleep(SCAN_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::portals::tests::{addresses, finder};

    #[test]
    fn announced_address_replaces_only_an_address_that_nvme_shares_with_iscsi() {
        let mut iscsi = finder(&["0.0.0.0:3260"]);
        let listening: [SocketAddr; 2] = ["0.0.0.0:4420", "10.1.0.1:4421"].map(|it| it.parse().unwrap());
        let found = |iscsi: &PortalFinder| {
            format!("{:?}", iscsi.for_nvme(&listening).choose(&addresses(&[("eth0", "10.0.0.1")])).portals)
        };
        assert_eq!(found(&iscsi), "[10.0.0.1:4420, 10.1.0.1:4421]");
        iscsi.configured = vec!["203.0.113.7:13260".parse().unwrap()];
        assert_eq!(found(&iscsi), "[203.0.113.7:4420, 10.1.0.1:4421]");
    }
}
