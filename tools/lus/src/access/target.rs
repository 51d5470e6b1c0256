//! `lus target`: manages iSCSI targets and NVMe subsystems.

use crate::access::allow::{self, AllowArgs};
use std::collections::BTreeMap;
use std::fmt::Write;

use clap::Subcommand;
use lus_map::change::staged::{Scope, Staged};
use lus_map::increment::CHANGES_MAX;
use lus_map::{Change, Host, Iqn, LusMap, Origin, Refusal, Subject, SubsystemIdentity, change};
use serde_json::{Value, json};

use crate::access::auth::{self, TargetAuth};
use crate::access::host::authentication::KnownSecrets;
use crate::access::lun::list::{lun_json, lun_table};
use crate::cli::error::{Failure, Result};
use crate::cli::existing::{FailIfExists, creation};
use crate::cli::options::{Really, Switch};
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

const CREATE_EXAMPLES: &str = "\
Examples:
    lus target create iqn.2026-11.com.example:store
    lus target create iqn.2026-11.com.example:demo --open
    lus target create nqn.2026-11.com.example:fast

By default, only initiators added with `lus host add` can log in. --open allows any \
initiator without authentication; use it only for demonstrations, never for real data.

A name that begins with nqn. creates an NVMe/TCP subsystem. Its hosts are named by their NQNs, and its LUNs are namespace IDs.";

const RM_EXAMPLES: &str = "\
Examples:
    lus target rm iqn.2026-11.com.example:store

With --yes-i-really-mean-it, the target's hosts, secrets and LUN mappings are removed too. The logical units are kept.";

const COPY_EXAMPLES: &str = "\
Examples:
    lus target copy nqn.2026-11.com.example:fast on

With NVMe Copy, a host copies blocks within or between the subsystem's namespaces without transferring the data. It is \
off by default. A host reads a controller's capabilities when it connects, so connected hosts may have to reconnect. \
iSCSI targets always offer EXTENDED COPY.";

/// Subcommands of `lus target`.
#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Create an iSCSI target or an NVMe subsystem
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// Target IQN, such as iqn.2026-11.com.example:store, or the NQN of an NVMe subsystem
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Allow any initiator to log in without authentication
        #[arg(long)]
        open: bool,
        /// Serial number of an NVMe subsystem, up to 20 characters [default: derived from the NQN]
        #[arg(long, value_name = "TEXT")]
        serial: Option<String>,
        /// Model of an NVMe subsystem, up to 40 characters [default: Ceph LUS]
        #[arg(long, value_name = "TEXT")]
        model: Option<String>,
        #[command(flatten)]
        if_exists: FailIfExists,
    },
    /// List targets
    Ls,
    /// Show a target with its portals, hosts and LUNs
    Info {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
    },
    /// Remove a target
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        #[command(flatten)]
        really: Really,
    },
    /// Restrict the addresses from which hosts may discover a target and log in
    #[command(after_long_help = allow::TARGET_EXAMPLES)]
    Allow {
        /// Target IQN or subsystem NQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        #[command(flatten)]
        rule: AllowArgs,
    },
    /// Set whether an NVMe subsystem offers the Copy command
    #[command(after_long_help = COPY_EXAMPLES)]
    Copy {
        /// Subsystem NQN
        #[arg(value_name = "NQN")]
        target: Iqn,
        /// New setting
        #[arg(value_name = "STATE")]
        state: Switch,
    },
    /// Manage authentication for all hosts of a target: CHAP, or DH-HMAC-CHAP for NVMe
    #[command(subcommand)]
    Auth(TargetAuth),
}

impl TargetCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { target, open, serial, model, if_exists } => {
                create(session, target, *open, (serial.as_deref(), model.as_deref()), *if_exists).await
            }
            Self::Ls => Ok(list(session.map_if_any().await?.as_deref())),
            Self::Info { target } => {
                let map = session.map_if_any().await?;
                info(map.as_deref(), target, &KnownSecrets::read(session).await)
            }
            Self::Rm { target, really } => {
                let gone = Subject::Target(target.clone());
                if really.yes {
                    remove_hosts_in_batches(session, target).await?;
                } else if let Some(map) =
                    session.map_if_any().await?.filter(|map| map.target(target).is_some())
                {
                    let in_use = change::target::remove(&map, &session.store().origin(), target, false).err();
                    let keys = auth::check_no_keys(session, &gone).await.err();
                    Failure::all(in_use.map(Failure::from).into_iter().chain(keys), "")?;
                }
                let changed = session
                    .change(|map, origin| change::target::remove(map, origin, target, really.yes))
                    .await?;
                Ok(auth::purge_credentials(session, &gone, changed.into_reply()).await)
            }
            Self::Allow { target, rule } => rule.set(session, target, None).await,
            Self::Copy { target, state } => {
                let set =
                    |map: &_, origin: &_| change::nvme::set_copy(map, origin, target, *state == Switch::On);
                Ok(session.change(set).await?.into_reply())
            }
            Self::Auth(command) => command.run(session).await,
        }
    }
}

async fn create(
    session: &Session,
    target: &Iqn,
    open: bool,
    (serial, model): (Option<&str>, Option<&str>),
    if_exists: FailIfExists,
) -> Result<Reply> {
    let current = session.map_if_any().await?.and_then(|map| Some(map.target(target)?.subsystem_identity()));
    let found = format!("target '{target}' already exists");
    if current.is_some() {
        if_exists.refuse(&found)?;
    }
    // An existing subsystem keeps the value that is not given.
    let identity =
        current.clone().unwrap_or_else(|| SubsystemIdentity::default_for(target)).with(serial, model);
    let changed = if serial.is_none() && model.is_none() {
        session.change(|map, origin| change::target::create(map, origin, target, open)).await?
    } else {
        let identity = identity.map_err(|bad| Failure::invalid(bad.to_string()))?;
        session.change(|map, origin| create_subsystem(map, origin, target, open, &identity)).await?
    };
    // A concurrent command may have created it since the check above.
    if !changed.modified {
        if_exists.refuse(found)?;
    }
    Ok(creation(current.is_some() || !changed.modified, changed.message))
}

/// Creates a subsystem and sets its identity in one epoch, so that no host sees the default identity.
fn create_subsystem(
    map: &LusMap,
    origin: &Origin,
    nqn: &Iqn,
    open: bool,
    identity: &SubsystemIdentity,
) -> std::result::Result<Change, Refusal> {
    let create = |map: &LusMap, origin: &Origin| change::target::create(map, origin, nqn, open);
    let identify = |map: &LusMap, origin: &Origin| change::nvme::set_identity(map, origin, nqn, identity);
    let Change::Make { increment, message } = create(map, origin)? else { return identify(map, origin) };
    change::together(
        map,
        origin,
        &increment.why,
        &message,
        [&create as &dyn Fn(&LusMap, &Origin) -> _, &identify],
    )
}

/// One map change has a size limit. This removes a large target's hosts and their LUN mappings in batches, until the
/// rest of the target can be removed in one change.
async fn remove_hosts_in_batches(session: &Session, target: &Iqn) -> Result<()> {
    loop {
        let map = session.load_or_create_map().await?;
        if map.hosts(target).count() + map.luns(target).count() < CHANGES_MAX {
            return Ok(());
        }
        // On an open target, the removal of a host would lift its rules.
        session.change(|map, origin| change::target::set_open(map, origin, target, false)).await?;
        let mut luns = std::collections::HashMap::<_, usize>::new();
        map.luns(target).for_each(|lun| *luns.entry(lun.host.as_ref()).or_default() += 1);
        let own = |host: &Host| luns.get(&Some(&host.initiator)).copied().unwrap_or(0);
        let mut keys = 0;
        let fits = |host: &&Host| {
            keys += 1 + own(host);
            keys <= CHANGES_MAX
        };
        let hosts: Vec<&Host> = map.hosts(target).take_while(fits).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let remove = |map: &LusMap, origin: &Origin| {
            let mut staged = Staged::new(map, origin);
            for Host { initiator, .. } in hosts.iter().copied() {
                let remove = |map: &LusMap, origin: &Origin| {
                    change::host::remove(map, origin, target, initiator, true)
                };
                staged.stage(Scope::Host(target, initiator), remove)?;
            }
            staged.finish(&format!("target rm {target}: hosts first"))
        };
        session.change(remove).await?;
    }
}

/// The ENOENT failure for a target that does not exist.
pub(crate) fn no_such_target(target: &Iqn) -> Failure {
    Failure::not_found(format!("no such target {target}"))
}

const COLUMNS: [Column; 4] =
    [("TARGET", Align::Left), ("ACCESS", Align::Left), ("HOSTS", Align::Right), ("LUNS", Align::Right)];

/// The value of the ACCESS column: `open` (any initiator may log in) or `hosts` (only the listed hosts).
fn access(open: bool) -> &'static str {
    if open { "open" } else { "hosts" }
}

fn protocol(target: &Iqn) -> &'static str {
    if target.is_nqn() { "nvme" } else { "iscsi" }
}

fn list(map: Option<&LusMap>) -> Reply {
    let targets = || map.into_iter().flat_map(|map| map.targets().map(move |target| (map, target)));
    let is_restricted = targets().any(|(_, target)| !target.allow.is_empty());
    let rows = targets().map(|(map, target)| {
        let mut row = vec![
            target.iqn.to_string(),
            access(target.open).to_owned(),
            map.hosts(&target.iqn).count().to_string(),
            map.luns(&target.iqn).count().to_string(),
        ];
        row.extend(is_restricted.then(|| crate::access::host::format_networks(&target.allow)));
        row
    });
    let json: Vec<Value> = targets()
        .map(|(map, target)| {
            json!({
                "iqn": target.iqn,
                "protocol": protocol(&target.iqn),
                "open": target.open,
                "allow": target.allow,
                "copy": target.iqn.is_nqn().then_some(target.copy),
                "hosts": map.hosts(&target.iqn).count(),
                "luns": map.luns(&target.iqn).count(),
                "created": target.created,
            })
        })
        .collect();
    let columns: Vec<Column> =
        COLUMNS.into_iter().chain(is_restricted.then_some(("ALLOW", Align::Left))).collect();
    Reply::data(table(&columns, rows), json)
}

fn info(map: Option<&LusMap>, iqn: &Iqn, secrets: &KnownSecrets) -> Result<Reply> {
    let found = map.and_then(|map| Some((map, map.target(iqn)?)));
    let (map, target) = found.ok_or_else(|| no_such_target(iqn))?;
    let up = || map.daemons().filter(|daemon| daemon.state.is_up());
    let hosts: Vec<&Iqn> = map.hosts(iqn).map(|host| &host.initiator).collect();
    let mut text = format!("target '{iqn}':\n");
    let _ = match target.open {
        true => writeln!(text, "    access:   open: any initiator name"),
        false => writeln!(text, "    access:   {}", count(hosts.len(), "host")),
    };
    let auth = |host: Option<&Iqn>| secrets.of(map, iqn, host);
    if target.open {
        let _ = writeln!(text, "    auth:     {}", auth(None));
    }
    for network in &target.allow {
        let _ = writeln!(text, "    allow:    {network}");
    }
    let _ = writeln!(text, "    created:  {}", target.created);
    let identity = iqn.is_nqn().then(|| target.subsystem_identity());
    if let Some(identity) = &identity {
        let _ = writeln!(text, "    serial:   {}\n    model:    {}", identity.serial(), identity.model());
        let _ = writeln!(text, "    copy:     {}", if target.copy { "on" } else { "off" });
    }
    let floating = || map.floating_portals().filter(|_| !iqn.is_nqn());
    for daemon in up() {
        let tag = if iqn.is_nqn() { String::new() } else { format!(",{}", daemon.portal_group_tag) };
        for portal in daemon.portals_for(iqn) {
            let _ = writeln!(text, "    portal:   {portal}{tag} (lus.{})", daemon.id);
        }
    }
    for portal in floating() {
        let _ = writeln!(text, "    portal:   {},{} (floating)", portal.socket(), portal.portal_group_tag);
    }
    for host in &hosts {
        let _ = writeln!(text, "    host:     {host}\n      auth:   {}", auth(Some(host)));
    }
    text += &lun_table(map, iqn);
    let portals: Vec<Value> = up()
        .map(|daemon| {
            json!({
                "daemon": daemon.id,
                "portal_group_tag": daemon.portal_group_tag,
                "portals": daemon.portals_for(iqn),
            })
        })
        .collect();
    let json = json!({
        "iqn": iqn,
        "protocol": protocol(iqn),
        "serial": identity.as_ref().map(SubsystemIdentity::serial),
        "model": identity.as_ref().map(SubsystemIdentity::model),
        "copy": iqn.is_nqn().then_some(target.copy),
        "open": target.open,
        "allow": target.allow,
        "created": target.created,
        "portals": portals,
        "floating_portals": floating().map(|portal| portal.socket()).collect::<Vec<_>>(),
        "auth": auth(None),
        "hosts": hosts,
        "host_auth": BTreeMap::from_iter(hosts.iter().map(|host| (host.as_str(), auth(Some(host))))),
        "luns": lun_json(map, iqn),
    });
    Ok(Reply::data(text, json))
}
