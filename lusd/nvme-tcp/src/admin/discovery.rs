//! The discovery log: the subsystems that a host may use, at each portal of each daemon, and the log's own entry.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;

use lusd_nvme::DISCOVERY_NQN;
use lusd_nvme::log::{self, DiscoveryEntry};

use crate::access::Path;
use crate::service::NvmeService;

/// Maximum number of entries. Each takes 1 KiB of a page that is built for hosts that have not authenticated.
const ENTRIES_MAX: usize = 4096;
/// A port ID is the daemon's slot times this number, plus the portal's position among those of the daemon.
const PORT_IDS_PER_DAEMON: u16 = 100;
/// The port ID of a discovery portal that no subsystem's entry has.
const UNLISTED_PORT_ID: u16 = 0;

/// The discovery log of one controller.
#[derive(Default)]
pub(super) struct DiscoveryLog {
    /// The subsystem, address and port ID of each entry, and whether it requires TLS.
    entries: Vec<(Rc<str>, SocketAddr, u16, bool)>,
    generation: u64,
    /// True if the log has changed since the host was last told.
    pub(super) needs_notice: bool,
}

impl DiscoveryLog {
    pub(super) fn load(&mut self, generation: u64, path: &Path, service: &NvmeService) {
        let view = service.tasks.view();
        let (mut portals, mut counts) = (Vec::new(), HashMap::<u16, u16>::new());
        for portal in view.nvme_portals_for(path.portal.ip()) {
            let count = counts.entry(portal.group_tag).or_default();
            portals.push((
                portal.address,
                portal.group_tag.wrapping_mul(PORT_IDS_PER_DAEMON).wrapping_add(*count),
            ));
            *count += 1;
        }
        let (mut entries, mut hidden) = (Vec::new(), None);
        for (name, target) in
            view.targets.iter().filter(|(_, target)| target.subsystem.is_some() && target.admits(&path.host))
        {
            if let Err(rule) = target.check_source(&path.host, path.address) {
                hidden.get_or_insert((name, rule));
                continue;
            }
            let (name, room) = (Rc::<str>::from(name.as_str()), ENTRIES_MAX - entries.len());
            let allowed = portals.iter().filter(|(address, _)| target.admits_at(&path.host, address.ip()));
            let tls = target.tls_hosts.contains(&path.host);
            entries
                .extend(allowed.take(room).map(|(address, port_id)| (name.clone(), *address, *port_id, tls)));
        }
        // A host that discovers nothing never connects, so its discovery is the only sign of a wrong rule.
        if let Some((name, rule)) = hidden.filter(|_| entries.is_empty()) {
            Path { subsystem: name.clone(), ..path.clone() }.report(&rule.into(), service);
        }
        if entries != self.entries {
            *self = Self { entries, generation, needs_notice: true };
        }
    }

    /// Encodes the log for the controller at `portal`. Its own entry is the last, so that scripts which take the first
    /// one get a subsystem.
    pub(super) fn encode(&self, portal: SocketAddr) -> Vec<u8> {
        let listed = self.entries.iter().find(|(_, address, ..)| *address == portal);
        let port_id = listed.map_or(UNLISTED_PORT_ID, |(_, _, port_id, _)| *port_id);
        let own = DiscoveryEntry { subsystem: DISCOVERY_NQN, address: portal, port_id, requires_tls: false };
        let entries = self.entries.iter().map(|(subsystem, address, port_id, tls)| DiscoveryEntry {
            subsystem,
            address: *address,
            port_id: *port_id,
            requires_tls: *tls,
        });
        log::discovery(self.generation, &entries.chain([own]).collect::<Vec<_>>())
    }
}
