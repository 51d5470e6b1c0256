//! Runs one simulation: starts the cluster and the hosts, injects faults, and collects the result.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Flag;
use lus_map::change::flags;
use tokio::runtime::LocalOptions;
use tokio::time::sleep;

use crate::fault::{self, Profile};
use crate::oracle::Violation;
use crate::rules::Rule;
use crate::sim::{Case, FaultRates, Sim};
use crate::world::{ProcessFault, Trigger, World};
use crate::{host, many, portals};

/// A run with random faults has floating portals if its seed is a multiple of this number.
const PORTAL_SEEDS: u64 = 3;

/// The fault scenario of a run. Most scenarios repeat their fault six times.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Scenario {
    /// Random faults, drawn from the seed.
    #[default]
    BySeed,
    /// A group of daemons fails once, and the others must take over in time.
    GroupFailover,
    /// LUs move and daemons crash. Each daemon also suffers the given fault when it first reaches the named step.
    Step(&'static str, ProcessFault),
    /// One random shard thread of each daemon is paused for the given time.
    ShardStall(Duration),
    /// A follower is paused. The leader is paused just before its next map write, which usually declares that follower
    /// down.
    Leader,
    /// The same, but the paused leader is replaced without being declared down.
    ReplacedLeader,
    /// The locks of all LUs are removed.
    Unlock,
    /// A second process starts with the same daemon id.
    DuplicateDaemon,
    /// A non-LUS client competes for an image's lock while all locks are removed. Then all daemons crash and restart.
    Foreign,
    /// All daemons pause at once.
    Pause,
    /// All OSDs stall until watches time out.
    Stall,
    /// Some watches on the map briefly disappear from the watcher list.
    HiddenWatches,
    /// Two of three daemons cannot reach each other, and each daemon pauses briefly in turn.
    Partitioned,
    /// A daemon reaches RADOS but none of its peers, and pauses briefly.
    Isolated,
    /// A firewall rejects the packets from one daemon to another.
    Rejected,
    /// A daemon is paused for 9 s while the `nofailover` flag is set.
    NoFailover,
    /// Each daemon in turn is paused for the given time, just before it submits a read or write.
    InFlight(Duration),
    /// The blocklist is cleared while a fenced daemon is paused with I/O that it is about to submit.
    BlocklistCleared,
    /// LUs move between daemons while 30 % of RADOS messages are delayed by up to 0.9 s.
    Slow,
    /// LUs move while 25 % of the writes to the map and the LU records time out. Some of those take effect late.
    Unanswered,
    /// A floating portal repeatedly moves away from a forwarder that is paused for 2 s.
    PortalLeavesForwarder,
    /// A floating portal moves away from a paused forwarder, which takes over the LU and is not notified of the move.
    PortalLeavesNextOwner,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// The rules to disable.
    pub(crate) disabled: &'static [Rule],
    /// Selects the kinds of random faults, and whether daemons may be declared down or fenced. With `None`, the seed
    /// selects the profile.
    pub(crate) profile: Option<Profile>,
    /// The fault scenario.
    pub(crate) scenario: Scenario,
    /// Run [many daemons](many) instead of two or three.
    pub(crate) many_daemons: bool,
    /// Report only violations that hosts or administrators can observe.
    pub(crate) visible_only: bool,
    pub(crate) traced: bool,
}

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) violation: Option<Violation>,
    pub(crate) trace: Vec<String>,
    pub(crate) acked_writes: u64,
    pub(crate) verdicts: u32,
    pub(crate) cases: BTreeMap<Case, u64>,
    /// For [`Scenario::Step`]: true if the step was reached.
    pub(crate) reached: bool,
}

pub(crate) fn run(plan: Plan) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build_local(LocalOptions::default())
        .expect("a runtime");
    let sim = runtime.block_on(async { Sim::new(plan.seed, plan.disabled, plan.traced) });
    let simulated = || runtime.block_on(simulate(plan, sim.clone()));
    if !plan.traced {
        return simulated();
    }
    // Include the product's log in the trace. With only one subscriber, `tracing` disables any call site that is first
    // reached by a thread without a subscriber, so register a second one.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let lines = sim.clone();
    let log = tracing_subscriber::fmt()
        .without_time()
        .with_ansi(false)
        .with_target(false)
        .with_writer(move || TraceWriter(lines.clone()))
        .finish();
    tracing::subscriber::with_default(log, simulated)
}

/// Appends log lines to the trace.
struct TraceWriter(Arc<Sim>);

impl Write for TraceWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.0.note(|| String::from_utf8_lossy(line).trim_end().to_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn simulate(plan: Plan, sim: Arc<Sim>) -> Outcome {
    let profile = plan.profile.unwrap_or_else(|| Profile::of(plan.seed));
    let daemons = if plan.many_daemons { many::daemons(&sim, plan.seed) } else { sim.number(2..=3) as usize };
    let busy_lus = sim.number(1..=3) as usize;
    let is_random = matches!(plan.scenario, Scenario::BySeed | Scenario::GroupFailover);
    // LUs without hosts cost little time, and give each of many daemons something to lose.
    let lus = if plan.many_daemons && is_random { daemons } else { busy_lus };
    let has_portals = match plan.scenario {
        _ if is_random => plan.seed.is_multiple_of(PORTAL_SEEDS),
        scenario => matches!(scenario, Scenario::PortalLeavesForwarder | Scenario::PortalLeavesNextOwner),
    };
    // Create no more portals than LUs, so that every portal is used by at least one host.
    let portals = if has_portals { 1 + sim.index(busy_lus) } else { 0 };
    let world =
        World::new(sim.clone(), daemons, lus, portals, profile.forbids_verdicts(), plan.visible_only).await;
    sim.note(|| format!("seed {}: {profile:?}, {daemons} daemons, {lus} LUs, {portals} portals", plan.seed));
    for node in world.nodes() {
        if let Scenario::Step(step, process_fault) = plan.scenario {
            node.arm(Trigger::Step(step), process_fault);
        }
        world.launch(&node, None);
        sleep(sim.ms(0..=500)).await;
    }
    if lus > busy_lus {
        many::spread_lus(&world).await;
    }
    for lu in 0..busy_lus {
        tokio::spawn(host::run(world.clone(), lu, 0, vec![0], None));
        let portal = has_portals.then(|| world.portals[lu % portals].clone());
        tokio::spawn(host::run(world.clone(), lu, 1, vec![1, 2], portal));
    }
    let mut reached = false;
    match plan.scenario {
        Scenario::BySeed => {
            sim.set_fault_rates(profile.fault_rates(&sim));
            fault::inject_random_faults(&world, profile, plan.many_daemons).await;
        }
        Scenario::GroupFailover => many::check_failover(&world).await,
        Scenario::Step(step, _) => reached = exercise_step(&world, step).await,
        scenario => repeat_scenario(&world, scenario).await,
    }
    if !world.has_violation() {
        sleep(sim.ms(0..=8000)).await;
        fault::heal(&world).await;
        let acked_writes = world.oracle.acked_writes();
        world.wait_for_recovery(acked_writes).await;
        world.oracle.check_final_state(&world.rados.state(), profile == Profile::MovesOnly);
    }
    let (acked_writes, verdicts) = (world.oracle.acked_writes(), world.oracle.verdicts());
    Outcome {
        violation: sim.violation(),
        trace: sim.trace(),
        acked_writes,
        verdicts,
        cases: sim.cases(),
        reached,
    }
}

/// The fault injection steps for which a run first removes the image locks. A daemon reaches these steps only after
/// losing a lock or a RADOS client.
const LOSS_STEPS: [&str; 4] = ["lose", "lost", "connect", "connected"];

/// Causes moves and failovers so that daemons pass every step. Returns true if the fault at `step` was triggered.
async fn exercise_step(world: &Arc<World>, step: &'static str) -> bool {
    sleep(Duration::from_secs(8)).await;
    let armed = world.nodes().len();
    for round in 0..3 {
        if world.has_violation() {
            break;
        }
        if LOSS_STEPS.contains(&step) {
            fault::drop_locks(world);
        }
        for _ in 0..4 {
            fault::random_lu_move(world).await;
            sleep(world.sim.ms(100..=2500)).await;
        }
        let nodes = world.nodes();
        world.inject(&nodes[round % nodes.len()], ProcessFault::Crash { restart: world.sim.ms(100..=9000) });
        sleep(Duration::from_secs(12)).await;
    }
    let left = world.nodes().iter().filter(|node| node.disarm(step)).count();
    left < armed
}

/// Injects the scenario's fault six times.
async fn repeat_scenario(world: &Arc<World>, scenario: Scenario) {
    sleep(Duration::from_secs(8)).await;
    for _ in 0..6 {
        if world.has_violation() {
            return;
        }
        match scenario {
            Scenario::ShardStall(time) => {
                for node in world.nodes() {
                    fault::stall_shard(world, &node, time);
                }
            }
            Scenario::Leader => fault::interrupt_leader(world),
            Scenario::ReplacedLeader => fault::replace_leader(world).await,
            Scenario::Unlock => fault::drop_locks(world),
            Scenario::DuplicateDaemon => {
                let node = world.nodes()[0].clone();
                let duplicate = world.add_node(node.id.clone());
                world.launch(&duplicate, None);
            }
            Scenario::Foreign => {
                fault::foreign_holder(world, Duration::from_secs(40));
                fault::drop_locks(world);
                sleep(Duration::from_secs(5)).await;
                let crash = ProcessFault::Crash { restart: Duration::from_secs(9) };
                world.nodes().iter().for_each(|node| world.inject(node, crash));
            }
            Scenario::Pause => fault::pause_all(world, Duration::from_secs(6)),
            Scenario::Stall => {
                world.rados.stall(true);
                sleep(world.sim.ms(7000..=9000)).await;
                world.rados.resume_osds();
            }
            Scenario::HiddenWatches => {
                for _ in 0..20 {
                    world.rados.hide_watches(world.sim.ms(50..=300));
                    sleep(world.sim.ms(500..=1500)).await;
                }
            }
            Scenario::Partitioned => {
                if world.nodes().len() < 3 {
                    let third = world.add_node("c".parse().expect("an id"));
                    world.launch(&third, None);
                    sleep(Duration::from_secs(8)).await;
                }
                fault::partition_pair(world, Duration::from_secs(12));
                // Pause each daemon in turn. Start before the two partitioned daemons react to the missing heartbeats
                // by probing each other through RADOS.
                sleep(world.sim.ms(600..=900)).await;
                for node in world.nodes() {
                    world.inject(&node, ProcessFault::Stop { time: Duration::from_millis(1600) });
                    sleep(Duration::from_secs(2)).await;
                }
            }
            Scenario::Isolated => {
                let nodes = world.nodes();
                let node = &nodes[world.sim.index(nodes.len())];
                fault::isolate(world, node, Duration::from_secs(12));
                sleep(world.sim.ms(0..=2000)).await;
                world.inject(node, ProcessFault::Stop { time: Duration::from_millis(1100) });
                sleep(Duration::from_secs(5)).await;
                world.inject(node, ProcessFault::Stop { time: Duration::from_millis(1600) });
            }
            Scenario::Rejected => fault::reject(world, Duration::from_secs(12)),
            Scenario::NoFailover => {
                world.administer(|map, origin| flags::set(map, origin, Flag::NoFailover)).await;
                world.inject(&world.nodes()[0], ProcessFault::Stop { time: Duration::from_secs(9) });
            }
            Scenario::InFlight(time) => {
                for node in world.nodes() {
                    node.arm(Trigger::Step("submit"), ProcessFault::Stop { time });
                    sleep(Duration::from_secs(12)).await;
                    node.disarm("submit");
                }
            }
            Scenario::BlocklistCleared => {
                let node = &world.nodes()[0];
                node.arm(Trigger::Step("submit"), ProcessFault::Stop { time: Duration::from_secs(30) });
                sleep(Duration::from_secs(22)).await;
                world.rados.clear_blocklist();
                sleep(Duration::from_secs(12)).await;
                node.disarm("submit");
            }
            Scenario::Slow | Scenario::Unanswered => {
                world.sim.set_fault_rates(match scenario {
                    Scenario::Slow => FaultRates { slow: 300, ..FaultRates::default() },
                    _ => FaultRates { unanswered: 250, ..FaultRates::default() },
                });
                for _ in 0..6 {
                    fault::random_lu_move(world).await;
                    sleep(world.sim.ms(100..=3000)).await;
                }
            }
            Scenario::PortalLeavesForwarder => portals::move_from_stopped_forwarder(world).await,
            Scenario::PortalLeavesNextOwner => portals::move_from_next_owner(world).await,
            Scenario::BySeed | Scenario::GroupFailover | Scenario::Step(..) => {}
        }
        sleep(world.sim.ms(20_000..=30_000)).await;
    }
}
