//! Former names. The old name of a disk that was renamed or migrated still shows that disk, and ends access to it, until
//! another disk or image has the name, or an administrator ends it.
//!
//! The names in a command are made current before it runs, so its checks, its reply and the map's history all name the
//! disk that it changes.

use std::collections::BTreeSet;

use lus_map::{Backend, LimitsUpdate, Lu, LuName, Refusal, change, command};
use lusd_ceph::Errno;

use super::LuCommand;
use super::access::Access;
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
/// As [`make_current`].
pub(crate) async fn update_names(session: &Session, command: &mut Command) -> Result<()> {
    let (intent, exact) = match &*command {
        Command::Lu(command) => (command.intent(), command.exact_name().cloned()),
        Command::Lun(LunCommand::Pv(_)) => (Intent::Show, None),
        Command::Lun(LunCommand::Unmap(_)) => (Intent::Revoke, None),
        Command::Lun(LunCommand::Map { mapping, replace, read_only, .. }) => {
            let map = if *replace { session.map_if_any().await? } else { None };
            let only_narrows = map.is_some_and(|map| mapping.is_granted(&map, *read_only));
            (if only_narrows { Intent::Revoke } else { Intent::Grant }, None)
        }
        _ => (Intent::WithoutPool, None),
    };
    follow_renames(session, exact.as_slice(), intent).await?;
    let is_repetition = match &*command {
        Command::Lu(command) => command.repeats_move(session).await?,
        _ => false,
    };
    let intent = if is_repetition { Intent::Show } else { intent };
    make_current(session, disks_of(command), intent).await?.iter().for_each(print_stderr);
    Ok(())
}

/// Replaces each former name in `names` by the disk's current name, and returns a note for each. An unresponsive pool is
/// awaited only once.
///
/// # Errors
/// ENOENT for a former name, unless the command only shows the disk or ends access. Also for one that another image has
/// taken, which then ends for good. Also as [`follow_renames`].
pub(crate) async fn make_current(
    session: &Session,
    names: Vec<&mut LuName>,
    intent: Intent,
) -> Result<Vec<String>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    follow_renames(session, &Vec::from_iter(names.iter().map(|name| (**name).clone())), intent).await?;
    let Some(map) = session.map_if_any().await? else { return Ok(Vec::new()) };
    let (mut notes, mut silent_pools) = (Vec::new(), BTreeSet::new());
    for name in names {
        let Some(lu) = map.lu_named(name).filter(|lu| !lu.backend.is_named(name)) else { continue };
        let (LuName::Rbd(spec), current) = (&*name, lu.name()) else { continue };
        if !matches!(intent, Intent::Show | Intent::Revoke) {
            // `--if-exists` must not hide this.
            let missing = Refusal::NoSuchLu(name.clone());
            return Err(Failure::not_found(format!("{missing}: that disk is now called {current}")));
        }
        let is_taken = match silent_pools.contains(spec.pool()) {
            true => None,
            false => is_another_image(session, name, lu, intent).await?,
        };
        match is_taken {
            Some(false) => {}
            Some(true) => return Err(end_taken_name(session, name, &current).await),
            None => drop(silent_pools.insert(spec.pool().to_owned())),
        }
        notes.push(format!("logical unit '{name}' is now called '{current}'"));
        *name = current;
    }
    Ok(notes)
}

/// Ends the former name `name` of the disk `current`, because another image has it. Returns the command's failure.
async fn end_taken_name(session: &Session, name: &LuName, current: &LuName) -> Failure {
    // If this user cannot change the map, the next command finds the image again.
    let _ = session.change(|map, origin| change::lu::end_former_name(map, origin, name)).await;
    // `--if-exists` must not hide this, or a script would believe that it has unmapped the disk.
    Failure::not_found(format!(
        "{}: that disk is now called {current}, and another image has its old name; to make a disk of that image: {}",
        Refusal::NoSuchLu(name.clone()),
        command!("lus lu add {}", name)
    ))
}

/// Whether an image has the name `name`, and is not one of `lu`. Returns `None` if the pool does not answer in the time
/// that `intent` allows.
pub(super) async fn is_another_image(
    session: &Session,
    name: &LuName,
    lu: &Lu,
    intent: Intent,
) -> Result<Option<bool>> {
    // A command that fails without an answer can afford to wait longer for it.
    let limit = if intent == Intent::WithoutPool { Intent::Grant.timeout() } else { intent.timeout() };
    tokio::time::timeout(limit, finds_another_image(session, name, lu)).await.ok().transpose()
}

async fn finds_another_image(session: &Session, name: &LuName, lu: &Lu) -> Result<bool> {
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

/// The arguments of `command` that name an existing disk, and may be former names.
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
            Self::Info { .. } | Self::Snap(SnapCommand::Ls { .. } | SnapCommand::Holds { .. }) => {
                Intent::Show
            }
            Self::Limit { limits, .. }
                if limits.requested().is_ok_and(|it| it == LimitsUpdate::default()) =>
            {
                Intent::Show
            }
            Self::Access { access: Access::ReadOnly, .. }
            | Self::Release { .. }
            | Self::ForgetNames { .. } => Intent::Revoke,
            Self::Trash { .. } | Self::Rm { keep_image: false, .. } => Intent::Remove,
            Self::Create { .. }
            | Self::Add { .. }
            | Self::Clone { .. }
            | Self::Resize { .. }
            | Self::Flatten { .. }
            | Self::Resync { .. }
            | Self::Migrate { .. }
            | Self::Rename { .. }
            | Self::Snap(SnapCommand::Rm { .. } | SnapCommand::Purge { .. } | SnapCommand::Rollback { .. }) => {
                Intent::Change
            }
            _ => Intent::WithoutPool,
        }
    }

    /// Whether this repeats the command that has made its disk's name a former one, or aborts that migration.
    async fn repeats_move(&self, session: &Session) -> Result<bool> {
        let (Self::Rename { lu: name, .. }
        | Self::Migrate { lu: name, .. }
        | Self::Reacquire { lu: name, .. }) = self
        else {
            return Ok(false);
        };
        let map = session.map_if_any().await?;
        let renamed = map.as_ref().and_then(|map| map.lu_named(name)).filter(|lu| lu.name() != *name);
        let (LuName::Rbd(former), Some(lu)) = (name, renamed) else { return Ok(false) };
        Ok(match (self, &lu.migration) {
            (Self::Migrate { .. }, Some(migration)) => migration.from == *former || migration.to == *former,
            (Self::Migrate { to: Some(to), .. }, None) => LuName::Rbd(to.of(former)?) == lu.name(),
            (Self::Rename { new, .. } | Self::Reacquire { image: Some(new), .. }, _) => *new == lu.name(),
            _ => false,
        })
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
            | Self::Flatten { lu, .. }
            | Self::Resync { lu, .. }
            | Self::Rename { lu, .. }
            | Self::ForgetNames { lu }
            | Self::Restore { lu, .. }
            | Self::Op(OpCommand::Clear { lu })
            | Self::Snap(
                SnapCommand::Create { lu, .. }
                | SnapCommand::Rm { lu, .. }
                | SnapCommand::Purge { lu, .. }
                | SnapCommand::Hold { lu, .. }
                | SnapCommand::Release { lu, .. }
                | SnapCommand::Rollback { lu, .. },
            ) => vec![lu],
            Self::Snap(SnapCommand::Ls { lu } | SnapCommand::Holds { lu }) => Vec::from_iter(lu),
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
