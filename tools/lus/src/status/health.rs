//! `lus health [detail]`: reports health checks in the format of `ceph health`.
//!
//! This module queries the images, their locks and the daemons. [`assemble()`] turns the results into health checks.

mod mute;

use std::fmt::Write;
use std::sync::Arc;

use clap::Args;
use clap::builder::PossibleValuesParser;
use lus_map::health::{
    Detail, ForeignLock, LuStatus, Observations, REOPEN_TIME, Startup, assemble, status, unserved,
};
use lus_map::operation::Operation;
use lus_map::{Code, HealthCheck, Lu, LusMap, Timestamp};
use lus_map_store::StoreError;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use self::mute::MuteCommand;
pub(crate) use self::mute::Mutes;
use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::daemon_reports;
use crate::cluster::facts::Facts;
use crate::cluster::session::{LoadedMap, Session};
use crate::cluster::state::State;
use crate::cluster::survey::Survey;
use crate::config::map::lost;

const EXAMPLES: &str = "\
Examples:
    lus health
    lus health detail
    lus health detail -f json-pretty

";

/// Builds the long help: the examples, then every health check with its cause and remedy.
fn after_help() -> String {
    let mut text = format!("{EXAMPLES}Health checks, with cause and remedy:\n");
    for code in Code::ALL {
        let _ =
            write!(text, "\n    {}\n        {}.\n        {}.\n", code.name(), code.cause(), code.remedy());
    }
    text + "\nTransient conditions, such as a failover, are reported while they last."
}

/// Arguments of `lus health`.
#[derive(Debug, Args)]
#[command(after_long_help = after_help())]
pub(crate) struct HealthArgs {
    /// List the affected daemons and logical units
    #[arg(value_name = "detail", value_parser = PossibleValuesParser::new(["detail"]))]
    detail: Option<String>,
    #[command(subcommand)]
    verb: Option<MuteCommand>,
}

impl HealthArgs {
    /// Prints the health status, or runs `mute` or `unmute`.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        if let Some(verb) = &self.verb {
            return verb.run(session).await;
        }
        let checks = collect(session).await?.checks;
        let (mutes, detail) = (Mutes::load_active(session, &checks).await, self.detail.is_some());
        Ok(Reply::data(plain(&checks, &mutes, detail), json(&checks, &mutes, detail)))
    }
}

/// The cluster's health, and the state that it was computed from.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The LUS map, or `None` if it has not been created yet or has disappeared from RADOS.
    pub(crate) map: Option<Arc<LusMap>>,
    /// The status of each LU, in the order in which `map` lists the LUs.
    pub(crate) facts: Vec<Facts>,
    /// All raised health checks, including muted ones.
    pub(crate) checks: Vec<HealthCheck>,
}

/// Queries the cluster and computes its health.
///
/// # Errors
/// The map or the LU records cannot be read.
pub(crate) async fn collect(session: &Session) -> Result<Health> {
    Ok(match session.find_map().await? {
        LoadedMap::Map(map) => {
            let (survey, seen) =
                tokio::join!(Survey::begin(session, &map, None), lost::observe(session, &map));
            let mut survey = survey?;
            survey.settle(session).await?;
            await_reopening(session, &mut survey).await?;
            let facts = Vec::from_iter(survey.lus().map(|(_, facts)| facts));
            let Survey { map, reports: daemons, .. } = survey;
            let seen = lost::without_outdated(session, &map, seen?).await;
            let checks = checks(&map, &facts, Observations { daemons, ..seen }, session.now());
            Health { map: Some(map), facts, checks }
        }
        // If the pool has lost all its objects, only the daemons know that it had a map.
        LoadedMap::NotCreated => {
            let has_existed = daemon_reports::newest_epoch_of_pool(session).await.is_some();
            // The first daemon may have created the map meanwhile.
            let is_lost = has_existed && !matches!(session.find_map().await?, LoadedMap::Map(_));
            let checks = Vec::from_iter(is_lost.then(|| lost::lost(&StoreError::Lost { records: 0 })));
            Health { checks, ..Health::default() }
        }
        LoadedMap::Lost(error) => Health { checks: vec![lost::lost(&error)], ..Health::default() },
    })
}

/// Gives the LUs that are unserved for no known reason a moment. An owner that reopens an image, as after a rollback,
/// has no grace period, because the placement stays the same.
async fn await_reopening(session: &Session, survey: &mut Survey) -> Result<()> {
    let deadline = Instant::now() + REOPEN_TIME;
    loop {
        let unexplained = survey.lus().filter(|(lu, facts)| {
            facts.foreign().is_none() && facts.size.is_some() && survey.reports.for_lu(lu.id).next().is_none()
        });
        let lines =
            unserved(&survey.map, unexplained.map(|(lu, facts)| (lu.id, facts.record)), session.now());
        let ids = Vec::from_iter(lines.iter().filter_map(Detail::inferred_lu));
        if ids.is_empty() || Instant::now() >= deadline {
            return Ok(());
        }
        sleep(REOPEN_TIME / 10).await;
        survey.inspect(session, &ids, false).await?;
        survey.settle(session).await?;
    }
}

/// Formats the status line, such as `HEALTH_WARN 1 daemon is down; ...`. With `detail`, adds each check and one line
/// per affected object.
fn plain(checks: &[HealthCheck], mutes: &Mutes, detail: bool) -> String {
    let unmuted = mutes.unmuted(checks);
    let summaries: Vec<String> =
        unmuted.iter().map(|check| check.summary.clone()).chain(mutes.summary()).collect();
    let mut text = format!("{} {}", status(&unmuted), summaries.join("; ")).trim_end().to_owned() + "\n";
    if detail {
        text.extend(checks.iter().map(|check| format!("{}{check}\n", mutes.mark(check))));
    }
    text
}

/// Formats the checks like `ceph health -f json`. Mute fields appear only if a check is muted.
pub(crate) fn json(checks: &[HealthCheck], mutes: &Mutes, detail: bool) -> Value {
    let all: Map<String, Value> = checks
        .iter()
        .map(|check| {
            let summary = json!({"message": check.summary, "count": check.detail.len()});
            let mut json = json!({"severity": check.severity, "summary": summary});
            if detail {
                json["detail"] = check.detail.iter().map(|line| json!({"message": line})).collect();
            }
            if mutes.of(check).is_some() {
                json["muted"] = true.into();
            }
            (check.code.to_string(), json)
        })
        .collect();
    let mut json = json!({"status": status(&mutes.unmuted(checks)), "checks": all});
    if mutes.summary().is_some() {
        json["mutes"] = mutes.json();
    }
    json
}

/// Computes the raised health checks from the map, the per-LU status `facts` and the cluster-wide observations `seen`.
/// `facts` must have one entry per LU of `map`, in map order.
pub(crate) fn checks(map: &LusMap, facts: &[Facts], seen: Observations, now: Timestamp) -> Vec<HealthCheck> {
    let units = || map.lus().zip(facts).filter(|(_, facts)| !facts.is_changing);
    let unserved = unserved(map, units().map(|(lu, facts)| (lu.id, facts.record.clone())), now);
    let lus = units().map(|(lu, facts)| lu_status(lu, facts)).collect();
    assemble(map, &Observations { unserved, lus, ..seen }, now)
}

fn lu_status(lu: &Lu, facts: &Facts) -> LuStatus {
    // The image goes before the LU does. An interrupted removal has its own health check.
    let is_being_removed = lu.operations.iter().any(|it| it.operation == Operation::Remove.name());
    let startup = match facts.state {
        State::Opening => Startup::Opening,
        State::New | State::Released | State::Lost | State::Takeover => {
            Startup::Unclaimed(facts.state.to_string())
        }
        State::Serving
        | State::Suspended
        | State::Missing
        | State::Stalled
        | State::Silent
        | State::Moving
        | State::Down
        | State::Unplaced
        | State::Trashed => Startup::Inactive,
    };
    LuStatus {
        id: lu.id,
        startup,
        is_readable: facts.size.is_some() || is_being_removed,
        is_non_primary: facts.copy,
        foreign_lock: facts
            .foreign()
            .map(|lock| ForeignLock { client: lock.client.clone(), description: lock.to_string() }),
        unresponsive_pool: facts.unresponsive_pool.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lus_map::backup::{Backup, RestoreDestination};
    use lus_map::health::{DaemonReports, SERVE_GRACE};
    use lus_map::{DaemonId, Flag, Holder, LuRecord, change};
    use uuid::Uuid;

    use super::*;
    use crate::cluster::state::Lock;
    use crate::testing::{FSID, empty, facts, led, lu_id, origin, then, with_daemon, with_lu};

    fn later() -> Timestamp {
        Timestamp(origin().when.0 + 3_600_000_000)
    }

    /// Returns the observed state of test LU `n` when it is being served and its record names daemon `a` as the holder.
    fn served(map: &LusMap, n: u128) -> Facts {
        let daemon: DaemonId = "a".parse().unwrap();
        let up_from = map.daemon(&daemon).unwrap().up_from;
        let holder = Holder { daemon, up_from, addr: "192.0.2.1:0/1".parse().unwrap() };
        let record = LuRecord::new(lu_id(n)).claim(&holder).unwrap();
        Facts { record: Some(record), ..facts(State::Serving) }
    }

    fn codes(checks: &[HealthCheck]) -> Vec<String> {
        checks.iter().map(|check| check.code.to_string()).collect()
    }

    #[test]
    fn healthy_cluster_prints_health_ok() {
        let map = with_lu(&led(&with_daemon(&empty(), "a", 1), "a"), 1);
        let found = checks(&map, &[served(&map, 1)], Observations::default(), later());
        assert_eq!(found, []);
        assert_eq!(plain(&found, &Mutes::default(), true), "HEALTH_OK\n");
        assert_eq!(
            json(&found, &Mutes::default(), true).to_string(),
            r#"{"status":"HEALTH_OK","checks":{}}"#
        );
    }

    #[test]
    fn health_output_lists_each_problem_with_its_severity_and_details_in_text_and_json() {
        let mut map = led(&with_daemon(&empty(), "a", 1), "a");
        map = then(&map, |map, origin| change::flags::set(map, origin, Flag::NoMove));
        for n in 1..=4 {
            map = with_lu(&map, n);
        }
        let foreign = Lock {
            client: "client.9".into(),
            addr: "192.0.2.9:0/9".parse().ok(),
            daemon: None,
            command: false,
        };
        let serving = served(&map, 4).record.unwrap();
        let released = serving.release(serving.state.holder().unwrap()).unwrap();
        let units = [
            served(&map, 1),
            Facts { state: State::Opening, ..served(&map, 2) },
            Facts { locks: vec![foreign], ..facts(State::New) },
            Facts { size: None, record: Some(released), ..facts(State::Released) },
        ];
        let daemons = DaemonReports { silent: vec!["a".parse().unwrap()], ..DaemonReports::default() };
        let found = checks(&map, &units, Observations { daemons, ..Observations::default() }, later());
        assert_eq!(
            plain(&found, &Mutes::default(), true),
            "HEALTH_ERR nomove flag(s) set; 1 logical unit is not served by its owner; 1 logical unit is locked by a non-LUS \
             client; 1 logical unit is not served yet; 1 logical unit without a readable image; 1 daemon does \
             not answer\n\
             [WRN] LUS_FLAG_SET: nomove flag(s) set\n    \
             nomove: logical units and portals are not moved automatically: no failback, no balancing; failover, \
             drains and manual moves still work; to clear the flag, run: lus unset nomove\n\
             [ERR] LUS_LU_NOT_SERVED: 1 logical unit is not served by its owner\n    \
             rbd/4 is placed on lus.a, but no daemon has held it since it was released\n\
             [ERR] LUS_FOREIGN_HOLDER: 1 logical unit is locked by a non-LUS client\n    \
             rbd/3 is locked by FOREIGN client client.9 (192.0.2.9:0/9); let that client close the image; if it was \
             killed in a flatten, lus lu flatten completes that after the takeover; to take it over: lus lu takeover rbd/3\n\
             [WRN] LUS_LU_STARTING: 1 logical unit is not served yet\n    \
             rbd/2 is opening\n\
             [WRN] LUS_IMAGE_MISSING: 1 logical unit without a readable image\n    \
             rbd/4: its image cannot be read\n\
             [WRN] LUS_DAEMON_SILENT: 1 daemon does not answer\n    \
             lus.a does not answer\n"
        );
        assert_eq!(plain(&found, &Mutes::default(), false).lines().count(), 1);
        let short = json(&found, &Mutes::default(), false);
        assert_eq!(short["status"], "HEALTH_ERR");
        assert_eq!(
            short["checks"]["LUS_LU_STARTING"],
            json!({"severity": "HEALTH_WARN", "summary": {"message": "1 logical unit is not served yet", "count": 1}})
        );
        assert_eq!(
            json(&found, &Mutes::default(), true)["checks"]["LUS_LU_STARTING"]["detail"],
            json!([{"message": "rbd/2 is opening"}])
        );
    }

    #[test]
    fn health_suggests_promotion_not_takeover_for_a_locked_non_primary_mirror_image() {
        let map = with_lu(&led(&with_daemon(&empty(), "a", 1), "a"), 1);
        let mirror = Lock {
            client: "client.9".into(),
            addr: "192.0.2.9:0/9".parse().ok(),
            daemon: None,
            command: false,
        };
        let of = |copy| Facts { locks: vec![mirror.clone()], copy, ..facts(State::Opening) };
        let found = |copy| checks(&map, &[of(copy)], Observations::default(), later());
        assert_eq!(codes(&found(false)), ["LUS_FOREIGN_HOLDER"]);
        assert_eq!(codes(&found(true)), ["LUS_IMAGE_CHANGED"]);
        assert!(found(true)[0].to_string().ends_with("lus map promote rbd/1"), "{:?}", found(true));
    }

    #[test]
    fn health_reports_a_new_unserved_lu_as_starting_and_after_a_grace_period_as_not_served() {
        let map = with_lu(&led(&with_daemon(&empty(), "a", 1), "a"), 1);
        let at = |after: Duration| Timestamp(origin().when.0 + u64::try_from(after.as_micros()).unwrap());
        for state in [State::New, State::Released, State::Lost, State::Takeover] {
            let found = |after| codes(&checks(&map, &[facts(state)], Observations::default(), at(after)));
            assert_eq!(found(Duration::from_secs(1)), ["LUS_LU_STARTING"], "{state}");
            assert_eq!(found(SERVE_GRACE), ["LUS_LU_NOT_SERVED"], "{state}");
        }
        assert!(checks(&map, &[served(&map, 1)], Observations::default(), at(Duration::ZERO)).is_empty());
    }

    #[test]
    fn unresponsive_pool_is_not_reported_as_a_missing_image() {
        let map = with_lu(&led(&with_daemon(&empty(), "a", 1), "a"), 1);
        let stalled = Facts {
            size: None,
            unresponsive_pool: Some("rbd".into()),
            state: State::Stalled,
            ..served(&map, 1)
        };
        let found = checks(&map, &[stalled], Observations::default(), later());
        assert_eq!(codes(&found), ["LUS_LU_SILENT"]);
        assert_eq!(found[0].lines(), ["rbd/1: pool 'rbd' does not answer for its image"]);
    }

    #[test]
    fn health_reports_map_disabled_instead_of_missing_images_after_a_restore_on_another_cluster() {
        let map = with_lu(&empty(), 1);
        let there = |fsid| RestoreDestination { fsid, map: None, epoch: map.epoch() };
        let restored =
            |fsid| Backup::new(map.clone(), 0).restored(&there(fsid), &origin()).expect("a sound backup").0;
        let missing = Facts { size: None, ..facts(State::Unplaced) };
        let found =
            |map| codes(&checks(&map, std::slice::from_ref(&missing), Observations::default(), later()));
        assert_eq!(found(restored(FSID)), ["LUS_LU_NO_OWNER", "LUS_IMAGE_MISSING"]);
        assert_eq!(found(restored(Uuid::from_u128(2))), ["LUS_MAP_DISABLED", "LUS_LU_NO_OWNER"]);
    }
}
