//! The top-level command line: global options and subcommands.

use clap::builder::styling::Styles;
use clap::{CommandFactory, Parser, Subcommand};

use crate::access::{auth, host, lun, restriction, target};
use crate::cli::options::Global;
use crate::cli::{if_exists, several, spelling};
use crate::config::{import, map, spec};
use crate::daemons::{daemon, flag, init, location, orch, portal, upgrade};
use crate::docs::{completion, man};
use crate::status::{self, dump, events, health, quorum, report, top};
use crate::{api, lu};

const LONG_ABOUT: &str = "\
Manage LUS, the Logical Unit Server, which exports the RBD images of a Ceph cluster over iSCSI and NVMe/TCP.

All configuration is stored in the cluster, in the LUS map (pool .lus). This command reads and changes the \
map directly, so it works without a running daemon. Daemons apply the map as soon as they are up.

    target   an iSCSI target (iqn.) or an NVMe subsystem (nqn.) that hosts log in to
    host     an iSCSI initiator or an NVMe host that may log in to a target
    lu       a logical unit: an RBD image exported as a SCSI disk or an NVMe namespace
    lun      the number under which the hosts of a target see a logical unit; the NVMe namespace ID
    daemon   a running lusd";

const EXAMPLES: &str = "\
Export a 10 GiB disk to one Linux, Windows or ESXi host:
    lus target create iqn.2026-11.com.example:store
    lus host add iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1
    lus lu create rbd/web1 10G
    lus lun map iqn.2026-11.com.example:store rbd/web1

For NVMe/TCP, use the same commands with names that begin with nqn.

Check the status and configuration:
    lus -s
    lus lu ls
    lus lun ls iqn.2026-11.com.example:store

The spellings of rbd work too: LU@SNAPSHOT, --size, --pool, --image and --snap for the disk that a command of `lus lu` takes, and the \
verbs list, remove, mv and revert.

A command whose usage shows <lu>... or <initiator>... takes several names. It runs once for each, continues after a \
failure, and exits with the code of the first one. With -f json, it prints one document for each name. Every option applies to every \
name, so a line whose order suggests pairs, such as LU --host A LU --host B, is refused.

Data goes to stdout (use -f json in scripts) and messages go to stderr. A failed command prints \
`Error ENOENT: ...` and exits with that error number. Commands that create or set something \
are idempotent, but creating a snapshot that exists, or a disk that has data, fails with EEXIST unless --if-not-exists is given. Repeating an rm or unmap fails with ENOENT unless --if-exists is given.";

/// Manage LUS, the Logical Unit Server for Ceph
#[derive(Debug, Parser)]
#[command(
    name = "lus",
    long_about = LONG_ABOUT,
    after_long_help = EXAMPLES,
    after_help = "Run lus --help or lus COMMAND --help for details and examples.",
    disable_version_flag = true,
    infer_subcommands = false,
    subcommand_required = false,
    styles = Styles::plain(),
    max_term_width = 100
)]
pub(crate) struct Cli {
    /// The global options.
    #[command(flatten)]
    pub(crate) global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// The top-level subcommands.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub(crate) enum Command {
    /// Create the LUS pool and an empty LUS map (the gateway configuration)
    #[command(after_long_help = init::EXAMPLES)]
    Init(init::InitArgs),
    /// Show a summary of health, daemons, targets and logical units
    Status(status::StatusArgs),
    /// Show the health status and the active health checks
    Health(health::HealthArgs),
    /// Print the LUS map (the gateway configuration), at the current or an earlier epoch
    Dump(dump::DumpArgs),
    /// Show recent events, such as daemon failures, leader changes, fencing and failovers
    Events(events::EventsArgs),
    /// Show live IOPS, throughput and latency by host and logical unit
    Top(top::TopArgs),
    /// Write an archive for a bug report, without secrets or disk data
    Report(report::ReportArgs),
    /// Set a cluster-wide flag: noout, nomove or nofailover
    Set(flag::SetArgs),
    /// Unset a cluster-wide flag
    Unset(flag::UnsetArgs),
    /// Manage daemons
    #[command(subcommand)]
    Daemon(daemon::DaemonCommand),
    /// Show which daemon is the leader, and the connectivity between daemons
    #[command(subcommand)]
    Quorum(quorum::QuorumCommand),
    /// Manage floating portals: iSCSI addresses that move to another daemon when theirs stops
    #[command(subcommand)]
    Portal(portal::PortalCommand),
    /// Keep logical units and floating portals at a site or another CRUSH location
    #[command(subcommand)]
    Location(location::LocationCommand),
    /// Manage iSCSI targets and NVMe subsystems
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Create, resize, move and remove logical units
    #[command(subcommand)]
    Lu(lu::LuCommand),
    /// Manage the hosts (initiators) that may log in to a target
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Map logical units to the hosts of a target
    #[command(subcommand)]
    Lun(lun::LunCommand),
    /// List or forget the restrictions of removed targets, hosts, mappings and disks
    #[command(subcommand)]
    Restriction(restriction::RestrictionCommand),
    /// Back up and restore the LUS map (the gateway configuration)
    #[command(subcommand)]
    Map(map::MapCommand),
    /// Print the configuration as YAML, without secrets
    #[command(after_long_help = spec::EXPORT_EXAMPLES)]
    Export,
    /// Make the configuration match a YAML or JSON file
    Apply(spec::ApplyArgs),
    /// Print the JSON Schema of the files of lus apply
    #[command(after_long_help = spec::SCHEMA_EXAMPLES)]
    Schema,
    /// Import a ceph-iscsi, ceph-nvmeof, LIO or tgt configuration
    Import(import::ImportArgs),
    /// Manage a rolling upgrade of the daemons
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Deploy daemons with cephadm
    #[command(subcommand)]
    Orch(orch::OrchCommand),
    /// Configure iSCSI discovery
    #[command(subcommand)]
    Discovery(auth::DiscoveryCommand),
    /// Run a REST API server compatible with ceph-iscsi
    #[command(after_long_help = api::EXAMPLES)]
    Api(api::ApiArgs),
    /// Print the version
    Version,
    /// Print a shell completion script
    Completion(completion::CompletionArgs),
    /// Generate the man pages
    Man(man::ManArgs),
}

/// Help layout for subcommands. Puts the examples before the long list of options.
const HELP_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n{after-help}\n\n{all-args}";

/// Builds the complete clap command tree.
pub(crate) fn command() -> clap::Command {
    fn examples_first(command: clap::Command) -> clap::Command {
        command.help_template(HELP_TEMPLATE).mut_subcommands(examples_first)
    }
    spelling::add_aliases(several::add_help(if_exists::add_flag(Cli::command())))
        .mut_subcommands(examples_first)
}

#[cfg(test)]
mod tests {
    use super::command;
    use crate::cli::options::daemon_id;

    #[test]
    fn clap_command_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn daemon_id_is_accepted_with_or_without_the_prefix_lus_or_client_lus() {
        assert_eq!(daemon_id("a").unwrap(), daemon_id("lus.a").unwrap());
        assert_eq!(daemon_id("a").unwrap(), daemon_id("client.lus.a").unwrap());
        assert_eq!(daemon_id("lus.lus.a").unwrap().as_str(), "lus.a");
        assert_eq!(daemon_id("client.a").unwrap().as_str(), "client.a");
        assert!(daemon_id("lus.").is_err() && daemon_id("").is_err());
    }
}
