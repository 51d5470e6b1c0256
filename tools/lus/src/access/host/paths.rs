//! Finds the daemons that each host is logged in to, since when, and any path problems.

use std::collections::{BTreeMap, BTreeSet};

use lus_map::{DaemonId, Iqn, Login, Logins, LusMap, Timestamp};
use serde::Serialize;

use crate::cli::error::Result;
use crate::cluster::daemon_reports::{self, DaemonReports};
use crate::cluster::session::Session;

/// The login state of one host on one target.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct HostPaths {
    pub(super) host: String,
    pub(super) target: Iqn,
    pub(super) luns: usize,
    /// One word, as `lus host ls --help` lists them.
    pub(super) state: &'static str,
    /// The daemons that the host has logged in to and not explicitly logged out from.
    daemons: BTreeSet<DaemonId>,
    /// The daemons at which the host has a session or a controller now.
    pub(super) connected: BTreeSet<DaemonId>,
    /// The floating portals among those logins. `daemons` lists their current holders.
    floating_portals: BTreeSet<std::net::IpAddr>,
    /// Time of the oldest current login. `None` if the host is not logged in.
    pub(super) since: Option<Timestamp>,
    /// Time of the last logout, if the host is not logged in to any daemon.
    pub(super) logged_out: Option<Timestamp>,
    /// The faults, and also the ordinary reasons why the host does no I/O.
    problems: Vec<String>,
    /// The problems that an administrator may have to act on.
    #[serde(skip)]
    pub(super) faults: Vec<String>,
}

/// Lists the hosts of `target`, or of all targets.
///
/// # Errors
/// The login records cannot be read.
pub(super) async fn read(session: &Session, map: &LusMap, target: Option<&Iqn>) -> Result<Vec<HostPaths>> {
    let targets: Vec<Iqn> = map
        .targets()
        .map(|found| found.iqn.clone())
        .filter(|iqn| target.is_none_or(|one| one == iqn))
        .collect();
    let (logins, reports) =
        tokio::join!(session.logins_and_logouts(&targets), daemon_reports::fetch(session, map));
    Ok(host_paths(map, &targets, &logins?, &reports))
}

/// Builds a row for each host that is configured, has logged in, or was refused.
pub(super) fn host_paths(
    map: &LusMap,
    targets: &[Iqn],
    recorded: &Logins,
    reports: &DaemonReports,
) -> Vec<HostPaths> {
    let up: BTreeSet<&DaemonId> =
        map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| &daemon.id).collect();
    let of_target = |target: &Iqn| {
        let mut hosts: BTreeMap<String, Vec<&Login>> =
            map.hosts(target).map(|host| (host.initiator.to_string(), Vec::new())).collect();
        for login in recorded.for_target(target).filter(|login| !login.initiator.is_empty()) {
            hosts.entry(login.initiator.clone()).or_default().push(login);
        }
        for host in reports.refused_hosts(target.as_str()) {
            hosts.entry(host.to_owned()).or_default();
        }
        hosts
    };
    let live: BTreeMap<&Iqn, _> =
        targets.iter().map(|target| (target, recorded.paths(map, target))).collect();
    let seen = |target: &Iqn, host: String, logins: Vec<&Login>| {
        let floating_portals: BTreeSet<_> =
            logins.iter().filter_map(|login| login.floating_portal()).collect();
        let holders = floating_portals.iter().filter_map(|ip| map.portal_holder(map.floating_portal(*ip)?));
        let own = logins.iter().filter(|login| login.floating_portal().is_none()).map(|login| &login.daemon);
        let daemons: BTreeSet<DaemonId> = own.chain(holders.map(|holder| &holder.id)).cloned().collect();
        let paths = live[target].get(host.as_str()).cloned().unwrap_or_default();
        let connected: BTreeSet<DaemonId> = paths.all_daemons(map).into_iter().cloned().collect();
        let luns = visible_luns(map, target, &host);
        let mut faults = reports.for_host(&host).collect::<Vec<_>>();
        faults.sort();
        faults.dedup();
        let configured = host.parse().ok().and_then(|name| map.host(target, &name));
        if configured.is_some_and(|host| map.address_rules_exclude(host)) {
            faults.push("its address rule and the target's have no address in common".to_owned());
        }
        let logged_out = recorded.last_logout(target, &host).filter(|_| logins.is_empty());
        let has_path = !paths.daemons.is_empty() || !paths.floating.is_empty();
        if !logins.is_empty() && !has_path {
            faults.push("it has no path: its connections ended without a logout".to_owned());
        } else if !logins.is_empty() && floating_portals.is_empty() {
            let missing = up.iter().filter(|daemon| !paths.daemons.contains(**daemon));
            faults.extend(missing.map(|daemon| format!("it has no path to lus.{daemon}")));
        }
        if floating_portals.is_empty() {
            let dead = daemons.iter().filter(|daemon| !up.contains(daemon));
            faults.extend(dead.map(|daemon| format!("lus.{daemon} is not up")));
        }
        let state = match () {
            () if has_path && faults.is_empty() => "connected",
            () if has_path => "degraded",
            () if reports.refused_hosts(target.as_str()).any(|refused| refused == host) => "refused",
            () if !logins.is_empty() => "no-path",
            () if logged_out.is_some() => "logged-out",
            () => "no-login",
        };
        let mut problems = faults.clone();
        if let Some(when) = logged_out {
            problems.push(format!("it logged out on {when}"));
        } else if logins.is_empty() {
            problems.push("it has not logged in".to_owned());
        }
        if luns == 0 {
            problems.push("it sees no disk".to_owned());
        }
        let since = logins.iter().map(|login| login.when).min();
        HostPaths {
            host,
            target: target.clone(),
            luns,
            state,
            daemons,
            connected,
            floating_portals,
            since,
            logged_out,
            problems,
            faults,
        }
    };
    let each = targets
        .iter()
        .flat_map(|target| of_target(target).into_iter().map(move |(host, at)| (target, host, at)));
    each.map(|(target, host, logins)| seen(target, host, logins)).collect()
}

/// Whether `target` admits the name `host`, which may not be a valid IQN.
pub(super) fn is_admitted(map: &LusMap, target: &Iqn, host: &str) -> bool {
    host.parse()
        .map_or_else(|_| map.target(target).is_some_and(|it| it.open), |host| map.admits(target, &host))
}

/// Counts the LUNs that a host sees. A target that is open to any initiator also admits hosts whose name is not a valid
/// IQN; such a host sees only the LUNs that are mapped to all hosts.
fn visible_luns(map: &LusMap, target: &Iqn, host: &str) -> usize {
    match host.parse::<Iqn>() {
        _ if !is_admitted(map, target, host) => 0,
        Ok(host) => map.view(target, &host).count(),
        Err(_) => map.luns(target).filter(|mapping| mapping.host.is_none()).count(),
    }
}

#[cfg(test)]
mod tests {
    use lus_map::change::lun::MapLun;
    use lus_map::{Epoch, change};

    use super::*;
    use crate::testing::{empty, then, with_daemon, with_lu};

    #[test]
    fn host_paths_report_a_missing_login_missing_path_down_daemon_or_no_visible_disk() {
        let target: Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let [web, mail]: [Iqn; 2] =
            ["web", "mail"].map(|name| format!("iqn.2026-11.io.lus:{name}").parse().unwrap());
        let map = with_lu(&with_daemon(&with_daemon(&empty(), "a", 1), "b", 2), 1);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let map = [&web, &mail]
            .into_iter()
            .fold(map, |map, host| then(&map, |map, origin| change::host::add(map, origin, &target, host)));
        let request = MapLun {
            target: target.clone(),
            lu: "rbd/1".parse().unwrap(),
            lun: None,
            host: Some(web.clone()),
            deleted: false,
            read_only: false,
        };
        let map = then(&map, |map, origin| change::lun::map(map, origin, &request, &Logins::default()));
        let mut logins = Logins::default();
        let login = |initiator: &str, daemon: &str, when| Login {
            target: target.clone(),
            initiator: initiator.to_owned(),
            daemon: daemon.parse().unwrap(),
            since: Epoch(7),
            when: Timestamp(when),
        };
        let problems = |logins: &Logins| {
            let seen = host_paths(&map, std::slice::from_ref(&target), logins, &DaemonReports::default());
            seen.into_iter().map(|seen| (seen.host, seen.since, seen.problems.join("; "))).collect::<Vec<_>>()
        };
        logins.insert(login(web.as_str(), "a", 9));
        let of_mail = (mail.to_string(), None, "it has not logged in; it sees no disk".to_owned());
        let one = (web.to_string(), Some(Timestamp(9)), "it has no path to lus.b".to_owned());
        assert_eq!(problems(&logins), [of_mail.clone(), one]);
        logins.insert(login(web.as_str(), "b", 8));
        let both = (web.to_string(), Some(Timestamp(8)), String::new());
        assert_eq!(problems(&logins), [of_mail, both]);
        logins.insert(login(web.as_str(), "c", 10));
        assert_eq!(problems(&logins)[1].2, "lus.c is not up");
        for (host, when) in [(&web, 11), (&mail, 0)] {
            let left = login(host.as_str(), "a", when);
            logins.load_entry(&left.left_key(), &left.encode()).unwrap();
        }
        assert_eq!(problems(&logins)[1].2, "lus.c is not up", "the host logged in again");
        let out = "it logged out on 1970-01-01T00:00:00.000000+0000; it sees no disk";
        assert_eq!(problems(&logins)[0].2, out);
        let seen = host_paths(&map, std::slice::from_ref(&target), &logins, &DaemonReports::default());
        assert_eq!((seen[0].state, seen[0].faults.len()), ("logged-out", 0), "a logout is no fault");
        assert_eq!((seen[1].state, seen[1].faults.len()), ("degraded", 1));
    }

    #[test]
    fn host_sees_the_luns_of_an_open_target_even_if_its_name_is_not_a_valid_iqn() {
        let target: Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let map =
            then(&with_lu(&empty(), 1), |map, origin| change::target::create(map, origin, &target, true));
        let lu = "rbd/1".parse().unwrap();
        let request =
            MapLun { target: target.clone(), lu, lun: None, host: None, deleted: false, read_only: false };
        let map = then(&map, |map, origin| change::lun::map(map, origin, &request, &Logins::default()));
        for host in ["iqn.localhost.hostid.7f000001", "my host"] {
            assert_eq!(visible_luns(&map, &target, host), 1, "{host}");
        }
    }
}
