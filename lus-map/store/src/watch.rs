//! Tracks map changes with a RADOS watch, with a slow poll as a fallback.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Epoch, InstanceKey, LuId, LusMap, MAP_OBJECT};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::activity::{self, ActivityReporter};
use crate::confirm::{self, DeferredConfirmation, Unenforced};
use crate::error::StoreError;
use crate::objects::{Acknowledge, ObjectEvent, ObjectWatch};
use crate::probe;
use crate::report::{self, ReportQueries};
use crate::request::IncomingRequest;
use crate::resize;
use crate::store::MapStore;

/// Maximum number of map change notifies that are held unacknowledged until the daemon has applied the new epoch.
/// Further notifies get an empty acknowledgement immediately.
const PENDING_ACKS_MAX: usize = 64;
/// Number of watch events that are put aside during a read of the map. Further ones, and probes, wait in the watch.
const DEFERRED_MAX: usize = 64;
/// Number of announced resizes by which a subscriber may fall behind.
const RESIZES_MAX: usize = 64;

/// When a watcher acknowledges the notify for a map change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckWhen {
    /// Acknowledge once the new map has been read.
    Read,
    /// Acknowledge once the daemon has called [`MapWatch::applied`] for the new epoch. An admin command that waits for
    /// the watchers then returns only after they have its change. [`MapStore::confirm`] also waits for commands in flight.
    Applied,
}

/// Configuration of a [`MapWatch`].
#[derive(Debug, Clone)]
pub struct WatchOptions {
    /// How long the OSD keeps the watch of an unresponsive client. A notify waits up to this long for a dead watcher.
    pub timeout: Duration,
    /// Interval for polling the map, in case a notify was missed.
    pub poll: Duration,
    /// Delay between attempts to re-establish a broken watch.
    pub retry: Duration,
    /// When to acknowledge the notify for a map change.
    pub ack: AckWhen,
    /// The identity with which this daemon replies to notifies that probe which daemons are alive. `None` if the
    /// watcher is not a daemon.
    pub name: Option<InstanceKey>,
    /// Produces the reply to an I/O activity query. If `None`, the reply is empty.
    pub activity: Option<ActivityReporter>,
    /// Queue for requests from `lus`. A request gets an empty response if there is no queue or the queue is full.
    pub requests: Option<mpsc::Sender<IncomingRequest>>,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            poll: Duration::from_secs(10),
            retry: Duration::from_secs(1),
            ack: AckWhen::Read,
            name: None,
            activity: None,
            requests: None,
        }
    }
}

/// The status of a [`MapWatch`].
#[derive(Debug, Clone)]
pub struct WatchHealth {
    /// When the map was last refreshed successfully, whether or not it had changed.
    pub last_refresh: Instant,
    /// True while the RADOS watch is established.
    pub watching: bool,
    /// The error from the last refresh or watch attempt, if it failed.
    pub error: Option<Arc<StoreError>>,
}

/// A background task that keeps an up-to-date copy of the map. Dropping this handle stops the task.
#[derive(Debug)]
pub struct MapWatch {
    maps: watch::Receiver<Arc<LusMap>>,
    health: watch::Receiver<WatchHealth>,
    applied: watch::Sender<Epoch>,
    unenforced: watch::Sender<Unenforced>,
    watch_enabled: watch::Sender<bool>,
    reports: watch::Sender<Option<mpsc::Sender<report::Query>>>,
    resizes: broadcast::Sender<LuId>,
    task: JoinHandle<()>,
}

impl Drop for MapWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MapWatch {
    /// Reads the map and starts watching it for changes.
    ///
    /// # Errors
    /// As [`MapStore::latest`], and any error from establishing the watch.
    pub async fn start(store: MapStore, options: WatchOptions) -> Result<Self, StoreError> {
        // Establish the watch before reading, so that no later change is missed.
        let watched = store.inner.objects.watch(MAP_OBJECT, options.timeout).await.map_err(|error| {
            if error.is_not_found() { StoreError::NoMap } else { StoreError::Ceph(error) }
        })?;
        let map = store.latest().await?;
        let (maps_sender, maps) = watch::channel(map);
        let first = WatchHealth { last_refresh: Instant::now(), watching: true, error: None };
        let (health_sender, health) = watch::channel(first);
        let (applied, applied_receiver) = watch::channel(Epoch(0));
        let (watch_enabled, held_receiver) = watch::channel(true);
        let unenforced = watch::Sender::new(Unenforced::new());
        let reports = watch::Sender::new(None);
        let resizes = broadcast::Sender::new(RESIZES_MAX);
        let follower = Follower {
            store,
            options,
            watched: Some(watched),
            maps: maps_sender,
            health: health_sender,
            applied: applied_receiver,
            unenforced: unenforced.subscribe(),
            watch_enabled: held_receiver,
            reports: reports.subscribe(),
            resizes: resizes.clone(),
            pending: Vec::new(),
            deferred: VecDeque::new(),
        };
        Ok(Self {
            maps,
            health,
            applied,
            unenforced,
            watch_enabled,
            reports,
            resizes,
            task: tokio::spawn(follower.run()),
        })
    }

    /// Returns the most recently read map.
    pub fn map(&self) -> Arc<LusMap> {
        Arc::clone(&self.maps.borrow())
    }

    /// Subscribes to map updates. A slow receiver sees only the latest map.
    pub fn maps(&self) -> watch::Receiver<Arc<LusMap>> {
        self.maps.clone()
    }

    /// Subscribes to the queries of `lus report`, in place of any earlier subscriber.
    pub fn report_queries(&self) -> ReportQueries {
        let (sender, queries) = mpsc::channel(report::QUERIES_MAX);
        self.reports.send_replace(Some(sender));
        ReportQueries(queries)
    }

    /// Subscribes to the LUs of [`MapStore::announce_resize`].
    pub fn resizes(&self) -> broadcast::Receiver<LuId> {
        self.resizes.subscribe()
    }

    /// Subscribes to the status of the watch.
    pub fn health(&self) -> watch::Receiver<WatchHealth> {
        self.health.clone()
    }

    /// Enables or disables the RADOS watch. Other daemons use the watch to tell that this daemon is alive, so without
    /// it this daemon appears to be missing. It then tracks the map only by polling.
    pub fn set_watch_enabled(&self, held: bool) {
        self.watch_enabled.send_if_modified(|was| std::mem::replace(was, held) != held);
    }

    /// Keeps `epochs` from being [confirmed](MapStore::confirm) as soon as they are applied. Call this before
    /// [`applied`](Self::applied).
    pub fn defer_confirmation(&self, epochs: RangeInclusive<Epoch>) -> DeferredConfirmation {
        DeferredConfirmation::new(&self.unenforced, epochs)
    }

    /// Reports that the daemon has applied the map at `epoch`; see [`AckWhen::Applied`].
    pub fn applied(&self, epoch: Epoch) {
        self.applied.send_if_modified(|applied| {
            let newer = epoch > *applied;
            *applied = epoch.max(*applied);
            newer
        });
    }
}

/// An event that wakes the map watch task.
enum Event {
    Poll,
    Applied,
    WatchToggled,
    Watch(ObjectEvent),
}

struct Follower {
    store: MapStore,
    options: WatchOptions,
    watched: Option<Box<dyn ObjectWatch>>,
    maps: watch::Sender<Arc<LusMap>>,
    health: watch::Sender<WatchHealth>,
    applied: watch::Receiver<Epoch>,
    unenforced: watch::Receiver<Unenforced>,
    /// Whether the RADOS watch is enabled.
    watch_enabled: watch::Receiver<bool>,
    /// The queue for the queries of `lus report`, once the daemon answers them.
    reports: watch::Receiver<Option<mpsc::Sender<report::Query>>>,
    resizes: broadcast::Sender<LuId>,
    /// Notifies not yet acknowledged, each with the map epoch that the daemon must apply before acknowledging.
    pending: Vec<(Epoch, Acknowledge)>,
    /// Events of the current watch that arrived during a read of the map.
    deferred: VecDeque<ObjectEvent>,
}

impl Follower {
    async fn run(mut self) {
        let mut poll = tokio::time::interval_at(Instant::now() + self.options.poll, self.options.poll);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let retry = self.watched.is_none();
            // Poll in a fixed order so that simulations are reproducible. No branch is always ready, so none can
            // starve.
            let event = tokio::select! {
                biased;
                _ = poll.tick() => Event::Poll,
                () = tokio::time::sleep(self.options.retry), if retry => Event::Poll,
                changed = self.applied.changed() => match changed {
                    Ok(()) => Event::Applied,
                    // The `MapWatch` handle was dropped.
                    Err(_) => return,
                },
                changed = self.watch_enabled.changed() => match changed {
                    Ok(()) => Event::WatchToggled,
                    Err(_) => return,
                },
                event = async {
                    match self.deferred.pop_front() {
                        Some(event) => event,
                        None => next(&mut self.watched).await,
                    }
                } => Event::Watch(event),
            };
            self.handle(event).await;
        }
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::Applied => self.acknowledge_applied(),
            Event::WatchToggled => {
                if !*self.watch_enabled.borrow_and_update() {
                    tracing::warn!("dropping the watch on the map");
                    self.drop_watch();
                }
                self.resync().await;
            }
            Event::Poll => {
                if let Some(error) = self.watched.as_ref().and_then(|watched| watched.check().err()) {
                    self.on_watch_error(error.into());
                }
                self.resync().await;
            }
            Event::Watch(ObjectEvent::Lost) => self.resync().await,
            Event::Watch(ObjectEvent::Broken(error)) => {
                self.on_watch_error(error.into());
                self.resync().await;
            }
            // Reply without reading the map, so that slow RADOS reads do not make this daemon look dead.
            Event::Watch(ObjectEvent::Notify(payload, acknowledge)) if probe::is_probe(&payload) => {
                acknowledge(probe::encode_reply(self.options.name.as_ref()).as_bytes());
            }
            Event::Watch(ObjectEvent::Notify(payload, acknowledge))
                if activity::is_activity_query(&payload) =>
            {
                acknowledge(
                    &self.options.activity.as_ref().map(|reporter| reporter.0().encode()).unwrap_or_default(),
                );
            }
            Event::Watch(ObjectEvent::Notify(payload, acknowledge)) => {
                if let Some(epochs) = confirm::parse(&payload) {
                    return self.confirm(epochs, acknowledge).await;
                }
                if let Some(lu) = resize::parse(&payload) {
                    let _ = self.resizes.send(lu);
                    return acknowledge(b"");
                }
                if let Some(query) = report::parse_query(&payload) {
                    match self.reports.borrow().as_ref().and_then(|queries| queries.try_reserve().ok()) {
                        Some(queue) => queue.send((query, acknowledge)),
                        None => acknowledge(b""),
                    }
                    return;
                }
                if let Some(request) = lus_map::request::decode(&payload) {
                    match self.options.requests.as_ref().and_then(|requests| requests.try_reserve().ok()) {
                        Some(queue) => queue.send(IncomingRequest { request, acknowledge }),
                        None => acknowledge(b""),
                    }
                    return;
                }
                self.resync().await;
                let epoch = self.maps.borrow().epoch();
                match self.options.ack {
                    AckWhen::Applied if self.pending.len() < PENDING_ACKS_MAX => {
                        self.pending.push((epoch, acknowledge));
                        self.acknowledge_applied();
                    }
                    AckWhen::Applied => acknowledge(b""),
                    AckWhen::Read => acknowledge(epoch.to_string().as_bytes()),
                }
            }
        }
    }

    /// Answers a request to confirm `epochs`. The reply may wait, so it has its own task.
    async fn confirm(&mut self, epochs: RangeInclusive<Epoch>, acknowledge: Acknowledge) {
        let Some(name) = self.options.name.clone() else { return acknowledge(b"") };
        if self.maps.borrow().epoch() < *epochs.end() {
            self.resync().await;
        }
        tokio::spawn(confirm::reply(
            name,
            epochs,
            self.applied.clone(),
            self.unenforced.clone(),
            acknowledge,
        ));
    }

    /// Acknowledges each pending map change notify whose epoch the daemon has now applied.
    fn acknowledge_applied(&mut self) {
        let applied = *self.applied.borrow_and_update();
        for (_, acknowledge) in self.pending.extract_if(.., |(epoch, _)| *epoch <= applied) {
            acknowledge(applied.to_string().as_bytes());
        }
    }

    fn on_watch_error(&mut self, error: StoreError) {
        tracing::warn!(%error, "the watch on the map failed; re-establishing it");
        self.drop_watch();
        self.report(Err(error));
    }

    fn drop_watch(&mut self) {
        self.watched = None;
        self.deferred.clear();
    }

    /// Re-establishes the watch if necessary, refreshes the map and publishes the status.
    async fn resync(&mut self) {
        let watched = self.rewatch().await;
        let read = self.refresh().await;
        // A lost map also fails the watch, but only the error of the read says that it is lost.
        self.report(read.and(watched));
    }

    async fn rewatch(&mut self) -> Result<(), StoreError> {
        if self.watched.is_none() && *self.watch_enabled.borrow() {
            let watched = self.store.inner.objects.watch(MAP_OBJECT, self.options.timeout).await?;
            tracing::info!("re-established the watch on the map");
            self.watched = Some(watched);
        }
        Ok(())
    }

    async fn refresh(&mut self) -> Result<(), StoreError> {
        let known = Arc::clone(&self.maps.borrow());
        let store = self.store.clone();
        let latest = tokio::select! {
            biased;
            latest = store.refresh(&known) => latest?,
            never = self.answer_probes() => match never {},
        };
        self.maps.send_if_modified(|map| {
            let newer = latest.epoch() > map.epoch();
            if newer {
                *map = latest;
            }
            newer
        });
        Ok(())
    }

    /// Answers probes during a read of the map, and defers all other events. The answers end with the watch's timeout,
    /// because a daemon that cannot read the map at all must look dead.
    async fn answer_probes(&mut self) -> Infallible {
        let deadline = Instant::now() + self.options.timeout;
        while self.deferred.len() < DEFERRED_MAX
            && !matches!(self.deferred.back(), Some(ObjectEvent::Broken(_)))
            && Instant::now() < deadline
            && let Ok(event) = tokio::time::timeout_at(deadline, next(&mut self.watched)).await
        {
            match event {
                ObjectEvent::Notify(payload, acknowledge)
                    if probe::is_probe(&payload) && *self.watch_enabled.borrow() =>
                {
                    acknowledge(probe::encode_reply(self.options.name.as_ref()).as_bytes());
                }
                event => self.deferred.push_back(event),
            }
        }
        std::future::pending().await
    }

    fn report(&mut self, result: Result<(), StoreError>) {
        let watching = self.watched.is_some();
        let last_error = self.health.borrow().error.as_ref().map(ToString::to_string);
        if let Err(error) = &result
            && last_error != Some(error.to_string())
        {
            tracing::warn!(%error, "cannot refresh the map");
        }
        self.health.send_modify(|health| {
            health.watching = watching;
            if result.is_ok() {
                health.last_refresh = Instant::now();
            }
            health.error = result.err().map(Arc::new);
        });
    }
}

/// Waits for the next watch event. Never completes if there is no watch.
async fn next(watched: &mut Option<Box<dyn ObjectWatch>>) -> ObjectEvent {
    match watched {
        Some(watched) => watched.next().await,
        None => std::future::pending().await,
    }
}
