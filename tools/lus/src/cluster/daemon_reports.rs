//! Finds out which daemons respond, and reads their health reports.
//!
//! Daemons are probed with a RADOS notify on the object that holds the LUS map. Their reports come from Ceph's service
//! map, which a daemon can update even if it cannot access the pool of the LUS map.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

pub(crate) use lus_map::health::DaemonReports;
use lus_map::health::code::{CLOCK_KEY, EPOCH_KEY, ID_KEY, POOL_KEY, Report, STATUS_KEY};
use lus_map::liveness::connectivity::{LINKS_KEY, Links};
use lus_map::{ClientAddr, DaemonId, Epoch, LusMap, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::session::Session;

/// How many seconds a daemon's clock may be ahead of the Ceph manager's before clock skew is reported.
const CLOCK_AHEAD_S: i64 = 2;
/// How many seconds a daemon's clock may appear to be behind the Ceph manager's before clock skew is reported. Allows
/// for librados delaying a status update by up to 5 s.
const CLOCK_BEHIND_S: i64 = 10;
/// How long a daemon and the manager must both have run before a report counts as missing. The manager also keeps a report
/// for this long.
const REPORT_GRACE: Duration = Duration::from_secs(60);

/// A daemon's entry in Ceph's service map.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Entry {
    gid: u64,
    addr: String,
}

/// Finds the unresponsive daemons with a notify that waits at most a second, and fetches the daemons' health reports
/// from the Ceph manager. Errors are ignored: a failed query yields no reports, and a failed notify marks no daemon as
/// unresponsive.
pub(crate) async fn fetch(session: &Session, map: &LusMap) -> DaemonReports {
    let (answered, entries, status) = tokio::join!(
        session.probe_daemons(map),
        session.mgr_command("service dump"),
        session.mgr_command("service status")
    );
    let entries = entries.map(|json| entries_of(&json)).unwrap_or_default();
    let (has_manager, status) = (status.is_some(), status.unwrap_or_default());
    let reports = reports_of(&status);
    let mut unreported = if has_manager { unreported(map, &reports, session.now()) } else { Vec::new() };
    if !unreported.is_empty() && !is_manager_settled(session).await {
        unreported.clear();
    }
    let (silent, unnamed) = match answered {
        Some((responding, clients)) => silent(map, responding, &clients, &entries),
        None => (Vec::new(), 0),
    };
    let newest_epoch = newest_epoch_in(&status, session.lus_pool());
    DaemonReports { silent, unnamed, unreported, reports, clocks: clocks_of(&status), newest_epoch }
        .distrusting_down_daemons(map)
        .without_outdated(map, &epochs_of(&status))
}

/// Finds the daemons without a report that have been up for long enough to have sent one.
fn unreported(map: &LusMap, reports: &BTreeMap<String, Report>, now: Timestamp) -> Vec<DaemonId> {
    // A daemon that stops withdraws its report first.
    let settled = map
        .daemons()
        .filter(|it| it.state.is_up() && !it.leaving && it.registered.distance(now) >= REPORT_GRACE);
    settled.filter(|it| !reports.contains_key(it.id.as_str())).map(|it| it.id.clone()).collect()
}

/// Whether the active manager has had the time to collect all reports.
async fn is_manager_settled(session: &Session) -> bool {
    let Some(Ok(dump)) = session.try_mon_command(&json!({"prefix": "mgr dump", "format": "json"})).await
    else {
        return false;
    };
    let dump: Value = serde_json::from_slice(&dump).unwrap_or_default();
    let since = microseconds_of(&dump["active_change"]).and_then(|since| u64::try_from(since).ok());
    since.is_some_and(|since| Timestamp(since).distance(session.now()) >= REPORT_GRACE)
}

/// Parses a timestamp of Ceph. It looks like 2026-12-18T16:28:45.674832+0000, with no colon in the UTC offset.
fn microseconds_of(stamp: &Value) -> Option<i64> {
    let stamp = jiff::fmt::strtime::parse("%Y-%m-%dT%H:%M:%S%.f%z", stamp.as_str()?).ok()?;
    Some(stamp.to_timestamp().ok()?.as_microsecond())
}

/// The highest epoch that a daemon has reported, or 0 if the manager does not answer.
pub(crate) async fn newest_epoch(session: &Session) -> Epoch {
    let status = session.mgr_command("service status").await.unwrap_or_default();
    epochs_of(&status).into_values().max().unwrap_or(Epoch(0))
}

/// The highest epoch that a daemon has reported for a map in this session's pool. A report outlives its daemon by a minute.
pub(crate) async fn newest_epoch_of_pool(session: &Session) -> Option<Epoch> {
    newest_epoch_in(&session.mgr_command("service status").await?, session.lus_pool())
}

pub(crate) fn newest_epoch_in(status: &Value, pool: &str) -> Option<Epoch> {
    let of_pool = daemons_of(status).filter(|(_, entry)| entry["status"][POOL_KEY].as_str() == Some(pool));
    of_pool.filter_map(|(_, entry)| entry["status"][EPOCH_KEY].as_str()?.parse().ok()).map(Epoch).max()
}

/// Finds the daemons that are up in `map` but whose RADOS client is not among the `clients` that answered the notify.
/// Returns the IDs of the daemons that can be identified through the service map `entries`, and a count of the rest.
fn silent(
    map: &LusMap,
    responding: usize,
    clients: &[u64],
    entries: &HashMap<ClientAddr, u64>,
) -> (Vec<DaemonId>, usize) {
    let up: Vec<_> = map.daemons().filter(|daemon| daemon.state.is_up()).collect();
    let missing = up.len().saturating_sub(responding);
    let is_silent = |addr: &Option<ClientAddr>| {
        addr.as_ref().and_then(|addr| entries.get(addr)).is_some_and(|gid| !clients.contains(gid))
    };
    let mut named: Vec<DaemonId> =
        up.iter().filter(|daemon| is_silent(&daemon.control_addr)).map(|daemon| daemon.id.clone()).collect();
    if missing == up.len() {
        named = up.iter().map(|daemon| daemon.id.clone()).collect();
    }
    // A restarted daemon can look unresponsive, because Ceph's service map may still list its old RADOS client. So
    // never name more daemons than failed to respond.
    named.truncate(missing);
    let unnamed = missing - named.len();
    (named, unnamed)
}

/// Parses `ceph service dump` into a map from RADOS client address to global ID. The result also includes clients of
/// other services, which does no harm.
fn entries_of(json: &Value) -> HashMap<ClientAddr, u64> {
    let services = json["services"].as_object().into_iter().flatten();
    let daemons = services.flat_map(|(_, service)| service["daemons"].as_object().into_iter().flatten());
    let entries = daemons.filter_map(|(_, entry)| Entry::deserialize(entry).ok());
    entries.filter_map(|entry| Some((entry.addr.parse().ok()?, entry.gid))).collect()
}

/// Lists the LUS daemons in `ceph service status`, by ID. Daemons in cephadm containers register under another service type
/// and name, and give their ID in the status.
pub(crate) fn daemons_of(json: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let services = json.as_object().into_iter().flatten();
    services.flat_map(|(kind, daemons)| {
        daemons.as_object().into_iter().flatten().filter_map(move |(name, entry)| {
            let id = entry["status"][ID_KEY].as_str();
            Some((id.or_else(|| (kind == "lus").then_some(name))?, entry))
        })
    })
}

/// Parses the daemons' health reports from `ceph service status`.
fn reports_of(json: &Value) -> BTreeMap<String, Report> {
    let reports = daemons_of(json).filter_map(|(id, entry)| {
        let report = entry["status"][STATUS_KEY].as_str()?;
        Some((id.to_owned(), serde_json::from_str(report).ok()?))
    });
    reports.collect()
}

/// Parses the epoch that each daemon had applied when it reported. A daemon that is still starting has none.
fn epochs_of(json: &Value) -> BTreeMap<String, Epoch> {
    let epochs = daemons_of(json).filter_map(|(id, entry)| {
        Some((id.to_owned(), Epoch(entry["status"][EPOCH_KEY].as_str()?.parse().ok()?)))
    });
    epochs.collect()
}

/// Parses the state of each daemon's connections to the other daemons from `ceph service status`.
pub(crate) fn links_of(json: &Value) -> BTreeMap<String, Links> {
    let links = daemons_of(json).filter_map(|(id, entry)| {
        let links = entry["status"][LINKS_KEY].as_str()?;
        Some((id.to_owned(), serde_json::from_str(links).ok()?))
    });
    links.collect()
}

/// Finds the daemons with excessive clock skew, in seconds. Compares the time that each daemon reports in `ceph service
/// status` with the time at which the manager received that report.
fn clocks_of(json: &Value) -> BTreeMap<String, i64> {
    let skews = daemons_of(json).filter_map(|(id, entry)| {
        let clock: i64 = entry["status"][CLOCK_KEY].as_str()?.parse().ok()?;
        let ahead = (clock - microseconds_of(&entry["status_stamp"])?) / 1_000_000;
        Some((id.to_owned(), ahead))
    });
    skews.filter(|(_, ahead)| !(-CLOCK_BEHIND_S..=CLOCK_AHEAD_S).contains(ahead)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, with_daemon};

    #[test]
    fn unresponsive_daemons_are_named_if_they_can_be_identified_and_otherwise_only_counted() {
        let map = with_daemon(&with_daemon(&empty(), "a", 1), "b", 2);
        let addr = |id: &str| map.daemon(&id.parse().unwrap()).unwrap().control_addr.clone().unwrap();
        let entries: HashMap<ClientAddr, u64> = [(addr("a"), 10), (addr("b"), 20)].into();
        let b = || vec!["b".parse::<DaemonId>().unwrap()];
        assert_eq!(silent(&map, 1, &[10], &entries), (b(), 0));
        assert_eq!(silent(&map, 2, &[10, 20], &entries), (vec![], 0));
        assert_eq!(silent(&map, 1, &[10], &HashMap::new()), (vec![], 1), "without a manager");
        assert_eq!(silent(&map, 0, &[], &HashMap::new()).0.len(), 2, "all of them");
        assert_eq!(silent(&map, 2, &[10, 30], &entries), (vec![], 0), "the entry predates a restart");
    }

    #[test]
    fn report_is_missing_only_once_its_daemon_has_been_up_for_a_minute() {
        let map = with_daemon(&with_daemon(&empty(), "a", 1), "b", 2);
        let (b, reports) = ("b".parse().unwrap(), [("a".to_owned(), Report::default())].into());
        let after = |seconds: u64| Timestamp(map.daemon(&b).unwrap().registered.0 + seconds * 1_000_000);
        assert_eq!(unreported(&map, &reports, after(59)), []);
        assert_eq!(unreported(&map, &reports, after(3600)), std::slice::from_ref(&b));
    }

    #[test]
    fn daemon_addresses_and_health_reports_are_parsed_from_cephs_service_map() {
        let dump = json!({"epoch": 2, "services": {"lus": {"daemons": {
            "summary": "", "a": {"start_epoch": 2, "gid": 4110, "addr": "127.0.0.1:0/448683577", "metadata": {}}}}}});
        assert_eq!(entries_of(&dump), [("127.0.0.1:0/448683577".parse().unwrap(), 4110)].into());
        let status = json!({"lus": {
            "a": {"status": {"troubles": r#"{"troubles":[{"code":"LUS_X","text":"x"}]}"#}},
            "old": {"status": {"connections": "0"}}, "bad": {"status": {"troubles": "["}}},
            "container": {"lus.gw1": {"status": {"lus_id": "gw1", "troubles": r#"{"troubles":[]}"#}}, "x": {"status": {}}}, "rgw": {}});
        let reports = reports_of(&status);
        assert_eq!(reports.keys().collect::<Vec<_>>(), ["a", "gw1"]);
        assert_eq!(reports["a"].troubles[0].text, "x");
        assert!(reports_of(&json!([])).is_empty() && entries_of(&json!(null)).is_empty());
    }

    #[test]
    fn daemon_clock_is_reported_as_skewed_if_ahead_of_or_far_behind_the_ceph_managers_clock() {
        let at =
            |clock: &str| json!({"status_stamp": "2026-12-18T16:28:45.5+0000", "status": {"clock": clock}});
        // Each daemon's clock (in microseconds) is compared with `status_stamp`, the time at which the Ceph manager
        // received the daemon's report. Here that is Unix time 1797611325.5.
        let status = json!({"lus": {"a": at("1797611325000000"), "b": at("1797611318000000"), "c": at("1797611330000000"),
            "d": at("1797611025000000"), "e": at("?"), "f": {"status": {}}}});
        assert_eq!(clocks_of(&status), [("c".to_owned(), 4), ("d".to_owned(), -300)].into());
    }
}
