//! The hosts' LUNs, access and limits, and the floating portal. Each daemon applies a change as its reconciler does.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Epoch, Limits};
use lusd_block::qos::Throttle;
use lusd_scsi::{Lun, PortGroup, PortGroups};
use lusd_tasks::view::{FloatingPortal, NamespaceView, Portal, SubsystemView, TargetView, View};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::router::{group_tag, key};
use super::{Cluster, DAEMONS, FLOATING_IP, HOSTS, SUBSYSTEM, TARGET, host_name, host_nqn, lu_id};
use crate::data_path::Protocol;

const FLOATING_TAG: u16 = 100;
/// A network that contains neither a host nor a portal.
const OTHER_NETWORK: &str = "127.1.0.0/16";

/// A way in which a host loses access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revocation {
    Unmap { lun: usize },
    ReadOnly { lun: usize },
    HostRemoved,
    AddressRule,
    PortalRule,
}

/// The LUs that only one host has. Its LUNs count from 0. A namespace ID is the LU plus 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnDisks {
    pub(crate) is_nvme: bool,
    pub(crate) lus: Range<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Map {
    epoch: Epoch,
    /// The LU at each LUN. A namespace ID is the LUN plus 1.
    pub(crate) luns: Vec<usize>,
    /// The number of hosts.
    pub(crate) hosts: usize,
    /// The disks of each host, with [`Protocol::Both`].
    pub(crate) own_disks: Vec<OwnDisks>,
    /// Each with its host.
    pub(crate) revoked: Vec<(usize, Revocation)>,
    /// The host that has QoS limits.
    pub(crate) limited: Option<(usize, Limits)>,
    /// The host that registers by name.
    pub(crate) by_name: Option<usize>,
    /// The holder of the floating portal, and the epoch of that placement.
    pub(crate) floating: Option<(usize, Epoch)>,
}

impl Map {
    pub(super) fn new(luns: usize) -> Self {
        Self { epoch: Epoch(1), luns: (0..luns).collect(), hosts: HOSTS, ..Self::default() }
    }

    pub(crate) fn place_portal(&mut self, holder: usize) {
        self.floating = Some((holder, self.epoch));
    }
}

impl Cluster {
    /// Creates the next map epoch. No daemon knows it yet.
    pub(crate) fn commit(&self, change: impl FnOnce(&mut Map)) {
        let mut map = self.map.borrow_mut();
        map.epoch = map.epoch.next();
        change(&mut map);
        self.sim.note(|| format!("{map:?}"));
    }

    /// Returns the namespace ID of an LU in the newest map.
    pub(crate) fn nsid(&self, lu: usize) -> u32 {
        self.map.borrow().luns.iter().position(|it| *it == lu).expect("the LU is mapped") as u32 + 1
    }

    /// Changes the map, and waits until every daemon has acknowledged the change. Each hears of it within `delay_ms`.
    pub(crate) async fn change_map(self: &Rc<Self>, delay_ms: u64, change: impl FnOnce(&mut Map)) {
        self.commit(change);
        let mut daemons = JoinSet::new();
        for index in 0..DAEMONS {
            daemons.spawn_local(self.clone().acknowledge_map(index, self.sim.ms(0..=delay_ms)));
        }
        daemons.join_all().await;
    }

    async fn acknowledge_map(self: Rc<Self>, index: usize, delay: Duration) {
        sleep(delay).await;
        self.apply_map(index);
        let daemon = &self.daemons[index];
        daemon.tasks.until_view_enforced().await;
        for unit in &daemon.units {
            daemon.block().lock_in_flight_ranges(unit).await;
        }
    }

    /// Makes a daemon apply the newest map.
    pub(crate) fn apply_map(&self, index: usize) {
        let (map, daemon) = (self.map.borrow().clone(), &self.daemons[index]);
        if daemon.map.replace(map.clone()) == map {
            return;
        }
        self.sim.note(|| format!("daemon {index} applies epoch {}", map.epoch));
        (0..self.lus.len()).for_each(|lu| self.set_port_groups(index, lu));
        self.publish_view(index);
        if let Some((_, since)) = map.floating {
            drop(daemon.tasks.sessions.ports.raise(FLOATING_TAG, since));
        }
    }

    pub(super) fn publish_view(&self, index: usize) {
        let (daemon, map) = (&self.daemons[index], self.daemons[index].map.borrow());
        let targets = match self.protocol {
            Protocol::Iscsi => vec![(TARGET, self.target_view(index, &map))],
            Protocol::Nvme => vec![(SUBSYSTEM, self.target_view(index, &map))],
            Protocol::Both => vec![
                (TARGET, self.view_of_own_disks(index, &map, false)),
                (SUBSYSTEM, self.view_of_own_disks(index, &map, true)),
            ],
        };
        let floating = map.floating.map(|(holder, since)| FloatingPortal {
            portal: Portal { address: (FLOATING_IP, 3260).into(), group_tag: FLOATING_TAG },
            held_since: (holder == index).then_some(since),
        });
        daemon.tasks.publish(View {
            targets: targets.into_iter().map(|(name, target)| (name.into(), target)).collect(),
            floating: floating.into_iter().collect(),
            group_tag: group_tag(index),
            up_from: key(index).up_from,
            ..View::default()
        });
    }

    fn namespace(&self, lu: usize) -> NamespaceView {
        NamespaceView { uuid: lu_id(lu).0.into_bytes(), ana_group: group_tag(self.lus[lu].owner.get()) }
    }

    fn view_of_own_disks(&self, index: usize, map: &Map, is_nvme: bool) -> TargetView {
        let mut target =
            TargetView { subsystem: is_nvme.then(SubsystemView::default), ..TargetView::default() };
        for (host, own) in map.own_disks.iter().enumerate().filter(|(_, own)| own.is_nvme == is_nvme) {
            let name = if is_nvme { host_nqn(host) } else { host_name(host) };
            let number =
                |lu: usize| Lun::new(if is_nvme { lu + 1 } else { lu - own.lus.start } as u16).unwrap();
            if let Some(subsystem) = &mut target.subsystem {
                subsystem.namespaces.extend(own.lus.clone().map(|lu| (number(lu), self.namespace(lu))));
            }
            let luns = own.lus.clone().map(|lu| (number(lu), self.daemons[index].units[lu].clone()));
            target.host_luns.insert(name.clone(), luns.collect());
            target.hosts.insert(name);
        }
        target
    }

    fn target_view(&self, index: usize, map: &Map) -> TargetView {
        let (daemon, mut target) = (&self.daemons[index], TargetView::default());
        let (before, is_nvme) = (daemon.tasks.view(), self.protocol == Protocol::Nvme);
        let number = |lun| Lun::new(lun as u16 + u16::from(is_nvme)).unwrap();
        if is_nvme {
            let namespaces =
                map.luns.iter().enumerate().map(|(lun, lu)| (number(lun), self.namespace(*lu))).collect();
            target.subsystem = Some(SubsystemView { namespaces, has_copy: true, ..SubsystemView::default() });
        }
        for host in (0..map.hosts).filter(|host| !map.revoked.contains(&(*host, Revocation::HostRemoved))) {
            let name = if is_nvme { host_nqn(host) } else { host_name(host) };
            let luns = map.luns.iter().enumerate().map(|(lun, lu)| (number(lun), daemon.units[*lu].clone()));
            let luns = target.host_luns.entry(name.clone()).or_insert(luns.collect());
            let elsewhere = || vec![OTHER_NETWORK.parse().unwrap()];
            for (_, how) in map.revoked.iter().filter(|(of, _)| *of == host) {
                match *how {
                    Revocation::Unmap { lun } => drop(luns.remove(&number(lun))),
                    Revocation::ReadOnly { lun } => {
                        drop(target.read_only.insert(name.clone(), [number(lun)].into()))
                    }
                    Revocation::AddressRule => drop(target.host_allow.insert(name.clone(), elsewhere())),
                    Revocation::PortalRule => drop(target.portals.insert(name.clone(), elsewhere())),
                    Revocation::HostRemoved => unreachable!("the host was skipped"),
                }
            }
            let limits = map.limited.filter(|(of, _)| *of == host).unwrap_or_default().1;
            let kept = before.targets.values().find_map(|before| before.throttles.get(&name));
            let kept = kept.filter(|throttle| throttle.limits() == limits).cloned();
            if let Some(throttle) = kept.or_else(|| Throttle::new(limits).map(Arc::new)) {
                target.throttles.insert(name.clone(), throttle);
            }
            target.hosts.insert(name);
        }
        target.register_by_name = Arc::new(map.by_name.map(host_name).into_iter().collect());
        target
    }

    pub(super) fn set_port_groups(&self, index: usize, lu: usize) {
        let daemon = &self.daemons[index];
        let floating = daemon.map.borrow().floating.map(|(holder, _)| PortGroup {
            tag: FLOATING_TAG,
            up: true,
            daemon: group_tag(holder),
            is_floating: true,
        });
        let groups = (0..DAEMONS).map(|daemon| PortGroup::of_daemon(group_tag(daemon), true)).chain(floating);
        let owner = Some(group_tag(self.lus[lu].owner.get()));
        daemon.units[lu]
            .scsi
            .set_port_groups(PortGroups::new(groups.collect(), group_tag(index), owner).forwarding());
    }
}
