//! The discovery log: the subsystems that a host may use, at each portal of each daemon, and the log's own entry.
//!
//! nvme-stas disconnects each path that leaves the log, which deletes the host's disks. A controller therefore keeps the
//! entries that it has listed for the grace period after the host has lost its access to them.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use lusd_nvme::DISCOVERY_NQN;
use lusd_nvme::log::{self, DiscoveryEntry};

use crate::access::Path;
use crate::access::grace::GRACE_PERIOD;
use crate::service::NvmeService;

/// Maximum number of entries. Each takes 1 KiB of a page that is built for hosts that have not authenticated.
const ENTRIES_MAX: usize = 4096;
/// A port ID is the daemon's slot times this number, plus the portal's position among those of the daemon.
const PORT_IDS_PER_DAEMON: u16 = 100;
/// The port ID of a discovery portal that no subsystem's entry has.
const UNLISTED_PORT_ID: u16 = 0;

#[derive(Clone, PartialEq)]
struct Entry {
    subsystem: Rc<str>,
    address: SocketAddr,
    port_id: u16,
    requires_tls: bool,
}

impl Entry {
    fn key(&self) -> (Rc<str>, SocketAddr) {
        (self.subsystem.clone(), self.address)
    }
}

/// The discovery log of one controller.
#[derive(Default)]
pub(super) struct DiscoveryLog {
    entries: Vec<Entry>,
    /// The end of the grace period of each entry that the host may no longer use.
    revoked: HashMap<(Rc<str>, SocketAddr), Instant>,
    generation: u64,
    /// True if the log has changed since the host was last told.
    pub(super) needs_notice: bool,
}

impl DiscoveryLog {
    pub(super) fn load(&mut self, generation: u64, path: &Path, service: &NvmeService, now: Instant) {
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
            let requires_tls = target.tls_hosts.contains(&path.host);
            entries.extend(allowed.take(room).map(|&(address, port_id)| Entry {
                subsystem: name.clone(),
                address,
                port_id,
                requires_tls,
            }));
        }
        // A host that discovers nothing never connects, so its discovery is the only sign of a wrong rule.
        if let Some((name, rule)) = hidden.filter(|_| entries.is_empty()) {
            Path { subsystem: name.clone(), ..path.clone() }.report(&rule.into(), service);
        }
        self.update(generation, entries, now);
    }

    /// Lists the `allowed` entries, and after them those in their grace period.
    fn update(&mut self, generation: u64, mut allowed: Vec<Entry>, now: Instant) {
        let keys: HashSet<_> = allowed.iter().map(Entry::key).collect();
        let earlier = std::mem::take(&mut self.revoked);
        for entry in self.entries.iter().filter(|entry| !keys.contains(&entry.key())) {
            let until = earlier.get(&entry.key()).copied().unwrap_or(now + GRACE_PERIOD);
            if now < until && allowed.len() < ENTRIES_MAX {
                self.revoked.insert(entry.key(), until);
                allowed.push(entry.clone());
            }
        }
        if allowed != self.entries {
            self.entries = allowed;
            // An expiry changes the log without a new view.
            self.generation = generation.max(self.generation + 1);
            self.needs_notice = true;
        }
    }

    /// Returns when the log must be loaded again, because a grace period ends.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.revoked.values().min().copied()
    }

    /// Encodes the log for the controller at `portal`. Its own entry is the last, so that scripts which take the first
    /// one get a subsystem.
    pub(super) fn encode(&self, portal: SocketAddr) -> Vec<u8> {
        let listed = self.entries.iter().find(|entry| entry.address == portal);
        let port_id = listed.map_or(UNLISTED_PORT_ID, |entry| entry.port_id);
        let own = DiscoveryEntry { subsystem: DISCOVERY_NQN, address: portal, port_id, requires_tls: false };
        let entries = self.entries.iter().map(|entry| DiscoveryEntry {
            subsystem: &entry.subsystem,
            address: entry.address,
            port_id: entry.port_id,
            requires_tls: entry.requires_tls,
        });
        log::discovery(self.generation, &entries.chain([own]).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_stays_for_one_grace_period_after_each_loss_of_access() {
        let entry = Entry {
            subsystem: "nqn.s".into(),
            address: ([127, 0, 0, 1], 4420).into(),
            port_id: 1,
            requires_tls: false,
        };
        let (mut log, start) = (DiscoveryLog::default(), lusd_common::clock::now());
        let time = |halves: u32| start + GRACE_PERIOD / 2 * halves;
        let mut step = |generation, is_allowed: bool, halves| {
            log.update(generation, Vec::from_iter(is_allowed.then(|| entry.clone())), time(halves));
            (log.entries.len(), std::mem::take(&mut log.needs_notice), log.generation, log.next_expiry())
        };
        assert_eq!(step(1, true, 0), (1, true, 1, None));
        assert_eq!(step(2, false, 0), (1, false, 1, Some(time(2))));
        assert_eq!(step(3, true, 1), (1, false, 1, None));
        assert_eq!(step(4, false, 1), (1, false, 1, Some(time(3))));
        assert_eq!(step(5, false, 2), (1, false, 1, Some(time(3))));
        assert_eq!(step(5, false, 3), (0, true, 5, None));
    }
}
