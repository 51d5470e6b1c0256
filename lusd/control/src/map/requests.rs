//! Answers the [requests](lus_map::request) that the `lus` command sends to daemons, such as reopening an image or
//! probing a pool.

mod connections;
mod scratch_disk;

use crate::owner::snapshots::PendingOutcomes;
use lusd_ceph::PoolSemaphores;
use std::sync::Arc;
use std::time::Duration;

use lus_map::host_test::Observations;
use lus_map::request::{ConnectionsRequest, PoolRef, Problem, Request, Response, SnapshotStep};
use lus_map::{InstanceKey, Lu, LuId};
use lus_map_store::{IncomingRequest, SINGLE_CREATE_TIMEOUT};
use lusd_tasks::registry::Sessions;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::owner::missing_caps::MissingCaps;
use crate::owner::{ServedClones, Shared, pool_of};
use crate::rados::clients::DataClient;
use crate::rados::probe::{self, ProbeError};

/// Maximum number of queued requests, and also of requests that are handled concurrently.
pub const REQUESTS_MAX: usize = 32;
/// Timeout for handling a request from the `lus` command, which itself waits slightly longer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent image probes per pool. The limit is per pool so that a hung pool does not delay the
/// others.
const PROBES_PER_POOL: usize = 16;

/// Answers requests from the `lus` command until the queue is closed. The spawned handlers do not hold `shared`, so
/// dropping this future releases `shared` at once.
pub async fn answer(shared: Arc<Shared>, mut requests: mpsc::Receiver<IncomingRequest>) {
    let mut running = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            Some(_) = running.join_next() => continue,
            incoming = requests.recv(), if running.len() < REQUESTS_MAX => incoming,
        };
        let Some(incoming) = incoming else { return };
        let (me, work) = (shared.me.clone(), Work::new(&shared, incoming.request.clone()));
        running.spawn(async move { incoming.respond(&work.run(&me).await) });
    }
}

/// A request, together with the handles needed to execute it.
enum Work {
    ReopenClones(Arc<ServedClones>, String),
    ReopenImage(Arc<ServedClones>, String),
    ProbePools(Vec<DataClient>, Arc<MissingCaps>, Vec<PoolRef>),
    ProbeDisks(Vec<(Lu, DataClient)>),
    /// A step of a snapshot set, and its timeout.
    Snapshot(PendingOutcomes, Duration),
    Connections(Arc<Sessions>, ConnectionsRequest),
    ScratchDisk(Option<Observations>),
}

fn problem(lu: Option<LuId>, text: impl ToString, denied: bool) -> Problem {
    Problem { lu: lu.map(|id| id.to_string()), text: text.to_string(), denied }
}

fn timed_out(lu: Option<LuId>) -> Problem {
    problem(lu, format_args!("RADOS did not answer within {} s", TIMEOUT.as_secs()), false)
}

impl Work {
    fn new(shared: &Shared, request: Request) -> Self {
        match request {
            Request::ReopenClones { image_id } => Self::ReopenClones(shared.clones.clone(), image_id),
            Request::ReopenImage { image_id } => Self::ReopenImage(shared.clones.clone(), image_id),
            Request::Snapshot(request) => {
                let is_single_create = request.step == SnapshotStep::Create && request.lus.len() == 1;
                let timeout = if is_single_create { SINGLE_CREATE_TIMEOUT } else { TIMEOUT };
                Self::Snapshot(shared.snapshots.submit(&request), timeout)
            }
            Request::Connections(request) => Self::Connections(shared.sessions.clone(), request),
            Request::ScratchDisk { lu, silence } => {
                Self::ScratchDisk(lu.parse().ok().map(|lu| scratch_disk::answer(shared, lu, silence)))
            }
            Request::ProbePools { pools } => {
                Self::ProbePools(shared.clients.current(), shared.missing_caps.clone(), pools)
            }
            Request::ProbeDisks { owners, lus } => {
                let map = shared.maps.borrow().clone();
                let is_listed = |id: &str, list: &[String]| list.iter().any(|listed| listed == id);
                let is_owned =
                    |lu: &Lu| map.placement(&lu.id).is_some_and(|at| is_listed(at.owner.as_str(), &owners));
                let is_asked = |lu: &&Lu| {
                    is_listed(&lu.id.to_string(), &lus)
                        || (!lu.released && !map.is_suspended(&lu.id) && is_owned(lu))
                };
                // `owners` lists the daemons that are about to be stopped. Skip the probes if this daemon is one of
                // them.
                let asked = map.lus().filter(is_asked).filter(|_| !is_listed(shared.me.id.as_str(), &owners));
                Self::ProbeDisks(
                    asked.map(|lu| (lu.clone(), shared.clients.watch(&lu.id).current())).collect(),
                )
            }
        }
    }

    async fn run(self, me: &InstanceKey) -> Response {
        let end = Instant::now() + TIMEOUT;
        let reopened = |failures: Vec<(LuId, String)>| {
            failures.into_iter().map(|(lu, why)| problem(Some(lu), why, false)).collect()
        };
        let problems = match self {
            Self::ReopenClones(clones, image_id) => {
                timeout_at(end, clones.reopen_descendants(&image_id)).await.map(reopened)
            }
            Self::ReopenImage(clones, image_id) => {
                timeout_at(end, clones.reopen(&image_id)).await.map(reopened)
            }
            Self::ProbePools(clients, denied, pools) => {
                timeout_at(end, probe_pools(&clients, &denied, &pools)).await
            }
            Self::ProbeDisks(disks) => Ok(probe_disks(disks, end).await),
            Self::Connections(sessions, request) => {
                return connections::answer(me, &sessions, &request).await;
            }
            Self::ScratchDisk(scratch_disk) => {
                return Response { scratch_disk, ..Response::new(me, Vec::new()) };
            }
            Self::Snapshot(pending, timeout) => {
                let members = pending.collect(Instant::now() + timeout).await;
                return Response { members, ..Response::new(me, Vec::new()) };
            }
        };
        Response::new(me, problems.unwrap_or_else(|_| vec![timed_out(None)]))
    }
}

async fn probe_pools(clients: &[DataClient], denied: &MissingCaps, pools: &[PoolRef]) -> Vec<Problem> {
    for client in clients.iter().filter_map(|client| client.cluster()) {
        for pool in pools {
            let Err(error) = probe::pool(client, pool).await else { continue };
            if error.is_permission_denied() {
                denied.want_pools(pools.to_vec());
            }
            return vec![problem(None, &error, error.is_permission_denied())];
        }
    }
    Vec::new()
}

async fn probe_disks(disks: Vec<(Lu, DataClient)>, end: Instant) -> Vec<Problem> {
    let semaphores = PoolSemaphores::new(PROBES_PER_POOL);
    let mut probes = JoinSet::new();
    for (lu, client) in disks {
        let semaphore = semaphores.of(pool_of(&lu));
        probes.spawn(async move {
            let cluster = client.cluster()?;
            let probed = timeout_at(end, async {
                let _permit = semaphore.acquire().await;
                probe::disk(cluster, &lu).await
            });
            match probed.await {
                Ok(Ok(())) => None,
                Ok(Err(ProbeError::Ceph(error))) => {
                    Some(problem(Some(lu.id), &error, error.is_permission_denied()))
                }
                Ok(Err(unfit)) => Some(problem(Some(lu.id), unfit, false)),
                Err(_) => Some(timed_out(Some(lu.id))),
            }
        });
    }
    probes.join_all().await.into_iter().flatten().collect()
}
