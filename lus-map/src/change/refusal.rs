//! Why an intent is refused, with the errno that a command ends with and the sentence that it prints.

use crate::flag::Flag;
use crate::id::{ClientAddr, DaemonId, Epoch, GroupName, Iqn, LuId, LuName, Lun, Wwn};
use crate::key::Key;
use crate::known::Known;
use crate::model::WRITER;
use crate::network::Network;
use crate::operation::{Conflict, Operation, State};

/// Why an intent is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No such target.
    #[error("no such target {0}")]
    NoSuchTarget(Iqn),
    /// The target names no such host.
    #[error("no such host {initiator} in target {target}")]
    NoSuchHost {
        /// The target.
        target: Iqn,
        /// The initiator.
        initiator: Iqn,
    },
    /// The target has no such group of hosts.
    #[error("no such host group {group} in target {target}")]
    NoSuchGroup {
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
    },
    /// The host is in another group.
    #[error(
        "host {initiator} is in host group {group}, and a host has one group: take it out first, by {}",
        leave_group(.target, .group, .initiator)
    )]
    OtherGroup {
        /// The target.
        target: Iqn,
        /// The host.
        initiator: Iqn,
        /// The group that it is in.
        group: GroupName,
    },
    /// A host that is to join a group has a LUN of its own that is not to be the group's.
    #[error(
        "host {initiator} has logical unit {lu} of its own as LUN {lun}, and host group {group} does not have it. Take it from the host first, \
         by {}, or give it to the group",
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
        /// Its number.
        lun: Lun,
    },
    /// A host of a group sees or knows something else where the group has a LUN.
    #[error("host {initiator} cannot have LUN {lun} of host group {group}: {why}{}", what_first(.why))]
    NotForHost {
        /// The host.
        initiator: Iqn,
        /// The group.
        group: GroupName,
        /// The group's LUN.
        lun: Lun,
        /// What is in the way.
        why: Box<Refusal>,
    },
    /// The group does not have the unit, or not under that number.
    #[error("host group {group} of target {target} does not have logical unit {lu}{}", as_lun(.lun))]
    NotInGroup {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
        /// The number that was asked for.
        lun: Option<Lun>,
    },
    /// Something is left in the group.
    #[error("host group {group} of target {target} has {hosts} hosts and {luns} LUNs")]
    GroupInUse {
        /// The target.
        target: Iqn,
        /// The group.
        group: GroupName,
        /// Its hosts.
        hosts: usize,
        /// Its LUNs.
        luns: usize,
    },
    /// No daemon has a portal where the hosts would have to come.
    #[error("no daemon that is up has a portal in {}: the host could not log in. lus daemon ls has the portals", listed(.0))]
    NoPortal(Vec<Network>),
    /// Daemons are up that know no hosts with portals of their own.
    #[error("{} would let the host in at every portal: upgrade and restart first", old_daemons(.0))]
    OldDaemons(Vec<DaemonId>),
    /// The map has daemons that could not read it any more with this name in it.
    #[error(
        "the name '{name}' needs LUS 0.3 or later, and {} could not read the map with it: upgrade first, or remove a daemon that is \
         gone with lus daemon rm",
        old_daemons(.daemons)
    )]
    NameNeedsUpgrade {
        /// The extended name.
        name: Iqn,
        /// The older daemons, up or not.
        daemons: Vec<DaemonId>,
    },
    /// No such logical unit.
    #[error("no such logical unit {0}")]
    NoSuchLu(LuName),
    /// No logical unit of this id.
    #[error("no logical unit of id {0}")]
    NoSuchLuId(LuId),
    /// No such daemon.
    #[error("no such daemon lus.{0}")]
    NoSuchDaemon(DaemonId),
    /// Another start of the daemon took its place.
    #[error("lus.{id} up_from {up_from} was superseded{}", by(.newest))]
    Superseded {
        /// The daemon.
        id: DaemonId,
        /// The start that wanted something.
        up_from: Epoch,
        /// The start that is in the map.
        newest: Option<Epoch>,
    },
    /// This start of the daemon is not up.
    #[error("lus.{id} up_from {up_from} is not up")]
    NotUp {
        /// The daemon.
        id: DaemonId,
        /// The start.
        up_from: Epoch,
    },
    /// There is no such mapping.
    #[error("logical unit {lu} is not mapped in target {target}{}", for_host(.host))]
    NotMapped {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// The one host that was asked for.
        host: Option<Iqn>,
    },
    /// The target is there, but other than asked for.
    #[error("target {target} already exists and is {}", if *.open { "open" } else { "not open" })]
    TargetDiffers {
        /// The target.
        target: Iqn,
        /// As it is.
        open: bool,
    },
    /// The logical unit is there, but other than asked for.
    #[error("logical unit {lu} already exists with another {what}")]
    LuDiffers {
        /// The logical unit.
        lu: LuName,
        /// What is other.
        what: &'static str,
    },
    /// The logical unit of that name is in the trash, and keeps it there.
    #[error("logical unit {0} is in the trash")]
    InTrash(LuName),
    /// The data of the unit goes to another image, which one command is at or has to end.
    #[error("logical unit {lu} is on its way to another image; first: {command}")]
    Migrating {
        /// The logical unit.
        lu: LuName,
        /// That command.
        command: String,
    },
    /// The table of operations rules it out.
    #[error("{0}")]
    Conflict(Box<Conflict>),
    /// The image is another unit's.
    #[error("the image of {lu} is that of logical unit {holder}")]
    ImageTaken {
        /// The name that was asked for.
        lu: LuName,
        /// The unit that has the image.
        holder: LuName,
    },
    /// The WWN is another unit's.
    #[error("WWN {wwn} is that of logical unit {holder}")]
    WwnTaken {
        /// The name.
        wwn: Wwn,
        /// The unit that has it.
        holder: LuName,
    },
    /// The serial is another unit's.
    #[error("serial '{serial}' is that of logical unit {holder}")]
    SerialTaken {
        /// The serial.
        serial: String,
        /// The unit that has it.
        holder: LuName,
    },
    /// The id is another unit's.
    #[error("id {0} is taken")]
    IdTaken(LuId),
    /// The number is taken.
    #[error("LUN {lun} of target {target} is taken by logical unit {holder}{}", for_whom(.host, .group))]
    LunTaken {
        /// The target.
        target: Iqn,
        /// The number.
        lun: Lun,
        /// The unit that has it.
        holder: LuName,
        /// The one host that sees it so.
        host: Option<Iqn>,
        /// The group that gives it to the host.
        group: Option<GroupName>,
    },
    /// Hosts know the number as another unit's, which is not there any more.
    #[error(
        "LUN {lun} of target {target} was {was}, and {}: they would write its data into the new disk. Take another number, or \
         --yes-i-really-mean-it if they have deleted the old disk", who_knows(.known)
    )]
    LunKnown {
        /// The target.
        target: Iqn,
        /// The number.
        lun: Lun,
        /// The unit that had it.
        was: String,
        /// Who knows it.
        known: Known,
    },
    /// The unit has a number already.
    #[error("logical unit {lu} is mapped as LUN {lun} of target {target}{}", for_whom(.host, .group))]
    AlreadyMapped {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// Its number.
        lun: Lun,
        /// The one host that sees it so.
        host: Option<Iqn>,
        /// The group that gives it to the host.
        group: Option<GroupName>,
    },
    /// The unit has the number already, but hosts may do more, or less, with it.
    #[error(
        "logical unit {lu} is LUN {lun} of target {target} already, {}: unmap it first",
        if *.read_only { "read-only" } else { "and may be written" }
    )]
    OtherAccess {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// Its number.
        lun: Lun,
        /// As it is.
        read_only: bool,
    },
    /// The unit is mapped, but not as what is to be unmapped.
    #[error("logical unit {lu} is not mapped so: it is LUN {lun} of target {target}{}", for_whom(.host, .group))]
    MappedOtherwise {
        /// The logical unit.
        lu: LuName,
        /// The target.
        target: Iqn,
        /// Its number.
        lun: Lun,
        /// The one host that sees it so.
        host: Option<Iqn>,
        /// The group that gives it to the host.
        group: Option<GroupName>,
    },
    /// No number is left.
    #[error("target {0} has no free LUN")]
    NoFreeLun(Iqn),
    /// Something is left in the target.
    #[error("target {target} has {hosts} hosts and {luns} LUNs")]
    TargetInUse {
        /// The target.
        target: Iqn,
        /// Its hosts.
        hosts: usize,
        /// Its LUNs.
        luns: usize,
    },
    /// LUNs are mapped to the host alone.
    #[error("host {initiator} of target {target} has {luns} LUNs of its own")]
    HostInUse {
        /// The target.
        target: Iqn,
        /// The initiator.
        initiator: Iqn,
        /// Its LUNs.
        luns: usize,
    },
    /// The unit is mapped.
    #[error("logical unit {lu} is mapped as {luns} LUNs, first in target {target}")]
    LuInUse {
        /// The logical unit.
        lu: LuName,
        /// How often.
        luns: usize,
        /// One of the targets.
        target: Iqn,
    },
    /// A RADOS client is on record already.
    #[error("RADOS client {addr} is on record with lus.{holder}")]
    AddressTaken {
        /// The client.
        addr: ClientAddr,
        /// The daemon that it is recorded for.
        holder: DaemonId,
    },
    /// The client is on the record of the start, but not as one that can be taken off.
    #[error("RADOS client {addr} is not on record with lus.{id} up_from {up_from}")]
    NotOnRecord {
        /// The client.
        addr: ClientAddr,
        /// The daemon.
        id: DaemonId,
        /// The start.
        up_from: Epoch,
    },
    /// The size of the unit is the image's.
    #[error("the size of {0} is that of its image")]
    SizeOfImage(LuName),
    /// Who wants what only the leader may is not, or not any more.
    #[error("only the leader of term {current} may do that, while it is up{}", of_term(.term))]
    NotLeader {
        /// The term that it leads in, as it thinks.
        term: Option<u64>,
        /// The map's.
        current: u64,
    },
    /// A flag forbids it.
    #[error("flag {0} is set")]
    FlagSet(Flag),
    /// The daemon is not up.
    #[error("lus.{0} is not up")]
    DaemonNotUp(DaemonId),
    /// The daemon is up.
    #[error("lus.{0} is up: stop it first")]
    DaemonUp(DaemonId),
    /// The daemon is to have no units.
    #[error("lus.{0} is out: it is to have no logical units")]
    DaemonOut(DaemonId),
    /// Nobody could take its units.
    #[error("lus.{id} has {units} logical units, and no other daemon is up and in")]
    NoOtherDaemon {
        /// The daemon.
        id: DaemonId,
        /// Its units.
        units: usize,
    },
    /// What it left may still write.
    #[error("{clients} RADOS clients of lus.{id} are not known to be fenced")]
    Unfenced {
        /// The daemon.
        id: DaemonId,
        /// How many.
        clients: usize,
    },
    /// The unit is pinned to another daemon.
    #[error("logical unit {lu} is pinned to lus.{pin}")]
    Pinned {
        /// The unit.
        lu: LuName,
        /// The daemon.
        pin: DaemonId,
    },
    /// The unit has no owner.
    #[error("logical unit {0} has no owner")]
    NotPlaced(LuName),
    /// A value that cannot be.
    #[error("invalid {what}: {why}")]
    Invalid {
        /// What.
        what: &'static str,
        /// Why.
        why: String,
    },
    /// More than a bound.
    #[error("too many {what}: the limit is {limit}")]
    TooMany {
        /// What.
        what: &'static str,
        /// The bound.
        limit: usize,
    },
    /// It would close the way back from an upgrade.
    #[error(
        "an upgrade is not finished, and the version from before does not know what this would write: first run lus upgrade finish"
    )]
    Upgrading,
    /// An upgrade cannot end.
    #[error(
        "not upgraded yet: {}; see lus upgrade status. To give the upgrade up, pass --yes-i-really-mean-it",
        old_daemons(.0)
    )]
    NotUpgraded(Vec<DaemonId>),
    /// A newer program wrote it.
    #[error("'{key}' asks for writer level {min_writer}, this version has {WRITER}: use a newer version")]
    TooOld {
        /// The key; `meta` for the whole map.
        key: Key,
        /// The level that it asks for.
        min_writer: u32,
    },
}

fn for_host(host: &Option<Iqn>) -> String {
    host.as_ref().map(|host| format!(" for host {host}")).unwrap_or_default()
}

/// All hosts of a group have what it gives to one.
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

/// What to do about what is in a host's way, where the sentence does not say it.
fn what_first(why: &Refusal) -> &'static str {
    match why {
        Refusal::AlreadyMapped { .. } | Refusal::LunTaken { .. } => ". Unmap that first",
        _ => "",
    }
}

/// Hosts that a sentence names.
const HOSTS_NAMED: usize = 4;

fn who_knows(known: &Known) -> String {
    match known {
        Known::Nobody => "no host knows it".to_owned(),
        Known::Hosts(hosts) if hosts.iter().any(String::is_empty) => {
            "more hosts than are on record may know it".to_owned()
        }
        Known::Hosts(hosts) => {
            let named: Vec<&str> = hosts.iter().take(HOSTS_NAMED).map(String::as_str).collect();
            let rest = match hosts.len() - named.len() {
                0 => String::new(),
                rest => format!(" and {rest} more"),
            };
            format!("{}{rest} may still have that disk", named.join(", "))
        }
        Known::Unsaid(daemons) => {
            let named: Vec<String> = daemons.iter().take(HOSTS_NAMED).map(|id| format!("lus.{id}")).collect();
            format!("{} did not say yet which hosts have that disk", named.join(", "))
        }
    }
}

fn of_term(term: &Option<u64>) -> String {
    term.map(|term| format!(" (asked by that of term {term})")).unwrap_or_default()
}

fn by(newest: &Option<Epoch>) -> String {
    newest.map(|epoch| format!(" by up_from {epoch}")).unwrap_or_default()
}

/// Linux errno numbers with their names.
mod errno {
    pub(super) const EPERM: (i32, &str) = (1, "EPERM");
    pub(super) const ENOENT: (i32, &str) = (2, "ENOENT");
    pub(super) const EBUSY: (i32, &str) = (16, "EBUSY");
    pub(super) const EEXIST: (i32, &str) = (17, "EEXIST");
    pub(super) const EINVAL: (i32, &str) = (22, "EINVAL");
    pub(super) const ENOSPC: (i32, &str) = (28, "ENOSPC");
    pub(super) const EHOSTDOWN: (i32, &str) = (112, "EHOSTDOWN");
    pub(super) const ESTALE: (i32, &str) = (116, "ESTALE");
}

fn leave_group(target: &Iqn, group: &GroupName, initiator: &Iqn) -> String {
    crate::command!("lus host group rm {} {} {}", target, group, initiator)
}

fn unmap_own(target: &Iqn, lu: &LuName, initiator: &Iqn) -> String {
    crate::command!("lus lun unmap {} {} --host {}", target, lu, initiator)
}

impl Refusal {
    fn code(&self) -> (i32, &'static str) {
        match self {
            Self::NotForHost { why, .. } => why.code(),
            Self::Conflict(conflict) => match (conflict.state, conflict.operation) {
                (Some(State::Trashed), Operation::Migrate) => errno::EEXIST,
                (Some(State::Trashed), _) => errno::ENOENT,
                _ => errno::EBUSY,
            },
            Self::NoSuchTarget(_)
            | Self::NoSuchHost { .. }
            | Self::NoSuchGroup { .. }
            | Self::NotInGroup { .. }
            | Self::NoSuchLu(_)
            | Self::NoSuchLuId(_)
            | Self::NoSuchDaemon(_)
            | Self::NotOnRecord { .. }
            | Self::NotPlaced(_)
            | Self::NoPortal(_)
            | Self::NotMapped { .. }
            | Self::MappedOtherwise { .. } => errno::ENOENT,
            Self::TargetDiffers { .. }
            | Self::LuDiffers { .. }
            | Self::InTrash(_)
            | Self::ImageTaken { .. }
            | Self::WwnTaken { .. }
            | Self::SerialTaken { .. }
            | Self::IdTaken(_)
            | Self::LunTaken { .. }
            | Self::AlreadyMapped { .. }
            | Self::OtherAccess { .. }
            | Self::OtherGroup { .. }
            | Self::OwnLun { .. }
            | Self::AddressTaken { .. } => errno::EEXIST,
            Self::TargetInUse { .. }
            | Self::HostInUse { .. }
            | Self::GroupInUse { .. }
            | Self::LuInUse { .. }
            | Self::Migrating { .. }
            | Self::LunKnown { .. }
            | Self::FlagSet(_)
            | Self::Upgrading
            | Self::NotUpgraded(_)
            | Self::DaemonUp(_)
            | Self::NoOtherDaemon { .. }
            | Self::Pinned { .. } => errno::EBUSY,
            Self::NameNeedsUpgrade { .. } => errno::EPERM,
            Self::DaemonNotUp(_) | Self::DaemonOut(_) => errno::EHOSTDOWN,
            Self::SizeOfImage(_) | Self::Invalid { .. } => errno::EINVAL,
            Self::NoFreeLun(_) | Self::TooMany { .. } => errno::ENOSPC,
            Self::Superseded { .. } | Self::NotUp { .. } | Self::NotLeader { .. } => errno::ESTALE,
            Self::TooOld { .. } | Self::OldDaemons(_) | Self::Unfenced { .. } => errno::EPERM,
        }
    }

    /// The errno as a positive number: a command's exit code.
    pub fn errno(&self) -> i32 {
        self.code().0
    }

    /// The name of the errno, as in `Error ENOENT: ...`.
    pub fn errno_name(&self) -> &'static str {
        self.code().1
    }
}
