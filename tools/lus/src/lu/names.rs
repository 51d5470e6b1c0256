//! Former names. A disk that was renamed or migrated still answers to its old name, until another disk or image has it.
//!
//! The names in a command are made current before it runs, so its checks, its reply and the map's history all name the
//! disk that it changes.

use lus_map::{Backend, Lu, LuName, Refusal, change, command};
use lusd_ceph::Errno;

use super::LuCommand;
use super::group::GroupCommand;
use super::op_command::OpCommand;
use super::renames::{Intent, follow_renames};
use super::schedule::ScheduleCommand;
use super::snap::SnapCommand;
use crate::access::lun::LunCommand;
use crate::args::Command;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::daemons::location::LocationCommand;

/// Replaces each former name in `command` by the disk's current name, and says so.
///
/// # Errors
/// As [`current_name`].
pub(crate) async fn update_names(session: &Session, command: &mut Command) -> Result<()> {
    let (intent, exact) = match &*command {
        Command::Lu(command) => (command.intent(), command.exact_name().cloned()),
        Command::Lun(LunCommand::Map { .. }) => (Intent::Grant, None),
        _ => (Intent::WithoutPool, None),
    };
    let disks = disks_of(command);
    let names = Vec::from_iter(disks.iter().map(|name| (**name).clone()).chain(exact));
    follow_renames(session, &names, intent).await?;
    for name in disks {
        let current = resolve(session, name).await?;
        if current != *name {
            print_stderr(format_args!("logical unit '{name}' is now called '{current}'"));
            *name = current;
        }
    }
    Ok(())
}

/// Returns the current name of the disk that `name` means, or `name` itself if it means none.
///
/// # Errors
/// ENOENT for a former name that another image has taken. That name then ends for good. Also as [`follow_renames`].
pub(crate) async fn current_name(session: &Session, name: &LuName, intent: Intent) -> Result<LuName> {
    follow_renames(session, std::slice::from_ref(name), intent).await?;
    resolve(session, name).await
}

/// [`current_name`] by the names in the map.
async fn resolve(session: &Session, name: &LuName) -> Result<LuName> {
    let map = session.map_if_any().await?;
    let Some(lu) = map.as_ref().and_then(|map| map.lu_named(name)) else { return Ok(name.clone()) };
    if lu.backend.is_named(name) || !is_another_image(session, name, lu).await? {
        return Ok(lu.name());
    }
    // If this user cannot change the map, the next command finds the image again.
    let _ = session.change(|map, origin| change::lu::end_former_name(map, origin, name)).await;
    // `--if-exists` must not hide this, or a script would believe that it has unmapped the disk.
    Err(Failure::not_found(format!(
        "{}: that disk is now called {}, and another image has its old name; to make a disk of that image: {}",
        Refusal::NoSuchLu(name.clone()),
        lu.name(),
        command!("lus lu add {}", name)
    )))
}

/// Whether an image has the name `name`, and is not one of `lu`.
pub(super) async fn is_another_image(session: &Session, name: &LuName, lu: &Lu) -> Result<bool> {
    let LuName::Rbd(spec) = name else { return Ok(false) };
    let pool = match image::pool(&session.cluster, spec).await {
        Err(failure) if failure.errno == Errno::ENOENT => return Ok(false),
        pool => pool?,
    };
    let Some(found) = pool.image_id(spec.image()).await? else { return Ok(false) };
    // The map lags behind `rbd rename`, and behind the abort of a migration, which gives the source its name back.
    let is_own = matches!(&lu.backend, Backend::Rbd { image_id, .. } if *image_id == found)
        || lu.migration.as_ref().is_some_and(|migration| migration.from_id == found);
    Ok(!is_own)
}

/// The arguments of `command` that name an existing disk and accept a former name.
fn disks_of(command: &mut Command) -> Vec<&mut LuName> {
    match command {
        Command::Lu(command) => command.disks(),
        Command::Lun(LunCommand::Map { mapping, .. } | LunCommand::Unmap(mapping)) => vec![&mut mapping.lu],
        Command::Lun(LunCommand::Pv(volume)) => vec![&mut volume.lu],
        Command::Location(LocationCommand::Set { scope, .. } | LocationCommand::Unset { scope }) => {
            Vec::from_iter(&mut scope.lu)
        }
        _ => Vec::new(),
    }
}

impl LuCommand {
    fn intent(&self) -> Intent {
        match self {
            Self::Info { .. } => Intent::Show,
            Self::Trash { .. } | Self::Rm { keep_image: false, .. } => Intent::Remove,
            Self::Create { .. }
            | Self::Add { .. }
            | Self::Clone { .. }
            | Self::Resize { .. }
            | Self::Flatten { .. }
            | Self::Migrate { .. }
            | Self::Rename { .. }
            | Self::Snap(SnapCommand::Rm { .. } | SnapCommand::Purge { .. } | SnapCommand::Rollback { .. }) => {
                Intent::Change
            }
            _ => Intent::WithoutPool,
        }
    }

    /// The argument that takes no former name, because the command removes that disk or creates it.
    fn exact_name(&self) -> Option<&LuName> {
        match self {
            Self::Rm { lu, .. }
            | Self::Trash { lu, .. }
            | Self::Create { lu, .. }
            | Self::Add { lu, .. }
            | Self::Clone { new: lu, .. } => Some(lu),
            _ => None,
        }
    }

    /// The match has no wildcard, so every new command must list its disks here.
    fn disks(&mut self) -> Vec<&mut LuName> {
        match self {
            Self::Info { lu }
            | Self::Move { lu, .. }
            | Self::Pin { lu, .. }
            | Self::Unpin { lu }
            | Self::Takeover { lu, .. }
            | Self::Release { lu }
            | Self::Resume { lu }
            | Self::Reacquire { lu, .. }
            | Self::Migrate { lu, .. }
            | Self::Unreserve { lu, .. }
            | Self::Resize { lu, .. }
            | Self::Access { lu, .. }
            | Self::Limit { lu, .. }
            | Self::DetectZeroes { lu, .. }
            | Self::Flatten { lu }
            | Self::Rename { lu, .. }
            | Self::Restore { lu }
            | Self::Op(OpCommand::Clear { lu })
            | Self::Snap(
                SnapCommand::Create { lu, .. }
                | SnapCommand::Ls { lu }
                | SnapCommand::Rm { lu, .. }
                | SnapCommand::Purge { lu, .. }
                | SnapCommand::Hold { lu, .. }
                | SnapCommand::Release { lu, .. }
                | SnapCommand::Rollback { lu, .. },
            ) => vec![lu],
            Self::Snap(SnapCommand::Holds { lu }) => Vec::from_iter(lu),
            Self::Create { shape, .. } => Vec::from_iter(&mut shape.like),
            Self::Clone { source, .. } => vec![&mut source.lu],
            Self::Group(GroupCommand::Add { lus, .. } | GroupCommand::Rm { lus, .. }) => Vec::from_iter(lus),
            Self::Schedule(ScheduleCommand::Add { scope, .. } | ScheduleCommand::Rm { scope, .. }) => {
                Vec::from_iter(&mut scope.lu)
            }
            // A removal takes only the current name.
            Self::Rm { .. }
            | Self::Trash { .. }
            | Self::Add { .. }
            | Self::Ls { .. }
            | Self::Op(OpCommand::Ls)
            | Self::Schedule(ScheduleCommand::Ls)
            | Self::Group(GroupCommand::Ls | GroupCommand::Snap(_) | GroupCommand::Clone { .. }) => {
                Vec::new()
            }
        }
    }
}
