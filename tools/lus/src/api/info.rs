//! Questions: what there is, and who is logged in.

use std::sync::Arc;

use hyper::StatusCode;
use lus_map::{GroupName, Iqn, LuName, LusMap};
use serde_json::{Map, Value, json};
use tokio::task::block_in_place;

use super::answer::Answer;
use super::config::{self, units};
use super::gateway::{GATEWAY, addresses};
use super::offer::is_nobody;
use super::request::Fields;
use crate::error::{Failure, Result};
use crate::lu::state::State;
use crate::session::Session;
use crate::target::no_such_target;

/// A name in a path.
///
/// # Errors
/// EINVAL for what is none.
pub(super) fn iqn(text: &str) -> Result<Iqn> {
    text.parse().map_err(|bad: lus_map::BadName| Failure::invalid(bad.to_string()))
}

/// A target of the map.
async fn with_target(session: &Session, text: &str) -> Result<(Arc<LusMap>, Iqn)> {
    let target = iqn(text)?;
    let map = session.map().await?;
    match map.target(&target) {
        Some(_) => Ok((map, target)),
        None => Err(no_such_target(&target)),
    }
}

/// `api/config`. The secrets are never encrypted, so that `decrypt_passwords` makes no difference.
pub(super) async fn config(session: &Session) -> Result<Answer> {
    let (map, secrets) = (session.map().await?, session.secrets().await?);
    // A large map takes its time, and other calls go on meanwhile.
    Ok(Answer::data(block_in_place(|| config::config(&map, secrets.as_ref()))))
}

/// `api/sysinfo/...`.
pub(super) async fn system(session: &Session, query: &str) -> Result<Answer> {
    let data = match query {
        "hostname" => json!(GATEWAY),
        "ip_addresses" => json!(addresses(&*session.map().await?)),
        // The same at all gateways that have one configuration.
        "checkconf" => json!(session.map().await?.fsid()),
        "checkversions" => json!("checks passed"),
        _ => return Ok(Answer::refused(StatusCode::NOT_FOUND, "there is no such question of api/sysinfo")),
    };
    Ok(Answer::data(json!({"data": data})))
}

/// `api/gatewayinfo` and `api/targetinfo/T`: hosts that have logged in, at each daemon once, and have not logged out by themselves.
pub(super) async fn sessions(session: &Session, target: Option<&str>) -> Result<Answer> {
    let targets = match target {
        Some(target) => vec![with_target(session, target).await?.1],
        None => config::names(&*session.map().await?),
    };
    let logins = session.logins(&targets).await?;
    let number: usize = targets.iter().map(|target| logins.of(target).count()).sum();
    Ok(Answer::data(json!({"num_sessions": number})))
}

/// `api/targets`.
pub(super) async fn targets(session: &Session) -> Result<Answer> {
    Ok(Answer::data(json!({"targets": config::names(&*session.map().await?)})))
}

/// `api/gateways/T`.
pub(super) async fn gateways(session: &Session, target: &str) -> Result<Answer> {
    let (map, _) = with_target(session, target).await?;
    Ok(Answer::data(config::portals(&addresses(&map))))
}

/// `api/disks`.
pub(super) async fn disks(session: &Session, fields: &Fields) -> Result<Answer> {
    let map = session.map().await?;
    let disks = match fields.given("config").is_some_and(|wanted| wanted.eq_ignore_ascii_case("yes")) {
        true => units(&map)
            .map(|(lu, image)| (image.to_string(), config::disk(lu, image)))
            .collect::<Map<_, _>>()
            .into(),
        false => units(&map).map(|(_, image)| Value::from(image.to_string())).collect::<Value>(),
    };
    Ok(Answer::data(json!({"disks": disks})))
}

/// GET of `api/disk/P/I`.
pub(super) async fn disk(session: &Session, name: &LuName) -> Result<Answer> {
    let map = session.map().await?;
    let found = units(&map).find(|(lu, _)| lu.name() == *name);
    let (lu, image) = found.ok_or_else(|| Failure::not_found(format!("no such logical unit {name}")))?;
    let mut json = config::disk(lu, image);
    let state = State::of(&map, lu, session.record(&lu.id).await?.as_ref());
    json["status"] = json!({"state": state.to_string()});
    Ok(Answer::data(json))
}

/// `api/clients/T`.
pub(super) async fn clients(session: &Session, target: &str) -> Result<Answer> {
    let (map, target) = with_target(session, target).await?;
    let hosts = map.hosts(&target).map(|host| &host.initiator).filter(|host| !is_nobody(host));
    Ok(Answer::data(json!({"clients": hosts.collect::<Vec<_>>()})))
}

/// `api/clientinfo/T/C`.
pub(super) async fn client(session: &Session, target: &str, host: &str) -> Result<Answer> {
    let (map, target) = with_target(session, target).await?;
    let host = iqn(host)?;
    if !map.admits(&target, &host) {
        return Err(Failure::not_found(format!("host '{host}' is not one of target '{target}'")));
    }
    let state = match is_logged_in(session, &target, &host).await? {
        true => json!({"LOGGED_IN": [GATEWAY]}),
        false => json!({}),
    };
    Ok(Answer::data(json!({"alias": "", "state": state, "ip_address": []})))
}

/// `api/_clientlun/T/C`: `gwcli` reads the LUN of a disk here after it has mapped the disk.
pub(super) async fn client_luns(session: &Session, target: &str, host: &str) -> Result<Answer> {
    let (map, target) = with_target(session, target).await?;
    let host = iqn(host)?;
    if !map.admits(&target, &host) {
        return Err(Failure::not_found(format!("host '{host}' is not one of target '{target}'")));
    }
    Ok(Answer::data(json!({"message": config::client_luns(&map, &target, &host)})))
}

/// Whether a host has logged in to a target, and has not logged out by itself since.
///
/// # Errors
/// What reading the record gives.
pub(super) async fn is_logged_in(session: &Session, target: &Iqn, host: &Iqn) -> Result<bool> {
    let logins = session.logins(std::slice::from_ref(target)).await?;
    Ok(logins.of(target).any(|login| login.initiator == host.as_str()))
}

/// `api/hostgroups/T`.
pub(super) async fn groups(session: &Session, target: &str) -> Result<Answer> {
    let (map, target) = with_target(session, target).await?;
    let names: Vec<&GroupName> = map.groups(&target).map(|group| &group.name).collect();
    Ok(Answer::data(json!({"groups": names})))
}

/// `api/hostgroup/T/G`.
pub(super) async fn group(session: &Session, target: &str, group: &GroupName) -> Result<Answer> {
    let (map, target) = with_target(session, target).await?;
    let no_such = || Failure::not_found(format!("no such host group {group} in target {target}"));
    let found = map.group(&target, group).ok_or_else(no_such)?;
    Ok(Answer::data(config::group(&map, found)))
}
