//! The administrator's configuration of the subsystem, and the view that a daemon builds from it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_scsi::Lun;
use lusd_tasks::view::{NamespaceView, SubsystemView, TargetView};

use super::disk::DISKS;

pub(super) const SUBSYSTEM: &str = "nqn.2026-11.io.lus:simulation";

pub(super) fn host_name(host: usize) -> String {
    format!("nqn.2026-11.io.lus:host{host}")
}

#[derive(Clone, Debug)]
pub(super) struct Access {
    pub(super) hosts: BTreeSet<usize>,
    /// The namespace ID of each disk.
    pub(super) nsids: [u32; DISKS],
    /// A host, and a disk that it does not have.
    pub(super) detached: Option<(usize, usize)>,
    /// A host, and a disk that it may only read.
    pub(super) read_only: Option<(usize, usize)>,
    /// A host whose address rule does not allow its address.
    pub(super) misplaced: Option<usize>,
}

impl Access {
    pub(super) fn new(hosts: usize) -> Self {
        let nsids = std::array::from_fn(|disk| disk as u32 + 1);
        Self { hosts: (0..hosts).collect(), nsids, detached: None, read_only: None, misplaced: None }
    }

    pub(super) fn target(
        &self,
        units: &[Arc<Unit>; DISKS],
        ana_groups: [u16; DISKS],
        throttles: HashMap<String, Arc<Throttle>>,
    ) -> TargetView {
        let lun = |disk: usize| Lun::new(self.nsids[disk] as u16).unwrap();
        let luns_of = |host| {
            let attached = (0..DISKS).filter(|disk| self.detached != Some((host, *disk)));
            attached.map(|disk| (lun(disk), units[disk].clone())).collect()
        };
        let namespace =
            |disk: usize| NamespaceView { uuid: *units[disk].id.0.as_bytes(), ana_group: ana_groups[disk] };
        let namespaces = (0..DISKS).map(|disk| (lun(disk), namespace(disk))).collect();
        TargetView {
            hosts: self.hosts.iter().map(|host| host_name(*host)).collect(),
            host_luns: self.hosts.iter().map(|host| (host_name(*host), luns_of(*host))).collect(),
            read_only: self
                .read_only
                .iter()
                .map(|&(host, disk)| (host_name(host), [lun(disk)].into()))
                .collect(),
            host_allow: self
                .misplaced
                .iter()
                .map(|host| (host_name(*host), vec!["127.9.9.9".parse().unwrap()]))
                .collect(),
            throttles,
            subsystem: Some(SubsystemView { namespaces, has_copy: true, ..SubsystemView::default() }),
            ..TargetView::default()
        }
    }
}
