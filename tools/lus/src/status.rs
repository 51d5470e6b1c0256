//! `lus status` and `lus -s`: a one-screen summary of health, daemons, targets and LUs. The submodules are the
//! other commands that show the state of the cluster.

pub(crate) mod dump;
pub(crate) mod events;
pub(crate) mod health;
mod io;
mod native;
pub(crate) mod quorum;
pub(crate) mod report;
pub(crate) mod top;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use clap::Args;
use lus_map::change::upgrade;
use lus_map::health::code::{Code, IoRates};
use lus_map::health::{Subject, status};
use lus_map::{DaemonId, DaemonInstance, HealthCheck, Leader, LusMap};
use serde_json::{Map, Value, json};

use crate::cli::error::Result;
use crate::cli::output::{Reply, count};
use crate::cli::size::Size;
use crate::cluster::facts::Facts;
use crate::cluster::session::Session;
use crate::cluster::state::State;
use crate::status::health::{Health, Mutes};

const EXAMPLES: &str = "\
Examples:
    lus -s
    lus status -f json-pretty

The status is HEALTH_OK when every logical unit is served by its assigned daemon, every daemon is up and responding, and one daemon is \
the leader. Otherwise the problems are listed. lus health detail names the affected daemons and logical units.

While hosts read or write, the last line shows their I/O. It lags by up to 10 s.";

/// Maximum number of names listed on one line.
const NAMED_MAX: usize = 3;

/// Arguments of `lus status`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct StatusArgs {}

/// Collects and prints the status.
///
/// # Errors
/// The map or the LU records cannot be read.
pub(crate) async fn run(session: &Session) -> Result<Reply> {
    let (health, services) = tokio::join!(health::collect(session), session.mgr_command("service status"));
    let Health { map, facts, checks } = health?;
    let mut status = Status::of(session.cluster.fsid().to_owned(), map.as_deref(), &facts, checks);
    status.mutes = Mutes::load_active(session, &status.checks).await;
    let services = services.unwrap_or_default();
    status.fallbacks = native::fallbacks(&services, &status.up);
    status.io = io::rates(&services, &status.up);
    Ok(Reply::data(status.plain(), status.json()))
}

/// Returns the daemons that `checks` report as up but not answering.
fn silent_daemons(checks: &[HealthCheck]) -> BTreeSet<DaemonId> {
    let checks = checks.iter().filter(|check| check.code == Code::DaemonSilent.name());
    let subjects = checks.flat_map(|check| &check.detail).map(|detail| &detail.subject);
    subjects
        .filter_map(|subject| if let Subject::Daemon(id) = subject { id.parse().ok() } else { None })
        .collect()
}

#[derive(Debug)]
struct Status {
    fsid: String,
    /// The map epoch, or `None` if the map has not been created yet.
    epoch: Option<u64>,
    checks: Vec<HealthCheck>,
    mutes: Mutes,
    flags: Vec<String>,
    /// The leader daemon, if it is up.
    leader: Option<Leader>,
    /// IDs of all daemons. The next field, `up`, lists only those that are up.
    daemons: Vec<String>,
    up: Vec<String>,
    /// The number of floating portals in each state.
    portals: BTreeMap<&'static str, usize>,
    fallbacks: BTreeMap<String, native::Fallback>,
    io: Option<IoRates>,
    targets: usize,
    hosts: usize,
    luns: usize,
    lus: usize,
    bytes: u64,
    states: BTreeMap<State, usize>,
}

impl Status {
    fn of(fsid: String, map: Option<&LusMap>, facts: &[Facts], checks: Vec<HealthCheck>) -> Self {
        let daemons = || map.into_iter().flat_map(LusMap::daemons);
        let id = |daemon: &DaemonInstance| daemon.id.to_string();
        let mut states = BTreeMap::new();
        facts.iter().for_each(|facts| *states.entry(facts.state).or_default() += 1);
        let mut portals = BTreeMap::new();
        if let Some(map) = map {
            let silent = silent_daemons(&checks);
            map.floating_portals().for_each(|portal| {
                *portals.entry(crate::daemons::portal::state(map, portal, &silent)).or_default() += 1
            });
        }
        Self {
            portals,
            fallbacks: BTreeMap::new(),
            io: None,
            fsid,
            epoch: map.map(|map| map.epoch().0),
            checks,
            mutes: Mutes::default(),
            flags: map.map_or_else(Vec::new, |map| map.meta().flags.iter().cloned().collect()),
            leader: map.and_then(LusMap::leader).filter(|leader| leads(map, leader)).cloned(),
            daemons: daemons().map(id).collect(),
            up: daemons().filter(|daemon| daemon.state.is_up()).map(id).collect(),
            targets: map.map_or(0, |map| map.targets().count()),
            hosts: map.map_or(0, |map| map.all_hosts().count()),
            luns: map.map_or(0, |map| map.all_luns().count()),
            lus: facts.len(),
            bytes: facts.iter().filter_map(|facts| facts.size).fold(0, u64::saturating_add),
            states,
        }
    }

    fn plain(&self) -> String {
        let (mut text, unmuted) = (String::new(), self.mutes.unmuted(&self.checks));
        let _ = writeln!(text, "  cluster:\n    id:     {}\n    health: {}", self.fsid, status(&unmuted));
        for line in unmuted.into_iter().map(|check| check.summary).chain(self.mutes.summary()) {
            let _ = writeln!(text, "            {line}");
        }
        let _ = match self.epoch {
            Some(epoch) => writeln!(text, "    map:    e{epoch}"),
            None if self.checks.iter().any(|check| check.code == lus_map::Code::MapLost.name()) => {
                writeln!(text, "    map:    lost")
            }
            None => writeln!(text, "    map:    none yet; the first change or the first daemon creates it"),
        };
        let named = match self.up.as_slice() {
            [] => String::new(),
            up => format!(" ({})", names(up.iter().map(String::as_str))),
        };
        let leader = self.leader.as_ref().map(|leader| format!(", leader {}", leader.daemon));
        let _ = writeln!(
            text,
            "\n  services:\n    lusd: {}: {} up{named}{}",
            count(self.daemons.len(), "daemon"),
            self.up.len(),
            leader.unwrap_or_default()
        );
        if !self.flags.is_empty() {
            let shown = self.flags.iter().map(|flag| upgrade::level_of(flag).map_or(&**flag, |_| "upgrade"));
            let _ = writeln!(text, "          flags {}", Vec::from_iter(shown).join(","));
        }
        for (reason, native::Fallback { description, daemons }) in &self.fallbacks {
            let daemons = names(daemons.iter().map(String::as_str));
            let _ = writeln!(text, "          reads are not native on {daemons} ({reason}): {description}");
        }
        if !self.portals.is_empty() {
            let states: Vec<String> =
                self.portals.iter().map(|(state, portals)| format!("{portals} {state}")).collect();
            let _ = writeln!(
                text,
                "    portals: {} floating: {}",
                self.portals.values().sum::<usize>(),
                states.join(", ")
            );
        }
        let states: Vec<String> =
            self.states.iter().map(|(state, units)| format!("{units} {state}")).collect();
        let lus = match states.as_slice() {
            [] => count(0, "logical unit"),
            states => {
                format!("{}, {}: {}", count(self.lus, "logical unit"), Size(self.bytes), states.join(", "))
            }
        };
        let _ = writeln!(
            text,
            "\n  data:\n    targets: {}, {}, {}\n    lus:     {lus}",
            count(self.targets, "target"),
            count(self.hosts, "host"),
            count(self.luns, "lun")
        );
        text + &io::section(self.io)
    }

    fn json(&self) -> Value {
        let states: Map<String, Value> =
            self.states.iter().map(|(state, units)| (state.to_string(), json!(units))).collect();
        json!({
            "fsid": self.fsid,
            "health": health::json(&self.checks, &self.mutes, false),
            "lusmap": {
                "epoch": self.epoch,
                "num_daemons": self.daemons.len(),
                "num_up_daemons": self.up.len(),
                "up": self.up,
                "leader": self.leader,
                "flags": self.flags,
                "num_floating_portals": self.portals.values().sum::<usize>(),
                "floating_portals_by_state": self.portals,
                "num_targets": self.targets,
                "num_hosts": self.hosts,
                "num_luns": self.luns,
                "num_lus": self.lus,
                "lu_bytes": self.bytes,
                "lus_by_state": states,
            },
            "reads_not_native": self.fallbacks,
            "io": self.io,
        })
    }
}

/// Whether the daemon recorded as the leader is up and has not restarted since it became the leader.
fn leads(map: Option<&LusMap>, leader: &Leader) -> bool {
    map.and_then(|map| map.instance(&leader.daemon, leader.up_from))
        .is_some_and(|daemon| daemon.state.is_up())
}

/// Joins the first `NAMED_MAX` names and appends `and N more` for the rest.
fn names<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let listed: Vec<&str> = names.take(NAMED_MAX).collect();
    match more {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use lus_map::health::Observations;
    use lus_map::{Flag, change};

    use super::*;
    use crate::testing::{FSID, empty, facts, led, origin, then, with_daemon, with_lu};

    fn shown(map: &LusMap, facts: &[Facts]) -> Status {
        let checks = health::checks(map, facts, Observations::default(), origin().when);
        Status::of(FSID.to_string(), Some(map), facts, checks)
    }

    #[test]
    fn status_of_a_healthy_cluster_shows_health_ok_daemons_and_lu_counts_in_text_and_json() {
        let map = with_lu(&with_lu(&with_daemon(&with_daemon(&empty(), "a", 1), "b", 2), 1), 2);
        let target = "iqn.2026-11.x:y".parse().unwrap();
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, true));
        let status = shown(&led(&map, "b"), &[facts(State::Serving), facts(State::Serving)]);
        assert_eq!(
            status.plain(),
            "  cluster:\n    id:     19870b3c-8b62-466d-9486-786ae60cd7f7\n    health: HEALTH_OK\n    map:    e7\n\n  \
             services:\n    lusd: 2 daemons: 2 up (a, b), leader b\n\n  data:\n    targets: 1 target, 0 hosts, 0 luns\n    \
             lus:     2 logical units, 2 GiB: 2 serving\n"
        );
        assert_eq!(
            status.json().to_string(),
            r#"{"fsid":"19870b3c-8b62-466d-9486-786ae60cd7f7","health":{"status":"HEALTH_OK","checks":{}},"#
                .to_owned()
                + r#""lusmap":{"epoch":7,"num_daemons":2,"num_up_daemons":2,"up":["a","b"],"leader":{"daemon":"b","#
                + r#""up_from":3,"term":1,"taken":"2026-11-21T00:00:00.000000+0000"},"flags":[],"#
                + r#""num_floating_portals":0,"floating_portals_by_state":{},"num_targets":1,"#
                + r#""num_hosts":0,"num_luns":0,"num_lus":2,"lu_bytes":2147483648,"lus_by_state":{"serving":2}},"#
                + r#""reads_not_native":{},"io":null}"#
        );
    }

    #[test]
    fn status_shows_health_err_and_its_causes_when_the_only_daemon_is_down() {
        let mut map = led(&with_daemon(&empty(), "a", 1), "a");
        for n in 1..=3 {
            map = with_lu(&map, n);
        }
        map = then(&map, |map, origin| change::flags::set(map, origin, Flag::NoFailover));
        let id = "a".parse().unwrap();
        let up_from = map.daemon(&id).unwrap().up_from;
        let map = then(&map, |map, origin| change::daemon::retire(map, origin, (&id, up_from)));
        let status = shown(&map, &[State::Down; 3].map(facts));
        assert_eq!(
            status.plain(),
            "  cluster:\n    id:     19870b3c-8b62-466d-9486-786ae60cd7f7\n    health: HEALTH_ERR\n            \
             1 daemon is down\n            \
             nofailover flag(s) set\n            \
             3 logical units have no owner that is up\n    map:    e8\n\n  \
             services:\n    lusd: 1 daemon: 0 up\n          flags nofailover\n\n  \
             data:\n    targets: 0 targets, 0 hosts, 0 luns\n    lus:     3 logical units, 3 GiB: 3 down\n"
        );
        let json = status.json();
        assert_eq!(json["health"]["status"], "HEALTH_ERR");
        assert_eq!(json["health"]["checks"]["LUS_LU_NO_OWNER"]["summary"]["count"], 3);
        assert_eq!(json["lusmap"]["num_up_daemons"], 0);
        assert_eq!(
            (&json["lusmap"]["leader"], &json["lusmap"]["flags"]),
            (&Value::Null, &json!(["nofailover"]))
        );
    }

    #[test]
    fn status_is_healthy_before_a_map_exists() {
        let status = Status::of(FSID.to_string(), None, &[], Vec::new());
        assert!(status.plain().contains("map:    none yet"));
        assert_eq!(
            (&status.json()["health"]["status"], &status.json()["lusmap"]["epoch"]),
            (&json!("HEALTH_OK"), &Value::Null)
        );
    }

    #[test]
    fn status_shows_why_the_reads_of_running_daemons_are_not_native() {
        let mut status = shown(&with_daemon(&with_daemon(&empty(), "a", 1), "old", 2), &[]);
        let entry = json!({"status": {"reads_not_native": r#"{"image_qos":"A limit."}"#}});
        let services = json!({"lus": {"a": entry, "gone": entry, "old": {"status": {}}}});
        status.fallbacks = native::fallbacks(&services, &status.up);
        assert!(status.plain().contains("reads are not native on a (image_qos): A limit.\n"));
        assert_eq!(status.json()["reads_not_native"]["image_qos"]["daemons"], json!(["a"]));
    }
}
