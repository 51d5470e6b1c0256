//! The LUN, portals and secrets with which all nodes of a Kubernetes cluster attach a disk. A volume has them only once.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lus_map::{GroupName, Host, Iqn, Lu, LunMapping, LusMap, Secrets, command};

use crate::cli::error::{Failure, Result};

/// The highest LUN that the Kubernetes API accepts.
const LUN_MAX: u16 = 255;

/// CHAP names and secrets by the name of their open-iscsi setting.
type ChapSettings = BTreeMap<String, Vec<u8>>;

pub(super) struct Attachment {
    pub(super) lun: u16,
    pub(super) read_only: bool,
    /// Never empty.
    pub(super) portals: Vec<SocketAddr>,
    pub(super) chap: ChapSettings,
    /// The first host, if the secret is not the target's.
    pub(super) chap_host: Option<Iqn>,
}

impl Attachment {
    /// Finds the settings that all hosts of `lu` have in common, or all of those in `group`.
    pub(super) fn find(
        map: &LusMap,
        secrets: Option<&Secrets>,
        target: &Iqn,
        lu: &Lu,
        group: Option<&GroupName>,
    ) -> Result<Self> {
        if target.is_nqn() {
            return Err(Failure::invalid(format!(
                "{target} is an NVMe subsystem, and the kubelet attaches only iSCSI disks"
            )));
        }
        if let Some(group) = group.filter(|group| map.group(target, group).is_none()) {
            return Err(Failure::not_found(format!("target {target} has no host group {group}")));
        }
        let (name, users) = (lu.name(), users(map, target, lu, group));
        let Some(&(first_host, first)) = users.first() else {
            let scope = group.map_or_else(|| format!("target {target}"), |group| format!("group {group}"));
            let (hosts, luns) = (command!("lus host ls {}", target), command!("lus lun ls {}", target));
            return Err(Failure::not_found(format!("no host of {scope} has {name}; see: {hosts}; {luns}")));
        };
        let chap = chap_settings(secrets, target, first_host)?;
        for &(host, mapping) in &users {
            let (difference, remedy) = if mapping.lun != first.lun {
                ("LUNs", "map the disk to a host group")
            } else if mapping.read_only != first.read_only && !lu.read_only {
                ("access", "map the disk to a host group")
            } else if chap_settings(secrets, target, host)? != chap {
                ("CHAP secrets", "use the target's secret (lus target auth set, lus host auth rm)")
            } else {
                continue;
            };
            let [one, other] =
                [first_host, host].map(|host| host.map_or("unlisted hosts", |it| it.initiator.as_str()));
            return Err(Failure::invalid(format!(
                "{one} and {other} have different {difference} for {name}, but a volume is the same for all nodes: \
                 {remedy}, or select the nodes with --group"
            )));
        }
        let lun = first.lun.number();
        if lun > LUN_MAX {
            return Err(Failure::invalid(format!(
                "{name} has LUN {lun}, and Kubernetes accepts at most {LUN_MAX}"
            )));
        }
        let hosts: Vec<&Host> = users.iter().filter_map(|(host, _)| *host).collect();
        let is_shared = chap_settings(secrets, target, None).is_ok_and(|it| it == chap);
        let chap_host = first_host.filter(|_| !is_shared).map(|host| host.initiator.clone());
        Ok(Self {
            lun,
            read_only: first.read_only || lu.read_only,
            portals: portals(map, &hosts)?,
            chap,
            chap_host,
        })
    }
}

/// Returns each host that has `lu`, with its mapping. `None` stands for the unlisted hosts of an open target.
fn users<'a>(
    map: &'a LusMap,
    target: &Iqn,
    lu: &Lu,
    group: Option<&GroupName>,
) -> Vec<(Option<&'a Host>, &'a LunMapping)> {
    let mappings: BTreeMap<_, _> =
        map.luns(target).filter(|it| it.lu == lu.id).map(|it| (it.host.as_ref(), it)).collect();
    let listed = map.hosts(target).filter(|host| group.is_none() || host.group.as_ref() == group);
    let has_unlisted = group.is_none() && map.target(target).is_some_and(|it| it.open);
    let with_mapping = |host: Option<&'a Host>| {
        Some((host, *mappings.get(&host.map(|it| &it.initiator)).or_else(|| mappings.get(&None))?))
    };
    listed.map(Some).chain(has_unlisted.then_some(None)).filter_map(with_mapping).collect()
}

fn chap_settings(secrets: Option<&Secrets>, target: &Iqn, host: Option<&Host>) -> Result<ChapSettings> {
    let mut settings = ChapSettings::new();
    for (prefix, target) in [("discovery.sendtargets", None), ("node.session", Some(target))] {
        let Some(chap) = secrets.and_then(|it| it.at_login(target, host.map(|host| &host.initiator))) else {
            continue;
        };
        if chap.is_lock() {
            return Err(Failure::invalid(
                "the hosts are locked out for lack of their CHAP secret: set a new one",
            ));
        }
        for (suffix, credentials) in [("", Some(&chap.initiator)), ("_in", chap.target.as_ref())] {
            let Some(credentials) = credentials else { continue };
            settings.insert(format!("{prefix}.auth.username{suffix}"), credentials.name().into());
            settings.insert(format!("{prefix}.auth.password{suffix}"), credentials.secret().expose().into());
        }
    }
    Ok(settings)
}

/// Returns the portals that all `hosts` may use. A volume cannot be changed, so daemons that are down count too.
fn portals(map: &LusMap, hosts: &[&Host]) -> Result<Vec<SocketAddr>> {
    let is_allowed = |portal: &SocketAddr| {
        let mut rules = hosts.iter().map(|host| map.portals_of(host));
        rules.all(|networks| networks.is_empty() || networks.iter().any(|it| it.contains(portal.ip())))
    };
    let floating: Vec<SocketAddr> = map.floating_portals().map(|portal| portal.socket()).collect();
    let on_ceph_network: Vec<SocketAddr> = map.daemons().flat_map(|it| &it.ceph_portals).copied().collect();
    let own = map
        .daemons()
        .flat_map(|it| &it.portals)
        .copied()
        .filter(|it| !on_ceph_network.contains(it))
        .collect();
    for mut portals in [floating, own, on_ceph_network] {
        portals.retain(is_allowed);
        portals.sort();
        portals.dedup();
        // As in discovery, a host gets one address family. IPv4 sorts first.
        if let Some(is_ipv4) = portals.first().map(SocketAddr::is_ipv4) {
            portals.retain(|portal| portal.is_ipv4() == is_ipv4);
            return Ok(portals);
        }
    }
    Err(Failure::not_found(
        "there is no portal that all hosts of the disk may use: start a daemon, or change lus host portals",
    ))
}
