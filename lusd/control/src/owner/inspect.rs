//! Detects that the image of a served logical unit has to be reopened: its chain of parents has changed, a pool that it needs is gone, or
//! the watch on its header was lost.
//!
//! librbd reads a parent's header once, when it opens the clone. After the parent is flattened, the open clone still reads from the
//! grandparent, whose snapshot may then be removed. An inspection runs
//!
//! * before the image is served, periodically, and after each change of its own header;
//! * every [`GRANDCHILD_INTERVAL`] if its parent is a clone, because no daemon sees the flatten of a parent that is not served.
//!   The clones of one snapshot share this [`SharedPoll`]. A watch would make the parent's own commands wait for a dead daemon;
//! * on [`Request::ReopenClones`], which `lus` sends after a flatten and before it removes a snapshot. The owner of a parent sends it
//!   after a plain `rbd flatten`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::liveness::limits::PING_TIMEOUT;
use lus_map::request::Request;
use lus_map::{Backend, Code, HealthSubject, Lu, LuId, advice};
use lusd_ceph::Error;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use super::Shared;
use crate::rados::{Header, Inspection};

/// Maximum number of queued requests, per LU, to check whether its image has to be reopened.
const QUEUE: usize = 16;
/// After an image is flattened, how long its owner waits for other daemons to reopen the image's clones.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(20);

/// Cinder removes a snapshot 5 s after it has flattened the snapshot's clones.
const GRANDCHILD_INTERVAL: Duration = Duration::from_millis(1500);

/// A request to check now whether a served image has to be reopened.
struct Recheck {
    /// Reopen the image even if it is up to date.
    force: bool,
    /// Receives the error text if the inspection fails. The sender is dropped without a message if the image is up to
    /// date or no longer served.
    failed: oneshot::Sender<String>,
}

struct Entry {
    image_id: String,
    ancestors: Vec<String>,
    rechecks: mpsc::Sender<Recheck>,
    poll: Option<Arc<SharedPoll>>,
}

/// The periodic inspection of the clones that have one [lineage](Header::lineage). Any of them takes each turn, and has
/// the others inspected if it is stale.
struct SharedPoll {
    lineage: String,
    next_turn: Mutex<Instant>,
}

impl SharedPoll {
    /// Waits until the caller has taken a turn. Cancel-safe.
    async fn take_turn(&self) {
        loop {
            let due = *self.next_turn.lock();
            sleep_until(due).await;
            let mut next_turn = self.next_turn.lock();
            if *next_turn == due {
                *next_turn = Instant::now() + GRANDCHILD_INTERVAL;
                return;
            }
        }
    }
}

/// The cloned RBD images that this daemon serves, by LU.
#[derive(Default)]
pub struct ServedClones(Mutex<HashMap<LuId, Entry>>);

impl ServedClones {
    fn entries(&self) -> MutexGuard<'_, HashMap<LuId, Entry>> {
        self.0.lock()
    }

    /// Inspects the served clones that descend from the image `image_id`, and reopens those whose chain of parents has
    /// changed. Returns the LUs that could not be inspected, each with the reason.
    pub async fn reopen_descendants(&self, image_id: &str) -> Vec<(LuId, String)> {
        self.recheck(|entry| entry.ancestors.iter().any(|id| id == image_id), false).await
    }

    /// Reopens the clone with this image id unconditionally. Returns any failure with its reason.
    pub async fn reopen(&self, image_id: &str) -> Vec<(LuId, String)> {
        self.recheck(|entry| entry.image_id == image_id, true).await
    }

    /// Registers a clone. Returns its poll if its parent is a clone too.
    fn register(&self, lu: LuId, mut entry: Entry, lineage: String) -> Option<Arc<SharedPoll>> {
        let mut entries = self.entries();
        let poll = (entry.ancestors.len() > 1).then(|| {
            let known =
                entries.values().filter_map(|it| it.poll.as_ref()).find(|it| it.lineage == lineage).cloned();
            known.unwrap_or_else(|| Arc::new(SharedPoll { lineage, next_turn: Mutex::new(Instant::now()) }))
        });
        entry.poll.clone_from(&poll);
        entries.insert(lu, entry);
        poll
    }

    /// Has the clones that share `poll` inspected, and does not wait for that.
    fn recheck_siblings(&self, poll: &Arc<SharedPoll>) {
        for entry in
            self.entries().values().filter(|it| it.poll.as_ref().is_some_and(|it| Arc::ptr_eq(it, poll)))
        {
            // A full queue causes an inspection anyway.
            let _ = entry.rechecks.try_send(Recheck { force: false, failed: oneshot::channel().0 });
        }
    }

    async fn recheck(&self, wanted: impl Fn(&Entry) -> bool, force: bool) -> Vec<(LuId, String)> {
        let queues: Vec<_> = self
            .entries()
            .iter()
            .filter(|(_, entry)| wanted(entry))
            .map(|(id, entry)| (*id, entry.rechecks.clone()))
            .collect();
        let mut pending = Vec::new();
        for (id, queue) in queues {
            let (failed, outcome) = oneshot::channel();
            // A closed queue means that the image is not served any more.
            let _ = queue.send(Recheck { force, failed }).await;
            pending.push((id, outcome));
        }
        let mut failures = Vec::new();
        for (id, outcome) in pending {
            failures.extend(outcome.await.ok().map(|why| (id, why)));
        }
        failures
    }
}

/// Detects when an open image has to be reopened, for example because its chain of parents has changed. Must be dropped
/// only after the image has stopped serving I/O.
pub(super) struct Inspector {
    shared: Arc<Shared>,
    lu: Arc<Lu>,
    header: Arc<dyn Header>,
    has_parent: bool,
    /// Set for a clone of a clone.
    poll: Option<Arc<SharedPoll>>,
    rechecks: mpsc::Receiver<Recheck>,
    /// The requests that are waiting for the running check of whether the image has to be reopened.
    waiting: Vec<Recheck>,
    running: Option<JoinHandle<Result<Inspection, Error>>>,
    /// `Some` if another check of whether to reopen the image is due; `Some(true)` if the image's own header has
    /// changed.
    due: Option<bool>,
}

impl Inspector {
    /// Creates the inspector for an open image. A clone is also registered in `ServedClones`, so that requests to
    /// reopen it arrive here.
    pub(super) fn new(shared: &Arc<Shared>, lu: &Lu, header: Arc<dyn Header>) -> Self {
        let (sender, rechecks) = mpsc::channel(QUEUE);
        let ancestors = header.ancestors();
        let has_parent = !ancestors.is_empty();
        let mut poll = None;
        if let (true, Backend::Rbd { image_id, .. }) = (has_parent, &lu.backend) {
            let entry = Entry { image_id: image_id.clone(), ancestors, rechecks: sender, poll: None };
            poll = shared.clones.register(lu.id, entry, header.lineage());
        }
        let (shared, lu) = (shared.clone(), Arc::new(lu.clone()));
        Self { shared, lu, header, has_parent, poll, rechecks, waiting: Vec::new(), running: None, due: None }
    }

    /// Checks, before a clone is served, whether its chain of parents has changed since it was opened. This covers
    /// requests to reopen it that arrived before [`new`](Self::new) registered the image.
    pub(super) async fn is_stale_already(&self) -> Result<bool, Error> {
        match self.header.inspect(false).filter(|_| self.has_parent) {
            Some(inspection) => Ok(inspection.await?.is_stale),
            None => Ok(false),
        }
    }

    /// Schedules a check of whether the image has to be reopened. `header_changed` is true if the image's own header
    /// has changed.
    pub(super) fn schedule(&mut self, header_changed: bool) {
        self.due = Some(self.due.unwrap_or(false) || header_changed);
    }

    /// Runs inspections until one finds that the image has to be reopened. Cancel-safe.
    pub(super) async fn until_stale(&mut self) {
        loop {
            if let Some(running) = &mut self.running {
                let inspected = running.await;
                self.running = None;
                match inspected.unwrap_or(Err(Error::Shutdown { op: "inspect" })) {
                    Ok(inspection) if inspection.is_stale => return,
                    Ok(inspection) => self.handle_inspection(inspection),
                    Err(error) => {
                        debug!(%error, "cannot inspect the image");
                        self.waiting
                            .drain(..)
                            .for_each(|recheck| drop(recheck.failed.send(error.to_string())));
                    }
                }
                self.waiting.clear();
            }
            let mut turn = None;
            if self.due.is_none() {
                let poll = self.poll.clone().filter(|_| self.has_parent);
                let own_turn = async {
                    poll.as_ref()?.take_turn().await;
                    poll.clone()
                };
                tokio::select! {
                    biased;
                    Some(first) = self.rechecks.recv() => self.waiting.push(first),
                    Some(poll) = own_turn => turn = Some(poll),
                    else => return std::future::pending().await,
                }
            }
            while let Ok(more) = self.rechecks.try_recv() {
                self.waiting.push(more);
            }
            if self.waiting.iter().any(|recheck| recheck.force) {
                return;
            }
            let (shared, id) = (self.shared.clone(), self.lu.id);
            let inspection =
                self.header.inspect(self.due.take().unwrap_or(true)).map(|inspection| async move {
                    let mut result = inspection.await;
                    // A clone that has failed or lost its parent proves nothing about the others.
                    if let Some(poll) =
                        turn.filter(|_| !matches!(&result, Ok(it) if it.has_parent && !it.is_stale))
                    {
                        shared.clones.recheck_siblings(&poll);
                    }
                    if let Ok(inspection @ Inspection { is_stale: false, has_lost_watch: true, .. }) =
                        &mut result
                    {
                        inspection.is_stale = does_map_pool_answer(&shared, &id).await;
                    }
                    result
                });
            self.running = inspection.map(lusd_common::crash_context::inherit).map(tokio::spawn);
        }
    }

    fn handle_inspection(&mut self, inspection: Inspection) {
        let current = self.shared.maps.borrow().lu(&self.lu.id).map(|lu| lu.backend.clone());
        let Some(Backend::Rbd { image, image_id }) = current else { return };
        let (health_checks, about) = (&self.shared.service.health_checks, HealthSubject::Lu(self.lu.id));
        match inspection.unsafe_option {
            Some(Error::UnsafeOption { option, found, wanted, level }) => {
                let text = advice::unsafe_option(&image, &option, &found, wanted, level);
                if health_checks.raise(Code::ImageOption, about, &text) {
                    warn!("reopening the image would fail: {text}");
                }
            }
            _ => drop(health_checks.clear(Code::ImageOption, &about)),
        }
        if std::mem::replace(&mut self.has_parent, inspection.has_parent) && !inspection.has_parent {
            info!("the image was flattened: asking all daemons to reopen its clones");
            let store = self.shared.store.clone();
            tokio::spawn(async move {
                if let Err(error) =
                    store.request(&Request::ReopenClones { image_id }, BROADCAST_TIMEOUT).await
                {
                    warn!(%error, "cannot notify the other daemons; they will detect the change at their next inspection");
                }
            });
        }
    }
}

/// A reopen needs the LU's record and the map, so hosts would wait for their pool.
async fn does_map_pool_answer(shared: &Shared, lu: &LuId) -> bool {
    let reads = async { tokio::try_join!(shared.records.read(lu), shared.newest_map()) };
    matches!(tokio::time::timeout(PING_TIMEOUT, reads).await, Ok(Ok(_)))
}

impl Drop for Inspector {
    fn drop(&mut self) {
        self.shared.clones.entries().remove(&self.lu.id);
        self.shared.service.health_checks.clear(Code::ImageOption, &HealthSubject::Lu(self.lu.id));
        if let Some(running) = &self.running {
            running.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clones_of_one_lineage_share_the_turns_and_their_findings() {
        let clones = ServedClones::default();
        let [mut one, mut two, mut other] = [(1, "x"), (2, "x"), (3, "y")].map(|(id, lineage)| {
            let (rechecks, queue) = mpsc::channel(QUEUE);
            let entry =
                Entry { image_id: id.to_string(), ancestors: vec![String::new(); 2], rechecks, poll: None };
            (clones.register(LuId(uuid::Uuid::from_u128(id)), entry, lineage.to_owned()).unwrap(), queue)
        });
        let turns = async |poll: &SharedPoll| {
            let mut turns = 0;
            let take = async {
                loop {
                    poll.take_turn().await;
                    turns += 1;
                }
            };
            timeout(GRANDCHILD_INTERVAL * 19 / 2, take).await.unwrap_err();
            turns
        };
        let (first, second, third) = tokio::join!(turns(&one.0), turns(&two.0), turns(&other.0));
        assert_eq!((first + second, third), (10, 10));
        clones.recheck_siblings(&one.0);
        assert_eq!([&mut one, &mut two, &mut other].map(|it| it.1.try_recv().is_ok()), [true, true, false]);
    }
}
