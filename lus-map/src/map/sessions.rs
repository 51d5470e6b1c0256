//! The sessions that are open now, as each daemon records them in the RADOS object `lus_logins`.
//!
//! A [`Login`](crate::Login) outlasts a lost connection, because the host still knows its LUNs. The entries here end
//! with the session, so they show which paths a host really has.
//!
//! | key | value |
//! |---|---|
//! | `live.<target>/<initiator>/<daemon>` | [`LiveHost`] |
//! | `live-daemon.<daemon>` | the daemon instance whose `live.` entries are complete |
//! | `tcp.<portal address>/<daemon>.<up_from>` | [`PortalConnections`] |

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use prost::Message;

use crate::logins::{Login, Logins};
use crate::map::LusMap;
use crate::map::wire::{decode_instance, encode_instance, message, name, pb};
use crate::model::key::InstanceKey;
use crate::model::portal::{FLOATING_PORTALS_MAX, FloatingPortal};
use crate::model::{DaemonInstance, is_line_text};
use crate::value::id::{DaemonId, Iqn};
use crate::value::time::Timestamp;

/// The common prefix of the keys that [`LiveSessions`] loads.
pub const LIVE_PREFIX: &str = "live";
const HOST_PREFIX: &str = "live.";
const COMPLETE_PREFIX: &str = "live-daemon.";
/// Maximum number of connections in one [`PortalConnections`].
pub const CONNECTIONS_MAX: usize = 8192;
/// Maximum number of source addresses in a stored [`LiveHost`].
const SOURCES_MAX: usize = 16;

/// The open sessions between one host and one target at one daemon instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveHost {
    /// The target.
    pub target: Iqn,
    /// The initiator name from the login, which need not be a valid iSCSI name on an open target.
    pub initiator: String,
    /// The daemon instance that has the sessions.
    pub daemon: InstanceKey,
    /// Whether a session uses one of the daemon's own portals.
    pub has_own_portal: bool,
    /// The floating portal of each of the other sessions, at most `FLOATING_PORTALS_MAX` different ones.
    pub floating: BTreeSet<IpAddr>,
    /// The host's addresses. Empty if the daemon is too old to record them.
    pub sources: BTreeSet<IpAddr>,
    /// When the first of these sessions began.
    pub when: Timestamp,
}

impl LiveHost {
    /// The entry's omap key.
    pub fn omap_key(&self) -> String {
        format!("{HOST_PREFIX}{}/{}/{}", self.target, self.initiator, self.daemon.id)
    }

    /// Serializes the entry for storage.
    pub fn encode(&self) -> Vec<u8> {
        pb::LiveHost {
            target: self.target.to_string(),
            initiator: self.initiator.clone(),
            daemon: Some(encode_instance(&self.daemon)),
            has_own_portal: self.has_own_portal,
            floating: self.floating.iter().map(IpAddr::to_string).collect(),
            sources: self.sources.iter().take(SOURCES_MAX).map(IpAddr::to_string).collect(),
            when_us: self.when.0,
        }
        .encode_to_vec()
    }

    fn decode(raw: &[u8]) -> Option<Self> {
        let host: pb::LiveHost =
            message(raw).ok().filter(|host: &pb::LiveHost| is_line_text(&host.initiator))?;
        Some(Self {
            target: name(&host.target).ok()?,
            daemon: decode_instance(host.daemon.as_ref()?).ok()?,
            initiator: host.initiator,
            has_own_portal: host.has_own_portal,
            floating: host
                .floating
                .iter()
                .take(FLOATING_PORTALS_MAX)
                .filter_map(|ip| ip.parse().ok())
                .collect(),
            sources: host.sources.iter().take(SOURCES_MAX).filter_map(|ip| ip.parse().ok()).collect(),
            when: Timestamp(host.when_us),
        })
    }
}

/// The key and value with which a daemon instance declares that its [`LiveHost`] entries are complete.
pub fn completeness_entry(daemon: &InstanceKey) -> (String, Vec<u8>) {
    (format!("{COMPLETE_PREFIX}{}", daemon.id), encode_instance(daemon).encode_to_vec())
}

/// The open sessions of all daemons.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LiveSessions {
    hosts: BTreeMap<String, LiveHost>,
    complete: BTreeSet<InstanceKey>,
}

impl LiveSessions {
    /// Adds the entry that is stored under `key`. An entry that cannot be decoded is skipped: these entries are only
    /// advisory, and their daemon rewrites them.
    pub fn load_entry(&mut self, key: &str, raw: &[u8]) {
        if key.starts_with(HOST_PREFIX) {
            self.hosts.extend(LiveHost::decode(raw).map(|host| (host.omap_key(), host)));
        } else if key.starts_with(COMPLETE_PREFIX) {
            self.complete.extend(message(raw).and_then(|daemon| decode_instance(&daemon)));
        }
    }

    /// All entries, including those of daemon instances that are no longer up.
    pub fn all(&self) -> impl Iterator<Item = &LiveHost> {
        self.hosts.values()
    }

    /// The hosts that have a session through `portal`, once for each target.
    pub fn through<'a>(
        &'a self,
        map: &'a LusMap,
        portal: &'a FloatingPortal,
    ) -> impl Iterator<Item = &'a LiveHost> {
        let holder = map.portal_holder(portal).map(DaemonInstance::key);
        self.all()
            .filter(move |host| holder.as_ref() == Some(&host.daemon) && host.floating.contains(&portal.ip()))
    }

    fn for_target(&self, target: &Iqn) -> impl Iterator<Item = &LiveHost> {
        let prefix = format!("{HOST_PREFIX}{target}/");
        let entries = self.hosts.range(prefix.clone()..);
        entries.take_while(move |(key, _)| key.starts_with(&prefix)).map(|(_, host)| host)
    }
}

/// The paths that one host has to one target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostPaths {
    /// The daemons at whose own portals the host has a session.
    pub daemons: BTreeSet<DaemonId>,
    /// The floating portals at which the host has a session.
    pub floating: BTreeSet<IpAddr>,
    /// When the newest of these paths was established.
    pub newest: Timestamp,
}

impl HostPaths {
    /// The host's floating portals that are still in the map.
    pub fn portals<'a>(&'a self, map: &'a LusMap) -> impl Iterator<Item = &'a FloatingPortal> {
        self.floating.iter().filter_map(|ip| map.floating_portal(*ip))
    }

    /// Whether the host would still have a path if only the daemons that pass `stays` kept running. A floating portal
    /// counts if one of those daemons holds it or can take it.
    pub fn survives(&self, map: &LusMap, stays: impl Fn(&DaemonInstance) -> bool) -> bool {
        let keeps = |portal: &FloatingPortal| {
            map.portal_holder(portal).is_some_and(&stays)
                || map.daemons().any(|daemon| stays(daemon) && portal.can_move_to(daemon))
        };
        self.daemons.iter().filter_map(|id| map.daemon(id)).any(&stays) || self.portals(map).any(keeps)
    }

    /// The daemons that the host's sessions end at, through either kind of portal.
    pub fn all_daemons<'a>(&'a self, map: &'a LusMap) -> BTreeSet<&'a DaemonId> {
        let holders = self.portals(map).filter_map(|portal| map.portal_holder(portal));
        self.daemons.iter().chain(holders.map(|daemon| &daemon.id)).collect()
    }
}

impl Logins {
    /// The paths of each host that has a session with `target`, by initiator name. A daemon older than 0.3 does not
    /// record its open sessions, so every login there that has not logged out counts as a path.
    pub fn paths(&self, map: &LusMap, target: &Iqn) -> BTreeMap<&str, HostPaths> {
        let up =
            |id: &DaemonId| map.daemon(id).filter(|daemon| daemon.state.is_up()).map(DaemonInstance::key);
        let mut hosts: BTreeMap<&str, HostPaths> = BTreeMap::new();
        for live in
            self.live.for_target(target).filter(|live| up(&live.daemon.id).as_ref() == Some(&live.daemon))
        {
            let paths = hosts.entry(&live.initiator).or_default();
            paths.daemons.extend(live.has_own_portal.then(|| live.daemon.id.clone()));
            paths.floating.extend(&live.floating);
            paths.newest = paths.newest.max(live.when);
        }
        // An entry with an empty initiator name stands for all hosts that did not fit into the list of logins.
        let is_assumed = |login: &&Login| {
            !login.initiator.is_empty()
                && up(&login.daemon).is_some_and(|key| !self.live.complete.contains(&key))
        };
        for login in self.for_target(target).filter(is_assumed) {
            let paths = hosts.entry(&login.initiator).or_default();
            paths.daemons.insert(login.daemon.clone());
            paths.newest = paths.newest.max(login.when);
        }
        hosts
    }
}

/// The hosts' ends of the TCP connections that one daemon instance has, or recently had, at one floating portal. The
/// portal's next holder uses the list to make the hosts drop these connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortalConnections {
    /// The portal's address.
    pub portal: IpAddr,
    /// The daemon instance that accepted the connections.
    pub daemon: InstanceKey,
    /// The hosts' addresses and ports, at most [`CONNECTIONS_MAX`].
    pub peers: BTreeSet<SocketAddr>,
}

impl PortalConnections {
    /// The key prefix of all entries for `portal`.
    pub fn prefix(portal: IpAddr) -> String {
        format!("tcp.{portal}/")
    }

    /// The entry's omap key.
    pub fn omap_key(&self) -> String {
        format!("{}{}.{}", Self::prefix(self.portal), self.daemon.id, self.daemon.up_from)
    }

    /// Serializes the entry for storage.
    pub fn encode(&self) -> Vec<u8> {
        let peers = self.peers.iter().take(CONNECTIONS_MAX).map(SocketAddr::to_string).collect();
        pb::PortalConnections { daemon: Some(encode_instance(&self.daemon)), peers }.encode_to_vec()
    }

    /// Decodes an entry for `portal`. Returns `None` if it is damaged.
    pub fn decode(portal: IpAddr, raw: &[u8]) -> Option<Self> {
        let entry: pb::PortalConnections = message(raw).ok()?;
        let peers = entry.peers.iter().take(CONNECTIONS_MAX).filter_map(|peer| peer.parse().ok()).collect();
        Some(Self { portal, daemon: decode_instance(entry.daemon.as_ref()?).ok()?, peers })
    }
}
