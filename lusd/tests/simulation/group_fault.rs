//! Faults that affect several daemons at once: simultaneous crashes, a split into halves, and the loss of a rack.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::fault::{cut_links, random_duration};
use crate::links::Cut;
use crate::process::{Machine, Valve};
use crate::world::{Node, ProcessFault, World};

/// The number of racks. Each has a monitor, and an equal share of the daemons and the OSDs.
const RACKS: u32 = 3;

/// A fault that takes a group of daemons out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupFault {
    /// Two or more daemons are killed, and at least one remains. Their machines refuse connections.
    Kill,
    /// The machines of such a group lose power, so they send nothing.
    PowerLoss,
    /// Half of the daemons lose RADOS and the other half. They still reach each other and the hosts.
    Split,
    /// A rack loses power, with its daemons, its monitor and its OSDs.
    RackPowerLoss,
    /// A rack loses its uplink. Its daemons still reach each other and the hosts.
    RackCutOff,
}

/// The effects of a [`GroupFault`].
pub(crate) struct Loss {
    /// The machines that the fault has spared.
    pub(crate) survivors: Vec<Arc<Node>>,
    /// The time until Ceph fully answers the survivors again.
    pub(crate) ceph_outage: Duration,
}

impl GroupFault {
    pub(crate) const ALL: [Self; 5] =
        [Self::Kill, Self::PowerLoss, Self::Split, Self::RackPowerLoss, Self::RackCutOff];

    /// Injects the fault into random daemons, for `time`.
    pub(crate) fn inject(self, world: &Arc<World>, time: Duration) -> Loss {
        let (sim, all) = (&world.sim, world.nodes().len());
        let count = match self {
            Self::Kill | Self::PowerLoss => 2 + sim.index(all - 2),
            Self::Split => (all + sim.index(2)) / 2,
            Self::RackPowerLoss | Self::RackCutOff => all.div_ceil(RACKS as usize),
        };
        let (victims, survivors) = divide(world, count);
        sim.note(|| format!("{self:?} of {} for {time:?}", names(&victims)));
        if self != Self::Kill {
            partition(world, &victims, &survivors, time);
        }
        for node in &victims {
            match self {
                Self::Split | Self::RackCutOff => shut(&node.machine, |machine| &machine.link, time),
                Self::Kill | Self::PowerLoss | Self::RackPowerLoss => {
                    world.inject(node, ProcessFault::Crash { restart: time + sim.ms(0..=300) });
                }
            }
        }
        let is_rack = matches!(self, Self::RackPowerLoss | Self::RackCutOff);
        let ceph_outage = if is_rack { lose_monitor_and_osds(world) } else { Duration::ZERO };
        Loss { survivors, ceph_outage }
    }
}

/// Injects a random fault of several daemons, for a random time.
pub(crate) fn random(world: &Arc<World>) {
    let (sim, time) = (&world.sim, random_duration(&world.sim));
    match GroupFault::ALL.get(sim.index(GroupFault::ALL.len() + 1)) {
        Some(fault) => drop(fault.inject(world, time)),
        None => split_links(world, time),
    }
}

/// Injects a disturbance of several daemons that must not get any of them declared down.
pub(crate) fn random_tolerable(world: &Arc<World>) {
    let time = random_duration(&world.sim);
    if world.reserve_fault_window(time) {
        split_links(world, time);
    }
}

/// Cuts the links between two halves of the daemons. Both halves still reach RADOS.
fn split_links(world: &Arc<World>, time: Duration) {
    let (one, other) = divide(world, world.nodes().len() / 2);
    world.sim.note(|| format!("{} do not reach {} for {time:?}", names(&one), names(&other)));
    partition(world, &one, &other, time);
}

/// Returns `count` random machines, and the others. The first group has the leader in more than half of the calls.
fn divide(world: &World, count: usize) -> (Vec<Arc<Node>>, Vec<Arc<Node>>) {
    let (sim, mut others) = (&world.sim, world.nodes());
    let leader = others.iter().position(|node| node.daemon().is_some_and(|daemon| daemon.is_leader()));
    let mut group = Vec::from_iter(leader.filter(|_| sim.chance(500)).map(|at| others.remove(at)));
    while group.len() < count {
        group.push(others.remove(sim.index(others.len())));
    }
    (group, others)
}

fn names(nodes: &[Arc<Node>]) -> String {
    nodes.iter().map(|node| format!("lus.{}", node.id)).collect::<Vec<_>>().join(", ")
}

fn partition(world: &Arc<World>, one: &[Arc<Node>], other: &[Arc<Node>], time: Duration) {
    let pairs = one.iter().flat_map(|here| other.iter().map(|there| (here.index, there.index)));
    let directions = pairs.flat_map(|(here, there)| [(here, there), (there, here)]);
    cut_links(world, directions.collect(), Cut::Packets, time);
}

fn shut(machine: &Arc<Machine>, valve: fn(&Machine) -> &Valve, time: Duration) {
    valve(machine).shut();
    let machine = machine.clone();
    tokio::spawn(async move {
        sleep(time).await;
        valve(&machine).open();
    });
}

/// Takes a rack's monitor and OSDs from Ceph. Returns the time until Ceph has recovered.
///
/// No monitor answers until the others have held an election. The clients of the lost monitor need longer to find
/// another one. The placement groups whose primary OSD was in the rack wait until the monitors mark it down.
fn lose_monitor_and_osds(world: &World) -> Duration {
    let sim = &world.sim;
    let (election, osds_down) = (sim.ms(5000..=15_000), sim.ms(20_000..=30_000));
    for node in world.nodes() {
        let time = if sim.chance(1000 / RACKS) { sim.ms(15_000..=30_000).min(osds_down) } else { election };
        sim.note(|| format!("lus.{} has no monitor for {time:?}", node.id));
        shut(&node.machine, |machine| &machine.monitor, time);
    }
    world.rados.lose_primaries(1000 / RACKS, osds_down);
    osds_down
}
