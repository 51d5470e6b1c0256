//! Collects the inputs of the health checks for the map as a whole, such as a map that was replaced by an old copy. The
//! map itself cannot show these problems, so they are detected from the daemons and from the LU records (one RADOS
//! object per LU, which names its owner).

use std::time::Duration;

use lus_map::caps::{PoolAccess, PoolNamespace, auth_command, osd_allows};
use lus_map::health::{Detail, MissingCaps, Observations, Subject};
use lus_map::{Backend, Code, DaemonId, Epoch, HealthCheck, Iqn, Key, LusMap};
use lus_map_store::StoreError;
use lusd_ceph::Errno;

use crate::cli::error::Result;
use crate::cluster::session::Session;
use crate::cluster::{caps, mirror};

/// Each LU has a record, a RADOS object that names its owner. This caps how many records a health check reads for LUs
/// that are missing from the map.
const UNKNOWN_MAX: usize = 64;
/// Maximum number of daemons whose cephx caps are checked. In practice all daemons have the same caps.
const USERS_MAX: usize = 64;
/// Timeout for fetching the daemons' caps from the monitors. Skipping the check is safe, because daemons also report
/// missing caps.
const CAPS_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the health check that reports that the LUS map has disappeared from RADOS.
pub(crate) fn lost(error: &StoreError) -> HealthCheck {
    let code = Code::MapLost;
    HealthCheck {
        code: code.name().into(),
        severity: code.severity(),
        summary: code.summary(1),
        detail: vec![Detail::new(Subject::Cluster, error.to_string())],
    }
}

/// Collects the inputs of the health checks that concern the map as a whole, such as the daemons' epochs and caps. They
/// must be compared with a map that is read afterwards.
///
/// # Errors
/// The LU records cannot be read.
pub(crate) async fn observe(session: &Session, map: &LusMap) -> Result<Observations> {
    let records = session.records();
    let (
        seen,
        mirror::Findings { primary_twice, mirrored_clones, resyncs, unprotected, behind, unverified },
        silent_commands,
    ) = tokio::join!(
        observe_map(session, map),
        mirror::inspect(session, map),
        records.interrupted(map.lus())
    );
    Ok(Observations {
        primary_twice,
        mirrored_clones,
        resyncs,
        unprotected,
        behind,
        unverified,
        silent_commands: silent_commands.unwrap_or_default(),
        ..seen?
    })
}

/// Removes the observations that changes have explained. `map` must have been read after [`observe`] has returned.
pub(crate) async fn without_outdated(
    session: &Session,
    map: &LusMap,
    mut seen: Observations,
) -> Observations {
    let pools = pools_of(session, map);
    seen.missing_caps.retain(|it| map.daemon(&it.daemon).is_some() && pools.contains(&it.pool));
    seen.unknown_records.retain(|it| map.lu(&it.lu).is_none() && it.state.holder().is_some());
    // A record outlives its LU until the owner has released it. Only beside an empty map would that look like a loss.
    if !seen.unknown_records.is_empty() && map.lus().next().is_none() {
        let history = session.increments(Epoch(0), map.epoch()).await.unwrap_or_default();
        let changes = || history.iter().flat_map(|increment| &increment.changes);
        seen.unknown_records.retain(|record| changes().all(|change| change.key != Key::Lu(record.lu)));
    }
    seen
}

async fn observe_map(session: &Session, map: &LusMap) -> Result<Observations> {
    let mut seen = Observations::default();
    // Each daemon acknowledges the notify with the epoch of its own copy of the LUS map.
    let outcome = session.store().notify(map.epoch()).finished().await.ok();
    seen.newest_epoch = outcome.and_then(|outcome| outcome.acked.into_iter().max());
    let recorded = session.store().recorded_lus().await?;
    let unknown = recorded.into_iter().filter(|id| map.lu(id).is_none()).take(UNKNOWN_MAX);
    for id in unknown {
        seen.unknown_records.extend(session.record(&id).await?);
    }
    if let Ok(lacking) = tokio::time::timeout(CAPS_TIMEOUT, missing_caps(session, map)).await {
        seen.missing_caps = lacking?;
    }
    let targets: Vec<Iqn> = map.targets().map(|target| target.iqn.clone()).collect();
    if let Ok(logins) = session.login_store().read_with_sessions(&targets).await {
        seen.logins = logins;
    }
    Ok(seen)
}

/// The LUS pool and the image pools.
fn pools_of(session: &Session, map: &LusMap) -> Vec<PoolNamespace> {
    let mut places = vec![PoolNamespace::new(session.lus_pool(), "")];
    places.extend(map.lus().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some(PoolNamespace::new(image.pool(), image.namespace())),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    }));
    places.sort();
    places.dedup();
    places
}

/// Checks that the daemons' cephx caps cover the LUS pool and the image pools. A daemon keeps working for a while after
/// its caps were reduced, so it may not notice the problem yet.
async fn missing_caps(session: &Session, map: &LusMap) -> Result<Vec<MissingCaps>> {
    let places = pools_of(session, map);
    let mut ids: Vec<&DaemonId> = map.daemons().map(|daemon| &daemon.id).collect();
    ids.dedup();
    let mut found = Vec::new();
    for id in ids.into_iter().take(USERS_MAX) {
        let user = match caps::user(session, id).await {
            Ok(Some(user)) => user,
            Ok(None) => continue,
            // This command's Ceph user is not permitted to read cephx users, so rely on the daemons to report their
            // missing caps.
            Err(failure) if matches!(failure.errno, Errno::EACCES | Errno::EPERM) => return Ok(Vec::new()),
            Err(failure) => return Err(failure),
        };
        let osd = user.caps.get("osd").map_or("", String::as_str);
        let missing = places.iter().filter(|place| !osd_allows(osd, place, PoolAccess::Images));
        found.extend(missing.map(|pool| MissingCaps {
            daemon: id.clone(),
            pool: pool.clone(),
            remedy: auth_command(id, session.lus_pool(), &[]),
        }));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use lus_map::backup::{Backup, RestoreDestination};
    use lus_map::health::assemble;
    use lus_map::{Holder, LuRecord};

    use super::*;
    use crate::testing::{empty, lu_id, origin, with_daemon, with_lu};

    fn stale_map(map: &LusMap, newest_epoch: Option<Epoch>, unknown: &[LuRecord]) -> Option<HealthCheck> {
        let seen =
            Observations { newest_epoch, unknown_records: unknown.to_vec(), ..Observations::default() };
        assemble(map, &seen, origin().when).into_iter().find(|check| check.code == Code::MapLost.name())
    }

    #[test]
    fn map_is_reported_lost_if_a_daemon_saw_a_newer_epoch_or_an_empty_map_has_a_served_lu_record() {
        let record = |up_from| {
            let holder = Holder {
                daemon: "a".parse().unwrap(),
                up_from: Epoch(up_from),
                addr: "192.0.2.1:0/1".parse().unwrap(),
            };
            LuRecord::new(lu_id(7)).claim(&holder).unwrap()
        };
        let bare = with_daemon(&empty(), "a", 1);
        let map = with_lu(&bare, 1);
        assert_eq!(stale_map(&map, Some(map.epoch()), &[]), None);
        assert_eq!(stale_map(&map, None, &[record(2)]), None, "the LU's removal may be in progress");
        let text_of = |check: Option<HealthCheck>| check.unwrap().to_string();
        assert!(
            text_of(stale_map(&map, Some(Epoch(90)), &[]))
                .contains("a daemon has seen epoch 90, but the map is at epoch 3")
        );
        assert!(text_of(stale_map(&map, None, &[record(90)])).contains("lus map restore"));
        assert!(
            text_of(stale_map(&bare, None, &[record(2)])).contains("is not in the map"),
            "an empty map beside a unit that was served"
        );
        let there = RestoreDestination { fsid: bare.fsid(), map: Some(&map), epoch: map.epoch() };
        let restored = Backup::new(bare.clone(), 0).restored(&there, &origin()).unwrap().0;
        assert_eq!(stale_map(&restored, None, &[record(2)]), None, "the restore has dropped the unit");
    }
}
