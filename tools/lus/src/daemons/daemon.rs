//! `lus daemon`: lists the daemons in the map and controls which of them may own LUs.

pub(super) mod auth;
pub(crate) mod stop;
mod tree;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Subcommand;
use lus_map::caps::PoolNamespace;
use lus_map::{Backend, DaemonId, DaemonInstance, Flag, Location, LusMap, change};
use lusd_ceph::Errno;
use serde_json::json;

use crate::access::impact;
use crate::cli::error::{Failure, Result};
use crate::cli::options::{Really, daemon_id};
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table_with_optional};
use crate::cluster::daemon_reports::links_of;
use crate::cluster::session::Session;

const LS_EXAMPLES: &str = "STATE is `retired` after a clean shutdown and `down` after a daemon was declared dead. \
 IN shows whether the daemon may own logical units: `in`, `out` (set by an administrator) or `leaving` (shutting \
 down). The LUS column counts the logical units assigned to the daemon. UP_FROM is the LUS map epoch at which \
 the daemon started. TPGT is its iSCSI target portal group tag.";

const IN_EXAMPLES: &str = "\
Examples:
    lus daemon in a

Once the daemon has been up for a minute, logical units move back to it gradually, a few at a time, unless the nomove flag is set.";

const OUT_EXAMPLES: &str = "\
Examples:
    lus daemon out a

The daemon gets no new logical units. Its current ones move to other daemons a few at a time, unless the nomove flag is set. The daemon keeps \
serving each one until it has moved. RAM disks (ram:NAME) are not moved, because they would lose their data. To move everything at once, use lus daemon drain.";

const DRAIN_EXAMPLES: &str = "\
Examples:
    lus daemon drain a    before rebooting the node of daemon a
    lus lu ls             check the owner and state of each logical unit
    lus daemon in a       after the reboot

Marks the daemon out and moves all its logical units to other daemons at once. Each move is a planned \
handover, so hosts with a path to the new owner see no errors. The command returns once the map is \
updated; follow the moves with lus lu ls and lus events. A daemon with RAM disks (ram:NAME) needs --yes-i-really-mean-it.";

const RM_EXAMPLES: &str = "\
Examples:
    lus daemon rm c

Removes a stopped or failed daemon, with its portal group and weight. Its logical units are unpinned from it and go to other daemons. \
--yes-i-really-mean-it is required if the daemon did not shut down cleanly and its RADOS clients may not be blocklisted yet. Normally they are \
blocklisted when the daemon next starts, or when another daemon takes over its logical units. The cephx user is kept; remove it with ceph auth rm client.lus.c.";

/// Subcommands of `lus daemon`.
#[derive(Debug, Subcommand)]
pub(crate) enum DaemonCommand {
    /// List daemons
    #[command(after_long_help = LS_EXAMPLES)]
    Ls,
    /// List daemons grouped by node
    #[command(after_long_help = tree::EXAMPLES)]
    Tree,
    /// Create a daemon's cephx user and keyring, or add missing caps
    #[command(after_long_help = auth::EXAMPLES)]
    Auth {
        /// Daemon ID, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
        /// Grant access to the images in POOL or POOL/NAMESPACE (repeatable)
        #[arg(long = "pool", value_name = "POOL", value_parser = auth::parse_pool)]
        pools: Vec<PoolNamespace>,
        /// Write the keyring to FILE (- for stdout) [default: lusd's keyring path]
        #[arg(short, long = "output", value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Check whether daemons can be stopped without hosts losing access to their disks
    #[command(after_long_help = stop::EXAMPLES)]
    OkToStop {
        /// IDs of the daemons that would be stopped together, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id, required = true)]
        daemons: Vec<DaemonId>,
        /// Agree even if a host would lose its last path, or I/O hangs in Ceph
        #[arg(long = "yes-i-really-mean-it")]
        may_stall: bool,
    },
    /// Mark a daemon in, so that logical units can be assigned to it
    #[command(after_long_help = IN_EXAMPLES)]
    In {
        /// Daemon ID, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
    },
    /// Mark a daemon out, so that its logical units gradually move to other daemons
    #[command(after_long_help = OUT_EXAMPLES)]
    Out {
        /// Daemon ID, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
    },
    /// Mark a daemon out and move all its logical units away immediately
    #[command(after_long_help = DRAIN_EXAMPLES)]
    Drain {
        /// Daemon ID, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
        #[command(flatten)]
        really: Really,
    },
    /// Remove a stopped or failed daemon from the LUS map
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Daemon ID, such as `a` or `lus.a`
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
        #[command(flatten)]
        really: Really,
    },
}

impl DaemonCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Ls => Ok(reply(session.map_if_any().await?.as_deref())),
            Self::Tree => {
                let (map, status) = tokio::join!(session.map_if_any(), session.mgr_command("service status"));
                Ok(tree::reply(map?.as_deref(), &links_of(&status.unwrap_or_default())))
            }
            Self::Auth { daemon, pools, output } => {
                auth::run(session, daemon, pools, output.as_deref()).await
            }
            Self::OkToStop { daemons, may_stall } => stop::run(session, daemons, *may_stall).await,
            Self::In { daemon } => mark(session, daemon, false).await,
            Self::Out { daemon } => mark(session, daemon, true).await,
            Self::Drain { daemon, really } => drain(session, daemon, really.yes).await,
            Self::Rm { daemon, really } => {
                let intent = |map: &_, origin: &_| change::daemon::rm(map, origin, daemon, really.yes);
                Ok(session.change(intent).await?.into_reply())
            }
        }
    }
}

/// Marks a daemon in (LUs may be assigned to it) or out. The leader daemon then rebalances the LUs in the background.
async fn mark(session: &Session, id: &DaemonId, out: bool) -> Result<Reply> {
    let changed = match out {
        true => session.change(|map, origin| change::daemon::set_out(map, origin, id)).await?,
        false => session.change(|map, origin| change::daemon::set_in(map, origin, id)).await?,
    };
    if !changed.modified {
        return Ok(Reply::done(format!("lus.{id} is already {}", if out { "out" } else { "in" })));
    }
    let left = owned(&changed.map, id);
    let stay = changed.map.is_set(Flag::NoMove);
    let reply = changed.into_reply();
    Ok(match (out, left, stay) {
        (false, _, true) => {
            reply.note("flag nomove is set: no logical units will move to this daemon automatically")
        }
        (true, 1.., true) => {
            reply.note(format!("flag nomove is set: the daemon keeps its {}", count(left, "logical unit")))
        }
        _ => reply,
    })
}

/// Marks a daemon out and reassigns all its LUs, in several map changes if they do not fit into one.
async fn drain(session: &Session, id: &DaemonId, really: bool) -> Result<Reply> {
    let map = session.load_or_create_map().await?;
    let (before, volatile) = (owned(&map, id), volatile(&map, id));
    if volatile > 0
        && !really
        && map.daemon(id).is_some_and(|daemon| daemon.state.is_up())
        && impact::try_out(session, |map, origin| change::daemon::drain(map, origin, id)).await?.is_some()
    {
        let lost = count(volatile, "RAM disk");
        let why =
            format!("this destroys the data of {lost} on lus.{id}; to proceed, pass --yes-i-really-mean-it");
        return Err(Failure::new(Errno::EPERM, why));
    }
    loop {
        let changed = session.change(|map, origin| change::daemon::drain(map, origin, id)).await?;
        let left = owned(&changed.map, id);
        if changed.modified && left > 0 {
            continue;
        }
        let reply = match before.saturating_sub(left) {
            0 => Reply::done(format!("lus.{id} is out and has no logical units")),
            moved => {
                let done = format!("lus.{id} is out; handing over {}", count(moved, "logical unit"));
                let reply = Reply::done(done).note("follow the progress with: lus lu ls; lus events");
                match volatile {
                    0 => reply,
                    lost => reply.note(format!("the data of {} is lost", count(lost, "ram: unit"))),
                }
            }
        };
        let holders = changed.map.floating_portals().filter_map(|portal| changed.map.portal_holder(portal));
        return Ok(match holders.filter(|holder| holder.id == *id).count() {
            0 => reply,
            kept => reply.note(format!(
                "lus.{id} keeps {} until another daemon is ready to take over; see lus portal ls",
                count(kept, "floating portal")
            )),
        });
    }
}

/// Counts the daemon's RAM disks (`ram:` LUs), which lose their data when they move to another daemon.
fn volatile(map: &LusMap, id: &DaemonId) -> usize {
    let of_memory = |lu| map.lu(lu).is_some_and(|lu| matches!(lu.backend, Backend::Ram { .. }));
    map.placements().filter(|placement| placement.owner == *id && of_memory(&placement.lu)).count()
}

/// Counts the LUs assigned to a daemon.
fn owned(map: &LusMap, id: &DaemonId) -> usize {
    map.placements().filter(|placement| placement.owner == *id).count()
}

/// Counts the LUs assigned to each daemon.
fn lus_by_owner(map: Option<&LusMap>) -> HashMap<&DaemonId, usize> {
    let mut units = HashMap::new();
    for placement in map.into_iter().flat_map(LusMap::placements) {
        *units.entry(&placement.owner).or_default() += 1;
    }
    units
}

/// The IN column of a daemon listing: `in` (may own LUs), `out`, or `leaving` (shutting down, or cut off from the
/// other daemons).
fn in_state(daemon: &DaemonInstance) -> &'static str {
    match (daemon.out, daemon.leaving) {
        (true, _) => "out",
        (false, true) => "leaving",
        (false, false) => "in",
    }
}

const COLUMNS: [Column; 9] = [
    ("ID", Align::Left),
    ("STATE", Align::Left),
    ("IN", Align::Left),
    ("LUS", Align::Right),
    ("UP_FROM", Align::Right),
    ("TPGT", Align::Right),
    ("PORTALS", Align::Left),
    ("VERSION", Align::Left),
    ("HOST", Align::Left),
];

fn reply(map: Option<&LusMap>) -> Reply {
    let daemons = || map.into_iter().flat_map(LusMap::daemons);
    let units = lus_by_owner(map);
    let units = |daemon: &DaemonInstance| units.get(&daemon.id).copied().unwrap_or(0);
    let leads = |daemon: &DaemonInstance| {
        map.and_then(LusMap::leader).is_some_and(|leader| leader.instance() == daemon.key())
    };
    let has_nvme = daemons().any(|daemon| !daemon.nvme_portals.is_empty());
    let joined = |portals: &[SocketAddr]| match portals {
        [] => "-".to_owned(),
        portals => portals.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    };
    let rows = daemons().map(|daemon| {
        let row = [
            daemon.id.to_string(),
            daemon.state.to_string(),
            in_state(daemon).to_owned(),
            units(daemon).to_string(),
            daemon.up_from.to_string(),
            daemon.portal_group_tag.to_string(),
            joined(&daemon.portals),
            daemon.version.clone(),
            daemon.hostname.clone(),
        ];
        row.into_iter().chain(has_nvme.then(|| joined(&daemon.nvme_portals))).collect()
    });
    let json: Vec<_> = daemons()
        .map(|daemon| {
            json!({
                "id": daemon.id,
                "state": daemon.state.to_string(),
                "up_from": daemon.up_from,
                "down_at": daemon.state.down_at(),
                "portal_group_tag": daemon.portal_group_tag,
                "portals": daemon.portals,
                "nvme_portals": daemon.nvme_portals,
                "version": daemon.version,
                "hostname": daemon.hostname,
                "locations": daemon.locations,
                "in": !daemon.out,
                "weight": daemon.weight,
                "leaving": daemon.leaving,
                "leader": leads(daemon) && daemon.state.is_up(),
                "lus": units(daemon),
                "downs": daemon.downs,
            })
        })
        .collect();
    let locations = daemons().map(|daemon| Location::join(&daemon.locations)).collect();
    let columns: Vec<Column> = COLUMNS.into_iter().chain(has_nvme.then_some(("NVME", Align::Left))).collect();
    Reply::data(table_with_optional(&columns, rows, "LOCATION", locations), json)
}
