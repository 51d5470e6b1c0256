//! Probes the portals that other daemons hold. A carrier does not prove that a switch port forwards, or that it is in
//! the right VLAN. An unanswered probe does not tell which of the two nodes is cut off, so the portal's hosts
//! are probed next. If they answer, the holder is told, and [decides](super::cut_off).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lus_map::{Code, HealthSubject};
use lusd_portal_helper::protocol::{Reply, Request};
use tracing::warn;

use super::holder::THOROUGH_PROBE_MS;
use super::{PortalAgent, address_of, cut_off, hosts};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive unanswered probes after which the portal's hosts are probed.
const MISSES_SUSPECT: u64 = 2;
/// In a lasting fault, the hosts are probed once in this many misses: about every 2 minutes.
const MISSES_PER_RETEST: u64 = 50;
/// The number of consecutive unanswered probes that health reports. A failover takes less time.
const MISSES_REPORTED: u64 = 6;

/// Runs until the map watch ends.
pub(super) async fn watch(agent: &PortalAgent) {
    let (mut maps, mut misses) = (agent.maps.clone(), BTreeMap::new());
    while maps.wait_for(|map| map.floating_portals().next().is_some()).await.is_ok() {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let (map, earlier) = (maps.borrow().clone(), std::mem::take(&mut misses));
        let (mut probed, mut problems, mut silent) = (BTreeSet::new(), Vec::new(), Vec::new());
        for portal in map.floating_portals() {
            let Some(holder) = map.portal_holder(portal).filter(|it| it.id != agent.me.id) else { continue };
            let is_standby = map.daemon(&agent.me.id).is_some_and(|me| portal.is_reachable_from(me));
            let subnet = portal.address.subnet();
            let is_cut_off = agent.cut_subnets().contains(&subnet);
            // Probes are broadcasts, so one portal stands for all that a daemon holds in a subnet.
            let link = (&holder.id, subnet);
            if !(is_standby || is_cut_off) || !map.is_portal_active(portal) || !probed.insert(link) {
                continue;
            }
            let probe = Request::Probe { address: address_of(portal), wait_ms: THOROUGH_PROBE_MS };
            if is_cut_off && hosts::answers(&agent.helper, address_of(portal)).await == Some(true) {
                cut_off::clear(agent, subnet);
                continue;
            }
            if !is_cut_off && agent.helper.call(probe).await != Ok(Reply::Done) {
                continue;
            }
            let placement = (portal.ip(), portal.since);
            let count: u64 = earlier.get(&placement).copied().unwrap_or(0) + 1;
            misses.insert(placement, count);
            let is_due =
                (MISSES_SUSPECT..MISSES_REPORTED).contains(&count) || count.is_multiple_of(MISSES_PER_RETEST);
            if is_due && agent.hosts_answer(portal).await == Some(true) {
                silent.push(portal.ip());
                cut_off::clear(agent, subnet);
            }
            if is_cut_off {
                continue;
            }
            let text = format!(
                "portal {} on lus.{} does not answer this node; check the switch ports and VLANs of both nodes in {}",
                portal.socket(),
                holder.id,
                portal.address.subnet()
            );
            if count == MISSES_REPORTED {
                warn!("{text}");
            }
            if count >= MISSES_REPORTED {
                problems.push((HealthSubject::Named(format!("portal {}", portal.ip())), text));
            }
        }
        if maps.borrow().floating_portals().next().is_none() {
            // No further round would clear them.
            problems.clear();
            silent.clear();
        }
        if let Some(peers) = &agent.peers {
            peers.set_silent_portals(silent);
        }
        agent.service.health_checks.replace(Code::PortalUnreachable, problems);
    }
}
