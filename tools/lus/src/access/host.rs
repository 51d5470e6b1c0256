//! `lus host`: manages the initiators that may log in to a target.

pub(crate) mod authentication;
pub(super) mod connections;
pub(crate) mod group;
mod list;
mod paths;
mod portals;
pub(crate) mod registrations;
mod rename;
mod test;

use crate::access::allow::{self, AllowArgs};
use std::collections::BTreeSet;

use clap::Subcommand;
use lus_map::change::portals::RestrictionScope;
use lus_map::{Iqn, Login, LusMap, Origin, Subject, change};
use lusd_ceph::Errno;

use crate::access::auth::{self, HostAuth};
use crate::access::host::authentication::KnownSecrets;
use crate::access::host::group::GroupCommand;
use crate::access::host::portals::PortalArgs;
pub(crate) use crate::access::host::portals::format_networks;
use crate::access::impact;
use crate::access::tls::HostTls;
use crate::cli::error::{Failure, Result};
use crate::cli::limits::LimitArgs;
use crate::cli::options::{Really, Switch};
use crate::cli::output::{Reply, first_few};
use crate::cli::several::pairs;
use crate::cluster::session::Session;

const ADD_EXAMPLES: &str = "\
Examples:
    lus host add iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1
    lus host add iqn.2026-11.com.example:store iqn.1998-01.com.vmware:esx1 iqn.1998-01.com.vmware:esx2

To find a host's initiator name, see /etc/iscsi/initiatorname.iscsi on Linux, `iscsicli` or the \
iSCSI Initiator's Configuration tab on Windows, or `esxcli iscsi adapter get` on ESXi. An NVMe host's name is in /etc/nvme/hostnqn.";

const RM_EXAMPLES: &str = "\
Examples:
    lus host rm iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1

The command needs --yes-i-really-mean-it if the host is connected and has a disk, or if it has LUNs, a secret or a key of its \
own, which are removed too. It is refused if an open target would leave the host a disk, unless you pass --keep-access. \
If you add the host again, it gets its restrictions back, and needs a new secret or key if it had one.

A connected NVMe host keeps its mounts if it gets its access, its key and its disks back within a minute.";

const LIMIT_EXAMPLES: &str = "\
Examples:
    lus host limit iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --iops 1000 --bandwidth 100M
    lus host limit iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --off

The limits take effect immediately and cover all disks of the host together. Each daemon enforces them separately, so a \
host that uses paths to two daemons can reach twice the limit. To limit a disk across all paths, use lus lu limit.";

const LS_EXAMPLES: &str = "\
Examples:
    lus host ls iqn.2026-11.com.example:store
    lus host ls                             the hosts of all targets, with a column TARGET

AUTH is none, chap, dhchap or tls. It adds mutual if the target also proves a secret, and shared if the secret is that of \
the whole target. A locked host needs a new secret or key. AUTH is unknown if you may not read the secrets, and - for a name that the target does not admit.

SINCE is the time since the host logged in or out, and DAEMONS are those that it is connected to. STATE is one of:

    connected    the host has all its paths
    degraded     it is connected, but lacks a path or has another problem
    no-path      its connections ended without a logout; if it is permanently gone, see lus host forget
    refused      a daemon has recently refused its login
    logged-out   it has logged out
    no-login     it has not logged in yet

The details of any problem follow the table.";

const INFO_EXAMPLES: &str = "\
Examples:
    lus host info iqn.1994-05.com.redhat:web1
    lus host info iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1

The help of lus host ls explains the columns.";

const FORGET_EXAMPLES: &str = "\
Examples:
    lus host forget iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --yes-i-really-mean-it
    lus host forget iqn.2026-11.com.example:store '*' --yes-i-really-mean-it

A host may keep the device of an unmapped LUN, so LUS reuses the LUN only after that host has logged out, which a dead host never \
does. This command frees the LUNs that are reserved only for the given host. It refuses a connected host. Use it only if the host is \
permanently gone: one that returns with its old devices could write data meant for an old disk to a new one.";

/// Subcommands of `lus host`.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Allow initiators to log in to a target
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQNs or NQNs of the hosts
        #[arg(value_name = "INITIATOR_IQN", required = true, num_args = 1..)]
        hosts: Vec<Iqn>,
    },
    /// Remove a host from a target
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        /// In an open target, accept that the name keeps the disks that are mapped for all hosts
        #[arg(long)]
        keep_access: bool,
        #[command(flatten)]
        really: Really,
    },
    /// Give a host another name, and keep its secret, rules, group and LUNs
    #[command(after_long_help = rename::EXAMPLES)]
    Rename {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        /// In an open target, accept that the name keeps the disks that are mapped for all hosts
        #[arg(long)]
        keep_access: bool,
        #[command(flatten)]
        to: rename::NewName,
    },
    /// Limit the IOPS and bandwidth of a host; each daemon enforces the limits separately
    #[command(after_long_help = LIMIT_EXAMPLES)]
    Limit {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Set whether a host's SCSI registrations belong to its name, whatever the ISID
    #[command(after_long_help = registrations::EXAMPLES)]
    RegisterByName {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        /// New setting
        #[arg(value_name = "STATE")]
        state: Switch,
    },
    /// Treat a host that is permanently gone as logged out, so that the LUNs unmapped from it can be reused
    #[command(after_long_help = FORGET_EXAMPLES)]
    Forget {
        /// Target IQN or subsystem NQN (the target may already be removed)
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host, or '*' for all hosts
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: String,
        #[command(flatten)]
        really: Really,
    },
    /// List hosts with their authentication and their paths
    #[command(after_long_help = LS_EXAMPLES)]
    Ls {
        /// Target IQN or subsystem NQN [default: all targets, as with --all]
        #[arg(value_name = "IQN")]
        target: Option<Iqn>,
        /// Include the initiators that have logged in or were refused without having been added
        #[arg(long)]
        all: bool,
    },
    /// Show a host with its authentication, its paths and its LUNs
    #[command(after_long_help = INFO_EXAMPLES, allow_missing_positional = true)]
    Info {
        /// Target IQN or subsystem NQN [default: all targets of the host]
        #[arg(value_name = "IQN")]
        target: Option<Iqn>,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
    },
    /// List the open connections to a target, and the keys that they use
    #[command(after_long_help = connections::LIST_EXAMPLES)]
    Connections(connections::Selection),
    /// End the connections that use a withdrawn key, on all daemons
    #[command(after_long_help = connections::DISCONNECT_EXAMPLES)]
    Disconnect {
        #[command(flatten)]
        hosts: connections::Selection,
        /// End only the connections whose key is withdrawn or missing
        #[arg(long, required = true)]
        withdrawn: bool,
    },
    /// Test a host's paths, failover and offloads on a scratch disk
    #[command(after_long_help = test::EXAMPLES)]
    Test(test::TestArgs),
    /// Restrict the addresses that a host may log in from
    #[command(after_long_help = allow::HOST_EXAMPLES)]
    Allow {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        rule: AllowArgs,
    },
    /// Restrict the portals that a host may log in to
    #[command(after_long_help = portals::HOST_EXAMPLES)]
    Portals {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// IQN or NQN of the host
        #[arg(value_name = "INITIATOR_IQN")]
        initiator: Iqn,
        #[command(flatten)]
        portals: PortalArgs,
    },
    /// Manage groups of hosts that share LUN mappings
    #[command(subcommand)]
    Group(GroupCommand),
    /// Manage per-host authentication: CHAP, or DH-HMAC-CHAP for NVMe
    #[command(subcommand)]
    Auth(HostAuth),
    /// Encrypt the connections of an NVMe host with TLS
    #[command(subcommand)]
    Tls(HostTls),
}

impl HostCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Add { target, hosts } => add(session, target, hosts).await,
            Self::Rm { target, initiator, really, .. } => {
                let gone = Subject::Host(target.clone(), initiator.clone());
                if !really.yes {
                    confirm_removal(session, target, initiator).await?;
                }
                let changed = session
                    .change(|map, origin| change::host::remove(map, origin, target, initiator, really.yes))
                    .await?;
                let is_admitted = changed.map.admits(target, initiator);
                let mut reply = changed.into_reply();
                if is_admitted {
                    reply = reply.note("the target is open, so the host can still log in and use the disks that are mapped for all hosts");
                }
                Ok(auth::purge_credentials(session, &gone, reply).await)
            }
            Self::Rename { target, initiator, to, .. } => to.give(session, target, initiator).await,
            Self::Limit { target, initiator, limits } => {
                let wanted = limits.requested()?;
                let limit =
                    |map: &_, origin: &_| change::host::limit(map, origin, target, initiator, &wanted);
                Ok(session.change(limit).await?.into_reply())
            }
            Self::RegisterByName { target, initiator, state } => {
                registrations::set(session, target, initiator, *state == Switch::On).await
            }
            Self::Forget { target, initiator, really } => {
                forget(session, target, initiator, really.yes).await
            }
            Self::Info { target, initiator } => list::info(session, target.as_ref(), initiator).await,
            Self::Ls { target, all } => list::run(session, target.as_ref(), *all).await,
            Self::Portals { target, initiator, portals } => {
                portals.set(session, target, &RestrictionScope::Host(initiator.clone())).await
            }
            Self::Allow { target, initiator, rule } => rule.set(session, target, Some(initiator)).await,
            Self::Connections(hosts) => hosts.list(session).await,
            Self::Disconnect { hosts, .. } => hosts.disconnect(session).await,
            // `with_session` handles the test, which opens its own sessions.
            Self::Test(_) => Ok(Reply::default()),
            Self::Group(command) => command.run(session).await,
            Self::Tls(command) => command.run(session).await,
            Self::Auth(command) => command.run(session).await,
        }
    }
}

/// Fails with all that the removal of a host would take from it: the disks that it uses or has for itself, and its keys.
async fn confirm_removal(session: &Session, target: &Iqn, host: &Iqn) -> Result<()> {
    let Some(map) = session.map_if_any().await?.filter(|map| map.host(target, host).is_some()) else {
        return Ok(());
    };
    let remove = |map: &_, origin: &_| change::host::remove(map, origin, target, host, true);
    let risks = [
        impact::check_disruption(session, false, remove).await.err(),
        change::host::remove(&map, &session.store().origin(), target, host, false).err().map(Failure::from),
        auth::check_no_keys(session, &Subject::Host(target.clone(), host.clone())).await.err(),
    ];
    Failure::all(risks.into_iter().flatten(), "")
}

/// Deletes the stored logins of a host. An unmapped LUN stays reserved while a logged-in host may have a stale device
/// for it, so this also frees the LUNs that no other host keeps reserved.
async fn forget(session: &Session, target: &Iqn, initiator: &str, really: bool) -> Result<Reply> {
    let initiator = Iqn::normalize(initiator);
    // A daemon records a login again only after all sessions of its host have ended.
    let mut connected = impact::connected_names(session, target).await?;
    connected.retain(|name| initiator == "*" || initiator == name.as_str());
    if !connected.is_empty() {
        let why = format!(
            "these hosts are connected, and could write to a disk that gets one of their old LUNs: {}; log them \
             out, or name only hosts that are gone",
            first_few(connected.into_iter())
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    let logins = session.logins(std::slice::from_ref(target)).await?;
    let is_match = |login: &&Login| initiator == "*" || login.initiator == initiator;
    let matching: Vec<&Login> = logins.for_target(target).filter(is_match).collect();
    let Some(last) = matching.iter().max_by_key(|login| login.when) else {
        return Ok(Reply::done(format!("host '{initiator}' has no recorded login to target '{target}'")));
    };
    if !really {
        let at = last
            .floating_portal()
            .map_or_else(|| format!("lus.{}", last.daemon), |ip| format!("portal {ip}"));
        let (host, when) = (&last.initiator, last.when);
        return Err(Failure::new(
            Errno::EBUSY,
            format!(
                "host {host} logged in at {at} on {when} and has not logged out since: log it out, or pass \
                 --yes-i-really-mean-it if it is permanently gone"
            ),
        ));
    }
    let store = session.login_store();
    for login in &matching {
        store.remove_login(target, &login.initiator, [&login.daemon]).await?;
    }
    // Also delete the host's stored logout time. That logout predates the login that was just removed, so it would be
    // misleading.
    store.remove_logouts(matching.iter().map(|login| (target, login.initiator.as_str()))).await?;
    let known: BTreeSet<Iqn> = session
        .load_or_create_map()
        .await?
        .all_quarantined_luns()
        .map(|known| known.target.clone())
        .collect();
    let logins = session.logins(&known.into_iter().collect::<Vec<_>>()).await?;
    session.change(|map, origin| change::known::release(map, origin, &logins)).await?;
    Ok(Reply::done(format!("host '{initiator}' of target '{target}' is forgotten")))
}

/// Adds all hosts in one map change, or none.
async fn add(session: &Session, target: &Iqn, hosts: &[Iqn]) -> Result<Reply> {
    if let Some(name) = pairs::second_target(hosts)
        && session.map_if_any().await?.is_some_and(|map| map.target(name).is_some())
    {
        return Err(Failure::invalid(pairs::target_among_hosts(name)));
    }
    let add_all = |map: &LusMap, origin: &Origin| {
        let add_one = |map: &LusMap, origin: &Origin, host| change::host::add(map, origin, target, host);
        if let [host] = hosts {
            return add_one(map, origin, host);
        }
        let mut messages = Vec::new();
        for host in hosts {
            messages.push(add_one(map, origin, host)?.message().to_owned());
        }
        let why = format!("host add {target} {}", first_few(hosts.iter().map(Iqn::to_string)));
        let each = hosts.iter().map(|host| move |map: &LusMap, origin: &Origin| add_one(map, origin, host));
        change::together(map, origin, &why, &messages.join("\n"), each)
    };
    let changed = session.change(add_all).await?;
    let note = KnownSecrets::read(session).await.note_missing(&changed.map, target, hosts);
    Ok(note.into_iter().fold(changed.into_reply(), Reply::note))
}
