//! Inspects mirrored LUs for `lus health`: finds images that are primary at two sites, and mirrored clones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::{Backend, Lu, LuId, LusMap};
use lusd_ceph::{Cluster, Features};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::image;
use crate::cluster::session::Session;

/// Timeout for checking one pool. Other health checks report unresponsive pools.
const POOL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the LUs that are primary at two sites, and those that are mirrored clones. Pools that cannot be queried are
/// skipped.
pub(crate) async fn inspect(session: &Session, map: &LusMap) -> (Vec<LuId>, Vec<LuId>) {
    let mut pools: BTreeMap<(&str, &str), Vec<Lu>> = BTreeMap::new();
    for lu in map.lus() {
        if let Backend::Rbd { image, .. } = &lu.backend {
            pools.entry((image.pool(), image.namespace())).or_default().push(lu.clone());
        }
    }
    let mut tasks = JoinSet::new();
    for units in pools.into_values() {
        let cluster = session.cluster.clone();
        tasks.spawn(async move {
            tokio::join!(primary_twice(&cluster, &units), mirrored_clones(&cluster, &units))
        });
    }
    let (twice, clones): (Vec<_>, Vec<_>) = tasks.join_all().await.into_iter().unzip();
    let all = |pools: Vec<Option<Vec<LuId>>>| pools.into_iter().flatten().flatten().collect();
    (all(twice), all(clones))
}

/// Returns the LUs in `units` that are mirrored clones. The LUs must share one pool. Such clones are at risk, because
/// rbd-mirror may send only the newly written bytes of an object that was copied up from the parent (Ceph tracker
/// 61891).
async fn mirrored_clones(cluster: &Cluster, units: &[Lu]) -> Option<Vec<LuId>> {
    let Backend::Rbd { image, .. } = &units.first()?.backend else { return None };
    let id_of = |lu: &Lu| match &lu.backend {
        Backend::Rbd { image_id, .. } => Some(image_id.clone()),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    };
    let until = Instant::now() + POOL_TIMEOUT;
    let pool = timeout_at(until, image::pool_of(cluster, &units[0], image)).await.ok()?.ok()?;
    let ids: Vec<String> = units.iter().filter_map(id_of).collect();
    let mirrored: BTreeSet<String> =
        timeout_at(until, pool.mirrored_images(&ids)).await.ok()?.ok()?.into_iter().collect();
    let mut found = Vec::new();
    for (lu, id) in units.iter().filter_map(|lu| Some((lu, id_of(lu).filter(|id| mirrored.contains(id))?))) {
        let Ok(header) = timeout_at(until, pool.image_header(&id, &[])).await else { break };
        if header.is_ok_and(|header| {
            header.head_parent().is_some() && !header.features.contains(Features::NON_PRIMARY)
        }) {
            found.push(lu.id);
        }
    }
    Some(found)
}

/// Returns the LUs in `units` whose image is also primary at another site. The LUs must share
/// one pool. The result may be incomplete after a timeout.
async fn primary_twice(cluster: &Cluster, units: &[Lu]) -> Option<Vec<LuId>> {
    let lu = units.first()?;
    let Backend::Rbd { image, .. } = &lu.backend else { return None };
    let until = Instant::now() + POOL_TIMEOUT;
    let pool = timeout_at(until, image::pool_of(cluster, lu, image)).await.ok()?.ok()?;
    let elsewhere = timeout_at(until, pool.images_primary_elsewhere()).await.ok()?.ok()?;
    let mut found = Vec::new();
    for lu in units {
        if let Backend::Rbd { image_id, .. } = &lu.backend
            && elsewhere.contains(image_id)
            && let Ok(Ok(false)) = timeout_at(until, image::is_non_primary(&pool, image_id)).await
        {
            found.push(lu.id);
        }
    }
    Some(found)
}
