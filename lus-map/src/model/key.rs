//! The compound keys that identify entities.

use std::fmt;

use crate::value::id::{DaemonId, Epoch, GroupName, Iqn, Lun};

/// Identifies one daemon instance, that is, one run of a daemon from start to exit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct InstanceKey {
    /// The daemon's ID.
    pub id: DaemonId,
    /// The map epoch at which this run of the daemon registered in the map.
    pub up_from: Epoch,
}

impl fmt::Display for InstanceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lus.{} up_from {}", self.id, self.up_from)
    }
}

/// Identifies a host within a target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostKey {
    /// The target.
    pub target: Iqn,
    /// The initiator.
    pub initiator: Iqn,
}

/// Identifies a host group within a target.
///
/// Older versions of LUS sort the omap keys of groups as plain strings. The omap key separates target and name with a
/// comma, which sorts before every character of a name, so that the string order matches this type's order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKey {
    /// The target.
    pub target: Iqn,
    /// The group's name.
    pub name: GroupName,
}

/// Identifies a LUN mapping, either target-wide or for one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LunKey {
    /// The target.
    pub target: Iqn,
    /// The LUN.
    pub lun: Lun,
    /// The host that the mapping applies to, or `None` for all hosts that may log in.
    pub host: Option<Iqn>,
}
