//! Runs with four to seven daemons, and sometimes 16. Verdicts and isolation count majorities, so only such a cluster
//! can lose several daemons beside a surviving majority, or split into halves that each have working links.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::lu;
use tokio::time::{Instant, sleep};

use crate::daemon::Daemon;
use crate::fault::Profile;
use crate::group_fault::{GroupFault, Loss};
use crate::run::{Plan, Scenario};
use crate::sim::{Sim, report};
use crate::world::{World, lu_name};

/// One of this many seeds has 16 daemons. It is a prime, so that those seeds meet every profile and scenario.
const LARGE_SEEDS: u64 = 13;
/// The time in which the survivors must serve everything, once Ceph answers them. doc/daemons.md promises it.
const FAILOVER_MAX: Duration = Duration::from_secs(15);
/// The length of a fault whose failover is checked. It exceeds an outage of Ceph plus [`FAILOVER_MAX`].
const FAULT_TIME: Duration = Duration::from_secs(55);
/// The longest gap in service after the failover, while a rebalance hands an LU or a portal over.
const HANDOVER_MAX: Duration = Duration::from_secs(1);
/// The most time in all of these gaps together.
const HANDOVERS_MAX: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(250);

/// Returns the run of a seed. A quarter of the seeds check a failover, and the others have random faults.
pub(crate) fn plan(seed: u64) -> Plan {
    let scenario = if seed % 4 == 2 { Scenario::GroupFailover } else { Scenario::BySeed };
    Plan { seed, scenario, profile: Some(Profile::of(seed)), many_daemons: true, ..Plan::default() }
}

/// Returns the number of daemons of a seed.
pub(crate) fn daemons(sim: &Sim, seed: u64) -> usize {
    if seed % LARGE_SEEDS == LARGE_SEEDS / 2 { 16 } else { 4 + sim.index(4) }
}

/// Gives each daemon an LU, without the wait for a rebalance.
pub(crate) async fn spread_lus(world: &World) {
    sleep(Duration::from_secs(2)).await;
    for node in world.nodes() {
        world.administer(|map, origin| lu::move_to(map, origin, &lu_name(node.index), &node.id)).await;
    }
}

/// Injects one fault of a group into a healthy cluster. The survivors must stay up, take everything over in time, and
/// keep serving it until the fault ends. They must keep their sessions, unless Ceph is silent and they are no majority.
pub(crate) async fn check_failover(world: &Arc<World>) {
    let sim = &world.sim;
    sleep(sim.ms(8000..=12_000)).await;
    let (fault, begun) = (GroupFault::ALL[sim.index(GroupFault::ALL.len())], Instant::now());
    let Loss { survivors, ceph_outage } = fault.inject(world, FAULT_TIME);
    let daemons: Vec<Arc<Daemon>> = survivors.iter().map(|node| node.daemon().expect("a daemon")).collect();
    let may_reset_sessions = !ceph_outage.is_zero() && 2 * daemons.len() <= world.nodes().len();
    let mut last_served = ceph_outage + FAILOVER_MAX - HANDOVER_MAX;
    let mut gaps = Duration::ZERO;
    let mut problem = |elapsed: Duration| {
        let (map, is_due) = (world.map(), elapsed > ceph_outage + FAILOVER_MAX);
        for daemon in &daemons {
            if !daemon.is_up(&map) || daemon.process.is_dead() {
                return Some(format!("{} is lost too", daemon.me));
            }
            if daemon.service.block.is_isolated() && (is_due || !may_reset_sessions) {
                return Some(format!("{} is isolated", daemon.me));
            }
        }
        if !(last_served..FAULT_TIME).contains(&elapsed) {
            return None;
        }
        let unserved = world.service_problem(&daemons);
        if unserved.is_none() {
            last_served = elapsed;
        } else if is_due {
            gaps += POLL;
        }
        unserved.filter(|_| elapsed - last_served > HANDOVER_MAX || gaps > HANDOVERS_MAX)
    };
    // Include the return of the lost daemons, whose view of the others is outdated.
    while begun.elapsed() < FAULT_TIME + FAILOVER_MAX {
        if let Some(problem) = problem(begun.elapsed()) {
            return report!(sim, GroupFailover, "{:?} after {fault:?}: {problem}", begun.elapsed());
        }
        sleep(POLL).await;
    }
}
