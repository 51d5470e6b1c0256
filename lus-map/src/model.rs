//! The map's entities as validated values. [`wire`](crate::map::wire) defines their stored form.

mod block_size;
pub mod crash;
pub(crate) mod disk_group;
pub(crate) mod flag;
pub(crate) mod key;
pub mod limits;
pub(crate) mod location;
pub(crate) mod lun_quarantine;
mod migration;
pub mod nvme;
pub(crate) mod operation;
pub(crate) mod portal;
pub(crate) mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use serde::Serialize;
use serde::ser::SerializeStruct;
use uuid::Uuid;

pub use self::block_size::{BlockSize, PhysicalBlockSize};
pub use self::migration::{Abort, Migration};
use crate::limits::Limits;
use crate::model::key::{GroupKey, HostKey, InstanceKey, LunKey};
use crate::model::lun_quarantine::Unmapped;
use crate::model::operation::{OPERATION_WRITER, RunningOperation};
use crate::value::designators::{DESIGNATORS_WRITER, Designators};
use crate::value::id::{
    ClientAddr, DaemonId, Epoch, GroupName, ImageSpec, Iqn, LuId, LuName, Lun, VolatileName, Wwn,
};
use crate::value::location::Location;
use crate::value::network::Network;
use crate::value::time::Timestamp;

/// The writer level (map format version) of this version of LUS. This version may modify only map entries whose
/// `min_writer` is at most this level.
pub const WRITER: u32 = 13;
/// The lowest writer level (map format version). Used as `min_writer` of map entries that older versions of LUS can
/// rewrite without losing anything.
pub(crate) const BASE_WRITER: u32 = 1;
/// The feature flags that this version of LUS supports in `Meta::required_features`.
pub const FEATURES: &[&str] = &[
    DISABLED,
    HOST_PORTALS,
    EXTENDED_NAMES,
    portal::FLOATING_PORTALS,
    ADDRESS_RULES,
    DISK_GROUPS,
    SCHEDULES,
    location::LOCATIONS,
    nvme::NVME,
    nvme::NVME_TLS,
    lun_quarantine::REUSED_LUNS,
    limits::READ_WRITE_LIMITS,
    REGISTER_BY_NAME,
];
/// The required feature of [`Host::register_by_name`]. An older daemon would deny the host the use of its registrations.
pub(crate) const REGISTER_BY_NAME: &str = "register-by-name";
/// The writer level that supports [`REGISTER_BY_NAME`].
pub(crate) const REGISTER_BY_NAME_WRITER: u32 = 13;
/// Maximum number of networks in one address rule.
pub const ALLOWED_MAX: usize = 256;
/// Maximum number of networks in the portal restriction of a host or group.
pub const NETWORKS_MAX: usize = 16;
/// The feature flag that the map requires while it contains an extended iSCSI name, one that older releases cannot
/// parse.
pub(crate) const EXTENDED_NAMES: &str = "extended-names";
/// Required feature while a target or host is restricted to source networks.
pub(crate) const ADDRESS_RULES: &str = "address-rules";
/// Required feature while a disk group exists.
pub(crate) const DISK_GROUPS: &str = "disk-groups";
/// Required feature while a snapshot schedule exists.
pub(crate) const SCHEDULES: &str = "snapshot-schedules";
/// Name in a map's `required_features` that disables the map. It is set when the map is restored to a different
/// cluster, and cleared by `lus map enable`. No daemon serves such a map, not even an older one that does not know the
/// feature.
pub(crate) const DISABLED: &str = "disabled";
/// Name that a map lists in `required_features` while any host is restricted to certain portals. Older daemons, which
/// would ignore the restriction, do not know the name and so refuse to load the map.
pub(crate) const HOST_PORTALS: &str = "host-portals";
/// Maximum number of portals per daemon. Each adds a line to every SendTargets response.
pub const PORTALS_MAX: usize = 64;
/// Maximum number of RADOS clients that the map lists for a daemon and that are not yet fenced (blocklisted), including
/// those left by the daemon's earlier runs.
pub const ADDRESSES_MAX: usize = 1024;
/// Number of fenced (blocklisted) RADOS clients that the map remembers per daemon. The oldest are dropped, because
/// fencing a client a second time is harmless.
pub const FENCED_MAX: usize = 64;
/// Maximum number of daemon instances that the map lists, per LU, as unable to serve that LU.
pub(crate) const REFUSED_MAX: usize = 16;
/// Maximum length in bytes of free-form text, such as a daemon's hostname or version.
pub(crate) const TEXT_BYTES_MAX: usize = 255;
/// A daemon that fails this many times within [`FLAPPING_WINDOW`] is flapping.
pub const FLAPPING_DOWNS: usize = 3;
/// The period over which [`FLAPPING_DOWNS`] failures are counted.
pub const FLAPPING_WINDOW: Duration = Duration::from_secs(600);
/// Number of failure times remembered per daemon. Must be at least [`FLAPPING_DOWNS`].
pub const DOWNS_MAX: usize = 8;
/// Default weight of a daemon, in thousandths. LUs are distributed among daemons in proportion to their weights.
pub const WEIGHT_DEFAULT: u32 = 1000;
/// Maximum weight of a daemon, in thousandths. The weight determines the daemon's share of the LUs.
pub const WEIGHT_MAX: u32 = 1_000_000;
/// Maximum length of the VPD 80h serial number in bytes. Common hosts keep no more than this.
pub const SERIAL_BYTES_MAX: usize = 64;
/// Maximum length of the T10 vendor identification in bytes (SPC-4 6.6.2).
pub const VENDOR_BYTES_MAX: usize = 8;
/// Maximum length of the product identification in bytes (SPC-4 6.6.2).
pub const PRODUCT_BYTES_MAX: usize = 16;
/// Default T10 vendor identification of an LU.
pub const VENDOR_DEFAULT: &str = "CEPH";
/// Default product identification of an LU.
pub const PRODUCT_DEFAULT: &str = "LUS";

/// Map-wide metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Meta {
    /// The lowest writer level (map format version) that a program needs in order to change anything in the map.
    pub min_writer: u32,
    /// The Ceph cluster that the map belongs to.
    pub fsid: Uuid,
    /// When the map was created.
    pub created: Timestamp,
    /// Features that a program must support in order to read this map.
    pub required_features: BTreeSet<String>,
    /// The election term of the latest leader; 0 before the first leader.
    pub leader_term: u64,
    /// The number of times that the daemons' Raft group has been reset. This version of LUS never increments it.
    pub raft_incarnation: u64,
    /// Cluster flags such as `noout`, `nomove` and `nofailover`.
    pub flags: BTreeSet<String>,
    /// The preferred location of each pool's LUs, by the pool's name.
    pub pool_locations: BTreeMap<String, Location>,
    /// The time of the last restore that followed a loss, or 0. The map does not know the LUNs of the maps that were created
    /// before it. An epoch would not do, because two restores of one backup can begin with the same one.
    #[serde(skip)]
    pub lost_before: Timestamp,
}

impl Meta {
    /// The features that the map requires but this version of LUS does not support.
    pub fn unknown_features(&self) -> Vec<String> {
        self.required_features.iter().filter(|name| !FEATURES.contains(&name.as_str())).cloned().collect()
    }

    /// Whether the map's logical units may be served. False for a map restored to a different cluster, until
    /// `lus map enable`.
    pub fn is_enabled(&self) -> bool {
        !self.required_features.contains(DISABLED)
    }
}

/// The cluster's leader for one election term: the daemon instance that marks daemons down, fails LUs over and
/// rebalances them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Leader {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The leader's daemon ID.
    pub daemon: DaemonId,
    /// The map epoch at which the leader's daemon registered in the map. Identifies one run of that daemon.
    pub up_from: Epoch,
    /// The leader's term. Always equal to [`Meta::leader_term`].
    pub term: u64,
    /// When the daemon became leader.
    pub taken: Timestamp,
}

impl Leader {
    /// The key of the leader's daemon instance.
    pub fn instance(&self) -> InstanceKey {
        InstanceKey { id: self.daemon.clone(), up_from: self.up_from }
    }
}

/// The lifecycle state of a daemon instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum InstanceState {
    /// The daemon has registered in the map, and is not known to have stopped or failed.
    Up,
    /// Shut down cleanly with no I/O in flight. All of its own RADOS clients are closed.
    Retired {
        /// The epoch that recorded the shutdown.
        down_at: Epoch,
    },
    /// Marked down by the leader. Its RADOS clients may still have I/O in flight.
    Down {
        /// The epoch that marked the instance down.
        down_at: Epoch,
    },
}

impl InstanceState {
    /// Whether the state is [`Up`](Self::Up).
    pub fn is_up(self) -> bool {
        self == Self::Up
    }

    /// The epoch at which the instance stopped being up.
    pub fn down_at(self) -> Option<Epoch> {
        match self {
            Self::Up => None,
            Self::Retired { down_at } | Self::Down { down_at } => Some(down_at),
        }
    }
}

/// A RADOS client on the OSD blocklist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fenced {
    /// The client's address.
    pub addr: ClientAddr,
    /// An OSD map epoch that contains the blocklist entry.
    pub osd_epoch: u64,
}

/// One run of a daemon. Each restart registers a new instance, which replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DaemonInstance {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The daemon's ID.
    pub id: DaemonId,
    /// The map epoch at which this run of the daemon registered in the map.
    pub up_from: Epoch,
    /// Whether this run of the daemon is up, has shut down cleanly (retired), or was marked down.
    #[serde(flatten)]
    pub state: InstanceState,
    /// The daemon's target portal group tag (RFC 7143 3.4.1), also its relative target port ID. Stable across restarts.
    pub portal_group_tag: NonZeroU16,
    /// The addresses on which the daemon accepts iSCSI connections.
    pub portals: Vec<SocketAddr>,
    /// The hostname of the daemon's node.
    pub hostname: String,
    /// The `lusd` version.
    pub version: String,
    /// When this run of the daemon registered in the map.
    pub registered: Timestamp,
    /// Address of the RADOS client through which the daemon accesses the map and the LUs' ownership records. `None`
    /// once that client is fenced (blocklisted) or shut down.
    pub control_addr: Option<ClientAddr>,
    /// Addresses of the RADOS clients through which the daemon accesses RBD images. Each is listed here before it first
    /// opens an image for writing.
    pub data_addrs: Vec<ClientAddr>,
    /// RADOS clients of this daemon's earlier runs that are not yet known to be fenced (blocklisted).
    pub to_fence: Vec<ClientAddr>,
    /// The daemon's RADOS clients that have been fenced (blocklisted), oldest first, at most [`FENCED_MAX`].
    pub fenced: Vec<Fenced>,
    /// The daemon's weight when LUs are distributed among daemons, in thousandths of the default weight.
    pub weight: u32,
    /// Whether the daemon is marked out, and so gets no LUs.
    pub out: bool,
    /// The times at which this daemon failed without a clean shutdown, oldest first, at most [`DOWNS_MAX`].
    pub downs: Vec<Timestamp>,
    /// Whether this daemon is handing its LUs over to other daemons, in order to shut down or because it reaches none.
    pub leaving: bool,
    /// The subset of `portals` that was auto-detected on the Ceph network, if the daemon also has other portals.
    /// Portals in this subset are advertised only to hosts that connect from the Ceph network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ceph_portals: Vec<SocketAddr>,
    /// The address on which the daemon accepts peer connections, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<SocketAddr>,
    /// The writer level (newest map format version) that the daemon's software supports, or 0 if it was not recorded.
    #[serde(skip)]
    pub writer: u32,
    /// The subnets of floating portals in which the daemon has an interface and can configure addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub portal_subnets: Vec<Network>,
    /// The entries of `portal_subnets` whose link has only just come back, so that its switch port may not forward yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settling_subnets: Vec<Network>,
    /// The addresses on which the daemon accepts NVMe/TCP connections. Empty while the map has no subsystem.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nvme_portals: Vec<SocketAddr>,
    /// The entries of the daemon's option `crush_location`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub locations: BTreeSet<Location>,
}

impl DaemonInstance {
    /// The instance's key in the map.
    pub fn key(&self) -> InstanceKey {
        InstanceKey { id: self.id.clone(), up_from: self.up_from }
    }

    /// The daemon's portals for the protocol of `target`.
    pub fn portals_for(&self, target: &Iqn) -> &[SocketAddr] {
        if target.is_nqn() { &self.nvme_portals } else { &self.portals }
    }

    /// The daemon's RADOS clients that are not known to be fenced (blocklisted), including those left by its earlier
    /// runs.
    pub fn unfenced(&self) -> impl Iterator<Item = &ClientAddr> {
        self.control_addr.iter().chain(&self.data_addrs).chain(&self.to_fence)
    }

    /// Whether the daemon is eligible to own LUs: up, not marked out, not shutting down, and with a non-zero weight.
    pub fn is_eligible(&self) -> bool {
        self.state.is_up() && !self.leaving && !self.out && self.weight > 0
    }

    /// Whether the daemon failed [`FLAPPING_DOWNS`] times within [`FLAPPING_WINDOW`], most recently less than one
    /// window ago. Automatic rebalancing moves no LUs to a flapping daemon.
    pub fn is_flapping(&self, now: Timestamp) -> bool {
        let Some(first) = self.downs.len().checked_sub(FLAPPING_DOWNS).map(|at| self.downs[at]) else {
            return false;
        };
        let last = self.downs[self.downs.len() - 1];
        last.distance(first) <= FLAPPING_WINDOW && now.distance(last) < FLAPPING_WINDOW
    }

    /// Whether the map was restored after this instance started. A restore ends every instance, which is no failure.
    pub(crate) fn predates(&self, meta: &Meta) -> bool {
        self.registered < meta.created
    }

    /// Records that an instance of this daemon failed without a clean shutdown.
    pub(crate) fn record_failure(&mut self, at: Timestamp) {
        self.downs.push(at);
        let excess = self.downs.len().saturating_sub(DOWNS_MAX);
        self.downs.drain(..excess);
    }
}

/// An iSCSI target or NVMe subsystem. Every daemon serves every target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Target {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target's iSCSI name or NQN.
    pub iqn: Iqn,
    /// Whether any initiator may log in, without authentication.
    pub open: bool,
    /// When the target was created.
    pub created: Timestamp,
    /// The source networks that logins must come from. Empty means unrestricted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Network>,
    /// The serial number and model of a subsystem, unless they are the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<nvme::SubsystemIdentity>,
    /// Whether the controllers of a subsystem offer the NVMe Copy command.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copy: bool,
}

/// An initiator that is allowed to log in to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Host {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// The initiator.
    pub initiator: Iqn,
    /// When the host was added.
    pub created: Timestamp,
    /// The host's QoS limits, enforced separately by each daemon.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// The host's group, whose LUNs are mapped to the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// The networks whose portals the host may use. If empty, the restriction of the host's group applies, if there is
    /// one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<Network>,
    /// Whether `portals` was copied from a host group when the host left that group. Such a restriction is dropped when
    /// the host joins a group.
    #[serde(skip)]
    pub portals_of_group: bool,
    /// The source networks that the host must log in from, in addition to the target's rule. Empty means unrestricted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Network>,
    /// Whether the host must connect with TLS. Its keys are in the secrets, and without one it cannot connect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// Whether the host's new SCSI registrations belong to its name, whatever the ISID.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub register_by_name: bool,
}

impl Host {
    /// The host's key in the map.
    pub fn key(&self) -> HostKey {
        HostKey { target: self.target.clone(), initiator: self.initiator.clone() }
    }

    /// Sets `min_writer` to the map format version that the host's fields require. A higher value, set by a newer
    /// version of LUS, is kept.
    pub(crate) fn update_min_writer(&mut self) {
        let needs = match () {
            () if self.register_by_name => REGISTER_BY_NAME_WRITER,
            () if self.limits.is_directional() => limits::READ_WRITE_LIMITS_WRITER,
            () if self.group.is_some() || !self.portals.is_empty() => GROUP_WRITER,
            () => BASE_WRITER,
        };
        let is_derived = [GROUP_WRITER, limits::READ_WRITE_LIMITS_WRITER, REGISTER_BY_NAME_WRITER]
            .contains(&self.min_writer);
        self.min_writer = if is_derived { needs } else { self.min_writer.max(needs) };
    }
}

/// Writer level (map format version) needed to modify the map entries that involve a host group, because older versions
/// would update one of these entries without the others. Also needed for hosts with a portal restriction.
pub(crate) const GROUP_WRITER: u32 = 5;

/// A group of hosts in one target that share a set of LUNs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostGroup {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// The group's name, unique within the target.
    pub name: GroupName,
    /// When the group was created.
    pub created: Timestamp,
    /// The LUNs mapped to every member, sorted by LUN.
    pub luns: Vec<GroupLun>,
    /// The networks whose portals the members may use. Empty means unrestricted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<Network>,
}

/// An LU that is mapped to every member of a host group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct GroupLun {
    /// The LUN.
    pub lun: Lun,
    /// The logical unit.
    pub lu: LuId,
    /// Whether the mapping is read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

impl HostGroup {
    /// The group's key in the map.
    pub fn key(&self) -> GroupKey {
        GroupKey { target: self.target.clone(), name: self.name.clone() }
    }
}

/// The mapping of an LU to a LUN in a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LunMapping {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// The LUN.
    pub lun: Lun,
    /// The host that the mapping applies to, or `None` for all hosts that may log in.
    pub host: Option<Iqn>,
    /// The logical unit.
    pub lu: LuId,
    /// When the mapping was created.
    pub created: Timestamp,
    /// Whether the LU is read-only through this mapping.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The host group that this per-host mapping comes from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// Set if the LUN has been unmapped. The entry then only reserves (quarantines) the number, because hosts may still
    /// have it cached.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Unmapped>,
    /// Set if the number was [reused](crate::change::attach) while the host may have had another disk there. The LUN is
    /// then served only at these portal addresses, through which the host has scanned it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scanned: Option<Vec<std::net::IpAddr>>,
}

impl LunMapping {
    /// The mapping's key in the map.
    pub fn key(&self) -> LunKey {
        LunKey { target: self.target.clone(), lun: self.lun, host: self.host.clone() }
    }
}

/// Writer level (map format version) needed to modify a read-only LUN mapping. Older versions would allow writes
/// through the mapping.
pub(crate) const READ_ONLY_WRITER: u32 = 4;

/// The backing store of an LU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// An RBD image.
    Rbd {
        /// The image's pool, namespace and name.
        image: ImageSpec,
        /// The RBD image ID, which distinguishes this image from a later one with the same name.
        image_id: String,
    },
    /// The daemon's memory. The data is lost when the daemon stops.
    Ram {
        /// The part of the name after `ram:`.
        name: VolatileName,
        /// Size in bytes.
        size_bytes: u64,
    },
    /// No storage: reads return zeroes and writes are discarded.
    Null {
        /// The part of the name after `null:`.
        name: VolatileName,
        /// Size in bytes.
        size_bytes: u64,
    },
}

impl Backend {
    /// The user-facing name of the LU.
    pub fn name(&self) -> LuName {
        match self {
            Self::Rbd { image, .. } => LuName::Rbd(image.clone()),
            Self::Ram { name, .. } => LuName::Ram(name.clone()),
            Self::Null { name, .. } => LuName::Null(name.clone()),
        }
    }

    /// Equivalent to comparing [`name`](Self::name) with `name`, but without building a name.
    pub fn is_named(&self, name: &LuName) -> bool {
        match (self, name) {
            (Self::Rbd { image, .. }, LuName::Rbd(wanted)) => image == wanted,
            (Self::Ram { name, .. }, LuName::Ram(wanted)) => name == wanted,
            (Self::Null { name, .. }, LuName::Null(wanted)) => name == wanted,
            _ => false,
        }
    }

    /// The pool of an RBD image.
    pub fn pool(&self) -> Option<&str> {
        if let Self::Rbd { image, .. } = self { Some(image.pool()) } else { None }
    }

    /// The size of a `ram:` or `null:` LU in bytes. `None` for an RBD image, whose size is not stored in the map.
    pub fn size_bytes(&self) -> Option<u64> {
        match self {
            Self::Rbd { .. } => None,
            Self::Ram { size_bytes, .. } | Self::Null { size_bytes, .. } => Some(*size_bytes),
        }
    }
}

impl Serialize for Backend {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (kind, image_id) = match self {
            Self::Rbd { image_id, .. } => ("rbd", Some(image_id)),
            Self::Ram { .. } => ("ram", None),
            Self::Null { .. } => ("null", None),
        };
        let mut view = serializer.serialize_struct("Backend", 3)?;
        view.serialize_field("name", &self.name())?;
        view.serialize_field("backend", kind)?;
        match image_id {
            Some(image_id) => view.serialize_field("image_id", image_id)?,
            None => view.serialize_field("size_bytes", &self.size_bytes())?,
        }
        view.end()
    }
}

/// Writer level (map format version) needed to modify an LU with a non-default physical block size, a field that older
/// versions of LUS would drop when rewriting the entry.
pub(crate) const PHYSICAL_BLOCK_WRITER: u32 = 2;
/// Writer level (map format version) needed to modify an LU that `lus lu release` has taken out of service. Older
/// versions of LUS would lose the flag and serve the LU again.
pub(crate) const RELEASED_WRITER: u32 = 3;
/// Writer level (map format version) needed to modify an LU with QoS limits, which older versions of LUS would drop
/// when rewriting the entry.
pub(crate) const LIMITS_WRITER: u32 = 4;
/// Writer level (map format version) needed to modify an LU that is being migrated, because older versions would lose
/// the migration state. While the migration briefly takes the LU out of service, daemons that support this version make
/// hosts wait, whereas older daemons report NOT READY.
pub const MIGRATION_WRITER: u32 = 6;
/// Writer level needed to modify an LU with zero detection, which older versions would drop. No feature is required,
/// because an older owner stores the same data.
pub(crate) const DETECT_ZEROES_WRITER: u32 = 12;
/// Number of former names kept per LU. An LU's name changes when its image or pool is renamed.
pub(crate) const FORMER_NAMES_MAX: usize = 4;

/// A logical unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Lu {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The LU's permanent ID.
    pub id: LuId,
    /// The backing store, which also determines the LU's name.
    #[serde(flatten)]
    pub backend: Backend,
    /// The logical block size.
    pub block_size: BlockSize,
    /// The physical block size.
    pub physical_block_size: PhysicalBlockSize,
    /// The world wide name. If `None`, as for LUs from before LUS 0.7, an NAA 3 name is derived from `id`.
    pub wwn: Option<Wwn>,
    /// The other designators that an imported disk had on its former target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub designators: Option<Designators>,
    /// The LU's UUID as an NVMe namespace, if that is not `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// The unit serial number (VPD 80h).
    pub serial: String,
    /// T10 vendor identification.
    pub vendor: String,
    /// Product identification.
    pub product: String,
    /// Whether the LU rejects writes.
    pub read_only: bool,
    /// When the LU was added.
    pub created: Timestamp,
    /// The ID of the image's pool, which survives a pool rename. `None` if not yet known.
    pub pool_id: Option<u64>,
    /// The LU's names before its image or pool was renamed, most recent first.
    pub former_names: Vec<LuName>,
    /// Whether the LU was taken out of service, for example by `lus lu release`. No daemon serves it until an
    /// administrator puts it back.
    pub released: bool,
    /// The LU's QoS limits, which apply to all hosts combined.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// When the image was moved to the RBD trash. Such an LU also has `released` set, so no daemon serves it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trashed: Option<Timestamp>,
    /// The migration in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// The operations that `lus` commands have started on this LU and not yet finished.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<RunningOperation>,
    /// Set after a RADOS client hung while opening this LU's image. Daemons then open the image in a dedicated RADOS
    /// client, until an open succeeds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub suspect: bool,
    /// The LU's own preferred location, which overrides that of its pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// Whether a write of zeroes to an unallocated range of the image leaves that range unallocated.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub detect_zeroes: bool,
}

impl Lu {
    /// The user-facing name of the LU.
    pub fn name(&self) -> LuName {
        self.backend.name()
    }

    /// Returns a copy of the LU with `edit` applied and `min_writer` (the map format version needed to modify the
    /// entry) recomputed. A higher value, set by a newer version of LUS, is kept.
    pub(crate) fn edited(&self, edit: impl FnOnce(&mut Self)) -> Self {
        let mut lu = self.clone();
        edit(&mut lu);
        let kept = if self.min_writer == self.required_writer() { BASE_WRITER } else { self.min_writer };
        Self { min_writer: kept.max(lu.required_writer()), ..lu }
    }

    /// The explicitly assigned WWNs that the LU reports.
    pub fn assigned_wwns(&self) -> impl Iterator<Item = &Wwn> {
        self.wwn.iter().chain(self.designators.as_ref().and_then(Designators::second_wwn))
    }

    /// The lowest writer level (map format version) that supports all fields that this LU uses.
    pub(crate) fn required_writer(&self) -> u32 {
        let is_aborting = self.migration.as_ref().is_some_and(|migration| migration.abort.is_some());
        match () {
            () if self.limits.is_directional() => limits::READ_WRITE_LIMITS_WRITER,
            () if self.detect_zeroes => DETECT_ZEROES_WRITER,
            () if self.location.is_some() => location::LOCATION_WRITER,
            () if self.uuid.is_some() => nvme::NVME_WRITER,
            () if is_aborting || !self.operations.is_empty() => OPERATION_WRITER,
            () if self.designators.is_some() => DESIGNATORS_WRITER,
            () if self.migration.is_some() => MIGRATION_WRITER,
            () if !self.limits.is_none() => LIMITS_WRITER,
            () if self.released => RELEASED_WRITER,
            () if self.physical_block_size != PhysicalBlockSize::default() => PHYSICAL_BLOCK_WRITER,
            () => BASE_WRITER,
        }
    }
}

/// Why an LU was assigned to the daemon that currently owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementReason {
    /// The first assignment to a daemon, made when the LU was added.
    Created,
    /// Assigned by a daemon that found that no daemon owned the LU.
    Registered,
    /// Moved by an administrator. The LU stays on that daemon as long as the daemon is eligible to own LUs.
    Moved,
    /// Pinned to this daemon by an administrator.
    Pinned,
    /// Moved off a daemon that was drained, shut down or removed.
    Drained,
    /// Moved by the leader because the previous owner was not up.
    Failover,
    /// Moved by the leader to the LU's preferred daemon: the one that it is pinned to, or else the one chosen by
    /// hashing.
    Rebalanced,
    /// Moved because the previous owner could not serve the LU.
    Refused,
    /// A reason that only a newer version of LUS knows, as its raw number.
    Other(i32),
}

impl PlacementReason {
    /// Whether only the leader may move an LU to another daemon for this reason. False for reasons that this version of
    /// LUS does not know.
    pub(crate) fn requires_leader(self) -> bool {
        match self {
            Self::Created | Self::Registered | Self::Failover | Self::Rebalanced => true,
            Self::Moved | Self::Pinned | Self::Drained | Self::Refused | Self::Other(_) => false,
        }
    }
}

impl Serialize for PlacementReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The daemon that should own an LU. Actual ownership comes from holding the RBD exclusive lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Placement {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry. See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The logical unit.
    pub lu: LuId,
    /// The daemon that should serve the LU.
    pub owner: DaemonId,
    /// The map epoch in which the LU was assigned to `owner`.
    pub since: Epoch,
    /// Why the LU was assigned to the daemon `owner`.
    pub reason: PlacementReason,
    /// Whether the LU is pinned to a daemon, that is, whether [`pin`](Self::pin) is set.
    pub pinned: bool,
    /// The daemon that an administrator pinned the LU to. The LU is assigned to that daemon whenever the daemon is
    /// eligible to own LUs.
    pub pin: Option<DaemonId>,
    /// When the LU was assigned to the daemon `owner`, or 0 if unknown.
    pub moved: Timestamp,
    /// Daemon instances that reported that they cannot serve the LU, at most `REFUSED_MAX`. They are avoided, if
    /// possible, when an owner is chosen.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<InstanceKey>,
}

/// Whether `text` can be printed on one line: at most `TEXT_BYTES_MAX` bytes, with no control characters.
pub(crate) fn is_line_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control)
}
