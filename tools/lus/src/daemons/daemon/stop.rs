//! `lus daemon ok-to-stop`: a check for scripts, like `ceph osd ok-to-stop`. The rules are in `lus_map::ok_to_stop`.

use lus_map::ok_to_stop::{Obstacle, hosts_losing_all_paths, obstacles};
use lus_map::{DaemonId, Iqn, LusMap, Refusal};
use lusd_ceph::Errno;
use serde_json::json;

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count};
use crate::cluster::daemon_reports;
use crate::cluster::daemons::unopenable;
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus daemon ok-to-stop a && systemctl stop ceph-lus@a
    until lus daemon ok-to-stop a; do sleep 5; done

Exits with 0 if the remaining daemons can take over the logical units: they must be able to open the images, and hosts must be able to reach them. Otherwise exits with 16 (EBUSY) and prints the \
reason to stderr. The check also fails if a host would lose its last path, or while I/O hangs in Ceph. A floating portal that can move counts as a \
remaining path. With --yes-i-really-mean-it, those two are only reported, and such a host waits until its daemon is back.";

/// What a stop costs while Ceph does not complete a disk's I/O.
const COST_IN_A_STALL: &str = "a stop now can delay the handover by lus_drain_timeout, and a rolling restart costs each host about \
    three connections. A waiting command can fail at the fifth lost connection in Windows and FreeBSD, at the sixth in \
    Linux without 60-lus.rules, and at the eighth in QEMU. If you can, repair Ceph first";

/// Runs `lus daemon ok-to-stop` for the daemons `ids`. The result depends on the map, on which daemons respond, and on
/// where hosts are logged in. With `may_stall`, hosts that would wait are no reason to refuse.
pub(crate) async fn run(session: &Session, ids: &[DaemonId], may_stall: bool) -> Result<Reply> {
    let map = session.map().await?;
    if let Some(unknown) = ids.iter().find(|id| map.daemon(id).is_none()) {
        return Err(Refusal::NoSuchDaemon(unknown.clone()).into());
    }
    let targets: Vec<Iqn> = map.targets().map(|target| target.iqn.clone()).collect();
    let (silent, reports) =
        tokio::join!(session.unresponsive_daemons(&map), daemon_reports::fetch(session, &map));
    let silent = silent?;
    let stalled =
        Vec::from_iter(map.lus().filter(|lu| reports.is_stalled(lu.id)).map(|lu| lu.name().to_string()));
    let waiting = hosts_losing_all_paths(&map, &session.logins_and_sessions(&targets).await?, ids, &silent);
    let mut found = obstacles(&map, ids, &silent, session.now());
    if found.is_empty() {
        found.extend(unopenable(session, ids).await?);
    }
    Ok(reply(&map, ids, &found, &waiting, &stalled, may_stall))
}

fn reply(
    map: &LusMap,
    ids: &[DaemonId],
    obstacles: &[Obstacle],
    waiting: &[String],
    stalled: &[String],
    may_stall: bool,
) -> Reply {
    let stalls = [
        (!waiting.is_empty())
            .then(|| format!("hosts with no other known path, whose I/O will stall: {}", waiting.join(", "))),
        (!stalled.is_empty())
            .then(|| format!("I/O hangs on {}: {COST_IN_A_STALL}", count(stalled.len(), "logical unit"))),
    ];
    let (notes, refused): (Vec<_>, Vec<_>) = stalls.into_iter().flatten().partition(|_| may_stall);
    let advice = match obstacles {
        [] => "; to let those hosts wait, pass --yes-i-really-mean-it",
        _ => "",
    };
    let reasons: Vec<String> = obstacles.iter().map(ToString::to_string).chain(refused).collect();
    let units = map.placements().filter(|placement| ids.contains(&placement.owner)).count();
    let json = json!({
        "ok_to_stop": reasons.is_empty(),
        "daemons": ids,
        "lus": units,
        "reasons": reasons,
        "hosts_that_wait": waiting,
        "stalled_lus": stalled,
    });
    let names: Vec<String> = ids.iter().map(|id| format!("lus.{id}")).collect();
    let reply = notes.into_iter().fold(Reply::data("", json), Reply::note);
    match reasons.is_empty() {
        true if units == 0 => reply.note(format!("ok to stop {}", names.join(", "))),
        true => {
            let taken = count(units, "logical unit");
            reply.note(format!("ok to stop {}: other daemons will take over {taken}", names.join(", ")))
        }
        false => {
            let why = format!("not ok to stop {}: {}{advice}", names.join(", "), reasons.join("; "));
            reply.with_failure(Failure::new(Errno::EBUSY, why))
        }
    }
}

#[cfg(test)]
mod tests {
    use lus_map::Timestamp;
    use lus_map::ok_to_stop::UnresponsiveDaemons;

    use super::*;
    use crate::testing::{empty, led, origin, with_daemon, with_lu};

    #[test]
    fn ok_to_stop_fails_with_ebusy_and_reasons_unless_another_daemon_is_up_and_answers() {
        let later = Timestamp(origin().when.0 + 3_600_000_000);
        let reply =
            |map: &LusMap, ids: &[DaemonId], silent: &UnresponsiveDaemons, waiting: &[String], now| {
                reply(map, ids, &obstacles(map, ids, silent, now), waiting, &[], true)
            };
        let map = with_lu(&led(&with_daemon(&empty(), "a", 1), "a"), 1);
        let a: DaemonId = "a".parse().unwrap();
        let all_responsive = UnresponsiveDaemons::default();
        let answer =
            reply(&map, std::slice::from_ref(&a), &all_responsive, &["iqn.x:host".to_owned()], later);
        assert_eq!(answer.plain(), "");
        assert_eq!(
            *answer.json(),
            json!({"ok_to_stop": false, "daemons": ["a"], "lus": 1, "reasons": ["no other daemon is up and in"],
                "hosts_that_wait": ["iqn.x:host"], "stalled_lus": []})
        );
        let failure = answer.into_result().unwrap_err();
        assert_eq!(failure.to_string(), "Error EBUSY: not ok to stop lus.a: no other daemon is up and in");
        assert_eq!(failure.exit_code(), 16);
        let map = with_daemon(&map, "b", 2);
        let answer = reply(&map, std::slice::from_ref(&a), &all_responsive, &[], later);
        assert_eq!(answer.json()["ok_to_stop"], true);
        assert_eq!(answer.into_result(), Ok(()));
        let some = ["x".to_owned()];
        for (waiting, stalled) in [(&some[..], &[][..]), (&[], &some)] {
            let code = |may_stall| {
                let answer = super::reply(&map, std::slice::from_ref(&a), &[], waiting, stalled, may_stall);
                assert_eq!(answer.json()["ok_to_stop"], may_stall);
                answer.into_result().map_err(|failure| failure.exit_code())
            };
            assert_eq!([false, true].map(code), [Err(16), Ok(())]);
        }
        let dead = UnresponsiveDaemons { named: ["b".parse().unwrap()].into(), unnamed: 0 };
        let answer = reply(&map, &[a], &dead, &[], later);
        assert!(answer.into_result().unwrap_err().message.ends_with("up and in; lus.b does not answer"));
    }
}
