//! Entry point of the `lusd` daemon. See `lusd --help` for usage.
#![forbid(unsafe_code)]

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use lusd::app::{self, Inherited, RunOutcome};
use lusd::config::{self, Config, ConfigError, Environment, cli};
use lusd::crash::{self, Reporter};
use lusd::log::{self, Log};
use lusd::process::{self, ConfCopy, Detached, HelperSocket, PidFile, RestartState};
use lusd_control::map::register::EndReason;
use lusd_malloc as _;
use tracing::{error, info, warn};

/// Number of worker threads for the control plane. Connections run on separate I/O threads (shards).
const CONTROL_THREADS: usize = 2;
/// Timeout for shutting down the runtime, so that a hung librados call cannot block the exit.
const RUNTIME_SHUTDOWN: Duration = Duration::from_millis(500);
/// Exit code for errors that have no errno.
const EXIT_OTHER: u8 = 1;
/// Exit code when a newer process has registered with the same daemon ID. The service manager must not restart this
/// one.
const EXIT_SUPERSEDED: u8 = 17;

fn main() {
    let code = match prepare() {
        Ok(Start::Print(text)) => {
            // Ignore write errors: the reader may have closed the pipe.
            let _ = std::io::stdout().write_all(text.as_bytes());
            0
        }
        Ok(Start::Run(config, environment)) => match start(*config, &environment) {
            Ok(code) => code,
            Err(error) => fail(exit_code(&error), &format!("{error:#}")),
        },
        Err(error) => fail(error.exit_code(), &error.to_string()),
    };
    // A client can outlive the daemon's work, such as that of a fence proof which has just begun.
    lusd_ceph::exit_after_closing(code)
}

enum Start {
    Print(String),
    Run(Box<Config>, Environment),
}

fn version() -> String {
    format!("lusd version {}\n", env!("CARGO_PKG_VERSION"))
}

fn prepare() -> Result<Start, ConfigError> {
    let environment = Environment::of_process();
    let args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let mut cli = config::arguments(args, &environment)?;
    if cli.help {
        return Ok(Start::Print(cli::help()));
    }
    if cli.version {
        return Ok(Start::Print(version()));
    }
    cli.conf = ConfCopy::inherited().or(cli.conf);
    let mut config = Config::local(cli, &environment)?;
    config.monitors = process::inherited_monitors();
    Ok(Start::Run(Box::new(config), environment))
}

fn start(mut config: Config, environment: &Environment) -> anyhow::Result<u8> {
    let working_dir = std::env::current_dir().ok();
    let earlier = RestartState::of_process();
    let detached = match earlier {
        Some(_) => (!config.run.foreground).then(Detached::again),
        None => Detached::enter()?,
    };
    if !config.run.foreground && detached.is_none() {
        return process::detach();
    }
    let listeners = process::take_stored_listeners();
    let (user, group) = process::resolve_user(config.run.setuser.as_deref(), config.run.setgroup.as_deref())?;
    let helper = HelperSocket::open(user, group);
    let conf = config.conf.as_deref().and_then(ConfCopy::read);
    process::become_user(user, group)?;
    let log = log::start(&config.run, config.run.retry_startup || earlier.is_some())?;
    if let Some(conf) = conf
        && let Some(copy) = conf.keep_if_unreadable().context("cannot keep a copy of ceph.conf")?
    {
        let (original, path) = (conf.original().display(), copy.display());
        info!(
            "the daemon's user cannot read {original}; its copy {path} applies until the daemon is started again"
        );
        config.conf = Some(copy);
    }
    crash::install_handlers(log.clone(), Reporter::new(&config));
    let ended =
        run_daemon(config, environment, &log, detached, earlier, working_dir.as_deref(), (listeners, helper));
    log.flush_pending();
    ended
}

fn run_daemon(
    config: Config,
    environment: &Environment,
    log: &Log,
    detached: Option<Detached>,
    earlier: Option<RestartState>,
    working_dir: Option<&Path>,
    (listeners, helper): (Vec<TcpListener>, HelperSocket),
) -> anyhow::Result<u8> {
    info!("{}, process lusd, pid {}, {}", version().trim_end(), std::process::id(), config.name);
    match process::raise_open_files() {
        Some(limit) => info!(limit, "open files"),
        None => info!("open files: no limit"),
    }
    let pid_file = config.run.pid_file.as_deref().map(PidFile::write).transpose()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name("lus-control")
        .enable_all()
        .build()?;
    process::guard_runtime(&runtime)?;
    let inherited = Inherited { listeners, helper: helper.connect() };
    let (monitors, conf) = (config.monitors.clone(), config.conf.clone());
    let ended = runtime.block_on(app::run(config, environment, log.clone(), detached, earlier, inherited));
    // Only a crash leaves the listeners with the service manager.
    process::discard_stored_listeners();
    if let Ok(RunOutcome::Restart(restart)) = &ended {
        warn!("restarting in place");
        log.flush_pending();
        let error = process::reexec(*restart, working_dir, helper, &monitors, conf.as_deref());
        error!(%error, "cannot re-execute the daemon");
        return Err(error.into());
    }
    if let Err(error) = &ended {
        error!("{error:#}");
    }
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN);
    drop(pid_file);
    if ended.is_ok() {
        info!("ended");
    } else {
        warn!("ended");
    }
    ended.map(|_| 0)
}

/// Returns the errno from Ceph or the system as the exit code, as Ceph's programs do.
fn exit_code(error: &anyhow::Error) -> u8 {
    if matches!(error.downcast_ref(), Some(EndReason::Superseded { .. })) {
        return EXIT_SUPERSEDED;
    }
    let number = app::retry::ceph_error(error).map(|error| error.errno().raw()).or_else(|| {
        error.chain().find_map(|cause| {
            let store = cause.downcast_ref::<lus_map_store::StoreError>().map(|error| error.errno());
            store.or_else(|| cause.downcast_ref().and_then(std::io::Error::raw_os_error))
        })
    });
    number.and_then(|number| u8::try_from(number).ok()).filter(|number| *number != 0).unwrap_or(EXIT_OTHER)
}

fn fail(code: u8, text: &str) -> u8 {
    // Standard error may be closed. The exit code still reports the failure.
    let _ = writeln!(lusd_common::blocking::Blocking(std::io::stderr()), "lusd: {text}");
    code
}
