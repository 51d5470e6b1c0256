//! The calls, in one table: what finds them, tells of them and names their parts.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::json;

use super::answer::Answer;
use super::request::{Fields, Method};
use super::turns::Needs;
use super::{auth, clients, disks, info, settings, targets};
use crate::error::Result;
use crate::session::Session;

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Calls,
    Ping,
    Settings,
    SysInfo,
    Config,
    GatewayInfo,
    Targets,
    TargetInfo,
    Gateways,
    Target,
    Gateway,
    TargetAuth,
    TargetLun,
    Disks,
    Disk,
    Clients,
    ClientInfo,
    Client,
    ClientAuth,
    ClientLun,
    ClientLuns,
    HostGroups,
    HostGroup,
    DiscoveryAuth,
}

/// A row: the path, whose last part in braces with dots takes all that follows; the methods; the call; what it is for.
type Row = (&'static str, &'static [Method], Call, &'static str);

use Method::{Delete, Get, Put};

const TABLE: [Row; 24] = [
    ("api", &[Get], Call::Calls, "what can be asked"),
    ("api/_ping", &[Get], Call::Ping, "whether the API answers"),
    ("api/settings", &[Get], Call::Settings, "what targets and disks can be set to"),
    ("api/sysinfo/{query}", &[Get], Call::SysInfo, "ip_addresses, hostname, checkconf, checkversions"),
    ("api/config", &[Get], Call::Config, "everything, with the CHAP secrets"),
    ("api/gatewayinfo", &[Get], Call::GatewayInfo, "how many sessions there are"),
    ("api/targets", &[Get], Call::Targets, "the targets"),
    ("api/targetinfo/{target}", &[Get], Call::TargetInfo, "how many sessions a target has"),
    ("api/gateways/{target}", &[Get], Call::Gateways, "where hosts reach a target"),
    ("api/target/{target}", &[Put, Delete], Call::Target, "make, remove a target"),
    (
        "api/gateway/{target}/{gateway}",
        &[Put, Delete],
        Call::Gateway,
        "changes nothing: every daemon serves every target",
    ),
    (
        "api/targetauth/{target}",
        &[Put],
        Call::TargetAuth,
        "CHAP of a target: username, password, mutual_username, mutual_password; or action",
    ),
    ("api/targetlun/{target}", &[Put, Delete], Call::TargetLun, "a disk of a target: disk, lun_id"),
    ("api/disks", &[Get], Call::Disks, "the disks; config=yes: with all that is known"),
    ("api/disk/{pool}/{image..}", &[Get, Put, Delete], Call::Disk, "a disk: mode, size, wwn; preserve_image"),
    ("api/clients/{target}", &[Get], Call::Clients, "the hosts of a target"),
    ("api/clientinfo/{target}/{host}", &[Get], Call::ClientInfo, "whether a host is logged in"),
    ("api/client/{target}/{host}", &[Put, Delete], Call::Client, "let a host in, or not any more"),
    ("api/clientauth/{target}/{host}", &[Put], Call::ClientAuth, "CHAP of a host, as for a target"),
    ("api/clientlun/{target}/{host}", &[Put, Delete], Call::ClientLun, "a disk of a host: disk"),
    ("api/_clientlun/{target}/{host}", &[Get], Call::ClientLuns, "the disks of a host, with their LUNs"),
    ("api/hostgroups/{target}", &[Get], Call::HostGroups, "the names of the groups of hosts"),
    (
        "api/hostgroup/{target}/{group}",
        &[Get, Put, Delete],
        Call::HostGroup,
        "a group of hosts that get disks together: members, disks, action",
    ),
    ("api/discoveryauth", &[Put], Call::DiscoveryAuth, "CHAP of discovery, as for a target"),
];

/// A call with the parts of its path that are names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) method: Method,
    pub(super) call: Call,
    pub(super) names: Vec<String>,
}

/// Finds what a path asks for.
///
/// # Errors
/// 404 for a path that is none, 405 for a method that it does not have.
pub(super) fn find(method: &hyper::Method, parts: &[String]) -> std::result::Result<Asked, Answer> {
    let found = TABLE.iter().find_map(|row| Some((row, names(row.0, parts)?)));
    let Some(((_, methods, call, _), names)) = found else {
        return Err(Answer::refused(StatusCode::NOT_FOUND, "there is no such call: GET /api names them"));
    };
    match Method::of(method).filter(|method| methods.contains(method)) {
        Some(method) => Ok(Asked { method, call: *call, names }),
        None => {
            Err(Answer::refused(StatusCode::METHOD_NOT_ALLOWED, format!("this call has no method {method}")))
        }
    }
}

/// The names in a path, if it has the form.
fn names(form: &str, parts: &[String]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut parts = parts.iter();
    for wanted in form.split('/') {
        let part = parts.next()?;
        if wanted.ends_with("..}") {
            let rest: Vec<&str> = std::iter::once(part).chain(parts.by_ref()).map(String::as_str).collect();
            names.push(rest.join("/"));
        } else if wanted.starts_with('{') {
            names.push(part.clone());
        } else if wanted != part {
            return None;
        }
    }
    parts.next().is_none().then_some(names)
}

impl Asked {
    /// What has to answer before it can be carried out.
    pub(super) fn needs(&self) -> Needs<'_> {
        match (self.call, self.method) {
            (Call::Calls | Call::Ping | Call::Settings, _) => Needs::Nothing,
            (Call::SysInfo, _) if ["hostname", "checkversions"].contains(&self.names[0].as_str()) => {
                Needs::Nothing
            }
            (Call::Disk, Put | Delete) => Needs::Pool(&self.names[0]),
            _ => Needs::Map,
        }
    }

    /// Carries it out.
    ///
    /// # Errors
    /// What `lus` would end with.
    pub(super) async fn carry_out(&self, session: &Arc<Session>, fields: &Fields) -> Result<Answer> {
        let name = |at: usize| self.names[at].as_str();
        let method = self.method;
        match self.call {
            Call::Calls => Ok(listing()),
            Call::Ping => Ok(Answer::done("pong")),
            Call::Settings => Ok(Answer::data(settings::settings())),
            Call::SysInfo => info::system(session, name(0)).await,
            Call::Config => info::config(session).await,
            Call::GatewayInfo => info::sessions(session, None).await,
            Call::Targets => info::targets(session).await,
            Call::TargetInfo => info::sessions(session, Some(name(0))).await,
            Call::Gateways => info::gateways(session, name(0)).await,
            Call::Target => targets::target(session, method, name(0), fields).await,
            Call::Gateway => targets::gateway(session, method, name(0), name(1), fields).await,
            Call::TargetAuth => auth::target(session, name(0), fields).await,
            Call::TargetLun => targets::lun(session, method, name(0), fields).await,
            Call::Disks => info::disks(session, fields).await,
            Call::Disk => disks::disk(session, method, name(0), name(1), fields).await,
            Call::Clients => info::clients(session, name(0)).await,
            Call::ClientInfo => info::client(session, name(0), name(1)).await,
            Call::Client => clients::client(session, method, name(0), name(1)).await,
            Call::ClientAuth => auth::client(session, name(0), name(1), fields).await,
            Call::ClientLun => clients::lun(session, method, name(0), name(1), fields).await,
            Call::ClientLuns => info::client_luns(session, name(0), name(1)).await,
            Call::HostGroups => info::groups(session, name(0)).await,
            Call::HostGroup => clients::group(session, method, name(0), name(1), fields).await,
            Call::DiscoveryAuth => auth::discovery(session, fields).await,
        }
    }
}

/// The table, for people. ceph-iscsi has the same three columns: path and purpose, methods, further lines.
fn listing() -> Answer {
    let rows = TABLE.iter().map(|(path, methods, _, about)| {
        let methods: Vec<&str> = methods.iter().map(|method| method.as_str()).collect();
        json!([format!("/{path} : {about}"), format!("Methods: {}", methods.join(",")), []])
    });
    Answer::data(json!({"api": rows.collect::<Vec<_>>()}))
}

#[cfg(test)]
mod tests {
    use super::super::request::parts;
    use super::*;

    fn asked(method: hyper::Method, path: &str) -> std::result::Result<(Call, String), u16> {
        let found = find(&method, &parts(path).unwrap()).map_err(|answer| answer.status.as_u16())?;
        Ok((found.call, found.names.join(" ")))
    }

    #[test]
    fn paths_find_their_calls() {
        let (get, put) = (hyper::Method::GET, hyper::Method::PUT);
        assert_eq!(asked(get.clone(), "/api"), Ok((Call::Calls, String::new())));
        assert_eq!(asked(get.clone(), "/api/disk/rbd/web1"), Ok((Call::Disk, "rbd web1".into())));
        assert_eq!(asked(put.clone(), "/api/disk/rbd/team/web1"), Ok((Call::Disk, "rbd team/web1".into())));
        assert_eq!(
            asked(put.clone(), "/api/clientlun/iqn.t/iqn.c"),
            Ok((Call::ClientLun, "iqn.t iqn.c".into()))
        );
        for path in [
            "/",
            "/api/",
            "/api/nothing",
            "/api/disk/rbd",
            "/api/target",
            "/api/target/a/b",
            "/config",
            "/api/_target/x",
        ] {
            let expected = if path == "/api/" { Err(405) } else { Err(404) };
            assert_eq!(asked(put.clone(), path), expected, "{path}");
        }
        assert_eq!(asked(put, "/api/config"), Err(405));
        assert_eq!(asked(hyper::Method::POST, "/api/target/a"), Err(405));
    }

    #[test]
    fn only_changes_of_disks_wait_for_their_pool() {
        let needs = |method, path: &str, needs: Needs<'_>| {
            assert_eq!(find(&method, &parts(path).unwrap()).unwrap().needs(), needs, "{path}");
        };
        let (get, put, delete) = (hyper::Method::GET, hyper::Method::PUT, hyper::Method::DELETE);
        for path in ["/api", "/api/_ping", "/api/settings", "/api/sysinfo/hostname"] {
            needs(get.clone(), path, Needs::Nothing);
        }
        for path in ["/api/config", "/api/sysinfo/ip_addresses", "/api/disk/ssd/web1"] {
            needs(get.clone(), path, Needs::Map);
        }
        needs(put.clone(), "/api/disk/ssd/web1", Needs::Pool("ssd"));
        needs(delete, "/api/disk/ssd/team/web1", Needs::Pool("ssd"));
        needs(put, "/api/targetlun/iqn.t", Needs::Map);
    }

    #[test]
    fn each_row_finds_itself() {
        for (path, methods, call, _) in TABLE {
            let method = hyper::Method::from_bytes(methods[0].as_str().as_bytes()).unwrap();
            let parts = parts(path).unwrap();
            assert_eq!(find(&method, &parts).unwrap().call, call);
        }
        assert_eq!(listing().json["api"].as_array().unwrap().len(), TABLE.len());
    }
}
