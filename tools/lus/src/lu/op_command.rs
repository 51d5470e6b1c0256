//! `lus lu op ...`: lists and clears the image operations (migration, flatten and so on) that are recorded in the map.

use clap::Subcommand;
use lus_map::operation::Operation;
use lus_map::request::Request;
use lus_map::{LuName, command};
use lusd_ceph::Errno;
use serde_json::{Value, json};

use super::disk::{Disk, no_such_lu};
use super::observe::FLATTENING;
use super::{operation, takeover};
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};
use crate::cluster::daemons;
use crate::cluster::session::Session;

const LS_EXAMPLES: &str = "While a `lus` command changes a disk's image (a migration or a flatten, for example), \
 the operation is recorded in the LUS map, and conflicting commands are blocked. STATE is one of:\
 \n\n    running      the command is still running\
 \n    interrupted  the command has died; to resume, run the command in the COMMAND column, or use `lus lu op \
 clear`";

const CLEAR_EXAMPLES: &str = "Examples:\
 \n    lus lu op clear rbd/web2\
 \n\nUse this when a `lus` command died while changing the disk's image and now blocks other commands. The dead \
 command's RADOS client is blocklisted, and its operation is removed from `lus lu op ls`. Running commands are \
 not affected. Nothing is undone: a flatten stops and the disk remains a clone, while a migration, rollback or \
 removal stays unfinished. `lus health` shows how to finish the operation.";

const COLUMNS: [Column; 5] = [
    ("LU", Align::Left),
    ("OPERATION", Align::Left),
    ("STATE", Align::Left),
    ("SINCE", Align::Left),
    ("COMMAND", Align::Left),
];

/// The subcommands of `lus lu op`.
#[derive(Debug, Subcommand)]
pub(crate) enum OpCommand {
    /// List running and interrupted operations on images, such as migrations
    #[command(after_long_help = LS_EXAMPLES)]
    Ls,
    /// Abandon a logical unit's interrupted operations, so that other commands can run
    #[command(after_long_help = CLEAR_EXAMPLES)]
    Clear {
        /// Logical unit whose operations to clear
        #[arg(value_name = "LU")]
        lu: LuName,
    },
}

impl OpCommand {
    /// Runs the subcommand.
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Ls => list(session).await,
            Self::Clear { lu } => clear(session, lu).await,
        }
    }
}

async fn list(session: &Session) -> Result<Reply> {
    let (mut rows, mut entries) = (Vec::new(), Vec::<Value>::new());
    if let Some(map) = session.map_if_any().await? {
        let silent = session.records().interrupted(map.lus()).await?;
        // A `lus` command that did not answer the liveness probe may have finished normally instead of dying. It has
        // then removed its operation from the map, so re-read the map.
        for lu in session.map().await?.lus() {
            for running in &lu.operations {
                let state = if silent.contains(&running.by) { "interrupted" } else { "running" };
                let (name, operation, since, command) =
                    (lu.name(), &running.operation, running.since, &running.command);
                rows.push(vec![
                    name.to_string(),
                    operation.clone(),
                    state.to_owned(),
                    since.to_string(),
                    command.clone(),
                ]);
                entries.push(json!({
                    "lu": name, "operation": operation, "state": state, "since": since, "command": command, "client": running.by,
                }));
            }
        }
    }
    Ok(Reply::data(table(&COLUMNS, rows), entries))
}

async fn clear(session: &Session, name: &LuName) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    let dead = operation::dead_records(session, lu, |_| true).await?;
    if let Some(running) = lu.operations.first().filter(|_| dead.is_empty()) {
        let why = format!("'{}' on {name} is still running; stop that command first", running.operation);
        return Err(Failure::new(Errno::EBUSY, why));
    }
    let is_flatten =
        |running: &lus_map::operation::RunningOperation| running.kind() == Some(Operation::Flatten);
    let mut cleared: Vec<String> = dead.iter().map(|running| format!("'{}'", running.operation)).collect();
    for running in &dead {
        takeover::fence_command(session, &running.by).await?;
    }
    if !lu.operations.iter().any(|running| is_flatten(running) && !dead.contains(running)) {
        match stop_flatten(session, name, dead.iter().any(is_flatten)).await {
            Ok(true) if dead.is_empty() => cleared.push("'flatten'".to_owned()),
            Err(failure) if !matches!(failure.errno, Errno::ENOENT | Errno::EINVAL) => return Err(failure),
            _ => {}
        }
    }
    for running in &dead {
        operation::clear(session, &lu.id, running).await?;
    }
    Ok(match cleared.is_empty() {
        true => Reply::done(format!("logical unit '{name}' has no interrupted operation")),
        false => Reply::done(format!(
            "{} of logical unit '{name}' cleared; to see the disk: {}",
            cleared.join(", "),
            command!("lus lu info {}", name)
        )),
    })
}

/// Stops a flatten that the daemon serving the LU is still running on behalf of a `lus` command that has died. Returns
/// true if the map or the image's metadata showed such a flatten.
async fn stop_flatten(session: &Session, name: &LuName, is_recorded: bool) -> Result<bool> {
    let disk = Disk::find(session, name).await?;
    let header = disk.pool.image_header(&disk.image_id, &[FLATTENING]).await?;
    if !is_recorded && header.metadata.get(FLATTENING) != Some(&disk.image_id) {
        return Ok(false);
    }
    daemons::require_reopenable(session, &[disk.lu.id]).await?;
    daemons::reopen(session, Request::ReopenImage { image_id: disk.image_id.clone() }).await?;
    // The flatten may have finished.
    daemons::reopen_clones(session, &disk.image_id).await?;
    disk.pool.set_image_metadata(&disk.image_id, FLATTENING, None).await?;
    Ok(true)
}
