//! Disk groups: sets of LUs that are snapshotted, rolled back and cloned together
//! (doc/internals/decisions/0015-group-snapshots.md).

use std::fmt;

use serde::Serialize;

use crate::value::id::{GroupName, LuId};
use crate::value::time::Timestamp;

/// Writer level (map format version) that introduced disk groups, schedules and address rules.
pub(crate) const SNAPSHOT_WRITER: u32 = 7;
/// Maximum number of members of a disk group. An owner snapshots its members in parallel, with one thread for each.
pub const MEMBERS_MAX: usize = 32;

/// A named set of RBD-backed LUs. An LU belongs to at most one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiskGroup {
    /// The lowest writer level (map format version) that may modify this entry.
    #[serde(skip)]
    pub min_writer: u32,
    /// The group's name.
    pub name: GroupName,
    /// When the group was created.
    pub created: Timestamp,
    /// The members, sorted by ID.
    pub members: Vec<LuId>,
    /// The snapshot that an unfinished rollback restores. While this is set, every member is released.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<String>,
}

impl DiskGroup {
    /// The command that finishes the group's rollback, if one has started.
    pub fn rollback_command(&self) -> Option<String> {
        let snapshot = self.rollback.as_ref()?;
        Some(crate::command!("lus lu group snap rollback {} {} --yes-i-really-mean-it", self.name, snapshot))
    }
}

impl fmt::Display for DiskGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<String> = self.members.iter().map(LuId::to_string).collect();
        write!(f, "diskgroup {} members [{}]", self.name, members.join(","))?;
        self.rollback.iter().try_for_each(|snapshot| write!(f, " rollback '{snapshot}'"))
    }
}
