//! Classifies each `lus lu` command as an operation in the [table of conflicting operations](lus_map::operation).

use super::group::GroupCommand;
use super::group::snap::{GroupSnapCommand, find_group};
use crate::cluster::image;
use lus_map::operation::Operation;
use lus_map::{LuName, command};

use super::LuCommand;
use super::disk::Disk;
use super::operation::Plan;
use super::snap::SnapCommand;
use crate::cli::size::NewSize;
use crate::cluster::session::Session;

fn with_confirmation(command: String, really: bool) -> String {
    if really { command + " --yes-i-really-mean-it" } else { command }
}

fn with_option(command: String, option: &str, value: Option<impl std::fmt::Display>) -> String {
    value.into_iter().fold(command, |command, value| command + &command!(" {} {}", option, value))
}

impl LuCommand {
    /// Whether the command may drop the copy of a mirrored disk, or repeat one that has.
    pub(super) fn may_replace_copy(&self) -> bool {
        match self {
            Self::Flatten { .. } | Self::Resync { .. } => true,
            Self::Resize { really, .. }
            | Self::Snap(SnapCommand::Rollback { really, .. })
            | Self::Group(GroupCommand::Snap(GroupSnapCommand::Rollback { really, .. })) => really.yes,
            Self::Snap(SnapCommand::Rm { force, .. }) => force.yes,
            Self::Snap(SnapCommand::Purge { purge, .. }) => purge.force.yes,
            _ => false,
        }
    }

    /// Returns the kind of image operation that the command performs, which decides its conflicts with other running
    /// commands. Returns `None` for a command that changes no existing image and is therefore always allowed.
    ///
    /// The match has no wildcard, so every new command must be classified here.
    pub(super) async fn plan(&self, session: &Session) -> Option<Plan> {
        let (lu, operation, command) = match self {
            Self::Create { .. }
            | Self::Add { .. }
            | Self::Ls { .. }
            | Self::Info { .. }
            | Self::Move { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Resume { .. }
            | Self::Takeover { .. }
            | Self::Unreserve { .. }
            | Self::Access { .. }
            | Self::Limit { .. }
            | Self::DetectZeroes { .. }
            | Self::ForgetNames { .. }
            | Self::Op(_)
            | Self::Schedule(_)
            | Self::Snap(
                SnapCommand::Ls { .. }
                | SnapCommand::Hold { .. }
                | SnapCommand::Release { .. }
                | SnapCommand::Holds { .. },
            ) => return None,
            Self::Group(command) => return group_plan(session, command).await,
            // Without `--yes-i-really-mean-it`, `lus lu rm` only prints a warning and changes no image.
            Self::Rm { keep_image: false, really, .. } if !really.yes => return None,
            Self::Rm { lu, keep_image: false, .. } => return Some(Plan::remove(lu)),
            Self::Rm { lu, keep_image: true, really } => (
                lu,
                Operation::Detach,
                with_confirmation(command!("lus lu rm {} --keep-image", lu), really.yes),
            ),
            Self::Release { lu } => (lu, Operation::Release, command!("lus lu release {}", lu)),
            Self::Reacquire { lu, image, really } => {
                let command = with_option(command!("lus lu reacquire {}", lu), "--image", image.as_ref());
                (lu, Operation::Reacquire, with_confirmation(command, really.yes))
            }
            Self::Migrate { lu, to: Some(to), data_pool, really, .. } => {
                let command =
                    with_option(command!("lus lu migrate {} {}", lu, to), "--data-pool", data_pool.as_ref());
                (lu, Operation::Migrate, with_confirmation(command, really.yes))
            }
            Self::Migrate { lu, to: None, really, .. } => (
                lu,
                Operation::AbortMigration,
                with_confirmation(command!("lus lu migrate {} --abort", lu), really.yes),
            ),
            Self::Resize { lu, size: NewSize { size, base, .. }, really } => {
                let operation = if base.is_none() && shrinks(session, lu, size.0).await {
                    Operation::Shrink
                } else {
                    Operation::Grow
                };
                (lu, operation, with_confirmation(command!("lus lu resize {} {}B", lu, size.0), really.yes))
            }
            Self::Snap(SnapCommand::Create { lu, snapshot, .. }) => {
                (lu, Operation::Snapshot, command!("lus lu snap create {} {}", lu, snapshot))
            }
            Self::Snap(SnapCommand::Rm { lu, snapshot, force }) => (
                lu,
                Operation::RemoveSnapshot,
                with_confirmation(command!("lus lu snap rm {} {}", lu, snapshot), force.yes),
            ),
            Self::Snap(SnapCommand::Purge { lu, purge }) => {
                let command = command!("lus lu snap purge {} --confirm data-loss", lu);
                (lu, Operation::RemoveSnapshot, with_confirmation(command, purge.force.yes))
            }
            Self::Snap(SnapCommand::Rollback { lu, snapshot, really }) => (
                lu,
                Operation::Rollback,
                with_confirmation(command!("lus lu snap rollback {} {}", lu, snapshot), really.yes),
            ),
            Self::Clone { source, new, data_pool, object_size, .. } => {
                let command = with_option(
                    command!("lus lu clone {} {}", source, new),
                    "--data-pool",
                    data_pool.as_ref(),
                );
                let size = object_size.map(|size| format!("{}B", size.0));
                (&source.lu, Operation::Clone, with_option(command, "--object-size", size))
            }
            Self::Flatten { lu, really } => {
                (lu, Operation::Flatten, with_confirmation(command!("lus lu flatten {}", lu), really.yes))
            }
            Self::Resync { lu, really } => {
                (lu, Operation::Resync, with_confirmation(command!("lus lu resync {}", lu), really.yes))
            }
            Self::Rename { lu, new, forget } => {
                let option = if *forget { " --forget" } else { "" };
                (lu, Operation::Rename, command!("lus lu rename {} {}", lu, new) + option)
            }
            Self::Trash { lu, really } => {
                (lu, Operation::Trash, with_confirmation(command!("lus lu trash {}", lu), really.yes))
            }
            Self::Restore { lu, unmapped } => {
                let option = if *unmapped { " --unmapped" } else { "" };
                (lu, Operation::Restore, command!("lus lu restore {}", lu) + option)
            }
        };
        Some(Plan { lus: vec![lu.clone()], operation, command })
    }
}

/// Returns the plan of a command that changes all members of a disk group at once. Removing and cloning a group
/// snapshot are sequences of single-disk commands, each with its own plan.
async fn group_plan(session: &Session, command: &GroupCommand) -> Option<Plan> {
    let (group, operation, command) = match command {
        GroupCommand::Snap(GroupSnapCommand::Create { group, snapshot, .. }) => {
            (group, Operation::GroupSnapshot, command!("lus lu group snap create {} {}", group, snapshot))
        }
        GroupCommand::Snap(GroupSnapCommand::Rollback { group, snapshot, really }) => {
            let command = command!("lus lu group snap rollback {} {}", group, snapshot);
            (group, Operation::GroupRollback, with_confirmation(command, really.yes))
        }
        GroupCommand::Snap(
            GroupSnapCommand::Ls { .. }
            | GroupSnapCommand::Rm { .. }
            | GroupSnapCommand::Purge { .. }
            | GroupSnapCommand::Hold { .. }
            | GroupSnapCommand::Release { .. },
        )
        | GroupCommand::Add { .. }
        | GroupCommand::Ls
        | GroupCommand::Rm { .. }
        | GroupCommand::Clone { .. } => return None,
    };
    // The command itself reports a missing group.
    let (map, group) = find_group(session, group).await.ok()?;
    let lus = group.members.iter().filter_map(|id| Some(map.lu(id)?.name())).collect();
    Some(Plan { lus, operation, command })
}

impl Plan {
    /// Returns the plan for removing an LU together with its image.
    pub(super) fn remove(lu: &LuName) -> Self {
        Self {
            lus: vec![lu.clone()],
            operation: Operation::Remove,
            command: command!("lus lu rm {} --yes-i-really-mean-it", lu),
        }
    }
}

/// Returns true if `bytes` is less than the LU's current size. Returns false on errors, which the command itself
/// reports.
async fn shrinks(session: &Session, name: &LuName, bytes: u64) -> bool {
    let Ok(disk) = Disk::find(session, name).await else { return false };
    image::size(&disk.pool, &disk.image_id).await.is_ok_and(|size| bytes < size)
}
