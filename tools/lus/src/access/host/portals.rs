//! `lus host portals` and `lus host group portals`: restrict the portals that hosts may log in to.

use std::collections::BTreeSet;

use clap::Args;
use lus_map::change::portals::{RestrictionScope, bind};
use lus_map::{Iqn, Network};

use crate::access::impact;
use crate::access::restriction::edit_removed_host;
use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

pub(super) const HOST_EXAMPLES: &str = "\
Examples:
    lus host portals iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 192.0.2.0/24 2001:db8::/64
    lus host portals iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --off

Discovery shows the host only the portals in these networks. Logins to other portals are rejected, \
and existing sessions there are closed. A host's own setting overrides that of its group.

Behind NAT, give the addresses that hosts connect to, as set in lus_portal_announce. A daemon cannot tell \
which of its announced addresses a host used, so it accepts the login if any of them is allowed.";

pub(super) const GROUP_EXAMPLES: &str = "\
Examples:
    lus host group portals iqn.2026-11.com.example:store esx 192.0.2.0/24
    lus host group portals iqn.2026-11.com.example:store esx --off

Works like lus host portals, for each host in the group that has no restriction of its own.";

/// The portal restriction of a host or host group.
#[derive(Debug, Args)]
pub(crate) struct PortalArgs {
    /// Networks or addresses of the allowed portals
    #[arg(value_name = "NETWORK", required_unless_present = "off")]
    networks: Vec<Network>,
    /// Remove the restriction and allow all portals
    #[arg(long, conflicts_with = "networks")]
    off: bool,
    /// Proceed even if a connected host loses its last path
    #[arg(long = "yes-i-really-mean-it")]
    really: bool,
}

impl PortalArgs {
    /// Applies the portal restriction to a host or host group.
    pub(super) async fn set(&self, session: &Session, target: &Iqn, who: &RestrictionScope) -> Result<Reply> {
        let portals = Vec::from_iter(BTreeSet::from_iter(self.networks.iter().copied()));
        if let RestrictionScope::Host(host) = who
            && portals.len() <= lus_map::NETWORKS_MAX
            && let Some(reply) =
                edit_removed_host(session, target, host, |rules| rules.portals.clone_from(&portals)).await?
        {
            return Ok(reply);
        }
        let bind = |map: &_, origin: &_| bind(map, origin, target, who, &self.networks);
        impact::check_disruption(session, self.really, bind).await?;
        let changed = session.change(bind).await?;
        Ok(changed.into_reply())
    }
}

/// Formats networks for a table cell, with `-` for none.
pub(crate) fn format_networks(networks: &[Network]) -> String {
    match networks {
        [] => "-".to_owned(),
        networks => networks.iter().map(Network::to_string).collect::<Vec<_>>().join(" "),
    }
}
