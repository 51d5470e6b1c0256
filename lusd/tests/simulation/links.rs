//! Models the links of `lusd_peer`, using its production table. Daemons exchange four heartbeats per second, each
//! listing the peers that the sender reaches.
//!
//! Cuts are directional and behave as they would for TCP. Packet loss prevents new connections from either end, while
//! an established connection carries the reverse direction until its sender runs out of acknowledgements. If only new
//! connections are blocked, a connection from the other end carries both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::access::obsolescence::Obsolescence;
use lus_map::liveness::connectivity::Reach;
use lus_map::liveness::limits::{HEARTBEAT_INTERVAL, WATCH_TIMEOUT};
use lus_map::{Epoch, InstanceKey};
use lusd_control::links::PeerLinks;
use lusd_peer::LinkSnapshot;
use lusd_peer::table::{QUIET_MAX, Table};
use lusd_raft::Elector;
use lusd_tasks::forward::Connecting;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::daemon::Daemon;
use crate::sim::{Case, lock};
use crate::world::World;

/// How long a TCP connection still delivers data after the reverse direction, with its acknowledgements, is cut.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(1);

/// The kind of traffic that a cut blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cut {
    Packets,
    /// Only new connections are blocked, as by a firewall. Established ones keep working.
    Connections,
    /// Together with `Packets`: the firewall answers new connections with a refusal.
    Rejects,
}

/// The indexes of the source and destination machines.
pub(crate) type Direction = (usize, usize);

/// The current network cuts, and all daemon instances.
#[derive(Default)]
pub(crate) struct Network {
    /// The time at which each current network cut began, by direction and kind of blocked traffic.
    cuts: Mutex<BTreeMap<(Direction, Cut), Instant>>,
    instances: Mutex<BTreeMap<InstanceKey, Arc<Daemon>>>,
}

impl Network {
    pub(crate) fn add(&self, daemon: &Arc<Daemon>) {
        lock(&self.instances).insert(daemon.me.clone(), daemon.clone());
    }

    /// Returns the instance with this key, whether or not it still runs.
    pub(crate) fn instance(&self, key: &InstanceKey) -> Option<Arc<Daemon>> {
        lock(&self.instances).get(key).cloned()
    }

    pub(crate) fn add_cut(&self, direction: Direction, cut: Cut) {
        lock(&self.cuts).entry((direction, cut)).or_insert_with(Instant::now);
    }

    pub(crate) fn remove_cut(&self, direction: Direction, cut: Cut) {
        lock(&self.cuts).remove(&(direction, cut));
    }

    /// Removes all cuts.
    pub(crate) fn heal(&self) {
        lock(&self.cuts).clear();
    }

    /// Returns true if a connection attempt gets a response, which may be a refusal.
    pub(crate) fn connects(&self, from: usize, to: usize) -> bool {
        let cuts = lock(&self.cuts);
        let blocking =
            [((from, to), Cut::Connections), ((from, to), Cut::Packets), ((to, from), Cut::Packets)];
        !blocking.iter().any(|cut| cuts.contains_key(cut))
    }

    fn rejects(&self, from: usize, to: usize) -> bool {
        lock(&self.cuts).contains_key(&((from, to), Cut::Rejects))
    }

    /// Returns true if an established connection delivers data in this direction.
    pub(crate) fn carries(&self, from: usize, to: usize) -> bool {
        let cuts = lock(&self.cuts);
        !cuts.contains_key(&((from, to), Cut::Packets))
            && cuts.get(&((to, from), Cut::Packets)).is_none_or(|since| since.elapsed() < UNACKNOWLEDGED_MAX)
    }
}

/// One end of a link.
struct Link {
    open: bool,
    heard: Instant,
}

/// One daemon's end of its links to the others.
pub(crate) struct Links {
    begun: Instant,
    connectivity: watch::Sender<LinkSnapshot>,
    /// True if this daemon gets no response from RADOS. The daemon's heartbeats carry this flag to its peers.
    cut: AtomicBool,
    /// When this daemon's control client last had a reply from an OSD, as sent in its heartbeats.
    progress: Mutex<Option<Instant>>,
    /// The state of this daemon's link to each peer, as sent in its heartbeats.
    reach: Mutex<BTreeMap<InstanceKey, Reach>>,
    /// The clock value in each peer's last heartbeat.
    clocks: Mutex<BTreeMap<InstanceKey, Duration>>,
    /// The highest required epoch in any peer's heartbeat.
    required_epoch: AtomicU64,
    obsolescence: Mutex<Obsolescence>,
    /// Since when new RADOS clients have been timing out, as sent in this daemon's heartbeats. Only tests set this.
    pub(crate) unreachable_since: Mutex<Option<Instant>>,
    /// Raft election messages that are not processed yet, each with the id of its sender's set of voters.
    ballots: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl Links {
    pub(crate) fn new() -> Arc<Self> {
        let (connectivity, cut, progress, reach, clocks, required_epoch, ballots) = Default::default();
        Arc::new(Self {
            begun: Instant::now(),
            connectivity,
            cut,
            progress,
            reach,
            clocks,
            required_epoch,
            obsolescence: Mutex::default(),
            unreachable_since: Mutex::default(),
            ballots,
        })
    }
}

impl PeerLinks for Links {
    fn connectivity(&self) -> watch::Receiver<LinkSnapshot> {
        self.connectivity.subscribe()
    }

    fn required_epoch(&self) -> Epoch {
        Epoch(self.required_epoch.load(SeqCst))
    }

    fn set_cut(&self, cut: bool) {
        self.cut.store(cut, SeqCst);
    }

    fn set_progress(&self, at: Instant) {
        *lock(&self.progress) = Some(at);
    }

    fn connect(&self, _: &InstanceKey) -> Connecting {
        unreachable!("simulated peer sessions use no sockets")
    }

    fn clock(&self, of: &InstanceKey) -> Option<Duration> {
        lock(&self.clocks).get(of).copied()
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }
}

/// Exchanges heartbeats and Raft election messages between `me` and the other daemons. Publishes the state of the links
/// and the elected leader to the control plane of `me`.
pub(crate) async fn run(world: Arc<World>, me: Arc<Daemon>) {
    let mut table = Table::default();
    let mut elector = Elector::new(me.me.up_from.0);
    let mut links: BTreeMap<InstanceKey, Link> = BTreeMap::new();
    loop {
        let (now, at) = (me.links.now(), Instant::now());
        let map = me.maps.borrow().clone();
        let up = map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| daemon.key());
        let (mut progressing, mut unreachable_since) = (BTreeSet::new(), BTreeMap::new());
        for key in up.filter(|key| *key != me.me) {
            let Some(other) = world.network.instance(&key) else { continue };
            let link = links.entry(key.clone()).or_insert(Link { open: false, heard: at });
            let (network, here, there) = (&world.network, me.node.index, other.node.index);
            let reached = network.connects(here, there);
            let is_connected = reached || link.open || network.connects(there, here);
            if other.process.is_dead() && reached {
                if std::mem::take(&mut link.open) {
                    table.closed_by_peer(&key);
                    table.closed(&key);
                }
                table.refused(&key, now);
            } else if is_connected && network.carries(there, here) && other.process.is_running() {
                if !network.carries(here, there) {
                    me.sim.count(Case::HeardOneWay);
                } else if !reached && network.connects(there, here) {
                    me.sim.count(Case::ConnectsOneWay);
                }
                if !std::mem::replace(&mut link.open, true) {
                    table.opened(&key, reached);
                }
                link.heard = at;
                let required = lock(&other.links.obsolescence).required_epoch(&other.maps.borrow());
                me.links.required_epoch.fetch_max(required.0, SeqCst);
                unreachable_since
                    .extend(lock(&other.links.unreachable_since).map(|since| (key.clone(), since)));
                if lock(&other.links.progress).is_some_and(|last| at - last < WATCH_TIMEOUT) {
                    progressing.insert(key.clone());
                }
                lock(&me.links.clocks).insert(key.clone(), other.links.now());
                table.compare(&key, now, now, other.links.clock(&me.me));
                table.record_heartbeat(
                    &key,
                    now,
                    now,
                    lock(&other.links.reach).clone(),
                    other.links.cut.load(SeqCst),
                );
            } else if network.rejects(here, there) {
                // The peer has heard nothing for `QUIET_MAX`, and closes the link in order.
                if std::mem::take(&mut link.open) {
                    table.closed_by_peer(&key);
                    table.closed(&key);
                }
                table.refused(&key, now);
            } else if at - link.heard > QUIET_MAX && std::mem::take(&mut link.open) {
                table.closed(&key);
            }
        }
        table.follow(&map);
        elector.follow(
            map.daemons().filter(|daemon| daemon.state.is_up()).map(|daemon| daemon.up_from.0).collect(),
        );
        elector.abstain(me.links.cut.load(SeqCst));
        for (group, message) in std::mem::take(&mut *lock(&me.links.ballots)) {
            elector.step(group, &message);
        }
        elector.tick();
        for envelope in elector.take_messages() {
            let to = lock(&world.network.instances)
                .values()
                .find(|start| start.me.up_from.0 == envelope.to)
                .cloned();
            if let Some(to) = to.filter(|to| world.network.carries(me.node.index, to.node.index)) {
                lock(&to.links.ballots).push((envelope.group, envelope.message));
            }
        }
        let seen = table.poll(now);
        *lock(&me.links.reach) =
            seen.own.iter().map(|(key, seen)| (key.clone(), seen.reach)).collect::<BTreeMap<_, Reach>>();
        me.links.connectivity.send_replace(LinkSnapshot {
            at,
            connectivity: Arc::new(seen),
            elected: elector.leader().map(Epoch),
            progressing,
            unreachable_since,
        });
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
