//! Hosts, commands and faults, drawn from a seed.
//!
//! A run has a few episodes. In each, faults hit one path while its host writes there. Hosts then use the same blocks
//! through other sessions, and read the disk once everything delayed has arrived. Commands are sparse, because steady
//! I/O would overwrite the evidence, and would never leave a host alone on its disk.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::host::{Command, Host, Journal, Op, PATIENT_TIMEOUT, Recovery};
use super::session::Initiator;
use crate::data_path::TIMEOUT_MIN;
use crate::data_path::cluster::{Cluster, DAEMONS};
use crate::data_path::disk::EXTENTS;
use crate::data_path::network::{Impairment, LATENCY, Link};
use crate::sim::{Sim, lock, report};

const EPISODES: usize = 3;
/// How many seconds after the last fault a write and a read must succeed.
const RECOVERY_S: usize = 20;

struct Workload {
    sim: Arc<Sim>,
    cluster: Rc<Cluster>,
    hosts: Vec<Host>,
    /// The activities of the current episode.
    running: RefCell<Vec<JoinHandle<()>>>,
    faults_end: Cell<Instant>,
}

pub(super) fn pick<T: Copy>(sim: &Sim, choices: &[T]) -> T {
    choices[sim.index(choices.len())]
}

/// Runs one or two hosts that give commands up under all kinds of faults.
pub(super) async fn abandoning_hosts(cluster: Rc<Cluster>, journal: Rc<Journal>) {
    let paths: &[usize] = pick(&cluster.sim, &[&[1][..], &[2], &[2], &[2], &[1, 1], &[2, 1]]);
    let workload = Workload::new(cluster, &journal, paths);
    for _ in 0..EPISODES {
        workload.episode().await;
    }
    workload.insist(0, 0, Op::Write).await;
}

/// Runs a host that is alone on its disk and waits for every command. It pauses, its path is slow, and the LU moves
/// as planned. No command may fail for being late.
pub(super) async fn lone_host(cluster: Rc<Cluster>, journal: Rc<Journal>) {
    let workload = Workload::new(cluster, &journal, &[1]);
    let (sim, host) = (&workload.sim, &workload.hosts[0]);
    workload.insist(0, 0, Op::Read).await;
    for _ in 0..EPISODES {
        while sim.chance(400) {
            workload.spawn(sim.ms(0..=8000), async |it| it.cluster.hand_over(0, None).await);
        }
        sleep(sim.ms(0..=pick(sim, &[10, 4000, 8000, 20_000]))).await;
        if sim.chance(600) {
            // A longer fault may cost the connection.
            workload.impair("the path", &host.paths[0].links, sim.ms(2000..=9000));
        }
        for _ in 0..workload.queue_depth(0) {
            workload.spawn(Duration::ZERO, async |it| {
                it.expect_success(it.write_op()).await;
                it.expect_success(it.any_op()).await;
            });
        }
        workload.settle().await;
    }
    workload.insist(0, 0, Op::Read).await;
}

impl Workload {
    /// Creates one host for each number of paths.
    fn new(cluster: Rc<Cluster>, journal: &Rc<Journal>, paths: &[usize]) -> Rc<Self> {
        let sim = cluster.sim.clone();
        let host = |(index, paths): (usize, &usize)| {
            let is_synchronous = sim.chance(400);
            let initiator = Initiator {
                is_synchronous,
                answers_pings: !is_synchronous || sim.chance(600),
                acknowledges_early: sim.chance(300),
                immediate_data: sim.chance(700),
                initial_r2t: sim.chance(300),
            };
            let daemons: Vec<_> = (0..*paths).map(|_| sim.index(DAEMONS + 1) % DAEMONS).collect();
            Host::new(index, &cluster, journal, initiator, &daemons)
        };
        let hosts = paths.iter().enumerate().map(host).collect();
        Rc::new(Self { sim, cluster, hosts, running: RefCell::default(), faults_end: Instant::now().into() })
    }

    fn spawn(self: &Rc<Self>, after: Duration, activity: impl AsyncFnOnce(Rc<Self>) + 'static) {
        let workload = self.clone();
        self.running.borrow_mut().push(spawn_local(async move {
            sleep(after).await;
            activity(workload).await;
        }));
    }

    /// Waits for the end of the episode's activities and faults.
    async fn settle(&self) {
        let next = || self.running.borrow_mut().pop();
        while let Some(activity) = next() {
            activity.await.unwrap();
        }
        sleep_until(self.faults_end.get()).await;
        sleep(self.sim.ms(100..=1000)).await;
    }

    /// Repeats a command for the whole disk until it succeeds.
    async fn insist(&self, host: usize, path: usize, op: Op) {
        for _ in 0..RECOVERY_S {
            if self.hosts[host].execute(path, &Command::patient(op, 0..EXTENTS)).await {
                return;
            }
            sleep(Duration::from_secs(1)).await;
        }
        report!(self.sim, Liveness, "host {host}: no {op:?} succeeds after the faults");
    }

    /// Executes a command of the lone host. A new owner cannot know that the host is alone, so the host may have to repeat
    /// a command that crosses a move, or that it sent beside the one that got the move's unit attention.
    async fn expect_success(&self, op: Op) {
        let (host, command) = (&self.hosts[0], Command { timeout: PATIENT_TIMEOUT, ..self.command(op) });
        while let Some(session) = host.session(0).await {
            let informed =
                if host.initiator.is_synchronous { self.sim.now() } else { session.last_status.get() };
            if host.execute(0, &command).await {
                return;
            }
            if session.has_ended() || self.cluster.lus[0].moved.get() + 2 * LATENCY < informed {
                break;
            }
        }
        report!(self.sim, NeedlessRefusal, "a host that is alone on its disk fails {command:?}");
    }

    async fn episode(self: &Rc<Self>) {
        let (sim, host) = (&self.sim, self.sim.index(self.hosts.len()));
        let path = sim.index(self.hosts[host].paths.len());
        self.insist(host, path, pick(sim, &[Op::Read, Op::Write])).await;
        sleep(sim.ms(0..=pick(sim, &[10, 300, 3000, 9000]))).await;
        self.inject_faults(host, path);
        sleep(sim.ms(1..=pick(sim, &[1, 1, 1, 4000]))).await;
        for position in 0..self.queue_depth(host) {
            let after = sim.ms(0..=position * pick(sim, &[0, 2000]));
            let op = if position == 0 { self.write_op() } else { self.any_op() };
            self.spawn(after, async move |it| it.work(host, path, op).await);
        }
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            while sim.chance(500) {
                self.spawn(sim.ms(0..=pick(sim, &[3000, 12_000])), async move |it| {
                    it.use_disk(other, 0).await
                });
            }
        }
        self.settle().await;
        self.insist(host, sim.index(self.hosts[host].paths.len()), Op::Read).await;
    }

    /// Sends a command on the faulty path. If it fails, some host uses the disk as soon as it may, or a little later.
    async fn work(self: Rc<Self>, host: usize, path: usize, op: Op) {
        let (sim, command) = (&self.sim, self.command(op));
        if self.hosts[host].execute(path, &command).await {
            return;
        }
        let next = sim.index(self.hosts.len());
        if next != host && command.recovery != Recovery::Abort {
            sleep(TIMEOUT_MIN).await;
        }
        sleep(sim.ms(0..=pick(sim, &[0, 0, 0, 4000]))).await;
        let path = (path + usize::from(sim.chance(850))) % self.hosts[next].paths.len();
        self.use_disk(next, path).await;
        if sim.chance(200)
            && let Some(session) = self.hosts[next].session(path).await
        {
            session.close();
        }
    }

    async fn use_disk(&self, host: usize, path: usize) {
        let command = Command { extents: 0..self.sim.index(EXTENTS) + 1, ..self.command(self.any_op()) };
        if !self.hosts[host].execute(path, &command).await {
            self.hosts[host].execute(path, &command).await;
        }
    }

    fn queue_depth(&self, host: usize) -> u64 {
        if self.hosts[host].initiator.is_synchronous { 1 } else { pick(&self.sim, &[1, 1, 2, 4]) }
    }

    fn write_op(&self) -> Op {
        pick(&self.sim, &[Op::Write, Op::Write, Op::Write, Op::WriteSame, Op::WriteAndVerify])
    }

    fn any_op(&self) -> Op {
        if self.sim.chance(400) { Op::Read } else { self.write_op() }
    }

    fn command(&self, op: Op) -> Command {
        let sim = &self.sim;
        let recovery = pick(sim, &[Recovery::Abort, Recovery::Close, Recovery::Die, Recovery::Forget]);
        let timeout = match sim.index(8) {
            0 => sim.ms(5000..=12_000),
            1 => sim.ms(1..=5000),
            2..=4 if recovery == Recovery::Abort => sim.ms(1..=1000),
            _ => TIMEOUT_MIN,
        };
        let (start, length) = (usize::from(sim.chance(200)), pick(sim, &[1, 1, 2]));
        Command { op, extents: start..start + length, is_ordered: sim.chance(150), timeout, recovery }
    }

    fn inject_faults(self: &Rc<Self>, host: usize, path: usize) {
        let (sim, daemon, owner) =
            (&self.sim, self.hosts[host].paths[path].daemon, self.cluster.lus[0].owner.get());
        let soon = || sim.ms(0..=pick(sim, &[0, 0, 0, 5, 5000]));
        let hits_peers = daemon != owner && sim.chance(400);
        if hits_peers {
            self.spawn(soon(), async move |it| {
                it.impair(
                    "the link to the owner",
                    &it.cluster.links(daemon, owner),
                    it.sim.ms(3000..=12_000),
                );
            });
        }
        if sim.chance(if hits_peers { 300 } else { 850 }) {
            self.spawn(soon(), async move |it| {
                it.impair("the path", &it.hosts[host].paths[path].links, it.sim.ms(5000..=18_000));
            });
        }
        if sim.chance(350) {
            let delay = sim.ms(200..=pick(sim, &[1500, 3000, 8000]));
            lock(&self.cluster.lus[0].disk).next_delay = Some(delay);
        }
        if sim.chance(150) {
            self.spawn(soon(), async move |it| {
                let time = it.sim.ms(500..=8000);
                it.cluster.stall(pick(&it.sim, &[daemon, owner]), time);
                sleep(time).await;
            });
        }
        if sim.chance(100) {
            self.spawn(soon(), async move |it| {
                if let Some(session) = it.hosts[host].session(path).await {
                    session.pause(it.sim.ms(1000..=8000));
                }
            });
        }
        while sim.chance(250) {
            self.spawn(sim.ms(0..=10_000), async |it| it.cluster.hand_over(0, None).await);
        }
        if sim.chance(120) {
            self.spawn(sim.ms(0..=8000), async |it| it.cluster.fail_over(0).await);
        }
    }

    /// Impairs one or both directions of a path.
    fn impair(&self, name: &str, links: &[Rc<Link>; 2], duration: Duration) {
        let sim = &self.sim;
        for &direction in pick(sim, &[&[0][..], &[0], &[0], &[0, 1], &[0, 1], &[1]]) {
            let mut fault = Impairment { duration, is_proxied: sim.chance(500), ..Impairment::default() };
            match sim.index(5) {
                0 => fault.silence = duration,
                1 => fault.delay = sim.ms(100..=pick(sim, &[2000, 7000])),
                2 => fault.trickle = sim.ms(100..=2000),
                // The first bytes arrive shortly before the host's timeout, and its answers after that.
                3 => (fault.silence, fault.delay) = (sim.ms(3000..=5000), sim.ms(0..=3000)),
                _ => fault.silence = sim.ms(4000..=7000),
            }
            sim.note(|| format!("{name}, {}: {fault:?}", ["outbound", "inbound"][direction]));
            links[direction].impair(fault);
        }
        self.faults_end.set(self.faults_end.get().max(Instant::now() + duration));
    }
}
