//! Tests the capabilities that this daemon needs only in a failover: to use the pools of other daemons' LUs, and to fence.
//!
//! A running client keeps the capabilities that it had when it connected, so the monitors' database cannot tell.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Backend, Code, DaemonId, HealthSubject, Lu, LuId, LusMap, command};
use lusd_ceph::{Cluster, ReadOp};
use lusd_common::health::HealthChecks;
use tokio::sync::watch;

use super::register::{Identity, check_fencing_caps};
use crate::rados::images::pool_of;

/// The time between two rounds. Each round tests one LU of each pool and namespace.
const INTERVAL: Duration = Duration::from_secs(30);
/// Fencing is tested only once in this many rounds, because each test appears in the monitors' audit log.
const FENCE_ROUNDS: usize = 120;

/// Runs until the future is dropped. A pool that hangs delays the round, so at most one probe is in flight.
pub(crate) async fn monitor(
    me: Identity,
    control: Cluster,
    maps: watch::Receiver<Arc<LusMap>>,
    health_checks: Arc<HealthChecks>,
) {
    let (mut denied, mut cannot_fence) = (Vec::new(), false);
    let remedy = format!("restart the daemon after running: {}", command!("lus daemon auth {}", me.id));
    for round in 0..usize::MAX {
        tokio::time::sleep(INTERVAL).await;
        let (map, mut problems) = (maps.borrow().clone(), Vec::new());
        for lu in sample(&map, &me.id, &std::mem::take(&mut denied), round) {
            if read_pools(&control, lu).await.is_err_and(|error| error.is_permission_denied()) {
                denied.push(lu.id);
                problems.push((
                    HealthSubject::Lu(lu.id),
                    format!("the daemon's caps do not let it take this disk over; {remedy}"),
                ));
            }
        }
        if cannot_fence || round % FENCE_ROUNDS == 1 {
            cannot_fence = check_fencing_caps(&control, &me).await.is_err();
        }
        if cannot_fence {
            problems
                .push((HealthSubject::Daemon, format!("the daemon's caps do not let it fence; {remedy}")));
        }
        health_checks.replace(Code::NoFailover, problems);
    }
}

/// Picks one of the other daemons' LUs from each pool and namespace: the one that was denied, or else each in turn.
fn sample<'a>(map: &'a LusMap, me: &DaemonId, denied: &[LuId], round: usize) -> Vec<&'a Lu> {
    let mut pools: BTreeMap<_, Vec<&Lu>> = BTreeMap::new();
    for lu in map.lus().filter(|lu| !lu.released && map.placement(&lu.id).is_some_and(|at| at.owner != *me)) {
        if let Backend::Rbd { image, .. } = &lu.backend {
            pools.entry((image.pool(), image.namespace())).or_default().push(lu);
        }
    }
    let pick =
        |lus: Vec<&'a Lu>| *lus.iter().find(|lu| denied.contains(&lu.id)).unwrap_or(&lus[round % lus.len()]);
    pools.into_values().map(pick).collect()
}

/// Reads from each pool that the LU's image and its parents use. A write would block in a full pool.
async fn read_pools(client: &Cluster, lu: &Lu) -> lusd_ceph::Result<()> {
    let Backend::Rbd { image, image_id } = &lu.backend else { return Ok(()) };
    for used in pool_of(client, lu, image).await?.image_chain(image_id, &[]).await?.pools {
        let pool = client.pool_by_id(used.id, Some(&used.namespace)).await?;
        match pool.read("lus_no_such_object", ReadOp::new().stat()).await {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
