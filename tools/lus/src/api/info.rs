//! Read-only API endpoints: configuration and login state.

use std::sync::Arc;

use hyper::StatusCode;
use lus_map::{GroupName, Iqn, LuName, LusMap};
use serde_json::{Map, Value, json};
use tokio::task::block_in_place;

use super::config::{self, rbd_lus};
use super::gateway::{GATEWAY, addresses};
use super::mappings::is_placeholder;
use super::request::Fields;
use super::response::ApiResponse;
use crate::access::target::no_such_target;
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;
use crate::cluster::survey::Survey;

/// Parses an IQN from a path parameter.
///
/// # Errors
/// EINVAL if `text` is not a valid iSCSI name.
pub(super) fn iqn(text: &str) -> Result<Iqn> {
    if lus_map::nvme::is_nqn(text) {
        return Err(Failure::invalid(
            "this API manages only iSCSI; manage NVMe subsystems with the lus command",
        ));
    }
    text.parse().map_err(|bad: lus_map::InvalidName| Failure::invalid(bad.to_string()))
}

/// Parses a target IQN and returns it with the current map. Fails with ENOENT if the target does not exist.
async fn with_target(session: &Session, text: &str) -> Result<(Arc<LusMap>, Iqn)> {
    let target = iqn(text)?;
    let map = session.map().await?;
    match map.target(&target) {
        Some(_) => Ok((map, target)),
        None => Err(no_such_target(&target)),
    }
}

/// Handles `api/config`. LUS never encrypts CHAP secrets, so ceph-iscsi's `decrypt_passwords` parameter has no effect.
pub(super) async fn config(session: &Session) -> Result<ApiResponse> {
    let (map, secrets) = (session.map().await?, session.secrets().await?);
    // Rendering a large map is slow, so `block_in_place` keeps other requests running.
    Ok(ApiResponse::data(block_in_place(|| config::config(&map, secrets.as_ref()))))
}

/// Handles `api/sysinfo/{query}`.
pub(super) async fn system(session: &Session, query: &str) -> Result<ApiResponse> {
    let data = match query {
        "hostname" => json!(GATEWAY),
        "ip_addresses" => json!(addresses(&*session.map().await?)),
        // API clients compare this value between gateways to check that they share a configuration.
        "checkconf" => json!(session.map().await?.fsid()),
        "checkversions" => json!("checks passed"),
        _ => return Ok(ApiResponse::error(StatusCode::NOT_FOUND, "unknown api/sysinfo query")),
    };
    Ok(ApiResponse::data(json!({"data": data})))
}

/// Handles `api/gatewayinfo` and `api/targetinfo/{target}`: returns the number of iSCSI sessions. A host counts once
/// for each daemon that it has logged in to and not explicitly logged out from.
pub(super) async fn sessions(session: &Session, target: Option<&str>) -> Result<ApiResponse> {
    let targets = match target {
        Some(target) => vec![with_target(session, target).await?.1],
        None => config::target_names(&*session.map().await?),
    };
    let logins = session.logins(&targets).await?;
    let number: usize = targets.iter().map(|target| logins.for_target(target).count()).sum();
    Ok(ApiResponse::data(json!({"num_sessions": number})))
}

/// Handles `api/targets`: lists the target IQNs.
pub(super) async fn targets(session: &Session) -> Result<ApiResponse> {
    Ok(ApiResponse::data(json!({"targets": config::target_names(&*session.map().await?)})))
}

/// Handles `api/gateways/{target}`: lists the target's portal addresses.
pub(super) async fn gateways(session: &Session, target: &str) -> Result<ApiResponse> {
    let (map, _) = with_target(session, target).await?;
    Ok(ApiResponse::data(config::portals(&addresses(&map))))
}

/// Handles `api/disks`: lists the RBD-backed LUs, with details if `config=yes`.
pub(super) async fn disks(session: &Session, fields: &Fields) -> Result<ApiResponse> {
    let map = session.map().await?;
    let disks = match fields.non_empty("config").is_some_and(|wanted| wanted.eq_ignore_ascii_case("yes")) {
        true => rbd_lus(&map)
            .map(|(lu, image)| (image.to_string(), config::disk(lu, image)))
            .collect::<Map<_, _>>()
            .into(),
        false => rbd_lus(&map).map(|(_, image)| Value::from(image.to_string())).collect::<Value>(),
    };
    Ok(ApiResponse::data(json!({"disks": disks})))
}

/// Handles `GET api/disk/{pool}/{image}`: returns an LU's configuration and state.
pub(super) async fn disk(session: &Session, name: &LuName) -> Result<ApiResponse> {
    let map = session.map().await?;
    let found = rbd_lus(&map).find(|(lu, _)| lu.name() == *name);
    let unknown = || Failure::not_found(format!("no such logical unit {name}"));
    let (lu, image) = found.ok_or_else(unknown)?;
    let mut json = config::disk(lu, image);
    let survey = Survey::take(session, &map, Some(&[lu.id])).await?;
    let (_, facts) = survey.lu(&lu.id).ok_or_else(unknown)?;
    json["status"] = json!({"state": facts.state.to_string()});
    Ok(ApiResponse::data(json))
}

/// Handles `api/clients/{target}`: lists the target's hosts.
pub(super) async fn clients(session: &Session, target: &str) -> Result<ApiResponse> {
    let (map, target) = with_target(session, target).await?;
    let hosts = map.hosts(&target).map(|host| &host.initiator).filter(|host| !is_placeholder(host));
    Ok(ApiResponse::data(json!({"clients": hosts.collect::<Vec<_>>()})))
}

/// Handles `api/clientinfo/{target}/{host}`: reports whether the host is logged in.
pub(super) async fn client(session: &Session, target: &str, host: &str) -> Result<ApiResponse> {
    let (map, target) = with_target(session, target).await?;
    let host = iqn(host)?;
    if !map.admits(&target, &host) {
        return Err(Failure::not_found(format!("host '{host}' is not one of target '{target}'")));
    }
    let state = match is_logged_in(session, &target, &host).await? {
        true => json!({"LOGGED_IN": [GATEWAY]}),
        false => json!({}),
    };
    Ok(ApiResponse::data(json!({"alias": "", "state": state, "ip_address": []})))
}

/// Handles `api/_clientlun/{target}/{host}`. `gwcli` calls this after mapping a disk, to learn the LUN.
pub(super) async fn client_luns(session: &Session, target: &str, host: &str) -> Result<ApiResponse> {
    let (map, target) = with_target(session, target).await?;
    let host = iqn(host)?;
    if !map.admits(&target, &host) {
        return Err(Failure::not_found(format!("host '{host}' is not one of target '{target}'")));
    }
    Ok(ApiResponse::data(json!({"message": config::client_luns(&map, &target, &host)})))
}

/// Whether a host has logged in to a target and has not explicitly logged out since.
///
/// # Errors
/// The login records cannot be read.
pub(super) async fn is_logged_in(session: &Session, target: &Iqn, host: &Iqn) -> Result<bool> {
    let logins = session.logins(std::slice::from_ref(target)).await?;
    Ok(logins.for_target(target).any(|login| login.initiator == host.as_str()))
}

/// Handles `api/hostgroups/{target}`: lists the host group names.
pub(super) async fn groups(session: &Session, target: &str) -> Result<ApiResponse> {
    let (map, target) = with_target(session, target).await?;
    let names: Vec<&GroupName> = map.groups(&target).map(|group| &group.name).collect();
    Ok(ApiResponse::data(json!({"groups": names})))
}

/// Handles `GET api/hostgroup/{target}/{group}`: returns the group's members and LUNs.
pub(super) async fn group(session: &Session, target: &str, group: &GroupName) -> Result<ApiResponse> {
    let (map, target) = with_target(session, target).await?;
    let no_such = || Failure::not_found(format!("no such host group {group} in target {target}"));
    let found = map.group(&target, group).ok_or_else(no_such)?;
    Ok(ApiResponse::data(config::group(&map, found)))
}
