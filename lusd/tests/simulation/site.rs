//! A site with 200 hosts, three pools and default options goes through a long outage of one pool or of all.
//!
//! * No host gets an error that it would not get from a disk that only waits.
//! * Each command for a healthy pool completes within [`HEALTHY_LATENCY`], unless hung disks fill its iSCSI session.
//! * The daemons' buffers stay within the limits of doc/sizing.md, and are all freed in the end.
//! * Every command completes within [`RECOVERY`] after the outage, and no write lands on a later one.
//! * Within [`SLOWDOWN`] after the outage, each host has its queue depths and its command window back.

mod machine;
mod plan;
mod summary;
mod tests;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use lusd::config::cli::Cli;
use lusd::config::{Config, Environment};
use lusd_block::memory::RESERVE_BYTES;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;

pub(crate) use self::machine::{Machine, lba, payload};
pub(crate) use self::plan::Kind;
use self::plan::{BEGIN, Case, POOLS, Plan};
use self::summary::Summary;
use crate::data_path::cluster::{Cluster, OwnDisks, SHARDS};
use crate::data_path::{Protocol, simulate};
use crate::sim::{Sim, lock, report};

/// A daemon needs up to 4 s to notice that a disk hangs, and an NVMe host 2 s to reconnect.
const HEALTHY_LATENCY: Duration = Duration::from_secs(10);
/// Longer than the longest delay between two retries of a host.
const RECOVERY: Duration = Duration::from_secs(70);
/// How long after the outage a host may be slower than before it.
const SLOWDOWN: Duration = Duration::from_secs(60);
/// A run continues for this long after its first violation, so that the summary shows the extent of the fault.
const AFTERMATH: Duration = Duration::from_secs(20);

pub(crate) struct Site {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) plan: Plan,
    /// Once this is set, no host logs in again.
    pub(crate) has_ended: Cell<bool>,
    summary: RefCell<Summary>,
}

/// Returns the limits of a daemon that was given no option.
fn default_options() -> lusd::data_path::Limits {
    let cli = Cli::parse(["--id", "a", "--conf", "/dev/null"].map(String::from)).unwrap();
    Config::local(cli, &Environment { cores: SHARDS, ..Environment::default() }).unwrap().limits
}

impl Site {
    async fn start(sim: Arc<Sim>, case: Case) -> Rc<Self> {
        let plan = Plan::draw(&sim, case);
        let cluster =
            Cluster::start_with_options(sim, Protocol::Both, &plan.owners, 0, default_options()).await;
        for (lu, pool) in plan.pools.iter().enumerate() {
            cluster.daemons.iter().for_each(|daemon| daemon.units[lu].set_data_pool(Some(*pool as i64 + 1)));
        }
        let own_disks = plan
            .hosts
            .iter()
            .map(|host| OwnDisks { is_nvme: host.kind == Kind::LinuxOverNvme, lus: host.lus.clone() });
        cluster.change_map(0, |map| map.own_disks = own_disks.collect()).await;
        Rc::new(Self { cluster, plan, has_ended: Cell::new(false), summary: RefCell::default() })
    }

    pub(crate) fn now(&self) -> Duration {
        self.cluster.sim.now()
    }

    pub(crate) fn outage_left(&self) -> Duration {
        self.plan.end().saturating_sub(self.now())
    }

    pub(crate) async fn sleep_until(&self, time: Duration) {
        sleep(time.saturating_sub(self.now())).await;
    }

    /// Runs the hosts and the outage.
    async fn work(self: Rc<Self>) {
        let (cluster, end, mut machines) = (&self.cluster, self.plan.end(), JoinSet::new());
        for host in &self.plan.hosts {
            machines.spawn_local(Machine::run(self.clone(), host.clone()));
        }
        self.sleep_until(BEGIN).await;
        for lu in (0..cluster.lus.len()).filter(|lu| self.plan.hangs(*lu)) {
            lock(&cluster.lus[lu].disk).slow = (end, end);
        }
        while !machines.is_empty() {
            if cluster.sim.violation().is_some_and(|first| self.now() >= first.at + AFTERMATH) {
                return;
            } else if self.now() >= end + RECOVERY {
                return report!(
                    cluster.sim,
                    Liveness,
                    "{} hosts still wait after the outage",
                    machines.len()
                );
            }
            sleep(Duration::from_secs(1)).await;
            std::iter::from_fn(|| machines.try_join_next()).for_each(Result::unwrap);
        }
        cluster.check_leftovers(self.now(), || None).await;
        if let Some(step) = cluster.lus.iter().find_map(|lu| lock(&lu.disk).stale()) {
            report!(cluster.sim, LostWrite, "{step:?} has landed on a later write");
        }
    }

    fn check_memory(&self) {
        for (daemon, peaks) in self.cluster.daemons.iter().zip(&mut self.summary.borrow_mut().peaks) {
            let check = |peak: &mut usize, used: usize, limit: usize| {
                *peak = used.max(*peak);
                if used > limit + POOLS * RESERVE_BYTES {
                    report!(
                        self.cluster.sim,
                        MemoryLimit,
                        "a daemon holds {used} bytes of a budget of {limit}"
                    );
                }
            };
            let tasks = &daemon.tasks;
            check(&mut peaks[0], tasks.memory.used(), tasks.buffers.total);
            check(&mut peaks[1], tasks.peer_memory.used(), tasks.buffers.total / 4);
        }
    }
}

/// Returns the summary of a run: as an error if the run has had a violation.
fn run(seed: u64, case: Case) -> Result<String, String> {
    let (result, _) = simulate(seed, false, async |sim| {
        let site = Site::start(sim.clone(), case).await;
        // A `LocalSet` polls its main future in every turn, so this check needs no timer.
        let check_memory = poll_fn(|_| {
            site.check_memory();
            Poll::Pending
        });
        tokio::select! {
            biased;
            () = check_memory => {}
            ended = spawn_local(site.clone().work()) => ended.unwrap(),
        }
        let summary = format!(
            "seed {seed}: {case:?}\n  the outage begins at {BEGIN:?}, and the run ends at {:?}\n{}",
            sim.now(),
            site.summary.borrow().render(&site.cluster)
        );
        let violation = sim.violation();
        site.has_ended.set(true);
        site.cluster.shut_down().await;
        match violation {
            Some(violation) => Err(format!("{summary}\n  FAILED: {violation}")),
            None => Ok(summary),
        }
    });
    result
}
