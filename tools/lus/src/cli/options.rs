//! The global options, and arguments that several commands share.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use lus_map::caps::LUS_POOL;
use lus_map::{DaemonId, InvalidName};

use crate::cli::error::Failure;
use crate::cli::output::Format;

/// Options accepted before or after any subcommand. The names match those of `ceph`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Ceph configuration file, at most 4 MiB [default: $CEPH_CONF, else /etc/ceph/CLUSTER.conf]
    #[arg(short, long, value_name = "FILE", global = true)]
    pub(crate) conf: Option<PathBuf>,
    /// Client name for authentication, such as client.admin [default: from $CEPH_ARGS, else client.admin]
    #[arg(short, long, value_name = "NAME", global = true)]
    pub(crate) name: Option<String>,
    /// Client ID for authentication; --id admin is the same as --name client.admin
    #[arg(long, visible_alias = "user", value_name = "ID", global = true, conflicts_with = "name")]
    pub(crate) id: Option<String>,
    /// Cluster name [default: ceph]
    #[arg(long, value_name = "CLUSTER", global = true)]
    pub(crate) cluster: Option<String>,
    /// Keyring file, at most 4 MiB [default: from the Ceph configuration]
    #[arg(short, long, value_name = "FILE", global = true)]
    pub(crate) keyring: Option<PathBuf>,
    /// Output format: plain, json or json-pretty
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        value_enum,
        default_value_t,
        global = true,
        hide_possible_values = true
    )]
    pub(crate) format: Format,
    /// Show the status (same as `lus status`)
    #[arg(short, long)]
    pub(crate) status: bool,
    /// Timeout for connecting to the cluster [default: Ceph's client_mount_timeout, 300]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub(crate) connect_timeout: Option<u32>,
    /// Give up if Ceph neither answers a request nor reports progress for this long; 0 means never [default: 120; never
    /// for api, top and events --follow]
    #[arg(long, value_name = "SECONDS", global = true, env = "LUS_CEPH_TIMEOUT")]
    pub(crate) ceph_timeout: Option<u32>,
    /// Fail with EAGAIN unless all daemons acknowledge that they enforce every revocation and secret, also those of earlier
    /// commands
    #[arg(long, global = true)]
    pub(crate) require_ack: bool,
    /// Pool that holds the LUS map (the gateway configuration)
    #[arg(long, value_name = "POOL", global = true, env = "LUS_POOL", default_value = LUS_POOL)]
    pub(crate) lus_pool: String,
    /// Print the version
    #[arg(short, long, action = ArgAction::SetTrue)]
    pub(crate) version: bool,
}

/// The `--yes-i-really-mean-it` flag, which confirms a change that destroys data or affects something in use, such as a
/// mapped LU.
#[derive(Debug, Args)]
pub(crate) struct Really {
    /// Proceed even if the object is in use or data will be lost
    #[arg(long = "yes-i-really-mean-it")]
    pub(crate) yes: bool,
}

/// The state of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

/// Parses a daemon id given as `a`, `lus.a` or `client.lus.a`.
///
/// # Errors
/// The text is not a valid daemon id.
pub(crate) fn daemon_id(text: &str) -> Result<DaemonId, InvalidName> {
    let text = text.trim();
    let shown = text.strip_prefix("client.").filter(|rest| rest.starts_with("lus.")).unwrap_or(text);
    shown.strip_prefix("lus.").unwrap_or(shown).parse()
}

/// Checks a file argument that cannot be a standard stream, for the reason `why`.
///
/// # Errors
/// EINVAL for `-`.
pub(crate) fn reject_dash(path: &Path, why: &str) -> Result<(), Failure> {
    if path != Path::new("-") {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "- is not supported here, because {why}; name a file (./- for one called -)"
    )))
}
