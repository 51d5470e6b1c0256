//! The admin socket: `ceph daemon client.lus.ID COMMAND`, as with Ceph's own daemons.
//!
//! ```text
//!   client ─► socket (limits) ─► command (table, parser) ─► Shared::execute ─┬─ process state: options, log
//!                                                                            ├─ DaemonState: map, sessions; LUs from the reconciler
//!                                                                            └─ shards, by broadcast with a timeout
//! ```
//!
//! The socket opens at process start, so it also responds while startup is waiting for the monitors. It runs on the
//! control runtime.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lus_map::{Code, HealthSubject};
use lus_map_store::ReportQueries;
use lusd_block::shard::in_flight::InFlight;
use lusd_block::stats::io::Kind;
use lusd_block::stats::op_tracker::{self, TrackedOp};
use lusd_common::health::HealthChecks;
use lusd_control::map::reconcile::{Counts, LuStatus};
use lusd_control::owner::State;
use lusd_tasks::registry::{Nexus, SessionSnapshot, end_connections};
use nix::errno::Errno;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value, json};
use tokio::net::UnixListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::level_filters::LevelFilter;
use tracing::{info, warn};

use self::command::{Command, CommandError, Filter, Request};
use self::socket::SocketFile;
use crate::config::{Config, Source, options};
use crate::log::Log;
use crate::metrics::perf;
use crate::serving::DaemonState;

pub mod command;
mod native;
mod report;
pub mod socket;

/// Retry interval when the admin socket cannot be opened.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for an admin command's query to an I/O thread (shard) or to the task that applies LUS map changes (the
/// reconciler). The response names the component that timed out.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Version of Ceph's admin socket protocol, returned in response to a ping.
const PROTOCOL: &str = "2";
/// Maximum number of operations that `dump_ops_in_flight` lists. Any further ones are only counted.
const OPS_SHOWN_MAX: usize = 1000;

struct Shared {
    log: Log,
    health_checks: Arc<HealthChecks>,
    config: Mutex<Config>,
    serving: Mutex<Option<Arc<DaemonState>>>,
    file: Mutex<Option<SocketFile>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// The admin socket server. Dropping it stops the server and removes the socket file.
pub struct Admin {
    shared: Arc<Shared>,
    task: Option<JoinHandle<()>>,
}

impl Drop for Admin {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
        drop(lock(&self.shared.file).take());
    }
}

impl Admin {
    /// Opens the socket named in `config`. Failure is not fatal: the open is retried in the background.
    pub fn start(config: Config, log: Log, health_checks: Arc<HealthChecks>) -> Self {
        let path = config.run.admin_socket.clone();
        let shared = Arc::new(Shared {
            log,
            health_checks,
            config: Mutex::new(config),
            serving: Mutex::default(),
            file: Mutex::default(),
        });
        let task = path.map(|path| {
            let opened = shared.open(&path);
            tokio::spawn(shared.clone().run(path, opened))
        });
        Self { shared, task }
    }

    /// Enables the commands that need a running daemon, and answers `lus report` until the map watch ends. Called when
    /// startup is complete.
    pub fn set_running(&self, serving: Arc<DaemonState>, reports: ReportQueries) {
        let (me, shared) = (serving.key.clone(), self.shared.clone());
        let mut config = lock(&self.shared.config);
        *config = serving.config.clone().with_log_of(&config);
        *lock(&self.shared.serving) = Some(serving);
        tokio::spawn(reports.answer(me, move || shared.clone().report()));
    }
}

/// Parses and executes one request, and returns the response text.
async fn handle_request(shared: Arc<Shared>, request: Result<Vec<u8>, CommandError>) -> String {
    let answered = async {
        let Request { command, compact } = Request::parse(&request?)?;
        if command == Command::Ping {
            // Clients check the length of the ping response, so send the bare version without JSON quoting.
            return Ok(PROTOCOL.to_owned());
        }
        let answer = shared.execute(command).await?;
        Ok::<_, CommandError>(if compact { answer.to_string() } else { format!("{answer:#}\n") })
    };
    answered.await.unwrap_or_else(|refusal| refusal.to_string())
}

impl Shared {
    /// Opens the socket. On failure, raises a health check and returns `None`.
    fn open(&self, path: &Path) -> Option<UnixListener> {
        match socket::listen(path) {
            Ok((listener, file)) => {
                *lock(&self.file) = Some(file);
                self.health_checks.clear(Code::DaemonSocket, &HealthSubject::Daemon);
                Some(listener)
            }
            Err(error) => {
                let text = format!("cannot open the admin socket {}: {error}", path.display());
                if self.health_checks.raise(Code::DaemonSocket, HealthSubject::Daemon, text) {
                    warn!(path = %path.display(), %error, "cannot open the admin socket; will retry");
                }
                None
            }
        }
    }

    async fn run(self: Arc<Self>, path: PathBuf, mut opened: Option<UnixListener>) {
        let listener = loop {
            match opened {
                Some(listener) => break listener,
                // A previous run of this daemon may still hold the socket, or its directory may not exist yet.
                None => tokio::time::sleep(OPEN_RETRY_INTERVAL).await,
            }
            opened = self.open(&path);
        };
        info!(path = %path.display(), "admin socket");
        socket::serve(listener, move |request| handle_request(self.clone(), request)).await;
    }

    async fn execute(&self, command: Command) -> Result<Value, CommandError> {
        match command {
            Command::Help => Ok(command::help()),
            Command::Descriptions => Ok(command::descriptions()),
            Command::Ping => Ok(PROTOCOL.into()),
            Command::Perf(show, Filter { logger, counter }) => {
                let groups = self.serving()?.own_metrics();
                Ok(perf::perf(&groups, show, logger.as_deref(), counter.as_deref()))
            }
            Command::Counters(show, Filter { logger, counter }) => {
                let groups = self.serving()?.metrics();
                Ok(perf::labelled(&groups, show, logger.as_deref(), counter.as_deref()))
            }
            Command::Version => Ok(json!({"version": env!("CARGO_PKG_VERSION")})),
            Command::Status => Ok(self.status()),
            Command::ConfigShow => Ok(self.options()),
            Command::ConfigDiff => Ok(self.differences()),
            Command::ConfigGet(name) => self.option(&name),
            Command::ConfigSet(name, value) => self.set_option(&name, &value),
            Command::Hosts => {
                let text = self.host_history().await?;
                let parsed = report::blocking(move || serde_json::from_str::<Value>(&text)).await?;
                parsed.map_err(|error| CommandError::new(Errno::EIO, error.to_string()))
            }
            Command::NvmeControllers => Ok(self.serving()?.service.nvme.controllers.to_json()),
            Command::Sessions => Ok(self.serving()?.sessions()),
            Command::KillSession(tsih) => self.serving()?.kill_session(tsih).await,
            Command::Units => self.serving()?.units().await,
            Command::NativeProve => native::prove(&self.serving()?.native).await,
            Command::NativeStatus => Ok(native::status(&self.serving()?.native)),
            Command::InFlight => Ok(self.serving()?.in_flight().await),
            Command::Slowest => {
                let ops = historic(&self.serving()?.service.block.op_tracker.slowest());
                Ok(
                    json!({"size": op_tracker::HISTORY_SIZE, "duration": op_tracker::HISTORY_DURATION.as_secs(), "ops": ops}),
                )
            }
            Command::Slow => {
                let ops = historic(&self.serving()?.service.block.op_tracker.slow());
                let threshold = op_tracker::SLOW_OP_THRESHOLD.as_secs();
                Ok(
                    json!({"num to keep": op_tracker::HISTORY_SIZE, "threshold to keep": threshold, "ops": ops}),
                )
            }
            Command::ReopenLog => {
                self.log.reopen();
                Ok(json!({}))
            }
        }
    }

    fn serving(&self) -> Result<Arc<DaemonState>, CommandError> {
        let serving = lock(&self.serving).clone();
        serving.ok_or_else(|| CommandError::new(Errno::EAGAIN, "the daemon is still starting: see 'status'"))
    }

    fn status(&self) -> Value {
        let mut status = {
            let config = lock(&self.config);
            json!({"id": config.id, "name": config.name, "pid": std::process::id(), "state": "starting"})
        };
        let report = self.health_checks.report();
        status["troubles"] = report.troubles.iter().map(|trouble| trouble.text.as_str()).collect();
        if let (Ok(serving), Value::Object(status)) = (self.serving(), &mut status) {
            status.extend(serving.status());
        }
        status
    }

    fn options(&self) -> Value {
        lock(&self.config)
            .options()
            .map(|(name, value, _)| (name.to_owned(), value.into()))
            .collect::<Map<_, _>>()
            .into()
    }

    fn differences(&self) -> Value {
        let config = lock(&self.config);
        let differences = config.differences().map(|(name, value, from)| {
            let default = options::find(name).map_or("", |row| row.default);
            (name.to_owned(), json!({"default": default, level(from): value, "final": value}))
        });
        json!({"diff": differences.collect::<Map<_, _>>()})
    }

    fn option(&self, name: &str) -> Result<Value, CommandError> {
        let row = find(name)?;
        let config = lock(&self.config);
        let value = config.options().find(|(name, ..)| *name == row.name).map(|(_, value, _)| value);
        Ok(json!({row.name: value}))
    }

    fn set_option(&self, name: &str, value: &str) -> Result<Value, CommandError> {
        let row = find(name)?;
        match row.name {
            options::LOG => self.set_log(row, value)?,
            options::NATIVE_IO | options::NATIVE_PATHS | options::FULL_POOL_WAIT => {
                let serving = self.serving()?;
                let mut config = lock(&self.config);
                config.record_override(row, value).map_err(|error| invalid(error.to_string()))?;
                serving.native.set_enabled(config.native_reads);
                serving.native.set_paths(config.native_paths());
                serving.service.block.full_pool_wait.set(config.limits.full_pool_wait);
            }
            name => {
                let text = format!(
                    "{name} is read when the daemon starts: set it in the configuration, and restart"
                );
                return Err(CommandError::new(Errno::EPERM, text));
            }
        }
        info!(option = row.name, value, "option changed through the admin socket");
        Ok(json!({row.name: value}))
    }

    fn set_log(&self, row: &options::OptionSpec, value: &str) -> Result<(), CommandError> {
        let name = row.name;
        // A misspelled level would be parsed as a target name, which would disable all other logging.
        let level = |part: &str| part.rsplit('=').next().unwrap_or_default().trim().parse::<LevelFilter>();
        if value.split(',').any(|part| level(part).is_err()) {
            return Err(invalid(format!(
                "{name}: expected LEVEL or TARGET=LEVEL, several separated by commas"
            )));
        }
        let mut config = lock(&self.config);
        self.log.set_filter(value).map_err(|error| invalid(format!("{name}: {error}")))?;
        config.record_override(row, value).map_err(|error| invalid(error.to_string()))
    }
}

fn invalid(text: String) -> CommandError {
    CommandError::new(Errno::EINVAL, text)
}

fn find(name: &str) -> Result<&'static options::OptionSpec, CommandError> {
    options::find(name)
        .ok_or_else(|| CommandError::new(Errno::ENOENT, format!("lusd has no option '{name}'")))
}

/// Returns Ceph's name for the place where an option was set (file, monitors and so on), as used by `config diff`.
fn level(from: Source) -> &'static str {
    match from {
        Source::Default => "default",
        Source::File => "file",
        Source::Monitors => "mon",
        Source::CommandLine => "cmdline",
        Source::AdminSocket => "override",
    }
}

/// Formats completed commands for `dump_historic_ops` and `dump_historic_slow_ops`.
fn historic(ops: &[TrackedOp]) -> Value {
    let show = |op: &TrackedOp| {
        let (what, waits) = (op.what, op.waits());
        json!({
            "initiated_at": op.initiated_at.to_string(),
            "duration": op.took().as_secs_f64(),
            "stages": {
                "daemon": op.took().saturating_sub(op.times.in_rados()).as_secs_f64(),
                "rados": op.times.in_rados().as_secs_f64(),
            },
            "waits": {
                "socket": waits.socket.as_secs_f64(),
                "gate": waits.gate.as_secs_f64(),
                "librbd": waits.librbd.as_secs_f64(),
                "send": waits.send.as_secs_f64(),
            },
            "host": &*op.host,
            "lu": op.lu,
            "operation": match what.kind {
                Kind::Read => "read",
                Kind::Write => "write",
                Kind::Other => "other",
            },
            "offset": what.offset,
            "bytes": what.bytes,
            "good": what.good,
        })
    };
    ops.iter().map(show).collect()
}

impl DaemonState {
    fn status(&self) -> Map<String, Value> {
        let map = self.maps.borrow().clone();
        let instance = map.instance(&self.key.id, self.key.up_from);
        let state = match instance {
            _ if self.service.block.is_isolated() => "isolated".to_owned(),
            Some(instance) => instance.state.to_string(),
            None => "removed".to_owned(),
        };
        let Counts { serving, waiting } = *self.counts.borrow();
        let sessions = &self.service.tasks.sessions;
        let status = json!({
            "up_from": self.key.up_from,
            "map_epoch": *self.epoch.borrow(),
            "state": state,
            "leader": self.leads.borrow().is_some(),
            "units_serving": serving,
            "units_waiting": waiting,
            "sessions": sessions.list().len(),
            "connections": sessions.connections(),
        });
        if let Value::Object(status) = status { status } else { Map::new() }
    }

    fn sessions(&self) -> Value {
        let sessions = &self.service.tasks.sessions;
        let show = |SessionSnapshot { nexus, session_id, shard, members }| {
            let connections = members.iter().map(|(cid, handle)| {
                let keys = sessions.keys_of(&nexus, handle);
                let (auth, tls, state) = keys.map_or((None, None, None), |it| (it.auth, it.tls, Some(it.state)));
                json!({"cid": cid, "address": handle.peer(), "auth_key": auth, "tls_key": tls, "key_state": state})
            });
            let Nexus { initiator, isid, target, via, floating } = &nexus;
            let isid: String = isid.iter().map(|byte| format!("{byte:02x}")).collect();
            json!({
                "tsih": session_id,
                "initiator": initiator,
                "isid": isid,
                "target": target,
                "forwarded_by_group": via,
                "floating_portal_group": floating,
                "shard": shard,
                "connections": connections.collect::<Vec<_>>(),
            })
        };
        sessions.list().into_iter().map(show).collect()
    }

    async fn kill_session(&self, tsih: u16) -> Result<Value, CommandError> {
        let found = self.service.tasks.sessions.list().into_iter().find(|session| session.session_id == tsih);
        let SessionSnapshot { nexus, shard, members, .. } =
            found.ok_or_else(|| CommandError::new(Errno::ENOENT, format!("there is no session {tsih}")))?;
        info!(tsih, initiator = %nexus.initiator, "killing session on admin socket request");
        if end_connections(&Vec::from_iter(members.into_iter().map(|(_, handle)| handle))).await {
            return Ok(json!({"tsih": tsih, "initiator": nexus.initiator}));
        }
        let text = format!("cannot kill session {tsih}: shard {shard} is not responding");
        Err(CommandError::new(Errno::ETIMEDOUT, text))
    }

    async fn units(&self) -> Result<Value, CommandError> {
        let (answer, answered) = oneshot::channel();
        let asked = async {
            self.units.send(answer).await.ok()?;
            answered.await.ok()
        };
        let units = match timeout(QUERY_TIMEOUT, asked).await {
            Ok(Some(units)) => units,
            Ok(None) => {
                return Err(CommandError::new(
                    Errno::ESHUTDOWN,
                    "the daemon is shutting down and releasing its LUs",
                ));
            }
            Err(_) => return Err(CommandError::new(Errno::ETIMEDOUT, "the reconciler is not responding")),
        };
        let show = |LuStatus { id, name, owner, state, size_bytes }| {
            let (state, epoch, reason) = match state {
                State::Idle => ("idle", None, None),
                State::Opening => ("opening", None, None),
                State::Serving(epoch) => ("serving", Some(epoch.0), None),
                State::Waiting(reason) => ("waiting", None, Some(reason)),
            };
            json!({
                "name": name,
                "id": id,
                "size_bytes": size_bytes,
                "owner": owner,
                "state": state,
                "epoch": epoch,
                "reason": reason,
            })
        };
        Ok(units.into_iter().map(show).collect())
    }

    async fn in_flight(&self) -> Value {
        let (mut ops, silent) = self.service.block.broadcast.in_flight(QUERY_TIMEOUT).await;
        let (now, count) = (Instant::now(), ops.len());
        ops.sort_by_key(|op| op.since);
        ops.truncate(OPS_SHOWN_MAX);
        let show = |op: &InFlight| {
            json!({
                "age": now.saturating_duration_since(op.since).as_secs_f64(),
                "host": op.host.as_deref(),
                "lu": op.unit.name,
                "operation": op.operation,
                "offset": op.range.map(|range| range.offset),
                "bytes": op.range.map(|range| range.len),
                "given_up": op.given_up,
                "shard": op.shard,
            })
        };
        json!({
            "ops": ops.iter().map(show).collect::<Vec<_>>(),
            "num_ops": count,
            "silent_shards": silent,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Environment;
    use crate::config::cli::Cli;

    /// Passes a request to the admin socket's handler. Returns the JSON response or the error text.
    async fn ask(admin: &Admin, request: Value) -> Result<Value, String> {
        let text = handle_request(admin.shared.clone(), Ok(request.to_string().into_bytes())).await;
        serde_json::from_str(&text).map_err(|_| text)
    }

    #[tokio::test]
    async fn admin_socket_answers_status_and_config_during_startup() {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("ceph.conf");
        std::fs::write(&conf, format!("[global]\nrun dir = {}\n", dir.path().display())).unwrap();
        let args = ["-i", "a", "-c", conf.to_str().unwrap(), "--lus-shards", "3"].map(str::to_owned);
        let config = Config::local(Cli::parse(args).unwrap(), &Environment::default()).unwrap();
        let log = Log::open(Some(dir.path().join("log")), false).unwrap();
        let admin = Admin::start(config.clone(), log.clone(), Arc::default());
        let path = dir.path().join("ceph-client.lus.a.asok");
        assert!(path.exists());
        let health_checks = Arc::<HealthChecks>::default();
        let second = Admin::start(config.clone(), log, health_checks.clone());
        assert_eq!(health_checks.report().troubles[0].code, Code::DaemonSocket.name());
        drop(second);
        assert!(path.exists(), "a running daemon's socket is not removed");

        let status = ask(&admin, json!({"prefix": "status"})).await.unwrap();
        assert_eq!((&status["id"], &status["state"]), (&json!("a"), &json!("starting")));
        let refused = ask(&admin, json!({"prefix": "lu ls"})).await.unwrap_err();
        assert!(refused.starts_with("ERROR: (11) "), "{refused}");

        let set = |var: &str, val: &str| ask(&admin, json!({"prefix": "config set", "var": var, "val": val}));
        assert!(set("lus-log", "warn").await.is_ok());
        for wrong in ["wran", "info,lusd::net=all", "info,a=b=warn"] {
            assert!(set("lus_log", wrong).await.unwrap_err().starts_with("ERROR: (22) "), "{wrong}");
        }
        assert!(set("lus_shards", "4").await.unwrap_err().contains("restart"));
        assert!(set("debug_ms", "1").await.unwrap_err().starts_with("ERROR: (2) "));
        // The monitors now supply `lus_log = debug`, which must not replace the `warn` set through the admin socket.
        let central = br#"{"lus_log":{"value":"debug"},"lus_pool":{"value":"p"}}"#;
        let config = config.with_central(central, 1).unwrap().with_log_of(&lock(&admin.shared.config));
        *lock(&admin.shared.config) = config;
        let diff = ask(&admin, json!({"prefix": "config diff"})).await.unwrap();
        let wanted = json!({"diff": {
            "lus_log": {"default": "info", "override": "warn", "final": "warn"},
            "lus_pool": {"default": ".lus", "mon": "p", "final": "p"},
            "lus_shards": {"default": "0", "cmdline": "3", "final": "3"},
        }});
        assert_eq!(diff, wanted);
        let shown = ask(&admin, json!({"prefix": "config show"})).await.unwrap();
        assert_eq!(shown.as_object().unwrap().len(), options::OPTIONS.len());
        drop(admin);
        assert!(!path.exists());
    }
}
