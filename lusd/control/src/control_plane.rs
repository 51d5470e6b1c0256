//! Starts and stops the control plane of a registered daemon instance. The daemon and the simulation both run this code.
//!
//! ```text
//!   follow the map ─┬─ fence old instances  ─┬─ record logins ─ start the front end ─ leader, fence monitor, watchdog
//!                   └─ publish and open LUs ─┘
//!
//!   stop:  hand over LUs and floating portals ─ wait for hosts to change paths ─ stop accepting ─ log out hosts
//!            ─ close sessions ─ release LUs ─ shut down data clients ─ retire
//!   end:   isolate ─ stop accepting ─ wait for the sessions to be reset ─ find out whether a stuck thread hangs
//! ```
//!
//! This module opens no socket and starts no thread. It reaches its environment through [`Rados`], [`PeerLinks`] and
//! [`FrontEnd`].

mod path_drain;
mod shutdown;
mod tasks;

use crate::map::schedules::Scheduler;
use crate::map::sessions::SessionRecorder;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
#[cfg(feature = "simulation")]
use lus_map::liveness::{heartbeats, watchers};
use lus_map::{InstanceKey, LusMap};
use lus_map_store::{
    AckWhen, ActivityReporter, IncomingRequest, MapStore, MapWatch, RecordStore, SecretRefresher,
    WatchOptions,
};
use lusd_block::shard::Pinger;
use lusd_common::health::HealthChecks;
use lusd_tasks::forward::SharedRouter;
use lusd_tasks::service::TaskService;
use tokio::sync::{mpsc, oneshot, watch};

pub use self::shutdown::Stopped;
use self::tasks::BackgroundTasks;
pub use self::tasks::TaskKind;
use crate::crashes::CrashTracker;
use crate::links::PeerLinks;
use crate::map::fences::{self, FenceMonitor};
use crate::map::leader::{Driver, FenceAll};
use crate::map::logins::LoginRecorder;
use crate::map::reconcile::Reconciler;
use crate::map::register::{self, EndReason, Identity, Registration};
use crate::map::requests::REQUESTS_MAX;
use crate::map::resizes;
use crate::map::router::MapRouter;
use crate::map::view::LocalDaemon;
use crate::map::{housekeeping, pool_placement, readiness, scans, secrets};
use crate::owner::handover_waiters::HandoverWaiters;
use crate::owner::missing_caps::MissingCaps;
use crate::owner::open_failures::OpenFailures;
use crate::owner::{PerPoolSemaphore, Shared};
use crate::rados::Rados;
use crate::rados::clients::{DataClient, DataClients};
use crate::rados::fencer::Fencer;
use crate::rados::hung_io;
use crate::rados::pool_usage::PoolUsageMonitor;
use crate::rados::single_flight::SingleFlight;
use crate::watchdog::{Condition, Threads, Watchdog};

/// How long startup waits for all LUs to become visible to hosts, and for this daemon's own LUs to be opened. LUs that
/// take longer appear later. Longer than the timeout for an image's header, so that a hung pool delays none of them.
const INITIAL_SCAN_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for shutting down each RADOS client. A timeout is treated like a crash: the daemon's next run blocklists the
/// client.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The listeners and I/O threads (shards) through which hosts reach the daemon.
pub trait FrontEnd {
    /// Returns one handle per shard thread, with which the watchdog checks that the thread still responds.
    fn pingers(&self) -> Vec<Pinger>;

    /// Asks the hosts to log out, and waits a limited time for them to do so.
    fn log_out_hosts(&self) -> impl Future<Output = ()>;

    /// Stops accepting connections, and waits until the listeners have closed. May be called more than once.
    fn stop_accepting(&mut self) -> impl Future<Output = ()>;

    /// Closes all sessions and stops the I/O threads (shards). Returns false if a connection is still open after
    /// `timeout`.
    ///
    /// # Errors
    /// If the shards cannot be stopped.
    fn close(self, timeout: Duration) -> impl Future<Output = anyhow::Result<bool>>;

    /// Stops accepting connections, and waits briefly until the existing ones are gone. The caller has already marked
    /// the daemon as isolated (cut off from RADOS), which resets the connections.
    fn abort(&self) -> impl Future<Output = ()>;
}

/// The options that the control plane uses.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Expiry time of the blocklist entries that fence RADOS clients.
    pub blocklist_expire: Duration,
    /// Per-pool limit on concurrent image opens, closes and lock checks.
    pub open_parallel: usize,
    /// Hosts of thin LUs get a soft threshold unit attention when the pool's free space drops to this percentage. 0
    /// disables the unit attention.
    pub soft_threshold_percent: u8,
    /// How often pool usage is polled.
    pub pool_usage_interval: Duration,
    /// A step of the daemon's shutdown times out after making no progress for this long.
    pub drain_timeout: Duration,
}

/// Safety rules that the simulation turns off, to prove that it detects the resulting bugs. Empty without the
/// `simulation` feature.
#[derive(Clone, Copy, Debug, Default)]
pub struct DisabledRules {
    /// Fence an LU's previous owner at once, even if it is alive, instead of giving it time to release the LU.
    #[cfg(feature = "simulation")]
    pub await_holder: bool,
    /// Do not run the [`FenceMonitor`], which restores missing blocklist entries.
    #[cfg(feature = "simulation")]
    pub restore_fences: bool,
    /// Let an LU's new owner serve it without first ending the sessions of floating portals that have moved.
    #[cfg(feature = "simulation")]
    pub portal_map_read: bool,
    /// Replaces the rules of the two detectors of dead daemons: one uses RADOS watches, the other peer heartbeats.
    #[cfg(feature = "simulation")]
    pub detectors: Option<(watchers::Rules, heartbeats::Rules)>,
}

/// A daemon instance (one run of the daemon) that is registered in the LUS map, with everything that its control plane
/// needs.
pub struct Setup {
    /// The daemon's id, machine and map pool.
    pub identity: Identity,
    /// This instance's registration in the map.
    pub registration: Registration,
    /// True if the LUS map shows that this daemon has run before.
    pub had_earlier_instance: bool,
    /// The daemon's ID and portal addresses, as they are presented to initiators.
    pub local: LocalDaemon,
    /// The daemon's options.
    pub settings: Settings,
    /// Spawns tasks and connects further RADOS clients.
    pub rados: Arc<dyn Rados>,
    /// The RADOS client for the map, the LU records and fencing.
    pub control: DataClient,
    /// The RADOS clients for image I/O. Their addresses are already recorded in the LUS map.
    pub clients: Vec<DataClient>,
    /// Storage of the LUS map.
    pub store: MapStore,
    /// The daemon's watch on the map.
    pub follower: MapFollower,
    /// Reads the secrets before a map admits new hosts. The simulation has none.
    pub secrets: Option<SecretRefresher>,
    /// The links to other daemons, if they could be set up.
    pub links: Option<Arc<dyn PeerLinks>>,
    /// The SCSI task layer, through which hosts see the LUs.
    pub service: Arc<TaskService>,
    /// Tracks the open LUs for the crash handler.
    pub crashes: Arc<CrashTracker>,
    /// Called each time a handover or shutdown makes progress. The argument is the timeout for the next progress.
    pub on_drain_progress: fn(Duration),
    /// The safety rules to turn off. Only the simulation sets any.
    pub disabled_rules: DisabledRules,
}

/// A daemon's watch on the map. It is started before the control plane, because the peer links need the map too.
pub struct MapFollower {
    watch: Arc<MapWatch>,
    /// Requests from `lus`, which arrive as notifies on the map object.
    requests: mpsc::Receiver<IncomingRequest>,
}

impl MapFollower {
    /// Starts watching the LUS map as the daemon instance `me`. `activity` answers the I/O statistics queries of `lus
    /// top`.
    pub async fn start(
        store: &MapStore,
        me: &InstanceKey,
        activity: Option<ActivityReporter>,
    ) -> anyhow::Result<Self> {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let options = WatchOptions {
            ack: AckWhen::Applied,
            name: Some(me.clone()),
            activity,
            requests: Some(sender),
            ..WatchOptions::default()
        };
        let watch = MapWatch::start(store.clone(), options).await.context("cannot follow the LUS map")?;
        Ok(Self { watch: Arc::new(watch), requests })
    }

    /// Subscribes to map updates.
    pub fn maps(&self) -> watch::Receiver<Arc<LusMap>> {
        self.watch.maps()
    }
}

/// The running control plane of a daemon instance, with its background tasks and the front end `F`.
pub struct ControlPlane<F> {
    shared: Arc<Shared>,
    follow: Arc<MapWatch>,
    reconciler: Reconciler,
    front_end: F,
    tasks: BackgroundTasks,
    /// One receiver per background task that can end this daemon instance. Each yields the task's reason for ending it.
    end_reasons: Vec<oneshot::Receiver<EndReason>>,
    leads: watch::Receiver<Option<u64>>,
    condition: Arc<Condition>,
    on_drain_progress: fn(Duration),
}

impl<F: FrontEnd> ControlPlane<F> {
    /// Starts the control plane. Calls `start_front_end` once hosts may log in.
    ///
    /// # Errors
    /// If an earlier instance cannot be fenced, or `start_front_end` fails.
    pub async fn start(
        mut setup: Setup,
        start_front_end: impl FnOnce() -> anyhow::Result<F>,
    ) -> anyhow::Result<Self> {
        let clients = std::mem::take(&mut setup.clients);
        let shared = owner_state(&setup, clients);
        let Setup { identity, registration, local, settings, follower, links, service, .. } = setup;
        let MapFollower { watch: follow, requests } = follower;
        let resized = follow.resizes();
        let router = links.clone().map(|peers| {
            Arc::new(MapRouter { me: shared.me.clone(), peers, maps: follow.maps() }) as SharedRouter
        });
        let pool_usage = match shared.control.cluster() {
            Some(control) => PoolUsageMonitor::follow(control.clone(), settings.pool_usage_interval),
            None => PoolUsageMonitor::disabled(),
        };
        let mut reconciler = Reconciler::start(
            shared.clone(),
            service.clone(),
            local,
            follow.clone(),
            pool_usage,
            router,
            setup.secrets.clone(),
        );
        reconciler.answer(shared.clone(), requests);
        let mut scanned = reconciler.initial_scan_done.clone();
        let (fenced, _) = tokio::join!(
            register::fence_older(&shared.store, &shared.fencer, registration, follow.maps(), &identity),
            tokio::time::timeout(INITIAL_SCAN_TIMEOUT, async {
                scanned.wait_for(|done| *done).await.is_ok()
            }),
        );
        if let Err(error) = fenced {
            // Stopping is safe: no LU has been served yet, because each LU waits until its previous owner is fenced.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, reconciler.stop()).await;
            return Err(error);
        }
        let mut tasks = BackgroundTasks::new(shared.rados.clone());
        let (leads_sender, leads) = watch::channel(None);
        // Start recording logins before listening: a host's login must be stored in RADOS before the host sees any LUN,
        // so that the LUN numbers that it caches are not reused for other disks.
        let recorder = LoginRecorder::new(
            shared.me.clone(),
            service.login_tracker.clone(),
            shared.store.clone(),
            follow.maps(),
            reconciler.epoch.clone(),
            leads.clone(),
        );
        let recorder = recorder.with_health_checks(shared.service.health_checks.clone());
        tasks.spawn(TaskKind::MapWriter, recorder.run(setup.had_earlier_instance));
        tasks.spawn(TaskKind::Monitor, resizes::follow(resized, service.clone()));
        if let Some(refresher) = setup.secrets {
            tasks.spawn(
                TaskKind::AccessMonitor,
                secrets::report(refresher, identity.pool.clone(), shared.service.health_checks.clone()),
            );
        }
        if let Some(control) = shared.control.cluster() {
            let (store, health_checks) = (&shared.store, shared.service.health_checks.clone());
            tasks.spawn(TaskKind::Monitor, scans::record(service.clone(), store.clone()));
            tasks.spawn(TaskKind::Monitor, housekeeping::run(store.clone(), follow.maps(), leads.clone()));
            let placement = pool_placement::monitor(
                identity.clone(),
                control.clone(),
                follow.maps(),
                health_checks.clone(),
            );
            tasks.spawn(TaskKind::Monitor, placement);
            let monitor = readiness::monitor(identity.clone(), control.clone(), follow.maps(), health_checks);
            tasks.spawn(TaskKind::Monitor, monitor);
        }
        let sessions = SessionRecorder::new(shared.me.clone(), service, shared.store.clone(), follow.maps());
        tasks.spawn(TaskKind::MapWriter, sessions.run());
        let mut plane = Self {
            front_end: start_front_end()?,
            shared,
            follow,
            reconciler,
            tasks,
            end_reasons: Vec::new(),
            leads,
            condition: Arc::default(),
            on_drain_progress: setup.on_drain_progress,
        };
        plane.start_leader(leads_sender, links.as_deref(), setup.disabled_rules);
        plane.start_scheduler();
        let threads = Threads {
            pingers: plane.front_end.pingers(),
            control: plane.shared.control.clone(),
            clients: plane.shared.clients.clone(),
            pool: identity.pool,
        };
        plane.start_crash_tracker(threads.clone());
        plane.start_watchdog(threads, links);
        if plane.shared.control.cluster().is_some() {
            plane.end_on(TaskKind::AccessMonitor, hung_io::monitor(plane.shared.clone()));
        }
        Ok(plane)
    }

    /// Starts leader election, and the task that keeps fenced RADOS clients on the blocklist.
    #[cfg_attr(not(feature = "simulation"), expect(unused_variables, reason = "no rule can be disabled"))]
    fn start_leader(
        &mut self,
        leads: watch::Sender<Option<u64>>,
        links: Option<&dyn PeerLinks>,
        disabled: DisabledRules,
    ) {
        let Shared { me, store, fencer, suspects, service, .. } = &*self.shared;
        let fence = leader_fence_callback(fencer.clone(), service.health_checks.clone());
        let mut driver = Driver::new(me.clone(), store.clone(), self.follow.maps(), fence, leads);
        if let Some(links) = links {
            driver = driver
                .with_links(links.connectivity(), suspects.clone())
                .with_condition(self.condition.clone());
        }
        #[cfg(feature = "simulation")]
        if let Some((watchers, heartbeats)) = disabled.detectors {
            driver = driver.with_rules(watchers, heartbeats);
        }
        self.tasks.spawn(TaskKind::MapWriter, driver.with_health_checks(service.health_checks.clone()).run());
        #[cfg(feature = "simulation")]
        if disabled.restore_fences {
            return;
        }
        let rados = self.shared.rados.clone();
        let monitor = FenceMonitor {
            me: me.clone(),
            store: store.clone(),
            maps: self.follow.maps(),
            leads: self.leads.clone(),
            blocklist: Arc::new(fencer.clone()),
            unaudited_epoch: Box::new(move || rados.unaudited_osdmap_epoch()),
            health_checks: service.health_checks.clone(),
        };
        self.tasks.spawn(TaskKind::Monitor, monitor.run());
    }

    /// Starts the task that runs snapshot schedules. The simulation has no snapshots.
    fn start_scheduler(&mut self) {
        let scheduler = Scheduler {
            store: self.shared.store.clone(),
            maps: self.follow.maps(),
            leads: self.leads.clone(),
            health_checks: self.shared.service.health_checks.clone(),
        };
        if self.shared.control.cluster().is_some() {
            self.tasks.spawn(TaskKind::Monitor, scheduler.run());
        }
    }

    fn start_crash_tracker(&mut self, threads: Threads) {
        let Shared { me, store, crashes, maps, .. } = &*self.shared;
        self.tasks.spawn(TaskKind::Monitor, crashes.clone().run_batches(maps.clone(), threads));
        self.tasks.spawn(
            TaskKind::MapWriter,
            crashes.clone().run_expiry(me.id.clone(), store.clone(), maps.clone()),
        );
    }

    fn start_watchdog(&mut self, threads: Threads, peers: Option<Arc<dyn PeerLinks>>) {
        let watchdog = Watchdog {
            me: self.shared.me.clone(),
            threads,
            rados: self.shared.rados.clone(),
            crashes: self.shared.crashes.clone(),
            store: self.shared.store.clone(),
            follow: self.follow.clone(),
            service: self.shared.service.clone(),
            peers,
            condition: self.condition.clone(),
        };
        self.end_on(TaskKind::Watchdog, watchdog.run());
        self.tasks.spawn(TaskKind::Watchdog, self.shared.clients.clone().replace_fenced());
    }

    /// Runs `task` in the background. `kind` determines the step of the shutdown that stops it.
    pub fn spawn(&mut self, kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(kind, task);
    }

    /// Runs `task` in the background, and ends this daemon instance when it completes:
    /// [`wait_for_end`](Self::wait_for_end) then returns the task's result.
    pub fn end_on(&mut self, kind: TaskKind, task: impl Future<Output = EndReason> + Send + 'static) {
        let (sender, reason) = oneshot::channel();
        self.end_reasons.push(reason);
        self.tasks.spawn(kind, async move { drop(sender.send(task.await)) });
    }

    /// Waits until this instance must end, and returns the reason. Must not be called again after it has returned.
    pub async fn wait_for_end(&mut self) -> EndReason {
        let mut maps = self.follow.maps();
        let mut health = self.follow.health();
        let key = &self.shared.me;
        loop {
            if let Some(reason) = register::end_reason(&maps.borrow_and_update(), key) {
                return reason;
            }
            let error = health.borrow_and_update().error.clone();
            match error {
                Some(error) if error.is_fenced() => return EndReason::Fenced(error.to_string()),
                Some(error) if error.is_superseded() => return EndReason::Replaced(error.to_string()),
                _ => {}
            }
            let task_ended = std::future::poll_fn(|cx| {
                let mut polls = self.end_reasons.iter_mut().map(|reason| Pin::new(reason).poll(cx));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            let changed = tokio::select! {
                biased;
                reason = task_ended => return reason.unwrap_or_else(|_| EndReason::lost_map(key)),
                changed = maps.changed() => changed,
                changed = health.changed() => changed,
            };
            if changed.is_err() {
                return EndReason::lost_map(key);
            }
        }
    }

    /// Returns the front end.
    pub fn front_end(&self) -> &F {
        &self.front_end
    }

    /// Returns the key that identifies this run of the daemon in the LUS map.
    pub fn key(&self) -> &InstanceKey {
        &self.shared.me
    }

    /// Returns the watch on the LUS map. Only a task of kind [`TaskKind::Monitor`] or [`TaskKind::AccessMonitor`] may keep a
    /// clone, because the shutdown has to drop the last reference.
    pub fn map_watch(&self) -> &Arc<MapWatch> {
        &self.follow
    }

    /// Returns the reconciler, which reports the applied map epoch and the state of the LUs.
    pub fn reconciler(&self) -> &Reconciler {
        &self.reconciler
    }

    /// Subscribes to this daemon's election term as the leader. The value is `None` while it is not the leader.
    pub fn leads(&self) -> watch::Receiver<Option<u64>> {
        self.leads.clone()
    }

    /// Returns the state that the watchdog shares with other tasks.
    pub fn condition(&self) -> Arc<Condition> {
        self.condition.clone()
    }

    /// Returns the RADOS clients for images. The same tasks may keep them as for [`map_watch`](Self::map_watch).
    pub fn data_clients(&self) -> Arc<DataClients> {
        self.shared.clients.clone()
    }

    /// Returns the LUs for whose images this daemon lacks cephx caps.
    pub fn missing_caps(&self) -> Arc<MissingCaps> {
        self.shared.missing_caps.clone()
    }

    /// Returns the records of this daemon's LUs.
    pub fn held_records(&self) -> Vec<lus_map::LuRecord> {
        self.shared.held_records.all()
    }

    /// Returns the counter of RADOS clients that this daemon has fenced.
    pub fn fence_count(&self) -> Arc<AtomicU64> {
        self.shared.fencer.count.clone()
    }
}

/// Builds the state that the owner tasks of all LUs share.
fn owner_state(setup: &Setup, clients: Vec<DataClient>) -> Arc<Shared> {
    let Setup { rados, store, settings, .. } = setup;
    let (me, block) = (&setup.registration.key, &setup.service.block);
    let fencer = Arc::new(Fencer::new(setup.control.clone(), settings.blocklist_expire));
    let handover_waiters = HandoverWaiters::default();
    #[cfg(feature = "simulation")]
    let handover_waiters =
        if setup.disabled_rules.await_holder { HandoverWaiters::impatient() } else { handover_waiters };
    Arc::new(Shared {
        me: me.clone(),
        shards: block.shards,
        rados: rados.clone(),
        control: setup.control.clone(),
        store: store.clone(),
        records: RecordStore::new(store.objects()),
        held_records: Default::default(),
        clients: Arc::new(DataClients::new(
            rados.clone(),
            me.clone(),
            store.clone(),
            fencer.clone(),
            clients,
        )),
        fencer,
        pool_limit: PerPoolSemaphore::new(settings.open_parallel),
        newest: SingleFlight::default(),
        handover_waiters,
        missing_caps: Arc::new(MissingCaps::new(block.health_checks.clone())),
        open_failures: OpenFailures::start(me.clone(), store.clone(), RecordStore::new(store.objects())),
        soft_threshold_percent: settings.soft_threshold_percent,
        suspects: Arc::default(),
        crashes: setup.crashes.clone(),
        clones: Arc::default(),
        snapshots: Arc::default(),
        drain_timeout: settings.drain_timeout,
        maps: setup.follower.maps(),
        service: block.clone(),
        sessions: setup.service.sessions.clone(),
        #[cfg(feature = "simulation")]
        skips_portal_map_read: setup.disabled_rules.portal_map_read,
    })
}

/// Returns the leader's fencing callback, which raises a health check when fencing fails.
fn leader_fence_callback(fencer: Arc<Fencer>, health_checks: Arc<HealthChecks>) -> FenceAll {
    Arc::new(move |addrs| {
        let (fencer, health_checks) = (fencer.clone(), health_checks.clone());
        Box::pin(async move {
            let fenced = fencer.fence_all(addrs).await;
            fences::report_fence_result(
                &health_checks,
                "clients of daemons that are down",
                fenced.as_ref().err(),
            );
            fenced
        })
    })
}
