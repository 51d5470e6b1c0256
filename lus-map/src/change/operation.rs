//! Records the start and the end of an [operation](crate::operation) on a logical unit.

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::wire::{ENTITY_BYTES_MAX, Entity};
use crate::model::operation::{ANCESTORS_MAX, COMMAND_BYTES_MAX, RUNNING_MAX, RunningOperation};
use crate::operation::{Observed, Operation, check};
use crate::value::id::{ClientAddr, LuId};

/// A request to start an operation on an LU.
#[derive(Debug, Clone)]
pub struct Begin {
    /// The LU to operate on.
    pub lu: LuId,
    /// The operation to start.
    pub operation: Operation,
    /// The command line that resumes the operation.
    pub command: String,
    /// The RADOS client that does the work.
    pub by: ClientAddr,
    /// The state of the LU's image, its ancestors and its clones, as the `lus` command read it from RBD.
    pub observed: Observed,
    /// The fenced RADOS clients of interrupted `lus` commands on the same LU. The operations recorded for these clients
    /// are dropped.
    pub replaces: Vec<ClientAddr>,
}

/// Checks that the requested operation conflicts with no other, and records it in the LU's map entry. During an upgrade
/// nothing is recorded: see [`LusMap::records_operations`].
///
/// # Errors
/// [`Refusal::Conflict`], [`Refusal::NoSuchLuId`], [`Refusal::TooMany`].
pub fn begin(map: &LusMap, origin: &Origin, request: &Begin) -> Result<Change, Refusal> {
    let lu = map.lu(&request.lu).ok_or(Refusal::NoSuchLuId(request.lu))?;
    let is_replaced =
        |running: &RunningOperation| running.by == request.by || request.replaces.contains(&running.by);
    let mut lu = lu.edited(|lu| lu.operations.retain(|running| !is_replaced(running)));
    check(map, &lu, request.operation, &request.observed).map_err(Refusal::Conflict)?;
    if lu.operations.len() >= RUNNING_MAX {
        return Err(Refusal::TooMany { what: "operations on one logical unit", limit: RUNNING_MAX });
    }
    if request.command.len() > COMMAND_BYTES_MAX || request.command.chars().any(char::is_control) {
        return Err(Refusal::Invalid {
            what: "command line",
            why: "it is too long or unprintable".to_owned(),
        });
    }
    if map.records_operations() {
        let running = RunningOperation {
            operation: request.operation.name().to_owned(),
            command: request.command.clone(),
            by: request.by.clone(),
            since: origin.when,
            ancestors: request.observed.ancestors.iter().copied().take(ANCESTORS_MAX).collect(),
        };
        lu = lu.edited(|lu| lu.operations.push(running));
    }
    let mut draft = Draft::new(map, origin);
    if map.lu(&request.lu) != Some(&lu) {
        draft.put(&lu);
    }
    if lu.to_bytes().len() > ENTITY_BYTES_MAX / 2 {
        return Err(Refusal::TooMany {
            what: "operations on one logical unit",
            limit: lu.operations.len().saturating_sub(1),
        });
    }
    let why = format!("lu {} {}: started", request.operation, lu.name());
    draft.finish(why.clone(), why)
}

/// Removes the operation that the RADOS client `by` was running from the LU's map entry. `outcome` goes into the map
/// history: `done`, `failed` or `cleared`.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn end(
    map: &LusMap,
    origin: &Origin,
    id: &LuId,
    by: &ClientAddr,
    outcome: &str,
) -> Result<Change, Refusal> {
    let found = map.lu(id).and_then(|lu| Some((lu, lu.operations.iter().find(|running| running.by == *by)?)));
    let Some((lu, running)) = found else {
        return Ok(Change::Already { message: "the operation is not recorded".to_owned() });
    };
    let mut draft = Draft::new(map, origin);
    draft.put(&lu.edited(|lu| lu.operations.retain(|running| running.by != *by)));
    let why = format!("lu {} {}: {outcome}", running.operation, lu.name());
    draft.finish(why.clone(), why)
}

/// Sets or clears [`Lu::suspect`](crate::Lu::suspect), which marks an LU whose image may hang a RADOS client. Unknown
/// IDs are ignored.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn suspect(map: &LusMap, origin: &Origin, ids: &[LuId], suspect: bool) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    let mut names = Vec::new();
    for lu in ids.iter().filter_map(|id| map.lu(id)) {
        draft.put(&lu.edited(|lu| lu.suspect = suspect));
        names.push(lu.name().to_string());
    }
    let what = if suspect { "may hang a RADOS client" } else { "opens normally again" };
    let why = format!("{}: {what}", names.join(", "));
    draft.finish(why.clone(), why)
}
