//! The API's route table, used for routing, for extracting path parameters and for the endpoint list of `GET /api`.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::json;

use super::limit::Dependency;
use super::request::{Fields, Method};
use super::response::ApiResponse;
use super::{auth, clients, disks, info, removals, settings, targets};
use crate::cli::error::Result;
use crate::cluster::session::Session;

/// An API endpoint.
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

/// A route: path pattern, allowed methods, endpoint and description. A final `{name..}` segment matches the rest of the
/// path.
type Route = (&'static str, &'static [Method], Call, &'static str);

use Method::{Delete, Get, Put};

const ROUTES: [Route; 24] = [
    ("api", &[Get], Call::Calls, "list the API endpoints"),
    ("api/_ping", &[Get], Call::Ping, "check that the API is up"),
    ("api/settings", &[Get], Call::Settings, "show the supported target and disk settings"),
    ("api/sysinfo/{query}", &[Get], Call::SysInfo, "ip_addresses, hostname, checkconf, checkversions"),
    ("api/config", &[Get], Call::Config, "show the whole configuration, including CHAP secrets"),
    ("api/gatewayinfo", &[Get], Call::GatewayInfo, "show the number of sessions"),
    ("api/targets", &[Get], Call::Targets, "list targets"),
    ("api/targetinfo/{target}", &[Get], Call::TargetInfo, "show the number of sessions of a target"),
    ("api/gateways/{target}", &[Get], Call::Gateways, "list the portals of a target"),
    ("api/target/{target}", &[Put, Delete], Call::Target, "create or remove a target"),
    (
        "api/gateway/{target}/{gateway}",
        &[Put, Delete],
        Call::Gateway,
        "no-op: every daemon serves every target",
    ),
    (
        "api/targetauth/{target}",
        &[Put],
        Call::TargetAuth,
        "set CHAP for a target: username, password, mutual_username, mutual_password; or action",
    ),
    (
        "api/targetlun/{target}",
        &[Put, Delete],
        Call::TargetLun,
        "add or remove a disk of a target: disk, lun_id",
    ),
    ("api/disks", &[Get], Call::Disks, "list disks; config=yes adds details"),
    (
        "api/disk/{pool}/{image..}",
        &[Get, Put, Delete],
        Call::Disk,
        "manage a disk: mode, size, wwn; preserve_image",
    ),
    ("api/clients/{target}", &[Get], Call::Clients, "list the hosts of a target"),
    ("api/clientinfo/{target}/{host}", &[Get], Call::ClientInfo, "show whether a host is logged in"),
    ("api/client/{target}/{host}", &[Put, Delete], Call::Client, "add or remove a host"),
    (
        "api/clientauth/{target}/{host}",
        &[Put],
        Call::ClientAuth,
        "set CHAP for a host; same fields as targetauth",
    ),
    (
        "api/clientlun/{target}/{host}",
        &[Put, Delete],
        Call::ClientLun,
        "map or unmap a disk for a host: disk",
    ),
    ("api/_clientlun/{target}/{host}", &[Get], Call::ClientLuns, "list the disks of a host with their LUNs"),
    ("api/hostgroups/{target}", &[Get], Call::HostGroups, "list host groups"),
    (
        "api/hostgroup/{target}/{group}",
        &[Get, Put, Delete],
        Call::HostGroup,
        "manage a host group: members, disks, action",
    ),
    ("api/discoveryauth", &[Put], Call::DiscoveryAuth, "set CHAP for discovery; same fields as targetauth"),
];

/// A request that matched a route, with the values of its path parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RoutedRequest {
    pub(super) method: Method,
    pub(super) call: Call,
    pub(super) names: Vec<String>,
}

/// Matches a request against the route table.
///
/// # Errors
/// 404 for an unknown path, 405 for a method that the route does not allow.
pub(super) fn find(
    method: &hyper::Method,
    parts: &[String],
) -> std::result::Result<RoutedRequest, ApiResponse> {
    let found = ROUTES.iter().find_map(|row| Some((row, match_path(row.0, parts)?)));
    let Some(((_, methods, call, _), names)) = found else {
        return Err(ApiResponse::error(
            StatusCode::NOT_FOUND,
            "no such endpoint; GET /api lists the endpoints",
        ));
    };
    match Method::from_http(method).filter(|method| methods.contains(method)) {
        Some(method) => Ok(RoutedRequest { method, call: *call, names }),
        None => Err(ApiResponse::error(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("method {method} is not allowed for this endpoint"),
        )),
    }
}

/// Returns the path parameters if the path segments `parts` match the route's `pattern`.
fn match_path(pattern: &str, parts: &[String]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut parts = parts.iter();
    for wanted in pattern.split('/') {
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

impl RoutedRequest {
    /// Returns the Ceph resource that the request needs (the LUS map or an LU's pool), which selects its concurrency limit.
    pub(super) fn dependency(&self) -> Dependency<'_> {
        match (self.call, self.method) {
            (Call::Calls | Call::Ping | Call::Settings, _) => Dependency::Nothing,
            (Call::SysInfo, _) if ["hostname", "checkversions"].contains(&self.names[0].as_str()) => {
                Dependency::Nothing
            }
            (Call::Disk, Put | Delete) => Dependency::Pool(&self.names[0]),
            _ => Dependency::Map,
        }
    }

    /// Runs the endpoint's handler.
    ///
    /// # Errors
    /// Fails in the same cases as the equivalent `lus` command.
    pub(super) async fn execute(&self, session: &Arc<Session>, fields: &Fields) -> Result<ApiResponse> {
        let name = |at: usize| self.names[at].as_str();
        let method = self.method;
        removals::check(session, self, fields).await?;
        match self.call {
            Call::Calls => Ok(listing()),
            Call::Ping => Ok(ApiResponse::done("pong")),
            Call::Settings => Ok(ApiResponse::data(settings::settings())),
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
            Call::Client => clients::client(session, method, name(0), name(1), fields).await,
            Call::ClientAuth => auth::client(session, name(0), name(1), fields).await,
            Call::ClientLun => clients::lun(session, method, name(0), name(1), fields).await,
            Call::ClientLuns => info::client_luns(session, name(0), name(1)).await,
            Call::HostGroups => info::groups(session, name(0)).await,
            Call::HostGroup => clients::group(session, method, name(0), name(1), fields).await,
            Call::DiscoveryAuth => auth::discovery(session, fields).await,
        }
    }
}

/// The response to `GET /api`. Uses ceph-iscsi's three columns: path and description, methods, extra lines.
fn listing() -> ApiResponse {
    let rows = ROUTES.iter().map(|(path, methods, _, about)| {
        let methods: Vec<&str> = methods.iter().map(|method| method.as_str()).collect();
        json!([format!("/{path} : {about}"), format!("Methods: {}", methods.join(",")), []])
    });
    ApiResponse::data(json!({"api": rows.collect::<Vec<_>>()}))
}

#[cfg(test)]
mod tests {
    use super::super::request::parts;
    use super::*;

    fn route_of(method: hyper::Method, path: &str) -> std::result::Result<(Call, String), u16> {
        let found = find(&method, &parts(path).unwrap()).map_err(|answer| answer.status.as_u16())?;
        Ok((found.call, found.names.join(" ")))
    }

    #[test]
    fn requests_are_routed_by_path_and_method() {
        let (get, put) = (hyper::Method::GET, hyper::Method::PUT);
        assert_eq!(route_of(get.clone(), "/api"), Ok((Call::Calls, String::new())));
        assert_eq!(route_of(get.clone(), "/api/disk/rbd/web1"), Ok((Call::Disk, "rbd web1".into())));
        assert_eq!(
            route_of(put.clone(), "/api/disk/rbd/team/web1"),
            Ok((Call::Disk, "rbd team/web1".into()))
        );
        assert_eq!(
            route_of(put.clone(), "/api/clientlun/iqn.t/iqn.c"),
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
            assert_eq!(route_of(put.clone(), path), expected, "{path}");
        }
        assert_eq!(route_of(put, "/api/config"), Err(405));
        assert_eq!(route_of(hyper::Method::POST, "/api/target/a"), Err(405));
    }

    #[test]
    fn api_request_depends_on_an_images_pool_only_if_it_is_a_put_or_delete_of_a_disk() {
        let needs = |method, path: &str, needs: Dependency<'_>| {
            assert_eq!(find(&method, &parts(path).unwrap()).unwrap().dependency(), needs, "{path}");
        };
        let (get, put, delete) = (hyper::Method::GET, hyper::Method::PUT, hyper::Method::DELETE);
        for path in ["/api", "/api/_ping", "/api/settings", "/api/sysinfo/hostname"] {
            needs(get.clone(), path, Dependency::Nothing);
        }
        for path in ["/api/config", "/api/sysinfo/ip_addresses", "/api/disk/ssd/web1"] {
            needs(get.clone(), path, Dependency::Map);
        }
        needs(put.clone(), "/api/disk/ssd/web1", Dependency::Pool("ssd"));
        needs(delete, "/api/disk/ssd/team/web1", Dependency::Pool("ssd"));
        needs(put, "/api/targetlun/iqn.t", Dependency::Map);
    }

    #[test]
    fn every_api_route_is_reachable_by_its_own_path_and_method() {
        for (path, methods, call, _) in ROUTES {
            let method = hyper::Method::from_bytes(methods[0].as_str().as_bytes()).unwrap();
            let parts = parts(path).unwrap();
            assert_eq!(find(&method, &parts).unwrap().call, call);
        }
        assert_eq!(listing().json["api"].as_array().unwrap().len(), ROUTES.len());
    }
}
