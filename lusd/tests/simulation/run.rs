//! One run: a world, its hosts, its faults, and what the oracles found.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Flag;
use lus_map::change::flags;
use tokio::runtime::LocalOptions;
use tokio::time::sleep;

use crate::fault::{self, Profile};
use crate::oracle::Finding;
use crate::rules::Rule;
use crate::sim::{Case, Sim, Weather};
use crate::world::{Act, Trigger, World};
use crate::{host, portals};

/// Of the runs whose faults are drawn from the seed, those whose seed is a multiple of this have floating portals.
const PORTAL_SEEDS: u64 = 3;
/// Likewise for a host that pauses before some of its writes.
const PAUSE_SEEDS: u64 = 2;

/// What happens in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Scene {
    /// Whatever the seed says.
    #[default]
    BySeed,
    /// Moves and crashes, and this when any daemon reaches this step.
    Step(&'static str, Act),
    /// A thread that serves stands still, again and again.
    Shard(Duration),
    /// The leader is interrupted while it writes a verdict, again and again.
    Leader,
    /// The locks of all LUs are removed.
    Unlock,
    /// A second process of one daemon comes, again and again.
    Twin,
    /// Somebody who is not of LUS takes a lock.
    Foreign,
    /// All machines stand still, again and again.
    Pause,
    /// No OSD answers, again and again, for so long that watches time out.
    Stall,
    /// Some watches on the map are not listed for a moment, often.
    Blinks,
    /// Two of three daemons do not reach each other, and one of them stands still for a moment, again and again.
    Parted,
    /// RADOS alone reaches a daemon, which stands still for a moment, again and again.
    Alone,
    /// Nobody is to be judged, and a daemon is stopped.
    NoFailover,
    /// One daemon after the other stands still for a while, with a write in flight.
    InFlight(Duration),
    /// The blocklist is cleared while a daemon that was fenced stands still with writes in flight, again and again.
    Cleared,
    /// LUs move while many operations take long.
    Slow,
    /// Many operations of the control clients are not answered, and some are made late, while LUs move.
    Unanswered,
    /// A floating portal repeatedly moves away from a forwarder that is stopped briefly.
    PortalLeavesForwarder,
    /// A floating portal moves away from a stopped forwarder, which takes over the LU and misses the map change.
    PortalLeavesNextOwner,
    /// A host often pauses before a write, and its network delays some of these writes.
    HostPauses,
}

/// How a run is made.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// Rules to leave out.
    pub(crate) broken: &'static [Rule],
    /// What kind of run; by the seed, if none is said.
    pub(crate) profile: Option<Profile>,
    /// What happens.
    pub(crate) scene: Scene,
    /// Only what hosts and administrators can see counts.
    pub(crate) outside_only: bool,
    pub(crate) traced: bool,
}

/// What became of it.
pub(crate) struct Outcome {
    pub(crate) finding: Option<Finding>,
    pub(crate) trace: Vec<String>,
    pub(crate) goods: u64,
    pub(crate) verdicts: u32,
    pub(crate) cases: BTreeMap<Case, u64>,
    /// Of [`Scene::Step`]: whether the step was reached.
    pub(crate) reached: bool,
}

pub(crate) fn run(plan: Plan) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build_local(LocalOptions::default())
        .expect("a runtime");
    let sim = runtime.block_on(async { Sim::new(plan.seed, plan.broken, plan.traced) });
    let simulated = || runtime.block_on(simulate(plan, sim.clone()));
    if !plan.traced {
        return simulated();
    }
    // With what the product says in its log. While there is one subscriber alone, tracing forgets lines that another thread, which has none,
    // comes to first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let lines = sim.clone();
    let log = tracing_subscriber::fmt()
        .without_time()
        .with_ansi(false)
        .with_target(false)
        .with_writer(move || Lines(lines.clone()))
        .finish();
    tracing::subscriber::with_default(log, simulated)
}

/// Log lines, as lines of the trace.
struct Lines(Arc<Sim>);

impl Write for Lines {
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
    let (daemons, lus) = (sim.number(2..=3) as usize, sim.number(1..=3) as usize);
    let has_portals = match plan.scene {
        Scene::BySeed => plan.seed.is_multiple_of(PORTAL_SEEDS),
        scene => matches!(scene, Scene::PortalLeavesForwarder | Scene::PortalLeavesNextOwner),
    };
    // Every portal has at least one host.
    let portals = if has_portals { 1 + sim.index(lus) } else { 0 };
    let world = World::new(sim.clone(), daemons, lus, portals, profile.is_calm(), plan.outside_only).await;
    sim.note(|| format!("seed {}: {profile:?}, {daemons} daemons, {lus} LUs, {portals} portals", plan.seed));
    for site in world.sites() {
        if let Scene::Step(step, act) = plan.scene {
            site.arm(Trigger::Step(step), act);
        }
        world.launch(&site, None);
        sleep(sim.ms(0..=500)).await;
    }
    let pauses = match plan.scene {
        Scene::HostPauses => 200,
        Scene::BySeed if plan.seed.is_multiple_of(PAUSE_SEEDS) => 30,
        _ => 0,
    };
    for lu in 0..lus {
        tokio::spawn(host::run(world.clone(), lu, 0, vec![0], None, pauses));
        let portal = has_portals.then(|| world.portals[lu % portals].clone());
        tokio::spawn(host::run(world.clone(), lu, 1, vec![1, 2], portal, 0));
    }
    let mut reached = false;
    match plan.scene {
        Scene::BySeed => {
            sim.set_weather(profile.weather(&sim));
            fault::inflict(&world, profile).await;
        }
        Scene::Step(step, _) => reached = at_a_step(&world, step).await,
        scene => again_and_again(&world, scene).await,
    }
    if !world.is_over() {
        sleep(sim.ms(0..=8000)).await;
        fault::heal(&world).await;
        let goods = world.oracle.goods();
        world.settles(goods).await;
        world.oracle.settle(&world.rados.state(), profile == Profile::Quiet);
    }
    let (goods, verdicts) = (world.oracle.goods(), world.oracle.verdicts());
    Outcome { finding: sim.finding(), trace: sim.trace(), goods, verdicts, cases: sim.cases(), reached }
}

/// Steps that are made only where a lock or a client is lost.
const LOSING: [&str; 4] = ["lose", "lost", "connect", "connected"];

/// Moves and a takeover, so that every step is made; something happens at one.
async fn at_a_step(world: &Arc<World>, step: &'static str) -> bool {
    sleep(Duration::from_secs(8)).await;
    let armed = world.sites().len();
    for round in 0..3 {
        if LOSING.contains(&step) {
            fault::drop_locks(world);
        }
        for _ in 0..4 {
            fault::one_move(world).await;
            sleep(world.sim.ms(100..=2500)).await;
        }
        let sites = world.sites();
        world.does(&sites[round % sites.len()], Act::Crash { restart: world.sim.ms(100..=9000) });
        sleep(Duration::from_secs(12)).await;
    }
    let left = world.sites().iter().filter(|site| site.disarm(step)).count();
    left < armed
}

/// One kind of trouble.
async fn again_and_again(world: &Arc<World>, scene: Scene) {
    sleep(Duration::from_secs(8)).await;
    for _ in 0..6 {
        match scene {
            Scene::Shard(time) => {
                for site in world.sites() {
                    fault::stick(world, &site, time);
                }
            }
            Scene::Leader => fault::interrupt_leader(world),
            Scene::Unlock => fault::drop_locks(world),
            Scene::Twin => {
                let site = world.sites()[0].clone();
                let twin = world.add_site(site.id.clone());
                world.launch(&twin, None);
            }
            Scene::Foreign => {
                fault::foreign_holder(world, Duration::from_secs(40));
                fault::drop_locks(world);
                sleep(Duration::from_secs(5)).await;
                let crash = Act::Crash { restart: Duration::from_secs(9) };
                world.sites().iter().for_each(|site| world.does(site, crash));
            }
            Scene::Pause => fault::pause_all(world, Duration::from_secs(6)),
            Scene::Stall => {
                world.rados.stall(true);
                sleep(world.sim.ms(7000..=9000)).await;
                world.rados.go_on();
            }
            Scene::Blinks => {
                for _ in 0..20 {
                    world.rados.blink(world.sim.ms(50..=300));
                    sleep(world.sim.ms(500..=1500)).await;
                }
            }
            Scene::Parted => {
                if world.sites().len() < 3 {
                    let third = world.add_site("c".parse().expect("an id"));
                    world.launch(&third, None);
                    sleep(Duration::from_secs(8)).await;
                }
                fault::part(world, Duration::from_secs(12));
                // Before RADOS is asked whether it answers there.
                sleep(world.sim.ms(600..=900)).await;
                for site in world.sites() {
                    world.does(&site, Act::Stop { time: Duration::from_millis(1600) });
                    sleep(Duration::from_secs(2)).await;
                }
            }
            Scene::Alone => {
                let sites = world.sites();
                let site = &sites[world.sim.index(sites.len())];
                fault::isolate(world, site, Duration::from_secs(12));
                sleep(world.sim.ms(0..=2000)).await;
                world.does(site, Act::Stop { time: Duration::from_millis(1100) });
                sleep(Duration::from_secs(5)).await;
                world.does(site, Act::Stop { time: Duration::from_millis(1600) });
            }
            Scene::NoFailover => {
                world.administer(|map, origin| flags::set(map, origin, Flag::NoFailover)).await;
                world.does(&world.sites()[0], Act::Stop { time: Duration::from_secs(9) });
            }
            Scene::InFlight(time) => {
                for site in world.sites() {
                    site.arm(Trigger::Step("submit"), Act::Stop { time });
                    sleep(Duration::from_secs(12)).await;
                    site.disarm("submit");
                }
            }
            Scene::Cleared => {
                let site = &world.sites()[0];
                site.arm(Trigger::Step("submit"), Act::Stop { time: Duration::from_secs(30) });
                sleep(Duration::from_secs(22)).await;
                world.rados.clear_blocklist();
                sleep(Duration::from_secs(12)).await;
                site.disarm("submit");
            }
            Scene::Slow | Scene::Unanswered => {
                world.sim.set_weather(match scene {
                    Scene::Slow => Weather { slow: 300, ..Weather::default() },
                    _ => Weather { unanswered: 250, ..Weather::default() },
                });
                for _ in 0..6 {
                    fault::one_move(world).await;
                    sleep(world.sim.ms(100..=3000)).await;
                }
            }
            Scene::PortalLeavesForwarder => portals::move_from_stopped_forwarder(world).await,
            Scene::PortalLeavesNextOwner => portals::move_from_next_owner(world).await,
            Scene::BySeed | Scene::Step(..) | Scene::HostPauses => {}
        }
        sleep(world.sim.ms(20_000..=30_000)).await;
    }
}
