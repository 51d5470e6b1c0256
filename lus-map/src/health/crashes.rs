//! Health checks for suspended LUs, and for repeated crashes that no LU explains.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Detail, HealthCheck, Subject};
use crate::command;
use crate::health::code::Code;
use crate::map::LusMap;
use crate::model::crash::{Crash, CrashState};
use crate::value::time::Timestamp;

/// How long after the last crash the warning stays.
const WARNING_TIME: Duration = Duration::from_secs(1800);
/// Maximum number of crash reports, and of candidates, in one line.
const NAMED_MAX: usize = 3;

pub(super) fn suspended(map: &LusMap) -> Option<HealthCheck> {
    let detail = map.suspended().filter_map(|lu| {
        let (name, blame) = (map.lu(lu)?.name(), map.crash_state()?.blamed.get(lu)?);
        let advice = match map.owner_ignoring_suspensions(lu) {
            Some(old) if !map.lu(lu)?.released => format!(
                "lus.{} runs version {} and still opens it; to let newer daemons serve it too",
                old.id, old.version
            ),
            _ => "to serve it now".to_owned(),
        };
        let crashes: Vec<&Crash> = blame.crashes.iter().collect();
        let text = format!(
            "{name} is suspended for {} minutes from {}, because it {} {}; {advice}: {}",
            blame.suspension().as_secs() / 60,
            blame.changed,
            verb(&crashes),
            reports(&crashes),
            command!("lus lu resume {}", name)
        );
        Some(Detail::new(Subject::Lu(*lu), text).with_occurrence(blame.changed.0))
    });
    HealthCheck::from_details(Code::LuSuspended, detail.collect())
}

pub(super) fn repeated(map: &LusMap, now: Timestamp) -> Option<HealthCheck> {
    let state = map.crash_state()?;
    let is_repeated =
        |crashes: &[&Crash]| matches!(crashes, [_, .., last] if last.when.distance(now) < WARNING_TIME);
    let mut detail = Vec::new();
    let mut open: Vec<&Crash> = state.crashes.iter().filter(|crash| !crash.is_explained).collect();
    let crashed: BTreeSet<_> = open.iter().map(|crash| &crash.daemon.id).collect();
    let is_local =
        crashed.len() == 1 && map.daemons().any(|it| it.state.is_up() && !crashed.contains(&it.id));
    if let Some(id) = crashed.first().filter(|_| is_local && is_repeated(&open)) {
        let text = format!(
            "only lus.{id} has {}, {} times: {}; check its node, and keep disks away from it: {}",
            verb(&open),
            open.len(),
            reports(&open),
            command!("lus daemon drain {}", id)
        );
        detail.push(Detail::new(Subject::Daemon(id.to_string()), text));
    }
    for host in state.crashes.iter().filter_map(|crash| crash.host).collect::<BTreeSet<_>>() {
        let is_its = |crash: &Crash| crash.host == Some(host);
        // A suspension explains a host's crashes only while they concern a single LU.
        let lus = state.blamed.values().filter(|blame| blame.crashes.iter().any(is_its)).count();
        let crashes: Vec<&Crash> =
            state.crashes.iter().filter(|it| is_its(it) && (lus > 1 || !it.is_explained)).collect();
        if is_repeated(&crashes) {
            let text = format!(
                "{} crashes happened in connections of the host at {host}: {}",
                crashes.len(),
                reports(&crashes)
            );
            detail.push(Detail::new(Subject::Host(host.to_string()), text));
            open.retain(|crash| !is_its(crash));
        }
    }
    if !is_local && is_repeated(&open) {
        let text = format!(
            "{} {} have no known cause: {}{}",
            open.len(),
            noun(&open),
            reports(&open),
            candidates(map, state)
        );
        detail.push(Detail::new(Subject::Cluster, text));
    }
    HealthCheck::from_details(Code::DaemonCrashes, detail)
}

fn verb(crashes: &[&Crash]) -> &'static str {
    by_kind(crashes, ["crashed", "hung", "crashed or hung"])
}

fn noun(crashes: &[&Crash]) -> &'static str {
    by_kind(crashes, ["crashes", "hangs", "crashes and hangs"])
}

fn by_kind(crashes: &[&Crash], [no_hangs, only_hangs, both]: [&'static str; 3]) -> &'static str {
    match crashes.iter().filter(|crash| crash.is_hang).count() {
        0 => no_hangs,
        hangs if hangs == crashes.len() => only_hangs,
        _ => both,
    }
}

/// Names the latest crashes, each with the ID that `ceph crash info` takes.
fn reports(crashes: &[&Crash]) -> String {
    let named = crashes[crashes.len().saturating_sub(NAMED_MAX)..].iter().map(|crash| match crash.report {
        Some(uuid) => format!(
            "lus.{} (report {}_{uuid})",
            crash.daemon.id,
            crash.when.to_string().replace("+0000", "Z")
        ),
        None => format!("lus.{} (at {})", crash.daemon.id, crash.when),
    });
    named.collect::<Vec<_>>().join(", ")
}

fn candidates(map: &LusMap, state: &CrashState) -> String {
    let mut lus = state.candidates.iter().filter_map(|lu| map.lu(lu));
    let names: Vec<String> = lus.by_ref().take(NAMED_MAX).map(|lu| lu.name().to_string()).collect();
    match lus.count() {
        _ if names.is_empty() => String::new(),
        0 => format!("; candidates: {}", names.join(", ")),
        more => format!("; candidates: {} and {more} more", names.join(", ")),
    }
}
