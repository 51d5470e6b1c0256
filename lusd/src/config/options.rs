//! The option table of `lusd`. It drives the parsing of the command line, ceph.conf and the monitors' configuration, as
//! well as `--help` and value validation.

use std::time::Duration;

use super::listen::Listen;

/// The type of an option's value. Ranges are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any string, including the empty string.
    Text,
    /// One of the listed words.
    Choice(&'static [&'static str]),
    /// Some of the listed words, separated by commas or spaces, or `none`.
    Choices(&'static [&'static str]),
    /// `true`, `false`, `yes`, `no`, `on`, `off`, `1`, `0`.
    Bool,
    /// An integer with a minimum and a maximum.
    Count(u64, u64),
    /// A size in bytes: an integer with an optional suffix `K`, `M`, `G` or `T` (powers of 1024; forms like `Ki` and
    /// `KiB` are also accepted).
    Bytes(u64, u64),
    /// A duration: a decimal number of seconds, or a number with a unit (`ms`, `s`, `m`, `h`, `d`, `y`). The range is
    /// in whole seconds.
    Seconds(u64, u64),
    /// A duration as for `Seconds`, from 0, or `unlimited`, whose value is [`Duration::MAX`].
    TimeLimit,
    /// A list of [`Listen`], separated by commas or spaces. The port defaults to 3260.
    Portals,
    /// A possibly empty list of `ADDRESS:PORT`, in which wildcards and subnets are not allowed.
    PortalsOrNone,
    /// A possibly empty list of [`Listen`]. The port defaults to 4420.
    NvmePortals,
    /// One [`Listen`], or the empty string.
    AddressOrNone,
    /// One [`Listen`] without a port, which may be a wildcard, or the empty string.
    IpOrNone,
}

/// One row of [`OPTIONS`].
#[derive(Clone, Copy, Debug)]
pub struct OptionSpec {
    /// The option's name as written in ceph.conf, with underscores.
    pub name: &'static str,
    /// Type and range of the value.
    pub kind: Kind,
    /// The default value, in the syntax of `kind`.
    pub default: &'static str,
    /// One sentence for `--help`.
    pub doc: &'static str,
}

/// The IANA-assigned iSCSI port (RFC 7143, 15).
pub const ISCSI_PORT: u16 = 3260;
/// The IANA-assigned port of NVMe over Fabrics.
pub const NVME_PORT: u16 = 4420;
/// Maximum number of portals per daemon, as limited by the LUS map's format.
pub const PORTALS_MAX: usize = lus_map::PORTALS_MAX;

/// Name of the log filter option, which can be changed at runtime.
pub const LOG: &str = "lus_log";
/// Name of the option for native I/O, which can be changed at runtime.
pub const NATIVE_IO: &str = "lus_native_io";
/// The value of [`NATIVE_IO`] that enables native reads.
pub const NATIVE_READS: &str = "reads";
/// Name of the option that selects the optional native read paths, which can be changed at runtime.
pub const NATIVE_PATHS: &str = "lus_native_paths";
/// Name of the option for the wait of writes in a full pool, which can be changed at runtime.
pub const FULL_POOL_WAIT: &str = "lus_full_pool_wait";

const fn row(name: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> OptionSpec {
    OptionSpec { name, kind, default, doc }
}

const KI: u64 = 1 << 10;
const MI: u64 = 1 << 20;
const GI: u64 = 1 << 30;
const YEAR_S: u64 = 365 * 86_400;

/// All lusd options, plus the Ceph options that lusd implements itself (`log_file`, `pid_file`, `admin_socket`,
/// `crash_dir`).
pub const OPTIONS: &[OptionSpec] = &[
    row(
        "lus_portal",
        Kind::Portals,
        "0.0.0.0:3260",
        "addresses to listen on for iSCSI connections; a subnet selects the node's address in it",
    ),
    row(
        "lus_portal_announce",
        Kind::PortalsOrNone,
        "",
        "portal addresses to advertise to hosts if they differ from lus_portal (NAT); empty: derive them from lus_portal",
    ),
    row(
        "lus_nvme_portals",
        Kind::NvmePortals,
        "",
        "addresses to listen on for NVMe/TCP while a subsystem exists; empty: those of lus_portal, with port 4420",
    ),
    row(
        "lus_nvme_discovery_port",
        Kind::Count(0, u16::MAX as u64),
        "8009",
        "additional port for NVMe discovery on the addresses of lus_nvme_portals; 0: none",
    ),
    row(
        "lus_nvme_io_queues",
        Kind::Count(1, 128),
        "8",
        "maximum number of I/O queues of an NVMe controller, each a connection; a host that asks for 1024 or more, \
         as SPDK does, gets 128",
    ),
    row(
        "lus_peer_address",
        Kind::AddressOrNone,
        "",
        "address to listen on for other LUS daemons; empty: the local address that is used to connect to Ceph. The \
         default port is the highest free one from ms_bind_port_min to ms_bind_port_max",
    ),
    row(
        "lus_peer_mode",
        Kind::Choice(&["ceph", "crc", "secure"]),
        "secure",
        "protection of links between daemons: encryption (secure, or its synonym ceph), or only checksums (crc). A \
         link is encrypted if either end requires it",
    ),
    row(
        "lus_pool",
        Kind::Text,
        ".lus",
        "Ceph pool that holds the LUS map (the configuration of targets, disks and daemons)",
    ),
    row(
        "lus_cores",
        Kind::Count(0, 4096),
        "0",
        "number of cores for which the defaults of the next three options are chosen; 0: the cores that the daemon \
         may use, by its CPU affinity and its container's CPU limit",
    ),
    row(
        "lus_shards",
        Kind::Count(0, 64),
        "0",
        "number of threads that serve connections; 0: one per core up to 8, and from 16 cores on one for every two \
         cores, at most 32",
    ),
    row(
        "lus_data_clients",
        Kind::Count(0, 16),
        "0",
        "number of RADOS clients for image I/O; each logical unit is assigned to one of them; 0: one for every eight \
         cores, from 1 to 8, but 1 if lus_data_client_threads is set",
    ),
    row(
        "lus_data_client_threads",
        Kind::Count(0, 16),
        "0",
        "number of messenger and callback threads in each RADOS client for image I/O; 0: a quarter of the cores, \
         divided by the number of clients, from 1 to 4. A client has at least two callback threads",
    ),
    row(
        "lus_large_write_limit",
        Kind::Bytes(0, 1 << 30),
        "4M",
        "bytes of writes above 64 KiB that may be in flight to one OSD while another disk has small writes, which \
         would wait behind them; 0: no limit",
    ),
    row(
        NATIVE_IO,
        Kind::Choice(&[NATIVE_READS, "off"]),
        NATIVE_READS,
        "send reads directly to the OSDs where possible, which takes less CPU than librbd (reads), or use librbd for \
         all I/O (off); the admin socket can change this while the daemon runs",
    ),
    row(
        NATIVE_PATHS,
        Kind::Choices(&["erasure", "ceph21"]),
        "erasure",
        "use native reads also for erasure-coded pools (erasure); ceph21 has no effect; \
         the admin socket can change this while the daemon runs",
    ),
    row("lus_data_memory", Kind::Bytes(8 * MI, 1 << 44), "1G", "maximum I/O buffer memory of the daemon"),
    row(
        "lus_connection_memory",
        Kind::Bytes(8 * MI, 1 << 40),
        "32M",
        "maximum I/O buffer memory that one connection may use for the disks of one Ceph pool; as much again holds the unsolicited data of waiting writes",
    ),
    row(
        "lus_connections_max",
        Kind::Count(1, 1_000_000),
        "4096",
        "maximum number of connections; once 75% of them are in use, new ones are refused from any IP address that \
         already has half of the maximum",
    ),
    row(
        "lus_logins_max",
        Kind::Count(1, 1_000_000),
        "512",
        "maximum number of connections per portal that are still logging in or are used for discovery; at the \
         limit, the slowest one is closed",
    ),
    row(
        "lus_sessions_max",
        Kind::Count(1, u16::MAX as u64),
        "3584",
        "maximum number of normal (non-discovery) sessions; keep it below lus_connections_max to leave connections \
         for logins, discovery and multi-connection sessions",
    ),
    row(
        "lus_login_redirect",
        Kind::Text,
        "",
        "redirect logins to ADDRESS:PORT (target moved temporarily) or to permanent:ADDRESS:PORT; empty: do not redirect",
    ),
    row(
        "lus_max_recv_data_segment_length",
        Kind::Bytes(512, (1 << 24) - 1),
        "256K",
        "MaxRecvDataSegmentLength that the target declares (RFC 7143, 13.12)",
    ),
    row(
        "lus_first_burst_length",
        Kind::Bytes(512, (1 << 24) - 1),
        "256K",
        "FirstBurstLength: maximum unsolicited data per command (RFC 7143, 13.14)",
    ),
    row(
        "lus_reserve_first_bursts",
        Kind::Bool,
        "true",
        "keep half of lus_data_memory for the unsolicited data of iSCSI hosts, and offer a smaller \
         FirstBurstLength as sessions use it up; if false, a long stall of Ceph can make the daemon refuse writes",
    ),
    row(
        "lus_max_burst_length",
        Kind::Bytes(512, (1 << 24) - 1),
        "1M",
        "MaxBurstLength: maximum data per Data-In or \
     solicited Data-Out sequence (RFC 7143, 13.13)",
    ),
    row(
        "lus_session_connections_max",
        Kind::Count(1, lusd_iscsi::MAX_CONNECTIONS as u64),
        "1",
        "MaxConnections: maximum number of connections per session (RFC 7143, 13.2)",
    ),
    row(
        "lus_command_window",
        Kind::Count(1, 4096),
        "128",
        "maximum number of outstanding commands per session",
    ),
    row("lus_login_timeout", Kind::Seconds(1, 600), "15", "time limit for completing a login"),
    row(
        "lus_nop_interval",
        Kind::Seconds(1, 3600),
        "1",
        "send a NOP-In ping after a connection has been quiet for this long; unless this option or lus_nop_timeout \
         is changed, idle hosts are pinged only after 2 s",
    ),
    row(
        "lus_nop_timeout",
        Kind::Seconds(1, 3600),
        "10",
        "reset a connection that receives nothing for this long after a NOP-In, unless its host reads only \
         during commands, is idle, and its TCP responds",
    ),
    row(
        "lus_send_timeout",
        Kind::Seconds(1, 3600),
        "30",
        "reset a connection if sending makes no progress for this long",
    ),
    row(
        "lus_blocklist_expire",
        Kind::Seconds(YEAR_S, 100 * YEAR_S),
        "10y",
        "expiry time of the blocklist entries created when fencing clients",
    ),
    row(
        "lus_drain_timeout",
        Kind::Seconds(0, 3600),
        "30",
        "how long to wait for commands in flight after SIGTERM",
    ),
    row(
        "lus_thin_threshold",
        Kind::Count(0, 99),
        "80",
        "pool usage, in percent, at which hosts of thin-provisioned disks get the unit attention THIN PROVISIONING \
         SOFT THRESHOLD REACHED; 0: never",
    ),
    row(
        FULL_POOL_WAIT,
        Kind::TimeLimit,
        "10m",
        "writes to a full pool wait for space, and fail once the pool has been full for this long; 0: fail at once; the \
         admin socket can change this while the daemon runs",
    ),
    row(
        "lus_pool_usage_interval",
        Kind::Seconds(1, 3600),
        "30",
        "how often to query the monitors for pool usage",
    ),
    row(
        "lus_open_parallel",
        Kind::Count(1, 256),
        "32",
        "maximum number of RBD images per pool that are opened or closed concurrently; disks that hosts wait for count separately",
    ),
    row(
        "lus_metrics_address",
        Kind::IpOrNone,
        "",
        "address of the Prometheus endpoint; 0.0.0.0: all IPv4 addresses; [::]: all addresses; empty: the address of \
         the links to other daemons",
    ),
    row(
        "lus_metrics_port",
        Kind::Count(0, u16::MAX as u64),
        "0",
        "port of the Prometheus endpoint, which shows host and disk names without authentication; 0: disabled",
    ),
    row("lus_host_name", Kind::Text, "", "name of this machine in the LUS map; empty: the system's hostname"),
    row(
        "lus_service_name",
        Kind::Text,
        "lus.$id",
        "name of this daemon in Ceph's service map, as TYPE.ID; cephadm expects container.SERVICE.HOST for its containers",
    ),
    row(
        LOG,
        Kind::Text,
        "info",
        "log filter: a comma-separated list of LEVEL or TARGET=LEVEL, where TARGET is a \
     module name, as in info,lusd::net=debug",
    ),
    row(
        "lus_log_format",
        Kind::Choice(&["text", "ceph"]),
        "text",
        "log line format; ceph: the format of Ceph's daemons",
    ),
    row("lus_librados_log_file", Kind::Text, "", "file for librados' own log (debug_rados, debug_ms ...)"),
    row(
        "log_file",
        Kind::Text,
        "/var/log/ceph/$cluster-$name.log",
        "log file (ignored with -d), reopened on SIGHUP or after it is renamed; empty: stderr",
    ),
    row(
        "lus_suspend_crashing_disks",
        Kind::Bool,
        "true",
        "stop serving a disk that crashes or hangs its owners, and retry it later",
    ),
    row("pid_file", Kind::Text, "", "file to write the process ID to"),
    row(
        "admin_socket",
        Kind::Text,
        "$run_dir/$cluster-$name.asok",
        "socket for `ceph daemon client.lus.ID COMMAND`; empty: none",
    ),
    row(
        "crash_dir",
        Kind::Text,
        "/var/lib/ceph/crash",
        "directory for crash reports, which ceph-crash posts to the cluster; empty: none",
    ),
];

const _: () = assert!(GI > MI && MI > KI);

/// Looks up an option by any spelling of its name.
pub fn find(name: &str) -> Option<&'static OptionSpec> {
    let name = canonical(name);
    OPTIONS.iter().find(|row| row.name == name)
}

/// Normalizes an option name: `log file` and `log-file` both become `log_file`.
pub fn canonical(name: &str) -> String {
    name.trim().replace([' ', '-'], "_")
}

/// A parsed and validated option value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A value of [`Kind::Text`], [`Kind::Choice`] or [`Kind::Choices`].
    Text(String),
    /// A value of [`Kind::Bool`].
    Bool(bool),
    /// A value of [`Kind::Count`] or [`Kind::Bytes`].
    Number(u64),
    /// A value of [`Kind::Seconds`] or [`Kind::TimeLimit`].
    Time(Duration),
    /// A value of [`Kind::Portals`] or [`Kind::PortalsOrNone`].
    Portals(Vec<Listen>),
    /// A value of [`Kind::AddressOrNone`] or [`Kind::IpOrNone`]. Port 0 means that no port was given.
    Address(Option<Listen>),
}

/// The reason why an option value is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadValue {
    /// The value is malformed. Holds a description of the expected syntax.
    #[error("expected {0}")]
    Form(&'static str),
    /// The value is not one of the allowed words.
    #[error("not one of {}", .0.join(", "))]
    Choice(&'static [&'static str]),
    /// The value is out of range. Holds the minimum and the maximum.
    #[error("must be between {0} and {1}")]
    Range(String, String),
}

/// A value of `lus_native_paths` that older releases had. It is accepted, and has no effect.
const RETIRED_CHOICE: &str = "clones";

/// Splits a value of [`Kind::Choices`].
pub fn list_words(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', ' ']).filter(|word| !word.is_empty())
}

impl OptionSpec {
    /// Parses and validates `text` as a value of this option.
    ///
    /// # Errors
    /// [`BadValue`], which does not include the option's name.
    pub fn parse(&self, text: &str) -> Result<Value, BadValue> {
        let text = text.trim();
        match self.kind {
            Kind::Text => Ok(Value::Text(text.to_owned())),
            Kind::Choice(words) if words.contains(&text) => Ok(Value::Text(text.to_owned())),
            Kind::Choices(words)
                if text == "none"
                    || list_words(text).all(|word| words.contains(&word) || word == RETIRED_CHOICE) =>
            {
                Ok(Value::Text(text.to_owned()))
            }
            Kind::Choice(words) | Kind::Choices(words) => Err(BadValue::Choice(words)),
            Kind::Bool => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" | "1" => Ok(Value::Bool(true)),
                "false" | "no" | "off" | "0" => Ok(Value::Bool(false)),
                _ => Err(BadValue::Form("true or false")),
            },
            Kind::Count(min, max) => {
                let n = decimal(text).ok_or(BadValue::Form("a whole number"))?;
                within(n, min, max, |n| n.to_string()).map(Value::Number)
            }
            Kind::Bytes(min, max) => {
                let n = bytes(text).ok_or(BadValue::Form("a size such as 262144, 256K or 1G"))?;
                within(n, min, max, bytes_text).map(Value::Number)
            }
            Kind::Seconds(min, max) => {
                let time = seconds(text).ok_or(BadValue::Form("a time such as 2, 0.5, 500ms, 10m or 10y"))?;
                if time < Duration::from_secs(min) || time > Duration::from_secs(max) {
                    return Err(BadValue::Range(format!("{min} s"), format!("{max} s")));
                }
                Ok(Value::Time(time))
            }
            Kind::TimeLimit if text == "unlimited" => Ok(Value::Time(Duration::MAX)),
            Kind::TimeLimit => seconds(text)
                .map(Value::Time)
                .ok_or(BadValue::Form("a time such as 0, 30, 10m or 2h, or unlimited")),
            Kind::Portals => portals(text, ISCSI_PORT).map(Value::Portals),
            Kind::AddressOrNone | Kind::IpOrNone if text.is_empty() => Ok(Value::Address(None)),
            Kind::IpOrNone => {
                let address = Listen::parse(text, 0).filter(|address| address.port() == 0);
                let form =
                    BadValue::Form("an address without a port, such as 192.0.2.1 or [::], or a subnet");
                address.map(|address| Value::Address(Some(address))).ok_or(form)
            }
            Kind::AddressOrNone => {
                let address = Listen::parse(text, 0).filter(|address| !address.is_wildcard());
                let form = BadValue::Form(
                    "an address such as 192.0.2.1, 192.0.2.1:6900 or [2001:db8::1]:6900, or a subnet",
                );
                address.map(|address| Value::Address(Some(address))).ok_or(form)
            }
            Kind::PortalsOrNone | Kind::NvmePortals if text.trim().is_empty() => {
                Ok(Value::Portals(Vec::new()))
            }
            Kind::NvmePortals => portals(text, NVME_PORT).map(Value::Portals),
            Kind::PortalsOrNone => match portals(text, ISCSI_PORT)? {
                list if list.iter().any(|portal| portal.is_wildcard() || portal.address().is_none()) => {
                    Err(BadValue::Form("addresses that hosts can connect to"))
                }
                list => Ok(Value::Portals(list)),
            },
        }
    }

    /// Returns the value's syntax or range, as shown by `--help`.
    pub fn range(&self) -> String {
        match self.kind {
            Kind::Text => "TEXT".to_owned(),
            Kind::Choice(words) => words.join("|"),
            Kind::Choices(words) => format!("none|{}", words.join(",")),
            Kind::Bool => "true|false".to_owned(),
            Kind::Count(min, max) => format!("{min}..{max}"),
            Kind::Bytes(min, max) => format!("{}..{}", bytes_text(min), bytes_text(max)),
            Kind::Seconds(min, max) => format!("{min}..{max} s"),
            Kind::TimeLimit => "TIME|unlimited".to_owned(),
            Kind::Portals | Kind::NvmePortals => "ADDR[/BITS][:PORT],...".to_owned(),
            Kind::PortalsOrNone => "ADDR[:PORT],...".to_owned(),
            Kind::AddressOrNone => "ADDR[/BITS][:PORT]".to_owned(),
            Kind::IpOrNone => "ADDR[/BITS]".to_owned(),
        }
    }
}

fn within(n: u64, min: u64, max: u64, show: impl Fn(u64) -> String) -> Result<u64, BadValue> {
    if (min..=max).contains(&n) { Ok(n) } else { Err(BadValue::Range(show(min), show(max))) }
}

/// Parses a string of digits. `str::parse` alone would also accept a sign.
fn decimal(text: &str) -> Option<u64> {
    if text.bytes().all(|b| b.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Parses a size. A number without a suffix is in bytes, as in Ceph's options.
fn bytes(text: &str) -> Option<u64> {
    lus_map::size::parse(text, 1).ok()
}

/// Formats a size with the largest suffix that divides it exactly, such as `1G`.
pub(crate) fn bytes_text(n: u64) -> String {
    match n {
        0 => "0".to_owned(),
        n if n % (1 << 40) == 0 => format!("{}T", n >> 40),
        n if n % GI == 0 => format!("{}G", n / GI),
        n if n % MI == 0 => format!("{}M", n / MI),
        n if n % KI == 0 => format!("{}K", n / KI),
        n => n.to_string(),
    }
}

fn seconds(text: &str) -> Option<Duration> {
    let split = text.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
    let number = text.get(..split)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let unit_ms: u64 = match text[split..].trim() {
        "" | "s" => 1000,
        "ms" => 1,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        "y" => YEAR_S * 1000,
        _ => return None,
    };
    /// `Duration` has nanosecond resolution.
    const FRACTION_DIGITS_MAX: usize = 9;
    if (whole.is_empty() && fraction.is_empty()) || fraction.len() > FRACTION_DIGITS_MAX {
        return None;
    }
    let whole = if whole.is_empty() { 0 } else { decimal(whole)? };
    let mut nanos = u128::from(whole).checked_mul(u128::from(unit_ms) * 1_000_000)?;
    if !fraction.is_empty() {
        let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
        nanos += u128::from(decimal(fraction)?) * u128::from(unit_ms) * 1_000_000 / scale;
    }
    Some(Duration::from_nanos(u64::try_from(nanos).ok()?))
}

fn portals(text: &str, default_port: u16) -> Result<Vec<Listen>, BadValue> {
    const FORM: BadValue =
        BadValue::Form("addresses such as 192.0.2.1:3260, [2001:db8::1]:3260, 192.0.2.0/24:3260");
    let mut portals = Vec::new();
    for part in text.split([',', ' ', ';']).filter(|part| !part.is_empty()) {
        let address = Listen::parse(part, default_port).ok_or(FORM)?;
        if address.port() == 0 {
            return Err(FORM);
        }
        if !portals.contains(&address) {
            portals.push(address);
        }
    }
    match portals.len() {
        0 => Err(FORM),
        1..=PORTALS_MAX => Ok(portals),
        n => Err(BadValue::Range("1 portal".to_owned(), format!("{PORTALS_MAX} portals, found {n}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_has_a_valid_default_a_description_and_a_unique_name_in_normalized_spelling() {
        for row in OPTIONS {
            assert!(row.parse(row.default).is_ok(), "{}: {}", row.name, row.default);
            assert_eq!(canonical(row.name), row.name);
            assert_eq!(OPTIONS.iter().filter(|other| other.name == row.name).count(), 1, "{}", row.name);
            assert!(!row.doc.is_empty() && !row.range().is_empty());
        }
        assert_eq!(find("lus-data memory").map(|row| row.name), Some("lus_data_memory"));
        assert!(find("rbd_cache").is_none());
    }

    #[test]
    fn sizes_parse_with_binary_suffixes() {
        for (text, n) in [
            ("0", 0),
            ("17", 17),
            ("4K", 4096),
            ("4k", 4096),
            ("1MiB", MI),
            ("1 G", GI),
            ("2Ti", 1 << 41),
            ("9b", 9),
            ("4GB", 4 * GI),
        ] {
            assert_eq!(bytes(text), Some(n), "{text}");
        }
        for text in [
            "",
            "K",
            "-1",
            "+1",
            "1.5G",
            "1X",
            "1ibb",
            "18446744073709551616",
            "99999999999999T",
            "1i",
            "1ib",
        ] {
            assert_eq!(bytes(text), None, "{text}");
        }
        for n in [1, 4096, 3 * MI, 5 * GI, 1 << 40] {
            assert_eq!(bytes(&bytes_text(n)), Some(n));
        }
    }

    #[test]
    fn durations_parse_with_units_and_fractions() {
        for (text, ms) in [
            ("2", 2000),
            ("0.5", 500),
            ("500ms", 500),
            ("1.25s", 1250),
            ("2 m", 120_000),
            ("1d", 86_400_000),
            (".5", 500),
        ] {
            assert_eq!(seconds(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", ".", "s", "-1", "1w", "1.2.3", "0.0000000001", "99999999999999999999"] {
            assert_eq!(seconds(text), None, "{text}");
        }
        let row = find("lus_blocklist_expire").unwrap();
        assert_eq!(row.parse("10y"), Ok(Value::Time(Duration::from_secs(10 * YEAR_S))));
        assert!(matches!(row.parse("1h"), Err(BadValue::Range(..))));
        let row = find(FULL_POOL_WAIT).unwrap();
        for (text, time) in [
            ("0", Duration::ZERO),
            (row.default, lusd_block::full_pool::DEFAULT_WAIT),
            ("unlimited", Duration::MAX),
        ] {
            assert_eq!(row.parse(text), Ok(Value::Time(time)), "{text}");
        }
        assert!(row.parse("-1").is_err());
    }

    #[test]
    fn portal_and_peer_addresses_are_parsed_and_validated() {
        let row = find("lus_portal").unwrap();
        let Ok(Value::Portals(found)) =
            row.parse("127.0.0.1:3261, 10.0.0.1 [::1]:3262,[2001:db8::1],127.0.0.1:3261")
        else {
            panic!()
        };
        let found: Vec<_> = found.iter().map(|it| it.address().unwrap().to_string()).collect();
        assert_eq!(found, ["127.0.0.1:3261", "10.0.0.1:3260", "[::1]:3262", "[2001:db8::1]:3260"]);
        for text in ["", ",", "host:3260", "10.0.0.1:0", "10.0.0.1:65536", "::1:3260:x"] {
            assert!(row.parse(text).is_err(), "{text}");
        }
        let peer = find("lus_peer_address").unwrap();
        for (text, found) in [("", None), ("10.0.0.1", Some("10.0.0.1:0")), ("[::1]:7", Some("[::1]:7"))] {
            let found = found.map(|address| Listen::Address(address.parse().unwrap()));
            assert_eq!(peer.parse(text), Ok(Value::Address(found)), "{text}");
        }
        assert!(["host", "0.0.0.0", "10.0.0.1,10.0.0.2", "::"].iter().all(|text| peer.parse(text).is_err()));
        let many: Vec<_> = (1..=PORTALS_MAX as u16 + 1).map(|port| format!("10.0.0.1:{port}")).collect();
        assert!(row.parse(&many.join(",")).is_err());
    }
}
