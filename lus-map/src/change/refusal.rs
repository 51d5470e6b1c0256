//! Errors for rejected map changes, each with its errno and user-facing message.

use crate::map::key::Key;
use crate::map::nvme::SubsystemConflict;
use crate::model::WRITER;
use crate::model::flag::Flag;
use crate::model::limits::InvalidLimit;
use crate::model::lun_quarantine::LunQuarantine;
use crate::model::portal::PortalAddress;
use crate::operation::{Conflict, Operation, State};
use crate::value::id::{ClientAddr, DaemonId, Epoch, GroupName, InvalidName, Iqn, LuId, LuName, Lun, Wwn};
use crate::value::interval::Interval;
use crate::value::network::Network;
use std::net::IpAddr;

/// The ending of a noun that follows `number`.
fn plural(number: usize) -> &'static str {
    if number == 1 { "" } else { "s" }
}

/// Why a requested map change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The target does not exist.
    #[error("no such target {0}")]
    NoSuchTarget(Iqn),
    /// The host does not exist in the target.
    #[error("no such host {initiator} in target {target}")]
    NoSuchHost {
        /// The target.
        target: Iqn,
        /// The initiator.
        initiator: Iqn,
    },
    /// The host group does not exist in the target.
    #[error("no such host group {group} in target {target}")]
    NoSuchGroup {
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
    },
    /// The host is already in another group.
    #[error(
        "host {initiator} is already in host group {group}, and a host can be in only one group; remove it first: {}",
        leave_group(.target, .group, .initiator)
    )]
    OtherGroup {
        /// The target.
        target: Iqn,
        /// The host.
        initiator: Iqn,
        /// The host's current group.
        group: GroupName,
    },
    /// A host that is joining a group has an individual LUN that the group does not have.
    #[error(
        "host {initiator} has logical unit {lu} mapped individually as LUN {lun}, and host group {group} does not \
         have it. Unmap it from the host first ({}), or map it to the group",
        unmap_own(.target, .lu, .initiator)
    )]
    OwnLun {
        /// The target.
        target: Iqn,
        /// The host.
        initiator: Iqn,
        /// The group.
        group: GroupName,
        /// The logical unit.
        lu: LuName,
        /// The LUN of the host's mapping.
        lun: Lun,
    },
    /// A host group's LUN conflicts with a LUN that one of its hosts has mapped, or may still have cached.
    #[error("host {initiator} cannot have LUN {lun} of host group {group}: {why}{}", remedy_for(.why))]
    GroupLunConflict {
        /// The host.
        initiator: Iqn,
        /// The group.
        group: GroupName,
        /// The group's LUN.
        lun: Lun,
        /// The underlying conflict.
        why: Box<Refusal>,
    },
    /// The LU is not mapped to the group, or has a different LUN.
    #[error("host group {group} of target {target} does not have logical unit {lu}{}", as_lun(.lun))]
    NotInGroup {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
        /// The requested LUN, if any.
        lun: Option<Lun>,
    },
    /// The group still has hosts or LUNs.
    #[error("host group {group} of target {target} has {hosts} host{} and {luns} LUN{}", plural(*.hosts), plural(*.luns))]
    GroupInUse {
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
        /// Number of hosts in the group.
        hosts: usize,
        /// Number of LUNs mapped to the group.
        luns: usize,
    },
    /// No daemon that is up has a portal in the given networks.
    #[error("no daemon that is up has a portal in {}, so the host could not log in; see lus daemon ls for the portals", listed(.0))]
    NoPortal(Vec<Network>),
    /// Some daemons that are up are too old to enforce portal restrictions.
    #[error("{} would accept the host on every portal: upgrade and restart first", old_daemons(.0))]
    OldDaemons(Vec<DaemonId>),
    /// Some daemons are too old to read a map that contains this iSCSI name.
    #[error(
        "the name '{name}' needs LUS 0.3 or later, and {} could not read a map that contains it: upgrade first, or \
         remove unused daemons with lus daemon rm",
        old_daemons(.daemons)
    )]
    NameNeedsUpgrade {
        /// The iSCSI name that older daemons cannot parse.
        name: Iqn,
        /// The daemons that are too old, whether up or not.
        daemons: Vec<DaemonId>,
    },
    /// No floating portal has this address.
    #[error("no such floating portal {0}")]
    NoSuchPortal(IpAddr),
    /// A floating portal with this address exists, but has another prefix length or port.
    #[error(
        "portal {address} already exists with port {port}; to change its prefix or port, remove it first"
    )]
    PortalDiffers {
        /// The existing portal's address and prefix length.
        address: PortalAddress,
        /// The existing portal's port.
        port: u16,
    },
    /// The address for a floating portal is one that a daemon's node uses.
    #[error("{address} is an address of lus.{daemon}; a floating portal needs an unused address")]
    AddressOfDaemon {
        /// The address.
        address: IpAddr,
        /// The daemon that uses it.
        daemon: DaemonId,
    },
    /// The daemon is out or shutting down, so a floating portal cannot move to it.
    #[error("lus.{0} is out or stopping, and takes no floating portals")]
    DaemonOutForPortals(DaemonId),
    /// The daemon cannot hold a floating portal in this subnet.
    #[error(
        "lus.{daemon} has no working interface in {subnet}, or cannot configure addresses; see lus health detail"
    )]
    NotInSubnet {
        /// The daemon.
        daemon: DaemonId,
        /// The portal's subnet.
        subnet: Network,
    },
    /// These daemons are too old to read a map that has floating portals.
    #[error(
        "floating portals need LUS 0.3 or later, and {} could not read a map that has one: upgrade first, or remove \
         unused daemons with lus daemon rm",
        old_daemons(.0)
    )]
    PortalNeedsUpgrade(Vec<DaemonId>),
    /// Some daemons are too old to read a map that uses this feature.
    #[error(
        "{feature} need LUS {release} or later, and {} could not handle them: upgrade first, or remove unused \
         daemons with lus daemon rm",
        old_daemons(.daemons)
    )]
    FeatureNeedsUpgrade {
        /// The feature's name, in the plural.
        feature: &'static str,
        /// The first release that has the feature.
        release: &'static str,
        /// The daemons that are too old, whether up or not.
        daemons: Vec<DaemonId>,
    },
    /// No disk group has this name.
    #[error("no such disk group {0}")]
    NoSuchDiskGroup(GroupName),
    /// The LU is a member of a disk group.
    #[error("logical unit {lu} is in disk group {group}; first: {}", crate::command!("lus lu group rm {} {}", .group, .lu))]
    InDiskGroup {
        /// The logical unit.
        lu: LuName,
        /// Its group.
        group: GroupName,
    },
    /// The disk group has an unfinished rollback.
    #[error("disk group {group} has an unfinished rollback; first: {command}")]
    GroupRollback {
        /// The group.
        group: GroupName,
        /// The command that finishes the rollback.
        command: String,
    },
    /// The disk or group has no such schedule.
    #[error("{owner} has no schedule{}", .every.map(|every| format!(" with the interval {every}")).unwrap_or_default())]
    NoSuchSchedule {
        /// The disk or group, as described in messages.
        owner: String,
        /// The requested interval, or `None` for any.
        every: Option<Interval>,
    },
    /// No LU has this name.
    #[error("no such logical unit {0}")]
    NoSuchLu(LuName),
    /// No LU has this ID.
    #[error("no logical unit with id {0}")]
    NoSuchLuId(LuId),
    /// The daemon does not exist.
    #[error("no such daemon lus.{0}")]
    NoSuchDaemon(DaemonId),
    /// The requesting daemon instance (one run of a daemon) was replaced by a later run, or removed from the map.
    #[error("lus.{id} up_from {up_from} was superseded{}", by(.newest))]
    Superseded {
        /// The daemon.
        id: DaemonId,
        /// The map epoch at which the requesting daemon instance registered.
        up_from: Epoch,
        /// The map epoch at which the daemon's current instance registered, if the map has one.
        newest: Option<Epoch>,
    },
    /// The daemon instance is not up.
    #[error("lus.{id} up_from {up_from} is not up")]
    NotUp {
        /// The daemon.
        id: DaemonId,
        /// The map epoch at which the daemon instance registered.
        up_from: Epoch,
    },
    /// The LU is not mapped in the target.
    #[error("logical unit {lu} is not mapped in target {target}{}", for_host(.host))]
    NotMapped {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The host named in the request, if any.
        host: Option<Iqn>,
    },
    /// The target already exists with a different `open` setting (whether any initiator may log in).
    #[error("target {target} already exists and is {}", if *.open { "open" } else { "not open" })]
    TargetDiffers {
        /// The target.
        target: Iqn,
        /// The existing target's `open` setting.
        open: bool,
    },
    /// The LU already exists with different properties.
    #[error("logical unit {lu} already exists with another {what}")]
    LuDiffers {
        /// The logical unit.
        lu: LuName,
        /// Name of the property that differs.
        what: &'static str,
    },
    /// The name belongs to an LU in the trash.
    #[error("logical unit {0} is in the trash")]
    InTrash(LuName),
    /// The LU is being migrated to another image, and the migration must finish first.
    #[error("logical unit {lu} is being migrated to another image; first: {command}")]
    Migrating {
        /// The logical unit.
        lu: LuName,
        /// The command that finishes the migration.
        command: String,
    },
    /// The operation conflicts with the LU's state or with another operation.
    #[error("{0}")]
    Conflict(Box<Conflict>),
    /// Another LU already uses the image.
    #[error("the image of {lu} is already used by logical unit {holder}")]
    ImageTaken {
        /// The requested LU name.
        lu: LuName,
        /// The LU that uses the image.
        holder: LuName,
    },
    /// Another LU already has this WWN.
    #[error("WWN {wwn} is already used by logical unit {holder}")]
    WwnTaken {
        /// The requested WWN.
        wwn: Wwn,
        /// The LU that has this WWN.
        holder: LuName,
    },
    /// Another LU already has this serial number.
    #[error("serial '{serial}' is already used by logical unit {holder}")]
    SerialTaken {
        /// The requested serial number.
        serial: String,
        /// The LU that has this serial number.
        holder: LuName,
    },
    /// Another LU already has this ID.
    #[error("id {0} is taken")]
    IdTaken(LuId),
    /// Another LU is mapped to this LUN.
    #[error("LUN {lun} of target {target} is taken by logical unit {holder}{}", for_whom(.host, .group))]
    LunTaken {
        /// The target.
        target: Iqn,
        /// The requested LUN.
        lun: Lun,
        /// The LU that is mapped to this LUN.
        holder: LuName,
        /// The host of the existing mapping, if it is a per-host mapping.
        host: Option<Iqn>,
        /// The host group that the existing mapping comes from, if any.
        group: Option<GroupName>,
    },
    /// The LUN is reserved (quarantined): hosts may still associate the number with an LU that was unmapped.
    #[error(
        "LUN {lun} of target {target} was {was}, and {}: they would write its data to the new disk. Use another \
         LUN, or pass --yes-i-really-mean-it if they have deleted the old disk", describe_quarantine(.known)
    )]
    LunQuarantined {
        /// The target.
        target: Iqn,
        /// The requested LUN.
        lun: Lun,
        /// Name of the LU that previously had this LUN.
        was: String,
        /// The hosts that may still have the LUN cached.
        known: LunQuarantine,
    },
    /// The LU is already mapped under another LUN or to other hosts.
    #[error("logical unit {lu} is mapped as LUN {lun} of target {target}{}", for_whom(.host, .group))]
    AlreadyMapped {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The LUN of the existing mapping.
        lun: Lun,
        /// The host of the existing mapping, if it is a per-host mapping.
        host: Option<Iqn>,
        /// The host group that the existing mapping comes from, if any.
        group: Option<GroupName>,
    },
    /// The LU is already mapped to this LUN with a different read-only setting.
    #[error(
        "logical unit {lu} is already LUN {lun} of target {target}, {}: lus lun map --replace changes that",
        if *.read_only { "read-only" } else { "read-write" }
    )]
    AccessDiffers {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The LUN of the existing mapping.
        lun: Lun,
        /// Whether the existing mapping is read-only.
        read_only: bool,
    },
    /// The LU is mapped, but not with the LUN or host given in the unmap request.
    #[error("logical unit {lu} has no such mapping: it is LUN {lun} of target {target}{}", for_whom(.host, .group))]
    MappingDiffers {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The LUN of the existing mapping.
        lun: Lun,
        /// The host of the existing mapping, if it is a per-host mapping.
        host: Option<Iqn>,
        /// The host group that the existing mapping comes from, if any.
        group: Option<GroupName>,
    },
    /// The target has no free LUN.
    #[error("target {0} has no free LUN")]
    NoFreeLun(Iqn),
    /// The target still has hosts or LUNs.
    #[error("target {target} has {hosts} host{} and {luns} LUN{}", plural(*.hosts), plural(*.luns))]
    TargetInUse {
        /// The target.
        target: Iqn,
        /// Number of hosts in the target.
        hosts: usize,
        /// Number of LUNs in the target.
        luns: usize,
    },
    /// The host still has individual LUN mappings.
    #[error("host {initiator} of target {target} has {luns} LUNs of its own")]
    HostInUse {
        /// The target.
        target: Iqn,
        /// The initiator.
        initiator: Iqn,
        /// Number of individual mappings.
        luns: usize,
    },
    /// The LU is still mapped.
    #[error("logical unit {lu} is mapped as {luns} LUNs, first in target {target}")]
    LuInUse {
        /// The logical unit.
        lu: LuName,
        /// Number of mappings.
        luns: usize,
        /// One of the targets that the LU is mapped in.
        target: Iqn,
    },
    /// The RADOS client address is already recorded in the map.
    #[error("RADOS client {addr} is already recorded for lus.{holder}")]
    AddressTaken {
        /// The client address.
        addr: ClientAddr,
        /// The daemon that the address is recorded for.
        holder: DaemonId,
    },
    /// The RADOS client is not recorded as one of the clients that the daemon instance uses for image I/O.
    #[error("RADOS client {addr} is not recorded for lus.{id} up_from {up_from}")]
    NotOnRecord {
        /// The client address.
        addr: ClientAddr,
        /// The daemon.
        id: DaemonId,
        /// The map epoch at which the daemon instance registered.
        up_from: Epoch,
    },
    /// An RBD-backed LU cannot be resized in the map, because its size is the image's size.
    #[error("the size of {0} is determined by its image")]
    SizeOfImage(LuName),
    /// A leader-only change was requested by a caller that is not the current leader.
    #[error("only the leader of term {current} may do that, while it is up{}", of_term(.term))]
    NotLeader {
        /// The caller's leader term, if it has one.
        term: Option<u64>,
        /// The map's current term.
        current: u64,
    },
    /// A cluster flag forbids the change.
    #[error("flag {0} is set")]
    FlagSet(Flag),
    /// The daemon is not up.
    #[error("lus.{0} is not up")]
    DaemonNotUp(DaemonId),
    /// The daemon is up.
    #[error("lus.{0} is up: stop it first")]
    DaemonUp(DaemonId),
    /// The daemon is marked out or is shutting down, so it cannot be given LUs.
    #[error("lus.{0} is out and cannot own logical units")]
    DaemonOut(DaemonId),
    /// No other daemon can take over this daemon's LUs.
    #[error("lus.{id} has {units} logical units, and no other daemon is up and in")]
    NoOtherDaemon {
        /// The daemon.
        id: DaemonId,
        /// Number of LUs that the daemon owns.
        units: usize,
    },
    /// The daemon has RADOS clients that are not fenced and may still write.
    #[error("{clients} RADOS clients of lus.{id} are not known to be fenced")]
    Unfenced {
        /// The daemon.
        id: DaemonId,
        /// Number of unfenced clients.
        clients: usize,
    },
    /// The LU is pinned to another daemon.
    #[error("logical unit {lu} is pinned to lus.{pin}")]
    Pinned {
        /// The logical unit.
        lu: LuName,
        /// The daemon that the LU is pinned to.
        pin: DaemonId,
    },
    /// The LU is not assigned to any daemon.
    #[error("logical unit {0} has no owner")]
    NotPlaced(LuName),
    /// The change would break a rule for NVMe subsystems.
    #[error(transparent)]
    Subsystem(Box<SubsystemConflict>),
    /// The new name of a host belongs to another host of the target.
    #[error("target '{target}' already has a host '{initiator}'")]
    HostExists {
        /// The target.
        target: Iqn,
        /// The name that is taken.
        initiator: Iqn,
    },
    /// A value in the request is invalid.
    #[error("invalid {what}: {why}")]
    Invalid {
        /// Name of the invalid value.
        what: &'static str,
        /// Why the value is invalid.
        why: String,
    },
    /// The change would exceed a limit.
    #[error("too many {what}: the limit is {limit}")]
    TooMany {
        /// The things being counted, as a plural noun.
        what: &'static str,
        /// The maximum allowed.
        limit: usize,
    },
    /// An upgrade is unfinished, and the change would make it impossible to downgrade the daemons.
    #[error(
        "an upgrade is in progress, and the previous version does not support this change: first run lus upgrade finish"
    )]
    Upgrading,
    /// The upgrade cannot be finished, because these daemons still run an older version.
    #[error(
        "not upgraded yet: {}; see lus upgrade status. To abandon the upgrade, pass --yes-i-really-mean-it",
        old_daemons(.0)
    )]
    NotUpgraded(Vec<DaemonId>),
    /// The map entry requires a higher writer level (map format version) than this version of LUS supports.
    #[error("'{key}' requires writer level {min_writer}, this version has {WRITER}: use a newer version")]
    TooOld {
        /// The key of the map entry, or `meta` if the whole map requires the higher level.
        key: Key,
        /// The writer level (map format version) needed to modify the entry.
        min_writer: u32,
    },
}

fn for_host(host: &Option<Iqn>) -> String {
    host.as_ref().map(|host| format!(" for host {host}")).unwrap_or_default()
}

/// Formats the message suffix that names the host or host group of a LUN mapping. Prefers the group, because all of its
/// members have the same mapping.
fn for_whom(host: &Option<Iqn>, group: &Option<GroupName>) -> String {
    group.as_ref().map_or_else(|| for_host(host), |group| format!(" for host group {group}"))
}

fn listed(networks: &[Network]) -> String {
    networks.iter().map(Network::to_string).collect::<Vec<_>>().join(", ")
}

fn old_daemons(daemons: &[DaemonId]) -> String {
    daemons.iter().map(|id| format!("lus.{id}")).collect::<Vec<_>>().join(", ")
}

fn as_lun(lun: &Option<Lun>) -> String {
    lun.map(|lun| format!(" as LUN {lun}")).unwrap_or_default()
}

/// Returns advice to append to the message of a LUN conflict, if that message does not already say how to resolve it.
fn remedy_for(why: &Refusal) -> &'static str {
    match why {
        Refusal::AlreadyMapped { .. } => {
            ". lus lun map --replace changes that, but hosts that it omits lose the disk"
        }
        Refusal::LunTaken { .. } => ". Unmount and unmap that first",
        _ => "",
    }
}

/// Maximum number of hosts or daemons listed in a message.
const HOSTS_NAMED: usize = 4;

fn describe_quarantine(known: &LunQuarantine) -> String {
    match known {
        LunQuarantine::Free => "no host has it cached".to_owned(),
        LunQuarantine::Hosts(hosts) if hosts.iter().any(String::is_empty) => {
            "untracked hosts may still have that disk".to_owned()
        }
        LunQuarantine::Hosts(hosts) => {
            let named: Vec<&str> = hosts.iter().take(HOSTS_NAMED).map(String::as_str).collect();
            let rest = match hosts.len() - named.len() {
                0 => String::new(),
                rest => format!(" and {rest} more"),
            };
            format!("{}{rest} may still have that disk", named.join(", "))
        }
        LunQuarantine::Unreported(daemons) => {
            let named: Vec<String> = daemons.iter().take(HOSTS_NAMED).map(|id| format!("lus.{id}")).collect();
            format!(
                "{} did not yet report which hosts have that disk, which can take a minute",
                named.join(", ")
            )
        }
    }
}

fn of_term(term: &Option<u64>) -> String {
    term.map(|term| format!(" (requested in term {term})")).unwrap_or_default()
}

fn by(newest: &Option<Epoch>) -> String {
    newest.map(|epoch| format!(" by up_from {epoch}")).unwrap_or_default()
}

/// Linux errno numbers with their names.
mod errno {
    pub(super) const EPERM: i32 = 1;
    pub(super) const ENOENT: i32 = 2;
    pub(super) const EBUSY: i32 = 16;
    pub(super) const EEXIST: i32 = 17;
    pub(super) const EINVAL: i32 = 22;
    pub(super) const ENOSPC: i32 = 28;
    pub(super) const EHOSTDOWN: i32 = 112;
    pub(super) const ESTALE: i32 = 116;
}

fn leave_group(target: &Iqn, group: &GroupName, initiator: &Iqn) -> String {
    crate::command!("lus host group rm {} {} {}", target, group, initiator)
}

fn unmap_own(target: &Iqn, lu: &LuName, initiator: &Iqn) -> String {
    crate::command!("lus lun unmap {} {} --host {}", target, lu, initiator)
}

impl Refusal {
    /// The errno as a positive number, used as the command's exit code.
    pub fn errno(&self) -> i32 {
        match self {
            Self::GroupLunConflict { why, .. } => why.errno(),
            Self::Subsystem(conflict) => match **conflict {
                SubsystemConflict::HostProtocol { .. } | SubsystemConflict::ZeroId(_) => errno::EINVAL,
                SubsystemConflict::TooMany(_) => errno::ENOSPC,
                _ => errno::EEXIST,
            },
            Self::Conflict(conflict) => match (conflict.state, conflict.operation) {
                (Some(State::Trashed), Operation::Migrate) => errno::EEXIST,
                (Some(State::Trashed), _) => errno::ENOENT,
                _ => errno::EBUSY,
            },
            Self::NoSuchTarget(_)
            | Self::NoSuchHost { .. }
            | Self::NoSuchGroup { .. }
            | Self::NotInGroup { .. }
            | Self::NoSuchDiskGroup(_)
            | Self::NoSuchSchedule { .. }
            | Self::NoSuchLu(_)
            | Self::NoSuchLuId(_)
            | Self::NoSuchDaemon(_)
            | Self::NotOnRecord { .. }
            | Self::NotPlaced(_)
            | Self::NoPortal(_)
            | Self::NoSuchPortal(_)
            | Self::NotMapped { .. }
            | Self::MappingDiffers { .. } => errno::ENOENT,
            Self::TargetDiffers { .. }
            | Self::LuDiffers { .. }
            | Self::InTrash(_)
            | Self::PortalDiffers { .. }
            | Self::AddressOfDaemon { .. }
            | Self::ImageTaken { .. }
            | Self::WwnTaken { .. }
            | Self::SerialTaken { .. }
            | Self::IdTaken(_)
            | Self::HostExists { .. }
            | Self::LunTaken { .. }
            | Self::AlreadyMapped { .. }
            | Self::AccessDiffers { .. }
            | Self::OtherGroup { .. }
            | Self::OwnLun { .. }
            | Self::AddressTaken { .. } => errno::EEXIST,
            Self::TargetInUse { .. }
            | Self::HostInUse { .. }
            | Self::GroupInUse { .. }
            | Self::LuInUse { .. }
            | Self::Migrating { .. }
            | Self::LunQuarantined { .. }
            | Self::FlagSet(_)
            | Self::Upgrading
            | Self::PortalNeedsUpgrade(_)
            | Self::FeatureNeedsUpgrade { .. }
            | Self::InDiskGroup { .. }
            | Self::GroupRollback { .. }
            | Self::NotUpgraded(_)
            | Self::DaemonUp(_)
            | Self::NoOtherDaemon { .. }
            | Self::Pinned { .. } => errno::EBUSY,
            Self::NameNeedsUpgrade { .. } => errno::EPERM,
            Self::DaemonNotUp(_) | Self::DaemonOut(_) | Self::DaemonOutForPortals(_) => errno::EHOSTDOWN,
            Self::SizeOfImage(_) | Self::NotInSubnet { .. } | Self::Invalid { .. } => errno::EINVAL,
            Self::NoFreeLun(_) | Self::TooMany { .. } => errno::ENOSPC,
            Self::Superseded { .. } | Self::NotUp { .. } | Self::NotLeader { .. } => errno::ESTALE,
            Self::TooOld { .. } | Self::OldDaemons(_) | Self::Unfenced { .. } => errno::EPERM,
        }
    }
}

impl From<SubsystemConflict> for Refusal {
    fn from(conflict: SubsystemConflict) -> Self {
        Self::Subsystem(Box::new(conflict))
    }
}

impl From<InvalidName> for Refusal {
    fn from(InvalidName { what, text, why }: InvalidName) -> Self {
        Self::Invalid { what, why: format!("'{text}': {why}") }
    }
}

impl From<InvalidLimit> for Refusal {
    fn from(InvalidLimit { what, why }: InvalidLimit) -> Self {
        Self::Invalid { what, why }
    }
}
