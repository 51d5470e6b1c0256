//! Chooses the daemon to which a SCSI command is forwarded, according to the LUS map, and connects to it over the peer
//! links.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{InstanceKey, LuId, LusMap};
use lusd_tasks::forward::{Connecting, PeerRouter};
use tokio::sync::watch;

use crate::links::PeerLinks;

/// The writer level of the first release whose daemons check a confirmed write against the write history.
const WRITE_HISTORY_WRITER: u32 = 8;
/// The writer level of 0.7, whose daemons respond to every forwarded command that a barrier has ended.
const BARRIER_WRITER: u32 = 12;

/// Routes a command for an LU that this daemon does not own to the owner that the LUS map names.
pub struct MapRouter {
    /// This daemon instance.
    pub me: InstanceKey,
    /// The links to the other daemons.
    pub peers: Arc<dyn PeerLinks>,
    /// The latest LUS map.
    pub maps: watch::Receiver<Arc<LusMap>>,
}

impl PeerRouter for MapRouter {
    fn candidates(&self, unit: &LuId) -> Vec<InstanceKey> {
        let map = self.maps.borrow();
        let owner = map.placement(unit).map(|placement| &placement.owner);
        let up = map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| daemon.key());
        let mut others: Vec<_> = up.filter(|key| *key != self.me).collect();
        others.sort_by_key(|key| Some(&key.id) != owner);
        others
    }

    fn is_up(&self, daemon: &InstanceKey) -> bool {
        let map = self.maps.borrow();
        map.instance(&daemon.id, daemon.up_from).is_some_and(|daemon| daemon.state.is_up())
    }

    fn is_partitioned(&self, unit: &LuId) -> bool {
        let (map, connectivity) =
            (self.maps.borrow().clone(), self.peers.connectivity().borrow().connectivity.clone());
        let owner = map.placement(unit).and_then(|placement| map.daemon(&placement.owner));
        let owner = owner.filter(|owner| owner.state.is_up() && owner.key() != self.me);
        owner.is_some_and(|owner| connectivity.is_partitioned(&map, &self.me, &owner.key()))
    }

    fn is_removed(&self, unit: &LuId) -> bool {
        self.maps.borrow().lu(unit).is_none()
    }

    fn ignores_confirmed_flag(&self, daemon: &InstanceKey) -> bool {
        let map = self.maps.borrow();
        map.instance(&daemon.id, daemon.up_from).is_none_or(|daemon| daemon.writer < WRITE_HISTORY_WRITER)
    }

    fn aborts_silently(&self, daemon: &InstanceKey) -> bool {
        let map = self.maps.borrow();
        map.instance(&daemon.id, daemon.up_from).is_some_and(|daemon| daemon.writer < BARRIER_WRITER)
    }

    fn connect(&self, to: &InstanceKey) -> Connecting {
        self.peers.connect(to)
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        self.peers.clock(of)
    }

    fn clock_age(&self, of: &InstanceKey) -> Duration {
        self.peers.clock_age(of)
    }

    fn now(&self) -> Duration {
        self.peers.now()
    }
}
