//! Finds the newest group snapshot that all members of a disk group have at this site.
//!
//! Each disk has its own transfers, so after the loss of a site the members have data from different moments. The catalog of
//! group snapshots stays at the lost site, so only the names of the members' snapshots show which ones belong together. A failed
//! attempt whose snapshots were mirrored before their removal lacks the record of an owner. So do the snapshots of
//! daemons before 0.10, and of journaled images, so none of these is offered.

use std::fmt;

use lus_map::advice::printable;
use lus_map::{DiskGroup, LusMap, Timestamp, command};
use lusd_safeguards::CopyState;
use serde::Serialize;

use super::copies::MirroredDisk;

/// The number of hexadecimal digits that end the name of a member's snapshot.
const SET_ID_DIGITS: usize = 12;

/// The moment to which all members of a group can return.
#[derive(Serialize)]
pub(super) struct RecoveryPoint {
    /// The group.
    name: String,
    /// The group snapshot, or `None` if the members have none in common.
    snapshot: Option<String>,
    /// True with a snapshot, because no other is offered.
    confirmed: bool,
    /// Always null. The JSON keeps each of its fields.
    newer_unconfirmed: (),
    /// Only a scheduled snapshot has its time in its name.
    time: Option<Timestamp>,
    /// The command for each member.
    rollback: Vec<String>,
}

impl fmt::Display for RecoveryPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disks of group {} may have data from different moments", self.name)?;
        let Some(snapshot) = &self.snapshot else {
            return f.write_str(", and no group snapshot is known to be complete on all of them");
        };
        let time = self.time.map(|time| format!(" of {time}")).unwrap_or_default();
        write!(
            f,
            "; the newest confirmed snapshot that all have is '{}'{time}; to return to it and discard all later writes, \
             after lus map enable and before the hosts connect, run: {}",
            printable(snapshot),
            self.rollback.join(" && ")
        )
    }
}

/// The recovery points of the groups that have several members, one of which is among `disks` and may lack writes.
pub(super) fn recovery_points(map: &LusMap, disks: &[MirroredDisk]) -> Vec<RecoveryPoint> {
    map.disk_groups().filter_map(|group| recovery_point(map, group, disks)).collect()
}

fn recovery_point(map: &LusMap, group: &DiskGroup, disks: &[MirroredDisk]) -> Option<RecoveryPoint> {
    let members =
        Vec::from_iter(group.members.iter().map(|id| disks.iter().find(|disk| disk.lu == Some(*id))));
    let may_lack_writes = |disk: &&MirroredDisk| match disk.image.state() {
        CopyState::Incomplete => true,
        CopyState::Copy { data, .. } => !data.ends_at_demotion(),
        // Hosts have used the primaries of an enabled map.
        CopyState::Primary { data, .. } => !data.ends_at_demotion() && !map.meta().is_enabled(),
    };
    if members.len() < 2 || !members.iter().flatten().any(may_lack_writes) {
        return None;
    }
    let snapshots = Vec::from_iter(members.iter().map(|disk| {
        Vec::from_iter(
            disk.iter().flat_map(|disk| disk.image.confirmed_snapshots()).map(|entry| entry.name.as_str()),
        )
    }));
    let name = group.name.to_string();
    let common = newest_common(&name, &snapshots);
    let rollback = common.iter().flat_map(|(image_snapshot, _)| {
        let command = move |id| {
            command!("lus lu snap rollback {} {} --yes-i-really-mean-it", map.lu_name(id), image_snapshot)
        };
        group.members.iter().map(command)
    });
    Some(RecoveryPoint {
        rollback: rollback.collect(),
        confirmed: common.is_some(),
        newer_unconfirmed: (),
        snapshot: common.map(|(_, snapshot)| snapshot.to_owned()),
        time: common
            .and_then(|(_, name)| Timestamp::from_compact(name.strip_prefix("auto-")?.rsplit_once('-')?.1)),
        name,
    })
}

/// Returns the name of the members' snapshots, and that of their group snapshot. Each list is sorted oldest first.
fn newest_common<'a>(group: &str, snapshots: &[Vec<&'a str>]) -> Option<(&'a str, &'a str)> {
    let (first, others) = snapshots.split_first()?;
    let mut common = first.iter().rev().filter(|name| others.iter().all(|names| names.contains(name)));
    common.find_map(|name| Some((*name, group_snapshot(group, name)?)))
}

/// Returns the name of the group snapshot to which a member's snapshot belongs.
fn group_snapshot<'a>(group: &str, name: &'a str) -> Option<&'a str> {
    let (snapshot, id) = name.strip_prefix(group)?.strip_prefix('.')?.rsplit_once('.')?;
    (id.len() == SET_ID_DIGITS && u64::from_str_radix(id, 16).is_ok()).then_some(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_of_the_group_that_every_member_has_counts() {
        let (old, new, other) = ("db.v1.2.00000000002a", "db.new.00000000002b", "web.x.00000000002c");
        let ahead = vec![old, "db.by.hand", other, new];
        assert_eq!(newest_common("db", &[ahead.clone(), ahead.clone()]), Some((new, "new")));
        assert_eq!(newest_common("db", &[ahead.clone(), ahead[..3].to_vec()]), Some((old, "v1.2")));
        assert_eq!(newest_common("db", &[ahead, Vec::new()]), None);
    }
}
