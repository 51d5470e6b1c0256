//! Reports, on the leader, that the LUS pool is less available than a pool of disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lus_map::failure_domains::{CrushMap, Replication, describe};
use lus_map::{Backend, Code, HealthSubject, LusMap};
use lusd_ceph::Cluster;
use lusd_common::health::HealthChecks;
use serde_json::json;
use tokio::sync::watch;
use tracing::debug;

use super::register::Identity;

/// The time between two comparisons. Each costs one monitor command for each pool, and one more if their settings differ.
const INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the future is dropped.
pub(crate) async fn monitor(
    me: Identity,
    control: Cluster,
    maps: watch::Receiver<Arc<LusMap>>,
    health_checks: Arc<HealthChecks>,
) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let map = maps.borrow().clone();
        let leads = map.leader().is_some_and(|leader| leader.daemon == me.id);
        // Without an answer from the monitors, the last result stays.
        if let Some(problems) = if leads { compare(&control, &me.pool, &map).await } else { Some(Vec::new()) }
        {
            health_checks.replace(Code::MapPlacement, problems);
        }
    }
}

async fn compare(control: &Cluster, lus_pool: &str, map: &LusMap) -> Option<Vec<(HealthSubject, String)>> {
    let pools: BTreeSet<&str> = map
        .lus()
        .filter_map(|lu| if let Backend::Rbd { image, .. } = &lu.backend { Some(image.pool()) } else { None })
        .collect();
    let (own, mut different) = (replication(control, lus_pool).await?, Vec::new());
    for pool in pools {
        // Other checks report a pool that is gone.
        different.extend(
            replication(control, pool).await.filter(|other| *other != own).map(|other| (pool, other)),
        );
    }
    if different.is_empty() {
        return Some(Vec::new());
    }
    let reply = ask(control, json!({"prefix": "osd crush dump", "format": "json"})).await?;
    let crush: CrushMap =
        serde_json::from_slice(&reply).inspect_err(|error| debug!(%error, "osd crush dump")).ok()?;
    let problem = |(pool, images): &(&str, Replication)| {
        let text = describe(&crush.weak_domain(&own, images)?, (lus_pool, &own), (pool, images));
        Some((HealthSubject::Named(format!("pool {pool}")), text))
    };
    Some(different.iter().filter_map(problem).collect())
}

async fn replication(control: &Cluster, pool: &str) -> Option<Replication> {
    let reply =
        ask(control, json!({"prefix": "osd pool get", "pool": pool, "var": "all", "format": "json"})).await?;
    serde_json::from_slice(&reply).inspect_err(|error| debug!(%error, pool, "osd pool get")).ok()
}

async fn ask(control: &Cluster, command: serde_json::Value) -> Option<Vec<u8>> {
    let reply = control.mon_command(command.to_string()).await;
    reply
        .map(|(output, _)| output)
        .inspect_err(|error| debug!(%error, "cannot compare the placement of the pools"))
        .ok()
}
