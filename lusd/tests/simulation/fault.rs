//! Seeded fault injection.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lus_map::Flag;
use lus_map::change::{daemon as change, flags, lu};
use tokio::time::{Instant, sleep, sleep_until};

use crate::image::Image;
use crate::links::{Cut, Direction};
use crate::sim::{FaultRates, Sim};
use crate::world::{Node, ProcessFault, Trigger, World, lu_name};
use crate::{group_fault, portals};

/// The class of faults that a run injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// All kinds of faults.
    Faults,
    /// Only delays, stalls and partial partitions. No daemon may be declared down.
    Tolerable,
    /// No faults, only planned handovers of LUs. No RADOS client may be fenced.
    MovesOnly,
}

impl Profile {
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 8 {
            0 => Self::Tolerable,
            1 => Self::MovesOnly,
            _ => Self::Faults,
        }
    }

    pub(crate) fn forbids_verdicts(self) -> bool {
        self != Self::Faults
    }

    pub(crate) fn fault_rates(self, sim: &Sim) -> FaultRates {
        let upto = |max: u64| u32::try_from(sim.number(0..=max)).unwrap_or(0);
        match self {
            Self::MovesOnly => FaultRates::default(),
            // Disable slow RADOS operations in half of the runs, because `random_tolerable_fault` calls `hide_watches`
            // only in runs without slow operations.
            Self::Tolerable => {
                FaultRates { slow: upto(1) * upto(60), lost_notifies: upto(300), ..FaultRates::default() }
            }
            Self::Faults => FaultRates {
                slow: upto(40),
                very_slow: upto(4),
                lost_notifies: upto(300),
                unanswered: upto(1) * upto(12),
            },
        }
    }
}

/// Returns a random fault duration, biased towards short ones.
pub(crate) fn random_duration(sim: &Sim) -> Duration {
    match sim.index(4) {
        0 => sim.ms(100..=3000),
        1 => sim.ms(3000..=6000),
        2 => sim.ms(6000..=15_000),
        _ => sim.ms(15_000..=60_000),
    }
}

fn random_node(world: &World) -> Arc<Node> {
    let nodes = world.nodes();
    nodes[world.sim.index(nodes.len())].clone()
}

/// Injects a run's random faults, which may overlap. With `of_groups`, half of them affect several daemons at once.
pub(crate) async fn inject_random_faults(world: &Arc<World>, profile: Profile, of_groups: bool) {
    let sim = &world.sim;
    sleep(sim.ms(3000..=9000)).await;
    let count = sim.number(2..=6);
    for _ in 0..count {
        if world.has_violation() {
            return;
        }
        match profile {
            Profile::Faults if of_groups && sim.chance(500) => group_fault::random(world),
            Profile::Tolerable if of_groups && sim.chance(500) => group_fault::random_tolerable(world),
            Profile::Faults => random_fault(world).await,
            Profile::Tolerable => random_tolerable_fault(world).await,
            Profile::MovesOnly => random_lu_move(world).await,
        }
        if !world.portals.is_empty() && sim.chance(600) {
            portals::random_move(world, profile == Profile::Faults).await;
        }
        sleep(match sim.index(3) {
            0 => sim.ms(0..=300),
            1 => sim.ms(300..=5000),
            _ => sim.ms(5000..=15_000),
        })
        .await;
    }
}

async fn random_fault(world: &Arc<World>) {
    let sim = world.sim.clone();
    let node = random_node(world);
    match sim.index(25) {
        0 | 1 => world.inject(&node, ProcessFault::Crash { restart: random_duration(&sim) }),
        2..=4 => world.inject(&node, ProcessFault::Stop { time: random_duration(&sim) }),
        5..=9 => {
            let process_fault = if sim.chance(500) {
                ProcessFault::Crash { restart: random_duration(&sim) }
            } else {
                ProcessFault::Stop { time: random_duration(&sim) }
            };
            node.arm(Trigger::Steps(sim.number(0..=25)), process_fault);
            // The fault triggers only after the daemon has passed the chosen number of fault injection steps. An idle
            // daemon passes few of them, so change the LU placement to give the daemons work.
            random_lu_move(world).await;
        }
        10 => match sim.index(3) {
            0 => cut_from_rados(world, &node),
            1 => isolate(world, &node, random_duration(&sim)),
            _ => {
                cut_from_rados(world, &node);
                isolate(world, &node, random_duration(&sim));
            }
        },
        11 => stall_shard_randomly(world, &node),
        12 => {
            let duplicate = world.add_node(node.id.clone());
            world.launch(&duplicate, None);
        }
        13 => {
            if let Some(daemon) = node.daemon() {
                daemon.terminate.notify_one();
                let (world, after) = (world.clone(), random_duration(&sim));
                tokio::spawn(async move {
                    sleep(after).await;
                    // Wait for the old process to exit before starting a new one.
                    while !daemon.process.is_dead() {
                        sleep(Duration::from_secs(1)).await;
                    }
                    world.launch(&node, None);
                });
            }
        }
        14 => stall(world).await,
        15 => drop_lock(world),
        16 => foreign_holder(world, random_duration(&sim)),
        17 => world.rados.advance_mon_clock(Duration::from_secs(2 * 3600)),
        18 => {
            let flag = [Flag::NoFailover, Flag::NoMove, Flag::NoOut][sim.index(3)];
            world.administer(|map, origin| flags::set(map, origin, flag)).await;
        }
        19 => interrupt_leader(world),
        20 | 21 => {
            let others = if sim.chance(500) { 1 } else { world.nodes().len() - 1 };
            partition_one_way(world, &node, others, random_duration(&sim));
        }
        _ => random_lu_move(world).await,
    }
}

/// Injects a disturbance that must not get any daemon declared down.
async fn random_tolerable_fault(world: &Arc<World>) {
    let sim = world.sim.clone();
    match sim.index(8) {
        7 => {
            let time = random_duration(&sim);
            if world.reserve_fault_window(time) {
                partition_one_way(world, &random_node(world), 1, time);
            }
        }
        6 => {
            let time = random_duration(&sim);
            if world.reserve_fault_window(time) {
                partition_pair(world, time);
            }
        }
        0 => {
            if world.reserve_fault_window(Duration::ZERO) {
                stall(world).await;
                // The OSD stall may have expired the daemons' RADOS watches. Allow 4 s to renew them before the next
                // partition or pause, which would make a daemon without a watch look dead.
                world.reserve_fault_window(Duration::from_secs(4));
            }
        }
        1 => {
            // Avoid pauses of 4 to 7 s, which are close to the RADOS watch timeout. Such a pause could expire the
            // watches of only some daemons, and the leader would correctly declare those daemons down.
            let time = Some(random_duration(&sim)).filter(|time| !(4000..7000).contains(&time.as_millis()));
            pause_all(world, time.unwrap_or(Duration::from_secs(8)));
        }
        2 if sim.fault_rates().slow == 0 => {
            let time = sim.ms(50..=300);
            if world.reserve_fault_window(time) {
                world.rados.hide_watches(time);
            }
        }
        3 => {
            let (node, time) = (random_node(world), sim.ms(100..=2000));
            if world.reserve_fault_window(time) {
                world.inject(&node, ProcessFault::Stop { time });
            }
        }
        4 => {
            let node = random_node(world);
            let time = sim.ms(100..=2500);
            stall_shard(world, &node, time);
        }
        _ => random_lu_move(world).await,
    }
}

pub(crate) async fn random_lu_move(world: &Arc<World>) {
    let sim = world.sim.clone();
    let (node, name) = (random_node(world), lu_name(sim.index(world.lus)));
    match sim.index(8) {
        0 => drop(world.administer(|map, origin| change::set_out(map, origin, &node.id)).await),
        1 => drop(world.administer(|map, origin| change::set_in(map, origin, &node.id)).await),
        2 => drop(world.administer(|map, origin| change::drain(map, origin, &node.id)).await),
        3 => drop(world.administer(|map, origin| lu::pin(map, origin, &name, Some(&node.id))).await),
        4 => drop(world.administer(|map, origin| lu::unpin(map, origin, &name)).await),
        _ => drop(world.administer(|map, origin| lu::move_to(map, origin, &name, &node.id)).await),
    }
}

/// Disconnects a machine from RADOS for a random time. Hosts still reach it.
fn cut_from_rados(world: &Arc<World>, node: &Arc<Node>) {
    let time = random_duration(&world.sim);
    world.sim.note(|| format!("cut lus.{} for {time:?}", node.id));
    node.machine.link.shut();
    let machine = node.machine.clone();
    tokio::spawn(async move {
        sleep(time).await;
        machine.link.open();
    });
}

/// Disconnects `node` from all other daemons for `time`.
pub(crate) fn isolate(world: &Arc<World>, node: &Arc<Node>, time: Duration) {
    world.sim.note(|| format!("lus.{} is cut off from others for {time:?}", node.id));
    let others = (0..world.nodes().len()).filter(|other| *other != node.index);
    let directions = others.flat_map(|other| [(node.index, other), (other, node.index)]);
    cut_links(world, directions.collect(), Cut::Packets, time);
}

/// Disconnects two random daemons from each other for `time`.
pub(crate) fn partition_pair(world: &Arc<World>, time: Duration) {
    let nodes = world.nodes();
    let at = world.sim.index(nodes.len());
    let (one, other) = (nodes[at].clone(), nodes[(at + 1) % nodes.len()].clone());
    world.sim.note(|| format!("lus.{} and lus.{} do not reach each other for {time:?}", one.id, other.id));
    cut_links(world, vec![(one.index, other.index), (other.index, one.index)], Cut::Packets, time);
}

/// Creates a one-way partition for `time` between `node` and as many other nodes as `others` specifies. Chooses at
/// random the direction, and whether to block all packets or only new connections.
fn partition_one_way(world: &Arc<World>, node: &Node, others: usize, time: Duration) {
    let (sim, nodes) = (&world.sim, world.nodes().len());
    let (outward, cut) = (sim.chance(500), if sim.chance(700) { Cut::Packets } else { Cut::Connections });
    let direction = |other: usize| if outward { (node.index, other) } else { (other, node.index) };
    let directions: Vec<Direction> =
        (1..=others).map(|step| direction((node.index + step) % nodes)).collect();
    sim.note(|| format!("no {cut:?} in the directions {directions:?} for {time:?}"));
    cut_links(world, directions, cut, time);
}

/// Rejects the packets from one of the first two daemons to the other for `time`.
pub(crate) fn reject(world: &Arc<World>, time: Duration) {
    let from = world.sim.index(2);
    world.sim.note(|| format!("the packets from node {from} are rejected for {time:?}"));
    for cut in [Cut::Packets, Cut::Rejects] {
        cut_links(world, vec![(from, 1 - from)], cut, time);
    }
}

pub(crate) fn cut_links(world: &Arc<World>, directions: Vec<Direction>, cut: Cut, time: Duration) {
    directions.iter().for_each(|direction| world.network.add_cut(*direction, cut));
    let world = world.clone();
    tokio::spawn(async move {
        sleep(time).await;
        directions.iter().for_each(|direction| world.network.remove_cut(*direction, cut));
    });
}

fn stall_shard_randomly(world: &Arc<World>, node: &Arc<Node>) {
    let sim = &world.sim;
    // Favour durations close to the host's timeout and the failure detector's grace period.
    let time = if sim.chance(500) { sim.ms(5000..=9000) } else { sim.ms(1000..=20_000) };
    stall_shard(world, node, time);
}

/// Stalls a random shard thread of a daemon for `time`.
pub(crate) fn stall_shard(world: &Arc<World>, node: &Arc<Node>, time: Duration) {
    let Some(daemon) = node.daemon() else { return };
    let shard = daemon.shards[world.sim.index(daemon.shards.len())].clone();
    let thread = shard.thread.clone();
    world.sim.note(|| format!("{} stalls for {time:?}", thread.name));
    tokio::spawn(async move {
        // Delay the stall until every command that has passed the gate is submitted. The daemon cannot guard against a
        // single thread that stalls between those two points.
        while shard.unsubmitted.load(SeqCst) > 0 {
            sleep(Duration::from_millis(1)).await;
        }
        thread.stop();
        sleep(time).await;
        thread.resume();
    });
}

/// Pauses a follower, and pauses the leader just before its next map write, which usually declares that follower down.
/// The follower may resume before the leader does.
pub(crate) fn interrupt_leader(world: &Arc<World>) {
    let sim = &world.sim;
    let leads = |node: &Arc<Node>| node.daemon().is_some_and(|daemon| daemon.is_leader());
    let (leaders, others): (Vec<_>, Vec<_>) = world.nodes().into_iter().partition(leads);
    let (Some(leader), Some(other)) = (leaders.first(), others.first()) else { return };
    leader.arm(Trigger::Step("map:write"), ProcessFault::Stop { time: sim.ms(6000..=14_000) });
    world.inject(other, ProcessFault::Stop { time: sim.ms(6500..=9500) });
}

/// Pauses the leader just before it declares a follower down, and lets the follower resume. The leader is replaced
/// under `nofailover`, so it is still up when it resumes with its outdated verdict.
pub(crate) async fn replace_leader(world: &Arc<World>) {
    const PAUSE: Duration = Duration::from_secs(10);
    const POLL: Duration = Duration::from_millis(10);
    let daemons = world.nodes().into_iter().filter_map(|node| node.daemon());
    let (leaders, others): (Vec<_>, Vec<_>) = daemons.partition(|daemon| daemon.is_leader());
    let (Some(leader), Some(other)) = (leaders.first(), others.first()) else { return };
    leader.node.arm(Trigger::Step("map:write"), ProcessFault::Stop { time: PAUSE });
    world.inject(&other.node, ProcessFault::Stop { time: Duration::from_millis(3500) });
    while leader.process.is_running() && !other.process.is_running() && !other.process.is_dead() {
        sleep(POLL).await;
    }
    let almost_resumed = Instant::now() + PAUSE - 5 * POLL;
    leader.node.disarm("map:write");
    world.administer(|map, origin| flags::set(map, origin, Flag::NoFailover)).await;
    sleep_until(almost_resumed).await;
    world.administer(|map, origin| flags::unset(map, origin, Flag::NoFailover)).await;
}

/// Pauses all daemons at once, as on an overloaded or suspended hypervisor.
pub(crate) fn pause_all(world: &Arc<World>, time: Duration) {
    let sim = &world.sim;
    sim.note(|| format!("all daemons pause for {time:?}"));
    for node in world.nodes() {
        let Some(process) = node.process() else { continue };
        process.stop();
        let time = time + sim.ms(0..=300);
        tokio::spawn(async move {
            sleep(time).await;
            process.resume();
        });
    }
}

/// Stalls all OSDs for a random time.
async fn stall(world: &Arc<World>) {
    let sim = &world.sim;
    let (time, drops) = (sim.ms(1000..=40_000), sim.chance(700));
    sim.note(|| format!("the OSDs stall for {time:?}, watches time out: {drops}"));
    world.rados.stall(drops);
    sleep(time).await;
    world.rados.resume_osds();
}

/// Removes a random LU's lock without fencing its holder.
fn drop_lock(world: &World) {
    let lu = world.sim.index(world.lus);
    world.sim.note(|| format!("the lock of lu{lu} is removed"));
    world.rados.state().images[lu].lock = None;
}

/// Removes the locks of all LUs without fencing their holders.
pub(crate) fn drop_locks(world: &World) {
    for image in &mut world.rados.state().images {
        image.lock = None;
    }
}

/// Starts a non-LUS client that takes an LU's lock as soon as it is free, and holds it for `time`.
pub(crate) fn foreign_holder(world: &Arc<World>, time: Duration) {
    let (lu, client) = (world.sim.index(world.lus), world.external_client());
    world.oracle.add_foreign(&client.addr);
    let (world, tries) = (world.clone(), 2000);
    tokio::spawn(async move {
        let Ok(image) = Image::open(&client, &world.oracle, lu).await else { return };
        for _ in 0..tries {
            if image.lock_acquire().await.is_ok() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        sleep(time).await;
        image.close().await;
    });
}

/// Ends all faults and restarts missing daemons.
pub(crate) async fn heal(world: &Arc<World>) {
    world.sim.note(|| "all faults end".to_owned());
    world.sim.set_fault_rates(FaultRates::default());
    world.rados.resume_osds();
    world.network.heal();
    for node in world.nodes() {
        node.disarm("");
        node.machine.link.open();
        node.machine.monitor.open();
        if let Some(process) = node.process() {
            process.force_resume();
        }
        if let Some(daemon) = node.daemon() {
            daemon.shards.iter().for_each(|shard| shard.thread.force_resume());
        }
    }
    for flag in [Flag::NoFailover, Flag::NoMove, Flag::NoOut] {
        world.administer(|map, origin| flags::unset(map, origin, flag)).await;
    }
    for node in world.nodes() {
        world.administer(|map, origin| change::set_in(map, origin, &node.id)).await;
    }
    // Give the older of any two processes with the same daemon id time to exit. Then start each missing daemon.
    sleep(Duration::from_secs(20)).await;
    for node in world.nodes() {
        let is_running = world.nodes().iter().any(|other| other.id == node.id && other.process().is_some());
        if !is_running {
            world.launch(&node, None);
        }
    }
}
