//! Tells I/O that hangs in librbd from I/O that waits for Ceph.
//!
//! An OSD answers a client's requests for one object in order. So if it answers a probe through the LU's own client, no
//! earlier request for that object is waiting in Ceph. This module probes each object that the overdue I/O can touch.
//!
//! The result is only reported. librbd also waits for other clients, which no probe shows, and a recovery would have to
//! fence the client that the daemon's other LUs share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::{Backend, Code, HealthSubject, Lu, LuId};
use lusd_block::shard::in_flight::InFlight;
use lusd_ceph::{Cluster, Features, Image, ImageHeader, Layout, Pool};
use lusd_scsi::Range;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::images::pool_of;
use crate::owner::Shared;

/// The time between two rounds of probes. I/O is hung if it outlasts two rounds in which Ceph has answered.
const INTERVAL: Duration = Duration::from_secs(5);
/// Ceph counts as slow if a round for one LU takes longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The age from which an operation is overdue. It exceeds the 30 s for which a snapshot may wait for another client.
const OVERDUE: Duration = Duration::from_secs(35);
/// The most data objects that are probed for one image. I/O that touches more gets no diagnosis.
const OBJECTS_MAX: usize = 1024;

/// Runs until the future is dropped.
pub(crate) async fn monitor(shared: Arc<Shared>) {
    // The LUs for which Ceph has answered in the last round, each with the start of its oldest operation.
    let mut answered: BTreeMap<LuId, Instant> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let earlier = std::mem::replace(&mut answered, probe_overdue(&shared).await);
        let health_checks = &shared.service.health_checks;
        let hung = Vec::from_iter(
            answered.iter().filter(|(id, since)| earlier.get(id) == Some(since)).map(|it| *it.0),
        );
        health_checks
            .clear_except(Code::LuHung, |about| hung.iter().any(|id| *about == HealthSubject::Lu(*id)));
        for id in hung {
            let text = format!(
                "an I/O operation does not return from librbd, although Ceph answers for its objects; restart lus.{}",
                shared.me.id
            );
            if health_checks.raise(Code::LuHung, HealthSubject::Lu(id), &text) {
                error!(lu = %shared.maps.borrow().lu_name(&id), "{text}");
            }
        }
    }
}

/// Returns the LUs whose overdue I/O does not wait for Ceph, each with the start of its oldest operation.
async fn probe_overdue(shared: &Shared) -> BTreeMap<LuId, Instant> {
    let mut by_lu: BTreeMap<LuId, Vec<InFlight>> = BTreeMap::new();
    if shared.service.health_checks.is_raised(Code::LuSilent) {
        let (operations, _) = shared.service.broadcast.in_flight(PROBE_TIMEOUT).await;
        for operation in operations.into_iter().filter(|it| it.unit.slow_ops.is_unresponsive()) {
            by_lu.entry(operation.unit.id).or_default().push(operation);
        }
    }
    let (map, mut answered) = (shared.maps.borrow().clone(), BTreeMap::new());
    for (id, operations) in by_lu {
        // Younger operations count too, because a flush or a snapshot in librbd's queue may wait for them.
        let ranges = Vec::from_iter(operations.iter().filter_map(|it| it.range));
        let oldest = operations.iter().map(|it| it.since).min().filter(|since| since.elapsed() >= OVERDUE);
        let client = shared.clients.watch(&id).current();
        let (Some(oldest), Some(lu), Some(cluster)) = (oldest, map.lu(&id), client.cluster()) else {
            continue;
        };
        if !operations.iter().all(has_known_extent) {
            continue;
        }
        match timeout(PROBE_TIMEOUT, probe_image(cluster, lu, &ranges)).await {
            Ok(Ok(true)) => drop(answered.insert(id, oldest)),
            Ok(_) => {}
            // The LUs share librados's throttles, so one that waits for Ceph can hold up the others.
            Err(_) => return BTreeMap::new(),
        }
    }
    answered
}

/// Whether the operation touches no blocks beyond its listed range.
fn has_known_extent(operation: &InFlight) -> bool {
    ["read", "write", "flush", "compare and write", "write same", "write zeroes"]
        .contains(&operation.operation)
}

/// Waits until Ceph has answered for everything that I/O to `ranges` can need. Returns false if that is not known.
async fn probe_image(cluster: &Cluster, lu: &Lu, ranges: &[Range]) -> lusd_ceph::Result<bool> {
    let Backend::Rbd { image, image_id } = &lu.backend else { return Ok(false) };
    cluster.wait_for_latest_osdmap().await?;
    let pool = pool_of(cluster, lu, image).await?;
    let chain = pool.image_chain(image_id, &[]).await?;
    let is_throttled = pool.image_options().await?.with_overrides(&chain.header).has_qos_limit();
    if is_throttled || chain.header.features.contains(Features::JOURNALING) || chain.missing.is_some() {
        return Ok(false);
    }
    let mut images = vec![(pool, image_id.clone(), chain.header)];
    for link in chain.ancestors.into_iter().map(|ancestor| ancestor.link) {
        let pool = cluster.pool_by_id(link.pool_id, Some(&link.namespace)).await?;
        let header = pool.image_header(&link.image_id, &[]).await?;
        images.push((pool, link.image_id, header));
    }
    // A copy-up reads all of the clone's object from the parents.
    let set_bytes = images[0].2.layout.object_size * images[0].2.layout.stripe_count;
    let mut probes = JoinSet::new();
    for (pool, id, header) in images {
        let numbers = objects(header.layout, set_bytes, ranges);
        if header.migration.is_some() || numbers.len() > OBJECTS_MAX {
            return Ok(false);
        }
        let data = data_pool(&pool, &header).await?;
        let data =
            numbers.iter().map(|number| (data.clone(), format!("{}.{number:016x}", header.object_prefix)));
        let metadata =
            [Image::header_object_of(&id), format!("rbd_object_map.{id}")].map(|name| (pool.clone(), name));
        for (pool, name) in data.chain(metadata) {
            probes.spawn(async move { pool.probe_object(&name).await });
        }
    }
    Ok(probes.join_all().await.iter().all(Result::is_ok))
}

async fn data_pool(pool: &Pool, header: &ImageHeader) -> lusd_ceph::Result<Pool> {
    match header.data_pool_id {
        Some(id) => pool.cluster().pool_by_id(id, Some(pool.namespace())).await,
        None => Ok(pool.clone()),
    }
}

/// Returns the numbers of the objects in each object set that `ranges` touch after they are aligned to `alignment`. Stops
/// soon after [`OBJECTS_MAX`].
fn objects(layout: Layout, alignment: u64, ranges: &[Range]) -> BTreeSet<u64> {
    let (count, set_bytes) = (layout.stripe_count, layout.object_size * layout.stripe_count);
    let of_range = |range: &Range| {
        let (start, end) = (range.offset / alignment * alignment, range.end().next_multiple_of(alignment));
        (start / set_bytes * count..end.div_ceil(set_bytes) * count).take(OBJECTS_MAX + 1)
    };
    ranges.iter().flat_map(of_range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_cover_the_stripes_of_a_range_and_the_parent_objects_of_a_copy_up() {
        let of = |stripe_count, alignment| {
            let layout = Layout { object_size: 8, stripe_unit: 2, stripe_count };
            Vec::from_iter(objects(layout, alignment, &[Range { offset: 23, len: 2 }]))
        };
        assert_eq!(of(1, 8), [2, 3]);
        assert_eq!(of(2, 16), [2, 3]);
        assert_eq!(of(1, 32), [0, 1, 2, 3]);
    }
}
