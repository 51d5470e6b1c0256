//! `lus target allow` and `lus host allow`: restrict logins and discovery to source networks.

use clap::Args;
use lus_map::access::Rules;
use lus_map::{Iqn, Network, change};

use crate::access::impact;
use crate::access::restriction::edit_removed_host;
use crate::cli::error::Result;
use crate::cli::output::{Reply, first_few};
use crate::cluster::session::Session;

pub(crate) const TARGET_EXAMPLES: &str = "\
Examples:
    lus target allow iqn.2026-11.com.example:store 192.0.2.0/24 2001:db8::/64
    lus target allow iqn.2026-11.com.example:store --off

The list replaces the previous one. Hosts at other addresses cannot discover the target or log in to it, and their \
sessions are closed. An open target admits any name from the allowed networks. List IPv4 and IPv6 networks separately: \
::/0 does not include IPv4 addresses.";

pub(crate) const HOST_EXAMPLES: &str = "\
Examples:
    lus host allow iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 192.0.2.21 198.51.100.21
    lus host allow iqn.2026-11.com.example:store iqn.1994-05.com.redhat:web1 --off

The list replaces the previous one, and must contain the address of each of the host's paths. Sessions from other \
addresses are closed. If the target also has a rule (lus target allow), a login must satisfy both.";

/// The address rule of a target or host.
#[derive(Debug, Args)]
pub(crate) struct AllowArgs {
    /// Allowed source networks or addresses, separated by spaces or commas
    #[arg(value_name = "NETWORK", required_unless_present = "off", value_delimiter = ',')]
    networks: Vec<Network>,
    /// Remove the rule and allow all addresses
    #[arg(long, conflicts_with = "networks")]
    off: bool,
    /// Proceed even if a connected host loses its last path
    #[arg(long = "yes-i-really-mean-it")]
    really: bool,
}

impl AllowArgs {
    /// Sets the rule of `host`, or of the target itself. Warns about hosts that then cannot log in from any address.
    pub(crate) async fn set(&self, session: &Session, target: &Iqn, host: Option<&Iqn>) -> Result<Reply> {
        if let Some(host) = host {
            let sources = change::allow::normalized(&self.networks)?;
            let edit = |rules: &mut Rules| rules.sources.clone_from(&sources);
            if let Some(reply) = edit_removed_host(session, target, host, edit).await? {
                return Ok(reply);
            }
        }
        let allow = |map: &_, origin: &_| match host {
            Some(host) => change::allow::host(map, origin, target, host, &self.networks),
            None => change::allow::target(map, origin, target, &self.networks),
        };
        impact::check_disruption(session, self.really, allow).await?;
        let changed = session.change(allow).await?;
        let map = changed.map.clone();
        let affected = map.hosts(target).filter(|other| host.is_none_or(|host| other.initiator == *host));
        let excluded: Vec<String> = affected
            .filter(|host| map.address_rules_exclude(host))
            .map(|host| host.initiator.to_string())
            .collect();
        let reply = changed.into_reply();
        Ok(match excluded.is_empty() {
            true => reply,
            false => reply.note(format!(
                "these hosts cannot log in, because their rule and the target's have no address in common: {}",
                first_few(excluded.into_iter())
            )),
        })
    }
}
