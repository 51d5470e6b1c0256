//! API endpoints that create and remove targets, and add LUs to a target or remove them.

use std::net::IpAddr;

use lus_map::{Lun, Subject};

use super::gateway::{GATEWAY, ip_list};
use super::info::iqn;
use super::request::{Fields, Method};
use super::response::ApiResponse;
use super::{cinder, disks, mappings, side_effects};
use crate::access::auth::purge_credentials;
use crate::access::lun::quarantine_logins;
use crate::access::target::{TargetCommand, no_such_target};
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

/// Handles `api/target/{target}`: creates or removes a target.
pub(super) async fn target(
    session: &Session,
    method: Method,
    target: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let target = iqn(target)?;
    if method == Method::Delete {
        let changed = session.change(|map, origin| mappings::remove(map, origin, &target)).await?;
        return Ok(purge_credentials(session, &Subject::Target(target), changed.into_reply()).await.into());
    }
    fields.reject_controls()?;
    match fields.non_empty("mode") {
        None => {}
        Some("reconfigure") => {
            session.map().await?.target(&target).ok_or_else(|| no_such_target(&target))?;
            return Ok(ApiResponse::done(format!("target '{target}' is unchanged")));
        }
        Some(mode) => return Err(Failure::invalid(format!("invalid target mode '{mode}'"))),
    }
    if session.load_or_create_map().await?.target(&target).is_some() {
        return Ok(ApiResponse::done(format!("target '{target}' already exists")));
    }
    Ok(TargetCommand::Create {
        target,
        open: false,
        serial: None,
        model: None,
        if_exists: Default::default(),
    }
    .run(session)
    .await?
    .into())
}

/// Handles `api/gateway/{target}/{gateway}`. Validates the request but changes nothing: every LUS daemon serves every
/// target, so there are no gateways to assign.
pub(super) async fn gateway(
    session: &Session,
    method: Method,
    target: &str,
    gateway: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let target = iqn(target)?;
    let map = session.map().await?;
    map.target(&target).ok_or_else(|| no_such_target(&target))?;
    if gateway != GATEWAY {
        return Err(Failure::not_found(format!(
            "no such gateway '{gateway}': all daemons appear as the gateway '{GATEWAY}'; register the API under \
             that name in the Dashboard"
        )));
    }
    let wanted: Vec<IpAddr> = fields.list("ip_address")?;
    if method == Method::Put
        && let Some(why) = mappings::unknown_address(&ip_list(&map, &target), &wanted)
    {
        return Err(Failure::invalid(why));
    }
    Ok(ApiResponse::done(format!("every daemon serves target '{target}', at all its portals")))
}

/// Handles `api/targetlun/{target}`: adds an LU to a target or removes it.
pub(super) async fn lun(
    session: &Session,
    method: Method,
    target: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let target = iqn(target)?;
    let (disk, note) = disks::named_by(session, method, fields).await?;
    if method == Method::Delete {
        side_effects::check_disk_is_unused(session, &target, &disk, fields).await?;
        let changed =
            session.change(|map, origin| mappings::remove_from_target(map, origin, &target, &disk)).await?;
        return Ok(ApiResponse::from(changed.into_reply()).with_warning(note));
    }
    let lun: Option<Lun> = fields.optional("lun_id")?;
    let logins = quarantine_logins(session, &target).await?;
    let reuses = fields.flag(cinder::REUSE_LUNS)? == Some(true);
    let add_to_target = if reuses { cinder::add_to_target } else { mappings::add_to_target };
    let changed =
        session.change(|map, origin| add_to_target(map, origin, &target, &disk, lun, &logins)).await?;
    Ok(ApiResponse::from(changed.into_reply()).with_warning(note))
}
