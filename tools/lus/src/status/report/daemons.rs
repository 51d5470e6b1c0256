//! The daemons' parts of a report. Each daemon sends one line for each section: its name, a space, and JSON. The last
//! section, `errors`, says why others are missing.

use std::collections::BTreeMap;

use lus_map::DaemonInstance;
use serde_json::Value;
use tokio::time::Instant;

use super::archive::Archive;
use super::within;
use crate::cluster::session::Session;

/// Maximum length of a section's name, which becomes a file name.
const NAME_BYTES_MAX: usize = 64;

/// Adds the report of each daemon that responds, and names the other daemons of the map.
pub(super) async fn collect(session: &Session, deadline: Instant, archive: &mut Archive) {
    let (token, _) = uuid::Uuid::new_v4().as_u64_pair();
    let mut reports = BTreeMap::new();
    let (fetched, map) = tokio::join!(
        within(deadline, async { Ok(session.store().fetch_reports(token, &mut reports).await?) }),
        within(deadline, session.map()),
    );
    // If two instances of a daemon have responded, the newer one is last and stays.
    let reports: BTreeMap<_, _> = reports.into_iter().map(|(key, report)| (key.id, report)).collect();
    for (id, report) in &reports {
        unpack(&format!("lus.{}", id.as_str()), report, archive);
    }
    if let Err(failure) = fetched {
        return archive.add_missing("lus.*", failure);
    }
    for daemon in map.iter().flat_map(|map| map.daemons()).filter(|daemon| !reports.contains_key(&daemon.id))
    {
        archive.add_missing(&format!("lus.{}", daemon.id.as_str()), why_missing(daemon));
    }
}

fn why_missing(daemon: &DaemonInstance) -> String {
    if !daemon.state.is_up() {
        format!("the daemon is {}; attach its log", daemon.state)
    } else if ["0.1.", "0.2.", "0.3."].iter().any(|old| daemon.version.starts_with(old)) {
        format!("version {} makes no report; attach the daemon's log", daemon.version)
    } else {
        let id = daemon.id.as_str();
        format!("the daemon did not respond; on its node, try: ceph daemon client.lus.{id} dump_hosts")
    }
}

/// Adds the complete sections of a daemon's report, which may be truncated.
fn unpack(folder: &str, report: &[u8], archive: &mut Archive) {
    for (name, json) in report.split(|byte| *byte == b'\n').map_while(parse_section) {
        if name == "errors" {
            for (name, reason) in json.as_object().into_iter().flatten() {
                archive.add_missing(&format!("{folder}/{name}"), reason.as_str().unwrap_or_default());
            }
            return;
        }
        archive.add(&format!("{folder}/{name}"), &json);
    }
    archive.add_missing(folder, "the daemon's report is incomplete; repeat the command");
}

fn parse_section(line: &[u8]) -> Option<(&str, Value)> {
    let (name, json) = str::from_utf8(line).ok()?.split_once(' ')?;
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_valid.then_some((name, serde_json::from_str(json).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(report: &[u8]) -> Vec<String> {
        let mut archive = Archive::default();
        unpack("lus.a", report, &mut archive);
        archive.missing().keys().cloned().collect()
    }

    #[test]
    fn failed_section_or_truncated_daemon_report_is_listed_as_missing() {
        let report = b"hosts {\"a\":1}\nsessions []\nerrors {\"lus\":\"timed out\"}";
        assert_eq!(missing(report), ["lus.a/lus"]);
        for len in 0..report.len() {
            assert_eq!(missing(&report[..len]), ["lus.a"]);
        }
    }

    #[test]
    fn report_section_name_with_path_traversal_is_rejected() {
        assert_eq!(missing(b"../map {}\nerrors {}\n"), ["lus.a"]);
    }
}
