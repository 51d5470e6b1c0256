//! `lus target`: manages iSCSI targets.

use crate::access::allow::{self, AllowArgs};
use std::fmt::Write;

use clap::Subcommand;
use lus_map::increment::CHANGES_MAX;
use lus_map::{Host, Iqn, LusMap, Origin, Subject, change};
use serde_json::{Value, json};

use crate::access::auth::{self, TargetAuth};
use crate::access::lun::{lun_json, lun_rows};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cluster::session::Session;

const CREATE_EXAMPLES: &str = "\
Examples:
    lus target create iqn.2026-11.com.example:store
    lus target create iqn.2026-11.com.example:demo --open

By default, only initiators added with `lus host add` can log in. --open allows any \
initiator without authentication; use it only for demonstrations, never for real data.";

const RM_EXAMPLES: &str = "\
Examples:
    lus target rm iqn.2026-11.com.example:store

With --yes-i-really-mean-it, the target's hosts and LUN mappings are removed too. The logical units are kept.";

/// Subcommands of `lus target`.
#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Create a target
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// Target IQN, such as iqn.2026-11.com.example:store
        #[arg(value_name = "IQN")]
        target: Iqn,
        /// Allow any initiator to log in without authentication
        #[arg(long)]
        open: bool,
    },
    /// List targets
    Ls,
    /// Show a target with its portals, hosts and LUNs
    Info {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
    },
    /// Remove a target
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        #[command(flatten)]
        really: Really,
    },
    /// Restrict the addresses from which hosts may discover a target and log in
    #[command(after_long_help = allow::TARGET_EXAMPLES)]
    Allow {
        /// Target IQN
        #[arg(value_name = "IQN")]
        target: Iqn,
        #[command(flatten)]
        rule: AllowArgs,
    },
    /// Manage CHAP authentication for all hosts of a target
    #[command(subcommand)]
    Auth(TargetAuth),
}

impl TargetCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { target, open } => {
                let changed =
                    session.change(|map, origin| change::target::create(map, origin, target, *open)).await?;
                Ok(changed.into_reply())
            }
            Self::Ls => Ok(list(session.map_if_any().await?.as_deref())),
            Self::Info { target } => {
                let map = session.map_if_any().await?;
                info(map.as_deref(), target)
            }
            Self::Rm { target, really } => {
                if really.yes {
                    remove_hosts_in_batches(session, target).await?;
                }
                let changed = session
                    .change(|map, origin| change::target::remove(map, origin, target, really.yes))
                    .await?;
                let gone = Subject::Target(target.clone());
                Ok(auth::purge_credentials(session, &gone, changed.into_revoke_reply()).await)
            }
            Self::Allow { target, rule } => rule.set(session, target, None).await,
            Self::Auth(command) => command.run(session).await,
        }
    }
}

/// One map change has a size limit. This removes a large target's hosts and their LUN mappings in batches, until the
/// rest of the target can be removed in one change.
async fn remove_hosts_in_batches(session: &Session, target: &Iqn) -> Result<()> {
    loop {
        let map = session.load_or_create_map().await?;
        if map.hosts(target).count() + map.luns(target).count() < CHANGES_MAX {
            return Ok(());
        }
        let own =
            |host: &Host| map.luns(target).filter(|lun| lun.host.as_ref() == Some(&host.initiator)).count();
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
            let each = hosts.iter().map(|host| {
                |map: &LusMap, origin: &Origin| {
                    change::host::remove(map, origin, target, &host.initiator, true)
                }
            });
            change::together(map, origin, &format!("target rm {target}: hosts first"), "removed", each)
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
                "open": target.open,
                "allow": target.allow,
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

fn info(map: Option<&LusMap>, iqn: &Iqn) -> Result<Reply> {
    let found = map.and_then(|map| Some((map, map.target(iqn)?)));
    let (map, target) = found.ok_or_else(|| no_such_target(iqn))?;
    let up = || map.daemons().filter(|daemon| daemon.state.is_up());
    let hosts: Vec<&Iqn> = map.hosts(iqn).map(|host| &host.initiator).collect();
    let mut text = format!("target '{iqn}':\n");
    let _ = match target.open {
        true => writeln!(text, "    access:   open: any initiator name"),
        false => writeln!(text, "    access:   {}", count(hosts.len(), "host")),
    };
    for network in &target.allow {
        let _ = writeln!(text, "    allow:    {network}");
    }
    let _ = writeln!(text, "    created:  {}", target.created);
    for daemon in up() {
        for portal in &daemon.portals {
            let _ = writeln!(text, "    portal:   {portal},{} (lus.{})", daemon.portal_group_tag, daemon.id);
        }
    }
    for portal in map.floating_portals() {
        let _ = writeln!(text, "    portal:   {},{} (floating)", portal.socket(), portal.portal_group_tag);
    }
    for host in &hosts {
        let _ = writeln!(text, "    host:     {host}");
    }
    text += &lun_rows(map, iqn);
    let portals: Vec<Value> = up()
        .map(|daemon| {
            json!({
                "daemon": daemon.id,
                "portal_group_tag": daemon.portal_group_tag,
                "portals": daemon.portals,
            })
        })
        .collect();
    let json = json!({
        "iqn": iqn,
        "open": target.open,
        "allow": target.allow,
        "created": target.created,
        "portals": portals,
        "floating_portals": map.floating_portals().map(|portal| portal.socket()).collect::<Vec<_>>(),
        "hosts": hosts,
        "luns": lun_json(map, iqn),
    });
    Ok(Reply::data(text, json))
}
