//! Tests with ARP or neighbour discovery whether this node still reaches hosts that have been connected.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use lusd_portal_helper::interfaces::Interfaces;
use lusd_portal_helper::protocol::{IpNet, Reply, Request};
use tokio::task::JoinSet;

use super::helper::Helper;
use super::holder::THOROUGH_PROBE_MS;

/// Maximum number of hosts in one test, because probes are broadcasts.
const PROBED_MAX: usize = 8;
/// The number of consecutive probes that an address must answer. A probe takes any broadcast from the address for an
/// answer, and a node that cannot send may still receive those.
const ANSWERS_MIN: usize = 3;

/// Returns whether `address` is reachable in both directions, or `None` if it cannot be probed.
pub(super) async fn answers(helper: &Helper, address: IpNet) -> Option<bool> {
    for _ in 0..ANSWERS_MIN {
        if helper.call(Request::Probe { address, wait_ms: THOROUGH_PROBE_MS }).await.ok()? == Reply::Done {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns whether any of `hosts` answers, or `None` if silence proves nothing: there is no host on another machine, one
/// is behind a router, or the helper is not running.
///
/// Call this only if there is a sign of a fault. A host that is booting may take a probe for an address conflict.
pub(crate) async fn any_answers(helper: &Arc<Helper>, hosts: BTreeSet<IpAddr>) -> Option<bool> {
    let mut probes = JoinSet::new();
    for host in remote(hosts)? {
        // The prefix length 0 selects whichever interface has the host in its subnet.
        let (helper, address) = (helper.clone(), IpNet::new(host, 0).ok()?);
        probes.spawn(async move { answers(&helper, address).await });
    }
    let mut is_conclusive = !probes.is_empty();
    while let Some(reply) = probes.join_next().await {
        match reply {
            Ok(Some(true)) => return Some(true),
            Ok(Some(false)) => {}
            _ => is_conclusive = false,
        }
    }
    is_conclusive.then_some(false)
}

/// Chooses the hosts to probe among those that are not on this node.
fn remote(hosts: BTreeSet<IpAddr>) -> Option<Vec<IpAddr>> {
    let interfaces = Interfaces::scan().ok()?;
    let hosts = hosts.into_iter().map(|host| host.to_canonical());
    Some(hosts.filter(|host| !interfaces.has_ip(*host)).take(PROBED_MAX).collect())
}
