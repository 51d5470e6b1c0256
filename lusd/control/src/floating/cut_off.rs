//! Finds the subnets from which this node is cut off although its interface has a carrier. The daemon stops offering
//! such a subnet, so the leader moves its portals.
//!
//! It takes two observations: another daemon reaches a portal's hosts but not the portal, and the holder reaches none of
//! these hosts. A dead host, a dead switch, or switch ports that only isolate the daemons from each other, produce at most one.

use lus_map::{Code, FloatingPortal, HealthSubject, LusMap, Network};
use tracing::{info, warn};

use super::{CHECK_INTERVAL, PortalAgent};

/// Runs until the map watch ends.
pub(super) async fn watch(agent: &PortalAgent) {
    let mut maps = agent.maps.clone();
    loop {
        let map = maps.borrow().clone();
        for subnet in agent.cut_subnets() {
            if !has_standby(agent, &map, subnet) {
                clear(agent, subnet);
            }
        }
        for portal in map.floating_portals() {
            if is_cut_off(agent, &map, portal).await {
                raise(agent, portal.address.subnet());
            }
        }
        let has_work =
            |map: &LusMap| map.floating_portals().next().is_some() || !agent.cut_subnets().is_empty();
        if maps.wait_for(|map| has_work(map)).await.is_err() {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn is_cut_off(agent: &PortalAgent, map: &LusMap, portal: &FloatingPortal) -> bool {
    let subnet = portal.address.subnet();
    portal.holder.as_ref() == Some(&agent.me)
        && !agent.cut_subnets().contains(&subnet)
        && has_standby(agent, map, subnet)
        && agent.peers.as_ref().is_some_and(|peers| peers.is_silent_to_a_peer(portal.ip()))
        && agent.hosts_answer(portal).await == Some(false)
}

/// Whether another daemon can hold the portals of `subnet`.
fn has_standby(agent: &PortalAgent, map: &LusMap, subnet: Network) -> bool {
    let mut others = map.daemons().filter(|it| it.id != agent.me.id && it.state.is_up() && !it.leaving);
    others.any(|other| other.portal_subnets.contains(&subnet))
}

fn raise(agent: &PortalAgent, subnet: Network) {
    let text = format!(
        "the daemon does not reach the hosts in {subnet} but another daemon does, so it has given up its floating portals there"
    );
    warn!("{text}");
    agent.cut_off.lock().insert(subnet);
    agent.service.health_checks.raise(Code::DaemonCutOff, HealthSubject::Named(subnet.to_string()), text);
}

/// Offers `subnet` again.
pub(super) fn clear(agent: &PortalAgent, subnet: Network) {
    if agent.cut_off.lock().remove(&subnet) {
        info!(%subnet, "accepting floating portals again");
        agent.service.health_checks.clear(Code::DaemonCutOff, &HealthSubject::Named(subnet.to_string()));
    }
}
