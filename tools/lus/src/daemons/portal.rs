//! `lus portal`: floating portals, the iSCSI addresses that belong to the cluster and move between daemons.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use clap::Subcommand;
use lus_map::change::floating::{self, AddPortal};
use lus_map::sessions::LiveSessions;
use lus_map::{DaemonId, Epoch, FloatingPortal, Location, LusMap, Network, PortalAddress};
use lusd_ceph::Errno;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cli::error::{Failure, Result};
use crate::cli::options::{Really, daemon_id};
use crate::cli::output::{Reply, first_few};
use crate::cli::table::{Align, Column, table, table_with_optional};
use crate::cluster::session::{ChangeOutcome, Session};

const ADD_EXAMPLES: &str = "\
Examples:
    lus portal add 192.0.2.10/24
    lus portal add 2001:db8::10/64 --port 3261 --prefer a

Use an address that no machine has, in a subnet in which the gateways have an Ethernet interface. One daemon holds the \
portal at a time. If it is drained, stops or fails, another takes over, so a host needs no multipath. Add one portal for \
each daemon to spread the load.

To change or clear the preferred daemon, repeat the command with another --prefer, or without it.

An IPv6 address in Ceph's public_network or cluster_network needs --yes-i-really-mean-it, because a Ceph daemon that \
starts on the holder's node could bind to it. Set public_addr and cluster_addr for those daemons first.";

const MOVE_EXAMPLES: &str = "\
Examples:
    lus portal move 192.0.2.10 b

The portal's hosts reconnect, which pauses their I/O briefly. The portal stays on that daemon as long as the daemon is \
up and in.";

const RM_EXAMPLES: &str = "\
Examples:
    lus portal rm 192.0.2.10

Hosts lose their sessions through this portal. --yes-i-really-mean-it is required while any host has one.";

const LS_EXAMPLES: &str = "\
Examples:
    lus portal ls
    lus portal ls -f json

A portal is active when its holder has configured the address, starting until then, and unplaced if no daemon can hold \
it. It is silent if its holder does not answer but has not been declared down. SESSIONS counts each host once for each target.";

const COLUMNS: [Column; 7] = [
    ("ADDRESS", Align::Left),
    ("PORT", Align::Right),
    ("TAG", Align::Right),
    ("HOLDER", Align::Left),
    ("PREFER", Align::Left),
    ("STATE", Align::Left),
    ("SESSIONS", Align::Right),
];

/// How long `add` and `move` wait for the portal to become active.
const ACTIVATION_WAIT: Duration = Duration::from_secs(5);
/// How long `move` waits for a portal that was never active. Its holder keeps probing while another machine has the address.
const FIRST_ACTIVATION_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Subcommands of `lus portal`.
#[derive(Debug, Subcommand)]
pub(crate) enum PortalCommand {
    /// Add a floating portal
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// Unused IPv4 or IPv6 address, with the prefix length of its subnet
        #[arg(value_name = "ADDRESS/PREFIX")]
        address: PortalAddress,
        /// TCP port
        #[arg(long, value_name = "N", default_value = "3260", value_parser = port)]
        port: NonZeroU16,
        /// Daemon that should hold the portal whenever it can
        #[arg(long, value_name = "ID", value_parser = daemon_id)]
        prefer: Option<DaemonId>,
        /// The confirmation flag.
        #[command(flatten)]
        really: Really,
    },
    /// List the floating portals and the daemons that hold them
    #[command(visible_alias = "list", after_long_help = LS_EXAMPLES)]
    Ls,
    /// Move a floating portal to another daemon
    #[command(after_long_help = MOVE_EXAMPLES)]
    Move {
        /// Address of the portal
        #[arg(value_name = "ADDRESS", value_parser = ip)]
        address: IpAddr,
        /// Daemon to move it to
        #[arg(value_name = "ID", value_parser = daemon_id)]
        daemon: DaemonId,
    },
    /// Remove a floating portal
    #[command(visible_alias = "remove", after_long_help = RM_EXAMPLES)]
    Rm {
        /// Address of the portal
        #[arg(value_name = "ADDRESS", value_parser = ip)]
        address: IpAddr,
        /// The confirmation flag.
        #[command(flatten)]
        really: Really,
    },
}

fn port(text: &str) -> std::result::Result<NonZeroU16, String> {
    text.trim().parse().map_err(|_| format!("invalid port '{text}': expected a number from 1 to 65535"))
}

/// Parses a portal's address in any form that `lus` prints: bare, with a prefix length, or with a port.
pub(super) fn ip(text: &str) -> std::result::Result<IpAddr, String> {
    let address = text.trim().split_once('/').map_or(text.trim(), |(address, _)| address);
    let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
    let parsed = bare.parse().or_else(|_| address.parse().map(|socket: SocketAddr| socket.ip()));
    parsed.map_err(|_| format!("invalid portal '{text}': expected an IPv4 or IPv6 address"))
}

impl PortalCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// The map refuses the change, or cannot be read or written.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Add { address, port, prefer, really } => {
                if !really.yes {
                    require_outside_ceph(session, address.ip()).await?;
                }
                let request = AddPortal { address: *address, port: *port, prefer: prefer.clone() };
                let added = session.change(|map, origin| floating::add(map, origin, &request)).await?;
                await_active(session, address.ip(), None, added).await
            }
            Self::Move { address, daemon } => {
                let moved =
                    session.change(|map, origin| floating::move_to(map, origin, *address, daemon)).await?;
                await_active(session, *address, Some(daemon), moved).await
            }
            Self::Rm { address, really } => {
                if !really.yes {
                    require_unused(session, *address).await?;
                }
                Ok(session.change(|map, origin| floating::rm(map, origin, *address)).await?.into_reply())
            }
            Self::Ls => match session.map_if_any().await? {
                Some(map) => {
                    let (live, silent) =
                        tokio::try_join!(session.live_sessions(), session.unresponsive_daemons(&map))?;
                    Ok(list(&map, &live, &silent.named))
                }
                None => Ok(Reply::data(table(&COLUMNS, []), json!([]))),
            },
        }
    }
}

/// Waits briefly until the portal is active, and adds its state to the reply. Fails if the daemon `wanted` cannot
/// activate it.
async fn await_active(
    session: &Session,
    ip: IpAddr,
    wanted: Option<&DaemonId>,
    changed: ChangeOutcome,
) -> Result<Reply> {
    let (start, mut map) = (Instant::now(), changed.map.clone());
    let note = loop {
        let Some(portal) = map.floating_portal(ip) else { break "the portal has been removed".to_owned() };
        if let Some(refused) = portal.refused.iter().find(|instance| Some(&instance.id) == wanted) {
            let why = format!("lus.{} cannot activate portal {ip}; see lus health detail", refused.id);
            return Err(Failure::new(Errno::EHOSTDOWN, why));
        }
        if let Some(holder) = map.portal_holder(portal).filter(|_| map.is_portal_active(portal)) {
            break format!("the portal is active on lus.{}", holder.id);
        }
        if map.daemons().all(|daemon| !daemon.state.is_up()) {
            break "the portal will be activated when a daemon is up".to_owned();
        }
        if let Some(id) = wanted.filter(|_| portal.activated == Epoch(0)) {
            if start.elapsed() >= FIRST_ACTIVATION_WAIT {
                let why = format!(
                    "lus.{id} has not activated portal {ip}, and keeps trying; another machine may have the address: see lus health detail"
                );
                return Err(Failure::new(Errno::EHOSTDOWN, why));
            }
        } else if start.elapsed() >= ACTIVATION_WAIT {
            break match map.portal_holder(portal) {
                Some(holder) => format!("lus.{} has not activated it yet; see lus health detail", holder.id),
                None => format!(
                    "no daemon can hold a portal in {} yet; see lus health detail",
                    portal.address.subnet()
                ),
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        map = session.map().await?;
    };
    Ok(changed.into_reply().note(note))
}

/// Fails for a new IPv6 portal in one of Ceph's networks. Linux lists the newest IPv6 address of an interface first, and
/// a Ceph daemon binds to the first one in its network. An IPv4 portal is a secondary address, and is listed last.
pub(crate) async fn require_outside_ceph(session: &Session, ip: IpAddr) -> Result<()> {
    let contains = |option: &&str| {
        let networks = Network::parse_list(&session.cluster.conf_get(option).unwrap_or_default());
        ip.is_ipv6() && networks.iter().any(|network| network.contains(ip))
    };
    let Some(option) = ["public_network", "cluster_network"].into_iter().find(contains) else {
        return Ok(());
    };
    if session.map_if_any().await?.is_some_and(|map| map.floating_portal(ip).is_some()) {
        return Ok(());
    }
    let why = format!(
        "{ip} is in Ceph's {option}, so a Ceph daemon on a gateway's node could bind to it; use another subnet, or set \
         public_addr and cluster_addr for those daemons and pass --yes-i-really-mean-it"
    );
    Err(Failure::new(Errno::EPERM, why))
}

/// Fails if a host has a session through the portal.
pub(crate) async fn require_unused(session: &Session, ip: IpAddr) -> Result<()> {
    let (map, live) = (session.map().await?, session.live_sessions().await?);
    let Some(portal) = map.floating_portal(ip) else { return Ok(()) };
    let hosts: BTreeSet<_> = live.through(&map, portal).map(|host| host.initiator.clone()).collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let (portal, hosts) = (portal.socket(), first_few(hosts.into_iter()));
    let why = format!(
        "portal {portal} is in use by {hosts}; log the hosts out first, or pass --yes-i-really-mean-it"
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Returns the word for a portal's state in listings. `silent` holds the daemons that are up but do not answer.
pub(crate) fn state(map: &LusMap, portal: &FloatingPortal, silent: &BTreeSet<DaemonId>) -> &'static str {
    match map.portal_holder(portal) {
        Some(holder) if silent.contains(&holder.id) => "silent",
        Some(_) if map.is_portal_active(portal) => "active",
        Some(_) => "starting",
        None => "unplaced",
    }
}

fn list(map: &LusMap, live: &LiveSessions, silent: &BTreeSet<DaemonId>) -> Reply {
    let mut portals: Vec<&FloatingPortal> = map.floating_portals().collect();
    portals.sort_by_key(|portal| portal.ip());
    let describe = |portal: &FloatingPortal| -> (Vec<String>, Value) {
        let holder = map.portal_holder(portal).map(|holder| &holder.id);
        let state = state(map, portal, silent);
        // The last report of a silent daemon is out of date.
        let sessions =
            if holder.is_some_and(|id| silent.contains(id)) { 0 } else { live.through(map, portal).count() };
        let cell = |id: Option<&DaemonId>| id.map_or("-".to_owned(), DaemonId::to_string);
        let row = vec![
            portal.address.to_string(),
            portal.port.to_string(),
            portal.portal_group_tag.to_string(),
            cell(holder),
            cell(portal.prefer.as_ref()),
            state.to_owned(),
            sessions.to_string(),
        ];
        let json = json!({
            "address": portal.ip(),
            "prefix": portal.address.prefix(),
            "port": portal.port,
            "portal": portal.socket(),
            "portal_group_tag": portal.portal_group_tag,
            "holder": holder,
            "since": portal.since,
            "reason": portal.reason,
            "prefer": portal.prefer,
            "location": portal.location,
            "state": state,
            "sessions": sessions,
        });
        (row, json)
    };
    let locations = portals.iter().map(|portal| Location::join(&portal.location)).collect();
    let (rows, json): (Vec<_>, Vec<_>) = portals.into_iter().map(describe).unzip();
    Reply::data(table_with_optional(&COLUMNS, rows, "LOCATION", locations), json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portal_argument_is_accepted_with_a_prefix_length_port_or_brackets() {
        for text in ["192.0.2.10", "192.0.2.10/24", "192.0.2.10:3260", " 192.0.2.10 "] {
            assert_eq!(ip(text).unwrap().to_string(), "192.0.2.10");
        }
        for text in ["2001:DB8::10", "2001:db8::10/64", "[2001:db8::10]", "[2001:db8::10]:3260"] {
            assert_eq!(ip(text).unwrap().to_string(), "2001:db8::10");
        }
        assert!(ip("gw1").is_err());
    }
}
