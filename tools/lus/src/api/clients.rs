//! API endpoints that change hosts, host groups and their LUN mappings.

use lus_map::change::group::LunsOnLeave;
use lus_map::{GroupName, InvalidName, Iqn, LuName, LusMap, Origin};
use tokio::task::block_in_place;

use super::info::{self, iqn};
use super::request::{Fields, Method};
use super::response::ApiResponse;
use super::{cinder, disks, mappings, side_effects};
use crate::access::host::HostCommand;
use crate::access::host::group::{remove, remove_in_batches};
use crate::access::lun::quarantine_logins;
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::Reply;
use crate::cluster::session::Session;
use crate::lu::{Intent, make_current};

/// Handles `api/client/{target}/{host}`: adds or removes a host. Removal also unmaps the host's LUs, so the host must
/// be logged out.
pub(super) async fn client(
    session: &Session,
    method: Method,
    target: &str,
    host: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let (target, initiator) = (iqn(target)?, parse_host(host)?);
    if method == Method::Put {
        side_effects::check_new_host(session, &target, &initiator, fields).await?;
        return Ok(HostCommand::Add { target, hosts: vec![initiator] }.run(session).await?.into());
    }
    if info::is_logged_in(session, &target, &initiator).await? {
        return Err(Failure::invalid(format!(
            "host '{initiator}' is logged in to target '{target}': log it out first; if it is permanently gone, run: {}",
            lus_map::command!("lus host forget {} {} --yes-i-really-mean-it", target, initiator)
        )));
    }
    side_effects::check_host_removal(session, &target, &initiator, fields).await?;
    Ok(HostCommand::Rm { target, initiator, keep_access: true, really: Really { yes: true } }
        .run(session)
        .await?
        .into())
}

/// Handles `api/clientlun/{target}/{host}`: maps or unmaps an LU for one host.
pub(super) async fn lun(
    session: &Session,
    method: Method,
    target: &str,
    host: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let (target, host) = (iqn(target)?, parse_host(host)?);
    let (disk, note) = disks::named_by(session, method, fields).await?;
    if method == Method::Delete {
        let changed = session
            .change(|map, origin| mappings::unmap_from_host(map, origin, &target, &host, &disk))
            .await?;
        return Ok(ApiResponse::from(changed.into_reply()).with_warning(note));
    }
    let logins = quarantine_logins(session, &target).await?;
    let reuses = fields.flag(cinder::REUSE_LUNS)? == Some(true);
    let map_to_host = if reuses { cinder::map_to_host } else { mappings::map_to_host };
    let changed =
        session.change(|map, origin| map_to_host(map, origin, &target, &host, &disk, &logins)).await?;
    Ok(ApiResponse::from(changed.into_reply()).with_warning(note))
}

/// Handles `api/hostgroup/{target}/{group}`. A host that is removed from a group keeps its LUNs until they are unmapped
/// explicitly.
pub(super) async fn group(
    session: &Session,
    method: Method,
    target: &str,
    group: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let name: GroupName = group.parse().map_err(|bad: InvalidName| Failure::invalid(bad.to_string()))?;
    if method == Method::Get {
        return info::group(session, target, &name).await;
    }
    let target = iqn(target)?;
    let group = (&target, &name);
    if method == Method::Delete {
        return Ok(remove(session, group, LunsOnLeave::Keep, true).await?.into_reply().into());
    }
    let (hosts, mut disks): (Vec<Iqn>, Vec<LuName>) = (fields.list("members")?, fields.list("disks")?);
    let intent = if fields.non_empty("action") == Some("remove") { Intent::Revoke } else { Intent::Grant };
    let notes = make_current(session, Vec::from_iter(&mut disks), intent).await?;
    if hosts.iter().any(mappings::is_placeholder) {
        return Err(placeholder_error());
    }
    // Computing a change to a large host group can take seconds of CPU time. `block_in_place` lets other requests run
    // meanwhile.
    let changed = match fields.non_empty("action").unwrap_or("add") {
        "add" => {
            side_effects::check_joining_hosts(session, group, &hosts, fields).await?;
            let logins = quarantine_logins(session, &target).await?;
            let join = |map: &LusMap, origin: &Origin| {
                block_in_place(|| mappings::add_to_group(map, origin, group, &hosts, &disks, &logins))
            };
            session.change(join).await?
        }
        "remove" => {
            for disk in &disks {
                crate::lu::check_unmap_lasts(session, disk).await.map_err(|mut failure| {
                    failure.message += "; nothing was removed, so repeat the request without that disk";
                    failure
                })?;
            }
            let (messages, hosts) = remove_in_batches(session, group, hosts, LunsOnLeave::Keep).await?;
            let part = |map: &LusMap, origin: &Origin| {
                block_in_place(|| mappings::remove_from_group(map, origin, group, &hosts, &disks))
            };
            session.change(part).await?.with_earlier_messages(messages)
        }
        other => return Err(Failure::invalid(format!("invalid action '{other}': expected add or remove"))),
    };
    Ok(notes.into_iter().fold(changed.into_reply(), Reply::note).into())
}

/// Parses a host's IQN. Rejects the IQN of the placeholder initiator, a dummy host that reserves the LUNs that no real
/// host has yet.
///
/// # Errors
/// EINVAL for an invalid name and for the placeholder initiator.
fn parse_host(host: &str) -> Result<Iqn> {
    iqn(host)
        .and_then(|host| if mappings::is_placeholder(&host) { Err(placeholder_error()) } else { Ok(host) })
}

fn placeholder_error() -> Failure {
    Failure::invalid(format!(
        "'{}' is not a real host: it is a placeholder for disks that are not mapped to any host yet",
        mappings::placeholder()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_is_rejected_if_it_is_not_an_iqn_or_is_the_reserved_placeholder_iqn() {
        assert!(parse_host("iqn.1994-05.com.redhat:web1").is_ok());
        assert!(parse_host(mappings::placeholder().as_str()).is_err() && parse_host("web1").is_err());
    }
}
