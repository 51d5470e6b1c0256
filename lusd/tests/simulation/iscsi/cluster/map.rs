//! The hosts' LUNs, access and limits, and the floating portal. Each daemon applies a change as its reconciler does.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Epoch;
use lusd_block::qos::Throttle;
use lusd_scsi::{Lun, PortGroup, PortGroups};
use lusd_tasks::view::{FloatingPortal, Portal, TargetView, View};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::router::{group_tag, key};
use super::{Cluster, DAEMONS, FLOATING_IP, HOSTS, TARGET, bandwidth, host_name};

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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Map {
    epoch: Epoch,
    /// The LU at each LUN.
    pub(crate) luns: Vec<usize>,
    /// By host.
    pub(crate) revoked: [Option<Revocation>; HOSTS],
    /// By host, in bytes per second. 0 is no limit.
    pub(crate) limits: [u64; HOSTS],
    /// The holder of the floating portal, and the epoch of that placement.
    pub(crate) floating: Option<(usize, Epoch)>,
}

impl Map {
    pub(super) fn new(luns: usize) -> Self {
        Self { epoch: Epoch(1), luns: (0..luns).collect(), ..Self::default() }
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
        daemon.service.tasks.until_view_enforced().await;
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
        let floating = map.floating.map(|(holder, since)| FloatingPortal {
            portal: Portal { address: (FLOATING_IP, 3260).into(), group_tag: FLOATING_TAG },
            held_since: (holder == index).then_some(since),
        });
        daemon.service.tasks.publish(View {
            targets: [(TARGET.into(), self.target_view(index, &map))].into(),
            floating: floating.into_iter().collect(),
            group_tag: group_tag(index),
            up_from: key(index).up_from,
            ..View::default()
        });
        if let Some((_, since)) = map.floating {
            drop(daemon.service.tasks.sessions.ports.raise(FLOATING_TAG, since));
        }
    }

    fn target_view(&self, index: usize, map: &Map) -> TargetView {
        let (daemon, mut target) = (&self.daemons[index], TargetView::default());
        let (before, number) = (daemon.service.tasks.view(), |lun| Lun::new(lun as u16).unwrap());
        for (host, name) in (0..HOSTS).map(|host| (host, host_name(host))) {
            let luns = map.luns.iter().enumerate().map(|(lun, lu)| (number(lun), daemon.units[*lu].clone()));
            let luns = target.host_luns.entry(name.clone()).or_insert(luns.collect());
            let elsewhere = || vec![OTHER_NETWORK.parse().unwrap()];
            match map.revoked[host] {
                None => {}
                Some(Revocation::Unmap { lun }) => drop(luns.remove(&number(lun))),
                Some(Revocation::ReadOnly { lun }) => {
                    drop(target.read_only.insert(name.clone(), [number(lun)].into()))
                }
                Some(Revocation::AddressRule) => drop(target.host_allow.insert(name.clone(), elsewhere())),
                Some(Revocation::PortalRule) => drop(target.portals.insert(name.clone(), elsewhere())),
                Some(Revocation::HostRemoved) => {
                    target.host_luns.remove(&name);
                    continue;
                }
            }
            let limits = bandwidth(map.limits[host]);
            let kept = before.targets.get(TARGET).and_then(|before| before.throttles.get(&name));
            let kept = kept.filter(|throttle| throttle.limits() == limits).cloned();
            if let Some(throttle) = kept.or_else(|| Throttle::new(limits).map(Arc::new)) {
                target.throttles.insert(name.clone(), throttle);
            }
            target.hosts.insert(name);
        }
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
