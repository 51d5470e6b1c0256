//! Builds the view of targets, LUNs and portals that initiators see from the LUS map.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use lus_map::{DaemonId, DaemonInstance, Epoch, Host, InstanceState, Iqn, LuId, LunMapping, LusMap, Target};
use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_scsi::{Lun, PortGroup, PortGroups};
use lusd_tasks::view::{FloatingPortal, NamespaceView, Portal, ReusedLun, SubsystemView, TargetView, View};

/// This daemon's identity and addresses, as needed to present targets and portals to initiators.
#[derive(Clone, Debug)]
pub struct LocalDaemon {
    /// The daemon ID.
    pub id: DaemonId,
    /// The map epoch in which this instance of the daemon registered.
    pub up_from: Epoch,
    /// The daemon's target portal group tag.
    pub group_tag: u16,
    /// The daemon's portal addresses. A wildcard address stands for the local address that the initiator connected to.
    pub portals: Vec<SocketAddr>,
    /// The portal addresses that the option `lus_portal_announce` advertises to hosts.
    pub announced: Vec<SocketAddr>,
    /// The local IP address of the daemon's Ceph client.
    pub ceph: Option<IpAddr>,
}

/// The LUs that hosts can see, by ID.
pub type Units = HashMap<LuId, Arc<Unit>>;

/// Builds the view of targets, LUNs and portals that initiators see. Only the targets that have changed are rebuilt.
#[derive(Debug, Default)]
pub struct ViewBuilder {
    targets: BTreeMap<String, TargetView>,
}

impl ViewBuilder {
    /// Rebuilds the view of the target `iqn`, or drops it if the target is no longer in the map.
    pub fn refresh(&mut self, map: &LusMap, iqn: &Iqn, units: &Units) {
        match map.target(iqn) {
            Some(target) => {
                let mut view = target_view(map, iqn, target.open, units);
                view.subsystem = iqn.is_nqn().then(|| subsystem_view(map, target));
                view.throttles = throttles(map, iqn, self.targets.get(iqn.as_str()));
                self.targets.insert(iqn.as_str().to_owned(), view);
            }
            None => drop(self.targets.remove(iqn.as_str())),
        }
    }

    /// Returns the complete view of all targets and portals.
    pub fn view(&self, map: &LusMap, own: &LocalDaemon) -> View {
        View {
            up_from: own.up_from,
            floating: floating_portals(map, own),
            group_tag: own.group_tag,
            targets: self.targets.clone(),
            portals: portals(map, own),
            nvme_portals: listed_portals(map, own, &[], |daemon| &daemon.nvme_portals),
            ceph_portals: map.daemons().flat_map(ceph_portals).copied().collect(),
            ceph: own.ceph,
            translated: crate::portals::translated(&own.announced),
        }
    }
}

/// The target port groups of all daemons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports {
    /// One target port group per daemon and floating portal, sorted by target portal group tag. A daemon that shut down cleanly has no
    /// group until it registers again.
    groups: Arc<[PortGroup]>,
    /// True if every daemon that is up forwards commands to the LU's owner.
    pub forwards: bool,
}

/// Returns the target port groups of all daemons in the map.
pub fn ports(map: &LusMap) -> Ports {
    // All runs of a daemon share one target portal group tag. The latest run determines the state of the group.
    let mut groups = BTreeMap::new();
    for daemon in map.daemons() {
        let tag = daemon.portal_group_tag.get();
        match daemon.state {
            InstanceState::Up => groups.insert(tag, true),
            InstanceState::Down { .. } => groups.insert(tag, false),
            InstanceState::Retired { .. } => groups.remove(&tag),
        };
    }
    let floating = map.floating_portals().map(|portal| {
        let (tag, holder) = (portal.portal_group_tag.get(), map.portal_holder(portal));
        PortGroup {
            tag,
            up: holder.is_some(),
            daemon: holder.map_or(tag, |holder| holder.portal_group_tag.get()),
            is_floating: true,
        }
    });
    let mut groups: Vec<_> =
        groups.into_iter().map(|(tag, up)| PortGroup::of_daemon(tag, up)).chain(floating).collect();
    groups.sort_by_key(|group| group.tag);
    Ports {
        groups: groups.into(),
        // A daemon that has registered no address for links between daemons may run an LUS version that cannot forward
        // commands to an LU's owner.
        forwards: map.daemons().filter(|daemon| daemon.state.is_up()).all(|daemon| daemon.peer.is_some()),
    }
}

/// Returns the ALUA target port groups of one LU: the groups in `ports`, with the group of the daemon that owns the LU
/// marked.
pub fn port_groups_of(map: &LusMap, ports: &Ports, own: &LocalDaemon, lu: &LuId) -> PortGroups {
    let owner = map.placement(lu).and_then(|placement| map.daemon(&placement.owner));
    let owner = owner.map(|daemon| daemon.portal_group_tag.get());
    let groups = PortGroups::new(ports.groups.clone(), own.group_tag, owner);
    if ports.forwards { groups.forwarding() } else { groups }
}

fn target_view(map: &LusMap, iqn: &Iqn, open: bool, units: &Units) -> TargetView {
    let mut view = TargetView { open, ..TargetView::default() };
    view.hosts = map.hosts(iqn).map(|host| host.initiator.as_str().to_owned()).collect();
    let bound =
        map.hosts(iqn).map(|host| (host, map.portals_of(host))).filter(|(_, portals)| !portals.is_empty());
    view.portals =
        bound.map(|(host, portals)| (host.initiator.as_str().to_owned(), portals.to_vec())).collect();
    view.tls_hosts = map.hosts(iqn).filter(|host| host.tls).map(|host| host.initiator.to_string()).collect();
    let by_name = map.hosts(iqn).filter(|host| host.register_by_name);
    view.register_by_name = Arc::new(by_name.map(|host| host.initiator.to_string()).collect());
    view.allow = map.target(iqn).map(|target| target.allow.clone()).unwrap_or_default();
    let restricted = map.hosts(iqn).filter(|host| !host.allow.is_empty());
    view.host_allow =
        restricted.map(|host| (host.initiator.as_str().to_owned(), host.allow.clone())).collect();
    for mapping in map.luns(iqn) {
        let host = mapping.host.as_ref().map_or("", |host| host.as_str());
        if let (Some(scanned), Some(lun)) = (mapping.scanned.clone(), Lun::new(mapping.lun.number())) {
            view.reused
                .entry(host.to_owned())
                .or_default()
                .insert(lun, ReusedLun { lu: mapping.lu, scanned });
        }
        let Some((lun, unit)) = entry(mapping, units) else {
            view.unready.entry(host.to_owned()).or_default().extend(Lun::new(mapping.lun.number()));
            continue;
        };
        let table = match &mapping.host {
            None => &mut view.luns,
            Some(host) => view.host_luns.entry(host.as_str().to_owned()).or_default(),
        };
        table.insert(lun, unit);
        if mapping.read_only {
            view.read_only.entry(host.to_owned()).or_default().insert(lun);
        }
    }
    view
}

fn subsystem_view(map: &LusMap, target: &Target) -> SubsystemView {
    let namespace = |mapping: &LunMapping| {
        let owner = map.placement(&mapping.lu).and_then(|placement| map.daemon(&placement.owner));
        // All daemons must report the same group, even for an LU without an owner.
        let ana_group = owner.or_else(|| map.daemons().next())?.portal_group_tag.get();
        let uuid = map.lu(&mapping.lu)?.namespace_uuid().into_bytes();
        Some((Lun::new(mapping.lun.number())?, NamespaceView { uuid, ana_group }))
    };
    let identity = target.subsystem_identity();
    SubsystemView {
        serial: identity.serial().to_owned(),
        model: identity.model().to_owned(),
        has_copy: target.copy,
        namespaces: map.luns(&target.iqn).filter_map(namespace).collect(),
    }
}

/// Returns the portals of `daemon`, of both protocols, that only hosts on Ceph's public network are told about.
fn ceph_portals(daemon: &DaemonInstance) -> impl Iterator<Item = &SocketAddr> {
    let is_ceph = |portal: &&SocketAddr| daemon.ceph_portals.iter().any(|it| it.ip() == portal.ip());
    let has_others = !daemon.nvme_portals.iter().all(|portal| is_ceph(&portal));
    daemon
        .ceph_portals
        .iter()
        .chain(daemon.nvme_portals.iter().filter(move |portal| has_others && is_ceph(portal)))
}

/// Returns a throttle for each host that has QoS limits. If a host's limits are unchanged, its throttle from the
/// previous view `before` is reused, so that its recent usage still counts.
fn throttles(map: &LusMap, iqn: &Iqn, before: Option<&TargetView>) -> HashMap<String, Arc<Throttle>> {
    let throttle = |host: &Host| {
        let name = host.initiator.as_str();
        let held = before.and_then(|before| before.throttles.get(name));
        let throttle = match held.filter(|held| held.limits() == host.limits) {
            Some(held) => held.clone(),
            None => Arc::new(Throttle::new(host.limits)?),
        };
        Some((name.to_owned(), throttle))
    };
    map.hosts(iqn).filter_map(throttle).collect()
}

/// Returns the LUN and LU of a mapping, or `None` if the LU's image header has not been read yet.
fn entry(mapping: &LunMapping, units: &Units) -> Option<(Lun, Arc<Unit>)> {
    let unit = units.get(&mapping.lu)?;
    Some((Lun::new(mapping.lun.number())?, unit.clone()))
}

/// Returns the own portals of all daemons: first this daemon's, and last those of daemons that are not up. Those are
/// listed because open-iscsi deletes a portal that discovery omits, and would never log in to it again.
///
/// An address that several daemons register is omitted, because it identifies none of them: a container bridge has the
/// same address on many nodes. A daemon that is up takes precedence, because it may have replaced one that is down.
fn portals(map: &LusMap, own: &LocalDaemon) -> Vec<Portal> {
    listed_portals(map, own, &own.portals, |daemon| &daemon.portals)
}

/// Implements [`portals`] for one protocol. `local` precedes the addresses that `registered` finds in the map.
fn listed_portals(
    map: &LusMap,
    own: &LocalDaemon,
    local: &[SocketAddr],
    registered: fn(&DaemonInstance) -> &[SocketAddr],
) -> Vec<Portal> {
    let mut daemons: Vec<&DaemonInstance> = map.daemons().collect();
    daemons.sort_by_key(|daemon| (!daemon.state.is_up(), daemon.id != own.id));
    let mut claims: HashMap<(&SocketAddr, bool), usize> = HashMap::new();
    for daemon in &daemons {
        registered(daemon)
            .iter()
            .for_each(|address| *claims.entry((address, daemon.state.is_up())).or_default() += 1);
    }
    let claims = &claims;
    let ours = local.iter().map(|address| Portal { address: *address, group_tag: own.group_tag });
    let listed = daemons.into_iter().flat_map(|daemon| {
        let (group_tag, is_up) = (daemon.portal_group_tag.get(), daemon.state.is_up());
        let alone = registered(daemon).iter().filter(move |address| {
            claims[&(*address, is_up)] == 1 && (is_up || !claims.contains_key(&(*address, true)))
        });
        alone.map(move |address| Portal { address: *address, group_tag })
    });
    ours.chain(listed).filter(|portal| map.floating_portal(portal.address.ip()).is_none()).collect()
}

/// Returns all floating portals: first this daemon's, and last those without a holder.
fn floating_portals(map: &LusMap, own: &LocalDaemon) -> Vec<FloatingPortal> {
    let is_mine = |portal: &lus_map::FloatingPortal| {
        map.portal_holder(portal).is_some_and(|holder| holder.id == own.id && holder.up_from == own.up_from)
    };
    let mut portals: Vec<_> = map.floating_portals().collect();
    portals.sort_by_key(|portal| (!is_mine(portal), map.portal_holder(portal).is_none(), portal.ip()));
    let view = |portal: &lus_map::FloatingPortal| FloatingPortal {
        portal: Portal { address: portal.socket(), group_tag: portal.portal_group_tag.get() },
        held_since: is_mine(portal).then_some(portal.since),
    };
    portals.into_iter().map(view).collect()
}

#[cfg(test)]
mod tests {
    use lus_map::change::{self, Change};
    use lus_map::{LimitsUpdate, Origin, Timestamp};
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};
    use uuid::Uuid;

    use super::*;

    fn origin() -> Origin {
        Origin::new(Uuid::from_u128(1), Timestamp(1), "test")
    }

    fn step(map: &LusMap, change: Change) -> LusMap {
        match change {
            Change::Make { increment, .. } => map.apply(&increment).unwrap(),
            Change::Already { .. } => map.clone(),
        }
    }

    fn unit(id: LuId, name: &str) -> Arc<Unit> {
        let config = LogicalUnitConfig::new(Identity::new(*id.0.as_bytes()), 1 << 20);
        Unit::new(id, name.to_owned(), LogicalUnit::new(config, AccessState::Standby).unwrap(), 1)
    }

    fn register(map: &LusMap, id: &str, portal: &str, n: u32) -> LusMap {
        let request = change::daemon::Register {
            id: id.parse().unwrap(),
            portals: vec![portal.parse().unwrap()],
            hostname: "h".to_owned(),
            version: "1".to_owned(),
            control_addr: format!("10.0.0.1:0/{n}").parse().unwrap(),
            data_addrs: vec![],
            peer: None,
        };
        step(map, change::daemon::register(map, &origin(), &request).unwrap())
    }

    fn create_target(map: &LusMap, iqn: &Iqn, open: bool) -> LusMap {
        step(map, change::target::create(map, &origin(), iqn, open).unwrap())
    }

    #[test]
    fn own_portals_come_first_and_those_of_down_daemons_last() {
        let map = LusMap::create(&change::create(Uuid::from_u128(9), &origin())).unwrap();
        let map = register(&map, "a", "10.0.0.1:3260", 1);
        let map = register(&map, "b", "10.0.0.2:3260", 2);
        let b = map.daemon(&"b".parse().unwrap()).unwrap();
        let own = LocalDaemon {
            id: b.id.clone(),
            up_from: b.up_from,
            group_tag: b.portal_group_tag.get(),
            portals: vec!["0.0.0.0:3260".parse().unwrap()],
            announced: Vec::new(),
            ceph: None,
        };
        let shown: Vec<_> =
            portals(&map, &own).iter().map(|p| format!("{},{}", p.address, p.group_tag)).collect();
        assert_eq!(shown, ["0.0.0.0:3260,2", "10.0.0.2:3260,2", "10.0.0.1:3260,1"]);
        let a = map.daemon(&"a".parse().unwrap()).unwrap();
        let down = change::daemon::mark_down(&map, &origin(), (&a.id, a.up_from), "test").unwrap();
        let down = step(&map, down);
        let tags =
            |map: &LusMap| portals(map, &own).iter().map(|portal| portal.group_tag).collect::<Vec<_>>();
        assert_eq!(tags(&register(&down, "c", "10.0.0.3:3260", 3)), [2, 2, 3, 1]);
        assert_eq!(tags(&register(&down, "c", "10.0.0.1:3260", 3)), [2, 2, 3], "c has replaced a");
        // An address that two running daemons claim is ambiguous, and is not advertised.
        let map = register(&map, "c", "10.0.0.1:3260", 3);
        assert_eq!(portals(&map, &own).len(), 2);
    }

    #[test]
    fn all_daemons_report_the_same_alua_states_and_a_down_daemons_port_group_is_unavailable() {
        use lusd_scsi::PortGroupState::{ActiveOptimized, Standby, Unavailable};
        let map = LusMap::create(&change::create(Uuid::from_u128(9), &origin())).unwrap();
        let map = ["a", "b", "c"]
            .iter()
            .zip(1u32..)
            .fold(map, |map, (id, n)| register(&map, id, &format!("10.0.0.{n}:3260"), n));
        let tag = |id: &str| map.daemon(&id.parse().unwrap()).unwrap().portal_group_tag.get();
        let id = LuId(Uuid::from_u128(3));
        let backend = lus_map::Backend::Null { name: "n".parse().unwrap(), size_bytes: 1 << 20 };
        let request = change::lu::AddLu::new(id, backend);
        let map = step(&map, change::lu::add(&map, &origin(), &request).unwrap());
        let owner = map.placement(&id).unwrap().owner.clone();
        let states = |map: &LusMap, at: &str| -> Vec<_> {
            let own = LocalDaemon {
                up_from: Epoch(1),
                id: at.parse().unwrap(),
                group_tag: tag(at),
                portals: vec![],
                announced: vec![],
                ceph: None,
            };
            let access = if own.id == owner { AccessState::Serving } else { AccessState::Standby };
            port_groups_of(map, &ports(map), &own, &id).states(access).collect()
        };
        let expected: Vec<_> = ["a", "b", "c"]
            .map(|id| (tag(id), if id == owner.as_str() { ActiveOptimized } else { Standby }))
            .to_vec();
        for at in ["a", "b", "c"] {
            assert_eq!(states(&map, at), expected, "at {at}");
        }
        // The owner is declared down, and another daemon shuts down cleanly.
        let up_from = map.daemon(&owner).unwrap().up_from;
        let down = change::daemon::mark_down(&map, &origin(), (&owner, up_from), "test").unwrap();
        let map = step(&map, down);
        let other = ["a", "b", "c"].into_iter().find(|id| *id != owner.as_str()).unwrap();
        let listed = |map: &LusMap, id: &str| states(map, other).into_iter().find(|state| state.0 == tag(id));
        assert_eq!(listed(&map, owner.as_str()), Some((tag(owner.as_str()), Unavailable)));
        let third = ["a", "b", "c"].into_iter().find(|id| *id != owner.as_str() && *id != other).unwrap();
        let instance = map.daemon(&third.parse().unwrap()).unwrap();
        let retire = change::daemon::retire(&map, &origin(), (&instance.id, instance.up_from)).unwrap();
        let map = step(&map, retire);
        assert_eq!(listed(&map, third), None);
        assert_eq!(states(&map, other).len(), 2);
    }

    #[test]
    fn hosts_see_a_created_or_removed_target_once_the_view_builder_rereads_it_from_the_map() {
        let iqn: Iqn = "iqn.2026-11.io.lus:a".parse().unwrap();
        let other: Iqn = "iqn.2026-11.io.lus:b".parse().unwrap();
        let host: Iqn = "iqn.2026-11.io.host:x".parse().unwrap();
        let map = LusMap::create(&change::create(Uuid::from_u128(9), &origin())).unwrap();
        let map = create_target(&map, &iqn, false);
        let map = step(&map, change::host::add(&map, &origin(), &iqn, &host).unwrap());
        let mut builder = ViewBuilder::default();
        let units = Units::new();
        builder.refresh(&map, &iqn, &units);
        let map = create_target(&map, &other, true);
        let own = LocalDaemon {
            up_from: Epoch(1),
            id: "a".parse().unwrap(),
            group_tag: 3,
            portals: vec![],
            announced: vec![],
            ceph: None,
        };
        let view = builder.view(&map, &own);
        assert_eq!(view.targets.keys().collect::<Vec<_>>(), [iqn.as_str()]);
        assert!(
            view.targets[iqn.as_str()].admits(host.as_str()) && !view.targets[iqn.as_str()].admits("iqn.x")
        );
        builder.refresh(&map, &other, &units);
        assert!(builder.view(&map, &own).targets[other.as_str()].open);
        let map = step(&map, change::host::remove(&map, &origin(), &iqn, &host, true).unwrap());
        let map = step(&map, change::target::remove(&map, &origin(), &iqn, true).unwrap());
        builder.refresh(&map, &iqn, &units);
        assert_eq!(builder.view(&map, &own).targets.keys().collect::<Vec<_>>(), [other.as_str()]);
    }

    #[test]
    fn hosts_qos_throttle_is_reused_across_map_changes_until_its_limits_change() {
        let [iqn, host, other]: [Iqn; 3] =
            ["a", "x", "y"].map(|name| format!("iqn.2026-11.io.lus:{name}").parse().unwrap());
        let map = LusMap::create(&change::create(Uuid::from_u128(9), &origin())).unwrap();
        let map = create_target(&map, &iqn, false);
        let map = step(&map, change::host::add(&map, &origin(), &iqn, &host).unwrap());
        let limit = |map: &LusMap, iops| {
            let new = LimitsUpdate { iops: Some(iops), ..LimitsUpdate::default() };
            step(map, change::host::limit(map, &origin(), &iqn, &host, &new).unwrap())
        };
        let (mut builder, units) = (ViewBuilder::default(), Units::new());
        let mut throttle = |map: &LusMap| {
            builder.refresh(map, &iqn, &units);
            builder.targets[iqn.as_str()].throttles.get(host.as_str()).cloned()
        };
        assert!(throttle(&map).is_none());
        let map = limit(&map, Some(100));
        let first = throttle(&map).unwrap();
        let map = step(&map, change::host::add(&map, &origin(), &iqn, &other).unwrap());
        assert!(Arc::ptr_eq(&first, &throttle(&map).unwrap()), "adding a host keeps the throttle");
        let map = limit(&map, Some(200));
        assert!(!Arc::ptr_eq(&first, &throttle(&map).unwrap()));
        assert!(throttle(&limit(&map, None)).is_none());
    }

    #[test]
    fn lun_is_omitted_from_the_hosts_view_if_the_daemon_has_not_set_up_its_lu() {
        let mapping = |lun: u16, host: Option<&str>, lu: LuId| LunMapping {
            min_writer: 1,
            target: "iqn.2026-11.io.lus:a".parse().unwrap(),
            lun: lus_map::Lun::new(lun).unwrap(),
            host: host.map(|host| host.parse().unwrap()),
            lu,
            created: Timestamp(0),
            gone: None,
            scanned: None,
            read_only: false,
            group: None,
        };
        let id = LuId(Uuid::from_u128(5));
        let units = Units::from([(id, unit(id, "null:x"))]);
        let (lun, found) = entry(&mapping(7, None, id), &units).unwrap();
        assert_eq!((lun, found.name.as_str()), (Lun::new(7).unwrap(), "null:x"));
        assert!(
            entry(&mapping(7, None, LuId(Uuid::from_u128(6))), &units).is_none(),
            "the LU is not known yet"
        );
    }
}
