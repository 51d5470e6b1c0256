//! How the daemons name and reach each other.

use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use lus_map::liveness::limits::HEARTBEAT_INTERVAL;
use lus_map::{Epoch, InstanceKey, LuId};
use lusd_iscsi_tcp::service::open_peer_session_on;
use lusd_tasks::forward::{
    Connecting, ForwardingPeer, IsNeeded, PeerLogin, PeerRouter, PeerSession, SharedRouter,
};

use super::{DAEMONS, lu_id, running};
use crate::data_path::network::LATENCY;

const NAMES: [&str; DAEMONS] = ["a", "b", "c"];

pub(super) fn key(index: usize) -> InstanceKey {
    InstanceKey { id: NAMES[index].parse().unwrap(), up_from: Epoch(1) }
}

fn index(key: &InstanceKey) -> usize {
    NAMES.iter().position(|name| *name == key.id.as_str()).unwrap()
}

pub(super) fn group_tag(index: usize) -> u16 {
    index as u16 + 1
}

pub(super) fn open_peer_session(
    router: SharedRouter,
    to: InstanceKey,
    login: PeerLogin,
    is_needed: IsNeeded,
) -> Rc<dyn PeerSession> {
    let (cluster, peers) = (running(), router.candidates(&lu_id(0)));
    let from = (0..DAEMONS).find(|index| !peers.contains(&key(*index))).unwrap();
    let via =
        ForwardingPeer { daemon: key(from), group_tag: group_tag(from), session: None, copies_for: None };
    let owner = index(&to);
    let stream = if [from, owner].iter().any(|daemon| cluster.daemons[*daemon].is_killed.get()) {
        Err(ErrorKind::ConnectionRefused.into())
    } else {
        let socket = cluster.connect(cluster.portal(owner), cluster.links(from, owner), Some(via));
        Ok(cluster.daemons[from].forwarding.add(socket))
    };
    open_peer_session_on(Box::pin(async { stream }), router, to, login, is_needed)
}

/// Returns what the clock of a daemon shows at `time`. No two daemons agree.
fn clock(daemon: usize, time: Duration) -> Duration {
    time + Duration::from_secs(1000 << daemon)
}

/// Heartbeats pass even an impaired link, so the forwarder gets no warning.
pub(super) struct Router {
    pub(super) own: usize,
}

impl PeerRouter for Router {
    fn is_removed(&self, _unit: &LuId) -> bool {
        false
    }

    fn candidates(&self, _: &LuId) -> Vec<InstanceKey> {
        (0..DAEMONS).filter(|index| *index != self.own).map(key).collect()
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        running().daemons[index(daemon)].is_up.get()
    }

    fn is_partitioned(&self, _: &LuId) -> bool {
        false
    }

    fn connect(&self, _: &InstanceKey) -> Connecting {
        unreachable!("simulated sessions have no socket")
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        Some(clock(index(of), running().sim.now() - self.clock_age(of)) - LATENCY)
    }

    fn clock_age(&self, _: &InstanceKey) -> Duration {
        Duration::from_millis((running().sim.now().as_millis() % HEARTBEAT_INTERVAL.as_millis()) as u64)
    }

    fn now(&self) -> Duration {
        clock(self.own, running().sim.now())
    }
}
