//! `lus lu group ...`: disk groups, whose members are snapshotted, rolled back and cloned together.

mod clone;
pub(super) mod snap;

use clap::Subcommand;
use lus_map::change::disk_group;
use lus_map::{DiskGroup, GroupName, LuName, LusMap, SnapshotScope, command};
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::cli::error::{Failure, Result};
use crate::cli::existing::IfExists;
use crate::cli::options::Really;
use crate::cli::output::{Reply, count};
use crate::cli::size::Size;
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

const ADD_EXAMPLES: &str = "Examples:\
 \n    lus lu group add db rbd/db-data rbd/db-log\
 \n\nThe group is created if it does not exist. It has at most 32 members, which may be in different pools and have \
 different owners. A logical unit belongs to at most one group.";

const RM_EXAMPLES: &str = "Examples:\
 \n    lus lu group rm db rbd/db-log     remove one member\
 \n    lus lu group rm db                remove the group and its schedules\
 \n\nNo logical unit or snapshot is deleted. A group that has snapshots is removed only with --yes-i-really-mean-it, and \
 they then become ordinary snapshots of the members. That option also abandons an unfinished rollback.";

const CLONE_EXAMPLES: &str = "Examples:\
 \n    lus lu group clone db@monday test      rbd/db-data becomes rbd/test-db-data, and so on\
 \n    lus lu group clone db@monday test --pool scratch\
 \n\nEach member is cloned as with lus lu clone, and the clones form the new group. If the command is interrupted, \
 repeat it.";

/// The subcommands of `lus lu group`.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a disk group, or add logical units to it
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Logical units to add
        #[arg(value_name = "LU")]
        lus: Vec<LuName>,
    },
    /// List the disk groups and their members
    Ls,
    /// Remove logical units from a disk group, or remove the group
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Name of the disk group
        #[arg(value_name = "GROUP")]
        group: GroupName,
        /// Logical units to remove from the group [default: remove the group itself]
        #[arg(value_name = "LU")]
        lus: Vec<LuName>,
        #[command(flatten)]
        really: Really,
    },
    /// Manage crash-consistent snapshots of a disk group
    #[command(subcommand)]
    Snap(snap::GroupSnapCommand),
    /// Create a disk group of clones from a group snapshot
    #[command(after_long_help = CLONE_EXAMPLES)]
    Clone {
        /// Group snapshot to clone
        #[arg(value_name = "GROUP@SNAPSHOT", value_parser = clone::source)]
        source: (GroupName, String),
        /// Name of the new disk group, and the prefix of its images' names
        #[arg(value_name = "NEW_GROUP")]
        new: GroupName,
        /// Pool for the clones [default: the pool of each member]
        #[arg(long, value_name = "POOL")]
        pool: Option<String>,
        /// RADOS object size: a power of two from 4K to 32M. A first write to an object copies it from the parent
        /// [default: at most 1M, or the parent's if that is striped or exceeds 2 TiB]
        #[arg(long, value_name = "SIZE", value_parser = super::shape::object_size)]
        object_size: Option<Size>,
        #[command(flatten)]
        if_exists: IfExists,
    },
}

impl GroupCommand {
    /// Runs the subcommand.
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Add { group, lus } => {
                Ok(session.change(|map, origin| disk_group::add(map, origin, group, lus)).await?.into_reply())
            }
            Self::Ls => Ok(list(session.map_if_any().await?.as_deref())),
            Self::Rm { group, lus, really } if lus.is_empty() => remove(session, group, really.yes).await,
            Self::Rm { group, lus, .. } => Ok(session
                .change(|map, origin| disk_group::leave(map, origin, group, lus))
                .await?
                .into_reply()),
            Self::Snap(command) => command.run(session).await,
            Self::Clone { source: (group, snapshot), new, pool, object_size, if_exists } => {
                clone::clone(session, group, snapshot, new, pool.as_deref(), *object_size, *if_exists).await
            }
        }
    }
}

async fn remove(session: &Session, name: &GroupName, really: bool) -> Result<Reply> {
    let (_, group) = snap::find_group(session, name).await?;
    let catalog = session.store().snapshots();
    let sets = catalog.complete(&SnapshotScope::Group(name.clone())).await?;
    if !really && !sets.is_empty() {
        let rollback = disk_group::check_no_rollback(&group).err().map(Failure::from);
        let why = format!(
            "disk group {name} has {}. To keep them as snapshots of the single disks, pass --yes-i-really-mean-it; or \
             remove them first: {}",
            count(sets.len(), "snapshot"),
            command!("lus lu group snap purge {} --confirm data-loss", name)
        );
        Failure::all(rollback.into_iter().chain([Failure::new(Errno::EBUSY, why)]), "")?;
    }
    let changed = session.change(|map, origin| disk_group::remove(map, origin, name, really)).await?;
    for set in &sets {
        catalog.forget(set).await?;
    }
    Ok(match group.rollback {
        None => changed.into_reply(),
        Some(_) => changed.into_reply().note(
            "its members stay released and may be half rolled back: use lus lu snap rollback or lus lu reacquire on each",
        ),
    })
}

const COLUMNS: [Column; 3] = [("GROUP", Align::Left), ("STATE", Align::Left), ("MEMBERS", Align::Left)];

fn list(map: Option<&LusMap>) -> Reply {
    let groups = || map.into_iter().flat_map(|map| map.disk_groups().map(move |group| (map, group)));
    let members = |map: &LusMap, group: &DiskGroup| snap::member_names(map, &group.members);
    let rows = groups().map(|(map, group)| {
        let state =
            group.rollback.as_ref().map_or("ok".to_owned(), |snapshot| format!("rolling back to {snapshot}"));
        vec![group.name.to_string(), state, members(map, group).join(" ")]
    });
    let entry = |(map, group): (&LusMap, &DiskGroup)| json!({"group": group.name, "members": members(map, group), "created": group.created, "rollback": group.rollback});
    Reply::data(table(&COLUMNS, rows), groups().map(entry).collect::<Vec<Value>>())
}
