//! Startup, main loop and shutdown of the daemon.
//!
//! ```text
//!   connect ─ central config ─ map ─ fencing check ─ secrets ─ bind portals ─ connect data clients ─ register
//!     ─ fence old instances  ┐
//!     ─ publish and open LUs ┴─ listen ─ ready ─ … ─┬─ SIGTERM ─ hand over ─ stop accepting ─ close sessions ─ release LUs ─ retire
//!                                                   └─ declared down, fenced ─ reset sessions ─ re-execute (same process)
//! ```
//!
//! An instance is one run of the daemon. It registers in the LUS map at startup, and retires (marks itself stopped) at
//! shutdown. The order of the steps after the registration is in [`lusd_control::control_plane`], which the simulation
//! runs too.

use lusd_control::floating::PortalAgent;
use lusd_control::floating::helper::Helper;
use lusd_portal_helper::protocol::Request;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use lus_map::{Code, HealthSubject, InstanceKey};
use lus_map_store::{LoginStore, MapStore, RecordStore, SecretWatch, StoreError};
use lusd_ceph::{Cluster, WallClock};
use lusd_common::health::HealthChecks;
use lusd_control::control_plane::{
    ControlPlane, DisabledRules, MapFollower, SHUTDOWN_TIMEOUT, Settings, Setup, TaskKind,
};
use lusd_control::links::PeerLinks;
use lusd_control::map::reconnect::Reconnector;
use lusd_control::map::register::{self, EndReason, Registration};
use lusd_control::map::rolling_restart::RollingRestart;
use lusd_control::map::view::LocalDaemon;
use lusd_control::map::{location, logins, restored, secrets};
use lusd_control::mgr_reporter::MgrReporter;
use lusd_control::portals::{self, PortalFinder};
use lusd_control::rados::Rados;
use lusd_control::rados::clients::DataClient;
use lusd_control::rados::librbd::{self, Ceph};
use lusd_control::self_isolation::SelfIsolation;
use lusd_nvme_tcp::ports::Ports;
use lusd_peer::{HeartbeatThread, Peers};
use lusd_rbd::fence_proof::LibradosProofs;
use lusd_rbd::settings::LibradosSettings;
use lusd_tcp::listener::Bound;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{error, info, warn};

use self::front_end::IscsiFrontEnd;
use self::retry::{PersistentFailure, RetryPolicy, StartupBackoff, StartupReporter, step};
use crate::admin::Admin;
use crate::config::{Config, Environment, with_port};
use crate::crash::evidence::{self, Recorder};
use crate::data_path::DataPath;
use crate::links;
use crate::log::Log;
use crate::metrics;
use crate::process::{self, Detached, RestartState};
use crate::service_map::{self, Sources};
use crate::serving::DaemonState;

mod connect;
mod front_end;
mod limits;
mod map_copy;
mod options;
mod restore;
pub mod retry;
mod security_health;

/// How often to report suppressed log messages and check the health of the log.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Added to `lus_drain_timeout` when extending systemd's stop timeout. It covers the shutdown steps that remain after
/// the LUs have been handed over to other daemons.
const STOP_MARGIN: Duration = Duration::from_secs(30);
/// Exit code after a second termination signal: 128 + SIGTERM, following shell convention.
const EXIT_TERMINATED: u8 = 128 + 15;

/// The components and tasks of a running daemon.
struct Running {
    control: Cluster,
    store: MapStore,
    /// The links to other daemons, until the portal agent has taken this handle.
    peers: Option<Peers>,
    plane: ControlPlane<IscsiFrontEnd>,
    service: DataPath,
    native: Arc<lusd_native::Service>,
    large_writes: Arc<lusd_rbd::LargeWrites>,
    secrets: SecretWatch,
    /// Sends heartbeats to peer daemons.
    heart: Option<HeartbeatThread>,
    recorder: Recorder,
    config: Config,
}

/// The sockets that the process has opened or received before it dropped its privileges.
#[derive(Debug)]
pub struct Inherited {
    /// The iSCSI listeners that the service manager has kept from a crashed daemon.
    pub listeners: Vec<TcpListener>,
    /// The socket of `lusd-portal-helper`, or the reason why it is not running.
    pub helper: Result<UnixDatagram, String>,
}

/// The reason why [`run`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOutcome {
    /// The daemon shut down cleanly on a signal.
    Stopped,
    /// This run of the daemon has ended, for example because it was fenced. The process must re-execute itself.
    Restart(RestartState),
}

/// Handles SIGTERM or SIGINT during startup. Exits cleanly if the daemon is set to retry failed startups. Otherwise
/// returns an error, because the process that launched lusd is waiting to learn whether it started.
fn signal_during_startup(retry_policy: RetryPolicy, how: &str) -> anyhow::Result<RunOutcome> {
    if retry_policy == RetryPolicy::None {
        bail!("{how} while starting");
    }
    info!("{how} while starting: stopping");
    Ok(RunOutcome::Stopped)
}

/// Runs the daemon until SIGTERM or SIGINT, or until it has to restart, for example after being fenced.
///
/// # Errors
/// Any fatal error during startup, operation or shutdown.
pub async fn run(
    config: Config,
    environment: &Environment,
    log: Log,
    detached: Option<Detached>,
    earlier: Option<RestartState>,
    inherited: Inherited,
) -> anyhow::Result<RunOutcome> {
    let begun = Instant::now();
    let helper = Helper::start(inherited.helper);
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
    let health_checks = Arc::<HealthChecks>::default();
    tokio::spawn(maintain_log(log.clone(), health_checks.clone()));
    tokio::spawn(process::release_memory());
    // The admin socket closes when this function returns.
    let admin = Admin::start(config.clone(), log.clone(), health_checks.clone());
    let retry_policy =
        RetryPolicy::of(config.run.retry_startup, earlier).under_manager(process::has_service_manager());
    let started = tokio::select! {
        started = retry::with_extended_timeout(start_with_retries(earlier, config, environment, retry_policy, health_checks, inherited.listeners)) => started,
        _ = terminate.recv() => return signal_during_startup(retry_policy, "terminated"),
        _ = interrupt.recv() => return signal_during_startup(retry_policy, "interrupted"),
    };
    let mut running = match started {
        Ok(running) => running,
        Err(error) => match error.downcast_ref() {
            // Re-execute instead of retrying in place, so that everything the failed startup opened is certain to be
            // closed.
            Some(FailedAfterRegistration(key)) if retry_policy.should_retry(&error, Duration::ZERO) => {
                error!("{error:#}");
                return Ok(RunOutcome::Restart(RestartState::next(earlier, begun.elapsed(), key.up_from)));
            }
            _ => return Err(error),
        },
    };
    running.self_isolate_when_partitioned(helper.clone());
    running.hold_floating_portals(helper.clone());
    let serving = Arc::new(running.serving());
    // The metrics server stops when this function returns.
    let link_ip = links::local_ip(&running.control, &running.config);
    let _metrics = metrics::http::Server::start(serving.clone(), link_ip);
    admin.set_running(serving, running.plane.map_watch().report_queries());
    if let Some(detached) = detached {
        detached.ready()?;
    }
    process::notify_service_manager("READY=1\nSTATUS=up");
    info!("ready");
    let reason = tokio::select! {
        _ = terminate.recv() => {
            info!("SIGTERM: stopping");
            None
        }
        _ = interrupt.recv() => {
            info!("SIGINT: stopping");
            None
        }
        reason = running.plane.wait_for_end() => Some(reason),
    };
    if let Some(reason) = reason {
        if let EndReason::PoolRegained(_)
        | EndReason::Rekeyed
        | EndReason::ClockSetBack
        | EndReason::Disconnected { can_hand_over: true } = reason
        {
            info!(%reason, "restarting");
            // This daemon can still serve I/O, so hand its LUs over to other daemons before restarting.
            tokio::select! {
                () = running.plane.leave() => {}
                _ = terminate.recv() => return running.drain().await.map(|()| RunOutcome::Stopped),
            }
        }
        // Another daemon may already be waiting for this one's floating addresses.
        helper.send(Request::Reset);
        let mut stop = async || {
            tokio::select! {
                _ = terminate.recv() => anyhow!("terminated while preparing to restart"),
                _ = interrupt.recv() => anyhow!("interrupted while preparing to restart"),
            }
        };
        let ended = running.end_instance(reason, earlier, begun.elapsed(), stop()).await?;
        // Check for a pending signal, which would be lost across the re-exec.
        return tokio::select! {
            biased;
            error = stop() => Err(error),
            () = std::future::ready(()) => Ok(ended),
        };
    }
    process::notify_service_manager("STOPPING=1");
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        warn!(
            "second signal received: exiting immediately; the next instance will fence the remaining clients"
        );
        log.flush_pending();
        lusd_ceph::exit_immediately(EXIT_TERMINATED);
    });
    running.drain().await.map(|()| RunOutcome::Stopped)
}

/// Error context for a startup that failed after the daemon had registered itself in the LUS map.
#[derive(Debug, thiserror::Error)]
#[error("{0} cannot serve")]
struct FailedAfterRegistration(InstanceKey);

/// Starts the daemon, retrying as the retry policy allows. After a re-exec, first waits for the restart backoff.
async fn start_with_retries(
    earlier: Option<RestartState>,
    config: Config,
    environment: &Environment,
    retry_policy: RetryPolicy,
    health_checks: Arc<HealthChecks>,
    mut listeners: Vec<TcpListener>,
) -> anyhow::Result<Running> {
    if let Some(earlier) = earlier {
        let pause = earlier.backoff();
        info!(restarts = earlier.count, after = earlier.up_from.0, pause_s = pause.as_secs(), "restarting");
        tokio::time::sleep(pause).await;
    }
    let mut backoff = StartupBackoff::default();
    let (mut reporter, mut persistent) =
        (StartupReporter::new(&config, health_checks), PersistentFailure::default());
    loop {
        let (mut control, listeners) = (None, std::mem::take(&mut listeners));
        let error = match start(
            config.clone(),
            environment,
            earlier,
            &reporter.health_checks,
            &mut control,
            listeners,
        )
        .await
        {
            Ok(running) => {
                reporter.clear();
                return Ok(running);
            }
            Err(error) => error,
        };
        // Hosts should be refused rather than wait in the backlog of a daemon that cannot start.
        process::discard_stored_listeners();
        if error.is::<FailedAfterRegistration>()
            || !retry_policy.should_retry(&error, persistent.record(&error))
        {
            return Err(error);
        }
        // A restore during the startup is no fault, and the next attempt reads the new map.
        if !error.downcast_ref().is_some_and(StoreError::is_superseded) {
            reporter.report(&error, control).await;
        }
        tokio::time::sleep(backoff.next().unwrap_or_default()).await;
    }
}

/// A starting daemon that has registered itself in the LUS map but does not serve I/O yet.
struct Registered {
    config: Config,
    control: Cluster,
    /// Older than all RADOS clients.
    clock: WallClock,
    /// The same RADOS client as `control`, wrapped in the trait object that the control plane uses.
    control_client: DataClient,
    store: MapStore,
    service: DataPath,
    native: Arc<lusd_native::Service>,
    large_writes: Arc<lusd_rbd::LargeWrites>,
    secrets: SecretWatch,
    bound: Bound,
    peer_listener: Option<links::PeerListener>,
    rados: Arc<dyn Rados>,
    clients: Vec<DataClient>,
    registration: Registration,
    /// True if the LUS map already listed an earlier run of this daemon.
    had_earlier_instance: bool,
    finder: PortalFinder,
    /// The portal addresses that were registered in the map.
    registered_portals: Vec<std::net::SocketAddr>,
}

async fn start(
    config: Config,
    environment: &Environment,
    earlier: Option<RestartState>,
    health_checks: &Arc<HealthChecks>,
    connected: &mut Option<Cluster>,
    listeners: Vec<TcpListener>,
) -> anyhow::Result<Running> {
    let registered = register(config, environment, earlier, health_checks, connected, listeners).await?;
    let key = registered.registration.key.clone();
    serve(registered, earlier.is_some()).await.map_err(|error| error.context(FailedAfterRegistration(key)))
}

/// Runs the startup steps that must precede opening any image. Stores the control plane's RADOS client in `connected`
/// as soon as it is connected.
async fn register(
    config: Config,
    environment: &Environment,
    earlier: Option<RestartState>,
    health_checks: &Arc<HealthChecks>,
    connected: &mut Option<Cluster>,
    listeners: Vec<TcpListener>,
) -> anyhow::Result<Registered> {
    let options = config.cluster_options();
    // After a power failure, NTP may correct the clock while the daemon waits for Ceph.
    let (clock, (control, mut config, (store, map))) = loop {
        let reach_map = async {
            let control = step("the monitors", connect::connect(&config, &options)).await?;
            *connected = Some(control.clone());
            // From here on, new clients need no name server.
            let _ = options.monitors.refresh(&control).await;
            let config = options::with_central(config.clone(), &control, environment, health_checks).await?;
            let opened = step("the LUS map", register::open_map(&control, &config.pool)).await?;
            anyhow::Ok((control, config, opened))
        };
        let mut clock = WallClock::default();
        tokio::select! {
            reached = reach_map => break (clock, reached?),
            step = clock.until_set_back() => warn!(seconds = step.as_secs(), "the clock was set back: connecting again"),
        }
    };
    register::check_enabled(&map)?;
    if let Some(earlier) = earlier.filter(|_| !restored::has_old_instance(&map, &config.id)) {
        register::check_not_superseded(&map, &config.id, earlier.up_from)?;
    }
    evidence::commit_saved(&config, &store).await?;
    config.resolve_subnets(&portals::own_ips(&map))?;
    if config.differences().all(|(name, ..)| name != "lus_portal") {
        portals::complete_default(&mut config.portals);
        if config.differences().all(|(name, ..)| name != "lus_nvme_portals") {
            portals::complete_default(&mut config.nvme_portals);
        }
    }
    // Bind the portals before testing that the daemon may blocklist clients: every such test creates a new OSD map, and
    // startup may be retried for a long time while a portal address is missing.
    let bound = Bound::with_inherited(&config.portals, listeners)?;
    // Log the configuration only now, so that the failed attempts before this point do not repeat it.
    options::report(&config, health_checks);
    limits::fit_to_open_files(&mut config.limits, process::open_files_max(), health_checks);
    info!(fsid = control.fsid(), client = %control.address(), "connected");
    // A daemon that cannot blocklist RADOS clients must not register.
    if register::has_crashed(&map, &config.id) {
        register::check_fencing_caps(&control, &identity(&config)).await?;
    } else {
        register::check_fencing(&control, &options, &identity(&config)).await?;
    }
    process::limit_caches(config.shards, config.data_clients * config.data_client_threads);
    let service = DataPath::with_health_checks(config.limits.clone(), config.shards, health_checks.clone());
    let (data_path, checks) = (service.clone(), health_checks.clone());
    let secrets = secrets::follow(&control, &config.pool, &map, move |secrets| {
        limits::report(&checks, "secrets", secrets.count(), lus_map::secrets::SECRETS_MAX);
        data_path.set_secrets(secrets);
    })
    .await?;
    let native = lusd_native::Service::new(
        config.native_reads,
        config.shards,
        config.data_clients,
        limits::native_sockets_max(process::open_files_max()),
    );
    native.set_paths(config.native_paths());
    // Each tick pings the watch of every open image. Unlike the map's watch, those last for 30 s by default.
    let options = options
        .for_images()
        .without_eviction()
        .tuned(config.data_client_threads)
        .option("objecter_tick_interval", "3");
    let large_writes = lusd_rbd::LargeWrites::new(config.large_write_limit as u64);
    let rados: Arc<dyn Rados> = Arc::new(Ceph {
        options,
        native: native.clone(),
        large_writes: large_writes.clone(),
        copy_memory: lusd_rbd::CopyMemory::new(config.limits.buffers.total as u64),
        health_checks: health_checks.clone(),
        full_pool_wait: service.block.full_pool_wait.clone(),
    });
    let clients = connect_clients(&rados, config.data_clients).await?;
    let ceph = control.address().to_string().parse().ok().and_then(|client| portals::ip_of(&client));
    let finder = PortalFinder {
        listens: config.portals.clone(),
        configured: config.announced.clone(),
        ceph,
        cluster_networks: lus_map::Network::parse_list(
            &control.conf_get("cluster_network").unwrap_or_default(),
        ),
    };
    let registered_portals = finder.scan(&[&map]).portals;
    let had_earlier_instance = map.daemon(&config.id).is_some();
    restored::mark_logins(&store, &map, &config.id).await;
    let peer_listener = links::PeerListener::open(&control, &config, health_checks).await?;
    let peer = peer_listener.as_ref().and_then(links::PeerListener::address);
    let control_client = librbd::client(control.clone())?;
    let registration = register::register(
        &store,
        &identity(&config),
        registered_portals.clone(),
        peer,
        &control_client,
        &clients,
    )
    .await?;
    Ok(Registered {
        config,
        control,
        clock,
        control_client,
        store,
        service,
        native,
        large_writes,
        secrets,
        bound,
        peer_listener,
        rados,
        clients,
        registration,
        had_earlier_instance,
        finder,
        registered_portals,
    })
}

/// Completes startup: starts the control tasks and the I/O threads (shards), and begins listening. `again` is true
/// after a re-exec.
async fn serve(registered: Registered, again: bool) -> anyhow::Result<Running> {
    let Registered {
        config,
        control,
        clock,
        control_client,
        store,
        service,
        native,
        large_writes,
        secrets,
        bound,
        peer_listener,
        rados,
        clients,
        registration,
        had_earlier_instance,
        finder,
        registered_portals,
    } = registered;
    let activity = metrics::top_responder(service.clone(), &registration.key);
    let follower = MapFollower::start(&store, &registration.key, Some(activity)).await?;
    service_map::register(&control, &config).await;
    let has_plain_links = peer_listener.is_some() && !config.peer_secure;
    let security_health =
        security_health::monitor(control.clone(), service.clone(), follower.maps(), has_plain_links);
    let has_shards = Arc::<AtomicBool>::default();
    let linked = peer_listener.map(|listener| {
        listener.start(registration.key.clone(), follower.maps(), &service, has_shards.clone())
    });
    let (peers, heart) = linked.transpose()?.unzip();
    let (group_tag, up_from) = (registration.group_tag, registration.key.up_from);
    let fsid = follower.maps().borrow().fsid();
    let recorder = Recorder::start(&config, &store, fsid, &registration.key)?;
    let setup = Setup {
        identity: identity(&config),
        registration,
        had_earlier_instance,
        local: LocalDaemon {
            id: config.id.clone(),
            up_from,
            group_tag,
            portals: if config.announced.is_empty() { &config.portals } else { &config.announced }.clone(),
            announced: config.announced.clone(),
            ceph: finder.ceph,
        },
        settings: settings(&config),
        rados,
        control: control_client,
        clients,
        store: store.clone(),
        follower,
        secrets: Some(secrets.refresher()),
        links: peers.clone().map(|peers| Arc::new(peers) as Arc<dyn PeerLinks>),
        service: service.tasks.clone(),
        crashes: recorder.tracker.clone(),
        on_drain_progress: extend_stop_timeout,
        disabled_rules: DisabledRules::default(),
    };
    let plane =
        ControlPlane::start(setup, || IscsiFrontEnd::start(&service, bound, group_tag, has_shards)).await?;
    let (key, health_checks) = (plane.key().clone(), service.block.health_checks.clone());
    let mut running = Running {
        control,
        store: store.clone(),
        peers: peers.clone(),
        plane,
        service,
        native,
        large_writes,
        secrets,
        heart,
        recorder,
        config,
    };
    running.start_reconnector(&store, clock, again);
    let settings = LibradosSettings(running.control.clone());
    let proofs = LibradosProofs::new(
        running.control.clone(),
        running.config.cluster_options(),
        running.config.pool.clone(),
    );
    running
        .plane
        .spawn(TaskKind::Monitor, running.native.clone().run(settings, proofs, health_checks.clone()));
    running.plane.spawn(TaskKind::Monitor, security_health);
    let ceph_options = options::monitor_ceph_options(running.control.clone(), health_checks.clone());
    running.plane.spawn(TaskKind::Monitor, ceph_options);
    running.serve_nvme(finder.clone());
    running.announce_location();
    running.keep_map_copy();
    let announce = portals::follow(
        finder,
        store.clone(),
        health_checks,
        key,
        running.plane.map_watch().maps(),
        registered_portals,
    );
    running.plane.spawn(TaskKind::Announcer, announce);
    running.report_status(&store, peers.as_ref());
    Ok(running)
}

fn identity(config: &Config) -> register::Identity {
    register::Identity { id: config.id.clone(), hostname: config.hostname.clone(), pool: config.pool.clone() }
}

fn settings(config: &Config) -> Settings {
    Settings {
        blocklist_expire: config.blocklist_expire,
        open_parallel: config.open_parallel,
        soft_threshold_percent: config.soft_threshold_percent,
        pool_usage_interval: config.pool_usage_interval,
        drain_timeout: config.drain_timeout,
    }
}

/// During shutdown, asks systemd to wait another `drain_timeout`, plus a margin, before it kills the daemon.
fn extend_stop_timeout(drain_timeout: Duration) {
    let time = (drain_timeout + STOP_MARGIN).as_micros();
    process::notify_service_manager(&format!("EXTEND_TIMEOUT_USEC={time}"));
}

async fn connect_clients(rados: &Arc<dyn Rados>, count: usize) -> anyhow::Result<Vec<DataClient>> {
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..count {
        let rados = rados.clone();
        tasks.spawn(async move { rados.connect().await });
    }
    let clients: Result<Vec<_>, _> = tasks.join_all().await.into_iter().collect();
    clients.context("cannot connect a RADOS data client")
}

impl Running {
    /// Starts the tasks that open the NVMe/TCP ports while a subsystem exists, and record them in the map.
    fn serve_nvme(&mut self, finder: PortalFinder) {
        let (listening, open) = watch::channel(Vec::new());
        let portals = self.config.nvme_portals.clone();
        let ports = Ports {
            service: self.service.nvme.clone(),
            discovery: self
                .config
                .nvme_discovery_port
                .map(|port| with_port(&portals, port))
                .unwrap_or_default(),
            portals,
            listening,
            applied: self.plane.reconciler().epoch.clone(),
            stop: self.plane.front_end().stop_signal(),
        };
        tokio::spawn(ports.run());
        let (me, maps) = (self.plane.key().clone(), self.plane.map_watch().maps());
        self.plane
            .spawn(TaskKind::Announcer, portals::follow_nvme(finder, self.store.clone(), me, maps, open));
    }

    /// Starts the task that records the daemon's `crush_location` in the map.
    fn announce_location(&mut self) {
        let (me, maps) = (self.plane.key().clone(), self.plane.map_watch().maps());
        let health_checks = self.service.block.health_checks.clone();
        let task = location::follow(self.control.clone(), self.store.clone(), me, maps, health_checks);
        self.plane.spawn(TaskKind::Announcer, task);
    }

    /// Starts the task that takes this daemon out of service while it reaches no other daemon.
    fn self_isolate_when_partitioned(&mut self, helper: Arc<Helper>) {
        let Some(peers) = &self.peers else { return };
        let self_isolation = SelfIsolation {
            me: self.plane.key().clone(),
            store: self.store.clone(),
            maps: self.plane.map_watch().maps(),
            links: peers.connectivity(),
            service: self.service.tasks.clone(),
            helper,
            condition: self.plane.condition(),
        };
        self.plane.spawn(TaskKind::SelfIsolation, self_isolation.run());
    }

    /// Starts the task that serves the floating portals which the map places on this daemon.
    fn hold_floating_portals(&mut self, helper: Arc<Helper>) {
        let keeper = helper.clone();
        let _ = self
            .service
            .iscsi
            .keep_floating
            .set(Box::new(move |socket| Box::new(keeper.keep_socket(socket))));
        let agent = PortalAgent {
            me: self.plane.key().clone(),
            store: self.store.clone(),
            maps: self.plane.map_watch().maps(),
            applied: self.plane.reconciler().epoch.clone(),
            service: self.service.block.clone(),
            helper,
            peers: self.peers.take(),
            listen: self.plane.front_end().floating_listener(self.service.iscsi.clone()),
            cut_off: Default::default(),
        };
        self.plane.spawn(TaskKind::PortalAgent, agent.run());
    }

    /// Starts the task that restarts the daemon when it needs new RADOS clients.
    fn start_reconnector(&mut self, store: &MapStore, clock: WallClock, has_restarted: bool) {
        let service = self.service.block.clone();
        let (store, me) = (store.clone(), self.plane.key().clone());
        let reconnector = Reconnector {
            options: self.config.cluster_options(),
            pool: self.config.pool.clone(),
            control: self.control.clone(),
            clients: self.plane.data_clients(),
            follow: self.plane.map_watch().clone(),
            missing_caps: self.plane.missing_caps(),
            condition: self.plane.condition(),
            turn: RollingRestart { store, me, health_checks: service.health_checks.clone() },
            service,
            clock,
            has_restarted,
        };
        self.plane.end_on(TaskKind::AccessMonitor, reconnector.run());
    }

    /// Starts reporting the daemon's status to Ceph's service map.
    fn report_status(&mut self, store: &MapStore, peers: Option<&Peers>) {
        let (maps, reconciler) = (self.plane.map_watch().maps(), self.plane.reconciler());
        let (overview_sender, overview) = watch::channel(String::new());
        let reporter = MgrReporter {
            store: store.clone(),
            records: RecordStore::new(store.objects()),
            logins: LoginStore::new(store.objects()),
            maps: maps.clone(),
            pool: self.config.pool.clone(),
            leads: self.plane.leads(),
        };
        let sources = Sources {
            id: self.config.id.clone(),
            pool: self.config.pool.clone(),
            service: self.service.clone(),
            maps,
            epoch: reconciler.epoch.clone(),
            counts: reconciler.counts.clone(),
            leads: self.plane.leads(),
            overview,
            native: self.native.clone(),
            connectivity: peers.map(Peers::connectivity),
        };
        let report = service_map::report(self.control.clone(), sources);
        self.plane
            .spawn(TaskKind::Reporter, async move { tokio::join!(report, reporter.run(overview_sender)).0 });
        let max = &self.service.iscsi.limits;
        self.plane.spawn(
            TaskKind::Reporter,
            limits::monitor(self.service.tasks.clone(), max.sessions, max.connections),
        );
    }

    /// Returns the handles that the admin socket needs. Shutdown does not wait for any of them to be dropped.
    fn serving(&self) -> DaemonState {
        let reconciler = self.plane.reconciler();
        DaemonState {
            config: self.config.clone(),
            key: self.plane.key().clone(),
            service: self.service.clone(),
            maps: self.plane.map_watch().maps(),
            epoch: reconciler.epoch.clone(),
            counts: reconciler.counts.clone(),
            leads: self.plane.leads(),
            units: reconciler.list_requests.clone(),
            fences: self.plane.fence_count(),
            large_writes: self.large_writes.clone(),
            native: self.native.clone(),
        }
    }

    /// Ends this run of the daemon. The process then restarts, unless a newer process has registered with the same
    /// daemon ID. `stop` resolves on a termination signal.
    async fn end_instance(
        self,
        reason: EndReason,
        earlier: Option<RestartState>,
        lived: Duration,
        stop: impl Future<Output = anyhow::Error>,
    ) -> anyhow::Result<RunOutcome> {
        let is_restore = reason.is_restore();
        // List the hosts before their sessions are reset.
        let connected =
            logins::connected(&self.service.tasks.login_tracker, &self.config.id, self.store.origin().when);
        self.plane.end(&reason).await?;
        // Hosts must not wait in the backlog of a listener that nobody accepts from.
        process::discard_stored_listeners();
        if is_restore {
            self.prepare_restored_map(connected, stop).await?;
        }
        let hang = match reason {
            EndReason::HungIo { evidence, .. } => Some(*evidence),
            _ => self.plane.await_hang().await,
        };
        // A restore is no failure of the daemon, and must not lengthen its next pause. Neither does a hang, because the
        // search for its cause needs the daemon back, and each round takes seconds by itself.
        let earlier = earlier.filter(|_| (hang.is_none() || !self.config.suspends_disks) && !is_restore);
        if let Some(hang) = hang {
            evidence::report_hang(hang).await;
        }
        Ok(RunOutcome::Restart(RestartState::next(earlier, lived, self.plane.key().up_from)))
    }

    /// Shuts down cleanly. Any RADOS client that cannot be shut down in time is blocklisted by the daemon's next run.
    async fn drain(self) -> anyhow::Result<()> {
        let stopped = self.plane.stop().await?;
        drop((self.secrets, self.store, self.recorder));
        stopped.retire().await;
        // Stop heartbeats only after the clean shutdown is recorded in the LUS map, or the other daemons would conclude
        // that this daemon has died.
        let heart = self.heart;
        let _ = tokio::task::spawn_blocking(move || drop(heart)).await;
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.control.shutdown()).await.is_err() {
            warn!("timed out shutting down the RADOS control client");
        }
        info!("stopped");
        Ok(())
    }
}

/// Reopens the log on SIGHUP, reports suppressed messages, and raises a health check if the log cannot be written.
async fn maintain_log(log: Log, health_checks: Arc<HealthChecks>) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    let mut tick = tokio::time::interval(LOG_INTERVAL);
    loop {
        tokio::select! {
            _ = hangup.recv() => log.reopen(),
            _ = tick.tick() => log.report_suppressed(),
        }
        match log.fault() {
            Some(text) => drop(health_checks.raise(Code::DaemonLog, HealthSubject::Daemon, text)),
            None => drop(health_checks.clear(Code::DaemonLog, &HealthSubject::Daemon)),
        }
    }
}
