//! Tells an outage of Ceph from a daemon that is cut off, while neither monitors nor OSDs respond (decision 18).
//!
//! Such a daemon cannot learn from Ceph that it was replaced. But only another daemon can replace it, and that daemon
//! then has a map that makes its own [obsolete](lus_map::access::obsolescence).

use std::time::Duration;

use lus_map::liveness::limits::{PING_TIMEOUT, REPORT_AGE_MAX};
use lus_map::{InstanceKey, LusMap, Reach};

use crate::links::PeerLinks;

/// Covers the loss of a node with a daemon, a monitor and the map's OSD. Ceph takes 20 to 30 s to give up the last two.
const LOST_NODE_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns how long all of RADOS may be silent before the daemon `me` resets its sessions.
pub(super) fn silence_timeout(map: &LusMap, me: &InstanceKey, peers: Option<&dyn PeerLinks>) -> Duration {
    let mut linked = 1;
    if let Some(peers) = peers {
        if peers.required_epoch() > map.epoch() {
            return PING_TIMEOUT;
        }
        let links = peers.connectivity().borrow().clone();
        if links.at.elapsed() <= REPORT_AGE_MAX {
            let others = map.daemons().filter(|daemon| daemon.id != me.id && daemon.state.is_up());
            linked +=
                others.filter(|other| links.connectivity.reach(&other.key()) == Reach::Connected).count();
        }
    }
    // A daemon that is down counts too, because it may have started beyond a partition.
    match map.daemons().count() {
        all if linked >= all => Duration::MAX,
        all if 2 * linked > all => LOST_NODE_TIMEOUT,
        _ => PING_TIMEOUT,
    }
}
