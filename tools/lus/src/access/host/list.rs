//! `lus host ls` and `lus host info`: one row for each host, with its authentication, its paths and its settings.

use lus_map::{Host, Iqn, LusMap, Timestamp};
use serde_json::{Value, json};

use super::authentication::{Authentication, KnownSecrets};
use super::format_networks;
use super::paths::{self, HostPaths};
use crate::access::lun::list::luns_of_host;
use crate::access::target::no_such_target;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, wrap};
use crate::cli::table::{Align, Column, table};
use crate::cli::terminal;
use crate::cluster::session::Session;

const COLUMNS: [Column; 6] = [
    ("HOST", Align::Left),
    ("LUNS", Align::Right),
    ("AUTH", Align::Left),
    ("STATE", Align::Left),
    ("SINCE", Align::Right),
    ("DAEMONS", Align::Left),
];

/// The columns that appear only if a row has a value for them.
const OPTIONAL_COLUMNS: [&str; 6] = ["GROUP", "PORTALS", "ALLOW", "LIMITS", "REGISTERS", "TARGET"];

/// Lists the hosts of `target`, or of all targets. With `all`, or without a target, the list includes the initiators that
/// have logged in or were refused without having been added.
///
/// # Errors
/// ENOENT for a missing target. Also fails if the login records cannot be read.
pub(super) async fn run(session: &Session, target: Option<&Iqn>, all: bool) -> Result<Reply> {
    let map = session.map_if_any().await?;
    if let Some(target) = target.filter(|target| map.as_ref().is_none_or(|map| map.target(target).is_none()))
    {
        return Err(no_such_target(target));
    }
    let Some(map) = map else { return Ok(Reply::data(table(&COLUMNS, []), json!([]))) };
    let (paths, secrets) = tokio::join!(paths::read(session, &map, target), KnownSecrets::read(session));
    let mut rows = Vec::from_iter(paths?.into_iter().map(|paths| Row::new(&map, &secrets, paths)));
    rows.retain(|row| row.added.is_some() || all || target.is_none());
    Ok(reply(&map, &rows, target.is_none(), session.now()))
}

/// Shows `host` and its LUNs in `target`, or in all targets.
///
/// # Errors
/// ENOENT for a missing target, and for a host that was neither added nor seen. Also fails if the login records cannot be read.
pub(super) async fn info(session: &Session, target: Option<&Iqn>, host: &Iqn) -> Result<Reply> {
    let unknown = || Failure::not_found(format!("no such host {host}; see: lus host ls"));
    let map = session.map_if_any().await?.ok_or_else(unknown)?;
    if let Some(target) = target.filter(|target| map.target(target).is_none()) {
        return Err(no_such_target(target));
    }
    let (paths, secrets) = tokio::join!(paths::read(session, &map, target), KnownSecrets::read(session));
    let own = paths?.into_iter().filter(|paths| paths.host == host.as_str());
    let rows = Vec::from_iter(own.map(|paths| Row::new(&map, &secrets, paths)));
    if rows.is_empty() {
        return Err(unknown());
    }
    let targets = rows.iter().map(|row| row.paths.target.clone()).filter(|target| map.admits(target, host));
    let (lun_table, luns) = luns_of_host(&map, &Vec::from_iter(targets), host);
    let hosts = reply(&map, &rows, true, session.now());
    let json =
        json!({"host": host, "targets": Vec::from_iter(rows.iter().map(|row| row.json(&map))), "luns": luns});
    Ok(hosts.with_more_data(&format!("\n{lun_table}"), json))
}

struct Row<'a> {
    paths: HostPaths,
    /// The host's entry in the map.
    added: Option<&'a Host>,
    is_admitted: bool,
    auth: Authentication,
}

impl<'a> Row<'a> {
    fn new(map: &'a LusMap, secrets: &KnownSecrets, paths: HostPaths) -> Self {
        let initiator = paths.host.parse::<Iqn>().ok();
        let added = initiator.as_ref().and_then(|initiator| map.host(&paths.target, initiator));
        let is_admitted = paths::is_admitted(map, &paths.target, &paths.host);
        Self { added, is_admitted, auth: secrets.of(map, &paths.target, initiator.as_ref()), paths }
    }

    fn cells(&self, now: Timestamp) -> [Option<String>; COLUMNS.len()] {
        let paths = &self.paths;
        let daemons = Vec::from_iter(paths.connected.iter().map(ToString::to_string));
        [
            Some(paths.host.clone()),
            Some(paths.luns.to_string()),
            self.is_admitted.then(|| self.auth.to_string()),
            Some(paths.state.to_owned()),
            paths.since.or(paths.logged_out).map(|since| age(since, now)),
            (!daemons.is_empty()).then(|| daemons.join(",")),
        ]
    }

    fn optional_cells(&self, map: &LusMap, shows_target: bool) -> [Option<String>; OPTIONAL_COLUMNS.len()] {
        let networks = |networks: &[_]| (!networks.is_empty()).then(|| format_networks(networks));
        [
            self.added.and_then(|host| host.group.as_ref()).map(ToString::to_string),
            self.added.and_then(|host| networks(map.portals_of(host))),
            self.added.and_then(|host| networks(&host.allow)),
            self.added.filter(|host| !host.limits.is_none()).map(|host| host.limits.to_string()),
            self.added.filter(|host| host.register_by_name).map(|_| "by-name".to_owned()),
            shows_target.then(|| self.paths.target.to_string()),
        ]
    }

    fn json(&self, map: &LusMap) -> Value {
        let mut json = json!(self.paths);
        json["auth"] = json!(self.auth);
        json["admitted"] = json!(self.is_admitted);
        json["created"] = json!(self.added.map(|host| host.created));
        json["limits"] = json!(self.added.map(|host| host.limits).unwrap_or_default());
        let Some(host) = self.added else { return json };
        if let Some(group) = &host.group {
            json["group"] = json!(group);
        }
        let portals = map.portals_of(host);
        if !portals.is_empty() {
            json["portals"] = json!(portals);
        }
        if !host.allow.is_empty() {
            json["allow"] = json!(host.allow);
        }
        if host.tls {
            json["tls"] = json!(true);
        }
        if host.register_by_name {
            json["register_by_name"] = json!(true);
        }
        json
    }
}

fn reply(map: &LusMap, rows: &[Row<'_>], shows_target: bool, now: Timestamp) -> Reply {
    let optional = Vec::from_iter(rows.iter().map(|row| row.optional_cells(map, shows_target)));
    let used = (0..OPTIONAL_COLUMNS.len()).filter(|at| optional.iter().any(|cells| cells[*at].is_some()));
    let used = Vec::from_iter(used);
    let columns = COLUMNS.into_iter().chain(used.iter().map(|at| (OPTIONAL_COLUMNS[*at], Align::Left)));
    let cells = rows.iter().zip(&optional).map(|(row, optional)| {
        let cells = row.cells(now).into_iter().chain(used.iter().map(|at| optional[*at].clone()));
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
    });
    let json = Vec::from_iter(rows.iter().map(|row| row.json(map)));
    let mut reply = Reply::data(table(&Vec::from_iter(columns), cells), json);
    let width = terminal::width().unwrap_or(usize::MAX);
    for paths in rows.iter().map(|row| &row.paths).filter(|paths| !paths.faults.is_empty()) {
        let target = if shows_target { format!(" at {}", paths.target) } else { String::new() };
        reply = reply.hint(format!("{}{target}:", paths.host));
        for fault in &paths.faults {
            reply = reply.hint(wrap("  * ", fault, width).trim_end());
        }
    }
    reply
}

/// The time that has passed since `then`, in its largest unit: `45s`, `12m`, `3h` or `20d`.
fn age(then: Timestamp, now: Timestamp) -> String {
    match now.distance(then).as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m", seconds / 60),
        seconds @ 3600..86_400 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use lus_map::change::group::{self, QuarantineContext};
    use lus_map::change::lun::MapLun;
    use lus_map::change::portals::{RestrictionScope, bind};
    use lus_map::{Epoch, GroupName, Login, Logins, change};

    use super::*;
    use crate::cluster::daemon_reports::DaemonReports;
    use crate::testing::{empty, then, with_daemon, with_lu};

    #[test]
    fn settings_appear_only_if_a_host_has_them() {
        let [target, web, esx]: [Iqn; 3] =
            ["store", "web", "esx"].map(|name| format!("iqn.2026-11.com.example:{name}").parse().unwrap());
        let name: GroupName = "esx".parse().unwrap();
        let map = with_daemon(&empty(), "a", 1);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &web));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &esx));
        let logins = Logins::default();
        let quarantine = QuarantineContext { logins: &logins, deleted: false };
        let hosts = std::slice::from_ref(&esx);
        let map = then(&map, |map, origin| group::add(map, origin, &target, &name, hosts, quarantine));
        let (who, networks) = (RestrictionScope::Group(name), ["192.0.2.0/24".parse().unwrap()]);
        let map = then(&map, |map, origin| bind(map, origin, &target, &who, &networks));
        let paths =
            paths::host_paths(&map, std::slice::from_ref(&target), &logins, &DaemonReports::default());
        let rows = paths.into_iter().map(|paths| Row::new(&map, &KnownSecrets::Unreadable, paths));
        let reply = reply(&map, &Vec::from_iter(rows), false, Timestamp(0));
        assert_eq!(
            reply.plain(),
            "HOST                         LUNS  AUTH     STATE     SINCE  DAEMONS  GROUP  PORTALS\n\
             iqn.2026-11.com.example:esx     0  unknown  no-login      -  -        esx    192.0.2.0/24\n\
             iqn.2026-11.com.example:web     0  unknown  no-login      -  -        -      -\n"
        );
        let json = reply.json();
        assert_eq!((&json[0]["group"], &json[0]["portals"]), (&json!("esx"), &json!(["192.0.2.0/24"])));
        let fields = json[1].as_object().unwrap();
        assert!(!fields.contains_key("group") && !fields.contains_key("portals"), "{fields:?}");
    }

    #[test]
    fn name_that_has_lost_its_access_shows_no_lun_and_no_authentication() {
        let target: Iqn = "iqn.t".parse().unwrap();
        let map = with_lu(&with_daemon(&empty(), "a", 1), 1);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let (lu, mut logins) = ("rbd/1".parse().unwrap(), Logins::default());
        let for_all =
            MapLun { target: target.clone(), lu, lun: None, host: None, deleted: false, read_only: false };
        let map = then(&map, |map, origin| change::lun::map(map, origin, &for_all, &logins));
        let (initiator, daemon) = ("iqn.old".to_owned(), "a".parse().unwrap());
        logins.insert(Login {
            target: target.clone(),
            initiator,
            daemon,
            since: Epoch(1),
            when: Timestamp(0),
        });
        let paths = paths::host_paths(&map, &[target], &logins, &DaemonReports::default()).remove(0);
        let row = Row::new(&map, &KnownSecrets::Read(None), paths);
        assert_eq!(row.cells(Timestamp(0))[1..3], [Some("0".to_owned()), None]);
        assert_eq!(row.json(&map)["admitted"], false);
    }

    #[test]
    fn age_has_one_unit() {
        let ages =
            [59, 60, 3599, 3600, 86_400].map(|seconds| age(Timestamp(0), Timestamp(seconds * 1_000_000)));
        assert_eq!(ages, ["59s", "1m", "59m", "1h", "1d"]);
    }
}
