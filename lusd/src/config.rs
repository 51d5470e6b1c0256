//! Daemon configuration. The precedence is `Cli > monitors > ceph.conf > default`. Each option is validated once and
//! then held as a typed value.
//!
//! The daemon first reads the command line and ceph.conf ([`Config::local`]), uses them to connect, and then merges in
//! the options from the monitors ([`Config::with_central`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lus_map::DaemonId;
use lusd_block::stale::limits::IDLE_PING_DELAY;
use lusd_ceph::{ClusterOptions, MonitorList};
use lusd_iscsi_tcp::service::{IscsiLimits, Redirect};
use lusd_nvme_tcp::service::NvmeLimits;
use lusd_tasks::service::BufferLimits;

use crate::data_path::Limits;

pub mod cli;
pub mod ini;
pub mod listen;
pub mod options;
mod threads;

use cli::Cli;
use ini::Ini;
use listen::Listen;
use options::{BadValue, OPTIONS, OptionSpec, Value};

/// Maximum accepted size of the monitors' response to `config get`.
const CENTRAL_BYTES_MAX: usize = 4 << 20;
/// Ceph's default of `run_dir`.
const RUN_DIR: &str = "/var/run/ceph";
/// Prefix of the daemon's cephx entity name. The daemon ID follows it.
const ENTITY_PREFIX: &str = "client.lus.";

/// The source of an option value, in increasing order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The default from the option table.
    Default,
    /// ceph.conf.
    File,
    /// The monitors' configuration database.
    Monitors,
    /// The command line, or `CEPH_ARGS`.
    CommandLine,
    /// `ceph daemon ... config set`.
    AdminSocket,
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Default => "default",
            Self::File => "ceph.conf",
            Self::Monitors => "the monitors' configuration",
            Self::CommandLine => "command line",
            Self::AdminSocket => "admin socket",
        })
    }
}

/// An error that prevents the configuration from being loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid.
    #[error(transparent)]
    Argument(#[from] cli::BadArgument),
    /// Neither `-i` nor `-n` was given.
    #[error("no id: start with -i ID, for the cephx entity client.lus.ID")]
    NoId,
    /// The entity name is not of the form `client.lus.ID`.
    #[error("name '{0}' is not of the form client.lus.ID")]
    Name(String),
    /// The daemon ID is invalid.
    #[error(transparent)]
    Id(#[from] lus_map::InvalidName),
    /// The configuration file cannot be read.
    #[error(
        "cannot read {path}: {error}; the daemon's user must be able to read a ceph.conf: ceph config generate-minimal-conf writes one"
    )]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The configuration file is too large.
    #[error(transparent)]
    TooLarge(#[from] lusd_ceph::Error),
    /// The configuration file is malformed.
    #[error("{path}: {error}")]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The line number and the syntax error.
        error: ini::BadLine,
    },
    /// An option has an invalid value.
    #[error("{name} = '{text}' ({from}): {error}")]
    Value {
        /// Name of the option.
        name: &'static str,
        /// The value as it was given.
        text: String,
        /// The source of the value.
        from: Source,
        /// The reason why the value is invalid.
        error: BadValue,
    },
    /// An option failed a check beyond its type, such as a conflict with another option.
    #[error("{0}")]
    Conflict(String),
    /// The monitors' response to `config get` is malformed or too large.
    #[error("malformed response to 'config get'")]
    Central,
}

impl ConfigError {
    /// Returns the process exit code, which is an errno as with Ceph's programs.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Read { error, .. } => error.raw_os_error().and_then(|n| u8::try_from(n).ok()).unwrap_or(5),
            Self::TooLarge(_) => 27, // EFBIG
            _ => 22,
        }
    }
}

/// All option values by name, with their sources. Kept so that values from the monitors can be merged in later.
#[derive(Clone, Debug)]
struct Settings {
    values: BTreeMap<&'static str, (Value, String, Source)>,
    unknown: Vec<String>,
}

/// The validated configuration of the daemon.
#[derive(Clone, Debug)]
pub struct Config {
    /// The daemon's id.
    pub id: DaemonId,
    /// The cephx entity, `client.lus.ID`.
    pub name: String,
    /// The Ceph cluster's name on this machine, as in `--cluster`.
    pub cluster: String,
    /// Process and logging settings.
    pub run: Run,
    /// Addresses on which to listen for iSCSI connections. Subnets are missing until [`Config::resolve_subnets`].
    pub portals: Vec<SocketAddr>,
    /// Portal addresses advertised to hosts. If empty, the listening addresses are advertised.
    pub announced: Vec<SocketAddr>,
    /// Addresses on which to listen for NVMe/TCP connections while a subsystem exists.
    pub nvme_portals: Vec<SocketAddr>,
    /// The additional port for NVMe discovery, if any.
    pub nvme_discovery_port: Option<u16>,
    /// Listening address for peer daemons. Port 0 selects a free port. `None` selects the address of the daemon's Ceph
    /// client.
    pub peer_address: Option<SocketAddr>,
    /// Whether connections to other LUS daemons are encrypted.
    pub peer_secure: bool,
    /// The pool that holds the LUS map.
    pub pool: String,
    /// Number of threads that serve connections.
    pub shards: usize,
    /// Number of RADOS clients for image I/O.
    pub data_clients: usize,
    /// Number of messenger and callback threads in each RADOS client for image I/O. librados uses the least CPU per
    /// operation with one.
    pub data_client_threads: usize,
    /// The bytes of large writes that may be in flight to one OSD beside small writes, or 0 for no limit.
    pub large_write_limit: usize,
    /// Whether reads go directly to the OSDs where possible.
    pub native_reads: bool,
    /// Expiry time of the blocklist entries created by fencing.
    pub blocklist_expire: Duration,
    /// How long each phase of the shutdown after SIGTERM may go without progress.
    pub drain_timeout: Duration,
    /// Maximum number of LUs per pool that are opened or closed concurrently.
    pub open_parallel: usize,
    /// Whether the daemon suspends LUs that crash their owners.
    pub suspends_disks: bool,
    /// Percentage of free pool space at which the hosts of a thin LU are notified. 0 disables the notification.
    pub soft_threshold_percent: u8,
    /// How often pool usage is queried from the monitors.
    pub pool_usage_interval: Duration,
    /// Address of the Prometheus endpoint, without its port. `None` selects the address of the links to other daemons.
    pub metrics_address: Option<SocketAddr>,
    /// Port of the Prometheus endpoint. `None` disables the endpoint.
    pub metrics_port: Option<u16>,
    /// Resource limits of the data path.
    pub limits: Limits,
    /// Name of the machine.
    pub hostname: String,
    /// The service type and daemon ID under which the daemon appears in Ceph's service map.
    pub service: (String, String),
    /// The monitors that the daemon has learned. All copies of the configuration share them.
    pub monitors: MonitorList,
    settings: Settings,
    /// The path of ceph.conf, which every new RADOS client reads.
    pub conf: Option<PathBuf>,
    keyring: Option<PathBuf>,
    mon_host: Option<String>,
    rest: Vec<String>,
}

/// Process settings: daemonizing, logging, runtime files and user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// Stay in the foreground instead of daemonizing.
    pub foreground: bool,
    /// True with `-f`: the process is supervised, so startup retries transient errors such as unreachable monitors.
    pub retry_startup: bool,
    /// Log to stderr, regardless of the configured log file.
    pub debug: bool,
    /// Log file; `None` is stderr.
    pub log_file: Option<PathBuf>,
    /// True if the log file was set explicitly. Failing to open it is then an error.
    pub log_file_given: bool,
    /// Format log lines like Ceph's daemons.
    pub log_ceph: bool,
    /// Log filter, in the syntax of `lus_log`.
    pub log_filter: String,
    /// Path of librados' own log file.
    pub librados_log_file: String,
    /// Path of the PID file.
    pub pid_file: Option<PathBuf>,
    /// Path of the admin socket.
    pub admin_socket: Option<PathBuf>,
    /// Directory for crash reports.
    pub crash_dir: Option<PathBuf>,
    /// The file in which a crashing daemon leaves its evidence for the next instance.
    pub evidence_file: PathBuf,
    /// Run as this user.
    pub setuser: Option<String>,
    /// Run as this group.
    pub setgroup: Option<String>,
}

/// The parts of the process environment that affect the configuration.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// `CEPH_ARGS`.
    pub ceph_args: String,
    /// `CEPH_CONF`.
    pub ceph_conf: Option<String>,
    /// `HOME`.
    pub home: Option<PathBuf>,
    /// The node name reported by the kernel.
    pub hostname: String,
    /// Number of CPU cores available to this process.
    pub cores: usize,
}

impl Environment {
    /// Reads the environment of the current process.
    pub fn of_process() -> Self {
        Self {
            ceph_args: std::env::var("CEPH_ARGS").unwrap_or_default(),
            ceph_conf: std::env::var("CEPH_CONF").ok(),
            home: std::env::var_os("HOME").map(PathBuf::from),
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
        }
    }
}

/// Parses the command line merged with `CEPH_ARGS`; the command line takes precedence. Other options in `CEPH_ARGS` are
/// ignored here, because librados reads the variable itself.
///
/// # Errors
/// As [`Cli::parse`].
pub fn arguments(
    args: impl IntoIterator<Item = String>,
    environment: &Environment,
) -> Result<Cli, ConfigError> {
    let mut inherited =
        Cli::parse(environment.ceph_args.split_whitespace().map(str::to_owned)).unwrap_or_default();
    let own = Cli::parse(args)?;
    inherited.options.extend(own.options);
    Ok(Cli {
        options: inherited.options,
        conf: own.conf.or(inherited.conf),
        cluster: own.cluster.or(inherited.cluster),
        // A name in CEPH_ARGS is meant for another program, unless it starts with `client.lus.`.
        name: own.name.or(inherited.name.filter(|name| name.starts_with(ENTITY_PREFIX))),
        keyring: own.keyring.or(inherited.keyring),
        mon_host: own.mon_host.or(inherited.mon_host),
        setuser: own.setuser,
        setgroup: own.setgroup,
        ..own
    })
}

impl Config {
    /// Builds the configuration from the command line and ceph.conf.
    ///
    /// # Errors
    /// [`ConfigError`], naming the offending option and its source.
    pub fn local(cli: Cli, environment: &Environment) -> Result<Self, ConfigError> {
        let name = cli.name.clone().ok_or(ConfigError::NoId)?;
        let id = name.strip_prefix(ENTITY_PREFIX).ok_or_else(|| ConfigError::Name(name.clone()))?;
        let id: DaemonId = id.parse()?;
        let cluster = cli.cluster.clone().unwrap_or_else(|| "ceph".to_owned());
        let conf = find_conf(&cli, environment, &cluster);
        let ini = match &conf {
            Some(path) => read_ini(path)?,
            None => Ini::default(),
        };
        let mut variables = vec![
            ("cluster", cluster.as_str()),
            ("name", &name),
            ("id", id.as_str()),
            ("type", "client"),
            ("host", &environment.hostname),
        ];
        let run_dir = expand(ini.find(&name, "run_dir").unwrap_or(RUN_DIR), &variables);
        variables.push(("run_dir", &run_dir));
        // In the admin socket path, expand `$id` to everything after `client.`. `ceph daemon` does the same, and would
        // not find the socket otherwise.
        let ceph_id = format!("lus.{id}");
        let of_ceph = [&[("id", ceph_id.as_str())], &variables[..]].concat();
        let mut settings = Settings { values: BTreeMap::new(), unknown: Vec::new() };
        for row in OPTIONS {
            let of_cli = cli.options.iter().rev().find(|(option, _)| *option == row.name);
            let (text, from) = match (of_cli, ini.find(&name, row.name)) {
                (Some((_, text)), _) => (text.as_str(), Source::CommandLine),
                (None, Some(text)) => (text, Source::File),
                (None, None) => (row.default, Source::Default),
            };
            let variables = if row.name == "admin_socket" { &of_ceph } else { &variables };
            settings.put(row.name, expand(text, variables), from)?;
        }
        settings.unknown =
            ini.names(&name, "lus_").into_iter().filter(|name| options::find(name).is_none()).collect();
        let keyring = cli.keyring.clone().or_else(|| {
            let path = PathBuf::from(format!("/var/lib/ceph/lus/{cluster}-{id}/keyring"));
            path.exists().then_some(path)
        });
        let run = Run {
            foreground: cli.foreground || cli.debug,
            retry_startup: cli.foreground,
            debug: cli.debug,
            setuser: cli.setuser.clone(),
            setgroup: cli.setgroup.clone(),
            evidence_file: absolute(PathBuf::from(format!("{run_dir}/{cluster}-{name}.crash"))),
            ..Run::default()
        };
        Self {
            id,
            name,
            cluster,
            run,
            portals: Vec::new(),
            announced: Vec::new(),
            nvme_portals: Vec::new(),
            nvme_discovery_port: None,
            peer_address: None,
            peer_secure: true,
            pool: String::new(),
            shards: 1,
            data_clients: 1,
            data_client_threads: 1,
            large_write_limit: 0,
            native_reads: false,
            blocklist_expire: Duration::ZERO,
            drain_timeout: Duration::ZERO,
            open_parallel: 1,
            suspends_disks: true,
            soft_threshold_percent: 0,
            pool_usage_interval: Duration::ZERO,
            metrics_address: None,
            metrics_port: None,
            limits: Limits::default(),
            hostname: environment.hostname.clone(),
            service: Default::default(),
            monitors: MonitorList::default(),
            settings,
            conf: cli.conf.clone().or(conf).map(absolute),
            keyring: keyring.map(absolute),
            mon_host: cli.mon_host,
            rest: cli.rest,
        }
        .typed(environment.cores)
    }

    /// Merges in the options from the monitors. `json` is their response to `config get` for this daemon's entity.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn with_central(mut self, json: &[u8], cores: usize) -> Result<Self, ConfigError> {
        for (name, text) in central_values(json)? {
            match options::find(&name) {
                Some(row) => self.settings.put(row.name, text, Source::Monitors)?,
                None => self.settings.unknown.push(name),
            }
        }
        self.typed(cores)
    }

    /// Returns the `lus_` options that were set but are not recognized, because they are misspelled or belong to
    /// another version.
    pub fn unknown(&self) -> &[String] {
        &self.settings.unknown
    }

    /// Returns the name, value and source of every option.
    pub fn options(&self) -> impl Iterator<Item = (&'static str, &str, Source)> {
        self.settings.values.iter().map(|(name, (_, text, from))| (*name, text.as_str(), *from))
    }

    /// Returns the options that were set explicitly, with their values and sources.
    pub fn differences(&self) -> impl Iterator<Item = (&'static str, &str, Source)> {
        self.options().filter(|(_, _, from)| *from != Source::Default)
    }

    /// Records that an option was changed at runtime through the admin socket.
    ///
    /// # Errors
    /// [`ConfigError::Value`].
    pub fn record_override(&mut self, option: &OptionSpec, text: &str) -> Result<(), ConfigError> {
        self.settings.put(option.name, text.to_owned(), Source::AdminSocket)?;
        self.native_reads = self.settings.text(options::NATIVE_IO) == options::NATIVE_READS;
        self.limits.full_pool_wait = self.settings.time(options::FULL_POOL_WAIT);
        Ok(())
    }

    /// Returns the optional native read paths that are enabled.
    pub fn native_paths(&self) -> lusd_native::Paths {
        let has =
            |path| options::list_words(self.settings.text(options::NATIVE_PATHS)).any(|word| word == path);
        lusd_native::Paths { erasure: has("erasure") }
    }

    /// Copies the logging options from `early`, the configuration that was used to set up logging before the monitors'
    /// configuration was read.
    #[must_use]
    pub fn with_log_of(mut self, early: &Self) -> Self {
        for (name, setting) in &early.settings.values {
            if name.starts_with(options::LOG) {
                self.settings.values.insert(name, setting.clone());
            }
        }
        self
    }

    /// Returns the librados options for connecting to the cluster.
    pub fn cluster_options(&self) -> ClusterOptions {
        let mut options = ClusterOptions::new(self.name.clone())
            .without_timeouts()
            // librados must not use the path of lusd's admin socket or write to lusd's log.
            .option("admin_socket", "")
            .option("log_file", self.run.librados_log_file.clone())
            .option("log_to_stderr", "false")
            .option("err_to_stderr", "false")
            .option("pid_file", "")
            // At these limits a request blocks its thread, so one hung pool could stop the whole control plane.
            .option("objecter_inflight_ops", "0")
            .option("objecter_inflight_op_bytes", "0")
            // The objecter pings watches once per tick. The default tick of 5 s is as long as the map watch's timeout,
            // so shorten it.
            .option("objecter_tick_interval", "1")
            // By default librados stays with a monitor at a lost site for up to 40 s, and backs off for 15 to 30 s
            // during an outage. Hosts would wait for that long after Ceph has recovered.
            .option("mon_client_ping_interval", "2")
            .option("mon_client_ping_timeout", "10")
            .option("mon_client_hunt_interval_max_multiple", "1")
            .option("ms_max_backoff", "2");
        // The first would let a connection attempt fail or hang, and the second multiplies the memory of a flatten.
        options.local = &["client_mount_timeout", "rbd_concurrent_management_ops"];
        options.conf.clone_from(&self.conf);
        options.cluster.clone_from(&self.cluster);
        options.keyring.clone_from(&self.keyring);
        options.monitors = self.monitors.clone();
        options.argv.clone_from(&self.rest);
        if let Some(mon_host) = &self.mon_host {
            options.options.push(("mon_host".to_owned(), mon_host.clone()));
        }
        options
    }

    /// Fills in the typed fields from `settings` and validates them against each other.
    fn typed(mut self, cores: usize) -> Result<Self, ConfigError> {
        let s = &self.settings;
        let debug = self.run.debug;
        self.portals = s.portals("lus_portal");
        self.announced = s.portals("lus_portal_announce");
        self.nvme_portals = s.portals("lus_nvme_portals");
        if self.nvme_portals.is_empty() {
            self.nvme_portals = with_port(&self.portals, options::NVME_PORT);
        }
        self.nvme_discovery_port =
            u16::try_from(s.number("lus_nvme_discovery_port")).ok().filter(|port| *port != 0);
        self.peer_address = s.portals("lus_peer_address").pop();
        self.peer_secure = s.text("lus_peer_mode") != "crc";
        self.pool = s.text("lus_pool").to_owned();
        let cores = Some(s.number("lus_cores")).filter(|cores| *cores != 0).unwrap_or(cores);
        let set = ["lus_shards", "lus_data_clients", "lus_data_client_threads"].map(|name| s.number(name));
        [self.shards, self.data_clients, self.data_client_threads] = threads::for_cores(cores, set);
        self.large_write_limit = s.number("lus_large_write_limit");
        self.native_reads = s.text(options::NATIVE_IO) == options::NATIVE_READS;
        self.blocklist_expire = s.time("lus_blocklist_expire");
        self.drain_timeout = s.time("lus_drain_timeout");
        self.open_parallel = s.number("lus_open_parallel");
        self.suspends_disks = s.is_true("lus_suspend_crashing_disks");
        self.soft_threshold_percent = match s.number("lus_thin_threshold") {
            0 => 0,
            in_use => 100 - in_use as u8,
        };
        self.pool_usage_interval = s.time("lus_pool_usage_interval");
        self.metrics_address = s.portals("lus_metrics_address").pop();
        self.metrics_port = u16::try_from(s.number("lus_metrics_port")).ok().filter(|port| *port != 0);
        if !s.text("lus_host_name").is_empty() {
            self.hostname = s.text("lus_host_name").to_owned();
        }
        let service = s.text("lus_service_name");
        let Some((kind, id)) =
            service.split_once('.').filter(|(kind, id)| !kind.is_empty() && !id.is_empty())
        else {
            return Err(ConfigError::Conflict(format!("lus_service_name: '{service}' is not TYPE.ID")));
        };
        self.service = (kind.to_owned(), id.to_owned());
        self.run.log_ceph = s.text("lus_log_format") == "ceph";
        self.run.log_filter = s.text("lus_log").to_owned();
        self.run.librados_log_file = s.text("lus_librados_log_file").to_owned();
        self.run.pid_file = path(s.text("pid_file"));
        self.run.admin_socket = path(s.text("admin_socket"));
        self.run.crash_dir = path(s.text("crash_dir"));
        self.run.log_file_given = !debug && s.source("log_file") != Source::Default;
        self.run.log_file = if debug { None } else { path(s.text("log_file")) };
        let iscsi = lusd_iscsi::Config {
            max_recv_data_segment_length: s.number32("lus_max_recv_data_segment_length"),
            first_burst_length: s.number32("lus_first_burst_length"),
            max_burst_length: s.number32("lus_max_burst_length"),
            command_window: s.number32("lus_command_window"),
            max_connections: s.number32("lus_session_connections_max") as u16,
            login_timeout: s.time("lus_login_timeout"),
            nop_interval: s.time("lus_nop_interval"),
            nop_timeout: s.time("lus_nop_timeout"),
            ..lusd_iscsi::Config::default()
        };
        self.limits = Limits {
            full_pool_wait: s.time(options::FULL_POOL_WAIT),
            buffers: BufferLimits {
                total: s.number("lus_data_memory"),
                connection: s.number("lus_connection_memory"),
                reserves_credit: s.is_true("lus_reserve_first_bursts"),
            },
            iscsi: IscsiLimits {
                connections: s.number("lus_connections_max"),
                logins: s.number("lus_logins_max"),
                sessions: s.number("lus_sessions_max"),
                redirect: redirect(s.text("lus_login_redirect"))?,
                send_timeout: s.time("lus_send_timeout"),
                // By default, idle initiators get their NOP-In pings after an extra delay. Other values of the NOP options
                // apply exactly, without that delay.
                idle_ping_delay: match ["lus_nop_interval", "lus_nop_timeout"].map(|name| s.is_default(name))
                {
                    [true, true] => IDLE_PING_DELAY,
                    _ => Duration::ZERO,
                },
                protocol: Arc::new(iscsi),
            },
            nvme: NvmeLimits {
                connections: s.number("lus_connections_max"),
                logins: s.number("lus_logins_max"),
                sessions: s.number("lus_sessions_max"),
                connect_timeout: s.time("lus_login_timeout"),
                send_timeout: s.time("lus_send_timeout"),
                io_queues: u16::try_from(s.number("lus_nvme_io_queues")).unwrap_or(u16::MAX),
                ..NvmeLimits::default()
            },
            ..Limits::default()
        };
        self.check()?;
        Ok(self)
    }

    /// Validates constraints that the option table cannot express.
    fn check(&self) -> Result<(), ConfigError> {
        let limits = &self.limits;
        let conflict = |text: String| Err(ConfigError::Conflict(text));
        if self.pool.is_empty() {
            return conflict("lus_pool must not be empty".to_owned());
        }
        // RFC 7143, 13.14: FirstBurstLength MUST NOT exceed MaxBurstLength.
        if limits.iscsi.protocol.first_burst_length > limits.iscsi.protocol.max_burst_length {
            return conflict("lus_first_burst_length must not exceed lus_max_burst_length".to_owned());
        }
        if let Err(error) = limits.iscsi.protocol.validate() {
            return conflict(error.to_string());
        }
        // A command's buffer is reserved all at once, so a smaller limit would block the largest command forever.
        let longest = lusd_scsi::MAX_TRANSFER_BYTES as usize;
        if limits.buffers.connection < longest || limits.buffers.total < longest {
            return conflict(format!(
                "lus_data_memory and lus_connection_memory must hold the longest transfer, {longest} bytes"
            ));
        }
        if limits.buffers.connection > limits.buffers.total {
            return conflict("lus_connection_memory must not exceed lus_data_memory".to_owned());
        }
        Ok(())
    }
}

/// Returns each distinct address of `portals`, with `port`.
pub(crate) fn with_port(portals: &[SocketAddr], port: u16) -> Vec<SocketAddr> {
    let mut changed = Vec::new();
    for mut portal in portals.iter().copied() {
        portal.set_port(port);
        if !changed.contains(&portal) {
            changed.push(portal);
        }
    }
    changed
}

/// Parses the value of `lus_login_redirect`.
fn redirect(text: &str) -> Result<Option<Redirect>, ConfigError> {
    if text.is_empty() {
        return Ok(None);
    }
    let (address, permanently) = match text.strip_prefix("permanent:") {
        Some(address) => (address, true),
        None => (text, false),
    };
    match address.parse() {
        Ok(address) => Ok(Some(Redirect { address, permanently })),
        Err(_) => Err(ConfigError::Conflict(format!(
            "lus_login_redirect: {text} is neither ADDRESS:PORT nor permanent:ADDRESS:PORT"
        ))),
    }
}

impl Settings {
    fn put(&mut self, name: &'static str, text: String, from: Source) -> Result<(), ConfigError> {
        if self.values.get(name).is_some_and(|(_, _, before)| *before > from) {
            return Ok(());
        }
        let row = options::find(name).expect("names of the table only");
        match row.parse(&text) {
            Ok(value) => drop(self.values.insert(name, (value, text, from))),
            Err(error) => return Err(ConfigError::Value { name, text, from, error }),
        }
        Ok(())
    }

    fn value(&self, name: &str) -> &Value {
        &self.values.get(name).expect("every row of the table has a value").0
    }

    fn is_true(&self, name: &str) -> bool {
        matches!(self.value(name), Value::Bool(true))
    }

    /// Whether an option has its default value, even if it is set explicitly.
    fn is_default(&self, name: &str) -> bool {
        options::find(name)
            .is_some_and(|spec| spec.parse(spec.default).is_ok_and(|it| it == *self.value(name)))
    }

    fn source(&self, name: &str) -> Source {
        self.values.get(name).expect("every row of the table has a value").2
    }

    fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(text) => text,
            _ => unreachable!("{name} is a text in the table"),
        }
    }

    fn number(&self, name: &str) -> usize {
        match self.value(name) {
            Value::Number(n) => usize::try_from(*n).unwrap_or(usize::MAX),
            _ => unreachable!("{name} is a number in the table"),
        }
    }

    fn number32(&self, name: &str) -> u32 {
        u32::try_from(self.number(name)).unwrap_or(u32::MAX)
    }

    fn time(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Time(time) => *time,
            _ => unreachable!("{name} is a time in the table"),
        }
    }

    fn listens(&self, name: &str) -> &[Listen] {
        match self.value(name) {
            Value::Portals(portals) => portals,
            Value::Address(address) => address.as_slice(),
            _ => unreachable!("{name} has addresses in the table"),
        }
    }

    /// Returns the addresses of an option, without its subnets.
    fn portals(&self, name: &str) -> Vec<SocketAddr> {
        self.listens(name).iter().filter_map(|listen| listen.address()).collect()
    }
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| absolute(text.into()))
}

/// Makes `path` absolute, because a detached daemon changes its working directory.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// Locates ceph.conf: `-c`, then `$CEPH_CONF`, then the first of Ceph's default paths that exists.
fn find_conf(cli: &Cli, environment: &Environment, cluster: &str) -> Option<PathBuf> {
    if let Some(conf) = &cli.conf {
        return Some(conf.clone());
    }
    if let Some(conf) = &environment.ceph_conf {
        return conf.split([',', ' ']).find(|path| !path.is_empty()).map(PathBuf::from);
    }
    let mut places = vec![PathBuf::from(format!("/etc/ceph/{cluster}.conf"))];
    places.extend(environment.home.as_ref().map(|home| home.join(format!(".ceph/{cluster}.conf"))));
    places.push(PathBuf::from(format!("{cluster}.conf")));
    places.into_iter().find(|path| path.exists())
}

fn read_ini(path: &Path) -> Result<Ini, ConfigError> {
    use std::io::Read;
    let read = |error| ConfigError::Read { path: path.to_owned(), error };
    let mut text = Vec::new();
    lusd_ceph::check_config_file(path)?;
    let file = std::fs::File::open(path).map_err(read)?;
    // The size of a pipe is not known in advance.
    file.take(lusd_ceph::CONFIG_FILE_BYTES_MAX + 1).read_to_end(&mut text).map_err(read)?;
    if text.len() as u64 > lusd_ceph::CONFIG_FILE_BYTES_MAX {
        return Err(lusd_ceph::Error::FileTooLarge { path: path.display().to_string() }.into());
    }
    Ini::parse(&String::from_utf8_lossy(&text))
        .map_err(|error| ConfigError::File { path: path.to_owned(), error })
}

/// Expands Ceph's metavariables, `$name` and `${name}`. Unknown variables are left as they are.
fn expand(text: &str, variables: &[(&str, &str)]) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        let (word, end) = match after.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
            Some((word, _)) => (word, word.len() + 2),
            None => {
                let len = after.bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'_').count();
                (&after[..len], len)
            }
        };
        match variables.iter().find(|(name, _)| *name == word) {
            Some((_, value)) => out.push_str(value),
            None if word == "pid" => out.push_str(&std::process::id().to_string()),
            None => out.push_str(&rest[at..at + 1 + end]),
        }
        rest = &after[end..];
    }
    out + rest
}

/// Extracts the `lus_` options from the monitors' response:
/// `{"lus_shards":{"value":"3","section":"client.lus.a",...},...}`.
fn central_values(json: &[u8]) -> Result<Vec<(String, String)>, ConfigError> {
    if json.len() > CENTRAL_BYTES_MAX {
        return Err(ConfigError::Central);
    }
    let json: serde_json::Value = serde_json::from_slice(json).map_err(|_| ConfigError::Central)?;
    let object = json.as_object().ok_or(ConfigError::Central)?;
    object
        .iter()
        .filter(|(name, _)| name.starts_with("lus_"))
        .map(|(name, entry)| {
            let value = entry.get("value").unwrap_or(entry).as_str().ok_or(ConfigError::Central)?;
            Ok((name.clone(), value.to_owned()))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment() -> Environment {
        Environment { hostname: "gw1".to_owned(), cores: 4, ..Environment::default() }
    }

    fn config(args: &str, file: &str) -> Result<Config, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ceph.conf");
        std::fs::write(&path, file).unwrap();
        let args = format!("-c {} {args}", path.display());
        let environment = environment();
        let cli = arguments(args.split_whitespace().map(str::to_owned), &environment)?;
        Config::local(cli, &environment)
    }

    #[test]
    fn subnet_selects_the_first_local_address_in_it() {
        let local =
            ["127.0.0.1", "10.1.0.5", "10.1.0.6", "10.2.0.5", "fd00::5"].map(|ip| ip.parse().unwrap());
        let resolved = |args: &str| {
            let mut config = config(&format!("-i a {args}"), "").unwrap();
            config
                .resolve_subnets(&local)
                .map(|()| format!("{:?} {:?} {:?}", config.portals, config.nvme_portals, config.peer_address))
        };
        assert_eq!(
            resolved("--lus-portal 10.1.0.0/24,fd00::/64:3261,10.1.0.5").unwrap(),
            "[10.1.0.5:3260, [fd00::5]:3261] [10.1.0.5:4420, [fd00::5]:4420] None"
        );
        assert_eq!(
            resolved("--lus-nvme-portals [fd00::]/64 --lus-peer-address 10.2.0.0/16:7300").unwrap(),
            "[0.0.0.0:3260] [[fd00::5]:4420] Some(10.2.0.5:7300)"
        );
        let error = resolved("--lus-portal 10.1.0.0/24,10.3.0.0/24").unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::AddrNotAvailable);
        assert_eq!(error.to_string(), "lus_portal: this node has no address in 10.3.0.0/24");
        for bad in ["10.1.0.0/33", "10.1.0.0/", "10.1.0.0/24:0", "10.1.0.0:3260/24", "0.0.0.0/0"] {
            assert!(config(&format!("-i a --lus-portal {bad}"), "").is_err(), "{bad}");
        }
        assert!(config("-i a --lus-portal-announce 10.1.0.0/24", "").is_err());
    }

    #[test]
    fn thread_counts_follow_the_cores_unless_they_are_set() {
        let threads = |args: &str, cores| {
            let config = config(&format!("-i a {args}"), "").unwrap().with_central(b"{}", cores).unwrap();
            [config.shards, config.data_clients, config.data_client_threads]
        };
        let defaults = [[2, 1, 1], [8, 1, 2], [8, 1, 3], [8, 2, 2], [16, 4, 2], [32, 8, 2], [32, 8, 4]];
        assert_eq!([2, 8, 12, 16, 32, 64, 256].map(|cores| threads("", cores)), defaults);
        assert_eq!(threads("--lus-cores 32", 2), [16, 4, 2]);
        assert_eq!(threads("--lus-data-clients 1", 32), [16, 1, 4]);
        assert_eq!(threads("--lus-data-client-threads 1 --lus-shards 3", 32), [3, 1, 1]);
    }

    #[test]
    fn command_line_overrides_monitors_which_override_the_file() {
        let file = "[client]\nlus data clients = 2\nlus_shards = 3\nlus_pool = p1\n[client.lus.a]\nlus-command-window = 5";
        let config = config("-i a --lus-shards 5", file).unwrap();
        assert_eq!((config.shards, config.data_clients, config.pool.as_str()), (5, 2, "p1"));
        assert_eq!(
            (config.limits.iscsi.protocol.command_window, config.drain_timeout),
            (5, Duration::from_secs(30))
        );
        let json = br#"{"lus_shards":{"value":"7","section":"client"},"lus_pool":{"value":"p2"},"rbd_cache":{"value":"x"},
            "lus_new":{"value":"1"}}"#;
        let config = config.with_central(json, 4).unwrap();
        assert_eq!((config.shards, config.data_clients, config.pool.as_str()), (5, 2, "p2"));
        assert_eq!(config.unknown(), ["lus_new"]);
        let from: Vec<_> = config.differences().map(|(name, _, from)| (name, from)).collect();
        assert!(
            from.contains(&("lus_pool", Source::Monitors))
                && from.contains(&("lus_shards", Source::CommandLine))
        );
        assert!(from.contains(&("lus_data_clients", Source::File)) && from.len() == 4, "{from:?}");
    }

    #[test]
    fn ceph_client_name_log_file_and_admin_socket_path_are_derived_from_the_daemon_id() {
        let config = config("-i a", "[global]\nlog file = /var/log/$cluster/${name}-$host.$x.log\n").unwrap();
        assert_eq!((config.id.as_str(), config.name.as_str(), config.shards), ("a", "client.lus.a", 4));
        assert_eq!(config.run.log_file, Some("/var/log/ceph/client.lus.a-gw1.$x.log".into()));
        assert!(config.run.log_file_given && !config.run.foreground);
        assert_eq!(config.run.admin_socket, Some("/var/run/ceph/ceph-client.lus.a.asok".into()));
        let options = config.cluster_options();
        assert_eq!(options.name, "client.lus.a");
        assert!(options.options.contains(&("admin_socket".to_owned(), String::new())));
    }

    /// The path must match `ceph-conf -n client.lus.a --show-config-value admin_socket`.
    #[test]
    fn admin_socket_path_follows_ceph_conf() {
        let socket = |file: &str| config("-i a", file).unwrap().run.admin_socket;
        let file = "[global]\nrun dir = /x/$cluster\n[client]\nadmin socket = $run_dir/$type.$id.asok\n";
        assert_eq!(socket(file), Some("/x/ceph/client.lus.a.asok".into()));
        assert_eq!(socket("[client.lus]\nadmin_socket =\n"), None);
    }

    #[test]
    fn login_redirect_option_takes_an_ip_and_port_with_an_optional_permanent_prefix() {
        let redirect = |value: &str| config("-i a", &format!("[client]\nlus_login_redirect = {value}\n"));
        let to = |value: &str| redirect(value).unwrap().limits.iscsi.redirect;
        assert_eq!(to(""), None);
        let address = "[2001:db8::1]:3261".parse().unwrap();
        assert_eq!(to("[2001:db8::1]:3261"), Some(Redirect { address, permanently: false }));
        assert_eq!(to("permanent:[2001:db8::1]:3261"), Some(Redirect { address, permanently: true }));
        for wrong in ["192.0.2.1", "permanent:", "forever:192.0.2.1:3260", "host:3260"] {
            assert!(redirect(wrong).unwrap_err().to_string().starts_with("lus_login_redirect: "), "{wrong}");
        }
    }

    #[test]
    fn changing_lus_nop_interval_or_lus_nop_timeout_sets_the_idle_ping_delay_to_zero() {
        let rest = |file: &str| config("-i a", file).unwrap().limits.iscsi.idle_ping_delay;
        assert_eq!(rest(""), IDLE_PING_DELAY);
        assert_eq!(rest("[client]\nlus_nop_interval = 1\n"), IDLE_PING_DELAY);
        assert_eq!(rest("[client]\nlus_nop_interval = 2\n"), Duration::ZERO);
        assert_eq!(rest("[client]\nlus_nop_timeout = 2\n"), Duration::ZERO);
    }

    #[test]
    fn debug_flag_disables_the_log_file_but_foreground_flag_does_not() {
        let debug = config("-i a -d", "[global]\nlog file = /l\n").unwrap();
        assert_eq!((debug.run.foreground, debug.run.log_file.clone()), (true, None));
        assert_eq!(debug.with_central(b"{}", 1).unwrap().run.log_file, None);
        let quiet = config("-i a -f", "").unwrap();
        assert_eq!(quiet.run.log_file, Some("/var/log/ceph/ceph-client.lus.a.log".into()));
        assert!(!quiet.run.log_file_given);
    }

    #[test]
    fn command_line_overrides_ceph_args_and_the_client_name_in_ceph_args_is_ignored() {
        let mut environment = environment();
        environment.ceph_args = "--name client.admin --keyring /admin --debug-ms 1 --lus-shards 3".to_owned();
        let args = |text: &str| arguments(text.split_whitespace().map(str::to_owned), &environment).unwrap();
        let cli = args("-i a --lus-shards 4");
        assert_eq!((cli.name.as_deref(), cli.keyring.clone()), (Some("client.lus.a"), Some("/admin".into())));
        assert_eq!(cli.options, [("lus_shards", "3".to_owned()), ("lus_shards", "4".to_owned())]);
        assert!(cli.rest.is_empty(), "librados reads CEPH_ARGS itself");
        assert!(matches!(Config::local(args(""), &environment), Err(ConfigError::NoId)));
    }

    #[test]
    fn config_errors_name_the_invalid_setting() {
        let error = |args: &str, file: &str| config(args, file).unwrap_err().to_string();
        assert_eq!(error("-n client.admin", ""), "name 'client.admin' is not of the form client.lus.ID");
        assert_eq!(
            error("-i a --lus-shards x", ""),
            "lus_shards = 'x' (command line): expected a whole number"
        );
        assert_eq!(
            error("-i a", "[client.lus]\nlus_shards = 65"),
            "lus_shards = '65' (ceph.conf): must be between 0 and 64"
        );
        assert!(error("-i a", "x").contains("ceph.conf: line 1: "));
        assert!(
            error("-i a --lus-first-burst-length 2M", "").contains("must not exceed lus_max_burst_length")
        );
        assert!(error("-i a --lus-data-memory 16M", "").contains("must not exceed lus_data_memory"));
        assert!(error("-i a/b", "").contains("invalid daemon id"));
        assert!(matches!(config("-i a", "").unwrap().with_central(b"[]", 1), Err(ConfigError::Central)));
        let missing = Cli::parse(["-i", "a", "-c", "/nonexistent/x"].map(str::to_owned)).unwrap();
        let missing = Config::local(missing, &environment()).unwrap_err();
        assert_eq!(missing.exit_code(), 2);
    }

    #[test]
    fn config_file_over_4_mib_is_refused() {
        let error = read_ini(Path::new("/dev/zero")).unwrap_err();
        assert!(error.exit_code() == 27 && error.to_string().contains("4 MiB"), "{error}");
        assert_eq!(read_ini(Path::new("/dev/null")).unwrap(), Ini::default());
    }
}
