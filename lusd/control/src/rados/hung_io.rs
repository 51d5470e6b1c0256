//! Tells I/O that hangs in librbd from I/O that waits for Ceph, and ends such a hang by a restart.
//!
//! An OSD answers a client's requests for one object in order. So if it answers a probe through the LU's own client, no
//! earlier request for that object is waiting in Ceph. This module probes each object that the overdue I/O can touch.
//! An LU gets no probe while its back end delays I/O on purpose, for a snapshot or for the memory of copy-ups.
//!
//! That suffices for a report. A restart pauses the daemon's other LUs, so it needs more, for all of [`CERTAIN`]:
//!
//! * The operation is the daemon's oldest. A younger one may wait for a limit that the LUs share.
//! * Ceph reports no outage. librbd may wait for an object that no probe shows, as in a snapshot.
//! * The hang will count against the LU, so that its suspension ends a series of restarts (decision 20).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::crash::Evidence;
use lus_map::{Backend, Code, HealthSubject, Lu, LuId};
use lusd_block::shard::in_flight::InFlight;
use lusd_ceph::{Cluster, Features, Image, ImageHeader, Layout, Pool};
use lusd_scsi::Range;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::images::pool_of;
use crate::map::register::EndReason;
use crate::map::rolling_restart::RollingRestart;
use crate::owner::Shared;

/// The time between two rounds of probes. I/O is hung if it outlasts two rounds in which Ceph has answered.
const INTERVAL: Duration = Duration::from_secs(5);
/// Ceph counts as slow if a round for one LU takes longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The age from which an operation is overdue. It exceeds the 30 s for which a snapshot may wait for another client.
const OVERDUE: Duration = Duration::from_secs(35);
/// How long the same operation must count as hung before the daemon restarts.
const CERTAIN: Duration = Duration::from_secs(20);
/// Ceph's health checks for requests that wait.
const OUTAGE_CHECKS: [&str; 3] = ["PG_AVAILABILITY", "SLOW_OPS", "OSD_FULL"];
/// The most data objects that are probed for one image. I/O that touches more gets no diagnosis.
const OBJECTS_MAX: usize = 1024;

/// An operation, by its LU and its start.
type Operation = (LuId, Instant);

/// Resolves when I/O hangs for certain, and no other daemon is restarting.
pub(crate) async fn monitor(shared: Arc<Shared>) -> EndReason {
    let (verdicts, mut verdict) = watch::channel(None::<LuId>);
    let (store, health_checks) = (shared.store.clone(), shared.service.health_checks.clone());
    let turn = RollingRestart { store, me: shared.me.clone(), health_checks };
    let restart = async {
        loop {
            let Ok(Some(lu)) = verdict.wait_for(Option::is_some).await.map(|lu| *lu) else { continue };
            // The turn places the LUs on other daemons.
            let evidence = shared.crashes.evidence_of_hang(tokio::time::Instant::now());
            let evidence = Box::new(Evidence { lu: Some(lu.0.as_u128()), ..evidence });
            let is_due = || std::future::ready(*verdict.borrow() == Some(lu));
            if turn.acquire(Duration::ZERO, "I/O hangs in librbd", is_due).await {
                return EndReason::HungIo { name: shared.maps.borrow().lu_name(&lu).to_string(), evidence };
            }
        }
    };
    tokio::select! {
        reason = restart => reason,
        never = diagnose(&shared, &verdicts) => match never {},
    }
}

/// Reports hung I/O, and keeps the LU that justifies a restart in `verdicts`.
async fn diagnose(shared: &Shared, verdicts: &watch::Sender<Option<LuId>>) -> Infallible {
    // The LUs for which Ceph has answered in the last round, each with the start of its oldest operation.
    let mut answered: BTreeMap<LuId, Instant> = BTreeMap::new();
    let mut suspicion = Suspicion::default();
    loop {
        sleep(INTERVAL).await;
        let operations = match shared.service.health_checks.is_raised(Code::LuSilent) {
            true => shared.service.broadcast.in_flight(PROBE_TIMEOUT).await.0,
            false => Vec::new(),
        };
        // An erase takes hours without waiting for anything.
        let oldest = operations.iter().filter(|it| it.operation != "erase").min_by_key(|it| it.since);
        let oldest = oldest.map(|it| (it.unit.id, it.since));
        let earlier = std::mem::replace(&mut answered, probe_overdue(shared, operations).await);
        let hung = Vec::from_iter(
            answered.iter().filter(|(id, since)| earlier.get(id) == Some(since)).map(|it| *it.0),
        );
        let mut suspect = oldest.filter(|(id, since)| {
            answered.get(id) == Some(since)
                && shared.crashes.is_enabled()
                && shared.maps.borrow().may_blame(id)
        });
        if suspect.is_some() && !is_ceph_available(shared).await {
            suspect = None;
        }
        verdicts.send_replace(suspicion.update(suspect, Instant::now()));
        report(shared, &hung, suspect.is_some());
    }
}

/// The operation that has met all conditions for a restart in the latest rounds, and the time of the first of them.
#[derive(Default)]
struct Suspicion(Option<(Operation, Instant)>);

impl Suspicion {
    /// Records the result of a round. Returns the LU once its hang is certain.
    fn update(&mut self, suspect: Option<Operation>, now: Instant) -> Option<LuId> {
        let unchanged = self.0.filter(|(earlier, _)| Some(*earlier) == suspect);
        self.0 = unchanged.or(suspect.map(|operation| (operation, now)));
        self.0.filter(|(_, first)| now - *first >= CERTAIN).map(|((lu, _), _)| lu)
    }
}

fn report(shared: &Shared, hung: &[LuId], will_restart: bool) {
    let (health_checks, me) = (&shared.service.health_checks, &shared.me.id);
    health_checks.clear_except(Code::LuHung, |about| hung.iter().any(|id| *about == HealthSubject::Lu(*id)));
    let remedy = match will_restart {
        true => format!("lus.{me} restarts by itself"),
        false => format!("if this lasts while Ceph is healthy, restart lus.{me}"),
    };
    let text = format!(
        "an I/O operation does not return from librbd, although Ceph answers for its objects; {remedy}"
    );
    for id in hung {
        if health_checks.raise(Code::LuHung, HealthSubject::Lu(*id), &text) {
            error!(lu = %shared.maps.borrow().lu_name(id), "{text}");
        }
    }
}

/// Whether the monitors answer, and know of no requests that wait.
async fn is_ceph_available(shared: &Shared) -> bool {
    let Some(control) = shared.control.cluster() else { return false };
    let health = timeout(PROBE_TIMEOUT, control.mon_command(r#"{"prefix":"health","format":"json"}"#)).await;
    let Ok(Ok((json, _))) = health else { return false };
    serde_json::from_slice(&json)
        .is_ok_and(|health: Value| OUTAGE_CHECKS.iter().all(|check| health["checks"][check].is_null()))
}

/// Returns the LUs whose overdue I/O does not wait for Ceph, each with the start of its oldest operation.
async fn probe_overdue(shared: &Shared, operations: Vec<InFlight>) -> BTreeMap<LuId, Instant> {
    let mut by_lu: BTreeMap<LuId, Vec<InFlight>> = BTreeMap::new();
    for operation in operations.into_iter().filter(|it| it.unit.slow_ops.is_unresponsive()) {
        by_lu.entry(operation.unit.id).or_default().push(operation);
    }
    let (map, mut answered) = (shared.maps.borrow().clone(), BTreeMap::new());
    for (id, operations) in by_lu {
        // Younger operations count too, because a flush or a snapshot in librbd's queue may wait for them.
        let ranges =
            Vec::from_iter(operations.iter().flat_map(|it| it.range.iter().chain(&it.more_ranges)).copied());
        let oldest = operations.iter().map(|it| it.since).min().filter(|since| since.elapsed() >= OVERDUE);
        let client = shared.clients.watch(&id).current();
        let (Some(oldest), Some(lu), Some(cluster)) = (oldest, map.lu(&id), client.cluster()) else {
            continue;
        };
        let is_delayed = operations[0].unit.backend().as_ref().is_some_and(|it| it.delays_operations());
        if is_delayed || !operations.iter().all(has_known_extent) {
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

/// Whether the operation touches no blocks beyond its listed ranges.
fn has_known_extent(operation: &InFlight) -> bool {
    match operation.operation {
        "flush" => true,
        "erase" | "get lba status" => false,
        _ => operation.range.is_some(),
    }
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
    fn hang_is_certain_only_if_one_operation_is_suspected_without_a_break() {
        let (start, lu) = (Instant::now(), LuId(uuid::Uuid::from_u128(1)));
        let (first, second) = (Some((lu, start)), Some((lu, start + INTERVAL)));
        let certain_in_round = |rounds: &[Option<Operation>]| {
            let (mut suspicion, mut now) = (Suspicion::default(), start);
            rounds.iter().position(|suspect| {
                now += INTERVAL;
                suspicion.update(*suspect, now) == Some(lu)
            })
        };
        assert_eq!(certain_in_round(&[first; 9]), Some(4));
        assert_eq!(certain_in_round(&[first, first, first, None, first, first, first, first]), None);
        assert_eq!(certain_in_round(&[first, first, first, second, second, second, second]), None);
    }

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
