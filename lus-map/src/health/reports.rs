//! The daemons' own health reports, and the checks for daemons that do not respond or have clock skew.

use std::collections::BTreeMap;

use crate::Schedule;
use crate::health::code::{Code, Report, ReportedCheck};
use crate::health::{Detail, HealthCheck, Subject};
use crate::map::LusMap;
use crate::value::id::{DaemonId, Epoch, LuId};

/// The daemons' own health reports, and the daemons that did not respond or have clock skew.
#[derive(Debug, Clone, Default)]
pub struct DaemonReports {
    /// Daemons that are up in the map but did not respond.
    pub silent: Vec<DaemonId>,
    /// Number of further daemons that did not respond and could not be identified.
    pub unnamed: usize,
    /// Daemons that are up in the map, and whose report the manager should have but lacks.
    pub unreported: Vec<DaemonId>,
    /// Each daemon's report, by daemon ID.
    pub reports: BTreeMap<String, Report>,
    /// Seconds by which a daemon's clock is ahead of the Ceph manager's, by daemon ID. Lists only excessive skew.
    pub clocks: BTreeMap<String, i64>,
    /// The highest epoch that a daemon has reported for a map in this pool.
    pub newest_epoch: Option<Epoch>,
}

impl DaemonReports {
    /// Discards what daemons that are not up in `map` say about disks, hosts, portals and other daemons. Such a daemon
    /// serves nothing, and may be cut off. What it says about itself and the map stays, because that tells why it is down.
    pub fn distrusting_down_daemons(mut self, map: &LusMap) -> Self {
        for daemon in map.daemons().filter(|daemon| !daemon.state.is_up()) {
            if let Some(report) = self.reports.get_mut(daemon.id.as_str()) {
                report.troubles.retain(is_about_reporter);
                report.more = 0;
            }
        }
        self
    }

    /// Discards the problems that `map` has ended. A report takes seconds to arrive, and outlives its instance. `epochs`
    /// has the epoch of each report.
    pub fn without_outdated(mut self, map: &LusMap, epochs: &BTreeMap<String, Epoch>) -> Self {
        for daemon in map.daemons().filter(|daemon| daemon.state.is_up()) {
            let id = daemon.id.as_str();
            let (Some(report), Some(epoch)) = (self.reports.get_mut(id), epochs.get(id)) else { continue };
            // An instance has the epoch 0 until it has applied its first map.
            if (Epoch(1)..daemon.up_from).contains(epoch) {
                report.troubles.retain(is_about_reporter);
                report.more = 0;
            }
            report.troubles.retain(|it| {
                let placement = it.lu().and_then(|lu| map.placement(&lu));
                !(is_about_service(it)
                    && placement.is_some_and(|at| at.owner != daemon.id && *epoch < at.since))
            });
        }
        self
    }

    /// All reported problems, each with the ID of the reporting daemon.
    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &ReportedCheck)> {
        self.reports.iter().flat_map(|(daemon, report)| {
            report.troubles.iter().map(move |reported| (daemon.as_str(), reported))
        })
    }

    /// Like [`all`](Self::all), but a problem that several daemons report alike appears once, with all their IDs.
    /// tools/mgr/lus/checks.py has the same rule.
    pub(super) fn distinct(&self) -> Vec<(Vec<&str>, &ReportedCheck)> {
        let (mut found, mut positions) = (Vec::new(), BTreeMap::new());
        for (daemon, it) in self.all() {
            let is_own = ["LUS_DAEMON_", "LUS_MAP_", "LUS_PORTAL_", "LUS_NVME_PORTAL"]
                .iter()
                .any(|prefix| it.code.starts_with(prefix));
            let key = (is_own.then_some(daemon), &it.code, &it.lu, &it.host, &it.target, &it.text);
            let position = *positions.entry(key).or_insert(found.len());
            if position == found.len() {
                found.push((Vec::new(), it));
            }
            if found[position].0.last() != Some(&daemon) {
                found[position].0.push(daemon);
            }
        }
        found
    }

    /// The reported problems of one LU, each with the ID of the reporting daemon.
    pub fn for_lu(&self, lu: LuId) -> impl Iterator<Item = (&str, &ReportedCheck)> {
        self.all().filter(move |(_, reported)| reported.lu() == Some(lu))
    }

    /// Whether the leader reports that it cannot remove the expired snapshots of `schedule`.
    pub fn show_blocked_expiry(&self, map: &LusMap, schedule: &Schedule) -> bool {
        let name = map.describe_schedule(schedule);
        self.all()
            .any(|(_, check)| check.code == Code::ScheduleRetention.name() && check.text.starts_with(&name))
    }

    /// The texts of all problems that daemons report about `host`, an iSCSI initiator name.
    pub fn for_host(&self, host: &str) -> impl Iterator<Item = String> {
        let is_about_host = move |reported: &&ReportedCheck| match &reported.host {
            Some(name) => name == host,
            None => v0_2_text_names_host(reported, host),
        };
        self.all().map(|(_, reported)| reported).filter(is_about_host).map(|reported| reported.text.clone())
    }

    /// The names of the hosts whose logins to `target` a daemon has refused.
    pub fn refused_hosts<'a>(&'a self, target: &'a str) -> impl Iterator<Item = &'a str> {
        let refused =
            self.all().map(|(_, reported)| reported).filter(|it| it.code == Code::HostRefused.name());
        refused.filter(move |it| it.target.as_deref() == Some(target)).filter_map(|it| it.host.as_deref())
    }

    /// Whether a daemon reports that I/O to the LU does not complete.
    pub fn is_stalled(&self, lu: LuId) -> bool {
        self.for_lu(lu)
            .any(|(_, it)| matches!(Code::from_name(&it.code), Some(Code::LuSilent | Code::LuHung)))
    }

    /// Whether a daemon reports that it fails to open the LU.
    pub fn is_unserved(&self, lu: LuId) -> bool {
        self.for_lu(lu).any(|(_, reported)| is_about_service(reported))
    }
}

/// Whether a problem says that the reporting daemon fails to open an LU.
fn is_about_service(reported: &ReportedCheck) -> bool {
    matches!(
        Code::from_name(&reported.code),
        Some(Code::LuNotServed | Code::LuQuarantined | Code::ForeignHolder | Code::ImageMissing)
    )
}

/// Whether a problem is the reporting daemon's own. tools/mgr/lus/checks.py has the same rule.
fn is_about_reporter(reported: &ReportedCheck) -> bool {
    ["LUS_DAEMON_", "LUS_MAP_"].iter().any(|prefix| reported.code.starts_with(prefix))
        && reported.code != Code::DaemonLink.name()
        && reported.lu().is_none()
}

/// Whether the report's text names `host`. Needed for daemons of version 0.2, whose reports have no `host` field.
fn v0_2_text_names_host(reported: &ReportedCheck, host: &str) -> bool {
    matches!(Code::from_name(&reported.code), Some(Code::HostRefused | Code::HostTwice | Code::HostDetour))
        && reported.text.split([' ', ',']).any(|word| word == host)
}

pub(super) fn daemon_silent(daemons: &DaemonReports) -> Option<HealthCheck> {
    let named = daemons
        .silent
        .iter()
        .map(|id| Detail::new(Subject::Daemon(id.to_string()), format!("lus.{id} does not answer")));
    let unnamed = Detail::new(Subject::Cluster, "a daemon that is up in the map does not answer");
    // The subject of these lines is not the daemon, which would then be listed as not serving its portals.
    let unreported = daemons.unreported.iter().filter(|id| !daemons.silent.contains(id)).map(|id| {
        let text = format!("lus.{id} does not report to Ceph's manager, so health cannot show its problems");
        Detail::new(Subject::Cluster, text).with_occurrence(id)
    });
    let detail = named.chain(std::iter::repeat_n(unnamed, daemons.unnamed)).chain(unreported);
    HealthCheck::from_details(Code::DaemonSilent, detail.collect())
}

pub(super) fn daemon_clock(daemons: &DaemonReports) -> Option<HealthCheck> {
    let detail = daemons.clocks.iter().map(|(id, seconds)| {
        let direction = if *seconds > 0 { "ahead of" } else { "behind" };
        let text = format!("the clock of lus.{id} is {} s {direction} the manager's", seconds.abs());
        Detail::new(Subject::Daemon(id.clone()), text)
    });
    HealthCheck::from_details(Code::DaemonClock, detail.collect())
}
