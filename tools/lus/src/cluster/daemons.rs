//! Requests from `lus` commands to the running daemons: to check whether they can serve an LU, and to reopen clones
//! whose parent images have changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::caps::{PoolNamespace, auth_command};
use lus_map::ok_to_stop::Obstacle;
use lus_map::operation::OPERATION_WRITER;
use lus_map::request::{PROBLEMS_MAX, PoolRef, Problem, Request, Response};
use lus_map::{Backend, DaemonId, InstanceKey, Lu, LuId, LusMap};
use lusd_ceph::{Errno, Pool};
use tokio::time::{Instant, sleep};

use super::image;
use super::pool_timeout::PoolTimeout;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// How long `lus` waits for the daemons to answer a request. A daemon gives up on a request after 10 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to retry while a required daemon does not respond. A dead daemon is marked down sooner than this.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a rolling restart in which the daemons pick up new caps.
const RESTART_TIMEOUT: Duration = Duration::from_secs(240);
/// Delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The responses to one request.
pub(crate) struct Replies {
    /// The LUS map, read after the responses arrived.
    map: Arc<LusMap>,
    pub(crate) responses: Vec<Response>,
    /// Daemons that are up and whose LUS version supports such requests, but did not respond.
    pub(crate) unresponsive: Vec<InstanceKey>,
}

/// Sends `request` to all daemons once.
///
/// # Errors
/// The request cannot be sent, or the map cannot be read.
pub(crate) async fn broadcast(session: &Session, request: &Request) -> Result<Replies> {
    let responses = session.store().request(request, RESPONSE_TIMEOUT).await?;
    let map = session.map().await?;
    let asked = map.daemons().filter(|daemon| daemon.state.is_up() && daemon.writer >= OPERATION_WRITER);
    let unresponsive =
        asked.map(|daemon| daemon.key()).filter(|key| !responses.iter().any(|it| it.is_from(key))).collect();
    Ok(Replies { map, responses, unresponsive })
}

impl Replies {
    fn problems(&self) -> impl Iterator<Item = (&str, &Problem)> {
        self.responses.iter().flat_map(|it| it.problems.iter().map(|problem| (it.daemon.as_str(), problem)))
    }

    fn lu(&self, problem: &Problem) -> Option<&Lu> {
        self.map.lu(&problem.lu.as_ref()?.parse().ok()?)
    }
}

/// Makes the daemons reopen the clones that have a stale view of image `image_id`, and waits until they have done so.
///
/// # Errors
/// EBUSY if a daemon does not confirm the reopen.
pub(crate) async fn reopen_clones(session: &Session, image_id: &str) -> Result<()> {
    reopen(session, Request::ReopenClones { image_id: image_id.to_owned() }).await
}

/// Sends a request to reopen images, and waits until every daemon that serves a clone has executed it.
///
/// # Errors
/// EBUSY if a daemon does not confirm the reopen.
pub(crate) async fn reopen(session: &Session, request: Request) -> Result<()> {
    let deadline = Instant::now() + UNRESPONSIVE_TIMEOUT;
    loop {
        let replies = broadcast(session, &request).await?;
        let why = match replies.problems().next() {
            Some((daemon, problem)) => {
                let clone =
                    replies.lu(problem).map_or_else(|| "its clones".to_owned(), |lu| lu.name().to_string());
                format!("lus.{daemon} cannot confirm that it has reopened {clone}: {}", problem.text)
            }
            None => match unresponsive_clone_holder(session, &replies).await? {
                Some(daemon) => format!("lus.{daemon} serves clones and does not answer"),
                None => return Ok(()),
            },
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Errno::EBUSY,
                format!("{why}; see lus health detail, then repeat the command"),
            ));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Finds a daemon that did not respond to a request and that has an LU open whose image is a clone.
async fn unresponsive_clone_holder(session: &Session, replies: &Replies) -> Result<Option<DaemonId>> {
    for lu in replies.map.lus().filter(|_| !replies.unresponsive.is_empty()) {
        let Backend::Rbd { image: spec, image_id } = &lu.backend else { continue };
        let record = session.record(&lu.id).await?;
        let Some(holder) = record.as_ref().and_then(|record| record.state.holder()) else { continue };
        if replies.unresponsive.iter().any(|key| key.id == holder.daemon && key.up_from == holder.up_from) {
            let Ok(pool) = image::pool_of(&session.cluster, lu, spec).await else { continue };
            if pool.image_header(image_id, &[]).await.is_ok_and(|header| header.parent.is_some()) {
                return Ok(Some(holder.daemon.clone()));
            }
        }
    }
    Ok(None)
}

/// Asks the running daemons to verify that they can write to `pools`, to which `lu` is about to move.
///
/// A RADOS client keeps the caps that it had when it connected, so a daemon restarts to pick up new ones. This function
/// waits for that restart.
///
/// # Errors
/// EBUSY if no responsive daemon serves the LU; EACCES if a daemon lacks the caps for a pool.
pub(crate) async fn require_write_access(session: &Session, lu: &Lu, pools: &[Pool]) -> Result<()> {
    let places: Vec<PoolNamespace> =
        pools.iter().map(|pool| PoolNamespace::new(pool.name(), pool.namespace())).collect();
    let pools =
        pools.iter().map(|pool| PoolRef { id: pool.id(), namespace: pool.namespace().to_owned() }).collect();
    let (request, start) = (Request::ProbePools { pools }, Instant::now());
    let mut restarting: Option<String> = None;
    loop {
        let replies = broadcast(session, &request).await?;
        let owner = replies.map.placement(&lu.id).and_then(|placement| replies.map.daemon(&placement.owner));
        let has_owner =
            owner.is_some_and(|owner| owner.state.is_up() && !replies.unresponsive.contains(&owner.key()));
        let failure = match replies.problems().next() {
            None if has_owner => return Ok(()),
            None => Failure::new(
                Errno::EBUSY,
                format!("no daemon is available to serve {}; see lus health detail", lu.name()),
            ),
            Some((daemon, problem)) if problem.denied => {
                let allow = auth_command(daemon, session.lus_pool(), &places);
                if restarting.replace(daemon.to_owned()).as_deref() != Some(daemon) {
                    print_stderr(format_args!(
                        "waiting for lus.{daemon} to restart with the capabilities for pool '{}' ...",
                        places[0]
                    ));
                }
                Failure::new(
                    Errno::EACCES,
                    format!("lus.{daemon} may not write to pool '{}'; run: {allow}", places[0]),
                )
            }
            Some((daemon, problem)) => Failure::new(
                Errno::EBUSY,
                format!("lus.{daemon} cannot use pool '{}': {}", places[0], problem.text),
            ),
        };
        let is_anybody_up = replies.map.daemons().any(|daemon| daemon.state.is_up());
        let timeout = if restarting.is_some() { RESTART_TIMEOUT } else { UNRESPONSIVE_TIMEOUT };
        if start.elapsed() >= timeout || (!is_anybody_up && restarting.is_none()) {
            return Err(failure);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Asks the daemons that serve the given LUs to verify that they could reopen the LUs' images. Failures are ignored for
/// LUs that are not being served anyway.
///
/// # Errors
/// EBUSY, with the reason that the owner reported.
pub(crate) async fn require_reopenable(session: &Session, lus: &[LuId]) -> Result<()> {
    let timeout = PoolTimeout::default();
    for lus in lus.chunks(PROBLEMS_MAX) {
        let lus = lus.iter().map(ToString::to_string).collect();
        let replies = broadcast(session, &Request::ProbeDisks { owners: Vec::new(), lus }).await?;
        for (daemon, problem) in replies.problems() {
            let is_owned =
                |lu: &&Lu| replies.map.placement(&lu.id).is_some_and(|at| at.owner.as_str() == daemon);
            let Some(lu) = replies.lu(problem).filter(is_owned) else { continue };
            if timeout.wait(is_served(session, &replies.map, lu)).await != Some(false) {
                let why = format!("lus.{daemon} could not serve {} again: {}", lu.name(), problem.text);
                return Err(Failure::new(Errno::EBUSY, why));
            }
        }
    }
    Ok(())
}

/// Checks whether the daemons in `ids` can be stopped: asks the remaining daemons whether they could open the LUs that
/// `ids` serve. Returns the LUs that no remaining daemon could open.
///
/// # Errors
/// Errors from reading the map. Returns `Ok(None)` if this user lacks the caps to send requests.
pub(crate) async fn unopenable(session: &Session, ids: &[DaemonId]) -> Result<Option<Obstacle>> {
    let request =
        Request::ProbeDisks { owners: ids.iter().map(ToString::to_string).collect(), lus: Vec::new() };
    let replies = match broadcast(session, &request).await {
        Err(failure) if matches!(failure.errno, Errno::EPERM | Errno::EACCES) => return Ok(None),
        replies => replies?,
    };
    let takers: Vec<InstanceKey> = replies
        .map
        .daemons()
        .filter(|daemon| daemon.is_eligible() && !ids.contains(&daemon.id))
        .map(|daemon| daemon.key())
        .collect();
    let responses: Vec<&Response> =
        replies.responses.iter().filter(|it| takers.iter().any(|key| it.is_from(key))).collect();
    let (mut blocked, timeout) = (BTreeMap::new(), PoolTimeout::default());
    for problem in responses.first().into_iter().flat_map(|first| &first.problems) {
        let is_shared = responses.iter().all(|other| other.problems.iter().any(|it| it.lu == problem.lu));
        // If the open failed for lack of cephx caps, a daemon that did not respond might still be able to open the
        // image. Any other error lies in the image and affects all daemons.
        let may_differ = problem.denied && responses.len() < takers.len();
        let Some(lu) = replies.lu(problem).filter(|_| is_shared && !may_differ) else { continue };
        if timeout.wait(is_served(session, &replies.map, lu)).await == Some(true) {
            blocked.insert(lu.name(), problem.text.clone());
        }
    }
    let why = blocked.values().next().cloned();
    Ok(why.map(|why| Obstacle::Unopenable { lus: blocked.into_keys().collect(), why }))
}

/// Returns true if a daemon that is not fenced holds the lock of the LU's image.
async fn is_served(session: &Session, map: &LusMap, lu: &Lu) -> bool {
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return false };
    let Ok(pool) = image::pool_of(&session.cluster, lu, spec).await else { return false };
    let locks = image::locks(&pool, image_id, map, None).await.unwrap_or_default();
    locks.iter().any(|lock| {
        lock.daemon.is_some() && lock.addr.as_ref().is_some_and(|addr| map.fenced_at(addr).is_none())
    })
}
