//! A parsed spec. The fields are the keys of doc/spec.md. `None` stands for an omitted key, and `Some(None)` for `none`.
#![allow(missing_docs, reason = "doc/spec.md describes each key")]

use std::num::NonZeroU16;

use lus_map::{
    BlockSize, DaemonId, GroupName, Interval, Iqn, Limits, Location, LuId, LuName, Lun, Network,
    PhysicalBlockSize, PortalAddress, Subject, Wwn,
};

use crate::Line;

#[derive(Debug, Clone, Default)]
pub struct Spec {
    pub portals: Vec<Portal>,
    pub pools: Vec<Pool>,
    pub disks: Vec<Disk>,
    pub disk_groups: Vec<DiskGroup>,
    pub schedules: Vec<Schedule>,
    pub targets: Vec<Target>,
    /// The `chap` keys of discovery, targets and hosts.
    pub auth: Vec<Auth>,
    /// Whether the file looks like a YAML export of version 0.3, which does not show whether it is complete.
    pub is_unframed_export: bool,
}

impl Spec {
    /// Every mention of a disk in the file.
    pub fn disk_names(&self) -> impl Iterator<Item = &LuName> {
        let members = self.disk_groups.iter().flat_map(|group| &group.disks).map(|(_, name)| name);
        let scheduled = self.schedules.iter().filter_map(|schedule| match &schedule.of {
            Scheduled::Disk(name) => Some(name),
            Scheduled::Group(_) => None,
        });
        let mappings = self.targets.iter().flat_map(|target| {
            let of_groups = target.groups.iter().flat_map(|group| &group.luns);
            target.luns.iter().chain(of_groups).chain(target.hosts.iter().flat_map(|host| &host.luns))
        });
        let listed = self.disks.iter().map(|disk| &disk.name);
        listed.chain(members).chain(scheduled).chain(mappings.map(|mapping| &mapping.disk))
    }
}

#[derive(Debug, Clone)]
pub struct Portal {
    pub line: Line,
    pub address: PortalAddress,
    pub port: Option<NonZeroU16>,
    pub prefer: Option<Option<DaemonId>>,
    pub location: Option<Option<Location>>,
}

#[derive(Debug, Clone)]
pub struct Pool {
    pub line: Line,
    pub name: String,
    pub location: Option<Option<Location>>,
}

#[derive(Debug, Clone)]
pub struct Disk {
    pub line: Line,
    pub name: LuName,
    pub size: Option<u64>,
    pub read_only: Option<bool>,
    pub detect_zeroes: Option<bool>,
    pub limits: Option<Limits>,
    pub pin: Option<Option<DaemonId>>,
    pub location: Option<Option<Location>>,
    pub id: Option<LuId>,
    pub wwn: Option<Wwn>,
    /// The other designators of a disk that was imported from tgt.
    pub designators: Option<lus_map::Designators>,
    pub uuid: Option<uuid::Uuid>,
    pub serial: Option<String>,
    pub vendor: Option<String>,
    pub product: Option<String>,
    pub block_size: Option<BlockSize>,
    pub physical_block_size: Option<PhysicalBlockSize>,
    pub layout: Layout,
    /// The image that had this entry's identity.
    pub image: Option<ImageRef>,
    pub state: State,
}

/// The properties that an image gets when it is created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    pub data_pool: Option<String>,
    pub object_size: Option<u64>,
    /// `stripe_unit` and `stripe_count`.
    pub striping: Option<(u64, u64)>,
    pub features: Option<Vec<String>>,
}

/// The value of `image_id`: `ID@FSID` or `ID`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ImageRef {
    pub id: String,
    /// The fsid of the Ceph cluster in which `id` is valid.
    pub cluster: Option<String>,
}

/// The state in which a disk is added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Served,
    Released,
    Trashed { image_id: String },
}

#[derive(Debug, Clone)]
pub struct DiskGroup {
    pub line: Line,
    pub name: GroupName,
    pub disks: Vec<(Line, LuName)>,
}

#[derive(Debug, Clone)]
pub struct Schedule {
    pub line: Line,
    pub of: Scheduled,
    pub every: Interval,
    pub keep: u32,
}

/// The disk or disk group of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Scheduled {
    Disk(LuName),
    Group(GroupName),
}

#[derive(Debug, Clone)]
pub struct Target {
    pub line: Line,
    pub name: Iqn,
    pub open: Option<bool>,
    pub serial: Option<String>,
    pub model: Option<String>,
    pub copy: Option<bool>,
    pub allow: Option<Vec<Network>>,
    pub luns: Vec<Mapping>,
    /// The hosts, except those with `listed: false`.
    pub hosts: Vec<Host>,
    pub groups: Vec<HostGroup>,
}

#[derive(Debug, Clone)]
pub struct Host {
    pub line: Line,
    pub name: Iqn,
    pub allow: Option<Vec<Network>>,
    pub portals: Option<Vec<Network>>,
    pub tls: Option<bool>,
    pub tls_key_file: Option<String>,
    pub register_by_name: Option<bool>,
    pub limits: Option<Limits>,
    pub luns: Vec<Mapping>,
}

#[derive(Debug, Clone)]
pub struct HostGroup {
    pub line: Line,
    pub name: GroupName,
    pub hosts: Vec<(Line, Iqn)>,
    pub portals: Option<Vec<Network>>,
    pub luns: Vec<Mapping>,
}

#[derive(Debug, Clone)]
pub struct Mapping {
    pub line: Line,
    pub disk: LuName,
    pub lun: Option<Lun>,
    pub read_only: Option<bool>,
}

#[derive(Debug, Clone)]
pub struct Auth {
    pub line: Line,
    pub subject: Subject,
    /// `None` for `chap: none`.
    pub chap: Option<Chap>,
    /// Whether `chap` or `mutual_secret` is spelled `None`, as a template prints a variable that has no value.
    pub is_doubtful: bool,
}

#[derive(Debug, Clone)]
pub struct Chap {
    pub name: Option<String>,
    pub secret: SecretSource,
    pub mutual_name: Option<String>,
    pub mutual_secret: Option<Option<SecretSource>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    Keep,
    File(String),
}
