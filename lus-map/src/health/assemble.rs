//! Assembles the cluster's health: runs every check, then merges in the daemons' reports.

use super::{
    DaemonReports, Detail, HealthCheck, Observations, Subject, crashes, daemon_down, daemon_flapping,
    failover, flag_set, images, interrupted, limits, location, lu_migrating, lu_no_owner, lu_released,
    lu_suspect, map_state, no_leader, not_served, numbers, paths, reports,
};
use crate::health::code::{Code, ReportedCheck};
use crate::map::LusMap;
use crate::value::id::LuId;
use crate::value::time::Timestamp;

/// Computes all raised health checks, in display order. An empty result means healthy. Both `lus` and the leader call
/// this, each with whatever it has read from outside the map in `seen`. `now` is used for checks that have a grace
/// period.
pub fn assemble(map: &LusMap, seen: &Observations, now: Timestamp) -> Vec<HealthCheck> {
    let stale =
        map_state::stale(map, seen.newest_epoch.max(seen.daemons.newest_epoch), &seen.unknown_records);
    // The locks of a daemon with another map look foreign, and a takeover would fence a daemon that serves hosts.
    let has_other_map = |code: &str| [Code::MapLost, Code::MapRefused].iter().any(|it| it.name() == code);
    let knows_daemons = stale.is_none() && !seen.daemons.all().any(|(_, it)| has_other_map(&it.code));
    let checks = [
        map_state::disabled(map),
        stale,
        map_state::missing_caps(&seen.missing_caps),
        paths::one_path(map, &seen.logins, now),
        images::primary_twice(map, &seen.primary_twice),
        images::mirrored_clones(map, &seen.mirrored_clones),
        images::resyncs(map, &seen.resyncs),
        images::unprotected(map, &seen.unprotected),
        images::behind(map, &seen.behind),
        images::unverified(map, &seen.unverified),
        interrupted(map, &seen.silent_commands),
        daemon_down(map),
        daemon_flapping(map, now),
        map_state::old_daemons(map),
        crashes::repeated(map, now),
        crashes::suspended(map),
        no_leader(map),
        flag_set(map),
        lu_no_owner(map),
        lu_released(map),
        lu_migrating(map),
        lu_suspect(map),
        not_served(seen),
        paths::no_portal(map),
        paths::no_holder(map, now),
        paths::no_standby(map, now),
        paths::refused_portals(map),
        numbers::lun_high(map),
        numbers::unscanned(map, now),
        limits::near(map, &seen.logins),
        failover::no_successor(map),
        location::empty(map),
        images::foreign_holder(map, seen).filter(|_| knows_daemons),
        images::non_primary(map, seen),
        images::starting(map, seen, now),
        images::missing(map, seen),
        images::unresponsive_pool(map, seen),
        reports::daemon_silent(&seen.daemons),
        reports::daemon_clock(&seen.daemons),
    ];
    let mut checks = checks.into_iter().flatten().collect();
    merge_reports(&mut checks, map, &seen.daemons);
    checks
}

/// Adds the problems that daemons report about themselves to `checks`, so that each problem appears once.
fn merge_reports(checks: &mut Vec<HealthCheck>, map: &LusMap, daemons: &DaemonReports) {
    for (reporters, reported) in daemons.distinct() {
        let Some(detail) = reported_detail(map, &reporters, reported) else { continue };
        match (Code::from_name(&reported.code), reported.lu()) {
            // Skip the daemon's report of an image locked from outside LUS: `checks` already has a line for that lock,
            // and that line includes the remedy.
            (Some(code @ Code::ForeignHolder), Some(lu)) if has_inferred(checks, code, lu) => continue,
            // Prefer the report of the LU's owner, which knows the cause. The checks derived from the map see only the
            // effect.
            (Some(Code::LuNotServed | Code::LuQuarantined), Some(lu)) => {
                remove_inferred(checks, &[Code::LuNotServed, Code::LuStarting, Code::LuSuspect], lu);
            }
            _ => {}
        }
        match checks.iter_mut().find(|check| check.code == reported.code) {
            Some(check) => check.detail.push(detail),
            None => checks.push(HealthCheck {
                code: reported.code.clone().into(),
                severity: reported.severity(),
                summary: String::new(),
                detail: vec![detail],
            }),
        }
    }
    for (daemon, report) in daemons.reports.iter().filter(|(_, report)| report.more > 0) {
        if let Some(check) = checks.last_mut() {
            let text = format!("and {} more that lus.{daemon} reports", report.more);
            let detail = Detail::new(Subject::Daemon(daemon.clone()), text);
            check.detail.push(Detail { reported_by: Some(daemon.clone()), ..detail });
        }
    }
    checks.retain(|check| !check.detail.is_empty());
    for check in checks {
        match Code::from_name(&check.code) {
            // The summary of `LUS_FLAG_SET` lists the flags instead of counting them, so leave it as it is.
            Some(Code::FlagSet) => {}
            Some(code) => check.summary = code.summary(check.detail.len()),
            None => check.summary = format!("{} found by a newer daemon", check.detail.len()),
        }
    }
}

/// Returns the LU that the health line `detail` is about, if a daemon's own report about that LU should replace the
/// line in `ceph health`. Only the Ceph manager receives those reports, so the leader sends the LU with each line and
/// the manager drops the duplicates. Any report about the LU counts, because the leader does not inspect images: to the
/// leader, an image that is missing or locked from outside LUS just looks like an LU that is not served.
pub(super) fn superseded_by(map: &LusMap, check: &HealthCheck, detail: &Detail) -> Option<LuId> {
    let is_about_owner =
        [Code::LuNoOwner, Code::LuSuspect, Code::LuNotServed].iter().any(|code| check.is(*code));
    detail.inferred_lu().filter(|lu| is_about_owner && map.placement(lu).is_some())
}

fn has_inferred(checks: &[HealthCheck], code: Code, lu: LuId) -> bool {
    let mut details = checks.iter().filter(|check| check.is(code)).flat_map(|check| &check.detail);
    details.any(|detail| detail.inferred_lu() == Some(lu))
}

fn remove_inferred(checks: &mut [HealthCheck], codes: &[Code], lu: LuId) {
    for check in checks.iter_mut().filter(|check| codes.iter().any(|code| check.is(*code))) {
        check.detail.retain(|detail| detail.inferred_lu() != Some(lu));
    }
}

/// Formats a reported problem as `(lus.b since 2026-12-18T16:03:11.5+0000) rbd/a: cause`. The message comes last, because
/// it may end with a command to paste. Returns `None` for an LU that has been removed.
fn reported_detail(map: &LusMap, reporters: &[&str], reported: &ReportedCheck) -> Option<Detail> {
    let daemon = *reporters.first()?;
    let (subject, label) = match (reported.lu(), &reported.host) {
        (Some(id), _) => (Subject::Lu(id), format!("{}: ", map.lu(&id)?.name())),
        (None, Some(host)) => (Subject::Host(host.clone()), String::new()),
        (None, None) => (Subject::Daemon(daemon.to_owned()), String::new()),
    };
    // Do not print the LU's name twice if the message starts with it.
    let message = reported.text.strip_prefix(&label).unwrap_or(&reported.text);
    let text =
        format!("(lus.{} since {}) {label}{message}", reporters.join(", lus."), Timestamp(reported.since));
    let detail = Detail::new(subject, text).with_occurrence(daemon).with_occurrence(reported.since);
    Some(Detail { reported_by: Some(daemon.to_owned()), ..detail })
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::health::code::{HealthSubject, Report};
    use crate::health::status;
    use crate::testing::{led_by, map_of, with_units, without};

    /// A map with the LUs `null:u0` and `null:u1`, whose IDs are `lu(1)` and `lu(2)`.
    fn map() -> LusMap {
        with_units(&led_by(&map_of(&["a"]), "a"), 2)
    }

    fn lu(n: u128) -> LuId {
        LuId(Uuid::from_u128(n))
    }

    fn inferred(code: Code, lines: &[(u128, &str)]) -> HealthCheck {
        let detail = lines.iter().map(|(n, text)| Detail::new(Subject::Lu(lu(*n)), *text));
        HealthCheck::from_details(code, detail.collect()).unwrap()
    }

    fn report(code: Code, n: u128, text: &str) -> ReportedCheck {
        ReportedCheck::new(code, &HealthSubject::Lu(lu(n)), Timestamp(0), text)
    }

    fn from_a(troubles: Vec<ReportedCheck>) -> DaemonReports {
        let reports = [("a".to_owned(), Report { troubles, more: 0 })].into();
        DaemonReports { reports, ..DaemonReports::default() }
    }

    #[test]
    fn daemons_report_of_an_unserved_lu_replaces_that_lus_health_lines_inferred_from_stored_state() {
        let mut checks = vec![
            inferred(Code::LuStarting, &[(1, "reworded")]),
            inferred(Code::LuSuspect, &[(1, "reworded")]),
            inferred(Code::LuNotServed, &[(1, "reworded"), (2, "null:u0 is mentioned here")]),
        ];
        merge_reports(&mut checks, &map(), &from_a(vec![report(Code::LuNotServed, 1, "its image is gone")]));
        assert_eq!(
            checks.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["[ERR] LUS_LU_NOT_SERVED: 2 logical units are not served by their owners\n    \
              null:u0 is mentioned here\n    \
              (lus.a since 1970-01-01T00:00:00.000000+0000) null:u0: its image is gone"]
        );
    }

    #[test]
    fn daemon_that_is_down_is_believed_only_about_itself() {
        let own = |code| ReportedCheck::new(code, &HealthSubject::Daemon, Timestamp(0), "x");
        let reports =
            from_a(vec![report(Code::LuSilent, 1, "x"), own(Code::DaemonLink), own(Code::DaemonCaps)]);
        let map = led_by(&map_of(&["a", "b"]), "b");
        assert_eq!(reports.clone().distrusting_down_daemons(&map).all().count(), 3);
        let believed = reports.distrusting_down_daemons(&without(&map, "a"));
        assert_eq!(believed.all().map(|(_, it)| &*it.code).collect::<Vec<_>>(), ["LUS_DAEMON_CAPS"]);
    }

    #[test]
    fn report_of_an_earlier_instance_or_a_former_owner_is_dropped() {
        let map = with_units(&map_of(&["b"]), 1);
        let map = crate::testing::registered(&map, "a", crate::testing::addr("a"));
        let (name, b) = (map.lu(&lu(1)).unwrap().name(), crate::testing::id("b"));
        let move_to = |map: &LusMap, to| {
            crate::testing::then(map, 0, |map, origin| crate::change::lu::move_to(map, origin, &name, to))
        };
        let a = crate::testing::id("a");
        let on_a = move_to(&map, &a);
        let back = move_to(&on_a, &b);
        let left = |map: &LusMap, epoch| {
            let reports = from_a(vec![report(Code::LuNotServed, 1, "x")]);
            reports.without_outdated(map, &[("a".to_owned(), epoch)].into()).all().count()
        };
        assert_eq!(left(&on_a, on_a.epoch()), 1);
        assert_eq!(left(&on_a, crate::Epoch(map.epoch().0 - 1)), 0, "an earlier instance");
        assert_eq!((left(&back, on_a.epoch()), left(&back, back.epoch())), (0, 1));
    }

    #[test]
    fn problem_that_several_daemons_report_counts_once_unless_it_is_their_own() {
        let host =
            |name: &str| HealthSubject::Host { initiator: name.to_owned(), target: None, key: String::new() };
        let troubles = vec![
            ReportedCheck::new(Code::TlsKeyMissing, &host("h1"), Timestamp(0), "x"),
            ReportedCheck::new(Code::TlsKeyMissing, &host("h2"), Timestamp(0), "x"),
            ReportedCheck::new(Code::DaemonLog, &HealthSubject::Daemon, Timestamp(0), "x"),
        ];
        let reports =
            ["a", "b", "c"].map(|id| (id.to_owned(), Report { troubles: troubles.clone(), more: 0 }));
        let mut checks = Vec::new();
        merge_reports(
            &mut checks,
            &map(),
            &DaemonReports { reports: reports.into(), ..DaemonReports::default() },
        );
        assert_eq!(Vec::from_iter(checks.iter().map(|it| it.detail.len())), [2, 3]);
        assert!(checks[0].detail[0].text.starts_with("(lus.a, lus.b, lus.c since "), "{}", checks[0]);
    }

    #[test]
    fn two_daemon_reports_about_the_same_lu_are_both_shown() {
        let reports = from_a(vec![report(Code::LuNotServed, 1, "x"), report(Code::LuQuarantined, 1, "y")]);
        let mut checks = Vec::new();
        merge_reports(&mut checks, &map(), &reports);
        assert_eq!(checks.len(), 2);
    }

    #[test]
    fn foreign_rbd_lock_that_is_both_inferred_and_reported_by_a_daemon_gets_one_health_line() {
        let mut checks = vec![inferred(Code::ForeignHolder, &[(1, "reworded")])];
        let reports = from_a([1, 2].map(|n| report(Code::ForeignHolder, n, "null:u1: locked")).into());
        merge_reports(&mut checks, &map(), &reports);
        assert_eq!(
            checks[0].lines(),
            ["reworded", "(lus.a since 1970-01-01T00:00:00.000000+0000) null:u1: locked"]
        );
    }

    #[test]
    fn reports_with_unknown_codes_are_shown_and_reports_about_removed_lus_are_dropped() {
        let newer = ReportedCheck { code: "LUS_NEW".into(), lu: None, ..report(Code::LuSilent, 1, "news") };
        let daemons = from_a(vec![newer, report(Code::LuSilent, 9, "hangs")]);
        let checks = assemble(&map(), &Observations { daemons, ..Observations::default() }, Timestamp(0));
        assert_eq!(checks.iter().map(|check| &*check.code).collect::<Vec<_>>(), ["LUS_NEW"]);
        assert_eq!((status(&checks), &*checks[0].summary), ("HEALTH_ERR", "1 found by a newer daemon"));
    }

    #[test]
    fn daemon_report_may_replace_an_lu_not_served_health_line_but_not_an_lu_migrating_line() {
        let replaced = |code| {
            let check = inferred(code, &[(1, "reworded")]);
            superseded_by(&map(), &check, &check.detail[0])
        };
        assert_eq!((replaced(Code::LuNotServed), replaced(Code::LuMigrating)), (Some(lu(1)), None));
    }

    #[test]
    fn health_report_is_matched_to_a_host_by_its_initiator_field_not_by_its_text() {
        let host = HealthSubject::Host { initiator: "iqn.a:web".into(), target: None, key: String::new() };
        let text = "reworded, and mentions iqn.a:db";
        let reports = from_a(vec![ReportedCheck::new(Code::HostRefused, &host, Timestamp(0), text)]);
        assert_eq!(reports.for_host("iqn.a:web").collect::<Vec<_>>(), [text]);
        assert_eq!(reports.for_host("iqn.a:db").count(), 0);
    }

    #[test]
    fn health_reports_of_version_0_2_are_matched_to_a_host_by_the_iqn_in_their_message() {
        let old = |code: &str, text: &str| {
            serde_json::from_value(serde_json::json!({"code": code, "text": text})).unwrap()
        };
        let refused = "iqn.a:web from 192.0.2.1 cannot log in to iqn.a:disks: no";
        let twice = "192.0.2.1 and 192.0.2.2 both log in as iqn.a:web, and end each other's sessions";
        let reports = from_a(vec![
            old("LUS_HOST_REFUSED", refused),
            old("LUS_HOST_TWICE", twice),
            old("LUS_POOL_FULL", refused),
        ]);
        assert_eq!(reports.for_host("iqn.a:web").collect::<Vec<_>>(), [refused, twice]);
        assert_eq!(reports.for_host("iqn.a:we").count(), 0);
    }

    #[test]
    fn unresponsive_daemons_and_clock_skew_raise_warnings() {
        let daemons = DaemonReports {
            silent: vec!["a".parse().unwrap()],
            unnamed: 1,
            clocks: [("c".to_owned(), 4), ("d".to_owned(), -300)].into(),
            ..DaemonReports::default()
        };
        let checks = assemble(&map(), &Observations { daemons, ..Observations::default() }, Timestamp(0));
        assert_eq!(
            checks.iter().map(ToString::to_string).collect::<Vec<_>>(),
            [
                "[WRN] LUS_DAEMON_SILENT: 2 daemons do not answer\n    lus.a does not answer\n    \
                 a daemon that is up in the map does not answer",
                "[WRN] LUS_DAEMON_CLOCK: 2 daemons have clock skew\n    \
                 the clock of lus.c is 4 s ahead of the manager's\n    the clock of lus.d is 300 s behind the manager's"
            ]
        );
    }
}
