//! Simulates the addresses of floating portals on the hosts' network, and the faults that move portals between daemons.
//!
//! The agent ([`run_agent`]) adds and removes a daemon's addresses. It replaces `lusd_control::floating`, which needs
//! the helper process and network interfaces, and has the same steps and timeouts. Production code places the portals
//! and ends the sessions that began before a portal moved.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lus_map::change::floating::{self, AddPortal};
use lus_map::change::lu;
use lus_map::{Epoch, LusMap, PortalAddress};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::daemon::Daemon;
use crate::fault;
use crate::sim::lock;
use crate::world::{Node, ProcessFault, Trigger, World, lu_id, lu_name};

const PORT: NonZeroU16 = NonZeroU16::new(3260).expect("not 0");
/// The helper removes an address that has not been renewed for this long.
const LEASE: Duration = Duration::from_secs(2);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between the agent's checks of whether its daemon is isolated from RADOS.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for one check of whether another node still has the portal's address, including the wait after it.
const PROBE: Duration = Duration::from_millis(80);
/// The longest time that a portal's new holder waits for other nodes to drop the address before adding it anyway.
const HANDOVER_MAX: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(1);
/// A portal counts as unusable if no host has had a command executed through it for this long.
const UNUSED_MAX: Duration = Duration::from_secs(15);
/// How long to pause a daemon so that its floating address expires, without causing a failover or exceeding the stall
/// bound.
const BRIEF_STOP: Duration = Duration::from_secs(2);

/// A floating portal as the hosts' network sees it.
pub(crate) struct Portal {
    address: PortalAddress,
    /// The daemons that have the portal's address, in the order in which they added it, each with the time at which it
    /// last renewed its lease.
    leases: Mutex<Vec<(Arc<Daemon>, Instant)>>,
    /// Signals that a daemon has added or removed the address.
    changed: Notify,
    /// When a host last had a command executed through this portal.
    pub(crate) last_used: Mutex<Instant>,
}

impl Portal {
    pub(crate) fn new(index: usize) -> Self {
        Self {
            address: format!("10.3.0.{}/24", index + 1).parse().expect("a portal address"),
            leases: Mutex::default(),
            changed: Notify::new(),
            last_used: Mutex::new(Instant::now()),
        }
    }

    fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    pub(crate) fn socket(&self) -> SocketAddr {
        (self.ip(), PORT.get()).into()
    }

    pub(crate) fn add_request(&self) -> AddPortal {
        AddPortal { address: self.address, port: PORT, prefer: None }
    }

    /// Returns the daemon that hosts reach at the address. If several have it, that is the last one to announce it.
    pub(crate) fn answering(&self) -> Option<Arc<Daemon>> {
        let mut leases = lock(&self.leases);
        leases.retain(|(daemon, renewed)| !daemon.process.is_dead() && renewed.elapsed() < LEASE);
        leases.last().map(|(daemon, _)| daemon.clone())
    }

    /// Waits until a daemon that passes `filter` answers for the address, and returns that daemon.
    pub(crate) async fn wait_for(&self, filter: impl Fn(&Arc<Daemon>) -> bool) -> Arc<Daemon> {
        loop {
            match self.answering().filter(&filter) {
                Some(daemon) => return daemon,
                None => self.changed.notified().await,
            }
        }
    }

    /// Returns what is wrong with the portal, if anything, after all faults have ended.
    pub(crate) fn liveness_problem(&self, map: &LusMap) -> Option<String> {
        let portal = map.floating_portal(self.ip()).expect("no portal is removed");
        let problem = match map.portal_holder(portal) {
            None => "has no holder that is up",
            Some(holder) if self.answering().is_none_or(|daemon| daemon.me != holder.key()) => {
                "is not configured on its holder"
            }
            Some(_) if !map.is_portal_active(portal) => "is not recorded as active",
            Some(_) if lock(&self.last_used).elapsed() > UNUSED_MAX => "serves no host",
            Some(_) => return None,
        };
        Some(format!("portal {} {problem}", self.ip()))
    }
}

/// A portal's address on the machine of `daemon`. Dropping the lease removes the address.
struct Lease<'a> {
    portal: &'a Portal,
    daemon: &'a Arc<Daemon>,
}

impl<'a> Lease<'a> {
    /// Adds and announces the address, which resets the hosts' connections to other daemons.
    fn add(portal: &'a Portal, daemon: &'a Arc<Daemon>) -> Self {
        lock(&portal.leases).push((daemon.clone(), Instant::now()));
        portal.changed.notify_waiters();
        Self { portal, daemon }
    }

    /// Renews the lease periodically. Returns if a renewal comes too late and the lease has expired.
    async fn renew(&self) {
        loop {
            sleep(RENEW_INTERVAL).await;
            let mut leases = lock(&self.portal.leases);
            match leases.iter_mut().find(|(daemon, _)| Arc::ptr_eq(daemon, self.daemon)) {
                Some((_, renewed)) if renewed.elapsed() < LEASE => *renewed = Instant::now(),
                _ => return,
            }
        }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        lock(&self.portal.leases).retain(|(daemon, _)| !Arc::ptr_eq(daemon, self.daemon));
        self.portal.changed.notify_waiters();
    }
}

/// Records in the map that `daemon` is in the subnet of `portal`. All portals are in the same subnet.
pub(crate) async fn report_subnet(daemon: Arc<Daemon>, portal: Arc<Portal>) {
    let subnets = [portal.address.subnet()];
    let report = |map: &_, origin: &_| floating::report_subnets(map, origin, &daemon.me, &subnets, &[]);
    while daemon.store.update(report).await.is_err() {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Keeps the address of `portal` on `daemon` while the map places it there and the daemon is not isolated from RADOS.
/// `applied` is the map epoch that the reconciler has applied.
pub(crate) async fn run_agent(daemon: Arc<Daemon>, portal: Arc<Portal>, mut applied: watch::Receiver<Epoch>) {
    let placement = |applied: &mut watch::Receiver<Epoch>| {
        let (epoch, map) = (*applied.borrow_and_update(), daemon.maps.borrow().clone());
        let placed = map.floating_portal(portal.ip())?;
        let is_holder = map.portal_holder(placed).is_some_and(|holder| holder.key() == daemon.me);
        (is_holder && placed.since <= epoch && !daemon.service.block.is_isolated()).then_some(placed.since)
    };
    loop {
        let current = placement(&mut applied);
        // Resolves to true when the portal's placement changes, or to false if the reconciler has stopped.
        let changed = async {
            while placement(&mut applied) == current {
                if let Ok(Err(_)) = timeout(CHECK_INTERVAL, applied.changed()).await {
                    return false;
                }
            }
            true
        };
        tokio::select! {
            biased;
            changed = changed => if !changed { return },
            () = hold(&daemon, &portal, current.unwrap_or_default()), if current.is_some() => {}
        }
    }
}

/// Adds the address of `portal` to `daemon`, renews it, and adds it again if it expires. `since` is the map epoch that
/// placed the portal there. Dropping the future removes the address.
async fn hold(daemon: &Arc<Daemon>, portal: &Portal, since: Epoch) {
    let ip = portal.ip();
    let is_current = |map: &LusMap| {
        map.floating_portal(ip).is_some_and(|now| now.since == since && map.portal_holder(now).is_some())
    };
    let mut begun = Instant::now();
    loop {
        sleep(PROBE).await;
        if portal.answering().is_some() && begun.elapsed() < HANDOVER_MAX {
            continue;
        }
        if !daemon.store.latest().await.is_ok_and(|map| is_current(&map)) {
            sleep(RETRY).await;
            continue;
        }
        daemon.sim.note(|| format!("{} activates portal {ip} e{since}", daemon.me));
        let lease = Lease::add(portal, daemon);
        let record_activation = async {
            let report = |map: &_, origin: &_| floating::report_activation(map, origin, (ip, since), true);
            while daemon.store.update(report).await.is_err() {
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            biased;
            () = lease.renew() => {}
            () = async { record_activation.await; std::future::pending().await } => {}
        }
        daemon.sim.note(|| format!("{} has lost the address {ip}", daemon.me));
        begun = Instant::now();
    }
}

async fn move_to(world: &World, portal: &Portal, to: &Node) {
    world.administer(|map, origin| floating::move_to(map, origin, portal.ip(), &to.id)).await;
}

/// Moves a random portal to a random daemon. If `with_fault` is set, the old holder may first be paused or cut off from
/// the other daemons, which delays any write that it has received.
pub(crate) async fn random_move(world: &Arc<World>, with_fault: bool) {
    let (sim, nodes) = (&world.sim, world.nodes());
    let portal = &world.portals[sim.index(world.portals.len())];
    if let Some(holder) = portal.answering().filter(|_| with_fault) {
        match sim.index(3) {
            0 => world.inject(&holder.node, ProcessFault::Stop { time: sim.ms(1500..=3500) }),
            1 => fault::isolate(world, &holder.node, sim.ms(500..=3000)),
            _ => {}
        }
        sleep(sim.ms(0..=400)).await;
    }
    move_to(world, portal, &nodes[sim.index(nodes.len())]).await;
}

/// Moves the first portal to a daemon that does not own the first LU. Returns that daemon's node and the owner's.
async fn move_to_forwarder(world: &World) -> Option<(Arc<Node>, Arc<Node>)> {
    let (map, nodes) = (world.map(), world.nodes());
    let owner = &map.placement(&lu_id(0))?.owner;
    let at = nodes.iter().position(|node| node.id == *owner)?;
    let forwarder = nodes[(at + 1) % nodes.len()].clone();
    move_to(world, &world.portals[0], &forwarder).await;
    sleep(world.sim.ms(2000..=4000)).await;
    Some((forwarder, nodes[at].clone()))
}

/// Pauses a forwarder and moves its portal to the LU's owner. On resuming, the forwarder finds a write in its socket
/// that the host has already repeated and overwritten.
pub(crate) async fn move_from_stopped_forwarder(world: &Arc<World>) {
    let Some((forwarder, owner)) = move_to_forwarder(world).await else { return };
    world.inject(&forwarder, ProcessFault::Stop { time: BRIEF_STOP });
    move_to(world, &world.portals[0], &owner).await;
}

/// Pauses a forwarder while it takes over the LU, and moves its portal to the LU's old owner. The forwarder misses the
/// notify of that move, so it still has an outdated write queued when it is about to serve the LU.
pub(crate) async fn move_from_next_owner(world: &Arc<World>) {
    let Some((forwarder, owner)) = move_to_forwarder(world).await else { return };
    forwarder.arm(Trigger::Step("open"), ProcessFault::Stop { time: BRIEF_STOP });
    let name = lu_name(0);
    let move_lu = world.administer(|map, origin| lu::move_to(map, origin, &name, &forwarder.id));
    let move_portal = async {
        sleep(Duration::from_millis(200)).await;
        forwarder.machine.loses_notifies.store(true, SeqCst);
        move_to(world, &world.portals[0], &owner).await;
        sleep(BRIEF_STOP * 2).await;
        forwarder.machine.loses_notifies.store(false, SeqCst);
    };
    tokio::join!(biased; move_lu, move_portal);
    forwarder.disarm("open");
}
