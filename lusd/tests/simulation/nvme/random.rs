//! A multipath host under faults that are drawn from a seed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use lusd_block::stale::Check;
use tokio::task::spawn_local;

use super::command::{Command, Op};
use super::fabric::{Fabric, simulate};
use super::host::{Multipath, PATHS, Path};
use super::{hold, seeds, sleep_ms};
use crate::data_path::cluster::{DAEMONS, SHARDS};
use crate::data_path::disk::{Disk, EXTENTS, Step};
use crate::sim::lock;
use crate::tests::check_in_parallel;

const SEEDS: u64 = 3;
/// The maximum number of seeds tried until a broken rule causes a stale change.
const SEARCH_SEEDS: u64 = 30;
const FAULTS: usize = 30;
/// How long a standby host waits before it continues the work of a dead one, in milliseconds.
const HOST_FAILOVER_MS: u64 = 5000;

struct Workload {
    cluster: Rc<Fabric>,
    /// The active host, or `None` during a failover between hosts.
    active: RefCell<Option<Rc<Multipath>>>,
    /// The path for new commands, or `None` for a random one each time.
    preferred: Cell<Option<usize>>,
    /// Breaks the assumption of the rules: the host answers pings on controllers that it has given up.
    always_answers: bool,
    is_stopping: Cell<bool>,
}

impl Workload {
    /// Changes an extent or the key again and again, and repeats each command until it succeeds.
    async fn work(self: Rc<Self>, extent: usize) {
        let sim = &self.cluster.sim;
        for number in (1..).take_while(|_| !self.is_stopping.get()) {
            let ops = [Op::WriteZeroes, Op::Write(1), Op::COPY, Op::Write(1)];
            let op = if extent == EXTENTS { Op::ReplaceKey } else { ops[number as usize % 4] };
            while !self.attempt(Command { op, disk: 0, extent, number }).await {
                sleep_ms(sim.number(0..=20)).await;
            }
            sleep_ms(sim.number(0..=60)).await;
        }
    }

    async fn attempt(&self, command: Command) -> bool {
        let Some(host) = self.active.borrow().clone() else { return false };
        let index = self.preferred.get().unwrap_or_else(|| self.cluster.sim.index(PATHS));
        let Some(path) = host.path(index).await else { return false };
        if self.active.borrow().as_ref().is_none_or(|active| active.host != host.host) {
            self.give_up(path);
            return false;
        }
        path.send(self.cluster.sim.index(SHARDS), command).await
    }

    fn current(&self, index: usize) -> Option<Rc<Path>> {
        self.active.borrow().as_ref()?.current(index)
    }

    fn give_up(&self, path: Rc<Path>) {
        path.give_up();
        self.preferred.set(self.preferred.get().map(|_| self.cluster.sim.index(PATHS)));
        let noticed_after = self.delay();
        if self.always_answers {
            path.answers_pings.set(true);
        }
        spawn_local(async move {
            sleep_ms(noticed_after).await;
            path.close();
        });
    }

    /// Returns a delay in milliseconds, of a random order of magnitude.
    fn delay(&self) -> u64 {
        self.cluster.sim.number(1..=[30, 300, 1000, 7000][self.cluster.sim.index(4)])
    }

    /// Delays some of the traffic of a path, and between its daemon and the owner.
    fn disturb(&self, index: usize) {
        let Some(path) = self.current(index) else { return };
        let links = self.cluster.links(path.daemon, self.cluster.lus[0].owner.get());
        let of_path = path.queues.iter().chain([&path.admin]).flat_map(|it| [&it.to_target, &it.to_host]);
        let all = of_path.chain(&links);
        all.filter(|_| self.cluster.sim.chance(300)).for_each(|link| hold(link, self.delay()));
    }

    async fn inject_fault(&self) {
        let (cluster, sim) = (&self.cluster, &self.cluster.sim);
        let index = self.preferred.get().unwrap_or_else(|| sim.index(PATHS));
        self.disturb(index);
        lock(&cluster.lus[0].disk).next_delay = sim.chance(300).then(|| Duration::from_millis(self.delay()));
        sleep_ms(sim.number(0..=60)).await;
        match sim.index(16) {
            0..=6 => self.current(index).into_iter().for_each(|path| self.give_up(path)),
            7 | 8 => self.preferred.set(sim.chance(700).then(|| sim.index(PATHS))),
            9 | 10 => cluster.daemons[index % DAEMONS].forwarding.break_all(false),
            11 | 12 => cluster.hand_over_in(0, sim.index(DAEMONS), 0).await,
            13 | 14 => cluster.kill_and_restart(sim.index(DAEMONS), sim.number(50..=1000)).await,
            _ => {
                let dead = self.active.take().expect("only this fault leaves no host active");
                (0..PATHS).filter_map(|index| dead.current(index)).for_each(|path| self.give_up(path));
                sleep_ms(HOST_FAILOVER_MS).await;
                cluster.change_map(0, |map| map.hosts = dead.host + 2).await;
                self.active.replace(Some(Multipath::new(cluster, dead.host + 1).into()));
            }
        }
    }
}

/// Returns the disks after one run, or a violation.
fn disks_after(seed: u64, always_answers: bool) -> Result<Vec<Disk>, String> {
    simulate(seed, async |cluster: Rc<Fabric>| {
        let workload = Rc::new(Workload {
            active: Some(Multipath::new(&cluster, 0).into()).into(),
            cluster,
            preferred: Cell::new(Some(0)),
            always_answers,
            is_stopping: Cell::new(false),
        });
        let workers = Vec::from_iter((0..=EXTENTS).map(|extent| spawn_local(workload.clone().work(extent))));
        for _ in 0..FAULTS {
            sleep_ms(workload.cluster.sim.number(0..=400)).await;
            workload.inject_fault().await;
        }
        workload.is_stopping.set(true);
        for worker in workers {
            let finished = tokio::time::timeout(Duration::from_secs(30), worker).await;
            finished.unwrap_or_else(|_| panic!("LUS_SIM_SEED={seed}: a command never succeeds")).unwrap();
        }
    })
}

/// Returns the first stale change of one run, or another violation.
fn run(seed: u64, always_answers: bool) -> Result<Option<Step>, String> {
    Ok(disks_after(seed, always_answers)?[0].stale())
}

fn finds_stale_change(always_answers: bool) -> bool {
    (0..SEARCH_SEEDS).any(|seed| run(seed, always_answers).is_ok_and(|stale| stale.is_some()))
}

#[test]
fn no_stale_change_reaches_the_disk_under_random_faults() {
    let errors = check_in_parallel(&seeds(SEEDS), |&seed| match run(seed, false) {
        Ok(stale) => stale.map(|stale| format!("LUS_SIM_SEED={seed}: stale: {stale:?}")),
        Err(violation) => Some(violation),
    });
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn oracle_detects_stale_changes_if_the_host_answers_pings_after_giving_up() {
    assert!(finds_stale_change(true));
}

#[test]
fn oracle_detects_stale_changes_without_the_check_of_the_writer_role() {
    Check::disable(Some(Check::Role));
    let is_detected = finds_stale_change(false);
    Check::disable(None);
    assert!(is_detected);
}

#[test]
fn same_seed_lands_the_same_changes_at_the_same_times() {
    for seed in seeds(SEEDS) {
        let [first, second] = [(); 2].map(|()| format!("{:?}", disks_after(seed, false).unwrap()[0].steps));
        assert!(first.len() > 1000 && first == second, "LUS_SIM_SEED={seed}");
    }
}
