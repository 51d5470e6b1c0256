//! The entities of the map as values. What is in here is checked; how it is stored is in [`wire`](crate::wire).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use serde::Serialize;
use serde::ser::SerializeStruct;
use uuid::Uuid;

use crate::id::{
    ClientAddr, DaemonId, Epoch, GroupName, ImageSpec, Iqn, LuId, LuName, Lun, VolatileName, Wwn,
};
use crate::key::{GroupKey, HostKey, InstanceKey, LunKey};
use crate::known::Gone;
use crate::limits::Limits;
use crate::network::Network;
use crate::operation::{OPERATION_WRITER, Running};
use crate::time::Timestamp;

/// The writer level of this program: it may write what asks for no more (`min_writer`).
pub const WRITER: u32 = 7;
/// What entities ask for that hold nothing which older programs would lose.
pub(crate) const BASE_WRITER: u32 = 1;
/// The required features that this program knows.
pub const FEATURES: &[&str] = &[DISABLED, HOST_PORTALS, crate::change::names::EXTENDED_NAMES];
/// Required by a map that was restored on another cluster, until `lus map enable`: nothing is served, by older programs either.
pub(crate) const DISABLED: &str = "disabled";
/// Required by a map in which hosts may use some portals only: older daemons would let them in at all.
pub(crate) const HOST_PORTALS: &str = "host-portals";
/// Portals that a daemon announces at most; each is a line in every SendTargets answer.
pub const PORTALS_MAX: usize = 64;
/// RADOS clients of a daemon on record at most, fenced ones apart: some per start, of as many starts as went unfenced.
pub const ADDRESSES_MAX: usize = 1024;
/// Fenced clients remembered per daemon; the oldest ones are forgotten, fencing them again does no harm.
pub const FENCED_MAX: usize = 64;
/// Daemons that are remembered as those that cannot serve a unit.
pub(crate) const REFUSED_MAX: usize = 16;
/// Longest host name or version text of a daemon in bytes.
pub(crate) const TEXT_BYTES_MAX: usize = 255;
/// A daemon that goes down so often within [`FLAPPING_WINDOW`] is flapping.
pub const FLAPPING_DOWNS: usize = 3;
/// See [`FLAPPING_DOWNS`].
pub const FLAPPING_WINDOW: Duration = Duration::from_secs(600);
/// Downs remembered per daemon: more than make it a flapping one.
pub const DOWNS_MAX: usize = 8;
/// The weight of a daemon that has none set, in thousandths.
pub const WEIGHT_DEFAULT: u32 = 1000;
/// The highest weight in thousandths.
pub const WEIGHT_MAX: u32 = 1_000_000;
/// VPD 80h serial in bytes at most: what common hosts keep of it.
pub const SERIAL_BYTES_MAX: usize = 64;
/// T10 vendor identification in bytes at most (SPC-4 6.6.2).
pub const VENDOR_BYTES_MAX: usize = 8;
/// Product identification in bytes at most (SPC-4 6.6.2).
pub const PRODUCT_BYTES_MAX: usize = 16;
/// The vendor of a logical unit that has none set.
pub const VENDOR_DEFAULT: &str = "CEPH";
/// The product of a logical unit that has none set.
pub const PRODUCT_DEFAULT: &str = "LUS";

/// What concerns the map as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Meta {
    /// Who has less than this writer level must not change anything in the map.
    pub min_writer: u32,
    /// The Ceph cluster that the map belongs to.
    pub fsid: Uuid,
    /// When the map was created.
    pub created: Timestamp,
    /// What a program must know to read this map at all.
    pub required_features: BTreeSet<String>,
    /// The term of the latest leader; 0 before the first.
    pub leader_term: u64,
    /// Raised by each reset of the quorum.
    pub raft_incarnation: u64,
    /// What an administrator has set: `noout`, `nomove`, `nofailover`.
    pub flags: BTreeSet<String>,
}

impl Meta {
    /// The required features that this program does not know.
    pub fn unknown_features(&self) -> Vec<String> {
        self.required_features.iter().filter(|name| !FEATURES.contains(&name.as_str())).cloned().collect()
    }

    /// Whether the map's logical units may be served.
    pub fn is_enabled(&self) -> bool {
        !self.required_features.contains(DISABLED)
    }
}

/// Who leads: places what failed, balances, declares down. One in each term.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Leader {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The daemon.
    pub daemon: DaemonId,
    /// Its start.
    pub up_from: Epoch,
    /// The term: that of [`Meta::leader_term`].
    pub term: u64,
    /// When it took the leadership.
    pub taken: Timestamp,
}

impl Leader {
    /// The key of the start that leads.
    pub fn instance(&self) -> InstanceKey {
        InstanceKey { id: self.daemon.clone(), up_from: self.up_from }
    }
}

/// Whether a start of a daemon still counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum InstanceState {
    /// It registered, and nothing else is known.
    Up,
    /// It ended with nothing in flight; none of its own clients is left.
    Retired {
        /// The epoch that says so.
        down_at: Epoch,
    },
    /// It was declared down; its clients may still have something in flight.
    Down {
        /// The epoch that says so.
        down_at: Epoch,
    },
}

impl InstanceState {
    /// Whether it is [`Up`](Self::Up).
    pub fn is_up(self) -> bool {
        self == Self::Up
    }

    /// The epoch since which it is not up.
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
    /// The client.
    pub addr: ClientAddr,
    /// An OSD map epoch that has the entry.
    pub osd_epoch: u64,
}

/// One start of a daemon. A later start of the same daemon is another instance and takes this one's place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DaemonInstance {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The daemon.
    pub id: DaemonId,
    /// The epoch that the registration made.
    pub up_from: Epoch,
    /// Whether it still counts.
    #[serde(flatten)]
    pub state: InstanceState,
    /// The daemon's target portal group tag (RFC 7143 3.4.1) and relative target port id: the same at every start.
    pub portal_group_tag: NonZeroU16,
    /// Where it accepts iSCSI.
    pub portals: Vec<SocketAddr>,
    /// The name of its machine.
    pub hostname: String,
    /// The version of its program.
    pub version: String,
    /// When it registered.
    pub registered: Timestamp,
    /// Its RADOS client for map and records; none once that is fenced or ended.
    pub control_addr: Option<ClientAddr>,
    /// Its RADOS clients for images, on record before their first read-write open.
    pub data_addrs: Vec<ClientAddr>,
    /// Clients of older instances that are not known to be fenced.
    pub to_fence: Vec<ClientAddr>,
    /// Clients that are fenced, oldest first, at most [`FENCED_MAX`].
    pub fenced: Vec<Fenced>,
    /// Its share of the logical units, in thousandths of the common one.
    pub weight: u32,
    /// Whether it is kept from getting logical units.
    pub out: bool,
    /// When starts of this daemon went down without an end in order, oldest first, at most [`DOWNS_MAX`].
    pub downs: Vec<Timestamp>,
    /// Whether this start hands over its units, to end.
    pub leaving: bool,
    /// Of its portals, those that it found on the network by which it talks to Ceph, where it found others too: for hosts that come by
    /// that network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ceph_portals: Vec<SocketAddr>,
    /// Where other daemons reach it; none: they do not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<SocketAddr>,
    /// The writer level of its program; 0: it did not say.
    #[serde(skip)]
    pub writer: u32,
}

impl DaemonInstance {
    /// Its key.
    pub fn key(&self) -> InstanceKey {
        InstanceKey { id: self.id.clone(), up_from: self.up_from }
    }

    /// The clients on record that are not known to be fenced: its own and the inherited ones.
    pub fn unfenced(&self) -> impl Iterator<Item = &ClientAddr> {
        self.control_addr.iter().chain(&self.data_addrs).chain(&self.to_fence)
    }

    /// Whether it may get logical units: up, not about to end, in, and of some weight.
    pub fn takes_units(&self) -> bool {
        self.state.is_up() && !self.leaving && !self.out && self.weight > 0
    }

    /// Whether it goes down so often that units do not come to it by themselves: [`FLAPPING_DOWNS`] times within
    /// [`FLAPPING_WINDOW`], and for as long since the last time.
    pub fn is_flapping(&self, now: Timestamp) -> bool {
        let Some(first) = self.downs.len().checked_sub(FLAPPING_DOWNS).map(|at| self.downs[at]) else {
            return false;
        };
        let last = self.downs[self.downs.len() - 1];
        last.distance(first) <= FLAPPING_WINDOW && now.distance(last) < FLAPPING_WINDOW
    }

    /// Remembers that a start went down without an end in order.
    pub(crate) fn note_down(&mut self, at: Timestamp) {
        self.downs.push(at);
        let excess = self.downs.len().saturating_sub(DOWNS_MAX);
        self.downs.drain(..excess);
    }
}

/// An iSCSI target: a node name that every daemon answers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Target {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The node name.
    pub iqn: Iqn,
    /// Whether any initiator may log in, without authentication.
    pub open: bool,
    /// When it was created.
    pub created: Timestamp,
}

/// An initiator that a target names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Host {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// The initiator.
    pub initiator: Iqn,
    /// When it was added.
    pub created: Timestamp,
    /// How much it may do at each daemon.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// The group that it is in: it has the group's LUNs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// It may use the portals in these networks only; none: those of its group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<Network>,
    /// These are of the group that it has left, and end when it joins one.
    #[serde(skip)]
    pub portals_of_group: bool,
}

impl Host {
    /// Its key.
    pub fn key(&self) -> HostKey {
        HostKey { target: self.target.clone(), initiator: self.initiator.clone() }
    }

    /// Asks for what its values ask for. What a newer program asked for besides stays.
    pub(crate) fn raise(&mut self) {
        let needs = if self.group.is_some() || !self.portals.is_empty() { GROUP_WRITER } else { BASE_WRITER };
        self.min_writer = if self.min_writer == GROUP_WRITER { needs } else { self.min_writer.max(needs) };
    }
}

/// What asks for it that belongs to a group of hosts: older programs would change one part without the others. So does a host that is bound to
/// portals.
pub(crate) const GROUP_WRITER: u32 = 5;

/// Hosts of a target that get disks together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostGroup {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// Its name in the target.
    pub name: GroupName,
    /// When it was created.
    pub created: Timestamp,
    /// What each of its hosts has, by number.
    pub luns: Vec<GroupLun>,
    /// Its hosts may use the portals in these networks only; none: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<Network>,
}

/// A logical unit that each host of a group has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct GroupLun {
    /// The number.
    pub lun: Lun,
    /// The logical unit.
    pub lu: LuId,
    /// The hosts may not write.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

impl HostGroup {
    /// Its key.
    pub fn key(&self) -> GroupKey {
        GroupKey { target: self.target.clone(), name: self.name.clone() }
    }
}

/// A logical unit under a number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LunMapping {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The target.
    pub target: Iqn,
    /// The number.
    pub lun: Lun,
    /// The one host that sees it; none: all that may log in.
    pub host: Option<Iqn>,
    /// The logical unit.
    pub lu: LuId,
    /// When it was mapped.
    pub created: Timestamp,
    /// Who sees it here may not write.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The group that gives it to the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// Set once it was taken away, as long as hosts may know the number.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Gone>,
}

impl LunMapping {
    /// Its key.
    pub fn key(&self) -> LunKey {
        LunKey { target: self.target.clone(), lun: self.lun, host: self.host.clone() }
    }
}

/// What a LUN asks for that may only be read: older programs would have it written.
pub(crate) const READ_ONLY_WRITER: u32 = 4;

/// What holds the blocks of a logical unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// An RBD image.
    Rbd {
        /// Where it is found.
        image: ImageSpec,
        /// librbd's id of it: another image of the same name has another.
        image_id: String,
    },
    /// Memory of the daemon; lost with it.
    Ram {
        /// The part of the name after `ram:`.
        name: VolatileName,
        /// Size in bytes.
        size_bytes: u64,
    },
    /// Nothing: reads give zeroes.
    Null {
        /// The part of the name after `null:`.
        name: VolatileName,
        /// Size in bytes.
        size_bytes: u64,
    },
}

impl Backend {
    /// What an administrator calls the unit.
    pub fn name(&self) -> LuName {
        match self {
            Self::Rbd { image, .. } => LuName::Rbd(image.clone()),
            Self::Ram { name, .. } => LuName::Ram(name.clone()),
            Self::Null { name, .. } => LuName::Null(name.clone()),
        }
    }

    /// Whether this backend's unit is called `name`; [`name`](Self::name) without making one.
    pub fn is_named(&self, name: &LuName) -> bool {
        match (self, name) {
            (Self::Rbd { image, .. }, LuName::Rbd(wanted)) => image == wanted,
            (Self::Ram { name, .. }, LuName::Ram(wanted)) => name == wanted,
            (Self::Null { name, .. }, LuName::Null(wanted)) => name == wanted,
            _ => false,
        }
    }

    /// Size in bytes where the map holds it: volatile units only, an image knows its own.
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

/// The size of a logical block (SBC-3 4.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BlockSize {
    /// 512 bytes.
    B512,
    /// 4096 bytes.
    B4096,
}

impl BlockSize {
    /// The size of `bytes`, if it is one of the two.
    pub fn new(bytes: u32) -> Option<Self> {
        match bytes {
            512 => Some(Self::B512),
            4096 => Some(Self::B4096),
            _ => None,
        }
    }

    /// In bytes.
    pub fn bytes(self) -> u32 {
        match self {
            Self::B512 => 512,
            Self::B4096 => 4096,
        }
    }
}

impl Serialize for BlockSize {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(self.bytes())
    }
}

/// The size of a physical block (SBC-3 4.6): what hosts align to. A power of two of bytes, a logical block at least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct PhysicalBlockSize(u32);

impl PhysicalBlockSize {
    /// The smallest one, in bytes.
    pub const MIN: u32 = 512;
    /// The greatest one, in bytes: BlueStore's largest allocation unit in the field.
    pub const MAX: u32 = 65536;

    /// The size of `bytes`, if it is a power of two within the bounds.
    pub fn new(bytes: u32) -> Option<Self> {
        (bytes.is_power_of_two() && (Self::MIN..=Self::MAX).contains(&bytes)).then_some(Self(bytes))
    }

    /// In bytes.
    pub fn bytes(self) -> u32 {
        self.0
    }

    /// Base 2 logarithm of how many logical blocks it has; `None` if it is less than one.
    pub fn exponent(self, block_size: BlockSize) -> Option<u8> {
        let blocks = self.0 / block_size.bytes();
        blocks.checked_ilog2().map(|exponent| exponent as u8)
    }
}

impl Default for PhysicalBlockSize {
    /// 4096 bytes: BlueStore's allocation unit.
    fn default() -> Self {
        Self(4096)
    }
}

/// What an entity asks for that has a physical block size of its own: older programs would lose it.
pub(crate) const PHYSICAL_BLOCK_WRITER: u32 = 2;
/// What a released unit asks for: older programs would serve it again.
pub(crate) const RELEASED_WRITER: u32 = 3;
/// What a unit with limits asks for: older programs would lose them.
pub(crate) const LIMITS_WRITER: u32 = 4;
/// What a unit asks for whose data goes to another image: older programs would forget that. Their daemons tell hosts of one that is let go of for
/// a moment that it is not ready; these have them wait.
pub const MIGRATION_WRITER: u32 = 6;
/// Former names of a unit that are kept.
pub(crate) const FORMER_NAMES_MAX: usize = 4;

/// A logical unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Lu {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// Its id, for its whole life.
    pub id: LuId,
    /// What holds its blocks; also gives the name.
    #[serde(flatten)]
    pub backend: Backend,
    /// The size of its blocks.
    pub block_size: BlockSize,
    /// The size of its physical blocks.
    pub physical_block_size: PhysicalBlockSize,
    /// A given world wide name; none: one of NAA type 3 is made from the id.
    pub wwn: Option<Wwn>,
    /// The unit serial number (VPD 80h).
    pub serial: String,
    /// T10 vendor identification.
    pub vendor: String,
    /// Product identification.
    pub product: String,
    /// Whether writes are refused.
    pub read_only: bool,
    /// When it was added.
    pub created: Timestamp,
    /// The number of the image's pool, which keeps it when it is renamed; none: not known yet.
    pub pool_id: Option<u64>,
    /// What it was called before its image or pool was renamed, latest first.
    pub former_names: Vec<LuName>,
    /// Nobody serves it, until it is reacquired.
    pub released: bool,
    /// How much all hosts together may do with it.
    #[serde(skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// When its image went to the trash; it is released then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trashed: Option<Timestamp>,
    /// Where its data goes, until all of it is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// The administrative operations in progress.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<Running>,
    /// A RADOS client hung while it opened this image. Daemons open the image in a client of its own until that has succeeded once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub suspect: bool,
}

/// The new image of a migration that is being aborted. It is removed once its changes are in the old image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Abort {
    /// The id of its pool.
    pub pool_id: u64,
    /// The image's id.
    pub image_id: String,
}

/// The data of a unit goes to another image while hosts use it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Migration {
    /// What that image is called.
    pub to: ImageSpec,
    /// The pool that is to take its blocks, if it is another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_pool: Option<String>,
    /// Since when hosts wait for the released unit; none: they do not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<Timestamp>,
    /// The image that it comes from.
    pub from: ImageSpec,
    /// The id of that one.
    pub from_id: String,
    /// The number of its pool, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_pool_id: Option<u64>,
    /// The RADOS client of the command that is at it, or was. Whoever goes on fences it first.
    pub by: ClientAddr,
    /// Set once an abort has begun. The migration cannot go forward after that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abort: Option<Abort>,
}

impl Migration {
    /// What begins it, or goes on with it, for a unit that is called `lu`.
    pub fn command(&self, lu: &LuName) -> String {
        match &self.data_pool {
            _ if self.abort.is_some() => {
                crate::command!("lus lu migrate {} --abort --yes-i-really-mean-it", lu)
            }
            _ if *lu == LuName::Rbd(self.to.clone()) => {
                crate::command!("lus lu migrate {} {}", lu, self.to.pool())
            }
            Some(pool) => crate::command!("lus lu migrate {} {} --data-pool {}", lu, self.to, pool),
            None => crate::command!("lus lu migrate {} {}", lu, self.to),
        }
    }
}

impl Lu {
    /// What an administrator calls it.
    pub fn name(&self) -> LuName {
        self.backend.name()
    }

    /// A changed copy, with the writer level that its new values need. A higher level that a newer program set stays.
    pub(crate) fn edited(&self, edit: impl FnOnce(&mut Self)) -> Self {
        let mut lu = self.clone();
        edit(&mut lu);
        let kept = if self.min_writer == self.writer() { BASE_WRITER } else { self.min_writer };
        Self { min_writer: kept.max(lu.writer()), ..lu }
    }

    /// The writer level that its values ask for.
    pub(crate) fn writer(&self) -> u32 {
        let is_aborting = self.migration.as_ref().is_some_and(|migration| migration.abort.is_some());
        match () {
            () if is_aborting || !self.operations.is_empty() => OPERATION_WRITER,
            () if self.migration.is_some() => MIGRATION_WRITER,
            () if !self.limits.is_none() => LIMITS_WRITER,
            () if self.released => RELEASED_WRITER,
            () if self.physical_block_size != PhysicalBlockSize::default() => PHYSICAL_BLOCK_WRITER,
            () => BASE_WRITER,
        }
    }
}

/// Why a placement is as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementReason {
    /// Chosen by whoever added the unit.
    Created,
    /// Chosen by a daemon that found the unit without an owner.
    Registered,
    /// An administrator said so; it stays as long as the owner may have units.
    Moved,
    /// An administrator pinned it there.
    Pinned,
    /// It had to leave a daemon that is to have none.
    Drained,
    /// Chosen by the leader, as the owner before was not up.
    Failover,
    /// Brought by the leader to where it belongs.
    Rebalanced,
    /// Its owner could not serve it.
    Refused,
    /// One of a newer program, by its number.
    Other(i32),
}

impl PlacementReason {
    /// Whether only a leader moves a unit that has an owner for this reason. One of a newer program is its business.
    pub(crate) fn is_leaders(self) -> bool {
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

/// Which daemon should own a logical unit. The lock makes it true.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Placement {
    /// See [`WRITER`].
    #[serde(skip)]
    pub min_writer: u32,
    /// The logical unit.
    pub lu: LuId,
    /// The daemon.
    pub owner: DaemonId,
    /// The epoch that placed it.
    pub since: Epoch,
    /// Why there.
    pub reason: PlacementReason,
    /// Whether there is a [`pin`](Self::pin).
    pub pinned: bool,
    /// The daemon where an administrator wants it whenever that daemon may have units.
    pub pin: Option<DaemonId>,
    /// When it came to its owner; 0: not known.
    pub moved: Timestamp,
    /// Starts of daemons that cannot serve it, at most `REFUSED_MAX`: it goes to others, if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<InstanceKey>,
}

/// Whether `text` is printable ASCII of at most `bytes_max` bytes and at least one: what a SCSI text field takes.
pub(crate) fn is_scsi_text(text: &str, bytes_max: usize) -> bool {
    !text.is_empty() && text.len() <= bytes_max && text.bytes().all(|b| (0x20..=0x7e).contains(&b))
}

/// Whether `text` is short and free of control characters: what a line of a dump takes.
pub(crate) fn is_line_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control)
}
