//! One step of a plan: a request of `lus_map::change`, and its description for the user.

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::slice::from_ref;

use lus_map::change::floating::{self, AddPortal};
use lus_map::change::group::{self, LunsOnLeave, MapGroupLun, QuarantineContext};
use lus_map::change::location::{self, LocationScope};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::portals::{self, RestrictionScope};
use lus_map::change::remap::{self, Remap};
use lus_map::change::staged::Scope;
use lus_map::change::{allow, disk_group, host, nvme, schedule, target};
use lus_map::{
    Change, DaemonId, GroupName, Interval, Iqn, Limits, LimitsUpdate, Location, Logins, LuName, Lun, LusMap,
    Network, Origin, Refusal, SnapshotScope, SubsystemIdentity,
};
use serde::Serialize;

use crate::Line;
use crate::model::Scheduled;

/// A request, and the line of the spec that asks for it.
#[derive(Debug, Clone)]
pub struct Step {
    /// The line of the spec.
    pub line: Line,
    /// The request.
    pub op: Op,
    /// The description for the user. `None` if another step describes this one too.
    pub difference: Option<Difference>,
}

/// One difference between the cluster and the spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// The action that removes the difference.
    pub action: Action,
    /// The kind of object, such as `disk` or `host`.
    pub kind: &'static str,
    /// The object's name.
    pub name: String,
    /// The values that change. May be empty.
    pub details: String,
}

/// The kind of change to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The object is added.
    Add,
    /// A value of the object changes.
    Change,
    /// The object is removed.
    Remove,
}

impl Action {
    /// Describes this action on an object.
    pub fn on(self, kind: &'static str, name: impl Display, details: impl Display) -> Difference {
        Difference { action: self, kind, name: name.to_string(), details: details.to_string() }
    }
}

impl Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = match self.action {
            Action::Add => '+',
            Action::Change => '~',
            Action::Remove => '-',
        };
        let colon = if self.details.is_empty() { "" } else { ": " };
        write!(f, "{sign} {} {}{colon}{}", self.kind, self.name, self.details)
    }
}

/// The hosts that a LUN is mapped to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Audience {
    /// All hosts of the target.
    All,
    /// The members of a host group.
    Group(GroupName),
    /// One host.
    Host(Iqn),
}

impl Audience {
    fn host(&self) -> Option<&Iqn> {
        if let Self::Host(host) = self { Some(host) } else { None }
    }
}

/// A request of `lus_map::change` with its arguments. A leading [`Iqn`] is the target.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant is documented by the function that it calls")]
pub enum Op {
    AddPortal(AddPortal),
    RemovePortal(IpAddr),
    AddDisk(Box<AddLu>),
    ReleaseDisk(LuName),
    TrashDisk(LuName),
    ResizeVolatile(LuName, u64),
    DiskAccess(LuName, bool),
    DiskLimits(LuName, Limits),
    DetectZeroes(LuName, bool),
    Pin(LuName, Option<DaemonId>),
    Locate(LocationScope, Option<Location>),
    RemoveDisk(LuName),
    JoinDiskGroup(GroupName, Vec<LuName>),
    LeaveDiskGroup(GroupName, Vec<LuName>),
    RemoveDiskGroup(GroupName),
    AddSchedule(Scheduled, Interval, u32),
    RemoveSchedule(SnapshotScope, Interval),
    CreateTarget { iqn: Iqn, open: bool },
    IdentifySubsystem(Iqn, SubsystemIdentity),
    OfferCopy(Iqn, bool),
    OpenTarget(Iqn, bool),
    AllowTarget(Iqn, Vec<Network>),
    AllowTargetIfUnset(Iqn, Vec<Network>),
    RemoveTarget(Iqn),
    AddHost(Iqn, Iqn),
    AllowHost(Iqn, Iqn, Vec<Network>),
    HostTls(Iqn, Iqn, bool),
    RegisterByName(Iqn, Iqn, bool),
    HostLimits(Iqn, Iqn, Limits),
    RemoveHost(Iqn, Iqn),
    Bind(Iqn, RestrictionScope, Vec<Network>),
    CreateGroup(Iqn, GroupName),
    Join(Iqn, GroupName, Iqn),
    Leave(Iqn, GroupName, Iqn),
    RemoveGroup(Iqn, GroupName),
    Map { target: Iqn, to: Audience, lu: LuName, lun: Lun, read_only: bool },
    Unmap { target: Iqn, to: Audience, lu: LuName, lun: Lun },
}

impl Op {
    pub(crate) fn at(self, line: Line, difference: impl Into<Option<Difference>>) -> Step {
        Step { line, op: self, difference: difference.into() }
    }

    /// Whether this maps a disk for hosts that have at least that access to it in `map`.
    pub fn grants_nothing(&self, map: &LusMap) -> bool {
        let Self::Map { target, to, lu, read_only, .. } = self else { return false };
        let audience = match to {
            Audience::All => remap::Audience::All,
            Audience::Host(host) => remap::Audience::Host(host),
            Audience::Group(group) => remap::Audience::Group(group),
        };
        Remap { target, lu, audience, lun: None, read_only: *read_only }.grants_nothing(map)
    }

    /// The LUs and LUNs that the request reads or changes.
    pub(crate) fn scope(&self) -> Scope<'_> {
        match self {
            Self::AddDisk(request) => Scope::NewLu(request),
            Self::ReleaseDisk(name)
            | Self::TrashDisk(name)
            | Self::ResizeVolatile(name, _)
            | Self::DiskAccess(name, _)
            | Self::DiskLimits(name, _)
            | Self::DetectZeroes(name, _)
            | Self::Pin(name, _)
            | Self::Locate(LocationScope::Lu(name), _)
            | Self::RemoveDisk(name)
            | Self::AddSchedule(Scheduled::Disk(name), ..) => Scope::Lus(from_ref(name)),
            Self::JoinDiskGroup(_, names) | Self::LeaveDiskGroup(_, names) => Scope::Lus(names),
            Self::CreateGroup(..) => Scope::Lus(&[]),
            Self::Join(target, group, host) | Self::Leave(target, group, host) => {
                Scope::Member(target, group, host)
            }
            Self::AllowHost(target, host, _)
            | Self::HostTls(target, host, _)
            | Self::RegisterByName(target, host, _)
            | Self::RemoveHost(target, host) => Scope::Host(target, host),
            Self::Map { target, to, lu, lun, .. } | Self::Unmap { target, to, lu, lun } => match to {
                Audience::Group(group) => Scope::GroupLun(target, group, lu, *lun),
                to => Scope::Lun(target, to.host(), lu, *lun),
            },
            _ => Scope::All,
        }
    }

    /// Evaluates the request. No request is forced, so an object that another command has put to use is not removed.
    pub(crate) fn change(&self, map: &LusMap, origin: &Origin, logins: &Logins) -> Result<Change, Refusal> {
        let quarantine = QuarantineContext { logins, deleted: false };
        match self {
            Self::AddPortal(request) => floating::add(map, origin, request),
            Self::RemovePortal(ip) => floating::rm(map, origin, *ip),
            Self::AddDisk(request) => lu::add(map, origin, request),
            Self::ReleaseDisk(name) => lu::release(map, origin, name),
            Self::TrashDisk(name) => lu::trash(map, origin, name, false),
            Self::ResizeVolatile(name, bytes) => lu::resize_volatile(map, origin, name, *bytes),
            Self::DiskAccess(name, read_only) => lu::set_read_only(map, origin, name, *read_only),
            Self::DiskLimits(name, limits) => lu::limit(map, origin, name, &replace(limits)),
            Self::DetectZeroes(name, is_on) => lu::set_detect_zeroes(map, origin, name, *is_on),
            Self::Pin(name, Some(daemon)) => lu::pin(map, origin, name, Some(daemon)),
            Self::Pin(name, None) => lu::unpin(map, origin, name),
            Self::Locate(scope, at) => location::prefer(map, origin, scope, at.as_ref()),
            Self::RemoveDisk(name) => lu::remove(map, origin, name, false),
            Self::JoinDiskGroup(group, names) => disk_group::add(map, origin, group, names),
            Self::LeaveDiskGroup(group, names) => disk_group::leave(map, origin, group, names),
            Self::RemoveDiskGroup(group) => disk_group::remove(map, origin, group, false),
            Self::AddSchedule(of, every, keep) => {
                let scope = match of {
                    Scheduled::Group(name) => SnapshotScope::Group(name.clone()),
                    Scheduled::Disk(name) => SnapshotScope::Lu(
                        map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?.id,
                    ),
                };
                schedule::add(map, origin, &scope, *every, *keep)
            }
            Self::RemoveSchedule(scope, every) => schedule::remove(map, origin, scope, Some(*every)),
            Self::CreateTarget { iqn, open } => target::create(map, origin, iqn, *open),
            Self::IdentifySubsystem(nqn, identity) => nvme::set_identity(map, origin, nqn, identity),
            Self::OfferCopy(nqn, is_on) => nvme::set_copy(map, origin, nqn, *is_on),
            Self::OpenTarget(iqn, open) => target::set_open(map, origin, iqn, *open),
            Self::AllowTarget(iqn, networks) => allow::target(map, origin, iqn, networks),
            Self::AllowTargetIfUnset(iqn, networks) => {
                let kept = map.target(iqn).map(|it| &it.allow).filter(|it| !it.is_empty());
                allow::target(map, origin, iqn, kept.unwrap_or(networks))
            }
            Self::RemoveTarget(iqn) => target::remove(map, origin, iqn, false),
            Self::AddHost(target, name) => host::add(map, origin, target, name),
            Self::AllowHost(target, name, networks) => allow::host(map, origin, target, name, networks),
            Self::HostTls(target, name, tls) => host::require_tls(map, origin, target, name, *tls),
            Self::RegisterByName(target, name, is_on) => {
                host::register_by_name(map, origin, target, name, *is_on)
            }
            Self::HostLimits(target, name, limits) => {
                host::limit(map, origin, target, name, &replace(limits))
            }
            Self::RemoveHost(target, name) => host::remove(map, origin, target, name, false),
            Self::Bind(target, scope, networks) => portals::bind(map, origin, target, scope, networks),
            Self::CreateGroup(target, name) => group::add(map, origin, target, name, &[], quarantine),
            Self::Join(target, name, host) => {
                group::add(map, origin, target, name, from_ref(host), quarantine)
            }
            Self::Leave(target, name, host) => {
                group::leave(map, origin, (target, name), from_ref(host), LunsOnLeave::Unmap)
            }
            Self::RemoveGroup(target, name) => {
                group::remove(map, origin, (target, name), LunsOnLeave::Unmap, false)
            }
            Self::Map { target, to, lu, lun, read_only } => {
                let (target, lu, lun, read_only) = (target.clone(), lu.clone(), Some(*lun), *read_only);
                if let Audience::Group(name) = to {
                    let request = MapGroupLun { target, group: name.clone(), lu, lun, read_only };
                    return group::map_lun(map, origin, &request, quarantine);
                }
                let request = MapLun { target, lu, lun, host: to.host().cloned(), deleted: false, read_only };
                lun::map(map, origin, &request, logins)
            }
            Self::Unmap { target, to: Audience::Group(name), lu, lun } => {
                group::unmap_lun(map, origin, (target, name), lu, Some(*lun))
            }
            Self::Unmap { target, to, lu, lun } => {
                let (target, lu, host) = (target.clone(), lu.clone(), to.host().cloned());
                lun::unmap(map, origin, &UnmapLun { target, lu, lun: Some(*lun), host })
            }
        }
    }
}

/// The update that replaces all limits.
fn replace(limits: &Limits) -> LimitsUpdate {
    LimitsUpdate {
        iops: Some(limits.iops.map(NonZeroU64::get)),
        bandwidth: Some(limits.bandwidth.map(NonZeroU64::get)),
        read_iops: Some(limits.read_iops.map(NonZeroU64::get)),
        write_iops: Some(limits.write_iops.map(NonZeroU64::get)),
        read_bandwidth: Some(limits.read_bandwidth.map(NonZeroU64::get)),
        write_bandwidth: Some(limits.write_bandwidth.map(NonZeroU64::get)),
        burst_s: Some(limits.burst_s),
    }
}
